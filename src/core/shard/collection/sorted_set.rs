//! A set of members that are ordered by a score, and by their bytes if the scores are equal.
//!
//! Each member is stored twice. A [`Map`] finds the score of a member, and an ordered index holds
//! the score followed by the member, in an encoding whose byte order is the order of the set.
//!
//! Adding, removing and looking up a member cost a constant number of rows, and reading a range of
//! scores costs the rows in it. The index stores no ranks, because every write would have to update
//! them. Rank queries count members from the nearer end of the set instead.

use std::ops::{Bound, Range, RangeBounds};

use bytes::{Buf, Bytes};

use crate::listing::{Direction, KeyRange};
use crate::shard::collection::header::{CollectionError, CollectionHeader, CollectionType};
use crate::shard::collection::map::{Map, MapEntry};
use crate::shard::collection::ordered_index::OrderedIndex;
use crate::shard::collection::reader::ReadBudget;
use crate::shard::procedure::transaction::ShardTransaction;
use crate::types::Key;

const SIGN_BIT: u64 = 1 << 63;

const MALFORMED_SCORE: CollectionError = CollectionError::Corrupt("malformed score");

/// Maps a score to an integer with the same order. Negative zero is treated as zero.
fn encode_score(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    if bits & SIGN_BIT == 0 { bits | SIGN_BIT } else { !bits }
}

/// Decodes the score at the start of `bytes`, and advances past it.
fn decode_score(bytes: &mut Bytes) -> Result<f64, CollectionError> {
    let encoded = bytes.try_get_u64().map_err(|_| MALFORMED_SCORE)?;
    Ok(f64::from_bits(if encoded & SIGN_BIT == 0 { !encoded } else { encoded ^ SIGN_BIT }))
}

/// Returns the index entry of a member.
fn index_entry(encoded_score: u64, member: &[u8]) -> Vec<u8> {
    [&encoded_score.to_be_bytes(), member].concat()
}

/// A member and its score.
#[derive(Clone, Debug, PartialEq)]
pub struct ScoredMember {
    /// The member.
    pub member: Bytes,
    /// The score, which is never NaN.
    pub score: f64,
}

impl ScoredMember {
    /// Converts an entry of a set's [member map](SortedSet::members).
    ///
    /// # Errors
    /// Fails if the entry's value is not a score.
    pub fn from_map_entry(mut entry: MapEntry) -> Result<ScoredMember, CollectionError> {
        Ok(ScoredMember { score: decode_score(&mut entry.value)?, member: entry.member })
    }

    fn from_index_entry(mut entry: Bytes) -> Result<ScoredMember, CollectionError> {
        let score = decode_score(&mut entry)?;
        Ok(ScoredMember { member: entry, score })
    }
}

/// A contiguous part of the order of a sorted set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberRange(KeyRange);

impl MemberRange {
    /// Returns the range of all members.
    pub fn all() -> MemberRange {
        MemberRange(KeyRange::default())
    }

    /// Returns a range without members.
    pub fn empty() -> MemberRange {
        MemberRange(KeyRange { start: Key::default(), end: Some(Key::default()) })
    }

    /// Returns the range of the members whose scores are between `lower` and `upper`.
    pub fn by_score(lower: Bound<f64>, upper: Bound<f64>) -> MemberRange {
        let before = |score| Key::new(&encode_score(score).to_be_bytes());
        let after = |score| Key::new(&encode_score(score).saturating_add(1).to_be_bytes());
        let start = match lower {
            Bound::Included(score) => before(score),
            Bound::Excluded(score) => after(score),
            Bound::Unbounded => Key::default(),
        };
        let end = match upper {
            Bound::Included(score) => Some(after(score)),
            Bound::Excluded(score) => Some(before(score)),
            Bound::Unbounded => None,
        };
        MemberRange(KeyRange { start, end })
    }
}

/// A sorted set. Changes take effect when it is [stored](Self::store).
#[derive(Clone)]
pub struct SortedSet {
    members: Map,
    order: OrderedIndex,
}

