//! Restores the collections of one backed-up shard.
//!
//! An element row names its collection only by ID, but must be written to the shard of the
//! collection's key. That key is known only from the newest part, because the collection may have
//! been renamed since its elements were backed up. The collections of a shard are therefore restored
//! from the whole chain of its parts at once, after the other values:
//!
//! 1. Replay the chunks of keys, to find the keys that hold a collection in the end.
//! 2. Give each of these collections a new ID, and open it in the target shard. The old ID may be in
//!    use in the target keyspace, or be marked as garbage there.
//! 3. Replay the chunks of elements. Rows of other collections are skipped.
//! 4. Publish the headers.
//!
//! The writes are the steps of [`coterie_core::shard::procedure::staging`]. If one of them has an
//! unknown outcome, the job fails. Its next attempt uses other IDs, so a delayed write cannot
//! affect it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coterie_backup::catalog::BackupRepository;
use coterie_backup::manifest::BackupPart;
use coterie_core::cluster::access::KeyPermissions;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::collection::ValueKind;
use coterie_core::collection::header::{CollectionHeader, CollectionId};
use coterie_core::collection::store::rows::Value;
use coterie_core::kv::Outcome;
use coterie_core::load::shares::UserId;
use coterie_core::plant;
use coterie_core::ring::Partitioning;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::staging::{StagingOutcome, StagingStep};
use coterie_core::types::{GroupId, Key, KeyspaceId, PartitionId};
use futures_util::future::try_join_all;

use crate::backup::chunk_cursor::ChunkCursor;
use crate::backup::parts::{
    MAX_FENCE_ATTEMPTS, RETRY_BACKOFF, RETRY_TIMEOUT, TRANSACTION_BYTES, TRANSACTION_ROWS,
    decode_stored_value,
};
use crate::backup::{BackupJobError, BackupWorker};
use crate::shard::procedure_client::{CallSession, ShardCall};

/// The memory for the headers of one round. If a shard has more collections, they are restored in
/// several rounds, each of which reads the chunks again.
const MAX_ROUND_BYTES: u64 = 128 << 20;

/// A round also uses at most this fraction of `--memory`, expressed as a divisor.
const ROUND_MEMORY_DIVISOR: u64 = 32;

/// The estimated memory of a collection in a round, apart from its key and the state in its header.
const COLLECTION_OVERHEAD_BYTES: usize = 256;

/// The timeout of one step, which covers an election.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);

/// The headers of the collections in a range of keys, as of the rows that were replayed so far.
struct HeaderRound {
    headers: BTreeMap<Key, CollectionHeader>,
    /// The first key of the range.
    start: Key,
    /// The key at which the range ends, exclusive. It is lowered to stay within `max_bytes`.
    end: Option<Key>,
    bytes: usize,
    max_bytes: usize,
}

impl HeaderRound {
    fn new(start: Key, max_bytes: usize) -> HeaderRound {
        HeaderRound { headers: BTreeMap::new(), start, end: None, bytes: 0, max_bytes }
    }

    /// Records the next row of `key`. `header` is `None` if the row is not a collection.
    fn replay(&mut self, key: Key, header: Option<CollectionHeader>) {
        if key < self.start || self.end.as_ref().is_some_and(|end| key >= *end) {
            return;
        }
        let size = |key: &Key, header: &CollectionHeader| {
            key.as_bytes().len() + header.state.len() + COLLECTION_OVERHEAD_BYTES
        };
        if let Some(earlier) = self.headers.remove(&key) {
            self.bytes -= size(&key, &earlier);
        }
        let Some(header) = header else { return };
        self.bytes += size(&key, &header);
        self.headers.insert(key, header);
        // Keeping one header ensures that the next round starts at a higher key.
        while self.bytes > self.max_bytes
            && self.headers.len() > 1
            && let Some((key, header)) = self.headers.pop_last()
        {
            self.bytes -= size(&key, &header);
            self.end = Some(key);
        }
    }
}

