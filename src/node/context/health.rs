//! Conditions that stop a node from acknowledging writes, or from serving at all.
//!
//! * A full disk stops writes until space is freed.
//! * A stalled disk delays writes until it recovers.
//! * After a failure of the WAL or the engine, the node serves nothing, and restarts itself.
//! * A node is disabled, and serves no requests, if it is no longer a member, if another process
//!   uses its node ID, if its peers belong to a different cluster, if its data directory was rolled
//!   back, or if its binary is too old for the cluster's protocol version.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use coterie_core::load::disk_space::DiskSpace;
use coterie_core::message::ReplicaRejection;
use coterie_core::quorum::gate::RowState;
use coterie_core::types::{KeyspacePartition, NodeId};
use coterie_proto::v1::Warning;
use coterie_storage::partition_set::PartitionSet;
use parking_lot::Mutex;

use crate::context::ordered_watch;
use crate::telemetry::Condition;

/// Maximum number of distinct peers whose protocol violations produce a warning in the node's
/// status.
const MAX_REPORTED_PEERS: usize = 16;

/// The health of this node and its storage. Checked on every write.
#[derive(Default)]
pub(crate) struct NodeHealth {
    /// The current [`DiskSpace`] state, stored as its integer discriminant.
    disk_space: AtomicU8,
    /// Whether the node has failed or has been disabled. In both cases it rejects writes.
    failed: AtomicBool,
    /// The partitions in which rows were missing at startup.
    incomplete: PartitionSet,
    rebuilding: AtomicBool,
    has_suspect_rows: AtomicBool,
    /// The partitions that remain suspect after the review, because they have no other replica.
    withheld: OnceLock<PartitionSet>,
    rolled_back: AtomicBool,
    knows_no_member: AtomicBool,
    disk_stalled: AtomicBool,
    failure: OnceLock<String>,
    disabled_reason: OnceLock<String>,
    /// Whether the node has learned that it is no longer a member.
    removed: ordered_watch::Sender<bool>,
    /// Whether the node has handed everything over, and has then removed itself.
    left: ordered_watch::Sender<bool>,
    notices: Mutex<Vec<Warning>>,
    /// Why the system group rejects this node's registration, if it does.
    registration_rejection: Mutex<Option<String>>,
    /// The description of another cluster that has the same seeds, while there is one.
    second_cluster: Mutex<Option<String>>,
    /// The peers that violated the protocol, and the total number of violations.
    violations: Mutex<(BTreeSet<NodeId>, u64)>,
}

impl NodeHealth {
    /// Returns the health of a node that starts without some rows of the `incomplete` partitions.
    pub(crate) fn new(incomplete: PartitionSet, has_suspect_rows: bool) -> NodeHealth {
        NodeHealth {
            rebuilding: AtomicBool::new(!incomplete.is_empty()),
            has_suspect_rows: AtomicBool::new(has_suspect_rows),
            incomplete,
            ..NodeHealth::default()
        }
    }

    /// Checks that the node can accept a write.
    pub(crate) fn check_writable(&self) -> Result<(), ReplicaRejection> {
        self.check_disk_space(DiskSpace::Available)
    }

    /// Checks that the node has not failed and has at least the `required` disk space.
    pub(crate) fn check_disk_space(&self, required: DiskSpace) -> Result<(), ReplicaRejection> {
        if self.failed.load(Ordering::Acquire) {
            Err(ReplicaRejection::LogFailed)
        } else if !self.disk_space().allows(required) {
            Err(ReplicaRejection::DiskFull)
        } else {
            Ok(())
        }
    }

    /// Marks the node as failed because of its storage.
    pub(crate) fn mark_failed(&self, cause: String) {
        if self.stop_serving(cause.clone()) {
            tracing::error!(%cause, "storage has failed; the node stops serving, and will restart itself");
        }
    }

    /// Marks the node as failed. It serves no requests until it has restarted. Returns whether this
    /// is the first cause, which is the only one that is kept.
    pub(super) fn stop_serving(&self, cause: String) -> bool {
        !self.failed.swap(true, Ordering::AcqRel) && self.failure.set(cause).is_ok()
    }

