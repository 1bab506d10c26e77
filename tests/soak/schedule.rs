//! Chooses the actions of a run from its seed, and runs them.

use std::thread;
use std::time::Duration;

use anyhow::{Context, Result};
use coterie_test_support::rng::SimRng;

use crate::actions::{Action, HEALTH_PROBE, Steps, faults};
use crate::checks;
use crate::operator::Operator;
use crate::timeline::{ActionKind, ActionRecord, OPEN_END, Timeline};

/// The share of procedures that overlap with a fault.
const OVERLAP_PER_MILLE: u64 = 600;
/// The longest time by which a fault starts before or after the procedure that it overlaps.
const MAX_OFFSET_MS: u64 = 4000;
/// The share of actions that are immediately followed by the health probe.
const PROBE_PER_MILLE: u64 = 200;

pub(crate) struct Schedule {
    pub(crate) actions: Vec<Action>,
    /// Whether each round runs the actions in a new random order.
    pub(crate) is_shuffled: bool,
    /// The time between the recovery from one action and the start of the next.
    pub(crate) pause: Duration,
    pub(crate) rng: SimRng,
}

impl Schedule {
    /// Runs all actions in rounds, and starts none after the time `end`.
    pub(crate) fn run_until(&mut self, operator: &mut Operator, end: Duration) -> Result<()> {
        while operator.cluster.timeline.now() < end {
            self.run_round(operator, end)?;
        }
        Ok(())
    }

    /// Runs each action once, but starts none after the time `end`.
    pub(crate) fn run_round(&mut self, operator: &mut Operator, end: Duration) -> Result<()> {
        let mut round = self.actions.clone();
        while !round.is_empty() && operator.cluster.timeline.now() < end {
            let index = if self.is_shuffled { self.rng.random_index(round.len()) } else { 0 };
            let action = round.remove(index);
            self.run_step(operator, action).context(action.name)?;
        }
        Ok(())
    }

    /// Runs an action, and waits until the cluster and all workloads have recovered from it.
    fn run_step(&mut self, operator: &mut Operator, action: Action) -> Result<()> {
        let cluster = operator.cluster;
        let timeline = &*cluster.timeline;
        // Each thread has its own generator, so that timing does not affect later choices.
        operator.rng = SimRng::new(self.rng.next());
        let fault_rng = SimRng::new(self.rng.next());
        let overlap = self.pick_overlap(action);
        let [action_delay, fault_delay] =
            [(); 2].map(|()| Duration::from_millis(self.rng.between(0, MAX_OFFSET_MS)));
        thread::scope(|scope| {
            if let Some(overlap @ Action { steps: Steps::Fault(fault), .. }) = overlap {
                scope.spawn(move || {
                    thread::sleep(fault_delay);
                    record(timeline, overlap, || faults::inject(cluster, fault, fault_rng, false));
                });
                thread::sleep(action_delay);
            }
            perform(operator, action);
        });
        timeline.check_running()?;
        operator.publish_access()?;
        let may_probe = self.actions.iter().any(|action| action.name == HEALTH_PROBE.name);
        if self.rng.chance(PROBE_PER_MILLE) && may_probe {
            perform(operator, HEALTH_PROBE);
        }
        operator.wait_until_healthy()?;
        // A quorum change feed survives the loss of all logs only if the floors rise in between.
        if action.discards_log {
            operator.wait_until_floors_rise()?;
        }
        let recovered = timeline.now();
        timeline.sleep(self.pause)?;
        operator.wait_for("all workloads make progress", || {
            checks::workloads_progress(&timeline.records(), recovered)
        })?;
        // The monitor may not have judged the last errors yet.
        let now = timeline.now();
        checks::errors_are_explained(&timeline.records(), 0, now)?;
        timeline.check_running()?;
        println!("{:>6} s  PASSED {}", now.as_secs(), action.name);
        timeline.log(format_args!("PASSED {}", action.name));
        timeline.records().passed.insert(action.name);
        Ok(())
    }

    fn pick_overlap(&mut self, action: Action) -> Option<Action> {
        let mut faults = self.actions.clone();
        faults.retain(|action| matches!(action.steps, Steps::Fault(_)));
        let is_possible = matches!(action.steps, Steps::Procedure(_)) && !faults.is_empty();
        (is_possible && self.rng.chance(OVERLAP_PER_MILLE)).then(|| self.rng.pick(&faults))
    }
}

fn perform(operator: &mut Operator, action: Action) {
    let cluster = operator.cluster;
    record(&cluster.timeline, action, || match action.steps {
        Steps::Procedure(run) | Steps::Exclusive(run) => run(operator),
        Steps::Fault(fault) => faults::inject(cluster, fault, operator.rng.clone(), true),
    });
}

/// Records the period of `run`, and reports its failure as a violation.
fn record(timeline: &Timeline, action: Action, run: impl FnOnce() -> Result<()>) {
    let name = action.name;
    let kind = match action.steps {
        Steps::Fault(_) => ActionKind::Fault,
        Steps::Procedure(_) | Steps::Exclusive(_) => ActionKind::Procedure,
    };
    let started = timeline.now();
    println!("{:>6} s  {name}", started.as_secs());
    timeline.log(format_args!("BEGIN {name}"));
    let index = {
        let actions = &mut timeline.records().actions;
        actions.push(ActionRecord { name, kind, period: started..OPEN_END });
        actions.len() - 1
    };
    timeline.report_failure(name, run());
    timeline.log(format_args!("END {name}"));
    let ended = timeline.now();
    timeline.records().actions[index].period.end = ended;
}
