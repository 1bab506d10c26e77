//! A cluster whose members change. It is operated only through the CLI of its own binary, so it
//! works with other versions of Coterie too.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tempfile::TempDir;

use crate::process::{ServerProcess, free_address, http_get, server_command, wait_with_timeout};
use crate::size::cgroup::MemoryCgroup;

const INITIAL_NODES: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(600);
/// How often a running command checks that all nodes are alive.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(1);
/// The cluster is idle if it uses at most a quarter of a core in an interval of this length.
const IDLE_INTERVAL: Duration = Duration::from_millis(200);
const LOG_LINES_SHOWN: usize = 30;
/// A command that watches transfers or a repair fails if a single poll times out.
const MAX_WATCH_FAILURES: usize = 10;

/// How every node of a cluster is started.
pub(crate) struct NodeOptions {
    pub(crate) binary: PathBuf,
    pub(crate) flags: Vec<String>,
    pub(crate) hard_limit_mib: Option<u64>,
    /// A library for `LD_PRELOAD`.
    pub(crate) preload: Option<PathBuf>,
}

/// Nodes named `node-0`, `node-1` and so on. The first receives all commands, so it must keep
/// running. Dropping the cluster kills the nodes and deletes their data.
pub(crate) struct OperatedCluster {
    options: NodeOptions,
    nodes: BTreeMap<String, Node>,
    next_number: usize,
    directory: TempDir,
}

struct Node {
    /// Declared first, so that the process exits before its cgroup is removed.
    process: ServerProcess,
    cgroup: Option<MemoryCgroup>,
    command: Command,
    address: SocketAddr,
    peer_address: SocketAddr,
    data: PathBuf,
}

impl Node {
    fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.data.with_extension("log")).unwrap_or_default();
        let lines: Vec<&str> = log.lines().collect();
        lines[lines.len().saturating_sub(LOG_LINES_SHOWN)..].join("\n")
    }
}

impl OperatedCluster {
    /// Starts three nodes and waits until they are ready.
    pub(crate) async fn start(options: NodeOptions) -> Result<OperatedCluster> {
        let directory = tempfile::Builder::new().prefix("coterie-bench-").tempdir()?;
        let mut cluster =
            OperatedCluster { options, nodes: BTreeMap::new(), next_number: 0, directory };
        for _ in 0..INITIAL_NODES {
            cluster.spawn_node(&format!("--expected-nodes={INITIAL_NODES}"))?;
        }
        cluster.wait_until_ready().await?;
        Ok(cluster)
    }

    /// Starts a node with one more flag, and returns its name.
    fn spawn_node(&mut self, flag: &str) -> Result<String> {
        let name = format!("node-{}", self.next_number);
        self.next_number += 1;
        let data = self.directory.path().join(&name);
        let address = free_address()?;
        let peer_address = free_address()?;
        let log = File::create(data.with_extension("log"))?;
        let mut command = server_command(&self.options.binary);
        command
            .args(["serve", "--name", name.as_str(), flag])
            .arg(format!("--data-dir={}", data.display()))
            .args([format!("--listen={address}"), format!("--peer-listen={peer_address}")])
            .args(self.nodes.values().next().map(|seed| format!("--seeds={}", seed.peer_address)))
            .args(&self.options.flags)
            .envs(self.options.preload.iter().map(|library| ("LD_PRELOAD", library)))
            .stdout(log.try_clone()?)
            .stderr(log);
        let limit = self.options.hard_limit_mib;
        let cgroup = limit.map(|limit| MemoryCgroup::create(&name, limit)).transpose()?;
        let process = spawn_in(cgroup.as_ref(), &mut command)?;
        let node = Node { process, cgroup, command, address, peer_address, data };
        self.nodes.insert(name.clone(), node);
        Ok(name)
    }

    /// Adds `round_trip` to the messages that later nodes receive from the current ones.
    pub(crate) fn delay_new_nodes(&mut self, round_trip: Duration) {
        let latency = format!("--simulated-region-latency={}ms", round_trip.as_millis());
        self.options.flags.extend(["--region=distant".to_owned(), latency]);
    }

    pub(crate) fn addresses(&self) -> Vec<SocketAddr> {
        self.nodes.values().map(|node| node.address).collect()
    }

