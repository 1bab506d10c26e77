//! One real node, and what it takes of the machine.

use std::net::SocketAddr;
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use coterie::Client;
use coterie::client::Keyspace;
use coterie::proto::v1::kv_client::KvClient;
use tempfile::TempDir;
use tonic::transport::Channel;

use crate::AnyError;
use crate::process::{CpuTime, Owned, free_address, until};

/// How often half a minute is waited for a node: one that joins may take rows over first.
const READY_WAITS: u32 = 20;

/// The node; it is killed, and its data deleted, when dropped.
pub(crate) struct Node {
    process: Owned,
    command: Command,
    address: SocketAddr,
    pub(crate) peer_address: SocketAddr,
    directory: TempDir,
}

impl Node {
    pub(crate) async fn start(arguments: &[&str]) -> Result<Self, AnyError> {
        let directory = tempfile::tempdir()?;
        let address = free_address()?;
        let peer_address = free_address()?;
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        command
            .args(["serve", "--log-level=error"])
            .args(arguments)
            // A stall is to show as latency, and not as an error.
            .arg("--request-timeout=60s")
            .arg(format!("--data-dir={}", directory.path().display()))
            .args([format!("--listen={address}"), format!("--peer-listen={peer_address}")])
            .stdin(Stdio::null())
            .stdout(Stdio::null());
        let process = Owned(command.spawn()?);
        let node = Node { process, command, address, peer_address, directory };
        node.wait_ready().await?;
        Ok(node)
    }

    async fn wait_ready(&self) -> Result<(), AnyError> {
        let url = format!("http://{}/readyz", self.address);
        let ready = || until("the node does not serve", async || ureq::get(&url).call().is_ok());
        for _ in 1..READY_WAITS {
            if ready().await.is_ok() {
                return Ok(());
            }
        }
        ready().await
    }

    /// Kills the node, and tells how long it takes from its next start until it serves.
    pub(crate) async fn kill_and_start(&mut self) -> Result<Duration, AnyError> {
        self.process.0.kill()?;
        self.process.0.wait()?;
        let began = Instant::now();
        self.process = Owned(self.command.spawn()?);
        self.wait_ready().await?;
        Ok(began.elapsed())
    }

    /// Sends the process a signal, such as `STOP`.
    pub(crate) fn signal(&self, name: &str) -> Result<(), AnyError> {
        let pid = self.process.0.id().to_string();
        let sent = Command::new("kill").args(["-s", name, &pid]).status()?.success();
        sent.then_some(()).ok_or_else(|| format!("the node did not get the signal {name}").into())
    }

    /// Runs a command of the CLI against this node, and tells how long it took.
    pub(crate) fn time_of(&self, arguments: &[&str]) -> Result<Duration, AnyError> {
        let mut command = Command::new(env!("CARGO_BIN_EXE_coterie"));
        let began = Instant::now();
        let ended = command.args(["--node", &self.address.to_string()]).args(arguments).output()?;
        let error = || format!("{arguments:?}: {}", String::from_utf8_lossy(&ended.stderr)).into();
        ended.status.success().then(|| began.elapsed()).ok_or_else(error)
    }

    pub(crate) fn keyspace(&self) -> Result<Keyspace, AnyError> {
        Ok(Client::builder().nodes([self.address.to_string()]).connect()?.keyspace("default"))
    }

    pub(crate) async fn grpc(&self) -> Result<KvClient<Channel>, AnyError> {
        let channel = Channel::from_shared(format!("http://{}", self.address))?;
        Ok(KvClient::new(channel.connect().await?))
    }

    /// Bytes that the process has read from the disk, and not from the kernel's cache.
    pub(crate) fn read_bytes(&self) -> Result<u64, AnyError> {
        self.figure("io", "read_bytes:")
    }

    pub(crate) fn cpu_time(&self) -> Result<CpuTime, AnyError> {
        CpuTime::of(self.process.0.id())
    }

    /// Bytes that the process has written to files, the log among them.
    pub(crate) fn written_bytes(&self) -> Result<u64, AnyError> {
        self.figure("io", "write_bytes:")
    }

    /// Bytes that the process has written anywhere, also to a file system in memory.
    pub(crate) fn output_bytes(&self) -> Result<u64, AnyError> {
        self.figure("io", "wchar:")
    }

    /// The most memory that the process has had resident.
    pub(crate) fn memory_bytes_max(&self) -> Result<u64, AnyError> {
        Ok(self.figure("status", "VmHWM:")? * 1024)
    }

    fn figure(&self, file: &str, name: &str) -> Result<u64, AnyError> {
        let text = std::fs::read_to_string(format!("/proc/{}/{file}", self.process.0.id()))?;
        let line = text.lines().find_map(|line| line.strip_prefix(name));
        Ok(line.and_then(|line| line.split_whitespace().next()).ok_or(name)?.parse()?)
    }

    /// Bytes of the engine's files.
    pub(crate) fn engine_bytes(&self) -> u64 {
        bytes_below(&self.directory.path().join("engine"))
    }
}

/// Files that go meanwhile count for nothing.
fn bytes_below(path: &Path) -> u64 {
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| bytes_below(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.len()),
    }
}
