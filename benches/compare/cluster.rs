//! Starts three servers of a product, and reports their resource usage.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use coterie_proto::v1;
use coterie_proto::v1::admin_client::AdminClient;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::net::TcpStream;
use tonic::transport::{Channel, Endpoint};

use crate::compare::etcd::EtcdClient;
use crate::compare::plan::{KeyspaceKind, NODES, Product, ROUND_TRIP_MS, System};
use crate::compare::resp::{self, Connection};
use crate::process::{ServerProcess, free_address, server_command, wait_until, wait_with_timeout};

/// A cluster is idle if it uses at most [`MAX_IDLE_CPU`] in an interval of this length.
const IDLE_INTERVAL: Duration = Duration::from_millis(80);
const MAX_IDLE_CPU: Duration = Duration::from_millis(20);
/// How long to wait for a flush to start or end. A throttled flush can take up to 16 times as long
/// as an unthrottled one.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(90);

/// A local cluster. Dropping it kills the servers and deletes their data.
pub(crate) struct BenchCluster {
    servers: Vec<Server>,
    _directory: TempDir,
}

struct Server {
    address: SocketAddr,
    log: PathBuf,
    command: Command,
    process: ServerProcess,
}

/// The resources that all servers of a cluster have used since they started.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) cpu: Duration,
    pub(super) disk_write_bytes: u64,
}

impl BenchCluster {
    /// Starts a cluster and waits until it is ready. `flags` are passed to every server.
    pub(crate) async fn start(
        product: Product,
        binary: &Path,
        flags: &[&str],
    ) -> Result<BenchCluster> {
        BenchCluster::start_with_launcher(product, binary, flags, &[]).await
    }

    /// Like [`Self::start`], but prefixes the command line of the first server with `launcher`.
    pub(super) async fn start_with_launcher(
        product: Product,
        binary: &Path,
        flags: &[&str],
        launcher: &[&Path],
    ) -> Result<BenchCluster> {
        let directory = tempfile::Builder::new().prefix("coterie-bench-").tempdir()?;
        let addresses = || (0..NODES).map(|_| free_address()).collect::<Result<Vec<_>>>();
        let layout = Layout { clients: addresses()?, peers: addresses()? };
        let mut servers = Vec::new();
        for (index, &address) in layout.clients.iter().enumerate() {
            let data = directory.path().join(index.to_string());
            fs::create_dir(&data)?;
            let log = data.with_extension("log");
            let output = File::create(&log)?;
            let mut words = if index == 0 { launcher.to_vec() } else { Vec::new() };
            words.push(binary);
            let mut command = server_command(words[0]);
            command.args(&words[1..]);
            command.args(match product {
                Product::Coterie | Product::Baseline => layout.coterie_arguments(index, &data),
                Product::Regions => layout.regions_arguments(index, &data),
                Product::Etcd => layout.etcd_arguments(index, &data),
                Product::Valkey => layout.valkey_arguments(index, &data),
                Product::Minimal => layout.minimal_arguments(index, &data),
            });
            command.args(flags).stdout(output.try_clone()?).stderr(output);
            let process = ServerProcess::spawn(&mut command)?;
            servers.push(Server { address, log, command, process });
        }
        let mut cluster = BenchCluster { servers, _directory: directory };
        let ready = match product {
            Product::Coterie | Product::Regions | Product::Baseline => {
                create_keyspaces(&layout.clients).await
            }
            Product::Etcd => wait_for_etcd(&layout.clients).await,
            Product::Valkey => wait_for_valkey(layout.clients[0]).await,
            Product::Minimal => wait_for_ports(&layout.clients).await,
        };
        cluster.check_running()?;
        ready.map(|()| cluster)
    }

