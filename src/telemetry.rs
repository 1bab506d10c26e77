//! The node's metrics: one registry per node, so that several nodes can live in one process.
//!
//! Names follow Prometheus' conventions: a number that only rises is a counter, and units are
//! seconds, bytes and ratios.

mod histogram;
pub(crate) mod process;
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

pub use self::histogram::{Histogram, LATENCY_BUCKETS_S};
use self::process::Process;
pub use self::requests::RequestTotals;
pub(crate) use self::requests::{Operation, is_failure_of_cluster};
use self::requests::{RequestSeries, Requests};
use crate::types::PartitionId;

/// A gauge that is set when the metrics are read.
pub type Reading = Gauge<u64, AtomicU64>;

/// A gauge of seconds, or of a ratio.
pub type Decimal = Gauge<f64, AtomicU64>;

/// The only label of a metric: its name and its value.
pub type Label<V> = [(&'static str, V); 1];

/// A metric for each peer, labelled with the peer's id and name.
pub type ByPeer<M> = Family<[(&'static str, String); 2], M>;

/// Declares the metrics with their names and help texts, and registers them.
macro_rules! metrics {
    ($($field:ident: $kind:ty, $help:literal;)*) => {
        /// Everything that a node counts.
        pub struct Metrics {
            registry: Registry,
            /// Held while the gauges are set and printed.
            pub(crate) scraping: Mutex<()>,
            pub(crate) requests: Arc<Requests>,
            $(#[doc = $help] pub $field: $kind,)*
        }

        impl Default for Metrics {
            fn default() -> Self {
                let mut registry = Registry::with_prefix("coterie");
                let requests = Arc::default();
                registry.register_collector(Box::new(RequestSeries(Arc::clone(&requests))));
                $(
                    let $field = <$kind>::default();
                    registry.register(stringify!($field), $help, $field.clone());
                )*
                Metrics { registry, scraping: Mutex::default(), requests, $($field,)* }
            }
        }
    };
}

metrics! {
    build_info: Family<[(&'static str, String); 2], Reading>,
        "Always 1; the labels give the program's version and the newest protocol that it speaks";
    requests_in_flight: Reading, "Client requests that wait for this node's answer";
    requests_lingering: Reading, "Answered requests that wait for late replicas";
    requests_cut_short: Counter, "Answered requests that gave up late replicas early";
    client_connections: Reading, "Connections that clients have with this node";
    client_connections_max: Reading, "The limit of those connections";
    client_connections_ended: Counter,
        "Connections of clients that this node ended: silent, idle, unread, or for others' room";
    pending_bytes: Reading,
        "Bytes of requests that have not come whole, and of answers that nobody has read";
    pending_bytes_refused: Counter, "Requests and answers refused for want of pending bytes";
    hottest_key_requests_per_second: Reading, "Requests in a second for the key that most are for";
    background_held_back: Family<Label<&'static str>, Counter>,
        "Background work that did not begin because the node had much to do for clients";
    background_pace_ratio: Decimal,
        "Part of its rates that background work which copies rows may use; 1 while none does";
    background_pulses_late: Counter,
        "Times that this node came late to what was due while it copied rows: each slows them";
    quorum_timeouts: Counter, "Requests whose quorum did not answer in time";
    reads_hedged: Counter, "Reads that asked another replica because one was slow";
    reads_aside: Counter, "Reads of rows made off the serving threads: the engine was not durable";
    keyspace_keys: Family<Label<String>, Reading>, "Keys with a value that this node holds, about";
    keyspace_bytes: Family<Label<String>, Reading>, "Bytes of those keys and their values, about";
    transfer_rows: Counter, "Rows taken over of partitions that moved to this node";
    transfer_bytes: Counter, "Bytes of those rows";
    partitions_dropped: Counter, "Partitions whose rows were dropped after they had moved away";
    listed_stale: Counter, "Stale keys found by listings and read once more";
    concurrent_writes_discarded: Counter,
        "Versions that writes with a context met and their writers had not seen: one was discarded";
    siblings_many: Counter, "Writes after which their key had many siblings";
    contexts_not_reached: Counter, "Reads of which no replica had what their context names";
    read_repairs: Counter, "Stale replicas found by reads and sent the newest record";
    groups: Reading, "Raft groups that this node has a replica of";
    groups_led: Reading, "Raft groups that this node leads";
    groups_leaderless: Reading, "Raft groups here of which no leader is known";
    groups_stopped: Counter, "Raft groups that could not go on here and have stopped";
    groups_recovered: Counter,
        "Raft groups that lost their majority for good and went on with what this node had";
    group_requests_waiting: Reading, "Requests that wait for a Raft group here";
    group_snapshots_sent: Counter, "Snapshots of Raft groups begun";
    group_snapshots_installed: Counter, "Snapshots of Raft groups taken over";
    watches_open: Reading, "Watches that clients have open here";
    watches_waiting: Reading, "Watches that wait for a Raft group here, once for each group";
    watch_events: Counter, "Changes of keys that clients which watch were told of";
    watches_lost: Counter, "Watches told that what came behind their position is gone";
    watch_history_events: Reading, "Changes of keys that are kept for those who watch";
    watch_history_bytes: Reading, "Bytes of those changes";
    wal_commits: Counter, "Group commits";
    wal_records: Counter, "Records made durable by group commits";
    wal_syncs: Counter, "fdatasync calls on the write-ahead log";
    wal_sync_seconds: Histogram, "Time that a group commit takes to write and sync the log";
    wal_bytes: Reading, "Bytes of the write-ahead log on disk";
    wal_queue_rows: Reading, "Records that wait for a group commit";
    group_log_entries: Reading, "Entries that the write-ahead log holds of Raft groups";
    group_log_bytes: Reading, "Bytes of the entries that the write-ahead log holds of Raft groups";
    memtable_bytes: Reading, "Bytes of acknowledged rows that the engine does not have yet";
    memory_bytes_max: Reading, "Bytes of memory that the process is to stay below (--memory)";
    engine_rows_fed: Counter, "Rows fed to the engine";
    engine_checkpoints: Counter, "Durable checkpoints of the engine";
    engine_disk_bytes: Reading, "Bytes of the engine's files";
    engine_reusable_bytes: Reading, "Bytes of the engine's files that new rows can take";
    engine_nudges: Counter, "Times that a call of the engine took so long that it was helped on";
    engine_merges: Counter, "Merges of the engine's tables, which only fjall has";
    engine_cache_hits: Counter, "Reads that the cache of rows has answered, which only fjall has";
    engine_cache_misses: Counter, "Reads that the cache of rows could not answer";
    engine_room_lacking_bytes: Reading, "Bytes that the disk lacks for a merge that is due";
    corrupt_rows: Counter, "Stored rows that failed their checksum since the start";
    disk_free_bytes: Reading, "Bytes free on the file system of the data directory";
    disk_full: Reading, "1 while this node refuses writes because its disk is full";
    storage_failed: Reading, "1 once the log or the engine has failed: the node needs a restart";
    writes_refused: Counter, "Replica writes that this node refused";
    writes_outranked: Counter,
        "Writes stamped anew because replicas held something newer: another write of the same \
         moment, or one by a clock that is ahead";
    clock_error_seconds: Decimal,
        "Time by which this node's wall clock differs from its peers'; 0 within the allowed offset";
    hints_kept: Counter, "Hints kept for absent primaries";
    hints_refused: Counter, "Hints not kept: window, cap or unknown target";
    hints_redirected: Counter, "Hints given to those who own their keys by now";
    hints_delivered: Counter, "Hints that their target acknowledged";
    hints_expired: Counter, "Hints given up: older than the window, or their keyspace was dropped";
    hint_bytes: ByPeer<Reading>, "Bytes of hints waiting, by target";
    refill_rows: Counter, "Rows received while refilling after a loss or a join";
    refill_bytes: Counter, "Bytes of the rows received while refilling";
    damaged_rows_missed: Counter, "Rows not copied from a node where they are damaged, each time";
    peer_slow: ByPeer<Reading>, "1 for peers that take much longer than others";
    peer_read_latency_seconds: ByPeer<Decimal>, "Mean time that a peer lately took for a read";
    peer_write_latency_seconds: ByPeer<Decimal>, "Mean time that a peer lately took for a write";
    peer_connected: ByPeer<Reading>, "1 while a stream to the peer stands";
    peer_messages_sent: ByPeer<Counter>, "Messages sent, by peer";
    peer_messages_received: ByPeer<Counter>, "Messages received, by peer";
    peer_frames_sent: ByPeer<Counter>, "Frames sent, by peer";
    peer_queued_messages: ByPeer<Reading>, "Messages waiting to be sent, by peer";
    rows_reaped: Counter, "Tombstones and expired values that were removed for good";
    late_hints_dropped: Counter, "Hints that were older than deletes which were reaped";
    outdated_writes_refused: Counter, "Writes that were older than deletes which were reaped";
    anti_entropy_exchanges: Counter, "Comparisons of a partition with another replica of it";
    anti_entropy_failures: Counter, "Comparisons that could not be ended";
    anti_entropy_rows_sent: Counter, "Rows that another replica lacked and was sent";
    anti_entropy_rows_fetched: Counter, "Rows that this node lacked and another replica had";
    anti_entropy_row_bytes: Counter, "Bytes of the rows that were sent and fetched";
    anti_entropy_tree_bytes: Counter, "Bytes of hashes and versions compared, of both replicas";
    anti_entropy_rows_hashed: Counter, "Rows read to bring hash trees up to date";
    anti_entropy_wrong_buckets: Counter, "Parts of hash trees that rows changed without a write";
    anti_entropy_divergent_rows: Family<Label<u32>, Reading>,
        "Rows of a partition that differed when it was last compared";
    backup_age_seconds: Family<Label<String>, Reading>,
        "Seconds since the last scheduled backup that succeeded was due, by destination";
    backup_failures: Counter, "Scheduled backups that failed, each attempt that this node made";
    backup_bytes: Counter, "Bytes of backups that this node wrote";
    audit_lines: Counter, "Lines of the audit log";
    audit_lines_lost: Counter, "Lines that the audit log lacks: its disk was slow, or full";
    trace_spans_sent: Counter, "Spans of traces that the collector took";
    trace_spans_dropped: Counter, "Spans that found no room, or that the collector did not take";
    strangers_refused: Counter,
        "Messages of nodes that were no members, as far as this one had heard, and were refused";
    peer_unsound: Counter, "Times that a peer sent what no sound node sends, and was refused";
    gossip_restarts: Counter, "Times that gossip had ended and was started anew";
    gossip_refused: Counter, "Datagrams of gossip that no member had sealed";
    drained: Reading, "1 while clients and leaders of this node are to go to others";
    members: Reading, "Members of the cluster";
    members_up: Reading, "Members that gossip holds to be alive";
    partitions_unsettled: Reading, "Partitions on their way to where they are to lie";
    partitions_without_quorum: Reading, "Partitions that cannot be read or written at QUORUM";
    ring_epoch: Reading, "This node's count of ring changes";
}

impl Metrics {
    /// The finished requests of each keyspace that has a label, and of `other` if there are any.
    pub fn requests_by_keyspace(&self) -> Vec<(String, RequestTotals)> {
        self.requests.totals()
    }

    /// The number of group commits that were timed, and their seconds in all.
    pub fn wal_sync_totals(&self) -> (u64, f64) {
        self.wal_sync_seconds.totals()
    }

    /// Notes how many rows of a partition differed; nothing is said of partitions that never did.
    pub fn note_divergence(&self, partition: PartitionId, rows: u64) {
        let labels = [("partition", u32::from(partition.0))];
        if rows > 0 || self.anti_entropy_divergent_rows.get(&labels).is_some() {
            self.anti_entropy_divergent_rows.get_or_create(&labels).set(rows);
        }
    }

    /// All metrics of the node and of its process, in the OpenMetrics format.
    pub fn text(&self) -> String {
        let mut text = String::new();
        let mut process = Registry::default();
        process.register_collector(Box::new(Process));
        encode_registry(&mut text, &self.registry)
            .and_then(|()| encode(&mut text, &process))
            .expect("invariant: writing to a String does not fail");
        text
    }
}

/// Turns OpenMetrics into Prometheus' older text format, which declares a counter under its name
/// with `_total`.
pub(crate) fn prometheus_text(open_metrics: &str) -> String {
    let lines = || open_metrics.lines().filter(|line| *line != "# EOF");
    let counters: BTreeSet<&str> =
        lines().filter_map(|it| it.strip_prefix("# TYPE ")?.strip_suffix(" counter")).collect();
    let convert = |line: &str| match line.splitn(4, ' ').collect::<Vec<_>>()[..] {
        ["#", word, name, rest] if counters.contains(name) => {
            format!("# {word} {name}_total {rest}\n")
        }
        _ => format!("{line}\n"),
    };
    lines().map(convert).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::protocol::kv::RequestError;

    #[test]
    fn finished_requests_are_counted_by_keyspace_and_result() {
        let metrics = Metrics::default();
        metrics.requests.label_keyspaces(["a"].into_iter());
        let error = RequestError::not_serving("stops");
        let took = Duration::from_millis(2);
        metrics.requests.count(Some("a"), Operation::Put, None, took);
        metrics.requests.count(Some("a"), Operation::Put, Some(&error), took * 1000);
        metrics.wal_sync_seconds.observe(took);
        assert_eq!(metrics.wal_sync_totals(), (1, 0.002));
        let text = prometheus_text(&metrics.text());
        for line in [
            "# TYPE coterie_requests_total counter",
            r#"coterie_requests_total{keyspace="a",operation="put",result="ok"} 1"#,
            r#"coterie_requests_total{keyspace="a",operation="put",result="not_serving"} 1"#,
            r#"coterie_request_latency_seconds_sum{keyspace="a",operation="put"} 2.002"#,
            r#"coterie_wal_sync_seconds_bucket{le="0.001"} 0"#,
            r#"coterie_wal_sync_seconds_bucket{le="0.002"} 1"#,
            r#"coterie_wal_sync_seconds_bucket{le="+Inf"} 1"#,
        ] {
            assert!(text.lines().any(|it| it == line), "{line} is missing from:\n{text}");
        }
    }

    #[test]
    fn every_metric_is_declared_once() {
        // Strict readers of the format refuse a second declaration.
        let text = Metrics::default().text();
        let mut declared: Vec<&str> = text.lines().filter(|l| l.starts_with("# TYPE ")).collect();
        let all = declared.len();
        declared.sort_unstable();
        declared.dedup();
        assert_eq!(declared.len(), all, "{text}");
        assert!(text.contains(r#"_count{keyspace="default",operation="delete"} 0"#), "{text}");
    }
}
