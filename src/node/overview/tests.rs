use std::time::Duration;

use coterie_core::types::Moment;
use coterie_proto::v1::{Load, Serving, Task};

use super::load::{CounterSample, LoadHistory};
use super::tasks::{TaskSample, TaskTracker};
use super::testing::{aggregate_overview, healthy_cluster_overview, kill_node, report_mut};
use super::*;
use crate::telemetry::{Condition, LATENCY_BUCKETS_S, Metrics, OperationKind, RequestTotals};

/// Removes the report of a member, as if the member had not responded, and sets its `state`.
fn remove_report(nodes: &mut [Member], index: usize, state: &str) {
    nodes[index].state = state.to_owned();
    nodes[index].report = None;
}

fn disconnect_nodes(nodes: &mut [Member], a: usize, b: usize) {
    report_mut(&mut nodes[a]).members[b].connected = false;
    report_mut(&mut nodes[b]).members[a].connected = false;
}

/// A function that edits the members' reports to simulate a fault.
type Fault = fn(&mut [Member]);

/// Faults in a three-node cluster, each with the only finding that it must produce.
const FAULTS: [(Fault, &str); 15] = [
    (|nodes| kill_node(nodes, 2), "n3 is down"),
    (
        |nodes| (1..3).for_each(|index| kill_node(nodes, index)),
        "n2 and n3 are down, or n1 is cut off from them",
    ),
    (|nodes| remove_report(nodes, 1, "silent"), "n2 is connected but not responding"),
    (|nodes| disconnect_nodes(nodes, 1, 2), "n2 and n3 are both up but cannot reach each other"),
    (
        |nodes| {
            disconnect_nodes(nodes, 0, 2);
            remove_report(nodes, 2, "down");
        },
        "n1 and n3 are both up but cannot reach each other",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[1]).disk_full = true;
            report_mut(&mut nodes[1]).disk_reserve_bytes = 5 << 20;
        },
        "the disk of n2 is full: 0 B free, 5.0 MiB reserved",
    ),
    (
        |nodes| report_mut(&mut nodes[1]).disk_stalled = true,
        "the disk of n2 is stalled: syncs hang or are persistently slow",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[2]).disk_sync_us = 40_000;
            report_mut(&mut nodes[0]).members[2].slow = true;
        },
        "the disk of n3 is slow: sync latency is 40 ms, compared to 1.0 ms on the fastest node",
    ),
    (
        |nodes| report_mut(&mut nodes[0]).members[2].slow = true,
        "n3 responds to n1 much more slowly than other nodes",
    ),
    (
        |nodes| report_mut(&mut nodes[1]).clock_error_ms = -30_500,
        "the clock of n2 is 30 s behind its peers",
    ),
    (
        |nodes| {
            let report = report_mut(&mut nodes[1]);
            report.serving = Some(Serving { ready: false, reason: "EIO".to_owned() });
            report.failed = true;
        },
        "n2 has stopped serving: EIO",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[1]).serving = Some(Serving::default());
            nodes[1].ring_state = "drained".to_owned();
        },
        "n2 is drained",
    ),
    (
        |nodes| report_mut(&mut nodes[2]).binary_version = "1.1.0".to_owned(),
        "members run different versions: 1.0.0 on n1 and n2; 1.1.0 on n3",
    ),
    (
        |nodes| {
            report_mut(&mut nodes[1]).warnings =
                vec![Condition::ProtocolViolation.warning("node id3 is odd")]
        },
        "n2: node n3 is odd",
    ),
    (
        |nodes| {
            nodes.iter_mut().for_each(|node| {
                report_mut(node).warnings = vec![Condition::Plaintext.warning("all is open")]
            })
        },
        "all is open",
    ),
];

