//! Cuts the power of a node during and after its join, and then damages its engine. The cluster has
//! encryption, a change feed and concurrent writers.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;

use coterie_proto::v1::Level;
use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{Cluster, NodeProcess, run_coterie_cli};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{Workload, WorkloadMix, new_writers, verify_all_keys};

use crate::plan::{TestPlan, sleep_for_random_time};

const OLD_KEYS: usize = 100;

#[test]
fn copied_rows_survive_power_loss_and_a_lost_engine() {
    let plan = TestPlan::new("bulk_path::copied_rows_survive_power_loss_and_a_lost_engine", 1, 9);
    let mut rng = plan.rng();
    let key_file = tempfile::NamedTempFile::new().expect("a key file");
    fs::write(&key_file, "7".repeat(64)).expect("a key");
    fs::set_permissions(&key_file, Permissions::from_mode(0o600)).expect("a private file");
    let encryption = format!("--encryption-key-file={}", key_file.path().display());
    let arguments = ["--partitions=16", "--disk-reserve=1MiB", encryption.as_str()];
    let mut cluster = Cluster::prepare(3, &arguments);
    let (sources, joiners) = cluster.nodes.split_at_mut(2);
    let joiner = &mut joiners[0];
    let disk = FaultyDisk::attach(&mut joiner.spec, true);
    for source in &mut *sources {
        source.start();
        source.wait_ready();
    }
    let feed = ["keyspace", "alter", "default", "--feed-retention", "1h"];
    let (code, _, error) = run_coterie_cli(&sources[0], &feed);
    assert_eq!(code, 0, "{error}");
    for number in 0..OLD_KEYS {
        sources[0].put(&format!("/kv/old-{number}"), "kept").expect_status(200);
    }
    let load = Workload::start(sources, new_writers(4, &rng), WorkloadMix::SMALL, false);
    let start = |node: &mut NodeProcess| {
        disk.mark_all_synced();
        node.start();
    };
    for _ in 0..plan.rounds {
        start(joiner);
        sleep_for_random_time(&mut rng, 200, 1500);
        joiner.kill();
        disk.lose_power_keeping_random_pages(&mut rng);
    }
    for loses_engine in [false, true] {
        if loses_engine {
            fs::remove_dir_all(joiner.spec.data_dir.join("engine")).expect("an engine");
        }
        start(joiner);
        joiner.wait_ready();
        joiner.kill();
        disk.lose_power();
        start(joiner);
        joiner.wait_ready();
        // At this level, a node reads its own replica.
        for number in 0..OLD_KEYS {
            joiner.get(&format!("/kv/old-{number}?level=one")).expect_status(200);
        }
        joiner.kill();
    }
    let (mut writers, violations) = load.finish();
    assert_no_violations("under load", &violations);
    start(joiner);
    joiner.wait_ready();
    assert_no_violations("at the end", &verify_all_keys(joiner, &mut writers, Level::Quorum));
}
