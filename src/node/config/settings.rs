//! The definition of every `coterie serve` setting: its name, help text and parser.
//!
//! The name determines the flag (`--zone`), the environment variable (`COTERIE_ZONE`), and the
//! TOML key within the setting's section (`zone` in `[ring]`).

use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::{Ipv4Addr, SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use coterie_core::cluster::access::join_token::{GeneratedToken, JoinToken};
use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::rejection::check_name;
use coterie_core::cluster::system::replication::Replication;
use coterie_net::tls::TlsMode;
use coterie_primitives::credentials::{HIDDEN, has_credentials, hide_credentials};
use coterie_storage::EngineKind;

use crate::config::live::LiveSettings;
use crate::config::memory::DERIVED_SETTINGS;
use crate::config::units::{format_duration, format_size, parse_duration, parse_size};
use crate::config::{
    CLUSTER_WIDE_SETTINGS, CollectorUrl, Config, ConfigError, LogFilter, LogFormat, LogOptions,
    ParseError, PipelineOrder, RedisOptions, Trigger,
};

/// The name of the log level setting. Unlike the other dynamic settings, its current value is held
/// by the logger and not in `LiveSettings`.
pub const LOG_LEVEL_NAME: &str = "log-level";

/// An unvalidated configuration, to which the values from each source are applied.
#[derive(Clone, Debug, Default)]
pub(super) struct ConfigDraft {
    pub(super) config: Config,
    pub(super) log: LogOptions,
    pub(super) worker_threads: Option<usize>,
    pub(super) name: Option<String>,
}

/// The definition of one setting.
#[derive(Debug)]
pub struct Setting {
    /// The TOML table that contains the setting. Empty for the top level.
    pub section: &'static str,
    /// The name in kebab case.
    pub name: &'static str,
    /// The value placeholder in help output.
    pub placeholder: &'static str,
    /// The help text.
    pub help: &'static str,
    /// Parses a value from text and stores it in the draft configuration.
    set: fn(&mut ConfigDraft, &str) -> Result<(), ParseError>,
    /// Formats the setting's value in the draft configuration for display.
    pub(super) show: fn(&ConfigDraft) -> String,
}

impl Setting {
    /// Parses `text` and stores the value in `draft`. `origin` names its source for the error.
    pub(super) fn apply(
        &self,
        draft: &mut ConfigDraft,
        text: &str,
        origin: &str,
    ) -> Result<(), ConfigError> {
        (self.set)(draft, text).map_err(|reason| {
            // A path is rejected only if it is empty, or is the secret that belongs in the file.
            let is_secret = self.is_secret() || (self.placeholder == "FILE" && !text.is_empty());
            let value = if is_secret { HIDDEN } else { hide_credentials(text) };
            ConfigError::Unparsable { origin: origin.to_owned(), value: value.to_owned(), reason }
        })
    }

    /// Returns whether a valid value can hold a secret, so that its text must never be printed.
    fn is_secret(&self) -> bool {
        matches!(self.placeholder, "TOKEN" | "URL")
    }

    /// Returns the value `text` without the parts that can hold a secret.
    pub fn without_secrets(&self, text: &str) -> String {
        if !self.is_secret() {
            return text.to_owned();
        }
        text.parse::<CollectorUrl>().map_or_else(|_| HIDDEN.to_owned(), |url| url.to_string())
    }

    /// Returns the name of the environment variable.
    pub fn env_var(&self) -> String {
        format!("COTERIE_{}", self.name.replace('-', "_").to_ascii_uppercase())
    }

    /// Returns the dotted TOML key, such as `ring.zone`.
    pub fn toml_path(&self) -> String {
        if self.section.is_empty() {
            return self.name.to_owned();
        }
        format!("{}.{}", self.section, self.name)
    }

    /// Returns the default value for display, or an empty string if there is none.
    pub fn default_text(&self) -> String {
        if DERIVED_SETTINGS.iter().any(|share| share.setting == self.name) {
            return "based on --memory".to_owned();
        }
        (self.show)(&ConfigDraft::default())
    }

    /// Returns whether the setting can be changed at runtime.
    pub fn can_change(&self) -> bool {
        self.name == LOG_LEVEL_NAME || LiveSettings::NAMES.contains(&self.name)
    }

    /// Returns whether the setting is a boolean flag that needs no value.
    pub fn is_switch(&self) -> bool {
        self.placeholder == "true|false"
    }

    /// Returns whether the setting accepts a list of values.
    pub fn is_list(&self) -> bool {
        self.placeholder.ends_with(",...")
    }
}

/// Returns all settings, in the order used by the help output and the documentation.
pub fn all() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter()
}