#[test]
fn each_fault_yields_only_its_root_cause() {
    let healthy = aggregate_overview(healthy_cluster_overview(3));
    assert_eq!((healthy.health.as_str(), healthy.findings), ("ok", Vec::new()));
    for (fault, expected) in FAULTS {
        let mut overview = healthy_cluster_overview(3);
        fault(&mut overview.nodes);
        let overview = aggregate_overview(overview);
        let texts: Vec<&str> =
            overview.findings.iter().map(|finding| finding.text.as_str()).collect();
        assert_eq!((overview.health.as_str(), texts), ("warning", vec![expected]));
    }
}

#[test]
fn equally_slow_disks_are_reported_only_above_absolute_threshold() {
    for (sync_us, slow) in [(30_000, 0), (150_000, 3)] {
        let mut overview = healthy_cluster_overview(3);
        overview.nodes.iter_mut().for_each(|node| report_mut(node).disk_sync_us = sync_us);
        assert_eq!(aggregate_overview(overview).findings.len(), slow);
    }
}

#[test]
fn region_is_reported_down_only_if_all_its_members_are() {
    let mut overview = healthy_cluster_overview(6);
    for (node, region) in overview.nodes.iter_mut().zip(["eu", "eu", "us", "us", "ap", "ap"]) {
        node.region = region.to_owned();
    }
    assert_eq!(aggregate_overview(overview.clone()).recommendations, []);
    (2..5).for_each(|index| kill_node(&mut overview.nodes, index));
    let findings = aggregate_overview(overview).findings;
    let findings = Vec::from_iter(findings.iter().map(|it| (&*it.kind, it.nodes.join(" "))));
    assert_eq!(findings, [("region_down", "n3 n4".to_owned()), ("down", "n5".to_owned())]);
}

#[test]
fn two_regions_are_healthy_but_a_third_is_recommended() {
    let mut overview = healthy_cluster_overview(2);
    overview.nodes[0].region = "eu".to_owned();
    overview.nodes[1].region = "us".to_owned();
    let overview = aggregate_overview(overview);
    assert_eq!((&*overview.health, &*overview.recommendations[0].kind), ("ok", "two_regions"));
}

#[test]
fn corrupt_replica_is_reported_before_other_faults() {
    let mut overview = healthy_cluster_overview(3);
    kill_node(&mut overview.nodes, 2);
    report_mut(&mut overview.nodes[0]).warnings = vec![Condition::ReplicaCorrupt.warning("bad")];
    assert_eq!(aggregate_overview(overview).findings[0].text, "n1: bad");
}

#[test]
fn warning_about_the_cluster_names_no_member() {
    let mut overview = healthy_cluster_overview(2);
    for node in &mut overview.nodes {
        report_mut(node).warnings =
            vec![Condition::UnderReplicated.warning("short"), Condition::Plaintext.warning("open")];
    }
    let findings = aggregate_overview(overview).findings;
    let findings = Vec::from_iter(findings.iter().map(|it| (&*it.text, it.nodes.len())));
    assert_eq!(findings, [("short", 0), ("open", 2)]);
}

#[test]
fn broken_links_are_grouped_by_common_node() {
    let mut overview = healthy_cluster_overview(5);
    (1..4).for_each(|other| disconnect_nodes(&mut overview.nodes, 4, other));
    let findings = aggregate_overview(overview).findings;
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].text, "n5 cannot reach n2, n3 and n4, although all are up");
}

/// Regression test: two nodes go down while the reports are being collected, so the local report
/// still lists them as connected. They must nevertheless be reported as down. Before the fix, the
/// cluster was reported as healthy.
#[test]
fn nodes_lost_while_collecting_reports_are_reported_down() {
    let mut overview = healthy_cluster_overview(3);
    (1..3).for_each(|index| remove_report(&mut overview.nodes, index, "down"));
    assert_eq!(aggregate_overview(overview).findings[0].nodes, ["n2", "n3"]);
}

