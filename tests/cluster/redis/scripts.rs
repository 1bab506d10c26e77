//! Tests that hostile Lua scripts cannot exceed a node's limits or stall its other clients, and
//! that scripts can be disabled.

use std::panic::{AssertUnwindSafe, catch_unwind};

use coterie_redis_engine::script::sha1_hex;
use coterie_test_support::harness::{
    Cluster, MAX_POLL_VARIABLE, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use coterie_test_support::usage::CpuTime;

use super::{RespConnection, RespReply, encode_command};

/// A script that inserts keys that do not collide in a Lua table with 65,536 slots, but collide
/// once the table grows. The last insertion rehashes them in quadratic time, within one
/// instruction.
const COLLIDING_KEYS: &str = "local t = {} for i = 1, 65537 do t[2 ^ 52 + i * 131071] = 1 end \
                              while true do end";

fn start_node(arguments: &[&str]) -> Cluster {
    Cluster::start_with(1, &[&["--replication-factor=1"], arguments].concat())
}

/// Opens a connection to a database, and waits until its keyspace has been created.
fn connect(node: &NodeProcess, database: usize) -> RespConnection {
    let mut connection = RespConnection::open(node.spec.client_address);
    assert_eq!(connection.call(format!("SELECT {database}")), "+OK");
    wait_until("the database accepts writes", WAIT_TIMEOUT, || match connection.call("SET a 1") {
        reply if reply == "+OK" => Ok(()),
        reply => Err(reply),
    });
    connection
}

/// Encodes an `EVAL` command. Spaces in the script become tabs, because spaces separate arguments.
fn eval(script: &str) -> Vec<u8> {
    encode_command(format!("EVAL {} 0", script.replace(' ', "\t")))
}

#[track_caller]
fn assert_error(reply: &RespReply, expected: &str) {
    let is_expected = matches!(reply, RespReply::Line(line) if line.starts_with(expected));
    assert!(is_expected, "{:.300}", format!("{reply:?}"));
}

fn peak_resident_bytes(node: &NodeProcess) -> u64 {
    let status =
        std::fs::read_to_string(format!("/proc/{}/status", node.pid())).expect("a process");
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).expect("a peak");
    line.trim_end_matches("kB").trim().parse::<u64>().expect("a number") << 10
}

#[test]
fn scripts_stay_within_the_memory_of_the_node() {
    // The time limit must not stop a script before it has allocated its memory.
    let cluster = start_node(&["--memory=256MiB", "--redis-script-timeout=60s"]);
    let node = &cluster.nodes[0];
    let mut connections: Vec<_> = (0..5).map(|database| connect(node, database)).collect();
    for script in [
        r"error(string.rep('\255', 6e7), 0)",
        r"error({err = string.rep('\255', 2e7)})",
        r"return {ok = string.rep('\255', 2e7)}",
        r"return redis.error_reply(string.rep('\255', 1.5e7))",
        r"return _G[string.rep('\255', 1e7)]",
    ] {
        connections[0].send(&eval(script));
        let reply = connections[0].read_reply();
        assert_error(&reply, "-");
        assert!(format!("{reply:?}").len() < 2 << 20, "{script} returned a huge error");
    }
    // Each heap is within the limit of one script, but together they exceed the node's memory.
    let fill = "local t, s = {}, ('a'):rep(1e6) for i = 1, 55 do t[i] = s .. i end \
                for i = 1, 1e6 do end error('done')";
    connections.iter_mut().for_each(|connection| connection.send(&eval(fill)));
    connections.iter_mut().for_each(|connection| assert_error(&connection.read_reply(), "-"));
    let peak_bytes = peak_resident_bytes(node);
    assert!(peak_bytes < 256 << 20, "the node used {} MiB", peak_bytes >> 20);
}

#[test]
fn script_is_stopped_inside_one_instruction() {
    let cluster = start_node(&["--redis-script-timeout=1s"]);
    let node = &cluster.nodes[0];
    let mut connection = connect(node, 0);
    let before = CpuTime::of_process(node.pid()).unwrap();
    connection.send(&eval(COLLIDING_KEYS));
    assert_error(&connection.read_reply(), "-ERR script exceeded its time limit");
    let used = CpuTime::of_process(node.pid()).unwrap().duration_since(before);
    assert!(used.as_secs() < 2, "the node used {used:?} of CPU time");
}

