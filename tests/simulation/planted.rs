//! Planted bugs: deliberate defects that are used to verify that the invariant checks can detect
//! real failures.
//!
//! An [`InfrastructureBug`] is injected into the simulated network or disk, so it is independent of
//! how the nodes are implemented. The `*_BUGS` tables at module level list bugs that are enabled in
//! the nodes' own code. Each bug comes with a list of invariants, at least one of which must be
//! violated when the bug is active.

use bytes::Bytes;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    DataOrVersion, Forward, GroupRequest, Message, ReplicaReadResult, Write, WriteAck, WriteReply,
};
use coterie_core::planted::PlantedBug as NodePlanted;
use coterie_core::shard::command::Command;
use coterie_test_support::rng::SimRng;

use crate::invariants;
use crate::operations::scenario::Action;

/// A bug injected into the network or the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum InfrastructureBug {
    /// Bug: some client writes to a replica are acknowledged but never delivered.
    DroppedAckedWrites,
    /// Bug: disk syncs do nothing, so a power loss discards acknowledged writes. A node may also
    /// detect the lost data when it restarts, and then fails to start.
    NoOpSync,
    /// Bug: some values are modified in transit to a replica.
    AlteredValues,
    /// Bug: some read replies claim that the replica has no record.
    EmptyReadReplies,
    /// Bug: hinted writes are never delivered.
    BlockedHints,
    /// Bug: client writes to a replica are silently dropped.
    LostWrites,
    /// Bug: hinted writes and repair writes are acknowledged but never delivered.
    DroppedAckedRepairs,
    /// Bug: all writes to a replica are acknowledged but never delivered, whatever their traffic
    /// class.
    ///
    /// This replaces `DroppedAckedRepairs` after the clients have stopped. From then on, every
    /// write is a repair.
    DroppedAckedRepairsOfAnyClass,
    /// Bug: hinted writes and repair writes lose their expiry time in transit.
    StrippedExpiries,
    /// Bug: commands forwarded to a Raft leader lose their session, so retries are not
    /// deduplicated.
    StrippedSessions,
}

impl InfrastructureBug {
    /// The bugs that `every_planted_bug_is_caught` injects into runs with quorum keyspaces. Despite
    /// its name, the list does not contain every variant.
    pub(crate) const ALL: [InfrastructureBug; 7] = [
        InfrastructureBug::DroppedAckedWrites,
        InfrastructureBug::NoOpSync,
        InfrastructureBug::AlteredValues,
        InfrastructureBug::EmptyReadReplies,
        InfrastructureBug::BlockedHints,
        InfrastructureBug::DroppedAckedRepairs,
        InfrastructureBug::StrippedExpiries,
    ];

    /// The network and disk bugs that affect strong keyspaces.
    pub(crate) const STRONG_KEYSPACE_BUGS: [InfrastructureBug; 2] =
        [InfrastructureBug::NoOpSync, InfrastructureBug::StrippedSessions];