impl SortedSet {
    /// Creates an empty set.
    pub fn new(transaction: &mut ShardTransaction<'_>) -> SortedSet {
        let members = Map::new(transaction, CollectionType::SortedSet);
        SortedSet { order: OrderedIndex::new(members.id()), members }
    }

    /// Opens the set that a header describes.
    ///
    /// # Errors
    /// Fails if the header is of another type, or is malformed.
    pub fn from_header(header: CollectionHeader) -> Result<SortedSet, CollectionError> {
        if header.collection_type != CollectionType::SortedSet {
            return Err(CollectionError::WrongType);
        }
        SortedSet::from_map(Map::from_header(header)?)
    }

    fn from_map(members: Map) -> Result<SortedSet, CollectionError> {
        let order = if members.is_empty() {
            OrderedIndex::new(members.id())
        } else {
            OrderedIndex::decode(members.id(), &mut members.owner_state.clone())
                .ok_or(CollectionError::Corrupt("malformed sorted set header"))?
        };
        Ok(SortedSet { members, order })
    }

    /// Opens the set at `key`, or returns `None` if the key has no value.
    ///
    /// # Errors
    /// Fails if the key cannot be read, or holds another type.
    pub fn load(
        transaction: &ShardTransaction<'_>,
        key: &Key,
    ) -> Result<Option<SortedSet>, CollectionError> {
        Map::load(transaction, key, CollectionType::SortedSet)?.map(Self::from_map).transpose()
    }

    /// Opens the set at `key`, or creates an empty one. Requires only the write permission.
    ///
    /// # Errors
    /// Fails if the key cannot be written, or holds another type.
    pub fn load_or_new(
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<SortedSet, CollectionError> {
        SortedSet::from_map(Map::load_or_new(transaction, key, CollectionType::SortedSet)?)
    }

    /// Returns the header that describes the set in its current state.
    pub fn to_header(&self) -> CollectionHeader {
        let mut state = Vec::new();
        self.order.encode(&mut state);
        let mut members = self.members.clone();
        members.owner_state = state.into();
        members.to_header()
    }

    /// Writes the header to `key`, or deletes the key if the set is empty.
    ///
    /// # Errors
    /// Fails if the key cannot be written.
    pub fn store(
        &self,
        transaction: &mut ShardTransaction<'_>,
        key: &Key,
    ) -> Result<(), CollectionError> {
        Ok(self.to_header().store(transaction, key)?)
    }

    /// Returns the number of members.
    pub fn len(&self) -> u64 {
        self.members.len()
    }

    /// Returns whether the set has no members.
    pub fn is_empty(&self) -> bool {
        self.members.is_empty()
    }

    /// Returns the map from members to scores, for cursor scans and random samples. Convert its
    /// entries with [`ScoredMember::from_map_entry`].
    pub fn members(&self) -> &Map {
        &self.members
    }

    /// Returns the score of a member.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn score(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
    ) -> Result<Option<f64>, CollectionError> {
        self.members.get(transaction, member)?.as_mut().map(decode_score).transpose()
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
    ) -> Result<Option<f64>, CollectionError> {
        if score.is_nan() {
            return Err(CollectionError::Corrupt("a score is not a number"));
        }
        let encoded = encode_score(score);
        let mut previous = self.members.insert(transaction, member, &encoded.to_be_bytes())?;
        let previous = previous.as_mut().map(decode_score).transpose()?;
        if previous != Some(score) {
            if let Some(previous) = previous {
                self.order.remove(transaction, &index_entry(encode_score(previous), member))?;
            }
            self.order.insert(transaction, &index_entry(encoded, member))?;
        }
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
    ) -> Result<Option<f64>, CollectionError> {
        let Some(mut value) = self.members.remove(transaction, member)? else { return Ok(None) };
        let score = decode_score(&mut value)?;
        self.order.remove(transaction, &index_entry(encode_score(score), member))?;
        Ok(Some(score))
    }

