//! Drives client requests: asks the quorum cores what to do and does it.
//!
//! An operation lives in a table ([`Pending`]) under the number that its messages
//! carry. Whoever has an event for it — a reply, a commit, a lost connection, a deadline —
//! steps its core under a short lock and then carries out what the core wants. The client's
//! task only waits for the answer; the operation may outlive it, to hear late replies, keep
//! hints and repair.

pub(crate) mod deadlines;
pub(crate) mod lists;
mod mint;
mod read;
mod write;

use std::collections::{BTreeSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;

use self::read::ReadOperation;
use self::write::WriteOperation;
use crate::node::context::tasks::Stop;
use crate::node::hints::HintedHandoff;
use crate::node::peers::calls::PeerCalls;
use crate::node::peers::pending::{Owner, Pending};
use crate::node::quorum::deadlines::Deadlines;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::topology::{Placement, Topology};
use crate::protocol::kv::{Operation, Reply, Request, RequestError, RequestOptions, SetUpdate};
use crate::protocol::latency::Latencies;
use crate::protocol::message::{Refusal, RequestId, Stored};
use crate::protocol::quorum::write::WriteQuorum;
use crate::protocol::quorum::{Primary, is_refused_for};
use crate::protocol::system::keyspace::Mode;
use crate::protocol::version::merging::Change;
use crate::protocol::version::{counter, set};
use crate::types::{Epoch, Incarnation, Key, KeyspaceId, Merge, Moment, NodeId};

/// How many times as many answered requests may wait for late replicas as may wait for their
/// answers. One of them takes a place in a table, and its row, until the last replica has replied:
/// with the default limit this is two seconds' worth of 8,000 requests a second of which one
/// replica stays silent, and two seconds are the default deadline.
const LINGERING_PER_REQUEST: usize = 4;

pub(crate) struct Coordinator {
    /// For what comes back to it.
    pub(crate) me: Weak<Coordinator>,
    pub(crate) incarnation: Incarnation,
    pub(crate) request_timeout_max: Duration,
    pub(crate) sloppy: bool,
    pub(crate) gate: Arc<OwnershipCheck>,
    pub(crate) handoff: Arc<HintedHandoff>,
    pub(crate) latencies: ReplicaLatencies,
    pub(crate) deadlines: Deadlines<RequestId>,
    pub(crate) writes: Pending<WriteOperation>,
    pub(crate) reads: Pending<ReadOperation>,
    pub(crate) calls: Arc<PeerCalls>,
    /// Requests that were answered before they were done, in this order; most of them are by now.
    pub(crate) lingering: Mutex<VecDeque<RequestId>>,
}

/// A request for a key, and its time.
#[derive(Clone, Copy)]
struct Asked<'r> {
    keyspace: KeyspaceId,
    key: &'r Key,
    options: &'r RequestOptions,
    started: Moment,
    deadline: Moment,
}

impl Coordinator {
    /// Serves a request for a key of a leaderless keyspace.
    ///
    /// # Errors
    /// Any [`RequestError`]; its outcome tells what is known of the effect.
    pub(crate) async fn serve(
        &self,
        keyspace: KeyspaceId,
        request: Request,
    ) -> Result<Reply, RequestError> {
        let Request { key, operation, options } = request;
        // It counts as long as the client waits.
        let _ticket = self.gate.replica.admission.enter()?;
        let asked = self.asked(keyspace, &key, &options);
        let merge = keyspace.merge();
        let change = match operation {
            Operation::Get { one } => return self.read(&asked, one).await,
            Operation::Exists => return self.read(&asked, false).await,
            Operation::Put { value, ttl } if !merge.joins() => {
                return self.write(&asked, Some(value), ttl).await;
            }
            Operation::Delete if !merge.joins() => return self.write(&asked, None, None).await,
            Operation::Put { ttl: Some(_), .. } if merge == Merge::Siblings => {
                return Err(RequestError::no_ttl("what is joined with other values"));
            }
            Operation::Put { value, .. } => Change::Put(value),
            Operation::Delete => Change::Delete,
            Operation::Increment { by } => Change::Add(by),
            Operation::UpdateSet(SetUpdate { add: added, remove: removed, .. }) => {
                Change::Elements { added, removed }
            }
            Operation::Transact(_) => {
                let name = options.keyspace_name();
                return Err(RequestError::not_available("a transaction", name, Mode::Quorum));
            }
        };
        let (row, receipt) = Box::pin(self.change(&asked, change)).await?;
        let count = match merge {
            // An addition that left the range was refused.
            Merge::Counter => i64::try_from(counter::total(&row)).unwrap_or(i64::MAX),
            Merge::Set => set::count(&row) as i64,
            Merge::Lww | Merge::Siblings => 0,
        };
        Ok(Reply { count, receipt, ..Reply::default() })
    }

