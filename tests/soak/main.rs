//! The soak test: all workloads at once on a secure cluster of real processes, while an operator
//! follows the guides and faults occur. Run it as root with `cargo xtask soak`.
//!
//! * [`cluster`], [`machine`] and [`cgroup`] provide the nodes.
//! * [`schedule`] chooses the [`actions`], which the [`operator`] performs.
//! * [`workloads`] check their own guarantees. [`monitor`], [`checks`] and [`health`] check the rest.
//! * All of them append to the [`timeline`], from which the [`report`] is written.
//!
//! The growth check compares two medians that are a ninth of the run apart, after a repair and a
//! warm-up. Runs with different seeds can share a machine. Each first removes the nodes, namespaces
//! and cgroups that interrupted runs have left behind.
#![cfg(target_os = "linux")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "tests print their diagnostics")]
#![allow(clippy::disallowed_methods, reason = "this test runs real processes in real time")]

mod access;
mod actions;
mod cgroup;
mod checks;
mod cluster;
mod health;
mod machine;
mod monitor;
mod operator;
mod report;
mod run;
mod schedule;
mod timeline;
mod workloads;

use std::env;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use coterie_test_support::certificates::unix_time;

use crate::run::{MAX_COLD_KEYS, MIN_COLD_KEYS, Plan};

#[test]
#[ignore = "needs root; run by cargo xtask soak"]
fn cluster_keeps_its_guarantees() -> Result<()> {
    let hours = env::var("COTERIE_SOAK_HOURS").unwrap_or_else(|_| "1".to_owned());
    let duration =
        hours.parse().ok().and_then(|hours: f64| Duration::try_from_secs_f64(hours * 3600.0).ok());
    let duration = duration.with_context(|| format!("--hours {hours} is not a positive number"))?;
    let seed = match env::var("COTERIE_SOAK_SEED") {
        Ok(seed) => seed.parse().with_context(|| format!("--seed {seed} is not an integer"))?,
        Err(_) => unix_time().as_secs(),
    };
    let actions = env::var("COTERIE_SOAK_ACTIONS").ok();
    let keys = env::var("COTERIE_SOAK_KEYS").ok().as_deref().map(parse_keys).transpose()?;
    let size = keys.map(|keys| format!(" --keys {keys}")).unwrap_or_default();
    let selection = actions.as_ref().map(|names| format!(" --actions {names}")).unwrap_or_default();
    let title = format!("cargo xtask soak --hours {hours} --seed {seed}{size}{selection}");
    let plan = Plan { title, duration, seed, keys, actions, planted_bug: None };
    if let Some(first) = run::run(&plan)?.first() {
        bail!("{}: {}\nto repeat these actions: {}", first.check, first.message, plan.title);
    }
    Ok(())
}

fn parse_keys(text: &str) -> Result<usize> {
    let keys =
        text.parse().ok().filter(|keys: &usize| (MIN_COLD_KEYS..=MAX_COLD_KEYS).contains(keys));
    keys.with_context(|| format!("--keys {text} is not from {MIN_COLD_KEYS} to {MAX_COLD_KEYS}"))
}

#[test]
#[ignore = "needs root and a dev build; run by cargo xtask extended --only soak-planted"]
fn planted_bugs_are_caught() -> Result<()> {
    for (bug, check) in [("OldTallyKept", "records"), ("FeedOmitsDeletes", "strong feed")] {
        let violations = run::run(&Plan {
            title: format!("planted bug {bug}"),
            duration: Duration::from_secs(300),
            seed: 1,
            keys: None,
            // Watches read the change feed from disk only after a restart.
            actions: Some("upgrade".to_owned()),
            planted_bug: Some(bug),
        })?;
        let is_caught = violations.iter().any(|violation| violation.check == check);
        ensure!(is_caught, "{bug} was not caught by {check}: {violations:?}");
        println!("{bug} was caught by {check}");
    }
    Ok(())
}
