use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::listing::{KeyRange, SkippedRun};
use crate::planted::PlantedBug;
use crate::quorum::has_rejection;
use crate::types::{Incarnation, Timestamp, Version};
use crate::version::lww::supersedes;

const DEADLINE: Moment = Moment(1_000_000);
const SKIP_RUNS: ListMode = ListMode::SkipRuns { now_ms: 0 };

/// Returns a record with this timestamp. It is a tombstone if the timestamp is a multiple of 3.
fn record_at_timestamp(timestamp: u64) -> RowData {
    let version = Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) };
    let value =
        (!timestamp.is_multiple_of(3)).then(|| Bytes::copy_from_slice(&timestamp.to_be_bytes()));
    RowData::new(version, value)
}

/// Builds a page from a compact notation. For example, `a1 b2 | b` has key `a` at timestamp 1 and
/// key `b` at timestamp 2, and is complete up to key `b`. A page without `|` is complete to the end
/// of the range.
fn parse_page(text: &str) -> ListPage {
    let (rows, reached) = match text.split_once('|') {
        Some((rows, reached)) => (rows, Some(Key::from(reached.trim()))),
        None => (text, None),
    };
    let row = |word: &str| {
        let (key, timestamp) = word.split_at(1);
        (Key::from(key), record_at_timestamp(timestamp.parse().expect("valid timestamp")))
    };
    ListPage { rows: rows.split_whitespace().map(row).collect(), reached }
}

/// Merges the pages of the replicas of one partition.
fn merge_forward(pages: Vec<ListPage>) -> MergedPage {
    let copies = pages.len() as u32;
    merge_pages(MergeStrategy::Lww, Direction::Forward, pages, copies)
}

#[test]
fn reverse_page_ends_at_highest_key_covered_by_all_pages() {
    let pages = vec![parse_page("d1 b2 | b"), parse_page("d1 c5 | c")];
    let merged = merge_pages(MergeStrategy::Lww, Direction::Reverse, pages, 2);
    assert_eq!(merged.rows, parse_page("d1 c5").rows);
    assert_eq!(merged.complete_up_to, Some(Key::from("c")));
}

#[test]
fn merged_page_ends_at_last_key_covered_by_all_pages() {
    let cases: [(&[&str], &str, &str); 8] = [
        (&["a1 b2", "a1 b2"], "a1 b2", ""),
        (&["a1 b2", "a4"], "a4 b2", "a b"),
        (&["a1 b2 | b", "a1 c5 | c"], "a1 b2 | b", "b"),
        (&["a1 b2 | b", "c5"], "a1 b2 | b", "a b"),
        (&["", ""], "", ""),
        (&["| b", "a1 c1"], "a1 | b", "a"),
        (&["a3", "a2"], "a3", "a"),
        (&["a1", "a2", "a2"], "a2", "a"),
    ];
    for (pages, merged, stale) in cases {
        let actual = merge_forward(pages.iter().map(|text| parse_page(text)).collect());
        let ListPage { rows, reached: complete_up_to } = parse_page(merged);
        let stale = stale.split_whitespace().map(Key::from).collect();
        assert_eq!(
            actual,
            MergedPage { rows, complete_up_to, stale, ..MergedPage::default() },
            "{pages:?}"
        );
    }
}

#[test]
fn planted_bug_merges_past_complete_key() {
    PlantedBug::set(Some(PlantedBug::ListedBeyondComplete));
    let merged = merge_forward(vec![parse_page("a1 b2 | b"), parse_page("a1 c5 | c")]);
    PlantedBug::set(None);
    assert_eq!(merged.complete_up_to, Some(Key::from("c")));
}

fn list_params(reachable: &[bool], required: u32) -> ListParams {
    let primary = |(index, reachable): (usize, &bool)| PrimaryReplica {
        node: NodeId(index as u64 + 1),
        reachable: *reachable,
    };
    let primaries = reachable.iter().enumerate().map(primary).collect();
    ListParams {
        partitions: vec![PartitionQuorum { partition: PartitionId(0), primaries, required }],
        range: page_range(),
        mode: SKIP_RUNS,
        partitioning: Partitioning::new(1).expect("a power of two"),
        merge: MergeStrategy::Lww,
        hedge_after: Some(Duration::from_millis(10)),
        deadline: DEADLINE,
    }
}

fn drain_effects(list: &mut ListQuorum) -> Vec<ListEffect> {
    std::iter::from_fn(|| list.poll()).collect()
}

fn page_range() -> ListRange {
    ListRange { max_rows: 100, max_bytes: 1 << 20, ..ListRange::default() }
}

