//! Drives the [`WriteController`]: exchanges write pressure with the peers, and holds writes back
//! until their replicas have capacity.
//!
//! While no node is under pressure, the pacer sets no timers and sends no messages.
//!
//! While a replica rejects quorum writes, and for five seconds afterward, coordinators may have to
//! fetch a key's version before each write, which lowers their throughput.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::rate_limiter::RateLimiter;
use coterie_core::load::shares::UserId;
use coterie_core::load::write_control::{
    NeededReplicas, PacedWrite, WriteController, WritePressure,
};
use coterie_core::message::Message;
use coterie_core::types::{KeyspaceId, Moment, NodeId};
use coterie_net::transport::Transport;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::context::progress::idle;
use crate::replica::LocalNode;
use crate::replica::committer::Committer;
use crate::topology::TopologyCell;

/// How often waiting writes are released.
const RELEASE_INTERVAL: Duration = Duration::from_millis(5);

/// How often a node reports its pressure to its peers, until it has reported that there is none.
const REPORT_INTERVAL: Duration = Duration::from_millis(25);

/// The pressure above which a node logs a warning. Lower pressure is common after a burst of writes.
const WARNING_PRESSURE_RATIO: f64 = 0.25;

/// The pressure at which a node counts as far behind. Leaders then limit the rate of short commands
/// that write large values, because pacing charges only the size of a request.
const FAR_BEHIND_PRESSURE_RATIO: f64 = 0.5;

/// The minimum interval between two warnings of the same kind.
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// The user for transfers and restores. They have their own queues, so that they get the same rate
/// as one user, and no client waits behind them.
const BACKGROUND_USER: UserId = UserId(u64::MAX);

/// Paces the writes that this node coordinates.
pub(crate) struct WritePacer {
    local_id: NodeId,
    committer: Arc<Committer>,
    transport: Arc<dyn Transport>,
    topology: Arc<TopologyCell>,
    /// Holds the waiting writes. Admission and the concurrency of background work bound their
    /// number.
    controller: Mutex<WriteController<oneshot::Sender<()>>>,
    /// Whether the controller was busy at the last release. Writes read this without a lock.
    is_active: AtomicBool,
    is_draining: AtomicBool,
    drain_started: Notify,
    rejection_warnings: Mutex<RateLimiter>,
}

impl WritePacer {
    pub(crate) fn new(
        local: &LocalNode,
        transport: &Arc<dyn Transport>,
        topology: &Arc<TopologyCell>,
    ) -> WritePacer {
        WritePacer {
            local_id: local.identity.node_id(),
            committer: Arc::clone(&local.committer),
            transport: Arc::clone(transport),
            topology: Arc::clone(topology),
            controller: Mutex::default(),
            is_active: AtomicBool::new(false),
            is_draining: AtomicBool::new(false),
            drain_started: Notify::new(),
            rejection_warnings: Mutex::new(RateLimiter::once_per(WARNING_INTERVAL)),
        }
    }

