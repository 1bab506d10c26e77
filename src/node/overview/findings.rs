//! Diagnoses cluster problems by comparing the members' status reports. Each problem that is
//! detected is called a finding.
//!
//! Root causes are listed before their symptoms, because the first finding is the first line of
//! `coterie status`. A symptom is omitted if its cause is known: a node with a slow disk is not
//! also reported as slow.

use std::collections::{BTreeMap, BTreeSet};

use coterie_proto::v1::{Finding, LaggingNode, Member, Overview, Warning};

use crate::config::units::{human_latency, human_millis, human_size};
use crate::overview::{is_connected, peer_entry, reports};
use crate::telemetry::Condition;

/// A disk is slow if its mean fsync latency reaches this many microseconds. For comparison, a
/// healthy spinning disk takes 5 to 20 ms.
const SLOW_SYNC_US: u64 = 100_000;

/// A disk also counts as slow if its mean sync latency is at least this many microseconds and at
/// least [`OUTLIER_SYNC_FACTOR`] times the sync latency of the fastest node.
const OUTLIER_SYNC_US: u64 = 20_000;
const OUTLIER_SYNC_FACTOR: u64 = 8;

/// Maximum number of node names to list in one message. Longer lists are abbreviated.
const MAX_NAMES: usize = 4;

/// Returns the problems (findings) that the members' reports reveal, with root causes before their
/// symptoms.
///
/// The reports do not show which keyspaces are unavailable. If `overview` already has a finding
/// from [`describe_unavailable_keyspaces`], the result includes it.
pub(super) fn diagnose(overview: &Overview) -> Vec<Finding> {
    let nodes = &overview.nodes;
    let for_each_node = |check: &dyn Fn(&Member) -> Option<Finding>| -> Vec<Finding> {
        nodes.iter().filter_map(check).collect()
    };
    let mut findings = for_each_node(&check_storage_failed);
    let down_regions = down_regions(nodes);
    findings.extend(down_regions.iter().map(|region| describe_down_region(overview, region)));
    findings.extend(find_down_nodes(overview, &down_regions));
    findings.extend(for_each_node(&check_node_unresponsive));
    findings.extend(find_broken_links(nodes));
    findings.extend(for_each_node(&check_disk_full));
    findings.extend(for_each_node(&|node| {
        check_disk_stalled(node).or_else(|| check_disk_slow(node, nodes))
    }));
    findings.extend(for_each_node(&check_clock_skew));
    findings.extend(for_each_node(&check_node_not_serving));
    findings.extend(overview.lagging.iter().map(describe_lagging_node));
    // Report a slow node only if no earlier finding explains it.
    let is_explained = |node: &Member| findings.iter().any(|it| it.nodes.contains(&node.name));
    findings.extend(for_each_node(&|node| {
        check_slow_node(node, nodes).filter(|_| !is_explained(node))
    }));
    findings.extend(find_version_mismatch(nodes));
    findings.extend(find_critical_zones(overview));
    findings.extend(collect_warnings(nodes));
    // The remedies of other findings, such as replacing a node, could destroy the only copy.
    let urgent = [Condition::ReplicaDiverged, Condition::ReplicaCorrupt].map(Condition::name);
    findings.sort_by_key(|finding| !urgent.contains(&finding.kind.as_str()));
    if findings.is_empty() {
        findings.extend(find_temporary_lack_of_redundancy(overview));
    }
    // During an outage, the first finding must be a fault that can cause it, or else the outage
    // itself. The outage is at most second, so that it is shown without `--verbose`.
    let is_outage = |finding: &&Finding| finding.kind == Condition::NoQuorum.name();
    if let Some(outage) = overview.findings.iter().find(is_outage) {
        findings.sort_by_key(|finding| !can_cause_outage(finding));
        let position = usize::from(findings.first().is_some_and(can_cause_outage));
        findings.insert(position, outage.clone());
    }
    // If some partitions are unavailable but none of the checks above found a cause, add a generic
    // finding, so that every outage has at least one finding.
    if findings.is_empty() && !overview.is_fully_available() {
        let text = "some partitions or shards have no quorum".to_owned();
        findings.push(Condition::NoQuorum.finding(
            Vec::new(),
            text,
            "Run `coterie status --verbose`.",
        ));
    }
    findings
}

