//! Routes what arrives, from peers and from the log, to whom it concerns.

pub(crate) mod strangers;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::net::transport::{Inbox, SendError, Transport};
use crate::node::backups::Backups;
use crate::node::dispatcher::strangers::{Strangers, Taken, shows_leader, when_taken};
use crate::node::hints::HintedHandoff;
use crate::node::partitions::anti_entropy::{AntiEntropy, answering};
use crate::node::partitions::copying::Copier;
use crate::node::partitions::scans::{self, Scans};
use crate::node::partitions::tombstone_gc::TombstoneGc;
use crate::node::partitions::transfers::Transfers;
use crate::node::peers::calls::PeerCalls;
use crate::node::peers::deferred_requests::DeferredRequests;
use crate::node::peers::pending::Owner;
use crate::node::quorum::Coordinator;
use crate::node::quorum::lists::Lists;
use crate::node::raft::begin::GroupHandles;
use crate::node::raft::gateway::Event;
use crate::node::raft::machine::refuse_command;
use crate::node::replica::Lookup;
use crate::node::replica::committer::{Committed, Completions, ReplyTo};
use crate::node::replica::ownership_check::{OwnershipCheck, Turned};
use crate::node::topology::members::Members;
use crate::node::topology::{Topology, TopologyCell};
use crate::protocol::message::{
    Ask, Chore, Class, Forward, ForwardRefusal, ForwardReply, Found, List, ListReply, Message,
    Mint, MintReply, Read, ReadReply, Refusal, RequestId, Stored, Told, Write, WriteReply,
};
use crate::protocol::version::merging::is_sound;
use crate::types::{Key, Moment, NodeId, Record};

/// How often requests that wait for news are looked at, whether somebody waits for them still.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// How often a node that hears no leader of the system group asks who is a member.
const QUESTION_INTERVAL: Duration = Duration::from_secs(2);

/// How long a result waits before it is sent again that found no room.
const RETRY: Duration = Duration::from_millis(100);

/// The parts of a node that belongs to a cluster. The dispatcher hands them their messages.
pub(crate) struct Attached {
    pub(crate) since: Moment,
    /// Whether the node has just joined, and has never been ready.
    pub(crate) joins: AtomicBool,
    /// Whether the node goes by all rights that were decided before it started.
    pub(crate) knows_rights: AtomicBool,
    pub(crate) transport: Arc<dyn Transport>,
    pub(crate) topology: Arc<TopologyCell>,
    pub(crate) members: Arc<Members>,
    pub(crate) strangers: Strangers,
    pub(crate) gate: Arc<OwnershipCheck>,
    pub(crate) calls: Arc<PeerCalls>,
    pub(crate) early: DeferredRequests,
    pub(crate) coordinator: Arc<Coordinator>,
    pub(crate) lists: Arc<Lists>,
    pub(crate) handoff: Arc<HintedHandoff>,
    pub(crate) scans: Arc<Scans>,
    /// Copies rows that this node has lost.
    pub(crate) refill: Arc<Copier>,
    pub(crate) anti_entropy: Arc<AntiEntropy>,
    pub(crate) reaper: Arc<TombstoneGc>,
    pub(crate) transfers: Arc<Transfers>,
    pub(crate) backups: Arc<Backups>,
    pub(crate) groups: GroupHandles,
}

/// Makes the node's report for a peer's request; `None` once the node is gone.
pub(crate) type Reporter = Box<dyn Fn(&[u8]) -> Option<bytes::Bytes> + Send + Sync>;

/// Takes messages before the node is attached: what arrives until then is lost, as on any network.
#[derive(Default)]
pub(crate) struct Dispatcher {
    pub(crate) attached: OnceLock<Attached>,
    pub(crate) reporter: OnceLock<Reporter>,
}

impl Dispatcher {
    /// Serves what waits for news of its keyspace when there is news.
    pub(crate) async fn run(self: Arc<Self>) {
        let Some(attached) = self.attached.get() else { return };
        let mut topologies = attached.topology.follow();
        let env = &attached.gate.replica.env;
        loop {
            tokio::select! { biased;
                Ok(()) = topologies.changed() => attached.serve_early(),
                () = env.sleep_until(env.now() + EXPIRY_INTERVAL) => {
                    for (from, message) in attached.early.take_expired() {
                        attached.refuse(from, &message, Refusal::NotServing);
                    }
                }
            }
        }
    }

