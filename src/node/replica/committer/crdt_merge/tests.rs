use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::{Expiry, KeyspaceId, Lsn, Moment, PartitionId, Row};
use coterie_core::version::content::CrdtContent;
use coterie_core::version::delta::Delta;
use coterie_core::version::dvv::{Context, CrdtRow, NEVER};
use coterie_core::version::fields::{
    FieldAction, FieldOperation, FieldValue, Fields, decode_fields,
};
use coterie_core::version::update::RowUpdate;
use coterie_storage::engine::{self, Engine};
use coterie_storage::memory::{MemoryDisk, MemoryEngine};
use coterie_storage::wal::WalRecordRef;

use super::*;
use crate::context::env::SystemEnv;
use crate::replica::committer::patches::add_patches;
use crate::replica::committer::queue::ReplyTo;

/// The key's value and version after a merge, or the reason that the write was rejected.
type MergeResult = Result<RowData, ReplicaRejection>;

const MAX_ROW_BYTES: usize = 64 << 10;
const PARTITION: PartitionId = PartitionId(3);

fn test_keyspace_id() -> KeyspaceId {
    KeyspaceId::from_parts(1, MergeStrategy::Siblings)
}

/// A test replica in which each commit is visible to the next.
struct CrdtTestReplica {
    keyspace: KeyspaceId,
    store: Store,
    dot_generator: DotGenerator,
    hot_rows: HotRows,
    commits: u64,
}

impl CrdtTestReplica {
    fn new() -> CrdtTestReplica {
        CrdtTestReplica::with_engine(MemoryEngine::open(MemoryDisk::new()))
    }

    fn for_records() -> CrdtTestReplica {
        let keyspace = KeyspaceId::from_parts(2, MergeStrategy::Record);
        let replica = CrdtTestReplica { keyspace, ..CrdtTestReplica::new() };
        replica.store.create_keyspace(keyspace).expect("keyspace is created");
        replica
    }

    fn with_engine(engine: MemoryEngine) -> CrdtTestReplica {
        let store = Store::new(Arc::new(engine)).expect("store opens");
        store.create_keyspace(test_keyspace_id()).expect("keyspace is created");
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let offset = Duration::from_secs(1);
        let clock = Arc::new(Clock::new(Arc::clone(&env), Timestamp(0), offset));
        CrdtTestReplica {
            keyspace: test_keyspace_id(),
            store,
            dot_generator: DotGenerator::new(env, clock, MAX_ROW_BYTES),
            hot_rows: HotRows::new(100 << 10),
            commits: 0,
        }
    }

    /// Commits the inputs as one batch. Returns the number of WAL records and the outcome of each
    /// row.
    fn commit(&mut self, inputs: Vec<CommitInput>) -> (usize, Vec<MergeResult>) {
        let mut batch = Vec::new();
        for one in inputs {
            let (record, update) = match one {
                CommitInput::Update(update) => (RowData::new(Version::NONE, None), Some(update)),
                CommitInput::Row(record) => (record, None),
                CommitInput::Drop => {
                    let records = vec![WalRecord::DropPartition(self.keyspace, PARTITION)];
                    batch.push(QueueEntry::Groups(Arc::new(records), ReplyTo::Discard));
                    continue;
                }
            };
            let row = Row { keyspace: self.keyspace, key: Key::from("k"), record };
            let queued = QueuedRow::for_test(PARTITION, row, None);
            batch.push(QueueEntry::Row(QueuedRow { update, ..queued }));
        }
        assert!(self.merge(&mut batch).is_none());
        self.commits += 1;
        let mut written = 0;
        for record in batch.iter().flat_map(QueueEntry::wal_records) {
            written += 1;
            match record {
                WalRecordRef::Row(row) | WalRecordRef::ChangedRow(row, _) => {
                    let rows = std::iter::once((PARTITION, row));
                    self.store.publish_rows(Lsn(self.commits), rows, Moment(0));
                }
                WalRecordRef::Record(WalRecord::DropPartition(keyspace, partition)) => {
                    self.store.drop_partition((*keyspace, *partition), Moment(0));
                }
                WalRecordRef::Record(_) | WalRecordRef::Patch(_) => {}
            }
        }
        let outcomes =
            batch.iter().filter_map(QueueEntry::as_row).map(|queued| match queued.status {
                RowStatus::Rejected(rejection) => Err(rejection),
                RowStatus::Accepted | RowStatus::Skipped => Ok(queued.row.record.clone()),
            });
        (written, outcomes.collect())
    }

