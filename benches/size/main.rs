//! One node with little data and with much, on each storage engine.
//!
//! ```text
//! cargo bench --bench size -- --engines sled,fjall --value-bytes 1024 --megabytes 10,1000
//! ```
//!
//! For each engine, size of a value and amount of data it starts a new node, and does in turn: put
//! all rows, overwrite, `kill -9` and start, get, scan, delete half of the rows. It prints two
//! tables in Markdown: speed, and what the node takes of disk and memory. The load comes from 64
//! callers of `coterie::Client` on the same machine. Data directories lie in `TMPDIR`.
//!
//! With `--pairs 9` it compares the most data with the least instead, on two nodes in turns.
//! With `--upkeep-rows 250000,1000000,4000000` it times the work that reads all rows.
#![allow(clippy::disallowed_methods, reason = "real processes live by the real clock")]

mod load;
mod node;
mod pairs;
#[allow(dead_code, reason = "the ceiling asks a process for other figures than this benchmark")]
#[path = "../ceiling/process.rs"]
mod process;
mod upkeep;

use std::collections::BTreeSet;
use std::error::Error;
use std::fmt;
use std::num::NonZeroUsize;
use std::time::{Duration, Instant};

use clap::Parser;
use coterie::cli::bench::{Plan, Stop, run};

use crate::load::{Load, Work};
use crate::node::Node;

type AnyError = Box<dyn Error>;

const CALLERS: usize = 64;

/// The skew of YCSB's Zipfian keys.
const SKEW: f64 = 0.99;

/// With less data than this, most rows lie in memory and in the log, and the disk is not judged.
const DISK_JUDGED_FROM_BYTES: u64 = 100_000_000;

/// The disk's use is awaited to fall to this many times the data.
const KEPT_AIM: f64 = 1.5;

/// A node that writes less than this in a second has ended its merges.
const QUIET_BYTES: u64 = 1 << 20;

#[derive(Debug, Parser)]
struct Args {
    /// Engines to measure.
    #[arg(long, value_delimiter = ',', default_value = "sled,fjall")]
    engines: Vec<String>,
    /// Sizes of a value.
    #[arg(long, value_delimiter = ',', default_value = "100,1024,16384")]
    value_bytes: Vec<u64>,
    /// The memory that the node may use.
    #[arg(long, default_value = "256MiB")]
    memory: String,
    /// Amounts of data: by default a tenth of the memory, twice as much, and twenty times.
    #[arg(long, value_delimiter = ',', default_value = "27,540,5400")]
    megabytes: Vec<u64>,
    /// The most rows of a case. With small values it has less data than was asked for.
    #[arg(long, default_value_t = 2_000_000)]
    rows_max: u64,
    /// Compares the most data with the least, in so many pairs of windows for each operation.
    #[arg(long)]
    pairs: Option<NonZeroUsize>,
    /// Numbers of rows with which starts, listings, transfers, scrubs and repairs are timed.
    #[arg(long, value_delimiter = ',')]
    upkeep_rows: Vec<u64>,
    /// How long overwrites, gets and scans are measured, each.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// How long the disk's use is awaited to fall, at most.
    #[arg(long, default_value_t = 120)]
    settle_seconds: u64,
    /// Also measures overwrites and gets with one gRPC call for each.
    #[arg(long)]
    unary: bool,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

impl Args {
    /// The numbers of rows that are measured with values of a size.
    fn rows(&self, value_bytes: u64) -> BTreeSet<u64> {
        let asked = self.megabytes.iter().map(|megabytes| megabytes * 1_000_000 / value_bytes);
        asked.map(|rows| rows.min(self.rows_max).max(2)).collect()
    }
}

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let args = Args::parse();
    if !args.upkeep_rows.is_empty() {
        return upkeep::print(&args).await;
    }
    if let Some(pairs) = args.pairs {
        return pairs::print(&args, pairs.get()).await;
    }
    let mut speeds = Vec::new();
    let mut costs = Vec::new();
    for &value_bytes in &args.value_bytes {
        for engine in &args.engines {
            for rows in args.rows(value_bytes) {
                let case = Case::start(&args, engine, rows, value_bytes).await?;
                let name = case.name();
                let (speed, cost) = case.run().await?;
                eprintln!("{name} {} | {} |", speed.join(" | "), cost.join(" | "));
                speeds.push(format!("{name} {} |", speed.join(" | ")));
                costs.push(format!("{name} {} |", cost.join(" | ")));
            }
        }
    }
    println!("Thousands a second / p99 in ms / the node's CPU-µs for each:\n");
    let mut columns = vec!["put", "overwrite", "get", "get, Zipfian", "scan, rows", "delete"];
    if args.unary {
        columns.extend(["unary overwrite", "unary get", "unary get, Zipfian"]);
    }
    print_table(&columns, &speeds);
    println!("Bytes of the disk for each byte of data, memory, and the start after `kill -9`:\n");
    let columns = ["written", "kept", "kept after deletes", "read during gets", "memory", "start"];
    print_table(&columns, &costs);
    Ok(())
}

