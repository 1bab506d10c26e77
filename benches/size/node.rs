//! A node process and its resource usage.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use coterie_client::Client;
use coterie_client::Keyspace;
use coterie_proto::v1::kv_client::KvClient;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::process::{ServerProcess, free_address, http_get, server_command, wait_until};

/// How many times to repeat the 30-second wait for a node to become ready. One wait may be too
/// short, because a joining node may have to receive its partitions first.
const READY_WAITS: u32 = 20;

/// A node process. Dropping it kills the node and deletes its data.
pub(crate) struct Node {
    process: ServerProcess,
    binary: PathBuf,
    command: Command,
    address: SocketAddr,
    pub(crate) peer_address: SocketAddr,
    directory: TempDir,
}

impl Node {
    pub(crate) async fn start(binary: &Path, arguments: &[&str]) -> Result<Self> {
        let directory = tempfile::tempdir()?;
        let address = free_address()?;
        let peer_address = free_address()?;
        let mut command = server_command(binary);
        command
            .args(["serve", "--log-level=error"])
            .args(arguments)
            // Use a long timeout, so that a stall shows up as latency rather than as an error.
            .arg("--request-timeout=60s")
            .arg(format!("--data-dir={}", directory.path().display()))
            .args([format!("--listen={address}"), format!("--peer-listen={peer_address}")]);
        let process = ServerProcess::spawn(&mut command)?;
        let binary = binary.to_owned();
        let node = Node { process, binary, command, address, peer_address, directory };
        node.wait_ready().await?;
        Ok(node)
    }

    async fn wait_ready(&self) -> Result<()> {
        let url = format!("http://{}/readyz", self.address);
        let ready = || wait_until("the node is ready", async || http_get(&url).await.map(drop));
        for _ in 1..READY_WAITS {
            if ready().await.is_ok() {
                return Ok(());
            }
        }
        ready().await
    }

    /// Kills and restarts the node. Returns the time from the restart until it is ready.
    pub(crate) async fn kill_and_restart(&mut self) -> Result<Duration> {
        self.process.kill();
        let started = Instant::now();
        self.process = ServerProcess::spawn(&mut self.command)?;
        self.wait_ready().await?;
        Ok(started.elapsed())
    }

    /// Sends a signal, such as `STOP`, to the process.
    pub(crate) fn send_signal(&self, name: &str) -> Result<()> {
        let pid = self.process.pid().to_string();
        let sent = Command::new("kill").args(["-s", name, &pid]).status()?.success();
        ensure!(sent, "failed to send signal {name} to the node");
        Ok(())
    }

    /// Runs a CLI command against this node and returns how long it took.
    pub(crate) fn time_command(&self, arguments: &[&str]) -> Result<Duration> {
        let mut command = Command::new(&self.binary);
        let started = Instant::now();
        let output =
            command.args(["--node", &self.address.to_string()]).args(arguments).output()?;
        let stderr = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "{arguments:?}: {stderr}");
        Ok(started.elapsed())
    }

    pub(crate) fn connect_default_keyspace(&self) -> Result<Keyspace> {
        Ok(Client::builder().nodes([self.address.to_string()]).connect()?.keyspace("default"))
    }

    pub(crate) async fn connect_grpc(&self) -> Result<KvClient<Channel>> {
        let channel = Channel::from_shared(format!("http://{}", self.address))?;
        Ok(KvClient::new(channel.connect().await?))
    }

    /// Returns the bytes that the process has read from disk, excluding page cache hits.
    pub(crate) fn disk_bytes_read(&self) -> Result<u64> {
        self.process.proc_field("io", "read_bytes:")
    }

    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        self.process.cpu_time()
    }

    /// Returns the bytes that the process has written to disk, including the WAL.
    pub(crate) fn disk_bytes_written(&self) -> Result<u64> {
        self.process.proc_field("io", "write_bytes:")
    }

    /// Returns the bytes that the process has written anywhere, including to tmpfs.
    pub(crate) fn total_bytes_written(&self) -> Result<u64> {
        self.process.proc_field("io", "wchar:")
    }

    /// Returns the peak resident memory of the process.
    pub(crate) fn peak_memory_bytes(&self) -> Result<u64> {
        Ok(self.process.proc_field("status", "VmHWM:")? * 1024)
    }

    /// Returns the total size of the engine's files.
    pub(crate) fn engine_file_bytes(&self) -> u64 {
        disk_usage(&self.directory.path().join("engine"))
    }
}

/// Returns the size of a file or directory tree. Files that are deleted during the walk count as
/// empty.
fn disk_usage(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_usage(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
