//! Executes the commands of transactions across shards. [`crate::shard::cross_shard`] describes the
//! protocol.
//!
//! As for any command, all rows are read before any state changes, so that the entry can be applied
//! again after a read error.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use bytes::Bytes;

use crate::plant;
use crate::shard::apply_batch::EntryRows;
use crate::shard::command::{Command, TxnOp};
use crate::shard::cross_shard::{
    CrossShardCommand, CrossShardReply, KeyLock, MAX_CROSS_SHARD_BYTES, Participant,
    PreparedTransaction, PreparedWrite, Resolution, TransactionId, WriteSize,
};
use crate::shard::machine::{ApplyOutcome, StateMachine, cached_result_bytes, value_len};
use crate::shard::rejection::WriteRejection;
use crate::shard::replaced::ReplacedValue;
use crate::shard::reply::{CommandReply, TxnOpResult};
use crate::shard::row_source::RowSource;
use crate::shard::stored::StoredValue;
use crate::types::{Key, KeyspaceId, PartitionId, Revision, Row};

/// The execution of one [`CrossShardCommand`].
pub(super) struct TwoPhaseStep<'a, R> {
    pub(super) machine: &'a mut StateMachine,
    pub(super) command: &'a Command,
    pub(super) rows: &'a R,
    pub(super) revision: Revision,
    /// The group's time, including that of the command.
    pub(super) time_ms: u64,
    pub(super) changed: EntryRows,
}

