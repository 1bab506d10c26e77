//! Routes peer messages and WAL commit results to the components that handle them.

pub(crate) mod broadcast_gaps;
pub(crate) mod broadcasts;
mod client_work;
pub(crate) mod components;
mod forwarding;
pub(crate) mod leader_contact;
pub(crate) mod non_members;
mod state_fetch;

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    BroadcastOperation, BroadcastReply, CrdtUpdate, CrdtUpdateReply, Forward, ForwardReply,
    GroupRequest, GroupResponse, List, ListReply, Message, OpaqueMessage, Read, ReadKeys,
    ReadKeysReply, ReadReply, ReplicaRejection, RequestId, UpdatedRow, Write, WriteAck, WriteReply,
};
use coterie_core::quorum::gate::{Operation, Origin, RejectReason, Request};
use coterie_core::shard::ForwardRejection;
use coterie_core::types::{Moment, NodeId};
use coterie_core::version::merging::is_valid_record;
use coterie_net::transport::{Inbox, SendError};
use futures_util::future::BoxFuture;

pub(crate) use self::components::ClusterComponents;
use crate::broadcast::gaps::Gap;
use crate::context::progress::idle;
use crate::dispatcher::client_work::is_client_work;
use crate::dispatcher::non_members::{NonMemberAcceptPolicy, accept_policy_for_message};
use crate::machine::state::validate_command;
use crate::peers::pending::RequestKind;
use crate::quorum::anti_entropy::serving;
use crate::quorum::scans;
use crate::raft::events::DriverEvent;
use crate::replica::KeyLookup;
use crate::replica::committer::{CommitListener, CommittedWrite, ReplyTo};
use crate::replica::ownership_check::WriteRoute;
use crate::topology::Topology;

/// How often the node checks whether requests that are waiting for a newer topology have timed out.
const EXPIRY_INTERVAL: Duration = Duration::from_millis(100);

/// How long to wait before trying again to send the reply to a backup task, if the send queue is
/// full.
const SEND_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The node's topology and clock when a batch of peer messages arrived. Reading them once serves
/// all messages of the batch.
struct Arrival {
    /// A snapshot for routing. The local replica checks each request against the current topology.
    topology: Arc<Topology>,
    now: Moment,
}

/// A callback that builds this node's status report in response to a peer's encoded request. It
/// returns `None` once the node has been dropped.
pub(crate) type StatusReporter =
    Box<dyn Fn(&[u8]) -> Option<BoxFuture<'static, bytes::Bytes>> + Send + Sync>;

/// The node's [`Inbox`], which routes incoming peer messages to the components that handle them.
///
/// It is created before the node has joined a cluster, and drops all messages until the
/// [`ClusterComponents`] are set. To the senders, this looks like ordinary message loss.
#[derive(Default)]
pub(crate) struct Dispatcher {
    /// The node's cluster components, set once it has bootstrapped or joined a cluster.
    pub(crate) attached: OnceLock<ClusterComponents>,
    pub(crate) reporter: OnceLock<StatusReporter>,
}

impl Dispatcher {
    /// Retries deferred requests when the topology changes, and rejects them when they expire.
    ///
    /// The timer also drives the hang detector, which saves an idle node a second periodic wakeup.
    pub(crate) async fn run(self: Arc<Self>) {
        let Some(attached) = self.attached.get() else { return };
        let mut topologies = attached.topology.subscribe();
        let env = &attached.ownership.replica.env;
        loop {
            attached.ownership.replica.hangs.tick(env.now());
            tokio::select! { biased;
                Ok(()) = topologies.changed() => attached.retry_deferred_requests(),
                () = env.sleep_until(env.now() + EXPIRY_INTERVAL) => {
                    for (from, message) in attached.inbound.deferred.take_expired() {
                        attached.send_rejection(from, &message, ReplicaRejection::NotServing);
                    }
                }
            }
        }
    }

    /// Executes the broadcasts that peers have sent, and replies to them.
    pub(crate) async fn execute_broadcasts(self: Arc<Self>) {
        let Some(attached) = self.attached.get() else { return };
        loop {
            let queued = idle(attached.inbound.broadcasts.pop()).await;
            let broadcast = &queued.broadcast;
            let result =
                attached.subscriptions.execute(broadcast.namespace, &broadcast.operation).await;
            let reply = BroadcastReply { request: broadcast.request, result };
            attached.send_reply(queued.from, Message::BroadcastReply(reply));
            tokio::task::coop::consume_budget().await;
        }
    }
}

