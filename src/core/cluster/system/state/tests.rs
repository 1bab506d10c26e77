//! Tests of the initial system state, its encoding and its accessors.

use super::*;
use crate::cluster::access::AccessCommand;
use crate::cluster::system::SystemCommand;
use crate::cluster::system::fixtures::{
    ClusterFixture, VERSION, create_strong_keyspace_command, member_in_zone, register_node_command,
    remove_node_command, sample_cluster_settings,
};
use crate::cluster::system::replication::Replication;

/// Returns a state with members, a removed node, a strong keyspace and Raft groups.
fn populated_state() -> SystemState {
    let mut cluster = ClusterFixture::with_zones(&["a", "b", "c", "a"]);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    cluster.apply(remove_node_command(2)).unwrap();
    cluster.state
}

#[test]
fn new_cluster_has_bootstrap_node_and_default_keyspace() {
    let state =
        SystemState::bootstrap(&sample_cluster_settings(), NodeId(9), member_in_zone("a"), VERSION)
            .unwrap();
    assert_eq!(state.settings(), sample_cluster_settings());
    assert_eq!(state.epoch(), Epoch(1));
    assert_eq!(state.members()[&NodeId(9)].system_replica, ReplicaId(1));
    assert_eq!(state.next_replica, ReplicaId(2));
    let default = state.keyspace_named("default").unwrap();
    assert_eq!((default.id, default.mode), (KeyspaceId::DEFAULT, Mode::Quorum));
    assert_eq!(default.replication, sample_cluster_settings().replication);
    assert_eq!(state.keyspaces().count(), 1);
    assert!(state.groups().is_empty() && state.removed_nodes().is_empty());
}

