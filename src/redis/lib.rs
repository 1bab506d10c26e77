//! Serves the Redis protocol (RESP2 and RESP3) on top of a Coterie node.
//!
//! The client port recognizes a Redis client by its first bytes and passes the connection to
//! [`RedisServer::serve`]. Commands are translated into the same key-value requests that gRPC and
//! HTTP use, so permissions, limits and guarantees do not depend on the protocol.
//!
//! Each command that accesses keys is defined once, as a *plan*: a list of transaction operations
//! and a function that derives the reply from their results. In a strong keyspace, the plans for
//! one partition, such as those of a `MULTI` block, become one Raft log entry. A quorum keyspace
//! supports only the plans that are equivalent to one of its single-key operations.
//!
//! # Modules
//!
//! A command passes through these modules:
//!
//! * `connection` reads commands from the socket and writes replies. `arguments` parses the
//!   commands, and `reply` encodes the replies and maps errors to Redis error prefixes.
//! * `session` holds the state of a connection and looks up each command in `table`. It executes
//!   connection and server commands itself, using `scan` and `server_info`.
//! * `commands` translates each command that accesses keys into the plans that `plan` defines.
//! * `execution` runs the plans on the node.
//! * `dry_run` simulates commands whose writes depend on a key's current value.

mod arguments;
mod commands;
mod connection;
mod dry_run;
mod execution;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod plan;
mod reply;
mod scan;
mod server_info;
mod session;
mod table;

pub use crate::connection::RedisServer;
