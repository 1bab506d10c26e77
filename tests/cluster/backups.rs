//! Backups of real clusters: backups during writes and node failures, restores into another
//! cluster, and detection of corrupt files.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::Value;

use crate::access::CliUser;

/// Runs a command that must succeed, and returns its stdout.
#[track_caller]
pub(crate) fn run_expecting_success(node: &NodeProcess, args: &str) -> String {
    let (code, out, error) = run_coterie_cli(node, &args.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{args}: {out} {error}");
    out
}

/// Runs a command that must fail with the given message.
#[track_caller]
pub(crate) fn run_expecting_failure(node: &NodeProcess, args: &str, reason: &str) {
    let (code, out, error) = run_coterie_cli(node, &args.split(' ').collect::<Vec<_>>());
    assert!(code != 0 && error.contains(reason), "{args}: {code} {out} {error}");
}

/// Returns all rows of a keyspace as sorted JSON lines. Versions are included only if
/// `with_versions` is set, because a restore does not preserve them.
pub(crate) fn export_rows(node: &NodeProcess, keyspace: &str, with_versions: bool) -> Vec<String> {
    let lines = run_expecting_success(node, &format!("export -k {keyspace}"));
    let row = |line: &str| {
        let mut row: Value = serde_json::from_str(line).expect("JSON");
        if !with_versions {
            row["version"].take();
        }
        row.to_string()
    };
    let mut rows: Vec<String> = lines.lines().map(row).collect();
    rows.sort();
    rows
}

/// One test keyspace of each kind, with its options for `keyspace create`.
const TEST_KEYSPACES: [(&str, &str); 6] = [
    ("plain", ""),
    ("drafts", "--merge siblings"),
    ("hits", "--merge record"),
    ("tags", "--merge record"),
    ("profiles", "--merge record"),
    ("accounts", "--mode strong"),
];

/// Creates the keyspaces in `TEST_KEYSPACES` and writes some keys to each.
fn create_and_fill_keyspaces(node: &NodeProcess) {
    for (keyspace, options) in TEST_KEYSPACES {
        run_expecting_success(node, format!("keyspace create {keyspace} {options}").trim());
        for number in 0..30 {
            let key = format!("k{number}");
            let path = format!("/v1/kv/{keyspace}/k{number}");
            match keyspace {
                "hits" => drop(run_expecting_success(
                    node,
                    &format!("increment {key} {} -k hits", number + 1),
                )),
                "tags" => drop(run_expecting_success(
                    node,
                    &format!("update {key} --add x --add {key} -k tags"),
                )),
                "profiles" => drop(run_expecting_success(
                    node,
                    &format!("update {key} --set name=Ada --incr n=2 --add tags={key} -k profiles"),
                )),
                _ => wait_until("a key is written", WAIT_TIMEOUT, || {
                    let reply = node.put(&path, &format!("value {number}"));
                    if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
                }),
            }
        }
        if keyspace == "accounts" {
            // Replace one value with a set that expires in a year.
            let transaction = r#"{"operations":[{"key":"k1","delete":true},
                {"key":"k1","change_set":{"add":["b","a"]}},
                {"key":"k1","ttl_ms":31536000000}]}"#;
            node.http_request("POST", "/v1/kv/accounts", &[], transaction.as_bytes())
                .expect_status(200);
        }
        // A deleted key must not be restored.
        run_expecting_success(node, &format!("delete k0 -k {keyspace}"));
    }
}

/// Returns the chunk files of all backups at `destination`.
pub(crate) fn chunk_files(destination: &Path) -> Vec<PathBuf> {
    let backups = fs::read_dir(destination).into_iter().flatten().flatten();
    let directories = backups.filter_map(|backup| fs::read_dir(backup.path().join("rows")).ok());
    let mut chunk_files: Vec<PathBuf> =
        directories.flatten().flatten().map(|file| file.path()).collect();
    chunk_files.sort();
    chunk_files
}

