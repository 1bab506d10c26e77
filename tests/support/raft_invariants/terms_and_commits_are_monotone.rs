//! The term never decreases, even across a crash, and a vote never changes within its term. The
//! commit index never decreases while a process runs (Ongaro 2014, figure 3.1).

use std::collections::BTreeMap;

use coterie_core::raft::entry::HardState;
use coterie_core::types::{LogIndex, ReplicaId, Term};

use super::{Invariant, StepView, ensure};

/// Checks that Raft terms and commit indexes never decrease, and that votes never change within a
/// term.
///
/// It stores each replica's last durable state. It also stores the last in-memory term and commit
/// index, separately for every restart of the replica.
#[derive(Default)]
pub(super) struct TermsAndCommitsAreMonotone {
    disks: BTreeMap<ReplicaId, HardState>,
    processes: BTreeMap<(ReplicaId, u64), (Term, LogIndex)>,
}

impl Invariant for TermsAndCommitsAreMonotone {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let id = view.id();
        let durable = view.replicas.hard_state(view.id());
        let before = self.disks.insert(id, durable).unwrap_or_default();
        ensure(durable.term >= before.term, || {
            format!("the durable term of {id} decreased: {durable:?} after {before:?}")
        })?;
        let is_same_vote = durable.voted_for == before.voted_for || before.voted_for.is_none();
        ensure(is_same_vote || durable.term > before.term, || {
            format!("{id} changed its vote: {durable:?} after {before:?}")
        })?;
        let now = (view.core.term(), view.core.commit_index());
        let before =
            self.processes.insert(view.process_id(), now).unwrap_or((before.term, LogIndex(0)));
        ensure(now.0 >= before.0 && now.1 >= before.1, || {
            format!("the (term, commit) of {id} decreased: {now:?} after {before:?}")
        })
    }
}
