//! `coterie bench`: converts the flags to a [`BenchPlan`], runs it with a progress bar, and prints
//! the report.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_node::config::ParseError;
use coterie_node::config::units::{parse_duration, parse_size};
use coterie_node::context::env::{Env, SystemEnv};
use coterie_proto::v1;
use indicatif::ProgressBar;

use crate::cli::bench::grpc::{ClusterTarget, RequestOptions};
use crate::cli::bench::report::BenchReport;
use crate::cli::bench::run as run_load;
use crate::cli::bench::rust_client::RustClientTarget;
use crate::cli::bench::{BenchMonitor, BenchPlan, BenchTarget, StopCondition};
use crate::cli::connection::ClusterEndpoints;
use crate::cli::duration_arg::positive_duration;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::output::{self, print_result};
use crate::cli::replication_args::ReplicationArgs;
use crate::cli::runtime::build_multi_thread_runtime;
use crate::cli::signal::StopSignals;

const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);
/// Default number of workers in a closed-loop benchmark, in which each worker starts an operation
/// as soon as its previous one completes.
const DEFAULT_CLOSED_LOOP_CONCURRENCY: usize = 64;
/// Default limit on in-flight operations in an open-loop benchmark, which starts operations at a
/// fixed rate (`--rate`).
const DEFAULT_OPEN_LOOP_CONCURRENCY: usize = 512;