/// Declares the settings by section. Each entry gives the name, the placeholder, the field of
/// [`ConfigDraft`], the [`ValueType`] and the help text.
macro_rules! settings {
    ($($section:literal {
        $($name:literal $placeholder:literal $($field:ident).+ as $kind:expr, $help:literal;)*
    })*) => {
        static SETTINGS: &[Setting] = &[$($(Setting {
            section: $section,
            name: $name,
            placeholder: $placeholder,
            help: $help,
            set: |draft, text| {
                draft.$($field).+ = ($kind.read)(text)?;
                Ok(())
            },
            show: |draft| ($kind.show)(&draft.$($field).+),
        }),*),*];
    };
}

settings! {
    "" {
        "name" "NAME" name as NAME,
            "Name the node. Defaults to node-IP-PORT for its peer address, or node-PORT on 127.0.0.1";
        "data-dir" "DIR" config.data_dir as PATH,
            "Store all persistent data in this directory";
        "listen" "HOST:PORT" config.listen as ADDRESS,
            "Serve clients on this address. gRPC, HTTP and the Redis protocol share the port";
        "advertise" "HOST:PORT" config.advertise as ADVERTISED_ADDRESS,
            "Advertise this client address. If --listen is 0.0.0.0, defaults to the peer IP address";
        "peer-listen" "HOST:PORT" config.peer_listen as ADDRESS,
            "Listen for peers (TCP) and gossip (UDP) on this address";
        "peer-advertise" "HOST:PORT" config.peer_advertise as ADVERTISED_ADDRESS,
            "Advertise this peer address. If --peer-listen is 0.0.0.0, the default is the address \
             from which the seeds, or the members in the join token, are reached";
        "seeds" "HOST:PORT,..." config.seeds as SEEDS,
            "Join the cluster of these peers, or form one with them if all are new. A name may \
             resolve to several peers. Without seeds, a new node bootstraps a cluster alone";
        "expected-nodes" "COUNT" config.expected_nodes as OPTIONAL_COUNT,
            "Wait for this many nodes before a new cluster serves keys. Defaults to this node and \
             its seeds. If all nodes have --seeds, the seeds must include this many";
        "rolled-back" "LABEL[@NAME,...]" config.rolled_back as ROLLBACK_LABEL,
            "Declare that the data directory was restored from an earlier copy, such as a volume \
             snapshot, on every node or on the named ones. Each label takes effect once";
        "allowed-hosts" "NAME,..." config.allowed_hosts as HOST_PATTERNS,
            "Without TLS, also accept HTTP and gRPC requests for these host names, such as \
             kv.example.com, *.example.com or *";
        "worker-threads" "COUNT" worker_threads as THREADS,
            "Serve requests with this many threads. Defaults to one per core";
        "drain-delay" "DURATION" config.drain_delay as DURATION,
            "Before stopping, draining or leaving, keep serving for this long while not ready. Use \
             twice the time that your load balancer needs to remove a node";
        "memory" "SIZE" config.memory as OPTIONAL_SIZE,
            "Size memtables, caches and queues to fit this limit. Defaults to a quarter of the \
             machine's memory";
    }
    "tls" {
        "tls-cert" "FILE" config.tls.cert as FILE,
            "Enable TLS 1.3 on both ports with the certificate chain in this PEM file";
        "tls-key" "FILE" config.tls.key as FILE,
            "Read the private key for --tls-cert from this PEM file";
        "tls-ca" "FILE" config.tls.ca as FILE,
            "Verify nodes and clients against the CA certificates in this PEM file";
        "tls" "required|optional" config.tls.mode as TLS_MODE,
            "Require TLS, or also accept plaintext during a rolling migration to TLS";
        "tls-client-certs" "true|false" config.tls.client_certs as BOOL,
            "Require clients to present a certificate signed by a CA in --tls-ca";
        "secure" "true|false" config.enrollment.secure as BOOL,
            "Bootstrap a secure cluster even with loopback-only addresses";
        "insecure" "true|false" config.enrollment.insecure as BOOL,
            "Allow access from other machines without authentication, and in plaintext unless \
             --tls-cert is set";
        "join-token" "TOKEN" config.enrollment.join_token as JOIN_TOKEN,
            "Form or join a secure cluster with this token, from `coterie token generate` or \
             `coterie token create --join`";
        "join-token-file" "FILE" config.enrollment.join_token_file as FILE,
            "Read the join token from this file. A new node waits for the file unless --insecure \
             is set";
    }
    "log" {
        "log-format" "text|json" log.format as LOG_FORMAT,
            "Write logs to stderr in this format";
        "log-level" "LEVEL" log.level as LOG_LEVEL,
            "Log at this level (error, warn, info, debug or trace), or at levels for modules, such \
             as info,coterie_net=debug";
        "audit-log" "FILE" config.audit.log as FILE,
            "Record administrative changes and rejected requests as JSON Lines in this file, or \
             `stderr`";
        "audit-writes" "KEYSPACE,..." config.audit.writes as KEYSPACES,
            "Also audit every write to these keyspaces. Use `*` for all";
        "audit-reads" "KEYSPACE,..." config.audit.reads as KEYSPACES,
            "Also audit every read, scan and watch of these keyspaces, and every write that \
             reveals their data. Use `*` for all";
    }
    "traces" {
        "otlp-endpoint" "URL" config.otlp_endpoint as COLLECTOR,
            "Export traces to this OTLP/HTTP collector, such as http://localhost:4318";
        "trace-ratio" "RATIO" config.trace_ratio as RATIO,
            "Sample this fraction (0 to 1) of the requests that have no traceparent header";
    }
    "ring" {
        "region" "REGION" config.region as TEXT,
            "Place the node in this region, such as a data center. Keyspaces can set their \
             replicas per region, and local consistency levels stay within one";
        "zone" "ZONE" config.zone as TEXT,
            "Place the node in this failure domain. Replicas are spread across zones";
        "simulated-region-latency" "DURATION" config.simulated_region_latency as DURATION,
            "For testing, delay peer messages from other regions by this long";
        "capacity" "WEIGHT" config.capacity as DECIMAL,
            "Weight this node's share of the data relative to other nodes, such as 0.5 or 2";
        "partitions" "COUNT" config.partitions as number(),
            "Bootstrap the cluster with this many partitions (a power of two). Cannot be changed \
             later";
        "join" "auto|manual" config.join as TRIGGER,
            "Add a new node to the ring automatically, or wait for `coterie cluster join`";
        "transfer-bytes-per-second" "SIZE" config.transfer_bytes_per_second as SIZE,
            "Limit transfers in each direction, backups and restores to this rate. 0 uses the \
             capacity that clients leave";
    }
    "upgrade" {
        "finalize" "auto|manual" config.finalize as TRIGGER,
            "Switch to a newer protocol version once all nodes support it, or wait for `coterie \
             cluster finalize`";
        "max-protocol-version" "VERSION" config.max_protocol_version as PROTOCOL_VERSION,
            "Support protocol versions up to this number. The cluster cannot upgrade past it";
    }
    "replication" {
        "anti-entropy-interval" "DURATION" config.anti_entropy.interval as DURATION,
            "Compare the replicas of each shard at this interval. Quorum keyspaces are \
             synchronized at least every 5s. 0s makes both run on demand only";
        "max-journal-size" "SIZE" config.anti_entropy.max_journal_bytes as SIZE,
            "Limit the journal of changes, which otherwise takes a tenth of the stored data";
        "anti-entropy-bytes-per-second" "SIZE" config.anti_entropy.bytes_per_second as SIZE,
            "Limit the rows copied by anti-entropy repair to this rate";
        "anti-entropy-read-bytes-per-second" "SIZE" config.anti_entropy.read_bytes_per_second
            as SIZE,
            "Limit reads for scheduled anti-entropy, for verifying shards, and for tombstone \
             reaping, each to this rate";
        "reap-after" "DURATION" config.anti_entropy.reap_after as DURATION,
            "Permanently remove the tombstones of quorum keyspaces after this time. 0s keeps them \
             forever";
        "tombstone-retention" "DURATION" config.anti_entropy.tombstone_retention as DURATION,
            "Permanently remove the tombstones of strong keyspaces after this time";
        "backup-tombstone-retention" "DURATION" config.anti_entropy.backup_tombstone_retention
            as DURATION,
            "Allow an incremental backup for this long after the previous one. Strong keyspaces \
             keep their tombstones until then";
        "replication-factor" "N" config.replication.factor as FACTOR,
            "Store this many replicas of each key. N, R and W apply to a new cluster; change them \
             later with `coterie keyspace alter default`";
        "read-quorum" "R" config.replication.read_quorum as READ_QUORUM,
            "Require this many replicas to respond to a read. Defaults to a majority of N";
        "write-quorum" "W" config.replication.write_quorum as WRITE_QUORUM,
            "Require this many replicas to acknowledge a write. Defaults to a majority of N";
        "sloppy" "true|false" config.sloppy as BOOL,
            "Count fallback replicas toward write quorums";
        "lease-reads" "true|false" config.groups.lease_reads as BOOL,
            "Let leaders serve lease reads without contacting followers. Must match on all nodes";
    }
    "hints" {
        "hint-window" "DURATION" config.hints.window as DURATION,
            "Store hints for an unreachable node for this long after it was last seen";
        "max-hint-size-per-node" "SIZE" config.hints.max_bytes_per_target as SIZE,
            "Store at most this amount of hints for each unreachable node";
        "hint-replay-bytes-per-second" "SIZE" config.hints.replay_bytes_per_second as SIZE,
            "Limit hint delivery to each node to this rate";
    }
    "limits" {
        "max-key-size" "SIZE" config.limits.max_key_bytes as MEMORY_SIZE,
            "Reject keys larger than this";
        "max-value-size" "SIZE" config.limits.max_value_bytes as MEMORY_SIZE,
            "Reject values larger than this. Redis commands in strong keyspaces accept at least \
             8MiB, unless this is below 1MiB. At 4MiB or more, gRPC clients must also raise their \
             message size limit";
        "warn-value-size" "SIZE" config.limits.warn_value_bytes as MEMORY_SIZE,
            "Log a warning for values that reach this size";
        "max-batch-keys" "COUNT" config.limits.max_batch_keys as number(),
            "Reject batch requests with more keys than this";
        "max-requests-in-flight" "COUNT" config.limits.max_requests_in_flight as number(),
            "Coordinate at most this many client requests concurrently";
        "request-timeout" "DURATION" config.limits.request_timeout as DURATION,
            "Use this timeout for requests that do not specify one";
        "max-connections" "COUNT" config.limits.max_connections as number(),
            "Accept at most this many client connections. Lowered if the open file limit is too \
             low";
        "max-pending-bytes" "SIZE" config.limits.max_pending_bytes as MEMORY_SIZE,
            "Buffer at most this amount of partially received requests and unread responses";
        "session-timeout" "DURATION" config.groups.sessions.idle_timeout as DURATION,
            "Expire a client session in a strong keyspace after it has been idle for this long";
        "max-session-memory" "SIZE" config.groups.sessions.max_bytes as MEMORY_SIZE,
            "Expire the least recently used client sessions and idempotency keys above this size";
        "max-watches" "COUNT" config.limits.max_watches as number(),
            "Allow at most this many open watches. 0 disables watches";
        "max-watch-history-events" "COUNT" config.groups.watch_history.max_events as number(),
            "Keep at most this many recent changes in memory for watches";
        "max-raft-log-size" "SIZE" config.groups.max_log_bytes as MEMORY_SIZE,
            "Keep at most this amount of applied Raft log entries in memory. A replica that falls \
             further behind catches up from the archive on disk";
        "max-raft-archive-size" "SIZE" config.groups.max_archive_bytes as SIZE,
            "Keep at most this amount of older Raft log entries on disk, or less if the disk is \
             nearly full. A replica that falls further behind receives a snapshot. 0 keeps none";
        "max-raft-archive-age" "DURATION" config.groups.max_archive_age as DURATION,
            "Keep older Raft log entries on disk for this long. A replica that is absent for \
             longer receives a snapshot";
    }
    "redis" {
        "redis-databases" "NUMBER=KEYSPACE,..." config.redis.databases as REDIS_DATABASES,
            "Map Redis databases to existing keyspaces, such as 0=cache,1=jobs. Any other database \
             N is the keyspace redis-N, which is created on first use";
        "redis-scripts" "true|false" config.redis.scripts as BOOL,
            "Allow Redis clients to run Lua scripts";
        "redis-script-timeout" "DURATION" config.redis.script_timeout as DURATION,
            "Abort a Lua script that uses more CPU time than this. Its shard waits while it runs";
        "redis-pipeline-order" "partition|strict" config.redis.pipeline_order as PIPELINE_ORDER,
            "Keep pipelined commands in order within each partition, or across all partitions";
    }
    "storage" {
        "wal-segment-size" "SIZE" config.storage.wal_segment_bytes as SIZE,
            "Start a new write-ahead log (WAL) segment at this size";
        "max-memtable-size" "SIZE" config.storage.max_memtable_bytes as MEMORY_SIZE,
            "Flush the memtable when it reaches this size";
        "max-memtable-age" "DURATION" config.storage.max_memtable_age as DURATION,
            "Flush the memtable when it reaches this age";
        "engine" "sled|lsm" config.storage.engine as ENGINE,
            "Use this storage engine, and convert existing data to it at startup. If unset, a node \
             keeps its engine, and a new node uses sled. Choose lsm for data larger than memory";
        "compact-engine" "true|false" config.storage.compact_engine as BOOL,
            "Shrink sled's files at startup if more than a third of their space can be reclaimed";
        "salvage" "true|false" config.salvage as BOOL,
            "Continue with the intact part of a corrupt data directory, even if no other node has \
             the lost rows. Remove it once the node is ready";
        "engine-cache-size" "SIZE" config.storage.engine_cache_bytes as SIZE,
            "Use this much memory for the storage engine's cache";
        "disk-reserve" "SIZE" config.storage.disk_reserve_bytes as SIZE,
            "Reject writes when free disk space falls below this size";
        "encryption-key-file" "FILE" config.encryption_key_file as FILE,
            "Encrypt data at rest, except key names, with the key in this file (64 hex digits)";
        "allow-unencrypted" "true|false" config.allow_unencrypted as BOOL,
            "Join without an encryption key although the members encrypt their data, and store it \
             in plaintext";
    }
    "backup" {
        "backup-key-file" "FILE" config.backup_key_file as FILE,
            "Encrypt backups with the key in this file (64 hex digits). Must match on all nodes";
        "backup-destinations" "DESTINATIONS" config.backup_destinations as DESTINATIONS,
            "Access backups only under these comma-separated directories and bucket prefixes. By \
             default, any destination is allowed";
    }
}