impl<R: RowSource> TwoPhaseStep<'_, R> {
    pub(super) fn run(mut self, step: &CrossShardCommand) -> Result<ApplyOutcome, R::Error> {
        let revision = self.revision;
        let reply = match step {
            CrossShardCommand::Prepare { id, home, ops, .. } => self.prepare(*id, *home, ops)?,
            CrossShardCommand::Commit { id, participants, ops, results, prepared_size } => {
                let reply = self.commit(*id, participants, ops, results, *prepared_size)?;
                CommandReply::CrossShard(reply)
            }
            CrossShardCommand::Reject(rejection) => self.earlier_reply().unwrap_or_else(|| {
                let reply = CommandReply::Rejected(rejection.clone());
                self.cache_in_session(&reply);
                reply
            }),
            CrossShardCommand::Recover { id, shard } => {
                CommandReply::CrossShard(CrossShardReply::Recovered(self.recover(*id, *shard)))
            }
            CrossShardCommand::Resolve(resolutions) => self.resolve(resolutions)?,
            CrossShardCommand::Forget(ids) => {
                self.machine.transactions.forget(ids, revision, &mut self.changed);
                CommandReply::without_results(revision)
            }
            CrossShardCommand::Pause(duration_ms) => {
                let until_ms = match duration_ms {
                    0 => 0,
                    _ => self.command.ttl_start_ms.saturating_add(u64::from(*duration_ms)),
                };
                let transactions = &mut self.machine.transactions;
                transactions.pause_until(until_ms, revision, &mut self.changed);
                CommandReply::CrossShard(CrossShardReply::Activity(transactions.activity()))
            }
        };
        self.machine.applied.time_ms = self.time_ms;
        Ok(ApplyOutcome { reply: Some(reply), rows: self.changed })
    }

    fn prepare(
        &mut self,
        id: TransactionId,
        home: PartitionId,
        ops: &[TxnOp],
    ) -> Result<CommandReply, R::Error> {
        if let Some(reply) = self.earlier_reply().or_else(|| self.restriction()) {
            return Ok(reply);
        }
        let transactions = &self.machine.transactions;
        if !transactions.can_prepare(id, self.command.ttl_start_ms)
            || transactions.conflicts_with(ops, self.time_ms)
        {
            return Ok(CommandReply::Rejected(WriteRejection::Conflict));
        }
        let mut rows = Vec::new();
        let mut execution =
            self.machine.start_execution(self.command, ops, self.revision, self.time_ms, self.rows);
        let reply = execution.run(ops, |row, replaced| rows.push((row, replaced)))?;
        let CommandReply::Written { results, .. } = reply else { return Ok(reply) };
        // The coordinator would reject these values, but only after it had collected all of them.
        let values = results.iter().filter_map(|result| result.previous.as_ref());
        let bytes: u64 = values.map(|value| value.len() as u64).sum();
        let max_bytes = MAX_CROSS_SHARD_BYTES;
        if bytes > max_bytes {
            let rejection = WriteRejection::ValueTooLarge { op_index: 0, bytes, max_bytes };
            return Ok(CommandReply::Rejected(rejection));
        }
        let mut locks = BTreeMap::<Key, KeyLock>::new();
        let mut kept_bytes = BTreeMap::new();
        for state in &execution.keys {
            let (_, key) = state.id;
            let is_exclusive = ops.iter().any(|op| !op.action.is_read_only() && op.key == *key);
            locks.insert(key.clone(), KeyLock { is_exclusive, expires_at: state.stored_expiry });
            kept_bytes.insert((state.id.0, key.clone()), state.kept_bytes);
        }
        // Reading a key whose value has expired produces a tombstone. Write that tombstone now. If
        // it were deferred until the commit, every transaction that shares the lock would write it
        // again.
        let (expired, writes): (Vec<_>, Vec<_>) = rows.into_iter().partition(|(row, _)| {
            row.keyspace != KeyspaceId::ELEMENTS && !locks[&row.key].is_exclusive
        });
        let writes = writes.into_iter().map(|(row, _)| {
            let copied_bytes = kept_bytes.remove(&(row.keyspace, row.key.clone())).unwrap_or(0);
            to_prepared_write(row, copied_bytes)
        });
        let prepared = PreparedTransaction { home, locks, writes: writes.collect() };
        if !self.machine.transactions.fits_in_share(id, &prepared) {
            return Ok(CommandReply::Rejected(WriteRejection::Conflict));
        }
        for (row, replaced) in expired {
            self.machine.add_changed_row(row, replaced, &mut self.changed);
        }
        self.machine.transactions.prepare(id, prepared, self.revision, &mut self.changed);
        Ok(CommandReply::CrossShard(CrossShardReply::Prepared {
            revision: self.revision,
            results: results.into_vec(),
            size: execution.size,
        }))
    }

    fn commit(
        &mut self,
        id: TransactionId,
        participants: &[Participant],
        ops: &[TxnOp],
        prepared: &[Option<TxnOpResult>],
        prepared_size: WriteSize,
    ) -> Result<CrossShardReply, R::Error> {
        let conflict = CommandReply::Rejected(WriteRejection::Conflict);
        let transactions = &self.machine.transactions;
        if let Some(participants) = transactions.decision(id) {
            let is_committed = !participants.is_empty();
            plant!(ResentCommitReportedAsCancelled, let is_committed = false);
            let reply = Box::new(self.earlier_reply().unwrap_or(conflict));
            return Ok(CrossShardReply::Decided { is_committed, reply });
        }
        let is_fenced = id.started <= transactions.fence();
        plant!(TransactionFenceIgnored, let is_fenced = false);
        if is_fenced {
            return Ok(CrossShardReply::Fenced(transactions.fence()));
        }
        let earlier = self.earlier_reply();
        plant!(TransactionRetryExecuted, let earlier = None);
        let mut is_committed = false;
        let reply = match earlier.or_else(|| self.restriction()) {
            Some(reply) => reply,
            None if transactions.conflicts_with(ops, self.time_ms) => conflict,
            None => {
                let command = self.command;
                let revision = self.revision;
                let mut execution =
                    self.machine.start_execution(command, ops, revision, self.time_ms, self.rows);
                execution.size = prepared_size;
                execution.prepared_result_bytes = prepared
                    .iter()
                    .flatten()
                    .map(|result| value_len(result.previous.as_ref()))
                    .sum();
                let reply = execution.run(ops, |row, replaced| {
                    self.machine.add_changed_row(row, replaced, &mut self.changed);
                })?;
                is_committed = matches!(reply, CommandReply::Written { .. });
                let reply = merge_results(reply, prepared);
                self.cache_in_session(&reply);
                reply
            }
        };
        // Record a cancellation too. The participants will release their locks, so a delayed
        // duplicate of this command must not commit.
        let participants = if is_committed { participants.to_vec() } else { Vec::new() };
        let transactions = &mut self.machine.transactions;
        transactions.decide(id, participants, self.revision, &mut self.changed);
        if is_committed {
            transactions.record_commit(self.revision, &mut self.changed);
        }
        Ok(CrossShardReply::Decided { is_committed, reply: Box::new(reply) })
    }

    fn recover(&mut self, id: TransactionId, shard: PartitionId) -> Option<Revision> {
        let transactions = &mut self.machine.transactions;
        let decision = transactions.decision(id);
        plant!(RecoveryIgnoresDecision, let decision = None);
        let Some(participants) = decision else {
            transactions.raise_fence(id.started, self.revision, &mut self.changed);
            return None;
        };
        let participant = participants.iter().find(|participant| participant.shard == shard);
        participant.map(|participant| participant.prepared_at)
    }

    fn resolve(&mut self, resolutions: &[Resolution]) -> Result<CommandReply, R::Error> {
        let mut replaced = BTreeMap::new();
        // The values that prepared writes extend. They are read before any state changes.
        let mut prefixes = BTreeMap::new();
        let transactions = &self.machine.transactions;
        let first_commit = resolutions.iter().find(|it| transactions.committed_by(it).is_some());
        let applied = first_commit.and_then(|resolution| transactions.committed_by(resolution));
        for write in applied.into_iter().flat_map(|prepared| &prepared.writes) {
            let stored = self.rows.stored_value(write.keyspace, &write.key)?.unwrap_or_default();
            let value = match write.keyspace == KeyspaceId::ELEMENTS {
                true => ReplacedValue::of_element(&write.key, &stored),
                false => ReplacedValue::new(&write.key, &stored),
            };
            replaced.insert((write.keyspace, write.key.clone()), value);
            if let Some(prefix) = stored.value.filter(|_| write.copied_bytes > 0) {
                prefixes.insert(write.key.clone(), prefix);
            }
        }
        let revision = self.revision;
        for resolution in resolutions {
            let is_committed = self.machine.transactions.committed_by(resolution).is_some();
            if is_committed && first_commit != Some(resolution) {
                return Ok(CommandReply::CrossShard(CrossShardReply::PartlyResolved));
            }
            let prepared =
                self.machine.transactions.release(resolution.id, revision, &mut self.changed);
            let Some(prepared) = prepared.filter(|_| is_committed) else { continue };
            for PreparedWrite { keyspace, key, mut stored, copied_bytes } in prepared.writes {
                if copied_bytes > 0 {
                    // The locked value is missing only if corruption has destroyed it. The suffix
                    // alone would be a value that no client wrote.
                    let Some(prefix) = prefixes.remove(&key) else { continue };
                    plant!(ResolutionDropsStoredValue, let prefix = Bytes::new());
                    let suffix = stored.value.unwrap_or_default();
                    stored.value = Some(Bytes::from([&prefix[..], &suffix[..]].concat()));
                }
                // The writes take effect now, so they get this revision and not that of the prepare.
                let record = StoredValue { modified: revision, ..stored }.to_record();
                let replaced = replaced.remove(&(keyspace, key.clone())).unwrap_or_default();
                let row = Row { keyspace, key, record };
                self.machine.add_changed_row(row, replaced, &mut self.changed);
            }
            self.machine.transactions.record_commit(revision, &mut self.changed);
        }
        Ok(CommandReply::without_results(revision))
    }

    /// Returns the cached reply if the command is a retry, or a rejection if it must not be executed.
    fn earlier_reply(&self) -> Option<CommandReply> {
        self.machine.reply_without_executing(self.command, self.time_ms)
    }

    /// Returns a rejection if the access level does not allow a prepare or a commit. The other steps
    /// finish transactions that were allowed.
    fn restriction(&self) -> Option<CommandReply> {
        self.machine.restriction(&self.command.operation)
    }

    fn cache_in_session(&mut self, reply: &CommandReply) {
        let Some(tag) = self.command.session.filter(|_| reply.is_final()) else { return };
        let extra = cached_result_bytes(self.command, reply);
        let StateMachine { sessions, applied, .. } = &mut *self.machine;
        let watermarks = &mut applied.session_watermarks;
        sessions.cache_reply(tag, reply, extra, self.revision, watermarks, &mut self.changed);
    }
}

