//! A set of members that are ordered by a score, and by their bytes if the scores are equal.
//!
//! A [`Map`] stores the score of each member, and an index keeps the members in order. The index is
//! a counted B+tree, so every range query is first converted to a range of ranks. That conversion,
//! an insertion and a removal each access a logarithmic number of rows. Members and scores are
//! stored only in row values, which encryption at rest covers. See `docs/internals/redis.md`.
//!
//! A large range removal changes only the index. Until the discarded rows have been reclaimed, a
//! row of the map is *stale* unless the index has its member.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Bound, Range, RangeBounds};

use bytes::Bytes;

use crate::collection::discarded::{OwnedRows, has_discarded_rows, is_eager};
use crate::collection::header::{CollectionError, CollectionHeader, CollectionType, Result};
use crate::collection::map::{
    MAX_SCAN_PAGE_BYTES, MAX_SMALL_MAP_LEN, Map, MapEntry, MapPage, distinct_ranks,
};
use crate::collection::reader::ReadBudget;
use crate::collection::score_index::{
    ScoreIndex, decode_score, encode_score, entry_digest, sort_key,
};
use crate::collection::store::transaction::ShardTransaction;
use crate::listing::Direction;
use crate::types::Key;

/// A member and its score.
#[derive(Clone, Debug, PartialEq)]
pub struct ScoredMember {
    /// The member.
    pub member: Bytes,
    /// The score, which is never NaN.
    pub score: f64,
}

impl ScoredMember {
    /// Converts an entry of a [scan](SortedSet::scan).
    ///
    /// # Errors
    /// Fails if the entry's value is not a score.
    pub fn from_map_entry(entry: MapEntry) -> Result<ScoredMember> {
        Ok(ScoredMember { score: decode_score(&entry.value)?, member: entry.member })
    }
}

/// A sorted set. Changes take effect when it is [stored](Self::store). Ranks count from the lowest
/// score, unless a method states otherwise.
pub struct SortedSet {
    members: Map,
    order: ScoreIndex,
}

impl SortedSet {
    /// Creates an empty set.
    pub fn new(transaction: &mut ShardTransaction<'_>) -> SortedSet {
        SortedSet::from_map(Map::new(transaction, CollectionType::SortedSet))
    }

    /// Opens the set that a header describes.
    ///
    /// # Errors
    /// Fails if the header is of another type, or is malformed.
    pub fn from_header(header: CollectionHeader) -> Result<SortedSet> {
        if header.collection_type != CollectionType::SortedSet {
            return Err(CollectionError::WrongType);
        }
        Map::from_header(header).map(SortedSet::from_map)
    }

    fn from_map(members: Map) -> SortedSet {
        SortedSet { order: ScoreIndex::open(members.id()), members }
    }

    /// Opens the set at `key`, or returns `None` if the key has no value.
    ///
    /// # Errors
    /// Fails if the key cannot be read, or holds another type.
    pub fn load(transaction: &ShardTransaction<'_>, key: &Key) -> Result<Option<SortedSet>> {
        Ok(Map::load(transaction, key, CollectionType::SortedSet)?.map(SortedSet::from_map))
    }

    /// Opens the set at `key`, or creates an empty one. Requires only the write permission.
    ///
    /// # Errors
    /// Fails if the key cannot be written, or holds another type.
    pub fn load_or_new(transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<SortedSet> {
        Map::load_or_new(transaction, key, CollectionType::SortedSet).map(SortedSet::from_map)
    }

    /// Writes the pending index changes, and returns the updated header. The caller must store the
    /// header.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn flush(&mut self, transaction: &mut ShardTransaction<'_>) -> Result<CollectionHeader> {
        self.order.tree.flush(transaction)?;
        Ok(self.members.to_header())
    }

    /// Writes the pending index changes and the header, or deletes `key` if the set is empty.
    ///
    /// # Errors
    /// Fails if the key cannot be written, or if a limit is exceeded.
    pub fn store(&mut self, transaction: &mut ShardTransaction<'_>, key: &Key) -> Result<()> {
        Ok(self.flush(transaction)?.store(transaction, key)?)
    }

