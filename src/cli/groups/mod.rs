//! `coterie raft status` and `coterie leader transfer`.
//!
//! A node reports only the Raft groups of which it has a replica, so these commands query all
//! members and combine the responses.

pub(crate) mod recovery;
pub(crate) mod view;

use std::time::Duration;

use coterie_proto::v1;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::groups::view::{GroupView, GroupsSnapshot, ReplicaView, SYSTEM_GROUP, group_name};
use crate::cli::operator::has_name_or_id;
use crate::cli::output::{self, OutputFormat};

/// How often to poll a group while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for one member's response, so that an unresponsive member does not block the command.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// Default timeout when waiting for an election or a leadership transfer.
const LEADER_TIMEOUT: Duration = Duration::from_secs(10);

/// Number of polls to wait before repeating a leadership transfer request, if the leader accepted
/// the request but is still the leader.
///
/// An accepted request may have to be repeated because the leader aborted the transfer after an
/// election timeout, or because automatic leader balancing moved the leadership back.
const POLLS_BEFORE_RESEND: u32 = 20;

/// Runs `coterie raft status`.
pub(crate) async fn show_raft_status(
    cluster: &ClusterEndpoints,
    group: Option<u32>,
    out: OutputFormat,
) -> Result<()> {
    let snapshot = fetch_raft_groups(cluster, group).await?;
    if out == OutputFormat::Json {
        return output::print_json(&view::snapshot_to_json(&snapshot));
    }
    let Some(number) = group else {
        return output::print_line(&view::format_all_groups(&snapshot));
    };
    let found =
        snapshot.find_group(number).ok_or_else(|| group_not_found_failure(&snapshot, number))?;
    output::print_line(&view::format_group(&snapshot, found))
}

/// Runs `coterie leader transfer`: sends transfer requests to the current leader until node `to`
/// leads the group.
pub(crate) async fn transfer_leadership(
    cluster: &ClusterEndpoints,
    group: u32,
    to: String,
    out: OutputFormat,
) -> Result<()> {
    let time_limit = cluster.timeout.unwrap_or(LEADER_TIMEOUT);
    let mut transfer = LeaderTransfer::default();
    let result = timeout(time_limit, transfer.run(cluster, group, &to)).await;
    let name = group_name(group);
    let timed_out = |_| {
        let message =
            format!("{to} did not become the leader of group {name} within {time_limit:?}");
        Failure::new(
            CliExitCode::Unknown,
            transfer.rejection.iter().fold(message, |m, r| m + ": " + r),
        )
    };
    let v1::Member { node_id, name: leader, .. } = result.map_err(timed_out)??;
    let json = || json!({ "group": name, "leader": node_id });
    out.print_result(json, || format!("{leader} is the leader of group {name}"))
}

/// Tracks the requests of one leadership transfer, to decide when to resend.
#[derive(Default)]
struct LeaderTransfer {
    /// The node ID of the leader that accepted the last transfer request, and the number of polls
    /// left before the request is sent to it again.
    accepted: Option<(String, u32)>,
    /// The error message, if the last transfer request was rejected.
    rejection: Option<String>,
}

