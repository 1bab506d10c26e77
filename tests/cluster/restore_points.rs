//! Going back to a time with `restore --at`, and the retention that keeps its backups.

use std::sync::Arc;

use coterie_backup::catalog::{format_time, scheduled_backup_name};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use parking_lot::Mutex;
use serde_json::Value;

use crate::backup_bucket::{ARCHIVED, FAILED, FakeBucket, start_node_with_bucket};
use crate::backups::{run_expecting_failure, run_expecting_success};
use crate::terminal::Terminal;

const BUCKET: &str = "s3://bucket";

fn run_for_json(node: &NodeProcess, args: &str) -> Value {
    serde_json::from_str(&run_expecting_success(node, &format!("{args} -o json"))).expect("JSON")
}

fn list_names(node: &NodeProcess, path: &str) -> Vec<String> {
    let listed = run_for_json(node, &format!("backup list {path}"));
    let backups = listed["backups"].as_array().expect("a list");
    backups.iter().map(|backup| backup["name"].as_str().expect("a name").to_owned()).collect()
}

/// Sets the key `k` to `name`, takes a backup with that name, and returns when it was completed.
fn take_backup(node: &NodeProcess, path: &str, name: &str, options: &str) -> u64 {
    run_expecting_success(node, &format!("put k {name}"));
    run_expecting_success(node, format!("backup create {path} --name {name} {options}").trim());
    let listed = run_for_json(node, &format!("backup list {path}"));
    let mut backups = listed["backups"].as_array().expect("a list").iter();
    let backup = backups.find(|backup| backup["name"] == name).expect("the new backup");
    backup["completed_ms"].as_u64().expect("a complete backup")
}

/// Returns names that a schedule of the cluster would have used long ago, oldest first.
fn scheduled_names<const N: usize>(node: &NodeProcess) -> [String; N] {
    let status: Value =
        serde_json::from_str(&run_coterie_cli(node, &["status", "-ojson"]).1).expect("JSON");
    let cluster_id = status["cluster_id"].as_str().expect("a cluster ID");
    std::array::from_fn(|minute| scheduled_backup_name(minute as u64 * 60_000, cluster_id))
}

/// Creates the schedule again, which makes it run at once. Returns it after that run.
fn run_schedule(node: &NodeProcess, path: &str, options: &str) -> Value {
    let _may_not_exist = run_coterie_cli(node, &["backup", "schedule", path, "--drop"]);
    // The interval is so long that the test never crosses into the next one.
    run_expecting_success(node, &format!("backup schedule {path} --every 10000d {options}"));
    wait_for("the schedule has run", WAIT_TIMEOUT, || {
        let schedule = run_for_json(node, "backup schedule")["schedules"][0].take();
        if schedule["last_success_ms"].is_u64() { Ok(schedule) } else { Err(schedule.to_string()) }
    })
}

fn restart(cluster: &mut Cluster) {
    cluster.nodes[0].kill();
    cluster.nodes[0].start();
    cluster.wait_until_formed();
}

#[test]
fn restore_at_uses_the_last_backup_that_was_complete_and_reports_its_time() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let storage = tempfile::tempdir().expect("a temporary directory");
    let path = storage.path().display().to_string();
    let [a_ms, b_ms, c_ms] =
        ["a", "b", "c"].map(|name| take_backup(node, &path, name, "--incremental"));
    let restore = |at: &str| format!("restore {path} -k default --replace --at {at}");
    for (at, expected, completed_ms) in [
        (format_time(b_ms - 1), "a", a_ms),
        (format_time(b_ms), "b", b_ms),
        ("1ms".to_owned(), "c", c_ms),
    ] {
        let (code, out, error) = run_coterie_cli(node, &Vec::from_iter(restore(&at).split(' ')));
        assert_eq!(code, 0, "{error}");
        assert!(out.contains(&format!("none after {}", format_time(completed_ms))), "{out}");
        assert!(error.contains("watches of default") && error.contains("24 hours"), "{error}");
        assert_eq!(run_expecting_success(node, "get k"), expected);
    }
    run_expecting_failure(node, &restore("1h"), &format_time(a_ms));
    run_expecting_failure(node, &restore("2999-01-01T00:00:00Z"), "in the future");
    run_expecting_failure(node, &restore("2999-01-01T00:00:00Z"), "--at: 2999-");

    std::fs::write(storage.path().join("c/manifest.json"), "{").expect("written");
    run_expecting_failure(node, &restore("1ms"), "c/manifest.json");
    run_expecting_success(node, &restore(&format_time(b_ms)));
    assert_eq!(run_expecting_success(node, "get k"), "b");
}

#[test]
fn overwriting_a_quorum_keyspace_needs_a_confirmation() {
    let cluster = Cluster::start_with(1, &["--partitions=2"]);
    let node = &cluster.nodes[0];
    let storage = tempfile::tempdir().expect("a temporary directory");
    let path = storage.path().display().to_string();
    take_backup(node, &path, "old", "");
    run_expecting_success(node, "put k new");
    let restore = format!("restore {path} -k default --overwrite");
    run_expecting_failure(node, &restore, "--missing");
    run_expecting_failure(node, &restore, "--yes");
    for (response, expected) in [("n\n", "new"), ("y\n", "old")] {
        let mut command = node.spec.cli_command();
        command.args(restore.split(' '));
        let mut terminal = Terminal::spawn(command, None);
        terminal.wait_for_text("[y/N]");
        terminal.type_text(response);
        assert_eq!(terminal.wait_for_exit().success(), expected == "old");
        assert_eq!(run_expecting_success(node, "get k"), expected);
    }
    run_expecting_success(node, "put k new");
    run_expecting_success(node, &format!("{restore} --yes"));
    assert_eq!(run_expecting_success(node, "get k"), "old");
}

