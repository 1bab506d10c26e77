//! Slows writers to the rate that the storage engines sustain.
//!
//! Each node turns its backlog of unflushed rows into a [`WritePressure`], and reports it to its
//! peers. A coordinator's [`WriteController`] holds writes back before they are sent, according to
//! the pressure of the replicas that they need. A write that waits too long can therefore be
//! rejected without any effect.
//!
//! At pressure `p`, each byte costs a delay that is proportional to `p / (1 - p)`. The write
//! throttle of OpenZFS uses the same curve. It covers all rates from unlimited to zero, so the
//! backlog settles where the writers match the engine. The controller needs no estimate of the
//! engine's speed, of the number of coordinators, or of the rows that a request produces. If the
//! engine stalls, the rate declines gradually as the backlog grows.
//!
//! See `docs/internals/overload.md`.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::codec::codec_newtypes;
use crate::load::admission::{TrafficClass, Utilization};
use crate::load::shares::UserId;
use crate::types::{KeyspaceId, Moment, NodeId, ReplicaList};

/// The rate of one queue at half of the full pressure, in bytes per second.
const RATE_AT_HALF_PRESSURE: u64 = 512 << 10;

/// How far a queue may catch up after it falls behind its schedule, so that late timers do not
/// lower its rate.
const MAX_BURST: Duration = Duration::from_millis(20);

/// How long a node's pressure is remembered without a new report.
const REPORT_TTL: Duration = Duration::from_secs(2);

/// Returns the size that the memtables reach if writes arrive as fast as they are flushed.
///
/// `backlog_bytes` is the size of the rows that the engine still has to write. A memtable is freed
/// only at the end of its flush, so a constant backlog takes up to twice its size in memory. Unlike
/// the current size, `memtables.used`, the projection stays level during a flush and at its end.
///
/// Paced writes keep the memtable that is being flushed, `frozen_bytes`, below half of the limit. A
/// larger one, such as that from a WAL replay, would stop writes for much of its flush. The
/// projection then leaves a quarter of the free capacity to writers, so that they continue slowly.
pub fn projected_memtable_bytes(
    memtables: Utilization,
    frozen_bytes: usize,
    backlog_bytes: usize,
) -> usize {
    let mut projected = backlog_bytes.saturating_mul(2);
    if frozen_bytes > memtables.max / 2 {
        let full = memtables.max / 16 * 15;
        projected = projected.min(full - full.saturating_sub(memtables.used) / 4);
    }
    projected.max(memtables.used)
}

/// How far a node's storage engine is behind, in thousandths.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct WritePressure(u64);

codec_newtypes! { WritePressure }

impl WritePressure {
    /// The engine keeps up, and writes are not delayed.
    pub const NONE: WritePressure = WritePressure(0);

    /// The pressure at which writes stop.
    const FULL: WritePressure = WritePressure(1_000);

    /// Returns the pressure for a [projected size](projected_memtable_bytes) of the memtables, and
    /// the limit at which the node rejects writes.
    ///
    /// The pressure starts at half of the limit, which is a backlog of one memtable. It is full at
    /// 15/16 of the limit, which leaves space for the writes in flight.
    pub fn new(projected: Utilization) -> WritePressure {
        let start = projected.max / 2;
        let range = (projected.max / 16 * 7).max(1) as u64;
        let excess = (projected.used.saturating_sub(start) as u64).min(range);
        WritePressure(excess.saturating_mul(WritePressure::FULL.0) / range)
    }

    /// Returns whether work of this class may start.
    ///
    /// Hints and repairs are not paced, so they stop at half of the full pressure. They would
    /// otherwise raise it until client writes stop. Transfers are paced like clients, and must
    /// continue, because adding nodes is the remedy for sustained overload.
    pub fn admits(self, class: TrafficClass) -> bool {
        matches!(class, TrafficClass::Client | TrafficClass::Transfer)
            || self.0 < WritePressure::FULL.0 / 2
    }

    /// Returns the pressure as a number from 0 to 1.
    pub fn ratio(self) -> f64 {
        self.0 as f64 / WritePressure::FULL.0 as f64
    }

    /// Returns how long a write of `bytes` delays the next one. The pressure must not be full.
    fn delay(self, bytes: u64) -> Duration {
        let headroom = WritePressure::FULL.0 - self.0;
        let micros = bytes.saturating_mul(self.0 * 1_000_000) / (headroom * RATE_AT_HALF_PRESSURE);
        Duration::from_micros(micros)
    }
}

/// A set of replicas, some number of which must accept a write.
#[derive(Clone, Debug)]
pub struct NeededReplicas {
    /// The replicas that are available.
    pub nodes: ReplicaList<NodeId>,
    /// How many of them the write needs. If there are fewer, it needs all of them.
    pub count: usize,
}

/// The properties of a write that determine its delay.
#[derive(Clone, Debug)]
pub struct PacedWrite {
    /// The keyspace that is written.
    pub keyspace: KeyspaceId,
    /// The user who writes.
    pub user: UserId,
    /// An estimate of the size of the resulting rows.
    pub bytes: u64,
    /// The write needs all of these sets of replicas.
    pub needs: Vec<NeededReplicas>,
}

/// The nodes that are under pressure, each with the time of its last report.
#[derive(Debug, Default)]
struct PressureReports(BTreeMap<NodeId, (WritePressure, Moment)>);

impl PressureReports {
    fn pressure_of(&self, node: NodeId) -> WritePressure {
        self.0.get(&node).map_or(WritePressure::NONE, |(pressure, _)| *pressure)
    }