/// Where the elements of a backed-up collection are written.
#[derive(Clone, Copy)]
struct Placement {
    shard: PartitionId,
    id: CollectionId,
}

/// Items to send to each shard of the target keyspace, in order.
type ByShard<T> = BTreeMap<PartitionId, Vec<T>>;

/// Element rows in order. `None` is a tombstone.
type ElementRows = Vec<(Key, Option<Bytes>)>;

/// One attempt to restore the collections of a backed-up shard.
struct CollectionRestore<'a> {
    worker: &'a BackupWorker,
    repository: BackupRepository,
    /// The parts, oldest first, each with the name of its backup.
    chain: &'a [(String, BackupPart)],
    keyspace: &'a Keyspace,
    partitioning: Partitioning,
    run: u64,
}

/// Restores the collections in `chain` into the keyspace `into`, as part of the restore attempt
/// `run`. After an error, some collections may have been restored. The call is safe to retry.
pub(super) async fn restore_collections(
    worker: &BackupWorker,
    source: &str,
    chain: &[(String, BackupPart)],
    into: KeyspaceId,
    run: u64,
) -> Result<(), BackupJobError> {
    let repository = worker.open_repository(source, worker.read_encryption_keys().await?).await?;
    let state = worker.fetch_system_state().await?;
    let keyspace = state.keyspace(into).ok_or(BackupJobError::TargetDropped)?;
    let partitioning = worker.ownership.topology.load().state.partitioning_of(keyspace);
    let restore = CollectionRestore { worker, repository, chain, keyspace, partitioning, run };
    let mut next_round = Some(Key::default());
    while let Some(start) = next_round {
        let round = restore.find_headers(start).await?;
        next_round = round.end;
        restore.load(round.headers).await?;
    }
    Ok(())
}

/// Removes the collections that failed jobs have left unpublished in a keyspace. Call this once its
/// restore has ended. A failure is only logged, because it merely wastes space.
pub(crate) async fn discard_unpublished_collections(worker: &BackupWorker, keyspace: &Keyspace) {
    let discard = async |group| {
        while send_step(worker, group, StagingStep::DiscardAll).await? != StagingOutcome::Done {}
        Ok::<(), BackupJobError>(())
    };
    if let Err(error) = try_join_all(keyspace.groups().map(discard)).await {
        tracing::warn!(keyspace = %keyspace.name, %error,
            "cannot remove partly restored collections; they use space until the next restore");
    }
}

