//! The history of client requests and responses, against which the invariants are checked.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, NodeId, RowData, Version};
use parking_lot::Mutex;

use crate::invariants::Violation;
use crate::listing::ListResult;
use crate::machine::WallClockBounds;
use crate::records::RecordHistory;
use crate::regions::RegionalFacts;
use crate::requests::{Outcome, ReadResponse, Receipt, RequestError, RequestOptions};
use crate::siblings::SiblingHistory;
use crate::strong::StrongObservations;

/// A client operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    /// Writes a value that is unique within the run.
    Put(Bytes),
    /// Writes a tombstone.
    Delete,
    /// Reads the key.
    Get,
}

/// The result of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum OperationResult {
    /// A write was acknowledged.
    Written(Receipt),
    /// A read succeeded.
    Read(ReadResponse),
    /// The node returned an error, whose outcome may be unknown.
    Rejected(RequestError),
    /// The node crashed before responding, so the outcome is unknown.
    NodeCrashed,
    /// The node stayed up but never responded, which is a bug.
    NoResponse,
}

/// One operation in the history. Invocations and responses are ordered by a logical clock.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    /// The number of the simulated client that sent the operation. Reads that the test harness
    /// makes itself use numbers above those of all clients.
    pub(crate) client: usize,
    /// The machine of the coordinator.
    pub(crate) machine: usize,
    pub(crate) key: Key,
    pub(crate) action: Action,
    pub(crate) options: RequestOptions,
    /// The logical time of the invocation.
    pub(crate) invoked: u64,
    /// The logical time of the response, or `u64::MAX` if there is none.
    pub(crate) completed: u64,
    /// `None` while the operation is in flight.
    pub(crate) result: Option<OperationResult>,
    /// The earliest and latest wall clock time of any machine, sampled when the operation was
    /// invoked and again when its response arrived.
    pub(crate) wall_clocks: (WallClockBounds, WallClockBounds),
}

impl Operation {
    /// Returns the receipt if this is an acknowledged write.
    pub(crate) fn write_receipt(&self) -> Option<&Receipt> {
        match &self.result {
            Some(OperationResult::Written(receipt)) => Some(receipt),
            _ => None,
        }
    }

    /// Returns the reply if this is a successful read.
    pub(crate) fn read_response(&self) -> Option<&ReadResponse> {
        match &self.result {
            Some(OperationResult::Read(read)) => Some(read),
            _ => None,
        }
    }

    /// Returns the receipt if this is an acknowledged write or a successful read.
    pub(crate) fn receipt(&self) -> Option<&Receipt> {
        self.write_receipt().or(self.read_response().map(|read| &read.receipt))
    }

    /// Returns the outcome in the operation's error, if that outcome guarantees that the operation
    /// had no effect (`NotAttempted` or `Failed`).
    pub(crate) fn outcome_if_failed_without_effect(&self) -> Option<Outcome> {
        match &self.result {
            Some(OperationResult::Rejected(error)) if error.outcome() != Outcome::Unknown => {
                Some(error.outcome())
            }
            _ => None,
        }
    }

    /// Returns whether this operation completed before `other` was invoked.
    pub(crate) fn precedes(&self, other: &Operation) -> bool {
        self.completed < other.invoked
    }
}

/// Returns whether the quorums of the write and the read must overlap.
pub(crate) fn quorums_overlap(write: &Receipt, read: &Receipt) -> bool {
    if write.region == read.region {
        return write.required + read.required > write.replicas.max(read.replicas);
    }
    // A quorum within one region overlaps no quorum of another region, and only some quorums of the
    // whole cluster.
    let covers = |global: &Receipt, local: &Receipt| {
        let has_every_majority = global.level == Some(Level::EachQuorum);
        global.region.is_none()
            && (global.level == Some(Level::All)
                || has_every_majority && required_a_majority(local))
    };
    covers(write, read) || covers(read, write)
}

/// Returns whether two requests that each required a majority are ordered with respect to each
/// other. That is always the case unless one of them counted only its own region.
pub(crate) fn majorities_overlap(one: &Receipt, other: &Receipt) -> bool {
    one.region == other.region || quorums_overlap(one, other)
}

