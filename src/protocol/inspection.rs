//! Compares the copies that the replicas of one key hold, and describes them without their values.
//!
//! The replicas answer at slightly different moments, so a write that is under way shows as a
//! difference.

use crate::protocol::group::stored::Stored;
use crate::protocol::system::keyspace::Mode;
use crate::protocol::version::dvv::Siblings;
use crate::protocol::version::merging::{Reading, is_sound, joined};
use crate::types::{Merge, Record, Version};

/// The condition of a key at one replica.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum CopyState {
    Value,
    Deleted,
    Expired,
    /// The replica has no record of the key.
    #[default]
    Absent,
    /// The replica has lost its rows, and has no record of the key so far.
    Refilling,
    Damaged,
    Unreachable,
    /// The replica answers with a refusal.
    Unavailable,
}

impl CopyState {
    /// The name at the interfaces.
    pub(crate) fn name(self) -> &'static str {
        match self {
            CopyState::Value => "value",
            CopyState::Deleted => "deleted",
            CopyState::Expired => "expired",
            CopyState::Absent => "absent",
            CopyState::Refilling => "refilling",
            CopyState::Damaged => "damaged",
            CopyState::Unreachable => "unreachable",
            CopyState::Unavailable => "unavailable",
        }
    }
}

/// A replica's record of the key, if it has one; or its state and the reason why it cannot tell.
pub(crate) type CopyAnswer = Result<Option<Record>, (CopyState, String)>;

/// One replica's copy, described.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct CopyView {
    pub(crate) state: CopyState,
    pub(crate) version: Option<Version>,
    pub(crate) size_bytes: Option<u64>,
    pub(crate) age_ms: Option<u64>,
    pub(crate) expires_in_ms: Option<u64>,
    /// Whether the replica has answered, and lacks nothing that another one holds.
    pub(crate) newest: bool,
    pub(crate) note: Option<String>,
}

/// The rules by which the records of a keyspace are read, and the present time.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Inspector {
    pub(crate) mode: Mode,
    pub(crate) merge: Merge,
    pub(crate) now_ms: u64,
}

impl Inspector {
    /// Describes the answers, in their order.
    pub(crate) fn compare(self, answers: Vec<CopyAnswer>) -> Vec<CopyView> {
        let answers: Vec<CopyAnswer> = answers.into_iter().map(|it| self.checked(it?)).collect();
        let records = answers.iter().flatten().flatten().cloned();
        let newest = records.reduce(|a, b| joined(self.merge, a, b));
        let view = |answer: CopyAnswer| match answer {
            Ok(record) => {
                let view = record.as_ref().map(|it| self.describe(it)).unwrap_or_default();
                CopyView { newest: record == newest, ..view }
            }
            Err((state, reason)) => CopyView { state, note: Some(reason), ..CopyView::default() },
        };
        answers.into_iter().map(view).collect()
    }

    /// Takes a malformed record for damage. Drops an expired value, as some replicas have done
    /// already and others have not.
    fn checked(self, record: Option<Record>) -> CopyAnswer {
        let Some(mut record) = record else { return Ok(None) };
        let is_readable = match self.mode {
            Mode::Quorum => is_sound(self.merge, &record),
            Mode::Strong => Stored::from_record(&record).is_ok(),
        };
        if !is_readable {
            return Err((CopyState::Damaged, "its copy is malformed".to_owned()));
        }
        if !self.merge.joins() && record.is_expired(self.now_ms) {
            record.value = None;
        }
        Ok(Some(record))
    }

    fn describe(self, record: &Record) -> CopyView {
        let (size_bytes, siblings) = self.content(record);
        // A row of siblings has an expiry only as the mark of a delete.
        let end = record.expires_at.filter(|_| !self.merge.joins());
        let state = match (size_bytes, end) {
            (Some(_), _) => CopyState::Value,
            (None, Some(_)) => CopyState::Expired,
            (None, None) => CopyState::Deleted,
        };
        CopyView {
            state,
            version: Some(record.version),
            size_bytes: size_bytes.map(|bytes| bytes as u64),
            age_ms: Some(self.now_ms.saturating_sub(record.version.timestamp.wall_ms())),
            expires_in_ms: size_bytes.and(end).map(|end| end.0.saturating_sub(self.now_ms)),
            newest: false,
            note: (siblings > 1).then(|| format!("it holds {siblings} siblings")),
        }
    }

    /// Bytes of the value that a reader gets, if there is one, and the number of its siblings.
    fn content(self, record: &Record) -> (Option<usize>, usize) {
        let reading = match (self.mode, self.merge) {
            (Mode::Strong, _) => {
                let value = Stored::from_record(record).unwrap_or_default().value;
                Reading { value, ..Reading::default() }
            }
            (_, Merge::Lww) => Reading { value: record.value.clone(), ..Reading::default() },
            (_, merge) => Reading::of(&Siblings::of_record(record).unwrap_or_default(), merge),
        };
        let of_siblings: usize = reading.siblings.iter().map(|value| value.len()).sum();
        (reading.value.map(|value| value.len().max(of_siblings)), reading.siblings.len())
    }
}