impl CollectionRestore<'_> {
    /// Returns the chunks of keys or those of elements, in the order in which they were written.
    fn chunks(&self, has_elements: bool) -> ChunkCursor<'_> {
        let env = &*self.worker.ownership.env;
        let mut chunks = ChunkCursor::new(env, &self.repository, has_elements);
        for (backup, part) in self.chain {
            chunks.add_part(backup, part);
            plant!(RestoreSkipsIncrementalElements if has_elements, break);
        }
        chunks
    }

    /// Returns the final headers of as many keys from `start` on as fit into one round.
    async fn find_headers(&self, start: Key) -> Result<HeaderRound, BackupJobError> {
        let share = self.worker.config.memory.unwrap_or(u64::MAX) / ROUND_MEMORY_DIVISOR;
        let mut round = HeaderRound::new(start, share.min(MAX_ROUND_BYTES) as usize);
        let mut chunks = self.chunks(false);
        while let Some((backup, chunk)) = &chunks.next_chunk().await? {
            let mut unread = Some(self.repository.chunk_reader(backup, chunk));
            while let Some(batch) = self.worker.read_batch(&mut unread).await? {
                for (key, record) in batch {
                    let stored = decode_stored_value(&key, &record)?;
                    let bytes = stored.value.filter(|_| stored.kind == ValueKind::Collection);
                    let header = bytes.map(|bytes| {
                        let header = CollectionHeader::decode(bytes, stored.expires_at);
                        header.ok_or_else(|| BackupJobError::CorruptCollection { key: key.clone() })
                    });
                    let header = header.transpose()?;
                    round.replay(key, header);
                }
            }
        }
        Ok(round)
    }

    async fn load(&self, headers: BTreeMap<Key, CollectionHeader>) -> Result<(), BackupJobError> {
        if headers.is_empty() {
            return Ok(());
        }
        let now_ms = self.worker.ownership.replica.clock.corrected_wall_ms();
        let mut placements = BTreeMap::new();
        let mut new_ids = ByShard::new();
        let mut new_headers = ByShard::new();
        let first_id = self.worker.ownership.env.random();
        for (index, (key, header)) in (0..).zip(headers) {
            let shard = self.partitioning.partition_for_key(&key);
            let id = CollectionId::from_parts(now_ms, first_id.wrapping_add(index));
            if placements.insert(header.id, Placement { shard, id }).is_some() {
                return Err(BackupJobError::CorruptCollection { key });
            }
            let header = CollectionHeader { id, ..header }.to_value();
            new_ids.entry(shard).or_default().push(id);
            new_headers.entry(shard).or_default().push((key, header));
        }
        try_join_all(new_ids.into_iter().map(|(shard, ids)| self.open(shard, ids))).await?;
        let mut chunks = self.chunks(true);
        while let Some((backup, chunk)) = &chunks.next_chunk().await? {
            let mut unread = Some(self.repository.chunk_reader(backup, chunk));
            while let Some(batch) = self.worker.read_batch(&mut unread).await? {
                let mut rows = ByShard::new();
                for (key, record) in batch {
                    let stored = decode_stored_value(&key, &record)?;
                    let placement =
                        CollectionId::of_element_key(&key).and_then(|id| placements.get(&id));
                    if let Some(Placement { shard, id }) = placement {
                        let key = id.element_key(&[&key.as_bytes()[CollectionId::BYTES..]]);
                        rows.entry(*shard).or_default().push((key, stored.value));
                    }
                }
                let write = |(shard, rows)| self.write(shard, rows);
                try_join_all(rows.into_iter().map(write)).await?;
            }
        }
        let publish = |(shard, headers)| self.publish(shard, headers);
        try_join_all(new_headers.into_iter().map(publish)).await.map(drop)
    }

    async fn open(&self, shard: PartitionId, ids: Vec<CollectionId>) -> Result<(), BackupJobError> {
        for batch in ids.chunks(TRANSACTION_ROWS) {
            self.send(shard, StagingStep::Open(batch.to_vec())).await?;
        }
        // If the restore is still in progress now, the cleanup at its end finds these collections.
        self.worker.acquire_restore_fence(self.keyspace, shard, self.run).await.map(drop)
    }

    async fn write(&self, shard: PartitionId, rows: ElementRows) -> Result<(), BackupJobError> {
        for batch in into_batches(rows, |value| value.as_ref().map_or(0, Bytes::len)) {
            self.send(shard, StagingStep::Write(batch)).await?;
        }
        Ok(())
    }

    async fn publish(
        &self,
        shard: PartitionId,
        headers: Vec<(Key, Value)>,
    ) -> Result<(), BackupJobError> {
        let acquire_fence = || self.worker.acquire_restore_fence(self.keyspace, shard, self.run);
        let mut fence = acquire_fence().await?;
        for batch in into_batches(headers, |header| header.bytes.len()) {
            for attempt in 1.. {
                let step = StagingStep::Publish { fence, headers: batch.clone() };
                if self.send(shard, step).await? == StagingOutcome::Done {
                    break;
                }
                if attempt == MAX_FENCE_ATTEMPTS {
                    return Err(BackupJobError::CollectionsInterrupted);
                }
                fence = acquire_fence().await?;
            }
        }
        Ok(())
    }

    async fn send(
        &self,
        shard: PartitionId,
        step: StagingStep,
    ) -> Result<StagingOutcome, BackupJobError> {
        let group = GroupId::new(self.keyspace.id, shard);
        let bytes = step.encode().len();
        self.worker.wait_for_shard_capacity(group, bytes).await;
        send_step(self.worker, group, step).await
    }
}

