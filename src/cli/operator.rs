//! Operator commands that each query or act on one node: `status --verbose`, `ring`, `cluster
//! members`, `cluster finalize`, `node drain` and `node resume`.

use serde_json::{Value, json};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::groups::view::SYSTEM_GROUP;
use crate::cli::output::{self, OutputFormat, columns, fields, json_array};
use crate::config::units::human_size;
use crate::node::context::status::QuorumAvailability;
use crate::proto::v1;

/// Prints the limited status that is available without the `observe` permission.
pub(crate) fn print_limited_status(status: &v1::StatusResponse, out: OutputFormat) -> Result<()> {
    output::print_diagnostic(format_args!("note: the full status requires the observe permission"));
    out.print_result(
        || limited_status_json(status),
        || format_limited_members_table(&status.members),
    )
}

/// Lists the members and their roles in the system group, as seen by the responding node.
pub(crate) async fn list_members(cluster: &ClusterEndpoints, out: OutputFormat) -> Result<()> {
    let status = cluster.fetch_status().await?;
    if status.members.is_empty() {
        let reason = status.serving.unwrap_or_default().reason;
        let message = format!("{} has no member list: {reason}", status.name);
        return Err(Failure::new(CliExitCode::Unavailable, message));
    }
    let request = v1::GroupsRequest { group: Some(SYSTEM_GROUP) };
    let system = cluster.call(request).await?.groups.pop().unwrap_or_default();
    let member = |member: &v1::Member| {
        let mut value = json!(member);
        value["system_group"] = system_group_role(member, &system).into();
        value
    };
    let json = || json!({ "members": json_array(&status.members, member) });
    out.print_result(json, || format_member_roles_table(&status.members, &system))
}

/// Switches the cluster to the newest protocol version that all members support.
pub(crate) async fn finalize_upgrade(cluster: &ClusterEndpoints, out: OutputFormat) -> Result<()> {
    let response = cluster.call(v1::FinalizeUpgradeRequest {}).await?;
    out.print_result(
        || json!(response),
        || format!("the cluster uses protocol version {}", response.protocol_version),
    )
}

/// Drains a node, or resumes it if `resume` is set. If `node` is `None`, the first node listed in
/// `--node` is used.
///
/// # Errors
///
/// Fails if the request fails. Also fails if the node still leads Raft groups or has requests in
/// flight after the drain, which means that it should not be stopped yet.
pub(crate) async fn drain_or_resume(
    cluster: &ClusterEndpoints,
    node: Option<String>,
    resume: bool,
    out: OutputFormat,
) -> Result<()> {
    let mut member = cluster.with_only_node(cluster.first_node());
    if let Some(node) = node {
        let members = cluster.fetch_status().await?.members;
        let found = members.iter().find(|member| has_name_or_id(member, &node));
        let unknown = || {
            Failure::invalid_usage(format!(
                "the cluster has no member with name or ID {node:?}; run `coterie status` to list \
                 the members"
            ))
        };
        member = cluster.with_only_node(&found.ok_or_else(unknown)?.client_address);
    }
    let drained = member.call(v1::DrainNodeRequest { resume }).await?;
    let address = member.first_node();
    let v1::DrainNodeResponse { leaders_left, requests_left } = drained;
    if leaders_left > 0 || requests_left > 0 {
        return Err(Failure::from_message(format!(
            "{address} is not fully drained: it still leads {leaders_left} Raft groups and \
             has {requests_left} requests in flight; run the command again"
        )));
    }
    match resume {
        true => out.print_result(
            || json!({ "address": address }),
            || format!("{address} is serving again"),
        ),
        false => out.print_result(|| json!(drained), || format!("{address} is drained")),
    }
}

/// Returns whether `node` is the name or the ID of `member`.
pub(crate) fn has_name_or_id(member: &v1::Member, node: &str) -> bool {
    member.name == node || member.node_id == node
}

