//! The raw results of a comparison, and the statistics that the tables and charts show.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::compare::breadth::report::Breadth;
use crate::compare::plan::{Case, Part, Product, System};
use crate::compare::sustained::SustainedRun;

/// The version of the JSON format.
pub(super) const FORMAT: u32 = 2;

/// A system is overloaded if it completes less than this share of the offered load in time.
pub(super) const MIN_COMPLETED_SHARE: f64 = 0.9;

/// Everything that the tables and charts are generated from.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(super) struct Results {
    pub(super) format: u32,
    pub(super) date: String,
    pub(super) machine: String,
    pub(super) rounds: usize,
    /// The duration of one measurement.
    pub(super) seconds: f64,
    pub(super) products: BTreeMap<Product, ProductInfo>,
    pub(super) series: Vec<Series>,
    pub(super) breadth: Option<Breadth>,
    pub(super) sustained: Vec<SustainedRun>,
    /// The errors that prevented a part or a sustained run from being measured.
    pub(super) errors: Vec<String>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ProductInfo {
    pub(super) version: String,
    pub(super) durability: String,
}

/// The measurements of one system in one case.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Series {
    pub(super) case: Case,
    pub(super) system: System,
    /// The result of each round, or the message of its error.
    pub(super) rounds: Vec<Result<Measurement, String>>,
}

/// The result of one round.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Measurement {
    pub(super) per_second: f64,
    /// CPU time per operation, summed over all servers.
    pub(super) cpu_us: f64,
    pub(super) read: Option<Latency>,
    pub(super) write: Option<Latency>,
    /// Number of requests that failed.
    pub(super) errors: u64,
}

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(super) struct Latency {
    pub(super) p50_ms: f64,
    pub(super) p99_ms: f64,
}

/// One figure of a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Metric {
    Throughput,
    Cpu,
    ReadP50,
    ReadP99,
    WriteP50,
    WriteP99,
}

impl Metric {
    pub(super) const ALL: [Metric; 6] = [
        Metric::Throughput,
        Metric::Cpu,
        Metric::ReadP50,
        Metric::ReadP99,
        Metric::WriteP50,
        Metric::WriteP99,
    ];

    pub(super) fn name(self) -> &'static str {
        match self {
            Metric::Throughput => "Throughput",
            Metric::Cpu => "CPU",
            Metric::ReadP50 => "Read p50",
            Metric::ReadP99 => "Read p99",
            Metric::WriteP50 => "Write p50",
            Metric::WriteP99 => "Write p99",
        }
    }

    pub(super) fn unit(self) -> &'static str {
        match self {
            Metric::Throughput => "ops/s",
            Metric::Cpu => "µs/op",
            Metric::ReadP50 | Metric::ReadP99 | Metric::WriteP50 | Metric::WriteP99 => "ms",
        }
    }

    fn of(self, round: &Result<Measurement, String>) -> Option<f64> {
        let measurement = round.as_ref().ok()?;
        Some(match self {
            Metric::Throughput => measurement.per_second,
            Metric::Cpu => measurement.cpu_us,
            Metric::ReadP50 => measurement.read?.p50_ms,
            Metric::ReadP99 => measurement.read?.p99_ms,
            Metric::WriteP50 => measurement.write?.p50_ms,
            Metric::WriteP99 => measurement.write?.p99_ms,
        })
    }
}

/// The median and the range of a figure over the rounds.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) struct Spread {
    pub(super) median: f64,
    pub(super) min: f64,
    pub(super) max: f64,
}

impl Spread {
    pub(super) fn of(values: impl Iterator<Item = f64>) -> Option<Spread> {
        let mut values: Vec<f64> = values.filter(|value| value.is_finite()).collect();
        values.sort_by(f64::total_cmp);
        let min = *values.first()?;
        let last = values.len() - 1;
        let median = f64::midpoint(values[last / 2], values[last.div_ceil(2)]);
        Some(Spread { median, min, max: values[last] })
    }
}

impl Series {
    /// Returns `None` if no round has a value for the metric.
    pub(super) fn spread(&self, metric: Metric) -> Option<Spread> {
        Spread::of(self.rounds.iter().filter_map(|round| metric.of(round)))
    }

