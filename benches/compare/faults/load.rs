//! An open-loop load that records every request.
//!
//! The generator of `coterie bench` reports only totals, and limits the requests in flight. Here
//! each request is a task of its own, so a stall delays no other request and drops none.

use std::fs;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coterie::cli::bench::OpKind;
use coterie_client::{Client, Keyspace};
use tokio::task::JoinSet;

use crate::compare::cluster::find_shards;
use crate::compare::faults::etcd_failover::FailoverClient;
use crate::compare::plan::{ETCD, KEYS, STRONG, System};
use crate::compare::target::{format_key, random_value};

/// The timeout of a request with all its attempts. This is the default of Coterie's client.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A timer can fire this much too late, so it is set this much before a request is due.
const TIMER_TICK: Duration = Duration::from_millis(1);

const TARGET_BUSY_SHARE: f64 = 0.5;
const CALIBRATION_STEPS: usize = 6;
const CALIBRATION_STEP_DURATION: Duration = Duration::from_millis(800);
const INITIAL_RATE: u32 = 1000;
/// The lowest calibrated rate. Other processes may keep more than half of the CPU busy.
const MIN_RATE: f64 = 200.0;
/// The highest calibrated rate, which one task can still generate on time.
const MAX_RATE: f64 = 50_000.0;

/// One request. Its times are measured from the start of the load.
pub(super) struct Sample {
    pub(super) kind: OpKind,
    /// The key's shard in a strong keyspace, and otherwise 0.
    pub(super) shard: u32,
    /// When the request was due, or when it was sent if that was earlier.
    pub(super) start: Duration,
    pub(super) end: Duration,
    pub(super) error: Option<String>,
}

/// A client of all three servers. Its clones share their connections.
#[derive(Clone)]
pub(super) enum LoadClient {
    Coterie {
        keyspace: Keyspace,
        /// The shard of each key in a strong keyspace. Empty in a quorum keyspace.
        shards: Arc<[u32]>,
    },
    Etcd(FailoverClient),
}

impl LoadClient {
    pub(super) async fn new(system: System, servers: &[SocketAddr]) -> Result<LoadClient> {
        if system == ETCD {
            return Ok(LoadClient::Etcd(FailoverClient::new(servers)?));
        }
        let nodes = servers.iter().map(SocketAddr::to_string);
        let client = Client::builder().nodes(nodes).timeout(REQUEST_TIMEOUT).connect()?;
        let keyspace = client.keyspace(system.keyspace.name());
        let mut shards = Vec::new();
        if system == STRONG {
            shards =
                find_shards(servers[0], system.keyspace.name(), (0..KEYS).map(format_key)).await?;
        }
        Ok(LoadClient::Coterie { keyspace, shards: shards.into() })
    }

    fn shard_of(&self, key: u64) -> u32 {
        let LoadClient::Coterie { shards, .. } = self else { return 0 };
        shards.get(key as usize).copied().unwrap_or(0)
    }

    /// Reads or writes the key with this number.
    async fn execute(&self, kind: OpKind, key: u64) -> Result<()> {
        let key = format_key(key);
        let is_found = match self {
            LoadClient::Coterie { keyspace, .. } => match kind {
                OpKind::Get => keyspace.get(key).await?.is_some(),
                OpKind::Put => keyspace.put(key, random_value()).await.map(|_| true)?,
            },
            LoadClient::Etcd(client) => {
                tokio::time::timeout(REQUEST_TIMEOUT, client.execute(kind, key)).await?
            }
        };
        ensure!(is_found, "a read did not find its key");
        Ok(())
    }
}

/// Sends `rate` requests per second from `origin` on, alternately reads and writes, and waits for
/// their results.
pub(super) async fn run_load(
    client: &LoadClient,
    rate: u32,
    origin: Instant,
    duration: Duration,
) -> Result<Vec<Sample>> {
    // The calling thread also starts processes, which must not delay requests.
    tokio::spawn(send_requests(client.clone(), rate, origin, duration)).await?
}

async fn send_requests(
    client: LoadClient,
    rate: u32,
    origin: Instant,
    duration: Duration,
) -> Result<Vec<Sample>> {
    let count = (duration.as_secs_f64() * f64::from(rate)).ceil() as u64;
    let mut samples = Vec::with_capacity(count as usize);
    let mut in_flight = JoinSet::new();
    for number in 0..count {
        let due = Duration::from_secs(number) / rate;
        tokio::time::sleep_until((origin + due.saturating_sub(TIMER_TICK)).into()).await;
        let start = due.min(origin.elapsed());
        let kind = if number.is_multiple_of(2) { OpKind::Get } else { OpKind::Put };
        let key = rand::random_range(0..KEYS);
        let shard = client.shard_of(key);
        let client = client.clone();
        in_flight.spawn(async move {
            let error = client.execute(kind, key).await.err().map(|error| error.to_string());
            Sample { kind, shard, start, end: origin.elapsed(), error }
        });
        while let Some(sample) = in_flight.try_join_next() {
            samples.push(sample?);
        }
    }
    samples.extend(in_flight.join_all().await);
    Ok(samples)
}

/// Finds the rate at which the servers and this process together keep half of the CPU busy.
pub(super) async fn calibrate_rate(client: &LoadClient) -> Result<u32> {
    let mut rate = INITIAL_RATE;
    for _ in 0..CALIBRATION_STEPS {
        let before = CpuTicks::read()?;
        run_load(client, rate, Instant::now(), CALIBRATION_STEP_DURATION).await?;
        let busy_share = 1.0 - CpuTicks::read()?.idle_share_since(before);
        // Batching makes the CPU time grow more slowly than the rate, so a proportional correction
        // would be too small.
        let factor = (TARGET_BUSY_SHARE / busy_share).powf(1.5).clamp(0.33, 3.0);
        rate = (f64::from(rate) * factor).clamp(MIN_RATE, MAX_RATE) as u32;
    }
    Ok(rate)
}

/// The CPU time of the whole machine since it started.
#[derive(Clone, Copy)]
pub(super) struct CpuTicks {
    idle: u64,
    total: u64,
}

impl CpuTicks {
    pub(super) fn read() -> Result<CpuTicks> {
        let stat = fs::read_to_string("/proc/stat")?;
        // The fields are user, nice, system, idle, iowait, irq, softirq and steal.
        let fields = stat.split_whitespace().skip(1).take(8).map(str::parse::<u64>);
        let ticks = fields.collect::<Result<Vec<u64>, _>>()?;
        let idle = ticks.get(3..5).context("/proc/stat has no idle time")?;
        Ok(CpuTicks { idle: idle.iter().sum(), total: ticks.iter().sum() })
    }

    pub(super) fn idle_share_since(self, earlier: CpuTicks) -> f64 {
        let total = self.total.saturating_sub(earlier.total).max(1);
        self.idle.saturating_sub(earlier.idle).min(total) as f64 / total as f64
    }
}
