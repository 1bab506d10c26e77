//! Reports the median result of each workload across the benchmark's rounds, as a table or as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;

use coterie::cli::bench::report::BenchReport;
use serde::Serialize;

use crate::{AnyError, ResourceSample, Workload};

/// The result of one workload in one round.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    server_us_per_operation: f64,
    client_us_per_operation: f64,
    /// WAL syncs per acknowledged write on the node with the most syncs. `None` for reads and for
    /// the bare server.
    syncs_per_operation: Option<f64>,
}

impl Measurement {
    /// Computes a measurement from the load generator's report and the counters before and after
    /// the run.
    pub(crate) fn new(
        report: &BenchReport,
        before: &ResourceSample,
        after: &ResourceSample,
    ) -> Self {
        let operations = report.operations as f64;
        let latency = report.put.as_ref().or(report.get.as_ref()).map(|action| action.latency);
        let (p50_us, p99_us) = latency.map_or((0, 0), |latency| (latency.p50_us, latency.p99_us));
        let us = |spent: std::time::Duration| spent.as_secs_f64() * 1e6 / operations;
        let writes = report.put.as_ref().map(|put| put.operations as f64);
        Measurement {
            per_second: report.per_second,
            p50_us: p50_us as f64,
            p99_us: p99_us as f64,
            server_us_per_operation: us(after.server.duration_since(before.server)),
            client_us_per_operation: us(after.client.duration_since(before.client)),
            syncs_per_operation: writes.and_then(|writes| syncs_per_write(before, after, writes)),
        }
    }
}

/// Returns the `fdatasync` calls per acknowledged write on the node with the most syncs.
fn syncs_per_write(before: &ResourceSample, after: &ResourceSample, writes: f64) -> Option<f64> {
    let pairs = before.wal_syncs.iter().zip(&after.wal_syncs);
    let per_node: Option<Vec<f64>> =
        pairs.map(|(before, after)| Some((after.as_ref()? - before.as_ref()?) / writes)).collect();
    per_node?.into_iter().max_by(f64::total_cmp)
}

/// The resource usage of idle nodes.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct IdleUsage {
    /// CPU usage of each node, in percent of one core.
    pub(crate) core_percent: Vec<f64>,
    /// Resident memory of each node before any load.
    pub(crate) fresh_bytes: Vec<u64>,
    /// Resident memory of each node after all workloads.
    pub(crate) resident_bytes: Vec<u64>,
}

/// One row of the table, with the medians of one workload.
#[derive(Debug, Serialize)]
struct SummaryRow {
    /// The name of the workload.
    load: &'static str,
    per_second: f64,
    /// This workload's throughput divided by that of the bare gRPC server in the same round. `None`
    /// in the rows of the bare server itself.
    ratio: Option<f64>,
    p50_us: f64,
    p99_us: f64,
    server_us_per_operation: f64,
    client_us_per_operation: f64,
    /// Syncs per acknowledged write on the node with the most syncs.
    fdatasyncs_per_write: Option<f64>,
}

/// The results of the whole benchmark.
#[derive(Debug, Serialize)]
pub(crate) struct Summary {
    loads: Vec<SummaryRow>,
    idle: IdleUsage,
}

impl Summary {
    pub(crate) fn new(measured: &BTreeMap<Workload, Vec<Measurement>>, idle: IdleUsage) -> Self {
        let line = |load: &Workload| {
            summarize_workload(*load, &measured[load], &measured[&load.baseline()])
        };
        Summary { loads: Workload::ALL.iter().map(line).collect(), idle }
    }

    pub(crate) fn to_json(&self) -> Result<String, AnyError> {
        Ok(serde_json::to_string_pretty(self)?)
    }

    pub(crate) fn to_text(&self) -> String {
        let mut output = String::from(
            "load             per second   ratio   p50 ms   p99 ms   server µs   client µs   \
             syncs\n",
        );
        for line in &self.loads {
            let _ = writeln!(
                output,
                "{:<14}   {:>10.0}   {:>5}   {:>6.2}   {:>6.2}   {:>9.1}   {:>9.1}   {:>5}",
                line.load,
                line.per_second,
                format_or_dash(line.ratio),
                line.p50_us / 1e3,
                line.p99_us / 1e3,
                line.server_us_per_operation,
                line.client_us_per_operation,
                format_or_dash(line.fdatasyncs_per_write)
            );
        }
        let mib = |bytes: &[u64]| {
            format_numbers(bytes.iter().map(|bytes| *bytes as f64 / f64::from(1 << 20)))
        };
        let idle = &self.idle;
        let _ = write!(
            output,
            "\nserver, client: CPU time per operation; ratio: throughput relative to the bare \
             server in the same round\nsyncs: fdatasync calls per acknowledged write on the \
             busiest node\nidle: {} % of a core per node; resident MiB: {} at startup, {} after \
             the load",
            format_numbers(idle.core_percent.iter().copied()),
            mib(&idle.fresh_bytes),
            mib(&idle.resident_bytes)
        );
        output
    }
}

fn summarize_workload(
    load: Workload,
    measured: &[Measurement],
    baseline: &[Measurement],
) -> SummaryRow {
    let median_of = |metric: fn(&Measurement) -> f64| median(measured.iter().map(metric).collect());
    let ratios = measured.iter().zip(baseline).map(|(m, bare)| m.per_second / bare.per_second);
    let ratio = if load.targets_bare_server() { None } else { Some(median(ratios.collect())) };
    let syncs: Option<Vec<f64>> = measured.iter().map(|m| m.syncs_per_operation).collect();
    SummaryRow {
        load: load.name(),
        per_second: median_of(|m| m.per_second),
        ratio,
        p50_us: median_of(|m| m.p50_us),
        p99_us: median_of(|m| m.p99_us),
        server_us_per_operation: median_of(|m| m.server_us_per_operation),
        client_us_per_operation: median_of(|m| m.client_us_per_operation),
        fdatasyncs_per_write: syncs.map(median),
    }
}

/// Returns the median, or the upper of the two middle values if their number is even.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn format_or_dash(value: Option<f64>) -> String {
    value.map_or_else(|| String::from("-"), |value| format!("{value:.3}"))
}

fn format_numbers(values: impl Iterator<Item = f64>) -> String {
    values.map(|value| format!("{value:.1}")).collect::<Vec<String>>().join(" ")
}
