//! Enumerates the gate's table: every operation of every origin, in each state of a partition.

use bytes::Bytes;

use super::Operation::{Compare, Digest, Feed, List, Read, Scan, StoreHint, Update, Write};
use super::Origin::{AntiEntropy, Client, Fill, Hint, Internal, ReadRepair, Transfer};
use super::*;
use crate::message::ReplicaRejection::{
    ClockOffset, DiskFull, KeyspaceDropped, LogFailed, NotServing, Overloaded, ReadOnly,
    RolledBack, Sealed, StaleRing,
};
use crate::types::{Expiry, MergeStrategy, Version};
use crate::version::lww::supersedes;

const OPERATIONS: [Operation; 9] =
    [Read, List, Scan, Feed, Compare, Digest, Write, Update, StoreHint];
const ORIGINS: [Origin; 7] = [Client, Fill, ReadRepair, Hint, AntiEntropy, Transfer, Internal];

type Kind = (Operation, Origin);

fn at(ms: u64) -> Timestamp {
    Timestamp::from_wall_ms(ms)
}

/// A healthy owner in epoch 5, and a request with the same ring for a value written at 100 ms.
struct Case {
    state: PartitionState,
    request: Request<'static>,
    record: RowData,
}

impl Case {
    fn new(edit: impl Fn(&mut Case)) -> Case {
        let version = Version { timestamp: at(100), ..Version::NONE };
        let mut case = Case {
            state: PartitionState { epoch: Epoch(5), ..PartitionState::HEALTHY },
            request: Request::new(Read, Client, (KeyspaceId::DEFAULT, PartitionId(1)), Epoch(5)),
            record: RowData::new(version, Some(Bytes::from("value"))),
        };
        edit(&mut case);
        case
    }

    fn decide(&self, (operation, origin): Kind) -> Result<Permit, RejectReason> {
        let mut request = Request { operation, origin, rows: &[&self.record], ..self.request };
        if operation == Update {
            request.location.0 = KeyspaceId::from_parts(1, MergeStrategy::Record);
        }
        decide(&self.state, &request)
    }

    /// Asserts that exactly the kinds of requests for which `expected` has a reason are rejected.
    #[track_caller]
    fn rejects(&self, expected: impl Fn(Kind) -> Option<ReplicaRejection>) {
        for kind in OPERATIONS.into_iter().flat_map(|it| ORIGINS.map(|origin| (it, origin))) {
            let rejection = self.decide(kind).err().map(ReplicaRejection::from);
            assert_eq!(rejection, expected(kind), "{kind:?}");
        }
    }
}

fn needs_owner((operation, _): Kind) -> bool {
    matches!(operation, Read | List | Compare | Write | Update)
}

fn is_client_change(kind: Kind) -> bool {
    matches!(kind, (Write, Client | Fill) | (Update | StoreHint, _))
}

/// Returns whether a request brings rows that were routed with a ring, and have timestamps.
fn is_routed_write(kind: Kind) -> bool {
    matches!(kind, (Write, _) | (StoreHint, Client)) && kind != (Write, Transfer)
}

fn needs_space(kind: Kind) -> bool {
    matches!(kind.0, Write | Update | StoreHint)
}

#[test]
fn healthy_owner_serves_everything() {
    Case::new(|_| {}).rejects(|_| None);
    Case::new(|it| it.state.rows = RowState::MayLackOldRows).rejects(|_| None);
    Case::new(|it| it.state.unverified_floor = Some(at(0))).rejects(|_| None);
}

#[test]
#[should_panic(expected = "a permit is for one operation")]
fn permit_does_not_allow_another_operation() {
    Case::new(|_| {}).decide((Digest, Transfer)).unwrap().location_for(&[Read, Write]);
}

#[test]
fn access_level_applies_only_to_clients_without_a_newer_ring() {
    Case::new(|it| it.state.access = Access::ReadOnly)
        .rejects(|kind| is_client_change(kind).then_some(ReadOnly));
    let mut sealed = Case::new(|it| it.state.access = Access::Sealed);
    sealed.rejects(|kind| {
        (is_client_change(kind) || matches!(kind, (Read | List, Client))).then_some(Sealed)
    });
    sealed.request.epoch = Epoch(6);
    sealed.rejects(|(operation, _)| (operation == Scan).then_some(NotServing));
}

