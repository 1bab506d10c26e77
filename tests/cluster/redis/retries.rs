//! Tests that the automatic retries of clients do not repeat writes.
//!
//! `applications/client_retries.py` checks the same with redis-py.

use std::io::{ErrorKind, Write};
use std::net::{Shutdown, TcpStream};
use std::thread;
use std::time::Duration;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use super::blocking::leader_of_database;
use super::databases::connect;
use super::{RespConnection, encode_command};

/// The read timeout after which a client abandons its command.
const CLIENT_TIMEOUT: Duration = Duration::from_millis(300);

/// Asserts that the connection stays open for `duration`, and that nothing arrives.
fn expect_silence(stream: &TcpStream, duration: Duration) {
    stream.set_read_timeout(Some(duration)).expect("a nonzero timeout");
    let result = stream.peek(&mut [0]).map_err(|error| error.kind());
    assert_eq!(result, Err(ErrorKind::WouldBlock));
    stream.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a nonzero timeout");
}

/// Sends a command that stalls, and abandons it. Only the sending side is closed, so that the test
/// can read the reply that confirms the cancellation.
fn abandon(client: &mut RespConnection, command: &str) {
    client.send(&encode_command(command));
    expect_silence(client.0.get_ref(), CLIENT_TIMEOUT);
    client.0.get_ref().shutdown(Shutdown::Write).expect("an open socket");
    let reply = client.read_reply();
    assert!(format!("{reply:?}").contains("was cancelled"), "{reply:?}");
}

/// Sends half of a pipeline, runs `stop` until the node rejects clients, and sends the other half.
fn check_pipeline_is_finished(node: &NodeProcess, key: &str, stop: impl FnOnce() + Send) {
    const COMMANDS: usize = 2000;
    let pipeline = encode_command(format!("INCR {key}")).repeat(COMMANDS);
    // The first part ends within a command, so the test does not depend on the length of the pause.
    let (first, second) = pipeline.split_at(pipeline.len() / 2 + 1);
    let mut client = connect(node, "0");
    client.send(first);
    assert_eq!(client.read_reply(), ":1");
    thread::scope(|scope| {
        scope.spawn(stop);
        wait_until("the node rejects clients", WAIT_TIMEOUT, || {
            match node.try_http_request("GET", "/kv/k", &[], &[]) {
                Ok(reply) if reply.status != 503 => Err(reply.status),
                _ => Ok(()),
            }
        });
        client.send(second);
        (2..=COMMANDS)
            .for_each(|count| assert_eq!(client.read_reply().summary(), count.to_string()));
        assert_eq!(client.read_reply().summary(), "closed");
        drop(client);
    });
}

#[test]
fn drain_and_shutdown_finish_a_pipeline_that_is_still_arriving() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    check_pipeline_is_finished(node, "drained", || {
        assert_eq!(run_coterie_cli(node, &["node", "drain", "--force"]).0, 0);
    });
    assert_eq!(RespConnection::open(node.spec.client_address).pipeline("INCR n"), "LOADING");
    assert_eq!(run_coterie_cli(node, &["node", "resume"]).0, 0);
    check_pipeline_is_finished(node, "stopped", || node.send_signal("TERM"));
}

#[test]
fn error_is_not_retryable_if_another_command_of_the_pipeline_takes_effect() {
    let cluster = Cluster::start_with(1, &["--max-pending-bytes=1", "--partitions=8"]);
    let node = &cluster.nodes[0];
    assert_eq!(connect(node, "0").pipeline("SET n 0"), "OK");
    // The memory budget is 2 MiB, so the node rejects this command while the transaction is open.
    let rejected = format!("SET k {}", "x".repeat(900_000));
    let mut other = connect(node, "0");
    assert_eq!(other.pipeline(&format!("MULTI; {rejected}; {rejected}")), "OK; QUEUED; QUEUED");
    assert_eq!(connect(node, "0").pipeline(&rejected), "TRYAGAIN");
    assert_eq!(connect(node, "0").pipeline(&format!("INCR n; {rejected}")), "1; ERR");
}

#[test]
fn half_closed_connection_gets_all_replies() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let mut client = connect(node, "0");
    // Pause the node, so that it receives the commands and the end of the input together, even if
    // this thread is slow.
    node.pause();
    client.send(&["RPUSH jobs a", "BLPOP jobs 0", "INCR n"].map(encode_command).concat());
    client.0.get_ref().shutdown(Shutdown::Write).expect("an open socket");
    node.resume();
    for expected in ["1", "[jobs a]", "1", "closed"] {
        assert_eq!(client.read_reply().summary(), expected);
    }
}

