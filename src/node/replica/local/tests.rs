//! Tests of a node's storage for Raft groups and keyspaces, from the commit queue through restarts.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::message::{
    ReadMode, ReplicaReadResult, ReplicaRejection, RequestId, Scan, ScanPage,
};
use coterie_core::planted::PlantedBug;
use coterie_core::quorum::gate::{Operation, Origin, Permit, Request, decide};
use coterie_core::raft::entry::{Entry, HardState, LogPosition, LogStart, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::types::{Epoch, GroupId, Key, LogIndex, ReplicaId, RowData, Term, Version};
use coterie_core::types::{KeyspaceId, MergeStrategy, Moment, PartitionId, Row};
use coterie_core::version::dvv::CrdtRow;
use coterie_core::version::update::CrdtChange;
use coterie_storage::encryption::testing::fixed_key_cipher;
use coterie_storage::files::testing::MemoryFiles;
use coterie_storage::group_log::StoredLog;
use coterie_storage::memory::{MemoryDisk, MemoryEngine};
use coterie_storage::wal::{GroupChange, GroupRecord};
use futures_util::future::BoxFuture;
use tokio::sync::oneshot;

use super::*;
use crate::context::env::{BlockingJob, Sleep, SystemEnv};
use crate::context::tasks::NodeTasks;
use crate::replica::KeyLookup;
use crate::replica::committer::CommittedWrite;
use crate::replica::committer::{CommitListener, ReapedRows, ReplyTo, RowSubmission};

const GROUP: GroupId = GroupId::for_test(3);
const REPLICA: ReplicaId = ReplicaId(30);
const PARTITION: PartitionId = PartitionId(3);

/// A node's storage on an in-memory disk.
struct LocalStorageFixture {
    files: MemoryFiles,
    disk: Arc<MemoryDisk>,
    replica: Arc<LocalNode>,
    tasks: NodeTasks,
}

/// Forwards commit outcomes to waiting tasks.
struct CommitOutcomeForwarder;

impl CommitListener for CommitOutcomeForwarder {
    fn on_committed(&self, reply_to: ReplyTo, outcome: Result<CommittedWrite, ReplicaRejection>) {
        match reply_to {
            ReplyTo::Waiter(waiter) => waiter.send(outcome.map(drop)).unwrap(),
            ReplyTo::Discard => {}
            _ => panic!("unexpected reply destination: {reply_to:?}"),
        }
    }
}

impl LocalStorageFixture {
    fn new() -> LocalStorageFixture {
        LocalStorageFixture::open(MemoryFiles::default(), MemoryDisk::new())
    }

    fn open(files: MemoryFiles, disk: Arc<MemoryDisk>) -> LocalStorageFixture {
        LocalStorageFixture::with_env(files, disk, Arc::new(SystemEnv::new()))
    }

    fn with_env(
        files: MemoryFiles,
        disk: Arc<MemoryDisk>,
        env: Arc<dyn Env>,
    ) -> LocalStorageFixture {
        let mut config = Config::default();
        config.storage.wal_segment_bytes = 4096;
        config.storage.max_wal_queue_bytes = 1000;
        let resources = NodeResources {
            env,
            files: Arc::new(files.clone()),
            engine: Arc::new(MemoryEngine::open(Arc::clone(&disk))),
        };
        let replica = LocalNode::open(&config, resources, None).unwrap();
        LocalStorageFixture { files, disk, replica, tasks: NodeTasks::new() }
    }

    /// Starts the commit task.
    fn start_committer(&self) {
        let committer = Arc::clone(&self.replica.committer);
        let stop = self.tasks.stop_signal();
        self.tasks
            .spawn(async move { committer.run(Arc::new(CommitOutcomeForwarder), stop).await });
    }

    /// Simulates a process restart, which loses everything that the engine has not made durable.
    async fn restart(self) -> LocalStorageFixture {
        self.tasks.stop().await;
        let LocalStorageFixture { files, disk, replica, .. } = self;
        drop(replica);
        let restarted = LocalStorageFixture::open(files, disk);
        restarted.start_committer();
        restarted
    }

    async fn commit(&self, records: Vec<WalRecord>) -> Result<(), ReplicaRejection> {
        let (sender, outcome) = oneshot::channel();
        self.replica.committer.submit_raft_records(records, ReplyTo::Waiter(sender))?;
        outcome.await.unwrap()
    }

    fn stored_value(&self, row: &Row) -> Option<Bytes> {
        let record = self.replica.store.read((row.keyspace, PARTITION), &row.key).unwrap();
        record.and_then(|record| record.value)
    }

    fn stored_raft_log(&self) -> Option<StoredLog> {
        self.replica.committer.group_logs.lock().get(GROUP).cloned()
    }
}

fn numbered_row(number: u64) -> Row {
    let version = Version { timestamp: Timestamp(number), incarnation: Incarnation(1) };
    let value = Some(Bytes::from(format!("value {number}").repeat(21)));
    let record = RowData::new(version, value);
    Row { keyspace: KeyspaceId::DEFAULT, key: Key::from(format!("key {number}")), record }
}

fn numbered_rows_record(numbers: [u64; 2]) -> WalRecord {
    WalRecord::Rows(numbers.map(|number| (PARTITION, numbered_row(number))).into())
}

fn empty_log_start() -> LogStart {
    let position = LogPosition::default();
    LogStart { position, membership: Membership::default(), membership_index: LogIndex(0) }
}

fn raft_entry_at(index: u64) -> Entry {
    let payload = Payload::Command(Bytes::from(format!("command {index}")));
    Entry { term: Term(1), index: LogIndex(index), payload }
}

fn initial_raft_group_record() -> WalRecord {
    WalRecord::Group(GroupRecord::for_new_replica(
        GROUP,
        REPLICA,
        HardState::default(),
        empty_log_start(),
    ))
}

fn raft_append_record(entries: Vec<Entry>) -> WalRecord {
    let change = GroupChange::Entries(entries);
    WalRecord::Group(GroupRecord { group: GROUP, replica: REPLICA, change })
}

/// Returns the expected group log with entries up to index `last`.
fn expected_raft_log_up_to(last: u64) -> StoredLog {
    let entries = (1..=last).map(raft_entry_at).collect();
    StoredLog {
        replica: REPLICA,
        hard_state: HardState::default(),
        start: empty_log_start(),
        entries,
    }
}

#[tokio::test]
async fn raft_state_survives_wal_truncation() {
    let fixture = LocalStorageFixture::new();
    fixture.start_committer();
    fixture
        .commit(vec![
            initial_raft_group_record(),
            raft_append_record(vec![raft_entry_at(1), raft_entry_at(2)]),
        ])
        .await
        .unwrap();
    // Fill several segments, then checkpoint so that the first ones are deleted.
    for number in (0..60).step_by(2) {
        fixture.commit(vec![numbered_rows_record([number, number + 1])]).await.unwrap();
    }
    let segments = fixture.replica.committer.wal.lock().stats().segments;
    assert!(segments > 3, "{segments} segments");
    fixture.replica.flush_and_close_wal().await;
    assert_eq!(fixture.replica.health.failure_cause(), None);
    assert!(fixture.replica.committer.wal.lock().stats().segments < segments);
    // The Raft log must survive a restart after the truncation, and another restart after a later
    // append.
    let fixture = fixture.restart().await;
    assert_eq!(fixture.stored_raft_log(), Some(expected_raft_log_up_to(2)));
    fixture.commit(vec![raft_append_record(vec![raft_entry_at(3)])]).await.unwrap();
    let fixture = fixture.restart().await;
    assert_eq!(fixture.stored_raft_log(), Some(expected_raft_log_up_to(3)));
    for number in 0..60 {
        assert_eq!(
            fixture.stored_value(&numbered_row(number)),
            numbered_row(number).record.value,
            "{number}"
        );
    }
}

#[tokio::test]
async fn free_disk_space_is_known_before_the_flusher_runs() {
    let fixture = LocalStorageFixture::new();
    assert_ne!(fixture.replica.metrics.disk_free_bytes.get(), 0);
}

/// The WAL ends with a Raft record that contains no row, and the node receives no further writes.
/// The node must still delete its plaintext WAL segments after encryption is enabled, even though
/// no new row advances the engine's checkpoint past that record.
#[tokio::test]
async fn idle_node_deletes_plaintext_wal_after_enabling_encryption() {
    let mut fixture = LocalStorageFixture::new();
    fixture.start_committer();
    fixture.commit(vec![initial_raft_group_record(), numbered_rows_record([1, 2])]).await.unwrap();
    fixture.replica.flush_and_close_wal().await;
    fixture.commit(vec![raft_append_record(vec![raft_entry_at(1)])]).await.unwrap();
    fixture.files = fixture.files.with_cipher(Some(fixed_key_cipher()));
    let fixture = fixture.restart().await;
    let has_plaintext = || fixture.replica.committer.wal.lock().has_leftover_plaintext_segments();
    assert!(has_plaintext());
    fixture.tasks.spawn(Arc::clone(&fixture.replica).run_flusher(fixture.tasks.stop_signal()));
    let deletion = async {
        while has_plaintext() {
            tokio::task::yield_now().await;
        }
    };
    let result = tokio::time::timeout(Duration::from_secs(10), deletion).await;
    assert!(
        result.is_ok(),
        "plaintext WAL segments remain: {:?}",
        fixture.replica.committer.wal.lock().stats()
    );
    assert_eq!(fixture.stored_raft_log(), Some(expected_raft_log_up_to(1)));
}

#[tokio::test]
async fn encryption_is_incomplete_until_dropped_keyspaces_are_deleted() {
    let files = MemoryFiles::default().with_cipher(Some(fixed_key_cipher()));
    let env = Arc::new(SystemEnv::new());
    let fixture = LocalStorageFixture::with_env(files, MemoryDisk::new(), env);
    let replica = &fixture.replica;
    replica.identity.update(|identity| identity.encrypted = false).unwrap();
    replica.store.create_keyspace(KeyspaceId(7)).unwrap();
    fixture.flush().await;
    replica.store.drop_keyspace(KeyspaceId(7), Moment(0));
    let mut encryption = Box::pin(Arc::clone(replica).encrypt_plaintext_data());
    assert!(tokio::time::timeout(Duration::from_secs(1), &mut encryption).await.is_err());
    assert!(replica.has_plaintext_data());

    replica.store.drop_early().unwrap();
    tokio::time::timeout(Duration::from_secs(30), encryption).await.unwrap();
    assert!(!replica.has_plaintext_data());
}

#[tokio::test]
async fn rows_of_raft_commands_are_visible_and_recovered_from_wal() {
    let fixture = LocalStorageFixture::new();
    fixture.start_committer();
    fixture
        .commit(vec![
            initial_raft_group_record(),
            raft_append_record(vec![raft_entry_at(1)]),
            numbered_rows_record([1, 2]),
        ])
        .await
        .unwrap();
    assert_eq!(fixture.stored_value(&numbered_row(2)), numbered_row(2).record.value);
    let fixture = fixture.restart().await;
    for number in [1, 2] {
        assert_eq!(fixture.stored_value(&numbered_row(number)), numbered_row(number).record.value);
    }
    assert_eq!(fixture.stored_raft_log(), Some(expected_raft_log_up_to(1)));
    assert!(
        fixture.replica.clock.highest_timestamp() >= Timestamp(2),
        "the clock must start above the timestamps in the WAL"
    );
}

fn row_in_keyspace(keyspace: u32, number: u64) -> Row {
    Row { keyspace: KeyspaceId(keyspace), ..numbered_row(number) }
}

impl LocalStorageFixture {
    fn permit(
        &self,
        operation: Operation,
        keyspace: KeyspaceId,
    ) -> Result<Permit, ReplicaRejection> {
        let request = Request::new(operation, Origin::Client, (keyspace, PARTITION), Epoch(0));
        Ok(decide(&self.replica.local_state(request.location), &request)?)
    }

    fn write(&self, row: Row) -> Result<(), ReplicaRejection> {
        self.replica.committer.submit([RowSubmission {
            permit: self.permit(Operation::Write, row.keyspace)?,
            row,
            update: None,
            reaped: ReapedRows::default(),
            deadline: Moment(u64::MAX),
            reply_to: ReplyTo::Discard,
        }])
    }

    fn read(&self, keyspace: u32) -> Result<ReplicaReadResult, ReplicaRejection> {
        let key = Key::from("key 1");
        let keyspace = KeyspaceId(keyspace);
        let partition = PARTITION;
        let lookup = KeyLookup {
            keyspace,
            partition,
            key,
            want: ReadMode::Version,
            origin: Origin::Client,
            epoch: Epoch(0),
            floor: Default::default(),
            deadline: Moment(u64::MAX),
        };
        self.replica.read(&self.permit(Operation::Read, keyspace)?, &lookup)
    }

    fn scan(&self, keyspace: u32) -> Result<ScanPage, ReplicaRejection> {
        let permit = self.permit(Operation::Scan, KeyspaceId(keyspace))?;
        self.replica.scan_partition_page(
            &permit,
            &Scan {
                request: RequestId(1),
                keyspace: KeyspaceId(keyspace),
                partition: PARTITION,
                after: None,
                epoch: coterie_core::types::Epoch(0),
                compare: None,
                max_page_bytes: 1000,
                floor: Default::default(),
            },
        )
    }

    /// Flushes all memtables and checks that the node has not failed.
    async fn flush(&self) {
        for _ in 0..2 {
            self.replica.store.freeze_memtable();
            while !self.replica.store.flush_batch(100).unwrap().done {}
        }
        self.replica.store.checkpoint().unwrap();
        assert_eq!(self.replica.health.failure_cause(), None);
    }
}

#[tokio::test]
async fn unknown_keyspace_is_rejected_without_failing_node() {
    let fixture = LocalStorageFixture::new();
    fixture.start_committer();
    assert_eq!(fixture.write(row_in_keyspace(7, 1)), Err(ReplicaRejection::NotServing));
    assert_eq!(fixture.read(7), Err(ReplicaRejection::NotServing));
    assert_eq!(fixture.scan(7), Err(ReplicaRejection::NotServing));
    // A Raft group's rows are accepted even for an unknown keyspace, because a Raft entry may
    // arrive before the node learns about the entry's keyspace.
    let rows = WalRecord::Rows(vec![(PARTITION, row_in_keyspace(7, 1))]);
    fixture.commit(vec![rows]).await.unwrap();
    fixture.flush().await;
    assert_eq!(fixture.stored_value(&row_in_keyspace(7, 1)), numbered_row(1).record.value);
    fixture.replica.store.create_keyspace(KeyspaceId(8)).unwrap();
    assert_eq!(fixture.write(row_in_keyspace(8, 1)), Ok(()));
    assert!(fixture.read(8).is_ok() && fixture.scan(8).is_ok());
}

#[tokio::test]
async fn keyspace_missing_from_engine_is_recovered_from_wal() {
    let fixture = LocalStorageFixture::new();
    fixture.start_committer();
    fixture.replica.store.create_keyspace(KeyspaceId(7)).unwrap();
    fixture.commit(vec![WalRecord::Rows(vec![(PARTITION, row_in_keyspace(7, 1))])]).await.unwrap();
    let fixture = fixture.restart().await;
    assert!(
        !fixture.replica.store.has_keyspace(KeyspaceId(7)),
        "no checkpoint has persisted the keyspace yet"
    );
    fixture.flush().await;
    assert_eq!(fixture.stored_value(&row_in_keyspace(7, 1)), numbered_row(1).record.value);
    assert!(fixture.replica.store.has_keyspace(KeyspaceId(7)));
}

#[tokio::test]
async fn dropped_keyspace_stays_dropped_after_restart() {
    let fixture = LocalStorageFixture::new();
    fixture.start_committer();
    fixture.replica.store.create_keyspace(KeyspaceId(7)).unwrap();
    fixture.commit(vec![WalRecord::Rows(vec![(PARTITION, row_in_keyspace(7, 1))])]).await.unwrap();
    fixture.flush().await;
    fixture.commit(vec![WalRecord::DropKeyspace(KeyspaceId(7))]).await.unwrap();
    assert_eq!(fixture.write(row_in_keyspace(7, 2)), Err(ReplicaRejection::KeyspaceDropped));
    assert_eq!(fixture.read(7), Err(ReplicaRejection::KeyspaceDropped));
    assert_eq!(fixture.scan(7), Err(ReplicaRejection::KeyspaceDropped));
    let fixture = fixture.restart().await;
    assert_eq!(
        fixture.read(7),
        Err(ReplicaRejection::KeyspaceDropped),
        "the drop must be replayed from the WAL"
    );
    fixture.flush().await;
    let fixture = fixture.restart().await;
    assert_eq!(fixture.stored_value(&row_in_keyspace(7, 1)), None);
    assert!(!fixture.replica.store.keyspaces().contains(&KeyspaceId(7)));
}

#[tokio::test]
async fn raft_records_bypass_queue_limit_until_wal_fails() {
    let fixture = LocalStorageFixture::new();
    let (sender, _outcome) = oneshot::channel();
    let mut reply_to = Some(ReplyTo::Waiter(sender));
    let mut submit = |number| {
        let reply_to = reply_to.take().unwrap_or(ReplyTo::Discard);
        let row = numbered_row(number);
        let update = None;
        let permit = Permit::for_test(PARTITION, Origin::Internal);
        let deadline = Moment(u64::MAX);
        fixture.replica.committer.submit([RowSubmission {
            reaped: ReapedRows::default(),
            row,
            update,
            permit,
            deadline,
            reply_to,
        }])
    };
    let rejected = (0..100).find_map(|number| submit(number).err());
    assert_eq!(rejected, Some(ReplicaRejection::Overloaded));
    let queued = fixture.replica.committer.queued_record_count();
    let group_records =
        || vec![initial_raft_group_record(), raft_append_record(vec![raft_entry_at(1)])];
    fixture.replica.committer.submit_raft_records(group_records(), ReplyTo::Discard).unwrap();
    assert_eq!(fixture.replica.committer.queued_record_count(), queued + 2);
    fixture.replica.health.mark_failed("a test".to_owned());
    let rejected = fixture.replica.committer.submit_raft_records(group_records(), ReplyTo::Discard);
    assert_eq!(rejected, Err(ReplicaRejection::LogFailed));
}

/// An environment whose timers never fire, and whose monotonic clock advances only by 100 µs for
/// each blocking job. A commit that waits for more writes therefore waits until they arrive.
#[derive(Default)]
struct EnvWithoutTimers {
    system: SystemEnv,
    now_us: AtomicU64,
    /// If set, the next blocking job waits until the sender is dropped.
    gate: Mutex<Option<oneshot::Receiver<()>>>,
}

impl Env for EnvWithoutTimers {
    fn now(&self) -> Moment {
        Moment(self.now_us.load(Ordering::Relaxed))
    }

    fn wall_ms(&self) -> u64 {
        self.system.wall_ms()
    }

    fn random(&self) -> u64 {
        self.system.random()
    }

    fn sleep_until(&self, _moment: Moment) -> Sleep {
        Sleep::Right(Box::pin(std::future::pending::<()>()))
    }

    fn run_blocking(&self, job: BlockingJob) -> BoxFuture<'static, ()> {
        self.now_us.fetch_add(100, Ordering::Relaxed);
        let gate = self.gate.lock().take();
        Box::pin(async move {
            if let Some(gate) = gate {
                let _closed = gate.await;
            }
            job();
        })
    }
}