/// The maximum value of `--worker-threads`. A larger count is assumed to be a typo and is rejected.
const MAX_WORKER_THREADS: usize = 1024;

/// The parser and formatter of one type of setting value.
struct ValueType<T> {
    /// Parses the value from text.
    read: fn(&str) -> Result<T, ParseError>,
    /// Formats the value for display. The text is visible to every user with the `observe`
    /// permission, so it must not contain a secret.
    show: fn(&T) -> String,
}

/// Returns the parser and formatter for a setting whose value is a non-negative integer.
const fn number<T: FromStr + Display>() -> ValueType<T> {
    ValueType { read: parse_integer, show: T::to_string }
}

const ADDRESS: ValueType<SocketAddr> =
    ValueType { read: parse_address, show: SocketAddr::to_string };
const DECIMAL: ValueType<f64> = ValueType {
    read: |text| parse_or_error(text, "a number, such as 0.5 or 2"),
    show: f64::to_string,
};
const RATIO: ValueType<f64> = ValueType { read: parse_ratio, show: f64::to_string };
const DURATION: ValueType<Duration> =
    ValueType { read: parse_duration, show: |duration| format_duration(*duration) };
/// A size in bytes that must fit in a `usize`. Unlike `SIZE`, which is a `u64`, it is used for data
/// that is held in memory.
const MEMORY_SIZE: ValueType<usize> =
    ValueType { read: parse_memory_size, show: |bytes| format_size(*bytes as u64) };
