//! `coterie bench`: flags to a plan, the run with its progress bar, and the report.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use indicatif::ProgressBar;

use crate::cli;
use crate::cli::bench::grpc::{CallOptions, Cluster};
use crate::cli::bench::report::Report;
use crate::cli::bench::run as run_load;
use crate::cli::bench::{Monitor, Plan, Stop};
use crate::cli::failure::{Effect, Exit, Failure, Result};
use crate::cli::output::{self, Output};
use crate::cli::signal::StopSignals;
use crate::cli::{positive_duration, runtime};
use crate::config::units::{parse_duration, parse_size};
use crate::node::context::env::{Env, Machine};
use crate::protocol::system::keyspace::Mode;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Callers of a closed loop unless said otherwise.
const CALLERS_CLOSED: usize = 64;
/// Operations under way in an open loop unless said otherwise.
const CALLERS_OPEN: usize = 512;

#[derive(Debug, clap::Args)]
pub(crate) struct BenchArgs {
    /// Operations to send.
    #[arg(long, value_enum, default_value_t = Operation::Mixed)]
    op: Operation,
    /// Share of reads with --op mixed.
    #[arg(long, value_name = "0..1", default_value_t = 0.5, value_parser = ratio)]
    read_ratio: f64,
    /// Number of different keys.
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// How keys are chosen.
    #[arg(long, value_enum, default_value_t = Distribution::Uniform)]
    distribution: Distribution,
    /// The skew of --distribution zipfian.
    #[arg(long, value_name = "0..1", default_value_t = 0.99, value_parser = skew)]
    theta: f64,
    /// Bytes of a value, such as 100 or 4KiB.
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = parse_size)]
    value_size: u64,
    /// Operations under way at most [default: 64, or 512 with --rate].
    #[arg(short, long, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65536))]
    concurrency: Option<u32>,
    /// Start this many operations per second (open loop); latency counts from when each was due.
    #[arg(long, value_name = "PER_SECOND", value_parser = rate)]
    rate: Option<f64>,
    /// How long to measure.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = positive_duration)]
    duration: Duration,
    /// Measure this many operations instead of a duration.
    #[arg(long, value_name = "COUNT", conflicts_with = "duration")]
    operations: Option<u64>,
    /// Time of the same load before measuring.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Write every key first [default: true unless --op put].
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    preload: Option<bool>,
    #[command(flatten)]
    calls: CallOptions,
    /// Threads of the load generator [default: one per core].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: Option<u16>,
    /// Chooses the keys; a seed always chooses the same ones.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Operation {
    Put,
    Get,
    Mixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Distribution {
    Uniform,
    Zipfian,
}

fn ratio(text: &str) -> Result<f64, String> {
    number_where(text, |ratio| (0.0..=1.0).contains(&ratio), "give a number from 0 to 1")
}

fn skew(text: &str) -> Result<f64, String> {
    number_where(text, |theta| theta > 0.0 && theta < 1.0, "give a number above 0 and below 1")
}

fn rate(text: &str) -> Result<f64, String> {
    let right = "give operations per second, above 0 and at most 10000000";
    number_where(text, |rate| rate > 0.0 && rate <= 1e7, right)
}

fn number_where(text: &str, fits: fn(f64) -> bool, right: &str) -> Result<f64, String> {
    text.parse().ok().filter(|number| fits(*number)).ok_or_else(|| right.to_owned())
}

impl BenchArgs {
    fn plan(&self) -> Plan {
        let callers = if self.rate.is_some() { CALLERS_OPEN } else { CALLERS_CLOSED };
        Plan {
            read_ratio: match self.op {
                Operation::Put => 0.0,
                Operation::Get => 1.0,
                Operation::Mixed => self.read_ratio,
            },
            keys: self.keys,
            skew: (self.distribution == Distribution::Zipfian).then_some(self.theta),
            rate: self.rate,
            callers: self.concurrency.map_or(callers, |count| count as usize),
            stop: self.operations.map_or(Stop::After(self.duration), Stop::Operations),
            warmup: self.warmup,
            preload: self.preload.unwrap_or(self.op != Operation::Put),
            seed: self.seed,
        }
    }
}

