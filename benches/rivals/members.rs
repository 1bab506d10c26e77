//! A cluster of real etcd processes in a temporary directory.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};

use coterie_test_support::bench::process::{ChildGuard, CpuTime, wait_until};
use coterie_test_support::ports::free_address;
use tempfile::TempDir;

use crate::{AnyError, etcd};

/// A local etcd cluster. Dropping it kills the members and deletes their data.
pub(crate) struct EtcdCluster {
    members: Vec<EtcdMember>,
    _directory: TempDir,
}

struct EtcdMember {
    client: SocketAddr,
    process: ChildGuard,
}

impl EtcdCluster {
    /// Starts a cluster and waits until every member is serving.
    pub(crate) async fn start(binary: &Path, count: usize) -> Result<Self, AnyError> {
        let directory = tempfile::tempdir()?;
        let peers: Vec<SocketAddr> = (0..count).map(|_| free_address()).collect();
        let cluster: Vec<String> =
            peers.iter().enumerate().map(|(i, peer)| format!("member-{i}=http://{peer}")).collect();
        let mut members = Vec::new();
        for (index, peer) in peers.iter().enumerate() {
            members.push(start_member(binary, directory.path(), index, *peer, &cluster.join(","))?);
        }
        let members = EtcdCluster { members, _directory: directory };
        wait_until("etcd did not become ready", async || members.all_members_serving().await)
            .await?;
        Ok(members)
    }

    async fn all_members_serving(&self) -> bool {
        for member in &self.members {
            if !etcd::is_serving(member.client).await {
                return false;
            }
        }
        true
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.members.iter().map(|member| member.client).collect()
    }

    pub(crate) fn total_cpu_time(&self) -> Result<CpuTime, AnyError> {
        let times = self.members.iter().map(|member| CpuTime::of_process(member.process.0.id()));
        Ok(times
            .collect::<Result<Vec<_>, _>>()?
            .into_iter()
            .fold(CpuTime::default(), CpuTime::plus))
    }
}

fn start_member(
    binary: &Path,
    directory: &Path,
    index: usize,
    peer: SocketAddr,
    cluster: &str,
) -> Result<EtcdMember, AnyError> {
    let client = free_address();
    let mut command = Command::new(binary);
    command
        .arg(format!("--name=member-{index}"))
        .arg(format!("--data-dir={}", directory.join(index.to_string()).display()))
        .arg(format!("--listen-client-urls=http://{client}"))
        .arg(format!("--advertise-client-urls=http://{client}"))
        .arg(format!("--listen-peer-urls=http://{peer}"))
        .arg(format!("--initial-advertise-peer-urls=http://{peer}"))
        .arg(format!("--initial-cluster={cluster}"))
        .args(["--logger=zap", "--log-level=error"])
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    let child = command.spawn().map_err(|error| format!("{}: {error}", binary.display()))?;
    Ok(EtcdMember { client, process: ChildGuard(child) })
}
