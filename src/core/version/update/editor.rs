//! Adds and removes the entries of a row under the dot of one update.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{CrdtChange, TypeMismatch, UpdateError};
use crate::plant;
use crate::types::{Expiry, Timestamp, Version};
use crate::version::content::{counter_total, latest_value, parse_integer, saturate, value_of};
use crate::version::dvv::{Context, CrdtRow, Dot, Entry, Offset, Payload, Writer};
use crate::version::fields::{FieldAction, FieldOperation, FieldResult};

/// A row that an update is modifying.
pub(super) struct RowEditor<'a> {
    row: CrdtRow,
    dot: Dot,
    /// The client's context, which restricts removals to the entries that it covers.
    context: Option<&'a Context>,
    /// The sizes of the sets that this update has changed, so that each is counted only once.
    set_sizes: BTreeMap<Bytes, usize>,
    /// The content added to each field since this update last removed that field. Another removal
    /// can affect nothing else, so each field is scanned only once.
    added_since_removal: BTreeMap<Bytes, Vec<Entry>>,
}

impl<'a> RowEditor<'a> {
    pub(super) fn new(
        mut row: CrdtRow,
        version: Version,
        context: Option<&'a Context>,
    ) -> RowEditor<'a> {
        let Version { timestamp, incarnation } = version;
        debug_assert!(
            row.clock.latest_timestamp() < Some(timestamp),
            "a new dot must be later than every dot in the row"
        );
        let latest = row.clock.latest_dot_of(incarnation);
        let writer = latest.map_or(Writer { incarnation, first: timestamp }, |dot| dot.writer);
        plant!(WriterReusedAfterReap, let writer = Writer { first: Timestamp(0), ..writer });
        let dot = Dot { timestamp, writer };
        row.clock.add(dot);
        row.height = 0;
        RowEditor {
            row,
            dot,
            context,
            set_sizes: BTreeMap::new(),
            added_since_removal: BTreeMap::new(),
        }
    }

    pub(super) fn row(&self) -> &CrdtRow {
        &self.row
    }

    pub(super) fn into_row(self) -> CrdtRow {
        self.row
    }

    /// Returns whether the row has content that this update added.
    pub(super) fn has_new_content(&self) -> bool {
        self.row.content().any(|entry| entry.dot == self.dot)
    }

    /// Returns whether the row has content that earlier updates added.
    pub(super) fn has_old_content(&self) -> bool {
        self.row.content().any(|entry| entry.dot != self.dot)
    }

    /// Removes the content that has expired at `now_ms`, and returns whether there was any.
    pub(super) fn remove_expired(&mut self, now_ms: u64) -> bool {
        let expiry_entries = self.row.expiry_entries();
        let expired = self.row.content().filter(|entry| entry.expiry(&expiry_entries).0 <= now_ms);
        let expired: Vec<Entry> = expired.cloned().collect();
        let has_expired = !expired.is_empty();
        self.remove_all(expired);
        has_expired
    }

    /// Applies a change, and returns the results of its field operations.
    pub(super) fn apply_change(
        &mut self,
        change: &CrdtChange,
    ) -> Result<Vec<FieldResult>, UpdateError> {
        let mut results = Vec::new();
        match change {
            CrdtChange::Put(value) => {
                self.remove_seen(self.row.content().cloned().collect())?;
                self.add(&Bytes::new(), Payload::Value(value.clone()));
            }
            CrdtChange::Delete => self.remove_seen(self.row.content().cloned().collect())?,
            CrdtChange::Fields(operations) => {
                for (index, operation) in operations.iter().enumerate() {
                    let result = self.apply_operation(operation);
                    results.push(result.map_err(|error| with_operation_index(error, index))?);
                }
            }
            CrdtChange::Expire => {}
        }
        Ok(results)
    }

    /// Replaces the expiry entries with one that applies to all content.
    pub(super) fn replace_expiry(&mut self, at: Expiry) {
        self.remove_all(self.row.expiry_entries());
        plant!(DeleteLeavesNoExpiry if self.row.is_empty(), return);
        let starts = self.row.content().map(|entry| match entry.payload {
            Payload::Subtotal { run, .. } => run.min(entry.dot.timestamp),
            _ => entry.dot.timestamp,
        });
        let since = starts.min().unwrap_or(self.dot.timestamp);
        self.add(&Bytes::new(), Payload::Expiry { since, at });
    }

    /// Prunes the offsets of runs that have ended, in two steps.
    ///
    /// Once the floor has passed an offset, the run's writer has the removal. It may have continued
    /// the run until then, so the offset is only written again, as *settled*. Once the floor has
    /// passed that entry too, this row has those increments. If it still has no subtotal of the
    /// run, none can arrive.
    pub(super) fn prune_offsets(&mut self, floor: Timestamp) {
        let prunable = self.row.entries.iter().filter_map(|entry| {
            let Payload::Offset(offset) = entry.payload else { return None };
            let is_in_run = |other: &Entry| {
                other.dot.writer == offset.writer
                    && matches!(other.payload, Payload::Subtotal { run, .. } if run == offset.run)
            };
            let is_everywhere = entry.dot.timestamp <= floor;
            plant!(OffsetPrunedEarly, let is_everywhere = true);
            let is_prunable =
                is_everywhere && !self.row.counter_entries(&entry.field).any(is_in_run);
            is_prunable.then(|| (entry.clone(), offset))
        });
        let prunable: Vec<(Entry, Offset)> = prunable.collect();
        for (entry, offset) in prunable {
            self.row.entries.remove(&entry);
            plant!(OffsetPrunedEarly, continue);
            if !offset.is_settled {
                self.add(&entry.field, Payload::Offset(Offset { is_settled: true, ..offset }));
            }
        }
    }

    fn apply_operation(&mut self, operation: &FieldOperation) -> Result<FieldResult, UpdateError> {
        let FieldOperation { field, action } = operation;
        self.separate_bare_and_named_fields(operation)?;
        let existed = self.visible_payload(field).is_some();
        let result = match action {
            FieldAction::Set(value) => {
                self.remove_field(field)?;
                self.add(field, Payload::Value(value.clone()));
                FieldResult::default()
            }
            FieldAction::Remove => {
                self.remove_field(field)?;
                FieldResult::default()
            }
            FieldAction::Increment(by) => self.increment(field, *by)?,
            FieldAction::AddElements(elements) => self.add_elements(field, elements)?,
            FieldAction::RemoveElements(elements) => self.remove_elements(field, elements)?,
        };
        Ok(FieldResult { existed, ..result })
    }

    /// Rejects an operation that would mix bare and named fields. An operation on the bare field
    /// removes the named fields that it hides. That scans the row, but clients cannot name the bare
    /// field, so a request has at most two such operations.
    fn separate_bare_and_named_fields(
        &mut self,
        operation: &FieldOperation,
    ) -> Result<(), UpdateError> {
        let is_bare = self.visible_payload(&Bytes::new()).is_some();
        if !operation.field.is_empty() {
            return if is_bare { Err(wrong_type(TypeMismatch::NotARecord)) } else { Ok(()) };
        }
        let named = self.row.content().filter(|entry| !entry.field.is_empty());
        let named: Vec<Entry> = named.cloned().collect();
        if !is_bare && !named.is_empty() {
            return Err(wrong_type(match operation.action {
                FieldAction::AddElements(_) | FieldAction::RemoveElements(_) => {
                    TypeMismatch::NotASet
                }
                _ => TypeMismatch::IsCollection,
            }));
        }
        self.remove_all(named);
        Ok(())
    }

    fn remove_field(&mut self, field: &Bytes) -> Result<(), UpdateError> {
        if let Some(added) = self.added_since_removal.insert(field.clone(), Vec::new()) {
            for entry in added {
                // An added element has replaced all other copies, so its removal shrinks the set.
                if self.row.entries.remove(&entry)
                    && matches!(entry.payload, Payload::Element(_))
                    && let Some(size) = self.set_sizes.get_mut(field)
                {
                    *size -= 1;
                }
            }
            return Ok(());
        }
        self.set_sizes.remove(field);
        let content = self.row.field_entries(field).filter(|entry| entry.is_content());
        let content = content.cloned().collect();
        self.remove_seen(content)
    }

    fn increment(&mut self, field: &Bytes, by: i64) -> Result<FieldResult, UpdateError> {
        if matches!(self.visible_payload(field), Some(Payload::Element(_))) {
            return Err(wrong_type(TypeMismatch::IsCollection));
        }
        let entries: Vec<&Entry> = self.row.field_entries(field).collect();
        let value = latest_value(&entries);
        let base = value.and_then(value_of).map_or(Some(0), |value| parse_integer(value));
        let base = base.ok_or(wrong_type(TypeMismatch::NotAnInteger))?;
        let before = counter_total(base, &entries);
        let total = before + i128::from(by);
        // Concurrent increments may already have pushed the total outside the range. Allow an
        // increment that moves such a total toward zero.
        if i64::try_from(total).is_err() && total.abs() >= before.abs() {
            return Err(UpdateError::Overflow);
        }
        let own = entries.iter().find_map(|entry| match entry.payload {
            Payload::Subtotal { run, sum } if entry.dot.writer == self.dot.writer => {
                Some((run, sum))
            }
            _ => None,
        });
        let (run, sum) = own.unwrap_or((self.dot.timestamp, 0));
        let sum = sum.checked_add(by).ok_or(UpdateError::Overflow)?;
        // Replace this writer's subtotal, and remove what the value hides.
        let replaced = entries.iter().copied().filter(|entry| match entry.payload {
            Payload::Subtotal { .. } => {
                plant!(OldTallyKept, return false);
                entry.dot.writer == self.dot.writer
            }
            _ => entry.is_content() && Some(*entry) != value,
        });
        let replaced = replaced.cloned().collect();
        self.remove_all(replaced);
        self.add(field, Payload::Subtotal { run, sum });
        Ok(FieldResult { count: saturate(total), ..FieldResult::default() })
    }

    fn add_elements(
        &mut self,
        field: &Bytes,
        elements: &BTreeSet<Bytes>,
    ) -> Result<FieldResult, UpdateError> {
        let size = self.open_set(field)?;
        let mut changed = 0;
        for element in elements {
            let copies = self.copies_of(field, element);
            changed += usize::from(copies.is_empty());
            self.remove_all(copies);
            self.add(field, Payload::Element(element.clone()));
        }
        Ok(self.close_set(field, size + changed, changed))
    }

    fn remove_elements(
        &mut self,
        field: &Bytes,
        elements: &BTreeSet<Bytes>,
    ) -> Result<FieldResult, UpdateError> {
        let size = self.open_set(field)?;
        let mut changed = 0;
        for element in elements {
            let copies = self.copies_of(field, element);
            let are_all_seen = copies.iter().all(|copy| self.is_seen(copy));
            changed += usize::from(are_all_seen && !copies.is_empty());
            self.remove_seen(copies)?;
        }
        Ok(self.close_set(field, size - changed, changed))
    }

    /// Checks that a field is a set or missing, removes the subtotals that it hides, and returns
    /// its size.
    fn open_set(&mut self, field: &Bytes) -> Result<usize, UpdateError> {
        match self.visible_payload(field) {
            None => return Ok(0),
            Some(Payload::Element(_)) => {}
            Some(_) => return Err(wrong_type(TypeMismatch::NotASet)),
        }
        let hidden = self.row.counter_entries(field).filter(|entry| entry.is_content());
        let hidden = hidden.cloned().collect();
        self.remove_all(hidden);
        Ok(self.set_sizes.get(field).copied().unwrap_or_else(|| {
            let content = self.row.field_entries(field).filter(|entry| entry.is_content());
            let mut elements: Vec<&Payload> = content.map(|entry| &entry.payload).collect();
            elements.dedup();
            elements.len()
        }))
    }

    /// Records the new size of a set, and returns the result of the operation.
    fn close_set(&mut self, field: &Bytes, size: usize, changed: usize) -> FieldResult {
        self.set_sizes.insert(field.clone(), size);
        FieldResult { changed: changed as u32, count: size as i64, ..FieldResult::default() }
    }

    /// Returns the entries of an element. Concurrent additions leave one each.
    fn copies_of(&self, field: &Bytes, element: &Bytes) -> Vec<Entry> {
        let payload = Payload::Element(element.clone());
        let entries = self.row.entries_from(field, payload.clone());
        entries.take_while(|entry| entry.payload == payload).cloned().collect()
    }

    /// Returns a payload of the field's visible type, or `None` if the field does not exist.
    fn visible_payload(&self, field: &Bytes) -> Option<Payload> {
        let first = self.row.field_entries(field).next();
        first.filter(|entry| entry.is_content()).map(|entry| entry.payload.clone())
    }

    fn add(&mut self, field: &Bytes, payload: Payload) {
        let entry = Entry { field: field.clone(), payload, dot: self.dot };
        if entry.is_content()
            && let Some(added) = self.added_since_removal.get_mut(field)
        {
            added.push(entry.clone());
        }
        self.row.entries.insert(entry);
    }

    fn is_seen(&self, entry: &Entry) -> bool {
        entry.dot == self.dot || self.context.is_none_or(|context| context.clock.covers(entry.dot))
    }

    /// Removes as much of `entries` as the client has seen.
    fn remove_seen(&mut self, entries: Vec<Entry>) -> Result<(), UpdateError> {
        for entry in entries {
            if self.is_seen(&entry) {
                self.remove(&entry);
            } else if let Payload::Subtotal { run, .. } = entry.payload
                && let Some(context) = self.context
                && let Some(&through) = context.clock.0.get(&entry.dot.writer)
                && run <= through
                && !self.has_offset(&entry.field, entry.dot.writer, through)
            {
                // The client saw an earlier subtotal of this run.
                let sum = context.seen_sum(&entry).ok_or(UpdateError::StaleContext)?;
                let writer = entry.dot.writer;
                let offset = Offset { writer, through, run, sum, is_settled: false };
                self.record_offset(&entry.field, offset);
            }
        }
        Ok(())
    }

    fn remove_all(&mut self, entries: Vec<Entry>) {
        entries.iter().for_each(|entry| self.remove(entry));
    }

    fn remove(&mut self, entry: &Entry) {
        self.row.entries.remove(entry);
        // This writer's own subtotal needs no offset, because no other writer can continue its run.
        let Dot { timestamp: through, writer } = entry.dot;
        if let Payload::Subtotal { run, sum } = entry.payload
            && writer != self.dot.writer
        {
            let offset = Offset { writer, through, run, sum, is_settled: false };
            self.record_offset(&entry.field, offset);
        }
    }

    /// Returns whether an offset already removes the increments of `writer` up to `through`.
    fn has_offset(&self, field: &Bytes, writer: Writer, through: Timestamp) -> bool {
        self.row.counter_entries(field).any(|entry| match entry.payload {
            Payload::Offset(offset) => offset.writer == writer && offset.through >= through,
            _ => false,
        })
    }

    /// Replaces the offsets of a field and a writer with `offset`, unless one of them is as recent.
    fn record_offset(&mut self, field: &Bytes, offset: Offset) {
        plant!(OffsetNotRecorded, return);
        if self.has_offset(field, offset.writer, offset.through) {
            return;
        }
        let superseded = self.row.counter_entries(field).filter(|entry| {
            matches!(entry.payload, Payload::Offset(other) if other.writer == offset.writer)
        });
        let superseded = superseded.cloned().collect();
        self.remove_all(superseded);
        self.add(field, Payload::Offset(offset));
    }
}

fn wrong_type(mismatch: TypeMismatch) -> UpdateError {
    UpdateError::WrongType { mismatch, operation_index: 0 }
}

fn with_operation_index(mut error: UpdateError, index: usize) -> UpdateError {
    if let UpdateError::WrongType { operation_index, .. } = &mut error {
        *operation_index = u16::try_from(index).unwrap_or(u16::MAX);
    }
    error
}
