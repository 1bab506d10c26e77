//! Consistent copies of a Raft group's rows for a local task, such as a backup.
//!
//! The task reads the pages from the store itself, to keep this work off the Raft driver. Commands
//! continue to be applied in the meantime. The driver tracks the changed rows, and the task fetches
//! these rows afterward. If the task sees a row twice, it keeps the later version.
//!
//! Every row that the task reads is added to a [`CopyScan`], so a copy with missing or outdated
//! values is detected when it completes.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::shard::ForwardRejection;
use coterie_core::shard::machine::StateMachine;
use coterie_core::shard::verification::CopyScan;
use coterie_core::types::{GroupId, KeyspaceId, Row, RowData, Term};
use coterie_storage::store::Store;
use tokio::sync::oneshot;

use crate::machine::state::GroupStateMachine;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::{ChangedRows, CopiedPage, KeyspaceCopyHandle};
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::raft::leadership::LeaderBalancer;
use crate::replica::group_rows::GroupError;

/// Maximum number of changed rows in the final batch of a keyspace copy. As long as more than this
/// many changed rows remain, they are returned in non-final batches.
const MAX_FINAL_ROWS: usize = 512;

/// Maximum bytes of changed rows that the driver returns per request during a keyspace copy, such
/// as for a backup. Most of these rows are still in memory, so they are cheap to read.
const MAX_CHANGED_ROWS_BYTES: usize = 4 << 20;

/// The keyspace copies that are in progress in the groups of one driver.
pub(crate) struct KeyspaceCopies {
    deps: Arc<RaftDriverDependencies>,
    /// The tracker of each copy, by copy ID.
    trackers: BTreeMap<u64, KeyspaceCopyTracker>,
}

impl KeyspaceCopies {
    pub(crate) fn new(deps: &Arc<RaftDriverDependencies>) -> KeyspaceCopies {
        KeyspaceCopies { deps: Arc::clone(deps), trackers: BTreeMap::new() }
    }

    pub(crate) fn is_copying_any(&self) -> bool {
        !self.trackers.is_empty()
    }

    pub(crate) fn is_copying(&self, group: GroupId) -> bool {
        self.trackers.values().any(|tracker| tracker.group == group)
    }

    /// Starts a keyspace copy for a local task, such as a backup. The driver tracks which rows
    /// change while the task is reading. This node must lead the group.
    pub(crate) fn start(
        &mut self,
        host: &mut GroupHost,
        group: GroupId,
    ) -> Result<KeyspaceCopyHandle, ForwardRejection> {
        let replica = host.group(group).ok_or(ForwardRejection::NotReplica)?;
        if !replica.raft.is_leader() || replica.installing || replica.is_suspect() {
            return Err(replica.not_leader());
        }
        if replica.has_failed_verification() {
            tracing::error!(%group,
                "cannot copy a shard (for a backup, for example) because its leader is corrupt; \
                 see `coterie status`");
            return Err(ForwardRejection::Storage);
        }
        if host.is_dropping_rows(group) {
            return Err(ForwardRejection::NotServing);
        }
        let id = self.deps.local.env.random();
        let (task, leadership) = oneshot::channel();
        // Some applied rows are not in the store yet, so a scan of the store would miss them. Treat
        // them as already changed.
        let mut changed = replica.overlay.keys();
        changed.retain(|(keyspace, _)| is_copied(group, *keyspace));
        let term = replica.raft.term();
        let loss_id = replica.machine.applied_state().tombstones.loss_id();
        let watermark = replica.machine.applied_state().tombstones.watermark;
        let revision = replica.machine.applied_state().revision;
        let stored_revision = replica.overlay.published;
        let machine = machine_of(host, group).ok_or(ForwardRejection::NotReplica)?;
        machine.verification_mut().start_copy(id, changed);
        self.trackers.insert(id, KeyspaceCopyTracker { group, term, was_complete: false, task });
        Ok(KeyspaceCopyHandle {
            group,
            id,
            watermark,
            revision,
            stored_revision,
            loss_id,
            leadership,
        })
    }

    /// Adds a page that the task has read to the digest of its copy.
    pub(crate) fn add_page(
        &mut self,
        host: &mut GroupHost,
        page: CopiedPage,
    ) -> Result<(), ForwardRejection> {
        self.prune(host);
        let CopiedPage { group, copy, keyspace, digests } = page;
        let scan = machine_of(host, group).and_then(|it| it.verification_mut().copy_mut(copy));
        scan.ok_or_else(|| self.not_leader(group))?.add_page(keyspace, digests);
        Ok(())
    }

