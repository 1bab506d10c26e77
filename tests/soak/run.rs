//! One run, from an empty directory to the report.

use std::panic::{self, AssertUnwindSafe};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, thread};

use anyhow::{Context, Result};
use coterie_test_support::rng::SimRng;

use crate::actions::{ACTIONS, Action};
use crate::checks::{self, EXPLANATION_MARGIN};
use crate::cluster::SoakCluster;
use crate::monitor::MONITORS;
use crate::operator::Operator;
use crate::report;
use crate::schedule::Schedule;
use crate::timeline::{OPEN_END, Timeline, Violation};
use crate::workloads::KEYSPACES;

/// A shorter steady phase would end before the retention periods of the nodes have passed.
const MIN_STEADY_PHASE: Duration = Duration::from_secs(10 * 60);
/// The pause between two actions. It is long enough that neither explains an error in its middle.
const PAUSE: Duration = Duration::from_secs(25);
/// The pause between actions that were selected by name, to reproduce a failure or in CI. It is
/// just long enough to judge the errors of an action.
const SHORT_PAUSE: Duration = EXPLANATION_MARGIN;
/// The pause in the steady phase. Most of that phase is free of faults, and so are its medians.
const STEADY_PAUSE: Duration = Duration::from_secs(45);

/// A run of at least this length performs every action, and loads [`MAX_COLD_KEYS`] by default.
const FULL_RUN: Duration = Duration::from_secs(3600);

const COLD_KEYS_PER_HOUR: usize = 200_000;
pub(crate) const MIN_COLD_KEYS: usize = 500;
/// The timeouts of a large run are chosen for this size.
pub(crate) const MAX_COLD_KEYS: usize = 1_000_000;

pub(crate) struct Plan {
    pub(crate) title: String,
    pub(crate) duration: Duration,
    pub(crate) seed: u64,
    /// The number of cold keys. The default depends on the duration.
    pub(crate) keys: Option<usize>,
    /// The names of the actions to run in order, separated by commas. The default is all of them.
    pub(crate) actions: Option<String>,
    pub(crate) planted_bug: Option<&'static str>,
}

impl Plan {
    /// Returns how many keys to load before the first action.
    fn cold_keys(&self) -> usize {
        match self.keys {
            Some(keys) => keys,
            None if self.duration >= FULL_RUN => MAX_COLD_KEYS,
            None => MIN_COLD_KEYS.max(self.duration.as_secs() as usize * COLD_KEYS_PER_HOUR / 3600),
        }
    }

    /// Returns whether each action must run at least once, however slow the host is.
    fn needs_full_round(&self) -> bool {
        self.actions.is_some() || self.duration.is_zero() || self.duration >= FULL_RUN
    }
}

/// Runs the test, and returns the violations. All files stay until the next run with the same seed.
pub(crate) fn run(plan: &Plan) -> Result<Vec<Violation>> {
    let actions: Vec<Action> = match &plan.actions {
        Some(names) => names.split(',').map(find_action).collect::<Result<_>>()?,
        None => ACTIONS.to_vec(),
    };
    let mut remaining: Vec<&str> = actions.iter().map(|action| action.name).collect();
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join(format!("soak/{}", plan.seed));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(dir.join("backups"))?;
    fs::create_dir(dir.join("report"))?;
    println!("{}\nlogs, data directories and the report: {}", plan.title, dir.display());

    let timeline = Arc::new(Timeline::new(&dir.join("timeline.log")));
    report_panics_to(&timeline);
    let cluster = &SoakCluster::prepare(&dir, plan.planted_bug, timeline.clone())?;
    let mut operator = Operator::new(cluster, SimRng::new(plan.seed));
    thread::scope(|scope| {
        for (name, monitor) in MONITORS {
            scope.spawn(move || cluster.timeline.report_failure(name, monitor(cluster)));
        }
        // The hook has already reported a panic.
        let result =
            panic::catch_unwind(AssertUnwindSafe(|| operate(&mut operator, plan, actions)));
        timeline.report_failure("the run", result.unwrap_or(Ok(())));
        // A violation ends the run, so this follows the final checks of the data.
        let growth = checks::usage_levels_off(&timeline.records());
        timeline.report_failure("growth", growth);
        timeline.end();
    });
    let ended = timeline.now();
    if timeline.has_failed() {
        save_diagnostics(&operator)?;
        // A client without a timeout would wait for a paused node forever.
        cluster.running().iter().for_each(|machine| drop(machine.kill()));
        drop(operator);
    }

    let records = std::mem::take(&mut *timeline.records());
    report::write(&dir.join("report"), &plan.title, &records);
    println!(
        "{} operations and {} actions; the cluster was undisturbed for {} of {} seconds",
        records.operations.len(),
        records.actions.len(),
        checks::seconds_without_explanation(&records, ended),
        ended.as_secs(),
    );
    for Violation { at, check, message } in &records.violations {
        println!("{:>6} s  VIOLATION of {check}: {message}", at.as_secs());
    }
    remaining.retain(|name| !records.passed.contains(name));
    if !remaining.is_empty() {
        println!("not passed: --actions {}", remaining.join(","));
    }
    Ok(records.violations)
}

