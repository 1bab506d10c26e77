//! Backup destinations that are shared, incomplete, not mounted, or hold something else.

use std::fs::{self, File};
use std::path::Path;
use std::process::Command;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::{Value, json};

use crate::backups::{chunk_files, run_expecting_failure, run_expecting_success};

/// Creates a directory and its parents, and returns its path.
fn create_directory(path: &Path) -> String {
    fs::create_dir_all(path).expect("a directory");
    path.display().to_string()
}

/// Starts one node that stores the key `k`, and creates an empty destination.
fn start_node_with_destination() -> (Cluster, String) {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    run_expecting_success(&cluster.nodes[0], "put k v");
    let path = create_directory(&cluster.root.path().join("backups"));
    (cluster, path)
}

/// Returns the entry of one backup in `backup list`.
fn list_entry(node: &NodeProcess, destination: &str, name: &str) -> Value {
    let listed = run_expecting_success(node, &format!("backup list {destination} --output json"));
    let listed: Value = serde_json::from_str(&listed).expect("JSON");
    let mut backups = listed["backups"].as_array().expect("a list").iter();
    backups.find(|backup| backup["name"] == name).cloned().unwrap_or_default()
}

#[test]
fn delete_removes_only_files_of_a_verified_backup() {
    let (cluster, path) = start_node_with_destination();
    let node = &cluster.nodes[0];
    let destination = Path::new(&path);
    let photos = ["photos/2026/cat.jpg", "photos/manifest.json"].map(|file| destination.join(file));
    create_directory(&destination.join("photos/2026"));
    photos.iter().for_each(|file| fs::write(file, "{}").expect("written"));
    run_expecting_failure(node, &format!("backup delete {path} photos"), "nothing was deleted");
    assert!(photos.iter().all(|file| file.exists()));

    // Creating a backup cannot turn a directory into one that may be deleted.
    fs::remove_file(&photos[1]).expect("removed");
    let create = format!("backup create {path} --name photos");
    run_expecting_failure(node, &create, "photos/2026/cat.jpg, which is not part of a backup");

    let data_dir = node.spec.data_dir.display();
    run_expecting_failure(node, &format!("backup delete {data_dir} wal"), "data directory");
    let root = cluster.root.path().display();
    run_expecting_failure(node, &format!("backup delete {root} n1"), "nothing was deleted");

    // A backup with a corrupt manifest can be deleted, and other files in its directory are kept.
    run_expecting_success(node, &format!("backup create {path} --name a"));
    fs::write(destination.join("a/manifest.json"), "{").expect("written");
    fs::write(destination.join("a/notes.txt"), "keep").expect("written");
    run_expecting_success(node, &format!("backup delete {path} a"));
    let remaining = fs::read_dir(destination.join("a")).expect("a directory").flatten();
    assert_eq!(remaining.map(|file| file.file_name()).collect::<Vec<_>>(), ["notes.txt"]);
}

#[test]
fn node_accesses_only_allowed_destinations() {
    let storage = tempfile::tempdir().expect("a temporary directory");
    let [allowed, nested, other] = ["backups", "backups/daily", "backups-2"]
        .map(|dir| create_directory(&storage.path().join(dir)));
    std::os::unix::fs::symlink(&other, format!("{allowed}/link")).expect("linked");
    let flag = format!("--backup-destinations={allowed}");
    let cluster = Cluster::start_with(1, &["--partitions=4", &flag]);
    let node = &cluster.nodes[0];
    run_expecting_success(node, &format!("backup create {nested}"));
    let escapes = [format!("{allowed}/../backups-2"), format!("{allowed}/link")];
    for destination in [&other, &escapes[0], &escapes[1], "s3://bucket/prefix"] {
        for command in [
            "backup create DEST",
            "backup list DEST",
            "backup verify DEST",
            "backup delete DEST a",
            "backup schedule DEST --every 1d",
            "restore DEST",
        ] {
            let command = command.replace("DEST", destination);
            run_expecting_failure(node, &command, "--backup-destinations allows only");
        }
    }
    assert_eq!(fs::read_dir(&other).expect("a directory").count(), 0);
}

#[test]
fn list_agrees_with_restore_if_only_one_member_can_read_the_destination() {
    let storage = tempfile::tempdir().expect("a temporary directory");
    let path = storage.path().display().to_string();
    let mut cluster = Cluster::start_with(2, &["--partitions=4"]);
    run_expecting_success(&cluster.nodes[0], "put k v");
    run_expecting_success(&cluster.nodes[0], &format!("backup create {path} --name a"));
    cluster.nodes[1].kill();
    cluster.nodes[1].spec.arguments.push("--backup-destinations=s3://other".to_owned());
    cluster.nodes[1].start();
    cluster.wait_until_formed();
    let node = &cluster.nodes[0];
    assert_eq!(list_entry(node, &path, "a")["error_message"], "");
    run_expecting_success(node, &format!("restore {path} --into copy"));
    assert_eq!(run_expecting_success(node, "get k -k copy"), "v");
}

