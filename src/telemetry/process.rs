//! The metrics that Prometheus' clients give of every process, read from Linux's `/proc`.
//!
//! A figure that the system does not tell is left out.

use std::{fmt, fs};

use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::counter::ConstCounter;
use prometheus_client::metrics::gauge::ConstGauge;
use rlimit::Resource;

/// `USER_HZ`, the unit of times in `/proc`.
const TICKS_PER_SECOND: f64 = 100.0;

#[derive(Debug)]
pub(super) struct Process;

impl Collector for Process {
    fn encode(&self, mut encoder: DescriptorEncoder) -> fmt::Result {
        let read = |path| fs::read_to_string(path).unwrap_or_default();
        let stat = read("/proc/self/stat");
        // Fields are numbered as in proc(5). The second is the program's name, and may have spaces.
        let after_name = stat.rsplit(')').next().unwrap_or_default();
        let field = |at: usize| after_name.split_whitespace().nth(at - 3)?.parse::<f64>().ok();
        let mut put = |name, help, metric: &dyn EncodeMetric| {
            metric.encode(encoder.encode_descriptor(name, help, None, metric.metric_type())?)
        };
        if let Some((user, system)) = field(14).zip(field(15)) {
            let seconds = ConstCounter::new((user + system) / TICKS_PER_SECOND);
            put("process_cpu_seconds", "CPU time, in the program and in the system.", &seconds)?;
        }
        let booted = number_after(&read("/proc/stat"), "btime");
        let started = booted.zip(field(22)).map(|(booted, at)| booted + at / TICKS_PER_SECOND);
        let resident = resident_bytes().map(|bytes| bytes as f64);
        let open = fs::read_dir("/proc/self/fd").ok().map(|files| files.count() as f64);
        let open_max = Resource::NOFILE.get_soft().ok().map(|files| files as f64);
        let gauges = [
            ("process_start_time_seconds", "Start of the process, since 1970.", started),
            ("process_resident_memory_bytes", "Memory that the process has in use.", resident),
            ("process_virtual_memory_bytes", "Memory that the process has mapped.", field(23)),
            ("process_threads", "Threads of the process.", field(20)),
            ("process_open_fds", "Open files and sockets.", open),
            ("process_max_fds", "The limit of open files and sockets.", open_max),
        ];
        gauges.into_iter().try_for_each(|(name, help, figure)| {
            figure.map_or(Ok(()), |figure| put(name, help, &ConstGauge::new(figure)))
        })
    }
}

/// Bytes of memory that this process has in use.
pub(crate) fn resident_bytes() -> Option<u64> {
    let kibibytes = number_after(&fs::read_to_string("/proc/self/status").ok()?, "VmRSS:")?;
    Some(kibibytes as u64 * 1024)
}

fn number_after(text: &str, label: &str) -> Option<f64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(label))?;
    rest.split_whitespace().next()?.parse().ok()
}