/// Splits rows into batches with the limits of a restore transaction.
fn into_batches<T>(rows: Vec<(Key, T)>, value_bytes: fn(&T) -> usize) -> Vec<Vec<(Key, T)>> {
    let mut batches: Vec<Vec<(Key, T)>> = Vec::new();
    let mut bytes = 0;
    for (key, value) in rows {
        let row_bytes = key.as_bytes().len() + value_bytes(&value);
        bytes += row_bytes;
        match batches.last_mut() {
            Some(batch) if batch.len() < TRANSACTION_ROWS && bytes <= TRANSACTION_BYTES => {
                batch.push((key, value));
            }
            _ => {
                bytes = row_bytes;
                batches.push(vec![(key, value)]);
            }
        }
    }
    batches
}

/// Executes a step in a shard. Retries it for as long as it is known not to have taken effect.
async fn send_step(
    worker: &BackupWorker,
    group: GroupId,
    step: StagingStep,
) -> Result<StagingOutcome, BackupJobError> {
    let env = &worker.ownership.env;
    let input = step.encode();
    let deadline = env.now() + RETRY_TIMEOUT;
    let reply = loop {
        let call = ShardCall {
            group,
            procedure: ProcedureId::STAGE_COLLECTIONS,
            input: input.clone(),
            permissions: KeyPermissions::All,
            user: UserId::ANONYMOUS,
            session: CallSession::Pooled,
            max_wait: Duration::ZERO,
            timeout: STEP_TIMEOUT,
            cancellation: None,
        };
        match worker.procedures.call(&call).await {
            Err(error) if error.outcome() != Outcome::Unknown && env.now() < deadline => {
                env.sleep_until(env.now() + RETRY_BACKOFF).await;
            }
            reply => break reply?,
        }
    };
    match StagingOutcome::decode(&reply) {
        StagingOutcome::Discarded => Err(BackupJobError::CollectionsInterrupted),
        StagingOutcome::Rejected => Err(BackupJobError::CollectionRejected),
        outcome => Ok(outcome),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::collection::header::CollectionType;
    use proptest::prelude::*;

    use super::*;

    fn header_with_len(len: u64) -> CollectionHeader {
        let id = CollectionId::from_parts(1, len);
        let state = Bytes::new();
        CollectionHeader { collection_type: CollectionType::Set, id, len, state, expires_at: None }
    }

    proptest! {
        #[test]
        fn rounds_find_the_final_header_of_every_key_once(
            rows in prop::collection::vec((0..20_u8, any::<Option<u64>>()), 0..60),
            max_bytes in 0..6 * COLLECTION_OVERHEAD_BYTES,
        ) {
            let rows = rows.into_iter().map(|(key, len)| (Key::new(&[key]), len.map(header_with_len)));
            let rows: Vec<_> = rows.collect();
            let mut found = Vec::new();
            let mut next_round = Some(Key::default());
            while let Some(start) = next_round {
                let mut round = HeaderRound::new(start, max_bytes);
                rows.iter().cloned().for_each(|(key, header)| round.replay(key, header));
                prop_assert!(round.bytes <= max_bytes || round.headers.len() == 1);
                next_round = round.end;
                found.extend(round.headers);
            }
            let last_rows: BTreeMap<_, _> = rows.into_iter().collect();
            let expected = last_rows.into_iter().filter_map(|(key, header)| Some((key, header?)));
            prop_assert_eq!(found, expected.collect::<Vec<_>>());
        }
    }

    #[test]
    fn batches_are_limited_in_rows_and_bytes() {
        let lengths = |sizes: Vec<usize>| {
            let rows = sizes.into_iter().map(|size| (Key::default(), size)).collect();
            into_batches(rows, |size| *size).iter().map(Vec::len).collect::<Vec<_>>()
        };
        assert_eq!(lengths(vec![1; TRANSACTION_ROWS + 1]), [TRANSACTION_ROWS, 1]);
        assert_eq!(lengths(vec![1, 2 * TRANSACTION_BYTES, 1, 1]), [1, 1, 2]);
    }
}
