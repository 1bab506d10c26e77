//! Measures how a single node scales with the amount of data, on each storage engine.
//!
//! ```text
//! cargo xtask size --engines sled,lsm --value-bytes 1024 --megabytes 10,1000
//! ```
//!
//! For each combination of engine, value size and data size, the benchmark starts a new node and
//! runs these phases: write all rows, overwrite, `kill -9` and restart, get, scan, and delete half
//! of the rows. It prints two Markdown tables: one for speed, and one for disk and memory usage.
//! The load comes from 64 callers of `coterie_client::Client` on the same machine. Data directories
//! are created in `TMPDIR`.
//!
//! Two flags select other benchmarks instead. `--pairs 9` starts one node with the largest data
//! size and one with the smallest, and measures them alternately, nine times each.
//! `--maintenance-rows 250000,1000000,4000000` times the operations that read all rows, such as a
//! repair, once for each row count.

mod load;
mod maintenance;
mod node;
mod pairs;

use std::collections::BTreeSet;
use std::fmt;
use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Result, bail};
use coterie::cli::bench::{self, BenchPlan, StopCondition};

use crate::size::load::{OperationKind, Workload};
use crate::size::node::Node;

const CALLERS: usize = 64;

/// The exponent of the Zipfian key distribution. 0.99 is the default of the YCSB benchmark.
const ZIPFIAN_SKEW: f64 = 0.99;

/// Disk usage is not reported for data sets smaller than this, because most of their rows are still
/// in the memtable and the WAL.
const MIN_BYTES_FOR_DISK_REPORT: u64 = 100_000_000;

/// Disk usage counts as settled only once it has fallen to this multiple of the data size.
const TARGET_SPACE_AMPLIFICATION: f64 = 1.5;

/// A node that writes fewer bytes than this in one second is assumed to have finished compacting.
const MAX_IDLE_WRITE_BYTES_PER_SECOND: u64 = 1 << 20;

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path of the coterie binary to measure.
    #[arg(long)]
    binary: PathBuf,
    /// Engines to measure.
    #[arg(long, value_delimiter = ',', default_value = "sled,lsm")]
    engines: Vec<String>,
    /// Value sizes, in bytes.
    #[arg(long, value_delimiter = ',', default_value = "100,1024,16384")]
    value_bytes: Vec<u64>,
    /// Memory limit of the node.
    #[arg(long, default_value = "256MiB")]
    memory: String,
    /// Data sizes to measure, in megabytes. The defaults are 0.1, 2 and 20 times the default memory
    /// limit.
    #[arg(long, value_delimiter = ',', default_value = "27,540,5400")]
    megabytes: Vec<u64>,
    /// Maximum number of rows to load into a node. If the values are small, this limit can make the
    /// data set smaller than --megabytes requests.
    #[arg(long, default_value_t = 2_000_000)]
    max_rows: u64,
    /// Compare two nodes, one with the largest data size and one with the smallest. Alternate
    /// between them this many times per operation.
    #[arg(long)]
    pairs: Option<NonZeroUsize>,
    /// Run the maintenance benchmark once for each of these row counts. It times a restart, a full
    /// key listing, a partition transfer, a scrub and a repair.
    #[arg(long, value_delimiter = ',')]
    maintenance_rows: Vec<u64>,
    /// Duration of each overwrite, get and scan phase, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Maximum time to wait for disk usage to settle, in seconds.
    #[arg(long, default_value_t = 120)]
    settle_seconds: u64,
    /// Also measure overwrites and gets as unary gRPC calls.
    #[arg(long)]
    unary: bool,
}

impl Args {
    /// Returns the row counts to measure for a value size.
    fn row_counts(&self, value_bytes: u64) -> BTreeSet<u64> {
        let requested = self.megabytes.iter().map(|megabytes| megabytes * 1_000_000 / value_bytes);
        requested.map(|rows| rows.min(self.max_rows).max(2)).collect()
    }
}

pub(crate) async fn run(args: Args) -> Result<()> {
    if !args.maintenance_rows.is_empty() {
        return maintenance::run_maintenance_benchmark(&args).await;
    }
    if let Some(pairs) = args.pairs {
        return pairs::run_paired_benchmark(&args, pairs.get()).await;
    }
    let mut results = Vec::new();
    let mut costs = Vec::new();
    for &value_bytes in &args.value_bytes {
        for engine in &args.engines {
            for rows in args.row_counts(value_bytes) {
                let case = BenchCase::start(&args, engine, rows, value_bytes).await?;
                let name = case.label_cells();
                let (performance, cost) = case.run().await?;
                eprintln!("{name} {} | {} |", performance.join(" | "), cost.join(" | "));
                results.push(format!("{name} {} |", performance.join(" | ")));
                costs.push(format!("{name} {} |", cost.join(" | ")));
            }
        }
    }
    println!("Throughput in thousand ops/s / p99 in ms / node CPU time per operation in µs:\n");
    let mut columns = vec!["put", "overwrite", "get", "get, Zipfian", "scan, rows", "delete"];
    if args.unary {
        columns.extend(["unary overwrite", "unary get", "unary get, Zipfian"]);
    }
    print_table(&columns, &results);
    println!("Disk bytes per byte of data, peak memory, and restart time after `kill -9`:\n");
    let columns =
        ["written", "on disk", "on disk after deletes", "read during gets", "memory", "restart"];
    print_table(&columns, &costs);
    Ok(())
}

