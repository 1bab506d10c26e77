use proptest::prelude::*;

use super::*;
use crate::quorum::anti_entropy::schedule::AntiEntropySchedule;
use crate::quorum::merkle::{BucketSet, MerkleTree, bucket_for_key};
use crate::types::{Incarnation, KeyspaceId, NodeId, PartitionId, ReplicaPair, Timestamp, Version};

type RowVersions = BTreeMap<Key, Version>;

fn version_at(timestamp: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(1) }
}

fn numbered_key(number: u16) -> Key {
    Key::from(format!("k{number}").as_str())
}

/// Builds a replica's rows from `(key number, timestamp)` pairs.
fn rows(entries: &[(u16, u64)]) -> RowVersions {
    entries
        .iter()
        .map(|(number, timestamp)| (numbered_key(*number), version_at(*timestamp)))
        .collect()
}

/// Returns the response to an anti-entropy `request` from a simulated replica that stores `rows`. A
/// row listing returns at most `max_rows` rows.
fn answer_tree_query(rows: &RowVersions, request: &TreeQuery, max_rows: usize) -> TreeResult {
    let mut tree = MerkleTree::default();
    let mut refresh = tree.start_refresh_of_stale_buckets();
    rows.iter().for_each(|(key, version)| refresh.add_row(key, (*version).into()));
    assert_eq!(tree.finish_refresh(refresh), Some(0));
    match request {
        TreeQuery::Root => TreeResult::Hashes(vec![tree.root_hash()]),
        TreeQuery::Branches => TreeResult::Hashes(tree.branch_hashes()),
        TreeQuery::Buckets(branches) => TreeResult::Hashes(
            branches.iter().flat_map(|branch| tree.bucket_hashes(*branch)).collect(),
        ),
        TreeQuery::Rows { buckets, after } => {
            let requested: BucketSet = buckets.iter().copied().collect();
            let above = |key: &&Key| after.as_ref().is_none_or(|after| *key > after);
            let mut listed: Vec<(Key, _)> = rows
                .iter()
                .filter(|(key, _)| above(key) && requested.contains(bucket_for_key(key)))
                .map(|(key, version)| (key.clone(), (*version).into()))
                .collect();
            let more = listed.len() > max_rows;
            listed.truncate(max_rows);
            let reached = listed.last().map(|(key, _)| key.clone()).filter(|_| more);
            TreeResult::Rows(VersionPage { rows: listed, reached })
        }
    }
}

/// Two simulated replicas, and a record of the requests and copies between them.
struct ExchangeHarness {
    local: RowVersions,
    remote: RowVersions,
    max_rows: usize,
    merge: MergeStrategy,
    in_flight_cutoff: Timestamp,
    copied: Vec<Key>,
    requests: usize,
}

fn copy_row(key: &Key, from: &RowVersions, to: &mut RowVersions) {
    let version = from.get(key).expect("only rows that exist are copied");
    let current = to.entry(key.clone()).or_insert(*version);
    *current = (*current).max(*version);
}

impl ExchangeHarness {
    fn new(local: RowVersions, remote: RowVersions, max_rows: usize) -> ExchangeHarness {
        let merge = MergeStrategy::Lww;
        let in_flight_cutoff = Timestamp(0);
        ExchangeHarness {
            local,
            remote,
            max_rows,
            merge,
            in_flight_cutoff,
            copied: Vec::new(),
            requests: 0,
        }
    }

    /// Runs an anti-entropy exchange to completion. Whenever the exchange pauses before confirming
    /// differences, calls `during_pause`, which may change the rows of both replicas.
    fn run(
        &mut self,
        mut during_pause: impl FnMut(&mut RowVersions, &mut RowVersions),
    ) -> AntiEntropySummary {
        let mut exchange = AntiEntropyExchange::new(self.merge, self.in_flight_cutoff);
        let mut now = Moment(0);
        loop {
            match exchange.poll(now) {
                AntiEntropyEffect::Request(request) => {
                    self.requests += 1;
                    let local = answer_tree_query(&self.local, &request, self.max_rows);
                    let remote = answer_tree_query(&self.remote, &request, self.max_rows);
                    exchange
                        .on_responses(local, remote, now)
                        .expect("the responses match the request");
                }
                AntiEntropyEffect::Wait(until) => {
                    assert!(until > now);
                    now = until;
                    during_pause(&mut self.local, &mut self.remote);
                }
                AntiEntropyEffect::Repair(repairs) => {
                    for key in &repairs.send {
                        copy_row(key, &self.local, &mut self.remote);
                    }
                    for key in &repairs.fetch {
                        copy_row(key, &self.remote, &mut self.local);
                    }
                    self.copied.extend(repairs.send.into_iter().chain(repairs.fetch));
                    exchange.on_repaired();
                }
                AntiEntropyEffect::Done(summary) => return summary,
            }
        }
    }
}