    fn merge(&self, batch: &mut [QueueEntry]) -> Option<StoreError> {
        merge_batch(&self.store, &self.dot_generator, &self.hot_rows, batch, StoredRecords::new())
    }

    fn commit_one(&mut self, input: CommitInput) -> MergeResult {
        self.commit(vec![input]).1.remove(0)
    }

    fn stored_sibling_values(&self) -> Vec<Bytes> {
        let stored =
            self.store.read((self.keyspace, PARTITION), &Key::from("k")).expect("readable");
        stored.map_or(Vec::new(), |record| sibling_values(&record))
    }
}

enum CommitInput {
    Update(Box<ClientCrdtUpdate>),
    Row(RowData),
    Drop,
}

fn update_input(update: RowUpdate) -> CommitInput {
    CommitInput::Update(Box::new(ClientCrdtUpdate::new(update, Timestamp(0), Timestamp(0))))
}

fn put_input(value: impl Into<Bytes>, context: Option<Context>) -> CommitInput {
    update_input(RowUpdate { context, ..RowUpdate::new(CrdtChange::Put(value.into())) })
}

fn delete_input(context: Option<Context>) -> CommitInput {
    update_input(RowUpdate { context, ..RowUpdate::new(CrdtChange::Delete) })
}

fn decode_siblings(record: &RowData) -> CrdtRow {
    CrdtRow::from_record(record).expect("siblings")
}

fn sibling_values(record: &RowData) -> Vec<Bytes> {
    decode_siblings(record).values().into_iter().map(|(_, value)| value).collect()
}

#[test]
fn writes_without_context_stay_siblings_until_a_write_has_seen_them() {
    let mut replica = CrdtTestReplica::new();
    let (written, both) = replica.commit(vec![put_input("a", None), put_input("b", None)]);
    assert_eq!(
        (written, sibling_values(both[1].as_ref().expect("taken"))),
        (1, vec!["a".into(), "b".into()]),
        "both writes must share one WAL record"
    );
    let seen = decode_siblings(both[1].as_ref().expect("taken")).context();
    let merged = replica.commit_one(put_input("ab", Some(seen.clone()))).expect("taken");
    assert_eq!(sibling_values(&merged), ["ab"]);
    let late = replica.commit_one(put_input("c", Some(seen))).expect("taken");
    assert_eq!(sibling_values(&late), ["ab", "c"]);
    assert_eq!(replica.stored_sibling_values(), ["ab", "c"]);
}

#[test]
fn one_commit_rewrites_a_limited_amount_of_large_rows() {
    let mut replica = CrdtTestReplica::new();
    let small = replica.commit_one(put_input("a", None)).expect("taken");
    let seen = decode_siblings(&small).context();
    replica.commit_one(put_input(vec![7_u8; 60 << 10], None)).expect("taken");
    // Each delete leaves the large sibling in the row.
    let (_, results) = replica.commit((0..300).map(|_| delete_input(Some(seen.clone()))).collect());
    assert!(results[0].is_ok());
    assert_eq!(results[299], Err(ReplicaRejection::Overloaded));
    assert_ne!(replica.commit_one(put_input("b", None)), Err(ReplicaRejection::Overloaded));
}

