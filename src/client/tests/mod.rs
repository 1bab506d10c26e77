//! Tests of the client against fake nodes that reject requests, lose responses, redirect to leaders
//! and crash.

mod failover;
mod fake;
mod pipelining;
mod stamps;

use std::collections::BTreeSet;
use std::time::Duration;

use tonic::{Code, Status};

use self::fake::{FakeCluster, ScriptedBehavior, status_with_trailers};
use super::clock::now;
use super::*;

fn connect_client(cluster: &FakeCluster) -> Client {
    client_with_timeout(cluster, Duration::from_secs(10))
}

fn client_with_timeout(cluster: &FakeCluster, timeout: Duration) -> Client {
    Client::builder().nodes([cluster.address(0)]).timeout(timeout).connect().expect("an address")
}

fn unknown_outcome_status() -> Status {
    status_with_trailers(Code::DeadlineExceeded, "timeout", "unknown")
}

fn no_leader_status() -> Status {
    status_with_trailers(Code::Unavailable, "no_leader", "not-attempted")
}

/// Returns the session ID and sequence number of every key request, in order.
fn session_ids_and_sequence_numbers(cluster: &FakeCluster) -> Vec<(String, u64)> {
    let sessions = cluster.recorded_requests().into_iter().filter_map(|request| request.session);
    sessions.map(|session| (session.client, session.sequence)).collect()
}

#[tokio::test]
async fn strong_write_with_lost_response_is_retried_and_applied_once() {
    let cluster = FakeCluster::start(3);
    for node in 0..3 {
        let behaviors = [
            ScriptedBehavior::ExecuteAndFail(unknown_outcome_status()),
            ScriptedBehavior::ExecuteAndFail(Status::unavailable("proxy")),
        ];
        cluster.script_behaviors(node, behaviors);
    }
    let strong = connect_client(&cluster).keyspace("strong");
    let appended = strong.append("k", "x").await.expect("a response");
    assert_eq!(
        appended.size_bytes, 2,
        "the fake node recomputes the length from the current value"
    );
    assert_eq!(
        (cluster.executed_write_count(), cluster.stored_value("k").as_deref()),
        (1, Some("x"))
    );
    let sequence_numbers = session_ids_and_sequence_numbers(&cluster);
    assert_eq!(
        sequence_numbers.len(),
        7,
        "two lost responses on each of three nodes, then a success"
    );
    assert_eq!(sequence_numbers.iter().collect::<BTreeSet<_>>().len(), 1, "{sequence_numbers:?}");
    assert_eq!(sequence_numbers[0].1, 1);
}

#[tokio::test]
async fn strong_write_survives_leader_crash() {
    let mut cluster = FakeCluster::start(3);
    cluster.set_leader(1);
    let strong = connect_client(&cluster).keyspace("strong");
    strong.append("k", "a").await.expect("a response");
    // The leader applies the second append and then dies without responding.
    cluster.script_behaviors(1, [ScriptedBehavior::ExecuteAndHang]);
    let writing = tokio::spawn(strong.append("k", "b").into_future());
    while cluster.stored_value("k").as_deref() != Some("ab") {
        tokio::task::yield_now().await;
    }
    cluster.set_leader(2);
    cluster.stop(1);
    writing.await.expect("no panic").expect("a response from the new leader");
    assert_eq!(
        (cluster.executed_write_count(), cluster.stored_value("k").as_deref()),
        (2, Some("ab"))
    );
    let sequence_numbers = session_ids_and_sequence_numbers(&cluster);
    let second = sequence_numbers.iter().filter(|(_, sequence)| *sequence == 2).count();
    assert!(second >= 2, "{sequence_numbers:?}");
    assert_eq!(sequence_numbers.iter().map(|(client, _)| client).collect::<BTreeSet<_>>().len(), 1);
}

