//! A shard's replicated state for transactions across shards: the prepared transactions with their
//! locks, the decisions, and the fence.
//!
//! The table is kept in memory, and each entry is also a row in [`KeyspaceId::SESSIONS`]. It is
//! therefore part of every snapshot, and is loaded again after a restart. A shard that has never
//! taken part in such a transaction has no rows.

use std::collections::BTreeMap;

use crate::codec::{Codec, DecodeError, Format, Reader, Writer, codec_structs, encode_to_vec};
use crate::listing::KeyRange;
use crate::load::shares::{Shares, UserId};
use crate::plant;
use crate::shard::apply_batch::EntryRows;
use crate::shard::command::TxnOp;
use crate::shard::cross_shard::{Participant, Resolution, TransactionActivity, TransactionId};
use crate::shard::digest::StateDigest;
use crate::shard::row_error::RowError;
use crate::shard::stored::{StoredValue, encode_internal_record};
use crate::types::{Expiry, Key, KeyspaceId, PartitionId, Revision, Row, RowData, Timestamp};

/// The maximum total size of a shard's prepared transactions. Further prepares are rejected.
const MAX_PREPARED_BYTES: usize = 8 << 20;

/// The estimated memory use of a lock, excluding its key.
const LOCK_OVERHEAD_BYTES: usize = 256;

/// The estimated memory use of a write to a set member, excluding its value. It must be the same on
/// all replicas, so it cannot depend on the memory layout of a type.
const MEMBER_OVERHEAD_BYTES: usize = 112;

/// The longest pause. It bounds the effect of a pause that was dated by a wrong clock.
const MAX_PAUSE_MS: u64 = 10_000;

const FORMAT: Format = Format { name: "the state of a transaction", version: 1 };

// The first byte of a row's key. An ID follows, except for the marks. The keys thus have 1 or 17
// bytes, and those of sessions have 8 or 16.
const ROW_PREPARED: u8 = 1;
const ROW_DECISION: u8 = 2;
const ROW_MARKS: u8 = 3;

/// The field name of a row key in decoding errors.
const ROW_KEY_FIELD: &str = "the row's key";

/// The lock of a prepared transaction on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::shard) struct KeyLock {
    /// Whether the transaction writes the key. Otherwise, others may read the key too.
    pub(in crate::shard) is_exclusive: bool,
    /// The expiry time of the value that the transaction saw. The transaction depends on that value,
    /// so no request may observe its expiry before the transaction is resolved.
    pub(in crate::shard) expires_at: Option<Expiry>,
}

impl KeyLock {
    /// Returns whether the locked value has expired at the group's time `time_ms`.
    fn has_value_expired(self, time_ms: u64) -> bool {
        self.expires_at.is_some_and(|expiry| expiry.0 <= time_ms)
    }
}

/// A transaction that a participant has prepared.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::shard) struct PreparedTransaction {
    pub(in crate::shard) home: PartitionId,
    pub(in crate::shard) locks: BTreeMap<Key, KeyLock>,
    /// The values and tombstones to write if the transaction commits.
    pub(in crate::shard) writes: Vec<PreparedWrite>,
}

/// A row that a prepared transaction writes, for either a key or a set member. The lock on a set's
/// key also covers its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::shard) struct PreparedWrite {
    pub(in crate::shard) keyspace: KeyspaceId,
    pub(in crate::shard) key: Key,
    /// The new row, without the first `copied_bytes` of its value.
    pub(in crate::shard) stored: StoredValue,
    /// The size of the key's stored value if the new value starts with it, as after an append or a
    /// TTL change, and otherwise 0. The key's exclusive lock keeps that value from changing, and
    /// from being removed when it expires.
    pub(in crate::shard) copied_bytes: usize,
}

impl PreparedTransaction {
    /// Returns the size of the values and suffixes that the transaction holds.
    fn value_bytes(&self) -> usize {
        let values = self.writes.iter().filter_map(|write| write.stored.value.as_ref());
        values.map(|value| value.len()).sum()
    }

