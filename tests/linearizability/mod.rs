//! Linearizability checkers.
//!
//! A history is linearizable if it could have come from a single copy of the data on which each
//! operation took effect at one instant between its invocation and its response (Herlihy and Wing
//! 1990, "Linearizability: A Correctness Condition for Concurrent Objects").
//!
//! * [`search`] checks any register history by searching for a valid order. If the search space is
//!   too large, it reports that it gave up.
//! * [`zones`] checks register histories with unique written values in O(n log n), which suits long
//!   histories.
//! * [`appends`] checks list histories with unique elements in O(n log n).
//!
//! All three are validated against each other and against brute force (`cargo test --test
//! linearizability`). To use them in another test, declare `mod linearizability;` with a `#[path]`
//! attribute that points to this file.

#![allow(dead_code, reason = "each test that includes this module uses only some of the checkers")]

pub(crate) mod appends;
pub(crate) mod history;
pub(crate) mod search;
pub(crate) mod zones;
