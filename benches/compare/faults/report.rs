//! The results of the fault benchmark, as Markdown tables and a chart of latency over time.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use coterie::cli::bench::OpKind;

use crate::compare::chart::{HEADER_HEIGHT, TIME_LEFT, TIME_PLOT_HEIGHT, TIME_RIGHT, time_to_x};
use crate::compare::faults::load::Sample;
use crate::compare::markdown::Page;
use crate::compare::plan::{ETCD, QUORUM, STRONG, System, format_number};
use crate::compare::setup;
use crate::compare::svg::{BOLD, CENTERED, LogScale, MARGIN, Point, Svg, linear_ticks};

/// How long the load runs before a fault. Only the chart shows this period.
pub(super) const LEAD_IN: Duration = Duration::from_secs(1);
/// How long a slow disk delays each sync.
pub(super) const SYNC_DELAY: Duration = Duration::from_millis(250);
pub(super) const CHART_FILE: &str = "performance-faults.svg";

const TITLE: &str = "Latency while one server of three is faulty";
/// The name of the phase without a fault.
const HEALTHY: &str = "Healthy";
/// Each point of the chart covers the requests that were due in an interval of this length.
const CHART_INTERVAL: Duration = Duration::from_millis(250);
/// The space between two panels, for the time axis of one and the heading of the next.
const PANEL_SPACING: f64 = 60.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    Kill,
    Freeze,
    SlowDisk,
}

impl Fault {
    pub(super) const ALL: [Fault; 3] = [Fault::Kill, Fault::Freeze, Fault::SlowDisk];

    pub(super) fn name(self) -> &'static str {
        match self {
            Fault::Kill => "Killed",
            Fault::Freeze => "Frozen",
            Fault::SlowDisk => "Slow disk",
        }
    }

    fn recovery_name(self) -> &'static str {
        match self {
            Fault::Kill => "Returning after the kill",
            Fault::Freeze => "Returning after the freeze",
            Fault::SlowDisk => "Returning after the slow disk",
        }
    }
}

/// The requests of a lead-in, a fault and a recovery.
pub(super) struct FaultRun {
    pub(super) fault: Fault,
    pub(super) samples: Vec<Sample>,
}

/// The results of one system. The shares are those of the healthy cluster.
pub(super) struct SystemResults {
    pub(super) system: System,
    /// Requests per second.
    pub(super) rate: u32,
    pub(super) idle_share: f64,
    /// The client's hedges and retries, relative to the requests of the load.
    pub(super) extra_request_share: f64,
    /// The coordinators' reads from an additional replica, relative to the requests of the load.
    pub(super) replica_hedge_share: f64,
    pub(super) healthy: Vec<Sample>,
    pub(super) faults: Vec<FaultRun>,
}

pub(super) struct Report {
    pub(super) coterie_version: String,
    pub(super) etcd_version: String,
    /// The length of each phase.
    pub(super) duration: Duration,
    pub(super) systems: Vec<SystemResults>,
}

impl Report {
    /// Returns the generated section of `docs/performance.md`.
    pub(super) fn to_markdown(&self) -> String {
        let mut page = Page::default();
        page.paragraph(&format!(
            "Coterie {} and etcd {} were measured on {}. All servers and the client shared one \
             machine: {}. Each phase lasted {} seconds, and the slow disk added {} ms to each sync.",
            self.coterie_version,
            self.etcd_version,
            setup::today(),
            setup::describe_machine(),
            self.duration.as_secs_f64(),
            SYNC_DELAY.as_millis()
        ));
        page.block(&format!("![{TITLE}](images/{CHART_FILE})"));
        page.paragraph("Each pair of figures is for reads and then for writes.");
        let phases: Vec<Phase<'_>> =
            self.systems.iter().flat_map(|results| self.phases(results)).collect();
        let header = [
            "System",
            "Phase",
            "p50 (ms)",
            "p99 (ms)",
            "p99.9 (ms)",
            "Longest gap in a shard (ms)",
            "Errors",
        ];
        page.table(&header, 2, phases.iter().map(Phase::to_row).collect());
        let errors: Vec<String> = phases.iter().filter_map(Phase::describe_first_error).collect();
        if !errors.is_empty() {
            page.paragraph("The first error of each phase:");
            page.block(&format!("```text\n{}\n```", errors.join("\n")));
        }
        let header = [
            "Healthy cluster",
            "Requests per second",
            "Idle CPU",
            "Extra requests from the client",
            "Extra reads from replicas",
        ];
        page.table(&header, 1, self.systems.iter().map(healthy_row).collect());
        page.finish()
    }

