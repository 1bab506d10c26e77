//! Two groups of one node, of which one meets what cannot be.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::*;
use crate::node::raft::open::new_group;
use crate::protocol::group::command::{Action, Command, Operation, Step};
use crate::protocol::raft::entry::{Entry, LogPosition, Payload};
use crate::protocol::raft::membership::Membership;
use crate::protocol::raft::message::{Append, Body, Message};
use crate::storage::memory::{MemoryDisk, MemoryEngine};
use crate::types::{KeyspaceId, LogIndex, Term, Timestamp};

const OWN: ReplicaId = ReplicaId(1);
const GROUPS: [GroupId; 2] = [GroupId(3), GroupId(4)];

/// The only voter of both groups, with a log that is durable at once.
struct Node {
    host: Host,
    store: Store,
}

impl Node {
    fn new() -> Node {
        let store = Store::new(Arc::new(MemoryEngine::open(MemoryDisk::new()))).unwrap();
        let options = Options {
            election_ticks: 4,
            heartbeat_ticks: 1,
            append_bytes_max: 1 << 20,
            appends_in_flight_max: 4,
            uncommitted_bytes_max: 1 << 20,
            lease_reads: false,
        };
        let mut host = Host::new(options, GroupOptions::default(), 1, 0);
        for id in GROUPS {
            let founders = Membership::founding(BTreeMap::from([(OWN, NodeId(1))]));
            host.host(new_group(id, OWN, founders, &store).unwrap());
        }
        let mut node = Node { host, store };
        for tick in 1..20 {
            node.host.tick(tick);
            assert_eq!(node.settle(), []);
        }
        node
    }

    /// Lets the groups do what they want; those that stop, and why.
    fn settle(&mut self) -> Vec<(GroupId, String)> {
        let mut stopped = Vec::new();
        while self.host.is_touched() {
            let effects = self.host.pass(&self.store);
            for (asker, answer) in effects.answers {
                if let Asker::Own(waiter) = asker {
                    waiter.send(answer).unwrap();
                }
            }
            stopped.extend(effects.stopped);
            while self.host.take_batch().is_some() {
                self.host.on_written();
            }
        }
        stopped
    }

    fn propose(&mut self, group: GroupId) -> oneshot::Receiver<Answer> {
        self.write(group, Vec::new())
    }

    fn write(&mut self, group: GroupId, steps: Vec<Step>) -> oneshot::Receiver<Answer> {
        let (sender, receiver) = oneshot::channel();
        let operation = Operation::Write(steps);
        let stamp = Timestamp(1);
        let value_bytes_max = u32::MAX;
        let command = Command { stamp, value_bytes_max, session: None, operation };
        let ask = Ask::Propose(command.encode());
        let asker = Asker::Own(sender);
        if let Some((Asker::Own(waiter), answer)) = self.host.ask(group, ask, asker) {
            waiter.send(answer).unwrap();
        }
        receiver
    }
}

#[test]
fn a_group_that_cannot_go_on_stops_alone() {
    let [broken, sound] = GROUPS;
    let mut node = Node::new();
    let mut committed = node.propose(broken);
    node.settle();
    assert!(committed.try_recv().unwrap().is_ok());
    let mut lost = node.propose(broken);

    // What is committed here was something else, says one who claims to lead.
    let term = Term(node.host.group(broken).unwrap().raft.term().0 + 1);
    let entries = vec![Entry { term, index: LogIndex(1), payload: Payload::Empty }];
    let previous = LogPosition::default();
    let commit = LogIndex(1);
    let body = Body::Append(Append { previous, entries, commit, round: 1 });
    let message = Message { from: ReplicaId(2), to: OWN, term, body };
    node.host.on_message(NodeId(2), GroupMessage { group: broken, message });
    let stopped = node.settle();
    let [(group, reason)] = stopped.as_slice() else { panic!("{stopped:?}") };
    assert!(*group == broken && reason.contains("entry 1 is committed"), "{reason}");

    assert_eq!(lost.try_recv().unwrap(), Err(ForwardRefusal::Unknown));
    assert_eq!(node.propose(broken).try_recv().unwrap(), Err(ForwardRefusal::NotReplica));
    assert!(node.host.is_stopped(broken) && node.host.replica(broken).is_none());
    let mut served = node.propose(sound);
    node.host.tick(30);
    assert_eq!(node.settle(), []);
    assert!(served.try_recv().unwrap().is_ok());
}

