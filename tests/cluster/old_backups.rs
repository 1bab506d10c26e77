//! Restores backups that were written by commit 9bdff1c3, before the formats and the cipher
//! changed.
//!
//! `old_backups/backups.tar.gz` was created by `old_backups/create.sh`, which lists every write. It
//! contains a backup key and two destinations, `plain` and `encrypted`. Each has a backup named
//! `full` and a later one named `incremental`. Do not recreate the archive with a newer binary.
//!
//! `old_backups/sorted_sets.tar.gz` was created in the same way by `create_sorted_sets.sh` and
//! commit 869fbbe6, whose sorted sets stored their members in row keys.

use std::path::Path;
use std::process::Command;

use coterie_test_support::harness::{Cluster, NodeProcess, run_coterie_cli};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::encryption::{files_containing, write_key_file};
use crate::redis::{RespConnection, RespReply};

/// When the key `expiring` expires in the quorum and the strong keyspace of each destination, in
/// Unix milliseconds. These times are in December 2036.
const PLAIN_EXPIRIES_MS: [u64; 2] = [2_113_674_098_815, 2_113_674_099_002];
const ENCRYPTED_EXPIRIES_MS: [u64; 2] = [2_113_674_100_586, 2_113_674_100_750];

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
fn run(node: &NodeProcess, args: &str) -> String {
    let (code, out, error) = run_coterie_cli(node, &args.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{args}: {out} {error}");
    out
}

fn export_rows(node: &NodeProcess, keyspace: &str) -> Vec<Value> {
    let lines = run(node, &format!("export -k {keyspace}"));
    lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect()
}

/// Returns the contents of a keyspace as an object that maps keys to values.
fn read_keyspace(node: &NodeProcess, keyspace: &str) -> Value {
    let entry = |row: &Value| {
        let key = row["key"].as_str().expect("a key");
        let value = match row["collection"].is_object() {
            true => json!(run(node, &format!("get {key} -k {keyspace}")).trim_end()),
            false => row["value"].clone(),
        };
        (key.to_owned(), value)
    };
    Value::Object(export_rows(node, keyspace).iter().map(entry).collect())
}

/// Asserts that the restored keyspaces have the contents of the full or the incremental backup.
fn assert_contents(node: &NodeProcess, is_incremental: bool, expiries_ms: [u64; 2]) {
    let mut values = json!({ "kept": "first", "expiring": "first" });
    if is_incremental {
        values["changed"] = json!("second");
        values["added"] = json!("second");
    } else {
        values["changed"] = json!("first");
        values["deleted-late"] = json!("first");
    }
    let count = if is_incremental { "42" } else { "40" };
    let set = if is_incremental { r#"["b","c"]"# } else { r#"["a","b"]"# };
    assert_eq!(read_keyspace(node, "default"), json!({ "greeting": "hello" }));
    assert_eq!(read_keyspace(node, "plain"), values);
    assert_eq!(read_keyspace(node, "hits"), json!({ "count": count }));
    assert_eq!(read_keyspace(node, "tags"), json!({ "set": set }));
    values["count"] = json!(count);
    values["set"] = json!(set);
    assert_eq!(read_keyspace(node, "accounts"), values);

    for (keyspace, expiry_ms) in ["plain", "accounts"].into_iter().zip(expiries_ms) {
        for row in export_rows(node, keyspace) {
            let expected = (row["key"] == "expiring").then_some(expiry_ms);
            assert_eq!(row["expires_at_ms"].as_u64(), expected, "{keyspace}: {row}");
            assert_eq!(
                row["collection"]["type"] == "set",
                row["key"] == "set",
                "{keyspace}: {row}"
            );
        }
    }

    let siblings = &["left", "right", "third"][..if is_incremental { 3 } else { 2 }];
    let drafts = export_rows(node, "drafts");
    assert_eq!(drafts.len(), 1, "{drafts:?}");
    assert_eq!(drafts[0]["siblings"], siblings.len(), "{drafts:?}");
    let (_, out, _) = run_coterie_cli(node, &["get", "draft", "-k", "drafts"]);
    assert!(siblings.iter().all(|sibling| out.contains(sibling)), "{out}");
}

fn extract_archive(name: &str) -> TempDir {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let archive =
        Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/cluster/old_backups").join(name);
    let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status();
    assert!(tar.expect("tar runs").success());
    dir
}

fn assert_old_backups_restore(destination: &str, is_encrypted: bool, expiries_ms: [u64; 2]) {
    let dir = extract_archive("backups.tar.gz");
    let path = dir.path().join(destination).display().to_string();
    let key_flag = format!("--backup-key-file={}", dir.path().join("key").display());
    let mut flags = vec!["--partitions=8"];
    flags.extend(is_encrypted.then_some(key_flag.as_str()));

    let cluster = Cluster::start_with(1, &flags);
    run(&cluster.nodes[0], &format!("restore {path} --name full"));
    assert_contents(&cluster.nodes[0], false, expiries_ms);
    drop(cluster);

    let cluster = Cluster::start_with(1, &flags);
    let node = &cluster.nodes[0];
    let verified = run(node, &format!("backup verify {path}"));
    assert!(verified.starts_with("read incremental: "), "{verified}");
    run(node, &format!("restore {path}"));
    assert_contents(node, true, expiries_ms);

    run(node, &format!("restore {path} --users"));
    let show = |what: &str| -> Value {
        serde_json::from_str(&run(node, &format!("{what} --output json"))).expect("JSON")
    };
    assert_eq!(show("user list alice")["roles"], json!(["support"]));
    let grants = json!([{ "keyspace": "plain", "prefix": "ke", "permission": "read" }]);
    assert_eq!(show("role list support")["grants"], grants);

    // New backups can share the destination. The old backups belong to another cluster, so they
    // cannot be a base, and the first new backup is a full one.
    run(node, &format!("backup create {path} --name new --incremental"));
    run(node, &format!("backup delete {path} incremental"));
    run(node, &format!("backup delete {path} full"));
    run(node, &format!("restore {path} --name new -k plain --into copy"));
    assert_eq!(read_keyspace(node, "copy"), read_keyspace(node, "plain"));
}

#[test]
fn old_plain_backups_are_restored() {
    assert_old_backups_restore("plain", false, PLAIN_EXPIRIES_MS);
}

#[test]
fn old_encrypted_backups_are_restored() {
    assert_old_backups_restore("encrypted", true, ENCRYPTED_EXPIRIES_MS);
}

/// Returns the members of the sorted set `jobs` in the incremental backup, with their scores.
fn expected_jobs() -> Vec<(u32, String)> {
    let padding = |number: u32| "x".repeat(number as usize % 3 * 150);
    let job = |number: u32| match number {
        0..50 => None,
        50..100 => Some((1000 - number, format!("old-member{}{number}", padding(number)))),
        _ => Some((number % 7, format!("old-member{}{number}", padding(number)))),
    };
    let mut jobs: Vec<_> = (0..650).filter_map(job).collect();
    jobs.sort();
    jobs
}

#[test]
fn old_sorted_sets_are_restored_without_plaintext_members() {
    let dir = extract_archive("sorted_sets.tar.gz");
    let mut cluster = Cluster::prepare(1, &["--partitions=8", "--replication-factor=1"]);
    let key_flag = write_key_file(&cluster, '7');
    let node = &mut cluster.nodes[0];
    node.spec.arguments.push(key_flag);
    node.start();
    node.wait_ready();
    let path = dir.path().join("backups").display().to_string();
    run(node, &format!("restore {path} -k queues --into wide --shards 2"));

    let mut redis = RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call("SELECT wide"), "+OK");
    let jobs = expected_jobs();
    let items = jobs.iter().flat_map(|(score, member)| [member.clone(), score.to_string()]);
    let expected = RespReply::Aggregate('*', items.map(RespReply::Bulk).collect());
    assert_eq!(redis.call("ZRANGE jobs 0 -1 WITHSCORES"), expected);
    for rank in [599, 300, 0] {
        let member = &jobs[rank].1;
        assert_eq!(redis.call(format!("ZRANK jobs {member}")), format!(":{rank}").as_str());
        assert_eq!(redis.call(format!("ZREM jobs {member}")), ":1");
    }
    assert_eq!(redis.call("ZRANK renamed old-member"), ":0");
    assert_eq!(redis.call("HGET hash field"), "value");
    node.terminate();
    assert_eq!(files_containing(&node.spec.data_dir, "old-member"), [""; 0]);
}
