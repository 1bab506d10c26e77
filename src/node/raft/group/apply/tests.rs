//! Tests of how a single Raft replica applies commands and serves reads.
//!
//! The tests put the store into a state in which reads from the storage engine may block. The
//! replica must then read rows in the background, which is called a fetch.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use coterie_core::collection::header::CollectionHeader;
use coterie_core::listing::{KeyRange, ListRange};
use coterie_core::load::shares::UserId;
use coterie_core::message::RequestId;
use coterie_core::raft::RaftOptions;
use coterie_core::raft::membership::Membership;
use coterie_core::shard::command::{
    Action, Command, Operation, Precondition, SessionTag, SetUpdate, TxnOp,
};
use coterie_core::shard::expiry::ExpiryScanEvent;
use coterie_core::shard::machine::MAX_TXN_READ_BYTES;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::range_delete::BatchSize;
use coterie_core::shard::reply::CommandReply;
use coterie_core::types::{
    ClientId, Expiry, GroupId, Key, KeyspaceId, Lsn, Moment, NodeId, PartitionId, ReplicaId,
    Timestamp,
};
use coterie_storage::engine::Engine;
use coterie_storage::memory::{MemoryDisk, MemoryEngine};
use coterie_storage::sled::SledEngine;
use coterie_storage::wal::WalRecord;
use tokio::sync::oneshot;

use super::*;
use crate::machine::fetch::{FetchResult, MAX_FETCHED_BYTES};
use crate::machine::pending::Requester;
use crate::machine::rewrites::RewriteBudget;
use crate::raft::open::initial_state_for_new_replica;

const KEYSPACE: KeyspaceId = GroupId::for_test(3).keyspace;

/// A replica that is the only voter of its Raft group. The test controls when its background row
/// reads (fetches) run, and when its applied changes are written to the store.
struct TestReplica {
    store: Arc<Store>,
    group: GroupReplica,
    fetches: Vec<RowFetch>,
    /// Applied changes, with their rows, that have not been written to the store yet.
    unpublished: Vec<(AppliedChanges, Vec<(PartitionId, Row)>)>,
    lsn: u64,
    values: Arc<MemoryBudget>,
    responses: Vec<GroupResult>,
    is_write_paused: bool,
}

impl TestReplica {
    fn new() -> TestReplica {
        TestReplica::with_engine(Arc::new(MemoryEngine::open(MemoryDisk::new())))
    }

    fn with_engine(engine: Arc<dyn Engine>) -> TestReplica {
        let store = Arc::new(Store::new(engine).unwrap());
        store.create_keyspace(KEYSPACE).unwrap();
        let id = GroupId::for_test(3);
        let local_id = ReplicaId(1);
        let voters = Membership::initial(BTreeMap::from([(local_id, NodeId(1))]));
        let init = initial_state_for_new_replica(id, local_id, voters, &store).unwrap();
        let options = RaftOptions {
            election_ticks: 4,
            heartbeat_ticks: 1,
            lease_ticks: 4,
            max_append_bytes: 1 << 20,
            max_appends_in_flight: 4,
            max_uncommitted_bytes: 1 << 20,
            lease_reads: false,
        };
        let group = GroupReplica::new(init, options, RewriteBudget::new(&store), 1, 0);
        let (fetches, unpublished, values, responses) = Default::default();
        let mut replica = TestReplica {
            store,
            group,
            fetches,
            unpublished,
            lsn: 0,
            values,
            responses,
            is_write_paused: false,
        };
        for tick in 1..20 {
            replica.group.raft.tick(tick);
            replica.step_and_write_changes();
        }
        assert!(replica.group.raft.is_leader());
        replica
    }

    /// Steps the group until it is idle, treating every WAL write as immediately durable.
    fn step_until_idle(&mut self) {
        loop {
            let values = Arc::clone(&self.values);
            let mut effects =
                StepEffects { max_record_bytes: 1 << 20, values, ..StepEffects::default() };
            effects.is_write_paused = self.is_write_paused;
            self.group.handle_ready(&self.store, &mut effects).unwrap();
            self.responses.extend(effects.responses.into_iter().map(|(_, response)| response));
            self.fetches.append(&mut effects.fetches);
            let rows = |record: &WalRecord| match record {
                WalRecord::Rows(rows) => Some(rows.clone()),
                _ => None,
            };
            let mut batch = effects.batch;
            self.group.add_write_to_batch(&mut batch, effects.max_record_bytes);
            batch.finalize();
            let rows: Vec<_> = batch.all_records().filter_map(rows).collect();
            self.unpublished.extend(batch.applied_changes.into_values().zip(rows));
            match batch.writers.is_empty() {
                true => return,
                false => self.group.raft.advance(),
            }
        }
    }

    /// Writes the applied changes to the store, as if their WAL write had completed.
    fn write_changes_to_store(&mut self) {
        for (changes, rows) in std::mem::take(&mut self.unpublished) {
            self.lsn += 1;
            self.store.publish_rows(Lsn(self.lsn), rows.into_iter(), Moment(self.lsn));
            self.group.on_changes_durable(&changes);
        }
    }

    fn step_and_write_changes(&mut self) {
        self.step_until_idle();
        self.write_changes_to_store();
    }

