//! Lists or counts the keys of a range, one page at a time.
//!
//! In a quorum keyspace, the partitions of the range are read together from a quorum of their
//! replicas. In a strong keyspace, each shard of the range is read from its Raft group, and the
//! shards' rows are merged here.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::cluster::access::RequiredAccess;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::listing::cursor::CursorScope;
use coterie_core::listing::page_builder::PageBuilder;
use coterie_core::listing::{
    DEFAULT_LIST_ROWS, Direction, KeyRange, ListRange, MAX_LIST_PAGE_BYTES, MAX_LIST_ROWS, Page,
};
use coterie_core::shard::collection::summary::{CollectionSummary, ReportedValue};
use coterie_core::shard::stored::ValueKind;
use coterie_core::types::{
    Epoch, Expiry, Key, KeyspaceId, MergeStrategy, Moment, PartitionId, Record, Version,
};
use coterie_core::version::dvv::Siblings;
use coterie_core::version::merging::CrdtContent;
use futures_util::future::join_all;
use tokio::sync::SemaphorePermit;

use crate::context::tasks::NodeTasks;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::service::audit::{AuditService, DataAccess};
use crate::service::cluster::ClusterService;
use crate::service::requests::{RequestService, ResolvedKeyspace, operation_cost};
use crate::telemetry;

/// The maximum number of shards that one listing reads concurrently.
const MAX_CONCURRENT_SHARDS: usize = 32;

/// The keys that a client selects: those that satisfy all three bounds. An empty bound is absent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyBounds {
    /// The prefix of the keys.
    pub prefix: Bytes,
    /// The lowest key, inclusive.
    pub start: Bytes,
    /// The key at which the range ends, exclusive.
    pub end: Bytes,
}

impl KeyBounds {
    /// Returns the bounds that select the keys with a prefix.
    pub fn with_prefix(prefix: Bytes) -> KeyBounds {
        KeyBounds { prefix, ..KeyBounds::default() }
    }

    pub(super) fn to_range(&self) -> KeyRange {
        let end = (!self.end.is_empty()).then(|| Key::new(&self.end));
        let between = KeyRange { start: Key::new(&self.start), end };
        KeyRange::with_prefix(&self.prefix).intersection(&between)
    }

    /// Returns the prefix on which the caller needs permissions.
    pub(super) fn common_prefix(&self) -> Key {
        let keys = self.to_range();
        Key::new(if keys.is_empty() { &self.prefix } else { keys.common_prefix() })
    }

    /// Rejects bounds that are larger than a key, or in the wrong order.
    fn check(&self, requests: &RequestService) -> Result<(), RequestError> {
        let KeyBounds { prefix, start, end } = self;
        let mut bounds = [prefix, start, end].into_iter().filter(|bound| !bound.is_empty());
        bounds.try_for_each(|bound| requests.check_key_size(bound))?;
        if !end.is_empty() && start > end {
            let problem = format!(
                "\"{}\" is above end \"{}\"; start is the lower bound, even in reverse",
                start.escape_ascii(),
                end.escape_ascii()
            );
            return Err(RequestError::invalid_field("start", problem));
        }
        Ok(())
    }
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
    /// The value, or `None` if only keys were requested or the key holds a collection.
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
}

impl ListedRow {
    /// Returns the size of the row in a response, without its key.
    fn size_bytes(&self) -> usize {
        const ROW_OVERHEAD_BYTES: usize = 64;
        self.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES
    }
}

/// An authorized request for a range of keys.
pub(super) struct RangeContext<'r> {
    pub(super) attached: &'r ClusterComponents,
    pub(super) target: ResolvedKeyspace,
    pub(super) options: RequestOptions,
    /// The partitions or shards that can hold keys of the range.
    pub(super) partitions: Vec<PartitionId>,
    /// The time after which the request starts no further reads or writes, and returns a cursor.
    pub(super) soft_deadline: Moment,
    pub(super) deadline: Moment,
    /// Pins the ring epoch until the request completes.
    _epoch: Arc<Epoch>,
    _permit: SemaphorePermit<'r>,
}

/// Lists the keys of a keyspace.
pub struct ListingService {
    local: Arc<LocalNode>,
    tasks: Arc<NodeTasks>,
    cluster: Arc<ClusterService>,
    access: Arc<AccessService>,
    audit: Arc<AuditService>,
    requests: Arc<RequestService>,
}

