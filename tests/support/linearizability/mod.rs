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
//! * [`abandoned`] adds to the search that a write never overwrites a later one of its client.
//!
//! The tests of this module validate the first three against each other and against brute force.
//! `tests/register` compares the register checkers with Stateright's.

pub mod abandoned;
pub mod appends;
pub mod history;
pub mod random;
pub mod search;
pub mod zones;

#[cfg(test)]
mod tests;