    /// Disables the node until it is restarted.
    ///
    /// A disabled node rejects writes in the same way as a failed node. It does not report a
    /// failure, however, because its storage is still intact.
    pub(crate) fn disable(&self, reason: &str) {
        if self.disabled_reason.set(reason.to_owned()).is_ok() {
            self.failed.store(true, Ordering::Release);
            tracing::info!(%reason, "node has stopped serving requests");
        }
    }

    /// Disables the node because it has left the cluster or was removed from it.
    pub(crate) fn mark_removed(&self, reason: &str) {
        self.disable(reason);
        self.removed.send(true);
    }

    pub(crate) fn is_removed(&self) -> bool {
        *self.removed.borrow()
    }

    pub(crate) async fn wait_until_removed(&self) {
        let _sender_is_alive = self.removed.subscribe().wait_for(|removed| *removed).await.is_ok();
    }

    pub(crate) fn mark_left(&self) {
        self.left.send(true);
    }

    pub(crate) async fn wait_until_left(&self) {
        let _sender_is_alive = self.left.subscribe().wait_for(|left| *left).await.is_ok();
    }

    /// Returns why the node was disabled, if it was.
    pub(crate) fn disabled_reason(&self) -> Option<&str> {
        self.disabled_reason.get().map(String::as_str)
    }

    /// Returns why the node failed, if it did.
    pub(crate) fn failure_cause(&self) -> Option<String> {
        self.failure.get().cloned()
    }

    /// Returns whether the node has failed or has been disabled.
    pub(crate) fn is_failed(&self) -> bool {
        self.failed.load(Ordering::Acquire)
    }

    pub(crate) fn set_disk_space(&self, disk_space: DiskSpace) {
        if self.disk_space.swap(disk_space as u8, Ordering::AcqRel) != disk_space as u8 {
            match disk_space {
                DiskSpace::Available => {
                    tracing::info!("disk space is available again; accepting writes")
                }
                DiskSpace::ReserveOnly | DiskSpace::DeletesOnly => tracing::warn!("{DISK_FULL}"),
                DiskSpace::Exhausted => tracing::warn!("{RESERVE_EXHAUSTED}"),
            }
        }
    }

    pub(crate) fn disk_space(&self) -> DiskSpace {
        match self.disk_space.load(Ordering::Acquire) {
            space if space == DiskSpace::Available as u8 => DiskSpace::Available,
            space if space == DiskSpace::ReserveOnly as u8 => DiskSpace::ReserveOnly,
            space if space == DiskSpace::DeletesOnly as u8 => DiskSpace::DeletesOnly,
            _ => DiskSpace::Exhausted,
        }
    }

    pub(crate) fn is_disk_full(&self) -> bool {
        self.disk_space() != DiskSpace::Available
    }

    /// Sets whether the disk has stalled or is persistently slow. Returns whether that is a change.
    pub(crate) fn set_disk_stalled(&self, stalled: bool) -> bool {
        let changed = self.disk_stalled.swap(stalled, Ordering::AcqRel) != stalled;
        if changed && stalled {
            tracing::warn!("{DISK_STALLED}");
        } else if changed {
            tracing::info!("disk has recovered from a stall");
        }
        changed
    }

    pub(crate) fn is_disk_stalled(&self) -> bool {
        self.disk_stalled.load(Ordering::Acquire)
    }

    /// Records that the node has copied its incomplete partitions from other nodes.
    pub(crate) fn finish_rebuilding(&self) {
        self.rebuilding.store(false, Ordering::Release);
    }

    /// Returns whether rows of a partition may be missing.
    pub(crate) fn is_incomplete(&self, location: KeyspacePartition) -> bool {
        self.is_rebuilding() && self.incomplete.contains(location)
    }

    /// Returns whether the incomplete partitions may include deleted keys.
    pub(crate) fn has_suspect_rows(&self) -> bool {
        self.has_suspect_rows.load(Ordering::Acquire)
    }

    /// Returns how far the rows of a partition can be relied on after a loss or a rollback.
    pub(crate) fn row_state(&self, location: KeyspacePartition) -> RowState {
        let is_suspect = self.is_rolled_back()
            || (self.has_suspect_rows() && self.incomplete.contains(location))
            || self.withheld.get().is_some_and(|withheld| withheld.contains(location));
        match is_suspect {
            true => RowState::Suspect,
            false if self.is_incomplete(location) => RowState::Refilling,
            false => RowState::Intact,
        }
    }