impl Inbox for Dispatcher {
    fn on_messages(&self, from: NodeId, messages: Vec<Message>) {
        let Some(attached) = self.attached.get() else { return };
        if attached.members.is_removed(from) {
            return;
        }
        let is_non_member = attached.is_non_member(from);
        if let Some(tracer) = attached.ownership.replica.tracer.as_ref().filter(|_| !is_non_member)
        {
            tracer.on_messages(from, &messages);
        }
        let arrival = attached.new_arrival();
        let state = &arrival.topology.state;
        let is_hidden = |id| state.keyspace(id).is_some_and(|keyspace| keyspace.hidden.is_some());
        if !is_non_member && messages.iter().any(|message| is_client_work(message, is_hidden)) {
            attached.ownership.replica.admission.pacing.on_client_request(arrival.now);
        }
        for message in messages {
            if is_non_member {
                attached.on_non_member_message(from, message, &arrival);
                continue;
            }
            attached.inbound.leader_contact.on_message(&message, arrival.now);
            let Message::Report(OpaqueMessage { request, body }) = message else {
                attached.on_message(from, message, &arrival);
                continue;
            };
            if let Some(report) = self.reporter.get().and_then(|report| report(&body)) {
                let calls = Arc::clone(&attached.calls);
                attached.ownership.tasks.spawn_until_stop(async move {
                    let reply = Message::ReportReply(OpaqueMessage { request, body: report.await });
                    calls.send_reply(from, TrafficClass::Client, reply);
                });
            }
        }
    }

    fn on_connected(&self, peer: NodeId) {
        let Some(attached) = self.attached.get() else { return };
        attached.members.on_connection_change();
        attached.rollback_detector.on_connected(peer);
        attached.ownership.replica.clock.on_connected(&*attached.transport, peer);
        attached.quorum.handoff.on_peer_reachable(peer);
        attached.quorum.anti_entropy.on_connected(peer);
        attached.quorum.refill.wake();
        attached.quorum.transfers.copier.wake();
    }

    fn on_disconnected(&self, peer: NodeId) {
        let Some(attached) = self.attached.get() else { return };
        attached.members.on_connection_change();
        attached.quorum.coordinator.on_disconnected(peer);
        attached.calls.on_disconnected(peer);
        attached.groups.gateway.on_disconnected(peer);
        attached.quorum.handoff.on_disconnected(peer);
        attached.inbound.deferred.on_disconnected(peer);
        attached.subscriptions.gaps.on_disconnected(peer);
    }
}

impl CommitListener for Dispatcher {
    fn on_committed(&self, reply_to: ReplyTo, outcome: Result<CommittedWrite, ReplicaRejection>) {
        let Some(attached) = self.attached.get() else { return };
        match reply_to {
            ReplyTo::Local(request, _) => {
                let local_id = attached.ownership.local_id;
                if let Some(tracer) = &attached.ownership.replica.tracer {
                    tracer.on_local_write_done(request, outcome.as_ref().err());
                }
                let stored = outcome.map(|committed| committed.stored);
                let now = attached.ownership.env.now();
                attached.quorum.coordinator.on_write_reply(local_id, request, stored, now);
            }
            ReplyTo::Peer(peer, request, _) => {
                attached.send_write_reply(peer, request, outcome.map(|committed| committed.stored));
            }
            ReplyTo::PeerCrdtUpdate(peer, request) => {
                attached.reply_to_crdt_update(peer, request, outcome.map(|it| it.updated))
            }
            // Sending fails only if the local caller has stopped waiting, for example after a
            // timeout. Ignore that: the client can still read the key to find out whether the
            // update was applied.
            ReplyTo::LocalCrdtUpdate(writer) => drop(writer.send(outcome.map(|it| it.updated))),
            // If the caller has stopped waiting, the result is not needed.
            ReplyTo::Waiter(waiter) => drop(waiter.send(outcome.map(drop))),
            ReplyTo::Discard | ReplyTo::NextRow => {}
        }
    }
}

impl ClusterComponents {
    fn new_arrival(&self) -> Arrival {
        Arrival { topology: self.topology.load(), now: self.ownership.env.now() }
    }

