//! What the verifier task and a Raft driver exchange about a replica.

use std::collections::BTreeSet;

use coterie_core::collection::store::rows::Table;
use coterie_core::raft::membership::Membership;
use coterie_core::shard::verification::{DigestPage, ReplicaReport, RowCondition, ScanMismatch};
use coterie_core::types::{GroupId, Key, LogIndex, ReplicaId};
use coterie_storage::store::StoreError;
use tokio::sync::oneshot;

use crate::machine::fetch::FetchStartState;

/// A request to the driver of a replica that is being verified. If the driver cannot serve the
/// request, it drops the reply channel.
pub(crate) enum VerifyEvent {
    /// Returns the replica's digests and membership.
    Inspect(oneshot::Sender<ReplicaView>),
    /// Scans the next page, or the first page if `restart` is set.
    ScanPage { restart: bool, reply: oneshot::Sender<ScanProgress> },
    /// A page of the scan has been read from disk. The driver sends this event to itself.
    PageRead(Box<PageRead>),
    /// Takes the next step toward rebuilding the replica from one of the given voters. The reply is
    /// `true` if the replica now waits for a snapshot.
    Rebuild(BTreeSet<ReplicaId>, oneshot::Sender<bool>),
    /// Like `Rebuild`, but only transfers the leadership, if the replica still has it.
    StepDown(BTreeSet<ReplicaId>),
    /// Makes the group continue with the stored rows of its corrupt leader. The reply is `false` if
    /// some of the rows are unreadable.
    AcceptLoss(oneshot::Sender<bool>),
    /// Takes the next step toward resuming a suspect replica that may lack tombstones.
    Resume,
    /// Marks a suspect leader as corrupt, unless it has the watermark that it needs to resume.
    AssumeTombstonesLost,
    /// Allows the leader to remove the voters that are not in the placement with this generation.
    ApproveShrink(u64),
}

/// What the verifier needs to know to schedule the checks of a replica.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplicaSummary {
    pub(crate) group: GroupId,
    pub(crate) replica: ReplicaId,
    pub(crate) applied: LogIndex,
    pub(crate) condition: RowCondition,
    pub(crate) is_suspect: bool,
    /// The number of times that a replica with corrupt or incomplete rows has requested a snapshot.
    pub(crate) snapshot_requests: u64,
    /// The generation of the placement, if the replica leads a group that is waiting to shrink.
    pub(crate) unapproved_shrink: Option<u64>,
}

/// What the verifier needs to know to compare a replica with the others.
#[derive(Debug)]
pub(crate) struct ReplicaView {
    pub(crate) report: ReplicaReport,
    pub(crate) mismatch: Option<ScanMismatch>,
    pub(crate) membership: Membership,
    pub(crate) leader: Option<ReplicaId>,
    /// The index of the last compacted entry.
    pub(crate) log_start: LogIndex,
    /// On the leader: the followers that need entries that are neither in its log nor archived.
    pub(crate) lagging: BTreeSet<ReplicaId>,
}

impl ReplicaView {
    /// Returns whether `peer` can continue only after it has received a snapshot.
    pub(crate) fn needs_snapshot(&self, peer: &ReplicaReport) -> bool {
        // The follower may just have installed a snapshot, so check its applied index too.
        let is_behind = self.lagging.contains(&peer.replica)
            && peer.samples.iter().all(|sample| sample.index < self.log_start);
        is_behind || peer.condition == RowCondition::Installing
    }
}

/// The result of scanning one page.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ScanProgress {
    pub(crate) bytes_read: u64,
    pub(crate) is_complete: bool,
}

/// A completed disk read of a scan.
pub(crate) struct PageRead {
    pub(crate) replica: ReplicaId,
    pub(crate) start: FetchStartState,
    /// The table that was read.
    pub(crate) table: Table,
    /// The scan's cursor when the read started.
    pub(crate) after: Option<Key>,
    /// The page and its size in bytes.
    pub(crate) result: Result<(DigestPage, u64), StoreError>,
    pub(crate) reply: oneshot::Sender<ScanProgress>,
}