pub(crate) fn run(
    args: BenchArgs,
    nodes: &[String],
    timeout: Option<Duration>,
    out: Output,
) -> Result<()> {
    let runtime = runtime(args.threads.map(usize::from))?;
    let value_bytes = usize::try_from(args.value_size).unwrap_or(usize::MAX);
    let plan = args.plan();
    let calls = CallOptions { value_bytes, timeout, ..args.calls };
    let report = runtime.block_on(async {
        match calls.keyspace.is_empty() {
            true => load_apart(&plan, nodes, calls).await,
            false => load(&plan, nodes, calls).await,
        }
    })?;
    out.print(|| serde_json::json!(report), || report.text())?;
    if report.operations == 0 && report.failed() > 0 {
        return Err(Failure::failed("no operation succeeded"));
    }
    Ok(())
}

/// Loads a keyspace that is made for this, and drops it: nobody asked for these rows.
async fn load_apart(plan: &Plan, nodes: &[String], calls: CallOptions) -> Result<Report> {
    let admin = cli::connection::Cluster::new(nodes, None)?.client()?.admin();
    let name = format!("bench-{:016x}", Machine::new().random());
    let made = admin.create_keyspace(&name, Mode::Quorum).await;
    made.map_err(|error| {
        let Failure { exit, .. } = &Failure::of_client(error.clone(), Effect::Operates);
        let advice = "--keyspace names one that is there";
        Failure::new(*exit, format!("cannot make a keyspace for the load: {error}; {advice}"))
    })?;
    let report = load(plan, nodes, CallOptions { keyspace: name.clone(), ..calls }).await;
    if let Err(error) = admin.drop_keyspace(&name).await {
        let left = format!("note: keyspace {name} is left");
        output::note(format_args!("{left}, since it could not be dropped: {error}"));
    }
    report
}

async fn load(plan: &Plan, nodes: &[String], calls: CallOptions) -> Result<Report> {
    let mut signals = StopSignals::new()?;
    let cluster = Cluster::connect(nodes, calls).await;
    let cluster = cluster.map_err(|message| Failure::new(Exit::Unavailable, message))?;
    let monitor = Arc::new(Monitor::default());
    let progress = output::progress("{prefix:>9} {elapsed} {msg}");
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    let running = run_load(plan, &cluster, &monitor);
    tokio::pin!(running);
    loop {
        tokio::select! { biased;
            report = &mut running => {
                progress.finish_and_clear();
                return Ok(report);
            }
            _ = signals.recv() => monitor.stop(),
            _ = ticks.tick() => show(&progress, &monitor),
        }
    }
}

/// Shows how a stage of the load goes.
fn show(progress: &ProgressBar, monitor: &Monitor) {
    let stage = *monitor.stage.lock();
    if progress.prefix() != stage {
        progress.reset_elapsed();
        progress.set_prefix(stage);
    }
    let ended = monitor.ended.load(Ordering::Relaxed);
    let failed = monitor.failed.load(Ordering::Relaxed);
    let rate = ended as f64 / progress.elapsed().as_secs_f64().max(f64::EPSILON);
    progress.set_message(format!("{ended} operations, {rate:.0}/s, {failed} errors"));
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        args: BenchArgs,
    }

    fn plan(line: &str) -> Plan {
        let words = std::iter::once("bench").chain(line.split_whitespace());
        Line::try_parse_from(words).expect("parses").args.plan()
    }

    #[test]
    fn flags_make_the_plan() {
        let put = plan("--op put");
        assert_eq!((put.read_ratio, put.preload, put.callers), (0.0, false, 64));
        assert_eq!((put.rate, put.stop), (None, Stop::After(Duration::from_secs(10))));
        let get = plan("--op get --operations 5 --distribution zipfian --theta 0.5");
        assert_eq!((get.read_ratio, get.preload), (1.0, true));
        assert_eq!(get.stop, Stop::Operations(5));
        assert_eq!(get.skew, Some(0.5));
        let open = plan("--rate 1000 --read-ratio 0.9 --preload=false");
        assert_eq!((open.rate, open.callers), (Some(1000.0), 512));
        assert_eq!((open.read_ratio, open.preload), (0.9, false));
    }

    #[test]
    fn impossible_figures_are_refused() {
        for line in ["--read-ratio 2", "--theta 1", "--rate 0", "--keys 0", "--duration 0s", "-c 0"]
        {
            let words = std::iter::once("bench").chain(line.split(' '));
            assert!(Line::try_parse_from(words).is_err(), "{line} was accepted");
        }
    }
}
