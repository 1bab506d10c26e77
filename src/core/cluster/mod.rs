//! The cluster's metadata, which both kinds of keyspace depend on.
//!
//! * [`system`]: the state machine of the system group, which holds everything that the nodes must
//!   agree on, including the keyspaces and their placement.
//! * [`bootstrap`]: the election of the node that creates a new cluster.
//! * [`membership`]: the members, and this node's view of which of them are alive.
//! * [`access`]: users, roles, tokens and certificates.
//! * [`compatibility`]: protocol versions and rolling upgrades.
//! * [`reaping`]: the floors below which quorum keyspaces remove tombstones, and how the owners of a
//!   partition agree on them through the system group.
//! * [`rollback`]: the state with which a node detects that its data directory was rolled back.

pub mod access;
pub mod bootstrap;
pub mod compatibility;
pub mod membership;
pub mod reaping;
pub mod rollback;
pub mod system;
