//! Mistakes can be undone: the trash, read-only keyspaces, resharding, and the prompts before them.

use std::thread;

use coterie_proto::v1::{self, put_request};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::Value;
use tonic::Code;

use crate::backups::{export_rows, run_expecting_failure, run_expecting_success as run};
use crate::redis::RespConnection;
use crate::redis::secure_node::SecureNode;
use crate::terminal::Terminal;

/// The name and the options of a keyspace of each mode.
const KEYSPACES: [(&str, &str); 2] =
    [("carts", "--mode quorum"), ("orders", "--mode strong --shards 2")];

fn start(nodes: usize) -> Cluster {
    Cluster::start_with(nodes, &["--partitions=8", "--request-timeout=20s"])
}

fn run_for_json(node: &NodeProcess, command: &str) -> Value {
    serde_json::from_str(&run(node, &format!("{command} -o json"))).expect("JSON")
}

/// Drops a keyspace, and returns its name in the trash.
fn trash(node: &NodeProcess, name: &str) -> String {
    let dropped = run_for_json(node, &format!("keyspace drop {name} --yes"));
    dropped["trash_name"].as_str().expect("a name").to_owned()
}

fn names_in_trash(node: &NodeProcess) -> Vec<String> {
    let listed = run_for_json(node, "keyspace list --trash");
    let keyspaces = listed["trash"].as_array().expect("a list").iter();
    keyspaces.map(|it| it["name"].as_str().expect("a name").to_owned()).collect()
}

#[track_caller]
fn assert_value(node: &NodeProcess, keyspace: &str, key: &str, expected: &str) {
    assert_eq!(run(node, &format!("get {key} -k {keyspace}")).trim_end(), expected);
}

fn connect(node: &NodeProcess, keyspace: &str) -> RespConnection {
    let mut connection = RespConnection::open(node.spec.client_address);
    assert_eq!(connection.call(format!("SELECT {keyspace}")), "+OK");
    connection
}

fn wait_for_metric(node: &NodeProcess, is_expected: impl Fn(&str) -> bool) {
    wait_until("the metric is exported", WAIT_TIMEOUT, || {
        let text = node.get("/metrics").text();
        if text.lines().any(&is_expected) { Ok(()) } else { Err(text) }
    });
}

