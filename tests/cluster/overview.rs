//! Tests of `coterie status` and `coterie top`. Any node must be able to report the cause of a
//! fault.

use std::process::Command;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::{Value, json};

use crate::enrollment::{run_with_node_certificate, start_prepared_cluster_securely};

/// Waits until `coterie status` exits with `code` and prints all `fragments`. Returns its output.
fn wait_for_status(node: &NodeProcess, code: i32, fragments: &[&str]) -> String {
    wait_for(&format!("status contains {fragments:?}"), WAIT_TIMEOUT, || {
        let (exit_code, stdout, stderr) = run_coterie_cli(node, &["status"]);
        let is_match = exit_code == code && fragments.iter().all(|item| stdout.contains(item));
        if is_match { Ok(stdout) } else { Err(format!("{exit_code}: {stdout}{stderr}")) }
    })
}

fn status_json(node: &NodeProcess) -> Value {
    let (_, out, stderr) = run_coterie_cli(node, &["status", "--output", "json"]);
    serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out}{stderr}"))
}

#[test]
fn status_tracks_paused_and_killed_nodes() {
    let mut cluster = Cluster::start(3);
    let all_available = "\nAll 256 partitions are readable and writable at their default levels.\n";
    wait_for_status(
        &cluster.nodes[0],
        0,
        &["OK: all 3 nodes are up", all_available, " s are on all replicas."],
    );
    let warning = "WARNING: all keyspaces are available\n";
    cluster.nodes[2].pause();
    // The status may describe the paused node as unresponsive or, once its connections have closed,
    // as down. Accept either by matching only the start of the warning.
    wait_for_status(&cluster.nodes[0], 0, &[warning, "problem: n3 is ", all_available]);
    cluster.nodes[2].kill();
    let degraded = "256 partitions without n3: still available";
    wait_for_status(
        &cluster.nodes[0],
        0,
        &[warning, "problem: n3 is down", all_available, degraded, "Behind: n3."],
    );
    // Unlike `status`, the probe relies on gossip, which may briefly suspect a busy node.
    wait_until("n1 has a quorum", WAIT_TIMEOUT, || {
        let ready = cluster.nodes[0].get("/readyz?quorum=true");
        if ready.status == 200 { Ok(()) } else { Err(ready.text()) }
    });

    cluster.nodes[1].kill();
    let unavailable = "`default` needs R = 2 and W = 2, and 1 replica is up";
    let fragments = [
        unavailable,
        "problem: n2 and n3 are down",
        "256 partitions without n2 and n3: unavailable",
    ];
    assert!(wait_for_status(&cluster.nodes[0], 4, &fragments).starts_with("OUTAGE"));
    let status = status_json(&cluster.nodes[0]);
    assert_eq!(status["findings"][0], json!({ "kind": "down", "nodes": ["n2", "n3"] }));
    assert_eq!(status["health"], "outage");
    assert_eq!(status["quorums"]["writable"], 0);
    // Two of three nodes are down, but the survivor can still serve requests that need only one
    // replica. It must therefore report ready, unless the check asks for a quorum.
    cluster.nodes[0].get("/readyz").expect_status(200);
    let not_ready = cluster.nodes[0].get("/readyz?quorum=true").expect_status(503).json();
    let reason = "requests to keyspace default can fail at the default level; missing: n2, n3";
    assert_eq!(not_ready["reason"], reason);
    assert!(cluster.nodes[0].get("/metrics").text().contains("partitions_without_quorum 256"));
}

