//! Planted bugs: deliberate faults that are used to verify that the tests, invariants and checkers
//! actually detect errors.
//!
//! Each planted bug makes the code take one wrong decision. It is injected by a
//! [`plant!`](crate::plant) statement next to the code that makes the correct decision. This module
//! is compiled only for tests and with the `testing` feature.
//!
//! The lemma in `docs/internals/consistency.md` has these steps, each with the bugs that break it:
//!
//! 1. Every tombstone at or below the floor was on some owner A when A confirmed its fence
//!    (`HintsIgnoreReapFloor`).
//! 2. The tombstone has a journal entry, or is in a gap (`RepairsNotLogged`, `JournalForked`).
//! 3. The end of the journal that A reads is past that entry (`EndsReadBeforeFence`).
//! 4. Another owner B processes each entry up to that end (`ReapedBeforeSync`, `RoundEndsEarly`,
//!    `JournalGapIgnored`).
//! 5. A still has the row (`LossKeepsSyncReports`).
//! 6. B stores it durably (`FailedFetchSkipped`, `MissingRowsIgnored`, `RepairsBackwards`,
//!    `ExpiryVersionNotCompared`).
//! 7. B still has it when it reports (`CursorSurvivesMove`, `CursorSurvivesSalvage`,
//!    `CursorSurvivesCorruption`, `RepairedBeforeDiscard`).
//! 8. Rows from before the cursor were compared (`CoveredWithoutComparison`,
//!    `OccupiedPartitionTakenForEmpty`).

