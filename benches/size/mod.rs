//! Operates a cluster that has much more data than memory: `cargo xtask size`.
//!
//! For each engine and size, the benchmark loads three new nodes, runs the [`STEPS`] under client
//! [`load`], and verifies all [`rows`]. `docs/performance.md` explains the method.

mod cgroup;
pub(crate) mod cluster;
mod disk_use;
mod load;
pub(crate) mod rows;

use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coterie::cli::bench::BenchMonitor;
use coterie::cli::bench::report::{BenchReport, OpReport};
use tempfile::TempDir;

use crate::compare::plan::{Engine, KeyOrder, format_number};
use crate::compare::setup;
use crate::size::cluster::{NodeOptions, OperatedCluster};
use crate::size::disk_use::DiskSampler;
use crate::size::load::{ClientLoad, VALUE_BYTES};
use crate::size::rows::{BulkClient, RowAction, row_count, scattered};

/// The duration of the steps in which only the clients run.
const CLIENTS_ONLY_DURATION: Duration = Duration::from_secs(10);
/// How long to wait for flushes and compactions before a step that needs an idle cluster.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(30);
const DROP_TIMEOUT: Duration = Duration::from_secs(180);
/// The disk space for WALs, reserves and the rows that the clients write.
const FIXED_DISK_MEGABYTES: u64 = 3000;

const TABLE_HEADER: &str = "\
| Step | Seconds | Peak memory (MiB) | Peak disk (MB) | Final disk (MB) | Client ops/s | Read p99 (ms) | Write p99 (ms) | Failed |
|---|--:|--:|--:|--:|--:|--:|--:|--:|";

/// The options of `cargo xtask size`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure this `coterie` binary.
    #[arg(long, value_name = "PATH")]
    binary: PathBuf,
    /// Measure these engines, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "sled,lsm")]
    engines: Vec<Engine>,
    /// Run once for each of these sizes per node. Defaults to 200,2000 on sled and 400,4000 on LSM.
    #[arg(long, value_delimiter = ',')]
    megabytes: Vec<u64>,
    /// Start each node with this --memory.
    #[arg(long, default_value_t = 512)]
    memory_mib: u64,
    /// Limit each node and its page cache with a cgroup. Defaults to --memory-mib; 0 disables it.
    #[arg(long)]
    hard_limit_mib: Option<u64>,
    /// Load the keys in this order.
    #[arg(long, default_value = "random")]
    key_order: KeyOrder,
    /// Send this many client operations per second, but at most a third of the peak.
    #[arg(long, default_value_t = 500)]
    rate: u32,
    /// Skip the backup, the restore and the steps on the restored keyspace.
    #[arg(long)]
    skip_backup: bool,
    /// Write size-sled.md and size-lsm.md in this directory.
    #[arg(long, value_name = "DIR", default_value = "docs/performance")]
    output: PathBuf,
}

impl Args {
    fn sizes(&self, engine: Engine) -> &[u64] {
        match engine {
            _ if !self.megabytes.is_empty() => self.megabytes.as_slice(),
            Engine::Sled => &[200, 2000],
            Engine::Lsm => &[400, 4000],
        }
    }

    fn hard_limit(&self) -> Option<u64> {
        let limit = self.hard_limit_mib.unwrap_or(self.memory_mib);
        (limit > 0).then_some(limit)
    }
}

