//! A load generator with closed-loop (fixed concurrency) and open-loop (fixed rate) modes.
//!
//! In an open loop, latency is measured from an operation's scheduled start, not from the time a
//! worker became free to send it. A server stall therefore shows up in the latency of every
//! operation that it delayed. This avoids coordinated omission (Tene, "How NOT to Measure Latency",
//! 2015). Operations that cannot be sent in time are counted as dropped.
//!
//! The generator is independent of the system under test, which implements [`BenchTarget`].
//! `benches/compare` also uses it for etcd and Valkey.

pub(crate) mod args;
mod driver;
pub mod grpc;
pub mod report;
mod rust_client;

use std::future::Future;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;

pub use self::driver::run;

/// The parameters of a benchmark run.
#[derive(Clone, Debug)]
pub struct BenchPlan {
    /// Fraction of operations that are reads, from 0 (write-only) to 1 (read-only).
    pub read_ratio: f64,
    /// Number of keys.
    pub keys: u64,
    /// The theta of a Zipfian key distribution, strictly between 0 and 1 (YCSB uses 0.99). `None`
    /// selects a uniform distribution.
    pub skew: Option<f64>,
    /// Operations to start per second, regardless of completions (open loop). With `None`, each
    /// worker starts an operation when its previous one completes (closed loop).
    pub rate: Option<f64>,
    /// Number of workers, which is the maximum number of operations in flight.
    pub concurrency: usize,
    /// When the measurement ends.
    pub stop: StopCondition,
    /// How long to run the workload before measuring.
    pub warmup: Duration,
    /// Whether to write every key before the warm-up, at `rate` if that is set.
    pub preload: bool,
    /// Seed for key selection. Runs with the same seed use the same keys.
    pub seed: u64,
}

/// The condition that ends a benchmark stage.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCondition {
    /// Stops after the stage has run for this long.
    After(Duration),
    /// Stops after this many operations.
    Operations(u64),
}

/// A kind of operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OpKind {
    /// Writes a key.
    Put,
    /// Reads a key.
    Get,
}

/// A single benchmark operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BenchOp {
    /// The kind of operation.
    pub kind: OpKind,
    /// The key number, less than [`BenchPlan::keys`].
    pub key: u64,
}

/// The result of a successful operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct OpSuccess {
    /// Size of the value that was written or read, in bytes.
    pub value_bytes: u64,
    /// Whether the operation was a read that did not find a key that had been written.
    pub missing: bool,
    /// Whether the operation failed on the first node and then succeeded when retried on another
    /// node.
    pub retried: bool,
}

/// The error of a failed operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct OpError {
    /// A low-cardinality category by which errors are counted, such as `Unavailable,
    /// not-attempted`.
    pub kind: String,
    /// The error message.
    pub message: String,
}

/// The system under test.
pub trait BenchTarget: Send + Sync {
    /// The client type of this target.
    type Client: BenchClient;

    /// Creates the client for the worker with the given index.
    fn new_client(&self, index: usize) -> Self::Client;
}

/// A client of a [`BenchTarget`] that executes one operation at a time.
pub trait BenchClient: Send + 'static {
    /// Executes an operation.
    fn execute(
        &mut self,
        operation: BenchOp,
    ) -> impl Future<Output = Result<OpSuccess, OpError>> + Send;

    /// Returns whether the last operation failed because of overload or a rate limit. The preload
    /// stage then backs off and sends the operation again.
    fn hit_back_pressure(&self) -> bool {
        false
    }
}

/// Exposes the progress of a running benchmark and allows stopping it early.
#[derive(Default)]
pub struct BenchMonitor {
    /// The name of the current stage, such as "warm-up".
    stage: Mutex<&'static str>,
    stop: watch::Sender<bool>,
    /// Operations completed in the current stage, including failures.
    completed: AtomicU64,
    failed: AtomicU64,
    /// The error that ended the preload stage early, if any.
    preload_error: Mutex<Option<OpError>>,
}

impl BenchMonitor {
    /// Requests a stop. The report covers the operations completed until then.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }
}