    /// Returns whether writes must call [`WritePacer::wait_for_replicas`].
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Relaxed)
    }

    /// Returns the nodes whose storage engines are far behind, which may include this one.
    pub(crate) fn nodes_far_behind(&self) -> BTreeSet<NodeId> {
        if !self.is_active() {
            return BTreeSet::new();
        }
        let controller = self.controller.lock();
        controller
            .pressures()
            .filter(|(_, pressure)| pressure.ratio() >= FAR_BEHIND_PRESSURE_RATIO)
            .map(|(node, _)| node)
            .collect()
    }

    /// Stops or resumes the pacing of client writes, when a drain starts or ends.
    ///
    /// A drained node rejects new requests, but finishes each Redis pipeline that has partly taken
    /// effect. Pacing could delay such a pipeline until the node stops. Its client would then
    /// resend the whole pipeline, and some commands would be applied twice.
    pub(crate) fn set_draining(&self, is_draining: bool) {
        self.is_draining.store(is_draining, Ordering::SeqCst);
        if is_draining {
            self.drain_started.notify_waiters();
        }
    }

    /// Handles a peer's report of its pressure.
    pub(crate) fn on_report(&self, from: NodeId, pressure: WritePressure, now: Moment) {
        self.controller.lock().on_report(from, pressure, now);
        self.committer.under_pressure.notify_one();
    }

    /// Waits until `write` may be sent to its replicas.
    ///
    /// # Errors
    /// Returns [`RequestError::Overloaded`] after `max_wait`.
    pub(crate) async fn wait_for_replicas(
        &self,
        write: PacedWrite,
        max_wait: Duration,
    ) -> Result<(), RequestError> {
        // This is created before the check, so that it cannot miss the start of a drain.
        let drain_started = self.drain_started.notified();
        if self.is_draining.load(Ordering::SeqCst) {
            return Ok(());
        }
        let env = &self.committer.env;
        let now = env.now();
        let Some(released) = self.submit(write, now) else { return Ok(()) };
        self.committer.metrics.writes_delayed.inc();
        // A long queue releases each write just before its wait ends, so the timer has often fired
        // too when the task resumes. The write is then still sent, unless it is so late that it
        // could time out afterward, with an unknown outcome.
        let is_released = tokio::select! { biased;
            _ = released => env.now() <= now + max_wait * 3 / 2,
            () = env.sleep_until(now + max_wait) => false,
            () = drain_started => true,
        };
        if is_released { Ok(()) } else { Err(self.reject_write(max_wait)) }
    }

    /// Waits, without a time limit, until a transfer or a restore may write `bytes` of rows.
    pub(crate) async fn pace_background_write(
        &self,
        keyspace: KeyspaceId,
        bytes: u64,
        needs: Vec<NeededReplicas>,
    ) {
        if !self.is_active() {
            return;
        }
        let write = PacedWrite { keyspace, user: BACKGROUND_USER, bytes, needs };
        if let Some(released) = self.submit(write, self.committer.env.now()) {
            // The controller drops a waiter only after its receiver is gone.
            let _released = released.await;
        }
    }

    /// Returns `None` if `write` may be sent now. Otherwise queues it, and returns a receiver that
    /// completes when it is released.
    fn submit(&self, mut write: PacedWrite, now: Moment) -> Option<oneshot::Receiver<()>> {
        self.exclude_failing_replicas(&mut write);
        let (waiter, released) = oneshot::channel();
        let is_released = self.controller.lock().submit(write, waiter, now);
        (!is_released).then_some(released)
    }

    /// Removes the replicas whose disk is stalled or full. They cannot complete a quorum, and their
    /// pressure does not follow the rate of writes.
    fn exclude_failing_replicas(&self, write: &mut PacedWrite) {
        let topology = self.topology.load();
        for needed in &mut write.needs {
            needed.nodes.retain(|node| !topology.is_ignored_by_write_pacing(*node));
        }
    }

    /// Counts and logs a write that has waited too long, and returns its error.
    fn reject_write(&self, waited: Duration) -> RequestError {
        self.committer.metrics.writes_shed.inc();
        let now = self.committer.env.now();
        if self.rejection_warnings.lock().try_acquire(now) {
            tracing::warn!(
                "rejecting writes that have waited for half of their timeout, because the storage \
                 engines of their replicas are behind; lower the number of concurrent writes, or \
                 add nodes"
            );
        }
        let limit = "the wait for the replicas' storage engines, in milliseconds";
        RequestError::Overloaded { limit, max: waited.as_millis() as usize }
    }

    /// Reports this node's pressure and releases waiting writes, until the task is cancelled.
    pub(crate) async fn run(self: Arc<Self>) {
        let env = &self.committer.env;
        let mut reported = WritePressure::NONE;
        let mut next_report = Moment::default();
        let mut warnings = RateLimiter::once_per(WARNING_INTERVAL);
        loop {
            let now = env.now();
            let pressure = self.committer.write_pressure();
            self.committer.metrics.write_pressure_ratio.set(pressure.ratio());
            if pressure.max(reported) > WritePressure::NONE && now >= next_report {
                self.report_to_peers(pressure);
                reported = pressure;
                next_report = now + REPORT_INTERVAL;
            }
            if pressure.ratio() > WARNING_PRESSURE_RATIO && warnings.try_acquire(now) {
                tracing::warn!(
                    pressure = pressure.ratio(),
                    "the storage engine cannot keep up; writes that need this node are slowed down"
                );
            }
            if self.release_writes(pressure, now) || reported > WritePressure::NONE {
                env.sleep_until(now + RELEASE_INTERVAL).await;
            } else {
                idle(self.committer.under_pressure.notified()).await;
            }
        }
    }

    fn report_to_peers(&self, pressure: WritePressure) {
        let topology = self.topology.load();
        for peer in topology.up.iter().filter(|peer| **peer != self.local_id) {
            // A lost report is replaced by the next one, or the previous one expires.
            let report = Message::WritePressure(pressure);
            let _lost = self.transport.send(*peer, TrafficClass::Client, report);
        }
    }

    /// Releases the writes that are due, given this node's `pressure`. Returns whether the controller
    /// is still busy.
    fn release_writes(&self, pressure: WritePressure, now: Moment) -> bool {
        let mut controller = self.controller.lock();
        controller.on_report(self.local_id, pressure, now);
        let released = controller.release(now, oneshot::Sender::is_closed);
        let is_active = !controller.is_idle();
        drop(controller);
        self.is_active.store(is_active, Ordering::Relaxed);
        for waiter in released {
            // The caller may have stopped waiting in the meantime.
            let _gone = waiter.send(());
        }
        is_active
    }
}
