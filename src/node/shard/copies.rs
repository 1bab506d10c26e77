//! Consistent copies of a Raft group's rows for a local task, such as a backup.
//!
//! The task reads the pages from the store itself, to keep this work off the Raft driver. Commands
//! continue to be applied in the meantime. The driver tracks the changed rows, and the task fetches
//! these rows afterward. If the task sees a row twice, it keeps the later version.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::shard::ForwardRejection;
use coterie_core::types::{GroupId, Key, KeyspaceId, Row, Term};
use coterie_storage::store::Store;
use tokio::sync::oneshot;

use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::events::{ChangedRows, KeyspaceCopyHandle};
use crate::raft::group::GroupReplica;
use crate::raft::host::GroupHost;
use crate::raft::leadership::LeaderBalancer;
use crate::raft::snapshot::source::changed_row;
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

    /// Records that a group has changed `rows`, so that its copies return those rows again.
    pub(crate) fn record_changed_rows(&mut self, group: GroupId, rows: &[Row]) {
        for tracker in self.trackers.values_mut().filter(|tracker| tracker.group == group) {
            let rows = rows.iter().filter(|row| is_copied(group, row.keyspace));
            tracker.changed.extend(rows.map(|row| (row.keyspace, row.key.clone())));
        }
    }

    /// Starts a keyspace copy for a local task, such as a backup. The driver tracks which rows
    /// change while the task is reading. This node must lead the group.
    pub(crate) fn start(
        &mut self,
        host: &GroupHost,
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
        let id = self.deps.local.env.random();
        let (task, leadership) = oneshot::channel();
        // Some applied rows are not in the store yet, so a scan of the store would miss them. Treat
        // them as already changed.
        let mut changed = replica.overlay.keys();
        changed.retain(|(keyspace, _)| is_copied(group, *keyspace));
        let term = replica.raft.term();
        let loss_id = replica.machine.applied_state().tombstones.loss_id();
        let tracker =
            KeyspaceCopyTracker { group, term, loss_id, changed, was_complete: false, task };
        self.trackers.insert(id, tracker);
        let watermark = replica.machine.applied_state().tombstones.watermark;
        Ok(KeyspaceCopyHandle { group, id, watermark, loss_id, leadership })
    }

    pub(crate) fn take_changes(
        &mut self,
        host: &mut GroupHost,
        balancer: &mut LeaderBalancer,
        group: GroupId,
        copy: u64,
    ) -> Result<ChangedRows, ForwardRejection> {
        self.prune(host);
        let replica = host.group(group);
        let tracker = self.trackers.get_mut(&copy);
        let Some((replica, tracker)) = replica.zip(tracker) else {
            return Err(ForwardRejection::NotLeader {
                leader: self.deps.gateway.known_leader_of(group),
            });
        };
        tracker.take_changes(replica, &self.deps.local.store).map_err(|error| {
            tracing::error!(%group, %error,
                "cannot copy a partition (for a backup, for example): failed to read the \
                 rows that changed during the copy");
            if error.is_corruption() {
                balancer.transfer_leadership_to_any_voter(host, group);
            }
            ForwardRejection::Storage
        })
    }

    /// Stops tracking changes for a keyspace copy once its task has finished, or once this node no
    /// longer leads its group.
    pub(crate) fn prune(&mut self, host: &GroupHost) {
        self.trackers.retain(|_, tracker| tracker.is_active(host.group(tracker.group)));
    }
}

/// The number of changed keys at which a complete copy is no longer kept open. The task that
/// continues the copy must then scan the shard again.
const MAX_OPEN_COPY_KEYS: usize = 100_000;

/// The driver's side of a keyspace copy, which tracks the changed keys and element rows.
struct KeyspaceCopyTracker {
    group: GroupId,
    /// The Raft term in which the copy started, with this node as the leader. The copy is invalid
    /// once the term changes, because the replica may since have installed a snapshot, and rows
    /// that a snapshot changes are not recorded in `changed`.
    term: Term,
    /// The copy is also invalid once a loss has been accepted.
    loss_id: Option<u64>,
    changed: BTreeSet<(KeyspaceId, Key)>,
    /// Whether the task has taken all changes. It may then leave the copy open for a long time.
    was_complete: bool,
    /// A channel that stays open for as long as the copying task holds its [`KeyspaceCopyHandle`].
    task: oneshot::Sender<()>,
}

impl KeyspaceCopyTracker {
    /// Returns whether the copy is still valid and in use: the local task still holds its handle,
    /// and this node has led the group since the copy started.
    fn is_active(&self, group: Option<&GroupReplica>) -> bool {
        let is_valid = |group: &GroupReplica| {
            group.raft.is_leader()
                && group.raft.term() == self.term
                && group.machine.applied_state().tombstones.loss_id() == self.loss_id
        };
        let is_too_large = self.was_complete && self.changed.len() > MAX_OPEN_COPY_KEYS;
        !self.task.is_closed() && !is_too_large && group.is_some_and(is_valid)
    }

    /// Removes a batch of keys from `changed` and returns their current rows.
    fn take_changes(
        &mut self,
        group: &GroupReplica,
        store: &Store,
    ) -> Result<ChangedRows, GroupError> {
        let applied = group.machine.applied_state();
        let fits_final_chunk = self.changed.len() <= MAX_FINAL_ROWS;
        let mut rows = Vec::new();
        let mut bytes = 0;
        while bytes < MAX_CHANGED_ROWS_BYTES
            && let Some((keyspace, key)) = self.changed.pop_first()
        {
            let record = group.row_view(store).read_record(keyspace, &key)?;
            let Some(row) = changed_row(applied, keyspace, key, record) else { continue };
            bytes += row.cost_bytes();
            rows.push(row);
        }
        self.was_complete = fits_final_chunk && self.changed.is_empty();
        let through = self.was_complete.then_some(applied.revision);
        Ok(ChangedRows { rows, through, watermark: applied.tombstones.watermark })
    }
}

/// Returns whether a copy of `group` includes its rows in `keyspace`.
fn is_copied(group: GroupId, keyspace: KeyspaceId) -> bool {
    keyspace == group.keyspace || keyspace == KeyspaceId::ELEMENTS
}
