//! Tests of nodes with differing settings, and of changing settings at runtime.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;

use coterie_test_support::harness::{
    Cluster, HttpReply, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::Value;

/// The size of the test's values. It is too large to fit in one WAL segment of the third node,
/// which uses 1 MiB segments.
const VALUE_BYTES: usize = 1 << 20;
const THIRD_NODE_ARGS: [&str; 2] = ["--wal-segment-size=1MiB", "--max-value-size=256KiB"];

#[test]
fn value_larger_than_wal_segment_is_replicated() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.nodes[2].spec.arguments = THIRD_NODE_ARGS.map(str::to_owned).to_vec();
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_until_formed();
    let created =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode=strong"]);
    assert_eq!(created.0, 0, "{created:?}");
    let value = "x".repeat(VALUE_BYTES);
    for key in 0..4 {
        cluster.nodes[0].put(&format!("/kv/{key}?level=all&timeout=8s"), &value).expect_status(200);
        cluster.nodes[0].put(&format!("/v1/kv/firm/{key}?timeout=8s"), &value).expect_status(200);
    }
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    wait_until("the third node has every value", WAIT_TIMEOUT, || {
        for key in 0..4 {
            for path in [
                format!("/kv/{key}?level=one"),
                format!("/v1/kv/firm/{key}?consistency=stale&max_staleness=5s"),
            ] {
                let read = cluster.nodes[2].get(&path);
                if read.status != 200 || read.json()["value"] != value.as_str() {
                    return Err(format!("{path}: {}", read.status));
                }
            }
        }
        Ok(())
    });
}

#[test]
fn mismatched_settings_cause_a_warning() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.nodes[1].spec.arguments.push("--lease-reads=true".to_owned());
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_until_formed();
    let mismatches = [
        ("n2", "true on that node and false on this one"),
        ("n1", "false on that node and true on this one"),
    ];
    for (node, (other, values)) in cluster.nodes.iter().zip(mismatches) {
        let warnings = node.status().expect("a status")["warnings"].to_string();
        let expected = format!("has different settings: lease-reads is {values}");
        assert!(warnings.contains(&expected) && warnings.contains(other), "{warnings}");
    }
}

/// Runs `coterie config` with `args` and returns its exit code, stdout and stderr.
fn run_config_command(node: &NodeProcess, args: &str) -> (i32, String, String) {
    run_coterie_cli(node, &["config"].into_iter().chain(args.split(' ')).collect::<Vec<_>>())
}

/// Returns the value of a setting and its source, such as `1h flag`.
fn setting_value_and_source(node: &NodeProcess, name: &str) -> String {
    let (_, out, error) = run_config_command(node, &format!("show {name} --output json"));
    let all: Value = serde_json::from_str(&out).expect(&error);
    let field = |name| all["nodes"][0]["settings"][0][name].as_str().expect("text");
    format!("{} {}", field("value"), field("source"))
}

fn wait_for_http_status(description: &str, status: u16, request: impl Fn() -> HttpReply) {
    wait_until(description, WAIT_TIMEOUT, || match request() {
        reply if reply.status == status => Ok(()),
        reply => Err(reply.text()),
    });
}

