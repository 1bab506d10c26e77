//! Prometheus metrics. Each node has its own registry, so that several nodes can run in one
//! process.
//!
//! Names follow the Prometheus conventions: monotonic values are counters, and the units are
//! seconds, bytes and ratios.
//!
//! To count keys without their replicas, divide the sum of `coterie_keyspace_keys` by that of
//! `coterie_keyspace_share_ratio`.
//!
//! While all nodes are up, an increase of `context_read_failures` means that an owner is missing
//! writes. An increase of `transactions_recovered` means that a node or shard is slow, and one of
//! `forwarded_writes_resent` that the network of another region is unreliable.
//! `non_member_messages_rejected` grows if a node has a certificate but is not joining.

mod conditions;
mod histogram;
pub mod process;
mod requests;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::Mutex;
use prometheus_client::encoding::text::{encode, encode_registry};
use prometheus_client::metrics::counter::Counter;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
#[cfg(any(test, feature = "testing"))]
use prometheus_client::{encoding::EncodeMetric, metrics::MetricType};

pub use self::conditions::Condition;
pub(crate) use self::histogram::{Histogram, LATENCY_BUCKETS_S};
use self::process::ProcessCollector;
pub use self::requests::OperationKind;
pub(crate) use self::requests::RequestTotals;
pub(crate) use self::requests::is_server_error;
use self::requests::{RequestCollector, RequestMetrics};

/// An integer gauge, set at scrape time.
pub(crate) type IntGauge = Gauge<u64, AtomicU64>;

/// A floating-point gauge, for seconds and ratios.
pub(crate) type FloatGauge = Gauge<f64, AtomicU64>;

