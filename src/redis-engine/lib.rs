//! The Redis commands that access keys, implemented as a
//! [procedure](coterie_core::shard::procedure).
//!
//! The node that a client is connected to collects the client's commands into a
//! [`Batch`](batch::Batch) and sends it to the leader of the shard. There, [`RedisProcedure`]
//! executes the commands in order against the shard's rows. This crate performs no I/O and knows
//! nothing about connections, which belong to `coterie-redis`.
//!
//! * [`table`] lists the commands, and [`command`] defines what a command is.
//! * `commands` implements them, with one module for each family. [`script`] runs Lua scripts.
//! * [`batch`] defines the input and output of a call, and `executor` executes it.
//! * [`arguments`], [`glob`] and [`reply`] parse arguments and encode replies. [`counts`],
//!   [`ranges`] and [`scan`] parse the arguments that several families share.

pub mod arguments;
pub mod batch;
pub mod command;
mod commands;
pub mod counts;
mod executor;
pub mod glob;
pub mod ranges;
pub mod reply;
pub mod scan;
pub mod script;
pub mod table;
#[cfg(any(test, feature = "testing"))]
pub mod testing;
mod wire;

pub use crate::executor::RedisProcedure;