#[test]
fn config_command_shows_source_and_runtime_changes_are_lost_on_restart() {
    let mut cluster = Cluster::prepare(1, &["--partitions=8"]);
    let file = cluster.root.path().join("c.toml");
    let audit = cluster.root.path().join("audit");
    fs::write(&file, format!("[log]\naudit-log = {audit:?}\n[hints]\nhint-window = '1h'")).unwrap();
    let node = &mut cluster.nodes[0];
    node.spec.arguments.push(format!("--config={}", file.display()));
    let variables = [("COTERIE_ZONE", "z"), ("RUST_LOG", "error")];
    node.spec.environment.extend(variables.map(|(name, value)| (name.into(), value.into())));
    node.start();
    node.wait_ready();
    let sources = ["capacity", "hint-window", "zone", "log-level", "partitions"];
    let expected = ["1 default", "1h file", "z environment", "error environment", "8 flag"];
    assert_eq!(sources.map(|name| setting_value_and_source(node, name)), expected);

    // A large value causes a warning, which shows whether the log level includes warnings.
    let value = "v".repeat(128 << 10);
    let is_logged = |key: &str| {
        node.put(&format!("/kv/{key}"), &value).expect_status(200);
        node.read_log().contains(key)
    };
    assert!(!is_logged("key-before"));
    let (code, out, _) = run_config_command(node, "set log-level warn");
    assert!(
        code == 0 && out.contains("log-level is warn (was error)\nThis change lasts until"),
        "{out}"
    );
    assert!(is_logged("key-between"));
    assert_eq!(run_config_command(node, "reset log-level").0, 0);
    assert!(!is_logged("key-after"));

    for (args, expected_error) in
        [("log-level h2=trace", "dependency"), ("join-token s3cret", "Dynamic settings")]
    {
        let (code, _, error) = run_config_command(node, &format!("set {args}"));
        assert!(code == 2 && error.contains(expected_error), "{code} {error}");
    }
    assert_eq!(run_config_command(node, "set disk-reserve 100000TiB").0, 0);
    wait_for_http_status("the disk is treated as full", 507, || node.put("/kv/k", "v"));
    assert_eq!(setting_value_and_source(node, "disk-reserve"), "100000TiB changed");
    assert!(node.terminate().success());
    let lines = fs::read_to_string(audit).expect("an audit log");
    assert!(lines.contains(r#""request":{"name":"log-level","value":"warn"}"#), "{lines}");
    assert!(lines.contains("join-token") && !lines.contains("s3cret"), "{lines}");
    node.start();
    node.wait_ready();
    assert_eq!(setting_value_and_source(node, "disk-reserve"), "256MiB default");
}

#[test]
fn cluster_wide_change_reports_unreachable_nodes() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8"]);
    assert_eq!(run_config_command(&cluster.nodes[0], "set request-timeout 30s --all").0, 0);
    assert_eq!(setting_value_and_source(&cluster.nodes[1], "request-timeout"), "30s changed");
    assert_eq!(run_config_command(&cluster.nodes[0], "set request-timeout 77ms").0, 0);
    let (_, output, _) = run_config_command(&cluster.nodes[1], "show --all");
    let rows = |name| output.lines().filter(|line| line.split(' ').next() == Some(name)).count();
    assert_eq!((rows("request-timeout"), rows("hint-window")), (2, 1), "{output}");
    cluster.nodes[1].kill();
    let (code, out, error) = run_config_command(&cluster.nodes[0], "reset request-timeout --all");
    assert!(code == 1 && error.starts_with("n2: "), "{code} {error}");
    assert_eq!(out, "n1: request-timeout is 2s (was 77ms)\n");
}

#[test]
fn large_values_of_redis_commands_are_logged_with_their_keys() {
    let mut cluster = Cluster::start_with(1, &["--partitions=8", "--warn-value-size=1KiB"]);
    let node = &mut cluster.nodes[0];
    let large = "v".repeat(1024);
    let commands = format!(
        "SET large-string {large}\r\nHSET large-hash a b c {large}\r\n\
         MSET small-first v large-second {large} small-third v\r\n\
         HGET small-read {large}\r\nQUIT\r\n"
    );
    let mut redis = TcpStream::connect(node.spec.client_address).expect("a connection");
    redis.write_all(commands.as_bytes()).expect("sent");
    redis.read_to_end(&mut Vec::new()).expect("the replies");
    drop(redis);
    assert!(node.terminate().success());

    let log = node.read_log();
    for key in ["large-string", "large-hash", "large-second"] {
        assert!(log.contains(key), "no warning for {key}: {log}");
    }
    assert!(!log.contains("small-"), "{log}");
}
