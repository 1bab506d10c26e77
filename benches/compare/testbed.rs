//! The clusters of one part, and the measurement of one case on one of them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use coterie::cli::bench::report::{BenchReport, OpReport};
use coterie::cli::bench::{self, BenchMonitor, BenchPlan, StopCondition};

use crate::compare::cluster::BenchCluster;
use crate::compare::plan::{Case, KEYS, KeyOrder, KeyspaceKind, NODES, Part, Product, System};
use crate::compare::results::{Latency, Measurement};
use crate::compare::sustained::write_new_keys;
use crate::compare::target::Target;

const PRELOAD_CALLERS: usize = 256;
const PRELOAD_TIMEOUT: Duration = Duration::from_secs(60);
/// Number of random reads after which almost every key is in the cache of every node.
const CACHE_FILL_READS: u64 = 10 * KEYS;
/// How long to write new keys at most, to fill a memtable.
const MAX_FILL_SECONDS: usize = 60;
/// How long to wait for background work after a preload or a flush.
const LOAD_SETTLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a flush that follows another. A node checks its memtable every second.
const NEXT_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for a series of consecutive flushes to end.
const FLUSH_SERIES_TIMEOUT: Duration = Duration::from_secs(300);

const ANY_NODE: RangeInclusive<usize> = 1..=NODES;
const FEW_NODES: RangeInclusive<usize> = 0..=NODES / 2;
const MOST_NODES: RangeInclusive<usize> = NODES / 2 + 1..=NODES;

/// How long a case runs before each measurement.
const WARMUP: Duration = Duration::from_millis(200);
/// The highest offered load of a warm-up, so that a measurement does not start in overload.
const MAX_WARMUP_RATE: u32 = 3000;
/// How long to wait for the requests that are in flight when a measurement ends.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(6);
/// How long to wait for background work after a measurement.
const SETTLE_TIMEOUT: Duration = Duration::from_millis(500);
/// A closed-loop measurement fails if more than this share of its requests fail.
const MAX_ERROR_SHARE: f64 = 0.01;

/// Running clusters that are loaded with the keys.
pub(super) struct Testbed {
    clusters: BTreeMap<Product, BenchCluster>,
}

impl Testbed {
    /// Starts and loads `systems`. `binaries` must include their products.
    pub(super) async fn start(
        systems: &BTreeSet<System>,
        binaries: &BTreeMap<Product, PathBuf>,
    ) -> Result<Testbed> {
        let mut clusters: BTreeMap<Product, BenchCluster> = BTreeMap::new();
        for &system in systems {
            let product = system.product;
            if let Entry::Vacant(entry) = clusters.entry(product) {
                let cluster = BenchCluster::start(product, &binaries[&product], &[]).await;
                entry.insert(cluster.with_context(|| format!("cannot start {}", product.name()))?);
            }
            // The minimal replicas store no keys.
            if product != Product::Minimal {
                let loaded = preload(&clusters[&product], system).await;
                loaded.with_context(|| format!("cannot load {}", system.name()))?;
            }
        }
        Ok(Testbed { clusters })
    }

    /// Runs a case on a system for `duration`. Equal seeds select equal sequences of operations.
    pub(super) async fn measure(
        &mut self,
        case: &Case,
        system: System,
        duration: Duration,
        seed: u64,
    ) -> Result<Measurement> {
        let cluster = self.clusters.get_mut(&system.product).context("there is no cluster")?;
        cluster.check_running()?;
        let target = Target::new(system, cluster.entry_points(system).await?, case.pipeline_depth)?;
        let warmup = BenchPlan {
            read_ratio: case.read_ratio,
            keys: KEYS / case.pipeline_depth,
            skew: case.skew(),
            rate: case.rate.map(|rate| rate.min(MAX_WARMUP_RATE).into()),
            concurrency: case.callers,
            stop: StopCondition::After(WARMUP),
            warmup: Duration::ZERO,
            preload: false,
            // The warm-up must not load exactly the keys that the measurement will read.
            seed: seed | 1 << 31,
        };
        let rate = case.rate.map(f64::from);
        let plan = BenchPlan { rate, stop: StopCondition::After(duration), seed, ..warmup.clone() };

        run_plan(&warmup, &target, &Arc::default(), WARMUP + DRAIN_TIMEOUT).await?;
        if system.is_flushing {
            start_flush(cluster).await?;
        }
        let before = cluster.usage()?;
        let monitor: Arc<BenchMonitor> = Arc::default();
        let running = run_plan(&plan, &target, &monitor, duration + DRAIN_TIMEOUT);
        tokio::pin!(running);
        // A measurement with a flush ends with that flush, and one without ends if a flush starts.
        // Both poll the nodes, so the cost of polling does not affect their ratio.
        let ending = if system.is_flushing { FEW_NODES } else { ANY_NODE };
        let flush_changed = cluster.wait_for_flushing_nodes(ending);
        let report = tokio::select! {
            report = &mut running => report,
            Ok(()) = flush_changed, if case.part == Part::Flush => {
                monitor.stop();
                running.await
            }
        };
        cluster.check_running()?;
        // Work that the servers have deferred is part of the cost, and would otherwise slow down
        // the next system. With W = 1, two replicas can be far behind.
        let timeout = if system.quorum == 1 { LOAD_SETTLE_TIMEOUT } else { SETTLE_TIMEOUT };
        let after = cluster.settle(timeout).await?;
        if system.is_flushing {
            finish_flush(cluster).await?;
        }
        let report = report?;
        check_report(case, &report)?;

        let operations = (report.operations * case.pipeline_depth) as f64;
        Ok(Measurement {
            // In a closed loop, count the operations that were in flight at the deadline. Omitting
            // them would penalize the system with the higher latency.
            per_second: match case.rate {
                Some(_) => report.per_second,
                None => operations / report.seconds_until_drained,
            },
            cpu_us: after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e6 / operations,
            read: report.get.as_ref().map(to_latency),
            write: report.put.as_ref().map(to_latency),
            errors: report.failed_count(),
        })
    }
}

