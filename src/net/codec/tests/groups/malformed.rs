//! Tests of malformed Raft messages.

use super::*;

fn decode_error_for_entry(change: impl FnOnce(&mut wire::Entry)) -> String {
    let payload = Some(wire::entry::Payload::Empty(wire::Nothing {}));
    let mut entry = wire::Entry { term_ahead: 1, index_ahead: 0, payload };
    change(&mut entry);
    let previous = Some(wire::LogPosition::default());
    let append = wire::Append { previous, entries: vec![entry], ..Default::default() };
    decode_error_for_body(Some(wire::group_message::Body::Append(append)))
}

fn decode_error_for_body(body: Option<wire::group_message::Body>) -> String {
    let message = wire::GroupMessage { body, ..Default::default() };
    decode_error_for_frame(wire::Frame { group_messages: vec![message], ..Default::default() })
}

#[test]
fn raft_entry_without_index_term_or_payload_is_rejected() {
    assert_eq!(decode_error_for_entry(|entry| entry.payload = None), "Entry.payload is missing");
    assert_eq!(
        decode_error_for_entry(|entry| entry.index_ahead = u64::MAX),
        "Entry.index must not be 0"
    );
    assert_eq!(decode_error_for_entry(|entry| entry.term_ahead = 0), "Entry.term must not be 0");
}

#[test]
fn incomplete_raft_message_is_rejected() {
    use wire::group_message::Body;
    assert_eq!(decode_error_for_body(None), "GroupMessage.body is missing");
    let append = Body::Append(wire::Append::default());
    assert_eq!(decode_error_for_body(Some(append)), "Append.previous is missing");
    let vote = Body::Vote(wire::Vote::default());
    assert_eq!(decode_error_for_body(Some(vote)), "Vote.last is missing");
    let no_outcome = Body::AppendReply(wire::AppendReply::default());
    assert_eq!(decode_error_for_body(Some(no_outcome)), "AppendReply.outcome is missing");
    let outcome = Some(wire::append_reply::Outcome::Rejected(wire::AppendRejection::default()));
    let rejected = Body::AppendReply(wire::AppendReply { round: 1, outcome });
    assert_eq!(decode_error_for_body(Some(rejected)), "AppendRejection.hint is missing");
    let out_of_range = wire::GroupMessage {
        group: 65_536,
        body: Some(Body::TimeoutNow(wire::TimeoutNow::default())),
        ..Default::default()
    };
    let frame = wire::Frame { group_messages: vec![out_of_range], ..Default::default() };
    assert_eq!(decode_error_for_frame(frame), "GroupMessage.group has unknown value 65536");
}

fn decode_error_for_membership(change: impl FnOnce(&mut wire::Membership)) -> String {
    let mut membership = wire::Membership {
        voters: vec![1, 2],
        learners: vec![3],
        replicas: vec![1, 2, 3],
        nodes: vec![11, 12, 13],
        ..Default::default()
    };
    change(&mut membership);
    decode_error_for_entry(|entry| {
        entry.payload = Some(wire::entry::Payload::Membership(membership));
    })
}

#[test]
fn membership_must_map_each_replica_to_exactly_one_node() {
    assert_eq!(
        decode_error_for_membership(|membership| membership.nodes.truncate(2)),
        "Membership.nodes has 2 values, Membership.replicas has 3"
    );
    assert_eq!(
        decode_error_for_membership(|membership| membership.replicas[1] = 1),
        "Membership.replicas contains 1 twice"
    );
    assert_eq!(
        decode_error_for_membership(|membership| membership.voters[1] = 1),
        "Membership.voters contains 1 twice"
    );
    for role in ["voters", "outgoing", "learners"] {
        let text = decode_error_for_membership(|membership| match role {
            "voters" => membership.voters.push(4),
            "outgoing" => membership.outgoing.push(4),
            _ => membership.learners.push(4),
        });
        assert_eq!(text, format!("Membership.replicas does not contain 4 from Membership.{role}"));
    }
}

#[test]
fn heartbeat_batch_with_field_lists_of_unequal_length_is_rejected() {
    let beats = wire::GroupHeartbeats { group: vec![1, 2], ..Default::default() };
    let frame = wire::Frame { group_heartbeats: Some(beats), ..Default::default() };
    assert_eq!(
        decode_error_for_frame(frame),
        "GroupHeartbeats.from has 0 values, GroupHeartbeats.group has 2"
    );
    let replies = wire::GroupHeartbeatReplies { last: vec![1], ..Default::default() };
    let frame = wire::Frame { group_heartbeat_replies: Some(replies), ..Default::default() };
    assert_eq!(
        decode_error_for_frame(frame),
        "GroupHeartbeatReplies.last has 1 values, GroupHeartbeatReplies.group has 0"
    );
}

#[test]
fn forward_message_without_a_valid_request_is_rejected() {
    let frame_with_operation = |operation| wire::Frame {
        forwards: vec![wire::Forward { operation, ..Default::default() }],
        ..Default::default()
    };
    assert_eq!(decode_error_for_frame(frame_with_operation(None)), "Forward.operation is missing");
    let read = |consistency| {
        let read = wire::GroupRead { consistency, ..Default::default() };
        decode_error_for_frame(frame_with_operation(Some(wire::forward::Operation::Read(read))))
    };
    assert_eq!(read(0), "GroupRead.consistency is missing");
    assert_eq!(read(9), "GroupRead.consistency has unknown value 9");
}

#[test]
fn forward_reply_requires_a_valid_outcome() {
    use wire::forward_reply::Outcome;
    let error = |outcome| {
        let reply = wire::ForwardReply { request: 1, outcome };
        decode_error_for_frame(wire::Frame { forward_replies: vec![reply], ..Default::default() })
    };
    assert_eq!(error(None), "ForwardReply.outcome is missing");
    let rejected =
        |rejection| Outcome::Rejected(wire::ForwardRejected { reason: rejection, leader: None });
    assert_eq!(error(Some(rejected(0))), "ForwardRejected.reason is missing");
    assert_eq!(error(Some(rejected(9))), "ForwardRejected.reason has unknown value 9");
    let record = Some(wire::Record::default());
    let read = Outcome::Read(wire::GroupReadReply { record, applied: 1 });
    assert_eq!(error(Some(read)), "Record.version is missing");
}

#[test]
fn incomplete_snapshot_message_is_rejected() {
    let error = |chunk| {
        decode_error_for_frame(wire::Frame { snapshots: vec![chunk], ..Default::default() })
    };
    let last = wire::SnapshotChunk { last: true, ..Default::default() };
    assert_eq!(error(last), "SnapshotChunk.start is missing");
    let rows = vec![wire::SnapshotRow::default()];
    let unversioned = wire::SnapshotChunk { rows, ..Default::default() };
    assert_eq!(error(unversioned), "SnapshotRow.version is missing");
    let start = Some(wire::LogStart::default());
    let no_membership = wire::SnapshotChunk { start, ..Default::default() };
    assert_eq!(error(no_membership), "LogStart.membership is missing");
    let reply = wire::SnapshotReply { rejection: 6, ..Default::default() };
    let frame = wire::Frame { snapshot_replies: vec![reply], ..Default::default() };
    assert_eq!(decode_error_for_frame(frame), "SnapshotReply.rejection has unknown value 6");
}
