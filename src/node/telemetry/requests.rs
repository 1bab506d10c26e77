//! Counts completed client requests by keyspace, operation and result.
//!
//! A keyspace's counters are created when the node learns about the keyspace, and removed when the
//! keyspace is dropped. Requests only increment existing counters, so clients cannot create new
//! label values.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::kv::error::OVERLOADED;
use coterie_core::kv::{self, ErrorKind};
use coterie_core::names;
use parking_lot::RwLock;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

use crate::telemetry::histogram::{Histogram, LATENCY_BUCKETS_S};

/// Maximum number of keyspaces that get their own value of the `keyspace` metric label, in addition
/// to the default keyspace.
///
/// Each keyspace has one time series per error code, and each kind of operation that is used in it
/// adds 16, so this maximum limits a node to about 6,000 time series for requests.
const MAX_KEYSPACE_LABELS: usize = 32;

/// The `keyspace` label value for keyspaces that have no label of their own, and for unknown
/// keyspace names.
const OTHER_KEYSPACES_LABEL: &str = "other";

/// A kind of client request. The reads precede the writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OperationKind {
    /// A read of one key.
    Get,
    /// An existence check for one key.
    Exists,
    /// One page of a scan.
    List,
    /// The start of a watch.
    Watch,
    /// A request to inspect each replica's copy of a key.
    Inspect,
    /// A call to a procedure that only reads.
    ReadCall,
    /// A request for the stamp of a write.
    PrepareWrite,
    /// A write of one key.
    Put,
    /// A delete of one key.
    Delete,
    /// One batch of a range delete.
    DeleteRange,
    /// An increment of a numeric value.
    Increment,
    /// A change to the elements of a set.
    UpdateSet,
    /// A change to the fields of a record.
    Update,
    /// A change to the TTL of a key.
    Expire,
    /// An atomic batch of writes.
    WriteBatch,
    /// A transaction.
    Transact,
    /// A call to a procedure that may write.
    WriteCall,
    /// A message that was rejected before its operations were known.
    Unparsed,
}

// The names in metrics, traces and the audit log, in the order of the variants.
names!(OperationKind: Get = "get", Exists = "exists", List = "list", Watch = "watch",
    Inspect = "inspect", ReadCall = "read_call", PrepareWrite = "prepare_write", Put = "put",
    Delete = "delete", DeleteRange = "delete_range", Increment = "increment", UpdateSet = "update_set",
    Update = "update", Expire = "expire", WriteBatch = "write_batch", Transact = "transact",
    WriteCall = "write_call", Unparsed = "unparsed");

impl OperationKind {
    pub(crate) fn from_request(operation: &kv::Operation) -> OperationKind {
        match operation {
            kv::Operation::Get { .. } | kv::Operation::GetFields(_) => OperationKind::Get,
            kv::Operation::Exists => OperationKind::Exists,
            kv::Operation::PrepareWrite { .. } => OperationKind::PrepareWrite,
            kv::Operation::Put { .. } => OperationKind::Put,
            kv::Operation::Delete => OperationKind::Delete,
            kv::Operation::Increment { .. } => OperationKind::Increment,
            kv::Operation::UpdateSet { .. } => OperationKind::UpdateSet,
            kv::Operation::Update { .. } => OperationKind::Update,
            kv::Operation::Expire(_) => OperationKind::Expire,
            kv::Operation::WriteBatch(_) => OperationKind::WriteBatch,
            kv::Operation::Transact(_) => OperationKind::Transact,
        }
    }

    /// Returns the kind of a call to a procedure.
    pub fn for_call(writes: bool) -> OperationKind {
        if writes { OperationKind::WriteCall } else { OperationKind::ReadCall }
    }

    /// Returns whether the operation may write.
    pub(crate) fn writes(self) -> bool {
        self as usize >= OperationKind::Put as usize
    }
}

/// The request totals of one keyspace. They are counted since the node started, or since the
/// keyspace was given its own metric label if that was later.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RequestTotals {
    /// Completed reads, scans and watch starts, including failed ones.
    pub(crate) reads: u64,
    /// Completed writes and transactions, including failed ones.
    pub(crate) writes: u64,
    /// Requests that failed with a server error. Client errors and failed conditions do not count.
    pub(crate) errors: u64,
    /// Request counts for each bucket of [`LATENCY_BUCKETS_S`], followed by the overflow bucket.
    pub(crate) latency_buckets: [u64; LATENCY_BUCKETS_S.len() + 1],
    /// The longest latency since the totals were last sampled.
    pub(crate) max_latency_us: u64,
}

/// The request counters of all keyspaces.
#[derive(Debug, Default)]
pub(crate) struct RequestMetrics {
    default: KeyspaceCounts,
    labeled: RwLock<BTreeMap<String, Box<KeyspaceCounts>>>,
    other: KeyspaceCounts,
    /// The number of successful gets, puts and deletes in all keyspaces since startup.
    served: AtomicU64,
}

/// The counters of one keyspace, indexed by operation kind.
type KeyspaceCounts = [OperationCounts; OperationKind::ALL.len()];