type CommitOutcome = oneshot::Receiver<Result<(), ReplicaRejection>>;

impl LocalStorageFixture {
    fn start_without_timers() -> LocalStorageFixture {
        let env = Arc::new(EnvWithoutTimers::default());
        let fixture = LocalStorageFixture::with_env(MemoryFiles::default(), MemoryDisk::new(), env);
        fixture.start_committer();
        fixture
    }

    /// Queues one row for each of `writers` concurrent writers.
    fn submit_rows(&self, writers: u64) -> Vec<CommitOutcome> {
        let mut outcomes = Vec::new();
        let submissions = (0..writers).map(|number| {
            let (sender, outcome) = oneshot::channel();
            outcomes.push(outcome);
            RowSubmission {
                reaped: ReapedRows::default(),
                row: numbered_row(number),
                update: None,
                permit: Permit::for_test(PARTITION, Origin::Internal),
                deadline: Moment(u64::MAX),
                reply_to: ReplyTo::Waiter(sender),
            }
        });
        self.replica.committer.submit(submissions).unwrap();
        outcomes
    }
}

async fn wait_until_committed(outcomes: Vec<CommitOutcome>) {
    for outcome in outcomes {
        let result = tokio::time::timeout(Duration::from_secs(10), outcome).await;
        result.expect("the commit must not wait for more writes").unwrap().unwrap();
    }
}