    /// Flushes the memtable to the engine. Reading the flushed rows may then block, so the replica
    /// has to fetch them in the background.
    fn flush_memtable(&mut self) {
        assert!(self.store.freeze_memtable());
        while !self.store.flush_batch(100).unwrap().done {}
        assert!(self.store.is_dirty());
    }

    fn propose_append(&mut self, key: &str, tail: &'static str) -> oneshot::Receiver<GroupResult> {
        self.propose_transaction(&[(key, append_action(tail))])
    }

    fn propose_transaction(
        &mut self,
        operations: &[(&str, Action)],
    ) -> oneshot::Receiver<GroupResult> {
        let to_operation = |(key, action): &(&str, Action)| TxnOp {
            keyspace: KEYSPACE,
            key: Key::from(*key),
            action: action.clone(),
        };
        self.propose_operation(Operation::Write(operations.iter().map(to_operation).collect()))
    }

    fn propose_operation(&mut self, operation: Operation) -> oneshot::Receiver<GroupResult> {
        let timestamp = Timestamp(self.lsn);
        let max_value_bytes = 1 << 20;
        let command = Command { timestamp, max_value_bytes, ..Command::new(operation) };
        let (sender, response) = oneshot::channel();
        let requester = Requester::Local(sender);
        assert!(self.group.propose(command.encode(), UserId::ANONYMOUS, requester).is_none());
        response
    }

    /// Proposes one-byte appends to `key`, and returns how many are not rejected immediately.
    fn propose_appends_as(&mut self, user: UserId, key: &str, count: u64) -> usize {
        let op = TxnOp { keyspace: KEYSPACE, key: Key::from(key), action: append_action("x") };
        let operation = Operation::Write([op].into_iter().collect());
        let command = Command { max_value_bytes: 1 << 20, ..Command::new(operation) }.encode();
        let requesters = (0..count).map(|number| Requester::Peer(NodeId(2), RequestId(number)));
        let rejections = requesters.map(|it| self.group.propose(command.clone(), user, it));
        rejections.filter(Option::is_none).count()
    }

    fn start_read(&mut self, target: ReadTarget) -> oneshot::Receiver<GroupResult> {
        let (sender, response) = oneshot::channel();
        let requester = Requester::Local(sender);
        let read = PendingRead { keyspace: KEYSPACE, target, requester, share: None };
        let applied = self.group.machine.applied_state().position.index;
        self.group.pending.queue_read_until_applied(applied, read);
        self.step_until_idle();
        response
    }

    /// Runs all queued fetches against the current store.
    fn run_fetches(&mut self) -> Vec<FetchResult> {
        self.fetches.drain(..).map(|fetch| fetch.run(&self.store, &self.values)).collect()
    }

    /// Passes the results of completed fetches to the group and steps it. Returns the responses to
    /// the client reads that those fetches completed.
    fn deliver_fetches(&mut self, fetched: Vec<FetchResult>) -> Vec<GroupResult> {
        let responses =
            fetched.into_iter().filter_map(|result| self.group.on_fetch_completed(result.data));
        let responses = responses.map(|(_, response)| response).collect();
        self.step_until_idle();
        responses
    }

    /// Writes a value of `MAX_FETCHED_BYTES` bytes to each key, so that a single row fills an
    /// entire fetch.
    fn put_values_that_each_fill_a_fetch(&mut self, keys: &[&str]) {
        for key in keys {
            self.propose_transaction(&[(key, Action::Put(vec![7; MAX_FETCHED_BYTES].into()))]);
            self.step_and_write_changes();
        }
        self.responses.clear();
    }

    fn stored_value(&self, key: &str) -> Option<Bytes> {
        let record =
            self.group.row_view(&self.store).read_record(KEYSPACE, &Key::from(key)).unwrap()?;
        record_value(&record)
    }
}

fn append_action(tail: &'static str) -> Action {
    Action::Append(Bytes::from_static(tail.as_bytes()))
}

fn record_value(record: &coterie_core::types::RowData) -> Option<Bytes> {
    coterie_core::shard::stored::StoredValue::from_record(record).unwrap().value
}

