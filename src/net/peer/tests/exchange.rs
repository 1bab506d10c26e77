//! Tests of message delivery, batching, priorities and backpressure.

use bytes::Bytes;
use coterie_core::message::Write;
use coterie_core::types::{Epoch, Incarnation, Key, KeyspaceId, Row, RowData, Timestamp, Version};

use super::*;

fn new_write_request(request: u64, value_bytes: usize) -> Message {
    let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
    let record = RowData::new(version, Some(Bytes::from(vec![7; value_bytes])));
    let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from("key"), record };
    let time_left = Duration::from_secs(1);
    Message::Write(Write {
        request: RequestId(request),
        rows: row.into(),
        epoch: Epoch(0),
        hint_for: None,
        seen: None,
        class: TrafficClass::Client,
        time_left,
        unverified: None,
    })
}

#[tokio::test]
async fn three_nodes_exchange_messages_both_ways() {
    let nodes = [TestNode::start(1).await, TestNode::start(2).await, TestNode::start(3).await];
    connect_all(&nodes.each_ref()).await;
    for from in &nodes {
        for to in nodes.iter().filter(|to| to.id != from.id) {
            from.send_write_reply(to.id, from.id * 10 + to.id).unwrap();
        }
    }
    for to in &nodes {
        for from in nodes.iter().filter(|from| from.id != to.id) {
            assert_eq!(to.wait_for_request_ids(from.id, 1).await, [from.id * 10 + to.id]);
        }
        assert_eq!(
            to.send_write_reply(to.id, 0),
            Err(SendError::NotConnected { to: NodeId(to.id) })
        );
        assert_eq!(to.send_write_reply(9, 0), Err(SendError::NotConnected { to: NodeId(9) }));
    }
    for node in nodes {
        node.stop().await;
    }
}

/// Returns the node's statistics for its only peer.
fn stats_of_single_peer(node: &TestNode) -> PeerStats {
    let stats = node.transport.peer_stats();
    assert_eq!(stats.len(), 1);
    stats[0].1
}

#[tokio::test]
async fn frames_are_compressed_only_between_regions() {
    let mut nodes = Vec::new();
    for (id, region) in [(1, "eu"), (2, "eu"), (3, "us")] {
        let local = PeerInfo { region: region.to_owned(), ..sample_peer_info(id) };
        nodes.push(TestNode::start_with_peer_info(local, bind_loopback_listener().await));
    }
    connect_all(&Vec::from_iter(&nodes)).await;
    // Node 1 dials the connection to node 3, so this covers both of its ends.
    for (from, to, is_compressed) in [(1, 2, false), (1, 3, true), (3, 1, true)] {
        let transport = &nodes[from as usize - 1].transport;
        transport.send(NodeId(to), TrafficClass::Client, new_write_request(7, 10_000)).unwrap();
        assert_eq!(nodes[to as usize - 1].wait_for_request_ids(from, 1).await, [7]);
        let stats = BTreeMap::from_iter(transport.peer_stats())[&NodeId(to)];
        assert!(stats.bytes_sent > 10_000, "{stats:?}");
        assert_eq!(stats.uncompressed_bytes_sent > 10_000, is_compressed, "{stats:?}");
        assert_eq!((1..500).contains(&stats.compressed_bytes_sent), is_compressed, "{stats:?}");
    }
    for node in nodes {
        node.stop().await;
    }
}

#[tokio::test]
async fn messages_are_batched_and_stay_in_order() {
    let low = TestNode::start(1).await;
    let high = TestNode::start(2).await;
    connect_all(&[&low, &high]).await;
    for request in 0..1000 {
        low.send_write_reply(2, request).unwrap();
        high.send_write_reply(1, request).unwrap();
    }
    let expected: Vec<u64> = (0..1000).collect();
    assert_eq!(high.wait_for_request_ids(1, 1000).await, expected);
    assert_eq!(low.wait_for_request_ids(2, 1000).await, expected);
    for (sent, received) in [
        (stats_of_single_peer(&low), stats_of_single_peer(&high)),
        (stats_of_single_peer(&high), stats_of_single_peer(&low)),
    ] {
        assert!(sent.frames_sent <= 3, "{sent:?}");
        assert_eq!((sent.messages_sent, received.messages_received), (1000, 1000));
        assert_eq!((sent.connects, sent.connected, sent.queued), (1, true, [0; 5]));
    }
    low.stop().await;
    high.stop().await;
}