/// Regression test: commits used to wait whenever the write rate was high, although writers that
/// await their acknowledgments cannot supply more writes.
#[tokio::test]
async fn few_fast_writers_skip_group_commit_delay() {
    let fixture = LocalStorageFixture::start_without_timers();
    for writers in [1, 8] {
        for _ in 0..250 {
            wait_until_committed(fixture.submit_rows(writers)).await;
        }
    }
}

#[tokio::test]
async fn many_writers_share_a_commit() {
    let fixture = LocalStorageFixture::start_without_timers();
    wait_until_committed(fixture.submit_rows(20)).await;
    let commits = fixture.replica.committer.metrics.wal_commits.get();
    let mut outcomes = fixture.submit_rows(1);
    tokio::task::yield_now().await;
    assert_eq!(fixture.replica.committer.queued_record_count(), 1);
    outcomes.extend(fixture.submit_rows(11));
    wait_until_committed(outcomes).await;
    assert_eq!(fixture.replica.committer.metrics.wal_commits.get(), commits + 1);
}

/// Regression test: even with many writers, Raft records must be committed immediately. They used
/// to wait for further writes that never arrived.
#[tokio::test]
async fn raft_records_skip_group_commit_delay() {
    let fixture = LocalStorageFixture::start_without_timers();
    wait_until_committed(fixture.submit_rows(20)).await;
    let committed = fixture.commit(vec![initial_raft_group_record()]);
    let result = tokio::time::timeout(Duration::from_secs(10), committed).await;
    result.expect("Raft records must not wait for more writes").unwrap();
}