/// Shows partition ownership, or the preference list of `key`.
pub(crate) async fn show_ring(
    cluster: &ClusterEndpoints,
    key: Option<String>,
    keyspace: Option<String>,
    out: OutputFormat,
) -> Result<()> {
    let Some(key) = key else {
        let ring = cluster.call(v1::RingRequest {}).await?;
        return out.print_result(|| json!(ring), || format_ring(&ring));
    };
    let keyspace = keyspace.unwrap_or_default();
    let owners = cluster.call(v1::OwnersRequest { key, keyspace }).await?;
    out.print_result(|| json!(owners), || format_key_owners(&owners))
}

/// Width, in characters, of the longest bar in the `coterie ring` chart. That bar belongs to the
/// member with the most partitions.
const BAR_WIDTH: usize = 24;

/// Returns the status fields that are visible without the `observe` permission.
fn limited_status_json(status: &v1::StatusResponse) -> Value {
    let member = |it: &v1::Member| fields!(it => node_id name state client_address zone);
    let members = json_array(&status.members, member);
    fields!(status => cluster_id node_id name ring, "members": members)
}

/// Formats the member columns that are visible without the `observe` permission.
fn format_limited_members_table(members: &[v1::Member]) -> String {
    columns!(sorted_by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "ZONE" (or_dash(&member.zone)), "CLIENT ADDRESS" client_address)
}

/// Formats the additional details about the contacted node that `coterie status` prints with
/// `--verbose`.
pub(crate) fn format_node_status(status: &v1::StatusResponse) -> String {
    let mut text = format_node_status_heading(status);
    let mut add = |title: &str, body: String| {
        if !body.is_empty() {
            text.push_str(&format!("\n{title}\n{}", indent_lines(&body)));
        }
    };
    add("Members", format_members_table(&status.members));
    if !status.hot_keys.is_empty() {
        add("Hot keys", format_hot_keys_table(&status.hot_keys));
    }
    if status.concurrent_writes_discarded > 0 {
        let conflicts = status.concurrent_writes_discarded;
        let description = "writes conflicted with a concurrent version";
        add(
            "Conflicts",
            format!("{conflicts} {description}; in each case one version was discarded"),
        );
    }
    add("Background work", format_activities_table(&status.activities));
    add("Warnings", status.warnings.join("\n"));
    text
}

fn format_node_status_heading(status: &v1::StatusResponse) -> String {
    let cluster = if status.cluster_id.is_empty() { "none yet" } else { &status.cluster_id };
    let node = format!("{} ({}), version {}", status.name, status.node_id, status.binary_version);
    let rows = [
        ("State", format_serving_state_line(status)),
        ("Cluster", cluster.to_owned()),
        ("Node", node),
        ("Ring", format_ring_summary_line(&status.ring.clone().unwrap_or_default())),
        ("Replicas", format_replication_line(status.replication.as_ref())),
        ("Raft", format_raft_status_line(status)),
    ];
    rows.iter().map(|(name, text)| format!("{name:<9} {text}\n")).collect()
}

fn format_ring_summary_line(ring: &v1::RingSummary) -> String {
    let v1::RingSummary { epoch, partitions, vnodes, digest, moving: moving_count } = ring;
    let moving = match moving_count {
        0 => String::new(),
        count => format!(" ({count} moving)"),
    };
    format!(
        "epoch {epoch}, {partitions} partitions{moving}, {vnodes} virtual nodes, digest {digest}"
    )
}

/// Describes whether the node is serving and how many partitions have a quorum.
fn format_serving_state_line(status: &v1::StatusResponse) -> String {
    let serving = status.serving.clone().unwrap_or_default();
    match quorum_availability(status) {
        _ if !serving.ready => format!("not serving: {}", serving.reason),
        Some(quorums) => format!("serving; {quorums}"),
        None => String::from("serving"),
    }
}

/// Returns how many partitions have a read quorum and how many have a write quorum, or `None` if
/// the node did not report these counts.
fn quorum_availability(status: &v1::StatusResponse) -> Option<QuorumAvailability> {
    let v1::Quorums { partitions, readable, writable, missing } = status.quorums.clone()?;
    Some(QuorumAvailability { partitions, readable, writable, missing })
}