    /// Returns the replica with the highest pressure among those that `write` needs.
    fn bottleneck(&self, write: &PacedWrite) -> Option<(WritePressure, NodeId)> {
        let slowest_needed = |needed: &NeededReplicas| {
            let mut replicas: ReplicaList<(WritePressure, NodeId)> =
                needed.nodes.iter().map(|node| (self.pressure_of(*node), *node)).collect();
            replicas.sort_unstable();
            replicas.truncate(needed.count);
            replicas.pop()
        };
        write.needs.iter().filter_map(slowest_needed).max()
    }
}

/// The last write of a queue that was released under pressure.
#[derive(Clone, Copy, Debug)]
struct ReleasedWrite {
    at: Moment,
    bytes: u64,
    bottleneck: NodeId,
    pressure: WritePressure,
}

/// Spaces out the writes of one queue.
///
/// The delay for a write's size is imposed on the next write, so that a large write is never
/// starved. The remaining delay shrinks if the pressure falls, so that writers never wait for an
/// idle engine.
#[derive(Debug, Default)]
struct Schedule {
    last: Option<ReleasedWrite>,
}

/// The decision about the first write in a queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Decision {
    Release,
    /// The write must wait, and so must all later writes.
    Wait,
    /// The write needs a replica that accepts no writes. Later writes may overtake it.
    Skip,
}

impl Schedule {
    fn ready_at(&self, reports: &PressureReports) -> Moment {
        let Some(last) = self.last else { return Moment(0) };
        last.at + last.pressure.min(reports.pressure_of(last.bottleneck)).delay(last.bytes)
    }

    /// Decides whether `write` may be sent now. If so, charges it to the schedule.
    fn decide(&mut self, write: &PacedWrite, reports: &PressureReports, now: Moment) -> Decision {
        let ready_at = self.ready_at(reports);
        if ready_at > now {
            return Decision::Wait;
        }
        match reports.bottleneck(write) {
            Some((WritePressure::FULL, _)) => return Decision::Skip,
            Some((WritePressure::NONE, _)) | None => {}
            Some((pressure, bottleneck)) => {
                let at = ready_at.max(now - MAX_BURST);
                self.last = Some(ReleasedWrite { at, bytes: write.bytes, bottleneck, pressure });
            }
        }
        Decision::Release
    }
}

/// The writes of one user to one keyspace, in arrival order.
///
/// Writes that need only fast replicas wait behind those that need a slow one. Otherwise they would
/// keep filling the slow replica's backlog, and starve the shards that it leads.
#[derive(Debug)]
struct WriteQueue<T> {
    schedule: Schedule,
    waiting: Vec<(PacedWrite, T)>,
}

impl<T> Default for WriteQueue<T> {
    fn default() -> Self {
        WriteQueue { schedule: Schedule::default(), waiting: Vec::new() }
    }
}

/// Decides when a coordinator may send each write. `T` identifies the caller of a waiting write.
///
/// The caller limits the number of waiting writes, and how long they wait.
#[derive(Debug)]
pub struct WriteController<T> {
    reports: PressureReports,
    queues: BTreeMap<(KeyspaceId, UserId), WriteQueue<T>>,
}

impl<T> Default for WriteController<T> {
    fn default() -> Self {
        WriteController { reports: PressureReports::default(), queues: BTreeMap::new() }
    }
}

impl<T> WriteController<T> {
    /// Records the pressure of a node, which may be the coordinator itself.
    pub fn on_report(&mut self, node: NodeId, pressure: WritePressure, now: Moment) {
        if pressure == WritePressure::NONE {
            self.reports.0.remove(&node);
        } else {
            // The value comes from a peer, so it may be out of range.
            self.reports.0.insert(node, (pressure.min(WritePressure::FULL), now));
        }
    }

    /// Returns whether no node is under pressure and no write is waiting. Writes can then bypass
    /// the controller.
    pub fn is_idle(&self) -> bool {
        self.reports.0.is_empty() && self.queues.is_empty()
    }

    /// Returns the last reported pressure of each node that is under pressure.
    pub fn pressures(&self) -> impl Iterator<Item = (NodeId, WritePressure)> {
        self.reports.0.iter().map(|(node, (pressure, _))| (*node, *pressure))
    }

    /// Returns `true` if `write` may be sent immediately. Otherwise queues it, and a later call to
    /// [`Self::release`] returns `waiter`.
    pub fn submit(&mut self, write: PacedWrite, waiter: T, now: Moment) -> bool {
        let queue = self.queues.entry((write.keyspace, write.user)).or_default();
        let is_released = queue.waiting.is_empty()
            && queue.schedule.decide(&write, &self.reports, now) == Decision::Release;
        if !is_released {
            queue.waiting.push((write, waiter));
        }
        is_released
    }

    /// Returns the waiters whose writes may be sent now, and discards those that `is_abandoned`
    /// selects. Call this every few milliseconds, unless the controller is idle.
    pub fn release(&mut self, now: Moment, is_abandoned: impl Fn(&T) -> bool) -> Vec<T> {
        self.reports.0.retain(|_, (_, reported_at)| now.since(*reported_at) < REPORT_TTL);
        let reports = &self.reports;
        let mut released = Vec::new();
        for WriteQueue { schedule, waiting } in self.queues.values_mut() {
            waiting.retain(|(_, waiter)| !is_abandoned(waiter));
            let mut decision = Decision::Release;
            let due = waiting.extract_if(.., |(write, _)| {
                if decision != Decision::Wait {
                    decision = schedule.decide(write, reports, now);
                }
                decision == Decision::Release
            });
            released.extend(due.map(|(_, waiter)| waiter));
        }
        self.queues.retain(|_, queue| {
            !queue.waiting.is_empty() || queue.schedule.ready_at(reports) + MAX_BURST > now
        });
        released
    }
}

#[cfg(test)]
mod tests;
