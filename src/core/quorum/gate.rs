//! The gate: decides whether a replica of a quorum keyspace may serve a request.
//!
//! [`decide`] takes the [`PartitionState`] on this node and a [`Request`], and returns a [`Permit`]
//! or a [`RejectReason`]. The whole policy is the table in `Rule::of`. A node reads and queues rows
//! only with a permit, and health counts replicas with [`counts_toward_quorum`]. The journal covers
//! all partitions, so [`decide_sync`] decides on it for the node as a whole.
//!
//! The gate does not limit load. Full queues and exhausted memory are checked after it.
//!
//! An owner that may lack old rows still applies updates, but takes no missing row for a reaped
//! one; rejecting them would make records unwritable while the reachable owners refill.
//!
//! On a full disk, a replica accepts only updates and rows that add no content, and stores a row
//! that had expired by its fence like a delete.
//!
//! Local upkeep, such as reaping and size estimates, needs no permit, and neither does a backup's
//! read of the journal.

#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::cluster::reaping::{ReapFloor, UnverifiedSender};
use crate::cluster::system::lifecycle::Access;
use crate::load::disk_space::DiskSpace;
use crate::message::ReplicaRejection;
use crate::plant;
use crate::types::{
    Epoch, KeyspaceId, KeyspacePartition, PartitionId, RowData, Timestamp, Version,
};
use crate::version::dvv::CrdtRow;

/// The largest expired record or siblings that may use the space for deletes. They keep their content.
const MAX_EXPIRED_CRDT_BYTES: usize = 1024;

/// What a request does on the replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    /// Reads one key.
    Read,
    /// Reads a page of a listing.
    List,
    /// Reads a page of a partition for a node that copies it.
    Scan,
    /// Reads the change feed, or the rows with which a watch starts.
    Feed,
    /// Reads the versions of a range, to compare them with those of another owner.
    Compare,
    /// Reads rows only to report to the source of a copy which ones it can omit.
    Digest,
    /// Stores rows or deltas.
    Write,
    /// Applies a client's updates to records or siblings.
    Update,
    /// Stores rows for another node.
    StoreHint,
}

/// On whose behalf a request runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A client's request.
    Client,
    /// A restore, which writes new rows to a hidden keyspace.
    Fill,
    /// A read that has found this replica to be stale.
    ReadRepair,
    /// Hinted handoff.
    Hint,
    /// Anti-entropy.
    AntiEntropy,
    /// A partition transfer or a refill.
    Transfer,
    /// Anything else, such as a backup or the row that an owner needs before an update.
    Internal,
}

/// Whether a request reads or writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessKind {
    /// The request may change rows.
    Write,
    /// The request changes no rows.
    Read,
}

/// A request for one partition.
#[derive(Clone, Copy, Debug)]
pub struct Request<'r> {
    /// What the request does.
    pub operation: Operation,
    /// On whose behalf it runs.
    pub origin: Origin,
    /// The keyspace and the partition.
    pub location: KeyspacePartition,
    /// The epoch of the ring with which the sender has routed the request.
    pub epoch: Epoch,
    /// The partition's reap floor, as far as the sender knows.
    pub floor: Timestamp,
    /// Set if the sender's data directory may have been rolled back.
    pub sender: Option<UnverifiedSender>,
    /// The rows to store.
    pub rows: &'r [&'r RowData],
}

impl Request<'_> {
    /// Creates a request without rows, from a verified sender that knows no floor.
    pub fn new(
        operation: Operation,
        origin: Origin,
        location: KeyspacePartition,
        epoch: Epoch,
    ) -> Self {
        Request { operation, origin, location, epoch, floor: Timestamp(0), sender: None, rows: &[] }
    }

    /// Returns whether the request writes a value so old that other owners may reap its tombstone.
    pub fn writes_old_value(&self, floor: ReapFloor, fence: Timestamp) -> bool {
        let is_old = |record: &RowData| record.version.timestamp <= floor.at.max(fence);
        self.operation == Operation::Write
            && self.rows.iter().any(|record| record.value.is_some() && is_old(record))
    }
}

/// How far a replica's rows can be relied on. Each variant is worse than the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum RowState {
    /// The replica has every row up to the reap floor, unless that row was reaped.
    Intact,
    /// The replica has lost nothing, but awaits a handover or has missed a restore by version 0.1.0.
    MayLackOldRows,
    /// The replica has lost rows, and is copying them back.
    Refilling,
    /// After a rollback or corruption, the rows may include deleted keys, and may yet be dropped.
    Suspect,
}

