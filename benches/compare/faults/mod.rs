//! Measures the latency that clients see while one server of three is faulty: `cargo xtask faults`.
//!
//! Each system first runs the [`load`] on a healthy cluster, and then on a new cluster for each
//! fault. [`report`] renders the results. `docs/performance.md` explains the method.

mod etcd_failover;
mod load;
mod report;

use std::fs;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::Signal;

use crate::compare::cluster::{BenchCluster, find_leader, grpc_channel};
use crate::compare::faults::load::{CpuTicks, LoadClient, Sample, calibrate_rate, run_load};
use crate::compare::faults::report::{Fault, FaultRun, LEAD_IN, Report, SYNC_DELAY, SystemResults};
use crate::compare::plan::{ETCD, Product, QUORUM, STRONG, System};
use crate::compare::target::format_key;
use crate::compare::testbed::preload;
use crate::compare::{etcd, find_peer, markdown, setup};
use crate::counters::nodes::sum_series;
use crate::process::{http_get, wait_until};

/// How long a new client runs before it is measured, to connect and to find the leaders.
const WARMUP: Duration = Duration::from_secs(1);
/// Replaces [`WARMUP`] before a fault in a strong keyspace. The preload saturates the cluster, which
/// lengthens the nodes' failure timeouts for this long.
const STRONG_FAULT_WARMUP: Duration = Duration::from_secs(10);
/// Number of keys among which every shard of the strong keyspace very likely has one.
const SAMPLED_KEYS: u64 = 100;

/// The options of `cargo xtask faults`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Path of the coterie binary to measure.
    #[arg(long, value_name = "PATH")]
    binary: PathBuf,
    /// Path of the etcd binary. Defaults to the one in target/peers/bin, or else in PATH.
    #[arg(long, value_name = "PATH")]
    etcd: Option<PathBuf>,
    /// Send this many requests per second. By default, each system gets the rate that leaves half
    /// of the CPU idle.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    rate: Option<u32>,
    /// Measure the healthy cluster, each fault and each recovery for this long.
    #[arg(long, default_value = "7s")]
    duration: humantime::Duration,
    /// Write README.md and docs/ in this directory instead of the repository.
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
}

/// Measures all systems and writes the results. A run that fails does not stop the others.
pub(crate) async fn run(args: Args) -> Result<()> {
    let duration: Duration = args.duration.into();
    ensure!(duration.as_secs() > 0, "--duration must be at least 1s");
    let etcd = args.etcd.clone().map_or_else(|| find_peer("etcd"), Ok)?;
    let slow_disk = SlowDisk::build()?;
    let mut report = Report {
        coterie_version: setup::read_version(&args.binary)?,
        etcd_version: setup::read_version(&etcd)?,
        duration,
        systems: Vec::new(),
    };
    let mut failures = Vec::new();
    for system in [QUORUM, STRONG, ETCD] {
        let binary = if system == ETCD { &etcd } else { &args.binary };
        let subject = Subject { system, binary, duration, slow_disk: &slow_disk };
        let name = system.name();
        eprintln!("{name}: healthy");
        let mut results = match subject.measure_healthy(args.rate).await {
            Ok(results) => results,
            Err(error) => {
                failures.push(format!("{name}: {error:#}"));
                continue;
            }
        };
        for fault in Fault::ALL {
            eprintln!("{name}: {}, at {} requests per second", fault.name(), results.rate);
            match subject.measure_fault(fault, results.rate).await {
                Ok(samples) => results.faults.push(FaultRun { fault, samples }),
                Err(error) => failures.push(format!("{name}, {}: {error:#}", fault.name())),
            }
        }
        report.systems.push(results);
    }
    publish(&report, args.output.as_deref().unwrap_or(Path::new(".")))?;
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}

/// Prints the tables, and writes them and the chart below `root`.
fn publish(report: &Report, root: &Path) -> Result<()> {
    let section = report.to_markdown();
    println!("{section}");
    let images = root.join("docs/images");
    fs::create_dir_all(&images)?;
    fs::write(images.join(report::CHART_FILE), report.to_svg())?;
    markdown::write_section(&root.join("docs/performance.md"), "faults", &section)?;
    markdown::write_section(&root.join("README.md"), "faults", &report.to_readme())
}

/// A system that is being measured. The victim of each fault is its first server.
struct Subject<'a> {
    system: System,
    binary: &'a Path,
    duration: Duration,
    slow_disk: &'a SlowDisk,
}

