//! The interfaces of a running node: gRPC, HTTP and Redis's protocol on one port.
//!
//! This layer translates and nothing more: calls become requests ([`Request`]), and
//! `api::error` alone decides which status an error has. The decisions are taken
//! below, in `node` and `protocol`.
//!
//! [`Request`]: crate::protocol::kv::Request

mod admin;
mod audit;
mod batch;
mod deadline;
mod error;
mod health;
mod http;
mod inspect;
mod kv;
mod pipeline;
mod redis;
mod rights;
pub mod server;