#[tokio::test]
async fn gap_in_raft_log_fails_the_node() {
    let fixture = LocalStorageFixture::new();
    fixture.start_committer();
    let gap = raft_append_record(vec![raft_entry_at(5)]);
    assert_eq!(
        fixture.commit(vec![initial_raft_group_record(), gap]).await,
        Err(ReplicaRejection::InDoubt)
    );
    let failure = fixture.replica.health.failure_cause().unwrap();
    assert!(
        failure.contains("gap in the Raft log of group 1/3: entry 5 follows entry 0"),
        "{failure}"
    );
}

/// Each start from the same identity file must get a different generation number, even if the
/// stored generation is ahead of the clock. Distinct generations let a node detect that another
/// process is running from a copy of its data directory, so that the two do not both serve
/// requests.
#[test]
fn node_started_from_copied_directory_gets_distinct_generation() {
    let files = MemoryFiles::default();
    let env = SystemEnv::new();
    let mut identity = load_or_create_identity(&env, &files, None).unwrap();
    identity.generation = env.wall_ms() + 300_000;
    identity.store(&files).unwrap();
    let starts = (0..20).map(|_| load_or_create_identity(&env, &files, None).unwrap().generation);
    let starts: std::collections::BTreeSet<u64> = starts.collect();
    assert!(starts.len() > 15, "{starts:?}");
    assert!(starts.first().is_some_and(|first| *first > identity.generation));
}

