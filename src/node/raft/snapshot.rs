//! Sends and receives snapshots.
//!
//! [`OutgoingSnapshot`] implements the sender's logic, and [`crate::raft::snapshot::incoming`] the
//! receiver's. This module connects both to the network, the WAL and the Raft core.

pub(crate) mod incoming;
pub(crate) mod outgoing;
pub(crate) mod source;

use std::collections::VecDeque;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{ChunkRoute, Message, SnapshotChunk, SnapshotRejection, SnapshotReply};
use coterie_core::plant;
use coterie_core::raft::entry::LogStart;
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Row};
use coterie_storage::store::StoreError;

use crate::machine::state::is_valid_snapshot_row;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::{DriverEvent, FetchedRows};
use crate::raft::host::GroupHost;
use crate::raft::leadership::LeaderBalancer;
use crate::raft::open;
use crate::raft::snapshot::incoming::{ChunkAction, wal_records_for_chunk};
use crate::raft::snapshot::outgoing::{OutgoingSnapshot, SnapshotStep};
use crate::raft::snapshot::source::{SnapshotLimits, SnapshotSource};
use crate::replica::group_rows::{GroupError, RowsMarker, read_applied_state};

/// Maximum number of snapshots that a node sends concurrently.
const MAX_OUTGOING_SNAPSHOTS: usize = 4;

/// The most changed rows that an outgoing snapshot keeps in memory, as a number of chunks.
const MAX_HELD_CHUNKS: usize = 64;

/// Identifies an outgoing snapshot by its group and the receiving replica.
type OutgoingSnapshotKey = (GroupId, ReplicaId);

/// Performs the snapshot transfers of one driver. The state of an outgoing snapshot is kept in the
/// host, and that of an incoming one in the receiving replica.
pub(crate) struct Snapshots<'a> {
    pub(crate) deps: &'a RaftDriverDependencies,
    pub(crate) host: &'a mut GroupHost,
}

