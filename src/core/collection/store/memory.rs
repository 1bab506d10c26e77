//! An in-memory shard, for testing procedures without a node.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};

use crate::cluster::access::Permission;
use crate::collection::store::rows::{
    KeyCounts, MAX_SCAN_BYTES, Modified, ReadFailed, RowState, ShardRows, Table, Value, WriteSet,
};
use crate::collection::store::transaction::{
    AbortReason, CallEnvironment, CallLimits, ShardTransaction,
};
use crate::collection::store::working_memory::WorkingMemory;
use crate::listing::{Direction, KeyRange};
use crate::load::disk_space::DiskSpace;
use crate::load::quota::QuotaSpace;
use crate::load::recent_reads::RecentReads;
use crate::types::{Key, Revision};

/// A shard whose rows are in memory. It is also its own [`CallEnvironment`].
///
/// It does not remove expired values, or the elements of deleted collections.
#[derive(Debug)]
pub struct MemoryShard {
    keys: BTreeMap<Key, RowState>,
    elements: BTreeMap<Key, RowState>,
    revision: Revision,
    /// The current Unix time in milliseconds.
    pub time_ms: u64,
    /// The limits of each call.
    pub limits: CallLimits,
    /// The working memory of calls.
    pub memory: WorkingMemory,
    /// The permissions that the caller lacks. It has all others.
    pub denied: BTreeSet<(Permission, Key)>,
    /// The keys that prepared transactions have locked.
    pub locked: BTreeSet<Key>,
    /// The keys that parked calls wait for.
    pub awaited: BTreeSet<Key>,
    /// Whether the keyspace has no other shards.
    pub is_only_shard: bool,
    /// Whether the keyspace accepts no writes.
    pub is_read_only: bool,
    /// The simulated level of free disk space.
    pub disk_space: DiskSpace,
    /// The writes that the simulated quota allows.
    pub quota_space: QuotaSpace,
    /// The table in which reads are recorded, if the shard is a cache.
    pub recent_reads: Option<RecentReads>,
    /// The number of rows that reads have visited, including tombstones.
    pub rows_read: Cell<u64>,
    /// The ratio of a call's wall-clock time to its CPU time. A high value simulates a busy
    /// machine.
    pub slowdown: u64,
    /// The CPU time in milliseconds at which a killable call is killed.
    pub kill_at_cpu_ms: u64,
    /// The CPU time of the current call. It advances by 1 ms whenever a clock is read.
    cpu_ms: Cell<u64>,
    calls: u64,
}

impl Default for MemoryShard {
    fn default() -> MemoryShard {
        MemoryShard {
            keys: BTreeMap::new(),
            elements: BTreeMap::new(),
            revision: Revision(0),
            time_ms: 1_700_000_000_000,
            limits: CallLimits {
                max_key_bytes: 1024,
                max_value_bytes: 1 << 20,
                max_write_bytes: 12 << 20,
                max_reply_bytes: 28 << 20,
            },
            memory: WorkingMemory::with_limit(1 << 30),
            denied: BTreeSet::new(),
            locked: BTreeSet::new(),
            awaited: BTreeSet::new(),
            is_only_shard: true,
            is_read_only: false,
            disk_space: DiskSpace::Available,
            quota_space: QuotaSpace::Available,
            recent_reads: None,
            rows_read: Cell::new(0),
            slowdown: 1,
            kill_at_cpu_ms: u64::MAX,
            cpu_ms: Cell::new(0),
            calls: 0,
        }
    }
}

