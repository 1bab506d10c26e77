//! The cases in which an export or an import could lose data without reporting it.

use std::io::{BufRead, BufReader, Write};
use std::process::Stdio;
use std::{fs, mem};

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_to_completion, wait_until,
};
use serde_json::{Value, json};

use super::{export_without_versions, run, run_ok, value_after};
use crate::clocks::prepare_cluster_with_clock_jump;
use crate::expiry::unix_time_ms;
use crate::redis::{RespConnection, RespReply};

const HOUR_MS: u64 = 3_600_000;

/// Creates a strong keyspace with one shard, and returns a Redis connection to it.
fn create_database(node: &NodeProcess, name: &str) -> RespConnection {
    run_ok(node, &format!("keyspace create {name} --mode strong --shards 1"), "");
    let mut connection = RespConnection::open(node.spec.client_address);
    assert_eq!(connection.call(format!("SELECT {name}")), "+OK");
    connection
}

#[track_caller]
fn call_ok(connection: &mut RespConnection, command: impl AsRef<[u8]>) -> RespReply {
    let reply = connection.call(command);
    let is_error = matches!(&reply, RespReply::Line(line) if !line.starts_with(['+', ':']));
    assert!(!is_error, "{reply:?}");
    reply
}

fn to_lines(rows: &[Value]) -> String {
    rows.iter().map(|row| format!("{row}\n")).collect()
}

#[test]
fn stream_arrives_with_its_groups_and_pending_entries() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let mut source = create_database(node, "source");
    // The pending entries need two lines.
    call_ok(&mut source, "XGROUP CREATE jobs workers 0 MKSTREAM");
    source.pipeline(&["XADD jobs 1-* task t"; 1100].join("; "));
    for command in [
        &b"XREADGROUP GROUP workers ada COUNT 1000 STREAMS jobs >"[..],
        b"XREADGROUP GROUP workers \xff COUNT 50 STREAMS jobs >",
        b"XREADGROUP GROUP workers gone COUNT 10 STREAMS jobs >",
        b"XGROUP DELCONSUMER jobs workers gone",
        b"XGROUP CREATECONSUMER jobs workers idle",
        b"XCLAIM jobs workers \xff 0 1-7 RETRYCOUNT 5",
        b"XACK jobs workers 1-8",
        b"XDEL jobs 1-9",
        b"XTRIM jobs MAXLEN 1090",
        b"XGROUP CREATE jobs \xfe $",
        b"XGROUP CREATE empty workers $ MKSTREAM",
    ] {
        call_ok(&mut source, command);
    }
    let file = run_ok(node, "export -k source", "");
    let mut copy = create_database(node, "copy");
    call_ok(&mut copy, "XGROUP CREATE jobs obsolete 0 MKSTREAM");

    let last_line = file.trim_end().rfind('\n').expect("several lines");
    let (code, _, error) = run(node, "import -k copy", &file[..last_line]);
    assert!(code == 2 && error.contains("\"jobs\" is incomplete"), "{code} {error}");
    assert_eq!(copy.call("XLEN jobs"), ":0");

    assert_eq!(run_ok(node, "import -k copy", &file), "imported 2 keys\n");
    for command in [
        "XINFO STREAM jobs FULL COUNT 0",
        "XINFO STREAM empty FULL",
        "XREADGROUP GROUP workers ada COUNT 3 STREAMS jobs >",
    ] {
        assert!(call_ok(&mut copy, command) == call_ok(&mut source, command), "{command}");
    }
}

#[test]
fn incomplete_collection_leaves_its_key_unchanged() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let mut database = create_database(node, "live");
    call_ok(&mut database, format!("RPUSH list{}", " item".repeat(2500)));
    let file = run_ok(node, "export -k live", "");
    let lines: Vec<&str> = file.split_inclusive('\n').collect();
    let other = to_lines(&[json!({ "key": "other", "value": "v" })]);
    call_ok(&mut database, "RPUSH list newer");
    for input in [
        lines[..2].concat(),
        file[..file.len() - 20].to_owned(),
        [lines[0], lines[2]].concat(),
        lines[1..].concat(),
        [lines[0], &other].concat(),
        [lines[0], &lines[1].replace("value", "member"), lines[2]].concat(),
        lines[0].replace(r#""length":2500,"#, "") + "{",
    ] {
        let (code, _, error) = run(node, "import -k live", &input);
        assert!(code == 2 && error.contains("\"list\" is incomplete"), "{code} {error}");
        assert_eq!(value_after(&error, "--from-line"), "1");
        assert_eq!(database.call("LLEN list"), ":2501");
    }

    // The first line overdraws the limit, so the import stops within the list.
    run_ok(node, "keyspace alter live --limit-bytes 1", "");
    let (code, _, error) = run(node, "import -k live --retry-for 0s", &file);
    assert!(code == 5 && error.contains("partly imported: \"list\""), "{code} {error}");
    assert_eq!(value_after(&error, "--from-line"), "1");
    run_ok(node, "keyspace alter live --limit-bytes 0", "");

    // An export that was interrupted and resumed has the start of the list twice.
    run_ok(node, "import -k live", &[lines[0], &other, &file].concat());
    assert_eq!(database.call("LLEN list"), ":2500");
}

