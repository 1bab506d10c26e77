//! Every setting of `coterie serve`, once: its name, what it means, and how it is read.
//!
//! The name serves as the flag (`--vnodes`), with `COTERIE_` before it as the environment variable
//! (`COTERIE_VNODES`), and within its section as the TOML key (`[ring]`, `vnodes`).

use std::fmt::Display;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;

use crate::config::live::LiveSettings;
use crate::config::memory::SHARES;
use crate::config::units::{parse_duration, parse_size, show_duration, show_size};
use crate::config::{Config, EngineKind, LogOptions, Replication, TlsUse};
use crate::protocol::compatibility::ProtocolVersion;

/// The name of the log level, which the logger keeps and not the node.
pub(crate) const LOG_LEVEL_NAME: &str = "log-level";

/// A configuration in the making: what the sources have said so far.
#[derive(Clone, Debug, Default)]
pub(super) struct Draft {
    pub(super) config: Config,
    pub(super) log: LogOptions,
    pub(super) worker_threads: Option<usize>,
    pub(super) name: Option<String>,
    pub(super) factor: Option<u32>,
    pub(super) read_quorum: Option<u32>,
    pub(super) write_quorum: Option<u32>,
}

/// One thing that an operator can set.
#[derive(Debug)]
pub(crate) struct Setting {
    /// The TOML table that it stands in; empty for the top level.
    pub(crate) section: &'static str,
    /// Its name in kebab case.
    pub(crate) name: &'static str,
    /// A word that stands for its value in help texts.
    pub(crate) placeholder: &'static str,
    /// Its meaning, for help texts.
    pub(crate) help: &'static str,
    pub(super) set: fn(&mut Draft, &str) -> Result<(), String>,
    pub(super) show: fn(&Draft) -> String,
}

impl Setting {
    /// The environment variable.
    pub(crate) fn variable(&self) -> String {
        format!("COTERIE_{}", self.name.replace('-', "_").to_ascii_uppercase())
    }

    /// The TOML key with its table.
    pub(crate) fn path(&self) -> String {
        if self.section.is_empty() {
            return self.name.to_owned();
        }
        format!("{}.{}", self.section, self.name)
    }

    /// The value that holds when nobody sets one; empty when there is none.
    pub(crate) fn default_text(&self) -> String {
        if SHARES.iter().any(|share| share.setting == self.name) {
            return "by --memory".to_owned();
        }
        (self.show)(&Draft::default())
    }

    /// Whether an operator can change it while the node runs.
    pub(crate) fn can_change(&self) -> bool {
        self.name == LOG_LEVEL_NAME || LiveSettings::NAMES.contains(&self.name)
    }

    /// Whether it is a switch: a flag that needs no value.
    pub(crate) fn is_switch(&self) -> bool {
        self.placeholder == "true|false"
    }

    /// Whether several values make a list.
    pub(crate) fn is_list(&self) -> bool {
        self.placeholder.ends_with(",...")
    }
}

/// Every setting, in the order in which help and documentation show them.
pub(crate) fn all() -> impl Iterator<Item = &'static Setting> {
    SETTINGS.iter()
}

