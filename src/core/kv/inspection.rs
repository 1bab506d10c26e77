//! Compares the replicas' copies of one key, and describes them without revealing their values.
//!
//! The replicas respond at slightly different times, so a write that is still in flight can make
//! their copies appear to differ.

use crate::cluster::system::keyspace::Mode;
use crate::collection::summary::{CollectionSummary, ReportedValue};
use crate::shard::stored::StoredValue;
use crate::types::{MergeStrategy, RowData, Version};
use crate::version::content::CrdtContent;
use crate::version::dvv::CrdtRow;
use crate::version::merging::{is_valid_record, merge_records};

/// The state of a key on one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum CopyState {
    /// The replica has a live value, which is neither deleted nor expired.
    Value,
    /// The replica has a tombstone for the key.
    Deleted,
    /// The replica has a record of the key, but the value's TTL has elapsed.
    Expired,
    /// The replica has no record of the key.
    #[default]
    Absent,
    /// The replica has lost its data and is copying it back from other replicas. It has no record
    /// of the key yet.
    Refilling,
    /// The replica's record is malformed or cannot be read from storage.
    Corrupt,
    /// The replica's node is not connected, or did not respond before the timeout.
    Unreachable,
    /// The replica was reachable, but rejected the request to read the key.
    Unavailable,
}

names!(CopyState: Value = "value", Deleted = "deleted", Expired = "expired", Absent = "absent",
    Refilling = "refilling", Corrupt = "corrupt", Unreachable = "unreachable",
    Unavailable = "unavailable");

/// One replica's response when a key is inspected. `Ok` holds the replica's record of the key, if
/// it has one. `Err` means that the copy could not be read, and holds the state to report and the
/// reason.
pub type KeyCopyResponse = Result<Option<RowData>, (CopyState, String)>;

/// The description of one replica's copy of a key, as shown to an operator. It does not include the
/// value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyCopyView {
    /// Whether the replica has a live value and, if not, why.
    pub state: CopyState,
    /// The version of the replica's record, or `None` if it has no record or could not be read.
    pub version: Option<Version>,
    /// The size of the value in bytes, or the combined size if there are siblings. `None` if there
    /// is no live value, or if it is a collection.
    pub size_bytes: Option<u64>,
    /// The type and the length of the value, if it is a collection.
    pub collection: Option<CollectionSummary>,
    /// The milliseconds elapsed since the timestamp of `version`, or 0 if that timestamp is in the
    /// future. `None` if there is no version.
    pub age_ms: Option<u64>,
    /// The remaining TTL in milliseconds, or `None` if there is no live value or it has no TTL.
    pub expires_in_ms: Option<u64>,
    /// Whether the replica responded and has every write to the key that any other replica has.
    pub newest: bool,
    /// Details for the operator: why the copy could not be read, or the number of siblings if there
    /// is more than one.
    pub note: Option<String>,
}

/// Compares and describes the replicas' records of a key. It holds what is needed to interpret a
/// record: the keyspace's mode and merge strategy, and the current time.
#[derive(Clone, Copy, Debug)]
pub struct KeyInspector {
    /// The keyspace's mode (quorum or strong), which determines the format of its records.
    pub mode: Mode,
    /// The keyspace's merge strategy, used to merge the copies into the newest state of the key.
    pub merge: MergeStrategy,
    /// The current wall-clock time in Unix milliseconds, used to compute ages and detect expiry.
    pub now_ms: u64,
}

impl KeyInspector {
    /// Compares the replicas' responses for one key, and returns a description of each replica's
    /// copy, in the same order.
    pub fn compare_copies(self, responses: Vec<KeyCopyResponse>) -> Vec<KeyCopyView> {
        let responses: Vec<KeyCopyResponse> =
            responses.into_iter().map(|item| self.normalize_record(item?)).collect();
        let records = responses.iter().flatten().flatten().cloned();
        let newest = records.reduce(|a, b| merge_records(self.merge, a, b));
        let view = |response: KeyCopyResponse| match response {
            Ok(record) => {
                let view = record.as_ref().map(|item| self.describe_copy(item)).unwrap_or_default();
                KeyCopyView { newest: self.have_same_content(&record, &newest), ..view }
            }
            Err((state, reason)) => {
                KeyCopyView { state, note: Some(reason), ..KeyCopyView::default() }
            }
        };
        responses.into_iter().map(view).collect()
    }

