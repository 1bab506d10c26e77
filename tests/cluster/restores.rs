//! Restores as clients see them: the keys, the availability of the keyspace, watches and grants.

mod handover;
mod mistakes;

use std::fs;
use std::path::{Path, PathBuf};

use coterie_proto::v1;
use coterie_proto::v1::watch_response::Kind;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for,
};
use serde_json::{Value, json};

use crate::backups::{chunk_files, run_expecting_failure, run_expecting_success};

const KEYS: usize = 20;

/// Creates the strong keyspace `orders`, sets its keys to `old`, and backs up the cluster. Returns
/// the destination.
fn back_up_orders(cluster: &Cluster) -> String {
    let node = &cluster.nodes[0];
    run_expecting_success(node, "keyspace create orders --mode strong");
    for number in 0..KEYS {
        wait_for("a key is written", WAIT_TIMEOUT, || {
            let reply = node.put(&format!("/v1/kv/orders/k{number}"), "old");
            if reply.status == 200 { Ok(()) } else { Err(reply.text()) }
        });
    }
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    let path = destination.display().to_string();
    run_expecting_success(node, &format!("backup create {path}"));
    path
}

/// Moves one chunk file out of the destination. Returns its current and its original path.
fn hide_chunk(destination: &str) -> (PathBuf, PathBuf) {
    let chunk = chunk_files(Path::new(destination)).remove(0);
    let hidden = Path::new(destination).with_file_name("hidden");
    fs::rename(&chunk, &hidden).expect("moved");
    (hidden, chunk)
}

/// Flips all bits of one chunk file. A restore then fails only after it has started.
fn invert_chunk(destination: &str) {
    let chunk = chunk_files(Path::new(destination)).remove(0);
    let bytes = fs::read(&chunk).expect("read");
    fs::write(chunk, Vec::from_iter(bytes.iter().map(|byte| !byte))).expect("written");
}

#[test]
fn keyspace_serves_no_client_until_its_restore_is_complete() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let path = back_up_orders(&cluster);
    run_expecting_success(node, "keyspace drop orders --yes");
    invert_chunk(&path);
    let restore = format!("restore {path} -k orders");
    run_expecting_failure(node, &restore, "run the same command again");
    for node in &cluster.nodes {
        let replies = [
            node.put("/v1/kv/orders/k0", "new"),
            node.get("/v1/kv/orders/k0"),
            node.delete("/v1/kv/orders/k0"),
            node.get("/v1/kv/orders?prefix=k"),
        ];
        for reply in replies {
            let error = reply.expect_status(503).json();
            assert_eq!(error["code"], "keyspace_restoring", "{error}");
        }
    }

    invert_chunk(&path);
    run_expecting_success(node, &restore);
    for (number, node) in (0..KEYS).zip(cluster.nodes.iter().cycle()) {
        assert_eq!(run_expecting_success(node, &format!("get k{number} -k orders")), "old");
    }
    run_expecting_success(node, "put k0 new -k orders");
    run_expecting_failure(node, &restore, "the keyspace already exists");
    assert_eq!(run_expecting_success(node, "get k0 -k orders"), "new");
}

