//! Tests of how anti-entropy sync reports from a partition's owners raise its reap floor, the
//! timestamp up to which tombstones can be removed.

use std::collections::BTreeMap;

use crate::cluster::compatibility::ProtocolVersion;
use crate::cluster::reaping::{ReapFloor, SyncMark};
use crate::cluster::system::SystemCommand;
use crate::cluster::system::backups::{BackupCommand, RestoreTarget};
use crate::cluster::system::fixtures::{
    ClusterFixture, create_keyspace_command, register_node_command, replication_options,
};
use crate::cluster::system::keyspace::{KeyspaceOptions, Mode};
use crate::cluster::system::transfers::next_advance_moves_command;
use crate::cluster::system::upgrade::protocol_version_to_activate;
use crate::load::limits::LimitOptions;
use crate::ring::partition_ids;
use crate::types::{Epoch, Incarnation, KeyspaceId, NodeId, PartitionId, Timestamp};

const PARTITION: PartitionId = PartitionId(3);

/// Applies a report that `node` completed anti-entropy for the test partition at timestamp `at`.
fn apply_sync_report(cluster: &mut ClusterFixture, node: u64, at: u64, epoch: Epoch) {
    let node = NodeId(node);
    let incarnation = cluster.state.members()[&node].member.incarnation;
    let mark = SyncMark { at: Timestamp(at), epoch };
    let partitions = BTreeMap::from([(PARTITION, mark)]);
    cluster.apply(SystemCommand::ReportSyncMarks { node, incarnation, partitions }).unwrap();
}

fn cluster_without_pending_moves(nodes: usize) -> ClusterFixture {
    let mut cluster = ClusterFixture::with_nodes(nodes);
    cluster.complete_all_moves();
    cluster
}

#[test]
fn tombstone_reap_floor_rises_to_oldest_sync_time_once_all_owners_report() {
    let mut cluster = cluster_without_pending_moves(3);
    let initial_epoch = cluster.state.epoch();
    apply_sync_report(&mut cluster, 1, 50, initial_epoch);
    apply_sync_report(&mut cluster, 2, 40, initial_epoch);
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION), ReapFloor::default());
    assert_eq!(cluster.state.epoch(), initial_epoch);
    apply_sync_report(&mut cluster, 3, 60, initial_epoch);
    let epoch = Epoch(initial_epoch.0 + 1);
    assert_eq!(
        cluster.state.reap_state().partition_reap_floor(PARTITION),
        ReapFloor { at: Timestamp(40), epoch }
    );
    assert_eq!(cluster.state.epoch(), epoch);
    assert_eq!(cluster.state.reap_state().floors().count(), 1);

    apply_sync_report(&mut cluster, 2, 55, initial_epoch);
    let epoch = Epoch(initial_epoch.0 + 2);
    assert_eq!(
        cluster.state.reap_state().partition_reap_floor(PARTITION),
        ReapFloor { at: Timestamp(50), epoch }
    );
    apply_sync_report(&mut cluster, 2, 45, initial_epoch);
    assert_eq!(cluster.state.epoch(), epoch, "an outdated report changes nothing");
}

#[test]
fn sync_reports_from_other_incarnations_and_non_members_are_ignored() {
    let mut cluster = cluster_without_pending_moves(3);
    let initial_epoch = cluster.state.epoch();
    apply_sync_report(&mut cluster, 1, 50, initial_epoch);
    apply_sync_report(&mut cluster, 2, 50, initial_epoch);
    let node = NodeId(3);
    let incarnation = Incarnation(99);
    let partitions =
        BTreeMap::from([(PARTITION, SyncMark { at: Timestamp(50), epoch: initial_epoch })]);
    cluster.apply(SystemCommand::ReportSyncMarks { node, incarnation, partitions }).unwrap();
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION), ReapFloor::default());
    let unknown = SystemCommand::ReportSyncMarks {
        node: NodeId(9),
        incarnation,
        partitions: BTreeMap::from([(
            PartitionId(999),
            SyncMark { at: Timestamp(1), epoch: initial_epoch },
        )]),
    };
    assert!(cluster.expect_rejected(unknown).contains("is not a member"));
}

