//! Says what is wrong with a cluster, by comparing the reports of its members.
//!
//! Causes come before their effects, for the first finding is the first line of `coterie status`.
//! An effect is left out where its cause is known: a node with a slow disk is not also called slow.

use std::collections::{BTreeMap, BTreeSet};

use crate::config::units::{about_latency, about_size, about_time};
use crate::proto::v1::{Finding, NodeReport, Overview};

/// A disk is slow when a sync takes this long on average. Spinning disks take 5 to 20 ms.
const SYNC_SLOW_US: u64 = 100_000;

/// A disk is also slow when a sync takes this long, and so many times as long as on another node.
const SYNC_NOTICED_US: u64 = 20_000;
const SYNC_SLOW_TIMES: u64 = 8;

/// Names that a sentence lists.
const NAMES_MAX: usize = 4;

/// Everything that is wrong, causes first.
pub(super) fn of(overview: &Overview) -> Vec<Finding> {
    let nodes = &overview.nodes;
    let each = |look: &dyn Fn(&NodeReport) -> Option<Finding>| -> Vec<Finding> {
        nodes.iter().filter_map(look).collect()
    };
    let mut found = each(&failed);
    found.extend(down(overview));
    found.extend(each(&silent));
    found.extend(cut_links(nodes));
    found.extend(each(&disk_full));
    found.extend(each(&|node| disk_slow(node, nodes)));
    found.extend(each(&clock));
    found.extend(each(&not_serving));
    let is_explained = |node: &NodeReport| found.iter().any(|it| it.nodes.contains(&node.name));
    found.extend(each(&|node| slow(node, nodes).filter(|_| !is_explained(node))));
    found.extend(versions(nodes));
    found.extend(warnings(nodes));
    if found.is_empty() && !overview.is_whole() {
        let text = "some partitions lack a quorum".to_owned();
        found.push(finding("no_quorum", Vec::new(), text, "See `coterie status --verbose`."));
    }
    found
}

fn finding(kind: &str, nodes: Vec<String>, text: String, advice: &str) -> Finding {
    Finding { kind: kind.to_owned(), nodes, text, advice: advice.to_owned() }
}

fn about(node: &NodeReport, kind: &str, text: String, advice: &str) -> Finding {
    finding(kind, vec![node.name.clone()], text, advice)
}

/// Names in a sentence: `a`, `a and b`, `a, b and c`; of many, the first ones and their number.
pub(crate) fn listed(names: &[String]) -> String {
    match names {
        [] => String::new(),
        [only] => only.clone(),
        [first @ .., last] if names.len() <= NAMES_MAX => {
            format!("{} and {last}", first.join(", "))
        }
        _ => {
            let (named, others) = names.split_at(NAMES_MAX - 1);
            format!("{} and {} more", named.join(", "), others.len())
        }
    }
}

fn failed(node: &NodeReport) -> Option<Finding> {
    let text = format!("{} takes no more writes: {}", node.name, node.reason);
    node.failed.then(|| about(node, "failed", text, "Check its disk, then start it again."))
}

fn down(overview: &Overview) -> Option<Finding> {
    let down: Vec<&NodeReport> = overview.nodes.iter().filter(|it| it.state == "down").collect();
    let names: Vec<String> = down.iter().map(|node| node.name.clone()).collect();
    let (is, it, name) = match names.as_slice() {
        [] => return None,
        [name] => ("is", "it", name.as_str()),
        _ => ("are", "them", "NAME"),
    };
    let since = down.iter().filter_map(|node| node.down_for_ms).min().filter(|ms| *ms >= 1000);
    let since = since.map(|ms| format!(" (last seen {} ago)", about_time(ms))).unwrap_or_default();
    let mut text = format!("{} {is} down{since}", listed(&names));
    let mut advice = format!("Start {it}. A node that is gone for good is removed by ");
    advice.push_str(&format!("`coterie cluster remove {name}`."));
    // A minority cannot tell whether the others are gone, or only the way to them.
    if 2 * down.len() >= overview.nodes.len() {
        text.push_str(&format!(", or {} is cut off from {it}", overview.answered_by));
        advice = format!("Ask one of them: `coterie --node ADDRESS status`. {advice}");
    }
    Some(finding("down", names, text, &advice))
}

fn silent(node: &NodeReport) -> Option<Finding> {
    let text = format!("{} is connected, but does not answer", node.name);
    let advice = "Its process stands still, its machine is overloaded, or its link was just cut.";
    (node.state == "silent").then(|| about(node, "silent", text, advice))
}

/// Pairs of running members without a connection, told by the member that most of them share.
fn cut_links(nodes: &[NodeReport]) -> Vec<Finding> {
    let runs = |node: &NodeReport| node.state == "up" || node.state == "unreachable";
    let mut cut = BTreeSet::new();
    for (a, from) in nodes.iter().enumerate().filter(|(_, node)| node.has_reported()) {
        for (b, to) in nodes.iter().enumerate().filter(|(b, node)| *b != a && runs(node)) {
            if !from.reaches.contains(&to.node_id) {
                cut.insert([a.min(b), a.max(b)]);
            }
        }
    }
    let mut found = Vec::new();
    while !cut.is_empty() {
        let links = |node: &usize| cut.iter().filter(|pair| pair.contains(node)).count();
        let end = (0..nodes.len()).rev().max_by_key(links).unwrap_or_default();
        let others = cut.iter().filter(|pair| pair.contains(&end)).map(|[a, b]| a + b - end);
        let mut names: Vec<String> = others.map(|other| nodes[other].name.clone()).collect();
        cut.retain(|pair| !pair.contains(&end));
        let name = &nodes[end].name;
        let text = match names.as_slice() {
            [other] => format!("the link between {name} and {other} is cut; both nodes are up"),
            others => format!("the links from {name} to {} are cut; all are up", listed(others)),
        };
        names.insert(0, name.clone());
        let advice = "Check the network and the firewalls between their ports for peers.";
        found.push(finding("link_cut", names, text, advice));
    }
    found
}