    /// A request that begins now.
    fn asked<'r>(
        &self,
        keyspace: KeyspaceId,
        key: &'r Key,
        options: &'r RequestOptions,
    ) -> Asked<'r> {
        let started = self.gate.env.now();
        let deadline = started + self.timeout(options.timeout);
        Asked { keyspace, key, options, started, deadline }
    }

    /// Takes a replica's answer to a write, or to a repair.
    pub(crate) fn on_write_reply(
        &self,
        from: NodeId,
        request: RequestId,
        outcome: Result<Stored, Refusal>,
    ) {
        match Owner::of(request) {
            Some((Owner::Write | Owner::Restored, number)) => {
                self.on_acknowledged(from, number, outcome);
            }
            Some((Owner::Read, number)) => self.on_repaired(from, number, outcome),
            Some((Owner::Hint, number)) => self.handoff.on_reply(from, number, outcome.map(drop)),
            Some((Owner::Call, _)) | None => {}
        }
    }

    pub(crate) fn on_disconnected(&self, peer: NodeId) {
        for number in self.writes.numbers() {
            self.step_write(number, |core, now| core.on_lost(peer, now));
        }
        for number in self.reads.numbers() {
            self.step_read(number, |core, now| core.on_lost(peer, now));
        }
    }

    pub(crate) async fn run_deadlines(self: Arc<Self>, stop: Stop) {
        let serve = |request| match Owner::of(request) {
            Some((Owner::Write, number)) => drop(self.step_write(number, WriteQuorum::on_tick)),
            Some((Owner::Read, number)) => self.on_read_deadline(number),
            _ => {}
        };
        self.deadlines.run(Arc::clone(&self.gate.env), stop, serve).await;
    }

    /// Requests under way, answered ones with late replicas included.
    pub(crate) fn operations(&self) -> usize {
        self.writes.len() + self.reads.len()
    }

    /// Notes that a request was answered and goes on for the sake of late replicas. Of too many
    /// such requests the one that was answered first gives them up: a replica that is slow, and
    /// not dead, would else make them gather until their deadlines.
    fn note_lingering(&self, request: RequestId) {
        let max = self.gate.replica.live.requests_in_flight_max.get();
        let max = max.saturating_mul(LINGERING_PER_REQUEST);
        let mut lingering = self.lingering.lock();
        lingering.push_back(request);
        let first = if lingering.len() > max { lingering.pop_front() } else { None };
        drop(lingering);
        // Most have ended already. The others end as at their deadlines.
        let over = Moment(u64::MAX);
        let cut_short = match first.and_then(Owner::of) {
            Some((Owner::Write, number)) => {
                self.step_write(number, |core, _| core.on_tick(over)).is_some()
            }
            Some((Owner::Read, number)) => {
                self.step_read(number, |core, _| core.on_tick(over)).is_some()
            }
            _ => false,
        };
        self.gate.replica.metrics.requests_cut_short.inc_by(u64::from(cut_short));
    }

    /// Adds the owners that are not among the primaries yet, in preference order, each with whether
    /// it can be reached now.
    fn add_owners(&self, primaries: &mut Vec<Primary>, up: &BTreeSet<NodeId>, owners: &[NodeId]) {
        for node in owners.iter().copied() {
            if primaries.iter().all(|primary| primary.node != node) {
                primaries.push(Primary { node, reachable: self.reach(up, node) });
            }
        }
    }

    /// Resolves when a request that failed is to be made again: it was refused for its ring, and
    /// there is a newer one. Otherwise, and at the deadline, returns why it failed.
    async fn await_news(
        &self,
        error: RequestError,
        epoch: Epoch,
        (started, deadline): (Moment, Moment),
    ) -> Result<(), RequestError> {
        let is_stale = is_refused_for(&error, Refusal::StaleRing);
        match is_stale && self.gate.topology.newer_than(epoch, &*self.gate.env, deadline).await {
            true => Ok(()),
            false => Err(self.fail(error, started)),
        }
    }

    fn reach(&self, up: &BTreeSet<NodeId>, node: NodeId) -> bool {
        node == self.gate.own || (up.contains(&node) && self.calls.transport.is_connected(node))
    }

    pub(crate) fn timeout(&self, asked: Option<Duration>) -> Duration {
        let usual = || self.gate.replica.live.request_timeout.get();
        asked.unwrap_or_else(usual).min(self.request_timeout_max)
    }

    /// Counts an error, and says in it how long was waited.
    fn fail(&self, mut error: RequestError, started: Moment) -> RequestError {
        if let RequestError::Timeout { waited_ms, .. } = &mut error {
            self.gate.replica.metrics.quorum_timeouts.inc();
            let waited = self.gate.env.now().since(started).as_millis();
            *waited_ms = u64::try_from(waited).unwrap_or(u64::MAX);
        } else if let RequestError::ContextNotReached { .. } = error {
            self.gate.replica.metrics.contexts_not_reached.inc();
        }
        error
    }
}

/// How long replicas take to answer this node: reads and writes apart, since a write waits for a
/// disk.
#[derive(Default)]
pub(crate) struct ReplicaLatencies {
    pub(crate) reads: Mutex<Latencies>,
    pub(crate) writes: Mutex<Latencies>,
}

/// How a replica answers this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Pace {
    /// How long a read takes on average, if any was measured lately.
    pub(crate) read: Option<Duration>,
    /// How long it takes to acknowledge a write.
    pub(crate) write: Option<Duration>,
    /// Whether either takes much longer than another replica's.
    pub(crate) slow: bool,
}

impl ReplicaLatencies {
    pub(crate) fn pace(&self, node: NodeId, now: Moment) -> Pace {
        let reads = self.reads.lock();
        let writes = self.writes.lock();
        Pace {
            read: reads.mean(node, now),
            write: writes.mean(node, now),
            slow: reads.is_slow(node, now) || writes.is_slow(node, now),
        }
    }
}

fn placement<'t>(
    topology: &'t Topology,
    keyspace: KeyspaceId,
    options: &RequestOptions,
) -> Result<&'t Placement, RequestError> {
    topology
        .placement(keyspace)
        .ok_or_else(|| RequestError::UnknownKeyspace { name: options.keyspace_name().to_owned() })
}
