//! The system group's state machine, which holds the metadata that the whole cluster must agree on.
//!
//! The system group, [`GroupId::SYSTEM`](crate::types::GroupId::SYSTEM), is a Raft group that spans
//! all nodes. Every node applies the group's commands in log order to a [`SystemState`]: the
//! members, the ring epoch (the ring's version number), the keyspaces, and the replicas of each
//! shard's Raft group. Gossip carries only liveness and never ownership, so nodes cannot
//! diverge on where data is placed.
//!
//! * `command` defines the commands, `apply` executes them, and `rejection` defines their errors.
//! * [`voters`] chooses the voters of the system group.
//! * [`planner`] chooses the nodes of each shard, and [`group_moves`] decides when shards move.
//!
//! # Invariants
//!
//! * `SystemState::apply` depends only on the state, the log index and the command. A rejected
//!   command changes nothing.
//! * Keyspace IDs are never reused. Replica IDs are never reused either, not even in another group.
//! * A removed node never rejoins.
//! * A replica ID is never used after its Raft state is lost. A node that loses its data returns
//!   with a new incarnation, and gets a new replica ID in every group.
//! * The ring epoch increases exactly when a command changes the ring or the access level of a quorum
//!   keyspace, or raises a [reap floor](crate::cluster::reaping). The epoch also jumps ahead after a
//!   forced recovery of the system group.
//! * A Raft group exists for each shard of each live strong keyspace, and for nothing else.
//!
//! # Caveats
//!
//! * Removing a node reassigns its replicas immediately in the `SystemState`, but each Raft group
//!   must then carry out its own membership change (Ongaro 2014, chapter 4). A group has
//!   *converged* once its leader reports that change as committed. An operator who removes several
//!   nodes must wait for the groups to converge after each removal, or a group may lose its
//!   majority. A node that leaves gracefully waits automatically until its groups have converged.
//! * A group stays without a leader if a majority of its voters lose their state. Their nodes get
//!   new replica IDs, but no quorum remains to add the new replicas. This is intentional, because
//!   acknowledged writes may have been lost. The group resumes once an operator accepts that risk
//!   ([`RecoverGroups`](SystemCommand::RecoverGroups)).

pub mod alteration;
mod apply;
pub mod backups;
pub mod command;
pub mod feed;
pub mod group_moves;
mod hidden;
pub mod keyspace;
pub mod lifecycle;
pub mod member_report;
pub mod member_validation;
pub mod outage_planning;
pub mod outages;
pub mod owner_quorums;
pub mod partition_map;
pub mod placement;
mod placement_encoding;
pub mod planner;
pub mod regions;
pub mod rejection;
pub mod replication;
mod restore_target;
pub mod ring_change_plan;
pub mod schedules;
pub mod settings;
pub mod shortage;
pub mod state;
pub mod transfers;
pub mod upgrade;
pub mod voters;

pub use self::command::SystemCommand;
pub use self::command::{SystemReply, SystemRequest};
pub use self::rejection::SystemRejection;
pub use self::state::SystemState;

#[cfg(any(test, feature = "testing"))]
pub mod fixtures;
#[cfg(test)]
mod properties;
