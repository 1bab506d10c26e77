use std::time::Duration;

use super::load::{Counters, History};
use super::work::{Reading, Tracker};
use super::*;
use crate::proto::v1::{Load, Work};
use crate::telemetry::{LATENCY_BUCKETS_S, RequestTotals};
use crate::types::Moment;

/// The reports of a sound cluster of eight partitions, whose members are `n1`, `n2` and so on.
pub(crate) fn cluster(members: usize) -> Overview {
    let node = |number| NodeReport {
        node_id: format!("id{number}"),
        name: format!("n{number}"),
        state: "up".to_owned(),
        program_version: "1.0.0".to_owned(),
        ready: true,
        disk_sync_us: 1_000,
        reaches: (1..=members).filter(|it| *it != number).map(|it| format!("id{it}")).collect(),
        ..NodeReport::default()
    };
    Overview {
        answered_by: "n1".to_owned(),
        partitions: 8,
        partitions_readable: 8,
        partitions_writable: 8,
        nodes: (1..=members).map(node).collect(),
        ..Overview::default()
    }
}

pub(crate) fn concluded(mut overview: Overview) -> Overview {
    overview.conclude("id1");
    overview
}

/// Has a member give no report, as the answering node finds it in this state.
fn mute(nodes: &mut [NodeReport], index: usize, state: &str) {
    let node_id = nodes[index].node_id.clone();
    let name = nodes[index].name.clone();
    nodes[index] = NodeReport { node_id, name, state: state.to_owned(), ..NodeReport::default() };
}

fn cut(nodes: &mut [NodeReport], a: usize, b: usize) {
    nodes[a].reaches.retain(|id| *id != format!("id{}", b + 1));
    nodes[b].reaches.retain(|id| *id != format!("id{}", a + 1));
}

fn kill(nodes: &mut [NodeReport], index: usize) {
    (0..nodes.len()).for_each(|other| cut(nodes, index, other));
    mute(nodes, index, "down");
}

type Fault = fn(&mut [NodeReport]);

/// Faults of a cluster of three, each with its only finding.
const FAULTS: [(Fault, &str); 14] = [
    (|nodes| kill(nodes, 2), "n3 is down"),
    (
        |nodes| (1..3).for_each(|it| kill(nodes, it)),
        "n2 and n3 are down, or n1 is cut off from them",
    ),
    (|nodes| mute(nodes, 1, "silent"), "n2 is connected, but does not answer"),
    (|nodes| cut(nodes, 1, 2), "the link between n2 and n3 is cut; both nodes are up"),
    (
        |nodes| {
            cut(nodes, 0, 2);
            mute(nodes, 2, "down");
        },
        "the link between n1 and n3 is cut; both nodes are up",
    ),
    (
        |nodes| (nodes[1].disk_full, nodes[1].disk_reserve_bytes) = (true, 5 << 20),
        "the disk of n2 is full: 0 B are free, and 5.0 MiB are reserved",
    ),
    (
        |nodes| (nodes[2].disk_sync_us, nodes[0].finds_slow) = (40_000, vec!["id3".to_owned()]),
        "the disk of n3 is slow: a sync takes 40 ms, and 1.0 ms elsewhere",
    ),
    (
        |nodes| nodes[0].finds_slow = vec!["id3".to_owned()],
        "n3 answers n1 much more slowly than others do",
    ),
    (
        |nodes| nodes[1].clock_error_ms = -30_500,
        "the clock of n2 is 30 s behind those of its peers",
    ),
    (
        |nodes| {
            (nodes[1].ready, nodes[1].failed, nodes[1].reason) = (false, true, "EIO".to_owned())
        },
        "n2 takes no more writes: EIO",
    ),
    (|nodes| (nodes[1].ready, nodes[1].standing) = (false, "drained".to_owned()), "n2 is drained"),
    (
        |nodes| nodes[2].program_version = "1.1.0".to_owned(),
        "members run different versions: 1.0.0 on n1 and n2; 1.1.0 on n3",
    ),
    (|nodes| nodes[1].warnings = vec!["node id3 is odd".to_owned()], "n2: node n3 is odd"),
    (
        |nodes| nodes.iter_mut().for_each(|it| it.warnings = vec!["all is open".to_owned()]),
        "all is open",
    ),
];

#[test]
fn each_fault_is_told_by_its_cause_alone() {
    let sound = concluded(cluster(3));
    assert_eq!((sound.health.as_str(), sound.findings), ("ok", Vec::new()));
    for (fault, expected) in FAULTS {
        let mut overview = cluster(3);
        fault(&mut overview.nodes);
        let overview = concluded(overview);
        let texts: Vec<&str> = overview.findings.iter().map(|it| it.text.as_str()).collect();
        assert_eq!((overview.health.as_str(), texts), ("warning", vec![expected]));
    }
}

#[test]
fn disks_that_are_all_alike_are_slow_only_when_they_are_very_slow() {
    for (sync_us, slow) in [(30_000, 0), (150_000, 3)] {
        let mut overview = cluster(3);
        overview.nodes.iter_mut().for_each(|node| node.disk_sync_us = sync_us);
        assert_eq!(concluded(overview).findings.len(), slow);
    }
}

#[test]
fn cut_links_are_told_by_the_node_that_they_share() {
    let mut overview = cluster(5);
    (1..4).for_each(|other| cut(&mut overview.nodes, 4, other));
    let findings = concluded(overview).findings;
    assert_eq!(findings.len(), 1);
    assert_eq!(findings[0].text, "the links from n5 to n2, n3 and n4 are cut; all are up");
}

