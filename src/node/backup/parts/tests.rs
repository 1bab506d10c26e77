use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_backup::BackupRequest;
use coterie_backup::catalog::BackupRepository;
use coterie_backup::chain::{ChainParts, PartChain};
use coterie_backup::chunk::TARGET_CHUNK_BYTES;
use coterie_backup::manifest::{
    BackupKeyspace, FullCopyReason, JournalPositions, MAX_BUNDLED_CHUNKS, Manifest, is_pack_name,
};
use coterie_backup::pack::read_pack_parts;
use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::keyspace::KeyspaceOptions;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::collection::store::rows::Table;
use coterie_core::kv::{Operation, Reply, Request, RequestOptions};
use coterie_core::load::limits::LimitOptions;
use coterie_core::ring::Partitioning;
use coterie_core::shard::command::Action;
use coterie_core::shard::stored::StoredValue;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{
    Incarnation, Key, MergeStrategy, PartitionId, RowData, Timestamp, Version,
};
use coterie_core::version::merging::merge_records;
use coterie_proto::v1::BackupAction;
use coterie_test_support::ports::free_address;
use futures_util::FutureExt;
use tempfile::TempDir;

use super::quorum::{Changes, reaped_row};
use super::writer::max_chunk_bytes;
use super::*;
use crate::backup::chunk_cursor::{ChunkCursor, ChunkRows};
use crate::config::Config;
use crate::launch::launch_node;
use crate::service::Node;

/// A generous timeout, which only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

const PARTITIONS: u16 = 4;

/// The number of shards of each strong keyspace. It differs from the number of partitions.
const SHARDS: u32 = 8;

/// A single-node cluster with a directory for encrypted backups.
struct BackupFixture {
    node: Arc<Node>,
    dir: TempDir,
}

impl BackupFixture {
    async fn new() -> BackupFixture {
        BackupFixture::with_config(|_| ()).await
    }