/// A deliberate bug that a test can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlantedBug {
    /// Bug: new nodes elect a bootstrap node although some of their seeds are unreachable.
    BootstrapIgnoresMissingSeeds,
    /// Bug: a new node withdraws its vote from a candidate that may already have won.
    BootstrapVoteNotBinding,
    /// Bug: empty seeds bootstrap a cluster although a member of their old one has contacted them.
    BootstrapIgnoresSurvivor,
    /// Bug: empty seeds bootstrap a cluster before a member of their old one can contact them.
    BootstrapBeforeClaimsArrive,
    /// Bug: a new cluster serves keys as soon as its bootstrap node has created it.
    BootstrapExpectsNoSeeds,
    /// Bug: the new owners of a partition serve reads before they have its rows.
    ReadsFlippedBeforeSync,
    /// Bug: after the replication factor is raised, the added owners serve reads before they have
    /// the rows.
    AddedOwnersServeImmediately,
    /// Bug: during a partition move, writes go only to the old owners.
    WritesToOldOwnersOnly,
    /// Bug: during a partition move, acknowledgments from old and new owners count toward a single
    /// quorum.
    MoveQuorumsCombined,
    /// Bug: replicas accept writes that were routed with a ring from before the partition started
    /// moving.
    WriteFenceIgnored,
    /// Bug: old owners serve reads that were routed with a ring from before the new owners started
    /// serving.
    ReadFenceIgnored,
    /// Bug: a partition move completes before the old owners know that the new owners are serving
    /// reads.
    MoveCompletedUnfenced,
    /// Bug: a node that is receiving a partition reports it as copied after reading from only one
    /// of its owners.
    SyncedAfterOneSource,
    /// Bug: an owner that is refilling applies an update to an old row that it has not copied yet,
    /// as if that row had been reaped.
    RefillingOwnerTakesMissingForReaped,
    /// Bug: a lost engine is rebuilt from the WAL alone, although some rows bypassed the WAL.
    WalReplacesUnloggedRows,
    /// Bug: a transfer or refill completes while its unlogged rows are not durable.
    CopyCompletesBeforeSync,
    /// A copy continues after the page that ends last, although those of other sources end earlier.
    CopySkipsToFurthestPage,
    /// Bug: a commit detects conflicts before the previous commit is visible.
    CommitReadsStaleStore,
    /// Bug: a commit continues the journal without the entries of the commit being published.
    JournalForked,
    /// Bug: a partition drop or a wait for queued writes overtakes rows that await their merge.
    BarrierOvertakesMerges,
    /// Bug: a record is merged while the previous merge of its partition is not visible yet.
    MergeIgnoresPendingRows,
    /// Bug: the WAL logs a patch of a row that is in an earlier segment.
    PatchOutlastsBase,
    /// Bug: a node that receives a partition counts a source replica with corrupt rows as if it
    /// were healthy.
    CorruptSourceCounted,
    /// Bug: a Raft replica keeps running after it has found that its rows are corrupt.
    CorruptReplicaKept,
    /// Bug: a Raft replica counts as intact although its rows do not match its digest.
    ScanMismatchIgnored,
    /// Bug: the scan that verifies a Raft replica ignores writes to rows that it has already read.
    ScanIgnoresConcurrentWrites,
    /// Bug: the store ignores the tombstones that the scan of a Raft replica finds after a restart.
    ScannedTombstonesIgnored,
    /// Bug: Raft replicas are assumed to have the same digest.
    ReplicaDigestsNotCompared,
    /// Bug: a corrupt Raft replica is rebuilt from a replica that is not known to be intact.
    RebuiltFromCorruptReplica,
    /// Bug: an old owner sends a partition's rows to a new owner before the old owner has learned
    /// that the partition is moving.
    UnfencedSource,
    /// Bug: a hint is discarded if the node that it was stored for no longer owns the key.
    HintForPreviousOwnerDropped,
    /// Bug: a node deletes the rows of a partition that is moving to it.
    DroppedWhileMoving,
    /// Bug: a ring change moves partitions to, from and within a region that is unreachable.
    UnreachableRegionRebalanced,
    /// Bug: a transfer skips the owners in an unreachable region without an operator's consent.
    UnreachableRegionBypassedUnforced,
    /// Bug: a node whose region was bypassed deletes its rows before it has handed them over.
    FormerOwnerDropsRows,
    /// Bug: tombstones are purged before a bypassed region has handed over its rows.
    FloorRisesBeforeHandover,
    /// Bug: an owner whose writes await a handover can be removed without force.
    HandoverIgnoresOwners,
    /// Bug: a rolled-back node drops its rows in favor of a new owner that had no source to copy.
    EmptyOwnerCountsAsIntact,
    /// Bug: a former owner whose disk was rolled back hands over its rows without a check.
    FormerOwnerIgnoresFloor,
    /// Bug: a node leaves the cluster before it has delivered its hints.
    LeavesWithHints,
    /// Bug: a node reads the ends of its logs before it confirms the fence that it returns with them.
    EndsReadBeforeFence,
    /// Bug: an anti-entropy round counts as complete without reading any entries.
    RoundEndsEarly,
    /// Bug: a cursor still covers its partitions after a gap in the peer's journal.
    JournalGapIgnored,
    /// Bug: a cursor advances past the entries whose rows could not be fetched.
    FailedFetchSkipped,
    /// Bug: a cursor still covers a partition that one of the two nodes has given up.
    CursorSurvivesMove,
    /// Bug: a node keeps its cursors after a salvage or a declared rollback.
    CursorSurvivesSalvage,
    /// Bug: a cursor still covers a partition in which a corrupt row was found.
    CursorSurvivesCorruption,
    /// Bug: a cursor covers a partition without a full comparison.
    CoveredWithoutComparison,
    /// Bug: a node reports the digest of an empty partition for one that has rows.
    OccupiedPartitionTakenForEmpty,
    /// Bug: a node's rounds count toward floors together with those from before it lost rows.
    LossKeepsSyncReports,
    /// Bug: a node that has lost rows accepts old ones while its earlier reports still count.
    RepairedBeforeDiscard,
    /// Bug: anti-entropy fetches a row only if it is older than the local one.
    RepairsBackwards,
    /// Bug: anti-entropy ignores rows that are missing entirely from one replica.
    MissingRowsIgnored,
    /// Bug: old hints are delivered even if the tombstones superseding them may already have been
    /// purged.
    HintsIgnoreReapFloor,
    /// Bug: a change of a last-write-wins value's TTL gives the value a new version.
    ExpireAssignsNewVersion,
    /// Bug: anti-entropy ignores the changes of a value's TTL.
    ExpiryVersionNotCompared,
    /// Bug: an expired value is purged before the reap floor has passed the change of its TTL.
    ReapIgnoresExpiryVersion,
    /// Bug: a change of a TTL is accepted although the value was read before the reap floor rose.
    ExpireBypassesFloor,
    /// Bug: tombstones are purged (reaped) before all owners have confirmed storing them.
    ReapedBeforeSync,
    /// Bug: a node keeps the rows of a partition that it has given up, and still has them when it
    /// regains the partition.
    LeftoversKept,
    /// Bug: a node ignores that a reap floor shows its disk to be rolled back.
    OutdatedRowsKept,
    /// Bug: a node keeps the deleted keys that corruption of its engine has brought back.
    SuspectRowsKept,
    /// Bug: a salvaged node removes an old row whose new TTL an intact owner has missed.
    MissedTtlChangeDiscarded,
    /// Bug: a replica of a shard serves after its engine was salvaged, without being verified.
    SuspectReplicaServes,
    /// Bug: a node passes its rollback check if its disk image was taken during a refill.
    RefillHidesRollback,
    /// Bug: a node that detects a rollback of its disk drops all of its rows.
    RollbackErasesRows,
    /// Bug: the Raft replicas of a node that is declared as rolled back keep voting.
    RolledBackVoterVotes,
    /// Bug: a node that is declared as rolled back keeps rows whose tombstones were removed.
    RolledBackRowsKept,
    /// Bug: a node does not compare its history with what its peers have seen of it.
    RunPositionIgnored,
    /// Bug: a node forgets the WAL positions of its peers when it restarts.
    PeerPositionsForgotten,
    /// Bug: a node whose disk was rolled back returns its rows until it has reached the system group,
    /// even to a node that knows a newer reap floor.
    RolledBackRowsServed,
    /// Bug: a replica accepts listings and CRDT rows from a coordinator whose disk was rolled back.
    RolledBackSenderTrusted,
    /// Bug: a read ignores the version in the client's context.
    ContextIgnored,
    /// Bug: when replicas' pages end at different keys, a listing continues after the highest of
    /// these keys instead of the lowest, and can skip rows.
    ListedBeyondComplete,
    /// Bug: a listing omits a live key because it is inside another replica's run of dead rows.
    RunHidesLiveRow,
    /// Bug: a run omits an expired row whose merge with another dead row has a value.
    RunHidesMergedValue,
    /// Bug: a listing returns a live row without requesting the row that another replica's run omits.
    RunNotResolved,
    /// Bug: a write does not split the cached run that contains its key.
    RunSurvivesWrite,
    /// Bug: a scan caches a run although a key in it was written during the scan.
    RunIgnoresConcurrentWrite,
    /// Bug: a flush does not update the key index, so listings miss its rows.
    KeyIndexMissesFlush,
    /// Bug: a count decides on a CRDT key without its values, although its replicas disagree.
    CountMergesWithoutValues,
    /// Bug: a range delete in one shard first lists its keys, and deletes only up to the last of
    /// them. It can then delete half of a transaction that commits in between.
    RangeDeleteEndsAtListedKey,
    /// Bug: in a siblings keyspace, a replica overwrites its row with the incoming row instead of
    /// merging the two.
    RowsReplacedWithoutMerge,
    /// Bug: a write to a siblings keyspace ignores its causal context, and so replaces no existing
    /// siblings.
    CrdtUpdateIgnoresContext,
    /// Bug: a counter increment keeps the node's previous subtotal next to the new one, instead of
    /// replacing it.
    OldTallyKept,
    /// Bug: the removal of a counter records no offset, so a concurrent increment restores it.
    OffsetNotRecorded,
    /// Bug: an offset is subtracted from the subtotals of a counter that was created again.
    OffsetIgnoresRun,
    /// Bug: an offset is pruned before all owners have the removal.
    OffsetPrunedEarly,
    /// Bug: a replica applies a delta although it lacks earlier updates of the record.
    DeltaAppliedAcrossGap,
    /// Bug: an excerpt of a record does not show which generations the omitted fields have.
    ExcerptOmitsGenerations,
    /// Bug: a read of selected fields continues although its replicas have different rows.
    ExcerptsNotCompared,
    /// Bug: an owner applies the other updates of a batch although one of them fails.
    BatchPartlyRejected,
    /// Bug: a last-write-wins batch gets a version without regard to the versions of its keys.
    BatchSkipsVersionFetch,
    /// Bug: a replica reports the rank of the last row of a write as that of all its rows.
    ChunkRankedByLastRow,
    /// Bug: the writes of a chunk whose outcome is unknown run again with new versions.
    FailedChunkGetsNewVersions,
    /// Bug: a read of several keys returns those that a prepared transaction has locked.
    ChunkReadIgnoresLocks,
    /// Bug: during a move, an owner that gives up the partition may be the first to store a batch.
    DepartingOwnerStoresBatchFirst,
    /// Bug: a coordinator keeps choosing a replica whose requests are overdue.
    OverdueReplicaChosen,
    /// Bug: an owner that has reaped a row updates it again as the same writer.
    WriterReusedAfterReap,
    /// Bug: the TTL of a record also applies to the entries of its expired predecessor.
    ExpiredKeyJoinsSuccessor,
    /// Bug: expired records return if they overlap the records that another replica has created.
    ExpiredWindowsAddUp,
    /// Bug: an update that is concurrent with a delete carries the key's TTL to its successor.
    DeletedTtlAppliesToSuccessor,
    /// Bug: an update removes expired content, although another replica may have extended it.
    ExpiredContentRemovedAtOnce,
    /// Bug: an update that survives a concurrent delete loses the key's TTL.
    TtlNotInherited,
    /// Bug: removing the part of an expired key that had the TTL brings back the other parts.
    ExpiryRemovedWithItsGeneration,
    /// Bug: a restore merges a key whose delete was reaped into its successor.
    RestoreMergesWithSuccessor,
    /// Bug: a coordinator drops the context when it forwards a CRDT update to a replica.
    ContextLostInForwarding,
    /// Bug: a replica keeps the incarnation of its dots after it finds that it has lost some of its
    /// own writes.
    IncarnationReused,
    /// Bug: a leaving node exits as soon as it holds no data, although it is still a voter in the
    /// system Raft group.
    LeavesAsVoter,
    /// Bug: a leaving node waits for in-flight requests for at most the default request timeout,
    /// which cuts off requests with longer timeouts.
    LeaveAbandonsLongRequests,
    /// Bug: a write counts replicas that have a newer version toward its quorum.
    SupersededWriteCounts,
    /// Bug: a superseded write gets a new timestamp before enough replicas have replied to rule out
    /// that a quorum read has returned it.
    ReadableWriteRetried,
    /// Bug: a coordinator fetches the newest version of a key, but does not write above it.
    FetchedVersionIgnored,
    /// Bug: a coordinator gives a write a later version in place of its stamp.
    StampReplaced,
    /// Bug: a stamp counts as fetched although it was not compared with the key's version.
    StampAssumedFetched,
    /// Bug: a prepared stamp need not exceed that of the client's abandoned write.
    AbandonedStampIgnored,
    /// Bug: a stamp is accepted by the keyspace that has replaced its own.
    StampEntersAnyKeyspace,
    /// Bug: a stamp is accepted however far ahead it is.
    FutureStampAccepted,
    /// Bug: a late attempt of a put starts the TTL again on a replica that missed the others.
    LateAttemptRestartsTtl,
    /// Bug: a replica reports a version as superseded although it may have forgotten serving it.
    ForgetfulReplicaVouches,
    /// Bug: a write gets a new version based on replies that arrived after the replicas may have forgotten it.
    LateVouchTrusted,
    /// Bug: a replica in another region counts toward `local_one`.
    LocalOneCountsRemoteReplica,
    /// Bug: acknowledgments from other regions count toward a write at `local_quorum`.
    LocalQuorumCountsRemoteAcks,
    /// Bug: responses from other regions count toward a read at `local_quorum`.
    LocalQuorumReadsRemoteReplica,
    /// Bug: `each_quorum` requires a majority only in the coordinator's region.
    EachQuorumSkipsRemoteRegion,
    /// Bug: a write at a local level stores no hints for replicas in other regions.
    RemoteRegionNotHinted,
    /// Bug: a node stores hints of a keyspace that is confined to other regions.
    HintsStoredOutsideRegions,
    /// Bug: a node that is short of disk space drops the hints that it acknowledged as a fallback.
    FallbackHintsAreSpare,
    /// Bug: a node receives the system state only from the leader of the system group.
    NewerStateNotFetched,
    /// Bug: after a restart, a node ignores the system state that it had fetched from a peer.
    FetchedStateForgotten,
    /// Bug: a restarted node serves users before it has compared its permissions with a member's.
    PermissionsNotCompared,
    /// Bug: health counts every Raft replica on a running node, even if it has not caught up.
    LaggingReplicaCounted,
    /// Bug: the stop check ignores broken links between the remaining nodes.
    StopCheckIgnoresBrokenLinks,
    /// Bug: a starting node is ready before its Raft replicas have caught up.
    ReadyBeforeCatchingUp,
    /// Bug: a starting node stays unready for as long as a leader or a quorum is unreachable.
    ReadinessWaitsForMajority,
    /// Bug: a node whose disk has stalled keeps leading its Raft groups.
    StalledLeaderKept,
    /// Bug: a node whose link keeps failing gets its leaders back after each outage.
    FlappingNodeLeads,
    /// Bug: a node whose disk has stalled transfers leadership although too few healthy voters are
    /// left to elect a successor.
    StalledLeaderLeavesWithoutQuorum,
    /// Bug: a replica assumes that an incoming row is the newest for its key without checking the
    /// storage engine.
    EngineLookupSkipped,
    /// Bug: members are promoted to system group voters before they have caught up as learners.
    VotersPromotedEarly,
    /// Bug: a node skips permission checks on reads.
    ReadsUnchecked,
    /// Bug: the WAL writes plaintext records although an encryption key is configured.
    PlaintextWal,
    /// Bug: a keyspace accepts writes while a fill copies its rows.
    FillSourceWritable,
    /// Bug: a fill copies or swaps a keyspace before its replicas have confirmed their access level.
    AccessNotConfirmed,
    /// Bug: a fill swaps the name before its rows are loaded.
    SwapBeforeLoad,
    /// Bug: a restore loads the rows of a chain's base that a later backup has replaced or deleted.
    ChainNotMerged,
    /// Bug: a keyspace serves clients although its restore is incomplete.
    RestoringKeyspaceServed,
    /// Bug: a replica of a quorum keyspace accepts client writes although it is read-only or sealed.
    ReadOnlyReplicaAcceptsWrites,
    /// Bug: a replica of a sealed quorum keyspace serves reads and listings.
    SealedReplicaServesReads,
    /// Bug: a node confirms an access level while it holds hints of the keyspace.
    HintsNotDrained,
    /// Bug: a fill writes rows with their old versions.
    FillKeepsVersions,
    /// Bug: each attempt of a task writes its rows under a new writer.
    FillWriterPerAttempt,
    /// Bug: reap fences pass the timestamp of a running fill.
    FillFenceNotHeld,
    /// Bug: both sources of a fill write at the same timestamp.
    PreferredSourceLoses,

    // The remaining bugs affect Raft and the state machine of strong keyspaces.
    /// Bug: a leader commits entries that are durable only on itself.
    CommitBeforeMajority,
    /// Bug: votes and pre-votes compare log lengths and ignore the last term.
    VoteByIndexOnly,
    /// Bug: a leader commits entries of earlier terms by counting replicas.
    CommitEarlierTerm,
    /// Bug: a leader serves reads before it has committed an entry of its own term.
    ReadIndexWithoutOwnTerm,
    /// Bug: a leader serves reads without confirming its leadership with a quorum.
    ReadIndexWithoutQuorum,
    /// Bug: a leader accepts the witness of a follower that is in another term.
    WitnessOfAnyTerm,
    /// Bug: one witness confirms a read in a group of any size.
    WitnessWithoutQuorum,
    /// Bug: a vote is sent before it is durable.
    VoteBeforeSync,
    /// Bug: entries are acknowledged before they are durable.
    AckBeforeSync,
    /// Bug: a leader keeps its lease during a leadership transfer.
    LeaseAfterTransfer,
    /// Bug: a membership change is accepted although it was based on an earlier membership.
    StaleMembershipChange,
    /// Bug: a membership change is accepted while the previous one is uncommitted.
    ChangeWhileUncommitted,
    /// Bug: in a joint configuration, a majority of the new voters is sufficient.
    SingleQuorumInJoint,
    /// Bug: several voters are added or removed at once, without joint consensus.
    JointConsensusSkipped,
    /// Bug: after N is lowered, a shard keeps only voters whose nodes are down.
    GroupShrinksOntoDownNodes,
    /// Bug: a shard's new replicas become voters before they have caught up as learners.
    ShardVotersPromotedEarly,
    /// Bug: keys are routed as if their keyspace had half as many shards.
    RoutedByWrongShardCount,
    /// Bug: shards keep their replicas when the replication factor of their keyspace changes.
    FactorChangeIgnored,
    /// Bug: a command that is not forced may leave a keyspace with fewer nodes than replicas.
    ReplicaShortageAccepted,
    /// Bug: a node keeps its replicas of a keyspace that was dropped.
    DroppedGroupKept,
    /// Bug: a follower truncates its log at the first entry it receives, even if it already has
    /// that entry.
    TruncateOnOverlap,
    /// Bug: a replica grants its vote to every candidate in a term.
    TwoVotesPerTerm,
    /// Bug: a replica ignores a higher term in a message.
    IgnoreHigherTerm,
    /// Bug: a replica accepts messages from a leader of an earlier term.
    ObeyEarlierTerm,
    /// Bug: heartbeats send the leader's commit index to a follower even if the two logs are not
    /// known to match up to that index.
    CommitBeyondMatched,
    /// Bug: a quiet follower keeps its election timer suspended after its leader has failed.
    QuietFollowerNeverWakes,
    /// Bug: a leader's lease does not expire while its group is quiet.
    QuietLeaderKeepsLease,
    /// Bug: a quiet replica assumes that it is up to date, without confirmation from a quorum.
    QuietReplicaClaimsFreshness,
    /// Bug: a node keeps reporting a replica as idle after the replica has changed or stopped.
    IdleReportNotWithdrawn,
    /// Bug: a follower that has lost its connection to the leader votes before the leader's lease
    /// has expired.
    VoteBeforeLeaseExpiry,
    /// Bug: a follower without lease reads assumes that its leader holds no lease either.
    LeaseWaitSkippedByOwnSetting,
    /// Bug: a leader's announcement that it holds no lease is also applied to its successors.
    NoLeaseAnnouncementOutlivesTerm,
    /// Bug: a restarted replica without lease reads votes while its leader's lease may be valid.
    RestartIgnoresUnknownLease,
    /// Bug: the timeout of a ping does not grow under load.
    SilenceTimeoutIgnoresLoad,
    /// Bug: a leader gives up its leadership because of a slow disk, although all disks are slow.
    DiskLagIgnoresFollowers,
    /// Bug: learners count toward quorums.
    LearnerCounts,
    /// Bug: a replica forgets its vote when it restarts. Planted in the code that drives the Raft
    /// state machine.
    ForgetVoteOnRestart,
    /// Bug: sessions deduplicate a command when it is proposed, but not when it is applied. If a
    /// command is proposed twice, it is therefore executed twice. Planted in the state machine.
    DedupeOnlyBeforePropose,
    /// Bug: a retry opens its session again after the group has forgotten the session.
    SessionWatermarkIgnored,
    /// Bug: only the shard that a request writes records its idempotency key, so the key can be
    /// used again in another shard.
    IdempotencyKeyNotClaimed,
    /// Bug: Raft replica IDs are reused. A new replica gets the ID of a removed one, and a replica
    /// that has lost its state keeps its ID. Planted in the code that assigns replicas to nodes.
    ReusedReplicaId,
    /// Bug: a replica serves a watch even though it lacks some of the entries after the watch's
    /// position. Planted in the watch history.
    WatchGapIgnored,
    /// Bug: a parked watch skips to the head of a log, past the page that woke it.
    WokenWatchSkipsPage,
    /// Bug: a watch skips a shared page that has one of its keys without the value.
    WatchSkipsOmittedChange,
    /// Bug: a watch reports progress although its node cannot reach the watched replicas.
    WatchProgressUnconfirmed,
    /// Bug: a watch reports progress before it has reached the index that a shard has confirmed.
    WatchProgressBeforeCatchUp,
    /// Bug: the change feed has no row for an entry that only deletes keys.
    FeedOmitsDeletes,
    /// Bug: a replica serves a watch from its change feed without checking for missing rows.
    FeedGapIgnored,
    /// Bug: a Raft snapshot does not include the change feed.
    FeedNotInSnapshot,
    /// Bug: the initial snapshot of a watch includes values that were written after it started.
    WatchSnapshotIncludesLaterWrites,
    /// Bug: a node treats a value as expired according to its own clock, without first advancing
    /// the Raft group's logical time.
    ExpiryByReaderClock,
    /// Bug: a new leader's first entry advances the Raft group's logical time so far that values
    /// expire early. Planted in the state machine.
    TimeJumpsOnElection,
    /// Bug: a node treats its own wall clock as confirmed, without comparing it with the clocks of
    /// the other members.
    OwnClockTrusted,
    /// Bug: a snapshot is merged into the replica's rows instead of replacing them.
    SnapshotMerged,
    /// Bug: a leader sends archived entries although they do not lead up to its log.
    ArchiveOfAnotherHistoryServed,
    /// Bug: a snapshot includes rows that were changed by entries after its log position.
    SnapshotIncludesLaterChanges,
    /// Bug: a replica accepts a snapshot chunk although an earlier one was lost.
    SnapshotChunkSkipped,
    /// Bug: a snapshot omits the deletion of a key that it has already sent, if the tombstone is
    /// removed during the transfer.
    RemovedTombstoneNotSent,
    /// Bug: a condition treats a key whose tombstone was removed as never written.
    RemovedTombstoneForgotten,
    /// Bug: a forced recovery resets the watermark, although the survivor has removed tombstones.
    RecoveryResetsWatermark,
    /// Bug: a backup is incremental although tombstones since its base have been removed.
    IncrementalBehindWatermark,
    /// Bug: a backup builds on a base from before a shard lost or regained rows.
    IncrementalAcrossLoss,
    /// Bug: a shard's backup is compared with neither its leader's digest nor the other replicas.
    BackupNotVerified,
    /// Bug: a leader removes the tombstones that a backup has asked it to keep.
    BackupHoldIgnored,
    /// Bug: a read does not wait for a prepared transaction that writes its key.
    PreparedKeysReadable,
    /// Bug: a write to a single shard ignores the locks of prepared transactions.
    WritesIgnoreLocks,
    /// Bug: a key that a prepared transaction has only read can be written.
    SharedLocksIgnored,
    /// Bug: a home shard executes a commit that its fence should reject.
    TransactionFenceIgnored,
    /// Bug: a home shard reports a committed transaction as cancelled to a recovering participant.
    RecoveryIgnoresDecision,
    /// Bug: a participant applies an append or a TTL change without the value that it extends.
    ResolutionDropsStoredValue,
    /// Bug: a decision is removed before all participants have applied the transaction.
    DecisionForgottenEarly,
    /// Bug: a client's retry of a committed transaction across shards commits again.
    TransactionRetryExecuted,
    /// Bug: a home shard responds to a resent commit as if the transaction had been cancelled.
    ResentCommitReportedAsCancelled,
    /// Bug: a transaction locks keys that an older request has reserved.
    ReservationsIgnored,
    /// Bug: a leader admits appends and TTL changes regardless of the size of their values.
    RewritesNotCharged,
    /// Bug: a replica does not load its prepared transactions after a restart or a snapshot.
    PreparedTransactionsNotLoaded,
    /// Bug: a backup copies each shard at its own time, and can contain part of a transaction.
    BackupCutSkipped,
    /// Bug: the rows that the extension of a backup has left to its continuation are never stored.
    DeferredRowsLost,
    /// Bug: a value keeps its old expiry when its TTL is extended.
    RenewalIgnored,
    /// Bug: an operation does not see the effects of earlier operations in the same command, so
    /// commands that a client pipelines can be reordered.
    EarlierOperationsInvisible,
    /// Bug: the bounds of an increment are compared with the old value instead of the result.
    BoundsCheckedBeforeAdding,
    /// Bug: a condition on a field always holds.
    FieldConditionIgnored,
    /// Bug: other proposals enter the log while a turn runs, and the turn's writes follow them.
    TurnKeptAfterLogChanged,
    /// Bug: a call does not see the writes of the earlier calls in its turn.
    TurnIgnoresEarlierCalls,
    /// Bug: a turn does not see the writes of earlier turns that are not applied yet.
    TurnIgnoresUnappliedWrites,
    /// Bug: a call is executed although a turn that is not applied yet has used its session.
    TurnIgnoresUnappliedSessions,
    /// Bug: a turn that wrote nothing replies before the earlier turns that it read are committed.
    CallReadUncommitted,
    /// Bug: a call's reply is sent before the entries of its turn are committed.
    CallRepliedBeforeCommit,
    /// Bug: a turn that wrote nothing replies without confirming the leadership.
    CallReadUnconfirmed,
    /// Bug: a retry of a call that has taken effect is executed again.
    CallRetryExecutedAgain,
    /// Bug: a node keeps retrying the request of a Redis client that has closed its connection.
    AbandonedRequestRetried,
    /// Bug: a leader executes a queued call although its caller has cancelled it.
    CancelledCallExecuted,
    /// Bug: a node that was hung starts writes before it reads their cancellations.
    HangIgnored,
    /// Bug: calls ignore the locks of prepared transactions.
    CallsIgnoreLocks,
    /// Bug: a write does not wake the calls that wait for its key.
    WaiterNeverWoken,
    /// Bug: no garbage marker is written when the header of a collection is removed.
    RemovedHeaderNotMarked,
    /// Bug: a collection is marked as garbage when it is renamed.
    RenamedCollectionMarked,
    /// Bug: a commit without a client write adds nothing to the journal.
    RepairsNotLogged,
    /// Bug: a watch of a quorum keyspace ignores the gaps that nodes report.
    GapIgnored,
    /// Bug: a watch raises its marks before it has read a node's journal to the end.
    MarkRisesBeforeLogEnd,
    /// Bug: a node with a gap covers a partition whose mark has only reached the node's horizon.
    MarkEqualToHorizonCovers,
    /// Bug: a new owner covers a partition although deletes were reaped before it copied the rows.
    NewOwnerAlwaysCovers,
    /// Bug: a node reports no gap for a position that a rollback has removed from its journal.
    PositionSurvivesRollback,
    /// Bug: a watch keeps its position in the log of a node that its snapshot failed to list.
    SnapshotKeepsUnlistedPosition,
    /// Bug: a node omits its rows from a watch's snapshot although their digest differs.
    SnapshotOmitsDifferentRows,
    /// Bug: a Raft snapshot omits the elements of collections.
    ElementsNotInSnapshot,
    /// Bug: a stream forgets its last ID when all of its entries are trimmed.
    EmptyStreamForgetsLastId,
    /// Bug: trimming a stream removes one entry too many.
    TrimRemovesExtraEntry,
    /// Bug: trimming a stream removes entries from its index, but never deletes their rows.
    TrimLeaksEntryRows,
    /// Bug: an entry is no longer pending once another consumer has claimed it.
    ClaimAcknowledgesEntry,
    /// Bug: rows that were awaiting reclamation during a backup are never reclaimed after a restore.
    RestoredGarbageNotMarked,
    /// Bug: a shard executes the writes of clients although it is read-only or sealed.
    ReadOnlyShardWritten,
    /// Bug: a sealed shard serves reads.
    SealedShardRead,
    /// Bug: a shard confirms its access level although a prepared transaction can still write to it.
    PreparedTransactionsNotAwaited,
    /// Bug: a shard accepts the rows of a restore after it was opened to clients.
    LoadAfterOpen,
    /// Bug: the rows of a restore replace those that are already in the shard.
    LoadOverwrites,
    /// Bug: opening a restored shard raises neither its versions nor its session watermark.
    OpenWithoutRaising,
}

