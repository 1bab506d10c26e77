//! A running Coterie node: everything between the client protocols and the disks and network.
//!
//! This crate coordinates requests, replicates data, hosts the Raft groups, and runs background
//! work such as hinted handoff, anti-entropy, partition transfers and backups. It does not parse
//! flags or speak a client protocol. The binary builds a [`config::Config`] and passes it to
//! [`launch::launch_node`], and the gRPC, HTTP and Redis servers call the services of the resulting
//! [`service::Node`].
//!
//! # How it works
//!
//! Protocol decisions, such as whether a quorum is reached or a Raft entry is committed, are made
//! by the pure state machines in [`coterie_core`]. This crate contains their drivers. A driver
//! passes events to a state machine and executes the actions that it returns, using
//! [`coterie_storage`] for the disk and [`coterie_net`] for the network.
//!
//! The drivers reach the clock, randomness, the disk and the network through traits. The simulation
//! tests therefore run the same code as a server, deterministically from a seed.
//!
//! A node starts in two phases. [`service::Node::assemble`] recovers the local storage and creates
//! the services. Once the node has bootstrapped, joined or resumed a cluster,
//! [`launch::assembly::attach_to_cluster`] creates the components that need peers and spawns the
//! background tasks. Until then, the node rejects requests for data.
//!
//! To follow a request, start at [`service::kv::KvService::call`]. It resolves the keyspace, checks
//! permissions and limits, and passes the request to the quorum coordinator or to the Raft group of
//! the key's shard.
//!
//! # Modules
//!
//! Each module imports only the modules that precede it in this table.
//!
//! | Module | Responsibility |
//! |---|---|
//! | [`config`] | Settings, their defaults and their validation |
//! | [`telemetry`] | Prometheus metrics |
//! | [`overview`] | Load, sizes, tasks and events, summed over the members |
//! | [`context`] | Clock, randomness, tasks and health |
//! | [`broadcast`] | This node's subscriptions to broadcast topics |
//! | `peers` | Requests to other nodes |
//! | `topology` | An immutable snapshot of the ring and the live members |
//! | [`health`] | The diagnosis of the cluster from the members' reports |
//! | [`replica`] | The rows that this node stores |
//! | `machine` | The state machine, rows and queued requests of a Raft replica |
//! | [`raft`] | Hosting of Raft groups |
//! | `system` | The system group's client; starting, moving and recovering the replicas that it assigns |
//! | `quorum` | Quorum keyspaces: the coordinator, hints, anti-entropy, transfers and tombstone GC |
//! | `shard` | Strong keyspaces: the coordinator, transactions, turns, quotas, verification and sweeps |
//! | `driver` | The tasks that run the Raft hosts with the subsystems of `system` and `shard` |
//! | `backup` | Backup and restore tasks, and their coordinator |
//! | `dispatcher` | Routing of messages from peers |
//! | [`service`] | `Node` and its services, which the protocol servers call |
//! | [`frontend`] | Admission and batch execution, shared by the protocol servers |
//! | [`launch`] | Startup |
//!
//! `docs/ARCHITECTURE.md` outlines the request paths.

pub(crate) mod backup;
pub mod broadcast;
pub mod config;
pub mod context;
pub(crate) mod dispatcher;
pub(crate) mod driver;
pub mod frontend;
pub mod health;
pub mod launch;
pub(crate) mod machine;
pub mod overview;
pub(crate) mod peers;
pub(crate) mod quorum;
pub mod raft;
pub mod replica;
pub mod service;
pub(crate) mod shard;
pub(crate) mod system;
pub mod telemetry;
pub(crate) mod topology;

#[cfg(test)]
use coterie_libc_overrides as _;