/// A callback for `ExchangeHarness::run` that writes nothing during the pause.
fn no_writes(_: &mut RowVersions, _: &mut RowVersions) {}

#[test]
fn old_rows_are_repaired_without_a_pause() {
    for (timestamp, pauses) in [(5, 0), (7, 1)] {
        let mut harness =
            ExchangeHarness::new(rows(&[(1, 2), (2, timestamp)]), rows(&[(1, 1)]), 10);
        harness.in_flight_cutoff = Timestamp(6);
        let mut paused = 0;
        let summary = harness.run(|_, _| paused += 1);
        assert_eq!((summary.differing, harness.local == harness.remote, paused), (2, true, pauses));
    }
}

#[test]
fn identical_replicas_compare_only_merkle_roots() {
    let same = rows(&[(1, 1), (2, 2)]);
    let mut harness = ExchangeHarness::new(same.clone(), same, 10);
    assert_eq!(harness.run(no_writes), AntiEntropySummary::default());
    assert_eq!((harness.requests, harness.copied.len()), (1, 0));
}

#[test]
fn only_newer_rows_are_copied() {
    let mut harness = ExchangeHarness::new(
        rows(&[(1, 9), (2, 2), (3, 3), (5, 5)]),
        rows(&[(1, 1), (2, 8), (4, 4), (5, 5)]),
        10,
    );
    assert_eq!(harness.run(no_writes), AntiEntropySummary { differing: 4, unconfirmed: 0 });
    assert_eq!(harness.local, rows(&[(1, 9), (2, 8), (3, 3), (4, 4), (5, 5)]));
    assert_eq!(harness.local, harness.remote);
    assert!(!harness.copied.contains(&numbered_key(5)));
}

#[test]
fn in_flight_write_is_not_repaired() {
    let mut harness = ExchangeHarness::new(rows(&[(1, 9), (2, 7)]), rows(&[(1, 1), (2, 2)]), 10);
    let summary = harness.run(|local, remote| {
        // During the pause before the rows are listed again, the in-flight writes to keys 1 and 2
        // reach the remote replica. Key 2 still differs, but only because of a newer write that is
        // itself in flight. Neither key needs repair.
        remote.insert(numbered_key(1), version_at(9));
        remote.insert(numbered_key(2), version_at(7));
        local.insert(numbered_key(2), version_at(8));
    });
    assert_eq!(summary, AntiEntropySummary::default());
    assert!(harness.copied.is_empty());
}

#[test]
fn stale_replica_is_repaired_despite_new_writes() {
    let mut harness = ExchangeHarness::new(rows(&[(1, 9)]), rows(&[(1, 1)]), 10);
    let summary = harness.run(|local, _| {
        local.insert(numbered_key(1), version_at(10));
    });
    assert_eq!(summary, AntiEntropySummary { differing: 1, unconfirmed: 0 });
    assert_eq!(harness.remote, rows(&[(1, 10)]));
}

/// In a keyspace that merges concurrent writes, the row with the higher version may still lack
/// writes that the other replica has, so differing rows must be copied in both directions.
#[test]
fn rows_are_copied_both_ways_if_keyspace_merges_writes() {
    let mut harness =
        ExchangeHarness::new(rows(&[(1, 9), (2, 2), (3, 3)]), rows(&[(1, 1), (2, 2), (4, 4)]), 10);
    harness.merge = MergeStrategy::Siblings;
    let summary = harness.run(|_, remote| {
        // During the pause before the rows are listed again, the remote row gets a higher version
        // than the local row. It may still lack the local write, so the row must be copied both
        // ways.
        remote.insert(numbered_key(1), version_at(20));
    });
    assert_eq!(summary, AntiEntropySummary { differing: 3, unconfirmed: 0 });
    assert_eq!(
        harness.copied,
        [numbered_key(1), numbered_key(3), numbered_key(1), numbered_key(4)],
        "sent, then fetched"
    );
}

#[test]
fn unexpected_response_aborts_exchange() {
    let hashes = |count: usize| TreeResult::Hashes((0..count as u64).collect());
    let list = || TreeResult::Rows(VersionPage::default());
    let cases =
        [(hashes(2), hashes(1)), (hashes(1), hashes(0)), (list(), hashes(1)), (list(), list())];
    for (local, remote) in cases {
        assert_eq!(
            AntiEntropyExchange::new(MergeStrategy::Lww, Timestamp(0)).on_responses(
                local,
                remote,
                Moment(0)
            ),
            Err(UnexpectedResponse)
        );
    }
    assert_eq!(
        AntiEntropyExchange::new(MergeStrategy::Lww, Timestamp(0)).on_responses(
            hashes(1),
            hashes(1),
            Moment(0)
        ),
        Ok(())
    );
}

