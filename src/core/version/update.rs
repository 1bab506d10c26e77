//! Updates of rows in siblings and record keyspaces.
//!
//! The coordinator builds a [`RowUpdate`], reads the key first if the update requires it, and sends
//! the update to one owner. That owner calls [`RowUpdate::apply_to_row`], which takes these steps
//! under a single dot:
//!
//! 1. It prunes the expired lifetimes that it need not keep any longer, and records the expiry of
//!    the others.
//! 2. It applies the change.
//! 3. It records the TTL that the update requests or inherits.
//! 4. It prunes the offsets that no subtotal can need any more.

mod codec;
mod editor;
mod undo_log;

use bytes::Bytes;

use crate::types::{Expiry, MergeStrategy, RowData, Timestamp, Version};
use crate::version::delta::Delta;
use crate::version::dvv::lifetime::Lifetime;
use crate::version::dvv::{
    Context, CrdtDecodeError, CrdtRow, Entry, MAX_RECORD_BYTES, MAX_RECORD_ITEMS, MAX_SIBLINGS,
    MAX_SIBLINGS_BYTES, NEVER, Payload,
};
use crate::version::fields::{FieldAction, FieldOperation, FieldResult};
use editor::RowEditor;
use undo_log::UndoLog;

/// The number of writers up to which a context may grow the clock of a siblings row without a prior
/// read. That read restricts the context to real writers, so forged ones cannot fill the row.
pub(super) const MAX_UNVERIFIED_WRITERS: usize = 256;

/// A client's change to a key in a siblings or record keyspace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CrdtChange {
    /// Replaces the content that the client has seen with a bare value.
    Put(Bytes),
    /// Removes the content that the client has seen.
    Delete,
    /// Applies operations to the fields of a record, atomically and in order.
    Fields(Vec<FieldOperation>),
    /// Changes only the expiry.
    Expire,
}

/// A change, with everything that the coordinator has determined for it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowUpdate {
    /// The change to the content.
    pub change: CrdtChange,
    /// Restricts removals to what the client has read. Without a context, they affect all entries
    /// of a record, but no siblings.
    pub context: Option<Context>,
    /// The writes that the owner must have before it applies the update.
    pub observed: Context,
    /// Whether the coordinator has not read the key, and so has not verified the context.
    pub has_skipped_read: bool,
    /// The requested expiry, which may be [`NEVER`].
    pub expiry: Option<Expiry>,
    /// The expiry under the keyspace's default TTL.
    pub default_expiry: Option<Expiry>,
}

/// The state of the owner that applies an update.
#[derive(Clone, Copy, Debug)]
pub struct OwnerState {
    /// The keyspace's merge strategy.
    pub merge: MergeStrategy,
    /// A new timestamp and the owner's incarnation. The timestamp must be above the stored version
    /// and [`RowUpdate::latest_timestamp`].
    pub dot: Version,
    /// The Unix millisecond up to which keys have expired.
    pub now_ms: u64,
    /// The partition's reap floor. All owners have the updates at or below it.
    pub floor: Timestamp,
}

/// The result of a successful update.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedUpdate {
    /// The new row.
    pub record: RowData,
    /// The difference from the previous row, unless a context has added other writes to the clock.
    pub delta: Option<Delta>,
    /// Whether the key had unexpired content before the update.
    pub existed: bool,
    /// Whether the update has left the key without content.
    pub is_empty: bool,
    /// The result of each field operation.
    pub results: Vec<FieldResult>,
    /// Whether the update added a value, an element or a subtotal.
    pub adds_content: bool,
}

/// The reason why an owner did not apply an update.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum UpdateError {
    /// The stored row cannot be decoded, or the change is not valid in the keyspace.
    #[error("the stored row or the update is malformed")]
    Corrupt,
    /// The owner's row lacks writes in [`RowUpdate::observed`].
    #[error("the replica has not received all writes that the update must supersede")]
    ContextNotReached,
    /// The coordinator has skipped the prior read, but the owner's row shows that it is needed.
    #[error("the key must be read before this update")]
    PriorReadRequired,
    /// The write would exceed the limit on the number or total size of siblings.
    #[error("write would exceed the limit on the number or total size of siblings")]
    TooManySiblings,
    /// The update would exceed [`MAX_RECORD_ITEMS`] or [`MAX_RECORD_BYTES`].
    #[error("update would exceed the limit on the size of a record")]
    RecordTooLarge,
    /// An increment would overflow the total or the owner's subtotal.
    #[error("increment would overflow a signed 64-bit integer")]
    Overflow,
    /// An operation does not apply to the type of its field or record.
    #[error("operation does not apply to the type of the stored value")]
    WrongType {
        /// How the types differ.
        mismatch: TypeMismatch,
        /// The index of the operation in [`CrdtChange::Fields`].
        operation_index: u16,
    },
    /// The client's context lacks the subtotal of a counter that has changed since.
    #[error("a counter has changed and is not in the context; read again, with fewer fields")]
    StaleContext,
}

