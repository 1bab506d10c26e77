//! Deterministic simulation of complete clusters in one process, on virtual time.
//!
//! Nodes run on simulated machines, disks, clocks and a network. The seed determines the client
//! workload and the faults. After the faults stop, the cluster must heal, and the checks in
//! `invariants/` verify the client history. The same seed always produces the same trace.
//!
//! * `COTERIE_SIM_SEED=7 cargo test --test simulation replay -- --nocapture` runs one seed. Add
//!   `COTERIE_SIM_TRACE=1` to print every event.
//! * `COTERIE_SIM_SEEDS=200 cargo test --test simulation fresh` runs 200 seeds, starting at
//!   `COTERIE_SIM_BASE` if it is set.
//! * `seeds.txt` lists regression seeds. They and the directed scenarios run only with
//!   `--features full-simulation`.
#![cfg_attr(
    not(feature = "full-simulation"),
    allow(dead_code, unused_imports, reason = "used by directed scenarios")
)]
#![allow(clippy::print_stdout, reason = "tests print their diagnostics")]

mod aged;
#[cfg(feature = "full-simulation")]
mod anti_entropy;
mod backups;
mod batches;
mod bootstrap;
#[cfg(feature = "full-simulation")]
mod budgets;
#[cfg(feature = "full-simulation")]
mod clocks;
mod cluster;
mod convergence;
mod crdt_checker;
mod crdt_workload;
#[cfg(feature = "full-simulation")]
mod directed;
mod disk;
mod faults;
mod feeds;
mod geography;
mod gossip;
mod history;
mod invariants;
mod keyspaces;
mod listing;
mod machine;
mod network;
mod operations;
mod planted;
mod raft_observer;
#[cfg(feature = "full-simulation")]
mod reaping;
mod records;
mod regions;
mod requests;
mod restores;
mod run;
mod scenario;
mod scheduler;
mod siblings;
mod strong;
mod workload;

use std::collections::BTreeSet;
use std::fmt::Debug;
use std::panic::catch_unwind;

use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::{Trace, TraceCounts};

use invariants::Violation;
use planted::InfrastructureBug;
use run::{RunConfig, RunKind, RunReport, run_simulation, run_simulation_with_trace};
use scenario::SecurityFeatures;

/// The number of seeds that `fresh_seeds_pass` runs, unless `COTERIE_SIM_SEEDS` is set.
const FRESH_SEEDS: u64 = 4;

/// The number of seeds that `restores_match_their_model` runs, unless `COTERIE_SIM_RESTORE_SEEDS` is
/// set.
const RESTORE_SEEDS: u64 = 40;

/// The number of seeds within which [`assert_bug_is_caught`] must detect a planted bug. A planted
/// bug is a deliberate bug that is enabled to verify that the invariant checks find it.
///
/// Some bugs show in only about one seed of 100, and any change of timing selects other seeds.
const MAX_SEEDS_PER_NODE_BUG: u64 = 600;

/// The number of runs with the relevant operator action within which a planted bug must be detected.
const MAX_RUNS_PER_OPERATOR_BUG: u64 = 500;

/// The maximum number of seeds that `every_planted_bug_is_caught` tries for each bug injected into
/// the simulated network or disk.
const MAX_SEEDS_PER_INJECTED_BUG: u64 = 40;

#[test]
#[cfg_attr(not(feature = "full-simulation"), ignore = "slow; run by cargo xtask ci")]
fn recorded_seeds_pass() {
    let recorded = include_str!("seeds.txt").lines().map(|line| line.split('#').next());
    let lines = recorded.filter_map(|text| text.map(str::trim).filter(|text| !text.is_empty()));
    let seeds: Vec<RunConfig> = lines
        .map(|text| {
            parse_recorded_seed(text).expect(
                "each line of seeds.txt is a kind, a decimal seed, optional flags and a # comment",
            )
        })
        .collect();
    assert_seeds_pass("recorded", &seeds);
}

