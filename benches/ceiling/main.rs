//! Measures how close a cluster's throughput comes to the ceiling that gRPC itself imposes.
//! Compares a bare tonic server, which does no work, with three real nodes, using the same payload,
//! callers and connections.
//!
//! ```text
//! cargo bench --bench ceiling -- --seconds 5 --rounds 3 --json
//! ```
//!
//! Workloads are interleaved, and each is compared with the bare server in the same round, so that
//! background noise affects both sides of the comparison. The servers and the load generator share
//! this machine's cores.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

mod report;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use coterie::cli::bench::grpc::{ClusterTarget, RequestOptions};
use coterie::cli::bench::report::BenchReport;
use coterie::cli::bench::{BenchMonitor, BenchPlan, StopCondition, run};
use coterie_client::Level;
use coterie_node::config::threads_per_node;
use coterie_test_support::bench::AnyError;
use coterie_test_support::bench::cluster::BenchCluster;
use coterie_test_support::bench::echo;
use coterie_test_support::bench::process::CpuTime;

use crate::report::{IdleUsage, Measurement, Summary};

/// How long the workload runs before each measurement, to open connections and warm caches.
const WARMUP: Duration = Duration::from_secs(1);
/// How long to wait after the last workload, so that the nodes finish their background work before
/// their idle CPU usage is measured.
const SETTLE_TIME: Duration = Duration::from_secs(3);
/// Length of the period over which the CPU usage of the idle nodes is measured.
const IDLE_TIME: Duration = Duration::from_secs(10);

/// Compare a cluster with a bare gRPC server.
#[derive(Debug, Parser)]
struct Args {
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of times to measure each workload. The median result is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Number of concurrent operations.
    #[arg(long, default_value_t = 64)]
    callers: usize,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 100)]
    value_size: usize,
    /// Number of distinct keys.
    #[arg(long, default_value_t = 10_000)]
    keys: u64,
    /// Number of nodes in the cluster. The load generator opens one connection to each node, and
    /// equally many to the bare server.
    #[arg(long, default_value_t = 3)]
    nodes: usize,
    /// Print JSON.
    #[arg(long)]
    json: bool,
    /// Instead of benchmarking, run the baseline gRPC server, which does no work, on this address.
    #[arg(long, hide = true)]
    echo_server: Option<std::net::SocketAddr>,
    /// Ignored. `cargo bench` passes this flag to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// A workload that is measured in each round. The `Echo` workloads run against the bare gRPC
/// server. The others run against the cluster, at the consistency level in their name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Workload {
    EchoGet,
    GetOne,
    GetQuorum,
    EchoPut,
    PutQuorum,
}

impl Workload {
    const ALL: [Workload; 5] = [
        Workload::EchoGet,
        Workload::GetOne,
        Workload::GetQuorum,
        Workload::EchoPut,
        Workload::PutQuorum,
    ];

    fn name(self) -> &'static str {
        match self {
            Workload::EchoGet => "bare GET",
            Workload::GetOne => "GET at ONE",
            Workload::GetQuorum => "GET at QUORUM",
            Workload::EchoPut => "bare PUT",
            Workload::PutQuorum => "PUT at QUORUM",
        }
    }

    /// Returns the workload that this one is compared with: the same operation (get or put), sent
    /// to the bare gRPC server.
    fn baseline(self) -> Workload {
        if self.is_write() { Workload::EchoPut } else { Workload::EchoGet }
    }

    fn is_write(self) -> bool {
        matches!(self, Workload::EchoPut | Workload::PutQuorum)
    }

    fn targets_bare_server(self) -> bool {
        self == self.baseline()
    }

    fn consistency_level(self) -> Option<Level> {
        match self {
            Workload::GetOne => Some(Level::One),
            Workload::GetQuorum | Workload::PutQuorum => Some(Level::Quorum),
            Workload::EchoGet | Workload::EchoPut => None,
        }
    }
}

fn main() -> Result<(), AnyError> {
    let args = Args::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    match args.echo_server {
        Some(address) => runtime.block_on(echo::serve(address, args.value_size)),
        None => runtime.block_on(run_benchmark(&args)),
    }
}

async fn run_benchmark(args: &Args) -> Result<(), AnyError> {
    let echo = echo::start(args.value_size).await?;
    let nodes = BenchCluster::start(args.nodes, threads_per_node(args.nodes)).await?;
    let fresh_bytes = nodes.resident_bytes_per_node()?;
    let bench = BenchRunner { args, echo: &echo, nodes: &nodes };
    bench.preload_keys().await?;
    let mut measured: BTreeMap<Workload, Vec<Measurement>> = BTreeMap::new();
    for round in 1..=args.rounds {
        for workload in Workload::ALL {
            eprintln!("round {round} of {}: {}", args.rounds, workload.name());
            measured.entry(workload).or_default().push(bench.measure_workload(workload).await?);
        }
    }
    eprintln!("idle");
    let idle = measure_idle_usage(&nodes, fresh_bytes).await?;
    let summary = Summary::new(&measured, idle);
    println!("{}", if args.json { summary.to_json()? } else { summary.to_text() });
    Ok(())
}