    /// Returns whether `node` must be treated as a non-member: it is not in the member list, or its
    /// TLS certificate does not have the public key registered for that member. Always false if
    /// authentication is disabled.
    fn is_non_member(&self, node: NodeId) -> bool {
        let Some(state) = self.groups.gateway.system_state_if_auth_enabled() else { return false };
        !(state.members().contains_key(&node) && self.transport.has_registered_key(node))
    }

    /// Handles a message from a node that is not a cluster member. Only message types that
    /// [`accept_policy_for_message`] allows from non-members are processed, and all others are
    /// rejected.
    fn on_non_member_message(&self, from: NodeId, message: Message, arrival: &Arrival) {
        let is_allowed = match accept_policy_for_message(from, &message) {
            NonMemberAcceptPolicy::Always => true,
            NonMemberAcceptPolicy::IfEnrolled => self.transport.has_registered_key(from),
            NonMemberAcceptPolicy::Never => false,
        };
        if is_allowed {
            return self.on_message(from, message, arrival);
        }
        // Nodes send clock readings, run reports and trace contexts to any connected peer, even if
        // they are not members yet. Drop those messages without logging or counting a rejection.
        if !matches!(message, Message::ClockReading(_) | Message::RunReport(_) | Message::Trace(..))
        {
            self.ownership.replica.metrics.non_member_messages_rejected.inc();
            if self.inbound.non_member_warnings.lock().try_acquire(arrival.now) {
                tracing::warn!(
                    node = %from,
                    "rejected a request from a non-member: the sender is not in this node's member \
                     list, or its TLS certificate does not match a public key that the cluster has \
                     registered for it; this is harmless if the sender has just joined"
                );
            }
            self.send_rejection(from, &message, ReplicaRejection::NotServing);
        }
    }

    /// Routes a message from a peer to the component that handles it.
    fn on_message(&self, from: NodeId, message: Message, arrival: &Arrival) {
        if let Some((RequestKind::Call, _)) =
            message.replied_request_id().and_then(RequestKind::split_request_id)
        {
            return self.calls.on_reply(from, message);
        }
        match message {
            Message::ClockReading(reading) => {
                self.ownership.replica.clock.on_peer_clock_reading(&*self.transport, from, reading);
            }
            Message::RunReport(report) => self.rollback_detector.on_report(from, report),
            Message::Write(_) | Message::CrdtUpdate(_) | Message::Read(_) => {
                self.on_replica_request(from, message, arrival);
            }
            Message::WriteReply(WriteReply { request, outcome }) => {
                self.quorum.coordinator.on_write_reply(from, request, outcome, arrival.now);
            }
            Message::FanOutWrite(fan_out) => self.on_fan_out_write(from, *fan_out, arrival),
            Message::ForwardedWrite(forwarded) => self.on_forwarded_write(*forwarded, arrival),
            Message::FanOutFailure(failure) => {
                self.quorum.coordinator.on_fan_out_failure(from, &failure, arrival.now);
            }
            Message::ReadReply(reply) => {
                self.quorum.coordinator.on_read_reply(from, reply, arrival.now)
            }
            Message::ReadKeys(read) => self.on_read_keys(from, read),
            Message::AntiEntropy(request) => self.quorum.anti_entropy.on_request(from, request),
            Message::Scan(scan) => self.quorum.scans.serve_scan_request(from, scan),
            Message::List(list) => self.quorum.lists.serve_page_request(from, list),
            Message::Feed(request) => self.quorum.feeds.on_request(from, request),
            Message::Group(message) => {
                self.groups.gateway.push_event(DriverEvent::Message(from, message))
            }
            Message::NodeHeartbeat(heartbeat) => {
                self.groups.gateway.push_event(DriverEvent::NodeHeartbeat(from, heartbeat))
            }
            Message::Forward(forward) => self.on_forward(from, forward),
            Message::Snapshot(chunk) => {
                self.groups.gateway.push_event(DriverEvent::Snapshot(from, chunk))
            }
            Message::SnapshotReply(reply) => {
                self.groups.gateway.push_event(DriverEvent::SnapshotReply(reply))
            }
            Message::SystemRevision(OpaqueMessage { request, .. }) => {
                let state = self.groups.gateway.durable_system_state();
                let revision = state.map_or(0, |state| state.revision());
                let body = revision.to_be_bytes().to_vec().into();
                self.send_reply(
                    from,
                    Message::SystemRevisionReply(OpaqueMessage { request, body }),
                );
            }
            Message::Ping(request) => self.send_reply(from, Message::Pong(request)),
            Message::WritePressure(pressure) => {
                self.write_pacer.on_report(from, pressure, arrival.now)
            }
            Message::SystemState(request) => self.on_system_state_request(from, &request),
            Message::Broadcast(broadcast) => {
                let gap = Gap { node: self.ownership.local_id, namespace: broadcast.namespace };
                let is_publish = matches!(broadcast.operation, BroadcastOperation::Publish(_));
                if !self.inbound.broadcasts.try_push(from, *broadcast) {
                    self.ownership.replica.metrics.broadcasts_dropped.inc();
                    if is_publish {
                        self.subscriptions.gaps.add(gap);
                    }
                }
            }
            Message::BackupTask(task) => self.on_backup_task(from, task),
            // Trace contexts were already passed to the tracer in `Dispatcher::on_messages`, if
            // tracing is enabled.
            Message::Trace(..) => {}
            // Replies to requests made through `PeerCalls` were already handled at the top of this
            // function. A reply that reaches this point has no request waiting for it, so drop it.
            Message::CrdtUpdateReply(_)
            | Message::ReadKeysReply(_)
            | Message::AntiEntropyReply(_)
            | Message::ScanReply(_)
            | Message::ListReply(_)
            | Message::FeedReply(_)
            | Message::ForwardReply(_)
            | Message::BackupTaskReply(_)
            | Message::BroadcastReply(_)
            | Message::SystemRevisionReply(_)
            | Message::SystemStateReply(_)
            | Message::ReportReply(_)
            | Message::Pong(_) => {}
            // Report requests were already handled in `Dispatcher::on_messages`.
            Message::Report(_) => {}
        }
    }

