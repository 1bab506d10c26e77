//! Counts the keys and bytes that this node holds of each keyspace.
//!
//! No engine knows these numbers: a write does not look whether its key is new. So a task reads the
//! node's partitions, round after round, a slice at a time. One slice counts a small node exactly.
//! On a large one a round may take hours. Keys are spread evenly, so the partitions that the round
//! has not reached are taken to have grown as much as those that it has.
//!
//! The task takes about a hundredth of a core at most, and rests while nothing is written.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use crate::node::context::env::run_blocking;
use crate::node::context::status::Activity;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::topology::Topology;
use crate::protocol::system::keyspace::Mode;
use crate::protocol::system::placing::partition_ids;
use crate::protocol::version::dvv::Siblings;
use crate::storage::store::Store;
use crate::types::{GroupId, Key, KeyspaceId, Merge, NodeId, Place, Record, cost_bytes};

/// Bytes of rows that one slice reads, and that it reads at once.
const SLICE_BYTES: usize = 4 << 20;
const PAGE_BYTES: usize = 256 << 10;

/// Looking at a page costs as much as reading so many bytes, even where it is empty.
const LOOK_BYTES: usize = 512;

/// The task rests this long after a slice, or so many times as long as the slice took.
const REST: Duration = Duration::from_secs(2);
const REST_TIMES: u32 = 100;

/// The longest rest after a slice: it may have waited for a busy machine, and not have worked.
const REST_MAX: Duration = Duration::from_secs(10);

/// How often rows are counted while nothing is written: values expire all the same.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);

/// Keys that have a value, and the bytes of these keys and values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) keys: u64,
    pub(crate) bytes: u64,
}

/// The sizes of a node's partitions, as they were last counted.
#[derive(Default)]
pub(crate) struct Sizes {
    counts: Mutex<Counts>,
}

#[derive(Default)]
struct Counts {
    by_place: BTreeMap<Place, Count>,
    /// The partition that is being counted, the last key of it that was, and its size so far.
    begun: Option<(Place, Key, Size)>,
}

#[derive(Clone, Copy, Default)]
struct Count {
    /// By the last round that has ended.
    before: Size,
    /// By the present round.
    now: Option<Size>,
}

impl Sizes {
    pub(crate) async fn run(self: Arc<Self>, gate: Arc<OwnershipCheck>) {
        let env = &gate.env;
        let replica = &gate.replica;
        let mut began_by = None;
        let mut began_at = env.now();
        loop {
            let topology = gate.topology.load();
            let now = env.now();
            let changes = Some((replica.metrics.wal_records.get(), replica.store.active_bytes()));
            let is_due = changes != began_by || now.since(began_at) >= IDLE_INTERVAL;
            if is_due && self.counts.lock().begin_round(&held(&topology, gate.own)) {
                (began_by, began_at) = (changes, now);
            }
            let sizes = Arc::clone(&self);
            let store = Arc::clone(&replica.store);
            let now_ms = replica.clock.time_ms();
            run_blocking(&**env, move || sizes.count_slice(&store, now_ms)).await;
            let rest = (env.now().since(now) * REST_TIMES).clamp(REST, REST_MAX);
            env.sleep_until(env.now() + rest).await;
        }
    }

    /// The partitions that this node holds of each keyspace, and their size in all.
    pub(crate) fn by_keyspace(&self) -> BTreeMap<KeyspaceId, (u32, Size)> {
        let mut grouped = BTreeMap::<KeyspaceId, Vec<Count>>::new();
        for ((keyspace, _), count) in &self.counts.lock().by_place {
            grouped.entry(*keyspace).or_default().push(*count);
        }
        let size = |counts: &[Count]| Size {
            keys: estimate(counts, |size| size.keys),
            bytes: estimate(counts, |size| size.bytes),
        };
        grouped.into_iter().map(|(id, counts)| (id, (counts.len() as u32, size(&counts)))).collect()
    }

    pub(crate) fn activity(&self) -> Activity {
        let counts = self.counts.lock();
        let all = counts.by_place.len();
        let counted = counts.by_place.values().filter(|count| count.now.is_some()).count();
        let state = if counted < all { "busy" } else { "idle" };
        let detail = format!("{counted} of {all} partitions counted in this round");
        Activity { name: "sizes", state, detail }
    }