impl Snapshots<'_> {
    /// Starts sending a snapshot to a replica, if possible.
    pub(crate) fn start_outgoing_snapshot(&mut self, group: GroupId, to: ReplicaId) {
        if self.host.snapshots.contains_key(&(group, to)) {
            // The end of that transfer also completes this request.
            return;
        }
        let max_snapshots = self.deps.share_of_limit(MAX_OUTGOING_SNAPSHOTS);
        if self.host.snapshots.len() >= max_snapshots {
            self.cancel_one_snapshot_to_a_node_that_is_down();
        }
        let Some(replica) = self.host.group(group) else { return };
        let Some(node) = replica.node_of(to) else { return };
        let is_full = self.host.snapshots.len() >= max_snapshots;
        // Corrupt rows must not replace those of a voter, which may be the last intact copy. A
        // learner may receive them, so that the group can still move. Its own scan then fails too.
        let is_unfit = replica.installing
            || replica.is_suspect()
            || (replica.has_failed_verification() && replica.raft.log().membership().is_voter(to));
        if is_full || is_unfit {
            // Report the transfer as failed, so that the Raft core requests the snapshot again when
            // it next receives a message from `to`.
            return self.end_outgoing_snapshot((group, to), None);
        }
        let source =
            SnapshotSource::new(replica, self.keyspaces_of_group(group), self.snapshot_limits());
        let route = ChunkRoute { group, from: replica.replica, to };
        let memory = self.deps.local.admission.memory.copies.new_reservation();
        let outgoing =
            OutgoingSnapshot::new(node, self.deps.local.env.random(), route, source, memory);
        self.host.snapshots.insert((group, to), outgoing);
        self.deps.local.metrics.group_snapshots_sent.inc();
        tracing::info!(%group, replica = %to, %node, "sending a snapshot");
        self.send_chunks((group, to));
    }

    /// Returns the limits of an outgoing snapshot. All snapshots of a node together hold at most as
    /// many bytes as its Raft logs, whose limit follows `--memory`.
    fn snapshot_limits(&self) -> SnapshotLimits {
        let chunk_bytes = self.host.limits.snapshot_chunk_bytes;
        let share =
            self.host.limits.max_log_bytes / self.deps.share_of_limit(MAX_OUTGOING_SNAPSHOTS);
        let max_held_bytes = chunk_bytes.saturating_mul(MAX_HELD_CHUNKS).min(share);
        SnapshotLimits { chunk_bytes, max_held_bytes }
    }

    /// Frees a slot for another snapshot, by canceling one that is only waiting to be resumed.
    fn cancel_one_snapshot_to_a_node_that_is_down(&mut self) {
        let topology = self.deps.topology.load();
        let waiting = self.host.snapshots.iter().find(|(_, it)| !topology.up.contains(&it.node));
        let waiting = waiting.map(|(key, _)| *key);
        if let Some(key) = waiting {
            self.end_outgoing_snapshot(key, None);
        }
    }

    /// Records that a group has changed `rows`, so that its outgoing snapshots send those rows
    /// again.
    pub(crate) fn record_changed_rows(&mut self, group: GroupId, rows: &[Row]) {
        let group_range = (group, ReplicaId(0))..=(group, ReplicaId(u64::MAX));
        for (_, outgoing) in self.host.snapshots.range_mut(group_range) {
            outgoing.source.record_changes(rows);
        }
    }

    /// Advances every outgoing snapshot, and cancels those that are no longer needed.
    pub(crate) fn advance_outgoing_snapshots(&mut self) {
        for key in self.host.snapshots.keys().copied().collect::<Vec<_>>() {
            let (group, to) = key;
            let is_needed = self.host.group(group).is_some_and(|replica| {
                replica.raft.is_leader() && replica.raft.log().membership().contains(to)
            });
            // Only a transfer that has made progress is worth resuming. Otherwise a new one starts
            // when the replica next contacts this leader.
            let is_worth_keeping = self.host.snapshots.get(&key).is_some_and(|outgoing| {
                outgoing.has_progressed() || self.deps.transport.is_connected(outgoing.node)
            });
            match is_needed && is_worth_keeping {
                true => self.send_chunks(key),
                false => self.end_outgoing_snapshot(key, None),
            }
        }
    }

    pub(crate) fn on_chunk_reply(&mut self, reply: &SnapshotReply) {
        let key = (reply.group, reply.from);
        let now = self.host.now;
        if reply.outcome == Err(SnapshotRejection::SnapshotNeeded) {
            if let Some(replica) = self.host.groups.get_mut(&reply.group) {
                replica.snapshot_requests += 1;
            }
            return self.start_outgoing_snapshot(reply.group, reply.from);
        }
        let outgoing = self.host.snapshots.get_mut(&key).filter(|it| it.transfer == reply.transfer);
        let Some(outgoing) = outgoing else { return };
        match reply.outcome {
            Ok(()) => match outgoing.on_ack(reply.next, now) {
                Some(through) => self.end_outgoing_snapshot(key, Some(through)),
                None => self.send_chunks(key),
            },
            Err(SnapshotRejection::Overloaded) => outgoing.on_overloaded(now),
            // Nothing to do: the rejected chunk stays unacknowledged, so it is resent after a
            // timeout.
            Err(SnapshotRejection::ChecksumMismatch) => {}
            Err(_) => self.end_outgoing_snapshot(key, None),
        }
    }

    /// Requests a snapshot from the leader for each local replica that has corrupt or partly
    /// installed rows.
    ///
    /// A replica that is already receiving a snapshot is skipped, unless that transfer has stalled.
    pub(crate) fn request_snapshots_for_corrupt_replicas(&mut self) {
        let now = self.host.now;
        for group in self.host.groups.values_mut() {
            group.incoming.take_if(|incoming| {
                !group.finishing_snapshot && incoming.is_from_former_leader(group.raft.leader())
            });
            let is_receiving = group.incoming.as_ref().is_some_and(|it| !it.is_stalled(now));
            if !group.installing || is_receiving {
                continue;
            }
            let Some(leader) = group.raft.leader() else { continue };
            let Some(node) = group.node_of(leader) else { continue };
            let reply = SnapshotReply {
                group: group.id,
                to: leader,
                from: group.replica,
                transfer: 0,
                next: 0,
                outcome: Err(SnapshotRejection::SnapshotNeeded),
            };
            // If this snapshot request is lost, the next housekeeping round sends it again.
            self.deps.send(node, TrafficClass::Transfer, Message::SnapshotReply(reply));
        }
    }

    pub(crate) fn on_snapshot_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let group = chunk.group;
        let now = self.host.now;
        let is_overloaded = !self.host.has_capacity_for_catching_up(group, 0);
        let is_valid = chunk.rows.iter().all(|row| is_valid_snapshot_row(group, row));
        if !is_valid {
            let description = format!("a snapshot row for group {group}");
            self.deps.local.health.record_protocol_violation(from, &description);
        }
        let replica = self.host.replica_mut(group, chunk.to).filter(|_| is_valid);
        let unwanted = ChunkAction::Reply(Err(SnapshotRejection::NotNeeded));
        match replica
            .map_or(unwanted, |replica| replica.check_snapshot_chunk(&chunk, is_overloaded, now))
        {
            ChunkAction::Accept => self.accept_chunk(from, chunk),
            ChunkAction::Wait => {}
            ChunkAction::Reply(expected) => self.reply_to_chunk(from, &chunk, expected),
        }
    }

    /// Adds an accepted chunk to the next WAL batch. The chunk is acknowledged once that batch is
    /// durable.
    fn accept_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let group = chunk.group;
        let clock = &self.deps.local.clock;
        let marked_at = clock.next_timestamp(None);
        let cleared_at = clock.next_timestamp(None);
        let max_record_bytes = self.host.limits.max_record_bytes;
        let mut records = wal_records_for_chunk(&chunk, marked_at, cleared_at, max_record_bytes);
        // This replica may have led the group a moment ago. The snapshots that it is still sending
        // would lack the rows that are dropped now.
        self.host.snapshots.retain(|(sending, _), _| *sending != group);
        let Some(replica) = self.host.group_mut(group) else { return };
        replica.installing = true;
        // The snapshot's last chunk also moves the start of the Raft log. Pause the Raft core until
        // the WAL record for the new log start is durable.
        if let Some(start) = &chunk.start {
            replica.finishing_snapshot = true;
            records.push(replica.log_start_wal_record((**start).clone()));
        }
        self.host.queue_wal_records(records);
        self.host.on_catch_up_accepted(group);
        self.host.next_batch.chunk_bytes += chunk.rows.iter().map(Row::cost_bytes).sum::<usize>();
        self.host.next_batch.chunks.push((from, chunk.without_rows()));
    }

    /// Acknowledges chunks that are now durable, and installs each snapshot whose last chunk is
    /// among them.
    pub(crate) fn on_chunks_written(&mut self, chunks: Vec<(NodeId, SnapshotChunk)>) {
        for (from, chunk) in chunks {
            if self.host.replica_id(chunk.group) != Some(chunk.to) {
                continue;
            }
            if let Some(start) = chunk.start.clone() {
                self.install_snapshot(chunk.group, *start);
            }
            let Some(replica) = self.host.replica_mut(chunk.group, chunk.to) else { continue };
            let incoming =
                replica.incoming.as_mut().filter(|incoming| incoming.is_continued_by(&chunk));
            let Some(incoming) = incoming else { continue };
            let next = incoming.on_chunk_written(chunk.number);
            if chunk.last {
                replica.incoming = None;
            }
            self.reply_to_chunk(from, &chunk, Ok(next));
        }
    }

    /// Finishes installing a snapshot: makes the Raft log start at the snapshot's last entry, and
    /// loads the state machine from the received rows.
    fn install_snapshot(&mut self, group: GroupId, start: LogStart) {
        let position = start.position;
        let Some(replica) = self.host.group_mut(group) else { return };
        let responses = replica.restart_log_after_snapshot(start);
        self.deps.send_responses(responses);
        let store = &self.deps.local.store;
        let loaded = read_applied_state(group, store).and_then(|applied| {
            let applied = applied.filter(|applied| applied.position == position);
            applied.map(|applied| open::load_state_machine(group, applied, store)).transpose()
        });
        match loaded {
            Ok(Some(machine)) => {
                if let Some(replica) = self.host.group_mut(group) {
                    replica.install_snapshot_state(machine);
                    self.deps.local.metrics.group_snapshots_installed.inc();
                }
            }
            Ok(None) => {
                tracing::warn!(%group,
                    "cannot install the received Raft snapshot because its applied state does not \
                     match its log position; waiting for another one");
                self.host.queue_marker(group, RowsMarker::Installing, &self.deps.local.clock);
            }
            Err(error) => tracing::error!(%group, %error, "failed to load the received snapshot"),
        }
    }

    fn reply_to_chunk(
        &self,
        to: NodeId,
        chunk: &SnapshotChunk,
        expected: Result<u32, SnapshotRejection>,
    ) {
        let reply = SnapshotReply {
            group: chunk.group,
            to: chunk.from,
            from: chunk.to,
            transfer: chunk.transfer,
            next: expected.unwrap_or(0),
            outcome: expected.map(|_| ()),
        };
        self.deps.send(to, TrafficClass::Transfer, Message::SnapshotReply(reply));
    }

    /// Sends as many chunks as the window allows, and starts to read the next rows.
    fn send_chunks(&mut self, key: OutgoingSnapshotKey) {
        let (group, to) = key;
        while let Some(replica) = self.host.groups.get(&group)
            && let Some(outgoing) = self.host.snapshots.get_mut(&key)
        {
            let node = outgoing.node;
            let transfer = outgoing.transfer;
            let max_bytes = outgoing.source.chunk_size.bytes();
            match outgoing.next_step(replica, self.host.now) {
                Some(SnapshotStep::Chunk(chunk)) => {
                    self.deps.send(node, TrafficClass::Transfer, Message::Snapshot(chunk));
                }
                Some(SnapshotStep::Fetch(fetch)) => self.deps.spawn_disk_read(move |store| {
                    DriverEvent::SnapshotRows(key, transfer, fetch.run(store, group, max_bytes))
                }),
                Some(SnapshotStep::GiveUp) => {
                    tracing::info!(%group, replica = %to, %node,
                        "canceling a snapshot because its receiver is silent or far too slow");
                    return self.end_outgoing_snapshot(key, None);
                }
                None => return,
            }
        }
    }

    /// Handles the result of a background read for an outgoing snapshot.
    pub(crate) fn on_snapshot_rows(
        &mut self,
        balancer: &mut LeaderBalancer,
        key: OutgoingSnapshotKey,
        transfer: u64,
        fetched: Result<FetchedRows, StoreError>,
    ) {
        let outgoing = self.host.snapshots.get_mut(&key).filter(|it| it.transfer == transfer);
        let Some(outgoing) = outgoing else { return };
        let Some(replica) = self.host.groups.get(&key.0) else {
            return self.end_outgoing_snapshot(key, None);
        };
        let applied = replica.machine.applied_state();
        let fetched = fetched.map_err(GroupError::from);
        match fetched.and_then(|fetched| outgoing.source.add_fetched(fetched, applied)) {
            Ok(()) => self.send_chunks(key),
            Err(error) => self.cancel_unreadable_snapshot(balancer, key, &error),
        }
    }

    /// Cancels a snapshot whose rows cannot be read. If the rows are corrupt, also transfers
    /// leadership so that another replica sends the snapshot.
    fn cancel_unreadable_snapshot(
        &mut self,
        balancer: &mut LeaderBalancer,
        key: OutgoingSnapshotKey,
        error: &GroupError,
    ) {
        let (group, _) = key;
        tracing::error!(%group, %error,
            "cannot send a Raft snapshot to another replica because its rows cannot be read");
        if error.is_corruption() {
            // Transfer leadership before removing the outgoing snapshot. As long as the snapshot is
            // registered, its recipient cannot be chosen as the new leader, which is intended
            // because the recipient still lacks the data.
            balancer.transfer_leadership_to_any_voter(self.host, group);
        }
        self.end_outgoing_snapshot(key, None);
    }

    /// Removes an outgoing snapshot and reports the result to the Raft core. `through` is the last
    /// log index that the snapshot covers if the transfer succeeded, or `None` if it failed or was
    /// canceled.
    fn end_outgoing_snapshot(&mut self, key: OutgoingSnapshotKey, through: Option<LogIndex>) {
        let (group, to) = key;
        self.host.snapshots.remove(&key);
        if let Some(replica) = self.host.group_mut(group) {
            replica.raft.on_snapshot_transfer_finished(to, through);
        }
    }

    /// Returns the values of [`Row::keyspace`] that a group's user rows, sessions, elements and
    /// feed have.
    fn keyspaces_of_group(&self, group: GroupId) -> VecDeque<KeyspaceId> {
        if group == GroupId::SYSTEM {
            return VecDeque::new();
        }
        let mut keyspaces = VecDeque::from([group.keyspace, KeyspaceId::SESSIONS]);
        plant!(ElementsNotInSnapshot, return keyspaces);
        keyspaces.push_back(KeyspaceId::ELEMENTS);
        plant!(FeedNotInSnapshot, return keyspaces);
        if self.host.group(group).is_some_and(|group| group.machine.applied_state().feed.is_enabled)
        {
            keyspaces.push_back(KeyspaceId::FEED);
        }
        keyspaces
    }
}
