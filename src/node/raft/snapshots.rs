//! Sends and receives snapshots, and serves keyspace copies for local tasks.

use std::collections::VecDeque;

use coterie_core::message::{
    ForwardRejection, Message, ScanPage, SnapshotChunk, SnapshotRejection, SnapshotReply,
    TrafficClass,
};
use coterie_core::plant;
use coterie_core::raft::entry::{LogPosition, LogStart};
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Row};
use coterie_storage::store::StoreError;
use coterie_storage::wal::WalRecord;

use crate::raft::driver::RaftDriver;
use crate::raft::gateway::DriverEvent;
use crate::raft::group::GroupReplica;
use crate::raft::incoming::{ChunkAction, IncomingSnapshot, split_chunk_into_wal_records};
use crate::raft::machine::{GroupStateMachine, is_valid_snapshot_row};
use crate::raft::open;
use crate::raft::outgoing::{
    ChangedRows, KeyspaceCopyHandle, KeyspaceCopyTracker, OutgoingSnapshot, SnapshotStep,
};
use crate::replica::group_rows::{GroupError, read_applied_state, snapshot_install_marker_row};

/// Maximum number of snapshots that a node sends concurrently.
const MAX_OUTGOING_SNAPSHOTS: usize = 4;

/// Identifies an outgoing snapshot by its group and the receiving replica.
type OutgoingSnapshotKey = (GroupId, ReplicaId);

impl RaftDriver {
    /// Starts sending a snapshot to a replica, if possible.
    pub(super) fn start_outgoing_snapshot(&mut self, group: GroupId, to: ReplicaId) {
        let Some(replica) = self.host.group(group) else { return };
        let Some(node) = replica.node_of(to) else { return };
        let is_full = self.outgoing_snapshots.len() >= self.share_of_limit(MAX_OUTGOING_SNAPSHOTS);
        if is_full || replica.installing || self.outgoing_snapshots.contains_key(&(group, to)) {
            // This driver is at its limit of outgoing snapshots, the local replica is itself
            // installing a snapshot, or a transfer to `to` is already in progress. Report the
            // transfer as failed, so that the Raft core requests the snapshot again when it next
            // receives a message from `to`.
            if let Some(replica) = self.host.group_mut(group) {
                replica.raft.on_snapshot_transfer_finished(to, None);
            }
            return;
        }
        let outgoing = OutgoingSnapshot {
            to,
            node,
            transfer: self.deps.local.env.random(),
            keyspaces: self.keyspaces_of_group(group),
            chunk_bytes: self.host.limits.snapshot_chunk_bytes,
            after: None,
            page_in_flight: false,
            page: None,
            // Some applied rows are not in the store yet, so a scan of the store would miss them.
            // Treat them as already changed.
            changed: replica.overlay.keys(),
            sent: None,
            next_number: 0,
        };
        self.outgoing_snapshots.insert((group, to), outgoing);
        self.deps.local.metrics.group_snapshots_sent.inc();
        tracing::info!(%group, replica = %to, %node, "sending a snapshot");
        self.send_chunk((group, to));
    }

    /// Records that a group has changed `rows`, so that any outgoing snapshot or keyspace copy of
    /// the group that is in progress sends those rows again.
    pub(super) fn record_changed_rows(&mut self, group: GroupId, rows: &[Row]) {
        let group_range = (group, ReplicaId(0))..=(group, ReplicaId(u64::MAX));
        for (_, outgoing) in self.outgoing_snapshots.range_mut(group_range) {
            outgoing.changed.extend(rows.iter().map(|row| (row.keyspace, row.key.clone())));
        }
        self.copies.values_mut().for_each(|copy| copy.record_changes(group, rows));
    }

    /// Starts a keyspace copy for a local task, such as a backup. The driver tracks which rows
    /// change while the task is reading. This node must lead the group.
    pub(super) fn start_keyspace_copy(
        &mut self,
        group: GroupId,
        keyspace: KeyspaceId,
    ) -> Result<KeyspaceCopyHandle, ForwardRejection> {
        let replica = self.host.group(group).ok_or(ForwardRejection::NotReplica)?;
        if !replica.raft.is_leader() || replica.installing {
            return Err(ForwardRejection::NotLeader { leader: replica.leader_node() });
        }
        let id = self.deps.local.env.random();
        let (tracker, copy) = KeyspaceCopyTracker::start(id, replica, keyspace);
        self.copies.insert(id, tracker);
        Ok(copy)
    }

