//! A Raft log entry produces the same reply on every replica that applies it, including on replay
//! after a restart.
//!
//! This holds because all replicas apply the same entries in the same order (State Machine Safety,
//! Ongaro 2014, figure 3.2) and the state machine is deterministic.

use std::collections::BTreeMap;

use bytes::Bytes;
use coterie_core::types::{LogIndex, ReplicaId};
use coterie_node::context::observer::AppliedEntry;

pub(crate) const NAME: &str = "replicas_apply_deterministically";

/// Checks that all replicas produce the same reply for each log entry, by comparing each reply with
/// that of the first replica that applied the entry.
#[derive(Default)]
pub(crate) struct ReplicasApplyDeterministically {
    replies: BTreeMap<LogIndex, (ReplicaId, Option<Bytes>)>,
}

impl ReplicasApplyDeterministically {
    /// Returns the invariant's name and a description if `replica` produced a different reply for
    /// this entry than an earlier replica did.
    pub(crate) fn check(
        &mut self,
        replica: ReplicaId,
        observed: &AppliedEntry,
    ) -> Option<(&'static str, String)> {
        let index = observed.entry.index;
        let first = self.replies.entry(index).or_insert_with(|| (replica, observed.reply.clone()));
        (first.1 != observed.reply).then(|| {
            (
                NAME,
                format!("entry {index} returned {first:?}, but {:?} on {replica}", observed.reply),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::raft::entry::{Entry, Payload};
    use coterie_core::types::Term;

    use super::*;

    fn applied_entry(reply: &'static str) -> AppliedEntry {
        let entry = Entry { term: Term(1), index: LogIndex(1), payload: Payload::Empty };
        AppliedEntry { entry, reply: Some(Bytes::from(reply)) }
    }

    #[test]
    fn fails_only_for_different_replies() {
        let mut invariant = ReplicasApplyDeterministically::default();
        assert!(invariant.check(ReplicaId(1), &applied_entry("a")).is_none());
        assert!(invariant.check(ReplicaId(2), &applied_entry("a")).is_none());
        assert!(invariant.check(ReplicaId(3), &applied_entry("b")).is_some());
    }
}
