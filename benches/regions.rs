//! Measures the latency of requests in a cluster with distant regions: `cargo xtask regions`.
//!
//! * **Requests at `local_quorum`**, relative to the same requests in a cluster with one region.
//! * **Strong writes from the leader region**, relative to one round trip between regions.
//!
//! One client has one request in flight. It alternates between the two clusters, so that the work of
//! the remote replicas, which share the machine, affects both equally.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coterie_client::{Client, Keyspace};
use coterie_proto::v1;
use tempfile::TempDir;

use crate::compare::cluster::wait_for_coterie;
use crate::process::{ServerProcess, free_address, server_command, wait_until};
use crate::transactions::percentile_ms;

/// The region of the client, and of the strong keyspace's leader.
const HOME_REGION: &str = "eu";
/// The number of nodes in each region. Every node has a replica of every key.
const ONE_REGION: [(&str, u32); 1] = [(HOME_REGION, 3)];
const THREE_REGIONS: [(&str, u32); 3] = [(HOME_REGION, 3), ("us", 3), ("ap", 1)];

const LOCAL_KEYSPACE: &str = "local";
const STRONG_KEYSPACE: &str = "strong";
const KEYS: usize = 256;
const VALUE: &str = "a value of a typical size for a session or a shopping cart";
const WARM_UP: Duration = Duration::from_secs(2);

/// The options of `cargo xtask regions`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure this `coterie` binary.
    #[arg(long, value_name = "PATH")]
    binary: PathBuf,
    /// Delay the messages between regions by this long in each direction.
    #[arg(long, default_value = "40ms", value_parser = humantime::parse_duration)]
    latency: Duration,
    /// Run each of the two measurements for this long.
    #[arg(long, default_value = "10s", value_parser = humantime::parse_duration)]
    duration: Duration,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    let near = RegionalCluster::start(&args, &ONE_REGION).await?;
    let distant = RegionalCluster::start(&args, &THREE_REGIONS).await?;
    let baseline = near.create_local_keyspace().await?;
    let local = distant.create_local_keyspace().await?;
    let strong = distant.create_strong_keyspace().await?;

    measure_local_requests([&local, &baseline], WARM_UP).await?;
    let [local, baseline] = measure_local_requests([&local, &baseline], args.duration).await?;
    measure_writes(&strong, WARM_UP).await?;
    let strong = measure_writes(&strong, args.duration).await?;

    println!("| Request | Baseline | p50, ms | Ratio | p99, ms | Ratio |");
    println!("|---|---|---|---|---|---|");
    print_row("Write at `local_quorum` | One region", local.writes, baseline.writes);
    print_row("Read at `local_quorum` | One region", local.reads, baseline.reads);
    print_row("Strong write | One round trip", strong, vec![2 * args.latency]);
    Ok(())
}

/// The latency of each request to one keyspace.
#[derive(Default)]
struct Latencies {
    writes: Vec<Duration>,
    reads: Vec<Duration>,
}

/// Writes and reads one key in each keyspace in turn, at least once.
async fn measure_local_requests(
    keyspaces: [&Keyspace; 2],
    duration: Duration,
) -> Result<[Latencies; 2]> {
    let mut results = <[Latencies; 2]>::default();
    let deadline = Instant::now() + duration;
    for key in keys() {
        for (keyspace, latencies) in keyspaces.iter().zip(&mut results) {
            let started = Instant::now();
            keyspace.put(&key, VALUE).await.context("a write failed")?;
            latencies.writes.push(started.elapsed());

            let started = Instant::now();
            let value = keyspace.get(&key).await.context("a read failed")?;
            latencies.reads.push(started.elapsed());
            ensure!(value.is_some(), "{key} is missing after it was written");
        }
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(results)
}

/// Returns the latency of at least one write.
async fn measure_writes(keyspace: &Keyspace, duration: Duration) -> Result<Vec<Duration>> {
    let mut latencies = Vec::new();
    let deadline = Instant::now() + duration;
    for key in keys() {
        let started = Instant::now();
        keyspace.put(&key, VALUE).await.context("a strong write failed")?;
        latencies.push(started.elapsed());
        if Instant::now() >= deadline {
            break;
        }
    }
    Ok(latencies)
}

fn keys() -> impl Iterator<Item = String> {
    (0..KEYS).cycle().map(|number| format!("key:{number}"))
}

fn print_row(labels: &str, mut measured: Vec<Duration>, mut baseline: Vec<Duration>) {
    measured.sort_unstable();
    baseline.sort_unstable();
    print!("| {labels} |");
    for percent in [50, 99] {
        let measured_ms = percentile_ms(&measured, percent);
        let baseline_ms = percentile_ms(&baseline, percent);
        print!(" {measured_ms:.2} / {baseline_ms:.2} | {:.2} |", measured_ms / baseline_ms);
    }
    println!();
}

/// A local cluster and a client in [`HOME_REGION`]. Dropping it kills the nodes and deletes their
/// data.
struct RegionalCluster {
    client: Client,
    regions: &'static [(&'static str, u32)],
    _nodes: Vec<ServerProcess>,
    _directory: TempDir,
}

