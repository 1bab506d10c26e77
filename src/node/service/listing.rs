//! Lists or counts the keys of a range, one page at a time.
//!
//! In a quorum keyspace, the partitions of the range are read together from a quorum of their
//! replicas. In a strong keyspace, each shard of the range is read from its Raft group, and the
//! shards' rows are merged here.
//!
//! A page of a range over all partitions of a quorum keyspace costs one request per node, and one
//! lookup in memory per partition on each of R replicas. In a strong keyspace, it costs one read
//! per shard. Counts and keys-only listings read no values as far as the keys fit in the key index.
//! In a siblings or record keyspace, only counts avoid them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use coterie_core::collection::ValueKind;
use coterie_core::collection::summary::{CollectionSummary, ReportedValue};
use coterie_core::kv::{Outcome, RequestError, RequestOptions};
use coterie_core::listing::cursor::CursorScope;
use coterie_core::listing::page_builder::PageBuilder;
use coterie_core::listing::{
    DEFAULT_LIST_ROWS, Direction, ListMode, ListRange, MAX_KEY_PAGE_ROWS, MAX_LIST_PAGE_BYTES,
    MAX_LIST_ROWS, Page,
};
use coterie_core::plant;
use coterie_core::quorum::listing::MergedPage;
use coterie_core::types::{
    Expiry, Key, KeyspaceId, MergeStrategy, Moment, PartitionId, RowData, Version,
};
use coterie_core::version::content::CrdtContent;
use coterie_core::version::dvv::{CrdtRow, MAX_RECORD_BYTES};
use coterie_core::version::fields::{FieldValue, Fields};
use coterie_net::budget::ByteReservation;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;

use crate::context::slots::Slot;
use crate::context::tasks::NodeTasks;
use crate::quorum::lists::PageQuery;
use crate::replica::LocalNode;
use crate::service::audit::DataAccess;
pub use crate::service::requests::KeyBounds;
use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace, Scope};
use crate::telemetry::OperationKind;

/// The maximum number of shards that one listing reads concurrently.
const MAX_CONCURRENT_SHARDS: usize = 32;

/// The memory that a row without a value takes while its copies are merged.
const ROW_MEMORY_BYTES: usize = 512;

/// What the caller of a keys-only listing needs to know about each key.
#[derive(Clone, Copy, PartialEq, Eq)]
enum KeyDetail {
    /// Only its version and its expiry.
    Version,
    /// Also its kind and its siblings, which a CRDT row has in its value.
    Kind,
}

/// A request to list or count the keys of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRequest {
    /// The keys to list.
    pub bounds: KeyBounds,
    /// Whether to list the keys in descending order.
    pub reverse: bool,
    /// Maximum number of rows, from 1 to 1000. Defaults to 100. With `count_only`, the number at
    /// which counting stops, which has no default and no maximum.
    pub limit: Option<u32>,
    /// The cursor returned with the previous page, or `None` for the first page.
    pub cursor: Option<String>,
    /// Whether to omit the values.
    pub keys_only: bool,
    /// Whether to count the keys instead of returning them.
    pub count_only: bool,
}

/// One page of a list response.
///
/// A page ends when it reaches the row limit or 1 MiB, or when half of the timeout has elapsed. It
/// can therefore be short or even empty although more rows follow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys that have a value, in the requested order. Empty if only a count was requested.
    pub rows: Vec<ListedRow>,
    /// The number of keys in the page, whether or not they are in `rows`.
    pub count: u64,
    /// The cursor for the next page, or `None` if this is the last page.
    pub cursor: Option<String>,
}

/// One key in a list response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRow {
    /// The key.
    pub key: Key,
    /// The value, or `None` if only keys were requested or the key holds a collection or named
    /// fields.
    pub value: Option<Bytes>,
    /// The version of the value.
    pub version: Version,
    /// When the value expires, if it has a TTL.
    pub expires_at: Option<Expiry>,
    /// The number of siblings (concurrently written values), if there is more than one. In that
    /// case, `value` holds the most recently written sibling.
    pub siblings: Option<u32>,
    /// The format of the value.
    pub kind: ValueKind,
    /// The type and the length of a collection. It is set even if only keys were requested.
    pub collection: Option<CollectionSummary>,
    /// The named fields of a record, unless only keys were requested.
    pub fields: Option<Fields>,
}

