//! Server processes: starting and stopping them, and their resource usage from `/proc`.

use std::env;
use std::fs;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use coterie_net::tls::public::http_client_builder;
use rustix::process::{Pid, Signal, kill_process};

/// One clock tick in the CPU times of `/proc`. `USER_HZ` is 100 on all supported architectures.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// The ports for servers. They are above the ports of the tests and below the ephemeral range, so
/// an outgoing connection cannot take one before the server binds it.
const PORTS: Range<u32> = 29_000..32_000;

const POLL_INTERVAL: Duration = Duration::from_millis(50);
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// A server process that is killed on drop.
pub(crate) struct ServerProcess(Child);

impl ServerProcess {
    pub(crate) fn spawn(command: &mut Command) -> Result<Self> {
        let child = command.spawn().with_context(|| format!("cannot run {command:?}"))?;
        Ok(ServerProcess(child))
    }

    pub(crate) fn pid(&self) -> u32 {
        self.0.id()
    }

    /// Returns the exit status, or `None` if the process is running.
    pub(crate) fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.0.try_wait()?)
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        Ok(kill_process(Pid::from_child(&self.0), signal)?)
    }

    /// Kills the process and waits until it has exited.
    pub(crate) fn kill(&mut self) {
        // Ignore errors: the process may already have exited.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }

    /// Returns the CPU time that the process and its finished children have used, in user and
    /// kernel mode.
    pub(crate) fn cpu_time(&self) -> Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid()))?;
        // The second field is the command name in parentheses, and may contain any character.
        let (_, fields) = stat.rsplit_once(')').context("/proc/PID/stat has no command name")?;
        // `utime`, `stime`, `cutime` and `cstime` are fields 14 to 17, and `fields` starts at 3.
        let ticks = fields.split_whitespace().skip(11).take(4).map(str::parse::<u32>);
        Ok(CLOCK_TICK * ticks.sum::<Result<u32, _>>()?)
    }

    pub(crate) fn proc_field(&self, file: &str, name: &str) -> Result<u64> {
        proc_field(self.pid(), file, name)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Returns the number that follows `name` in a file of `/proc/PID`.
pub(crate) fn proc_field(pid: u32, file: &str, name: &str) -> Result<u64> {
    let text = fs::read_to_string(format!("/proc/{pid}/{file}"))?;
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let number = line.and_then(|line| line.split_whitespace().next());
    Ok(number.with_context(|| format!("/proc/PID/{file} has no field {name}"))?.parse()?)
}

/// Returns a command that runs a server without the settings in this process's environment.
///
/// If util-linux is installed, the server also exits when the benchmark is killed with `SIGKILL`.
/// The kernel ties that to the spawning thread, so spawn the command from the main thread.
pub(crate) fn server_command(binary: &Path) -> Command {
    let mut command = match find_in_path("setpriv") {
        Some(setpriv) => {
            let mut command = Command::new(setpriv);
            command.args(["--pdeathsig", "KILL"]).arg(binary);
            command
        }
        None => Command::new(binary),
    };
    for (name, _) in env::vars_os() {
        let is_setting = |prefix: &&str| name.to_string_lossy().starts_with(prefix);
        if ["COTERIE_", "ETCD_", "RUST_LOG"].iter().any(is_setting) {
            command.env_remove(name);
        }
    }
    command.stdin(Stdio::null()).stdout(Stdio::null());
    command
}

/// Looks up a program in `PATH`.
pub(crate) fn find_in_path(name: &str) -> Option<PathBuf> {
    let directories = env::var_os("PATH")?;
    env::split_paths(&directories).map(|directory| directory.join(name)).find(|path| path.is_file())
}

/// Returns a loopback address whose TCP and UDP ports are unused.
pub(crate) fn free_address() -> Result<SocketAddr> {
    static ATTEMPTS: AtomicU32 = AtomicU32::new(0);
    // Start at a different port in each process, so that concurrent benchmarks rarely collide.
    let first = std::process::id() * 101;
    for _ in PORTS {
        let offset = (first + ATTEMPTS.fetch_add(1, Ordering::Relaxed)) % PORTS.len() as u32;
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, u16::try_from(PORTS.start + offset)?));
        if TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok() {
            return Ok(address);
        }
    }
    bail!("all ports in {PORTS:?} are in use")
}

/// Returns the body of the response to a plaintext `GET` request. Fails on an error status.
pub(crate) async fn http_get(url: &str) -> Result<String> {
    let client = http_client_builder(Vec::new()).no_proxy().build()?;
    Ok(client.get(url).send().await?.error_for_status()?.text().await?)
}

/// Repeats `attempt` until it succeeds. After [`READY_TIMEOUT`], returns its last error.
pub(crate) async fn wait_until<T>(goal: &str, attempt: impl AsyncFn() -> Result<T>) -> Result<T> {
    wait_with_timeout(goal, READY_TIMEOUT, attempt).await
}

/// Repeats `attempt` until it succeeds. After `timeout`, returns its last error.
pub(crate) async fn wait_with_timeout<T>(
    goal: &str,
    timeout: Duration,
    attempt: impl AsyncFn() -> Result<T>,
) -> Result<T> {
    let started = Instant::now();
    loop {
        let result = tokio::time::timeout(timeout, attempt()).await;
        let result = result.unwrap_or_else(|elapsed| Err(elapsed.into()));
        if result.is_ok() || started.elapsed() > timeout {
            return result.with_context(|| format!("timed out waiting until {goal}"));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
