//! Property tests: invariants that hold after every sequence of commands.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;

use crate::cluster::access::{AccessCommand, Grant, Permission};
use crate::cluster::reaping::SyncMark;
use crate::cluster::system::fixtures::{
    ClusterFixture, create_keyspace_command, create_strong_keyspace_command, drop_keyspace_command,
    node_id_set, register_node_command, replication_options, set_replication_factor_command,
};
use crate::cluster::system::group_moves::GroupMove;
use crate::cluster::system::keyspace::{KeyspaceOptions, Mode};
use crate::cluster::system::{SystemCommand, SystemReply, SystemRequest, SystemState};
use crate::load::limits::LimitOptions;
use crate::types::{
    Epoch, GroupId, Incarnation, KeyspaceId, NodeId, PartitionId, ReplicaId, Timestamp,
};

fn arbitrary_keyspace_name() -> impl Strategy<Value = &'static str> {
    prop::sample::select(vec!["a", "b", "c", "default", "A!", "system"])
}

fn arbitrary_member_command() -> impl Strategy<Value = SystemCommand> {
    let registrations = (1_u64..=7, 1_u64..=6, 0_u64..=2, 0_u32..=2, "[ab]?");
    let registrations = registrations.prop_map(|(node, revision, incarnation, vnodes, zone)| {
        register_node_command(node, revision, |member| {
            member.incarnation = Incarnation(incarnation);
            member.vnodes = vnodes;
            member.zone = zone;
        })
    });
    let removed = (1_u64..=7, prop::option::weighted(0.2, 1_u64..=9));
    let removed = removed.prop_map(|(node, epoch)| SystemCommand::Remove {
        abandon_shards: false,
        node: NodeId(node),
        expected_epoch: epoch.map(Epoch),
    });
    prop_oneof![3 => registrations, 1 => removed]
}

fn arbitrary_keyspace_command() -> impl Strategy<Value = SystemCommand> {
    let number = || prop::option::weighted(0.4, 0_u32..=4);
    let options = (number(), number(), number()).prop_map(|(n, r, w)| replication_options(n, r, w));
    let mode = prop_oneof![Just(Mode::Quorum), Just(Mode::Strong)];
    prop_oneof![
        3 => (arbitrary_keyspace_name(), mode, options.clone()).prop_map(|(name, mode, options)| {
            create_keyspace_command(name, mode, options)
        }),
        1 => (arbitrary_keyspace_name(), options, arbitrary_limit_options()).prop_map(|(name, replication, limits)| {
            SystemCommand::AlterKeyspace { name: name.to_owned(), options: KeyspaceOptions { replication, limits, ..Default::default() } }
        }),
        2 => arbitrary_keyspace_name().prop_map(drop_keyspace_command),
    ]
}

fn arbitrary_limit_options() -> impl Strategy<Value = LimitOptions> {
    let number = || prop::option::of(0_u64..=2);
    (number(), number()).prop_map(|(operations_per_second, bytes_per_second)| LimitOptions {
        operations_per_second,
        bytes_per_second,
        ..Default::default()
    })
}

fn arbitrary_place_group_command() -> impl Strategy<Value = SystemCommand> {
    let hosts = prop::collection::btree_set(1_u64..=7, 1..=3);
    (1_u32..=2, 0_u16..=8, 1_u64..=40, hosts).prop_map(|(keyspace, shard, generation, hosts)| {
        let group = GroupId::new(KeyspaceId(keyspace), PartitionId(shard));
        let nodes = node_id_set(hosts);
        let moves = vec![GroupMove { group, expected_generation: generation, nodes }];
        SystemCommand::PlaceGroups { moves }
    })
}

/// Generates anti-entropy sync reports. They use few distinct partitions and timestamps, so that it
/// is common for all owners of a partition to report it. A partition's reap floor rises only once
/// all of its owners have reported.
fn arbitrary_sync_report() -> impl Strategy<Value = SystemCommand> {
    let mark = (1_u64..=9, 0_u64..=30);
    let mark = mark.prop_map(|(at, epoch)| SyncMark { at: Timestamp(at), epoch: Epoch(epoch) });
    let partitions = prop::collection::btree_map((0_u16..=8).prop_map(PartitionId), mark, 1..=8);
    (1_u64..=7, 0_u64..=2, partitions).prop_map(|(node, incarnation, partitions)| {
        SystemCommand::ReportSyncMarks {
            node: NodeId(node),
            incarnation: Incarnation(incarnation),
            partitions,
        }
    })
}