#[test]
fn ring_decides_who_serves() {
    Case::new(|it| it.state.read_fence = Epoch(6))
        .rejects(|(operation, _)| matches!(operation, Read | List | Compare).then_some(StaleRing));
    Case::new(|it| it.state.write_fence = Epoch(6))
        .rejects(|kind| (is_routed_write(kind) || kind.0 == Update).then_some(StaleRing));
    let mut other = Case::new(|it| it.state.is_owner = false);
    other.rejects(|kind| needs_owner(kind).then_some(StaleRing));
    other.request.epoch = Epoch(6);
    other.rejects(|kind| (needs_owner(kind) || kind.0 == Scan).then_some(NotServing));
    assert_eq!(other.decide((Write, Client)), Err(RejectReason::TopologyBehind));
}

#[test]
fn keyspace_must_be_known() {
    for (presence, rejection) in
        [(Presence::Unknown, NotServing), (Presence::Dropped, KeyspaceDropped)]
    {
        Case::new(|it| it.state.in_ring = presence).rejects(|kind| {
            (needs_owner(kind) || kind == (StoreHint, Client)).then_some(rejection)
        });
        Case::new(|it| it.state.in_store = presence)
            .rejects(|(operation, _)| (operation != StoreHint).then_some(rejection));
    }
}

#[test]
fn lost_or_suspect_rows_do_not_count() {
    Case::new(|it| it.state.rows = RowState::Refilling)
        .rejects(|(operation, _)| (operation == List).then_some(NotServing));
    Case::new(|it| it.state.rows = RowState::Suspect).rejects(|(operation, _)| match operation {
        List => Some(NotServing),
        Digest | StoreHint => None,
        _ => Some(RolledBack),
    });
    for (rows, reads, writes, has_old_rows) in [
        (RowState::Intact, true, true, true),
        (RowState::MayLackOldRows, true, true, false),
        (RowState::Refilling, false, true, false),
        (RowState::Suspect, false, false, false),
    ] {
        let state = PartitionState { rows, ..PartitionState::HEALTHY };
        assert_eq!([Read, Write].map(|it| counts_toward_quorum(&state, it)), [reads, writes]);
        let update = Case::new(|it| it.state.rows = rows).decide((Update, Client));
        assert_eq!(update.is_ok_and(|permit| permit.has_old_rows()), has_old_rows, "{rows:?}");
    }
}

#[test]
fn full_or_failed_node_does_not_count_for_writes() {
    for state in [
        PartitionState { disk_space: DiskSpace::ReserveOnly, ..PartitionState::HEALTHY },
        PartitionState { is_failed: true, ..PartitionState::HEALTHY },
    ] {
        assert_eq!([Read, Write].map(|it| counts_toward_quorum(&state, it)), [true, false]);
    }
}

#[test]
fn sync_needs_all_rows_and_the_same_ring() {
    for (rows, expected) in [
        (RowState::Intact, [Some(StaleRing), None, Some(NotServing)]),
        (RowState::MayLackOldRows, [Some(StaleRing), None, Some(NotServing)]),
        (RowState::Refilling, [Some(NotServing); 3]),
        (RowState::Suspect, [Some(NotServing); 3]),
    ] {
        let rejections = [4, 5, 6].map(|peer| decide_sync(rows, Epoch(5), Epoch(peer)).err());
        assert_eq!(rejections, expected, "{rows:?}");
    }
}

#[test]
fn rolled_back_rows_do_not_leave_the_node() {
    let mut case = Case::new(|it| it.state.unverified_floor = Some(at(50)));
    case.rejects(|(it, _)| (!matches!(it, Digest | Write | StoreHint)).then_some(RolledBack));
    (case.state.unverified_floor, case.request.floor) = (Some(at(0)), at(50));
    assert_eq!(case.decide((Read, Client)), Err(RejectReason::RollbackDetected));
    case.state.unverified_floor = None;
    assert!(case.decide((Read, Client)).is_ok(), "a verified node has agreed to all its floors");
}

#[test]
fn unverified_sender_must_know_the_floor() {
    let mut case = Case::new(|it| {
        it.state.agreed_floor = ReapFloor { at: at(50), epoch: Epoch(5) };
        it.request.sender = Some(UnverifiedSender { fence: at(0), epoch: Epoch(4) });
    });
    case.rejects(|(operation, _)| matches!(operation, List | Update).then_some(StaleRing));
    case.request.location.0 = KeyspaceId::from_parts(1, MergeStrategy::Record);
    case.rejects(|kind| {
        (is_routed_write(kind) || matches!(kind.0, List | Update)).then_some(StaleRing)
    });
}