#[test]
fn backup_survives_coordinator_failure_and_restores_elsewhere() {
    let cluster = Cluster::start_with(3, &["--partitions=32"]);
    let [node, other, coordinator] = [0, 1, 2].map(|number| &cluster.nodes[number]);
    create_and_fill_keyspaces(node);
    // A restore must keep changed TTLs, and must not apply the default TTL to the other keys.
    for (keyspace, _) in TEST_KEYSPACES {
        run_expecting_success(node, &format!("expire k2 10d -k {keyspace}"));
    }
    run_expecting_success(node, "keyspace alter profiles --default-ttl 30d");
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display().to_string();
    let stop = AtomicBool::new(false);
    // Start a backup under write load, and kill its coordinator midway.
    let written = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut numbers = (0..100_000).take_while(|_| !stop.load(Ordering::Relaxed));
            numbers.all(|number| node.put(&format!("/kv/load-{number}"), "v").status > 0)
        });
        let before = wait_for("the first writes are visible", WAIT_TIMEOUT, || {
            let rows = export_rows(other, "default", false);
            if rows.is_empty() { Err("nothing is written") } else { Ok(rows) }
        });
        let backup = scope
            .spawn(|| run_coterie_cli(coordinator, &["backup", "create", &path, "--name=first"]));
        wait_until("the backup has written a chunk", WAIT_TIMEOUT, || {
            match chunk_files(&destination).is_empty() {
                true => Err("none yet"),
                false => Ok(()),
            }
        });
        coordinator.send_signal("KILL");
        let (code, out, error) = backup.join().expect("a response");
        stop.store(true, Ordering::Relaxed);
        assert!(code == 0 && out.starts_with("wrote first: "), "{out} {error}");
        before
    });
    let read = run_expecting_success(node, &format!("backup verify {path}"));
    assert!(read.starts_with("read first: "), "{read}");
    assert_eq!(run_expecting_success(node, &format!("backup verify {path} --offline")), read);

    // Restore into a cluster with a different number of nodes and partitions.
    let small = Cluster::start_with(1, &["--partitions=8"]);
    let restored = &small.nodes[0];
    run_expecting_success(restored, &format!("restore {path}"));
    for (keyspace, _) in TEST_KEYSPACES {
        let expected = export_rows(node, keyspace, false);
        assert_eq!(expected.len(), 29, "{keyspace}");
        assert_eq!(export_rows(restored, keyspace, false), expected, "{keyspace}");
    }
    // The default TTL is restored too, so a new key expires.
    run_expecting_success(restored, "update new --set name=Grace -k profiles");
    for row in export_rows(restored, "profiles", true) {
        let row: Value = serde_json::from_str(&row).expect("JSON");
        let expires = row["key"] == "k2" || row["key"] == "new";
        assert_eq!(row["expires_at_ms"].is_u64(), expires, "{row}");
        assert!(row["fields"]["name"].is_string(), "{row}");
    }
    let default = export_rows(restored, "default", false);
    assert!(
        written.iter().all(|row| default.binary_search(row).is_ok()),
        "rows written before the backup must be restored"
    );
    run_expecting_failure(restored, &format!("restore {path} -k plain"), "--into NAME");
    run_expecting_success(restored, &format!("restore {path} -k plain --into copy"));
    assert_eq!(export_rows(restored, "copy", false), export_rows(restored, "plain", false));
}

#[test]
fn corrupt_backups_and_partial_restores_are_reported() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    let path = destination.display().to_string();
    run_expecting_failure(node, &format!("backup create {path}"), "directory does not exist");
    fs::create_dir(&destination).expect("a directory");
    run_expecting_failure(node, &format!("restore {path}"), "no complete backup found");
    run_expecting_success(node, "put k v");
    run_expecting_success(node, &format!("backup create {path} --name a"));
    run_expecting_failure(node, &format!("backup create {path} --name a"), "choose another name");
    // Verification detects a truncated or modified chunk.
    let chunk = chunk_files(&destination).remove(0);
    let manifest = destination.join("a/manifest.json");
    let [chunk_bytes, manifest_bytes] =
        [&chunk, &manifest].map(|file| fs::read(file).expect("a file"));
    let mut changed = chunk_bytes.clone();
    changed[20] ^= 1;
    let verify = |reason| {
        run_expecting_failure(node, &format!("backup verify {path} --name a"), reason);
        run_expecting_failure(node, &format!("backup verify {path} --name a --offline"), reason);
    };
    for (bytes, reason) in
        [(&chunk_bytes[..20], "it was truncated"), (&changed[..], "it was modified")]
    {
        fs::write(&chunk, bytes).expect("written");
        verify(reason);
    }
    // A restore that fails midway is reported in the status and can be resumed.
    let restore = format!("restore {path} --into other");
    run_expecting_failure(node, &restore, "run the same command again");
    let (_, status, _) = run_coterie_cli(node, &["status", "--verbose"]);
    assert!(status.starts_with("WARNING") && status.contains("restore --abort"), "{status}");
    fs::write(&chunk, &chunk_bytes).expect("written");
    run_expecting_success(node, &restore);
    assert!(!run_expecting_success(node, "status --verbose").contains("restore --abort"));
    assert_eq!(run_expecting_success(node, "get k -k other"), "v");
    run_expecting_failure(node, &restore, "the keyspace already exists");
    for (text, reason) in [("{}", "is not a Coterie backup file"), ("{", "is corrupt")] {
        fs::write(&manifest, text).expect("written");
        verify(reason);
    }
    fs::write(&manifest, manifest_bytes).expect("written");

    // A base backup cannot be deleted while an incremental backup depends on it.
    run_expecting_success(node, "put k w");
    run_expecting_success(node, &format!("backup create {path} --name b --incremental"));
    run_expecting_failure(node, &format!("backup delete {path} a"), "\"b\" depends on \"a\"");
    run_expecting_success(node, &format!("restore {path} -k default --into newer"));
    assert_eq!(run_expecting_success(node, "get k -k newer"), "w");
    run_expecting_success(node, &format!("backup delete {path} b"));
    run_expecting_success(node, &format!("backup delete {path} a"));
    assert_eq!(fs::read_dir(&destination).expect("a directory").count(), 0);
}

