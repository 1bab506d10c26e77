//! Tests that the audit log and the request metrics record the actual keys and outcomes of
//! requests.

use std::fs;

use coterie_proto::v1;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::Value;

use crate::grpc::put_text_request;
use crate::redis::RespConnection;
use crate::redis::secure_node::SecureNode;

const MAX_VALUE_BYTES: usize = 48 << 10;

/// One node that audits all requests. Redis database 0 is the strong keyspace `s`.
struct AuditedNode(Cluster);

impl AuditedNode {
    fn start() -> AuditedNode {
        AuditedNode::auditing_writes_to("*")
    }

    /// Starts a node that audits all reads, but only the writes to `keyspaces`, which include `s`.
    fn auditing_writes_to(keyspaces: &str) -> AuditedNode {
        let mut cluster = Cluster::prepare(1, &["--partitions=8", "--redis-databases=0=s"]);
        let log = cluster.root.path().join("audit");
        cluster.nodes[0].spec.arguments.extend([
            format!("--audit-log={}", log.display()),
            "--audit-reads=*".to_owned(),
            format!("--audit-writes={keyspaces}"),
            format!("--max-value-size={MAX_VALUE_BYTES}"),
        ]);
        cluster.nodes[0].start();
        cluster.wait_until_formed();
        let node = &cluster.nodes[0];
        let run = |command: &str| run_coterie_cli(node, &command.split(' ').collect::<Vec<_>>()).0;
        assert_eq!(run("keyspace create s --mode strong --shards 1"), 0);
        wait_until("the strong keyspace serves", WAIT_TIMEOUT, || match run("put -k s ready v") {
            0 => Ok(()),
            code => Err(code),
        });
        AuditedNode(cluster)
    }

    fn node(&self) -> &NodeProcess {
        &self.0.nodes[0]
    }

    fn redis(&self) -> RespConnection {
        RespConnection::open(self.node().spec.client_address)
    }

    /// Stops the node, and returns the events that followed the setup.
    fn stop(mut self) -> Vec<Value> {
        assert!(self.0.nodes[0].terminate().success());
        let text = fs::read_to_string(self.0.root.path().join("audit")).expect("a log");
        let mut events: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        let ready = events.iter().rposition(|event| event["key"] == "ready");
        events.split_off(ready.expect("the event of the setup") + 1)
    }
}

/// Formats each event as the values of the space-separated `fields`. Missing fields are skipped.
fn summarize(events: &[Value], fields: &str) -> Vec<String> {
    let summary = |event: &Value| {
        let values = fields.split(' ').filter_map(|field| event[field].as_str());
        values.collect::<Vec<_>>().join(" ")
    };
    events.iter().map(summary).collect()
}

/// Returns the value of `coterie_requests_total` for `"KEYSPACE OPERATION RESULT"`.
fn request_count(metrics: &str, labels: &str) -> u64 {
    let labels: Vec<&str> = labels.split(' ').collect();
    let series = format!(
        r#"coterie_requests_total{{keyspace="{}",operation="{}",result="{}"}} "#,
        labels[0], labels[1], labels[2]
    );
    let value = metrics.lines().find_map(|line| line.strip_prefix(&series));
    value.map_or(0, |value| value.parse().expect("an integer"))
}

#[test]
fn requests_that_cannot_be_parsed_are_counted_and_audited_once() {
    let audited = AuditedNode::start();
    let node = audited.node();
    let raw = [("content-type", "application/octet-stream")];
    node.http_request("PUT", "/v1/kv/s/raw", &raw, &vec![0; MAX_VALUE_BYTES + 1])
        .expect_status(413);
    // This body is within the body size limit, so the admission path rejects the value instead.
    node.put("/kv/json", &"v".repeat(MAX_VALUE_BYTES + 1)).expect_status(413);
    node.http_request("POST", "/v1/kv/s", &[], b"{").expect_status(400);
    node.get("/kv/query?unknown=1").expect_status(400);
    let grpc = node.grpc_clients();
    let oversized = put_text_request("message", &"v".repeat(5 << 20));
    grpc.block_on(grpc.kv().put(oversized)).expect_err("an oversized message");
    let empty = v1::PutRequest { keyspace: "s".to_owned(), ..v1::PutRequest::default() };
    grpc.block_on(grpc.kv().put(empty)).expect_err("a request without a key");
    let batch = v1::BatchGetRequest { keys: vec![String::new()], ..Default::default() };
    grpc.block_on(grpc.kv().batch_get(batch)).expect("a result for each item");
    drop(grpc);
    let commands = "GET; SELECT default; LPUSH list a";
    assert_eq!(audited.redis().pipeline(commands), "ERR; OK; ERR");

    let expected = [
        "s put too_large",
        "default put too_large",
        "s transact invalid_argument",
        "default get invalid_argument",
        "other put too_large",
        "s put invalid_argument",
        "default get invalid_argument",
        "s read_call invalid_argument",
        "default write_call not_available",
    ];
    let metrics = node.get("/metrics").text();
    for labels in expected {
        let count = expected.iter().filter(|other| **other == labels).count();
        assert_eq!(request_count(&metrics, labels), count as u64, "{labels}");
    }
    let events = audited.stop();
    // The keyspace of the oversized message is not known.
    let expected = expected.map(|labels| labels.trim_start_matches("other "));
    assert_eq!(summarize(&events, "keyspace event outcome"), expected);
    assert_eq!(events[0]["key"], "raw");
}

