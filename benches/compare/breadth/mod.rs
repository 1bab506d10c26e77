//! The part `breadth`: times each kind of operation at two sizes, beside its peer.
//!
//! [`table`] lists the operations. Each of its suites runs on new clusters ([`testbed`]). Those of
//! stage 0 get a tenth of each size, and those of stage 1 the full size. The two stages take turns,
//! so that a slow period of the machine affects both. The work of an operation is a function that takes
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
use std::ops::Range;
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
/// The sides of a [doubtful](Row::is_doubtful) row take this many more turns, whatever they show.
const EXTRA_ROUNDS: u32 = 4;
/// The time for the extra turns of one operation, as a multiple of `--breadth-duration`.
const EXTRA_TIME_PER_OPERATION: u32 = 75;
/// The same for a suite, which also gets what the previous ones have left.
const EXTRA_TIME_PER_SUITE: u32 = 100;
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
#[derive(Clone, Copy)]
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
    let duration: Duration = args.breadth_duration.into();
    let has_baseline = binaries.contains_key(&Product::Baseline);
    let mut all_rows = Vec::new();
    let mut extra_time = Duration::ZERO;
    for suite in table::suites() {
        let mut testbed = Testbed::new(args, binaries);
        extra_time += duration * EXTRA_TIME_PER_SUITE;
        for operation in suite.iter().filter(|operation| is_selected(args, operation)) {
            let mut rows = operation.rows(args.size);
            let mut slots = prepare(&mut testbed, operation, has_baseline, rows[0].sizes).await;
            for _ in 0..ROUNDS {
                let mut due: Vec<&mut Slot> =
                    slots.iter_mut().filter(|slot| !slot.has_enough(duration)).collect();
                take_turns(&mut testbed, &mut due, duration).await;
                // No side should always run in the wake of the same other one.
                slots.reverse();
            }
            record(&slots, &mut rows);

            let started = Instant::now();
            let limit = extra_time.min(duration * EXTRA_TIME_PER_OPERATION);
            resample(&mut testbed, &mut slots, &rows, duration, limit).await;
            extra_time = extra_time.saturating_sub(started.elapsed());
            record(&slots, &mut rows);

            for stage in stages(operation) {
                rows.iter().for_each(|row| log(&row.describe_stage(stage)));
            }
            all_rows.extend(rows);
        }
    }
    ensure!(!all_rows.is_empty(), "no operation matches {:?}", args.operations);
    Ok(Breadth { engine: args.engine, rows: all_rows })
}

fn is_selected(args: &Args, operation: &Operation) -> bool {
    let name = format!("{} {}", operation.interface.name(), operation.name).to_lowercase();
    let is_match = |text: &String| name.contains(&text.to_lowercase());
    args.operations.is_empty() || args.operations.iter().any(is_match)
}

fn stages(operation: &Operation) -> Range<usize> {
    if operation.growth == Growth::Fixed { 1..2 } else { 0..2 }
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

/// The samples of one side at one size.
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

    fn outcome(&self) -> Outcome {
        match Spread::of(self.seconds.iter().copied()) {
            Some(spread) => {
                Outcome::Measured { seconds: spread.median, peak_kib: self.site.peak_kib }
            }
            None => Outcome::Failed("no sample was taken".to_owned()),
        }
    }
}

/// One side at one size.
struct Slot {
    side: Side,
    stage: usize,
    sampler: Result<Sampler>,
    /// How long the last turn took, including the wait before it.
    last_turn: Duration,
}

impl Slot {
    fn belongs_to(&self, row: &Row) -> bool {
        self.side.mode.is_none_or(|mode| mode == row.keyspace)
    }

    fn has_enough(&self, duration: Duration) -> bool {
        self.sampler.as_ref().is_ok_and(|sampler| sampler.has_enough(duration))
    }
}

/// Loads the data of an operation. The two sizes of a side are neighbors in the result.
async fn prepare(
    testbed: &mut Testbed<'_>,
    operation: &Operation,
    has_baseline: bool,
    sizes: [u32; 2],
) -> Vec<Slot> {
    let mut slots = Vec::new();
    for side in sides(operation, has_baseline) {
        let Side { product, mode, data, work, .. } = side;
        for stage in stages(operation) {
            let size = sizes[stage];
            let site = testbed.prepare(product, stage, operation.interface, mode, data, size).await;
            let sampler =
                site.map(|site| Sampler { site, work, seconds: vec![], spent: Duration::ZERO });
            slots.push(Slot { side, stage, sampler, last_turn: Duration::ZERO });
        }
    }
    slots
}

/// Gives one turn to each slot that has not failed.
async fn take_turns(testbed: &mut Testbed<'_>, slots: &mut [&mut Slot], duration: Duration) {
    for slot in slots {
        let Ok(sampler) = &mut slot.sampler else { continue };
        let started = Instant::now();
        let turn = match testbed.settle().await {
            Ok(()) => sampler.take_turn(duration / ROUNDS).await,
            Err(error) => Err(error),
        };
        slot.last_turn = started.elapsed();
        // A long or failed turn can leave background work, which would slow the next one.
        testbed.is_busy = !matches!(turn, Ok(elapsed) if elapsed <= duration / 2);
        if let Err(error) = testbed.check_running(slot.side.product, slot.stage).and(turn) {
            slot.sampler = Err(error);
        }
    }
}

/// Gives extra turns to all sides of the doubtful rows, in as many whole rounds as fit in `limit`.
async fn resample(
    testbed: &mut Testbed<'_>,
    slots: &mut [Slot],
    rows: &[Row],
    duration: Duration,
    limit: Duration,
) {
    let started = Instant::now();
    let mut due: Vec<&mut Slot> = slots.iter_mut().collect();
    due.retain(|slot| rows.iter().any(|row| slot.belongs_to(row) && row.is_doubtful()));
    for _ in 0..EXTRA_ROUNDS {
        let round: Duration = due.iter().map(|slot| slot.last_turn).sum();
        if started.elapsed() + round > limit {
            break;
        }
        take_turns(testbed, &mut due, duration).await;
        due.reverse();
    }
}

/// Writes the median of each slot's samples, or its error, to its rows.
fn record(slots: &[Slot], rows: &mut [Row]) {
    for slot in slots {
        let outcome = slot.sampler.as_ref().map_or_else(classify, Sampler::outcome);
        for row in rows.iter_mut().filter(|row| slot.belongs_to(row)) {
            row.outcomes.entry(slot.side.role).or_default()[slot.stage] = Some(outcome.clone());
        }
    }
}

/// Distinguishes an operation that a system does not offer from one that failed.
fn classify(error: &anyhow::Error) -> Outcome {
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
