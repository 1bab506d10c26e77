//! An in-memory index of the values in a Raft group that expire next.
//!
//! The leader uses the index to delete expired values promptly, even if no client accesses them.
//! Every replica indexes the rows that it applies, so a new leader already has the index. Rows that
//! the replica did not apply itself, such as those from a snapshot, are found by scanning the store
//! (see [`ExpiryScanEvent`]). Scan results may be stale, so the command that deletes a value must
//! check the value's expiry again.
//!
//! A node indexes about 100,000 expiry times, or fewer with a small `--memory`, and divides them
//! among its shards. Hundreds of large values that expire together, or that one Redis command
//! deletes or replaces, can delay writes in all keyspaces.

use std::collections::BTreeMap;

use crate::raft::entry::LogPosition;
use crate::shard::digest::StateDigest;
use crate::shard::machine::MAX_TXN_READ_BYTES;
use crate::types::{Expiry, Key, KeyspaceId, Row};

/// A key and the time at which its value expires.
pub type ExpiryEntry = (Expiry, KeyspaceId, Key);

/// The memory limit of an expiry index until [`ExpiryIndex::set_max_bytes`] is called. It is enough
/// for about 1,300 short keys.
const INITIAL_MAX_BYTES: usize = 256 << 10;

/// The maximum size of the entries whose deletion is proposed at a time, about 24,000 short keys.
const MAX_PROPOSED_BYTES: usize = 4 << 20;

/// The approximate memory used by one entry of the expiry index, excluding the bytes of its key.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// The progress of a scan of the store for a group's expiring values.
#[derive(Debug)]
pub enum ExpiryScanEvent {
    /// The scan has started. It will visit every row that is stored at this moment.
    Started,
    /// The scan found these expiring values, each with its size in bytes.
    Found(Vec<(ExpiryEntry, usize)>),
    /// The scan could not read some rows and must be repeated.
    Failed,
}

/// An index of the values in one Raft group that expire soonest, ordered by expiry time.
#[derive(Debug, Default)]
pub struct ExpiryIndex {
    /// The size of each value in bytes.
    by_expiry: BTreeMap<ExpiryEntry, usize>,
    by_key: BTreeMap<(KeyspaceId, Key), Expiry>,
    bytes: usize,
    /// The memory limit. When the index is full, the entries that expire last are evicted first.
    max_bytes: Option<usize>,
    /// Expired values that the leader has proposed to delete, each with the position of the
    /// proposed log entry. They stay in the index until that entry is applied, because the proposal
    /// may be lost.
    proposed_deletions: Vec<(LogPosition, ExpiryEntry)>,
    /// Whether the store has been scanned for expiring values, or is known to have had none. The
    /// scan is needed for rows that this replica has not applied since it started, such as rows
    /// from a snapshot or from before a restart.
    pub is_scanned: bool,
    /// The earliest and the latest expiry time of the entries that were evicted because the index
    /// was full. Covers only evictions since the start of the last store scan.
    evicted_range: Option<(Expiry, Expiry)>,
}

impl ExpiryIndex {
    /// Creates the index of a replica that starts from stored rows with this `digest`. The store
    /// must be scanned only if some of those rows expire.
    pub fn for_stored_rows(digest: StateDigest) -> ExpiryIndex {
        ExpiryIndex { is_scanned: digest.expiring == 0, ..ExpiryIndex::default() }
    }

    /// Updates the index with the rows that an applied log entry changed.
    pub fn on_applied(&mut self, entry: LogPosition, rows: &[Row]) {
        for Row { keyspace, key, record } in rows {
            self.remove(*keyspace, key);
            if let (Some(expiry), Some(value)) = (record.expires_at, &record.value) {
                self.add((expiry, *keyspace, key.clone()), value.len());
            }
        }
        // Find the proposed deletions whose outcome is now known. A proposal has been either
        // applied or lost if it is at or before the applied index, or if it is from an older term.
        // This holds because log entries are applied in order and terms never decrease.
        let is_resolved =
            |proposed: LogPosition| proposed.index <= entry.index || proposed.term < entry.term;
        // The proposals are in log order, so the resolved ones come first.
        let count = self.proposed_deletions.partition_point(|(proposed, _)| is_resolved(*proposed));
        let resolved: Vec<_> = self.proposed_deletions.drain(..count).collect();
        for (proposed, (expiry, keyspace, key)) in resolved {
            // The proposed deletion was applied, but the key is still indexed with the same expiry,
            // so the value was not deleted. The index entry must be stale, so remove it.
            if proposed == entry && self.by_key.get(&(keyspace, key.clone())) == Some(&expiry) {
                self.remove(keyspace, &key);
            }
        }
    }