    /// Returns the number of members.
    pub fn len(&self) -> u64 {
        self.members.len()
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Like [`Map::scan`]. Convert the entries with [`ScoredMember::from_map_entry`].
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn scan(
        &self,
        transaction: &ShardTransaction<'_>,
        cursor: u64,
        count: usize,
    ) -> Result<MapPage> {
        let count = if self.len() <= MAX_SMALL_MAP_LEN { usize::MAX } else { count };
        self.page(transaction, cursor, count, MAX_SCAN_PAGE_BYTES)
    }

    /// Like [`Map::page`], but without stale rows. Only the last page can be empty.
    pub(super) fn page(
        &self,
        transaction: &ShardTransaction<'_>,
        mut cursor: u64,
        count: usize,
        max_bytes: usize,
    ) -> Result<MapPage> {
        if self.len() <= MAX_SMALL_MAP_LEN {
            // The few members may be among any number of stale rows and tombstones.
            let mut digests = BTreeSet::new();
            for entry in self.order.tree.iter(transaction, 0..self.len(), Direction::Forward) {
                digests.insert(entry_digest(self.members.seed(), &entry?));
            }
            return self.members.page_of(transaction, &digests, cursor, count, max_bytes);
        }
        if !has_discarded_rows(transaction, self.members.id())? {
            return self.members.page(transaction, cursor, count, max_bytes);
        }
        loop {
            let mut page = self.members.page(transaction, cursor, count, max_bytes)?;
            for entry in std::mem::take(&mut page.entries) {
                if self.is_indexed(transaction, &entry.member, &entry.value)? {
                    page.entries.push(entry);
                }
            }
            if !page.entries.is_empty() || page.next_cursor == 0 {
                return Ok(page);
            }
            cursor = page.next_cursor;
        }
    }

    /// Returns `count` random members of a set that is not empty. Without `allows_repeats`, they are
    /// distinct, and fewer if the set is smaller.
    ///
    /// # Errors
    /// Fails if the members cannot be read, or exceed the [`ReadBudget`].
    pub fn sample(
        &self,
        transaction: &mut ShardTransaction<'_>,
        count: u64,
        allows_repeats: bool,
    ) -> Result<Vec<ScoredMember>> {
        let count = if allows_repeats { count } else { count.min(self.len()) };
        let mut budget = ReadBudget::new(transaction);
        budget.check_count(count)?;
        let rng = transaction.rng();
        let ranks: Vec<u64> = match allows_repeats {
            true => (0..count).map(|_| rng.random_below(self.len())).collect(),
            false => distinct_ranks(rng, self.len(), count).into_iter().collect(),
        };
        // In ascending order, each node is read once.
        let mut cursor = self.order.tree.cursor(transaction);
        let mut members = BTreeMap::new();
        for rank in ranks.iter().collect::<BTreeSet<_>>() {
            let (_, entry) = cursor.seek(*rank)?;
            let member = self.order.read_member(transaction, &entry)?;
            budget.charge(member.len())?;
            members.insert(rank, ScoredMember { member, score: decode_score(&entry)? });
        }
        if !allows_repeats {
            return Ok(members.into_values().collect());
        }
        let picks = ranks.iter().filter_map(|rank| members.get(rank).cloned()).map(Ok);
        ReadBudget::new(transaction).collect(picks, |pick| pick.member.len())
    }

    /// Returns the score of a member.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn score(&self, transaction: &ShardTransaction<'_>, member: &[u8]) -> Result<Option<f64>> {
        let row = self.members.get(transaction, member)?;
        self.live_score(transaction, member, row.as_deref())
    }

    /// Decodes the value of a member's row. Returns `None` if the row is absent or stale.
    fn live_score(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
        value: Option<&[u8]>,
    ) -> Result<Option<f64>> {
        let Some(score) = value else { return Ok(None) };
        if has_discarded_rows(transaction, self.members.id())?
            && !self.is_indexed(transaction, member, score)?
        {
            return Ok(None);
        }
        decode_score(score).map(Some)
    }

    fn is_indexed(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
        score: &[u8],
    ) -> Result<bool> {
        self.order.contains(transaction, member, &|| self.members.digest(member), score)
    }

