//! Writes new keys as fast as a cluster accepts them, and records the outcomes of each second.
//!
//! By default the keys are random, so that no engine benefits from their order. The writers do not
//! back off after a rejection.

use std::mem;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

use crate::compare::cluster::BenchCluster;
use crate::compare::plan::{
    Engine, KEY_BYTES, KeyOrder, KeyspaceKind, NODES, PIPELINE_DEPTH, Product, VALUE_BYTES,
};
use crate::compare::resp::{Connection, encode_command};
use crate::compare::target::random_value;
use crate::transactions::percentile_ms;

pub(super) const CONNECTIONS: usize = 48;
/// The warm-up ends when its last replies have arrived, so every shard has a leader by then.
const WARMUP_SECONDS: usize = 1;
/// Longer than any timeout of a node, so that the node's own error is recorded.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for the last flushes and compactions, whose disk writes are counted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// The errors that guarantee that a command had no effect, from `docs/reference/redis.md`. Any other
/// error counts as an unknown outcome.
const NO_EFFECT_PREFIXES: [&[u8]; 4] =
    [b"-TRYAGAIN ", b"-LOADING ", b"-OOM ", b"-ERR this command had no effect"];

/// The result of the sustained load on one engine.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SustainedRun {
    pub(super) engine: Engine,
    pub(super) keyspace: KeyspaceKind,
    pub(super) key_order: KeyOrder,
    pub(super) timeline: Timeline,
    /// The bytes that all nodes wrote to their disks, including the WAL.
    disk_write_bytes: u64,
}

/// The outcomes of a load over time.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Timeline {
    pub(super) seconds: Vec<Second>,
    /// The longest time without a successful write.
    pub(super) longest_gap_seconds: f64,
    /// The error of one of the writes with an unknown outcome.
    unknown_example: Option<String>,
}

/// The writes that completed in one second.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Second {
    pub(super) successes: u64,
    /// Writes that failed and are known to have had no effect.
    pub(super) rejected: u64,
    /// Writes that failed and may have taken effect.
    pub(super) unknown: u64,
    /// The latency of the pipelines in which a write succeeded, if there were any.
    pub(super) p99_ms: Option<f64>,
}

impl SustainedRun {
    /// Starts a new cluster and runs the load on it.
    pub(super) async fn measure(
        binary: &Path,
        engine: Engine,
        keyspace: KeyspaceKind,
        key_order: KeyOrder,
        seconds: usize,
    ) -> Result<SustainedRun> {
        let flag = engine.flag();
        let mut cluster = BenchCluster::start(Product::Coterie, binary, &[flag.as_str()]).await?;
        let nodes = cluster.addresses();
        write_new_keys(&nodes, keyspace, key_order, WARMUP_SECONDS).await?;
        let before = cluster.usage()?;
        let timeline = write_new_keys(&nodes, keyspace, key_order, seconds).await?;
        cluster.check_running()?;
        let after = cluster.settle(SETTLE_TIMEOUT).await?;
        let disk_write_bytes = after.disk_write_bytes - before.disk_write_bytes;
        Ok(SustainedRun { engine, keyspace, key_order, timeline, disk_write_bytes })
    }

    /// Adds up one of the counts of all seconds.
    pub(super) fn total(&self, count: fn(&Second) -> u64) -> u64 {
        self.timeline.seconds.iter().map(count).sum()
    }

    /// Returns the mean number of successful writes per second.
    pub(super) fn per_second(&self) -> f64 {
        self.total(|second| second.successes) as f64 / self.timeline.seconds.len() as f64
    }

    /// Returns the successful writes of the slowest second, relative to the mean.
    pub(super) fn slowest_share(&self) -> f64 {
        let slowest = self.timeline.seconds.iter().map(|second| second.successes).min();
        slowest.unwrap_or(0) as f64 / self.per_second()
    }

    /// Returns the bytes that a node wrote to its disk for each byte of keys and values.
    pub(super) fn write_amplification(&self) -> f64 {
        let rows = self.total(|second| second.successes) * NODES as u64;
        self.disk_write_bytes as f64 / (rows as f64 * (KEY_BYTES + VALUE_BYTES) as f64)
    }

