//! Shared checker logic for CRDT keyspaces. Each read in a run, and a final read of each key, is
//! checked against all operations on that key.

use coterie_core::types::NodeId;

use crate::crdt_workload::{CrdtCall, CrdtOp, CrdtResult, CrdtValues, FinalReads};
use crate::history::{ReadWindow, RecordedRun};
use crate::requests::Receipt;

/// One read of a CRDT key to check, together with all operations on that key.
pub(crate) struct ReadCheck<'e, E> {
    pub(crate) read: &'e CrdtValues,
    pub(crate) span: ReadWindow<'e>,
    /// All operations on the key.
    pub(crate) calls: Vec<&'e CrdtCall<E>>,
    /// The read itself, or `None` for the final read.
    pub(crate) call: Option<&'e CrdtCall<E>>,
}

impl<E> ReadCheck<'_, E> {
    /// Returns the values covered by the causal context that the reader sent.
    pub(crate) fn seen(&self) -> Option<&CrdtValues> {
        self.call?.seen.as_ref()
    }
}

/// Checks the final reads, and every successful read during the run.
pub(crate) fn check_reads<'e, E: CrdtOp>(
    run: &'e RecordedRun,
    calls: &'e [CrdtCall<E>],
    final_reads: &'e FinalReads,
    check_read: impl Fn(&ReadCheck<'e, E>) -> Vec<String>,
) -> Vec<String> {
    let calls_for_key = |key| calls.iter().filter(|call| call.key == key).collect();
    let mut violations = Vec::new();
    for (key, read) in final_reads {
        let span = ReadWindow::final_read(run);
        let calls = calls_for_key(*key);
        let problems = match read {
            Err(reason) => vec![format!("read at ALL failed: {reason}")],
            Ok(read) => check_read(&ReadCheck { read, span, calls, call: None }),
        };
        violations.extend(
            problems.into_iter().map(|problem| format!("{}-{key}, final read: {problem}", E::KEY)),
        );
    }
    for call in calls {
        let CrdtResult::Values(read, receipt) = &call.result else { continue };
        let key = call.key;
        let started_at = call.invoked;
        let completed_at = call.completed;
        let span =
            ReadWindow { run, started: started_at, ended: completed_at, receipt: Some(receipt) };
        let problems =
            check_read(&ReadCheck { read, span, calls: calls_for_key(key), call: Some(call) });
        violations.extend(
            problems
                .into_iter()
                .map(|problem| format!("{}-{key}, read at {started_at}: {problem}", E::KEY)),
        );
    }
    violations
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
