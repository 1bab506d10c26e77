//! Tests of a `GroupHost` that runs two Raft groups: fault isolation, batching and backpressure.

use std::sync::Arc;

use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, RequestId};
use coterie_core::raft::entry::{Entry, Payload};
use coterie_core::raft::membership::Membership;
use coterie_core::raft::message::{Append, Body, Message};
use coterie_core::shard::command::{Action, Command, Operation, TxnOp};
use coterie_core::shard::cross_shard::{CrossShardCommand, Priority, TransactionId, WriteSize};
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{KeyspaceId, Term, Timestamp};
use coterie_storage::memory::{MemoryDisk, MemoryEngine};
use tokio::sync::oneshot;

use super::*;
use crate::machine::pending::{GroupResult, Requester};
use crate::raft::open::initial_state_for_new_replica;

const LOCAL_REPLICA: ReplicaId = ReplicaId(1);
const GROUPS: [GroupId; 2] = [GroupId::for_test(3), GroupId::for_test(4)];

/// A node that is the only voter of both test groups. Its WAL writes are immediately durable.
struct TestNode {
    host: GroupHost,
    store: Arc<Store>,
}

impl TestNode {
    fn new() -> TestNode {
        let store = Store::new(Arc::new(MemoryEngine::open(MemoryDisk::new()))).unwrap();
        let store = Arc::new(store);
        let options = RaftOptions {
            election_ticks: 4,
            heartbeat_ticks: 1,
            lease_ticks: 4,
            max_append_bytes: 1 << 20,
            max_appends_in_flight: 4,
            max_uncommitted_bytes: 1 << 20,
            lease_reads: false,
        };
        let budget = RewriteBudget::new(&store);
        let mut host = GroupHost::new(options, GroupOptions::default(), budget, 1, 0);
        for id in GROUPS {
            let voters = Membership::initial(BTreeMap::from([(LOCAL_REPLICA, NodeId(1))]));
            host.add_group(
                initial_state_for_new_replica(id, LOCAL_REPLICA, voters, &store).unwrap(),
            );
        }
        let mut node = TestNode { host, store };
        for tick in 1..20 {
            node.host.tick(tick);
            assert_eq!(node.run_until_idle(), []);
        }
        node
    }

    fn step(&mut self) -> StepEffects {
        let mut effects = StepEffects::default();
        self.host.step_pending_groups(&self.store, &mut effects);
        effects
    }

    /// Steps the groups until they are idle. Returns those that stopped, with the reason.
    fn run_until_idle(&mut self) -> Vec<(GroupId, String)> {
        let mut stopped = Vec::new();
        while self.host.has_work() {
            let effects = self.step();
            for (requester, response) in effects.responses {
                if let Requester::Local(waiter) = requester {
                    waiter.send(response).unwrap();
                }
            }
            stopped.extend(effects.stopped);
            while self.host.take_wal_batch().is_some() {
                self.host.on_wal_batch_written();
            }
        }
        stopped
    }

    fn propose_empty_write(&mut self, group: GroupId) -> oneshot::Receiver<GroupResult> {
        self.propose_write(group, Vec::new())
    }

    fn propose_write(
        &mut self,
        group: GroupId,
        operations: Vec<TxnOp>,
    ) -> oneshot::Receiver<GroupResult> {
        self.propose_operation(group, Operation::Write(operations.into()))
    }

    fn propose_operation(
        &mut self,
        group: GroupId,
        operation: Operation,
    ) -> oneshot::Receiver<GroupResult> {
        let (sender, receiver) = oneshot::channel();
        let timestamp = Timestamp(1);
        let max_value_bytes = u32::MAX;
        let command = Command { timestamp, max_value_bytes, ..Command::new(operation) };
        let request = GroupRequest::Propose(command.encode(), UserId::ANONYMOUS);
        let requester = Requester::Local(sender);
        if let Some((Requester::Local(waiter), response)) =
            self.host.handle_request(group, request, requester, None)
        {
            waiter.send(response).unwrap();
        }
        receiver
    }
}

