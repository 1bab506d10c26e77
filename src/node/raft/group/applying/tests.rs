//! One replica over an engine whose reader may have to wait.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::*;
use crate::net::budget::ByteBudget;
use crate::node::raft::fetching::{FOUND_BYTES_MAX, Fetched};
use crate::node::raft::open::new_group;
use crate::protocol::group::command::{Action, Command, Expect, Operation, Step};
use crate::protocol::group::ends::Search;
use crate::protocol::message::ListRange;
use crate::protocol::raft::Options;
use crate::protocol::raft::membership::Membership;
use crate::storage::memory::{MemoryDisk, MemoryEngine};
use crate::storage::wal::LogRecord;
use crate::types::{Expiry, GroupId, Key, KeyspaceId, Lsn, Moment, NodeId, ReplicaId, Timestamp};

const KEYSPACE: KeyspaceId = KeyspaceId(4);

/// The only voter of its group, with what it wants done and what is on its way to the log.
struct Replica {
    store: Store,
    group: Group,
    errands: Vec<RowFetch>,
    unpublished: Vec<(Outcome, Vec<Row>)>,
    lsn: u64,
    values: HeldValues,
    answers: Vec<Answer>,
}

impl Replica {
    fn new() -> Replica {
        let engine = MemoryEngine::open(MemoryDisk::new());
        let store = Store::new(Arc::new(engine)).unwrap();
        store.create_keyspace(KEYSPACE).unwrap();
        let id = GroupId(3);
        let own = ReplicaId(1);
        let voters = Membership::founding(BTreeMap::from([(own, NodeId(1))]));
        let beginning = new_group(id, own, voters, &store).unwrap();
        let options = Options {
            election_ticks: 4,
            heartbeat_ticks: 1,
            append_bytes_max: 1 << 20,
            appends_in_flight_max: 4,
            uncommitted_bytes_max: 1 << 20,
            lease_reads: false,
        };
        let group = Group::new(beginning, options, 1, 0);
        let (errands, unpublished, values, answers) = Default::default();
        let mut replica = Replica { store, group, errands, unpublished, lsn: 0, values, answers };
        for tick in 1..20 {
            replica.group.raft.tick(tick);
            replica.settle();
        }
        assert!(replica.group.raft.is_leader());
        replica
    }

    /// Lets the group do what it wants, with a log that is durable at once.
    fn pass(&mut self) {
        loop {
            let values = self.values.clone();
            let mut effects = Effects { record_bytes_max: 1 << 20, values, ..Effects::default() };
            self.group.pass(&self.store, &mut effects).unwrap();
            self.answers.extend(effects.answers.into_iter().map(|(_, answer)| answer));
            self.errands.append(&mut effects.errands);
            let rows = |record: LogRecord| match record {
                LogRecord::Rows(rows) => Some(rows.into_iter().map(|(_, row)| row).collect()),
                _ => None,
            };
            let mut batch = effects.batch;
            batch.close();
            let rows = batch.records.into_iter().filter_map(rows);
            self.unpublished.extend(batch.outcomes.into_values().zip(rows));
            match batch.writers.is_empty() {
                true => return,
                false => self.group.raft.advance(),
            }
        }
    }

    /// Puts the rows that were applied into the store.
    fn publish(&mut self) {
        for (outcome, rows) in std::mem::take(&mut self.unpublished) {
            self.lsn += 1;
            let partition = self.group.id.partition();
            let rows = rows.into_iter().map(|row| (partition, row));
            self.store.publish(Lsn(self.lsn), rows, Moment(self.lsn));
            self.group.on_outcome(&outcome);
        }
    }

    fn settle(&mut self) {
        self.pass();
        self.publish();
    }

    /// Moves the store's rows to the engine, whose next readers may have to wait.
    fn feed(&mut self) {
        assert!(self.store.freeze());
        while !self.store.feed(100).unwrap().done {}
        assert!(self.store.is_unsettled());
    }

    fn append(&mut self, key: &str, tail: &'static str) -> oneshot::Receiver<Answer> {
        self.propose(&[(key, append(tail))])
    }

    fn propose(&mut self, steps: &[(&str, Action)]) -> oneshot::Receiver<Answer> {
        let step = |(key, action): &(&str, Action)| Step {
            keyspace: KEYSPACE,
            key: Key::from(*key),
            action: action.clone(),
        };
        self.order(Operation::Write(steps.iter().map(step).collect()))
    }

