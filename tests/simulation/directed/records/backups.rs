//! Incremental backups across the reaping of tombstones, with every merge strategy.

use std::collections::BTreeSet;

use coterie_core::kv::Operation;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_core::version::fields::{FieldAction, decode_fields};
use coterie_proto::v1::BackupRequest;

use super::{Fixture, KEYSPACE, REMOTE, SPEC, TIMEOUT, options, put, seconds, update_field};
use crate::backups::BackupDestination;
use crate::cluster::{BACKUP_TOMBSTONE_RETENTION, ClusterSpec, RepairMode};
use crate::convergence::read_local_record;
use crate::directed::retry;
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, wait_until};

const KEYS: [&str; 6] =
    ["unchanged", "updated", "deleted", "expired", "deleted-and-created", "expired-and-created"];

/// Writes the value, sibling or field `name`.
async fn write(fixture: &Fixture, merge: MergeStrategy, key: &str, name: &'static str) {
    let operation = match merge {
        MergeStrategy::Record => update_field(name, FieldAction::Increment(1), None),
        _ => put(name, None),
    };
    fixture.send(0, Level::All, key, operation).await;
}

/// Deletes or expires each key according to its name, and waits until all owners have reaped it.
async fn remove_and_reap(fixture: &Fixture, keys: &[&str]) {
    for key in keys {
        let operation = match key.starts_with("expired") {
            true => Operation::Expire(seconds(1).expect("a TTL")),
            false => Operation::Delete,
        };
        fixture.send(0, Level::All, key, operation).await;
    }
    let has_reaped = |machine: usize| {
        let node = fixture.node(machine);
        keys.iter()
            .all(|key| read_local_record(&node, Some(KEYSPACE), &Key::from(*key)) == Ok(None))
    };
    let are_reaped = || (0..SPEC.machines).all(has_reaped);
    assert!(wait_until(&fixture.cluster, TIMEOUT, are_reaped).await, "the rows were not reaped");
}

/// Takes a backup with `--incremental`, and returns the descriptions of its parts.
async fn back_up(fixture: &Fixture, to: &BackupDestination, name: &str) -> Vec<serde_json::Value> {
    let create = to.request("create", name, KEYSPACE);
    fixture.run_backup(BackupRequest { incremental: true, ..create }).await;
    let manifest = std::fs::read(to.path().join(name).join("manifest.json")).expect("stored");
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).expect("it is JSON");
    manifest["document"]["parts"].as_array().expect("the manifest has parts").clone()
}

/// Takes an incremental backup that must have `rows` rows, and checks that a restore of it equals
/// the keyspace.
async fn check_backup(fixture: &Fixture, to: &BackupDestination, name: &str, rows: u64) {
    let parts = back_up(fixture, to, name).await;
    assert!(parts.iter().all(|part| part["since"].is_u64()), "{name}: {parts:?}");
    assert_eq!(parts.iter().filter_map(|part| part["rows"].as_u64()).sum::<u64>(), rows, "{name}");
    let restore = to.request("restore", name, KEYSPACE);
    fixture.run_backup(BackupRequest { into: Some(name.to_owned()), ..restore }).await;
    let node = fixture.node(0);
    let copy = || RequestOptions { keyspace: Some(name.into()), ..options(Level::All) };
    for key in KEYS {
        let original = fixture.read(key).await;
        let restored = retry(&fixture.cluster, || node.get(Key::from(key), copy())).await;
        let restored = restored.expect("all nodes are up");
        assert_eq!(restored.value, original.value, "{name}: {key}");
        assert_eq!(restored.siblings, original.siblings, "{name}: {key}");
    }
}

#[test]
fn incremental_backups_restore_keys_that_were_reaped_since_their_base() {
    for merge in [MergeStrategy::Lww, MergeStrategy::Siblings, MergeStrategy::Record] {
        println!("{merge:?}");
        run_in_virtual_time(async move {
            let spec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC };
            let fixture = Fixture::start(spec, merge).await;
            let destination = BackupDestination::new();
            for key in KEYS {
                write(&fixture, merge, key, "old").await;
            }
            back_up(&fixture, &destination, "base").await;

            remove_and_reap(&fixture, &KEYS[2..]).await;
            for key in ["updated", "deleted-and-created", "expired-and-created"] {
                write(&fixture, merge, key, "new").await;
            }
            check_backup(&fixture, &destination, "first", 5).await;

            // These changes supersede rows of an incremental backup.
            remove_and_reap(&fixture, &KEYS[4..]).await;
            for key in ["deleted", "expired-and-created"] {
                write(&fixture, merge, key, "newest").await;
            }
            check_backup(&fixture, &destination, "second", 3).await;
            fixture.cluster.shut_down();
        });
    }
}

