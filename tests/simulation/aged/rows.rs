//! The old rows of an aged cluster: how each was written, and how a client changes it.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::Operation;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Key, MergeStrategy};
use coterie_core::version::fields::{FieldAction, FieldOperation};

use crate::requests::SetUpdate;

/// The value, field or element that every old row has until it is deleted.
pub(crate) const KEPT: &str = "kept";

/// The field or element that [`Change::Remove`] removes.
pub(crate) const DOOMED: &str = "doomed";

/// A TTL that outlasts the run.
pub(super) const LONG_TTL: Ttl = Ttl::After(Duration::from_secs(3600));

/// A TTL that ends long before the floors pass its row.
const SHORT_TTL: Ttl = Ttl::After(Duration::from_millis(100));

/// The size of a field that makes a record slow to copy over a limited link.
const PADDING_BYTES: usize = 600;

/// What an old row holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RowKind {
    Value,
    Siblings,
    /// A record with a value, a counter and a set.
    Fields,
    /// A record that is a bare set.
    Set,
}

/// What happens to an old row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    /// The row is only read.
    Nothing,
    /// The row has been deleted and reaped before the clients start.
    WasDeleted,
    /// The row has expired and been reaped before the clients start.
    HasExpired,
    Delete,
    /// Removes [`DOOMED`] from a record.
    Remove,
    SetTtl,
    RemoveTtl,
}

/// How far the change of a row has got.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Progress {
    NotSent,
    /// The change may or may not take effect.
    Sent,
    Acknowledged,
}

/// A key that was written before the floors rose, and is changed at most once.
#[derive(Debug)]
pub(crate) struct OldRow {
    pub(crate) key: Key,
    pub(crate) kind: RowKind,
    pub(crate) change: Change,
    pub(crate) progress: Cell<Progress>,
}

pub(super) fn keyspace_for(merge: MergeStrategy) -> &'static str {
    match merge {
        MergeStrategy::Lww => "old-values",
        MergeStrategy::Siblings => "old-siblings",
        MergeStrategy::Record => "old-records",
    }
}

impl RowKind {
    pub(super) const ALL: [RowKind; 4] =
        [RowKind::Value, RowKind::Siblings, RowKind::Fields, RowKind::Set];

    pub(super) fn merge(self) -> MergeStrategy {
        match self {
            RowKind::Value => MergeStrategy::Lww,
            RowKind::Siblings => MergeStrategy::Siblings,
            RowKind::Fields | RowKind::Set => MergeStrategy::Record,
        }
    }

    /// Returns whether such a row starts with [`DOOMED`].
    pub(crate) fn has_parts(self) -> bool {
        self.merge() == MergeStrategy::Record
    }

    /// Returns the changes that apply to such a row.
    pub(super) fn changes(self) -> impl Iterator<Item = Change> {
        use Change::{Delete, HasExpired, Nothing, Remove, RemoveTtl, SetTtl, WasDeleted};
        let all = [Nothing, WasDeleted, HasExpired, Delete, Remove, SetTtl, RemoveTtl];
        all.into_iter().filter(move |change| *change != Remove || self.has_parts())
    }
}

impl Change {
    /// Returns whether the row is missing when the clients start.
    pub(crate) fn starts_missing(self) -> bool {
        matches!(self, Change::WasDeleted | Change::HasExpired)
    }

    /// Returns the client's request, if it sends one.
    pub(crate) fn operation(self, kind: RowKind) -> Option<Operation> {
        Some(match self {
            Change::Nothing | Change::WasDeleted | Change::HasExpired => return None,
            Change::Delete => Operation::Delete,
            Change::Remove if kind == RowKind::Set => {
                let update = SetUpdate { remove: elements(&[DOOMED]), ..SetUpdate::default() };
                Operation::UpdateSet { update, ttl: None }
            }
            Change::Remove => {
                Operation::Update { operations: vec![on(DOOMED, FieldAction::Remove)], ttl: None }
            }
            Change::SetTtl => Operation::Expire(LONG_TTL),
            Change::RemoveTtl => Operation::Expire(Ttl::Never),
        })
    }
}

impl OldRow {
    /// `number` distinguishes the rows that have the same kind and change.
    pub(crate) fn new(kind: RowKind, change: Change, number: usize) -> OldRow {
        let key = Key::from(format!("{kind:?}/{change:?}/{number}"));
        OldRow { key, kind, change, progress: Cell::new(Progress::NotSent) }
    }

    pub(super) fn keyspace(&self) -> &'static str {
        keyspace_for(self.kind.merge())
    }

    /// Returns the requests that have created the row.
    pub(crate) fn past(&self) -> Vec<Operation> {
        let ttl = match self.change {
            Change::HasExpired => Some(SHORT_TTL),
            Change::RemoveTtl => Some(LONG_TTL),
            _ => None,
        };
        let put = Operation::Put { value: Bytes::from(KEPT), ttl };
        let mut past = match self.kind {
            RowKind::Value => vec![put],
            RowKind::Siblings => vec![put.clone(), put],
            RowKind::Fields => {
                let operations = vec![
                    on(KEPT, FieldAction::AddElements(elements(&["element"]))),
                    on(DOOMED, FieldAction::Increment(1)),
                    on("padding", FieldAction::Set(vec![b'.'; PADDING_BYTES].into())),
                ];
                vec![Operation::Update { operations, ttl }]
            }
            RowKind::Set => {
                let update = SetUpdate { add: elements(&[KEPT, DOOMED]), ..SetUpdate::default() };
                vec![Operation::UpdateSet { update, ttl }]
            }
        };
        past.extend((self.change == Change::WasDeleted).then_some(Operation::Delete));
        past
    }
}

fn elements(names: &[&'static str]) -> BTreeSet<Bytes> {
    names.iter().copied().map(Bytes::from).collect()
}

fn on(field: &'static str, action: FieldAction) -> FieldOperation {
    FieldOperation { field: Bytes::from(field), action }
}