#[tokio::test]
async fn quorum_write_with_lost_response_is_retried_only_if_idempotent() {
    let cluster = FakeCluster::start(1);
    let keyspace = connect_client(&cluster).keyspace("default");
    for error_status in [unknown_outcome_status(), Status::unavailable("proxy")] {
        cluster.script_behaviors(0, [ScriptedBehavior::ExecuteAndFail(error_status)]);
        let before = cluster.executed_write_count();
        let error = keyspace.put("k", "x").await.expect_err("lost");
        assert_eq!(
            (error.outcome(), cluster.executed_write_count()),
            (Outcome::Unknown, before + 1)
        );
    }
    cluster.script_behaviors(0, [ScriptedBehavior::ExecuteAndFail(unknown_outcome_status())]);
    keyspace.put("k", "x").idempotent(true).await.expect("the second attempt");
    assert_eq!(cluster.executed_write_count(), 4);
    assert!(cluster.recorded_requests().iter().all(|request| request.session.is_none()));
}

#[tokio::test]
async fn unattempted_request_is_always_retried() {
    let cluster = FakeCluster::start(2);
    cluster.script_behaviors(
        0,
        [
            ScriptedBehavior::Reject(no_leader_status()),
            ScriptedBehavior::Reject(no_leader_status()),
        ],
    );
    cluster.script_behaviors(
        1,
        [
            ScriptedBehavior::Reject(no_leader_status()),
            ScriptedBehavior::Reject(no_leader_status()),
        ],
    );
    connect_client(&cluster).keyspace("default").put("k", "x").await.expect("the fifth attempt");
    assert_eq!((cluster.executed_write_count(), cluster.contacted_nodes().len()), (1, 5));
}

#[tokio::test]
async fn permanent_error_is_not_retried() {
    let cluster = FakeCluster::start(2);
    let invalid = || {
        ScriptedBehavior::Reject(status_with_trailers(
            Code::InvalidArgument,
            "invalid_argument",
            "not-attempted",
        ))
    };
    cluster.script_behaviors(0, [invalid()]);
    cluster.script_behaviors(1, [invalid()]);
    let error =
        connect_client(&cluster).keyspace("strong").put("k", "x").await.expect_err("rejected");
    assert_eq!((error.code(), error.outcome()), ("invalid_argument", Outcome::NotAttempted));
    assert_eq!(cluster.contacted_nodes().len(), 1);
}

#[tokio::test]
async fn request_with_rejected_token_is_retried_on_one_other_node() {
    let cluster = FakeCluster::start(3);
    for node in 0..3 {
        let rejection =
            status_with_trailers(Code::Unauthenticated, "unauthenticated", "not-attempted");
        cluster.script_behaviors(node, [ScriptedBehavior::Reject(rejection)]);
    }
    let keyspace = connect_client(&cluster).keyspace("default");
    let error = keyspace.put("k", "x").await.expect_err("rejected");
    assert_eq!((error.code(), error.outcome()), ("unauthenticated", Outcome::NotAttempted));
    assert_eq!(cluster.contacted_nodes().len(), 2);
    keyspace.put("k", "x").await.expect("the second attempt");
}

#[test]
fn token_requires_tls_for_remote_nodes_and_is_redacted() {
    let builder = |node: &str| Client::builder().nodes([node]).token("coterie_1\n");
    for local in ["127.0.0.1:1", "[::1]:1", "localhost:1", "http://127.0.0.2:1/"] {
        let client = builder(local).connect().expect(local);
        let debug_output = format!("{client:?} {:?}", builder(local));
        assert!(!debug_output.contains("coterie_1"), "{debug_output}");
    }
    for other in ["10.0.0.1:1", "localhost.example:1", "[2001:db8::1]:1", "127.0.0.1.example:1"] {
        let error = builder(other).connect().expect_err(other).to_string();
        assert!(error.contains("ca: required to send a token"), "{error}");
    }
    let broken = Client::builder().nodes(["localhost:1"]).token("a\nb").connect();
    assert!(broken.expect_err("an invalid token").to_string().starts_with("token: "));
}

