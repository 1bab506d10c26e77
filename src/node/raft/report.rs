//! How a node's groups are, for status and for tests.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::node::raft::timers::ticks;
use crate::protocol::raft::Role;
use crate::types::{GroupId, LogIndex, NodeId, ReplicaId, Term};

/// One group as one of its replicas sees it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GroupStatus {
    /// The group.
    pub group: GroupId,
    /// The replica that this node runs.
    pub replica: ReplicaId,
    /// The replica's present role.
    pub role: Role,
    /// Its term.
    pub term: Term,
    /// The node that leads, as far as it knows.
    pub leader: Option<NodeId>,
    /// Its commit index.
    pub commit: LogIndex,
    /// The last entry that it has applied.
    pub applied: LogIndex,
    /// The first and the last entry of its log.
    pub log: (LogIndex, LogIndex),
    /// The term of the last entry.
    pub last_term: Term,
    /// Whether replicas that could agree are on nodes which this one holds to be up.
    pub has_majority: bool,
    /// Replicas, where they run, and whether they vote.
    pub replicas: Vec<(ReplicaId, Option<NodeId>, bool)>,
    /// Whether that is decided for good, as far as it has heard: it is neither on its way to
    /// another, nor may it be taken back.
    pub replicas_decided: bool,
    /// How much of the log the others have, as far as a leader knows.
    pub matched: BTreeMap<ReplicaId, LogIndex>,
    /// Requests that wait for it here.
    pub waiting: usize,
    /// True while a snapshot is being taken in.
    pub installing: bool,
}

impl GroupStatus {
    /// Whether the group may need this replica's vote.
    pub fn may_vote(&self) -> bool {
        let votes = self.replicas.iter().any(|(it, _, votes)| *it == self.replica && *votes);
        votes || !self.replicas_decided
    }
}

/// How long a group may be without a leader before an operator hears of it. An election takes 1 to
/// 2 seconds of silence and some more for each round that nobody wins.
pub(crate) const LEADERLESS_WARNED: Duration = Duration::from_secs(10);

/// Facts about this node's groups that metrics do not tell, counted with the housekeeping.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Census {
    /// Groups of which it has known no leader for [`LEADERLESS_WARNED`].
    pub(crate) leaderless_long: Vec<GroupId>,
    /// Replicas that take in a snapshot.
    pub(crate) installing: u64,
    /// Whether this node leads the system group, and so knows all that it has decided.
    pub(crate) leads_system: bool,
    /// Groups that this node leads, and whose rows have to be searched for values that end.
    pub(crate) ends_unsearched: Vec<GroupId>,
}

impl Census {
    /// Adds the groups of another driver.
    pub(super) fn add(&mut self, other: &Census) {
        let Census { leaderless_long, installing, leads_system, ends_unsearched } = other;
        self.leaderless_long.extend(leaderless_long);
        self.leaderless_long.sort_unstable();
        self.installing += installing;
        self.leads_system |= leads_system;
        self.ends_unsearched.extend(ends_unsearched);
    }
}

/// Since which tick groups have had no leader.
#[derive(Debug, Default)]
pub(super) struct Leaderless(BTreeMap<GroupId, u64>);

impl Leaderless {
    /// Takes note of all groups that have no leader now; returns those that have had none for long.
    pub(super) fn update(&mut self, now: u64, without: &[GroupId]) -> Vec<GroupId> {
        let since = |group: &GroupId| (*group, self.0.get(group).copied().unwrap_or(now));
        self.0 = without.iter().map(since).collect();
        let long = ticks(LEADERLESS_WARNED);
        let is_long = |(_, since): &(&GroupId, &u64)| now.saturating_sub(**since) >= long;
        self.0.iter().filter(is_long).map(|(group, _)| *group).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_counts_from_when_it_lost_its_leader() {
        let one = GroupId(1);
        let two = GroupId(2);
        let long = ticks(LEADERLESS_WARNED);
        let mut leaderless = Leaderless::default();
        assert!(leaderless.update(100, &[one]).is_empty());
        assert!(leaderless.update(100 + long - 1, &[one, two]).is_empty());
        assert_eq!(leaderless.update(100 + long, &[one, two]), vec![one]);
        // It found a leader and lost it again: the time begins anew.
        assert!(leaderless.update(101 + long, &[two]).is_empty());
        assert_eq!(leaderless.update(100 + 2 * long, &[one, two]), vec![two]);
    }
}
