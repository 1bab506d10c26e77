//! Settings of a node for its operator, with defaults; flags, environment and TOML end up here.
//!
//! `settings` lists every setting once, for all three sources; `load` merges them; `validate` says
//! what does not fit together; `changed_files` has files read again. `running` shows and
//! changes the settings of a running node, which reads the changeable ones from `live`. `memory`
//! divides a node's memory among its parts.

pub(crate) mod changed_files;
pub(crate) mod live;
pub(crate) mod load;
pub(crate) mod memory;
pub(crate) mod running;
pub(crate) mod settings;
pub(crate) mod units;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use clap::ValueEnum;

use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::system::keyspace::DEFAULT_NAME;
pub use crate::protocol::system::settings::{ClusterSettings, Replication};
pub use crate::protocol::watch::history::HistoryLimits;

/// Bytes of a row's key and value at most, siblings joined, on every node whatever it is set to: it
/// fits into a message between nodes, and every log takes what fits into one.
pub const ROW_BYTES_MAX: usize = 56 << 20;

/// Worker threads for each of so many nodes that share this machine: their share of its cores.
pub fn share_of_cores(nodes: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    (cores / nodes.max(1)).max(1)
}

/// Settings that all nodes of a cluster are to have alike: what they mean to one node rests on what
/// the others do.
const ALIKE: [&str; 2] = ["lease-reads", "max-clock-offset"];