#[test]
fn fatal_error_stops_only_the_affected_group() {
    let [broken, healthy] = GROUPS;
    let mut node = TestNode::new();
    let mut committed = node.propose_empty_write(broken);
    node.run_until_idle();
    assert!(committed.try_recv().unwrap().is_ok());
    let mut lost = node.propose_empty_write(broken);

    let result: Option<()> = node.host.update_group(broken, |_| panic!("invariant: violated"));
    assert_eq!(result, None);
    assert_eq!(node.run_until_idle(), [(broken, "invariant: violated".to_owned())]);

    assert_eq!(lost.try_recv().unwrap(), Err(ForwardRejection::Unknown));
    assert_eq!(
        node.propose_empty_write(broken).try_recv().unwrap(),
        Err(ForwardRejection::NotReplica)
    );
    assert!(node.host.is_group_stopped(broken) && node.host.replica_id(broken).is_none());
    let mut served = node.propose_empty_write(healthy);
    node.host.tick(30);
    assert_eq!(node.run_until_idle(), []);
    assert!(served.try_recv().unwrap().is_ok());
}

/// Regression test: the rows changed by applied entries used to be written immediately, in a
/// separate WAL batch. The next log entries then had to wait for two syncs: that batch's and their
/// own.
#[test]
fn applied_changes_are_written_with_next_entries_or_after_a_tick() {
    let [one, other] = GROUPS;
    let mut node = TestNode::new();
    let mut first = node.propose_empty_write(one);
    node.run_until_idle();
    assert!(
        first.try_recv().unwrap().is_ok(),
        "the response does not wait for the applied changes to be durable"
    );
    assert!(!node.host.has_written_all_rows(one));

    let _second = node.propose_empty_write(other);
    node.step();
    let batch = node.host.take_wal_batch().expect("entries are written immediately");
    assert!(matches!(batch.finalize().first(), Some(WalRecord::Rows(_))), "{batch:?}");
    assert!(batch.writers.contains(&(other, LOCAL_REPLICA)));
    node.host.on_wal_batch_written();
    assert!(node.host.has_written_all_rows(one));

    node.run_until_idle();
    assert!(node.host.take_wal_batch().is_none(), "applied changes alone do not trigger a write");
    let deadline =
        node.host.deadline_for_writing_applied_changes().expect("applied changes have a deadline");
    assert_eq!(deadline, node.host.now + 2);
    node.host.tick(deadline);
    assert!(node.host.take_wal_batch().expect("the deadline has passed").writers.is_empty());
    assert_eq!(
        node.host.deadline_for_writing_applied_changes(),
        None,
        "only one batch is in flight"
    );
    node.host.on_wal_batch_written();
    assert!(node.host.has_written_all_rows(other));
}

#[test]
fn entries_proposed_in_separate_steps_share_the_next_batch() {
    let [one, other] = GROUPS;
    let mut node = TestNode::new();
    let _in_flight = node.propose_empty_write(other);
    node.step();
    assert!(node.host.take_wal_batch().is_some());
    let _receivers = [(); 3].map(|()| {
        let response = node.propose_empty_write(one);
        node.step();
        response
    });
    assert!(node.host.take_wal_batch().is_none(), "only one batch is in flight");
    node.host.on_wal_batch_written();

    assert_eq!(node.host.take_wal_batch().unwrap().writers, [(one, LOCAL_REPLICA)]);
    assert_eq!(node.step().responses.len(), 1, "only the first batch is durable");
    node.host.on_wal_batch_written();
    let responses = node.step().responses;
    assert_eq!(responses.iter().filter(|(_, response)| response.is_ok()).count(), 3);
}