impl ListingService {
    pub(super) fn new(
        shared: &SharedComponents,
        access: &Arc<AccessService>,
        audit: &Arc<AuditService>,
        requests: &Arc<RequestService>,
    ) -> Self {
        ListingService {
            local: Arc::clone(&shared.local),
            tasks: Arc::clone(&shared.tasks),
            cluster: Arc::clone(&shared.cluster),
            access: Arc::clone(access),
            audit: Arc::clone(audit),
            requests: Arc::clone(requests),
        }
    }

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
        let started = self.local.env.now();
        let operation = telemetry::OperationKind::List;
        let keyspace = options.keyspace.clone();
        let audit_event =
            self.audit.start_audit_event(operation, DataAccess::READ, &options, || {
                vec![request.bounds.common_prefix()]
            });
        let outcome = match self.requests.start_span(operation, &options) {
            None => self.list_page(&request, options, started).await,
            Some(span) => {
                Box::pin(span.instrument(self.list_page(&request, options, started))).await
            }
        };
        self.requests.record_finished_request(operation, keyspace, started, audit_event, outcome)
    }

    /// Validates a list request and builds one page of the response.
    async fn list_page(
        &self,
        request: &ListRequest,
        options: RequestOptions,
        started: Moment,
    ) -> Result<KeyPage, RequestError> {
        let limit = check_row_limit(request)?;
        let context =
            self.admit_request(&request.bounds, DataAccess::READ, options, started).await?;
        let keyspace = context.target.keyspace_id();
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
                max_rows: (limit - response.count).min(MAX_LIST_ROWS.into()) as u32,
                max_bytes: MAX_LIST_PAGE_BYTES,
                keys_only: request.keys_only || request.count_only,
            };
            let page = match self.read_page(&context, range).await {
                Ok(page) => page,
                Err(_) if response.cursor.is_some() => return Ok(response),
                Err(error) => return Err(error),
            };
            let bytes = page.rows.iter().map(|(key, row)| key.0.len() + row.size_bytes());
            self.requests.charge_read_bytes(keyspace, bytes.sum());
            response.count += page.rows.len() as u64;
            if !request.count_only {
                response.rows = page.rows.into_iter().map(|(_, row)| row).collect();
            }
            let Some(reached) = page.reached else {
                return Ok(KeyPage { cursor: None, ..response });
            };
            unread = unread.after(&reached, direction);
            response.cursor = Some(scope.encode(&unread));
            let is_late = self.local.env.now() >= context.soft_deadline;
            if !request.count_only || response.count == limit || is_late {
                return Ok(response);
            }
        }
    }

    /// Validates and authorizes a request for a range, and applies admission control to it.
    pub(super) async fn admit_request(
        &self,
        bounds: &KeyBounds,
        access: DataAccess,
        mut options: RequestOptions,
        started: Moment,
    ) -> Result<RangeContext<'_>, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        bounds.check(&self.requests)?;
        // `resolve_keyspace` deducts the time that it waits from `options.timeout`. Restore the
        // original timeout afterward: the deadline below is measured from `started`, so the wait
        // would otherwise be deducted twice.
        let original_timeout = options.timeout;
        let (target, epoch) = self.requests.resolve_keyspace(attached, &mut options).await?;
        options.timeout = original_timeout;
        let keyspace = target.keyspace_id();
        if let Some(feature) = options.guarantee.find_unsupported_option(target.mode()) {
            let name = options.keyspace_name();
            let merge = keyspace.merge_strategy();
            return Err(RequestError::feature_not_available(feature, name, merge));
        }
        let prefix = bounds.common_prefix();
        let DataAccess { reads, writes } = access;
        let required = RequiredAccess::Keys { keyspace, prefix: prefix.as_bytes(), reads, writes };
        self.access.authorize(options.caller.as_deref(), required)?;
        let permit = attached.lists.acquire_list_permit()?;
        let cost = operation_cost(&prefix, 0);
        self.requests.charge_request_to_rate_limits(keyspace, cost, &options)?;
        let timeout = attached.coordinator.request_timeout(options.timeout);
        Ok(RangeContext {
            attached,
            partitions: target.partitioning(attached).partitions_for_range(&bounds.to_range()),
            target,
            options,
            soft_deadline: started + timeout / 2,
            deadline: started + timeout,
            _epoch: epoch,
            _permit: permit,
        })
    }

    /// Returns the first page of the keys in `range` that have a value.
    ///
    /// Once every partition has been read, the page ends early, without an error, if the soft
    /// deadline passes or a further read fails.
    pub(super) async fn read_page(
        &self,
        context: &RangeContext<'_>,
        range: ListRange,
    ) -> Result<Page<ListedRow>, RequestError> {
        let sources: Vec<&[PartitionId]> = match context.target {
            ResolvedKeyspace::Quorum(_) => vec![&context.partitions],
            ResolvedKeyspace::Strong(_) => context.partitions.chunks(1).collect(),
        };
        let mut builder = PageBuilder::new(range, sources.len(), ListedRow::size_bytes);
        let mut pending: VecDeque<usize> = (0..sources.len()).collect();
        loop {
            let mut reads = Vec::new();
            while reads.len() < MAX_CONCURRENT_SHARDS
                && let Some(source) = pending.pop_front()
            {
                let Some(read) = builder.next_read(source) else { continue };
                let partitions = sources[source];
                reads.push(
                    async move { (source, self.read_source(context, partitions, read).await) },
                );
            }
            let is_late = self.local.env.now() >= context.soft_deadline;
            if reads.is_empty() || (is_late && builder.can_finish()) {
                return Ok(builder.finish());
            }
            let mut failure = None;
            for (source, page) in join_all(reads).await {
                match page {
                    Ok(page) => builder.add_page(source, page),
                    Err(error) => failure = failure.or(Some(error)),
                }
                pending.push_back(source);
            }
            if let Some(error) = failure {
                return if builder.can_finish() { Ok(builder.finish()) } else { Err(error) };
            }
        }
    }

    /// Reads one page from a set of partitions of a quorum keyspace, or from one shard. The page
    /// has only the keys that have a value.
    async fn read_source(
        &self,
        context: &RangeContext<'_>,
        partitions: &[PartitionId],
        mut range: ListRange,
    ) -> Result<Page<ListedRow>, RequestError> {
        let RangeContext { attached, ref options, deadline, .. } = *context;
        let keys_only = range.keys_only;
        let merge = context.target.keyspace_id().merge_strategy();
        // In a CRDT keyspace, whether a key still exists is known only after merging the values
        // from its replicas. Values are therefore fetched even for a keys-only request.
        range.keys_only &= !merge.is_crdt();
        let (rows, reached, kinds, wall_ms) = match &context.target {
            ResolvedKeyspace::Quorum(keyspace) => {
                let lists = &attached.lists;
                let merged = attached
                    .coordinator
                    .list(lists, *keyspace, partitions, range, options, deadline)
                    .await?;
                self.repair_stale_keys(context, *keyspace, merged.stale);
                let wall_ms = self.local.clock.expiry_check_ms();
                (merged.rows, merged.complete_up_to, BTreeMap::new(), wall_ms)
            }
            ResolvedKeyspace::Strong(keyspace) => {
                let strong = self.requests.strong_coordinator(attached, keyspace);
                let (page, kinds) = strong.list(partitions[0], range, options, deadline).await?;
                // The Raft group has already omitted expired values. Use 0 as the current time, so
                // that `to_listed_row` treats no row as expired.
                (page.rows, page.reached, kinds, 0)
            }
        };
        let row = |(key, record): (Key, Record)| {
            let row = to_listed_row(key.clone(), record, merge, wall_ms)?;
            let kind = kinds.get(&row.key).copied().unwrap_or(row.kind);
            let ReportedValue { bytes, collection } = ReportedValue::new(kind, row.value);
            let value = bytes.filter(|_| !keys_only);
            Some((key, ListedRow { kind, value, collection, ..row }))
        };
        Ok(Page { rows: rows.into_iter().filter_map(row).collect(), reached })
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
        let coordinator = Arc::clone(&context.attached.coordinator);
        let options = context.options.clone();
        self.tasks.spawn(async move { coordinator.repair_keys(keyspace, stale, &options).await });
    }
}

