//! The audit log of a real node.

mod records;

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use serde_json::Value;

use crate::redis::RespConnection;
use crate::tls::create_certificates;

#[test]
fn audit_log_records_admin_changes_and_audited_writes_and_rejections() {
    let mut cluster = Cluster::prepare(1, &["--audit-writes=orders"]);
    let log = cluster.root.path().join("audit");
    let files = create_certificates(&cluster);
    let node = &mut cluster.nodes[0];
    node.spec.arguments.extend(files.node_args);
    node.spec.arguments.push(format!("--audit-log={}", log.display()));
    node.start();
    let run =
        |arguments: &[&str]| run_coterie_cli(node, &[&["--ca", &files.ca], arguments].concat());
    wait_until("the node serves", WAIT_TIMEOUT, || match run(&["keyspace", "create", "orders"]) {
        (0, ..) => Ok(()),
        rejected => Err(rejected),
    });
    wait_until("the creation is logged", WAIT_TIMEOUT, || {
        let text = fs::read_to_string(&log).unwrap_or_default();
        let is_creation = |line: &str| line.contains("CreateKeyspace") && line.contains("done");
        if text.lines().any(is_creation) { Ok(()) } else { Err(text) }
    });
    // Rotate the log. After SIGHUP the node must write to a new file.
    let old = log.with_extension("1");
    fs::rename(&log, &old).expect("moved away");
    let hangup = Command::new("sh").args(["-c", &format!("kill -HUP {}", node.pid())]).status();
    assert!(hangup.expect("a shell").success());
    assert_eq!(run(&["put", "-k", "orders", "o/1", "hidden value"]).0, 0);
    assert_eq!(run(&["get", "-k", "orders", "o/1"]).0, 0);
    assert_eq!(run(&["put", "o/2", "v"]).0, 0);
    node.get("/kv/o").expect_status(426);
    assert_eq!(run(&["keyspace", "drop", "orders", "--yes"]).0, 0);
    assert_ne!(run(&["keyspace", "drop", "orders", "--yes"]).0, 0);
    assert!(node.terminate().success());

    let read = |path| fs::read_to_string(path).expect("a log");
    let line = |line: &str| -> Value { serde_json::from_str(line).expect("JSON") };
    let created = read(&old).lines().map(line).next_back().expect("a line");
    let fields_of =
        |entry: &Value| ["event", "keyspace", "key", "outcome"].map(|field| entry[field].clone());
    assert_eq!(
        fields_of(&created),
        ["CreateKeyspace", "orders", "", "done"].map(expected_json_field)
    );
    let expected = [
        ["put", "orders", "o/1", "done"],
        ["connect", "", "", "rejected"],
        ["DropKeyspace", "orders", "", "done"],
        ["DropKeyspace", "orders", "", "unknown_keyspace"],
    ];
    let text_after = read(&log);
    let lines: Vec<_> = text_after.lines().map(|entry| fields_of(&line(entry))).collect();
    assert_eq!(lines, expected.map(|fields| fields.map(expected_json_field)), "{text_after}");
    assert!(!text_after.contains("hidden"));
}

