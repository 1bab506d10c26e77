//! The state machine that applies a Raft group's log entries to rows in external storage.
//!
//! All replicas start from the same state and apply the same entries, so they have the same state
//! after each entry (State Machine Safety, Ongaro 2014, section 3.2). The effect of an entry
//! depends only on the entry and the preceding state, never on a node's settings or clock.
//!
//! # Output rows
//!
//! Applying an entry produces output rows: one for each key that it changed, one for its client
//! session, and one for the [change feed](crate::shard::feed) if that is enabled.
//! All of them are versioned with the entry's revision, a number that strictly increases
//! from one entry to the next. Merging rows by version (last write wins) therefore yields the state
//! after the latest entry, regardless of order or duplicates. As a result, writing the output rows
//! again after a crash is idempotent, and the entry's conditions need not be evaluated a second
//! time.
//!
//! Applying an entry is not idempotent. An entry must never be applied to a state that includes its
//! own output or that of later entries, because its conditions would see future values. The applied
//! state is a row that records, among other things, which entry was applied last. The driver (the
//! code that performs I/O for the state machine) must pass [`StateMachine::new`] an applied state
//! that is at least as new as every other row. [`StateMachine::apply`] then accepts only the next
//! entry.
//!
//! An entry that removes the header of a [collection](crate::collection) also writes a
//! garbage marker, whichever command it holds. The leader reclaims the marked elements later.
//!
//! # Time
//!
//! Values expire by the group's time, [`AppliedState::time_ms`], which advances to the time in each
//! command. It is separate from the revision, so that [`Operation::ResetTime`] can set it back
//! while versions and fencing tokens keep increasing (see `docs/internals/clocks.md`).
//!
//! # Snapshots
//!
//! Merging by version also allows a snapshot to be taken while entries are being applied. The
//! sender starts to read the rows one by one after entry A has been applied. By the time it is
//! done, some later entry B has been applied. The sender then adds to the snapshot every row with a
//! revision above that of A, and the applied state as of B. Merged by version, these rows are the
//! state after B. The receiver discards its previous rows first.
//!
//! # Driver responsibilities
//!
//! 1. Apply committed entries in order, against rows that reflect all earlier entries. Output that
//!    is not stored yet must be overlaid on the stored rows.
//! 2. Write the rows of a batch and [`AppliedState::to_row`] as one WAL record, before any later
//!    batch. [`ApplyBatch`](crate::shard::apply_batch::ApplyBatch) collects them.
//! 3. After an error, retry the same entry. An error leaves the state machine unchanged.

mod effects;
#[cfg(test)]
mod model;
#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
mod two_phase;

use std::collections::BTreeMap;

use bytes::Bytes;
use smallvec::SmallVec;

use self::effects::plan_writes;
use self::two_phase::TwoPhaseStep;
use crate::cluster::system::lifecycle::{Access, AccessSetting};
use crate::collection::ValueKind;
use crate::collection::header::CollectionId;
use crate::load::disk_space::DiskSpace;
use crate::plant;
use crate::raft::entry::{Entry, Payload};
use crate::shard::applied_state::AppliedState;
use crate::shard::apply_batch::EntryRows;
use crate::shard::command::{
    Action, Command, Operation, Precondition, SessionTag, TxnOp, max_cached_call_reply_bytes,
};
use crate::shard::cross_shard::{CrossShardCommand, Resolution, TransactionTable, WriteSize};
use crate::shard::digest::StateDigest;
use crate::shard::load::LoadBatch;
use crate::shard::member_rows::{MemberRows, member_keys};
use crate::shard::rejection::{ActionError, ValueError, WriteRejection};
use crate::shard::replaced::ReplacedValue;
use crate::shard::reply::{CommandReply, TxnOpResult, TxnOpResults};
use crate::shard::row_source::RowSource;
use crate::shard::session_expiry::SessionUsage;
use crate::shard::sessions::{Session, SessionDecision, SessionLimits, SessionTable};
use crate::shard::stored::StoredValue;
use crate::shard::value::{ActionOutcome, parse_integer_value, reject_collection};
use crate::shard::verification::{DigestPage, DigestSample, Verification};
use crate::time::clock_skew::ConfirmedTime;
use crate::types::{
    Expiry, Key, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Row, Timestamp,
};

/// The result of applying one Raft log entry: the reply to the client and the rows to store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ApplyOutcome {
    /// The reply to the client, or `None` if the entry is not a command.
    pub reply: Option<CommandReply>,
    /// The changed rows, one per key, versioned with the entry's revision.
    pub rows: EntryRows,
}

/// An error from applying an entry. The state machine is unchanged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ApplyError<E> {
    /// Reading rows from storage failed. The same log entry can be applied again.
    #[error("cannot apply Raft log entry {index}: reading from storage failed: {source}")]
    ReadFailed {
        /// The Raft log index of the entry that was not applied.
        index: LogIndex,
        /// The error that storage returned.
        source: E,
    },
    /// The entry does not directly follow the last applied entry.
    #[error("cannot apply Raft log entry {index}: entry {expected} must be applied next")]
    OutOfOrder {
        /// The Raft log index of the entry that was passed in.
        index: LogIndex,
        /// The index that directly follows the last applied entry.
        expected: LogIndex,
    },
}

/// The key-value state machine of one replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StateMachine {
    /// The keyspace that the group replicates. Commands for any other keyspace are rejected.
    keyspace: KeyspaceId,
    applied: AppliedState,
    sessions: SessionTable,
    transactions: TransactionTable,
    verification: Verification,
}

impl StateMachine {
    /// Restores a state machine from its persisted applied state and sessions.
    pub fn new(
        keyspace: KeyspaceId,
        applied: AppliedState,
        sessions: impl Iterator<Item = Session>,
        limits: SessionLimits,
    ) -> StateMachine {
        let verification = Verification::new(applied.digest);
        StateMachine {
            keyspace,
            applied,
            sessions: SessionTable::new(sessions, limits),
            transactions: TransactionTable::default(),
            verification,
        }
    }

    /// Restores the persisted state of the transactions across shards.
    #[must_use]
    pub fn with_transactions(self, transactions: TransactionTable) -> StateMachine {
        StateMachine { transactions, ..self }
    }

