//! `cargo xtask` runs the test suites that are too slow for `cargo test`, and the other CI steps.
//!
//! [`steps`] lists the steps, and [`runner`] runs those that the command line selects.
#![allow(clippy::disallowed_methods, reason = "steps are timed with the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

mod benchmarks;
mod chaos;
mod commands;
mod options;
mod results;
mod runner;
mod soak;
mod steps;

use std::env;
use std::process::ExitCode;

use anyhow::Result;
use clap::Parser;

use crate::options::Task;
use crate::steps::STEPS;

fn main() -> ExitCode {
    // Returning the error would also print a backtrace, because CI sets `RUST_BACKTRACE`.
    if let Err(error) = run(Task::parse()) {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn run(task: Task) -> Result<()> {
    // All paths in the steps are relative to the root of the repository.
    env::set_current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."))?;
    match task {
        Task::Chaos(options) => chaos::run(&options),
        Task::Ci(options) => runner::run("ci", &options, None),
        Task::Lint(options) => runner::run("lint", &options, None),
        Task::Extended { options, seed } => runner::run("extended", &options, seed),
        Task::Soak(options) => soak::run(&options),
        Task::Dist(options) => runner::run("dist", &options, None),
        Task::Publish(options) => runner::run("publish", &options, None),
        Task::Step { name } => {
            STEPS.iter().filter(|step| step.name == name).try_for_each(|step| (step.run)())
        }
        Task::Benchmark(arguments) => benchmarks::run(&arguments),
    }
}