/// Returns the request for the only partition. Nodes are contacted in order, starting with node 1.
fn send_request_effect(node: u64) -> ListEffect {
    let id = node as usize - 1;
    let partitions = vec![PartitionId(0)];
    ListEffect::SendRequest(PageRequest {
        id,
        node: NodeId(node),
        partitions,
        range: page_range(),
        mode: SKIP_RUNS,
    })
}

#[test]
fn each_node_gets_one_request_for_all_of_its_partitions() {
    let quorum = |(partition, nodes): (u16, [u64; 3])| PartitionQuorum {
        partition: PartitionId(partition),
        primaries: nodes.map(|node| PrimaryReplica { node: NodeId(node), reachable: true }).into(),
        required: 2,
    };
    let partitions = [(0, [1, 2, 3]), (1, [1, 2, 4]), (2, [1, 3, 4]), (3, [3, 4, 2])];
    let params = ListParams { partitions: partitions.map(quorum).into(), ..list_params(&[], 2) };
    let mut list = ListQuorum::new(params, Moment(0));
    let requests = |list: &mut ListQuorum| -> Vec<(u64, Vec<u16>, u32)> {
        let describe = |effect| match effect {
            ListEffect::SendRequest(PageRequest { node, partitions, range, .. }) => {
                (node.0, partitions.iter().map(|partition| partition.0).collect(), range.max_rows)
            }
            ListEffect::Respond(result) => panic!("responded early: {result:?}"),
        };
        drain_effects(list).into_iter().map(describe).collect()
    };
    let expected =
        [(1, vec![0, 1, 2], 100), (2, vec![0, 1], 70), (3, vec![2, 3], 70), (4, vec![3], 39)];
    assert_eq!(requests(&mut list), expected);

    // Node 2 fails, so each of its partitions is requested from its next replica.
    list.on_request_lost(1, Moment(1));
    assert_eq!(requests(&mut list), [(3, vec![0], 39), (4, vec![1], 39)]);
    for (id, page) in [(0, "a1 b1 c1"), (2, "c1 d1"), (3, "d1"), (4, "a1")] {
        list.on_page(id, parse_page(page).into(), Moment(2));
        assert_eq!(requests(&mut list), []);
    }
    list.on_page(5, parse_page("").into(), Moment(2));
    let rows = parse_page("a1 b1 c1 d1").rows;
    let merged = MergedPage { rows, stale: [Key::from("b")].into(), ..MergedPage::default() };
    assert_eq!(drain_effects(&mut list), [ListEffect::Respond(Ok(merged))]);
}

#[test]
fn listing_contacts_only_required_replicas() {
    let mut list = ListQuorum::new(list_params(&[true; 3], 2), Moment(0));
    assert_eq!(drain_effects(&mut list), [send_request_effect(1), send_request_effect(2)]);
    list.on_page(0, parse_page("a1").into(), Moment(1));
    list.on_page(0, parse_page("a2").into(), Moment(1));
    list.on_page(2, parse_page("a2").into(), Moment(1));
    assert_eq!(drain_effects(&mut list), [], "duplicate and unsolicited pages must be ignored");
    list.on_page(1, parse_page("a1").into(), Moment(2));
    let merged = MergedPage { rows: parse_page("a1").rows, ..MergedPage::default() };
    assert_eq!(drain_effects(&mut list), [ListEffect::Respond(Ok(merged))]);
    list.on_tick(DEADLINE);
    assert_eq!(drain_effects(&mut list), [], "no effects may follow the response");
}

#[test]
fn failed_or_slow_replica_is_replaced() {
    let events: [fn(&mut ListQuorum); 3] = [
        |list| list.on_rejection(1, ReplicaRejection::Corrupt, Moment(5)),
        |list| list.on_request_lost(1, Moment(5)),
        |list| list.on_tick(Moment(10_000)),
    ];
    for event in events {
        let mut list = ListQuorum::new(list_params(&[true; 3], 2), Moment(0));
        list.on_page(0, parse_page("a1").into(), Moment(1));
        drain_effects(&mut list);
        assert_eq!(list.next_deadline(), Moment(10_000));
        event(&mut list);
        assert_eq!(drain_effects(&mut list), [send_request_effect(3)]);
        assert_eq!(list.next_deadline(), DEADLINE, "no replica is left to hedge to");
        list.on_page(2, parse_page("b1").into(), Moment(6));
        let [ListEffect::Respond(Ok(merged))] = &drain_effects(&mut list)[..] else {
            panic!("expected a successful response")
        };
        assert_eq!(merged.rows, parse_page("a1 b1").rows);
    }
}

