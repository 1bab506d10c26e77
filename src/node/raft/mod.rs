//! Hosts this node's Raft groups (multi-Raft).
//!
//! * `group` is one replica. `host` holds those of one driver, and steps the ones with pending work.
//! * `log` and `snapshot` persist entries and bring followers up to date.
//! * `leadership` balances leaders, limits elections, and watches the peers of idle groups.
//! * `client` sends requests to a group's leader, and `gateway` queues them for its driver.
//!
//! The groups of a driver share one WAL batch. All groups share one connection per peer and one
//! tick clock. The subsystems in `crate::system` and `crate::shard` borrow the host, and
//! `crate::driver` calls them.

pub(crate) mod client;
pub(crate) mod dependencies;
pub(crate) mod events;
pub(crate) mod frozen;
pub(crate) mod gateway;
pub(crate) mod group;
pub(crate) mod host;
pub(crate) mod leadership;
pub(crate) mod log;
pub(crate) mod open;
pub mod report;
pub(crate) mod snapshot;
pub(crate) mod system_state;
pub(crate) mod timers;
pub(crate) mod witnesses;