const PATH: ValueType<PathBuf> =
    ValueType { read: parse_path, show: |path| path.display().to_string() };
const SEEDS: ValueType<Vec<String>> =
    ValueType { read: parse_seeds, show: |items| items.join(",") };
const KEYSPACES: ValueType<Vec<String>> = ValueType { read: parse_keyspaces, show: SEEDS.show };
const HOST_PATTERNS: ValueType<Vec<String>> =
    ValueType { read: parse_host_patterns, show: SEEDS.show };
const DESTINATIONS: ValueType<Vec<String>> =
    ValueType { read: parse_backup_destinations, show: SEEDS.show };
const SIZE: ValueType<u64> = ValueType { read: parse_size, show: |bytes| format_size(*bytes) };
const BOOL: ValueType<bool> =
    ValueType { read: |text| parse_or_error(text, "true or false"), show: bool::to_string };
const TEXT: ValueType<String> = ValueType { read: |text| Ok(text.to_owned()), show: String::clone };
const PROTOCOL_VERSION: ValueType<ProtocolVersion> =
    ValueType { read: parse_protocol_version, show: format_protocol_version };
const LOG_FORMAT: ValueType<LogFormat> =
    ValueType { read: |text| parse_choice(text, &LogFormat::ALL), show: LogFormat::to_string };
