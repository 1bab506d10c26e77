//! Node configuration and its defaults.
//!
//! * `settings` defines the name, help text and parser of each setting.
//! * `load` builds a [`Config`] from the values that the binary found in flags, environment
//!   variables and the configuration file, and `validate` checks the result.
//! * `memory` derives the sizes of memtables, queues and caches from the memory limit.
//! * `running` shows and changes the settings of a running node.
//! * `live` holds the current values of the settings that can change at runtime.

mod collector_url;
mod error;
pub(crate) mod live;
pub mod load;
mod log_filter;
pub mod memory;
pub mod replication;
pub mod running;
pub mod settings;
pub mod units;
mod validate;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::num::NonZero;
use std::path::PathBuf;
use std::time::Duration;

use coterie_core::cluster::access::join_token::{GeneratedToken, JoinToken};
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::replication::{Replication, ReplicationOptions};
use coterie_core::names;
use coterie_core::shard::procedure::ProcedureRegistry;
use coterie_core::shard::session_expiry::SessionPolicy;
use coterie_core::shard::watch::history::HistoryLimits;
use coterie_net::tls::TlsOptions;
use coterie_net::tls::key_dir::KeyDir;
use coterie_storage::StorageOptions;

pub use self::collector_url::CollectorUrl;
pub use self::error::{ConfigError, ParseError};
pub use self::log_filter::LogFilter;

/// Returns the number of worker threads per node when `nodes` nodes share this machine.
pub fn threads_per_node(nodes: usize) -> usize {
    let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
    (cores / nodes.max(1)).max(1)
}

/// Settings that must have the same value on all nodes, because each node assumes that its peers
/// use the same value that it does.
const CLUSTER_WIDE_SETTINGS: [&str; 1] = ["lease-reads"];

/// The number of virtual nodes that a node with a capacity of 1 claims on the ring.
pub(crate) const VNODES_PER_CAPACITY: u32 = 128;

/// The maximum tolerated offset between the clocks of two nodes.
///
/// A node does not advance its hybrid logical clock to a received timestamp that is more than this
/// offset in the future. If a node's wall clock differs from its peers' clocks by more than this
/// offset, the node uses the peers' time instead.
pub(crate) const MAX_CLOCK_OFFSET: Duration = Duration::from_millis(500);

