//! The command line.

use std::path::{self, PathBuf};

use crate::benchmarks::BENCHMARKS;
use crate::error::{Error, Result};
use crate::steps::{STEPS, Step};
use crate::{chaos, soak};

pub(crate) const HELP: &str = "\
Run the test suites that are too slow for `cargo test`, the other CI steps, and release builds.

Usage: cargo xtask <COMMAND> [OPTIONS]

Commands:
  chaos     Kill, pause and disconnect containers under load, and print a verdict (requires Docker)
  ci        Run the checks that every change must pass, with fixed seeds
  lint      Run only CI's checks of formatting, lints, documentation and dependencies
  extended  Run the slow checks with new seeds, except those that have passed on this commit
  soak      Run all workloads, operator actions and faults together (requires root)
  dist      Build the tarball and the Debian package in target/packages
  release   Build the other release files: the crates, the image, the Helm chart and the book
  publish   Attach the files in target/packages to a draft release on GitHub

Benchmarks, which have their own options (see `cargo xtask compare --help`):
  compare       Compare Coterie with etcd and Valkey, and write the tables and charts
  counters      Count the work that the nodes do per operation
  redis         Measure a Redis database: a rate limiter and large collections
  regions       Measure the latency of local quorums and strong writes with distant regions
  size          Measure how one node scales with the amount of data
  transactions  Measure contended updates and transactions across shards

Options:
      --list            List the selected steps and their recorded results
      --only <NAMES>    Run only these steps or groups, separated by commas
      --skip <NAMES>    Skip these steps or groups
      --keep-going      Continue after a step fails, as `extended` always does
      --seed <NUMBER>   Run extended checks with this seed, even if they have passed
      --summary <FILE>  Append the summary to this file instead of printing it
  -h, --help            Print this help

Options of chaos:
      --replication-factor <N>  Store this many replicas of each key, at most 5 [default: 3]
      --read-quorum <R>         Read from this many replicas [default: a majority of N]
      --write-quorum <W>        Wait for this many replicas to store a write [default: a majority of N]
      --events <COUNT>          Inject faults this many times [default: 7]
      --seed <NUMBER>           Choose the faults with this seed [default: random]

Options of soak:
      --hours <HOURS>    Run for this long, such as 0.5 [default: 1]
      --seed <NUMBER>    Choose the actions with this seed [default: the current time]
      --actions <NAMES>  Repeat only these actions, in this order, separated by commas

Environment:
  COTERIE_SIM_SEEDS          Number of seeds for each kind of simulation [default: 8, extended 50]
  COTERIE_SIM_NODES          Number of nodes in the step sim-scale [default: 100]
  COTERIE_TEST_KEYS          Number of keys in the step large-shard [default: 500000]
  COTERIE_CRASH_ROUNDS       Rounds of each crash test: medium, full or a number
  COTERIE_FUZZ_SECONDS       Duration of each fuzz target [default: 15]
  COTERIE_DIST_BINARY        Package this binary instead of building one
  COTERIE_CI_WITHOUT_DOCKER  Set to 1 to skip the container tests

Example:
  COTERIE_SIM_SEEDS=400 cargo xtask extended --only sim-seeds
";

/// What the command line requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Action {
    #[default]
    Help,
    /// Runs the step at this index of [`STEPS`]. The runner starts its child processes with it.
    Step(usize),
    List,
    Run,
    Benchmark,
    Chaos,
    Soak,
}

impl Action {
    /// Returns the options that the action passes to its test, each with its variable.
    fn test_options(self) -> &'static [(&'static str, &'static str)] {
        match self {
            Action::Chaos => &chaos::OPTIONS,
            Action::Soak => &soak::OPTIONS,
            _ => &[],
        }
    }
}

/// The parsed command line.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) action: Action,
    pub(crate) keep_going: bool,
    pub(crate) seed: Option<u64>,
    pub(crate) summary_file: Option<PathBuf>,
    /// The name of the benchmark, followed by its options.
    pub(crate) benchmark_arguments: Vec<String>,
    /// The environment variables that configure the chaos test or the soak test.
    pub(crate) test_variables: Vec<(&'static str, String)>,
    /// The group that the command names, or `None` for all steps of CI.
    group: Option<String>,
    only: Vec<String>,
    skip: Vec<String>,
}

