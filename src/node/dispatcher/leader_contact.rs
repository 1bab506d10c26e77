//! Detects that this node has lost contact with the leader of the system group.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use coterie_core::message::{GroupMessage, Message};
use coterie_core::raft::message::Body;
use coterie_core::types::{GroupId, Moment};

/// How long this node may go without a message from the leader of the system group before it
/// suspects that its state is outdated. The timeout is longer than a Raft election takes.
const LEADER_TIMEOUT: Duration = Duration::from_secs(3);

/// Tracks whether this node receives messages from a leader of the system group.
#[derive(Default)]
pub(crate) struct LeaderContact {
    /// When the last contact times out, in microseconds on the monotonic clock.
    expires_at: AtomicU64,
}

impl LeaderContact {
    /// Records a contact if `message` can only come from the leader of the system group.
    pub(super) fn on_message(&self, message: &Message, now: Moment) {
        if let Message::Group(GroupMessage { group: GroupId::SYSTEM, message }) = message
            && matches!(message.body, Body::Append(_) | Body::Heartbeat(_))
        {
            self.expires_at.store((now + LEADER_TIMEOUT).0, Ordering::Relaxed);
        }
    }

    pub(super) fn is_recent(&self, now: Moment) -> bool {
        now.0 < self.expires_at.load(Ordering::Relaxed)
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::raft::message::{Append, Message as RaftMessage, Vote};
    use coterie_core::types::{ReplicaId, Term};

    use super::*;

    #[test]
    fn only_messages_of_the_system_leader_count_as_contact_until_the_timeout() {
        let vote = Body::Vote(Vote { last: Default::default(), pre_vote: true, transfer: false });
        let (previous, commit) = Default::default();
        let append = || Body::Append(Append { previous, entries: Vec::new(), commit, round: 1 });
        for (group, body, expected) in [
            (GroupId::SYSTEM, vote, false),
            (GroupId::SYSTEM, append(), true),
            (GroupId::for_test(3), append(), false),
        ] {
            let message = RaftMessage { from: ReplicaId(1), to: ReplicaId(2), term: Term(1), body };
            let contact = LeaderContact::default();
            contact.on_message(&Message::Group(GroupMessage { group, message }), Moment(0));
            assert_eq!(contact.is_recent(Moment(0)), expected);
            assert!(!contact.is_recent(Moment(0) + LEADER_TIMEOUT));
        }
    }
}