/// How an operation conflicts with the stored type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TypeMismatch {
    /// An increment of a value that is not a decimal integer.
    NotAnInteger,
    /// An increment of a set, or a bare increment of a record with named fields.
    IsCollection,
    /// An operation on the elements of something other than a set.
    NotASet,
    /// An operation on a named field of a bare value, counter or set.
    NotARecord,
}

impl TypeMismatch {
    /// All variants, in the order of their discriminants.
    pub const ALL: [TypeMismatch; 4] = [
        TypeMismatch::NotAnInteger,
        TypeMismatch::IsCollection,
        TypeMismatch::NotASet,
        TypeMismatch::NotARecord,
    ];
}

impl CrdtChange {
    /// Returns true if this change is valid in a keyspace with the given merge strategy.
    pub fn is_valid_for(&self, merge: MergeStrategy) -> bool {
        match self {
            CrdtChange::Put(_) | CrdtChange::Delete | CrdtChange::Expire => merge.is_crdt(),
            CrdtChange::Fields(operations) => {
                merge == MergeStrategy::Record && operations.iter().all(FieldOperation::is_utf8)
            }
        }
    }
}

impl RowUpdate {
    /// Creates an update without a context or a TTL.
    pub fn new(change: CrdtChange) -> RowUpdate {
        RowUpdate {
            change,
            context: None,
            observed: Context::default(),
            has_skipped_read: false,
            expiry: None,
            default_expiry: None,
        }
    }

    /// Returns true if the coordinator must read the key from a quorum and call
    /// [`RowUpdate::set_observed_clock`], so that the update supersedes all acknowledged writes.
    /// The owner can still require that read for any other update.
    ///
    /// Increments and additions need the read only for their replies and type checks. They skip it
    /// if the write `favors_availability`.
    pub fn requires_prior_read(&self, merge: MergeStrategy, favors_availability: bool) -> bool {
        let is_record = merge == MergeStrategy::Record;
        let supersedes = |operation: &FieldOperation| match &operation.action {
            FieldAction::Set(_) | FieldAction::Remove => true,
            FieldAction::RemoveElements(elements) => !elements.is_empty(),
            FieldAction::Increment(_) | FieldAction::AddElements(_) => false,
        };
        match &self.change {
            CrdtChange::Put(_) => is_record,
            CrdtChange::Delete => is_record || self.context.is_none(),
            CrdtChange::Fields(operations) => {
                let may_set_ttl = self.expiry.or(self.default_expiry).is_some();
                !favors_availability || may_set_ttl || operations.iter().any(supersedes)
            }
            CrdtChange::Expire => true,
        }
    }

    /// Calls [`RowUpdate::set_observed_clock`] with the clock of the row `read`.
    #[cfg(any(test, feature = "testing"))]
    pub fn set_prior_read(&mut self, merge: MergeStrategy, read: Option<&RowData>) {
        let clock = read.and_then(|record| Context::from_clock_of(record).ok());
        self.set_observed_clock(merge, clock.unwrap_or_default());
    }

    /// Records the clock that the coordinator has read from a quorum.
    pub fn set_observed_clock(&mut self, merge: MergeStrategy, read: Context) {
        if let Some(context) = &mut self.context {
            context.restrict_to(&read.clock);
        }
        if merge == MergeStrategy::Siblings && self.change == CrdtChange::Delete {
            self.context.get_or_insert_with(|| read.clone());
        }
        self.observed = read;
    }

    /// Returns the highest timestamp that the update refers to. Its dot must be later.
    pub fn latest_timestamp(&self) -> Option<Timestamp> {
        let seen = self.context.as_ref().and_then(Context::latest_timestamp);
        seen.max(self.observed.latest_timestamp())
    }