/// A label set with a single name-value pair.
pub(crate) type Label<V> = [(&'static str, V); 1];

/// A metric family labeled with the peer's ID and name.
pub(crate) type ByPeer<M> = Family<[(&'static str, String); 2], M>;

/// Declares the metrics with their names and help texts, and registers them.
macro_rules! metrics {
    ($($field:ident: $kind:ty, $help:literal;)*) => {
        /// All metrics of one node.
        pub struct Metrics {
            registry: Registry,
            /// A lock that is held while a scrape updates and encodes the gauges, so that scrapes
            /// do not overlap.
            pub(crate) scraping: Mutex<()>,
            pub(crate) requests: Arc<RequestMetrics>,
            $(#[doc = $help] pub $field: $kind,)*
        }

        impl Default for Metrics {
            fn default() -> Self {
                let mut registry = Registry::with_prefix("coterie");
                let requests = Arc::default();
                registry.register_collector(Box::new(RequestCollector(Arc::clone(&requests))));
                $(
                    let $field = <$kind>::default();
                    registry.register(stringify!($field), $help, $field.clone());
                )*
                Metrics { registry, scraping: Mutex::default(), requests, $($field,)* }
            }
        }

        /// Returns the name, type and help text of each declared metric.
        #[cfg(any(test, feature = "testing"))]
        fn declared_metrics() -> Vec<(&'static str, MetricType, &'static str)> {
            vec![$((stringify!($field), <$kind>::default().metric_type(), $help),)*]
        }
    };
}

metrics! {
    build_info: Family<[(&'static str, String); 2], IntGauge>,
        "Always 1, labeled with the binary version and the newest supported protocol version";
    condition: Family<[(&'static str, String); 2], IntGauge>,
        "1 while this node observes a condition that status reports, by condition and affected member";
    requests_in_flight: IntGauge, "Client requests currently being processed";
    requests_awaiting_replicas: IntGauge, "Requests that have returned but still wait for replicas";
    replica_waits_abandoned: Counter, "Requests that stopped waiting for late replicas early";
    client_connections: IntGauge, "Open client connections";
    client_connections_limit: IntGauge, "Maximum number of client connections";
    client_connections_closed: Counter,
        "Client connections closed by this node: inactive, not reading, or evicted at the limit";
    redis_received_bytes: Counter, "Bytes received from Redis clients";
    redis_sent_bytes: Counter, "Bytes sent to Redis clients";
    redis_key_hits: Counter, "Keys that the read-only commands of this node's Redis clients found";
    redis_key_misses: Counter,
        "Keys that the read-only commands of this node's Redis clients did not find";
    pending_bytes: IntGauge,
        "Bytes of partially received requests, and of unread responses, events and messages";
    pending_bytes_rejections: Counter, "Requests and responses rejected at max-pending-bytes";
    hottest_key_requests_per_second: IntGauge, "Request rate of the most requested key";
    worker_progress_age_seconds: Family<Label<String>, FloatGauge>,
        "Time since the background worker last made progress; also grows while it has no work";
    worker_stalled: Family<Label<String>, IntGauge>,
        "1 if the background worker has work, but has made no progress for five minutes";
    worker_errors: Family<Label<String>, Counter>, "Errors and panics of the background worker";
    worker_last_error_age_seconds: Family<Label<String>, FloatGauge>,
        "Time since the last error or panic of the background worker";
    background_tasks_deferred: Family<Label<&'static str>, Counter>,
        "Background tasks deferred because of client load";
    background_throttle_ratio: FloatGauge,
        "Fraction of the configured rate available to background copying; 1 when none is running";
    scheduler_lag_events: Counter,
        "Scheduler lag events during background copying, each of which increases throttling";
    quorum_timeouts: Counter, "Requests that timed out waiting for a quorum";
    reads_hedged: Counter, "Reads sent to an additional replica because one was slow";
    reads_offloaded: Counter, "Row reads offloaded to the blocking pool";
    keyspace_keys: Family<Label<String>, IntGauge>, "Approximate number of live keys on this node";
    keyspace_bytes: Family<Label<String>, IntGauge>, "Approximate bytes of live keys and values";
    keyspace_read_only: Family<Label<String>, IntGauge>, "1 if the keyspace rejects all writes";
    hidden_keyspaces: Family<Label<String>, IntGauge>,
        "Keyspaces that are in the trash, are being filled, or whose fill has stopped";
    hidden_keyspace_bytes: Family<Label<String>, IntGauge>,
        "Approximate bytes of the live keys and values of those keyspaces on this node";
    keyspace_share_ratio: Family<Label<String>, FloatGauge>,
        "Fraction of the keyspace's partitions or shards that this node stores";
    keyspace_tombstones: Family<Label<String>, IntGauge>,
        "Approximate number of tombstones and expired values on this node";
    keyspace_convergence_lag_seconds: Family<Label<String>, FloatGauge>,
        "This node has every write that another owner had stored this long ago; infinite if unknown";
    keyspace_unavailable_partitions: Family<[(&'static str, String); 2], IntGauge>,
        "Partitions or shards that this node cannot read or write at the keyspace's default level";
    keyspace_missing_replicas: Family<Label<String>, IntGauge>,
        "Most copies that any key lacks, because nodes are down or there are fewer nodes than replicas";
    transfer_rows: Counter, "Rows received in partition transfers";
    transfer_bytes: Counter, "Bytes received in partition transfers";
    partitions_dropped: Counter, "Partitions deleted locally after moving to other nodes";
    list_stale_keys: Counter, "Stale keys that list requests detected and read again";
    list_dead_rows: Family<Label<String>, Counter>,
        "Tombstones and expired values that replicas read for the listings that this node coordinated";
    list_runs: Family<Label<String>, Counter>,
        "Runs that replicas returned to this node instead of tombstones and expired values";
    list_resolved_keys: Family<Label<String>, Counter>,
        "Keys that listings requested again because one replica had a value inside another's run";
    keyspace_quota_bytes: Family<Label<String>, IntGauge>, "Storage quota of each keyspace that has one";
    keyspace_quota_used_bytes: Family<Label<String>, IntGauge>,
        "Cluster-wide usage of each keyspace that has a storage quota";
    evicted_keys: Family<Label<String>, Counter>, "Keys that this node has evicted from a cache as a shard's leader";
    keyspace_wide_tag_rows: Family<Label<String>, IntGauge>,
        "Rows of the largest hash tag on this node, or 0 if no tag has more than a million";
    concurrent_writes_discarded: Counter,
        "Versions discarded because a write with a context conflicted with a concurrent write";
    sibling_warnings: Counter, "Writes that left their key with many siblings";
    context_read_failures: Counter, "Reads that failed because no replica covered their context";
    deltas_replaced: Counter,
        "Record updates for which the full row was fetched, because a node could not use the delta";
    read_repairs: Counter, "Stale replicas repaired by reads";
    groups: IntGauge, "Raft groups with a replica on this node";
    groups_led: IntGauge, "Raft groups led by this node";
    groups_quiet: IntGauge, "Idle Raft groups on this node that have suspended their timers";
    groups_leaderless: IntGauge, "Raft groups on this node with no known leader";
    groups_stopped: Counter, "Raft groups stopped on this node by an unrecoverable error";
    groups_recovered: Counter,
        "Raft groups force-recovered from this node's replica after losing their majority";
    group_requests_waiting: IntGauge, "Requests waiting for a Raft group on this node";
    group_archive_entries_read: Counter,
        "Raft log entries read from the archive on disk for replicas that were behind";
    group_snapshots_sent: Counter, "Raft snapshot transfers started";
    group_snapshots_installed: Counter, "Raft snapshots installed";
    group_scans: Counter, "Completed scans that verify a replica's rows against its digest";
    group_comparisons: Counter, "Comparisons of a local replica's digest with the other replicas";
    group_digest_mismatches: Counter, "Local replicas found corrupt or different from the others";
    group_rebuilds: Counter, "Local replicas rebuilt after a digest mismatch";
    groups_corrupt: IntGauge, "Local replicas with a digest mismatch that are not repaired yet";
    watches_open: IntGauge, "Open client watches";
    watches_waiting: IntGauge, "Watches waiting on a local Raft group, counted once per group";
    watch_events: Counter, "Events delivered to watches";
    watches_lost: Counter, "Watches ended because the history they needed was discarded";
    broadcasts_published: Counter, "Pub/sub messages and script cache updates published by this node";
    broadcast_deliveries: Counter, "Pub/sub messages queued for subscribers on this node";
    broadcast_subscriptions: IntGauge, "Subscriptions to channels and patterns on this node";
    broadcast_subscribers_evicted: Counter,
        "Subscribers disconnected for reading too slowly, lack of memory or missed messages";
    broadcast_send_failures: Counter,
        "Broadcasts not sent to a member, because it was disconnected or its send queue was full";
    broadcasts_dropped: Counter, "Broadcasts from other members that this node was too busy to deliver";
    broadcast_reply_timeouts: Counter, "Broadcasts that a member did not acknowledge in time";
    transactions_committed: Counter, "Transactions across shards that this node coordinated and committed";
    transactions_recovered: Counter, "Prepared transactions that this node finished for their coordinator";
    transactions_prepared: IntGauge, "Prepared transactions in the shards that this node leads";
    transaction_conflicts: Counter, "Attempts of writes that conflicted with a transaction across shards";
    keys_expired: Counter, "Expired keys that this node's replicas of strong keyspaces removed";
    turns: Counter, "Turns in which a shard that this node leads executed calls to procedures";
    turns_discarded: Counter, "Turns whose writes were discarded because the Raft log or the leader changed, or a call was cancelled";
    turn_seconds: Histogram, "Time to execute the calls of one turn";
    calls_executed: Counter, "Calls to procedures, such as batches of Redis commands, executed on this node";
    calls_parked: IntGauge, "Calls that wait on this node for a key to be written, such as blocking pops";
    garbage_collections: IntGauge, "Collections whose deleted elements are still stored in this node's replicas";
    garbage_batches: Counter, "Batches of deleted elements whose removal this node has started";
    sessions: IntGauge, "Client sessions in this node's replicas of strong keyspaces";
    session_bytes: IntGauge, "Estimated memory use of client sessions in bytes";
    watch_history_events: IntGauge, "Events in the watch history";
    watch_history_bytes: IntGauge, "Size of the watch history in bytes";
    feed_bytes: IntGauge, "Size of the change feeds in this node's replicas in bytes";
    wal_commits: Counter, "WAL group commits";
    wal_records: Counter, "Records made durable by WAL group commits";
    wal_syncs: Counter, "fdatasync calls on the write-ahead log";
    wal_sync_seconds: Histogram, "Time to write and sync one WAL group commit";
    wal_bytes: IntGauge, "Size of the write-ahead log on disk in bytes";
    wal_queue_rows: IntGauge, "Records waiting for a WAL group commit";
    group_log_entries: IntGauge, "Raft log entries in the write-ahead log";
    group_log_bytes: IntGauge, "Size of the Raft log entries in the write-ahead log in bytes";
    group_archive_bytes: IntGauge, "Size of the Raft log archive on disk in bytes";
    memtable_bytes: IntGauge, "Bytes of acknowledged rows not yet flushed to the storage engine";
    memory_limit_bytes: IntGauge, "Memory limit of the process in bytes (--memory)";
    engine_rows_flushed: Counter, "Rows flushed to the storage engine";
    engine_checkpoints: Counter, "Durable checkpoints of the storage engine";
    engine_disk_bytes: IntGauge, "Size of the storage engine's files in bytes";
    engine_reclaimable_bytes: IntGauge, "Disk bytes that the storage engine frees if space is short";
    engine_reusable_bytes: IntGauge, "Bytes in the storage engine's files that can be reused";
    engine_stalls: Counter, "Times that a stalled storage engine call had to be unblocked";
    engine_compactions: Counter, "Compactions (LSM engine only)";
    engine_cache_hits: Counter, "Row cache hits";
    engine_cache_misses: Counter, "Row cache misses";
    engine_read_bytes: Counter,
        "Bytes of keys and values that the storage engine returned, cached or not, excluding recovery at startup";
    engine_journal_read_bytes: Counter,
        "Bytes of journals and change feeds among those that the storage engine returned";
    engine_compaction_shortfall_bytes: IntGauge, "Disk bytes lacking for a pending compaction";
    corrupt_rows: Counter, "Stored rows that failed checksum verification";
    disk_free_bytes: IntGauge, "Free bytes on the file system of the data directory";
    disk_reserved_bytes: IntGauge, "Free bytes kept for the disk reserve and for compactions";
    writes_rejected: Counter, "Replica writes rejected by this node";
    write_pressure_ratio: FloatGauge,
        "How far the storage engine is behind; writes that need this node slow down above 0 and \
         stop at 1";
    writes_delayed: Counter, "Client writes that waited because storage engines were behind";
    writes_shed: Counter, "Client writes rejected after waiting too long for storage engines";
    write_version_fetches: Counter,
        "Writes that first fetched the key's newest version, because a replica was unavailable or \
         the partition was moving";
    writes_superseded: Counter,
        "Writes retried with a new timestamp because a replica had a newer version, from a \
         concurrent write or a fast clock";
    writes_forwarded: Counter, "Writes from other regions forwarded to a replica in this region";
    forwarded_writes_resent: Counter,
        "Writes sent directly to a replica in another region, because its forwarder failed or was late";
    clock_error_seconds: FloatGauge,
        "Offset of this node's wall clock from its peers; 0 if within 500 ms";
    hints_stored: Counter, "Hints stored for unreachable primaries";
    hints_rejected: Counter, "Hints not stored: past a limit, no disk space, or unknown target";
    hints_redirected: Counter, "Hints forwarded to the current owners of their keys";
    hints_delivered: Counter, "Hints acknowledged by their target";
    hints_expired: Counter, "Hints discarded: expired, no disk space, or keyspace dropped";
    hint_bytes: ByPeer<IntGauge>, "Bytes of undelivered hints, by target node";
    fallback_hints: IntGauge, "Undelivered hints of sloppy writes, which may be their only copy";
    refill_rows: Counter, "Rows received while refilling after data loss or a join";
    refill_bytes: Counter, "Bytes received while refilling";
    corrupt_rows_skipped: Counter, "Rows skipped during a copy because the source was corrupt";
    peer_slow: ByPeer<IntGauge>, "1 if the peer responds much more slowly than other peers, apart from its distance";
    peer_baseline_round_trip_seconds: ByPeer<FloatGauge>, "Shortest recent network round trip to the peer's zone, or 0 for this node's zone";
    peer_read_latency_seconds: ByPeer<FloatGauge>, "Recent mean read latency of the peer";
    peer_write_latency_seconds: ByPeer<FloatGauge>, "Recent mean write latency of the peer";
    peer_connected: ByPeer<IntGauge>, "1 if the peer is connected";
    peer_messages_sent: ByPeer<Counter>, "Messages sent, by peer";
    peer_messages_received: ByPeer<Counter>, "Messages received, by peer";
    peer_frames_sent: ByPeer<Counter>, "Frames sent, by peer";
    peer_bytes_sent: ByPeer<Counter>, "Bytes sent before compression, excluding gossip, by peer";
    peer_uncompressed_bytes_sent: ByPeer<Counter>,
        "Bytes sent to a peer in another region, before compression";
    peer_compressed_bytes_sent: ByPeer<Counter>,
        "Bytes sent to a peer in another region, after compression";
    peer_queued_messages: ByPeer<IntGauge>, "Messages queued for sending, by peer";
    rows_reaped: Counter, "Tombstones and expired values permanently removed";
    reap_paused_partitions: IntGauge,
        "Local partitions whose tombstones cannot be reaped because an owner is unreachable";
    reap_floor_timestamp_seconds: IntGauge,
        "Unix time up to which tombstones may be reaped in all local partitions; 0 if there is none";
    late_hints_dropped: Counter, "Hints dropped because they predate reaped tombstones";
    outdated_writes_rejected: Counter, "Writes rejected because they predate reaped tombstones";
    anti_entropy_rounds: Counter, "Anti-entropy rounds that read a peer's journal to its end";
    anti_entropy_comparisons: Counter, "Full comparisons of a partition with a peer";
    anti_entropy_failures: Counter, "Anti-entropy rounds and comparisons that did not complete";
    anti_entropy_rows_sent: Counter, "Rows sent to other replicas by anti-entropy";
    anti_entropy_rows_fetched: Counter, "Rows fetched from other replicas by anti-entropy";
    anti_entropy_row_bytes: Counter, "Bytes of rows sent and fetched by anti-entropy";
    anti_entropy_version_bytes: Counter, "Bytes of keys and versions received by anti-entropy";
    anti_entropy_rows_hashed: Counter, "Rows read for full comparisons and the scrub";
    journal_bytes: IntGauge, "Size of the journal entries that this node keeps";
    backup_age_seconds: Family<Label<String>, IntGauge>,
        "Seconds since the last scheduled backup completed, by destination";
    backup_failures: Counter, "Failed attempts at a scheduled backup on this node";
    backup_bytes: Counter, "Backup bytes written by this node";
    audit_lines: Counter, "Lines written to the audit log";
    audit_lines_lost: Counter, "Audit log lines dropped because the disk was slow or full";
    trace_spans_sent: Counter, "Trace spans accepted by the collector";
    trace_spans_dropped: Counter, "Trace spans dropped: queue full, export failed, or rejected";
    trace_spans_rejected: Counter, "Trace spans that the collector rejected in a partial success";
    non_member_messages_rejected: Counter,
        "Peer messages rejected because the sender was not a known member";
    peer_protocol_violations: Counter, "Peer messages rejected as protocol violations";
    gossip_restarts: Counter, "Times that the gossip service stopped and was restarted";
    gossip_datagrams_rejected: Counter, "Gossip datagrams that failed authentication";
    drained: IntGauge, "1 if this node is drained";
    members: IntGauge, "Cluster members";
    members_up: IntGauge, "Cluster members that gossip considers alive";
    partitions_moving: IntGauge, "Partitions that have not finished moving to their new owners";
    partitions_without_quorum: IntGauge,
        "Partitions that are unreadable or unwritable at a keyspace's default level";
    shards_without_quorum: IntGauge, "Shards of strong keyspaces that cannot have a leader";
    ring_epoch: IntGauge, "The ring epoch known to this node";
}

impl Metrics {
    /// Encodes all node and process metrics in the OpenMetrics format.
    pub fn encode_open_metrics(&self) -> String {
        let mut text = String::new();
        let mut process = Registry::default();
        process.register_collector(Box::new(ProcessCollector));
        encode_registry(&mut text, &self.registry)
            .and_then(|()| encode(&mut text, &process))
            .expect("invariant: writing to a String does not fail");
        text
    }

    /// Describes every metric that a node can export, sorted by name.
    #[cfg(any(test, feature = "testing"))]
    pub fn descriptions() -> std::collections::BTreeSet<MetricDescription> {
        let describe = |name: &str, kind: &str, help: &str| MetricDescription {
            name: if kind == "counter" { format!("{name}_total") } else { name.to_owned() },
            kind: kind.to_owned(),
            help: help.to_owned(),
        };
        // The request and process metrics are produced by collectors instead of being declared in
        // `metrics!`, so take their descriptions from the output of a scrape.
        let metrics = Metrics::default();
        metrics.requests.record_code(None, OperationKind::Get, None, std::time::Duration::ZERO, 1);
        let text = metrics.encode_open_metrics();
        let helps = text.lines().filter_map(|line| line.strip_prefix("# HELP ")?.split_once(' '));
        let kinds = text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
        let scraped = helps.zip(kinds).map(|((name, help), (_, kind))| describe(name, kind, help));
        // A scrape omits metric families that have no samples yet, so read the descriptions of the
        // declared metrics from the `metrics!` declarations instead.
        let declared = declared_metrics().into_iter().map(|(name, kind, help)| {
            describe(&format!("coterie_{name}"), kind.as_str(), &format!("{help}."))
        });
        scraped.chain(declared).collect()
    }
}

/// The name, type and help text of a metric, which form one row in the metrics reference
/// documentation.
#[cfg(any(test, feature = "testing"))]
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub struct MetricDescription {
    /// The full exported name, including any prefix and, for a counter, the `_total` suffix.
    pub name: String,
    /// The Prometheus metric type, such as `counter`, `gauge` or `histogram`.
    pub kind: String,
    /// The description on the metric's `# HELP` line.
    pub help: String,
}

/// Converts OpenMetrics text to the older Prometheus text format, in which the `# HELP` and `#
/// TYPE` lines of a counter include the `_total` suffix.
pub fn to_prometheus_text(open_metrics: &str) -> String {
    let lines = || open_metrics.lines().filter(|line| *line != "# EOF");
    let counters: BTreeSet<&str> =
        lines().filter_map(|line| line.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", keyword, name, rest] if counters.contains(name) => {
            format!("# {keyword} {name}_total {rest}\n")
        }
        _ => format!("{line}\n"),
    };
    lines().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coterie_core::kv::{ErrorKind, RequestError};

    use super::*;

    #[test]
    fn finished_requests_are_counted_by_keyspace_and_result() {
        let metrics = Metrics::default();
        metrics.requests.assign_keyspace_labels(["a"].into_iter());
        let code = RequestError::not_serving("stops").code();
        let latency = Duration::from_millis(2);
        metrics.requests.record_code(Some("a"), OperationKind::Put, None, latency, 1);
        metrics.requests.record_code(Some("a"), OperationKind::Put, Some(code), latency * 1000, 1);
        metrics.wal_sync_seconds.observe(latency);
        assert_eq!(metrics.wal_sync_seconds.count_and_sum_seconds(), (1, 0.002));
        let text = to_prometheus_text(&metrics.encode_open_metrics());
        for line in [
            "# TYPE coterie_requests_total counter",
            r#"coterie_requests_total{keyspace="a",operation="put",result="ok"} 1"#,
            r#"coterie_requests_total{keyspace="a",operation="put",result="not_serving"} 1"#,
            r#"coterie_request_errors_total{keyspace="a",code="not_serving"} 1"#,
            r#"coterie_request_latency_seconds_sum{keyspace="a",operation="put"} 2.002"#,
            r#"coterie_wal_sync_seconds_bucket{le="0.001"} 0"#,
            r#"coterie_wal_sync_seconds_bucket{le="0.002"} 1"#,
            r#"coterie_wal_sync_seconds_bucket{le="+Inf"} 1"#,
        ] {
            assert!(text.lines().any(|actual| actual == line), "{line} is missing from:\n{text}");
        }
    }

    #[test]
    fn every_error_counter_exists_before_the_first_request() {
        let metrics = Metrics::default();
        metrics.requests.assign_keyspace_labels(["a"].into_iter());
        let text = metrics.encode_open_metrics();
        for keyspace in ["default", "a", "other"] {
            for kind in ErrorKind::ALL {
                let labels = format!(r#"keyspace="{keyspace}",code="{}""#, kind.code);
                let line = format!("coterie_request_errors_total{{{labels}}} 0");
                assert_eq!(text.lines().filter(|actual| *actual == line).count(), 1, "{line}");
            }
        }
    }

    #[test]
    fn every_metric_is_declared_once() {
        // Strict Prometheus parsers reject output that declares the same metric twice.
        let text = Metrics::default().encode_open_metrics();
        let mut declared: Vec<&str> = text.lines().filter(|l| l.starts_with("# TYPE ")).collect();
        let total = declared.len();
        declared.sort_unstable();
        declared.dedup();
        assert_eq!(declared.len(), total, "{text}");
        assert!(text.contains(r#"_count{keyspace="default",operation="delete"} 0"#), "{text}");
    }
}
