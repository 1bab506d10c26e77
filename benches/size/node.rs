//! A node process and its resource usage.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use coterie_client::Client;
use coterie_client::Keyspace;
use coterie_proto::v1::kv_client::KvClient;
use coterie_test_support::bench::process::{ChildGuard, CpuTime, wait_until};
use coterie_test_support::ports::free_address;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::AnyError;

/// How many times to repeat the 30-second wait for a node to become ready. One wait may be too
/// short, because a joining node may have to receive its partitions first.
const READY_WAITS: u32 = 20;

/// A node process. Dropping it kills the node and deletes its data.
pub(crate) struct Node {
    process: ChildGuard,
    command: Command,
    address: SocketAddr,
    pub(crate) peer_address: SocketAddr,
    directory: TempDir,
}

impl Node {
    pub(crate) async fn start(arguments: &[&str]) -> Result<Self, AnyError> {
        let directory = tempfile::tempdir()?;
        let address = free_address();
        let peer_address = free_address();
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        command
            .args(["serve", "--log-level=error"])
            .args(arguments)
            // Use a long timeout, so that a stall shows up as latency rather than as an error.
            .arg("--request-timeout=60s")
            .arg(format!("--data-dir={}", directory.path().display()))
            .args([format!("--listen={address}"), format!("--peer-listen={peer_address}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let process = ChildGuard(command.spawn()?);
        let node = Node { process, command, address, peer_address, directory };
        node.wait_ready().await?;
        Ok(node)
    }

    async fn wait_ready(&self) -> Result<(), AnyError> {
        let url = format!("http://{}/readyz", self.address);
        let ready =
            || wait_until("the node did not become ready", async || ureq::get(&url).call().is_ok());
        for _ in 1..READY_WAITS {
            if ready().await.is_ok() {
                return Ok(());
            }
        }
        ready().await
    }

    /// Kills and restarts the node. Returns the time from the restart until it is ready.
    pub(crate) async fn kill_and_restart(&mut self) -> Result<Duration, AnyError> {
        self.process.0.kill()?;
        self.process.0.wait()?;
        let started = Instant::now();
        self.process = ChildGuard(self.command.spawn()?);
        self.wait_ready().await?;
        Ok(started.elapsed())
    }

    /// Sends a signal, such as `STOP`, to the process.
    pub(crate) fn send_signal(&self, name: &str) -> Result<(), AnyError> {
        let pid = self.process.0.id().to_string();
        let sent = Command::new("kill").args(["-s", name, &pid]).status()?.success();
        sent.then_some(()).ok_or_else(|| format!("failed to send signal {name} to the node").into())
    }

    /// Runs a CLI command against this node and returns how long it took.
    pub(crate) fn time_command(&self, arguments: &[&str]) -> Result<Duration, AnyError> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        let started = Instant::now();
        let output =
            command.args(["--node", &self.address.to_string()]).args(arguments).output()?;
        let error = || format!("{arguments:?}: {}", String::from_utf8_lossy(&output.stderr)).into();
        output.status.success().then(|| started.elapsed()).ok_or_else(error)
    }

    pub(crate) fn connect_default_keyspace(&self) -> Result<Keyspace, AnyError> {
        Ok(Client::builder().nodes([self.address.to_string()]).connect()?.keyspace("default"))
    }

    pub(crate) async fn connect_grpc(&self) -> Result<KvClient<Channel>, AnyError> {
        let channel = Channel::from_shared(format!("http://{}", self.address))?;
        Ok(KvClient::new(channel.connect().await?))
    }

    /// Returns the bytes that the process has read from disk, excluding page cache hits.
    pub(crate) fn disk_bytes_read(&self) -> Result<u64, AnyError> {
        self.read_proc_field("io", "read_bytes:")
    }

    pub(crate) fn cpu_time(&self) -> Result<CpuTime, AnyError> {
        CpuTime::of_process(self.process.0.id())
    }

    /// Returns the bytes that the process has written to disk, including the WAL.
    pub(crate) fn disk_bytes_written(&self) -> Result<u64, AnyError> {
        self.read_proc_field("io", "write_bytes:")
    }

    /// Returns the bytes that the process has written anywhere, including to tmpfs.
    pub(crate) fn total_bytes_written(&self) -> Result<u64, AnyError> {
        self.read_proc_field("io", "wchar:")
    }

    /// Returns the peak resident memory of the process.
    pub(crate) fn peak_memory_bytes(&self) -> Result<u64, AnyError> {
        Ok(self.read_proc_field("status", "VmHWM:")? * 1024)
    }

    fn read_proc_field(&self, file: &str, name: &str) -> Result<u64, AnyError> {
        let text = std::fs::read_to_string(format!("/proc/{}/{file}", self.process.0.id()))?;
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        Ok(line.and_then(|line| line.split_whitespace().next()).ok_or(name)?.parse()?)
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
