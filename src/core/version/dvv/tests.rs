use super::*;
use crate::types::{Key, KeyspaceId};

/// Returns a dot: the unique ID of a write, made of a timestamp and a writer ID.
fn dot(timestamp: u64, incarnation: u64) -> Version {
    Version { timestamp: Timestamp(timestamp), incarnation: Incarnation(incarnation) }
}

fn write_value(
    row: &Siblings,
    timestamp: u64,
    incarnation: u64,
    value: &'static str,
    context: &Context,
) -> Siblings {
    let value = Some(Bytes::from_static(value.as_bytes()));
    row.with_write(dot(timestamp, incarnation), value, context).expect("within the sibling limits")
}

fn sibling_texts(row: &Siblings) -> Vec<String> {
    row.values().map(|(_, value)| String::from_utf8_lossy(value).into_owned()).collect()
}

#[test]
fn write_without_context_adds_sibling_and_write_with_full_context_replaces_all() {
    let blind = Context::default();
    let one = write_value(&Siblings::default(), 1, 1, "a", &blind);
    let two = write_value(&one, 2, 1, "b", &blind);
    assert_eq!(sibling_texts(&two), ["a", "b"]);
    let all = write_value(&two, 3, 2, "c", &two.context());
    assert_eq!(sibling_texts(&all), ["c"]);
    let late = write_value(&all, 4, 2, "d", &one.context());
    assert_eq!(sibling_texts(&late), ["c", "d"], "the writer of d had not seen c");
}

#[test]
fn stale_replica_does_not_resurrect_overwritten_value() {
    let old = write_value(&Siblings::default(), 1, 1, "a", &Context::default());
    let new = write_value(&Siblings::default(), 2, 2, "b", &old.context());
    assert_eq!(sibling_texts(&new), ["b"], "the replica that accepted b had not received a");
    assert_eq!(sibling_texts(&new.merged_with(&old)), ["b"]);
    assert_eq!(sibling_texts(&old.merged_with(&new)), ["b"]);
}

#[test]
fn delete_removes_only_observed_values() {
    let blind = Context::default();
    let one = write_value(&Siblings::default(), 1, 1, "a", &blind);
    let two = write_value(&one, 2, 2, "b", &blind);
    let deleted = one.with_write(dot(3, 1), None, &one.context()).expect("delete succeeds");
    assert_eq!(sibling_texts(&deleted), [""; 0]);
    assert_eq!(sibling_texts(&deleted.merged_with(&two)), ["b"], "the delete had not seen b");
    let record = deleted.to_record().expect("row is not empty");
    assert_eq!(
        record.expires_at,
        Some(Expiry(Timestamp(3).wall_ms())),
        "a deleted row must read as absent"
    );
    assert_eq!(Siblings::from_record(&record), Ok(deleted));
    assert_eq!(two.to_record().expect("row is not empty").expires_at, None);
}

#[test]
fn row_satisfies_context_once_it_has_seen_all_its_writes() {
    let one = write_value(&Siblings::default(), 1, 1, "a", &Context::default());
    let two = write_value(&one, 2, 2, "b", &Context::default());
    assert!(
        two.context().is_seen_by_allowing_pruned(&two)
            && one.context().is_seen_by_allowing_pruned(&two)
    );
    assert!(!two.context().is_seen_by_allowing_pruned(&one));
    assert!(
        two.context()
            .retain_entries_later_than(Timestamp(2))
            .is_seen_by_allowing_pruned(&Siblings::default())
    );
    let mut many = one.clone();
    for incarnation in 2..60 {
        let context = many.context();
        many = write_value(&many, incarnation, incarnation, "b", &context)
            .with_pruned_version_vector(&many, MAX_INCARNATIONS);
    }
    assert_eq!(many.latest_timestamp_from(Incarnation(1)), None, "incarnation 1 must be pruned");
    assert!(
        one.context().is_seen_by_allowing_pruned(&many),
        "a pruned incarnation must count as reached"
    );
}

