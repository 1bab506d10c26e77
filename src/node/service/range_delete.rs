//! Deletes the keys of a range, one batch per request.
//!
//! A range in one shard of a strong keyspace is deleted by a single Raft command, which selects its
//! batch atomically. For any other range, the request lists one page of keys and deletes them, with
//! as few writes as their placement allows. The client then continues from the returned cursor, so
//! the node keeps no state between requests.
//!
//! The audit log records the start and end of the range for each request. A dry run is authorized
//! and audited as a listing, and does not check whether an `atomic` delete would fit in one batch.
//!
//! `FLUSHDB` starts each shard with a large batch, which usually empties it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::kv::chunk::CHUNK_VERSION;
use coterie_core::kv::digest::RequestDigest;
use coterie_core::kv::idempotency::IdempotencyKey;
use coterie_core::kv::{Operation, Outcome, Request, RequestError, RequestOptions};
use coterie_core::listing::cursor::CursorScope;
use coterie_core::listing::{
    Direction, KeyRange, ListRange, MAX_KEY_PAGE_ROWS, MAX_LIST_PAGE_BYTES, Page,
};
use coterie_core::shard::range_delete::{BatchSize, MAX_BATCH_BYTES, MAX_BATCH_KEYS};
use coterie_core::types::{Key, KeyspaceId, PartitionId, Version};
use futures_util::future::join_all;

use crate::overview::events::{EventLog, Severity, new_event};
use crate::replica::LocalNode;
use crate::service::audit::DataAccess;
use crate::service::listing::{KeyBounds, ListedRow, ListingService, RangeContext};
use crate::service::requests::idempotency::{KEY_FEATURE, claim_key, to_key_error};
use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace, Scope};
use crate::telemetry::OperationKind;

/// The maximum number of writes that one request has in flight.
const MAX_CONCURRENT_DELETES: usize = 64;

/// The maximum number of keys that one request deletes at a time, however large its page is.
const MAX_ROUND_KEYS: usize = MAX_BATCH_KEYS;

/// A range delete also needs permission to read, because its count and its cursor reveal keys.
const ACCESS: DataAccess = DataAccess { reads: true, writes: true };

/// A request to delete the next batch of keys in a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRangeRequest {
    /// The keys to delete.
    pub bounds: KeyBounds,
    /// Whether the range may be open-ended: without a prefix, and without a start or an end.
    pub all: bool,
    /// Whether to count the keys instead of deleting them.
    pub dry_run: bool,
    /// Whether to fail unless one Raft command can delete the whole range.
    pub atomic: bool,
    /// The cursor returned by the previous request, or `None` for the first request.
    pub cursor: Option<String>,
}

/// The result of deleting one batch of a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeletedBatch {
    /// The number of keys that were deleted.
    pub deleted: u64,
    /// The cursor for the next request, or `None` if the whole range has been deleted.
    pub cursor: Option<String>,
}

/// How much of its range a request deletes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BatchExtent {
    /// Up to [`MAX_BATCH_KEYS`] keys.
    Ordinary,
    /// Up to [`MAX_KEY_PAGE_ROWS`] keys of a quorum keyspace. A page seeks in every partition, so a
    /// larger one costs less for each key. It is deleted in rounds of an ordinary batch each.
    ///
    /// The page has the ordinary size if each key needs its own write, because the request could
    /// then run out of time and drop most of it. It also does under write pacing or a rate limit,
    /// which a large page would overdraw.
    LargePage,
    /// A batch of one shard.
    Shard(ShardBatch),
}

impl BatchExtent {
    fn max_listed_keys(self, admitted: &Admitted<'_>) -> u32 {
        let state = &admitted.attached.topology.load().state;
        let is_large = self == BatchExtent::LargePage
            && keyspace_with_shared_writes(admitted)
                .and_then(|id| state.keyspace(id))
                .is_some_and(|keyspace| !keyspace.limits.has_rate_limit())
            && !admitted.attached.write_pacer.is_active();
        if is_large { MAX_KEY_PAGE_ROWS } else { MAX_BATCH_KEYS as u32 }
    }
}

/// Restricts a request to one shard, whose keys then need not be listed first.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardBatch {
    /// The strong keyspace that has the shard.
    pub keyspace: KeyspaceId,
    /// The shard.
    pub shard: PartitionId,
    /// The size of the batch. The caller must check [`BatchSize::LARGE_VERSION`].
    pub size: BatchSize,
}