impl LocalStorageFixture {
    /// Commits `row`, but stalls its first blocking job until the returned sender is dropped.
    async fn stalled_on(row: Row) -> (LocalStorageFixture, oneshot::Sender<()>, CommitOutcome) {
        let (gate, closed) = oneshot::channel();
        let env =
            Arc::new(EnvWithoutTimers { gate: Mutex::new(Some(closed)), ..Default::default() });
        let fixture =
            LocalStorageFixture::with_env(MemoryFiles::default(), MemoryDisk::new(), env.clone());
        fixture.start_committer();
        let outcome = fixture.submit_row(row);
        while env.gate.lock().is_some() {
            tokio::task::yield_now().await;
        }
        (fixture, gate, outcome)
    }

    fn submit_row(&self, row: Row) -> CommitOutcome {
        let (sender, outcome) = oneshot::channel();
        let reply_to = ReplyTo::Waiter(sender);
        let deadline = Moment(u64::MAX);
        let row = RowSubmission {
            reaped: ReapedRows::default(),
            row,
            update: None,
            permit: Permit::for_test(PARTITION, Origin::Internal),
            deadline,
            reply_to,
        };
        self.replica.committer.submit([row]).unwrap();
        outcome
    }
}

/// Returns a row that is large enough to be merged in a blocking job.
fn sibling_row(writer: u64) -> Row {
    sibling_row_of_size(writer, 5 << 10)
}

