//! A machine on which a node can run, with its addresses, disk, key file and memory limit.

use std::fs::{self, File};
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coterie_test_support::disk::{FaultyDisk, replace_directory_with_copy};
use coterie_test_support::harness::{NodeProcess, NodeSpec};
use coterie_test_support::network::{RegionNetwork, client_ip, peer_ip};
use parking_lot::{Mutex, ReentrantMutex, ReentrantMutexGuard};

use crate::access::REGIONS;
use crate::cgroup::MemoryLimit;
use crate::timeline::Timeline;

/// Both `--memory` and the hard limit. It is the smallest value that a node accepts.
pub(crate) const MEMORY_BYTES: u64 = 256 << 20;

/// The time within which a node is documented to stop.
const STOP_TIMEOUT: Duration = Duration::from_secs(35);

pub(crate) const REAP_AFTER: Duration = Duration::from_secs(600);

const SETTINGS: [&str; 10] = [
    "--partitions=8",
    "--worker-threads=2",
    "--simulated-region-latency=5ms",
    "--finalize=manual",
    // Retention is shortened from hours to minutes, so that a run reaches a steady state.
    "--hint-window=1m",
    "--anti-entropy-interval=5s",
    "--backup-tombstone-retention=5m",
    "--session-timeout=5m",
    "--max-raft-archive-age=3m",
    "--wal-segment-size=4MiB",
];

pub(crate) struct Machine {
    pub(crate) name: String,
    /// An index into [`REGIONS`].
    pub(crate) region: u8,
    pub(crate) address: SocketAddr,
    pub(crate) key_file: PathBuf,
    pub(crate) log: PathBuf,
    pub(crate) audit_log: PathBuf,
    // Declared before the disk and the limit, so that the process is killed first.
    node: Mutex<Node>,
    pub(crate) disk: FaultyDisk,
    limit: Option<MemoryLimit>,
    /// Held during a fault, so that a procedure does not stop or start the node in the meantime.
    claim: ReentrantMutex<()>,
    timeline: Arc<Timeline>,
}

struct Node {
    process: NodeProcess,
    should_run: bool,
}

impl Machine {
    /// Prepares the machine `index`. Machines alternate between the regions and the engines.
    pub(crate) fn new(
        dir: &Path,
        index: usize,
        network: &RegionNetwork,
        planted_bug: Option<&str>,
        timeline: Arc<Timeline>,
    ) -> Result<Self> {
        let region_name = REGIONS[index % REGIONS.len()];
        let region = (index % REGIONS.len()) as u8;
        let name = format!("{region_name}{}", index / REGIONS.len() + 1);
        let limit = MemoryLimit::create(&name, MEMORY_BYTES)
            .inspect_err(|error| println!("{name}: memory is sampled, but not limited: {error:#}"))
            .ok();
        let mut wrapper = limit.as_ref().map(MemoryLimit::wrapper).unwrap_or_default();
        wrapper.extend(network.wrapper(region));

        let key_file = dir.join(format!("{name}.key"));
        write_secret(&key_file, &new_key()?)?;
        let audit_log = dir.join(format!("{name}.audit"));
        let mut spec = NodeSpec::new(dir, &name, &[]);
        spec.wrapper = wrapper.leak();
        spec.client_address.set_ip(client_ip(region).into());
        spec.peer_address.set_ip(peer_ip(region).into());
        spec.environment.extend(planted_bug.map(|bug| ("TEST_PLANTED_BUG".into(), bug.into())));
        spec.arguments.extend(SETTINGS.map(str::to_owned));
        spec.arguments.push(format!("--reap-after={}s", REAP_AFTER.as_secs()));
        spec.arguments.extend([
            format!("--region={region_name}"),
            format!("--memory={}MiB", MEMORY_BYTES >> 20),
            format!("--engine={}", ["sled", "lsm"][index % 2]),
            format!("--encryption-key-file={}", key_file.display()),
            format!("--backup-key-file={}", dir.join("backup.key").display()),
            format!("--audit-log={}", audit_log.display()),
        ]);
        Ok(Machine {
            name,
            region,
            address: spec.client_address,
            key_file,
            log: spec.log.clone(),
            audit_log,
            disk: FaultyDisk::attach(&mut spec, false),
            node: Mutex::new(Node { process: NodeProcess::new(spec), should_run: false }),
            limit,
            claim: ReentrantMutex::new(()),
            timeline,
        })
    }

    /// Sets or removes a setting for all later starts.
    pub(crate) fn configure(&self, setting: &str, value: Option<&str>) {
        let prefix = format!("--{setting}=");
        let arguments = &mut self.node.lock().process.spec.arguments;
        arguments.retain(|argument| !argument.starts_with(&prefix));
        arguments.extend(value.map(|value| prefix + value));
    }