fn response_key_values(response: GroupResult) -> Vec<(String, Bytes)> {
    match response.unwrap() {
        GroupResponse::Read { record, .. } => {
            let value = record.as_ref().and_then(record_value);
            value.into_iter().map(|value| (String::new(), value)).collect()
        }
        GroupResponse::Listed { page, .. } => {
            let rows = page.rows.into_iter();
            rows.map(|(key, record)| (key.to_string(), record.value.unwrap())).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn read_target_for_all_keys() -> ReadTarget {
    ReadTarget::Range(Box::new(ListRange {
        max_rows: 100,
        max_bytes: 1 << 20,
        ..ListRange::default()
    }))
}

/// Regression test: concurrent listings of large values blocked the driver for seconds.
#[test]
fn driver_does_not_scan_a_clean_engine() {
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["a"]);
    replica.flush_memtable();
    replica.store.checkpoint().unwrap();
    replica.start_read(read_target_for_all_keys());
    assert_eq!(replica.run_fetches().len(), 1);
}

#[test]
fn fetched_keys_only_page_holds_no_large_value() {
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["a"]);
    replica.flush_memtable();
    let range = ListRange { max_rows: 1, max_bytes: 1, keys_only: true, ..ListRange::default() };
    replica.start_read(ReadTarget::Range(Box::new(range)));
    let fetched = replica.run_fetches();
    let FetchedData::Read(_, _, Ok(read)) = &fetched[0].data else { panic!("expected a page") };
    assert!(record_value(&read.page.rows[0].1).unwrap().is_empty());
    let response = replica.deliver_fetches(fetched).remove(0);
    assert_eq!(response_key_values(response), [("a".to_owned(), Bytes::new())]);
}

#[test]
fn range_delete_sees_stored_and_recently_applied_rows() {
    let mut replica = TestReplica::new();
    let put = |key| (key, Action::Put(Bytes::from_static(b"v")));
    replica.propose_transaction(&["a", "b/1", "b/2", "c"].map(put));
    replica.step_and_write_changes();
    let delete_range = || Operation::DeleteRange {
        keys: Box::new(KeyRange::with_prefix(b"b/")),
        atomic: true,
        size: BatchSize::Ordinary,
    };
    // None of these changes reaches the store, so each command finds them only in the overlay.
    replica.propose_transaction(&[("b/1", Action::Delete), put("b/3"), put("b/4")]);
    replica.propose_operation(delete_range());
    replica.propose_transaction(&[put("b/5")]);
    let _response = replica.propose_operation(delete_range());
    replica.step_until_idle();
    while !replica.fetches.is_empty() {
        let fetched = replica.run_fetches();
        replica.deliver_fetches(fetched);
    }
    let deleted = |response: &GroupResult| match response {
        Ok(GroupResponse::Proposed(reply)) => match CommandReply::decode(reply).unwrap() {
            CommandReply::RangeDeleted { deleted, reached: None } => Some(deleted),
            _ => None,
        },
        other => panic!("{other:?}"),
    };
    assert_eq!(replica.responses.iter().filter_map(deleted).collect::<Vec<_>>(), [3, 1]);
    let keys = ["a", "b/1", "b/2", "b/3", "b/4", "b/5", "c"].into_iter();
    let remaining: Vec<_> = keys.filter(|key| replica.stored_value(key).is_some()).collect();
    assert_eq!(remaining, ["a", "c"]);
    assert_eq!(replica.group.machine.applied_state().digest.rows, 2);
}

fn set_action(add: &'static str, remove: &'static str) -> Action {
    let add = [Bytes::from(add)].into();
    Action::UpdateSet(SetUpdate { add, remove: [Bytes::from(remove)].into(), seed: 7 })
}

/// Returns a replica whose set "s" has the members "a" and "b". Reading the set requires a fetch.
fn replica_with_flushed_set() -> (TestReplica, ReadTarget) {
    let mut replica = TestReplica::new();
    replica.propose_transaction(&[("s", set_action("a", "x")), ("s", set_action("b", "x"))]);
    replica.step_and_write_changes();
    let header = CollectionHeader::decode(replica.stored_value("s").unwrap(), None).unwrap();
    replica.flush_memtable();
    (replica, ReadTarget::Set(Key::from("s"), header.id))
}

fn run_all_fetches(replica: &mut TestReplica) -> usize {
    let mut rounds = 0;
    while !replica.fetches.is_empty() {
        let fetched = replica.run_fetches();
        replica.deliver_fetches(fetched);
        rounds += 1;
        assert!(rounds < 10, "the command never has all of its rows");
    }
    rounds
}

#[test]
fn set_update_fetches_its_members_and_a_read_in_flight_sees_it() {
    let (mut replica, target) = replica_with_flushed_set();
    replica.start_read(target);
    let read = replica.run_fetches();
    replica.propose_transaction(&[("s", set_action("c", "a"))]);
    replica.step_until_idle();
    assert_eq!(run_all_fetches(&mut replica), 2, "one fetch for the header, one for the members");
    replica.write_changes_to_store();
    let response = replica.deliver_fetches(read).remove(0);
    assert_eq!(response_key_values(response), [(String::new(), Bytes::from(r#"["b","c"]"#))]);
}

/// Reads the set "s", which must exist.
fn read_set(replica: &mut TestReplica) -> GroupResult {
    let header = CollectionHeader::decode(replica.stored_value("s").unwrap(), None).unwrap();
    replica.start_read(ReadTarget::Set(Key::from("s"), header.id));
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched).remove(0)
}

#[test]
fn set_that_has_just_shrunk_is_not_reported_as_too_large() {
    let mut replica = TestReplica::new();
    let large_members = || (b'0'..b'8').map(|byte| Bytes::from(vec![byte; 400_000]));
    replica.propose_transaction(&[("s", set_action("a", "x"))]);
    for member in large_members() {
        let update = SetUpdate { add: [member].into(), ..SetUpdate::default() };
        replica.propose_transaction(&[("s", Action::UpdateSet(update))]);
        replica.step_and_write_changes();
    }
    let header = replica.stored_value("s").unwrap();
    assert_eq!(response_key_values(read_set(&mut replica)), [(String::new(), header)]);
    for member in large_members() {
        let update = SetUpdate { remove: [member].into(), ..SetUpdate::default() };
        replica.propose_transaction(&[("s", Action::UpdateSet(update))]);
        replica.step_until_idle();
    }
    assert_eq!(read_set(&mut replica).unwrap_err(), ForwardRejection::Storage);
    replica.write_changes_to_store();
    let members = Bytes::from(r#"["a"]"#);
    assert_eq!(response_key_values(read_set(&mut replica)), [(String::new(), members)]);
}

#[test]
fn small_members_of_a_set_count_against_the_value_budget() {
    let mut replica = TestReplica::new();
    let add = (0..1000).map(|number| Bytes::from(format!("{number:08}"))).collect();
    let update = SetUpdate { add, ..SetUpdate::default() };
    replica.propose_transaction(&[("s", Action::UpdateSet(update))]);
    replica.step_and_write_changes();
    replica.values = Arc::new(MemoryBudget::new(1));
    let response = read_set(&mut replica).unwrap();
    assert_eq!(read_set(&mut replica).unwrap_err(), ForwardRejection::Overloaded);
    drop(response);
    assert_eq!(replica.values.values.used_bytes(), 0);
}

#[test]
fn read_of_a_replaced_set_returns_the_new_header() {
    let (mut replica, target) = replica_with_flushed_set();
    replica.start_read(target);
    let read = replica.run_fetches();
    replica.propose_transaction(&[("s", Action::Delete), ("s", set_action("c", "x"))]);
    replica.step_until_idle();
    run_all_fetches(&mut replica);
    let response = replica.deliver_fetches(read).remove(0);
    let header = replica.stored_value("s").unwrap();
    assert_eq!(response_key_values(response), [(String::new(), header)]);
}

#[test]
fn commands_wait_for_their_rows_and_apply_in_order() {
    let mut replica = TestReplica::new();
    for (key, tail) in [("a", "1"), ("b", "1")] {
        replica.propose_append(key, tail);
        replica.step_and_write_changes();
    }
    replica.flush_memtable();
    for (key, tail) in [("a", "2"), ("b", "2"), ("a", "3")] {
        replica.propose_append(key, tail);
        replica.step_until_idle();
    }
    let [fetch] = replica.fetches.as_slice() else { panic!("expected exactly one fetch") };
    assert!(
        matches!(&fetch.request, FetchRequest::Rows(_, keys) if keys.next.len() + keys.later.len() == 1)
    );
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched);
    // The second and third commands arrived after the fetch for the first command had started, so
    // that fetch did not cover them. A second fetch reads the rows for both of these commands.
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched);
    assert!(replica.fetches.is_empty());
    replica.write_changes_to_store();
    assert_eq!(replica.stored_value("a"), Some(Bytes::from_static(b"123")));
    assert_eq!(replica.stored_value("b"), Some(Bytes::from_static(b"12")));
}

#[test]
fn read_includes_writes_applied_during_fetch() {
    for publish in [false, true] {
        let mut replica = TestReplica::new();
        for key in ["a", "b"] {
            replica.propose_append(key, "1");
            replica.step_and_write_changes();
        }
        replica.flush_memtable();
        let row = replica.start_read(ReadTarget::Key(Key::from("a")));
        let list = replica.start_read(read_target_for_all_keys());
        // Run the fetches for both reads now, but deliver their results only after another write
        // has been applied. The responses must still include that write.
        let fetched = replica.run_fetches();
        assert_eq!(fetched.len(), 2);
        replica.propose_append("a", "2");
        replica.step_until_idle();
        let rows = replica.run_fetches();
        replica.deliver_fetches(rows);
        if publish {
            replica.write_changes_to_store();
        }
        let responses: Vec<_> =
            replica.deliver_fetches(fetched).into_iter().map(response_key_values).collect();
        let a = Bytes::from_static(b"12");
        let b = Bytes::from_static(b"1");
        let listed = vec![("a".to_owned(), a.clone()), ("b".to_owned(), b)];
        assert_eq!(responses, [vec![(String::new(), a)], listed], "published: {publish}");
        drop((row, list));
        replica.write_changes_to_store();
        assert!(replica.group.overlay.keys().is_empty(), "the overlay is trimmed");
    }
}

/// Regression test: a command used to be applied to a fetched row even though a newer write had
/// already replaced that row. As a result, the replicas diverged.
#[test]
fn stale_fetch_does_not_override_newer_write() {
    let mut replica = TestReplica::new();
    replica.propose_append("a", "1");
    replica.step_and_write_changes();
    replica.flush_memtable();
    replica.propose_append("a", "2");
    replica.step_until_idle();
    let fetched = replica.run_fetches();
    // After a checkpoint, store reads no longer block. The group therefore reads the row directly
    // and applies the command without waiting for the background fetch. The row that the fetch
    // returns is then out of date.
    replica.store.checkpoint().unwrap();
    replica.step_and_write_changes();
    assert_eq!(replica.stored_value("a"), Some(Bytes::from_static(b"12")));
    // The next command commits in the same step in which the stale fetch is delivered.
    replica.propose_append("a", "3");
    let mut effects = StepEffects { max_record_bytes: 1 << 20, ..StepEffects::default() };
    replica.group.handle_ready(&replica.store, &mut effects).unwrap();
    replica.group.add_write_to_batch(&mut effects.batch, effects.max_record_bytes);
    replica.group.raft.advance();
    replica.deliver_fetches(fetched);
    replica.write_changes_to_store();
    assert_eq!(replica.stored_value("a"), Some(Bytes::from_static(b"123")));
    assert!(replica.group.overlay.keys().is_empty(), "the overlay is trimmed");
}

/// Regression test: when a command needed two rows, the replica used to fetch one row, then discard
/// it to fetch the other, and so on. It never had both rows at once.
#[test]
fn refetch_includes_rows_fetched_earlier() {
    let mut replica = TestReplica::new();
    for key in ["a", "b"] {
        replica.propose_append(key, "1");
        replica.step_and_write_changes();
    }
    replica.flush_memtable();
    let expect = Precondition::Value(Bytes::from_static(b"something else"));
    replica.propose_transaction(&[("a", Action::Check(expect)), ("a", Action::Delete)]);
    replica.step_until_idle();
    let fetched = replica.run_fetches();
    replica.propose_transaction(&[("a", append_action("2")), ("b", append_action("2"))]);
    replica.step_until_idle();
    replica.deliver_fetches(fetched);
    let [fetch] = replica.fetches.as_slice() else {
        panic!("expected one fetch for the second command")
    };
    assert!(matches!(&fetch.request, FetchRequest::Rows(_, keys) if keys.next.len() == 2));
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched);
    replica.write_changes_to_store();
    assert!(replica.fetches.is_empty());
    assert_eq!(replica.stored_value("b"), Some(Bytes::from_static(b"12")));
}

/// If a fetch skipped cached rows, two rows that do not fit in the row cache together would evict
/// each other in every round.
#[test]
fn fetch_includes_cached_rows_of_the_next_command() {
    let dir = tempfile::tempdir().unwrap();
    let engine = SledEngine::open(&dir.path().join("engine"), 8 << 20).unwrap();
    let mut replica = TestReplica::with_engine(Arc::new(engine));
    let append_to_both = [("a", append_action("1")), ("b", append_action("1"))];
    replica.propose_transaction(&append_to_both);
    replica.step_until_idle();
    run_all_fetches(&mut replica);
    replica.write_changes_to_store();
    replica.flush_memtable();
    // This read loads only the first row into the row cache.
    assert_eq!(replica.stored_value("a"), Some(Bytes::from_static(b"1")));
    replica.propose_transaction(&append_to_both);
    replica.step_until_idle();
    let [fetch] = replica.fetches.as_slice() else { panic!("expected exactly one fetch") };
    assert!(matches!(&fetch.request, FetchRequest::Rows(_, keys) if keys.next.len() == 2));
    assert_eq!(run_all_fetches(&mut replica), 1);
    assert_eq!(replica.stored_value("b"), Some(Bytes::from_static(b"11")));
}

#[test]
fn read_is_refetched_after_snapshot() {
    for delivered_during_install in [true, false] {
        let mut replica = TestReplica::new();
        replica.propose_append("a", "1");
        replica.step_and_write_changes();
        replica.flush_memtable();
        let mut response = replica.start_read(ReadTarget::Key(Key::from("a")));
        let fetched = replica.run_fetches();
        replica.group.installing = true;
        let (before, after) =
            if delivered_during_install { (fetched, vec![]) } else { (vec![], fetched) };
        assert!(replica.deliver_fetches(before).is_empty());
        let local_id = ReplicaId(1);
        let no_members = Membership::default();
        let reopened = initial_state_for_new_replica(
            GroupId::for_test(3),
            local_id,
            no_members,
            &replica.store,
        )
        .unwrap();
        replica.group.install_snapshot_state(reopened.machine);
        assert!(replica.deliver_fetches(after).is_empty());
        assert!(response.try_recv().is_err(), "the read waits for a new fetch");
        let fetched = replica.run_fetches();
        let responses = replica.deliver_fetches(fetched);
        let values = responses.into_iter().map(response_key_values).next().unwrap();
        assert_eq!(values[0].1, Bytes::from_static(b"1"));
        assert_eq!(replica.group.pending_request_count(), 0);
    }
}

/// Returns a write of a value that expires after one second.
fn expiring_write(keyspace: KeyspaceId) -> Operation {
    let actions = [append_action("1"), Action::SetExpiry(Some(Expiry(1000)))];
    let operations = actions.map(|action| TxnOp { keyspace, key: Key::from("a"), action });
    Operation::Write(operations.into_iter().collect())
}

#[test]
fn leader_removes_value_once_it_has_expired() {
    let mut replica = TestReplica::new();
    replica.propose_operation(expiring_write(KEYSPACE));
    replica.step_and_write_changes();
    replica.group.propose_removal_of_expired_values(999);
    replica.step_and_write_changes();
    assert!(replica.stored_value("a").is_some());
    replica.group.propose_removal_of_expired_values(1000);
    replica.step_and_write_changes();
    assert_eq!(replica.stored_value("a"), None);
    assert!(replica.group.expiry_index.expired_entries(u64::MAX).is_empty());
}

#[test]
fn restarted_replica_needs_an_expiry_scan_only_if_a_value_expires() {
    let needs_scan_after_restart = |replica: &TestReplica| {
        let id = GroupId::for_test(3);
        let init =
            initial_state_for_new_replica(id, ReplicaId(1), Membership::default(), &replica.store);
        init.unwrap().expiry_index.needs_scan(0)
    };
    let mut replica = TestReplica::new();
    assert!(!needs_scan_after_restart(&replica));
    replica.propose_operation(expiring_write(KEYSPACE));
    replica.step_and_write_changes();
    assert!(needs_scan_after_restart(&replica));
    replica.group.propose_removal_of_expired_values(1000);
    replica.step_and_write_changes();
    assert!(!needs_scan_after_restart(&replica));
}

#[test]
fn expiry_index_is_rebuilt_only_after_snapshot() {
    let mut replica = TestReplica::new();
    replica.group.expiry_index.on_scan_event(ExpiryScanEvent::Started);
    replica.propose_operation(expiring_write(KEYSPACE));
    replica.step_and_write_changes();
    assert!(
        replica.group.expiry_index.is_scanned
            && replica.group.expiry_index.expired_entries(1000).len() == 1
    );
    let local_id = ReplicaId(1);
    let no_members = Membership::default();
    let reopened =
        initial_state_for_new_replica(GroupId::for_test(3), local_id, no_members, &replica.store)
            .unwrap();
    replica.group.install_snapshot_state(reopened.machine);
    let expiry_index = &mut replica.group.expiry_index;
    assert!(
        !expiry_index.is_scanned && expiry_index.expired_entries(1000).is_empty(),
        "a snapshot invalidates the expiry index"
    );
    expiry_index.on_scan_event(ExpiryScanEvent::Started);
    // A new replica that replaces this one on the same node inherits the old replica's rows, so it
    // also keeps the expiry index.
    assert!(replica.group.into_replacement_state(ReplicaId(2)).expiry_index.is_scanned);
}

#[test]
fn row_needed_by_several_commands_is_fetched_once() {
    let mut replica = TestReplica::new();
    for key in ["a", "b"] {
        replica.propose_append(key, "1");
        replica.step_and_write_changes();
    }
    replica.flush_memtable();
    for key in ["a", "b", "b", "b"] {
        replica.propose_append(key, "2");
        replica.step_until_idle();
    }
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched);
    let [fetch] = replica.fetches.as_slice() else { panic!("expected exactly one fetch") };
    assert!(
        matches!(&fetch.request, FetchRequest::Rows(_, keys) if keys.next.len() + keys.later.len() == 1)
    );
}

#[test]
fn command_reads_rows_beyond_fetch_limit_directly() {
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["a", "b", "c", "d"]);
    replica.flush_memtable();
    replica.propose_transaction(&[("a", append_action("1")), ("b", append_action("1"))]);
    replica.propose_append("c", "1");
    replica.propose_append("d", "1");
    replica.step_until_idle();
    // Each row fills a whole fetch, so each fetch must complete exactly one of the three commands.
    // The fetch for one command must not also load the rows of the next command.
    for count in 1..=3 {
        let fetched = replica.run_fetches();
        replica.deliver_fetches(fetched);
        assert_eq!(replica.responses.len(), count);
    }
    replica.write_changes_to_store();
    for key in ["a", "b", "c", "d"] {
        assert_eq!(replica.stored_value(key).unwrap().len(), MAX_FETCHED_BYTES + 1, "{key}");
    }
}

