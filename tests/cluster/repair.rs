//! Tests that anti-entropy repairs a node when the node has missed writes and no hints were stored
//! for them.

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};
use serde_json::Value;

const MISSED_WRITES: u64 = 100;
const STALE_NODE: usize = 2;

/// Runs `coterie repair` with `arguments` and returns the report of each node.
pub(crate) fn run_repair(cluster: &Cluster, arguments: &[&str]) -> Vec<Value> {
    let all = [&["repair", "--output", "json"], arguments].concat();
    let (code, out, error) = run_coterie_cli(&cluster.nodes[0], &all);
    assert_eq!(code, 0, "{out} {error}");
    let report: Value = serde_json::from_str(&out).expect("JSON");
    report["nodes"].as_array().expect("a list").clone()
}

pub(crate) fn sum_report_field(reports: &[Value], field: &str) -> u64 {
    reports.iter().map(|report| report[field].as_u64().expect(field)).sum()
}

/// Returns a three-node cluster in which one node has missed writes and a delete, and is still down.
fn start_diverged_cluster(arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::start_with(3, arguments);
    cluster.nodes[0].put("/kv/gone", "v").expect_status(200);
    cluster.nodes[STALE_NODE].kill();
    cluster.wait_for_member_state(0, STALE_NODE, "down");
    for number in 0..MISSED_WRITES - 1 {
        cluster.nodes[0].put(&format!("/kv/missed-{number}"), "value").expect_status(200);
    }
    cluster.nodes[0].delete("/kv/gone").expect_status(200);
    cluster
}

#[test]
fn manual_repair_copies_missed_rows() {
    let no_anti_entropy = ["--anti-entropy-interval", "0s", "--max-hint-size-per-node", "0"];
    let mut cluster = start_diverged_cluster(&no_anti_entropy);
    cluster.nodes[STALE_NODE].start();
    cluster.wait_until_formed();
    let reports = run_repair(&cluster, &[]);
    assert_eq!((reports.len(), sum_report_field(&reports, "pairs_failed")), (3, 0), "{reports:?}");
    let copied =
        sum_report_field(&reports, "rows_sent") + sum_report_field(&reports, "rows_fetched");
    assert!(copied >= MISSED_WRITES, "{reports:?}");
    let second_run = run_repair(&cluster, &["-k", "default", "--full"]);
    assert_eq!(
        (
            sum_report_field(&second_run, "rows_differing"),
            sum_report_field(&second_run, "pairs_failed")
        ),
        (0, 0),
        "{second_run:?}"
    );
    assert!(
        cluster.nodes[STALE_NODE].status().expect("a status")["activities"]
            .as_array()
            .expect("activities")
            .iter()
            .any(|activity| activity["name"] == "anti-entropy")
    );
}

#[test]
fn anti_entropy_copies_the_rows_of_lost_hints() {
    let mut cluster = start_diverged_cluster(&["--max-hint-size-per-node", "0"]);
    cluster.nodes[STALE_NODE].start();
    cluster.wait_until_formed();
    wait_until("the missed rows are fetched", WAIT_TIMEOUT, || {
        let fetched = anti_entropy_rows_fetched(&cluster.nodes[STALE_NODE].get("/metrics").text());
        if fetched >= MISSED_WRITES { Ok(()) } else { Err(format!("{fetched} rows were fetched")) }
    });
}

fn anti_entropy_rows_fetched(metrics: &str) -> u64 {
    let counter = "coterie_anti_entropy_rows_fetched_total ";
    let line = metrics.lines().find_map(|line| line.strip_prefix(counter));
    line.and_then(|count| count.parse().ok()).unwrap_or_default()
}

#[test]
fn repair_rejects_unknown_partition_or_keyspace() {
    let cluster = Cluster::start(1);
    for (arguments, expected) in [
        (["--partition", "256"], "partition 256 does not exist; expected 0 to 255"),
        (["--keyspace", "nowhere"], "keyspace \"nowhere\" does not exist"),
    ] {
        let all = [&["repair"][..], &arguments[..]].concat();
        let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &all);
        assert!(code != 0 && error.contains(expected), "{error}");
    }
}

/// Regression test: until the first rounds, the nodes were said to "lack writes of any age".
#[test]
fn new_keyspace_causes_no_warning_about_missing_writes() {
    let cluster = Cluster::start_with(3, &["--partitions=4"]);
    let node = &cluster.nodes[0];
    let check_converged = || {
        let overview = node.get("/v1/admin/overview").text();
        if overview.contains("may lack writes") { Err(overview) } else { Ok(()) }
    };
    wait_until("the default keyspace has converged", WAIT_TIMEOUT, check_converged);
    for name in ["a", "b", "c", "d", "e"] {
        assert_eq!(run_coterie_cli(node, &["keyspace", "create", name]).0, 0);
        assert_eq!(check_converged(), Ok(()));
    }
}
