//! One read: ask R replicas, merge, repair the stale, hedge the slow.

use std::sync::Weak;
use std::time::Duration;

use tokio::sync::oneshot;

use crate::net::transport::SendError;
use crate::node::context::traces::{READ, Span};
use crate::node::quorum::{Asked, Coordinator, Owner, placement};
use crate::node::replica::Lookup;
use crate::node::replica::committer::ReplyTo;
use crate::node::replica::ownership_check::Turned;
use crate::node::topology::{Access, Placement, Topology};
use crate::protocol::kv::{Receipt, Reply, RequestError};
use crate::protocol::message::{
    Class, Found, Message, Read, ReadReply, Refusal, Stored, Want, Write,
};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::quorum::level::{Outcome, Primary, SecondOwners, majority};
use crate::protocol::quorum::read::{ReadEffect, ReadQuorum, ReadSetup, ReadSuccess};
use crate::protocol::quorum::timed_out;
use crate::protocol::version::dvv::{Context, Siblings};
use crate::protocol::version::merging::Reading;
use crate::types::{Merge, Moment, NodeId, PartitionId, Record, Row};

type Answer = Result<ReadSuccess, RequestError>;

pub(crate) struct ReadOperation {
    core: ReadQuorum,
    /// The question to the replicas, apart from how much they are to tell.
    lookup: Lookup,
    client: Option<oneshot::Sender<Answer>>,
}

impl Coordinator {
    /// Reads a key and waits for its read quorum.
    pub(super) async fn read(&self, asked: &Asked<'_>, one: bool) -> Result<Reply, RequestError> {
        let seen = match asked.keyspace.merge().joins() {
            false => asked.options.version_seen().map(|_| None)?,
            true => asked.options.context_seen((asked.keyspace, asked.key))?,
        };
        let read = self.read_row(asked, seen).await?;
        let answer = read_answer(read, asked, self.gate.replica.clock.time_ms());
        match answer.siblings.len() {
            siblings if one && siblings > 1 => Err(RequestError::SeveralSiblings { siblings }),
            _ => Ok(answer),
        }
    }

    /// Reads the record of a key from a read quorum.
    pub(super) async fn read_row(
        &self,
        asked: &Asked<'_>,
        seen: Option<Context>,
    ) -> Result<(Option<Record>, Receipt), RequestError> {
        let Asked { keyspace, options, started, deadline, .. } = *asked;
        loop {
            let topology = self.gate.topology.load();
            let placement = placement(&topology, keyspace, options)?;
            let partition = placement.ring.partition_of(asked.key);
            let ring = placement.read_ring(partition);
            let required = placement.quorum(Access::Read, ring, options.guarantee.replicas())?;
            let key = asked.key.clone();
            let want = Want::Value;
            let epoch = topology.epoch;
            let lookup = Lookup { keyspace, partition, key, want, epoch, deadline };
            let setup = self.read_setup(&topology, placement, partition, required, asked);
            let seen = seen.clone().map(|seen| seen.above(topology.reap_floor(partition).at));
            let seen = seen.filter(|it| !it.is_nothing() && !planted(Planted::ContextIgnored));
            let setup = ReadSetup { seen, ..setup };
            let error = match self.begin_read(setup, lookup, started).await {
                Ok(ReadSuccess { record, answered: acknowledged, repaired }) => {
                    let receipt = Receipt {
                        version: record.as_ref().map(|record| record.version),
                        required,
                        replicas: ring.replicas_in_effect(),
                        acknowledged,
                        repaired,
                        under_replicated: placement.is_under_replicated(),
                        ..Receipt::default()
                    };
                    return Ok((record, receipt));
                }
                Err(error) => error,
            };
            self.await_news(error, epoch, (started, deadline)).await?;
        }
    }