    /// Returns the generated section of the README.
    pub(super) fn to_readme(&self) -> String {
        let mut page = Page::default();
        let mut header = vec!["System", "Requests/s", "Errors", HEALTHY];
        header.extend(Fault::ALL.map(Fault::name));
        let rows = self.systems.iter().map(|results| self.readme_row(results));
        page.table(&header, 1, rows.collect());
        page.paragraph(&format!(
            "Coterie {} and etcd {} on {}.",
            self.coterie_version,
            self.etcd_version,
            setup::describe_machine()
        ));
        page.finish()
    }

    /// Returns the errors of a system in all of its runs, and its p99 without and with each fault.
    fn readme_row(&self, results: &SystemResults) -> Vec<String> {
        let samples = results.faults.iter().flat_map(|run| &run.samples).chain(&results.healthy);
        let errors = samples.filter(|sample| sample.error.is_some()).count();
        let rate = format_number(f64::from(results.rate));
        let mut row = vec![results.system.name(), rate, errors.to_string()];
        let phases = self.phases(results);
        for name in [HEALTHY].into_iter().chain(Fault::ALL.map(Fault::name)) {
            let phase = phases.iter().find(|phase| phase.name == name);
            row.push(phase.map_or_else(|| "failed".to_owned(), |phase| phase.format_latency(990)));
        }
        row
    }

    fn phases<'a>(&self, results: &'a SystemResults) -> Vec<Phase<'a>> {
        let system = results.system;
        let healed = LEAD_IN + self.duration;
        let period = Duration::ZERO..self.duration;
        let run = &results.healthy;
        let mut phases = vec![Phase { system, name: HEALTHY, period, is_fault: false, run }];
        for FaultRun { fault, samples: run } in &results.faults {
            let period = LEAD_IN..healed;
            phases.push(Phase { system, name: fault.name(), period, is_fault: true, run });
            let period = healed..healed + self.duration;
            phases.push(Phase {
                system,
                name: fault.recovery_name(),
                period,
                is_fault: false,
                run,
            });
        }
        phases
    }

    /// Returns a chart with a panel for each fault, and in it a line for each system.
    pub(super) fn to_svg(&self) -> String {
        let mut svg = Svg::default();
        svg.text(MARGIN, 30.0, r#"font-size="16" font-weight="bold""#, TITLE);
        let subtitle = format!(
            "p99 of the requests in each {} ms, in ms (logarithmic). The fault is shaded.",
            CHART_INTERVAL.as_millis()
        );
        svg.text(MARGIN, 50.0, "", &subtitle);
        for (index, results) in self.systems.iter().enumerate() {
            let x = MARGIN + index as f64 * 240.0;
            svg.line((x, HEADER_HEIGHT), (x + 28.0, HEADER_HEIGHT), &line_style(results.system));
            svg.text(x + 34.0, HEADER_HEIGHT + 4.0, "", &results.system.name());
        }
        // All panels have the same scale.
        let runs = self.systems.iter().flat_map(|results| &results.faults);
        let values: Vec<f64> = runs.flat_map(|run| self.p99_over_time(run)).flatten().collect();
        let mut bottom = HEADER_HEIGHT - 14.0;
        for fault in Fault::ALL {
            let top = bottom + PANEL_SPACING;
            bottom = top + TIME_PLOT_HEIGHT;
            self.draw_panel(&mut svg, fault, top, &values);
        }
        svg.text(f64::midpoint(TIME_LEFT, TIME_RIGHT), bottom + 34.0, CENTERED, "Seconds");
        svg.finish(bottom + 34.0 + MARGIN, TITLE)
    }

    fn draw_panel(&self, svg: &mut Svg, fault: Fault, top: f64, all_values: &[f64]) {
        let bottom = top + TIME_PLOT_HEIGHT;
        let seconds = self.run_duration().as_secs_f64();
        let x = |time: Duration| time_to_x(time.as_secs_f64(), seconds);
        let y = LogScale::with_whole_powers(all_values.iter().copied(), bottom, top);

        let middle = f64::midpoint(top, bottom);
        let healed_x = x(LEAD_IN + self.duration);
        let shade = format!(r##"stroke="#eef1f4" stroke-width="{TIME_PLOT_HEIGHT}""##);
        svg.line((x(LEAD_IN), middle), (healed_x, middle), &shade);
        svg.text(x(LEAD_IN), top - 8.0, BOLD, fault.name());
        svg.text(healed_x, top - 8.0, BOLD, fault.recovery_name());
        for tick in y.ticks() {
            svg.grid_line(TIME_LEFT, TIME_RIGHT, y.at(tick), &tick.to_string());
        }
        for tick in linear_ticks(seconds) {
            svg.text(time_to_x(tick, seconds), bottom + 17.0, CENTERED, &tick.to_string());
        }
        for results in &self.systems {
            let Some(run) = results.faults.iter().find(|run| run.fault == fault) else { continue };
            let mut points: Vec<Option<Point>> = Vec::new();
            for (index, p99_ms) in self.p99_over_time(run).into_iter().enumerate() {
                let time = CHART_INTERVAL.mul_f64(index as f64 + 0.5);
                points.push(p99_ms.map(|p99_ms| (x(time), y.at(p99_ms))));
            }
            svg.polyline(&points, &line_style(results.system));
        }
    }

    fn run_duration(&self) -> Duration {
        LEAD_IN + 2 * self.duration
    }

    /// Returns the p99 of each [`CHART_INTERVAL`], or `None` if no request was due in it.
    fn p99_over_time(&self, run: &FaultRun) -> Vec<Option<f64>> {
        let index_of = |time: Duration| (time.as_millis() / CHART_INTERVAL.as_millis()) as usize;
        let mut intervals: Vec<Vec<&Sample>> = vec![Vec::new(); index_of(self.run_duration())];
        for sample in &run.samples {
            if let Some(interval) = intervals.get_mut(index_of(sample.start)) {
                interval.push(sample);
            }
        }
        intervals.into_iter().map(|samples| percentile_ms(samples, 990)).collect()
    }
}

/// A period of a run, which is one row of the table.
struct Phase<'a> {
    system: System,
    name: &'static str,
    period: Range<Duration>,
    is_fault: bool,
    /// The requests of the whole run.
    run: &'a [Sample],
}

