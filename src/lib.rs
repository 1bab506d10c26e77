//! Coterie: a replicated key-value store in a single binary.
//!
//! The crate is layered, and each layer imports only the layers to its left: `types → protocol →
//! {storage, net} → node → {api, cli} → main`.
//!
//! Applications connect to a cluster with [`Client`], which depends only on `types` and `protocol`.
//! See `docs/ARCHITECTURE.md` for an overview.

// The print macros panic on a closed pipe. Use `cli::output` instead.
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