    /// Returns whether two copies of a key have the same content. In keyspaces that keep concurrent
    /// writes, a record's version depends on the order in which writes were merged. Such records
    /// are therefore compared by the writes that they contain.
    fn have_same_content(self, one: &Option<RowData>, other: &Option<RowData>) -> bool {
        let row = |record: &Option<RowData>| CrdtRow::from_record(record.as_ref()?).ok();
        match self.merge.is_crdt().then(|| row(one).zip(row(other))).flatten() {
            Some((one, other)) => one.has_same_content(&other),
            None => one == other,
        }
    }

    /// Prepares one replica's record for comparison. A malformed record is reported as corrupt. An
    /// expired value is removed from the record, so that replicas that have already removed it do
    /// not appear to differ.
    fn normalize_record(self, record: Option<RowData>) -> KeyCopyResponse {
        let Some(mut record) = record else { return Ok(None) };
        let is_readable = match self.mode {
            Mode::Quorum => is_valid_record(self.merge, &record),
            Mode::Strong => StoredValue::from_record(&record).is_ok(),
        };
        if !is_readable {
            return Err((CopyState::Corrupt, "the stored record is malformed".to_owned()));
        }
        if !self.merge.is_crdt() && record.is_expired(self.now_ms) {
            record.value = None;
        }
        Ok(Some(record))
    }

    fn describe_copy(self, record: &RowData) -> KeyCopyView {
        let (size_bytes, siblings) = self.value_size_and_sibling_count(record);
        // The expiry of an empty CRDT row only marks a deleted key, and is not a TTL.
        let is_empty_row =
            self.merge.is_crdt() && CrdtRow::from_record(record).is_ok_and(|row| row.is_empty());
        let expiry = record.expires_at.filter(|_| !is_empty_row);
        let state = match (size_bytes, expiry) {
            (Some(_), _) => CopyState::Value,
            (None, Some(_)) => CopyState::Expired,
            (None, None) => CopyState::Deleted,
        };
        let stored = StoredValue::from_record(record).ok().filter(|_| self.mode == Mode::Strong);
        let collection =
            stored.and_then(|stored| ReportedValue::new(stored.kind, stored.value).collection);
        KeyCopyView {
            state,
            version: Some(record.version),
            size_bytes: size_bytes.filter(|_| collection.is_none()).map(|bytes| bytes as u64),
            collection,
            age_ms: Some(self.now_ms.saturating_sub(record.version.timestamp.wall_ms())),
            expires_in_ms: size_bytes
                .and(expiry)
                .map(|expiry| expiry.0.saturating_sub(self.now_ms)),
            newest: false,
            note: (siblings > 1).then(|| format!("it holds {siblings} siblings")),
        }
    }

    /// Returns the size in bytes of the value that a read would return, if any, and the number of
    /// siblings. If there are siblings, the size is their combined size.
    fn value_size_and_sibling_count(self, record: &RowData) -> (Option<usize>, usize) {
        let reading = match (self.mode, self.merge) {
            (Mode::Strong, _) => {
                let value = StoredValue::from_record(record).unwrap_or_default().value;
                CrdtContent { value, ..CrdtContent::default() }
            }
            (_, MergeStrategy::Lww) => {
                CrdtContent { value: record.value.clone(), ..CrdtContent::default() }
            }
            (_, merge) => {
                let row = CrdtRow::from_record(record).unwrap_or_default();
                CrdtContent::from_row(&row, merge, self.now_ms)
            }
        };
        let sibling_bytes: usize = reading.siblings.iter().map(|value| value.len()).sum();
        (reading.value.map(|value| value.len().max(sibling_bytes)), reading.siblings.len())
    }
}

