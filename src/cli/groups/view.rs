//! Combines the Raft group state reported by each node, and formats it as tables or JSON. Performs
//! no I/O.

use std::collections::BTreeMap;

use coterie_node::config::ParseError;
use coterie_proto::states::RaftRole;
use coterie_proto::v1;
use serde_json::{Value, json};

use crate::cli::output::{self, columns, fields, json_array};

/// The name of the system group, the Raft group that stores the cluster's metadata.
pub(crate) const SYSTEM_GROUP: &str = "system";

/// Maximum number of groups that `coterie raft status` lists if no keyspace is selected. With more
/// groups, it lists the keyspaces and the groups that need attention.
const MAX_LISTED_GROUPS: usize = 100;

/// The state of a group as reported by one node.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct ReplicaView {
    pub(crate) reporter: v1::Member,
    pub(crate) group: v1::Group,
}

/// The state of one Raft group, as reported by each responding node that has a replica of it.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct GroupView {
    /// The name, such as `orders/3` or `system`.
    pub(crate) name: String,
    /// One report per responding node, sorted by node name.
    pub(crate) views: Vec<ReplicaView>,
}

/// The state of all Raft groups, as reported by the cluster's members.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct GroupsSnapshot {
    /// Member names by node ID.
    pub(crate) names: BTreeMap<String, String>,
    /// The reported Raft groups, sorted by keyspace and shard. The system group is last.
    pub(crate) groups: Vec<GroupView>,
    /// The name of each member that did not respond, with the reason.
    pub(crate) unreachable: Vec<(String, String)>,
    /// The shards of which no responding member has a replica. Empty until
    /// [`Self::find_missing_shards`] is called.
    pub(crate) missing: Vec<String>,
}

impl GroupsSnapshot {
    /// Combines the members' `reports`, each of which lists the Raft groups on one member, into one
    /// view per group.
    pub(crate) fn new(
        names: BTreeMap<String, String>,
        mut reports: Vec<(v1::Member, Vec<v1::Group>)>,
        unreachable: Vec<(String, String)>,
    ) -> GroupsSnapshot {
        reports.sort_by(|(one, _), (other, _)| one.name.cmp(&other.name));
        let mut groups: BTreeMap<String, Vec<ReplicaView>> = BTreeMap::new();
        for (reporter, reported) in reports {
            for group in reported {
                let view = ReplicaView { reporter: reporter.clone(), group };
                groups.entry(view.group.group.clone()).or_default().push(view);
            }
        }
        let mut groups: Vec<GroupView> =
            groups.into_iter().map(|(name, views)| GroupView { name, views }).collect();
        groups.sort_by(|one, other| sort_key(&one.name).cmp(&sort_key(&other.name)));
        GroupsSnapshot { names, groups, unreachable, missing: Vec::new() }
    }

    /// Records which shards of `keyspaces` no member reported. `selector` restricts them to one
    /// group or one keyspace.
    pub(crate) fn find_missing_shards(
        &mut self,
        keyspaces: &[v1::Keyspace],
        selector: Option<&str>,
    ) {
        let names = keyspaces.iter().flat_map(|keyspace| {
            let shards = 0..keyspace.shards.unwrap_or_default();
            shards.map(|shard| format!("{}/{shard}", keyspace.name))
        });
        let is_selected =
            |name: &str| selector.is_none_or(|only| name == only || keyspace_of(name) == only);
        self.missing =
            names.filter(|name| is_selected(name) && self.find_group(name).is_none()).collect();
    }

    /// Returns a node's name, or its ID if the name is unknown.
    pub(crate) fn name<'a>(&'a self, node_id: &'a str) -> &'a str {
        self.names.get(node_id).map_or(node_id, String::as_str)
    }

    pub(crate) fn find_group(&self, name: &str) -> Option<&GroupView> {
        let index =
            self.groups.binary_search_by_key(&sort_key(name), |group| sort_key(&group.name));
        self.groups.get(index.ok()?)
    }

    /// Returns the groups of all strong keyspaces.
    pub(crate) fn shards(&self) -> impl Iterator<Item = &GroupView> {
        self.groups.iter().filter(|group| group.name != SYSTEM_GROUP)
    }
}

/// Orders group names by keyspace and shard number, with the system group last.
fn sort_key(name: &str) -> (bool, &str, Option<u32>) {
    let shard = name.split_once('/').and_then(|(_, shard)| shard.parse().ok());
    (name == SYSTEM_GROUP, keyspace_of(name), shard)
}