#[test]
fn unusable_backup_does_not_leave_a_keyspace_unavailable() {
    let cluster = Cluster::start_with(1, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let path = back_up_orders(&cluster);
    let (hidden, chunk) = hide_chunk(&path);

    // A keyspace that is in use is not touched if a file is missing, and reopens if one is corrupt.
    run_expecting_success(node, "put k0 new -k orders");
    let overwrite = format!("restore {path} -k orders --overwrite");
    run_expecting_failure(node, &overwrite, "nothing was restored");
    fs::rename(hidden, chunk).expect("moved");
    invert_chunk(&path);
    run_expecting_failure(node, &overwrite, "is incomplete");
    run_expecting_success(node, "put k1 new -k orders");
    for expected in ["aborted the restore of orders", "no restore of orders is unfinished"] {
        let output = run_expecting_success(node, "restore --abort -k orders");
        assert!(output.starts_with(expected), "{output}");
    }
    for key in ["k0", "k1"] {
        assert_eq!(run_expecting_success(node, &format!("get {key} -k orders")), "new");
    }

    // An abort frees the name.
    let restore = format!("restore {path} -k orders --into copy");
    run_expecting_failure(node, &restore, "is incomplete");
    let output = run_expecting_success(node, "restore --abort -k copy -k orders --output json");
    assert_eq!(serde_json::from_str::<Value>(&output).expect("JSON")["aborted"], json!(["copy"]));
    run_expecting_success(node, "keyspace create copy --mode strong");
    invert_chunk(&path);
    run_expecting_failure(node, &restore, "the keyspace already exists");
    run_expecting_failure(node, "get k0 -k copy", "not found");
    let into_quorum = format!("restore {path} -k orders --into default --replace");
    run_expecting_failure(node, &into_quorum, "which has mode strong; restore into");
}

#[test]
fn lack_of_space_for_the_second_copy_is_reported_before_anything_starts() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let [node, full, _] = &cluster.nodes[..] else { unreachable!("three nodes") };
    let path = back_up_orders(&cluster);
    run_expecting_success(node, "put k0 new -k orders");
    run_expecting_success(full, "config set disk-reserve 100000TiB");
    let restore = format!("restore {path} -k orders");
    for command in [
        format!("{restore} --into copy"),
        format!("{restore} --replace"),
        format!("{restore} --missing"),
        "keyspace alter orders --shards 2 --yes".to_owned(),
    ] {
        run_expecting_failure(node, &command, "nothing was changed: node n2 needs about");
        let status = node.status().expect("the node is up").to_string();
        assert!(!status.contains("orders~") && !status.contains("copy~"), "{command}: {status}");
        assert_eq!(run_expecting_success(node, "get k0 -k orders"), "new");
    }
    run_expecting_success(full, "config set disk-reserve 1MiB");
    run_expecting_success(node, &format!("{restore} --replace"));
    assert_eq!(run_expecting_success(node, "get k0 -k orders"), "old");
}

/// Watches `orders` from `token`, and calls `action` once the watch exists. Returns the first
/// message that reports changes or a loss.
fn watch_orders(node: &NodeProcess, token: &str, action: impl FnOnce()) -> v1::WatchResponse {
    let grpc = node.grpc_clients();
    let request = v1::WatchRequest {
        keyspace: "orders".to_owned(),
        from: token.to_owned(),
        ..Default::default()
    };
    let mut stream = wait_for("the watch starts", WAIT_TIMEOUT, || {
        grpc.block_on(grpc.kv().watch(request.clone()))
    })
    .into_inner();
    action();
    loop {
        let message = grpc.block_on(stream.message()).expect("no error").expect("a message");
        if matches!(message.kind, Some(Kind::Changes(_) | Kind::Lost(_))) {
            return message;
        }
    }
}

#[test]
fn watch_is_lost_in_another_cluster_and_after_a_restore() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let path = back_up_orders(&cluster);
    let write = |node| drop(run_expecting_success(node, "put k0 new -k orders"));
    let is_lost = |message: &v1::WatchResponse| matches!(message.kind, Some(Kind::Lost(_)));
    let token = watch_orders(node, "", || write(node)).token;

    // Write until the other cluster's log has passed the token's position.
    let other = Cluster::start_with(1, &["--partitions=1"]);
    let restored = &other.nodes[0];
    run_expecting_success(restored, &format!("restore {path}"));
    for _ in 0..2 * KEYS {
        restored.put("/v1/kv/orders/k0", "new");
    }
    let lost = watch_orders(restored, &token, || write(restored));
    assert!(is_lost(&lost), "{lost:?}");
    assert!(is_lost(&watch_orders(restored, &lost.token, || write(restored))));
    let new_token = watch_orders(restored, "", || write(restored)).token;
    assert!(!is_lost(&watch_orders(restored, &new_token, || write(restored))));

    // A restore ends an open watch and invalidates earlier tokens, with or without a drop.
    let restore = format!("restore {path} -k orders --overwrite");
    assert!(is_lost(&watch_orders(node, &token, || drop(run_expecting_success(node, &restore)))));
    assert!(is_lost(&watch_orders(node, &token, || write(node))));
    run_expecting_success(node, "keyspace drop orders --yes");
    run_expecting_success(node, &restore);
    assert!(is_lost(&watch_orders(node, &token, || write(node))));
}