    fn order(&mut self, operation: Operation) -> oneshot::Receiver<Answer> {
        let stamp = Timestamp(self.lsn);
        let value_bytes_max = 1 << 20;
        let command = Command { stamp, value_bytes_max, session: None, operation };
        let (asker, answer) = oneshot::channel();
        assert!(self.group.propose(command.encode(), Asker::Own(asker)).is_none());
        answer
    }

    fn ask(&mut self, sought: Sought) -> oneshot::Receiver<Answer> {
        let (asker, answer) = oneshot::channel();
        let read = ReadWaiting { keyspace: KEYSPACE, sought, asker: Asker::Own(asker) };
        let applied = self.group.machine.applied().position.index;
        self.group.waiting.ripens(applied, read);
        self.pass();
        answer
    }

    /// Fetches what is to be fetched: each from the store as it is now.
    fn fetch(&mut self) -> Vec<Fetched> {
        self.errands.drain(..).map(|errand| errand.run(&self.store, &self.values)).collect()
    }

    /// Takes it; the answers that come of it at once.
    fn take(&mut self, fetched: Vec<Fetched>) -> Vec<Answer> {
        let answers = fetched.into_iter().filter_map(|it| self.group.on_fetched(it.catch));
        let answers = answers.map(|(_, answer)| answer).collect();
        self.pass();
        answers
    }

    /// Gives each key a value that fills a fetch by itself.
    fn put_large(&mut self, keys: &[&str]) {
        for key in keys {
            self.propose(&[(key, Action::Put(vec![7; FOUND_BYTES_MAX].into()))]);
            self.settle();
        }
        self.answers.clear();
    }

    fn value(&self, key: &str) -> Option<Bytes> {
        let record = self.group.rows(&self.store).record(KEYSPACE, &Key::from(key)).unwrap()?;
        record_value(&record)
    }
}

fn append(tail: &'static str) -> Action {
    Action::Append(Bytes::from_static(tail.as_bytes()))
}

fn record_value(record: &crate::types::Record) -> Option<Bytes> {
    crate::protocol::group::stored::Stored::from_record(record).unwrap().value
}

fn text(answer: Answer) -> Vec<(String, Bytes)> {
    match answer.unwrap() {
        Told::Read { record, .. } => {
            let value = record.as_ref().and_then(record_value);
            value.into_iter().map(|value| (String::new(), value)).collect()
        }
        Told::Listed { page, .. } => {
            let rows = page.rows.into_iter();
            rows.map(|(key, record)| (key.to_string(), record.value.unwrap())).collect()
        }
        other => panic!("{other:?}"),
    }
}

fn everything() -> Sought {
    Sought::Range(Box::new(ListRange {
        prefix: Bytes::new(),
        after: None,
        rows_max: 100,
        bytes_max: 1 << 20,
        keys_only: false,
    }))
}

#[test]
fn a_command_waits_for_the_rows_that_it_acts_on_and_those_behind_it_in_their_order() {
    let mut replica = Replica::new();
    for (key, tail) in [("a", "1"), ("b", "1")] {
        replica.append(key, tail);
        replica.settle();
    }
    replica.feed();
    for (key, tail) in [("a", "2"), ("b", "2"), ("a", "3")] {
        replica.append(key, tail);
        replica.pass();
    }
    let [errand] = replica.errands.as_slice() else { panic!("one for all that wait") };
    assert!(matches!(&errand.need, Need::Rows(_, keys) if keys.next.len() + keys.later.len() == 1));
    let fetched = replica.fetch();
    replica.take(fetched);
    // The others came behind it and were not asked for: now they are, together.
    let fetched = replica.fetch();
    replica.take(fetched);
    assert!(replica.errands.is_empty());
    replica.publish();
    assert_eq!(replica.value("a"), Some(Bytes::from_static(b"123")));
    assert_eq!(replica.value("b"), Some(Bytes::from_static(b"12")));
}

#[test]
fn what_is_applied_and_published_while_something_is_fetched_is_in_the_answer() {
    for publish in [false, true] {
        let mut replica = Replica::new();
        for key in ["a", "b"] {
            replica.append(key, "1");
            replica.settle();
        }
        replica.feed();
        let row = replica.ask(Sought::Key(Key::from("a")));
        let list = replica.ask(everything());
        // Read before the write, and taken after it.
        let fetched = replica.fetch();
        assert_eq!(fetched.len(), 2);
        replica.append("a", "2");
        replica.pass();
        let rows = replica.fetch();
        replica.take(rows);
        if publish {
            replica.publish();
        }
        let answers: Vec<_> = replica.take(fetched).into_iter().map(text).collect();
        let a = Bytes::from_static(b"12");
        let b = Bytes::from_static(b"1");
        let listed = vec![("a".to_owned(), a.clone()), ("b".to_owned(), b)];
        assert_eq!(answers, [vec![(String::new(), a)], listed], "published: {publish}");
        drop((row, list));
        replica.publish();
        assert!(replica.group.overlay.keys().is_empty(), "nobody needs it any more");
    }
}

