//! One test of each capability, on real nodes. `tests/cluster` covers the details and the faults.
//!
//! These tests also run unoptimized on slow machines, so they use little data and long timeouts.

mod operations;
mod requests;

use coterie_test_support::harness::{NodeProcess, run_coterie_cli};

const SERVE_ARGUMENTS: [&str; 2] = ["--partitions=8", "--request-timeout=8s"];

/// Runs a CLI command that must succeed, and returns its output.
#[track_caller]
fn cli(node: &NodeProcess, line: &str) -> String {
    try_cli(node, line).unwrap_or_else(|error| panic!("coterie {line}: {error}"))
}

/// Runs a CLI command, and returns its output or its error message.
fn try_cli(node: &NodeProcess, line: &str) -> Result<String, String> {
    match run_coterie_cli(node, &line.split(' ').collect::<Vec<_>>()) {
        (0, output, _) => Ok(output.trim_end().to_owned()),
        (_, _, error) => Err(error),
    }
}

#[track_caller]
fn assert_contains(text: &str, parts: &[&str]) {
    assert!(parts.iter().all(|part| text.contains(part)), "expected {parts:?} in {text}");
}
