//! Diagnoses cluster problems by comparing the members' status reports. Each problem that is
//! detected is called a finding.
//!
//! Root causes are listed before their symptoms, because `coterie status` shows only the first
//! findings. A symptom is omitted if its cause is known: a node with a slow disk is not also
//! reported as slow.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::text::shell_operand;
use coterie_proto::states::{MemberState, RingStatus};
use coterie_proto::v1::{Finding, LaggingNode, Member, Overview, Warning};

use crate::config::units::{human_latency, human_millis, human_size};
use crate::health::conditions::{ConditionClass, LOST_MAJORITY_REMEDY, new_finding};
use crate::health::convergence::find_unconverged_nodes;
use crate::health::members::{is_connected, peer_entry};
use crate::overview::{join_names, reports};
use crate::telemetry::Condition;

/// A disk is slow if its mean fsync latency reaches this many microseconds. For comparison, a
/// healthy spinning disk takes 5 to 20 ms.
const SLOW_SYNC_US: u64 = 100_000;

/// A disk also counts as slow if its mean sync latency is at least this many microseconds and at
/// least [`OUTLIER_SYNC_FACTOR`] times the sync latency of the fastest node.
const OUTLIER_SYNC_US: u64 = 20_000;
const OUTLIER_SYNC_FACTOR: u64 = 8;

/// Returns the problems (findings) that the members' reports reveal, with root causes before their
/// symptoms.
///
/// The reports do not show which keyspaces are unavailable. If `overview` already has a finding
/// from [`describe_unavailable_keyspaces`], the result includes it.
pub(super) fn diagnose(overview: &Overview) -> Vec<Finding> {
    let nodes = &overview.nodes;
    let on_nodes = |condition: Condition| {
        nodes.iter().filter_map(move |node| {
            let text = describe_node_fault(condition, node, nodes)?;
            Some(new_finding(condition, vec![node.name.clone()], text))
        })
    };
    let mut findings: Vec<Finding> = on_nodes(Condition::Failed).collect();
    let down_regions = down_regions(nodes);
    findings.extend(down_regions.iter().map(|region| describe_down_region(overview, region)));
    findings.extend(find_down_nodes(overview, &down_regions));
    findings.extend(on_nodes(Condition::Silent));
    findings.extend(find_broken_links(nodes));
    findings.extend(on_nodes(Condition::DiskFull).map(|it| advise_on_trash(it, overview)));
    findings.extend(on_nodes(Condition::DiskStalled));
    findings.extend(on_nodes(Condition::DiskSlow));
    findings.extend(on_nodes(Condition::Clock));
    findings.extend(nodes.iter().filter_map(check_node_not_serving));
    findings.extend(overview.lagging.iter().map(describe_lagging_node));
    // Report a slow node only if no earlier finding explains it.
    let explained: BTreeSet<String> = findings.iter().flat_map(|it| it.nodes.clone()).collect();
    findings.extend(on_nodes(Condition::Slow).filter(|slow| !explained.contains(&slow.nodes[0])));
    findings.extend(find_version_mismatch(nodes));
    findings.extend(find_critical_zones(overview));
    findings.extend(collect_warnings(nodes));
    advise_on_lost_majorities(&mut findings);
    findings.sort_by_key(|finding| ConditionClass::of(finding) != ConditionClass::DataAtRisk);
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
    if findings.is_empty() && !overview.has_all_quorums() {
        let text = "some partitions or shards have no quorum".to_owned();
        let remedy = "Run `coterie status --verbose`.".to_owned();
        findings.push(Finding { remedy, ..new_finding(Condition::NoQuorum, Vec::new(), text) });
    }
    // A fault also keeps the replicas from converging.
    if !findings.iter().any(can_cause_outage) {
        findings.extend(find_unconverged_nodes(overview));
    }
    findings
}

/// Puts the trash first in the remedy for a full disk, unless it is empty.
fn advise_on_trash(mut finding: Finding, overview: &Overview) -> Finding {
    let Some(largest) = overview.trash().max_by_key(|keyspace| keyspace.data_bytes) else {
        return finding;
    };
    finding.remedy = format!(
        "The trash holds {}: see `coterie keyspace list --trash`, and purge what you no longer need, \
         as in `coterie keyspace drop --purge {}`. {}",
        overview.trash_bytes().map_or_else(|| "data".to_owned(), human_size),
        shell_operand(&largest.name),
        finding.remedy
    );
    finding
}

