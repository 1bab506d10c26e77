//! `cargo xtask chaos` runs the test in `tests/containers/chaos.rs` with the user's quorums.

use std::env;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};

use crate::commands::{CARGO_TEST, OPT_LEVEL_VARIABLE, command};

/// The number of nodes in `docker/compose.yml`.
const NODES: u64 = 5;
const DEFAULT_REPLICAS: u64 = 3;
const MAX_EVENTS: u64 = 10_000;
const TEST: &str = "--test containers chaos:: -- --ignored --nocapture --quiet";

#[derive(Args, Default)]
pub(crate) struct ChaosOptions {
    /// Store this many replicas of each key, at most 5 (default: 3).
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..=NODES))]
    replication_factor: Option<u64>,
    /// Read from this many replicas (default: a majority of N).
    #[arg(long, value_name = "R")]
    read_quorum: Option<u64>,
    /// Wait for this many replicas to store a write (default: a majority of N).
    #[arg(long, value_name = "W")]
    write_quorum: Option<u64>,
    /// Inject faults this many times (default: 7).
    #[arg(long, value_name = "COUNT", value_parser = value_parser!(u64).range(1..=MAX_EVENTS))]
    events: Option<u64>,
    /// Choose the faults with this seed (default: random).
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    seed: Option<u64>,
}

/// Runs the test. Checks the options and Docker first, because the build can take minutes.
pub(crate) fn run(options: &ChaosOptions) -> Result<()> {
    check_quorums(options)?;
    let succeeds = |line| command(line).read_stdout().is_ok();
    let has_compose = succeeds("docker-compose --version") || succeeds("docker compose version");
    ensure!(
        has_compose && succeeds("docker version"),
        "the chaos test needs Docker and Compose; install both, and check that `docker ps` works"
    );
    // Reuse the build of the checks when one of them calls this, and that of `cargo test` otherwise.
    let is_check = env::var_os(OPT_LEVEL_VARIABLE).is_some();
    let cargo = if is_check { CARGO_TEST } else { "cargo test --locked" };
    let test = command(&format!("{cargo} {TEST}"))
        .optional_env("COTERIE_REPLICATION_FACTOR", options.replication_factor)
        .optional_env("COTERIE_READ_QUORUM", options.read_quorum)
        .optional_env("COTERIE_WRITE_QUORUM", options.write_quorum)
        .optional_env("COTERIE_CHAOS_EVENTS", options.events)
        .optional_env("COTERIE_CHAOS_SEED", options.seed);
    test.run_tests_with_output(|line| {
        // Omit the test harness's own progress, so that the output ends with the verdict.
        let is_noise = matches!(line, "" | "." | "running 1 test")
            || line.starts_with("test result: ok")
            || line.ends_with("has been running for over 60 seconds");
        if !is_noise {
            println!("{line}");
        }
    })
}

fn check_quorums(options: &ChaosOptions) -> Result<()> {
    let replicas = options.replication_factor.unwrap_or(DEFAULT_REPLICAS);
    for quorum in [options.read_quorum, options.write_quorum].into_iter().flatten() {
        ensure!(
            (1..=replicas).contains(&quorum),
            "a quorum must be from 1 to the replication factor {replicas}, not {quorum}"
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_must_not_exceed_replication_factor() {
        let options = ChaosOptions { read_quorum: Some(4), ..ChaosOptions::default() };
        assert!(check_quorums(&options).is_err());
        assert!(check_quorums(&ChaosOptions { replication_factor: Some(5), ..options }).is_ok());
    }
}