thread_local! {
    static PLANTED: std::cell::Cell<Option<PlantedBug>> = const { std::cell::Cell::new(None) };
}

/// The name of a bug that is enabled on all threads. The soak test sets it for real nodes.
#[allow(clippy::disallowed_methods, reason = "a test has no other way to reach another process")]
static PLANTED_IN_PROCESS: std::sync::LazyLock<Option<String>> =
    std::sync::LazyLock::new(|| std::env::var("TEST_PLANTED_BUG").ok());

impl PlantedBug {
    /// Enables a bug, or disables all bugs, on the calling thread. Has no effect in release builds.
    pub fn set(bug: Option<PlantedBug>) {
        PLANTED.set(bug);
    }
}

/// Returns whether the bug is enabled on this thread, or named by `TEST_PLANTED_BUG`.
///
/// Always false in release builds. Cargo enables the `testing` feature for benchmarks too, and they
/// must not pay for the check.
pub fn planted(bug: PlantedBug) -> bool {
    let is_named = || PLANTED_IN_PROCESS.as_ref().is_some_and(|name| *name == format!("{bug:?}"));
    cfg!(debug_assertions) && (PLANTED.get() == Some(bug) || is_named())
}

/// Injects a [`PlantedBug`] if the current thread has enabled it.
///
/// The macro is always a statement of its own, and expands to nothing without the `testing`
/// feature. The surrounding code must therefore be complete and correct without it.
///
/// * `plant!(Bug, let name = value)` shadows the variable `name` with a wrong value.
/// * `plant!(Bug, action)` evaluates an expression, such as an early `return`.
/// * `plant!(Bug if condition, ...)` does either only if the condition also holds.
///
/// A statement has at most two lines. A longer bug is a function in a `planted` module at the end
/// of its file, under `#[cfg(any(test, feature = "testing"))]`. In other crates, the statement that
/// calls it needs that attribute too, because Cargo may enable the feature for this crate alone.
///
/// # Examples
/// ```
/// use coterie_core::plant;
/// use coterie_core::planted::PlantedBug;
///
/// fn may_commit(entry_term: u64, current_term: u64) -> bool {
///     plant!(CommitEarlierTerm, return true);
///     entry_term == current_term
/// }
///
/// assert!(!may_commit(1, 2));
/// PlantedBug::set(Some(PlantedBug::CommitEarlierTerm));
/// assert_eq!(may_commit(1, 2), cfg!(debug_assertions));
/// ```
#[macro_export]
macro_rules! plant {
    ($bug:ident $(if $condition:expr)?, let $name:ident = $value:expr) => {
        let $name =
            if $crate::planted::planted($crate::planted::PlantedBug::$bug) $(&& $condition)? {
                $value
            } else {
                $name
            };
    };
    ($bug:ident $(if $condition:expr)?, $action:expr) => {
        if $crate::planted::planted($crate::planted::PlantedBug::$bug) $(&& $condition)? {
            $action;
        }
    };
}
