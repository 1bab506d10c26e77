//! The interface through which a procedure reads and writes a shard.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use crate::cluster::access::Permission;
use crate::collection::store::accesses::{AccessRecorder, KeyAccesses, MAX_RECORDED_BYTES};
use crate::collection::store::growth::{RowChange, required_disk_space};
use crate::collection::store::rows::{
    KeyCounts, MAX_SCAN_BYTES, Modified, PendingRows, ReadFailed, RowState, ShardRows, Table,
    Value, WriteSet, is_full_page,
};
use crate::collection::store::working_memory::{MemoryError, MemoryReservation, WorkingMemory};
use crate::listing::{Direction, KeyRange, Page};
use crate::load::disk_space::DiskSpace;
use crate::load::quota::QuotaSpace;
use crate::load::recent_reads::RecentReads;
use crate::rng::SplitMix64;
use crate::types::{Expiry, Key, Sha256};

/// A transaction compares the time with its deadline after the work of reading this many rows.
const DEADLINE_CHECK_ROWS: usize = 1024;

/// The wall-clock time after which deadline checks start to measure a call's CPU time. Reading the
/// CPU time requires a system call, which this threshold avoids for short calls.
const UNMETERED_TIME_MS: u64 = 50;

/// The limit on a call's wall-clock time, as a multiple of its CPU time limit. This stops calls
/// that spend most of their time waiting for the disk.
const MAX_SLOWDOWN: u64 = 6;

/// Processing this many bytes counts as much work as reading one row.
const BYTES_PER_ROW: usize = 256;

/// The number of in-memory copies of each write: one in the write buffer and one in the log entry.
const WRITE_COPIES: usize = 2;

/// The index of the secret that seeds a call's random number generator. The secrets that the call
/// requests follow it.
const RNG_SECRET_INDEX: u64 = 1;

/// The undo log is compacted only if it is larger than this.
const MIN_COMPACTED_UNDO_BYTES: usize = 1 << 20;

/// The size limits of one call, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallLimits {
    /// The maximum length of a key in [`Table::Keys`].
    pub max_key_bytes: usize,
    /// The maximum size of a value, or of one element of a collection.
    pub max_value_bytes: usize,
    /// The maximum [cost](WriteSet::cost_bytes) of the writes, which must fit into one log entry.
    pub max_write_bytes: usize,
    /// The maximum size of the reply.
    pub max_reply_bytes: usize,
}

/// What the leader provides to a call besides the rows.
pub trait CallEnvironment {
    /// Returns the Unix time in milliseconds by which values expire. It is constant during a call.
    fn time_ms(&self) -> u64;

    /// Returns the Unix time in milliseconds from which a new TTL counts. It is at least
    /// [`time_ms`](Self::time_ms).
    fn ttl_start_ms(&self) -> u64;

    /// Returns the size limits.
    fn limits(&self) -> CallLimits;

    /// Returns the account from which the call reserves memory before it allocates.
    fn memory(&self) -> &WorkingMemory;

    /// Returns whether `key` hashes to this shard.
    fn owns_key(&self, key: &Key) -> bool;

    /// Returns whether the keyspace has no other shards.
    fn is_only_shard(&self) -> bool;

    /// Returns whether the caller has `permission` on `key`. A permission on the empty key implies
    /// that permission on all keys.
    fn is_allowed(&self, permission: Permission, key: &Key) -> bool;

    /// Returns whether a prepared transaction across shards holds a lock that conflicts with
    /// reading `key`, or with writing it if `is_write` is true.
    fn is_locked(&self, key: &Key, is_write: bool) -> bool;

    /// Returns the keys in `keys` on which prepared transactions hold a lock that blocks reads.
    fn keys_locked_against_reads(&self, keys: &KeyRange) -> Vec<Key>;

    /// Returns whether a parked call waits for `key` to be written.
    fn is_awaited(&self, key: &Key) -> bool;

    /// Returns whether the keyspace accepts no writes.
    fn is_read_only(&self) -> bool;

    /// Returns the level of free disk space, which determines the writes that are accepted.
    fn disk_space(&self) -> DiskSpace;

    /// Returns the writes that the keyspace's quota allows.
    fn quota_space(&self) -> QuotaSpace;

    /// Returns the table in which reads are recorded, if the keyspace is a cache.
    fn recent_reads(&self) -> Option<&RecentReads>;

    /// Returns the number of milliseconds for which the call has been running.
    fn elapsed_ms(&self) -> u64;

    /// Returns the call's CPU time in milliseconds, measured from the first use of this method.
    fn cpu_ms(&self) -> u64;

    /// Enters or leaves a section that an operator can kill, such as a script.
    fn set_killable(&self, is_killable: bool);

    /// Returns whether the call was killed during its most recent killable section.
    fn is_killed(&self) -> bool;
}