    /// Returns the state of the node's rows as a whole. Withheld partitions are ignored, because
    /// the node shares them with no other.
    pub(crate) fn overall_row_state(&self) -> RowState {
        match self.is_rolled_back() {
            true => RowState::Suspect,
            false if self.is_rebuilding() => RowState::Refilling,
            false => RowState::Intact,
        }
    }

    /// Returns the partitions that are not served until the operator has accepted their loss.
    pub(crate) fn withheld_partitions(&self) -> PartitionSet {
        self.withheld.get().cloned().unwrap_or_default()
    }

    /// Ends the review of the suspect rows. Only the `withheld` partitions remain suspect.
    pub(crate) fn finish_review(&self, withheld: PartitionSet) {
        self.withheld.get_or_init(|| withheld);
        self.has_suspect_rows.store(false, Ordering::Release);
    }

    /// Returns whether any partition is [incomplete](Self::is_incomplete).
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.rebuilding.load(Ordering::Acquire)
    }

    /// Returns whether the node is rebuilding after a loss that is confined to known partitions.
    pub(crate) fn has_partial_loss(&self) -> bool {
        self.is_rebuilding() && !self.incomplete.is_all()
    }

    pub(crate) fn set_rolled_back(&self, rolled_back: bool) {
        self.rolled_back.store(rolled_back, Ordering::Release);
    }

    /// Returns whether the node's rows are known to be from an earlier copy of its data directory.
    /// They may then include deleted keys, and must not be served.
    pub(crate) fn is_rolled_back(&self) -> bool {
        self.rolled_back.load(Ordering::Acquire)
    }

    /// Records whether the cluster consists only of this node and members that it does not know.
    /// Returns whether that has changed.
    pub(crate) fn set_knows_no_member(&self, knows_no_member: bool) -> bool {
        self.knows_no_member.swap(knows_no_member, Ordering::AcqRel) != knows_no_member
    }

    /// Returns why the node must not serve clients or operators, if it has failed, has been
    /// disabled or cannot rejoin its cluster.
    pub(crate) fn out_of_service_reason(&self) -> Option<&str> {
        let knows_no_member = self.knows_no_member.load(Ordering::Acquire);
        let failure = self.failure.get().map(String::as_str);
        self.disabled_reason().or(failure).or(knows_no_member.then_some(KNOWS_NO_MEMBER))
    }

    /// Logs a warning for the operator, for example that a data directory was quarantined, and
    /// keeps the warning for status output.
    pub(crate) fn add_operator_notice(&self, condition: Condition, text: String) {
        tracing::warn!(notice = %text);
        self.notices.lock().push(condition.warning(text));
    }

    /// Records or clears the description of a second cluster. Returns whether one has appeared or
    /// disappeared.
    pub(crate) fn set_second_cluster(&self, description: Option<String>) -> bool {
        let exists = description.is_some();
        std::mem::replace(&mut *self.second_cluster.lock(), description).is_some() != exists
    }

    /// Returns a warning while another cluster has the same seeds as this one.
    pub(crate) fn second_cluster_warning(&self) -> Option<String> {
        self.second_cluster.lock().clone()
    }

    /// Records why the system group rejected this node's registration. Returns whether the reason
    /// differs from that of the previous attempt.
    pub(crate) fn set_registration_rejection(&self, reason: &str) -> bool {
        let previous = self.registration_rejection.lock().replace(reason.to_owned());
        previous.as_deref() != Some(reason)
    }

    /// Records that this node's registration is no longer rejected.
    pub(crate) fn clear_registration_rejection(&self) {
        *self.registration_rejection.lock() = None;
    }

    /// Returns a warning while the system group rejects this node's registration.
    pub(crate) fn registration_warning(&self) -> Option<String> {
        let reason = self.registration_rejection.lock().clone()?;
        Some(format!(
            "the cluster rejected this node's registration, so changes to its region, zone or \
             addresses have not taken effect: {reason}"
        ))
    }

    /// Records that a message from `peer` was rejected as a protocol violation. The first violation
    /// by each peer also adds a warning to the node's status.
    pub(crate) fn record_protocol_violation(&self, peer: NodeId, message_description: &str) {
        let mut violations = self.violations.lock();
        violations.1 += 1;
        let is_new = violations.0.len() < MAX_REPORTED_PEERS && violations.0.insert(peer);
        drop(violations);
        if is_new {
            self.add_operator_notice(
                Condition::ProtocolViolation,
                format!(
                    "rejected {message_description} from node {peer} because it violates the \
                 protocol; check that node for a modified binary or faulty memory"
                ),
            );
        }
    }

    pub(crate) fn protocol_violation_count(&self) -> u64 {
        self.violations.lock().1
    }

    pub(crate) fn operator_notices(&self) -> Vec<Warning> {
        self.notices.lock().clone()
    }

    /// Returns warnings for a node failure and for a full or stalled disk.
    pub(crate) fn fault_warnings(&self) -> Vec<Warning> {
        let failure = self.failure_cause().map(|cause| Condition::Failed.warning(cause));
        let mut warnings = Vec::from_iter(failure);
        if self.check_disk_space(DiskSpace::DeletesOnly) == Err(ReplicaRejection::DiskFull) {
            warnings.push(Condition::DiskFull.warning(RESERVE_EXHAUSTED));
        } else if self.is_disk_full() {
            warnings.push(Condition::DiskFull.warning(DISK_FULL));
        }
        warnings
            .extend(self.is_disk_stalled().then(|| Condition::DiskStalled.warning(DISK_STALLED)));
        warnings
    }
}