#[test]
fn clusters_that_share_a_schedule_and_destination_keep_their_own_backups() {
    let storage = tempfile::tempdir().expect("a temporary directory");
    let path = storage.path().display();
    let clusters = ["first", "second"].map(|value| {
        let cluster = Cluster::start_with(1, &["--partitions=4"]);
        let node = &cluster.nodes[0];
        run_expecting_success(node, &format!("put k {value}"));
        run_expecting_success(node, &format!("backup schedule {path} --every 1d --keep 1"));
        (cluster, value)
    });
    for (cluster, _) in &clusters {
        wait_until("the scheduled backup completes", WAIT_TIMEOUT, || {
            let schedules = run_expecting_success(&cluster.nodes[0], "backup schedule");
            if schedules.contains(" ago") { Ok(()) } else { Err(schedules) }
        });
    }
    for (cluster, value) in &clusters {
        let node = &cluster.nodes[0];
        run_expecting_success(node, &format!("restore {path} --into copy"));
        assert_eq!(run_expecting_success(node, "get k -k copy"), *value);
    }
    // Without a cluster, neither backup is the obvious choice.
    let verify = format!("backup verify {path} --offline");
    run_expecting_failure(&clusters[0].0.nodes[0], &verify, "backups of several clusters");
}

/// Regression test: a schedule was accepted in the middle of the rolling restart that added its
/// destination, and its first backup failed.
#[test]
fn schedule_is_rejected_until_every_member_can_use_the_destination() {
    let mut cluster = Cluster::prepare(2, &["--partitions=4"]);
    cluster.nodes[1].spec.arguments.push("--backup-destinations=s3://other".to_owned());
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_until_formed();
    let path = create_directory(&cluster.root.path().join("backups"));
    let schedule = format!("backup schedule {path} --every 1d");
    run_expecting_failure(&cluster.nodes[0], &schedule, "--backup-destinations allows only");

    cluster.nodes[1].kill();
    cluster.nodes[1].spec.arguments.pop();
    cluster.nodes[1].start();
    cluster.wait_until_formed();
    run_expecting_success(&cluster.nodes[0], &schedule);
}

#[test]
fn incremental_backup_is_full_if_its_base_cannot_be_restored() {
    let (cluster, path) = start_node_with_destination();
    let node = &cluster.nodes[0];
    let destination = Path::new(&path);
    let create = |name: &str| {
        run_expecting_success(node, &format!("backup create {path} --name {name} --incremental"));
        run_expecting_success(node, &format!("backup verify {path} --name {name}"));
        list_entry(node, &path, name)["base"].take()
    };
    assert_eq!([create("a"), create("b")], ["", "a"]);
    let assert_broken = |name: &str, reason: &str| {
        let error = list_entry(node, &path, name)["error_message"].to_string();
        assert!(error.contains("cannot be restored") && error.contains(reason), "{name}: {error}");
    };
    assert_eq!(list_entry(node, &path, "b")["error_message"], "");
    fs::remove_dir_all(destination.join("a")).expect("removed");
    assert_broken("b", "does not exist");
    assert_eq!(create("c"), "", "the base of the base is missing");

    let last_chunk = || chunk_files(destination).pop().expect("a chunk");
    fs::remove_file(last_chunk()).expect("removed");
    assert_broken("c", "is missing");
    assert_eq!(create("d"), "", "a file of the base is missing");
    fs::write(last_chunk(), "short").expect("written");
    assert_broken("d", "truncated");
    assert_eq!(create("e"), "", "a file of the base is truncated");

    // An interrupted backup has already chosen its base, so it cannot be completed without it.
    assert_eq!(create("f"), "e");
    fs::remove_file(destination.join("f/manifest.json")).expect("removed");
    fs::remove_dir_all(destination.join("e")).expect("removed");
    let resume = format!("backup create {path} --name f --incremental");
    run_expecting_failure(node, &resume, "base backup \"e\" cannot be restored");
}