    /// Returns the transactions across shards in which this shard takes part.
    pub fn transactions(&self) -> &TransactionTable {
        &self.transactions
    }

    /// Returns the keys that applying `command` as the next entry may read.
    ///
    /// The rows of a set or a hash that an action reads depend on its header. Their keys are included only if
    /// `rows` has that header, so the driver may have to call this method again after fetching the
    /// header.
    pub fn keys_read_by<R: RowSource>(
        &self,
        command: &Command,
        rows: &R,
    ) -> Vec<(KeyspaceId, Key)> {
        if let Operation::CrossShard(step) = &command.operation
            && let CrossShardCommand::Resolve(resolutions) = &**step
        {
            return self.keys_written_by(resolutions);
        }
        if let Operation::Effects { writes, .. } = &command.operation {
            let rows = writes.iter();
            return rows
                .map(|(table, key, _)| (table.keyspace(self.keyspace), key.clone()))
                .collect();
        }
        if let Operation::Load(batch) = &command.operation {
            return batch.keys_read(self.keyspace);
        }
        let mut keys = Vec::new();
        for op in command.operation.ops() {
            keys.push((op.keyspace, op.key.clone()));
            if (op.action.updates_members()
                || matches!(op.action, Action::Check(Precondition::Field(_))))
                && let Ok(Some(stored)) = rows.stored_value(op.keyspace, &op.key)
            {
                let members = member_keys(&op.action, &stored).into_iter();
                keys.extend(members.map(|key| (KeyspaceId::ELEMENTS, key)));
            }
        }
        keys
    }

    /// Returns whether `command` must be rejected because it needs more disk space than `space`
    /// allows.
    ///
    /// Returns `false` if the command's session would not execute it. Such a command may be a
    /// retry, and must get its reply from the session.
    ///
    /// Apart from loads, commands without operations on keys never need space. They remove data, or
    /// finish work that was admitted earlier, such as a prepared transaction.
    pub fn needs_disk_space(&self, command: &Command, space: DiskSpace) -> bool {
        if matches!(command.operation, Operation::Load(_)) {
            return !space.allows(DiskSpace::Available);
        }
        // The entry will advance the group's time, so no session counts as started in the future.
        let is_new = |tag| self.check_session(tag, u64::MAX).is_none();
        command.operation.ops().iter().any(|op| !space.allows(op.action.required_disk_space()))
            && command.session.is_none_or(is_new)
            && !self.is_duplicate(command)
    }

    /// Returns the keys of the rows that the first committed transaction among `resolutions` writes.
    /// An entry applies no other transaction.
    fn keys_written_by(&self, resolutions: &[Resolution]) -> Vec<(KeyspaceId, Key)> {
        let prepared =
            resolutions.iter().find_map(|resolution| self.transactions.committed_by(resolution));
        let writes = prepared.into_iter().flat_map(|prepared| &prepared.writes);
        writes.map(|write| (write.keyspace, write.key.clone())).collect()
    }

    /// Returns the digest of the state that is kept in memory: sessions, transactions and access.
    fn internal_digest(&self) -> StateDigest {
        self.sessions.digest() + self.transactions.digest() + self.applied.access.digest()
    }

    /// Returns the group's metadata as of the last applied entry, such as its log position,
    /// revision and membership.
    pub fn applied_state(&self) -> &AppliedState {
        &self.applied
    }

    /// Starts a new generation of the Raft group, with `voters` as its only members. A group gets a
    /// new generation when an operator forcibly recovers it after it has lost its majority.
    pub fn start_next_generation(&mut self, voters: BTreeMap<ReplicaId, NodeId>, now: Timestamp) {
        self.applied = self.applied.after_forced_recovery(voters, now);
    }

    /// Returns the size and age of the session table, or `None` if there are no sessions. The
    /// leader uses this to schedule [`Operation::ExpireSessions`].
    pub fn session_usage(&self) -> Option<SessionUsage> {
        self.sessions.usage()
    }

    /// Returns the size of the cached replies in the session of the command with this tag.
    pub(super) fn cached_reply_bytes(&self, tag: SessionTag) -> usize {
        self.sessions.reply_bytes(tag)
    }

    /// Returns whether the shard has already executed `command` and still knows its outcome.
    pub(super) fn is_duplicate(&self, command: &Command) -> bool {
        if let Operation::CrossShard(step) = &command.operation
            && let CrossShardCommand::Commit { id, .. } = &**step
            && self.transactions.decision(*id).is_some()
        {
            return true;
        }
        let decision = command.session.map(|tag| self.sessions.check_command(tag));
        matches!(decision, Some(Ok(SessionDecision::Duplicate(_))))
    }

    /// Returns what this replica knows about the integrity of its rows.
    pub fn verification(&self) -> &Verification {
        &self.verification
    }

    /// Returns the verification state, for the driver of its scans.
    pub fn verification_mut(&mut self) -> &mut Verification {
        &mut self.verification
    }

    /// Makes the replica [suspect](Verification::is_suspect).
    pub fn mark_suspect(&mut self) {
        self.verification.is_suspect = true;
    }

    /// Adds the next page to the verification scan, and returns whether the scan is complete. The
    /// page must reflect all applied entries.
    ///
    /// Sessions and transactions are not scanned. Their tables represent their rows, because they
    /// were loaded from them.
    pub fn add_scan_page(&mut self, page: DigestPage) -> bool {
        let expected = self.applied.digest - self.internal_digest();
        let is_complete = self.verification.add_page(page, expected);
        self.resume_if_complete();
        is_complete
    }

    /// Returns whether a copy that has read all pages and changed rows matches the digest. If not,
    /// the replica is marked as corrupt.
    pub fn verify_copy(&mut self, id: u64) -> bool {
        let expected = self.applied.digest - self.internal_digest();
        self.verification.verify_copy(id, expected)
    }

    /// Lets a suspect replica resume if it is intact and the watermark has passed every tombstone.
    /// The digest does not cover tombstones, so a scan cannot show that none was lost.
    pub fn resume_if_complete(&mut self) {
        if !self.applied.tombstones.has_retained_tombstones() {
            self.verification.resume_if_intact();
        }
    }