    /// Returns the names of the invariants that can detect this bug. At least one of them must be
    /// violated when the bug is planted.
    pub(crate) fn detecting_invariants(self) -> &'static [&'static str] {
        match self {
            InfrastructureBug::DroppedAckedWrites => &[
                invariants::acknowledged_write_is_never_lost::NAME,
                invariants::quorum_read_sees_acknowledged_quorum_write::NAME,
            ],
            InfrastructureBug::NoOpSync => &[
                invariants::acknowledged_write_is_never_lost::NAME,
                invariants::cluster_serves_after_healing::NAME,
                invariants::strong_operations_are_linearizable::NAME,
            ],
            InfrastructureBug::AlteredValues => &[invariants::reads_return_written_values::NAME],
            InfrastructureBug::EmptyReadReplies => {
                &[invariants::quorum_read_sees_acknowledged_quorum_write::NAME]
            }
            InfrastructureBug::BlockedHints => &[invariants::hints_drain_after_healing::NAME],
            InfrastructureBug::LostWrites => &[invariants::cluster_serves_after_healing::NAME],
            InfrastructureBug::StrippedExpiries => &[invariants::values_expire_on_time::NAME],
            InfrastructureBug::StrippedSessions => &[
                invariants::session_at_most_once::NAME,
                invariants::sessions_execute_once::NAME,
                invariants::strong_operations_are_linearizable::NAME,
            ],
            InfrastructureBug::DroppedAckedRepairs
            | InfrastructureBug::DroppedAckedRepairsOfAnyClass => {
                &[invariants::read_repair_converges::NAME]
            }
        }
    }

    /// Applies this bug to a message in transit. Returns the message to deliver (`None` to drop
    /// it), and a forged reply to send back to its sender, if any.
    pub(crate) fn tamper(
        self,
        class: TrafficClass,
        message: Message,
        rng: &mut SimRng,
    ) -> (Option<Message>, Option<Message>) {
        match (self, message) {
            (InfrastructureBug::DroppedAckedWrites, Message::Write(write))
                if class == TrafficClass::Client && rng.chance(500) =>
            {
                (None, Some(forge_write_ack(&write)))
            }
            (InfrastructureBug::AlteredValues, Message::Write(write)) if rng.chance(100) => {
                (Some(Message::Write(alter_value(write))), None)
            }
            (InfrastructureBug::EmptyReadReplies, Message::ReadReply(mut reply))
                if rng.chance(300) =>
            {
                reply.outcome = Ok(ReplicaReadResult { record: None, complete: true });
                (Some(Message::ReadReply(reply)), None)
            }
            (InfrastructureBug::BlockedHints, _) if class == TrafficClass::Hint => (None, None),
            (InfrastructureBug::LostWrites, Message::Write(_)) if class == TrafficClass::Client => {
                (None, None)
            }
            (InfrastructureBug::DroppedAckedRepairs, Message::Write(write))
                if class != TrafficClass::Client =>
            {
                (None, Some(forge_write_ack(&write)))
            }
            (InfrastructureBug::StrippedExpiries, Message::Write(mut write))
                if class != TrafficClass::Client =>
            {
                write.rows.first.record.expires_at = None;
                (Some(Message::Write(write)), None)
            }
            (InfrastructureBug::DroppedAckedRepairsOfAnyClass, Message::Write(write)) => {
                (None, Some(forge_write_ack(&write)))
            }
            (InfrastructureBug::StrippedSessions, Message::Forward(forward)) => {
                (Some(Message::Forward(strip_session(forward))), None)
            }
            (_, message) => (Some(message), None),
        }
    }

    /// Returns the bug that replaces this one after the clients have stopped and the cluster has
    /// recovered. For most bugs, that is the same bug.
    pub(crate) fn after_healing(self) -> InfrastructureBug {
        match self {
            InfrastructureBug::DroppedAckedRepairs => {
                InfrastructureBug::DroppedAckedRepairsOfAnyClass
            }
            other => other,
        }
    }
}

/// The names of the invariants that can detect a Raft safety bug.
///
/// The list includes the liveness invariant `cluster_serves_after_healing`. A safety bug may
/// trigger an assertion in the Raft core before it violates a safety invariant, and the cluster
/// then stops serving.
const RAFT_SAFETY_INVARIANTS: &[&str] = &[
    invariants::cluster_serves_after_healing::NAME,
    invariants::elections_are_safe::NAME,
    invariants::replica_state_is_monotonic::NAME,
    invariants::replicas_of_a_group_agree::NAME,
    invariants::sessions_execute_once::NAME,
    invariants::strong_operations_are_linearizable::NAME,
    invariants::session_at_most_once::NAME,
    invariants::replicas_apply_deterministically::NAME,
    "acknowledged_is_kept",
    "applied_is_committed",
    "at_most_one_change_is_uncommitted",
    "commits_only_its_own_term",
    "committed_is_on_a_quorum",
    "durable_before_acknowledged",
    "election_safety",
    "leader_append_only",
    "leader_completeness",
    "log_matching",
    "state_machine_safety",
    "terms_and_commits_are_monotone",
];

