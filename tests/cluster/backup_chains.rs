//! Frequent backups: how many files they write, and long chains of them.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use coterie_test_support::disk::list_files;
use coterie_test_support::harness::{Cluster, NodeProcess, run_coterie_cli};
use serde_json::Value;

use crate::backups::{export_rows, run_expecting_failure, run_expecting_success as run};
use crate::memory::peak_memory_mib;

const KEYSPACES: [&str; 2] = ["default", "strong"];

/// Starts a cluster with `KEYSPACES`, and returns it with an empty destination.
fn start_cluster(nodes: usize, arguments: &[&str]) -> (Cluster, String) {
    let cluster = Cluster::start_with(nodes, arguments);
    run(&cluster.nodes[0], &format!("keyspace create strong --mode strong --shards 4 -n {nodes}"));
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    (cluster, destination.display().to_string())
}

fn put_in_both(node: &NodeProcess, key: &str, value: &str) {
    for keyspace in KEYSPACES {
        node.put(&format!("/v1/kv/{keyspace}/{key}"), value).expect_status(200);
    }
}

fn files_of(destination: &str, backup: &str) -> Vec<PathBuf> {
    list_files(&Path::new(destination).join(backup))
}

fn read_manifest(destination: &str, backup: &str) -> Value {
    let manifest = fs::read(Path::new(destination).join(backup).join("manifest.json"));
    serde_json::from_slice(&manifest.expect("a manifest")).expect("JSON")
}

fn remove_manifest(destination: &str, backup: &str) {
    fs::remove_file(Path::new(destination).join(backup).join("manifest.json")).expect("removed");
}

/// Restores each of `KEYSPACES` from `backup` under another name, and compares the rows.
fn assert_restores_current_rows(node: &NodeProcess, destination: &str, backup: &str) {
    for keyspace in KEYSPACES {
        let copy = format!("{keyspace}-{backup}");
        run(node, &format!("restore {destination} --name {backup} -k {keyspace} --into {copy}"));
        assert_eq!(export_rows(node, &copy, false), export_rows(node, keyspace, false), "{copy}");
    }
}

#[test]
fn small_backup_writes_one_file_for_each_node_and_two_documents() {
    for nodes in [1, 3] {
        let (cluster, path) = start_cluster(nodes, &["--partitions=32"]);
        let node = &cluster.nodes[0];
        for (backup, keys) in [("full", 100), ("few", 10), ("none", 0)] {
            (0..keys).for_each(|key| put_in_both(node, &format!("k{key}"), backup));
            run(node, &format!("backup create {path} --incremental --name {backup}"));
            let files = files_of(&path, backup);
            let packs = if keys == 0 { 0 } else { nodes };
            assert!(files.len() <= 2 + packs, "{nodes} nodes, {backup}: {files:?}");
            assert_eq!(read_manifest(&path, backup)["document"]["summary"]["row_count"], 2 * keys);
        }
        assert_restores_current_rows(node, &path, "none");
    }
}

#[test]
fn resumed_backup_reuses_the_parts_of_intact_packs() {
    let (cluster, path) = start_cluster(3, &["--partitions=16"]);
    let node = &cluster.nodes[0];
    (0..100).for_each(|key| put_in_both(node, &format!("k{key}"), "v"));
    let create = format!("backup create {path} --name a");
    run(node, &create);
    let files = files_of(&path, "a");
    remove_manifest(&path, "a");
    run(&cluster.nodes[1], &create);
    assert_eq!(files_of(&path, "a"), files);

    remove_manifest(&path, "a");
    let pack = Path::new(&path).join("a").join(files.last().expect("a pack"));
    fs::write(pack, "truncated").expect("written");
    run(node, &create);
    assert_restores_current_rows(node, &path, "a");
}