    /// Returns the next batch of changed rows. Verifies the copy if that batch is the final one.
    pub(crate) fn take_changes(
        &mut self,
        host: &mut GroupHost,
        balancer: &mut LeaderBalancer,
        group: GroupId,
        copy: u64,
    ) -> Result<ChangedRows, ForwardRejection> {
        self.prune(host);
        let store = &self.deps.local.store;
        let replica = host.group(group).ok_or_else(|| self.not_leader(group))?;
        let scan = scan_of(replica, copy).ok_or_else(|| self.not_leader(group))?;
        let remaining = scan.changed_keys().len();
        let rows = read_changed_rows(replica, scan, store).map_err(|error| {
            tracing::error!(%group, %error,
                "cannot copy a partition (for a backup, for example): failed to read the \
                 rows that changed during the copy");
            if error.is_corruption() {
                balancer.transfer_leadership_to_any_voter(host, group);
            }
            ForwardRejection::Storage
        })?;
        // The rows of a dropped keyspace disappear, which is not corruption.
        let machine =
            machine_of(host, group).filter(|_| !store.is_keyspace_dropped(group.keyspace));
        let machine = machine.ok_or(ForwardRejection::NotReplica)?;
        if let Some(scan) = machine.verification_mut().copy_mut(copy) {
            rows.iter().for_each(|row| scan.add_changed_row(row));
        }
        let is_final = remaining <= MAX_FINAL_ROWS && rows.len() == remaining;
        self.trackers.entry(copy).and_modify(|tracker| tracker.was_complete = is_final);
        let is_corrupt = is_final && !machine.verify_copy(copy);
        let applied = machine.applied_state();
        let through = is_final.then_some(applied.revision);
        Ok(ChangedRows { rows, through, is_corrupt, watermark: applied.tombstones.watermark })
    }

    /// Stops tracking changes for a keyspace copy once its task has finished, or once this node no
    /// longer leads its group.
    pub(crate) fn prune(&mut self, host: &mut GroupHost) {
        self.trackers.retain(|id, tracker| {
            let is_active = host.group(tracker.group).is_some_and(|it| tracker.is_active(it, *id));
            if !is_active && let Some(machine) = machine_of(host, tracker.group) {
                machine.verification_mut().end_copy(*id);
            }
            is_active
        });
    }

    fn not_leader(&self, group: GroupId) -> ForwardRejection {
        ForwardRejection::NotLeader { leader: self.deps.gateway.known_leader_of(group) }
    }
}

/// The number of changed keys at which a complete copy is no longer kept open. The task that
/// continues the copy must then scan the shard again.
const MAX_OPEN_COPY_KEYS: usize = 100_000;

/// The driver's side of a keyspace copy. The state machine has its [`CopyScan`].
struct KeyspaceCopyTracker {
    group: GroupId,
    /// The Raft term in which the copy started, with this node as the leader. The copy is invalid
    /// once the term changes, because the replica may since have installed a snapshot, and rows
    /// that a snapshot changes are not tracked.
    term: Term,
    /// Whether the task has taken all changes. It may then leave the copy open for a long time.
    was_complete: bool,
    /// A channel that stays open for as long as the copying task holds its [`KeyspaceCopyHandle`].
    task: oneshot::Sender<()>,
}

impl KeyspaceCopyTracker {
    /// Returns whether the copy is still valid and in use: the local task still holds its handle,
    /// and this node has led the group since the copy started.
    fn is_active(&self, group: &GroupReplica, id: u64) -> bool {
        let Some(scan) = scan_of(group, id) else { return false };
        let is_still_leader = group.raft.is_leader() && group.raft.term() == self.term;
        let is_too_large = self.was_complete && scan.changed_keys().len() > MAX_OPEN_COPY_KEYS;
        !self.task.is_closed() && !is_too_large && is_still_leader
    }
}

/// Returns the state machine of a shard, without waking its group.
fn machine_of(host: &mut GroupHost, group: GroupId) -> Option<&mut StateMachine> {
    match &mut host.groups.get_mut(&group)?.machine {
        GroupStateMachine::Strong(machine) => Some(machine),
        GroupStateMachine::System(_) => None,
    }
}

fn scan_of(group: &GroupReplica, copy: u64) -> Option<&CopyScan> {
    let GroupStateMachine::Strong(machine) = &group.machine else { return None };
    machine.verification().copy(copy)
}

/// Returns the current rows of a batch of the keys that have changed during a copy.
fn read_changed_rows(
    group: &GroupReplica,
    scan: &CopyScan,
    store: &Store,
) -> Result<Vec<Row>, GroupError> {
    let applied = group.machine.applied_state();
    let mut keys = scan.changed_keys().iter().cloned();
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < MAX_CHANGED_ROWS_BYTES
        && let Some((keyspace, key)) = keys.next()
    {
        let record = group.row_view(store).read_record(keyspace, &key)?;
        // The tombstone of a deleted key may have been removed already.
        let tombstone = || RowData::new(applied.tombstone_watermark(keyspace).into(), None);
        let row = Row { keyspace, key, record: record.unwrap_or_else(tombstone) };
        bytes += row.cost_bytes();
        rows.push(row);
    }
    Ok(rows)
}

/// Returns whether a copy of `group` includes its rows in `keyspace`.
fn is_copied(group: GroupId, keyspace: KeyspaceId) -> bool {
    keyspace == group.keyspace || keyspace == KeyspaceId::ELEMENTS
}
