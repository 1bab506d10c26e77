//! Bulk commands under back-pressure and rate limits, and what they report when they stop early.

mod lossless;
mod round_trip;

use std::io::Write;
use std::ops::Range;
use std::process::Stdio;

use coterie_client::{Client, Outcome};
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_to_completion, signals, wait_until,
};
use serde_json::{Value, json};

fn run(node: &NodeProcess, line: &str, input: &str) -> (i32, String, String) {
    let mut command = coterie_command();
    command.args(["--node", &node.spec.client_address.to_string()]).args(line.split(' '));
    run_to_completion(&mut command, input.as_bytes())
}

#[track_caller]
fn run_ok(node: &NodeProcess, line: &str, input: &str) -> String {
    let (code, out, err) = run(node, line, input);
    assert_eq!(code, 0, "{line}: {err}");
    out
}

/// Returns one line for each of the keys `k<number>`.
fn rows(numbers: Range<usize>, value: &str) -> String {
    let row = |number| format!("{}\n", json!({ "key": format!("k{number}"), "value": value }));
    numbers.map(row).collect()
}

fn count_keys(node: &NodeProcess, keyspace: &str) -> usize {
    run_ok(node, &format!("scan -k {keyspace} --keys-only"), "").lines().count()
}

/// Returns the word that follows `flag` in an error message.
#[track_caller]
fn value_after<'a>(message: &'a str, flag: &str) -> &'a str {
    let (_, rest) = message.split_once(flag).unwrap_or_else(|| panic!("no {flag} in {message}"));
    rest.split_whitespace().next().expect("a value")
}

#[test]
fn bulk_commands_back_off_under_a_rate_limit() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    run_ok(node, "keyspace create limited --limit-operations 200", "");
    assert_eq!(run_ok(node, "import -k limited", &rows(0..500, "v")), "imported 500 keys\n");

    // Retried counters must be counted exactly once.
    run_ok(node, "keyspace create hits --merge record --limit-operations 100", "");
    let counter = |number| json!({ "key": format!("k{number}"), "fields": { "n": 7 } }).to_string();
    run_ok(node, "import -k hits", &(0..100).map(counter).collect::<Vec<_>>().join("\n"));
    let counters = run_ok(node, "scan -k hits", "");
    let exact = counters.lines().filter(|line| line.ends_with("\t{\"n\":7}"));
    assert_eq!(exact.count(), 100, "{counters}");

    run_ok(node, "keyspace create preloaded --limit-operations 200", "");
    run_ok(node, "bench -k preloaded --preload --keys 400 --operations 0 --warmup 0s", "");
    assert_eq!(count_keys(node, "preloaded"), 400);

    // The first page of the export overdraws the limit, so the second one is rejected at first.
    run_ok(node, "keyspace alter limited --limit-operations 0", "");
    run_ok(node, "import -k limited", &rows(500..1100, "v"));
    run_ok(node, "keyspace alter limited --limit-bytes 24KiB", "");
    assert_eq!(run_ok(node, "export -k limited", "").lines().count(), 1100);

    run_ok(node, "keyspace alter limited --limit-bytes 1", "");
    let (code, first_page, err) = run(node, "export -k limited --retry-for 0s", "");
    assert_eq!(code, 4, "{err}");
    run_ok(node, "keyspace alter limited --limit-bytes 0", "");
    let resume = format!("export -k limited --cursor {}", value_after(&err, "--cursor"));
    assert_eq!((first_page + &run_ok(node, &resume, "")).lines().count(), 1100);
}

#[test]
fn import_backs_off_when_the_node_is_overloaded() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--max-requests-in-flight=2"]);
    let node = &cluster.nodes[0];
    assert_eq!(run_ok(node, "import", &rows(0..150, &"v".repeat(20_000))), "imported 150 keys\n");
    assert_eq!(count_keys(node, "default"), 150);
}

