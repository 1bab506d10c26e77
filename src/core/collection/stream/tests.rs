//! Compares a stream with a model, and checks that no rows are leaked or reveal data.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::*;
use crate::collection::elements;
use crate::collection::garbage::{WrittenElements, reclaim_batch};
use crate::collection::store::memory::MemoryShard;
use crate::collection::store::rows::Table;
use crate::collection::stream::group::{PendingEntry, PendingFilter};

const GROUP: &[u8] = b"workers";
const CONSUMERS: u8 = 3;

/// Changes the stream at a fixed key in one call.
fn update<T>(
    shard: &mut MemoryShard,
    change: impl FnOnce(&mut Stream, &mut ShardTransaction<'_>) -> T,
) -> T {
    let key = Key::from("stream");
    let call = |transaction: &mut ShardTransaction<'_>| {
        let mut stream = Stream::load_or_new(transaction, &key).unwrap();
        let output = change(&mut stream, transaction);
        stream.store(transaction, &key).unwrap();
        output
    };
    shard.transact(call).unwrap()
}

/// Reclaims one batch of garbage, and returns whether more may be left.
fn reclaim(shard: &mut MemoryShard) -> bool {
    shard.transact(|it| reclaim_batch(it, WrittenElements::default()).unwrap_or(false)).unwrap()
}

fn entry(id: EntryId) -> StreamEntry {
    StreamEntry { id, fields: vec![("id".into(), id.to_string().into())] }
}

fn assign(transaction: &mut ShardTransaction<'_>, group: &mut Group, id: EntryId, name: &[u8]) {
    let consumer = group.find_or_add_consumer(transaction, name, 0).unwrap().id;
    let pending = PendingEntry { id, consumer, delivered_ms: 0, deliveries: 1 };
    group.put_pending(transaction, pending).unwrap();
}

#[test]
fn copy_omits_trimmed_entries() {
    let id = |sequence| EntryId { ms: 1, sequence };
    let mut shard = MemoryShard::default();
    update(&mut shard, |stream, transaction| {
        (0..1000).for_each(|number| stream.append(transaction, &entry(id(number))).unwrap());
        stream.create_group(transaction, GROUP, GroupCursor::default()).unwrap();
        stream.trim(transaction, 950).unwrap();
    });
    shard.limits.max_write_bytes = 20_000;
    let header = update(&mut shard, |stream, transaction| {
        let header = stream.flush(transaction).unwrap();
        let header = elements::copy(transaction, &header).unwrap();
        header.store(transaction, &Key::from("copy")).unwrap();
        header
    });
    shard.limits = MemoryShard::default().limits;
    while reclaim(&mut shard) {}
    let copy = Stream::from_header(header).unwrap();
    update(&mut shard, |stream, transaction| {
        assert_eq!((copy.len(), copy.counters), (50, stream.counters));
        assert!(copy.group(transaction, GROUP).unwrap().is_some());
        let entries = copy.range(transaction, id(0)..=id(1000), Direction::Forward).unwrap();
        assert!(entries.map(Result::unwrap).eq((950..1000).map(id).map(entry)));
    });
}

#[derive(Default)]
struct Model {
    entries: BTreeSet<EntryId>,
    /// The owner of each pending entry.
    pending: BTreeMap<EntryId, u8>,
}

impl Model {
    /// Applies an operation to the stream and the model. It affects about `count` IDs from `start`.
    fn apply(
        &mut self,
        stream: &mut Stream,
        transaction: &mut ShardTransaction<'_>,
        operation: u8,
        start: u64,
        count: u64,
    ) {
        stream.create_group(transaction, GROUP, GroupCursor::default()).unwrap();
        let mut group = stream.group(transaction, GROUP).unwrap().unwrap();
        let ids = (start..start + count).map(|sequence| EntryId { ms: 0, sequence });
        let owner_of = |number: u64| (number % u64::from(CONSUMERS)) as u8;
        match operation {
            0..3 => {
                for _ in ids {
                    let id = stream.next_id(0).unwrap();
                    stream.append(transaction, &entry(id)).unwrap();
                    assert!(self.entries.insert(id));
                }
            }
            3 => {
                for id in ids.step_by(2) {
                    assert_eq!(stream.remove(transaction, id), Ok(self.entries.remove(&id)));
                }
            }
            4 => {
                stream.trim(transaction, count).unwrap();
                self.entries = self.entries.iter().skip(count as usize).copied().collect();
            }
            5..9 => {
                for id in ids {
                    let owner = owner_of(id.sequence * count + start);
                    assign(transaction, &mut group, id, &[owner]);
                    self.pending.insert(id, owner);
                }
            }
            9..11 => {
                for id in ids {
                    let was_pending = self.pending.remove(&id).is_some();
                    assert_eq!(group.acknowledge(transaction, id), Ok(was_pending));
                }
            }
            11..14 => {
                let before = self.pending.len();
                self.pending.retain(|_, owner| *owner != owner_of(start));
                let removed = group.remove_consumer(transaction, &[owner_of(start)]).unwrap();
                assert_eq!(removed as usize, before - self.pending.len());
            }
            _ => {
                assert_eq!(stream.remove_group(transaction, GROUP), Ok(true));
                self.pending.clear();
            }
        }
        group.flush(transaction).unwrap();
    }