/// Returns the reason why the node or some partitions are unavailable, if any.
pub(crate) fn unavailability_reason(status: &v1::StatusResponse) -> Option<String> {
    let serving = status.serving.clone().unwrap_or_default();
    if !serving.ready {
        return Some(format!("{} is not serving: {}", status.name, serving.reason));
    }
    quorum_availability(status)
        .filter(|quorums| !quorums.is_fully_available())
        .map(|quorums| quorums.to_string())
}

/// Formats the replication factor (N), read quorum (R) and write quorum (W) that are in effect.
/// Also shows the configured values if they differ, which happens when the cluster has too few
/// members.
fn format_replication_line(replication: Option<&v1::ReplicationStatus>) -> String {
    let r = replication.copied().unwrap_or_default();
    let configured = (r.replication_factor, r.read_quorum, r.write_quorum);
    let in_effect = (r.replicas_in_effect, r.read_quorum_in_effect, r.write_quorum_in_effect);
    let show = |(n, r, w): (u32, u32, u32)| format!("N={n} R={r} W={w}");
    let effective_text = show(in_effect);
    let configured_text = show(configured);
    if effective_text == configured_text {
        return effective_text;
    }
    format!(
        "{effective_text} in effect, {configured_text} configured (the cluster has too few members)"
    )
}

fn format_raft_status_line(status: &v1::StatusResponse) -> String {
    let raft = status.raft.clone().unwrap_or_default();
    let leader = status.members.iter().find(|member| member.node_id == raft.system_leader);
    let system = match leader.map_or(&raft.system_leader, |member| &member.name).as_str() {
        "" => "has no leader".to_owned(),
        name => format!("led by {name}"),
    };
    let text = format!(
        "system group {system}; this node hosts {} groups and leads {}",
        raft.groups, raft.led
    );
    match raft.leaderless {
        0 => text,
        count => format!("{text}, {count} without a leader"),
    }
}

fn format_members_table(members: &[v1::Member]) -> String {
    columns!(sorted_by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "ZONE" (or_dash(&member.zone)), "CLIENT ADDRESS" client_address,
        "PEER ADDRESS" peer_address,
        ">PARTITIONS" partitions, ">REQ/S" load_per_second,
        ">HINTS" (human_size(member.hint_bytes)), "NOTES" (notes(member)))
}

fn format_hot_keys_table(keys: &[v1::HotKey]) -> String {
    // Quote and escape the key, because it can contain any character.
    columns!(keys, hot => "KEYSPACE" keyspace, "KEY" (format!("{:?}", hot.key)),
        ">REQ/S" requests_per_second, ">SHARE" (format!("{} %", hot.share_percent)))
}

/// Formats the output of `coterie cluster members`.
fn format_member_roles_table(members: &[v1::Member], system: &v1::Group) -> String {
    columns!(sorted_by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "SYSTEM GROUP" (system_group_role(member, system)), "ZONE" (or_dash(&member.zone)),
        "CLIENT ADDRESS" client_address, "PEER ADDRESS" peer_address, ">PARTITIONS" partitions,
        "NOTES" (notes(member)))
}

/// Returns a member's role in the system group: `leader`, `voter`, `learner` or `none`.
fn system_group_role(member: &v1::Member, system: &v1::Group) -> &'static str {
    let replica = system.replicas.iter().find(|replica| replica.node_id == member.node_id);
    match replica {
        Some(_) if system.leader == member.node_id => "leader",
        Some(replica) if replica.voter => "voter",
        Some(_) => "learner",
        None => "none",
    }
}

fn sorted_by_name(members: &[v1::Member]) -> Vec<&v1::Member> {
    let mut members: Vec<&v1::Member> = members.iter().collect();
    members.sort_by_key(|member| (&member.name, &member.node_id));
    members
}

/// Formats a member's NOTES table column, which lists anomalies such as "not connected" or "slow".
fn notes(member: &v1::Member) -> String {
    let up = member.state == "up";
    let notes = [
        (member.is_self, "this node"),
        (member.ring_state == "leaving", "leaving"),
        (member.ring_state == "drained", "drained"),
        (member.ring_state == "waiting", "waiting for `cluster join`"),
        (up && !member.is_self && !member.connected, "not connected"),
        (up && member.slow, "slow"),
        (up && !member.complete, "refilling"),
        (up && !member.agrees, "membership view differs"),
    ];
    let applicable = notes.into_iter().filter_map(|(applies, note)| applies.then_some(note));
    applicable.collect::<Vec<&str>>().join(", ")
}