#[test]
fn hints_are_summed_and_member_lists_are_removed() {
    let mut overview = healthy_cluster_overview(3);
    report_mut(&mut overview.nodes[0]).members[2].hint_bytes = 5;
    report_mut(&mut overview.nodes[1]).members[2].hint_bytes = 7;
    let nodes = aggregate_overview(overview).nodes;
    assert_eq!(nodes.iter().map(|node| node.hint_bytes).collect::<Vec<_>>(), [0, 0, 12]);
    assert!(reports(&nodes).all(|report| report.members.is_empty()));
}

#[test]
fn fully_drained_cluster_is_an_outage() {
    let mut overview = healthy_cluster_overview(3);
    overview.nodes.iter_mut().for_each(|node| node.ring_state = "drained".to_owned());
    assert_eq!(aggregate_overview(overview).health, "outage");
}

#[test]
fn outage_is_listed_after_its_cause_and_before_lesser_findings() {
    let mut overview = healthy_cluster_overview(3);
    overview.quorums.as_mut().expect("quorums").writable = 0;
    overview.findings.extend(describe_unavailable_keyspaces(&["orders".to_owned()], 2));
    report_mut(&mut overview.nodes[0]).warnings =
        vec![Condition::UnderReplicated.warning("too few nodes")];
    report_mut(&mut overview.nodes[1]).clock_error_ms = 30_000;
    assert_eq!(
        aggregate_overview(overview.clone()).findings[0].text,
        "keyspace orders has unavailable keys; the others are available at their default levels"
    );
    kill_node(&mut overview.nodes, 2);
    let findings = aggregate_overview(overview).findings;
    let kinds = Vec::from_iter(findings.iter().map(|finding| &*finding.kind));
    assert_eq!(kinds, ["down", "no_quorum", "clock", "under_replicated"]);
}

#[test]
fn outage_is_always_explained_by_a_finding() {
    let mut overview = healthy_cluster_overview(3);
    overview.quorums.as_mut().expect("quorums").writable = 7;
    let overview = aggregate_overview(overview);
    assert_eq!((&*overview.health, &*overview.findings[0].kind), ("outage", "no_quorum"));
}

#[test]
fn replicated_keys_are_counted_once_despite_missing_node_report() {
    let mut overview = healthy_cluster_overview(3);
    let keyspace =
        KeyspaceReport { partitions: 8, key_count: 100, data_bytes: 900, ..Default::default() };
    overview.nodes.iter_mut().for_each(|node| report_mut(node).keyspaces = vec![keyspace.clone()]);
    kill_node(&mut overview.nodes, 2);
    let KeyspaceReport { key_count: keys, data_bytes, .. } =
        aggregate_overview(overview.clone()).keyspaces[0];
    assert_eq!((keys, data_bytes), (100, 900));
    report_mut(&mut overview.nodes[1]).keyspaces[0].key_count = 0;
    assert_eq!(
        aggregate_overview(overview).keyspaces[0].key_count,
        100,
        "a lagging replica must not lower the count"
    );
}

fn counter_sample(second: u64, reads: u64, bucket: usize) -> CounterSample {
    let mut totals = RequestTotals { reads, ..RequestTotals::default() };
    totals.latency_buckets[bucket] = reads;
    let sampled_at = Moment::default() + Duration::from_secs(second);
    CounterSample {
        sampled_at,
        requests: [("k".to_owned(), totals)].into(),
        ..CounterSample::default()
    }
}

#[test]
fn load_histories_are_aligned_at_latest_sample() {
    let history = |samples: &[(u64, u64)], bucket| {
        let mut history = LoadHistory::default();
        samples
            .iter()
            .for_each(|(at, reads)| history.record_sample(counter_sample(*at, *reads, bucket)));
        Vec::from(history.loads)
    };
    let mut overview = healthy_cluster_overview(2);
    report_mut(&mut overview.nodes[0]).history =
        history(&[(0, 0), (2, 2)], LATENCY_BUCKETS_S.len());
    report_mut(&mut overview.nodes[1]).history = history(&[(0, 0), (2, 20), (4, 38)], 0);
    let history = aggregate_overview(overview).history;
    let fields = |load: &Load| (load.reads_per_second, load.p50_us, load.p99_us);
    let expected = [(10.0, 50, 99), (10.0, 56, 10_000_000)];
    assert_eq!(history.iter().map(fields).collect::<Vec<_>>(), expected);
}

