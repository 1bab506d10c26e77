//! Upgrades a loaded cluster of version 0.1.0 by following `docs/how-to/restart-and-upgrade.md`.
//!
//! `.ci/old-version.sh` builds the old binary. Commands for an old node use the old CLI.

use std::path::PathBuf;

use coterie_test_support::harness::{Cluster, run_to_completion};

use crate::fixtures::{RC1, ROUNDS, run};
use crate::release_candidate::{apply, old_binary, start_cluster, wait_until_healthy, write_round};
use crate::repair::{run_repair, sum_report_field};
use crate::upgrade::{Load, assert_start_fails, wait_for_upgrade_status};

/// The number of keys that the bulk operations write, count and delete.
const BULK_KEYS: usize = 300;

/// Runs the operations that the new version sends to its peers in chunks, through every node.
fn check_bulk_operations(cluster: &Cluster) {
    let line = |number| format!("{{\"key\":\"bulk-{number}\",\"value\":\"v\"}}\n");
    let lines: String = (0..BULK_KEYS).map(line).collect();
    for (index, node) in cluster.nodes.iter().enumerate() {
        let other = &cluster.nodes[(index + 1) % cluster.nodes.len()];
        for keyspace in ["default", "firm"] {
            let count = format!("scan -k {keyspace} --prefix bulk- --count");
            let mut import = node.spec.cli_command();
            import.args(["import", "-k", keyspace]);
            let (code, _, error) = run_to_completion(&mut import, lines.as_bytes());
            assert_eq!(code, 0, "{error}");
            assert_eq!(run(other, &count), BULK_KEYS.to_string());
            run(node, &format!("delete-range -k {keyspace} --prefix bulk-"));
            assert_eq!(run(other, &count), "0");
        }
    }
}

/// Restarts one node with `binary`, or with the binary under test.
fn restart(cluster: &mut Cluster, load: &Load, node: usize, binary: Option<PathBuf>) {
    let process = &mut cluster.nodes[node];
    run(process, &format!("node check-stop {} --wait", process.spec.name));
    assert!(process.terminate().success());
    load.wait_for_progress();
    cluster.nodes[node].spec.binary = binary;
    cluster.nodes[node].start();
    cluster.wait_until_formed();
    load.wait_for_progress();
    check_bulk_operations(cluster);
}

#[test]
#[ignore = "needs the old binary; run by cargo xtask extended --only upgrade-previous"]
fn loaded_cluster_upgrades_and_rolls_back_without_a_failed_request() {
    let mut cluster = start_cluster(old_binary());
    for node in &mut cluster.nodes {
        node.spec.arguments.push("--finalize=manual".to_owned());
    }
    apply(&cluster, "keyspace create firm --mode strong --shards 4");
    write_round(&cluster, ROUNDS[0]);
    let load = Load::start(&cluster);

    (0..3).for_each(|node| restart(&mut cluster, &load, node, None));
    // The old version must be able to read what the new one writes before finalization.
    write_round(&cluster, ROUNDS[1]);
    (0..3).for_each(|node| restart(&mut cluster, &load, node, old_binary()));
    RC1.check_data(&cluster.nodes[0], "the cluster after the rollback");
    // Undo the increments of that check, so that it applies again.
    for round in ROUNDS {
        run(&cluster.nodes[0], &format!("increment -k strong {round}counter -1"));
    }

    (0..3).for_each(|node| restart(&mut cluster, &load, node, None));
    wait_for_upgrade_status(&cluster, 0, "run `coterie cluster finalize`");
    run(&cluster.nodes[0], "cluster finalize");
    (0..3).for_each(|node| wait_for_upgrade_status(&cluster, node, "protocol 2 is in use"));
    check_bulk_operations(&cluster);

    cluster.nodes[2].terminate();
    cluster.nodes[2].spec.binary = old_binary();
    assert_start_fails(&mut cluster.nodes[2], "protocol");
    cluster.nodes[2].spec.binary = None;
    cluster.nodes[2].start();
    wait_until_healthy(&mut cluster);
    load.wait_for_progress();
    load.stop_and_verify();

    RC1.check_data(&cluster.nodes[2], "the upgraded cluster");
    let reports = run_repair(&cluster, &["--full"]);
    assert_eq!(sum_report_field(&reports, "pairs_failed"), 0, "{reports:?}");
    for log in cluster.nodes.iter().map(|node| node.read_log()) {
        assert!(!log.contains("corrupt"), "{log}");
    }
}
