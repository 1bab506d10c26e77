//! Runs steps in order, each in a process of its own with a timeout, and prints a summary.

use std::env;
use std::process::ExitCode;
use std::time::{Instant, SystemTime};

use crate::commands::{ExternalCommand, OPT_LEVEL_VARIABLE, program};
use crate::error::{Error, Result};
use crate::options::Options;
use crate::results::{PASSED, RESULTS_FILE, StepResult, append, current_commit};
use crate::steps::Step;

/// The variables that replace the fixed seeds of the randomized tests in the extended checks.
const SEED_VARIABLES: [&str; 7] = [
    "COTERIE_CHAOS_SEED",
    "COTERIE_CRASH_SEED",
    "COTERIE_LINEARIZABILITY_SEED",
    "COTERIE_RAFT_BASE",
    "COTERIE_REDIS_SEED",
    "COTERIE_SIM_BASE",
    "PROPTEST_RNG_SEED",
];

/// The exit code of `timeout` if the time has run out.
const TIMED_OUT: i32 = 124;

/// Prints the steps, with the latest result of each extended check.
pub(crate) fn list(steps: &[&Step]) -> Result {
    for step in steps {
        println!("{:<12} {:<19} {}", step.group, step.name, step.about);
        if let Some(StepResult { commit, seed, seconds, verdict, .. }) =
            StepResult::latest(step.name)?
        {
            println!("{:32}   {verdict} (commit {commit}, seed {seed}, {seconds} s)", "");
        }
    }
    Ok(())
}

/// Runs the steps, except for extended checks that have already passed on this commit.
pub(crate) fn run(steps: &[&Step], options: &Options) -> Result<ExitCode> {
    if steps.is_empty() {
        return Err(Error::NothingSelected);
    }
    // Resolve the path now, because a step may replace the file.
    let xtask = env::current_exe()?.display().to_string();
    // Tests use consecutive seeds, so leave a gap between the seeds of two runs.
    let seed = options.seed.unwrap_or_else(|| unix_seconds() * 1000);
    let started = Instant::now();
    let mut summary = String::new();
    let mut exit_code = ExitCode::SUCCESS;
    for step in steps {
        let commit = current_commit();
        let earlier = StepResult::latest(step.name)?;
        if options.seed.is_none() && earlier.is_some_and(|result| result.has_passed_on(&commit)) {
            summary += &format!("      -  {}: already passed on {commit}\n", step.name);
            continue;
        }
        let step_started = Instant::now();
        let verdict = match (step.skip_reason)() {
            Some(reason) => format!("skipped, {reason}"),
            None => match run_step(&xtask, step, seed) {
                Ok(()) => PASSED.to_owned(),
                Err(error) => {
                    exit_code = ExitCode::FAILURE;
                    describe_failure(&error)
                }
            },
        };
        let seconds = step_started.elapsed().as_secs();
        summary += &format!("{seconds:>5} s  {}: {verdict}\n", step.name);
        if step.is_extended() {
            StepResult { step: step.name.to_owned(), commit, seed, seconds, verdict }.record()?;
        } else if exit_code == ExitCode::FAILURE && !options.keep_going {
            break;
        }
    }
    if steps.iter().any(|step| step.is_extended()) {
        summary += &format!("The results are recorded in {RESULTS_FILE}.\n");
    }
    match &options.summary_file {
        Some(path) => append(path, &summary)?,
        None => {
            print_heading(&format!("summary, {} s in total", started.elapsed().as_secs()));
            print!("{summary}");
        }
    }
    Ok(exit_code)
}

fn run_step(xtask: &str, step: &Step, seed: u64) -> Result {
    print_heading(&format!("{}: {}", step.name, step.about));
    let opt_level = env::var(OPT_LEVEL_VARIABLE).unwrap_or_else(|_| "1".to_owned());
    let mut process = with_timeout(&format!("{}m", step.timeout_minutes))
        .args([xtask, "step", step.name])
        .env(OPT_LEVEL_VARIABLE, &opt_level);
    let mut replay = format!("cargo xtask {} --only {}", step.command(), step.name);
    if step.is_extended() {
        for name in SEED_VARIABLES {
            process = process.env(name, &seed.to_string());
        }
        replay += &format!(" --seed {seed}");
    }
    process.run_without_echo().inspect_err(|_| eprintln!("to run this step again: {replay}"))
}

/// Returns a command that runs its arguments, and stops all of their processes after `duration`.
fn with_timeout(duration: &str) -> ExternalCommand {
    // `timeout` creates a process group, which Ctrl-C reaches only if the shell forwards it.
    let script = r#"timeout --verbose --kill-after=60 "$@" & trap "kill $!" HUP INT TERM; wait $!"#;
    program("bash").args(["-c", script, "bash", duration])
}

fn describe_failure(error: &Error) -> String {
    match error {
        Error::CommandFailed { status, .. } if status.code() == Some(TIMED_OUT) => {
            "FAILED, timed out".to_owned()
        }
        Error::CommandFailed { .. } => "FAILED".to_owned(),
        other => format!("FAILED, {other}"),
    }
}

fn unix_seconds() -> u64 {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs()
}

/// Prints a heading with the time of day in UTC.
fn print_heading(title: &str) {
    let now = unix_seconds();
    println!("\n=== {:02}:{:02}:{:02}  {title}", now / 3600 % 24, now / 60 % 60, now % 60);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn timeout_stops_all_processes_of_a_step() {
        let started = Instant::now();
        // The output ends only when the background process has exited too.
        let result = with_timeout("0.2s").args(["sh", "-c", "sleep 60 & wait"]).read_stdout();
        assert_eq!(describe_failure(&result.unwrap_err()), "FAILED, timed out");
        assert!(started.elapsed().as_secs() < 60);
    }
}
