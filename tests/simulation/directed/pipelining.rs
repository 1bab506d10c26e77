//! Joins, refills, snapshots and repairs keep a bounded window of bytes in flight to a distant node.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, ScanPage};
use coterie_core::planted::PlantedBug;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, KeyspaceId, Moment, PartitionId, Row};
use coterie_node::service::repair;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use super::corruption::strong_options;
use super::moves::assert_detects_planted_bug;
use super::{retry, system_group_voter_machines};
use crate::cluster::{ClusterSpec, RepairMode, SimCluster};
use crate::disk::UnsyncedDataSurvival;
use crate::network::CapturedMessage;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const SPEC: ClusterSpec =
    ClusterSpec { machines: 3, partitions: 32, wal_segment_bytes: 1 << 20, ..super::SPEC };

/// The machine that receives the rows.
const RECEIVER: usize = 2;

const ROUND_TRIP: Duration = Duration::from_millis(40);
const TIMEOUT: Duration = Duration::from_secs(120);

const MIB: usize = 1 << 20;
const PAGE_BYTES: usize = 256 << 10;

/// The pool for copies on the smallest node.
const POOL_BYTES: usize = 8 * MIB;

const ROWS: usize = 2_000;
static VALUE: [u8; 24 << 10] = [b'v'; 24 << 10];

async fn start_cluster(spec: ClusterSpec) -> Arc<SimCluster> {
    start_cluster_with_budget(spec, 2 * POOL_BYTES).await
}

async fn start_cluster_with_budget(spec: ClusterSpec, max_pending_bytes: usize) -> Arc<SimCluster> {
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), spec, &SimRng::new(1));
    *cluster.max_memtable_bytes.lock() = 16 * MIB;
    *cluster.max_pending_bytes.lock() = max_pending_bytes;
    start_initial_nodes(&cluster).await;
    while spec.late_joiners == 0 && system_group_voter_machines(&cluster).await.len() < 3 {
        cluster.scheduler.sleep(Duration::from_secs(1)).await;
    }
    cluster
}

fn rows(prefix: &str, count: usize, value_bytes: usize) -> Vec<(Key, Bytes)> {
    let value = Bytes::from_static(&VALUE[..value_bytes]);
    (0..count).map(|number| (Key::from(format!("{prefix}{number:04}")), value.clone())).collect()
}

async fn write(
    cluster: &SimCluster,
    machine: usize,
    rows: Vec<(Key, Bytes)>,
    options: RequestOptions,
) {
    let node = cluster.session(machine).expect("the node is running").node;
    for (key, value) in rows {
        let put = || node.put(key.clone(), value.clone(), options.clone());
        retry(cluster, put).await.expect("a quorum is up");
    }
    // Let the nodes flush the rows and truncate their WALs.
    cluster.scheduler.sleep(Duration::from_secs(15)).await;
}

fn received_rows(cluster: &SimCluster) -> usize {
    let node = cluster.session(RECEIVER).expect("the node is running").node;
    let store = node.store().expect("the store is open");
    let scan = |number| store.scan((KeyspaceId::DEFAULT, PartitionId(number)), None, usize::MAX);
    (0..SPEC.partitions as u16).map(|number| scan(number).expect("it is intact").rows.len()).sum()
}

/// Starts [`RECEIVER`] at a distance, and returns all messages until `is_done` holds.
async fn capture_copy(cluster: &SimCluster, is_done: impl Fn() -> bool) -> Vec<CapturedMessage> {
    for source in 0..RECEIVER {
        cluster.network.set_link_delay(source, RECEIVER, ROUND_TRIP / 2);
        cluster.network.set_link_delay(RECEIVER, source, ROUND_TRIP / 2);
    }
    cluster.network.start_capture();
    cluster.start_node(RECEIVER);
    assert!(wait_until(cluster, TIMEOUT, is_done).await, "{}", cluster.describe_nodes());
    cluster.network.finish_capture()
}

/// The duration and the window of a copy.
#[derive(Debug)]
struct Flow {
    round_trips: u128,
    /// The largest total size of the requests that one node sent within a round trip. None of them
    /// can have had a response before the last one was sent.
    peak_in_flight: usize,
}