/// Returns whether `finding` reports a fault that can make partitions or shards unavailable.
fn can_cause_outage(finding: &Finding) -> bool {
    matches!(
        Condition::named(&finding.kind),
        Some(
            Condition::Failed
                | Condition::RegionDown
                | Condition::Down
                | Condition::Silent
                | Condition::LinkCut
                | Condition::DiskFull
                | Condition::DiskStalled
                | Condition::CatchingUp
                | Condition::ReplicaCorrupt
                | Condition::ReplicaDiverged
                | Condition::ShardStuck
        )
    )
}

/// Returns the finding that names the keyspaces with unavailable keys, or `None` if there are none.
/// `total` is the number of keyspaces in the cluster.
pub(crate) fn describe_unavailable_keyspaces(names: &[String], total: usize) -> Option<Finding> {
    let mut text = match names {
        [] => return None,
        [name] => format!("keyspace {name} has unavailable keys"),
        names => format!("keyspaces {} have unavailable keys", join_names(names)),
    };
    if names.len() < total {
        text.push_str("; the others are available at their default levels");
    }
    let remedy = "A partition counts as unavailable if it lacks a quorum in any keyspace. Restore \
                  the missing replicas, or run `coterie raft recover` if a shard has permanently \
                  lost its majority.";
    Some(Condition::NoQuorum.finding(Vec::new(), text, remedy))
}

/// Creates a finding about a single node.
fn new_node_finding(node: &Member, kind: Condition, text: String, remedy: &str) -> Finding {
    kind.finding(vec![node.name.clone()], text, remedy)
}

/// Joins names as `a`, `a and b`, or `a, b and c`. A long list ends with "and N more".
pub fn join_names(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] if names.len() <= MAX_NAMES => {
            format!("{} and {last}", first.join(", "))
        }
        _ => {
            let (named, others) = names.split_at(MAX_NAMES - 1);
            format!("{} and {} more", named.join(", "), others.len())
        }
    }
}

fn check_storage_failed(node: &Member) -> Option<Finding> {
    let report = node.report.as_ref().filter(|report| report.failed)?;
    let text = format!("{} has stopped serving: {}", node.name, report.serving_reason());
    Some(new_node_finding(node, Condition::Failed, text, "Check its disk. It restarts by itself."))
}

/// Returns the regions in which every member is down.
fn down_regions(nodes: &[Member]) -> BTreeSet<&str> {
    let mut regions: BTreeSet<&str> = nodes.iter().map(|node| node.region.as_str()).collect();
    for node in nodes.iter().filter(|node| node.state != "down" || node.region.is_empty()) {
        regions.remove(node.region.as_str());
    }
    regions
}

fn describe_down_region(overview: &Overview, region: &str) -> Finding {
    let members = overview.nodes.iter().filter(|node| node.region == region);
    let names: Vec<String> = members.map(|node| node.name.clone()).collect();
    let text = format!(
        "region {region} ({}) is down, or {} is cut off from it",
        join_names(&names),
        overview.reported_by
    );
    let remedy = "Check the network between the regions, and run `coterie --node ADDRESS status` \
                  against a node in that region. Remove its nodes only if they are permanently \
                  lost, because they may have writes that no other region has.";
    Condition::RegionDown.finding(names, text, remedy)
}