    /// Returns the approximate size in bytes, without encoding overhead.
    pub fn size_bytes(&self) -> usize {
        let change = match &self.change {
            CrdtChange::Put(value) => value.len(),
            CrdtChange::Fields(operations) => {
                operations.iter().map(FieldOperation::size_bytes).sum()
            }
            CrdtChange::Delete | CrdtChange::Expire => 0,
        };
        change + self.context.as_ref().map_or(0, Context::size_bytes) + self.observed.size_bytes()
    }

    /// Encodes the update for the owner that applies it.
    pub fn encode(&self) -> Bytes {
        codec::encode_update(self)
    }

    /// Decodes the output of [`RowUpdate::encode`].
    pub fn decode(bytes: Bytes) -> Result<RowUpdate, CrdtDecodeError> {
        codec::decode_update(bytes)
    }

    /// Calls [`RowUpdate::apply_to_row`] with the row that `stored` encodes, and checks the
    /// outcome against a copy of that row.
    #[cfg(any(test, feature = "testing"))]
    pub fn apply(
        &self,
        stored: Option<&RowData>,
        owner: OwnerState,
    ) -> Result<AppliedUpdate, UpdateError> {
        let row = stored.map(CrdtRow::from_record).transpose().map_err(|_| UpdateError::Corrupt)?;
        let before = row.unwrap_or_default();
        let mut row = before.clone();
        let result = self.apply_to_row(&mut row, stored, owner);
        match &result {
            Ok(applied) => debug_assert_eq!(applied.delta, Delta::between(&before, &row)),
            Err(_) => debug_assert_eq!(row, before, "a rejected update must be undone"),
        }
        result
    }

    /// Applies the update to the owner's stored row, which is empty for a missing key. `stored` must
    /// be the record of `row`, or `None`.
    ///
    /// # Errors
    /// Returns an [`UpdateError`] if the update cannot be applied. It then has no effect.
    pub fn apply_to_row(
        &self,
        row: &mut CrdtRow,
        stored: Option<&RowData>,
        owner: OwnerState,
    ) -> Result<AppliedUpdate, UpdateError> {
        let mut undo_log = UndoLog::new(row);
        let mut result = self.edit_row(row, stored, &mut undo_log, owner);
        match &mut result {
            Ok(applied) => applied.delta = undo_log.into_delta(row),
            Err(_) => undo_log.undo(row),
        }
        result
    }

    /// Returns a result without a delta. An error can leave `row` partly updated.
    fn edit_row(
        &self,
        row: &mut CrdtRow,
        stored: Option<&RowData>,
        undo_log: &mut UndoLog,
        owner: OwnerState,
    ) -> Result<AppliedUpdate, UpdateError> {
        if !self.change.is_valid_for(owner.merge) {
            return Err(UpdateError::Corrupt);
        }
        let clock = Context::new(row.clock.clone(), []);
        // The owner may have reaped the writes at or below the floor, and would never cover them.
        if !clock.covers(&self.observed.clone().retain_entries_later_than(owner.floor)) {
            return Err(UpdateError::ContextNotReached);
        }
        let nothing = Context::default();
        let is_siblings = owner.merge == MergeStrategy::Siblings;
        let context = self.context.as_ref().or(is_siblings.then_some(&nothing));
        let mut editor = RowEditor::new(row, undo_log, owner, context);
        let lifetime_before = editor.lifetime().clone();
        let existed = editor.live_content().next().is_some();
        let mut results = Vec::new();
        let initial_expiry = self.expiry.or(self.default_expiry);
        match &self.change {
            CrdtChange::Put(value) => editor.put(value, initial_expiry.unwrap_or(NEVER))?,
            CrdtChange::Delete => editor.delete()?,
            CrdtChange::Fields(operations) => {
                results = editor.apply_operations(operations)?;
                editor.record_ttl(if existed { self.expiry } else { initial_expiry });
            }
            CrdtChange::Expire => editor.record_ttl(self.expiry),
        }
        editor.prune_offsets(owner.floor);

        let lifetime = editor.lifetime().clone();
        let is_empty = editor.live_content().next().is_none();
        let adds_content = undo_log.adds_content();
        if is_siblings && let Some(context) = &self.context {
            // This also replaces the siblings that the client has read from other replicas.
            let writers_before = row.clock.0.len();
            row.clock.add_all(&context.clock);
            if self.has_skipped_read
                && row.clock.0.len() > writers_before.max(MAX_UNVERIFIED_WRITERS)
            {
                return Err(UpdateError::PriorReadRequired);
            }
        }
        let record = undo_log.encode(row, stored).ok_or(UpdateError::Corrupt)?;
        // The entries and their encoding are upper bounds, which spare most records the count.
        let may_exceed_limits = is_siblings
            || row.entries.len() > MAX_RECORD_ITEMS
            || record.value_len() > MAX_RECORD_BYTES;
        if adds_content && may_exceed_limits {
            let before = || RowSize::of(undo_log.entries_before(row), &lifetime_before);
            self.check_limits(owner.merge, &before, RowSize::of(row.entries.iter(), &lifetime))?;
        }
        Ok(AppliedUpdate { record, delta: None, existed, is_empty, results, adds_content })
    }