impl Flow {
    /// Measures the requests for which `size_of` returns a size.
    fn measure(messages: &[CapturedMessage], size_of: fn(&Message) -> Option<usize>) -> Flow {
        let requests: Vec<(usize, Moment, usize)> = (messages.iter())
            .filter(|sent| sent.from == RECEIVER || sent.to == RECEIVER)
            .filter_map(|sent| Some((sent.from, sent.at, size_of(&sent.message)?)))
            .collect();
        let in_flight = requests.iter().enumerate().map(|(index, (sender, start, _))| {
            let within = requests[index..].iter().take_while(|it| it.1 < *start + ROUND_TRIP);
            within.filter(|it| it.0 == *sender).map(|it| it.2).sum::<usize>()
        });
        let peak_in_flight = in_flight.max().expect("rows were copied");
        let duration = requests[requests.len() - 1].1.since(requests[0].1);
        let flow =
            Flow { round_trips: duration.as_millis() / ROUND_TRIP.as_millis(), peak_in_flight };
        println!("{flow:?}");
        flow
    }
}

/// Fills [`RECEIVER`], and checks that it receives each of `count` rows once.
async fn fill(cluster: &SimCluster, count: usize) -> Flow {
    let messages = capture_copy(cluster, || cluster.is_settled()).await;
    assert_eq!(received_rows(cluster), count);
    cluster.shut_down();
    // A refill first reads one row of each partition, to find the intact sources.
    let page_requests =
        BTreeSet::from_iter(messages.iter().filter_map(|sent| match &sent.message {
            Message::Scan(scan) if sent.from == RECEIVER && scan.max_page_bytes > 1 => {
                Some(scan.request)
            }
            _ => None,
        }));
    let pages = messages.iter().filter_map(|sent| match &sent.message {
        Message::ScanReply(reply) if page_requests.contains(&reply.request) => {
            reply.outcome.as_ref().ok()
        }
        _ => None,
    });
    let sent_rows: usize = pages.map(|page: &ScanPage| page.rows.len()).sum();
    // A node that has lost its engine recovers the last few rows from its WAL.
    assert!((count * 9 / 10..=count).contains(&sent_rows), "{sent_rows} of {count} rows were sent");
    Flow::measure(&messages, |message| match message {
        Message::Scan(scan) if scan.max_page_bytes > 1 => Some(scan.max_page_bytes as usize),
        _ => None,
    })
}

async fn refill(count: usize, bytes_per_second: Option<u64>) -> Flow {
    let cluster = start_cluster(SPEC).await;
    write(&cluster, 0, rows("k", count, VALUE.len()), RequestOptions::default()).await;
    cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
    cluster.wipe_storage_engine(RECEIVER);
    if let Some(bytes_per_second) = bytes_per_second {
        cluster.network.set_bandwidth(bytes_per_second);
    }
    fill(&cluster, count).await
}

/// The throttle takes about 100 round trips to reach its full rate.
fn assert_pages_are_pipelined(flow: &Flow) {
    assert!(flow.round_trips < 130, "{flow:?}");
    assert!((2 * MIB..=POOL_BYTES / 2 + PAGE_BYTES).contains(&flow.peak_in_flight), "{flow:?}");
}

#[test]
fn join_keeps_a_window_in_flight() {
    run_in_virtual_time(async {
        let cluster = start_cluster(ClusterSpec { late_joiners: 1, ..SPEC }).await;
        write(&cluster, 0, rows("k", ROWS, VALUE.len()), RequestOptions::default()).await;
        assert_pages_are_pipelined(&fill(&cluster, ROWS).await);
    });
}

/// Returns whether [`RECEIVER`] gets all of a few rows. Checks that it requests only the partitions
/// that have them, and each from one source.
async fn copies_few_rows(spec: ClusterSpec) -> bool {
    const FEW_ROWS: usize = 5;
    let cluster = start_cluster(spec).await;
    let all = RequestOptions { level: Some(Level::All), ..RequestOptions::default() };
    write(&cluster, 0, rows("k", FEW_ROWS, 1), all).await;
    if spec.late_joiners == 0 {
        cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
        cluster.wipe_storage_engine(RECEIVER);
    }
    let messages = capture_copy(&cluster, || cluster.is_settled()).await;
    let is_copy = |it: &Message| matches!(it, Message::Scan(scan) if scan.max_page_bytes > 1);
    let scans = messages.iter().filter(|sent| is_copy(&sent.message)).count();
    assert!(scans <= FEW_ROWS, "{scans} pages were requested");
    let has_all = received_rows(&cluster) == FEW_ROWS;
    cluster.shut_down();
    has_all
}

#[test]
fn join_and_refill_request_no_empty_or_copied_partition() {
    assert_detects_planted_bug(PlantedBug::OccupiedPartitionTakenForEmpty, async || {
        copies_few_rows(ClusterSpec { late_joiners: 1, ..SPEC }).await
    });
    assert!(run_in_virtual_time(copies_few_rows(SPEC)));
}

