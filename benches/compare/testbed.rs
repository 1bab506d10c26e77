//! The clusters that hold one data set, and the measurement of one case on one of them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use coterie::cli::bench::report::{BenchReport, OpReport};
use coterie::cli::bench::{self, BenchPlan, StopCondition};

use crate::compare::cgroup::MemoryCgroup;
use crate::compare::cluster::{self, Cluster, LARGE_COTERIE_FLAGS, LARGE_ETCD_FLAGS};
use crate::compare::plan::{Case, DataSet, PIPELINE_DEPTH, Product, System, format_number};
use crate::compare::results::{Latency, Measurement};
use crate::compare::target::Target;

/// The memory of each server for the large data set, including its page cache.
const MEMORY_LIMIT_MIB: u64 = 320;

const PRELOAD_CALLERS: usize = 256;
/// How long to wait for compactions after a preload.
const PRELOAD_SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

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

/// The keys and values of a data set.
#[derive(Clone, Copy)]
pub(super) struct Data {
    pub(super) set: DataSet,
    keys: u64,
    value_bytes: usize,
}

impl Data {
    pub(super) const SMALL: Data = Data { set: DataSet::Small, keys: 10_000, value_bytes: 100 };

    /// Returns the large data set. Its values are large, so that it can be loaded quickly.
    pub(super) fn large(mebibytes: u32) -> Data {
        Data { set: DataSet::Large, keys: u64::from(mebibytes) * 256, value_bytes: 4096 }
    }

    fn mebibytes(self) -> f64 {
        self.keys as f64 * self.value_bytes as f64 / f64::from(1 << 20)
    }
}

/// Running clusters that are loaded with a data set.
pub(super) struct Testbed {
    data: Data,
    /// The memory limit of each server in bytes, or why there is none.
    memory_limit: Result<u64>,
    /// The clients of each system, or why it could not be started or loaded.
    targets: BTreeMap<System, Result<Target>>,
    clusters: BTreeMap<Product, Result<Cluster>>,
}

impl Testbed {
    /// Starts and loads `systems`. A failure is returned by each measurement of that system.
    pub(super) async fn start(
        data: Data,
        systems: &BTreeSet<System>,
        binaries: &BTreeMap<Product, PathBuf>,
        deadline: Instant,
    ) -> Testbed {
        let memory_limit = match data.set {
            DataSet::Small => Err(anyhow!("the data fits in memory")),
            DataSet::Large => {
                MemoryCgroup::create(MEMORY_LIMIT_MIB << 20).map(|_| MEMORY_LIMIT_MIB << 20)
            }
        };
        let limit = memory_limit.as_ref().ok().copied();
        let mut clusters = BTreeMap::new();
        for (&product, binary) in binaries {
            if systems.iter().any(|system| system.product() == product) {
                eprintln!("starting {}", product.name());
                clusters.insert(product, Cluster::start(product, binary, data.set, limit).await);
            }
        }
        let mut testbed = Testbed { data, memory_limit, targets: BTreeMap::new(), clusters };
        for &system in systems {
            let started = Instant::now();
            // A system that is stuck must leave time for the others.
            let timeout = deadline.saturating_duration_since(started) / 2;
            let target = testbed.preload(system, timeout).await;
            match &target {
                Ok(_) => eprintln!("loaded {} in {:.1?}", system.name(), started.elapsed()),
                Err(error) => eprintln!("cannot load {}: {error:#}", system.name()),
            }
            testbed.targets.insert(system, target);
        }
        testbed
    }

