use std::time::Duration;

use coterie_core::types::Moment;
use coterie_proto::v1::{Load, Task};

use super::load::{CounterSample, LoadHistory};
use super::tasks::{TaskSample, TaskTracker};
use super::*;
use crate::health::testing::{aggregate_overview, healthy_cluster_overview, kill_node, report_mut};
use crate::telemetry::{LATENCY_BUCKETS_S, Metrics, OperationKind, RequestTotals};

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

#[test]
fn keyspace_is_not_called_empty_while_some_partitions_are_not_reported() {
    let mut overview = healthy_cluster_overview(2);
    let keyspace = KeyspaceReport { partitions: 4, shards: Some(8), ..Default::default() };
    overview.nodes.iter_mut().for_each(|node| report_mut(node).keyspaces = vec![keyspace.clone()]);
    assert_eq!(aggregate_overview(overview.clone()).keyspaces[0].partitions, 8);
    kill_node(&mut overview.nodes, 1);
    assert_eq!(aggregate_overview(overview).keyspaces[0].partitions, 0);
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
fn stalled_task_has_no_time_estimate() {
    let mut tracker = TaskTracker::default();
    let mut estimate = |second, remaining| {
        let sample = TaskSample { kind: "restore", remaining, total: 50, ..TaskSample::default() };
        tracker.record_samples(Moment::default() + Duration::from_secs(second), vec![sample]);
        tracker.tasks[0].remaining_ms
    };
    assert_eq!(estimate(0, 50), None);
    assert_eq!(estimate(2, 10), Some(500));
    assert_eq!(estimate(4, 10), Some(1000));
    assert_eq!(estimate(6, 10), None);
    assert_eq!(estimate(9, 5), Some(1000));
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
