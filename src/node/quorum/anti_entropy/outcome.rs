//! The outcome of a round or a comparison.

use coterie_core::message::ReplicaRejection;

/// The reason that a round or a comparison failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum AntiEntropyError {
    #[error("{0}")]
    Rejected(#[from] ReplicaRejection),
    #[error(
        "a replica is still refilling after losing its data; repair again when the refill has \
         finished"
    )]
    Incomplete,
    #[error("the peer's anti-entropy response does not match the request")]
    InvalidResponse,
    #[error(
        "the other replica is not connected; repair again when `coterie status` shows all \
         members as up"
    )]
    NotConnected,
    /// The partition is being transferred, which copies its rows anyway.
    #[error(
        "the partition is being transferred; repair again when `coterie cluster transfers` shows \
         no moving partitions"
    )]
    Moving,
}

impl AntiEntropyError {
    /// Returns true if the attempt failed only because of a ring change or a busy replica, so that
    /// a retry may succeed without intervention.
    ///
    /// Such failures are common even when membership is stable, because the ring epoch also
    /// advances whenever tombstone GC raises a [reap floor](coterie_core::cluster::reaping).
    pub(super) fn is_transient(self) -> bool {
        let transient = [
            ReplicaRejection::StaleRing,
            ReplicaRejection::NotServing,
            ReplicaRejection::Overloaded,
        ];
        matches!(self, AntiEntropyError::Rejected(rejection) if transient.contains(&rejection))
    }

    /// Returns whether the error concerns only one row, which a retry would not copy either.
    pub(super) fn is_row_failure(self) -> bool {
        let rejections = [
            ReplicaRejection::Corrupt,
            ReplicaRejection::ClockOffset,
            ReplicaRejection::TooManySiblings,
            ReplicaRejection::RecordTooLarge,
        ];
        matches!(self, AntiEntropyError::Rejected(rejection) if rejections.contains(&rejection))
    }
}

/// The row counts of a page of entries, or of a range of keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct AntiEntropyStats {
    /// Rows that differ. A repair counts a row once for each pair of replicas that finds it.
    pub(super) differing: u64,
    /// Rows that were copied to the peer.
    pub(super) sent: u64,
    /// Rows that were copied from the peer.
    pub(super) fetched: u64,
}