    /// Returns the client addresses of all servers.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(|server| server.address).collect()
    }

    /// Returns the addresses that the callers of a system use. For a Redis database, the first is
    /// that of the leader.
    pub(super) async fn entry_points(&self, system: System) -> Result<Vec<SocketAddr>> {
        let mut addresses = self.addresses();
        if system.product.is_coterie() && system.keyspace == KeyspaceKind::Database {
            let node = addresses[0];
            let find = async || find_leader(node, system.keyspace.name(), "ready").await;
            let leader = wait_until("the database has a leader", find).await?;
            addresses.sort_by_key(|address| *address != leader);
        }
        // The followers of these products accept no writes, or would add a simulated round trip.
        if matches!(system.product, Product::Valkey | Product::Minimal | Product::Regions) {
            addresses.truncate(1);
        }
        Ok(addresses)
    }

    /// Waits until the number of Coterie nodes that are flushing a memtable is within `nodes`.
    pub(super) async fn wait_for_flushing_nodes(&self, nodes: RangeInclusive<usize>) -> Result<()> {
        let goal = format!("{} to {} nodes are flushing", nodes.start(), nodes.end());
        wait_with_timeout(&goal, FLUSH_TIMEOUT, async || {
            let mut flushing = 0;
            for server in &self.servers {
                let mut admin = connect_admin(server.address).await?;
                let activities = admin.status(v1::StatusRequest {}).await?.into_inner().activities;
                let engine = activities.iter().find(|activity| activity.name == "engine");
                let engine = engine.context("the status does not include the engine")?;
                flushing += usize::from(engine.state != "idle");
            }
            ensure!(nodes.contains(&flushing), "{flushing} nodes are flushing");
            Ok(())
        })
        .await
    }

    pub(super) fn signal_first_server(&self, signal: Signal) -> Result<()> {
        self.servers[0].process.signal(signal)
    }

    /// Starts the first server again with the same data, and does not wait until it is ready.
    pub(super) fn restart_first_server(&mut self) -> Result<()> {
        let server = &mut self.servers[0];
        server.process.kill();
        server.process = ServerProcess::spawn(&mut server.command)?;
        Ok(())
    }

    /// Fails if a server has exited. The other two might still serve requests, at a lower cost.
    pub(super) fn check_running(&mut self) -> Result<()> {
        for server in &mut self.servers {
            if let Some(status) = server.process.exit_status()? {
                let log = fs::read_to_string(&server.log).unwrap_or_default();
                eprintln!("last line of the server log: {}", log.lines().last().unwrap_or("none"));
                bail!("a server exited ({status})");
            }
        }
        Ok(())
    }

    pub(crate) fn usage(&self) -> Result<Usage> {
        let mut usage = Usage::default();
        for server in &self.servers {
            usage.cpu += server.process.cpu_time()?;
            usage.disk_write_bytes += server.process.proc_field("io", "write_bytes:")?;
        }
        Ok(usage)
    }

    /// Waits until the servers have finished their background work, or for at most `timeout`.
    /// Returns their usage at that time.
    pub(crate) async fn settle(&self, timeout: Duration) -> Result<Usage> {
        settle_all(&[self], timeout).await?;
        self.usage()
    }
}

/// Waits until all clusters are idle in the same interval, or for at most `timeout`.
pub(super) async fn settle_all(clusters: &[&BenchCluster], timeout: Duration) -> Result<()> {
    let cpu_times = || -> Result<Vec<Duration>> {
        clusters.iter().map(|cluster| cluster.usage().map(|usage| usage.cpu)).collect()
    };
    let started = Instant::now();
    let mut before = cpu_times()?;
    loop {
        tokio::time::sleep(IDLE_INTERVAL).await;
        let after = cpu_times()?;
        let mut used = after.iter().zip(&before).map(|(new, old)| new.saturating_sub(*old));
        if used.all(|cpu| cpu <= MAX_IDLE_CPU) || started.elapsed() > timeout {
            return Ok(());
        }
        before = after;
    }
}

/// Describes what the flags in this file mean for durability and consistency.
pub(super) fn describe_durability(product: Product) -> &'static str {
    match product {
        Product::Coterie => {
            "Three nodes. A write is acknowledged when two replicas have synced it to their WAL. \
             Quorum reads use R = 2, and strong reads are linearizable, without leases"
        }
        Product::Regions => "The same, with simulated latency between the nodes",
        Product::Baseline => "A previous version of Coterie, with the same settings",
        Product::Etcd => {
            "Three members. A write is acknowledged when two members have synced it to their WAL. \
             Reads are linearizable"
        }
        Product::Valkey => {
            "One primary and two replicas, all with `appendfsync always`. A write is acknowledged \
             when the primary alone has synced it, so a failover can lose it. Reads involve only \
             the primary. With `WAIT 1`, one replica has also received the write"
        }
        Product::Minimal => {
            "Three processes that only append to a log. A write is acknowledged when the leader \
             and one follower have synced it"
        }
    }
}

/// What the command line of each server is derived from.
///
/// The arguments only form the cluster and make Valkey durable. They must not tune any product.
struct Layout {
    clients: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
}

impl Layout {
    fn coterie_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let mut arguments = vec![
            "serve".to_owned(),
            format!("--name=node-{index}"),
            format!("--data-dir={}", data.display()),
            format!("--listen={}", self.clients[index]),
            format!("--peer-listen={}", self.peers[index]),
            format!("--expected-nodes={NODES}"),
        ];
        if index > 0 {
            arguments.push(format!("--seeds={}", self.peers[0]));
        }
        arguments
    }

    fn regions_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let mut arguments = self.coterie_arguments(index, data);
        arguments.push(format!("--region=region-{index}"));
        arguments.push(format!("--simulated-region-latency={}ms", ROUND_TRIP_MS / 2));
        arguments
    }

    fn etcd_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let members = self.peers.iter().enumerate();
        let members: Vec<String> =
            members.map(|(index, peer)| format!("member-{index}=http://{peer}")).collect();
        vec![
            format!("--name=member-{index}"),
            format!("--data-dir={}", data.join("etcd").display()),
            format!("--listen-client-urls=http://{}", self.clients[index]),
            format!("--advertise-client-urls=http://{}", self.clients[index]),
            format!("--listen-peer-urls=http://{}", self.peers[index]),
            format!("--initial-advertise-peer-urls=http://{}", self.peers[index]),
            format!("--initial-cluster={}", members.join(",")),
        ]
    }

    fn valkey_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let mut line = format!(
            "--bind 127.0.0.1 --port {} --appendonly yes --appendfsync always",
            self.clients[index].port()
        );
        if index > 0 {
            line += &format!(" --replicaof 127.0.0.1 {}", self.clients[0].port());
        }
        let data = data.to_string_lossy();
        line.split(' ').chain(["--dir", &data]).map(str::to_owned).collect()
    }

    fn minimal_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let mut arguments = vec![
            "minimal-replica".to_owned(),
            format!("--data-dir={}", data.display()),
            format!("--listen={}", self.clients[index]),
            format!("--peer-listen={}", self.peers[index]),
        ];
        if index == 0 {
            arguments.extend(self.peers[1..].iter().map(|peer| format!("--follower={peer}")));
        }
        arguments
    }
}

