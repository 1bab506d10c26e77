//! A cluster of real `coterie serve` processes in a temporary directory.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use coterie_proto::v1;
use coterie_proto::v1::admin_client::AdminClient;
use tempfile::TempDir;
use tonic::transport::Endpoint;

use super::AnyError;
use super::process::{ChildGuard, CpuTime, resident_bytes, wait_until};
use crate::binary::coterie_binary;
use crate::ports::free_address;

/// The metric that counts a node's `fdatasync` calls on the WAL.
const WAL_SYNCS: &str = "coterie_wal_syncs_total";

/// A local cluster. Dropping it kills the nodes and deletes their data.
pub struct BenchCluster {
    nodes: Vec<Node>,
    _directory: TempDir,
}

/// A running node process and its client address.
struct Node {
    client: SocketAddr,
    process: ChildGuard,
}

impl BenchCluster {
    /// Starts `count` nodes and waits until every node sees all members up.
    pub async fn start(count: usize, worker_threads: usize) -> Result<Self, AnyError> {
        let directory = tempfile::tempdir()?;
        let mut nodes = Vec::new();
        let mut seed = None;
        for index in 0..count {
            let peer = free_address();
            nodes.push(start_node(&directory, index, worker_threads, peer, seed)?);
            seed = seed.or(Some(peer));
        }
        let cluster = BenchCluster { nodes, _directory: directory };
        wait_until("the cluster did not form", async || cluster.all_nodes_see_all_members().await)
            .await?;
        Ok(cluster)
    }

    async fn all_nodes_see_all_members(&self) -> bool {
        for node in &self.nodes {
            if count_members_up(node.client).await < self.nodes.len() {
                return false;
            }
        }
        true
    }

    /// Returns the address of each node's client port.
    pub fn client_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.to_string()).collect()
    }

    fn pids(&self) -> impl Iterator<Item = u32> + '_ {
        self.nodes.iter().map(|node| node.process.0.id())
    }

    /// Returns the CPU time that each node has used.
    pub fn cpu_time_per_node(&self) -> Result<Vec<CpuTime>, AnyError> {
        self.pids().map(CpuTime::of_process).collect()
    }

    /// Returns the CPU time that all nodes have used together.
    pub fn total_cpu_time(&self) -> Result<CpuTime, AnyError> {
        Ok(self.cpu_time_per_node()?.into_iter().fold(CpuTime::default(), CpuTime::plus))
    }

    /// Returns the resident memory of each node.
    pub fn resident_bytes_per_node(&self) -> Result<Vec<u64>, AnyError> {
        self.pids().map(resident_bytes).collect()
    }

    /// Returns the number of WAL syncs on each node, or `None` for a node that does not report the
    /// metric.
    pub fn wal_syncs_per_node(&self) -> Result<Vec<Option<f64>>, AnyError> {
        self.nodes
            .iter()
            .map(|node| Ok(sum_counter(&fetch_metrics(node.client)?, WAL_SYNCS)))
            .collect()
    }
}

fn start_node(
    directory: &TempDir,
    index: usize,
    worker_threads: usize,
    peer: SocketAddr,
    seed: Option<SocketAddr>,
) -> Result<Node, AnyError> {
    let client = free_address();
    let mut command = Command::new(coterie_binary());
    command
        .arg("serve")
        .arg(format!("--name=node-{}", index + 1))
        .arg(format!("--data-dir={}", directory.path().join(index.to_string()).display()))
        .arg("--log-level=warn")
        .arg(format!("--worker-threads={worker_threads}"))
        .arg(format!("--listen={client}"))
        .arg(format!("--peer-listen={peer}"))
        .args(seed.map(|seed| format!("--seeds={seed}")))
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let process = ChildGuard(command.spawn()?);
    Ok(Node { client, process })
}

/// Returns how many members a node considers up, or 0 if the node is not ready.
async fn count_members_up(node: SocketAddr) -> usize {
    let Ok(endpoint) = Endpoint::from_shared(format!("http://{node}")) else { return 0 };
    let Ok(channel) = endpoint.connect().await else { return 0 };
    let response = AdminClient::new(channel).status(v1::StatusRequest {}).await;
    let Ok(status) = response.map(tonic::Response::into_inner) else { return 0 };
    match status.serving {
        Some(serving) if serving.ready => {
            status.members.iter().filter(|member| member.state == "up").count()
        }
        _ => 0,
    }
}

fn fetch_metrics(node: SocketAddr) -> Result<String, AnyError> {
    Ok(ureq::get(format!("http://{node}/metrics")).call()?.body_mut().read_to_string()?)
}

/// Sums all time series of the counter `name` in `metrics`, which is in the Prometheus text format.
/// Returns `None` if the counter is absent.
fn sum_counter(metrics: &str, name: &str) -> Option<f64> {
    let lines = metrics.lines().filter_map(|line| {
        let rest = line.strip_prefix(name)?;
        let value = rest.starts_with([' ', '{']).then(|| rest.rsplit_once(' '))??.1;
        value.parse::<f64>().ok()
    });
    lines.fold(None, |sum, value| Some(sum.unwrap_or(0.0) + value))
}