#[test]
fn dropped_keyspace_comes_back_whole_after_a_restart() {
    let mut cluster = start(3);
    let mut rows = Vec::new();
    for (name, options) in KEYSPACES {
        let node = &cluster.nodes[0];
        run(node, &format!("keyspace create {name} {options} --default-ttl 9h"));
        for key in 0..20 {
            node.put(&format!("/v1/kv/{name}/k{key}"), "v").expect_status(200);
        }
        node.delete(&format!("/v1/kv/{name}/k0")).expect_status(200);
        rows.push(export_rows(node, name, false));
        let output = run(node, &format!("keyspace drop {name} --yes"));
        assert!(output.contains(&format!("`coterie keyspace undrop '{name}~")), "{output}");
        run_expecting_failure(node, &format!("keyspace drop {name} --yes"), "does not exist");
        run_expecting_failure(node, &format!("keyspace list {name}"), "keyspace undrop");
    }
    let hidden = names_in_trash(&cluster.nodes[1]);
    assert_eq!(hidden.len(), 2, "{hidden:?}");
    for node in &cluster.nodes {
        assert!(!node.get("/v1/admin/keyspaces").text().contains('~'));
        for name in ["carts", "orders", &hidden[0], &hidden[1]] {
            assert_eq!(node.get(&format!("/v1/kv/{name}/k1")).json()["code"], "unknown_keyspace");
            assert_eq!(
                node.put(&format!("/v1/kv/{name}/k1"), "x").json()["code"],
                "unknown_keyspace"
            );
        }
    }
    let status = run(&cluster.nodes[0], "status");
    assert!(status.contains("Trash: ") && status.contains("in 2 keyspaces"), "{status}");
    wait_for_metric(&cluster.nodes[0], |line| {
        let bytes = line.strip_prefix(r#"coterie_hidden_keyspace_bytes{reason="trash"} "#);
        bytes.is_some_and(|bytes| bytes != "0")
    });
    assert!(run(&cluster.nodes[0], &format!("raft status {}", hidden[1])).contains("/1"));

    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    for ((name, _), rows) in KEYSPACES.iter().zip(rows) {
        let output = run(&cluster.nodes[2], &format!("keyspace undrop {name}"));
        assert!(output.contains("default TTL of 9h"), "{output}");
        for node in &cluster.nodes {
            assert_eq!(export_rows(node, name, false), rows);
        }
        cluster.nodes[1].put(&format!("/v1/kv/{name}/new"), "v").expect_status(200);
        run_expecting_failure(&cluster.nodes[2], &format!("keyspace undrop {name}"), name);
    }
    assert_eq!(names_in_trash(&cluster.nodes[0]), [""; 0]);
}

#[test]
fn keyspace_that_was_just_filled_does_not_appear_empty() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let assert_has_keys = |command: &str, list: &str, name: &str| {
        let listed = run_for_json(node, command);
        let mut keyspaces = listed[list].as_array().expect("a list").iter();
        let keyspace = keyspaces.find(|it| it["name"] == name).expect("the keyspace is listed");
        let keys = keyspace["key_count"].as_u64().unwrap_or(0);
        assert!(keys > 0, "{command}: {keyspace}");
        assert!(keyspace["data_bytes"].as_u64().unwrap_or(0) > 0, "{command}: {keyspace}");
    };
    for (name, options) in KEYSPACES {
        run(node, &format!("keyspace create {name} {options}"));
        for key in 0..20 {
            node.put(&format!("/v1/kv/{name}/k{key}"), "v").expect_status(200);
        }
        assert_has_keys("status", "keyspaces", name);
        assert_has_keys("keyspace list --trash", "trash", &trash(node, name));
    }
}

#[test]
fn keyspace_does_not_appear_empty_after_a_restart() {
    let mut cluster = start(1);
    let node = &mut cluster.nodes[0];
    // Counting this keyspace takes several turns, which precede those of the others.
    run(node, "keyspace create large --mode strong --shards 1");
    for (name, options) in KEYSPACES {
        run(node, &format!("keyspace create {name} {options}"));
        node.put(&format!("/v1/kv/{name}/k"), "v").expect_status(200);
    }
    for key in 0..20 {
        node.put(&format!("/v1/kv/large/k{key}"), &"v".repeat(500_000)).expect_status(200);
    }
    node.terminate();
    node.start();
    cluster.wait_until_formed();
    wait_until("the sizes are known", WAIT_TIMEOUT, || {
        let status = run_for_json(&cluster.nodes[0], "status");
        let keyspaces = status["keyspaces"].as_array().expect("a list").iter();
        let filled = keyspaces.filter(|it| it["name"] != "default");
        let known: Vec<&Value> = filled.filter(|it| it["partitions"].as_u64() > Some(0)).collect();
        assert!(known.iter().all(|it| it["key_count"].as_u64() > Some(0)), "{known:?}");
        if known.len() == 3 { Ok(()) } else { Err(status.to_string()) }
    });
}

#[test]
fn node_without_a_cluster_reports_neither_an_empty_trash_nor_zero_keys() {
    // The seed is never started.
    let mut cluster = Cluster::prepare(2, &[]);
    let node = &mut cluster.nodes[1];
    node.start();
    wait_until("the node responds", WAIT_TIMEOUT, || node.status().map(drop));
    run_expecting_failure(node, "keyspace list --trash", "is not connected to a cluster");
    let (_, status, _) = run_coterie_cli(node, &["status"]);
    assert!(status.contains("KEYS") && !status.contains(" 0 B"), "{status}");
}