    /// Returns whether this replica is suspect, and a lost tombstone could change the outcome of
    /// `entry`, which is the next one. Applying it could then make the replicas diverge.
    pub fn may_misjudge(&self, entry: &Entry) -> bool {
        let Payload::Command(bytes) = &entry.payload else { return false };
        // For a key without a value, the condition always fails below this range and holds above it.
        let uncertain = self.applied.tombstones.watermark..self.applied.tombstones.newest;
        let needs_tombstone = |op: &TxnOp| match &op.action {
            Action::Check(Precondition::UnmodifiedSince(since)) => uncertain.contains(since),
            _ => false,
        };
        self.verification.is_suspect()
            && Command::decode_shared(bytes)
                .is_ok_and(|command| command.operation.ops().iter().any(needs_tombstone))
    }

    /// Accepts the loss that the last scan found, by making the digest match the stored rows.
    /// Returns `false` if there is no such loss or some rows are unreadable.
    ///
    /// The change is not replicated. The other replicas adopt it by being rebuilt from this one.
    pub fn accept_stored_rows(&mut self) -> bool {
        let Some(difference) = self.verification.accept_stored_rows() else { return false };
        self.applied.digest -= difference;
        self.applied.tombstones.set_loss_id(self.applied.revision.0 ^ difference.hash);
        true
    }

    /// Applies the next entry.
    ///
    /// # Errors
    /// Fails if the entry is out of order or its rows cannot be read. The state machine is then
    /// unchanged.
    pub fn apply<R: RowSource>(
        &mut self,
        entry: &Entry,
        rows: &R,
    ) -> Result<ApplyOutcome, ApplyError<R::Error>> {
        let index = entry.index;
        let expected = self.applied.position.index.next();
        if index != expected {
            return Err(ApplyError::OutOfOrder { index, expected });
        }
        // Advance the revision (the sequence number that orders this group's changes) even for
        // entries that carry no timestamp. The row that stores the applied state is versioned with
        // the revision, so its version must increase with every entry.
        let mut revision = self.applied.revision.next(Timestamp(0));
        let mut outcome = ApplyOutcome::default();
        plant!(TimeJumpsOnElection if matches!(entry.payload, Payload::Empty),
            revision = planted::jump_ahead(&mut self.applied, revision));
        match &entry.payload {
            Payload::Empty => {}
            Payload::Membership(membership) => {
                self.applied.membership = membership.clone();
                self.applied.membership_index = index;
            }
            Payload::Command(bytes) => match Command::decode_shared(bytes) {
                Ok(command) => {
                    // Use the leader's timestamp as the revision. If the leader's clock is behind,
                    // use the previous revision plus one, so that revisions strictly increase.
                    revision = self.applied.revision.next(command.timestamp);
                    let floor = Timestamp(command.operation.min_revision().0);
                    revision = revision.max(self.applied.revision.next(floor));
                    let had_feed = self.applied.feed.is_enabled;
                    let internal_before = self.internal_digest();
                    let executed = self.execute_command(&command, revision, rows);
                    outcome =
                        executed.map_err(|source| ApplyError::ReadFailed { index, source })?;
                    self.applied.digest += self.internal_digest() - internal_before;
                    let proposed_ms = self.applied.time_ms.max(command.ttl_start_ms);
                    let needs_marker = self.applied.needs_feed_marker(&command.operation, had_feed);
                    let feed = &mut self.applied.feed;
                    match command.operation {
                        Operation::Load(_) if outcome.rows.is_empty() => {}
                        Operation::Load(_) => *feed = feed.with_gap_at(index),
                        _ if needs_marker => {
                            feed.append_row(index, revision, proposed_ms, &mut outcome.rows);
                        }
                        _ => feed.on_applied(index, revision, proposed_ms, &mut outcome.rows),
                    }
                }
                // An undecodable command is a no-op. To keep replicas identical, a leader must not
                // propose a new command format until every replica supports it.
                Err(error) => outcome.reply = Some(malformed_command_reply(error.to_string())),
            },
        }
        debug_assert!(
            revision > self.applied.revision || revision.0 == u64::MAX,
            "invariant: every entry increases the revision"
        );
        self.applied.position = entry.position();
        self.applied.tombstones.on_applied(revision, &outcome.rows);
        self.applied.revision = revision;
        self.verification.on_entry_applied(DigestSample { index, digest: self.applied.digest });
        Ok(outcome)
    }