fn find_action(name: &str) -> Result<Action> {
    ACTIONS.iter().copied().find(|action| action.name == name).with_context(|| {
        let names: Vec<&str> = ACTIONS.iter().map(|action| action.name).collect();
        format!("no action is named {name:?}; choose from {}", names.join(", "))
    })
}

/// Makes a panic on any thread fail the run, including one in a client's background task.
fn report_panics_to(timeline: &Arc<Timeline>) {
    let timeline = Arc::downgrade(timeline);
    let previous_hook = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        previous_hook(info);
        if let Some(timeline) = timeline.upgrade() {
            timeline.report_violation("panics", info);
        }
    }));
}

fn operate(operator: &mut Operator, plan: &Plan, actions: Vec<Action>) -> Result<()> {
    let timeline = &operator.cluster.timeline;
    timeline.record_disturbance("creating the cluster");
    operator.bootstrap()?;
    for (name, flags) in KEYSPACES {
        operator.run(&format!("keyspace create {name} --if-not-exists {}", flags.join(" ")))?;
    }
    operator.wait_until_healthy()?;
    operator.start_workloads(plan.seed, plan.cold_keys())?;
    // A replica may have fallen behind during the load.
    operator.wait_until_healthy()?;
    let end = timeline.now() + plan.duration;

    // A restart hides a leak, so a long run keeps all processes during its last third.
    let has_steady_phase = plan.actions.is_none() && plan.duration / 3 >= MIN_STEADY_PHASE;
    let steady_phase = if has_steady_phase { plan.duration / 3 } else { Duration::ZERO };
    let rng = SimRng::new(plan.seed).fork("schedule");
    let pause = if plan.actions.is_none() { PAUSE } else { SHORT_PAUSE };
    let mut schedule = Schedule { actions, is_shuffled: plan.actions.is_none(), pause, rng };
    if plan.needs_full_round() {
        schedule.run_round(operator, OPEN_END)?;
    }
    schedule.run_until(operator, end - steady_phase)?;
    if has_steady_phase {
        // Fill the caches, so that the first full scan does not look like a leak.
        operator.run("repair --full")?;
        timeline.log("the steady phase begins");
        let started = timeline.now();
        schedule.actions.retain(|action| action.is_steady);
        schedule.pause = STEADY_PAUSE;
        // The previous action may have ended late, which must not shorten the warm-up.
        schedule.run_until(operator, started + steady_phase)?;
        let period = started..timeline.now();
        timeline.records().steady_phase = Some(period);
    }

    operator.workloads.take().context("the workloads are not running")?.finish();
    // A repair also compares the digests of all Raft replicas.
    operator.run("repair --full")?;
    operator.wait_until_healthy()?;
    let end = timeline.now() + EXPLANATION_MARGIN;
    checks::errors_are_explained(&timeline.records(), 0, end).map(drop)
}

/// Saves the state that is lost when the nodes stop.
fn save_diagnostics(operator: &Operator) -> Result<()> {
    let cluster = operator.cluster;
    for machine in cluster.running() {
        let Ok(metrics) = cluster.request(machine, "GET", "/metrics") else { continue };
        let mut text = String::new();
        for command in ["status --verbose", "raft status", "cluster transfers", "events"] {
            let line = format!("--node {} {command}", machine.address);
            let (_, output, errors) = operator.execute(&line, "");
            text += &format!("$ coterie {line}\n{output}{errors}\n");
        }
        fs::write(cluster.dir.join(format!("{}.status", machine.name)), text + &metrics)?;
    }
    Ok(())
}

#[test]
fn size_and_coverage_follow_the_options() {
    let plan = |seconds, keys| Plan {
        title: String::new(),
        duration: Duration::from_secs(seconds),
        seed: 1,
        keys,
        actions: None,
        planted_bug: None,
    };
    assert_eq!(plan(0, None).cold_keys(), MIN_COLD_KEYS);
    assert_eq!(plan(0, Some(MAX_COLD_KEYS)).cold_keys(), MAX_COLD_KEYS);
    assert_eq!(plan(3600, None).cold_keys(), MAX_COLD_KEYS);
    assert!(plan(0, None).needs_full_round() && plan(3600, None).needs_full_round());
    assert!(!plan(1800, None).needs_full_round());
}
