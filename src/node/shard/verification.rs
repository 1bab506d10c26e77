//! The Raft driver's part in verifying replicas.
//!
//! [`coterie_core::shard::verification`] describes the checks, and the verifier task
//! (`crate::shard::verifier`) schedules them. The driver owns the state machines, so it
//! advances their scans, reports their digests, and starts rebuilds. Only rebuilding, resuming or
//! accepting a loss steps the group.

use std::collections::BTreeSet;

use coterie_core::collection::store::rows::Table;
use coterie_core::message::{GroupResponse, ScanPage};
use coterie_core::plant;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::digest::StateDigest;
use coterie_core::shard::verification::{DigestPage, DigestSample, ReplicaReport, RowCondition};
use coterie_core::types::{GroupId, Key, KeyspaceId, NodeId, ReplicaId, Revision};
use coterie_storage::store::{Store, StoreError};
use coterie_storage::wal::WalRecord;
use tokio::sync::oneshot;

use crate::machine::pending::GroupResult;
use crate::machine::state::GroupStateMachine;
use crate::machine::verification::{
    PageRead, ReplicaSummary, ReplicaView, ScanProgress, VerifyEvent,
};
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::DriverEvent;
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::raft::leadership::{is_caught_up, transfer_leadership};
use crate::replica::group_rows::RowsMarker;

impl GroupReplica {
    fn view_for_comparison(&self) -> Option<ReplicaView> {
        let GroupStateMachine::Strong(machine) = &self.machine else { return None };
        let applied = machine.applied_state();
        let current = DigestSample { index: applied.position.index, digest: applied.digest };
        let earlier = machine.verification().samples().filter(|it| it.index != current.index);
        let samples =
            if self.is_suspect() { Vec::new() } else { earlier.chain([current]).collect() };
        let condition = self.row_condition();
        let log_start = self.raft.log().start_position().index;
        let lagging = self.raft.follower_progress().filter(|(_, it)| it.needs_snapshot);
        Some(ReplicaView {
            report: ReplicaReport { replica: self.replica, condition, samples },
            mismatch: machine.verification().mismatch(),
            membership: self.raft.log().membership().clone(),
            leader: self.raft.leader(),
            log_start,
            lagging: lagging.map(|(replica, _)| replica).collect(),
        })
    }
}

impl GroupHost {
    /// Responds to another replica's request for the digests of the local replica.
    pub(crate) fn report_digests(&self, id: GroupId) -> GroupResult {
        let view = self.group(id).and_then(GroupReplica::view_for_comparison);
        view.map(|view| GroupResponse::Digests(view.report)).ok_or(ForwardRejection::NotReplica)
    }

    /// Returns a summary of each replica of a strong keyspace's shard.
    pub(crate) fn replica_summaries(&self) -> Vec<ReplicaSummary> {
        let shards = self.groups.values().filter(|group| group.id != GroupId::SYSTEM);
        let summary = |group: &GroupReplica| ReplicaSummary {
            group: group.id,
            replica: group.replica,
            applied: group.machine.applied_state().position.index,
            condition: group.row_condition(),
            is_suspect: group.is_suspect(),
            snapshot_requests: group.snapshot_requests,
            unapproved_shrink: group.unapproved_shrink(),
        };
        shards.map(summary).collect()
    }

    /// Returns whether the store may still have rows of the group that are about to be dropped.
    pub(super) fn is_dropping_rows(&self, id: GroupId) -> bool {
        let batches = self.in_flight.iter().chain([&self.next_batch]);
        batches.flat_map(|batch| batch.all_records()).any(|record| match record {
            WalRecord::DropPartition(keyspace, shard) => (*keyspace, *shard) == id.data_location(),
            _ => false,
        })
    }
}