    /// Handles a request that a peer forwarded to a Raft group on this node.
    fn on_forward(&self, from: NodeId, forward: Forward) {
        let request = forward.request;
        let respond = |outcome| {
            self.send_reply(from, Message::ForwardReply(ForwardReply { request, outcome }));
        };
        if let GroupRequest::Propose(command, _) = &forward.operation
            && let Some(rejected) = validate_command(forward.group, command)
        {
            let description = format!("a command for group {}", forward.group);
            self.ownership.replica.health.record_protocol_violation(from, &description);
            respond(Ok(GroupResponse::Proposed(rejected)));
        } else if let Err(rejection) = self.groups.client.serve_forwarded_request(from, forward) {
            respond(Err(rejection));
        }
    }

    /// Runs a backup task for a peer in the background, and sends the result back.
    ///
    /// The peer has no timeout for the task: it waits until the reply arrives or the connection
    /// closes. The reply must therefore not be dropped, and sending is retried while the send queue
    /// is full.
    fn on_backup_task(&self, from: NodeId, OpaqueMessage { request, body }: OpaqueMessage) {
        let backups = Arc::clone(&self.backups);
        let transport = Arc::clone(&self.transport);
        let env = Arc::clone(&self.ownership.env);
        self.ownership.tasks.spawn_until_stop(async move {
            let body = backups.run_encoded_task(&body).await.into();
            let reply = Message::BackupTaskReply(OpaqueMessage { request, body });
            let send = || transport.send(from, TrafficClass::Transfer, reply.clone());
            while let Err(SendError::QueueFull { .. }) = send() {
                env.sleep_until(env.now() + SEND_RETRY_INTERVAL).await;
            }
        });
    }

    /// Serves or rejects a replica request. The request may refer to a keyspace or a ring version
    /// (epoch) that this node does not know yet. In that case the request is deferred until the
    /// node's topology is updated.
    fn on_replica_request(&self, from: NodeId, message: Message, arrival: &Arrival) {
        let topology = &arrival.topology;
        if self.needs_newer_topology(&message, topology) {
            return self.defer_request(from, message, topology);
        }
        let outcome = match message {
            // The write is consumed, so that its row moves to the commit queue without a clone.
            Message::Write(write) => {
                let request = write.request;
                if let Err(rejection) = self.on_write(from, write, topology) {
                    self.send_write_reply(from, request, Err(rejection));
                }
                return;
            }
            Message::CrdtUpdate(ref update) => self.on_crdt_update(from, update, topology),
            Message::Read(ref read) => self.on_read(from, read, arrival),
            _ => Ok(()),
        };
        if let Err(rejection) = outcome {
            self.send_rejection(from, &message, rejection);
        }
    }