fn print_table(columns: &[&str], rows: &[String]) {
    println!("| value | engine | data | {} |", columns.join(" | "));
    println!("{}|\n{}\n", "|---".repeat(columns.len() + 3), rows.join("\n"));
}

/// One node and its data.
struct Case<'a> {
    args: &'a Args,
    node: Node,
    engine: &'a str,
    rows: u64,
    value_bytes: u64,
    /// Whether each operation is a call of its own now.
    is_unary: bool,
}

impl<'a> Case<'a> {
    /// A new node, without its rows yet.
    async fn start(
        args: &'a Args,
        engine: &'a str,
        rows: u64,
        value_bytes: u64,
    ) -> Result<Self, AnyError> {
        let settings = ["--replication-factor=1", "--engine", engine, "--memory", &args.memory];
        let node = Node::start(&settings).await?;
        Ok(Case { args, node, engine, rows, value_bytes, is_unary: false })
    }

    /// The first cells of its lines in a table.
    fn name(&self) -> String {
        let megabytes = (self.rows * self.value_bytes + 500_000) / 1_000_000;
        format!("| {} B | {} | {megabytes} MB |", self.value_bytes, self.engine)
    }

    /// Returns the cells of both tables.
    async fn run(mut self) -> Result<(Vec<String>, Vec<String>), AnyError> {
        let a_while = Stop::After(Duration::from_secs(self.args.seconds));
        let data_bytes = self.rows * self.value_bytes;
        let put = self.measure(Work::PutEach, Stop::Operations(self.rows), None).await?;
        let written = self.node.written_bytes()? as f64 / data_bytes as f64;
        let overwrite = self.measure(Work::Put, a_while, None).await?;
        let memory_before = self.node.memory_bytes_max()?;
        let start = self.node.kill_and_start().await?;
        let kept = self.settle(data_bytes).await?;
        let (get, read) = self.get(None).await?;
        let (zipfian, _) = self.get(Some(SKEW)).await?;
        let scan = self.scan().await?;
        let unary = if self.args.unary { self.unary(a_while).await? } else { Vec::new() };
        let delete = self.measure(Work::DeleteEach, Stop::Operations(self.rows / 2), None).await?;
        let kept_later = self.settle(data_bytes / 2).await?;
        let memory = memory_before.max(self.node.memory_bytes_max()?) >> 20;
        let memory = format!("{memory} MiB");
        let start = format!("{:.1} s", start.as_secs_f64());
        let costs = vec![format!("{written:.1}"), kept, kept_later, read, memory, start];
        let speeds = [put, overwrite, get, zipfian, scan, delete].into_iter().chain(unary);
        Ok((speeds.map(|speed| speed.to_string()).collect(), costs))
    }

    async fn unary(&mut self, a_while: Stop) -> Result<Vec<Speed>, AnyError> {
        self.is_unary = true;
        let get = self.get(None).await?.0;
        let zipfian = self.get(Some(SKEW)).await?.0;
        let overwrite = self.measure(Work::Put, a_while, None).await?;
        self.is_unary = false;
        Ok(vec![overwrite, get, zipfian])
    }