const LOG_LEVEL: ValueType<LogFilter> = ValueType { read: str::parse, show: LogFilter::to_string };
const TRIGGER: ValueType<Trigger> =
    ValueType { read: |text| parse_choice(text, &Trigger::ALL), show: Trigger::to_string };
const REDIS_DATABASES: ValueType<BTreeMap<u8, String>> = ValueType {
    read: parse_redis_databases,
    show: |databases| {
        let entries = databases.iter().map(|(number, keyspace)| format!("{number}={keyspace}"));
        entries.collect::<Vec<_>>().join(",")
    },
};
const PIPELINE_ORDER: ValueType<PipelineOrder> = ValueType {
    read: |text| parse_choice(text, &PipelineOrder::ALL),
    show: PipelineOrder::to_string,
};

/// Parses a list such as `0=cache,1=jobs`.
fn parse_redis_databases(text: &str) -> Result<BTreeMap<u8, String>, ParseError> {
    let parse_entry = |entry: &str| {
        let (number, keyspace) = entry.split_once('=')?;
        let number = number.trim().parse::<u8>().ok()?;
        let is_valid = number < RedisOptions::DATABASE_COUNT && is_keyspace_name(keyspace.trim());
        is_valid.then(|| (number, keyspace.trim().to_owned()))
    };
    let mut databases = BTreeMap::new();
    for entry in split_comma_list(text) {
        let expected = "comma-separated NUMBER=KEYSPACE with different numbers from 0 to 15";
        let entry = parse_entry(entry).filter(|(number, _)| !databases.contains_key(number));
        let (number, keyspace) = entry.ok_or(ParseError::Expected(expected))?;
        databases.insert(number, keyspace);
    }
    Ok(databases)
}