/// Why a read or write failed. The procedure may report the error in its reply and continue, except
/// after [`TransactionError::Aborted`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TransactionError {
    /// The whole call has been aborted, and its output will be discarded.
    #[error("the call was aborted")]
    Aborted,
    /// The caller lacks a permission.
    #[error("permission denied: no {permission} permission on key {}", .key.quoted())]
    PermissionDenied {
        /// The missing permission.
        permission: Permission,
        /// The key that was accessed.
        key: Key,
    },
    /// The caller has a permission on only some keys, or on none.
    #[error("permission denied: the request requires the {0} permission on the whole keyspace")]
    KeyspacePermissionDenied(Permission),
    /// The call needs all keys of a keyspace that has several shards.
    #[error("the request accesses all keys, but the keyspace has several shards")]
    SeveralShards,
    /// The call has passed its [deadline](ShardTransaction::set_deadline).
    #[error("the request ran for too long and had no effect; split it into smaller requests")]
    DeadlineExceeded,
    /// The key belongs to another shard.
    #[error("key {} belongs to another shard; give the keys the same hash tag", .key.quoted())]
    OtherShard {
        /// The key that was accessed.
        key: Key,
    },
    /// The key to write is empty or too long.
    #[error("key has {bytes} bytes, but must have between 1 and {max_bytes}")]
    InvalidKeyLength {
        /// The length of the key.
        bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The value to write is too large.
    #[error("value has {bytes} bytes, but the limit is {max_bytes}; see --max-value-size")]
    ValueTooLarge {
        /// The size of the value.
        bytes: usize,
        /// The limit.
        max_bytes: usize,
    },
    /// The keyspace accepts no writes.
    #[error(
        "the keyspace is read-only, and the request had no effect; a restore or a change of its \
         shards is copying it, or it was set with `coterie keyspace alter --read-only`"
    )]
    ReadOnly,
    /// The disk is too full for the writes.
    #[error(
        "disk is full: the request needs more space, and had no effect; delete keys, drop a \
         keyspace or add disk space (see --disk-reserve)"
    )]
    DiskFull,
    /// The writes add data, and the keyspace has reached its quota.
    #[error(
        "the keyspace has reached its storage quota, and the request had no effect; delete data, or \
         raise the quota with `coterie keyspace alter NAME --quota SIZE`"
    )]
    QuotaExceeded,
    /// The writes of the call no longer fit into one log entry.
    #[error("the request writes more than {max_bytes} bytes; split it into smaller requests")]
    WritesTooLarge {
        /// The limit.
        max_bytes: usize,
    },
    /// The call accesses more keys than it can [record](ShardTransaction::record_accesses).
    #[error(
        "the request accesses more than {max_bytes} bytes of keys in an audited keyspace and had no \
         effect; split it into smaller requests"
    )]
    TooManyAuditedKeys {
        /// The limit.
        max_bytes: usize,
    },
    /// The call exceeds the per-call limit on working memory.
    #[error(
        "the request needs more than {max_bytes} bytes of working memory and had no effect; split \
         it into smaller requests, or raise --memory"
    )]
    MemoryLimitExceeded {
        /// The limit.
        max_bytes: usize,
    },
}

impl From<MemoryError> for TransactionError {
    fn from(error: MemoryError) -> TransactionError {
        match error {
            MemoryError::LimitExceeded { max_bytes } => {
                TransactionError::MemoryLimitExceeded { max_bytes }
            }
            MemoryError::Unavailable => TransactionError::Aborted,
        }
    }
}

/// Why a call cannot complete. Nothing that it wrote takes effect.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AbortReason {
    /// Storage could not be read.
    ReadFailed,
    /// The key is locked by a prepared transaction. The call can be retried once that is resolved.
    Locked(Key),
    /// The call writes, and the keyspace is read-only.
    ReadOnly,
    /// The call adds data, and the disk is full.
    DiskFull,
    /// The call adds data, and the keyspace has reached its quota.
    QuotaExceeded,
    /// The call adds data to a cache that has to evict keys first. The call is retried later.
    EvictionBehind,
    /// The node's working memory is in use by other calls. The call is retried later.
    MemoryUnavailable,
}

/// A position in a transaction's writes, to which it can [roll back](ShardTransaction::rollback).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Savepoint(usize);

/// What a finished call did.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CallEffects {
    /// The rows to replicate.
    pub writes: WriteSet,
    /// Whether the call treated a stored value as absent because it had expired. The group's time
    /// must then be advanced through the log before the reply is sent, or a new leader with a slower
    /// clock could return the value again.
    pub saw_expired_value: bool,
}

/// The numbers of reads of keys that found a value, and that found none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct KeyLookups {
    /// The reads that found a value.
    pub hits: u64,
    /// The reads that found no value.
    pub misses: u64,
}

crate::codec::codec_structs! { KeyLookups { hits, misses } }

impl KeyLookups {
    /// Returns the counts for a single read.
    pub fn single(is_hit: bool) -> KeyLookups {
        KeyLookups { hits: is_hit.into(), misses: (!is_hit).into() }
    }
}