/// Reports the members that are down, except for those in `down_regions`.
fn find_down_nodes(overview: &Overview, down_regions: &BTreeSet<&str>) -> Option<Finding> {
    let is_reported =
        |node: &&Member| node.state == "down" && !down_regions.contains(&*node.region);
    let down: Vec<&Member> = overview.nodes.iter().filter(is_reported).collect();
    let names: Vec<String> = down.iter().map(|node| node.name.clone()).collect();
    let (verb, pronoun, name) = match names.as_slice() {
        [] => return None,
        [name] => ("is", "it", name.as_str()),
        _ => ("are", "them", "NAME"),
    };
    let since = down.iter().filter_map(|node| node.down_for_ms).min().filter(|ms| *ms >= 1000);
    let since =
        since.map(|ms| format!(" (last seen {} ago)", human_millis(ms))).unwrap_or_default();
    let mut text = format!("{} {verb} down{since}", join_names(&names));
    let mut remedy = format!("Restart {pronoun}. To remove a permanently failed node, run ");
    remedy.push_str(&format!("`coterie cluster remove {name}`."));
    // If half or more of the nodes appear to be down, they may actually be running, and the
    // reporting node may be on the minority side of a network partition. Mention both
    // possibilities.
    if 2 * down.len() >= overview.nodes.len() {
        text.push_str(&format!(", or {} is cut off from {pronoun}", overview.reported_by));
        remedy = format!(
            "To rule out a network partition, run `coterie --node ADDRESS status` against a node \
             that is listed as down. {remedy}"
        );
    }
    Some(Condition::Down.finding(names, text, &remedy))
}

/// Reports a node that is connected but did not send its status report (state `silent`).
fn check_node_unresponsive(node: &Member) -> Option<Finding> {
    let text = format!("{} is connected but not responding", node.name);
    let remedy = "The process may be hung, the host overloaded, or the network link newly broken.";
    (node.state == "silent").then(|| new_node_finding(node, Condition::Silent, text, remedy))
}

/// Finds pairs of running members that cannot reach each other. If several broken links involve the
/// same member, they are reported as one finding about that member.
fn find_broken_links(nodes: &[Member]) -> Vec<Finding> {
    let is_running = |node: &Member| node.state == "up" || node.state == "unreachable";
    let mut broken = BTreeSet::new();
    // A node that has stopped serving reports no members, and therefore no connections.
    let lists_peers = |node: &Member| node.report.as_ref().is_some_and(|it| !it.members.is_empty());
    for (a, from) in nodes.iter().enumerate().filter(|(_, node)| lists_peers(node)) {
        for (b, to) in nodes.iter().enumerate().filter(|(b, node)| *b != a && is_running(node)) {
            if !is_connected(from, to) {
                broken.insert([a.min(b), a.max(b)]);
            }
        }
    }
    let mut findings = Vec::new();
    // Greedy vertex cover: report the node with the most broken links, remove those links, and
    // repeat.
    while !broken.is_empty() {
        let links = |node: &usize| broken.iter().filter(|pair| pair.contains(node)).count();
        let hub = (0..nodes.len()).rev().max_by_key(links).unwrap_or_default();
        let others = broken.iter().filter(|pair| pair.contains(&hub)).map(|[a, b]| a + b - hub);
        let mut names: Vec<String> = others.map(|other| nodes[other].name.clone()).collect();
        broken.retain(|pair| !pair.contains(&hub));
        let name = &nodes[hub].name;
        let text = match names.as_slice() {
            [other] => format!("{name} and {other} are both up but cannot reach each other"),
            others => format!("{name} cannot reach {}, although all are up", join_names(others)),
        };
        names.insert(0, name.clone());
        let remedy = "Check the network and the firewall rules for their peer ports.";
        findings.push(Condition::LinkCut.finding(names, text, remedy));
    }
    findings
}

fn check_disk_full(node: &Member) -> Option<Finding> {
    let report = node.report.as_ref().filter(|report| report.disk_full)?;
    let name = &node.name;
    let free = human_size(report.disk_free_bytes);
    let reserve = human_size(report.disk_reserve_bytes);
    let text = format!("the disk of {name} is full: {free} free, {reserve} reserved");
    let remedy = "The node rejects writes. Free up disk space, delete keys or keyspaces, add a \
                  node, or lower `disk-reserve`.";
    Some(new_node_finding(node, Condition::DiskFull, text, remedy))
}

