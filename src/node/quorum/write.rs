//! One write: stamp it, send it to all replicas, answer at W acknowledgements, hint the absent.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::net::transport::SendError;
use crate::node::quorum::{Asked, Coordinator, Owner, placement};
use crate::node::replica::committer::ReplyTo;
use crate::node::replica::ownership_check::Turned;
use crate::node::topology::{Access, Topology, WriteRings};
use crate::protocol::kv::{Receipt, Reply, RequestError, RequestOptions};
use crate::protocol::message::{Class, Message, Rank, Refusal, RequestId, Stored, Write};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::level::{Outcome, SecondOwners};
use crate::protocol::quorum::timed_out;
use crate::protocol::quorum::write::{
    RANKING_TIME, WriteEffect, WriteError, WriteQuorum, WriteSetup, WriteSuccess,
};
use crate::protocol::reaping::expiry;
use crate::protocol::version::dvv::Context;
use crate::types::{Epoch, Moment, NodeId, PartitionId, Record, Row, Timestamp, Version};

/// With the versions that the write met and its writer had not seen.
type Answer = Result<(WriteSuccess, Vec<Version>), WriteError>;

/// The nodes that a write is sent to, and the version of the ring that names them.
pub(super) struct Aimed {
    pub(super) setup: WriteSetup,
    pub(super) partition: PartitionId,
    pub(super) epoch: Epoch,
    /// As far as it is known before anybody has answered.
    receipt: Receipt,
}

pub(crate) struct WriteOperation {
    core: WriteQuorum,
    /// By what number the replicas know it, and so whether it is a new write.
    owner: Owner,
    /// The message to the replicas, apart from the time that is left.
    write: Write,
    /// Versions that replicas held and its writer had not seen.
    unseen: BTreeSet<Version>,
    partition: PartitionId,
    started: Moment,
    deadline: Moment,
    client: Option<oneshot::Sender<Answer>>,
    /// Primaries whose hint was not admitted; the receipt must not name them as hinted.
    unhinted: Vec<NodeId>,
}

/// A step that the quorum core wants done, with the data that it takes.
enum Order {
    Send { to: NodeId, write: Write, partition: PartitionId },
    Hint { target: NodeId, row: Row, waited: Duration },
}

impl Coordinator {
    /// Writes a record (a tombstone when there is no value) and waits for its write quorum.
    pub(super) async fn write(
        &self,
        asked: &Asked<'_>,
        value: Option<Bytes>,
        ttl: Option<Duration>,
    ) -> Result<Reply, RequestError> {
        let seen = asked.options.version_seen()?.map(|context| context.timestamp);
        // Counted once, here, so that all replicas have the same end.
        let expires_at = ttl.map(|ttl| expiry(self.gate.replica.clock.time_ms(), ttl)).transpose();
        let expires_at = expires_at.map_err(|error| RequestError::invalid("ttl", error))?;
        self.vouch(asked, seen, None).await?;
        let record = Record::new(self.version_above(seen), value).expiring(expires_at);
        let receipt = self.replicate(asked, record, Owner::Write, false).await?;
        Ok(Reply { receipt: Receipt { expires_at, ..receipt }, ..Reply::default() })
    }

    /// Sends a key's record to all its owners and waits for its write quorum. `may_exist` says that
    /// some node has it already.
    pub(super) async fn replicate(
        &self,
        asked: &Asked<'_>,
        record: Record,
        owner: Owner,
        mut may_exist: bool,
    ) -> Result<Receipt, RequestError> {
        let Asked { keyspace, options, started, deadline, .. } = *asked;
        let mut row = Row { keyspace, key: asked.key.clone(), record };
        let seen = options.version_seen().unwrap_or_default();
        let told = |error, may_exist| if may_exist { doubted(error) } else { error };
        loop {
            let topology = self.gate.topology.load();
            let aimed = self.aim(&topology, asked).map_err(|error| told(error, may_exist))?;
            let written = self.begin_write(aimed, row.clone(), (owner, seen), started).await;
            let (error, newer) = match written {
                Ok(receipt) => return Ok(receipt),
                Err(error) => error,
            };
            may_exist |= error.outcome() == Outcome::Unknown;
            if let Some(newer) = newer.filter(|_| owner == Owner::Write)
                && self.gate.env.now() < deadline
            {
                self.gate.replica.metrics.writes_outranked.inc();
                row.record.version = self.version_above(Some(newer.timestamp));
                continue;
            }
            let error = told(error, may_exist);
            self.await_news(error, topology.epoch, (started, deadline)).await?;
        }
    }

    /// Sends a row to all its owners that was written long ago, and waits for its write quorum. It
    /// keeps its version, and gives way to what is newer. Where this fails, some may have the row.
    pub(crate) async fn restore(
        &self,
        row: Row,
        options: &RequestOptions,
    ) -> Result<(), RequestError> {
        let asked = self.asked(row.keyspace, &row.key, options);
        self.replicate(&asked, row.record, Owner::Restored, false).await.map(drop)
    }