impl std::ops::Add for KeyLookups {
    type Output = KeyLookups;

    fn add(self, other: KeyLookups) -> KeyLookups {
        KeyLookups { hits: self.hits + other.hits, misses: self.misses + other.misses }
    }
}

/// The write that a row had before a later one replaced it.
struct UndoRecord {
    table: Table,
    key: Key,
    previous_write: Option<Option<Value>>,
    /// Whether the later write tracks [consumption](ShardTransaction::mark_as_consumption).
    is_consumption: bool,
}

impl UndoRecord {
    fn size_bytes(&self) -> usize {
        let previous_value = self.previous_write.as_ref().and_then(Option::as_ref);
        let value_bytes = previous_value.map_or(0, |value| value.bytes.len());
        size_of::<UndoRecord>() + self.key.as_bytes().len() + value_bytes
    }
}

/// Derives the random number with this `index` from `seed`. The result reveals neither the seed nor
/// the number for any other seed or index.
fn derive_secret(seed: u128, index: u64) -> u128 {
    let input = [seed.to_le_bytes(), u128::from(index).to_le_bytes()];
    let hash = Sha256::digest(input.as_flattened());
    u128::from_le_bytes(std::array::from_fn(|index| hash.0[index]))
}

/// One call's view of a shard. Reads see the call's own writes, and do not see expired values.
///
/// The methods for keys check the caller's permissions. The methods for elements do not, because
/// elements are only reachable through the key of their collection.
pub struct ShardTransaction<'a> {
    rows: &'a dyn ShardRows,
    environment: &'a dyn CallEnvironment,
    seed: u128,
    last_secret_index: u64,
    /// Created on first use, because seeding it takes a hash and few calls need it.
    rng: Option<SplitMix64>,
    writes: WriteSet,
    undo_log: Vec<UndoRecord>,
    undo_bytes: usize,
    /// The size of the undo log after its last compaction.
    compacted_undo_bytes: usize,
    /// The memory reserved for the writes, the undo log and the log entry.
    write_memory: MemoryReservation,
    /// The savepoint after the last write that [`Self::check_disk_space`] has accepted.
    admitted: Savepoint,
    /// Whether the writes after `admitted` are those of a job worker.
    is_consumer: bool,
    abort_reason: std::cell::OnceCell<AbortReason>,
    saw_expired_value: Cell<bool>,
    lookups: Cell<KeyLookups>,
    recorder: RefCell<AccessRecorder>,
    deadline_ms: u64,
    cpu_deadline_ms: Option<u64>,
    default_expiry: Option<Expiry>,
    /// The work since the deadline was last checked, in rows.
    unchecked_rows: Cell<usize>,
}

impl<'a> ShardTransaction<'a> {
    /// Starts a transaction. `seed` must be unpredictable and differ between calls.
    pub fn new(rows: &'a dyn ShardRows, environment: &'a dyn CallEnvironment, seed: u128) -> Self {
        ShardTransaction {
            rows,
            environment,
            seed,
            last_secret_index: RNG_SECRET_INDEX,
            rng: None,
            writes: WriteSet::default(),
            undo_log: Vec::new(),
            undo_bytes: 0,
            compacted_undo_bytes: 0,
            write_memory: environment.memory().new_reservation(),
            admitted: Savepoint(0),
            is_consumer: false,
            abort_reason: std::cell::OnceCell::new(),
            saw_expired_value: Cell::new(false),
            lookups: Cell::default(),
            recorder: RefCell::default(),
            deadline_ms: u64::MAX,
            cpu_deadline_ms: None,
            default_expiry: None,
            unchecked_rows: Cell::new(0),
        }
    }

    /// Sets the TTL from which [`default_expiry`](Self::default_expiry) is derived. A new
    /// transaction has none, so restores and internal procedures never apply a default.
    pub fn set_default_ttl_ms(&mut self, ttl_ms: Option<u64>) {
        let start_ms = self.environment.ttl_start_ms();
        self.default_expiry = ttl_ms.map(|ttl_ms| Expiry(start_ms.saturating_add(ttl_ms)));
    }

    /// Returns the expiry for a key that is created or replaced without a TTL.
    pub fn default_expiry(&self) -> Option<Expiry> {
        self.default_expiry
    }

    /// Sets the limit on the call's [CPU time](CallEnvironment::cpu_ms), in milliseconds.
    ///
    /// Reads fail once this limit is exceeded, or once the [wall-clock
    /// time](CallEnvironment::elapsed_ms) exceeds a fixed multiple of the limit. A new transaction
    /// has no deadline.
    pub fn set_deadline(&mut self, deadline_ms: u64) {
        self.deadline_ms = deadline_ms;
    }

    /// Sets or clears a second [CPU time](CallEnvironment::cpu_ms) deadline, in milliseconds.
    ///
    /// While this deadline is set, reads also fail if the call is
    /// [killed](CallEnvironment::is_killed).
    pub fn set_cpu_deadline(&mut self, deadline_ms: Option<u64>) {
        self.cpu_deadline_ms = deadline_ms;
    }

