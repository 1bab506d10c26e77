//! Starts three servers of a product, and reports their resource usage.

use std::fs::{self, File};
use std::net::SocketAddr;
use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use coterie_proto::v1;
use coterie_proto::v1::admin_client::AdminClient;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::compare::cgroup::MemoryCgroup;
use crate::compare::etcd::EtcdClient;
use crate::compare::plan::{DataSet, NODES, Product};
use crate::compare::resp;
use crate::process::{ServerProcess, free_address, server_command, wait_until};

/// The flags of a Coterie node for the large data set. 256 MiB is the smallest valid limit.
pub(super) const LARGE_COTERIE_FLAGS: [&str; 2] = ["--engine=lsm", "--memory=256MiB"];
/// The flags of an etcd member for the large data set. By default, etcd 3.4 keeps 100,000 Raft log
/// entries in memory, which would exceed the memory limit.
pub(super) const LARGE_ETCD_FLAGS: [&str; 2] =
    ["--snapshot-count=1000", "--quota-backend-bytes=8589934592"];

/// A cluster is idle if it uses at most [`MAX_IDLE_CPU`] in an interval of this length.
const IDLE_INTERVAL: Duration = Duration::from_millis(80);
const MAX_IDLE_CPU: Duration = Duration::from_millis(20);

/// A local cluster. Dropping it kills the servers and deletes their data.
pub(crate) struct Cluster {
    servers: Vec<Server>,
    _directory: TempDir,
}

struct Server {
    address: SocketAddr,
    log: PathBuf,
    process: ServerProcess,
    /// Declared after `process`, so that it is removed after the process has exited.
    _cgroup: Option<MemoryCgroup>,
}

/// The resources that all servers of a cluster have used since they started.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    pub(crate) cpu: Duration,
    pub(super) disk_read_bytes: u64,
}

impl Cluster {
    /// Starts a cluster and waits until it is ready. If `memory_limit` is set, each server runs in
    /// a cgroup with that many bytes.
    pub(crate) async fn start(
        product: Product,
        binary: &Path,
        data_set: DataSet,
        memory_limit: Option<u64>,
    ) -> Result<Cluster> {
        let directory = tempfile::Builder::new().prefix("coterie-bench-").tempdir()?;
        let addresses = || (0..NODES).map(|_| free_address()).collect::<Result<Vec<_>>>();
        let layout = Layout { clients: addresses()?, peers: addresses()?, data_set };
        let mut servers = Vec::new();
        for (index, &address) in layout.clients.iter().enumerate() {
            let data = directory.path().join(index.to_string());
            fs::create_dir(&data)?;
            let log = data.with_extension("log");
            let output = File::create(&log)?;
            let mut command = server_command(binary);
            command.args(match product {
                Product::Coterie | Product::Baseline => layout.coterie_arguments(index, &data),
                Product::Etcd => layout.etcd_arguments(index, &data),
                Product::Valkey => layout.valkey_arguments(index, &data),
            });
            command.stdout(output.try_clone()?).stderr(output);
            let cgroup = memory_limit.map(MemoryCgroup::create).transpose()?;
            let process = ServerProcess::spawn(&mut command)?;
            if let Some(cgroup) = &cgroup {
                cgroup.add_process(process.pid())?;
            }
            servers.push(Server { address, log, process, _cgroup: cgroup });
        }
        let mut cluster = Cluster { servers, _directory: directory };
        let ready = match product {
            Product::Coterie | Product::Baseline => prepare_coterie(&layout.clients).await,
            Product::Etcd => wait_for_etcd(&layout.clients).await,
            Product::Valkey => wait_for_valkey(layout.clients[0]).await,
        };
        cluster.check_running()?;
        ready.map(|()| cluster)
    }

    /// Returns the client addresses. The first is that of Valkey's primary.
    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.servers.iter().map(|server| server.address).collect()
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
            usage.disk_read_bytes += server.process.proc_field("io", "read_bytes:")?;
        }
        Ok(usage)
    }

    /// Waits until the servers have finished their background work, or for at most `timeout`.
    /// Returns their usage at that time.
    pub(crate) async fn settle(&self, timeout: Duration) -> Result<Usage> {
        let started = Instant::now();
        let mut before = self.usage()?;
        loop {
            tokio::time::sleep(IDLE_INTERVAL).await;
            let after = self.usage()?;
            if after.cpu.saturating_sub(before.cpu) <= MAX_IDLE_CPU || started.elapsed() > timeout {
                return Ok(after);
            }
            before = after;
        }
    }
}

