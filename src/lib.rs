//! Coterie: a leaderless, replicated key-value store in one binary.
//!
//! The layers, each importing only those to its left:
//! `types → protocol → {storage, net} → node → {api, cli} → main`. For programs that use a cluster
//! there is [`Client`]; it stands beside them on `types` and `protocol` alone.
//! `docs/ARCHITECTURE.md` is a tour.

// They panic where nobody reads: `cli::output` prints.
#![warn(clippy::print_stderr, clippy::print_stdout)]

pub mod api;
mod backup;
pub mod cli;
pub mod client;
mod codec;
pub mod config;
pub mod net;
pub mod node;
mod overview;
pub mod proto;
pub mod protocol;
mod sealing;
pub mod storage;
pub mod telemetry;
mod tls;
pub mod types;

pub use client::Client;
