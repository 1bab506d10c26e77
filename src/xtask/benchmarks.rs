//! Builds and runs the benchmarks of the package `coterie-bench`.

use std::env;
use std::path::PathBuf;

use anyhow::{Result, ensure};

use crate::commands::{command, program};

/// The subcommands of `coterie-bench`.
const BENCHMARKS: [&str; 8] =
    ["compare", "counters", "faults", "redis", "regions", "size", "transactions", "versus"];

/// Builds the server and the benchmarks without test features, and returns their directory.
pub(crate) fn build_release() -> Result<PathBuf> {
    // `cargo bench` and `--workspace` are not used, because they could enable test features.
    command("cargo build --locked --release --package coterie-server --package coterie-bench")
        .run()?;
    let target = env::var_os("CARGO_TARGET_DIR").map_or(PathBuf::from("target"), PathBuf::from);
    Ok(target.join("release"))
}

/// Runs a benchmark against a release build of the server. `arguments` start with the name of the
/// benchmark, and may select another server with `--binary`.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let name = arguments[0].as_str();
    ensure!(BENCHMARKS.contains(&name), "unknown command {name:?}; see `cargo xtask --help`");
    let directory = build_release()?;
    let binary = |name: &str| directory.join(name).display().to_string();
    let mut arguments = arguments.to_vec();
    if !arguments.iter().any(|argument| argument.starts_with("--binary")) {
        arguments.push(format!("--binary={}", binary("coterie")));
    }
    program(&binary("coterie-bench")).args(arguments).run()
}
