//! Measures a Redis database with default settings on three local nodes: `cargo xtask redis`.
//!
//! Each result compares two loads that run alternately, so that both see the same machine:
//!
//! * **The usual rate limiter** on one key, relative to a plain `INCR`.
//! * **Writes to a large collection**, relative to writes to a collection of ten elements.
//!
//! The connections are spread over all Coterie nodes, and each has one request in flight.

use std::net::SocketAddr;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use tokio::task::JoinSet;

use crate::compare::cluster::BenchCluster;
use crate::compare::plan::Product;
use crate::compare::resp::{Connection, encode_command};
use crate::process::wait_until;

const CONNECTIONS: usize = 50;
const SMALL_COLLECTION_LEN: u64 = 10;
/// The number of elements that one command adds while a collection is filled.
const FILL_BATCH_LEN: u64 = 1000;
const WARM_UP: Duration = Duration::from_millis(500);
/// How long to wait for background work after a measurement. Its CPU time is counted.
const MAX_SETTLE_TIME: Duration = Duration::from_secs(1);
/// How long to wait for background work after a collection has been filled.
const MAX_FILL_SETTLE_TIME: Duration = Duration::from_secs(60);

/// The options of `cargo xtask redis`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure this `coterie` binary.
    #[arg(long, value_name = "PATH")]
    binary: PathBuf,
    /// Run only these parts, separated by commas.
    #[arg(long, value_name = "PART", value_delimiter = ',')]
    only: Vec<Part>,
    /// Fill each large collection with this many elements.
    #[arg(long, default_value_t = 1_000_000)]
    elements: u64,
    /// Measure each load this many times.
    #[arg(long, default_value = "3")]
    rounds: NonZero<usize>,
    /// Run each measurement for this long.
    #[arg(long, default_value = "2s", value_parser = humantime::parse_duration)]
    duration: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    RateLimiter,
    Collections,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let is_selected = |part| args.only.is_empty() || args.only.contains(&part);
    println!("| Load | Baseline | Requests per second | Throughput ratio | CPU per request, µs |");
    println!("|---|---|---|---|---|");
    if is_selected(Part::RateLimiter) {
        let coterie = Database::start(&args.binary).await?;
        let baseline = coterie.load(Request::Increment);
        let result = compare(&args, coterie.load(Request::RateLimit), baseline).await?;
        println!("| Rate limiter | `INCR` | {result} |");
    }
    if is_selected(Part::Collections) {
        for kind in CollectionKind::ALL {
            // A new cluster for each kind keeps the results independent of their order.
            let coterie = Database::start(&args.binary).await?;
            coterie.fill(kind, "small", SMALL_COLLECTION_LEN).await?;
            coterie.fill(kind, "large", args.elements).await?;
            let load = |key| coterie.load(Request::AddAndRemove { kind, key });
            let result = compare(&args, load("large"), load("small")).await?;
            println!(
                "| `{}`, {} elements | {SMALL_COLLECTION_LEN} elements | {result} |",
                kind.add_command(),
                args.elements
            );
        }
    }
    Ok(())
}

/// Measures both loads in each round, and returns the medians as three cells of a table.
async fn compare(args: &Args, load: Load<'_>, baseline: Load<'_>) -> Result<String> {
    load.measure(WARM_UP).await?;
    baseline.measure(WARM_UP).await?;
    let mut rounds = Vec::new();
    for _ in 0..args.rounds.get() {
        rounds.push(Round {
            load: load.measure(args.duration).await?,
            baseline: baseline.measure(args.duration).await?,
        });
    }
    let sorted = |figure: fn(&Round) -> f64| {
        let mut figures: Vec<f64> = rounds.iter().map(figure).collect();
        figures.sort_by(f64::total_cmp);
        figures
    };
    let middle = rounds.len() / 2;
    let ratios = sorted(|round| round.load.per_second / round.baseline.per_second);
    Ok(format!(
        "{:.0} / {:.0} | {:.2} ({:.2}–{:.2}) | {:.0} / {:.0}",
        sorted(|round| round.load.per_second)[middle],
        sorted(|round| round.baseline.per_second)[middle],
        ratios[middle],
        ratios[0],
        ratios[ratios.len() - 1],
        sorted(|round| round.load.cpu_micros)[middle],
        sorted(|round| round.baseline.cpu_micros)[middle],
    ))
}

struct Round {
    load: Measurement,
    baseline: Measurement,
}

struct Measurement {
    per_second: f64,
    /// The CPU time of all servers per request.
    cpu_micros: f64,
}

/// Database 0 of a local cluster.
struct Database {
    cluster: BenchCluster,
    addresses: Vec<SocketAddr>,
}

impl Database {
    async fn start(binary: &Path) -> Result<Database> {
        let cluster = BenchCluster::start(Product::Coterie, binary, &[]).await?;
        let addresses = cluster.addresses();
        for &address in &addresses {
            wait_until("the database accepts writes with a TTL", async || {
                send(&mut Connection::open(address, None).await?, "SET ready 1 EX 3600").await
            })
            .await?;
        }
        Ok(Database { cluster, addresses })
    }