    /// Finds the nodes that a row is sent to by this topology, and how many of them must have it.
    pub(super) fn aim(
        &self,
        topology: &Topology,
        asked: &Asked<'_>,
    ) -> Result<Aimed, RequestError> {
        let Asked { keyspace, key, options, deadline, .. } = *asked;
        let placement = placement(topology, keyspace, options)?;
        let partition = placement.ring.partition_of(key);
        let WriteRings { present, coming } = placement.write_rings(partition);
        let coming = coming.filter(|_| !planted(Planted::WritesToOldOwnersOnly));
        let wanted = options.guarantee.replicas();
        let required = placement.quorum(Access::Write, present, wanted)?;
        let sloppy = options.guarantee.sloppy().unwrap_or(self.sloppy);
        let mut primaries = Vec::new();
        self.add_owners(&mut primaries, &topology.up, present.primaries(partition));
        let coming = coming.map(|ring| {
            let first = primaries.len();
            let owners = ring.primaries(partition).to_vec();
            self.add_owners(&mut primaries, &topology.up, &owners);
            let required = placement.quorum(Access::Write, ring, wanted);
            let required = required.unwrap_or(ring.replicas_in_effect());
            SecondOwners { first, owners, required }
        });
        let fallbacks = present.fallbacks(partition).filter(|node| {
            sloppy
                && self.reach(&topology.up, *node)
                && primaries.iter().all(|primary| primary.node != *node)
        });
        let fallbacks = fallbacks.collect();
        let setup = WriteSetup { primaries, fallbacks, required, coming, sloppy, deadline };
        let replicas = present.replicas_in_effect();
        let under_replicated = placement.is_under_replicated();
        let receipt = Receipt { required, replicas, under_replicated, ..Receipt::default() };
        Ok(Aimed { setup, partition, epoch: topology.epoch, receipt })
    }

    async fn begin_write(
        &self,
        aimed: Aimed,
        row: Row,
        (owner, seen): (Owner, Option<Version>),
        started: Moment,
    ) -> Result<Receipt, WriteError> {
        let Aimed { setup, partition, epoch, receipt } = aimed;
        let deadline = setup.deadline;
        let version = Some(row.record.version);
        let core = WriteQuorum::new(setup, started);
        let (client, answer) = oneshot::channel();
        let request = RequestId(0);
        let class = Class::Client;
        let time_left = Duration::ZERO;
        let number = self.writes.insert(WriteOperation {
            core,
            owner,
            write: Write { request, row, epoch, hint_for: None, seen, class, time_left },
            unseen: BTreeSet::new(),
            partition,
            started,
            deadline,
            client: Some(client),
            unhinted: Vec::new(),
        });
        self.deadlines.add(deadline, Owner::Write.request(number));
        self.step_write(number, |_, _| {});
        // The sender goes without an answer only when the node stops under the request.
        let lost = (timed_out((receipt.required, 0), Outcome::Unknown), None);
        let (success, unseen) = answer.await.unwrap_or(Err(lost))?;
        let WriteSuccess { acknowledged, hinted, fallbacks } = success;
        Ok(Receipt { version, acknowledged, hinted, fallbacks, unseen, ..receipt })
    }

    pub(super) fn on_acknowledged(
        &self,
        from: NodeId,
        number: u64,
        outcome: Result<Stored, Refusal>,
    ) {
        if let Ok(Stored { met: Some(unseen), .. }) = outcome {
            // One of the two is discarded: that is counted once for each version that is met.
            let is_new = self.writes.step(number, |write| (write.unseen.insert(unseen), false));
            if is_new == Some(true) {
                self.gate.replica.metrics.concurrent_writes_discarded.inc();
            }
        }
        let started = self.step_write(number, |core, now| match outcome {
            Ok(Stored { rank, .. }) => core.on_ack(from, rank, now),
            Err(refusal) => core.on_refusal(from, refusal, now),
        });
        if let Ok(Stored { rank: Rank::Below(_), .. }) = outcome {
            let until = self.gate.env.now() + RANKING_TIME;
            self.deadlines.add(until, Owner::Write.request(number));
        }
        if let (Some(started), Ok(_)) = (started, outcome) {
            let now = self.gate.env.now();
            self.latencies.writes.lock().on_answer(from, now.since(started), now);
        }
    }

    /// Gives one event to a write's core and does what it then wants.
    /// When the write began; `None` when there is no such write any more.
    pub(super) fn step_write(
        &self,
        number: u64,
        event: impl FnOnce(&mut WriteQuorum, Moment),
    ) -> Option<Moment> {
        let now = self.gate.env.now();
        let stepped = self.writes.step(number, |operation| {
            let waited = operation.client.is_some();
            event(&mut operation.core, now);
            let orders = operation.drain(number, now);
            let done = operation.core.is_done();
            let lingers = waited && operation.client.is_none() && !done;
            ((orders, lingers, operation.started), done)
        });
        let (orders, lingers, started) = stepped?;
        for order in orders {
            self.carry_out_write(number, order);
        }
        if lingers {
            self.note_lingering(Owner::Write.request(number));
        }
        Some(started)
    }