    /// Forgets the deletions that were proposed in the log entry `entry`, so that they are proposed
    /// again. Call this before [`ExpiryIndex::on_applied`] if the entry may have been rejected.
    pub fn retry_deletions_in(&mut self, entry: LogPosition) {
        self.proposed_deletions.retain(|(proposed, _)| *proposed != entry);
    }

    /// Updates the index with an event from a scan of the store for expiring values.
    pub fn on_scan_event(&mut self, event: ExpiryScanEvent) {
        match event {
            ExpiryScanEvent::Started => {
                self.is_scanned = true;
                // The new scan finds the evicted entries again, so `evicted_range` can normally be
                // cleared. However, the scan can miss a row that is still being written to the
                // store. So if the evicted entries have different expiry times, keep the latest
                // time in `evicted_range`. This triggers one more scan when that time is reached.
                let last = self.evicted_range.filter(|(first, last)| first < last);
                self.evicted_range = last.map(|(_, last)| (last, last));
            }
            ExpiryScanEvent::Found(expiries) => {
                expiries.into_iter().for_each(|(entry, value_bytes)| self.add(entry, value_bytes))
            }
            ExpiryScanEvent::Failed => self.is_scanned = false,
        }
    }

    /// Returns whether the store must be scanned for expiring values. That is the case if no scan
    /// has run yet or the last one failed. It is also the case if an entry that was evicted from
    /// the full index has reached its expiry time.
    pub fn needs_scan(&self, now_ms: u64) -> bool {
        !self.is_scanned || self.evicted_range.is_some_and(|(first, _)| first.0 <= now_ms)
    }

    /// Adds an entry to the index, unless its key is already indexed. That only happens if `entry`
    /// comes from a scan of the store, in which case the existing entry is at least as recent.
    fn add(&mut self, entry: ExpiryEntry, value_bytes: usize) {
        let (expiry, keyspace, key) = entry;
        if self.by_key.contains_key(&(keyspace, key.clone())) {
            return;
        }
        self.bytes += ENTRY_OVERHEAD_BYTES + key.0.len();
        self.by_expiry.insert((expiry, keyspace, key.clone()), value_bytes);
        self.by_key.insert((keyspace, key), expiry);
        self.evict_to_fit();
    }

    /// Returns whether the index has no entries.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }

    /// Changes the memory limit. The groups of a node share one budget, so that a few busy groups
    /// get large indexes.
    pub fn set_max_bytes(&mut self, max_bytes: usize) {
        self.max_bytes = Some(max_bytes);
        self.evict_to_fit();
    }

    /// While the index is over its memory limit, evicts the entry that expires last. Records the
    /// range of evicted expiry times, so that the store is scanned for those values when they start
    /// to expire.
    fn evict_to_fit(&mut self) {
        let max_bytes = self.max_bytes.unwrap_or(INITIAL_MAX_BYTES);
        while self.bytes > max_bytes
            && let Some((expiry, keyspace, key)) = self.by_expiry.keys().next_back().cloned()
        {
            self.remove(keyspace, &key);
            let (first, last) = self.evicted_range.unwrap_or((expiry, expiry));
            self.evicted_range = Some((first.min(expiry), last.max(expiry)));
        }
        debug_assert_eq!(
            self.by_expiry.len(),
            self.by_key.len(),
            "invariant: both maps index the same values"
        );
        debug_assert!(self.bytes <= max_bytes, "invariant: the index is within its limit");
    }

    fn remove(&mut self, keyspace: KeyspaceId, key: &Key) {
        if self.by_key.is_empty() {
            return;
        }
        if let Some(expiry) = self.by_key.remove(&(keyspace, key.clone())) {
            self.by_expiry.remove(&(expiry, keyspace, key.clone()));
            self.bytes -= ENTRY_OVERHEAD_BYTES + key.0.len();
        }
    }

    /// Returns whether [`ExpiryIndex::expired_entries`] would return any entry.
    pub fn has_expired_entries(&self, now_ms: u64) -> bool {
        self.proposed_deletions.is_empty()
            && self.by_expiry.keys().next().is_some_and(|(expiry, ..)| expiry.0 <= now_ms)
    }

