//! Directed tests of the rules for siblings and records, and of the bugs that are planted in them.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::planted::PlantedBug;
use crate::types::{
    Expiry, Incarnation, Key, KeyspaceId, MergeStrategy, RowData, Timestamp, Version,
};
use crate::version::content::{ContentKind, CrdtContent};
use crate::version::delta::Delta;
use crate::version::dvv::{
    Context, CrdtDecodeError, CrdtRow, Entry, MAX_RECORD_BYTES, MAX_RECORD_ITEMS, MAX_SIBLINGS,
    MAX_SIBLINGS_BYTES, NEVER, Payload, excerpt_of,
};
use crate::version::fields::{FieldAction, FieldOperation, FieldValue, Fields, decode_fields};
use crate::version::merging::{apply_backup_row, is_valid_record, merge_incoming, merge_records};
use crate::version::restamp::{InvalidRow, Stamp};
use crate::version::update::{
    AppliedUpdate, CrdtChange, MAX_UNVERIFIED_WRITERS, OwnerState, RowUpdate, TypeMismatch,
    UpdateError,
};

const RECORD: MergeStrategy = MergeStrategy::Record;
const SIBLINGS: MergeStrategy = MergeStrategy::Siblings;

/// The incarnations of three owners.
const A: u64 = 1;
const B: u64 = 2;
const C: u64 = 3;

/// The stamps of the two sources of a fill. They are older than all updates of the tests.
pub(super) const OTHER: Stamp =
    Stamp { writer: Incarnation(77), first: Timestamp(7), at: Timestamp(7) };
pub(super) const PREFERRED: Stamp = Stamp { at: Timestamp(8), ..OTHER };

/// Returns the state of an owner of a record at the Unix millisecond `ms`.
pub(super) fn owner_at(incarnation: u64, ms: u64) -> OwnerState {
    let timestamp = Timestamp::from_wall_ms(ms);
    let dot = Version { timestamp, incarnation: Incarnation(incarnation) };
    OwnerState { merge: RECORD, dot, now_ms: ms, floor: Timestamp(0) }
}

fn siblings_owner_at(incarnation: u64, ms: u64) -> OwnerState {
    OwnerState { merge: SIBLINGS, ..owner_at(incarnation, ms) }
}

fn try_apply(
    row: &CrdtRow,
    owner: OwnerState,
    update: RowUpdate,
) -> Result<AppliedUpdate, UpdateError> {
    update.apply(row.to_record().as_ref(), owner)
}

fn apply(row: &CrdtRow, owner: OwnerState, update: RowUpdate) -> CrdtRow {
    let record = try_apply(row, owner, update).expect("the update is valid").record;
    assert!(is_valid_record(owner.merge, &record));
    CrdtRow::from_record(&record).expect("the row decodes")
}

fn create(owner: OwnerState, update: RowUpdate) -> CrdtRow {
    apply(&CrdtRow::default(), owner, update)
}

fn record_of(row: &CrdtRow) -> RowData {
    row.to_record().expect("the row was written")
}

