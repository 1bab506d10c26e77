//! `coterie status` and `coterie top`: whichever node is asked names the cause of a fault.

use std::process::Command;

use serde_json::{Value, json};

use crate::enrolment::{by_owner, start_secure};
use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_for, wait_until};

/// Waits until `coterie status` ends with this code and has these words; its page.
fn await_status(node: &NodeProcess, code: i32, words: &[&str]) -> String {
    wait_for(&format!("status says {words:?}"), PATIENCE, || {
        let (ended, page, said) = coterie(node, &["status"]);
        let is_said = ended == code && words.iter().all(|it| page.contains(it));
        if is_said { Ok(page) } else { Err(format!("{ended}: {page}{said}")) }
    })
}

fn figures(node: &NodeProcess) -> Value {
    let (_, out, said) = coterie(node, &["status", "--output", "json"]);
    serde_json::from_str(&out).unwrap_or_else(|_| panic!("{out}{said}"))
}

#[test]
fn the_first_line_follows_nodes_that_stand_still_and_die() {
    let mut cluster = Cluster::start(3);
    let whole = "\nAll 256 partitions can be read and written at QUORUM.\n";
    await_status(&cluster.nodes[0], 0, &["All is well: all 3 nodes are up", whole]);
    cluster.nodes[2].pause();
    // It is silent at first, and down once its connections have ended.
    await_status(&cluster.nodes[0], 0, &["WARNING: n3 is ", whole]);
    cluster.nodes[2].kill();
    let served = "256 without n3: served by the other replicas";
    await_status(&cluster.nodes[0], 0, &["WARNING: n3 is down", whole, served]);
    cluster.nodes[0].get("/readyz?quorum=true").expect(200);

    cluster.nodes[1].kill();
    let lacking = "At QUORUM 0 of 256 partitions can be read, and 0 can be written.";
    let words = [lacking, "OUTAGE:  n2 and n3 are down", "256 without n2 and n3: not served"];
    assert!(await_status(&cluster.nodes[0], 4, &words).starts_with("OUTAGE"));
    let told = figures(&cluster.nodes[0]);
    assert_eq!(told["findings"][0], json!({ "kind": "down", "nodes": ["n2", "n3"] }));
    assert_eq!((&told["health"], &told["partitions_writable"]), (&json!("outage"), &json!(0)));
    // It still serves what needs one replica, so that requests are rightly sent to it.
    cluster.nodes[0].get("/readyz").expect(200);
    let not_ready = cluster.nodes[0].get("/readyz?quorum=true").expect(503).json();
    let reason = "at QUORUM 0 of 256 partitions can be read, and 0 written; missing: n2, n3";
    assert_eq!(not_ready["reason"], reason);
    assert!(cluster.nodes[0].get("/metrics").text().contains("partitions_without_quorum 256"));
}

#[test]
fn a_sound_node_names_the_slow_disk_the_late_clock_and_the_full_disk_of_others() {
    let mut cluster = Cluster::start_with(4, &["--partitions=8"]);
    let library = cluster.root.path().join("sick.so");
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/overview/sick.c");
    let mut compiler = Command::new("cc");
    compiler.args(["-shared", "-fPIC", source, "-o"]).arg(&library);
    assert!(compiler.status().expect("a C compiler named cc").success());
    let faults =
        [("SICK_SYNC_MS", "150"), ("SICK_LATE_S", "200"), ("COTERIE_DISK_RESERVE_BYTES", "900TiB")];
    for (node, (name, value)) in cluster.nodes[1..].iter_mut().zip(faults) {
        node.kill();
        node.spec.environment.push(("LD_PRELOAD".to_owned(), library.display().to_string()));
        node.spec.environment.push((name.to_owned(), value.to_owned()));
        node.start();
    }
    let causes = [("disk_slow", "n2"), ("clock", "n3"), ("disk_full", "n4")];
    wait_until("all causes are named", PATIENCE, || {
        // A disk shows its pace only when it is written to.
        for key in 0..4 {
            cluster.nodes[0].put(&format!("/kv/{key}?level=one"), "v");
        }
        let findings = figures(&cluster.nodes[0])["findings"].take();
        let is_named = |(kind, node): &(&str, &str)| {
            let finding = json!({ "kind": kind, "nodes": [node] });
            findings.as_array().is_some_and(|all| all.contains(&finding))
        };
        if causes.iter().all(is_named) { Ok(()) } else { Err(findings) }
    });
}