    fn check(&self, stream: &Stream, transaction: &ShardTransaction<'_>, start: EntryId) {
        assert_eq!(stream.len(), self.entries.len() as u64);
        let newest = stream.range(transaction, start..=EntryId::MAX, Direction::Reverse).unwrap();
        assert!(newest.eq(self.entries.range(start..).rev().map(|id| Ok(entry(*id)))));
        let Some(group) = stream.group(transaction, GROUP).unwrap() else {
            return assert!(self.pending.is_empty());
        };
        assert_eq!(group.pending_count(transaction), Ok(self.pending.len() as u64));
        let select = |consumer| {
            let filter = PendingFilter::starting_at(start, consumer, usize::MAX);
            group.select_pending(transaction, &filter).unwrap().into_iter().map(|entry| entry.id)
        };
        assert!(select(None).eq(self.pending.range(start..).map(|(id, _)| *id)));
        for consumer in group.consumers(transaction).unwrap() {
            let owned = self.pending.range(start..).filter(|(_, name)| **name == consumer.name[0]);
            assert!(select(Some(consumer.id)).eq(owned.map(|(id, _)| *id)));
        }
    }
}

fn check_against_model(steps: Vec<(u8, u64, u64)>) {
    let mut shard = MemoryShard::default();
    let mut model = Model::default();
    for (operation, start, count) in steps {
        update(&mut shard, |stream, transaction| {
            model.apply(stream, transaction, operation, start, count)
        });
        if start.is_multiple_of(3) {
            reclaim(&mut shard);
        }
        let start = EntryId { ms: 0, sequence: count };
        update(&mut shard, |stream, transaction| model.check(stream, transaction, start));
    }
    // Remove everything but the group, whose removal would hide rows that its consumers leaked.
    for consumer in 0..CONSUMERS {
        update(&mut shard, |stream, transaction| {
            model.apply(stream, transaction, 11, consumer.into(), 0)
        });
    }
    update(&mut shard, |stream, transaction| stream.trim(transaction, u64::MAX).unwrap());
    while reclaim(&mut shard) {}
    assert_eq!(shard.row_count(Table::Elements), 2, "only the group and its directory remain");
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(12))]

    #[test]
    fn stream_matches_model(
        steps in prop::collection::vec((0..15_u8, 0..600_u64, 0..400_u64), 0..40),
    ) {
        check_against_model(steps);
    }
}

/// Both shards draw the same random numbers, so any difference would come from the data.
#[test]
fn row_keys_do_not_depend_on_names_or_ids() {
    let row_keys = |name: &[u8], now_ms| {
        update(&mut MemoryShard::default(), |stream, transaction| {
            let id = stream.next_id(now_ms).unwrap();
            stream.append(transaction, &entry(id)).unwrap();
            stream.create_group(transaction, name, GroupCursor::default()).unwrap();
            let mut group = stream.group(transaction, name).unwrap().unwrap();
            assign(transaction, &mut group, id, name);
            stream.store_group(transaction, &"stream".into(), group).unwrap();
            let keys = transaction.writes().table(Table::Elements).keys();
            keys.map(|key| key.as_bytes()[CollectionId::BYTES..].to_vec()).collect::<Vec<_>>()
        })
    };
    assert_eq!(row_keys(b"one", 1), row_keys(b"other", 2));
}
