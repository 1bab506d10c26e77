//! Numbered databases, sharded keyspaces, and the commands that apply to a whole database.

use std::collections::BTreeSet;
use std::thread;

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use super::{RespConnection, RespReply};
use crate::expiry::unix_time_ms;

pub(super) fn connect(node: &NodeProcess, database: &str) -> RespConnection {
    let mut connection = RespConnection::open(node.spec.client_address);
    assert_eq!(connection.call(format!("SELECT {database}")), "+OK");
    connection
}

#[test]
fn database_has_one_keyspace_during_a_rolling_change_of_its_mapping() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=20s"]);
    let wait_for_value = |node: &NodeProcess, database: &str, expected: &str| {
        wait_until(&format!("GET returns {expected}"), WAIT_TIMEOUT, || {
            let reply = connect(node, database).pipeline("GET k");
            if reply == expected { Ok(()) } else { Err(reply) }
        });
    };
    let remap = |node: &mut NodeProcess| {
        node.terminate();
        node.spec.arguments.push("--redis-databases=0=default".to_owned());
        node.start();
        node.wait_ready();
    };
    cluster.nodes[0].put("/kv/k", "new").expect_status(200);
    assert_eq!(connect(&cluster.nodes[0], "0").pipeline("SET k old"), "OK");

    remap(&mut cluster.nodes[2]);
    for command in ["GET k", "SET k lost", "DBSIZE"] {
        assert_eq!(connect(&cluster.nodes[2], "0").pipeline(command), "LOADING", "{command}");
    }
    wait_for_value(&cluster.nodes[2], "1", "nil");
    wait_for_value(&cluster.nodes[0], "0", "old");
    wait_for_value(&cluster.nodes[1], "0", "old");

    remap(&mut cluster.nodes[1]);
    wait_for_value(&cluster.nodes[1], "0", "new");
    wait_for_value(&cluster.nodes[2], "0", "new");
    assert_eq!(connect(&cluster.nodes[0], "0").pipeline("GET k"), "LOADING");

    remap(&mut cluster.nodes[0]);
    wait_for_value(&cluster.nodes[0], "0", "new");
}

