//! Coterie beside etcd and Redis, in one run on this machine, all with every write synced to disk.
//!
//! ```text
//! cargo bench --bench rivals -- --seconds 5 --rounds 3
//! ```
//!
//! It prints two tables. The first has the CPU time that servers take for an operation: by gRPC,
//! one at a time, and by Redis's protocol, several in a pipeline. Its unit is an empty call of a
//! bare gRPC server in the same round, so that figures of different machines can be compared. The
//! second table has throughput and latency of `coterie::Client` against etcd's own API.
//!
//! Programs are looked for in `PATH` (Debian's packages: `etcd-server`, `redis-server`). The tables
//! leave out those that are missing, and say so. Rounds are interleaved, and ratios are taken
//! within a round, so that what else the machine does falls on both sides. All servers and the load
//! generator share this machine's cores, and the servers that are not under load idle meanwhile.

mod client;
#[allow(dead_code, reason = "the ceiling asks a cluster for more figures than this comparison")]
#[path = "../ceiling/cluster.rs"]
mod cluster;
#[path = "../ceiling/echo.rs"]
mod echo;
mod etcd;
mod members;
#[allow(dead_code, reason = "the ceiling asks a process for more figures than this comparison")]
#[path = "../ceiling/process.rs"]
mod process;
mod redis;
mod strong;
mod summary;

use std::collections::BTreeMap;
use std::env;
use std::error::Error;
use std::fmt;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use clap::Parser;
use coterie::cli::bench::grpc::{CallOptions, Cluster};
use coterie::cli::bench::report::Report;
use coterie::cli::bench::{Monitor, Plan, Stop, Target, run};
use coterie::protocol::quorum::level::Level;

use crate::client::Shared;
use crate::cluster::Nodes;
use crate::echo::EchoServer;
use crate::etcd::Etcd;
use crate::members::Members;
use crate::process::CpuTime;
use crate::redis::{DEPTH, Pipelines, Redis};
use crate::summary::{Measured, Summary};

type AnyError = Box<dyn Error>;

/// The same load before each measurement, to open connections and warm caches.
const WARMUP: Duration = Duration::from_secs(1);
/// Nodes of either cluster.
const NODES: usize = 3;
/// Connections of the first table, each with one caller.
const CONNECTIONS: usize = 64;
/// Callers of the second table, who share a client.
const CALLERS: [usize; 2] = [64, 1024];
/// Different keys.
const KEYS: u64 = 10_000;

/// Coterie beside etcd and Redis.
#[derive(Debug, Parser)]
struct Args {
    /// The etcd program; looked for in PATH when absent.
    #[arg(long)]
    etcd: Option<PathBuf>,
    /// The redis-server program; looked for in PATH when absent.
    #[arg(long)]
    redis: Option<PathBuf>,
    /// Only loads whose names contain this, such as "strong PUT".
    #[arg(long, default_value = "")]
    only: String,
    /// Seconds of each measurement.
    #[arg(long, default_value_t = 5)]
    seconds: u64,
    /// Rounds; medians are shown.
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Bytes of a value.
    #[arg(long, default_value_t = 100)]
    value_size: usize,
    /// Print all figures of all loads as JSON.
    #[arg(long)]
    json: bool,
    /// Be the bare server.
    #[arg(long, hide = true)]
    echo_server: Option<SocketAddr>,
    /// Passed by cargo.
    #[arg(long, hide = true)]
    bench: bool,
}

/// Who serves a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum System {
    /// A gRPC server that does nothing for its answers.
    Bare,
    /// A quorum keyspace.
    Quorum,
    /// A strong keyspace.
    Strong,
    Etcd,
    Redis,
}

/// How a load is sent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Way {
    /// By gRPC, one call at a time over each connection.
    Unary,
    /// By Redis's protocol, several commands at a time over each connection.
    Pipelined,
    /// As programs do: all callers share one connection to each node.
    Client,
}

/// One measurement of each round.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Load {
    system: System,
    way: Way,
    writes: bool,
    callers: usize,
}

/// Empty calls, by which servers' CPU time is told.
const ECHO: Load =
    Load { system: System::Bare, way: Way::Unary, writes: false, callers: CONNECTIONS };