#[test]
fn reap_floor_predates_a_new_keyspace_until_it_rises() {
    let raise_floor = |cluster: &mut ClusterFixture, at: u64| {
        let epoch = cluster.state.epoch();
        for node in 1..=3 {
            apply_sync_report(cluster, node, at, epoch);
        }
        cluster.state.reap_state().partition_reap_floor(PARTITION)
    };
    let mut cluster = cluster_without_pending_moves(3);
    let earlier = raise_floor(&mut cluster, 50);
    let replication = replication_options(None, None, None);
    cluster.apply(create_keyspace_command("k", Mode::Quorum, replication)).unwrap();
    let later = raise_floor(&mut cluster, 60);
    let keyspace = cluster.state.keyspace_named("k").unwrap().id;
    let reap_state = cluster.state.reap_state();
    assert!(reap_state.floor_predates_keyspace(earlier, keyspace));
    assert!(!reap_state.floor_predates_keyspace(later, keyspace));
    assert!(!reap_state.floor_predates_keyspace(earlier, KeyspaceId::DEFAULT));
}

#[test]
fn data_loss_invalidates_earlier_sync_reports() {
    let mut cluster = cluster_without_pending_moves(3);
    let initial_epoch = cluster.state.epoch();
    apply_sync_report(&mut cluster, 1, 50, initial_epoch);
    apply_sync_report(&mut cluster, 3, 50, initial_epoch);
    cluster
        .apply(register_node_command(2, 9, |member| member.incarnation = Incarnation(99)))
        .unwrap();
    for node in 1..=3 {
        apply_sync_report(&mut cluster, node, 50, initial_epoch);
    }
    assert_eq!(
        cluster.state.reap_state().partition_reap_floor(PARTITION),
        ReapFloor::default(),
        "reports from before the data loss are ignored"
    );
    let now = cluster.state.epoch();
    for node in 1..=3 {
        apply_sync_report(&mut cluster, node, 50, now);
    }
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION).at, Timestamp(50));
}

#[test]
fn moved_partition_keeps_reap_floor_and_needs_new_sync_reports() {
    let mut cluster = cluster_without_pending_moves(3);
    let initial_epoch = cluster.state.epoch();
    for node in 1..=3 {
        apply_sync_report(&mut cluster, node, 50, initial_epoch);
    }
    let floor = cluster.state.reap_state().partition_reap_floor(PARTITION);
    assert_eq!(floor.at, Timestamp(50));
    let epoch = cluster.state.epoch();
    apply_sync_report(&mut cluster, 1, 60, epoch);
    for node in 4..=9 {
        cluster.apply(register_node_command(node, 1, |_| {})).unwrap();
    }
    cluster.complete_all_moves();
    let owners: Vec<u64> = cluster
        .state
        .target_ring_of("default")
        .primaries(PARTITION)
        .iter()
        .map(|node| node.0)
        .collect();
    assert_ne!(owners, [1, 2, 3], "the partition has moved");
    for node in &owners {
        apply_sync_report(&mut cluster, *node, 60, initial_epoch);
    }
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION), floor);
    let now = cluster.state.epoch();
    for node in &owners {
        apply_sync_report(&mut cluster, *node, 60, now);
    }
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION).at, Timestamp(60));
}