/// How far a delete has got.
#[derive(Default)]
struct DeleteProgress {
    deleted: u64,
    /// The lowest key that may remain to be deleted, or `None` if no key remains.
    resume_at: Option<Key>,
}

impl DeleteProgress {
    /// Creates the progress of a delete that has covered all keys up to `reached`. `None` is the end
    /// of the range.
    fn through(reached: Option<&Key>, deleted: u64) -> DeleteProgress {
        DeleteProgress { deleted, resume_at: reached.map(|key| KeyRange::above(Some(key)).start) }
    }

    /// Adds the progress of a concurrent delete of other keys.
    fn merge(&mut self, other: DeleteProgress) {
        self.deleted += other.deleted;
        self.resume_at = self.resume_at.take().into_iter().chain(other.resume_at).min();
    }

    /// Records that `key` has not been deleted.
    fn skip(&mut self, key: &Key) {
        self.merge(DeleteProgress { deleted: 0, resume_at: Some(key.clone()) });
    }
}

/// Deletes ranges of keys.
pub struct RangeDeleteService {
    pub(super) local: Arc<LocalNode>,
    pub(super) events: Arc<EventLog>,
    pub(super) requests: Arc<RequestService>,
    pub(super) listing: Arc<ListingService>,
}

impl RangeDeleteService {
    /// Deletes the next batch of keys in a range.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for bad bounds or a bad cursor, and if an atomic delete exceeds one
    /// shard or one batch. [`RequestError::NotAvailable`] for an atomic delete in a quorum keyspace.
    /// After any other error, the outcome indicates whether keys may have been deleted.
    pub async fn delete_range(
        &self,
        request: DeleteRangeRequest,
        options: RequestOptions,
    ) -> Result<DeletedBatch, RequestError> {
        self.delete_range_in(BatchExtent::Ordinary, request, options).await
    }

    /// Like [`Self::delete_range`], with a batch of the given `extent`.
    ///
    /// # Errors
    /// Also [`RequestError::KeyspaceRestoring`] if another keyspace has replaced that of a shard.
    pub async fn delete_range_in(
        &self,
        extent: BatchExtent,
        request: DeleteRangeRequest,
        options: RequestOptions,
    ) -> Result<DeletedBatch, RequestError> {
        // A dry run must not appear as a delete in the audit log.
        let (operation, access) = match request.dry_run {
            true => (OperationKind::List, DataAccess::READ),
            false => (OperationKind::DeleteRange, ACCESS),
        };
        let scope = Scope::Range { bounds: &request.bounds, access };
        let described = DataRequest { operation, options: &options, scope };
        let delete = |admitted| Box::pin(self.delete_batch(admitted, &request, extent));
        let result = self.requests.serve(&described, delete).await;
        let may_have_deleted = match &result {
            Ok(batch) => batch.deleted > 0,
            Err(error) => error.outcome() == Outcome::Unknown,
        };
        if may_have_deleted && !request.dry_run {
            self.record_event(options.keyspace_name());
        }
        result
    }

    /// Adds a range delete to the event history. The event omits the bounds, because observers may
    /// lack the permission to read keys.
    pub fn record_event(&self, keyspace: &str) {
        let text = format!("a range delete ran in keyspace {keyspace}");
        let event = new_event(Severity::Info, "range_delete", "", text);
        self.events.record_latest(self.local.clock.corrected_wall_ms(), event);
    }

