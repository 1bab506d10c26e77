//! Writes the report of a run: `soak.md`, and the charts that it shows.

mod chart;
#[path = "../../benches/compare/svg.rs"]
mod svg;

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use self::chart::{Chart, Scale, Series};
use crate::checks::{Growth, measure_growth};
use crate::timeline::{ActionKind, OPEN_END, Operation, Records, ResourceSample};

/// The maximum number of points in a line, and the minimum time that each covers.
const MAX_INTERVALS: u32 = 180;
const MIN_INTERVAL: Duration = Duration::from_secs(10);
const MIB: f64 = 1024.0 * 1024.0;

/// Writes the report to `directory`. To publish it, copy the files to `docs/performance`.
pub(crate) fn write(directory: &Path, title: &str, records: &Records) {
    let ends = records.operations.iter().map(|operation| operation.period.end);
    let samples = records.resources.iter().map(|sample| sample.at);
    let duration = ends.chain(samples).fold(MIN_INTERVAL, Duration::max);
    let intervals = (duration.div_duration_f64(MIN_INTERVAL) as u32).min(MAX_INTERVALS);
    let report = Report { records, duration, intervals };

    std::fs::create_dir_all(directory).expect("create the report's directory");
    let introduction = format!(
        "The [soak test](../internals/testing.md#soak-test) wrote this report for `{title}`."
    );
    let mut blocks = vec!["# Soak test report".to_owned(), introduction, report.summary()];
    blocks.push(format!(
        "## Charts\n\nEach point covers {:.0?}. The clients pause between requests, so the \
         throughput is not the cluster's capacity.",
        duration / intervals
    ));
    let mut add_image = |name: &str, description: &str, svg: String| {
        let file = format!("soak-{name}.svg");
        std::fs::write(directory.join(&file), svg).expect("write a chart");
        blocks.push(format!("![{description}]({file})"));
    };
    add_image("actions", "Actions over time", chart::draw_actions(records, duration));
    for chart in report.operation_charts().into_iter().chain(report.resource_charts()) {
        add_image(chart.name, chart.title, chart.draw(records, duration));
    }
    blocks.extend(report.growth_table());
    blocks.extend([report.workload_table(), report.error_table(), report.action_table()]);
    std::fs::write(directory.join("soak.md"), blocks.join("\n\n") + "\n")
        .expect("write the report");
}

struct Report<'a> {
    records: &'a Records,
    duration: Duration,
    /// The number of equal intervals into which the charts divide the run.
    intervals: u32,
}