#[test]
fn backup_omits_the_trash_and_follows_a_name_to_its_replacement() {
    let (cluster, path) = start_cluster(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    run(node, "keyspace create dropped");
    put_in_both(node, "k", "old");
    run(node, &format!("backup create {path} --name old"));
    put_in_both(node, "k", "replaced");
    let create = format!("backup create {path} --name interrupted");
    run(node, &create);
    remove_manifest(&path, "interrupted");
    run(node, "keyspace drop dropped --yes");
    run(node, &format!("restore {path} --name old -k default -k strong --replace --yes"));

    let (code, _, notes) = run_coterie_cli(node, &Vec::from_iter(create.split(' ')));
    assert!(code == 0 && notes.contains("keyspace strong was replaced"), "{notes}");
    run(node, &format!("backup create {path} --name next"));
    for backup in ["interrupted", "next"] {
        let manifest = read_manifest(&path, backup);
        assert_eq!(manifest["document"]["summary"]["keyspaces"], Value::from(KEYSPACES.to_vec()));
        assert!(!manifest.to_string().contains('~'), "{manifest}");
    }
    assert_eq!(run(node, "get k"), "old");
    assert_restores_current_rows(node, &path, "interrupted");

    // Nothing in the replacements can build on an earlier backup, so none is needed.
    run(node, &format!("restore {path} --name old -k default -k strong --replace --yes"));
    let create = format!("backup create {path} --incremental --name whole -k default -k strong");
    let (code, _, notes) = run_coterie_cli(node, &Vec::from_iter(create.split(' ')));
    assert_eq!(code, 0, "{notes}");
    for note in ["partitions that were copied", "shards that were copied", "took a full backup"] {
        assert!(notes.contains(note), "{notes}");
    }
    for backup in ["old", "interrupted", "next"] {
        run(node, &format!("backup delete {path} {backup}"));
    }
    assert_restores_current_rows(node, &path, "whole");
}

#[test]
fn verification_fails_if_the_manifest_lacks_the_users() {
    let (cluster, path) = start_cluster(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    run(node, &format!("backup create {path} --name a"));
    let mut manifest = read_manifest(&path, "a");
    manifest["document"].as_object_mut().expect("an object").remove("users").expect("users");
    fs::write(Path::new(&path).join("a/manifest.json"), manifest.to_string()).expect("written");
    run_expecting_failure(node, &format!("backup verify {path}"), "users");
    run_expecting_failure(node, &format!("backup verify {path} --offline"), "is corrupt");
}

#[test]
fn short_chain_is_restored_within_the_smallest_memory_limit() {
    check_chain(20);
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn chain_of_one_day_is_restored_within_the_smallest_memory_limit() {
    check_chain(1440);
}

/// Takes a full backup and `length` incremental ones, with puts and deletes before each.
fn check_chain(length: usize) {
    const MEMORY_MIB: u64 = 256;
    let memory = format!("--memory={MEMORY_MIB}MiB");
    let (cluster, path) = start_cluster(1, &["--partitions=256", &memory]);
    let node = &cluster.nodes[0];
    let mut expected = BTreeMap::new();
    for minute in 0..=length {
        for key in (minute * 3..minute * 3 + 4).map(|key| format!("k{}", key % 1000)) {
            put_in_both(node, &key, &minute.to_string());
            expected.insert(key, minute);
        }
        let deleted = format!("k{}", minute * 2 % 1000);
        for keyspace in KEYSPACES {
            node.delete(&format!("/v1/kv/{keyspace}/{deleted}")).expect_status(200);
        }
        expected.remove(&deleted);
        run(node, &format!("backup create {path} --incremental --name m{minute}"));
        let manifest = read_manifest(&path, &format!("m{minute}"));
        let parts = manifest["document"]["parts"].as_array().expect("parts");
        assert!(parts.iter().all(|part| part["since"].is_u64() == (minute > 0)), "m{minute}");
    }
    let listed = run(node, &format!("backup list {path}"));
    assert!(!listed.contains("cannot be restored"), "{listed}");
    let verified = run(node, &format!("backup verify {path}"));
    assert_eq!(run(node, &format!("backup verify {path} --offline")), verified);
    assert_eq!(export_rows(node, "default", false).len(), expected.len());
    assert_restores_current_rows(node, &path, &format!("m{length}"));
    let peak = peak_memory_mib(node);
    println!("a chain of {length} backups: {peak} MiB");
    assert!(peak < MEMORY_MIB, "{peak} MiB");

    // Only a listing shows that a file deep in the chain is gone.
    let pack = files_of(&path, "m3").pop().expect("a pack");
    fs::remove_file(Path::new(&path).join("m3").join(pack)).expect("removed");
    run(node, &format!("backup create {path} --incremental --name full -k default"));
    assert_eq!(read_manifest(&path, "full")["document"]["summary"]["base"], "");
}
