//! Compares Coterie with etcd and Redis on this machine. All three sync every write to disk.
//!
//! ```text
//! cargo bench --bench rivals -- --seconds 5 --rounds 3
//! ```
//!
//! The output has two tables. The first shows throughput, latency and server CPU time for unary
//! gRPC calls and for pipelined RESP commands. The second compares `coterie_client::Client` with
//! etcd's API. `--json` also reports a bare gRPC server as a baseline.
//!
//! The etcd and Redis binaries are looked up in `PATH` (Debian packages `etcd-server` and
//! `redis-server`). A system whose binary is missing is skipped with a note. Workloads are
//! interleaved and ratios are computed within a round, so that background noise affects both sides.
//! All servers and the load generator share this machine's cores, and the servers that are not
//! being measured are idle.
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

mod client;
mod etcd;
mod members;
mod redis;
mod strong;
mod summary;

use std::collections::BTreeMap;
use std::env;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use coterie::cli::bench::grpc::{ClusterTarget, RequestOptions};
use coterie::cli::bench::report::BenchReport;
use coterie::cli::bench::{BenchMonitor, BenchPlan, BenchTarget, StopCondition, run};
use coterie_client::Level;
use coterie_node::config::threads_per_node;
use coterie_test_support::bench::AnyError;
use coterie_test_support::bench::cluster::BenchCluster;
use coterie_test_support::bench::echo::{self, EchoServer};
use coterie_test_support::bench::process::CpuTime;

use crate::client::SharedClient;
use crate::etcd::EtcdTarget;
use crate::members::EtcdCluster;
use crate::redis::{PIPELINE_DEPTH, RedisServer, RespTarget};
use crate::summary::{Measurement, Summary};

/// How long the workload runs before each measurement, to open connections and warm caches.
const WARMUP: Duration = Duration::from_secs(1);
/// Number of nodes in the Coterie and etcd clusters.
const NODES: usize = 3;
/// Number of connections in the unary gRPC and pipelined RESP workloads. Each connection has one
/// caller.
const CONNECTIONS: usize = 64;
/// Numbers of concurrent callers to measure in the workloads where all callers share one client.
const CALLERS: [usize; 2] = [64, 1024];
/// Number of distinct keys.
const KEYS: u64 = 10_000;

/// Compare Coterie with etcd and Redis.
#[derive(Debug, Parser)]
struct Args {
    /// Path of the etcd binary. Defaults to the one in PATH.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// Path of the redis-server binary. Defaults to the one in PATH.
    #[arg(long)]
    redis: Option<PathBuf>,
    /// Run only the workloads whose names contain this text, such as "strong PUT".
    #[arg(long, default_value = "")]
    only: String,
    /// Duration of each measurement, in seconds.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Number of times to measure each workload. The median result is reported.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Size of each value, in bytes.
    #[arg(long, default_value_t = 100)]
    value_size: usize,
    /// Print all results as JSON.
    #[arg(long)]
    json: bool,
    /// Instead of benchmarking, run the baseline gRPC server, which does no work, on this address.
    #[arg(long, hide = true)]
    echo_server: Option<SocketAddr>,
    /// Ignored. `cargo bench` passes this flag to every benchmark.
    #[arg(long, hide = true)]
    bench: bool,
}

/// The system under test.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum BenchmarkedSystem {
    /// A gRPC server that does no work.
    Bare,
    /// A quorum keyspace.
    Quorum,
    /// A strong keyspace.
    Strong,
    Etcd,
    Redis,
}

/// How requests are sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum RequestStyle {
    /// gRPC, with one call in flight per connection.
    Unary,
    /// RESP, with several commands in flight per connection.
    Pipelined,
    /// The client library: all callers share one connection to each node.
    Client,
}

/// A workload that is measured in each round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Workload {
    system: BenchmarkedSystem,
    style: RequestStyle,
    is_write: bool,
    callers: usize,
}

/// The baseline workload: gRPC calls to a server that does no work. The server CPU time of other
/// workloads is also reported as a multiple of this workload's.
const ECHO_WORKLOAD: Workload = Workload {
    system: BenchmarkedSystem::Bare,
    style: RequestStyle::Unary,
    is_write: false,
    callers: CONNECTIONS,
};

impl fmt::Display for Workload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let system = match self.system {
            BenchmarkedSystem::Bare => "bare",
            BenchmarkedSystem::Quorum => "quorum",
            BenchmarkedSystem::Strong => "strong",
            BenchmarkedSystem::Etcd => "etcd",
            BenchmarkedSystem::Redis => "Redis",
        };
        let style = match self.style {
            RequestStyle::Unary => "over unary gRPC",
            RequestStyle::Pipelined => "over pipelined RESP",
            RequestStyle::Client => "through a shared client",
        };
        let operation = if self.is_write { "PUT" } else { "GET" };
        write!(f, "{system} {operation} {style}, {} callers", self.callers)
    }
}