/// It once acted on the row as it was when it was fetched, and the replicas differed from then on.
#[test]
fn what_was_fetched_does_not_stand_for_what_was_applied_and_published_since() {
    let mut replica = Replica::new();
    replica.append("a", "1");
    replica.settle();
    replica.feed();
    replica.append("a", "2");
    replica.pass();
    let fetched = replica.fetch();
    // The engine is durable before that comes, so the group goes on without it.
    replica.store.checkpoint().unwrap();
    replica.settle();
    assert_eq!(replica.value("a"), Some(Bytes::from_static(b"12")));
    // The next command is committed in the turn in which it comes.
    replica.append("a", "3");
    let mut effects = Effects { record_bytes_max: 1 << 20, ..Effects::default() };
    replica.group.pass(&replica.store, &mut effects).unwrap();
    replica.group.raft.advance();
    replica.take(fetched);
    replica.publish();
    assert_eq!(replica.value("a"), Some(Bytes::from_static(b"123")));
    assert!(replica.group.overlay.keys().is_empty(), "nobody needs it any more");
}

/// It once fetched the one row without the other, by turns.
#[test]
fn a_command_gets_all_its_rows_although_one_was_fetched_for_another() {
    let mut replica = Replica::new();
    for key in ["a", "b"] {
        replica.append(key, "1");
        replica.settle();
    }
    replica.feed();
    let expect = Expect::Value(Bytes::from_static(b"something else"));
    replica.propose(&[("a", Action::CompareAndSet { expect, then: None })]);
    replica.pass();
    let fetched = replica.fetch();
    replica.propose(&[("a", append("2")), ("b", append("2"))]);
    replica.pass();
    replica.take(fetched);
    let [errand] = replica.errands.as_slice() else { panic!("one for the second command") };
    assert!(matches!(&errand.need, Need::Rows(_, keys) if keys.next.len() == 2));
    let fetched = replica.fetch();
    replica.take(fetched);
    replica.publish();
    assert!(replica.errands.is_empty());
    assert_eq!(replica.value("b"), Some(Bytes::from_static(b"12")));
}

#[test]
fn what_was_fetched_before_a_snapshot_came_is_read_again() {
    for taken_before_its_end in [true, false] {
        let mut replica = Replica::new();
        replica.append("a", "1");
        replica.settle();
        replica.feed();
        let mut answer = replica.ask(Sought::Key(Key::from("a")));
        let fetched = replica.fetch();
        replica.group.installing = true;
        let (before, after) =
            if taken_before_its_end { (fetched, vec![]) } else { (vec![], fetched) };
        assert!(replica.take(before).is_empty());
        let own = ReplicaId(1);
        let nobody = Membership::default();
        let again = new_group(GroupId(3), own, nobody, &replica.store).unwrap();
        replica.group.install(again.machine);
        assert!(replica.take(after).is_empty());
        assert!(answer.try_recv().is_err(), "it waits for what is fetched now");
        let fetched = replica.fetch();
        let answers = replica.take(fetched);
        let values = answers.into_iter().map(text).next().unwrap();
        assert_eq!(values[0].1, Bytes::from_static(b"1"));
        assert_eq!(replica.group.waiting_len(), 0);
    }
}

/// A value that ends after a second.
fn mortal(keyspace: KeyspaceId) -> Operation {
    let actions = [append("1"), Action::SetEnd(Some(Expiry(1000)))];
    Operation::Write(actions.map(|action| Step { keyspace, key: Key::from("a"), action }).into())
}

#[test]
fn values_end_although_a_keyspace_with_others_is_dropped_just_before() {
    let mut replica = Replica::new();
    let dropped = KeyspaceId(KEYSPACE.0 + 1);
    replica.order(mortal(KEYSPACE));
    replica.order(mortal(dropped));
    replica.settle();
    replica.group.end_values(999);
    replica.settle();
    assert!(replica.value("a").is_some());
    // It is in the log, and not applied yet.
    replica.order(Operation::DropKeyspace { keyspace: dropped });
    replica.group.end_values(1000);
    replica.settle();
    assert_eq!(replica.value("a"), None);
    assert!(replica.group.ends.due(u64::MAX).is_empty());
}

