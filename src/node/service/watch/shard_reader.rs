//! The linearizable reads that a watch needs: the current positions of its shards, and the pages of
//! its initial snapshot.
//!
//! A snapshot is read while writes continue. It includes only the values that are unchanged since
//! the watch's start position, because the watch delivers every later change afterward. A client
//! thus receives no version of a key twice or out of order, and the replicas need not keep old
//! versions.
//!
//! The watch history or the change feed must retain the changes for as long as the snapshot takes.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::collection::ValueKind;
use coterie_core::collection::summary::ReportedValue;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::message::ListPage;
use coterie_core::plant;
use coterie_core::shard::watch::KeySelection;
use coterie_core::types::{Key, LogIndex, PartitionId, Revision, Version, cost_bytes};
use futures_util::stream::{self, StreamExt, TryStreamExt};

use super::confirmation::CONFIRMATION_TIMEOUT;
use super::memory::Page;
use crate::service::requests::AdmittedStream;

/// Number of shards whose current position is fetched concurrently.
const MAX_CONCURRENT_SHARDS: usize = 64;

/// Maximum number of rows in a page of a snapshot. The shard's leader may return fewer.
const MAX_PAGE_ROWS: u32 = 4096;

/// The size at which a page of a snapshot ends.
const MAX_PAGE_BYTES: u32 = 256 << 10;

/// A value in the initial snapshot of a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotRow {
    /// The key.
    pub key: Key,
    /// The value.
    pub value: ReportedValue,
    /// The version of the value.
    pub version: Version,
}

/// A page of a snapshot, which may be empty.
pub(super) struct SnapshotPage {
    pub(super) rows: Vec<SnapshotRow>,
    /// The key after which the shard continues, unless the page is its last one.
    pub(super) reached: Option<Key>,
    bytes: usize,
}

impl Page for SnapshotPage {
    fn size_bytes(&self) -> usize {
        self.bytes
    }
}

/// Reads from the leaders of a watched keyspace.
pub(super) struct ShardReader {
    pub(super) stream: AdmittedStream,
    pub(super) options: RequestOptions,
}

impl ShardReader {
    /// Returns the current log index and revision of each shard. Every write acknowledged so far is
    /// at or before that index.
    pub(super) async fn current_positions(
        &self,
        shards: Vec<PartitionId>,
    ) -> Result<BTreeMap<PartitionId, (LogIndex, Revision)>, RequestError> {
        let strong = self.stream.coordinator()?;
        let position = async |shard| {
            let position = strong.current_log_position(shard, &self.options).await?;
            Ok::<_, RequestError>((shard, position))
        };
        let requests = stream::iter(shards).map(position);
        requests.buffer_unordered(MAX_CONCURRENT_SHARDS).try_collect().await
    }

    /// Returns the current log index of one shard, to confirm the progress of watches.
    pub(super) async fn confirm_index(
        self: Arc<Self>,
        shard: PartitionId,
    ) -> Result<LogIndex, RequestError> {
        let options =
            RequestOptions { timeout: Some(CONFIRMATION_TIMEOUT), ..self.options.clone() };
        let (index, _) = self.stream.coordinator()?.current_log_position(shard, &options).await?;
        Ok(index)
    }

    /// Reads the values of a shard that follow the key `after`, and are unchanged since `start`.
    pub(super) async fn read_snapshot_page(
        &self,
        selection: &KeySelection,
        shard: PartitionId,
        start: Revision,
        after: Option<Key>,
    ) -> Result<SnapshotPage, RequestError> {
        plant!(WatchSnapshotIncludesLaterWrites, let start = Revision(u64::MAX));
        let (ListPage { rows, reached }, kinds) =
            self.list(shard, selection, after.as_ref()).await?;
        // A single key is the first one that has itself as a prefix.
        let reached = reached.filter(|_| matches!(selection, KeySelection::Prefix(_)));
        let bytes = rows.iter().map(|(key, record)| cost_bytes(key, record)).sum();
        let unchanged = rows.into_iter().filter_map(|(key, record)| {
            let kind = kinds.get(&key).copied().unwrap_or_default();
            let value = ReportedValue::new(kind, Some(record.value?));
            let row = SnapshotRow { key, value, version: record.version };
            (selection.contains(&row.key) && row.version <= start.into()).then_some(row)
        });
        Ok(SnapshotPage { rows: unchanged.collect(), reached, bytes })
    }

    /// Lists the next keys of a shard, and charges them to the keyspace's rate limits. Also returns
    /// the kind of each value that is not a string.
    async fn list(
        &self,
        shard: PartitionId,
        selection: &KeySelection,
        after: Option<&Key>,
    ) -> Result<(ListPage, BTreeMap<Key, ValueKind>), RequestError> {
        self.stream.admit_page(&self.options)?;
        let prefix = selection.key_or_prefix();
        let range = ListRange {
            keys: KeyRange::with_prefix(prefix).intersection(&KeyRange::above(after)),
            direction: Direction::Forward,
            max_rows: if matches!(selection, KeySelection::Key(_)) { 1 } else { MAX_PAGE_ROWS },
            max_bytes: MAX_PAGE_BYTES,
            keys_only: false,
        };
        let strong = self.stream.coordinator()?;
        let deadline = strong.client.env.now() + strong.timeout;
        let (page, kinds) = strong.list(shard, range, &self.options, deadline).await?;
        let bytes = page.rows.iter().map(|(key, record)| cost_bytes(key, record)).sum();
        self.stream.charge_page_bytes(bytes);
        Ok((page, kinds))
    }
}