/// Follows the README up to its keyspace with W = 3, kills a node, and does what the status advises.
#[test]
fn killed_node_affects_only_writes_to_the_keyspace_that_needs_all_replicas() {
    let mut cluster = Cluster::start(3);
    let run = |node: &NodeProcess, command: &str| {
        run_coterie_cli(node, &Vec::from_iter(command.split(' ')))
    };
    let run_until_success = |node: &NodeProcess, command: &str| {
        wait_until(command, WAIT_TIMEOUT, || match run(node, command) {
            (0, ..) => Ok(()),
            failed => Err(failed),
        });
    };
    let created =
        run(&cluster.nodes[0], "keyspace create settings --read-quorum 1 --write-quorum 3");
    assert_eq!(created.0, 0, "{created:?}");
    run_until_success(&cluster.nodes[0], "put -k settings theme dark");
    wait_for_status(&cluster.nodes[0], 0, &["OK: all 3 nodes are up"]);

    cluster.nodes[2].kill();
    let node = &cluster.nodes[0];
    let fragments = [
        "DEGRADED: 1 of 2 keyspaces is fully available, and all can be read\n",
        "problem: n3 is down",
        "Keyspace settings: reads available, writes unavailable\n",
        "`settings` needs W = 3, and 2 replicas are up\n",
        "Restart or reconnect n3. Until then, requests can use `--write-quorum 2`",
    ];
    let status = wait_for_status(node, 4, &fragments);
    let verbose = wait_for("the local view names the keyspace", WAIT_TIMEOUT, || {
        let (_, out, _) = run(node, "status --verbose");
        let state = "serving; writes to keyspace settings can fail at the default level";
        if out.contains(state) { Ok(out) } else { Err(out) }
    });
    for text in ["OUTAGE", "0 are writable", "raft recover", "cluster remove"] {
        assert!(!status.contains(text), "{status}");
    }
    for text in ["0 are writable", "raft recover", "cluster remove"] {
        assert!(!verbose.contains(text), "{verbose}");
    }
    wait_until("the metric names the keyspace", WAIT_TIMEOUT, || {
        let metrics = node.get("/metrics").text();
        let series = [
            r#"unavailable_partitions{keyspace="default",access="write"} 0"#,
            r#"unavailable_partitions{keyspace="settings",access="read"} 0"#,
            r#"unavailable_partitions{keyspace="settings",access="write"} 256"#,
        ];
        if series.iter().all(|line| metrics.contains(line)) { Ok(()) } else { Err(metrics) }
    });
    run_until_success(node, "put color blue");
    run_until_success(node, "get -k settings theme");
    assert_ne!(run(node, "put -k settings theme light").0, 0);
    run_until_success(node, "put -k settings theme light --write-quorum 2");
    wait_until("the ring and the hints show that n3 is behind", WAIT_TIMEOUT, || {
        let overview = node.get("/v1/admin/overview?keyspace=default").json();
        let partitions = overview["ring"]["partition_health"].as_array().into_iter().flatten();
        let behind = partitions.filter(|partition| partition["state"] == "behind").count();
        let hints = overview["nodes"][2]["hint_count"].as_u64();
        if behind == 256 && hints > Some(0) { Ok(()) } else { Err((behind, hints)) }
    });

    cluster.nodes[2].start();
    wait_for_status(&cluster.nodes[0], 0, &["OK: all 3 nodes are up"]);
    run_until_success(&cluster.nodes[0], "put -k settings theme dark");
}

#[test]
fn remedy_accounts_for_the_read_that_precedes_a_write() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    let run = |node: &NodeProcess, command: &str| {
        run_coterie_cli(node, &Vec::from_iter(command.split(' ')))
    };
    let run_until_success = |node: &NodeProcess, command: &str| {
        wait_until(command, WAIT_TIMEOUT, || match run(node, command) {
            (0, ..) => Ok(()),
            failed => Err(failed),
        });
    };
    let wait_for_text = |node: &NodeProcess, text: &str| {
        wait_until(text, WAIT_TIMEOUT, || {
            let (_, status, _) = run(node, "status");
            let unwrapped = Vec::from_iter(status.split_whitespace()).join(" ");
            if unwrapped.contains(text) { Ok(()) } else { Err(status) }
        });
    };
    for command in [
        "keyspace create users --merge record --read-quorum 3 --write-quorum 2",
        "keyspace create carts --merge siblings",
    ] {
        let created = run(&cluster.nodes[0], command);
        assert_eq!(created.0, 0, "{created:?}");
    }
    run_until_success(&cluster.nodes[0], "update -k users ada --set a=b --write-quorum 3");
    run_until_success(&cluster.nodes[0], "put -k carts ada tea --write-quorum 3");

    cluster.nodes[2].kill();
    wait_for_text(&cluster.nodes[0], "Keyspace users: reads unavailable, writes unavailable");
    assert_ne!(run(&cluster.nodes[0], "update -k users ada --set a=c").0, 0);

    cluster.nodes[1].kill();
    let node = &cluster.nodes[0];
    wait_for_text(node, "can use `--read-quorum 1`, but reads may be stale. Most writes to");
    run_until_success(node, "get -k users ada --read-quorum 1");
    assert_ne!(run(node, "update -k users ada --set a=c --write-quorum 1").0, 0);

    wait_for_text(node, "`--write-quorum 1`, but reads may be stale. TTL changes, and deletes");
    run_until_success(node, "get -k carts ada --read-quorum 1");
    run_until_success(node, "put -k carts bob tea --write-quorum 1");
    assert_ne!(run(node, "delete -k carts ada --write-quorum 1").0, 0);
}

