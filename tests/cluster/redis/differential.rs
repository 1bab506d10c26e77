//! Random commands, wrong ones among them, to a strong keyspace and to a real Redis: their replies
//! must be equal.
//!
//! A seed decides on the commands. Those of even seeds have keys with one tag, and transactions;
//! those of odd seeds have keys in several partitions, and commands on all of them. Lives are over
//! at once or last for years, so that it does not matter how long a run takes.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};
use std::net::{SocketAddr, TcpStream};
use std::process::{Child, Command, Stdio};

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{Connection, Reply, STRONG};
use crate::harness::{PATIENCE, free_address, wait_until};
use crate::strong::start_with;
use crate::upgrade::wait_newest;

/// Runs, and the commands of each.
const SEEDS: u64 = 40;
const COMMANDS: usize = 100;

/// Forms of commands, between commas. Words that [`MEANINGS`] has stand for one of theirs.
const ON_KEYS: &str = "GET key, SET key value, SET key value setting, SETNX key value, \
    SET key value setting setting, SETEX key seconds value, PSETEX key ms value, \
    GETSET key value, GETDEL key, GETEX key, GETEX key life, MGET key key, \
    MSET key value key value, APPEND key value, STRLEN key, GETRANGE key index index, \
    INCR key, DECR key, INCRBY key number, DECRBY key number, DEL key key, UNLINK key, \
    EXISTS key key, TOUCH key key, EXPIRE key seconds, EXPIRE key seconds LT, \
    EXPIRE key 50000000 GT, PEXPIRE key ms, PEXPIRE key ms NX, EXPIREAT key moment, \
    EXPIREAT key moment rule, EXPIREAT key moment rule rule, PEXPIREAT key moment_ms rule, \
    TTL key, PTTL key, EXPIRETIME key, PEXPIRETIME key, PERSIST key, TYPE key, \
    SADD key member, SADD key member member, SREM key member member, SMEMBERS key, \
    SISMEMBER key member, SMISMEMBER key member member, SCARD key, \
    PING, PING value, ECHO value, NOPE key";
const TRANSACTIONS: &str = "WATCH key, WATCH key key, MULTI, MULTI, MULTI, EXEC, EXEC, EXEC, \
    UNWATCH, DISCARD, MSETNX key value key value";
const ON_ALL_KEYS: &str = "SCAN 0, SCAN 0 MATCH pattern, SCAN 0 COUNT count, \
    SCAN 0 MATCH pattern COUNT count, SCAN x, DBSIZE, SELECT 0, SELECT x";

const MEANINGS: &[(&str, &str)] = &[
    ("key", "{t}a, {t}b, {t}c"),
    ("value", "v, w\r\n\0é, , 7, -12, 007, 1.5, 9223372036854775807"),
    ("member", "m, é, , 7"),
    ("number", "1, -3, 0, 1.5, x, 9223372036854775807, -9223372036854775808"),
    ("index", "0, 1, -1, -100, 100, x"),
    ("setting", "NX, XX, GET, KEEPTTL, life"),
    ("life", "PERSIST, EX seconds, PX ms, EXAT moment, PXAT moment_ms"),
    ("rule", "NX, XX, GT, LT"),
    ("seconds", "100000000, 150000000, 0, -1, x, 9223372036854775807"),
    ("ms", "100000000000, 150000000000, 0, -1, x"),
    // In 2033; when it is past, it is one more of those.
    ("moment", "2000000000, 1, 0, x"),
    ("moment_ms", "2000000000000, 1, 0, x"),
    ("pattern", "*, a, ?, [ab], [^a], \\a, x*"),
    ("count", "1, 10, 0, x"),
];

/// Which of two connections sends which command.
type Step = (usize, String);

fn pick<'a>(dice: &mut StdRng, choices: &'a str) -> &'a str {
    let choices: Vec<&str> = choices.split(", ").collect();
    choices[dice.random_range(0..choices.len())]
}

fn fill_in(dice: &mut StdRng, form: &str) -> String {
    let mut words = Vec::new();
    for word in form.split(' ') {
        let meaning = MEANINGS.iter().find(|(name, _)| *name == word);
        let chosen = meaning.map(|(_, choices)| pick(dice, choices));
        words.push(chosen.map_or_else(|| word.to_owned(), |chosen| fill_in(dice, chosen)));
    }
    words.join(" ")
}

/// A random command; one in ten has a word too many or too few.
fn step(dice: &mut StdRng, is_spread: bool) -> Step {
    let forms = match dice.random_bool(0.3) {
        true if is_spread => ON_ALL_KEYS,
        true => TRANSACTIONS,
        false => ON_KEYS,
    };
    let form = pick(dice, forms);
    let mut command = fill_in(dice, form);
    match dice.random_range(0..20) {
        0 => command.push_str(" {t}a"),
        1 => command.truncate(command.rfind(' ').unwrap_or(command.len())),
        _ => {}
    }
    let command = if is_spread { command.replace("{t}", "") } else { command };
    (usize::from(dice.random_bool(0.25)), command)
}

/// The reply to a command, sorted where Redis promises no order.
fn answer(connection: &mut Connection, command: &str) -> Reply {
    if command == "DBSIZE" {
        // Redis counts values that have ended until somebody asks for them.
        connection.ask("EXISTS a b c");
    }
    let reply = match command.strip_prefix("SCAN 0") {
        Some(rest) => scan(connection, rest),
        None => connection.ask(command),
    };
    sorted(reply, command.starts_with("SMEMBERS"))
}

