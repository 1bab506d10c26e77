//! The part `breadth`: times each kind of operation at two sizes, beside its peer.
//!
//! [`table`] lists the operations. Each of its suites runs on new clusters ([`testbed`]), first at a
//! tenth of each size and then at the full size. The work of an operation is a function that takes
//! one sample on a [`site`]: it prepares, times its requests, and then verifies their results.
//! [`report`] sorts the ratios and evaluates the checks.

mod cli;
mod endpoint;
mod grpc;
mod http;
mod key_set;
mod membership;
mod python;
mod redis;
pub(super) mod report;
mod site;
mod store;
mod table;
mod testbed;
mod updates;
mod watch;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use coterie_proto::CODE_TRAILER;
use tonic::{Code, Status};

use crate::compare::breadth::report::{Breadth, Growth, Outcome, Role, Row};
use crate::compare::breadth::site::{Site, Unavailable};
use crate::compare::breadth::table::{Operation, Peer, Work};
use crate::compare::breadth::testbed::{Data, Testbed};
use crate::compare::plan::{Engine, KeyspaceKind, Product};
use crate::compare::results::Spread;

/// The sides of an operation take turns this many times.
const ROUNDS: u32 = 3;
/// A side skips its remaining turns once it has used this multiple of `--breadth-duration`.
const MAX_OVERRUN: u32 = 5;
/// A sample fails after this time, plus [`TIMEOUT_PER_UNIT`] for each unit of its size.
const SAMPLE_TIMEOUT: Duration = Duration::from_secs(90);
const TIMEOUT_PER_UNIT: Duration = Duration::from_micros(200);

/// The options of the part `breadth`.
#[derive(Debug, clap::Args)]
#[group(id = "breadth")]
#[command(next_help_heading = "Breadth")]
pub(super) struct Args {
    /// Time only the operations whose interface and name contain one of these comma-separated
    /// texts, such as "redis,grpc count".
    #[arg(long, value_name = "TEXT", value_delimiter = ',', requires = "output")]
    operations: Vec<String>,
    /// Run the selected operations at this size and at a tenth of it, instead of their own sizes.
    #[arg(long, requires = "operations", value_parser = clap::value_parser!(u32).range(10..))]
    size: Option<u32>,
    /// Use this storage engine.
    #[arg(long, default_value = "sled")]
    engine: Engine,
    /// Repeat each operation for this long on each system and at each size.
    #[arg(long, default_value = "200ms", default_value_if("quick", "true", "1ms"))]
    breadth_duration: humantime::Duration,
    /// Use this Python interpreter, in which Coterie's client is installed.
    #[arg(long, value_name = "PATH", default_value = "python3")]
    python: PathBuf,
    /// Use this Python interpreter for --baseline. Without it, the baseline skips Python.
    #[arg(long, value_name = "PATH", requires = "baseline")]
    baseline_python: Option<PathBuf>,
}

/// One system that runs an operation.
struct Side {
    role: Role,
    product: Product,
    /// `None` for etcd and Valkey, whose result belongs to the rows of all modes.
    mode: Option<KeyspaceKind>,
    data: Data,
    work: Work,
}

/// Times the selected operations. A failed operation is recorded, and does not stop the others.
pub(super) async fn measure(
    args: &Args,
    binaries: &BTreeMap<Product, PathBuf>,
    log: impl Fn(&str),
) -> Result<Breadth> {
    let mut all_rows = Vec::new();
    for mut suite in table::suites() {
        suite.retain(|operation| is_selected(args, operation));
        let mut rows: Vec<Vec<Row>> =
            suite.iter().map(|operation| operation.rows(args.size)).collect();
        for stage in 0..2 {
            let mut testbed = Testbed::new(args, binaries);
            for (operation, rows) in suite.iter().zip(&mut rows) {
                if operation.growth == Growth::Fixed && stage == 0 {
                    continue;
                }
                let size = rows[0].sizes[stage];
                let sides = sides(operation, binaries.contains_key(&Product::Baseline));
                let outcomes = take_turns(args, &mut testbed, operation, &sides, size).await;
                for (side, outcome) in sides.iter().zip(outcomes) {
                    let is_match = |row: &&mut Row| side.mode.is_none_or(|it| it == row.keyspace);
                    for row in rows.iter_mut().filter(is_match) {
                        row.outcomes.entry(side.role).or_default()[stage] = Some(outcome.clone());
                    }
                }
                rows.iter().for_each(|row| log(&row.describe_stage(stage)));
            }
        }
        all_rows.extend(rows.into_iter().flatten());
    }
    ensure!(!all_rows.is_empty(), "no operation matches {:?}", args.operations);
    Ok(Breadth { engine: args.engine, rows: all_rows })
}

