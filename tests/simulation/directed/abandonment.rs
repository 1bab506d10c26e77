//! Redis clients that close their connection while a command is waiting.
//!
//! The invariant is that a command never takes effect if it was not in the Raft log when its client
//! gave up. Each scenario keeps a command out of the log until its client has left, and then ends
//! the fault long before the command's timeout.
//!
//! An audited command that was in the log must still have its undeclared keys logged, although only
//! its reply lists them.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::planted::PlantedBug;
use coterie_core::types::Key;
use coterie_net::connections::port::RedisClient;
use coterie_node::config::load::{SettingSource, SettingValue, load};
use coterie_node::config::{AuditOptions, settings};
use coterie_redis::RedisServer;
use coterie_test_support::harness::{WAIT_TIMEOUT, wait_for};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::SPEC;
use crate::directed::failover::{
    append, count_appends, cut_link, find_leader, options, start_cluster,
};
use crate::directed::moves::assert_detects_planted_bug;
use crate::requests::NodeClient;
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, group_of};

const KEY: &str = "key";
const APPEND: &[&str] = &["APPEND", KEY, "x"];
const MULTI: &[&str] = &["MULTI"];
const PUSH_KEY_NAME: &[&str] = &["RPUSH", "names", KEY];

/// Copies the values of the keys that are listed in `names`, without declaring those keys.
const SORT_AND_STORE: &[&str] = &["SORT", "names", "ALPHA", "GET", "*", "STORE", "copy"];

/// Like [`APPEND`], but in a script.
const APPEND_IN_SCRIPT: &[&str] = &["EVAL", "return redis.call('append', KEYS[1], 'x')", "1", KEY];

/// Starts three nodes with one shard. Returns the cluster and the machine that leads the shard.
async fn start_cluster_and_find_leader() -> (Arc<SimCluster>, usize) {
    let cluster = start_cluster(1, 3, 1).await;
    let leader = find_leader(&cluster, group_of(&cluster, &Key::from(KEY)), &[0, 1, 2]).await;
    (cluster, leader.expect("the shard has a leader"))
}

async fn send_command(client: &mut DuplexStream, arguments: &[&str]) {
    let mut command = format!("*{}\r\n", arguments.len());
    command.extend(arguments.iter().map(|text| format!("${}\r\n{text}\r\n", text.len())));
    client.write_all(command.as_bytes()).await.expect("the connection is open");
}

async fn expect_reply(client: &mut DuplexStream, command: &[&str], expected: &str) {
    send_command(client, command).await;
    let mut reply = vec![0; expected.len()];
    client.read_exact(&mut reply).await.expect("the connection is open");
    assert_eq!(String::from_utf8_lossy(&reply), expected);
}

async fn connect(cluster: &SimCluster, machine: usize) -> DuplexStream {
    let node = cluster.session(machine).expect("node is running").node;
    let (mut client, stream) = tokio::io::duplex(1 << 10);
    let accepted = RedisClient::with_stream(stream, &node.clients);
    let server = RedisServer::new(Arc::clone(&node));
    // The task ends when `client` is dropped.
    tokio::spawn(async move { server.serve(accepted).await });
    expect_reply(&mut client, &["SELECT", KEYSPACE], "+OK\r\n").await;
    client
}

/// Opens a Redis connection to `machine`, and appends to the key once.
async fn connect_and_append(cluster: &SimCluster, machine: usize) -> DuplexStream {
    let mut client = connect(cluster, machine).await;
    expect_reply(&mut client, APPEND, ":1\r\n").await;
    client
}

/// Sends a command, closes the connection, and allows time for the cancellation to arrive.
async fn send_and_give_up(cluster: &SimCluster, mut client: DuplexStream, command: &[&str]) {
    send_command(&mut client, command).await;
    // Without this wait, the node would assume a half-close and execute the command.
    cluster.scheduler.sleep(Duration::from_millis(200)).await;
    drop(client);
    cluster.scheduler.sleep(Duration::from_millis(50)).await;
}