#[test]
fn retention_by_age_deletes_old_chains_but_not_the_last_backup_of_a_dropped_keyspace() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let storage = tempfile::tempdir().expect("a temporary directory");
    let path = storage.path().display().to_string();
    let names: [String; 4] = scheduled_names(node);
    run_expecting_success(node, "keyspace create gone");
    take_backup(node, &path, &names[0], "");
    take_backup(node, &path, &names[1], "--incremental");
    run_expecting_success(node, "keyspace drop gone --yes");
    take_backup(node, &path, &names[2], "");
    take_backup(node, &path, &names[3], "--incremental");

    let schedule = run_schedule(node, &path, "--keep-for 1h");
    assert_eq!(schedule["keep"], 1);
    let all = list_names(node, &path);
    assert_eq!(all[..4], names);

    run_schedule(node, &path, "--keep-for 1ms");
    assert_eq!(list_names(node, &path), [&all[..2], &all[4..]].concat());
    let table = run_expecting_success(node, &format!("backup list {path}"));
    assert!(table.contains("last backup of gone"), "{table}");
    run_expecting_success(node, &format!("restore {path} -k gone --at 1ms"));

    let often = format!("backup schedule {path} --every 1m --keep-for 7d");
    run_expecting_failure(node, &often, "--full-every 1440");
    run_expecting_success(node, &format!("{often} --full-every 1440"));
}

#[test]
fn unreadable_backup_keeps_its_base_and_blocked_retention_is_reported() {
    let bucket = Arc::new(Mutex::new(FakeBucket::default()));
    let mut cluster = start_node_with_bucket(&bucket);
    let node = &cluster.nodes[0];
    let [unneeded, base] = scheduled_names(node);
    take_backup(node, BUCKET, &unneeded, "");
    take_backup(node, BUCKET, &base, "");
    take_backup(node, BUCKET, "manual", "--incremental");

    // The restart discards the summaries that the node has read.
    bucket.lock().unreadable = vec![("manual/".to_owned(), ARCHIVED)];
    restart(&mut cluster);
    let node = &cluster.nodes[0];
    let reason = "manual/manifest.json in s3://bucket is in an archive storage class";
    run_expecting_failure(node, &format!("backup delete {BUCKET} {base}"), reason);
    run_schedule(node, BUCKET, "--keep 1");
    wait_until("the status reports the blocked retention", WAIT_TIMEOUT, || {
        let status = run_coterie_cli(node, &["status"]).1;
        let status = Vec::from_iter(status.split_whitespace()).join(" ");
        let is_reported = status.contains("retention is blocked") && status.contains(reason);
        if is_reported { Ok(()) } else { Err(status) }
    });
    assert_eq!(list_names(node, BUCKET).len(), 4);

    // The start file names the base, so the other backup can be deleted.
    bucket.lock().unreadable = vec![("manual/manifest.json".to_owned(), FAILED)];
    assert_eq!(run_schedule(node, BUCKET, "--keep 1")["error_message"], "");
    let names = list_names(node, BUCKET);
    assert!(names.contains(&base) && !names.contains(&unneeded), "{names:?}");
    run_expecting_failure(node, &format!("backup delete {BUCKET} {base}"), "depends on");

    bucket.lock().unreadable.clear();
    run_expecting_success(node, &format!("restore {BUCKET} --name manual --into copy"));
    assert_eq!(run_expecting_success(node, "get k -k copy"), "manual");
}

#[test]
fn archived_rows_are_reported_by_name_and_not_built_on() {
    let bucket = Arc::new(Mutex::new(FakeBucket::default()));
    let cluster = start_node_with_bucket(&bucket);
    let node = &cluster.nodes[0];
    let value = String::from_iter((0..5000_u64).map(|it| format!("{:x}", it.pow(5) % 65_521)));
    run_expecting_success(node, &format!("put large {value}"));
    take_backup(node, BUCKET, "a", "");
    bucket.lock().unreadable.push(("a/rows/".to_owned(), ARCHIVED));
    take_backup(node, BUCKET, "b", "--incremental");
    let listed = run_for_json(node, &format!("backup list {BUCKET}"));
    let error = listed["backups"][0]["error_message"].as_str().expect("text");
    assert!(error.contains("a/rows/") && error.contains("archive storage class"), "{error}");
    assert_eq!(listed["backups"][1]["base"], "");
}

#[test]
fn backup_does_not_read_the_manifests_of_other_chains_again() {
    let bucket = Arc::new(Mutex::new(FakeBucket::default()));
    let cluster = start_node_with_bucket(&bucket);
    let node = &cluster.nodes[0];
    take_backup(node, BUCKET, "a", "");
    take_backup(node, BUCKET, "b", "");
    bucket.lock().reads.clear();
    run_expecting_success(node, &format!("backup create {BUCKET} --incremental"));
    let reads = bucket.lock().reads.clone();
    assert!(!reads.is_empty() && !reads.iter().any(|name| name.starts_with("a/")), "{reads:?}");
}