impl ListedRow {
    /// Returns the size of the row in a response, without its key.
    fn size_bytes(&self) -> usize {
        const ROW_OVERHEAD_BYTES: usize = 64;
        let field_bytes = |(name, value): (&Bytes, &FieldValue)| name.len() + value.size_bytes();
        let fields: usize = self.fields.iter().flatten().map(field_bytes).sum();
        self.value.as_ref().map_or(0, Bytes::len) + fields + ROW_OVERHEAD_BYTES
    }
}

/// An admitted request that scans a range of keys.
pub(super) struct RangeContext<'r> {
    pub(super) admitted: Admitted<'r>,
    /// The partitions or shards that can hold keys of the range.
    pub(super) partitions: Vec<PartitionId>,
    /// The time after which the request starts no further reads or writes, and returns a cursor.
    soft_deadline: Moment,
    _permit: Slot,
}

impl<'r> RangeContext<'r> {
    /// Validates the bounds and options of a scan, and acquires one of the node's scan slots.
    pub(super) fn new(admitted: Admitted<'r>, bounds: &KeyBounds) -> Result<Self, RequestError> {
        let KeyBounds { start, end, .. } = bounds;
        if !end.is_empty() && start > end {
            let problem = format!(
                "\"{}\" is above end \"{}\"; start is the lower bound, even in reverse",
                start.escape_ascii(),
                end.escape_ascii()
            );
            return Err(RequestError::invalid_field("start", problem));
        }
        let attached = admitted.attached;
        let keyspace = &admitted.keyspace;
        let options = admitted.options();
        if let Some(feature) = options.guarantee.find_unsupported_option(keyspace.mode()) {
            return Err(admitted.unavailable_error(feature));
        }
        let permit = attached.quorum.lists.acquire_list_permit(admitted.user).map_err(|error| {
            error.into_error("the limit on concurrent scans", admitted.user_name())
        })?;
        Ok(RangeContext {
            _permit: permit,
            partitions: keyspace.partitioning(attached).partitions_for_range(&bounds.to_range()),
            soft_deadline: admitted.now() + admitted.timeout / 2,
            admitted,
        })
    }

    /// Returns whether the request should return a cursor instead of starting more work.
    pub(super) fn is_late(&self) -> bool {
        self.admitted.now() >= self.soft_deadline
    }
}

/// Reads the first key within `bounds` in each shard of a strong keyspace.
async fn read_first_keys(admitted: Admitted<'_>, bounds: &KeyBounds) -> Result<(), RequestError> {
    let ResolvedKeyspace::Strong(keyspace) = &admitted.keyspace else { return Ok(()) };
    let strong = admitted.strong_coordinator(keyspace);
    let range = ListRange {
        keys: bounds.to_range(),
        direction: Direction::Forward,
        max_rows: 1,
        max_bytes: MAX_LIST_PAGE_BYTES,
        keys_only: true,
    };
    let partitioning = admitted.keyspace.partitioning(admitted.attached);
    for shards in partitioning.partitions_for_range(&range.keys).chunks(MAX_CONCURRENT_SHARDS) {
        let mut reads = FuturesUnordered::new();
        for shard in shards {
            reads.push(strong.list(*shard, range.clone(), admitted.options(), admitted.deadline));
        }
        while let Some(page) = reads.next().await {
            page?;
        }
    }
    Ok(())
}

/// Lists the keys of a keyspace.
pub struct ListingService {
    pub(super) local: Arc<LocalNode>,
    pub(super) tasks: Arc<NodeTasks>,
    pub(super) requests: Arc<RequestService>,
}