#[test]
fn full_disks_that_leave_no_write_quorum_are_an_outage() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    for node in &cluster.nodes[1..] {
        let reserve = u64::MAX.to_string();
        assert_eq!(coterie(node, &["config", "set", "disk-reserve-bytes", &reserve]).0, 0);
    }
    let words = ["OUTAGE:  the disk of n2 is full", "8 without n2 and n3: not writable"];
    await_status(&cluster.nodes[0], 4, &words);
}

#[test]
fn hot_keys_are_named_only_to_those_who_may_read_them() {
    let cluster = start_secure(Cluster::prepare(1, &["--partitions=4"]));
    let node = &cluster.nodes[0];
    let run = |command: &str| by_owner(node, node, &command.split(' ').collect::<Vec<_>>()).1;
    run("user create watcher --role observer");
    let token = cluster.root.path().join("token").display().to_string();
    std::fs::write(&token, run("token create watcher")).expect("a file");
    let ca = node.spec.data_dir.join("keys/ca.pem").display().to_string();
    wait_until("the owner sees a hot key, and the observer does not", PATIENCE, || {
        run("bench -k default --keys 1 --op get --operations 500 --warmup 0s -c 4");
        let before = run("status --verbose");
        let observed = coterie(node, &["--ca", &ca, "--token-file", &token, "status", "-v"]).1;
        assert!(observed.contains("In the background") && !observed.contains("Hot keys"));
        let is_hot = [before, run("status --verbose")].iter().all(|it| it.contains("Hot keys"));
        if is_hot { Ok(()) } else { Err(observed) }
    });
}

#[test]
fn keys_are_counted_once_by_keyspace_and_top_shows_their_load() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    for made in [["orders", "--mode", "strong"], ["hits", "--merge", "counter"]] {
        assert_eq!(coterie(node, &[&["keyspace", "create"], &made[..]].concat()).0, 0);
    }
    for key in 10..30 {
        node.put(&format!("/kv/{key}?level=all"), "12345678").expect(200);
        node.put(&format!("/v1/orders/{key}"), "123").expect(200);
        node.http("POST", &format!("/v1/hits/{key}?op=increment&level=all"), &[], b"").expect(200);
    }
    for deleted in ["/kv/10?level=all", "/v1/orders/10", "/v1/orders/11", "/v1/hits/10?level=all"] {
        node.delete(deleted).expect(200);
    }
    wait_until("all keys are counted", PATIENCE, || {
        let told = figures(&cluster.nodes[1]);
        let each = |list: &str, field: &str| -> Value {
            told[list].as_array().into_iter().flatten().map(|it| it[field].clone()).collect()
        };
        let bytes = each("keyspaces", "data_bytes");
        let seen = json!([each("keyspaces", "keys"), each("nodes", "keys"), bytes[0]]);
        if seen == json!([[19, 19, 18], [56, 56, 56], 190]) { Ok(()) } else { Err(seen) }
    });
    let metrics = node.get("/metrics").text();
    assert!(metrics.contains("coterie_keyspace_keys{keyspace=\"orders\"} 18\n"), "{metrics}");

    wait_until("top has the busiest keyspace first", PATIENCE, || {
        for _ in 0..10 {
            node.get("/v1/orders/20").expect(200);
        }
        let (_, picture, said) = coterie(&cluster.nodes[2], &["top", "--count", "1"]);
        let mut rows = picture.lines().skip_while(|line| !line.starts_with("KEYSPACE"));
        let cells: Vec<&str> = rows.nth(1).unwrap_or_default().split_whitespace().collect();
        let is_read = matches!(cells[..], ["orders", "strong", reads, "0", ..] if reads != "0");
        if is_read { Ok(()) } else { Err(picture + &said) }
    });
}

#[test]
fn a_transfer_shows_its_bytes_its_rate_and_its_time_left() {
    let slowly = ["--partitions=128", "--transfer-bytes-per-second=128KiB"];
    let mut cluster = Cluster::prepare(2, &slowly);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    for key in 0..512 {
        cluster.nodes[0].put(&format!("/kv/{key}"), &"v".repeat(4 << 10)).expect(200);
    }
    cluster.nodes[1].start();
    wait_until("the transfer has a pace", PATIENCE, || {
        let work = figures(&cluster.nodes[0])["work"].take();
        let transfer = work.as_array().into_iter().flatten().find(|it| it["kind"] == "transfer");
        let has =
            |field: &&str| transfer.and_then(|it| it[field].as_u64()).is_some_and(|it| it > 0);
        let fields = ["bytes", "bytes_per_second", "left_ms"];
        if fields.iter().all(has) { Ok(()) } else { Err(work) }
    });
}