    /// Executes or rejects a command.
    fn execute_command<R: RowSource>(
        &mut self,
        command: &Command,
        revision: Revision,
        rows: &R,
    ) -> Result<ApplyOutcome, R::Error> {
        let mut time_ms = self.applied.time_ms.max(command.timestamp.wall_ms());
        if let Operation::CrossShard(step) = &command.operation {
            let changed = EntryRows::new();
            return TwoPhaseStep { machine: self, command, rows, revision, time_ms, changed }
                .run(step);
        }
        if let Operation::Effects { writes, reply } = &command.operation {
            let reply = CommandReply::Called { revision, reply: reply.clone() };
            let planned = plan_writes(writes, self.keyspace, revision, time_ms, rows)?;
            self.applied.time_ms = time_ms;
            return Ok(self.apply_effects(command, planned, reply, revision));
        }
        // Reading an expired value removes it, which a sealed shard must do too. It therefore executes
        // reads, and withholds their results.
        let restriction = self.restriction(&command.operation);
        let is_read = matches!(&command.operation, Operation::Write(ops) if only_reads(ops));
        let early_reply = self.reply_without_executing(command, time_ms);
        let early_reply = early_reply.or_else(|| restriction.clone().filter(|_| !is_read));
        if let Some(reply) = early_reply.or_else(|| self.lock_conflict(&command.operation, time_ms))
        {
            self.applied.time_ms = time_ms;
            return Ok(ApplyOutcome { reply: Some(reply), rows: EntryRows::new() });
        }
        // Do all fallible reads before mutating any state, so that the entry can be retried after
        // an error.
        let mut changed = EntryRows::new();
        let reply = match &command.operation {
            Operation::Write(ops) => {
                let mut txn = self.start_execution(command, ops, revision, time_ms, rows);
                txn.run(ops, |row, replaced| self.add_changed_row(row, replaced, &mut changed))?
            }
            Operation::DeleteRange { keys, atomic, size } => {
                let batch = rows.range_batch(self.keyspace, keys, *size)?;
                let (deleted, reached) =
                    batch.delete(self.keyspace, *atomic, revision, time_ms, |row, replaced| {
                        self.add_changed_row(row, replaced, &mut changed);
                    });
                CommandReply::RangeDeleted { deleted, reached }
            }
            Operation::CrossShard(_) | Operation::Effects { .. } => unreachable!("executed above"),
            Operation::RaiseWatermark { watermark } => {
                self.applied.tombstones.raise_watermark(*watermark);
                CommandReply::without_results(revision)
            }
            Operation::SetFeed { generation, is_enabled } => {
                self.applied.feed.apply_settings(*generation, *is_enabled);
                CommandReply::without_results(revision)
            }
            Operation::HoldTombstones { holder, above } => {
                self.applied.tombstones.place_hold(*holder, *above, time_ms);
                CommandReply::without_results(revision)
            }
            Operation::RecordLoss => {
                self.applied.tombstones.record_loss(revision);
                CommandReply::without_results(revision)
            }
            Operation::ResetTime => {
                let before_ms = time_ms;
                if self.applied.is_time_ahead(command.ttl_start_ms) {
                    time_ms = command.timestamp.wall_ms();
                }
                CommandReply::with_count(revision, before_ms - time_ms)
            }
            Operation::RaiseRevision { floor } => {
                // The revision is below the floor only if the floor is impossibly high.
                self.applied.session_watermarks.record_restore(revision.min(*floor).wall_ms());
                CommandReply::without_results(revision)
            }
            Operation::ExpireSessions { .. } => CommandReply::without_results(revision),
            Operation::SetAccess(setting) => self.set_access(*setting, revision),
            Operation::Load(batch) => self.load(batch, revision, time_ms, rows, &mut changed)?,
            Operation::Open { last_write_ms, .. } => {
                // The revision is below the minimum only if the floor is impossibly high.
                let version_floor = revision.min(command.operation.min_revision());
                self.applied.access.open(version_floor);
                let last_write_ms = version_floor.wall_ms().max(*last_write_ms);
                plant!(OpenWithoutRaising, let last_write_ms = 0);
                self.applied.session_watermarks.record_restore(last_write_ms);
                CommandReply::without_results(revision)
            }
        };
        self.applied.time_ms = time_ms;
        if restriction.is_some() {
            return Ok(ApplyOutcome { reply: restriction, rows: changed });
        }
        // Cache the reply in the client's session, even if it is a rejection, so that a retry of
        // the command gets the same result.
        if let Some(tag) = command.session.filter(|_| reply.is_final()) {
            let extra = cached_result_bytes(command, &reply);
            let watermarks = &mut self.applied.session_watermarks;
            self.sessions.cache_reply(tag, &reply, extra, revision, watermarks, &mut changed);
        }
        // Expire idle sessions only after caching the reply above. Caching marks the command's own
        // session as used, so a command never expires its own session.
        if let Operation::ExpireSessions { idle_since, max_bytes } = command.operation {
            let watermarks = &mut self.applied.session_watermarks;
            let rows = self.sessions.expire_sessions(idle_since, max_bytes, revision, watermarks);
            changed.extend(rows);
        }
        Ok(ApplyOutcome { reply: Some(reply), rows: changed })
    }

    /// Returns a rejection if the operation serves a client, and the access level does not allow it.
    fn restriction(&self, operation: &Operation) -> Option<CommandReply> {
        let access = &self.applied.access;
        let is_allowed = match operation {
            Operation::Write(_) | Operation::CrossShard(_) => {
                access.allows_writes() || access.allows_reads() && only_reads(operation.ops())
            }
            Operation::DeleteRange { .. } => access.allows_writes(),
            _ => true,
        };
        let rejection = WriteRejection::Restricted(access.setting.level);
        (!is_allowed).then_some(CommandReply::Rejected(rejection))
    }

    /// Executes an [`Operation::SetAccess`].
    fn set_access(&mut self, setting: AccessSetting, revision: Revision) -> CommandReply {
        self.applied.access.apply_setting(setting);
        if self.applied.access.setting.level != setting.level {
            let detail = "another command has changed the keyspace's access level".to_owned();
            return malformed_command_reply(detail);
        }
        let writers = match setting.level {
            Access::Open => 0,
            Access::ReadOnly | Access::Sealed => self.transactions.prepared_writer_count(),
        };
        plant!(PreparedTransactionsNotAwaited, let writers = 0);
        CommandReply::with_count(revision, writers as u64)
    }

    /// Executes an [`Operation::Load`].
    fn load<R: RowSource>(
        &mut self,
        batch: &LoadBatch,
        revision: Revision,
        time_ms: u64,
        rows: &R,
        changed: &mut EntryRows,
    ) -> Result<CommandReply, R::Error> {
        if !self.applied.access.allows_loading() {
            return Ok(malformed_command_reply("the restore of the shard has ended".to_owned()));
        }
        let planned = batch.plan_rows(self.keyspace, revision, time_ms, rows)?;
        self.applied.access.is_loading = true;
        changed.reserve(planned.len());
        let mut key_count = 0;
        for (row, replaced) in planned {
            key_count += u64::from(row.keyspace == self.keyspace);
            self.add_changed_row(row, replaced, changed);
        }
        Ok(CommandReply::with_count(revision, key_count))
    }

    /// Returns a rejection if the operation needs a key that a prepared transaction has locked.
    fn lock_conflict(&self, operation: &Operation, time_ms: u64) -> Option<CommandReply> {
        plant!(WritesIgnoreLocks, return None);
        let conflicts = match operation {
            Operation::DeleteRange { keys, .. } => self.transactions.is_range_locked(keys),
            _ => self.transactions.conflicts_with(operation.ops(), time_ms),
        };
        conflicts.then_some(CommandReply::Rejected(WriteRejection::Conflict))
    }