/// Adds a remedy to the findings about Raft groups without a leader, unless a member that is
/// absent, cut off or unable to write may explain them.
fn advise_on_lost_majorities(findings: &mut [Finding]) {
    let is_any_of = |finding: &Finding, conditions: &[Condition]| {
        conditions.iter().any(|condition| finding.kind == condition.name())
    };
    let causes = [
        Condition::Down,
        Condition::RegionDown,
        Condition::Silent,
        Condition::LinkCut,
        Condition::Failed,
        Condition::DiskFull,
        Condition::DiskStalled,
    ];
    if findings.iter().any(|finding| is_any_of(finding, &causes)) {
        return;
    }
    for finding in findings {
        if is_any_of(finding, &[Condition::NoLeader, Condition::NoSystemLeader]) {
            finding.remedy = LOST_MAJORITY_REMEDY.to_owned();
        }
    }
}

/// Returns whether `finding` reports a fault that can make partitions or shards unavailable.
fn can_cause_outage(finding: &Finding) -> bool {
    matches!(ConditionClass::of(finding), ConditionClass::DataAtRisk | ConditionClass::Fault)
}

/// Returns the finding that names the keyspaces with unavailable keys, or `None` if there are none.
/// `are_others_available` is whether there are other keyspaces, and all of them serve clients.
pub(super) fn describe_unavailable_keyspaces(
    names: &[String],
    are_others_available: bool,
) -> Option<Finding> {
    let mut text = match names {
        [] => return None,
        [name] => format!("keyspace {name} has unavailable keys"),
        names => format!("keyspaces {} have unavailable keys", join_names(names)),
    };
    if are_others_available {
        text.push_str("; the others are available at their default levels");
    }
    Some(new_finding(Condition::NoQuorum, Vec::new(), text))
}

/// Describes `condition` if it holds for `node`, which is one of `all` members.
fn describe_node_fault(condition: Condition, node: &Member, all: &[Member]) -> Option<String> {
    let name = &node.name;
    let report = node.report.as_ref();
    Some(match condition {
        Condition::Failed if report?.failed => {
            format!("{name} has stopped serving: {}", report?.serving_reason())
        }
        Condition::Silent if node.state() == MemberState::Silent => {
            format!("{name} is connected but not responding")
        }
        Condition::DiskFull if report?.disk_full => {
            let free = human_size(report?.disk_free_bytes);
            let reserve = human_size(report?.disk_reserve_bytes);
            let text = format!("the disk of {name} is full: {free} free, {reserve} reserved");
            let hints = report?.members.iter().map(|member| member.hint_bytes);
            match hints.fold(0, u64::saturating_add) {
                0 => text,
                bytes => format!("{text}, {} of undelivered hints", human_size(bytes)),
            }
        }
        Condition::DiskStalled if report?.disk_stalled => {
            format!("the disk of {name} is stalled: syncs hang or are persistently slow")
        }
        Condition::DiskSlow if !report?.disk_stalled => describe_slow_disk(node, all)?,
        Condition::Clock if report?.clock_error_ms != 0 => {
            let side = if report?.clock_error_ms < 0 { "behind" } else { "ahead of" };
            let error = human_millis(report?.clock_error_ms.unsigned_abs());
            format!("the clock of {name} is {error} {side} its peers")
        }
        Condition::Slow => describe_slow_node(node, all)?,
        _ => return None,
    })
}

/// Returns the regions in which every member is down.
fn down_regions(nodes: &[Member]) -> BTreeSet<&str> {
    let mut regions: BTreeSet<&str> = nodes.iter().map(|node| node.region.as_str()).collect();
    for node in
        nodes.iter().filter(|node| node.state() != MemberState::Down || node.region.is_empty())
    {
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
    new_finding(Condition::RegionDown, names, text)
}

/// Reports the members that are down, except for those in `down_regions`.
fn find_down_nodes(overview: &Overview, down_regions: &BTreeSet<&str>) -> Option<Finding> {
    let is_reported =
        |node: &&Member| node.state() == MemberState::Down && !down_regions.contains(&*node.region);
    let down: Vec<&Member> = overview.nodes.iter().filter(is_reported).collect();
    let names: Vec<String> = down.iter().map(|node| node.name.clone()).collect();
    let (verb, pronoun) = match names.len() {
        0 => return None,
        1 => ("is", "it"),
        _ => ("are", "them"),
    };
    let since = down.iter().filter_map(|node| node.down_for_ms).min().filter(|ms| *ms >= 1000);
    let since =
        since.map(|ms| format!(" (last seen {} ago)", human_millis(ms))).unwrap_or_default();
    let mut text = format!("{} {verb} down{since}", join_names(&names));
    let mut remedy = format!("Restart {pronoun}. A node that returns catches up by itself.");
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
    Some(Finding { remedy, ..new_finding(Condition::Down, names, text) })
}

/// Finds pairs of running members that cannot reach each other. If several broken links involve the
/// same member, they are reported as one finding about that member.
fn find_broken_links(nodes: &[Member]) -> Vec<Finding> {
    let is_running =
        |node: &Member| node.state() == MemberState::Up || node.state() == MemberState::Unreachable;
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
        findings.push(new_finding(Condition::LinkCut, names, text));
    }
    findings
}

