//! Restores that undo mistakes, also while nodes fail. Each runs through the CLI and through the API.

use std::fs;

use coterie_proto::v1::{BackupAction, BackupRequest};
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, run_to_completion, wait_until,
};
use serde_json::{Value, json};

use crate::backups::{export_rows, run_expecting_success};
use crate::expiry::unix_time_ms;

/// Reaps tombstones after seconds, so that the rows of a backup are soon below the reap floor.
const FLAGS: [&str; 5] = [
    "--partitions=8",
    "--request-timeout=20s",
    "--hint-window=4s",
    "--reap-after=5s",
    "--anti-entropy-interval=1s",
];

#[derive(Clone, Copy, Debug)]
enum Interface {
    Cli,
    Api,
}

impl Interface {
    const ALL: [Interface; 2] = [Interface::Cli, Interface::Api];

    /// Restores the latest backup of `keyspace` with some flags of the CLI. Returns the error message.
    fn restore(
        self,
        node: &NodeProcess,
        path: &str,
        keyspace: &str,
        flags: &[&str],
    ) -> Result<(), String> {
        if let Interface::Cli = self {
            let arguments = [&["restore", path, "-k", keyspace], flags].concat();
            let (code, _, errors) = run_coterie_cli(node, &arguments);
            return if code == 0 { Ok(()) } else { Err(errors) };
        }
        let request = BackupRequest {
            action: BackupAction::Restore.into(),
            destination: path.to_owned(),
            keyspaces: vec![keyspace.to_owned()],
            replace_existing: flags.contains(&"--replace"),
            overwrite: flags.contains(&"--overwrite"),
            missing_only: flags.contains(&"--missing"),
            confirmed: flags.contains(&"--yes"),
            force: flags.contains(&"--force"),
            ..BackupRequest::default()
        };
        let grpc = node.grpc_clients();
        let result = grpc.block_on(async {
            let mut progress = grpc.admin().run_backup(request).await?.into_inner();
            while progress.message().await?.is_some() {}
            Ok(())
        });
        result.map_err(|status: tonic::Status| status.message().to_owned())
    }
}

fn create_destination(cluster: &Cluster) -> String {
    let destination = cluster.root.path().join("backups");
    fs::create_dir(&destination).expect("a directory");
    destination.display().to_string()
}

fn import(node: &NodeProcess, keyspace: &str, rows: impl Iterator<Item = Value>) {
    let lines: String = rows.map(|row| format!("{row}\n")).collect();
    let mut command = coterie_command();
    command.args(["--node", &node.spec.client_address.to_string(), "import", "-k", keyspace]);
    let (code, _, errors) = run_to_completion(&mut command, lines.as_bytes());
    assert_eq!(code, 0, "{errors}");
}

fn wait_for_ms(duration_ms: u64) {
    let end_ms = unix_time_ms() + duration_ms;
    wait_until("the time has passed", WAIT_TIMEOUT, || {
        (unix_time_ms() > end_ms).then_some(()).ok_or("not yet")
    });
}

#[test]
fn frozen_node_brings_back_no_key_that_an_incremental_backup_deletes() {
    let cluster = Cluster::start_with(3, &FLAGS);
    let [node, _, frozen] = &cluster.nodes[..] else { unreachable!("three nodes") };
    let path = create_destination(&cluster);
    run_expecting_success(node, "keyspace create orders");
    import(node, "orders", (0..960).map(|it| json!({ "key": format!("k{it}"), "value": "v" })));
    run_expecting_success(node, &format!("backup create {path} -k orders"));
    run_expecting_success(node, "delete-range -k orders --all");
    run_expecting_success(node, "put kept v -k orders");
    let expected = export_rows(node, "orders", false);
    let created = format!("backup create {path} -k orders --incremental --name next");
    assert!(run_expecting_success(node, &created).starts_with("wrote next: 961 rows"));

    for interface in Interface::ALL {
        run_expecting_success(node, "keyspace drop orders --purge --yes");
        std::thread::scope(|scope| {
            let restore = scope.spawn(|| interface.restore(node, &path, "orders", &[]));
            // Poll without pauses, so that the node is frozen during its tasks.
            let has_started = || node.get("/v1/kv/orders/kept").status != 404;
            while !restore.is_finished() && !has_started() {}
            frozen.pause();
            wait_for_ms(6000);
            frozen.resume();
            restore.join().expect("no panic").expect("a quorum is up");
        });
        // By now the abandoned tasks have ended, and a tombstone would have been reaped.
        wait_for_ms(8000);
        for node in &cluster.nodes {
            assert_eq!(export_rows(node, "orders", false), expected, "{interface:?}");
        }
        assert_eq!(run_expecting_success(node, "scan -k orders --level all"), "kept\tv\n");
    }
}

