//! `cargo xtask` runs the test suites that are too slow for `cargo test`, and the other CI steps.
//!
//! [`steps`] lists what runs. This file runs the selected steps in order and prints a summary.
#![allow(clippy::disallowed_methods, reason = "steps are timed with the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "this is a command-line tool")]

mod benchmarks;
mod commands;
mod error;
mod options;
mod seeds;
mod soak;
mod steps;

use std::env;
use std::fs::File;
use std::io::Write;
use std::process::ExitCode;
use std::time::{Instant, SystemTime};

use crate::error::{Error, Result};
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
    let selected = STEPS.iter().filter(|step| options.selects(step));
    match options.action {
        Action::Help => print!("{HELP}"),
        Action::Seeds => {
            seeds::variables().iter().for_each(|(name, seed)| println!("{name}={seed}"))
        }
        Action::List => {
            selected
                .for_each(|step| println!("{:<12} {:<19} {}", step.group, step.name, step.about));
        }
        Action::Benchmark => benchmarks::run(&options.benchmark_arguments)?,
        Action::Soak => soak::run(&options.soak_variables)?,
        Action::Run => return run_steps(&selected.collect::<Vec<_>>(), &options),
    }
    Ok(ExitCode::SUCCESS)
}

fn run_steps(steps: &[&Step], options: &Options) -> Result<ExitCode> {
    if steps.is_empty() {
        return Err(Error::NothingSelected);
    }
    let started = Instant::now();
    let mut summary = String::new();
    let mut exit_code = ExitCode::SUCCESS;
    for step in steps {
        if let Some(reason) = (step.skip_reason)() {
            summary += &format!("      -  {}: skipped, {reason}\n", step.name);
            continue;
        }
        print_heading(&format!("{}: {}", step.name, step.about));
        let step_started = Instant::now();
        let result = (step.run)();
        let seconds = step_started.elapsed().as_secs();
        let verdict = if result.is_ok() { "" } else { "  FAILED" };
        summary += &format!("{seconds:>5} s  {}{verdict}\n", step.name);
        if let Err(error) = result {
            eprintln!(
                "error: {error}\nto run this step again: cargo xtask ci --only {}",
                step.name
            );
            exit_code = ExitCode::FAILURE;
            if !options.keep_going {
                break;
            }
        }
    }
    match &options.summary_file {
        Some(path) => {
            File::options().create(true).append(true).open(path)?.write_all(summary.as_bytes())?;
        }
        None => {
            print_heading(&format!("summary, {} s in total", started.elapsed().as_secs()));
            print!("{summary}");
        }
    }
    Ok(exit_code)
}

/// Prints a heading with the time of day in UTC.
fn print_heading(title: &str) {
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    println!("\n=== {:02}:{:02}:{:02}  {title}", now / 3600 % 24, now / 60 % 60, now % 60);
}