/// All keys of a scan, however many pages they fill.
fn scan(connection: &mut Connection, rest: &str) -> Reply {
    let mut cursor = "0".to_owned();
    let mut found = BTreeSet::new();
    loop {
        let page = match connection.ask(format!("SCAN {cursor}{rest}")) {
            Reply::Many(_, page) => page,
            refused => return refused,
        };
        let [Reply::Text(next), Reply::Many(sign, keys)] = &page[..] else {
            panic!("SCAN {cursor}{rest}: {page:?} is no page");
        };
        found.extend(keys.iter().cloned());
        if next == "0" {
            return Reply::Many(*sign, found.into_iter().collect());
        }
        cursor.clone_from(next);
    }
}

/// Sorts arrays within arrays, too: a transaction's reply does not tell which of them are sets.
fn sorted(reply: Reply, is_set: bool) -> Reply {
    match reply {
        Reply::Many(sign, parts) => {
            let mut parts: Vec<Reply> = parts.into_iter().map(|part| sorted(part, true)).collect();
            if is_set {
                parts.sort();
            }
            Reply::Many(sign, parts)
        }
        other => other,
    }
}

/// Whether replies are equal but for the texts of errors, and for the time between them.
fn agree(ours: &Reply, theirs: &Reply) -> bool {
    let number = |line: &str| line.strip_prefix(':')?.parse::<i64>().ok();
    match (ours, theirs) {
        (Reply::Many(sign, ours), Reply::Many(their_sign, theirs)) => {
            let mut pairs = ours.iter().zip(theirs);
            sign == their_sign && ours.len() == theirs.len() && pairs.all(|(a, b)| agree(a, b))
        }
        (Reply::Line(ours), Reply::Line(theirs)) => match (number(ours), number(theirs)) {
            (Some(a), Some(b)) => a.abs_diff(b) <= leeway(b),
            _ => ours.split(' ').next() == theirs.split(' ').next(),
        },
        _ => ours == theirs,
    }
}

/// How far a number may be off: some minutes for lives of years and for their ends, which are
/// counted from two moments, and nothing for others.
fn leeway(number: i64) -> u64 {
    /// In milliseconds since 1970, in 2286: numbers above it are no moments.
    const MOMENT_MAX: i64 = 10_000_000_000_000;
    if (0..MOMENT_MAX).contains(&number) { number.unsigned_abs() / 1_000_000 } else { 0 }
}

/// For each of two connections, the address of a node and that of Redis.
type Servers = [[SocketAddr; 2]; 2];

/// The first step to which the replies differ, and both of them: the node's and that of Redis.
fn difference(servers: Servers, hello: &str, steps: &[Step]) -> Option<(usize, [Reply; 2])> {
    let mut connections = servers.map(|pair| pair.map(Connection::open));
    for connection in connections.iter_mut().flatten() {
        connection.ask(hello);
        connection.ask("DEL a b c {t}a {t}b {t}c");
    }
    steps.iter().enumerate().find_map(|(at, (sender, command))| {
        let replies = connections[*sender].each_mut().map(|it| answer(it, command));
        (!agree(&replies[0], &replies[1])).then_some((at, replies))
    })
}

/// Leaves out every step that the difference does not need.
fn shrink(mut steps: Vec<Step>, differ: impl Fn(&[Step]) -> bool) -> Vec<Step> {
    for at in (0..steps.len()).rev() {
        let mut fewer = steps.clone();
        fewer.remove(at);
        if differ(&fewer) {
            steps = fewer;
        }
    }
    steps
}

/// A Redis that keeps nothing; killed when dropped.
struct Redis(Child);

impl Redis {
    fn start(address: SocketAddr) -> Self {
        let mut command = Command::new("redis-server");
        command.args(["--bind", "127.0.0.1", "--port", &address.port().to_string()]);
        command.args(["--save", "", "--appendonly", "no"]);
        let child = command.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        let redis = Redis(child.expect("redis-server is installed"));
        wait_until("Redis serves", PATIENCE, || TcpStream::connect(address).map(drop));
        redis
    }
}

impl Drop for Redis {
    fn drop(&mut self) {
        let _unless_ended = (self.0.kill(), self.0.wait());
    }
}

#[test]
#[ignore = "needs redis-server: .ci/run installs it"]
fn a_strong_keyspace_replies_as_redis_does() {
    let cluster = start_with(&[STRONG]);
    wait_newest(&cluster);
    let address = free_address();
    let _redis = Redis::start(address);
    let servers = [0, 1].map(|node: usize| [cluster.nodes[node].spec.client_address, address]);
    let base: u64 = match std::env::var("COTERIE_REDIS_SEED") {
        Ok(seed) => seed.parse().expect("COTERIE_REDIS_SEED must be a decimal number"),
        Err(_) => RandomState::new().hash_one(0) >> 20,
    };
    println!("{SEEDS} seeds from {base}");
    for seed in base..base + SEEDS {
        let mut dice = StdRng::seed_from_u64(seed);
        let steps: Vec<Step> = (0..COMMANDS).map(|_| step(&mut dice, seed % 2 == 1)).collect();
        let hello = format!("HELLO {}", 2 + seed / 2 % 2);
        let differ = |steps: &[Step]| difference(servers, &hello, steps);
        let Some((last, replies)) = differ(&steps) else { continue };
        println!("seed {seed}: {replies:?} to {:?}; looking for fewer steps", steps[last]);
        let steps = shrink(steps[..=last].to_vec(), |steps| differ(steps).is_some());
        let (last, [ours, theirs]) = differ(&steps).unwrap_or((steps.len() - 1, replies));
        let shown = steps[..=last].iter().map(|(sender, it)| format!("  {sender}: {it:?}\n"));
        let shown: String = shown.collect();
        panic!(
            "seed {seed}: Redis replies {theirs:?} and a node {ours:?} to the last of\n  \
             {hello}\n{shown}replay: COTERIE_REDIS_SEED={seed} \
             cargo test --test cluster differential -- --ignored --nocapture"
        );
    }
}
