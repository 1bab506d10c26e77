//! A leader commits an entry by counting replicas only if the entry is from the leader's own term.
//! Entries from earlier terms are committed indirectly, when a later entry from the leader's term
//! is committed (Ongaro 2014, section 3.6.2).

use std::collections::BTreeMap;

use coterie_core::types::{LogIndex, ReplicaId, Term};

use super::{Invariant, StepView, ensure};

/// Checks that a Raft leader advances its commit index only to entries of its own term. Stores the
/// last commit index of each replica in each term. A new leader's initial commit index is not
/// checked, because the replica learned that index while it was a follower.
#[derive(Default)]
pub(super) struct CommitsOnlyItsOwnTerm {
    commits: BTreeMap<(ReplicaId, u64, Term), LogIndex>,
}

impl Invariant for CommitsOnlyItsOwnTerm {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let (id, boot) = view.process_id();
        let core = view.core;
        let term = core.term();
        let commit = core.commit_index();
        let key = (id, boot, term);
        if !core.is_leader() {
            // Record the commit index of a replica that is not the leader. If it is elected in this
            // term, only advances beyond this index are checked.
            self.commits.insert(key, commit);
            return Ok(());
        }
        let Some(before) = self.commits.insert(key, commit) else { return Ok(()) };
        let entry_term = core.log().term_at(commit);
        ensure(commit == before || entry_term == Some(term), || {
            format!("{id} committed {commit} of term {entry_term:?} as leader of term {term}")
        })
    }
}
