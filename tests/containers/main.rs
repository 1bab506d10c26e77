//! Container tests: five nodes run from the shipped Compose file, and are killed, paused and
//! disconnected under load. The image is built locally without pulling anything.
//!
//! Security is enabled, as it is by default, except in `restart` and `upgrade`.
//!
//! The nodes share a private bridge network, and clients reach them only through the ports that
//! Compose publishes on loopback. `COTERIE_CHAOS_SEED` reproduces the faults of a run, and
//! `COTERIE_CHAOS_EVENTS` sets the number of fault events. Each test removes its Docker resources
//! afterward. Their Compose project names start with `coterie-test-`.
//!
//! Run them through `cargo xtask`, because Cargo does not build the binary for this package.
#![allow(clippy::print_stderr, reason = "tests print their diagnostics")]
#![cfg(target_os = "linux")]
#![allow(clippy::disallowed_methods, reason = "these tests run real containers in real time")]

mod accounts;
mod bank;
mod chaos;
mod checker;
mod cleanup;
mod compose;
mod docker;
mod faults;
mod growth;
mod image;
mod quorums;
mod recovery;
mod renewal;
mod restart;
mod rust_clients;
mod standalone;
mod tunnels;
mod upgrade;
mod verdict;
mod workers;
