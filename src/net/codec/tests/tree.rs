//! Proptest strategies and decoding tests for the Merkle tree messages of anti-entropy repair.

use coterie_core::message::{TreeQuery, TreeReply, TreeRequest, TreeResult, VersionPage};

use super::*;

pub(super) fn merkle_tree_request_strategy() -> impl Strategy<Value = Message> {
    let query = prop_oneof![
        Just(TreeQuery::Root),
        Just(TreeQuery::Branches),
        prop::collection::vec(any::<u8>(), 0..9).prop_map(TreeQuery::Buckets),
        (prop::collection::vec(any::<u16>(), 0..9), prop::option::of(bytes_strategy()))
            .prop_map(|(buckets, after)| TreeQuery::Rows { buckets, after: after.map(Key) }),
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
    let rows = prop::collection::vec((bytes_strategy().prop_map(Key), version_strategy()), 0..5);
    let list = (rows, prop::option::of(bytes_strategy().prop_map(Key)))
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
    let request_error = |request| {
        decode_error_for_frame(wire::Frame { tree_requests: vec![request], ..Default::default() })
    };
    let reply_error = |reply| {
        decode_error_for_frame(wire::Frame { tree_replies: vec![reply], ..Default::default() })
    };
    assert_eq!(request_error(wire::TreeRequest::default()), "TreeRequest.query is missing");
    let bad_partition = wire::TreeRequest { partition: 70_000, ..Default::default() };
    assert_eq!(request_error(bad_partition), "TreeRequest.partition has unknown value 70000");
    let buckets = wire::TreeBuckets { branches: vec![300] };
    let query = Some(wire::tree_request::Query::Buckets(buckets));
    let bad_branch = wire::TreeRequest { query, ..Default::default() };
    assert_eq!(request_error(bad_branch), "TreeBuckets.branches has unknown value 300");
    assert_eq!(reply_error(wire::TreeReply::default()), "TreeReply.result is missing");
    let list = wire::TreeRowList { timestamps: vec![1], ..Default::default() };
    let result = Some(wire::tree_reply::Result::Rows(list));
    let uneven = wire::TreeReply { result, ..Default::default() };
    assert_eq!(reply_error(uneven), "TreeRowList.timestamps has 1 values, TreeRowList.keys has 0");
}