impl RowState {
    /// Returns whether the rows are neither lost nor suspect.
    pub fn is_complete(self) -> bool {
        self < RowState::Refilling
    }
}

/// Whether a part of the node has a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Presence {
    /// It has the keyspace.
    Present,
    /// It has not learned of the keyspace yet.
    Unknown,
    /// The keyspace was dropped.
    Dropped,
}

/// The state of one partition of one keyspace on this node.
#[derive(Clone, Copy, Debug)]
pub struct PartitionState {
    /// Whether the node's ring has the keyspace.
    pub in_ring: Presence,
    /// Whether the node's store has the keyspace.
    pub in_store: Presence,
    /// What clients may do in the keyspace.
    pub access: Access,
    /// The epoch of the node's ring.
    pub epoch: Epoch,
    /// The oldest epoch with which a read may have been routed.
    pub read_fence: Epoch,
    /// The oldest epoch with which a write may have been routed.
    pub write_fence: Epoch,
    /// Whether the node is a current or next owner.
    pub is_owner: bool,
    /// How far the rows can be relied on.
    pub rows: RowState,
    /// The partition's reap floor.
    pub floor: ReapFloor,
    /// The same floor if the keyspace's owners have agreed to it, and otherwise zero.
    pub agreed_floor: ReapFloor,
    /// The node's reap fence.
    pub fence: Timestamp,
    /// The Unix millisecond at which the node evaluates expiry. It matters only on a full disk.
    pub now_ms: u64,
    /// Until the node has ruled out a rollback of its disk: the floor that it has agreed to.
    pub unverified_floor: Option<Timestamp>,
    /// Whether the node may have lost rows since it last had its sync reports discarded. It
    /// matters only if [`Request::writes_old_value`].
    pub has_unreported_loss: bool,
    /// Whether the node has failed or has been disabled.
    pub is_failed: bool,
    /// The free space on its disk.
    pub disk_space: DiskSpace,
    /// Whether no data may be added until the engine has reclaimed space.
    pub are_writes_paused: bool,
}

impl PartitionState {
    /// An owner without any fault, in a cluster that has never moved or reaped anything.
    pub const HEALTHY: PartitionState = PartitionState {
        in_ring: Presence::Present,
        in_store: Presence::Present,
        access: Access::Open,
        epoch: Epoch(0),
        read_fence: Epoch(0),
        write_fence: Epoch(0),
        is_owner: true,
        rows: RowState::Intact,
        floor: ReapFloor { at: Timestamp(0), epoch: Epoch(0) },
        agreed_floor: ReapFloor { at: Timestamp(0), epoch: Epoch(0) },
        fence: Timestamp(0),
        now_ms: u64::MAX,
        unverified_floor: None,
        has_unreported_loss: false,
        is_failed: false,
        disk_space: DiskSpace::Available,
        are_writes_paused: false,
    };

    /// Returns the Unix millisecond by which a value must have expired to be of no further use. After
    /// a clock fault, the fence alone can be ahead of values that are still readable.
    fn expired_by_ms(&self) -> u64 {
        self.fence.wall_ms().min(self.now_ms)
    }
}

/// The permission to serve one request. Only [`decide`] creates it.
///
/// It describes the moment of the decision. A write must be queued before the ring can change, and
/// a read that blocks must pass the gate again before its result is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Permit {
    operation: Operation,
    location: KeyspacePartition,
    origin: Origin,
    rows: RowState,
    may_add_values: bool,
    /// The values that had expired by this Unix millisecond are not stored.
    discards_values_up_to: Option<u64>,
}

impl Permit {
    /// Returns the keyspace and the partition that may be accessed.
    ///
    /// # Panics
    /// Panics unless the permit is for one of `operations`, because each has its own rule.
    pub fn location_for(&self, operations: &[Operation]) -> KeyspacePartition {
        assert!(operations.contains(&self.operation), "invariant: a permit is for one operation");
        self.location
    }

    /// Returns the origin of the request.
    pub fn origin(&self) -> Origin {
        self.origin
    }

    /// Returns whether rows that are read from now on count toward a quorum.
    pub fn is_complete(&self) -> bool {
        self.rows.is_complete()
    }