/// Structs whose fields stand with their defaults.
macro_rules! with_defaults {
    ($($(#[$about:meta])* pub struct $name:ident {
        $($(#[$meaning:meta])* pub $field:ident: $type:ty = $default:expr,)*
    })*) => {$(
        $(#[$about])*
        pub struct $name {
            $($(#[$meaning])* pub $field: $type,)*
        }

        impl Default for $name {
            fn default() -> Self {
                $name { $($field: $default,)* }
            }
        }
    )*};
}

with_defaults! {
    /// Everything that one node needs to know before it starts. Some of it can change later:
    /// a running node reads those values from `config::live`.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Config {
        /// The node's human name.
        pub name: String = String::new(),
        /// Where everything that survives a restart lies.
        pub data_dir: PathBuf = PathBuf::from("coterie-data"),
        /// Bytes of memory that the process is to stay below; `None` where nobody watches that.
        pub memory: Option<u64> = None,
        /// The key that encrypts what clients write there; in clear without one.
        pub encryption_key_file: Option<PathBuf> = None,
        /// The key that encrypts backups; in clear without one.
        pub backup_key_file: Option<PathBuf> = None,
        /// Where clients (gRPC and HTTP) are served.
        pub listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 7400)),
        /// The client address that others are told; `listen` when absent.
        pub advertise: Option<SocketAddr> = None,
        /// Where peers (TCP) and gossip (UDP) are served.
        pub peer_listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 7401)),
        /// The peer address that others are told; `peer_listen` when absent.
        pub peer_advertise: Option<SocketAddr> = None,
        /// Peer addresses (`host:port`) of nodes to join. Empty: found a cluster, or resume one.
        pub seeds: Vec<String> = Vec::new(),
        /// The name of the node that founds the cluster although it has seeds, if all are new.
        pub founder: Option<String> = None,
        /// The failure domain; empty for none.
        pub zone: String = String::new(),
        /// Virtual nodes for a node of capacity 1.
        pub vnodes: u32 = 128,
        /// This node's share of the data relative to others.
        pub capacity: f64 = 1.0,
        /// Q, for the founder; those that join take the cluster's. A power of two up to 32768.
        pub partitions: u32 = 256,
        /// N, R and W; `None` takes the cluster's, or the default when founding.
        pub replication: Option<Replication> = None,
        /// Whether the node takes its place on the ring by itself when it joins.
        pub join: Initiative = Initiative::Auto,
        /// Whether a newer protocol version is used as soon as all members speak it.
        pub finalize: Initiative = Initiative::Auto,
        /// The newest protocol version that the node speaks.
        pub protocol_version_max: ProtocolVersion = ProtocolVersion::NEWEST,
        /// Whether fallback replicas may count towards write quorums unless a request says
        /// otherwise.
        pub sloppy: bool = false,
        /// Encryption of both ports.
        pub tls: TlsOptions = TlsOptions::default(),
        /// The audit log.
        pub audit: AuditOptions = AuditOptions::default(),
        /// The address of the collector that takes traces; nothing is traced without one.
        pub otlp_endpoint: Option<String> = None,
        /// The share of requests without a `traceparent` that are traced, from 0 to 1.
        pub trace_ratio: f64 = 0.01,
        /// How a new node comes to a certificate where its operator gives none.
        pub enrolment: EnrolmentOptions = EnrolmentOptions::default(),
        /// Clients that speak Redis's protocol.
        pub redis: RedisOptions = RedisOptions::default(),
        /// Bounds on what clients may send.
        pub limits: Limits = Limits::default(),
        /// Bounds on hinted handoff.
        pub hints: HintLimits = HintLimits::default(),
        /// Bytes per second of moving partitions that the node takes over, and as many that it
        /// gives, at most.
        pub transfer_bytes_per_second: u64 = 16 << 20,
        /// How replicas are compared.
        pub anti_entropy: AntiEntropyOptions = AntiEntropyOptions::default(),
        /// The write-ahead log and the tables behind it.
        pub storage: StorageOptions = StorageOptions::default(),
        /// The logs and snapshots of Raft groups.
        pub groups: GroupOptions = GroupOptions::default(),
    }

    /// How often replicas of quorum keyspaces are compared, and how fast they are repaired.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct AntiEntropyOptions {
        /// Every partition is compared with each other replica of it once in this time; zero for
        /// only on demand.
        pub interval: Duration = Duration::from_secs(600),
        /// Once in this time all rows of a partition are read and checked; zero for never.
        pub scrub_interval: Duration = Duration::from_secs(7 * 24 * 3600),
        /// Bytes of rows per second that this node copies, either way.
        pub bytes_per_second: u64 = 4 << 20,
        /// Bytes of rows per second that this node reads for comparisons that are not urgent, and
        /// as many for reaping.
        pub read_bytes_per_second: u64 = 16 << 20,
        /// How old a delete, or a value that has expired, must be before it can be reaped; zero for
        /// never. Longer than the hint window.
        pub reap_after: Duration = Duration::from_secs(6 * 3600),
    }

    /// How Raft groups work: when their logs are cut, how snapshots travel. Nodes need not agree on
    /// it, but on leases.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct GroupOptions {
        /// A log longer than this many entries is compacted.
        pub log_entries_max: u64 = 256,
        /// Entries that a compaction leaves, for followers that are a little behind.
        pub log_entries_kept: u64 = 64,
        /// Bytes of rows after which a chunk of a snapshot is cut.
        pub snapshot_chunk_bytes: usize = 256 << 10,
        /// Bytes after which what a group writes goes on in another record: one record must fit
        /// into a segment of the log, whatever a replica has to catch up on.
        pub record_bytes_max: usize = 1 << 20,
        /// Whether leaders serve lease reads without asking the others. It must be the same on all
        /// nodes: one that does not know of leases votes too soon after a restart.
        pub lease_reads: bool = false,
        /// Limits on the latest changes that this node's replicas keep in memory for clients that
        /// watch.
        pub watch_history: HistoryLimits =
            HistoryLimits { events_max: 65_536, bytes_max: 32 << 20 },
    }

    /// Bounds on what clients may send and how long they may wait.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Limits {
        /// Bytes of a key.
        pub key_bytes_max: usize = 2 * 1024,
        /// Bytes of a value.
        pub value_bytes_max: usize = 1024 * 1024,
        /// Bytes of a value from which on the node warns.
        pub value_bytes_warn: usize = 128 * 1024,
        /// Keys of one batch request.
        pub batch_keys_max: usize = 1000,
        /// Client requests that a node coordinates at once.
        pub requests_in_flight_max: usize = 4096,
        /// Connections that clients have with a node at once.
        pub connections_max: usize = 10_000,
        /// Bytes of requests that have not come whole, and of answers that nobody has read; two
        /// values of the largest size fit in any case.
        pub pending_bytes_max: usize = 256 << 20,
        /// Watches that clients have open on a node at once.
        pub watches_max: usize = 256,
        /// How long a request may take when the client does not say.
        pub request_timeout: Duration = Duration::from_secs(2),
        /// The longest timeout that a client may ask for.
        pub request_timeout_max: Duration = Duration::from_secs(60),
        /// How far clocks may differ: a node learns from no stamp further ahead, and goes by its
        /// peers' time where its own clock is further off.
        pub max_clock_offset: Duration = Duration::from_millis(500),
    }

    /// How clients that speak Redis's protocol are served.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RedisOptions {
        /// The keyspace in which a connection begins.
        pub keyspace: String = DEFAULT_NAME.to_owned(),
        /// Transactions whose keys do not all lie in one partition.
        pub multi: Multi = Multi::Each,
    }

    /// Bounds on hinted handoff.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct HintLimits {
        /// For how long after a node was last seen writes are kept for it, and how old a hint may
        /// get.
        pub window: Duration = Duration::from_secs(3 * 3600),
        /// Bytes kept for one absent node.
        pub bytes_per_target_max: u64 = 1 << 30,
        /// Bytes per second delivered to one returned node.
        pub replay_bytes_per_second: u64 = 16 << 20,
    }

    /// The write-ahead log and the tables behind it.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct StorageOptions {
        /// Bytes of one log segment.
        pub wal_segment_bytes: u64 = 32 << 20,
        /// How long a group commit gathers when writers are concurrent; a lone writer never waits.
        pub group_commit_interval: Duration = Duration::from_millis(2),
        /// Bytes of log records that may wait for a group commit before writes are refused.
        pub wal_queue_bytes_max: usize = 64 << 20,
        /// Bytes of the in-memory table from which on it is fed to the engine.
        pub memtable_bytes_max: usize = 32 << 20,
        /// Age of the in-memory table from which on it is fed to the engine.
        pub memtable_age_max: Duration = Duration::from_secs(30),
        /// The engine; `None` takes that of the data directory, and sled for a new one.
        pub engine: Option<EngineKind> = None,
        /// Bytes of memory that the engine's cache takes.
        pub engine_cache_bytes: u64 = 64 << 20,
        /// Free bytes of the file system below which writes are refused.
        pub disk_reserve_bytes: u64 = 256 << 20,
    }
}