#[test]
fn default_ttl_applies_to_lines_that_were_not_exported() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let value = json!({ "key": "value", "value": "v" });
    let set = json!({ "key": "set", "value": "[\"x\"]", "is_set": true });
    let record = json!({ "key": "record", "fields": { "f": "v" } });
    let list =
        json!({ "key": "list", "collection": { "type": "list" }, "elements": [{ "value": "v" }] });
    for (name, kind, rows) in [
        ("lww", "--merge lww", vec![&value]),
        ("siblings", "--merge siblings", vec![&value]),
        ("record", "--merge record", vec![&value, &set, &record]),
        ("strong", "--mode strong --shards 1", vec![&value, &set, &record, &list]),
    ] {
        run_ok(node, &format!("keyspace create {name} {kind} --default-ttl 1h"), "");
        // Each import replaces the expiry that the previous one has left.
        for version in [Value::Null, json!("1-1"), Value::Null] {
            let mut rows: Vec<Value> = rows.iter().copied().cloned().collect();
            rows.iter_mut().for_each(|row| row["version"] = version.clone());
            let started_ms = unix_time_ms();
            run_ok(node, &format!("import -k {name}"), &to_lines(&rows));
            let imported = export_without_versions(node, name);
            assert_eq!(imported.len(), rows.len(), "{name}");
            for row in imported {
                let ttl_ms = row["expires_at_ms"].as_u64().map(|time_ms| time_ms - started_ms);
                let is_default = ttl_ms.map(|ttl_ms| ttl_ms.abs_diff(HOUR_MS) < HOUR_MS / 2);
                assert_eq!(is_default, version.is_null().then_some(true), "{name}: {row}");
            }
        }
    }
}

#[test]
fn whatever_redis_has_stored_is_imported() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let mut source = create_database(node, "source");
    let large = "x".repeat(2_000_000);
    call_ok(&mut source, format!("SET string {large} PXAT {}", i64::MAX));
    call_ok(&mut source, format!("SET largest {}", "x".repeat((8 << 20) + (64 << 10))));
    call_ok(&mut source, format!("HSET hash {large} {large}"));
    call_ok(&mut source, format!("XADD stream 1-1 name {large}"));
    call_ok(&mut source, format!("XADD stream 1-2{}", " a b".repeat(32_768)));
    run_ok(node, "keyspace create copy --mode strong --shards 1 --default-ttl 1h", "");
    let file = run_ok(node, "export -k source", "");
    assert_eq!(run_ok(node, "import -k copy", &file), "imported 4 keys\n");
    assert!(export_without_versions(node, "copy") == export_without_versions(node, "source"));
}

#[test]
fn expiry_times_are_exact_although_the_importing_clock_is_wrong() {
    for ahead_s in [86_400, -86_400] {
        // The command gets the wrong clock instead of the node.
        let (mut cluster, fault) = prepare_cluster_with_clock_jump(1, ahead_s);
        let wrong_clock = mem::take(&mut cluster.nodes[0].spec.environment);
        fs::write(fault, "").expect("written");
        cluster.nodes[0].start();
        cluster.wait_until_formed();
        let node = &cluster.nodes[0];
        let now_ms = unix_time_ms();
        let far = json!({ "key": "far", "value": "v", "expires_at_ms": i64::MAX });
        let near = json!({ "key": "near", "value": "v", "expires_at_ms": now_ms + HOUR_MS });
        let expired = json!({ "key": "near", "value": "old", "expires_at_ms": now_ms - HOUR_MS });
        for (name, kind) in [
            ("lww", "--merge lww"),
            ("siblings", "--merge siblings"),
            ("record", "--merge record"),
            ("strong", "--mode strong --shards 1"),
        ] {
            run_ok(node, &format!("keyspace create {name} {kind}"), "");
            let rows = [far.clone(), near.clone(), expired.clone()];
            let mut command = node.spec.cli_command();
            command.args(["import", "-k", name]).envs(wrong_clock.clone());
            let (_, out, error) = run_to_completion(&mut command, to_lines(&rows).as_bytes());
            assert_eq!(out, "imported 2 keys, skipped 1 expired key\n", "{name}: {error}");
            assert_eq!(export_without_versions(node, name), rows[..2], "{name}");
        }
    }
}