    /// Counts the work of processing one item of `bytes` bytes, and checks the deadline at
    /// intervals. Reads call this for every row.
    ///
    /// # Errors
    /// Fails if the deadline has passed.
    pub fn charge_work(&self, bytes: usize) -> Result<(), TransactionError> {
        let rows = self.unchecked_rows.get() + 1 + bytes / BYTES_PER_ROW;
        let is_check_due = rows >= DEADLINE_CHECK_ROWS;
        if is_check_due {
            self.check_deadline()?;
        }
        self.unchecked_rows.set(if is_check_due { 0 } else { rows });
        Ok(())
    }

    /// Checks the deadline, regardless of how much work has been counted.
    ///
    /// # Errors
    /// Fails if the deadline has passed.
    pub fn check_deadline(&self) -> Result<(), TransactionError> {
        let environment = self.environment;
        let elapsed_ms = environment.elapsed_ms();
        let is_metered = elapsed_ms > UNMETERED_TIME_MS || self.cpu_deadline_ms.is_some();
        let cpu_ms = if is_metered { environment.cpu_ms() } else { 0 };
        let has_passed = |deadline_ms: u64| cpu_ms > deadline_ms || environment.is_killed();
        if cpu_ms > self.deadline_ms
            || elapsed_ms > self.deadline_ms.saturating_mul(MAX_SLOWDOWN)
            || self.cpu_deadline_ms.is_some_and(has_passed)
        {
            return Err(TransactionError::DeadlineExceeded);
        }
        Ok(())
    }

