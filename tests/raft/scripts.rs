//! Golden script tests of the Raft core.
//!
//! In a script, a line that starts with `> ` is a command. A line that is blank or starts with `#`
//! is a comment. All other lines are the expected output of the preceding command. Regenerate the
//! output with `COTERIE_GOLDEN=update cargo test -p coterie-raft-tests scripts`.

mod runner;

use std::fs;
use std::path::{Path, PathBuf};

use runner::ScriptRunner;

#[test]
fn scripts_match_expected_output() {
    let updating = std::env::var_os("COTERIE_GOLDEN").is_some_and(|value| value == "update");
    let paths = script_paths();
    assert!(paths.len() >= 12, "only {} scripts were found", paths.len());
    let mut mismatches = Vec::new();
    for path in paths {
        let expected = fs::read_to_string(&path).expect("a script is UTF-8");
        let actual = run_script(&expected);
        if updating {
            fs::write(&path, &actual).expect("the script is writable");
        } else if let Some(difference) = first_difference(&expected, &actual) {
            mismatches.push(format!("{}: {difference}", path.display()));
        }
    }
    let advice =
        "to accept it, run: COTERIE_GOLDEN=update cargo test -p coterie-raft-tests scripts";
    assert!(mismatches.is_empty(), "\n{}\n{advice}", mismatches.join("\n"));
}

fn script_paths() -> Vec<PathBuf> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts");
    let entries = fs::read_dir(directory).expect("the script directory is readable");
    let paths = entries.map(|entry| entry.expect("the directory entry is readable").path());
    let mut scripts: Vec<PathBuf> =
        paths.filter(|path| path.extension().is_some_and(|kind| kind == "txt")).collect();
    scripts.sort();
    scripts
}

/// Runs a script, and returns the script's text with the expected output replaced by the actual
/// output.
fn run_script(script: &str) -> String {
    let mut runner = ScriptRunner::default();
    let mut out = String::new();
    for line in script.lines() {
        let command = line.strip_prefix("> ");
        if command.is_some() || line.is_empty() || line.starts_with('#') {
            out += line;
            out.push('\n');
        }
        for output_line in command.map(|command| runner.run_command(command)).unwrap_or_default() {
            out += output_line.trim_end();
            out.push('\n');
        }
    }
    out
}

fn first_difference(expected: &str, actual: &str) -> Option<String> {
    let mut pairs = expected.lines().zip(actual.lines()).enumerate();
    let differs = pairs.find(|(_, (old, new))| old != new);
    if let Some((at, (old, new))) = differs {
        return Some(format!("line {}:\n  expected: {old}\n  actual:   {new}", at + 1));
    }
    let old = expected.lines().count();
    let new = actual.lines().count();
    (old != new).then(|| format!("expected {old} lines, got {new}"))
}

#[test]
fn script_with_wrong_expected_output_is_detected() {
    let script = "# One replica.\n> cluster voters=1\n> campaign 1\n> status\n";
    let actual = run_script(script);
    assert!(actual.contains("leader t1"), "{actual}");
    assert_eq!(first_difference(&actual, &run_script(&actual)), None);
    assert!(first_difference(&actual.replace("t1", "t2"), &actual).is_some());
    assert!(first_difference(script, &actual).is_some());
}