    fn count_slice(&self, store: &Store, now_ms: u64) {
        // Keyspaces take turns, so that each has an estimate soon.
        let counts = self.counts.lock();
        let due = counts.by_place.iter().filter(|(_, count)| count.now.is_none());
        let mut due: Vec<Place> = due.map(|(place, _)| *place).collect();
        due.sort_by_key(|(keyspace, partition)| (*partition, *keyspace));
        let mut begun = counts.begun.clone();
        drop(counts);
        let mut bytes_left = SLICE_BYTES;
        let mut counted = Vec::new();
        let mut due = due.into_iter().peekable();
        while let Some(&place) = due.peek().filter(|_| bytes_left > 0) {
            let (after, mut size) = match begun.take() {
                Some((of, after, size)) if of == place => (Some(after), size),
                _ => (None, Size::default()),
            };
            // Rows that cannot be read are not counted. Others report the damage.
            let page = store.scan(place, after.as_ref(), PAGE_BYTES).unwrap_or_default();
            bytes_left = bytes_left.saturating_sub(LOOK_BYTES);
            for (key, record) in &page.rows {
                bytes_left = bytes_left.saturating_sub(cost_bytes(key, record));
                if has_value(record, place.0.merge(), now_ms) {
                    size.keys += 1;
                    size.bytes += (key.0.len() + record.value_len()) as u64;
                }
            }
            match page.rows.last().filter(|_| !page.done) {
                Some((last, _)) => begun = Some((place, last.clone(), size)),
                None => counted.extend(due.next().map(|place| (place, size))),
            }
        }
        let mut counts = self.counts.lock();
        counts.begun = begun;
        for (place, size) in counted {
            counts.by_place.entry(place).or_default().now = Some(size);
        }
    }
}

impl Counts {
    /// Follows the partitions that the node holds. Begins another round unless one is under way.
    fn begin_round(&mut self, held: &BTreeSet<Place>) -> bool {
        self.by_place.retain(|place, _| held.contains(place));
        let is_over = self.by_place.values().all(|count| count.now.is_some());
        for place in held {
            let count = self.by_place.entry(*place).or_default();
            if is_over {
                count.before = count.now.take().unwrap_or_default();
            }
        }
        is_over
    }
}

/// The sum of a figure over partitions, of which the present round has reached some.
fn estimate(counts: &[Count], figure: fn(Size) -> u64) -> u64 {
    let before: u64 = counts.iter().map(|count| figure(count.before)).sum();
    let grown = |count: &Count| Some(figure(count.now?) as f64 - figure(count.before) as f64);
    let growths: Vec<f64> = counts.iter().filter_map(grown).collect();
    let mean = growths.iter().sum::<f64>() / growths.len().max(1) as f64;
    (before as f64 + mean * counts.len() as f64).round().max(0.0) as u64
}

/// The partitions of all keyspaces that a node has a replica of.
fn held(topology: &Topology, node: NodeId) -> BTreeSet<Place> {
    let state = &topology.state;
    let mut held: BTreeSet<Place> = topology.places_of(node).map(|(place, ..)| place).collect();
    for partition in partition_ids(topology.ring.partitions()) {
        let group = state.groups().get(&GroupId::of(partition));
        if group.is_some_and(|group| group.replicas.values().any(|it| *it == node)) {
            let strong = state.keyspaces().filter(|keyspace| keyspace.mode == Mode::Strong);
            held.extend(strong.map(|keyspace| (keyspace.id, partition)));
        }
    }
    held
}

fn has_value(record: &Record, merge: Merge, now_ms: u64) -> bool {
    match merge {
        Merge::Lww => record.value.is_some() && !record.is_expired(now_ms),
        _ => Siblings::of_record(record).is_ok_and(|row| row.values().next().is_some()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::PartitionId;

    fn keys(counts: &[(u64, Option<u64>)]) -> u64 {
        let size = |keys| Size { keys, bytes: 0 };
        let count = |&(before, now): &(u64, Option<u64>)| Count {
            before: size(before),
            now: now.map(size),
        };
        estimate(&counts.iter().map(count).collect::<Vec<_>>(), |size| size.keys)
    }

    #[test]
    fn partitions_that_are_not_counted_yet_have_grown_as_the_others() {
        assert_eq!(keys(&[(0, None), (0, None)]), 0);
        assert_eq!(keys(&[(0, Some(10)), (0, None), (0, None)]), 30, "the first round");
        assert_eq!(keys(&[(10, None), (90, None)]), 100, "a round has just begun");
        assert_eq!(keys(&[(10, Some(15)), (90, None)]), 110);
        assert_eq!(keys(&[(10, Some(15)), (90, Some(2))]), 17, "exact at its end");
        assert_eq!(keys(&[(90, Some(0)), (10, None)]), 0, "never below nothing");
    }

    #[test]
    fn a_round_ends_before_the_next_begins_and_follows_the_partitions_that_are_held() {
        let place = |number| (KeyspaceId::DEFAULT, PartitionId(number));
        let mut counts = Counts::default();
        assert!(counts.begin_round(&[place(1), place(2)].into()));
        let counted = Some(Size { keys: 3, bytes: 9 });
        counts.by_place.insert(place(1), Count { now: counted, ..Count::default() });
        assert!(!counts.begin_round(&[place(1), place(2)].into()));
        assert_eq!(counts.by_place[&place(1)].now, counted);
        assert!(counts.begin_round(&[place(1)].into()), "the other one has moved away");
        let Count { before, now } = counts.by_place[&place(1)];
        assert_eq!((Some(before), now, counts.by_place.len()), (counted, None, 1));
    }
}
