//! Deletes the keys of a range, one batch per request.
//!
//! A range in one shard of a strong keyspace is deleted by a single Raft command, which selects its
//! batch atomically. For any other range, the request lists one page of keys and deletes them: key
//! by key in a quorum keyspace, and with one command per shard in a strong one. Last-write-wins keys
//! that share a hash tag are deleted with one write. The client then continues from the returned
//! cursor, so the node keeps no state between requests.

use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::kv::digest::RequestDigest;
use coterie_core::kv::idempotency::IdempotencyKey;
use coterie_core::kv::{CausalToken, Operation, Outcome, Request, RequestError, RequestOptions};
use coterie_core::listing::cursor::CursorScope;
use coterie_core::listing::{Direction, KeyRange, ListRange, MAX_LIST_PAGE_BYTES, Page};
use coterie_core::shard::range_delete::{MAX_BATCH_BYTES, MAX_BATCH_KEYS};
use coterie_core::types::{Key, share_hash_tag};
use futures_util::future::join_all;

use crate::overview::events::{EventLog, Severity, new_event};
use crate::replica::LocalNode;
use crate::service::audit::DataAccess;
use crate::service::listing::{KeyBounds, ListedRow, ListingService, RangeContext};
use crate::service::requests::idempotency::{KEY_FEATURE, claim_key, to_key_error};
use crate::service::requests::{Admitted, DataRequest, RequestService, ResolvedKeyspace, Scope};
use crate::telemetry::OperationKind;