/// Tables of settings: each with its name, what stands for its value in help texts, its place in a
/// [`Draft`], how it is read and shown, and its help.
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
            "The node's human name; node-<peer port> when not set";
        "data-dir" "DIR" config.data_dir as PATH,
            "Where everything that survives a restart lies";
        "listen" "HOST:PORT" config.listen as ADDRESS,
            "Where clients are served: gRPC, HTTP and Redis's protocol on one port";
        "advertise" "HOST:PORT" config.advertise as OTHER_ADDRESS,
            "The client address that others are told; needed when --listen is 0.0.0.0";
        "peer-listen" "HOST:PORT" config.peer_listen as ADDRESS,
            "Where peers (TCP) and gossip (UDP) are served";
        "peer-advertise" "HOST:PORT" config.peer_advertise as OTHER_ADDRESS,
            "The peer address that others are told; needed when --peer-listen is 0.0.0.0";
        "seeds" "HOST:PORT,..." config.seeds as SEEDS,
            "Peer addresses of nodes to join; without them the node founds a cluster";
        "founder" "NAME" config.founder as NAME,
            "The node of this name founds the cluster if all seeds answer that they are new";
        "worker-threads" "COUNT" worker_threads as THREADS,
            "Threads that serve requests; one per core when not set";
        "memory" "SIZE" config.memory as OTHER_SIZE,
            "Memory for tables, caches and queues; a quarter of the machine's when not set";
    }
    "tls" {
        "tls-cert" "FILE" config.tls.cert as FILE,
            "The node's certificate chain, PEM; with it both ports speak TLS 1.3";
        "tls-key" "FILE" config.tls.key as FILE,
            "The private key of --tls-cert, PEM";
        "tls-ca" "FILE" config.tls.ca as FILE,
            "The authorities that sign the certificates of nodes and clients, PEM";
        "tls" "required|optional" config.tls.usage as TLS_USE,
            "optional: take connections in clear, too, while a cluster goes over to TLS";
        "tls-client-certs" "true|false" config.tls.client_certs as SWITCH,
            "Let in only clients with a certificate that an authority of --tls-ca has signed";
        "secure" "true|false" config.enrolment.secure as SWITCH,
            "Found a secure cluster also with --tls-cert, and where only this machine reaches it";
        "insecure" "true|false" config.enrolment.insecure as SWITCH,
            "Let other machines reach this node without encryption and without users";
        "join-token" "TOKEN" config.enrolment.join_token as SECRET,
            "Join a secure cluster; `coterie cluster token` on a member makes a token";
        "join-token-file" "FILE" config.enrolment.join_token_file as FILE,
            "A file with a join token; a new node waits for it, unless it is --insecure";
        "join-token-out" "FILE" config.enrolment.join_token_out as FILE,
            "Write a join token there at each start, for 32 nodes within 30 minutes";
    }
    "log" {
        "log-format" "text|json" log.format as choice(),
            "How logs are written to stderr";
        "log-level" "LEVEL" log.level as LOG_LEVEL,
            "error, warn, info, debug or trace, or directives as in RUST_LOG";
        "audit-log" "FILE" config.audit.log as FILE,
            "Where to write who changed what and who was refused, as lines of JSON; or stderr";
        "audit-writes" "KEYSPACE,..." config.audit.writes as NAMES,
            "Keyspaces of which every write stands in the audit log, too; * for all";
        "audit-reads" "KEYSPACE,..." config.audit.reads as NAMES,
            "Keyspaces of which every read, listing and watch stands there, too; * for all";
    }
    "traces" {
        "otlp-endpoint" "URL" config.otlp_endpoint as COLLECTOR,
            "The collector that takes traces by OTLP over HTTP, such as http://localhost:4318";
        "trace-ratio" "SHARE" config.trace_ratio as RATIO,
            "The share of requests without a traceparent header that are traced, from 0 to 1";
    }
    "ring" {
        "zone" "ZONE" config.zone as TEXT,
            "The failure domain; replicas spread over zones";
        "vnodes" "COUNT" config.vnodes as number(),
            "Virtual nodes for a node of capacity 1";
        "capacity" "SHARE" config.capacity as DECIMAL,
            "This node's share of the data relative to others, such as 0.5 or 2";
        "partitions" "COUNT" config.partitions as number(),
            "Q, a power of two; the founder's holds for the cluster and never changes";
        "join" "auto|manual" config.join as choice(),
            "Whether a new node takes its place on the ring by itself, or when told to";
        "transfer-bytes-per-second" "SIZE" config.transfer_bytes_per_second as SIZE,
            "Bytes per second of moving partitions that this node takes over at most, and gives";
    }
    "upgrade" {
        "finalize" "auto|manual" config.finalize as choice(),
            "Use a newer protocol once all nodes speak it, or after `coterie cluster finalize`";
        "protocol-version-max" "VERSION" config.protocol_version_max as PROTOCOL_VERSION,
            "The newest protocol that this node speaks; a lower one holds the cluster back";
    }
    "replication" {
        "anti-entropy-interval" "DURATION" config.anti_entropy.interval as DURATION,
            "How often each partition is compared with its other replicas; 0s for on demand only";
        "anti-entropy-bytes-per-second" "SIZE" config.anti_entropy.bytes_per_second as SIZE,
            "Bytes of rows per second that this node copies when replicas differ";
        "anti-entropy-read-bytes-per-second" "SIZE" config.anti_entropy.read_bytes_per_second
            as SIZE,
            "Bytes per second that this node reads for scheduled comparisons, and for reaping";
        "scrub-interval" "DURATION" config.anti_entropy.scrub_interval as DURATION,
            "How often all rows of a partition are read and checked; 0s for never";
        "reap-after" "DURATION" config.anti_entropy.reap_after as DURATION,
            "How old deletes get before they are removed for good; 0s for never";
        "replication-factor" "N" factor as FACTOR,
            "N, replicas of every key; the founder's holds for the cluster";
        "read-quorum" "R" read_quorum as READ_QUORUM,
            "R, replicas that answer a read by default; a majority of N when not set";
        "write-quorum" "W" write_quorum as WRITE_QUORUM,
            "W, replicas that acknowledge a write by default; a majority of N when not set";
        "sloppy" "true|false" config.sloppy as SWITCH,
            "Let fallback replicas count towards write quorums";
        "lease-reads" "true|false" config.groups.lease_reads as SWITCH,
            "Serve reads with consistency lease without asking other replicas; same on all nodes";
    }
    "hints" {
        "hint-window" "DURATION" config.hints.window as DURATION,
            "How long after a node was last seen writes are kept for it";
        "hint-bytes-per-target-max" "SIZE" config.hints.bytes_per_target_max as SIZE,
            "Bytes kept for one absent node";
        "hint-replay-bytes-per-second" "SIZE" config.hints.replay_bytes_per_second as SIZE,
            "Bytes per second delivered to one returned node";
    }
    "limits" {
        "key-bytes-max" "SIZE" config.limits.key_bytes_max as MEMORY,
            "Bytes of a key";
        "value-bytes-max" "SIZE" config.limits.value_bytes_max as MEMORY,
            "Bytes of a value; from 4MiB on, gRPC clients must raise their own limit, too";
        "value-bytes-warn" "SIZE" config.limits.value_bytes_warn as MEMORY,
            "Bytes of a value from which on the node warns";
        "batch-keys-max" "COUNT" config.limits.batch_keys_max as number(),
            "Keys of one batch request";
        "requests-in-flight-max" "COUNT" config.limits.requests_in_flight_max as number(),
            "Client requests that the node coordinates at once";
        "request-timeout" "DURATION" config.limits.request_timeout as DURATION,
            "How long a request may take when the client does not say";
        "request-timeout-max" "DURATION" config.limits.request_timeout_max as DURATION,
            "The longest timeout that a client may ask for";
        "max-clock-offset" "DURATION" config.limits.max_clock_offset as DURATION,
            "How far clocks may differ before one counts as wrong";
        "connections-max" "COUNT" config.limits.connections_max as number(),
            "Connections that clients have with the node at once; fewer where the system allows \
             fewer open files";
        "pending-bytes-max" "SIZE" config.limits.pending_bytes_max as MEMORY,
            "Bytes of requests that have not come whole, and of answers that nobody has read";
        "watches-max" "COUNT" config.limits.watches_max as number(),
            "Watches that clients have open on the node at once; 0 for none";
        "watch-history-events-max" "COUNT" config.groups.watch_history.events_max as number(),
            "Changes in strong keyspaces that the node keeps in memory for those who watch";
        "watch-history-bytes-max" "SIZE" config.groups.watch_history.bytes_max as MEMORY,
            "Bytes of those changes";
    }
    "redis" {
        "redis-keyspace" "NAME" config.redis.keyspace as TEXT,
            "The keyspace in which clients of Redis begin, and to which SELECT 0 leads";
        "redis-multi" "each|refuse" config.redis.multi as choice(),
            "Let each partition do its part of a MULTI over several, or refuse that";
    }
    "storage" {
        "wal-segment-bytes" "SIZE" config.storage.wal_segment_bytes as SIZE,
            "Bytes of one segment of the write-ahead log";
        "group-commit-interval" "DURATION" config.storage.group_commit_interval as DURATION,
            "How long a group commit gathers when writers are concurrent";
        "wal-queue-bytes-max" "SIZE" config.storage.wal_queue_bytes_max as MEMORY,
            "Bytes of log records that may wait before writes are refused";
        "memtable-bytes-max" "SIZE" config.storage.memtable_bytes_max as MEMORY,
            "Bytes of the in-memory table from which on it is fed to the engine";
        "memtable-age-max" "DURATION" config.storage.memtable_age_max as DURATION,
            "Age of the in-memory table from which on it is fed to the engine";
        "engine" "sled|fjall" config.storage.engine as ENGINE,
            "The storage engine of a new node, sled when not set; fjall for data beyond memory";
        "engine-cache-bytes" "SIZE" config.storage.engine_cache_bytes as SIZE,
            "Bytes of memory that the engine's cache takes";
        "disk-reserve-bytes" "SIZE" config.storage.disk_reserve_bytes as SIZE,
            "Free bytes of the file system below which writes are refused";
        "encryption-key-file" "FILE" config.encryption_key_file as FILE,
            "Encrypts the data directory, but for keys' names, with a key of 64 hexadecimal digits";
    }
    "backup" {
        "backup-key-file" "FILE" config.backup_key_file as FILE,
            "Encrypts backups with a key of 64 hexadecimal digits; the same on all nodes";
    }
}