    /// Rejects an update that grows the row beyond a limit. Merges can exceed the limits, so an
    /// update that does not grow such a row is allowed.
    fn check_limits(
        &self,
        merge: MergeStrategy,
        before: &dyn Fn() -> RowSize,
        after: RowSize,
    ) -> Result<(), UpdateError> {
        let grows_past = |quantity: fn(RowSize) -> usize, max: usize| {
            quantity(after) > max && quantity(after) > quantity(before())
        };
        if merge == MergeStrategy::Siblings {
            let is_too_large = grows_past(|size| size.values, MAX_SIBLINGS)
                || (after.values > 1 && grows_past(|size| size.bytes, MAX_SIBLINGS_BYTES));
            return if is_too_large { Err(UpdateError::TooManySiblings) } else { Ok(()) };
        }
        // A put is limited by the maximum size of a value, unless it leaves other values.
        let is_single_value = matches!(self.change, CrdtChange::Put(_)) && after.values == 1;
        let is_too_large = grows_past(|size| size.items, MAX_RECORD_ITEMS)
            || (!is_single_value && grows_past(|size| size.bytes, MAX_RECORD_BYTES));
        if is_too_large { Err(UpdateError::RecordTooLarge) } else { Ok(()) }
    }
}

/// The quantities of a key that are limited. They include nothing that a client cannot remove.
#[derive(Clone, Copy, Default)]
struct RowSize {
    /// The number of values, including concurrent ones.
    values: usize,
    /// The number of distinct set elements, plus the number of fields that are not sets.
    items: usize,
    bytes: usize,
}

impl RowSize {
    /// Measures the content of `lifetime` among the sorted `entries`.
    fn of<'a>(entries: impl IntoIterator<Item = &'a Entry>, lifetime: &Lifetime) -> RowSize {
        let mut size = RowSize::default();
        let mut previous: Option<&Entry> = None;
        for entry in entries.into_iter().filter(|it| it.is_content() && lifetime.contains(it)) {
            let in_field = previous.filter(|previous| previous.field == entry.field);
            if in_field.is_none() {
                size.bytes += entry.field.len();
            }
            let is_new_item = match &entry.payload {
                Payload::Element(_) => in_field.is_none_or(|other| other.payload != entry.payload),
                _ => in_field.is_none(),
            };
            size.items += usize::from(is_new_item);
            size.values += usize::from(matches!(entry.payload, Payload::Value(_)));
            size.bytes += entry.content_bytes();
            previous = Some(entry);
        }
        size
    }
}

#[cfg(any(test, feature = "testing"))]
impl CrdtRow {
    /// Returns the row after a change without a TTL, at a time when nothing has expired.
    ///
    /// # Panics
    /// Panics if the change is rejected.
    #[must_use]
    pub fn with_change(
        &self,
        merge: MergeStrategy,
        dot: Version,
        change: CrdtChange,
        context: Option<&Context>,
    ) -> CrdtRow {
        let update = RowUpdate { context: context.cloned(), ..RowUpdate::new(change) };
        let owner = OwnerState { merge, dot, now_ms: 0, floor: Timestamp(0) };
        let applied = update.apply(self.to_record().as_ref(), owner);
        let applied = applied.expect("invariant: a fixture applies only valid changes");
        CrdtRow::from_record(&applied.record).expect("invariant: an updated row decodes")
    }
}
