//! `cargo xtask chaos` runs the test in `tests/containers/chaos.rs` with the user's quorums.
//!
//! Seven events cover each fault on one node and on two. A seed repeats the faults, but not their
//! timing. The image is built from the binary of `cargo run` without pulling anything, and the test
//! compiles its crates even with `--binary` or `--image`. The test also renews the certificates,
//! and checks that Redis clients of a strong keyspace observe a linearizable history.

use std::env;
use std::path::{self, PathBuf};

use anyhow::{Context, Result, ensure};
use clap::{Args, value_parser};

use crate::commands::{CARGO_TEST, OPT_LEVEL_VARIABLE, build_test_binary, command, program};

/// The number of nodes in `docker/compose.yml`.
const NODES: u64 = 5;
const DEFAULT_REPLICAS: u64 = 3;
const MAX_EVENTS: u64 = 10_000;
/// Reuses the crates that `cargo run` has compiled; see `tests/containers/Cargo.toml`.
const CARGO_TEST_AFTER_RUN: &str = "cargo test --locked --package coterie-container-tests";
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
    /// Put this coterie binary into the containers (default: the one that `cargo run` builds).
    #[arg(long, value_name = "PATH", value_parser = |file: &str| path::absolute(file))]
    binary: Option<PathBuf>,
    /// Run this local image instead of building one.
    #[arg(long, value_name = "NAME", conflicts_with = "binary")]
    image: Option<String>,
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
    // Reuse the build of the checks when one of them calls this, and that of `cargo run` otherwise.
    let is_check = env::var_os(OPT_LEVEL_VARIABLE).is_some();
    prepare_server(options, is_check)?;
    let cargo = if is_check { CARGO_TEST } else { CARGO_TEST_AFTER_RUN };
    let test = command(&format!("{cargo} {TEST}"))
        .optional_env("COTERIE_TEST_BINARY", options.binary.as_ref().map(|path| path.display()))
        .optional_env("COTERIE_TEST_IMAGE", options.image.as_ref())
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

/// Checks that the selected binary or image exists. Without either, builds the binary.
fn prepare_server(options: &ChaosOptions, is_check: bool) -> Result<()> {
    if let Some(binary) = &options.binary {
        ensure!(binary.is_file(), "{} is not a file", binary.display());
        Ok(())
    } else if let Some(image) = &options.image {
        let inspected = program("docker").args(["image", "inspect", image.as_str()]).read_stdout();
        inspected.map(drop).with_context(|| format!("there is no image {image}; build or pull it"))
    } else if is_check {
        build_test_binary()
    } else {
        command("cargo build --locked --bin coterie").run()
    }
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