/// Summarizes in one sentence how the replicas' copies of a key compare. Each copy is paired with
/// the name of its node. `is_moving` is whether the key's partition is being transferred.
pub fn summarize_copies(copies: &[(&str, &KeyCopyView)], is_moving: bool) -> String {
    let newest: Vec<&KeyCopyView> =
        copies.iter().map(|item| item.1).filter(|item| item.newest).collect();
    let description = newest.first().map(|copy| match copy.state {
        CopyState::Value => "the newest value",
        CopyState::Deleted => "the key as deleted",
        CopyState::Expired => "the key as expired",
        _ => "no record of the key",
    });
    let mut clauses = vec![match (description, newest.len(), copies.len()) {
        (None, ..) if copies.iter().any(|(_, copy)| copy.version.is_some()) => {
            "No replica has all writes to the key".to_owned()
        }
        (None, ..) => "No replica could be read".to_owned(),
        (Some(description), 1, 1) => format!("The only replica has {description}"),
        (Some(description), 1, all) => format!("1 of {all} replicas has {description}"),
        (Some(description), some, all) if some < all => {
            format!("{some} of {all} replicas have {description}")
        }
        (Some(description), _, all) => format!("All {all} replicas agree and have {description}"),
    }];
    let others = copies.iter().filter(|(_, copy)| !copy.newest);
    clauses.extend(others.map(|(name, copy)| match copy.state {
        CopyState::Value | CopyState::Deleted | CopyState::Expired => format!("{name} is behind"),
        CopyState::Absent => format!("{name} is missing the key"),
        CopyState::Corrupt => format!("{name} has a corrupt copy"),
        state => format!("{name} is {}", state.name()),
    }));
    clauses.extend(is_moving.then(|| "the partition is moving".to_owned()));
    clauses.join("; ") + "."
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{Expiry, Incarnation, Timestamp};
    use crate::version::update::CrdtChange;

    const LWW: KeyInspector =
        KeyInspector { mode: Mode::Quorum, merge: MergeStrategy::Lww, now_ms: 1000 };
    const SIBLINGS: KeyInspector = KeyInspector { merge: MergeStrategy::Siblings, ..LWW };

    fn version_at_ms(ms: u64) -> Version {
        Version { timestamp: Timestamp::from_wall_ms(ms), incarnation: Incarnation(ms) }
    }

    fn response_with_record(
        ms: u64,
        value: Option<&'static str>,
        expiry_ms: Option<u64>,
    ) -> KeyCopyResponse {
        Ok(Some(
            RowData::new(version_at_ms(ms), value.map(Bytes::from))
                .with_expiry(expiry_ms.map(Expiry)),
        ))
    }

    /// Returns a replica's response that holds one concurrent value (sibling) of three bytes for
    /// each of the given write times.
    fn response_with_siblings(times_ms: &[u64]) -> KeyCopyResponse {
        let write = |row: CrdtRow, ms: &u64| {
            let put = CrdtChange::Put("abc".into());
            row.with_change(MergeStrategy::Siblings, version_at_ms(*ms), put, None)
        };
        Ok(times_ms.iter().fold(CrdtRow::default(), write).to_record())
    }

    fn compare_and_summarize(inspector: KeyInspector, responses: Vec<KeyCopyResponse>) -> String {
        let copies = inspector.compare_copies(responses);
        summarize_copies(&["a", "b", "c"].into_iter().zip(&copies).collect::<Vec<_>>(), false)
    }

    #[test]
    fn copy_reports_size_age_and_remaining_ttl() {
        let copy =
            LWW.compare_copies(vec![response_with_record(400, Some("abc"), Some(1250))]).remove(0);
        assert_eq!((copy.state, copy.size_bytes), (CopyState::Value, Some(3)));
        assert_eq!((copy.age_ms, copy.expires_in_ms), (Some(600), Some(250)));
    }

    #[test]
    fn summary_names_each_divergent_replica() {
        let failed = |state| Err((state, String::new()));
        let cases = [
            (vec![Ok(None), Ok(None)], "All 2 replicas agree and have no record of the key."),
            (
                vec![
                    response_with_record(1, Some("x"), None),
                    response_with_record(2, None, None),
                    Ok(None),
                ],
                "1 of 3 replicas has the key as deleted; a is behind; c is missing the key.",
            ),
            (
                vec![
                    response_with_record(1, Some("x"), Some(5)),
                    response_with_record(1, None, Some(5)),
                ],
                "All 2 replicas agree and have the key as expired.",
            ),
            (
                vec![
                    response_with_record(1, Some("y"), None),
                    response_with_record(1, Some("x"), None),
                ],
                "1 of 2 replicas has the newest value; b is behind.",
            ),
            (
                vec![failed(CopyState::Corrupt), failed(CopyState::Refilling)],
                "No replica could be read; a has a corrupt copy; b is refilling.",
            ),
        ];
        for (responses, expected) in cases {
            assert_eq!(compare_and_summarize(LWW, responses), expected);
        }
    }

    #[test]
    fn copy_is_newest_only_if_it_has_all_siblings() {
        let diverged = compare_and_summarize(
            SIBLINGS,
            vec![response_with_siblings(&[1]), response_with_siblings(&[2])],
        );
        assert_eq!(diverged, "No replica has all writes to the key; a is behind; b is behind.");
        let malformed = response_with_record(9, Some("x"), None);
        let copies = SIBLINGS.compare_copies(vec![
            response_with_siblings(&[2]),
            response_with_siblings(&[1, 2]),
            malformed,
        ]);
        assert_eq!(copies.iter().map(|item| item.newest).collect::<Vec<_>>(), [false, true, false]);
        assert_eq!(copies[1].size_bytes, Some(6));
        assert_eq!(copies[1].note.as_deref(), Some("it holds 2 siblings"));
        assert_eq!(copies[2].state, CopyState::Corrupt);
    }
}