impl Config {
    /// The addresses by which others reach this node, for its certificate.
    pub(crate) fn addresses(&self) -> Vec<IpAddr> {
        let told = [self.advertise, self.peer_advertise, Some(self.listen), Some(self.peer_listen)];
        let told = told.into_iter().flatten().map(|address| address.ip());
        told.filter(|ip| !ip.is_unspecified()).collect::<BTreeSet<IpAddr>>().into_iter().collect()
    }

    /// The settings that all nodes are to have alike, by name, as an operator writes them.
    pub(crate) fn alike(&self) -> BTreeMap<String, String> {
        let draft = settings::Draft { config: self.clone(), ..settings::Draft::default() };
        let alike = settings::all().filter(|setting| ALIKE.contains(&setting.name));
        alike.map(|setting| (setting.name.to_owned(), (setting.show)(&draft))).collect()
    }
}

impl Limits {
    /// The bytes that may be pending in effect: two values of the largest size fit in any case.
    pub(crate) fn pending_bytes(&self) -> usize {
        self.pending_bytes_max.max(2 * self.value_bytes_max)
    }
}

/// Whether connections must be encrypted.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum TlsUse {
    /// All of them.
    #[default]
    Required,
    /// Only those of clients and peers that take TLS: while a cluster goes over to it node by node.
    Optional,
}

/// The files of a node's TLS, and what it asks of others.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The node's certificate chain in PEM; there is no TLS without it.
    pub cert: Option<PathBuf>,
    /// The certificate's private key in PEM.
    pub key: Option<PathBuf>,
    /// The authorities that sign the certificates of nodes and clients, in PEM.
    pub ca: Option<PathBuf>,
    /// Whether connections must be encrypted; all must unless it is said.
    pub usage: Option<TlsUse>,
    /// Whether clients must show a certificate.
    pub client_certs: bool,
}

/// The audit log, and the keyspaces of which it tells more than refusals.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditOptions {
    /// Its file, or `stderr`; there is none without it.
    pub log: Option<PathBuf>,
    /// Keyspaces of which every write is told; `*` stands for all.
    pub writes: Vec<String>,
    /// Keyspaces of which every read is told; `*` stands for all.
    pub reads: Vec<String>,
}

/// How a new node comes to a certificate of its cluster's own authority, or does without.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnrolmentOptions {
    /// Whether a founder makes a secure cluster also with certificates of its operator, and
    /// where only its own machine reaches it.
    pub secure: bool,
    /// Whether other machines may reach a node without certificates.
    pub insecure: bool,
    /// A join token.
    pub join_token: Option<String>,
    /// A file that has a join token, now or later.
    pub join_token_file: Option<PathBuf>,
    /// Where a member writes a join token when it starts.
    pub join_token_out: Option<PathBuf>,
}

/// The storage engine of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum EngineKind {
    /// A B-tree, for data that fits into memory.
    Sled,
    /// A log-structured merge tree, for more data.
    Fjall,
}

/// How logs are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// Lines for people.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}

/// The format and the level of the logs.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// How logs are written.
    pub format: LogFormat,
    /// A level, or directives as in `RUST_LOG`; `None` leaves it to `RUST_LOG` or the default.
    pub level: Option<String>,
}

/// The treatment of a `MULTI` that no single partition can do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Multi {
    /// Each partition does its part by itself.
    Each,
    /// It is refused.
    Refuse,
}

/// Whether something is done by itself or when an operator says so.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Initiative {
    /// By itself, as soon as it can be.
    Auto,
    /// When an operator says so.
    Manual,
}