fn print_table(columns: &[&str], rows: &[String]) {
    println!("| value | engine | data | {} |", columns.join(" | "));
    println!("{}|\n{}\n", "|---".repeat(columns.len() + 3), rows.join("\n"));
}

/// One benchmark case: a node and the size of its data.
struct BenchCase<'a> {
    args: &'a Args,
    node: Node,
    engine: &'a str,
    rows: u64,
    value_bytes: u64,
    /// Whether operations are currently sent as unary gRPC calls.
    is_unary: bool,
}

impl<'a> BenchCase<'a> {
    /// Starts an empty node.
    async fn start(args: &'a Args, engine: &'a str, rows: u64, value_bytes: u64) -> Result<Self> {
        let settings = ["--replication-factor=1", "--engine", engine, "--memory", &args.memory];
        let node = Node::start(&args.binary, &settings).await?;
        Ok(BenchCase { args, node, engine, rows, value_bytes, is_unary: false })
    }

    /// Returns the Markdown table cells that identify this case: its value size, engine and data
    /// size.
    fn label_cells(&self) -> String {
        let megabytes = (self.rows * self.value_bytes + 500_000) / 1_000_000;
        format!("| {} B | {} | {megabytes} MB |", self.value_bytes, self.engine)
    }

    /// Runs all benchmark phases. Returns this case's cells for the speed table, and its cells for
    /// the table of disk and memory usage.
    async fn run(mut self) -> Result<(Vec<String>, Vec<String>)> {
        let duration = StopCondition::After(Duration::from_secs(self.args.seconds));
        let data_bytes = self.rows * self.value_bytes;
        let put = self
            .measure_operation(OperationKind::PutEach, StopCondition::Operations(self.rows), None)
            .await?;
        let written = self.node.disk_bytes_written()? as f64 / data_bytes as f64;
        let overwrite = self.measure_operation(OperationKind::Put, duration, None).await?;
        let memory_before = self.node.peak_memory_bytes()?;
        let start = self.node.kill_and_restart().await?;
        let space_amplification = self.wait_for_stable_disk_usage(data_bytes).await?;
        let (get, read) = self.measure_gets(None).await?;
        let (zipfian, _) = self.measure_gets(Some(ZIPFIAN_SKEW)).await?;
        let scan = self.measure_scan().await?;
        let unary =
            if self.args.unary { self.measure_unary_calls(duration).await? } else { Vec::new() };
        let delete = self
            .measure_operation(
                OperationKind::DeleteEach,
                StopCondition::Operations(self.rows / 2),
                None,
            )
            .await?;
        let after_deletes = self.wait_for_stable_disk_usage(data_bytes / 2).await?;
        let memory = memory_before.max(self.node.peak_memory_bytes()?) >> 20;
        let memory = format!("{memory} MiB");
        let start = format!("{:.1} s", start.as_secs_f64());
        let costs =
            vec![format!("{written:.1}"), space_amplification, after_deletes, read, memory, start];
        let results = [put, overwrite, get, zipfian, scan, delete].into_iter().chain(unary);
        Ok((results.map(|performance| performance.to_string()).collect(), costs))
    }

    async fn measure_unary_calls(
        &mut self,
        duration: StopCondition,
    ) -> Result<Vec<WorkloadResult>> {
        self.is_unary = true;
        let get = self.measure_gets(None).await?.0;
        let zipfian = self.measure_gets(Some(ZIPFIAN_SKEW)).await?.0;
        let overwrite = self.measure_operation(OperationKind::Put, duration, None).await?;
        self.is_unary = false;
        Ok(vec![overwrite, get, zipfian])
    }