/// Returns all workloads in the order in which they run. Workloads that are compared with each
/// other run close together, so that they see similar machine noise.
fn workloads() -> Vec<Workload> {
    let mut workloads = vec![ECHO_WORKLOAD];
    for is_write in [true, false] {
        let combinations = [
            (BenchmarkedSystem::Quorum, RequestStyle::Unary),
            (BenchmarkedSystem::Quorum, RequestStyle::Pipelined),
            (BenchmarkedSystem::Strong, RequestStyle::Unary),
            (BenchmarkedSystem::Strong, RequestStyle::Pipelined),
            (BenchmarkedSystem::Etcd, RequestStyle::Unary),
            (BenchmarkedSystem::Redis, RequestStyle::Pipelined),
        ];
        workloads.extend(combinations.map(|(system, style)| Workload {
            system,
            style,
            is_write,
            callers: CONNECTIONS,
        }));
    }
    for callers in CALLERS {
        for is_write in [true, false] {
            let systems = [BenchmarkedSystem::Strong, BenchmarkedSystem::Etcd];
            workloads.extend(systems.map(|system| Workload {
                system,
                style: RequestStyle::Client,
                is_write,
                callers,
            }));
        }
    }
    workloads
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
    let etcd = find_binary("etcd", &args.etcd);
    let redis = find_binary("redis-server", &args.redis);
    let mut bench = BenchRunner {
        args,
        echo: echo::start(0).await?,
        nodes: BenchCluster::start(NODES, threads_per_node(NODES)).await?,
        etcd: None,
        redis: None,
    };
    strong::create_keyspace(&bench.nodes.client_addresses()).await?;
    if let Some(binary) = &etcd {
        bench.etcd = Some(EtcdCluster::start(binary, NODES).await?);
    }
    if let Some(binary) = &redis {
        bench.redis = Some(RedisServer::start(binary).await?);
    }
    let is_installed = |workload: &Workload| match workload.system {
        BenchmarkedSystem::Etcd => etcd.is_some(),
        BenchmarkedSystem::Redis => redis.is_some(),
        BenchmarkedSystem::Bare | BenchmarkedSystem::Quorum | BenchmarkedSystem::Strong => true,
    };
    let is_selected = |workload: &Workload| {
        *workload == ECHO_WORKLOAD || workload.to_string().contains(&args.only)
    };
    let workloads: Vec<Workload> = workloads()
        .into_iter()
        .filter(|workload| is_installed(workload) && is_selected(workload))
        .collect();
    let mut measured: BTreeMap<Workload, Vec<Measurement>> = BTreeMap::new();
    for round in 1..=args.rounds {
        for workload in &workloads {
            eprintln!("round {round} of {}: {workload}", args.rounds);
            measured
                .entry(*workload)
                .or_default()
                .push(bench.measure_workload(*workload, round == 1).await?);
        }
    }
    let programs =
        [version_line("etcd", etcd.as_deref())?, version_line("redis-server", redis.as_deref())?];
    let summary = Summary { measured, programs };
    println!("{}", if args.json { summary.to_json()? } else { summary.to_markdown() });
    Ok(())
}

/// Returns the `explicit` path if there is one. Otherwise, looks up the binary `name` in `PATH`.
fn find_binary(name: &str, explicit: &Option<PathBuf>) -> Option<PathBuf> {
    let paths = env::var_os("PATH").unwrap_or_default();
    let found = || env::split_paths(&paths).map(|path| path.join(name)).find(|path| path.is_file());
    explicit.clone().or_else(found)
}

/// Returns the first line that `binary --version` prints. If `binary` is `None`, returns a note
/// that the program `name` was not found and was skipped.
fn version_line(name: &str, binary: Option<&Path>) -> Result<String, AnyError> {
    let Some(binary) = binary else {
        return Ok(format!("{name} was skipped: not found in PATH"));
    };
    let output = Command::new(binary).arg("--version").output()?;
    let text = String::from_utf8(output.stdout)?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// Formats a key number as a 16-byte key, such as `key-000000000042`.
fn format_key(number: u64) -> String {
    format!("key-{number:012}")
}

/// Returns a value of length `bytes` for the caller with index `caller` to write. Its contents
/// depend on the index.
fn value_for_caller(caller: usize, bytes: usize) -> Bytes {
    (0..bytes).map(|index| (caller + 7 * index) as u8).collect()
}

/// Runs workloads against the servers that are being compared.
struct BenchRunner<'a> {
    args: &'a Args,
    echo: EchoServer,
    nodes: BenchCluster,
    etcd: Option<EtcdCluster>,
    redis: Option<RedisServer>,
}