    /// Divides this series by `rival` in each round. A slow period of the machine then affects both
    /// sides of a ratio, which a ratio of medians does not ensure.
    pub(super) fn ratio(&self, rival: &Series, metric: Metric) -> Option<Spread> {
        let rounds = self.rounds.iter().zip(&rival.rounds);
        Spread::of(rounds.filter_map(|(ours, theirs)| Some(metric.of(ours)? / metric.of(theirs)?)))
    }

    /// Returns whether the median round did not keep up with the offered load. Latency then
    /// depends only on the duration of the measurement, and is not reported.
    pub(super) fn is_overloaded(&self) -> bool {
        let load = self.case.rate.zip(self.spread(Metric::Throughput));
        load.is_some_and(|(rate, done)| done.median < MIN_COMPLETED_SHARE * f64::from(rate))
    }

    pub(super) fn has_failed(&self) -> bool {
        self.rounds.iter().all(Result::is_err)
    }

    /// Returns why the series has no figures that can be compared, if that is so.
    pub(super) fn problem(&self) -> Option<&'static str> {
        self.has_failed().then_some("failed").or(self.is_overloaded().then_some("overloaded"))
    }
}

impl Results {
    /// Appends the result of the next round of a case.
    pub(super) fn record(
        &mut self,
        case: &Case,
        system: System,
        round: Result<Measurement, String>,
    ) {
        let is_match = |series: &&mut Series| series.case == *case && series.system == system;
        match self.series.iter_mut().find(is_match) {
            Some(series) => series.rounds.push(round),
            None => self.series.push(Series { case: case.clone(), system, rounds: vec![round] }),
        }
    }

    /// Returns the parts that have results.
    pub(super) fn parts(&self) -> impl Iterator<Item = Part> {
        Part::ALL.into_iter().filter(|part| match part {
            Part::Breadth => self.breadth.is_some(),
            Part::Sustained => !self.sustained.is_empty(),
            _ => !self.cases(*part).is_empty(),
        })
    }

    /// Describes everything that makes the command fail.
    pub(super) fn failures(&self) -> Vec<String> {
        let sustained = self.sustained.iter().flat_map(SustainedRun::failures);
        let breadth = self.breadth.iter().flat_map(Breadth::failures);
        self.errors.iter().cloned().chain(breadth).chain(sustained).collect()
    }

    /// Returns the cases of a part, in the order in which they ran.
    pub(super) fn cases(&self, part: Part) -> Vec<&Case> {
        let all = self.series.iter().map(|series| &series.case);
        let mut cases: Vec<&Case> = all.filter(|case| case.part == part).collect();
        cases.dedup();
        cases
    }

    /// Returns the series of a case, starting with its subject.
    pub(super) fn series_of(&self, case: &Case) -> Vec<&Series> {
        self.series.iter().filter(|series| series.case == *case).collect()
    }

    pub(super) fn find(&self, case: &Case, system: System) -> Option<&Series> {
        self.series.iter().find(|series| series.case == *case && series.system == system)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a series at an offered load of 100, with the given throughput in each round.
    fn series(rounds: &[Option<f64>]) -> Series {
        let round = |per_second: &Option<f64>| match *per_second {
            Some(per_second) => Ok(Measurement { per_second, ..Measurement::default() }),
            None => Err("failed".to_owned()),
        };
        let case = Part::Latency.cases(&[100]).remove(0);
        Series { system: case.subject, case, rounds: rounds.iter().map(round).collect() }
    }

    #[test]
    fn ratios_are_computed_within_rounds_in_which_both_systems_succeeded() {
        let ours = series(&[Some(10.0), None, Some(40.0), Some(90.0)]);
        let theirs = series(&[Some(5.0), Some(1.0), Some(40.0), Some(10.0)]);
        let expected = Spread { median: 2.0, min: 1.0, max: 9.0 };
        assert_eq!(ours.ratio(&theirs, Metric::Throughput), Some(expected));
        assert_eq!(ours.ratio(&theirs, Metric::ReadP99), None);
        assert_eq!(ours.ratio(&theirs, Metric::Cpu), None, "zero divided by zero is no ratio");
    }

    #[test]
    fn overload_is_decided_by_the_median_round() {
        assert_eq!(series(&[Some(99.0), Some(10.0), Some(98.0)]).problem(), None);
        assert_eq!(series(&[Some(99.0), Some(70.0)]).problem(), Some("overloaded"));
        assert_eq!(series(&[None, None]).problem(), Some("failed"));
    }
}