    /// Removes the members in a range, and returns their number.
    ///
    /// # Errors
    /// Fails if a limit is exceeded.
    pub fn remove_range(
        &mut self,
        transaction: &mut ShardTransaction<'_>,
        range: &MemberRange,
    ) -> Result<u64, CollectionError> {
        let count = self.count(transaction, range)?;
        if count > 2 * self.len().saturating_sub(count) {
            // Copying the few remaining members to a new set writes less than deleting the others.
            // The rows of the old set are reclaimed in the background.
            let mut remaining = Vec::new();
            let mut budget = ReadBudget::new(transaction);
            for entry in self.iter_outside(transaction, range) {
                let entry = entry?;
                budget.charge(entry.member.len())?;
                remaining.push(entry);
            }
            let mut header = SortedSet::new(transaction).to_header();
            header.expires_at = self.members.to_header().expires_at;
            *self = SortedSet::from_header(header)?;
            for entry in remaining {
                self.insert(transaction, &entry.member, entry.score)?;
            }
        } else {
            for entry in self.select(transaction, range, Direction::Forward, 0..count)? {
                self.remove(transaction, &entry.member)?;
            }
        }
        Ok(count)
    }

    /// Iterates over the members in a range. `expected` is the number of members that the caller
    /// expects to take, and only determines how far the iterator reads ahead.
    pub fn iter<'t, 'r>(
        &self,
        transaction: &'t ShardTransaction<'r>,
        range: &MemberRange,
        direction: Direction,
        expected: u64,
    ) -> impl Iterator<Item = Result<ScoredMember, CollectionError>> + use<'t, 'r> {
        let expected = usize::try_from(expected).unwrap_or(usize::MAX);
        let entries = self.order.iter(transaction, range.0.clone(), direction, expected);
        entries.map(|entry| ScoredMember::from_index_entry(entry?))
    }

    /// Iterates over the members below a range that is not empty, and then over those above it.
    fn iter_outside<'t, 'r>(
        &self,
        transaction: &'t ShardTransaction<'r>,
        range: &MemberRange,
    ) -> impl Iterator<Item = Result<ScoredMember, CollectionError>> + use<'t, 'r> {
        let KeyRange { start, end } = range.0.clone();
        let below = MemberRange(KeyRange { start: Key::default(), end: Some(start) });
        let above =
            end.map_or_else(MemberRange::empty, |start| MemberRange(KeyRange { start, end: None }));
        let below = self.iter(transaction, &below, Direction::Forward, 1);
        below.chain(self.iter(transaction, &above, Direction::Forward, 1))
    }

    /// Returns the members at `positions` within a range, counted in `direction`.
    ///
    /// # Errors
    /// Fails if the result exceeds the size limit of a reply.
    pub fn select(
        &self,
        transaction: &ShardTransaction<'_>,
        range: &MemberRange,
        direction: Direction,
        positions: Range<u64>,
    ) -> Result<Vec<ScoredMember>, CollectionError> {
        let mut selected = Vec::new();
        let end = positions.end.min(self.len());
        if positions.start >= end {
            return Ok(selected);
        }
        let mut budget = ReadBudget::new(transaction);
        for (position, entry) in (0..end).zip(self.iter(transaction, range, direction, end)) {
            let entry = entry?;
            if position >= positions.start {
                budget.charge(entry.member.len())?;
                selected.push(entry);
            }
        }
        Ok(selected)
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
    ) -> Result<Vec<ScoredMember>, CollectionError> {
        let len = self.len();
        let from_other_end = len.saturating_sub(ranks.end)..len.saturating_sub(ranks.start);
        if ranks.start <= from_other_end.start {
            return self.select(transaction, &MemberRange::all(), direction, ranks);
        }
        let opposite = match direction {
            Direction::Forward => Direction::Reverse,
            Direction::Reverse => Direction::Forward,
        };
        let mut selected =
            self.select(transaction, &MemberRange::all(), opposite, from_other_end)?;
        selected.reverse();
        Ok(selected)
    }