/// Waits until all nodes are ready, and each of them reports the others as up.
pub(crate) async fn wait_for_coterie(nodes: &[SocketAddr]) -> Result<()> {
    for node in nodes {
        wait_until("the nodes form a cluster", async || {
            let mut admin = connect_admin(*node).await?;
            let status = admin.status(v1::StatusRequest {}).await?.into_inner();
            let up = status.members.iter().filter(|member| member.state == "up").count();
            ensure!(up == nodes.len(), "{up} nodes are up");
            ensure!(status.serving.is_some_and(|serving| serving.ready), "a node is not ready");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

/// Waits until all nodes are ready, and creates the strong keyspace.
pub(crate) async fn prepare_coterie(nodes: &[SocketAddr]) -> Result<()> {
    wait_for_coterie(nodes).await?;
    let request = v1::CreateKeyspaceRequest {
        name: "strong".to_owned(),
        mode: v1::Mode::Strong.into(),
        ..Default::default()
    };
    connect_admin(nodes[0]).await?.create_keyspace(request).await?;
    Ok(())
}

/// Waits until all nodes are ready, and creates the strong keyspace and Redis database 0.
async fn create_keyspaces(nodes: &[SocketAddr]) -> Result<()> {
    prepare_coterie(nodes).await?;
    wait_until("the first write has created the database", async || {
        let mut connection = Connection::open(nodes[0], None).await?;
        connection.call(&[b"SET", b"ready", b"1"]).await.map(drop)
    })
    .await
}

/// Returns the client address of the node that leads the shard of `key`.
pub(super) async fn find_leader(node: SocketAddr, keyspace: &str, key: &str) -> Result<SocketAddr> {
    let request = v1::OwnersRequest {
        key: key.to_owned(),
        keyspace: keyspace.to_owned(),
        ..Default::default()
    };
    let owners = connect_admin(node).await?.owners(request).await?.into_inner().owners;
    let leader = owners.iter().find(|owner| owner.role == "leader");
    Ok(leader.context("there is no leader")?.client_address.parse()?)
}

/// Returns the shard of each key in a strong keyspace.
pub(super) async fn find_shards(
    node: SocketAddr,
    keyspace: &str,
    keys: impl Iterator<Item = String>,
) -> Result<Vec<u32>> {
    let mut admin = connect_admin(node).await?;
    let mut shards = Vec::new();
    for key in keys {
        let keyspace = keyspace.to_owned();
        let request = v1::OwnersRequest { key, keyspace, ..Default::default() };
        shards.push(admin.owners(request).await?.into_inner().partition);
    }
    Ok(shards)
}

/// Returns a channel that connects when it is first used. Coterie and etcd get the same options.
pub(crate) fn grpc_channel(server: SocketAddr) -> Result<Channel> {
    Ok(Endpoint::from_shared(format!("http://{server}"))?.tcp_nodelay(true).connect_lazy())
}

async fn connect_admin(node: SocketAddr) -> Result<AdminClient<Channel>> {
    Ok(AdminClient::new(Channel::from_shared(format!("http://{node}"))?.connect().await?))
}

/// Waits until every member serves a linearizable read, which requires a leader.
async fn wait_for_etcd(members: &[SocketAddr]) -> Result<()> {
    for &member in members {
        let read =
            async || Ok(EtcdClient::new(grpc_channel(member)?).get("ready".to_owned()).await?);
        wait_until("etcd has a leader", read).await?;
    }
    Ok(())
}

async fn wait_for_valkey(primary: SocketAddr) -> Result<()> {
    wait_until("Valkey's replicas are connected", async || {
        let online = resp::replication_info(primary).await?.matches("state=online").count();
        ensure!(online == NODES - 1, "{online} replicas are online");
        Ok(())
    })
    .await
}

async fn wait_for_ports(servers: &[SocketAddr]) -> Result<()> {
    for &server in servers {
        let connect = async || Ok(TcpStream::connect(server).await.map(drop)?);
        wait_until("the server accepts connections", connect).await?;
    }
    Ok(())
}