/// One sentence about the copies, each of which comes with the name of its node.
pub(crate) fn summary(copies: &[(&str, &CopyView)], is_moving: bool) -> String {
    let newest: Vec<&CopyView> = copies.iter().map(|it| it.1).filter(|it| it.newest).collect();
    let held = newest.first().map(|copy| match copy.state {
        CopyState::Value => "the newest value",
        CopyState::Deleted => "the key as deleted",
        CopyState::Expired => "the key as expired",
        _ => "no record of the key",
    });
    let mut clauses = vec![match (held, newest.len(), copies.len()) {
        (None, ..) if copies.iter().any(|(_, copy)| copy.version.is_some()) => {
            "No replica has all writes of the key".to_owned()
        }
        (None, ..) => "No replica can tell what it holds".to_owned(),
        (Some(held), 1, 1) => format!("The only replica has {held}"),
        (Some(held), 1, all) => format!("1 of {all} replicas has {held}"),
        (Some(held), some, all) if some < all => format!("{some} of {all} replicas have {held}"),
        (Some(held), _, all) => format!("All {all} replicas agree and have {held}"),
    }];
    let others = copies.iter().filter(|(_, copy)| !copy.newest);
    clauses.extend(others.map(|(name, copy)| match copy.state {
        CopyState::Value | CopyState::Deleted | CopyState::Expired => format!("{name} is behind"),
        CopyState::Absent => format!("{name} lacks the key"),
        CopyState::Damaged => format!("{name} has a damaged copy"),
        state => format!("{name} is {}", state.name()),
    }));
    clauses.extend(is_moving.then(|| "the partition is moving".to_owned()));
    clauses.join("; ") + "."
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::protocol::version::dvv::Context;
    use crate::types::{Expiry, Incarnation, Timestamp};

    const LWW: Inspector = Inspector { mode: Mode::Quorum, merge: Merge::Lww, now_ms: 1000 };
    const SIBLINGS: Inspector = Inspector { merge: Merge::Siblings, ..LWW };

    fn version(ms: u64) -> Version {
        Version { timestamp: Timestamp::from_wall_ms(ms), incarnation: Incarnation(ms) }
    }

    fn record(ms: u64, value: Option<&'static str>, end_ms: Option<u64>) -> CopyAnswer {
        Ok(Some(Record::new(version(ms), value.map(Bytes::from)).expiring(end_ms.map(Expiry))))
    }

    /// A row with one sibling of three bytes for each of these times.
    fn siblings(times_ms: &[u64]) -> CopyAnswer {
        let write = |row: Siblings, ms: &u64| {
            row.written(version(*ms), Some("abc".into()), &Context::default()).expect("room")
        };
        Ok(times_ms.iter().fold(Siblings::default(), write).to_record())
    }

    fn said(inspector: Inspector, answers: Vec<CopyAnswer>) -> String {
        let copies = inspector.compare(answers);
        summary(&["a", "b", "c"].into_iter().zip(&copies).collect::<Vec<_>>(), false)
    }

    #[test]
    fn a_value_has_its_size_its_age_and_the_time_that_is_left() {
        let copy = LWW.compare(vec![record(400, Some("abc"), Some(1250))]).remove(0);
        assert_eq!((copy.state, copy.size_bytes), (CopyState::Value, Some(3)));
        assert_eq!((copy.age_ms, copy.expires_in_ms), (Some(600), Some(250)));
    }

    #[test]
    fn the_summary_names_each_replica_that_differs() {
        let failed = |state| Err((state, String::new()));
        let cases = [
            (vec![Ok(None), Ok(None)], "All 2 replicas agree and have no record of the key."),
            (
                vec![record(1, Some("x"), None), record(2, None, None), Ok(None)],
                "1 of 3 replicas has the key as deleted; a is behind; c lacks the key.",
            ),
            (
                vec![record(1, Some("x"), Some(5)), record(1, None, Some(5))],
                "All 2 replicas agree and have the key as expired.",
            ),
            (
                vec![record(1, Some("y"), None), record(1, Some("x"), None)],
                "1 of 2 replicas has the newest value; b is behind.",
            ),
            (
                vec![failed(CopyState::Damaged), failed(CopyState::Refilling)],
                "No replica can tell what it holds; a has a damaged copy; b is refilling.",
            ),
        ];
        for (answers, expected) in cases {
            assert_eq!(said(LWW, answers), expected);
        }
    }

    #[test]
    fn of_concurrent_siblings_only_a_copy_with_all_is_the_newest() {
        let apart = said(SIBLINGS, vec![siblings(&[1]), siblings(&[2])]);
        assert_eq!(apart, "No replica has all writes of the key; a is behind; b is behind.");
        let malformed = record(9, Some("x"), None);
        let copies = SIBLINGS.compare(vec![siblings(&[2]), siblings(&[1, 2]), malformed]);
        assert_eq!(copies.iter().map(|it| it.newest).collect::<Vec<_>>(), [false, true, false]);
        assert_eq!(copies[1].size_bytes, Some(6));
        assert_eq!(copies[1].note.as_deref(), Some("it holds 2 siblings"));
        assert_eq!(copies[2].state, CopyState::Damaged);
    }
}