/// More threads than this are a slip of the pen.
const WORKER_THREADS_MAX: usize = 1024;

/// How values of one kind are read and shown.
struct Kind<T> {
    read: fn(&str) -> Result<T, String>,
    /// Every user with the right to observe sees the result: use `SECRET` for a secret.
    show: fn(&T) -> String,
}

const fn number<T: FromStr + Display>() -> Kind<T> {
    Kind { read: whole, show: T::to_string }
}

const ADDRESS: Kind<SocketAddr> = Kind { read: address, show: SocketAddr::to_string };
const DECIMAL: Kind<f64> =
    Kind { read: |text| parse(text, "give a number such as 0.5 or 2"), show: f64::to_string };
const RATIO: Kind<f64> = Kind { read: ratio, show: f64::to_string };
const DURATION: Kind<Duration> =
    Kind { read: parse_duration, show: |duration| show_duration(*duration) };
const MEMORY: Kind<usize> = Kind { read: memory, show: |bytes| show_size(*bytes as u64) };
const PATH: Kind<PathBuf> =
    Kind { read: |text| Ok(text.into()), show: |path| path.display().to_string() };
const SEEDS: Kind<Vec<String>> = Kind { read: seeds, show: |items| items.join(",") };
const NAMES: Kind<Vec<String>> =
    Kind { read: |text| Ok(items(text).map(str::to_owned).collect()), show: SEEDS.show };
