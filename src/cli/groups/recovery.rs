//! `coterie raft recover`: forced recovery of Raft groups that have permanently lost their
//! majority.
//!
//! Each group restarts from one surviving replica: the one with the most up-to-date log, compared
//! by term and then by index. That replica has every entry that any survivor knows to be committed.
//! Because it could be on any live node, every live node must respond before a plan is made.
//!
//! If no current member of a group survives, the group restarts empty. Nodes that stored the
//! shard before it moved may still have stale rows, but those rows are ignored.
//!
//! The transactions at risk are of two kinds. One that is prepared on a shard and decided by a
//! recovered shard is cancelled if the decision was lost, even if other shards have applied it. One
//! that is committed on a shard and not confirmed by a recovered shard may lose its writes there.
//! Stale rows on former owners are deleted because they could bring back deleted keys.

use std::time::Duration;

use coterie_proto::states::MemberState;
use coterie_proto::v1;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::cli::confirmation::confirm_irreversible_action;
use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::groups::view::{GroupView, GroupsSnapshot, ReplicaView, SYSTEM_GROUP, keyspace_of};
use crate::cli::groups::{
    POLL_INTERVAL, check_selector, fetch_raft_groups, group_not_found_failure,
    list_stored_keyspaces,
};
use crate::cli::output::{self, print_result};

/// Default timeout for all recovered groups to elect a leader.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(60);

/// Maximum number of groups to list by name on one line of the plan.
const MAX_LISTED_GROUPS: usize = 8;

/// Precedes any advice to remove a node. The command cannot distinguish a lost node from one that
/// was stopped on purpose, and a removal discards the node's data.
const REMOVAL_CONDITION: &str = "if the unreachable nodes can be started again, start them, \
    because they may have the only copy of writes to quorum keyspaces or unrecovered shards\n\
    only if they are permanently lost";

/// One step of a forced recovery: a set of Raft groups that lost the same nodes and restart from
/// their replicas on the same surviving node.
#[derive(Clone, Debug, PartialEq)]
struct RecoveryStep {
    groups: Vec<String>,
    survivor: v1::Member,
    /// Names of the unreachable members that were voters in these groups.
    lost: Vec<String>,
    /// Whether no data survives, so that the groups restart empty.
    is_empty: bool,
}

/// Prints the recovery plan, prompts for confirmation, and recovers the groups.
///
/// The system group is recovered first, because recovering a shard depends on it. `selector`
/// restricts the other groups to one group or one keyspace.
pub(crate) async fn run_forced_recovery(
    cluster: &ClusterEndpoints,
    selector: Option<&str>,
    yes: bool,
) -> Result<()> {
    // Send one request directly, so that missing permissions are reported as a permission error.
    // `fetch_raft_groups` would instead list each node that denies the request as unreachable.
    cluster.call(v1::GroupsRequest { group: Some(SYSTEM_GROUP.to_owned()) }).await?;
    let mut snapshot = fetch_raft_groups(cluster, None).await?;
    let status = cluster.fetch_status().await?;
    check_live_nodes_responded(&status, &snapshot)?;
    let keyspaces = list_stored_keyspaces(cluster).await?;
    snapshot.find_missing_shards(&keyspaces, None);
    let missing = snapshot.missing.len();
    let all_groups = snapshot.groups.clone();
    if let Some(selector) = selector {
        let is_selected = |name: &str| name == selector || keyspace_of(name) == selector;
        if !snapshot.groups.iter().any(|group| is_selected(&group.name)) {
            check_selector(&keyspaces, selector)?;
            return Err(group_not_found_failure(&snapshot, selector));
        }
        snapshot.groups.retain(|group| group.name == SYSTEM_GROUP || is_selected(&group.name));
    }
    let plan = build_recovery_plan(&snapshot);
    if missing > 0 {
        output::print_diagnostic(format_args!("{missing} shards have no replica on any live node"));
        output::print_diagnostic(format_args!(
            "{REMOVAL_CONDITION}, remove the \
             lost nodes (`coterie cluster remove NODE --force`) and run this command again to \
             recreate those shards with no data"
        ));
    }
    if plan.is_empty() {
        let message = "nothing to recover: no live node reports a group without a majority";
        return print_result(json!({ "recovered": [] }), message);
    }
    format_plan(&plan).trim_end().lines().for_each(output::print_diagnostic);
    let transactions = describe_transactions_at_risk(&all_groups, &plan);
    transactions.iter().for_each(output::print_diagnostic);
    if !yes {
        let prompt = "Type \"recover\" to continue: ";
        confirm_irreversible_action(prompt, "recover", "nothing was recovered")?;
    }
    let time_limit = cluster.timeout.unwrap_or(RECOVERY_TIMEOUT);
    let timed_out = |_| {
        let hint = "check `coterie raft status`, and retry if groups still have no leader";
        Failure::new(
            CliExitCode::Unknown,
            format!("recovery did not complete within {time_limit:?}; {hint}"),
        )
    };
    timeout(time_limit, execute_recovery_plan(cluster, &plan)).await.map_err(timed_out)??;
    let groups = || plan.iter().flat_map(|step| &step.groups);
    let json =
        json!({ "recovered": groups().collect::<Vec<_>>(), "transactions_at_risk": transactions });
    let text = format!("groups recovered: {}{}", groups().count(), follow_up_instructions(&plan));
    print_result(json, text)
}