fn describe_slow_disk(node: &Member, all: &[Member]) -> Option<String> {
    let sync_us = node.report.as_ref()?.disk_sync_us;
    let fastest_us = reports(all).map(|other| other.disk_sync_us).filter(|us| *us > 0).min()?;
    let is_outlier = sync_us >= fastest_us.saturating_mul(OUTLIER_SYNC_FACTOR);
    let mut text = format!("the disk of {} is slow: ", node.name);
    text.push_str(&format!("sync latency is {}", human_latency(sync_us)));
    if is_outlier {
        text.push_str(&format!(", compared to {} on the fastest node", human_latency(fastest_us)));
    }
    let is_slow = sync_us >= SLOW_SYNC_US || (is_outlier && sync_us >= OUTLIER_SYNC_US);
    is_slow.then_some(text)
}

fn check_node_not_serving(node: &Member) -> Option<Finding> {
    let report = node.report.as_ref();
    let report = report.filter(|it| !it.is_ready() && !it.failed && !it.disk_stalled)?;
    let name = &node.name;
    let (text, remedy) = match node.ring_state() {
        RingStatus::Drained => (
            format!("{name} is drained"),
            format!("To undo, run `coterie node resume {}`.", shell_operand(name)),
        ),
        _ => (format!("{name} is not serving: {}", report.serving_reason()), String::new()),
    };
    Some(Finding { remedy, ..new_finding(Condition::NotServing, vec![name.clone()], text) })
}

fn describe_lagging_node(lagging: &LaggingNode) -> Finding {
    let LaggingNode { node, group_count: groups, examples, lag_ms } = lagging;
    let more = if *groups as usize > examples.len() { ", …" } else { "" };
    let noun = if *groups == 1 { "group" } else { "groups" };
    let mut text = format!("{node} is catching up in {groups} Raft {noun} ");
    text.push_str(&format!("({}{more})", examples.join(", ")));
    if *lag_ms > 0 {
        text.push_str(&format!(", and is {} behind", human_millis(*lag_ms)));
    }
    new_finding(Condition::CatchingUp, vec![node.clone()], text)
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
    (!names.is_empty()).then(|| new_finding(Condition::CatchingUp, Vec::new(), text))
}

/// Reports `node` if other members list it as responding much more slowly than their other peers.
fn describe_slow_node(node: &Member, all: &[Member]) -> Option<String> {
    let is_slow = |entry: &Member| entry.connected && entry.slow;
    let reporters = all.iter().filter(|other| peer_entry(other, node).is_some_and(is_slow));
    let reporters: Vec<String> = reporters.map(|other| other.name.clone()).collect();
    let text = format!(
        "{} responds to {} much more slowly than other nodes",
        node.name,
        join_names(&reporters)
    );
    (!reporters.is_empty()).then_some(text)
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
    differ.then(|| new_finding(Condition::Versions, names, text))
}

/// Reports the zones whose loss would cause an outage, if the replica placement is the cause.
///
/// Nothing is reported while replicas are missing, or if the cluster does not even survive the loss
/// of a node, because more zones would not help in those cases.
fn find_critical_zones(overview: &Overview) -> Option<Finding> {
    let tolerance = overview.fault_tolerance.as_ref()?;
    let critical = tolerance.zones.iter().filter(|loss| loss.causes_outage());
    let zones: Vec<String> = critical.map(|loss| loss.zone.clone()).collect();
    if zones.is_empty() || tolerance.node_count == 0 || overview.is_degraded() {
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
    Some(Finding { remedy: remedy.to_owned(), ..new_finding(Condition::Zones, Vec::new(), text) })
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
        if ConditionClass::of(finding) == ConditionClass::Cluster {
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