#[test]
fn values_that_end_are_searched_for_anew_only_behind_a_snapshot() {
    let mut replica = Replica::new();
    replica.group.ends.learn(Search::Begun);
    replica.order(mortal(KEYSPACE));
    replica.settle();
    assert!(replica.group.ends.is_searched && replica.group.ends.due(1000).len() == 1);
    let own = ReplicaId(1);
    let nobody = Membership::default();
    let again = new_group(GroupId(3), own, nobody, &replica.store).unwrap();
    replica.group.install(again.machine);
    let ends = &mut replica.group.ends;
    assert!(!ends.is_searched && ends.due(1000).is_empty(), "they may be out of date");
    ends.learn(Search::Begun);
    // The next replica here goes on with the rows of this one.
    assert!(replica.group.succeeded_by(ReplicaId(2)).ends.is_searched);
}

#[test]
fn a_row_that_many_commands_act_on_is_fetched_once() {
    let mut replica = Replica::new();
    for key in ["a", "b"] {
        replica.append(key, "1");
        replica.settle();
    }
    replica.feed();
    for key in ["a", "b", "b", "b"] {
        replica.append(key, "2");
        replica.pass();
    }
    let fetched = replica.fetch();
    replica.take(fetched);
    let [errand] = replica.errands.as_slice() else { panic!("one for all that wait") };
    assert!(matches!(&errand.need, Need::Rows(_, keys) if keys.next.len() + keys.later.len() == 1));
}

#[test]
fn a_fetch_keeps_few_bytes_and_a_command_that_needs_more_reads_them_itself() {
    let mut replica = Replica::new();
    replica.put_large(&["a", "b", "c", "d"]);
    replica.feed();
    replica.propose(&[("a", append("1")), ("b", append("1"))]);
    replica.append("c", "1");
    replica.append("d", "1");
    replica.pass();
    // Each fetch has the rows for one command, and no command reads those of the next.
    for answers in 1..=3 {
        let fetched = replica.fetch();
        replica.take(fetched);
        assert_eq!(replica.answers.len(), answers);
    }
    replica.publish();
    for key in ["a", "b", "c", "d"] {
        assert_eq!(replica.value(key).unwrap().len(), FOUND_BYTES_MAX + 1, "{key}");
    }
}

#[test]
fn values_in_answers_are_counted_and_those_without_room_are_refused_truthfully() {
    use ForwardRefusal::{Overloaded, Unknown};
    let mut replica = Replica::new();
    replica.put_large(&["a", "b", "c"]);
    replica.values = HeldValues(ByteBudget::new(FOUND_BYTES_MAX));
    replica.ask(Sought::Key(Key::from("a")));
    replica.ask(Sought::Key(Key::from("a")));
    replica.propose(&[("a", Action::Read)]);
    for key in ["b", "c"] {
        replica.propose(&[(key, Action::GetAndSet(Bytes::new()))]);
    }
    replica.settle();
    let refusals: Vec<_> = replica.answers.iter().map(|it| it.as_ref().err().copied()).collect();
    assert_eq!(refusals, [None, Some(Overloaded), Some(Overloaded), None, Some(Unknown)]);
    assert_eq!(replica.value("c"), Some(Bytes::new()), "it was done, though it was not told");
    replica.answers.clear();
    assert_eq!(replica.values.0.used(), 0);

    replica.feed();
    replica.ask(Sought::Key(Key::from("a")));
    replica.ask(Sought::Key(Key::from("a")));
    let fetched = replica.fetch();
    assert!(matches!(replica.take(fetched)[..], [Ok(_), Err(Overloaded)]));
}

#[test]
fn rows_that_come_while_a_group_is_held_back_are_there_for_its_turn() {
    let mut replica = Replica::new();
    replica.append("a", "1");
    replica.settle();
    replica.feed();
    replica.append("a", "2");
    replica.pass();
    for fetched in replica.fetch() {
        replica.group.on_fetched(fetched.catch);
    }
    let mut effects = Effects { room_bytes: Some(0), ..Effects::default() };
    replica.group.pass(&replica.store, &mut effects).unwrap();
    assert!(effects.is_held_back && effects.applied.is_empty());
    replica.settle();
    assert_eq!(replica.value("a"), Some(Bytes::from_static(b"12")));
    assert!(replica.errands.is_empty() && replica.group.overlay.keys().is_empty());
}