#[test]
fn bootstrap_rejects_invalid_settings() {
    let replication = |factor, read_quorum, write_quorum| ClusterSettings {
        replication: Replication { factor, read_quorum, write_quorum },
        ..sample_cluster_settings()
    };
    let cases = [
        (
            ClusterSettings { partitions: 12, ..sample_cluster_settings() },
            "invalid partitions (12): must be a power",
        ),
        (
            ClusterSettings { partitions: 1 << 16, ..sample_cluster_settings() },
            "between 1 and 32768",
        ),
        (replication(16, 2, 2), "invalid n (16): must be between 1 and 15"),
        (replication(3, 4, 2), "invalid read_quorum (4): must be between 1 and n (3)"),
        (replication(3, 2, 0), "invalid write_quorum (0): must be between 1 and n (3)"),
    ];
    for (settings, expected) in cases {
        let error =
            SystemState::bootstrap(&settings, NodeId(1), member_in_zone(""), VERSION).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
    let nameless = Member { name: String::new(), ..member_in_zone("") };
    let error = SystemState::bootstrap(&sample_cluster_settings(), NodeId(1), nameless, VERSION)
        .unwrap_err();
    assert_eq!(error.to_string(), "invalid name (empty): a member must have a name");
}

#[test]
fn state_round_trips() {
    let state = populated_state();
    assert!(!state.groups().is_empty() && !state.removed_nodes().is_empty());
    assert_eq!(SystemState::decode(&state.encode()).unwrap(), state);
}

#[test]
fn decoding_state_with_unknown_format_fails() {
    let text = String::from_utf8(populated_state().encode()).unwrap();
    assert!(text.starts_with(r#"{"format":1,"#));
    let later = text.replacen(r#"{"format":1,"#, r#"{"format":4,"more":{},"#, 1);
    let error = SystemState::decode(later.as_bytes()).unwrap_err().to_string();
    assert!(error.contains("has format 4, but this binary supports format 1"), "{error}");
    let error = SystemState::decode(b"{}").unwrap_err().to_string();
    assert!(error.contains("missing field `format`"), "{error}");
}

/// Field names are the keys of the stored JSON, so renaming a field changes the format.
#[test]
#[allow(clippy::disallowed_methods, reason = "the expected encoding is in a file")]
fn state_encoding_is_stable() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/cluster/system/state/golden.json");
    let state = populated_state();
    if std::env::var("COTERIE_GOLDEN").is_ok_and(|value| value == "update") {
        std::fs::write(path, serde_json::to_string_pretty(&state).unwrap() + "\n").unwrap();
    }
    let golden = std::fs::read(path).unwrap();
    let parse = |bytes: &[u8]| serde_json::from_slice::<serde_json::Value>(bytes).unwrap();
    assert_eq!(
        parse(&state.encode()),
        parse(&golden),
        "if the change is intended, run COTERIE_GOLDEN=update cargo test -p coterie-core state_enc"
    );
    assert_eq!(SystemState::decode(&golden).unwrap(), state);
}

#[test]
fn replica_belongs_to_one_incarnation_of_its_node() {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    let group = GroupId::for_test(5);
    let node = NodeId(2);
    let first = Incarnation(7);
    let voted = cluster.state.local_replica(group, node, first).unwrap();
    let system = cluster.state.local_replica(GroupId::SYSTEM, node, first).unwrap();
    assert_eq!(cluster.state.local_replica(group, node, Incarnation(8)), None);
    cluster
        .apply(register_node_command(2, 2, |member| member.incarnation = Incarnation(8)))
        .unwrap();
    assert_eq!(cluster.state.local_replica(group, node, first), None);
    let new_replica = |group| cluster.state.local_replica(group, node, Incarnation(8)).unwrap();
    assert!(new_replica(group) > voted && new_replica(GroupId::SYSTEM) > system);
    assert_eq!(cluster.state.local_replica(GroupId::for_test(99), node, Incarnation(8)), None);
    assert_eq!(cluster.state.local_replica(group, NodeId(99), first), None);
}

#[test]
fn user_changes_and_node_removals_count_as_access_changes() {
    let mut cluster = ClusterFixture::with_nodes(3);
    let mut before = cluster.state.clone();
    cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
    assert!(
        before.includes_access_changes_of(&cluster.state),
        "creating a keyspace is not an access change"
    );
    let name = "alice".to_owned();
    let create = true;
    let grant = BTreeSet::new();
    let revoke = BTreeSet::new();
    let user = SystemCommand::Access(AccessCommand::ChangeUser { name, create, grant, revoke });
    for change in [user, remove_node_command(3)] {
        cluster.apply(change).unwrap();
        assert!(
            !before.includes_access_changes_of(&cluster.state)
                && cluster.state.includes_access_changes_of(&before)
        );
        before = cluster.state.clone();
    }
}

#[test]
fn bootstrap_node_is_only_initial_voter_of_system_group() {
    let cluster = ClusterFixture::with_nodes(1);
    let target = cluster.state.bootstrap_membership().unwrap();
    assert_eq!(target.voters, BTreeMap::from([(ReplicaId(1), NodeId(1))]));
    assert!(target.learners.is_empty());
    assert_eq!(ClusterFixture::with_nodes(2).state.bootstrap_membership(), None);
}

#[test]
fn unused_keyspace_id_is_not_reported_as_dropped() {
    let mut cluster = ClusterFixture::with_nodes(1);
    cluster.apply(create_strong_keyspace_command("orders", 1)).unwrap();
    assert!(!cluster.state.is_keyspace_dropped(KeyspaceId(1)));
    cluster.apply(crate::cluster::system::fixtures::drop_keyspace_command("orders")).unwrap();
    assert!(cluster.state.is_keyspace_dropped(KeyspaceId(1)));
    assert!(!cluster.state.is_keyspace_dropped(KeyspaceId::DEFAULT));
    assert!(!cluster.state.is_keyspace_dropped(KeyspaceId(2)), "the keyspace may be created later");
}

#[test]
fn group_names_round_trip() {
    let state = populated_state();
    for (group, name) in [(GroupId::SYSTEM, "system"), (GroupId::for_test(7), "orders/7")] {
        assert_eq!(state.group_name(group), name);
        assert_eq!(state.parse_group_name(name), Some(group));
    }
    for name in ["", "7", "orders", "orders/8", "orders/x", "default/0", "other/0"] {
        assert_eq!(state.parse_group_name(name), None, "{name}");
    }
}