    pub(super) fn take_keyspace_copy_changes(
        &mut self,
        group: GroupId,
        copy: u64,
    ) -> Result<ChangedRows, ForwardRejection> {
        self.prune_keyspace_copies();
        let replica = self.host.group(group);
        let tracker = self.copies.get_mut(&copy);
        let Some((replica, tracker)) = replica.zip(tracker) else {
            return Err(ForwardRejection::NotLeader {
                leader: self.gateway.known_leader_of(group),
            });
        };
        match tracker.take_changes(replica, &self.deps.local.store) {
            Ok(changes) => Ok(changes),
            Err(error) => {
                tracing::error!(%group, %error,
                    "cannot copy a partition (for a backup, for example): failed to read the \
                     rows that changed during the copy");
                if error.is_corruption() {
                    self.transfer_leadership_to_any_voter(group);
                }
                Err(ForwardRejection::Storage)
            }
        }
    }

    /// Stops tracking changes for a keyspace copy once its task has finished, or once this node no
    /// longer leads its group.
    pub(super) fn prune_keyspace_copies(&mut self) {
        let host = &self.host;
        self.copies.retain(|_, tracker| tracker.is_active(host.group(tracker.group)));
    }

    /// Advances every outgoing snapshot, and cancels those that are no longer needed.
    pub(super) fn advance_outgoing_snapshots(&mut self) {
        let up = self.deps.topology.load().up.clone();
        let in_progress =
            self.outgoing_snapshots.iter().map(|(key, outgoing)| (*key, outgoing.node));
        for ((group, to), node) in in_progress.collect::<Vec<_>>() {
            let is_needed = |replica: &GroupReplica| {
                replica.raft.is_leader() && replica.raft.log().membership().contains(to)
            };
            match up.contains(&node) && self.host.group(group).is_some_and(is_needed) {
                true => self.send_chunk((group, to)),
                // Cancel the snapshot. If the replica still needs one, a new snapshot starts when
                // the replica next contacts this leader.
                false => self.end_outgoing_snapshot((group, to), None),
            }
        }
    }

    pub(super) fn on_chunk_reply(&mut self, reply: &SnapshotReply) {
        let key = (reply.group, reply.from);
        if reply.outcome == Err(SnapshotRejection::SnapshotNeeded) {
            return self.start_outgoing_snapshot(reply.group, reply.from);
        }
        let Some(outgoing) = self.find_outgoing_snapshot(key, reply.transfer) else { return };
        match reply.outcome {
            Ok(()) => match outgoing.on_ack(reply.next) {
                Some(through) => self.end_outgoing_snapshot(key, Some(through)),
                None => self.send_chunk(key),
            },
            // Nothing to do: the rejected chunk stays unacknowledged, so it is resent after a
            // timeout.
            Err(SnapshotRejection::ChecksumMismatch | SnapshotRejection::Overloaded) => {}
            Err(_) => self.end_outgoing_snapshot(key, None),
        }
    }

    /// Returns the outgoing snapshot for a replica, if its transfer ID matches.
    fn find_outgoing_snapshot(
        &mut self,
        key: OutgoingSnapshotKey,
        transfer: u64,
    ) -> Option<&mut OutgoingSnapshot> {
        self.outgoing_snapshots.get_mut(&key).filter(|outgoing| outgoing.transfer == transfer)
    }

    pub(super) fn on_snapshot_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let group = chunk.group;
        let now = self.host.now;
        if self.host.is_engine_behind(group) {
            // The storage engine is behind on flushes, so drop the chunk. The sender treats it as
            // lost and resends it.
            return;
        }
        let is_valid = chunk.rows.iter().all(|row| is_valid_snapshot_row(group, row));
        if !is_valid {
            let description = format!("a snapshot row for group {group}");
            self.deps.local.health.record_protocol_violation(from, &description);
        }
        let replica = self.host.replica_mut(group, chunk.to).filter(|_| is_valid);
        let unwanted = ChunkAction::Reply(Err(SnapshotRejection::NotNeeded));
        match replica.map_or(unwanted, |replica| replica.check_snapshot_chunk(&chunk, now)) {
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
        let rows = split_chunk_into_wal_records(
            &chunk,
            marked_at,
            cleared_at,
            self.host.limits.max_record_bytes,
        );
        let mut records = self.wal_records_to_drop_previous_generation(&chunk, marked_at);
        records.extend(rows.into_iter().map(WalRecord::Rows));
        let Some(replica) = self.host.group_mut(group) else { return };
        replica.installing = true;
        // The snapshot's last chunk also moves the start of the Raft log. Pause the Raft core until
        // the WAL record for the new log start is durable.
        if let Some(start) = &chunk.start {
            replica.finishing_snapshot = true;
            records.push(replica.log_start_wal_record((**start).clone()));
        }
        self.host.queue_wal_records(records);
        self.host.next_batch.chunks.push((from, chunk.without_rows()));
    }

