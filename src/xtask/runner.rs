//! Runs steps in order, each in a process of its own with a timeout, and prints a summary.

use std::time::{Instant, SystemTime};
use std::{env, fs, process};

use anyhow::{Result, ensure};

use crate::commands::{ExternalCommand, OPT_LEVEL_VARIABLE, program};
use crate::options::StepOptions;
use crate::results::{PASSED, RESULTS_FILE, StepResult, append, current_commit};
use crate::steps::Step;

/// The variables that replace the fixed seeds of the randomized tests in the extended checks.
const SEED_VARIABLES: [&str; 8] = [
    "COTERIE_CHAOS_SEED",
    "COTERIE_CRASH_SEED",
    "COTERIE_EXPORT_SEED",
    "COTERIE_LINEARIZABILITY_SEED",
    "COTERIE_RAFT_BASE",
    "COTERIE_REDIS_SEED",
    "COTERIE_SIM_BASE",
    "PROPTEST_RNG_SEED",
];

/// The exit code of `timeout` if the time has run out.
const TIMED_OUT: i32 = 124;

const FAILED: &str = "FAILED";

/// Prints the steps, with the latest result of each extended check.
fn list(steps: &[&Step]) -> Result<()> {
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

/// Runs the selected steps of `command`. Without `fixed_seed`, leaves out the extended checks that
/// have already passed on this commit.
pub(crate) fn run(command: &str, options: &StepOptions, fixed_seed: Option<u64>) -> Result<()> {
    let steps = options.select(command);
    ensure!(!steps.is_empty(), "no step is selected; see `cargo xtask {command} --list`");
    if options.list {
        return list(&steps);
    }
    // Resolve the path now, because a step may replace the file.
    let xtask = env::current_exe()?.display().to_string();
    // Tests use consecutive seeds, so leave a gap between the seeds of two runs.
    let seed = fixed_seed.unwrap_or_else(|| unix_seconds() * 1000);
    let started = Instant::now();
    let mut summary = String::new();
    let mut has_failed = false;
    for step in &steps {
        let commit = current_commit();
        let earlier = StepResult::latest(step.name)?;
        if fixed_seed.is_none() && earlier.is_some_and(|result| result.has_passed_on(&commit)) {
            summary += &format!("      -  {}: already passed on {commit}\n", step.name);
            continue;
        }
        let step_started = Instant::now();
        let verdict = run_step(&xtask, step, seed)?;
        has_failed |= verdict.starts_with(FAILED);
        let seconds = step_started.elapsed().as_secs();
        summary += &format!("{seconds:>5} s  {}: {verdict}\n", step.name);
        if step.is_extended() {
            StepResult { step: step.name.to_owned(), commit, seed, seconds, verdict }.record()?;
        } else if has_failed && !options.keep_going {
            break;
        }
    }
    if steps.iter().any(|step| step.is_extended()) {
        summary += &format!("The results are recorded in {RESULTS_FILE}.\n");
    }
    match &options.summary {
        Some(path) => append(path, &summary)?,
        None => {
            print_heading(&format!("summary, {} s in total", started.elapsed().as_secs()));
            print!("{summary}");
        }
    }
    ensure!(!has_failed, "a step failed");
    Ok(())
}

/// Runs a step and returns its verdict.
fn run_step(xtask: &str, step: &Step, seed: u64) -> Result<String> {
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
    let verdict = run_for_verdict(process)?;
    if verdict.starts_with(FAILED) {
        eprintln!("to run this step again: {replay}");
    }
    Ok(verdict)
}

fn run_for_verdict(command: ExternalCommand) -> Result<String> {
    // The function `skip` in `.ci/lib.sh` writes its reason to this file, and then fails.
    let skip_file =
        env::temp_dir().join(format!("coterie-skip-{}-{}", process::id(), unix_seconds()));
    fs::File::create_new(&skip_file)?;
    let status = command.env("XTASK_SKIP_FILE", &skip_file.to_string_lossy()).status();
    let skip_reason = fs::read_to_string(&skip_file)?;
    fs::remove_file(&skip_file)?;
    Ok(match status?.code() {
        Some(0) => PASSED.to_owned(),
        Some(TIMED_OUT) => format!("{FAILED}, timed out"),
        _ if skip_reason.is_empty() => FAILED.to_owned(),
        _ => format!("skipped, {}", skip_reason.trim()),
    })
}

/// Returns a command that runs its arguments, and stops all of their processes after `duration`.
fn with_timeout(duration: &str) -> ExternalCommand {
    // `timeout` creates a process group, which Ctrl-C reaches only if the shell forwards it.
    let script = r#"timeout --verbose --kill-after=60 "$@" & trap "kill $!" HUP INT TERM; wait $!"#;
    program("bash").args(["-c", script, "bash", duration])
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
    fn only_a_missing_prerequisite_skips_a_step() {
        let install = concat!(env!("CARGO_MANIFEST_DIR"), "/../../.ci/install.sh");
        let verdict = |timeout: &str, arguments: &[&str]| {
            let command = with_timeout(timeout).args(arguments);
            run_for_verdict(command.env("COTERIE_CI_WITHOUT_DOCKER", "1")).unwrap()
        };
        assert_eq!(
            verdict("1m", &["bash", install, "docker"]),
            "skipped, COTERIE_CI_WITHOUT_DOCKER=1"
        );
        assert_eq!(verdict("1m", &["false"]), FAILED);
        assert_eq!(verdict("1m", &["true"]), PASSED);
        assert_eq!(verdict("0.2s", &["sleep", "60"]), "FAILED, timed out");
    }

    #[test]
    fn timeout_stops_all_processes_of_a_step() {
        let started = Instant::now();
        // The output ends only when the background process has exited too.
        let result = with_timeout("0.2s").args(["sh", "-c", "sleep 60 & wait"]).read_stdout();
        assert!(result.is_err());
        assert!(started.elapsed().as_secs() < 60);
    }
}