#[test]
fn values_that_the_coordinator_has_reserved_memory_for_are_never_dropped() {
    let keys = ["a", "b", "c", "d"];
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&keys);
    replica.values = Arc::new(MemoryBudget::new(1));
    for key in keys {
        let take = TxnOp { keyspace: KEYSPACE, key: Key::from(key), action: Action::GetAndDelete };
        let command = Command {
            timestamp: Timestamp(replica.lsn),
            max_result_bytes: Some(u32::MAX),
            ..Command::new(Operation::Write([take].into()))
        };
        let requester = Requester::Local(oneshot::channel().0);
        assert!(replica.group.propose(command.encode(), UserId::ANONYMOUS, requester).is_none());
    }
    replica.step_and_write_changes();
    assert_eq!(replica.responses.iter().filter(|response| response.is_ok()).count(), keys.len());
    assert!(replica.values.values.used_bytes() >= keys.len() * MAX_FETCHED_BYTES);
}

#[test]
fn responses_over_memory_limit_report_whether_request_was_applied() {
    use ForwardRejection::{Overloaded, ResponseDropped};
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["a", "b", "c"]);
    replica.values = Arc::new(MemoryBudget::new(MAX_FETCHED_BYTES));
    replica.start_read(ReadTarget::Key(Key::from("a")));
    replica.start_read(ReadTarget::Key(Key::from("a")));
    replica.propose_transaction(&[("a", Action::Read)]);
    for key in ["b", "c"] {
        replica.propose_transaction(&[(key, Action::GetAndSet(Bytes::new()))]);
    }
    replica.step_and_write_changes();
    let rejections: Vec<_> =
        replica.responses.iter().map(|response| response.as_ref().err().copied()).collect();
    assert_eq!(rejections, [None, Some(Overloaded), Some(Overloaded), None, Some(ResponseDropped)]);
    assert_eq!(
        replica.stored_value("c"),
        Some(Bytes::new()),
        "the write was applied despite the unknown outcome"
    );
    replica.responses.clear();
    assert_eq!(replica.values.values.used_bytes(), 0);

    replica.flush_memtable();
    replica.start_read(ReadTarget::Key(Key::from("a")));
    replica.start_read(ReadTarget::Key(Key::from("a")));
    let fetched = replica.run_fetches();
    assert!(matches!(replica.deliver_fetches(fetched)[..], [Ok(_), Err(Overloaded)]));
}