/// Generates changes to users and roles, with grants on keyspaces that may or may not exist.
fn arbitrary_access_command() -> impl Strategy<Value = SystemCommand> {
    let user = || prop::sample::select(vec!["a", "b", "C"]).prop_map(str::to_owned);
    let roles = || prop::collection::btree_set(prop::sample::select(vec!["a", "b", "admin"]), 0..3);
    let roles = move || roles().prop_map(|names| names.into_iter().map(str::to_owned).collect());
    let keyspace = prop::option::of((0_u32..=5).prop_map(KeyspaceId));
    let grant = (prop::sample::select(Permission::ALL.to_vec()), keyspace, "[x]?")
        .prop_map(|(permission, keyspace, prefix)| Grant { permission, keyspace, prefix });
    let grants = move || prop::collection::btree_set(grant.clone(), 0..3);
    let command = prop_oneof![
        3 => (user(), any::<bool>(), roles(), roles()).prop_map(|(name, create, grant, revoke)| {
            AccessCommand::ChangeUser { name, create, grant, revoke }
        }),
        3 => (user(), any::<bool>(), grants.clone()(), grants()).prop_map(
            |(name, create, grant, revoke)| {
                AccessCommand::ChangeRole { name, create, grant, revoke }
            }
        ),
        1 => user().prop_map(|name| AccessCommand::DropUser { name }),
        1 => user().prop_map(|name| AccessCommand::DropRole { name }),
        1 => Just(AccessCommand::EnableAuth {}),
    ];
    command.prop_map(SystemCommand::Access)
}

/// Generates sequences of requests of all kinds. Some request IDs occur more than once.
fn arbitrary_request_sequence() -> impl Strategy<Value = Vec<SystemRequest>> {
    let command = prop_oneof![
        4 => arbitrary_member_command(),
        3 => arbitrary_keyspace_command(),
        3 => arbitrary_place_group_command(),
        4 => arbitrary_sync_report(),
        1 => arbitrary_access_command(),
    ];
    let request = (0_u64..=200, command)
        .prop_map(|(request_id, command)| SystemRequest { request_id, command });
    prop::collection::vec(request, 1..60)
}

/// Rewrites half of the group moves to expect the current generation (version) of the group's
/// placement. With random generations, nearly all of them would be ignored.
fn with_current_generation(mut command: SystemCommand, state: &SystemState) -> SystemCommand {
    if let SystemCommand::PlaceGroups { moves } = &mut command {
        for group_move in moves.iter_mut().filter(|entry| entry.expected_generation % 2 == 0) {
            if let Some(placement) = state.groups().get(&group_move.group) {
                group_move.expected_generation = placement.generation;
            }
        }
    }
    command
}

/// The history of all states seen so far, such as which node had each replica ID. Used to check
/// that IDs are never reused.
#[derive(Default)]
struct IdHistory {
    replicas: BTreeMap<ReplicaId, (GroupId, NodeId)>,
    keyspaces: BTreeMap<KeyspaceId, String>,
    /// The replica IDs that appeared in an earlier state but have since disappeared.
    retired_replicas: BTreeSet<ReplicaId>,
    initial_replicas: BTreeMap<GroupId, BTreeMap<ReplicaId, NodeId>>,
}

impl IdHistory {
    /// Records a state. Panics if an ID has changed its meaning or has been reused.
    fn record_state(&mut self, state: &SystemState) {
        let current = all_replicas_by_id(state);
        for (replica, meaning) in &current {
            assert_eq!(self.replicas.entry(*replica).or_insert(*meaning), meaning);
            assert!(!self.retired_replicas.contains(replica), "replica ID {replica} was reused");
            assert!(*replica < state.next_replica);
        }
        let is_gone = |replica: &&ReplicaId| !current.contains_key(replica);
        self.retired_replicas.extend(self.replicas.keys().filter(is_gone));
        for keyspace in state.keyspaces() {
            let name = self.keyspaces.entry(keyspace.id).or_insert(keyspace.name.clone());
            assert_eq!(*name, keyspace.name);
        }
        self.record_and_check_groups(state);
    }

    /// Checks that the groups keep their initial replicas as keyspaces are created and dropped.
    fn record_and_check_groups(&mut self, state: &SystemState) {
        for (group, placement) in state.groups() {
            let initial_replicas =
                self.initial_replicas.entry(*group).or_insert(placement.initial_replicas.clone());
            assert_eq!(
                *initial_replicas, placement.initial_replicas,
                "group {group} was created twice"
            );
        }
    }
}