fn sibling_row_of_size(writer: u64, bytes: usize) -> Row {
    let merge = MergeStrategy::Siblings;
    let dot = Version { timestamp: Timestamp(writer), incarnation: Incarnation(writer) };
    let put = CrdtChange::Put(vec![b'v'; bytes].into());
    let row = CrdtRow::default().with_change(merge, dot, put, None);
    let record = row.to_record().unwrap();
    Row { keyspace: KeyspaceId::from_parts(1, merge), key: Key::from("k"), record }
}

#[tokio::test]
async fn small_merge_needs_no_blocking_job() {
    let env = Arc::new(EnvWithoutTimers::default());
    let fixture =
        LocalStorageFixture::with_env(MemoryFiles::default(), MemoryDisk::new(), env.clone());
    fixture.start_committer();
    let row = sibling_row_of_size(1, 10);
    wait_until_committed(vec![fixture.submit_row(row.clone())]).await;
    // Only blocking jobs advance this clock, and a duplicate is merged but not logged.
    let before = env.now();
    wait_until_committed(vec![fixture.submit_row(row)]).await;
    assert_eq!(env.now(), before);
}

#[tokio::test]
async fn slow_merge_does_not_delay_other_writes() {
    let (fixture, gate, mut merged) = LocalStorageFixture::stalled_on(sibling_row(1)).await;
    wait_until_committed(fixture.submit_rows(1)).await;
    assert!(merged.try_recv().is_err());
    drop(gate);
    wait_until_committed(vec![merged]).await;
}