/// Writes every key.
pub(super) async fn preload(cluster: &BenchCluster, system: System) -> Result<()> {
    let target = Target::new(system, cluster.entry_points(system).await?, 1)?;
    let plan = BenchPlan {
        read_ratio: 0.0,
        keys: KEYS,
        skew: None,
        rate: None,
        concurrency: PRELOAD_CALLERS,
        stop: StopCondition::Operations(0),
        warmup: Duration::ZERO,
        preload: true,
        seed: 0,
    };
    run_plan(&plan, &target, &Arc::default(), PRELOAD_TIMEOUT).await?;
    if system.is_flushing {
        // Move the keys from the memtable to the engine, where the measurements must read them.
        start_flush(cluster).await?;
        finish_flush(cluster).await?;
        // The warm-up of a measurement is too short to bring every key into every node's cache.
        let stop = StopCondition::Operations(CACHE_FILL_READS);
        let reads = BenchPlan { read_ratio: 1.0, stop, preload: false, ..plan.clone() };
        run_plan(&reads, &target, &Arc::default(), PRELOAD_TIMEOUT).await?;
    }
    cluster.settle(LOAD_SETTLE_TIMEOUT).await.map(drop)
}

/// Writes new keys until the nodes start to flush their memtables.
async fn start_flush(cluster: &BenchCluster) -> Result<()> {
    let nodes = cluster.addresses();
    let writing = write_new_keys(&nodes, KeyspaceKind::Quorum, KeyOrder::Random, MAX_FILL_SECONDS);
    tokio::select! {
        started = cluster.wait_for_flushing_nodes(MOST_NODES) => started,
        written = writing => {
            Err(written.err().unwrap_or_else(|| anyhow!("the writes did not start a flush")))
        }
    }
}

/// Waits until no node is flushing or about to start.
///
/// A throttled flush can take longer than the maximum age of a memtable. The rows that were written
/// after it started are then flushed immediately after it.
async fn finish_flush(cluster: &BenchCluster) -> Result<()> {
    let started = Instant::now();
    while started.elapsed() < FLUSH_SERIES_TIMEOUT {
        cluster.wait_for_flushing_nodes(0..=0).await?;
        cluster.settle(LOAD_SETTLE_TIMEOUT).await?;
        let next_flush = cluster.wait_for_flushing_nodes(ANY_NODE);
        match tokio::time::timeout(NEXT_FLUSH_TIMEOUT, next_flush).await {
            Ok(result) => result?,
            Err(_) => return Ok(()),
        }
    }
    Err(anyhow!("the nodes are still starting new flushes after {FLUSH_SERIES_TIMEOUT:?}"))
}

async fn run_plan(
    plan: &BenchPlan,
    target: &Target,
    monitor: &Arc<BenchMonitor>,
    timeout: Duration,
) -> Result<BenchReport> {
    let report = tokio::time::timeout(timeout, bench::run(plan, target, monitor)).await;
    report.map_err(|_| anyhow!("timed out after {timeout:.1?}"))
}

/// Fails if the figures of a report are meaningless. Errors are acceptable in an open loop, where
/// rejecting requests is one way to handle overload.
fn check_report(case: &Case, report: &BenchReport) -> Result<()> {
    let BenchReport { operations, missing, .. } = *report;
    ensure!(missing == 0, "{missing} reads did not find their key");
    let failed = report.failed_count();
    let has_few_errors = failed as f64 <= MAX_ERROR_SHARE * (operations + failed) as f64;
    let example = report.errors.values().next().map_or("none", |errors| &errors.example);
    ensure!(
        operations > 0 && (has_few_errors || case.rate.is_some()),
        "{operations} requests succeeded and {failed} failed; example: {example}"
    );
    Ok(())
}

fn to_latency(report: &OpReport) -> Latency {
    Latency {
        p50_ms: report.latency.p50_us as f64 / 1e3,
        p99_ms: report.latency.p99_us as f64 / 1e3,
    }
}