#[test]
fn deltas_beyond_the_rewrite_limit_wait_for_a_later_commit() {
    let mut owner = CrdtTestReplica::for_records();
    let mut update = |field: &'static str, action: FieldAction| {
        let change = CrdtChange::Fields(vec![FieldOperation { field: field.into(), action }]);
        owner.commit_one(update_input(RowUpdate::new(change))).expect("taken")
    };
    let mut row = update("large", FieldAction::Set(Bytes::from(vec![b'x'; 60 << 10])));
    let mut replica = CrdtTestReplica::for_records();
    replica.commit_one(CommitInput::Row(row.clone())).expect("taken");
    let mut deltas = Vec::new();
    for _ in 0..300 {
        let next = update("count", FieldAction::Increment(1));
        let after = CrdtRow::from_record(&next).expect("a row");
        let delta = Delta::between(&decode_siblings(&row), &after).expect("one update");
        deltas.push(delta_record(MergeStrategy::Record, &delta, &next).expect("large"));
        row = next;
    }
    let inputs = || deltas.iter().cloned().map(CommitInput::Row).collect::<Vec<_>>();
    let (_, results) = replica.commit(inputs());
    assert!(results[0].is_ok());
    assert_eq!(results[299], Err(ReplicaRejection::ContextNotReached));
    // Duplicates do not count toward the limit.
    assert_eq!(replica.commit(inputs()).1[299], Ok(row));
}

#[test]
fn delete_removes_only_the_values_in_its_context() {
    let mut replica = CrdtTestReplica::new();
    let first = replica.commit_one(put_input("a", None)).expect("taken");
    replica.commit_one(put_input("b", None)).expect("taken");
    let half =
        replica.commit_one(delete_input(Some(decode_siblings(&first).context()))).expect("taken");
    assert_eq!(sibling_values(&half), ["b"]);
    let deleted =
        replica.commit_one(delete_input(Some(decode_siblings(&half).context()))).expect("taken");
    assert!(sibling_values(&deleted).is_empty() && deleted.expires_at.is_some(), "{deleted:?}");
}

fn field_update(action: FieldAction) -> RowUpdate {
    RowUpdate::new(CrdtChange::Fields(vec![FieldOperation { field: "f".into(), action }]))
}

#[test]
fn rejected_increment_does_not_affect_the_others_of_its_commit() {
    let mut replica = CrdtTestReplica::for_records();
    let add = |by| update_input(field_update(FieldAction::Increment(by)));
    let (written, results) = replica.commit(vec![add(5), add(i64::MAX), add(-2)]);
    assert_eq!((written, &results[1]), (1, &Err(ReplicaRejection::OutOfRange)));
    let expected = Fields::from([("f".into(), FieldValue::Counter(3))]);
    assert_eq!(decode_record_fields(results[2].as_ref().expect("taken")), expected);
}

fn decode_record_fields(record: &RowData) -> Fields {
    let content = CrdtContent::from_row(&decode_siblings(record), MergeStrategy::Record, 0);
    content.value.and_then(decode_fields).unwrap_or_default()
}

#[test]
fn removal_requires_the_replica_to_cover_the_prior_read() {
    let mut local = CrdtTestReplica::for_records();
    let mut remote = CrdtTestReplica::for_records();
    let set = field_update(FieldAction::Set("v".into()));
    let first = local.commit_one(update_input(set)).expect("taken");
    let mut removal = field_update(FieldAction::Remove);
    removal.set_prior_read(MergeStrategy::Record, Some(&first));
    let rejected = remote.commit(vec![update_input(removal.clone())]);
    assert_eq!(rejected, (0, vec![Err(ReplicaRejection::ContextNotReached)]));
    remote.commit_one(CommitInput::Row(first)).expect("taken");
    let after = remote.commit_one(update_input(removal)).expect("taken");
    let merged = local.commit_one(CommitInput::Row(after)).expect("taken");
    assert_eq!(decode_record_fields(&merged), Fields::new());
}

#[test]
fn ttl_change_writes_nothing_if_the_key_is_missing_or_expired_at_the_fence() {
    let mut replica = CrdtTestReplica::for_records();
    let persist = || RowUpdate { expiry: Some(NEVER), ..RowUpdate::new(CrdtChange::Expire) };
    let not_found: (usize, Vec<MergeResult>) = (0, vec![Err(ReplicaRejection::KeyNotFound)]);
    assert_eq!(replica.commit(vec![update_input(persist())]), not_found);

    let expiry_ms = replica.dot_generator.time_ms() + 3_600_000;
    let increment = field_update(FieldAction::Increment(1));
    let increment = RowUpdate { expiry: Some(Expiry(expiry_ms)), ..increment };
    replica.commit_one(update_input(increment)).expect("taken");
    let fence = Timestamp::from_wall_ms(expiry_ms);
    let fenced =
        CommitInput::Update(Box::new(ClientCrdtUpdate::new(persist(), fence, Timestamp(0))));
    assert_eq!(replica.commit(vec![fenced]), not_found);
    let persisted = replica.commit_one(update_input(persist())).expect("taken");
    assert_eq!(persisted.expires_at, None);
}

