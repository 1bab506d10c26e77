//! Once a follower has acknowledged entries to a leader, the follower keeps them for as long as it
//! stays in that leader's term. This is necessary because the leader counts the acknowledgment when
//! it decides whether the entries are committed (Ongaro 2014, sections 3.5 and 3.6.3).

use std::collections::BTreeMap;

use coterie_core::raft::entry::LogPosition;
use coterie_core::raft::message::{AppendOutcome, Body};
use coterie_core::types::{ReplicaId, Term};

use super::{Invariant, StepEvent, StepView, ensure};

/// Checks that a Raft follower never acknowledges an entry and then drops it within the same term.
/// Stores each replica's last acknowledged entry and the term of the acknowledgment.
#[derive(Default)]
pub(super) struct AcknowledgedIsKept {
    acknowledged: BTreeMap<ReplicaId, (Term, LogPosition)>,
}

impl Invariant for AcknowledgedIsKept {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        let id = view.id();
        let core = view.core;
        let log = view.core.log();
        if let Some((term, position)) =
            self.acknowledged.get(&id).filter(|(term, _)| *term == core.term())
        {
            ensure(
                position.index <= log.start_position().index || log.contains_position(*position),
                || {
                    format!(
                        "{id} acknowledged {position:?} in term {term} and dropped it in that term"
                    )
                },
            )?;
        }
        for event in view.events {
            let StepEvent::Sent(message) = event else { continue };
            let Body::AppendReply(reply) = &message.body else { continue };
            let AppendOutcome::Matches(index) = reply.outcome else { continue };
            let current = message.term == core.term();
            if let Some(term) = log.term_at(index).filter(|_| current) {
                let position = LogPosition { index, term };
                let last = self.acknowledged.entry(id).or_insert((message.term, position));
                *last = (*last).max((message.term, position));
            }
        }
        Ok(())
    }
}