#[test]
fn percentiles_are_close_to_the_latency_and_never_above_the_maximum() {
    let metrics = Metrics::default();
    let mut history = LoadHistory::default();
    history.record_sample(CounterSample::default());
    for latency_us in [25_000_000, 2_100_000, 381_000, 101_000, 1_100] {
        let latency = Duration::from_micros(latency_us);
        metrics.requests.record_code(None, OperationKind::Get, None, latency, 100);
        let requests = metrics.requests.sample_by_keyspace().into_iter().collect();
        history.record_sample(CounterSample { requests, ..CounterSample::default() });
        let mut sampled = history.loads.back().cloned().expect("a load");
        load::finalize_for_display(&mut sampled);
        let Load { p50_us, p99_us, max_us, .. } = sampled;
        assert_eq!(max_us, latency_us);
        assert!(max_us * 2 / 3 < p50_us && p50_us <= p99_us && p99_us <= max_us, "{sampled:?}");
    }
}

#[test]
fn sync_latency_reflects_stalled_sync_but_not_single_slow_sync() {
    let mut history = LoadHistory::default();
    let mut record = |second, syncs, is_syncing| {
        history.record_sample(CounterSample { syncs, is_syncing, ..counter_sample(second, 0, 0) });
        history.sync_latency_us()
    };
    assert_eq!([record(0, (0, 0.0), false), record(2, (1, 0.5), true)], [0, 0]);
    assert_eq!(record(4, (4, 1.0), true), 250_000);
    assert_eq!([record(6, (4, 1.0), true), record(8, (4, 1.0), true)], [2_000_000, 4_000_000]);
}

#[test]
fn task_progress_and_time_estimate_use_recent_rate() {
    let mut tracker = TaskTracker::default();
    let mut record = |second, remaining, bytes| {
        let sample = TaskSample { kind: "transfer", remaining, bytes, ..TaskSample::default() };
        tracker.record_samples(Moment::default() + Duration::from_secs(second), vec![sample]);
        let fields = |task: &Task| {
            (task.completed, task.total, task.bytes, task.bytes_per_second, task.remaining_ms)
        };
        tracker.tasks.first().map(fields)
    };
    assert_eq!(record(0, 0, 5_000), None);
    assert_eq!(record(2, 40, 5_100), Some((0, 40, 100, 0, None)));
    assert_eq!(record(12, 30, 6_100), Some((10, 40, 1_100, 100, Some(30_000))));
    assert_eq!(
        record(22, 35, 7_100),
        Some((10, 45, 2_100, 100, Some(70_000))),
        "five units were added"
    );
    assert_eq!(record(24, 0, 9_000), None);
}

#[test]
fn cluster_wide_tasks_are_merged() {
    let task =
        |node: &str, total| Task { node: node.to_owned(), total, bytes: 7, ..Task::default() };
    let all = [task("", 5), task("", 9), task("n1", 2)];
    let merged = tasks::merge_tasks(all.iter());
    assert_eq!(merged, [Task { bytes: 14, ..task("", 9) }, task("n1", 2)]);
}

#[test]
fn transfer_has_time_estimate_before_first_partition_completes() {
    let mut overview = healthy_cluster_overview(1);
    let stored =
        KeyspaceReport { partitions: 8, key_count: 8, data_bytes: 8 * 936, ..Default::default() };
    let kind = "transfer".to_owned();
    let bytes = 1_000;
    let bytes_per_second = 100;
    let transfer = Task { kind, total: 4, bytes, bytes_per_second, ..Task::default() };
    report_mut(&mut overview.nodes[0]).keyspaces = vec![stored];
    report_mut(&mut overview.nodes[0]).tasks = vec![transfer];
    assert_eq!(aggregate_overview(overview).tasks[0].remaining_ms, Some(30_000));
}