#[test]
fn merge_that_changes_nothing_is_not_written_to_the_wal() {
    let mut local = CrdtTestReplica::new();
    let mut remote = CrdtTestReplica::new();
    let local_record = local.commit_one(put_input("a", None)).expect("taken");
    let remote_record = remote.commit_one(put_input("b", None)).expect("taken");
    let merged = local.commit_one(CommitInput::Row(remote_record.clone())).expect("taken");
    assert_eq!(decode_siblings(&merged).values().len(), 2);
    for old in [remote_record, local_record, merged.clone()] {
        let (written, outcomes) = local.commit(vec![CommitInput::Row(old)]);
        assert_eq!((written, outcomes), (0, vec![Ok(merged.clone())]));
    }
    let (written, outcomes) =
        remote.commit(vec![CommitInput::Row(merged.clone()), CommitInput::Row(merged)]);
    assert_eq!((written, outcomes.len()), (1, 2), "the duplicate row must not be written");
}

#[test]
fn invalid_row_is_rejected() {
    let mut replica = CrdtTestReplica::new();
    let version = Version { timestamp: Timestamp(u64::MAX), incarnation: Incarnation(1) };
    for value in [None, Some(Bytes::from_static(b"nonsense"))] {
        let forged = || CommitInput::Row(RowData::new(version, value.clone()));
        assert_eq!(replica.commit(vec![forged()]), (0, vec![Err(ReplicaRejection::Corrupt)]));
        replica.commit_one(put_input("a", None)).expect("taken");
        assert_eq!(replica.commit(vec![forged()]), (0, vec![Err(ReplicaRejection::Corrupt)]));
    }
    assert_eq!(replica.stored_sibling_values(), ["a", "a"]);
}

#[test]
fn write_over_sibling_limit_is_rejected() {
    let mut replica = CrdtTestReplica::new();
    for _ in 0..coterie_core::version::dvv::MAX_SIBLINGS {
        replica.commit_one(put_input("v", None)).expect("taken");
    }
    let (written, outcomes) = replica.commit(vec![put_input("one too many", None)]);
    assert_eq!((written, outcomes), (0, vec![Err(ReplicaRejection::TooManySiblings)]));
}

/// Concurrent writes on several replicas can each be small but merge into a row that is too large
/// for a peer message. A merge that would exceed the row size limit must be rejected.
#[test]
fn merge_over_row_size_limit_is_rejected() {
    let large = || put_input(vec![7_u8; MAX_ROW_BYTES / 5], None);
    let mut replica = CrdtTestReplica::new();
    replica.commit_one(large()).expect("taken");
    let mut others: Vec<CrdtTestReplica> = (0..5).map(|_| CrdtTestReplica::new()).collect();
    let remote_results = others.iter_mut().map(|item| item.commit_one(large()));
    let remote_records: Vec<RowData> = remote_results.map(|item| item.expect("taken")).collect();
    let accepted =
        remote_records.into_iter().map(|item| replica.commit_one(CommitInput::Row(item)));
    let accepted: Vec<bool> = accepted.map(|outcome| outcome.is_ok()).collect();
    assert_eq!(
        accepted,
        [true, true, true, false, false],
        "merges are accepted up to the row size limit"
    );
    assert_eq!(replica.stored_sibling_values().len(), 4);
}

