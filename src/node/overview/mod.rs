//! The cluster overview: aggregates the members' reports and diagnoses problems.
//!
//! This module performs no I/O. `ReportService` collects the reports, and
//! `coterie status`, `coterie top` and the web console display the result.
//! `proto/coterie/v1/status.proto` documents the fields.

pub mod convergence;
pub(crate) mod events;
mod findings;
pub mod load;
mod names;
mod recommendations;
pub(crate) mod replicas;
pub(crate) mod tasks;
#[cfg(any(test, feature = "testing"))]
pub mod testing;

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::{KeyspaceId, KeyspacePartition, PartitionId, ROW_OVERHEAD_BYTES};
use coterie_proto::v1::{KeyspaceReport, Member, NodeReport, Overview};
use prost::Message;

pub(crate) use self::findings::describe_unavailable_keyspaces;
pub use self::names::join_names;
pub(crate) use self::recommendations::recommend_revoking_token;
use crate::telemetry::Condition;

/// Encodes the report for sending to a peer.
pub(crate) fn encode_report(report: &NodeReport) -> bytes::Bytes {
    report.encode_to_vec().into()
}

/// Decodes a peer's report. Returns `None` if it is malformed or empty.
pub(crate) fn decode_report(bytes: &[u8]) -> Option<NodeReport> {
    NodeReport::decode(bytes).ok().filter(|report| !report.binary_version.is_empty())
}

/// Aggregates the members' reports and computes the findings and the health status.
pub(crate) fn aggregate_reports(overview: &mut Overview) {
    overview.nodes.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
    cross_check_reports(overview);
    if overview.nodes.iter().all(|node| node.state != "up" || node.ring_state == "drained")
        && let Some(quorums) = &mut overview.quorums
    {
        // Every node is drained or not up. The replicas may still exist, but no node accepts
        // client requests, so count all partitions as unavailable.
        quorums.mark_unavailable();
        overview.fault_tolerance = None;
    }
    sum_reports(overview);
    overview.findings = findings::diagnose(overview);
    let recommendations = recommendations::recommend(overview);
    overview.recommendations.extend(recommendations);
    overview.health = String::from(match overview.findings.is_empty() {
        _ if !overview.is_fully_available() => "outage",
        true => "ok",
        false => "warning",
    });
    for report in overview.nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
        // The member lists have been cross-checked. Keeping them would make the size of the
        // overview quadratic in the number of members.
        report.members.clear();
        finalize_report(report);
    }
    let keyspace_loads = overview.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.load);
    let loads = keyspace_loads.chain(&mut overview.load).chain(&mut overview.history);
    loads.for_each(load::finalize_for_display);
}

/// Like [`aggregate_reports`], but the report of the member `node_id` keeps its view of the other
/// members and its load history.
pub(crate) fn aggregate_reports_with_details(overview: &mut Overview, node_id: &str) {
    let selected = reports(&overview.nodes).find(|report| report.node_id == node_id).cloned();
    aggregate_reports(overview);
    let Some(mut selected) = selected else { return };
    selected.history.iter_mut().for_each(load::finalize_for_display);
    let mut reports = overview.nodes.iter_mut().filter_map(|node| node.report.as_mut());
    if let Some(report) = reports.find(|report| report.node_id == node_id) {
        report.members = selected.members;
        report.history = selected.history;
    }
}

/// Prepares a report for clients: computes its latency percentiles, and removes the data that is
/// needed only for aggregation.
pub(crate) fn finalize_report(report: &mut NodeReport) {
    report.tasks.clear();
    report.replica_reports.clear();
    report.partial_loss = None;
    report.sync = None;
    report.history.clear();
    let keyspace_loads = report.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.load);
    keyspace_loads.chain(&mut report.load).for_each(load::finalize_for_display);
}

/// Returns whether a member has frozen Raft replicas because their leaders lack committed entries.
pub(crate) fn has_diverged_replicas(member: &Member) -> bool {
    has_warning(member, Condition::ReplicaDiverged)
}

/// Returns the incomplete partitions of a member that has lost only part of its data.
pub(crate) fn partial_loss_of(member: &Member) -> Option<BTreeSet<KeyspacePartition>> {
    let loss = member.report.as_ref()?.partial_loss.as_ref()?;
    let locations = loss.keyspaces.iter().flat_map(|keyspace| {
        let numbers = keyspace.partition_numbers.iter();
        numbers.map(|number| (KeyspaceId(keyspace.keyspace_id), PartitionId(*number as u16)))
    });
    Some(locations.collect())
}

/// Returns whether the member reports a warning about `condition`.
pub(crate) fn has_warning(member: &Member, condition: Condition) -> bool {
    let mut warnings = member.report.iter().flat_map(|report| &report.warnings);
    warnings.any(|warning| warning.kind == condition.name())
}

/// Returns the reports of the members that responded.
fn reports(nodes: &[Member]) -> impl Iterator<Item = &NodeReport> {
    nodes.iter().filter_map(|node| node.report.as_ref())
}

/// Returns the entry for another member, `peer`, in the report of `observer`.
fn peer_entry<'a>(observer: &'a Member, peer: &Member) -> Option<&'a Member> {
    let members = &observer.report.as_ref()?.members;
    members.iter().find(|entry| entry.node_id == peer.node_id && !entry.is_self)
}