impl Phase<'_> {
    /// Returns the requests that were due in this phase. A fault also gets those that were in flight
    /// when it began, and keeps those that are in flight when it ends.
    fn samples(&self, kind: OpKind) -> Vec<&Sample> {
        let is_included = |sample: &&Sample| {
            let time = if self.is_fault { sample.end } else { sample.start };
            sample.kind == kind && time >= self.period.start && sample.start < self.period.end
        };
        self.run.iter().filter(is_included).collect()
    }

    /// Returns the longest time from a request of this phase to the next success of its kind in the
    /// same shard. The other shards continue during an election, and would hide it. Time in which a
    /// shard had no request is not a gap.
    fn longest_gap(&self, kind: OpKind) -> Duration {
        let successes = self.run.iter().filter(|it| it.kind == kind && it.error.is_none());
        let successes: BTreeSet<_> = successes.map(|sample| (sample.shard, sample.end)).collect();
        let gap = |sample: &Sample| {
            let later = (sample.shard, sample.start)..=(sample.shard, Duration::MAX);
            successes.range(later).next().map_or(sample.end, |(_, end)| *end) - sample.start
        };
        self.samples(kind).into_iter().map(gap).max().unwrap_or_default()
    }

    /// Formats a percentile of the reads and of the writes.
    fn format_latency(&self, per_mille: usize) -> String {
        format_pair(|kind| {
            let latency = percentile_ms(self.samples(kind), per_mille);
            latency.map_or_else(|| "n/a".to_owned(), format_number)
        })
    }

    fn to_row(&self) -> Vec<String> {
        let mut row = vec![self.system.name(), self.name.to_owned()];
        row.extend([500, 990, 999].map(|per_mille| self.format_latency(per_mille)));
        row.push(format_pair(|kind| format_number(self.longest_gap(kind).as_secs_f64() * 1e3)));
        row.push(format_pair(|kind| {
            self.samples(kind).iter().filter(|sample| sample.error.is_some()).count().to_string()
        }));
        row
    }

    fn describe_first_error(&self) -> Option<String> {
        let samples = [OpKind::Get, OpKind::Put].into_iter().flat_map(|kind| self.samples(kind));
        let failed = samples.filter(|sample| sample.error.is_some());
        let error = failed.min_by_key(|sample| sample.end)?.error.as_ref()?;
        Some(format!("{}, {}: {error}", self.system.name(), self.name.to_lowercase()))
    }
}