    /// While this node hears no member lead the system group, asks the members that it knows who
    /// else is one: the leader may be a node that it has not heard of.
    pub(crate) async fn follow_members(self: Arc<Self>) {
        let Some(attached) = self.attached.get() else { return };
        let env = &attached.gate.replica.env;
        loop {
            env.sleep_until(env.now() + QUESTION_INTERVAL).await;
            if attached.groups.gateway.is_guarded() && attached.is_cut_off() {
                attached.ask_members().await;
            }
        }
    }
}

impl Inbox for Dispatcher {
    fn on_messages(&self, from: NodeId, messages: Vec<Message>) {
        let Some(attached) = self.attached.get() else { return };
        if attached.members.is_forgotten(from) {
            return;
        }
        let is_stranger = attached.is_stranger(from);
        if let Some(tracer) = attached.gate.replica.tracer.as_ref().filter(|_| !is_stranger) {
            tracer.on_messages(from, &messages);
        }
        for message in messages {
            if is_stranger {
                attached.on_stranger(from, message);
                continue;
            }
            if shows_leader(&message) {
                attached.strangers.note_leader(attached.gate.replica.env.now());
            }
            let Message::Report(Chore { request, body }) = message else {
                attached.on_message(from, message);
                continue;
            };
            if let Some(body) = self.reporter.get().and_then(|report| report(&body)) {
                attached.reply(from, Message::ReportReply(Chore { request, body }));
            }
        }
    }

    fn on_connected(&self, peer: NodeId) {
        let Some(attached) = self.attached.get() else { return };
        attached.members.on_stream();
        attached.gate.replica.clock.on_connected(&*attached.transport, peer);
        attached.handoff.on_reachable(peer);
        attached.refill.wake();
        attached.transfers.copier.wake();
    }

    fn on_disconnected(&self, peer: NodeId) {
        let Some(attached) = self.attached.get() else { return };
        attached.members.on_stream();
        attached.coordinator.on_disconnected(peer);
        attached.calls.on_disconnected(peer);
        attached.groups.gateway.on_disconnected(peer);
        attached.handoff.on_disconnected(peer);
        attached.early.on_disconnected(peer);
    }
}

impl Completions for Dispatcher {
    fn on_committed(&self, reply_to: ReplyTo, outcome: Result<Committed, Refusal>) {
        let Some(attached) = self.attached.get() else { return };
        match reply_to {
            ReplyTo::Own(request, _) => {
                let own = attached.gate.own;
                if let Some(tracer) = &attached.gate.replica.tracer {
                    tracer.on_written_here(request, outcome.as_ref().err());
                }
                let stored = outcome.map(|committed| committed.stored);
                attached.coordinator.on_write_reply(own, request, stored);
            }
            ReplyTo::Peer(peer, request, _) => {
                attached.acknowledge(peer, request, outcome.map(|committed| committed.stored));
            }
            ReplyTo::Minted(peer, request) => attached.tell_minted(peer, request, minted(outcome)),
            // Who stopped waiting learns it by a read.
            ReplyTo::Writer(writer) => drop(writer.send(minted(outcome))),
            // Who stopped waiting does not need to hear.
            ReplyTo::Waiter(waiter) => drop(waiter.send(outcome.map(drop))),
            ReplyTo::Nobody => {}
        }
    }
}

impl Attached {
    /// Whether this node may have missed what the system group has decided lately: it neither leads
    /// that group nor hears a member lead it.
    fn is_cut_off(&self) -> bool {
        let now = self.gate.replica.env.now();
        if self.groups.gateway.census().leads_system {
            self.strangers.note_leader(now);
        }
        self.strangers.is_silent(now)
    }

    async fn ask_members(&self) {
        for (node, _) in self.members.others() {
            if self.is_stranger(node) || !self.transport.is_connected(node) {
                continue;
            }
            if let Some(told) = self.groups.system.heard_by(node).await {
                self.strangers.learn(told);
            }
        }
    }

    /// Whether a node is no member, or does not show a member's key, as far as this one has heard.
    /// Where rights are not checked, nobody is a stranger: whoever comes may do everything.
    fn is_stranger(&self, node: NodeId) -> bool {
        let Some(state) = self.groups.gateway.guarded() else { return false };
        !(self.strangers.is_member(&state, node) && self.transport.is_known(node))
    }

    /// Takes a stranger's message, or refuses it.
    fn on_stranger(&self, from: NodeId, message: Message) {
        let is_taken = match when_taken(from, &message) {
            Taken::Always => true,
            Taken::IfEnrolled => self.transport.is_known(from),
            Taken::Never => false,
        };
        if is_taken {
            return self.on_message(from, message);
        }
        // Every node tells the time to all that it is connected to.
        if !matches!(message, Message::Time(_) | Message::Trace(..)) {
            self.gate.replica.metrics.strangers_refused.inc();
            self.strangers.tell_refused(from, self.gate.replica.env.now());
            self.refuse(from, &message, Refusal::NotServing);
        }
    }