impl Report<'_> {
    fn summary(&self) -> String {
        let Records { operations, actions, violations, .. } = self.records;
        let mut text = format!(
            "**{}** after {:.0} minutes, {} actions and {} operations, of which {} returned an error.",
            if violations.is_empty() { "Passed" } else { "Failed" },
            self.duration.as_secs_f64() / 60.0,
            actions.len(),
            operations.len(),
            operations.iter().filter(|operation| operation.error.is_some()).count(),
        );
        for violation in violations {
            text += &format!(
                "\n\nViolation of {} at {:.0?}:\n\n```text\n{}\n```",
                violation.check, violation.at, violation.message
            );
        }
        text
    }

    /// Distributes `items` over the intervals of the run.
    fn by_interval<T>(
        &self,
        items: impl IntoIterator<Item = T>,
        time: impl Fn(&T) -> Duration,
    ) -> Vec<Vec<T>> {
        let mut groups: Vec<Vec<T>> = (0..self.intervals).map(|_| Vec::new()).collect();
        for item in items {
            let index = time(&item).div_duration_f64(self.duration / self.intervals) as u32;
            groups[index.min(self.intervals - 1) as usize].push(item);
        }
        groups
    }

    fn operation_charts(&self) -> [Chart; 3] {
        let groups = self.by_interval(&self.records.operations, |operation| operation.period.end);
        let statistics: Vec<_> = groups.iter().map(|group| Statistics::new(group)).collect();
        let series = |name: &str, value: &dyn Fn(&Statistics) -> Option<f64>| Series {
            name: name.to_owned(),
            values: statistics.iter().map(value).collect(),
        };
        let rate =
            |count: usize| Some(count as f64 / (self.duration / self.intervals).as_secs_f64());
        [
            Chart {
                name: "throughput",
                title: "Successful operations per second",
                scale: Scale::Linear,
                series: vec![series("All workloads", &|interval| rate(interval.latencies.len()))],
            },
            Chart {
                name: "latency",
                title: "Latency of successful operations (ms, logarithmic)",
                scale: Scale::Logarithmic,
                series: vec![
                    series("Median", &|interval| interval.percentile_ms(50)),
                    series("p99", &|interval| interval.percentile_ms(99)),
                ],
            },
            Chart {
                name: "errors",
                title: "Errors per minute",
                scale: Scale::Linear,
                series: vec![series("All workloads", &|interval| rate(60 * interval.errors))],
            },
        ]
    }

    fn resource_charts(&self) -> [Chart; 3] {
        let nodes = group_by(&self.records.resources, |sample| sample.node.as_str());
        let chart = |name, title, value: fn(&ResourceSample) -> f64| {
            let mut series = Vec::new();
            for (node, samples) in &nodes {
                let groups = self.by_interval(samples.iter().copied(), |sample| sample.at);
                let peaks =
                    groups.into_iter().map(|group| group.into_iter().map(value).reduce(f64::max));
                series.push(Series { name: (*node).to_owned(), values: peaks.collect() });
            }
            Chart { name, title, scale: Scale::Linear, series }
        };
        [
            chart("memory", "Resident memory (MiB)", |sample| sample.resident_bytes as f64 / MIB),
            chart("disk", "Disk usage (MiB)", |sample| sample.disk_bytes as f64 / MIB),
            chart("descriptors", "Open file descriptors", |sample| sample.descriptors as f64),
        ]
    }

    fn growth_table(&self) -> Option<String> {
        let period = self.records.steady_phase.as_ref()?;
        let mut text = format!(
            "## Growth\n\n\
            No node restarted from minute {} to minute {}. The table compares the medians of the \
            fourth and the last sixth of that time.\n\n\
            | Quantity | Node or workload | Before | After | Change | Limit |\n\
            |---|---|--:|--:|--:|--:|",
            period.start.as_secs() / 60,
            period.end.as_secs() / 60,
        );
        for growth in measure_growth(self.records, period) {
            let Growth { quantity, owner, before, after, limit } = growth;
            let change = after - before;
            text += &format!(
                "\n| {quantity} | {owner} | {before:.1} | {after:.1} | {change:+.1} | {limit:.1} |"
            );
        }
        Some(text)
    }

    fn workload_table(&self) -> String {
        let mut text = "## Workloads\n\n\
            The latency of a feed lasts from a write until its event, and that of a job until its result.\n\n\
            | Workload | Successes | Errors | Median (ms) | p99 (ms) |\n|---|--:|--:|--:|--:|".to_owned();
        for (name, operations) in group_by(&self.records.operations, |call| call.workload) {
            let statistics = Statistics::new(&operations);
            let [median, p99] = [50, 99].map(|percent| {
                statistics.percentile_ms(percent).map_or_else(String::new, |ms| format!("{ms:.1}"))
            });
            let successes = statistics.latencies.len();
            text +=
                &format!("\n| {name} | {successes} | {} | {median} | {p99} |", statistics.errors);
        }
        text
    }

    fn error_table(&self) -> String {
        let mut text = "## Errors\n\n| Error code or exception | Count |\n|---|--:|".to_owned();
        let errors = self.records.operations.iter().filter_map(|call| call.error.as_deref());
        for (code, errors) in group_by(errors, |error| error.split(':').next().unwrap_or_default())
        {
            let code = code.replace('`', "");
            let code = if code.is_empty() { "None".to_owned() } else { format!("`{code}`") };
            text += &format!("\n| {code} | {} |", errors.len());
        }
        text
    }

    fn action_table(&self) -> String {
        let mut text =
            "## Actions\n\n| Action | Kind | Count | Longest (s) |\n|---|---|--:|--:|".to_owned();
        for (name, actions) in group_by(&self.records.actions, |action| action.name) {
            let kind = match actions[0].kind {
                ActionKind::Procedure => "Procedure",
                ActionKind::Fault => "Fault",
            };
            let ended = actions.iter().filter(|action| action.period.end != OPEN_END);
            let longest = ended.map(|action| action.period.end - action.period.start).max();
            let longest =
                longest.map_or("Unfinished".to_owned(), |time| time.as_secs().to_string());
            text += &format!("\n| {name} | {kind} | {} | {longest} |", actions.len());
        }
        text
    }
}

/// A summary of some operations.
struct Statistics {
    /// The latencies of the successful operations, in ascending order.
    latencies: Vec<Duration>,
    errors: usize,
}

impl Statistics {
    fn new(operations: &[&Operation]) -> Statistics {
        let successes = operations.iter().filter(|call| call.error.is_none());
        let mut latencies: Vec<_> =
            successes.map(|call| call.period.end - call.period.start).collect();
        latencies.sort_unstable();
        Statistics { errors: operations.len() - latencies.len(), latencies }
    }

    fn percentile_ms(&self, percent: usize) -> Option<f64> {
        let latency = self.latencies.get(self.latencies.len() * percent / 100)?;
        Some(latency.as_secs_f64() * 1000.0)
    }
}

fn group_by<T: Copy, K: Ord>(
    items: impl IntoIterator<Item = T>,
    key: impl Fn(T) -> K,
) -> BTreeMap<K, Vec<T>> {
    let mut groups: BTreeMap<K, Vec<T>> = BTreeMap::new();
    for item in items {
        groups.entry(key(item)).or_default().push(item);
    }
    groups
}
