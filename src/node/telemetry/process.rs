//! The standard Prometheus process metrics, read from `/proc` on Linux.
//!
//! Metrics that are unavailable are omitted.

use std::{fmt, fs};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rlimit::Resource;

/// The number of clock ticks per second (`USER_HZ`). Times in `/proc` are given in these ticks.
const TICKS_PER_SECOND: f64 = 100.0;

/// Exports this process's resource usage to Prometheus.
#[derive(Debug)]
pub(super) struct ProcessCollector;

impl Collector for ProcessCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let stat = read("/proc/self/stat");
        let field = |number| parse_stat_field(&stat, number);
        let mut emit = |name, help, metric: &dyn EncodeMetric| {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        if let Some(CpuSeconds { user, system }) = cpu_seconds() {
            let seconds = ConstCounter::new(user + system);
            emit("process_cpu_seconds", "Total user and system CPU time in seconds.", &seconds)?;
        }
        let booted = parse_number_after_label(&read("/proc/stat"), "btime");
        let started =
            booted.zip(field(22)).map(|(booted, ticks)| booted + ticks / TICKS_PER_SECOND);
        let resident = resident_bytes().map(|bytes| bytes as f64);
        let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
        let max_open = Resource::NOFILE.get_soft().ok().map(|files| files as f64);
        let gauges = [
            ("process_start_time_seconds", "Process start time in Unix seconds.", started),
            ("process_resident_memory_bytes", "Resident memory size in bytes.", resident),
            ("process_virtual_memory_bytes", "Virtual memory size in bytes.", field(23)),
            ("process_threads", "Number of OS threads.", field(20)),
            ("process_open_fds", "Number of open file descriptors.", open),
            ("process_max_fds", "Maximum number of open file descriptors.", max_open),
        ];
        gauges.into_iter().try_for_each(|(name, help, value)| {
            value.map_or(Ok(()), |value| emit(name, help, &ConstGauge::new(value)))
        })
    }
}

/// The CPU time that this process has used, in seconds.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuSeconds {
    /// The time in user mode.
    pub user: f64,
    /// The time in kernel mode.
    pub system: f64,
}

/// Returns the CPU time that this process has used.
pub fn cpu_seconds() -> Option<CpuSeconds> {
    let stat = fs::read_to_string("/proc/self/stat").ok()?;
    Some(CpuSeconds {
        user: parse_stat_field(&stat, 14)? / TICKS_PER_SECOND,
        system: parse_stat_field(&stat, 15)? / TICKS_PER_SECOND,
    })
}

/// Returns the resident memory of this process in bytes.
pub fn resident_bytes() -> Option<u64> {
    read_memory_status("VmRSS:")
}

/// Returns the peak resident memory of this process in bytes.
pub fn peak_resident_bytes() -> Option<u64> {
    read_memory_status("VmHWM:")
}

fn read_memory_status(label: &str) -> Option<u64> {
    let status = fs::read_to_string("/proc/self/status").ok()?;
    let kibibytes = parse_number_after_label(&status, label)?;
    Some(kibibytes as u64 * 1024)
}

/// Parses a field of `/proc/PID/stat`. Fields are numbered as in proc(5), and `number` is at least 3.
fn parse_stat_field(stat: &str, number: usize) -> Option<f64> {
    // Skip past field 2, the command name, which may contain spaces.
    stat.rsplit(')').next()?.split_whitespace().nth(number - 3)?.parse().ok()
}

fn parse_number_after_label(text: &str, label: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}