/// Converts a row whose value starts with `copied_bytes` of the key's stored value.
fn to_prepared_write(row: Row, copied_bytes: usize) -> PreparedWrite {
    let stored = StoredValue::from_record(&row.record);
    let mut stored = stored.expect("invariant: the state machine's rows are valid");
    if copied_bytes > 0 {
        // A slice would keep the whole value in memory.
        stored.value = stored.value.map(|value| Bytes::copy_from_slice(&value[copied_bytes..]));
    }
    PreparedWrite { keyspace: row.keyspace, key: row.key, stored, copied_bytes }
}

/// Converts the reply to the home shard's operations into the reply to the whole transaction.
/// `prepared` has the participants' results, and `None` for each operation of the home shard.
fn merge_results(reply: CommandReply, prepared: &[Option<TxnOpResult>]) -> CommandReply {
    match reply {
        CommandReply::Written { revision, results } => {
            let mut own = results.into_iter();
            let results =
                prepared.iter().filter_map(|result| result.clone().or_else(|| own.next()));
            CommandReply::Written { revision, results: results.collect() }
        }
        CommandReply::Rejected(rejection) => {
            let indexes: Vec<usize> =
                (0..prepared.len()).filter(|index| prepared[*index].is_none()).collect();
            CommandReply::Rejected(rejection.renumbered(&indexes))
        }
        _ => reply,
    }
}
