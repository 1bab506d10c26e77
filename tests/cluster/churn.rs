//! A strong keyspace in which unique keys are constantly created and expire, written by many short
//! client sessions. Nothing may accumulate.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

use coterie_client::{Client, Mode};
use coterie_test_support::harness::{Cluster, NodeProcess, wait_until};
use coterie_test_support::usage::{CpuTime, resident_bytes};
use futures_util::stream::{self, StreamExt};
use tokio::runtime::Runtime;

const KEYSPACE: &str = "churn";

/// With this rate and TTL, 10,000 keys are alive at a time.
const KEYS_PER_SECOND: u64 = 5000;
const TTL: Duration = Duration::from_secs(2);

/// Each client session writes this many keys, in one transaction.
const KEYS_PER_SESSION: u64 = 50;

const MAX_CONCURRENT_SESSIONS: usize = 16;

/// How long the node may take to remove the last tombstones.
const REMOVAL_TIMEOUT: Duration = Duration::from_secs(300);

/// The CPU time over which the cost of a request is averaged. The kernel counts in steps of 10 ms.
const MEASURED_CPU: Duration = Duration::from_millis(300);

const MIB: u64 = 1 << 20;

/// Settings with which tombstones are removed within seconds. The memtable is small, because on a
/// busy machine its flush is throttled until the next one is half full.
const SHORT_RETENTION: [&str; 3] =
    ["--tombstone-retention=1s", "--max-memtable-age=1s", "--max-memtable-size=1MiB"];

/// After a long run, listing and counting may cost this many times what they did when the keyspace
/// was new.
const LONG_RUN_COST_FACTOR: u32 = 2;

/// The short runs share the CPU with other tests, which makes their measurements less precise.
const SHORT_RUN_COST_FACTOR: u32 = 5;

/// The default depends on the machine. With several GiB, the caches fill up too late in a run.
const LONG_RUN_MEMORY: &str = "--memory=512MiB";

#[test]
fn expired_keys_leave_nothing_behind_with_sled() {
    run_churn("sled", 30_000, &SHORT_RETENTION, SHORT_RUN_COST_FACTOR);
}

#[test]
fn expired_keys_leave_nothing_behind_with_lsm() {
    run_churn("lsm", 30_000, &SHORT_RETENTION, SHORT_RUN_COST_FACTOR);
}

#[test]
#[ignore = "takes ten minutes; run by `cargo xtask extended`"]
fn disk_and_memory_level_off_with_sled() {
    assert_levels_off(&run_churn(
        "sled",
        long_run_keys(),
        &[LONG_RUN_MEMORY],
        LONG_RUN_COST_FACTOR,
    ));
}

#[test]
#[ignore = "takes ten minutes; run by `cargo xtask extended`"]
fn disk_and_memory_level_off_with_lsm() {
    assert_levels_off(&run_churn("lsm", long_run_keys(), &[LONG_RUN_MEMORY], LONG_RUN_COST_FACTOR));
}

/// Returns the number of keys in a long run, which `COTERIE_CHURN_KEYS` overrides.
fn long_run_keys() -> u64 {
    let keys = std::env::var("COTERIE_CHURN_KEYS");
    keys.map_or(2_000_000, |keys| keys.parse().expect("COTERIE_CHURN_KEYS is a number"))
}

/// The resources that the node uses at one point of a run.
#[derive(Clone, Copy, Debug)]
struct Usage {
    disk_bytes: u64,
    memory_bytes: u64,
}

/// Asserts that the peaks in the last third of a run are close to those in its middle third. With
/// linear growth, they would be higher by half.
fn assert_levels_off(samples: &[Usage]) {
    let third = samples.len() / 3;
    let check = |what: &str, measure: fn(&Usage) -> u64| {
        let peak = |samples: &[Usage]| samples.iter().map(measure).max().expect("a sample");
        let middle = peak(&samples[third..2 * third]);
        let last = peak(&samples[2 * third..]);
        println!("{what}: {} MiB in the middle third, then {} MiB", middle / MIB, last / MIB);
        assert!(last <= middle + middle / 5 + 4 * MIB, "{what} keeps growing");
    };
    check("disk use", |usage| usage.disk_bytes);
    check("memory", |usage| usage.memory_bytes);
}

