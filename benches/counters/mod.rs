//! Counts the work that three real nodes do per operation, on each of the four request paths.
//!
//! Everything is counted from outside the nodes, so any version of the binary can be measured. A
//! [`Tool`] that slows the nodes down would distort the other counters, so each tool gets its own
//! cluster. See `docs/internals/testing.md`.

mod load;
pub(crate) mod nodes;
mod report;
mod tools;

use std::num::NonZero;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};

use self::load::{Load, RequestPath};
use self::nodes::Nodes;
use self::report::Report;
use self::tools::Tool;

/// How long a path is retried. While callgrind translates new code, a node can stall for so long
/// that its peers consider it down.
const MAX_RETRY_TIME: Duration = Duration::from_secs(90);

const RETRY_DELAY: Duration = Duration::from_secs(2);

/// The command line.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Measure this `coterie` binary. Repeat the option to compare later binaries with the first.
    #[arg(long = "binary", value_name = "PATH", required = true)]
    binaries: Vec<PathBuf>,
    /// Send this many commands at a time on each connection.
    #[arg(long, value_name = "COMMANDS", default_value = "16")]
    pipeline: NonZero<usize>,
    /// Use only these tools, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "proc,perf,malloc,callgrind")]
    tools: Vec<Tool>,
}

pub(crate) async fn run(args: Args) -> Result<()> {
    for binary in &args.binaries {
        ensure!(binary.is_file(), "{} is not a file", binary.display());
    }
    let mut reports = Vec::new();
    for binary in &args.binaries {
        let mut report = Report::default();
        for &tool in &args.tools {
            if let Err(error) = tool.check_available(binary) {
                report.add_note(format!("{tool} was skipped: {error:#}"));
                continue;
            }
            eprintln!("measuring {} with {tool}", binary.display());
            if let Err(error) = measure(binary, tool, args.pipeline.get(), &mut report).await {
                report.add_failure(format!("{tool} failed: {error:#}"));
            }
        }
        println!("{}, per operation, pipelines of {}:\n", binary.display(), args.pipeline);
        println!("{}", report.counts_table());
        reports.push(report);
    }
    for (binary, report) in args.binaries.iter().zip(&reports).skip(1) {
        println!("{} divided by {}:\n", binary.display(), args.binaries[0].display());
        println!("{}", report.ratios_table(&reports[0]));
    }
    ensure!(!reports.iter().any(Report::has_failed), "some measurements failed; see the notes");
    Ok(())
}

/// Starts a cluster under `tool`, and adds the tool's counters for each path to `report`.
async fn measure(binary: &Path, tool: Tool, pipeline: usize, report: &mut Report) -> Result<()> {
    let directory = tempfile::Builder::new().prefix("coterie-bench-").tempdir()?;
    let directory = directory.path();
    let command = tool.prepare(binary, directory)?;
    let nodes = Nodes::start(command, directory).await?;
    tool.attach(&nodes)?;
    for path in RequestPath::ALL {
        let measure_path = async || {
            let mut load = Load::connect(&nodes.addresses(), path, pipeline).await?;
            load.warm_up().await?;
            let hints = nodes.hint_activity().await?;
            let window = tool.start_window(&nodes).await?;
            let operations = load.run_for(tool.window_duration()).await?;
            let totals = window.finish(&nodes).await?;
            ensure!(nodes.hint_activity().await? == hints, "a replica has missed writes");
            anyhow::Ok((totals, operations))
        };
        let give_up_at = Instant::now() + MAX_RETRY_TIME;
        let (totals, operations) = loop {
            match measure_path().await {
                Ok(measured) => break measured,
                Err(error) if Instant::now() > give_up_at => return Err(error.context(path.name())),
                Err(error) => eprintln!("repeating {}: {error:#}", path.name()),
            }
            tokio::time::sleep(RETRY_DELAY).await;
        };
        for (counter, total) in totals {
            report.set(path, counter, total as f64 / operations as f64);
        }
    }
    Ok(())
}