    async fn with_config(configure: impl FnOnce(&mut Config)) -> BackupFixture {
        let dir = tempfile::tempdir().unwrap();
        let key_file = dir.path().join("key");
        fs::write(&key_file, "0f".repeat(32)).unwrap();
        fs::set_permissions(&key_file, Permissions::from_mode(0o600)).unwrap();
        let mut config = Config {
            name: "n".to_owned(),
            data_dir: dir.path().join("data"),
            listen: free_address(),
            peer_listen: free_address(),
            is_new_cluster: true,
            partitions: PARTITIONS.into(),
            replication: Replication::with_majority_quorums(1).into(),
            backup_key_file: Some(key_file),
            transfer_bytes_per_second: 0,
            ..Config::default()
        };
        configure(&mut config);
        let node = launch_node(config).await.unwrap();
        let ready = async {
            while !node.cluster.readiness().ready {
                tokio::task::yield_now().await;
            }
            // A node that has just started is throttled, and would write smaller files.
            while node.local.admission.pacing.throttle_factor().percent() < 100 {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, ready).await.unwrap();
        std::fs::create_dir(dir.path().join("backups")).unwrap();
        BackupFixture { node, dir }
    }

    fn backup_worker(&self) -> &BackupWorker {
        &self.node.dispatcher.attached.get().unwrap().backups
    }

    async fn create_keyspace(&self, name: &str, mode: Mode, merge: MergeStrategy) -> KeyspaceId {
        let limits = LimitOptions::default();
        let keyspace = name.to_owned();
        let shards = (mode == Mode::Strong).then_some(SHARDS);
        let command = SystemCommand::CreateKeyspace {
            name: keyspace,
            mode,
            merge,
            shards,
            options: KeyspaceOptions { limits, ..Default::default() },
        };
        let created =
            self.node.cluster.propose_and_wait_until_applied(command, None, |_, state| {
                Some(state.keyspace_named(name)?.id)
            });
        created.await.unwrap()
    }

    fn destination(&self) -> String {
        self.dir.path().join("backups").display().to_string()
    }

    async fn repository(&self) -> BackupRepository {
        let keys = self.backup_worker().read_encryption_keys().await.unwrap();
        BackupRepository::open(&self.destination(), keys).unwrap()
    }

    async fn request(&self, name: &str, partition: u16, base: Option<&BackupPart>) -> PartRequest {
        let id = self.node.cluster.system_state().unwrap().keyspace_named(name).unwrap().id;
        let ownership = &self.backup_worker().ownership;
        let ends = self.backup_worker().journal.ends(&[id]).await;
        let positions = JournalPositions {
            move_epoch: ownership.topology.load().last_move_epoch(PartitionId(partition)),
            owners: ends.into_values().map(|end| (ownership.local_id, end)).collect(),
        };
        PartRequest {
            keyspace: name.to_owned(),
            location: (id, PartitionId(partition)),
            base: base.cloned(),
            journal_ends: JournalEnds { time_ms: ownership.env.wall_ms(), positions },
        }
    }

    async fn run_task(&self, backup: &str, requests: &[PartRequest]) -> Vec<PartOutcome> {
        let options = WriteOptions {
            backup: backup.to_owned(),
            key_fingerprint: self.repository().await.keys.fingerprint(),
            purpose: Purpose::Copy,
        };
        write_parts(self.backup_worker(), &self.destination(), &options, requests).await.unwrap()
    }

    async fn back_up_partition(
        &self,
        backup: &str,
        keyspace: &str,
        partition: u16,
        base: Option<&BackupPart>,
    ) -> BackupPart {
        let request = self.request(keyspace, partition, base).await;
        match self.run_task(backup, &[request]).await.remove(0) {
            PartOutcome::Written(part) => *part,
            outcome => panic!("{outcome:?}"),
        }
    }

    /// Returns the chain of one partition's `parts`, each with the name of its backup.
    async fn chain(&self, parts: &[(&str, &BackupPart)]) -> PartChain {
        let state = self.node.cluster.system_state().unwrap();
        let keyspace = state.keyspace_named("default").unwrap().clone();
        let files = self.repository().await.store.list("").unwrap();
        let mut chains = ChainParts::default();
        for &(backup, part) in parts {
            let mut manifest = Manifest::default();
            manifest.summary.name = backup.to_owned();
            manifest.summary.row_count = part.rows;
            manifest.summary.keyspaces = vec![keyspace.name.clone()];
            manifest.keyspaces =
                vec![BackupKeyspace { keyspace: keyspace.clone(), restoring_from: None }];
            manifest.parts =
                vec![BackupPart { keyspace: keyspace.name.clone(), partition: 0, ..part.clone() }];
            chains.add_backup(backup, &manifest, &|file| files.get(file).copied()).unwrap();
        }
        chains.of("default")[0].clone()
    }

    /// Reads the batches of keys in the chain of `parts`.
    async fn read_batches(&self, parts: &[(&str, &BackupPart)]) -> Vec<ChunkRows> {
        let chain = self.chain(parts).await;
        let repository = self.repository().await;
        let mut cursor = ChunkCursor::new(self.backup_worker(), &repository, &chain, Table::Keys);
        let mut batches = Vec::new();
        while let Some(batch) = cursor.next_batch().await.unwrap() {
            batches.push(batch);
        }
        batches
    }

    /// Returns the last row of each key in the chain of `parts`.
    async fn read_rows(&self, parts: &[(&str, &BackupPart)]) -> BTreeMap<Key, RowData> {
        let mut rows = BTreeMap::new();
        for batch in self.read_batches(parts).await {
            rows.extend(batch.rows);
        }
        rows
    }
}

fn new_part_writer<'t>(task: &'t TaskWriter<'t>) -> PartWriter<'t> {
    PartWriter::new(
        task,
        BackupPart { keyspace: "source".to_owned(), ..BackupPart::default() },
        None,
    )
}

fn partition_of(key: &str) -> PartitionId {
    Partitioning::new(PARTITIONS.into()).unwrap().partition_for_key(&key.into())
}

async fn execute_operation(node: &Node, keyspace: &str, key: &str, operation: Operation) -> Reply {
    let keyspace = Some(Arc::from(keyspace));
    let timeout = Some(TIMEOUT);
    let options = RequestOptions { keyspace, timeout, ..RequestOptions::default() };
    node.kv.call(Request { key: Key::from(key), operation, options }).await.unwrap()
}

async fn read_value(node: &Node, keyspace: &str, key: &str) -> Option<Bytes> {
    execute_operation(node, keyspace, key, Operation::Get { one: false }).await.value
}

/// Returns two keys that are in the same partition but far apart in key order.
fn key_pair_in_same_partition(number: usize) -> [String; 2] {
    ["a", "b"].map(|half| format!("{{t}}{half}/{number:03}"))
}

/// Atomically sets the two keys returned by `key_pair_in_same_partition(number)` to the same value,
/// or deletes both if `value` is `None`.
async fn write_key_pair_atomically(node: &Node, number: usize, value: Option<u64>) {
    // Use large values, so that the partition spans many pages.
    let action = value.map(|value| Action::Put(Bytes::from(format!("{value:04096}"))));
    let action = action.unwrap_or(Action::Delete);
    let keys = key_pair_in_same_partition(number);
    let operations = keys.clone().map(|key| (Key::from(key), action.clone()));
    execute_operation(node, "pairs", &keys[0], Operation::Transact(operations.to_vec())).await;
}

/// Returns the values of the two keys returned by `key_pair_in_same_partition(number)`.
fn key_pair_in(rows: &BTreeMap<Key, RowData>, number: usize) -> [Option<u64>; 2] {
    key_pair_in_same_partition(number).map(|key| {
        let value = StoredValue::from_record(rows.get(&Key::from(key))?).unwrap().value?;
        Some(std::str::from_utf8(&value).unwrap().parse().unwrap())
    })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strong_keyspace_backup_never_contains_a_partial_transaction() {
    const PAIRS: usize = 150;
    let fixture = BackupFixture::new().await;
    let node = &fixture.node;
    fixture.create_keyspace("pairs", Mode::Strong, MergeStrategy::Lww).await;
    for number in 0..PAIRS {
        write_key_pair_atomically(node, number, Some(1)).await;
    }
    let partitioning = Partitioning::new(SHARDS).unwrap();
    let target = partitioning.partition_for_key(&Key::from("{t}")).0;

    // Take a full and an incremental backup while another task keeps writing.
    let stop = Arc::new(AtomicBool::new(false));
    let writing = Arc::clone(node);
    let stopped = Arc::clone(&stop);
    let writer = tokio::spawn(async move {
        let mut value = 1;
        while !stopped.load(SeqCst) {
            value += 1;
            write_key_pair_atomically(&writing, 2 + value as usize % (PAIRS - 2), Some(value))
                .await;
        }
        value
    });
    let full = fixture.back_up_partition("whole", "pairs", target, None).await;
    write_key_pair_atomically(node, 0, None).await;
    write_key_pair_atomically(node, 1, Some(0)).await;
    let later = fixture.back_up_partition("later", "pairs", target, Some(&full)).await;
    stop.store(true, SeqCst);
    assert!(writer.await.unwrap() > 10, "too few writes ran during the backups");
    assert_eq!((full.since, later.since), (None, Some(full.through)));

    let first = fixture.read_rows(&[("whole", &full)]).await;
    let second = fixture.read_rows(&[("whole", &full), ("later", &later)]).await;
    let sums = [&first, &second].map(|rows| {
        let pairs = (0..PAIRS).map(|number| key_pair_in(rows, number));
        let pairs = pairs.inspect(|[a, b]| assert_eq!(a, b, "a pair is torn"));
        pairs.filter_map(|[a, _]| a).sum::<u64>()
    });
    assert!(sums[0] < sums[1], "{sums:?}");
    assert_eq!([0, 1].map(|number| key_pair_in(&first, number)), [[Some(1); 2]; 2]);
    assert_eq!([0, 1].map(|number| key_pair_in(&second, number)), [[None; 2], [Some(0); 2]]);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn forced_recovery_makes_next_backup_non_incremental() {
    let fixture = BackupFixture::new().await;
    let node = &fixture.node;
    let id = fixture.create_keyspace("strong", Mode::Strong, MergeStrategy::Lww).await;
    execute_operation(node, "strong", "k", Operation::Put { value: Bytes::from("v"), ttl: None })
        .await;
    let partitioning = Partitioning::new(SHARDS).unwrap();
    let partition = partitioning.partition_for_key(&Key::from("k"));
    let target = partition.0;
    let group = GroupId::new(id, partition);
    let before = fixture.back_up_partition("before", "strong", target, None).await;

    // Force a recovery of the Raft group from one surviving replica, as if the group had lost its
    // majority.
    let groups = [(group, node.cluster.system_state().unwrap().groups()[&group].generation)].into();
    let command =
        SystemCommand::RecoverGroups { node: fixture.backup_worker().ownership.local_id, groups };
    let recovered = node
        .cluster
        .propose_and_wait_until_applied(command, None, |_, state| state.groups()[&group].survivor);
    let survivor = recovered.await.unwrap();
    let recovered_leader = async {
        while !node
            .raft
            .group_statuses()
            .await
            .iter()
            .any(|status| status.replica == survivor && status.leader.is_some())
        {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, recovered_leader).await.unwrap();
    assert_eq!(read_value(node, "strong", "k").await, Some(Bytes::from("v")));
    let after = fixture.back_up_partition("after", "strong", target, Some(&before)).await;
    let later = fixture.back_up_partition("later", "strong", target, Some(&after)).await;
    assert_eq!((after.since, later.since), (None, Some(after.through)));
    assert!(after.rows > 0);
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_writes_one_pack_that_records_its_parts_and_none_without_changes() {
    let fixture = BackupFixture::new().await;
    let put = || Operation::Put { value: Bytes::from("v"), ttl: None };
    for number in 1..=40 {
        execute_operation(&fixture.node, "default", &number.to_string(), put()).await;
    }
    execute_operation(&fixture.node, "default", "1", Operation::Delete).await;
    let repository = fixture.repository().await;
    let mut parts: Vec<BackupPart> = Vec::new();
    for (backup, deleted, rows) in [("whole", None, 39), ("same", None, 0), ("later", Some("2"), 1)]
    {
        if let Some(key) = deleted {
            execute_operation(&fixture.node, "default", key, Operation::Delete).await;
        }
        let mut requests = Vec::new();
        for partition in 0..PARTITIONS {
            let base = parts.get(usize::from(partition));
            requests.push(fixture.request("default", partition, base).await);
        }
        let written = |outcome| match outcome {
            PartOutcome::Written(part) => *part,
            outcome => panic!("{outcome:?}"),
        };
        parts = fixture.run_task(backup, &requests).await.into_iter().map(written).collect();
        assert_eq!(parts.iter().map(|part| part.rows).sum::<u64>(), rows, "{backup}");
        let files = repository.store.list(&object_name(backup, "")).unwrap();
        assert_eq!(files.len(), usize::from(rows > 0), "{backup}");
        for (name, bytes) in files {
            assert!(is_pack_name(&name), "{name}");
            assert_eq!(read_pack_parts(&repository, &name, bytes).unwrap(), parts);
        }
    }
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn task_ends_once_it_has_copied_enough_rows_for_a_pack() {
    let fixture = BackupFixture::with_config(|config| config.memory = Some(256 << 20)).await;
    let value = Bytes::from(vec![7; 800_000]);
    for number in 0..3 {
        let put = Operation::Put { value: value.clone(), ttl: None };
        execute_operation(&fixture.node, "default", &format!("{{t}}{number}"), put).await;
    }
    let request = fixture.request("default", partition_of("{t}").0, None).await;
    // The parts that start together write different files, because their keyspace names differ.
    let named = |number| PartRequest { keyspace: format!("copy-{number}"), ..request.clone() };
    let outcomes = fixture.run_task("b", &[0, 1, 2, 3].map(named)).await;
    let [PartOutcome::Written(first), _, PartOutcome::Skipped, PartOutcome::Skipped] =
        &outcomes[..]
    else {
        panic!("{outcomes:?}")
    };
    assert_eq!(fixture.read_rows(&[("b", first)]).await.len(), 3);
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn incremental_backup_includes_an_old_value_whose_ttl_has_changed() {
    let fixture = BackupFixture::new().await;
    let node = &fixture.node;
    let put = Operation::Put { value: Bytes::from("v"), ttl: None };
    let version = execute_operation(node, "default", "k", put).await.receipt.version;
    let partition = partition_of("k").0;
    let full = fixture.back_up_partition("full", "default", partition, None).await;
    let same = fixture.back_up_partition("same", "default", partition, Some(&full)).await;
    let expire = Operation::Expire(Ttl::After(Duration::from_secs(3600)));
    execute_operation(node, "default", "k", expire).await;
    let later = fixture.back_up_partition("later", "default", partition, Some(&same)).await;
    assert_eq!([full.rows, same.rows, later.rows], [1, 0, 1]);

    let rows = fixture.read_rows(&[("full", &full), ("same", &same), ("later", &later)]).await;
    let row = &rows[&Key::from("k")];
    assert_eq!(Some(row.version), version);
    assert!(row.expires_at.is_some());
    node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_is_charged_to_the_throttled_rate_limit() {
    let source = BackupFixture::new().await;
    for (name, mode) in [("quorum", Mode::Quorum), ("strong", Mode::Strong)] {
        source.create_keyspace(name, mode, MergeStrategy::Lww).await;
        let put = Operation::Put { value: Bytes::from(vec![7; 4096]), ttl: None };
        execute_operation(&source.node, name, "k", put).await;
        let target =
            BackupFixture::with_config(|config| config.transfer_bytes_per_second = 1).await;
        let is_ready = || target.backup_worker().rate.wait_until_ready().now_or_never().is_some();
        assert!(is_ready(), "{name}");
        for (fixture, action) in [(&source, BackupAction::Create), (&target, BackupAction::Restore)]
        {
            let request = BackupRequest {
                action: action.into(),
                destination: source.destination(),
                name: name.to_owned(),
                keyspaces: vec![name.to_owned()],
                ..BackupRequest::default()
            };
            let progress = Arc::default();
            let operation = fixture.node.backups.run_backup_operation(&request, &progress);
            tokio::time::timeout(TIMEOUT, operation).await.unwrap().unwrap();
        }
        assert!(!is_ready(), "{name}");
        target.node.stop().await;
    }
    source.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rows_keep_the_floor_under_which_they_were_read_if_it_rises_between_two_pages() {
    let fixture = BackupFixture::with_config(|config| {
        config.hints.window = Duration::from_secs(4);
        config.anti_entropy.reap_after = Duration::from_secs(5);
    })
    .await;
    let worker = fixture.backup_worker();
    let source = fixture.create_keyspace("source", Mode::Quorum, MergeStrategy::Record).await;
    let partition = partition_of("k");
    for key in ["k", "{k}next"] {
        let increment = Operation::Increment { by: 4, bounds: Default::default(), ttl: None };
        execute_operation(&fixture.node, "source", key, increment).await;
    }
    let sources = fixture.back_up_partition("full", "source", partition.0, None).await.journals;
    let page = |key: &'static str| Changes {
        keys: BTreeMap::from([(Key::from(key), Timestamp::default())]),
        sources: sources.clone(),
        unreplicated_through: None,
    };
    let task = TaskWriter::new(worker, fixture.repository().await, "later");
    let mut writer = new_part_writer(&task);
    let survey = OwnerSurvey::new(worker, &[]);
    let copy = QuorumCopy { worker, survey: &survey, location: (source, partition) };
    assert_eq!(copy.copy_changes(&page("k"), &mut writer).await.unwrap(), None);
    let floor = copy.read_reap_floor().await.unwrap();
    let rise = worker.ownership.topology.wait_until(|it| it.reap_floor(partition).at > floor);
    tokio::time::timeout(TIMEOUT, rise).await.unwrap();
    assert_eq!(copy.copy_changes(&page("{k}next"), &mut writer).await.unwrap(), None);
    writer.finish().await.unwrap();
    task.store_pack(Vec::new()).await.unwrap();

    let batches = fixture.read_batches(&[("later", &writer.part)]).await;
    let floors: Vec<Timestamp> = batches.iter().map(|batch| batch.reap_floor.unwrap()).collect();
    assert!(
        matches!(floors[..], [first, second] if first <= floor && floor < second),
        "{floors:?}"
    );
    fixture.node.stop().await;
}

#[test]
fn changes_without_an_owner_extend_only_bases_that_the_floor_has_passed() {
    let can_extend = |latest: Option<u64>, floor| {
        let changes = Changes { unreplicated_through: latest.map(Timestamp), ..Changes::default() };
        changes.can_extend_bases(Timestamp(floor))
    };
    assert!(!can_extend(Some(6), 5));
    assert!(can_extend(Some(5), 5));
    assert!(can_extend(Some(6), 0), "nothing has been reaped");
    assert!(can_extend(None, 5), "no owner is missing");
}

#[test]
fn tombstone_of_a_key_without_a_row_hides_only_writes_up_to_the_floor() {
    let survives = |written, entry, floor| {
        let version = Version { timestamp: Timestamp(written), incarnation: Incarnation(1) };
        let row = RowData::new(version, Some(Bytes::from("v")));
        let tombstone = reaped_row(Timestamp(entry), Timestamp(floor)).unwrap();
        merge_records(MergeStrategy::Lww, row, tombstone).value.is_some()
    };
    assert!(survives(9, 9, 5), "the entry has outlived its row");
    assert!(!survives(5, 9, 5), "an earlier row was reaped");
    assert!(!survives(3, 3, 5));
    assert_eq!(reaped_row(Timestamp(9), Timestamp(0)), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quorum_partition_is_copied_in_full_if_the_journal_cannot_be_used() {
    let fixture = BackupFixture::new().await;
    let put = || Operation::Put { value: Bytes::from("v"), ttl: None };
    let partition =
        Partitioning::new(PARTITIONS.into()).unwrap().partition_for_key(&"{t}".into()).0;
    execute_operation(&fixture.node, "default", "{t}old", put()).await;
    let base = fixture.back_up_partition("base", "default", partition, None).await;
    execute_operation(&fixture.node, "default", "{t}new", put()).await;

    let mut moved = base.clone();
    moved.journals.move_epoch.0 += 1;
    // The base refers to a process that never wrote to this journal, as after a rollback.
    let mut rolled_back = base.clone();
    rolled_back.journals.owners.values_mut().for_each(|position| position.run += 100);
    let too_old = BackupPart { through: 0, ..base.clone() };
    let without_positions = BackupPart { journals: JournalPositions::default(), ..base.clone() };
    let cases = [
        (base, None),
        (moved, Some(FullCopyReason::Moved)),
        (rolled_back, Some(FullCopyReason::JournalGap)),
        (too_old, Some(FullCopyReason::BaseTooOld)),
        (without_positions, Some(FullCopyReason::OwnersUnavailable)),
    ];
    for (base, reason) in cases {
        let part = fixture.back_up_partition("next", "default", partition, Some(&base)).await;
        assert_eq!(part.full_copy_reason, reason);
        let expected = if reason.is_some() { (None, 2) } else { (Some(base.through), 1) };
        assert_eq!((part.since, part.rows), expected, "{reason:?}");
        assert_eq!(part.journals.owners.len(), 1, "{reason:?}");
    }
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn part_with_many_chunks_has_few_entries_and_is_read_in_order_from_any_position() {
    let fixture = BackupFixture::new().await;
    let worker = fixture.backup_worker();
    let repository = fixture.repository().await;
    let task = TaskWriter::new(worker, repository.clone(), "b");
    let mut writer = new_part_writer(&task);
    // Each chunk has two batches of one row.
    let value = Bytes::from(vec![7; 1 << 20]);
    let row = |number: u32| {
        (Key::from(number.to_string()), RowData::new(Version::NONE, Some(value.clone())))
    };
    for number in 0..5 {
        writer.add_rows(Table::Keys, &[row(2 * number), row(2 * number + 1)]).await.unwrap();
        writer.flush_chunk(Table::Keys).await.unwrap();
    }
    writer.finish().await.unwrap();
    task.store_pack(Vec::new()).await.unwrap();
    assert_eq!(writer.part.chunks.len(), 3);
    assert_eq!(repository.store.list("b/").unwrap().len(), 2, "the pack and one bundle");

    let chain = fixture.chain(&[("b", &writer.part)]).await;
    let mut cursor = ChunkCursor::new(worker, &repository, &chain, Table::Keys);
    let mut positions = Vec::new();
    for number in 0..10 {
        positions.push((number, cursor.position()));
        assert!(cursor.next_batch().await.unwrap().unwrap().rows == [row(number)], "{number}");
    }
    assert!(cursor.next_batch().await.unwrap().is_none());
    for (number, position) in positions.into_iter().rev() {
        cursor.seek(position);
        assert!(cursor.next_batch().await.unwrap().unwrap().rows == [row(number)], "{number}");
    }
    fixture.node.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn full_bundle_is_followed_by_another() {
    let fixture = BackupFixture::new().await;
    let task = TaskWriter::new(fixture.backup_worker(), fixture.repository().await, "b");
    let mut writer = new_part_writer(&task);
    let rows = [(Key::from("k"), RowData::new(Version::NONE, None))];
    for number in 0..5 {
        // Repeat the first bundled chunk, which is faster than syncing a thousand files.
        if number == 3 {
            let first = writer.bundled[0].clone();
            writer.bundled.resize(MAX_BUNDLED_CHUNKS - 1, first);
            writer.part.rows += MAX_BUNDLED_CHUNKS as u64 - 2;
        }
        writer.add_rows(Table::Keys, &rows).await.unwrap();
        writer.flush_chunk(Table::Keys).await.unwrap();
    }
    writer.finish().await.unwrap();
    let counts: Vec<u64> = writer.part.chunks.iter().map(|entry| entry.rows).collect();
    assert_eq!(counts, [1, 1, MAX_BUNDLED_CHUNKS as u64, 1]);
    assert!(writer.part.is_consistent());
    fixture.node.stop().await;
}

#[test]
fn chunk_size_follows_the_memory_limit() {
    assert_eq!(max_chunk_bytes(Some(256 << 20)), 2 << 20);
    for memory in [Some(2 << 30), Some(1 << 40), None] {
        assert_eq!(max_chunk_bytes(memory), TARGET_CHUNK_BYTES);
    }
}
