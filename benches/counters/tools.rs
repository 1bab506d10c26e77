//! The tools that count the work of a node from outside.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::counters::nodes::Nodes;
use crate::counters::report::Counter;
use crate::process::{find_in_path, server_command};

/// The file in which `allocations.c` sums the allocations of all nodes.
const ALLOCATIONS_FILE: &str = "allocations";

const SYSTEM_CALL_EVENT: &str = "raw_syscalls:sys_enter";

/// A way to count. Each has its own run of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Tool {
    /// CPU time and context switches from /proc, and peer messages from the metrics.
    Proc,
    /// System calls, from `perf stat`.
    Perf,
    /// Allocations and their bytes, from a preloaded library.
    Malloc,
    /// Instructions in user mode, from Valgrind.
    Callgrind,
}

impl fmt::Display for Tool {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&format!("{self:?}").to_lowercase())
    }
}

impl Tool {
    /// Fails if the tool cannot measure `binary` on this machine.
    pub(super) fn check_available(self, binary: &Path) -> Result<()> {
        let require = |name| find_in_path(name).with_context(|| format!("{name} is not in PATH"));
        match self {
            Tool::Proc => {}
            Tool::Perf => {
                let mut perf = Command::new(require("perf")?);
                run_to_success(perf.args(["stat", "-e", SYSTEM_CALL_EVENT, "true"]))
                    .context("perf cannot read tracepoints, which usually requires root")?;
            }
            Tool::Malloc => {
                require("cc")?;
                // The library would see only the few allocations of libc itself, and report an
                // impressive but wrong count.
                let bytes = fs::read(binary)?;
                let contains = |text: &[u8]| bytes.windows(text.len()).any(|window| window == text);
                let has_own_allocator = contains(b"mimalloc: ") || contains(b"<jemalloc>");
                ensure!(!has_own_allocator, "the binary does not use the malloc of glibc");
            }
            Tool::Callgrind => {
                require("valgrind")?;
                require("vgdb")?;
            }
        }
        Ok(())
    }

    /// Returns how long each path is measured.
    pub(super) fn window_duration(self) -> Duration {
        match self {
            Tool::Proc => Duration::from_secs(2),
            Tool::Perf | Tool::Malloc => Duration::from_secs(1),
            Tool::Callgrind => Duration::from_secs(5),
        }
    }

    /// Creates the tool's files in `directory`. Returns a function that creates the command for a
    /// node.
    pub(super) fn prepare(self, binary: &Path, directory: &Path) -> Result<impl Fn() -> Command> {
        let library = directory.join("allocations.so");
        if self == Tool::Malloc {
            let source = directory.join("allocations.c");
            fs::write(&source, include_str!("allocations.c"))?;
            fs::write(directory.join(ALLOCATIONS_FILE), [0; 16])?;
            let mut cc = Command::new("cc");
            run_to_success(cc.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library).arg(source))?;
        }
        Ok(move || match self {
            Tool::Proc | Tool::Perf => server_command(binary),
            Tool::Malloc => {
                let mut command = server_command(binary);
                command.env("LD_PRELOAD", &library);
                command.env("COUNT_ALLOCATIONS_FILE", directory.join(ALLOCATIONS_FILE));
                command
            }
            Tool::Callgrind => {
                let mut command = server_command(Path::new("valgrind"));
                // Valgrind runs one thread at a time. Without fair scheduling, a busy thread can
                // starve the others until the peers consider the node dead.
                command.args(["-q", "--tool=callgrind", "--fair-sched=yes", "--instr-atstart=no"]);
                command.arg(format!("--callgrind-out-file={}/callgrind.%p", directory.display()));
                command.arg(vgdb_prefix_option(directory)).arg(binary);
                command
            }
        })
    }

    /// Enables the tool once the cluster has formed.
    pub(super) fn attach(self, nodes: &Nodes) -> Result<()> {
        match self {
            Tool::Callgrind => send_to_callgrind(nodes, "instrumentation on"),
            Tool::Proc | Tool::Perf | Tool::Malloc => Ok(()),
        }
    }

    /// Starts counting.
    pub(super) async fn start_window(self, nodes: &Nodes) -> Result<Window> {
        Ok(match self {
            Tool::Proc => Window::Proc {
                // Serving the metrics takes CPU time, so that happens outside of the other samples.
                peer_messages: peer_messages(nodes).await?,
                switches: context_switches_by_thread(nodes)?,
                cpu: cpu_time(nodes)?,
            },
            Tool::Perf => Window::Perf(start_perf(nodes)?),
            Tool::Malloc => Window::Malloc(AllocationCounts::read(nodes)?),
            Tool::Callgrind => {
                send_to_callgrind(nodes, "zero")?;
                Window::Callgrind
            }
        })
    }
}

/// A measurement in progress, with the values of the counters at its start.
pub(super) enum Window {
    Proc { peer_messages: u64, switches: BTreeMap<String, u64>, cpu: Duration },
    Perf(Child),
    Malloc(AllocationCounts),
    Callgrind,
}