#[test]
fn commands_that_were_abandoned_while_the_node_hung_are_not_executed() {
    // Three attempts add up to a long hang, which takes at least two seconds.
    const ATTEMPT_TIME: Duration = Duration::from_millis(750);
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    let node = &cluster.nodes[0];
    let mut waiting = connect(node, "0");
    assert_eq!(waiting.pipeline("SET n 0"), "OK");
    let mut attempts = vec![connect(node, "0")];
    node.pause();
    // These connections stay in the accept queue.
    attempts.extend((0..2).map(|_| RespConnection::open(node.spec.client_address)));
    waiting.send(&encode_command("INCR other"));
    for client in &mut attempts {
        client.send(&encode_command("INCR n"));
        expect_silence(client.0.get_ref(), ATTEMPT_TIME);
        // Close only the sending side, so that the test can wait for the node's decision.
        client.0.get_ref().shutdown(Shutdown::Write).expect("an open socket");
    }
    node.resume();
    let replies: Vec<String> =
        attempts.iter_mut().map(|client| client.read_reply().summary()).collect();
    assert_eq!(replies, ["ERR"; 3]);
    // Some clients time out without closing their connection.
    assert_eq!(waiting.read_reply().summary(), "LOADING");
    assert_eq!(connect(node, "0").pipeline("GET n; GET other"), "0; nil");
}

#[test]
fn abandoned_commands_are_not_retried_after_an_outage() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    assert_eq!(connect(&cluster.nodes[0], "0").pipeline("RPUSH jobs a b c d"), "4");
    let leader = leader_of_database(&cluster);
    let node = &cluster.nodes[leader];
    let followers = [1, 2].map(|offset| &cluster.nodes[(leader + offset) % 3]);
    followers.iter().for_each(|follower| follower.pause());
    (0..4).for_each(|_| abandon(&mut connect(node, "0"), "LPOP jobs"));
    followers.iter().for_each(|follower| follower.resume());
    // Only the first command can have been proposed.
    let remaining = connect(node, "0").pipeline("LLEN jobs");
    assert!(remaining == "3" || remaining == "4", "{remaining}");
}

#[test]
fn abandoned_requests_are_removed_from_the_queue_of_a_remote_leader() {
    let cluster = Cluster::start_with(3, &["--partitions=8", "--redis-script-timeout=60s"]);
    assert_eq!(connect(&cluster.nodes[0], "0").pipeline("SET other 1"), "OK");
    let node = &cluster.nodes[(leader_of_database(&cluster) + 1) % 3];
    // All other requests queue behind this script until it is killed.
    let mut blocker = connect(node, "0");
    blocker.send(&encode_command("EVAL while(true)do\tend 0"));
    wait_until("the script is running", WAIT_TIMEOUT, || {
        let (_, output, _) = run_coterie_cli(node, &["status", "--verbose"]);
        if output.contains("shards are stuck") { Ok(()) } else { Err(output) }
    });

    let mut http = TcpStream::connect(node.spec.client_address).expect("a server");
    let put = "PUT /v1/kv/redis-0/http?timeout=20s HTTP/1.1\r\nhost: localhost\r\n\
               content-type: application/octet-stream\r\ncontent-length: 1\r\n\r\nv";
    http.write_all(put.as_bytes()).expect("an open socket");
    expect_silence(&http, CLIENT_TIMEOUT);
    drop(http);
    abandon(&mut connect(node, "0"), "SET redis v");

    // The reply is `NOTBUSY` if the leader's node kills the script but responds late.
    connect(node, "0").call("SCRIPT KILL");
    assert_eq!(blocker.read_reply().summary(), "ERR");
    assert_eq!(blocker.pipeline("GET http; GET redis"), "nil; nil");
}

#[test]
fn silent_connections_stay_open() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    // The number of clients exceeds the limit on unauthenticated connections.
    let open = |_| RespConnection::open(cluster.nodes[0].spec.client_address);
    let mut clients: Vec<RespConnection> = (0..150).map(open).collect();
    expect_silence(clients[0].0.get_ref(), Duration::from_secs(11));
    clients.iter_mut().for_each(|client| assert_eq!(client.call("PING"), "+PONG"));
}