#[test]
fn stopped_import_reports_what_it_changed_and_can_be_resumed() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    // The first write overdraws the limit for much longer than the test runs.
    run_ok(node, "keyspace create limited --limit-bytes 1", "");
    let input = rows(0..20, &"v".repeat(1000));
    let (code, _, err) = run(node, "import -k limited --retry-for 0s", &input);
    assert!(code == 5 && err.contains("imported 1 key before stopping"), "{code} {err}");
    assert!(!err.contains("nothing was changed"), "{err}");
    let (code, _, unchanged) = run(node, "import -k limited --retry-for 0s", &input);
    assert!(code == 4 && unchanged.contains("nothing was changed"), "{code} {unchanged}");
    run_ok(node, "keyspace alter limited --limit-bytes 0", "");
    let line = value_after(&err, "--from-line");
    run_ok(node, &format!("import -k limited --from-line {line}"), &input);
    assert_eq!(count_keys(node, "limited"), 20);

    // The CLI detects the first bad row, and the node rejects the second.
    let long_key = json!({ "key": "k".repeat(10_000), "value": "v" });
    let input = format!("{}{{\n{long_key}\n{}", rows(0..140, "v"), rows(140..150, "v"));
    let (code, _, err) = run(node, "import", &input);
    assert!(code == 2 && err.contains("line 141: ") && err.contains("140 keys"), "{code} {err}");
    let (code, _, err) = run(node, "import --from-line 142", &input);
    assert!(code == 2 && err.contains("line 142: "), "{code} {err}");
    assert_eq!(run_ok(node, "import --from-line 143", &input), "imported 10 keys\n");
    assert_eq!(count_keys(node, "default"), 150);

    let repeated: String = (0..20).map(|value| rows(0..1, &value.to_string())).collect();
    run_ok(node, "import", &repeated);
    assert_eq!(run_ok(node, "get k0", ""), "19", "the last line for a key must win");

    check_interrupted_import(node);
    check_sets(node);
    check_records(node);

    for command in ["scan", "delete-range --all"] {
        let (code, _, err) = run(node, &format!("{command} --cursor 00"), "");
        assert!(code == 2 && err.contains("malformed") && !err.contains("resume"), "{code} {err}");
    }
}