/// Returns the replicas of all groups. Panics if two have the same ID.
fn all_replicas_by_id(state: &SystemState) -> BTreeMap<ReplicaId, (GroupId, NodeId)> {
    let members = state.members().iter();
    let system = members.map(|(node, entry)| (entry.system_replica, (GroupId::SYSTEM, *node)));
    let others = state.groups().iter().flat_map(|(group, placement)| {
        placement.replicas.iter().map(|(replica, node)| (*replica, (*group, *node)))
    });
    let mut all = BTreeMap::new();
    for (replica, meaning) in system.chain(others) {
        assert_eq!(all.insert(replica, meaning), None, "replica {replica} is in two groups");
    }
    all
}

/// Checks the invariants of a single state.
fn check_state_invariants(state: &SystemState) {
    let names: Vec<&str> = state.keyspaces().map(|keyspace| keyspace.name.as_str()).collect();
    let unique: BTreeSet<&str> = names.iter().copied().collect();
    assert_eq!(unique.len(), names.len(), "{names:?}");
    assert!(state.keyspace_named("default").is_some_and(|k| k.id == KeyspaceId::DEFAULT));
    assert!(!state.members().is_empty());
    assert!(state.members().keys().all(|node| !state.removed_nodes().contains(node)));
    let shards = state.keyspaces().flat_map(|keyspace| keyspace.groups());
    assert!(shards.eq(state.groups().keys().copied()));
    let ring: BTreeSet<NodeId> = state.active_layout().iter().map(|member| member.node).collect();
    for (group, placement) in state.groups() {
        let hosts = placement.nodes();
        assert!(!hosts.is_empty() && hosts.len() == placement.replicas.len());
        let factor = state.keyspace(group.keyspace).unwrap().replication.factor as usize;
        let target = placement.target_nodes();
        assert_eq!(target.len(), factor.min(ring.len()));
        assert!(target.is_subset(&ring) && target.contains(&placement.preferred_leader));
        assert!(hosts.iter().all(|node| state.members().contains_key(node)));
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    #[test]
    fn state_invariants_hold_for_any_request_sequence(requests in arbitrary_request_sequence()) {
        let mut cluster = ClusterFixture::with_nodes(3);
        let mut other = cluster.state.clone();
        let mut history = IdHistory::default();
        history.record_state(&cluster.state);
        for SystemRequest { request_id, command } in requests {
            let before = cluster.state.clone();
            let command = with_current_generation(command, &before);
            let outcome = cluster.apply_with_request_id(request_id, command.clone());
            // Apply the same entry on a second replica, which is restored from a snapshot first.
            other = SystemState::decode(&other.encode()).unwrap();
            let is_create = matches!(command, SystemCommand::CreateKeyspace { .. });
            let text = SystemRequest { request_id, command: command.forced_if(true) }.encode();
            let decoded = SystemRequest::decode(&text).unwrap();
            let replica_outcome = other.apply(cluster.index, &decoded).map(|(state, reply)| {
                other = state;
                reply
            });
            prop_assert_eq!(&outcome, &replica_outcome);
            prop_assert_eq!(&cluster.state, &other);

            if outcome.is_err() {
                prop_assert_eq!(&before, &cluster.state, "a rejection must not change the state");
            }
            // A new keyspace may extend the lists of a layout, which moves no partition.
            let moved = !is_create && before.partition_map() != cluster.state.partition_map();
            let removed = before.removed_nodes() != cluster.state.removed_nodes();
            let previous = before.reap_state();
            let current = cluster.state.reap_state();
            let reaped = previous.since != current.since || !previous.floors().eq(current.floors());
            let epochs = cluster.state.epoch().0 - before.epoch().0;
            prop_assert_eq!(epochs > 0, moved || removed || reaped);
            // One command can increment the ring epoch twice: once because a node lost its data,
            // which resets the tombstone reaping state, and once because the ring changed.
            prop_assert!(epochs <= 1 || (reaped && epochs == 2));
            prop_assert!(current.floors().all(|(partition, floor)| previous.partition_reap_floor(partition).at <= floor.at));
            check_state_invariants(&cluster.state);
            history.record_state(&cluster.state);
        }
    }

    #[test]
    fn requests_are_idempotent(requests in arbitrary_request_sequence()) {
        let mut cluster = ClusterFixture::with_nodes(3);
        for (SystemRequest { command, .. }, request_id) in requests.into_iter().zip(1_000..) {
            let command = with_current_generation(command, &cluster.state);
            if cluster.apply_with_request_id(request_id, command.clone()).is_ok() {
                let once = cluster.state.clone();
                prop_assert!(cluster.apply_with_request_id(request_id, command).is_ok());
                prop_assert_eq!(&cluster.state, &once);
            }
        }
    }
}

/// Generates sequences that create, alter and drop one strong keyspace with varying N, mixed with
/// membership changes.
fn arbitrary_strong_keyspace_commands() -> impl Strategy<Value = Vec<SystemCommand>> {
    let command = prop_oneof![
        2 => (1_u32..=3).prop_map(|factor| create_strong_keyspace_command("a", factor)),
        2 => (1_u32..=5).prop_map(|factor| set_replication_factor_command("a", factor)),
        2 => Just(drop_keyspace_command("a")),
        1 => arbitrary_member_command(),
    ];
    prop::collection::vec(command, 1..30)
}

#[test]
fn groups_are_created_only_once() {
    let mut runner = TestRunner::deterministic();
    let mut recreated = 0;
    for _ in 0..200 {
        let mut cluster = ClusterFixture::with_nodes(3);
        let mut history = IdHistory::default();
        for command in arbitrary_strong_keyspace_commands().new_tree(&mut runner).unwrap().current()
        {
            let outcome = cluster.apply(command);
            check_state_invariants(&cluster.state);
            history.record_state(&cluster.state);
            cluster.complete_group_moves();
            history.record_state(&cluster.state);
            if let Ok(SystemReply::Created { keyspace }) = outcome {
                recreated += usize::from(keyspace > KeyspaceId(1));
            }
        }
    }
    assert!(recreated > 100, "{recreated}");
}

/// Returns the label under which a successful reply is counted.
fn reply_label(reply: &SystemReply) -> &'static str {
    match reply {
        SystemReply::MemberRegistered { .. } => "described",
        SystemReply::RingChanged { .. } => "reshaped",
        SystemReply::Removed { .. } => "removed",
        SystemReply::Created { .. } => "created",
        SystemReply::Altered { .. } => "altered",
        SystemReply::Dropped { .. } => "dropped",
        SystemReply::Placed { .. } => "placed",
        SystemReply::Activated { .. } => "activated",
        SystemReply::AccessChanged { .. } => "access changed",
        SystemReply::BackupsChanged {} => "backups changed",
    }
}