#[test]
fn slow_replica_triggers_only_one_hedged_request() {
    let mut list = ListQuorum::new(list_params(&[true; 4], 2), Moment(0));
    list.on_page(0, parse_page("a1").into(), Moment(1));
    list.on_tick(Moment(10_000));
    assert_eq!(list.next_deadline(), Moment(20_000), "the third replica gets its own hedge delay");
}

#[test]
fn unreachable_quorum_is_an_error() {
    // Too few replicas are reachable.
    let unavailable = RequestError::quorum_unavailable(2, 1);
    let mut list = ListQuorum::new(list_params(&[true, false, false], 2), Moment(0));
    assert_eq!(drain_effects(&mut list), [ListEffect::Respond(Err(unavailable))]);

    // A rejection leaves too few replicas.
    let mut list = ListQuorum::new(list_params(&[true, true, false], 2), Moment(0));
    drain_effects(&mut list);
    list.on_rejection(0, ReplicaRejection::StaleRing, Moment(1));
    let rejections = vec![(NodeId(1), ReplicaRejection::StaleRing)];
    let required = 2;
    let received = 0;
    let outcome = Outcome::NotAttempted;
    let failed = RequestError::quorum_failed(required, received, rejections, outcome);
    assert!(has_rejection(&failed, ReplicaRejection::StaleRing));
    assert_eq!(drain_effects(&mut list), [ListEffect::Respond(Err(failed))]);

    // The second page does not arrive before the deadline.
    let mut list = ListQuorum::new(list_params(&[true; 2], 2), Moment(0));
    drain_effects(&mut list);
    list.on_page(1, parse_page("").into(), Moment(1));
    list.on_tick(DEADLINE);
    let timeout = timeout_error(required, 1, outcome);
    assert_eq!(drain_effects(&mut list), [ListEffect::Respond(Err(timeout))]);
}

/// Generates a replica's rows: up to 16 keys, each with a timestamp.
fn any_replica_rows() -> impl Strategy<Value = BTreeMap<u8, u64>> {
    proptest::collection::btree_map(0..16_u8, 1..20_u64, 0..16)
}

fn single_byte_key(number: u8) -> Key {
    Key::new(&[number])
}

/// Lists a replica's rows above `after`, at most `max_rows` of them.
fn list_page(rows: &BTreeMap<u8, u64>, after: Option<&Key>, max_rows: usize) -> ListPage {
    let above = |entry: &(&u8, &u64)| after.is_none_or(|after| single_byte_key(*entry.0) > *after);
    let mut rest = rows
        .iter()
        .filter(above)
        .map(|(number, timestamp)| (single_byte_key(*number), record_at_timestamp(*timestamp)));
    let rows: Vec<(Key, RowData)> = rest.by_ref().take(max_rows).collect();
    let reached = rest.next().and_then(|_| rows.last().map(|(key, _)| key.clone()));
    ListPage { rows, reached }
}

proptest! {
    /// Listing page by page, with a different page size on each replica, gives the same result as
    /// merging all rows in one step: no key is missing, duplicated or stale.
    #[test]
    fn paged_listing_equals_full_merge(
        replicas in proptest::collection::vec((any_replica_rows(), 1..5_usize), 1..4),
    ) {
        let mut model: BTreeMap<Key, RowData> = BTreeMap::new();
        for (number, timestamp) in replicas.iter().flat_map(|(rows, _)| rows) {
            let record = record_at_timestamp(*timestamp);
            match model.get(&single_byte_key(*number)) {
                Some(existing) if !supersedes(&record, existing) => {}
                _ => drop(model.insert(single_byte_key(*number), record)),
            }
        }
        let mut after = None;
        let mut all = Vec::new();
        let mut stale = BTreeSet::new();
        loop {
            let pages = replicas.iter().map(|(rows, max)| list_page(rows, after.as_ref(), *max));
            let merged = merge_forward(pages.collect());
            all.extend(merged.rows);
            stale.extend(merged.stale);
            match merged.complete_up_to {
                Some(reached) => {
                    prop_assert!(after.is_none_or(|after| after < reached), "no progress");
                    after = Some(reached);
                }
                None => break,
            }
        }
        prop_assert_eq!(&all, &model.clone().into_iter().collect::<Vec<_>>());
        for (row_key, newest) in model {
            let holds = |(rows, _): &(BTreeMap<u8, u64>, usize)| {
                rows.get(&row_key.0[0]).is_some_and(|timestamp| record_at_timestamp(*timestamp) == newest)
            };
            prop_assert_eq!(stale.contains(&row_key), !replicas.iter().all(holds));
        }
    }
}