fn check_disk_stalled(node: &Member) -> Option<Finding> {
    let text = format!("the disk of {} is stalled: syncs hang or are persistently slow", node.name);
    let remedy = "Check whether the disk is failing, detached or throttled. Other nodes lead the \
                  node's Raft groups if they can.";
    node.report
        .as_ref()?
        .disk_stalled
        .then(|| new_node_finding(node, Condition::DiskStalled, text, remedy))
}

fn check_disk_slow(node: &Member, all: &[Member]) -> Option<Finding> {
    let sync_us = node.report.as_ref()?.disk_sync_us;
    let fastest_us = reports(all).map(|other| other.disk_sync_us).filter(|us| *us > 0).min()?;
    let is_outlier = sync_us >= fastest_us.saturating_mul(OUTLIER_SYNC_FACTOR);
    let mut text = format!("the disk of {} is slow: ", node.name);
    text.push_str(&format!("sync latency is {}", human_latency(sync_us)));
    if is_outlier {
        text.push_str(&format!(", compared to {} on the fastest node", human_latency(fastest_us)));
    }
    let remedy = "Check whether the disk is shared with other workloads, throttled or failing.";
    let is_slow = sync_us >= SLOW_SYNC_US || (is_outlier && sync_us >= OUTLIER_SYNC_US);
    is_slow.then(|| new_node_finding(node, Condition::DiskSlow, text, remedy))
}

fn check_clock_skew(node: &Member) -> Option<Finding> {
    let error_ms = node.report.as_ref()?.clock_error_ms;
    let side = if error_ms < 0 { "behind" } else { "ahead of" };
    let error = human_millis(error_ms.unsigned_abs());
    let text = format!("the clock of {} is {error} {side} its peers", node.name);
    let remedy = "Correct the clock and keep it synchronized with NTP.";
    (error_ms != 0).then(|| new_node_finding(node, Condition::Clock, text, remedy))
}

fn check_node_not_serving(node: &Member) -> Option<Finding> {
    let report = node.report.as_ref();
    let report = report.filter(|it| !it.is_ready() && !it.failed && !it.disk_stalled)?;
    let name = &node.name;
    let (text, remedy) = match node.ring_state.as_str() {
        "drained" => {
            (format!("{name} is drained"), format!("To undo, run `coterie node resume {name}`."))
        }
        _ => (format!("{name} is not serving: {}", report.serving_reason()), String::new()),
    };
    Some(new_node_finding(node, Condition::NotServing, text, &remedy))
}

const CATCHING_UP_REMEDY: &str =
    "Stop no other node until `coterie node check-stop NAME --wait` succeeds for it.";

fn describe_lagging_node(lagging: &LaggingNode) -> Finding {
    let LaggingNode { node, groups, examples, lag_ms } = lagging;
    let more = if *groups as usize > examples.len() { ", …" } else { "" };
    let noun = if *groups == 1 { "group" } else { "groups" };
    let mut text = format!("{node} is catching up in {groups} Raft {noun} ");
    text.push_str(&format!("({}{more})", examples.join(", ")));
    if *lag_ms > 0 {
        text.push_str(&format!(", and is {} behind", human_millis(*lag_ms)));
    }
    Condition::CatchingUp.finding(vec![node.clone()], text, CATCHING_UP_REMEDY)
}

/// Reports the keyspaces that normally tolerate the loss of a node, but currently do not.
fn find_temporary_lack_of_redundancy(overview: &Overview) -> Option<Finding> {
    let outages = overview.fault_tolerance.as_ref()?.outages.iter();
    let names: Vec<String> =
        outages.filter(|it| !it.unavoidable).map(|it| it.keyspace.clone()).collect();
    let text = format!(
        "{} cannot tolerate the loss of a node until an election or a change of replicas finishes",
        join_names(&names)
    );
    (!names.is_empty()).then(|| Condition::CatchingUp.finding(Vec::new(), text, CATCHING_UP_REMEDY))
}