/// Describes what the flags in this file mean for durability and consistency.
pub(super) fn describe_durability(product: Product) -> &'static str {
    match product {
        Product::Coterie => {
            "Three nodes. A write is acknowledged when two replicas have synced it to their WAL. \
             Quorum reads use R = 2, and strong reads are linearizable, without leases"
        }
        Product::Baseline => "A previous version of Coterie, with the same settings",
        Product::Etcd => {
            "Three members. A write is acknowledged when two members have synced it to their WAL. \
             Reads are linearizable"
        }
        Product::Valkey => {
            "One primary and two replicas, all with `appendfsync always`. A write is acknowledged \
             when the primary alone has synced it, so a failover can lose it. Reads involve only \
             the primary"
        }
    }
}

/// Returns the number of worker threads of a Coterie node, which shares the cores with two others.
pub(super) fn coterie_worker_threads() -> usize {
    (std::thread::available_parallelism().map_or(1, NonZero::get) / NODES).max(1)
}

/// What the command line of each server is derived from.
struct Layout {
    clients: Vec<SocketAddr>,
    peers: Vec<SocketAddr>,
    data_set: DataSet,
}

impl Layout {
    fn coterie_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let mut arguments = vec![
            "serve".to_owned(),
            "--log-level=warn".to_owned(),
            format!("--name=node-{index}"),
            format!("--data-dir={}", data.display()),
            format!("--listen={}", self.clients[index]),
            format!("--peer-listen={}", self.peers[index]),
            format!("--expected-nodes={NODES}"),
            format!("--worker-threads={}", coterie_worker_threads()),
        ];
        if index > 0 {
            arguments.push(format!("--seeds={}", self.peers[0]));
        }
        if self.data_set == DataSet::Large {
            arguments.extend(LARGE_COTERIE_FLAGS.map(str::to_owned));
        }
        arguments
    }

    fn etcd_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let members = self.peers.iter().enumerate();
        let members: Vec<String> =
            members.map(|(index, peer)| format!("member-{index}=http://{peer}")).collect();
        let mut arguments = vec![
            "--logger=zap".to_owned(),
            "--log-level=error".to_owned(),
            format!("--name=member-{index}"),
            format!("--data-dir={}", data.join("etcd").display()),
            format!("--listen-client-urls=http://{}", self.clients[index]),
            format!("--advertise-client-urls=http://{}", self.clients[index]),
            format!("--listen-peer-urls=http://{}", self.peers[index]),
            format!("--initial-advertise-peer-urls=http://{}", self.peers[index]),
            format!("--initial-cluster={}", members.join(",")),
        ];
        if self.data_set == DataSet::Large {
            arguments.extend(LARGE_ETCD_FLAGS.map(str::to_owned));
        }
        arguments
    }

    fn valkey_arguments(&self, index: usize, data: &Path) -> Vec<String> {
        let mut line = format!(
            "--bind 127.0.0.1 --port {} --appendonly yes --appendfsync always \
             --repl-diskless-sync-delay 0",
            self.clients[index].port()
        );
        if index > 0 {
            line += &format!(" --replicaof 127.0.0.1 {}", self.clients[0].port());
        }
        let data = data.to_string_lossy();
        line.split(' ').chain(["--save", "", "--dir", &data]).map(str::to_owned).collect()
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
        mode: "strong".to_owned(),
        ..Default::default()
    };
    connect_admin(nodes[0]).await?.create_keyspace(request).await?;
    Ok(())
}

async fn connect_admin(node: SocketAddr) -> Result<AdminClient<Channel>> {
    Ok(AdminClient::new(Channel::from_shared(format!("http://{node}"))?.connect().await?))
}

/// Waits until every member serves a linearizable read, which requires a leader.
async fn wait_for_etcd(members: &[SocketAddr]) -> Result<()> {
    for &member in members {
        let read = async || Ok(EtcdClient::new(member)?.get("ready".to_owned()).await?);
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
