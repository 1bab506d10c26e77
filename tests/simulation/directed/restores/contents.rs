//! What a keyspace contains after a restore.

use std::collections::BTreeSet;
use std::fs;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{IntegerBounds, Operation, RequestError};
use coterie_core::time::ttl::Ttl;
use coterie_core::version::fields::{FieldAction, FieldOperation, decode_fields};
use coterie_proto::v1::BackupRequest;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::{Fixture, KEYSPACE, KINDS, Kind, LWW, NEW, OLD, RECORD, SPEC, keys, options, put};
use crate::cluster::{REAP_AFTER, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, SetUpdate};
use crate::run::run_in_virtual_time;

fn expire(seconds: u64) -> Operation {
    Operation::Expire(Ttl::After(Duration::from_secs(seconds)))
}

#[test]
fn each_kind_of_restore_undoes_the_mistakes_that_it_promises() {
    let changed = ["k0", "k1", "created"];
    let cases = [
        ("overwrite", [Some(OLD), Some(OLD), Some(NEW)]),
        ("missing", [Some(OLD), Some(NEW), Some(NEW)]),
        ("replace", [Some(OLD), Some(OLD), None]),
    ];
    for kind in KINDS {
        run_in_virtual_time(async {
            let fixture = Fixture::new(kind).await;
            // The chain has a delete of the key that is created later.
            fixture.send(0, "created", put(OLD)).await;
            fixture.back_up("second").await;
            fixture.send(0, "created", Operation::Delete).await;
            fixture.back_up("third").await;
            for (mode, expected) in cases.clone() {
                for key in changed {
                    fixture.send(1, key, Operation::Delete).await;
                }
                for key in &changed[1..] {
                    fixture.send(1, *key, put(NEW)).await;
                }
                let request = BackupRequest {
                    overwrite: mode == "overwrite",
                    missing_only: mode == "missing",
                    replace_existing: mode == "replace",
                    ..fixture.restore("third")
                };
                let confirmed = request.overwrite && kind != Kind::Strong;
                if confirmed {
                    let error = fixture.run(request.clone()).await.expect_err("not confirmed");
                    assert!(error.to_string().contains("--missing"), "{error}");
                }
                fixture
                    .run(BackupRequest { confirmed, ..request })
                    .await
                    .expect("all nodes are up");
                for (key, expected) in changed.into_iter().zip(expected) {
                    assert_eq!(fixture.read(key).await, expected, "{key} after --{mode}");
                }
            }
            fixture.finish(());
        });
    }
}

#[test]
fn node_that_missed_a_restore_of_old_records_changes_them_once_it_is_ready() {
    const RETURNING: usize = 2;
    let update = |field: &'static str, action| Operation::Update {
        operations: vec![FieldOperation { field: field.into(), action }],
        ttl: None,
    };
    let changes = [
        (Operation::Delete, vec![]),
        (update("a", FieldAction::Remove), vec!["b"]),
        (expire(1), vec![]),
    ];
    for replaces in [false, true] {
        run_in_virtual_time(async {
            let fixture = Fixture::empty(SPEC, RECORD).await;
            for field in ["a", "b"] {
                fixture.write_all_keys(0, update(field, FieldAction::Set(OLD))).await;
            }
            fixture.back_up("full").await;
            if !replaces {
                fixture.purge_keyspace().await;
            }
            fixture.cluster.scheduler.sleep(3 * REAP_AFTER).await;
            fixture.cluster.crash(RETURNING, UnsyncedDataSurvival::Everything);
            fixture.sleep(10).await;
            let request = BackupRequest {
                replace_existing: replaces,
                force: replaces,
                ..fixture.restore("full")
            };
            fixture.run(request).await.expect("a quorum is up");
            fixture.cluster.scheduler.sleep(2 * REAP_AFTER).await;

            fixture.cluster.start_node(RETURNING);
            fixture
                .wait_for("readiness", || fixture.node(RETURNING).cluster.readiness().ready)
                .await;
            for (key, (change, _)) in keys().zip(changes.iter().cycle()) {
                fixture.send(RETURNING, key, change.clone()).await;
            }
            for pause in [Duration::from_secs(2), 4 * REAP_AFTER] {
                fixture.cluster.scheduler.sleep(pause).await;
                for (key, (change, expected)) in keys().zip(changes.iter().cycle()) {
                    let fields = decode_fields(fixture.read(key).await.unwrap_or_default());
                    let fields = Vec::from_iter(fields.expect("valid").into_keys());
                    assert_eq!(fields, *expected, "{change:?}");
                }
            }
            fixture.finish(());
        });
    }
}

