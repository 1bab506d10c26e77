//! Tests of the linearizability checkers.
//!
//! The checkers must agree with each other and with a brute-force search, reject known bad
//! histories and accept known good ones.
//!
//! Run them with `cargo test --lib linearizability`. Random histories use a fixed seed, or the one
//! in `COTERIE_LINEARIZABILITY_SEED`. Every failure prints the seed that reproduces it.

mod agreement;
mod bulk;
mod cases;
mod exhaustive;
mod lists;
