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
        // Fields are numbered as in proc(5). Skip past field 2, the command name, which may contain
        // spaces.
        let after_name = stat.rsplit(')').next().unwrap_or_default();
        let field =
            |number: usize| after_name.split_whitespace().nth(number - 3)?.parse::<f64>().ok();
        let mut emit = |name, help, metric: &dyn EncodeMetric| {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        if let Some((user, system)) = field(14).zip(field(15)) {
            let seconds = ConstCounter::new((user + system) / TICKS_PER_SECOND);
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

/// Returns the resident memory of this process in bytes.
pub fn resident_bytes() -> Option<u64> {
    let kibibytes =
        parse_number_after_label(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")?;
    Some(kibibytes as u64 * 1024)
}

fn parse_number_after_label(text: &str, label: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}
