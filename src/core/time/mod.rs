//! Clocks and expiry times.
//!
//! * [`hlc`]: the hybrid logical clock that timestamps writes.
//! * [`clock_skew`]: detects nodes whose wall clocks disagree with the others.
//! * [`ttl`]: the limits of a TTL, and its conversion to an expiry time.
//!
//! Nothing here reads a clock. The caller passes the readings in.

pub mod clock_skew;
pub mod hlc;
pub mod ttl;
