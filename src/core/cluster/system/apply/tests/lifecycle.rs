//! Tests of fills, swaps, the trash and access levels.

use std::collections::BTreeSet;

use crate::cluster::access::{AccessCommand, Grant, Permission};
use crate::cluster::system::backups::RestoreTarget;
use crate::cluster::system::fixtures::{
    ClusterFixture, create_sharded_keyspace_command, drop_keyspace_command,
    set_replication_factor_command,
};
use crate::cluster::system::keyspace::Keyspace;
use crate::cluster::system::lifecycle::{Access, FillTarget, LifecycleCommand, Runner};
use crate::cluster::system::{SystemCommand, SystemState};
use crate::types::{KeyspaceId, NodeId};

fn cluster() -> ClusterFixture {
    let mut cluster = ClusterFixture::with_nodes(3);
    cluster.complete_all_moves();
    cluster.apply(create_sharded_keyspace_command("orders", 2, 3)).unwrap();
    cluster
}

fn apply(cluster: &mut ClusterFixture, command: LifecycleCommand) {
    cluster.apply(SystemCommand::Lifecycle(command)).unwrap();
}

fn rejected(cluster: &mut ClusterFixture, command: LifecycleCommand) -> String {
    cluster.expect_rejected(SystemCommand::Lifecycle(command))
}

fn named(cluster: &ClusterFixture, name: &str) -> Keyspace {
    cluster.state.keyspace_named(name).unwrap().clone()
}

fn runner(run: u64) -> Runner {
    Runner { run, node: NodeId(1) }
}

/// Begins to fill `name` with the settings of `like`, from the current keyspace if there is one.
fn begin(state: &SystemState, like: &str, name: &str, run: u64) -> LifecycleCommand {
    let like = state.keyspace_named(like).unwrap().clone();
    let settings = RestoreTarget::new(Keyspace { name: name.to_owned(), ..like });
    let replaces = state.keyspace_named(name).map(|current| current.id);
    let targets = vec![FillTarget { settings, replaces, reads_current: replaces.is_some() }];
    let runner = runner(run);
    LifecycleCommand::BeginFill { runner, backup: None, started_ms: 5, targets, previous_run: None }
}

fn start(cluster: &mut ClusterFixture, like: &str, name: &str, run: u64) {
    let command = begin(&cluster.state, like, name, run);
    apply(cluster, command);
}

fn swap(run: u64) -> LifecycleCommand {
    LifecycleCommand::Swap { run, request_id: 1000 + run, now_ms: 9 }
}

fn trash(name: &str) -> LifecycleCommand {
    LifecycleCommand::Trash { name: name.to_owned(), now_ms: 9 }
}

fn grant_on(cluster: &mut ClusterFixture, role: &str, keyspace: KeyspaceId) {
    let grant = Grant { permission: Permission::Read, keyspace: Some(keyspace), prefix: "".into() };
    let command = AccessCommand::ChangeRole {
        name: role.to_owned(),
        create: true,
        grant: [grant].into(),
        revoke: BTreeSet::new(),
    };
    cluster.apply(SystemCommand::Access(command)).unwrap();
}

fn granted(cluster: &ClusterFixture, role: &str) -> Vec<KeyspaceId> {
    let (_, grants) = cluster.state.access().roles().find(|(name, _)| *name == role).unwrap();
    grants.iter().filter_map(|grant| grant.keyspace).collect()
}

#[test]
fn swap_moves_the_name_the_grants_and_the_settings() {
    for name in ["orders", "default"] {
        let mut cluster = cluster();
        let old = named(&cluster, name).id;
        grant_on(&mut cluster, "app", old);
        start(&mut cluster, name, name, 1);
        assert_eq!(named(&cluster, name).access.level, Access::ReadOnly);
        assert_eq!(cluster.state.oldest_fill_ms(), Some(5));
        assert!(rejected(&mut cluster, swap(1)).contains("not sealed"));
        let message = cluster.expect_rejected(set_replication_factor_command(name, 2));
        assert!(message.contains("being replaced"), "{message}");
        let read_only = LifecycleCommand::SetReadOnly { name: name.to_owned(), read_only: true };
        apply(&mut cluster, read_only);
        apply(&mut cluster, LifecycleCommand::Seal { run: 1 });
        assert_eq!(named(&cluster, name).access.level, Access::Sealed);
        // The second one is a retry in a new request.
        apply(&mut cluster, swap(1));
        apply(&mut cluster, swap(1));
        let new = named(&cluster, name);
        assert!(new.id != old && new.is_visible() && cluster.state.has_swapped(1001));
        assert_eq!((new.access.level, granted(&cluster, "app")), (Access::ReadOnly, vec![new.id]));
        let trash = Vec::from_iter(cluster.state.trash().map(|(it, _)| (it.id, it.access.level)));
        assert_eq!(trash, [(old, Access::Sealed)]);
        assert_eq!(cluster.state.oldest_fill_ms(), None);
        cluster.apply(drop_keyspace_command(&format!("{name}~{}", old.number()))).unwrap();
        assert!(cluster.state.is_keyspace_dropped(old));
        assert_eq!(SystemState::decode(&cluster.state.encode()).unwrap(), cluster.state);
    }
}