/// Declares structs with a default value next to each field, and implements `Default` for them.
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
    /// The configuration of a node.
    ///
    /// Dynamic settings, which can change at runtime, keep their startup values here. A running
    /// node reads their current values from `config::live`.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Config {
        /// The human-readable node name.
        pub name: String = String::new(),
        /// The procedures that the node executes as a shard's leader, besides the built-in ones.
        /// The binary sets them, and they must be the same on all nodes.
        pub procedures: ProcedureRegistry = ProcedureRegistry::default(),
        /// The directory for all persistent state.
        pub data_dir: PathBuf = PathBuf::from("coterie-data"),
        /// The memory limit of the process in bytes. `None` disables memory management.
        pub memory: Option<u64> = None,
        /// The key file for encrypting client data at rest. If `None`, the data is stored in
        /// plaintext.
        pub encryption_key_file: Option<PathBuf> = None,
        /// Whether a new node without an encryption key may join members that encrypt their data.
        pub allow_unencrypted: bool = false,
        /// The key file for encrypting backups. If `None`, backups are stored in plaintext.
        pub backup_key_file: Option<PathBuf> = None,
        /// The directories and bucket prefixes under which backups may be accessed. If empty, any
        /// destination outside the data directory is allowed.
        pub backup_destinations: Vec<String> = Vec::new(),
        /// The listen address for clients (gRPC, HTTP and RESP).
        pub listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 7400)),
        /// The advertised client address. Defaults to `listen`. An unspecified IP address is
        /// inferred at startup.
        pub advertise: Option<SocketAddr> = None,
        /// Where the IP address in `advertise` comes from.
        pub advertise_source: AdvertiseSource = AdvertiseSource::Given,
        /// The listen address for peer connections (TCP) and gossip (UDP).
        pub peer_listen: SocketAddr = SocketAddr::from((Ipv4Addr::LOCALHOST, 7401)),
        /// The advertised peer address. Defaults to `peer_listen`. An unspecified IP address is
        /// inferred at startup.
        pub peer_advertise: Option<SocketAddr> = None,
        /// Peer addresses (`host:port`) through which to form or join a cluster. If empty, a new node
        /// bootstraps a cluster, and a restarted node remains in its existing cluster.
        pub seeds: Vec<String> = Vec::new(),
        /// Whether the process that starts the node knows that no earlier cluster has a member at its
        /// address. A node without seeds then bootstraps without listening for surviving members.
        pub is_new_cluster: bool = false,
        /// The number of nodes that a new cluster waits for before it serves keys. Defaults to the
        /// number of nodes that elect the bootstrap node.
        pub expected_nodes: Option<u32> = None,
        /// Declares that the data directory is an earlier copy: a label, optionally followed by `@`
        /// and the names of the nodes to which it applies. Each label takes effect once.
        pub rolled_back: Option<String> = None,
        /// Whether to continue after a loss of data of which no other node has a copy.
        pub salvage: bool = false,
        /// The host names under which a node without TLS may be addressed, in addition to those
        /// that public DNS cannot resolve.
        pub allowed_hosts: Vec<String> = Vec::new(),
        /// How long a node that drains or leaves keeps serving after it has become unready. Load
        /// balancers must notice within the first half. Clients are asked to reconnect in the second.
        pub drain_delay: Duration = Duration::ZERO,
        /// The node's region: a group of zones with low latency between them, such as a data
        /// center. Empty if none is configured.
        pub region: String = String::new(),
        /// The node's failure domain, such as a rack or an availability zone. Empty if none is
        /// configured.
        pub zone: String = String::new(),
        /// The artificial delay of peer messages from other regions. Zero except in tests and in
        /// `coterie dev --latency`.
        pub simulated_region_latency: Duration = Duration::ZERO,
        /// This node's share of the data, relative to other nodes.
        pub capacity: f64 = 1.0,
        /// The number of partitions (Q), a power of two up to 32768. Used only by the bootstrap
        /// node; joining nodes adopt the cluster's value.
        pub partitions: u32 = 256,
        /// The replication factor (N) and the read and write quorums (R and W), where the operator
        /// has set them. They apply only to a new cluster.
        pub replication: ReplicationOptions = ReplicationOptions::default(),
        /// Whether a new node, once it is a member of the cluster, is added to the ring
        /// automatically or by an operator.
        pub join: Trigger = Trigger::Auto,
        /// Whether an upgrade is finalized automatically or by an operator. Finalizing switches the
        /// cluster to a newer protocol version once all members support that version.
        pub finalize: Trigger = Trigger::Auto,
        /// The newest protocol version that the node supports.
        pub max_protocol_version: ProtocolVersion = ProtocolVersion::NEWEST,
        /// Whether writes use a sloppy quorum by default. In a sloppy quorum, a fallback node can
        /// store a write for an unreachable replica, and the fallback node counts toward W. A
        /// request can override this setting.
        pub sloppy: bool = false,
        /// The TLS settings for the client and peer ports.
        pub tls: TlsOptions = TlsOptions::default(),
        /// The settings of the audit log.
        pub audit: AuditOptions = AuditOptions::default(),
        /// The URL of the OTLP trace collector. `None` disables tracing.
        pub otlp_endpoint: Option<CollectorUrl> = None,
        /// The sampling ratio, from 0 to 1, for requests without a `traceparent` header.
        pub trace_ratio: f64 = 0.01,
        /// How a new node obtains a certificate if the operator provides none.
        pub enrollment: EnrollmentOptions = EnrollmentOptions::default(),
        /// Options for Redis clients.
        pub redis: RedisOptions = RedisOptions::default(),
        /// Limits on client requests.
        pub limits: Limits = Limits::default(),
        /// Limits on hinted handoff.
        pub hints: HintLimits = HintLimits::default(),
        /// The rate limit for partition transfers, applied separately to sending and receiving.
        /// Backups and restores share a third such limit. With 0, all use what clients leave.
        pub transfer_bytes_per_second: u64 = 0,
        /// The settings of anti-entropy, scrubbing and tombstone reaping.
        pub anti_entropy: AntiEntropyOptions = AntiEntropyOptions::default(),
        /// The settings of the WAL, the memtable and the storage engine.
        pub storage: StorageOptions = StorageOptions::default(),
        /// The settings of Raft groups, such as log compaction and snapshots.
        pub groups: GroupOptions = GroupOptions::default(),
    }

    /// The schedule and rate limits of anti-entropy in quorum keyspaces.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct AntiEntropyOptions {
        /// How often the replicas of each shard are compared. Quorum keyspaces are synchronized
        /// every few seconds, or at this interval if it is shorter. With zero, both happen only on
        /// demand.
        pub interval: Duration = Duration::from_secs(600),
        /// How often all rows of a partition are read and verified. Zero disables scrubbing.
        /// Only simulations change it.
        pub scrub_interval: Duration = Duration::from_secs(7 * 24 * 3600),
        /// The maximum size of the journal, apart from the entries that change feeds retain.
        pub max_journal_bytes: u64 = 16 << 30,
        /// The rate limit for rows that this node sends or fetches during repair.
        pub bytes_per_second: u64 = 4 << 20,
        /// The rate limit for reading local rows in the scrub and in automatic full comparisons.
        /// Comparisons that an operator requests are not limited. Tombstone reaping has its own
        /// limiter, which uses the same rate.
        pub read_bytes_per_second: u64 = 16 << 20,
        /// The minimum age of a tombstone or expired value before it can be reaped (purged from
        /// storage). Zero disables reaping.
        ///
        /// Must exceed the hint window (`HintLimits::window`). Otherwise, a hint that is delivered
        /// after the tombstone has been reaped could resurrect the deleted value.
        pub reap_after: Duration = Duration::from_secs(6 * 3600),
        /// The minimum age of a tombstone in a strong keyspace before it is removed.
        pub tombstone_retention: Duration = Duration::from_secs(60),
        /// How long after a backup the next one can be incremental. A strong keyspace keeps its
        /// tombstones until then. The default suffices for daily backups.
        pub backup_tombstone_retention: Duration = Duration::from_secs(26 * 3600),
    }

    /// Options for Raft log compaction, snapshots and reads. Only `lease_reads` must match across
    /// nodes.
    #[derive(Clone, Copy, Debug, PartialEq, Eq)]
    pub struct GroupOptions {
        /// The Raft log is compacted when it exceeds this many entries.
        pub max_log_entries: u64 = 256,
        /// The number of entries retained by a compaction, so that slightly lagging followers do
        /// not need a snapshot.
        pub retained_log_entries: u64 = 64,
        /// The maximum total size of the applied entries in the Raft logs of all groups.
        pub max_log_bytes: usize = 64 << 20,
        /// The maximum size of the applied entries that one leader retains for a lagging follower,
        /// regardless of `max_log_entries`.
        pub max_catch_up_bytes: usize = 32 << 20,
        /// The maximum total size of the compacted entries that are kept on disk for lagging
        /// followers. Zero disables the log archive.
        pub max_archive_bytes: u64 = 1 << 30,
        /// How long compacted entries are kept on disk.
        pub max_archive_age: Duration = Duration::from_secs(3 * 3600),
        /// The target size of a snapshot chunk on a fast link, in bytes of rows.
        pub snapshot_chunk_bytes: usize = 256 << 10,
        /// The target maximum size of a WAL record that holds the rows written by a Raft group.
        ///
        /// A lagging replica can receive many entries at once. Splitting the resulting rows across
        /// several WAL records ensures that each record fits in one WAL segment.
        pub max_record_bytes: usize = 1 << 20,
        /// Whether a Raft leader that holds a lease serves reads without contacting its followers.
        ///
        /// Must match on all nodes, because a lease depends on the followers not voting for another
        /// node until the lease expires. A node with leases disabled could restart and vote for a
        /// new leader while the old leader's lease is still valid.
        pub lease_reads: bool = false,
        /// When a leader expires client sessions.
        pub sessions: SessionPolicy = SessionPolicy::DEFAULT,
        /// Limits on the recent changes that this node keeps in memory for watches.
        pub watch_history: HistoryLimits =
            HistoryLimits { max_events: 65_536, max_bytes: 32 << 20 },
    }

    /// Limits on the size, concurrency and duration of client requests.
    #[derive(Clone, Debug, PartialEq)]
    pub struct Limits {
        /// The maximum key size.
        pub max_key_bytes: usize = 2 * 1024,
        /// The maximum value size. Procedures have [their own](Limits::max_call_value_bytes).
        pub max_value_bytes: usize = Limits::DEFAULT_MAX_VALUE_BYTES,
        /// The value size at which the node logs a warning.
        pub warn_value_bytes: usize = 128 * 1024,
        /// The maximum number of keys in a batch request.
        pub max_batch_keys: usize = 1000,
        /// The maximum number of client requests that the node coordinates concurrently.
        pub max_requests_in_flight: usize = 4096,
        /// The maximum number of client connections.
        pub max_connections: usize = 16_384,
        /// The maximum total size of partially received requests and of responses that clients have
        /// not read yet. The effective limit is at least twice `max_value_bytes`.
        pub max_pending_bytes: usize = 256 << 20,
        /// The maximum number of open watches.
        pub max_watches: usize = 16_384,
        /// The timeout of requests that do not specify one.
        pub request_timeout: Duration = Duration::from_secs(2),
        /// The maximum timeout that a request can specify.
        pub max_request_timeout: Duration = Duration::from_secs(60),
    }

    /// Options for clients that use the Redis protocol.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct RedisOptions {
        /// The keyspaces that the operator has assigned to database numbers. Any other database is a
        /// single-shard strong keyspace that is created on first use.
        pub databases: BTreeMap<u8, String> = BTreeMap::new(),
        /// Whether clients may run Lua scripts.
        pub scripts: bool = true,
        /// The maximum CPU time of a script.
        pub script_timeout: Duration = Duration::from_secs(1),
        /// Which of a connection's pipelined commands take effect in the order in which they were
        /// sent.
        pub pipeline_order: PipelineOrder = PipelineOrder::Partition,
    }

    /// Limits on hinted handoff.
    #[derive(Clone, Copy, Debug, PartialEq)]
    pub struct HintLimits {
        /// How long after an unreachable node was last seen its peers continue to store new hints
        /// for it. This is also the maximum age of a hint.
        pub window: Duration = Duration::from_secs(3 * 3600),
        /// The maximum size of the hints stored for one node.
        pub max_bytes_per_target: u64 = 1 << 30,
        /// The rate limit for delivering hints to one node.
        pub replay_bytes_per_second: u64 = 16 << 20,
    }
}

