//! Adds and removes the entries of a row under the dot of one update.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::undo_log::UndoLog;
use super::{OwnerState, TypeMismatch, UpdateError};
use crate::plant;
use crate::types::{Expiry, MergeStrategy, Timestamp, Version};
use crate::version::content::{counter_total, latest_value, parse_integer, saturate, value_of};
use crate::version::dvv::lifetime::{Lifetime, lifetimes};
use crate::version::dvv::{
    Context, CrdtRow, Dot, Entry, Generation, MAX_RECORD_BYTES, Offset, Payload, TtlEntry, Writer,
};
use crate::version::fields::{FieldAction, FieldOperation, FieldResult};

/// The number of expired lifetimes that a row keeps in case another replica has extended them.
const MAX_EXPIRED_LIFETIMES: usize = 4;

/// The limit on the total size of the content of those lifetimes.
const MAX_EXPIRED_BYTES: usize = 2 * MAX_RECORD_BYTES;

/// A row that an update is modifying.
///
/// Operations see only the key's live content. Removals also affect expired content, so that it
/// stays removed if an extension arrives.
pub(super) struct RowEditor<'a> {
    row: &'a mut CrdtRow,
    /// Makes every change to the entries of `row`.
    undo_log: &'a mut UndoLog,
    dot: Dot,
    owner: OwnerState,
    /// The lifetime of the key, which is new if the key was missing or had expired.
    lifetime: Lifetime,
    /// The generation of added entries, which is the last one of `lifetime`.
    generation: Generation,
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
        row: &'a mut CrdtRow,
        undo_log: &'a mut UndoLog,
        owner: OwnerState,
        context: Option<&'a Context>,
    ) -> RowEditor<'a> {
        let Version { timestamp, incarnation } = owner.dot;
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
        let mut expired = lifetimes(row, owner.merge);
        let live = expired.pop_if(|last| owner.now_ms < last.expiry().0);
        let mut editor = RowEditor {
            row,
            undo_log,
            dot,
            owner,
            lifetime: live.filter(|live| live.has_content).unwrap_or_default(),
            generation: Generation::default(),
            context,
            set_sizes: BTreeMap::new(),
            added_since_removal: BTreeMap::new(),
        };
        for kept in editor.prune_lifetimes(&expired) {
            editor.record_expiry(kept);
        }
        match editor.lifetime.generations.last() {
            Some(last) => editor.generation = *last,
            None => editor.start_generation(),
        }
        editor
    }

    pub(super) fn lifetime(&self) -> &Lifetime {
        &self.lifetime
    }

    pub(super) fn live_content(&self) -> impl Iterator<Item = &Entry> {
        self.row.entries.iter().filter(|entry| self.is_live(entry))
    }

    /// Replaces what the client has seen with a value in a new generation.
    pub(super) fn put(&mut self, value: &Bytes, expiry: Expiry) -> Result<(), UpdateError> {
        // A context also covers the expired siblings that its read did not return. They can stay,
        // unless the context has writes that this row lacks, which may have removed them.
        let keeps_expired = self.owner.merge == MergeStrategy::Siblings
            && self.context.is_some_and(|context| context.is_seen_by(self.row));
        let replaced = self.row.content().filter(|entry| !keeps_expired || self.is_live(entry));
        self.delete_content(replaced.cloned().collect())?;
        self.start_generation();
        self.add(&Bytes::new(), Payload::Value(value.clone()));
        self.add_ttl(self.generation, TtlEntry::Created);
        self.add_ttl(self.generation, TtlEntry::Requested(expiry));
        Ok(())
    }

    /// Removes what the client has seen.
    pub(super) fn delete(&mut self) -> Result<(), UpdateError> {
        self.delete_content(self.row.content().cloned().collect())
    }

    pub(super) fn apply_operations(
        &mut self,
        operations: &[FieldOperation],
    ) -> Result<Vec<FieldResult>, UpdateError> {
        let apply = |(index, operation)| {
            self.apply_operation(operation).map_err(|error| with_operation_index(error, index))
        };
        operations.iter().enumerate().map(apply).collect()
    }

    /// Gives the key the `requested` expiry, or records the one that it keeps. A key that has lost
    /// its last field is deleted instead.
    pub(super) fn record_ttl(&mut self, requested: Option<Expiry>) {
        let exists = self.live_content().next().is_some();
        let has_ttl = self.lifetime.ttl.entry != TtlEntry::Created;
        let is_replaced = |entry: &Entry| match entry.payload {
            Payload::Ttl(TtlEntry::Created) => !exists,
            // In a key without a TTL, such an entry is left from a deleted predecessor.
            Payload::Ttl(TtlEntry::Requested(_)) => !exists || requested.is_some() || !has_ttl,
            _ => true,
        };
        self.remove_all(self.ttl_entries(|it| self.lifetime.contains(it) && is_replaced(it)));
        if !exists {
            return;
        }
        let inherited = has_ttl.then_some(TtlEntry::Inherited(self.lifetime.expiry()));
        plant!(TtlNotInherited, let inherited = None);
        // The survivors of a delete become a key of their own only when they get their own TTL.
        let creates_key =
            !self.lifetime.ttl.is_intact && (!self.lifetime.has_content || requested.is_some());
        for generation in self.lifetime.generations.clone() {
            if creates_key {
                self.add_ttl(generation, TtlEntry::Created);
            }
            if let Some(ttl) = requested.map(TtlEntry::Requested).or(inherited) {
                self.add_ttl(generation, ttl);
            }
        }
    }

    /// Starts a generation that sorts after all others, even if this node's clock is behind.
    fn start_generation(&mut self) {
        let now = Generation { created_ms: self.owner.now_ms, id: self.dot.timestamp.0 };
        let others = self.row.entries.iter().map(|entry| entry.generation);
        let last = others.max().unwrap_or_default();
        self.generation = now.max(Generation { id: last.id.saturating_add(1), ..last });
        self.lifetime.generations.retain(|other| *other < self.generation);
        self.lifetime.generations.push(self.generation);
    }

    /// Removes as much of `content` as the client has seen, and the generations that become empty.
    fn delete_content(&mut self, content: Vec<Entry>) -> Result<(), UpdateError> {
        self.remove_seen(content)?;
        let remaining: BTreeSet<Generation> = self.row.content().map(|it| it.generation).collect();
        self.remove_seen(self.ttl_entries(|entry| !remaining.contains(&entry.generation)))
    }

    /// Removes all lifetimes but the key's and the latest `expired` ones, which it returns. Once
    /// the floor has passed an expiry, this owner has every extension that preceded it.
    fn prune_lifetimes<'b>(&mut self, expired: &'b [Lifetime]) -> Vec<&'b Lifetime> {
        let mut kept = Vec::new();
        let mut bytes = 0;
        for lifetime in expired.iter().rev().take(MAX_EXPIRED_LIFETIMES) {
            plant!(ExpiredContentRemovedAtOnce, break);
            let content = self.row.content().filter(|entry| lifetime.contains(entry));
            bytes += content.map(|it| it.field.len() + it.content_bytes()).sum::<usize>();
            if lifetime.expiry().0 > self.owner.floor.wall_ms() && bytes <= MAX_EXPIRED_BYTES {
                kept.push(lifetime);
            }
        }
        let is_pruned = |entry: &Entry| {
            !self.lifetime.contains(entry) && !kept.iter().any(|it| it.contains(entry))
        };
        let mut pruned = self.ttl_entries(is_pruned);
        // All content belongs to some lifetime, so most updates need not search it.
        if kept.len() < expired.len() {
            pruned.extend(self.row.content().filter(|entry| is_pruned(entry)).cloned());
        }
        self.remove_all(pruned);
        kept
    }

    /// Ensures that no generation of an `expired` lifetime would outlast it without the others.
    ///
    /// The expiry may come from a single generation, which this or a concurrent update can remove.
    /// The rest must then stay expired. A late extension takes precedence over the added entries.
    fn record_expiry(&mut self, expired: &Lifetime) {
        plant!(ExpiryRemovedWithItsGeneration, return);
        let expiry = expired.expiry();
        let mut recorded = BTreeSet::new();
        let mut overridden = Vec::new();
        for entry in self.ttl_entries(|entry| expired.contains(entry)) {
            let Payload::Ttl(ttl) = entry.payload else { continue };
            if ttl == TtlEntry::Expired(expiry) {
                recorded.insert(entry.generation);
            } else if ttl.expiry().is_some_and(|at| at > expiry) {
                overridden.push(entry);
            }
        }
        self.remove_all(overridden);
        if recorded.len() == expired.generations.len() {
            return;
        }
        for generation in &expired.generations {
            self.add_ttl(*generation, TtlEntry::Expired(expiry));
        }
    }

    /// Prunes the offsets of runs that have ended, in two steps.
    ///
    /// Once the floor has passed an offset, the run's writer has the removal. It may have continued
    /// the run until then, so the offset is only written again, as *settled*. Once the floor has
    /// passed that entry too, this row has those increments. If it still has no subtotal of the
    /// run, none can arrive.
    pub(super) fn prune_offsets(&mut self, floor: Timestamp) {
        let prunable = self.row.entries.offsets().iter().filter_map(|entry| {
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
            self.undo_log.remove(self.row, &entry);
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
        let named = self.live_content().filter(|entry| !entry.field.is_empty());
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
                if self.undo_log.remove(self.row, &entry)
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
        let mut entries: Vec<&Entry> = self.row.field_entries(field).collect();
        entries.retain(|entry| !entry.is_content() || self.is_live(entry));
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
        let is_own =
            |it: &Entry| it.dot.writer == self.dot.writer && it.generation == self.generation;
        let own = entries.iter().find_map(|entry| match entry.payload {
            Payload::Subtotal { run, sum } if is_own(entry) => Some((run, sum)),
            _ => None,
        });
        let (run, sum) = own.unwrap_or((self.dot.timestamp, 0));
        let sum = sum.checked_add(by).ok_or(UpdateError::Overflow)?;
        // Replace this writer's subtotal, and remove what the value hides.
        let replaced = entries.iter().copied().filter(|entry| match entry.payload {
            Payload::Subtotal { .. } => {
                plant!(OldTallyKept, return false);
                is_own(entry)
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
            changed += usize::from(!copies.iter().any(|copy| self.is_live(copy)));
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
            let mut live = copies.iter().filter(|copy| self.is_live(copy)).peekable();
            changed += usize::from(live.peek().is_some() && live.all(|copy| self.is_seen(copy)));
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
        let hidden = self.row.counter_entries(field).filter(|entry| self.is_live(entry));
        let hidden = hidden.cloned().collect();
        self.remove_all(hidden);
        Ok(self.set_sizes.get(field).copied().unwrap_or_else(|| {
            let content = self.row.field_entries(field).filter(|entry| self.is_live(entry));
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
        let first = self.row.field_entries(field).find(|entry| self.is_live(entry));
        first.map(|entry| entry.payload.clone())
    }

    fn is_live(&self, entry: &Entry) -> bool {
        entry.is_content() && self.lifetime.contains(entry)
    }

    fn ttl_entries(&self, is_selected: impl Fn(&Entry) -> bool) -> Vec<Entry> {
        self.row.ttl_entries().filter(|entry| is_selected(entry)).cloned().collect()
    }

    fn add_ttl(&mut self, generation: Generation, ttl: TtlEntry) {
        let payload = Payload::Ttl(ttl);
        let entry = Entry { field: Bytes::new(), payload, dot: self.dot, generation };
        self.undo_log.insert(self.row, entry);
    }

    fn add(&mut self, field: &Bytes, payload: Payload) {
        let entry =
            Entry { field: field.clone(), payload, dot: self.dot, generation: self.generation };
        if entry.is_content()
            && let Some(added) = self.added_since_removal.get_mut(field)
        {
            added.push(entry.clone());
        }
        self.undo_log.insert(self.row, entry);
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
        self.undo_log.remove(self.row, entry);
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
