//! Applies committed entries and serves reads without blocking. If a row would need a blocking disk
//! read, it is first fetched in the background.

use bytes::Bytes;
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::message::GroupResponse;
use coterie_core::raft::entry::{Entry, Payload};
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::apply_batch::ApplyBatch;
use coterie_core::shard::command::Command;
use coterie_core::shard::feed::FeedRow;
use coterie_core::shard::reply::CommandReply;
use coterie_core::shard::watch::WatchPage;
use coterie_core::shard::watch::feed::page_from_feed_rows;
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, Revision, Row, RowData};
use coterie_storage::store::{Store, StoreError};

use crate::context::memory::{MemoryBudget, attach_reservation};
use crate::context::observer::AppliedEntry;
use crate::machine::feed::FeedRead;
use crate::machine::fetch::{
    FetchRequest, FetchStartState, FetchedData, FetchedRead, KeysToFetch, RowFetch,
};
use crate::machine::keys_read::visible_record;
use crate::machine::overlay::GroupRows;
use crate::machine::pending::{GroupResult, PendingRead, ReadTarget, Response};
use crate::machine::range_fetch::RangeToFetch;
use crate::machine::set_read::inline_members;
use crate::machine::state::GroupStateMachine;
use crate::raft::group::{GroupReplica, StepEffects};
use crate::raft::log::batch::AppliedChanges;
use crate::replica::group_rows::GroupError;

/// Maximum number of unapplied entries whose rows are fetched together.
const MAX_PREFETCH_ENTRIES: usize = 256;

/// A fetch stops adding entries once it has this many keys. A single set update can need thousands
/// of rows, and the driver has to compute the key of each row.
const MAX_PREFETCH_KEYS: usize = 4096;

/// Maximum number of unapplied entries for whose rows capacity is reserved in advance.
const MAX_RESERVED_ENTRIES: usize = 128;

/// Returns the error that replaces a reply when memory is exhausted, unless it must be sent.
///
/// The coordinator of a write has reserved memory for the values that its result limit allows. No
/// memory is reserved for the value in a rejection, or for the values of a command without a limit.
/// Once the protocol version supports limits, such a command belongs to a read.
fn check_reply_must_be_sent(entry: &Entry, reply: &[u8]) -> Result<(), ForwardRejection> {
    let has_limit = || {
        matches!(&entry.payload, Payload::Command(bytes)
            if Command::decode_shared(bytes).is_ok_and(|it| it.max_result_bytes.is_some()))
    };
    match CommandReply::decode(reply) {
        Ok(reply) if reply.is_rejection() => Err(ForwardRejection::Overloaded),
        Ok(reply) if reply.has_values() && !has_limit() => Err(ForwardRejection::ResponseDropped),
        _ => Ok(()),
    }
}

