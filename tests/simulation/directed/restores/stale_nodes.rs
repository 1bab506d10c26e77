//! Restores that some nodes do not learn about in time, or that meet undelivered hints.

use std::time::Duration;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::Operation;
use coterie_core::planted::PlantedBug;
use coterie_core::types::{GroupId, Key};
use coterie_proto::v1::BackupRequest;
use futures_util::future::join;

use super::{Fixture, KEYSPACE, Kind, LWW, NEW, OLD, SPEC, keys, options, put};
use crate::cluster::{ClusterSpec, RepairMode};
use crate::directed::corruption::make_leader;
use crate::directed::moves::assert_detects_planted_bug;
use crate::planted::InfrastructureBug;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::run_in_virtual_time;
use crate::strong;

/// The machine that still resolves the name to the replaced keyspace.
const STALE: usize = 2;

/// Replaces a keyspace whose keys are [`NEW`] with the backup. [`STALE`] can reach the other nodes
/// afterward, and leads the old shards, but hears nothing from the system group.
async fn replace_behind_the_back_of_a_node(kind: Kind) -> Fixture {
    let fixture = Fixture::new(kind).await;
    let cluster = &fixture.cluster;
    fixture.write_all_keys(0, put(NEW)).await;
    make_leader(cluster, GroupId::SYSTEM, 0).await;
    for group in strong::keyspace(cluster, KEYSPACE).groups() {
        make_leader(cluster, group, STALE).await;
    }
    cluster.network.set_system_group_blocked(STALE, true);
    let force = kind.mode() == Mode::Quorum;
    if force {
        cluster.network.set_partitioned(&[STALE].into(), true);
        fixture.sleep(10).await;
    }
    fixture
        .run(BackupRequest { force, ..fixture.replace("full") })
        .await
        .expect("a majority is up");
    cluster.network.set_partitioned(&[STALE].into(), false);
    fixture.sleep(10).await;
    fixture
}

#[test]
fn stale_node_acknowledges_no_write_to_the_replaced_keyspace() {
    let cases = [
        (LWW, PlantedBug::ReadOnlyReplicaAcceptsWrites),
        (Kind::Strong, PlantedBug::ReadOnlyShardWritten),
        (Kind::Strong, PlantedBug::AccessNotConfirmed),
    ];
    for (kind, bug) in cases {
        assert_detects_planted_bug(bug, async || {
            let fixture = replace_behind_the_back_of_a_node(kind).await;
            let mut is_kept = true;
            for key in keys().take(4) {
                let deleted = fixture.node(STALE).delete(key.clone(), options()).await;
                is_kept &= deleted.is_err() || fixture.read(key).await.is_none();
            }
            fixture.finish(is_kept)
        });
    }
}

#[test]
fn stale_node_serves_no_read_from_the_replaced_keyspace() {
    let cases =
        [(LWW, PlantedBug::SealedReplicaServesReads), (Kind::Strong, PlantedBug::SealedShardRead)];
    for (kind, bug) in cases {
        assert_detects_planted_bug(bug, async || {
            let fixture = replace_behind_the_back_of_a_node(kind).await;
            let mut is_current = true;
            for key in keys().take(4) {
                let read = fixture.node(STALE).get(key, options()).await;
                is_current &= !read.is_ok_and(|read| read.value != Some(OLD));
            }
            fixture.finish(is_current)
        });
    }
}

#[test]
fn unreachable_member_stops_a_replacement_at_once_unless_it_is_forced() {
    run_in_virtual_time(async {
        let fixture = Fixture::new(LWW).await;
        fixture.write_all_keys(0, Operation::Delete).await;
        fixture.cluster.network.set_partitioned(&[STALE].into(), true);
        fixture.sleep(15).await;
        let started = fixture.cluster.scheduler.now();
        let error = fixture.run(fixture.replace("full")).await.expect_err("a member is down");
        assert!(error.to_string().contains("--force"), "{error}");
        assert!(fixture.cluster.scheduler.now().since(started) < Duration::from_secs(5));
        assert!(fixture.all_keys_are(None).await);
        fixture.write_all_keys(1, put(NEW)).await;

        let forced = BackupRequest { force: true, ..fixture.replace("full") };
        fixture.run(forced).await.expect("a quorum is up");
        assert!(fixture.finish(fixture.all_keys_are(Some(OLD)).await));
    });
}

#[test]
fn copy_includes_a_sloppy_write_that_only_a_fallback_has() {
    assert_detects_planted_bug(PlantedBug::HintsNotDrained, async || {
        let spec = ClusterSpec { machines: 5, repair_mode: RepairMode::Hints, ..SPEC };
        let fixture = Fixture::empty(spec, LWW).await;
        let cluster = &fixture.cluster;
        fixture.back_up("empty").await;
        let key = Key::from("k");
        let owners = cluster.primary_machines_in(KEYSPACE, &key);
        let fallback = (0..spec.machines).find(|it| !owners.contains(it)).expect("N is 3");
        let owners = owners.into_iter().collect();
        cluster.network.set_partitioned(&owners, true);
        fixture.sleep(15).await;
        let sloppy = RequestOptions { sloppy: Some(true), ..options() };
        fixture.node(fallback).put(key.clone(), NEW, sloppy).await.expect("two fallbacks are up");
        cluster.network.plant_bug(Some(InfrastructureBug::BlockedHints));
        cluster.network.set_partitioned(&owners, false);
        fixture.wait_for("the cluster to settle", || cluster.is_settled()).await;

        let unblock = async {
            fixture.sleep(3).await;
            cluster.network.plant_bug(None);
        };
        let restore = fixture.run(BackupRequest { missing_only: true, ..fixture.restore("empty") });
        join(restore, unblock).await.0.expect("all nodes are up");
        fixture.wait_for("the hints", || cluster.describe_pending_hints().is_empty()).await;
        fixture.finish(fixture.read(key).await == Some(NEW))
    });
}