#[test]
fn audit_of_reads_includes_writes_that_cannot_be_parsed() {
    let audited = AuditedNode::auditing_writes_to("s");
    let node = audited.node();
    node.put("/kv/key", "value").expect_status(200);
    node.http_request("POST", "/v1/kv/default/key?op=expire&ttl=soon", &[], b"").expect_status(400);
    node.put("/kv/key?unknown=1", "value").expect_status(400);
    let expected = ["expire invalid_argument", "put invalid_argument"];
    assert_eq!(summarize(&audited.stop(), "event outcome"), expected);
}

#[test]
fn client_that_exits_with_an_open_stream_is_no_rejected_request() {
    let audited = AuditedNode::start();
    for _ in 0..20 {
        assert_eq!(run_coterie_cli(audited.node(), &["put", "-k", "s", "key", "v"]).0, 0);
    }
    assert_eq!(summarize(&audited.stop(), "event"), ["put"; 20]);
}

#[test]
fn each_command_of_a_pipeline_or_transaction_has_its_own_outcome() {
    let audited = AuditedNode::start();
    let replies = audited.redis().pipeline(
        "SET a v; LPUSH a v; GET a; MULTI; SET b v; INCR b; EXEC; \
         EVAL redis.call('set',KEYS[1],'v');return{err='NOPERM'} 1 c",
    );
    assert_eq!(replies, "OK; WRONGTYPE; v; OK; QUEUED; QUEUED; [OK ERR]; NOPERM");
    let metrics = audited.node().get("/metrics").text();
    for (labels, count) in [
        ("s read_call ok", 1),
        ("s write_call ok", 2),
        ("s write_call wrong_value", 2),
        ("s write_call invalid_argument", 1),
        ("s write_call permission_denied", 0),
    ] {
        assert_eq!(request_count(&metrics, labels), count, "{labels}");
    }
    let expected = [
        "set a done",
        "lpush a failed wrong_value",
        "get a done",
        "set b done",
        "incr b failed wrong_value",
        "eval c partial invalid_argument",
    ];
    assert_eq!(summarize(&audited.stop(), "command key outcome error"), expected);
}

#[test]
fn scripts_and_sort_are_audited_with_the_keys_that_they_access() {
    let audited = AuditedNode::start();
    let replies = audited.redis().pipeline(
        "EVAL return(redis.call('get','salary')) 0; EVAL redis.call('set','real','v') 1 declared; \
         EVAL return(1) 1 unused; RPUSH list 1; SORT_RO list GET weight:*",
    );
    assert_eq!(replies, "nil; nil; 1; 1; [nil]");
    let expected = [
        "eval read salary done",
        "eval write real done",
        "eval done",
        "rpush list done",
        "sort_ro read list done",
        "sort_ro read weight:1 done",
    ];
    assert_eq!(summarize(&audited.stop(), "command access key outcome"), expected);
}

#[test]
fn lines_are_bounded_and_every_key_has_one() {
    let audited = AuditedNode::start();
    let long = "x".repeat(1 << 20);
    let keys: Vec<String> = (0..2000).map(|number| number.to_string()).collect();
    let commands =
        format!("GET {long}; EVAL redis.call('get',ARGV[1]) 0 {long}; DEL {}", keys.join(" "));
    assert_eq!(audited.redis().pipeline(&commands), "ERR; nil; 0");
    let grpc = audited.node().grpc_clients();
    let request = v1::DropKeyspaceRequest { name: long, purge: false };
    let _unknown_keyspace = grpc.block_on(grpc.admin().drop_keyspace(request));
    drop(grpc);

    let events = audited.stop();
    assert!(events.iter().all(|event| event.to_string().len() < 3072));
    let truncated: Vec<Value> =
        events.iter().filter(|event| event["truncated"] == true).cloned().collect();
    assert_eq!(summarize(&truncated, "event"), ["read_call", "write_call", "DropKeyspace"]);
    let deletes: Vec<Value> =
        events.into_iter().filter(|event| event["command"] == "del").collect();
    assert_eq!(summarize(&deletes, "key"), keys);
}

