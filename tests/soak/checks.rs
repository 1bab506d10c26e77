//! The checks that need only the records of a run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use anyhow::{Result, bail, ensure};

use crate::timeline::{Operation, Records};

/// How far apart an error and its explanation may be. The status needs this long to detect a
/// fault, and the monitor to query every node.
pub(crate) const EXPLANATION_MARGIN: Duration = Duration::from_secs(10);
/// A call that fails sooner than this has not timed out.
const MIN_TIMEOUT: Duration = Duration::from_secs(1);
/// What redis-py reports if a leaving node closes a connection or ends a blocked command.
const DEPARTURE_ERRORS: [&str; 3] =
    ["ConnectionError: ", "ConnectionError occurred while watching", "this node is leaving"];

/// Checks the operations from the index `first`, and returns the index at which to continue.
///
/// An error is explained by a status that is not OK, by the start of a fault, or by a rollback. A
/// fault that continues explains nothing, because the status must report it. A slowdown explains
/// only timeouts, and a node that leaves explains only [`DEPARTURE_ERRORS`].
pub(crate) fn errors_are_explained(
    records: &Records,
    first: usize,
    now: Duration,
) -> Result<usize> {
    for (index, operation) in records.operations.iter().enumerate().skip(first) {
        let Operation { workload, period, error } = operation;
        let near = with_margin(period);
        if near.end > now {
            return Ok(index);
        }
        let Some(error) = error else { continue };
        let is_timeout = period.end - period.start >= MIN_TIMEOUT;
        let is_slow = is_timeout && records.slowdowns.iter().any(|at| near.contains(at));
        let is_sent_away = DEPARTURE_ERRORS.iter().any(|text| error.contains(*text))
            && records.departures.iter().any(|departure| overlaps(departure, &near));
        if !is_slow && !is_sent_away && !has_explanation(records, &near) {
            bail!("{workload} failed during {period:.1?}, although the status was OK: {error}");
        }
    }
    Ok(records.operations.len())
}

/// Counts the seconds before `end` in which nothing but a slowdown could explain an error.
pub(crate) fn seconds_without_explanation(records: &Records, end: Duration) -> usize {
    let seconds = (0..end.as_secs()).map(Duration::from_secs);
    seconds.filter(|&at| !has_explanation(records, &with_margin(&(at..at)))).count()
}

fn with_margin(period: &Range<Duration>) -> Range<Duration> {
    period.start.saturating_sub(EXPLANATION_MARGIN)..period.end + EXPLANATION_MARGIN
}

fn overlaps(first: &Range<Duration>, second: &Range<Duration>) -> bool {
    first.start < second.end && second.start < first.end
}

fn has_explanation(records: &Records, near: &Range<Duration>) -> bool {
    records.health.iter().rev().any(|sample| sample.problem.is_some() && near.contains(&sample.at))
        || records.disturbances.iter().any(|at| near.contains(at))
        || records.rollbacks.iter().any(|rollback| overlaps(&rollback.period, near))
}

/// Checks that every workload has completed an operation that it started after `since`.
pub(crate) fn workloads_progress(records: &Records, since: Duration) -> Result<()> {
    let mut stalled: BTreeSet<&str> = records.workloads.clone();
    let recent = records.operations.iter().rev().take_while(|call| call.period.end >= since);
    for operation in recent.filter(|call| call.error.is_none() && call.period.start >= since) {
        stalled.remove(operation.workload);
    }
    ensure!(stalled.is_empty(), "{stalled:?} had no success since {since:.1?}");
    Ok(())
}

/// A quantity that must level off. It may grow by `percent` plus `slack`, which cover its noise.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Quantity {
    name: &'static str,
    /// The number of measured units, such as bytes, in the unit that the name states.
    unit: u64,
    percent: u64,
    slack: u64,
}

const MEMORY: Quantity = Quantity { name: "Memory (MiB)", unit: 1 << 20, percent: 10, slack: 16 };
const DISK: Quantity = Quantity { name: "Disk (MiB)", unit: 1 << 20, percent: 25, slack: 16 };
const DESCRIPTORS: Quantity = Quantity { name: "Descriptors", unit: 1, percent: 10, slack: 16 };
const LATENCY: Quantity = Quantity { name: "Latency (ms)", unit: 1000, percent: 100, slack: 20 };

/// Two medians of a quantity, for one node or workload.
pub(crate) struct Growth<'a> {
    pub(crate) quantity: &'static str,
    pub(crate) owner: &'a str,
    pub(crate) before: f64,
    pub(crate) after: f64,
    /// The highest value of `after` that passes.
    pub(crate) limit: f64,
}

/// Measures the growth of resources and latencies during `period`, in which no node was restarted.
///
/// Caches and logs fill during the first half. The median of the last sixth is compared with that
/// of the sixth that follows the first half.
pub(crate) fn measure_growth<'a>(
    records: &'a Records,
    period: &Range<Duration>,
) -> Vec<Growth<'a>> {
    let sixth = (period.end - period.start) / 6;
    let middle = period.start + 3 * sixth;
    let earlier = medians(records, &(middle..middle + sixth));
    let mut growths = Vec::new();
    for ((quantity, owner), after) in medians(records, &(period.end - sixth..period.end)) {
        let Some(&before) = earlier.get(&(quantity, owner)) else { continue };
        let [before, after] = [before, after].map(|value| value as f64 / quantity.unit as f64);
        let limit = before + before * quantity.percent as f64 / 100.0 + quantity.slack as f64;
        growths.push(Growth { quantity: quantity.name, owner, before, after, limit });
    }
    growths
}