/// The counters of one operation in one keyspace.
#[derive(Debug)]
struct OperationCounts {
    latency: Histogram,
    succeeded: AtomicU64,
    /// The number of failures of each error kind, indexed like [`ErrorKind::ALL`]. Error kinds that
    /// share an error code are all counted under the first of them.
    failed: [AtomicU64; ErrorKind::ALL.len()],
}

impl Default for OperationCounts {
    fn default() -> OperationCounts {
        let failed = std::array::from_fn(|_| AtomicU64::new(0));
        OperationCounts { latency: Histogram::default(), succeeded: AtomicU64::new(0), failed }
    }
}

impl OperationCounts {
    /// Returns each error kind that has occurred, with its count.
    fn error_counts(&self) -> impl Iterator<Item = (&ErrorKind, u64)> {
        let counts = self.failed.iter().map(|count| count.load(Relaxed));
        ErrorKind::ALL.iter().zip(counts).filter(|(_, count)| *count > 0)
    }
}

impl RequestMetrics {
    /// Records `count` requests with the same result and latency. `keyspace` is the keyspace name
    /// that they specified, if any. An error's `code` must be in [`ErrorKind::ALL`].
    pub(crate) fn record_code(
        &self,
        keyspace: Option<&str>,
        operation: OperationKind,
        code: Option<&str>,
        latency: Duration,
        count: u64,
    ) {
        let add = |keyspace: &KeyspaceCounts| {
            let counts = &keyspace[operation as usize];
            counts.latency.observe_many(latency, count);
            let kind = code.and_then(|code| {
                ErrorKind::ALL.iter().position(|error_kind| error_kind.code == code)
            });
            debug_assert_eq!(kind.is_some(), code.is_some(), "unknown error code {code:?}");
            kind.map_or(&counts.succeeded, |index| &counts.failed[index]).fetch_add(count, Relaxed);
        };
        match keyspace {
            None | Some(DEFAULT_KEYSPACE_NAME) => add(&self.default),
            Some(name) => add(self.labeled.read().get(name).map_or(&self.other, |counts| counts)),
        }
        if let (None, OperationKind::Get | OperationKind::Put | OperationKind::Delete) =
            (code, operation)
        {
            self.served.fetch_add(count, Relaxed);
        }
    }

    /// Returns the number of successful gets, puts and deletes since startup.
    pub(crate) fn successful_get_put_delete_count(&self) -> u64 {
        self.served.load(Relaxed)
    }

    /// Gives each of the oldest [`MAX_KEYSPACE_LABELS`] keyspaces its own value of the `keyspace`
    /// metric label. Removes the counters of any keyspace that had a label but is no longer one of
    /// those keyspaces.
    pub(crate) fn assign_keyspace_labels<'n>(&self, oldest_first: impl Iterator<Item = &'n str>) {
        let names = oldest_first
            .filter(|name| ![DEFAULT_KEYSPACE_NAME, OTHER_KEYSPACES_LABEL].contains(name));
        let mut labeled = self.labeled.write();
        let keep = |name: &str| (name.to_owned(), labeled.remove(name).unwrap_or_default());
        *labeled = names.take(MAX_KEYSPACE_LABELS).map(keep).collect();
    }

    /// Returns the request totals for each value of the `keyspace` label. The catch-all value
    /// `other` is omitted until it has counted a request. Resets the maximum latencies, so only the
    /// sampler may call this.
    pub(crate) fn sample_by_keyspace(&self) -> Vec<(String, RequestTotals)> {
        let mut all = Vec::new();
        for (name, operations) in self.counts_by_label(&self.labeled.read()) {
            let mut totals = RequestTotals::default();
            for (kind, counts) in OperationKind::ALL.into_iter().zip(operations) {
                let finished = if kind.writes() { &mut totals.writes } else { &mut totals.reads };
                for (sum, count) in
                    totals.latency_buckets.iter_mut().zip(counts.latency.bucket_counts())
                {
                    *sum += count;
                    *finished += count;
                }
                totals.max_latency_us = totals.max_latency_us.max(counts.latency.take_max_us());
                let failures = counts.error_counts().filter(|(kind, _)| is_server_error(kind));
                totals.errors += failures.map(|(_, count)| count).sum::<u64>();
            }
            if name != OTHER_KEYSPACES_LABEL || totals != RequestTotals::default() {
                all.push((name.to_owned(), totals));
            }
        }
        all
    }

    fn counts_by_label<'r>(
        &'r self,
        labeled: &'r BTreeMap<String, Box<KeyspaceCounts>>,
    ) -> impl Iterator<Item = (&'r str, &'r KeyspaceCounts)> {
        let labeled = labeled.iter().map(|(name, counts)| (name.as_str(), &**counts));
        [(DEFAULT_KEYSPACE_NAME, &self.default)]
            .into_iter()
            .chain(labeled)
            .chain([(OTHER_KEYSPACES_LABEL, &self.other)])
    }
}

/// Returns whether an error is the cluster's fault.
///
/// All other errors are caused by the request, which is invalid, lacks a permission, exceeds a
/// keyspace limit, or has a condition that does not hold.
pub(crate) fn is_server_error(kind: &ErrorKind) -> bool {
    kind.http >= 500 || kind.code == OVERLOADED
}

