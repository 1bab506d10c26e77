//! Differential test: sends random commands, including invalid ones, to a strong keyspace and to a
//! real Redis server, and compares the replies.
//!
//! The commands are derived from a seed. With an even seed, all keys share a hash tag, so they are
//! in one shard and the sequence can use transactions. With an odd seed, the keys are in
//! several shards, and the sequence can use commands that cover the whole keyspace. Values with
//! a TTL either expire immediately or last for years, so the results do not depend on timing.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};
use coterie_test_support::ports::free_address;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{RespConnection, RespReply, STRONG_KEYSPACE_FLAG};
use crate::strong::start_strong_cluster_with_arguments;

/// The number of random command sequences to test, each generated from its own seed.
const SEEDS: u64 = 40;
/// The number of commands in each random sequence.
const COMMANDS: usize = 100;

/// Templates of Redis commands that operate on keys, separated by commas. Each word that is listed
/// in [`PLACEHOLDERS`] is replaced by one of that placeholder's values, chosen at random.
const KEY_COMMANDS: &str = "GET key, SET key value, SET key value setting, SETNX key value, \
    SET key value setting setting, SETEX key seconds value, PSETEX key ms value, \
    GETSET key value, GETDEL key, GETEX key, GETEX key ttl, MGET key key, \
    MSET key value key value, APPEND key value, STRLEN key, GETRANGE key index index, \
    INCR key, DECR key, INCRBY key number, DECRBY key number, DEL key key, UNLINK key, \
    EXISTS key key, TOUCH key key, EXPIRE key seconds, EXPIRE key seconds LT, \
    EXPIRE key 50000000 GT, PEXPIRE key ms, PEXPIRE key ms NX, EXPIREAT key moment, \
    EXPIREAT key moment rule, EXPIREAT key moment rule rule, PEXPIREAT key moment_ms rule, \
    TTL key, PTTL key, EXPIRETIME key, PEXPIRETIME key, PERSIST key, TYPE key, \
    SADD key member, SADD key member member, SREM key member member, SMEMBERS key, \
    SISMEMBER key member, SMISMEMBER key member member, SCARD key, \
    PING, PING value, ECHO value, NOPE key";
const TRANSACTION_COMMANDS: &str = "WATCH key, WATCH key key, MULTI, MULTI, MULTI, EXEC, EXEC, EXEC, \
    UNWATCH, DISCARD, MSETNX key value key value";
const KEYSPACE_COMMANDS: &str = "SCAN 0, SCAN 0 MATCH pattern, SCAN 0 COUNT count, \
    SCAN 0 MATCH pattern COUNT count, SCAN x, DBSIZE, SELECT 0, SELECT x";

const PLACEHOLDERS: &[(&str, &str)] = &[
    ("key", "{t}a, {t}b, {t}c"),
    ("value", "v, w\r\n\0é, , 7, -12, 007, 1.5, 9223372036854775807"),
    ("member", "m, é, , 7"),
    ("number", "1, -3, 0, 1.5, x, 9223372036854775807, -9223372036854775808"),
    ("index", "0, 1, -1, -100, 100, x"),
    ("setting", "NX, XX, GET, KEEPTTL, ttl"),
    ("ttl", "PERSIST, EX seconds, PX ms, EXAT moment, PXAT moment_ms"),
    ("rule", "NX, XX, GT, LT"),
    ("seconds", "100000000, 150000000, 0, -1, x, 9223372036854775807"),
    ("ms", "100000000000, 150000000000, 0, -1, x"),
    // Unix time 2000000000 is in 2033. After that date the test still works, but no longer covers
    // an absolute expiry in the future.
    ("moment", "2000000000, 1, 0, x"),
    ("moment_ms", "2000000000000, 1, 0, x"),
    ("pattern", "*, a, ?, [ab], [^a], \\a, x*"),
    ("count", "1, 10, 0, x"),
];

/// One step of a test sequence: the index of the connection to use, and the Redis command to send
/// on it.
type CommandStep = (usize, String);

fn pick_from_comma_separated<'a>(rng: &mut StdRng, choices: &'a str) -> &'a str {
    let choices: Vec<&str> = choices.split(", ").collect();
    choices[rng.random_range(0..choices.len())]
}