    /// Returns whether a replica request refers to a keyspace that `topology` does not have yet, or
    /// was routed with a newer ring that may assign its key to this node.
    fn needs_newer_topology(&self, message: &Message, topology: &Topology) -> bool {
        let (operation, keyspace, key, epoch) = match message {
            Message::Write(Write { rows, epoch, hint_for, .. }) => {
                let operation =
                    if hint_for.is_some() { Operation::StoreHint } else { Operation::Write };
                (operation, rows.first.keyspace, &rows.first.key, *epoch)
            }
            Message::CrdtUpdate(CrdtUpdate { keyspace, updates, epoch, .. }) => {
                let Some((key, _)) = updates.first() else { return false };
                (Operation::Update, *keyspace, key, *epoch)
            }
            Message::Read(Read { keyspace, key, epoch, .. }) => {
                (Operation::Read, *keyspace, key, *epoch)
            }
            _ => return false,
        };
        // Most requests need not pass the gate twice.
        if epoch <= topology.epoch && topology.placement(keyspace).is_some() {
            return false;
        }
        let location = (keyspace, topology.ring.partition_of(key));
        let request = Request::new(operation, Origin::Client, location, epoch);
        self.ownership.check_in(topology, &request) == Err(RejectReason::TopologyBehind)
    }

    /// Defers a request until this node has a newer topology than `topology`. Rejects the request
    /// if too many are deferred.
    fn defer_request(&self, from: NodeId, message: Message, topology: &Arc<Topology>) {
        match self.inbound.deferred.defer(from, message) {
            Err(message) => self.send_rejection(from, &message, ReplicaRejection::NotServing),
            // If the topology changed just before the request was deferred, the change
            // notification did not cover this request. Retry the deferred requests now.
            Ok(()) if !Arc::ptr_eq(topology, &self.topology.load()) => {
                self.retry_deferred_requests()
            }
            Ok(()) => {}
        }
    }

    /// Sends the error reply that matches the type of `message`.
    fn send_rejection(&self, from: NodeId, message: &Message, rejection: ReplicaRejection) {
        let reply = match message {
            Message::Write(write) => {
                return self.send_write_reply(from, write.request, Err(rejection));
            }
            Message::FanOutWrite(fan_out) => {
                return self.reject_fan_out_write(from, fan_out, rejection);
            }
            Message::CrdtUpdate(update) => {
                return self.reply_to_crdt_update(from, update.request, Err(rejection));
            }
            Message::Read(Read { request, .. }) => {
                Message::ReadReply(ReadReply { request: *request, outcome: Err(rejection) })
            }
            Message::ReadKeys(ReadKeys { request, .. }) => {
                Message::ReadKeysReply(ReadKeysReply { request: *request, results: Vec::new() })
            }
            Message::List(List { request, .. }) => {
                Message::ListReply(ListReply { request: *request, outcome: Err(rejection) })
            }
            Message::Scan(scan) => {
                Message::ScanReply(scans::rejection_reply(scan.request, rejection))
            }
            Message::AntiEntropy(query) => serving::rejection_reply(query.request, rejection),
            Message::Forward(Forward { request, .. }) => {
                let outcome = Err(ForwardRejection::NotServing);
                Message::ForwardReply(ForwardReply { request: *request, outcome })
            }
            _ => return,
        };
        self.send_reply(from, reply);
    }

    fn retry_deferred_requests(&self) {
        for (from, message) in self.inbound.deferred.take_all() {
            self.on_message(from, message, &self.new_arrival());
        }
    }

