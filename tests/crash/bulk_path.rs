//! Cuts the power of a node during and after its join, and then damages its files.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use coterie_proto::v1::Level;
use coterie_test_support::corruption::{flip_bit, random_used_offset};
use coterie_test_support::disk::{FaultyDisk, list_files, replace_directory_with_copy};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{Workload, WorkloadMix, new_writers, verify_all_keys};
use coterie_test_support::rng::SimRng;

use crate::file_faults::fixture::metric;
use crate::file_faults::model::write_until_acknowledged;
use crate::plan::{TestPlan, sleep_for_random_time};

const OLD_KEYS: usize = 100;

fn remove_engine(data_dir: &Path, _: &mut SimRng) {
    fs::remove_dir_all(data_dir.join("engine")).expect("an engine");
}

/// Flips a bit in each file that holds rows.
fn corrupt_engine(data_dir: &Path, rng: &mut SimRng) {
    let mut files = list_files(data_dir);
    files.retain(|file| file.starts_with("engine/db") || file.iter().any(|name| name == "tables"));
    assert!(!files.is_empty());
    for file in files.iter().map(|file| data_dir.join(file)) {
        flip_bit(&file, random_used_offset(&file, rng).expect("a file")).expect("a flipped bit");
    }
}

/// Flips a bit far from the last commit, where it cannot pass for a torn write.
fn corrupt_wal(data_dir: &Path, rng: &mut SimRng) {
    let wal = data_dir.join("wal");
    let first = list_files(&wal).into_iter().find(|it| it.extension() == Some("log".as_ref()));
    let file = wal.join(first.expect("a segment"));
    flip_bit(&file, random_used_offset(&file, rng).expect("a file") / 2).expect("a flipped bit");
}

/// Reads at the level at which a node uses its own replica, unless it knows that to be incomplete.
fn assert_serves_old_keys(node: &NodeProcess, value: &str) {
    for number in 0..OLD_KEYS {
        let path = format!("/kv/old-{number}?level=one");
        // A node restarts itself if a read finds corruption.
        wait_until("the key is served", WAIT_TIMEOUT, || {
            let reply =
                node.try_http_request("GET", &path, &[], b"").map_err(|it| it.to_string())?;
            if reply.status >= 500 {
                return Err(reply.text());
            }
            assert!(
                reply.status == 200 && reply.text().contains(value),
                "{path}: {}",
                reply.text()
            );
            Ok(())
        });
    }
}

/// The cluster has encryption, a change feed and concurrent writers.
#[test]
fn copied_rows_survive_power_loss_and_damaged_files() {
    let plan = TestPlan::new("bulk_path::copied_rows_survive_power_loss_and_damaged_files", 1, 9);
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
        write_until_acknowledged(&sources[0], &format!("/kv/old-{number}"), Some("kept"));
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
    let faults: [fn(&Path, &mut SimRng); 4] =
        [|_, _| {}, remove_engine, corrupt_wal, corrupt_engine];
    for fault in faults {
        fault(&joiner.spec.data_dir, &mut rng);
        start(joiner);
        joiner.wait_ready();
        joiner.kill();
        disk.lose_power();
        start(joiner);
        joiner.wait_ready();
        assert_serves_old_keys(joiner, "kept");
        joiner.kill();
    }
    let (mut writers, violations) = load.finish();
    assert_no_violations("under load", &violations);
    start(joiner);
    joiner.wait_ready();
    assert_no_violations("at the end", &verify_all_keys(joiner, &mut writers, Level::Quorum));
}

#[test]
fn interrupted_copy_resumes_and_an_outdated_engine_is_refilled() {
    let arguments = ["--partitions=4", "--disk-reserve=1MiB", "--max-memtable-age=1s"];
    let mut cluster = Cluster::prepare(2, &arguments);
    let [source, joiner] = &mut cluster.nodes[..] else { panic!("two nodes") };
    source.start();
    source.wait_ready();
    // Each value fills a page, so that the compared ranges do not depend on throttling.
    let value = "v".repeat(256 << 10);
    for number in 0..OLD_KEYS {
        write_until_acknowledged(source, &format!("/kv/old-{number}"), Some(&value));
    }
    let copied_values = |node: &NodeProcess| {
        let bytes = metric(node, "coterie_transfer_bytes_total")
            + metric(node, "coterie_refill_bytes_total");
        bytes as usize / value.len()
    };

    // At this rate, no partition gets past its first page.
    let disk = FaultyDisk::attach(&mut joiner.spec, true);
    joiner.spec.arguments.push("--transfer-bytes-per-second=1".to_owned());
    disk.mark_all_synced();
    joiner.start();
    wait_until("a page is copied", WAIT_TIMEOUT, || {
        joiner.status()?;
        if copied_values(joiner) > 0 { Ok(()) } else { Err(joiner.read_log()) }
    });
    let checkpoints = || metric(joiner, "coterie_engine_checkpoints_total");
    // The first checkpoint may have started before the page arrived.
    let needed = checkpoints() + 2;
    // The last range of a partition is open-ended and never matches, so each needs a filler.
    let mut fillers = 0;
    wait_until("the page is durable", WAIT_TIMEOUT, || {
        fillers += 1;
        write_until_acknowledged(source, &format!("/kv/z{fillers}"), Some("causes a flush"));
        if fillers >= 20 && checkpoints() >= needed { Ok(()) } else { Err(joiner.read_log()) }
    });
    joiner.kill();
    disk.lose_power();
    let engine = joiner.spec.data_dir.join("engine");
    let outdated = tempfile::tempdir().expect("a directory");
    replace_directory_with_copy(&engine, outdated.path());

    joiner.spec.arguments.pop();
    disk.mark_all_synced();
    joiner.start();
    cluster.wait_until_formed();
    let joiner = &mut cluster.nodes[1];
    let copied = copied_values(joiner);
    assert!((1..OLD_KEYS).contains(&copied), "{copied} values were copied after the restart");
    assert_serves_old_keys(joiner, &value);

    // The WAL reaches back to the outdated engine, but lacks the copied rows.
    joiner.kill();
    replace_directory_with_copy(outdated.path(), &engine);
    disk.mark_all_synced();
    joiner.start();
    joiner.wait_ready();
    assert_serves_old_keys(joiner, &value);
}