#[test]
fn exports_of_0_1_0_and_of_table_tools_are_imported() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let mut database = create_database(node, "data");
    let file = r#"
        {"key":"pandas","value":"1","expires_at_ms":4000000000000.0,"is_set":null}
        {"key":"duckdb","key_hex":null,"value":"2","value_hex":null,"is_set":null,"siblings":null,"expires_at_ms":null}
        {"key":"draft","siblings":2,"value":"last","version":"1-1"}
        {"is_set":true,"key":"tags","value":"[\"a\"]","version":"1-1"}
        {"collection":{"length":1,"type":"stream"},"elements":[{"fields":[{"name":"a","value":"b"}],"id":"1-1"}],"key":"log","offset":0,"version":"1-1"}
        {"collection":{"length":1,"type":"stream"},"elements":[],"key":"log","last_id":"9-5","offset":1,"version":"1-1"}
        {"collection":{"length":2,"type":"list"},"elements":[{"value":"a"}],"key":"replaced","offset":0,"version":"1-1"}
        {"collection":{"length":2,"type":"list"},"elements":[],"key":"replaced","offset":0,"version":"1-1"}
        {"key":"replaced","value":"new","version":"2-1"}
    "#;
    run_ok(node, "import -k data", file);
    let commands = "PEXPIRETIME pandas; GET duckdb; GET draft; SMEMBERS tags; XADD log 9-* a b; \
                    XLEN log; GET replaced";
    assert_eq!(database.pipeline(commands), "4000000000000; 2; last; [a]; 9-6; 2; new");
}

#[test]
fn batches_keep_the_order_of_lines_and_report_the_bad_one() {
    // The batches must shrink, and many requests are rejected and retried.
    let limits = ["--partitions=4", "--max-batch-keys=20", "--max-requests-in-flight=16"];
    let cluster = Cluster::start_with(1, &limits);
    let node = &cluster.nodes[0];
    let row =
        |line: usize| json!({ "key": format!("{:03}", line % 200), "value": line.to_string() });
    let mut rows: Vec<Value> = (0..600).map(row).collect();
    rows.insert(500, json!({ "key": "k".repeat(10_000), "value": "v" }));
    let input = to_lines(&rows);
    for (name, mode) in [("loose", "quorum"), ("firm", "strong --shards 2")] {
        run_ok(node, &format!("keyspace create {name} --mode {mode}"), "");
        let (code, _, error) = run(node, &format!("import -k {name}"), &input);
        assert!(code == 2 && error.contains("line 501: "), "{name}: {code} {error}");
        assert_eq!(value_after(&error, "--from-line"), "501");
        run_ok(node, &format!("import -k {name} --from-line 502"), &input);
        assert_eq!(export_without_versions(node, name), Vec::from_iter((400..600).map(row)));
    }
}

#[test]
fn import_stops_before_a_line_that_an_abandoned_write_could_overwrite() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let mut command = node.spec.cli_command();
    command.args(["import", "--timeout", "2s"]).stdin(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("runs");
    let mut input = child.stdin.take().expect("piped");
    let mut errors =
        BufReader::new(child.stderr.take().expect("piped")).lines().map_while(Result::ok);
    let mut send = |key: &str, value: &str| {
        writeln!(input, "{}", json!({ "key": key, "value": value })).expect("written");
    };
    send("k", "line 1");
    wait_until("the import has started", WAIT_TIMEOUT, || match node.get("/kv/k").status {
        200 => Ok(()),
        status => Err(status),
    });
    // This withholds the response to line 2, or to line 1 if the node has not sent that yet.
    node.pause();
    send("k", "line 2");
    let has_retried = errors.any(|line| line.contains("backing off"));
    send("k", "line 3");
    drop(input);
    node.resume();
    assert!(has_retried);
    let error = errors.last().expect("an error");
    assert_eq!(child.wait().expect("exits").code(), Some(5), "{error}");
    let next_line: u32 = value_after(&error, "--from-line").parse().expect("a number");
    assert!((2..=3).contains(&next_line), "{error}");
    assert_eq!(run_ok(node, "get k", ""), format!("line {}", next_line - 1));
}

#[test]
fn fields_replace_a_key_of_a_strong_keyspace_with_a_hash() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    let mut database = create_database(node, "data");
    database.pipeline("HSET ada old 1; SET wide string");
    let wide: Value = (0..1200).map(|number| (format!("f{number}"), number)).collect();
    let rows = [
        json!({ "key": "ada", "fields": { "logins": 2 }, "expires_at_ms": unix_time_ms() + HOUR_MS }),
        json!({ "key": "wide", "fields": wide }),
    ];
    run_ok(node, "import -k data", &to_lines(&rows));
    assert_eq!(
        database.pipeline("HGETALL ada; PEXPIRETIME ada; HLEN wide; HGET wide f7"),
        format!("[logins 2]; {}; 1200; 7", rows[0]["expires_at_ms"])
    );
}