#[test]
fn throttled_group_does_not_refetch_rows() {
    let mut replica = TestReplica::new();
    replica.propose_append("a", "1");
    replica.step_and_write_changes();
    replica.flush_memtable();
    replica.propose_append("a", "2");
    replica.step_until_idle();
    for fetched in replica.run_fetches() {
        replica.group.on_fetch_completed(fetched.data);
    }
    let mut effects = StepEffects { apply_budget_bytes: Some(0), ..StepEffects::default() };
    replica.group.handle_ready(&replica.store, &mut effects).unwrap();
    assert!(effects.is_throttled && effects.applied.is_empty());
    replica.step_and_write_changes();
    assert_eq!(replica.stored_value("a"), Some(Bytes::from_static(b"12")));
    assert!(replica.fetches.is_empty() && replica.group.overlay.keys().is_empty());
}

#[test]
fn held_proposals_of_one_user_leave_space_for_others() {
    let mut replica = TestReplica::new();
    // A queued call makes the leader hold all proposals.
    replica.group.leader_calls().start_reclaiming(ProcedureId::RECLAIM_GARBAGE, Bytes::new(), 0);
    let command = Bytes::from(vec![0; 1 << 20]);
    let mut propose = |user| {
        let requester = Requester::Local(oneshot::channel().0);
        replica.group.propose(command.clone(), UserId(user), requester).is_none()
    };
    assert_eq!((0..20).filter(|_| propose(1)).count(), 12);
    assert!(propose(2));
}