    fn load(&self, request: Request) -> Load<'_> {
        Load { database: self, request }
    }

    /// Creates a collection of `len` elements.
    async fn fill(&self, kind: CollectionKind, key: &str, len: u64) -> Result<()> {
        let mut connection = Connection::open(self.addresses[0], None).await?;
        for first in (0..len).step_by(FILL_BATCH_LEN as usize) {
            let members = first..len.min(first + FILL_BATCH_LEN);
            let elements: Vec<String> = members.map(|member| kind.element(member)).collect();
            let command = format!("{} {key} {}", kind.add_command(), elements.join(" "));
            send(&mut connection, &command).await.context("cannot fill the collection")?;
        }
        self.cluster.settle(MAX_FILL_SETTLE_TIME).await.map(drop)
    }
}

/// One kind of request, sent to one database.
struct Load<'a> {
    database: &'a Database,
    request: Request,
}

impl Load<'_> {
    /// Runs the load for `duration`. Fails if any reply is an error.
    async fn measure(&self, duration: Duration) -> Result<Measurement> {
        let Database { cluster, addresses } = self.database;
        let mut connections = Vec::new();
        for &address in addresses.iter().cycle().take(CONNECTIONS) {
            connections.push(Connection::open(address, None).await?);
        }
        let cpu_before = cluster.usage()?.cpu;
        let started = Instant::now();
        let mut clients = JoinSet::new();
        for connection in connections {
            clients.spawn(send_until(connection, self.request, started + duration));
        }
        let requests = clients.join_all().await.into_iter().sum::<Result<u64>>()? as f64;
        let per_second = requests / started.elapsed().as_secs_f64();
        let cpu = cluster.settle(MAX_SETTLE_TIME).await?.cpu.saturating_sub(cpu_before);
        Ok(Measurement { per_second, cpu_micros: cpu.as_micros() as f64 / requests })
    }
}

/// Returns the number of requests that were sent.
async fn send_until(mut connection: Connection, request: Request, end: Instant) -> Result<u64> {
    let mut count = 0;
    while Instant::now() < end {
        for commands in request.generate() {
            send(&mut connection, &commands).await?;
            count += 1;
        }
    }
    Ok(count)
}

/// Sends commands as one pipeline. Semicolons separate the commands, and spaces their arguments.
async fn send(connection: &mut Connection, commands: &str) -> Result<()> {
    let mut encoded = Vec::new();
    let mut count = 0;
    for command in commands.split(';') {
        let arguments: Vec<&[u8]> = command.split_ascii_whitespace().map(str::as_bytes).collect();
        encode_command(&mut encoded, &arguments);
        count += 1;
    }
    connection.pipeline(&encoded, count).await.map(drop)
}

#[derive(Clone, Copy)]
enum Request {
    Increment,
    RateLimit,
    /// Adds a new element, and then removes one, so that the collection keeps its size.
    AddAndRemove {
        kind: CollectionKind,
        key: &'static str,
    },
}

impl Request {
    /// Returns the next requests of a client, each in the format of [`send`].
    fn generate(self) -> Vec<String> {
        let number: u64 = rand::random();
        match self {
            Request::Increment => vec!["INCR counter".to_owned()],
            Request::RateLimit => vec!["MULTI; INCR rate; EXPIRE rate 60 NX; EXEC".to_owned()],
            Request::AddAndRemove { kind, key } => vec![
                format!("{} {key} {}", kind.add_command(), kind.element(number)),
                kind.removal(key, number),
            ],
        }
    }
}

#[derive(Clone, Copy)]
enum CollectionKind {
    Hash,
    Set,
    SortedSet,
    List,
}

impl CollectionKind {
    const ALL: [Self; 4] = [Self::Hash, Self::Set, Self::SortedSet, Self::List];

    fn add_command(self) -> &'static str {
        match self {
            Self::Hash => "HSET",
            Self::Set => "SADD",
            Self::SortedSet => "ZADD",
            Self::List => "LPUSH",
        }
    }

    /// Returns the arguments that add `member`.
    fn element(self, member: u64) -> String {
        match self {
            Self::Hash => format!("{member:020} value"),
            Self::Set | Self::List => format!("{member:020}"),
            Self::SortedSet => format!("{} {member:020}", rand::random::<u32>()),
        }
    }

    /// Returns the command that removes `member`, or the oldest item of a list.
    fn removal(self, key: &str, member: u64) -> String {
        match self {
            Self::Hash => format!("HDEL {key} {member:020}"),
            Self::Set => format!("SREM {key} {member:020}"),
            Self::SortedSet => format!("ZREM {key} {member:020}"),
            Self::List => format!("RPOP {key}"),
        }
    }
}