#[test]
fn restore_without_rows_prints_a_warning() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display().to_string();
    for (name, has_rows) in [("empty", false), ("filled", true)] {
        if has_rows {
            run_expecting_success(node, "put k v");
        }
        run_expecting_success(node, &format!("backup create {path} --name {name} -k default"));
        let (code, _, errors) =
            run_coterie_cli(node, &["restore", &path, "--name", name, "--into", name]);
        assert_eq!(code, 0, "{errors}");
        assert_eq!(errors.contains("has no rows"), !has_rows, "{errors}");
    }
}

#[test]
fn resumed_backup_omits_dropped_keyspace() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    let path = destination.display().to_string();
    fs::create_dir(&destination).expect("a directory");
    run_expecting_success(node, "keyspace create brief");
    run_expecting_success(node, "put k v");
    let create = format!("backup create {path} --name c");
    run_expecting_success(node, &create);
    fs::remove_file(destination.join("c/manifest.json")).expect("removed");
    run_expecting_failure(node, &format!("{create} -k default"), "was started for all keyspaces");
    run_expecting_success(node, "keyspace drop brief --yes");
    run_expecting_success(node, &create);
    let listed = run_expecting_success(node, &format!("backup list {path}"));
    assert!(!listed.contains("brief") && !listed.contains("incomplete"), "{listed}");
    fs::create_dir(destination.join("z")).expect("a directory");
    fs::write(destination.join("z/manifest.json"), "{").expect("written");
    assert!(
        run_expecting_success(node, &format!("backup verify {path}")).starts_with("read c: 1 row,")
    );
}

#[test]
fn old_incomplete_backup_is_resumed_only_on_request() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let create = format!("backup create {} --name nightly", destination.display());
    run_expecting_success(node, &create);
    fs::remove_file(destination.join("nightly/manifest.json")).expect("removed");
    let start_file = destination.join("nightly/begun.json");
    let start = fs::read(&start_file).expect("a file");
    let mut start: serde_json::Value = serde_json::from_slice(&start).expect("JSON");
    let started_ms = &mut start["document"]["summary"]["started_ms"];
    *started_ms = (started_ms.as_u64().expect("a time") - 86_400_000).into();
    fs::write(start_file, start.to_string()).expect("written");

    run_expecting_failure(node, &create, "its parts lack later writes");
    run_expecting_success(node, &format!("{create} --resume"));
    run_expecting_success(node, &format!("backup verify {}", destination.display()));
}

#[test]
fn incremental_backup_includes_restored_rows() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    let path = destination.display().to_string();
    fs::create_dir(&destination).expect("a directory");
    run_expecting_success(node, "put k v");
    run_expecting_success(node, &format!("backup create {path} --name a"));
    run_expecting_success(node, &format!("restore {path} --into copy"));
    run_expecting_success(node, &format!("backup create {path} --name b --incremental"));
    run_expecting_success(node, &format!("restore {path} --name b -k copy --into again"));
    assert_eq!(run_expecting_success(node, "get k -k again"), "v");
}

