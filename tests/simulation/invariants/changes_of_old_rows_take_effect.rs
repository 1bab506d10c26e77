//! An acknowledged delete, removal or change of the TTL of a row below the reap floor has its effect
//! on the next quorum read, and on the final read. Nothing else happens to such a row: one that was
//! left alone is unchanged, and one that was reaped stays missing.
//!
//! Each row gets at most one change, so a read has one valid result, or two while the outcome of that
//! change is unknown.

use coterie_core::kv::Reply;

use crate::aged::rows::{Change, DOOMED, KEPT, OldRow, Progress};
use crate::invariants::Violation;

pub(crate) const NAME: &str = "changes_of_old_rows_take_effect";

/// What a read shows of an old row that exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Content {
    has_kept: bool,
    has_doomed: bool,
    has_ttl: bool,
}

/// Checks a read of `row` at a quorum that overlaps that of its change.
pub(crate) fn check(row: &OldRow, read: &Reply) -> Option<Violation> {
    let found = read.value.as_ref().map(|value| {
        let text = String::from_utf8_lossy(value);
        let has_ttl = read.receipt.expires_at.is_some();
        Content { has_kept: text.contains(KEPT), has_doomed: text.contains(DOOMED), has_ttl }
    });
    let initial = Content {
        has_kept: true,
        has_doomed: row.kind.has_parts(),
        has_ttl: row.change == Change::RemoveTtl,
    };
    let before = (!row.change.starts_missing()).then_some(initial);
    let after = match row.change {
        Change::Nothing | Change::WasDeleted | Change::HasExpired => before,
        Change::Delete => None,
        Change::Remove => Some(Content { has_doomed: false, ..initial }),
        Change::SetTtl | Change::RemoveTtl => {
            Some(Content { has_ttl: !initial.has_ttl, ..initial })
        }
    };
    let progress = row.progress.get();
    let is_valid = match progress {
        Progress::NotSent => found == before,
        Progress::Sent => found == before || found == after,
        Progress::Acknowledged => found == after,
    };
    (!is_valid).then(|| Violation {
        invariant: NAME,
        detail: format!("{} reads as {found:?}, and its change is {progress:?}", row.key),
    })
}

#[test]
fn acknowledged_change_must_be_visible() {
    use crate::aged::rows::RowKind;

    let values = [Some("doomed kept"), Some("kept"), None];
    let reads = values.map(|value| Reply { value: value.map(Into::into), ..Reply::default() });
    for (change, progress, expected) in [
        (Change::Nothing, Progress::NotSent, [true, false, false]),
        (Change::WasDeleted, Progress::NotSent, [false, false, true]),
        (Change::Delete, Progress::Sent, [true, false, true]),
        (Change::Delete, Progress::Acknowledged, [false, false, true]),
        (Change::Remove, Progress::Acknowledged, [false, true, false]),
        (Change::SetTtl, Progress::Acknowledged, [false, false, false]),
        (Change::RemoveTtl, Progress::Acknowledged, [true, false, false]),
    ] {
        let row = OldRow::new(RowKind::Set, change, 0);
        row.progress.set(progress);
        let are_valid = reads.each_ref().map(|read| check(&row, read).is_none());
        assert_eq!(are_valid, expected, "{row:?}");
    }
}