#[test]
fn run_that_has_ended_neither_swaps_nor_restricts() {
    let ends: [fn(&SystemState) -> LifecycleCommand; 4] = [
        |_| LifecycleCommand::Stop { run: 1 },
        |_| LifecycleCommand::AbortFill { names: ["orders".to_owned()].into() },
        |state| begin(state, "orders", "orders", 2),
        |_| trash("orders"),
    ];
    let levels = [Access::Open, Access::Open, Access::ReadOnly, Access::Sealed];
    for (number, (end, level)) in ends.into_iter().zip(levels).enumerate() {
        let mut cluster = cluster();
        let old = named(&cluster, "orders").id;
        let mut restart = begin(&cluster.state, "orders", "orders", 3);
        if let LifecycleCommand::BeginFill { previous_run, .. } = &mut restart {
            *previous_run = Some(1);
        }
        start(&mut cluster, "orders", "orders", 1);
        apply(&mut cluster, LifecycleCommand::Seal { run: 1 });
        let end = end(&cluster.state);
        apply(&mut cluster, end);
        assert_eq!(cluster.state.keyspace(old).unwrap().access.level, level, "{number}");
        rejected(&mut cluster, LifecycleCommand::Seal { run: 1 });
        rejected(&mut cluster, swap(1));
        // Only a run that was merely stopped may start over.
        assert_eq!(cluster.apply(SystemCommand::Lifecycle(restart)).is_ok(), number == 0);
        assert!(cluster.state.fills().count() <= 1, "{number}");
    }
}

#[test]
fn fill_reserves_a_free_name_until_it_is_discarded() {
    let mut cluster = cluster();
    start(&mut cluster, "orders", "copy", 1);
    apply(&mut cluster, LifecycleCommand::Stop { run: 1 });
    assert!(cluster.state.is_being_restored("copy"));
    assert_eq!(cluster.state.visible_keyspaces().count(), 2);
    cluster.expect_rejected(create_sharded_keyspace_command("copy", 1, 3));
    apply(&mut cluster, trash("copy"));
    assert_eq!(cluster.state.keyspaces().count(), 2);
    cluster.apply(create_sharded_keyspace_command("copy", 1, 3)).unwrap();
}

#[test]
fn each_undropped_keyspace_regains_its_own_grants() {
    let mut cluster = cluster();
    let first = named(&cluster, "orders").id;
    grant_on(&mut cluster, "old", first);
    let drop = SystemCommand::Lifecycle(trash("orders"));
    cluster.apply_with_request_id(77, drop.clone()).unwrap();
    cluster.apply(create_sharded_keyspace_command("orders", 1, 3)).unwrap();
    let second = named(&cluster, "orders").id;
    grant_on(&mut cluster, "new", second);
    apply(&mut cluster, trash("orders"));
    assert_eq!([granted(&cluster, "old"), granted(&cluster, "new")], [[], []]);
    apply(&mut cluster, LifecycleCommand::Undrop { keyspace: first, name: "orders".to_owned() });
    assert_eq!([granted(&cluster, "old"), granted(&cluster, "new")], [vec![first], vec![]]);
    // Neither a delayed drop nor a delayed purge affects it.
    cluster.apply_with_request_id(77, drop).unwrap();
    apply(&mut cluster, LifecycleCommand::Purge { keyspace: first, since_ms: 9 });
    assert_eq!(named(&cluster, "orders").access.level, Access::Open);
    rejected(&mut cluster, LifecycleCommand::Undrop { keyspace: second, name: "orders".into() });

    let replace =
        LifecycleCommand::BeginUndrop { runner: runner(1), keyspace: second, replaces: first };
    apply(&mut cluster, replace);
    apply(&mut cluster, LifecycleCommand::Purge { keyspace: second, since_ms: 9 });
    apply(&mut cluster, LifecycleCommand::Seal { run: 1 });
    apply(&mut cluster, swap(1));
    assert_eq!(named(&cluster, "orders").id, second);
    assert_eq!([granted(&cluster, "old"), granted(&cluster, "new")], [vec![second], vec![]]);
    apply(&mut cluster, LifecycleCommand::Purge { keyspace: first, since_ms: 9 });
    assert!(cluster.state.is_keyspace_dropped(first));
}