fn format_activities_table(activities: &[v1::Activity]) -> String {
    let lines = columns!(activities, activity => "" name, "" state, "" detail);
    lines.lines().skip(1).collect::<Vec<&str>>().join("\n")
}

/// Formats the output of `coterie ring`.
fn format_ring(ring: &v1::RingResponse) -> String {
    let summary = v1::RingSummary { moving: 0, ..ring.summary.clone().unwrap_or_default() };
    let total: u32 = ring.members.iter().map(|member| member.partitions).sum();
    let max_partitions = ring.members.iter().map(|member| member.partitions).max().unwrap_or(0);
    let leads = |member: &v1::Member| {
        let led = |p: &&v1::Partition| p.leader == member.node_id;
        ring.partitions.iter().filter(led).count()
    };
    let share = |member: &v1::Member| {
        let percent = 100.0 * f64::from(member.partitions) / f64::from(total.max(1));
        format!("{percent:.1} %")
    };
    let members = columns!(sorted_by_name(&ring.members), member => "NAME" name, "ID" node_id,
        "STATE" state, "ZONE" (or_dash(&member.zone)), ">VNODES" vnodes, ">PARTITIONS" partitions,
        ">LEADS" (leads(member)), ">SHARE" (share(member)), "" (bar(member.partitions, max_partitions)));
    format!("{}\n\n{members}", format_ring_summary_line(&summary))
}

/// Formats the output of `coterie ring KEY`.
fn format_key_owners(owners: &v1::OwnersResponse) -> String {
    let v1::OwnersResponse { key, token, partition, owners } = owners;
    let mut rank = 0_u32;
    let owners = columns!(owners, owner => ">#" ({ rank += 1; rank }), "ROLE" role, "NAME" name,
        "ID" node_id, "STATE" state, "CLIENT ADDRESS" client_address);
    format!("key {key:?}: token {token:016x}, partition {partition}\n\n{owners}")
}

/// Draws one bar of the `coterie ring` chart, scaled so that `max_partitions` fills [`BAR_WIDTH`]
/// characters.
fn bar(partitions: u32, max_partitions: u32) -> String {
    "█".repeat((partitions as usize * BAR_WIDTH).div_ceil(max_partitions.max(1) as usize))
}

/// Returns `text`, or `-` if it is empty.
pub(crate) fn or_dash(text: &str) -> String {
    if text.is_empty() { String::from("-") } else { text.to_owned() }
}

