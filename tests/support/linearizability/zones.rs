//! An O(n log n) checker for registers whose written values are unique (Gibbons and Korach 1997,
//! "Testing Shared Memories", section 4).
//!
//! A write and the reads of its value form a *cluster*. The cluster's *end* is the earliest return
//! time among these operations, and its *start* is the latest invocation time, so the end can come
//! before the start. A cluster is contiguous in every valid order. Cluster A must therefore precede
//! cluster B if any operation of A returned before one of B was invoked, that is, if A's end is
//! before B's start.
//!
//! If a cluster's end is before its own start, the register held the value throughout that
//! interval, which is called a *forward zone*. Otherwise the register need only have held the value
//! at one instant between start and end, and that interval is called a *backward zone*. The history
//! is linearizable unless two clusters must each precede the other. That happens if and only if two
//! forward zones overlap, or a forward zone contains a backward zone.
//!
//! This checker supports only reads and writes. The register can be without a value only in its
//! initial state, because deletes are not supported.

use std::collections::HashMap;

use super::history::{Call, DisplayValue, Operation, Value, Verdict, check_each_key};

/// Checks each key independently.
pub fn check_history(history: &[Operation<Call>]) -> Verdict {
    check_each_key(history, check_register)
}

/// Checks the operations of one key.
pub fn check_register(history: &[&Operation<Call>]) -> Verdict {
    let witness = match build_value_clusters(history) {
        Ok(clusters) => match find_conflict(&clusters) {
            Some(witness) => witness,
            None => return Verdict::Linearizable,
        },
        Err(ValueClusterError::NotLinearizable(witness)) => witness,
        Err(ValueClusterError::Unsupported(reason)) => return Verdict::GaveUp { reason },
    };
    Verdict::NotLinearizable { witness }
}

/// The reason why a history could not be grouped into clusters, each of which is a write and the
/// reads of its value.
enum ValueClusterError {
    /// The history is not linearizable.
    NotLinearizable(String),
    /// The history contains calls other than reads and writes, or writes the same value twice.
    Unsupported(String),
}

/// A write and the reads of its value.
///
/// Times are shifted by one, so that the initial state can be treated as a write at time 0.
struct ValueCluster<'a> {
    /// The write, or `None` if this cluster represents the register's initial state.
    write: Option<&'a Operation<Call>>,
    /// The earliest return time among the write and its reads. `ended` is the operation that
    /// returned then.
    end: u64,
    ended: Option<&'a Operation<Call>>,
    /// The latest invocation time among the write and its reads. `started` is the operation that
    /// was invoked then.
    start: u64,
    started: Option<&'a Operation<Call>>,
}

impl<'a> ValueCluster<'a> {
    fn for_initial_value() -> Self {
        ValueCluster { write: None, end: 0, ended: None, start: 0, started: None }
    }

    fn new(write: &'a Operation<Call>) -> Self {
        let mut cluster =
            ValueCluster { write: Some(write), end: u64::MAX, ..ValueCluster::for_initial_value() };
        cluster.add(write);
        cluster
    }

    fn add(&mut self, operation: &'a Operation<Call>) {
        let start = operation.invoked + 1;
        let end = operation.return_time_or_max().saturating_add(1);
        if start > self.start {
            self.start = start;
            self.started = Some(operation);
        }
        if end < self.end {
            self.end = end;
            self.ended = Some(operation);
        }
    }

    /// Returns whether one operation of the cluster returned before another was invoked. The
    /// register must then hold the value for the whole time between the two.
    fn is_forward_zone(&self) -> bool {
        self.end < self.start
    }
}

/// Groups each write with the reads of its value, and sorts these clusters by their earliest return
/// time. A write with an unknown outcome that was never read is omitted, because it may never have
/// taken effect.
fn build_value_clusters<'a>(
    history: &[&'a Operation<Call>],
) -> Result<Vec<ValueCluster<'a>>, ValueClusterError> {
    let mut found: HashMap<Option<&Value>, ValueCluster<'a>> = HashMap::new();
    found.insert(None, ValueCluster::for_initial_value());
    for operation in history {
        if let Some(value) = written_value(operation)?
            && found.insert(Some(value), ValueCluster::new(operation)).is_some()
        {
            return Err(ValueClusterError::Unsupported(format!("{value:?} was written twice")));
        }
    }
    for operation in history {
        let (Call::Read(value), Some(returned)) = (&operation.call, operation.returned) else {
            continue;
        };
        let cluster = found
            .get_mut(&value.as_ref())
            .filter(|cluster| cluster.write.is_none_or(|write| returned >= write.invoked));
        cluster.ok_or_else(|| read_before_write_error(value, operation))?.add(operation);
    }
    let mut clusters: Vec<_> =
        found.into_values().filter(|cluster| cluster.end != u64::MAX).collect();
    clusters.sort_unstable_by_key(|cluster| (cluster.end, cluster.start));
    Ok(clusters)
}

fn read_before_write_error(value: &Option<Value>, read: &Operation<Call>) -> ValueClusterError {
    ValueClusterError::NotLinearizable(format!(
        "{} was read before it was written:{}",
        DisplayValue(value),
        format_operation_line(read)
    ))
}

fn written_value(operation: &Operation<Call>) -> Result<Option<&Value>, ValueClusterError> {
    match &operation.call {
        Call::Write(value) => Ok(Some(value)),
        Call::Read(_) => Ok(None),
        other => Err(ValueClusterError::Unsupported(format!(
            "only reads and writes are supported, not {other}"
        ))),
    }
}

/// Looks for two clusters that must each precede the other, and returns a description of them. Such
/// a pair proves that the history is not linearizable. A cluster is a write and its reads.
fn find_conflict(clusters: &[ValueCluster<'_>]) -> Option<String> {
    let (forward, backward): (Vec<_>, Vec<_>) =
        clusters.iter().partition(|cluster| cluster.is_forward_zone());
    let overlap = forward.windows(2).find(|pair| pair[1].end < pair[0].start);
    if let Some(pair) = overlap {
        return Some(describe_conflict(pair[0], pair[1]));
    }
    // Check whether a forward zone (an interval throughout which the register held one value)
    // contains a backward zone. The check above showed that forward zones do not overlap. The only
    // candidate is therefore the last forward zone that begins before the backward zone does.
    let enclosing = |inner: &ValueCluster<'_>| {
        let before = forward.partition_point(|outer| outer.end < inner.start);
        forward[..before].last().filter(|outer| inner.end < outer.start).copied()
    };
    backward.iter().find_map(|inner| Some(describe_conflict(enclosing(inner)?, inner)))
}

fn describe_conflict(first: &ValueCluster<'_>, second: &ValueCluster<'_>) -> String {
    let mut text = format!(
        "{} and {} must each precede the other:",
        describe_value(first),
        describe_value(second)
    );
    let mut operations: Vec<&Operation<Call>> = [first, second]
        .iter()
        .flat_map(|cluster| [cluster.write, cluster.ended, cluster.started])
        .flatten()
        .collect();
    operations.sort_by_key(|operation| (operation.invoked, operation.returned, operation.client));
    operations.dedup_by(|a, b| std::ptr::eq(*a, *b));
    operations.iter().for_each(|operation| text += &format_operation_line(operation));
    text
}

fn describe_value(cluster: &ValueCluster<'_>) -> String {
    match cluster.write.map(|write| &write.call) {
        Some(Call::Write(value)) => format!("{value:?}"),
        _ => "nothing".to_owned(),
    }
}

fn format_operation_line(operation: &Operation<Call>) -> String {
    format!("\n  {operation}")
}
