//! Tests of the linearizability checkers.
//!
//! The checkers must agree with each other and with a brute-force search, reject known bad
//! histories and accept known good ones.
//!
//! Run them with `cargo test --test linearizability`. Random histories use a fixed seed, or the one
//! in `COTERIE_LINEARIZABILITY_SEED`. Every failure prints the seed that reproduces it.

mod agreement;
mod bulk;
mod cases;
mod exhaustive;
#[path = "mod.rs"]
mod linearizability;
mod lists;
mod random;
#[allow(dead_code, reason = "these tests use only part of the simulation's RNG")]
#[path = "../simulation/rng.rs"]
mod rng;