/// Creates `keys` expiring keys on a single node, and checks that listing and counting then cost at
/// most `cost_factor` times as much as before. Returns samples of the node's resource usage.
fn run_churn(engine: &str, keys: u64, arguments: &[&str], cost_factor: u32) -> Vec<Usage> {
    let engine_flag = format!("--engine={engine}");
    let arguments = [&["--replication-factor=1", engine_flag.as_str()], arguments].concat();
    let cluster = Cluster::start_with(1, &arguments);
    let node = &cluster.nodes[0];
    let runtime = Runtime::new().expect("a runtime");
    let _context = runtime.enter();
    let client = connect(node);
    runtime.block_on(client.admin().create_keyspace(KEYSPACE, Mode::Strong)).expect("created");
    let keyspace = client.keyspace(KEYSPACE);
    let list = || {
        let mut pages = keyspace.list().pages();
        while let Some(page) = runtime.block_on(pages.next()).expect("listed") {
            assert!(page.rows.is_empty(), "{page:?}");
        }
    };
    list();
    let count = || assert_redis_replies(node, &[(&["DBSIZE"], ":0")]);
    let measure = || [cpu_per_call(node, list), cpu_per_call(node, count)];
    let when_new = measure();

    let mut samples = Vec::new();
    let sessions = keys / KEYS_PER_SESSION;
    let sessions_per_sample = 2 * KEYS_PER_SECOND / KEYS_PER_SESSION;
    for first in (0..sessions).step_by(sessions_per_sample as usize) {
        let count = sessions_per_sample.min(sessions - first);
        runtime.block_on(run_sessions(node, first, count));
        let usage = Usage {
            disk_bytes: metric(node, "coterie_engine_disk_bytes"),
            memory_bytes: resident_bytes(node.pid()).expect("the node is running"),
        };
        if samples.len().is_multiple_of(10) {
            let removed = metric(node, "coterie_rows_reaped_total");
            let written = (first + count) * KEYS_PER_SESSION;
            println!("{engine}: {written} keys written, {removed} removed, {usage:?}");
        }
        samples.push(usage);
    }

    let tombstones = format!("coterie_keyspace_tombstones{{keyspace=\"{KEYSPACE}\"}}");
    wait_until("all tombstones are removed", REMOVAL_TIMEOUT, || {
        let removed = metric(node, "coterie_rows_reaped_total");
        let left = metric(node, &tombstones);
        let is_done = removed >= sessions * KEYS_PER_SESSION && left == 0;
        if is_done { Ok(()) } else { Err(format!("{removed} removed, {left} left")) }
    });
    // The engine may still have to compact its files.
    wait_until("listing and counting are cheap again", REMOVAL_TIMEOUT, || {
        let now = measure();
        println!("{engine}: listing and counting cost {now:?}, and {when_new:?} when new");
        let is_cheap =
            now.iter().zip(when_new).all(|(now, when_new)| *now <= cost_factor * when_new);
        if is_cheap { Ok(()) } else { Err(now) }
    });
    // The watermark must not abort a transaction that starts to watch a missing key only now.
    let watch = ["WATCH", "session:{0}:0"];
    assert_redis_replies(node, &[(&watch, "+OK"), (&["MULTI"], "+OK"), (&["EXEC"], "*0")]);
    samples
}

fn connect(node: &NodeProcess) -> Client {
    let builder = Client::builder().nodes([node.spec.client_address.to_string()]);
    builder.timeout(Duration::from_secs(60)).connect().expect("a valid address")
}

/// Runs `count` client sessions, numbered from `first`, at no more than [`KEYS_PER_SECOND`].
#[allow(clippy::disallowed_methods, reason = "the load is paced by real time")]
async fn run_sessions(node: &NodeProcess, first: u64, count: u64) {
    let started = Instant::now();
    let run_session = async |index: u64| {
        let offset = Duration::from_micros(index * KEYS_PER_SESSION * 1_000_000 / KEYS_PER_SECOND);
        tokio::time::sleep_until((started + offset).into()).await;
        let mut transaction = connect(node).keyspace(KEYSPACE).transact();
        for number in 0..KEYS_PER_SESSION {
            let key = format!("session:{{{}}}:{number}", first + index);
            transaction = transaction.put(&key, vec![b'v'; 100]).ttl(&key, TTL);
        }
        transaction.send().await.expect("written");
    };
    stream::iter(0..count).for_each_concurrent(MAX_CONCURRENT_SESSIONS, &run_session).await;
}

/// Sends Redis commands for the keyspace, and asserts that each gets the given one-line reply.
fn assert_redis_replies(node: &NodeProcess, commands: &[(&[&str], &str)]) {
    let mut stream = TcpStream::connect(node.spec.client_address).expect("a connection");
    let mut replies = BufReader::new(stream.try_clone().expect("a second handle")).lines();
    let select: (&[&str], &str) = (&["SELECT", KEYSPACE], "+OK");
    for (words, expected) in [select].iter().chain(commands) {
        let mut request = format!("*{}\r\n", words.len());
        words.iter().for_each(|word| request += &format!("${}\r\n{word}\r\n", word.len()));
        stream.write_all(request.as_bytes()).expect("sent");
        assert_eq!(replies.next().expect("a reply").expect("text"), *expected, "{words:?}");
    }
}

/// Returns the average CPU time that the node spends while `call` runs.
fn cpu_per_call(node: &NodeProcess, call: impl Fn()) -> Duration {
    let cpu_time = || CpuTime::of_process(node.pid()).expect("the node is running");
    let start = cpu_time();
    let mut calls = 0;
    while cpu_time().duration_since(start) < MEASURED_CPU {
        call();
        calls += 1;
    }
    cpu_time().duration_since(start) / calls.max(1)
}

/// Returns the value of a time series, given its name and labels.
pub(crate) fn metric(node: &NodeProcess, series: &str) -> u64 {
    let text = node.get("/metrics").expect_status(200).text();
    let value = text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' '));
    value.and_then(|value| value.parse().ok()).unwrap_or_else(|| panic!("no value of {series}"))
}