#[test]
fn partition_moves_only_to_a_node_that_has_applied_its_floor() {
    let mut cluster = cluster_without_pending_moves(2);
    let epoch = cluster.state.epoch();
    for node in 1..=2 {
        apply_sync_report(&mut cluster, node, 50, epoch);
    }
    let floor = cluster.state.reap_state().partition_reap_floor(PARTITION);
    cluster.apply(register_node_command(3, 1, |_| {})).unwrap();
    let starts_moving = |cluster: &ClusterFixture, floor_epoch: Epoch| {
        let mut reports = cluster.up_to_date_reports();
        reports.values_mut().for_each(|report| report.floor_epoch = Epoch(0));
        reports.get_mut(&NodeId(3)).unwrap().floor_epoch = floor_epoch;
        let command = next_advance_moves_command(&cluster.state, &reports);
        let Some(SystemCommand::AdvanceMoves { prepare, .. }) = command else { return false };
        prepare.contains(&PARTITION)
    };
    assert!(!starts_moving(&cluster, epoch));
    // The floor must not rise while the move waits, or the new owner might never catch up with it.
    let now = cluster.state.epoch();
    for node in 1..=2 {
        apply_sync_report(&mut cluster, node, 60, now);
    }
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION), floor);
    assert!(starts_moving(&cluster, floor.epoch));
}

#[test]
fn raising_replication_factor_invalidates_sync_reports() {
    let mut cluster = cluster_without_pending_moves(4);
    let initial_epoch = cluster.state.epoch();
    let replication = replication_options(Some(4), None, None);
    let name = "default".to_owned();
    let limits = LimitOptions::default();
    cluster
        .apply(SystemCommand::AlterKeyspace {
            name,
            options: KeyspaceOptions { replication, limits, ..Default::default() },
        })
        .unwrap();
    for node in 1..=4 {
        apply_sync_report(&mut cluster, node, 50, initial_epoch);
    }
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION), ReapFloor::default());
    cluster.complete_all_moves();
    let now = cluster.state.epoch();
    for node in 1..=4 {
        apply_sync_report(&mut cluster, node, 50, now);
    }
    assert_eq!(cluster.state.reap_state().partition_reap_floor(PARTITION).at, Timestamp(50));
}

#[test]
fn upgrade_waits_until_all_owners_have_the_rows_that_the_previous_version_restored() {
    let mut cluster = cluster_without_pending_moves(3);
    let keyspace = KeyspaceId::DEFAULT;
    let target = RestoreTarget::new(cluster.state.default_keyspace().clone());
    let keyspaces = vec![RestoreTarget { overwrite: true, ..target }];
    let restore = BackupCommand::Restore { backup: "a".to_owned(), keyspaces, run: 0 };
    let skip = BackupCommand::SkipOwners { keyspace, nodes: [NodeId(3)].into(), latest_ms: 7 };
    let restored = BackupCommand::Restored { keyspaces: [keyspace].into(), run: 0 };
    let may_finalize = |cluster: &ClusterFixture| {
        let mut reports = cluster.up_to_date_reports();
        reports.values_mut().for_each(|report| report.max_version = ProtocolVersion(9));
        protocol_version_to_activate(&cluster.state, &reports).is_some()
    };
    let lacks_rows_after_reports = |cluster: &mut ClusterFixture, at, epoch| {
        (1..=3).for_each(|node| apply_sync_report(cluster, node, at, epoch));
        cluster.state.may_lack_restored_rows((keyspace, PARTITION))
    };

    assert!(may_finalize(&cluster));
    cluster.apply(SystemCommand::Backup(restore)).unwrap();
    assert!(!may_finalize(&cluster));
    cluster.apply(SystemCommand::Backup(skip)).unwrap();
    let during = cluster.state.epoch();
    assert!(lacks_rows_after_reports(&mut cluster, 10, during));
    cluster.apply(SystemCommand::Backup(restored)).unwrap();
    assert!(lacks_rows_after_reports(&mut cluster, 20, during));
    assert!(!may_finalize(&cluster));
    let after = cluster.state.epoch();
    assert!(!lacks_rows_after_reports(&mut cluster, 30, after));
    assert!(!may_finalize(&cluster), "the other partitions have no new floor");
    for node in (1..=3).map(NodeId) {
        let mark = SyncMark { at: Timestamp(40), epoch: cluster.state.epoch() };
        let partitions = partition_ids(cluster.state.partitions()).map(|id| (id, mark)).collect();
        let incarnation = cluster.state.members()[&node].member.incarnation;
        cluster.apply(SystemCommand::ReportSyncMarks { node, incarnation, partitions }).unwrap();
    }
    assert!(may_finalize(&cluster));
}
