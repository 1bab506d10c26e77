//! Lists keys, one page at a time.
//!
//! A list request scans the partitions in order of their IDs. Each partition is read from a quorum
//! of its replicas. The partitions of a strong keyspace are its shards, each of which is read from
//! its Raft group.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::access::RequiredAccess;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::listing::page_builder::{PageBuilder, PageRow, PartitionRowsRequest};
use coterie_core::listing::{
    DEFAULT_LIST_ROWS, ListPosition, MAX_LIST_PAGE_BYTES, MAX_LIST_ROWS, cursor,
};
use coterie_core::message::ListRange;
use coterie_core::types::{Expiry, Key, KeyspaceId, MergeStrategy, Moment, Record, Version};
use coterie_core::version::dvv::Siblings;
use coterie_core::version::merging::CrdtContent;
use futures_util::future::join_all;

use crate::context::tasks::NodeTasks;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::service::audit::{AuditService, DataAccess};
use crate::service::cluster::ClusterService;
use crate::service::requests::{RequestService, ResolvedKeyspace, operation_cost};
use crate::telemetry;

/// A request to list the keys of a keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ListRequest {
    /// Lists only keys with this prefix. Empty for all keys.
    pub prefix: Bytes,
    /// Maximum number of rows, from 1 to 1000. Defaults to 100.
    pub limit: Option<u32>,
    /// The cursor returned with the previous page, or `None` for the first page.
    pub cursor: Option<String>,
    /// Whether to omit the values.
    pub keys_only: bool,
}

/// One page of a list response.
///
/// A page ends when it reaches the row limit or 1 MiB, or when half of the timeout has elapsed. It
/// can therefore be short or even empty although more rows follow.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyPage {
    /// The keys that have a value, ordered by partition and then by key.
    pub rows: Vec<ListedRow>,
    /// The cursor for the next page, or `None` if this is the last page.
    pub cursor: Option<String>,
}

/// One key in a list response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ListedRow {
    /// The key.
    pub key: Key,
    /// The value, or `None` if only keys were requested.
    pub value: Option<Bytes>,
    /// The version of the value.
    pub version: Version,
    /// When the value expires, if it has a TTL.
    pub expires_at: Option<Expiry>,
    /// The number of siblings (concurrently written values), if there is more than one. In that
    /// case, `value` holds the most recently written sibling.
    pub siblings: Option<u32>,
    /// Whether the value is a set, encoded as a JSON array. Strong keyspaces only.
    pub is_set: bool,
}

impl PageRow for ListedRow {
    fn key(&self) -> &Key {
        &self.key
    }

    fn cost_bytes(&self) -> usize {
        const ROW_OVERHEAD_BYTES: usize = 64;
        self.key.0.len() + self.value.as_ref().map_or(0, Bytes::len) + ROW_OVERHEAD_BYTES
    }
}

/// The result of scanning one partition: the rows that were found, and the last key that was
/// scanned. The key is `None` if the scan reached the end of the partition.
type PartitionPage = Result<(Vec<ListedRow>, Option<Key>), RequestError>;

