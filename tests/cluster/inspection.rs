//! `coterie inspect` and `/inspect`: each replica's copy of a key.

use serde_json::{Value, json};

use crate::harness::{Cluster, NodeProcess, PATIENCE, coterie, wait_for, wait_until};

/// Only reads repair a replica of these nodes.
const UNREPAIRED: [&str; 4] = [
    "--partitions=8",
    "--anti-entropy-interval=0s",
    "--hint-bytes-per-target-max=0",
    "--request-timeout=20s",
];

fn inspect(node: &NodeProcess, keyspace: &str, key: &str) -> Value {
    let reply = node.get(&format!("/inspect?keyspace={keyspace}&key={key}")).expect(200);
    assert!(!reply.text().contains("secret"), "{}", reply.text());
    reply.json()
}

/// The replica on the node of this name; null if there is none.
fn on(found: &Value, name: &str) -> Value {
    let mut replicas = found["replicas"].as_array().expect("a list").iter();
    replicas.find(|replica| replica["name"] == name).cloned().unwrap_or_default()
}

#[track_caller]
fn wait_summary(node: &NodeProcess, (keyspace, key): (&str, &str), summary: &str) -> Value {
    wait_for(summary, PATIENCE, || match inspect(node, keyspace, key) {
        found if found["summary"] == summary => Ok(found),
        other => Err(other),
    })
}

fn post(node: &NodeProcess, path: &str, body: &str) {
    node.http("POST", path, &[], body.as_bytes()).expect(200);
}

/// Writes and deletes a key of each kind of keyspace.
fn check_kinds(node: &NodeProcess) {
    let kinds = [
        "carts --merge=siblings",
        "hits --merge=counter",
        "tags --merge=set",
        "firm --mode=strong",
    ];
    for kind in kinds {
        let words: Vec<&str> = ["keyspace", "create"].into_iter().chain(kind.split(' ')).collect();
        assert_eq!(coterie(node, &words).0, 0, "{kind}");
    }
    node.put("/kv/k?level=all&ttl=1h", "secret").expect(200);
    node.put("/v1/carts/k?level=all", "secret").expect(200);
    node.put("/v1/carts/k?level=all", "other").expect(200);
    post(node, "/v1/hits/k?op=increment&by=100&level=all", "");
    post(node, "/v1/tags/k?op=update&level=all", r#"{"add":["secret"]}"#);
    node.put("/v1/firm/k?ttl=1h", "secret").expect(200);
    let sizes = [("default", 6), ("carts", 11), ("hits", 3), ("tags", 10), ("firm", 6)];
    for (keyspace, size_bytes) in sizes {
        let agreed = |on: &str| format!("All 3 replicas agree and have {on}.");
        let found = wait_summary(node, (keyspace, "k"), &agreed("the newest value"));
        let copy = on(&found, "n2");
        assert!(found["agree"] == true && copy["size_bytes"] == size_bytes, "{found}");
        assert!(copy["age_ms"].as_u64().is_some_and(|age| age < 600_000), "{found}");
        assert_eq!(copy["expires_in_ms"].is_u64(), size_bytes == 6, "{found}");
        node.delete(&format!("/v1/{keyspace}/k")).expect(200);
        wait_summary(node, (keyspace, "k"), &agreed("the key as deleted"));
        wait_summary(node, (keyspace, "none"), &agreed("no record of the key"));
    }
    for keyspace in ["default", "firm"] {
        node.put(&format!("/v1/{keyspace}/brief?ttl=1s"), "secret").expect(200);
    }
    wait_summary(node, ("default", "brief"), "All 3 replicas agree and have the key as expired.");
    // A strong keyspace replaces an expired value with a tombstone soon.
    wait_until("the strong value has ended", PATIENCE, || {
        let state = on(&inspect(node, "firm", "brief"), "n2")["state"].clone();
        if state == "expired" || state == "deleted" { Ok(()) } else { Err(state) }
    });
}

#[test]
fn copies_of_all_kinds_are_compared_and_none_is_repaired() {
    let mut cluster = Cluster::start_with(3, &UNREPAIRED);
    check_kinds(&cluster.nodes[0]);
    cluster.nodes[2].kill();
    cluster.wait_state(0, 2, "down");
    let down = "2 of 3 replicas have the key as deleted; n3 is unreachable.";
    for keyspace in ["default", "firm"] {
        let found = wait_summary(&cluster.nodes[0], (keyspace, "k"), down);
        assert!(found["agree"] == false && on(&found, "n3")["version"].is_null(), "{found}");
    }
    // A lost hint has its partition compared, so the node that coordinates must forget it.
    cluster.nodes[1].put("/kv/k", "secret again").expect(200);
    cluster.nodes[1].kill();
    cluster.nodes[1..].iter_mut().for_each(NodeProcess::start);
    cluster.wait_formed();
    let behind = "2 of 3 replicas have the newest value; n3 is behind.";
    for node in &cluster.nodes {
        wait_summary(node, ("default", "k"), behind);
    }
    let (code, page, _) = coterie(&cluster.nodes[2], &["inspect", "k"]);
    assert!(code == 0 && page.starts_with(behind) && page.contains(" 12 B "), "{page}");
    assert!(page.lines().all(|line| line.len() <= 100), "{page}");
    let compare = ["config", "set", "anti-entropy-interval", "1s", "--all"];
    assert_eq!(coterie(&cluster.nodes[0], &compare).0, 0);
    let agreed = "All 3 replicas agree and have the newest value.";
    wait_summary(&cluster.nodes[0], ("default", "k"), agreed);
    assert_eq!(cluster.nodes[0].get("/inspect").expect(400).json()["code"], "invalid_argument");
}

#[test]
fn a_slow_move_shows_its_coming_owner_and_ends_once_its_rate_is_raised() {
    let mut cluster = Cluster::prepare(2, &["--partitions=8"]);
    cluster.nodes[0].start();
    cluster.nodes[0].wait_ready();
    let keys: Vec<String> = (0..32).map(|number| format!("k{number}")).collect();
    for key in &keys {
        cluster.nodes[0].put(&format!("/kv/{key}"), &"x".repeat(10_000)).expect(200);
    }
    cluster.nodes[1].spec.arguments.push("--transfer-bytes-per-second=1".to_owned());
    cluster.nodes[1].start();
    let lacking =
        "1 of 2 replicas has the newest value; n2 lacks the key; the partition is moving.";
    let found = wait_for("a key waits for its move", PATIENCE, || {
        let mut all = keys.iter().map(|key| inspect(&cluster.nodes[0], "default", key));
        all.find(|found| found["summary"] == lacking).ok_or("no key does")
    });
    assert_eq!(
        json!([on(&found, "n1")["role"], on(&found, "n2")["role"]]),
        json!(["primary", "joining"])
    );
    let raise = ["config", "set", "transfer-bytes-per-second", "16MiB", "--member=n2"];
    wait_until("the rate is raised", PATIENCE, || match coterie(&cluster.nodes[0], &raise) {
        (0, ..) => Ok(()),
        refused => Err(refused),
    });
    cluster.wait_formed();
}