/// Parses a line of `seeds.txt`.
///
/// Security features, the lease workload, multiple Raft drivers, the change feeds of quorum keyspaces
/// and aging are enabled only by the flags `secure`, `leases`, `threads`, `feeds` and `aged`.
/// Lines that were recorded before those options existed have no flags, so they still reproduce the
/// same run.
fn parse_recorded_seed(text: &str) -> Option<RunConfig> {
    let mut words = text.split_whitespace();
    let kind = RunKind::from_name(words.next()?)?;
    let seed = words.next()?.parse().ok()?;
    let mut is_secure = false;
    let mut leases = false;
    let mut multiple_raft_drivers = false;
    let mut feeds = false;
    let mut is_aged = false;
    for word in words {
        match word {
            "secure" => is_secure = true,
            "leases" => leases = true,
            "threads" => multiple_raft_drivers = true,
            "feeds" => feeds = true,
            "aged" => is_aged = true,
            _ => return None,
        }
    }
    let security = SecurityFeatures::for_seed(seed, is_secure);
    Some(RunConfig {
        kind,
        security,
        leases,
        multiple_raft_drivers,
        feeds,
        is_aged,
        ..strong_keyspace_run_config(seed)
    })
}

#[test]
fn fresh_seeds_pass() {
    assert_seeds_pass("fresh", &fresh_run_configs());
}

/// Returns the configurations of `COTERIE_SIM_SEEDS` consecutive seeds.
fn fresh_run_configs() -> Vec<RunConfig> {
    let count = number_from_env_var("COTERIE_SIM_SEEDS").unwrap_or(FRESH_SEEDS);
    let base = number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    println!("running fresh seeds from {base}; to repeat, set COTERIE_SIM_BASE={base}");
    (base..base + count).map(config_for_seed).collect()
}

#[test]
fn replay_seed_from_environment() {
    let seeds: Vec<RunConfig> =
        number_from_env_var("COTERIE_SIM_SEED").into_iter().map(config_for_seed).collect();
    assert_seeds_pass("replayed", &seeds);
}