impl GroupReplica {
    /// Applies committed entries in order, and adds their changes to the WAL batch.
    ///
    /// Stops early if `effects.apply_budget_bytes` is exhausted or a row must first be fetched from
    /// disk.
    pub(super) fn apply_committed_entries(
        &mut self,
        store: &Store,
        effects: &mut StepEffects,
    ) -> Result<(), GroupError> {
        let expected_entries = self.backlog.entries.len().min(MAX_RESERVED_ENTRIES);
        let mut changes = ApplyBatch::with_capacity(expected_entries);
        let mut changes_bytes = 0;
        let mut result = Ok(());
        loop {
            // Start a new WAL record before this one grows too large.
            if changes_bytes >= effects.max_record_bytes / 2 {
                let bytes = std::mem::take(&mut changes_bytes);
                self.add_changes_to_wal_batch(std::mem::take(&mut changes), bytes, effects);
            }
            let Some(entry) = self.backlog.entries.front() else { break };
            if effects.apply_budget_bytes == Some(0) && self.id != GroupId::SYSTEM {
                effects.is_throttled = true;
                break;
            }
            if let GroupStateMachine::Strong(machine) = &mut self.machine
                && !self.is_being_recovered
                && machine.may_misjudge(entry)
            {
                machine.verification_mut().assume_tombstones_lost();
                self.is_resuming = false;
                break;
            }
            let overlay = &self.overlay;
            let fetches = &self.fetches;
            let rows = GroupRows { store, overlay, fetches, group: self.id };
            let has_requester = self.pending.has_proposal_at(entry.position());
            match self.machine.apply(entry, &rows, has_requester || effects.observed.is_some()) {
                Ok((reply, rows)) => {
                    if let Some(observed) = &mut effects.observed {
                        observed.push(AppliedEntry { entry: entry.clone(), reply: reply.clone() });
                    }
                    let reply = reply.filter(|_| has_requester);
                    let response =
                        self.build_proposal_response(entry, reply, &rows, &effects.values);
                    if !rows.is_empty() {
                        effects.applied.push((self.id, entry.index, rows.clone()));
                    }
                    self.overlay.insert_rows(&rows);
                    if let Some(calls) = &mut self.calls {
                        calls.on_rows_applied(self.id, entry.index, &rows);
                    }
                    if rows.is_empty() && self.machine.pending_transactions().is_some() {
                        // If the entry removes expired values, a lock may have prevented that.
                        self.expiry_index.retry_deletions_in(entry.position());
                    }
                    self.expiry_index.on_applied(entry.position(), &rows);
                    let bytes = rows.iter().map(Row::cost_bytes).sum::<usize>();
                    changes_bytes += bytes;
                    effects.apply_budget_bytes =
                        effects.apply_budget_bytes.map(|budget| budget.saturating_sub(bytes));
                    changes.add_rows(rows);
                    let position = entry.position();
                    self.pending.on_entry_applied(position, response, &mut effects.responses);
                    self.backlog.pop();
                    self.is_apply_blocked = false;
                    // A fetched range is valid only for the command that was just applied.
                    if self.fetches.is_last_fetch_truncated()
                        || self.fetches.fetched_range().is_some()
                    {
                        self.fetches.clear_fetched_rows();
                    }
                }
                Err(GroupError::NeedsPrefetch) => {
                    self.start_fetching_rows(store, effects);
                    break;
                }
                Err(error) => {
                    self.machine.on_read_error(&error);
                    // Each step retries the entry until the rebuild, so report a corrupt row once.
                    let is_reported = self.is_apply_blocked && error.is_corruption();
                    self.is_apply_blocked |= error.is_corruption();
                    if !is_reported {
                        result = Err(error);
                    }
                    break;
                }
            }
        }
        // If the group stopped because its apply budget ran out, keep the fetched rows for the
        // remaining entries. Otherwise the group might have to fetch the same rows again each time
        // it resumes.
        if !effects.is_throttled {
            self.fetches.clear_fetched_rows();
        }
        self.rewrites.on_applied(self.machine.applied_state().position.index);
        self.trim_overlay();
        self.add_changes_to_wal_batch(changes, changes_bytes, effects);
        result
    }

    /// Builds the response for the client that proposed an entry, and charges the response to the
    /// memory budget for values in responses.
    ///
    /// If the response exceeds that budget and the entry has changed nothing, the client gets an
    /// overload error, which is safe to retry.
    fn build_proposal_response(
        &self,
        entry: &Entry,
        reply: Option<Bytes>,
        changed: &[Row],
        values: &MemoryBudget,
    ) -> GroupResult {
        let reply = reply.ok_or(ForwardRejection::Unknown)?;
        let held = match changed {
            _ if self.id == GroupId::SYSTEM => Ok(reply),
            [] => values.track_value(reply).or(Err(ForwardRejection::Overloaded)),
            _ => values.track_write_reply(reply.clone()).or_else(|_| {
                check_reply_must_be_sent(entry, &reply)?;
                Ok(values.force_track_reply(reply))
            }),
        };
        held.map(GroupResponse::Proposed)
    }

    /// Starts fetching the rows that the next commands need.
    fn start_fetching_rows(&mut self, store: &Store, effects: &mut StepEffects) {
        // The rows that a set update needs depend on the set's header. That header may be among the
        // fetched rows.
        let rows = self.row_view(store);
        let mut needed = Vec::new();
        let mut key_count = 0;
        for entry in self.backlog.entries.iter().take(MAX_PREFETCH_ENTRIES) {
            let keys = self.machine.keys_read_by(entry, &rows);
            key_count += keys.len();
            needed.push(keys);
            if key_count >= MAX_PREFETCH_KEYS {
                break;
            }
        }
        // Discard the rows fetched earlier, and fetch them again together with the missing ones.
        // Otherwise the command might never have all of its rows in memory at the same time.
        self.fetches.clear_fetched_rows();
        let rows = self.row_view(store);
        let mut seen = foldhash::HashSet::default();
        seen.reserve(key_count);
        let mut missing = KeysToFetch::default();
        for (index, keys) in needed.into_iter().enumerate() {
            let keys = keys.into_iter().filter(|key| seen.insert(key.clone()));
            let keys = keys.filter(|(keyspace, key)| {
                // Fetch the next command's rows even if they are in the row cache. Otherwise each
                // fetch could evict a row that it skipped, and the command would never be applied.
                let is_evictable = index == 0 && !rows.is_in_overlay_or_memtable(*keyspace, key);
                // Ignore a read error here. It surfaces when the command is applied.
                is_evictable || matches!(rows.try_read_record(*keyspace, key), Ok(None))
            });
            if index == 0 { &mut missing.next } else { &mut missing.later }.extend(keys);
        }
        let next = self.backlog.entries.front();
        missing.transaction_time_ms =
            next.and_then(|entry| self.machine.transaction_time_ms(entry));
        missing.range =
            next.and_then(|entry| self.machine.range_read_by(entry)).map(|(keys, size)| {
                let overlay = self.overlay.rows_in(self.id.keyspace, &keys);
                let overlay = overlay.map(|(key, record)| (key.clone(), record.clone())).collect();
                Box::new(RangeToFetch { keys, size, overlay })
            });
        if let Some(start) = self.fetches.start_command_fetch(self.overlay.published) {
            let request = FetchRequest::Rows(start, missing);
            effects.fetches.push(RowFetch { group: self.id, replica: self.replica, request });
        }
    }