impl LeaderTransfer {
    /// Polls the group and sends transfer requests until the node with the name or ID `to` is the
    /// leader. Returns that node's member record.
    async fn run(
        &mut self,
        cluster: &ClusterEndpoints,
        group: u32,
        to: &str,
    ) -> Result<v1::Member> {
        loop {
            let snapshot = fetch_raft_groups(cluster, Some(group)).await?;
            let found = snapshot
                .find_group(group)
                .ok_or_else(|| group_not_found_failure(&snapshot, group))?;
            match found.leader_report().map(|view: &ReplicaView| &view.reporter) {
                Some(leader) if has_name_or_id(leader, to) => return Ok(leader.clone()),
                Some(leader) if self.should_send_transfer_request(leader) => {
                    let request = v1::TransferLeaderRequest { group, node: to.to_owned() };
                    let rejection =
                        cluster.with_only_node(&leader.client_address).call(request).await.err();
                    self.record_transfer_response(leader, rejection.as_ref());
                    // Give up only if the rejection is not transient and the node that rejected the
                    // transfer is still the leader. Otherwise, try again on the next poll.
                    if let Some(failure) = rejection
                        && failure.exit != CliExitCode::Unavailable
                        && is_still_leader(cluster, group, leader).await
                    {
                        return Err(failure);
                    }
                }
                // The group has no leader, or its leader is still working on an accepted transfer
                // request. Keep polling.
                _ => {}
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns whether to send a transfer request to `leader` now. Called once per poll.
    ///
    /// If `leader` accepted the previous request, the next one is delayed by
    /// [`POLLS_BEFORE_RESEND`] polls.
    fn should_send_transfer_request(&mut self, leader: &v1::Member) -> bool {
        let Some((_, polls_left)) =
            self.accepted.as_mut().filter(|(node_id, _)| *node_id == leader.node_id)
        else {
            return true;
        };
        *polls_left = polls_left.saturating_sub(1);
        *polls_left == 0
    }

    /// Records whether `leader` accepted or rejected the transfer request that was just sent to it.
    fn record_transfer_response(&mut self, leader: &v1::Member, rejection: Option<&Failure>) {
        self.accepted = rejection.is_none().then(|| (leader.node_id.clone(), POLLS_BEFORE_RESEND));
        self.rejection = rejection.map(|failure| failure.message.clone());
    }
}

/// Returns whether `leader` still leads the group. The caller uses this to recognize a transfer
/// that was rejected only because the node had just lost leadership.
async fn is_still_leader(cluster: &ClusterEndpoints, group: u32, leader: &v1::Member) -> bool {
    let snapshot = fetch_raft_groups(cluster, Some(group)).await;
    snapshot.is_ok_and(|snapshot| {
        let view = snapshot.find_group(group).and_then(GroupView::leader_report);
        view.is_some_and(|view| view.reporter.node_id == leader.node_id)
    })
}

/// Waits until the Raft group of every partition has a leader. On timeout, returns an error that
/// says how many partitions have no leader, or why the check failed.
pub(crate) async fn wait_for_leaders(cluster: &ClusterEndpoints) -> anyhow::Result<()> {
    let timeout = cluster.timeout.unwrap_or(LEADER_TIMEOUT);
    let mut waited = Duration::ZERO;
    loop {
        let reason = match count_leaderless_partitions(cluster).await {
            Ok((0, _)) => return Ok(()),
            Ok((missing, total)) => format!("{missing} of {total} partitions have no leader yet"),
            Err(failure) => failure.to_string(),
        };
        if waited >= timeout {
            anyhow::bail!(reason);
        }
        sleep(POLL_INTERVAL).await;
        waited += POLL_INTERVAL;
    }
}

/// Returns the number of partitions without a leader and the total number of partitions.
async fn count_leaderless_partitions(cluster: &ClusterEndpoints) -> Result<(usize, usize)> {
    let status = cluster.fetch_status().await?;
    let total = status.ring.map_or(0, |ring| ring.partitions as usize);
    let snapshot = fetch_raft_groups(cluster, None).await?;
    let has_leader =
        |group: &&GroupView| group.number != SYSTEM_GROUP && group.leader_report().is_some();
    let with_leader = snapshot.groups.iter().filter(has_leader).count();
    Ok((total.saturating_sub(with_leader), total))
}

/// Fetches the member list from one node, then concurrently requests the state of the Raft groups
/// from every member that is not down. If `group` is set, only that group is requested.
async fn fetch_raft_groups(
    cluster: &ClusterEndpoints,
    group: Option<u32>,
) -> Result<GroupsSnapshot> {
    let status = cluster.fetch_status().await?;
    let names =
        status.members.iter().map(|member| (member.node_id.clone(), member.name.clone())).collect();
    let responses = join_all(status.members.iter().map(async |member| {
        if member.state == "down" {
            return Err("down".to_owned());
        }
        let node = cluster.with_only_node(&member.client_address);
        match timeout(MEMBER_TIMEOUT, node.call(v1::GroupsRequest { group })).await {
            Ok(result) => result.map(|response| response.groups).map_err(|failure| failure.message),
            Err(_elapsed) => Err(format!("no response within {MEMBER_TIMEOUT:?}")),
        }
    }));
    let mut reports = Vec::new();
    let mut unreachable = Vec::new();
    for (member, response) in status.members.iter().zip(responses.await) {
        match response {
            Ok(groups) => reports.push((member.clone(), groups)),
            Err(reason) => unreachable.push((member.name.clone(), reason)),
        }
    }
    Ok(GroupsSnapshot::new(names, reports, unreachable))
}

fn group_not_found_failure(snapshot: &GroupsSnapshot, group: u32) -> Failure {
    let mut message = format!("no reachable node has a replica of group {}", group_name(group));
    if snapshot.unreachable.is_empty() {
        message.push_str("; partition groups exist only while there is a strong keyspace");
    }
    for (node, reason) in &snapshot.unreachable {
        message.push_str(&format!("; {node} is unreachable ({reason})"));
    }
    Failure::from_message(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_member(name: &str) -> v1::Member {
        v1::Member { node_id: name.to_owned(), ..v1::Member::default() }
    }

    #[test]
    fn transfer_request_is_resent_after_delay_or_leader_change() {
        let mut transfer = LeaderTransfer::default();
        assert!(transfer.should_send_transfer_request(&sample_member("n1")));
        transfer.record_transfer_response(&sample_member("n1"), None);
        assert!(transfer.should_send_transfer_request(&sample_member("n2")));
        let sends = (0..POLLS_BEFORE_RESEND)
            .map(|_| transfer.should_send_transfer_request(&sample_member("n1")));
        assert_eq!(sends.filter(|sends| *sends).count(), 1);
        assert!(transfer.should_send_transfer_request(&sample_member("n1")));
        transfer.record_transfer_response(&sample_member("n1"), None);
        assert!(!transfer.should_send_transfer_request(&sample_member("n1")));
    }

    #[test]
    fn rejected_transfer_request_is_resent_immediately() {
        let mut transfer = LeaderTransfer::default();
        transfer.record_transfer_response(
            &sample_member("n1"),
            Some(&Failure::from_message("transfer in progress")),
        );
        assert!(transfer.should_send_transfer_request(&sample_member("n1")));
        assert_eq!(transfer.rejection.as_deref(), Some("transfer in progress"));
        transfer.record_transfer_response(&sample_member("n1"), None);
        assert!(
            !transfer.should_send_transfer_request(&sample_member("n1"))
                && transfer.rejection.is_none()
        );
    }
}
