//! Tests of adding, updating and removing members.

use crate::cluster::access::{AccessCommand, JoinTokenRecord};
use crate::cluster::membership::Member;
use crate::cluster::system::fixtures::{
    ClusterFixture, create_strong_keyspace_command, drop_keyspace_command, member_in_zone,
    node_id_set, register_node_command, remove_node_command,
};
use crate::cluster::system::{SystemCommand, SystemReply};
use crate::types::{Epoch, Incarnation, NodeId, ReplicaId, Sha256};

/// Removing a node is forced, whereas retiring it is the last step of a graceful leave. A retired
/// node's own join tokens are the ones that it created.
#[test]
fn removing_a_node_revokes_all_join_tokens_but_retiring_revokes_only_its_own() {
    let joiner = |creator: u64| 10 + creator;
    let hash = |creator: u64| Sha256([creator as u8; 32]);
    let add_token = |creator: u64| {
        let hash = hash(creator);
        let creator = format!("node {}", NodeId(creator));
        let record = JoinTokenRecord {
            created_ms: 0,
            expires_ms: Some(9),
            max_nodes: 1,
            used_by: Default::default(),
            creator,
        };
        SystemCommand::Access(AccessCommand::AddJoinToken { hash, record })
    };
    let redeem = |creator: u64| {
        let hash = hash(creator);
        let node = NodeId(joiner(creator));
        let key = Sha256([7; 32]);
        SystemCommand::Access(AccessCommand::RedeemJoinToken { hash, node, now_ms: 0, key })
    };
    // Each case lists the command that takes node 2 out of the cluster, and the nodes whose join
    // tokens should remain valid afterward.
    let cases: [(SystemCommand, &[u64]); 2] =
        [(remove_node_command(2), &[]), (SystemCommand::Retire { node: NodeId(2) }, &[1])];
    for (command, expected) in cases {
        let mut cluster = ClusterFixture::with_nodes(3);
        let leave = node_id_set([2]);
        let (join, replace, expected_epoch) = Default::default();
        cluster.apply(SystemCommand::ChangeRing { join, leave, replace, expected_epoch }).unwrap();
        cluster.complete_all_moves();
        for creator in [1, 2] {
            cluster.apply(add_token(creator)).unwrap();
            cluster.apply(redeem(creator)).unwrap();
        }
        cluster.apply(command).unwrap();
        let has_token =
            |creator: &u64| cluster.state.access().join_token(&hash(*creator)).is_some();
        let remaining: Vec<u64> = [1, 2].into_iter().filter(has_token).collect();
        assert_eq!(remaining, expected);
        // The new nodes have already redeemed their tokens. They now try to register, as if through
        // a member that has not applied the revocation yet. A node may succeed only if its token is
        // still valid.
        let joins = |creator: &u64| {
            cluster.apply(register_node_command(joiner(*creator), 1, |_| ())).is_ok()
        };
        let joined: Vec<u64> = [1, 2].into_iter().filter(joins).collect();
        assert_eq!(joined, expected);
    }
}

#[test]
fn joining_node_increments_ring_epoch() {
    let mut cluster = ClusterFixture::with_nodes(1);
    let command = register_node_command(2, 1, |_| {});
    let reply = SystemReply::MemberRegistered { system_replica: ReplicaId(2), epoch: Epoch(2) };
    assert_eq!(cluster.apply(command.clone()), Ok(reply.clone()));
    // A retry changes nothing.
    let before = cluster.state.clone();
    assert_eq!(cluster.apply(command), Ok(reply));
    assert_eq!(cluster.state, before);
    assert_eq!(cluster.state.target_ring_of("default").members().len(), 2);
    assert_eq!(cluster.state.epoch(), Epoch(2));
}

