//! Helpers for running the `docker` CLI.

use std::process::{Command, Output};

/// Runs a `docker` command, asserts that it succeeds, and returns its stdout.
#[track_caller]
pub(crate) fn run_docker(arguments: &[&str]) -> String {
    let output = try_run_docker(arguments);
    assert_success_and_get_stdout(&format!("docker {}", arguments.join(" ")), output)
}

/// Runs a `docker` command that may fail.
pub(crate) fn try_run_docker(arguments: &[&str]) -> Output {
    Command::new("docker").args(arguments).output().expect("the docker command")
}

/// Asserts that a command succeeded and returns its trimmed stdout.
#[track_caller]
pub(crate) fn assert_success_and_get_stdout(command: &str, output: Output) -> String {
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{command} exited with {}: {stderr}", output.status);
    String::from_utf8_lossy(&output.stdout).trim().to_owned()
}
