//! The Redis protocol (RESP2 and RESP3), served on the client port.
//!
//! A command passes through these modules:
//!
//! * `connection` reads commands from the socket and writes replies. `arguments` parses the
//!   commands, and `reply` encodes the replies.
//! * `session` looks up each command in `table`. If the command does not access keys, `session`
//!   executes it directly.
//! * `commands` translates each command that accesses keys into plans. A plan is a list of
//!   transaction operations and a function that derives the reply from their results.
//! * `execution` runs the plans on the node. In a strong keyspace, the plans for one partition,
//!   such as those of a `MULTI` block, become one Raft log entry.
//! * `dry_run` simulates commands whose writes depend on a key's current value.

mod arguments;
mod commands;
pub(crate) mod connection;
mod dry_run;
mod execution;
mod plan;
mod reply;
pub(crate) mod scan;
mod server_info;
mod session;
mod table;
