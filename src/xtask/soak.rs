//! Runs the soak test in `tests/soak`.

use std::path;

use crate::benchmarks::build_release;
use crate::commands::{ExternalCommand, cargo_test, command, is_root, run_script};
use crate::error::{Error, Result};

/// The options of `cargo xtask soak`, and the variables that pass them to the test.
pub(crate) const OPTIONS: [(&str, &str); 3] = [
    ("--hours", "COTERIE_SOAK_HOURS"),
    ("--seed", "COTERIE_SOAK_SEED"),
    ("--actions", "COTERIE_SOAK_ACTIONS"),
];

/// The actions of the short run. They are fixed, so that a failure points to the change under test.
const SHORT_RUN_ACTIONS: &str =
    "restore-copy,kill,corrupt-disk,change-engine,partition,add-node,rotate-ca";

const SOAK_TESTS: &str = "--test soak -- --include-ignored --nocapture --skip planted_bugs";
const PYTHON_ENVIRONMENT: &str = "target/soak-python";

/// Tests a release build of the server, for one hour unless `variables` set another duration.
pub(crate) fn run(variables: &[(&str, String)]) -> Result {
    let test = prepare(SOAK_TESTS)?;
    let server = path::absolute(build_release()?.join("coterie"))?;
    let test = test.env("COTERIE_TEST_BINARY", &server.to_string_lossy());
    variables.iter().fold(test, |test, (name, value)| test.env(name, value)).run_tests()
}

/// Runs each of [`SHORT_RUN_ACTIONS`] once, with the build that the other tests use. The seed makes
/// faults overlap with procedures.
pub(crate) fn run_briefly() -> Result {
    prepare(SOAK_TESTS)?
        .env("COTERIE_SOAK_HOURS", "0")
        .env("COTERIE_SOAK_SEED", "4")
        .env("COTERIE_SOAK_ACTIONS", SHORT_RUN_ACTIONS)
        .run_tests()
}

/// Checks that the test fails for a server with a planted bug. Release builds have no such bugs.
pub(crate) fn catch_planted_bugs() -> Result {
    prepare("--test soak -- --ignored --nocapture planted_bugs")?.run_tests()
}

/// Installs the software that the test needs, and returns the test command.
fn prepare(arguments: &str) -> Result<ExternalCommand> {
    if !is_root() {
        return Err(Error::SoakNeedsRoot);
    }
    run_script("install.sh iproute")?;
    run_script("install.sh venv")?;
    command(&format!("python3 -m venv {PYTHON_ENVIRONMENT}")).run()?;
    let python = format!("{PYTHON_ENVIRONMENT}/bin/python");
    let versions = "tests/cluster/redis/applications/requirements.txt";
    command(&format!("{python} -m pip install -q -c {versions} redis rq")).run()?;
    Ok(cargo_test(arguments).env("COTERIE_SOAK_PYTHON", &path::absolute(python)?.to_string_lossy()))
}
