//! Blocking pops through any node, and across disconnects, leader changes and shutdowns.

use std::thread;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use super::{RespConnection, encode_command};

fn connect(node: &NodeProcess) -> RespConnection {
    RespConnection::open(node.spec.client_address)
}

fn wait_for_blocked_clients(node: &NodeProcess, count: usize) {
    let mut client = connect(node);
    wait_until("the clients are blocked", WAIT_TIMEOUT, || match client.pipeline("INFO clients") {
        info if info.contains(&format!("blocked_clients:{count}")) => Ok(()),
        info => Err(info),
    });
}

/// Sends a command, and waits until it is the only one that is blocked on the node.
pub(super) fn block(node: &NodeProcess, command: &str) -> RespConnection {
    let mut client = connect(node);
    client.send(&encode_command(command));
    wait_for_blocked_clients(node, 1);
    client
}

/// Waits until the first node reports a leader for database 0, and returns the leader's index.
pub(super) fn leader_of_database(cluster: &Cluster) -> usize {
    wait_for("the database has a leader", WAIT_TIMEOUT, || {
        let (_, owners, _) =
            run_coterie_cli(&cluster.nodes[0], &["inspect", "--owners", "jobs", "-k", "redis-0"]);
        let line = owners.lines().find(|line| line.split_whitespace().any(|word| word == "leader"));
        let is_leader =
            |node: &NodeProcess| line.is_some_and(|line| line.contains(&node.spec.name));
        cluster.nodes.iter().position(is_leader).ok_or_else(|| format!("no leader in {owners}"))
    })
}

#[test]
fn blocking_pops_work_through_any_node_and_survive_a_leader_change() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=20s"]);
    assert_eq!(connect(&cluster.nodes[0]).pipeline("BLPOP jobs 0.05; PING"), "nil; PONG");
    let leader = leader_of_database(&cluster);
    let consumer_node = (leader + 1) % 3;
    let mut producer = connect(&cluster.nodes[(leader + 2) % 3]);

    // Earlier replies are sent before the command blocks, and later commands wait for it.
    let mut consumer = connect(&cluster.nodes[consumer_node]);
    consumer.send(
        &["INCR n", "BLMOVE jobs active LEFT RIGHT 0", "INCR n"].map(encode_command).concat(),
    );
    assert_eq!(consumer.read_reply(), ":1");
    assert_eq!(producer.pipeline("GET n; RPUSH jobs first"), "1; 1");
    assert_eq!([consumer.read_reply(), consumer.read_reply()], ["first", ":2"]);

    // A client that has disconnected pops nothing. The read that follows goes through the same node,
    // so it reaches the leader after the cancellation.
    drop(block(&cluster.nodes[consumer_node], "BRPOP abandoned 0"));
    wait_for_blocked_clients(&cluster.nodes[consumer_node], 0);
    assert_eq!(consumer.pipeline("LLEN abandoned"), "0");
    assert_eq!(producer.pipeline("RPUSH abandoned job"), "1");
    assert_eq!(consumer.pipeline("BLPOP nothing 0.1; LLEN abandoned"), "nil; 1");

    // A waiting client is served between the commands of a pipeline. The leader may not have the
    // wait yet, or may be renewing it, so this can take more than one attempt.
    let mut waiter = block(&cluster.nodes[consumer_node], "BLPOP urgent 0");
    wait_until("the waiting client is served first", WAIT_TIMEOUT, || {
        match producer.pipeline("RPUSH urgent job; DEL urgent") {
            replies if replies == "1; 0" => Ok(()),
            replies => Err(replies),
        }
    });
    assert_eq!(waiter.read_reply().summary(), "[urgent job]");

    let mut consumer = block(&cluster.nodes[consumer_node], "BZPOPMIN scheduled 0");
    cluster.nodes[leader].kill();
    assert_eq!(producer.pipeline("ZADD scheduled 5 job"), "1");
    assert_eq!(consumer.read_reply().summary(), "[scheduled job 5]");
}

#[test]
fn stream_readers_miss_nothing_across_a_leader_change_and_notice_removals() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=20s"]);
    let create = "XADD jobs 1 n 1; XGROUP CREATE jobs a $; XGROUP CREATE jobs b $";
    assert_eq!(connect(&cluster.nodes[0]).pipeline(create), "1-0; OK; OK");
    let leader = leader_of_database(&cluster);
    let reader_node = (leader + 1) % 3;
    let mut producer = connect(&cluster.nodes[(leader + 2) % 3]);
    let read = "XREAD BLOCK 0 STREAMS jobs $";
    let [read_a, read_b] =
        ["a", "b"].map(|group| format!("XREADGROUP GROUP {group} c BLOCK 0 STREAMS jobs >"));
    let readers = [&read_a, read, &read_b, read].map(|command| {
        let mut reader = connect(&cluster.nodes[reader_node]);
        reader.send(&encode_command(command));
        reader
    });
    wait_for_blocked_clients(&cluster.nodes[reader_node], readers.len());

    cluster.nodes[leader].kill();
    assert_eq!(producer.pipeline("XADD jobs 2 n 2"), "2-0");
    for mut reader in readers {
        assert_eq!(reader.read_reply().summary(), "[[jobs [[2-0 [n 2]]]]]");
    }
    assert_eq!(producer.pipeline("XPENDING jobs a"), "[1 2-0 2-0 [[c 1]]]");

    for (command, removal) in [(read_a, "XGROUP DESTROY jobs a"), (read_b, "DEL jobs")] {
        wait_for_blocked_clients(&cluster.nodes[reader_node], 0);
        let mut reader = block(&cluster.nodes[reader_node], &command);
        assert_eq!(producer.pipeline(removal), "1");
        assert!(reader.read_reply().summary().contains("NOGROUP"));
    }
}