    fn read_setup(
        &self,
        topology: &Topology,
        placement: &Placement,
        partition: PartitionId,
        required: u32,
        asked: &Asked<'_>,
    ) -> ReadSetup {
        let Asked { keyspace, options, started, deadline, .. } = *asked;
        let ring = placement.read_ring(partition);
        let mut primaries = Vec::new();
        self.add_owners(&mut primaries, &topology.up, ring.primaries(partition));
        let hedge_after = self.order(&mut primaries, required, started);
        let is_majority = required >= majority(ring.replicas_in_effect());
        let other = placement.other_ring(partition).filter(|_| is_majority);
        let alongside = other.map(|other| {
            let first = primaries.len();
            let owners = other.primaries(partition).to_vec();
            self.add_owners(&mut primaries, &topology.up, &owners);
            // A number that the other owners cannot give is all of them.
            let required = placement.quorum(Access::Read, other, options.guarantee.replicas());
            let required = required.unwrap_or(other.replicas_in_effect());
            SecondOwners { first, owners, required }
        });
        let blocking_repair = required > 1 || alongside.is_some();
        let version_seen = options.version_seen().unwrap_or_default();
        let at_least = version_seen.filter(|seen| {
            // What all owners share needs no looking for, and may have been reaped.
            seen.timestamp > topology.reap_floor(partition).at && !planted(Planted::ContextIgnored)
        });
        ReadSetup {
            primaries,
            required,
            merge: keyspace.merge(),
            at_least,
            seen: None,
            blocking_repair,
            alongside,
            hedge_after,
            deadline,
        }
    }

    /// Puts replicas in the order in which they should be asked; how long one may keep silent
    /// before another is asked, where there is another.
    pub(super) fn order(
        &self,
        primaries: &mut [Primary],
        required: u32,
        now: Moment,
    ) -> Option<Duration> {
        // This node itself first: its answer costs no message.
        primaries.sort_by_key(|primary| primary.node != self.gate.own);
        let own_first = usize::from(primaries.first().is_some_and(|p| p.node == self.gate.own));
        let remote = &mut primaries[own_first..];
        let mut latencies = self.latencies.reads.lock();
        latencies.sort(remote, |primary| primary.node, now);
        (remote.len() + own_first > required as usize)
            .then(|| latencies.hedge_after(remote.iter().map(|p| p.node), now))
    }

    /// Serves what this node itself can answer before anything is queued or sent: a read at ONE on
    /// a replica ends right here.
    async fn begin_read(&self, setup: ReadSetup, lookup: Lookup, started: Moment) -> Answer {
        let required = setup.required;
        let mut core = ReadQuorum::new(setup, started);
        let mut orders = Vec::new();
        let mut answered = None;
        while let Some(effect) = core.poll() {
            match effect {
                ReadEffect::Ask { to, want } if to == self.gate.own => {
                    match self.read_here(&lookup, want) {
                        Some(outcome) => hear(&mut core, to, outcome, started),
                        None => orders.push(effect),
                    }
                }
                ReadEffect::Answer(answer) => answered = Some(answer),
                order => orders.push(order),
            }
        }
        match answered {
            Some(answer) if core.is_done() && orders.is_empty() => answer,
            Some(answer) => {
                let number = self.keep_read(core, lookup, orders, None);
                self.note_lingering(Owner::Read.request(number));
                answer
            }
            None => {
                let (client, answer) = oneshot::channel();
                self.keep_read(core, lookup, orders, Some(client));
                // The sender goes without an answer only when the node stops under the request.
                answer.await.unwrap_or_else(|_| Err(timed_out((required, 0), Outcome::Unknown)))
            }
        }
    }

    /// Keeps a read until it is done, and begins what its core wants done; its number.
    fn keep_read(
        &self,
        core: ReadQuorum,
        lookup: Lookup,
        orders: Vec<ReadEffect>,
        client: Option<oneshot::Sender<Answer>>,
    ) -> u64 {
        let next = core.next_deadline();
        let number = self.reads.insert(ReadOperation { core, lookup: lookup.clone(), client });
        if let Some(moment) = next {
            self.deadlines.add(moment, Owner::Read.request(number));
        }
        for order in orders {
            self.carry_out_read(number, &lookup, order);
        }
        number
    }

    pub(crate) fn on_read_reply(&self, from: NodeId, reply: ReadReply) {
        let ReadReply { request, outcome } = reply;
        let Some((Owner::Read, number)) = Owner::of(request) else { return };
        let mut asked_at = None;
        self.step_read(number, |core, now| {
            asked_at = core.awaited().find(|(node, _)| *node == from).map(|(_, at)| at);
            hear(core, from, outcome, now);
        });
        if let Some(asked_at) = asked_at {
            let now = self.gate.env.now();
            self.latencies.reads.lock().on_answer(from, now.since(asked_at), now);
        }
    }