/// The facts about a read that determine which writes it must observe: its start and end in logical
/// time, and how many replicas it required. If `receipt` is `None`, the read covered all replicas.
#[derive(Clone, Copy)]
pub(crate) struct ReadWindow<'e> {
    pub(crate) run: &'e RecordedRun,
    pub(crate) started: u64,
    pub(crate) ended: u64,
    pub(crate) receipt: Option<&'e Receipt>,
}

impl<'e> ReadWindow<'e> {
    /// Returns the window of a read of all replicas that starts after all operations have ended.
    pub(crate) fn final_read(run: &'e RecordedRun) -> ReadWindow<'e> {
        ReadWindow { run, started: u64::MAX, ended: u64::MAX, receipt: None }
    }

    /// Returns whether the read must observe a write that was acknowledged at logical time
    /// `completed`.
    pub(crate) fn must_observe_write(&self, completed: u64, receipt: &Receipt) -> bool {
        let overlaps = self.receipt.is_none_or(|read| quorums_overlap(receipt, read));
        completed < self.started && overlaps && self.run.is_durable(receipt)
    }
}

/// Returns whether the request required a majority of the replicas, which at a local level are those
/// of one region.
pub(crate) fn required_a_majority(receipt: &Receipt) -> bool {
    2 * receipt.required > receipt.replicas
}

/// Returns the number of replicas that `level` requires. Reimplemented so that the checker does not
/// depend on the code under test.
pub(crate) fn required_replicas(level: Level, replicas: u32) -> u32 {
    match level {
        Level::One | Level::LocalOne => 1,
        Level::Quorum | Level::LocalQuorum | Level::EachQuorum => replicas / 2 + 1,
        Level::All => replicas,
    }
}

/// Records the operations of a run.
#[derive(Default)]
pub(crate) struct History {
    state: Mutex<HistoryState>,
}

#[derive(Default)]
struct HistoryState {
    clock: u64,
    operations: Vec<Operation>,
    lists: Vec<ListResult>,
}

/// Identifies an operation in a [`History`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct OperationId(usize);

impl History {
    /// Records the invocation of an operation.
    pub(crate) fn record_invocation(
        &self,
        client: usize,
        machine: usize,
        wall_clocks: WallClockBounds,
        key: &Key,
        action: &Action,
        options: &RequestOptions,
    ) -> OperationId {
        let mut state = self.state.lock();
        state.clock += 1;
        let invoked = state.clock;
        state.operations.push(Operation {
            client,
            machine,
            key: key.clone(),
            action: action.clone(),
            options: options.clone(),
            invoked,
            completed: u64::MAX,
            result: None,
            wall_clocks: (wall_clocks, wall_clocks),
        });
        OperationId(state.operations.len() - 1)
    }

    /// Records the result of an operation.
    pub(crate) fn record_result(
        &self,
        id: OperationId,
        result: OperationResult,
        wall_clocks: WallClockBounds,
    ) {
        let mut state = self.state.lock();
        state.clock += 1;
        let completed = state.clock;
        let operation = &mut state.operations[id.0];
        // Without a response, the operation may take effect at any later time, so it never
        // completes.
        if !matches!(result, OperationResult::NodeCrashed | OperationResult::NoResponse) {
            operation.completed = completed;
        }
        operation.result = Some(result);
        operation.wall_clocks.1 = wall_clocks;
    }

    /// Advances the logical clock and returns the new time.
    pub(crate) fn advance_logical_clock(&self) -> u64 {
        let mut state = self.state.lock();
        state.clock += 1;
        state.clock
    }

    /// Records a completed list operation.
    pub(crate) fn record_list(&self, list: ListResult) {
        self.state.lock().lists.push(list);
    }

    pub(crate) fn list_results(&self) -> Vec<ListResult> {
        self.state.lock().lists.clone()
    }

