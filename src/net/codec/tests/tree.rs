//! Proptest strategies and decoding tests for the Merkle tree messages of anti-entropy repair.

use coterie_core::message::{TreeQuery, TreeReply, TreeRequest, TreeResult, VersionPage};

use super::*;

pub(super) fn merkle_tree_request_strategy() -> impl Strategy<Value = Message> {
    let query = prop_oneof![
        Just(TreeQuery::Root),
        Just(TreeQuery::Branches),
        prop::collection::vec(any::<u8>(), 0..9).prop_map(TreeQuery::Buckets),
        (prop::collection::vec(any::<u16>(), 0..9), prop::option::of(bytes_strategy()))
            .prop_map(|(buckets, after)| TreeQuery::Rows { buckets, after: after.map(Key::from) }),
    ];
    (any::<(u64, u32, u16)>(), query).prop_map(|((request, keyspace, partition), query)| {
        Message::TreeRequest(TreeRequest {
            request: RequestId(request),
            keyspace: KeyspaceId(keyspace),
            partition: PartitionId(partition),
            epoch: Epoch(request ^ 1),
            query,
        })
    })
}

pub(super) fn merkle_tree_reply_strategy() -> impl Strategy<Value = Message> {
    let rows =
        prop::collection::vec((bytes_strategy().prop_map(Key::from), row_version_strategy()), 0..5);
    let list = (rows, prop::option::of(bytes_strategy().prop_map(Key::from)))
        .prop_map(|(rows, reached)| TreeResult::Rows(VersionPage { rows, reached }));
    let hashes = prop::collection::vec(any::<u64>(), 0..40).prop_map(TreeResult::Hashes);
    let result = prop_oneof![hashes, list];
    let outcome = prop_oneof![3 => result.prop_map(Ok), 1 => rejection_strategy().prop_map(Err)];
    (any::<(u64, bool)>(), outcome).prop_map(|((request, complete), outcome)| {
        Message::TreeReply(TreeReply {
            request: RequestId(request),
            outcome,
            complete,
            fence: Timestamp(request),
        })
    })
}

#[test]
fn error_for_malformed_merkle_tree_message_includes_the_field_name() {
    let request_error = |rest: &[u8]| decode_error(&[&[11], &ID, &[0], rest]);
    assert_eq!(request_error(&[0, 1]), "TreeRequest.query is missing");
    assert_eq!(request_error(&varint(70_000)), "TreeRequest.partition has unknown value 70000");
    let bad_branch = [vec![0, 1, 2, 1], varint(300)].concat();
    assert_eq!(request_error(&bad_branch), "TreeQuery.branches has unknown value 300");
    let reply_error = |outcome: &[u8]| decode_error(&[&[12], &ID, outcome]);
    assert_eq!(reply_error(&[0]), "TreeReply.outcome is missing");
    assert_eq!(reply_error(&[0, 1, 1]), "VersionPage.rows is missing");
}
