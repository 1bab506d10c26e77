//! The I/O layer of a node. It owns the tasks, passes events to the pure state machines in
//! [`crate::protocol`], and executes the actions that they return.
//!
//! The submodules are layered, and each imports only from the layers below it.
//! `docs/ARCHITECTURE.md` lists the order, and `tests/tidy` enforces it.

pub(crate) mod backups;
pub mod context;
pub(crate) mod dispatcher;
pub(crate) mod hints;
pub mod launch;
pub(crate) mod partitions;
pub(crate) mod peers;
pub(crate) mod quorum;
pub mod raft;
pub mod replica;
pub mod service;
pub(crate) mod topology;
