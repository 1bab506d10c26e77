//! Property tests of siblings and records. They run random updates and merges, and compare the rows
//! with a model that records which additions each removal had seen.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use proptest::prelude::*;

use crate::types::{Expiry, MergeStrategy, RowData, Timestamp, Version};
use crate::version::content::CrdtContent;
use crate::version::delta::{Delta, DeltaOutcome};
use crate::version::dvv::splice::splice_row;
use crate::version::dvv::{Context, CrdtRow, excerpt_of};
use crate::version::fields::{FieldAction, FieldValue, decode_fields, encode_fields};
use crate::version::merging::{is_valid_record, merge_records, stays_dead_when_merged};
use crate::version::tests::{OTHER, PREFERRED, fields_at, operations, owner_at};
use crate::version::update::{AppliedUpdate, CrdtChange, OwnerState, RowUpdate, UpdateError};

const REPLICAS: usize = 3;
const ELEMENTS: [&str; 3] = ["x", "y", "z"];

/// A random step of a history.
#[derive(Clone, Copy, Debug)]
struct Step {
    action: Action,
    replica: usize,
    /// Selects an earlier state, to merge or as the client's context.
    earlier: usize,
    has_context: bool,
    ttl_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Increments a counter. In a siblings keyspace, this and the element operations are puts.
    Increment(i64),
    AddElement(usize),
    RemoveElement(usize),
    Delete,
    Merge,
    /// Synchronizes all replicas, and raises the floor.
    RaiseFloor,
}

/// A row and the updates that it has seen, each identified by its time.
#[derive(Clone, Default)]
struct State {
    row: CrdtRow,
    known: BTreeSet<u64>,
}

struct History {
    merge: MergeStrategy,
    replicas: [State; REPLICAS],
    /// Every state that a replica has had.
    states: Vec<State>,
    actions: BTreeMap<u64, Action>,
    /// The updates that each update has removed.
    removed: BTreeMap<u64, BTreeSet<u64>>,
    deltas: Vec<(Delta, CrdtRow)>,
    now_ms: u64,
    floor: Timestamp,
}

impl State {
    fn merge(&mut self, other: &State) {
        let merged = self.row.merged_with(&other.row);
        for input in [&self.row, &other.row] {
            assert!(merged == *input || version_of(&merged) > version_of(input));
        }
        self.row = merged;
        self.known.extend(&other.known);
    }
}

impl History {
    fn run(merge: MergeStrategy, steps: &[Step]) -> History {
        let mut history = History {
            merge,
            replicas: Default::default(),
            states: vec![State::default()],
            actions: BTreeMap::new(),
            removed: BTreeMap::new(),
            deltas: Vec::new(),
            now_ms: 0,
            floor: Timestamp(0),
        };
        for step in steps {
            history.now_ms += 1;
            let earlier = history.state(step.earlier).clone();
            match step.action {
                Action::Merge => history.replicas[step.replica].merge(&earlier),
                Action::RaiseFloor => history.raise_floor(),
                _ => history.update(*step, step.has_context.then_some(earlier)),
            }
            history.states.push(history.replicas[step.replica].clone());
        }
        history
    }

    fn state(&self, index: usize) -> &State {
        &self.states[index % self.states.len()]
    }

    fn raise_floor(&mut self) {
        let mut all = State::default();
        self.replicas.iter().for_each(|replica| all.merge(replica));
        self.replicas.iter_mut().for_each(|replica| replica.merge(&all));
        self.floor = Timestamp::from_wall_ms(self.now_ms);
    }

