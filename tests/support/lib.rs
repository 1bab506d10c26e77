//! Code that several of Coterie's test suites share.
//!
//! * Real processes: [`harness`] runs nodes from the [`binary`] under test, on addresses from
//!   [`ports`]. [`load`], [`redis`] and [`registers`] generate workloads, and [`certificates`]
//!   signs certificates.
//! * Faults for real processes: [`disk`] and [`network`].
//! * Checkers: [`ledger`], [`linearizability`] and [`raft_invariants`].
//! * Deterministic simulation: [`rng`], [`trace`] and [`parallel`].
//! * Measurements: [`usage`].
//!
//! Of the other Coterie crates, this one may depend only on `coterie-core` and `coterie-proto`. The
//! unit tests of the crates above those two can then use it without a dependency cycle.
#![allow(clippy::disallowed_methods, reason = "real processes use the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their diagnostics")]

pub mod binary;
pub mod certificates;
pub mod corruption;
pub mod disk;
pub mod harness;
pub mod ledger;
pub mod linearizability;
pub mod load;
pub mod network;
pub mod parallel;
pub mod ports;
pub mod raft_invariants;
pub mod redis;
pub mod registers;
pub mod rng;
pub mod trace;
pub mod usage;