#[tokio::test]
async fn strong_requests_are_routed_to_current_leader() {
    let cluster = FakeCluster::start(3);
    let strong = connect_client(&cluster).keyspace("strong");
    for leader in [2, 1] {
        cluster.set_leader(leader);
        strong.put("k", "x").await.expect("a response");
        let before = cluster.contacted_nodes().len();
        for _ in 0..5 {
            strong.put("{k}1", "x").await.expect("a response");
            strong.get("{k}2").await.expect("a response");
        }
        assert_eq!(
            cluster.contacted_nodes()[before..],
            [leader; 10],
            "keys with the same tag go to the known leader"
        );
    }
}

#[tokio::test]
async fn stale_reads_and_quorum_keyspaces_use_all_nodes() {
    let cluster = FakeCluster::start(3);
    let client = connect_client(&cluster);
    let max_staleness = Duration::from_secs(1);
    for _ in 0..6 {
        let stale = Consistency::Stale { max_staleness };
        client.keyspace("strong").get("k").consistency(stale).await.expect("a response");
        client.keyspace("default").get("k").await.expect("a response");
    }
    let requested = cluster.contacted_nodes();
    for node in 0..3 {
        assert_eq!(
            requested.iter().filter(|requested| **requested == node).count(),
            4,
            "{requested:?}"
        );
    }
}

#[tokio::test]
async fn client_survives_loss_of_seed_node() {
    let mut cluster = FakeCluster::start(3);
    let keyspace = connect_client(&cluster).keyspace("default");
    keyspace.put("k", "x").await.expect("a response");
    cluster.stop(0);
    for _ in 0..10 {
        // The client may send the write on its broken connection to node 0. The client cannot know
        // whether such a write was applied, so it retries on another node only if the write is
        // marked idempotent.
        keyspace.put("k", "y").idempotent(true).await.expect("a response from another node");
        assert!(keyspace.get("k").await.expect("a response").is_some());
    }
}

#[tokio::test]
async fn call_times_out_when_all_nodes_hang() {
    let cluster = FakeCluster::start(2);
    (0..2).for_each(|node| cluster.script_behaviors(node, (0..9).map(|_| ScriptedBehavior::Hang)));
    let timeout = Duration::from_millis(300);
    let client = client_with_timeout(&cluster, timeout);
    let cases = [("default", Outcome::Unknown), ("strong", Outcome::Unknown)];
    for (keyspace, outcome) in cases {
        let started = now();
        let error = client.keyspace(keyspace).put("k", "x").await.expect_err("no response");
        assert_eq!((error.code(), error.outcome()), ("no_answer", outcome), "{keyspace}");
        assert!(started.elapsed() < timeout * 4, "{:?}", started.elapsed());
    }
    let error = client.keyspace("default").get("k").await.expect_err("no response");
    assert_eq!(error.outcome(), Outcome::Failed, "a read has no effect");
    assert_eq!(cluster.executed_write_count(), 0);
    for request in cluster.recorded_requests() {
        let timeout = request.timeout.expect("the timeout is sent");
        assert!(timeout.ends_with('u') || timeout.ends_with('n') || timeout.ends_with('m'));
    }
}

#[tokio::test]
async fn call_fails_over_from_hanging_node_within_timeout() {
    let cluster = FakeCluster::start(2);
    cluster.script_behaviors(0, (0..9).map(|_| ScriptedBehavior::Hang));
    let strong = connect_client(&cluster).keyspace("strong");
    for _ in 0..3 {
        strong
            .append("k", "x")
            .timeout(Duration::from_secs(3))
            .await
            .expect("a response from the other node");
    }
    assert_eq!(cluster.stored_value("k").as_deref(), Some("xxx"));
}