impl Config {
    /// Returns whether this node, if it is new, must not join or form a cluster with a node that
    /// encrypts its data.
    pub(crate) fn requires_unencrypted_cluster(&self) -> bool {
        self.encryption_key_file.is_none() && !self.allow_unencrypted
    }

    /// Returns N, R and W for a new cluster. R and W default to a majority of N.
    pub(crate) fn initial_replication(&self) -> Replication {
        self.replication.for_new_keyspace(Replication::default())
    }

    /// Returns the directory that holds this node's certificate and private keys.
    pub(crate) fn key_dir(&self) -> KeyDir {
        KeyDir::new(&self.data_dir).with_sealer(self.tls.key_sealer.clone())
    }

    /// Returns the IP addresses at which this node is reachable, for inclusion in its certificate.
    pub(crate) fn certificate_addresses(&self) -> Vec<IpAddr> {
        let certificate_addresses =
            [self.advertise, self.peer_advertise, Some(self.listen), Some(self.peer_listen)];
        let certificate_addresses =
            certificate_addresses.into_iter().flatten().map(|address| address.ip());
        certificate_addresses
            .filter(|ip| !ip.is_unspecified())
            .collect::<BTreeSet<IpAddr>>()
            .into_iter()
            .collect()
    }

    /// Returns the address at which other nodes reach this node.
    pub(crate) fn peer_address(&self) -> SocketAddr {
        self.peer_advertise.unwrap_or(self.peer_listen)
    }

