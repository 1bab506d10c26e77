//! Counts finished client requests by keyspace, operation and result.
//!
//! The counters of a keyspace are made when the node hears of the keyspace, and go when it is
//! dropped. A request only adds to numbers that exist, so a client cannot make up labels.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use parking_lot::RwLock;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

use crate::protocol::kv::error::OVERLOADED;
use crate::protocol::kv::{self, ErrorKind, RequestError};
use crate::protocol::system::keyspace::DEFAULT_NAME;
use crate::telemetry::histogram::{Histogram, LATENCY_BUCKETS_S};

/// Keyspaces that have a label of their own, besides the default one. A keyspace has 16 series for
/// each operation that is used in it, so a node has about 5,000 series of requests at most.
const KEYSPACE_LABELS_MAX: usize = 32;

/// The label of all other keyspaces, and of names that no keyspace has.
const OTHER: &str = "other";

/// A kind of client request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Operation {
    Get,
    Exists,
    /// One page of a listing.
    List,
    /// The beginning of a watch.
    Watch,
    /// A comparison of the copies of a key.
    Inspect,
    Put,
    Delete,
    Increment,
    UpdateSet,
    Transact,
}

/// The names of the operations, in their order: first those that read, then those that write.
const OPERATIONS: [&str; 10] = [
    "get",
    "exists",
    "list",
    "watch",
    "inspect",
    "put",
    "delete",
    "increment",
    "update_set",
    "transact",
];

impl Operation {
    pub(crate) fn of(operation: &kv::Operation) -> Operation {
        match operation {
            kv::Operation::Get { .. } => Operation::Get,
            kv::Operation::Exists => Operation::Exists,
            kv::Operation::Put { .. } => Operation::Put,
            kv::Operation::Delete => Operation::Delete,
            kv::Operation::Increment { .. } => Operation::Increment,
            kv::Operation::UpdateSet(_) => Operation::UpdateSet,
            kv::Operation::Transact(_) => Operation::Transact,
        }
    }

    /// Its name in metrics, traces and the audit log.
    pub(crate) fn name(self) -> &'static str {
        OPERATIONS[self as usize]
    }
}

/// The requests of one keyspace since the node started, or since the keyspace got its label.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestTotals {
    /// Finished reads, listings and beginnings of watches, whatever their result.
    pub reads: u64,
    /// Finished writes and transactions, whatever their result.
    pub writes: u64,
    /// Requests that the cluster failed. A caller's mistakes and failed conditions do not count.
    pub errors: u64,
    /// Requests in each bucket of [`LATENCY_BUCKETS_S`], and then those that took longer.
    pub latency_buckets: [u64; LATENCY_BUCKETS_S.len() + 1],
}

/// The finished requests of all keyspaces.
#[derive(Debug, Default)]
pub(crate) struct Requests {
    default: KeyspaceCounts,
    labelled: RwLock<BTreeMap<String, Box<KeyspaceCounts>>>,
    other: KeyspaceCounts,
    served: AtomicU64,
}

type KeyspaceCounts = [Counts; OPERATIONS.len()];

/// The finished requests for one operation in one keyspace.
#[derive(Debug)]
struct Counts {
    latency: Histogram,
    succeeded: AtomicU64,
    /// In the order of [`ErrorKind::ALL`]. Kinds with the same code count at the first of them.
    failed: [AtomicU64; ErrorKind::ALL.len()],
}

impl Default for Counts {
    fn default() -> Counts {
        let failed = std::array::from_fn(|_| AtomicU64::new(0));
        Counts { latency: Histogram::default(), succeeded: AtomicU64::new(0), failed }
    }
}

impl Counts {
    /// The kinds of errors that have occurred, and how often.
    fn failures(&self) -> impl Iterator<Item = (&ErrorKind, u64)> {
        let counts = self.failed.iter().map(|count| count.load(Relaxed));
        ErrorKind::ALL.iter().zip(counts).filter(|(_, count)| *count > 0)
    }
}

impl Requests {
    /// Counts a finished request. `keyspace` is the name that it gave, if any.
    pub(crate) fn count(
        &self,
        keyspace: Option<&str>,
        operation: Operation,
        error: Option<&RequestError>,
        took: Duration,
    ) {
        let count = |keyspace: &KeyspaceCounts| {
            let counts = &keyspace[operation as usize];
            counts.latency.observe(took);
            let code = error.map(RequestError::code);
            let kind = code.and_then(|code| ErrorKind::ALL.iter().position(|it| it.code == code));
            kind.map_or(&counts.succeeded, |at| &counts.failed[at]).fetch_add(1, Relaxed);
        };
        match keyspace {
            None | Some(DEFAULT_NAME) => count(&self.default),
            Some(name) => count(self.labelled.read().get(name).map_or(&self.other, |it| it)),
        }
        if let (None, Operation::Get | Operation::Put | Operation::Delete) = (error, operation) {
            self.served.fetch_add(1, Relaxed);
        }
    }

    /// Gets, puts and deletes that succeeded since the start.
    pub(crate) fn served(&self) -> u64 {
        self.served.load(Relaxed)
    }