#[tokio::test]
async fn client_with_wrong_clock_adopts_suggested_start_time() {
    // The cluster's clock is decades behind the client's, or centuries ahead.
    for time_ms in [1_000_000, 1 << 44] {
        let cluster = FakeCluster::start(1);
        cluster.set_time(time_ms);
        let strong = connect_client(&cluster).keyspace("strong");
        for number in 0..20 {
            strong.append(format!("key-{number}"), "a").await.expect("a response");
        }
        assert_eq!(cluster.executed_write_count(), 20);
        let attempts = session_ids_and_sequence_numbers(&cluster).len();
        assert_eq!(attempts, 21, "the correction applies to the sessions of all shards");
    }
}

#[tokio::test]
async fn expired_session_is_renewed_for_unapplied_write() {
    let cluster = FakeCluster::start(1);
    let strong = connect_client(&cluster).keyspace("strong");
    strong.append("k", "a").await.expect("a response");
    strong.append("k", "b").await.expect("a response");
    cluster.expire_sessions();
    strong.append("k", "c").await.expect("a response in a new session");
    assert_eq!(
        (cluster.executed_write_count(), cluster.stored_value("k").as_deref()),
        (3, Some("abc"))
    );
    let sequence_numbers = session_ids_and_sequence_numbers(&cluster);
    let sequences: Vec<u64> = sequence_numbers.iter().map(|(_, sequence)| *sequence).collect();
    assert_eq!(sequences, [1, 2, 3, 1]);
    assert_ne!(sequence_numbers[2].0, sequence_numbers[3].0);
}

#[tokio::test]
async fn write_with_lost_response_has_unknown_outcome_if_session_expires() {
    let cluster = FakeCluster::start(1);
    let strong = connect_client(&cluster).keyspace("strong");
    strong.append("k", "a").await.expect("a response");
    // The first attempt is applied, but its response is lost. The retry finds that the session has
    // expired, so the client cannot learn whether the write was applied.
    let session_unknown =
        status_with_trailers(Code::FailedPrecondition, "session_unknown", "failed");
    cluster.script_behaviors(
        0,
        [
            ScriptedBehavior::ExecuteAndFail(unknown_outcome_status()),
            ScriptedBehavior::Reject(session_unknown),
        ],
    );
    let error = strong.append("k", "b").await.expect_err("an unknown outcome");
    assert_eq!((error.code(), error.outcome()), ("session_unknown", Outcome::Unknown));
    assert_eq!(
        (cluster.executed_write_count(), cluster.stored_value("k").as_deref()),
        (2, Some("ab"))
    );
    strong.append("k", "c").await.expect("a response in a new session");
    let sequence_numbers = session_ids_and_sequence_numbers(&cluster);
    assert_eq!(sequence_numbers.last().map(|(_, sequence)| *sequence), Some(1));
    assert_ne!(sequence_numbers[0].0, sequence_numbers[3].0);
}

#[test]
fn expiry_time_is_sent_with_a_ttl_that_old_nodes_reject() {
    use coterie_proto::v1::{BatchPutItem, BatchPutRequest, PutRequest, UpdateRequest};

    use crate::transport::ErasedCall;

    let expires_at_ms = Some(9);
    let mut update = UpdateRequest { expires_at_ms, ..Default::default() };
    let mut put = PutRequest { expires_at_ms, ttl_ms: Some(5), ..Default::default() };
    let item = |expires_at_ms| BatchPutItem { expires_at_ms, ..Default::default() };
    let items = vec![item(expires_at_ms), item(None)];
    let mut batch = BatchPutRequest { items, ..Default::default() };
    // A request is encoded again for a new session.
    for _ in 0..2 {
        update.encode_with_session(None);
        put.encode_with_session(None);
        batch.encode_with_session(None);
        assert_eq!((update.ttl_ms, update.no_ttl), (Some(0), false));
        assert_eq!((put.ttl_ms, put.no_ttl), (Some(0), true), "every node must reject both");
        assert_eq!((batch.items[0].ttl_ms, batch.items[1].ttl_ms), (Some(0), None));
    }
}

