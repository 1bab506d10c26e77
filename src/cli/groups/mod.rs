//! `coterie raft status`, `coterie raft reset-time` and `coterie raft transfer-leader`.
//!
//! A node reports only the Raft groups of which it has a replica, so these commands query all
//! members and combine the responses.
//!
//! `--timeout` also sets how long `raft transfer-leader` and `raft recover` wait, which is 10 s and
//! 60 s by default.

pub(crate) mod recovery;
pub(crate) mod view;

use std::time::Duration;

use coterie_core::text::shell_word;
use coterie_proto::states::MemberState;
use coterie_proto::v1;
use futures_util::future::join_all;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::groups::view::{GroupView, GroupsSnapshot, ReplicaView};
use crate::cli::operator::has_name_or_id;
use crate::cli::output::{self, print_result};

/// How often to poll a group while waiting for a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Timeout for one member's response, so that an unresponsive member does not block the command.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);
/// The same timeout behind a proxy, where the connection is relayed and may fall back to a direct
/// one.
const PROXIED_MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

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
    selector: Option<&str>,
) -> Result<()> {
    let mut snapshot = fetch_raft_groups(cluster, selector).await?;
    // The reported groups are useful even if the node cannot list the keyspaces yet.
    if let Ok(keyspaces) = list_stored_keyspaces(cluster).await {
        if let Some(selector) = selector.filter(|_| snapshot.groups.is_empty()) {
            check_selector(&keyspaces, selector)?;
        }
        snapshot.find_missing_shards(&keyspaces, selector);
    }
    if output::is_json() {
        return output::print_json(&view::snapshot_to_json(&snapshot));
    }
    let Some(selector) = selector else {
        return output::print_line(&view::format_all_groups(&snapshot));
    };
    match snapshot.find_group(selector) {
        Some(group) => output::print_line(&view::format_group(&snapshot, group)),
        None if snapshot.groups.is_empty() => Err(group_not_found_failure(&snapshot, selector)),
        None => output::print_line(&view::format_group_list(&snapshot)),
    }
}

/// Runs `coterie raft reset-time`.
pub(crate) async fn reset_time(cluster: &ClusterEndpoints) -> Result<()> {
    let groups = cluster.call(v1::ResetGroupTimeRequest {}).await?.groups;
    let text = match groups.len() {
        0 => "no group's time is in the future; nothing was changed".to_owned(),
        count => format!("reset the time of {count} groups"),
    };
    print_result(json!({ "groups": groups }), text)
}

/// Runs `coterie raft transfer-leader`. `selector` names one group, or a keyspace to transfer each
/// of its groups in which node `to` is a voter.
pub(crate) async fn transfer_leadership(
    cluster: &ClusterEndpoints,
    selector: &str,
    to: &str,
) -> Result<()> {
    if selector == view::SYSTEM_GROUP || selector.contains('/') {
        let v1::Member { node_id, name, .. } = transfer_group(cluster, selector, to).await?;
        let json = json!({ "group": selector, "leader": node_id });
        return print_result(json, format!("{name} is the leader of group {selector}"));
    }
    let snapshot = fetch_raft_groups(cluster, Some(selector)).await?;
    if snapshot.groups.is_empty() {
        check_selector_in_cluster(cluster, selector).await?;
        return Err(group_not_found_failure(&snapshot, selector));
    }
    let is_target = |replica: &v1::GroupReplica| {
        replica.voter && (replica.node_id == to || snapshot.name(&replica.node_id) == to)
    };
    let mut transferred = Vec::new();
    let mut leader = None;
    for group in &snapshot.groups {
        if group.most_recent().group.members.iter().any(is_target) {
            leader = match transfer_group(cluster, &group.name, to).await {
                Err(failure) if !transferred.is_empty() => {
                    let state = format!("{to} already leads {} of the groups", transferred.len());
                    return Err(failure.after_partial_effect(state));
                }
                result => Some(result?),
            };
            transferred.push(&group.name);
        }
    }
    let v1::Member { node_id, name, .. } = leader.ok_or_else(|| {
        Failure::from_message(format!(
            "{to} is not a voter in any group of keyspace {selector}; run `coterie raft status \
             {}` to list the replicas",
            shell_word(selector)
        ))
    })?;
    let total = snapshot.groups.len();
    print_result(
        json!({ "groups": transferred, "leader": node_id }),
        format!("{name} is the leader of {} of {total} groups of {selector}", transferred.len()),
    )
}

