use std::net::SocketAddr;

use super::*;
use crate::types::{ClusterId, Epoch, Incarnation, NodeId, PartitionId, Token};

fn loopback_address(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Returns a member whose fields have distinct values, so that the test fails if the conversion
/// swaps two fields.
fn sample_member() -> status::MemberStatus {
    status::MemberStatus {
        node_id: NodeId(0xa),
        name: "n1".to_owned(),
        state: "up".to_owned(),
        is_self: true,
        connected: false,
        peer_address: loopback_address(1),
        client_address: loopback_address(2),
        zone: "z".to_owned(),
        vnodes: 3,
        partitions: 4,
        hint_bytes: 5,
        load_per_second: 6,
        complete: true,
        agrees: false,
        read_latency_us: 17,
        write_latency_us: 18,
        slow: true,
        ring_state: "leaving",
    }
}

fn expected_proto_member() -> v1::Member {
    v1::Member {
        node_id: "000000000000000a".to_owned(),
        name: "n1".to_owned(),
        state: "up".to_owned(),
        is_self: true,
        connected: false,
        ring_state: "leaving".to_owned(),
        peer_address: "127.0.0.1:1".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
        zone: "z".to_owned(),
        vnodes: 3,
        partitions: 4,
        hint_bytes: 5,
        load_per_second: 6,
        complete: true,
        agrees: false,
        read_latency_us: 17,
        write_latency_us: 18,
        slow: true,
    }
}

fn sample_ring_summary() -> status::RingSummary {
    let digest = "d".to_owned();
    status::RingSummary { epoch: Epoch(7), partitions: 8, vnodes: 9, digest, moving: 3 }
}

fn expected_proto_ring_summary() -> v1::RingSummary {
    v1::RingSummary { epoch: 7, partitions: 8, vnodes: 9, digest: "d".to_owned(), moving: 3 }
}

fn sample_replication_status() -> status::ReplicationStatus {
    status::ReplicationStatus {
        replication_factor: 1,
        read_quorum: 2,
        write_quorum: 3,
        replicas_in_effect: 4,
        read_quorum_in_effect: 5,
        write_quorum_in_effect: 6,
    }
}

fn sample_node_status() -> status::NodeStatus {
    let detail = "9 left".to_owned();
    status::NodeStatus {
        binary_version: "1.2.3",
        cluster_id: Some(ClusterId(0xc)),
        node_id: NodeId(0xa),
        name: "n1".to_owned(),
        incarnation: Incarnation(0xb),
        serving: status::Readiness { ready: false, reason: "joining".to_owned() },
        quorums: Some(status::QuorumAvailability {
            partitions: 8,
            readable: 7,
            writable: 6,
            missing: vec!["n2".to_owned()],
        }),
        members: vec![sample_member()],
        ring: sample_ring_summary(),
        replication: sample_replication_status(),
        concurrent_writes_discarded: 3,
        hot_keys: vec![status::HotKey {
            keyspace: "orders".to_owned(),
            key: "k".to_owned(),
            requests_per_second: 21,
            share_percent: 22,
        }],
        raft: status::RaftStatus {
            groups: 1,
            led: 2,
            leaderless: 3,
            waiting: 4,
            installing: 5,
            system_leader: Some(NodeId(0xa)),
            snapshots_sent: 6,
            snapshots_installed: 7,
        },
        activities: vec![status::ActivityStatus { name: "hinted handoff", state: "busy", detail }],
        warnings: vec!["w".to_owned()],
    }
}

#[test]
fn status_converts_to_proto() {
    let proto = v1::StatusResponse::from(sample_node_status());
    assert_eq!((proto.binary_version.as_str(), proto.name.as_str()), ("1.2.3", "n1"));
    assert_eq!(proto.cluster_id, "000000000000000c");
    assert_eq!(proto.node_id, "000000000000000a");
    assert_eq!(proto.incarnation, "000000000000000b");
    assert_eq!(proto.serving, Some(v1::Serving { ready: false, reason: "joining".to_owned() }));
    assert_eq!(proto.members, [expected_proto_member()]);
    assert_eq!(proto.ring, Some(expected_proto_ring_summary()));
    assert_eq!(proto.warnings, ["w"]);
    let name = "hinted handoff".to_owned();
    let state = "busy".to_owned();
    assert_eq!(proto.activities, [v1::Activity { name, state, detail: "9 left".to_owned() }]);
    let expected = v1::ReplicationStatus {
        replication_factor: 1,
        read_quorum: 2,
        write_quorum: 3,
        replicas_in_effect: 4,
        read_quorum_in_effect: 5,
        write_quorum_in_effect: 6,
    };
    assert_eq!(proto.replication, Some(expected));
    let raft = v1::RaftSummary {
        groups: 1,
        led: 2,
        leaderless: 3,
        waiting: 4,
        installing: 5,
        system_leader: "000000000000000a".to_owned(),
        snapshots_sent: 6,
        snapshots_installed: 7,
    };
    assert_eq!(proto.raft, Some(raft));
    let keyspace = "orders".to_owned();
    let key = "k".to_owned();
    let hot = v1::HotKey { keyspace, key, requests_per_second: 21, share_percent: 22 };
    assert_eq!(proto.hot_keys, [hot]);
    assert_eq!(proto.concurrent_writes_discarded, 3);
    let missing = vec!["n2".to_owned()];
    let quorums = v1::Quorums { partitions: 8, readable: 7, writable: 6, missing };
    assert_eq!(proto.quorums, Some(quorums));
}

#[test]
fn cluster_id_is_empty_before_joining() {
    let status = status::NodeStatus { cluster_id: None, ..sample_node_status() };
    assert_eq!(v1::StatusResponse::from(status).cluster_id, "");
}

#[test]
fn ring_converts_to_proto() {
    let primaries = vec![NodeId(2), NodeId(1)];
    let leader = Some(NodeId(1));
    let partitions = vec![status::PartitionView { partition: PartitionId(255), primaries, leader }];
    let ring = status::RingView {
        summary: sample_ring_summary(),
        members: vec![sample_member()],
        partitions,
    };
    let proto = v1::RingResponse::from(ring);
    assert_eq!(proto.summary, Some(expected_proto_ring_summary()));
    assert_eq!(proto.members, [expected_proto_member()]);
    let primaries = vec!["0000000000000002".to_owned(), "0000000000000001".to_owned()];
    let leader = primaries[1].clone();
    assert_eq!(proto.partitions, [v1::Partition { partition: 255, primaries, leader }]);
}

#[test]
fn owners_convert_to_proto() {
    let owner = status::PreferenceListEntryView {
        node_id: NodeId(0xa),
        name: "n1".to_owned(),
        role: "fallback",
        state: "down".to_owned(),
        client_address: loopback_address(2),
    };
    let proto = v1::OwnersResponse::from(status::KeyOwners {
        key: "k".to_owned(),
        token: Token(u64::MAX),
        partition: PartitionId(7),
        owners: vec![owner],
    });
    let owner = v1::Owner {
        node_id: "000000000000000a".to_owned(),
        name: "n1".to_owned(),
        role: "fallback".to_owned(),
        state: "down".to_owned(),
        client_address: "127.0.0.1:2".to_owned(),
    };
    assert_eq!((proto.key.as_str(), proto.token, proto.partition), ("k", u64::MAX, 7));
    assert_eq!(proto.owners, [owner]);
}

#[test]
fn empty_ring_change_is_rejected() {
    let error = non_empty_ring_change_from_proto(v1::RingChange::default()).unwrap_err();
    assert!(error.to_string().contains("join"), "{error}");
    let non_empty = v1::RingChange { remove: vec!["n".to_owned()], ..Default::default() };
    assert_eq!(non_empty_ring_change_from_proto(non_empty).unwrap().remove, ["n"]);
}