#[tokio::test]
async fn all_fields_fails_on_a_node_that_ignores_it() {
    let cluster = FakeCluster::start(1);
    let strong = connect_client(&cluster).keyspace("strong");
    strong.put("k", "x").await.expect("written");
    let error = strong.get("k").all_fields(true).await.expect_err("the key has no fields");
    assert_eq!(error.code(), "wrong_value");
}

#[tokio::test]
async fn lock_is_lost_if_renewal_does_not_extend_expiry() {
    let cluster = FakeCluster::start(1);
    let lock = connect_client(&cluster).keyspace("strong").lock("k").ttl(Duration::from_millis(30));
    let valid_until = tokio::sync::watch::Sender::new(now() + Duration::from_secs(600));
    // The fake node's receipts have no revision, so renewing the lock does not extend it. The
    // client must then consider the lock lost.
    let renewal =
        tokio::time::timeout(Duration::from_secs(60), lock.renew_until_lost(&valid_until));
    renewal.await.expect("the renewal loop detects the loss");
    assert!(*valid_until.borrow() <= now());
}

#[tokio::test]
async fn interrupted_snapshot_without_a_token_is_lost() {
    let cluster = FakeCluster::start(1);
    let keyspace = client_with_timeout(&cluster, Duration::from_secs(60)).keyspace("default");
    let mut watch = keyspace.watch().snapshot().await.expect("a watch");
    assert_eq!(watch.next().await.expect("a batch").events.len(), 1);
    let next = watch.next().await;
    assert!(matches!(next, Err(ClientError::WatchLost { .. })), "{next:?}");
}

#[tokio::test]
async fn waiting_for_lock_times_out_even_if_watch_hangs() {
    let cluster = FakeCluster::start(1);
    let held = || {
        ScriptedBehavior::Reject(status_with_trailers(
            Code::FailedPrecondition,
            "condition_failed",
            "failed",
        ))
    };
    cluster.script_behaviors(0, [held(), held(), held()]);
    // The client's timeout is one hour, so only the lock's 100 ms wait limit can make the call
    // return during the test.
    let keyspace = client_with_timeout(&cluster, Duration::from_secs(3600)).keyspace("strong");
    let acquire = keyspace.lock("k").wait(Duration::from_millis(100)).send();
    let result = tokio::time::timeout(Duration::from_secs(60), acquire).await;
    let result = result.expect("in time").expect_err("the lock is held");
    assert!(result.to_string().contains("is held by another"), "{result}");
}

#[tokio::test]
async fn concurrent_writes_get_distinct_sequence_numbers_and_execute_once() {
    let cluster = FakeCluster::start(2);
    cluster.script_behaviors(
        0,
        [
            ScriptedBehavior::ExecuteAndFail(unknown_outcome_status()),
            ScriptedBehavior::Reject(no_leader_status()),
            ScriptedBehavior::ExecuteAndFail(unknown_outcome_status()),
        ],
    );
    let strong = connect_client(&cluster).keyspace("strong");
    let tasks: Vec<_> =
        (0..300).map(|_| tokio::spawn(strong.append("k", "x").into_future())).collect();
    for task in tasks {
        task.await.expect("no panic").expect("a response");
    }
    assert_eq!(
        (cluster.executed_write_count(), cluster.stored_value("k").map(|value| value.len())),
        (300, Some(300))
    );
    let distinct: BTreeSet<(String, u64)> =
        session_ids_and_sequence_numbers(&cluster).into_iter().collect();
    assert_eq!(distinct.len(), 300, "a retry keeps its session and sequence number");
    for (session, sequence) in &distinct {
        let is_first = *sequence == 1;
        let has_predecessor = distinct.contains(&(session.clone(), sequence - 1));
        assert!(is_first || has_predecessor, "session {session} skips a number before {sequence}");
    }
}

