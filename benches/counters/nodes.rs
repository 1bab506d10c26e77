//! The three nodes that are measured.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};

use crate::compare::cluster::prepare_coterie;
use crate::process::{ServerProcess, free_address, http_get};

const NODES: usize = 3;

/// How often the wait for the cluster is repeated. Under Valgrind, the start of each node takes
/// about ten seconds of CPU time.
const MAX_START_RETRIES: u32 = 3;

/// A local cluster with the keyspaces `default` and `strong`. Dropping it kills the nodes.
pub(crate) struct Nodes {
    nodes: Vec<(SocketAddr, ServerProcess)>,
    /// The directory for the data of the nodes and the files of the tool.
    pub(super) directory: PathBuf,
}

impl Nodes {
    /// Starts the nodes and waits until they are ready. `command` returns a command that runs the
    /// binary, without arguments.
    pub(crate) async fn start(command: impl Fn() -> Command, directory: &Path) -> Result<Nodes> {
        let mut nodes = Vec::new();
        let mut seed = None;
        for index in 0..NODES {
            let client = free_address()?;
            let peer = free_address()?;
            let mut command = command();
            command
                .args(["serve", "--log-level=error"])
                // A fixed number of threads makes the counts comparable between machines.
                .arg("--worker-threads=1")
                .arg("--request-timeout=30s")
                .arg(format!("--name=node-{index}"))
                .arg(format!("--data-dir={}", directory.join(index.to_string()).display()))
                .arg(format!("--listen={client}"))
                .arg(format!("--peer-listen={peer}"))
                .arg(format!("--expected-nodes={NODES}"))
                .args(seed.map(|seed| format!("--seeds={seed}")));
            nodes.push((client, ServerProcess::spawn(&mut command)?));
            seed.get_or_insert(peer);
        }
        let nodes = Nodes { nodes, directory: directory.to_owned() };
        let mut retries = 0;
        while let Err(error) = prepare_coterie(&nodes.addresses()).await {
            if retries == MAX_START_RETRIES {
                return Err(error);
            }
            eprintln!("still waiting for the cluster: {error:#}");
            retries += 1;
        }
        Ok(nodes)
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|(address, _)| *address).collect()
    }

    pub(super) fn processes(&self) -> impl Iterator<Item = &ServerProcess> {
        self.nodes.iter().map(|(_, process)| process)
    }

    /// Returns the number of hints that were stored or delivered. It changes only if a replica has
    /// missed writes, which distorts the counts.
    pub(super) async fn hint_activity(&self) -> Result<u64> {
        let stored = self.sum_metric("coterie_hints_stored_total").await?;
        Ok(stored + self.sum_metric("coterie_hints_delivered_total").await?)
    }

    /// Returns the sum of a Prometheus counter over all nodes and labels.
    pub(super) async fn sum_metric(&self, name: &str) -> Result<u64> {
        let mut sum = 0;
        for address in self.addresses() {
            let text = http_get(&format!("http://{address}/metrics")).await?;
            sum += sum_series(&text, name).with_context(|| format!("no metric {name}"))?;
        }
        Ok(sum)
    }
}

/// Sums the time series of one counter in the Prometheus text format.
pub(crate) fn sum_series(text: &str, name: &str) -> Option<u64> {
    let value = |line: &str| -> Option<u64> {
        let rest = line.strip_prefix(name).filter(|rest| rest.starts_with([' ', '{']))?;
        rest.rsplit_once(' ')?.1.parse().ok()
    };
    text.lines().filter_map(value).reduce(|sum, value| sum + value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn series_of_one_counter_are_summed() {
        let text = "# TYPE sent counter\nsent{peer=\"a b\"} 2\nsent{peer=\"c\"} 3\nsent_bytes 9\n";
        assert_eq!(sum_series(text, "sent"), Some(5));
        assert_eq!(sum_series(text, "received"), None);
    }
}