    fn carry_out_write(&self, number: u64, order: Order) {
        match order {
            Order::Send { to, write, partition } if to == self.gate.own => {
                let tracer = self.gate.replica.tracer.as_ref();
                let request = write.request;
                tracer.inspect(|tracer| tracer.on_write_here(&write));
                if let Err(refusal) = self.write_here(write, partition) {
                    tracer.inspect(|tracer| tracer.on_written_here(request, Some(refusal)));
                    self.step_write(number, |core, now| core.on_refusal(to, refusal, now));
                }
            }
            Order::Send { to, write, .. } => {
                let sent = self.calls.transport.send(to, Class::Client, Message::Write(write));
                if let Err(error) = sent {
                    self.step_write(number, |core, now| match error {
                        SendError::NotConnected { .. } => core.on_unsent(to, now),
                        // A full queue is overload, and overload is never hinted.
                        SendError::QueueFull { .. } => {
                            core.on_refusal(to, Refusal::Overloaded, now);
                        }
                    });
                }
            }
            Order::Hint { target, row, waited } => {
                if self.calls.transport.is_connected(target) {
                    // It is there and does not answer; one that refused has answered by then.
                    let now = self.gate.env.now();
                    self.latencies.writes.lock().on_silence(target, waited, now);
                }
                // No stream leads to this node itself: a hint for it would never be delivered. Its
                // own copy, refused or late, is mended by the next read.
                if target == self.gate.own || !self.handoff.keep(target, row) {
                    self.writes.step(number, |write| (write.unhinted.push(target), false));
                }
            }
        }
    }

    /// Writes this node's own copy, or as a fallback the hint for the primary that it stands in
    /// for: a row in its own table would never reach that one.
    fn write_here(&self, write: Write, partition: PartitionId) -> Result<(), Refusal> {
        let reply_to = ReplyTo::Own(write.request, write.seen);
        match write.hint_for {
            Some(target) => self.handoff.keep_durably(target, write.row, reply_to),
            None => {
                let Write { row, epoch, class, time_left, .. } = write;
                let taken = self.gate.write(row, partition, epoch, (class, time_left), reply_to);
                taken.map_err(Turned::refusal)
            }
        }
    }

    fn version_above(&self, above: Option<Timestamp>) -> Version {
        Version {
            timestamp: self.gate.replica.clock.stamp_write(above),
            incarnation: self.incarnation,
        }
    }

    /// Lets a context that lies ahead of all clocks pass only where some owner of the key holds
    /// what it names: a write above a forged one would be the newest for as long.
    pub(super) async fn vouch(
        &self,
        asked: &Asked<'_>,
        latest: Option<Timestamp>,
        seen: Option<Context>,
    ) -> Result<(), RequestError> {
        if latest.is_none_or(|latest| !self.gate.replica.clock.is_beyond(latest)) {
            return Ok(());
        }
        let options = RequestOptions {
            keyspace: asked.options.keyspace.clone(),
            seen: asked.options.seen.clone(),
            ..RequestOptions::default()
        };
        match Box::pin(self.read_row(&Asked { options: &options, ..*asked }, seen)).await {
            Ok(_) => Ok(()),
            Err(RequestError::ContextNotReached { .. }) => Err(RequestError::not_that_context(
                "it lies ahead of the cluster's clocks, and no replica of the key knows it",
            )),
            Err(error) => Err(error.without_effect()),
        }
    }
}

impl WriteOperation {
    /// Hears the core out: answers the client here, returns what must be done outside the lock.
    fn drain(&mut self, number: u64, now: Moment) -> Vec<Order> {
        let mut orders = Vec::new();
        while let Some(effect) = self.core.poll() {
            match effect {
                WriteEffect::Send { to, hint_for } => {
                    let request = self.owner.request(number);
                    let time_left = self.deadline.since(now);
                    let write = Write { request, hint_for, time_left, ..self.write.clone() };
                    orders.push(Order::Send { to, write, partition: self.partition });
                }
                WriteEffect::Hint { target } => {
                    let row = self.write.row.clone();
                    let waited = now.since(self.started);
                    orders.push(Order::Hint { target, row, waited });
                }
                WriteEffect::Answer(answer) => self.answer(answer),
            }
        }
        orders
    }

    fn answer(&mut self, answer: Result<WriteSuccess, WriteError>) {
        let answer = answer.map(|mut success| {
            success.hinted.retain(|target| !self.unhinted.contains(target));
            (success, self.unseen.iter().copied().collect())
        });
        if let Some(client) = self.client.take() {
            // A client that went away does not end its write.
            let _client_gone = client.send(answer);
        }
    }
}

/// The error of a write that was tried before, in a way that may have had an effect.
fn doubted(mut error: RequestError) -> RequestError {
    if let RequestError::Timeout { outcome, .. } | RequestError::QuorumFailed { outcome, .. } =
        &mut error
    {
        *outcome = Outcome::Unknown;
        return error;
    }
    let required = match error {
        RequestError::QuorumUnavailable { required, .. } => required,
        _ => 1,
    };
    let received = 0;
    let refusals = Vec::new();
    let outcome = Outcome::Unknown;
    RequestError::QuorumFailed { required, received, refusals, outcome }
}