    /// Starts the execution of `ops`, which belong to `command`. `time_ms` is the group's time.
    fn start_execution<'a, R>(
        &self,
        command: &Command,
        ops: &'a [TxnOp],
        revision: Revision,
        time_ms: u64,
        rows: &'a R,
    ) -> TxnExecution<'a, R> {
        let max_value_bytes = u64::from(command.max_value_bytes);
        // Never start a TTL before the group's time, which would shorten it.
        let time =
            ConfirmedTime { reached_ms: time_ms, ttl_start_ms: command.ttl_start_ms.max(time_ms) };
        let default_expiry =
            command.default_ttl_ms.map(|ttl_ms| Expiry(time.ttl_start_ms.saturating_add(ttl_ms)));
        let keys = KeyState::for_ops(ops);
        // Reads write only the tombstones of expired values, and expiry must never be rejected. The
        // TTL of a single value can be changed even if the value size limit has been lowered.
        let is_exempt = matches!(command.operation, Operation::Write(_))
            && (keys.len() == 1 || only_reads(ops));
        let max_written_bytes =
            if is_exempt { u64::MAX } else { max_txn_write_bytes(command.max_value_bytes) };
        TxnExecution {
            rows,
            revision,
            watermark: self.applied.tombstones.watermark,
            version_floor: self.applied.access.version_floor,
            time,
            default_expiry,
            max_value_bytes,
            keys,
            read_bytes: 0,
            size: WriteSize::default(),
            max_written_bytes,
            prepared_result_bytes: 0,
            max_result_bytes: command.max_result_bytes.map_or(u64::MAX, u64::from),
            members: MemberRows::default(),
        }
    }

    /// Adds the row of a user key or an element to `changed` and to the digests. Also adds a garbage
    /// marker if the row replaces the header of a collection with something else.
    fn add_changed_row(&mut self, row: Row, replaced: ReplacedValue, changed: &mut EntryRows) {
        let stored = StoredValue::from_record(&row.record).unwrap_or_default();
        let change = StateDigest::of_value_in(row.keyspace, &row.key, &stored) - replaced.digest;
        self.applied.digest += change;
        self.verification.on_row_changed(&row, replaced.digest, change);
        if row.keyspace == KeyspaceId::ELEMENTS && CollectionId::marks_garbage(&row.key) {
            let markers = self.applied.garbage_markers + u64::from(stored.value.is_some());
            self.applied.garbage_markers = markers.saturating_sub(replaced.has_value.into());
        }
        changed.push(row);
        plant!(RemovedHeaderNotMarked, return);
        if let Some(id) = replaced.collection.filter(|id| stored.collection_id() != Some(*id)) {
            // IDs are never reused, so the marker does not exist yet and need not be read.
            let record = StoredValue::written_at(stored.modified, Some(Bytes::new())).to_record();
            let row = Row { keyspace: KeyspaceId::ELEMENTS, key: id.garbage_key(), record };
            self.add_changed_row(row, ReplacedValue::default(), changed);
        }
    }

    /// Writes the rows of an [`Operation::Effects`], and caches the call's reply.
    fn apply_effects(
        &mut self,
        command: &Command,
        planned: Vec<(Row, ReplacedValue)>,
        reply: CommandReply,
        revision: Revision,
    ) -> ApplyOutcome {
        let mut changed = EntryRows::with_capacity(planned.len() + 1);
        for (row, replaced) in planned {
            self.add_changed_row(row, replaced, &mut changed);
        }
        // An earlier call of the same turn may have evicted the session. It must then stay unknown,
        // because its other replies are gone.
        if let Some(tag) = command.session
            && self.check_session(tag, self.applied.time_ms).is_none()
        {
            let extra = max_cached_call_reply_bytes(command.max_value_bytes);
            let watermarks = &mut self.applied.session_watermarks;
            self.sessions.cache_reply(tag, &reply, extra, revision, watermarks, &mut changed);
        }
        ApplyOutcome { reply: Some(reply), rows: changed }
    }

    /// Returns the reply if the command must not be executed, or `None` if it should be executed. A
    /// command is not executed if it accesses another keyspace, is a retry of an executed
    /// command, or fails the session table's checks, for example because its session has expired.
    fn reply_without_executing(&self, command: &Command, time_ms: u64) -> Option<CommandReply> {
        if let Some(keyspace) = find_other_keyspace(&command.operation, self.keyspace) {
            let detail = format!("the group does not replicate keyspace {}", keyspace.0);
            return Some(malformed_command_reply(detail));
        }
        plant!(DedupeOnlyBeforePropose, return None);
        self.check_session(command.session?, time_ms)
    }

    /// Returns `None` if a request with this session tag is new and may be executed. Otherwise,
    /// returns its cached reply or a rejection.
    ///
    /// `time_ms` must not exceed the group's time at the entry that executes the request.
    pub fn check_session(&self, tag: SessionTag, time_ms: u64) -> Option<CommandReply> {
        let error = match self.sessions.check_command(tag) {
            Ok(SessionDecision::Execute) if !self.applied.access.predates_opening(tag) => {
                return None;
            }
            Ok(SessionDecision::Duplicate(reply)) => return Some(reply),
            // The session is either new or forgotten. In the latter case, the command may be a
            // retry whose cached reply was discarded, so executing it is not safe.
            Ok(SessionDecision::Open | SessionDecision::Execute) => {
                self.applied.session_watermarks.check_new_session(tag, time_ms).err()?
            }
            Err(error) => error,
        };
        Some(CommandReply::Rejected(error.into()))
    }
}

fn malformed_command_reply(detail: String) -> CommandReply {
    CommandReply::Rejected(WriteRejection::Malformed { detail })
}

fn only_reads(ops: &[TxnOp]) -> bool {
    ops.iter().all(|op| op.action.is_read_only())
}

/// Returns the first keyspace other than `own` that the operation accesses, if any.
fn find_other_keyspace(operation: &Operation, own: KeyspaceId) -> Option<KeyspaceId> {
    operation.ops().iter().map(|op| op.keyspace).find(|keyspace| *keyspace != own)
}

/// The limit on the combined size of the values that one transaction returns.
///
/// The reply must fit in one message between nodes. The limit affects which commands succeed, so it
/// must be the same on all replicas and may only change together with the command format version.
pub const MAX_TXN_RESULT_BYTES: u64 = 28 << 20;

/// The limit on the combined size of the stored values of one transaction's keys in one shard.
///
/// Every action reads its key's whole row, and other groups wait while the entry is applied. Expired
/// values do not count, because the leader removes them with transactions that must not be rejected.
/// Like [`MAX_TXN_RESULT_BYTES`], the limit must be the same on all replicas.
pub const MAX_TXN_READ_BYTES: u64 = 32 << 20;