fn healthy_row(results: &SystemResults) -> Vec<String> {
    let percent = |share: f64| format!("{:.1}%", share * 100.0);
    vec![
        results.system.name(),
        format_number(f64::from(results.rate)),
        percent(results.idle_share),
        percent(results.extra_request_share),
        if results.system == QUORUM { percent(results.replica_hedge_share) } else { String::new() },
    ]
}

fn format_pair(figure: impl Fn(OpKind) -> String) -> String {
    format!("{} / {}", figure(OpKind::Get), figure(OpKind::Put))
}

/// Returns a nearest-rank percentile of the latency. A failed request counts with the time until its
/// error.
fn percentile_ms(mut samples: Vec<&Sample>, per_mille: usize) -> Option<f64> {
    samples.sort_unstable_by_key(|sample| sample.end - sample.start);
    let rank = (samples.len() * per_mille).div_ceil(1000);
    let sample = samples.get(rank.checked_sub(1)?)?;
    Some((sample.end - sample.start).as_secs_f64() * 1e3)
}

/// Returns a style that is distinguishable from the others even without color.
fn line_style(system: System) -> String {
    let stroke = if system == ETCD {
        r##"stroke="#e69f00" stroke-dasharray="2 3""##
    } else if system == STRONG {
        r##"stroke="#009e73" stroke-dasharray="7 3""##
    } else {
        r##"stroke="#0072b2""##
    };
    format!(r#"fill="none" stroke-width="2" {stroke}"#)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a read and a write for every 100 ms of three seconds. They take 2 ms.
    fn steady_samples() -> Vec<Sample> {
        let mut samples = Vec::new();
        for start in (0..3000).step_by(100).map(Duration::from_millis) {
            for kind in [OpKind::Get, OpKind::Put] {
                let end = start + Duration::from_millis(2);
                samples.push(Sample { kind, shard: 0, start, end, error: None });
            }
        }
        samples
    }

    #[test]
    fn gap_in_one_shard_is_not_hidden_by_the_others() {
        let stalled = Duration::from_millis(1100)..Duration::from_millis(1400);
        let mut run = steady_samples();
        for sample in run.iter_mut().filter(|sample| stalled.contains(&sample.start)) {
            sample.end = stalled.end;
        }
        run.extend(steady_samples().into_iter().map(|sample| Sample { shard: 1, ..sample }));
        let period = LEAD_IN..2 * LEAD_IN;
        let phase = Phase { system: STRONG, name: "", period, is_fault: true, run: &run };
        assert_eq!(phase.longest_gap(OpKind::Put), Duration::from_millis(300));
    }

    #[test]
    fn request_that_fails_after_the_recovery_began_counts_toward_the_fault() {
        let mut samples = steady_samples();
        // This write is due 100 ms before the fault.
        samples[19].end = Duration::from_millis(2400);
        samples[19].error = Some("timed out".to_owned());
        // This write is 100 ms late, which leaves a gap.
        samples[31].end = Duration::from_millis(1602);
        let results = SystemResults {
            system: QUORUM,
            rate: 20,
            idle_share: 0.5,
            extra_request_share: 0.012,
            replica_hedge_share: 0.0,
            healthy: steady_samples(),
            faults: vec![FaultRun { fault: Fault::Freeze, samples }],
        };
        let report = Report {
            coterie_version: "1".to_owned(),
            etcd_version: "2".to_owned(),
            duration: Duration::from_secs(1),
            systems: vec![results],
        };
        let page = report.to_markdown();
        for expected in [
            "| Healthy | 2.00 / 2.00 | 2.00 / 2.00 | 2.00 / 2.00 | 2.00 / 2.00 | 0 / 0 |",
            "| Frozen | 2.00 / 2.00 | 2.00 / 1,500 | 2.00 / 1,500 | 2.00 / 102 | 0 / 1 |",
            "the freeze | 2.00 / 2.00 | 2.00 / 2.00 | 2.00 / 2.00 | 2.00 / 2.00 | 0 / 0 |",
            "frozen: timed out",
            "| 20.0 | 50.0% | 1.2% | 0.0% |",
        ] {
            assert!(page.contains(expected), "{expected} is missing from:\n{page}");
        }
        let summary = report.to_readme();
        let row = "| 20.0 | 1 | 2.00 / 2.00 | failed | 2.00 / 1,500 | failed |";
        assert!(summary.contains(row), "{summary}");
        let svg = report.to_svg();
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
    }
}
