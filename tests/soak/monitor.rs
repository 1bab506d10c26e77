//! Threads that watch the nodes for the whole run.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::FileExt;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use coterie_test_support::usage::resident_bytes;

use crate::checks;
use crate::cluster::SoakCluster;
use crate::machine::{MEMORY_BYTES, Machine};
use crate::timeline::{HealthSample, ResourceSample};

const HEALTH_INTERVAL: Duration = Duration::from_secs(1);
const PROCESS_INTERVAL: Duration = Duration::from_secs(5);
const HOST_INTERVAL: Duration = Duration::from_millis(250);
/// A request needs several syncs in sequence, so a longer delay can make it time out.
const MAX_HOST_DELAY: Duration = Duration::from_millis(400);
/// The percentage of time with a thread waiting for a CPU, above which requests can time out.
const MAX_CPU_PRESSURE: f64 = 90.0;

/// Text that no server log may contain.
const FORBIDDEN_MESSAGES: [&str; 2] = ["panicked", "a task blocked an async worker"];

/// A function that returns when the run ends, or with a violation.
type Monitor = fn(&SoakCluster) -> Result<()>;

/// The monitors, by the name under which they report a violation.
pub(crate) const MONITORS: [(&str, Monitor); 3] =
    [("errors", watch_health), ("processes", watch_processes), ("host", watch_host)];

/// Requests the status from each node in turn, and checks that it explains the clients' errors.
fn watch_health(cluster: &SoakCluster) -> Result<()> {
    let timeline = &cluster.timeline;
    let mut turn = 0;
    let mut checked_operations = 0;
    let mut was_ok = false;
    while timeline.sleep(HEALTH_INTERVAL).is_ok() {
        turn += 1;
        let running = cluster.running();
        let machine = running.get(turn % running.len().max(1)).context("no node is running");
        let result = machine.and_then(|machine| cluster.check_ok(machine, &[]));
        let problem = result.err().map(|error| format!("{error:#}"));
        if problem.is_some() || !was_ok {
            timeline.log(format_args!("status: {}", problem.as_deref().unwrap_or("OK")));
        }
        was_ok = problem.is_none();
        let at = timeline.now();
        let mut records = timeline.records();
        records.health.push(HealthSample { at, problem });
        checked_operations = checks::errors_are_explained(&records, checked_operations, at)?;
    }
    Ok(())
}

/// Samples the nodes' resources, and checks that none exits, panics or exceeds its memory.
fn watch_processes(cluster: &SoakCluster) -> Result<()> {
    let mut logs = Vec::new();
    for machine in &cluster.machines {
        let log = File::options().read(true).append(true).create(true).open(&machine.log)?;
        logs.push(BufReader::new(log));
    }
    loop {
        let is_last_round = cluster.timeline.sleep(PROCESS_INTERVAL).is_err();
        for (machine, log) in cluster.machines.iter().zip(&mut logs) {
            for line in log.lines().map_while(Result::ok) {
                let is_forbidden = FORBIDDEN_MESSAGES.iter().any(|text| line.contains(text));
                ensure!(!is_forbidden, "{} logged: {line}", machine.name);
            }
            machine.check_alive()?;
            if let Some(sample) = sample_resources(machine, cluster.timeline.now()) {
                ensure!(sample.resident_bytes <= MEMORY_BYTES, "--memory is exceeded: {sample:?}");
                cluster.timeline.records().resources.push(sample);
            }
        }
        if let Some(percent) = cpu_pressure().filter(|percent| *percent > MAX_CPU_PRESSURE) {
            cluster.timeline.log(format_args!("the host stalled {percent}% on CPU"));
            let now = cluster.timeline.now();
            cluster.timeline.records().slowdowns.push(now);
        }
        if is_last_round {
            return Ok(());
        }
    }
}

/// Returns `None` if the node is not running.
fn sample_resources(machine: &Machine, at: Duration) -> Option<ResourceSample> {
    let pid = machine.pid()?;
    Some(ResourceSample {
        at,
        node: machine.name.clone(),
        resident_bytes: resident_bytes(pid).ok()?,
        disk_bytes: machine.disk_bytes().ok()?,
        descriptors: fs::read_dir(format!("/proc/{pid}/fd")).ok()?.count() as u64,
    })
}

/// Returns the host's CPU pressure over the last ten seconds, if the kernel reports it.
fn cpu_pressure() -> Option<f64> {
    let text = fs::read_to_string("/proc/pressure/cpu").ok()?;
    text.strip_prefix("some avg10=")?.split(' ').next()?.parse().ok()
}

/// Records stalls of the real CPU and disk. They are faults that the test did not plan.
fn watch_host(cluster: &SoakCluster) -> Result<()> {
    let timeline = &cluster.timeline;
    let file = File::create(cluster.dir.join("sync-probe"))?;
    let mut previous = timeline.now();
    while timeline.sleep(HOST_INTERVAL).is_ok() {
        file.write_all_at(b"probe", 0)?;
        file.sync_data()?;
        let delay = (timeline.now() - previous).saturating_sub(HOST_INTERVAL);
        if delay > MAX_HOST_DELAY {
            timeline.record_disturbance(format_args!("the host stalled for {delay:.1?}"));
        }
        previous = timeline.now();
    }
    Ok(())
}