/// Handles a request of the verifier. A failure to reply is ignored, because it only means that
/// the node is stopping.
pub(crate) fn on_verify_event(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    id: GroupId,
    event: VerifyEvent,
) {
    let is_suspect = |host: &GroupHost| host.group(id).is_some_and(GroupReplica::is_suspect);
    let was_suspect = is_suspect(host);
    match event {
        VerifyEvent::Inspect(reply) => {
            if let Some(view) = host.group(id).and_then(GroupReplica::view_for_comparison) {
                _ = reply.send(view);
            }
        }
        VerifyEvent::ScanPage { restart, reply } => start_page_read(deps, host, id, restart, reply),
        VerifyEvent::PageRead(read) => on_page_read(deps, host, id, *read),
        VerifyEvent::Rebuild(sources, reply) => _ = reply.send(rebuild(deps, host, id, &sources)),
        VerifyEvent::StepDown(sources) => {
            if host.group(id).is_some_and(|group| group.raft.is_leader()) {
                rebuild(deps, host, id, &sources);
            }
        }
        VerifyEvent::AcceptLoss(reply) => accept_loss(host, id, reply),
        VerifyEvent::Resume => resume(host, id),
        VerifyEvent::AssumeTombstonesLost => {
            // The watermark may have committed since the verifier's last attempt, because a follower
            // that waits for a snapshot can still acknowledge entries.
            resume(host, id);
            if let Some(group) = host.groups.get_mut(&id)
                && let GroupStateMachine::Strong(machine) = &mut group.machine
            {
                machine.verification_mut().assume_tombstones_lost();
            }
        }
        VerifyEvent::ApproveShrink(generation) => {
            if let Some(group) = host.groups.get_mut(&id) {
                group.approve_shrink(generation);
                host.request_full_housekeeping();
            }
        }
    }
    if was_suspect && !is_suspect(host) {
        host.queue_marker(id, RowsMarker::Usable, &deps.local.clock);
        // Step the group, so that it applies its committed entries.
        host.group_mut(id);
    }
}

fn start_page_read(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    id: GroupId,
    restart: bool,
    reply: oneshot::Sender<ScanProgress>,
) {
    if host.is_dropping_rows(id) {
        return;
    }
    let max_bytes = host.limits.snapshot_chunk_bytes;
    let Some(group) = host.groups.get_mut(&id).filter(|it| !it.installing) else { return };
    let GroupStateMachine::Strong(machine) = &mut group.machine else { return };
    if restart {
        machine.verification_mut().restart_scan();
    }
    let table = machine.verification().scan_table();
    let after = machine.verification().scan_cursor().cloned();
    // Keep every row that the read may miss in the overlay until the read has completed.
    let start = group.fetches.start_fetch(group.overlay.published);
    let replica = group.replica;
    deps.spawn_disk_read(move |store| {
        let result = read_digest_page(store, id, table, after.as_ref(), max_bytes);
        let read = PageRead { replica, start, table, after, result, reply };
        DriverEvent::Verify(id, VerifyEvent::PageRead(Box::new(read)))
    });
}

fn on_page_read(deps: &RaftDriverDependencies, host: &mut GroupHost, id: GroupId, read: PageRead) {
    let PageRead { replica, start, table, after, result, reply } = read;
    let is_dropped = deps.local.store.is_keyspace_dropped(id.keyspace);
    let Some(group) = host.replica_mut(id, replica) else { return };
    // The page is obsolete if a snapshot or a drop has begun to replace the rows.
    let is_current = group.fetches.finish_fetch(start) && !group.installing && !is_dropped;
    match (result, &mut group.machine) {
        // The scan has restarted during the read.
        (Ok(_), GroupStateMachine::Strong(machine))
            if machine.verification().scan_table() != table
                || machine.verification().scan_cursor() != after.as_ref() => {}
        (Ok((mut page, bytes_read)), GroupStateMachine::Strong(machine)) if is_current => {
            // The overlay has the current version of every row that changed around the read.
            let keyspace = table.keyspace(id.keyspace);
            let changed = group.overlay.rows_after(keyspace, after.as_ref());
            for (key, record) in changed {
                if page.last.as_ref().is_some_and(|last| key > last) {
                    break;
                }
                let digest = StateDigest::of_record(keyspace, key, record);
                page.rows.insert(key.clone(), Some(digest));
            }
            let is_complete = machine.add_scan_page(page);
            _ = reply.send(ScanProgress { bytes_read, is_complete });
        }
        (Err(error), _) => {
            tracing::warn!(group = %id, %error, "cannot read rows to verify them; will retry");
        }
        (Ok(_), _) => {}
    }
    group.trim_overlay();
}