    /// Runs a CLI command and returns its output.
    pub(crate) async fn cli(&self, arguments: &[&str]) -> Result<String> {
        let mut command = tokio::process::Command::from(server_command(&self.options.binary));
        command.arg(format!("--node={}", self.addresses()[0])).args(arguments);
        command.stdout(Stdio::piped()).kill_on_drop(true);
        let output = self.while_running(command.output()).await??;
        let stdout = String::from_utf8_lossy(&output.stdout);
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?} failed: {stdout}{stderr}");
        Ok(stdout.into_owned())
    }

    /// Awaits `work`, but fails when a node exits, because the work might then never finish.
    async fn while_running<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        tokio::pin!(work);
        loop {
            match tokio::time::timeout(LIVENESS_INTERVAL, &mut work).await {
                Ok(output) => return Ok(output),
                Err(_) => self.check_running()?,
            }
        }
    }

    /// Fails with the end of the server log if a node has exited.
    pub(crate) fn check_running(&self) -> Result<()> {
        for (name, node) in &self.nodes {
            // A process that has exited has no memory statistics.
            if node.process.proc_field("status", "VmHWM:").is_err() {
                let end = node.log_tail();
                bail!("{name} has exited, or was killed at its memory limit:\n{end}");
            }
        }
        Ok(())
    }

    /// Prints the end of each server log.
    pub(super) fn print_logs(&self) {
        for (name, node) in &self.nodes {
            eprintln!("The log of {name} ends with:\n{}", node.log_tail());
        }
    }

    async fn wait_until_ready(&self) -> Result<()> {
        for (name, node) in &self.nodes {
            let url = format!("http://{}/readyz", node.address);
            let probe = async || http_get(&url).await;
            let ready = wait_with_timeout("the nodes are ready", START_TIMEOUT, probe);
            self.while_running(ready).await??;
            self.wait_for_state(name, "up").await?;
        }
        Ok(())
    }

    async fn wait_for_state(&self, name: &str, state: &str) -> Result<()> {
        wait_with_timeout(&format!("{name} is {state}"), START_TIMEOUT, async || {
            let members = self.cli(&["cluster", "members"]).await?;
            let is_match = |line: &str| line.contains(name) && line.contains(state);
            ensure!(members.lines().any(is_match), "the members are:\n{members}");
            Ok(())
        })
        .await
    }

    /// Kills a node with `SIGKILL`, restarts it, and waits until it is ready.
    pub(super) async fn kill_and_restart(&mut self, name: &str) -> Result<()> {
        let node = self.nodes.get_mut(name).context("there is no such node")?;
        node.process.kill();
        node.process = spawn_in(node.cgroup.as_ref(), &mut node.command)?;
        self.wait_until_ready().await
    }

    /// Starts a member that is not on the ring, and returns its name.
    async fn start_spare(&mut self) -> Result<String> {
        let name = self.spawn_node("--join=manual")?;
        self.wait_for_state(&name, "up").await?;
        Ok(name)
    }

    /// Adds a node to the ring. Returns how long it took to fill it.
    pub(crate) async fn join(&mut self) -> Result<Duration> {
        let new = self.start_spare().await?;
        self.fill(&new, &["cluster", "join", &new]).await
    }

    /// Destroys a node and replaces it. Returns how long it took to fill the replacement.
    pub(crate) async fn replace(&mut self, old: &str) -> Result<Duration> {
        let new = self.start_spare().await?;
        let mut node = self.nodes.remove(old).context("there is no such node")?;
        node.process.kill();
        fs::remove_dir_all(&node.data)?;
        self.wait_for_state(old, "down").await?;
        self.fill(&new, &["cluster", "replace", old, &new]).await
    }

    /// Runs a command that puts a node on the ring, and times the resulting transfers.
    async fn fill(&self, name: &str, command: &[&str]) -> Result<Duration> {
        // The system group may still be electing a leader.
        let change_ring = async || self.cli(command).await;
        wait_with_timeout("the ring change is accepted", START_TIMEOUT, change_ring).await?;
        let started = Instant::now();
        self.cli_with_retries(&["cluster", "transfers", "--watch", "--for", name]).await?;
        Ok(started.elapsed())
    }

    /// Like [`OperatedCluster::cli`], for a long command that is safe to retry.
    pub(super) async fn cli_with_retries(&self, arguments: &[&str]) -> Result<String> {
        for _ in 1..MAX_WATCH_FAILURES {
            match self.cli(arguments).await {
                Ok(output) => return Ok(output),
                Err(error) => eprintln!("{error:#}"),
            }
            self.check_running()?;
            tokio::time::sleep(LIVENESS_INTERVAL).await;
        }
        self.cli(arguments).await
    }

    /// Returns the CPU time that all nodes have used.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        self.nodes.values().map(|node| node.process.cpu_time()).sum()
    }

    /// Waits until the nodes have finished their background work, or for at most `timeout`.
    pub(crate) async fn settle(&self, timeout: Duration) -> Result<()> {
        let started = Instant::now();
        while started.elapsed() < timeout {
            let before = self.cpu_time()?;
            tokio::time::sleep(IDLE_INTERVAL).await;
            if self.cpu_time()?.saturating_sub(before) <= IDLE_INTERVAL / 4 {
                break;
            }
        }
        self.check_running()
    }

    /// Returns the highest resident memory of any node since the last call.
    pub(super) fn take_peak_memory_mib(&self) -> Result<u64> {
        let mut peak_kib: u64 = 0;
        for node in self.nodes.values() {
            peak_kib = peak_kib.max(node.process.proc_field("status", "VmHWM:")?);
            // This resets `VmHWM`; see proc_pid_clear_refs(5).
            fs::write(format!("/proc/{}/clear_refs", node.process.pid()), "5")?;
        }
        Ok(peak_kib / 1024)
    }

    /// Returns the parent of the nodes' data directories.
    pub(super) fn directory(&self) -> &Path {
        self.directory.path()
    }
}

fn spawn_in(cgroup: Option<&MemoryCgroup>, command: &mut Command) -> Result<ServerProcess> {
    let process = ServerProcess::spawn(command)?;
    if let Some(cgroup) = cgroup {
        cgroup.add_process(process.pid())?;
    }
    Ok(process)
}