impl BenchRunner<'_> {
    /// Measures a workload. If `preload` is set, every key is written first.
    async fn measure_workload(
        &self,
        workload: Workload,
        preload: bool,
    ) -> Result<Measurement, AnyError> {
        let value_bytes = self.args.value_size;
        match (workload.system, workload.style) {
            (BenchmarkedSystem::Etcd, style) => {
                let members = self.etcd.as_ref().ok_or("etcd is not running")?.addresses();
                let connections =
                    if style == RequestStyle::Client { 1 } else { CONNECTIONS.div_ceil(NODES) };
                let target = EtcdTarget::connect(&members, connections, value_bytes).await?;
                self.run_workload(workload, &target, preload).await
            }
            (_, RequestStyle::Client) => {
                let target = SharedClient::connect(self.nodes.client_addresses(), value_bytes)?;
                self.run_workload(workload, &target, preload).await
            }
            (system, RequestStyle::Pipelined) => {
                let servers = match &self.redis {
                    Some(redis) if system == BenchmarkedSystem::Redis => vec![redis.address],
                    _ => self.node_addresses()?,
                };
                let keyspace = (system == BenchmarkedSystem::Strong).then_some(strong::KEYSPACE);
                let target = RespTarget { servers, keyspace, value_bytes };
                self.run_workload(workload, &target, preload).await
            }
            (system, RequestStyle::Unary) => {
                self.run_workload(workload, &self.connect_grpc_target(system).await?, preload).await
            }
        }
    }

    fn node_addresses(&self) -> Result<Vec<SocketAddr>, AnyError> {
        Ok(self
            .nodes
            .client_addresses()
            .iter()
            .map(|address| address.parse::<SocketAddr>())
            .collect::<Result<_, _>>()?)
    }

    /// Connects the generated gRPC client, with one connection per caller.
    async fn connect_grpc_target(
        &self,
        system: BenchmarkedSystem,
    ) -> Result<ClusterTarget, AnyError> {
        let (addresses, level, keyspace) = match system {
            BenchmarkedSystem::Bare => (vec![self.echo.address.to_string()], None, ""),
            BenchmarkedSystem::Strong => (self.nodes.client_addresses(), None, strong::KEYSPACE),
            _ => (self.nodes.client_addresses(), Some(Level::Quorum), ""),
        };
        let options = RequestOptions {
            connections: CONNECTIONS.div_ceil(addresses.len()),
            value_bytes: self.args.value_size,
            level,
            r: 0,
            w: 0,
            timeout: None,
            retry_elsewhere: false,
            keyspace: keyspace.to_owned(),
        };
        Ok(ClusterTarget::connect(&addresses, options).await?)
    }

    async fn run_workload<T: BenchTarget>(
        &self,
        workload: Workload,
        target: &T,
        preload: bool,
    ) -> Result<Measurement, AnyError> {
        // One pipelined call covers `PIPELINE_DEPTH` keys.
        let keys_per_call =
            if workload.style == RequestStyle::Pipelined { PIPELINE_DEPTH } else { 1 };
        let plan = BenchPlan {
            read_ratio: if workload.is_write { 0.0 } else { 1.0 },
            keys: KEYS / keys_per_call,
            skew: None,
            rate: None,
            concurrency: workload.callers,
            stop: StopCondition::After(WARMUP),
            warmup: Duration::ZERO,
            preload,
            seed: 1,
        };
        let monitor = Arc::new(BenchMonitor::default());
        run(&plan, target, &monitor).await;
        let before = self.sample_cpu_time(workload.system)?;
        let stop = StopCondition::After(Duration::from_secs(self.args.seconds));
        let report = run(&BenchPlan { stop, preload: false, ..plan }, target, &monitor).await;
        let after = self.sample_cpu_time(workload.system)?;
        ensure_run_succeeded(workload, &report)?;
        Ok(Measurement::new(&report, keys_per_call as f64, before, after))
    }

    fn sample_cpu_time(&self, system: BenchmarkedSystem) -> Result<CpuSample, AnyError> {
        let server = match system {
            BenchmarkedSystem::Bare => self.echo.cpu_time()?,
            BenchmarkedSystem::Quorum | BenchmarkedSystem::Strong => self.nodes.total_cpu_time()?,
            BenchmarkedSystem::Etcd => {
                self.etcd.as_ref().ok_or("etcd is not running")?.total_cpu_time()?
            }
            BenchmarkedSystem::Redis => {
                self.redis.as_ref().ok_or("Redis is not running")?.cpu_time()?
            }
        };
        Ok(CpuSample { server, client: CpuTime::of_process(std::process::id())? })
    }
}

/// The CPU time that the servers and the load generator have used up to one instant.
#[derive(Clone, Copy)]
struct CpuSample {
    server: CpuTime,
    client: CpuTime,
}

/// Fails if the run had errors, which would make its results meaningless.
fn ensure_run_succeeded(workload: Workload, report: &BenchReport) -> Result<(), AnyError> {
    if report.failed_count() > 0 || report.operations == 0 || report.missing > 0 {
        let errors = &report.errors;
        let missing = report.missing;
        return Err(format!(
            "workload {workload} did not run cleanly: errors {errors:?}, {missing} keys not found"
        )
        .into());
    }
    Ok(())
}