#[test]
fn stuck_shard_is_reported_and_its_script_can_be_killed_from_any_node() {
    let cluster = Cluster::start_with(3, &["--redis-script-timeout=60s"]);
    let mut victim = connect(&cluster.nodes[0], 0);
    let spin = eval("redis.call('set', 'a', 2) while true do end");
    // At least one of these nodes is not the leader, so the kill must be broadcast.
    for node in &cluster.nodes[1..] {
        let mut operator = connect(node, 0);
        assert_error(&operator.call("SCRIPT KILL"), "-NOTBUSY");
        victim.send(&spin);
        wait_until("status reports the shard", WAIT_TIMEOUT, || {
            let (code, output, _) = run_coterie_cli(node, &["status"]);
            let is_reported = code != 0
                && output.contains("shards are stuck")
                && output.contains("unavailable (redis-0/0)");
            if is_reported { Ok(()) } else { Err(output) }
        });
        // On a busy machine, the leader's node may respond too late for its kill to be counted.
        let reply = operator.call("SCRIPT KILL");
        assert!(reply == "+OK" || reply.summary() == "NOTBUSY", "{reply:?}");
        assert_error(&victim.read_reply(), "-ERR Script killed by user");
        assert_eq!(operator.call("GET a"), "1");
    }
}

#[test]
fn script_kill_reports_a_running_script() {
    let cluster = start_node(&["--redis-script-timeout=60s"]);
    let mut victim = connect(&cluster.nodes[0], 0);
    let mut operator = connect(&cluster.nodes[0], 0);
    victim.send(&eval(COLLIDING_KEYS));
    wait_until("the script is killed", WAIT_TIMEOUT, || match operator.call("SCRIPT KILL") {
        reply if reply == "+OK" => Ok(()),
        reply => Err(reply),
    });
    assert_error(&victim.read_reply(), "-ERR Script killed by user");
}

#[test]
fn other_clients_are_served_while_scripts_compile() {
    let cluster = start_node(&["--worker-threads=1", "--redis-script-timeout=60s"]);
    let mut loader = connect(&cluster.nodes[0], 0);
    let mut other = connect(&cluster.nodes[0], 0);
    // Each of these scripts takes quadratic time to compile.
    let chain = "x\tor\t".repeat(12_000);
    let scripts: Vec<String> = (0..100).map(|number| format!("return\t{chain}{number}")).collect();
    assert_eq!(loader.call("MULTI"), "+OK");
    for script in &scripts {
        assert_eq!(loader.call(format!("SCRIPT LOAD {script}")), "+QUEUED");
    }
    loader.send(&encode_command("EXEC"));
    let exists = |script: &String| format!("SCRIPT EXISTS {}", sha1_hex(script.as_bytes()));
    wait_until("the first script is loaded", WAIT_TIMEOUT, || {
        let reply = other.call(exists(&scripts[0])).summary();
        if reply == "[1]" { Ok(()) } else { Err(reply) }
    });
    other.send(&eval("return 7"));
    assert_eq!(other.read_reply(), ":7");
    assert_eq!(other.call(exists(&scripts[99])).summary(), "[0]");
}

#[test]
fn harness_fails_a_test_whose_node_reports_a_slow_poll() {
    let mut cluster = Cluster::prepare(1, &["--replication-factor=1"]);
    let mut node = cluster.nodes.remove(0);
    node.spec.environment.push((MAX_POLL_VARIABLE.to_owned(), "0".to_owned()));
    node.start();
    wait_until("a poll is reported", WAIT_TIMEOUT, || {
        if node.read_log().contains("blocked an async worker") { Ok(()) } else { Err("not yet") }
    });
    assert!(catch_unwind(AssertUnwindSafe(|| drop(node))).is_err());
}

#[test]
fn disabled_scripts_are_rejected_while_other_commands_work() {
    let cluster = start_node(&["--redis-scripts=false"]);
    let mut connection = connect(&cluster.nodes[0], 0);
    let evalsha = format!("EVALSHA {} 0", "0".repeat(40));
    for command in ["EVAL return 0", evalsha.as_str(), "SCRIPT LOAD return"] {
        assert_error(&connection.call(command), "-ERR scripting is disabled");
        let replies = connection.pipeline(&format!("MULTI; SET a 2; {command}; EXEC; GET a"));
        assert_eq!(replies, "OK; QUEUED; ERR; EXECABORT; 1", "{command}");
    }
    assert_eq!(connection.pipeline("MULTI; GET a; EXEC"), "OK; QUEUED; [1]");
}