    /// Returns the range of the members with the given ranks, counted from the lowest score.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn range_of_ranks(
        &self,
        transaction: &ShardTransaction<'_>,
        ranks: Range<u64>,
    ) -> Result<MemberRange, CollectionError> {
        if ranks.is_empty() {
            return Ok(MemberRange::empty());
        }
        let entry_at = |rank: u64| -> Result<Option<Key>, CollectionError> {
            let ranks = rank..rank.saturating_add(1);
            let found = self.select_ranks(transaction, Direction::Forward, ranks)?.pop();
            Ok(found.map(|found| Key::new(&index_entry(encode_score(found.score), &found.member))))
        };
        let Some(start) = entry_at(ranks.start)? else { return Ok(MemberRange::empty()) };
        Ok(MemberRange(KeyRange { start, end: entry_at(ranks.end)? }))
    }

    /// Returns the range of the members between `lower` and `upper` in byte order.
    ///
    /// Such a range is contiguous only if all scores are equal. Otherwise, the set is searched from
    /// the start, and the result is the first run of members that are within the bounds.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn range_of_members(
        &self,
        transaction: &ShardTransaction<'_>,
        lower: Bound<&[u8]>,
        upper: Bound<&[u8]>,
    ) -> Result<MemberRange, CollectionError> {
        let outermost_score = |end: Direction| {
            let outermost = self.iter(transaction, &MemberRange::all(), end, 1).next();
            Ok::<_, CollectionError>(outermost.transpose()?.map_or(0.0, |member| member.score))
        };
        let score = outermost_score(Direction::Forward)?;
        if score != outermost_score(Direction::Reverse)? {
            return self.first_run_within(transaction, (lower, upper));
        }
        // A member followed by a zero byte is the lowest byte string above the member.
        let boundary = |member: &[u8], suffix: &[u8]| {
            Key::new(&[&encode_score(score).to_be_bytes(), member, suffix].concat())
        };
        let start = match lower {
            Bound::Included(member) => boundary(member, &[]),
            Bound::Excluded(member) => boundary(member, &[0]),
            Bound::Unbounded => Key::default(),
        };
        let end = match upper {
            Bound::Included(member) => Some(boundary(member, &[0])),
            Bound::Excluded(member) => Some(boundary(member, &[])),
            Bound::Unbounded => None,
        };
        Ok(MemberRange(KeyRange { start, end }))
    }

    /// Returns the first run of consecutive members that are within `bounds`.
    fn first_run_within(
        &self,
        transaction: &ShardTransaction<'_>,
        bounds: (Bound<&[u8]>, Bound<&[u8]>),
    ) -> Result<MemberRange, CollectionError> {
        if bounds == (Bound::Unbounded, Bound::Unbounded) {
            return Ok(MemberRange::all());
        }
        let mut start = None;
        let mut end = None;
        for scored in self.iter(transaction, &MemberRange::all(), Direction::Forward, 1) {
            let ScoredMember { member, score } = scored?;
            let entry = || Key::new(&index_entry(encode_score(score), &member));
            if RangeBounds::<[u8]>::contains(&bounds, &member[..]) {
                start.get_or_insert_with(entry);
            } else if start.is_some() {
                end = Some(entry());
                break;
            }
        }
        let Some(start) = start else { return Ok(MemberRange::empty()) };
        Ok(MemberRange(KeyRange { start, end }))
    }

    /// Returns the number of members in a range.
    ///
    /// The members inside and outside the range are counted alternately until one side ends, so the
    /// cost is proportional to the smaller side.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn count(
        &self,
        transaction: &ShardTransaction<'_>,
        range: &MemberRange,
    ) -> Result<u64, CollectionError> {
        let mut inside = self.iter(transaction, range, Direction::Forward, 1);
        let mut outside = self.iter_outside(transaction, range);
        let mut count = 0;
        while inside.next().transpose()?.is_some() {
            if outside.next().transpose()?.is_none() {
                return Ok(self.len().saturating_sub(count));
            }
            count += 1;
        }
        Ok(count)
    }

    /// Returns the number of members that are ordered before `member` with `score`.
    ///
    /// # Errors
    /// Fails if a row cannot be read.
    pub fn rank(
        &self,
        transaction: &ShardTransaction<'_>,
        member: &[u8],
        score: f64,
    ) -> Result<u64, CollectionError> {
        let end = Some(Key::new(&index_entry(encode_score(score), member)));
        self.count(transaction, &MemberRange(KeyRange { start: Key::default(), end }))
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::prelude::*;
    use proptest::sample::select;

    use super::*;
    use crate::shard::procedure::memory::MemoryShard;
    use crate::shard::procedure::rows::Table;

    /// Runs `change` on the set at a fixed key, and stores the set.
    fn with_set<T>(
        shard: &mut MemoryShard,
        change: impl FnOnce(&mut SortedSet, &mut ShardTransaction<'_>) -> Result<T, CollectionError>,
    ) -> T {
        let key = Key::from("set");
        let output = shard.transact(|transaction| {
            let mut set = SortedSet::load_or_new(transaction, &key).unwrap();
            let output = change(&mut set, transaction).unwrap();
            set.store(transaction, &key).unwrap();
            let mut row_keys = transaction.writes().table(Table::Elements).keys();
            assert!(row_keys.all(|key| key.as_bytes().len() <= 160));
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

    /// Generates members that share long prefixes, and that end on and around label boundaries.
    fn any_member() -> impl Strategy<Value = Vec<u8>> {
        let run = (select(&[0, b'a', b'a', b'a', 0xff][..]), select(&[1, 119, 120, 128, 256][..]));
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
        range: &MemberRange,
        mut expected: Vec<ScoredMember>,
    ) -> Result<(), CollectionError> {
        assert_eq!(set.count(transaction, range)?, expected.len() as u64);
        assert_eq!(set.select(transaction, range, Direction::Forward, 0..u64::MAX)?, expected);
        expected.reverse();
        assert_eq!(set.select(transaction, range, Direction::Reverse, 0..u64::MAX)?, expected);
        Ok(())
    }

    fn apply(
        set: &mut SortedSet,
        transaction: &mut ShardTransaction<'_>,
        model: &mut BTreeMap<Bytes, f64>,
        operation: Operation,
    ) -> Result<(), CollectionError> {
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
                let range = set.range_of_ranks(transaction, from..to)?;
                assert_eq!(set.remove_range(transaction, &range)?, removed.len() as u64);
                model.retain(|member, _| removed.iter().all(|entry| entry.member != member));
            }
            Operation::ReadScores(lower, upper) => {
                ordered.retain(|entry| (lower, upper).contains(&entry.score));
                let range = MemberRange::by_score(lower, upper);
                assert_range_holds(set, transaction, &range, ordered)?;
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
                assert_range_holds(set, transaction, &MemberRange::all(), in_order(&model))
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
                    let range = set.range_of_members(transaction, lower, upper)?;
                    assert_range_holds(set, transaction, &range, expected.collect())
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

    #[test]
    fn rank_queries_read_from_the_nearer_end() {
        let mut shard = MemoryShard::default();
        (0..2000_u32).for_each(|score| add(&mut shard, &score.to_be_bytes(), f64::from(score)));
        for rank in [3_u32, 1996] {
            let rows = rows_read(&mut shard, |shard| {
                with_set(shard, |set, transaction| {
                    let found = set.rank(transaction, &rank.to_be_bytes(), f64::from(rank))?;
                    assert_eq!(found, u64::from(rank));
                    let at = set.select_ranks(transaction, Direction::Forward, found..found + 1)?;
                    assert_eq!(at[0].score, f64::from(rank));
                    assert_eq!(set.count(transaction, &MemberRange::all())?, 2000);
                    Ok(())
                });
            });
            assert!(rows < 30, "rank {rank} read {rows} rows");
        }
    }

    #[test]
    fn removing_most_members_writes_only_the_remaining_ones() {
        let mut shard = MemoryShard::default();
        (0..2000_u32).for_each(|score| add(&mut shard, &score.to_be_bytes(), f64::from(score)));
        shard.limits.max_write_bytes = 10_000;
        let range = MemberRange::by_score(Bound::Unbounded, Bound::Excluded(1995.0));
        let removed =
            with_set(&mut shard, |set, transaction| set.remove_range(transaction, &range));
        assert_eq!(removed, 1995);
        assert_eq!(pop(&mut shard, Direction::Forward), &1995_u32.to_be_bytes()[..]);
    }
}