/// Returns the keyspace in a group's name.
pub(crate) fn keyspace_of(name: &str) -> &str {
    name.split_once('/').map_or(name, |(keyspace, _)| keyspace)
}

impl GroupView {
    /// Returns the report that the group's leader sent. A node that claims to be the leader is
    /// ignored if another node reports a higher term.
    pub(crate) fn leader_report(&self) -> Option<&ReplicaView> {
        let latest = self.views.iter().map(|view| view.group.term).max()?;
        let is_leader = |view: &&ReplicaView| {
            view.group.role() == RaftRole::Leader && view.group.term == latest
        };
        self.views.iter().find(is_leader)
    }

    /// Returns the most up-to-date report. That is the leader's report if there is one, and
    /// otherwise the report with the highest term and commit index.
    pub(crate) fn most_recent(&self) -> &ReplicaView {
        let highest = || self.views.iter().max_by_key(|view| (view.group.term, view.group.commit));
        self.leader_report()
            .or_else(highest)
            .expect("invariant: every group has at least one report")
    }

    /// Returns the leader's node ID, as reported by the leader itself or by a follower.
    pub(crate) fn leader_id(&self) -> Option<&str> {
        Some(self.most_recent().group.leader.as_str()).filter(|leader| !leader.is_empty())
    }

    /// Returns the state of `replica` as reported by the node that hosts it.
    fn replica_state(&self, replica: &v1::GroupReplica) -> Option<&v1::Group> {
        let state = self.views.iter().find(|view| view.reporter.node_id == replica.node_id)?;
        Some(&state.group).filter(|state| state.replica == replica.replica)
    }
}

/// Parses an argument that selects groups: `system`, a keyspace, or a keyspace and a shard.
pub(crate) fn parse_group(text: &str) -> Result<String, ParseError> {
    let expected = || ParseError::Expected("a keyspace, a group such as orders/3, or \"system\"");
    if !text.starts_with(|first: char| first.is_ascii_lowercase()) {
        return Err(expected());
    }
    match text.split_once('/') {
        None => Ok(text.to_owned()),
        Some((keyspace, shard)) => {
            let shard: u16 = shard.parse().map_err(|_| expected())?;
            Ok(format!("{keyspace}/{shard}"))
        }
    }
}

/// The largest replication lag, in Raft log entries, that `coterie raft status` treats as normal
/// under load. A larger lag is shown in the NOTES column.
const MAX_NORMAL_LAG: u64 = 64;

/// Formats the output of `coterie raft status`.
pub(crate) fn format_all_groups(snapshot: &GroupsSnapshot) -> String {
    if snapshot.groups.len() <= MAX_LISTED_GROUPS {
        return format_group_list(snapshot);
    }
    let shards: Vec<&GroupView> = snapshot.shards().collect();
    let keyspaces: Vec<&[&GroupView]> =
        shards.chunk_by(|one, other| keyspace_of(&one.name) == keyspace_of(&other.name)).collect();
    let leaderless =
        |groups: &[&GroupView]| groups.iter().filter(|group| group.leader_id().is_none()).count();
    let keyspaces = columns!(keyspaces, groups => "KEYSPACE" (keyspace_of(&groups[0].name)),
        ">GROUPS" (groups.len()), ">WITHOUT LEADER" (leaderless(groups)));
    let noteworthy = shards.iter().copied().filter(|group| !notes(snapshot, group).is_empty());
    let listed = noteworthy.take(MAX_LISTED_GROUPS).chain(snapshot.find_group(SYSTEM_GROUP));
    format!(
        "{keyspaces}\n\n{}\n\n{}\nrun `coterie raft status KEYSPACE` to list all groups of a \
         keyspace\n{}",
        format_groups_table(snapshot, listed.collect()),
        leadership_summary(snapshot),
        format_unreachable_nodes(snapshot)
    )
}

/// Formats every group in the snapshot on one line.
pub(crate) fn format_group_list(snapshot: &GroupsSnapshot) -> String {
    let groups = format_groups_table(snapshot, snapshot.groups.iter().collect());
    format!("{groups}\n\n{}\n{}", leadership_summary(snapshot), format_unreachable_nodes(snapshot))
}

fn format_groups_table(snapshot: &GroupsSnapshot, groups: Vec<&GroupView>) -> String {
    columns!(groups, group => "GROUP" name,
        "LEADER" (leader(snapshot, group).unwrap_or("-")), ">TERM" (group.most_recent().group.term),
        ">COMMIT" (group.most_recent().group.commit), ">APPLIED" (group.most_recent().group.applied),
        "REPLICAS" (replicas(snapshot, &group.most_recent().group)),
        "NOTES" (notes(snapshot, group)))
}