#[tokio::test]
async fn partition_drop_removes_the_rows_that_await_their_merge() {
    for bug in [Some(PlantedBug::BarrierOvertakesMerges), None] {
        PlantedBug::set(bug);
        let row = sibling_row(1);
        let (fixture, gate, first) = LocalStorageFixture::stalled_on(row.clone()).await;
        let second = fixture.submit_row(sibling_row(2));
        drop(gate);
        fixture.commit(vec![WalRecord::DropPartition(row.keyspace, PARTITION)]).await.unwrap();
        wait_until_committed(vec![first, second]).await;
        assert_eq!(fixture.stored_value(&row).is_some(), bug.is_some());
    }
}

/// Reports the conflict in each acknowledgment.
struct ConflictForwarder(tokio::sync::mpsc::Sender<Option<Version>>);

impl CommitListener for ConflictForwarder {
    fn on_committed(&self, _: ReplyTo, outcome: Result<CommittedWrite, ReplicaRejection>) {
        self.0.try_send(outcome.unwrap().stored.conflict).unwrap();
    }
}

#[tokio::test]
async fn write_conflicts_with_the_commit_ahead_of_it() {
    for bug in [Some(PlantedBug::CommitReadsStaleStore), None] {
        PlantedBug::set(bug);
        let (gate, closed) = oneshot::channel();
        let env =
            Arc::new(EnvWithoutTimers { gate: Mutex::new(Some(closed)), ..Default::default() });
        let fixture =
            LocalStorageFixture::with_env(MemoryFiles::default(), MemoryDisk::new(), env.clone());
        let (sender, mut conflicts) = tokio::sync::mpsc::channel(2);
        let committer = Arc::clone(&fixture.replica.committer);
        let stop = fixture.tasks.stop_signal();
        fixture.tasks.spawn(committer.run(Arc::new(ConflictForwarder(sender)), stop));
        let first = numbered_row(5);
        fixture.write(first.clone()).unwrap();
        while env.gate.lock().is_some() {
            tokio::task::yield_now().await;
        }
        let second = RowSubmission {
            reaped: ReapedRows::default(),
            row: Row { key: first.key.clone(), ..numbered_row(9) },
            update: None,
            permit: Permit::for_test(PARTITION, Origin::Client),
            deadline: Moment(u64::MAX),
            reply_to: ReplyTo::Local(RequestId(0), Some(numbered_row(4).record.version)),
        };
        fixture.replica.committer.submit([second]).unwrap();
        drop(gate);
        assert_eq!(conflicts.recv().await, Some(None));
        assert_eq!(conflicts.recv().await, Some(bug.is_none().then_some(first.record.version)));
    }
}