#[test]
fn size_limit_applies_only_to_multiple_siblings() {
    let large = Bytes::from(vec![0; MAX_SIBLINGS_BYTES / 2 + 1]);
    let empty = Siblings::default();
    let blind = Context::default();
    let huge = Bytes::from(vec![0; MAX_SIBLINGS_BYTES + 1]);
    assert!(empty.with_write(dot(1, 1), Some(huge), &blind).is_ok());
    let one = empty
        .with_write(dot(1, 1), Some(large.clone()), &blind)
        .expect("a single value is accepted");
    assert_eq!(one.with_write(dot(2, 1), Some(large), &blind), Err(TooManySiblings));
}

#[test]
fn sibling_limit_allows_writes_that_reduce_sibling_count() {
    let mut row = Siblings::default();
    let mut other = Siblings::default();
    for timestamp in 1..=MAX_SIBLINGS as u64 {
        row = write_value(&row, timestamp, 1, "v", &Context::default());
        other = write_value(&other, timestamp, 2, "v", &Context::default());
    }
    let value = Some(Bytes::from_static(b"v"));
    let blind = Context::default();
    assert_eq!(row.with_write(dot(99, 1), value.clone(), &blind), Err(TooManySiblings));
    assert!(row.with_write(dot(99, 1), value.clone(), &row.context()).is_ok());
    let both = row.merged_with(&other);
    assert_eq!(both.len(), 2 * MAX_SIBLINGS, "merges are never rejected");
    assert_eq!(both.with_write(dot(99, 1), value.clone(), &blind), Err(TooManySiblings));
    let fewer = both
        .with_write(dot(99, 1), value, &row.context())
        .expect("a write that shrinks the row is accepted");
    assert_eq!(fewer.len(), MAX_SIBLINGS + 1);
}

#[test]
fn merged_row_is_newer_than_inputs_that_share_a_timestamp() {
    let empty = Siblings::default();
    let blind = Context::default();
    let one = write_value(&empty, 5, 1, "a", &blind);
    let two = write_value(&empty, 5, 2, "b", &blind);
    let both = one.merged_with(&two);
    assert!(both.version() > one.version().max(two.version()));
    // Writer (incarnation) 1 writes again after its copy of the row was garbage collected. It
    // starts from an empty row, so the result lacks its earlier value "a".
    let old = write_value(&one, 6, 3, "c", &blind);
    let new = write_value(&empty, 7, 1, "d", &blind);
    let merged = old.merged_with(&new);
    assert!(merged.version() > old.version().max(new.version()));
    assert_eq!(
        sibling_texts(&merged),
        ["c", "d"],
        "a later dot covers earlier dots of its incarnation"
    );
}

#[test]
fn pruning_version_vector_may_resurrect_overwritten_value() {
    let old = write_value(&Siblings::default(), 1, 1, "a", &Context::default());
    let new = write_value(&old, 2, 2, "b", &old.context());
    let next = write_value(&new, 3, 2, "c", &new.context());
    assert_eq!(sibling_texts(&next.merged_with(&old)), ["c"]);
    assert_eq!(
        sibling_texts(&next.with_pruned_version_vector(&new, 1).merged_with(&old)),
        ["a", "c"]
    );
}

#[test]
fn empty_row_has_no_version_or_context() {
    let empty = Siblings::default();
    assert_eq!((empty.version(), empty.context().is_empty(), empty.len()), (None, true, 0));
    assert_eq!(empty.context().latest_timestamp(), None);
}

#[test]
fn encoded_context_is_valid_only_for_its_key() {
    let row = write_value(&Siblings::default(), 1, 1, "a", &Context::default());
    let row = write_value(&row, 2, 2, "b", &Context::default());
    let key = Key::from("k");
    let other = Key::from("l");
    let keyspace = KeyspaceId::DEFAULT;
    let text = row.context().to_text(keyspace, &key);
    assert!(
        text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte)),
        "{text}"
    );
    assert_eq!(Context::from_text(&text, keyspace, &key), Ok(row.context()));
    for (keyspace, key) in [(keyspace, &other), (KeyspaceId(1), &key)] {
        assert_eq!(Context::from_text(&text, keyspace, key), Err(SiblingsDecodeError::OtherKey));
    }
    for bad in ["", "A", "AQ", "????", &text[1..], &format!("{text}A")] {
        assert!(Context::from_text(bad, keyspace, &key).is_err(), "{bad:?}");
    }
    let newer = Context::from_text("AgAAAAAAAAAA", keyspace, &key);
    assert_eq!(newer, Err(SiblingsDecodeError::Version(2)));
}