/// Waits for the shard to recover, and returns whether only the first append has taken effect.
async fn abandoned_append_has_no_effect(cluster: &SimCluster, machine: usize) -> bool {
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
        send_and_give_up(&cluster, client, APPEND).await;
        cluster.network.set_partitioned(&side, false);
        abandoned_append_has_no_effect(&cluster, leader).await
    });
}

/// Abandons a command that is queued at the leader, and returns whether it has no effect.
///
/// No turn starts while an ordinary write is unapplied, so an uncommitted one keeps the command in
/// the queue. The fault is shorter than an election timeout, so the leader keeps that queue.
async fn queued_command_is_cancelled(is_forwarded: bool) -> bool {
    let (cluster, leader) = start_cluster_and_find_leader().await;
    abandon_queued_command(&cluster, leader, is_forwarded, APPEND).await
}

async fn abandon_queued_command(
    cluster: &SimCluster,
    leader: usize,
    is_forwarded: bool,
    command: &[&str],
) -> bool {
    let coordinator = if is_forwarded { (leader + 1) % 3 } else { leader };
    let client = connect_and_append(cluster, coordinator).await;
    let node = cluster.session(leader).expect("node is running").node;
    cluster.network.set_raft_blocked(leader, true);
    let uncommitted = node.transact(vec![append(&Key::from("other"))], options());
    let give_up = async {
        cluster.scheduler.sleep(Duration::from_millis(50)).await;
        send_and_give_up(cluster, client, command).await;
        cluster.network.set_raft_blocked(leader, false);
    };
    let (written, ()) = tokio::join!(uncommitted, give_up);
    written.expect("the entry commits once the leader receives acknowledgements again");
    abandoned_append_has_no_effect(cluster, leader).await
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

/// A hang that is long enough to be detected, but shorter than an election timeout.
pub(super) const HANG_TIME: Duration = Duration::from_millis(600);

/// A hang after which every close counts as a client that gave up. Simulated gossip still wakes a
/// paused machine in the first five seconds, so only the time after that is certain to count.
pub(super) const LONG_HANG_TIME: Duration = Duration::from_secs(10);

/// Pauses a machine for `duration`. None of its tasks has resumed when this returns, so it finds
/// the caller's next input as if that input had arrived during the hang.
async fn hang_machine(cluster: &SimCluster, machine: usize, duration: Duration) {
    cluster.set_paused(machine, true);
    cluster.scheduler.sleep(duration).await;
    cluster.set_paused(machine, false);
}

/// The client's node finds the command and the close together, as it does after a half-close.
#[test]
fn command_that_was_abandoned_while_its_node_hung_is_not_executed() {
    assert_detects_planted_bug(PlantedBug::HangIgnored, async || {
        let (cluster, leader) = start_cluster_and_find_leader().await;
        let coordinator = (leader + 1) % 3;
        let mut client = connect_and_append(&cluster, coordinator).await;
        hang_machine(&cluster, coordinator, LONG_HANG_TIME).await;
        send_command(&mut client, APPEND).await;
        drop(client);
        abandoned_append_has_no_effect(&cluster, leader).await
    });
}

/// Appends to the key, closes the sending side, and asserts that the reply is `expected`.
async fn expect_reply_after_half_close(mut client: DuplexStream, expected: &str) {
    send_command(&mut client, APPEND).await;
    client.shutdown().await.expect("the connection is open");
    let mut reply = String::new();
    client.read_to_string(&mut reply).await.expect("the reply is text");
    assert_eq!(reply, expected);
}

/// A busy machine causes short hangs, so they must not cause errors.
#[test]
fn half_closed_connection_is_served_after_a_short_hang() {
    run_in_virtual_time(async {
        let (cluster, leader) = start_cluster_and_find_leader().await;
        let client = connect_and_append(&cluster, leader).await;
        hang_machine(&cluster, leader, HANG_TIME).await;
        expect_reply_after_half_close(client, ":2\r\n").await;
        cluster.shut_down();
    });
}

#[test]
fn command_is_rejected_after_a_long_hang_and_later_half_closes_are_served() {
    run_in_virtual_time(async {
        let (cluster, leader) = start_cluster_and_find_leader().await;
        let coordinator = (leader + 1) % 3;
        let mut client = connect_and_append(&cluster, coordinator).await;
        hang_machine(&cluster, coordinator, LONG_HANG_TIME).await;
        // Some clients time out without closing their connection.
        expect_reply(&mut client, APPEND, "-LOADING").await;
        // An idle period must not count as another hang.
        cluster.scheduler.sleep(LONG_HANG_TIME).await;
        let client = connect(&cluster, coordinator).await;
        expect_reply_after_half_close(client, ":2\r\n").await;
        cluster.shut_down();
    });
}

/// Sends a write to a hung leader, which reads the cancellation 50 ms after the write. Returns
/// whether the write has no effect.
async fn hung_leader_drops_cancelled_write(is_call: bool) -> bool {
    const SEND_TIME: Duration = Duration::from_millis(50);
    let (cluster, leader) = start_cluster_and_find_leader().await;
    let coordinator = (leader + 1) % 3;
    let client = connect_and_append(&cluster, coordinator).await;
    let node = cluster.session(coordinator).expect("node is running").node;
    // The followers would otherwise replace the leader before it finds the write.
    cut_link(&cluster, coordinator, (leader + 2) % 3);
    cluster.set_paused(leader, true);
    // Both kinds of client give up after 200 ms.
    let give_up = async {
        if is_call {
            return send_and_give_up(&cluster, client, APPEND).await;
        }
        tokio::select! { biased;
            result = node.transact(vec![append(&Key::from(KEY))], options()) => {
                panic!("the hung leader has responded: {result:?}");
            }
            () = cluster.scheduler.sleep(Duration::from_millis(200)) => {}
        }
    };
    let hang = async {
        cluster.scheduler.sleep(SEND_TIME).await;
        cluster.network.set_link_delay(coordinator, leader, Duration::from_millis(450));
        cluster.scheduler.sleep(HANG_TIME - SEND_TIME).await;
        cluster.network.set_link_delay(coordinator, leader, Duration::ZERO);
        cluster.set_paused(leader, false);
    };
    tokio::join!(give_up, hang);
    abandoned_append_has_no_effect(&cluster, leader).await
}

#[test]
fn hung_leader_reads_the_cancellation_before_it_executes_a_call() {
    let scenario = async || hung_leader_drops_cancelled_write(true).await;
    assert_detects_planted_bug(PlantedBug::HangIgnored, scenario);
}

#[test]
fn hung_leader_reads_the_cancellation_before_it_appends_a_proposal() {
    let scenario = async || hung_leader_drops_cancelled_write(false).await;
    assert_detects_planted_bug(PlantedBug::HangIgnored, scenario);
}

/// Returns the options that log the writes in [`KEYSPACE`] to the file `log`.
fn audit_options(log: &Path) -> AuditOptions {
    let flag = |name: &str, value: &str| SettingValue {
        setting: settings::all().find(|setting| setting.name == name).expect("the setting exists"),
        value: value.to_owned(),
        source: SettingSource::Flag,
        origin: format!("--{name}"),
    };
    let log = log.to_str().expect("the path is UTF-8");
    let loaded = load(vec![flag("audit-log", log), flag("audit-writes", KEYSPACE)]);
    loaded.expect("the settings are valid").config.audit
}

/// Starts three nodes with one shard, whose writes are logged to the file `log`.
async fn start_audited_cluster(log: &Path) -> Arc<SimCluster> {
    let rng = SimRng::new(1);
    let spec = ClusterSpec { machines: 3, ..SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    *cluster.audit.lock() = audit_options(log);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(1), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    // Wait until leadership has settled.
    cluster.scheduler.sleep(Duration::from_secs(10)).await;
    cluster
}

/// Runs `scenario` with an audited cluster and its leader, and asserts that it returns `true`.
fn assert_in_audited_cluster(scenario: impl AsyncFn(&SimCluster, usize) -> bool) {
    let directory = tempfile::tempdir().expect("a directory");
    let has_passed = run_in_virtual_time(async {
        let cluster = start_audited_cluster(&directory.path().join("audit.log")).await;
        let leader = find_leader(&cluster, group_of(&cluster, &Key::from(KEY)), &[0, 1, 2]).await;
        scenario(&cluster, leader.expect("the shard has a leader")).await
    });
    assert!(has_passed, "the abandoned script has taken effect");
}

#[test]
fn abandoned_audited_script_is_removed_from_the_queue_of_the_leader() {
    for is_forwarded in [false, true] {
        assert_in_audited_cluster(async |cluster, leader| {
            abandon_queued_command(cluster, leader, is_forwarded, APPEND_IN_SCRIPT).await
        });
    }
}

#[test]
fn abandoned_audited_script_is_not_retried() {
    assert_in_audited_cluster(async |cluster, leader| {
        let coordinator = (leader + 1) % 3;
        let client = connect_and_append(cluster, coordinator).await;
        let side = BTreeSet::from([coordinator]);
        cluster.network.set_partitioned(&side, true);
        // Wait until the node's connections have closed, so that no attempt leaves it.
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        send_and_give_up(cluster, client, APPEND_IN_SCRIPT).await;
        cluster.network.set_partitioned(&side, false);
        abandoned_append_has_no_effect(cluster, leader).await
    });
}

/// Disconnects while `command` is proposed but not committed, and asserts that the audit log has
/// its read of [`KEY`]. `setup` lists the preceding commands with their replies.
fn assert_abandoned_read_is_audited(setup: &[(&[&str], &str)], command: &[&str]) {
    let directory = tempfile::tempdir().expect("a directory");
    let log = directory.path().join("audit.log");
    run_in_virtual_time(async {
        let cluster = start_audited_cluster(&log).await;
        let leader = find_leader(&cluster, group_of(&cluster, &Key::from(KEY)), &[0, 1, 2]).await;
        let leader = leader.expect("the shard has a leader");
        let mut client = connect_and_append(&cluster, leader).await;
        for (earlier, expected) in setup {
            expect_reply(&mut client, earlier, expected).await;
        }
        cluster.network.set_raft_blocked(leader, true);
        send_and_give_up(&cluster, client, command).await;
        cluster.network.set_raft_blocked(leader, false);
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        cluster.shut_down();
    });
    // The event is already queued, but the thread that writes it runs outside the simulation.
    wait_for("the audit log has the undeclared key", WAIT_TIMEOUT, || {
        let text = std::fs::read_to_string(&log).expect("the audit log exists");
        let is_logged = text
            .lines()
            .filter_map(|line| serde_json::from_str::<Value>(line).ok())
            .any(|event| event["key"] == KEY && event["access"] == "read");
        if is_logged { Ok(()) } else { Err(text) }
    });
}

#[test]
fn undeclared_keys_of_an_abandoned_script_are_audited() {
    let script = "return redis.call('set', KEYS[1], redis.call('get', ARGV[1]))";
    assert_abandoned_read_is_audited(&[], &["EVAL", script, "1", "copy", KEY]);
}

#[test]
fn undeclared_keys_of_an_abandoned_sort_are_audited() {
    assert_abandoned_read_is_audited(&[(PUSH_KEY_NAME, ":1\r\n")], SORT_AND_STORE);
}

#[test]
fn undeclared_keys_of_an_abandoned_transaction_are_audited() {
    let setup = [(PUSH_KEY_NAME, ":1\r\n"), (MULTI, "+OK\r\n"), (SORT_AND_STORE, "+QUEUED\r\n")];
    assert_abandoned_read_is_audited(&setup, &["EXEC"]);
}