impl MemoryShard {
    /// Runs `call` in a transaction and applies its writes.
    ///
    /// # Errors
    /// Fails without writing if the call is aborted.
    pub fn transact<T>(
        &mut self,
        call: impl FnOnce(&mut ShardTransaction<'_>) -> T,
    ) -> Result<T, AbortReason> {
        self.calls += 1;
        self.cpu_ms.set(0);
        let seed = u128::from(self.calls);
        let _scope = self.memory.enter_scope();
        let mut transaction = ShardTransaction::new(&*self, &*self, seed);
        let output = call(&mut transaction);
        let effects = transaction.finish()?;
        self.apply(&effects.writes);
        Ok(output)
    }

    /// Applies writes with the next revision.
    pub fn apply(&mut self, writes: &WriteSet) {
        self.revision.0 += 1;
        for (table, key, value) in writes.iter() {
            let row = RowState { value: value.cloned(), modified: Modified::At(self.revision) };
            match table {
                Table::Keys => self.keys.insert(key.clone(), row),
                Table::Elements => self.elements.insert(key.clone(), row),
            };
        }
    }

    /// Returns the number of rows in a table, excluding tombstones.
    pub fn row_count(&self, table: Table) -> usize {
        self.table(table).values().filter(|row| row.value.is_some()).count()
    }

    fn table(&self, table: Table) -> &BTreeMap<Key, RowState> {
        match table {
            Table::Keys => &self.keys,
            Table::Elements => &self.elements,
        }
    }

    fn count_read(&self) {
        self.rows_read.set(self.rows_read.get() + 1);
    }
}

impl ShardRows for MemoryShard {
    fn get(&self, table: Table, key: &Key) -> Result<RowState, ReadFailed> {
        self.count_read();
        Ok(self.table(table).get(key).cloned().unwrap_or_default())
    }

    fn scan(
        &self,
        table: Table,
        keys: &KeyRange,
        direction: Direction,
        limit: usize,
    ) -> Result<Vec<(Key, Value)>, ReadFailed> {
        let rows = direction.iterate(keys.select(self.table(table)));
        let rows = rows.inspect(|_| self.count_read());
        let values = rows.filter_map(|(key, row)| Some((key.clone(), row.value.clone()?)));
        let mut found = Vec::new();
        let mut bytes = 0;
        for (key, value) in values.take(limit) {
            bytes += value.bytes.len();
            found.push((key, value));
            if bytes >= MAX_SCAN_BYTES {
                break;
            }
        }
        Ok(found)
    }

    fn key_counts(&self) -> KeyCounts {
        let expiries = self.keys.values().filter_map(|row| row.value.as_ref()?.expires_at);
        KeyCounts { total: self.row_count(Table::Keys) as u64, expiring: expiries.count() as u64 }
    }
}

impl CallEnvironment for MemoryShard {
    fn time_ms(&self) -> u64 {
        self.time_ms
    }

    fn ttl_start_ms(&self) -> u64 {
        self.time_ms
    }

    fn limits(&self) -> CallLimits {
        self.limits
    }

    fn memory(&self) -> &WorkingMemory {
        &self.memory
    }

    fn owns_key(&self, _key: &Key) -> bool {
        true
    }

    fn is_only_shard(&self) -> bool {
        self.is_only_shard
    }

    fn is_allowed(&self, permission: Permission, key: &Key) -> bool {
        !self.denied.contains(&(permission, key.clone()))
    }

    fn is_locked(&self, key: &Key, _is_write: bool) -> bool {
        self.locked.contains(key)
    }

    fn keys_locked_against_reads(&self, keys: &KeyRange) -> Vec<Key> {
        self.locked.iter().filter(|key| keys.contains(key)).cloned().collect()
    }

    fn is_awaited(&self, key: &Key) -> bool {
        self.awaited.contains(key)
    }

    fn is_read_only(&self) -> bool {
        self.is_read_only
    }

    fn disk_space(&self) -> DiskSpace {
        self.disk_space
    }

    fn quota_space(&self) -> QuotaSpace {
        self.quota_space
    }

    fn recent_reads(&self) -> Option<&RecentReads> {
        self.recent_reads.as_ref()
    }

    fn elapsed_ms(&self) -> u64 {
        self.cpu_ms() * self.slowdown
    }

    fn cpu_ms(&self) -> u64 {
        self.cpu_ms.replace(self.cpu_ms.get() + 1)
    }

    fn set_killable(&self, _is_killable: bool) {}

    fn is_killed(&self) -> bool {
        self.cpu_ms.get() >= self.kill_at_cpu_ms
    }
}