/// Takes the next step toward replacing the local rows with a snapshot from one of `sources`.
/// Returns `true` if the replica now waits for that snapshot.
///
/// Only the leader sends snapshots. A leader therefore transfers its leadership first, and a
/// follower keeps its rows until the leader is one of the sources.
fn rebuild(
    deps: &RaftDriverDependencies,
    host: &mut GroupHost,
    id: GroupId,
    sources: &BTreeSet<ReplicaId>,
) -> bool {
    plant!(CorruptReplicaKept, return false);
    let Some(group) = host.group(id) else { return false };
    if !matches!(group.row_condition(), RowCondition::Intact | RowCondition::Corrupt) {
        // A snapshot has begun to replace the rows that were judged.
        return false;
    }
    if group.raft.is_leader() {
        let ready = sources.iter().filter(|source| is_caught_up(group, Some(**source)));
        let nodes: Vec<NodeId> = ready.filter_map(|source| group.node_of(*source)).collect();
        // Choose at random, so that a later attempt can avoid a node that is unable to lead.
        let index = deps.local.env.random().checked_rem(nodes.len() as u64);
        if let Some(node) = index.map(|index| nodes[index as usize])
            && let Err(error) = transfer_leadership(deps, host, id, node, false)
        {
            tracing::debug!(group = %id, %error, "failed to start a leadership transfer");
        }
        return false;
    }
    if !group.raft.leader().is_some_and(|leader| sources.contains(&leader)) {
        return false;
    }
    if let Some(group) = host.group_mut(id) {
        group.installing = true;
    }
    host.queue_marker(id, RowsMarker::Installing, &deps.local.clock);
    true
}

/// Lets a suspect replica apply entries, and resumes it once a durable watermark covers any
/// tombstone that it has lost. A leader proposes that watermark.
fn resume(host: &mut GroupHost, id: GroupId) {
    let Some(group) = host.group_mut(id) else { return };
    if !group.is_suspect() || group.row_condition() != RowCondition::Intact {
        return;
    }
    group.is_resuming = true;
    let GroupStateMachine::Strong(machine) = &mut group.machine else { return };
    let applied = machine.applied_state();
    if applied.tombstones.has_retained_tombstones() {
        // Applying the command limits the watermark to the latest tombstone.
        let command = Command::new(Operation::RaiseWatermark { watermark: Revision(u64::MAX) });
        if group.raft.is_leader() {
            // If the proposal fails or is lost, the verifier's next attempt proposes it again.
            _ = group.raft.propose(command.encode());
        }
    } else if group.durable >= applied.position.index {
        machine.resume_if_complete();
    }
}

fn accept_loss(host: &mut GroupHost, id: GroupId, reply: oneshot::Sender<bool>) {
    let Some(group) = host.group_mut(id) else { return };
    let is_corrupt_leader = group.raft.is_leader() && group.has_failed_verification();
    let GroupStateMachine::Strong(machine) = &mut group.machine else { return };
    // The applied state is stored only after an entry, so this command also makes the new digest
    // durable. After a crash before then, the replica reports the same loss again.
    // A new leader may discard the command, so backups rely on the loss ID instead.
    let command = Command::new(Operation::RecordLoss);
    if is_corrupt_leader && group.raft.propose(command.encode()).is_ok() {
        _ = reply.send(machine.accept_stored_rows());
        // A row that the engine has reverted may have an expiry time that the old digest lacked.
        group.expiry_index.is_scanned = false;
    }
}

/// Reads and hashes the stored rows of `table` after the key `after`. Blocks on the disk.
///
/// Every replica is scanned after it starts, so this is also how the store learns about the
/// tombstones from before a restart. The tombstone sweep relies on that.
fn read_digest_page(
    store: &Store,
    group: GroupId,
    table: Table,
    after: Option<&Key>,
    max_bytes: usize,
) -> Result<(DigestPage, u64), StoreError> {
    let keyspace = table.keyspace(group.keyspace);
    let location = group.location_of(keyspace);
    let stored = match store.scan(location, after, max_bytes) {
        // The store gives up after very many corrupt rows. End the scan with one of them.
        Err(StoreError::TooManyCorrupt { key, .. }) => {
            return Ok((DigestPage { rows: [(key, None)].into(), last: None }, 0));
        }
        stored => stored?,
    };
    store.track_scanned_tombstones(location, &stored.rows);
    Ok((hash_page(keyspace, &stored), stored.cost_bytes()))
}

/// Returns the digests of a page of the stored rows of `keyspace`.
pub(crate) fn hash_page(keyspace: KeyspaceId, stored: &ScanPage) -> DigestPage {
    // Collecting sorted rows builds the map without a search for each key.
    let hashed = stored
        .rows
        .iter()
        .map(|(key, record)| (key.clone(), Some(StateDigest::of_record(keyspace, key, record))));
    let last = stored.rows.last().filter(|_| !stored.done).map(|(key, _)| key.clone());
    let mut page = DigestPage { rows: hashed.collect(), last };
    // A memtable may have a newer version of a corrupt row, which then keeps its digest.
    for key in &stored.corrupt_keys {
        page.rows.entry(key.clone()).or_insert(None);
    }
    page
}