/// This once was "All is well".
#[test]
fn nodes_that_are_lost_while_their_reports_are_awaited_are_down() {
    let mut overview = cluster(3);
    (1..3).for_each(|index| mute(&mut overview.nodes, index, "down"));
    assert_eq!(concluded(overview).findings[0].nodes, ["n2", "n3"]);
}

#[test]
fn a_cluster_of_drained_nodes_serves_nothing() {
    let mut overview = cluster(3);
    overview.nodes.iter_mut().for_each(|node| node.standing = "drained".to_owned());
    assert_eq!(concluded(overview).health, "outage");
}

#[test]
fn an_outage_always_has_a_finding() {
    let overview = concluded(Overview { partitions_writable: 7, ..cluster(3) });
    assert_eq!((&*overview.health, &*overview.findings[0].kind), ("outage", "no_quorum"));
}

#[test]
fn each_key_counts_once_though_a_replica_does_not_report() {
    let mut overview = cluster(3);
    let own = KeyspaceReport { partitions: 8, keys: 100, data_bytes: 900, ..Default::default() };
    overview.nodes.iter_mut().for_each(|node| node.keyspaces = vec![own.clone()]);
    kill(&mut overview.nodes, 2);
    let KeyspaceReport { keys, data_bytes, .. } = concluded(overview.clone()).keyspaces[0];
    assert_eq!((keys, data_bytes), (100, 900));
    overview.nodes[1].keyspaces[0].keys = 0;
    assert_eq!(concluded(overview).keyspaces[0].keys, 100, "a replica is behind");
}

fn counters(second: u64, reads: u64, bucket: usize) -> Counters {
    let mut totals = RequestTotals { reads, ..RequestTotals::default() };
    totals.latency_buckets[bucket] = reads;
    let at = Moment::default() + Duration::from_secs(second);
    Counters { at, requests: [("k".to_owned(), totals)].into(), ..Counters::default() }
}

#[test]
fn histories_of_different_lengths_are_added_at_their_ends() {
    let history = |samples: &[(u64, u64)], bucket| {
        let mut history = History::default();
        samples.iter().for_each(|(at, reads)| history.note(counters(*at, *reads, bucket)));
        Vec::from(history.loads)
    };
    let mut overview = cluster(2);
    overview.nodes[0].history = history(&[(0, 0), (2, 2)], LATENCY_BUCKETS_S.len());
    overview.nodes[1].history = history(&[(0, 0), (2, 20), (4, 38)], 0);
    let history = concluded(overview).history;
    let figures = |it: &Load| (it.reads_per_second, it.p50_us, it.p99_us);
    let expected = [(10.0, 50, 99), (10.0, 56, 10_000_000)];
    assert_eq!(history.iter().map(figures).collect::<Vec<_>>(), expected);
}

#[test]
fn a_sync_that_never_ends_makes_a_disk_slow_and_a_single_long_one_does_not() {
    let mut history = History::default();
    let mut note = |second, syncs, is_syncing| {
        history.note(Counters { syncs, is_syncing, ..counters(second, 0, 0) });
        history.sync_us()
    };
    assert_eq!([note(0, (0, 0.0), false), note(2, (1, 0.5), true)], [0, 0]);
    assert_eq!(note(4, (4, 1.0), true), 250_000);
    assert_eq!([note(6, (4, 1.0), true), note(8, (4, 1.0), true)], [2_000_000, 4_000_000]);
}

#[test]
fn work_counts_from_its_own_beginning_and_ends_at_its_present_pace() {
    let mut tracker = Tracker::default();
    let mut note = |second, left, bytes| {
        let reading = Reading { kind: "transfer", left, bytes, ..Reading::default() };
        tracker.note(Moment::default() + Duration::from_secs(second), vec![reading]);
        let figures = |it: &Work| (it.done, it.total, it.bytes, it.bytes_per_second, it.left_ms);
        tracker.work.first().map(figures)
    };
    assert_eq!(note(0, 0, 5_000), None);
    assert_eq!(note(2, 40, 5_100), Some((0, 40, 100, 0, None)));
    assert_eq!(note(12, 30, 6_100), Some((10, 40, 1_100, 100, Some(30_000))));
    assert_eq!(note(22, 35, 7_100), Some((10, 45, 2_100, 100, Some(70_000))), "more was added");
    assert_eq!(note(24, 0, 9_000), None);
}

#[test]
fn the_clusters_work_is_told_once_with_the_bytes_of_all_members() {
    let work =
        |node: &str, total| Work { node: node.to_owned(), total, bytes: 7, ..Work::default() };
    let all = [work("", 5), work("", 9), work("n1", 2)];
    let merged = work::merged(all.iter());
    assert_eq!(merged, [Work { bytes: 14, ..work("", 9) }, work("n1", 2)]);
}

#[test]
fn a_transfer_has_a_time_left_before_its_first_partition_has_arrived() {
    let mut overview = cluster(1);
    let held = KeyspaceReport { partitions: 8, keys: 8, data_bytes: 8 * 936, ..Default::default() };
    let kind = "transfer".to_owned();
    let bytes = 1_000;
    let bytes_per_second = 100;
    let transfer = Work { kind, total: 4, bytes, bytes_per_second, ..Work::default() };
    (overview.nodes[0].keyspaces, overview.nodes[0].work) = (vec![held], vec![transfer]);
    assert_eq!(concluded(overview).work[0].left_ms, Some(30_000));
}