impl ListingService {
    /// Returns one page of the keys that have a value.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for bad bounds, or a bad `limit` or `cursor`. A failure to read a
    /// partition is returned only if the page could not advance at all. Otherwise, the page just
    /// ends early.
    pub async fn list_keys(
        &self,
        request: ListRequest,
        options: RequestOptions,
    ) -> Result<KeyPage, RequestError> {
        self.serve(request, options, MAX_LIST_ROWS).await
    }

    /// Like [`ListingService::list_keys`], but without values, and with a limit of up to
    /// [`MAX_KEY_PAGE_ROWS`].
    ///
    /// # Errors
    /// As for [`ListingService::list_keys`].
    pub async fn list_many_keys(
        &self,
        request: ListRequest,
        options: RequestOptions,
    ) -> Result<KeyPage, RequestError> {
        self.serve(ListRequest { keys_only: true, ..request }, options, MAX_KEY_PAGE_ROWS).await
    }

    /// Waits until each shard has applied the transactions across shards that have been acknowledged.
    /// A read of a range does so, but not for later transactions, which therefore cannot starve it.
    ///
    /// # Errors
    /// Fails if any shard cannot be read.
    pub async fn wait_for_transactions(&self, options: RequestOptions) -> Result<(), RequestError> {
        let bounds = &KeyBounds::default();
        let scope = Scope::Range { bounds, access: DataAccess::READ };
        let described = DataRequest { operation: OperationKind::List, options: &options, scope };
        self.requests.serve(&described, |admitted| read_first_keys(admitted, bounds)).await
    }

    async fn serve(
        &self,
        request: ListRequest,
        options: RequestOptions,
        max_limit: u32,
    ) -> Result<KeyPage, RequestError> {
        let scope = Scope::Range { bounds: &request.bounds, access: DataAccess::READ };
        let described = DataRequest { operation: OperationKind::List, options: &options, scope };
        self.requests
            .serve(&described, |admitted| self.list_page(admitted, &request, max_limit))
            .await
    }

    /// Validates a list request and builds one page of the response.
    async fn list_page(
        &self,
        admitted: Admitted<'_>,
        request: &ListRequest,
        max_limit: u32,
    ) -> Result<KeyPage, RequestError> {
        let limit = check_row_limit(request, max_limit)?;
        let detail = if request.count_only { KeyDetail::Version } else { KeyDetail::Kind };
        let context = RangeContext::new(admitted, &request.bounds)?;
        let keyspace = context.admitted.keyspace.keyspace_id();
        let direction = if request.reverse { Direction::Reverse } else { Direction::Forward };
        let keys = request.bounds.to_range();
        let scope = CursorScope { keyspace, keys: &keys, direction };
        let unread = scope.decode(request.cursor.as_deref());
        let mut unread = unread.map_err(|error| RequestError::invalid_field("cursor", error))?;
        let mut response = KeyPage::default();
        // A count continues over many pages, because its response does not grow.
        loop {
            let range = ListRange {
                keys: unread.clone(),
                direction,
                max_rows: (limit - response.count).min(MAX_KEY_PAGE_ROWS.into()) as u32,
                max_bytes: MAX_LIST_PAGE_BYTES,
                keys_only: request.keys_only || request.count_only,
            };
            let page = match self.merge_sources(&context, range, detail).await {
                Ok(page) => page,
                Err(_) if response.cursor.is_some() => return Ok(response),
                Err(error) => return Err(error),
            };
            let bytes = page.rows.iter().map(|(key, row)| key.0.len() + row.size_bytes());
            context.admitted.charge(0, bytes.sum());
            response.count += page.rows.len() as u64;
            if !request.count_only {
                response.rows = page.rows.into_iter().map(|(_, row)| row).collect();
            }
            let Some(reached) = page.reached else {
                return Ok(KeyPage { cursor: None, ..response });
            };
            unread = unread.after(&reached, direction);
            response.cursor = Some(scope.encode(&unread));
            if !request.count_only || response.count == limit || context.is_late() {
                return Ok(response);
            }
        }
    }