    /// Gets rows once to fill the caches, and then measures it. Also tells how fast the node
    /// read from the disk meanwhile.
    async fn get(&self, skew: Option<f64>) -> Result<(Speed, String), AnyError> {
        let a_while = Duration::from_secs(self.args.seconds);
        self.measure(Work::Get, Stop::After(a_while / 2), skew).await?;
        let before = self.node.read_bytes()?;
        let speed = self.measure(Work::Get, Stop::After(a_while), skew).await?;
        let read = (self.node.read_bytes()? - before) / self.args.seconds.max(1);
        Ok((speed, format!("{} MB/s", read / 1_000_000)))
    }

    async fn measure(&self, work: Work, stop: Stop, skew: Option<f64>) -> Result<Speed, AnyError> {
        let mut load = Load::new(self.node.keyspace()?, work, self.value_bytes as usize);
        if self.is_unary {
            load.unary = Some(self.node.grpc().await?);
        }
        let keys = self.rows;
        let callers = CALLERS;
        let warmup = Duration::ZERO;
        // With one seed, each load would find the keys of the load before it in memory.
        let read_ratio = 0.0;
        let rate = None;
        let preload = false;
        let seed = rand::random();
        let plan = Plan { read_ratio, keys, skew, rate, callers, stop, warmup, preload, seed };
        let before = self.node.cpu_time()?;
        let report = run(&plan, &load, &load.monitor).await;
        if report.failed() + report.missing > 0 {
            let missing = report.missing;
            let errors = &report.errors;
            return Err(format!("{work:?}: {missing} rows are missing; errors: {errors:?}").into());
        }
        let cpu = self.node.cpu_time()?.since(before);
        let p99_us = report.put.map_or(0, |all| all.latency.p99_us);
        Ok(Speed::of(report.operations, report.seconds, Duration::from_micros(p99_us), cpu))
    }

    /// Lists rows with their values, page by page; the latency is that of a page.
    async fn scan(&self) -> Result<Speed, AnyError> {
        let keyspace = self.node.keyspace()?;
        let before = self.node.cpu_time()?;
        let began = Instant::now();
        let mut rows = 0;
        let mut times = Vec::new();
        let mut cursor = None;
        while times.is_empty() || began.elapsed().as_secs() < self.args.seconds {
            let asked = Instant::now();
            let page = keyspace.list().limit(1000).cursor(cursor).send().await?;
            times.push(asked.elapsed());
            (rows, cursor) = (rows + page.rows.len() as u64, page.cursor);
        }
        times.sort();
        let p99 = times[times.len() * 99 / 100];
        let cpu = self.node.cpu_time()?.since(before);
        Ok(Speed::of(rows, began.elapsed().as_secs_f64(), p99, cpu))
    }

    /// Waits until the engine has given room back and writes no more, or until the time is over.
    /// Tells its bytes for each byte of values.
    async fn settle(&self, data_bytes: u64) -> Result<String, AnyError> {
        if data_bytes < DISK_JUDGED_FROM_BYTES {
            return Ok("–".to_owned());
        }
        let began = Instant::now();
        let mut looks = tokio::time::interval(Duration::from_secs(1));
        let mut written = 0;
        loop {
            looks.tick().await;
            let before = std::mem::replace(&mut written, self.node.output_bytes()?);
            let kept = self.node.engine_bytes() as f64 / data_bytes as f64;
            // sled gives no room back while it runs.
            let has_shrunk = kept <= KEPT_AIM || self.engine == "sled";
            let is_settled = written - before < QUIET_BYTES && has_shrunk;
            let waited = began.elapsed().as_secs();
            if (is_settled && waited > 0) || waited >= self.args.settle_seconds {
                return Ok(format!("{kept:.2} after {waited} s"));
            }
        }
    }
}

/// The figures of one load.
#[derive(Clone, Copy)]
struct Speed {
    per_second: f64,
    p99_ms: f64,
    /// The node's CPU time for one operation.
    cpu_us: f64,
}

impl Speed {
    fn of(operations: u64, seconds: f64, p99: Duration, cpu: Duration) -> Self {
        let operations = operations as f64;
        let p99_ms = p99.as_secs_f64() * 1e3;
        let cpu_us = cpu.as_secs_f64() * 1e6 / operations;
        Speed { per_second: operations / seconds, p99_ms, cpu_us }
    }
}

impl fmt::Display for Speed {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{:.1} / {:.1} / {:.0}", self.per_second / 1e3, self.p99_ms, self.cpu_us)
    }
}