#[test]
fn restore_keeps_expiry_times_including_those_that_were_changed_later() {
    for kind in KINDS {
        run_in_virtual_time(async {
            let fixture = Fixture::new(kind).await;
            fixture.cluster.scheduler.sleep(2 * REAP_AFTER).await;
            let expiry = async |key| {
                fixture.send(0, key, Operation::Get { one: true }).await.receipt.expires_at
            };
            fixture.send(0, "k0", expire(3600)).await;
            fixture.send(0, "k1", expire(5)).await;
            let expected = expiry("k0").await;
            fixture.back_up("next").await;
            fixture.sleep(6).await;
            fixture.run(fixture.replace("next")).await.expect("all nodes are up");
            assert!(expected.is_some());
            assert_eq!([expiry("k0").await, expiry("k2").await], [expected, None]);
            assert_eq!([fixture.read("k0").await, fixture.read("k1").await], [Some(OLD), None]);
            fixture.finish(());
        });
    }
}

#[test]
fn rows_that_are_dated_in_the_future_are_restored_with_current_versions() {
    const DAY_MS: i64 = 86_400_000;
    for kind in KINDS.into_iter().filter(|kind| *kind != Kind::Strong) {
        run_in_virtual_time(async {
            let ahead = SimCluster::new(Arc::new(Trace::new(false)), SPEC, &SimRng::new(2));
            (0..SPEC.machines).for_each(|machine| ahead.machine(machine).set_skew_ms(DAY_MS));
            let source = Fixture::on(ahead, kind).await;
            source.write_all_keys(0, put(OLD)).await;
            source.back_up("full").await;
            source.finish(());

            let fixture = Fixture::empty(SPEC, kind).await;
            fixture.run(source.replace("full")).await.expect("all nodes are up");
            let read = fixture.send(1, "k0", Operation::Get { one: true }).await;
            assert_eq!(read.value, Some(OLD));
            let version = read.receipt.version.expect("the key exists");
            assert!(version.timestamp.wall_ms() <= fixture.cluster.true_wall_ms(), "{version}");
            fixture.write_all_keys(2, Operation::Delete).await;
            assert!(fixture.finish(fixture.all_keys_are(None).await));
        });
    }
}

#[test]
fn repeated_overwrite_neither_doubles_counters_nor_merges_sets() {
    let increment = |by| Operation::Increment { by, bounds: IntegerBounds::NONE, ttl: None };
    let add = |element: Bytes| {
        let update = SetUpdate { add: BTreeSet::from([element]), ..SetUpdate::default() };
        Operation::UpdateSet { update, ttl: None }
    };
    for kind in [Kind::Strong, RECORD] {
        run_in_virtual_time(async {
            let fixture = Fixture::empty(SPEC, kind).await;
            for machine in 0..SPEC.machines {
                fixture.send(machine, "counter", increment(5)).await;
            }
            fixture.send(0, "set", add(OLD)).await;
            fixture.back_up("full").await;
            for _ in 0..2 {
                fixture.send(1, "counter", increment(1)).await;
                fixture.send(1, "set", add(NEW)).await;
                let request =
                    BackupRequest { overwrite: true, confirmed: true, ..fixture.restore("full") };
                fixture.run(request).await.expect("all nodes are up");
                assert_eq!(fixture.read("counter").await, Some("15".into()));
                assert_eq!(fixture.read("set").await, Some(r#"["old"]"#.into()));
            }
            fixture.finish(());
        });
    }
}

#[test]
fn unreadable_backup_leaves_the_keyspace_unchanged_and_can_be_restored_later() {
    for kind in [Kind::Strong, LWW] {
        run_in_virtual_time(async {
            let fixture = Fixture::new(kind).await;
            let packs = fs::read_dir(fixture.destination.path().join("full/rows")).expect("listed");
            let pack = packs.map(|entry| entry.expect("listed").path()).min().expect("a file");
            let intact = fs::read(&pack).expect("read");
            fs::write(&pack, vec![0; intact.len()]).expect("written");
            let overwrite =
                BackupRequest { overwrite: true, confirmed: true, ..fixture.restore("full") };
            fixture.run(overwrite.clone()).await.expect_err("a file is corrupt");
            fixture.write_all_keys(1, put(NEW)).await;
            assert!(fixture.all_keys_are(Some(NEW)).await);

            // Under a free name, the rows that were loaded stay hidden.
            fixture.purge_keyspace().await;
            fixture.run(overwrite.clone()).await.expect_err("a file is corrupt");
            for (key, machine) in keys().zip((0..SPEC.machines).cycle()) {
                let node = fixture.node(machine);
                let name = KEYSPACE.to_owned();
                let restoring = Err(RequestError::KeyspaceRestoring { name });
                assert_eq!(node.get(key.clone(), options()).await.map(drop), restoring);
                assert_eq!(node.put(key, NEW, options()).await.map(drop), restoring);
            }
            fs::write(&pack, intact).expect("written");
            fixture.run(overwrite).await.expect("the file is intact");
            assert!(fixture.finish(fixture.all_keys_are(Some(OLD)).await));
        });
    }
}