fn expand_template(rng: &mut StdRng, template: &str) -> String {
    let mut words = Vec::new();
    for word in template.split(' ') {
        let placeholder = PLACEHOLDERS.iter().find(|(name, _)| *name == word);
        let chosen = placeholder.map(|(_, choices)| pick_from_comma_separated(rng, choices));
        words.push(chosen.map_or_else(|| word.to_owned(), |chosen| expand_template(rng, chosen)));
    }
    words.join(" ")
}

/// Generates a random command. One in ten has an extra or a missing argument.
fn random_step(rng: &mut StdRng, is_multi_shard: bool) -> CommandStep {
    let templates = match rng.random_bool(0.3) {
        true if is_multi_shard => KEYSPACE_COMMANDS,
        true => TRANSACTION_COMMANDS,
        false => KEY_COMMANDS,
    };
    let template = pick_from_comma_separated(rng, templates);
    let mut command = expand_template(rng, template);
    match rng.random_range(0..20) {
        0 => command.push_str(" {t}a"),
        1 => command.truncate(command.rfind(' ').unwrap_or(command.len())),
        _ => {}
    }
    let command = if is_multi_shard { command.replace("{t}", "") } else { command };
    (usize::from(rng.random_bool(0.25)), command)
}

/// Sends a command and returns its reply. If Redis guarantees no order for the reply's elements,
/// they are sorted.
fn send_and_normalize_reply(connection: &mut RespConnection, command: &str) -> RespReply {
    if command == "DBSIZE" {
        // Redis includes expired keys in DBSIZE until they are accessed, so access all keys first.
        connection.call("EXISTS a b c");
    }
    let reply = match command.strip_prefix("SCAN 0") {
        Some(rest) => scan_all_keys(connection, rest),
        None => connection.call(command),
    };
    sort_unordered_reply(reply, command.starts_with("SMEMBERS"))
}

/// Runs a scan to completion and returns all keys.
fn scan_all_keys(connection: &mut RespConnection, rest: &str) -> RespReply {
    let mut cursor = "0".to_owned();
    let mut found = BTreeSet::new();
    loop {
        let page = match connection.call(format!("SCAN {cursor}{rest}")) {
            RespReply::Aggregate(_, page) => page,
            error => return error,
        };
        let [RespReply::Bulk(next), RespReply::Aggregate(sign, keys)] = &page[..] else {
            panic!("SCAN {cursor}{rest}: malformed page {page:?}");
        };
        found.extend(keys.iter().cloned());
        if next == "0" {
            return RespReply::Aggregate(*sign, found.into_iter().collect());
        }
        cursor.clone_from(next);
    }
}

/// Sorts the elements of `reply` if `is_set` is true, because sets have no defined order. Nested
/// arrays are always sorted, because a transaction's reply does not indicate which of them are
/// sets.
fn sort_unordered_reply(reply: RespReply, is_set: bool) -> RespReply {
    match reply {
        RespReply::Aggregate(sign, parts) => {
            let mut parts: Vec<RespReply> =
                parts.into_iter().map(|part| sort_unordered_reply(part, true)).collect();
            if is_set {
                parts.sort();
            }
            RespReply::Aggregate(sign, parts)
        }
        other => other,
    }
}

/// Returns whether two replies match, ignoring error message text and small time differences.
fn replies_match(node_reply: &RespReply, redis_reply: &RespReply) -> bool {
    let number = |line: &str| line.strip_prefix(':')?.parse::<i64>().ok();
    match (node_reply, redis_reply) {
        (RespReply::Aggregate(sign, node_reply), RespReply::Aggregate(redis_sign, redis_reply)) => {
            let mut pairs = node_reply.iter().zip(redis_reply);
            sign == redis_sign
                && node_reply.len() == redis_reply.len()
                && pairs.all(|(a, b)| replies_match(a, b))
        }
        (RespReply::Line(node_reply), RespReply::Line(redis_reply)) => {
            match (number(node_reply), number(redis_reply)) {
                (Some(a), Some(b)) => a.abs_diff(b) <= integer_tolerance(b),
                _ => node_reply.split(' ').next() == redis_reply.split(' ').next(),
            }
        }
        _ => node_reply == redis_reply,
    }
}

