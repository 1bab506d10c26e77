//! Combines the members' replica reports into the health of each Raft group.
//!
//! Neither the leader nor the replica alone can determine whether the replica has caught up. The
//! leader knows how much of the log the replica has stored. Only the replica's node knows that it
//! still runs, has intact rows, and receives the leader's messages. A replica therefore counts only
//! if both agree.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::plant;
use coterie_core::types::{GroupId, KeyspaceId, NodeId, PartitionId};
use coterie_proto::v1::{ReplicaProgress, ReplicaReport};

/// What is known about the replicas of one Raft group.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupHealth {
    /// The nodes of the voters: one list, or two during joint consensus. Empty if no leader has
    /// reported.
    pub(crate) voters: Vec<Vec<NodeId>>,
    /// The nodes whose replica has not caught up, with its lag in milliseconds.
    pub(crate) behind: BTreeMap<NodeId, u64>,
    /// Whether a leader has committed an entry in its term, and has no membership change pending.
    pub(crate) is_stable: bool,
    /// If no leader has reported: the nodes whose replica has no vote.
    pub(crate) non_voters: BTreeSet<NodeId>,
    /// If no leader has reported: the nodes whose replica follows a leader and has caught up,
    /// according to its own report.
    pub(crate) followers: BTreeSet<NodeId>,
    /// Whether no replica knows a leader, and one of them has known none for too long.
    pub(crate) is_leaderless: bool,
    /// Whether the leader is blocked by a long-running script or command.
    pub(crate) is_stuck: bool,
}

/// Returns the group that a report describes.
pub(crate) fn group_of(report: &ReplicaReport) -> GroupId {
    GroupId { keyspace: KeyspaceId(report.keyspace_id), shard: PartitionId(report.shard as u16) }
}

/// Returns the health of each group that has a replica among `reports`.
pub(crate) fn assess_groups<'a>(
    reports: impl Iterator<Item = (NodeId, &'a ReplicaReport)>,
) -> BTreeMap<GroupId, GroupHealth> {
    let mut by_group = BTreeMap::<GroupId, BTreeMap<NodeId, &ReplicaReport>>::new();
    for (node, report) in reports {
        by_group.entry(group_of(report)).or_default().insert(node, report);
    }
    by_group.into_iter().map(|(group, replicas)| (group, assess_group(&replicas))).collect()
}

fn assess_group(replicas: &BTreeMap<NodeId, &ReplicaReport>) -> GroupHealth {
    let leaders = replicas.values().filter(|report| !report.members.is_empty());
    let Some(leader) = leaders.max_by_key(|report| report.term) else {
        let incomplete = replicas.iter().filter(|(_, report)| report.needs_snapshot);
        let behind = incomplete.map(|(node, _)| (*node, 0)).collect();
        let non_voters = replicas.iter().filter(|(_, report)| report.non_voter);
        let non_voters = non_voters.map(|(node, _)| *node).collect();
        let followers = replicas.iter().filter(|(_, report)| report.has_leader && report.caught_up);
        let followers = followers.map(|(node, _)| *node).collect();
        let is_leaderless = replicas.values().all(|report| !report.has_leader)
            && replicas.values().any(|report| report.election_overdue);
        return GroupHealth {
            behind,
            non_voters,
            followers,
            is_leaderless,
            ..GroupHealth::default()
        };
    };
    let is_caught_up = |member: &ReplicaProgress| {
        plant!(LaggingReplicaCounted, return true);
        let follows_leader = replicas.get(&NodeId(member.raw_node_id)).is_some_and(|own| {
            own.replica == member.replica
                && own.term == leader.term
                && own.has_leader
                && !own.needs_snapshot
        });
        member.caught_up && follows_leader
    };
    let nodes_where = |is_included: fn(&ReplicaProgress) -> bool| -> Vec<NodeId> {
        let members = leader.members.iter().filter(|member| is_included(member));
        members.map(|member| NodeId(member.raw_node_id)).collect()
    };
    let voters = [nodes_where(|member| member.voter), nodes_where(|member| member.outgoing_voter)];
    let behind = leader.members.iter().filter(|member| !is_caught_up(member));
    GroupHealth {
        voters: voters.into_iter().filter(|nodes| !nodes.is_empty()).collect(),
        behind: behind.map(|member| (NodeId(member.raw_node_id), member.lag_ms)).collect(),
        is_stable: leader.stable,
        is_stuck: leader.stuck,
        ..GroupHealth::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the reports of a healthy group on nodes 1 to 3, of which node 1 is the leader.
    fn healthy_reports() -> Vec<ReplicaReport> {
        let member = |id| ReplicaProgress {
            replica: id,
            raw_node_id: id,
            voter: true,
            caught_up: true,
            ..ReplicaProgress::default()
        };
        let report = |replica| ReplicaReport {
            replica,
            term: 2,
            has_leader: true,
            stable: true,
            members: if replica == 1 { (1..=3).map(member).collect() } else { Vec::new() },
            ..ReplicaReport::default()
        };
        (1..=3).map(report).collect()
    }

    fn assess(reports: &[ReplicaReport]) -> GroupHealth {
        assess_group(&(1..).map(NodeId).zip(reports).collect())
    }

    #[test]
    fn replica_counts_only_if_it_and_its_leader_agree() {
        assert!(assess(&healthy_reports()).behind.is_empty());
        let faults: [fn(&mut Vec<ReplicaReport>); 6] = [
            |reports| reports[0].members[2].caught_up = false,
            |reports| reports[2].needs_snapshot = true,
            |reports| reports[2].has_leader = false,
            |reports| reports[2].term = 3,
            |reports| reports[2].replica = 4,
            |reports| reports.truncate(2),
        ];
        for (index, inject) in faults.into_iter().enumerate() {
            let mut reports = healthy_reports();
            inject(&mut reports);
            assert_eq!(assess(&reports).behind, BTreeMap::from([(NodeId(3), 0)]), "fault {index}");
        }
    }

    #[test]
    fn group_is_stuck_only_if_its_leader_is() {
        let mut reports = healthy_reports();
        reports[1].stuck = true;
        assert!(!assess(&reports).is_stuck, "a former leader may still be running its turn");
        reports[0].stuck = true;
        assert!(assess(&reports).is_stuck);
    }

    #[test]
    fn group_without_a_leader_is_not_stable() {
        let mut reports = healthy_reports();
        reports[0].members.clear();
        assert_eq!(assess(&reports), GroupHealth::default());
    }

    #[test]
    fn replicas_of_a_group_without_a_leader_report_their_votes_and_an_overdue_election() {
        let mut reports = vec![ReplicaReport::default(); 3];
        reports[2].non_voter = true;
        assert_eq!(assess(&reports).non_voters, BTreeSet::from([NodeId(3)]));
        assert!(!assess(&reports).is_leaderless, "an election may be in progress");
        reports[1].election_overdue = true;
        assert!(assess(&reports).is_leaderless);
        reports[0].has_leader = true;
        assert!(!assess(&reports).is_leaderless, "only the leader's report may be missing");
        assert!(assess(&reports).followers.is_empty(), "the follower is behind");
        reports[0].caught_up = true;
        assert_eq!(assess(&reports).followers, BTreeSet::from([NodeId(1)]));
    }
}