#[test]
fn rewrites_of_one_user_are_limited_until_they_are_applied() {
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["large"]);
    assert_eq!(replica.propose_appends_as(UserId(1), "large", 100), 48);
    assert_eq!(replica.propose_appends_as(UserId(1), "small", 100), 100);
    assert_eq!(replica.propose_appends_as(UserId(2), "large", 5), 5);
    replica.step_and_write_changes();
    assert!(replica.fetches.is_empty());
    assert_eq!(replica.stored_value("large").unwrap().len(), MAX_FETCHED_BYTES + 53);
    assert_eq!(replica.propose_appends_as(UserId(1), "large", 1), 1);
}

#[test]
fn retry_of_an_executed_rewrite_is_served_while_new_rewrites_are_rejected() {
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["large"]);
    let op = TxnOp { keyspace: KEYSPACE, key: Key::from("large"), action: append_action("x") };
    let session = SessionTag {
        client: ClientId(1),
        started_ms: 1000,
        sequence: 1,
        acknowledged: 0,
        request: None,
    };
    let command = Command {
        timestamp: Timestamp::from_wall_ms(session.started_ms),
        max_value_bytes: 1 << 20,
        session: Some(session),
        ..Command::new(Operation::Write([op].into_iter().collect()))
    };
    let requester = || Requester::Peer(NodeId(3), RequestId(0));
    assert!(replica.group.propose(command.encode(), UserId(1), requester()).is_none());
    replica.step_and_write_changes();
    assert_eq!(replica.propose_appends_as(UserId(1), "large", 100), 48);
    assert!(replica.group.propose(command.encode(), UserId(1), requester()).is_none());
    replica.step_and_write_changes();
    assert_eq!(replica.responses.first(), replica.responses.last());
    assert_eq!(replica.stored_value("large").unwrap().len(), MAX_FETCHED_BYTES + 49);
}