#[test]
fn old_rows_cannot_undo_a_delete() {
    let is_too_late =
        |kind: Kind| matches!(kind, (Write, Client | Fill | Hint) | (StoreHint, Client));
    let mut case = Case::new(|it| it.state.fence = at(100));
    case.rejects(|kind| is_too_late(kind).then_some(ClockOffset));
    case.state.has_unreported_loss = true;
    case.rejects(|kind| match is_too_late(kind) {
        true => Some(ClockOffset),
        false => is_routed_write(kind).then_some(NotServing),
    });
    let mut case = Case::new(|it| {
        it.state.floor = ReapFloor { at: at(100), epoch: Epoch(5) };
        it.request.epoch = Epoch(4);
    });
    case.rejects(|kind| (is_routed_write(kind) || kind.0 == Write).then_some(StaleRing));
    (case.request.epoch, case.request.floor) = (Epoch(5), at(100));
    case.rejects(|kind| (kind == (Write, Hint)).then_some(ClockOffset));
    case.state.has_unreported_loss = true;
    case.rejects(|kind| match kind {
        (Write, Hint) => Some(ClockOffset),
        (Write, Transfer) => None,
        (operation, _) => (operation == Write).then_some(NotServing),
    });
}

#[test]
fn reserve_is_kept_for_what_frees_space() {
    Case::new(|it| it.state.is_failed = true)
        .rejects(|kind| needs_space(kind).then_some(LogFailed));
    Case::new(|it| it.state.disk_space = DiskSpace::Exhausted)
        .rejects(|kind| needs_space(kind).then_some(DiskFull));
    Case::new(|it| it.state.are_writes_paused = true)
        .rejects(|(operation, _)| (operation == Write).then_some(Overloaded));
    let adds_value = |kind: Kind| needs_space(kind) && kind.0 != Update;
    let all_but =
        |admitted: Kind| move |kind| (adds_value(kind) && kind != admitted).then_some(DiskFull);
    let mut full = Case::new(|it| it.state.disk_space = DiskSpace::ReserveOnly);
    full.rejects(all_but((Write, AntiEntropy)));
    full.state.disk_space = DiskSpace::DeletesOnly;
    full.rejects(|kind| adds_value(kind).then_some(DiskFull));
    assert!(full.decide((Update, Client)).is_ok_and(|permit| !permit.may_add_values()));
    let mut replicated = Case::new(|it| it.state.disk_space = DiskSpace::DeletesOnly);
    replicated.request.location.0 = KeyspaceId::from_parts(1, MergeStrategy::Record);
    assert!(replicated.decide((Write, Client)).is_ok_and(|permit| !permit.may_add_values()));
    full.record.expiry_version = at(200);
    full.rejects(all_but((Write, Client)));
    full.record = RowData::new(full.record.version, None);
    full.rejects(|kind| (kind.0 == StoreHint).then_some(DiskFull));
    let hint = Request { operation: StoreHint, origin: Hint, ..full.request };
    assert_eq!(decide(&full.state, &hint), Err(DiskFull.into()), "a hint need not name its rows");
}

#[test]
fn full_disk_stores_an_expired_copy_without_its_value() {
    let mut case = Case::new(|it| {
        it.state.disk_space = DiskSpace::DeletesOnly;
        it.state.fence = at(199);
        it.record.expires_at = Some(Expiry(200));
    });
    assert_eq!(case.decide((Write, AntiEntropy)), Err(DiskFull.into()));
    (case.state.fence, case.state.now_ms) = (at(200), 199);
    assert_eq!(case.decide((Write, AntiEntropy)), Err(DiskFull.into()), "the fence is ahead");
    case.state.now_ms = 200;
    let mut stored = case.record.clone();
    case.decide((Write, AntiEntropy)).unwrap().discard_unneeded_value(&mut stored);
    assert_eq!((stored.value_len(), stored.is_expired(1)), (0, true));
    let earlier = RowData::new(Version { timestamp: at(99), ..Version::NONE }, Some("old".into()));
    let extended = RowData { expires_at: None, expiry_version: at(150), ..case.record };
    assert!(supersedes(&stored, &earlier) && supersedes(&extended, &stored));
}