    /// Returns whether a row that is missing, and older than the reap floor, has been reaped.
    pub fn has_old_rows(&self) -> bool {
        plant!(RefillingOwnerTakesMissingForReaped, return true);
        self.rows == RowState::Intact
    }

    /// Returns whether a merge may add content to a record or to siblings.
    pub fn may_add_values(&self) -> bool {
        self.may_add_values
    }

    /// Discards the value of `record` if it was admitted only because it has expired.
    pub fn discard_unneeded_value(&self, record: &mut RowData) {
        if self.discards_values_up_to.is_some_and(|ms| record.is_expired(ms)) {
            record.discard_expired_value();
        }
    }

    /// Returns the permit of a healthy owner for a write to the default keyspace.
    #[cfg(any(test, feature = "testing"))]
    pub fn for_test(partition: PartitionId, origin: Origin) -> Permit {
        let request =
            Request::new(Operation::Write, origin, (KeyspaceId::DEFAULT, partition), Epoch(0));
        decide(&PartitionState::HEALTHY, &request).expect("invariant: a healthy owner serves")
    }
}

/// The reason why a replica does not serve a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejectReason {
    /// The sender has a newer ring, in which this node may own the key. The request can be deferred
    /// until this node has caught up.
    TopologyBehind,
    /// A floor above this node's fence proves that its disk was rolled back. It must stop serving.
    RollbackDetected,
    /// The row is so old that it could undo a delete whose tombstone was reaped.
    Outdated(ReplicaRejection),
    /// The same for a hint. This replica may still need the row, so the sender must not count it as
    /// delivered.
    LateHint,
    /// Any other reason.
    Rejected(ReplicaRejection),
}

impl From<ReplicaRejection> for RejectReason {
    fn from(rejection: ReplicaRejection) -> RejectReason {
        RejectReason::Rejected(rejection)
    }
}

impl From<RejectReason> for ReplicaRejection {
    fn from(reason: RejectReason) -> ReplicaRejection {
        match reason {
            RejectReason::TopologyBehind => ReplicaRejection::NotServing,
            RejectReason::RollbackDetected => ReplicaRejection::RolledBack,
            RejectReason::LateHint => ReplicaRejection::ClockOffset,
            RejectReason::Outdated(rejection) | RejectReason::Rejected(rejection) => rejection,
        }
    }
}

/// What a request needs from the ring.
#[derive(Clone, Copy)]
enum Ring {
    Any,
    /// This node has the sender's ring. Under an older one, it could still accept writes that the
    /// new owners get neither directly nor from this scan.
    Current,
    /// The sender's ring is not behind the write fence.
    Fenced,
    /// This node owns the partition, and the sender's ring is not behind this epoch fence, if any.
    /// With an older ring, the sender may have skipped owners that its quorum must include.
    Owner(Option<AccessKind>),
}

/// What a request needs from the local rows. Each variant includes the previous one.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Rows {
    Unused,
    /// The store has the keyspace.
    Stored,
    /// The rows are not suspect.
    Trusted,
    /// This node's fence has reached every floor that it or the sender knows.
    Verified,
    /// No rows were lost.
    Complete,
}

/// When an unverified sender must know the floor, because it may have used deleted rows.
#[derive(Clone, Copy, PartialEq)]
enum Sender {
    Any,
    /// Only for records and siblings, whose timestamps do not reveal a deleted value.
    Crdt,
    Checked,
}

/// How old the incoming rows may be.
#[derive(Clone, Copy, PartialEq)]
enum Age {
    Any,
    /// Any age, if the floor has not risen since the page was requested.
    Page,
    /// Below the floor only if the sender knows that floor.
    Copy,
    /// Above the floor and the fence.
    Hint,
    /// Changed after the fence. With a new TTL, the value itself may be a copy of any age.
    New,
}

/// Which rows may use the disk reserve.
#[derive(Clone, Copy, PartialEq)]
enum Reserve {
    /// The request needs no space.
    Unused,
    /// No rows.
    Never,
    /// Tombstones, and records without content.
    Deletes,
    /// Also changes of a TTL, and merges that turn out to add nothing.
    Removals,
    /// Deletes and expired rows, and any row while the tier for rewrites has space. Without these
    /// copies no floor rises, so nothing is reaped and the disk stays full.
    Repairs,
}