/// A replica that replaces another on the same node must track the rows that its predecessor
/// changed but has not yet written to the WAL.
///
/// Regression test: the new replica used to be treated as having no unwritten rows, and it kept the
/// inherited rows in memory until it applied an entry itself.
#[test]
fn replacement_replica_waits_for_unwritten_rows_of_previous_replica() {
    let [one, _] = GROUPS;
    let mut node = TestNode::new();
    let _first = node.propose_empty_write(one);
    node.run_until_idle();
    let (previous, _) = node.host.remove_group(one).unwrap();
    node.host.add_group(previous.into_replacement_state(ReplicaId(2)));
    assert!(!node.host.has_written_all_rows(one));

    node.host.tick(node.host.now + APPLIED_CHANGES_DELAY_TICKS);
    assert!(node.host.take_wal_batch().is_some());
    assert!(!node.host.has_written_all_rows(one), "the batch is still in flight");
    node.host.on_wal_batch_written();
    assert!(node.host.has_written_all_rows(one));
    let group = node.host.group(one).unwrap();
    assert_eq!(group.overlay.published, group.machine.applied_state().revision);
}

#[test]
fn one_user_cannot_fill_the_pending_reads() {
    let [group, _] = GROUPS;
    let mut node = TestNode::new();
    let is_accepted = |node: &mut TestNode, user| {
        let consistency = Consistency::Linearizable;
        let read =
            GroupRequest::Read { keyspace: group.keyspace, key: "k".into(), consistency, user };
        let requester = Requester::Peer(NodeId(2), RequestId(1));
        node.host.handle_request(group, read, requester, None).is_none()
    };
    let accepted = (0..8192).filter(|_| is_accepted(&mut node, UserId(1))).count();
    assert_eq!(accepted, 6144);
    assert!(is_accepted(&mut node, UserId(2)));
}

#[test]
fn rewrites_in_all_groups_share_one_budget() {
    let mut node = TestNode::new();
    let op = |action| TxnOp { keyspace: GROUPS[0].keyspace, key: "k".into(), action };
    let mut puts = Vec::new();
    for group in GROUPS {
        puts.push(node.propose_write(group, vec![op(Action::Put(vec![7; 512 << 10].into()))]));
    }
    // The puts are not applied yet, so only the log shows how large the values are.
    let mut rejected = 0;
    for group in GROUPS.into_iter().cycle().take(40) {
        let mut response = node.propose_write(group, vec![op(Action::SetExpiry(None))]);
        rejected += usize::from(response.try_recv() == Ok(Err(ForwardRejection::Overloaded)));
    }
    assert_eq!(rejected, 8);
}

/// Regression test: prepares used to be charged, so attempts that were admitted by different leaders
/// could keep each other from committing.
#[test]
fn rewrites_across_shards_are_charged_only_to_the_commit() {
    const VALUE_BYTES: u64 = 512 << 10;
    let [first, second] = GROUPS;
    let mut node = TestNode::new();
    let op = |action| TxnOp { keyspace: first.keyspace, key: "k".into(), action };
    for group in GROUPS {
        node.propose_write(group, vec![op(Action::Put(vec![7; VALUE_BYTES as usize].into()))]);
        // Storage is far behind, so one rewrite of this value uses up the user's rate.
        node.host.groups.get_mut(&group).unwrap().rewrites.limit = 0;
    }
    let id = |nonce: u64| TransactionId::new(1, Timestamp(0), UserId::ANONYMOUS, nonce);
    let prepare = |nonce: u64| CrossShardCommand::Prepare {
        id: id(nonce),
        home: second.shard,
        priority: Priority::default(),
        ops: vec![op(Action::Append(Bytes::from("x")))].into(),
    };
    let commit = |nonce: u64| CrossShardCommand::Commit {
        id: id(nonce),
        participants: Vec::new(),
        ops: vec![op(Action::Delete)].into(),
        results: vec![None],
        prepared_size: WriteSize { written_bytes: VALUE_BYTES, copied_bytes: VALUE_BYTES },
    };
    let mut is_rejected = |group: GroupId, step: CrossShardCommand| {
        let mut response = node.propose_operation(group, Operation::CrossShard(Box::new(step)));
        response.try_recv() == Ok(Err(ForwardRejection::Overloaded))
    };
    for nonce in 1..=3 {
        assert!(!is_rejected(first, prepare(nonce)));
    }
    assert!(!is_rejected(second, commit(2)));
    assert!(is_rejected(second, commit(3)));
}

