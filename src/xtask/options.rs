//! The command line.

use std::path::{self, PathBuf};

use anyhow::{Result, ensure};
use clap::{Args, Parser};

use crate::chaos::ChaosOptions;
use crate::soak::SoakOptions;
use crate::steps::{STEPS, Step};

const AFTER_HELP: &str = "\
Benchmarks, which have their own options (see `cargo xtask compare --help`):
  compare       Compare Coterie with etcd and Valkey, and write the tables and charts
  counters      Count the work that the nodes do per operation
  faults        Measure latency while a server is killed, frozen or slow on disk
  redis         Measure a Redis database: a rate limiter and large collections
  regions       Measure the latency of local quorums and strong writes with distant regions
  size          Restart, repair, grow, back up and restore a cluster with gigabytes per node
  transactions  Measure contended updates and transactions across shards
  versus        Compare two Coterie binaries in a few minutes

Environment:
  COTERIE_SIM_SEEDS          Number of seeds for each kind of simulation [default: 8, extended 50]
  COTERIE_SIM_RESTORE_SEEDS  Number of seeds for the simulation of restores [default: 40, extended 2000]
  COTERIE_SIM_NODES          Number of nodes in the step sim-scale [default: 100]
  COTERIE_TEST_KEYS          Number of keys in the steps large-shard, repair-cost and catch-up
  COTERIE_CRASH_ROUNDS       Rounds of each crash test: medium, full or a number
  COTERIE_FUZZ_SECONDS       Duration of each fuzz target [default: 15]
  COTERIE_DIST_BINARY        Package this binary instead of building one
  COTERIE_BASE_IMAGE         Build the image on this base [default: see docker/Dockerfile]
  COTERIE_IMAGE_REPOSITORY   Push the image to this REGISTRY/NAME
  COTERIE_MAINTAINER         Maintainer of the Debian package [default: the commit's author]
  COTERIE_CI_WITHOUT_DOCKER  Set to 1 to skip the container tests

Example:
  COTERIE_SIM_SEEDS=400 cargo xtask extended --only sim-seeds";

/// Run the test suites that are too slow for `cargo test`, the other CI steps, and release builds.
#[derive(Parser)]
#[command(bin_name = "cargo xtask", after_help = AFTER_HELP)]
pub(crate) enum Task {
    /// Kill, pause and disconnect containers under load, and print a verdict (requires Docker).
    Chaos(ChaosOptions),
    /// Run the checks that every change must pass, with fixed seeds.
    Ci(StepOptions),
    /// Run only CI's checks of formatting, lints, documentation and dependencies.
    Lint(StepOptions),
    /// Run the slow checks with new seeds, except those that have passed on this commit.
    Extended {
        #[command(flatten)]
        options: StepOptions,
        /// Run the checks with this seed, even if they have passed.
        #[arg(long)]
        seed: Option<u64>,
    },
    /// Run all workloads, operator actions and faults together (requires root).
    Soak(SoakOptions),
    /// Build all release files in target/packages, and install and start them.
    Dist(StepOptions),
    /// Attach the files in target/packages to a draft release on GitHub, and push the image.
    Publish(StepOptions),
    /// Run one step in this process. The runner starts its child processes with this command.
    #[command(hide = true)]
    Step {
        #[arg(value_parser = parse_name)]
        name: String,
    },
    /// The name of a benchmark, followed by its options.
    #[command(external_subcommand)]
    Benchmark(Vec<String>),
}

#[derive(Args)]
pub(crate) struct StepOptions {
    /// List the selected steps and their recorded results.
    #[arg(long)]
    pub(crate) list: bool,
    /// Run only these steps or groups, separated by commas.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_name)]
    only: Vec<String>,
    /// Skip these steps or groups.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', value_parser = parse_name)]
    skip: Vec<String>,
    /// Continue after a step fails, as `extended` always does.
    #[arg(long)]
    pub(crate) keep_going: bool,
    /// Append the summary to this file instead of printing it.
    #[arg(long, value_name = "FILE", value_parser = |file: &str| path::absolute(file))]
    pub(crate) summary: Option<PathBuf>,
}

impl StepOptions {
    /// Returns the steps of `command` that these options select.
    pub(crate) fn select(&self, command: &str) -> Vec<&'static Step> {
        let is_in = |step: &Step, names: &[String]| names.iter().any(|name| step.matches(name));
        STEPS
            .iter()
            .filter(|step| step.command() == command || step.group == command)
            .filter(|step| self.only.is_empty() || is_in(step, &self.only))
            .filter(|step| !is_in(step, &self.skip))
            .collect()
    }
}

fn parse_name(name: &str) -> Result<String> {
    ensure!(STEPS.iter().any(|step| step.matches(name)), "no such step or group; see --list");
    Ok(name.to_owned())
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;
    use clap::error::ErrorKind;

    use super::*;

    fn parse(line: &str) -> Result<Task, ErrorKind> {
        Task::try_parse_from(format!("xtask {line}").split_whitespace())
            .map_err(|error| error.kind())
    }

    fn select(command: &str, options: &str) -> Vec<&'static str> {
        let Ok(Task::Ci(options)) = parse(&format!("ci {options}")) else { panic!("{options}") };
        options.select(command).iter().map(|step| step.name).collect()
    }

    #[test]
    fn steps_are_selected_by_name_and_group() {
        let commands = ["ci", "extended", "dist", "publish"];
        let all: Vec<&str> = commands.iter().flat_map(|command| select(command, "")).collect();
        assert_eq!(all, STEPS.iter().map(|step| step.name).collect::<Vec<_>>());
        assert_eq!(select("ci", "--only lint"), select("lint", ""));
        assert_eq!(select("ci", "--only cluster,format"), ["format", "cluster"]);
        assert_eq!(select("ci", "--only crash --skip file-faults,full-disk"), ["crash-sled"]);
        assert!(select("extended", "--only format").is_empty());
    }

    #[test]
    fn step_names_are_unique() {
        for step in STEPS {
            assert_eq!(STEPS.iter().filter(|other| other.name == step.name).count(), 1);
        }
    }

    #[test]
    fn options_of_a_benchmark_are_passed_through() {
        let Ok(Task::Benchmark(arguments)) = parse("compare --only ycsb --help") else {
            panic!("not a benchmark")
        };
        assert_eq!(arguments, ["compare", "--only", "ycsb", "--help"]);
    }

    #[test]
    fn invalid_arguments_are_rejected() {
        Task::command().debug_assert();
        assert_eq!(parse("ci --skip typo").err(), Some(ErrorKind::ValueValidation));
        assert_eq!(parse("ci --seed 1").err(), Some(ErrorKind::UnknownArgument));
        assert_eq!(parse("soak --only kill").err(), Some(ErrorKind::UnknownArgument));
    }
}