#[tokio::test]
async fn condition_failed_error_includes_current_value() {
    let cluster = FakeCluster::start(1);
    let strong = connect_client(&cluster).keyspace("strong");
    strong.put("k", "set").only_if(Condition::Absent).await.expect("the key is absent");
    // The first attempt is rejected, and the response to the second is lost. The third attempt must
    // still return a `ConditionFailed` error that includes the key's current value.
    cluster.script_behaviors(
        0,
        [
            ScriptedBehavior::Reject(no_leader_status()),
            ScriptedBehavior::ExecuteAndFail(unknown_outcome_status()),
        ],
    );
    let deletion = strong.delete("k").only_if(Condition::Absent);
    let error = deletion.await.expect_err("present");
    let value = Some(bytes::Bytes::from("set"));
    let expected = Some(CurrentValue { value, collection: None, version: "v7".to_owned() });
    let ClientError::ConditionFailed { operation_index: 0, current, .. } = &error else {
        panic!("{error:?}")
    };
    assert_eq!((current, error.outcome()), (&expected, Outcome::Failed));
    assert_eq!(cluster.executed_write_count(), 1);
}

#[tokio::test]
async fn transaction_uses_one_sequence_number() {
    let cluster = FakeCluster::start(1);
    let strong = connect_client(&cluster).keyspace("strong");
    let transaction = strong.transact().put("{a}1", "x").append("{a}2", "y").delete("{a}3");
    let result = transaction.check("{a}4", Condition::Absent).await.expect("a response");
    assert_eq!((result.results.len(), session_ids_and_sequence_numbers(&cluster).len()), (4, 1));
    let error = strong.transact().await.expect_err("an empty transaction");
    assert_eq!((error.code(), error.outcome()), ("invalid_argument", Outcome::NotAttempted));
}

#[tokio::test]
async fn missing_key_is_none_and_missing_keyspace_is_error() {
    let cluster = FakeCluster::start(2);
    let client = connect_client(&cluster);
    assert_eq!(client.keyspace("strong").get("nothing").await, Ok(None));
    let error = client.keyspace("absent").get("k").await.expect_err("no such keyspace");
    assert_eq!((error.code(), error.outcome()), ("unknown_keyspace", Outcome::NotAttempted));
    assert_eq!(cluster.contacted_nodes().len(), 1, "only the keyspace that exists is read");
}

#[tokio::test]
async fn write_to_new_keyspace_is_retried_until_nodes_know_keyspace() {
    let cluster = FakeCluster::start(2);
    let client = connect_client(&cluster);
    let created = client.admin().create_keyspace("fresh", Mode::Strong).await.expect("created");
    assert_eq!((created.name.as_str(), created.mode().name()), ("fresh", "strong"));
    let unknown_keyspace = || {
        ScriptedBehavior::Reject(status_with_trailers(
            Code::NotFound,
            "unknown_keyspace",
            "not-attempted",
        ))
    };
    (0..2)
        .for_each(|node| cluster.script_behaviors(node, [unknown_keyspace(), unknown_keyspace()]));
    client
        .keyspace("fresh")
        .put("k", "x")
        .await
        .expect("a response once the keyspace has propagated");
    assert_eq!(cluster.contacted_nodes().len(), 5);
}

#[tokio::test]
async fn error_lists_unreachable_nodes_and_reports_not_attempted() {
    let mut cluster = FakeCluster::start(2);
    let nodes = [cluster.address(0), cluster.address(1)];
    (0..2).for_each(|node| cluster.stop(node));
    let timeout = Duration::from_secs(2);
    let client = Client::builder().nodes(nodes.clone()).timeout(timeout).connect().expect("nodes");
    let error = client.keyspace("default").put("k", "x").await.expect_err("all nodes are down");
    assert_eq!((error.code(), error.outcome()), ("unreachable", Outcome::NotAttempted));
    for node in nodes {
        assert!(error.to_string().contains(&node), "{error}");
    }
}