    fn memory_bytes(&self) -> usize {
        let locks = self.locks.keys().map(|key| key.as_bytes().len() + LOCK_OVERHEAD_BYTES);
        let members = self.writes.iter().filter(|write| write.keyspace == KeyspaceId::ELEMENTS);
        self.value_bytes() + locks.sum::<usize>() + members.count() * MEMBER_OVERHEAD_BYTES
    }
}

/// A transaction for which a shard still has work to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PendingTransaction {
    /// The transaction.
    pub id: TransactionId,
    /// The revision at which the shard prepared or decided it.
    pub since: Revision,
    /// The shard's part in the transaction.
    pub role: TransactionRole,
}

/// The part that a shard has in a [`PendingTransaction`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TransactionRole {
    /// The shard is a participant, and waits for the decision.
    Prepared {
        /// The shard that decides.
        home: PartitionId,
    },
    /// The shard is the home shard, and keeps its decision.
    Decided {
        /// The shards that must apply the transaction. Empty if it did not commit.
        participants: Vec<Participant>,
    },
}

/// An entry of the table, and the properties of its row.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct TableEntry<T> {
    state: T,
    revision: Revision,
    digest: StateDigest,
}

/// The state that does not belong to one transaction.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Marks {
    /// Transactions that started at or before this time and have no decision never commit.
    fence: Timestamp,
    last_commit: Revision,
    paused_until_ms: u64,
}

codec_structs! {
    PreparedTransaction { home, locks, writes }
    PreparedWrite { keyspace, key, stored, copied_bytes }
    KeyLock { is_exclusive, expires_at }
    Marks { fence, last_commit, paused_until_ms }
}

/// The transactions across shards in which one shard takes part.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TransactionTable {
    prepared: BTreeMap<TransactionId, TableEntry<PreparedTransaction>>,
    /// The participants of each decided transaction, or an empty list if it did not commit.
    decisions: BTreeMap<TransactionId, TableEntry<Vec<Participant>>>,
    marks: TableEntry<Marks>,
    /// The transactions that lock each key. There are several only if all locks are shared.
    locks: BTreeMap<Key, Vec<(TransactionId, KeyLock)>>,
    /// The size of the prepared transactions, by the user tag in their IDs.
    prepared_bytes: Shares,
    digest: StateDigest,
}

impl TransactionTable {
    /// Returns whether a row of [`KeyspaceId::SESSIONS`] belongs to this table.
    pub fn owns_row(row: &Row) -> bool {
        matches!(row.key.as_bytes().len(), 1 | 17)
    }

    /// Adds a stored row to the table. A tombstone is skipped.
    ///
    /// # Errors
    /// Fails if the row is not a valid row of this table.
    pub fn load_row(&mut self, row: &Row) -> Result<(), RowError> {
        let stored = StoredValue::from_record(&row.record)
            .map_err(|source| RowError::Record { what: FORMAT.name, source })?;
        self.decode_row(&row.key, &stored)
            .map_err(|source| RowError::Value { what: FORMAT.name, source })
    }

    fn decode_row(&mut self, key: &Key, stored: &StoredValue) -> Result<(), DecodeError> {
        let Some(value) = &stored.value else { return Ok(()) };
        let revision = stored.modified;
        let digest = StateDigest::of_value_in(KeyspaceId::SESSIONS, key, stored);
        let mut key = Reader::new(key.as_bytes());
        let value = Reader::new(value);
        match key.read_byte(ROW_KEY_FIELD)? {
            ROW_PREPARED => {
                let state = FORMAT.decode(value)?;
                self.insert_prepared(read_id(&mut key)?, TableEntry { state, revision, digest });
            }
            ROW_DECISION => {
                let state = FORMAT.decode(value)?;
                self.decisions.insert(read_id(&mut key)?, TableEntry { state, revision, digest });
            }
            ROW_MARKS => self.marks = TableEntry { state: FORMAT.decode(value)?, revision, digest },
            kind => return Err(DecodeError::Unknown { field: ROW_KEY_FIELD, value: kind.into() }),
        }
        self.digest += digest;
        key.finish()
    }

    /// Returns the number of prepared transactions and the revision of the last commit.
    pub fn activity(&self) -> TransactionActivity {
        let last_commit = self.marks.state.last_commit;
        TransactionActivity { last_commit, prepared: self.prepared.len() as u64 }
    }