/// Bugs to plant in the Raft core and the layers above it, each with the invariants that should
/// detect it. Only bugs that a simulation of complete nodes can observe are listed.
///
/// The third element of each entry is the first seed to try.
pub(crate) const RAFT_BUGS: [(NodePlanted, &[&str], u64); 11] = [
    (NodePlanted::CommitBeforeMajority, &["committed_is_on_a_quorum"], 0),
    (NodePlanted::AckBeforeSync, &["durable_before_acknowledged"], 0),
    (NodePlanted::VoteBeforeSync, &["durable_before_acknowledged"], 0),
    (NodePlanted::TwoVotesPerTerm, RAFT_SAFETY_INVARIANTS, 0),
    (NodePlanted::CommitBeyondMatched, RAFT_SAFETY_INVARIANTS, 0),
    (NodePlanted::IgnoreHigherTerm, RAFT_SAFETY_INVARIANTS, 0),
    (NodePlanted::ObeyEarlierTerm, RAFT_SAFETY_INVARIANTS, 0),
    (NodePlanted::TruncateOnOverlap, RAFT_SAFETY_INVARIANTS, 96),
    (NodePlanted::ForgetVoteOnRestart, &["terms_and_commits_are_monotone"], 0),
    (
        NodePlanted::DedupeOnlyBeforePropose,
        &[
            invariants::session_at_most_once::NAME,
            invariants::sessions_execute_once::NAME,
            invariants::strong_operations_are_linearizable::NAME,
        ],
        0,
    ),
    (NodePlanted::ReusedReplicaId, &[invariants::replica_ids_are_unique::NAME], 0),
];

/// Bugs to plant in the sharding of strong keyspaces and in changes of their replication factor,
/// each with the invariants that should detect it.
pub(crate) const SHARD_BUGS: [(NodePlanted, &[&str]); 4] = [
    (NodePlanted::RoutedByWrongShardCount, &[invariants::rows_are_in_their_shard::NAME]),
    (NodePlanted::JointConsensusSkipped, &[invariants::consecutive_quorums_overlap::NAME]),
    (NodePlanted::FactorChangeIgnored, &[invariants::groups_serve_after_healing::NAME]),
    (NodePlanted::DroppedGroupKept, &[invariants::removed_replicas_leave_nothing::NAME]),
];

/// The invariants that fail when rows are lost or read from the wrong replicas.
const ROW_LOSS_INVARIANTS: &[&str] = &[
    invariants::acknowledged_write_is_never_lost::NAME,
    invariants::quorum_read_sees_acknowledged_quorum_write::NAME,
    invariants::quorum_reads_are_monotonic::NAME,
    invariants::records_match_their_history::NAME,
];

/// Bugs to plant in the handling of ring changes, each with the invariants that should detect it.
/// The number is the seed at which the search starts.
pub(crate) const RING_CHANGE_BUGS: [(NodePlanted, &[&str], u64); 5] = [
    (NodePlanted::ReadsFlippedBeforeSync, ROW_LOSS_INVARIANTS, 2),
    (NodePlanted::WritesToOldOwnersOnly, ROW_LOSS_INVARIANTS, 3),
    (NodePlanted::MoveQuorumsCombined, ROW_LOSS_INVARIANTS, 158),
    (NodePlanted::WriteFenceIgnored, ROW_LOSS_INVARIANTS, 0),
    (NodePlanted::DroppedWhileMoving, ROW_LOSS_INVARIANTS, 0),
];

/// Bugs to plant in the levels that count replicas by region, each with the invariants that should
/// detect it. A bug that is listed twice must be detected both from the nodes that receipts list,
/// and from the values that clients read. The search for each bug starts at the seed that last
/// caught it, which saves several minutes.
pub(crate) const REGION_BUGS: [(NodePlanted, &[&str], u64); 7] = [
    (NodePlanted::LocalOneCountsRemoteReplica, WRONG_REGION_INVARIANTS, 70),
    (NodePlanted::LocalQuorumCountsRemoteAcks, WRONG_REGION_INVARIANTS, 17),
    (NodePlanted::LocalQuorumCountsRemoteAcks, STALE_LOCAL_READ_INVARIANTS, 70),
    (NodePlanted::LocalQuorumReadsRemoteReplica, WRONG_REGION_INVARIANTS, 3),
    (NodePlanted::LocalQuorumReadsRemoteReplica, STALE_LOCAL_READ_INVARIANTS, 117),
    (NodePlanted::EachQuorumSkipsRemoteRegion, WRONG_REGION_INVARIANTS, 1),
    (
        NodePlanted::EachQuorumSkipsRemoteRegion,
        &[invariants::each_quorum_overlaps_every_region::NAME],
        0,
    ),
];

const WRONG_REGION_INVARIANTS: &[&str] = &[invariants::levels_count_the_right_regions::NAME];

