//! Serves the Redis protocol (RESP2 and RESP3) on top of a Coterie node.
//!
//! The client port recognizes a Redis client by its first bytes and passes the connection to
//! [`RedisServer::serve`]. This crate handles everything that belongs to a connection. The commands
//! that access keys are implemented in `coterie-redis-engine`, and run at the leader of their
//! shard. See `docs/internals/redis.md`.
//!
//! # Modules
//!
//! A command passes through these modules:
//!
//! * `connection` reads commands from the socket with `parser`, and writes replies.
//! * `session` holds the state of a connection, looks up each command in the engine's table, and
//!   collects pipelined commands. `transaction` holds the state of `MULTI` and `WATCH`.
//! * `database` resolves the selected database to a keyspace, and creates it on first use.
//! * `routing` sends the commands to `shard`, which calls the leader, or to `cross_shard` or
//!   `quorum`, which make ordinary key-value requests.
//! * `errors` maps failures to Redis error prefixes, and `reply_budget` bounds the memory of
//!   replies.
//! * `pipeline` keeps clients from resending commands that have taken effect, and `abandonment`
//!   cancels the requests of clients that have given up.
//!
//! The other commands are in `scan` (with `cursors` and `scan_filters`), `pubsub` (with
//! `channels`), `scripts` (with `compiler`), `clients`, `info`, `command_info` and `server_info`.
//! `state` holds the state that is shared between connections. `records` describes commands for the
//! metrics and the audit log, and `admin_events` logs administrative commands. `sentinel` directs
//! clients to a healthy node. `statistics` counts commands for `INFO`.

mod abandonment;
mod admin_events;
mod binary_names;
mod channels;
mod clients;
mod command_info;
mod compiler;
mod connection;
mod cross_shard;
mod cursors;
mod database;
mod errors;
#[cfg(feature = "testing")]
pub mod fuzzing;
mod info;
mod large_values;
mod parser;
mod pipeline;
mod pubsub;
mod quorum;
mod records;
mod reply_budget;
mod routing;
mod scan;
mod scan_filters;
mod scripts;
mod sentinel;
mod server_info;
mod session;
mod shard;
mod state;
mod statistics;
mod transaction;

pub use crate::command_info::{CommandInfo, Support, commands};
pub use crate::connection::RedisServer;