/// Checks that an import never silently loses the type of a set.
fn check_sets(node: &NodeProcess) {
    run_ok(node, "keyspace create tags --merge record", "");
    run_ok(node, "keyspace create firm --mode strong --shards 1", "");
    run_ok(node, "import -k tags", r#"{"key":"s","value":"[\"a\"]","is_set":true}"#);
    let exported = run_ok(node, "export -k tags", "");
    run_ok(node, "import -k firm", &exported);
    let copy = run_ok(node, "export -k firm --prefix s", "");
    let row: Value = serde_json::from_str(&copy).expect("JSON");
    assert_eq!(row["collection"], json!({ "type": "set", "length": 1 }));
    assert_eq!(row["elements"], json!([{ "member": "a" }]));
    run_ok(node, "delete s -k tags", "");
    run_ok(node, "import -k tags", &copy);
    assert_eq!(node.get("/v1/kv/tags/s").json()["elements"], json!(["a"]));
    let (code, _, err) = run(node, "import", &exported);
    assert!(code == 2 && err.contains("does not support sets"), "{code} {err}");
}

/// Returns the rows of a keyspace, without their versions.
fn export_without_versions(node: &NodeProcess, keyspace: &str) -> Vec<Value> {
    let parse = |line: &str| {
        let mut row: Value = serde_json::from_str(line).expect("JSON");
        row.as_object_mut().expect("an object").remove("version");
        row
    };
    run_ok(node, &format!("export -k {keyspace}"), "").lines().map(parse).collect()
}

/// Checks that an import of records replaces existing keys, is idempotent, and round-trips.
fn check_records(node: &NodeProcess) {
    run_ok(node, "keyspace create users --merge record", "");
    run_ok(node, "update ada -k users --set old=1 --add roles=old --incr logins=9 --ttl 1h", "");
    run_ok(node, "put many bare -k users", "");
    let many: Value = (0..600).map(|number| (format!("f{number}"), number)).collect();
    // These sets have more elements than `--max-batch-keys`.
    let roles: Value = (0..1001).map(|number| format!("{number:04}")).collect();
    let ada = json!({ "id": "7", "logins": -2, "photo": { "value_hex": "ff" }, "roles": roles });
    // Counter keyspaces and set keyspaces exported lines like the second and the last.
    let expected = [
        json!({ "key": "ada", "fields": ada }),
        json!({ "key": "counter", "value": "5" }),
        json!({ "key": "many", "fields": many }),
        json!({ "key": "set", "value": roles.to_string(), "is_set": true }),
    ];
    let input = expected.iter().map(Value::to_string).collect::<Vec<_>>().join("\n");
    for _ in 0..2 {
        run_ok(node, "import -k users", &input);
        assert_eq!(export_without_versions(node, "users"), expected);
    }
    run_ok(node, "increment counter -k users", "");
    assert_eq!(run_ok(node, "get counter -k users", ""), "6");

    run_ok(node, "expire ada 1h -k users", "");
    let exported = run_ok(node, "export -k users --prefix ada", "");
    let expiry =
        || node.get("/v1/kv/users/ada").json()["expires_at_ms"].as_u64().expect("an expiry");
    let exported_expiry = expiry();
    run_ok(node, "expire ada 9h -k users", "");
    run_ok(node, "import -k users", &exported);
    assert_eq!(expiry(), exported_expiry);
    let (code, _, err) = run(node, "import -k firm", &exported);
    assert!(code == 2 && err.contains("does not support sets within records"), "{code} {err}");
}

#[test]
fn export_and_import_keep_every_sibling() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    for name in ["source", "copy"] {
        run_ok(node, &format!("keyspace create {name} --merge siblings"), "");
    }
    for value in ["tea", "jam", "scones"] {
        run_ok(node, &format!("put list {value} -k source"), "");
    }
    run_ok(node, "put list replaced -k copy", "");
    let exported = run_ok(node, "export -k source", "");
    for _ in 0..2 {
        run_ok(node, "import -k copy", &exported);
        let read = run_ok(node, "get list -k copy", "");
        let mut values: Vec<&str> = read.lines().collect();
        values.sort_unstable();
        assert_eq!(values, ["jam", "scones", "tea"], "{exported}");
    }
    let (code, _, err) = run(node, "import", &exported);
    assert!(code == 2 && err.contains("several values"), "{code} {err}");
}

/// Interrupts an import that is waiting for more input.
fn check_interrupted_import(node: &NodeProcess) {
    let mut command = coterie_command();
    command.args(["--node", &node.spec.client_address.to_string(), "import"]);
    let mut child = command.stdin(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("runs");
    let mut input = child.stdin.take().expect("piped");
    input.write_all(rows(0..200, "new").as_bytes()).expect("written");
    wait_until("the import has started", WAIT_TIMEOUT, || {
        let stored: Value = node.get("/kv/k0").json();
        if stored["value"] == "new" { Ok(()) } else { Err(stored) }
    });
    signals::send_signal(child.id(), "INT");
    let output = child.wait_with_output().expect("exits");
    let err = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.code() == Some(5) && err.contains("resume with --from-line"), "{err}");
}