#[test]
fn partition_with_quorum_per_region_is_listed_in_full_from_each() {
    let quorum = |node| PartitionQuorum {
        partition: PartitionId(0),
        primaries: [PrimaryReplica { node: NodeId(node), reachable: true }].into_iter().collect(),
        required: 1,
    };
    let params = ListParams { partitions: vec![quorum(1), quorum(2)], ..list_params(&[], 1) };
    let mut list = ListQuorum::new(params, Moment(0));
    assert_eq!(drain_effects(&mut list), [send_request_effect(1), send_request_effect(2)]);
    list.on_page(0, parse_page("a1 b2").into(), Moment(1));
    assert_eq!(drain_effects(&mut list), []);
    list.on_page(1, parse_page("a1").into(), Moment(1));
    let stale = BTreeSet::from([Key::from("b")]);
    let merged = MergedPage { rows: parse_page("a1 b2").rows, stale, ..MergedPage::default() };
    assert_eq!(drain_effects(&mut list), [ListEffect::Respond(Ok(merged))]);
}

/// Returns a page that also has a run of `partition` from `b` up to `y`.
fn page_with_run(text: &str, partition: u16) -> ReplicaPage {
    let keys = KeyRange { start: Key::from("b"), end: Some(Key::from("y")) };
    let runs = vec![SkippedRun::new(PartitionId(partition), keys)];
    ReplicaPage { page: parse_page(text), runs, dead_rows: 40 }
}

/// Returns a listing that is waiting for node 2 to return its rows for `c` and `d`.
fn listing_that_resolves_keys() -> ListQuorum {
    let mut list = ListQuorum::new(list_params(&[true; 3], 2), Moment(0));
    drain_effects(&mut list);
    list.on_page(0, parse_page("a1 c1 d1 e3 z1").into(), Moment(1));
    list.on_page(1, page_with_run("a1 z1", 0), Moment(1));
    let request = PageRequest {
        id: 1,
        node: NodeId(2),
        partitions: vec![PartitionId(0)],
        range: page_range(),
        mode: ListMode::Keys(["c", "d"].map(|key| (PartitionId(0), Key::from(key))).into()),
    };
    assert_eq!(drain_effects(&mut list), [ListEffect::SendRequest(request)]);
    list
}

fn expect_response(list: &mut ListQuorum) -> MergedPage {
    match &drain_effects(list)[..] {
        [ListEffect::Respond(Ok(merged))] => merged.clone(),
        effects => panic!("expected a successful response: {effects:?}"),
    }
}

#[test]
fn live_rows_inside_a_run_are_merged_with_the_omitted_rows() {
    let mut list = listing_that_resolves_keys();
    list.on_page(1, parse_page("c3").into(), Moment(2));
    let expected = MergedPage {
        rows: parse_page("a1 c3 d1 z1").rows,
        complete_up_to: None,
        stale: ["c", "d"].map(Key::from).into(),
        cost: DeadRowCost { dead_rows: 40, runs: 1, resolved_keys: 2 },
    };
    assert_eq!(expect_response(&mut list), expected);
}

#[test]
fn merged_page_ends_where_the_resolved_rows_end() {
    let mut list = listing_that_resolves_keys();
    list.on_page(1, parse_page("c3 | c").into(), Moment(2));
    let merged = expect_response(&mut list);
    assert_eq!(merged.rows, parse_page("a1 c3").rows);
    assert_eq!(merged.complete_up_to, Some(Key::from("c")));
}

#[test]
fn replica_that_does_not_resolve_its_keys_is_replaced() {
    let events: [fn(&mut ListQuorum); 2] =
        [|list| list.on_request_lost(1, Moment(2)), |list| list.on_tick(Moment(10_001))];
    for event in events {
        let mut list = listing_that_resolves_keys();
        event(&mut list);
        assert_eq!(drain_effects(&mut list), [send_request_effect(3)]);
        list.on_page(2, parse_page("a1 c3 d3 e3 z1").into(), Moment(10_002));
        assert_eq!(expect_response(&mut list).rows, parse_page("a1 c3 d3 e3 z1").rows);
    }
}

#[test]
fn run_of_another_partition_needs_no_resolution() {
    let mut list = ListQuorum::new(list_params(&[true; 3], 2), Moment(0));
    drain_effects(&mut list);
    list.on_page(0, parse_page("c1").into(), Moment(1));
    list.on_page(1, page_with_run("", 1), Moment(1));
    assert_eq!(expect_response(&mut list).rows, parse_page("c1").rows);
}
