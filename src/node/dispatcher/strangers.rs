//! Messages of strangers: of nodes that are no members, as far as this node has heard, or that have
//! not shown a key which the cluster has recorded for them.
//!
//! A join token brings a certificate, and that a connection. So it is here that a node which never
//! becomes a member is told nothing.
//!
//! * A stranger may ask to become a member, and may answer what it was asked.
//! * This node may hear late of a new member. Until then it refuses as a node does that does not
//!   serve yet, and the other one asks again, or elsewhere.
//! * A node that was away may not know who leads the system group by now. So while it hears no
//!   member lead that group, it asks the members that it knows who else is one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, RwLock};

use crate::protocol::message::{Ask, Forward, GroupMessage, Message};
use crate::protocol::raft::message::Body;
use crate::protocol::system::{SystemCommand, SystemRequest, SystemState};
use crate::types::{GroupId, Moment, NodeId};

/// How long nobody may be heard to lead the system group: longer than an election takes.
const SILENCE_MAX: Duration = Duration::from_secs(3);

/// How often the log says at most that a stranger was refused.
const SAID_INTERVAL: Duration = Duration::from_secs(10);

/// When a message is taken from a stranger.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Taken {
    Always,
    /// If the cluster has recorded the key that the stranger shows: it was let in by a join token.
    IfEnrolled,
    Never,
}

/// Judges a stranger's message.
pub(super) fn when_taken(stranger: NodeId, message: &Message) -> Taken {
    match message {
        Message::Forward(Forward {
            group: GroupId::SYSTEM, ask: Ask::Propose(command), ..
        }) if describes(stranger, command) => Taken::IfEnrolled,
        message if message.answers().is_some() => Taken::Always,
        _ => Taken::Never,
    }
}

/// Whether a command of the system group makes this very node a member.
fn describes(stranger: NodeId, command: &[u8]) -> bool {
    let command = SystemRequest::decode(command).map(|request| request.command);
    matches!(command, Ok(SystemCommand::Describe { node, .. }) if node == stranger)
}

/// Whether a message shows that its sender leads the system group.
pub(super) fn shows_leader(message: &Message) -> bool {
    let Message::Group(GroupMessage { group: GroupId::SYSTEM, message }) = message else {
        return false;
    };
    matches!(message.body, Body::Append(_) | Body::Heartbeat(_))
}

/// Tells strangers from members.
pub(crate) struct Strangers {
    /// When a member was last known to lead the system group, in microseconds.
    led_at: AtomicU64,
    /// When the log last said that a stranger was refused.
    said_at: Mutex<Option<Moment>>,
    /// The system group's state, as a member has told it while this node heard no leader.
    learned: RwLock<Option<Arc<SystemState>>>,
}

impl Strangers {
    /// A node that starts has a while to hear members.
    pub(crate) fn new(now: Moment) -> Strangers {
        let led_at = AtomicU64::new(now.0);
        Strangers { led_at, said_at: Mutex::default(), learned: RwLock::default() }
    }

    /// Takes what a member has told, unless another one knew more.
    pub(super) fn learn(&self, told: SystemState) {
        let mut learned = self.learned.write();
        if learned.as_ref().is_none_or(|known| told.has_rights_of(known)) {
            *learned = Some(Arc::new(told));
        }
    }

    /// The newer of this node's own state and the one that it was told.
    pub(crate) fn newest(&self, own: &Arc<SystemState>) -> Arc<SystemState> {
        let learned = self.learned.read().clone();
        learned.filter(|told| !own.has_rights_of(told)).unwrap_or_else(|| Arc::clone(own))
    }

    /// Whether a node is a member by this node's own state, or by the one that it was told.
    pub(super) fn is_member(&self, own: &SystemState, node: NodeId) -> bool {
        let learned = self.learned.read();
        let told = learned.as_deref();
        let is_removed = |state: &SystemState| state.removed().contains(&node);
        let is_listed = |state: &SystemState| state.members().contains_key(&node);
        !(is_removed(own) || told.is_some_and(is_removed))
            && (is_listed(own) || told.is_some_and(is_listed))
    }

    pub(super) fn note_leader(&self, now: Moment) {
        self.led_at.store(now.0, Ordering::Relaxed);
    }

    /// Whether no member has been known for long to lead the system group.
    pub(super) fn is_silent(&self, now: Moment) -> bool {
        now.since(Moment(self.led_at.load(Ordering::Relaxed))) > SILENCE_MAX
    }

