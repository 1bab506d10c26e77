//! Backups of real clusters: written while nodes fail and clients write, restored elsewhere, and
//! refused by name where files are not what they were.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

use serde_json::Value;

use crate::access::Person;
use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_for, wait_until};

/// Runs a command that succeeds; its stdout.
#[track_caller]
fn run(node: &NodeProcess, words: &str) -> String {
    let (code, out, error) = coterie(node, &words.split(' ').collect::<Vec<_>>());
    assert_eq!(code, 0, "{words}: {out} {error}");
    out
}

/// Runs a command that fails with this reason.
#[track_caller]
fn fail(node: &NodeProcess, words: &str, reason: &str) {
    let (code, out, error) = coterie(node, &words.split(' ').collect::<Vec<_>>());
    assert!(code != 0 && error.contains(reason), "{words}: {code} {out} {error}");
}

/// All keys of a keyspace with their values. Versions of strong keyspaces are not restored.
fn rows(node: &NodeProcess, keyspace: &str, with_versions: bool) -> Vec<String> {
    let lines = run(node, &format!("export -k {keyspace}"));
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

/// Keyspaces of every kind, and whether their versions come back.
const KINDS: [(&str, &str, bool); 5] = [
    ("plain", "", true),
    ("drafts", "--merge siblings", true),
    ("hits", "--merge counter", true),
    ("tags", "--merge set", true),
    ("accounts", "--mode strong", false),
];

/// Makes them, with some keys in each.
fn fill(node: &NodeProcess) {
    for (keyspace, options, _) in KINDS {
        run(node, format!("keyspace create {keyspace} {options}").trim());
        for number in 0..30 {
            let key = format!("k{number}");
            let path = format!("/v1/{keyspace}/k{number}");
            match keyspace {
                "hits" => drop(run(node, &format!("incr {key} {} -k hits", number + 1))),
                "tags" => drop(run(node, &format!("update-set {key} -a x -a {key} -k tags"))),
                _ => wait_until("a key is written", PATIENCE, || {
                    let reply = node.put(&path, &format!("value {number}"));
                    if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
                }),
            }
        }
        if keyspace == "accounts" {
            // A set that ends, in the year 2100.
            let steps = r#"{"steps":[{"key":"k1","delete":true},
                {"key":"k1","change_set":{"add":["b","a"]}},
                {"key":"k1","expires_at_ms":4102444800000}]}"#;
            node.http("POST", "/v1/accounts", &[], steps.as_bytes()).expect(200);
        }
        // What was deleted does not come back.
        run(node, &format!("del k0 -k {keyspace}"));
    }
}

/// The files of a backup's rows.
fn pieces(place: &Path) -> Vec<PathBuf> {
    let backups = fs::read_dir(place).into_iter().flatten().flatten();
    let folders = backups.filter_map(|backup| fs::read_dir(backup.path().join("rows")).ok());
    let mut pieces: Vec<PathBuf> = folders.flatten().flatten().map(|file| file.path()).collect();
    pieces.sort();
    pieces
}

#[test]
fn a_backup_outlives_its_conductor_and_fits_into_another_cluster() {
    let cluster = Cluster::start_with(3, &["--partitions=32"]);
    let [node, other, conductor] = [0, 1, 2].map(|number| &cluster.nodes[number]);
    fill(node);
    let place = cluster.root.path().join("backups");
    fs::create_dir(&place).expect("a directory");
    let at = place.display().to_string();
    let is_over = AtomicBool::new(false);
    let written = std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut numbers = (0..100_000).take_while(|_| !is_over.load(Ordering::Relaxed));
            numbers.all(|number| node.put(&format!("/kv/load-{number}"), "v").status > 0)
        });
        let before = wait_for("there is some load", PATIENCE, || {
            let rows = rows(other, "default", true);
            if rows.is_empty() { Err("nothing is written") } else { Ok(rows) }
        });
        let backup = scope.spawn(|| coterie(conductor, &["backup", "create", &at, "--name=first"]));
        wait_until("some rows are written", PATIENCE, || match pieces(&place).is_empty() {
            true => Err("none yet"),
            false => Ok(()),
        });
        conductor.signal("KILL");
        let (code, told, error) = backup.join().expect("an answer");
        is_over.store(true, Ordering::Relaxed);
        assert!(code == 0 && told.starts_with("wrote first: "), "{told} {error}");
        before
    });
    let read = run(node, &format!("backup verify {at}"));
    assert!(read.starts_with("read first: "), "{read}");
    assert_eq!(run(node, &format!("backup verify {at} --offline")), read);

    let small = Cluster::start_with(1, &["--partitions=8"]);
    let restored = &small.nodes[0];
    run(restored, &format!("restore {at}"));
    for (keyspace, _, with_versions) in KINDS {
        let expected = rows(node, keyspace, with_versions);
        assert_eq!(expected.len(), 29, "{keyspace}");
        assert_eq!(rows(restored, keyspace, with_versions), expected, "{keyspace}");
    }
    let default = rows(restored, "default", true);
    assert!(written.iter().all(|row| default.binary_search(row).is_ok()), "written before");
    fail(restored, &format!("restore {at} -k plain"), "--into NAME");
    run(restored, &format!("restore {at} -k plain --into copy"));
    assert_eq!(rows(restored, "copy", true), rows(restored, "plain", true));
    for (keyspace, is_quorum) in [("plain", true), ("accounts", false)] {
        let (code, _, notes) = coterie(restored, &["restore", &at, "-k", keyspace, "--overwrite"]);
        assert_eq!((code, notes.contains("in quorum keyspaces")), (0, is_quorum), "{notes}");
    }
}