    async fn delete_batch(
        &self,
        admitted: Admitted<'_>,
        request: &DeleteRangeRequest,
        extent: BatchExtent,
    ) -> Result<DeletedBatch, RequestError> {
        let mut context = RangeContext::new(admitted, &request.bounds)?;
        let KeyBounds { prefix, start, end } = &request.bounds;
        if prefix.is_empty() && (start.is_empty() || end.is_empty()) && !request.all {
            let problem = "the range is open-ended; set a prefix or both start and end, or set all \
                           to delete up to the first or last key of the keyspace";
            return Err(RequestError::invalid_field("all", problem));
        }
        let keyspace = context.admitted.keyspace.keyspace_id();
        let mut size = BatchSize::Ordinary;
        if let BatchExtent::Shard(batch) = extent {
            if batch.keyspace != keyspace {
                let name = context.admitted.options().keyspace_name().to_owned();
                return Err(RequestError::KeyspaceRestoring { name });
            }
            context.partitions = vec![batch.shard];
            size = batch.size;
        }
        let keys = request.bounds.to_range();
        let scope = CursorScope { keyspace, keys: &keys, direction: Direction::Forward };
        let remaining = scope.decode(request.cursor.as_deref());
        let remaining = remaining.map_err(|error| RequestError::invalid_field("cursor", error))?;
        if request.atomic {
            context.admitted.require_strong("an atomic range delete")?;
        }
        let is_one_shard = context.partitions.len() == 1;
        if request.atomic && !is_one_shard {
            let problem = "the range must be in one shard; use a prefix with a complete hash tag, \
                           as in \"cart:{42}:\", or omit atomic";
            return Err(RequestError::invalid_field("atomic", problem));
        }
        let idempotency_key = context.admitted.options().idempotency_key;
        let DeleteProgress { deleted, resume_at } =
            match (idempotency_key, &context.admitted.keyspace) {
                _ if request.dry_run => {
                    let page = self.list_batch(&context, &remaining, extent).await?;
                    DeleteProgress::through(page.reached.as_ref(), page.rows.len() as u64)
                }
                (Some(key), _) => delete_once(&context, remaining, request.atomic, key).await?,
                (None, ResolvedKeyspace::Strong(strong)) if is_one_shard => {
                    self.delete_in_one_shard(&context, strong, remaining, request.atomic, size)
                        .await?
                }
                (None, _) => self.delete_listed_keys(&context, remaining, extent).await?,
            };
        if request.atomic && !request.dry_run && resume_at.is_some() {
            let problem = format!(
                "the range has more than {MAX_BATCH_KEYS} keys or {} MiB, so nothing was deleted; \
                 narrow the range, or omit atomic to delete it in batches",
                MAX_BATCH_BYTES >> 20
            );
            return Err(RequestError::invalid_field("atomic", problem));
        }
        // Like any other atomic Redis command, a large batch counts as one operation.
        if !request.dry_run && size == BatchSize::Ordinary {
            // Admission has already charged one operation.
            context.admitted.charge(deleted.saturating_sub(1), 0);
        }
        let cursor = resume_at.map(|start| scope.encode(&KeyRange { start, end: None }));
        Ok(DeletedBatch { deleted, cursor })
    }

    async fn delete_in_one_shard(
        &self,
        context: &RangeContext<'_>,
        keyspace: &Keyspace,
        keys: KeyRange,
        atomic: bool,
        size: BatchSize,
    ) -> Result<DeleteProgress, RequestError> {
        #[cfg(any(test, feature = "testing"))]
        coterie_core::plant!(RangeDeleteEndsAtListedKey, let keys =
            planted::end_at_listed_key(self, context, &keys).await?);
        let strong = context.admitted.strong_coordinator(keyspace);
        let shard = context.partitions[0];
        let (deleted, reached) =
            strong.delete_range(shard, keys, atomic, size, None, context.admitted.deadline).await?;
        Ok(DeleteProgress::through(reached.as_ref(), deleted.into()))
    }

    async fn list_batch(
        &self,
        context: &RangeContext<'_>,
        keys: &KeyRange,
        extent: BatchExtent,
    ) -> Result<Page<ListedRow>, RequestError> {
        let range = ListRange {
            keys: keys.clone(),
            direction: Direction::Forward,
            max_rows: extent.max_listed_keys(&context.admitted),
            max_bytes: MAX_LIST_PAGE_BYTES,
            keys_only: true,
        };
        let page = self.listing.read_page(context, range).await;
        page.map_err(RequestError::marked_as_having_no_effect)
    }

    /// Lists the first page of `keys`, and deletes it in rounds of up to [`MAX_ROUND_KEYS`] keys.
    ///
    /// Stops early at the soft deadline, once writes are paced, or if a delete fails. The error is
    /// returned unless that would falsely report that the request had no effect.
    async fn delete_listed_keys(
        &self,
        context: &RangeContext<'_>,
        keys: KeyRange,
        extent: BatchExtent,
    ) -> Result<DeleteProgress, RequestError> {
        let Page { rows, reached } = self.list_batch(context, &keys, extent).await?;
        let listed = match &reached {
            Some(reached) => keys.through(reached, Direction::Forward),
            None => keys,
        };
        let mut progress = DeleteProgress::through(reached.as_ref(), 0);
        let mut failure = None;
        let pacer = &context.admitted.attached.write_pacer;
        for (index, round) in rows.chunks(MAX_ROUND_KEYS).enumerate() {
            if failure.is_some() || (index > 0 && (context.is_late() || pacer.is_active())) {
                progress.skip(&round[0].0);
                break;
            }
            failure = delete_round(context, round, &listed, &mut progress).await?;
        }
        match failure {
            Some(error) if progress.deleted == 0 => Err(error),
            _ => Ok(progress),
        }
    }
}