/// The reason why a node does not serve if all members that it knew have been replaced.
pub(crate) const KNOWS_NO_MEMBER: &str = "node cannot rejoin its cluster, because all other members \
     joined after the state in its data directory; restore a newer snapshot, or move the data \
     directory aside and replace this node (see docs/how-to/volume-snapshots.md)";

/// The warning for a disk that has stalled or is persistently slow.
pub(crate) const DISK_STALLED: &str = "disk is stalled: WAL commits hang or are persistently slow; \
     check the disk that holds the data directory";
/// The warning for a full disk whose reserved space is still available for deletes.
const DISK_FULL: &str = "disk is full: writes are rejected, reads and deletes still work; purge the \
     trash, delete keys or purge keyspaces (`coterie keyspace drop --purge`)";
/// The warning for a full disk whose reserved space has also been used up.
const RESERVE_EXHAUSTED: &str = "disk is full: writes and deletes are rejected, reads still work; \
     purge the trash or a keyspace (`coterie keyspace drop --purge`), or free space on the disk outside \
     the data directory";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_disk_is_recoverable_but_failure_is_permanent() {
        let health = NodeHealth::default();
        assert_eq!(health.check_writable(), Ok(()));
        for (disk_space, deletable) in [
            (DiskSpace::ReserveOnly, Ok(())),
            (DiskSpace::DeletesOnly, Ok(())),
            (DiskSpace::Exhausted, Err(ReplicaRejection::DiskFull)),
        ] {
            health.set_disk_space(disk_space);
            assert_eq!(health.check_writable(), Err(ReplicaRejection::DiskFull));
            assert_eq!(health.check_disk_space(DiskSpace::DeletesOnly), deletable);
        }
        health.set_disk_space(DiskSpace::Available);
        assert_eq!(health.check_writable(), Ok(()));
        health.mark_failed("first".to_owned());
        health.mark_failed("second".to_owned());
        assert_eq!(health.check_writable(), Err(ReplicaRejection::LogFailed));
        assert_eq!(health.failure_cause().as_deref(), Some("first"));
    }

    #[test]
    fn disabled_node_rejects_writes_without_reporting_failure() {
        let health = NodeHealth::default();
        health.disable("first");
        health.disable("second");
        assert_eq!(health.disabled_reason(), Some("first"));
        assert_eq!(
            (health.failure_cause(), health.check_writable()),
            (None, Err(ReplicaRejection::LogFailed))
        );
    }

    #[test]
    fn registration_rejection_is_new_once_per_reason_and_warns_until_cleared() {
        let health = NodeHealth::default();
        let reasons = ["first", "first", "second"];
        let is_new = reasons.map(|reason| health.set_registration_rejection(reason));
        assert_eq!(is_new, [true, false, true]);
        assert!(health.registration_warning().is_some_and(|text| text.ends_with(": second")));
        health.clear_registration_rejection();
        assert_eq!(health.registration_warning(), None);
    }
}