/// Sends the recovery request of each step in `plan` to that step's surviving node.
async fn execute_recovery_plan(cluster: &ClusterEndpoints, plan: &[RecoveryStep]) -> Result<()> {
    let after_first_step = |failure: Failure| {
        failure.after_partial_effect("some groups were recovered; check `coterie raft status`")
    };
    for (index, RecoveryStep { groups, survivor, .. }) in plan.iter().enumerate() {
        let message = v1::RecoverGroupsRequest { groups: groups.clone() };
        let result = cluster.with_member(survivor).call(message).await;
        result.map_err(|failure| if index > 0 { after_first_step(failure) } else { failure })?;
        // Wait for the system group to elect a leader, because the shards in the
        // remaining steps cannot be recovered without it.
        if *groups == [SYSTEM_GROUP] {
            wait_for_group_leaders(cluster, groups).await.map_err(after_first_step)?;
        }
    }
    let all: Vec<String> = plan.iter().flat_map(|step| step.groups.clone()).collect();
    wait_for_group_leaders(cluster, &all).await.map_err(after_first_step)
}

/// Waits until all of `groups` have a leader.
async fn wait_for_group_leaders(cluster: &ClusterEndpoints, groups: &[String]) -> Result<()> {
    loop {
        let snapshot = fetch_raft_groups(cluster, None).await?;
        let has_leader = |group: &String| {
            snapshot.find_group(group).is_some_and(|view| view.leader_report().is_some())
        };
        if groups.iter().all(has_leader) {
            return Ok(());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Fails if a node that is up did not report its Raft groups. That node may have the most
/// up-to-date Raft logs, so recovering without it could lose writes needlessly.
fn check_live_nodes_responded(status: &v1::NodeReport, snapshot: &GroupsSnapshot) -> Result<()> {
    let is_up = |name: &str| {
        status.members.iter().any(|member| member.name == name && member.state() == MemberState::Up)
    };
    let unreachable = snapshot.unreachable.iter().find(|(name, _)| is_up(name));
    let Some((name, reason)) = unreachable else { return Ok(()) };
    let hint = "it may have the newest data, so retry, or stop that node if it is also lost";
    let message =
        format!("nothing was recovered: {name} is up but did not respond ({reason}); {hint}");
    Err(Failure::new(CliExitCode::Unavailable, message))
}

/// Builds the recovery plan, combining groups that recover in the same way into one step.
fn build_recovery_plan(snapshot: &GroupsSnapshot) -> Vec<RecoveryStep> {
    let mut plan: Vec<RecoveryStep> = Vec::new();
    // The system group is recovered first, and is never combined with other groups in one step.
    for group in snapshot.find_group(SYSTEM_GROUP).into_iter().chain(snapshot.shards()) {
        let Some(step) = plan_group_recovery(snapshot, group) else { continue };
        let can_merge = |existing: &&mut RecoveryStep| {
            existing.groups != [SYSTEM_GROUP]
                && existing.survivor == step.survivor
                && existing.lost == step.lost
                && existing.is_empty == step.is_empty
        };
        match plan.iter_mut().find(can_merge) {
            Some(existing) => existing.groups.push(group.name.clone()),
            None => plan.push(step),
        }
    }
    plan
}

/// Returns the recovery step for `group`. Returns `None` if the group still has a majority and
/// needs no recovery, or if it has no replica to recover from.
fn plan_group_recovery(snapshot: &GroupsSnapshot, group: &GroupView) -> Option<RecoveryStep> {
    // Skip replicas that are installing a snapshot. Their state is incomplete, so the group cannot
    // be recovered from them.
    let complete = group.views.iter().filter(|view| !view.group.installing);
    // Choose the replica to recover from. Prefer a current member of the group, and then the
    // replica with the most up-to-date log (Raft §5.4.1). Among equal logs, prefer intact rows.
    let rank = |view: &&ReplicaView| {
        let group = &view.group;
        (is_group_member(group), group.last_term, group.last_index, !group.corrupt)
    };
    let ReplicaView { reporter, group: best } = complete.max_by_key(rank)?;
    if group.leader_report().is_some() || best.has_majority {
        return None;
    }
    let voters = best.members.iter().filter(|replica| replica.voter);
    let is_lost =
        |name: &&str| snapshot.unreachable.iter().any(|(unreachable, _)| unreachable == name);
    let lost = voters.map(|replica| snapshot.name(&replica.node_id)).filter(is_lost);
    let mut lost: Vec<String> = lost.map(str::to_owned).collect();
    lost.sort_unstable();
    let groups = vec![group.name.clone()];
    let survivor = reporter.clone();
    let is_empty = best.last_index == 0 || !is_group_member(best);
    Some(RecoveryStep { groups, survivor, lost, is_empty })
}

/// Returns whether a replica is a member of its Raft group. `group` is the replica's status report,
/// and the check uses the member list in that report. Always `true` for the system group.
///
/// If the replica is not a member, its data is stale: the data was left behind by an earlier
/// replica on the same node.
fn is_group_member(group: &v1::Group) -> bool {
    group.group == SYSTEM_GROUP
        || group.members.iter().any(|replica| replica.replica == group.replica)
}

/// Formats the plan, followed by a warning about data loss.
fn format_plan(plan: &[RecoveryStep]) -> String {
    let mut text = String::new();
    for RecoveryStep { groups, survivor, lost, is_empty } in plan {
        let named = &groups[..groups.len().min(MAX_LISTED_GROUPS)];
        let more = groups.len() - named.len();
        let more = if more > 0 { format!(" and {more} more") } else { String::new() };
        let outcome = match is_empty {
            true => format!("no data survives; restarts empty on {}", survivor.name),
            // `lost` is empty if the lost nodes have already been removed from the cluster, so
            // there are no names to print.
            false if lost.is_empty() => {
                format!("lost its majority; recovers from {}", survivor.name)
            }
            false => format!("lost {}; recovers from {}", lost.join(", "), survivor.name),
        };
        text += &format!("group {}{more}: {outcome}\n", named.join(", "));
    }
    text.push_str(
        "\nWARNING: changes that only the lost nodes stored are lost permanently, even if they\n\
         were acknowledged. This affects writes to strong keyspaces and, for the system group,\n\
         changes to members, keyspaces and users.\n\
         Make sure that the lost nodes are stopped. If one returns, it adopts the recovered\n\
         state and its own changes are never merged. If you can restart enough of the lost\n\
         nodes, do that instead: no data is lost that way.\n",
    );
    text
}

/// Describes the transactions across shards that may be applied only in part after the recovery,
/// because the lost nodes may have had the only copy of a decision or of a prepare.
fn describe_transactions_at_risk(groups: &[GroupView], plan: &[RecoveryStep]) -> Vec<String> {
    let mut lines = Vec::new();
    for group in groups {
        let reports = group.views.iter().map(|view| &view.group);
        let Some(report) = reports.max_by_key(|report| report.applied) else { continue };
        let name = &group.name;
        for recovered in plan.iter().flat_map(|step| &step.groups) {
            let shard =
                recovered.split_once('/').filter(|(keyspace, _)| *keyspace == keyspace_of(name));
            let Some(shard) = shard.and_then(|(_, shard)| shard.parse::<u32>().ok()) else {
                continue;
            };
            if let Some(count) = report.prepared_by_home.get(&shard) {
                lines.push(format!(
                    "transactions that {name} has prepared and {recovered} decides: {count}; any \
                     whose decision was lost is cancelled, even if other shards have applied it"
                ));
            }
            if let Some(count) = report.committed_by_participant.get(&shard) {
                lines.push(format!(
                    "transactions that {name} has committed and {recovered} has not confirmed: \
                     {count}; their writes to {recovered} may be lost"
                ));
            }
        }
    }
    lines
}

/// Returns a message that instructs the operator to restart or remove the lost nodes, or an empty
/// string if the plan names no lost nodes.
fn follow_up_instructions(plan: &[RecoveryStep]) -> String {
    let mut lost: Vec<&str> = plan.iter().flat_map(|step| &step.lost).map(String::as_str).collect();
    lost.sort_unstable();
    lost.dedup();
    if lost.is_empty() {
        return String::new();
    }
    format!(
        "\n{REMOVAL_CONDITION}, remove the lost nodes ({}) so that their replicas are reassigned: \
         coterie cluster remove NODE --force",
        lost.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns one node's report of a group whose replicas 1, 2 and 3 are on n1, n2 and n3.
    fn sample_node_report(
        node: u64,
        group: &str,
        last_term: u64,
        last_index: u64,
    ) -> (v1::Member, Vec<v1::Group>) {
        let name = format!("n{node}");
        let member = v1::Member { name: name.clone(), node_id: name, ..v1::Member::default() };
        let replica = |replica: u64| v1::GroupReplica {
            replica,
            node_id: format!("n{replica}"),
            voter: true,
            matched: None,
        };
        let group = v1::Group {
            group: group.to_owned(),
            replica: node,
            role: "follower".to_owned(),
            last_term,
            last_index,
            members: (1..=3).map(replica).collect(),
            ..v1::Group::default()
        };
        (member, vec![group])
    }

    /// Builds the cluster-wide view of the Raft groups from `reports`. Any of the nodes n1, n2 and
    /// n3 that has no report is listed as unreachable.
    fn snapshot_from_reports(reports: Vec<(v1::Member, Vec<v1::Group>)>) -> GroupsSnapshot {
        let mut unreachable: Vec<(String, String)> =
            (1..=3).map(|node| (format!("n{node}"), "down".to_owned())).collect();
        unreachable.retain(|(name, _)| reports.iter().all(|(member, _)| member.name != *name));
        GroupsSnapshot::new([].into(), reports, unreachable)
    }

    /// Builds a recovery plan from `reports`. For each step, returns the group names, the name of
    /// the surviving node, and the names of the lost nodes.
    fn summarize_recovery_plan(
        reports: Vec<(v1::Member, Vec<v1::Group>)>,
    ) -> Vec<(Vec<String>, String, String)> {
        let plan = build_recovery_plan(&snapshot_from_reports(reports));
        plan.into_iter()
            .map(|step| (step.groups, step.survivor.name, step.lost.join(" ")))
            .collect()
    }

    #[test]
    fn plan_keeps_most_up_to_date_log_and_recovers_system_group_first() {
        let step = |groups: &[&str], node: &str, lost: &str| {
            let groups: Vec<String> = groups.iter().map(|group| (*group).to_owned()).collect();
            (groups, node.to_owned(), lost.to_owned())
        };
        let single_survivor =
            ["a/4", "a/7", SYSTEM_GROUP].map(|group| sample_node_report(3, group, 5, 9)).to_vec();
        let expected = [step(&[SYSTEM_GROUP], "n3", "n1 n2"), step(&["a/4", "a/7"], "n3", "n1 n2")];
        assert_eq!(summarize_recovery_plan(single_survivor), expected);
        // A higher term takes precedence over a longer log.
        let cases = [((6, 2), (5, 9), "n2"), ((5, 8), (5, 9), "n3"), ((5, 9), (4, 99), "n2")];
        for (second, third, survivor) in cases {
            let both = vec![
                sample_node_report(2, "a/4", second.0, second.1),
                sample_node_report(3, "a/4", third.0, third.1),
            ];
            assert_eq!(
                summarize_recovery_plan(both),
                [step(&["a/4"], survivor, "n1")],
                "{second:?} {third:?}"
            );
        }
    }

    #[test]
    fn plan_prefers_intact_rows_among_equal_logs() {
        for (corrupt, survivor) in [(0, "n3"), (1, "n2")] {
            let mut reports = [2, 3].map(|node| sample_node_report(node, "a/4", 5, 9));
            reports[corrupt].1[0].corrupt = true;
            assert_eq!(summarize_recovery_plan(reports.to_vec())[0].1, survivor);
        }
    }

    #[test]
    fn removal_is_advised_only_for_permanently_lost_nodes() {
        let snapshot = snapshot_from_reports(vec![sample_node_report(3, "a/4", 5, 9)]);
        let text = follow_up_instructions(&build_recovery_plan(&snapshot));
        assert!(text.contains("can be started again, start them"), "{text}");
        let advice = "only if they are permanently lost, remove the lost nodes (n1, n2)";
        assert!(text.contains(advice), "{text}");
    }

    #[test]
    fn stale_replica_of_moved_group_is_ignored() {
        let leftover = |node: u64| {
            let (member, mut groups) = sample_node_report(node, "a/4", 6, 99);
            groups[0].replica = 10 + node;
            (member, groups)
        };
        let plan = build_recovery_plan(&snapshot_from_reports((1..=3).map(leftover).collect()));
        let text = format_plan(&plan);
        assert!(text.starts_with("group a/4: no data survives; restarts empty on n3\n"), "{text}");
        assert_eq!(follow_up_instructions(&plan), "", "live nodes must not be reported as lost");
        let expected = [(vec!["a/4".to_owned()], "n2".to_owned(), "n1".to_owned())];
        assert_eq!(
            summarize_recovery_plan(vec![sample_node_report(2, "a/4", 5, 9), leftover(3)]),
            expected
        );
    }

    #[test]
    fn group_that_can_make_progress_is_not_recovered() {
        let changed = |change: fn(&mut v1::Group)| {
            let (member, mut groups) = sample_node_report(3, "a/4", 5, 9);
            groups.iter_mut().for_each(change);
            summarize_recovery_plan(vec![(member, groups)])
        };
        assert_eq!(changed(|_| {}).len(), 1);
        assert!(changed(|group| group.has_majority = true).is_empty());
        assert!(changed(|group| group.role = "leader".to_owned()).is_empty());
        assert!(changed(|group| group.installing = true).is_empty());
    }

    #[test]
    fn pending_transactions_that_involve_a_recovered_shard_are_reported() {
        let healthy = |name: &str| {
            let (member, mut groups) = sample_node_report(3, name, 5, 9);
            groups[0].has_majority = true;
            groups[0].prepared_by_home = [(4, 2), (5, 7)].into();
            groups[0].committed_by_participant = [(4, 3), (6, 8)].into();
            (member, groups)
        };
        let reports = vec![sample_node_report(3, "a/4", 5, 9), healthy("a/1"), healthy("b/1")];
        let snapshot = snapshot_from_reports(reports);
        let lines =
            describe_transactions_at_risk(&snapshot.groups, &build_recovery_plan(&snapshot));
        let [prepared, committed] = &lines[..] else { panic!("{lines:?}") };
        assert!(prepared.contains("a/1 has prepared and a/4 decides: 2;"), "{prepared}");
        assert!(
            committed.contains("a/1 has committed and a/4 has not confirmed: 3;"),
            "{committed}"
        );
    }

    #[test]
    fn unresponsive_live_node_blocks_recovery() {
        let unreachable = vec![("n2".to_owned(), "it hangs".to_owned())];
        let snapshot = GroupsSnapshot { unreachable, ..GroupsSnapshot::default() };
        let check = |state: &str| {
            let name = "n2".to_owned();
            let state = state.to_owned();
            let members = vec![v1::Member { name, state, ..v1::Member::default() }];
            check_live_nodes_responded(&v1::NodeReport { members, ..Default::default() }, &snapshot)
        };
        assert!(check("down").is_ok() && check("unseen").is_ok());
        let error = check("up").expect_err("n2 may have newer data").to_string();
        assert!(error.contains("n2 is up but did not respond (it hangs)"), "{error}");
    }
}
