//! The command line.

use std::path::{self, PathBuf};

use crate::benchmarks::BENCHMARKS;
use crate::error::{Error, Result};
use crate::soak;
use crate::steps::{GROUPS_OUTSIDE_CI, STEPS, Step};

pub(crate) const HELP: &str = "\
Run the test suites that are too slow for `cargo test`, the other CI steps, and release builds.

Usage: cargo xtask <COMMAND> [OPTIONS]

Commands:
  lint     Check formatting, lints, documentation and dependencies
  sim      Run the simulations with new seeds, and check that the planted bugs are caught
  crash    Test real nodes under kills, power loss, full disks and corruption
  chaos    Test clusters in containers under faults (requires Docker)
  ci       Run all of the above, `cargo test`, and the tests that use other software
  soak     Run all workloads, operator actions and faults together (requires root)
  nightly  Check advisories, fuzz the decoders, and test the installation of the Debian package
  dist     Build the tarball and the Debian package in target/packages
  release  Build the other release files: the crates, the image, the Helm chart and the book
  publish  Attach the files in target/packages to a draft release on GitHub
  seeds    Print the seeds that are derived from the current commit, as environment variables

Benchmarks, which have their own options (see `cargo xtask compare --help`):
  compare       Compare Coterie with etcd and Valkey, and write the tables and charts
  counters      Count the work that the nodes do per operation
  redis         Measure a Redis database: a rate limiter and large collections
  regions       Measure the latency of local quorums and strong writes with distant regions
  size          Measure how one node scales with the amount of data
  transactions  Measure contended updates and transactions across shards

Options:
      --list            List the selected steps and their groups without running them
      --only <NAMES>    Run only these steps or groups, separated by commas
      --skip <NAMES>    Skip these steps or groups
      --keep-going      Continue after a step fails
      --summary <FILE>  Append the summary to this file instead of printing it
  -h, --help            Print this help

Options of soak:
      --hours <HOURS>    Run for this long, such as 0.5 [default: 1]
      --seed <NUMBER>    Choose the actions with this seed [default: the current time]
      --actions <NAMES>  Repeat only these actions, in this order, separated by commas

Environment:
  COTERIE_SIM_SEEDS          Number of seeds for quorum keyspaces [default: 200]
  COTERIE_SIM_STRONG_SEEDS   Number of seeds for strong keyspaces [default: 200]
  COTERIE_SIM_RING_SEEDS     Number of seeds for ring changes [default: 100]
  COTERIE_SIM_REGIONS_SEEDS  Number of seeds for several regions [default: 40]
  COTERIE_SIM_OPERATIONS_SEEDS
                             Number of seeds with operator actions [default: 20, nightly 2000]
  COTERIE_CHAOS_SKIP         Container tests to skip, separated by spaces
  COTERIE_SIM_NODES          Number of nodes in the step sim-scale [default: 300]
  COTERIE_RAFT_SEEDS         Number of seeds for the Raft core [default: 200]
  COTERIE_SIM_BASE           First simulation seed [default: derived from the commit]
  COTERIE_RAFT_BASE          First Raft seed [default: derived from the commit]
  COTERIE_CRASH_ROUNDS       Number of rounds of each crash test [default: full]
  COTERIE_FUZZ_SECONDS       Duration of each fuzz target [default: 600]
  COTERIE_DIST_BINARY        Package this binary instead of building one
  COTERIE_CI_WITHOUT_DOCKER  Set to 1 to skip the container tests

Example:
  COTERIE_SIM_RING_SEEDS=1000 cargo xtask sim --only sim-ring
";

/// What the command line requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Action {
    #[default]
    Help,
    Seeds,
    List,
    Run,
    Benchmark,
    Soak,
}

/// The parsed command line.
#[derive(Debug, Default)]
pub(crate) struct Options {
    pub(crate) action: Action,
    pub(crate) keep_going: bool,
    pub(crate) summary_file: Option<PathBuf>,
    /// The name of the benchmark, followed by its options.
    pub(crate) benchmark_arguments: Vec<String>,
    /// The environment variables that configure the soak test.
    pub(crate) soak_variables: Vec<(&'static str, String)>,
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
            "seeds" => Action::Seeds,
            "soak" => Action::Soak,
            "ci" => Action::Run,
            "lint" | "sim" | "crash" | "chaos" | "nightly" | "dist" | "release" | "publish" => {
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
        while let Some(argument) = arguments.next() {
            let mut value =
                || arguments.next().ok_or_else(|| Error::MissingValue { option: argument.clone() });
            match argument.as_str() {
                "--help" | "-h" => return Ok(Options::default()),
                name if options.action == Action::Soak => {
                    let option = soak::OPTIONS.into_iter().find(|(option, _)| *option == name);
                    let (_, variable) =
                        option.ok_or_else(|| Error::UnknownArgument(name.into()))?;
                    options.soak_variables.push((variable, value()?));
                }
                "--list" => options.action = Action::List,
                "--keep-going" => options.keep_going = true,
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
            None => !GROUPS_OUTSIDE_CI.contains(&step.group),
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
        let commands = ["ci", "nightly", "dist", "release", "publish"];
        let all: Vec<&str> = commands.iter().flat_map(|command| select(command).unwrap()).collect();
        assert_eq!(all, STEPS.iter().map(|step| step.name).collect::<Vec<_>>());
        assert_eq!(select("ci --only chaos").unwrap(), select("chaos").unwrap());
        assert_eq!(select("ci --only memory,format").unwrap(), ["format", "memory"]);
        let cluster = select("ci --only cluster --skip memory").unwrap();
        assert_eq!(cluster, ["growth", "memory-lsm", "regions"]);
        assert!(select("sim --only format").unwrap().is_empty());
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
        assert_eq!(options.unwrap().soak_variables, [("COTERIE_SOAK_HOURS", "2".to_owned())]);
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