    /// Describes each way in which the run failed. Rejections are not among them, because they are
    /// a correct response to overload.
    pub(super) fn failures(&self) -> Vec<String> {
        let engine = self.engine.name();
        let mut failures = Vec::new();
        let stalled = self.total(|second| u64::from(second.successes == 0));
        if stalled > 0 {
            failures.push(format!("{engine}: no write succeeded in {stalled} of the seconds"));
        }
        let unknown = self.total(|second| second.unknown);
        if unknown > 0 {
            let example = self.timeline.unknown_example.as_deref().unwrap_or_default();
            failures.push(format!("{engine}: {unknown} writes had an unknown outcome: {example}"));
        }
        failures
    }
}

/// Runs the load for `seconds`, which must not be zero. Dropping the future stops the writers.
pub(super) async fn write_new_keys(
    nodes: &[SocketAddr],
    keyspace: KeyspaceKind,
    key_order: KeyOrder,
    seconds: usize,
) -> Result<Timeline> {
    let mut connections = Vec::new();
    for index in 0..CONNECTIONS {
        connections.push(Connection::open(nodes[index % nodes.len()], keyspace.selector()).await?);
    }
    let recorder = Arc::new(Mutex::new(Recorder::new(seconds)));
    let started = Instant::now();
    let duration = Duration::from_secs(seconds as u64);
    let mut writers = JoinSet::new();
    for connection in connections {
        writers.spawn(run_writer(connection, key_order, Arc::clone(&recorder), started, duration));
    }
    let finished = writers.join_all();
    tokio::pin!(finished);
    while tokio::time::timeout(PROGRESS_INTERVAL, &mut finished).await.is_err() {
        let elapsed = seconds.min(started.elapsed().as_secs() as usize);
        let Second { successes, rejected, unknown, .. } =
            lock(&recorder).timeline.seconds[elapsed - 1];
        eprintln!("second {elapsed}: {successes} written, {rejected} rejected, {unknown} unknown");
    }
    Ok(lock(&recorder).finish())
}

/// Sends one pipeline after the other, until `duration` is over or the connection fails.
async fn run_writer(
    mut connection: Connection,
    key_order: KeyOrder,
    recorder: Arc<Mutex<Recorder>>,
    started: Instant,
    duration: Duration,
) {
    let mut is_connected = true;
    while is_connected && started.elapsed() < duration {
        let sent = Instant::now();
        let mut replies = Replies::default();
        let sending = send_pipeline(&mut connection, key_order, &mut replies);
        let result = tokio::time::timeout(REPLY_TIMEOUT, sending).await;
        if let Err(error) = result.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            replies.unknown_example = Some(error.to_string());
            is_connected = false;
        }
        // The clock is read after the lock is taken, so that the recorded times never decrease.
        lock(&recorder).record(started.elapsed(), sent.elapsed(), replies);
    }
}

async fn send_pipeline(
    connection: &mut Connection,
    key_order: KeyOrder,
    replies: &mut Replies,
) -> Result<()> {
    let mut commands = Vec::new();
    for _ in 0..PIPELINE_DEPTH {
        let key = new_key(key_order);
        encode_command(&mut commands, &[b"SET", key.as_bytes(), &random_value()]);
    }
    connection.send(&commands).await?;
    for _ in 0..PIPELINE_DEPTH {
        replies.add(connection.read_line().await?);
    }
    Ok(())
}

/// Returns a key of [`KEY_BYTES`] bytes that this process has not written before.
fn new_key(order: KeyOrder) -> String {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    let number = match order {
        KeyOrder::Random => rand::random::<u64>(),
        KeyOrder::Ascending => NEXT_NUMBER.fetch_add(1, Ordering::Relaxed),
    };
    format!("{number:016x}")
}

/// The replies to one pipeline. The writes that are not counted here have an unknown outcome.
#[derive(Default)]
struct Replies {
    successes: u64,
    rejected: u64,
    unknown_example: Option<String>,
}