/// Formats the output of `coterie raft status GROUP`.
pub(crate) fn format_group(snapshot: &GroupsSnapshot, group: &GroupView) -> String {
    let v1::Group { term, commit, members: replicas, .. } = &group.most_recent().group;
    let leader = leader(snapshot, group).map(|leader| format!("leader {leader}"));
    let leader = leader.unwrap_or_else(|| "no leader".to_owned());
    let cell = |replica: &v1::GroupReplica, format: fn(&v1::Group) -> String| {
        group.replica_state(replica).map_or_else(|| "-".to_owned(), format)
    };
    let notes = |replica: &v1::GroupReplica| match group.replica_state(replica) {
        None => "unreachable",
        Some(state) if state.installing => "installing snapshot",
        Some(_) => "",
    };
    let replicas = columns!(replicas, replica => "NODE" (snapshot.name(&replica.node_id)), ">REPLICA" replica,
        "ROLE" (cell(replica, |state| state.role.clone())), "VOTER" (if replica.voter { "yes" } else { "no" }),
        ">TERM" (cell(replica, |state| state.term.to_string())),
        ">COMMIT" (cell(replica, |state| state.commit.to_string())),
        ">APPLIED" (cell(replica, |state| state.applied.to_string())),
        "LOG" (cell(replica, |state| format!("{}..{}", state.first_index, state.last_index))),
        ">MATCHED" (replica.matched.map_or_else(|| "-".to_owned(), |matched| matched.to_string())),
        ">WAITING" (cell(replica, |state| state.waiting.to_string())), "NOTES" (notes(replica)));
    let name = &group.name;
    let unreachable = format_unreachable_nodes(snapshot);
    format!("group {name}: {leader}, term {term}, commit {commit}\n\n{replicas}\n{unreachable}")
}

/// Returns the name of the group's leader, if known.
fn leader<'a>(snapshot: &'a GroupsSnapshot, group: &'a GroupView) -> Option<&'a str> {
    group.leader_id().map(|leader| snapshot.name(leader))
}

/// Lists the replicas by node name, with learners in parentheses.
fn replicas(snapshot: &GroupsSnapshot, group: &v1::Group) -> String {
    let name = |replica: &v1::GroupReplica| {
        let name = snapshot.name(&replica.node_id);
        if replica.voter { name.to_owned() } else { format!("({name})") }
    };
    let mut names: Vec<String> = group.members.iter().map(name).collect();
    names.sort_by_key(|name| (name.starts_with('('), name.clone()));
    names.join(" ")
}

/// Describes anything unusual about a group, such as lagging replicas or a missing leader.
fn notes(snapshot: &GroupsSnapshot, group: &GroupView) -> String {
    let mut notes = Vec::from_iter(group.leader_id().is_none().then(|| "no leader".to_owned()));
    if let Some(leader) = group.leader_report() {
        let behind = |replica: &v1::GroupReplica| {
            let lag = leader.group.last_index.saturating_sub(replica.matched?);
            (lag > MAX_NORMAL_LAG)
                .then(|| format!("{} is {lag} entries behind", snapshot.name(&replica.node_id)))
        };
        notes.extend(leader.group.members.iter().filter_map(behind));
    }
    let installing = group.views.iter().filter(|view| view.group.installing);
    notes.extend(installing.map(|view| format!("{} is installing a snapshot", view.reporter.name)));
    let waiting: u64 = group.views.iter().map(|view| view.group.waiting).sum();
    notes.extend((waiting > 0).then(|| format!("{waiting} waiting")));
    notes.join(", ")
}

/// Returns a line with the number of shards, how many of them each node leads, and how
/// many have no leader. A second line lists the shards that have no reachable replica, if any.
fn leadership_summary(snapshot: &GroupsSnapshot) -> String {
    let missing = &snapshot.missing;
    let mut text = output::format_count(snapshot.shards().count() + missing.len(), "shard");
    for (id, name) in &snapshot.names {
        let led = snapshot.shards().filter(|group| group.leader_id() == Some(id)).count();
        if led > 0 {
            text.push_str(&format!(", {name} leads {led}"));
        }
    }
    let leaderless = snapshot.shards().filter(|group| group.leader_id().is_none()).count();
    if leaderless > 0 {
        text.push_str(&format!(", {leaderless} without a leader"));
    }
    if !missing.is_empty() {
        let count = missing.len();
        let listed = missing[..count.min(MAX_LISTED_GROUPS)].join(", ");
        let more = if count > MAX_LISTED_GROUPS { ", ..." } else { "" };
        text.push_str(&format!(", {count} unavailable\nno reachable replica: {listed}{more}"));
    }
    text
}