const STALE_LOCAL_READ_INVARIANTS: &[&str] =
    &[invariants::local_quorum_reads_see_local_writes::NAME];

/// Bugs that operator actions reveal, each with the invariant that should detect it, and an action
/// that it needs. The search skips the seeds without that action.
pub(crate) const OPERATOR_BUGS: &[(NodePlanted, &str, Action)] = &[
    (NodePlanted::RolledBackRowsServed, KEYS_SURVIVE, Action::RollBackNode),
    (NodePlanted::RollbackErasesRows, KEYS_SURVIVE, Action::RollBackCluster),
    (NodePlanted::RolledBackRowsKept, KEYS_SURVIVE, Action::RollBackNode),
    (
        NodePlanted::RolledBackVoterVotes,
        invariants::operations_complete::NAME,
        Action::RollBackCluster,
    ),
    (NodePlanted::LaggingReplicaCounted, STOP_IS_SAFE, Action::StopIfPermitted),
    (NodePlanted::ReadyBeforeCatchingUp, READINESS, Action::RestartBehind),
    (NodePlanted::ReadinessWaitsForMajority, READINESS, Action::RestartBehind),
    (
        NodePlanted::ReplicaShortageAccepted,
        invariants::shortage_requires_force::NAME,
        Action::Leave,
    ),
];

/// Bugs that runs of the kind `restores` reveal, each with the invariant that should detect it. The
/// bugs that need a specific order of events have directed tests instead.
pub(crate) const RESTORE_BUGS: &[(NodePlanted, &str)] = &[
    (NodePlanted::FillSourceWritable, SWAPS_MATCH),
    (NodePlanted::AccessNotConfirmed, SWAPS_MATCH),
    (NodePlanted::SwapBeforeLoad, SWAPS_MATCH),
    (NodePlanted::ChainNotMerged, SWAPS_MATCH),
    (NodePlanted::FillKeepsVersions, SWAPS_MATCH),
    (NodePlanted::PreferredSourceLoses, SWAPS_MATCH),
    (NodePlanted::LoadOverwrites, SWAPS_MATCH),
    (NodePlanted::OpenWithoutRaising, SWAPS_MATCH),
    (NodePlanted::OpenWithoutRaising, invariants::versions_increase_across_swaps::NAME),
];

const SWAPS_MATCH: &str = invariants::swaps_match_their_commands::NAME;
const KEYS_SURVIVE: &str = invariants::keys_survive_operations::NAME;
const STOP_IS_SAFE: &str = invariants::permitted_stop_keeps_keyspaces_writable::NAME;
const READINESS: &str = invariants::readiness_is_accurate::NAME;

/// Planted bugs that let clock skew decide which write wins. Each bug is paired with the invariants
/// that should detect it, and the first seed to try.
pub(crate) const CLOCK_SKEW_BUGS: [(NodePlanted, &[&str], u64); 2] = [
    (NodePlanted::SupersededWriteCounts, &[invariants::later_writes_supersede::NAME], 0),
    (NodePlanted::EngineLookupSkipped, &[invariants::later_writes_supersede::NAME], 97),
];

/// Bugs that make the reported convergence optimistic, each with the invariants that should detect it.
pub(crate) const CONVERGENCE_BUGS: [(NodePlanted, &[&str]); 1] =
    [(NodePlanted::RoundEndsEarly, &[invariants::convergence_is_never_optimistic::NAME])];

/// Bugs to plant in key listing, each with the invariants that should detect it.
pub(crate) const LISTING_BUGS: [(NodePlanted, &[&str]); 1] =
    [(NodePlanted::ListedBeyondComplete, &[invariants::lists_are_complete::NAME])];

/// Bugs to plant in watches, each with the invariants that should detect it, and the first
/// seed to try.
pub(crate) const WATCH_BUGS: [(NodePlanted, &[&str], u64); 3] = [
    (NodePlanted::WokenWatchSkipsPage, &[invariants::watches_match_applied_entries::NAME], 0),
    (NodePlanted::WatchGapIgnored, &[invariants::watches_match_applied_entries::NAME], 0),
    (NodePlanted::FeedOmitsDeletes, &[invariants::watches_match_applied_entries::NAME], 46),
];