/// Returns the limit on the keys, values and set elements that one transaction writes in all of its
/// shards. Each key counts once, with its final value.
///
/// An entry is applied atomically, so the limit must be well below the memtable backlog of a small
/// node. The lower bound is the size of a request. The upper bound lets the rows and their copies
/// in the change feed fit in one WAL record. See `docs/internals/transactions.md`.
pub fn max_txn_write_bytes(max_value_bytes: u32) -> u64 {
    (4 * u64::from(max_value_bytes)).clamp(4 << 20, 28 << 20)
}

/// Returns by how much `reply` may exceed the usual size of a cached reply.
///
/// A retry must get the values that the command has replaced or deleted. The allowance holds as much
/// as one transaction can write. Only the sessions of clients get it.
fn cached_result_bytes(command: &Command, reply: &CommandReply) -> usize {
    if command.max_result_bytes.is_none()
        || command.session.is_some_and(|tag| tag.has_small_cache())
        || !matches!(reply, CommandReply::Written { .. })
    {
        return 0;
    }
    max_cached_call_reply_bytes(max_txn_write_bytes(command.max_value_bytes) as u32)
}

/// A transaction being executed. Each operation sees the effects of earlier ones, and either all or
/// none take effect.
///
/// Operations on different keys are independent, so the transaction is executed key by key. Each
/// row is read once, and is not kept in memory while the next key is executed. The reply is the same
/// as if the operations had been executed in order.
struct TxnExecution<'a, R> {
    rows: &'a R,
    revision: Revision,
    /// The revision up to which tombstones may have been removed from `rows`.
    watermark: Revision,
    /// The lowest revision that is reported, or compared in a condition.
    version_floor: Revision,
    /// The group's time, and the time from which the transaction's TTLs count.
    time: ConfirmedTime,
    /// The expiry of the keys that an action creates or replaces.
    default_expiry: Option<Expiry>,
    max_value_bytes: u64,
    keys: KeyStates<'a>,
    /// The total size of the unexpired values that have been read.
    read_bytes: u64,
    /// What the executed keys write. For a commit, it includes the writes of the participants.
    size: WriteSize,
    max_written_bytes: u64,
    /// For a commit, the size of the values that the participants have returned.
    prepared_result_bytes: u64,
    max_result_bytes: u64,
    members: MemberRows,
}

/// The distinct keys of a transaction, in order.
type KeyStates<'a> = SmallVec<KeyState<'a>, 2>;

/// What a transaction has done to one key so far.
struct KeyState<'a> {
    id: (KeyspaceId, &'a Key),
    /// The stored value. A transaction reads every key before it writes it.
    replaced: ReplacedValue,
    /// The buffered write. A set that an update left unchanged is also buffered, but with its old
    /// revision.
    written: Option<StoredValue>,
    /// The indexes of the key's operations in ascending order. Empty once they have been executed.
    op_indexes: SmallVec<usize, 2>,
    /// The expiry time of the stored value, unless it has already expired.
    stored_expiry: Option<Expiry>,
    /// The number of bytes of the stored value that the new value retains, as in an append. It is
    /// reset to 0 when an operation replaces or deletes the value.
    kept_bytes: usize,
}

impl KeyState<'_> {
    /// Returns the initial state of each distinct key of `ops`.
    fn for_ops(ops: &[TxnOp]) -> KeyStates<'_> {
        let mut keys = KeyStates::with_capacity(ops.len());
        for (op_index, op) in ops.iter().enumerate() {
            keys.push(KeyState {
                id: (op.keyspace, &op.key),
                replaced: ReplacedValue::default(),
                written: None,
                op_indexes: SmallVec::from([op_index]),
                stored_expiry: None,
                kept_bytes: 0,
            });
        }
        // The sort is stable, so the operations of each key stay in order.
        keys.sort_by_key(|state| state.id);
        keys.dedup_by(|next, kept| {
            let is_same_key = next.id == kept.id;
            if is_same_key {
                kept.op_indexes.extend(&next.op_indexes);
            }
            is_same_key
        });
        keys
    }
}

/// Collects the results of a transaction's operations in any order, and finds the earliest
/// rejection.
struct ResultCollector {
    /// The results by operation index, with a default for operations that have not been executed.
    /// Operations that can no longer affect the reply are cut off.
    results: TxnOpResults,
    /// An upper bound on the size of the values in `results`.
    returned_bytes: u64,
    rejection: Option<WriteRejection>,
}

impl ResultCollector {
    fn new(op_count: usize) -> ResultCollector {
        let results = (0..op_count).map(|_| TxnOpResult::default()).collect();
        ResultCollector { results, returned_bytes: 0, rejection: None }
    }

    /// Returns whether the operation can still affect the reply.
    fn needs(&self, op_index: usize) -> bool {
        op_index < self.results.len()
    }

    /// Adds the outcome of an operation that is [needed](Self::needs).
    fn add(&mut self, op_index: usize, outcome: Result<TxnOpResult, WriteRejection>) {
        match outcome {
            Ok(result) => {
                self.returned_bytes += value_len(result.previous.as_ref());
                self.results[op_index] = result;
                if self.returned_bytes > MAX_TXN_RESULT_BYTES {
                    self.check_result_size();
                }
            }
            Err(rejection) => {
                self.results.truncate(op_index);
                self.rejection = Some(rejection);
            }
        }
    }

    /// Rejects the first operation at which the known results exceed the limit, if there is one.
    fn check_result_size(&mut self) {
        let max_bytes = MAX_TXN_RESULT_BYTES;
        let mut bytes = 0;
        let exceeded_at = self.results.iter().position(|result| {
            bytes += value_len(result.previous.as_ref());
            bytes > max_bytes
        });
        self.returned_bytes = bytes;
        if let Some(op_index) = exceeded_at {
            // Keep this result, so that the size is computed again when an earlier one is added.
            self.results.truncate(op_index + 1);
            self.rejection = Some(WriteRejection::ValueTooLarge { op_index, bytes, max_bytes });
        }
    }
}

fn value_len(value: Option<&Bytes>) -> u64 {
    value.map_or(0, |value| value.len() as u64)
}