/// Checks that resources and latencies level off in the steady phase, if the run has completed one.
pub(crate) fn usage_levels_off(records: &Records) -> Result<()> {
    let Some(period) = &records.steady_phase else { return Ok(()) };
    let growths = measure_growth(records, period);
    ensure!(!growths.is_empty(), "nothing was sampled during {period:.0?}");
    let mut offenders = Vec::new();
    for Growth { quantity, owner, before, after, limit } in growths {
        if after > limit {
            offenders.push(format!("{quantity} of {owner} grew from {before:.1} to {after:.1}"));
        }
    }
    ensure!(offenders.is_empty(), "{}", offenders.join("\n"));
    Ok(())
}

/// Returns the median of each quantity for each node or workload.
fn medians<'a>(
    records: &'a Records,
    period: &Range<Duration>,
) -> BTreeMap<(Quantity, &'a str), u64> {
    let mut series: BTreeMap<_, Vec<u64>> = BTreeMap::new();
    let mut add = |owner, quantity, value| series.entry((quantity, owner)).or_default().push(value);
    for sample in records.resources.iter().filter(|sample| period.contains(&sample.at)) {
        add(sample.node.as_str(), MEMORY, sample.resident_bytes);
        add(sample.node.as_str(), DISK, sample.disk_bytes);
        add(sample.node.as_str(), DESCRIPTORS, sample.descriptors);
    }
    for call in records.operations.iter().filter(|call| period.contains(&call.period.end)) {
        if call.error.is_none() {
            add(call.workload, LATENCY, (call.period.end - call.period.start).as_micros() as u64);
        }
    }
    series.values_mut().for_each(|values| values.sort_unstable());
    series.into_iter().map(|(key, values)| (key, values[values.len() / 2])).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::timeline::{HealthSample, ResourceSample};

    fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    fn call(seconds: Range<u64>, error: Option<&str>) -> Operation {
        let period = at(seconds.start)..at(seconds.end);
        Operation { workload: "bank", period, error: error.map(str::to_owned) }
    }

    #[test]
    fn error_needs_a_nearby_explanation() {
        let mut records = Records::default();
        records.operations.push(call(100..101, Some("timeout")));
        records.disturbances.push(at(80));
        records.health.push(HealthSample { at: at(100), problem: None });
        assert_eq!(errors_are_explained(&records, 0, at(102)).unwrap(), 0);
        assert!(errors_are_explained(&records, 0, at(200)).is_err());
        records.health.push(HealthSample { at: at(105), problem: Some("down".to_owned()) });
        assert_eq!(errors_are_explained(&records, 0, at(200)).unwrap(), 1);
    }

    #[test]
    fn departure_does_not_explain_clients_that_stayed() {
        let mut records = Records::default();
        records.departures.push(at(50)..at(100));
        records.operations.push(call(70..70, Some("ConnectionError: check_job: closed")));
        records.operations.push(call(98..98, Some("A ConnectionError occurred while watching")));
        assert!(errors_are_explained(&records, 0, at(200)).is_ok());
        records.operations.push(call(99..99, Some("A BusyLoadingError occurred while watching")));
        assert!(errors_are_explained(&records, 0, at(200)).is_err());
    }

    #[test]
    fn slowdown_explains_only_timeouts() {
        let mut records = Records::default();
        records.slowdowns.push(at(100));
        records.operations.push(call(100..105, Some("timeout")));
        assert!(errors_are_explained(&records, 0, at(200)).is_ok());
        records.operations.push(call(105..105, Some("rejected")));
        assert!(errors_are_explained(&records, 0, at(200)).is_err());
    }

    #[test]
    fn only_a_new_success_is_progress() {
        let mut records = Records::default();
        records.workloads.insert("bank");
        records.operations.extend([call(1..6, None), call(6..7, Some("timeout"))]);
        assert!(workloads_progress(&records, at(5)).is_err());
        records.operations.push(call(7..8, None));
        assert!(workloads_progress(&records, at(5)).is_ok());
    }

    #[test]
    fn leak_is_reported_but_warm_up_is_not() {
        let levels_off = |growing: Quantity, until: u64| {
            let mut records = Records::default();
            for second in 0..600 {
                let value = |quantity| if quantity == growing { second.min(until) } else { 0 };
                records.resources.push(ResourceSample {
                    at: at(second),
                    node: "eu1".to_owned(),
                    resident_bytes: value(MEMORY) << 18,
                    disk_bytes: value(DISK) << 18,
                    descriptors: value(DESCRIPTORS),
                });
                records.operations.push(call(second - value(LATENCY) / 500..second, None));
            }
            records.steady_phase = Some(at(0)..at(600));
            usage_levels_off(&records).is_ok()
        };
        for quantity in [MEMORY, DISK, DESCRIPTORS, LATENCY] {
            assert!(levels_off(quantity, 300) && !levels_off(quantity, 600), "{}", quantity.name);
        }
    }
}