/// Bugs to plant in the expiry and transactions of strong keyspaces, each with the invariants that
/// should detect it.
pub(crate) const LEASE_BUGS: [(NodePlanted, &[&str]); 5] = [
    (NodePlanted::ExpiryByReaderClock, &[invariants::strong_operations_are_linearizable::NAME]),
    (NodePlanted::TimeJumpsOnElection, &[invariants::expiry_follows_the_log::NAME]),
    (NodePlanted::BoundsCheckedBeforeAdding, &[invariants::increments_respect_bounds::NAME]),
    (NodePlanted::RenewalIgnored, &[invariants::expiry_follows_the_log::NAME]),
    (NodePlanted::EarlierOperationsInvisible, &[invariants::transactions_are_atomic::NAME]),
];

/// Bugs to plant in the handling of causal contexts, each with the invariants that should detect
/// it.
pub(crate) const CONTEXT_BUGS: [(NodePlanted, &[&str]); 1] =
    [(NodePlanted::ContextIgnored, &[invariants::reads_respect_context::NAME])];

/// Bugs to plant in security features, each with the invariants that should detect it. The `bool`
/// selects the feature that the run enables: true for users and permissions, false for encryption
/// at rest.
pub(crate) const SECURITY_BUGS: [(NodePlanted, bool, &[&str]); 2] = [
    (NodePlanted::ReadsUnchecked, true, &[invariants::permissions_are_enforced::NAME]),
    (NodePlanted::PlaintextWal, false, &[invariants::disks_are_encrypted::NAME]),
];

/// Bugs to plant in the handling of siblings, each with the invariants that should detect it.
pub(crate) const SIBLING_BUGS: [(NodePlanted, &[&str]); 4] = [
    (NodePlanted::RowsReplacedWithoutMerge, SIBLING_INVARIANTS),
    (NodePlanted::CrdtUpdateIgnoresContext, SIBLING_INVARIANTS),
    (NodePlanted::ContextLostInForwarding, SIBLING_INVARIANTS),
    (NodePlanted::ContextIgnored, SIBLING_INVARIANTS),
];

/// Bugs to plant in records, each with the invariants that should detect it. The bugs that need a
/// specific order of events have directed tests instead.
pub(crate) const RECORD_BUGS: [(NodePlanted, &[&str]); 3] = [
    (NodePlanted::OldTallyKept, RECORD_INVARIANTS),
    (NodePlanted::OffsetIgnoresRun, RECORD_INVARIANTS),
    (NodePlanted::RowsReplacedWithoutMerge, RECORD_INVARIANTS),
];

const RECORD_INVARIANTS: &[&str] = &[invariants::records_match_their_history::NAME];

const SIBLING_INVARIANTS: &[&str] = &[invariants::siblings_are_the_causal_maximum::NAME];

fn forge_write_ack(write: &Write) -> Message {
    Message::WriteReply(WriteReply { request: write.request, outcome: Ok(WriteAck::default()) })
}

fn strip_session(mut forward: Forward) -> Forward {
    if let GroupRequest::Propose(bytes, user) = &forward.operation
        && let Ok(command) = Command::decode(bytes)
    {
        forward.operation =
            GroupRequest::Propose(Command { session: None, ..command }.encode(), *user);
    }
    forward
}

fn alter_value(mut write: Write) -> Write {
    write.rows.first.record.value = Some(Bytes::from_static(b"nobody wrote this"));
    write
}

/// Returns the record in a read reply.
#[cfg(test)]
fn reply_record(message: &Message) -> Option<&DataOrVersion> {
    match message {
        Message::ReadReply(reply) => reply.outcome.as_ref().ok()?.record.as_ref(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::message::{ReadReply, RequestId};
    use coterie_core::types::{Incarnation, Timestamp, Version};

    use super::*;

    #[test]
    fn tampered_read_reply_has_no_record() {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(1) };
        let found = ReplicaReadResult {
            record: Some(DataOrVersion::Version(version.into())),
            complete: true,
        };
        let reply = Message::ReadReply(ReadReply { request: RequestId(1), outcome: Ok(found) });
        let mut rng = SimRng::new(1);
        let emptied = (0..50).any(|_| {
            let (passed, _) = InfrastructureBug::EmptyReadReplies.tamper(
                TrafficClass::Client,
                reply.clone(),
                &mut rng,
            );
            passed.is_some_and(|message| reply_record(&message).is_none())
        });
        assert!(emptied);
    }
}
