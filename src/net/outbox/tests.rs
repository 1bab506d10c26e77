use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;

use bytes::Bytes;
use coterie_core::message::{RequestId, Write, WriteAck, WriteReply};
use coterie_core::types::{Epoch, Incarnation, Key, KeyspaceId, Row, RowData, Timestamp, Version};

use super::*;

const PEER: NodeId = NodeId(2);

fn queue_full_error(class: TrafficClass) -> SendError {
    SendError::QueueFull { to: PEER, class }
}

/// A waker that counts how many times it was woken.
#[derive(Default)]
struct CountingWaker(AtomicUsize);

impl Wake for CountingWaker {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn new_write_reply(request: u64) -> Message {
    Message::WriteReply(WriteReply {
        request: RequestId(request),
        outcome: Ok(WriteAck::default()),
    })
}

fn new_write_request(value_bytes: usize) -> Message {
    let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
    let record = RowData::new(version, Some(Bytes::from(vec![0; value_bytes])));
    let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from("k"), record };
    let time_left = std::time::Duration::from_secs(1);
    Message::Write(Write {
        request: RequestId(0),
        rows: row.into(),
        epoch: Epoch(0),
        hint_for: None,
        seen: None,
        class: TrafficClass::Client,
        time_left,
        unverified: None,
    })
}

/// Drains one frame, or returns `None` if the outbox is empty.
fn drain_next_frame(outbox: &Outbox) -> Option<Vec<Message>> {
    let mut batch = Vec::new();
    outbox.drain_one_frame(&mut batch);
    (!batch.is_empty()).then_some(batch)
}

#[test]
fn messages_drain_by_traffic_class_priority_then_in_fifo_order() {
    let outbox = Outbox::new(1);
    for (index, class) in TrafficClass::ALL.into_iter().rev().enumerate() {
        outbox.push(PEER, class, new_write_reply(index as u64 * 10)).unwrap();
        outbox.push(PEER, class, new_write_reply(index as u64 * 10 + 1)).unwrap();
    }
    let expected: Vec<Message> =
        [40, 41, 30, 31, 20, 21, 10, 11, 0, 1].map(new_write_reply).to_vec();
    assert_eq!(drain_next_frame(&outbox), Some(expected));
    assert_eq!(drain_next_frame(&outbox), None);
}

#[test]
fn client_queue_shrinks_with_the_number_of_peers() {
    let write = new_write_request(MIB - 1024);
    let capacity = |peers| {
        let outbox = Outbox::new(peers);
        (0..).take_while(|_| outbox.push(PEER, TrafficClass::Client, write.clone()).is_ok()).count()
    };
    assert_eq!([0, 16, 32, 300].map(capacity), [32, 32, 16, 8]);
}

#[test]
fn client_message_overtakes_queued_repairs() {
    let outbox = Outbox::new(1);
    for request in 0..2000 {
        outbox.push(PEER, TrafficClass::Repair, new_write_reply(request)).unwrap();
    }
    assert_eq!(drain_next_frame(&outbox).unwrap().len(), MAX_FRAME_MESSAGES);
    outbox.push(PEER, TrafficClass::Client, new_write_reply(9999)).unwrap();
    assert_eq!(
        drain_next_frame(&outbox).unwrap()[..2],
        [new_write_reply(9999), new_write_reply(1024)]
    );
}

#[test]
fn frame_size_is_limited_except_for_a_single_message() {
    let outbox = Outbox::new(1);
    for value_bytes in [100 * 1024, 100 * 1024, 100 * 1024, 2 * MIB] {
        outbox.push(PEER, TrafficClass::Client, new_write_request(value_bytes)).unwrap();
    }
    let frames: Vec<usize> =
        std::iter::from_fn(|| drain_next_frame(&outbox)).map(|batch| batch.len()).collect();
    assert_eq!(frames, [2, 1, 1]);
}