/// Regression test: groups used to keep writing regardless of the flush backlog.
#[test]
fn groups_reject_writes_while_flush_backlog_is_over_limit() {
    let [led, followed] = GROUPS;
    let mut node = TestNode::new();
    node.host.flush_backlog = Utilization { used: 101, max: 100 };
    assert_eq!(
        node.propose_empty_write(led).try_recv().unwrap(),
        Err(ForwardRejection::Overloaded)
    );
    assert!(!node.host.is_storage_behind(GroupId::SYSTEM));

    let raft = &node.host.group(followed).unwrap().raft;
    let previous = raft.log().last_position();
    let term = Term(raft.term().0 + 1);
    let entry = Entry { term, index: previous.index.next(), payload: Payload::Empty };
    for (used, is_accepted) in [(160, false), (140, true)] {
        node.host.flush_backlog.used = used;
        let entries = vec![entry.clone()];
        let commit = previous.index;
        let body = Body::Append(Append { previous, entries, commit, round: 1 });
        let message = Message { from: ReplicaId(2), to: LOCAL_REPLICA, term, body };
        node.host.on_message(NodeId(2), GroupMessage { group: followed, message });
        let last = node.host.group(followed).unwrap().raft.log().last_position();
        assert_eq!(last == entry.position(), is_accepted, "{used}");
    }

    node.host.flush_backlog.used = 100;
    let mut served = node.propose_empty_write(led);
    node.run_until_idle();
    assert!(served.try_recv().unwrap().is_ok());
}

/// Regression test: a hundred small appends to large values used to be applied in one step, which
/// took gigabytes of memory.
#[test]
fn apply_is_throttled_and_resumes_in_fifo_order() {
    let [first, second] = GROUPS;
    let mut node = TestNode::new();
    let put = || {
        let action = Action::Put(vec![7; 300 << 10].into());
        vec![TxnOp { keyspace: KeyspaceId(1), key: "k".into(), action }]
    };
    let mut responses = vec![node.propose_write(second, put())];
    // Simulate a large flush backlog while the entry is being committed, so that the group cannot
    // apply it.
    node.host.flush_backlog = Utilization { used: 1000, max: 100 };
    node.run_until_idle();
    node.host.flush_backlog.used = 0;
    node.host.tick(node.host.now + 1);
    responses.push(node.propose_write(first, put()));
    node.host.flush_backlog.used = 1000;
    node.run_until_idle();
    assert!(
        responses.iter_mut().all(|response| response.try_recv().is_err()),
        "nothing is applied"
    );

    // The engine has caught up, but the unwritten rows are just below their limit, so only one
    // entry can be applied.
    node.host.flush_backlog.used = 0;
    node.host.next_batch.applied_bytes = MAX_UNWRITTEN_BYTES - 1;
    node.host.tick(node.host.now + duration_to_ticks(MAX_THROTTLE_TIME) + 1);
    assert_eq!(
        node.propose_empty_write(first).try_recv().unwrap(),
        Err(ForwardRejection::Overloaded)
    );
    assert!(node.host.has_work());
    let applied = node.step().applied;
    assert_eq!(applied.iter().map(|(id, ..)| *id).collect::<Vec<_>>(), [second]);
    assert!(!node.host.has_work(), "the other group waits for the WAL");
    node.host.take_wal_batch();
    node.host.on_wal_batch_written();
    node.run_until_idle();
    assert!(responses[1].try_recv().unwrap().is_ok());
    assert!(
        node.propose_empty_write(first).try_recv().is_err(),
        "the proposal is accepted and pending"
    );
}
