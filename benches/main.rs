//! Benchmarks that run real `coterie` processes.
//!
//! Run them through `cargo xtask`, which builds the server with the `release` profile and passes
//! its path as `--binary`. See `docs/performance.md`.
#![allow(clippy::disallowed_methods, reason = "real processes use the real clock")]
#![allow(clippy::print_stdout, clippy::print_stderr, reason = "a benchmark prints its results")]

mod compare;
mod counters;
mod process;
mod redis;
mod regions;
mod size;
mod transactions;

use anyhow::{Result, bail};
use clap::Parser;
use tokio::signal::unix::{SignalKind, signal};

/// Benchmark real Coterie processes.
#[derive(Parser)]
enum Benchmark {
    /// Compare Coterie with etcd and Valkey, and write the tables and charts.
    Compare(Box<compare::Args>),
    /// Count the work that the nodes do per operation.
    Counters(counters::Args),
    /// Measure latency while a server is killed, frozen or slow on disk, compared with etcd.
    Faults(compare::faults::Args),
    /// Run one process of the minimal replicated write that `compare` measures.
    #[command(hide = true)]
    MinimalReplica(compare::minimal::Args),
    /// Measure a Redis database: a rate limiter and large collections.
    Redis(redis::Args),
    /// Measure the latency of local quorums and strong writes with distant regions.
    Regions(regions::Args),
    /// Restart, repair, grow, back up and restore a cluster with gigabytes per node.
    Size(size::Args),
    /// Measure contended updates of one key, and the latency of a transaction on two shards.
    Transactions(transactions::Args),
    /// Compare two Coterie binaries in a few minutes.
    Versus(compare::versus::Args),
}

#[tokio::main]
async fn main() -> Result<()> {
    let benchmark = Benchmark::parse();
    let run = async {
        match benchmark {
            Benchmark::Compare(args) => compare::run(*args).await,
            Benchmark::Counters(args) => counters::run(args).await,
            Benchmark::Faults(args) => compare::faults::run(args).await,
            Benchmark::MinimalReplica(args) => compare::minimal::run(&args),
            Benchmark::Redis(args) => redis::run(args).await,
            Benchmark::Regions(args) => regions::run(args).await,
            Benchmark::Size(args) => size::run(args).await,
            Benchmark::Transactions(args) => transactions::run(args).await,
            Benchmark::Versus(args) => compare::versus::run(args).await,
        }
    };
    // Dropping the benchmark kills its servers and deletes their data. The default action of these
    // signals would skip that.
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    tokio::select! {
        result = run => result,
        _ = interrupt.recv() => bail!("interrupted by SIGINT"),
        _ = terminate.recv() => bail!("interrupted by SIGTERM"),
    }
}
