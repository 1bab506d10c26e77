//! Runs this node's Raft groups (multi-Raft).
//!
//! The groups are divided among driver tasks, one for every two worker threads. The main modules
//! are:
//!
//! * `driver`: the task that drains its inbox, steps the Raft state machines, and performs the
//!   resulting I/O.
//! * `host`: holds the groups of one driver, and steps only those with pending work.
//! * `group`: one replica of one group.
//!
//! The groups of a driver share one WAL batch. All groups share one connection per peer and one
//! tick clock.
//!
//! The code that sends the requests of strong keyspaces to these groups is in `crate::shard`.

mod archive;
mod batch;
mod calls;
mod campaigns;
pub(crate) mod client;
mod digests;
mod disk_reserve;
pub(crate) mod driver;
mod feed;
pub(crate) mod fetch;
mod fetched_state;
mod frozen;
pub(crate) mod gateway;
pub(crate) mod group;
pub(crate) mod host;
mod housekeeping;
mod in_flight;
mod incoming;
mod leadership;
pub(crate) mod machine;
pub(crate) mod open;
pub(crate) mod outgoing;
mod overlay;
pub(crate) mod pending;
mod quiet;
mod range_fetch;
mod recovery;
mod removal;
mod replica_reports;
pub mod report;
pub(crate) mod retry;
mod sessions;
mod set_read;
mod shrinks;
mod snapshot_source;
mod snapshots;
pub(crate) mod startup;
pub(crate) mod system;
mod timers;
mod turn_job;
pub(crate) mod verify_events;
pub(crate) mod watches;
mod watermarks;