    /// Returns addresses in the cluster that this node joins: its seeds, or else the members that
    /// came with its certificate or its join token. May block to read their files.
    pub(crate) fn cluster_addresses(&self) -> Vec<String> {
        if !self.seeds.is_empty() {
            return self.seeds.clone();
        }
        let token = self.enrollment.token_text().and_then(|text| text.parse::<JoinToken>().ok());
        let mut addresses = self.key_dir().seeds();
        addresses.extend(token.iter().flat_map(|it| &it.members).map(SocketAddr::to_string));
        addresses
    }

    /// Returns the name of a node without `--name`, which differs for each peer address.
    pub(crate) fn default_name(&self) -> String {
        let address = self.peer_address();
        if address.ip() == Ipv4Addr::LOCALHOST {
            format!("node-{}", address.port())
        } else {
            format!("node-{}-{}", address.ip(), address.port())
        }
    }
}

impl Limits {
    /// The default of `max_value_bytes`.
    pub const DEFAULT_MAX_VALUE_BYTES: usize = 1 << 20;

    /// The default of [`Self::max_call_value_bytes`]: 8 MiB, plus headroom for the metadata that a
    /// job queue's worker adds to a message of that size.
    const DEFAULT_MAX_CALL_VALUE_BYTES: usize = (8 << 20) + (64 << 10);

