//! Nodes of one cluster that are set differently, and settings that change while they run.

use std::fs;

use serde_json::Value;

use crate::harness::{Cluster, HttpReply, NodeProcess, PATIENCE, coterie, wait_until};

/// Bytes that a single log segment of the third node cannot take.
const VALUE_BYTES: usize = 1 << 20;
const OF_THE_THIRD: [&str; 2] = ["--wal-segment-bytes=1MiB", "--value-bytes-max=256KiB"];

#[test]
fn a_value_larger_than_a_log_segment_ends_no_node() {
    let mut cluster = Cluster::prepare(3, &[]);
    cluster.nodes[2].spec.arguments = OF_THE_THIRD.map(str::to_owned).to_vec();
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_formed();
    let created = coterie(&cluster.nodes[0], &["keyspace", "create", "firm", "--mode=strong"]);
    assert_eq!(created.0, 0, "{created:?}");
    let value = "x".repeat(VALUE_BYTES);
    for key in 0..4 {
        cluster.nodes[0].put(&format!("/kv/{key}?level=all"), &value).expect(200);
        cluster.nodes[0].put(&format!("/v1/firm/{key}"), &value).expect(200);
    }
    cluster.nodes[2].kill();
    cluster.nodes[2].start();
    cluster.nodes[2].wait_ready();
    wait_until("the third node has all of it", PATIENCE, || {
        for key in 0..4 {
            for path in [
                format!("/kv/{key}?level=one"),
                format!("/v1/firm/{key}?consistency=stale&max_staleness=5s"),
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
fn settings_that_should_be_alike_and_are_not_are_said_by_name() {
    let mut cluster = Cluster::prepare(2, &[]);
    cluster.nodes[1].spec.arguments.push("--max-clock-offset=1s".to_owned());
    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.wait_formed();
    let said = [("n2", "1s there and 500ms here"), ("n1", "500ms there and 1s here")];
    for (node, (other, values)) in cluster.nodes.iter().zip(said) {
        let warnings = node.status().expect("a status")["warnings"].to_string();
        let expected = format!("is set otherwise: max-clock-offset is {values}");
        assert!(warnings.contains(&expected) && warnings.contains(other), "{warnings}");
    }
}

/// `coterie config` with these words; its exit code, stdout and stderr.
fn config(node: &NodeProcess, words: &str) -> (i32, String, String) {
    coterie(node, &["config"].into_iter().chain(words.split(' ')).collect::<Vec<_>>())
}

/// The value of a setting and its source, as in `1h flag`.
fn shown(node: &NodeProcess, name: &str) -> String {
    let (_, out, error) = config(node, &format!("show {name} --output json"));
    let all: Value = serde_json::from_str(&out).expect(&error);
    let field = |name| all["nodes"][0]["settings"][0][name].as_str().expect("text");
    format!("{} {}", field("value"), field("source"))
}

fn wait_status(what: &str, status: u16, request: impl Fn() -> HttpReply) {
    wait_until(what, PATIENCE, || match request() {
        reply if reply.status == status => Ok(()),
        reply => Err(reply.text()),
    });
}

#[test]
fn settings_show_their_sources_and_a_change_holds_until_a_restart() {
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
    let sources = ["vnodes", "hint-window", "zone", "log-level", "partitions"];
    let expected = ["128 default", "1h file", "z environment", "error environment", "8 flag"];
    assert_eq!(sources.map(|name| shown(node, name)), expected);

    // Each of these writes logs a warning, if the level lets it through.
    assert_eq!(config(node, "set value-bytes-warn 1").0, 0);
    let is_logged = |key: &str| {
        node.put(&format!("/kv/{key}"), "value").expect(200);
        node.log().contains(key)
    };
    assert!(!is_logged("key-before"));
    let (code, out, _) = config(node, "set log-level warn");
    assert!(code == 0 && out.contains("log-level is warn (was error)\nA restart undoes"), "{out}");
    assert!(is_logged("key-between"));
    assert_eq!(config(node, "reset log-level").0, 0);
    assert!(!is_logged("key-after"));

    for (words, told) in [("log-level h2=trace", "libraries"), ("join-token s3cret", "These can")] {
        let (code, _, error) = config(node, &format!("set {words}"));
        assert!(code == 2 && error.contains(told), "{code} {error}");
    }
    assert_eq!(config(node, "set disk-reserve-bytes 100000TiB").0, 0);
    wait_status("the disk counts as full", 507, || node.put("/kv/k", "v"));
    assert_eq!(shown(node, "disk-reserve-bytes"), "100000TiB changed");
    assert!(node.terminate().success());
    let lines = fs::read_to_string(audit).expect("an audit log");
    assert!(lines.contains(r#""request":{"name":"log-level","value":"warn"}"#), "{lines}");
    assert!(lines.contains("join-token") && !lines.contains("s3cret"), "{lines}");
    node.start();
    node.wait_ready();
    assert_eq!(shown(node, "disk-reserve-bytes"), "256MiB default");
}

#[test]
fn a_change_for_all_members_names_those_that_it_missed() {
    let mut cluster = Cluster::start_with(2, &["--partitions=8"]);
    assert_eq!(config(&cluster.nodes[0], "set request-timeout 30s --all").0, 0);
    assert_eq!(shown(&cluster.nodes[1], "request-timeout"), "30s changed");
    assert_eq!(config(&cluster.nodes[0], "set request-timeout 77ms").0, 0);
    let (_, page, _) = config(&cluster.nodes[1], "show --all");
    let rows = |name| page.lines().filter(|line| line.split(' ').next() == Some(name)).count();
    assert_eq!((rows("request-timeout"), rows("hint-window")), (2, 1), "{page}");
    cluster.nodes[1].kill();
    let (code, out, error) = config(&cluster.nodes[0], "reset request-timeout --all");
    assert!(code == 1 && error.starts_with("n2: "), "{code} {error}");
    assert_eq!(out, "n1: request-timeout is 2s (was 77ms)\n");
}