/// A row of the table. The first field is the kind of access that the keyspace must allow.
struct Rule(Option<AccessKind>, Ring, Rows, Sender, Age, Reserve);

impl Rule {
    #[rustfmt::skip]
    fn of(operation: Operation, origin: Origin) -> Rule {
        use Operation::{Compare, Digest, Feed, List, Read, Scan, StoreHint, Update, Write};
        use Origin::{AntiEntropy, Client, Fill, Hint, Internal, ReadRepair, Transfer};
        const R: Option<AccessKind> = Some(AccessKind::Read);
        const W: Option<AccessKind> = Some(AccessKind::Write);
        match (operation, origin) {
            (Read, Client)       => Rule(R,    Ring::Owner(R),    Rows::Verified, Sender::Any,     Age::Any,  Reserve::Unused),
            (Read | Compare, _)  => Rule(None, Ring::Owner(R),    Rows::Verified, Sender::Any,     Age::Any,  Reserve::Unused),
            (List, Client)       => Rule(R,    Ring::Owner(R),    Rows::Complete, Sender::Checked, Age::Any,  Reserve::Unused),
            (List, _)            => Rule(None, Ring::Owner(R),    Rows::Complete, Sender::Checked, Age::Any,  Reserve::Unused),
            (Scan, _)            => Rule(None, Ring::Current,     Rows::Verified, Sender::Any,     Age::Any,  Reserve::Unused),
            (Feed, _)            => Rule(None, Ring::Any,         Rows::Verified, Sender::Any,     Age::Any,  Reserve::Unused),
            (Digest, _)          => Rule(None, Ring::Any,         Rows::Stored,   Sender::Any,     Age::Any,  Reserve::Unused),
            (Update, _)          => Rule(W,    Ring::Owner(W),    Rows::Verified, Sender::Checked, Age::Any,  Reserve::Removals),
            (Write, Client)      => Rule(W,    Ring::Owner(W),    Rows::Trusted,  Sender::Crdt,    Age::New,  Reserve::Removals),
            (Write, Fill)        => Rule(W,    Ring::Owner(W),    Rows::Trusted,  Sender::Crdt,    Age::New,  Reserve::Deletes),
            (Write, Hint)        => Rule(None, Ring::Owner(W),    Rows::Trusted,  Sender::Crdt,    Age::Hint, Reserve::Deletes),
            (Write, ReadRepair | Internal)
                                 => Rule(None, Ring::Owner(W),    Rows::Trusted,  Sender::Crdt,    Age::Copy, Reserve::Deletes),
            (Write, AntiEntropy) => Rule(None, Ring::Owner(W),    Rows::Trusted,  Sender::Crdt,    Age::Copy, Reserve::Repairs),
            (Write, Transfer)    => Rule(None, Ring::Owner(None), Rows::Trusted,  Sender::Any,     Age::Page, Reserve::Deletes),
            // Only the first of these counts toward a sloppy quorum.
            (StoreHint, Client)  => Rule(W,    Ring::Fenced,      Rows::Unused,   Sender::Crdt,    Age::New,  Reserve::Never),
            (StoreHint, _)       => Rule(W,    Ring::Any,         Rows::Unused,   Sender::Any,     Age::Any,  Reserve::Never),
        }
    }
}

/// Decides whether a replica in `state` may serve `request`.
///
/// # Errors
/// Returns the first reason why it may not.
pub fn decide(state: &PartitionState, request: &Request<'_>) -> Result<Permit, RejectReason> {
    let Rule(access, ring, rows, sender, age, reserve) =
        Rule::of(request.operation, request.origin);
    plant!(ReadOnlyReplicaAcceptsWrites if access == Some(AccessKind::Write), let access = None);
    plant!(SealedReplicaServesReads if access == Some(AccessKind::Read), let access = None);
    // Every change of the level advances the epoch, so a sender with a newer one knows better.
    if let Some(access) = access.filter(|_| request.epoch <= state.epoch) {
        check_access_level(state.access, access)?;
    }
    check_ring(ring, state, request)?;
    check_rows(rows, state, request)?;
    let is_crdt = request.location.0.merge_strategy().is_crdt();
    let checks_sender = sender == Sender::Checked || (sender == Sender::Crdt && is_crdt);
    plant!(RolledBackSenderTrusted, let checks_sender = false);
    if checks_sender && request.sender.is_some_and(|it| state.agreed_floor.is_missed_by(it)) {
        return Err(ReplicaRejection::StaleRing.into());
    }
    check_age(age, state, request)?;
    let uses_reserve = check_space(reserve, state, request)?;
    let discards_values = uses_reserve && reserve == Reserve::Repairs && !is_crdt;
    Ok(Permit {
        operation: request.operation,
        location: request.location,
        origin: request.origin,
        rows: state.rows,
        may_add_values: !(uses_reserve && reserve == Reserve::Removals),
        discards_values_up_to: discards_values.then(|| state.expired_by_ms()),
    })
}

