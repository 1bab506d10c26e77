//! The Redis commands that access keys, implemented as a
//! [procedure](coterie_core::shard::procedure).
//!
//! The node that a client is connected to collects the client's commands into a
//! [`Batch`](batch::Batch) and sends it to the leader of the shard. There, [`RedisProcedure`]
//! executes the commands in order against the shard's rows. This crate performs no I/O. It also has
//! the table of all commands, including those that `coterie-redis` executes at the client's node.
//!
//! * [`table`] lists the commands, [`command`] defines what a command is, and [`route`] where it is
//!   executed in each kind of keyspace. [`unsupported`] lists the other commands of Redis.
//! * `commands` implements them, with one module for each family. [`script`] runs Lua scripts.
//! * [`batch`] defines the input and output of a call, and `executor` executes it. [`report`]
//!   describes the execution for the metrics and the audit log. `workers` decides which requests
//!   may exceed a storage quota.
//! * [`arguments`], [`glob`] and [`reply`] parse arguments and encode replies. [`counts`],
//!   [`ranges`], [`scan`] and [`time_unit`] handle the arguments that several families share, and
//!   [`options`] those of the commands that the client's node may execute too.

pub mod arguments;
pub mod batch;
pub mod command;
mod commands;
pub mod counts;
mod executor;
pub mod glob;
mod hyperloglog;
pub mod options;
pub mod ranges;
pub mod reply;
pub mod report;
pub mod route;
pub mod scan;
pub mod script;
pub mod table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
pub mod time_unit;
pub mod unsupported;
mod wire;
mod workers;

pub use crate::executor::RedisProcedure;