impl Options {
    /// Parses the arguments that follow the program name.
    pub(crate) fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Options> {
        let mut options = Options::default();
        let Some(command) = arguments.next() else { return Ok(options) };
        options.action = match command.as_str() {
            "help" | "--help" | "-h" => return Ok(options),
            "step" => {
                let name = arguments.next().unwrap_or_default();
                let index = STEPS.iter().position(|step| step.name == name);
                Action::Step(index.ok_or(Error::UnknownStep(name))?)
            }
            "chaos" => Action::Chaos,
            "soak" => Action::Soak,
            "ci" => Action::Run,
            "lint" | "extended" | "dist" | "release" | "publish" => {
                options.group = Some(command);
                Action::Run
            }
            name if BENCHMARKS.contains(&name) => {
                options.benchmark_arguments.push(command);
                options.benchmark_arguments.extend(&mut arguments);
                Action::Benchmark
            }
            _ => return Err(Error::UnknownArgument(command)),
        };
        let test_options = options.action.test_options();
        while let Some(argument) = arguments.next() {
            let mut value =
                || arguments.next().ok_or_else(|| Error::MissingValue { option: argument.clone() });
            match argument.as_str() {
                "--help" | "-h" => return Ok(Options::default()),
                name if !test_options.is_empty() => {
                    let option = test_options.iter().find(|(option, _)| *option == name);
                    let (_, variable) =
                        option.ok_or_else(|| Error::UnknownArgument(name.into()))?;
                    options.test_variables.push((variable, value()?));
                }
                "--list" => options.action = Action::List,
                "--keep-going" => options.keep_going = true,
                "--seed" if options.group.as_deref() == Some("extended") => {
                    let seed = value()?;
                    options.seed = Some(seed.parse().map_err(|_| Error::InvalidSeed(seed))?);
                }
                "--only" => options.only.extend(parse_names(&value()?)?),
                "--skip" => options.skip.extend(parse_names(&value()?)?),
                "--summary" => options.summary_file = Some(path::absolute(value()?)?),
                _ => return Err(Error::UnknownArgument(argument)),
            }
        }
        Ok(options)
    }

    /// Returns whether the command and its options select `step`.
    pub(crate) fn selects(&self, step: &Step) -> bool {
        let is_in = |names: &[String]| names.iter().any(|name| step.matches(name));
        let is_in_group = match &self.group {
            Some(group) => group == step.group,
            None => step.command() == "ci",
        };
        is_in_group && (self.only.is_empty() || is_in(&self.only)) && !is_in(&self.skip)
    }
}

fn parse_names(list: &str) -> Result<Vec<String>> {
    let parse = |name: &str| match STEPS.iter().any(|step| step.matches(name)) {
        true => Ok(name.to_owned()),
        false => Err(Error::UnknownStep(name.to_owned())),
    };
    list.split(',').map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(line: &str) -> Result<Vec<&'static str>> {
        let options = Options::parse(line.split(' ').map(str::to_owned))?;
        Ok(STEPS.iter().filter(|step| options.selects(step)).map(|step| step.name).collect())
    }

    #[test]
    fn steps_are_selected_by_name_and_group() {
        let commands = ["ci", "extended", "dist", "release", "publish"];
        let all: Vec<&str> = commands.iter().flat_map(|command| select(command).unwrap()).collect();
        assert_eq!(all, STEPS.iter().map(|step| step.name).collect::<Vec<_>>());
        assert_eq!(select("ci --only lint").unwrap(), select("lint").unwrap());
        assert_eq!(select("ci --only cluster,format").unwrap(), ["format", "cluster"]);
        assert_eq!(select("ci --only crash --skip file-faults,full-disk").unwrap(), ["crash-sled"]);
        assert!(select("extended --only format").unwrap().is_empty());
    }

    #[test]
    fn step_names_are_unique() {
        for step in STEPS {
            assert_eq!(STEPS.iter().filter(|other| other.name == step.name).count(), 1);
        }
    }

    #[test]
    fn options_of_a_benchmark_are_passed_through() {
        let arguments = ["compare", "--only", "ycsb", "--help"].map(str::to_owned);
        let options = Options::parse(arguments.clone().into_iter()).unwrap();
        assert_eq!(options.action, Action::Benchmark);
        assert_eq!(options.benchmark_arguments, arguments);
    }

    #[test]
    fn soak_options_become_variables() {
        let options = Options::parse(["soak", "--hours", "2"].map(str::to_owned).into_iter());
        assert_eq!(options.unwrap().test_variables, [("COTERIE_SOAK_HOURS", "2".to_owned())]);
        assert!(matches!(select("soak --only kill"), Err(Error::UnknownArgument(_))));
        assert!(matches!(select("ci --hours 2"), Err(Error::UnknownArgument(_))));
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        assert!(matches!(select("ci --skip typo"), Err(Error::UnknownStep(_))));
        assert!(matches!(select("ci --only"), Err(Error::MissingValue { .. })));
        assert!(matches!(select("deploy"), Err(Error::UnknownArgument(_))));
    }
}
