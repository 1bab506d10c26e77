//! Operator commands that each query or act on one node: `cluster members` and `cluster finalize`.

use coterie_proto::states::{MemberState, RingStatus};
use coterie_proto::v1;
use serde_json::json;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::groups::view::SYSTEM_GROUP;
use crate::cli::output::{self, columns, json_array, print_result};

/// Lists the members, their shares of the ring and their roles in the system group, as seen by the
/// responding node.
pub(crate) async fn list_members(cluster: &ClusterEndpoints) -> Result<()> {
    let status = cluster.fetch_status().await?;
    if status.members.is_empty() {
        let reason = status.serving.unwrap_or_default().reason;
        let message = format!("{} has no member list: {reason}", status.name);
        return Err(Failure::new(CliExitCode::Unavailable, message));
    }
    let request = v1::GroupsRequest { group: Some(SYSTEM_GROUP.to_owned()) };
    let system = cluster.call(request).await?.groups.pop().unwrap_or_default();
    if !output::is_json() {
        let table = format_member_roles_table(&status.members, &system);
        let ring = format_ring_summary_line(&status.ring.unwrap_or_default());
        return output::print_line(&format!("{}\n\nRing: {ring}", table.trim_end()));
    }
    let member = |member: &v1::Member| {
        let mut value = json!(member);
        value["system_group"] = system_group_role(member, &system).into();
        value
    };
    let ring = cluster.call(v1::RingRequest {}).await?;
    let mut body = json!(ring);
    body["members"] = json_array(&status.members, member);
    output::print_json(&body)
}

/// Switches the cluster to the newest protocol version that all members support.
pub(crate) async fn finalize_upgrade(cluster: &ClusterEndpoints) -> Result<()> {
    let response = cluster.call(v1::FinalizeUpgradeRequest {}).await?;
    let text = format!("the cluster uses protocol version {}", response.protocol_version);
    print_result(json!(response), text)
}

/// Returns the endpoints and the address of the member with the name or ID `node`, or of the first
/// listed node if `node` is `None`. Requests to these endpoints never fail over to another node.
pub(crate) async fn select_node(
    cluster: &ClusterEndpoints,
    node: Option<&str>,
) -> Result<(ClusterEndpoints, String)> {
    let Some(node) = node else {
        return Ok((cluster.with_only_node(cluster.first_node()), cluster.first_node().to_owned()));
    };
    let members = cluster.fetch_status().await?.members;
    let member = members.iter().find(|member| has_name_or_id(member, node));
    let member = member.ok_or_else(|| unknown_member_failure(node))?;
    Ok((cluster.with_member(member), member.client_address.clone()))
}

pub(crate) fn unknown_member_failure(node: &str) -> Failure {
    let hint = "run `coterie status` to list the members";
    Failure::invalid_usage(format!("the cluster has no member with name or ID {node:?}; {hint}"))
}

/// Returns whether `node` is the name or the ID of `member`.
pub(crate) fn has_name_or_id(member: &v1::Member, node: &str) -> bool {
    member.name == node || member.node_id == node
}

/// Formats the epoch, size and digest of the ring.
pub(crate) fn format_ring_summary_line(ring: &v1::RingSummary) -> String {
    let v1::RingSummary { epoch, partitions, vnodes, digest, moving: moving_count } = ring;
    let moving = match moving_count {
        0 => String::new(),
        count => format!(" ({count} moving)"),
    };
    format!(
        "epoch {epoch}, {partitions} partitions{moving}, {vnodes} virtual nodes, digest {digest}"
    )
}

/// Formats the output of `coterie cluster members`.
fn format_member_roles_table(members: &[v1::Member], system: &v1::Group) -> String {
    let total: u32 = members.iter().map(|member| member.partitions).sum();
    let share = |member: &v1::Member| {
        let percent = 100.0 * f64::from(member.partitions) / f64::from(total.max(1));
        format!("{percent:.1} %")
    };
    columns!(sorted_by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "SYSTEM GROUP" (system_group_role(member, system)), "?REGION" (or_dash(&member.region)),
        "ZONE" (or_dash(&member.zone)),
        "CLIENT ADDRESS" client_address, "PEER ADDRESS" peer_address, ">PARTITIONS" partitions,
        ">SHARE" (share(member)), "NOTES" (notes(member)))
}