    /// Applies a peer's write to the local replica, or stores it as a hint if it is meant for
    /// another node.
    fn on_write(
        &self,
        from: NodeId,
        write: Write,
        topology: &Topology,
    ) -> Result<(), ReplicaRejection> {
        let Write { request, rows, epoch, hint_for, seen, class, time_left, unverified } = write;
        let origin =
            RequestKind::origin_of_write(request, class).ok_or(ReplicaRejection::NotServing)?;
        let is_chunk = origin == Origin::Client && hint_for.is_none() && rows.is_valid_chunk();
        if !is_chunk && !rows.has_valid_keys(|key| topology.ring.partition_of(key)) {
            return Err(ReplicaRejection::Corrupt);
        }
        let partition = topology.ring.partition_of(&rows.first.key);
        let route = WriteRoute { origin, partition, epoch, sender: unverified, class, time_left };
        let reply_to = ReplyTo::Peer(from, request, seen);
        let Some(target) = hint_for else { return self.ownership.write(rows, route, reply_to) };
        // This node is a fallback, and holds the write on behalf of `target`.
        if !rows
            .iter()
            .all(|row| is_valid_record(rows.first.keyspace.merge_strategy(), &row.record))
        {
            return Err(ReplicaRejection::Corrupt);
        }
        if time_left.is_zero() {
            return Err(ReplicaRejection::Expired);
        }
        self.ownership.advance_clock_past_rows(&rows)?;
        self.quorum.handoff.store_hint_durably(target, rows, route, reply_to)
    }

    /// Validates a peer's CRDT update, and applies it to the local replica.
    fn on_crdt_update(
        &self,
        from: NodeId,
        update: &CrdtUpdate,
        topology: &Topology,
    ) -> Result<(), ReplicaRejection> {
        let Some((key, _)) = update.updates.first() else {
            return Err(ReplicaRejection::Corrupt);
        };
        if update.time_left.is_zero() {
            return Err(ReplicaRejection::Expired);
        }
        let partition = topology.ring.partition_of(key);
        self.ownership.apply_crdt_update(
            partition,
            update.clone(),
            ReplyTo::PeerCrdtUpdate(from, update.request),
        )
    }

    /// Serves a peer's read from the local replica.
    fn on_read(
        &self,
        from: NodeId,
        read: &Read,
        arrival: &Arrival,
    ) -> Result<(), ReplicaRejection> {
        let topology = &arrival.topology;
        let Read { request, keyspace, epoch, time_left, floor, .. } = *read;
        let origin = match RequestKind::split_request_id(request) {
            Some((RequestKind::Read, _)) => Origin::Client,
            _ => Origin::Internal,
        };
        if time_left.is_zero() {
            return Err(ReplicaRejection::Expired);
        }
        let partition = topology.ring.partition_of(&read.key);
        let key = read.key.clone();
        let deadline = arrival.now + time_left;
        let want = read.mode.clone();
        let lookup = KeyLookup { keyspace, partition, key, want, origin, epoch, floor, deadline };
        let reply = move |outcome| Message::ReadReply(ReadReply { request, outcome });
        match self.ownership.read(&lookup)? {
            Some(found) => self.send_reply(from, reply(Ok(found))),
            None => {
                let calls = Arc::clone(&self.calls);
                self.ownership.queue_read(lookup, move |found| {
                    calls.send_reply(from, TrafficClass::Client, reply(found));
                });
            }
        }
        Ok(())
    }

    fn on_read_keys(&self, from: NodeId, read: ReadKeys) {
        let request = read.request;
        let calls = Arc::clone(&self.calls);
        self.ownership.read_keys(read, move |results| {
            let reply = Message::ReadKeysReply(ReadKeysReply { request, results });
            calls.send_reply(from, TrafficClass::Client, reply);
        });
    }

    fn reply_to_crdt_update(
        &self,
        peer: NodeId,
        request: RequestId,
        outcome: Result<Vec<UpdatedRow>, ReplicaRejection>,
    ) {
        self.send_reply(peer, Message::CrdtUpdateReply(CrdtUpdateReply { request, outcome }));
    }

    fn send_write_reply(
        &self,
        peer: NodeId,
        request: RequestId,
        outcome: Result<WriteAck, ReplicaRejection>,
    ) {
        if outcome == Err(ReplicaRejection::Corrupt) {
            self.ownership.replica.health.record_protocol_violation(peer, "a row");
        }
        self.send_reply(peer, Message::WriteReply(WriteReply { request, outcome }));
    }

    fn send_reply(&self, peer: NodeId, message: Message) {
        self.calls.send_reply(peer, TrafficClass::Client, message);
    }
}