    /// Adds changes and the new applied state to the WAL batch, if any entry was applied since the
    /// last call.
    fn add_changes_to_wal_batch(
        &mut self,
        mut changes: ApplyBatch,
        mut bytes: usize,
        effects: &mut StepEffects,
    ) {
        let applied = self.machine.applied_state().position.index;
        let revision = self.machine.applied_state().revision;
        if applied <= self.logged {
            return;
        }
        self.logged = applied;
        let group = self.id;
        if let Some(row) = self.machine.take_changed_system_state() {
            self.overlay.insert_rows(std::slice::from_ref(&row));
            bytes += row.cost_bytes();
            changes.add_rows([row]);
        }
        let applied_row = self.machine.applied_state().to_row();
        let applied_changes =
            AppliedChanges { group, applied, revision, changes, bytes, applied_row };
        effects.batch.add_applied_changes(applied_changes, effects.max_record_bytes);
    }

    /// Serves the pending reads whose read index has been applied.
    pub(super) fn serve_reads(
        &mut self,
        store: &Store,
        effects: &mut StepEffects,
    ) -> Result<(), GroupError> {
        let mut result = Ok(());
        let transactions = self.machine.pending_transactions();
        let time_ms = self.machine.applied_state().time_ms;
        let mut unblocked = self.pending.take_unblocked_reads(transactions, time_ms).into_iter();
        while let Some(mut read) = unblocked.next().or_else(|| self.next_servable_read(effects)) {
            let applied = self.machine.applied_state();
            // This follows the read index, so a former leader cannot miss the seal.
            if !applied.access.allows_reads() {
                let sealed = ForwardRejection::Restricted(Access::Sealed);
                effects.responses.push((read.requester, Err(sealed)));
                continue;
            }
            let rows = self.row_view(store);
            let response = match &read.target {
                ReadTarget::Keys(keys) => keys.try_serve(&rows, &self.machine, &effects.values),
                _ => try_serve_read(&rows, &read, applied, &effects.values),
            };
            match response.or_else(|error| self.serve_from_memory(&read.target, error)) {
                Ok(response) => effects.responses.push((read.requester, Ok(response))),
                Err(GroupError::NeedsPrefetch) => {
                    if let ReadTarget::Hash(key, hash) = &mut read.target {
                        hash.record = self.overlay.get(read.keyspace, key).cloned();
                    }
                    let start = self.fetches.start_fetch(self.overlay.published);
                    let group = self.id;
                    let replica = self.replica;
                    let request = FetchRequest::Read(start, read);
                    effects.fetches.push(RowFetch { group, replica, request });
                }
                Err(GroupError::OverBudget(_)) => {
                    effects.responses.push((read.requester, Err(ForwardRejection::Overloaded)));
                }
                Err(error) => {
                    self.machine.on_read_error(&error);
                    result = Err(error);
                    effects.responses.push((read.requester, Err(ForwardRejection::Storage)));
                }
            }
        }
        result
    }

    /// Returns the next read whose read index has been applied. Sets aside the reads that must wait
    /// for a prepared transaction, which may have committed already.
    fn next_servable_read(&mut self, effects: &mut StepEffects) -> Option<PendingRead> {
        let applied = self.machine.applied_state();
        loop {
            let read = self.pending.pop_ready_read(applied.position.index)?;
            if !self.is_read_blocked(&read, applied.revision) {
                return Some(read);
            }
            if let Some(oldest) = self.pending.block_read(applied.revision, read) {
                effects.responses.push((oldest.requester, Err(ForwardRejection::Overloaded)));
            }
        }
    }