#[test]
fn keyspace_comes_back_under_another_name_or_replaces_its_successor() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    for (name, options) in KEYSPACES {
        let create = |value: &str| {
            run(node, &format!("keyspace create {name} {options}"));
            run(node, &format!("put k {value} -k {name}"));
        };
        create("first");
        let first = trash(node, name);
        create("second");
        let second = trash(node, name);
        // An undrop selects the latest, but a purge does not guess.
        run(node, &format!("keyspace undrop {name}"));
        assert_value(node, name, "k", "second");
        assert_eq!(trash(node, name), second);
        run_expecting_failure(node, &format!("keyspace drop {name} --purge --yes"), &second);
        create("third");
        run_expecting_failure(node, &format!("keyspace undrop {first}"), "--replace");
        run(node, &format!("keyspace undrop {first} --as old-{name}"));
        assert_value(node, &format!("old-{name}"), "k", "first");
        assert_value(node, name, "k", "third");

        run(node, &format!("keyspace undrop {second} --replace"));
        assert_value(node, name, "k", "second");
        // The replacement can be undone too.
        run(node, &format!("keyspace undrop {name} --replace"));
        assert_value(node, name, "k", "third");

        // A name in use never refers to the trash.
        run(node, &format!("keyspace drop {name} --purge --yes"));
        assert_eq!(names_in_trash(node), [second.as_str()]);
        // Nor does a repeated purge.
        run_expecting_failure(node, &format!("keyspace drop {name} --purge --yes"), &second);
        let output = run(node, &format!("keyspace drop {second} --purge --yes"));
        assert_eq!(output, format!("purged {second} and all its keys\n"));
        run_expecting_failure(node, &format!("keyspace undrop {second}"), &second);
    }
    assert_eq!(names_in_trash(node), [""; 0]);
}

#[test]
fn default_keyspace_is_replaced_undropped_and_purged() {
    let mut cluster = start(3);
    let node = &cluster.nodes[0];
    run(node, "put k original");
    run(node, "keyspace create other");
    run(node, "put k replacement -k other");
    run_expecting_failure(node, "keyspace drop default --yes", "cannot be dropped");
    trash(node, "other");
    run(node, "keyspace undrop other --as default --replace");
    cluster.nodes.iter().for_each(|node| assert_value(node, "default", "k", "replacement"));
    let original = names_in_trash(node).remove(0);
    run(node, "keyspace undrop default --replace");
    cluster.nodes.iter().for_each(|node| assert_value(node, "default", "k", "original"));
    run(node, "keyspace undrop default --replace");
    run(node, &format!("keyspace drop {original} --purge --yes"));
    run_expecting_failure(node, "keyspace drop default --purge --yes", "cannot be dropped");
    node.put("/kv/later", "v").expect_status(200);

    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    cluster.nodes.iter_mut().for_each(NodeProcess::start);
    cluster.wait_until_formed();
    for node in &cluster.nodes {
        assert_value(node, "default", "k", "replacement");
        node.get("/kv/later").expect_status(200);
        assert_eq!(connect(node, "default").pipeline("GET k"), "replacement");
    }
    assert_eq!(names_in_trash(&cluster.nodes[0]), [""; 0]);
}