fn indent_lines(text: &str) -> String {
    text.lines().map(|line| format!("  {}\n", line.trim_end())).collect()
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
    fn status_shows_effective_and_configured_values() {
        let replication = v1::ReplicationStatus {
            replication_factor: 3,
            read_quorum: 2,
            write_quorum: 2,
            replicas_in_effect: 1,
            read_quorum_in_effect: 1,
            write_quorum_in_effect: 1,
        };
        let page = format_node_status(&v1::StatusResponse {
            name: "a".into(),
            serving: Some(v1::Serving { ready: false, reason: "joining".into() }),
            members: vec![v1::Member { is_self: true, ..sample_member("a", "up", 256) }],
            replication: Some(replication),
            raft: Some(v1::RaftSummary {
                groups: 3,
                led: 2,
                leaderless: 1,
                system_leader: "a-id".into(),
                ..v1::RaftSummary::default()
            }),
            activities: vec![v1::Activity {
                name: "hinted handoff".into(),
                state: "idle".into(),
                detail: "nothing kept".into(),
            }],
            hot_keys: vec![v1::HotKey {
                keyspace: "orders".into(),
                key: "k\n".into(),
                requests_per_second: 700,
                share_percent: 61,
            }],
            warnings: vec!["the disk is full".into()],
            ..v1::StatusResponse::default()
        });
        let expected = [
            "Cluster   none yet",
            "State     not serving: joining",
            "N=1 R=1 W=1 in effect, N=3 R=2 W=2 configured",
            "Raft      system group led by a; this node hosts 3 groups and leads 2, 1 without a \
             leader",
            "this node",
            "orders    \"k\\n\"    700   61 %",
            "hinted handoff  idle  nothing kept",
            "  the disk is full",
        ];
        for text in expected {
            assert!(page.contains(text), "{text:?} is not in\n{page}");
        }
    }

    #[test]
    fn json_has_null_for_unknown_and_omits_skipped_fields() {
        let members = vec![sample_member("a", "up", 1)];
        let raft = Some(v1::RaftSummary::default());
        let status = json!(v1::StatusResponse { members, raft, ..v1::StatusResponse::default() });
        let partition = json!(v1::Partition::default());
        let unknown =
            [&status["cluster_id"], &status["raft"]["system_leader"], &partition["leader"]];
        assert!(unknown.iter().all(|value| value.is_null()), "{unknown:?}");
        for omitted in ["hot_keys", "concurrent_writes_discarded"] {
            assert_eq!(status.get(omitted), None);
        }
        for omitted in ["read_latency_us", "write_latency_us", "slow"] {
            assert_eq!(status["members"][0].get(omitted), None);
        }
    }

    #[test]
    fn serving_state_line_shows_quorums_and_missing_nodes() {
        let first_line = |readable, writable, missing: &[&str]| {
            let missing = missing.iter().map(|&name| name.to_owned()).collect();
            let quorums = v1::Quorums { partitions: 256, readable, writable, missing };
            let status = v1::StatusResponse {
                serving: Some(v1::Serving { ready: true, reason: String::new() }),
                quorums: Some(quorums),
                ..v1::StatusResponse::default()
            };
            let text = format_node_status(&status);
            (
                text.lines().next().unwrap_or_default().to_owned(),
                unavailability_reason(&status).is_some(),
            )
        };
        let healthy = "State     serving; all 256 partitions are readable and writable at QUORUM";
        assert_eq!(first_line(256, 256, &[]), (healthy.to_owned(), false));
        assert_eq!(first_line(256, 256, &["n3"]), (format!("{healthy}; missing: n3"), false));
        let degraded = "State     serving; 189 of 256 partitions are readable and 190 are writable \
                       at QUORUM; missing: n4, n5";
        assert_eq!(first_line(189, 190, &["n4", "n5"]), (degraded.to_owned(), true));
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
            replicas: vec![replica("a", true), replica("b", true), replica("c", false)],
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
    fn ring_output_shows_partition_shares_with_bar_chart() {
        let members = vec![sample_member("a", "up", 30), sample_member("b", "down", 10)];
        let led = |leader: &str| v1::Partition { leader: leader.into(), ..Default::default() };
        let partitions = vec![led("a-id"), led(""), led("a-id")];
        let text = format_ring(&v1::RingResponse { members, partitions, summary: None });
        assert!(text.contains("     30      2  ") && text.contains("     10      0  "), "{text}");
        assert!(text.contains("75.0 %") && text.contains("25.0 %"), "{text}");
        assert!(text.contains(&bar(30, 30)), "{text}");
        assert_eq!(bar(30, 30).chars().count(), BAR_WIDTH);
        assert_eq!(bar(10, 30).chars().count(), BAR_WIDTH / 3);
        assert_eq!(bar(1, 1000).chars().count(), 1);
    }

    #[test]
    fn key_owners_are_numbered_in_preference_list_order() {
        let owner = |name: &str, role: &str| v1::Owner {
            name: name.into(),
            role: role.into(),
            state: "up".into(),
            ..v1::Owner::default()
        };
        let text = format_key_owners(&v1::OwnersResponse {
            key: "k".into(),
            token: 255,
            partition: 7,
            owners: vec![owner("a", "primary"), owner("b", "fallback")],
        });
        assert!(text.starts_with("key \"k\": token 00000000000000ff, partition 7\n"), "{text}");
        assert!(text.contains("1  primary   a") && text.contains("2  fallback  b"), "{text}");
    }
}