const SIZE: Kind<u64> = Kind { read: parse_size, show: |bytes| show_size(*bytes) };
const SWITCH: Kind<bool> =
    Kind { read: |text| parse(text, "give true or false"), show: bool::to_string };
const TEXT: Kind<String> = Kind { read: |text| Ok(text.to_owned()), show: String::clone };
const PROTOCOL_VERSION: Kind<ProtocolVersion> =
    Kind { read: protocol_version, show: ProtocolVersion::to_string };

/// One of a few words.
const fn choice<T: ValueEnum>() -> Kind<T> {
    Kind { read: chosen, show: word }
}

/// A choice by the name that it has on the command line and in messages.
pub(crate) fn word(choice: &impl ValueEnum) -> String {
    choice.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

fn chosen<T: ValueEnum>(text: &str) -> Result<T, String> {
    let words = T::value_variants().iter().map(word).collect::<Vec<_>>();
    T::from_str(text.trim(), false).map_err(|_| format!("give {}", words.join(" or ")))
}

// Values that may be absent are shown as what holds then.
const NAME: Kind<Option<String>> = Kind { read: |text| Ok(Some(text.to_owned())), show: or_empty };
const SECRET: Kind<Option<String>> =
    Kind { read: NAME.read, show: |secret| or_empty(&secret.as_ref().map(|_| "(hidden)")) };
const FILE: Kind<Option<PathBuf>> = Kind {
    read: |text| Ok(Some(text.into())),
    show: |file| or_empty(&file.as_ref().map(PATH.show)),
};
const COLLECTOR: Kind<Option<String>> = Kind { read: collector, show: or_empty };
const TLS_USE: Kind<Option<TlsUse>> =
    Kind { read: |text| chosen(text).map(Some), show: |usage| or_empty(&usage.as_ref().map(word)) };
const ENGINE: Kind<Option<EngineKind>> =
    Kind { read: |text| chosen(text).map(Some), show: |kind| or_empty(&kind.as_ref().map(word)) };
const LOG_LEVEL: Kind<Option<String>> =
    Kind { read: NAME.read, show: |level| level.as_deref().unwrap_or("info").to_owned() };
const OTHER_ADDRESS: Kind<Option<SocketAddr>> =
    Kind { read: |text| address(text).map(Some), show: or_empty };
const OTHER_SIZE: Kind<Option<u64>> =
    Kind { read: |text| parse_size(text).map(Some), show: |bytes| or_empty(&bytes.map(show_size)) };
const THREADS: Kind<Option<usize>> =
    Kind { read: |text| worker_threads(text).map(Some), show: or_empty };
const FACTOR: Kind<Option<u32>> = Kind {
    read: |text| whole(text).map(Some),
    show: |n| n.unwrap_or(Replication::default().factor).to_string(),
};
const READ_QUORUM: Kind<Option<u32>> = Kind {
    read: FACTOR.read,
    show: |r| r.unwrap_or(Replication::default().read_quorum).to_string(),
};
const WRITE_QUORUM: Kind<Option<u32>> = Kind {
    read: FACTOR.read,
    show: |w| w.unwrap_or(Replication::default().write_quorum).to_string(),
};

fn or_empty<T: Display>(value: &Option<T>) -> String {
    value.as_ref().map(T::to_string).unwrap_or_default()
}

fn parse<T: FromStr>(text: &str, right: &str) -> Result<T, String> {
    text.trim().parse().map_err(|_| right.to_owned())
}

fn whole<T: FromStr>(text: &str) -> Result<T, String> {
    parse(text, "give a whole number")
}

fn memory(text: &str) -> Result<usize, String> {
    let bytes = parse_size(text)?;
    usize::try_from(bytes).map_err(|_| String::from("is more than this machine can address"))
}

fn ratio(text: &str) -> Result<f64, String> {
    let ratio = text.trim().parse().ok().filter(|ratio| (0.0..=1.0).contains(ratio));
    ratio.ok_or_else(|| String::from("give a number from 0 to 1, such as 0.01"))
}

/// The address of a collector; an empty one is none. Logs show it, so it may hold no password.
fn collector(text: &str) -> Result<Option<String>, String> {
    let text = text.trim();
    let is_http = text.starts_with("http://") || text.starts_with("https://");
    match is_http && !text.contains(['@', '?']) && text.parse::<http::Uri>().is_ok() {
        true => Ok(Some(text.to_owned())),
        false if text.is_empty() => Ok(None),
        false => Err("give an address such as http://localhost:4318, without a password".into()),
    }
}

fn worker_threads(text: &str) -> Result<usize, String> {
    let threads =
        text.trim().parse().ok().filter(|threads| (1..=WORKER_THREADS_MAX).contains(threads));
    threads.ok_or_else(|| format!("give a number from 1 to {WORKER_THREADS_MAX}"))
}

fn protocol_version(text: &str) -> Result<ProtocolVersion, String> {
    let oldest = ProtocolVersion::OLDEST;
    let newest = ProtocolVersion::NEWEST;
    let version = text.trim().parse().ok().map(ProtocolVersion);
    let spoken = version.filter(|version| (oldest..=newest).contains(version));
    spoken.ok_or_else(|| format!("give {oldest} or {newest}"))
}

/// An address; a host name is resolved, to its first IPv4 address when it has one.
fn address(text: &str) -> Result<SocketAddr, String> {
    const RIGHT: &str = "give an address and a port, as in 127.0.0.1:7400";
    let text = text.trim();
    if let Ok(address) = text.parse() {
        return Ok(address);
    }
    if !text.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && is_port(port)) {
        return Err(RIGHT.to_owned());
    }
    let found = text.to_socket_addrs().map_err(|error| format!("cannot be resolved: {error}"))?;
    let found: Vec<SocketAddr> = found.collect();
    let chosen = found.iter().find(|address| address.is_ipv4()).or(found.first());
    chosen.copied().ok_or_else(|| String::from("resolves to no address"))
}

/// A list of `host:port`. Names stay names: the seed may have another address tomorrow.
fn seeds(text: &str) -> Result<Vec<String>, String> {
    const RIGHT: &str = "give peer addresses as host:port, separated by commas";
    let each = items(text).map(|seed| match seed.rsplit_once(':') {
        Some((host, port)) if is_host(host) && is_port(port) => Ok(seed.to_owned()),
        _ => Err(format!("{seed:?} is not host:port; {RIGHT}")),
    });
    each.collect()
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn is_host(text: &str) -> bool {
    !text.is_empty() && !text.contains(['/', ' ', '@'])
}

fn is_port(text: &str) -> bool {
    text.parse::<u16>().is_ok_and(|port| port > 0)
}