/// Returns how many members have a new system group replica ID.
fn count_members_with_new_replica_id(before: &SystemState, after: &SystemState) -> usize {
    let is_reincarnated = |node: &NodeId, replica: ReplicaId| {
        before.members().get(node).is_some_and(|entry| entry.system_replica != replica)
    };
    let members = after.members().iter();
    members.filter(|(node, entry)| is_reincarnated(node, entry.system_replica)).count()
}

/// Returns how many existing groups have changed replicas.
fn count_moved_groups(before: &SystemState, after: &SystemState) -> usize {
    let groups = after.groups().iter();
    let placements = groups.map(|(group, placement)| (before.groups().get(group), placement));
    placements
        .filter(|(previous, current)| {
            previous.is_some_and(|previous| previous.replicas != current.replicas)
        })
        .count()
}

#[test]
fn generated_sequences_cover_successes_and_rejections() {
    let mut runner = TestRunner::deterministic();
    let mut outcomes: BTreeSet<&'static str> = BTreeSet::new();
    let mut rejected = 0;
    let mut reincarnated = 0;
    let mut replaced = 0;
    for _ in 0..100 {
        let mut cluster = ClusterFixture::with_nodes(3);
        for request in arbitrary_request_sequence().new_tree(&mut runner).unwrap().current() {
            let before = cluster.state.clone();
            match cluster.apply_with_request_id(
                request.request_id,
                with_current_generation(request.command, &before),
            ) {
                Ok(reply) => outcomes.insert(reply_label(&reply)),
                Err(_) => {
                    rejected += 1;
                    false
                }
            };
            reincarnated += count_members_with_new_replica_id(&before, &cluster.state);
            replaced += count_moved_groups(&before, &cluster.state);
        }
    }
    let expected = [
        "access changed",
        "altered",
        "created",
        "described",
        "dropped",
        "placed",
        "removed",
        "reshaped",
    ];
    assert_eq!(outcomes, BTreeSet::from(expected));
    assert!(
        rejected > 100 && reincarnated > 20 && replaced > 100,
        "{rejected} {reincarnated} {replaced}"
    );
}