impl RegionalCluster {
    /// Starts the given number of nodes in each region, and waits until all of them are ready.
    async fn start(
        args: &Args,
        regions: &'static [(&'static str, u32)],
    ) -> Result<RegionalCluster> {
        let directory = tempfile::Builder::new().prefix("coterie-bench-").tempdir()?;
        let node_count: u32 = regions.iter().map(|(_, count)| count).sum();
        let mut nodes = Vec::new();
        let mut addresses = Vec::new();
        let mut seed = None;
        for (region, count) in regions {
            for zone in 0..*count {
                let name = format!("{region}-{zone}");
                let address = free_address()?;
                let peer_address = free_address()?;
                let mut command = server_command(&args.binary);
                command
                    .args(["serve", "--log-level=error", "--worker-threads=1", "--partitions=32"])
                    .arg(format!("--name={name}"))
                    .arg(format!("--region={region}"))
                    .arg(format!("--zone=zone-{zone}"))
                    .arg(format!("--simulated-region-latency={}ms", args.latency.as_millis()))
                    .arg(format!("--data-dir={}", directory.path().join(&name).display()))
                    .arg(format!("--listen={address}"))
                    .arg(format!("--peer-listen={peer_address}"))
                    .arg(format!("--expected-nodes={node_count}"))
                    .args(seed.map(|seed| format!("--seeds={seed}")));
                nodes.push(ServerProcess::spawn(&mut command)?);
                addresses.push(address);
                seed.get_or_insert(peer_address);
            }
        }
        wait_for_coterie(&addresses).await?;
        let addresses = addresses.iter().map(ToString::to_string);
        let client = Client::builder().nodes(addresses).region(HOME_REGION).connect()?;
        Ok(RegionalCluster { client, regions, _nodes: nodes, _directory: directory })
    }

    /// Creates a quorum keyspace whose default levels are `local_quorum`.
    async fn create_local_keyspace(&self) -> Result<Keyspace> {
        self.create_keyspace(v1::CreateKeyspaceRequest {
            name: LOCAL_KEYSPACE.to_owned(),
            read_level: v1::Level::LocalQuorum.into(),
            write_level: v1::Level::LocalQuorum.into(),
            ..Default::default()
        })
        .await
    }

    /// Creates a strong keyspace whose leader is in [`HOME_REGION`], which has no majority.
    async fn create_strong_keyspace(&self) -> Result<Keyspace> {
        let request = v1::CreateKeyspaceRequest {
            name: STRONG_KEYSPACE.to_owned(),
            mode: v1::Mode::Strong.into(),
            shards: Some(1),
            leader_region: Some(HOME_REGION.to_owned()),
            ..Default::default()
        };
        self.create_keyspace(request).await
    }

    /// Creates a keyspace with a replica on every node, and waits until it accepts writes.
    async fn create_keyspace(&self, mut request: v1::CreateKeyspaceRequest) -> Result<Keyspace> {
        let replicas = self.regions.iter().map(|(region, count)| ((*region).to_owned(), *count));
        request.region_replicas = replicas.collect();
        let keyspace = self.client.keyspace(&request.name);
        self.client.admin().send(request).await?;
        wait_until("the keyspace accepts writes", async || Ok(keyspace.put("ready", "1").await?))
            .await?;
        Ok(keyspace)
    }
}