/// Returns a member's role in the system group: `leader`, `voter`, `learner` or `none`.
fn system_group_role(member: &v1::Member, system: &v1::Group) -> &'static str {
    let replica = system.members.iter().find(|replica| replica.node_id == member.node_id);
    match replica {
        Some(_) if system.leader == member.node_id => "leader",
        Some(replica) if replica.voter => "voter",
        Some(_) => "learner",
        None => "none",
    }
}

/// Returns the members in the order in which tables list them.
pub(crate) fn sorted_by_name(members: &[v1::Member]) -> Vec<&v1::Member> {
    let mut members: Vec<&v1::Member> = members.iter().collect();
    members.sort_by_key(|member| (&member.name, &member.node_id));
    members
}

/// Formats a member's NOTES table column, which lists anomalies such as "not connected" or "slow".
pub(crate) fn notes(member: &v1::Member) -> String {
    let up = member.state() == MemberState::Up;
    let notes = [
        (member.is_self, "this node"),
        (member.ring_state() == RingStatus::Leaving, "leaving"),
        (member.ring_state() == RingStatus::Drained, "drained"),
        (member.ring_state() == RingStatus::Waiting, "waiting for `cluster join`"),
        (up && !member.is_self && !member.connected, "not connected"),
        (up && member.slow, "slow"),
        (up && !member.complete, "refilling"),
        (up && !member.agrees, "membership view differs"),
    ];
    let applicable = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note));
    applicable.collect::<Vec<&str>>().join(", ")
}

/// Returns `text`, or `-` if it is empty.
pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { String::from("-") } else { text.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_member(name: &str, state: &str, partitions: u32) -> v1::Member {
        v1::Member {
            node_id: format!("{name}-id"),
            name: name.into(),
            state: state.into(),
            connected: true,
            complete: true,
            agrees: true,
            peer_address: "127.0.0.1:7401".into(),
            client_address: "127.0.0.1:7400".into(),
            partitions,
            vnodes: 128,
            ..v1::Member::default()
        }
    }

    #[test]
    fn members_table_shows_system_group_role() {
        let replica = |name: &str, voter| v1::GroupReplica {
            node_id: format!("{name}-id"),
            voter,
            ..v1::GroupReplica::default()
        };
        let system = v1::Group {
            leader: "a-id".into(),
            members: vec![replica("a", true), replica("b", true), replica("c", false)],
            ..v1::Group::default()
        };
        let roles = ["a", "b", "c", "d"]
            .map(|name| system_group_role(&sample_member(name, "up", 1), &system));
        assert_eq!(roles, ["leader", "voter", "learner", "none"]);
        let text = format_member_roles_table(&[sample_member("a", "up", 3)], &system);
        assert!(text.contains("up     leader"), "{text}");
    }

    #[test]
    fn member_notes_column_lists_only_anomalies() {
        assert_eq!(notes(&sample_member("a", "up", 1)), "");
        let isolated =
            v1::Member { connected: false, agrees: false, ..sample_member("a", "up", 1) };
        assert_eq!(notes(&isolated), "not connected, membership view differs");
        let slow = v1::Member { slow: true, ..sample_member("a", "up", 1) };
        assert_eq!(notes(&slow), "slow");
        let leaving = v1::Member { ring_state: "leaving".into(), ..sample_member("a", "up", 199) };
        assert_eq!(notes(&leaving), "leaving");
        let drained = v1::Member { ring_state: "drained".into(), ..sample_member("a", "up", 1) };
        assert_eq!(notes(&drained), "drained");
        assert_eq!(notes(&v1::Member { state: "down".into(), ..isolated }), "");
    }

    #[test]
    fn members_table_shows_partition_shares() {
        let members = [sample_member("a", "up", 30), sample_member("b", "down", 10)];
        let text = format_member_roles_table(&members, &v1::Group::default());
        assert!(text.contains("     30  ") && text.contains("     10  "), "{text}");
        assert!(text.contains("75.0 %") && text.contains("25.0 %"), "{text}");
    }
}