/// Returns the choice whose name is `text`.
fn parse_choice<T: Copy + Display>(text: &str, choices: &[T]) -> Result<T, ParseError> {
    let found = choices.iter().find(|choice| choice.to_string() == text.trim());
    found
        .copied()
        .ok_or_else(|| ParseError::UnknownChoice(choices.iter().map(T::to_string).collect()))
}

// The value types below are for optional settings. A setting that is not set is displayed as its
// effective default, or as an empty string.
const NAME: ValueType<Option<String>> =
    ValueType { read: |text| Ok(Some(text.to_owned())), show: display_or_empty };
const ROLLBACK_LABEL: ValueType<Option<String>> =
    ValueType { read: |text| parse_rollback_label(text).map(Some), show: display_or_empty };
const JOIN_TOKEN: ValueType<Option<String>> = ValueType {
    read: |text| parse_join_token(text).map(Some),
    show: |secret| display_or_empty(&secret.as_ref().map(|_| HIDDEN)),
};
const FILE: ValueType<Option<PathBuf>> = ValueType {
    read: |text| parse_path(text).map(Some),
    show: |file| display_or_empty(&file.as_ref().map(PATH.show)),
};
/// An empty URL disables tracing.
const COLLECTOR: ValueType<Option<CollectorUrl>> = ValueType {
    read: |text| Some(text.trim()).filter(|url| !url.is_empty()).map(str::parse).transpose(),
    show: display_or_empty,
};
const TLS_MODE: ValueType<Option<TlsMode>> =
    ValueType { read: |text| parse_choice(text, &TlsMode::ALL).map(Some), show: display_or_empty };
const ENGINE: ValueType<Option<EngineKind>> = ValueType {
    read: |text| parse_choice(text, &EngineKind::ALL).map(Some),
    show: display_or_empty,
};
const ADVERTISED_ADDRESS: ValueType<Option<SocketAddr>> =
    ValueType { read: |text| parse_advertised_address(text).map(Some), show: display_or_empty };
const OPTIONAL_COUNT: ValueType<Option<u32>> =
    ValueType { read: |text| parse_integer(text).map(Some), show: display_or_empty };
const OPTIONAL_SIZE: ValueType<Option<u64>> = ValueType {
    read: |text| parse_size(text).map(Some),
    show: |bytes| display_or_empty(&bytes.map(format_size)),
};
const THREADS: ValueType<Option<usize>> =
    ValueType { read: |text| parse_worker_threads(text).map(Some), show: display_or_empty };