    /// Describes the data and the memory limits that are really in effect.
    pub(super) fn describe(&self) -> String {
        let Data { keys, value_bytes, .. } = self.data;
        let data = format!("{} keys with {value_bytes}-byte values", format_number(keys as f64));
        if self.data.set == DataSet::Small {
            let threads = cluster::coterie_worker_threads();
            return format!(
                "{data}. Coterie runs with `--worker-threads={threads}` and otherwise with its \
                 defaults, including the storage engine. etcd runs with its defaults."
            );
        }
        let mebibytes = self.data.mebibytes();
        let limit = match &self.memory_limit {
            Ok(_) => format!(
                "A cgroup limits each server to {MEMORY_LIMIT_MIB} MiB, including its page cache, \
                 so the data is {:.1} times the memory. Caches below the kernel, such as that of a \
                 hypervisor, are not limited.",
                mebibytes / MEMORY_LIMIT_MIB as f64
            ),
            Err(error) => format!(
                "**The page cache and the memory of etcd were not limited** ({error:#}), so reads \
                 may not have reached the disk. Only `--memory` was in effect."
            ),
        };
        format!(
            "{data}, or {mebibytes:.0} MiB per system, of which every server stores a full copy. \
             {limit} Coterie adds `{}`, and etcd adds `{}`. Valkey keeps all data in memory, so it \
             cannot hold such a data set and is not measured.",
            LARGE_COTERIE_FLAGS.join(" "),
            LARGE_ETCD_FLAGS.join(" "),
        )
    }

    /// Returns the cluster of a system, if all of its servers are running.
    fn cluster(&mut self, system: System) -> Result<&Cluster> {
        let cluster = self.clusters.get_mut(&system.product()).context("there is no binary")?;
        let cluster = cluster.as_mut().map_err(|error| anyhow!("cannot start: {error:#}"))?;
        cluster.check_running()?;
        Ok(cluster)
    }

    /// Connects to a system and writes every key.
    async fn preload(&mut self, system: System, timeout: Duration) -> Result<Target> {
        let data = self.data;
        let cluster = self.cluster(system)?;
        let target = Target::shared(system, &cluster.addresses(), data.value_bytes).await?;
        let plan = BenchPlan {
            read_ratio: 0.0,
            keys: data.keys,
            skew: None,
            rate: None,
            concurrency: PRELOAD_CALLERS,
            stop: StopCondition::Operations(0),
            warmup: Duration::ZERO,
            preload: true,
            seed: 0,
        };
        let loaded = run_plan(&plan, &target, timeout).await;
        self.cluster(system)?.settle(PRELOAD_SETTLE_TIMEOUT).await?;
        loaded.context("cannot write the keys")?;
        Ok(target)
    }

    /// Runs a case on a system for `duration`. Equal seeds select equal sequences of operations.
    pub(super) async fn measure(
        &mut self,
        case: &Case,
        system: System,
        duration: Duration,
        seed: u64,
    ) -> Result<Measurement> {
        let target = self.targets.get(&system).context("the system was not loaded")?;
        let mut target = target.as_ref().map_err(|error| anyhow!("{error:#}"))?.clone();
        let keys_per_request = if case.is_pipelined { PIPELINE_DEPTH } else { 1 };
        let warmup = BenchPlan {
            read_ratio: case.read_ratio,
            keys: self.data.keys / keys_per_request,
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
        let cluster = self.cluster(system)?;
        if case.is_pipelined {
            target = target.to_pipelined(system, &cluster.addresses());
        }

        run_plan(&warmup, &target, WARMUP + DRAIN_TIMEOUT).await?;
        let before = cluster.usage()?;
        let report = run_plan(&plan, &target, duration + DRAIN_TIMEOUT).await;
        // Work that the servers have deferred is part of the cost, and would otherwise slow down
        // the next system.
        let after = self.cluster(system)?.settle(SETTLE_TIMEOUT).await?;
        let report = report?;
        check_report(case, &report)?;

        let operations = (report.operations * keys_per_request) as f64;
        Ok(Measurement {
            // In a closed loop, count the operations that were in flight at the deadline. Omitting
            // them would penalize the system with the higher latency.
            per_second: match case.rate {
                Some(_) => report.per_second,
                None => operations / report.seconds_until_drained,
            },
            cpu_us: after.cpu.saturating_sub(before.cpu).as_secs_f64() * 1e6 / operations,
            disk_read_bytes: (after.disk_read_bytes - before.disk_read_bytes) as f64 / operations,
            read: report.get.as_ref().map(to_latency),
            write: report.put.as_ref().map(to_latency),
            errors: report.failed_count(),
        })
    }
}

async fn run_plan(plan: &BenchPlan, target: &Target, timeout: Duration) -> Result<BenchReport> {
    let report = tokio::time::timeout(timeout, bench::run(plan, target, &Arc::default())).await;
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