#[tokio::test]
async fn connect_timeout_is_reported_as_not_attempted() {
    let cluster = FakeCluster::start(1);
    cluster.script_behaviors(0, [ScriptedBehavior::ExecuteAndHang]);
    let (unreachable, _backlog) = unconnectable_node().await;
    let cases = [
        (unreachable, "unreachable", Outcome::NotAttempted),
        (cluster.address(0), "no_answer", Outcome::Unknown),
    ];
    for (node, code, outcome) in cases {
        let put = client_restricted_to_nodes([node.clone()]).keyspace("default").put("k", "x");
        let error = put.timeout(Duration::from_millis(300)).await.expect_err("no response");
        assert_eq!((error.code(), error.outcome()), (code, outcome));
        let prefix = if code == "no_answer" { "no response from" } else { "cannot reach" };
        assert!(error.to_string().starts_with(&format!("{prefix} {node}")), "{error}");
    }
}

/// Returns an address with a full accept backlog, so that connection attempts hang. Also returns
/// the sockets that keep the backlog full.
async fn unconnectable_node() -> (String, (tokio::net::TcpListener, Vec<tokio::net::TcpStream>)) {
    let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
    socket.bind("127.0.0.1:0".parse().expect("an address")).expect("a free port");
    let listener = socket.listen(0).expect("listens");
    let address = listener.local_addr().expect("bound");
    let mut backlog = Vec::new();
    let connect = || tokio::net::TcpStream::connect(address);
    while let Ok(connected) = tokio::time::timeout(Duration::from_millis(200), connect()).await {
        backlog.push(connected.expect("connects"));
    }
    (address.to_string(), (listener, backlog))
}

/// Returns a strict client, which sends requests only to `nodes` and not to other cluster members.
fn client_restricted_to_nodes(nodes: impl IntoIterator<Item = String>) -> Client {
    Client::builder().nodes(nodes).strict().connect().expect("nodes")
}

#[tokio::test]
async fn strict_client_tries_only_seed_nodes_once() {
    let mut cluster = FakeCluster::start(3);
    cluster.script_behaviors(0, [ScriptedBehavior::Reject(no_leader_status())]);
    cluster.script_behaviors(1, [ScriptedBehavior::Reject(no_leader_status())]);
    let nodes = [cluster.address(0), cluster.address(1)];
    let error = client_restricted_to_nodes(nodes.clone())
        .keyspace("default")
        .put("k", "x")
        .await
        .expect_err("rejected");
    assert_eq!((error.code(), error.outcome()), ("no_leader", Outcome::NotAttempted));
    assert_eq!(cluster.contacted_nodes(), [0, 1]);
    (0..3).for_each(|node| cluster.stop(node));
    let error = client_restricted_to_nodes(nodes)
        .keyspace("default")
        .put("k", "x")
        .await
        .expect_err("all nodes are down");
    assert_eq!((error.code(), error.outcome()), ("unreachable", Outcome::NotAttempted));
}

#[tokio::test]
async fn read_fails_over_from_frozen_node_but_write_without_a_stamp_does_not() {
    let cluster = FakeCluster::start(1);
    // Simulate a frozen node with a listener that never reads. The kernel still accepts connections
    // for the listener, just as it would for a process that was paused with `SIGSTOP`.
    let frozen = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
    let frozen = (frozen.local_addr().expect("bound").to_string(), frozen);
    let keyspace =
        || client_restricted_to_nodes([frozen.0.clone(), cluster.address(0)]).keyspace("default");
    let read = keyspace().get("k").into_future();
    let write = keyspace().append("k", "x").into_future();
    let both = async { tokio::join!(read, write) };
    let both = tokio::time::timeout(Duration::from_secs(40), both).await;
    let (read, write) = both.expect("fails long before the node's own timeout");
    assert_eq!(read, Ok(None));
    let error = write.expect_err("the write may have been applied");
    assert_eq!((error.code(), error.outcome()), ("no_answer", Outcome::Unknown));
    assert_eq!(cluster.contacted_nodes(), [0], "only the read");
}