    /// Returns the maximum size of a value that a procedure, such as a Redis command, writes. This
    /// is also the largest value that a read from a strong keyspace must expect.
    ///
    /// An operator who lowers `max_value_bytes` wants small values, so such a limit applies to
    /// procedures too. See `docs/internals/redis.md`.
    pub fn max_call_value_bytes(&self) -> usize {
        if self.max_value_bytes < Limits::DEFAULT_MAX_VALUE_BYTES {
            return self.max_value_bytes;
        }
        self.max_value_bytes.max(Limits::DEFAULT_MAX_CALL_VALUE_BYTES)
    }

    /// Returns the effective limit on the bytes buffered for partially received requests and unread
    /// responses. The limit is `max_pending_bytes`, raised if necessary to fit two values of the
    /// maximum size.
    pub fn effective_max_pending_bytes(&self) -> usize {
        self.max_pending_bytes.max(2 * self.max_value_bytes)
    }
}

/// Where the IP address that a node advertises to clients comes from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AdvertiseSource {
    /// From `--advertise`, or else from `--listen`.
    Given,
    /// Inferred, because the host name in `--advertise` resolves to loopback on this machine.
    LocalName,
    /// Inferred, because the node listens on all interfaces and has no `--advertise`.
    Default,
}

/// The audit log's destination, and the keyspaces for which it records successful reads and writes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AuditOptions {
    /// The log file, or `stderr`. `None` disables the audit log.
    pub(crate) log: Option<PathBuf>,
    /// Keyspaces whose writes are all recorded. `*` matches every keyspace.
    pub(crate) writes: Vec<String>,
    /// Keyspaces whose reads are all recorded. `*` matches every keyspace.
    pub(crate) reads: Vec<String>,
}

/// Options that control how a new node obtains a certificate from the cluster's built-in CA, or
/// allow it to run without a certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EnrollmentOptions {
    /// Whether to bootstrap a secure cluster, which authenticates its users.
    ///
    /// A new cluster is secure by default, unless the node listens only on loopback addresses.
    pub secure: bool,
    /// Whether the node may be reachable from other machines without TLS or authentication.
    pub insecure: bool,
    /// The token with which to join a secure cluster.
    pub join_token: Option<String>,
    /// A file that contains the join token. If the file does not exist yet, the node waits for it.
    pub join_token_file: Option<PathBuf>,
}

impl EnrollmentOptions {
    /// Returns the join token if it is a generated one. May block to read the token file.
    pub(crate) fn generated_token(&self) -> Option<GeneratedToken> {
        GeneratedToken::parse(&self.token_text()?)
    }

    /// Returns whether the node has to wait for its join token file.
    pub(crate) fn is_token_pending(&self) -> bool {
        self.join_token_file.is_some() && !self.insecure && self.token_text().is_none()
    }

    fn token_text(&self) -> Option<String> {
        let read_file = || std::fs::read_to_string(self.join_token_file.as_ref()?).ok();
        self.join_token.clone().or_else(read_file)
    }
}

/// The format of the server log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum LogFormat {
    /// Human-readable text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

names!(LogFormat: Text = "text", Json = "json");

/// The format and level of the server log.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogOptions {
    /// The log format.
    pub format: LogFormat,
    /// The levels of Coterie's modules and of libraries.
    pub level: LogFilter,
}

impl RedisOptions {
    /// The number of Redis databases. They are numbered from 0.
    pub const DATABASE_COUNT: u8 = 16;

    /// Returns the name of the keyspace that stores a database.
    pub fn keyspace_of(&self, database: u8) -> String {
        self.databases.get(&database).cloned().unwrap_or_else(|| format!("redis-{database}"))
    }
}

/// Which of the pipelined commands of a Redis connection take effect in the order in which they
/// were sent. Replies are always in that order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipelineOrder {
    /// Commands for the same partition are in order. Different partitions run concurrently.
    Partition,
    /// All commands are in order. A command for another partition waits for all earlier commands.
    Strict,
}

names!(PipelineOrder: Partition = "partition", Strict = "strict");

/// Whether a cluster change, such as adding a node to the ring, starts automatically or on an
/// operator's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Trigger {
    /// The change starts automatically, as soon as it is possible.
    Auto,
    /// The change starts only when an operator requests it.
    Manual,
}

names!(Trigger: Auto = "auto", Manual = "manual");