    pub(crate) fn operations(&self) -> Vec<Operation> {
        self.state.lock().operations.clone()
    }
}

/// The record that each primary holds for a key, by machine.
pub(crate) type ReplicaRecords = Vec<(usize, Option<RowData>)>;

/// Everything recorded during a simulation run: the client history and the final state of the
/// cluster. It is the input of the invariant checks.
#[derive(Clone, Debug, Default)]
pub(crate) struct RecordedRun {
    /// All operations, in invocation order.
    pub(crate) operations: Vec<Operation>,
    /// The completed list operations.
    pub(crate) lists: Vec<ListResult>,
    /// The results for the keyspace with siblings.
    pub(crate) siblings: SiblingHistory,
    /// The results for the record keyspace.
    pub(crate) records: RecordHistory,
    /// The number of nodes.
    pub(crate) machines: u32,
    /// The nodes whose data was lost.
    pub(crate) destroyed: BTreeSet<NodeId>,
    /// The initial replication factor (N) of the default keyspace.
    pub(crate) replication_factor: u32,
    /// The new N, R and W of the default keyspace, if they were changed during the run.
    pub(crate) altered_replication: Option<Replication>,
    /// Whether the run had tombstone reaping enabled, so that deleted and expired records may have
    /// disappeared.
    pub(crate) reaping_enabled: bool,
    /// Whether the network duplicated messages. If so, a write that was reported as rejected may
    /// still have been applied through a duplicate.
    pub(crate) messages_duplicated: bool,
    /// Descriptions of the hints that were still undelivered after the healing phase, in which
    /// faults stop and the cluster recovers.
    pub(crate) hints_left: Vec<String>,
    /// The keys that could not be read at QUORUM or ALL after healing, with the last error.
    pub(crate) unreadable: Vec<(Key, String)>,
    /// The final records on the primaries of every key that was read.
    pub(crate) replicas: Vec<(Key, ReplicaRecords)>,
    /// The records on each key's primaries after waiting for anti-entropy, and before the final
    /// reads could repair them. Empty in runs where hinted handoff is the only background repair.
    pub(crate) replicas_before_reads: Vec<(Key, ReplicaRecords)>,
    /// The errors of nodes that failed to restart.
    pub(crate) failed_starts: Vec<String>,
    /// Panics in the code under test.
    pub(crate) panics: Vec<String>,
    /// The version of each key that a read at level ALL returned at the end of the run.
    pub(crate) final_reads: Vec<(Key, Option<Version>)>,
    /// Invariant violations found during the simulation, rather than by the checks at its end.
    pub(crate) step_violations: Vec<Violation>,
    /// The results for the strong keyspace, if there was one.
    pub(crate) strong: StrongObservations,
    /// The regions and their keyspaces. Empty in a run without regions.
    pub(crate) regions: RegionalFacts,
}

impl RecordedRun {
    /// Returns whether an acknowledged write is on at least one surviving disk. If all nodes that
    /// acknowledged a write have lost their data, the invariants allow that write to be lost.
    pub(crate) fn is_durable(&self, receipt: &Receipt) -> bool {
        receipt.acknowledged.iter().any(|node| !self.destroyed.contains(node))
    }

    /// Describes each read that returned an older version than a write to its key that was
    /// acknowledged before the read started. Checks only the pairs of a write and a read for which
    /// `must_overlap` is true, and neither sloppy writes nor writes whose copies were all lost.
    pub(crate) fn find_missed_writes(
        &self,
        must_overlap: impl Fn(&Operation, &Operation) -> bool,
    ) -> Vec<String> {
        let check_pair = |write: &Operation, read: &Operation| {
            let written = write.write_receipt()?;
            let version = written.version?;
            let found = &read.read_response()?.receipt;
            let is_missed = write.precedes(read)
                && found.version < written.version
                && write.key == read.key
                && written.fallbacks.is_empty()
                && must_overlap(write, read)
                && (self.destroyed.is_empty() || self.is_durable(written))
                && !self.may_be_explained_by_tombstone_purge(&read.key, found.version, version);
            is_missed.then(|| {
                format!(
                    "{}: n{} acknowledged {version} with W={} ({:?}), but a later read on n{} with \
                     R={} ({:?}) returned {:?}",
                    read.key,
                    write.machine,
                    written.required,
                    written.level,
                    read.machine,
                    found.required,
                    found.level,
                    found.version
                )
            })
        };
        let reads = self.operations.iter().filter(|read| read.read_response().is_some());
        let pairs = reads.flat_map(|read| self.operations.iter().map(move |write| (write, read)));
        pairs.filter_map(|(write, read)| check_pair(write, read)).collect()
    }