/// A starting node waits a few seconds for its peers before it reports that it is ready. Losing the
/// peers within those seconds must not make it wait again.
#[test]
fn node_stays_ready_if_its_peer_fails_right_after_startup() {
    let mut cluster = Cluster::start_with(2, &["--partitions", "8"]);
    cluster.nodes[0].terminate();
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    cluster.nodes[1].kill();
    wait_for_status(&cluster.nodes[0], 4, &["n2 is down"]);
    cluster.nodes[0].get("/readyz").expect_status(200);
}

#[test]
fn healthy_node_reports_disk_and_clock_faults_of_peers() {
    let mut cluster = Cluster::start_with(4, &["--partitions=8"]);
    let library = cluster.root.path().join("sick.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/overview/sick.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&library);
    assert!(compiler.status().expect("a C compiler named cc").success());
    // Give each of n2, n3 and n4 one fault: slow disk syncs, a wrong clock, and a full disk. The
    // preloaded library injects the first two.
    let faults =
        [("SICK_SYNC_MS", "150"), ("SICK_LATE_S", "200"), ("COTERIE_DISK_RESERVE", "900TiB")];
    for (node, (name, value)) in cluster.nodes[1..].iter_mut().zip(faults) {
        node.kill();
        node.spec.environment.push(("LD_PRELOAD".to_owned(), library.display().to_string()));
        node.spec.environment.push((name.to_owned(), value.to_owned()));
        node.start();
    }
    let causes = [("disk_slow", "n2"), ("clock", "n3"), ("disk_full", "n4")];
    wait_until("all faults are reported", WAIT_TIMEOUT, || {
        // A node measures its disk latency only when it writes, so send some writes to expose the
        // slow disk.
        for key in 0..4 {
            cluster.nodes[0].put(&format!("/kv/{key}?level=one"), "v");
        }
        let findings = status_json(&cluster.nodes[0])["findings"].take();
        let is_reported = |(kind, node): &(&str, &str)| {
            let finding = json!({ "kind": kind, "nodes": [node] });
            findings.as_array().is_some_and(|all| all.contains(&finding))
        };
        if causes.iter().all(is_reported) { Ok(()) } else { Err(findings) }
    });
}

#[test]
fn status_reports_outage_when_full_disks_prevent_write_quorum() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    for node in &cluster.nodes[1..] {
        let reserve = u64::MAX.to_string();
        assert_eq!(run_coterie_cli(node, &["config", "set", "disk-reserve", &reserve]).0, 0);
    }
    let fragments = [
        "OUTAGE:  all keys can be read, but none can be written",
        "problem: the disk of n2 is full",
        "8 partitions without n2 and n3: not writable",
    ];
    wait_for_status(&cluster.nodes[0], 4, &fragments);
}

#[test]
fn viewing_hot_keys_requires_read_permission() {
    let cluster = start_prepared_cluster_securely(Cluster::prepare(1, &["--partitions=4"]));
    let node = &cluster.nodes[0];
    let run = |command: &str| {
        run_with_node_certificate(node, node, &command.split(' ').collect::<Vec<_>>()).1
    };
    run("user create watcher --role observer");
    let token = cluster.root.path().join("token").display().to_string();
    std::fs::write(&token, run("token create watcher")).expect("a file");
    let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
    wait_until("the owner sees a hot key, and the observer does not", WAIT_TIMEOUT, || {
        run("bench -k default --keys 1 --op get --operations 500 --warmup 0s -c 4");
        let before = run("status --verbose");
        let observed =
            run_coterie_cli(node, &["--ca", &ca, "--token-file", &token, "status", "-v"]).1;
        assert!(observed.contains("Background work") && !observed.contains("Hot keys"));
        let is_hot = [before, run("status --verbose")].iter().all(|item| item.contains("Hot keys"));
        if is_hot { Ok(()) } else { Err(observed) }
    });
}