impl Subject<'_> {
    async fn measure_healthy(&self, rate: Option<u32>) -> Result<SystemResults> {
        let mut cluster = self.start_cluster(&[]).await?;
        let servers = cluster.addresses();
        let client = LoadClient::new(self.system, &servers).await?;
        let rate = match rate {
            Some(rate) => rate,
            None => calibrate_rate(&client).await?,
        };
        run_load(&client, rate, Instant::now(), WARMUP).await?;

        let counts_before = RequestCounts::read(self.system.product, &servers).await?;
        let ticks_before = CpuTicks::read()?;
        let healthy = run_load(&client, rate, Instant::now(), self.duration).await?;
        let idle_share = CpuTicks::read()?.idle_share_since(ticks_before);
        let counts = RequestCounts::read(self.system.product, &servers).await?;
        cluster.check_running()?;

        let share = |count: u64| count as f64 / healthy.len() as f64;
        let extra_request_share = share(counts.received - counts_before.received) - 1.0;
        let replica_hedge_share = share(counts.replica_hedges - counts_before.replica_hedges);
        Ok(SystemResults {
            system: self.system,
            rate,
            idle_share,
            extra_request_share,
            replica_hedge_share,
            healthy,
            faults: Vec::new(),
        })
    }

    /// Runs the load through the lead-in, the fault and the recovery.
    async fn measure_fault(&self, fault: Fault, rate: u32) -> Result<Vec<Sample>> {
        // The launcher adds a little to every sync, so the other runs do not use it.
        let launcher = [self.slow_disk.launcher.as_path(), self.slow_disk.switch.as_path()];
        let launcher: &[&Path] = if fault == Fault::SlowDisk { &launcher } else { &[] };
        let mut cluster = self.start_cluster(launcher).await?;
        let servers = cluster.addresses();
        wait_until("the victim is a leader", async || self.ensure_victim_leads(&servers).await)
            .await?;
        let client = LoadClient::new(self.system, &servers).await?;
        let warmup = if self.system == STRONG { STRONG_FAULT_WARMUP } else { WARMUP };
        run_load(&client, rate, Instant::now(), warmup).await?;

        let origin = Instant::now();
        let load = run_load(&client, rate, origin, LEAD_IN + 2 * self.duration);
        let inject = self.inject_and_heal(&mut cluster, fault, origin + LEAD_IN);
        let (samples, injected) = tokio::join!(load, inject);
        injected?;
        cluster.check_running()?;
        if fault == Fault::Kill {
            // Otherwise, the figures of the recovery would be those of the two other servers. The
            // counters of a restarted server start at zero.
            let counts = RequestCounts::read(self.system.product, &servers[..1]).await?;
            ensure!(counts.received > 0, "the victim did not return in time; raise --duration");
        }
        samples
    }

    async fn start_cluster(&self, launcher: &[&Path]) -> Result<BenchCluster> {
        let product = self.system.product;
        let cluster =
            BenchCluster::start_with_launcher(product, self.binary, &[], launcher).await?;
        preload(&cluster, self.system).await?;
        Ok(cluster)
    }

    /// Makes the victim etcd's leader, or checks that it leads a shard of the strong keyspace.
    async fn ensure_victim_leads(&self, servers: &[SocketAddr]) -> Result<()> {
        if self.system == ETCD {
            let members = servers.iter().copied().map(grpc_channel);
            return etcd::make_first_member_leader(&members.collect::<Result<Vec<_>>>()?).await;
        }
        if self.system == QUORUM {
            return Ok(());
        }
        let victim = servers[0];
        for key in (0..SAMPLED_KEYS).map(format_key) {
            if find_leader(victim, self.system.keyspace.name(), &key).await? == victim {
                return Ok(());
            }
        }
        bail!("the victim leads no shard")
    }

    async fn inject_and_heal(
        &self,
        cluster: &mut BenchCluster,
        fault: Fault,
        start: Instant,
    ) -> Result<()> {
        tokio::time::sleep_until(start.into()).await;
        match fault {
            Fault::Kill => cluster.signal_first_server(Signal::KILL)?,
            Fault::Freeze => cluster.signal_first_server(Signal::STOP)?,
            Fault::SlowDisk => fs::write(&self.slow_disk.switch, "")?,
        }
        tokio::time::sleep_until((start + self.duration).into()).await;
        match fault {
            Fault::Kill => cluster.restart_first_server(),
            Fault::Freeze => cluster.signal_first_server(Signal::CONT),
            Fault::SlowDisk => Ok(fs::remove_file(&self.slow_disk.switch)?),
        }
    }
}

/// The compiled `slow_disk.c`.
struct SlowDisk {
    launcher: PathBuf,
    /// Syncs are slow while this file exists.
    switch: PathBuf,
    _directory: tempfile::TempDir,
}

impl SlowDisk {
    fn build() -> Result<SlowDisk> {
        let directory = tempfile::tempdir()?;
        let launcher = directory.path().join("slow_disk");
        let source = launcher.with_extension("c");
        fs::write(&source, include_str!("slow_disk.c"))?;
        let delay = format!("-DDELAY_MS={}", SYNC_DELAY.as_millis());
        let mut compiler = Command::new("cc");
        compiler.args(["-pthread", delay.as_str(), "-o"]).arg(&launcher).arg(source);
        setup::read_output(&mut compiler)?;
        Ok(SlowDisk { launcher, switch: directory.path().join("is-slow"), _directory: directory })
    }
}

/// The request counters in the metrics of all servers.
#[derive(Default)]
struct RequestCounts {
    /// Requests from clients, including their hedges and retries.
    received: u64,
    /// Reads that a Coterie coordinator sent to an additional replica.
    replica_hedges: u64,
}

impl RequestCounts {
    async fn read(product: Product, servers: &[SocketAddr]) -> Result<RequestCounts> {
        let mut counts = RequestCounts::default();
        for server in servers {
            let text = http_get(&format!("http://{server}/metrics")).await?;
            let sum =
                |name: &str| sum_series(&text, name).with_context(|| format!("no metric {name}"));
            if product == Product::Etcd {
                counts.received += sum("grpc_server_started_total")?;
            } else {
                counts.received += sum("coterie_requests_total")?;
                counts.replica_hedges += sum("coterie_reads_hedged_total")?;
            }
        }
        Ok(counts)
    }
}