fn is_selected(args: &Args, operation: &Operation) -> bool {
    let name = format!("{} {}", operation.interface.name(), operation.name).to_lowercase();
    let is_match = |text: &String| name.contains(&text.to_lowercase());
    args.operations.is_empty() || args.operations.iter().any(is_match)
}

fn sides(operation: &Operation, has_baseline: bool) -> Vec<Side> {
    let Operation { data, work, .. } = *operation;
    let side = |role, product, mode| Side { role, product, mode, data, work };
    let mut sides = Vec::new();
    for mode in operation.modes.iter().copied().map(Some) {
        sides.push(side(Role::Subject, Product::Coterie, mode));
        sides.extend(has_baseline.then(|| side(Role::Baseline, Product::Baseline, mode)));
        if let Peer::Own { data, work, .. } = operation.peer {
            sides.push(Side { data, work, ..side(Role::Peer, Product::Coterie, mode) });
        }
    }
    if let Peer::Product(product) = operation.peer {
        sides.push(side(Role::Peer, product, None));
    }
    sides
}

/// The samples of one side.
struct Sampler {
    site: Site,
    work: Work,
    seconds: Vec<f64>,
    /// The time used so far, including preparation and verification.
    spent: Duration,
}

impl Sampler {
    /// Takes samples for `duration`, and at least one. Returns how long that took.
    async fn take_turn(&mut self, duration: Duration) -> Result<Duration> {
        let timeout = SAMPLE_TIMEOUT + TIMEOUT_PER_UNIT * self.site.size;
        let started = Instant::now();
        loop {
            let sample = tokio::time::timeout(timeout, (self.work)(&mut self.site)).await;
            let sample = sample.with_context(|| format!("timed out after {timeout:.0?}"))??;
            self.seconds.push(sample.as_secs_f64());
            if started.elapsed() >= duration {
                self.spent += started.elapsed();
                return Ok(started.elapsed());
            }
        }
    }

    /// Returns whether further turns would take too long. A slow preparation, such as the start of
    /// Python, is no reason to rely on one short sample.
    fn has_enough(&self, duration: Duration) -> bool {
        let measured = Duration::from_secs_f64(self.seconds.iter().sum());
        self.spent > duration * MAX_OVERRUN && measured > duration / MAX_OVERRUN
    }

    fn finish(self) -> Result<Outcome> {
        let spread = Spread::of(self.seconds.into_iter()).context("no sample was taken")?;
        Ok(Outcome::Measured { seconds: spread.median, peak_kib: self.site.peak_kib })
    }
}

/// Returns the median time of each side.
async fn take_turns(
    args: &Args,
    testbed: &mut Testbed<'_>,
    operation: &Operation,
    sides: &[Side],
    size: u32,
) -> Vec<Outcome> {
    let duration: Duration = args.breadth_duration.into();
    let mut samplers: Vec<Result<Sampler>> = Vec::new();
    for &Side { product, mode, data, work, .. } in sides {
        let site = testbed.prepare(product, operation.interface, mode, data, size).await;
        samplers.push(site.map(|site| Sampler {
            site,
            work,
            seconds: vec![],
            spent: Duration::ZERO,
        }));
    }
    for _ in 0..ROUNDS {
        for (side, slot) in sides.iter().zip(&mut samplers) {
            let Ok(sampler) = slot else { continue };
            if sampler.has_enough(duration) {
                continue;
            }
            let turn = match sampler.take_turn(duration / ROUNDS).await {
                Ok(elapsed) if elapsed <= duration => Ok(()),
                // A long or failed turn can leave background work, which would slow the next side.
                turn => testbed.settle(side.product).await.and(turn.map(drop)),
            };
            if let Err(error) = turn {
                *slot = Err(error);
            }
        }
    }
    let finish = |slot: Result<Sampler>| slot.and_then(Sampler::finish).unwrap_or_else(classify);
    samplers.into_iter().map(finish).collect()
}

/// Distinguishes an operation that a system does not offer from one that failed.
fn classify(error: anyhow::Error) -> Outcome {
    let status = error.downcast_ref::<Status>();
    let is_missing = status.is_some_and(|status| {
        let code = status.metadata().get(CODE_TRAILER);
        status.code() == Code::Unimplemented || code.is_some_and(|code| code == "not_available")
    });
    let message = status.map_or_else(|| format!("{error:#}"), |it| it.message().to_owned());
    if is_missing || error.is::<Unavailable>() {
        Outcome::Unavailable(message)
    } else {
        Outcome::Failed(message)
    }
}