    fn update(&mut self, step: Step, read: Option<State>) {
        let is_record = self.merge == MergeStrategy::Record;
        let element = |index: usize| BTreeSet::from([Bytes::from(ELEMENTS[index])]);
        let mut update = match step.action {
            Action::Increment(by) if is_record => operations([("n", FieldAction::Increment(by))]),
            Action::AddElement(index) if is_record => {
                operations([("s", FieldAction::AddElements(element(index)))])
            }
            Action::RemoveElement(index) if is_record => {
                operations([("s", FieldAction::RemoveElements(element(index)))])
            }
            Action::Delete => RowUpdate::new(CrdtChange::Delete),
            _ => RowUpdate::new(CrdtChange::Put(self.now_ms.to_string().into())),
        };
        update.context = read.as_ref().map(|read| read.row.context());
        let ttl_ms = step.ttl_ms.filter(|_| update.change != CrdtChange::Delete);
        update.expiry = ttl_ms.map(|ttl_ms| Expiry(self.now_ms + ttl_ms));
        assert_eq!(RowUpdate::decode(update.encode()).as_ref(), Ok(&update));

        let replica = &mut self.replicas[step.replica];
        if is_record && let Some(read) = &read {
            // The owner of a record waits for the writes that the client has read.
            replica.merge(read);
        }
        let owner = owner_at(step.replica as u64, self.now_ms);
        let owner = OwnerState { merge: self.merge, floor: self.floor, ..owner };
        let mut in_place = replica.row.clone();
        let _compared_below = update.apply_to_row(&mut in_place, None, owner);
        let AppliedUpdate { record, is_empty, .. } =
            match update.apply(replica.row.to_record().as_ref(), owner) {
                Err(UpdateError::StaleContext) => return,
                applied => applied.expect("the update is valid"),
            };
        assert!(is_valid_record(self.merge, &record));
        let after = CrdtRow::from_record(&record).expect("the row decodes");
        assert_eq!(in_place, after, "the summaries of the entries are up to date");
        if is_record {
            if update.expiry.is_some() && !is_empty {
                assert_eq!(record.expires_at, update.expiry, "the TTL applies to all content");
            }
            let delta = Delta::between(&replica.row, &after).expect("one update");
            self.deltas.push((delta, after.clone()));
        }

        let mut seen = match read {
            Some(read) => read.known,
            None if is_record => replica.known.clone(),
            None => BTreeSet::new(),
        };
        replica.row = after;
        replica.known.extend(&seen);
        replica.known.insert(self.now_ms);
        let is_addition_of = |time: &u64, index: usize| match self.actions[time] {
            Action::AddElement(added) => added == index,
            _ => false,
        };
        match step.action {
            Action::Increment(_) if is_record => seen.clear(),
            Action::AddElement(index) if is_record => {
                // An addition replaces all copies of the element that its owner has.
                let earlier = replica.known.range(..self.now_ms).copied();
                seen = earlier.filter(|time| is_addition_of(time, index)).collect();
            }
            Action::RemoveElement(index) if is_record => {
                seen.retain(|time| is_addition_of(time, index));
            }
            _ => {}
        }
        self.actions.insert(self.now_ms, step.action);
        self.removed.insert(self.now_ms, seen);
    }

    /// Returns the updates that `state` has seen, except those that it has seen removed.
    fn surviving(&self, state: &State) -> Vec<(u64, Action)> {
        let removed: BTreeSet<u64> =
            state.known.iter().flat_map(|time| &self.removed[time]).copied().collect();
        state.known.difference(&removed).map(|time| (*time, self.actions[time])).collect()
    }
}

fn version_of(row: &CrdtRow) -> Option<Version> {
    row.to_record().map(|record| record.version)
}

fn encoding_of(row: &CrdtRow) -> Bytes {
    row.to_record().and_then(|record| record.value).expect("the row was written")
}

