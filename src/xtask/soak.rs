//! Runs the soak test in `tests/soak`.

use std::path;

use anyhow::Result;

use crate::benchmarks::build_release;
use crate::commands::{ExternalCommand, cargo_test, command, require};

#[derive(clap::Args)]
pub(crate) struct SoakOptions {
    /// Run for this long, such as 0.5 (default: 1). 0 runs each action once.
    #[arg(long)]
    hours: Option<f64>,
    /// Choose the actions with this seed (default: the current time).
    #[arg(long)]
    seed: Option<u64>,
    /// Repeat only these actions, in this order, separated by commas.
    #[arg(long, value_name = "NAMES")]
    actions: Option<String>,
    /// Load this many keys first, from 500 to 1000000 (default: the maximum in a run of an hour or
    /// more, and otherwise 200000 per hour).
    #[arg(long, value_name = "N")]
    keys: Option<usize>,
}

/// The actions of the short run. They are fixed, so that a failure points to the change under test.
const SHORT_RUN_ACTIONS: &str =
    "restore-copy,kill,corrupt-disk,change-engine,partition,add-node,rotate-ca";

const SOAK_TESTS: &str = "--test soak -- --include-ignored --nocapture --skip planted_bugs";
const PYTHON_ENVIRONMENT: &str = "target/soak-python";

/// Tests a release build of the server.
pub(crate) fn run(options: &SoakOptions) -> Result<()> {
    let test = prepare(SOAK_TESTS)?;
    let server = path::absolute(build_release()?.join("coterie"))?;
    test.env("COTERIE_TEST_BINARY", &server.to_string_lossy())
        .optional_env("COTERIE_SOAK_HOURS", options.hours)
        .optional_env("COTERIE_SOAK_SEED", options.seed)
        .optional_env("COTERIE_SOAK_ACTIONS", options.actions.as_deref())
        .optional_env("COTERIE_SOAK_KEYS", options.keys)
        .run_tests()
}

/// Runs each of [`SHORT_RUN_ACTIONS`] once, with the build that the other tests use. The seed makes
/// faults overlap with procedures.
pub(crate) fn run_briefly() -> Result<()> {
    prepare(SOAK_TESTS)?
        .env("COTERIE_SOAK_HOURS", "0")
        .env("COTERIE_SOAK_SEED", "4")
        .env("COTERIE_SOAK_ACTIONS", SHORT_RUN_ACTIONS)
        .run_tests()
}

/// Checks that the test fails for a server with a planted bug. Release builds have no such bugs.
pub(crate) fn catch_planted_bugs() -> Result<()> {
    prepare("--test soak -- --ignored --nocapture planted_bugs")?.run_tests()
}

/// Installs the software that the test needs, and returns the test command.
fn prepare(arguments: &str) -> Result<ExternalCommand> {
    require("root iproute venv")?;
    command(&format!("python3 -m venv {PYTHON_ENVIRONMENT}")).run()?;
    let python = format!("{PYTHON_ENVIRONMENT}/bin/python");
    let versions = "tests/cluster/redis/applications/requirements.txt";
    command(&format!("{python} -m pip install -q -c {versions} redis rq")).run()?;
    Ok(cargo_test(arguments).env("COTERIE_SOAK_PYTHON", &path::absolute(python)?.to_string_lossy()))
}