#[test]
fn later_restore_cancels_earlier_one() {
    let mut cluster = Cluster::start_with(3, &["--partitions=4"]);
    let destination = cluster.root.path().join("backups");
    let path = destination.display().to_string();
    fs::create_dir(&destination).expect("a directory");
    let node = &cluster.nodes[0];
    for name in ["a", "b"] {
        run_expecting_success(node, &format!("put k {name}"));
        run_expecting_success(node, &format!("backup create {path} --name {name}"));
    }
    // The target keyspace needs all three replicas for a write, so restores stall while one is down.
    run_expecting_success(node, "keyspace create other -w 3");
    assert!(cluster.nodes[2].terminate().success());
    let [node, _, stopped] = &mut cluster.nodes[..] else { unreachable!("three nodes") };
    let node = &*node;
    std::thread::scope(|scope| {
        let [first, second] = ["a", "b"]
            .map(|name| format!("restore {path} --name {name} --into other --replace --force"));
        let first = scope.spawn(move || {
            run_expecting_failure(node, &first, "another restore into the same keyspace")
        });
        wait_until("the first restore has started", WAIT_TIMEOUT, || {
            let (_, status, _) = run_coterie_cli(node, &["status", "--verbose"]);
            if status.contains("other~") { Ok(()) } else { Err(status) }
        });
        scope.spawn(move || run_expecting_success(node, &second));
        first.join().expect("the first restore is canceled");
        stopped.start();
    });
    assert_eq!(run_expecting_success(node, "get k -k other"), "b");
    // Another node may not have applied the end of the restore yet.
    wait_until("no node reports a partial restore", WAIT_TIMEOUT, || {
        let (_, status, _) = run_coterie_cli(node, &["status", "--verbose"]);
        let is_clear = status.contains("n1") && !status.contains("restore --abort");
        if is_clear { Ok(()) } else { Err(status) }
    });
}

#[test]
fn backups_are_taken_on_schedule() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let destination = cluster.root.path().join("backups");
    let path = destination.display().to_string();
    run_expecting_failure(
        node,
        &format!("backup schedule {path} --every 1d"),
        "directory does not exist",
    );
    fs::create_dir(&destination).expect("a directory");
    run_expecting_success(node, "put k v");
    run_expecting_success(node, &format!("backup schedule {path} --every 1d --keep 1"));
    let status = wait_for("the first scheduled backup completes", WAIT_TIMEOUT, || {
        let status = run_expecting_success(node, "status --verbose");
        if status.contains("no successful backup yet") { Err(status) } else { Ok(status) }
    });
    assert!(
        status.contains(&format!("to {path} every 1d, the last successful backup completed ")),
        "{status}"
    );
    let listed = run_expecting_success(node, &format!("backup list {path} --output json"));
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let backup = &listed["backups"][0];
    assert!(backup["name"].as_str().is_some_and(|name| name.starts_with("scheduled-")), "{listed}");
    assert_eq!((&backup["row_count"], &backup["keyspaces"][0]), (&1.into(), &"default".into()));
    let metrics = node.get("/metrics").text();
    assert!(metrics.contains(&format!("coterie_backup_age_seconds{{destination=\"{path}\"}}")));
    assert!(run_expecting_success(node, "backup schedule").contains(" ago"));
    // The backup was scheduled for the previous midnight, but its age counts from its completion.
    let schedules = run_expecting_success(node, "backup schedule --output json");
    let schedules: Value = serde_json::from_str(&schedules).expect("JSON");
    let last_success_ms = schedules["schedules"][0]["last_success_ms"].as_u64();
    assert!(last_success_ms >= backup["completed_ms"].as_u64(), "{schedules} {listed}");
    run_expecting_success(node, &format!("backup schedule {path} --drop"));
    assert!(!run_expecting_success(node, "status --verbose").contains("every 1d"));
}

#[test]
fn import_is_idempotent() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    create_and_fill_keyspaces(node);
    let cli_user = CliUser { home: cluster.root.path().join("home"), cluster: &cluster };
    for (keyspace, options) in TEST_KEYSPACES {
        run_expecting_success(node, format!("keyspace create {keyspace}-2 {options}").trim());
        let lines = run_expecting_success(node, &format!("export -k {keyspace}"));
        for _ in 0..2 {
            let (code, out, error) = cli_user.try_run(&format!("import -k {keyspace}-2"), &lines);
            assert_eq!((code, out.as_str()), (0, "imported 29 keys"), "{error}");
        }
        let copied = export_rows(node, &format!("{keyspace}-2"), false);
        assert_eq!(copied, export_rows(node, keyspace, false), "{keyspace}");
    }
    let keys = run_expecting_success(node, "scan -k plain --keys-only --output json");
    let (code, _, error) = cli_user.try_run("import -k plain", &keys);
    assert!(code == 2 && error.contains("line 1: missing field `value`"), "{code}: {error}");
    assert_eq!(run_expecting_success(node, "get k1 -k plain"), "value 1");
}

/// Not even root can create a directory in sysfs.
#[cfg(target_os = "linux")]
#[test]
fn backup_to_a_read_only_directory_names_the_remedy() {
    let cluster = Cluster::start_with(1, &["--partitions=2"]);
    let remedy = "ReadWritePaths=/sys/dev";
    run_expecting_failure(&cluster.nodes[0], "backup create /sys/dev", remedy);
}
