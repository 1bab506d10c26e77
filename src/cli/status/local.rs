//! The parts of `coterie status` that show the contacted node's own report: the details that
//! `--verbose` adds, and the limited status for users without the `observe` permission.

use coterie_core::types::Key;
use coterie_node::config::units::{human_millis, human_size};
use coterie_proto::{select_key, v1};
use serde_json::Value;

use crate::cli::failure::Result;
use crate::cli::operator::{format_ring_summary_line, notes, or_dash, sorted_by_name};
use crate::cli::output::{self, columns, fields, inline, json_array, print_result};

/// Prints the limited status that is available without the `observe` permission.
pub(super) fn print_limited_status(status: &v1::NodeReport) -> Result<()> {
    output::print_diagnostic(format_args!("note: the full status requires the observe permission"));
    print_result(limited_status_json(status), format_limited_members_table(&status.members))
}

/// Returns the status fields that are visible without the `observe` permission.
fn limited_status_json(status: &v1::NodeReport) -> Value {
    let member = |it: &v1::Member| {
        let mut json = fields!(it => node_id name state client_address zone);
        if !it.region.is_empty() {
            json["region"] = it.region.as_str().into();
        }
        json
    };
    let members = json_array(&status.members, member);
    fields!(status => cluster_id node_id name ring, "members": members)
}

/// Formats the member columns that are visible without the `observe` permission.
fn format_limited_members_table(members: &[v1::Member]) -> String {
    columns!(sorted_by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "?REGION" (or_dash(&member.region)),
        "ZONE" (or_dash(&member.zone)), "CLIENT ADDRESS" client_address)
}