/// The parameters shared by all partition scans of one page.
struct ListScanContext<'r> {
    attached: &'r ClusterComponents,
    target: &'r ResolvedKeyspace,
    request: &'r ListRequest,
    options: &'r RequestOptions,
    deadline: Moment,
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
    /// [`RequestError::Invalid`] for a bad `limit`, `prefix` or `cursor`. A failure to read a
    /// partition is returned only if no partition has been read yet for this page. Otherwise, the
    /// page just ends early.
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
                vec![Key::new(&request.prefix)]
            });
        let outcome = match self.requests.start_span(operation, &options) {
            None => self.list_page(&request, options, started).await,
            Some(span) => {
                Box::pin(span.instrument(self.list_page(&request, options, started))).await
            }
        };
        self.requests.record_finished_request(operation, keyspace, started, audit_event, outcome)
    }

    /// Validates a list request and scans partitions to build one page of the response.
    async fn list_page(
        &self,
        request: &ListRequest,
        mut options: RequestOptions,
        started: Moment,
    ) -> Result<KeyPage, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let limit = check_row_limit(request.limit)?;
        if !request.prefix.is_empty() {
            self.requests.check_key_size(&request.prefix)?;
        }
        // `resolve_keyspace` deducts the time that it waits from `options.timeout`. Restore the
        // original timeout afterward: the deadline below is measured from `started`, so the wait
        // would otherwise be deducted twice.
        let original_timeout = options.timeout;
        let (target, _epoch) = self.requests.resolve_keyspace(attached, &mut options).await?;
        options.timeout = original_timeout;
        let name = options.keyspace_name();
        let mode = target.mode();
        if let Some(feature) = options.guarantee.find_unsupported_option(mode) {
            return Err(RequestError::feature_not_available(
                feature,
                name,
                target.keyspace_id().merge_strategy(),
            ));
        }
        let keyspace = target.keyspace_id();
        let required =
            RequiredAccess::Keys { keyspace, prefix: &request.prefix, reads: true, writes: false };
        self.access.authorize(options.caller.as_deref(), required)?;
        let _permit = attached.lists.acquire_list_permit()?;
        let partitions = target.partitioning(attached).partition_count();
        let start = match &request.cursor {
            None => ListPosition::start_of_listing(),
            Some(cursor) => cursor::decode_cursor(cursor, keyspace, &request.prefix, partitions)
                .map_err(|error| RequestError::invalid_field("cursor", error))?,
        };
        let prefix = Key::new(&request.prefix);
        self.requests.charge_request_to_rate_limits(
            keyspace,
            operation_cost(&prefix, 0),
            &options,
        )?;
        let timeout = attached.coordinator.request_timeout(options.timeout);
        let context = ListScanContext {
            attached,
            target: &target,
            request,
            options: &options,
            deadline: started + timeout,
        };
        let walk = PageBuilder::new(start, partitions, limit, MAX_LIST_PAGE_BYTES);
        let (rows, next) = self.scan_partitions(walk, &context, started + timeout / 2).await?;
        self.requests.charge_read_bytes(keyspace, rows.iter().map(PageRow::cost_bytes).sum());
        let cursor = next.map(|next| cursor::encode_cursor(keyspace, &request.prefix, &next));
        Ok(KeyPage { rows, cursor })
    }

    /// Scans partitions until the page is full. Returns the rows and the position at which the next
    /// page starts.
    ///
    /// Once at least one partition has been read, the page ends early, without an error, if
    /// `soft_deadline` passes or a partition cannot be read.
    async fn scan_partitions(
        &self,
        mut walk: PageBuilder<ListedRow>,
        context: &ListScanContext<'_>,
        soft_deadline: Moment,
    ) -> Result<(Vec<ListedRow>, Option<ListPosition>), RequestError> {
        let mut made_progress = false;
        loop {
            let scans = walk.next_requests();
            if scans.is_empty() || (made_progress && self.local.env.now() >= soft_deadline) {
                return Ok(walk.finish());
            }
            // Scan several partitions concurrently, but add their rows to the page in partition
            // order. If a partition still has rows left, discard the results of the partitions
            // after it, so that the page has no gaps.
            let pages = scans.into_iter().map(|scans| self.scan_partition_page(context, scans));
            let mut is_exhausted = true;
            for page in join_all(pages).await {
                let (rows, last_key) = match page {
                    Ok(page) => page,
                    Err(_) if made_progress => return Ok(walk.finish()),
                    Err(error) => return Err(error),
                };
                made_progress = true;
                is_exhausted = walk.add_rows(rows, last_key);
                if !is_exhausted {
                    break;
                }
            }
            if is_exhausted {
                walk.double_concurrency();
            }
        }
    }

    async fn scan_partition_page(
        &self,
        context: &ListScanContext<'_>,
        scan: PartitionRowsRequest,
    ) -> PartitionPage {
        let PartitionRowsRequest {
            position: ListPosition { partition, after },
            max_rows,
            max_bytes,
        } = scan;
        let prefix = context.request.prefix.clone();
        let keys_only = context.request.keys_only;
        let merge = context.target.keyspace_id().merge_strategy();
        // In a CRDT keyspace, whether a key still exists is known only after merging the values
        // from its replicas. Values are therefore fetched even for a keys-only request.
        let range_keys_only = keys_only && !merge.is_crdt();
        let range = ListRange { prefix, after, max_rows, max_bytes, keys_only: range_keys_only };
        let (rows, last_key, sets, wall_ms) = match context.target {
            ResolvedKeyspace::Quorum(keyspace) => {
                let lists = &context.attached.lists;
                let merged = context
                    .attached
                    .coordinator
                    .list(lists, *keyspace, partition, range, context.options, context.deadline)
                    .await?;
                self.repair_stale_keys(context, *keyspace, merged.stale);
                (merged.rows, merged.complete_up_to, Vec::new(), self.local.clock.expiry_check_ms())
            }
            ResolvedKeyspace::Strong(keyspace) => {
                let strong = self.requests.strong_coordinator(context.attached, keyspace);
                let page = strong.list(partition, range, context.options, context.deadline);
                let (page, sets) = page.await?;
                // The Raft group has already omitted expired values. Use 0 as the current time, so
                // that `to_listed_row` treats no row as expired.
                (page.rows, page.reached, sets, 0)
            }
        };
        let row = |(key, record)| {
            let row = to_listed_row(key, record, merge, keys_only, wall_ms)?;
            Some(ListedRow { is_set: sets.binary_search(&row.key).is_ok(), ..row })
        };
        Ok((rows.into_iter().filter_map(row).collect(), last_key))
    }

    /// Starts a background read repair for the keys on which replicas disagreed.
    fn repair_stale_keys(
        &self,
        context: &ListScanContext<'_>,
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
    keys_only: bool,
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
    let value = value.map(|value| (!keys_only).then_some(value))?;
    let siblings = Some(siblings.len() as u32).filter(|siblings| *siblings > 1);
    Some(ListedRow { key, value, version, expires_at, siblings, is_set: false })
}

fn check_row_limit(limit: Option<u32>) -> Result<u32, RequestError> {
    match limit {
        None => Ok(DEFAULT_LIST_ROWS),
        Some(limit) if (1..=MAX_LIST_ROWS).contains(&limit) => Ok(limit),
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
        assert_eq!(check_row_limit(None), Ok(100));
        assert_eq!(check_row_limit(Some(1000)), Ok(1000));
        for limit in [0, 1001] {
            let error =
                check_row_limit(Some(limit)).expect_err("the limit is out of range").to_string();
            assert_eq!(error, format!("limit: must be between 1 and 1000, got {limit}"));
        }
    }

    #[test]
    fn deleted_and_expired_keys_are_not_listed() {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
        let value = Record::new(version, Some(Bytes::from_static(b"v")));
        let convert = |record: Record, keys_only| {
            to_listed_row(Key::from("k"), record, MergeStrategy::Lww, keys_only, 100)
        };
        let has_value =
            |record, keys_only| convert(record, keys_only).map(|row| row.value.is_some());
        assert_eq!(has_value(value.clone(), false), Some(true));
        assert_eq!(has_value(value.clone(), true), Some(false));
        assert_eq!(has_value(Record::new(version, None), false), None);
        assert_eq!(has_value(value.clone().with_expiry(Some(Expiry(100))), true), None);
        assert_eq!(has_value(value.with_expiry(Some(Expiry(101))), true), Some(false));
    }
}