/// The engine holds a corrupt row, and two replicas each send a different copy to repair it. The
/// first copy is only in the memtable when the second arrives, and the two must be merged.
#[test]
fn repairs_of_corrupt_row_are_merged() {
    let engine = MemoryEngine::open(MemoryDisk::new());
    engine.create_keyspace(test_keyspace_id()).expect("keyspace is created");
    let key = Key::from("k");
    let value = Some(Bytes::from_static(b"damage"));
    let corrupt_row =
        engine::RowChange { keyspace: test_keyspace_id(), partition: PARTITION, key, value };
    engine.apply(&[corrupt_row], Lsn(1)).expect("applied");
    let mut one = CrdtTestReplica::new();
    let mut other = CrdtTestReplica::new();
    let first = one.commit_one(put_input("a", None)).expect("taken");
    let second = other.commit_one(put_input("b", None)).expect("taken");
    let mut replica = CrdtTestReplica { commits: 1, ..CrdtTestReplica::with_engine(engine) };
    // Store a row for another key in an older memtable, with a timestamp at least as high as those
    // of both repairs. A read of the repaired key then cannot assume that the active memtable has
    // the newest version. It must also check the engine, which has the corrupt row.
    let newer = Row { keyspace: test_keyspace_id(), key: Key::from("z"), record: second.clone() };
    replica.store.publish_rows(Lsn(1), std::iter::once((PARTITION, newer)), Moment(0));
    assert!(replica.store.freeze_memtable());
    for copy in [second, first] {
        replica.commit_one(CommitInput::Row(copy)).expect("taken");
    }
    assert_eq!(replica.commits, 3);
    let stored =
        replica.store.read_from_memtables((test_keyspace_id(), PARTITION), &Key::from("k"));
    assert_eq!(sibling_values(&stored.expect("row is repaired")).len(), 2);
}

/// One commit writes a key, drops its partition, and writes the key again. The two writes must use
/// different writers, so that merging their rows keeps both values.
#[test]
fn partition_drop_within_commit_starts_a_new_writer() {
    let mut replica = CrdtTestReplica::new();
    let (_, written) =
        replica.commit(vec![put_input("a", None), CommitInput::Drop, put_input("b", None)]);
    let [before, after] =
        [0, 1].map(|index| decode_siblings(written[index].as_ref().expect("taken")));
    assert_eq!(after.merged_with(&before).values().len(), 2);
    assert_eq!(replica.stored_sibling_values(), ["b"]);
}

/// A replica that regains an older copy of a lost row must switch to a new writer ID (incarnation).
/// Otherwise, its next write would continue the old writer, and wrongly supersede the later values
/// that only other replicas still have.
#[test]
fn replica_switches_to_new_writer_id_after_losing_a_row() {
    assert_eq!(count_siblings_after_stale_refill(), 2, "both concurrent writes must survive");
    PlantedBug::set(Some(PlantedBug::IncarnationReused));
    assert_eq!(count_siblings_after_stale_refill(), 1, "the planted bug must lose a value");
    PlantedBug::set(None);
}

/// Writes a key twice, drops its partition, refills it with the first row, and writes the key again.
/// Returns the number of siblings after merging the result with the second row.
fn count_siblings_after_stale_refill() -> usize {
    let mut replica = CrdtTestReplica::new();
    let first = replica.commit_one(put_input("a", None)).expect("taken");
    let context = decode_siblings(&first).context();
    let second = replica.commit_one(put_input("b", Some(context))).expect("taken");
    replica.commit(vec![CommitInput::Drop]);
    assert!(replica.stored_sibling_values().is_empty());
    replica.commit_one(CommitInput::Row(first)).expect("taken");
    let third = replica.commit_one(put_input("c", None)).expect("taken");
    decode_siblings(&third).merged_with(&decode_siblings(&second)).values().len()
}

#[test]
fn full_disk_accepts_a_replicated_row_only_if_it_adds_no_values() {
    let mut owner = CrdtTestReplica::new();
    let first = owner.commit_one(put_input("a", None)).expect("taken");
    let both = owner.commit_one(put_input("b", None)).expect("taken");
    let removal = delete_input(Some(decode_siblings(&first).context()));
    let smaller = owner.commit_one(removal).expect("taken");
    let larger = owner.commit_one(put_input("c", None)).expect("taken");

    let mut full = CrdtTestReplica::new();
    full.commit_one(CommitInput::Row(both)).expect("taken");
    for (record, expected) in
        [(smaller, RowStatus::Accepted), (larger, RowStatus::Rejected(ReplicaRejection::DiskFull))]
    {
        let row = Row { keyspace: test_keyspace_id(), key: Key::from("k"), record };
        let queued =
            QueuedRow { may_add_values: false, ..QueuedRow::for_test(PARTITION, row, None) };
        let mut batch = [QueueEntry::Row(queued)];
        assert!(full.merge(&mut batch).is_none());
        assert_eq!(batch[0].as_row().map(|queued| queued.status), Some(expected));
    }
}