/// Deletes some `rows` of a page that covers the range `listed`, and adds them to `progress`.
/// Returns the error of a write that had no effect, if any.
///
/// # Errors
/// Fails only if the outcome of a delete is unknown.
async fn delete_round(
    context: &RangeContext<'_>,
    rows: &[(Key, ListedRow)],
    listed: &KeyRange,
    progress: &mut DeleteProgress,
) -> Result<Option<RequestError>, RequestError> {
    let keys = Vec::from_iter(rows.iter().map(|(key, row)| (key.clone(), row.version)));
    let remaining = delete_in_chunks(context, keys).await?;
    progress.deleted += (rows.len() - remaining.len()) as u64;
    let mut failure = None;
    let writes = group_into_writes(&context.admitted, remaining);
    for (index, chunk) in writes.chunks(MAX_CONCURRENT_DELETES).enumerate() {
        if failure.is_some() || (index > 0 && context.is_late()) {
            progress.skip(chunk[0].first_key());
            break;
        }
        let deletes = chunk.iter().map(|write| write.execute(&context.admitted, listed));
        for (write, result) in chunk.iter().zip(join_all(deletes).await) {
            match result {
                Ok(done) => progress.merge(done),
                Err(error) if error.outcome() == Outcome::Unknown => return Err(error),
                Err(error) => {
                    progress.skip(write.first_key());
                    failure = Some(error);
                }
            }
        }
    }
    Ok(failure)
}

/// Returns the keyspace if it is last-write-wins, and its replicas accept any keys in one write.
fn keyspace_with_shared_writes(admitted: &Admitted<'_>) -> Option<KeyspaceId> {
    let ResolvedKeyspace::Quorum(keyspace) = admitted.keyspace else { return None };
    let is_shared = !keyspace.merge_strategy().is_crdt()
        && admitted.attached.topology.load().state.version() >= CHUNK_VERSION;
    is_shared.then_some(keyspace)
}

/// Deletes the keys that have the same owners with one write, where that is possible, and returns
/// the other keys in ascending order. A page has only a few keys of each partition, but many with
/// equal owners.
///
/// # Errors
/// Fails only if the outcome of a delete is unknown.
async fn delete_in_chunks(
    context: &RangeContext<'_>,
    keys: Vec<(Key, Version)>,
) -> Result<Vec<(Key, Version)>, RequestError> {
    let admitted = &context.admitted;
    let keyspace = keyspace_with_shared_writes(admitted).filter(|_| context.partitions.len() > 1);
    let Some(keyspace) = keyspace else { return Ok(keys) };
    let topology = admitted.attached.topology.load();
    let Some(placement) = topology.placement(keyspace) else { return Ok(keys) };
    let mut remaining = Vec::new();
    let mut by_owners: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (key, version) in keys {
        match placement.settled_owners(&key) {
            Some(owners) => by_owners.entry(owners).or_default().push((key, version)),
            None => remaining.push((key, version)),
        }
    }
    let coordinator = &admitted.attached.quorum.coordinator;
    let timeout = admitted.deadline.since(admitted.now());
    let mut deletes = Vec::new();
    for chunk in by_owners.values() {
        deletes.push(coordinator.delete_listed_chunk(keyspace, chunk, admitted.options(), timeout));
    }
    let results = join_all(deletes).await;
    for (chunk, is_deleted) in by_owners.into_values().zip(results) {
        if !is_deleted? {
            remaining.extend(chunk);
        }
    }
    remaining.sort_unstable_by(|(a, _), (b, _)| a.cmp(b));
    Ok(remaining)
}

/// Listed keys that one write deletes.
struct DeleteWrite {
    /// The partition or shard of the keys.
    partition: PartitionId,
    /// The keys in ascending order, with their listed versions. There is at least one.
    keys: Vec<(Key, Version)>,
}