    pub(super) fn on_repaired(&self, from: NodeId, number: u64, outcome: Result<Stored, Refusal>) {
        self.step_read(number, |core, now| match outcome {
            Ok(Stored { rank, .. }) => core.on_repaired(from, rank, now),
            Err(refusal) => core.on_repair_refused(from, refusal, now),
        });
    }

    pub(super) fn on_read_deadline(&self, number: u64) {
        let next = self.reads.step(number, |operation| {
            let hedges = operation.core.next_deadline() < Some(operation.lookup.deadline);
            (hedges, false)
        });
        if next == Some(true) {
            self.gate.replica.metrics.reads_hedged.inc();
        }
        let mut silent = Vec::new();
        self.step_read(number, |core, now| {
            silent.extend(core.awaited());
            core.on_tick(now);
        });
        self.note_silence(silent);
        let next = self.reads.step(number, |operation| (operation.core.next_deadline(), false));
        if let Some(Some(moment)) = next {
            self.deadlines.add(moment, Owner::Read.request(number));
        }
    }

    fn note_silence(&self, silent: Vec<(NodeId, Moment)>) {
        let now = self.gate.env.now();
        let mut latencies = self.latencies.reads.lock();
        // Nobody is asked before this node itself, however long it takes.
        let others = silent.into_iter().filter(|(node, _)| *node != self.gate.own);
        for (node, asked_at) in others {
            latencies.on_silence(node, now.since(asked_at), now);
        }
    }

    /// Gives one event to a read's core and does what it then wants; `None` when there is no such
    /// read any more.
    pub(super) fn step_read(
        &self,
        number: u64,
        event: impl FnOnce(&mut ReadQuorum, Moment),
    ) -> Option<()> {
        let now = self.gate.env.now();
        let (orders, lookup, lingers) = self.reads.step(number, |operation| {
            let waited = operation.client.is_some();
            event(&mut operation.core, now);
            let orders = operation.drain();
            let done = operation.core.is_done();
            let lingers = waited && operation.client.is_none() && !done;
            ((orders, operation.lookup.clone(), lingers), done)
        })?;
        for order in orders {
            self.carry_out_read(number, &lookup, order);
        }
        if lingers {
            self.note_lingering(Owner::Read.request(number));
        }
        Some(())
    }

    fn carry_out_read(&self, number: u64, lookup: &Lookup, order: ReadEffect) {
        match order {
            ReadEffect::Ask { to, want } if to == self.gate.own => {
                match self.read_here(lookup, want) {
                    Some(outcome) => self.on_found_here(number, outcome),
                    None => self.read_behind(number, lookup, want),
                }
            }
            ReadEffect::Ask { to, want } => self.ask(number, lookup, to, want),
            ReadEffect::Repair { to, record, awaited } => {
                self.repair(number, lookup, to, record, awaited);
            }
            // Whoever polled the core has given it to the client.
            ReadEffect::Answer(_) => {}
        }
    }

    /// Reads this node's own copy of a key; `None` where that may have to wait for the disk.
    fn read_here(&self, lookup: &Lookup, want: Want) -> Option<Result<Found, Refusal>> {
        let lookup = Lookup { want, ..lookup.clone() };
        let span = Span::here(READ);
        let found = self.gate.read(&lookup).map_err(Turned::refusal).transpose();
        match (span, &found) {
            (span, Some(outcome)) => Span::end_with(span, outcome),
            (Some(span), None) => span.discard(),
            (None, None) => {}
        }
        found
    }

    fn read_behind(&self, number: u64, lookup: &Lookup, want: Want) {
        let me = Weak::clone(&self.me);
        let span = Span::here(READ);
        if let Some(tracer) = &self.gate.replica.tracer {
            // If the disk is slow, another task asks the first peer.
            tracer.parent_of(Owner::Read.request(number), lookup.deadline);
        }
        self.gate.read_behind(Lookup { want, ..lookup.clone() }, move |outcome| {
            let outcome = outcome.map_err(Turned::refusal);
            Span::end_with(span, &outcome);
            if let Some(me) = me.upgrade() {
                me.on_found_here(number, outcome);
            }
        });
    }