/// Returns the failures of all operations in a keyspace for every error code, including those that
/// have not occurred. Prometheus cannot compute the increase with which a series first appears, and
/// a series for every code of every operation would be too many.
fn errors_by_code(operations: &KeyspaceCounts) -> BTreeMap<&'static str, u64> {
    let mut errors: BTreeMap<_, _> = ErrorKind::ALL.iter().map(|kind| (kind.code, 0)).collect();
    for (kind, count) in operations.iter().flat_map(OperationCounts::error_counts) {
        *errors.entry(kind.code).or_default() += count;
    }
    errors
}

/// Exports the request counters to Prometheus.
#[derive(Debug)]
pub(super) struct RequestCollector(pub(super) Arc<RequestMetrics>);

impl Collector for RequestCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let labeled = self.0.labeled.read();
        let mut series = Vec::new();
        for (keyspace, operations) in self.0.counts_by_label(&labeled) {
            let all = OperationKind::ALL.map(OperationKind::name).into_iter().zip(operations);
            let used = all.filter(|(_, counts)| {
                keyspace == DEFAULT_KEYSPACE_NAME || counts.latency.count_and_sum_seconds().0 > 0
            });
            series.extend(
                used.map(|(op, counts)| ([("keyspace", keyspace), ("operation", op)], counts)),
            );
        }
        let help = "Completed client requests. The result label is ok or the error code.";
        let mut family = encoder.encode_descriptor("requests", help, None, MetricType::Counter)?;
        for ([keyspace, operation], counts) in &series {
            let failures = counts.error_counts().map(|(kind, count)| (kind.code, count));
            for (result, count) in failures.chain([("ok", counts.succeeded.load(Relaxed))]) {
                let labels = [*keyspace, *operation, ("result", result)];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        let name = "request_errors";
        let help = "Failed client requests of all operations. Every error code starts at 0.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
        for (keyspace, operations) in self.0.counts_by_label(&labeled) {
            for (code, count) in errors_by_code(operations) {
                let labels = [("keyspace", keyspace), ("code", code)];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        let name = "request_latency_seconds";
        let help = "Latency of client requests in seconds.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        series
            .iter()
            .try_for_each(|(labels, counts)| counts.latency.encode(family.encode_family(labels)?))
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::kv::RequestError;

    use super::*;

    const SHORT_LATENCY: Duration = Duration::from_micros(100);

    fn read_count_for_label(requests: &RequestMetrics, label: &str) -> Option<u64> {
        requests
            .sample_by_keyspace()
            .into_iter()
            .find(|(name, _)| name == label)
            .map(|(_, totals)| totals.reads)
    }

    #[test]
    fn only_server_errors_count_toward_error_total() {
        let requests = RequestMetrics::default();
        let invalid = RequestError::invalid_field("key", "is empty");
        let condition_failed =
            RequestError::ConditionFailed { operation_index: 0, current: None, cause: None };
        let overloaded = RequestError::Overloaded { limit: "a limit", max: 1 };
        let down = RequestError::quorum_unavailable(2, 1);
        for error in [invalid, condition_failed, overloaded, down] {
            requests.record_code(None, OperationKind::Put, Some(error.code()), SHORT_LATENCY, 1);
        }
        requests.record_code(
            Some(DEFAULT_KEYSPACE_NAME),
            OperationKind::Watch,
            None,
            Duration::from_secs(11),
            1,
        );
        let mut latency_buckets = [0; LATENCY_BUCKETS_S.len() + 1];
        latency_buckets[0] = 4;
        latency_buckets[LATENCY_BUCKETS_S.len()] = 1;
        let max_latency_us = 11_000_000;
        let totals =
            RequestTotals { reads: 1, writes: 4, errors: 2, latency_buckets, max_latency_us };
        assert_eq!(requests.sample_by_keyspace(), [(DEFAULT_KEYSPACE_NAME.to_owned(), totals)]);
    }

    #[test]
    fn keyspace_labels_are_bounded_and_removed_with_their_keyspace() {
        let requests = RequestMetrics::default();
        let names: Vec<String> =
            (0..=MAX_KEYSPACE_LABELS).map(|index| format!("k{index}")).collect();
        let last = names[MAX_KEYSPACE_LABELS].as_str();
        requests.assign_keyspace_labels(names.iter().map(String::as_str));
        for name in ["k0", "k1", last, "unknown"] {
            requests.record_code(Some(name), OperationKind::Get, None, SHORT_LATENCY, 1);
        }
        let read_counts = || {
            ["k0", "k1", last, OTHER_KEYSPACES_LABEL]
                .map(|label| read_count_for_label(&requests, label))
        };
        assert_eq!(read_counts(), [Some(1), Some(1), None, Some(2)]);
        requests.assign_keyspace_labels(names[1..].iter().map(String::as_str));
        assert_eq!(read_counts(), [None, Some(1), Some(0), Some(2)]);
        assert_eq!(
            requests.successful_get_put_delete_count(),
            4,
            "dropping a keyspace must not lower the total"
        );
    }
}