    /// Warms the caches and then measures gets. Also returns the node's disk read rate during the
    /// measurement.
    async fn measure_gets(&self, skew: Option<f64>) -> Result<(WorkloadResult, String)> {
        let duration = Duration::from_secs(self.args.seconds);
        self.measure_operation(OperationKind::Get, StopCondition::After(duration / 2), skew)
            .await?;
        let before = self.node.disk_bytes_read()?;
        let performance = self
            .measure_operation(OperationKind::Get, StopCondition::After(duration), skew)
            .await?;
        let read = (self.node.disk_bytes_read()? - before) / self.args.seconds.max(1);
        Ok((performance, format!("{} MB/s", read / 1_000_000)))
    }

    async fn measure_operation(
        &self,
        operation: OperationKind,
        stop: StopCondition,
        skew: Option<f64>,
    ) -> Result<WorkloadResult> {
        let mut load = Workload::new(
            self.node.connect_default_keyspace()?,
            operation,
            self.value_bytes as usize,
        );
        if self.is_unary {
            load.unary = Some(self.node.connect_grpc().await?);
        }
        let keys = self.rows;
        let concurrency = CALLERS;
        let warmup = Duration::ZERO;
        let read_ratio = 0.0;
        let rate = None;
        let preload = false;
        // Use a new seed for each run. With a fixed seed, a run would access the same keys as the
        // previous run and find them already cached.
        let seed = rand::random();
        let plan =
            BenchPlan { read_ratio, keys, skew, rate, concurrency, stop, warmup, preload, seed };
        let before = self.node.cpu_time()?;
        let report = bench::run(&plan, &load, &load.monitor).await;
        if report.failed_count() + report.missing > 0 {
            let missing = report.missing;
            let errors = &report.errors;
            bail!("{operation:?}: {missing} rows are missing; errors: {errors:?}");
        }
        let cpu = self.node.cpu_time()?.saturating_sub(before);
        let p99_us = report.put.map_or(0, |stats| stats.latency.p99_us);
        Ok(WorkloadResult::new(
            report.operations,
            report.seconds,
            Duration::from_micros(p99_us),
            cpu,
        ))
    }

    /// Lists rows with their values. The reported latency is per page.
    async fn measure_scan(&self) -> Result<WorkloadResult> {
        let keyspace = self.node.connect_default_keyspace()?;
        let before = self.node.cpu_time()?;
        let started = Instant::now();
        let mut rows = 0;
        let mut times = Vec::new();
        let mut cursor = None;
        while times.is_empty() || started.elapsed().as_secs() < self.args.seconds {
            let page_started = Instant::now();
            let page = keyspace.list().limit(1000).cursor(cursor).send().await?;
            times.push(page_started.elapsed());
            rows += page.rows.len() as u64;
            cursor = page.cursor;
        }
        times.sort();
        let p99 = times[times.len() * 99 / 100];
        let cpu = self.node.cpu_time()?.saturating_sub(before);
        Ok(WorkloadResult::new(rows, started.elapsed().as_secs_f64(), p99, cpu))
    }

    /// Waits until the engine has reclaimed space and stopped writing, or until the timeout.
    /// Returns its disk usage per byte of data.
    async fn wait_for_stable_disk_usage(&self, data_bytes: u64) -> Result<String> {
        if data_bytes < MIN_BYTES_FOR_DISK_REPORT {
            return Ok("–".to_owned());
        }
        let started = Instant::now();
        let mut poll_interval = tokio::time::interval(Duration::from_secs(1));
        let mut written = 0;
        loop {
            poll_interval.tick().await;
            let before = std::mem::replace(&mut written, self.node.total_bytes_written()?);
            let space_amplification = self.node.engine_file_bytes() as f64 / data_bytes as f64;
            // sled does not reclaim space while it is running.
            let has_shrunk =
                space_amplification <= TARGET_SPACE_AMPLIFICATION || self.engine == "sled";
            let is_settled = written - before < MAX_IDLE_WRITE_BYTES_PER_SECOND && has_shrunk;
            let waited = started.elapsed().as_secs();
            if (is_settled && waited > 0) || waited >= self.args.settle_seconds {
                return Ok(format!("{space_amplification:.2} after {waited} s"));
            }
        }
    }
}

/// The results of one workload.
#[derive(Clone, Copy)]
struct WorkloadResult {
    per_second: f64,
    p99_ms: f64,
    /// The node's CPU time per operation.
    cpu_us: f64,
}

impl WorkloadResult {
    fn new(operations: u64, seconds: f64, p99: Duration, cpu: Duration) -> Self {
        let operations = operations as f64;
        let p99_ms = p99.as_secs_f64() * 1e3;
        let cpu_us = cpu.as_secs_f64() * 1e6 / operations;
        WorkloadResult { per_second: operations / seconds, p99_ms, cpu_us }
    }
}

impl fmt::Display for WorkloadResult {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.1} / {:.1} / {:.0}", self.per_second / 1e3, self.p99_ms, self.cpu_us)
    }
}
