//! The recorded results of the extended checks, from which an interrupted run resumes.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use anyhow::Result;

use crate::commands::command;

/// One line for each step that has ended, with the fields of [`StepResult`] separated by tabs.
pub(crate) const RESULTS_FILE: &str = "target/extended-checks.tsv";

pub(crate) const PASSED: &str = "passed";

/// Marks a commit that was tested with uncommitted changes.
const DIRTY: &str = "-dirty";

/// One run of a step.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct StepResult {
    pub(crate) step: String,
    pub(crate) commit: String,
    pub(crate) seed: u64,
    pub(crate) seconds: u64,
    pub(crate) verdict: String,
}

impl StepResult {
    /// Returns the latest recorded result of `step`.
    pub(crate) fn latest(step: &str) -> Result<Option<StepResult>> {
        match fs::read_to_string(RESULTS_FILE) {
            Ok(text) => Ok(Self::find_latest(&text, step)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Appends the result in one write, so that concurrent runs can share the file.
    pub(crate) fn record(&self) -> Result<()> {
        fs::create_dir_all("target")?;
        append(RESULTS_FILE, &self.to_line())
    }

    /// Returns whether the step has passed with exactly the sources of `commit`.
    pub(crate) fn has_passed_on(&self, commit: &str) -> bool {
        self.verdict == PASSED && self.commit == commit && !commit.ends_with(DIRTY)
    }

    fn to_line(&self) -> String {
        let StepResult { step, commit, seed, seconds, verdict } = self;
        format!("{step}\t{commit}\t{seed}\t{seconds}\t{verdict}\n")
    }

    fn parse(line: &str) -> Option<StepResult> {
        let mut fields = line.split('\t');
        Some(StepResult {
            step: fields.next()?.to_owned(),
            commit: fields.next()?.to_owned(),
            seed: fields.next()?.parse().ok()?,
            seconds: fields.next()?.parse().ok()?,
            verdict: fields.next()?.to_owned(),
        })
    }

    fn find_latest(text: &str, step: &str) -> Option<StepResult> {
        text.lines().filter_map(Self::parse).rfind(|result| result.step == step)
    }
}

/// Identifies the sources under test.
pub(crate) fn current_commit() -> String {
    let describe = format!("git describe --always --abbrev=12 --exclude=* --dirty={DIRTY}");
    let commit = command(&describe).read_stdout();
    commit.map_or_else(|_| format!("unknown{DIRTY}"), |commit| commit.trim().to_owned())
}

/// Appends `text` to a file, which is created if necessary.
pub(crate) fn append(path: impl AsRef<Path>, text: &str) -> Result<()> {
    Ok(File::options().create(true).append(true).open(path)?.write_all(text.as_bytes())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_latest_pass_on_the_same_clean_commit_counts() {
        let passed = "fuzz\tabc\t7\t60\tpassed\n";
        assert_eq!(StepResult::find_latest(passed, "fuzz").unwrap().to_line(), passed);
        for (later_line, commit, expected) in [
            ("idle\tabc\t8\t5\tFAILED", "abc", true),
            ("fuzz\tabc", "abc", true),
            ("", "def", false),
            ("fuzz\tabc\t8\t5\tFAILED", "abc", false),
            ("fuzz\tabc\t8\t0\tskipped, needs root", "abc", false),
            ("fuzz\tabc-dirty\t8\t5\tpassed", "abc-dirty", false),
        ] {
            let latest = StepResult::find_latest(&format!("{passed}{later_line}"), "fuzz").unwrap();
            assert_eq!(latest.has_passed_on(commit), expected, "{later_line}");
        }
    }
}
