//! Compares two Coterie binaries in a few minutes: `cargo xtask versus --baseline PATH`.
//!
//! The binaries take turns in each round. They receive only gRPC `Put` and `Get`, Redis commands and
//! commands of their own CLI, so the rest of their APIs may differ.

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use clap::ValueEnum;
use coterie::cli::bench::report::BenchReport;
use coterie::cli::bench::{self, BenchPlan, StopCondition};
use tokio::task::JoinSet;

use crate::compare::markdown::format_spread;
use crate::compare::plan::{
    DATABASE, Engine, KeyOrder, KeyspaceKind, QUORUM, REDIS_CALLERS, STRONG, System, VALUE_BYTES,
};
use crate::compare::resp::Connection;
use crate::compare::results::Spread;
use crate::compare::setup::read_output;
use crate::compare::sustained::write_new_keys;
use crate::compare::target::{Target, random_value};
use crate::process::wait_until;
use crate::size::cluster::{NodeOptions, OperatedCluster};
use crate::size::rows::{BulkClient, RowAction, row_count, scattered};

const KEYS: u64 = 5000;
const CALLERS: usize = 63;
const SMALL_RECORD_FIELDS: u64 = 10;
const LARGE_RECORD_FIELDS: u64 = 9000;
const FIELD_VALUE_BYTES: usize = 16;
const MAX_HSET_FIELDS: usize = 1000;
/// How long to wait for background work after a measurement. Its CPU time is counted.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(1);
const LOAD_SETTLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The options of `cargo xtask versus`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure this `coterie` binary.
    #[arg(long, value_name = "PATH")]
    binary: PathBuf,
    /// Compare it with this `coterie` binary.
    #[arg(long, value_name = "PATH")]
    baseline: PathBuf,
    /// Run only these scenarios, separated by commas.
    #[arg(long, value_name = "SCENARIO", value_delimiter = ',')]
    only: Vec<Scenario>,
    /// Use this storage engine.
    #[arg(long, default_value = "sled")]
    engine: Engine,
    /// Measure each load this many times. Defaults to 3, and to 1 for `sustained` and `fill`.
    #[arg(long)]
    rounds: Option<usize>,
    /// Run each measurement for this long, except in `sustained` and `fill`.
    #[arg(long, default_value = "5s", value_parser = humantime::parse_duration)]
    duration: Duration,
    /// Run the sustained load for this many seconds.
    #[arg(long, default_value_t = 15)]
    sustained_seconds: usize,
    /// Fill the replacement with this amount of keys and values.
    #[arg(long, default_value_t = 20)]
    fill_megabytes: u64,
    /// Fill the replacement with values of this size.
    #[arg(long, default_value_t = VALUE_BYTES)]
    fill_value_bytes: usize,
    /// Put the replacement in another region, with this simulated round trip, such as 40ms.
    #[arg(long, value_parser = humantime::parse_duration)]
    fill_round_trip: Option<Duration>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Put and Get in a quorum keyspace, with 63 callers.
    Quorum,
    /// The same in a strong keyspace.
    Strong,
    /// SET in Redis database 0, with 50 callers.
    Redis,
    /// Quorum and strong Put, if every sync takes 2 ms. Requires a C compiler.
    SlowSync,
    /// The CPU time of updates of a large record, and their effect on an unrelated writer.
    Record,
    /// Unthrottled writes of new keys.
    Sustained,
    /// The rate at which a replacement node is filled, without clients.
    Fill,
}

/// The labeled results of one binary in one round.
type Figures = Vec<(String, f64)>;

pub(crate) async fn run(args: Args) -> Result<()> {
    ensure!(args.rounds != Some(0), "--rounds must be at least 1");
    ensure!(args.sustained_seconds > 0, "--sustained-seconds must be at least 1");
    println!("| Figure | Baseline | Binary | Binary / baseline |\n|---|--:|--:|--:|");
    let mut failed = Vec::new();
    for &scenario in Scenario::value_variants() {
        if (args.only.is_empty() || args.only.contains(&scenario))
            && let Err(error) = compare(&args, scenario).await
        {
            eprintln!("{scenario:?} FAILED: {error:#}");
            failed.push(scenario);
        }
    }
    ensure!(failed.is_empty(), "these scenarios failed: {failed:?}");
    Ok(())
}