#[test]
fn padding_a_script_does_not_hide_a_key() {
    let audited = AuditedNode::start();
    let script = "for i = 1, tonumber(ARGV[1]) do redis.call('get', string.rep('k', 100) .. i) end \
                  return redis.call('get', 'salary')";
    let mut redis = audited.redis();
    assert_eq!(redis.pipeline("SET salary 7"), "OK");
    // Commands are split at spaces, so the script uses tabs.
    let script = script.replace(' ', "\t");
    assert_eq!(redis.pipeline(&format!("EVAL {script} 0 1200")), "7");
    assert_eq!(redis.pipeline(&format!("EVAL {script} 0 2000")), "ERR");
    drop(redis);

    let mut events = audited.stop();
    events.retain(|event| event["key"] == "salary");
    assert_eq!(summarize(&events, "command outcome"), ["set done", "eval done"]);
}

#[test]
fn administrative_commands_and_denials_are_logged_without_an_audited_keyspace() {
    let node = SecureNode::start();
    let mut admin = node.log_in("admin");
    wait_until("the database is created", WAIT_TIMEOUT, || match admin.pipeline("SET k v") {
        reply if reply == "OK" => Ok(()),
        reply => Err(reply),
    });
    node.run("role create app");
    node.run("role grant app read,write --keyspace redis-0 --prefix app:");
    node.run("user create app --role app");
    let mut app = node.log_in("app");

    let mut expected = Vec::new();
    for (user, commands, events) in [
        ("app", "SET a v; SET app:1 v; SET b v; GET c", "write_call a; write_call b; read_call c"),
        ("app", "EVAL redis.call('get','salary') 1 app:1", "write_call salary"),
        ("app", "FLUSHDB", "write_call; FLUSHDB"),
        ("app", "SCRIPT FLUSH", "SCRIPT FLUSH"),
        ("admin", "FLUSHDB; FLUSHALL", "FLUSHDB; FLUSHALL"),
        ("admin", "MULTI; FLUSHDB; SCRIPT FLUSH; EXEC", "FLUSHDB; SCRIPT FLUSH"),
        ("admin", "EVAL redis.call('flushdb') 0", "FLUSHDB"),
        ("admin", "SCRIPT LOAD return(1); CONFIG RESETSTAT", "SCRIPT LOAD; CONFIG RESETSTAT"),
        ("admin", "CLIENT LIST; CLIENT KILL USER app", "CLIENT KILL"),
    ] {
        let connection = if user == "app" { &mut app } else { &mut admin };
        connection.pipeline(commands);
        let outcome = if user == "app" { "permission_denied" } else { "done" };
        expected.extend(events.split("; ").map(|event| format!("{user} {event} {outcome}")));
    }
    drop(admin);

    let text = node.stop();
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let events: Vec<Value> = lines.skip_while(|event| event["user"] != "app").collect();
    assert_eq!(summarize(&events, "user event key outcome"), expected, "{text}");
    let kill = events.last().expect("an event");
    assert_eq!(kill["request"]["arguments"], serde_json::json!(["USER", "app"]));
    assert_eq!(kill["count"], 1);
}

#[test]
fn multi_key_write_with_a_denied_key_has_no_effect() {
    let node = SecureNode::start();
    node.run("keyspace create sharded --mode strong --shards 2");
    node.run("role create app");
    node.run("role grant app read,write --keyspace default --prefix app:");
    node.run("role grant app read,write --keyspace sharded --prefix app:");
    node.run("user create app --role app");
    let mut app = node.log_in("app");

    // With more than 100 keys, a command is divided by shard.
    let keys: Vec<String> = (0..101).map(|number| format!("app:{number}")).collect();
    let pairs = format!("{} v", keys.join(" v "));
    let keys = keys.join(" ");
    for keyspace in ["default", "sharded"] {
        let commands = format!("SELECT {keyspace}; EXISTS {keys}");
        wait_until("the keyspace serves", WAIT_TIMEOUT, || match app.pipeline(&commands) {
            reply if reply == "OK; 0" => Ok(()),
            reply => Err(reply),
        });
        let commands = format!("MSET {pairs} other v; EXISTS {keys}");
        assert_eq!(app.pipeline(&commands), "NOPERM; 0", "{keyspace}");
        let commands = format!("MSET {pairs}; DEL {keys} other; EXISTS {keys}");
        assert_eq!(app.pipeline(&commands), "OK; NOPERM; 101", "{keyspace}");
    }
}