#[test]
fn full_queue_does_not_affect_other_traffic_classes() {
    let outbox = Outbox::new(1);
    let max_messages = QUEUE_LIMITS[TrafficClass::Repair as usize].max_messages;
    for request in 0..max_messages {
        outbox.push(PEER, TrafficClass::Repair, new_write_reply(request as u64)).unwrap();
    }
    assert_eq!(
        outbox.push(PEER, TrafficClass::Repair, new_write_reply(0)),
        Err(queue_full_error(TrafficClass::Repair))
    );
    assert_eq!(outbox.push(PEER, TrafficClass::Client, new_write_reply(0)), Ok(()));
    assert_eq!(outbox.queue_depths(), [1, max_messages, 0, 0, 0]);
}

#[test]
fn byte_limit_is_enforced_and_released_on_drain() {
    let outbox = Outbox::new(1);
    let large = QUEUE_LIMITS[TrafficClass::Hint as usize].max_bytes;
    assert_eq!(
        outbox.push(PEER, TrafficClass::Hint, new_write_request(large)),
        Ok(()),
        "an empty queue should accept any message"
    );
    assert_eq!(
        outbox.push(PEER, TrafficClass::Hint, new_write_request(1)),
        Err(queue_full_error(TrafficClass::Hint))
    );
    assert_eq!(drain_next_frame(&outbox).map(|batch| batch.len()), Some(1));
    assert_eq!(outbox.push(PEER, TrafficClass::Hint, new_write_request(1)), Ok(()));
}

#[test]
fn waiting_stream_is_woken_once_per_burst_of_messages() {
    let outbox = Outbox::new(1);
    let waker = Arc::new(CountingWaker::default());
    let task = Waker::from(Arc::clone(&waker));
    assert_eq!(outbox.poll_ready(&mut Context::from_waker(&task)), Poll::Pending);
    for request in 0..10 {
        outbox.push(PEER, TrafficClass::Client, new_write_reply(request)).unwrap();
    }
    assert_eq!(waker.0.load(Ordering::Relaxed), 1);
    assert_eq!(outbox.poll_ready(&mut Context::from_waker(&task)), Poll::Ready(()));
    assert_eq!(drain_next_frame(&outbox).map(|batch| batch.len()), Some(10));
}

#[test]
fn graceful_close_keeps_queued_messages_and_abort_drops_them() {
    let finished = Outbox::new(1);
    let aborted = Outbox::new(1);
    for outbox in [&finished, &aborted] {
        outbox.push(PEER, TrafficClass::Client, new_write_reply(1)).unwrap();
    }
    finished.close_gracefully();
    aborted.abort();
    assert_eq!(drain_next_frame(&finished), Some(vec![new_write_reply(1)]));
    for outbox in [&finished, &aborted] {
        assert_eq!(drain_next_frame(outbox), None);
        let ended = outbox.poll_ready(&mut Context::from_waker(Waker::noop()));
        assert_eq!(ended, Poll::Ready(()));
        let closed = SendError::NotConnected { to: PEER };
        assert_eq!(outbox.push(PEER, TrafficClass::Client, new_write_reply(2)), Err(closed));
    }
}

#[test]
fn raft_entries_count_toward_estimated_message_size() {
    use coterie_core::message::GroupMessage;
    use coterie_core::raft::entry::{Entry, LogPosition, Payload};
    use coterie_core::raft::message::{Append, Body, Message as RaftMessage};
    use coterie_core::types::{GroupId, LogIndex, ReplicaId, Term};

    let payload = Payload::Command(Bytes::from(vec![0; 1000]));
    let entry = Entry { term: Term(1), index: LogIndex(1), payload };
    let cost = |entries: usize| {
        let entries = vec![entry.clone(); entries];
        let previous = LogPosition::default();
        let body = Body::Append(Append { previous, entries, commit: LogIndex(0), round: 0 });
        let from = ReplicaId(1);
        let to = ReplicaId(2);
        let term = Term(1);
        let message = RaftMessage { from, to, term, body };
        estimated_message_bytes(&Message::Group(GroupMessage {
            group: GroupId::for_test(1),
            message,
        }))
    };
    assert_eq!(cost(3) - cost(0), 3 * entry.size_bytes());
}