/// Sends transfer requests to the current leader until node `to` leads the group. Returns that
/// node's member record.
async fn transfer_group(cluster: &ClusterEndpoints, name: &str, to: &str) -> Result<v1::Member> {
    let time_limit = cluster.timeout.unwrap_or(LEADER_TIMEOUT);
    let mut transfer = LeaderTransfer::default();
    let result = timeout(time_limit, transfer.run(cluster, name, to)).await;
    let timed_out = |_| {
        let message =
            format!("{to} did not become the leader of group {name} within {time_limit:?}");
        Failure::new(
            CliExitCode::Unknown,
            transfer.rejection.iter().fold(message, |m, r| m + ": " + r),
        )
    };
    result.map_err(timed_out)?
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
        group: &str,
        to: &str,
    ) -> Result<v1::Member> {
        loop {
            let snapshot = fetch_raft_groups(cluster, Some(group)).await?;
            let Some(found) = snapshot.find_group(group) else {
                check_selector_in_cluster(cluster, group).await?;
                return Err(group_not_found_failure(&snapshot, group));
            };
            match found.leader_report().map(|view: &ReplicaView| &view.reporter) {
                Some(leader) if has_name_or_id(leader, to) => return Ok(leader.clone()),
                Some(leader) if self.should_send_transfer_request(leader) => {
                    let request =
                        v1::TransferLeaderRequest { group: group.to_owned(), node: to.to_owned() };
                    let rejection = cluster.with_member(leader).call(request).await.err();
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
async fn is_still_leader(cluster: &ClusterEndpoints, group: &str, leader: &v1::Member) -> bool {
    let snapshot = fetch_raft_groups(cluster, Some(group)).await;
    snapshot.is_ok_and(|snapshot| {
        let view = snapshot.find_group(group).and_then(GroupView::leader_report);
        view.is_some_and(|view| view.reporter.node_id == leader.node_id)
    })
}

/// Waits until the Raft group of every shard of `keyspace` has a leader. On timeout, returns an
/// error that reports how many shards have no leader, or why the check failed.
pub(crate) async fn wait_for_leaders(
    cluster: &ClusterEndpoints,
    keyspace: &v1::Keyspace,
) -> anyhow::Result<()> {
    let total = keyspace.shards.unwrap_or_default() as usize;
    let timeout = cluster.timeout.unwrap_or(LEADER_TIMEOUT);
    #[allow(clippy::disallowed_methods, reason = "the CLI does not run in simulations")]
    let started = Instant::now();
    loop {
        let reason = match count_shards_with_leader(cluster, &keyspace.name).await {
            Ok(led) if led >= total => return Ok(()),
            Ok(led) => format!("{} of {total} shards have no leader yet", total - led),
            Err(failure) => failure.to_string(),
        };
        if started.elapsed() >= timeout {
            anyhow::bail!(reason);
        }
        sleep(POLL_INTERVAL).await;
    }
}

async fn count_shards_with_leader(cluster: &ClusterEndpoints, keyspace: &str) -> Result<usize> {
    let snapshot = fetch_raft_groups(cluster, Some(keyspace)).await?;
    Ok(snapshot.shards().filter(|group| group.leader_report().is_some()).count())
}

/// Fetches the member list from one node, then concurrently requests the state of the Raft groups
/// from every member that is not down. `selector` restricts them to one group or one keyspace.
async fn fetch_raft_groups(
    cluster: &ClusterEndpoints,
    selector: Option<&str>,
) -> Result<GroupsSnapshot> {
    let status = cluster.fetch_status().await?;
    let names =
        status.members.iter().map(|member| (member.node_id.clone(), member.name.clone())).collect();
    let time_limit = if cluster.is_proxied() { PROXIED_MEMBER_TIMEOUT } else { MEMBER_TIMEOUT };
    let responses = join_all(status.members.iter().map(async |member| {
        if member.state() == MemberState::Down {
            return Err("down".to_owned());
        }
        let node = cluster.with_member(member);
        let group = selector.map(str::to_owned);
        match timeout(time_limit, node.call(v1::GroupsRequest { group })).await {
            Ok(result) => result.map(|response| response.groups).map_err(|failure| failure.message),
            Err(_elapsed) => Err(format!("no response within {time_limit:?}")),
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

/// Applies [`check_selector`] if the contacted node can list the keyspaces.
async fn check_selector_in_cluster(cluster: &ClusterEndpoints, selector: &str) -> Result<()> {
    let keyspaces = list_stored_keyspaces(cluster).await;
    keyspaces.map_or(Ok(()), |keyspaces| check_selector(&keyspaces, selector))
}

/// Returns all keyspaces that may have groups. A hidden one has only its name and shard count.
async fn list_stored_keyspaces(cluster: &ClusterEndpoints) -> Result<Vec<v1::Keyspace>> {
    let mut keyspaces = cluster.call(v1::ListKeyspacesRequest {}).await?.keyspaces;
    for v1::KeyspaceReport { name, shards, .. } in cluster.fetch_status().await?.hidden_keyspaces {
        keyspaces.push(v1::Keyspace { name, shards, ..v1::Keyspace::default() });
    }
    Ok(keyspaces)
}

/// Checks that `selector` names the system group, a strong keyspace or one of its shards.
///
/// Call this only if no member has reported a matching group, because `keyspaces` may be stale.
fn check_selector(keyspaces: &[v1::Keyspace], selector: &str) -> Result<()> {
    if selector == view::SYSTEM_GROUP {
        return Ok(());
    }
    let name = view::keyspace_of(selector);
    let Some(keyspace) = keyspaces.iter().find(|keyspace| keyspace.name == name) else {
        return Err(Failure::from_message(format!(
            "keyspace {name:?} not found; run `coterie raft status` to list the strong keyspaces"
        )));
    };
    let Some(shards) = keyspace.shards else {
        return Err(Failure::from_message(format!(
            "{name:?} is a quorum keyspace, which has no Raft groups or leaders; run \
             `coterie raft status` to list the strong keyspaces"
        )));
    };
    if selector == name || (0..shards).any(|shard| selector == format!("{name}/{shard}")) {
        return Ok(());
    }
    let last = shards.saturating_sub(1);
    Err(Failure::from_message(format!(
        "group {selector:?} does not exist; expected {name}/0 to {name}/{last}"
    )))
}

fn group_not_found_failure(snapshot: &GroupsSnapshot, selector: &str) -> Failure {
    let mut message = format!("no reachable node has a replica of {selector}");
    if snapshot.unreachable.is_empty() {
        message.push_str("; run `coterie keyspace list` to see the keyspaces and their shards");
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
    fn selector_must_name_existing_raft_groups() {
        let keyspaces = [("orders", Some(2)), ("cache", None)].map(|(name, shards)| v1::Keyspace {
            name: name.to_owned(),
            shards,
            ..v1::Keyspace::default()
        });
        for selector in ["system", "orders", "orders/0", "orders/1"] {
            check_selector(&keyspaces, selector).expect(selector);
        }
        for (selector, reason) in [
            ("cache", "is a quorum keyspace"),
            ("cache/0", "is a quorum keyspace"),
            ("orders/2", "expected orders/0 to orders/1"),
            ("other/0", "not found"),
        ] {
            let failure = check_selector(&keyspaces, selector).expect_err(selector);
            assert!(failure.message.contains(reason), "{failure}");
        }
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