    /// Adds a member or changes its score, and returns the previous score.
    ///
    /// # Errors
    /// Fails if `score` is NaN, or if a limit is exceeded.
    pub fn insert(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        member: &[u8],
        score: f64,
    ) -> Result<Option<f64>> {
        if score.is_nan() {
            return Err(CollectionError::Corrupt("a score is not a number"));
        }
        let row = self.members.insert(transaction, member, &encode_score(score).to_be_bytes())?;
        let previous = self.live_score(transaction, member, row.as_deref())?;
        if row.is_some() && previous.is_none() {
            // The map took the stale row for an existing member.
            self.members.count_insertion();
        }
        let digest = || self.members.digest(member);
        self.order.update(transaction, member, &digest, previous, Some(score))?;
        Ok(previous)
    }

    /// Removes a member, and returns its score.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn remove(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        member: &[u8],
    ) -> Result<Option<f64>> {
        let previous = self.score(transaction, member)?;
        if previous.is_some() {
            let digest = self.members.digest(member);
            self.members.remove_by_digest(transaction, &digest)?;
            self.order.update(transaction, member, &|| digest, previous, None)?;
        }
        Ok(previous)
    }

    /// Removes the members with the given ranks, and returns how many were removed.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn remove_ranks(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        ranks: Range<u64>,
    ) -> Result<u64> {
        let ranks = self.clamp(ranks);
        let count = ranks.end - ranks.start;
        let seed = self.members.seed();
        if is_eager(transaction, count) {
            for entry in self.order.tree.remove(transaction, ranks)? {
                self.members.remove_by_digest(transaction, &entry_digest(seed, &entry))?;
            }
        } else {
            self.order.tree.detach(transaction, ranks, OwnedRows::Member { seed })?;
            self.members.count_discarded(count);
        }
        Ok(count)
    }

    /// Copies the members into a set with a new ID, and returns its header.
    pub(super) fn copy(&self, transaction: &mut ShardTransaction<'_>) -> Result<CollectionHeader> {
        let mut copy = SortedSet::new(transaction);
        for rank in 0..self.len() {
            let (_, entry) = self.order.tree.cursor(transaction).seek(rank)?;
            let member = self.order.read_member(transaction, &entry)?;
            copy.insert(transaction, &member, decode_score(&entry)?)?;
        }
        let expires_at = self.members.to_header().expires_at;
        Ok(CollectionHeader { expires_at, ..copy.flush(transaction)? })
    }

    /// Iterates over the members with the given ranks. `direction` determines the iteration order,
    /// but not how ranks are counted.
    pub fn iter<'t>(
        &'t self,
        transaction: &'t ShardTransaction<'t>,
        ranks: Range<u64>,
        direction: Direction,
    ) -> impl Iterator<Item = Result<ScoredMember>> + use<'t> {
        self.order.tree.iter(transaction, self.clamp(ranks), direction).map(move |entry| {
            let entry = entry?;
            let member = self.order.read_member(transaction, &entry)?;
            Ok(ScoredMember { member, score: decode_score(&entry)? })
        })
    }

    /// Returns a slice of the members in `ranks`. `positions` are offsets into that range, counted
    /// in `direction`.
    ///
    /// # Errors
    /// Fails if the result exceeds the size limit of a reply.
    pub fn select(
        &self,
        transaction: &ShardTransaction<'_>,
        ranks: Range<u64>,
        direction: Direction,
        positions: Range<u64>,
    ) -> Result<Vec<ScoredMember>> {
        let Range { start, end } = self.clamp(ranks);
        let skipped = positions.start.min(end - start);
        let last = positions.end.min(end - start);
        let selected = match direction {
            Direction::Forward => start + skipped..start + last,
            Direction::Reverse => end - last..end - skipped,
        };
        let entries = self.iter(transaction, selected, direction);
        ReadBudget::new(transaction).collect(entries, |entry| entry.member.len())
    }

    /// Returns the members with the given ranks, counted in `direction`.
    ///
    /// # Errors
    /// Fails if the result exceeds the size limit of a reply.
    pub fn select_ranks(
        &self,
        transaction: &ShardTransaction<'_>,
        direction: Direction,
        ranks: Range<u64>,
    ) -> Result<Vec<ScoredMember>> {
        self.select(transaction, 0..self.len(), direction, ranks)
    }

    /// Returns the rank of `member`, given its `score`.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn rank(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
        score: f64,
    ) -> Result<u64> {
        self.order.count_below(transaction, &sort_key(score, member))
    }

    /// Returns the ranks of the members whose scores are between `lower` and `upper`.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn ranks_by_score(
        &self,
        transaction: &ShardTransaction<'_>,
        lower: Bound<f64>,
        upper: Bound<f64>,
    ) -> Result<Range<u64>> {
        self.ranks_between(lower, upper, |score, is_after| {
            let bound = encode_score(score).saturating_add(u64::from(is_after));
            self.order.count_below(transaction, &bound.to_be_bytes())
        })
    }

    /// Returns the ranks of the members between `lower` and `upper` in byte order.
    ///
    /// Such a range is contiguous only if all scores are equal. Otherwise, the set is searched from
    /// the start, and the result is the first run of members that are within the bounds.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn ranks_by_member(
        &self,
        transaction: &ShardTransaction<'_>,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
    ) -> Result<Range<u64>> {
        if (lower, upper) == (Bound::Unbounded, Bound::Unbounded) {
            return Ok(0..self.len());
        }
        let outermost_score = |end: Direction| {
            let entry = self.order.tree.iter(transaction, 0..self.len(), end).next();
            entry.transpose()?.as_deref().map_or(Ok(0.0), decode_score)
        };
        let score = outermost_score(Direction::Forward)?;
        if score != outermost_score(Direction::Reverse)? {
            return self.first_run_within(transaction, (lower, upper));
        }
        self.ranks_between(lower, upper, |member, is_after| {
            let mut bound = sort_key(score, member);
            // A member followed by a zero byte is the lowest byte string above the member.
            bound.extend(is_after.then_some(0_u8));
            self.order.count_below(transaction, &bound)
        })
    }

    /// Converts a pair of bounds to a range of ranks.
    ///
    /// `rank_at(value, inclusive)` must return the number of members below `value`, plus the
    /// members equal to `value` if `inclusive` is true.
    fn ranks_between<T>(
        &self,
        lower: Bound<T>,
        upper: Bound<T>,
        rank_at: impl Fn(T, bool) -> Result<u64>,
    ) -> Result<Range<u64>> {
        let start = match lower {
            Bound::Included(value) => rank_at(value, false)?,
            Bound::Excluded(value) => rank_at(value, true)?,
            Bound::Unbounded => 0,
        };
        let end = match upper {
            Bound::Included(value) => rank_at(value, true)?,
            Bound::Excluded(value) => rank_at(value, false)?,
            Bound::Unbounded => self.len(),
        };
        Ok(self.clamp(start..end))
    }

    /// Returns the ranks of the first run of consecutive members that are within `bounds`.
    fn first_run_within(
        &self,
        transaction: &ShardTransaction<'_>,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<Range<u64>> {
        let mut run = 0..0;
        for entry in self.iter(transaction, 0..self.len(), Direction::Forward) {
            if RangeBounds::<[u8]>::contains(&bounds, &entry?.member[..]) {
                run.end += 1;
            } else if run.start == run.end {
                run = run.end + 1..run.end + 1;
            } else {
                break;
            }
        }
        Ok(run)
    }

    /// Clamps `ranks` to the length of the set. An inverted range becomes empty.
    fn clamp(&self, ranks: Range<u64>) -> Range<u64> {
        let end = ranks.end.min(self.len());
        ranks.start.min(end)..end
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::collection::elements;
    use crate::collection::garbage::tests::{reclaim_all, reclaim_once};
    use crate::collection::store::memory::MemoryShard;
    use crate::collection::store::rows::Table;
    use crate::load::disk_space::DiskSpace;

    /// Runs `change` on the set at a fixed key, and stores the set.
    fn with_set<T>(
        shard: &mut MemoryShard,
        change: impl FnOnce(&mut SortedSet, &mut ShardTransaction<'_>) -> Result<T>,
    ) -> T {
        let key = Key::from("set");
        let output = shard.transact(|transaction| {
            let mut set = SortedSet::load_or_new(transaction, &key).unwrap();
            let output = change(&mut set, transaction).unwrap();
            set.store(transaction, &key).unwrap();
            let mut row_keys = transaction.writes().table(Table::Elements).keys();
            assert!(row_keys.all(|key| key.as_bytes().len() <= 30));
            output
        });
        output.unwrap()
    }

    /// Returns the number of rows, including tombstones, that `action` reads.
    fn rows_read(shard: &mut MemoryShard, action: impl FnOnce(&mut MemoryShard)) -> u64 {
        shard.rows_read.set(0);
        action(shard);
        shard.rows_read.get()
    }

    fn add(shard: &mut MemoryShard, member: &[u8], score: f64) {
        with_set(shard, |set, transaction| set.insert(transaction, member, score));
    }

    /// Reads the first member in `direction`, and removes it in a separate call.
    fn pop(shard: &mut MemoryShard, direction: Direction) -> Bytes {
        let first = with_set(shard, |set, transaction| {
            Ok(set.select_ranks(transaction, direction, 0..1)?.remove(0).member)
        });
        with_set(shard, |set, transaction| set.remove(transaction, &first));
        first
    }

    /// Generates members with long common prefixes, and with lengths near the size limits of an
    /// index entry.
    fn any_member() -> impl Strategy<Value = Vec<u8>> {
        let run = (select(&[0, b'a', b'a', b'a', 0xff][..]), select(&[1, 12, 35, 36, 48, 256][..]));
        proptest::collection::vec(run, 0..5).prop_map(|runs| {
            runs.into_iter().flat_map(|(byte, length)| vec![byte; length]).collect()
        })
    }

    fn any_score() -> impl Strategy<Value = f64> {
        select(&[f64::NEG_INFINITY, -1.5, -0.0, 0.0, 0.0, 0.0, 5e-324, 2.0, f64::INFINITY][..])
    }

    fn any_bound<S: Strategy<Value: Clone>>(value: S) -> impl Strategy<Value = Bound<S::Value>> {
        (0..5, value).prop_map(|(kind, value)| match kind {
            0 => Bound::Unbounded,
            1 | 2 => Bound::Included(value),
            _ => Bound::Excluded(value),
        })
    }

    #[derive(Clone, Debug)]
    enum Operation {
        Insert(Vec<u8>, f64),
        Remove(usize),
        RemoveRanks(u64, u64),
        ReadScores(Bound<f64>, Bound<f64>),
    }

    fn any_operation() -> impl Strategy<Value = Operation> {
        prop_oneof![
            12 => (any_member(), any_score()).prop_map(|(m, score)| Operation::Insert(m, score)),
            6 => (0..100_usize).prop_map(Operation::Remove),
            1 => (0..20_u64, 0..20_u64).prop_map(|(from, to)| Operation::RemoveRanks(from, to)),
            3 => (any_bound(any_score()), any_bound(any_score()))
                .prop_map(|(lower, upper)| Operation::ReadScores(lower, upper)),
        ]
    }

    fn in_order(model: &BTreeMap<Bytes, f64>) -> Vec<ScoredMember> {
        let entries = model.iter().map(|(m, &score)| ScoredMember { member: m.clone(), score });
        let mut entries: Vec<ScoredMember> = entries.collect();
        entries.sort_by(|left, right| left.score.partial_cmp(&right.score).unwrap());
        entries
    }

    fn assert_range_holds(
        set: &SortedSet,
        transaction: &ShardTransaction<'_>,
        ranks: Range<u64>,
        mut expected: Vec<ScoredMember>,
    ) -> Result<()> {
        assert_eq!(ranks.end - ranks.start, expected.len() as u64);
        for direction in [Direction::Forward, Direction::Reverse] {
            assert_eq!(set.select(transaction, ranks.clone(), direction, 0..u64::MAX)?, expected);
            let limited: Vec<_> = expected.iter().take(5).skip(2).cloned().collect();
            assert_eq!(set.select(transaction, ranks.clone(), direction, 2..5)?, limited);
            expected.reverse();
        }
        Ok(())
    }

    fn apply(
        set: &mut SortedSet,
        transaction: &mut ShardTransaction<'_>,
        model: &mut BTreeMap<Bytes, f64>,
        operation: Operation,
    ) -> Result<()> {
        let mut ordered = in_order(model);
        match operation {
            Operation::Insert(member, score) => {
                let previous = set.insert(transaction, &member, score)?;
                assert_eq!(previous, model.insert(member.into(), score));
            }
            Operation::Remove(_) if ordered.is_empty() => {}
            Operation::Remove(choice) => {
                let rank = choice % ordered.len();
                let ScoredMember { member, score } = &ordered[rank];
                assert_eq!(set.rank(transaction, member, *score)?, rank as u64);
                assert_eq!(set.remove(transaction, member)?, model.remove(member));
                assert_eq!(set.score(transaction, member)?, None);
            }
            Operation::RemoveRanks(from, to) => {
                let removed = ordered.into_iter().take(to as usize).skip(from as usize);
                let removed: Vec<ScoredMember> = removed.collect();
                assert_eq!(set.select_ranks(transaction, Direction::Forward, from..to)?, removed);
                assert_eq!(set.remove_ranks(transaction, from..to)?, removed.len() as u64);
                model.retain(|member, _| removed.iter().all(|entry| entry.member != member));
            }
            Operation::ReadScores(lower, upper) => {
                ordered.retain(|entry| (lower, upper).contains(&entry.score));
                let ranks = set.ranks_by_score(transaction, lower, upper)?;
                assert_range_holds(set, transaction, ranks, ordered)?;
            }
        }
        assert_eq!(set.len(), model.len() as u64);
        Ok(())
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn set_matches_a_model(operations in proptest::collection::vec(any_operation(), 0..250)) {
            let mut shard = MemoryShard::default();
            let mut model = BTreeMap::new();
            for operation in operations {
                with_set(&mut shard, |set, transaction| {
                    apply(set, transaction, &mut model, operation)
                });
            }
            with_set(&mut shard, |set, transaction| {
                assert_range_holds(set, transaction, 0..set.len(), in_order(&model))
            });
        }

        #[test]
        fn member_ranges_are_exact_and_removal_leaves_no_rows(
            members in proptest::collection::btree_set(any_member(), 0..60),
            bounds in proptest::collection::vec(
                (any_bound(any_member()), any_bound(any_member())),
                10,
            ),
        ) {
            let mut shard = MemoryShard::default();
            members.iter().rev().for_each(|member| add(&mut shard, member, 7.0));
            for bounds in bounds {
                let expected = members.iter().filter(|member| bounds.contains(*member));
                let expected =
                    expected.map(|m| ScoredMember { member: m.clone().into(), score: 7.0 });
                let lower = bounds.0.as_ref().map(Vec::as_slice);
                let upper = bounds.1.as_ref().map(Vec::as_slice);
                with_set(&mut shard, |set, transaction| {
                    let ranks = set.ranks_by_member(transaction, lower, upper)?;
                    assert_range_holds(set, transaction, ranks, expected.collect())
                });
            }
            for member in &members {
                prop_assert_eq!(&pop(&mut shard, Direction::Forward), member);
            }
            prop_assert_eq!(shard.row_count(Table::Elements), 0);
        }
    }

    #[test]
    fn queue_does_not_slow_down_with_tombstones() {
        for prefix_bytes in [0, 1000] {
            for direction in [Direction::Forward, Direction::Reverse] {
                // The scores are equal, so the members determine the order.
                let job = |number: u32| {
                    let position = if direction == Direction::Forward { number } else { !number };
                    [&vec![b'j'; prefix_bytes][..], &position.to_be_bytes()].concat()
                };
                let mut shard = MemoryShard::default();
                (0..200).for_each(|number| add(&mut shard, &job(number), 1.0));
                for number in 0..1000 {
                    let rows = rows_read(&mut shard, |shard| {
                        add(shard, &job(number + 200), 1.0);
                        assert_eq!(pop(shard, direction), job(number));
                    });
                    assert!(rows < 100, "job {number} read {rows} rows");
                }
            }
        }
    }

    #[test]
    fn old_member_does_not_slow_down_the_removal_of_newer_ones() {
        let mut shard = MemoryShard::default();
        add(&mut shard, b"old", 0.0);
        for time in 1..1000_u32 {
            let rows = rows_read(&mut shard, |shard| {
                add(shard, &time.to_be_bytes(), f64::from(time));
                with_set(shard, |set, transaction| set.remove(transaction, &time.to_be_bytes()));
            });
            assert!(rows < 10, "step {time} read {rows} rows");
        }
    }

    /// Returns a shard with a set that contains `member(n)` with score `n`, for `n` in `0..len`.
    fn shard_with_set(len: u32, member: impl Fn(u32) -> Vec<u8>) -> MemoryShard {
        let mut shard = MemoryShard::default();
        with_set(&mut shard, |set, transaction| {
            (0..len).try_for_each(|n| set.insert(transaction, &member(n), n.into()).map(drop))
        });
        shard
    }

    fn short_member(number: u32) -> Vec<u8> {
        number.to_be_bytes().to_vec()
    }

    fn large_member(number: u32) -> Vec<u8> {
        short_member(number).repeat(2500)
    }

    #[test]
    fn rank_queries_read_a_logarithmic_number_of_rows() {
        let mut shard = shard_with_set(20_000, short_member);
        for rank in [3_u32, 10_000, 19_996] {
            let rows = rows_read(&mut shard, |shard| {
                with_set(shard, |set, transaction| {
                    let found = set.rank(transaction, &short_member(rank), rank.into())?;
                    assert_eq!(found, u64::from(rank));
                    let at = set.select_ranks(transaction, Direction::Forward, found..found + 1)?;
                    assert_eq!(at[0].score, f64::from(rank));
                    let lower = Bound::Included(f64::from(rank));
                    let ranks = set.ranks_by_score(transaction, lower, Bound::Unbounded)?;
                    assert_eq!(ranks, found..20_000);
                    Ok(())
                });
            });
            assert!(rows < 20, "rank {rank} read {rows} rows");
        }
    }

    #[test]
    fn insertion_writes_a_large_member_once_and_none_of_its_neighbors() {
        let mut shard = shard_with_set(1000, large_member);
        shard.limits.max_write_bytes = large_member(0).len() + 6000;
        add(&mut shard, &large_member(1000), 500.5);
    }

    #[test]
    fn bulk_insertion_writes_each_node_once() {
        with_set(&mut MemoryShard::default(), |set, transaction| {
            for number in 0..20_000_u32 {
                let score = number.wrapping_mul(0x9e37_79b9).into();
                set.insert(transaction, &short_member(number), score)?;
            }
            set.flush(transaction)?;
            assert!(transaction.undo_bytes() < 20_000 * 200, "{}", transaction.undo_bytes());
            Ok(())
        });
    }

    #[test]
    fn removal_is_possible_on_a_full_disk() {
        // Removing a short member can put the entry of a long one into a branch.
        let member = |number: u32| short_member(number).repeat(1 + number as usize % 2 * 20);
        let mut shard = shard_with_set(1200, member);
        shard.disk_space = DiskSpace::DeletesOnly;
        for number in (0..600).chain((0..600).map(|step| 600 + step * 7 % 600)) {
            let removed =
                with_set(&mut shard, |set, transaction| set.remove(transaction, &member(number)));
            assert_eq!(removed, Some(number.into()));
        }
    }

    #[test]
    fn range_removal_of_any_size_is_small_and_possible_on_a_full_disk() {
        for (len, member) in [(3000, short_member as fn(u32) -> Vec<u8>), (300, large_member)] {
            let mut shard = shard_with_set(len, member);
            shard.limits.max_write_bytes = 15_000;
            shard.disk_space = DiskSpace::DeletesOnly;
            // The first range is exactly three leaves, so that no leaf shrinks.
            for ranks in [32..128, 1..u64::from(len) - 97] {
                with_set(&mut shard, |set, transaction| set.remove_ranks(transaction, ranks));
            }
            reclaim_all(&mut shard);
            assert_eq!(pop(&mut shard, Direction::Forward), member(0));
            assert_eq!(pop(&mut shard, Direction::Forward), member(len - 1));
            assert_eq!(shard.row_count(Table::Elements), 0);
        }
    }

    #[test]
    fn scattered_removals_do_not_rewrite_a_leaf_for_each_member() {
        let member = |number| short_member(number).repeat(12);
        let mut shard = shard_with_set(3200, member);
        shard.limits.max_write_bytes = 100 * 300;
        shard.disk_space = DiskSpace::DeletesOnly;
        with_set(&mut shard, |set, transaction| {
            (0..100).try_for_each(|leaf| set.remove(transaction, &member(leaf * 32)).map(drop))
        });
        let rank = with_set(&mut shard, |set, it| set.rank(it, &member(3199), 3199.0));
        assert_eq!(rank, 3099);
    }

    #[test]
    fn copy_omits_discarded_rows() {
        let mut shard = shard_with_set(1000, short_member);
        shard.limits.max_write_bytes = 10_000;
        with_set(&mut shard, |set, transaction| {
            set.remove_ranks(transaction, 0..998)?;
            let header = set.flush(transaction)?;
            let copy = SortedSet::from_header(elements::copy(transaction, &header)?)?;
            let expected = set.select_ranks(transaction, Direction::Forward, 0..2)?;
            assert_range_holds(&copy, transaction, 0..copy.len(), expected)
        });
    }

    /// Checks the reads that use the map or choose members at random.
    fn assert_members_match(shard: &mut MemoryShard, model: &BTreeMap<Bytes, f64>) {
        with_set(shard, |set, transaction| {
            let mut page = set.scan(transaction, 0, 20)?;
            let mut scanned = page.entries;
            while page.next_cursor != 0 {
                page = set.scan(transaction, page.next_cursor, 20)?;
                scanned.extend(page.entries);
            }
            scanned.sort_by(|left, right| left.member.cmp(&right.member));
            assert!(scanned.iter().map(|entry| &entry.member).eq(model.keys()));
            for pick in set.sample(transaction, 10, true)? {
                assert_eq!(model.get(&pick.member), Some(&pick.score));
            }
            Ok(())
        });
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(6))]

        #[test]
        fn stale_rows_are_invisible_and_members_that_return_survive_reclamation(
            rounds in proptest::collection::vec((1..500_u64, 65..400_u64, 0..7_u32), 4),
        ) {
            let member = |n: u32| [vec![0; n as usize % 2 * 60], short_member(n)].concat();
            let mut shard = shard_with_set(1000, member);
            let mut model: BTreeMap<Bytes, f64> =
                (0..1000).map(|n| (member(n).into(), n.into())).collect();
            for (start, count, offset) in rounds {
                with_set(&mut shard, |set, transaction| {
                    let removal = Operation::RemoveRanks(start, start + count);
                    apply(set, transaction, &mut model, removal)?;
                    for number in (offset..1000).step_by(7) {
                        let member = Bytes::from(member(number));
                        assert_eq!(set.score(transaction, &member)?, model.get(&member).copied());
                        if number % 3 == 0 {
                            assert_eq!(set.remove(transaction, &member)?, model.remove(&member));
                            continue;
                        }
                        let score = if number % 3 == 1 { number.into() } else { 300.0 };
                        let previous = set.insert(transaction, &member, score)?;
                        assert_eq!(previous, model.insert(member, score));
                    }
                    Ok(())
                });
                assert_members_match(&mut shard, &model);
                if offset % 2 == 0 {
                    reclaim_once(&mut shard);
                }
            }
            reclaim_all(&mut shard);
            assert_members_match(&mut shard, &model);
            with_set(&mut shard, |set, transaction| set.remove_ranks(transaction, 0..u64::MAX));
            reclaim_all(&mut shard);
            prop_assert_eq!(shard.row_count(Table::Elements), 0);
        }
    }

    #[test]
    fn scan_continues_after_most_members_are_removed() {
        let mut shard = shard_with_set(1000, short_member);
        let found = with_set(&mut shard, |set, transaction| {
            let first = set.page(transaction, 0, 500, usize::MAX)?;
            set.remove_ranks(transaction, 100..1000)?;
            let rest = set.page(transaction, first.next_cursor, 500, usize::MAX)?;
            Ok([first.entries, rest.entries].concat())
        });
        for member in (0..100).map(short_member) {
            assert_eq!(found.iter().filter(|entry| entry.member == member).count(), 1);
        }
    }
}