#[test]
fn rejected_line_leaves_its_key_unchanged() {
    let cluster = Cluster::start_with(1, &["--partitions=1", "--max-batch-keys=900"]);
    let node = &cluster.nodes[0];
    run_ok(node, "keyspace create rec --merge record", "");
    run_ok(node, "keyspace create firm --mode strong --shards 1", "");
    let record = |fields: Value| json!({ "key": "k", "fields": fields });
    let set = |all: Value| json!({ "key": "k", "value": all.to_string(), "is_set": true });
    let numbers = |count: usize| (0..count).map(|number| number.to_string());
    let oversized = "x".repeat((1 << 20) + 1);
    let large = &oversized[..900 << 10];
    let ada = record(json!({ "name": "Ada", "credit": 100 }));
    let bare = json!({ "key": "k", "value": "bare" });
    let cases = [
        ("rec", &ada, record(json!({ "photo": oversized }))),
        ("rec", &ada, record(json!({ "name": "Bob", "tags": ["a", oversized] }))),
        ("rec", &ada, record(json!({ "a": large, "tags": Vec::from_iter(numbers(901)) }))),
        ("rec", &ada, record(numbers(5).map(|name| (name, large)).collect())),
        ("rec", &ada, record(numbers(10_001).map(|name| (name, "")).collect())),
        ("rec", &bare, record(json!({ "photo": oversized }))),
        ("rec", &set(json!(["old"])), set(json!(["new", oversized]))),
        ("firm", &bare, set(numbers(1000).chain([oversized.repeat(9)]).collect())),
    ];
    let mut changed = Vec::new();
    for (index, (keyspace, before, line)) in cases.into_iter().enumerate() {
        let import = format!("import -k {keyspace}");
        run_ok(node, &format!("delete k -k {keyspace}"), "");
        run_ok(node, &import, &before.to_string());
        let (code, _, err) = run(node, &import, &line.to_string());
        assert!(code != 0 && err.contains("nothing was changed"), "case {index}: {err}");
        if export_without_versions(node, keyspace).first() != Some(before) {
            changed.push(index);
        }
    }
    assert!(changed.is_empty(), "these cases changed the key: {changed:?}");

    // Each record is valid, but a mix of them would be too large.
    for fields in [
        json!({ "c": large, "d": large, "e": large, "f": &oversized[2..] }),
        json!({ "a": large, "c": "", "d": "", "e": "", "f": "" }),
    ] {
        let line = record(fields);
        run_ok(node, "import -k rec", &line.to_string());
        assert!(export_without_versions(node, "rec") == [line]);
    }
}

#[test]
fn import_that_stops_within_a_key_reports_the_change() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    // The first write overdraws the limit for much longer than the test runs.
    run_ok(node, "keyspace create firm --mode strong --shards 1 --limit-bytes 1", "");
    let members: Value = (0..1001).map(|number| number.to_string()).collect();
    let line = json!({ "key": "k", "value": members.to_string(), "is_set": true }).to_string();
    let (code, _, err) = run(node, "import -k firm --retry-for 0s", &line);
    assert!(code == 5 && err.contains("only partly imported: \"k\""), "{code} {err}");
    run_ok(node, "keyspace alter firm --limit-bytes 0", "");
    run_ok(
        node,
        &format!("import -k firm --from-line {}", value_after(&err, "--from-line")),
        &line,
    );
    assert_eq!(export_without_versions(node, "firm")[0]["collection"]["length"], 1001);

    let more =
        r#"{"key":"k","collection":{"type":"set"},"offset":1001,"elements":[{"member":"a"}]}"#;
    let (_, _, err) = run(node, "import -k firm", &format!("{more}\ninvalid"));
    assert!(err.contains("1 further line"), "{err}");
}

#[test]
fn range_delete_that_stops_partway_reports_the_deleted_keys() {
    let cluster = Cluster::start_with(1, &["--partitions=1"]);
    let node = &cluster.nodes[0];
    for keyspace in ["cli", "library"] {
        run_ok(node, &format!("keyspace create {keyspace} --mode strong --shards 1"), "");
        run_ok(node, &format!("import -k {keyspace}"), &rows(0..1001, "v"));
        // The first batch overdraws the limit for much longer than the test runs.
        run_ok(node, &format!("keyspace alter {keyspace} --limit-operations 1"), "");
    }
    let (code, _, err) = run(node, "delete-range -k cli --all --retry-for 0s", "");
    assert!(code == 5 && err.contains("1000 keys") && !err.contains("nothing was"), "{code} {err}");
    run_ok(node, "keyspace alter cli --limit-operations 0", "");
    let resume = format!("delete-range -k cli --all --cursor {}", value_after(&err, "--cursor"));
    assert_eq!(run_ok(node, &resume, ""), "deleted 1 key\n");

    let result = node.grpc_clients().block_on(async {
        let builder = Client::builder().nodes([node.spec.client_address.to_string()]);
        let client = builder.connect().expect("a client");
        client.keyspace("library").delete_range().all(true).await
    });
    assert_eq!(result.expect_err("rate-limited").outcome(), Outcome::Unknown);
}