#[test]
fn grants_end_with_a_drop_and_return_with_an_undrop() {
    let node = SecureNode::start();
    node.run("role create app");
    node.run("user create ada --role app");
    for (name, options) in KEYSPACES {
        node.run(&format!("keyspace create {name} {options}"));
        node.run(&format!("put k v -k {name}"));
        node.run(&format!("role grant app read -k {name}"));
        let read = || node.log_in("ada").pipeline(&format!("SELECT {name}; GET k"));
        assert_eq!(read(), "OK; v");
        node.run(&format!("keyspace drop {name} --yes"));
        assert!(!node.run("role list app").contains(name));

        // The grant does not apply to another keyspace with the same name.
        node.run(&format!("keyspace create {name} {options}"));
        assert!(read().contains("NOPERM"), "{}", read());
        node.run(&format!("keyspace drop {name} --purge --yes"));

        node.run(&format!("keyspace undrop {name}"));
        assert_eq!(read(), "OK; v");
    }
    node.run("keyspace alter orders --shards 1");
    node.run("keyspace alter orders --read-only");
    assert_eq!(node.log_in("ada").pipeline("SELECT orders; GET k"), "OK; v");
    let log = node.stop();
    let events: Vec<Value> =
        log.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    for event in ["DropKeyspace", "UndropKeyspace", "ReshardKeyspace", "SetReadOnly"] {
        let is_logged = |it: &Value| {
            it["event"] == event && it["keyspace"] == "orders" && it["outcome"] == "done"
        };
        assert!(events.iter().any(is_logged), "{event}: {log}");
    }
}

#[test]
fn read_only_keyspace_rejects_writes_in_every_protocol() {
    let cluster = start(3);
    let first = &cluster.nodes[0];
    for (name, options) in KEYSPACES {
        run(first, &format!("keyspace create {name} {options}"));
        run(first, &format!("put k v -k {name}"));
        assert!(run(first, &format!("keyspace alter {name} --read-only")).contains("read-only"));
        for node in &cluster.nodes {
            let path = format!("/v1/kv/{name}/k");
            assert_eq!(node.put(&path, "x").json()["code"], "read_only");
            assert_eq!(node.delete(&path).json()["code"], "read_only");
            let grpc = node.grpc_clients();
            let request = v1::PutRequest {
                keyspace: name.to_owned(),
                key: "k".to_owned(),
                data: Some(put_request::Data::Value("x".to_owned())),
                ..v1::PutRequest::default()
            };
            let status = grpc.block_on(grpc.kv().put(request)).expect_err("a rejection");
            assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
            let mut redis = connect(node, name);
            for command in ["SET k x", "DEL k", "EXPIRE k 1", "FLUSHDB"] {
                assert_eq!(redis.pipeline(command), "READONLY", "{name}: {command}");
            }
            assert_eq!(redis.pipeline("GET k"), "v");
            assert_value(node, name, "k", "v");
        }
        run_expecting_failure(first, &format!("delete-range -k {name} --all"), "read-only");
        assert!(run(first, "status").contains(", read-only"));
        wait_for_metric(first, |it| {
            it == format!("coterie_keyspace_read_only{{keyspace=\"{name}\"}} 1")
        });
        let both = format!("keyspace alter {name} --read-only=false --quota 1GiB");
        run_expecting_failure(first, &both, "cannot be combined");

        run(first, &format!("keyspace alter {name} --read-only=false"));
        for node in &cluster.nodes {
            node.put(&format!("/v1/kv/{name}/k"), "x").expect_status(200);
        }
    }
}

#[test]
fn resharding_keeps_collections_and_serves_reads() {
    const READS: &str = "GET text; HGET hash f; LRANGE list 0 -1; SISMEMBER set m; ZSCORE scores m; \
        XLEN stream; EXISTS deleted";
    let cluster = start(3);
    let node = &cluster.nodes[0];
    run(node, "keyspace create orders --mode strong --shards 2");
    let mut redis = connect(node, "orders");
    redis.pipeline(
        "SET text v EX 3600; HSET hash f v; RPUSH list a b c; SADD set m; ZADD scores 2 m; \
         XADD stream 1-1 f v; SET deleted v; DEL deleted",
    );
    for key in 0..100 {
        assert_eq!(redis.pipeline(&format!("SET k{key} v")), "OK");
    }
    let expected = redis.pipeline(READS);
    assert!(expected.starts_with("v; v; ") && expected.ends_with("1; 2; 1; 0"), "{expected}");
    run_expecting_failure(node, "keyspace alter orders --shards 3", "power of two");
    run_expecting_failure(node, "keyspace alter default --shards 4", "strong");
    for shards in [8, 1] {
        thread::scope(|scope| {
            let resharding = scope.spawn(|| {
                let command = format!("keyspace alter orders --shards {shards}");
                assert_eq!(run_for_json(node, &command)["shards"], shards);
            });
            while !resharding.is_finished() {
                // The CLI retries the reads that arrive between the seal and the swap.
                assert_value(&cluster.nodes[1], "orders", "k7", "v");
            }
        });
        for node in &cluster.nodes {
            let mut redis = connect(node, "orders");
            assert_eq!(redis.pipeline(READS), expected);
            assert_eq!(redis.pipeline("DBSIZE"), "106");
            let ttl: u32 = redis.pipeline("TTL text").parse().expect("a TTL");
            assert!(ttl <= 3600, "{ttl}");
        }
        assert_eq!(redis.pipeline("RPUSH list d; RPOP list"), "4; d");
    }
    // Repeating the command copies nothing.
    run(node, "keyspace alter orders --shards 1");
    assert_eq!(names_in_trash(node).len(), 2);
}