#[test]
fn status_command_counts_each_key_once_and_top_command_shows_load() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    for args in [["orders", "--mode", "strong"], ["hits", "--merge", "record"]] {
        assert_eq!(run_coterie_cli(node, &[&["keyspace", "create"], &args[..]].concat()).0, 0);
    }
    for key in 10..30 {
        node.put(&format!("/kv/{key}?level=all"), "12345678").expect_status(200);
        node.put(&format!("/v1/kv/orders/{key}"), "123").expect_status(200);
        node.http_request("POST", &format!("/v1/kv/hits/{key}?op=increment&level=all"), &[], b"")
            .expect_status(200);
    }
    for deleted in
        ["/kv/10?level=all", "/v1/kv/orders/10", "/v1/kv/orders/11", "/v1/kv/hits/10?level=all"]
    {
        node.delete(deleted).expect_status(200);
    }
    wait_until("all keys are counted", WAIT_TIMEOUT, || {
        let status = status_json(&cluster.nodes[1]);
        let column = |list: &str, path: &str| -> Value {
            let items = status[list].as_array().into_iter().flatten();
            items.map(|item| item.pointer(path).cloned().unwrap_or_default()).collect()
        };
        let bytes = column("keyspaces", "/data_bytes");
        let counts = json!([
            column("keyspaces", "/key_count"),
            column("nodes", "/report/key_count"),
            bytes[0]
        ]);
        if counts == json!([[19, 19, 18], [56, 56, 56], 190]) { Ok(()) } else { Err(counts) }
    });
    let metrics = node.get("/metrics").text();
    assert!(metrics.contains("coterie_keyspace_keys{keyspace=\"orders\"} 18\n"), "{metrics}");

    wait_until("top lists the busiest keyspace first", WAIT_TIMEOUT, || {
        for _ in 0..10 {
            node.get("/v1/kv/orders/20").expect_status(200);
        }
        let (_, screen, stderr) = run_coterie_cli(&cluster.nodes[2], &["top", "--count", "1"]);
        let mut rows = screen.lines().skip_while(|line| !line.starts_with("KEYSPACE"));
        let cells: Vec<&str> = rows.nth(1).unwrap_or_default().split_whitespace().collect();
        let is_read = matches!(cells[..], ["orders", "strong", reads, "0", ..] if reads != "0");
        if is_read { Ok(()) } else { Err(screen + &stderr) }
    });
}

#[test]
fn plan_estimates_data_that_was_just_written() {
    const VALUE_BYTES: u64 = 64 << 10;
    const KEYS: u64 = 64;
    let mut cluster = Cluster::prepare(2, &["--partitions=8"]);
    cluster.nodes[1].spec.arguments.push("--join=manual".to_owned());
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.nodes.iter_mut().for_each(NodeProcess::wait_ready);
    let node = &cluster.nodes[0];
    let create = ["keyspace", "create", "orders", "--mode", "strong", "--shards", "1"];
    assert_eq!(run_coterie_cli(node, &create).0, 0);
    let value = "v".repeat(VALUE_BYTES as usize);
    for key in 0..KEYS / 2 {
        node.put(&format!("/kv/{key}"), &value).expect_status(200);
        node.put(&format!("/v1/kv/orders/{key}"), &value).expect_status(200);
    }
    let check_estimate = |node: &NodeProcess| -> Result<(), String> {
        let (_, plan, error) = run_coterie_cli(node, &["cluster", "plan", "--join=n2", "-o=json"]);
        let plan: Value = serde_json::from_str(&plan).map_err(|_| error)?;
        let keys = plan["bytes_estimated"].as_u64().map(|bytes| bytes / VALUE_BYTES);
        // The last write of a shard may not have reached the store yet.
        let is_close = keys.is_some_and(|keys| (KEYS * 9 / 10..2 * KEYS).contains(&keys));
        if is_close { Ok(()) } else { Err(format!("the size of {keys:?} keys")) }
    };
    assert_eq!(check_estimate(node), Ok(()));
    wait_until("a node without data agrees", WAIT_TIMEOUT, || check_estimate(&cluster.nodes[1]));
}

#[test]
fn transfer_reports_bytes_rate_and_remaining_time() {
    let throttled = ["--partitions=128", "--transfer-bytes-per-second=128KiB"];
    let mut cluster = Cluster::prepare(2, &throttled);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    for key in 0..512 {
        cluster.nodes[0].put(&format!("/kv/{key}"), &"v".repeat(4 << 10)).expect_status(200);
    }
    cluster.nodes[1].start();
    wait_until("the transfer reports its progress", WAIT_TIMEOUT, || {
        let tasks = status_json(&cluster.nodes[0])["tasks"].take();
        let transfer =
            tasks.as_array().into_iter().flatten().find(|item| item["kind"] == "transfer");
        let is_positive = |field: &&str| {
            transfer.and_then(|item| item[field].as_u64()).is_some_and(|item| item > 0)
        };
        let fields = ["bytes", "bytes_per_second", "remaining_ms"];
        if fields.iter().all(is_positive) { Ok(()) } else { Err(tasks) }
    });
}