    fn on_message(&self, from: NodeId, message: Message) {
        if let Some((Owner::Call, _)) = message.answers().and_then(Owner::of) {
            return self.calls.on_reply(from, message);
        }
        match message {
            Message::Time(told) => {
                self.gate.replica.clock.on_told(&*self.transport, from, told);
            }
            Message::Write(_) | Message::Mint(_) | Message::Read(_) => {
                self.on_request(from, message);
            }
            Message::WriteReply(WriteReply { request, outcome }) => {
                self.coordinator.on_write_reply(from, request, outcome);
            }
            Message::ReadReply(reply) => self.coordinator.on_read_reply(from, reply),
            Message::TreeAsk(ask) => self.anti_entropy.serve(from, ask),
            Message::Scan(scan) => self.scans.serve(from, scan),
            Message::List(list) => self.lists.serve(from, list),
            Message::Group(message) => self.groups.gateway.push(Event::Message(from, message)),
            Message::Forward(forward) => self.on_forward(from, forward),
            Message::Snapshot(chunk) => self.groups.gateway.push(Event::Snapshot(from, chunk)),
            Message::SnapshotReply(reply) => self.groups.gateway.push(Event::SnapshotReply(reply)),
            Message::Chore(chore) => self.on_chore(from, chore),
            // The tracer has seen it, if there is one.
            Message::Trace(..) => {}
            // Each of them answers a call, and this node has made none like it.
            Message::MintReply(_)
            | Message::TreeReply(_)
            | Message::ScanReply(_)
            | Message::ListReply(_)
            | Message::ForwardReply(_)
            | Message::ChoreReply(_)
            | Message::ReportReply(_) => {}
            // The dispatcher has answered it.
            Message::Report(_) => {}
        }
    }

    fn on_forward(&self, from: NodeId, forward: Forward) {
        let request = forward.request;
        let answer = |outcome| {
            self.reply(from, Message::ForwardReply(ForwardReply { request, outcome }));
        };
        if let Ask::Propose(command) = &forward.ask
            && let Some(refused) = refuse_command(forward.group, command)
        {
            let what = format!("a command for group {}", forward.group);
            self.gate.replica.health.note_unsound(from, &what);
            answer(Ok(Told::Proposed(refused)));
        } else if let Err(refusal) = self.groups.client.serve(from, forward) {
            answer(Err(refusal));
        }
    }

    /// Does a chore for a peer, however long it takes. The peer waits as long as the stream stands,
    /// so the result is sent as soon as there is room for it.
    fn on_chore(&self, from: NodeId, Chore { request, body }: Chore) {
        let backups = Arc::clone(&self.backups);
        let transport = Arc::clone(&self.transport);
        let env = Arc::clone(&self.gate.env);
        self.gate.tasks.spawn_until_stop(async move {
            let body = backups.serve(&body).await.into();
            let reply = Message::ChoreReply(Chore { request, body });
            let send = || transport.send(from, Class::Transfer, reply.clone());
            while let Err(SendError::QueueFull { .. }) = send() {
                env.sleep_until(env.now() + RETRY).await;
            }
        });
    }

    /// Serves a request for rows, or refuses it. One that may be right by what this node has not
    /// heard yet, of its keyspace or of the ring, waits for the news.
    fn on_request(&self, from: NodeId, message: Message) {
        let topology = self.topology.load();
        let outcome = match &message {
            Message::Write(write) => self.on_write(from, write, &topology),
            Message::Mint(mint) => self.on_mint(from, mint, &topology),
            Message::Read(read) => self.on_read(from, read, &topology),
            _ => Ok(()),
        };
        match outcome {
            Ok(()) => {}
            Err(Turned::Away(refusal)) => self.refuse(from, &message, refusal),
            Err(Turned::Early) => match self.early.keep(from, message) {
                Err(message) => self.refuse(from, &message, Refusal::NotServing),
                // The news may have come in between.
                Ok(()) if !Arc::ptr_eq(&topology, &self.topology.load()) => self.serve_early(),
                Ok(()) => {}
            },
        }
    }