/// Formats the additional details about the contacted node that `coterie status` prints with
/// `--verbose`.
pub(super) fn format_node_status(status: &v1::NodeReport) -> String {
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
    if !status.wide_tags.is_empty() {
        add("Wide tags", format_wide_tags_table(&status.wide_tags));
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
    if !status.workers.is_empty() {
        add("Workers", format_workers_table(&status.workers));
    }
    let warnings = Vec::from_iter(status.warnings.iter().map(|warning| inline(&warning.text)));
    add("Warnings", warnings.join("\n"));
    text
}

fn format_node_status_heading(status: &v1::NodeReport) -> String {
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

/// Describes whether the node is serving and how many partitions have a quorum.
fn format_serving_state_line(status: &v1::NodeReport) -> String {
    match &status.quorums {
        _ if !status.is_ready() => format!("not serving: {}", status.serving_reason()),
        Some(quorums) => format!("serving; {quorums}"),
        None => String::from("serving"),
    }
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

fn format_raft_status_line(status: &v1::NodeReport) -> String {
    let raft = status.raft.clone().unwrap_or_default();
    let leader = status.members.iter().find(|member| member.node_id == raft.system_leader);
    let system = match leader.map_or(&raft.system_leader, |member| &member.name).as_str() {
        "" => "has no leader".to_owned(),
        name => format!("led by {name}"),
    };
    let text = format!(
        "system group {system}; this node hosts {} groups and leads {}",
        raft.group_count, raft.led
    );
    match raft.leaderless {
        0 => text,
        count => format!("{text}, {count} without a leader"),
    }
}

fn format_members_table(members: &[v1::Member]) -> String {
    columns!(sorted_by_name(members), member => "NAME" name, "ID" node_id, "STATE" state,
        "?REGION" (or_dash(&member.region)),
        "ZONE" (or_dash(&member.zone)), "CLIENT ADDRESS" client_address,
        "PEER ADDRESS" peer_address,
        ">PARTITIONS" partitions, ">REQ/S" load_per_second,
        ">HINTS" (human_size(member.hint_bytes)), "NOTES" (notes(member)))
}

fn format_hot_keys_table(keys: &[v1::HotKey]) -> String {
    // Quote and escape the key, because it can contain any character.
    let quoted = |hot: &v1::HotKey| Key::new(select_key(&hot.key, &hot.key_bytes)).quoted();
    columns!(keys, hot => "KEYSPACE" keyspace, "KEY" (quoted(hot)),
        ">REQ/S" requests_per_second, ">SHARE" (format!("{} %", hot.share_percent)))
}

fn format_wide_tags_table(tags: &[v1::WideTag]) -> String {
    columns!(tags, wide => "KEYSPACE" keyspace, "TAG" tag, ">ROWS" row_count)
}

fn format_activities_table(activities: &[v1::Activity]) -> String {
    let lines = columns!(activities, activity => "" name, "" state, "" detail);
    lines.lines().skip(1).collect::<Vec<&str>>().join("\n")
}

fn format_workers_table(workers: &[v1::WorkerReport]) -> String {
    let ago = |age_ms: u64| format!("{} ago", human_millis(age_ms));
    let last_error = |worker: &v1::WorkerReport| match worker.last_error_age_ms {
        Some(age_ms) => format!("{}: {}", ago(age_ms), worker.last_error),
        None => "-".to_owned(),
    };
    columns!(workers, worker => "NAME" name, "STATE" state,
        "LAST PROGRESS" (or_dash(&worker.progress_age_ms.map(ago).unwrap_or_default())),
        ">ERRORS" error_count, "LAST ERROR" (last_error(worker)))
}

fn indent_lines(text: &str) -> String {
    text.lines().map(|line| format!("  {}\n", line.trim_end())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn local_member() -> v1::Member {
        v1::Member { node_id: "a-id".into(), name: "a".into(), is_self: true, ..Default::default() }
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
        let page = format_node_status(&v1::NodeReport {
            name: "a".into(),
            serving: Some(v1::Serving { ready: false, reason: "joining".into() }),
            members: vec![local_member()],
            replication: Some(replication),
            raft: Some(v1::RaftSummary {
                group_count: 3,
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
            workers: vec![v1::WorkerReport {
                name: "reaping".into(),
                state: "stalled".into(),
                error_count: 1,
                last_error: "no leader".into(),
                last_error_age_ms: Some(1000),
                ..Default::default()
            }],
            hot_keys: vec![v1::HotKey {
                keyspace: "orders".into(),
                key: "k\n".into(),
                requests_per_second: 700,
                share_percent: 61,
                ..Default::default()
            }],
            warnings: vec![v1::Warning {
                kind: "disk_full".into(),
                text: "the disk is full".into(),
            }],
            ..v1::NodeReport::default()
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
            "reaping  stalled",
            " ago: no leader",
            "  the disk is full",
        ];
        for text in expected {
            assert!(page.contains(text), "{text:?} is not in\n{page}");
        }
    }

    #[test]
    fn json_has_null_for_unknown_and_omits_skipped_fields() {
        let members = vec![local_member()];
        let raft = Some(v1::RaftSummary::default());
        let status = json!(v1::NodeReport { members, raft, ..v1::NodeReport::default() });
        let unknown = [&status["cluster_id"], &status["raft"]["system_leader"]];
        assert!(unknown.iter().all(|value| value.is_null()), "{unknown:?}");
        for omitted in ["tasks", "history"] {
            assert_eq!(status.get(omitted), None);
        }
        assert_eq!(status["members"][0].get("report"), None);
        assert_eq!(status["hot_keys"], json!([]));
        assert_eq!(status["members"][0]["slow"], false);
    }

    #[test]
    fn serving_state_line_shows_quorums_and_missing_nodes() {
        let first_line = |readable, writable, missing: &[&str]| {
            let missing = missing.iter().map(|&name| name.to_owned()).collect();
            let quorums =
                v1::Quorums { partitions: 256, readable, writable, missing, ..Default::default() };
            let status = v1::NodeReport {
                serving: Some(v1::Serving { ready: true, reason: String::new() }),
                quorums: Some(quorums),
                ..v1::NodeReport::default()
            };
            let text = format_node_status(&status);
            text.lines().next().unwrap_or_default().to_owned()
        };
        let healthy = "State     serving; all 256 partitions are readable and writable at their default levels";
        assert_eq!(first_line(256, 256, &[]), healthy);
        assert_eq!(first_line(256, 256, &["n3"]), format!("{healthy}; missing: n3"));
        let degraded = "State     serving; 189 of 256 partitions are readable and 190 are writable \
                       at their default levels; missing: n4, n5";
        assert_eq!(first_line(189, 190, &["n4", "n5"]), degraded);
    }
}