    /// Acknowledges chunks that are now durable, and installs each snapshot whose last chunk is
    /// among them.
    pub(super) fn on_chunks_written(&mut self, chunks: Vec<(NodeId, SnapshotChunk)>) {
        for (from, chunk) in chunks {
            if self.host.replica_id(chunk.group) != Some(chunk.to) {
                continue;
            }
            if let Some(start) = chunk.start.clone() {
                self.install_snapshot(chunk.group, *start);
            }
            let Some(replica) = self.host.replica_mut(chunk.group, chunk.to) else { continue };
            let incoming =
                replica.incoming.as_mut().filter(|incoming| incoming.is_same_transfer(&chunk));
            let Some(next) = incoming.map(IncomingSnapshot::on_chunk_written) else { continue };
            if chunk.last {
                replica.incoming = None;
            }
            self.reply_to_chunk(from, &chunk, Ok(next));
        }
    }

    /// Finishes installing a snapshot: makes the Raft log start at the snapshot's last entry, and
    /// loads the state machine from the received rows.
    ///
    /// If an earlier transfer left rows that are newer than this snapshot, the group's rows are
    /// still inconsistent. The replica then waits for a more recent snapshot.
    fn install_snapshot(&mut self, group: GroupId, start: LogStart) {
        let position = start.position;
        let Some(replica) = self.host.group_mut(group) else { return };
        let responses = replica.restart_log_after_snapshot(start);
        self.send_responses(responses);
        match self.load_state_machine_from_snapshot(group, position) {
            Ok(Some(machine)) => {
                if let Some(replica) = self.host.group_mut(group) {
                    replica.install_snapshot_state(machine);
                    self.deps.local.metrics.group_snapshots_installed.inc();
                }
            }
            Ok(None) => {
                tracing::warn!(%group,
                    "cannot install the received Raft snapshot because it is older than some \
                     local rows; waiting for a newer one");
                self.write_install_marker(group);
            }
            Err(error) => tracing::error!(%group, %error, "failed to load the received snapshot"),
        }
    }

    /// Loads a group's state machine from the rows of a received snapshot. Returns `None` unless
    /// the stored rows are exactly the state at the log position `position`.
    fn load_state_machine_from_snapshot(
        &self,
        group: GroupId,
        position: LogPosition,
    ) -> Result<Option<GroupStateMachine>, GroupError> {
        let store = &self.deps.local.store;
        let applied =
            read_applied_state(group, store)?.filter(|applied| applied.position == position);
        let Some(applied) = applied else { return Ok(None) };
        for keyspace in self.keyspaces_of_group(group) {
            if open::has_rows_newer_than(applied.revision, (keyspace, group.partition()), store)? {
                return Ok(None);
            }
        }
        open::load_state_machine(group, applied, store).map(Some)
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
        self.send(to, TrafficClass::Transfer, Message::SnapshotReply(reply));
    }

    fn send_chunk(&mut self, key: OutgoingSnapshotKey) {
        let (group, _) = key;
        let Some(replica) = self.host.group(group) else { return };
        let Some(outgoing) = self.outgoing_snapshots.get_mut(&key) else { return };
        let node = outgoing.node;
        let transfer = outgoing.transfer;
        let max_bytes = outgoing.chunk_bytes;
        match outgoing.next_step(replica, &self.deps.local.store, self.host.now) {
            Ok(Some(SnapshotStep::Chunk(chunk))) => {
                self.send(node, TrafficClass::Transfer, Message::Snapshot(chunk));
            }
            Ok(Some(SnapshotStep::FetchPage(keyspace, after))) => {
                self.spawn_disk_read(move |store| {
                    let page = store.scan((keyspace, group.partition()), after.as_ref(), max_bytes);
                    DriverEvent::SnapshotPage(key, transfer, page)
                })
            }
            Ok(None) => {}
            Err(error) => self.cancel_unreadable_snapshot(key, &error),
        }
    }

