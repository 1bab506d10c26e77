//! Filters messages from non-members. A sender is a non-member if it is missing from this node's
//! member list, or if it did not present a public key that the cluster has recorded for it.
//!
//! A join token is enough to get a certificate, and therefore a connection. A node could thus
//! connect without ever becoming a member. This filter prevents such a node from accessing data.
//!
//! * A non-member may request to join, and may reply to requests from this node.
//! * This node may learn of a new member late. Until then it rejects that member's requests with a
//!   "not serving" error, and the sender retries or tries another node.
//! * After downtime, this node may not know that the current system group leader is a member, and
//!   would reject the leader's messages. To recover from this, a node that receives nothing from a
//!   leader [fetches the system state](super::state_fetch) from the members that it does know.

use std::time::Duration;

use coterie_core::cluster::system::{SystemCommand, SystemRequest};
use coterie_core::message::{Forward, GroupRequest, Message};
use coterie_core::types::{GroupId, NodeId};

/// Minimum interval between log messages about rejected non-members.
pub(crate) const NON_MEMBER_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// The condition under which a message from a non-member is accepted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum NonMemberAcceptPolicy {
    Always,
    /// Accept the message only if the cluster has recorded the sender's public key, which means
    /// that the sender enrolled with a join token.
    IfEnrolled,
    Never,
}

/// Returns the condition under which `message` is accepted from the non-member `sender`.
pub(super) fn accept_policy_for_message(
    sender: NodeId,
    message: &Message,
) -> NonMemberAcceptPolicy {
    match message {
        Message::Forward(Forward {
            group: GroupId::SYSTEM,
            operation: GroupRequest::Propose(command, _),
            ..
        }) if is_self_registration(sender, command) => NonMemberAcceptPolicy::IfEnrolled,
        // A joining node pings the peer that it registers with if the response is slow.
        Message::Ping(_) => NonMemberAcceptPolicy::IfEnrolled,
        message if message.replied_request_id().is_some() => NonMemberAcceptPolicy::Always,
        _ => NonMemberAcceptPolicy::Never,
    }
}

/// Returns whether `command` is a system group command that registers `sender` itself.
fn is_self_registration(sender: NodeId, command: &[u8]) -> bool {
    let command = SystemRequest::decode(command).map(|request| request.command);
    matches!(command, Ok(SystemCommand::RegisterMember { node, .. }) if node == sender)
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::AccessCommand;
    use coterie_core::cluster::membership::Member;
    use coterie_core::load::shares::UserId;
    use coterie_core::message::{
        GroupMessage, Read, ReadMode, RelayMode, RequestId, WriteAck, WriteReply,
    };
    use coterie_core::raft::message::{Append, Body, Message as RaftMessage};
    use coterie_core::types::consistency::Consistency;
    use coterie_core::types::{Epoch, Incarnation, Key, KeyspaceId, ReplicaId, Term};

    use super::*;

    const NON_MEMBER: NodeId = NodeId(7);

    fn forwarded_request(group: GroupId, operation: GroupRequest) -> Message {
        let request = RequestId(1);
        let time_left = Duration::from_secs(1);
        let relay = RelayMode::Direct;
        Message::Forward(Forward { request, group, time_left, operation, relay, witness: None })
    }

    fn propose_request_for(command: SystemCommand) -> GroupRequest {
        GroupRequest::Propose(
            SystemRequest { request_id: 1, command }.encode().into(),
            UserId::ANONYMOUS,
        )
    }

    fn registration_command(node: u64) -> SystemCommand {
        let member = Member {
            incarnation: Incarnation(1),
            revision: 1,
            name: "n".to_owned(),
            region: String::new(),
            zone: String::new(),
            vnodes: 8,
            peer_address: ([127, 0, 0, 1], 7401).into(),
            client_address: ([127, 0, 0, 1], 7400).into(),
        };
        SystemCommand::RegisterMember { node: NodeId(node), member, auto_join: true }
    }

    fn group_message(group: GroupId, body: Body) -> Message {
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        let term = Term(3);
        Message::Group(GroupMessage { group, message: RaftMessage { from, to, term, body } })
    }

    #[test]
    fn non_member_may_only_join_and_reply() {
        let keyspace = KeyspaceId::GROUP;
        let key = Key::from("k");
        let read = Read {
            request: RequestId(1),
            keyspace: KeyspaceId::DEFAULT,
            key: key.clone(),
            mode: ReadMode::Value,
            epoch: Epoch(u64::MAX),
            floor: Default::default(),
            time_left: Duration::from_secs(1),
        };
        let reply = WriteReply { request: RequestId(1), outcome: Ok(WriteAck::default()) };
        let system = GroupId::SYSTEM;
        let other = GroupId::for_test(3);
        let state = GroupRequest::Read {
            keyspace,
            key,
            consistency: Consistency::Linearizable,
            user: UserId::ANONYMOUS,
        };
        let secure = SystemCommand::Access(AccessCommand::EnableAuth {});
        let timeout_now = || Body::TimeoutNow { manual: false };
        let (previous, commit) = Default::default();
        let forged = || Body::Append(Append { previous, entries: Vec::new(), commit, round: 1 });
        for (message, expected) in [
            (
                forwarded_request(system, propose_request_for(registration_command(7))),
                NonMemberAcceptPolicy::IfEnrolled,
            ),
            (
                forwarded_request(system, propose_request_for(registration_command(8))),
                NonMemberAcceptPolicy::Never,
            ),
            (
                forwarded_request(other, propose_request_for(registration_command(7))),
                NonMemberAcceptPolicy::Never,
            ),
            (forwarded_request(system, propose_request_for(secure)), NonMemberAcceptPolicy::Never),
            (forwarded_request(system, state), NonMemberAcceptPolicy::Never),
            (Message::Read(read), NonMemberAcceptPolicy::Never),
            (Message::WriteReply(reply), NonMemberAcceptPolicy::Always),
            (group_message(system, timeout_now()), NonMemberAcceptPolicy::Never),
            (group_message(system, forged()), NonMemberAcceptPolicy::Never),
            (group_message(other, timeout_now()), NonMemberAcceptPolicy::Never),
        ] {
            assert_eq!(accept_policy_for_message(NON_MEMBER, &message), expected, "{message:?}");
        }
    }
}
