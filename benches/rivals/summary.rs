//! Reports the median result of each workload across the benchmark's rounds, as Markdown tables or
//! as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use coterie::cli::bench::report::BenchReport;
use serde::Serialize;

use crate::redis::PIPELINE_DEPTH;
use crate::{
    AnyError, BenchmarkedSystem, CALLERS, CONNECTIONS, CpuSample, ECHO_WORKLOAD, NODES,
    RequestStyle, Workload,
};

/// The result of one workload in one round.
#[derive(Clone, Debug)]
pub(crate) struct Measurement {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    /// Server CPU time per operation, in microseconds.
    server_us: f64,
    /// CPU time of the load generator per operation, in microseconds.
    client_us: f64,
}

impl Measurement {
    /// Computes a measurement from the load generator's report, the number of operations per call,
    /// and the CPU times before and after the run.
    pub(crate) fn new(
        report: &BenchReport,
        operations_per_call: f64,
        before: CpuSample,
        after: CpuSample,
    ) -> Self {
        let operations = report.operations as f64 * operations_per_call;
        let latency = report.put.as_ref().or(report.get.as_ref()).map(|action| action.latency);
        let (p50_us, p99_us) = latency.map_or((0, 0), |latency| (latency.p50_us, latency.p99_us));
        let us = |spent: Duration| spent.as_secs_f64() * 1e6 / operations;
        Measurement {
            per_second: report.per_second * operations_per_call,
            p50_us: p50_us as f64,
            p99_us: p99_us as f64,
            server_us: us(after.server.duration_since(before.server)),
            client_us: us(after.client.duration_since(before.client)),
        }
    }
}

type MetricAccessor = fn(&Measurement) -> f64;

/// The medians of one workload in the JSON output.
#[derive(Debug, Serialize)]
struct SummaryRow {
    /// The name of the workload.
    load: String,
    per_second: Option<f64>,
    /// Median latency in microseconds. In pipelined workloads, this and `p99_us` measure a whole
    /// pipeline of commands rather than one command.
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    server_us_per_operation: Option<f64>,
    client_us_per_operation: Option<f64>,
    /// Server CPU time per operation, as a multiple of the baseline server's CPU time per call in
    /// the same round. The baseline is a gRPC server that does no work.
    server_echoes_per_operation: Option<f64>,
}

/// The results of the whole benchmark.
pub(crate) struct Summary {
    /// The measurements of each workload, one per round.
    pub(crate) measured: BTreeMap<Workload, Vec<Measurement>>,
    /// The versions of etcd and Redis, or notes that they were skipped.
    pub(crate) programs: [String; 2],
}

/// The rows of the table that lists throughput and latency by protocol. Each entry holds the row's
/// label, the system measured, and whether the operation is a write.
const OPERATIONS: [(&str, BenchmarkedSystem, bool); 8] = [
    ("PUT at QUORUM", BenchmarkedSystem::Quorum, true),
    ("GET at QUORUM", BenchmarkedSystem::Quorum, false),
    ("strong PUT", BenchmarkedSystem::Strong, true),
    ("linearizable GET", BenchmarkedSystem::Strong, false),
    ("etcd: PUT", BenchmarkedSystem::Etcd, true),
    ("etcd: linearizable GET", BenchmarkedSystem::Etcd, false),
    ("one Redis, not replicated: SET", BenchmarkedSystem::Redis, true),
    ("one Redis, not replicated: GET", BenchmarkedSystem::Redis, false),
];

impl Summary {
    fn median_of_metric(&self, load: Workload, metric: MetricAccessor) -> Option<f64> {
        Some(median(self.measured.get(&load)?.iter().map(metric).collect()))
    }

    /// Divides `metric` of the workload `load` by that of `other` in each round, and returns the
    /// median of these ratios.
    fn median_ratio(&self, load: Workload, other: Workload, metric: MetricAccessor) -> Option<f64> {
        let pairs = self.measured.get(&load)?.iter().zip(self.measured.get(&other)?);
        Some(median(pairs.map(|(one, other)| metric(one) / metric(other)).collect()))
    }

    fn cpu_relative_to_baseline(&self, load: Workload) -> Option<f64> {
        self.median_ratio(load, ECHO_WORKLOAD, |measurement| measurement.server_us)
    }