fn format_unreachable_nodes(snapshot: &GroupsSnapshot) -> String {
    let line = |(node, reason): &(String, String)| format!("unreachable: {node} ({reason})\n");
    snapshot.unreachable.iter().map(line).collect()
}

pub(crate) fn snapshot_to_json(snapshot: &GroupsSnapshot) -> Value {
    let unreachable = |(node, reason): &(String, String)| json!({ "name": node, "reason": reason });
    json!({
        "groups": json_array(&snapshot.groups, group_to_json),
        "missing": snapshot.missing,
        "unreachable": json_array(&snapshot.unreachable, unreachable),
    })
}

fn group_to_json(group: &GroupView) -> Value {
    let most_recent = &group.most_recent().group;
    fields!(most_recent => term commit applied,
        "group": group.name,
        "leader": group.leader_id(),
        "replicas": most_recent.members,
        "views": json_array(&group.views, replica_view_to_json))
}

fn replica_view_to_json(ReplicaView { reporter, group }: &ReplicaView) -> Value {
    fields!(group => replica role term commit applied first_index last_index waiting installing,
        "node_id": reporter.node_id,
        "name": reporter.name,
        "leader": Some(&group.leader).filter(|leader| !leader.is_empty()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the member `n{number}` and its report of group `a/7`, with the given role, term and
    /// leader.
    fn sample_report(number: u32, role: &str, term: u64, leader: &str) -> (v1::Member, v1::Group) {
        let reporter = v1::Member {
            node_id: format!("id{number}"),
            name: format!("n{number}"),
            client_address: format!("127.0.0.1:{number}"),
            ..v1::Member::default()
        };
        let replica = |number: u64| v1::GroupReplica {
            replica: number,
            node_id: format!("id{number}"),
            voter: number < 3,
            matched: (role == "leader" && number > 1).then_some(90),
        };
        let group = v1::Group {
            group: "a/7".to_owned(),
            replica: u64::from(number),
            role: role.to_owned(),
            term,
            leader: leader.to_owned(),
            commit: 100,
            applied: 99,
            first_index: 1,
            last_index: 101,
            members: (1..=3).map(replica).collect(),
            ..v1::Group::default()
        };
        (reporter, group)
    }

    fn snapshot_from_reports(all: Vec<(v1::Member, v1::Group)>) -> GroupsSnapshot {
        let names = (1..=3).map(|n| (format!("id{n}"), format!("n{n}"))).collect();
        let reports = all.into_iter().map(|(reporter, group)| (reporter, vec![group])).collect();
        GroupsSnapshot::new(names, reports, Vec::new())
    }

    #[test]
    fn leader_with_higher_term_wins() {
        let all = vec![sample_report(1, "leader", 4, "id1"), sample_report(2, "leader", 5, "id2")];
        let snapshot = snapshot_from_reports(all);
        let group = snapshot.find_group("a/7").expect("reported");
        assert_eq!(group.leader_report().map(|view| view.reporter.name.as_str()), Some("n2"));
        assert_eq!(group.leader_id(), Some("id2"));
    }

    #[test]
    fn shard_without_reachable_replica_is_listed() {
        let (reporter, mut group) = sample_report(1, "leader", 4, "id1");
        group.group = "a/0".to_owned();
        let mut snapshot = snapshot_from_reports(vec![(reporter, group)]);
        let keyspaces = ["a", "b"].map(|name| v1::Keyspace {
            name: name.to_owned(),
            shards: Some(2),
            ..v1::Keyspace::default()
        });
        snapshot.find_missing_shards(&keyspaces, Some("a"));
        let text = format_group_list(&snapshot);
        let expected = "2 shards, n1 leads 1, 1 unavailable\nno reachable replica: a/1\n";
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn leader_of_older_term_is_ignored() {
        let all = vec![sample_report(1, "leader", 4, "id1"), sample_report(2, "candidate", 5, "")];
        let snapshot = snapshot_from_reports(all);
        let group = snapshot.find_group("a/7").expect("reported");
        assert_eq!((group.leader_report(), group.leader_id()), (None, None));
        assert_eq!(group.most_recent().reporter.name, "n2");
    }

    #[test]
    fn leader_is_known_from_follower_reports() {
        let snapshot = snapshot_from_reports(vec![sample_report(2, "follower", 5, "id1")]);
        let group = snapshot.find_group("a/7").expect("reported");
        assert_eq!((group.leader_report(), group.leader_id()), (None, Some("id1")));
        assert_eq!(snapshot.name("id1"), "n1");
        assert_eq!(snapshot.name("unknown-id"), "unknown-id");
    }

    #[test]
    fn group_argument_names_a_keyspace_or_a_group() {
        for valid in ["system", "orders", "orders/7"] {
            assert_eq!(parse_group(valid).ok().as_deref(), Some(valid));
        }
        for invalid in ["", "7", "/7", "orders/", "orders/-1", "orders/x"] {
            assert!(parse_group(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn thousands_of_groups_are_summarized_by_keyspace() {
        let report = |number: u32| {
            let (reporter, mut group) = match number {
                10 | 2 => sample_report(2, "follower", 4, ""),
                _ => sample_report(1, "leader", 4, "id1"),
            };
            group.group = format!("k{}/{}", number / 1000, number % 1000);
            (reporter, group)
        };
        let text = format_all_groups(&snapshot_from_reports((0..8000).map(report).collect()));
        let lines: Vec<&str> = text.lines().collect();
        assert!(lines.len() < 20, "{text}");
        assert_eq!(lines[1].split_whitespace().collect::<Vec<_>>(), ["k0", "1000", "2"]);
        assert!(lines[11].starts_with("k0/2 ") && lines[12].starts_with("k0/10 "), "{text}");
        assert!(text.contains("8000 shards, n1 leads 7998, 2 without a leader"), "{text}");
    }

    fn healthy_snapshot() -> GroupsSnapshot {
        snapshot_from_reports(vec![
            sample_report(1, "leader", 4, "id1"),
            sample_report(2, "follower", 4, "id1"),
        ])
    }

    #[test]
    fn each_group_is_printed_on_one_line() {
        let text = format_all_groups(&healthy_snapshot());
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(lines[1], "a/7    n1         4     100       99  n1 n2 (n3)");
        assert_eq!(lines[3], "1 shard, n1 leads 1");
    }

    #[test]
    fn group_anomalies_appear_in_notes_column() {
        let mut behind = sample_report(1, "leader", 4, "id1");
        behind.1.last_index = 190;
        behind.1.waiting = 3;
        let mut installing = sample_report(2, "follower", 4, "id1");
        installing.1.installing = true;
        let mut snapshot = snapshot_from_reports(vec![behind, installing]);
        snapshot.unreachable.push((String::from("n3"), String::from("refused")));
        let text = format_all_groups(&snapshot);
        for note in [
            "n2 is 100 entries behind, n3 is 100 entries behind, n2 is installing a snapshot, 3 \
             waiting",
            "unreachable: n3 (refused)",
        ] {
            assert!(text.contains(note), "{note:?} is not in\n{text}");
        }
    }

    #[test]
    fn missing_leader_is_reported() {
        let snapshot = snapshot_from_reports(vec![sample_report(2, "follower", 4, "")]);
        let text = format_all_groups(&snapshot);
        assert!(text.contains("no leader") && text.contains("1 without a leader"), "{text}");
        let text = format_group(&snapshot, &snapshot.groups[0]);
        assert!(text.starts_with("group a/7: no leader, term 4, commit 100\n"), "{text}");
    }

    #[test]
    fn group_detail_lists_each_replica() {
        let snapshot = healthy_snapshot();
        let text = format_group(&snapshot, &snapshot.groups[0]);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(lines[0], "group a/7: leader n1, term 4, commit 100");
        assert!(lines[3].starts_with("n1          1  leader    yes"), "{text}");
        assert!(lines[4].contains("follower  yes") && lines[4].contains("90"), "{text}");
        assert!(lines[5].contains("no") && lines[5].ends_with("unreachable"), "{text}");
    }

    #[test]
    fn json_output_includes_report_of_every_replica() {
        let value = snapshot_to_json(&healthy_snapshot());
        let group = &value["groups"][0];
        assert_eq!((&group["group"], &group["leader"]), (&json!("a/7"), &json!("id1")));
        assert_eq!(group["replicas"][1]["matched"], 90);
        assert_eq!(group["views"][1]["role"], "follower");
        assert_eq!(value["unreachable"], json!([]));
    }
}