    /// Returns the majority reads that found a value, with that value. Omits reads that may have
    /// seen an earlier version of a write that got a new one, which is possible across regions.
    pub(crate) fn majority_reads(&self) -> Vec<(&Operation, &Bytes)> {
        let mut puts = BTreeMap::new();
        for operation in &self.operations {
            if let Action::Put(value) = &operation.action {
                puts.insert(value, operation);
            }
        }
        let reads = self.operations.iter().filter_map(|read| {
            let found = read.read_response().filter(|found| required_a_majority(&found.receipt))?;
            let value = found.value.as_ref()?;
            let is_final =
                puts.get(value).is_none_or(|put| self.regions.sees_only_final_version(read, put));
            is_final.then_some((read, value))
        });
        reads.collect()
    }

    /// Returns whether a read of `key` found nothing (`found` is `None`) and tombstone reaping can
    /// explain why it did not find the version `expected`.
    ///
    /// Two conditions must hold: reaping is enabled, and some write at or after `expected` was a
    /// delete or had a TTL. The key's record may then have been purged from storage.
    pub(crate) fn may_be_explained_by_tombstone_purge(
        &self,
        key: &Key,
        found: Option<Version>,
        expected: Version,
    ) -> bool {
        let is_reapable = |operation: &Operation| {
            operation.action == Action::Delete || operation.options.ttl.is_some()
        };
        let is_newer = |operation: &Operation| match operation.write_receipt() {
            Some(receipt) => receipt.version >= Some(expected),
            None => operation.outcome_if_failed_without_effect().is_none(),
        };
        let mut writes = self.operations.iter().filter(|operation| operation.action != Action::Get);
        self.reaping_enabled
            && found.is_none()
            && writes.any(|operation| {
                operation.key == *key && is_reapable(operation) && is_newer(operation)
            })
    }
}

/// Helpers for building histories in the tests of the invariants.
#[cfg(test)]
pub(crate) mod builders {
    use std::ops::Range;

    use coterie_core::types::{Incarnation, Timestamp};

    use super::*;

    pub(crate) fn version_at(timestamp: u64) -> Version {
        Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
    }

    pub(crate) fn receipt(timestamp: Option<u64>, required: u32) -> Receipt {
        Receipt {
            version: timestamp.map(version_at),
            required,
            replicas: 3,
            acknowledged: (0..u64::from(required)).map(NodeId).collect(),
            ..Receipt::default()
        }
    }

    /// Returns wall clock bounds in which every clock reads exactly `ms`. Hand-built histories use
    /// their logical time as the wall clock time.
    fn wall_clocks_at_ms(ms: u64) -> WallClockBounds {
        WallClockBounds { earliest_ms: ms, latest_ms: ms, adjustments: 0 }
    }

    /// Builds an operation on key `k`. `span` is its invocation and response time.
    pub(crate) fn operation(
        action: Action,
        span: Range<u64>,
        result: OperationResult,
    ) -> Operation {
        Operation {
            client: 0,
            machine: 0,
            key: Key::from("k"),
            action,
            options: RequestOptions::default(),
            invoked: span.start,
            completed: span.end,
            result: Some(result),
            wall_clocks: (wall_clocks_at_ms(span.start), wall_clocks_at_ms(span.end)),
        }
    }

    /// Builds an acknowledged write that required `required` replicas.
    pub(crate) fn acknowledged_put(
        value: &'static str,
        timestamp: u64,
        required: u32,
        span: Range<u64>,
    ) -> Operation {
        let result = OperationResult::Written(receipt(Some(timestamp), required));
        operation(Action::Put(Bytes::from_static(value.as_bytes())), span, result)
    }

    /// Builds a successful read that required `required` replicas.
    pub(crate) fn successful_get(
        found: Option<(&'static str, u64)>,
        required: u32,
        span: Range<u64>,
    ) -> Operation {
        let value = found.map(|(value, _)| Bytes::from_static(value.as_bytes()));
        let receipt = receipt(found.map(|(_, timestamp)| timestamp), required);
        operation(
            Action::Get,
            span,
            OperationResult::Read(ReadResponse { value, receipt, ..ReadResponse::default() }),
        )
    }

    pub(crate) fn recorded_run(operations: Vec<Operation>) -> RecordedRun {
        let base = RecordedRun { machines: 3, replication_factor: 3, ..RecordedRun::default() };
        RecordedRun { operations, ..base }
    }
}
