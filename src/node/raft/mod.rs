//! Runs this node's Raft groups (multi-Raft).
//!
//! The groups are divided among driver tasks, one for every two worker threads. The main modules
//! are:
//!
//! * `driver`: the task that drains its inbox, steps the Raft state machines, and performs the
//!   resulting I/O.
//! * `host`: holds the groups of one driver, and steps only those with pending work.
//! * `group`: one replica of one group.
//! * `client`, `retry` and `cancellation`: send requests to the leader of a group, and retry or
//!   cancel them.
//!
//! A driver delegates the remaining work to these subsystems. Each one borrows the driver's host.
//!
//! * `lifecycle` starts and removes replicas, `membership` moves groups to their assigned nodes,
//!   and `recovery` restarts a group that has lost its majority.
//! * `archive` and `snapshots` bring followers up to date, and `copies` serves backups.
//! * `leadership` balances leaders, and `quiet` watches the peers of idle groups.
//! * `calls` executes procedures, `maintenance` proposes expiries and watermarks, and
//!   `verification` checks the rows.
//! * `reservations` queues the requests that wait for locks.
//! * `rewrites` limits the commands that store large values again.
//! * `replica_reports` reports the status of the groups to the rest of the node.
//!
//! The groups of a driver share one WAL batch. All groups share one connection per peer and one
//! tick clock.
//!
//! The code that sends the requests of strong keyspaces to these groups is in `crate::shard`.

mod archive;
mod batch;
mod calls;
mod campaigns;
mod cancellation;
pub(crate) mod client;
pub(crate) mod copies;
mod dependencies;
pub(crate) mod driver;
mod evictor;
mod feed;
pub(crate) mod fetch;
mod free_space;
mod frozen;
pub(crate) mod gateway;
pub(crate) mod group;
pub(crate) mod host;
mod housekeeping;
mod in_flight;
mod incoming;
mod leadership;
mod lifecycle;
pub(crate) mod machine;
mod maintenance;
mod membership;
pub(crate) mod open;
mod outgoing;
mod overlay;
pub(crate) mod pending;
mod quiet;
mod range_fetch;
mod read_limit;
mod recovery;
mod replica_reports;
pub mod report;
mod reservations;
pub(crate) mod retry;
mod rewrites;
mod set_read;
mod shrinks;
mod snapshot_source;
mod snapshots;
pub(crate) mod startup;
pub(crate) mod system;
mod system_state;
mod timers;
mod turn_job;
mod turn_memory;
pub(crate) mod verification;
pub(crate) mod watches;
mod write_pause;
