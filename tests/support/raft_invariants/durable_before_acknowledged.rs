//! A vote, vote request or acknowledgment is sent only after the state that it promises is durable
//! (Ongaro 2014, section 3.8). Only a leader may send entries that it has not yet written to its
//! own disk (section 10.2.1).

use coterie_core::raft::message::{AppendOutcome, Body, Message};
use coterie_core::types::{LogIndex, ReplicaId};

use super::{Invariant, StepEvent, StepView, ensure};

/// Checks that a replica sends a Raft vote, vote request or append acknowledgment only after it has
/// written the corresponding vote or entries to disk.
#[derive(Default)]
pub(super) struct DurableBeforeAcknowledged;

impl Invariant for DurableBeforeAcknowledged {
    fn check(&mut self, view: StepView<'_>) -> Result<(), String> {
        for event in view.events {
            let StepEvent::Sent(message) = event else { continue };
            match &message.body {
                Body::VoteReply { pre_vote: false, granted: true } => {
                    check_vote_is_durable(view, message, message.to)?;
                }
                Body::Vote(vote) if !vote.pre_vote => {
                    check_vote_is_durable(view, message, view.id())?
                }
                Body::AppendReply(reply) => {
                    if let AppendOutcome::Matches(index) = reply.outcome {
                        check_acknowledged_entries_are_durable(view, message, index)?;
                    }
                }
                _ => {}
            }
        }
        Ok(())
    }
}

fn check_vote_is_durable(
    view: StepView<'_>,
    message: &Message,
    candidate: ReplicaId,
) -> Result<(), String> {
    let durable = view.replicas.vote(view.id(), message.term);
    ensure(durable == Some(candidate), || {
        format!("{message:?} was sent while the durable vote is for {durable:?}")
    })
}

/// Checks a follower's acknowledgment of the entries up to `index`. Its durable log must reach
/// `index`, and the entry there must have the same term as in the leader's log, if that term is
/// known.
fn check_acknowledged_entries_are_durable(
    view: StepView<'_>,
    message: &Message,
    index: LogIndex,
) -> Result<(), String> {
    let id = view.id();
    let replicas = view.replicas;
    let last = replicas.last_position(id);
    ensure(index <= last.index, || {
        format!("{message:?} was sent while the durable log ends at {last:?}")
    })?;
    let leader_term = replicas.leader_term_at(message.to, message.term, index);
    let current = replicas.hard_state(id).term <= message.term;
    let durable_term = replicas.term_at(id, index).filter(|_| current);
    ensure(leader_term.is_none() || durable_term.is_none() || leader_term == durable_term, || {
        format!(
            "{message:?} was sent while the durable entry has term {durable_term:?}, not {leader_term:?}"
        )
    })
}