#[test]
fn row_listing_that_does_not_advance_aborts_exchange() {
    let mut exchange = AntiEntropyExchange {
        state: ExchangeState::Listing,
        buckets: vec![1],
        after: Some(numbered_key(5)),
        ..AntiEntropyExchange::new(MergeStrategy::Lww, Timestamp(0))
    };
    let stuck =
        || TreeResult::Rows(VersionPage { rows: Vec::new(), reached: Some(numbered_key(5)) });
    assert_eq!(exchange.on_responses(stuck(), stuck(), Moment(0)), Err(UnexpectedResponse));
}

#[test]
fn many_differences_are_repaired_in_batches() {
    let local: RowVersions =
        (0..2000).map(|number| (numbered_key(number), version_at(1))).collect();
    let mut harness = ExchangeHarness::new(local.clone(), RowVersions::new(), 700);
    assert_eq!(harness.run(no_writes), AntiEntropySummary { differing: 2000, unconfirmed: 0 });
    assert_eq!(harness.remote, local);
}

fn any_rows() -> impl Strategy<Value = RowVersions> {
    prop::collection::btree_map(0_u16..60, 1_u64..5, 0..60)
        .prop_map(|map| map.into_iter().map(|(k, v)| (numbered_key(k), version_at(v))).collect())
}

proptest! {
    /// Both replicas end up with the newer version of each row, and each row is copied once.
    #[test]
    fn replicas_converge(local in any_rows(), remote in any_rows(), max_rows in 1_usize..20) {
        let mut merged = local.clone();
        remote.keys().for_each(|key| copy_row(key, &remote, &mut merged));
        let unequal = merged.keys().filter(|key| local.get(*key) != remote.get(*key)).count();
        let mut harness = ExchangeHarness::new(local, remote, max_rows);
        let summary = harness.run(no_writes);
        prop_assert_eq!(summary, AntiEntropySummary { differing: unequal as u64, unconfirmed: 0 });
        prop_assert_eq!(&harness.local, &merged);
        prop_assert_eq!(&harness.remote, &merged);
        prop_assert_eq!(harness.copied.len(), unequal);
    }

    /// Writes that happen during an exchange must never be overwritten by older versions. A second
    /// exchange must then repair the differences that those writes caused.
    #[test]
    fn replicas_converge_despite_concurrent_writes(
        local in any_rows(),
        remote in any_rows(),
        max_rows in 1_usize..20,
        written in prop::collection::vec((0_u16..60, any::<bool>()), 0..20),
    ) {
        let mut newest = local.clone();
        remote.keys().for_each(|key| copy_row(key, &remote, &mut newest));
        let mut harness = ExchangeHarness::new(local, remote, max_rows);
        let mut timestamp = 10;
        harness.run(|local, remote| {
            for (number, on_both) in &written {
                timestamp += 1;
                local.insert(numbered_key(*number), version_at(timestamp));
                newest.insert(numbered_key(*number), version_at(timestamp));
                if *on_both {
                    remote.insert(numbered_key(*number), version_at(timestamp));
                }
            }
        });
        harness.run(no_writes);
        prop_assert_eq!(&harness.local, &newest);
        prop_assert_eq!(&harness.remote, &newest);
    }
}

#[test]
fn expensive_exchanges_are_throttled_unless_urgent() {
    let at = |seconds: u64| Moment(seconds * 1_000_000);
    let pair = |number| ReplicaPair {
        keyspace: KeyspaceId::DEFAULT,
        partition: PartitionId(number),
        peer: NodeId(2),
    };
    let mut schedule = AntiEntropySchedule::new(NodeId(1), Some(Duration::from_secs(1)));
    schedule.set_pairs(&(0..20).map(pair).collect(), at(0));
    for (cost_seconds, batch_size) in [(0, 16), (32, 4), (1000, 1)] {
        schedule.on_batch_read(16, at(10), Duration::from_secs(cost_seconds));
        assert_eq!(schedule.ready_pairs(16, at(9 + cost_seconds)), []);
        assert_eq!(schedule.ready_pairs(16, at(10 + cost_seconds)).len(), batch_size);
    }
    schedule.mark_urgent(|candidate| *candidate == pair(7), at(11));
    assert_eq!(schedule.ready_pairs(16, at(11)), [pair(7)]);
}