    pub(super) fn on_snapshot_page(
        &mut self,
        key: OutgoingSnapshotKey,
        transfer: u64,
        page: Result<ScanPage, StoreError>,
    ) {
        let Some(outgoing) = self.find_outgoing_snapshot(key, transfer) else { return };
        match page {
            Ok(page) => {
                outgoing.page_in_flight = false;
                outgoing.page = Some(page);
                self.send_chunk(key);
            }
            Err(error) => self.cancel_unreadable_snapshot(key, &error.into()),
        }
    }

    /// Cancels a snapshot whose rows cannot be read. If the rows are corrupt, also transfers
    /// leadership so that another replica sends the snapshot.
    fn cancel_unreadable_snapshot(&mut self, key: OutgoingSnapshotKey, error: &GroupError) {
        let (group, _) = key;
        tracing::error!(%group, %error,
            "cannot send a Raft snapshot to another replica because its rows cannot be read");
        if error.is_corruption() {
            // Transfer leadership before removing the outgoing snapshot. As long as the snapshot is
            // registered, its recipient cannot be chosen as the new leader, which is intended
            // because the recipient still lacks the data.
            self.transfer_leadership_to_any_voter(group);
        }
        self.end_outgoing_snapshot(key, None);
    }

    /// Repairs local replicas that have corrupt rows, by marking them as needing a snapshot from
    /// their leader. A marked replica serves no requests until the snapshot is installed.
    ///
    /// A replica that is itself the leader first transfers leadership. It is not marked until that
    /// transfer completes, so in the meantime it still serves requests where possible.
    pub(super) fn repair_corrupt_replicas(&mut self) {
        plant!(CorruptReplicaKept, return);
        for group in self.host.group_ids_matching(GroupReplica::needs_repair) {
            if self.host.group(group).is_some_and(|replica| replica.raft.is_leader()) {
                self.transfer_leadership_to_any_voter(group);
                continue;
            }
            let Some(replica) = self.host.group_mut(group) else { continue };
            if replica.raft.leader().is_none() {
                continue;
            }
            tracing::warn!(%group, "local replica has corrupt rows; replacing them with a snapshot");
            replica.installing = true;
            self.write_install_marker(group);
        }
    }

    /// Writes the install marker, a special row which records that the group's rows are
    /// inconsistent until a snapshot has been installed.
    fn write_install_marker(&mut self, group: GroupId) {
        let marker = vec![(
            group.partition(),
            snapshot_install_marker_row(self.deps.local.clock.next_timestamp(None), true),
        )];
        self.host.queue_wal_records(vec![WalRecord::Rows(marker)]);
    }

    /// Removes an outgoing snapshot and reports the result to the Raft core. `through` is the last
    /// log index that the snapshot covers if the transfer succeeded, or `None` if it failed or was
    /// canceled.
    fn end_outgoing_snapshot(&mut self, key: OutgoingSnapshotKey, through: Option<LogIndex>) {
        let (group, to) = key;
        self.outgoing_snapshots.remove(&key);
        if let Some(replica) = self.host.group_mut(group) {
            replica.raft.on_snapshot_transfer_finished(to, through);
        }
    }

    /// Returns the keyspaces in which a group may have local rows.
    ///
    /// The list comes from the store instead of the system state, because a group's log can be
    /// ahead of or behind this node's system state. If the log is ahead, the group may have applied
    /// writes to a keyspace that this node does not know yet. If the log is behind, the group may
    /// still need the rows of a dropped keyspace, because it has not applied the drop yet.
    pub(super) fn keyspaces_of_group(&self, group: GroupId) -> VecDeque<KeyspaceId> {
        if group == GroupId::SYSTEM {
            return VecDeque::new();
        }
        let state = self.latest_system_state();
        let may_be_strong =
            |id| state.as_ref().is_some_and(|state| state.may_be_strong_keyspace(id));
        let stored = self.deps.local.store.keyspaces_in_partition(group.partition()).into_iter();
        let strong = stored.filter(|id| *id < KeyspaceId::SESSIONS && may_be_strong(*id));
        strong.chain([KeyspaceId::SESSIONS]).collect()
    }
}
