//! Tests Sentinel's discovery commands and events. `applications/failover.py` runs real clients.

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use super::blocking::leader_of_database;
use super::secure_node::SecureNode;
use super::{RespConnection, encode_command};

const LOOKUP: &str = "SENTINEL get-master-addr-by-name mymaster";

/// The patterns to which the Sentinel client of node-redis subscribes, in one command.
const NODE_REDIS_PATTERNS: &str =
    "switch-master [-+]sdown +slave +sentinel [-+]odown +slave-reconf-done";

fn subscribe_like_node_redis(connection: &mut RespConnection) {
    connection.send(&encode_command(format!("PSUBSCRIBE {NODE_REDIS_PATTERNS}")));
    for (pattern, count) in NODE_REDIS_PATTERNS.split(' ').zip(1..) {
        assert_eq!(connection.read_reply().summary(), format!("[psubscribe {pattern} {count}]"));
    }
}

fn connect(node: &NodeProcess) -> RespConnection {
    RespConnection::open(node.spec.client_address)
}

fn address(node: &NodeProcess) -> String {
    format!("{} {}", node.spec.client_address.ip(), node.spec.client_address.port())
}

/// Waits until the nodes with these indexes all recommend the same one of them, and returns it.
fn agreed_master(cluster: &Cluster, indexes: &[usize]) -> usize {
    wait_for("the nodes agree", WAIT_TIMEOUT, || {
        let replies: Vec<String> =
            indexes.iter().map(|index| connect(&cluster.nodes[*index]).pipeline(LOOKUP)).collect();
        let master = indexes.iter().copied().find(|index| {
            replies.iter().all(|reply| *reply == format!("[{}]", address(&cluster.nodes[*index])))
        });
        master.ok_or(replies)
    })
}

#[test]
fn sentinel_names_the_leader_and_moves_clients_from_drained_and_isolated_nodes() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--redis-databases=1=default"]);
    let first = agreed_master(&cluster, &[0, 1, 2]);
    let mut client = connect(&cluster.nodes[first]);
    assert_eq!(client.pipeline("ROLE; SET jobs 1"), "[master 0 []]; OK");
    let leader = wait_for("the master is the leader", WAIT_TIMEOUT, || {
        let master = agreed_master(&cluster, &[0, 1, 2]);
        (master == leader_of_database(&cluster)).then_some(master).ok_or(master)
    });
    let others = [(leader + 1) % 3, (leader + 2) % 3];
    let survivor = others[0];
    let mut subscriber = connect(&cluster.nodes[survivor]);
    wait_until("both peers are listed", WAIT_TIMEOUT, || {
        let peers = subscriber.pipeline("SENTINEL sentinels redis-0");
        (peers.matches("flags sentinel").count() == 2).then_some(()).ok_or(peers)
    });
    assert_eq!(subscriber.pipeline("SUBSCRIBE +switch-master"), "[subscribe +switch-master 1]");
    assert_eq!(subscriber.pipeline("PING"), "[pong ]");
    let mut node_redis = connect(&cluster.nodes[survivor]);
    subscribe_like_node_redis(&mut node_redis);
    assert_eq!(node_redis.pipeline("PING"), "[pong ]");

    // The third replica of the new database may still be catching up.
    let (code, _, error) = run_coterie_cli(&cluster.nodes[leader], &["node", "drain", "--wait"]);
    assert_eq!(code, 0, "{error}");
    let old = address(&cluster.nodes[leader]);
    let expected = others.map(|new| {
        format!("[message +switch-master mymaster {old} {}]", address(&cluster.nodes[new]))
    });
    wait_until("the switch is announced", WAIT_TIMEOUT, || {
        let message = subscriber.read_reply().summary();
        expected.contains(&message).then_some(()).ok_or(message)
    });
    let message = node_redis.read_reply().summary();
    assert!(message.starts_with("[pmessage switch-master switch-master mymaster"), "{message}");
    agreed_master(&cluster, &others);
    assert_eq!(connect(&cluster.nodes[leader]).pipeline(LOOKUP), "LOADING");

    // The last node cannot distinguish this from a network partition.
    cluster.nodes[leader].kill();
    cluster.nodes[others[1]].kill();
    let mut client = connect(&cluster.nodes[survivor]);
    wait_until("the node recommends no node", WAIT_TIMEOUT, || {
        let replies = client.pipeline("SENTINEL masters; SENTINEL ckquorum mymaster");
        (replies == "[]; NOQUORUM").then_some(()).ok_or(replies)
    });
    assert_eq!(connect(&cluster.nodes[survivor]).pipeline(LOOKUP), "LOADING");
    assert_eq!(client.pipeline("ROLE"), "[slave ? 0 connect -1]");
    assert_eq!(client.pipeline("SELECT 1; GET jobs"), "OK; LOADING");
    assert_eq!(client.pipeline("PING"), "closed", "the client must look for another node");
}

