//! Faults that are confined to some trees of the LSM engine.

use std::fs;

use coterie_test_support::corruption::flip_bit;
use coterie_test_support::disk::{FaultyDisk, list_files};
use coterie_test_support::harness::{Cluster, NodeProcess, WAIT_TIMEOUT, wait_for, wait_until};

use super::fixture::ARGUMENTS;
use super::model::{Model, QUORUM, write_until_acknowledged};
use super::wait_until_quarantine_is_deleted;
use crate::engine_rewrite::kill_when_file_appears;
use crate::plan::stop_gracefully;

#[test]
fn corrupt_missing_and_swapped_trees_are_repaired_despite_power_loss() {
    let mut cluster = Cluster::start_with(3, &[&ARGUMENTS[..], &["--engine=lsm"]].concat());
    let (node, others) = cluster.nodes.split_first_mut().expect("three nodes");
    let mut model = Model::new(QUORUM);
    (0..100).for_each(|number| model.put(node, number));
    // Push the keys out of the WAL, from which they would be restored.
    for _ in 0..8 {
        write_until_acknowledged(node, "/kv/filler?level=all", Some(&"x".repeat(200 << 10)));
    }
    write_until_acknowledged(node, "/kv/filler?level=all", None);
    stop_gracefully(node);

    let engine = node.spec.data_dir.join("engine");
    for (from, to) in [("tree-01", "moved"), ("tree-02", "tree-01"), ("moved", "tree-02")] {
        fs::rename(engine.join(from), engine.join(to)).expect("a tree");
    }
    // This tree has the engine's watermark.
    fs::remove_dir_all(engine.join("tree-15")).expect("a tree");
    let tables = engine.join("tree-03/tables");
    for table in list_files(&tables) {
        flip_bit(&tables.join(table), 100).expect("a table");
    }
    let disk = FaultyDisk::attach(&mut node.spec, true);
    disk.mark_all_synced();
    for file in
        ["engine/tree-01.partial/current", "engine.quarantined-2", "engine/tree-03.salvaged"]
    {
        node.start();
        kill_when_file_appears(node, file);
        disk.lose_power();
        disk.mark_all_synced();
    }
    node.start();
    node.wait_ready();
    wait_until("the trees are refilled", WAIT_TIMEOUT, || {
        node.read_log().contains("refill complete").then_some(()).ok_or("not yet")
    });
    wait_until_quarantine_is_deleted(node);
    others.iter_mut().for_each(NodeProcess::kill);
    let lost = wait_for("a listing", WAIT_TIMEOUT, || model.find_losses(node, "&level=one"));
    assert_eq!(lost, [""; 0]);
}
