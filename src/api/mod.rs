//! The client-facing server: gRPC, HTTP and the Redis protocol on one port.
//!
//! This layer only translates between these protocols and the node. It turns each call into a
//! [`Request`] and each result into a response, and `api::error` maps errors to status codes. The
//! requests are executed by the `node` and `protocol` modules.
//!
//! [`Request`]: crate::protocol::kv::Request

mod admin;
mod audit;
mod auth;
mod batch;
mod deadline;
mod error;
mod health;
mod http;
mod inspect;
mod kv;
mod pipeline;
mod redis;
pub mod server;