fn disk_full(node: &NodeReport) -> Option<Finding> {
    let name = &node.name;
    let free = about_size(node.disk_free_bytes);
    let reserve = about_size(node.disk_reserve_bytes);
    let text = format!("the disk of {name} is full: {free} are free, and {reserve} are reserved");
    let advice = "It refuses writes. Make room on that disk, delete keys or keyspaces, add a node, \
                  or lower `disk-reserve-bytes`.";
    node.disk_full.then(|| about(node, "disk_full", text, advice))
}

fn disk_slow(node: &NodeReport, all: &[NodeReport]) -> Option<Finding> {
    let took_us = node.disk_sync_us;
    let fastest_us = all.iter().map(|it| it.disk_sync_us).filter(|us| *us > 0).min()?;
    let stands_out = took_us >= fastest_us.saturating_mul(SYNC_SLOW_TIMES);
    let mut text = format!("the disk of {} is slow: ", node.name);
    text.push_str(&format!("a sync takes {}", about_latency(took_us)));
    if stands_out {
        text.push_str(&format!(", and {} elsewhere", about_latency(fastest_us)));
    }
    let advice = "See what else uses that disk, and whether it is failing or throttled.";
    let is_slow = took_us >= SYNC_SLOW_US || (stands_out && took_us >= SYNC_NOTICED_US);
    is_slow.then(|| about(node, "disk_slow", text, advice))
}

fn clock(node: &NodeReport) -> Option<Finding> {
    let side = if node.clock_error_ms < 0 { "behind" } else { "ahead of" };
    let error = about_time(node.clock_error_ms.unsigned_abs());
    let text = format!("the clock of {} is {error} {side} those of its peers", node.name);
    let advice = "Set it right, and have NTP keep it so.";
    (node.clock_error_ms != 0).then(|| about(node, "clock", text, advice))
}

fn not_serving(node: &NodeReport) -> Option<Finding> {
    let name = &node.name;
    let (text, advice) = match node.standing.as_str() {
        "drained" => {
            (format!("{name} is drained"), format!("`coterie node resume {name}` has it serve."))
        }
        _ => (format!("{name} does not serve: {}", node.reason), String::new()),
    };
    let is_told = node.has_reported() && !node.ready && !node.failed;
    is_told.then(|| about(node, "not_serving", text, &advice))
}

fn slow(node: &NodeReport, all: &[NodeReport]) -> Option<Finding> {
    let askers = all.iter().filter(|other| other.finds_slow.contains(&node.node_id));
    let askers: Vec<String> = askers.map(|other| other.name.clone()).collect();
    let text = format!("{} answers {} much more slowly than others do", node.name, listed(&askers));
    let advice = "Check its CPU and its network. Requests go round it where their quorum allows.";
    (!askers.is_empty()).then(|| about(node, "slow", text, advice))
}

fn versions(nodes: &[NodeReport]) -> Option<Finding> {
    let mut by_version = BTreeMap::<&str, Vec<String>>::new();
    for node in nodes.iter().filter(|node| node.has_reported()) {
        by_version.entry(&node.program_version).or_default().push(node.name.clone());
    }
    let each = by_version.iter().map(|(version, names)| format!("{version} on {}", listed(names)));
    let text = format!("members run different versions: {}", each.collect::<Vec<_>>().join("; "));
    let differ = by_version.len() > 1;
    let names = by_version.into_values().flatten().collect();
    differ.then(|| finding("versions", names, text, "Finish the upgrade, node by node."))
}

/// The members' own warnings. One that several members have is told once.
fn warnings(nodes: &[NodeReport]) -> Vec<Finding> {
    let mut told: Vec<(String, Vec<String>)> = Vec::new();
    for node in nodes {
        for text in node.warnings.iter().map(|warning| with_names(warning, nodes)) {
            match told.iter_mut().find(|(known, _)| *known == text) {
                Some((_, names)) => names.push(node.name.clone()),
                None => told.push((text, vec![node.name.clone()])),
            }
        }
    }
    let reporters = nodes.iter().filter(|node| node.has_reported()).count();
    let each = told.into_iter().map(|(text, names)| {
        let is_of_all = names.len() == reporters;
        let text = if is_of_all { text } else { format!("{}: {text}", listed(&names)) };
        finding("warning", names, text, "")
    });
    each.collect()
}

/// Calls members by their names where a text speaks of them by their ids.
fn with_names(text: &str, nodes: &[NodeReport]) -> String {
    nodes.iter().fold(text.to_owned(), |text, node| {
        text.replace(&format!("node {}", node.node_id), &format!("node {}", node.name))
    })
}