#[derive(Debug, clap::Args)]
#[command(mut_arg("n", |arg| arg.conflicts_with("keyspace")))]
pub(crate) struct BenchArgs {
    /// The kind of operation to send.
    #[arg(long, value_enum, default_value_t = OperationArg::Mixed)]
    op: OperationArg,
    /// Fraction of operations that are reads, with --op mixed.
    #[arg(long, value_name = "0..1", default_value_t = 0.5, value_parser = parse_ratio)]
    read_ratio: f64,
    /// Number of distinct keys.
    #[arg(long, value_name = "COUNT", default_value_t = 100_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    keys: u64,
    /// The key distribution.
    #[arg(long, value_enum, default_value_t = KeyDistribution::Uniform)]
    distribution: KeyDistribution,
    /// Skew of the Zipfian distribution.
    #[arg(long, value_name = "0..1", default_value_t = 0.99, value_parser = parse_skew)]
    theta: f64,
    /// Size of each value, such as 100 or 4KiB.
    #[arg(long, value_name = "SIZE", default_value = "100", value_parser = parse_size)]
    value_size: u64,
    /// Maximum number of operations in flight [default: 64, or 512 with --rate].
    #[arg(short, long, value_name = "COUNT")]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=65536))]
    concurrency: Option<u32>,
    /// Start this many operations per second (open loop). Latency is measured from each operation's
    /// scheduled start.
    #[arg(long, value_name = "PER_SECOND", value_parser = parse_rate)]
    rate: Option<f64>,
    /// Measure for this long.
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = positive_duration)]
    duration: Duration,
    /// Measure this many operations instead of a fixed duration.
    #[arg(long, value_name = "COUNT", conflicts_with = "duration")]
    operations: Option<u64>,
    /// Run the workload for this long before measuring.
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = parse_duration)]
    warmup: Duration,
    /// Write every key before the benchmark [default: true, except with --op put or --rate]. With
    /// --rate, the keys are written at that rate.
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    preload: Option<bool>,
    #[command(flatten)]
    replication: ReplicationArgs,
    #[command(flatten)]
    request_options: RequestOptions,
    /// Send one gRPC call per operation to any node, or use the Rust client, which routes requests
    /// to leaders and combines them.
    #[arg(long, value_enum, default_value_t = ClientArg::Grpc)]
    client: ClientArg,
    /// Number of load generator threads [default: one per core].
    #[arg(long, value_name = "COUNT", value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: Option<u16>,
    /// Seed for key selection. The same seed produces the same keys.
    #[arg(long, value_name = "NUMBER", default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum OperationArg {
    Put,
    Get,
    Mixed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum ClientArg {
    Grpc,
    Rust,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum KeyDistribution {
    Uniform,
    Zipfian,
}

fn parse_ratio(text: &str) -> Result<f64, ParseError> {
    parse_validated_number(text, |ratio| (0.0..=1.0).contains(&ratio), "a number from 0 to 1")
}

fn parse_skew(text: &str) -> Result<f64, ParseError> {
    parse_validated_number(
        text,
        |theta| theta > 0.0 && theta < 1.0,
        "a number strictly between 0 and 1",
    )
}

fn parse_rate(text: &str) -> Result<f64, ParseError> {
    let expected = "operations per second, greater than 0 and at most 10000000";
    parse_validated_number(text, |rate| rate > 0.0 && rate <= 1e7, expected)
}

/// Parses a number that satisfies `is_valid`. `expected` describes a valid number for the error.
fn parse_validated_number(
    text: &str,
    is_valid: fn(f64) -> bool,
    expected: &'static str,
) -> Result<f64, ParseError> {
    text.parse().ok().filter(|number| is_valid(*number)).ok_or(ParseError::Expected(expected))
}

impl BenchArgs {
    fn to_plan(&self) -> BenchPlan {
        let concurrency = if self.rate.is_some() {
            DEFAULT_OPEN_LOOP_CONCURRENCY
        } else {
            DEFAULT_CLOSED_LOOP_CONCURRENCY
        };
        BenchPlan {
            read_ratio: match self.op {
                OperationArg::Put => 0.0,
                OperationArg::Get => 1.0,
                OperationArg::Mixed => self.read_ratio,
            },
            keys: self.keys,
            skew: (self.distribution == KeyDistribution::Zipfian).then_some(self.theta),
            rate: self.rate,
            concurrency: self.concurrency.map_or(concurrency, |count| count as usize),
            stop: self
                .operations
                .map_or(StopCondition::After(self.duration), StopCondition::Operations),
            warmup: self.warmup,
            preload: self.preload.unwrap_or(self.op != OperationArg::Put && self.rate.is_none()),
            seed: self.seed,
        }
    }
}

pub(crate) fn run(args: BenchArgs, nodes: &[String], timeout: Option<Duration>) -> Result<()> {
    let runtime = build_multi_thread_runtime(args.threads.map(usize::from), None)?;
    let value_bytes = usize::try_from(args.value_size).unwrap_or(usize::MAX);
    let plan = args.to_plan();
    let request_options = RequestOptions {
        value_bytes,
        timeout,
        read_quorum: args.replication.r.unwrap_or(0),
        write_quorum: args.replication.w.unwrap_or(0),
        ..args.request_options
    };
    let report = runtime.block_on(async {
        match request_options.keyspace.is_empty() {
            true => {
                let n = args.replication.n;
                run_in_temporary_keyspace(&plan, nodes, n, args.client, request_options).await
            }
            false => run_in_keyspace(&plan, nodes, args.client, request_options).await,
        }
    })?;
    print_result(serde_json::json!(report), report.to_text())?;
    if report.operations == 0 && report.failed_count() > 0 {
        return Err(Failure::from_message(
            "the benchmark failed: no operation succeeded; see the errors in the report",
        ));
    }
    Ok(())
}

/// Runs the benchmark in a temporary keyspace, and drops the keyspace afterward.
async fn run_in_temporary_keyspace(
    plan: &BenchPlan,
    nodes: &[String],
    replication_factor: Option<u32>,
    client: ClientArg,
    request_options: RequestOptions,
) -> Result<BenchReport> {
    let cluster = ClusterEndpoints::new(nodes, None)?;
    let name = format!("bench-{:016x}", SystemEnv::new().random());
    let request = v1::CreateKeyspaceRequest {
        name: name.clone(),
        mode: v1::Mode::Quorum.into(),
        replication_factor: replication_factor.unwrap_or(0),
        read_quorum: request_options.read_quorum,
        write_quorum: request_options.write_quorum,
        ..v1::CreateKeyspaceRequest::default()
    };
    cluster.call(request).await.map_err(|Failure { exit, message, .. }| {
        let hint = "use --keyspace to select an existing keyspace";
        Failure::new(exit, format!("cannot create a temporary keyspace: {message}; {hint}"))
    })?;
    let request_options = RequestOptions { keyspace: name.clone(), ..request_options };
    let report = run_in_keyspace(plan, nodes, client, request_options).await;
    let purge = v1::DropKeyspaceRequest { name: name.clone(), purge: true };
    if let Err(error) = cluster.call(purge).await {
        let prefix = format!("note: cannot drop temporary keyspace {name}");
        output::print_diagnostic(format_args!("{prefix}: {error}"));
    }
    report
}

/// Connects with the selected client, and runs the benchmark.
async fn run_in_keyspace(
    plan: &BenchPlan,
    nodes: &[String],
    client: ClientArg,
    request_options: RequestOptions,
) -> Result<BenchReport> {
    let signals = StopSignals::new()?;
    if client == ClientArg::Rust {
        let cluster = ClusterEndpoints::new(nodes, request_options.timeout)?;
        // Report unreachable nodes at once. Each operation would retry until its timeout.
        cluster.call(v1::ListKeyspacesRequest::default()).await?;
        let target = RustClientTarget::new(&cluster.failover_client().await?, request_options);
        return run_with_progress(plan, &target, signals).await;
    }
    let cluster = ClusterTarget::connect(nodes, request_options).await;
    let cluster =
        cluster.map_err(|error| Failure::new(CliExitCode::Unavailable, error.to_string()))?;
    run_with_progress(plan, &cluster, signals).await
}

/// Runs the benchmark and updates the progress bar. A stop signal, such as Ctrl-C, ends the
/// benchmark early. The report then covers only the operations completed so far.
async fn run_with_progress(
    plan: &BenchPlan,
    target: &impl BenchTarget,
    mut signals: StopSignals,
) -> Result<BenchReport> {
    let monitor = Arc::new(BenchMonitor::default());
    let progress = output::new_progress_bar("{prefix:>9} {elapsed} {msg}");
    let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
    let running = run_load(plan, target, &monitor);
    tokio::pin!(running);
    loop {
        tokio::select! { biased;
            report = &mut running => {
                progress.finish_and_clear();
                if let Some(error) = monitor.preload_error.lock().take() {
                    output::print_diagnostic(format_args!(
                        "note: the preload stopped early, so reads may miss: {}",
                        error.message
                    ));
                }
                return Ok(report);
            }
            _ = signals.recv() => monitor.stop(),
            _ = ticks.tick() => update_progress(&progress, &monitor),
        }
    }
}

/// Updates the progress bar with the current stage and its counters.
fn update_progress(progress: &ProgressBar, monitor: &BenchMonitor) {
    let stage = *monitor.stage.lock();
    if progress.prefix() != stage {
        progress.reset_elapsed();
        progress.set_prefix(stage);
    }
    let completed = monitor.completed.load(Ordering::Relaxed);
    let failed = monitor.failed.load(Ordering::Relaxed);
    let rate = completed as f64 / progress.elapsed().as_secs_f64().max(f64::EPSILON);
    progress.set_message(format!("{completed} operations, {rate:.0}/s, {failed} errors"));
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct BenchArgsParser {
        #[command(flatten)]
        args: BenchArgs,
    }

    fn plan_from_command_line(line: &str) -> BenchPlan {
        let words = std::iter::once("bench").chain(line.split_whitespace());
        BenchArgsParser::try_parse_from(words).expect("parses").args.to_plan()
    }

    #[test]
    fn flags_are_converted_to_plan() {
        let put = plan_from_command_line("--op put");
        assert_eq!((put.read_ratio, put.preload, put.concurrency), (0.0, false, 64));
        assert_eq!((put.rate, put.stop), (None, StopCondition::After(Duration::from_secs(10))));
        let get =
            plan_from_command_line("--op get --operations 5 --distribution zipfian --theta 0.5");
        assert_eq!((get.read_ratio, get.preload), (1.0, true));
        assert_eq!(get.stop, StopCondition::Operations(5));
        assert_eq!(get.skew, Some(0.5));
        let open = plan_from_command_line("--rate 1000 --read-ratio 0.9");
        assert_eq!((open.rate, open.concurrency), (Some(1000.0), 512));
        assert_eq!((open.read_ratio, open.preload), (0.9, false));
        assert!(!plan_from_command_line("--preload=false").preload);
        assert!(plan_from_command_line("--rate 1000 --preload").preload);
    }

    #[test]
    fn out_of_range_values_are_rejected() {
        for line in ["--read-ratio 2", "--theta 1", "--rate 0", "--keys 0", "--duration 0s", "-c 0"]
        {
            let words = std::iter::once("bench").chain(line.split(' '));
            assert!(BenchArgsParser::try_parse_from(words).is_err(), "{line} was accepted");
        }
    }
}