/// Runs all rounds of a scenario, and prints its rows.
async fn compare(args: &Args, scenario: Scenario) -> Result<()> {
    let directory = tempfile::tempdir()?;
    let is_slow = scenario == Scenario::SlowSync;
    let preload = is_slow.then(|| build_slow_sync(directory.path())).transpose()?;
    // These scenarios add data, so each of their rounds needs a new cluster.
    let adds_data = matches!(scenario, Scenario::Sustained | Scenario::Fill);
    let binaries = [&args.baseline, &args.binary];
    let mut contenders: [Option<Contender<'_>>; 2] = [None, None];
    let mut rounds: Vec<[Figures; 2]> = Vec::new();
    for round in 0..args.rounds.unwrap_or(if adds_data { 1 } else { 3 }) {
        let mut figures = [Figures::new(), Figures::new()];
        for side in [round % 2, 1 - round % 2] {
            let binary: &Path = binaries[side];
            let mut contender = match contenders[side].take() {
                Some(contender) => contender,
                None => Contender::start(args, scenario, binary, preload.clone()).await?,
            };
            let measured = contender.measure(scenario).await;
            // Remaining background work would slow down the other binary.
            let timeout = if adds_data { Duration::ZERO } else { LOAD_SETTLE_TIMEOUT };
            contender.cluster.settle(timeout).await?;
            figures[side] = measured.with_context(|| binary.display().to_string())?;
            contenders[side] = (!adds_data).then_some(contender);
        }
        rounds.push(figures);
    }
    for (index, (label, _)) in rounds[0][0].iter().enumerate() {
        let cell = |figure: fn(f64, f64) -> f64| {
            let values = rounds.iter().map(|[old, new]| figure(old[index].1, new[index].1));
            Spread::of(values).map(|spread| format_spread(spread, "")).unwrap_or_default()
        };
        let cells = [cell(|old, _| old), cell(|_, new| new), cell(|old, new| new / old)];
        println!("| {label} | {} |", cells.join(" | "));
    }
    Ok(())
}

/// Compiles `slow_sync.c` in `directory`, and returns the path of the library.
fn build_slow_sync(directory: &Path) -> Result<PathBuf> {
    let source = directory.join("slow_sync.c");
    let library = source.with_extension("so");
    fs::write(&source, include_str!("slow_sync.c"))?;
    read_output(Command::new("cc").args(["-shared", "-fPIC", "-o"]).arg(&library).arg(source))?;
    Ok(library)
}

/// The cluster of one of the two binaries.
struct Contender<'a> {
    args: &'a Args,
    cluster: OperatedCluster,
}

