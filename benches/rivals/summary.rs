//! Medians over rounds, as tables in Markdown and as JSON.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::time::Duration;

use coterie::cli::bench::report::Report;
use serde::Serialize;

use crate::redis::DEPTH;
use crate::{AnyError, CALLERS, CONNECTIONS, ECHO, Load, NODES, Sample, System, Way};

/// One measurement.
#[derive(Clone, Debug)]
pub(crate) struct Measured {
    per_second: f64,
    p50_us: f64,
    p99_us: f64,
    server_us: f64,
    client_us: f64,
}

impl Measured {
    /// From a load's report, how many operations each of its calls has, and what had been used up
    /// before and after it.
    pub(crate) fn new(report: &Report, turn: f64, before: Sample, after: Sample) -> Self {
        let operations = report.operations as f64 * turn;
        let latency = report.put.as_ref().or(report.get.as_ref()).map(|action| action.latency);
        let (p50_us, p99_us) = latency.map_or((0, 0), |latency| (latency.p50_us, latency.p99_us));
        let us = |spent: Duration| spent.as_secs_f64() * 1e6 / operations;
        Measured {
            per_second: report.per_second * turn,
            p50_us: p50_us as f64,
            p99_us: p99_us as f64,
            server_us: us(after.server.since(before.server)),
            client_us: us(after.client.since(before.client)),
        }
    }
}

type Figure = fn(&Measured) -> f64;

/// One load in JSON: medians.
#[derive(Debug, Serialize)]
struct Line {
    load: String,
    per_second: Option<f64>,
    /// Of a pipeline, these are for all its commands together.
    p50_us: Option<f64>,
    p99_us: Option<f64>,
    server_us_per_operation: Option<f64>,
    client_us_per_operation: Option<f64>,
    /// The server's CPU time against that of an empty gRPC call in the same round.
    server_echoes_per_operation: Option<f64>,
}

/// Everything that was found.
pub(crate) struct Summary {
    /// By round.
    pub(crate) measured: BTreeMap<Load, Vec<Measured>>,
    /// The rivals' versions, or that they were left out.
    pub(crate) programs: [String; 2],
}

/// Rows of the first table: the operation, who does it, and whether it writes.
const OPERATIONS: [(&str, System, bool); 8] = [
    ("PUT at QUORUM", System::Quorum, true),
    ("GET at QUORUM", System::Quorum, false),
    ("strong PUT", System::Strong, true),
    ("linearizable GET", System::Strong, false),
    ("etcd: PUT", System::Etcd, true),
    ("etcd: linearizable GET", System::Etcd, false),
    ("one Redis, not replicated: SET", System::Redis, true),
    ("one Redis, not replicated: GET", System::Redis, false),
];

impl Summary {
    fn median(&self, load: Load, figure: Figure) -> Option<f64> {
        Some(median(self.measured.get(&load)?.iter().map(figure).collect()))
    }

    /// A load against another of the same round.
    fn ratio(&self, load: Load, other: Load, figure: Figure) -> Option<f64> {
        let pairs = self.measured.get(&load)?.iter().zip(self.measured.get(&other)?);
        Some(median(pairs.map(|(one, other)| figure(one) / figure(other)).collect()))
    }

    fn echoes(&self, load: Load) -> Option<f64> {
        self.ratio(load, ECHO, |it| it.server_us)
    }

    pub(crate) fn json(&self) -> Result<String, AnyError> {
        let line = |load: &Load| Line {
            load: load.to_string(),
            per_second: self.median(*load, |it| it.per_second),
            p50_us: self.median(*load, |it| it.p50_us),
            p99_us: self.median(*load, |it| it.p99_us),
            server_us_per_operation: self.median(*load, |it| it.server_us),
            client_us_per_operation: self.median(*load, |it| it.client_us),
            server_echoes_per_operation: self.echoes(*load),
        };
        let loads: Vec<Line> = self.measured.keys().map(line).collect();
        let all = serde_json::json!({ "programs": self.programs, "loads": loads });
        Ok(serde_json::to_string_pretty(&all)?)
    }

    pub(crate) fn text(&self) -> String {
        let echo = shown(self.median(ECHO, |it| it.server_us));
        let mut page = format!(
            "Server CPU of an operation, that of all {NODES} nodes, in empty gRPC calls (one takes \
             {echo} µs here).\n{CONNECTIONS} connections, every write synced.\n\n\
             | | gRPC, one at a time | Redis's protocol, {DEPTH} in a pipeline |\n|---|---|---|\n"
        );
        for (name, system, writes) in OPERATIONS {
            let load = |way| Load { system, way, writes, callers: CONNECTIONS };
            let [unary, pipelined] =
                [Way::Unary, Way::Pipelined].map(|way| shown(self.echoes(load(way))));
            let _ = writeln!(page, "| {name} | {unary} | {pipelined} |");
        }
        page.push_str(
            "\n| | callers | `coterie::Client`: a second, p99 ms | etcd: a second, p99 ms | \
             throughput against etcd | p99 against etcd |\n|---|---|---|---|---|---|\n",
        );
        for callers in CALLERS {
            for (name, writes) in [("strong PUT", true), ("linearizable GET", false)] {
                page.push_str(&self.duel(name, writes, callers));
            }
        }
        let _ = write!(page, "\n{}", self.programs.join("\n"));
        page
    }

    /// A row of the second table.
    fn duel(&self, name: &str, writes: bool, callers: usize) -> String {
        let [own, etcd] = [System::Strong, System::Etcd].map(|system| Load {
            system,
            way: Way::Client,
            writes,
            callers,
        });
        let told = |load| {
            let per_second = self.median(load, |it| it.per_second);
            let per_second = per_second.map_or_else(absent, |it| format!("{it:.0}"));
            format!("{per_second}, {}", shown(self.median(load, |it| it.p99_us / 1e3)))
        };
        let throughput = shown(self.ratio(own, etcd, |it| it.per_second));
        let p99 = shown(self.ratio(own, etcd, |it| it.p99_us));
        let own = told(own);
        let etcd = told(etcd);
        format!("| {name} | {callers} | {own} | {etcd} | {throughput} | {p99} |\n")
    }
}

/// The middle value; of an even number of values, the upper of the two in the middle.
fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn shown(value: Option<f64>) -> String {
    value.map_or_else(absent, |value| format!("{value:.2}"))
}

fn absent() -> String {
    "–".to_owned()
}