#[test]
fn commands_sent_to_a_hung_leader_succeed_with_the_default_timeout() {
    let cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=2s"]);
    assert_eq!(connect(&cluster.nodes[0]).pipeline("INCR n"), "1");
    let leader = leader_of_database(&cluster);
    let mut consumer = block(&cluster.nodes[(leader + 1) % 3], "BRPOP jobs 0");
    let mut producer = connect(&cluster.nodes[(leader + 2) % 3]);
    assert_eq!(producer.pipeline("INCR n"), "2");

    cluster.nodes[leader].pause();
    assert_eq!(producer.pipeline("INCR n; LPUSH jobs first"), "3; 1");
    assert_eq!(consumer.read_reply().summary(), "[jobs first]");

    // The previous leader now receives the first attempts, which must have no effect.
    cluster.nodes[leader].resume();
    assert_eq!(producer.pipeline("INCR n; LLEN jobs"), "4; 0");
}

#[test]
fn loss_of_the_majority_looks_like_a_server_restart_to_a_worker() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=1s"]);
    assert_eq!(connect(&cluster.nodes[0]).pipeline("INCR n"), "1");
    let survivor = (leader_of_database(&cluster) + 1) % 3;
    let mut worker = block(&cluster.nodes[survivor], "BRPOP jobs 8");

    // The paused leader has a call from the worker, and may have popped an element for it. If the
    // survivor has become the leader in the meantime, it knows that the call had no effect.
    let others = [(survivor + 1) % 3, (survivor + 2) % 3];
    others.iter().for_each(|index| cluster.nodes[*index].pause());
    let reply = worker.read_reply().summary();
    assert!(reply == "closed" || reply == "LOADING", "{reply}");

    others.iter().for_each(|index| cluster.nodes[*index].kill());
    assert_eq!(connect(&cluster.nodes[survivor]).pipeline("INCR n"), "LOADING");
}

#[test]
fn blocked_pop_is_served_on_a_full_disk() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--request-timeout=20s"]);
    let node = &cluster.nodes[0];
    let mut producer = connect(node);
    assert_eq!(producer.pipeline("RPUSH source job"), "1");
    let mut consumer = block(node, "BLPOP jobs 0");

    // With this reserve, the node rejects new data but still moves and removes data.
    let status = node.status().expect("the status");
    let free = status["disk_free_bytes"].as_u64().expect("the free space");
    let reserve = (free / 3 * 4).to_string();
    assert_eq!(run_coterie_cli(node, &["config", "set", "disk-reserve", &reserve]).0, 0);
    wait_until("the disk is full", WAIT_TIMEOUT, || {
        let replies = producer.pipeline("INCR n");
        if replies == "OOM" { Ok(()) } else { Err(replies) }
    });

    // A rejected push serves no client, and a new pop can still wait.
    assert_eq!(producer.pipeline("RPUSH jobs rejected; BLPOP jobs 0.05"), "OOM; nil");
    assert_eq!(producer.pipeline("RPOPLPUSH source jobs"), "job");
    assert_eq!(consumer.read_reply().summary(), "[jobs job]");
    assert_eq!(producer.pipeline("EXISTS source jobs"), "0");
}

/// Celery records each popped job through a second connection, and drops the job if that fails.
#[test]
fn drain_ends_blocking_pops_before_it_rejects_other_commands() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--request-timeout=20s"]);
    let node = &cluster.nodes[0];
    assert_eq!(connect(node).pipeline("RPUSH backlog job"), "1");
    let mut recorder = connect(node);
    let mut consumer = block(node, "BRPOP jobs 0");
    thread::scope(|scope| {
        scope.spawn(|| assert_eq!(run_coterie_cli(node, &["node", "drain", "--force"]).0, 0));
        assert_eq!(consumer.read_reply().summary(), "LOADING");
        assert_eq!(recorder.pipeline("HSET unacked tag job"), "1");
        assert_eq!(connect(node).pipeline("BRPOP backlog 0"), "LOADING");
    });
    assert_eq!(run_coterie_cli(node, &["node", "resume"]).0, 0);
    assert_eq!(connect(node).pipeline("BRPOP backlog 0"), "[backlog job]");
}

#[test]
fn blocked_client_gets_an_error_when_its_node_shuts_down() {
    let mut cluster = Cluster::start_with(1, &["--partitions=8"]);
    let mut consumer = block(&cluster.nodes[0], "BLPOP jobs 0");
    assert!(cluster.nodes[0].terminate().success());
    assert_eq!(consumer.read_reply().summary(), "LOADING");
}
