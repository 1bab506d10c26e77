//! `coterie inspect` and `/v1/admin/inspect`, which show each replica's copy of a key.

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};
use serde_json::{Value, json};

/// Flags that disable hints and anti-entropy, so that only reads repair replicas.
const NO_BACKGROUND_REPAIR: [&str; 4] = [
    "--partitions=8",
    "--anti-entropy-interval=0s",
    "--max-hint-size-per-node=0",
    "--request-timeout=20s",
];

fn fetch_inspection_report(node: &NodeProcess, keyspace: &str, key: &str) -> Value {
    let reply =
        node.get(&format!("/v1/admin/inspect?keyspace={keyspace}&key={key}")).expect_status(200);
    assert!(!reply.text().contains("secret"), "{}", reply.text());
    reply.json()
}

/// Returns the entry of an inspection report for the replica on the named node, or null if there is
/// none.
fn replica_entry_for_node(report: &Value, name: &str) -> Value {
    let mut replicas = report["replica_states"].as_array().expect("a list").iter();
    replicas.find(|replica| replica["name"] == name).cloned().unwrap_or_default()
}

#[track_caller]
fn wait_for_inspection_summary(
    node: &NodeProcess,
    keyspace: &str,
    key: &str,
    summary: &str,
) -> Value {
    wait_for(summary, WAIT_TIMEOUT, || match fetch_inspection_report(node, keyspace, key) {
        report if report["summary"] == summary => Ok(report),
        other => Err(other),
    })
}

fn post_expecting_success(node: &NodeProcess, path: &str, body: &str) {
    node.http_request("POST", path, &[], body.as_bytes()).expect_status(200);
}

/// Writes, inspects and deletes a key in each kind of keyspace.
fn check_inspection_in_each_keyspace_kind(node: &NodeProcess) {
    let kinds = [
        "carts --merge=siblings",
        "hits --merge=record",
        "tags --merge=record",
        "firm --mode=strong",
    ];
    for kind in kinds {
        let words: Vec<&str> = ["keyspace", "create"].into_iter().chain(kind.split(' ')).collect();
        assert_eq!(run_coterie_cli(node, &words).0, 0, "{kind}");
    }
    node.put("/kv/k?level=all&ttl=1h", "secret").expect_status(200);
    node.put("/v1/kv/carts/k?level=all", "secret").expect_status(200);
    node.put("/v1/kv/carts/k?level=all", "other").expect_status(200);
    post_expecting_success(node, "/v1/kv/hits/k?op=increment&by=100&level=all", "");
    post_expecting_success(node, "/v1/kv/tags/k?op=update&level=all", r#"{"add":["secret"]}"#);
    node.put("/v1/kv/firm/k?ttl=1h", "secret").expect_status(200);
    let sizes = [("default", 6), ("carts", 11), ("hits", 3), ("tags", 10), ("firm", 6)];
    for (keyspace, size_bytes) in sizes {
        let agreed = |state: &str| format!("All 3 replicas agree and have {state}.");
        let report = wait_for_inspection_summary(node, keyspace, "k", &agreed("the newest value"));
        let copy = replica_entry_for_node(&report, "n2");
        assert!(report["agree"] == true && copy["size_bytes"] == size_bytes, "{report}");
        assert!(copy["age_ms"].as_u64().is_some_and(|age| age < 600_000), "{report}");
        assert_eq!(copy["expires_in_ms"].is_u64(), size_bytes == 6, "{report}");
        node.delete(&format!("/v1/kv/{keyspace}/k")).expect_status(200);
        wait_for_inspection_summary(node, keyspace, "k", &agreed("the key as deleted"));
        wait_for_inspection_summary(node, keyspace, "none", &agreed("no record of the key"));
    }
    for keyspace in ["default", "firm"] {
        node.put(&format!("/v1/kv/{keyspace}/brief?ttl=1s"), "secret").expect_status(200);
    }
    wait_for_inspection_summary(
        node,
        "default",
        "brief",
        "All 3 replicas agree and have the key as expired.",
    );
    // Shortly after a value in a strong keyspace expires, the Raft leader replaces it with a
    // tombstone.
    wait_until("the strong value has expired", WAIT_TIMEOUT, || {
        let state =
            replica_entry_for_node(&fetch_inspection_report(node, "firm", "brief"), "n2")["state"]
                .clone();
        if state == "expired" || state == "deleted" { Ok(()) } else { Err(state) }
    });
}

#[test]
fn inspect_compares_replicas_without_repairing() {
    let mut cluster = Cluster::start_with(3, &NO_BACKGROUND_REPAIR);
    check_inspection_in_each_keyspace_kind(&cluster.nodes[0]);
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    let down = "2 of 3 replicas have the key as deleted; n3 is unreachable.";
    for keyspace in ["default", "firm"] {
        let report = wait_for_inspection_summary(&cluster.nodes[0], keyspace, "k", down);
        assert!(
            report["agree"] == false && replica_entry_for_node(&report, "n3")["version"].is_null(),
            "{report}"
        );
    }
    // Make n3, which is down, miss a write. Hints are disabled, so it stays out of date.
    cluster.nodes[1].put("/kv/k", "secret again").expect_status(200);
    cluster.nodes[2].start();
    cluster.wait_until_formed();
    let behind = "2 of 3 replicas have the newest value; n3 is behind.";
    for node in &cluster.nodes {
        wait_for_inspection_summary(node, "default", "k", behind);
    }
    let (code, stdout, _) = run_coterie_cli(&cluster.nodes[2], &["inspect", "k"]);
    assert!(code == 0 && stdout.starts_with(behind) && stdout.contains(" 12 B "), "{stdout}");
    assert!(stdout.lines().all(|line| line.len() <= 100), "{stdout}");
    let compare = ["config", "set", "anti-entropy-interval", "1s", "--all"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &compare).0, 0);
    let agreed = "All 3 replicas agree and have the newest value.";
    wait_for_inspection_summary(&cluster.nodes[0], "default", "k", agreed);
    assert_eq!(
        cluster.nodes[0].get("/v1/admin/inspect").expect_status(400).json()["code"],
        "invalid_argument"
    );
}

#[test]
fn inspect_shows_joining_owner_during_slow_transfer() {
    let mut cluster = Cluster::prepare(2, &["--partitions=8"]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let keys: Vec<String> = (0..32).map(|number| format!("k{number}")).collect();
    for key in &keys {
        cluster.nodes[0].put(&format!("/kv/{key}"), &"x".repeat(10_000)).expect_status(200);
    }
    cluster.nodes[1].spec.arguments.push("--transfer-bytes-per-second=1".to_owned());
    cluster.nodes[1].start();
    let missing =
        "1 of 2 replicas has the newest value; n2 is missing the key; the partition is moving.";
    let report = wait_for("a key is waiting to be transferred", WAIT_TIMEOUT, || {
        let mut all =
            keys.iter().map(|key| fetch_inspection_report(&cluster.nodes[0], "default", key));
        all.find(|report| report["summary"] == missing).ok_or("no key is waiting")
    });
    assert_eq!(
        json!([
            replica_entry_for_node(&report, "n1")["role"],
            replica_entry_for_node(&report, "n2")["role"]
        ]),
        json!(["primary", "joining"])
    );
    let raise = ["config", "set", "transfer-bytes-per-second", "16MiB", "--member=n2"];
    wait_until("the rate is raised", WAIT_TIMEOUT, || {
        match run_coterie_cli(&cluster.nodes[0], &raise) {
            (0, ..) => Ok(()),
            rejected => Err(rejected),
        }
    });
    cluster.wait_until_formed();
}