/// The maximum number of keys or shards that one request deletes concurrently.
const MAX_CONCURRENT_DELETES: usize = 64;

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

    /// Records that the key of `row` has not been deleted.
    fn skip(&mut self, row: &ListedRow) {
        self.merge(DeleteProgress { deleted: 0, resume_at: Some(row.key.clone()) });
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
        // A dry run must not appear as a delete in the audit log.
        let (operation, access) = match request.dry_run {
            true => (OperationKind::List, DataAccess::READ),
            false => (OperationKind::DeleteRange, ACCESS),
        };
        let scope = Scope::Range { bounds: &request.bounds, access };
        let described = DataRequest { operation, options: &options, scope };
        let delete = |admitted| Box::pin(self.delete_batch(admitted, &request));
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
    ) -> Result<DeletedBatch, RequestError> {
        let context = RangeContext::new(admitted, &request.bounds)?;
        let KeyBounds { prefix, start, end } = &request.bounds;
        if prefix.is_empty() && (start.is_empty() || end.is_empty()) && !request.all {
            let problem = "the range is open-ended; set a prefix or both start and end, or set all \
                           to delete up to the first or last key of the keyspace";
            return Err(RequestError::invalid_field("all", problem));
        }
        let keyspace = context.admitted.keyspace.keyspace_id();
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
                    let page = self.list_batch(&context, &remaining).await?;
                    DeleteProgress::through(page.reached.as_ref(), page.rows.len() as u64)
                }
                (Some(key), _) => delete_once(&context, remaining, request.atomic, key).await?,
                (None, ResolvedKeyspace::Strong(strong)) if is_one_shard => {
                    self.delete_in_one_shard(&context, strong, remaining, request.atomic).await?
                }
                (None, _) => self.delete_listed_keys(&context, remaining).await?,
            };
        if request.atomic && !request.dry_run && resume_at.is_some() {
            let problem = format!(
                "the range has more than {MAX_BATCH_KEYS} keys or {} MiB, so nothing was deleted; \
                 narrow the range, or omit atomic to delete it in batches",
                MAX_BATCH_BYTES >> 20
            );
            return Err(RequestError::invalid_field("atomic", problem));
        }
        if !request.dry_run {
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
    ) -> Result<DeleteProgress, RequestError> {
        #[cfg(any(test, feature = "testing"))]
        coterie_core::plant!(RangeDeleteEndsAtListedKey, let keys =
            planted::end_at_listed_key(&keys, &self.list_batch(context, &keys).await?));
        let strong = context.admitted.strong_coordinator(keyspace);
        let shard = context.partitions[0];
        let (deleted, reached) =
            strong.delete_range(shard, keys, atomic, None, context.admitted.deadline).await?;
        Ok(DeleteProgress::through(reached.as_ref(), deleted.into()))
    }

    async fn list_batch(
        &self,
        context: &RangeContext<'_>,
        keys: &KeyRange,
    ) -> Result<Page<ListedRow>, RequestError> {
        let range = ListRange {
            keys: keys.clone(),
            direction: Direction::Forward,
            max_rows: MAX_BATCH_KEYS as u32,
            max_bytes: MAX_LIST_PAGE_BYTES,
            keys_only: true,
        };
        let page = self.listing.read_page(context, range).await;
        page.map_err(RequestError::marked_as_having_no_effect)
    }

    /// Lists the first page of `keys` and deletes it.
    ///
    /// Stops early at the soft deadline, or if a delete fails. The error is returned unless that
    /// would falsely report that the request had no effect.
    async fn delete_listed_keys(
        &self,
        context: &RangeContext<'_>,
        keys: KeyRange,
    ) -> Result<DeleteProgress, RequestError> {
        let Page { mut rows, reached } = self.list_batch(context, &keys).await?;
        if let ResolvedKeyspace::Quorum(keyspace) = &context.admitted.keyspace
            && !keyspace.merge_strategy().is_crdt()
            && rows.len() > 1
            && rows.iter().all(|(key, _)| share_hash_tag(&rows[0].0, key))
        {
            let admitted = &context.admitted;
            let deleted = rows.len() as u64;
            let listed = rows.into_iter().map(|(key, row)| (key, row.version)).collect();
            let timeout = admitted.deadline.since(admitted.now());
            let coordinator = &admitted.attached.quorum.coordinator;
            coordinator.delete_listed_keys(*keyspace, listed, admitted.options(), timeout).await?;
            return Ok(DeleteProgress::through(reached.as_ref(), deleted));
        }
        let listed = match &reached {
            Some(reached) => keys.through(reached, Direction::Forward),
            None => keys,
        };
        // One command deletes all listed keys of a shard, so keep only each shard's first key.
        if let ResolvedKeyspace::Strong(keyspace) = &context.admitted.keyspace {
            let mut shards = BTreeSet::new();
            rows.retain(|(key, _)| shards.insert(keyspace.group_for_key(key)));
        }
        let mut progress = DeleteProgress::through(reached.as_ref(), 0);
        let mut failure = None;
        for (index, chunk) in rows.chunks(MAX_CONCURRENT_DELETES).enumerate() {
            if failure.is_some() || (index > 0 && context.is_late()) {
                progress.skip(&chunk[0].1);
                break;
            }
            let deletes = chunk.iter().map(|(_, row)| self.delete_from(context, row, &listed));
            for ((_, row), result) in chunk.iter().zip(join_all(deletes).await) {
                match result {
                    Ok(done) => progress.merge(done),
                    Err(error) if error.outcome() == Outcome::Unknown => return Err(error),
                    Err(error) => {
                        progress.skip(row);
                        failure = Some(error);
                    }
                }
            }
        }
        match failure {
            Some(error) if progress.deleted == 0 => Err(error),
            _ => Ok(progress),
        }
    }

    /// Deletes the key of `row`. In a strong keyspace, also deletes the other keys of its shard that
    /// are in the range `listed`.
    async fn delete_from(
        &self,
        context: &RangeContext<'_>,
        row: &ListedRow,
        listed: &KeyRange,
    ) -> Result<DeleteProgress, RequestError> {
        let Admitted { attached, deadline, .. } = context.admitted;
        match &context.admitted.keyspace {
            ResolvedKeyspace::Quorum(keyspace) => {
                // Order the tombstone after the listed version. In a CRDT keyspace, a delete without
                // a context reads the key itself.
                let is_crdt = keyspace.merge_strategy().is_crdt();
                let options = RequestOptions {
                    causal_token: (!is_crdt).then_some(CausalToken::Version(row.version)),
                    ..context.admitted.options().clone()
                };
                let request =
                    Request { key: row.key.clone(), operation: Operation::Delete, options };
                let timeout = deadline.since(context.admitted.now());
                attached.quorum.coordinator.serve_request(*keyspace, &request, timeout).await?;
                Ok(DeleteProgress { deleted: 1, resume_at: None })
            }
            ResolvedKeyspace::Strong(keyspace) => {
                let shard =
                    context.admitted.keyspace.partitioning(attached).partition_for_key(&row.key);
                let strong = context.admitted.strong_coordinator(keyspace);
                let (deleted, reached) =
                    strong.delete_range(shard, listed.clone(), false, None, deadline).await?;
                Ok(DeleteProgress::through(reached.as_ref(), deleted.into()))
            }
        }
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

    pub(super) fn end_at_listed_key(keys: &KeyRange, page: &Page<ListedRow>) -> KeyRange {
        page.rows.last().map_or(keys.clone(), |(last, _)| keys.through(last, Direction::Forward))
    }
}