    /// Returns the first page of the keys in `range` that have a value. The rows of a keys-only
    /// page may lack their kind and their siblings.
    pub(super) async fn read_page(
        &self,
        context: &RangeContext<'_>,
        range: ListRange,
    ) -> Result<Page<ListedRow>, RequestError> {
        self.merge_sources(context, range, KeyDetail::Version).await
    }

    /// Builds one page. Once every partition has been read, the page ends early, without an error,
    /// if the soft deadline passes or a further read fails.
    async fn merge_sources(
        &self,
        context: &RangeContext<'_>,
        range: ListRange,
        detail: KeyDetail,
    ) -> Result<Page<ListedRow>, RequestError> {
        let sources: Vec<&[PartitionId]> = match context.admitted.keyspace {
            ResolvedKeyspace::Quorum(_) => vec![&context.partitions],
            ResolvedKeyspace::Strong(_) => context.partitions.chunks(1).collect(),
        };
        let mut builder = PageBuilder::new(range, sources.len(), ListedRow::size_bytes);
        let mut pending: VecDeque<usize> = (0..sources.len()).collect();
        let mut page_memory = None;
        let dead_rows = &AtomicU64::new(0);
        loop {
            let mut reads = FuturesUnordered::new();
            while reads.len() < MAX_CONCURRENT_SHARDS
                && let Some(source) = pending.pop_front()
            {
                let Some(read) = builder.next_read(source) else { continue };
                let partitions = sources[source];
                reads.push(async move {
                    let page = match self.reserve_read_memory(context, &read).await {
                        Ok(_memory) => {
                            self.read_source(context, partitions, read, detail, dead_rows).await
                        }
                        Err(error) => Err(error),
                    };
                    (source, page)
                });
            }
            if reads.is_empty() || (context.is_late() && builder.can_finish()) {
                return Ok(builder.finish());
            }
            let mut failure = None;
            // Merge each page as it arrives, so that rows beyond the limit are freed early.
            while let Some((source, page)) = reads.next().await {
                match page {
                    Ok(page) => builder.add_page(source, page),
                    Err(error) => failure = failure.or(Some(error)),
                }
                pending.push_back(source);
                drop(page_memory.take());
                page_memory = self.reserve_page_memory(context, builder.size_bytes())?;
            }
            if let Some(error) = failure {
                return if builder.can_finish() { Ok(builder.finish()) } else { Err(error) };
            }
        }
    }