#[test]
fn backup_is_incremental_without_one_owner_but_not_after_the_retention() {
    run_in_virtual_time(async {
        let merge = MergeStrategy::Lww;
        let fixture = Fixture::start(SPEC, merge).await;
        let destination = BackupDestination::new();
        write(&fixture, merge, "unchanged", "old").await;
        back_up(&fixture, &destination, "base").await;
        write(&fixture, merge, "updated", "new").await;

        fixture.cut_off_remote_node();
        fixture.sleep(10).await;
        let parts = back_up(&fixture, &destination, "degraded").await;
        assert!(parts.iter().all(|part| part["since"].is_u64()), "{parts:?}");
        assert_eq!(parts.iter().filter_map(|part| part["rows"].as_u64()).sum::<u64>(), 1);

        fixture.cluster.scheduler.sleep(BACKUP_TOMBSTONE_RETENTION).await;
        for part in back_up(&fixture, &destination, "late").await {
            assert!(
                part["since"].is_null() && part["full_copy_reason"] == "base_too_old",
                "{part}"
            );
        }
        fixture.cluster.shut_down();
    });
}

/// With R = 1, only a read of all owners is certain to find a row.
#[test]
fn restore_keeps_a_record_that_only_one_owner_has() {
    run_in_virtual_time(async {
        let merge = MergeStrategy::Record;
        let spec = ClusterSpec { repair_mode: RepairMode::DroppedHints, ..SPEC };
        let fixture = Fixture::start(spec, merge).await;
        let cluster = &fixture.cluster;
        create_keyspace_with_merge_strategy(cluster, "copy", merge, TIMEOUT).await;
        let copy = |level| RequestOptions { keyspace: Some("copy".into()), ..options(level) };
        let destination = BackupDestination::new();
        back_up(&fixture, &destination, "base").await;

        fixture.cut_off_remote_node();
        fixture.sleep(10).await;
        let remote = fixture.node(REMOTE);
        for key in KEYS {
            let update = update_field("old", FieldAction::Increment(1), None);
            let reply = remote.request(Key::from(key), update, copy(Level::One)).await;
            reply.expect("the node is an owner");
        }
        fixture.sleep(30).await;
        cluster.network.set_partitioned(&BTreeSet::from([REMOTE]), false);
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
        for key in KEYS {
            write(&fixture, merge, key, "new").await;
        }
        back_up(&fixture, &destination, "next").await;

        let node = fixture.node(0);
        for key in KEYS {
            assert_eq!(read_local_record(&node, Some("copy"), &Key::from(key)), Ok(None), "{key}");
        }
        let restore = destination.request("restore", "next", KEYSPACE);
        let into = Some("copy".to_owned());
        fixture.run_backup(BackupRequest { into, missing_only: true, ..restore }).await;
        for key in KEYS {
            let read = retry(cluster, || node.get(Key::from(key), copy(Level::All))).await;
            let fields = decode_fields(read.expect("all nodes are up").value.expect("a record"));
            assert_eq!(Vec::from_iter(fields.expect("valid").into_keys()), ["old"], "{key}");
        }
        cluster.shut_down();
    });
}

#[test]
fn records_above_the_floor_are_copied_in_full_without_an_owner_of_the_base() {
    let cases = [
        (MergeStrategy::Record, true, Some("unreplicated_updates")),
        (MergeStrategy::Record, false, None),
        (MergeStrategy::Siblings, true, None),
    ];
    for (merge, is_above_floor, reason) in cases {
        println!("{merge:?}, above the floor: {is_above_floor}");
        run_in_virtual_time(async move {
            let spec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC };
            let fixture = Fixture::start(spec, merge).await;
            let destination = BackupDestination::new();
            write(&fixture, merge, "{k}kept", "old").await;
            write(&fixture, merge, "{k}deleted", "old").await;
            remove_and_reap(&fixture, &["{k}deleted"]).await;
            if is_above_floor {
                write(&fixture, merge, "{k}kept", "new").await;
            }
            back_up(&fixture, &destination, "base").await;

            // The floor stops rising. A part without changes is incremental in every case.
            fixture.cut_off_remote_node();
            fixture.sleep(10).await;
            let parts = back_up(&fixture, &destination, "unchanged").await;
            assert!(parts.iter().all(|part| part["since"].is_u64()), "{parts:?}");

            fixture.send(0, Level::One, "{k}other", put("v", None)).await;
            let parts = back_up(&fixture, &destination, "changed").await;
            let full = parts.iter().filter(|part| part["since"].is_null());
            let reasons = Vec::from_iter(full.map(|part| part["full_copy_reason"].as_str()));
            assert_eq!(reasons, Vec::from_iter(reason.map(Some)));
            fixture.cluster.shut_down();
        });
    }
}
