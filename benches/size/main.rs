//! One node with little data and with much, on each storage engine.
//!
//! ```text
//! cargo bench --bench size -- --engines sled,fjall --value-bytes 1024 --megabytes 10,5000
//! ```
//!
//! For each engine, size of a value and amount of data it starts a new node, and does in turn: put
//! all rows, overwrite, `kill -9` and start, get, scan, delete half of the rows. It prints two
//! tables in Markdown: speed, and what the node takes of disk and memory. The load comes from 64
//! callers of `coterie::Client` on the same machine. Data directories lie in `TMPDIR`.
//!
//! With `--upkeep-rows 250000,1000000,4000000` it times the work that reads all rows instead.
#![allow(clippy::disallowed_methods, reason = "real processes live by the real clock")]

mod load;
mod node;
#[allow(dead_code, reason = "the ceiling asks a process for other figures than this benchmark")]
#[path = "../ceiling/process.rs"]
mod process;
mod upkeep;

use std::error::Error;
use std::sync::Arc;
use std::time::{Duration, Instant};

use clap::Parser;
use coterie::cli::bench::{Monitor, Plan, Stop, run};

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
    /// Cases with more rows than this are left out.
    #[arg(long, default_value_t = 6_000_000)]
    rows_max: u64,
    /// Numbers of rows with which starts, listings, transfers, scrubs and repairs are timed.
    #[arg(long, value_delimiter = ',')]
    upkeep_rows: Vec<u64>,
    /// How long overwrites, gets and scans are measured, each.
    #[arg(long, default_value_t = 10)]
    seconds: u64,
    /// How long the disk's use is awaited to fall, at most.
    #[arg(long, default_value_t = 120)]
    settle_seconds: u64,
    /// Cargo passes this.
    #[arg(long, hide = true)]
    bench: bool,
}

#[tokio::main]
async fn main() -> Result<(), AnyError> {
    let args = Args::parse();
    if !args.upkeep_rows.is_empty() {
        return upkeep::print(&args).await;
    }
    let (mut speeds, mut costs) = (Vec::new(), Vec::new());
    for &value_bytes in &args.value_bytes {
        for engine in &args.engines {
            for &megabytes in &args.megabytes {
                let name = format!("| {value_bytes} B | {engine} | {megabytes} MB |");
                let rows = (megabytes * 1_000_000 / value_bytes).max(2);
                if rows > args.rows_max {
                    eprintln!("{name} left out: {rows} rows are more than --rows-max");
                    continue;
                }
                let settings =
                    ["--replication-factor=1", "--engine", engine, "--memory", &args.memory];
                let node = Node::start(&settings).await?;
                let (speed, cost) = Case { args: &args, node, rows, value_bytes }.run().await?;
                eprintln!("{name} {} | {} |", speed.join(" | "), cost.join(" | "));
                speeds.push(format!("{name} {} |", speed.join(" | ")));
                costs.push(format!("{name} {} |", cost.join(" | ")));
            }
        }
    }
    println!("Thousands a second / p99 in ms / the node's CPU-µs for each:\n");
    print_table(&["put", "overwrite", "get", "get, Zipfian", "scan, rows", "delete"], &speeds);
    println!("Bytes of the disk for each byte of data, memory, and the start after `kill -9`:\n");
    print_table(&["written", "kept", "kept after deletes", "memory at most", "start"], &costs);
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
    rows: u64,
    value_bytes: u64,
}