    fn refuse(&self, from: NodeId, message: &Message, refusal: Refusal) {
        let reply = match message {
            Message::Write(write) => return self.acknowledge(from, write.request, Err(refusal)),
            Message::Mint(mint) => return self.tell_minted(from, mint.request, Err(refusal)),
            Message::Read(Read { request, .. }) => {
                Message::ReadReply(ReadReply { request: *request, outcome: Err(refusal) })
            }
            Message::List(List { request, .. }) => {
                Message::ListReply(ListReply { request: *request, outcome: Err(refusal) })
            }
            Message::Scan(scan) => Message::ScanReply(scans::refused(scan.request, refusal)),
            Message::TreeAsk(ask) => Message::TreeReply(answering::refused(ask.request, refusal)),
            Message::Forward(Forward { request, .. }) => {
                let outcome = Err(ForwardRefusal::NotServing);
                Message::ForwardReply(ForwardReply { request: *request, outcome })
            }
            _ => return,
        };
        self.reply(from, reply);
    }

    fn serve_early(&self) {
        for (from, message) in self.early.take() {
            self.on_message(from, message);
        }
    }

    fn on_write(&self, from: NodeId, write: &Write, topology: &Topology) -> Result<(), Turned> {
        topology.check_keyspace(write.row.keyspace)?;
        check_key(&write.row.key)?;
        let partition = topology.ring.partition_of(&write.row.key);
        let Write { request, row, epoch, hint_for, seen, class, time_left } = write.clone();
        let reply_to = ReplyTo::Peer(from, request, seen);
        let Some(target) = hint_for else {
            return self.gate.write(row, partition, epoch, (class, time_left), reply_to);
        };
        if !is_sound(row.keyspace.merge(), &row.record) {
            return Err(Turned::Away(Refusal::Corrupt));
        }
        let topology = self.topology.load();
        self.gate.check_age(topology.reap_floor(partition), &row.record, epoch, true)?;
        let admitted = topology.admits_hint(partition, epoch);
        let outcome = match (time_left.is_zero(), admitted) {
            (true, _) => Err(Refusal::Expired),
            (_, false) => Err(Refusal::StaleRing),
            _ => self.gate.replica.admit_stamp(&row),
        };
        let kept = outcome.and_then(|()| self.handoff.keep_durably(target, row, reply_to));
        kept.map_err(Turned::Away)
    }

    fn on_mint(&self, from: NodeId, mint: &Mint, topology: &Topology) -> Result<(), Turned> {
        topology.check_keyspace(mint.keyspace)?;
        check_key(&mint.key)?;
        if mint.time_left.is_zero() {
            return Err(Turned::Away(Refusal::Expired));
        }
        let partition = topology.ring.partition_of(&mint.key);
        self.gate.mint(partition, mint.clone(), ReplyTo::Minted(from, mint.request))
    }

    fn on_read(&self, from: NodeId, read: &Read, topology: &Topology) -> Result<(), Turned> {
        let Read { request, keyspace, epoch, want, time_left, .. } = *read;
        topology.check_keyspace(keyspace)?;
        if time_left.is_zero() {
            return Err(Turned::Away(Refusal::Expired));
        }
        let partition = topology.ring.partition_of(&read.key);
        let key = read.key.clone();
        let deadline = self.gate.replica.env.now() + time_left;
        let lookup = Lookup { keyspace, partition, key, want, epoch, deadline };
        let calls = Arc::clone(&self.calls);
        let answer = move |found: Result<Found, Turned>| {
            let reply = ReadReply { request, outcome: found.map_err(Turned::refusal) };
            calls.answer(from, Class::Client, Message::ReadReply(reply));
        };
        match self.gate.read(&lookup)? {
            Some(found) => answer(Ok(found)),
            None => self.gate.read_behind(lookup, answer),
        }
        Ok(())
    }

    fn tell_minted(&self, peer: NodeId, request: RequestId, outcome: Result<Record, Refusal>) {
        self.reply(peer, Message::MintReply(MintReply { request, outcome }));
    }

    fn acknowledge(&self, peer: NodeId, request: RequestId, outcome: Result<Stored, Refusal>) {
        if outcome == Err(Refusal::Corrupt) {
            self.gate.replica.health.note_unsound(peer, "a row");
        }
        self.reply(peer, Message::WriteReply(WriteReply { request, outcome }));
    }

    fn reply(&self, peer: NodeId, message: Message) {
        self.calls.answer(peer, Class::Client, message);
    }
}

/// Refuses to keep what no client could name.
fn check_key(key: &Key) -> Result<(), Turned> {
    let is_named = !key.0.is_empty() && std::str::from_utf8(&key.0).is_ok();
    if is_named { Ok(()) } else { Err(Turned::Away(Refusal::Corrupt)) }
}

/// The record that a mint has written, or the refusal.
fn minted(outcome: Result<Committed, Refusal>) -> Result<Record, Refusal> {
    outcome
        .map(|committed| committed.record.expect("invariant: what is minted is a row of siblings"))
}
