//! A cluster of real `coterie serve` processes in a temporary directory.

use std::net::SocketAddr;
use std::process::{Command, Stdio};

use coterie::config::threads_per_node;
use coterie::proto::v1;
use coterie::proto::v1::admin_client::AdminClient;
use tempfile::TempDir;
use tonic::transport::Endpoint;

use crate::AnyError;
use crate::process::{ChildGuard, CpuTime, free_address, resident_bytes, wait_until};

/// The metric that counts a node's `fdatasync` calls on the WAL.
const WAL_SYNCS: &str = "coterie_wal_syncs_total";

/// A local cluster. Dropping it kills the nodes and deletes their data.
pub(crate) struct BenchCluster {
    nodes: Vec<Node>,
    _directory: TempDir,
}

/// A running node process and its client address.
struct Node {
    client: SocketAddr,
    process: ChildGuard,
}

impl BenchCluster {
    /// Starts a cluster and waits until every node sees all members up.
    pub(crate) async fn start(count: usize) -> Result<Self, AnyError> {
        let directory = tempfile::tempdir()?;
        let mut nodes = Vec::new();
        let mut seed = None;
        for index in 0..count {
            let peer = free_address()?;
            nodes.push(start_node(&directory, index, count, peer, seed)?);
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

    pub(crate) fn client_addresses(&self) -> Vec<String> {
        self.nodes.iter().map(|node| node.client.to_string()).collect()
    }

    fn pids(&self) -> impl Iterator<Item = u32> + '_ {
        self.nodes.iter().map(|node| node.process.0.id())
    }

    pub(crate) fn cpu_time_per_node(&self) -> Result<Vec<CpuTime>, AnyError> {
        self.pids().map(CpuTime::of_process).collect()
    }

    pub(crate) fn total_cpu_time(&self) -> Result<CpuTime, AnyError> {
        Ok(self.cpu_time_per_node()?.into_iter().fold(CpuTime::default(), CpuTime::plus))
    }

    pub(crate) fn resident_bytes_per_node(&self) -> Result<Vec<u64>, AnyError> {
        self.pids().map(resident_bytes).collect()
    }

    /// Returns the number of WAL syncs on each node, or `None` for a node that does not report the
    /// metric.
    pub(crate) fn wal_syncs_per_node(&self) -> Result<Vec<Option<f64>>, AnyError> {
        self.nodes
            .iter()
            .map(|node| Ok(sum_counter(&fetch_metrics(node.client)?, WAL_SYNCS)))
            .collect()
    }
}

fn start_node(
    directory: &TempDir,
    index: usize,
    count: usize,
    peer: SocketAddr,
    seed: Option<SocketAddr>,
) -> Result<Node, AnyError> {
    let client = free_address()?;
    let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
    command
        .arg("serve")
        .arg(format!("--name=node-{}", index + 1))
        .arg(format!("--data-dir={}", directory.path().join(index.to_string()).display()))
        .arg("--log-level=warn")
        .arg(format!("--worker-threads={}", threads_per_node(count)))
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