#[test]
fn incremental_backup_rejects_another_base_with_the_same_name() {
    let (cluster, path) = start_node_with_destination();
    let node = &cluster.nodes[0];
    let destination = Path::new(&path);
    let create = |name: &str| format!("backup create {path} --name {name} --incremental");
    run_expecting_success(node, &create("a"));
    run_expecting_success(node, &create("b"));
    let original = cluster.root.path().join("original");
    fs::rename(destination.join("a"), &original).expect("moved");
    run_expecting_success(node, "put k changed");
    run_expecting_success(node, &format!("backup create {path} --name a"));
    let replaced = "base backup \"a\" was replaced";
    for command in
        ["backup verify DEST", "backup verify DEST --offline", "restore DEST --into copy"]
    {
        let command = format!("{} --name b", command.replace("DEST", &path));
        run_expecting_failure(node, &command, replaced);
    }
    for flag in ["", " --offline"] {
        let listed = run_expecting_success(node, &format!("backup list {path}{flag}"));
        assert!(listed.contains(&format!("cannot be restored: {replaced}")), "{listed}");
    }

    // With the original base back in place, `b` can be restored again, but `c` cannot.
    run_expecting_success(node, &create("c"));
    assert_eq!(list_entry(node, &path, "c")["base"], "a");
    let replacement = cluster.root.path().join("replacement");
    fs::rename(destination.join("a"), &replacement).expect("moved");
    fs::rename(&original, destination.join("a")).expect("moved");
    run_expecting_success(node, &format!("restore {path} --name b --into copy"));
    assert_eq!(run_expecting_success(node, "get k -k copy"), "v");
    run_expecting_success(node, &create("d"));
    assert_eq!(list_entry(node, &path, "d")["base"], "", "the base of `c` was replaced");

    // An interrupted backup cannot be completed on another base either.
    fs::remove_file(destination.join("c/manifest.json")).expect("removed");
    run_expecting_failure(node, &create("c"), replaced);
}

#[test]
#[cfg(target_os = "linux")]
fn backup_fails_if_destination_is_not_mounted_on_one_node() {
    // The destination is relative to each node's working directory, so it is a different directory
    // on the last node.
    const DESTINATION: &str = "/proc/self/cwd/backups";
    let mut cluster = Cluster::prepare(3, &["--partitions=4"]);
    let root = cluster.root.path().to_owned();
    for (node, disk) in cluster.nodes.iter_mut().zip(["shared", "shared", "local"]) {
        create_directory(&root.join(disk).join("backups"));
        node.spec.environment.push(("DISK".to_owned(), root.join(disk).display().to_string()));
        node.spec.wrapper = &["sh", "-c", r#"cd "$DISK" && exec "$0" "$@""#];
        node.start();
    }
    cluster.wait_until_formed();
    let create = format!("backup create {DESTINATION} --name a");
    run_expecting_failure(&cluster.nodes[0], &create, "is missing on n3");
    run_expecting_failure(&cluster.nodes[2], &create, "is not the same storage on all nodes");
    for disk in ["shared", "local"] {
        assert_eq!(fs::read_dir(root.join(disk).join("backups")).expect("listed").count(), 0);
    }

    fs::remove_dir(root.join("local/backups")).expect("removed");
    std::os::unix::fs::symlink(root.join("shared/backups"), root.join("local/backups"))
        .expect("linked");
    run_expecting_success(&cluster.nodes[2], &create);
}

#[test]
fn hostile_files_are_reported_without_being_read() {
    let (cluster, path) = start_node_with_destination();
    let node = &cluster.nodes[0];
    let destination = Path::new(&path);
    run_expecting_success(node, &format!("backup create {path} --name a"));
    let manifest = destination.join("a/manifest.json");
    let original = fs::read(&manifest).expect("a manifest");
    let manifest_of = |name: &str| {
        create_directory(&destination.join(name));
        destination.join(name).join("manifest.json")
    };
    let error_of = |name: &str| list_entry(node, &path, name)["error_message"].to_string();
    let create_sparse = |file: &Path| {
        File::create(file).and_then(|file| file.set_len(1 << 30)).expect("a sparse file");
    };

    create_sparse(&manifest_of("sparse"));
    assert!(error_of("sparse").contains("exceeds its size limit"), "{}", error_of("sparse"));
    assert!(Command::new("mkfifo").arg(manifest_of("fifo")).status().expect("mkfifo").success());
    assert!(error_of("fifo").contains("not a regular file"), "{}", error_of("fifo"));
    std::os::unix::fs::symlink("/dev/zero", manifest_of("link")).expect("linked");
    assert!(error_of("link").contains("cannot read"), "{}", error_of("link"));
    fs::write(manifest_of("copy"), &original).expect("written");
    assert!(error_of("copy").contains("another name"), "{}", error_of("copy"));

    let verify_edited = |edit: fn(&mut Value), reason: &str| {
        let mut file: Value = serde_json::from_slice(&original).expect("JSON");
        edit(&mut file["document"]);
        fs::write(&manifest, file.to_string()).expect("written");
        run_expecting_failure(node, &format!("backup verify {path}"), reason);
        run_expecting_failure(node, &format!("backup verify {path} --offline"), reason);
    };
    verify_edited(|document| document["parts"] = json!([]), "is corrupt");
    verify_edited(|document| document["parts"][0]["rows"] = json!(u64::MAX), "is corrupt");
    verify_edited(|document| document["summary"]["started_ms"] = json!(u64::MAX), "in the future");
    fs::write(&manifest, &original).expect("written");

    // Only the chunk's range of the pack is read.
    create_sparse(&chunk_files(destination)[0]);
    let (code, _, error) = run_coterie_cli(node, &["backup", "verify", &path]);
    assert!(code != 0 && error.contains("does not match the SHA-256 checksum"), "{error}");
}