#[test]
fn former_leader_releases_its_charges_and_redirects_parked_proposals() {
    let mut replica = TestReplica::new();
    replica.put_values_that_each_fill_a_fetch(&["large"]);
    replica.flush_memtable();
    // The first eight count as values of the maximum size, and the others are parked.
    assert_eq!(replica.propose_appends_as(UserId(1), "large", 10), 10);
    assert_eq!(replica.group.rewrites.charged_bytes(), 8 << 20);
    replica.group.raft.step_down();
    replica.step_until_idle();
    assert_eq!(replica.group.rewrites.charged_bytes(), 0);
    run_all_fetches(&mut replica);
    let is_redirect =
        |response: &&GroupResult| matches!(response, Err(ForwardRejection::NotLeader { .. }));
    assert_eq!(replica.responses.iter().filter(is_redirect).count(), 2);
}

#[test]
fn rewrites_of_flushed_values_are_admitted_by_their_fetched_size() {
    let mut replica = TestReplica::new();
    replica.propose_append("small", "x");
    replica.put_values_that_each_fill_a_fetch(&["large"]);
    replica.flush_memtable();
    for key in ["large", "small"] {
        assert_eq!(replica.propose_appends_as(UserId(1), key, 100), 100);
    }
    // This cancels one parked append to each key.
    replica.group.rewrites.cancel_request(NodeId(2), RequestId(99));
    replica.step_until_idle();
    run_all_fetches(&mut replica);
    let rejected = replica.responses.iter().filter(|response| response.is_err()).count();
    assert_eq!(replica.responses.len(), 198);
    assert!((40..99).contains(&rejected), "{rejected}");
    assert_eq!(replica.stored_value("large").unwrap().len(), MAX_FETCHED_BYTES + 99 - rejected);
    assert_eq!(replica.stored_value("small").unwrap().len(), 100);
}

fn delete_prefix(prefix: &str) -> Operation {
    Operation::DeleteRange {
        size: BatchSize::Ordinary,
        keys: Box::new(KeyRange::with_prefix(prefix.as_bytes())),
        atomic: false,
    }
}