#[test]
fn what_is_not_as_it_was_written_is_named_and_nothing_is_restored_by_half_unseen() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let place = cluster.root.path().join("backups");
    let at = place.display().to_string();
    fail(node, &format!("backup create {at}"), "there is no such directory");
    fs::create_dir(&place).expect("a directory");
    fail(node, &format!("restore {at}"), "there is no complete backup");
    run(node, "put k v");
    run(node, &format!("backup create {at} --name a"));
    fail(node, &format!("backup create {at} --name a"), "choose another name");
    let piece = pieces(&place).remove(0);
    let manifest = place.join("a/manifest.json");
    let [rows_of, told] = [&piece, &manifest].map(|file| fs::read(file).expect("a file"));
    let mut changed = rows_of.clone();
    changed[20] ^= 1;
    let verify = |reason| {
        fail(node, &format!("backup verify {at} --name a"), reason);
        fail(node, &format!("backup verify {at} --name a --offline"), reason);
    };
    for (bytes, reason) in [(&rows_of[1..], "it was cut short"), (&changed[..], "was changed")] {
        fs::write(&piece, bytes).expect("written");
        verify(reason);
    }
    fs::remove_file(&piece).expect("removed");
    let restore = format!("restore {at} --into other");
    fail(node, &restore, "the same command goes on");
    assert!(run(node, "status --verbose").contains("not all rows of keyspace other are restored"));
    fs::write(&piece, &rows_of).expect("written");
    run(node, &restore);
    assert!(!run(node, "status --verbose").contains("not all rows"));
    assert_eq!(run(node, "get k -k other"), "v");
    fail(node, &restore, "a keyspace of that name exists");
    for (text, reason) in [("{}", "is another kind of file"), ("{", "is damaged")] {
        fs::write(&manifest, text).expect("written");
        verify(reason);
    }
    fs::write(&manifest, told).expect("written");

    run(node, "put k w");
    run(node, &format!("backup create {at} --name b --incremental"));
    fail(node, &format!("backup delete {at} a"), "\"b\" builds on \"a\"");
    run(node, &format!("restore {at} -k default --into newer"));
    assert_eq!(run(node, "get k -k newer"), "w");
    run(node, &format!("backup delete {at} b"));
    run(node, &format!("backup delete {at} a"));
    assert_eq!(fs::read_dir(&place).expect("a directory").count(), 0);
}

#[test]
fn a_backup_that_was_broken_off_goes_on_without_what_was_dropped_meanwhile() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let place = cluster.root.path().join("backups");
    let at = place.display().to_string();
    fs::create_dir(&place).expect("a directory");
    run(node, "keyspace create brief");
    run(node, "put k v");
    let create = format!("backup create {at} --name c");
    run(node, &create);
    fs::remove_file(place.join("c/manifest.json")).expect("removed");
    fail(node, &format!("{create} -k default"), "was begun with all keyspaces");
    run(node, "keyspace drop brief --yes");
    run(node, &create);
    let listed = run(node, &format!("backup list {at}"));
    assert!(!listed.contains("brief") && !listed.contains("not complete"), "{listed}");
    fs::create_dir(place.join("z")).expect("a directory");
    fs::write(place.join("z/manifest.json"), "{").expect("written");
    assert!(run(node, &format!("backup verify {at}")).starts_with("read c: 1 rows"));
}

