//! Shared checker logic for CRDT keyspaces. Each read in a run, and a final read of each key, is
//! checked against all operations on that key.

use coterie_core::types::NodeId;

use crate::crdt_workload::{CrdtCall, CrdtOp, CrdtResult, CrdtValues, FinalReads};
use crate::history::{ReadWindow, RecordedRun};
use crate::requests::Receipt;

/// One read of a CRDT key to check, together with all operations on that key.
pub(crate) struct ReadCheck<'e, E, T> {
    pub(crate) read: &'e T,
    pub(crate) span: ReadWindow<'e>,
    /// All operations on the key.
    pub(crate) calls: Vec<&'e CrdtCall<E>>,
    /// The values covered by the causal context that the reader sent.
    seen: Option<&'e CrdtValues>,
}

/// Checks the final reads, and every read during the run for which `extract` returns a result.
pub(crate) fn check_reads<'e, E: CrdtOp, T>(
    run: &'e RecordedRun,
    calls: &'e [CrdtCall<E>],
    final_reads: &'e FinalReads<T>,
    extract: impl Fn(&'e CrdtResult) -> Option<(&'e T, &'e Receipt)>,
    check_read: impl Fn(&ReadCheck<'e, E, T>) -> Vec<String>,
) -> Vec<String> {
    let calls_for_key = |key| calls.iter().filter(|call| call.key == key).collect();
    let mut violations = Vec::new();
    for (key, read) in final_reads {
        let span = ReadWindow::final_read(run);
        let calls = calls_for_key(*key);
        let problems = match read {
            Err(reason) => vec![format!("read at ALL failed: {reason}")],
            Ok(read) => check_read(&ReadCheck { read, span, calls, seen: None }),
        };
        violations.extend(
            problems.into_iter().map(|problem| format!("{}-{key}, final read: {problem}", E::KEY)),
        );
    }
    for call in calls {
        let Some((read, receipt)) = extract(&call.result) else { continue };
        let key = call.key;
        let started_at = call.invoked;
        let completed_at = call.completed;
        let span =
            ReadWindow { run, started: started_at, ended: completed_at, receipt: Some(receipt) };
        let problems = check_read(&ReadCheck {
            read,
            span,
            calls: calls_for_key(key),
            seen: call.seen.as_ref(),
        });
        violations.extend(
            problems
                .into_iter()
                .map(|problem| format!("{}-{key}, read at {started_at}: {problem}", E::KEY)),
        );
    }
    violations
}

/// An operation that may add a value to a key, alongside other values, or remove values from it.
pub(crate) trait MultiValueOp: CrdtOp {
    /// Returns the value that the operation adds, if any.
    fn added_value(&self) -> Option<&str>;

    /// Returns whether the operation `change`, if it took effect, must have removed the value that
    /// `put` added. `span` describes the read that is being checked.
    fn must_remove(change: &CrdtCall<Self>, put: &CrdtCall<Self>, span: ReadWindow<'_>) -> bool;

    /// Returns whether the operation `change` may have removed `value`. `since` is the position in
    /// the history from which the value may exist.
    fn may_remove(change: &CrdtCall<Self>, value: &str, since: u64) -> bool;
}

/// Checks that a read returns exactly the values that were added and not removed. Returns the
/// violations.
pub(crate) fn check_read_returns_live_values<E: MultiValueOp>(
    check: &ReadCheck<'_, E, CrdtValues>,
) -> Vec<String> {
    let mut violations = Vec::new();
    // Check that every returned value was written. Also check that it was not removed by an
    // operation that this read is guaranteed to observe.
    for value in check.read {
        let put = check
            .find_adding_call(value)
            .filter(|call| call.may_have_applied() && call.invoked < check.span.ended);
        let Some(put) = put else {
            violations.push(format!("{value} was returned but never written"));
            continue;
        };
        let removed = |call: &&&CrdtCall<E>| {
            E::must_remove(call, put, check.span) && call.must_be_observed(check.span)
        };
        if let Some(CrdtCall { op, invoked, .. }) = check.calls.iter().find(removed) {
            violations
                .push(format!("{value} was returned but had been removed by {op:?} at {invoked}"));
        }
    }
    // If this read is guaranteed to observe a write, check that it returned the written value,
    // unless another operation may have removed that value.
    for call in check.calls.iter().filter(|it| it.must_be_observed(check.span)) {
        let lost = call.op.added_value().filter(|value| check.is_lost(value));
        violations.extend(lost.map(|value| format!("{value} was acknowledged but is missing")));
    }
    let lost = check.seen.into_iter().flatten().filter(|value| check.is_lost(value));
    violations.extend(lost.map(|value| format!("{value} was read before but is missing")));
    violations
}

impl<'e, E: MultiValueOp> ReadCheck<'e, E, CrdtValues> {
    /// Returns the operation that added `value`. Values are unique, so there is at most one.
    fn find_adding_call(&self, value: &str) -> Option<&'e CrdtCall<E>> {
        self.calls.iter().copied().find(|call| call.op.added_value() == Some(value))
    }

    /// Returns whether `value` is missing although no operation can have removed it.
    fn is_lost(&self, value: &str) -> bool {
        let since = self.find_adding_call(value).map_or(0, |call| call.invoked);
        let may_exist =
            |call: &&&CrdtCall<E>| call.may_have_applied() && call.invoked < self.span.ended;
        let mut changes = self.calls.iter().filter(may_exist);
        !self.read.contains(value) && !changes.any(|call| E::may_remove(call, value, since))
    }
}

/// Returns the response metadata of a write that two of three replicas acknowledged, for checker
/// tests.
pub(crate) fn two_of_three_write_receipt() -> Receipt {
    let acknowledged = vec![NodeId(1), NodeId(2)].into();
    Receipt { required: 2, replicas: 3, acknowledged, ..Receipt::default() }
}

/// Parses whitespace-separated values, for checker tests.
pub(crate) fn parse_values(text: &str) -> CrdtValues {
    text.split_whitespace().map(str::to_owned).collect()
}