#[tokio::test]
async fn lock_request_timeout_is_bounded_by_wait_time() {
    let cluster = FakeCluster::start(1);
    cluster.script_behaviors(0, vec![ScriptedBehavior::Hang; 100]);
    let lock =
        connect_client(&cluster).keyspace("strong").lock("k").wait(Duration::ZERO).into_future();
    let result = tokio::time::timeout(Duration::from_secs(8), lock).await;
    let error = result.expect("in time").expect_err("no node responds");
    assert_eq!((error.code(), error.outcome()), ("no_answer", Outcome::Unknown));
}

#[tokio::test]
async fn duplicate_seed_node_is_tried_once() {
    let cluster = FakeCluster::start(1);
    cluster.script_behaviors(
        0,
        [
            ScriptedBehavior::Reject(no_leader_status()),
            ScriptedBehavior::Reject(no_leader_status()),
        ],
    );
    let twice = [cluster.address(0), format!("http://{}/", cluster.address(0))];
    let error = client_restricted_to_nodes(twice)
        .keyspace("default")
        .put("k", "x")
        .await
        .expect_err("rejected");
    assert_eq!((error.code(), cluster.contacted_nodes().len()), ("no_leader", 1));
}

#[tokio::test]
async fn strict_client_retries_lost_strong_write_in_same_session() {
    let cluster = FakeCluster::start(1);
    cluster.script_behaviors(0, [ScriptedBehavior::ExecuteAndFail(Status::unavailable("proxy"))]);
    client_restricted_to_nodes([cluster.address(0)])
        .keyspace("strong")
        .append("k", "x")
        .await
        .expect("a response");
    assert_eq!(
        (cluster.executed_write_count(), cluster.stored_value("k").as_deref()),
        (1, Some("x"))
    );
    assert_eq!(session_ids_and_sequence_numbers(&cluster).iter().collect::<BTreeSet<_>>().len(), 1);
}

#[test]
fn node_address_must_be_host_and_port() {
    let connect = |node: &str| Client::builder().nodes([node]).connect();
    for node in ["127.0.0.1:7400", "n1:1", "[::1]:7400", "http://127.0.0.1:7400/"] {
        assert!(connect(node).is_ok(), "{node}");
    }
    for node in ["", "7400", "127.0.0.1", "a:b", "127.0.0.1:99999", "a b:1"] {
        assert!(matches!(connect(node), Err(ClientError::Invalid { .. })), "{node}");
    }
    assert!(Client::builder().connect().is_err());
}

#[tokio::test]
async fn many_keys_are_deleted_and_a_partial_failure_has_an_unknown_outcome() {
    let cluster = FakeCluster::start(1);
    let keyspace = connect_client(&cluster).keyspace("default");
    let keys: Vec<String> = (0..100).map(|number| number.to_string()).collect();
    for key in &keys {
        keyspace.put(key, "v").await.expect("written");
    }
    let error = keyspace.delete_many(["0", ""]).await.expect_err("a key is empty");
    assert_eq!(error.outcome(), Outcome::NotAttempted);
    assert_eq!(keyspace.delete_many(&keys[1..]).await.expect("deleted").len(), 99);
    let left: Vec<&String> =
        keys.iter().filter(|key| cluster.stored_value(key).is_some()).collect();
    assert_eq!(left, ["0"]);

    for (count, outcome) in [(1, Outcome::NotAttempted), (2, Outcome::Unknown)] {
        let denied =
            status_with_trailers(Code::PermissionDenied, "permission_denied", "not-attempted");
        cluster.script_behaviors(0, [ScriptedBehavior::Reject(denied)]);
        let error = keyspace.delete_many(&keys[..count]).await.expect_err("one delete is rejected");
        assert_eq!((error.code(), error.outcome()), ("permission_denied", outcome));
    }
}
