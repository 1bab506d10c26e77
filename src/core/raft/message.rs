//! Messages between the replicas of a Raft group. Section numbers in this file refer to Ongaro's
//! dissertation (2014).
//!
//! Any message may be lost, duplicated, delayed or reordered. Snapshots are not sent as Raft
//! messages. The caller streams a snapshot separately, and notifies the Raft state machine once the
//! snapshot is installed.

use crate::raft::entry::{Entry, LogPosition};
use crate::types::{LogIndex, ReplicaId, Term};

/// A replica's statement that it is idle: it knows the leader of `term`, and its log ends at the
/// committed entry `last`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdleReport {
    /// The idle replica.
    pub replica: ReplicaId,
    /// The replica's current term.
    pub term: Term,
    /// The index of the replica's last entry.
    pub last: LogIndex,
}

/// A follower's statement that it is still in `term`, made after a read has started.
///
/// For that read, it proves the same as a response to a heartbeat. See
/// [`Raft::read_index_with_witness`](crate::raft::Raft::read_index_with_witness).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Witness {
    /// The follower.
    pub replica: ReplicaId,
    /// The follower's current term.
    pub term: Term,
}

/// A message between two replicas of a group.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Message {
    /// The sender.
    pub from: ReplicaId,
    /// The ID of the receiving replica. A replica ignores messages addressed to any other ID, such
    /// as that of an earlier replica of the group on the same node.
    pub to: ReplicaId,
    /// The sender's term. Pre-vote requests and grants carry the term of the proposed election
    /// instead.
    pub term: Term,
    /// The message type and its payload.
    pub body: Body,
}

/// The type and content of a Raft message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Body {
    /// Replicates log entries (`AppendEntries` in Ongaro 2014, section 3.5).
    Append(Append),
    /// A follower's response to an append.
    AppendReply(AppendReply),
    /// Asserts leadership and propagates the commit index.
    Heartbeat(Heartbeat),
    /// A follower's response to a heartbeat.
    HeartbeatReply {
        /// The `round` (sequence number) of the heartbeat that this message responds to.
        round: u64,
        /// The follower's last log index, which lets the leader detect lost entries.
        last: LogIndex,
    },
    /// Requests a vote or pre-vote (`RequestVote`).
    Vote(Vote),
    /// A response to a vote or pre-vote request.
    VoteReply {
        /// Whether the request was a pre-vote.
        pre_vote: bool,
        /// Whether the vote is granted.
        granted: bool,
    },
    /// Instructs the recipient to start an election immediately (leadership transfer, section
    /// 3.10).
    TimeoutNow {
        /// True if an operator requested the transfer, and false if it was started automatically.
        manual: bool,
    },
}

/// A request to append entries to a follower's log. The follower accepts them only if its log
/// contains the entry that precedes them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Append {
    /// The position of the entry that precedes `entries`.
    pub previous: LogPosition,
    /// The entries to append. Empty in a commit notice, and possibly during probing, when the
    /// leader is finding out how far the follower's log matches its own.
    pub entries: Vec<Entry>,
    /// The leader's commit index.
    pub commit: LogIndex,
    /// The sequence number of the leader's latest heartbeat broadcast (round). The follower echoes
    /// it, so a response to this append confirms the sender's leadership just like a heartbeat
    /// response.
    pub round: u64,
}

/// A follower's response to [`Append`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppendReply {
    /// The sequence number of the leader's heartbeat round, echoed from [`Append::round`].
    pub round: u64,
    /// Whether the follower accepted the entries.
    pub outcome: AppendOutcome,
    /// Whether the follower wants to learn of each commit at once, instead of with the next entries
    /// or heartbeat.
    pub wants_commit_notices: bool,
}

/// The result of an append on a follower.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AppendOutcome {
    /// The follower's log is durable and matches the leader's up to this index.
    Matches(LogIndex),
    /// The follower's log does not contain the append's previous entry.
    Rejected {
        /// The index of [`Append::previous`] in the rejected request.
        previous: LogIndex,
        /// The last entry in the follower's log that may match the leader's log. The leader retries
        /// from there, which skips whole terms of conflicting entries at once (section 3.5).
        hint: LogPosition,
    },
}

/// A heartbeat from the leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    /// The index that the follower may commit: the leader's commit index, capped at the follower's
    /// match index.
    pub commit: LogIndex,
    /// The sequence number of this heartbeat broadcast (round). Responses to it from a quorum
    /// confirm that the sender was still the leader when the round started.
    pub round: u64,
    /// The leader's own commit index, which, unlike `commit`, is not capped at the follower's match
    /// index. The staleness bound that the follower derives from this heartbeat is valid only once
    /// the follower has applied this index.
    pub fresh_commit: LogIndex,
    /// The sequence number of the latest heartbeat round to which the leader has received this
    /// follower's response, or 0 if the leader cannot provide a staleness bound yet. The follower
    /// uses the time of that response as the reference point for `quorum_age_ticks`.
    pub confirmed_round: u64,
    /// Lets the follower compute when a quorum last confirmed the leader, and therefore how stale
    /// the follower's state can be.
    ///
    /// The value is the number of ticks from that confirmation until the leader received this
    /// follower's response to `confirmed_round`. It is 0 if the confirmation came after the
    /// response. The response, rather than this heartbeat, is the reference point because the
    /// follower knows when it sent the response, but does not know how long this heartbeat was
    /// delayed.
    pub quorum_age_ticks: u64,
    /// Whether the leader announces that it holds no lease at any time in its term. If this is
    /// false, it may hold one.
    pub has_no_lease: bool,
}

/// A candidate's request for a vote or pre-vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Vote {
    /// The position of the candidate's last log entry (section 3.6.1).
    pub last: LogPosition,
    /// True for a pre-vote, which does not change any replica's term (section 9.6).
    pub pre_vote: bool,
    /// True if the election is part of a leadership transfer. Voters then respond even if they had
    /// recent leader contact (section 4.2.3).
    pub transfer: bool,
}