#[test]
#[cfg_attr(not(feature = "full-simulation"), ignore = "slow; run by cargo xtask ci")]
fn same_seed_produces_same_trace() {
    assert_deterministic(RunKind::ALL.into_iter().filter(|kind| *kind != RunKind::Operations));
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn operator_actions_are_deterministic() {
    assert_deterministic([RunKind::Operations].into_iter());
}

fn assert_deterministic(kinds: impl Iterator<Item = RunKind>) {
    for (kind, seed) in kinds.flat_map(|kind| (1..=4).map(move |seed| (kind, seed))) {
        let security = SecurityFeatures::for_seed(seed, true);
        let multiple_raft_drivers = seed.is_multiple_of(2);
        let setup = RunConfig {
            kind,
            security,
            leases: true,
            multiple_raft_drivers,
            // A drain wakes the watches of a node in random order.
            feeds: seed == 3 && kind != RunKind::Operations,
            is_aged: seed == 4 && kind.can_be_aged(),
            ..strong_keyspace_run_config(seed)
        };
        let first = run_simulation_with_trace(setup, Trace::new(false));
        let second = run_simulation_with_trace(setup, Trace::new(false));
        assert_eq!(first, second, "{kind:?} seed {seed}: the run is not deterministic");
        assert_ne!(first.counts.messages, 0, "{kind:?} seed {seed}: no messages were sent");
    }
}

#[test]
#[cfg_attr(not(feature = "full-simulation"), ignore = "slow; run by cargo xtask ci")]
fn every_planted_bug_is_caught() {
    for bug in InfrastructureBug::ALL {
        let mut violated: BTreeSet<&str> = BTreeSet::new();
        let caught = (0..MAX_SEEDS_PER_INJECTED_BUG).find(|seed| {
            let kind = RunKind::Quorum;
            let planted = Some(bug);
            let report =
                run_simulation(RunConfig { kind, planted, ..strong_keyspace_run_config(*seed) });
            violated.extend(report.violations.iter().map(|violation| violation.invariant));
            bug.detecting_invariants().iter().any(|expected| violated.contains(expected))
        });
        let Some(seed) = caught else {
            let expected = bug.detecting_invariants();
            panic!(
                "{bug:?} violated {violated:?} in {MAX_SEEDS_PER_INJECTED_BUG} seeds, but none of \
                 {expected:?}"
            );
        };
        println!("{bug:?} was caught by seed {seed}");
    }
}

/// Returns the run configuration for a seed. The `COTERIE_SIM_*` environment variables can override
/// the kind of run, and whether it uses security features, leases, multiple Raft drivers, change
/// feeds and aging. They can also plant a bug.
fn config_for_seed(seed: u64) -> RunConfig {
    let security =
        SecurityFeatures::for_seed(seed, number_from_env_var("COTERIE_SIM_SECURE") != Some(0));
    let name = std::env::var("COTERIE_SIM_KIND");
    let kind = name.map_or(Some(RunKind::for_seed(seed)), |name| RunKind::from_name(&name));
    let kind = kind
        .expect("COTERIE_SIM_KIND must be quorum, strong, ring, regions, operations or restores");
    let leases = number_from_env_var("COTERIE_SIM_LEASES") != Some(0);
    let default_threads = || SimRng::new(seed).fork("threads").chance(500);
    let multiple_raft_drivers =
        number_from_env_var("COTERIE_SIM_THREADS").map_or_else(default_threads, |value| value != 0);
    let node_bug = std::env::var("COTERIE_SIM_BUG").ok().map(|name| {
        let operator_bugs = planted::OPERATOR_BUGS.iter().map(|(bug, ..)| *bug);
        let mut bugs = operator_bugs.chain(planted::RESTORE_BUGS.iter().map(|(bug, _)| *bug));
        let bug = bugs.find(|bug| format!("{bug:?}") == name);
        bug.expect("COTERIE_SIM_BUG is in OPERATOR_BUGS or RESTORE_BUGS")
    });
    let default_feeds = || node_bug.is_none() && SimRng::new(seed).fork("feeds").chance(250);
    let feeds =
        number_from_env_var("COTERIE_SIM_FEEDS").map_or_else(default_feeds, |value| value != 0);
    let default_aged = || SimRng::new(seed).fork("aged").chance(500);
    let is_aged = kind.can_be_aged()
        && number_from_env_var("COTERIE_SIM_AGED").map_or_else(default_aged, |value| value != 0);
    let base = strong_keyspace_run_config(seed);
    RunConfig { kind, node_bug, security, leases, multiple_raft_drivers, feeds, is_aged, ..base }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_strong_keyspace_bugs_are_caught() {
    for bug in InfrastructureBug::STRONG_KEYSPACE_BUGS {
        assert_bug_is_caught(bug, bug.detecting_invariants(), |seed| RunConfig {
            planted: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
    for (bug, expected, first_seed) in planted::RAFT_BUGS {
        assert_bug_is_caught_from_seed(first_seed, bug, expected, |seed| RunConfig {
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_shard_bugs_are_caught() {
    for (bug, expected) in planted::SHARD_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_ring_change_bugs_are_caught() {
    for (bug, expected, first_seed) in planted::RING_CHANGE_BUGS {
        assert_bug_is_caught_from_seed(first_seed, bug, expected, |seed| RunConfig {
            node_bug: Some(bug),
            ..ring_change_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_region_bugs_are_caught() {
    for (bug, expected, first_seed) in planted::REGION_BUGS {
        assert_bug_is_caught_from_seed(first_seed, bug, expected, |seed| RunConfig {
            kind: RunKind::Regions,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn operator_actions_reveal_known_bugs() {
    let mut bugs = planted::OPERATOR_BUGS.to_vec();
    bugs.retain(|(bug, ..)| config_for_seed(0).node_bug.is_none_or(|selected| selected == *bug));
    let are_caught = map_in_parallel(&bugs, |(bug, invariant, action)| {
        let seeds = (0..).filter(|seed| operations::scenario::has_action(*seed, *action));
        seeds.zip(1..=MAX_RUNS_PER_OPERATOR_BUG).any(|(seed, runs)| {
            let config =
                RunConfig { kind: RunKind::Operations, ..strong_keyspace_run_config(seed) };
            let violates = |node_bug| {
                let violations = run_simulation(RunConfig { node_bug, ..config }).violations;
                violations.iter().any(|violation| violation.invariant == *invariant)
            };
            let is_caught = violates(Some(*bug));
            if is_caught {
                assert!(!violates(None), "seed {seed} also fails without {bug:?}");
                println!("{bug:?} was caught by seed {seed}, in run {runs} with {action:?}");
            }
            is_caught
        })
    });
    let missed = bugs.iter().zip(are_caught).filter(|(_, is_caught)| !is_caught);
    let missed: Vec<_> = missed.map(|((bug, ..), _)| bug).collect();
    assert!(missed.is_empty(), "not caught in {MAX_RUNS_PER_OPERATOR_BUG} runs: {missed:?}");
}

#[test]
#[cfg_attr(not(feature = "full-simulation"), ignore = "slow; run by cargo xtask ci")]
fn restores_match_their_model() {
    let config =
        |seed| RunConfig { kind: RunKind::Restores, is_aged: false, ..config_for_seed(seed) };
    let count = number_from_env_var("COTERIE_SIM_RESTORE_SEEDS").unwrap_or(RESTORE_SEEDS);
    let base = number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    assert_seeds_pass("fresh", &Vec::from_iter((base..base + count).map(config)));
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_restore_bugs_are_caught() {
    let mut bugs = planted::RESTORE_BUGS.to_vec();
    bugs.retain(|(bug, _)| config_for_seed(0).node_bug.is_none_or(|selected| selected == *bug));
    map_in_parallel(&bugs, |(bug, invariant)| {
        assert_bug_is_caught(bug, &[invariant], |seed| RunConfig {
            kind: RunKind::Restores,
            node_bug: Some(*bug),
            ..strong_keyspace_run_config(seed)
        });
    });
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_clock_skew_bugs_are_caught() {
    for (bug, expected, first_seed) in planted::CLOCK_SKEW_BUGS {
        assert_bug_is_caught_from_seed(first_seed, bug, expected, |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_convergence_bugs_are_caught() {
    for (bug, expected) in planted::CONVERGENCE_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_list_bugs_are_caught() {
    for (bug, expected) in planted::LISTING_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_watch_bugs_are_caught() {
    for (bug, expected, first_seed) in planted::WATCH_BUGS {
        assert_bug_is_caught_from_seed(first_seed, bug, expected, |seed| RunConfig {
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_lease_bugs_are_caught() {
    for (bug, expected) in planted::LEASE_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            node_bug: Some(bug),
            leases: true,
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_context_bugs_are_caught() {
    for (bug, expected) in planted::CONTEXT_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_sibling_bugs_are_caught() {
    for (bug, expected) in planted::SIBLING_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_record_bugs_are_caught() {
    for (bug, expected) in planted::RECORD_BUGS {
        assert_bug_is_caught(bug, expected, |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            ..strong_keyspace_run_config(seed)
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn planted_security_bugs_are_caught() {
    for (bug, has_users, expected) in planted::SECURITY_BUGS {
        let security = SecurityFeatures { encrypts: !has_users, has_users };
        let setup = |seed| RunConfig {
            kind: RunKind::Quorum,
            node_bug: Some(bug),
            security,
            ..strong_keyspace_run_config(seed)
        };
        assert_bug_is_caught(bug, expected, setup);
    }
}

fn ring_change_run_config(seed: u64) -> RunConfig {
    RunConfig { kind: RunKind::Ring, ..strong_keyspace_run_config(seed) }
}

/// Returns the configuration of a strong keyspace run with no planted bug and no optional features.
/// Other configurations use it as their base.
fn strong_keyspace_run_config(seed: u64) -> RunConfig {
    let (planted, node_bug, security) = Default::default();
    let kind = RunKind::Strong;
    let (leases, multiple_raft_drivers, print_trace) = Default::default();
    RunConfig {
        seed,
        kind,
        planted,
        node_bug,
        security,
        leases,
        multiple_raft_drivers,
        feeds: false,
        is_aged: false,
        print_trace,
    }
}

/// Runs the simulation with `bug` planted, on consecutive seeds, until one of the `expected`
/// invariants is violated. Panics if no seed within the limit violates one.
fn assert_bug_is_caught(bug: impl Debug, expected: &[&str], setup: impl Fn(u64) -> RunConfig) {
    assert_bug_is_caught_from_seed(0, bug, expected, setup);
}

/// Like [`assert_bug_is_caught`], but starts at `first_seed`.
fn assert_bug_is_caught_from_seed(
    first_seed: u64,
    bug: impl Debug,
    expected: &[&str],
    setup: impl Fn(u64) -> RunConfig,
) {
    let is_debug = cfg!(debug_assertions);
    assert!(is_debug, "planted bugs require a debug build");
    let mut violated: BTreeSet<&str> = BTreeSet::new();
    let caught = (first_seed..first_seed + MAX_SEEDS_PER_NODE_BUG).find(|seed| {
        let violations = run_simulation(setup(*seed)).violations;
        violated.extend(violations.iter().map(|violation| violation.invariant));
        expected.iter().any(|expected| violated.contains(expected))
    });
    let Some(seed) = caught else {
        panic!(
            "{bug:?} was not caught in {MAX_SEEDS_PER_NODE_BUG} seeds; other violations: \
             {violated:?}"
        );
    };
    println!("{bug:?} was caught by seed {seed}: {violated:?}");
}

/// Runs the seeds and fails with all violations and the commands to replay them.
fn assert_seeds_pass(label: &str, seeds: &[RunConfig]) {
    let print_trace = std::env::var_os("COTERIE_SIM_TRACE").is_some_and(|value| value == "1");
    let run_one = |setup: &RunConfig| run_and_report(RunConfig { print_trace, ..*setup });
    // Concurrent runs would interleave their traces.
    let reports: Vec<RunReport> = match print_trace {
        true => seeds.iter().map(run_one).collect(),
        false => map_in_parallel(seeds, run_one),
    };
    println!("{}", format_summary(label, &reports));
    let failures: Vec<String> = reports.iter().filter_map(failure_message).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

/// Runs one seed of a batch. A panic of the harness fails only this seed, and a failure is printed
/// at once, because the batch may take an hour.
fn run_and_report(config: RunConfig) -> RunReport {
    let report = catch_unwind(|| run_simulation(config)).unwrap_or_else(|_| {
        let detail = "the test harness panicked; see its message above".to_owned();
        let violations = vec![Violation { invariant: "harness", detail }];
        RunReport { config, hash: 0, counts: TraceCounts::default(), violations }
    });
    if let Some(first) = report.violations.first() {
        println!("seed {} failed: {}", config.seed, first.invariant);
    }
    report
}

fn format_summary(label: &str, reports: &[RunReport]) -> String {
    let sum =
        |count: fn(&TraceCounts) -> u64| reports.iter().map(|r| count(&r.counts)).sum::<u64>();
    format!(
        "{} {label} seeds: {} steps, {} messages, {} responses, {} faults",
        reports.len(),
        sum(|counts| counts.steps),
        sum(|counts| counts.messages),
        sum(|counts| counts.responses),
        sum(|counts| counts.faults),
    )
}

fn failure_message(report: &RunReport) -> Option<String> {
    const MAX_SHOWN: usize = 8;
    let RunConfig { seed, kind, security, leases, multiple_raft_drivers, .. } = report.config;
    let kind = kind.name();
    let secure = u8::from(security != SecurityFeatures::default());
    let leases = u8::from(leases);
    let threads = u8::from(multiple_raft_drivers);
    let feeds = u8::from(report.config.feeds);
    let aged = u8::from(report.config.is_aged);
    if report.violations.is_empty() {
        return None;
    }
    let shown = report.violations.iter().take(MAX_SHOWN);
    let lines: Vec<String> =
        shown.map(|violation| format!("  {}: {}", violation.invariant, violation.detail)).collect();
    Some(format!(
        "{kind} seed {seed}, {security:?}, {} violations:\n{}\n  replay: COTERIE_SIM_KIND={kind} \
         COTERIE_SIM_SEED={seed} COTERIE_SIM_SECURE={secure} COTERIE_SIM_FEEDS={feeds} \
         COTERIE_SIM_LEASES={leases} COTERIE_SIM_THREADS={threads} COTERIE_SIM_AGED={aged} \
         COTERIE_SIM_TRACE=1 cargo test --test simulation replay -- --nocapture",
        report.violations.len(),
        lines.join("\n")
    ))
}

fn number_from_env_var(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{variable} must be a decimal number, not {text:?}")))
}