const FACTOR: ValueType<Option<u32>> = ValueType {
    read: |text| parse_integer(text).map(Some),
    show: |n| n.unwrap_or(Replication::default().factor).to_string(),
};
const READ_QUORUM: ValueType<Option<u32>> = ValueType {
    read: FACTOR.read,
    show: |r| r.unwrap_or(Replication::default().read_quorum).to_string(),
};
const WRITE_QUORUM: ValueType<Option<u32>> = ValueType {
    read: FACTOR.read,
    show: |w| w.unwrap_or(Replication::default().write_quorum).to_string(),
};

fn display_or_empty<T: Display>(value: &Option<T>) -> String {
    value.as_ref().map(T::to_string).unwrap_or_default()
}

/// Parses `text` as a `T`. `expected` describes a valid value for the error.
fn parse_or_error<T: FromStr>(text: &str, expected: &'static str) -> Result<T, ParseError> {
    text.trim().parse().map_err(|_| ParseError::Expected(expected))
}

fn parse_integer<T: FromStr>(text: &str) -> Result<T, ParseError> {
    parse_or_error(text, "a non-negative integer")
}

/// Parses a size in bytes that must fit in a `usize`.
fn parse_memory_size(text: &str) -> Result<usize, ParseError> {
    let bytes = parse_size(text)?;
    usize::try_from(bytes).map_err(|_| ParseError::ExceedsAddressSpace)
}

fn parse_ratio(text: &str) -> Result<f64, ParseError> {
    let ratio = text.trim().parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or(ParseError::Expected("a number from 0 to 1, such as 0.01"))
}

/// Parses a path. A key or a token that is given instead of its file is rejected, because paths
/// appear in errors and logs.
fn parse_path(text: &str) -> Result<PathBuf, ParseError> {
    let trimmed = text.trim();
    let is_hex_key = trimmed.len() == 64 && trimmed.bytes().all(|byte| byte.is_ascii_hexdigit());
    if text.is_empty() {
        Err(ParseError::Expected("a path"))
    } else if is_hex_key || text.contains("-----BEGIN") || is_join_token(text) {
        Err(ParseError::Expected("the path of a file, not its contents"))
    } else {
        Ok(text.into())
    }
}

fn is_join_token(text: &str) -> bool {
    GeneratedToken::parse(text).is_some() || text.parse::<JoinToken>().is_ok()
}

/// Checks a join token. A member needs none, so its token may have been blanked. A new node fails
/// to enroll with an empty token, instead of bootstrapping a cluster.
fn parse_join_token(text: &str) -> Result<String, ParseError> {
    (text.is_empty() || is_join_token(text)).then(|| text.to_owned()).ok_or(ParseError::Expected(
        "a complete token from `coterie token generate` or `coterie token create --join`",
    ))
}

/// Checks `LABEL` or `LABEL@NAME,...`. An empty string declares no rollback.
fn parse_rollback_label(text: &str) -> Result<String, ParseError> {
    match text.split_once('@') {
        Some(("", _) | (_, "")) => Err(ParseError::Expected("LABEL or LABEL@NAME,...")),
        _ => Ok(text.to_owned()),
    }
}

/// Parses a list of keyspace names, each of which may be `*`.
fn parse_keyspaces(text: &str) -> Result<Vec<String>, ParseError> {
    let parse = |name: &str| (name == "*" || is_keyspace_name(name)).then(|| name.to_owned());
    let names: Option<Vec<String>> = split_comma_list(text).map(parse).collect();
    names.ok_or(ParseError::Expected("comma-separated keyspace names, or *"))
}

fn is_keyspace_name(name: &str) -> bool {
    check_name(name, "_-").is_ok()
}

fn parse_worker_threads(text: &str) -> Result<usize, ParseError> {
    let threads =
        text.trim().parse().ok().filter(|threads| (1..=MAX_WORKER_THREADS).contains(threads));
    threads.ok_or(ParseError::OutOfRange { min: 1, max: MAX_WORKER_THREADS as u64 })
}

/// The value of `--max-protocol-version` that selects the newest version of the binary.
const NEWEST_PROTOCOL: &str = "newest";

fn format_protocol_version(version: &ProtocolVersion) -> String {
    match *version {
        ProtocolVersion::NEWEST => NEWEST_PROTOCOL.to_owned(),
        older => older.to_string(),
    }
}