#[tokio::test]
async fn full_send_queue_does_not_affect_other_traffic_classes() {
    let low = TestNode::start(1).await;
    let high = TestNode::start(2).await;
    connect_all(&[&low, &high]).await;
    // The runtime is single-threaded and there is no `await` between these sends, so the send queue
    // cannot drain and must fill up.
    let repair =
        |request| low.transport.send(NodeId(2), TrafficClass::Repair, sample_write_reply(request));
    let accepted = (0..).take_while(|request| repair(*request).is_ok()).count();
    let full = SendError::QueueFull { to: NodeId(2), class: TrafficClass::Repair };
    assert_eq!(repair(0), Err(full));
    assert_eq!(low.send_write_reply(2, 777_777), Ok(()));
    let received = high.wait_for_request_ids(1, accepted + 1).await;
    assert_eq!(received[0], 777_777, "the client message should be sent first");
    assert_eq!(received.len(), accepted + 1);
    low.stop().await;
    high.stop().await;
}

/// Sends 1 MiB writes until the queue stays full, and returns how many were accepted.
async fn send_until_queue_stays_full(node: &TestNode, to: u64) -> u64 {
    const MAX_EXPECTED_WRITES: u64 = 128;
    let mut accepted = 0;
    let mut consecutive_rejections = 0;
    while consecutive_rejections < 25 {
        assert!(accepted < MAX_EXPECTED_WRITES, "sender saw no backpressure");
        match node.transport.send(
            NodeId(to),
            TrafficClass::Repair,
            new_write_request(accepted, 1 << 20),
        ) {
            Ok(()) => {
                accepted += 1;
                consecutive_rejections = 0;
            }
            Err(_) => {
                consecutive_rejections += 1;
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        }
    }
    accepted
}

#[tokio::test(flavor = "multi_thread", worker_threads = 3)]
async fn blocked_receiver_causes_backpressure_and_clients_keep_priority() {
    let low = TestNode::start(1).await;
    let high = TestNode::start(2).await;
    connect_all(&[&low, &high]).await;
    let gate = Arc::clone(&high.inbox);
    let close = tokio::sync::oneshot::channel();
    let open = tokio::sync::oneshot::channel();
    let blocking = tokio::task::spawn_blocking(move || {
        let _closed = gate.gate.lock();
        close.0.send(()).unwrap();
        open.1.blocking_recv().unwrap();
    });
    close.1.await.unwrap();
    let accepted = send_until_queue_stays_full(&low, 2).await;
    low.send_write_reply(2, 777_777).unwrap();
    open.0.send(()).unwrap();
    blocking.await.unwrap();

    let received = high.wait_for_request_ids(1, accepted as usize + 1).await;
    let position = received.iter().position(|request| *request == 777_777).unwrap();
    assert!(
        position + 4 < received.len(),
        "client message should overtake queued repairs: {received:?}"
    );
    low.stop().await;
    high.stop().await;
}

#[tokio::test]
async fn large_value_is_delivered_intact() {
    let low = TestNode::start(1).await;
    let high = TestNode::start(2).await;
    connect_all(&[&low, &high]).await;
    let large = new_write_request(5, 8 << 20);
    high.transport.send(NodeId(1), TrafficClass::Client, large.clone()).unwrap();
    low.wait_for_event(InboxEvent::Messages(2, vec![large]), 1).await;
    low.stop().await;
    high.stop().await;
}

#[tokio::test]
async fn stop_flushes_queued_messages() {
    for stopping_first in [1, 2] {
        let low = TestNode::start(1).await;
        let high = TestNode::start(2).await;
        connect_all(&[&low, &high]).await;
        let (from, to) = if stopping_first == 1 { (low, high) } else { (high, low) };
        for request in 0..5000 {
            from.send_write_reply(to.id, request).unwrap();
        }
        let stopping = from.id;
        from.stop().await;
        assert_eq!(to.wait_for_request_ids(stopping, 5000).await.len(), 5000);
        to.stop().await;
    }
}