fn arbitrary_steps(has_ttls: bool) -> impl Strategy<Value = Vec<Step>> {
    let action = prop_oneof![
        4 => (-9_i64..100).prop_map(Action::Increment),
        2 => (0..ELEMENTS.len()).prop_map(Action::AddElement),
        1 => (0..ELEMENTS.len()).prop_map(Action::RemoveElement),
        2 => Just(Action::Delete),
        5 => Just(Action::Merge),
        1 => Just(Action::RaiseFloor),
    ];
    let ttl_ms = prop::option::weighted(0.3, 1_u64..12);
    let step = (action, 0..REPLICAS, any::<usize>(), any::<bool>(), ttl_ms);
    let step = step.prop_map(move |(action, replica, earlier, has_context, ttl_ms)| Step {
        action,
        replica,
        earlier,
        has_context,
        ttl_ms: ttl_ms.filter(|_| has_ttls),
    });
    prop::collection::vec(step, 0..40)
}

fn arbitrary_merge_strategy() -> impl Strategy<Value = MergeStrategy> {
    prop_oneof![Just(MergeStrategy::Siblings), Just(MergeStrategy::Record)]
}

/// Listings skip only such rows, so the usual deleted and expired keys must be among them.
#[test]
fn deleted_keys_and_keys_written_with_a_ttl_stay_dead() {
    let step = |action, ttl_ms| Step { action, replica: 0, earlier: 0, has_context: false, ttl_ms };
    let increment = Action::Increment(1);
    let cases = [
        (MergeStrategy::Siblings, vec![step(increment, Some(5)), step(increment, Some(5))]),
        (MergeStrategy::Record, vec![step(increment, Some(5)), step(increment, None)]),
        (MergeStrategy::Record, vec![step(increment, None), step(Action::Delete, None)]),
    ];
    for (merge, steps) in cases {
        let record = History::run(merge, &steps).replicas[0].row.to_record().expect("a row");
        assert!(stays_dead_when_merged(merge, &record, 10), "{steps:?}");
        assert!(!stays_dead_when_merged(merge, &record, 1), "{steps:?}");
    }
}

#[test]
fn splice_copies_the_unchanged_entries() {
    let set = |row: &CrdtRow, name, value: &'static str, now_ms| {
        let update = operations([(name, FieldAction::Set(value.into()))]);
        row.with_change(MergeStrategy::Record, owner_at(1, now_ms).dot, update.change, None)
    };
    let before = set(&set(&CrdtRow::default(), "a", "1", 1), "z", "2", 2);
    let after = set(&before, "m", "3", 3);
    let changed = Vec::from_iter(before.entries.symmetric_difference(&after.entries));
    let with_other_last_value = |row: &CrdtRow| {
        let mut bytes = encoding_of(row).to_vec();
        *bytes.last_mut().expect("a value") = b'!';
        Bytes::from(bytes)
    };
    let spliced = splice_row(&after, &with_other_last_value(&before), &changed);
    assert_eq!(spliced, Some(with_other_last_value(&after)));
}