#[test]
fn large_row_stays_decoded_until_it_is_evicted() {
    let mut replica = CrdtTestReplica::new();
    replica.commit_one(put_input(vec![7_u8; 30 << 10], None)).expect("taken");
    let record = replica.commit_one(put_input("a", None)).expect("taken");
    let location = (replica.keyspace, PARTITION);
    let hot_rows = &replica.hot_rows;
    assert_eq!(hot_rows.locations(), [location]);
    let decoded = hot_rows.take(location, &record);
    assert!(hot_rows.locations().is_empty(), "the cached row must be used");
    hot_rows.put_back(decoded);
    let other = (replica.keyspace, PartitionId(0));
    hot_rows.put_back(hot_rows.take(other, &record));
    assert_eq!(hot_rows.locations(), [other]);
}

#[test]
fn updates_of_one_commit_share_a_patch_of_the_stored_row() {
    let mut replica = CrdtTestReplica::for_records();
    let large = field_update(FieldAction::Set(Bytes::from(vec![b'x'; 8 << 10])));
    let stored = replica.commit_one(update_input(large)).expect("taken");
    let mut batch = ["a", "z"].map(|field| {
        let operation = FieldOperation { field: field.into(), action: FieldAction::Increment(1) };
        let update = RowUpdate::new(CrdtChange::Fields(vec![operation]));
        let update = Some(Box::new(ClientCrdtUpdate::new(update, Timestamp(0), Timestamp(0))));
        let record = RowData::new(Version::NONE, None);
        let row = Row { keyspace: replica.keyspace, key: Key::from("k"), record };
        QueueEntry::Row(QueuedRow { update, ..QueuedRow::for_test(PARTITION, row, None) })
    });
    assert!(replica.merge(&mut batch).is_none());
    add_patches(&replica.store, &mut batch);
    let records = Vec::from_iter(batch.iter().flat_map(QueueEntry::wal_records));
    let [WalRecordRef::ChangedRow(row, patch)] = records[..] else { panic!("{records:?}") };
    assert_eq!(patch.apply_to(&stored).as_ref(), Some(row));
    assert_eq!(decode_record_fields(&row.record).len(), 3);
}

#[test]
fn memtable_shares_a_merged_row_but_not_the_buffer_of_a_peer() {
    let mut owner = CrdtTestReplica::for_records();
    let large = field_update(FieldAction::Set(Bytes::from(vec![b'x'; 8 << 10])));
    let sent = owner.commit_one(update_input(large)).expect("taken");
    let mut replica = CrdtTestReplica::for_records();
    let merged = replica.commit_one(CommitInput::Row(sent.clone())).expect("taken");
    let stored = replica.store.read((replica.keyspace, PARTITION), &Key::from("k"));
    let stored = stored.expect("readable").expect("stored");
    assert!(shares_value(&stored, &merged) && !shares_value(&stored, &sent));
}

#[test]
fn update_that_fails_halfway_leaves_a_hot_row_unchanged() {
    let mut replica = CrdtTestReplica::for_records();
    let large = field_update(FieldAction::Set(Bytes::from(vec![b'x'; 8 << 10])));
    let before = replica.commit_one(update_input(large)).expect("taken");
    let actions = [FieldAction::Set("text".into()), FieldAction::Increment(1)];
    let operations = actions.map(|action| FieldOperation { field: "f".into(), action });
    let failing = RowUpdate::new(CrdtChange::Fields(operations.into()));
    let rejected = replica.commit_one(update_input(failing));
    assert!(matches!(rejected, Err(ReplicaRejection::WrongType { .. })));
    assert_eq!(replica.hot_rows.locations().len(), 1);
    let persist = RowUpdate { expiry: Some(NEVER), ..RowUpdate::new(CrdtChange::Expire) };
    let after = replica.commit_one(update_input(persist)).expect("taken");
    assert_eq!(decode_record_fields(&after), decode_record_fields(&before));
}