    /// Has the log say that a stranger was refused, unless it said so a moment ago.
    pub(super) fn tell_refused(&self, stranger: NodeId, now: Moment) {
        let mut said_at = self.said_at.lock();
        if said_at.is_none_or(|said_at| now.since(said_at) >= SAID_INTERVAL) {
            *said_at = Some(now);
            tracing::warn!(node = %stranger, "a node that is no member was refused what it asked");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::access::AccessCommand;
    use crate::protocol::consistency::Consistency;
    use crate::protocol::membership::Member;
    use crate::protocol::message::{Read, RequestId, Stored, Want, WriteReply};
    use crate::protocol::raft::message::{Append, Message as RaftMessage, Vote};
    use crate::types::{Epoch, Incarnation, Key, KeyspaceId, ReplicaId, Term};

    const STRANGER: NodeId = NodeId(7);

    fn asks(group: GroupId, ask: Ask) -> Message {
        let request = RequestId(1);
        let time_left = Duration::from_secs(1);
        Message::Forward(Forward { request, group, time_left, ask, hand_on: false })
    }

    fn proposes(command: SystemCommand) -> Ask {
        Ask::Propose(SystemRequest { request_id: 1, command }.encode().into())
    }

    fn description(node: u64) -> SystemCommand {
        let member = Member {
            incarnation: Incarnation(1),
            revision: 1,
            name: "n".to_owned(),
            zone: String::new(),
            vnodes: 8,
            peer_address: ([127, 0, 0, 1], 7401).into(),
            client_address: ([127, 0, 0, 1], 7400).into(),
        };
        SystemCommand::Describe { node: NodeId(node), member, joins: true }
    }

    fn of_group(group: GroupId, body: Body) -> Message {
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        let term = Term(3);
        Message::Group(GroupMessage { group, message: RaftMessage { from, to, term, body } })
    }

    #[test]
    fn a_stranger_may_join_and_answer_and_is_told_nothing() {
        let keyspace = KeyspaceId::GROUP;
        let key = Key::from("k");
        let read = Read {
            request: RequestId(1),
            keyspace: KeyspaceId::DEFAULT,
            key: key.clone(),
            want: Want::Value,
            epoch: Epoch(u64::MAX),
            time_left: Duration::from_secs(1),
        };
        let answer = WriteReply { request: RequestId(1), outcome: Ok(Stored::default()) };
        let system = GroupId::SYSTEM;
        let other = GroupId(3);
        let state = Ask::Read { keyspace, key, consistency: Consistency::Linearizable };
        let secure = SystemCommand::Access(AccessCommand::Enforce {});
        let order = || Body::TimeoutNow { ordered: false };
        let (previous, commit) = Default::default();
        let forged = || Body::Append(Append { previous, entries: Vec::new(), commit, round: 1 });
        for (message, expected) in [
            (asks(system, proposes(description(7))), Taken::IfEnrolled),
            (asks(system, proposes(description(8))), Taken::Never),
            (asks(other, proposes(description(7))), Taken::Never),
            (asks(system, proposes(secure)), Taken::Never),
            (asks(system, state), Taken::Never),
            (Message::Read(read), Taken::Never),
            (Message::WriteReply(answer), Taken::Always),
            (of_group(system, order()), Taken::Never),
            (of_group(system, forged()), Taken::Never),
            (of_group(other, order()), Taken::Never),
        ] {
            assert_eq!(when_taken(STRANGER, &message), expected, "{message:?}");
        }
    }

    #[test]
    fn a_node_is_cut_off_once_no_leader_was_heard_for_a_while() {
        let strangers = Strangers::new(Moment(0));
        let vote = Vote { last: Default::default(), pre_vote: true, transfer: false };
        let (previous, commit) = Default::default();
        let append = || Body::Append(Append { previous, entries: Vec::new(), commit, round: 1 });
        for (group, body, expected) in [
            (GroupId::SYSTEM, Body::Vote(vote), false),
            (GroupId::SYSTEM, append(), true),
            (GroupId(3), append(), false),
        ] {
            assert_eq!(shows_leader(&of_group(group, body)), expected);
        }
        let then = Moment(0) + SILENCE_MAX;
        assert!(!strangers.is_silent(then) && strangers.is_silent(then + SILENCE_MAX));
        strangers.note_leader(then);
        assert!(!strangers.is_silent(then + SILENCE_MAX));
    }
}
