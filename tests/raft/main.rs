//! Deterministic simulation tests of the Raft core. Each run is fully determined by its seed.
//!
//! Cores run on simulated disks, clocks and a network (`cluster.rs`) under random faults
//! (`faults.rs`). The checks in `invariants/` run after every action. Once the faults stop, the
//! group must make progress again (`run.rs`).
//!
//! * `COTERIE_RAFT_SEED=7 cargo test -p coterie-raft-tests replay -- --nocapture` runs one seed. Add
//!   `COTERIE_RAFT_TRACE=1` to print every event.
//! * `COTERIE_RAFT_SEEDS=1000 cargo test -p coterie-raft-tests fresh` runs that many seeds, starting at
//!   `COTERIE_RAFT_BASE` if it is set.
//! * `seeds.txt` lists regression seeds, which always run.
//! * `differential.rs` compares the core with another implementation.
//! * `scripts/` contains golden scripts of specific scenarios. `COTERIE_GOLDEN=update` regenerates
//!   their output.
#![allow(clippy::print_stdout, reason = "tests print their diagnostics")]
#![allow(missing_docs, reason = "a test crate has no public API")]

mod cluster;
mod differential;
mod disk;
mod faults;
mod invariants;
mod machine;
mod network;
mod planted;
mod run;
mod scripts;
mod setup;
mod show;

use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::trace::TraceCounts;

use run::{RunReport, run_seed};

/// The default number of seeds to run.
const FRESH_SEEDS: u64 = 50;

#[test]
fn recorded_seeds_pass() {
    let recorded = include_str!("seeds.txt").lines().map(|line| line.split('#').next());
    let seeds: Vec<u64> = recorded
        .filter_map(|text| text.map(str::trim).filter(|text| !text.is_empty()))
        .map(|text| {
            text.parse()
                .expect("each line of seeds.txt is a decimal seed with an optional # comment")
        })
        .collect();
    assert_seeds_pass("recorded", &seeds);
}

#[test]
fn fresh_seeds_pass() {
    let count = number_from_env_var("COTERIE_RAFT_SEEDS").unwrap_or(FRESH_SEEDS);
    let base = number_from_env_var("COTERIE_RAFT_BASE").unwrap_or(0);
    println!("running fresh seeds from {base}; to repeat, set COTERIE_RAFT_BASE={base}");
    let seeds: Vec<u64> = (base..base + count).collect();
    assert_seeds_pass("fresh", &seeds);
}

#[test]
fn seeds_with_mixed_leases_pass() {
    let seeds: Vec<u64> = setup::MIXED_LEASE_SEEDS.take(FRESH_SEEDS as usize).collect();
    assert_seeds_pass("mixed-lease", &seeds);
}

#[test]
fn replay_seed_from_environment() {
    let seeds: Vec<u64> = number_from_env_var("COTERIE_RAFT_SEED").into_iter().collect();
    assert_seeds_pass("replayed", &seeds);
}

#[test]
fn same_seed_produces_same_trace() {
    for seed in (1..=4).chain(setup::FIRST_QUIET_SEED..setup::FIRST_QUIET_SEED + 4) {
        let first = run_seed(seed, None, false);
        let second = run_seed(seed, None, false);
        assert_eq!(first, second, "seed {seed}: the run is not deterministic");
        assert_ne!(first.counts.messages, 0, "seed {seed}: no messages were sent");
    }
}

/// Runs the seeds and fails with all violations and the commands to replay them.
fn assert_seeds_pass(kind: &str, seeds: &[u64]) {
    let print_trace = std::env::var_os("COTERIE_RAFT_TRACE").is_some_and(|value| value == "1");
    let run_one = |seed: &u64| run_seed(*seed, None, print_trace);
    // Concurrent runs would interleave their traces.
    let reports: Vec<RunReport> = match print_trace {
        true => seeds.iter().map(run_one).collect(),
        false => map_in_parallel(seeds, run_one),
    };
    println!("{}", format_run_summary(kind, &reports));
    let failures: Vec<String> = reports.iter().filter_map(failure_message).collect();
    assert!(failures.is_empty(), "\n{}", failures.join("\n"));
}

fn format_run_summary(kind: &str, reports: &[RunReport]) -> String {
    let sum =
        |count: fn(&TraceCounts) -> u64| reports.iter().map(|r| count(&r.counts)).sum::<u64>();
    format!(
        "{} {kind} seeds: {} steps, {} messages, {} reads served, {} faults",
        reports.len(),
        sum(|counts| counts.steps),
        sum(|counts| counts.messages),
        sum(|counts| counts.responses),
        sum(|counts| counts.faults),
    )
}

fn failure_message(report: &RunReport) -> Option<String> {
    let seed = report.seed;
    let violation = report.violation.as_ref()?;
    Some(format!(
        "seed {seed}: {}: {}\n  replay: COTERIE_RAFT_SEED={seed} cargo test \
         -p coterie-raft-tests replay -- --nocapture",
        violation.invariant, violation.detail
    ))
}

fn number_from_env_var(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    let parsed = text.parse();
    Some(parsed.unwrap_or_else(|_| panic!("{variable} must be a decimal number, not {text:?}")))
}