/// Divides sorted keys into writes, in the order of their first keys. A write covers a partition or
/// shard. It has a single key in a CRDT keyspace, where it must read what it deletes, and while
/// replicas may not accept several.
fn group_into_writes(admitted: &Admitted<'_>, keys: Vec<(Key, Version)>) -> Vec<DeleteWrite> {
    let is_single = matches!(admitted.keyspace, ResolvedKeyspace::Quorum(_))
        && keyspace_with_shared_writes(admitted).is_none();
    let partitioning = admitted.keyspace.partitioning(admitted.attached);
    let mut writes = Vec::new();
    let mut positions = BTreeMap::new();
    for (key, version) in keys {
        let partition = partitioning.partition_for_key(&key);
        let next = writes.len();
        let position = if is_single { next } else { *positions.entry(partition).or_insert(next) };
        if position == next {
            writes.push(DeleteWrite { partition, keys: Vec::new() });
        }
        writes[position].keys.push((key, version));
    }
    writes
}

impl DeleteWrite {
    fn first_key(&self) -> &Key {
        &self.keys[0].0
    }

    /// Deletes the keys. A shard deletes all that it has in the range `listed`.
    async fn execute(
        &self,
        admitted: &Admitted<'_>,
        listed: &KeyRange,
    ) -> Result<DeleteProgress, RequestError> {
        let Admitted { attached, deadline, .. } = *admitted;
        let keyspace = match &admitted.keyspace {
            ResolvedKeyspace::Quorum(keyspace) => *keyspace,
            ResolvedKeyspace::Strong(keyspace) => {
                let strong = admitted.strong_coordinator(keyspace);
                let (deleted, reached) = strong
                    .delete_range(
                        self.partition,
                        listed.clone(),
                        false,
                        BatchSize::Ordinary,
                        None,
                        deadline,
                    )
                    .await?;
                return Ok(DeleteProgress::through(reached.as_ref(), deleted.into()));
            }
        };
        let coordinator = &attached.quorum.coordinator;
        let timeout = deadline.since(admitted.now());
        if keyspace.merge_strategy().is_crdt() {
            let options = RequestOptions { causal_token: None, ..admitted.options().clone() };
            let key = self.first_key().clone();
            let request = Request { key, operation: Operation::Delete, options };
            coordinator.serve_request(keyspace, &request, timeout).await?;
        } else {
            coordinator
                .delete_listed_keys(keyspace, &self.keys, admitted.options(), timeout)
                .await?;
        }
        Ok(DeleteProgress { deleted: self.keys.len() as u64, resume_at: None })
    }
}

/// Deletes one batch in every shard of the range, for a request with an idempotency key.
///
/// The keys are not listed first, because a retry would get another listing. Even a shard without
/// keys must record the request, so that a retry does not delete keys that were written since.
async fn delete_once(
    context: &RangeContext<'_>,
    keys: KeyRange,
    atomic: bool,
    key: IdempotencyKey,
) -> Result<DeleteProgress, RequestError> {
    let admitted = &context.admitted;
    let digest = RequestDigest::of_range_delete(&keys, atomic);
    claim_key(admitted, key, digest).await?;
    let strong = admitted.strong_coordinator(admitted.require_strong(KEY_FEATURE)?);
    let mut progress = DeleteProgress::default();
    for shards in context.partitions.chunks(MAX_CONCURRENT_DELETES) {
        let mut deletes = Vec::new();
        for shard in shards {
            let session = key.part_session(usize::from(shard.0));
            let session = Some(session.with_fingerprint(admitted.user, &digest.0));
            deletes.push(strong.delete_range(
                *shard,
                keys.clone(),
                atomic,
                BatchSize::Ordinary,
                session,
                admitted.deadline,
            ));
        }
        for result in join_all(deletes).await {
            match result.map_err(|error| to_key_error(error, key)) {
                Ok((deleted, reached)) => {
                    progress.merge(DeleteProgress::through(reached.as_ref(), deleted.into()));
                }
                Err(error)
                    if context.partitions.len() == 1 || error.outcome() == Outcome::Unknown =>
                {
                    return Err(error);
                }
                Err(error) => {
                    let reason = format!(
                        "the range may have been deleted in only some shards ({error}); retry with \
                         the same idempotency key"
                    );
                    return Err(RequestError::Unfinished { reason });
                }
            }
        }
    }
    Ok(progress)
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    pub(super) async fn end_at_listed_key(
        service: &RangeDeleteService,
        context: &RangeContext<'_>,
        keys: &KeyRange,
    ) -> Result<KeyRange, RequestError> {
        let page = service.list_batch(context, keys, BatchExtent::Ordinary).await?;
        let last = page.rows.last();
        Ok(last.map_or(keys.clone(), |(last, _)| keys.through(last, Direction::Forward)))
    }
}