#[tokio::test]
async fn failed_commit_affects_neither_reads_nor_the_commit_ahead_of_it() {
    let (fixture, gate, first) = LocalStorageFixture::stalled_on(numbered_row(1)).await;
    let second = fixture.submit_row(numbered_row(2));
    drop(gate);
    let gap = vec![initial_raft_group_record(), raft_append_record(vec![raft_entry_at(5)])];
    assert_eq!(fixture.commit(gap).await, Err(ReplicaRejection::InDoubt));
    assert_eq!(first.await.unwrap(), Ok(()));
    assert_eq!(second.await.unwrap(), Err(ReplicaRejection::InDoubt));
    assert!(fixture.stored_value(&numbered_row(1)).is_some());
    assert_eq!(fixture.stored_value(&numbered_row(2)), None);
}

#[tokio::test]
async fn write_that_duplicates_a_copied_row_is_logged() {
    for row in [numbered_row(1), sibling_row(1)] {
        let fixture = LocalStorageFixture::start_without_timers();
        let (sender, copied) = oneshot::channel();
        let reply_to = ReplyTo::Waiter(sender);
        let deadline = Moment(u64::MAX);
        let copy = RowSubmission {
            reaped: ReapedRows::default(),
            row: row.clone(),
            update: None,
            permit: Permit::for_test(PARTITION, Origin::Internal),
            deadline,
            reply_to,
        };
        fixture.replica.bulk.submit([copy]).unwrap();
        wait_until_committed(vec![copied]).await;
        assert_eq!(fixture.stored_value(&row), row.record.value);
        let logged = || fixture.replica.metrics.wal_records.get();
        assert_eq!(logged(), u64::from(row.keyspace.merge_strategy().is_crdt()));
        wait_until_committed(vec![fixture.submit_row(row)]).await;
        assert_eq!(logged(), 1);
    }
}

#[tokio::test]
async fn tombstone_supersedes_only_the_rows_for_which_it_is_not_reaped() {
    let value = numbered_row(1);
    let tombstone =
        Row { record: RowData::new(numbered_row(5).record.version, None), ..value.clone() };
    let before = ReapedRows::up_to(Timestamp(4));
    let after = ReapedRows::up_to(Timestamp(5));
    let cases: [(&[ReapedRows], bool); 3] =
        [(&[before], false), (&[after], true), (&[before, after], false)];
    for is_logged in [true, false] {
        for (copies, is_stored) in cases {
            let fixture = LocalStorageFixture::start_without_timers();
            let commit = |row: &Row, copies: &[ReapedRows]| {
                let mut outcomes = Vec::new();
                let page = copies.iter().map(|reaped| {
                    let (sender, outcome) = oneshot::channel();
                    outcomes.push(outcome);
                    RowSubmission {
                        row: row.clone(),
                        update: None,
                        permit: Permit::for_test(PARTITION, Origin::Internal),
                        reaped: *reaped,
                        deadline: Moment(u64::MAX),
                        reply_to: ReplyTo::Waiter(sender),
                    }
                });
                match is_logged {
                    true => fixture.replica.committer.submit(page).unwrap(),
                    false => fixture.replica.bulk.submit(page).unwrap(),
                }
                wait_until_committed(outcomes)
            };
            commit(&tombstone, &[before]).await;
            commit(&value, copies).await;
            commit(&tombstone, &[after]).await;
            assert_eq!(
                fixture.stored_value(&value).is_some(),
                is_stored,
                "{copies:?}, {is_logged}"
            );
        }
    }
}