#[test]
fn administration_is_rejected_without_effect_while_its_events_cannot_be_queued() {
    let mut cluster = Cluster::prepare(1, &["--partitions=8"]);
    let log = cluster.root.path().join("audit");
    assert!(Command::new("mkfifo").arg(&log).status().expect("mkfifo runs").success());
    // Like a stalled disk, the pipe blocks the node's writes until the test reads it.
    let keeps_open = fs::File::options().read(true).write(true).open(&log).expect("a pipe");
    cluster.nodes[0].spec.arguments.push(format!("--audit-log={}", log.display()));
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &mut cluster.nodes[0];
    let mut redis = RespConnection::open(node.spec.client_address);
    assert_eq!(redis.call("SET k v"), "+OK");
    let large = format!("CONFIG SET{}", format!(" {}", "\u{7f}".repeat(128)).repeat(32));
    let is_full = |_: &usize| format!("{:?}", redis.call(&large)).contains("audit log");
    let accepted = (0..10_000).find(is_full).expect("the queue is bounded");

    for commands in ["FLUSHDB", "MULTI; FLUSHDB; EXEC", "EVAL redis.call('flushdb') 0"] {
        let replies = redis.pipeline(commands);
        assert_eq!(redis.call("GET k"), "v", "{commands}: {replies}");
    }
    let create = ["keyspace", "create", "orders"];
    let (code, _, error) = run_coterie_cli(node, &create);
    assert!(code != 0 && error.contains("audit log's queue"), "{error}");
    assert!(!run_coterie_cli(node, &["keyspace", "list"]).1.contains("orders"));

    let pipe = fs::File::open(&log).expect("a pipe");
    drop(keeps_open);
    #[allow(clippy::disallowed_methods, reason = "it is joined once the node has stopped")]
    let reader = std::thread::spawn(move || std::io::read_to_string(pipe).expect("text"));
    wait_until("administration works again", WAIT_TIMEOUT, || {
        match run_coterie_cli(node, &create) {
            (0, ..) => Ok(()),
            rejected => Err(rejected),
        }
    });
    assert!(node.terminate().success());
    let text = reader.join().expect("no panic");
    assert_eq!(text.matches(r#""event":"CONFIG SET""#).count(), accepted + 1);
    assert!(!text.contains("lines_lost"));
}

#[test]
fn listings_are_audited_with_their_bounds() {
    let mut cluster = Cluster::prepare(1, &["--audit-reads=*", "--partitions=8"]);
    let log = cluster.root.path().join("audit");
    cluster.nodes[0].spec.arguments.push(format!("--audit-log={}", log.display()));
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &mut cluster.nodes[0];
    for query in ["start=user:a&end=user:m", "start=b", "end=%FF", "prefix=p"] {
        node.get(&format!("/v1/kv/default?{query}")).expect_status(200);
    }
    assert!(node.terminate().success());

    let text = fs::read_to_string(&log).expect("a log");
    let events = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let listings: Vec<_> = events
        .filter(|event| event["event"] == "list")
        .map(|event| ["key", "start", "end", "end_hex"].map(|field| event[field].clone()))
        .collect();
    let expected = [
        ["user:", "user:a", "user:m", ""],
        ["", "b", "", ""],
        ["", "", "", "ff"],
        ["p", "", "", ""],
    ];
    assert_eq!(listings, expected.map(|fields| fields.map(expected_json_field)), "{text}");
}

#[test]
fn writes_that_reveal_stored_data_are_audited_as_reads() {
    let mut cluster = Cluster::prepare(1, &["--audit-reads=*", "--partitions=8"]);
    let log = cluster.root.path().join("audit");
    cluster.nodes[0].spec.arguments.push(format!("--audit-log={}", log.display()));
    cluster.nodes[0].spec.arguments.push("--redis-databases=0=s".to_owned());
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &mut cluster.nodes[0];
    let run = |command: &str| run_coterie_cli(node, &command.split(' ').collect::<Vec<_>>()).0;
    assert_eq!(run("keyspace create s --mode strong"), 0);
    assert_eq!(run("keyspace create c --merge record"), 0);
    wait_until("the strong keyspace serves", WAIT_TIMEOUT, || match run("put -k s cas v") {
        0 => Ok(()),
        code => Err(code),
    });
    assert_eq!(run("put plain v"), 0);
    assert_ne!(run("put cas --expect-absent w -k s"), 0);
    node.http_request("POST", "/v1/kv/c/counter?op=increment", &[], b"");
    node.delete("/v1/kv/s/deleted");
    let mut redis = TcpStream::connect(node.spec.client_address).expect("a connection");
    redis.write_all(b"*3\r\n$6\r\nGETSET\r\n$5\r\nredis\r\n$1\r\nv\r\n").expect("sent");
    redis.read_exact(&mut [0]).expect("a reply");
    drop(redis);
    assert!(node.terminate().success());

    let text = fs::read_to_string(&log).expect("a log");
    let events = text.lines().map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
    let mut keys: Vec<String> =
        events.filter_map(|event| Some(event["key"].as_str()?.to_owned())).collect();
    keys.dedup();
    assert_eq!(keys, ["cas", "counter", "deleted", "redis"], "{text}");
    assert!(text.contains("condition_failed"), "{text}");
}

#[test]
fn redis_commands_are_audited_with_their_own_outcomes() {
    let limits = ["--max-key-size=256", "--max-value-size=49152"];
    let mut cluster = Cluster::prepare(1, &limits);
    let log = cluster.root.path().join("audit");
    cluster.nodes[0].spec.arguments.extend([
        format!("--audit-log={}", log.display()),
        "--audit-writes=*".to_owned(),
        "--partitions=8".to_owned(),
    ]);
    cluster.nodes[0].start();
    cluster.wait_until_formed();
    let node = &mut cluster.nodes[0];
    let run = |command: &str| run_coterie_cli(node, &command.split(' ').collect::<Vec<_>>()).0;
    assert_eq!(run("keyspace create s --mode strong --shards 1"), 0);
    wait_until("the strong keyspace serves", WAIT_TIMEOUT, || match run("put -k s ready v") {
        0 => Ok(()),
        code => Err(code),
    });
    let long_key = "k".repeat(257);
    let long_value = "v".repeat(49153);
    let commands: &[&[&str]] = &[
        &["SELECT", "s"],
        &["SET", "small", "v"],
        &["SET", "large", long_value.as_str()],
        &["MULTI"],
        &["SET", "mixed", "v"],
        &["INCR", "mixed"],
        &["EXEC"],
        &["SELECT", "default"],
        &["SET", long_key.as_str(), "v"],
        &["SET", "quorum", long_value.as_str()],
        &["DEL", "", "kept"],
        &["QUIT"],
    ];
    let mut redis = TcpStream::connect(node.spec.client_address).expect("a connection");
    for command in commands {
        let mut encoded = format!("*{}\r\n", command.len());
        for argument in *command {
            encoded += &format!("${}\r\n{argument}\r\n", argument.len());
        }
        redis.write_all(encoded.as_bytes()).expect("sent");
    }
    redis.read_to_end(&mut Vec::new()).expect("the replies");
    drop(redis);
    assert!(node.terminate().success());

    let text = fs::read_to_string(&log).expect("a log");
    let events: Vec<Value> =
        text.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    let outcomes = |key: &str| -> Vec<String> {
        let of_key = events.iter().filter(|event| event["key"] == key);
        of_key.map(|event| event["outcome"].as_str().expect("an outcome").to_owned()).collect()
    };
    assert_eq!(outcomes("small"), ["done"], "{text}");
    assert_eq!(outcomes("large"), ["failed"], "{text}");
    assert_eq!(outcomes("mixed"), ["done", "failed"], "{text}");
    assert_eq!(outcomes(&long_key), ["too_large"], "{text}");
    assert_eq!(outcomes("quorum"), ["too_large"], "{text}");
    assert!(outcomes("kept").is_empty(), "{text}");
}

/// Converts an expected field to JSON. An empty string means that the field is absent.
fn expected_json_field(field: &str) -> Value {
    if field.is_empty() { Value::Null } else { field.into() }
}
