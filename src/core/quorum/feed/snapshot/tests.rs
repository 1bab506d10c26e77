//! Runs plans against nodes that are sets of rows.

use proptest::collection::{btree_set, vec};
use proptest::prelude::*;

use super::*;
use crate::types::{RowData, Timestamp, Version};

const PARTITIONS: u16 = 8;
const PAGE_ROWS: usize = 5;
const MAX_IN_FLIGHT: usize = 3;

/// The version of each key on one node.
type Rows = BTreeMap<u16, u64>;

#[derive(Debug)]
struct Replica {
    partitions: Vec<PartitionId>,
    rows: Rows,
    /// The number of pages that it returns before it fails.
    pages_left: usize,
}

fn row(key: u16, version: u64) -> ChangedRow {
    let version = Version { timestamp: Timestamp(version), ..Version::NONE };
    ChangedRow::stored(Key::new(&key.to_be_bytes()), RowData::new(version, None))
}

impl Replica {
    fn rows_in(&self, partitions: &[PartitionId]) -> Vec<ChangedRow> {
        let is_listed = |key: u16| partitions.contains(&PartitionId(key % PARTITIONS));
        let rows = self.rows.iter().filter(|(key, _)| is_listed(**key));
        rows.map(|(key, version)| row(*key, *version)).collect()
    }

    fn list(&mut self, query: FeedQuery) -> Option<(Vec<ChangedRow>, Option<Key>)> {
        self.pages_left = self.pages_left.checked_sub(1)?;
        let FeedQuery::List { partitions, after, known } = query else { panic!("{query:?}") };
        assert!(partitions.iter().all(|partition| self.partitions.contains(partition)));
        let end = known.as_ref().and_then(|known| known.up_to.as_ref());
        let mut rows = self.rows_in(&partitions);
        rows.retain(|row| Some(&row.key) > after.as_ref() && end.is_none_or(|end| row.key <= *end));
        let reached = (rows.len() > PAGE_ROWS).then(|| rows[PAGE_ROWS - 1].key.clone());
        rows.truncate(PAGE_ROWS);
        if known.is_some_and(|known| known.digest == digest_of_rows(&rows)) {
            rows.clear();
        }
        Some((rows, reached))
    }
}

/// Returns the delivered rows and the nodes that have failed.
fn run(replicas: &mut [Replica], may_compare: bool) -> (Vec<ChangedRow>, BTreeSet<usize>) {
    let holdings = replicas.iter().zip(0..).map(|(it, node)| (NodeId(node), it.partitions.clone()));
    let mut plan = SnapshotPlan::new(holdings.collect());
    let mut in_flight = VecDeque::new();
    let mut delivered = Vec::new();
    let mut failed = BTreeSet::new();
    loop {
        let free = MAX_IN_FLIGHT - in_flight.len();
        in_flight.extend(std::iter::from_fn(|| plan.next_listing()).take(free));
        let Some(listing) = in_flight.pop_front() else { return (delivered, failed) };
        let index = listing.node.0 as usize;
        if let Some((mut rows, reached)) = replicas[index].list(listing.query(may_compare)) {
            plan.on_listed(listing, &mut rows, reached);
            delivered.append(&mut rows);
        } else {
            failed.insert(index);
            plan.on_failed(listing);
        }
    }
}

fn any_replica() -> impl Strategy<Value = Replica> {
    let partitions = btree_set((0..PARTITIONS).prop_map(PartitionId), 0..=PARTITIONS as usize);
    let changes = vec((0..120_u16, 0..3_u64), 0..30);
    (partitions, changes, 0..200_usize).prop_map(|(partitions, changes, pages_left)| {
        let mut rows: Rows = (0..100).map(|key| (key, 1)).chain(changes).collect();
        rows.retain(|_, version| *version > 0);
        Replica { partitions: Vec::from_iter(partitions), rows, pages_left }
    })
}

proptest! {
    #[test]
    fn every_row_of_every_node_that_has_not_failed_is_delivered(
        mut replicas in vec(any_replica(), 1..5),
        may_compare: bool,
    ) {
        let (delivered, failed) = run(&mut replicas, may_compare);
        for (_, replica) in replicas.iter().enumerate().filter(|(index, _)| !failed.contains(index)) {
            for row in replica.rows_in(&replica.partitions) {
                prop_assert!(delivered.contains(&row), "{row:?} is missing");
            }
        }
    }
}

#[test]
fn equal_replicas_send_only_their_first_pages_twice() {
    const ROWS: u16 = 500;
    let mut replicas = [(); 3].map(|()| Replica {
        partitions: (0..PARTITIONS).map(PartitionId).collect(),
        rows: (0..ROWS).map(|key| (key, 1)).collect(),
        pages_left: usize::MAX,
    });
    let (delivered, _) = run(&mut replicas, true);
    assert_eq!(delivered.len(), usize::from(ROWS) + 2 * PAGE_ROWS);
}
