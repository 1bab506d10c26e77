//! Redis clients that close their connection while a command is waiting.
//!
//! The invariant is that a command never takes effect if it was not in the Raft log when its client
//! gave up. Each scenario keeps a command out of the log until its client has left, and then ends
//! the fault long before the command's timeout.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_net::connections::port::RedisClient;
use coterie_redis::RedisServer;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::cluster::Cluster;
use crate::directed::failover::{append, count_appends, find_leader, options, start_cluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::requests::NodeClient;
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::group_of;

const KEY: &str = "key";
const APPEND: &[&str] = &["APPEND", KEY, "x"];

/// Starts three nodes with one shard. Returns the cluster and the machine that leads the shard.
async fn start_cluster_and_find_leader() -> (Arc<Cluster>, usize) {
    let cluster = start_cluster(1, 3, 1).await;
    let leader = find_leader(&cluster, group_of(&cluster, &Key::from(KEY)), &[0, 1, 2]).await;
    (cluster, leader.expect("the shard has a leader"))
}

async fn send_command(client: &mut DuplexStream, arguments: &[&str]) {
    let mut command = format!("*{}\r\n", arguments.len());
    command.extend(arguments.iter().map(|text| format!("${}\r\n{text}\r\n", text.len())));
    client.write_all(command.as_bytes()).await.expect("the connection is open");
}

/// Opens a Redis connection to `machine`, and appends to the key once.
async fn connect_and_append(cluster: &Cluster, machine: usize) -> DuplexStream {
    let node = cluster.session(machine).expect("node is running").node;
    let (mut client, stream) = tokio::io::duplex(1 << 10);
    let accepted = RedisClient::with_stream(stream, &node.clients);
    let server = RedisServer::new(Arc::clone(&node));
    // The task ends when `client` is dropped.
    tokio::spawn(async move { server.serve(accepted).await });
    for (command, expected) in [(["SELECT", KEYSPACE].as_slice(), "+OK\r\n"), (APPEND, ":1\r\n")] {
        send_command(&mut client, command).await;
        let mut reply = vec![0; expected.len()];
        client.read_exact(&mut reply).await.expect("the connection is open");
        assert_eq!(String::from_utf8_lossy(&reply), expected);
    }
    client
}

/// Sends a second append, closes the connection, and allows time for the cancellation to arrive.
async fn append_and_give_up(cluster: &Cluster, mut client: DuplexStream) {
    send_command(&mut client, APPEND).await;
    // Without this wait, the node would assume a half-close and execute the command.
    cluster.scheduler.sleep(Duration::from_millis(200)).await;
    drop(client);
    cluster.scheduler.sleep(Duration::from_millis(50)).await;
}

/// Waits for the shard to recover, and returns whether only the first append has taken effect.
async fn abandoned_append_has_no_effect(cluster: &Cluster, machine: usize) -> bool {
    cluster.scheduler.sleep(Duration::from_secs(5)).await;
    let appends = count_appends(cluster, machine, &Key::from(KEY)).await;
    cluster.shut_down();
    appends == 1
}

/// The client's node is cut off, and is still searching for the leader when the client leaves.
#[test]
fn abandoned_command_is_not_retried() {
    assert_detects_planted_bug(PlantedBug::AbandonedRequestRetried, async || {
        let (cluster, leader) = start_cluster_and_find_leader().await;
        let coordinator = (leader + 1) % 3;
        let client = connect_and_append(&cluster, coordinator).await;
        let side = BTreeSet::from([coordinator]);
        cluster.network.set_partitioned(&side, true);
        // Wait until the node's connections have closed, so that no attempt leaves it.
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        append_and_give_up(&cluster, client).await;
        cluster.network.set_partitioned(&side, false);
        abandoned_append_has_no_effect(&cluster, leader).await
    });
}

/// Abandons a command that is queued at the leader, and returns whether it has no effect.
///
/// A turn starts only when the whole log is applied, so an uncommitted entry keeps the command in
/// the queue. The fault is shorter than an election timeout, so the leader keeps that queue.
async fn queued_command_is_cancelled(is_forwarded: bool) -> bool {
    let (cluster, leader) = start_cluster_and_find_leader().await;
    let coordinator = if is_forwarded { (leader + 1) % 3 } else { leader };
    let client = connect_and_append(&cluster, coordinator).await;
    let node = cluster.session(leader).expect("node is running").node;
    cluster.network.set_raft_blocked(leader, true);
    let uncommitted = node.transact(vec![append(&Key::from("other"))], options());
    let give_up = async {
        cluster.scheduler.sleep(Duration::from_millis(50)).await;
        append_and_give_up(&cluster, client).await;
        cluster.network.set_raft_blocked(leader, false);
    };
    let (written, ()) = tokio::join!(uncommitted, give_up);
    written.expect("the entry commits once the leader receives acknowledgements again");
    abandoned_append_has_no_effect(&cluster, leader).await
}

#[test]
fn abandoned_command_is_removed_from_the_queue_of_a_local_leader() {
    let scenario = async || queued_command_is_cancelled(false).await;
    assert_detects_planted_bug(PlantedBug::CancelledCallExecuted, scenario);
}

#[test]
fn abandoned_command_is_removed_from_the_queue_of_a_remote_leader() {
    let scenario = async || queued_command_is_cancelled(true).await;
    assert_detects_planted_bug(PlantedBug::CancelledCallExecuted, scenario);
}