#[test]
fn leaving_node_sends_clients_away_while_it_serves() {
    // The last phase of a leave lasts for at least the request timeout.
    let cluster = Cluster::start_with(2, &["--partitions=8", "--request-timeout=60s"]);
    let [staying, leaving] = &cluster.nodes[..] else { unreachable!() };
    let expect_replies = |node: &NodeProcess, commands: &[&str], expected: &str| {
        wait_until(&format!("{commands:?} returns {expected}"), WAIT_TIMEOUT, || {
            let mut client = connect(node);
            let replies: Vec<String> = commands.iter().map(|one| client.pipeline(one)).collect();
            let replies = replies.join("; ");
            (replies == expected).then_some(()).ok_or(replies)
        });
    };
    expect_replies(leaving, &["SET k 1", "PING"], "OK; PONG");
    let mut subscriber = connect(leaving);
    assert_eq!(subscriber.pipeline("SUBSCRIBE news"), "[subscribe news 1]");

    let (code, _, error) = run_coterie_cli(staying, &["cluster", "leave", "n2", "--force"]);
    assert_eq!(code, 0, "{error}");
    expect_replies(staying, &["SENTINEL sentinels mymaster"], "[]");
    assert_eq!(subscriber.read_reply().summary(), "LOADING");
    expect_replies(leaving, &["BLPOP jobs 0"], "LOADING");
    expect_replies(leaving, &["SET k 2", "PING"], "OK; closed");

    let (code, _, error) = run_coterie_cli(staying, &["cluster", "join", "n2"]);
    assert_eq!(code, 0, "{error}");
    expect_replies(leaving, &["SET k 3", "PING"], "OK; PONG");
}

#[test]
fn removed_node_disconnects_clients() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    let mut client = connect(&cluster.nodes[2]);
    assert_eq!(client.pipeline("PING"), "PONG");
    let remove = ["cluster", "remove", "n3", "--force"];
    let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &remove);
    assert_eq!(code, 0, "{error}");
    wait_until("the connection is closed", WAIT_TIMEOUT, || {
        let reply = client.pipeline("PING");
        (reply == "closed").then_some(()).ok_or(reply)
    });
}

#[test]
fn sentinel_needs_only_authentication_and_its_events_cannot_be_forged() {
    let node = SecureNode::start();
    node.run("user create guest");
    subscribe_like_node_redis(&mut node.log_in("guest"));
    let mut guest = node.log_in("guest");
    // No database exists yet.
    assert_eq!(guest.pipeline("SENTINEL masters").matches("flags master").count(), 17);
    let cases = [
        ("SENTINEL ckquorum redis-15; SENTINEL replicas mymaster", "OK; []"),
        ("SENTINEL get-master-addr-by-name redis-16; SENTINEL master other", "nil; ERR"),
        ("SENTINEL master; SENTINEL myid x; SENTINEL failover mymaster", "ERR; ERR; ERR"),
        ("SUBSCRIBE +switch-masters; PSUBSCRIBE +switch-master*", "NOPERM; NOPERM"),
        ("SUBSCRIBE +switch-master", "[subscribe +switch-master 1]"),
        ("RESET; SENTINEL masters; ROLE", "RESET; NOAUTH; NOAUTH"),
        ("SUBSCRIBE +switch-master", "NOAUTH"),
    ];
    for (commands, replies) in cases {
        assert_eq!(guest.pipeline(commands), replies, "{commands}");
    }

    node.run("keyspace create redis-0 --mode strong --shards 1");
    node.run("role create app");
    node.run("role grant app read,write --keyspace redis-0");
    node.run("user create app --role app");
    let mut subscriber = node.log_in("app");
    subscriber.pipeline("SUBSCRIBE +switch-master; SUBSCRIBE news");
    let forgeries = "PUBLISH +switch-master forged; PUBLISH switch-master forged; PUBLISH -odown x; \
                     EVAL redis.call('publish','+switch-master','forged') 0; PUBLISH news real";
    assert_eq!(node.log_in("app").pipeline(forgeries), "ERR; ERR; ERR; nil; 1");
    assert_eq!(subscriber.read_reply().summary(), "[message news real]");
}

/// With one address, rueidis treats a server as standalone only if `CLUSTER SLOTS` fails with an
/// error that contains "cluster". Otherwise it panics on the commands at the end of this test.
#[test]
fn rueidis_finds_a_standalone_server() {
    let cluster = Cluster::start_with(1, &["--partitions=8"]);
    for (library, is_standalone) in [("rueidis", true), ("valkey", true), ("go-redis", false)] {
        let mut client = connect(&cluster.nodes[0]);
        assert!(client.pipeline("HELLO 3").contains("proto 3"));
        let labels = format!("CLIENT SETINFO LIB-NAME {library}; CLIENT SETINFO LIB-VER 1.0.75");
        assert_eq!(client.pipeline(&labels), "OK; OK");
        let slots = format!("{:?}", client.call("CLUSTER SLOTS"));
        assert_eq!(slots.starts_with("Line(\"-ERR cluster"), is_standalone, "{library}: {slots}");
        let replies = client.pipeline("MULTI; MSET a 1 b 2; MGET a b; EXEC");
        assert_eq!(replies, "OK; QUEUED; QUEUED; [OK [1 2]]");
    }
}

/// Cluster clients add up the replies of all primaries to `DBSIZE`, `KEYS` and `SCAN`.
#[test]
fn cluster_clients_find_one_primary_and_all_other_nodes_as_replicas() {
    let cluster = Cluster::start_with(3, &["--partitions=8"]);
    assert_eq!(connect(&cluster.nodes[0]).pipeline("MSET a 1 b 2; DBSIZE"), "OK; 2");
    for node in &cluster.nodes {
        let mut client = connect(node);
        wait_until("the map has one primary and two replicas", WAIT_TIMEOUT, || {
            let replies = client.pipeline("CLUSTER SLOTS; CLUSTER SHARDS; CLUSTER NODES");
            let words = ["[0 16383 [", "role master", "role replica", "master -", "slave "];
            let counts = words.map(|word| replies.matches(word).count());
            if counts == [1, 1, 2, 1, 2] { Ok(()) } else { Err(replies) }
        });
    }
}