/// Returns whether `observer` reported a connection to `peer`.
fn is_connected(observer: &Member, peer: &Member) -> bool {
    peer_entry(observer, peer).is_some_and(|entry| entry.connected)
}

/// Updates each member with what the other members know about it.
fn cross_check_reports(overview: &mut Overview) {
    // This node built its own report before it waited for the other members' reports, so its
    // connections may be out of date. Correct them for the peers that have since turned out to be
    // down.
    let down = overview.nodes.iter().filter(|node| node.state == "down");
    let down: Vec<String> = down.map(|node| node.node_id.clone()).collect();
    let local = overview.nodes.iter_mut().find(|node| node.is_self);
    if let Some(report) = local.and_then(|node| node.report.as_mut()) {
        for entry in &mut report.members {
            entry.connected &= !down.contains(&entry.node_id);
        }
    }
    for index in 0..overview.nodes.len() {
        let node = &overview.nodes[index];
        let is_reached = overview.nodes.iter().any(|other| is_connected(other, node));
        let entries = overview.nodes.iter().filter_map(|other| peer_entry(other, node));
        let hint_bytes = entries.fold(0, |sum: u64, entry| sum.saturating_add(entry.hint_bytes));
        let node = &mut overview.nodes[index];
        node.hint_bytes = hint_bytes;
        // The state `down` means only that the member did not respond to this node. If another
        // node is connected to the member, then the member is running and its link to this node
        // is broken. Mark the member as unreachable instead of down.
        if node.state == "down" && is_reached {
            node.state = "unreachable".to_owned();
            node.down_for_ms = None;
        }
    }
}

/// Returns the number of partitions, or 0 if the responding node has not joined a cluster.
fn partition_count(overview: &Overview) -> u32 {
    overview.quorums.as_ref().map_or(0, |quorums| quorums.partitions)
}

/// Sums the load, keyspace sizes, fallback hints and tasks of all members.
fn sum_reports(overview: &mut Overview) {
    let partitions = partition_count(overview);
    let mut keyspaces = BTreeMap::<&str, KeyspaceReport>::new();
    let load = overview.load.insert(Default::default());
    for node in reports(&overview.nodes) {
        load::add_load(load, node.load.as_ref());
        load::add_node_history(&mut overview.history, &node.history);
        for keyspace in &node.keyspaces {
            let empty = || KeyspaceReport {
                name: keyspace.name.clone(),
                kind: keyspace.kind.clone(),
                replicas: keyspace.replicas,
                read_default: keyspace.read_default.clone(),
                write_default: keyspace.write_default.clone(),
                region_replicas: keyspace.region_replicas.clone(),
                shards: keyspace.shards,
                ..KeyspaceReport::default()
            };
            let sum = keyspaces.entry(&keyspace.name).or_insert_with(empty);
            sum.partitions = sum.partitions.saturating_add(keyspace.partitions);
            sum.key_count = sum.key_count.saturating_add(keyspace.key_count);
            sum.data_bytes = sum.data_bytes.saturating_add(keyspace.data_bytes);
            sum.wide_tag_rows = sum.wide_tag_rows.max(keyspace.wide_tag_rows);
            sum.dead_rows_per_page = sum.dead_rows_per_page.max(keyspace.dead_rows_per_page);
            load::add_load(sum.load.get_or_insert_default(), keyspace.load.as_ref());
        }
    }
    // Estimate each keyspace's size without replication. The sums count a partition once per
    // replica that reported it, so scale them down to one copy per partition. Lagging replicas
    // make the result too low, so never report less than the largest count from a single node.
    let deduplicate = |sum: KeyspaceReport| {
        let partitions = sum.shards.unwrap_or(partitions);
        let share = f64::from(partitions) / f64::from(sum.partitions.max(1));
        let size = |field: fn(&KeyspaceReport) -> u64| {
            let copies = reports(&overview.nodes).flat_map(|node| &node.keyspaces);
            let largest =
                copies.filter(|keyspace| keyspace.name == sum.name).map(field).max().unwrap_or(0);
            largest.max((field(&sum) as f64 * share).round() as u64)
        };
        let keys = size(|keyspace| keyspace.key_count);
        let data_bytes = size(|keyspace| keyspace.data_bytes);
        KeyspaceReport { key_count: keys, data_bytes, partitions, ..sum }
    };
    overview.keyspaces = keyspaces.into_values().map(deduplicate).collect();
    let hint_counts = reports(&overview.nodes).map(|node| node.fallback_hint_count);
    overview.fallback_hint_count = hint_counts.fold(0, u64::saturating_add);
    overview.tasks = tasks::merge_tasks(reports(&overview.nodes).flat_map(|node| &node.tasks));
    let partition_bytes = average_partition_bytes(overview);
    overview.tasks.iter_mut().for_each(|task| tasks::estimate_transfer_time(task, partition_bytes));
}

/// Returns the average number of bytes needed to transfer one partition. This counts the
/// partition's rows in all quorum keyspaces, and none in strong keyspaces.
fn average_partition_bytes(overview: &Overview) -> f64 {
    let copied = overview.keyspaces.iter().filter(|keyspace| keyspace.kind != "strong");
    let row_bytes = ROW_OVERHEAD_BYTES as f64;
    let bytes =
        copied.map(|keyspace| keyspace.data_bytes as f64 + keyspace.key_count as f64 * row_bytes);
    bytes.sum::<f64>() / f64::from(partition_count(overview).max(1))
}

#[cfg(test)]
mod tests;
