//! Tests of malformed Raft messages.

use super::*;

const GROUP_TAG: u8 = 15;
const FORWARD_TAG: u8 = 17;
const FORWARD_REPLY_TAG: u8 = 18;
const SNAPSHOT_TAG: u8 = 19;
const SNAPSHOT_REPLY_TAG: u8 = 20;

/// Returns the error for a Raft message with a valid envelope and the encoded `body`.
fn decode_error_for_body(body: &[u8]) -> String {
    decode_error(&[&[GROUP_TAG, 0, 1, 2, 1], body])
}

/// Returns the error for an append of one encoded entry to an empty log.
fn decode_error_for_entry(entry: &[u8]) -> String {
    decode_error_for_body(&[&[0, 0, 0, 1], entry].concat())
}

#[test]
fn raft_entry_without_index_term_or_payload_is_rejected() {
    assert_eq!(decode_error_for_entry(&[0, 1]), "Entry.payload is missing");
    assert_eq!(decode_error_for_entry(&[0, 1, 3]), "Entry.payload has unknown value 3");
    assert_eq!(decode_error_for_entry(&varint(u64::MAX)), "Entry.index must not be 0");
    assert_eq!(decode_error_for_entry(&[0, 0]), "Entry.term must not be 0");
}

#[test]
fn incomplete_raft_message_is_rejected() {
    assert_eq!(decode_error_for_body(&[]), "RaftMessage.body is missing");
    assert_eq!(decode_error_for_body(&[9]), "RaftMessage.body has unknown value 9");
    assert_eq!(decode_error_for_body(&[0]), "LogPosition.index is missing");
    assert_eq!(decode_error_for_body(&[1, 1]), "AppendReply.outcome is missing");
    assert_eq!(decode_error_for_body(&[2, 1, 1]), "Heartbeat.fresh_commit is missing");
    assert_eq!(
        decode_error(&[&[GROUP_TAG], &varint(65_535)]),
        "GroupMessage.group has unknown value 65535"
    );
}

/// Returns the error for a membership that names the nodes of `replicas`, and whose voters,
/// outgoing voters and learners are `roles`.
fn decode_error_for_membership(replicas: &[u8], roles: [&[u8]; 3]) -> String {
    let mut entry = vec![0, 1, 2, replicas.len() as u8];
    for replica in replicas {
        entry.push(*replica);
        entry.extend(ID);
    }
    for role in roles {
        entry.push(role.len() as u8);
        entry.extend(role);
    }
    decode_error_for_entry(&entry)
}

#[test]
fn membership_must_map_each_replica_to_exactly_one_node() {
    assert_eq!(
        decode_error_for_membership(&[1, 1], [&[1], &[], &[]]),
        "Membership.nodes contains a duplicate"
    );
    assert_eq!(
        decode_error_for_membership(&[1, 2], [&[1, 1], &[], &[]]),
        "Membership.voters contains a duplicate"
    );
    for (index, role) in ["voters", "outgoing", "learners"].into_iter().enumerate() {
        let mut roles: [&[u8]; 3] = [&[1], &[], &[2]];
        roles[index] = &[4];
        assert_eq!(
            decode_error_for_membership(&[1, 2], roles),
            format!("Membership.{role} contains a replica without a node")
        );
    }
}

#[test]
fn forward_message_without_a_valid_request_is_rejected() {
    let error = |operation: &[u8]| decode_error(&[&[FORWARD_TAG], &ID, &[0, 1], operation]);
    assert_eq!(error(&[]), "Forward.operation is missing");
    assert_eq!(error(&[1, 0, 1, b'k']), "GroupRequest.consistency is missing");
    assert_eq!(error(&[1, 0, 1, b'k', 9]), "GroupRequest.consistency has unknown value 9");
}

#[test]
fn forward_reply_requires_a_valid_outcome() {
    let error = |outcome: &[u8]| decode_error(&[&[FORWARD_REPLY_TAG], &ID, outcome]);
    assert_eq!(error(&[]), "ForwardReply.outcome is missing");
    assert_eq!(error(&[1, 0]), "ForwardReply.outcome has unknown value 0");
    assert_eq!(error(&[1, 99]), "ForwardReply.outcome has unknown value 99");
    assert_eq!(error(&[0, 1, 1]), "Version.timestamp is missing");
}

#[test]
fn incomplete_snapshot_message_is_rejected() {
    let error = |rest: &[u8]| decode_error(&[&[SNAPSHOT_TAG, 0, 1, 2, 3, 0, 0], rest]);
    let last_without_start = [0, 0, 0, 1];
    assert_eq!(error(&last_without_start), "SnapshotChunk.start is missing");
    let row_without_version = [0, 1, 0, 1, b'k'];
    assert_eq!(error(&row_without_version), "Version.timestamp is missing");
    let start_without_membership = [1, 1, 1];
    assert_eq!(error(&start_without_membership), "Membership.nodes is missing");
    assert_eq!(
        decode_error(&[&[SNAPSHOT_REPLY_TAG, 0, 1, 2, 3, 0, 1, 6]]),
        "SnapshotReply.outcome has unknown value 6"
    );
}