#[test]
fn grants_survive_drop_and_restore() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let path = back_up_orders(&cluster);
    for role in ["support", "former"] {
        run_expecting_success(node, &format!("role create {role}"));
        run_expecting_success(node, &format!("role grant {role} read -k orders --prefix k"));
    }
    run_expecting_success(node, &format!("backup create {path} --name with-roles"));
    run_expecting_success(node, "role revoke former read -k orders --prefix k");
    let grants = |role: &str| {
        let shown = run_expecting_success(node, &format!("role list {role} --output json"));
        serde_json::from_str::<Value>(&shown).expect("JSON")["grants"].take()
    };
    let granted = json!([{ "keyspace": "orders", "prefix": "k", "permission": "read" }]);
    let restore = format!("restore {path} --name with-roles -k orders");
    // The second round restores a backup of the first keyspace after its copy was dropped.
    for _ in 0..2 {
        run_expecting_success(node, "keyspace drop orders --yes");
        assert_eq!(grants("support"), json!([]));
        run_expecting_success(node, &restore);
        assert_eq!(grants("support"), granted);
        assert_eq!(grants("former"), json!([]), "a revoked grant stays revoked");
    }
    let (code, _, notes) =
        run_coterie_cli(node, &["restore", &path, "--name", "with-roles", "--users"]);
    assert!(code == 0 && notes.ends_with("that they have in the backup: former\n"), "{notes}");

    // A new keyspace with the same name does not inherit the grants.
    run_expecting_success(node, "keyspace drop orders --yes");
    run_expecting_success(node, "keyspace create orders");
    assert_eq!(grants("support"), json!([]));
}

#[test]
fn recovery_omits_no_keyspace_if_the_latest_backup_has_only_some() {
    let lost = Cluster::start_with(1, &["--partitions=1"]);
    let node = &lost.nodes[0];
    run_expecting_success(node, "keyspace create dropped");
    run_expecting_success(node, "keyspace create rec --merge record");
    run_expecting_success(node, "put k old -k rec");
    let path = back_up_orders(&lost);
    run_expecting_success(node, "keyspace drop dropped --yes");
    run_expecting_success(node, "put k new -k rec");
    run_expecting_success(node, "user create ada");
    run_expecting_success(node, &format!("backup create {path} -k rec --name partial"));

    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let new = &cluster.nodes[0];
    for arguments in [&["restore", &path][..], &["restore", &path, "--overwrite"]] {
        let (code, _, error) = run_coterie_cli(new, arguments);
        assert!(code == 1 && error.contains("lacks these keyspaces: default, orders;"), "{error}");
        for command in error.split('`').filter_map(|text| text.strip_prefix("coterie ")) {
            run_expecting_success(new, &format!("{command} --yes"));
        }
    }
    run_expecting_success(new, &format!("restore {path} --users"));
    assert_eq!(run_expecting_success(new, "get k -k rec"), "new");
    assert_eq!(run_expecting_success(new, "get k0 -k orders"), "old");
    assert!(run_expecting_success(new, "user list").contains("ada"));
    assert!(!run_expecting_success(new, "keyspace list").contains("dropped"));
    run_expecting_success(new, &format!("restore {path} -k orders --into copy"));

    // A backup of the new cluster must not hide those of the lost one.
    run_expecting_success(new, &format!("backup create {path} -k default"));
    for flag in ["--overwrite", "--users"] {
        run_expecting_failure(new, &format!("restore {path} {flag}"), "several clusters");
    }
}

#[test]
fn backup_of_one_keyspace_does_not_hide_the_backup_of_all() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let path = back_up_orders(&cluster);
    let assert_verification_fails = |reason| {
        run_expecting_failure(node, &format!("backup verify {path}"), reason);
        run_expecting_failure(node, &format!("backup verify {path} --offline"), reason);
    };
    let (hidden, chunk) = hide_chunk(&path);
    run_expecting_success(node, &format!("backup create {path} -k default --name partial"));
    assert_verification_fails("rows/pack");
    fs::rename(hidden, chunk).expect("moved");
    run_expecting_success(node, &format!("backup verify {path}"));

    let next =
        run_expecting_success(node, &format!("backup create {path} --incremental --name next"));
    assert_eq!(next, "wrote next\n", "no row has changed");
}
