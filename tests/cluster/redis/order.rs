//! The order in which pipelined commands take effect, as seen by another connection.

use std::net::SocketAddr;
use std::thread;

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, run_coterie_cli, wait_until};

use super::{RespConnection, RespReply, encode_command};

fn send_pipeline(connection: &mut RespConnection, commands: impl Iterator<Item = String>) {
    connection.send(&commands.flat_map(encode_command).collect::<Vec<u8>>());
}

/// Returns the number in the reply to a `GET`, or 0 if the key is missing.
fn parse_number(reply: RespReply) -> u64 {
    match reply {
        RespReply::Bulk(text) => text.parse().expect("a number"),
        reply if reply == "$-1" => 0,
        reply => panic!("unexpected reply {reply:?}"),
    }
}

/// Pipelines many writes to `data` and then one to `flag`. Whoever sees the flag must also see the
/// last write to `data`.
fn check_flag_follows_data(node: SocketAddr, data: &str, flag: &str) {
    const WRITES: u64 = 60;
    let mut writer = RespConnection::open(node);
    let mut reader = RespConnection::open(node);
    let writes = (1..=WRITES).map(|number| format!("SET {data} {number}"));
    send_pipeline(&mut writer, writes.chain([format!("SET {flag} 1")]));
    thread::scope(|scope| {
        let replies = scope.spawn(move || (0..=WRITES).all(|_| writer.read_reply() == "+OK"));
        while parse_number(reader.call(format!("GET {flag}"))) == 0 && !replies.is_finished() {}
        assert_eq!(parse_number(reader.call(format!("GET {data}"))), WRITES, "{data}, {flag}");
        assert!(replies.join().expect("no panic"), "a write failed");
    });
}

/// Pipelines reads of `keys` while another connection increments them in the opposite order. A
/// later read must never return an older number than an earlier one.
fn check_reads_are_monotonic(node: SocketAddr, keys: [&str; 2]) {
    let connect = || {
        let mut connection = RespConnection::open(node);
        assert_eq!(connection.call("SELECT s"), "+OK");
        connection
    };
    let [first, second] = keys;
    let mut writer = connect();
    let mut reader = connect();
    wait_until("the shards have leaders", WAIT_TIMEOUT, || {
        let reply = writer.call(format!("MSET {first} 0 {second} 0"));
        if reply == "+OK" { Ok(()) } else { Err(reply) }
    });
    thread::scope(|scope| {
        let writing = scope.spawn(move || {
            for _ in 0..100 {
                send_pipeline(&mut writer, [second, first].iter().map(|key| format!("INCR {key}")));
                let replies = [writer.read_reply(), writer.read_reply()];
                assert_eq!(replies[0], replies[1]);
            }
        });
        while !writing.is_finished() {
            send_pipeline(&mut reader, (0..16).map(|index| format!("GET {}", keys[index % 2])));
            let numbers: Vec<u64> = (0..16).map(|_| parse_number(reader.read_reply())).collect();
            // The second key is at most one increment ahead of the first.
            let is_ordered = numbers.chunks(2).all(|pair| pair[0] <= pair[1])
                && numbers[1..].as_chunks().0.iter().all(|&[one, other]| one <= other + 1);
            assert!(is_ordered, "{keys:?}: {numbers:?}");
        }
    });
}

fn start_node(arguments: &[&str]) -> Cluster {
    let arguments =
        [&["--partitions=8", "--request-timeout=60s", "--redis-databases=0=default"], arguments]
            .concat();
    let cluster = Cluster::start_with(1, &arguments);
    let create = ["keyspace", "create", "s", "--mode", "strong"];
    assert_eq!(run_coterie_cli(&cluster.nodes[0], &create).0, 0);
    cluster
}

#[test]
fn commands_on_one_tag_take_effect_in_order() {
    let cluster = start_node(&[]);
    let node = cluster.nodes[0].spec.client_address;
    for tag in 0..3 {
        check_flag_follows_data(node, &format!("{{{tag}}}data"), &format!("{{{tag}}}flag"));
    }
    check_reads_are_monotonic(node, ["{t}b", "{t}a"]);
}

#[test]
fn each_command_of_a_quorum_pipeline_sees_the_earlier_ones() {
    let cluster = start_node(&[]);
    let mut connection = RespConnection::open(cluster.nodes[0].spec.client_address);
    let steps = [
        ("SET # old EX 1000", "OK"),
        ("PERSIST #", "1"),
        ("PERSIST #", "0"),
        ("SET # bad EX x", "ERR"),
        ("GET #", "old"),
        ("DEL #", "1"),
        ("DEL #", "0"),
        ("SET # #", "OK"),
        ("GET #", "#"),
    ];
    let mut commands = Vec::new();
    let mut replies = Vec::new();
    for (command, reply) in steps {
        for key in (0..20).map(|number| format!("key{number}")) {
            commands.push(command.replace('#', &key));
            replies.push(reply.replace('#', &key));
        }
    }
    assert_eq!(connection.pipeline(&commands.join("; ")), replies.join("; "));
    assert_eq!(connection.pipeline("MSET a 1 b 2 a 3; MGET a b a; DEL a a b"), "OK; [3 2 3]; 2");
}

#[test]
fn long_pipeline_of_reads_in_one_shard_returns_each_value() {
    let cluster = start_node(&[]);
    let mut connection = RespConnection::open(cluster.nodes[0].spec.client_address);
    assert_eq!(connection.call("SELECT s"), "+OK");
    for number in (0..40).step_by(2) {
        assert_eq!(connection.call(format!("SET {{t}}{number} {number}")), "+OK");
    }
    assert_eq!(connection.call("SADD {t}set a"), ":1");
    let reads = (0..40).map(|number| format!("GET {{t}}{number}"));
    let others = ["GET {t}set", "SCARD {t}set", "EXISTS {t}0", "TTL {t}0"].map(str::to_owned);
    send_pipeline(&mut connection, reads.chain(others));
    for number in 0..40 {
        let expected = if number % 2 == 0 { number.to_string() } else { "$-1".to_owned() };
        assert_eq!(connection.read_reply(), expected.as_str());
    }
    assert!(format!("{:?}", connection.read_reply()).contains("WRONGTYPE"));
    assert_eq!([(); 3].map(|()| connection.read_reply()), [":1", ":1", ":-1"]);
}

#[test]
fn strict_order_holds_across_shards() {
    let cluster = start_node(&["--redis-pipeline-order=strict"]);
    let node = cluster.nodes[0].spec.client_address;
    // Use several pairs of keys, so that most of them are in different shards.
    for pair in 0..3 {
        let keys = [format!("data{pair}"), format!("flag{pair}")];
        check_flag_follows_data(node, &keys[0], &keys[1]);
        check_reads_are_monotonic(node, [&keys[1], &keys[0]]);
    }
    let mut connection = RespConnection::open(node);
    for command in ["SELECT s", "WATCH flag0", "MULTI", "MSET a 1 b 1 c 1 d 1"] {
        connection.call(command);
    }
    let reply = connection.call("EXEC");
    assert!(matches!(&reply, RespReply::Line(line) if line.starts_with("-CROSSSLOT")), "{reply:?}");
}