impl<R: RowSource> TxnExecution<'_, R> {
    /// Executes the operations, and returns the reply. Must be called only once.
    ///
    /// Once all operations have succeeded, calls `write` with each changed row and its previous
    /// value. The rows of keys come first, in key order, followed by the rows of set members. If
    /// any operation is rejected, the reply is the earliest rejection and `write` is not called.
    fn run(
        &mut self,
        ops: &[TxnOp],
        mut write: impl FnMut(Row, ReplacedValue),
    ) -> Result<CommandReply, R::Error> {
        let mut collector = ResultCollector::new(ops.len());
        for (op_index, op) in ops.iter().enumerate() {
            if !collector.needs(op_index) {
                break;
            }
            let slot = self.keys.binary_search_by(|state| state.id.cmp(&(op.keyspace, &op.key)));
            let slot = slot.expect("invariant: every key of the transaction has a state");
            self.execute_key(slot, ops, &mut collector)?;
        }
        let ResultCollector { results, rejection, returned_bytes } = collector;
        if let Some(rejection) = rejection {
            return Ok(CommandReply::Rejected(rejection));
        }
        let bytes = returned_bytes + self.prepared_result_bytes;
        let max_bytes = self.max_result_bytes;
        if bytes > max_bytes {
            let rejection = WriteRejection::ResultsTooLarge { bytes, max_bytes };
            return Ok(CommandReply::Rejected(rejection));
        }
        // Determine the revision to report in the reply. It is normally this entry's revision.
        // However, a set update that adds and removes nothing leaves the set at its old revision
        // and writes no row. If the transaction made only such updates, report the latest revision
        // among those sets.
        let written = self.keys.iter().filter_map(|state| state.written.as_ref());
        let revision = written.clone().map(|stored| stored.modified).max().unwrap_or(self.revision);
        let members = std::mem::take(&mut self.members).into_changed_rows(written, self.revision);
        for state in &mut self.keys {
            let (keyspace, key) = state.id;
            let written = state.written.take();
            if let Some(stored) = written.filter(|stored| stored.modified == self.revision) {
                let row = Row { keyspace, key: key.clone(), record: stored.to_record() };
                write(row, state.replaced);
            }
        }
        for (row, replaced) in members {
            write(row, replaced);
        }
        Ok(CommandReply::Written { revision, results })
    }

    /// Reads the row of `self.keys[slot]` and executes all operations on that key.
    ///
    /// Does nothing if the operations have already been executed. Fails if storage cannot be read.
    fn execute_key(
        &mut self,
        slot: usize,
        ops: &[TxnOp],
        collector: &mut ResultCollector,
    ) -> Result<(), R::Error> {
        let op_indexes = std::mem::take(&mut self.keys[slot].op_indexes);
        let Some(&first_op) = op_indexes.first() else { return Ok(()) };
        let (keyspace, key) = self.keys[slot].id;
        let stored = self.rows.stored_value(keyspace, key)?;
        let live = stored.as_ref().filter(|stored| stored.is_live_at(self.time.reached_ms));
        self.keys[slot].stored_expiry = live.and_then(|live| live.expires_at);
        let live_bytes = live.and_then(|live| live.value.as_ref()).map_or(0, Bytes::len);
        self.keys[slot].kept_bytes = live_bytes;
        self.read_bytes += live_bytes as u64;
        if let Err(rejection) = self.check_read_size(first_op) {
            collector.add(first_op, Err(rejection));
            return Ok(());
        }
        // This hashes the whole value, and only a write needs the result. A read-only action writes
        // only if the value has expired.
        if let Some(stored) = &stored
            && (live.is_none() || op_indexes.iter().any(|index| !ops[*index].action.is_read_only()))
        {
            self.keys[slot].replaced = ReplacedValue::new(key, stored);
        }
        let stored = stored.map(|stored| stored.with_version_floor(self.version_floor));
        let mut element_bytes = 0;
        for op_index in op_indexes {
            if !collector.needs(op_index) {
                break;
            }
            // Earlier writes in this transaction take precedence over stored rows.
            let buffered = self.keys[slot].written.as_ref();
            plant!(EarlierOperationsInvisible, let buffered = None);
            let before = buffered.or(stored.as_ref()).cloned();
            let action = &ops[op_index].action;
            if let Some(before) = before.as_ref().filter(|it| it.kind == ValueKind::Collection) {
                let max_bytes = MAX_TXN_READ_BYTES.saturating_sub(self.read_bytes);
                self.read_bytes +=
                    self.members.load(action, before, self.revision, self.rows, max_bytes)?;
            }
            let outcome = self.check_read_size(op_index);
            let outcome = outcome.and_then(|()| self.apply_op(op_index, action, slot, before));
            collector.add(op_index, outcome);
            let state = &mut self.keys[slot];
            let is_deleted = state.written.as_ref().is_some_and(|written| written.value.is_none());
            if is_deleted || !(action.is_read_only() || action.copies_value()) {
                state.kept_bytes = 0;
            }
            if action.updates_members() {
                element_bytes += action.value_bytes();
            }
        }
        let state = &self.keys[slot];
        if let Some(written) = &state.written {
            let value_bytes = written.value.as_ref().map_or(0, Bytes::len);
            self.size.include(WriteSize {
                written_bytes: (key.as_bytes().len() + value_bytes + element_bytes) as u64,
                copied_bytes: state.kept_bytes as u64,
            });
        }
        if self.size.written_bytes > self.max_written_bytes && collector.needs(first_op) {
            let rejection = WriteRejection::WritesTooLarge {
                bytes: self.size.written_bytes,
                max_bytes: self.max_written_bytes,
            };
            collector.add(first_op, Err(rejection));
        }
        Ok(())
    }

    fn check_read_size(&self, op_index: usize) -> Result<(), WriteRejection> {
        let bytes = self.read_bytes;
        if bytes <= MAX_TXN_READ_BYTES {
            return Ok(());
        }
        Err(WriteRejection::ValueTooLarge { op_index, bytes, max_bytes: MAX_TXN_READ_BYTES })
    }

    /// Executes one operation against the key's stored state, and buffers the write in
    /// `self.keys[slot]`.
    fn apply_op(
        &mut self,
        op_index: usize,
        action: &Action,
        slot: usize,
        stored: Option<StoredValue>,
    ) -> Result<TxnOpResult, WriteRejection> {
        let had_value = stored.as_ref().is_some_and(|stored| stored.value.is_some());
        // A key without a value may have been deleted at any revision up to the watermark. Assume
        // the latest, so that the outcome is the same whether or not this replica has removed the
        // tombstone yet.
        let last_written = stored.as_ref().map_or(self.version_floor, |stored| stored.modified);
        let last_modified = if had_value { last_written } else { last_written.max(self.watermark) };
        plant!(RemovedTombstoneForgotten, let last_modified = last_written);
        // Decide whether the value has expired using the group's time, not the local clock, so that
        // all replicas agree.
        let old_expiry = stored.as_ref().and_then(|stored| stored.expires_at);
        let before = stored.filter(|stored| stored.is_live_at(self.time.reached_ms));
        let wrong_value = |error: ActionError| error.into_rejection(op_index);
        if let Action::Check(Precondition::Field(condition)) = action {
            let violation = self.members.find_violation(condition, before.as_ref());
            if let Some(field) = violation.map_err(wrong_value)?.map(Box::new) {
                return Err(WriteRejection::FieldConditionFailed {
                    op_index,
                    current: before,
                    field,
                });
            }
        }
        let is_allowed = is_action_allowed(action, before.as_ref(), last_modified);
        if !is_allowed.map_err(|problem| wrong_value(problem.into()))? {
            return Err(WriteRejection::ConditionFailed { op_index, current: before });
        }
        let current = before.as_ref();
        let new_id = CollectionId::for_operation(self.revision, op_index);
        let ttl_start_ms = self.time.ttl_start_ms;
        let outcome =
            ActionOutcome::for_action(action, current, ttl_start_ms, &mut self.members, new_id);
        let ActionOutcome { value, kind, expires_at, count, elements, fields } =
            outcome.map_err(wrong_value)?;
        let is_new = before.is_none() || action.replaces_key();
        let expires_at = if is_new { self.default_expiry } else { expires_at };
        let created = before.as_ref().map_or(self.revision, |before| before.created);
        // An update that affects no member keeps the key's revision.
        let is_unchanged = action.updates_members() && count == 0;
        let modified = if is_unchanged { last_modified } else { self.revision };
        let after = StoredValue { created, modified, value, kind, expires_at };
        // Setting an expiry in the past deletes the value.
        let after = Some(after).filter(|after| after.is_live_at(self.time.reached_ms));
        let result = TxnOpResult {
            count,
            elements,
            fields,
            ..build_op_result(action, before, after.as_ref())
        };
        let bytes = result.value_bytes;
        let max_bytes = self.max_value_bytes;
        // Skip the size limit for actions that do not change the value's bytes (reads, checks and
        // expiry changes). The value may have been written when the limit was higher. The limit
        // does not apply to a collection as a whole.
        let keeps_value = action.is_read_only() || action.changes_only_expiry();
        if bytes > max_bytes && !keeps_value && kind != ValueKind::Collection {
            return Err(WriteRejection::ValueTooLarge { op_index, bytes, max_bytes });
        }
        // Decide whether to write a row. Deleting a key that has no value writes nothing. If the
        // stored value has expired, even a read writes a tombstone, so that all replicas drop the
        // value at the same log entry.
        let has_expired = had_value && !result.existed;
        let changes = !action.is_read_only() && (result.existed || after.is_some());
        if changes || has_expired {
            let tombstone = StoredValue {
                expires_at: old_expiry.filter(|_| has_expired),
                ..StoredValue::written_at(self.revision, None)
            };
            self.keys[slot].written = Some(after.unwrap_or(tombstone));
        }
        Ok(result)
    }
}