/// Reports `node` if other members list it as responding much more slowly than their other peers.
fn check_slow_node(node: &Member, all: &[Member]) -> Option<Finding> {
    let is_slow = |entry: &Member| entry.connected && entry.slow;
    let reporters = all.iter().filter(|other| peer_entry(other, node).is_some_and(is_slow));
    let reporters: Vec<String> = reporters.map(|other| other.name.clone()).collect();
    let text = format!(
        "{} responds to {} much more slowly than other nodes",
        node.name,
        join_names(&reporters)
    );
    let remedy = "Check its CPU and network. Meanwhile, requests use other replicas if possible.";
    (!reporters.is_empty()).then(|| new_node_finding(node, Condition::Slow, text, remedy))
}

fn find_version_mismatch(nodes: &[Member]) -> Option<Finding> {
    let mut by_version = BTreeMap::<&str, Vec<String>>::new();
    for node in nodes {
        let Some(report) = &node.report else { continue };
        by_version.entry(&report.binary_version).or_default().push(node.name.clone());
    }
    let groups =
        by_version.iter().map(|(version, names)| format!("{version} on {}", join_names(names)));
    let text = format!("members run different versions: {}", groups.collect::<Vec<_>>().join("; "));
    let differ = by_version.len() > 1;
    let names = by_version.into_values().flatten().collect();
    differ.then(|| Condition::Versions.finding(names, text, "Complete the rolling upgrade."))
}

/// Reports the zones whose loss would cause an outage, if the replica placement is the cause.
///
/// Nothing is reported while replicas are missing, or if the cluster does not even survive the loss
/// of a node, because more zones would not help in those cases.
fn find_critical_zones(overview: &Overview) -> Option<Finding> {
    let tolerance = overview.fault_tolerance.as_ref()?;
    let critical = tolerance.zones.iter().filter(|loss| loss.causes_outage());
    let zones: Vec<String> = critical.map(|loss| loss.zone.clone()).collect();
    if zones.is_empty() || tolerance.nodes == 0 || overview.is_degraded() {
        return None;
    }
    let subject = match zones.as_slice() {
        [zone] => format!("zone {zone} holds"),
        zones => format!("zones {} each hold", join_names(zones)),
    };
    let text = format!("{subject} too many replicas for the cluster to survive a zone failure");
    let remedy = match tolerance.regions.is_empty() {
        true => "Spread the nodes over at least three zones.",
        false => "Spread the nodes of each region over at least three zones.",
    };
    Some(Condition::Zones.finding(Vec::new(), text, remedy))
}

/// Collects the warnings that members report. Identical warnings are merged, and a warning about
/// the whole cluster names no member.
fn collect_warnings(nodes: &[Member]) -> Vec<Finding> {
    let mut merged: Vec<Finding> = Vec::new();
    for node in nodes {
        let Some(report) = &node.report else { continue };
        for Warning { kind, text } in &report.warnings {
            let text = replace_ids_with_names(text, nodes);
            let name = node.name.clone();
            match merged.iter_mut().find(|existing| existing.text == text) {
                Some(existing) => existing.nodes.push(name),
                // The kind is kept as text, because a newer member may know more conditions.
                None => merged.push(Finding {
                    kind: kind.clone(),
                    nodes: vec![name],
                    text,
                    remedy: String::new(),
                }),
            }
        }
    }
    let reporters = reports(nodes).count();
    for finding in &mut merged {
        if Condition::named(&finding.kind).is_some_and(Condition::is_cluster_wide) {
            finding.nodes.clear();
        } else if finding.nodes.len() != reporters {
            finding.text = format!("{}: {}", join_names(&finding.nodes), finding.text);
        }
    }
    merged
}

/// Replaces node IDs in `text` with node names.
fn replace_ids_with_names(text: &str, nodes: &[Member]) -> String {
    nodes.iter().fold(text.to_owned(), |text, node| {
        text.replace(&format!("node {}", node.node_id), &format!("node {}", node.name))
    })
}