#[test]
fn full_repair_compares_small_partitions_in_one_query() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC).await;
        let all = RequestOptions { level: Some(Level::All), ..RequestOptions::default() };
        write(&cluster, 0, rows("k", 50, 1), all).await;
        let node = cluster.session(RECEIVER).expect("the node is running").node;
        cluster.network.start_capture();
        let mode = repair::RepairMode { is_full: true, ..Default::default() };
        let run = node.repairs.start_repair(None, None, mode).expect("it starts").partitions.run;
        let progress = || node.repairs.repair_progress(run).expect("the run is known").partitions;
        assert!(wait_until(&cluster, TIMEOUT, || progress().is_done()).await);
        assert_eq!(progress().compared, 2 * u64::from(SPEC.partitions));
        let messages = cluster.network.finish_capture();
        let is_query = |sent: &&CapturedMessage| matches!(sent.message, Message::AntiEntropy(_));
        let queries = messages.iter().filter(is_query).count();
        assert!(queries < SPEC.partitions as usize / 2, "{queries} queries were sent");
        cluster.shut_down();
    });
}

#[test]
fn refill_keeps_a_window_in_flight() {
    assert_pages_are_pipelined(&run_in_virtual_time(refill(ROWS, None)));
}

/// With a full window, pages would time out in the send queue and be sent again.
#[test]
fn window_stays_small_on_a_slow_link() {
    let flow = run_in_virtual_time(refill(ROWS / 4, Some(300_000)));
    assert!(flow.peak_in_flight < 2 * MIB, "{flow:?}");
}

#[test]
fn snapshot_keeps_a_window_in_flight() {
    run_in_virtual_time(async {
        let cluster = start_cluster(SPEC).await;
        let spec = KeyspaceSpec { name: strong::KEYSPACE, shards: Some(1), factor: Some(3) };
        create_keyspaces(&cluster, &[spec], &mut SimRng::new(1)).await;
        cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
        write(&cluster, 0, rows("k", ROWS / 2, VALUE.len()), strong_options()).await;
        let is_installed = || {
            let node = cluster.session(RECEIVER).expect("the node is running").node;
            !node.reports.metrics_text().contains("coterie_group_snapshots_installed_total 0")
        };
        let messages = capture_copy(&cluster, is_installed).await;
        cluster.shut_down();
        let flow = Flow::measure(&messages, |message| match message {
            Message::Snapshot(chunk) => Some(chunk.rows.iter().map(Row::cost_bytes).sum()),
            _ => None,
        });
        assert!(flow.round_trips < 30, "{flow:?}");
        assert!(
            (2 * MIB..=POOL_BYTES * 3 / 4 + 2 * PAGE_BYTES).contains(&flow.peak_in_flight),
            "{flow:?}"
        );
    });
}

/// Returns the messages with which a full repair on another node sends `rows` to [`RECEIVER`].
async fn send_in_full_repair(rows: Vec<(Key, Bytes)>) -> Vec<CapturedMessage> {
    let spec = ClusterSpec { repair_mode: RepairMode::DroppedHints, ..SPEC };
    let cluster = start_cluster(spec).await;
    cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
    let count = rows.len();
    write(&cluster, 0, rows, RequestOptions::default()).await;
    cluster.machine(0).set_max_disk_job_ms(Some(0));
    capture_copy(&cluster, || cluster.is_settled()).await;
    let node = cluster.session(0).expect("the node is running").node;
    let mode = repair::RepairMode { is_full: true, ..Default::default() };
    node.repairs.start_repair(None, None, mode).expect("the repair starts");
    let messages = capture_copy(&cluster, || received_rows(&cluster) == count).await;
    cluster.shut_down();
    messages
}

/// Returns the messages with which anti-entropy copies `rows` to [`RECEIVER`].
async fn repair(rows: Vec<(Key, Bytes)>) -> Vec<CapturedMessage> {
    let cluster = start_cluster(ClusterSpec { repair_mode: RepairMode::AntiEntropy, ..SPEC }).await;
    cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
    let count = rows.len();
    write(&cluster, 0, rows, RequestOptions::default()).await;
    // Each row is read in a job of its own, which would take longer than the network.
    (0..RECEIVER).for_each(|source| cluster.machine(source).set_max_disk_job_ms(Some(0)));
    let messages = capture_copy(&cluster, || received_rows(&cluster) == count).await;
    cluster.shut_down();
    messages
}