#[derive(Clone, Copy)]
enum Step {
    Load,
    ClientsOnly,
    Restart(&'static str),
    Repair,
    Join,
    CleanUp,
    Replace(&'static str),
    BackUp,
    Restore,
    VerifyRestored,
    DeleteHalf,
    Verify,
    DropRestored,
}

impl Step {
    fn needs_backup(self) -> bool {
        matches!(self, Step::BackUp | Step::Restore | Step::VerifyRestored | Step::DropRestored)
    }
}

/// The client load during a step.
#[derive(Clone, Copy)]
enum Clients {
    Off,
    Peak,
    ThirdOfPeak,
    /// The load of `--rate`.
    Light,
}

const STEPS: [(&str, Step, Clients); 15] = [
    ("Load", Step::Load, Clients::Off),
    ("Replace a node, without clients", Step::Replace("node-2"), Clients::Off),
    ("Peak load", Step::ClientsOnly, Clients::Peak),
    ("Restart after `kill -9`", Step::Restart("node-1"), Clients::Light),
    ("Repair", Step::Repair, Clients::Light),
    ("A third of peak load", Step::ClientsOnly, Clients::ThirdOfPeak),
    ("Join a fourth node, at that load", Step::Join, Clients::ThirdOfPeak),
    ("Reclaim space after the join, at that load", Step::CleanUp, Clients::ThirdOfPeak),
    ("Replace a node", Step::Replace("node-1"), Clients::Light),
    ("Back up", Step::BackUp, Clients::Light),
    ("Restore into a new keyspace", Step::Restore, Clients::Light),
    ("Verify that keyspace", Step::VerifyRestored, Clients::Off),
    ("Delete half of the rows", Step::DeleteHalf, Clients::Light),
    ("Verify", Step::Verify, Clients::Off),
    ("Drop the restored keyspace, until idle", Step::DropRestored, Clients::Off),
];

pub(crate) async fn run(args: Args) -> Result<()> {
    ensure!(args.rate > 0 && !args.megabytes.contains(&0), "a rate or size must be at least 1");
    check_free_space(&args)?;
    fs::create_dir_all(&args.output)?;
    let mut result = Ok(());
    for &engine in &args.engines {
        let mut report = Report::create(&args, engine)?;
        for &megabytes in args.sizes(engine) {
            let mut run = SizeRun::start(&args, engine, megabytes).await?;
            if let Err(error) = run.measure_steps(&mut report).await {
                report.append(&format!("\n**The run failed** ({error})."))?;
                run.cluster.print_logs();
                eprintln!("{error:#}");
                // The other engine is still worth measuring.
                result = Err(error);
                break;
            }
        }
    }
    result
}

fn check_free_space(args: &Args) -> Result<()> {
    let free = setup::free_megabytes()?;
    for &engine in &args.engines {
        // A keyspace has three replicas with the engine's overhead. The restore adds a second one.
        let per_keyspace: u64 = if engine == Engine::Sled { 12 } else { 5 };
        let factor = if args.skip_backup { per_keyspace } else { 2 * per_keyspace + 1 };
        for &megabytes in args.sizes(engine) {
            let needed = factor * megabytes + FIXED_DISK_MEGABYTES;
            ensure!(free >= needed, "TMPDIR has {free} of {needed} MB free; reduce --megabytes");
        }
    }
    Ok(())
}

/// The Markdown page of one engine. It is printed and saved line by line.
struct Report(File);

impl Report {
    fn create(args: &Args, engine: Engine) -> Result<Report> {
        let version = setup::read_version(&args.binary)?;
        let name = engine.name();
        let path = args.output.join(format!("size-{}.md", name.to_lowercase()));
        let mut report = Report(File::create(path)?);
        let limit = match args.hard_limit() {
            Some(limit) => format!("a hard limit of {limit} MiB, including its page cache"),
            None => "no hard limit".to_owned(),
        };
        report.append(&format!(
            "<!-- Generated by `cargo xtask size`. Do not edit. -->\n\n\
             # Operations at size: {name}\n\n\
             Coterie {version} was measured on {}. All nodes and clients shared one machine:\n{}.\n\
             Each node had `--memory {}MiB` and {limit}.\n\
             The keys were loaded in {} order. Memory and disk are those of the largest node.\n\
             [Performance](../performance.md#storage-engines-and-data-size) explains the method.",
            setup::today(),
            setup::describe_machine(),
            args.memory_mib,
            args.key_order.name()
        ))?;
        Ok(report)
    }

    fn append(&mut self, text: &str) -> Result<()> {
        println!("{text}");
        Ok(writeln!(self.0, "{text}")?)
    }
}

/// The steps on one engine at one size.
struct SizeRun<'a> {
    args: &'a Args,
    disk_use: DiskSampler,
    cluster: OperatedCluster,
    backups: TempDir,
    load: ClientLoad,
    megabytes: u64,
    rows: u64,
    peak_per_second: f64,
    /// The clients' rows that were acknowledged before the backup started.
    backed_up_rows: Vec<u64>,
}

impl<'a> SizeRun<'a> {
    async fn start(args: &'a Args, engine: Engine, megabytes: u64) -> Result<SizeRun<'a>> {
        let options = NodeOptions {
            binary: args.binary.clone(),
            flags: vec![engine.flag(), format!("--memory={}MiB", args.memory_mib)],
            hard_limit_mib: args.hard_limit(),
            preload: None,
        };
        let cluster = OperatedCluster::start(options).await?;
        let rows = row_count(megabytes, VALUE_BYTES);
        Ok(SizeRun {
            args,
            load: ClientLoad::new(cluster.addresses()[0], rows)?,
            disk_use: DiskSampler::start(cluster.directory()),
            cluster,
            backups: tempfile::tempdir()?,
            megabytes,
            rows,
            peak_per_second: 0.0,
            backed_up_rows: Vec::new(),
        })
    }

    async fn measure_steps(&mut self, report: &mut Report) -> Result<()> {
        report.append(&format!("\n## {} MB per node\n\n{TABLE_HEADER}", self.megabytes))?;
        let mut backup_error = None;
        for (name, step, clients) in STEPS {
            if (self.args.skip_backup || backup_error.is_some()) && step.needs_backup() {
                continue;
            }
            match self.measure_step(name, step, clients).await.context(name) {
                // The other steps are still worth measuring.
                Err(error) if step.needs_backup() => {
                    eprintln!("{error:#}");
                    backup_error = Some(error);
                }
                row => report.append(&row?)?,
            }
        }
        backup_error.map_or(Ok(()), Err)?;
        report.append(&format!(
            "\nNo key was lost or wrong among {} loaded rows, half of them deleted, and {} writes\n\
             that were acknowledged during the steps.",
            self.rows,
            self.load.acknowledged_rows().await.len()
        ))
    }

    /// Runs a step beside its clients, and returns its row of the table.
    async fn measure_step(&mut self, name: &str, step: Step, clients: Clients) -> Result<String> {
        if matches!(step, Step::ClientsOnly | Step::Replace(_)) {
            self.cluster.settle(SETTLE_TIMEOUT).await?;
        }
        let load = self.load.clone();
        let monitor: Arc<BenchMonitor> = Arc::default();
        let third = self.peak_per_second / 3.0;
        let light = third.min(f64::from(self.args.rate));
        let requests = async {
            let rate = match clients {
                Clients::Off => return None,
                Clients::Peak => None,
                Clients::ThirdOfPeak => Some(third),
                Clients::Light => Some(light),
            };
            Some(load.run(rate, &monitor).await)
        };
        let work = async {
            let result = self.perform(step).await;
            monitor.stop();
            result
        };
        let (requests, result) = tokio::join!(requests, work);
        // If a node has exited, that is the cause of any other error.
        self.cluster.check_running()?;
        let seconds = result?.as_secs_f64();

        if let Some(requests) = &requests {
            ensure!(requests.missing == 0, "{} reads found a lost or wrong key", requests.missing);
            for (kind, errors) in &requests.errors {
                eprintln!("{} requests failed with {kind}: {}", errors.count, errors.example);
            }
            if matches!(clients, Clients::Peak) {
                ensure!(requests.operations > 0, "no request succeeded");
                self.peak_per_second = requests.per_second;
            }
        }
        let disk_use = self.disk_use.take();
        let speed = match (step, clients) {
            // In these steps, a node receives exactly the loaded rows.
            (Step::Load | Step::Replace(_), Clients::Off) => {
                format!(" ({} MB/s)", format_number(self.megabytes as f64 / seconds))
            }
            _ => String::new(),
        };
        Ok(format!(
            "| {name}{speed} | {seconds:.1} | {} | {} | {} | {} |",
            self.cluster.take_peak_memory_mib()?,
            disk_use.peak_bytes / 1_000_000,
            disk_use.current_bytes / 1_000_000,
            requests.as_ref().map(client_cells).unwrap_or_default().join(" | ")
        ))
    }

    /// Performs a step and returns its duration.
    async fn perform(&mut self, step: Step) -> Result<Duration> {
        let started = Instant::now();
        let nodes = self.cluster.addresses();
        let bulk = BulkClient { nodes, keyspace: "default", value_bytes: VALUE_BYTES };
        let backups = self.backups.path().display().to_string();
        let deleted_rows = (1..self.rows).step_by(2);
        match step {
            Step::Load => match self.args.key_order {
                KeyOrder::Random => bulk.apply(RowAction::Write, scattered(self.rows)).await?,
                KeyOrder::Ascending => bulk.apply(RowAction::Write, 0..self.rows).await?,
            },
            Step::ClientsOnly => tokio::time::sleep(CLIENTS_ONLY_DURATION).await,
            Step::Restart(node) => self.cluster.kill_and_restart(node).await?,
            Step::Repair => {
                eprint!("{}", self.cluster.cli_with_retries(&["repair", "--full"]).await?);
            }
            Step::Join => return self.cluster.join().await,
            Step::CleanUp => self.disk_use.wait_until_reclaimed().await,
            Step::Replace(node) => return self.cluster.replace(node).await,
            Step::BackUp => {
                self.backed_up_rows = self.load.acknowledged_rows().await;
                self.cluster.cli(&["backup", "create", &backups]).await?;
            }
            Step::Restore => {
                let command = ["restore", backups.as_str(), "-k", "default", "--into", "restored"];
                self.cluster.cli(&command).await?;
            }
            Step::VerifyRestored => {
                let restored = BulkClient { keyspace: "restored", ..bulk };
                let rows = (0..self.rows).chain(self.backed_up_rows.iter().copied());
                restored.apply(RowAction::ExpectValue, rows).await?;
            }
            Step::DeleteHalf => bulk.apply(RowAction::Delete, deleted_rows).await?,
            Step::Verify => {
                let rows = (0..self.rows).step_by(2).chain(self.load.acknowledged_rows().await);
                bulk.apply(RowAction::ExpectValue, rows).await?;
                bulk.apply(RowAction::ExpectMissing, deleted_rows).await?;
            }
            Step::DropRestored => {
                self.cluster.cli(&["keyspace", "drop", "restored", "--purge", "--yes"]).await?;
                self.disk_use.wait_until_reclaimed().await;
                self.cluster.settle(DROP_TIMEOUT).await?;
            }
        }
        Ok(started.elapsed())
    }
}

/// Returns the last cells of a step's row. A request that was too late to be sent counts as failed.
fn client_cells(requests: &BenchReport) -> [String; 4] {
    let p99 = |report: &OpReport| format_number(report.latency.p99_us as f64 / 1e3);
    [
        format_number(requests.per_second),
        requests.get.as_ref().map(p99).unwrap_or_default(),
        requests.put.as_ref().map(p99).unwrap_or_default(),
        (requests.failed_count() + requests.dropped).to_string(),
    ]
}