/// The permission to send the journal to a peer. Only [`decide_sync`] creates it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SyncPermit(());

/// Decides whether a node in `epoch` may serve a peer's anti-entropy query. `rows` is the state of
/// the node as a whole. Both need the same ring, because it selects the entries that they share.
///
/// # Errors
/// Returns the first reason why it may not.
pub fn decide_sync(
    rows: RowState,
    epoch: Epoch,
    peer_epoch: Epoch,
) -> Result<SyncPermit, ReplicaRejection> {
    if !rows.is_complete() || epoch < peer_epoch {
        return Err(ReplicaRejection::NotServing);
    }
    (epoch == peer_epoch).then_some(SyncPermit(())).ok_or(ReplicaRejection::StaleRing)
}

/// Returns whether an owner in `state` counts toward the quorum of a client that reads a key, or
/// writes a new value.
pub fn counts_toward_quorum(state: &PartitionState, operation: Operation) -> bool {
    let location = (KeyspaceId::DEFAULT, PartitionId(0));
    let version = Version { timestamp: Timestamp::MAX_PLAUSIBLE, ..Version::NONE };
    let record = RowData::new(version, Some(Bytes::from_static(b"value")));
    let request = Request::new(operation, Origin::Client, location, state.epoch);
    let permit = decide(state, &Request { rows: &[&record], ..request });
    permit.is_ok_and(|permit| permit.is_complete() || operation == Operation::Write)
}

/// Checks that a keyspace's access level allows a client to read or write.
///
/// # Errors
/// Returns the rejection that names the level.
pub fn check_access_level(level: Access, access: AccessKind) -> Result<(), ReplicaRejection> {
    match (level, access) {
        (Access::Sealed, _) => Err(ReplicaRejection::Sealed),
        (Access::ReadOnly, AccessKind::Write) => Err(ReplicaRejection::ReadOnly),
        (Access::ReadOnly, AccessKind::Read) | (Access::Open, _) => Ok(()),
    }
}

fn check_ring(
    ring: Ring,
    state: &PartitionState,
    request: &Request<'_>,
) -> Result<(), RejectReason> {
    let is_behind = state.epoch < request.epoch;
    let (fence, needs_owner) = match ring {
        Ring::Any => return Ok(()),
        Ring::Current => {
            plant!(UnfencedSource, return Ok(()));
            return if is_behind { Err(RejectReason::TopologyBehind) } else { Ok(()) };
        }
        Ring::Fenced => (Some(AccessKind::Write), false),
        Ring::Owner(fence) => (fence, true),
    };
    plant!(WriteFenceIgnored if fence == Some(AccessKind::Write), let fence = None);
    plant!(ReadFenceIgnored if fence == Some(AccessKind::Read), let fence = None);
    let oldest_epoch = match fence {
        Some(AccessKind::Read) => state.read_fence,
        Some(AccessKind::Write) => state.write_fence,
        None => Epoch(0),
    };
    match state.in_ring {
        Presence::Unknown => Err(RejectReason::TopologyBehind),
        Presence::Dropped => Err(ReplicaRejection::KeyspaceDropped.into()),
        Presence::Present if request.epoch < oldest_epoch => {
            Err(ReplicaRejection::StaleRing.into())
        }
        Presence::Present if state.is_owner || !needs_owner => Ok(()),
        Presence::Present if is_behind => Err(RejectReason::TopologyBehind),
        Presence::Present => Err(ReplicaRejection::StaleRing.into()),
    }
}