impl fmt::Display for Load {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let system = match self.system {
            System::Bare => "bare",
            System::Quorum => "quorum",
            System::Strong => "strong",
            System::Etcd => "etcd",
            System::Redis => "Redis",
        };
        let way = match self.way {
            Way::Unary => "by gRPC",
            Way::Pipelined => "in pipelines",
            Way::Client => "by one client",
        };
        let operation = if self.writes { "PUT" } else { "GET" };
        write!(f, "{system} {operation} {way}, {} callers", self.callers)
    }
}

/// All loads. Those that are compared stand side by side.
fn loads() -> Vec<Load> {
    let mut loads = vec![ECHO];
    for writes in [true, false] {
        let ways = [
            (System::Quorum, Way::Unary),
            (System::Quorum, Way::Pipelined),
            (System::Strong, Way::Unary),
            (System::Strong, Way::Pipelined),
            (System::Etcd, Way::Unary),
            (System::Redis, Way::Pipelined),
        ];
        loads.extend(ways.map(|(system, way)| Load { system, way, writes, callers: CONNECTIONS }));
    }
    for callers in CALLERS {
        for writes in [true, false] {
            let systems = [System::Strong, System::Etcd];
            loads.extend(systems.map(|system| Load { system, way: Way::Client, writes, callers }));
        }
    }
    loads
}

fn main() -> Result<(), AnyError> {
    let args = Args::parse();
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build()?;
    match args.echo_server {
        Some(address) => runtime.block_on(echo::serve(address, args.value_size)),
        None => runtime.block_on(measure(&args)),
    }
}

async fn measure(args: &Args) -> Result<(), AnyError> {
    let etcd = program("etcd", &args.etcd);
    let redis = program("redis-server", &args.redis);
    let mut bench = Bench {
        args,
        echo: echo::start(0).await?,
        nodes: Nodes::start(NODES).await?,
        etcd: None,
        redis: None,
    };
    strong::create(&bench.nodes.client_addresses()).await?;
    if let Some(program) = &etcd {
        bench.etcd = Some(Members::start(program, NODES).await?);
    }
    if let Some(program) = &redis {
        bench.redis = Some(Redis::start(program).await?);
    }
    let is_there = |load: &Load| match load.system {
        System::Etcd => etcd.is_some(),
        System::Redis => redis.is_some(),
        System::Bare | System::Quorum | System::Strong => true,
    };
    let is_wanted = |load: &Load| *load == ECHO || load.to_string().contains(&args.only);
    let loads: Vec<Load> =
        loads().into_iter().filter(|load| is_there(load) && is_wanted(load)).collect();
    let mut measured: BTreeMap<Load, Vec<Measured>> = BTreeMap::new();
    for round in 1..=args.rounds {
        for load in &loads {
            eprintln!("round {round} of {}: {load}", args.rounds);
            measured.entry(*load).or_default().push(bench.measure(*load, round == 1).await?);
        }
    }
    let programs = [version("etcd", etcd.as_deref())?, version("redis-server", redis.as_deref())?];
    let summary = Summary { measured, programs };
    println!("{}", if args.json { summary.json()? } else { summary.text() });
    Ok(())
}

/// The given program, or the one of this name in `PATH`.
fn program(name: &str, given: &Option<PathBuf>) -> Option<PathBuf> {
    let paths = env::var_os("PATH").unwrap_or_default();
    let found = || env::split_paths(&paths).map(|path| path.join(name)).find(|it| it.is_file());
    given.clone().or_else(found)
}

/// The first line of what a program says of its version, or that it is left out.
fn version(name: &str, program: Option<&Path>) -> Result<String, AnyError> {
    let Some(program) = program else {
        return Ok(format!("{name} is left out: it is not in PATH"));
    };
    let output = Command::new(program).arg("--version").output()?;
    let text = String::from_utf8(output.stdout)?;
    Ok(text.lines().next().unwrap_or_default().to_owned())
}

/// The key of a number: 16 bytes.
fn key(number: u64) -> String {
    format!("key-{number:012}")
}

/// The value that a caller writes.
fn value(caller: usize, bytes: usize) -> Bytes {
    (0..bytes).map(|at| (caller + 7 * at) as u8).collect()
}

struct Bench<'a> {
    args: &'a Args,
    echo: EchoServer,
    nodes: Nodes,
    etcd: Option<Members>,
    redis: Option<Redis>,
}