#[test]
fn unavailable_trash_is_no_outage_but_blocks_a_stop() {
    let mut cluster = start(3);
    let node = &cluster.nodes[0];
    run(node, "keyspace create carts -n 1");
    run(node, "keyspace create orders --mode strong --shards 8 -n 1");
    let hidden = [trash(node, "carts"), trash(node, "orders")];
    for name in &hidden {
        run_expecting_failure(node, "node check-stop n3", name);
    }
    let tolerance = node.get("/v1/admin/overview").json()["fault_tolerance"].take();
    assert!(tolerance.is_object() && !tolerance.to_string().contains('~'), "{tolerance}");
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    let read_only = "keyspace alter default --read-only";
    run_expecting_failure(&cluster.nodes[0], read_only, "could go on accepting writes");
    let overview = run_for_json(&cluster.nodes[0], "status");
    assert_eq!(overview["health"], "warning", "{overview}");
}

#[test]
fn drop_needs_purge_until_the_upgrade_is_finalized() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--max-protocol-version=1"]);
    let node = &cluster.nodes[0];
    run(node, "keyspace create carts");
    run_expecting_failure(node, "keyspace drop carts --yes", "--purge");
    run_expecting_failure(node, "keyspace alter carts --read-only", "upgrade");
    run(node, "put k v -k carts");
    run(node, "keyspace drop carts --purge --yes");
}

#[test]
fn commands_ask_at_a_terminal() {
    let cluster = start(1);
    let node = &cluster.nodes[0];
    let respond = |line: &str, prompt: &str, response: &str| {
        let mut command = node.spec.cli_command();
        command.args(line.split(' '));
        let mut terminal = Terminal::spawn(command, None);
        terminal.wait_for_text(prompt);
        let shown = String::from_utf8_lossy(terminal.shown()).into_owned();
        assert!(shown.contains(prompt), "{line}: {shown}");
        if !response.is_empty() {
            terminal.type_text(response);
        }
        terminal.wait_for_exit().success()
    };
    for key in ["a1", "a2", "b1"] {
        run(node, &format!("put {key} v"));
    }
    let prompt = "delete 2 keys from keyspace default? [y/N]";
    assert!(!respond("delete-range --prefix a", prompt, "\n"));
    assert_eq!(export_rows(node, "default", false).len(), 3);
    assert!(respond("delete-range --prefix a", prompt, "y\n"));
    assert_eq!(export_rows(node, "default", false).len(), 1);
    assert!(respond("delete-range --prefix b --yes", "deleted 1 key", ""));

    run(node, "keyspace create orders --mode strong --shards 1");
    let prompt = "locks, leases and watches end\r\nContinue?";
    assert!(!respond("keyspace alter orders --shards 2", prompt, "n\n"));
    assert_eq!(run_for_json(node, "keyspace list orders")["shards"], 1);
}
