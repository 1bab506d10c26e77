//! `cargo xtask` runs the test suites that are too slow for `cargo test`, and the other CI steps.
//!
//! [`steps`] lists the steps, and [`runner`] runs those that the command line selects.
#![allow(clippy::disallowed_methods, reason = "steps are timed with the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

mod benchmarks;
mod chaos;
mod commands;
mod error;
mod options;
mod results;
mod runner;
mod soak;
mod steps;

use std::env;
use std::process::ExitCode;

use crate::error::Result;
use crate::options::{Action, HELP, Options};
use crate::steps::{STEPS, Step};

fn main() -> ExitCode {
    run().unwrap_or_else(|error| {
        eprintln!("error: {error}");
        ExitCode::FAILURE
    })
}

fn run() -> Result<ExitCode> {
    let options = Options::parse(env::args().skip(1))?;
    // All paths in the steps are relative to the root of the repository.
    env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))?;
    let selected: Vec<&Step> = STEPS.iter().filter(|step| options.selects(step)).collect();
    match options.action {
        Action::Help => print!("{HELP}"),
        Action::List => runner::list(&selected)?,
        Action::Step(index) => (STEPS[index].run)()?,
        Action::Benchmark => benchmarks::run(&options.benchmark_arguments)?,
        Action::Chaos => chaos::run(&options.test_variables)?,
        Action::Soak => soak::run(&options.test_variables)?,
        Action::Run => return runner::run(&selected, &options),
    }
    Ok(ExitCode::SUCCESS)
}