impl Bench<'_> {
    /// Measures a load; `preload` has every key written before.
    async fn measure(&self, load: Load, preload: bool) -> Result<Measured, AnyError> {
        let value_bytes = self.args.value_size;
        match (load.system, load.way) {
            (System::Etcd, way) => {
                let members = self.etcd.as_ref().ok_or("etcd does not run")?.addresses();
                let connections = if way == Way::Client { 1 } else { CONNECTIONS.div_ceil(NODES) };
                let target = Etcd::connect(&members, connections, value_bytes).await?;
                self.load(load, &target, preload).await
            }
            (_, Way::Client) => {
                let target = Shared::connect(self.nodes.client_addresses(), value_bytes)?;
                self.load(load, &target, preload).await
            }
            (system, Way::Pipelined) => {
                let servers = match &self.redis {
                    Some(redis) if system == System::Redis => vec![redis.address],
                    _ => self.node_addresses()?,
                };
                let keyspace = (system == System::Strong).then_some(strong::KEYSPACE);
                let target = Pipelines { servers, keyspace, value_bytes };
                self.load(load, &target, preload).await
            }
            (system, Way::Unary) => self.load(load, &self.calls(system).await?, preload).await,
        }
    }

    fn node_addresses(&self) -> Result<Vec<SocketAddr>, AnyError> {
        Ok(self
            .nodes
            .client_addresses()
            .iter()
            .map(|it| it.parse::<SocketAddr>())
            .collect::<Result<_, _>>()?)
    }

    /// The generated client, with a connection for each caller.
    async fn calls(&self, system: System) -> Result<Cluster, AnyError> {
        let (addresses, level, keyspace) = match system {
            System::Bare => (vec![self.echo.address.to_string()], None, ""),
            System::Strong => (self.nodes.client_addresses(), None, strong::KEYSPACE),
            _ => (self.nodes.client_addresses(), Some(Level::Quorum), ""),
        };
        let options = CallOptions {
            connections: CONNECTIONS.div_ceil(addresses.len()),
            value_bytes: self.args.value_size,
            level,
            r: 0,
            w: 0,
            timeout: None,
            retry_elsewhere: false,
            keyspace: keyspace.to_owned(),
        };
        Ok(Cluster::connect(&addresses, options).await?)
    }

    async fn load<T: Target>(
        &self,
        load: Load,
        target: &T,
        preload: bool,
    ) -> Result<Measured, AnyError> {
        // Each turn of a pipeline is for as many keys.
        let turn = if load.way == Way::Pipelined { DEPTH } else { 1 };
        let plan = Plan {
            read_ratio: if load.writes { 0.0 } else { 1.0 },
            keys: KEYS / turn,
            skew: None,
            rate: None,
            callers: load.callers,
            stop: Stop::After(WARMUP),
            warmup: Duration::ZERO,
            preload,
            seed: 1,
        };
        let monitor = Arc::new(Monitor::default());
        run(&plan, target, &monitor).await;
        let before = self.sample(load.system)?;
        let stop = Stop::After(Duration::from_secs(self.args.seconds));
        let report = run(&Plan { stop, preload: false, ..plan }, target, &monitor).await;
        let after = self.sample(load.system)?;
        check(load, &report)?;
        Ok(Measured::new(&report, turn as f64, before, after))
    }

    fn sample(&self, system: System) -> Result<Sample, AnyError> {
        let server = match system {
            System::Bare => self.echo.cpu_time()?,
            System::Quorum | System::Strong => self.nodes.cpu_time()?,
            System::Etcd => self.etcd.as_ref().ok_or("etcd does not run")?.cpu_time()?,
            System::Redis => self.redis.as_ref().ok_or("Redis does not run")?.cpu_time()?,
        };
        Ok(Sample { server, client: CpuTime::of(std::process::id())? })
    }
}

/// CPU time used so far.
#[derive(Clone, Copy)]
struct Sample {
    server: CpuTime,
    client: CpuTime,
}

/// A figure that hides errors is worth nothing.
fn check(load: Load, report: &Report) -> Result<(), AnyError> {
    if report.failed() > 0 || report.operations == 0 || report.missing > 0 {
        let errors = &report.errors;
        let missing = report.missing;
        return Err(format!("{load}: errors {errors:?}, {missing} not found").into());
    }
    Ok(())
}