impl Replies {
    fn add(&mut self, reply: &[u8]) {
        if reply == b"+OK" {
            self.successes += 1;
        } else if NO_EFFECT_PREFIXES.iter().any(|prefix| reply.starts_with(prefix)) {
            self.rejected += 1;
        } else {
            self.unknown_example = Some(String::from_utf8_lossy(reply).into_owned());
        }
    }
}

/// Builds a [`Timeline`]. All times are measured from the start of the load.
struct Recorder {
    timeline: Timeline,
    /// The latencies of the pipelines in each second.
    latencies: Vec<Vec<Duration>>,
    last_success: Duration,
}

impl Recorder {
    fn new(seconds: usize) -> Recorder {
        Recorder {
            timeline: Timeline { seconds: vec![Second::default(); seconds], ..Timeline::default() },
            latencies: vec![Vec::new(); seconds],
            last_success: Duration::ZERO,
        }
    }

    fn record(&mut self, now: Duration, latency: Duration, replies: Replies) {
        // Pipelines that are in flight at the end complete late. Their failures count in the last
        // second. Their successes do not, because they could hide a stall in it.
        let index = now.as_secs() as usize;
        let last = self.timeline.seconds.len() - 1;
        let second = &mut self.timeline.seconds[index.min(last)];
        second.rejected += replies.rejected;
        second.unknown += PIPELINE_DEPTH - replies.successes - replies.rejected;
        if replies.successes > 0 && index <= last {
            second.successes += replies.successes;
            self.latencies[index].push(latency);
            self.end_gap(now);
        }
        if self.timeline.unknown_example.is_none() {
            self.timeline.unknown_example = replies.unknown_example;
        }
    }

    fn end_gap(&mut self, now: Duration) {
        let gap = now.saturating_sub(self.last_success).as_secs_f64();
        self.timeline.longest_gap_seconds = self.timeline.longest_gap_seconds.max(gap);
        self.last_success = now;
    }

    fn finish(&mut self) -> Timeline {
        self.end_gap(Duration::from_secs(self.timeline.seconds.len() as u64));
        for (second, latencies) in self.timeline.seconds.iter_mut().zip(&mut self.latencies) {
            latencies.sort_unstable();
            second.p99_ms = (!latencies.is_empty()).then(|| percentile_ms(latencies, 99));
        }
        mem::take(&mut self.timeline)
    }
}

fn lock(recorder: &Mutex<Recorder>) -> MutexGuard<'_, Recorder> {
    // `join_all` reports the panic of a writer.
    recorder.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LATENCY: Duration = Duration::from_millis(250);

    fn replies(lines: &[&str]) -> Replies {
        let mut replies = Replies::default();
        for line in lines {
            replies.add(line.as_bytes());
        }
        replies
    }

    #[test]
    fn write_has_an_unknown_outcome_unless_its_reply_rules_that_out() {
        let unknown =
            "-ERR timed out; the outcome is unknown and the command may still take effect";
        let no_effect =
            "-ERR this command had no effect, but others in its pipeline may have: busy";
        let mut recorder = Recorder::new(1);
        // The other twelve commands of the pipeline get no reply.
        let received = replies(&["+OK", "-TRYAGAIN overloaded", no_effect, unknown]);
        recorder.record(LATENCY, LATENCY, received);
        let timeline = recorder.finish();
        let expected = Second { successes: 1, rejected: 2, unknown: 13, p99_ms: Some(250.0) };
        assert_eq!(timeline.seconds, [expected]);
        assert_eq!(timeline.unknown_example.as_deref(), Some(unknown));
    }

    #[test]
    fn stall_at_the_end_is_not_hidden_by_late_replies() {
        let mut recorder = Recorder::new(3);
        recorder.record(Duration::from_millis(500), LATENCY, replies(&["+OK"; 16]));
        recorder.record(Duration::from_millis(1500), LATENCY, replies(&["-TRYAGAIN busy"; 16]));
        recorder.record(Duration::from_millis(3100), LATENCY, replies(&["+OK"; 15]));
        let timeline = recorder.finish();
        assert_eq!(timeline.seconds[1], Second { rejected: 16, ..Second::default() });
        assert_eq!(timeline.seconds[2], Second { unknown: 1, ..Second::default() });
        assert_eq!(timeline.longest_gap_seconds, 2.5);
    }
}