fn check_rows(
    rows: Rows,
    state: &PartitionState,
    request: &Request<'_>,
) -> Result<(), RejectReason> {
    // The node may be unable to reach the system group, so the request can be its only evidence.
    let is_rolled_back =
        state.unverified_floor.is_some_and(|it| it.max(request.floor) > state.fence);
    plant!(RolledBackRowsServed, let is_rolled_back = false);
    plant!(OutdatedRowsKept, let is_rolled_back = false);
    if rows >= Rows::Verified && is_rolled_back {
        return Err(RejectReason::RollbackDetected);
    }
    let rejection = match (state.rows, state.in_store) {
        _ if rows == Rows::Unused => return Ok(()),
        (RowState::Refilling | RowState::Suspect, _) if rows == Rows::Complete => {
            ReplicaRejection::NotServing
        }
        (RowState::Suspect, _) if rows >= Rows::Trusted => ReplicaRejection::RolledBack,
        (_, Presence::Unknown) => ReplicaRejection::NotServing,
        (_, Presence::Dropped) => ReplicaRejection::KeyspaceDropped,
        (_, Presence::Present) => return Ok(()),
    };
    Err(rejection.into())
}

/// Keeps a delayed row from undoing a delete whose tombstone was reaped.
fn check_age(age: Age, state: &PartitionState, request: &Request<'_>) -> Result<(), RejectReason> {
    match age {
        Age::Page if request.floor != state.floor.at => {
            return Err(ReplicaRejection::StaleRing.into());
        }
        Age::Any | Age::Page => return Ok(()),
        Age::Copy | Age::Hint | Age::New => {}
    }
    for record in request.rows {
        if state.floor.may_resurrect_key(record, request.epoch) {
            return Err(RejectReason::Outdated(ReplicaRejection::StaleRing));
        }
        if age == Age::New && record.latest_timestamp() <= state.fence {
            return Err(RejectReason::Outdated(ReplicaRejection::ClockOffset));
        }
        let is_old = record.version.timestamp <= state.floor.at.max(state.fence);
        let is_late_hint = is_old && age == Age::Hint;
        plant!(HintsIgnoreReapFloor, let is_late_hint = false);
        if is_late_hint {
            return Err(RejectReason::LateHint);
        }
    }
    // This node may have lost the row's tombstone, while its reports still let the other owners
    // reap theirs.
    let may_undo_delete =
        state.has_unreported_loss && request.writes_old_value(state.floor, state.fence);
    plant!(RepairedBeforeDiscard, let may_undo_delete = false);
    if may_undo_delete {
        return Err(ReplicaRejection::NotServing.into());
    }
    Ok(())
}

/// Returns whether the rows are admitted although there is no space for new data.
fn check_space(
    reserve: Reserve,
    state: &PartitionState,
    request: &Request<'_>,
) -> Result<bool, ReplicaRejection> {
    let rejection = match state.disk_space {
        _ if reserve == Reserve::Unused => return Ok(false),
        _ if request.rows.is_empty() && reserve != Reserve::Never => return Ok(false),
        _ if state.is_failed => return Err(ReplicaRejection::LogFailed),
        DiskSpace::Exhausted => return Err(ReplicaRejection::DiskFull),
        DiskSpace::ReserveOnly | DiskSpace::DeletesOnly => ReplicaRejection::DiskFull,
        // Pacing does not protect a replica that a write does not need. Hints bypass the engine.
        DiskSpace::Available if state.are_writes_paused && reserve != Reserve::Never => {
            ReplicaRejection::Overloaded
        }
        DiskSpace::Available => return Ok(false),
    };
    let is_crdt = request.location.0.merge_strategy().is_crdt();
    let is_delete = |record: &RowData| match is_crdt {
        true => CrdtRow::from_record(record).is_ok_and(|row| row.is_empty()),
        false => record.value.is_none(),
    };
    let is_admitted = |record: &&RowData| match reserve {
        Reserve::Unused | Reserve::Never => false,
        Reserve::Deletes => is_delete(record),
        Reserve::Removals => is_crdt || is_delete(record) || record.has_expiry_version(),
        Reserve::Repairs => {
            state.disk_space == DiskSpace::ReserveOnly
                || (record.is_expired(state.expired_by_ms())
                    && (!is_crdt || record.value_len() <= MAX_EXPIRED_CRDT_BYTES))
                || is_delete(record)
        }
    };
    if reserve != Reserve::Never && request.rows.iter().all(is_admitted) {
        Ok(true)
    } else {
        Err(rejection)
    }
}