impl Window {
    /// Stops counting, and returns the totals of all nodes.
    pub(super) async fn finish(self, nodes: &Nodes) -> Result<Vec<(Counter, u64)>> {
        Ok(match self {
            Window::Proc { peer_messages: messages_before, switches: switches_before, cpu } => {
                let cpu = cpu_time(nodes)? - cpu;
                // Subtract per thread, because idle threads exit and take their counts with them.
                let switches = context_switches_by_thread(nodes)?.into_iter().map(|(id, count)| {
                    count.saturating_sub(switches_before.get(&id).copied().unwrap_or(0))
                });
                vec![
                    (Counter::CpuMicroseconds, u64::try_from(cpu.as_micros())?),
                    (Counter::ContextSwitches, switches.sum()),
                    (Counter::PeerMessages, peer_messages(nodes).await? - messages_before),
                ]
            }
            Window::Perf(perf) => vec![(Counter::SystemCalls, finish_perf(perf)?)],
            Window::Malloc(before) => {
                let after = AllocationCounts::read(nodes)?;
                vec![
                    (Counter::Allocations, after.calls - before.calls),
                    (Counter::AllocatedBytes, after.bytes - before.bytes),
                ]
            }
            Window::Callgrind => vec![(Counter::Instructions, dump_instructions(nodes)?)],
        })
    }
}

async fn peer_messages(nodes: &Nodes) -> Result<u64> {
    nodes.sum_metric("coterie_peer_messages_sent_total").await
}

fn cpu_time(nodes: &Nodes) -> Result<Duration> {
    nodes.processes().map(|process| process.cpu_time()).sum()
}

/// Returns the voluntary and involuntary context switches of each thread, by thread ID.
fn context_switches_by_thread(nodes: &Nodes) -> Result<BTreeMap<String, u64>> {
    let mut switches = BTreeMap::new();
    for process in nodes.processes() {
        for thread in fs::read_dir(format!("/proc/{}/task", process.pid()))? {
            let id = thread?.file_name().to_string_lossy().into_owned();
            let field = |name| process.proc_field(&format!("task/{id}/status"), name);
            let voluntary = field("voluntary_ctxt_switches:");
            let involuntary = field("nonvoluntary_ctxt_switches:");
            // The thread may have exited since the directory was read.
            if let (Ok(voluntary), Ok(involuntary)) = (voluntary, involuntary) {
                switches.insert(id, voluntary + involuntary);
            }
        }
    }
    Ok(switches)
}

/// Starts `perf stat` and waits until it counts. It counts until its standard input is closed.
fn start_perf(nodes: &Nodes) -> Result<Child> {
    let pids: Vec<String> = nodes.processes().map(|process| process.pid().to_string()).collect();
    let mut perf = Command::new("perf")
        .args(["stat", "-x,", "-e", SYSTEM_CALL_EVENT, "-p", &pids.join(",")])
        .args(["--", "sh", "-c", "echo started; exec cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()?;
    let output = perf.stdout.as_mut().context("perf has no standard output")?;
    BufReader::new(output).read_line(&mut String::new())?;
    Ok(perf)
}

fn finish_perf(perf: Child) -> Result<u64> {
    // This closes the standard input first.
    let output = String::from_utf8(perf.wait_with_output()?.stderr)?;
    let line = output.lines().find(|line| line.contains(SYSTEM_CALL_EVENT));
    let count = line.and_then(|line| line.split(',').next()?.parse().ok());
    count.with_context(|| format!("perf reported no count: {}", output.trim()))
}

/// The contents of [`ALLOCATIONS_FILE`].
pub(super) struct AllocationCounts {
    calls: u64,
    bytes: u64,
}

impl AllocationCounts {
    fn read(nodes: &Nodes) -> Result<AllocationCounts> {
        let file = fs::read(nodes.directory.join(ALLOCATIONS_FILE))?;
        let (calls, bytes) = file.split_at_checked(8).context("the counts are truncated")?;
        let calls = u64::from_ne_bytes(calls.try_into()?);
        ensure!(calls > 0, "the library was not loaded; is the binary linked statically?");
        Ok(AllocationCounts { calls, bytes: u64::from_ne_bytes(bytes.try_into()?) })
    }
}

fn vgdb_prefix_option(directory: &Path) -> String {
    format!("--vgdb-prefix={}/vgdb", directory.display())
}

/// Sends a monitor command to callgrind in each node, and waits until it has been executed.
fn send_to_callgrind(nodes: &Nodes, command: &str) -> Result<()> {
    for process in nodes.processes() {
        let mut vgdb = Command::new("vgdb");
        vgdb.arg(vgdb_prefix_option(&nodes.directory)).arg(format!("--pid={}", process.pid()));
        // Do not interrupt the node with ptrace. Its timers make it poll for commands anyway.
        run_to_success(vgdb.args(["--max-invoke-ms=0", command]))?;
    }
    Ok(())
}

/// Returns the instructions that the nodes have executed since their counts were zeroed.
fn dump_instructions(nodes: &Nodes) -> Result<u64> {
    send_to_callgrind(nodes, "dump")?;
    let mut instructions = 0;
    let mut dumps = 0;
    for entry in fs::read_dir(&nodes.directory)? {
        let path = entry?.path();
        // A dump is named callgrind.PID.NUMBER. The file callgrind.PID is empty until the exit.
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        if stem.starts_with("callgrind.") {
            let dump = fs::read_to_string(&path)?;
            fs::remove_file(&path)?;
            let total = dump.lines().rev().find_map(|line| line.strip_prefix("totals: "));
            instructions += total.context("a dump has no totals")?.trim().parse::<u64>()?;
            dumps += 1;
        }
    }
    ensure!(dumps == nodes.processes().count(), "callgrind wrote {dumps} dumps");
    Ok(instructions)
}

/// Runs a command, and fails with its error output unless it succeeds.
fn run_to_success(command: &mut Command) -> Result<()> {
    let Output { status, stderr, .. } = command.stdin(Stdio::null()).output()?;
    let stderr = String::from_utf8_lossy(&stderr);
    let reason = stderr.split_whitespace().collect::<Vec<_>>().join(" ");
    ensure!(status.success(), "{} failed ({status}): {reason}", command.get_program().display());
    Ok(())
}