    /// Returns whether a read must wait for a prepared transaction. `ready_at` is the shard's
    /// revision when it had applied the read index.
    fn is_read_blocked(&self, read: &PendingRead, ready_at: Revision) -> bool {
        let time_ms = self.machine.applied_state().time_ms;
        let transactions = self.machine.pending_transactions();
        transactions.is_some_and(|table| read.target.is_blocked_by(table, ready_at, time_ms))
    }

    /// Handles a completed fetch. Returns the response if the fetch was for a client read.
    pub(crate) fn on_fetch_completed(&mut self, data: FetchedData) -> Option<Response> {
        let response = match data {
            FetchedData::Rows(start, fetched) => {
                if let Err(error) = &fetched {
                    // The commands that need these rows are retried on the group's next event.
                    tracing::error!(group = %self.id, %error,
                        "cannot apply committed Raft entries because the rows that they change \
                         cannot be read; will retry");
                }
                let is_usable = !self.installing && !self.finishing_snapshot;
                self.fetches.finish_command_fetch(start, fetched.ok().filter(|_| is_usable));
                None
            }
            FetchedData::Sizes(start, sizes) => {
                self.fetches.finish_fetch(start);
                self.on_sizes_fetched(&sizes);
                None
            }
            FetchedData::Feed(start, requester, page) => {
                Some((requester, self.finish_feed_read(start, page)))
            }
            FetchedData::Read(start, read, fetched) => {
                // Transactions that were prepared during the fetch are concurrent with the read.
                // They block it only if a value that they have locked has expired since.
                let is_blocked = self.is_read_blocked(&read, Revision::default());
                if self.fetches.finish_fetch(start) && !self.installing && !is_blocked {
                    Some(self.complete_read(read, fetched))
                } else {
                    // The fetched rows may also be inconsistent because a snapshot was or is being
                    // installed. Queue the read again.
                    self.pending.queue_read_until_applied(LogIndex(0), read);
                    None
                }
            }
        };
        self.trim_overlay();
        response
    }

    /// Removes rows from the overlay (the recently applied rows) once the store has them. A row is
    /// kept if a background disk read may have missed it.
    pub(crate) fn trim_overlay(&mut self) {
        self.overlay.remove_rows_already_in_store(self.fetches.oldest_pinned_revision());
    }

    /// Completes a client read whose rows were fetched from disk. Recently applied rows in the
    /// overlay take precedence over the fetched rows.
    fn complete_read(
        &mut self,
        read: PendingRead,
        fetched: Result<FetchedRead, GroupError>,
    ) -> Response {
        let PendingRead { keyspace, target, requester, .. } = read;
        let applied = self.machine.applied_state();
        let response =
            fetched.and_then(|FetchedRead { record, page, reservation }| match &target {
                ReadTarget::Key(key) => {
                    let record = self.overlay.get(keyspace, key).cloned().or(record);
                    Ok(build_point_read_response(record, applied))
                }
                ReadTarget::Set(key, _) | ReadTarget::Hash(key, _) => {
                    let record = self.overlay.get(keyspace, key).cloned().or(record);
                    let overlay = &self.overlay;
                    let inline = |record| match &target {
                        ReadTarget::Set(_, id) => {
                            inline_members(record, *id, page, overlay, self.id)
                        }
                        ReadTarget::Hash(_, hash) => {
                            hash.inline_fields(record, page, overlay, self.id)
                        }
                        _ => Ok(record),
                    };
                    let record = record.map(inline).transpose()?.map(|record| {
                        let value =
                            record.value.map(|value| attach_reservation(reservation, value));
                        RowData { value, ..record }
                    });
                    Ok(build_point_read_response(record, applied))
                }
                ReadTarget::Keys(keys) => {
                    Ok(keys.serve_fetched(&self.overlay, keyspace, &self.machine))
                }
                ReadTarget::Range(range) => {
                    Ok(self.overlay.merge_into_list_page(keyspace, range, page, applied)?)
                }
            });
        let response = response.or_else(|error| self.serve_from_memory(&target, error));
        let response = response.map_err(|error| {
            match error {
                GroupError::OverBudget(_) => return ForwardRejection::Overloaded,
                // The fetched rows of a collection were not enough. The requester retries later.
                GroupError::NeedsPrefetch => return ForwardRejection::Storage,
                _ => {}
            }
            self.machine.on_read_error(&error);
            tracing::error!(group = %self.id, %error, "failed to read rows for a client request");
            ForwardRejection::Storage
        });
        (requester, response)
    }