#[test]
fn range_deletes_enter_the_log_one_at_a_time_and_other_commands_overtake_them() {
    let mut replica = TestReplica::new();
    let keys = ["first", "abandoned", "cancelled", "second", "third"];
    replica.propose_transaction(&keys.map(|key| (key, append_action("1"))));
    replica.step_and_write_changes();
    let _first = replica.propose_operation(delete_prefix("first"));
    drop(replica.propose_operation(delete_prefix("abandoned")));
    let command = Command::new(delete_prefix("cancelled")).encode();
    let peer = Requester::Peer(NodeId(2), RequestId(7));
    assert!(replica.group.propose(command, UserId(1), peer).is_none());
    let _second = replica.propose_operation(delete_prefix("second"));
    let _third = replica.propose_operation(delete_prefix("third"));
    replica.propose_append("write", "1");
    replica.group.rewrites.cancel_request(NodeId(2), RequestId(7));
    replica.step_until_idle();
    for deleted in ["first", "second", "third"] {
        assert!(replica.stored_value(deleted).is_some(), "{deleted}");
        let fetched = replica.run_fetches();
        replica.deliver_fetches(fetched);
        assert_eq!(replica.stored_value(deleted), None, "{deleted}");
        assert!(replica.stored_value("write").is_some(), "a write waits for one range delete");
    }
    assert!(replica.fetches.is_empty());
    assert!(replica.stored_value("abandoned").is_some());
    assert!(replica.stored_value("cancelled").is_some());
    assert!(replica.responses.iter().all(Result::is_ok));
}

#[test]
fn parked_range_delete_can_be_cancelled_during_a_write_pause() {
    let mut replica = TestReplica::new();
    let keys = ["first", "cancelled", "second"];
    replica.propose_transaction(&keys.map(|key| (key, append_action("1"))));
    replica.step_and_write_changes();
    let _first = replica.propose_operation(delete_prefix("first"));
    let command = Command::new(delete_prefix("cancelled")).encode();
    let peer = Requester::Peer(NodeId(2), RequestId(7));
    assert!(replica.group.propose(command, UserId(1), peer).is_none());
    let _second = replica.propose_operation(delete_prefix("second"));
    replica.step_until_idle();

    replica.is_write_paused = true;
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched);
    assert_eq!(replica.stored_value("first"), None);
    replica.group.rewrites.cancel_request(NodeId(2), RequestId(7));

    replica.is_write_paused = false;
    replica.step_until_idle();
    let fetched = replica.run_fetches();
    replica.deliver_fetches(fetched);
    assert!(replica.stored_value("cancelled").is_some());
    assert_eq!(replica.stored_value("second"), None);
}

#[test]
fn former_leader_redirects_parked_range_deletes() {
    let mut replica = TestReplica::new();
    let _responses = ["a", "b", "c"].map(|key| replica.propose_operation(delete_prefix(key)));
    replica.step_until_idle();
    replica.group.raft.step_down();
    replica.step_until_idle();
    let is_redirect =
        |response: &&GroupResult| matches!(response, Err(ForwardRejection::NotLeader { .. }));
    assert_eq!(replica.responses.iter().filter(is_redirect).count(), 2);
}

#[test]
fn fetch_stops_at_the_read_limit_unless_the_values_have_expired() {
    let disk = MemoryDisk::new();
    let mut replica = TestReplica::with_engine(Arc::new(MemoryEngine::open(Arc::clone(&disk))));
    let within_limit = MAX_TXN_READ_BYTES / MAX_FETCHED_BYTES as u64;
    let count = within_limit + 10;
    let keys: Vec<String> = (0..count).map(|number| format!("key-{number}")).collect();
    for key in &keys {
        let actions =
            [Action::Put(vec![7; MAX_FETCHED_BYTES].into()), Action::SetExpiry(Some(Expiry(1000)))];
        replica.propose_transaction(&actions.map(|action| (key.as_str(), action)));
        replica.step_and_write_changes();
    }
    replica.flush_memtable();
    let delete = |key: &String| TxnOp {
        keyspace: KEYSPACE,
        key: Key::from(key.as_str()),
        action: Action::Delete,
    };
    for (time_ms, expected_lookups) in [(999, within_limit + 1), (1000, count)] {
        let operation = Operation::Write(keys.iter().map(delete).collect());
        // The default value size limit is 0, so the leader admits the command without a fetch.
        let command =
            Command { timestamp: Timestamp::from_wall_ms(time_ms), ..Command::new(operation) };
        let requester = Requester::Peer(NodeId(2), RequestId(time_ms));
        assert!(replica.group.propose(command.encode(), UserId(1), requester).is_none());
        replica.step_until_idle();
        let before = disk.lookups();
        let fetched = replica.run_fetches();
        assert_eq!(disk.lookups() - before, expected_lookups, "at {time_ms} ms");
        replica.responses.clear();
        replica.deliver_fetches(fetched);
        assert!(replica.fetches.is_empty());
        let [Ok(GroupResponse::Proposed(reply))] = replica.responses.as_slice() else {
            panic!("expected one reply, got {:?}", replica.responses)
        };
        let is_rejected = matches!(CommandReply::decode(reply), Ok(CommandReply::Rejected(_)));
        assert_eq!(is_rejected, expected_lookups < count, "at {time_ms} ms");
    }
}