#[test]
fn repair_keeps_a_window_in_flight() {
    // The hash tag puts all rows in one partition.
    for (prefix, count) in [("{tag}", ROWS), ("k", 2 * ROWS)] {
        let messages = run_in_virtual_time(repair(rows(prefix, count, 10)));
        let flow = Flow::measure(&messages, |message| match message {
            Message::Write(write) if write.class == TrafficClass::AntiEntropy => Some(1),
            Message::Read(_) => Some(1),
            _ => None,
        });
        assert!(flow.round_trips < 80, "{prefix}: {flow:?}");
        // A full window has 512 small rows, and the last batch may exceed it.
        assert!((64..=512 + 64).contains(&flow.peak_in_flight), "{prefix}: {flow:?}");
    }
}

#[test]
fn repair_ends_a_batch_early_if_large_rows_follow_small_ones() {
    let mixed = [rows("{tag}a", 48, 10), rows("{tag}b", 64, VALUE.len())].concat();
    let messages = run_in_virtual_time(send_in_full_repair(mixed));
    let flow = Flow::measure(&messages, |message| match message {
        Message::Write(write) => Some(write.rows.first.cost_bytes()),
        _ => None,
    });
    assert!(flow.peak_in_flight < MIB / 2, "{flow:?}");
}

/// The size of a fetched row is unknown until it arrives, and many fetches start together.
#[test]
fn repair_fetches_large_rows_within_the_window() {
    const LARGE_ROWS: usize = 600;
    const LARGE_VALUE_BYTES: usize = 64 << 10;
    run_in_virtual_time(async {
        // The capture keeps every response, and with it the sender's reservation of the value.
        let cluster = start_cluster_with_budget(SPEC, 2 * LARGE_ROWS * LARGE_VALUE_BYTES).await;
        cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
        let value = Bytes::from(vec![b'v'; LARGE_VALUE_BYTES]);
        let large =
            (0..LARGE_ROWS).map(|number| (Key::from(format!("k{number:04}")), value.clone()));
        write(&cluster, 0, large.collect(), RequestOptions::default()).await;
        // The coordinator has the hints, so the receiver must fetch every row from machine 1.
        cluster.crash(0, UnsyncedDataSurvival::Everything);
        cluster.start_node(RECEIVER);
        cluster.scheduler.sleep(Duration::from_secs(15)).await;
        for (from, to) in [(1, RECEIVER), (RECEIVER, 1)] {
            cluster.network.set_link_delay(from, to, ROUND_TRIP / 2);
            cluster.machine(from).set_max_disk_job_ms(Some(0));
        }
        cluster.network.start_capture();
        let node = cluster.session(RECEIVER).expect("the node is running").node;
        node.repairs.start_repair(None, None, Default::default()).expect("the repair starts");
        let has_all = || received_rows(&cluster) == LARGE_ROWS;
        assert!(wait_until(&cluster, TIMEOUT, has_all).await, "{}", cluster.describe_nodes());
        let flow = Flow::measure(&cluster.network.finish_capture(), |message| match message {
            Message::Read(_) => Some(LARGE_VALUE_BYTES),
            _ => None,
        });
        cluster.shut_down();
        // A full window has 2 MiB, and the last batch may exceed it.
        assert!(flow.peak_in_flight < 3 * MIB, "{flow:?}");
    });
}

/// Each source has several pages of one partition that the other lacks.
#[test]
fn copy_includes_all_rows_of_sources_that_differ() {
    const ROWS_PER_SOURCE: usize = 60;
    assert_detects_planted_bug(PlantedBug::CopySkipsToFurthestPage, async || {
        let cluster = start_cluster(SPEC).await;
        cluster.network.set_link_blocked(0, 1, true);
        cluster.network.set_link_blocked(1, 0, true);
        for source in 0..RECEIVER {
            let rows = rows(&format!("{{tag}}{source}"), ROWS_PER_SOURCE, VALUE.len());
            write(&cluster, source, rows, RequestOptions::default()).await;
        }
        cluster.crash(RECEIVER, UnsyncedDataSurvival::Everything);
        cluster.wipe_storage_engine(RECEIVER);
        cluster.start_node(RECEIVER);
        let node = cluster.session(RECEIVER).expect("the node is running").node;
        assert!(wait_until(&cluster, TIMEOUT, || node.reports.status().is_ready()).await);
        let has_all = received_rows(&cluster) == 2 * ROWS_PER_SOURCE;
        cluster.shut_down();
        has_all
    });
}