impl<'a> Contender<'a> {
    /// Starts a cluster with the keyspaces and the data that `scenario` needs.
    async fn start(
        args: &'a Args,
        scenario: Scenario,
        binary: &Path,
        preload: Option<PathBuf>,
    ) -> Result<Contender<'a>> {
        let binary = binary.to_owned();
        let flags = vec![args.engine.flag()];
        let options = NodeOptions { binary, flags, hard_limit_mib: None, preload };
        let cluster = OperatedCluster::start(options).await?;
        let nodes = cluster.addresses();
        match scenario {
            Scenario::Quorum => write_all_keys(QUORUM, nodes).await?,
            Scenario::Strong | Scenario::SlowSync => {
                cluster.cli(&["keyspace", "create", "strong", "--mode=strong"]).await?;
                write_all_keys(STRONG, nodes).await?;
            }
            Scenario::Redis => write_all_keys(DATABASE, nodes).await?,
            Scenario::Record => {
                cluster.cli(&["keyspace", "create", "records", "--merge=record"]).await?;
                for fields in [SMALL_RECORD_FIELDS, LARGE_RECORD_FIELDS] {
                    let create = async || create_record(nodes[0], fields).await;
                    wait_until("the record is created", create).await?;
                }
                write_all_keys(QUORUM, nodes).await?;
            }
            Scenario::Sustained => {}
            Scenario::Fill => {
                let bulk =
                    BulkClient { nodes, keyspace: "default", value_bytes: args.fill_value_bytes };
                let rows = row_count(args.fill_megabytes, args.fill_value_bytes);
                bulk.apply(RowAction::Write, scattered(rows)).await?;
            }
        }
        cluster.settle(LOAD_SETTLE_TIMEOUT).await?;
        Ok(Contender { args, cluster })
    }

    async fn measure(&mut self, scenario: Scenario) -> Result<Figures> {
        let put = write_plan(CALLERS, self.args.duration);
        let get = BenchPlan { read_ratio: 1.0, ..put.clone() };
        let set = write_plan(REDIS_CALLERS, self.args.duration);
        let loads = match scenario {
            Scenario::Quorum => vec![("Quorum Put", QUORUM, &put), ("Quorum Get", QUORUM, &get)],
            Scenario::Strong => vec![("Strong Put", STRONG, &put), ("Strong Get", STRONG, &get)],
            Scenario::Redis => vec![("Redis SET", DATABASE, &set)],
            Scenario::SlowSync => vec![
                ("Quorum Put, 2 ms sync", QUORUM, &put),
                ("Strong Put, 2 ms sync", STRONG, &put),
            ],
            Scenario::Record => return self.measure_records().await,
            Scenario::Sustained => return self.measure_sustained().await,
            Scenario::Fill => {
                if let Some(round_trip) = self.args.fill_round_trip {
                    self.cluster.delay_new_nodes(round_trip);
                }
                let seconds = self.cluster.replace("node-2").await?.as_secs_f64();
                let rate = self.args.fill_megabytes as f64 / seconds;
                return Ok(vec![("Fill, s".to_owned(), seconds), ("Fill, MB/s".to_owned(), rate)]);
            }
        };
        let mut figures = Figures::new();
        for (name, system, plan) in loads {
            let before = self.cluster.cpu_time()?;
            let report = self.send(system, plan).await?;
            let operations = report.operations as f64;
            let cpu_us = self.cpu_us_since(before).await? / operations;
            figures.push((format!("{name}, ops/s"), operations / report.seconds_until_drained));
            figures.push((format!("{name}, CPU µs"), cpu_us));
        }
        Ok(figures)
    }

    /// Runs a load in which every request must succeed.
    async fn send(&self, system: System, plan: &BenchPlan) -> Result<BenchReport> {
        let target = Target::new(system, self.cluster.addresses(), 1)?;
        let report = bench::run(plan, &target, &Arc::default()).await;
        ensure!(report.missing == 0, "{} reads did not find their key", report.missing);
        ensure!(report.errors.is_empty(), "requests failed: {:?}", report.errors);
        ensure!(report.operations > 0, "no request completed");
        Ok(report)
    }

    async fn cpu_us_since(&self, before: Duration) -> Result<f64> {
        self.cluster.settle(SETTLE_TIMEOUT).await?;
        Ok(self.cluster.cpu_time()?.saturating_sub(before).as_secs_f64() * 1e6)
    }

    async fn measure_sustained(&self) -> Result<Figures> {
        let nodes = self.cluster.addresses();
        let seconds = self.args.sustained_seconds;
        let run = write_new_keys(&nodes, KeyspaceKind::Quorum, KeyOrder::Random, seconds).await?;
        let written: u64 = run.seconds.iter().map(|second| second.successes).sum();
        let failed: u64 = run.seconds.iter().map(|second| second.rejected + second.unknown).sum();
        Ok(vec![
            ("Sustained writes, ops/s".to_owned(), written as f64 / seconds as f64),
            ("Sustained writes, longest gap, s".to_owned(), run.longest_gap_seconds),
            ("Sustained writes, failed".to_owned(), failed as f64),
        ])
    }

    async fn measure_records(&self) -> Result<Figures> {
        // The small record comes first, so that it is not charged for the flushes of the large one.
        let small = self.update_cpu_us(SMALL_RECORD_FIELDS).await?;
        let alone = self.median_put_ms().await?;
        let (beside, _) =
            tokio::try_join!(self.median_put_ms(), self.update_cpu_us(LARGE_RECORD_FIELDS))?;
        let large = self.update_cpu_us(LARGE_RECORD_FIELDS).await?;
        Ok(vec![
            ("One writer alone, p50 ms".to_owned(), alone),
            ("One writer beside a hot record, p50 ms".to_owned(), beside),
            ("One writer, beside / alone".to_owned(), beside / alone),
            (format!("Record of {SMALL_RECORD_FIELDS} fields, CPU µs"), small),
            (format!("Record of {LARGE_RECORD_FIELDS} fields, CPU µs"), large),
            ("Record CPU, large / small".to_owned(), large / small),
        ])
    }

    async fn median_put_ms(&self) -> Result<f64> {
        let report = self.send(QUORUM, &write_plan(1, self.args.duration)).await?;
        Ok(report.put.context("no write completed")?.latency.p50_us as f64 / 1e3)
    }

    /// Updates a record with one client on each node. Returns the CPU time per update.
    async fn update_cpu_us(&self, fields: u64) -> Result<f64> {
        let before = self.cluster.cpu_time()?;
        let end = Instant::now() + self.args.duration;
        let mut clients = JoinSet::new();
        for node in self.cluster.addresses() {
            clients.spawn(update_record_until(node, fields, end));
        }
        let updates = clients.join_all().await.into_iter().sum::<Result<u64>>()?;
        Ok(self.cpu_us_since(before).await? / updates as f64)
    }
}