#[test]
fn databases_map_to_keyspaces_of_every_kind() {
    let mapping = "--redis-databases=1=sharded,2=default,3=missing";
    let cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=20s", mapping]);
    let create = ["keyspace", "create", "sharded", "--mode", "strong", "--shards", "4"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    check_creation_on_first_use(&cluster);
    check_commands_across_shards(&cluster.nodes[1]);
    for database in ["0", "1", "2"] {
        check_commands_on_all_keys(&cluster, database);
        check_cursor_of_a_deleted_key(&cluster, database);
    }
    check_flush_is_atomic(&cluster);
    assert_eq!(connect(&cluster.nodes[0], "5").pipeline("FLUSHDB"), "OK");
    wait_until("each FLUSHDB is an event", WAIT_TIMEOUT, || {
        let events = cluster.nodes[0].get("/v1/admin/events").text();
        let has_event = |name| events.contains(&format!("a range delete ran in keyspace {name}"));
        if ["redis-5", "sharded", "default"].into_iter().all(has_event) {
            Ok(())
        } else {
            Err(events)
        }
    });
}

fn check_creation_on_first_use(cluster: &Cluster) {
    let mut client = connect(&cluster.nodes[0], "9");
    let probes = "DBSIZE; SCAN 0; KEYS *; RANDOMKEY; FLUSHDB; SELECT 16; SELECT 3; SELECT -1";
    assert_eq!(client.pipeline(probes), "0; [0 []]; []; nil; OK; ERR; ERR; ERR");
    assert!(client.pipeline("CLIENT INFO").contains(" db=9 "));
    assert!(!client.pipeline("INFO").contains("keys="));
    assert!(client.pipeline("INFO cpu").contains("used_cpu_user:"));
    assert!(client.pipeline("INFO memory").contains("used_memory_peak_human:"));
    thread::scope(|scope| {
        for node in cluster.nodes.iter().cycle().take(6) {
            scope.spawn(move || {
                let reply = connect(node, "5").pipeline("INCR n");
                assert!(reply.parse::<u32>().is_ok(), "{reply}");
            });
        }
    });
    assert_eq!(client.pipeline("SELECT 5; GET n; SELECT redis-5; GET n"), "OK; 6; OK; 6");
    // `INFO` has no count for a database whose leader is slow to respond.
    wait_until("INFO lists the database", WAIT_TIMEOUT, || {
        let info = client.pipeline("INFO keyspace");
        if info.contains("db5:keys=1,") { Ok(()) } else { Err(info) }
    });
    let (_, keyspaces, _) = run_coterie_cli(&cluster.nodes[0], &["keyspace", "list"]);
    assert_eq!(keyspaces.matches("redis-").count(), 1, "{keyspaces}");
    let transaction = "MULTI; RENAME n m; CLIENT SETNAME me; EVALSHA 00 0; GET m; EXEC";
    assert!(client.pipeline(transaction).ends_with("; [OK OK NOSCRIPT 6]"));
}

fn check_commands_across_shards(node: &NodeProcess) {
    let mut client = connect(node, "1");
    for _ in 0..10 {
        let replies = client.pipeline("MSET a 1 b 1 c 1 d 1; DBSIZE; DEL a b c d; DBSIZE");
        assert_eq!(replies, "OK; 4; 4; 0");
    }
    let cases = [
        ("MSET a 1 b 2 c 3 d 4; RPUSH e x; MGET a b c d e f", "OK; 1; [1 2 3 4 nil nil]"),
        ("MSETNX f 1 g 2 h 3 a 4; EXISTS f g h a a; MSETNX f 1 g 2 h 3", "0; 2; 1"),
        (
            "SUNION a b c d; BLPOP a b c d 0; EVAL return(1) 4 a b c d",
            "CROSSSLOT; CROSSSLOT; CROSSSLOT",
        ),
        (
            "MULTI; DEL a b c d; EXEC; MULTI; DBSIZE; EXEC",
            "OK; QUEUED; CROSSSLOT; OK; QUEUED; CROSSSLOT",
        ),
        ("WATCH a b c d; MULTI; INCR a; EXEC", "OK; OK; QUEUED; CROSSSLOT"),
        ("MULTI; INCR a; INCR {a}2; EXEC", "OK; QUEUED; QUEUED; [2 1]"),
        ("DEL a b c d e f g h i a {a}2; KEYS *", "9; []"),
    ];
    for (commands, replies) in cases {
        assert_eq!(client.pipeline(commands), replies, "{commands}");
    }
}

fn check_commands_on_all_keys(cluster: &Cluster, database: &str) {
    const KEYS: usize = 1200;
    let mut clients: Vec<_> = cluster.nodes.iter().map(|node| connect(node, database)).collect();
    let numbers: Vec<String> = (0..KEYS).map(|number| number.to_string()).collect();
    let pairs: Vec<String> = numbers.iter().map(|number| format!("{number} {number}")).collect();
    let numbers_text = numbers.join(" ");
    let commands = format!("MSET {}; DBSIZE; MGET {numbers_text}", pairs.join(" "));
    assert_eq!(clients[0].pipeline(&commands), format!("OK; {KEYS}; [{numbers_text}]"));
    assert_eq!(
        clients[0].pipeline("KEYS 11?9"),
        "[1109 1119 1129 1139 1149 1159 1169 1179 1189 1199]"
    );
    assert!(numbers.contains(&clients[0].pipeline("RANDOMKEY")));

    // Each page comes from a node that has not issued its cursor.
    let mut cursor = "0".to_owned();
    let mut found = Vec::new();
    for index in (0..3).cycle() {
        let reply = clients[index].call(format!("SCAN {cursor} COUNT 300 TYPE string"));
        let RespReply::Aggregate(_, page) = reply else { panic!("{reply:?}") };
        let RespReply::Aggregate(_, keys) = &page[1] else { panic!("{page:?}") };
        found.extend(keys.iter().map(RespReply::summary));
        cursor = page[0].summary();
        if cursor == "0" {
            break;
        }
    }
    assert_eq!(found, Vec::from_iter(BTreeSet::from_iter(numbers)));
    assert_eq!(clients[1].pipeline("FLUSHDB; DBSIZE; RANDOMKEY"), "OK; 0; nil");
}

/// No listing can find the key of such a cursor, so the other nodes must get it from its issuer.
fn check_cursor_of_a_deleted_key(cluster: &Cluster, database: &str) {
    let mut clients: Vec<_> = cluster.nodes.iter().map(|node| connect(node, database)).collect();
    assert_eq!(clients[0].pipeline("MSET a 1 b 1 c 1 d 1"), "OK");
    let reply = clients[0].call("SCAN 0 COUNT 2");
    let RespReply::Aggregate(_, page) = reply else { panic!("{reply:?}") };
    assert_eq!(page[1].summary(), "[a b]");
    assert_eq!(clients[0].pipeline("DEL b"), "1");
    for client in &mut clients {
        assert_eq!(client.pipeline(&format!("SCAN {}", page[0].summary())), "[0 [c d]]");
    }
    assert_eq!(clients[0].pipeline("FLUSHDB"), "OK");
}

/// Flushes several ordinary batches of keys, while another client counts them.
fn check_flush_is_atomic(cluster: &Cluster) {
    const KEYS: usize = 5000;
    let mut writer = connect(&cluster.nodes[0], "0");
    let mut reader = connect(&cluster.nodes[1], "0");
    let pairs: Vec<String> = (0..KEYS).map(|number| format!("{number} v")).collect();
    let fill = format!("MSET {}; RPUSH list a b; DEL 0", pairs.join(" "));
    assert_eq!(writer.pipeline(&fill), "OK; 2; 1");
    thread::scope(|scope| {
        let flush = scope.spawn(|| assert_eq!(writer.pipeline("FLUSHDB"), "OK"));
        while !flush.is_finished() {
            let count = reader.pipeline("DBSIZE");
            assert!(count == "0" || count == KEYS.to_string(), "{count}");
        }
    });
    assert_eq!(reader.pipeline("DBSIZE; RPUSH list c; LRANGE list 0 -1"), "0; 1; [c]");
}

#[test]
fn arguments_have_the_same_meaning_in_every_kind_of_keyspace() {
    let cluster = Cluster::start_with(1, &["--partitions=8", "--request-timeout=20s"]);
    let create = ["keyspace", "create", "sharded", "--mode", "strong", "--shards", "4"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    let in_one_hour = format!("SET k v PXAT {}", unix_time_ms() + 3_600_000);
    let not_an_integer = "-ERR value is not an integer or out of range";
    let long_key = "k".repeat(2049);
    let get_long_key = format!("GET {long_key}");
    let set_long_key = format!("MSET k v {long_key} v");
    let too_large = "-ERR request too large: 2049 bytes exceeds --max-key-size (2048 bytes)";
    let cases = [
        (get_long_key.as_str(), too_large),
        (set_long_key.as_str(), too_large),
        ("EXISTS k", ":0"),
        ("SET k v EX 5 EX 1000", "+OK"),
        ("SET k v NX XX", "-ERR syntax error"),
        ("SET k v GET nonsense", "-ERR syntax error"),
        ("SET k v NX EX x", not_an_integer),
        ("SET k v PX 9223372036854775807", "-ERR invalid expire time in \\'set\\' command"),
        ("INCRBY k x", not_an_integer),
        ("MSET a 1 b 2 c 3 d", "-ERR wrong number of arguments for \\'mset\\' command"),
        ("SCAN 0 COUNT 0", "-ERR syntax error"),
        ("FLUSHDB now", "-ERR syntax error"),
        (in_one_hour.as_str(), "+OK"),
        ("EXISTS k", ":1"),
        ("SET k v EXAT 1", "+OK"),
        ("EXISTS k", ":0"),
    ];
    for database in ["0", "sharded", "default"] {
        let mut client = connect(&cluster.nodes[0], database);
        for (command, reply) in cases {
            assert_eq!(client.call(command), reply, "{command} in database {database}");
        }
    }
}

#[test]
fn single_node_with_little_memory_serves_every_database() {
    let cluster =
        Cluster::start_with(1, &["--partitions=8", "--memory=256MiB", "--request-timeout=20s"]);
    let node = &cluster.nodes[0];
    let mut client = RespConnection::open(node.spec.client_address);
    client.send(b"SET greeting \"hello world\"\r\nGET greeting\n");
    assert_eq!([client.read_reply(), client.read_reply()], ["+OK", "hello world"]);

    let members: Vec<String> = (0..2000).map(|number| number.to_string()).collect();
    assert_eq!(client.pipeline(&format!("SADD s {}", members.join(" "))), "2000");
    assert_eq!(client.pipeline("SCAN 0 TYPE set; SCAN 0 TYPE hash"), "[0 [s]]; [0 []]");
    assert_eq!(client.pipeline("WATCH s; MULTI; SCARD s; EXEC"), "OK; OK; QUEUED; [2000]");

    // The leader ends a batch early when its replies are large.
    assert_eq!(client.pipeline("SETRANGE large 199999 x"), "200000");
    let replies = client.pipeline(&["GET large; INCR n"; 3].join("; "));
    assert_eq!(replies.split("; ").skip(1).step_by(2).collect::<Vec<_>>(), ["1", "2", "3"]);

    let flush = "SELECT 15; SET k v; FLUSHALL; DBSIZE; SELECT 0; DBSIZE";
    assert_eq!(client.pipeline(flush), "OK; OK; OK; 0; OK; 0");

    let mut other = connect(node, "7");
    let id = other.pipeline("CLIENT ID");
    assert_eq!(other.pipeline("CLIENT SETNAME worker; CLIENT SETINFO LIB-NAME test"), "OK; OK");
    let listed = client.pipeline(&format!("CLIENT LIST ID {id}"));
    assert!(["name=worker", "db=7", "lib-name=test"].iter().all(|part| listed.contains(part)));
    assert_eq!(client.pipeline(&format!("CLIENT KILL ID {id}")), "1");
    assert_eq!(other.read_reply().summary(), "closed");
    wait_until("the client is unlisted", WAIT_TIMEOUT, || match client.pipeline("CLIENT LIST") {
        listed if listed.contains("worker") => Err(listed),
        _ => Ok(()),
    });
}