/// Builds the result of an action from the key's value before and after it.
fn build_op_result(
    action: &Action,
    before: Option<StoredValue>,
    after: Option<&StoredValue>,
) -> TxnOpResult {
    let reported = if action.returns_value() { before.as_ref() } else { after };
    let value = after.and_then(|after| after.value.as_ref());
    TxnOpResult {
        existed: before.is_some(),
        created: after.map(|after| after.created),
        value_bytes: value.map_or(0, |value| value.len() as u64),
        kind: reported.map(|reported| reported.kind).unwrap_or_default(),
        expires_at: after.and_then(|after| after.expires_at),
        previous: before.and_then(|stored| stored.value).filter(|_| action.returns_value()),
        ..TxnOpResult::default()
    }
}

/// Returns whether the condition or the bounds of `action` hold, if it has any. See
/// [`condition_holds`] for the other parameters.
fn is_action_allowed(
    action: &Action,
    before: Option<&StoredValue>,
    last_modified: Revision,
) -> Result<bool, ValueError> {
    match action {
        Action::Check(expect) => condition_holds(expect, before, last_modified),
        Action::BoundedAdd { by, bounds } => {
            plant!(BoundsCheckedBeforeAdding, let by = &0);
            Ok(bounds.check_sum(parse_integer_value(before)?, *by).is_ok())
        }
        _ => Ok(true),
    }
}

/// Returns whether the condition `expect` holds for a key. `before` is the key's current value, or
/// `None` if it has no value or the value has expired. `last_modified` is the revision of the key's
/// last change, which may have been a deletion. A comparison fails with an error if the value is
/// not an integer.
fn condition_holds(
    expect: &Precondition,
    before: Option<&StoredValue>,
    last_modified: Revision,
) -> Result<bool, ValueError> {
    Ok(match (expect, before) {
        // This concerns the row of the field, and has been checked against it.
        (Precondition::Field(_), _) => true,
        (Precondition::Absent, before) => before.is_none(),
        (Precondition::UnmodifiedSince(revision), _) => last_modified <= *revision,
        (Precondition::Compare(comparison, number), before) => {
            comparison.holds(parse_integer_value(before)?, *number)
        }
        (_, None) => false,
        (Precondition::Present, Some(_)) => true,
        (Precondition::Revision(revision), Some(before)) => before.modified == *revision,
        (Precondition::Value(value), Some(before)) => {
            reject_collection(Some(before))?;
            before.value.as_ref() == Some(value)
        }
    })
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    /// Advances the group's time, and returns `revision` advanced by the same amount.
    pub(super) fn jump_ahead(applied: &mut AppliedState, revision: Revision) -> Revision {
        const LEAP_MS: u64 = 10_000;
        applied.time_ms += LEAP_MS;
        revision.next(Timestamp::from_wall_ms(revision.wall_ms() + LEAP_MS))
    }
}