proptest! {
    #[test]
    fn spliced_row_equals_its_full_encoding(
        merge in arbitrary_merge_strategy(),
        steps in arbitrary_steps(true),
    ) {
        let history = History::run(merge, &steps);
        let rows = history.states.iter().map(|state| &state.row);
        let rows = rows.filter(|row| !row.clock.0.is_empty());
        let rows = Vec::from_iter(rows.map(|row| (row, encoding_of(row))));
        for (before, previous) in &rows {
            for (after, encoding) in &rows {
                let changed = Vec::from_iter(before.entries.symmetric_difference(&after.entries));
                let has_same_writers = before.clock.0.keys().eq(after.clock.0.keys());
                let expected = has_same_writers.then(|| encoding.clone());
                prop_assert_eq!(splice_row(after, previous, &changed), expected);
            }
        }
    }

    #[test]
    fn merge_is_a_semilattice(
        merge in arbitrary_merge_strategy(),
        steps in arbitrary_steps(true),
        picks in any::<[usize; 3]>(),
    ) {
        let history = History::run(merge, &steps);
        let [a, b, c] = picks.map(|index| &history.state(index).row);
        prop_assert_eq!(a.merged_with(b), b.merged_with(a));
        let left = a.merged_with(b).merged_with(c);
        prop_assert!(left.has_same_content(&a.merged_with(&b.merged_with(c))));
        prop_assert_eq!(&a.merged_with(a), a);
        prop_assert_eq!(a.merged_with(b).merged_with(a), a.merged_with(b));
        prop_assert_eq!(version_of(a) == version_of(b), a == b);
    }

    #[test]
    fn excerpt_reads_like_its_row(steps in arbitrary_steps(true)) {
        let history = History::run(MergeStrategy::Record, &steps);
        for state in &history.states {
            let Some(record) = state.row.to_record() else { continue };
            for names in [&["a"][..], &["n"], &["s"], &["a", "o", "s", "z"]] {
                let names = names.iter().copied().map(Bytes::from).collect();
                let excerpt = excerpt_of(&record, &names).expect("the row is valid");
                prop_assert_eq!(excerpt_of(&excerpt, &names), Ok(excerpt.clone()));
                let is_valid = is_valid_record(MergeStrategy::Record, &excerpt);
                prop_assert_eq!(is_valid, excerpt == record);
                let excerpt = CrdtRow::from_record(&excerpt).expect("an excerpt decodes");
                prop_assert_eq!(excerpt.context_for(&names), state.row.context_for(&names));
                for now_ms in (0..history.now_ms + 12).step_by(3) {
                    let read = |row| CrdtContent::from_selected_fields(row, &names, now_ms);
                    prop_assert_eq!(read(&excerpt), read(&state.row));
                }
            }
        }
    }

    #[test]
    fn delta_equals_merge_of_its_row(steps in arbitrary_steps(true)) {
        let history = History::run(MergeStrategy::Record, &steps);
        for (delta, after) in &history.deltas {
            prop_assert_eq!(Delta::decode(delta.encode()), Ok(delta.clone()));
            for state in &history.states {
                let mut row = state.row.clone();
                match delta.apply(&mut row) {
                    DeltaOutcome::Applied => assert_eq!(row, state.row.merged_with(after)),
                    DeltaOutcome::Duplicate => {
                        assert!(state.row.merged_with(after).has_same_content(&state.row));
                    }
                    DeltaOutcome::Gap => assert!(!after.context().is_seen_by(&state.row)),
                }
            }
        }
    }

    #[test]
    fn records_contain_what_no_removal_had_seen(steps in arbitrary_steps(false)) {
        let history = History::run(MergeStrategy::Record, &steps);
        for state in &history.states {
            let mut total: Option<i64> = None;
            let mut elements = BTreeSet::new();
            for (_, action) in history.surviving(state) {
                if let Action::Increment(by) = action {
                    total = Some(total.unwrap_or(0) + by);
                } else if let Action::AddElement(index) = action {
                    elements.insert(Bytes::from(ELEMENTS[index]));
                }
            }
            let fields = fields_at(&state.row, history.now_ms);
            let field = |name: &'static str| fields.get(&Bytes::from(name)).cloned();
            prop_assert_eq!(field("n"), total.map(FieldValue::Counter));
            let set = (!elements.is_empty()).then_some(FieldValue::Set(elements));
            prop_assert_eq!(field("s"), set);
        }
    }

    #[test]
    fn siblings_are_the_puts_that_no_write_had_seen(steps in arbitrary_steps(false)) {
        let history = History::run(MergeStrategy::Siblings, &steps);
        for state in &history.states {
            let mut puts = history.surviving(state);
            puts.retain(|(_, action)| !matches!(action, Action::Delete));
            let expected: Vec<Bytes> = puts.iter().map(|put| put.0.to_string().into()).collect();
            let content = CrdtContent::from_row(&state.row, history.merge, history.now_ms);
            prop_assert_eq!(content.siblings, expected);
        }
    }

    #[test]
    fn key_is_readable_until_its_record_expires(
        merge in arbitrary_merge_strategy(),
        steps in arbitrary_steps(true),
        now_ms in 0_u64..60,
    ) {
        for state in History::run(merge, &steps).states {
            let is_expired = state.row.to_record().is_none_or(|record| record.is_expired(now_ms));
            let content = CrdtContent::from_row(&state.row, merge, now_ms);
            prop_assert_eq!(content.value.is_some(), !is_expired && !state.row.is_empty());
        }
    }

    #[test]
    fn rows_that_stay_dead_never_merge_into_a_live_one(
        merge in arbitrary_merge_strategy(),
        steps in arbitrary_steps(true),
        now_ms in 0_u64..60,
    ) {
        let mut rows: Vec<_> = History::run(merge, &steps).states.into_iter().map(|it| it.row).collect();
        rows.retain(|row| row.to_record().is_some_and(|it| stays_dead_when_merged(merge, &it, now_ms)));
        for first in &rows {
            let mut all = first.clone();
            for other in &rows {
                all = all.merged_with(other);
                for merged in [&all, &first.merged_with(other)] {
                    prop_assert_eq!(CrdtContent::from_row(merged, merge, now_ms).value, None);
                }
            }
        }
    }

    #[test]
    fn rewritten_row_keeps_its_content_and_supersedes_the_other_source(
        merge in arbitrary_merge_strategy(),
        steps in arbitrary_steps(true),
        now_ms in 0_u64..60,
    ) {
        let content = |record: Option<&RowData>| {
            let row = record.map(|it| CrdtRow::from_record(it).expect("the row decodes"));
            CrdtContent::from_row(&row.unwrap_or_default(), merge, now_ms)
        };
        let mut other: Option<RowData> = None;
        for record in History::run(merge, &steps).states.iter().filter_map(|it| it.row.to_record()) {
            let preferred = PREFERRED.rewrite(merge, record.clone()).expect("the row is valid");
            prop_assert_eq!(content(preferred.as_ref()), content(Some(&record)));
            let Some(preferred) = preferred else { continue };
            prop_assert!(is_valid_record(merge, &preferred));
            prop_assert_eq!(preferred.version.timestamp, PREFERRED.at);
            prop_assert_eq!(preferred.expires_at, record.expires_at);
            if let Some(other) = other {
                prop_assert_eq!(&merge_records(merge, other.clone(), preferred.clone()), &preferred);
                prop_assert_eq!(&merge_records(merge, preferred.clone(), other), &preferred);
            }
            other = OTHER.rewrite(merge, record).expect("the row is valid");
        }
    }

    /// Changes one byte of valid encodings and truncates them, and passes them to every decoder.
    #[test]
    fn decoding_never_panics_and_rows_are_canonical(
        steps in arbitrary_steps(true),
        position in any::<usize>(),
        byte in prop_oneof![0_u8..6, any::<u8>()],
    ) {
        let history = History::run(MergeStrategy::Record, &steps);
        let Some((delta, row)) = history.deltas.last() else { return Ok(()) };
        let encodings = [
            encoding_of(row),
            row.context().encode(),
            delta.encode(),
            encode_fields(&fields_at(row, 0)),
            operations([("n", FieldAction::Increment(1))]).encode(),
        ];
        for encoding in encodings.into_iter().filter(|encoding| !encoding.is_empty()) {
            let position = position % encoding.len();
            let mut changed = encoding.to_vec();
            changed[position] = byte;
            for bytes in [Bytes::from(changed), encoding.slice(..position)] {
                let _ = Context::decode(bytes.clone());
                let _ = Delta::decode(bytes.clone());
                let _ = RowUpdate::decode(bytes.clone());
                let _ = decode_fields(bytes.clone());
                let record = RowData::new(Version::NONE, Some(bytes));
                let decoded = CrdtRow::from_record(&record).ok();
                if let Some(encoded) = decoded.and_then(|row| row.to_record()) {
                    prop_assert_eq!(&encoded.value, &record.value);
                }
            }
        }
    }
}