impl Case<'_> {
    /// Returns the cells of both tables.
    async fn run(mut self) -> Result<(Vec<String>, Vec<String>), AnyError> {
        let a_while = Stop::After(Duration::from_secs(self.args.seconds));
        let data_bytes = self.rows * self.value_bytes;
        let put = self.measure(Work::PutEach, Stop::Operations(self.rows), None).await?;
        let written = self.node.written_bytes()? as f64 / data_bytes as f64;
        let overwrite = self.measure(Work::Put, a_while, None).await?;
        let memory_before = self.node.memory_bytes_max()?;
        let start = self.node.kill_and_start().await?;
        let kept = self.kept(data_bytes).await?;
        let get = self.measure(Work::Get, a_while, None).await?;
        let zipfian = self.measure(Work::Get, a_while, Some(SKEW)).await?;
        let scan = self.scan().await?;
        let delete = self.measure(Work::DeleteEach, Stop::Operations(self.rows / 2), None).await?;
        let kept_later = self.kept(data_bytes / 2).await?;
        let memory = memory_before.max(self.node.memory_bytes_max()?) >> 20;
        let (memory, start) = (format!("{memory} MiB"), format!("{:.1} s", start.as_secs_f64()));
        let costs = vec![format!("{written:.1}"), kept, kept_later, memory, start];
        Ok((vec![put, overwrite, get, zipfian, scan, delete], costs))
    }

    async fn measure(&self, work: Work, stop: Stop, skew: Option<f64>) -> Result<String, AnyError> {
        let load = Load::new(self.node.keyspace()?, work, self.value_bytes as usize);
        let (keys, callers, warmup) = (self.rows, CALLERS, Duration::ZERO);
        let (read_ratio, rate, preload, seed) = (0.0, None, false, 1);
        let plan = Plan { read_ratio, keys, skew, rate, callers, stop, warmup, preload, seed };
        let before = self.node.cpu_time()?;
        let report = run(&plan, &load, &Arc::new(Monitor::default())).await;
        if report.failed() + report.missing > 0 {
            let (missing, errors) = (report.missing, &report.errors);
            return Err(format!("{work:?}: {missing} rows are missing; errors: {errors:?}").into());
        }
        let cpu = self.node.cpu_time()?.since(before);
        let p99_us = report.put.map_or(0, |all| all.latency.p99_us);
        Ok(cell(report.operations, report.seconds, Duration::from_micros(p99_us), cpu))
    }

    /// Lists rows with their values, page by page; the latency is that of a page.
    async fn scan(&self) -> Result<String, AnyError> {
        let (keyspace, before) = (self.node.keyspace()?, self.node.cpu_time()?);
        let (began, mut rows, mut times, mut cursor) = (Instant::now(), 0, Vec::new(), None);
        while times.is_empty() || began.elapsed().as_secs() < self.args.seconds {
            let asked = Instant::now();
            let page = keyspace.list().limit(1000).cursor(cursor).send().await?;
            times.push(asked.elapsed());
            (rows, cursor) = (rows + page.rows.len() as u64, page.cursor);
        }
        times.sort();
        let (p99, cpu) = (times[times.len() * 99 / 100], self.node.cpu_time()?.since(before));
        Ok(cell(rows, began.elapsed().as_secs_f64(), p99, cpu))
    }

    /// The engine's bytes for each byte of values, once they have fallen or the time is over.
    async fn kept(&self, data_bytes: u64) -> Result<String, AnyError> {
        if data_bytes < DISK_JUDGED_FROM_BYTES {
            return Ok("–".to_owned());
        }
        let (began, mut looks) = (Instant::now(), tokio::time::interval(Duration::from_secs(1)));
        loop {
            looks.tick().await;
            let (kept, waited) = (self.node.engine_bytes() as f64, began.elapsed().as_secs());
            if kept <= KEPT_AIM * data_bytes as f64 || waited >= self.args.settle_seconds {
                return Ok(format!("{:.2} after {waited} s", kept / data_bytes as f64));
            }
        }
    }
}

fn cell(operations: u64, seconds: f64, p99: Duration, cpu: Duration) -> String {
    let (thousands, p99_ms) = (operations as f64 / seconds / 1e3, p99.as_secs_f64() * 1e3);
    format!("{thousands:.1} / {p99_ms:.1} / {:.0}", cpu.as_secs_f64() * 1e6 / operations as f64)
}
