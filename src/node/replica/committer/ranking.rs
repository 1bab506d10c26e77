//! Determines the rank of each committed row: whether the row is the newest version of its key on
//! this replica, or is superseded by a newer one. The coordinator uses the rank to learn whether a
//! write took effect, or must be retried with a later timestamp.
//!
//! If a row's timestamp is later than that of every flushed row, the memtable alone shows whether a
//! newer version exists. Only rows with earlier timestamps, such as those from nodes whose clocks
//! are behind, need a storage engine lookup.
//! [`RecentVersions`](super::recent_versions::RecentVersions) then accounts for the versions that
//! were the newest earlier.

use coterie_core::message::VersionRank;
use coterie_core::plant;
use coterie_core::quorum::gate::Origin;
use coterie_core::types::Version;
use coterie_storage::store::{Store, SupersededRow};

use crate::replica::committer::queue::{QueueEntry, QueuedRow};

/// The age of a version, in milliseconds, from which its write request is not expected any more.
const MAX_WRITE_AGE_MS: u64 = 60_000;

/// Returns whether the replica must determine if a committed row is the newest version of its key.
///
/// That applies to all client writes and read repairs. It applies to any other row copied from
/// another replica only if the row is so recent that the original write request may still arrive.
pub(super) fn needs_rank(queued: &QueuedRow, now_ms: u64) -> bool {
    queued.is_accepted()
        && !queued.is_crdt()
        && match queued.origin {
            Origin::Client | Origin::ReadRepair => true,
            // The write of a fill is never retried with another version.
            Origin::Fill => false,
            Origin::Hint | Origin::AntiEntropy | Origin::Transfer | Origin::Internal => {
                may_write_be_in_flight(queued.row.record.version, now_ms)
            }
        }
}

/// Returns true if the write request for this version may still be in flight.
pub(super) fn may_write_be_in_flight(version: Version, now_ms: u64) -> bool {
    version.timestamp.wall_ms() + MAX_WRITE_AGE_MS > now_ms
}

/// Sets the ranks that the memtable alone determines, and sets the others to `Unknown`. Returns
/// whether there are any others, which need [`rank_versions_using_store`].
///
/// `superseded` lists the rows for which a newer version exists or may exist, by their index among
/// the accepted rows of `batch`, in increasing order.
pub(super) fn rank_versions_using_memtable(
    batch: &mut [QueueEntry],
    superseded: Vec<(usize, SupersededRow)>,
    now_ms: u64,
) -> bool {
    let mut superseded = superseded.into_iter().peekable();
    let mut needs_lookup = false;
    let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
    for (index, queued) in rows.filter(|queued| queued.is_accepted()).enumerate() {
        match superseded.next_if(|(next, _)| *next == index) {
            None => {}
            Some(_) if !needs_rank(queued, now_ms) => {}
            Some((_, SupersededRow::By(newer))) => {
                queued.ack.rank = VersionRank::SupersededBy(newer);
            }
            Some((_, SupersededRow::Possibly)) => {
                plant!(EngineLookupSkipped, continue);
                queued.ack.rank = VersionRank::Unknown;
                needs_lookup = true;
            }
        }
    }
    needs_lookup
}

/// Determines the ranks that are still `Unknown` by reading their keys from the store. May block on
/// the disk.
pub(super) fn rank_versions_using_store(store: &Store, batch: &mut [QueueEntry]) {
    let rows = batch.iter_mut().filter_map(QueueEntry::as_row_mut);
    for queued in rows.filter(|queued| queued.ack.rank == VersionRank::Unknown) {
        queued.ack.rank = match store.read(queued.location(), &queued.row.key) {
            Ok(Some(stored)) if stored.version > queued.row.record.version => {
                VersionRank::SupersededBy(stored.version)
            }
            Ok(_) => VersionRank::Newest,
            // The stored version is unreadable and may be newer.
            Err(_) => VersionRank::Unknown,
        };
    }
}