    /// Gives labels to the first of these keyspaces, and removes the labels of all others.
    pub(crate) fn label_keyspaces<'n>(&self, oldest_first: impl Iterator<Item = &'n str>) {
        let names = oldest_first.filter(|name| ![DEFAULT_NAME, OTHER].contains(name));
        let mut labelled = self.labelled.write();
        let keep = |name: &str| (name.to_owned(), labelled.remove(name).unwrap_or_default());
        *labelled = names.take(KEYSPACE_LABELS_MAX).map(keep).collect();
    }

    /// The totals of each label. `other` is left out until a request was counted there.
    pub(super) fn totals(&self) -> Vec<(String, RequestTotals)> {
        let mut all = Vec::new();
        for (name, operations) in self.with_labels(&self.labelled.read()) {
            let mut totals = RequestTotals::default();
            for (at, counts) in operations.iter().enumerate() {
                let is_read = at < Operation::Put as usize;
                let finished = if is_read { &mut totals.reads } else { &mut totals.writes };
                for (sum, count) in totals.latency_buckets.iter_mut().zip(counts.latency.buckets())
                {
                    *sum += count;
                    *finished += count;
                }
                let failures = counts.failures().filter(|(kind, _)| is_failure_of_cluster(kind));
                totals.errors += failures.map(|(_, count)| count).sum::<u64>();
            }
            if name != OTHER || totals != RequestTotals::default() {
                all.push((name.to_owned(), totals));
            }
        }
        all
    }

    fn with_labels<'r>(
        &'r self,
        labelled: &'r BTreeMap<String, Box<KeyspaceCounts>>,
    ) -> impl Iterator<Item = (&'r str, &'r KeyspaceCounts)> {
        let labelled = labelled.iter().map(|(name, counts)| (name.as_str(), &**counts));
        [(DEFAULT_NAME, &self.default)].into_iter().chain(labelled).chain([(OTHER, &self.other)])
    }
}

/// Whether the cluster failed a request. Other errors refuse the request itself: it is wrong, it is
/// beyond its sender's rights or its keyspace's limits, or its condition does not hold.
pub(crate) fn is_failure_of_cluster(kind: &ErrorKind) -> bool {
    kind.http >= 500 || kind.code == OVERLOADED
}

/// Prints the requests for Prometheus.
#[derive(Debug)]
pub(super) struct RequestSeries(pub(super) Arc<Requests>);

impl Collector for RequestSeries {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let labelled = self.0.labelled.read();
        let mut series = Vec::new();
        for (keyspace, operations) in self.0.with_labels(&labelled) {
            let each = OPERATIONS.into_iter().zip(operations);
            let used = each.filter(|(_, it)| keyspace == DEFAULT_NAME || it.latency.totals().0 > 0);
            series.extend(used.map(|(op, it)| ([("keyspace", keyspace), ("operation", op)], it)));
        }
        let help = "Finished client requests. The result is ok, or the code of the error.";
        let mut family = encoder.encode_descriptor("requests", help, None, MetricType::Counter)?;
        for ([keyspace, operation], counts) in &series {
            let failures = counts.failures().map(|(kind, count)| (kind.code, count));
            for (result, count) in failures.chain([("ok", counts.succeeded.load(Relaxed))]) {
                let labels = [*keyspace, *operation, ("result", result)];
                ConstCounter::new(count).encode(family.encode_family(&labels)?)?;
            }
        }
        let name = "request_latency_seconds";
        let help = "Time from a request to its answer.";
        let mut family = encoder.encode_descriptor(name, help, None, MetricType::Histogram)?;
        series.iter().try_for_each(|(labels, it)| it.latency.encode(family.encode_family(labels)?))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAST: Duration = Duration::from_micros(100);

    fn reads(requests: &Requests, label: &str) -> Option<u64> {
        requests.totals().into_iter().find(|(name, _)| name == label).map(|(_, it)| it.reads)
    }

    #[test]
    fn only_failures_of_the_cluster_are_errors() {
        let requests = Requests::default();
        let mistake = RequestError::invalid("key", "is empty");
        let unmet = RequestError::ConditionFailed { step: 0, current: None };
        let overloaded = RequestError::Overloaded { limit: "a limit", max: 1 };
        let down = RequestError::QuorumUnavailable { required: 2, reachable: 1 };
        for error in [mistake, unmet, overloaded, down] {
            requests.count(None, Operation::Put, Some(&error), FAST);
        }
        requests.count(Some(DEFAULT_NAME), Operation::Watch, None, Duration::from_secs(11));
        let latency_buckets = [4, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1];
        let totals = RequestTotals { reads: 1, writes: 4, errors: 2, latency_buckets };
        assert_eq!(requests.totals(), [(DEFAULT_NAME.to_owned(), totals)]);
    }

    #[test]
    fn labels_are_bounded_and_go_with_their_keyspaces() {
        let requests = Requests::default();
        let names: Vec<String> = (0..=KEYSPACE_LABELS_MAX).map(|at| format!("k{at}")).collect();
        let last = names[KEYSPACE_LABELS_MAX].as_str();
        requests.label_keyspaces(names.iter().map(String::as_str));
        for name in ["k0", "k1", last, "unknown"] {
            requests.count(Some(name), Operation::Get, None, FAST);
        }
        let seen = || ["k0", "k1", last, OTHER].map(|label| reads(&requests, label));
        assert_eq!(seen(), [Some(1), Some(1), None, Some(2)]);
        requests.label_keyspaces(names[1..].iter().map(String::as_str));
        assert_eq!(seen(), [None, Some(1), Some(0), Some(2)]);
        assert_eq!(requests.served(), 4, "the node's load does not fall with a keyspace");
    }
}