    /// Serves a read of the system group's state from memory if `error` reports that its stored row
    /// is corrupt. Returns `error` for any other read.
    ///
    /// The system group needs no rebuild, because it applies entries and sends snapshots from
    /// memory too. The next change to the state replaces the row.
    fn serve_from_memory(
        &self,
        target: &ReadTarget,
        error: GroupError,
    ) -> Result<GroupResponse, GroupError> {
        let ReadTarget::Key(key) = target else { return Err(error) };
        if self.id != GroupId::SYSTEM || !error.is_corruption() {
            return Err(error);
        }
        tracing::warn!(%error, "the stored cluster metadata is corrupt; using the copy in memory");
        let row = self.machine.metadata_rows().into_iter().find(|row| row.key == *key);
        Ok(build_point_read_response(Some(row.ok_or(error)?.record), self.machine.applied_state()))
    }

    /// Responds to the requests that no longer need to wait for locks.
    ///
    /// A replica that has lost its leadership redirects all waiting requests, so that they reserve
    /// their keys at the new leader.
    pub(crate) fn wake_lock_waiters(&mut self, now: u64, responses: &mut Vec<Response>) {
        if self.reservations.queue.is_empty() {
            return;
        }
        if let GroupStateMachine::Strong(machine) = &self.machine
            && self.raft.is_leader()
        {
            let queue = &mut self.reservations.queue;
            queue.remove_expired(now);
            let woken = queue.take_woken(machine.transactions(), machine.applied_state().time_ms);
            responses.extend(woken.into_iter().map(|to| (to, Ok(GroupResponse::Done))));
        } else {
            let rejection = self.not_leader();
            responses.extend(self.reservations.fail_all(rejection));
        }
    }

    /// Serves a poll from the feed rows that are not in the store yet, if they include its next
    /// change. Otherwise that change can only be in the store, and a background read is started.
    pub(crate) fn start_feed_read(&mut self, read: FeedRead, effects: &mut StepEffects) {
        let after = FeedRow::key_for(read.after);
        let recent = self.overlay.rows_after(KeyspaceId::FEED, Some(&after));
        if let Some(page) = page_from_feed_rows(recent, read.after, &read.selection, read.max_bytes)
        {
            effects.responses.push((read.requester, Ok(GroupResponse::Watched(page))));
        } else if self.pending.can_accept_read(self.fetches.in_flight_count()) {
            let start = self.fetches.start_fetch(self.overlay.published);
            let request = FetchRequest::Feed(start, read);
            effects.fetches.push(RowFetch { group: self.id, replica: self.replica, request });
        } else {
            effects.responses.push((read.requester, Err(ForwardRejection::Overloaded)));
        }
    }

    /// Returns the response to a poll whose background read has completed.
    pub(crate) fn finish_feed_read(
        &mut self,
        start: FetchStartState,
        page: Result<WatchPage, StoreError>,
    ) -> GroupResult {
        // A snapshot drops the rows before it replaces them, so the read may have missed some.
        if !self.fetches.finish_fetch(start) || self.installing {
            return Err(ForwardRejection::NotLeader { leader: None });
        }
        page.map(GroupResponse::Watched).map_err(|error| {
            tracing::error!(group = %self.id, %error, "failed to read the change feed for a watch");
            ForwardRejection::Storage
        })
    }
}

fn build_point_read_response(record: Option<RowData>, state: &AppliedState) -> GroupResponse {
    let record = visible_record(record, state);
    GroupResponse::Read { record, applied: state.position.index, revision: state.revision }
}

/// Serves a client read without blocking. Fails with [`GroupError::NeedsPrefetch`] if the rows must
/// first be read from disk in the background.
fn try_serve_read(
    rows: &GroupRows<'_>,
    read: &PendingRead,
    applied: &AppliedState,
    values: &MemoryBudget,
) -> Result<GroupResponse, GroupError> {
    // The cost of a scan is unknown in advance, even if the engine has all of its rows in memory.
    let ReadTarget::Key(key) = &read.target else { return Err(GroupError::NeedsPrefetch) };
    let record = rows.try_read_record(read.keyspace, key)?.ok_or(GroupError::NeedsPrefetch)?;
    Ok(build_point_read_response(values.track_group_record(rows.group, record)?, applied))
}

#[cfg(test)]
mod tests;
