//! Imports of CSV, JSON and DynamoDB files, and exports as CSV. The unit tests of
//! `src/cli/import/source` cover the variants of each format.

use std::time::{SystemTime, UNIX_EPOCH};

use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{Cluster, NodeProcess, run_to_completion};
use serde_json::{Value, json};

/// The directory in which the commands run.
const SAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/cluster/import_files");

fn run(node: &NodeProcess, line: &str, input: &str) -> (i32, String, String) {
    let mut command = coterie_command();
    command.args(["--node", &node.spec.client_address.to_string()]).args(line.split(' '));
    run_to_completion(command.current_dir(SAMPLES), input.as_bytes())
}

#[track_caller]
fn run_ok(node: &NodeProcess, line: &str, input: &str) -> String {
    let (code, out, err) = run(node, line, input);
    assert_eq!(code, 0, "{line}: {err}");
    out
}

/// Returns the lines of an export without their versions.
fn contents(node: &NodeProcess, keyspace: &str) -> Vec<Value> {
    let parse = |line: &str| {
        let mut row: Value = line.parse().expect("JSON");
        row.as_object_mut().expect("an object").remove("version");
        row
    };
    run_ok(node, &format!("export -k {keyspace}"), "").lines().map(parse).collect()
}

#[test]
fn csv_survives_an_import_and_an_export_in_each_kind_of_keyspace() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    for (name, mode, option) in [
        ("documents", "--merge lww", ""),
        ("records", "--merge record", ""),
        ("hashes", "--mode strong --shards 1", " --fields"),
    ] {
        run_ok(node, &format!("keyspace create {name} {mode}"), "");
        let import = format!("import -k {name}{option} users.csv --key email");
        assert_eq!(run_ok(node, &import, ""), "imported 3 keys\n");
        let field = if name == "documents" { "" } else { " --field zip" };
        assert!(
            run_ok(node, &format!("get -k {name} bo@example.com{field}"), "").contains("04109")
        );

        let csv = run_ok(node, &format!("export -k {name} --format csv"), "");
        assert!(csv.contains(",'=1+1") && !csv.contains(",=1+1"), "{csv}");
        for (copy, key) in [("copy", ""), ("keyed", " --key email")] {
            let copy = format!("{name}-{copy}");
            run_ok(node, &format!("keyspace create {copy} {mode}"), "");
            run_ok(node, &format!("import -k {copy}{key}"), &csv);
            assert_eq!(contents(node, &copy), contents(node, name), "{copy}");
        }
    }
}

#[test]
fn csv_export_tells_a_missing_field_from_an_empty_one() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let input = r#"[{"id":"1","a":"","=b":"x"},{"id":"2","a":"y"},{"id":"3","=b":""}]"#;
    for (name, mode, option) in [
        ("documents", "--merge lww", ""),
        ("records", "--merge record", ""),
        ("hashes", "--mode strong --shards 1", " --fields"),
    ] {
        run_ok(node, &format!("keyspace create {name} {mode}"), "");
        run_ok(node, &format!("import -k {name}{option} --key id"), input);
        run_ok(node, &format!("put -k {name} plain text"), "");
        if name != "documents" {
            run_ok(node, &format!("update -k {name} blank --set a="), "");
        }
        let csv = run_ok(node, &format!("export -k {name} --format csv"), "");
        run_ok(node, &format!("keyspace create {name}-copy {mode}"), "");
        run_ok(node, &format!("import -k {name}-copy"), &csv);
        assert_eq!(contents(node, &format!("{name}-copy")), contents(node, name), "{csv}");
    }
}

#[test]
fn value_in_a_row_that_is_marked_as_a_record_is_an_error() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    run_ok(node, "keyspace create records --merge record", "");
    let csv = "coterie_key,coterie_type,coterie_value,a\nblank,record,typed,\n";
    let (code, _, error) = run(node, "import -k records", csv);
    assert!(code != 0 && error.contains("marked as a record, but has coterie_value"), "{error}");
    assert_eq!(contents(node, "records"), Vec::<Value>::new());
}

