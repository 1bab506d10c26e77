//! Tracks the partitions in which corrupt rows have been found.
//!
//! A corrupt row is a lost row, so anti-entropy must compare its partition again. The row itself is
//! the evidence until a flush replaces it, possibly with an older one. The flush therefore first
//! stores the partition's *loss digest*, which changes with every newly found corrupt row.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicU64, Ordering};

use coterie_core::codec::{Format, Reader};
use coterie_core::types::digest::Digest;
use coterie_core::types::{Key, KeyspacePartition, RowData, Version};
use parking_lot::Mutex;

use crate::engine::{Engine, EngineError, LEADING_PARTITION, RowChange};
use crate::record_codec;

const FORMAT: Format = Format { name: "the loss digests", version: 1 };

/// The key of the stored digests, in the partition whose changes become durable first.
const KEY: &str = "losses";

/// The maximum number of corrupt rows that are recognized when they are read again.
const MAX_KNOWN_ROWS: usize = 64 << 10;

/// The corrupt rows of a store.
pub(super) struct Losses {
    state: Mutex<LossState>,
    count: AtomicU64,
    /// Held while the digests are stored, because the lanes of a flush run in parallel.
    store_lock: Mutex<()>,
}

struct LossState {
    digests: BTreeMap<KeyspacePartition, u64>,
    /// The hashes of the keys whose rows are still corrupt.
    known: BTreeSet<(KeyspacePartition, u64)>,
}

impl Losses {
    /// Reads the stored digests.
    pub(super) fn load(engine: &dyn Engine) -> Result<Losses, EngineError> {
        let key = Key::from(KEY);
        let stored = engine.get(LEADING_PARTITION, &key)?;
        let value = stored.and_then(|bytes| record_codec::decode(&key, &bytes).ok()?.value);
        let digests = value.and_then(|value| FORMAT.decode(Reader::new(&value)).ok());
        let state = LossState { digests: digests.unwrap_or_default(), known: BTreeSet::new() };
        Ok(Losses {
            state: Mutex::new(state),
            count: AtomicU64::new(0),
            store_lock: Mutex::new(()),
        })
    }

    pub(super) fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    pub(super) fn digests(&self) -> BTreeMap<KeyspacePartition, u64> {
        self.state.lock().digests.clone()
    }

    /// Records that a row is corrupt, unless that is already known.
    pub(super) fn record(&self, location: KeyspacePartition, key: &Key) {
        let hash = hash_key(key);
        let mut state = self.state.lock();
        if state.known.len() >= MAX_KNOWN_ROWS {
            state.known.clear();
        }
        if state.known.insert((location, hash)) {
            let digest = state.digests.entry(location).or_default();
            *digest = digest.wrapping_add(hash);
            self.count.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// Returns those of `rows` that are known to be corrupt, for [`Losses::forget`].
    pub(super) fn find_known<'k>(
        &self,
        rows: impl Iterator<Item = (KeyspacePartition, &'k Key)>,
    ) -> Vec<(KeyspacePartition, u64)> {
        let state = self.state.lock();
        if state.known.is_empty() {
            return Vec::new();
        }
        let rows = rows.map(|(location, key)| (location, hash_key(key)));
        rows.filter(|row| state.known.contains(row)).collect()
    }

    /// Forgets corrupt rows that have been replaced, so that a further corruption is a new loss.
    pub(super) fn forget(&self, rows: &[(KeyspacePartition, u64)]) {
        let mut state = self.state.lock();
        rows.iter().for_each(|row| _ = state.known.remove(row));
    }

    /// Forgets the corrupt rows of a partition that has been dropped.
    pub(super) fn forget_partition(&self, location: KeyspacePartition) {
        self.state.lock().known.retain(|(known, _)| *known != location);
    }

    /// Stores the digests, so that a recorded row can be replaced. Blocks on disk I/O.
    pub(super) fn store_digests(&self, engine: &dyn Engine) -> Result<(), EngineError> {
        let _ordered = self.store_lock.lock();
        let record = RowData::new(Version::NONE, Some(FORMAT.encode(&self.state.lock().digests)));
        let (keyspace, partition) = LEADING_PARTITION;
        let key = Key::from(KEY);
        let value = Some(record_codec::encode(&key, &record));
        engine.apply(&[RowChange { keyspace, partition, key, value }], engine.applied_lsn())
    }
}

fn hash_key(key: &Key) -> u64 {
    let mut digest = Digest::default();
    digest.toggle_row(key, Version::NONE.into());
    digest.value()
}