/// Runs workloads against the cluster and the baseline server.
struct BenchRunner<'a> {
    args: &'a Args,
    echo: &'a echo::EchoServer,
    nodes: &'a BenchCluster,
}

impl BenchRunner<'_> {
    fn plan_for_workload(&self, workload: Workload, stop: StopCondition) -> BenchPlan {
        BenchPlan {
            read_ratio: if workload.is_write() { 0.0 } else { 1.0 },
            keys: self.args.keys,
            skew: None,
            rate: None,
            concurrency: self.args.callers,
            stop,
            warmup: Duration::ZERO,
            preload: false,
            seed: 1,
        }
    }

    /// Connects to the servers that `workload` measures: either the nodes or the bare gRPC server.
    /// The total number of connections is the same in both cases.
    async fn connect_target(&self, workload: Workload) -> Result<ClusterTarget, AnyError> {
        let (addresses, connections) = match workload.targets_bare_server() {
            true => (vec![self.echo.address.to_string()], self.args.nodes),
            false => (self.nodes.client_addresses(), 1),
        };
        let options = RequestOptions {
            connections,
            value_bytes: self.args.value_size,
            level: workload.consistency_level(),
            r: 0,
            w: 0,
            timeout: None,
            retry_elsewhere: false,
            keyspace: String::new(),
        };
        Ok(ClusterTarget::connect(&addresses, options).await?)
    }

    async fn preload_keys(&self) -> Result<(), AnyError> {
        let plan = self.plan_for_workload(Workload::PutQuorum, StopCondition::Operations(0));
        let plan = BenchPlan { preload: true, ..plan };
        let target = self.connect_target(Workload::PutQuorum).await?;
        run(&plan, &target, &Arc::new(BenchMonitor::default())).await;
        Ok(())
    }

    async fn measure_workload(&self, workload: Workload) -> Result<Measurement, AnyError> {
        let target = self.connect_target(workload).await?;
        let monitor = Arc::new(BenchMonitor::default());
        run(&self.plan_for_workload(workload, StopCondition::After(WARMUP)), &target, &monitor)
            .await;
        let before = self.sample_resource_usage(workload)?;
        let stop = StopCondition::After(Duration::from_secs(self.args.seconds));
        let report = run(&self.plan_for_workload(workload, stop), &target, &monitor).await;
        let after = self.sample_resource_usage(workload)?;
        ensure_run_succeeded(workload, &report)?;
        Ok(Measurement::new(&report, &before, &after))
    }

    fn sample_resource_usage(&self, workload: Workload) -> Result<ResourceSample, AnyError> {
        let bare = workload.targets_bare_server();
        Ok(ResourceSample {
            server: if bare { self.echo.cpu_time()? } else { self.nodes.total_cpu_time()? },
            client: CpuTime::of_process(std::process::id())?,
            wal_syncs: if bare { Vec::new() } else { self.nodes.wal_syncs_per_node()? },
        })
    }
}

/// The CPU time and WAL syncs accumulated up to one instant. One sample is taken before a run and
/// one after it.
struct ResourceSample {
    server: CpuTime,
    client: CpuTime,
    /// WAL syncs per node, or `None` if a node does not report the metric.
    wal_syncs: Vec<Option<f64>>,
}

/// Fails if the run had errors, which would make its results meaningless.
fn ensure_run_succeeded(workload: Workload, report: &BenchReport) -> Result<(), AnyError> {
    if report.failed_count() > 0 || report.operations == 0 || report.missing > 0 {
        let errors = &report.errors;
        let missing = report.missing;
        let message = format!(
            "workload {} did not run cleanly: errors {errors:?}, {missing} keys not found",
            workload.name()
        );
        return Err(message.into());
    }
    Ok(())
}

async fn measure_idle_usage(
    nodes: &BenchCluster,
    fresh_bytes: Vec<u64>,
) -> Result<IdleUsage, AnyError> {
    tokio::time::sleep(SETTLE_TIME).await;
    let before = nodes.cpu_time_per_node()?;
    tokio::time::sleep(IDLE_TIME).await;
    let spent = before
        .iter()
        .zip(nodes.cpu_time_per_node()?)
        .map(|(before, after)| after.duration_since(*before));
    let percent = spent.map(|spent| 100.0 * spent.as_secs_f64() / IDLE_TIME.as_secs_f64());
    Ok(IdleUsage {
        core_percent: percent.collect(),
        fresh_bytes,
        resident_bytes: nodes.resident_bytes_per_node()?,
    })
}