fn write_plan(concurrency: usize, duration: Duration) -> BenchPlan {
    BenchPlan {
        read_ratio: 0.0,
        keys: KEYS,
        skew: None,
        rate: None,
        concurrency,
        stop: StopCondition::After(duration),
        warmup: Duration::ZERO,
        preload: false,
        seed: 0,
    }
}

/// Writes every key, with retries. This also warms up the cluster.
async fn write_all_keys(system: System, nodes: Vec<SocketAddr>) -> Result<()> {
    let stop = StopCondition::Operations(0);
    let plan = BenchPlan { preload: true, stop, ..write_plan(CALLERS, Duration::ZERO) };
    bench::run(&plan, &Target::new(system, nodes, 1)?, &Arc::default()).await;
    Ok(())
}

/// Creates a record whose key is its number of fields.
async fn create_record(node: SocketAddr, fields: u64) -> Result<()> {
    let mut connection = Connection::open(node, Some("records")).await?;
    let numbers: Vec<u64> = (0..fields).collect();
    for chunk in numbers.chunks(MAX_HSET_FIELDS) {
        set_fields(&mut connection, fields, chunk).await?;
    }
    Ok(())
}

/// Overwrites one field at a time, so that the record keeps its size. Returns the number of updates.
async fn update_record_until(node: SocketAddr, fields: u64, end: Instant) -> Result<u64> {
    let mut connection = Connection::open(node, Some("records")).await?;
    let mut updates = 0;
    while Instant::now() < end {
        let field: u64 = rand::random_range(0..fields);
        set_fields(&mut connection, fields, &[field]).await?;
        updates += 1;
    }
    Ok(updates)
}

async fn set_fields(connection: &mut Connection, key: u64, fields: &[u64]) -> Result<()> {
    let key = key.to_string();
    let names: Vec<String> = fields.iter().map(u64::to_string).collect();
    let value = random_value();
    let mut command = vec![b"HSET".as_slice(), key.as_bytes()];
    for name in &names {
        command.extend([name.as_bytes(), &value[..FIELD_VALUE_BYTES]]);
    }
    connection.call(&command).await.map(drop)
}