pub(super) fn operations(list: impl IntoIterator<Item = (&'static str, FieldAction)>) -> RowUpdate {
    let operation = |(field, action): (&'static str, FieldAction)| FieldOperation {
        field: Bytes::from(field),
        action,
    };
    RowUpdate::new(CrdtChange::Fields(list.into_iter().map(operation).collect()))
}

fn texts(list: &[&'static str]) -> BTreeSet<Bytes> {
    list.iter().copied().map(Bytes::from).collect()
}

fn set(field: &'static str, value: &'static str) -> RowUpdate {
    operations([(field, FieldAction::Set(value.into()))])
}

fn increment(field: &'static str, by: i64) -> RowUpdate {
    operations([(field, FieldAction::Increment(by))])
}

fn add(field: &'static str, elements: &[&'static str]) -> RowUpdate {
    operations([(field, FieldAction::AddElements(texts(elements)))])
}

fn remove(field: &'static str) -> RowUpdate {
    operations([(field, FieldAction::Remove)])
}

fn put(value: &'static str) -> RowUpdate {
    RowUpdate::new(CrdtChange::Put(value.into()))
}

fn delete() -> RowUpdate {
    RowUpdate::new(CrdtChange::Delete)
}

fn expire(at: u64) -> RowUpdate {
    until(at, RowUpdate::new(CrdtChange::Expire))
}

fn until(at: u64, update: RowUpdate) -> RowUpdate {
    RowUpdate { expiry: Some(Expiry(at)), ..update }
}

fn having_read(row: &CrdtRow, update: RowUpdate) -> RowUpdate {
    RowUpdate { context: Some(row.context()), ..update }
}

/// Returns the named fields of a record at `now_ms`.
pub(super) fn fields_at(row: &CrdtRow, now_ms: u64) -> Fields {
    let value = CrdtContent::from_row(row, RECORD, now_ms).value;
    decode_fields(value.unwrap_or_default()).expect("the record has named fields")
}

/// Renders a record at `now_ms`, such as `a=1 b=["x"]`. A missing record is the empty string.
fn show(row: &CrdtRow, now_ms: u64) -> String {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let content = CrdtContent::from_row(row, RECORD, now_ms);
    if content.kind != ContentKind::Fields {
        return text(&content.value.unwrap_or_default());
    }
    let fields = fields_at(row, now_ms);
    let fields = fields.iter().map(|(name, value)| [text(name), text(&value.to_bytes())].join("="));
    fields.collect::<Vec<String>>().join(" ")
}

fn siblings_at(row: &CrdtRow, now_ms: u64) -> Vec<Bytes> {
    CrdtContent::from_row(row, SIBLINGS, now_ms).siblings
}

/// Checks the result of a scenario, and that the planted bug changes it to `wrong`.
fn assert_detects(bug: PlantedBug, correct: &str, wrong: &str, scenario: impl Fn() -> String) {
    assert_eq!(scenario(), correct);
    PlantedBug::set(Some(bug));
    let planted = scenario();
    PlantedBug::set(None);
    assert_eq!(planted, if cfg!(debug_assertions) { wrong } else { correct }, "{bug:?}");
}

#[test]
fn excerpt_shows_that_a_record_without_the_selected_field_exists() {
    let record = record_of(&create(owner_at(1, 1), set("other", "value")));
    assert_detects(PlantedBug::ExcerptOmitsGenerations, "true", "false", || {
        let names = texts(&["missing"]);
        let excerpt = CrdtRow::from_record(&excerpt_of(&record, &names).unwrap()).unwrap();
        CrdtContent::from_selected_fields(&excerpt, &names, 1).value.is_some().to_string()
    });
}

#[test]
fn put_replaces_only_the_siblings_in_its_context() {
    let one = create(siblings_owner_at(A, 1), put("b"));
    let two = apply(&one, siblings_owner_at(A, 2), put("a"));
    assert_eq!(siblings_at(&two, 2), ["b", "a"]);
    let late = apply(&two, siblings_owner_at(B, 3), having_read(&one, put("c")));
    assert_eq!(siblings_at(&late, 3), ["a", "c"]);
    let unaware = create(siblings_owner_at(C, 4), having_read(&late, put("d")));
    assert_eq!(siblings_at(&unaware.merged_with(&late), 4), ["d"]);
    let deleted = apply(&one, siblings_owner_at(C, 5), having_read(&one, delete()));
    assert_eq!(record_of(&deleted).expires_at, Some(Expiry(5)));
    assert_eq!(siblings_at(&deleted.merged_with(&two), 5), ["a"]);
}

#[test]
fn put_that_leaves_siblings_never_shortens_their_ttl() {
    let one = create(siblings_owner_at(A, 1), until(50, put("a")));
    let cases = [
        (until(20, put("b")), Some(50)),
        (until(80, put("b")), Some(80)),
        (put("b"), None),
        (having_read(&one, until(20, put("b"))), Some(20)),
        (expire(20), Some(20)),
    ];
    for (update, expected) in cases {
        let row = apply(&one, siblings_owner_at(B, 2), update.clone());
        assert_eq!(record_of(&row).expires_at, expected.map(Expiry), "{update:?}");
    }
    assert!(siblings_at(&one, 50).is_empty());
    assert_eq!(siblings_at(&apply(&one, siblings_owner_at(B, 50), put("b")), 99), ["b"]);
}

#[test]
fn sibling_limits_reject_only_growth() {
    let fill = |incarnation| {
        (1..=MAX_SIBLINGS as u64).fold(CrdtRow::default(), |row, ms| {
            apply(&row, siblings_owner_at(incarnation, ms), put("v"))
        })
    };
    let owner = siblings_owner_at(A, 99);
    assert_eq!(try_apply(&fill(A), owner, put("v")), Err(UpdateError::TooManySiblings));
    let overfull = fill(A).merged_with(&fill(B));
    let fewer = apply(&overfull, owner, having_read(&fill(A), put("v")));
    assert_eq!(fewer.values().len(), MAX_SIBLINGS + 1);
    let huge = RowUpdate::new(CrdtChange::Put(vec![0; MAX_SIBLINGS_BYTES + 1].into()));
    let one = create(siblings_owner_at(A, 1), huge);
    assert_eq!(try_apply(&one, owner, put("v")), Err(UpdateError::TooManySiblings));
}

#[test]
fn forged_context_cannot_grow_the_clock_beyond_a_limit() {
    let forged = (1..=MAX_UNVERIFIED_WRITERS as u64)
        .fold(CrdtRow::default(), |row, ms| apply(&row, siblings_owner_at(C + ms, ms), delete()));
    let row = create(siblings_owner_at(A, 1), put("a"));
    let owner = siblings_owner_at(A, 999);
    let mut update = having_read(&forged, put("b"));
    let rejected = try_apply(&row, owner, without_read(update.clone()));
    assert_eq!(rejected, Err(UpdateError::PriorReadRequired));
    let known = try_apply(&row.merged_with(&forged), owner, without_read(update.clone()));
    assert!(known.is_ok(), "a context that adds no writer needs no read");
    update.set_prior_read(SIBLINGS, row.to_record().as_ref());
    assert_eq!(apply(&row, owner, update).clock.0.len(), 1);
}

#[test]
fn record_limits_reject_only_growth() {
    let elements = (0..MAX_RECORD_ITEMS).map(|number| Bytes::from(format!("{number:05}")));
    let fill = operations([("s", FieldAction::AddElements(elements.collect()))]);
    let full = create(owner_at(A, 1), fill.clone());
    assert!(record_of(&full).value_len() < 23 * MAX_RECORD_ITEMS, "17 bytes of overhead each");
    let full = full.merged_with(&create(owner_at(B, 2), fill));
    let owner = owner_at(A, 3);
    assert!(try_apply(&full, owner, add("s", &["00007"])).is_ok());
    assert_eq!(try_apply(&full, owner, add("s", &["new"])), Err(UpdateError::RecordTooLarge));
    assert_eq!(try_apply(&full, owner, set("f", "v")), Err(UpdateError::RecordTooLarge));
    let huge = Bytes::from(vec![0; MAX_RECORD_BYTES + 1]);
    let in_field = operations([("f", FieldAction::Set(huge.clone()))]);
    assert_eq!(try_apply(&CrdtRow::default(), owner, in_field), Err(UpdateError::RecordTooLarge));
    assert!(try_apply(&full, owner, RowUpdate::new(CrdtChange::Put(huge))).is_ok());
}

#[test]
fn operations_apply_in_order_and_report_their_results() {
    let update = operations([
        ("n", FieldAction::Increment(5)),
        ("n", FieldAction::Remove),
        ("n", FieldAction::Increment(2)),
        ("m", FieldAction::Set("5".into())),
        ("m", FieldAction::Increment(1)),
        ("s", FieldAction::AddElements(texts(&["x", "y"]))),
        ("s", FieldAction::AddElements(texts(&["y", "z"]))),
        ("s", FieldAction::RemoveElements(texts(&["w", "x"]))),
    ]);
    let applied = try_apply(&CrdtRow::default(), owner_at(A, 1), update).expect("valid");
    let results: Vec<(bool, u32, i64)> =
        applied.results.iter().map(|item| (item.existed, item.changed, item.count)).collect();
    let expected = [
        (false, 0, 5),
        (true, 0, 0),
        (false, 0, 2),
        (false, 0, 0),
        (true, 0, 6),
        (false, 2, 2),
        (true, 1, 3),
        (true, 1, 2),
    ];
    assert_eq!(results, expected);
    assert!(applied.adds_content && !applied.existed);
    let row = CrdtRow::from_record(&applied.record).expect("the row decodes");
    assert_eq!(show(&row, 1), r#"m=6 n=2 s=["y","z"]"#);
    let selected = CrdtContent::from_selected_fields(&row, &texts(&["m", "missing"]), 1);
    let expected = Fields::from([(Bytes::from("m"), FieldValue::Counter(6))]);
    assert_eq!(selected.value.and_then(decode_fields), Some(expected));
}

#[test]
fn repeated_removals_of_a_field_keep_only_unseen_entries() {
    let seen = create(owner_at(A, 1), add("s", &["seen"]));
    let row = apply(&seen, owner_at(A, 2), add("s", &["x", "y"]));
    let update = operations([
        ("s", FieldAction::Remove),
        ("s", FieldAction::AddElements(texts(&["a", "x"]))),
        ("s", FieldAction::AddElements(texts(&["a"]))),
        ("s", FieldAction::Set("v".into())),
        ("s", FieldAction::Remove),
        ("s", FieldAction::AddElements(texts(&["b"]))),
    ]);
    let applied = try_apply(&row, owner_at(B, 3), having_read(&seen, update)).expect("valid");
    let counts: Vec<i64> = applied.results.iter().map(|result| result.count).collect();
    assert_eq!(counts, [0, 3, 3, 0, 0, 2]);
    let row = CrdtRow::from_record(&applied.record).expect("the row decodes");
    assert_eq!(show(&row, 3), r#"s=["b","y"]"#);
}

#[test]
fn invalid_operations_are_rejected() {
    let cases = [
        (set("f", "01"), increment("f", 1), TypeMismatch::NotAnInteger),
        (add("f", &["x"]), increment("f", 1), TypeMismatch::IsCollection),
        (set("f", "v"), increment("", 1), TypeMismatch::IsCollection),
        (set("f", "v"), add("f", &["x"]), TypeMismatch::NotASet),
        (increment("f", 1), add("f", &["x"]), TypeMismatch::NotASet),
        (put("v"), set("f", "v"), TypeMismatch::NotARecord),
    ];
    for (first, second, mismatch) in cases {
        let result = try_apply(&create(owner_at(A, 1), first), owner_at(B, 2), second.clone());
        assert_eq!(
            result,
            Err(UpdateError::WrongType { mismatch, operation_index: 0 }),
            "{second:?}"
        );
    }
    let max = create(owner_at(A, 1), increment("f", i64::MAX));
    assert_eq!(try_apply(&max, owner_at(B, 2), increment("f", 1)), Err(UpdateError::Overflow));
}

#[test]
fn concurrent_updates_resolve_by_type() {
    let cases = [
        (set("a", "1"), set("b", "2"), "a=1 b=2"),
        (set("f", "z"), set("f", "later"), "f=later"),
        (set("f", "10"), increment("f", 1), "f=11"),
        (set("f", "v"), increment("f", 1), "f=v"),
        (set("f", "v"), add("f", &["x"]), "f=v"),
        (add("f", &["x"]), increment("f", 1), r#"f=["x"]"#),
        (put("v"), set("f", "w"), "v"),
        (increment("", i64::MAX), increment("", 1), "9223372036854775807"),
    ];
    for (one, other, expected) in cases {
        let merged = create(owner_at(A, 1), one).merged_with(&create(owner_at(B, 2), other));
        assert_eq!(show(&merged, 2), expected);
    }
}

#[test]
fn hidden_entries_do_not_reappear() {
    for (field, hidden) in [("f", increment("f", 1)), ("", set("g", "v"))] {
        let row = create(owner_at(A, 1), add(field, &["x"]));
        let row = row.merged_with(&create(owner_at(B, 2), hidden));
        let removal = operations([(field, FieldAction::RemoveElements(texts(&["x"])))]);
        assert!(apply(&row, owner_at(A, 3), removal).is_empty());
    }
}

#[test]
fn owner_must_have_the_prior_read_unless_it_is_below_the_floor() {
    let read = create(owner_at(A, 1), set("f", "v"));
    let mut update = delete();
    update.set_prior_read(RECORD, read.to_record().as_ref());
    let empty = CrdtRow::default();
    let rejected = try_apply(&empty, owner_at(B, 2), update.clone());
    assert_eq!(rejected, Err(UpdateError::ContextNotReached));
    let reaped = OwnerState { floor: Timestamp::from_wall_ms(1), ..owner_at(B, 2) };
    assert!(try_apply(&empty, reaped, update).is_ok());
}

fn without_read(update: RowUpdate) -> RowUpdate {
    RowUpdate { has_skipped_read: true, ..update }
}

#[test]
fn only_additions_that_favor_availability_skip_the_prior_read() {
    let with_default = RowUpdate { default_expiry: Some(Expiry(70)), ..increment("", 1) };
    for update in [with_default, until(9, increment("", 1)), set("f", "v"), put("v"), delete()] {
        assert!(update.requires_prior_read(RECORD, true), "{update:?}");
    }
    for update in [increment("", 1), add("", &["x"])].map(without_read) {
        assert!(update.requires_prior_read(RECORD, false));
        assert!(!update.requires_prior_read(RECORD, true));
        assert_eq!(RowUpdate::decode(update.encode()), Ok(update));
    }
}

#[test]
fn late_extension_restores_what_was_not_removed() {
    let stale = create(owner_at(A, 1), until(10, add("s", &["x", "y"])));
    let stale = apply(&stale, owner_at(A, 2), increment("n", 100));
    let extended = apply(&stale, owner_at(B, 3), expire(90));
    let remove_x = operations([("s", FieldAction::RemoveElements(texts(&["x"])))]);
    for (update, before, after) in [
        (increment("n", 1), "n=1", r#"n=101 s=["x","y"]"#),
        (set("s", "v"), "s=v", "n=100 s=v"),
        (remove_x, "", r#"n=100 s=["y"]"#),
        (delete(), "", ""),
    ] {
        let row = apply(&stale, owner_at(A, 20), update);
        assert_eq!([show(&row, 20), show(&row.merged_with(&extended), 20)], [before, after]);
    }
}

#[test]
fn expired_lifetimes_are_bounded_and_pruned_by_the_floor() {
    let window = |row: CrdtRow, ms| apply(&row, owner_at(A, ms), until(ms + 1, increment("", 1)));
    let row = (1..100).fold(CrdtRow::default(), window);
    assert_eq!(show(&row, 99), "1");
    assert_eq!(row.content().count(), 5);
    let owner = OwnerState { floor: Timestamp::from_wall_ms(100), ..owner_at(A, 200) };
    assert_eq!(apply(&row, owner, increment("", 1)).content().count(), 1);
}

#[test]
fn removed_and_expired_fields_do_not_count_toward_the_limits() {
    let large = |name: u8| {
        let field = Bytes::from(vec![name; MAX_RECORD_BYTES - 100]);
        let operation = FieldOperation { field, action: FieldAction::Increment(1) };
        RowUpdate::new(CrdtChange::Fields(vec![operation]))
    };
    let expiring = create(owner_at(A, 1), until(10, large(b'a')));
    for row in [apply(&expiring, owner_at(B, 2), delete()), expiring] {
        assert_eq!(try_apply(&row, owner_at(A, 10), large(b'b')).err(), None);
    }
}

/// Returns the state of a key after the row `backup` of a chain.
fn after_backup(base: &CrdtRow, backup: RowData, floor_ms: Option<u64>) -> CrdtRow {
    let floor = floor_ms.map(Timestamp::from_wall_ms);
    let record = apply_backup_row(RECORD, base.to_record(), backup, floor).expect("has a state");
    assert!(is_valid_record(RECORD, &record));
    CrdtRow::from_record(&record).expect("the row decodes")
}

#[test]
fn restore_keeps_the_newer_of_two_unrelated_keys() {
    let old = create(owner_at(A, 1), until(50, set("old", "v")));
    let new = create(owner_at(A, 9), set("new", "v"));
    assert_eq!(after_backup(&new, record_of(&old), None), new);
    assert_eq!(after_backup(&old, record_of(&new), None), new);
}

#[test]
fn restore_merges_with_an_unrelated_row_that_cannot_have_been_reaped() {
    let a = create(owner_at(A, 5), set("a", "v"));
    let b = create(owner_at(B, 9), set("b", "v"));
    let both = a.merged_with(&b);
    assert_eq!(after_backup(&a, record_of(&b), Some(4)), both);
    assert_eq!(after_backup(&b, record_of(&a), Some(4)), both);
    assert_eq!(show(&after_backup(&a, record_of(&b), Some(5)), 9), "b=v", "`a` was reaped");
}

#[test]
fn restore_removes_reaped_entries_from_a_base_row_that_has_a_later_update() {
    // The base has missed a delete at 2, and so has B's update. The incremental backup lacks B.
    let deleted = create(owner_at(A, 1), set("deleted", "v"));
    let base = apply(&deleted, owner_at(B, 5), set("later", "v"));
    let tombstone = RowData::new(owner_at(C, 2).dot, None);
    let successor = record_of(&create(owner_at(C, 9), set("new", "v")));
    for (backup, expected) in [(tombstone.clone(), "later=v"), (successor, "later=v new=v")] {
        assert_eq!(show(&after_backup(&base, backup, Some(3)), 9), expected);
    }
    assert_eq!(after_backup(&base, tombstone, None), base, "without a floor, it is a newer key");
}

#[test]
fn restore_removes_reaped_entries_although_the_rows_have_a_common_writer() {
    let concurrent = create(owner_at(B, 5), set("kept", "v"));
    let base = create(owner_at(A, 1), set("deleted", "v")).merged_with(&concurrent);
    assert_eq!(show(&after_backup(&base, record_of(&concurrent), Some(3)), 9), "kept=v");
}

fn rewritten(stamp: Stamp, merge: MergeStrategy, row: &CrdtRow) -> CrdtRow {
    let record = stamp.rewrite(merge, record_of(row)).expect("is valid").expect("has content");
    CrdtRow::from_record(&record).expect("the row decodes")
}

#[test]
fn rewritten_value_keeps_only_its_expiry() {
    let rewrite = |record| PREFERRED.rewrite(MergeStrategy::Lww, record);
    let expiry = Some(Expiry(50));
    let old = RowData::new(owner_at(A, 1).dot, Some("v".into()));
    let version = Version { timestamp: PREFERRED.at, incarnation: PREFERRED.writer };
    let expected = RowData { version, ..old.clone() }.with_expiry(expiry);
    let changed = old.clone().with_changed_expiry(expiry, Timestamp::from_wall_ms(2));
    assert_eq!(rewrite(changed), Ok(Some(expected)));
    assert_eq!(rewrite(RowData::new(old.version, None)), Ok(None));
    assert_eq!(PREFERRED.rewrite(RECORD, old), Err(InvalidRow));
}

#[test]
fn rewritten_siblings_keep_their_order_and_duplicates() {
    let mut row = CrdtRow::default();
    for (ms, value) in [(1, "b"), (2, "a"), (3, "b"), (4, "a")] {
        row = apply(&row, siblings_owner_at(A, ms), put(value));
    }
    let row = rewritten(OTHER, SIBLINGS, &row);
    assert_eq!(siblings_at(&row, 5), ["b", "a", "b", "a"]);
    let resolved = apply(&row, siblings_owner_at(B, 5), having_read(&row, put("c")));
    assert_eq!(siblings_at(&resolved.merged_with(&row), 5), ["c"]);
}

#[test]
fn duplicate_of_a_rewritten_row_does_not_undo_updates() {
    let mut row = create(owner_at(A, 1), increment("n", 5));
    row = apply(&row, owner_at(B, 2), increment("n", 2));
    row = apply(&row, owner_at(B, 3), add("s", &["x"]));
    let filled = rewritten(OTHER, RECORD, &row);
    let updated = apply(&filled, owner_at(A, 4), increment("n", 1));
    let updated = apply(&updated, owner_at(A, 5), remove("s"));
    assert_eq!(show(&updated.merged_with(&filled), 5), "n=8");
}

#[test]
fn preferred_source_replaces_counters_and_ttl() {
    let other = create(owner_at(A, 1), until(50, increment("n", 5)));
    let preferred = create(owner_at(A, 2), increment("n", 2));
    // An owner that has only the other source's row increments the counter.
    let lagging = apply(&rewritten(OTHER, RECORD, &other), owner_at(B, 3), increment("n", 1));
    assert_detects(PlantedBug::PreferredSourceLoses, "n=3", "", || {
        show(&lagging.merged_with(&rewritten(PREFERRED, RECORD, &preferred)), 60)
    });
}

#[test]
fn removal_with_context_keeps_later_increments() {
    let seen = create(owner_at(A, 1), increment("n", 5));
    let row = apply(&seen, owner_at(A, 2), increment("n", 2));
    for incarnation in [A, B] {
        let deleted = apply(&row, owner_at(incarnation, 3), having_read(&seen, delete()));
        assert_eq!(show(&deleted, 3), "n=2");
    }
    let partial = RowUpdate { context: Some(seen.context_for(&texts(&["other"]))), ..delete() };
    assert_eq!(try_apply(&row, owner_at(B, 3), partial), Err(UpdateError::StaleContext));
}

#[test]
fn context_needs_no_subtotal_that_was_already_removed() {
    let counter = create(owner_at(A, 1), increment("n", 5));
    let seen = apply(&counter, owner_at(B, 2), delete());
    let row = seen.merged_with(&apply(&counter, owner_at(A, 3), increment("n", 2)));
    assert_eq!(show(&apply(&row, owner_at(B, 4), having_read(&seen, delete())), 4), "n=2");
}

#[test]
fn increment_that_races_with_delete_keeps_only_itself() {
    assert_detects(PlantedBug::OffsetNotRecorded, "2", "7", || {
        let row = create(owner_at(A, 1), increment("", 5));
        let deleted = apply(&row, owner_at(B, 2), delete());
        show(&apply(&row, owner_at(A, 3), increment("", 2)).merged_with(&deleted), 3)
    });
}

#[test]
fn counter_restarts_from_zero_after_delete() {
    assert_detects(PlantedBug::OffsetIgnoresRun, "2", "-3", || {
        let deleted = apply(&create(owner_at(A, 1), increment("", 5)), owner_at(B, 2), delete());
        show(&apply(&deleted, owner_at(A, 3), increment("", 2)), 3)
    });
}

#[test]
fn offset_outlives_increments_that_are_still_in_flight() {
    assert_detects(PlantedBug::OffsetPrunedEarly, "m=v n=2", "m=v n=7", || {
        let row = create(owner_at(A, 1), increment("n", 5));
        let deleted = apply(&row, owner_at(B, 2), delete());
        let continued = apply(&row, owner_at(A, 3), increment("n", 2)).merged_with(&deleted);
        // The floor has passed the delete, but not the increment.
        let owner = OwnerState { floor: Timestamp::from_wall_ms(2), ..owner_at(B, 4) };
        show(&apply(&deleted, owner, set("m", "v")).merged_with(&continued), 4)
    });
}

#[test]
fn pruned_offset_stays_pruned_in_merges() {
    let deleted = apply(&create(owner_at(A, 1), increment("n", 5)), owner_at(B, 2), delete());
    let update_with_floor = |row: &CrdtRow, ms: u64| {
        let owner = OwnerState { floor: Timestamp::from_wall_ms(ms - 1), ..owner_at(B, ms) };
        apply(row, owner, delete())
    };
    let settled = update_with_floor(&deleted, 3);
    assert_eq!(settled.entries.len(), 1);
    let pruned = update_with_floor(&settled, 4);
    assert!(pruned.merged_with(&deleted).merged_with(&settled).entries.is_empty());
}

#[test]
fn update_keeps_expiry_unless_it_creates_or_replaces_the_record() {
    let row = create(owner_at(A, 1), until(50, set("f", "v")));
    let cases = [
        (2, increment("n", 1), Some(50)),
        (2, set("f", "w"), Some(50)),
        (2, until(20, increment("n", 1)), Some(20)),
        (2, expire(NEVER.0), None),
        (2, put("v"), Some(70)),
        (2, until(NEVER.0, put("v")), None),
        (50, increment("n", 1), Some(70)),
        // An empty row expires at its latest update.
        (2, delete(), Some(2)),
        (50, expire(90), Some(50)),
    ];
    for (ms, update, expected) in cases {
        let update = RowUpdate { default_expiry: Some(Expiry(70)), ..update };
        let applied = try_apply(&row, owner_at(B, ms), update.clone()).expect("valid");
        assert_eq!(applied.record.expires_at, expected.map(Expiry), "{update:?}");
        assert_eq!(applied.existed, ms < 50);
    }
    assert_eq!([show(&row, 49), show(&row, 50)], ["f=v", ""]);
}

#[test]
fn update_without_ttl_does_not_override_concurrent_ttl() {
    let plain = create(owner_at(A, 1), set("f", "v"));
    let persisted = apply(&plain, owner_at(A, 2), expire(NEVER.0));
    for row in [plain, persisted] {
        let expiring = apply(&row, owner_at(A, 3), expire(50));
        let merged = apply(&row, owner_at(B, 4), increment("n", 1)).merged_with(&expiring);
        assert_eq!([show(&merged, 49), show(&merged, 50)], ["f=v n=1", ""]);
    }
}

#[test]
fn new_ttl_does_not_revive_expired_predecessor() {
    assert_detects(PlantedBug::ExpiredKeyJoinsSuccessor, "new=v", "new=v old=v", || {
        let old = create(owner_at(A, 1), until(10, set("old", "v")));
        show(&create(owner_at(B, 20), until(50, set("new", "v"))).merged_with(&old), 20)
    });
}

/// Applies `update` at `ms`, in a keyspace whose default TTL is 40 ms.
fn apply_in_window(row: &CrdtRow, incarnation: u64, ms: u64, update: RowUpdate) -> CrdtRow {
    let update = RowUpdate { default_expiry: Some(Expiry(ms + 40)), ..update };
    apply(row, owner_at(incarnation, ms), update)
}

/// Returns the merged row of two cut-off owners that have applied `update(turn)` in ten turns, 23 ms
/// apart. Their last windows are 185..225 and 208..248.
fn alternating_windows(update: impl Fn(usize) -> RowUpdate) -> CrdtRow {
    let mut rows = [CrdtRow::default(), CrdtRow::default()];
    for turn in 0..10 {
        let row = &mut rows[turn % 2];
        *row = apply_in_window(row, [A, B][turn % 2], 1 + 23 * turn as u64, update(turn));
    }
    rows[0].merged_with(&rows[1])
}

#[test]
fn expired_windows_of_cut_off_owners_do_not_add_up() {
    const NAMES: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", "i", "j"];
    assert_detects(PlantedBug::ExpiredWindowsAddUp, "30", "110", || {
        let row = alternating_windows(|_| increment("", 10));
        show(&apply_in_window(&row, A, 231, increment("", 10)), 231)
    });
    assert_eq!(show(&alternating_windows(|turn| add("", &[NAMES[turn]])), 231), r#"["i","j"]"#);
    let fields = alternating_windows(|turn| set(NAMES[turn], "v"));
    assert_eq!([show(&fields, 247), show(&fields, 248)], ["i=v j=v", ""]);
    assert_eq!(record_of(&fields).expires_at, Some(Expiry(248)));
    assert_eq!(show(&rewritten(OTHER, RECORD, &fields), 231), "i=v j=v");
    let row = apply_in_window(&fields, A, 231, remove("j"));
    assert_eq!(show(&apply(&row, owner_at(B, 232), expire(900)), 899), "i=v");
    assert_eq!(show(&apply_in_window(&row, B, 232, remove("i")), 232), "");
}

#[test]
fn expired_windows_do_not_carry_an_older_key_into_the_present() {
    let idle = apply_in_window(&CrdtRow::default(), C, 2, increment("", 1000));
    let row = alternating_windows(|_| increment("", 10)).merged_with(&idle);
    assert_eq!(show(&row, 231), "20");
    assert_eq!(show(&apply_in_window(&row, C, 231, increment("", 1)), 231), "21");
}

#[test]
fn window_that_was_split_off_returns_with_a_late_extension() {
    let first = create(owner_at(A, 1), until(10, increment("", 100)));
    let extended = apply(&first, owner_at(C, 2), expire(90));
    let row = apply(&first, owner_at(A, 20), until(50, increment("", 10)));
    let row = row.merged_with(&create(owner_at(B, 5), until(30, increment("", 1))));
    let row = apply(&row, owner_at(B, 21), increment("", 1));
    assert_eq!([show(&row, 21), show(&row.merged_with(&extended), 89)], ["12", "112"]);
}

#[test]
fn sibling_extends_the_others_although_a_stale_owner_finds_them_expired() {
    let first = create(siblings_owner_at(A, 1), until(10, put("a")));
    let extended = apply(&first, siblings_owner_at(B, 2), until(90, put("b")));
    let stale = apply(&first, siblings_owner_at(A, 20), until(50, put("c")));
    assert_eq!(siblings_at(&stale.merged_with(&extended), 89), ["a", "b", "c"]);
}

#[test]
fn key_that_was_created_twice_stays_expired_unless_it_was_extended() {
    let user = create(owner_at(A, 1), until(10, set("user", "alice")));
    let row = user.merged_with(&create(owner_at(B, 2), set("cart", "tea")));
    let extended = apply(&row, owner_at(C, 3), expire(90));
    for (update, expected, with_cart) in [
        (set("user", "bob"), "user=bob", "cart=tea user=bob"),
        (remove("user"), "", "cart=tea"),
        (having_read(&user, delete()), "", "cart=tea"),
    ] {
        let updated = || apply(&row, owner_at(A, 20), update.clone());
        let bug = PlantedBug::ExpiryRemovedWithItsGeneration;
        assert_detects(bug, expected, with_cart, || show(&updated(), 20));
        let merged = updated().merged_with(&extended);
        assert_eq!([show(&merged, 89), show(&merged, 90)], [with_cart, ""]);
    }
}

#[test]
fn creation_that_arrives_after_the_expiry_stays_expired() {
    let cart = create(owner_at(B, 2), set("cart", "tea"));
    for (first, second, expected) in [
        (set("f", "alice"), set("f", "bob"), "f=bob g=v"),
        (set("f", "alice"), remove("f"), "g=v"),
        (increment("f", 5), set("f", "0"), "f=0 g=v"),
        (add("f", &["x"]), add("f", &["x"]), r#"f=["x"] g=v"#),
    ] {
        let row = create(owner_at(A, 1), until(10, first));
        let with_cart = format!("cart=tea {expected}");
        assert_detects(PlantedBug::ExpiryRemovedWithItsGeneration, expected, &with_cart, || {
            let row = apply(&row, owner_at(A, 20), second.clone());
            show(&apply(&row, owner_at(A, 21), set("g", "v")).merged_with(&cart), 21)
        });
    }
}

#[test]
fn late_extension_survives_the_replacement_of_all_expired_fields() {
    assert_detects(PlantedBug::ExpiryRemovedWithItsGeneration, "cart=tea user=eve", "", || {
        let row = create(owner_at(A, 1), until(10, set("user", "alice")));
        let extended = apply(&row, owner_at(C, 5), until(1000, set("cart", "tea")));
        let row = apply(&row, owner_at(A, 20), until(50, set("user", "bob")));
        show(&apply(&row, owner_at(A, 21), set("user", "eve")).merged_with(&extended), 999)
    });
}

#[test]
fn expired_fields_do_not_preserve_the_ttl_of_an_emptied_successor() {
    let expired = create(owner_at(A, 1), until(10, set("user", "alice")));
    let expired = expired.merged_with(&create(owner_at(B, 2), set("cart", "tea")));
    let row = apply(&expired, owner_at(A, 20), until(100, set("a", "1")));
    let row = apply(&row, owner_at(A, 21), set("b", "1"));
    let without_a = apply(&row, owner_at(A, 22), remove("a"));
    let emptied = without_a.merged_with(&apply(&row, owner_at(B, 23), remove("b")));
    assert_eq!(show(&emptied.merged_with(&create(owner_at(C, 50), set("c", "1"))), 200), "c=1");
}

#[test]
fn ttl_of_deleted_record_does_not_expire_its_successor() {
    assert_detects(PlantedBug::DeletedTtlAppliesToSuccessor, "n=1 new=v", "", || {
        let old = create(owner_at(A, 1), until(10, set("old", "v")));
        let concurrent = apply(&old, owner_at(B, 2), increment("n", 1));
        let deleted = apply(&old, owner_at(A, 3), delete());
        show(&apply(&deleted, owner_at(A, 4), set("new", "v")).merged_with(&concurrent), 10)
    });
}

#[test]
fn update_after_reaping_does_not_revive_expired_fields() {
    assert_detects(PlantedBug::WriterReusedAfterReap, "new=v", "new=v old=v", || {
        let expired = apply(&create(owner_at(B, 1), set("old", "v")), owner_at(A, 2), expire(10));
        show(&create(owner_at(A, 20), set("new", "v")).merged_with(&expired), 20)
    });
}

#[test]
fn delta_is_not_applied_across_a_gap() {
    assert_detects(PlantedBug::DeltaAppliedAcrossGap, "a=1 b=2", "b=2", || {
        let first = create(owner_at(A, 1), set("a", "1"));
        let second = apply(&first, owner_at(A, 2), set("b", "2"));
        let delta = Delta::between(&first, &second).expect("one update");
        let mut replica = CrdtRow::default();
        delta.apply(&mut replica);
        show(&replica.merged_with(&second), 2)
    });
}

#[test]
fn malformed_records_are_invalid() {
    let valid = record_of(&create(owner_at(A, 1), until(10, put("v"))));
    let mut ahead = valid.clone();
    ahead.version.timestamp = Timestamp(u64::MAX);
    let tombstone = RowData::new(ahead.version, None);
    for merge in [SIBLINGS, RECORD] {
        assert!(is_valid_record(merge, &valid));
        for invalid in [&ahead, &tombstone, &valid.clone().with_expiry(None)] {
            assert!(!is_valid_record(merge, invalid), "{invalid:?}");
        }
        assert_eq!(merge_records(merge, tombstone.clone(), valid.clone()), valid);
    }
    assert!(is_valid_record(MergeStrategy::Lww, &tombstone));
    assert!(!is_valid_record(SIBLINGS, &record_of(&create(owner_at(A, 1), set("f", "v")))));
    let mut binary = create(owner_at(A, 1), add("s", &["x"]));
    let element = binary.entries.iter().find(|entry| matches!(entry.payload, Payload::Element(_)));
    let element = element.expect("the set has an element").clone();
    binary.entries.remove(&element);
    binary
        .entries
        .insert(Entry { payload: Payload::Element(Bytes::from_static(b"\xff")), ..element });
    assert!(!is_valid_record(RECORD, &record_of(&binary)));
}

#[test]
fn merge_reports_new_content_and_lost_writes() {
    let first = create(owner_at(A, 1), set("f", "v"));
    let deleted = apply(&first, owner_at(B, 2), delete());
    let after_reaping = create(owner_at(A, 3), set("g", "v"));
    let merge = |stored: &CrdtRow, incoming: &CrdtRow| {
        let record = stored.to_record();
        let merged = merge_incoming(RECORD, record.as_ref(), &record_of(incoming), Incarnation(A));
        let merged = merged.expect("the row is valid");
        assert_eq!(merged.record, record_of(&stored.merged_with(incoming)));
        (merged.adds_content, merged.has_lost_writes)
    };
    assert_eq!(merge(&first, &deleted), (false, false));
    assert_eq!(merge(&deleted, &first), (false, false));
    assert_eq!(merge(&CrdtRow::default(), &first), (true, true));
    assert_eq!(merge(&first, &after_reaping), (true, true));
    assert_eq!(merge(&after_reaping, &deleted), (false, false));
    // Without a new incarnation, the next update must not cover what the old writer has forgotten.
    let forgotten = apply(&first, owner_at(A, 2), set("h", "v"));
    let next = apply(&after_reaping.merged_with(&first), owner_at(A, 4), set("g", "w"));
    assert_eq!(show(&next.merged_with(&forgotten), 4), "f=v g=w h=v");
}

#[test]
fn context_is_bound_to_its_key() {
    let context = create(owner_at(A, 1), increment("n", 5)).context();
    let text = context.to_text(KeyspaceId::DEFAULT, &Key::from("k"));
    assert_eq!(Context::from_text(&text, KeyspaceId::DEFAULT, &Key::from("k")), Ok(context));
    let other = Context::from_text(&text, KeyspaceId::DEFAULT, &Key::from("other"));
    assert_eq!(other, Err(CrdtDecodeError::OtherKey));
    assert!(Context::is_well_formed(&text) && !Context::is_well_formed("nonsense"));
}

#[test]
fn ttl_of_a_concurrently_emptied_record_does_not_apply_to_its_successor() {
    let row = create(owner_at(A, 1), until(100, set("a", "1")));
    let row = apply(&row, owner_at(A, 2), set("b", "1"));
    let without_a = apply(&row, owner_at(A, 3), remove("a"));
    let emptied = without_a.merged_with(&apply(&row, owner_at(B, 4), remove("b")));
    // This owner has already reaped the empty row.
    let successor = create(owner_at(C, 50), set("c", "1"));
    assert_eq!(show(&emptied.merged_with(&successor), 200), "c=1");
}

#[test]
fn updated_survivor_of_a_delete_does_not_expire_the_successor() {
    let row = create(owner_at(A, 1), until(100, set("a", "1")));
    let deleted = apply(&row, owner_at(A, 2), delete());
    let survivor = apply(&row, owner_at(B, 3), set("b", "1")).merged_with(&deleted);
    let survivor = apply(&survivor, owner_at(B, 4), set("b", "2"));
    let successor = apply(&deleted, owner_at(A, 5), set("c", "1"));
    assert_eq!(show(&survivor.merged_with(&successor), 200), "b=2 c=1");
}

#[test]
fn removing_the_fields_of_a_successor_does_not_revive_a_deleted_ttl() {
    let row = create(owner_at(A, 1), set("a", "1"));
    let survivor = apply(&row, owner_at(B, 2), until(100, set("b", "1")));
    let successor = apply(&apply(&row, owner_at(A, 3), delete()), owner_at(A, 4), set("c", "1"));
    let row = apply(&successor.merged_with(&survivor), owner_at(A, 5), remove("c"));
    assert_eq!(show(&row, 200), "b=1");
}

#[test]
fn removing_one_of_two_survivors_of_a_delete_keeps_the_ttl() {
    let first = create(owner_at(A, 1), set("a", "1"));
    let second = create(owner_at(B, 2), set("b", "1"));
    let deleted = apply(&first.merged_with(&second), owner_at(C, 3), delete());
    let first = apply(&first, owner_at(A, 4), until(1000, set("a", "2")));
    let second = apply(&second, owner_at(B, 5), until(100, set("b", "2")));
    let row = apply(&deleted.merged_with(&first).merged_with(&second), owner_at(A, 6), remove("a"));
    assert_eq!(show(&row, 200), "b=2");
}