#[test]
fn restored_rows_are_in_the_next_backup_though_they_are_old() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let place = cluster.root.path().join("backups");
    let at = place.display().to_string();
    fs::create_dir(&place).expect("a directory");
    run(node, "put k v");
    run(node, &format!("backup create {at} --name a"));
    run(node, &format!("restore {at} --into copy"));
    run(node, &format!("backup create {at} --name b --incremental"));
    run(node, &format!("restore {at} --name b -k copy --into again"));
    assert_eq!(run(node, "get k -k again"), "v");
}

#[test]
fn a_restoration_gives_way_to_a_later_one_into_its_keyspace() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let place = cluster.root.path().join("backups");
    let at = place.display().to_string();
    fs::create_dir(&place).expect("a directory");
    run(node, "put k v");
    run(node, &format!("backup create {at} --name a"));
    // Nobody writes to this pipe, so the first restoration stands still.
    let piece = pieces(&place).remove(0);
    fs::remove_file(&piece).expect("removed");
    assert!(Command::new("mkfifo").arg(&piece).status().expect("mkfifo runs").success());
    run(node, &format!("backup create {at} --name b"));
    std::thread::scope(|scope| {
        let first = format!("restore {at} --name a --into other");
        scope.spawn(move || fail(node, &first, "another restoration into the same keyspace"));
        wait_until("the first one has begun", PATIENCE, || {
            let status = run(node, "status --verbose");
            if status.contains("restored from a in") { Ok(()) } else { Err(status) }
        });
        run(node, &format!("restore {at} --name b --into other --overwrite"));
    });
    assert_eq!(run(node, "get k -k other"), "v");
    assert!(!run(node, "status --verbose").contains("not all rows"));
}

#[test]
fn a_cluster_keeps_its_schedule() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let place = cluster.root.path().join("backups");
    let at = place.display().to_string();
    fail(node, &format!("backup schedule {at} --every 1d"), "there is no such directory");
    fs::create_dir(&place).expect("a directory");
    run(node, "put k v");
    run(node, &format!("backup schedule {at} --every 1d --keep 1"));
    let status = wait_for("the first one is made", PATIENCE, || {
        let status = run(node, "status --verbose");
        if status.contains("none is made yet") { Err(status) } else { Ok(status) }
    });
    assert!(status.contains(&format!("to {at} every 1d, the last one made was due ")), "{status}");
    let listed = run(node, &format!("backup list {at} --output json"));
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let backup = &listed["backups"][0];
    assert!(backup["name"].as_str().is_some_and(|it| it.starts_with("scheduled-")), "{listed}");
    assert_eq!((&backup["rows"], &backup["keyspaces"][0]), (&1.into(), &"default".into()));
    let metrics = node.get("/metrics").text();
    assert!(metrics.contains(&format!("coterie_backup_age_seconds{{destination=\"{at}\"}}")));
    assert!(run(node, "backup schedule").contains("  due "));
    run(node, &format!("backup schedule {at} --drop"));
    assert!(!run(node, "status --verbose").contains("every 1d"));
}

#[test]
fn exported_keys_are_imported_once_however_often() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    fill(node);
    let person = Person { home: cluster.root.path().join("home"), cluster: &cluster };
    for (keyspace, options, _) in KINDS {
        run(node, format!("keyspace create {keyspace}-2 {options}").trim());
        let lines = run(node, &format!("export -k {keyspace}"));
        for _ in 0..2 {
            let (code, out, error) = person.try_to(&format!("import -k {keyspace}-2"), &lines);
            assert_eq!((code, out.as_str()), (0, "wrote 29 keys"), "{error}");
        }
        let copied = rows(node, &format!("{keyspace}-2"), false);
        assert_eq!(copied, rows(node, keyspace, false), "{keyspace}");
    }
    let (code, _, error) = person.try_to("import -k hits", r#"{"key":"k","value":"many"}"#);
    assert!(code == 2 && error.contains("\"k\" is not a number"), "{code}: {error}");
    let keys = run(node, "scan -k plain --keys-only --output json");
    let (code, _, error) = person.try_to("import -k plain", &keys);
    assert!(code == 2 && error.contains("line 1: missing field `value`"), "{code}: {error}");
    assert_eq!(run(node, "get k1 -k plain"), "value 1");
}
