//! Checks the reasoning behind the claim that a key of a last-write-wins keyspace is a register:
//! the write rule, and the checker that judges the histories of the other suites.
#![allow(clippy::print_stdout, reason = "tests print their diagnostics")]

mod model;
mod reference;