/// It once filled a batch of its own, and the next entries waited for two syncs.
#[test]
fn an_outcome_goes_with_the_next_entries_or_once_a_tick_has_passed() {
    let [one, other] = GROUPS;
    let mut node = Node::new();
    let mut first = node.propose(one);
    node.settle();
    assert!(first.try_recv().unwrap().is_ok(), "it is answered before its outcome is durable");
    assert!(!node.host.is_written(one));

    let _second = node.propose(other);
    node.host.pass(&node.store);
    let batch = node.host.take_batch().expect("entries go at once");
    assert!(matches!(batch.records.first(), Some(LogRecord::Rows(_))), "{batch:?}");
    assert!(batch.writers.contains(&(other, OWN)));
    node.host.on_written();
    assert!(node.host.is_written(one));

    node.settle();
    assert!(node.host.take_batch().is_none(), "nobody waits for what is left");
    let due = node.host.outcomes_due().expect("it goes though nobody waits for it");
    assert_eq!(due, node.host.now + 1);
    node.host.tick(due);
    assert!(node.host.take_batch().expect("its time has come").writers.is_empty());
    assert_eq!(node.host.outcomes_due(), None, "one batch at a time");
    node.host.on_written();
    assert!(node.host.is_written(other));
}

/// The next replica once counted as written from its start, and kept all rows in memory until it
/// had applied something by itself.
#[test]
fn a_replica_that_takes_the_place_of_another_waits_for_what_that_one_has_applied() {
    let [one, _] = GROUPS;
    let mut node = Node::new();
    let _first = node.propose(one);
    node.settle();
    let (before, _) = node.host.drop_group(one).unwrap();
    node.host.host(before.succeeded_by(ReplicaId(2)));
    assert!(!node.host.is_written(one));

    node.host.tick(node.host.now + 1);
    assert!(node.host.take_batch().is_some());
    assert!(!node.host.is_written(one), "it is on its way");
    node.host.on_written();
    assert!(node.host.is_written(one));
    let group = node.host.group(one).unwrap();
    assert_eq!(group.overlay.published, group.machine.applied().revision);
}

/// Groups used to write on, however many rows waited in memory for the engine.
#[test]
fn groups_take_no_more_while_the_engine_is_behind() {
    let [led, followed] = GROUPS;
    let mut node = Node::new();
    node.host.backlog = Share { used: 101, max: 100 };
    assert_eq!(node.propose(led).try_recv().unwrap(), Err(ForwardRefusal::Overloaded));
    assert!(!node.host.is_engine_behind(GroupId::SYSTEM));

    let raft = &node.host.group(followed).unwrap().raft;
    let previous = raft.log().last();
    let term = Term(raft.term().0 + 1);
    let entry = Entry { term, index: previous.index.next(), payload: Payload::Empty };
    for (used, is_taken) in [(160, false), (140, true)] {
        node.host.backlog.used = used;
        let entries = vec![entry.clone()];
        let commit = previous.index;
        let body = Body::Append(Append { previous, entries, commit, round: 1 });
        let message = Message { from: ReplicaId(2), to: OWN, term, body };
        node.host.on_message(NodeId(2), GroupMessage { group: followed, message });
        let last = node.host.group(followed).unwrap().raft.log().last();
        assert_eq!(last == entry.position(), is_taken, "{used}");
    }

    node.host.backlog.used = 100;
    let mut served = node.propose(led);
    node.settle();
    assert!(served.try_recv().unwrap().is_ok());
}

/// A hundred small appends to large values used to be applied at once, and took gigabytes.
#[test]
fn groups_apply_entries_only_as_fast_as_their_rows_are_written_and_take_turns() {
    let [first, second] = GROUPS;
    let mut node = Node::new();
    let put = || {
        let action = Action::Put(vec![7; 300 << 10].into());
        vec![Step { keyspace: KeyspaceId(4), key: "k".into(), action }]
    };
    let mut answers = vec![node.write(second, put())];
    // The engine falls far behind while this is committed.
    node.host.backlog = Share { used: 1000, max: 100 };
    node.settle();
    node.host.backlog.used = 0;
    node.host.tick(node.host.now + 1);
    answers.push(node.write(first, put()));
    node.host.backlog.used = 1000;
    node.settle();
    assert!(answers.iter_mut().all(|answer| answer.try_recv().is_err()), "nothing is applied");

    // Now the engine has caught up, but the log has room for the rows of one entry only.
    node.host.backlog.used = 0;
    node.host.gathering.outcome_bytes = UNWRITTEN_BYTES_MAX - 1;
    node.host.tick(node.host.now + ticks(HELD_BACK_MAX) + 1);
    assert_eq!(node.propose(first).try_recv().unwrap(), Err(ForwardRefusal::Overloaded));
    assert!(node.host.is_touched());
    let applied = node.host.pass(&node.store).applied;
    assert_eq!(applied.iter().map(|(id, ..)| *id).collect::<Vec<_>>(), [second]);
    assert!(!node.host.is_touched(), "the other one waits for the log");
    node.host.take_batch();
    node.host.on_written();
    node.settle();
    assert!(answers[1].try_recv().unwrap().is_ok());
    assert!(node.propose(first).try_recv().is_err(), "it is taken");
}