    /// Returns a bounded number of the entries that have expired by `now_ms`. Returns an empty list
    /// while an earlier proposal to delete expired values is still in flight.
    ///
    /// Replicas read a value to delete it, and other groups wait meanwhile. The list therefore ends
    /// once its values reach [`MAX_TXN_READ_BYTES`].
    pub fn expired_entries(&self, now_ms: u64) -> Vec<ExpiryEntry> {
        if !self.has_expired_entries(now_ms) {
            return Vec::new();
        }
        let mut bytes = 0;
        let mut read_bytes = 0;
        let mut expired = Vec::new();
        for (entry, value_bytes) in &self.by_expiry {
            let (expiry, _, key) = entry;
            bytes += ENTRY_OVERHEAD_BYTES + key.0.len();
            if expiry.0 > now_ms || bytes > MAX_PROPOSED_BYTES || read_bytes >= MAX_TXN_READ_BYTES {
                break;
            }
            read_bytes += *value_bytes as u64;
            expired.push(entry.clone());
        }
        expired
    }

    /// Records that the leader has proposed deleting the expired values in `expiries`. `entry` is
    /// the log position of the proposal.
    pub fn on_deletion_proposed(&mut self, entry: LogPosition, expiries: &[ExpiryEntry]) {
        self.proposed_deletions.extend(expiries.iter().map(|expiry| (entry, expiry.clone())));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::{LogIndex, RowData, Term, Version};

    const KEYSPACE: KeyspaceId = KeyspaceId(4);

    fn row(key: &str, value: Option<&'static str>, expiry: Option<u64>) -> Row {
        let record = RowData::new(Version::NONE, value.map(Bytes::from));
        Row {
            keyspace: KEYSPACE,
            key: Key::from(key),
            record: record.with_expiry(expiry.map(Expiry)),
        }
    }

    fn log_position(term: u64, index: u64) -> LogPosition {
        LogPosition { index: LogIndex(index), term: Term(term) }
    }

    fn expired_keys(expiries: &ExpiryIndex, now_ms: u64) -> Vec<(u64, String)> {
        expiries
            .expired_entries(now_ms)
            .into_iter()
            .map(|(expiry, _, key)| (expiry.0, key.to_string()))
            .collect()
    }

    #[test]
    fn latest_write_to_key_determines_its_indexed_expiry() {
        let mut expiries = ExpiryIndex::default();
        let changes = [
            vec![row("late", Some("v"), Some(9)), row("early", Some("v"), Some(5))],
            vec![row("moved", Some("v"), Some(4)), row("stays", Some("v"), Some(4))],
            vec![row("gone", Some("v"), Some(4))],
            vec![row("moved", Some("v"), Some(7)), row("stays", Some("v"), None)],
            vec![row("gone", None, None)],
        ];
        changes
            .iter()
            .zip(1..)
            .for_each(|(rows, index)| expiries.on_applied(log_position(1, index), rows));
        // Report the results of a scan that read the store before the last changes. Its stale
        // expiry for "moved" must be ignored, while the unindexed key "found" must be added.
        let found = [(4, "moved"), (6, "found")];
        let found = found.map(|(expiry, key)| ((Expiry(expiry), KEYSPACE, Key::from(key)), 1));
        expiries.on_scan_event(ExpiryScanEvent::Found(found.into()));
        assert!(expired_keys(&expiries, 4).is_empty());
        let [early, found, moved] = [(5_u64, "early"), (6, "found"), (7, "moved")]
            .map(|(expiry, key)| (expiry, key.to_owned()));
        assert_eq!(expired_keys(&expiries, 8), [early, found.clone(), moved.clone()]);
        expiries.remove(KEYSPACE, &Key::from("early"));
        assert_eq!(expired_keys(&expiries, 8), [found, moved]);
    }

    #[test]
    fn expired_key_stays_indexed_until_its_deletion_is_applied() {
        let mut expiries = ExpiryIndex::default();
        expiries.on_applied(log_position(1, 5), &[row("k", Some("v"), Some(4))]);
        let proposed = expiries.expired_entries(4);
        expiries.on_deletion_proposed(log_position(1, 8), &proposed);
        expiries.on_applied(log_position(1, 7), &[]);
        assert!(expired_keys(&expiries, 4).is_empty(), "a proposal is in flight");
        // A new leader overwrote the proposed log entry at index 8, so the expired value must be
        // returned again.
        expiries.on_applied(log_position(2, 8), &[]);
        assert_eq!(expiries.expired_entries(4), proposed);
        expiries.on_deletion_proposed(log_position(2, 12), &proposed);
        // A new leader's entry is applied at index 9, so the proposal at index 12 from the old term
        // is lost. The index must report the key as expired again, so that its deletion is proposed
        // a second time.
        expiries.on_applied(log_position(3, 9), &[]);
        assert_eq!(expiries.expired_entries(4), proposed);
        // The proposed deletion is applied, but changes no row. The index entry was therefore
        // stale, and must be removed.
        expiries.on_deletion_proposed(log_position(3, 10), &proposed);
        expiries.on_applied(log_position(3, 10), &[]);
        assert!(expired_keys(&expiries, 4).is_empty());
        // The key gets a new expiry before the proposed deletion is applied. The new expiry must
        // stay in the index.
        expiries.on_applied(log_position(3, 11), &[row("k", Some("v"), Some(5))]);
        expiries.on_deletion_proposed(log_position(3, 13), &expiries.expired_entries(5));
        expiries.on_applied(log_position(3, 12), &[row("k", Some("v"), Some(6))]);
        expiries.on_applied(log_position(3, 13), &[]);
        assert_eq!(expired_keys(&expiries, 6), [(6, "k".to_owned())]);
    }

    #[test]
    fn large_values_are_deleted_a_few_at_a_time() {
        let max_bytes = MAX_TXN_READ_BYTES as usize;
        let value = Bytes::from(vec![0_u8; max_bytes / 2]);
        let mut rows = ["a", "b", "c"].map(|key| row(key, Some("v"), Some(5)));
        for row in &mut rows {
            row.record.value = Some(value.clone());
        }
        let mut expiries = ExpiryIndex::default();
        expiries.on_applied(log_position(1, 1), &rows);
        assert_eq!(expiries.expired_entries(5).len(), 2);
        // A value above the limit is deleted alone.
        let scanned = (Expiry(4), KEYSPACE, Key::from("scanned"));
        expiries.on_scan_event(ExpiryScanEvent::Found(vec![(scanned.clone(), max_bytes + 1)]));
        assert_eq!(expiries.expired_entries(5), [scanned]);
    }

    #[test]
    fn full_index_evicts_entries_that_expire_last() {
        let mut expiries = ExpiryIndex::default();
        expiries.on_scan_event(ExpiryScanEvent::Started);
        let capacity = INITIAL_MAX_BYTES / ENTRY_OVERHEAD_BYTES;
        for expiry in (0..2 * capacity as u64).rev() {
            expiries.on_applied(
                log_position(1, 1),
                &[row(&expiry.to_string(), Some("v"), Some(expiry))],
            );
        }
        let retained = expiries.expired_entries(u64::MAX);
        let first_evicted = retained.len() as u64;
        assert!(!expiries.needs_scan(first_evicted - 1) && expiries.needs_scan(first_evicted));
        assert!(retained.len() > capacity / 2 && retained.len() <= capacity, "{}", retained.len());
        assert!(retained.iter().map(|(expiry, ..)| expiry.0).eq(0..retained.len() as u64));
        retained.iter().for_each(|(_, keyspace, key)| expiries.remove(*keyspace, key));
        assert_eq!((expiries.bytes, expiries.by_expiry.len()), (0, 0));
    }

    #[test]
    fn store_is_rescanned_only_when_evicted_entries_expire() {
        let capacity = INITIAL_MAX_BYTES / ENTRY_OVERHEAD_BYTES;
        let mut stored: Vec<ExpiryEntry> = (1..=3 * capacity as u64)
            .map(|expiry| (Expiry(expiry), KEYSPACE, Key::from(expiry.to_string())))
            .collect();
        let mut expiries = ExpiryIndex::default();
        let mut now_ms = 0;
        let mut scans = 0;
        while !stored.is_empty() {
            now_ms += 100;
            if expiries.needs_scan(now_ms) {
                scans += 1;
                expiries.on_scan_event(ExpiryScanEvent::Started);
                let found = stored.iter().map(|entry| (entry.clone(), 1)).collect();
                expiries.on_scan_event(ExpiryScanEvent::Found(found));
            }
            let proposed = expiries.expired_entries(now_ms);
            proposed.iter().for_each(|(_, keyspace, key)| expiries.remove(*keyspace, key));
            stored.retain(|expiry| proposed.binary_search(expiry).is_err());
            assert!(now_ms <= 4 * capacity as u64, "{} values were not expired", stored.len());
        }
        assert!((3..=6).contains(&scans), "{scans}");
        // All values have expired, so one last scan finds nothing, and no further scan is needed
        // after it.
        expiries.on_scan_event(ExpiryScanEvent::Started);
        assert!(!expiries.needs_scan(u64::MAX));
    }
}