    /// Keeps other threads from stopping or starting the node.
    pub(crate) fn claim(&self) -> ReentrantMutexGuard<'_, ()> {
        self.claim.lock()
    }

    pub(crate) fn start(&self) {
        let _claim = self.claim();
        self.timeline.log(format_args!("starting {}", self.name));
        let mut node = self.node.lock();
        node.process.start();
        node.should_run = true;
    }

    /// Sends SIGKILL.
    pub(crate) fn kill(&self) -> Result<()> {
        let _claim = self.claim();
        self.check_alive()?;
        self.timeline.record_disturbance(format_args!("killing {}", self.name));
        let mut node = self.node.lock();
        node.should_run = false;
        node.process.kill();
        Ok(())
    }

    /// Sends SIGTERM, and fails unless the node exits successfully and in time.
    pub(crate) fn stop(&self) -> Result<()> {
        let _claim = self.claim();
        self.check_alive()?;
        self.timeline.log(format_args!("stopping {}", self.name));
        self.node.lock().should_run = false;
        self.send_signal("TERM");
        let status =
            self.timeline.wait_for(&format!("{} exits", self.name), STOP_TIMEOUT, || {
                self.node.lock().process.exit_status().context("it is still running")
            })?;
        self.node.lock().process.kill();
        // A process that a fault has just restarted may not handle signals yet.
        let is_clean = status.success() || status.signal() == Some(libc::SIGTERM);
        ensure!(is_clean, "{} stopped with {status}", self.name);
        Ok(())
    }

    pub(crate) fn send_signal(&self, name: &str) {
        self.node.lock().process.send_signal(name);
    }

    /// Returns the process ID, or `None` if the node was stopped.
    pub(crate) fn pid(&self) -> Option<u32> {
        let node = self.node.lock();
        node.should_run.then(|| node.process.pid())
    }

    /// Fails if the node has exited by itself, or was killed by the kernel.
    pub(crate) fn check_alive(&self) -> Result<()> {
        let exceeded_limit = self.limit.as_ref().is_some_and(MemoryLimit::has_killed);
        ensure!(!exceeded_limit, "{} was killed for exceeding its memory limit", self.name);
        let mut node = self.node.lock();
        match node.process.exit_status() {
            Some(status) if node.should_run => bail!("{} exited with {status}", self.name),
            _ => Ok(()),
        }
    }

    /// Returns the space that the data directory occupies.
    pub(crate) fn disk_bytes(&self) -> Result<u64> {
        // `du` reports an error for a file that disappears, but still prints the total.
        let output = Command::new("du").arg("-sk").arg(&self.disk.data).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        Ok(text.split_whitespace().next().context("du printed no size")?.parse::<u64>()? << 10)
    }

    /// Gives the stopped node an empty data directory. The old one is kept for diagnosis.
    pub(crate) fn erase_disk(&self) -> Result<()> {
        self.timeline.log(format_args!("erasing the disk of {}", self.name));
        let erased = self.disk.data.with_extension("erased");
        let _ = fs::remove_dir_all(&erased);
        fs::rename(&self.disk.data, erased)?;
        self.configure("rolled-back", None);
        Ok(fs::create_dir(&self.disk.data)?)
    }

    /// Copies the data directory and its key. Pausing the node makes the copy atomic.
    pub(crate) fn take_image(&self) -> Result<()> {
        let _claim = self.claim();
        self.timeline.record_disturbance(format_args!("pausing {} for a disk image", self.name));
        self.send_signal("STOP");
        replace_directory_with_copy(&self.disk.data, &self.disk.data.with_extension("image"));
        self.send_signal("CONT");
        fs::copy(&self.key_file, self.key_file.with_extension("image-key"))?;
        Ok(())
    }

    /// Puts the stopped node's image back, and declares the rollback for the next start.
    pub(crate) fn restore_image(&self) -> Result<()> {
        self.erase_disk()?;
        replace_directory_with_copy(&self.disk.data.with_extension("image"), &self.disk.data);
        fs::copy(self.key_file.with_extension("image-key"), &self.key_file)?;
        self.configure("rolled-back", Some(&format!("at-{}", self.timeline.now().as_secs())));
        Ok(())
    }
}

/// Returns a random key, as a line of a key file.
pub(crate) fn new_key() -> Result<String> {
    let mut key = [0_u8; 32];
    File::open("/dev/urandom")?.read_exact(&mut key)?;
    Ok(key.map(|byte| format!("{byte:02x}")).concat() + "\n")
}

/// Atomically replaces `path` with a file that only its owner can read.
pub(crate) fn write_secret(path: &Path, text: &str) -> Result<()> {
    let draft = path.with_extension("draft");
    let mut file = File::options().write(true).create_new(true).mode(0o600).open(&draft)?;
    file.write_all(text.as_bytes())?;
    Ok(fs::rename(draft, path)?)
}