fn parse_protocol_version(text: &str) -> Result<ProtocolVersion, ParseError> {
    let oldest = ProtocolVersion::OLDEST;
    let newest = ProtocolVersion::NEWEST;
    let version = match text.trim() {
        NEWEST_PROTOCOL => Some(newest),
        number => number.parse().ok().map(ProtocolVersion),
    };
    let supported = version.filter(|version| (oldest..=newest).contains(version));
    supported.ok_or_else(|| {
        let numbers = (oldest.0..=newest.0).map(|number| number.to_string());
        ParseError::UnknownChoice(numbers.chain([NEWEST_PROTOCOL.to_owned()]).collect())
    })
}

/// Parses a socket address. A host name is resolved, with a preference for IPv4.
fn parse_address(text: &str) -> Result<SocketAddr, ParseError> {
    let text = text.trim();
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if !text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port)) {
        return Err(ParseError::Expected("host:port, such as 127.0.0.1:7400"));
    }
    let resolved = text.to_socket_addrs().map_err(ParseError::UnresolvedHost)?;
    resolved.min_by_key(SocketAddr::is_ipv6).ok_or(ParseError::HostWithoutAddress)
}

/// Parses an address that is given to others. Debian, for example, maps a machine's own name to
/// 127.0.1.1, which is not what the name means elsewhere. Such a name results in the unspecified
/// address, so that the node infers its IP address at startup.
fn parse_advertised_address(text: &str) -> Result<SocketAddr, ParseError> {
    let address = parse_address(text)?;
    if address.ip().is_unspecified() {
        return Err(ParseError::Expected("an address that other hosts can connect to"));
    }
    let host = text.trim().rsplit_once(':').map_or("", |(host, _)| host);
    let is_localhost = host.rsplit('.').next() == Some("localhost");
    let is_literal = is_localhost || text.trim().parse::<SocketAddr>().is_ok();
    Ok(match address.ip().is_loopback() && !is_literal {
        true => SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()),
        false => address,
    })
}

/// Parses a list of `host:port` entries. Host names are not resolved here, because a seed's address
/// can change.
fn parse_seeds(text: &str) -> Result<Vec<String>, ParseError> {
    let seeds = split_comma_list(text).map(|seed| match seed.rsplit_once(':') {
        Some((host, port)) if is_host(host) && is_port(port) => Ok(seed.to_owned()),
        _ => Err(ParseError::InvalidSeed(hide_credentials(seed).to_owned())),
    });
    seeds.collect()
}

/// Parses a list of host names, each of which may be `*` or start with `*.`.
fn parse_host_patterns(text: &str) -> Result<Vec<String>, ParseError> {
    let patterns = split_comma_list(text).map(|pattern| {
        let name = pattern.strip_prefix("*.").unwrap_or(pattern);
        let is_name = name.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
        match pattern == "*" || (is_name && !name.is_empty()) {
            true => Ok(pattern.trim_end_matches('.').to_ascii_lowercase()),
            false => Err(ParseError::Expected(
                "host names without a scheme or port, such as kv.example.com or *.example.com",
            )),
        }
    });
    patterns.collect()
}

fn parse_backup_destinations(text: &str) -> Result<Vec<String>, ParseError> {
    let prefixes = ["/", "file:///", "s3://", "gs://", "az://"];
    let is_valid = |entry: &str| prefixes.iter().any(|prefix| entry.starts_with(prefix));
    if !split_comma_list(text).all(is_valid) || has_credentials(text) {
        return Err(ParseError::Expected(
            "absolute directory paths or bucket URLs without credentials, such as \
             /backups,s3://BUCKET/PREFIX",
        ));
    }
    Ok(split_comma_list(text).map(str::to_owned).collect())
}

fn split_comma_list(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn is_host(text: &str) -> bool {
    !text.is_empty() && !text.contains(['/', ' ', '@', '?'])
}

fn is_port(text: &str) -> bool {
    text.parse::<u16>().is_ok_and(|port| port > 0)
}

impl Config {
    /// Returns the formatted values of the settings that must match on all nodes, by name.
    pub(crate) fn cluster_wide_settings(&self) -> BTreeMap<String, String> {
        let draft = ConfigDraft { config: self.clone(), ..ConfigDraft::default() };
        let shared = all().filter(|setting| CLUSTER_WIDE_SETTINGS.contains(&setting.name));
        shared.map(|setting| (setting.name.to_owned(), (setting.show)(&draft))).collect()
    }
}