#[test]
fn json_output_has_large_counters_as_text() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let total = "9007199254740993";
    let json = |command: &str| -> Value {
        serde_json::from_str(&run_ok(node, &format!("--output json {command}"), "")).expect("JSON")
    };
    run_ok(node, "keyspace create records --merge record", "");
    let updated = json(&format!("update -k records k --incr n={total}"));
    assert_eq!(updated["field_results"][0]["exact_count"], total);
    assert_eq!(json("get -k records k")["exact_counters"]["n"], total);
    assert_eq!(json("scan -k records")["exact_counters"]["n"], total);
}

#[test]
fn csv_export_keeps_plain_values_and_expiry_times() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    #[allow(clippy::disallowed_methods, reason = "real nodes use the real clock")]
    let tomorrow = SystemTime::now().duration_since(UNIX_EPOCH).expect("a time").as_secs() + 86_400;
    let input =
        format!("k;v;end\n=a;@b;{tomorrow}\nempty;;\nold;x;1577836800\nrow;{{\"n\":\"1\"}};\n");
    let summary = run_ok(node, "import --key k --value v --expires-at end", &input);
    assert_eq!(summary, "imported 3 keys, skipped 1 expired key\n");
    let expected = [
        json!({ "key": "=a", "value": "@b", "expires_at_ms": tomorrow * 1000 }),
        json!({ "key": "empty", "value": "" }),
        json!({ "key": "row", "value": r#"{"n":"1"}"# }),
    ];
    assert_eq!(contents(node, "default"), expected);

    run_ok(node, "keyspace create copy", "");
    run_ok(node, "import -k copy", &run_ok(node, "export --format csv", ""));
    assert_eq!(contents(node, "copy"), expected);

    // A key that CSV cannot hold stops the export before its first line.
    run_ok(node, "put --hex-key ff v", "");
    let (code, out, err) = run(node, "export --format csv", "");
    assert!(code == 1 && out.is_empty() && err.contains("key 0xff"), "{out}{err}");
}

#[test]
fn gzipped_dynamodb_export_on_stdin_keeps_binary_fields() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    run_ok(node, "keyspace create carts --merge record", "");
    let export = std::fs::read(format!("{SAMPLES}/carts-export.json.gz")).expect("the sample");
    let mut command = coterie_command();
    command.args(["--node", &node.spec.client_address.to_string()]);
    command.args(["import", "-k", "carts", "--key", "{pk}/{sk}"]);
    let (_, out, err) = run_to_completion(&mut command, &export);
    assert_eq!(out, "imported 3 keys\n", "{err}");
    let fields = &contents(node, "carts")[0]["fields"];
    assert_eq!(fields["blob"], json!({ "value_hex": "ff00" }));
    assert_eq!(fields["count"], "12345678901234567890123");
}

#[test]
fn dry_run_checks_the_whole_input_and_writes_nothing() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let preview = run_ok(node, "import films.json --key film:{id} --value rating --dry-run", "");
    assert_eq!(preview, "film:7\t8.10\nfilm:8\t6\nwould import 2 keys\n");
    let (code, _, err) = run(node, "import users-duplicate.csv --key email --dry-run", "");
    assert!(code == 2 && err.contains("users-duplicate.csv: line 6"), "{err}");
    for file in ["users-cp1252.csv", "users.csv missing.csv"] {
        assert_eq!(run(node, &format!("import {file} --key email"), "").0, 2, "{file}");
    }
    assert_eq!(contents(node, "default"), [] as [Value; 0]);
}

#[test]
fn advice_for_a_repeated_key_completes_the_import() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let import = "import users-duplicate.csv --key email --value name";
    let (code, _, err) = run(node, import, "");
    assert!(code == 2 && err.contains("--from-line 6"), "{err}");
    run_ok(node, &format!("{import} --allow-duplicates --from-line 6"), "");
    let names = "ada@example.com\tAda Again\nbo@example.com\tBo 李\ncy@example.com\tCy Ortiz\n";
    assert_eq!(run_ok(node, "scan", ""), names);
}