    /// Returns the time, the limits and the caller's permissions.
    pub fn environment(&self) -> &'a dyn CallEnvironment {
        self.environment
    }

    /// Reserves `bytes` of [working memory](CallEnvironment::memory) until the innermost scope
    /// ends.
    ///
    /// # Errors
    /// Fails if the call exceeds its memory limit, or is aborted for lack of memory.
    pub fn reserve_memory(&self, bytes: usize) -> Result<(), TransactionError> {
        Ok(self.environment.memory().reserve_in_scope(bytes)?)
    }

    /// Returns a random number that cannot be derived from any other random number of the call.
    pub fn next_secret(&mut self) -> u128 {
        self.last_secret_index += 1;
        derive_secret(self.seed, self.last_secret_index)
    }

    /// Returns the call's random number generator. Any one output reveals all other outputs, so use
    /// [`next_secret`](Self::next_secret) for secrets.
    pub fn rng(&mut self) -> &mut SplitMix64 {
        let seed = self.seed;
        self.rng.get_or_insert_with(|| SplitMix64(derive_secret(seed, RNG_SECRET_INDEX) as u64))
    }

    /// Returns the value of a key. Requires the read permission.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or if the call is aborted.
    pub fn get(&self, key: &Key) -> Result<Option<Value>, TransactionError> {
        let value = self.get_state(key)?.value;
        self.lookups.set(self.lookups.get() + KeyLookups::single(value.is_some()));
        Ok(value)
    }

    /// Returns the hits and misses of [`get`](Self::get) since this method was last called.
    pub fn take_lookups(&mut self) -> KeyLookups {
        self.lookups.take()
    }

    /// Like [`get`](Self::get), but also returns when the key last changed.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or if the call is aborted.
    pub fn get_state(&self, key: &Key) -> Result<RowState, TransactionError> {
        self.check_access(Permission::Read, key)?;
        self.read_live(key)
    }

    /// Returns the value of a key that is about to be written. Requires only the write permission,
    /// so the procedure must not reveal the content of the value.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or if the call is aborted.
    pub fn get_for_write(&self, key: &Key) -> Result<Option<Value>, TransactionError> {
        self.check_access(Permission::Write, key)?;
        Ok(self.read_live(key)?.value)
    }

    /// Reads a key for a conditional write. Requires the read and write permissions, even if the
    /// key is then not written.
    ///
    /// # Errors
    /// Fails if the key is not accessible, or if the call is aborted.
    pub fn get_for_update(&self, key: &Key) -> Result<Option<Value>, TransactionError> {
        self.check_access(Permission::Read, key)?;
        self.get_for_write(key)
    }

    /// Writes a key. A value that has already expired deletes the key.
    ///
    /// # Errors
    /// Fails if the key is not accessible, if a limit is exceeded, or if the call is aborted.
    pub fn put(&mut self, key: &Key, value: Value) -> Result<(), TransactionError> {
        self.check_access(Permission::Write, key)?;
        let bytes = key.as_bytes().len();
        let max_bytes = self.environment.limits().max_key_bytes;
        if bytes == 0 || bytes > max_bytes {
            return Err(TransactionError::InvalidKeyLength { bytes, max_bytes });
        }
        self.check_value_size(value.bytes.len())?;
        if !value.is_live_at(self.environment.time_ms()) {
            return self.delete(key).map(drop);
        }
        self.write(Table::Keys, key.clone(), Some(value))
    }

    /// Deletes a key, and returns whether it had a value. The elements of a collection are reclaimed
    /// in the background.
    ///
    /// # Errors
    /// Fails if the key is not accessible, if a limit is exceeded, or if the call is aborted.
    pub fn delete(&mut self, key: &Key) -> Result<bool, TransactionError> {
        let existed = self.get_for_write(key)?.is_some();
        if existed {
            self.write(Table::Keys, key.clone(), None)?;
        }
        Ok(existed)
    }

    /// Returns the first `limit` keys in the range that the caller may read, with their values.
    /// The range has no more keys unless the result is a [full page](is_full_page).
    ///
    /// # Errors
    /// Fails if the call is aborted.
    pub fn scan_keys(
        &self,
        keys: &KeyRange,
        limit: usize,
    ) -> Result<Vec<(Key, Value)>, TransactionError> {
        let mut found = Vec::new();
        let mut unread = keys.clone();
        let mut found_bytes = 0;
        while found.len() < limit && found_bytes < MAX_SCAN_BYTES {
            let page = self.scan_stored_keys(&unread, limit)?;
            // A prepared transaction may have committed, and created a key or extended its TTL. Its
            // locks therefore also count on the keys that have no live value here.
            for key in self.environment.keys_locked_against_reads(&unread) {
                let is_in_page = page.reached.as_ref().is_none_or(|last| key <= *last);
                if is_in_page && self.environment.is_allowed(Permission::Read, &key) {
                    self.check_access(Permission::Read, &key)?;
                }
            }
            for (key, value) in page.rows {
                self.charge_work(value.bytes.len())?;
                if found.len() < limit
                    && self.environment.is_allowed(Permission::Read, &key)
                    && self.is_live(&value)
                {
                    self.check_access(Permission::Read, &key)?;
                    found_bytes += value.bytes.len();
                    found.push((key, value));
                }
            }
            let Some(last_key) = page.reached else { break };
            unread = unread.after(&last_key, Direction::Forward);
        }
        Ok(found)
    }

    /// Returns one page of keys for eviction. It includes locked and expired keys, and ignores
    /// permissions.
    pub(crate) fn scan_stored_keys(
        &self,
        keys: &KeyRange,
        limit: usize,
    ) -> Result<Page<Value>, TransactionError> {
        let rows = self.view().scan(Table::Keys, keys, Direction::Forward, limit);
        let rows = self.abort_if_failed(rows)?;
        let last = rows.last().filter(|_| is_full_page(&rows, limit));
        let reached = last.map(|(key, _)| key.clone());
        Ok(Page { rows, reached })
    }

    /// Returns the Unix time of a key's last write or known read. This does not count as a read.
    pub(crate) fn last_used_ms(&self, key: &Key) -> Result<u64, TransactionError> {
        let written_ms = match self.abort_if_failed(self.view().get(Table::Keys, key))?.modified {
            Modified::Never => 0,
            Modified::At(revision) => revision.wall_ms(),
            Modified::Pending => self.environment.time_ms(),
        };
        let read_ms = self.environment.recent_reads().and_then(|reads| reads.last_read_ms(key));
        Ok(written_ms.max(read_ms.unwrap_or(0)))
    }

    /// Deletes a key that is known to have a value, even if that has expired.
    pub(crate) fn evict(&mut self, key: Key) -> Result<(), TransactionError> {
        self.check_access(Permission::Write, &key)?;
        self.write(Table::Keys, key, None)
    }

    /// Returns the element rows that the call has deleted, each with the size of its former value.
    pub(crate) fn deleted_element_sizes(&self) -> Result<Vec<(&Key, usize)>, TransactionError> {
        let mut sizes = Vec::new();
        for (key, _) in
            self.writes.table(Table::Elements).iter().filter(|(_, value)| value.is_none())
        {
            let before = self.abort_if_failed(self.rows.get(Table::Elements, key))?;
            sizes.extend(before.value.map(|value| (key, value.bytes.len())));
        }
        Ok(sizes)
    }

    /// Returns the number of keys in the shard, including expired keys that are not removed yet.
    pub fn key_counts(&self) -> KeyCounts {
        self.view().key_counts()
    }

    /// Returns the value of an element row.
    ///
    /// # Errors
    /// Fails if the call is aborted.
    pub fn get_element(&self, key: &Key) -> Result<Option<Bytes>, TransactionError> {
        let row = self.abort_if_failed(self.view().get(Table::Elements, key))?;
        self.charge_work(row.value.as_ref().map_or(0, |value| value.bytes.len()))?;
        Ok(row.value.map(|value| value.bytes))
    }

    /// Writes an element row. The caller checks the size of user data with
    /// [`check_value_size`](Self::check_value_size).
    ///
    /// # Errors
    /// Fails if the writes exceed their limit.
    pub fn put_element(&mut self, key: Key, value: Bytes) -> Result<(), TransactionError> {
        self.write(Table::Elements, key, Some(Value::string(value)))
    }

    /// Deletes an element row.
    ///
    /// # Errors
    /// Fails if the writes exceed their limit.
    pub fn delete_element(&mut self, key: Key) -> Result<(), TransactionError> {
        self.write(Table::Elements, key, None)
    }

    /// Returns the first `limit` element rows in a range. Fewer are returned only if the range has
    /// no more. For rows that may be large, use [`scan_element_page`](Self::scan_element_page).
    ///
    /// # Errors
    /// Fails if the rows exceed the memory limit, or if the call is aborted.
    pub fn scan_elements(
        &self,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Bytes)>, TransactionError> {
        let Page { mut rows, mut reached } = self.scan_element_page(keys, direction, limit)?;
        while let Some(last_key) = reached.filter(|_| rows.len() < limit) {
            let unread = keys.after(&last_key, direction);
            let page = self.scan_element_page(&unread, direction, limit - rows.len())?;
            self.reserve_memory(page.rows.iter().map(|(_, value)| value.len()).sum())?;
            rows.extend(page.rows);
            reached = page.reached;
        }
        Ok(rows)
    }

    /// Returns one page of the element rows in a range. The page ends after `limit` rows, or once
    /// its values reach [`MAX_SCAN_BYTES`].
    ///
    /// # Errors
    /// Fails if the call is aborted.
    pub fn scan_element_page(
        &self,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Page<Bytes>, TransactionError> {
        let rows = self.view().scan(Table::Elements, keys, direction, limit);
        let rows = self.abort_if_failed(rows)?;
        for (key, value) in &rows {
            self.charge_work(key.as_bytes().len() + value.bytes.len())?;
        }
        let last = rows.last().filter(|_| is_full_page(&rows, limit));
        let reached = last.map(|(key, _)| key.clone());
        let rows = rows.into_iter().map(|(key, value)| (key, value.bytes)).collect();
        Ok(Page { rows, reached })
    }

    /// Checks the size of a value or element against the limit.
    ///
    /// # Errors
    /// Fails if it is too large.
    pub fn check_value_size(&self, bytes: usize) -> Result<(), TransactionError> {
        let max_bytes = self.environment.limits().max_value_bytes;
        if bytes > max_bytes {
            return Err(TransactionError::ValueTooLarge { bytes, max_bytes });
        }
        Ok(())
    }

    /// Checks that the key is in this shard, that the caller has `permission` on it, and that it is
    /// not locked.
    ///
    /// # Errors
    /// Fails if one of these does not hold. A lock aborts the call.
    pub fn check_access(&self, permission: Permission, key: &Key) -> Result<(), TransactionError> {
        if self.abort_reason().is_some() {
            return Err(TransactionError::Aborted);
        }
        if !self.environment.is_allowed(permission, key) {
            return Err(TransactionError::PermissionDenied { permission, key: key.clone() });
        }
        if !self.environment.owns_key(key) {
            return Err(TransactionError::OtherShard { key: key.clone() });
        }
        if self.environment.is_locked(key, permission == Permission::Write) {
            return Err(self.abort(AbortReason::Locked(key.clone())));
        }
        if !self.recorder.borrow_mut().try_record(permission, key) {
            return Err(TransactionError::TooManyAuditedKeys { max_bytes: MAX_RECORDED_BYTES });
        }
        Ok(())
    }

    /// Records the keys that pass [`Self::check_access`], until [`Self::take_accesses`] is called.
    ///
    /// Once the recorded keys reach their size limit, accesses to further keys fail, so that no key
    /// is missing from the audit log.
    pub fn record_accesses(&mut self) {
        self.recorder.get_mut().is_enabled = true;
    }

    /// Stops recording keys, and returns the accesses recorded since this method was last called.
    pub fn take_accesses(&mut self) -> KeyAccesses {
        let recorder = self.recorder.get_mut();
        recorder.is_enabled = false;
        std::mem::take(&mut recorder.accesses)
    }

    /// Checks that the caller has `permission` on all keys of the keyspace.
    ///
    /// # Errors
    /// Fails if it does not.
    pub fn check_keyspace_access(&self, permission: Permission) -> Result<(), TransactionError> {
        self.recorder.borrow_mut().accesses.writes_all_keys |= permission == Permission::Write;
        if !self.environment.is_allowed(permission, &Key::default()) {
            return Err(TransactionError::KeyspacePermissionDenied(permission));
        }
        Ok(())
    }

    /// Records that the writes since the last [check](Self::check_disk_space) are those of a job
    /// worker, so that [`QuotaSpace::ConsumersOnly`] accepts them.
    pub fn mark_as_consumer(&mut self) {
        self.is_consumer = true;
    }

    /// Checks that the keyspace is writable, and that the disk and the quota have space for the net
    /// effect of all writes since the previous check.
    ///
    /// [`finish`](Self::finish) performs the same check, and aborts the call if it fails. A
    /// procedure that executes several requests calls this method after each request, so that the
    /// requests fail individually.
    ///
    /// # Errors
    /// Fails if there is no space, or if the call is aborted. The caller must then roll back.
    pub fn check_disk_space(&mut self) -> Result<(), TransactionError> {
        if self.environment.is_read_only() && !self.writes.is_empty() {
            return Err(TransactionError::ReadOnly);
        }
        let space = self.environment.disk_space();
        let is_consumer = std::mem::take(&mut self.is_consumer);
        let quota = match self.environment.quota_space() {
            QuotaSpace::ConsumersOnly if is_consumer => QuotaSpace::Available,
            quota => quota,
        };
        if space != DiskSpace::Available || quota != QuotaSpace::Available {
            let required = self.abort_if_failed(self.space_for_new_writes())?;
            if !space.allows(required) {
                return Err(TransactionError::DiskFull);
            }
            // The disk has space, so if the writes add data, it is the quota that has none.
            if required == DiskSpace::Available {
                return Err(match quota {
                    QuotaSpace::EvictionBehind => self.abort(AbortReason::EvictionBehind),
                    _ => TransactionError::QuotaExceeded,
                });
            }
        }
        self.admitted = self.savepoint();
        Ok(())
    }

    fn space_for_new_writes(&self) -> Result<DiskSpace, ReadFailed> {
        // The first undo record of a row holds the row's state before these writes.
        let mut previous_writes = BTreeMap::new();
        for undo in &self.undo_log[self.admitted.0..] {
            let row = previous_writes.entry((undo.table, &undo.key));
            let (_, is_consumption) = row.or_insert((undo, false));
            *is_consumption |= undo.is_consumption;
        }
        let written = |table: Table, key: &Key| self.writes.table(table).get(key)?.clone();
        if previous_writes.is_empty() {
            return Ok(DiskSpace::Exhausted);
        }
        // If all writes are deletes, there is no need to read the previous values.
        if previous_writes.keys().all(|(table, key)| written(*table, key).is_none()) {
            return Ok(DiskSpace::DeletesOnly);
        }
        let mut changes = Vec::with_capacity(previous_writes.len());
        for ((table, key), (undo, is_consumption)) in previous_writes {
            let before = match &undo.previous_write {
                Some(value) => value.clone(),
                None => self.rows.get(table, key)?.value,
            };
            let after = written(table, key);
            changes.push(RowChange { table, key, before, after, is_consumption });
        }
        required_disk_space(&changes, &self.view())
    }

    /// Declares that the writes since `savepoint` only track the consumption of stored data. Like a
    /// move, they may use the disk reserve, so the caller must bound their growth.
    pub(crate) fn mark_as_consumption(&mut self, savepoint: Savepoint) {
        self.undo_log.iter_mut().skip(savepoint.0).for_each(|undo| undo.is_consumption = true);
    }

    /// Returns the current position in the writes.
    pub fn savepoint(&self) -> Savepoint {
        Savepoint(self.undo_log.len())
    }

    /// Returns the keys that were written or deleted since `savepoint`. A key may be repeated.
    pub fn keys_written_since(&self, savepoint: Savepoint) -> impl Iterator<Item = &Key> {
        let records = self.undo_log.iter().skip(savepoint.0);
        records.filter(|record| record.table == Table::Keys).map(|record| &record.key)
    }

    /// Discards all writes since `savepoint`.
    pub fn rollback(&mut self, savepoint: Savepoint) {
        let undone = self.undo_log.split_off(savepoint.0.min(self.undo_log.len()));
        self.admitted = Savepoint(self.admitted.0.min(self.undo_log.len()));
        self.undo_bytes -= undone.iter().map(UndoRecord::size_bytes).sum::<usize>();
        for UndoRecord { table, key, previous_write, .. } in undone.into_iter().rev() {
            match previous_write {
                Some(value) => self.writes.insert(table, key, value),
                None => self.writes.remove(table, &key),
            };
        }
        self.write_memory.shrink_to(self.write_memory_bytes());
    }

    /// Discards the undo records that are not needed to roll back to `savepoint`.
    /// This invalidates all later savepoints.
    ///
    /// Every write to a sorted set rewrites the upper nodes of its index, and every change to a
    /// bitmap rewrites its string, so call this method between the commands of a long transaction or
    /// script. The cost is amortized, because the undo log is compacted only after it has doubled in
    /// size.
    pub fn compact_undo_log(&mut self, savepoint: Savepoint) {
        if self.undo_bytes <= MIN_COMPACTED_UNDO_BYTES.max(2 * self.compacted_undo_bytes) {
            return;
        }
        // `check_disk_space` also needs the first record of each row after `self.admitted`.
        let start = savepoint.0.max(self.admitted.0).min(self.undo_log.len());
        let mut seen = BTreeSet::new();
        let mut index = 0;
        self.undo_log.retain(|record| {
            index += 1;
            // `discard_unreachable_elements` needs the headers that were replaced.
            let previous_value = record.previous_write.as_ref().and_then(Option::as_ref);
            index <= start
                || seen.insert((record.table, record.key.clone()))
                || previous_value.and_then(Value::element_prefix).is_some()
        });
        self.undo_bytes = self.undo_log.iter().map(UndoRecord::size_bytes).sum();
        self.compacted_undo_bytes = self.undo_bytes;
        self.write_memory.shrink_to(self.write_memory_bytes());
    }

    fn write_memory_bytes(&self) -> usize {
        WRITE_COPIES * self.writes.cost_bytes() + self.undo_bytes
    }

    /// Returns the memory that is held to allow a rollback. It grows with every write, even if the
    /// same row is written again.
    pub fn undo_bytes(&self) -> usize {
        self.undo_bytes
    }

    /// Returns the writes so far.
    pub fn writes(&self) -> &WriteSet {
        &self.writes
    }

    /// Returns why the call was aborted, if it was.
    pub fn abort_reason(&self) -> Option<&AbortReason> {
        if self.environment.memory().is_unavailable() {
            self.abort(AbortReason::MemoryUnavailable);
        }
        self.abort_reason.get()
    }

    /// Ends the transaction and returns its effects.
    ///
    /// # Errors
    /// Fails if the call was aborted, or if there is no space for its writes.
    pub fn finish(mut self) -> Result<CallEffects, AbortReason> {
        match self.check_disk_space() {
            Err(TransactionError::ReadOnly) => _ = self.abort(AbortReason::ReadOnly),
            Err(TransactionError::DiskFull) => _ = self.abort(AbortReason::DiskFull),
            Err(TransactionError::QuotaExceeded) => _ = self.abort(AbortReason::QuotaExceeded),
            _ => {}
        }
        self.discard_unreachable_elements();
        match self.abort_reason().cloned() {
            Some(reason) => Err(reason),
            None => Ok(CallEffects {
                writes: self.writes,
                saw_expired_value: self.saw_expired_value.get(),
            }),
        }
    }

    /// Discards the new elements of each collection whose header the call wrote and then removed.
    /// If the call also created the collection, no garbage marker would ever cover them.
    fn discard_unreachable_elements(&mut self) {
        let superseded = self.undo_log.iter().filter_map(|undo| undo.previous_write.as_ref());
        let mut removed: BTreeSet<_> =
            superseded.flatten().filter_map(Value::element_prefix).copied().collect();
        let stored = self.writes.table(Table::Keys).values().flatten();
        for prefix in stored.filter_map(Value::element_prefix) {
            removed.remove(prefix);
        }
        for prefix in removed {
            let elements = KeyRange::with_prefix(&prefix);
            let writes = elements.select(self.writes.table(Table::Elements));
            let puts = writes.filter(|(_, value)| value.is_some());
            for key in puts.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                self.writes.remove(Table::Elements, &key);
            }
        }
    }

    fn view(&self) -> PendingRows<'_> {
        PendingRows { base: self.rows, writes: &self.writes }
    }

    fn read_live(&self, key: &Key) -> Result<RowState, TransactionError> {
        if key.as_bytes().is_empty() {
            return Ok(RowState { value: None, modified: Modified::Never });
        }
        let row = self.abort_if_failed(self.view().get(Table::Keys, key))?;
        self.charge_work(row.value.as_ref().map_or(0, |value| value.bytes.len()))?;
        if let Some(reads) = self.environment.recent_reads().filter(|_| row.value.is_some()) {
            reads.record(key, self.environment.time_ms());
        }
        Ok(RowState { value: row.value.filter(|value| self.is_live(value)), ..row })
    }

    fn is_live(&self, value: &Value) -> bool {
        let is_live = value.is_live_at(self.environment.time_ms());
        if !is_live {
            self.saw_expired_value.set(true);
        }
        is_live
    }

    fn write(
        &mut self,
        table: Table,
        key: Key,
        value: Option<Value>,
    ) -> Result<(), TransactionError> {
        let before = self.savepoint();
        let previous_write = self.writes.insert(table, key.clone(), value);
        let record = UndoRecord { table, key, previous_write, is_consumption: false };
        self.undo_bytes += record.size_bytes();
        self.undo_log.push(record);
        let max_bytes = self.environment.limits().max_write_bytes;
        if self.writes.cost_bytes() > max_bytes {
            self.rollback(before);
            return Err(TransactionError::WritesTooLarge { max_bytes });
        }
        if let Err(error) = self.write_memory.resize(self.write_memory_bytes()) {
            self.rollback(before);
            return Err(error.into());
        }
        Ok(())
    }

    fn abort_if_failed<T>(&self, read: Result<T, ReadFailed>) -> Result<T, TransactionError> {
        read.map_err(|ReadFailed| self.abort(AbortReason::ReadFailed))
    }

    fn abort(&self, reason: AbortReason) -> TransactionError {
        self.abort_reason.get_or_init(|| reason);
        TransactionError::Aborted
    }
}