/// A test case for a change of member metadata. It holds the case's name, the change, the expected
/// epoch afterward, and whether the member's replicas should get new IDs.
type MetadataChangeCase = (&'static str, fn(&mut Member), Epoch, bool);

#[test]
fn only_ring_and_incarnation_changes_increment_epoch() {
    let changes: [MetadataChangeCase; 5] = [
        ("name", |member| member.name = "other".to_owned(), Epoch(3), false),
        ("address", |member| member.client_address.set_port(1), Epoch(3), false),
        ("zone", |member| member.zone = "b".to_owned(), Epoch(4), false),
        ("vnodes", |member| member.vnodes = 16, Epoch(4), false),
        ("incarnation", |member| member.incarnation = Incarnation(8), Epoch(4), true),
    ];
    for (case, change, epoch, renewed) in changes {
        let mut cluster = ClusterFixture::with_nodes(3);
        cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
        let before = cluster.state.clone();
        cluster.apply(register_node_command(2, 2, change)).unwrap();
        let after = &cluster.state;
        assert_eq!(after.epoch(), epoch, "{case}");
        let replica = |state: &crate::cluster::system::SystemState| {
            state.members()[&NodeId(2)].system_replica
        };
        assert_eq!(replica(&before) != replica(after), renewed, "{case}");
        for (group, placement) in after.groups() {
            let previous = &before.groups()[group];
            assert_eq!(placement.nodes(), previous.nodes(), "{case}");
            assert_eq!(placement.initial_replicas, previous.initial_replicas, "{case}");
            let old = previous.replica_on(NodeId(2));
            let new = placement.replica_on(NodeId(2));
            assert_eq!(old != new, renewed, "{case}");
            assert_eq!(placement.replica_on(NodeId(1)), previous.replica_on(NodeId(1)), "{case}");
            let generation = if renewed { cluster.index.0 } else { previous.generation };
            assert_eq!(placement.generation, generation, "{case}");
        }
    }
}

#[test]
fn stale_member_metadata_is_rejected() {
    let mut cluster = ClusterFixture::with_nodes(2);
    cluster.apply(register_node_command(2, 5, |_| {})).unwrap();
    let error = cluster.expect_rejected(register_node_command(2, 4, |_| {}));
    assert!(error.contains("node 0000000000000002: revision 4"), "{error}");
    assert!(error.contains("current revision 5"), "{error}");
    let error = cluster.expect_rejected(register_node_command(2, 5, |member| member.vnodes = 9));
    assert!(error.contains("revision 5 must be higher"), "{error}");
}

/// A test case: part of the expected error, and a change that makes the metadata invalid.
type InvalidMetadataCase = (&'static str, fn(&mut Member));

#[test]
fn invalid_member_metadata_is_rejected() {
    let cases: [InvalidMetadataCase; 7] = [
        ("invalid name (empty)", |member| member.name.clear()),
        ("invalid name (\"a b\"): must be at most 64", |member| member.name = "a b".to_owned()),
        ("invalid region (\"eu=1\")", |member| member.region = "eu=1".to_owned()),
        ("invalid zone (\"a,b\")", |member| member.zone = "a,b".to_owned()),
        ("without spaces or commas", |member| member.zone = "x".repeat(65)),
        ("invalid vnodes (0): must be between 1 and 16384", |member| member.vnodes = 0),
        ("invalid vnodes (16385)", |member| member.vnodes = 16385),
    ];
    for (expected, change) in cases {
        let error =
            ClusterFixture::with_nodes(1).expect_rejected(register_node_command(2, 1, change));
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn removed_node_cannot_rejoin() {
    let mut cluster = ClusterFixture::with_nodes(3);
    let reply = Ok(SystemReply::Removed { epoch: Epoch(4) });
    assert_eq!(cluster.apply(remove_node_command(2)), reply);
    assert_eq!(cluster.apply(remove_node_command(2)), reply, "a retry succeeds");
    assert_eq!(*cluster.state.removed_nodes(), node_id_set([2]));
    assert!(!cluster.state.target_ring_of("default").contains(NodeId(2)));
    let reincarnated = Member { revision: 9, incarnation: Incarnation(9), ..member_in_zone("") };
    let again =
        SystemCommand::RegisterMember { node: NodeId(2), member: reincarnated, auto_join: true };
    let error = cluster.expect_rejected(again);
    assert!(error.starts_with("node 0000000000000002 was removed"), "{error}");
}

#[test]
fn unsafe_member_removals_are_rejected() {
    let mut cluster = ClusterFixture::with_nodes(2);
    let unknown = cluster.expect_rejected(remove_node_command(7));
    assert_eq!(unknown, "node 0000000000000007 is not a member of this cluster");
    let expected_epoch = Some(Epoch(1));
    let remove = |expected_epoch| SystemCommand::Remove {
        node: NodeId(2),
        expected_epoch,
        abandon_shards: false,
    };
    let stale = cluster.expect_rejected(remove(expected_epoch));
    assert!(stale.contains("expected epoch 1, found 2"), "{stale}");
    cluster.apply(create_strong_keyspace_command("orders", 1)).unwrap();
    let sole = cluster.expect_rejected(remove_node_command(2));
    assert!(sole.contains("holds the only replica of shard orders/"), "{sole}");
    cluster.apply(drop_keyspace_command("orders")).unwrap();
    let expected_epoch = Some(Epoch(2));
    cluster.apply(remove(expected_epoch)).unwrap();
    let last = cluster.expect_rejected(remove_node_command(1));
    assert!(last.contains("is the last member"), "{last}");
}