    /// Reserves memory for the largest page that `read` can return, waiting if necessary. A read
    /// needs no further memory to complete, so listings cannot deadlock.
    ///
    /// # Errors
    /// Returns [`RequestError::Timeout`] if no memory is available by the request's deadline.
    async fn reserve_read_memory(
        &self,
        context: &RangeContext<'_>,
        read: &ListRange,
    ) -> Result<ByteReservation, RequestError> {
        // The last row of a page may exceed its size limit.
        let last_row_bytes = match context.admitted.keyspace {
            // Replicas may return such rows in full, even if only keys were requested.
            ResolvedKeyspace::Quorum(keyspace) if keyspace.merge_strategy().is_crdt() => {
                self.requests.config.limits.max_value_bytes.max(MAX_RECORD_BYTES)
            }
            _ if read.keys_only => 0,
            ResolvedKeyspace::Quorum(_) => self.requests.config.limits.max_value_bytes,
            ResolvedKeyspace::Strong(_) => self.requests.config.limits.max_call_value_bytes(),
        };
        let row_bytes = read.max_rows as usize * ROW_MEMORY_BYTES;
        let bytes = row_bytes.max(read.max_bytes as usize) + last_row_bytes;
        let Admitted { deadline, timeout, .. } = context.admitted;
        tokio::select! { biased;
            reservation = self.local.admission.memory.listings.reserve(bytes) => Ok(reservation),
            () = self.local.env.sleep_until(deadline) => Err(RequestError::Timeout {
                required: 1,
                received: 0,
                waited_ms: u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX),
                outcome: Outcome::Failed,
            }),
        }
    }

    fn reserve_page_memory(
        &self,
        context: &RangeContext<'_>,
        bytes: usize,
    ) -> Result<Option<ByteReservation>, RequestError> {
        let memory = &self.local.admission.memory;
        memory.reserve_for_user(context.admitted.user, bytes, false).map_err(|_| {
            RequestError::Overloaded { limit: "--max-pending-bytes", max: memory.values.max_bytes }
        })
    }

    /// Reads one page from a set of partitions of a quorum keyspace, or from one shard. The page
    /// has only the keys that have a value. Adds the dead rows that replicas read to `dead_rows`.
    async fn read_source(
        &self,
        context: &RangeContext<'_>,
        partitions: &[PartitionId],
        mut range: ListRange,
        detail: KeyDetail,
        dead_rows: &AtomicU64,
    ) -> Result<Page<ListedRow>, RequestError> {
        let deadline = context.admitted.deadline;
        let options = context.admitted.options();
        let keys_only = range.keys_only;
        let mut merge = context.admitted.keyspace.keyspace_id().merge_strategy();
        range.keys_only &= !merge.is_crdt() || detail == KeyDetail::Version;
        let (rows, reached, kinds, wall_ms) = match &context.admitted.keyspace {
            ResolvedKeyspace::Quorum(keyspace) => {
                let read = |range| self.read_quorum(context, partitions, range, dead_rows);
                let mut merged = read(range.clone()).await?;
                let mut wall_ms = self.local.clock.expiry_check_ms();
                if merge.is_crdt() && range.keys_only {
                    if needs_crdt_values(&merged, wall_ms) {
                        merged = read(ListRange { keys_only: false, ..range }).await?;
                        wall_ms = self.local.clock.expiry_check_ms();
                    } else {
                        // Each row is then live until its expiry, whatever its value is.
                        merge = MergeStrategy::Lww;
                    }
                }
                self.repair_stale_keys(context, *keyspace, merged.stale);
                (merged.rows, merged.complete_up_to, BTreeMap::new(), wall_ms)
            }
            ResolvedKeyspace::Strong(keyspace) => {
                let strong = context.admitted.strong_coordinator(keyspace);
                let (page, kinds) = strong.list(partitions[0], range, options, deadline).await?;
                // The Raft group has already omitted expired values. Use 0 as the current time, so
                // that `to_listed_row` treats no row as expired.
                (page.rows, page.reached, kinds, 0)
            }
        };
        let row = |(key, record): (Key, RowData)| {
            let row = to_listed_row(key.clone(), record, merge, wall_ms)?;
            let kind = kinds.get(&row.key).copied().unwrap_or(row.kind);
            // A collection's summary is reported even if only keys were requested.
            let stored = row.value.filter(|_| !keys_only || kind == ValueKind::Collection);
            let ReportedValue { bytes: value, collection, fields } =
                ReportedValue::new(kind, stored);
            Some((key, ListedRow { kind, value, collection, fields, ..row }))
        };
        let mut listed = Vec::with_capacity(rows.len());
        listed.extend(rows.into_iter().filter_map(row));
        Ok(Page { rows: listed, reached })
    }

    /// Reads one page from a quorum of the replicas of `partitions`, and records its cost.
    async fn read_quorum(
        &self,
        context: &RangeContext<'_>,
        partitions: &[PartitionId],
        range: ListRange,
        dead_rows: &AtomicU64,
    ) -> Result<MergedPage, RequestError> {
        let Admitted { attached, deadline, .. } = context.admitted;
        let keyspace = context.admitted.keyspace.keyspace_id();
        let options = context.admitted.options();
        let lists = &attached.quorum.lists;
        let mode = ListMode::SkipRuns { now_ms: self.local.clock.expiry_check_ms() };
        let query = PageQuery { partitions, range, mode };
        let merged =
            attached.quorum.coordinator.list(lists, keyspace, query, options, deadline).await?;
        let cost = merged.cost;
        let earlier = dead_rows.fetch_add(cost.dead_rows, Ordering::Relaxed);
        lists.stats.record(keyspace, cost, earlier + cost.dead_rows, self.local.env.now());
        Ok(merged)
    }

    /// Starts a background read repair for the keys on which replicas disagreed.
    fn repair_stale_keys(
        &self,
        context: &RangeContext<'_>,
        keyspace: KeyspaceId,
        stale: BTreeSet<Key>,
    ) {
        if stale.is_empty() {
            return;
        }
        self.local.metrics.list_stale_keys.inc_by(stale.len() as u64);
        let coordinator = Arc::clone(&context.admitted.attached.quorum.coordinator);
        let options = context.admitted.options().clone();
        self.tasks.spawn(async move { coordinator.repair_keys(keyspace, stale, &options).await });
    }
}