/// Converts a key's stored, versioned value to a row of the list response. Returns `None` if the
/// key is deleted or expired.
fn to_listed_row(
    key: Key,
    record: Record,
    merge: MergeStrategy,
    wall_ms: u64,
) -> Option<ListedRow> {
    if record.is_expired(wall_ms) {
        return None;
    }
    // In a CRDT keyspace, skip a stored value that cannot be decoded as a set of siblings. This is
    // only a safeguard, because a healthy replica never sends such a value.
    let merged = merge.is_crdt().then(|| Siblings::from_record(&record)).transpose().ok()?;
    let Record { version, value, expires_at } = record;
    let CrdtContent { value, siblings } = match merged {
        None => CrdtContent { value, ..CrdtContent::default() },
        Some(row) => CrdtContent::from_row(&row, merge),
    };
    let value = Some(value?);
    let siblings = Some(siblings.len() as u32).filter(|siblings| *siblings > 1);
    let kind = ValueKind::for_merge_strategy(merge);
    Some(ListedRow { key, value, version, expires_at, siblings, kind, collection: None })
}

/// Returns the maximum number of keys that the request lists or counts.
fn check_row_limit(request: &ListRequest) -> Result<u64, RequestError> {
    match request.limit {
        None if request.count_only => Ok(u64::MAX),
        None => Ok(DEFAULT_LIST_ROWS.into()),
        Some(limit @ 1..) if request.count_only || limit <= MAX_LIST_ROWS => Ok(limit.into()),
        Some(limit) => {
            let problem = format!("must be between 1 and {MAX_LIST_ROWS}, got {limit}");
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
        let check = |limit| check_row_limit(&ListRequest { limit, ..ListRequest::default() });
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
        let value = Record::new(version, Some(Bytes::from_static(b"v")));
        let is_listed =
            |record| to_listed_row(Key::from("k"), record, MergeStrategy::Lww, 100).is_some();
        assert!(is_listed(value.clone()));
        assert!(!is_listed(Record::new(version, None)));
        assert!(!is_listed(value.clone().with_expiry(Some(Expiry(100)))));
        assert!(is_listed(value.with_expiry(Some(Expiry(101)))));
    }
}