    pub(crate) fn to_json(&self) -> Result<String, AnyError> {
        let line = |load: &Workload| SummaryRow {
            load: load.to_string(),
            per_second: self.median_of_metric(*load, |measurement| measurement.per_second),
            p50_us: self.median_of_metric(*load, |measurement| measurement.p50_us),
            p99_us: self.median_of_metric(*load, |measurement| measurement.p99_us),
            server_us_per_operation: self
                .median_of_metric(*load, |measurement| measurement.server_us),
            client_us_per_operation: self
                .median_of_metric(*load, |measurement| measurement.client_us),
            server_echoes_per_operation: self.cpu_relative_to_baseline(*load),
        };
        let loads: Vec<SummaryRow> = self.measured.keys().map(line).collect();
        let all = serde_json::json!({ "programs": self.programs, "loads": loads });
        Ok(serde_json::to_string_pretty(&all)?)
    }

    pub(crate) fn to_markdown(&self) -> String {
        let mut output = format!(
            "{CONNECTIONS} connections, every write synced. Server CPU time is summed over {NODES} \
             nodes. The latency of a pipeline covers all its commands.\n\n\
             | | protocol | ops/s | p50 ms | p99 ms | server CPU µs/op |\n\
             |---|---|---|---|---|---|\n"
        );
        let pipelined = format!("RESP, pipeline of {PIPELINE_DEPTH}");
        let styles = [(RequestStyle::Unary, "unary gRPC"), (RequestStyle::Pipelined, &pipelined)];
        for (style, protocol) in styles {
            for (name, system, is_write) in OPERATIONS {
                let load = Workload { system, style, is_write, callers: CONNECTIONS };
                let Some(rate) = self.median_of_metric(load, |measurement| measurement.per_second)
                else {
                    continue;
                };
                let p50 = format_value(
                    self.median_of_metric(load, |measurement| measurement.p50_us / 1e3),
                );
                let p99 = format_value(
                    self.median_of_metric(load, |measurement| measurement.p99_us / 1e3),
                );
                let cpu =
                    format_value(self.median_of_metric(load, |measurement| measurement.server_us));
                let _ =
                    writeln!(output, "| {name} | {protocol} | {rate:.0} | {p50} | {p99} | {cpu} |");
            }
        }
        output.push_str(
            "\n| | callers | `coterie_client::Client`: ops/s, p99 ms | etcd: ops/s, p99 ms | throughput \
             vs. etcd | p99 vs. etcd |\n|---|---|---|---|---|---|\n",
        );
        for callers in CALLERS {
            for (name, is_write) in [("strong PUT", true), ("linearizable GET", false)] {
                output.push_str(&self.comparison_row(name, is_write, callers));
            }
        }
        let _ = write!(output, "\n{}", self.programs.join("\n"));
        output
    }

    /// Formats one row of the table that compares `coterie_client::Client` with etcd.
    fn comparison_row(&self, name: &str, is_write: bool, callers: usize) -> String {
        let [coterie, etcd] = [BenchmarkedSystem::Strong, BenchmarkedSystem::Etcd]
            .map(|system| Workload { system, style: RequestStyle::Client, is_write, callers });
        let format_cell = |load| {
            let per_second = self.median_of_metric(load, |measurement| measurement.per_second);
            let per_second =
                per_second.map_or_else(missing_value_cell, |rate| format!("{rate:.0}"));
            format!(
                "{per_second}, {}",
                format_value(self.median_of_metric(load, |measurement| measurement.p99_us / 1e3))
            )
        };
        let throughput =
            format_value(self.median_ratio(coterie, etcd, |measurement| measurement.per_second));
        let p99 = format_value(self.median_ratio(coterie, etcd, |measurement| measurement.p99_us));
        let coterie = format_cell(coterie);
        let etcd = format_cell(etcd);
        format!("| {name} | {callers} | {coterie} | {etcd} | {throughput} | {p99} |\n")
    }
}

/// Returns the median, or the upper of the two middle values if their number is even.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn format_value(value: Option<f64>) -> String {
    value.map_or_else(missing_value_cell, |value| format!("{value:.2}"))
}

fn missing_value_cell() -> String {
    "–".to_owned()
}