/// Returns whether only the values of a page of CRDT rows can show which of its keys exist.
fn needs_crdt_values(page: &MergedPage, wall_ms: u64) -> bool {
    plant!(CountMergesWithoutValues, return false);
    // An empty row expires at its own timestamp, which can be ahead of this node's clock.
    let may_be_empty = |record: &RowData| {
        !record.is_expired(wall_ms) && record.is_expired(record.version.timestamp.wall_ms())
    };
    !page.stale.is_empty() || page.rows.iter().any(|(_, record)| may_be_empty(record))
}

/// Converts a key's stored, versioned value to a row of the list response. Returns `None` if the
/// key is deleted or expired.
fn to_listed_row(
    key: Key,
    record: RowData,
    merge: MergeStrategy,
    wall_ms: u64,
) -> Option<ListedRow> {
    if record.is_expired(wall_ms) {
        return None;
    }
    let version = record.version;
    let CrdtContent { value, kind, siblings, expires_at } = match merge.is_crdt() {
        // A row that cannot be decoded is skipped. A healthy replica never sends such a row.
        true => CrdtContent::from_row(&CrdtRow::from_record(&record).ok()?, merge, wall_ms),
        false => {
            let RowData { value, expires_at, .. } = record;
            CrdtContent { value, expires_at, ..CrdtContent::default() }
        }
    };
    Some(ListedRow {
        key,
        value: Some(value?),
        version,
        expires_at,
        siblings: Some(siblings.len() as u32).filter(|siblings| *siblings > 1),
        kind: kind.into(),
        collection: None,
        fields: None,
    })
}

/// Returns the maximum number of keys that the request lists or counts.
fn check_row_limit(request: &ListRequest, max_limit: u32) -> Result<u64, RequestError> {
    match request.limit {
        None if request.count_only => Ok(u64::MAX),
        None => Ok(DEFAULT_LIST_ROWS.into()),
        Some(limit @ 1..) if request.count_only || limit <= max_limit => Ok(limit.into()),
        Some(limit) => {
            let problem = format!("must be between 1 and {max_limit}, got {limit}");
            Err(RequestError::invalid_field("limit", problem))
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::{Incarnation, Timestamp};

    use super::*;

    #[test]
    fn row_limit_must_be_between_1_and_1000() {
        let check = |limit| {
            check_row_limit(&ListRequest { limit, ..ListRequest::default() }, MAX_LIST_ROWS)
        };
        assert_eq!(check(None), Ok(100));
        assert_eq!(check(Some(1000)), Ok(1000));
        for limit in [0, 1001] {
            let error = check(Some(limit)).expect_err("the limit is out of range").to_string();
            assert_eq!(error, format!("limit: must be between 1 and 1000, got {limit}"));
        }
    }

    #[test]
    fn deleted_and_expired_keys_are_not_listed() {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
        let value = RowData::new(version, Some(Bytes::from_static(b"v")));
        let is_listed =
            |record| to_listed_row(Key::from("k"), record, MergeStrategy::Lww, 100).is_some();
        assert!(is_listed(value.clone()));
        assert!(!is_listed(RowData::new(version, None)));
        assert!(!is_listed(value.clone().with_expiry(Some(Expiry(100)))));
        assert!(is_listed(value.with_expiry(Some(Expiry(101)))));
    }
}