/// Returns the allowed difference between the node's integer reply and Redis's reply, `number`.
///
/// The two servers compute TTLs and expiry times at slightly different moments. If a number is
/// large enough to be such a time, the replies may therefore differ by one millionth of its value.
/// Other numbers must match exactly.
fn integer_tolerance(number: i64) -> u64 {
    /// The year 2286 in Unix milliseconds. Larger integer replies are assumed not to be times, and
    /// must match exactly.
    const MAX_TIME_MS: i64 = 10_000_000_000_000;
    if (0..MAX_TIME_MS).contains(&number) { number.unsigned_abs() / 1_000_000 } else { 0 }
}

/// The servers to connect to, for each of the two simulated clients. Each pair holds the address of
/// a Coterie node, followed by the address of Redis.
type ServerAddresses = [[SocketAddr; 2]; 2];

/// Runs `steps` against both a node and Redis. Returns the index of the first step whose replies
/// differ, with the node's reply and Redis's reply.
fn find_first_differing_reply(
    servers: ServerAddresses,
    hello: &str,
    steps: &[CommandStep],
) -> Option<(usize, [RespReply; 2])> {
    let mut connections = servers.map(|pair| pair.map(RespConnection::open));
    for connection in connections.iter_mut().flatten() {
        connection.call(hello);
        connection.call("DEL a b c {t}a {t}b {t}c");
    }
    steps.iter().enumerate().find_map(|(index, (sender, command))| {
        let replies = connections[*sender]
            .each_mut()
            .map(|connection| send_and_normalize_reply(connection, command));
        (!replies_match(&replies[0], &replies[1])).then_some((index, replies))
    })
}

/// Shortens a failing command sequence. Tries to remove each step in turn, and leaves the step out
/// if the replies of the node and Redis still differ.
fn shrink_failing_steps(
    mut steps: Vec<CommandStep>,
    differ: impl Fn(&[CommandStep]) -> bool,
) -> Vec<CommandStep> {
    for index in (0..steps.len()).rev() {
        let mut fewer = steps.clone();
        fewer.remove(index);
        if differ(&fewer) {
            steps = fewer;
        }
    }
    steps
}

/// A Redis server without persistence, which is killed on drop.
struct RedisServer(Child);

impl RedisServer {
    fn start(address: SocketAddr) -> Self {
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
        command.args(["--save", "", "--appendonly", "no"]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let redis = RedisServer(child.expect("redis-server is installed"));
        wait_until("Redis accepts connections", WAIT_TIMEOUT, || {
            TcpStream::connect(address).map(drop)
        });
        redis
    }
}

impl Drop for RedisServer {
    fn drop(&mut self) {
        let _result = (self.0.kill(), self.0.wait());
    }
}

#[test]
#[ignore = "requires redis-server, which .ci/run installs"]
fn strong_keyspace_matches_redis() {
    let cluster = start_strong_cluster_with_arguments(&[STRONG_KEYSPACE_FLAG]);
    let address = free_address();
    let _redis = RedisServer::start(address);
    let servers = [0, 1].map(|node: usize| [cluster.nodes[node].spec.client_address, address]);
    let base: u64 = match std::env::var("COTERIE_REDIS_SEED") {
        Ok(seed) => seed.parse().expect("COTERIE_REDIS_SEED must be a decimal number"),
        Err(_) => RandomState::new().hash_one(0) >> 20,
    };
    println!("{SEEDS} seeds from {base}");
    for seed in base..base + SEEDS {
        let mut rng = StdRng::seed_from_u64(seed);
        let steps: Vec<CommandStep> =
            (0..COMMANDS).map(|_| random_step(&mut rng, seed % 2 == 1)).collect();
        let hello = format!("HELLO {}", 2 + seed / 2 % 2);
        let differ = |steps: &[CommandStep]| find_first_differing_reply(servers, &hello, steps);
        let Some((last, replies)) = differ(&steps) else { continue };
        println!("seed {seed}: got {replies:?} for {:?}; shrinking", steps[last]);
        let steps = shrink_failing_steps(steps[..=last].to_vec(), |steps| differ(steps).is_some());
        let (last, [node_reply, redis_reply]) =
            differ(&steps).unwrap_or((steps.len() - 1, replies));
        let shown =
            steps[..=last].iter().map(|(sender, command)| format!("  {sender}: {command:?}\n"));
        let shown: String = shown.collect();
        panic!(
            "seed {seed}: Redis replies {redis_reply:?} and a node {node_reply:?} to the last of\n  \
             {hello}\n{shown}replay: COTERIE_REDIS_SEED={seed} \
             cargo test --test cluster differential -- --ignored --nocapture"
        );
    }
}
