//! `cargo xtask chaos` runs the test in `tests/containers/chaos.rs` with the user's quorums.

use std::collections::BTreeMap;
use std::env;

use crate::commands::{CARGO_TEST, OPT_LEVEL_VARIABLE, command, is_installed};
use crate::error::{Error, Result};

/// The number of nodes in `docker/compose.yml`.
const NODES: u64 = 5;
const DEFAULT_REPLICAS: u64 = 3;
const MAX_EVENTS: u64 = 10_000;
const TEST: &str = "--test containers chaos:: -- --ignored --nocapture --quiet";

/// The options of the command, and the variables that pass them to the test.
pub(crate) const OPTIONS: [(&str, &str); 5] = [
    ("--replication-factor", "COTERIE_REPLICATION_FACTOR"),
    ("--read-quorum", "COTERIE_READ_QUORUM"),
    ("--write-quorum", "COTERIE_WRITE_QUORUM"),
    ("--events", "COTERIE_CHAOS_EVENTS"),
    ("--seed", "COTERIE_CHAOS_SEED"),
];

/// Runs the test. Checks the options and Docker first, because the build can take minutes.
pub(crate) fn run(variables: &[(&str, String)]) -> Result {
    check_ranges(variables)?;
    let succeeds = |line| command(line).read_stdout().is_ok();
    let has_compose = is_installed("docker-compose") || succeeds("docker compose version");
    if !has_compose || !succeeds("docker version") {
        return Err(Error::ChaosNeedsDocker);
    }
    // Reuse the build of the checks when one of them calls this, and that of `cargo test` otherwise.
    let is_check = env::var_os(OPT_LEVEL_VARIABLE).is_some();
    let cargo = if is_check { CARGO_TEST } else { "cargo test --locked" };
    let test = command(&format!("{cargo} {TEST}"));
    let test = variables.iter().fold(test, |test, (name, value)| test.env(name, value));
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

fn check_ranges(variables: &[(&str, String)]) -> Result {
    let values: BTreeMap<_, _> = variables.iter().cloned().collect();
    let parse = |(option, variable): (&'static str, &str), max: u64| {
        let Some(value) = values.get(variable) else { return Ok(None) };
        match value.parse() {
            Ok(number) if (1..=max).contains(&number) => Ok(Some(number)),
            _ => Err(Error::OutOfRange { option, value: value.clone(), max }),
        }
    };
    let [replicas, read, write, events, seed] = OPTIONS;
    let replicas = parse(replicas, NODES)?.unwrap_or(DEFAULT_REPLICAS);
    parse(read, replicas)?;
    parse(write, replicas)?;
    parse(events, MAX_EVENTS)?;
    parse(seed, u64::MAX)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_must_not_exceed_replication_factor() {
        let read = || ("COTERIE_READ_QUORUM", "4".to_owned());
        assert!(matches!(check_ranges(&[read()]), Err(Error::OutOfRange { max: 3, .. })));
        assert!(check_ranges(&[read(), ("COTERIE_REPLICATION_FACTOR", "5".to_owned())]).is_ok());
    }
}
