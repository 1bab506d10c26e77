//! Runs the external commands that the steps consist of.

use std::env;
use std::io::{self, BufRead, BufReader, Write};
use std::process::{Command, ExitStatus, Stdio};

use anyhow::{Context, Result, ensure};

/// The start of every test command.
///
/// All steps and `.ci/run` use these options, so Cargo resolves the same features and nothing is
/// recompiled. Select tests with `--test NAME` or `--lib FILTER`, never with `-p`.
pub(crate) const CARGO_TEST: &str = "cargo test --locked --workspace --features full-simulation";

/// Selects the build that all steps share. `.ci/run` sets the same level.
pub(crate) const OPT_LEVEL_VARIABLE: &str = "CARGO_PROFILE_DEV_OPT_LEVEL";

/// Prefixes of the variables in which `cargo run` describes this package. Some build scripts, such
/// as that of `ring`, run again whenever these change, so a nested Cargo must not inherit them.
const PACKAGE_VARIABLES: [&str; 6] = [
    "CARGO_BIN_",
    "CARGO_CRATE_",
    "CARGO_MANIFEST_",
    "CARGO_PKG_",
    "CARGO_PRIMARY_PACKAGE",
    "OUT_DIR",
];

/// An external command.
pub(crate) struct ExternalCommand {
    /// The command line, with the variables that the step sets.
    line: String,
    command: Command,
}

/// Creates a command from a line of words. There is no quoting.
pub(crate) fn command(line: &str) -> ExternalCommand {
    let mut words = line.split_whitespace();
    program(words.next().unwrap_or_default()).args(words)
}

/// Creates a command without arguments.
pub(crate) fn program(path: &str) -> ExternalCommand {
    let mut command = Command::new(path);
    command.stdin(Stdio::null());
    for (name, _) in env::vars_os() {
        if PACKAGE_VARIABLES.iter().any(|prefix| name.to_string_lossy().starts_with(prefix)) {
            command.env_remove(name);
        }
    }
    ExternalCommand { line: path.to_owned(), command }
}

/// Creates a `cargo test` command that uses the shared build.
pub(crate) fn cargo_test(arguments: &str) -> ExternalCommand {
    command(&format!("{CARGO_TEST} {arguments}"))
}

/// Builds the `coterie` binary as part of the shared build. `cargo build` would compile it again
/// with different features.
pub(crate) fn build_test_binary() -> Result<()> {
    cargo_test("--test cluster --no-run").run()
}

/// Runs a script in `.ci`. `line` is the file name and the arguments.
pub(crate) fn run_script(line: &str) -> Result<()> {
    command(&format!("bash .ci/{line}")).run()
}

/// Installs the prerequisites that `names` lists; see `.ci/install.sh`. If this machine cannot
/// provide one, the function fails, and the runner reports the step as skipped.
pub(crate) fn require(names: &str) -> Result<()> {
    run_script(&format!("install.sh {names}"))
}

impl ExternalCommand {
    /// Appends arguments, which may contain spaces.
    pub(crate) fn args(mut self, arguments: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        for argument in arguments {
            self.command.arg(argument.as_ref());
            self.line.extend([" ", argument.as_ref()]);
        }
        self
    }

    /// Sets an environment variable.
    pub(crate) fn env(mut self, name: &str, value: &str) -> Self {
        self.command.env(name, value);
        self.line = format!("{name}={value} {}", self.line);
        self
    }

    /// Sets an environment variable if there is a value.
    pub(crate) fn optional_env(self, name: &str, value: Option<impl ToString>) -> Self {
        match value {
            Some(value) => self.env(name, &value.to_string()),
            None => self,
        }
    }

    /// Prints and runs the command, and fails if it does.
    pub(crate) fn run(mut self) -> Result<()> {
        println!("$ {}", self.line);
        let status = self.status()?;
        check_status(&self.line, status)
    }

    /// Runs the command and returns its exit status.
    pub(crate) fn status(&mut self) -> Result<ExitStatus> {
        self.command.status().with_context(|| format!("cannot run `{}`", self.line))
    }

    /// Runs the command and returns its stdout.
    pub(crate) fn read_stdout(mut self) -> Result<String> {
        let output = self.command.stderr(Stdio::inherit()).output();
        let output = output.with_context(|| format!("cannot run `{}`", self.line))?;
        check_status(&self.line, output.status)?;
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Runs a test command, and fails if no test ran. Without this check, renaming a test would
    /// silently remove it from a step that selects tests by name.
    pub(crate) fn run_tests(self) -> Result<()> {
        // A closed stdout is no reason to stop the tests.
        self.run_tests_with_output(|line| drop(writeln!(io::stdout(), "{line}")))
    }

    /// Like [`Self::run_tests`], but passes each line of stdout and stderr to `on_line` instead of
    /// printing it.
    pub(crate) fn run_tests_with_output(self, mut on_line: impl FnMut(&str)) -> Result<()> {
        let ExternalCommand { line, mut command } = self;
        println!("$ {line}");
        let (reader, writer) = io::pipe()?;
        let child = command.stdout(writer.try_clone()?).stderr(writer).spawn();
        let mut child = child.with_context(|| format!("cannot run `{line}`"))?;
        // The command holds the write end of the pipe, and reading ends only once that is closed.
        drop(command);
        let mut any_passed = false;
        for output in BufReader::new(reader).split(b'\n').map_while(io::Result::ok) {
            let output = String::from_utf8_lossy(&output);
            any_passed |= reports_passed_tests(&output);
            on_line(&output);
        }
        check_status(&line, child.wait()?)?;
        ensure!(any_passed, "`{line}` ran no test; update the filter in src/xtask/steps.rs");
        Ok(())
    }
}

fn check_status(line: &str, status: ExitStatus) -> Result<()> {
    ensure!(status.success(), "`{line}` failed ({status})");
    Ok(())
}

/// Returns whether `line` is the summary of a test binary that passed at least one test.
fn reports_passed_tests(line: &str) -> bool {
    line.split_once("test result: ok. ").is_some_and(|(_, counts)| !counts.starts_with('0'))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_command_fails_unless_a_test_passed() {
        let run = |line| command(line).run_tests_with_output(|_| ());
        assert!(run("echo test result: ok. 10 passed; 0 failed").is_ok());
        assert!(run("echo test result: ok. 0 passed").is_err());
        assert!(run("false").is_err());
    }

    #[test]
    fn package_variables_are_not_inherited() {
        let variables = command("env").read_stdout().unwrap();
        assert!(!variables.lines().any(|line| line.starts_with("CARGO_PKG_")));
        assert!(!variables.lines().any(|line| line.starts_with("CARGO_MANIFEST_")));
    }
}