#[test]
fn node_that_missed_a_restore_of_old_records_changes_them_once_it_is_ready() {
    const RECORDS: usize = 120;
    let mut cluster = Cluster::start_with(3, &FLAGS);
    let path = create_destination(&cluster);
    let node = &cluster.nodes[0];
    run_expecting_success(node, "keyspace create users --merge record");
    let record = |it| json!({ "key": format!("k{it}"), "fields": { "a": "1", "b": "2" } });
    import(node, "users", (0..RECORDS).map(record));
    run_expecting_success(node, &format!("backup create {path} -k users"));
    wait_for_ms(8000);

    for interface in Interface::ALL {
        cluster.nodes[2].kill();
        cluster.wait_for_member_state(0, 2, "down");
        let [node, _, returning] = &mut cluster.nodes[..] else { unreachable!("three nodes") };
        let error =
            interface.restore(node, &path, "users", &["--replace"]).expect_err("n3 is down");
        assert!(error.contains("--force"), "{error}");
        interface.restore(node, &path, "users", &["--replace", "--force"]).expect("a quorum is up");
        returning.start();
        returning.wait_ready();
        for number in 0..RECORDS {
            let key = format!("k{number}");
            let url = format!("/v1/kv/users/{key}");
            match (interface, number % 3) {
                (Interface::Cli, 0) => {
                    drop(run_expecting_success(returning, &format!("delete {key} -k users")))
                }
                (Interface::Cli, 1) => drop(run_expecting_success(
                    returning,
                    &format!("update {key} --remove a -k users"),
                )),
                (Interface::Cli, _) => {
                    drop(run_expecting_success(returning, &format!("expire {key} 1s -k users")))
                }
                (Interface::Api, 0) => drop(returning.delete(&url).expect_status(200)),
                (Interface::Api, 1) => {
                    let body = br#"{"operations":[{"field":"a","remove":true}]}"#;
                    returning
                        .http_request("POST", &format!("{url}?op=update"), &[], body)
                        .expect_status(200);
                }
                (Interface::Api, _) => {
                    returning
                        .http_request("POST", &format!("{url}?op=expire&ttl=1s"), &[], b"")
                        .expect_status(200);
                }
            }
        }
        // The second check follows the reaping of the deleted and expired records.
        for pause_ms in [1000, 8000] {
            wait_for_ms(pause_ms);
            for number in 0..RECORDS {
                let found = node.get(&format!("/v1/kv/users/k{number}?level=all")).json();
                match number % 3 {
                    1 => assert_eq!(found["fields"], json!({ "b": "2" }), "{interface:?}"),
                    _ => assert_eq!(found["code"], "not_found", "{interface:?}: {found}"),
                }
            }
        }
    }
}

#[test]
fn each_kind_of_restore_undoes_the_mistakes_that_it_promises() {
    let cluster = Cluster::start_with(3, &FLAGS);
    let [node, other, _] = &cluster.nodes[..] else { unreachable!("three nodes") };
    let path = create_destination(&cluster);
    for (keyspace, mode) in [("default", None), ("orders", Some("--mode strong --shards 2"))] {
        let run = |command: &str| run_expecting_success(other, &format!("{command} -k {keyspace}"));
        if let Some(mode) = mode {
            run_expecting_success(node, &format!("keyspace create {keyspace} {mode}"));
        }
        for key in ["changed", "created", "deleted"] {
            run(&format!("put {key} old"));
        }
        run(&format!("backup create {path}"));
        run("delete created");
        run(&format!("backup create {path} --incremental"));
        // The files have four rows. The count also includes the keys that a restore need not write.
        let restored = run(&format!("restore {path} --missing"));
        assert!(restored.contains(": 2 rows"), "{restored}");
        let cases = [
            ("--overwrite", "changed\told\ncreated\tnew\ndeleted\told\n"),
            ("--missing", "changed\tnew\ncreated\tnew\ndeleted\told\n"),
            ("--replace", "changed\told\ndeleted\told\n"),
        ];
        for interface in Interface::ALL {
            for (flag, expected) in cases {
                for mistake in ["put changed new", "put created new", "delete deleted"] {
                    run(mistake);
                }
                let mut result = interface.restore(node, &path, keyspace, &[flag]);
                if flag == "--overwrite" && mode.is_none() {
                    let error = result.expect_err("a quorum keyspace needs a confirmation");
                    assert!(error.contains("--missing"), "{error}");
                    assert_eq!(run("scan"), "changed\tnew\ncreated\tnew\n");
                    result = interface.restore(node, &path, keyspace, &[flag, "--yes"]);
                }
                result.expect("all nodes are up");
                assert_eq!(run("scan"), expected, "{interface:?} {flag} in {keyspace}");
            }
        }
        // The trash has the keyspace from before the last restore.
        run_expecting_success(node, &format!("keyspace undrop {keyspace} --replace --yes"));
        assert_eq!(run("scan"), "changed\tnew\ncreated\tnew\n");
    }
}