    /// Returns the number of prepared transactions that write rows if they commit.
    pub(in crate::shard) fn prepared_writer_count(&self) -> usize {
        self.prepared.values().filter(|entry| !entry.state.writes.is_empty()).count()
    }

    /// Returns whether [`Self::pending`] would return any transaction.
    pub fn has_pending(&self) -> bool {
        !self.prepared.is_empty() || !self.decisions.is_empty()
    }

    /// Returns the prepared transactions and the decisions.
    pub fn pending(&self) -> impl Iterator<Item = PendingTransaction> + '_ {
        let prepared = self.prepared.iter().map(|(id, entry)| PendingTransaction {
            id: *id,
            since: entry.revision,
            role: TransactionRole::Prepared { home: entry.state.home },
        });
        let decided = self.decisions.iter().map(|(id, entry)| PendingTransaction {
            id: *id,
            since: entry.revision,
            role: TransactionRole::Decided { participants: entry.state.clone() },
        });
        prepared.chain(decided)
    }

    /// Returns whether any prepared transaction locks `key`.
    pub fn is_locked(&self, key: &Key) -> bool {
        self.locks.contains_key(key)
    }

    pub(super) fn is_prepared(&self, id: TransactionId) -> bool {
        self.prepared.contains_key(&id)
    }

    /// Returns the transactions that lock `key`.
    pub(super) fn lock_holders(&self, key: &Key) -> impl Iterator<Item = TransactionId> {
        self.locks.get(key).into_iter().flatten().map(|(id, _)| *id)
    }

    /// Returns the size of the value that a prepared transaction writes to `key`, or 0.
    pub(in crate::shard) fn prepared_value_bytes(&self, key: &Key) -> usize {
        let writers = self.locks.get(key).into_iter().flatten().filter(|(_, it)| it.is_exclusive);
        let mut writes = writers.flat_map(|(id, _)| &self.prepared[id].state.writes);
        let write = writes.find(|it| it.keyspace != KeyspaceId::ELEMENTS && it.key == *key);
        write.map_or(0, |write| {
            write.copied_bytes + write.stored.value.as_ref().map_or(0, |value| value.len())
        })
    }

    /// Returns whether a prepared transaction locks any key in the range.
    pub(in crate::shard) fn is_range_locked(&self, keys: &KeyRange) -> bool {
        let first = self.locks.range::<Key, _>(&keys.start..).next();
        first.is_some_and(|(key, _)| keys.contains(key))
    }

    /// Returns the locked keys, each with whether its lock also blocks reads at the time `time_ms`.
    pub fn lock_snapshot(&self, time_ms: u64) -> BTreeMap<Key, bool> {
        let blocks_reads =
            |(_, lock): &(_, KeyLock)| lock.is_exclusive || lock.has_value_expired(time_ms);
        let locks = self.locks.iter();
        locks.map(|(key, holders)| (key.clone(), holders.iter().any(blocks_reads))).collect()
    }

    /// Returns whether a read of `key` must wait. `ready_at` is the shard's revision when it had
    /// applied the read index, and `time_ms` is the group's current time.
    ///
    /// A transaction that was prepared by then may have been acknowledged before the read started.
    /// A later one is concurrent with the read, which is ordered before it. A steady stream of
    /// transactions therefore does not starve reads.
    pub fn blocks_read(&self, key: &Key, ready_at: Revision, time_ms: u64) -> bool {
        plant!(PreparedKeysReadable, return false);
        let blocks = |(id, lock): &(TransactionId, KeyLock)| {
            (lock.is_exclusive && self.prepared[id].revision <= ready_at)
                || lock.has_value_expired(time_ms)
        };
        self.locks.get(key).is_some_and(|holders| holders.iter().any(blocks))
    }

    /// Like [`Self::blocks_read`], for all keys that `is_selected` accepts.
    pub fn blocks_scan(
        &self,
        is_selected: impl Fn(&Key) -> bool,
        ready_at: Revision,
        time_ms: u64,
    ) -> bool {
        self.locks.keys().any(|key| is_selected(key) && self.blocks_read(key, ready_at, time_ms))
    }

    /// Returns whether any of the operations needs a lock that a prepared transaction holds.
    /// `time_ms` is the group's time.
    pub(in crate::shard) fn conflicts_with(&self, ops: &[TxnOp], time_ms: u64) -> bool {
        let conflicts = |op: &TxnOp| self.conflicts_on(&op.key, !op.action.is_read_only(), time_ms);
        !self.locks.is_empty() && ops.iter().any(conflicts)
    }

    /// Like [`Self::conflicts_with`], for a read or a write of one key.
    pub(super) fn conflicts_on(&self, key: &Key, is_write: bool, time_ms: u64) -> bool {
        let Some(holders) = self.locks.get(key) else { return false };
        let is_shared =
            holders.iter().all(|(_, lock)| !lock.is_exclusive && !lock.has_value_expired(time_ms));
        plant!(SharedLocksIgnored if is_shared, return false);
        is_write || !is_shared
    }

    /// Returns whether the shard can prepare the transaction `id`, apart from its locks. `now_ms`
    /// is the leader's time in the command.
    pub(in crate::shard) fn can_prepare(&self, id: TransactionId, now_ms: u64) -> bool {
        let pause_left_ms = self.marks.state.paused_until_ms.saturating_sub(now_ms);
        let is_paused = (1..=MAX_PAUSE_MS).contains(&pause_left_ms);
        let is_full = self.prepared_bytes.total() >= MAX_PREPARED_BYTES;
        !is_paused && !is_full && !self.is_prepared(id)
    }

    /// Returns whether the transaction `id` fits in its user's share of the table. A user's only
    /// transaction may exceed the share, so that every user can prepare one of any size.
    pub(in crate::shard) fn fits_in_share(
        &self,
        id: TransactionId,
        state: &PreparedTransaction,
    ) -> bool {
        let user = id.user_tag();
        user == UserId::ANONYMOUS
            || self.prepared_bytes.held_by(user) == 0
            || self.prepared_bytes.allows(user, state.memory_bytes(), MAX_PREPARED_BYTES)
    }

    pub(in crate::shard) fn digest(&self) -> StateDigest {
        self.digest
    }

    pub(in crate::shard) fn fence(&self) -> Timestamp {
        self.marks.state.fence
    }

    /// Returns the prepared transaction that `resolution` commits, if any.
    pub(in crate::shard) fn committed_by(
        &self,
        resolution: &Resolution,
    ) -> Option<&PreparedTransaction> {
        let entry = self.prepared.get(&resolution.id)?;
        (resolution.committed == Some(entry.revision)).then_some(&entry.state)
    }

    /// Returns the participants that must apply the transaction, or `None` if there is no decision.
    pub(in crate::shard) fn decision(&self, id: TransactionId) -> Option<&[Participant]> {
        self.decisions.get(&id).map(|entry| entry.state.as_slice())
    }

    /// Adds a prepared transaction and acquires its locks.
    pub(in crate::shard) fn prepare(
        &mut self,
        id: TransactionId,
        state: PreparedTransaction,
        revision: Revision,
        changed: &mut EntryRows,
    ) {
        let key = row_key(ROW_PREPARED, id);
        let digest = self.write_row(key, revision, changed, &|writer| state.write(writer));
        self.insert_prepared(id, TableEntry { state, revision, digest });
    }

    fn insert_prepared(&mut self, id: TransactionId, entry: TableEntry<PreparedTransaction>) {
        for (key, lock) in &entry.state.locks {
            self.locks.entry(key.clone()).or_default().push((id, *lock));
        }
        self.prepared_bytes.add(id.user_tag(), entry.state.memory_bytes());
        self.prepared.insert(id, entry);
    }

    /// Removes a prepared transaction and releases its locks.
    pub(in crate::shard) fn release(
        &mut self,
        id: TransactionId,
        revision: Revision,
        changed: &mut EntryRows,
    ) -> Option<PreparedTransaction> {
        let TableEntry { state, digest, .. } = self.prepared.remove(&id)?;
        for key in state.locks.keys() {
            let holders = self.locks.get_mut(key).expect("invariant: a prepared key is locked");
            holders.retain(|(holder, _)| *holder != id);
            if holders.is_empty() {
                self.locks.remove(key);
            }
        }
        self.prepared_bytes.remove(id.user_tag(), state.memory_bytes());
        self.delete_row(row_key(ROW_PREPARED, id), digest, revision, changed);
        Some(state)
    }

    /// Records a decision. `participants` is empty if the transaction did not commit.
    pub(in crate::shard) fn decide(
        &mut self,
        id: TransactionId,
        participants: Vec<Participant>,
        revision: Revision,
        changed: &mut EntryRows,
    ) {
        let digest = self.write_row(row_key(ROW_DECISION, id), revision, changed, &|writer| {
            participants.write(writer)
        });
        let earlier =
            self.decisions.insert(id, TableEntry { state: participants, revision, digest });
        debug_assert!(earlier.is_none(), "invariant: a transaction is decided once");
    }

    /// Removes decisions, and raises the fence so that they cannot be made again.
    pub(in crate::shard) fn forget(
        &mut self,
        ids: &[TransactionId],
        revision: Revision,
        changed: &mut EntryRows,
    ) {
        let mut latest = Timestamp::default();
        for id in ids {
            if let Some(entry) = self.decisions.remove(id) {
                self.delete_row(row_key(ROW_DECISION, *id), entry.digest, revision, changed);
                latest = latest.max(id.started);
            }
        }
        self.raise_fence(latest, revision, changed);
    }

    pub(in crate::shard) fn raise_fence(
        &mut self,
        started: Timestamp,
        revision: Revision,
        changed: &mut EntryRows,
    ) {
        let fence = self.fence().max(started);
        self.set_marks(Marks { fence, ..self.marks.state }, revision, changed);
    }

    /// Records that the shard has applied its part of a transaction at `revision`.
    pub(in crate::shard) fn record_commit(&mut self, revision: Revision, changed: &mut EntryRows) {
        self.set_marks(Marks { last_commit: revision, ..self.marks.state }, revision, changed);
    }

    /// Rejects prepares until the Unix time `paused_until_ms`.
    pub(in crate::shard) fn pause_until(
        &mut self,
        paused_until_ms: u64,
        revision: Revision,
        changed: &mut EntryRows,
    ) {
        self.set_marks(Marks { paused_until_ms, ..self.marks.state }, revision, changed);
    }

    fn set_marks(&mut self, state: Marks, revision: Revision, changed: &mut EntryRows) {
        if state == self.marks.state {
            return;
        }
        self.digest -= self.marks.digest;
        let digest = self
            .write_row(Key::new(&[ROW_MARKS]), revision, changed, &|writer| state.write(writer));
        self.marks = TableEntry { state, revision, digest };
    }

    /// Adds a row to `changed` and to the table's digest, and returns the row's digest.
    fn write_row(
        &mut self,
        key: Key,
        revision: Revision,
        changed: &mut EntryRows,
        write: &dyn Fn(&mut Writer<'_>),
    ) -> StateDigest {
        let record = encode_internal_record(revision, revision, FORMAT, write);
        let digest = StateDigest::of_record(KeyspaceId::SESSIONS, &key, &record);
        self.digest += digest;
        changed.push(Row { keyspace: KeyspaceId::SESSIONS, key, record });
        digest
    }

    fn delete_row(
        &mut self,
        key: Key,
        digest: StateDigest,
        revision: Revision,
        changed: &mut EntryRows,
    ) {
        self.digest -= digest;
        let record = RowData::new(revision.into(), None);
        changed.push(Row { keyspace: KeyspaceId::SESSIONS, key, record });
    }
}

/// Returns the key of a transaction's row. The ID is encoded with a fixed size, because transaction
/// keys and session keys are distinguished by their length.
fn row_key(kind: u8, id: TransactionId) -> Key {
    Key::new(&encode_to_vec(&|writer| {
        writer.write_byte(kind);
        writer.write_fixed(id.started.0);
        writer.write_fixed(id.nonce);
    }))
}

fn read_id(key: &mut Reader<'_>) -> Result<TransactionId, DecodeError> {
    let started = Timestamp(key.read_fixed(ROW_KEY_FIELD)?);
    Ok(TransactionId { started, nonce: key.read_fixed(ROW_KEY_FIELD)? })
}