    fn on_found_here(&self, number: u64, outcome: Result<Found, Refusal>) {
        self.step_read(number, |core, now| hear(core, self.gate.own, outcome, now));
    }

    fn ask(&self, number: u64, lookup: &Lookup, to: NodeId, want: Want) {
        let read = Read {
            request: Owner::Read.request(number),
            keyspace: lookup.keyspace,
            key: lookup.key.clone(),
            want,
            epoch: lookup.epoch,
            time_left: lookup.deadline.since(self.gate.env.now()),
        };
        let sent = self.calls.transport.send(to, Class::Client, Message::Read(read));
        if let Err(error) = sent {
            self.step_read(number, |core, now| match error {
                SendError::NotConnected { .. } => core.on_unsent(to, now),
                SendError::QueueFull { .. } => core.on_refusal(to, Refusal::Overloaded, now),
            });
        }
    }

    fn repair(&self, number: u64, lookup: &Lookup, to: NodeId, record: Record, awaited: bool) {
        self.gate.replica.metrics.read_repairs.inc();
        let request = Owner::Read.request(number);
        let row = Row { keyspace: lookup.keyspace, key: lookup.key.clone(), record };
        let epoch = lookup.epoch;
        let time_left = lookup.deadline.since(self.gate.env.now());
        let class = if awaited { Class::Client } else { Class::Repair };
        let refused = if to == self.gate.own {
            let reply_to = ReplyTo::Own(request, None);
            let urgency = (class, time_left);
            let taken = self.gate.write(row, lookup.partition, epoch, urgency, reply_to);
            taken.map_err(Turned::refusal).err()
        } else if !self.gate.replica.admission.admits(class) {
            Some(Refusal::Overloaded)
        } else {
            let write = Write { request, row, epoch, hint_for: None, seen: None, class, time_left };
            // What could not be sent is as good as refused: nothing was changed.
            self.calls
                .transport
                .send(to, class, Message::Write(write))
                .err()
                .map(|_| Refusal::NotServing)
        };
        if let Some(refusal) = refused {
            self.step_read(number, |core, now| core.on_repair_refused(to, refusal, now));
        }
    }
}

impl ReadOperation {
    /// Hears the core out: answers the client here, returns what must be done outside the lock.
    fn drain(&mut self) -> Vec<ReadEffect> {
        let mut orders = Vec::new();
        while let Some(effect) = self.core.poll() {
            let ReadEffect::Answer(answer) = effect else {
                orders.push(effect);
                continue;
            };
            if let Some(client) = self.client.take() {
                // A client that went away does not end its read: repairs go on.
                let _client_gone = client.send(answer);
            }
        }
        orders
    }
}

fn hear(core: &mut ReadQuorum, from: NodeId, outcome: Result<Found, Refusal>, now: Moment) {
    match outcome {
        Ok(found) if !core.is_sound(&found) => core.on_refusal(from, Refusal::Corrupt, now),
        Ok(found) => core.on_found(from, found, now),
        Err(refusal) => core.on_refusal(from, refusal, now),
    }
}

/// The reply to the reader when the wall clock shows `wall_ms`. For an expired record it has the
/// version, as for a tombstone, and no value.
fn read_answer(read: (Option<Record>, Receipt), asked: &Asked<'_>, wall_ms: u64) -> Reply {
    let (record, receipt) = read;
    let merge = asked.keyspace.merge();
    let joined = record.as_ref().filter(|_| merge.joins()).map(Siblings::of_record);
    // What a replica holds for such a row and is none, which nobody writes, is shown as it is.
    if let Some(Ok(row)) = joined {
        let Reading { value, mut siblings } = Reading::of(&row, merge);
        let context = Some(row.context().to_text((asked.keyspace, asked.key)));
        let count = (merge == Merge::Siblings).then_some(siblings.len() as u32);
        let receipt = Receipt { siblings: count, context, ..receipt };
        if siblings.len() == 1 {
            siblings.clear();
        }
        return Reply { value, siblings, is_set: merge == Merge::Set, receipt, ..Reply::default() };
    }
    let expires_at = record.as_ref().and_then(|record| record.expires_at);
    let living = record.filter(|record| !record.is_expired(wall_ms));
    let value = living.and_then(|record| record.value);
    Reply { value, receipt: Receipt { expires_at, ..receipt }, ..Reply::default() }
}
