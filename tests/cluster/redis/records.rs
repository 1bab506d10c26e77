//! Hashes, counters, sets and TTLs in quorum keyspaces.

use coterie_test_support::harness::{Cluster, run_coterie_cli};

use super::databases::connect;

/// Pipelines for a record keyspace, and their replies. Later cases use the keys of earlier ones.
const RECORD_CASES: &[(&str, &str)] = &[
    ("SET n 5; INCR n; DECRBY n 2; INCR new; SET text a; INCR text", "OK; 6; 4; 1; OK; ERR"),
    ("GET n; HSET h b 1 a x b 2; HSET h a y c z; HMSET h d 4; HSET h a 1 b", "4; 2; 1; OK; ERR"),
    ("HINCRBY h b 5; HINCRBY h e -1; HINCRBY h a 1; HDEL h c c d no", "7; -1; ERR; 2"),
    ("HGETALL h; HKEYS h; HVALS h; HLEN h", "[a y b 7 e -1]; [a b e]; [y 7 -1]; 3"),
    ("HGET h b; HMGET h a no a; HEXISTS h a; HEXISTS h c; HSTRLEN h e", "7; [y nil y]; 1; 0; 2"),
    ("HSCAN h 0 MATCH [ab]; HSCAN h 0 NOVALUES", "[0 [a y b 7]]; [0 [a b e]]"),
    ("HGET no a; HGETALL no; HDEL no a; HSCAN no 0; EXISTS no", "nil; []; 0; [0 []]; 0"),
    ("SADD s b a; SADD s a c; SREM s b x; SCARD s; SISMEMBER s c", "2; 1; 1; 2; 1"),
    ("SMEMBERS s; SMISMEMBER s a b; SSCAN s 0 MATCH c*", "[a c]; [1 0]; [0 [c]]"),
    ("TYPE h; TYPE s; TYPE n; MGET h s n", "hash; set; string; [nil nil 4]"),
    ("SCAN 0 TYPE hash; SCAN 0 TYPE set", "[0 [h]]; [0 [s]]"),
    ("GET h; STRLEN h; INCR h; SADD h a", "WRONGTYPE; WRONGTYPE; WRONGTYPE; WRONGTYPE"),
    ("HGET n a; HSET n a 1; HINCRBY s a 1; SCARD h", "WRONGTYPE; WRONGTYPE; WRONGTYPE; WRONGTYPE"),
    ("SET s v; GET s; DEL h s no; HLEN h; HINCRBY h b 1", "OK; v; 2; 0; 1"),
];

/// Pipelines for every kind of quorum keyspace, and their replies.
const TTL_CASES: &[(&str, &str)] = &[
    ("EXPIRE t 1000; SET t v; PERSIST t; TTL t; EXPIRE t 1000", "0; OK; 0; -1; 1"),
    ("GET t; PERSIST t; TTL t; PEXPIRE t 1000000", "v; 1; -1; 1"),
    ("EXPIREAT t 1; EXISTS t; PEXPIREAT t 1; TTL t", "1; 0; 0; -2"),
];

#[test]
fn quorum_keyspaces_serve_records_and_ttls_through_every_node() {
    let cluster = Cluster::start_with(3, &["--partitions=8", "--request-timeout=20s"]);
    for merge in ["record", "siblings"] {
        let create = ["keyspace", "create", merge, "--merge", merge];
        assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    }
    let check = |keyspace: &str, cases: &[(&str, &str)]| {
        for (node, (commands, replies)) in cluster.nodes.iter().cycle().zip(cases) {
            assert_eq!(
                connect(node, keyspace).pipeline(commands),
                *replies,
                "{keyspace}: {commands}"
            );
        }
    };
    check("record", RECORD_CASES);
    for keyspace in ["record", "siblings", "default"] {
        check(keyspace, TTL_CASES);
    }
    check("default", &[("HGET h a; HSET h a 1", "ERR; ERR")]);

    let mut client = connect(&cluster.nodes[1], "record");
    assert_eq!(client.call(b"SADD binary-set \xff \xfe"), ":2");
    assert_eq!(client.call(b"SREM binary-set \xfe"), ":1");
    assert_eq!(client.call(b"SISMEMBER binary-set \xff"), ":1");
    assert_eq!(client.call(b"HSET binary-hash \xff v"), ":1");
    assert_eq!(client.call(b"HGET binary-hash \xff"), "v");
    for command in ["HSETNX h a 1", "HINCRBYFLOAT h a 1", "SPOP s", "EXPIRE h 5 NX", "SET n 1 NX"] {
        let reply = format!("{:?}", client.call(command));
        assert!(reply.contains("requires a strong keyspace"), "{command}: {reply}");
    }
}
