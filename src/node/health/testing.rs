//! Cluster reports for tests.

use coterie_proto::v1::{Member, NodeReport, Overview, Quorums, Serving};

use super::conclude;

/// Returns the reports of a healthy cluster with eight partitions and members `n1`, `n2` and so on,
/// as collected by `n1`.
pub fn healthy_cluster_overview(members: usize) -> Overview {
    let entry = |number: usize, observer: usize| Member {
        node_id: format!("id{number}"),
        name: format!("n{number}"),
        state: "up".to_owned(),
        is_self: number == observer,
        connected: true,
        ..Member::default()
    };
    let report = |number| NodeReport {
        binary_version: "1.0.0".to_owned(),
        serving: Some(Serving { ready: true, reason: String::new() }),
        disk_sync_us: 1_000,
        members: (1..=members).map(|peer| entry(peer, number)).collect(),
        ..NodeReport::default()
    };
    let node = |number| Member { report: Some(report(number)), ..entry(number, 1) };
    Overview {
        reported_by: "n1".to_owned(),
        quorums: Some(Quorums { partitions: 8, readable: 8, writable: 8, ..Quorums::default() }),
        nodes: (1..=members).map(node).collect(),
        ..Overview::default()
    }
}

/// Returns the report of a member for editing. Adds an empty report if the member has none.
pub fn report_mut(node: &mut Member) -> &mut NodeReport {
    node.report.get_or_insert_default()
}

/// Edits the reports so that the member at `index` is down and no other member is connected to it.
pub fn kill_node(nodes: &mut [Member], index: usize) {
    nodes[index].state = "down".to_owned();
    nodes[index].report = None;
    for report in nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
        report.members[index].connected = false;
    }
}

/// Compares the reports, and adds the findings and the headline.
pub fn aggregate_overview(mut overview: Overview) -> Overview {
    conclude(&mut overview, "");
    overview
}
