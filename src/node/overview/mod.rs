//! The figures of the cluster overview: load, sizes, tasks and events, summed over the members.
//!
//! This module performs no I/O and judges nothing. The `health` module adds the diagnosis.
//! `proto/coterie/v1/status.proto` documents the fields.

pub(crate) mod events;
pub mod load;
mod names;
pub(crate) mod tasks;

use std::collections::BTreeMap;

use coterie_core::types::ROW_OVERHEAD_BYTES;
use coterie_proto::states::KeyspaceKind;
use coterie_proto::v1::{KeyspaceReport, Member, NodeReport, Overview};
use prost::Message;

pub use self::names::join_names;

/// Encodes the report for sending to a peer.
pub(crate) fn encode_report(report: &NodeReport) -> bytes::Bytes {
    report.encode_to_vec().into()
}

/// Decodes a peer's report. Returns `None` if it is malformed or empty.
pub(crate) fn decode_report(bytes: &[u8]) -> Option<NodeReport> {
    NodeReport::decode(bytes).ok().filter(|report| !report.binary_version.is_empty())
}

/// Prepares an overview for clients. Only the report of the member `selected_id` keeps its view of
/// the other members and its load history.
pub(crate) fn finalize_overview(overview: &mut Overview, selected_id: &str) {
    for report in overview.nodes.iter_mut().filter_map(|node| node.report.as_mut()) {
        let mut history = std::mem::take(&mut report.history);
        finalize_report(report);
        if !selected_id.is_empty() && report.node_id == selected_id {
            history.iter_mut().for_each(load::finalize_for_display);
            report.history = history;
        } else {
            // Keeping all member lists would make the size of the overview quadratic in the number
            // of members.
            report.members.clear();
        }
    }
    let keyspace_loads = overview.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.load);
    let loads = keyspace_loads.chain(&mut overview.load).chain(&mut overview.history);
    loads.for_each(load::finalize_for_display);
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

/// Returns the reports of the members that responded.
pub(crate) fn reports(nodes: &[Member]) -> impl Iterator<Item = &NodeReport> {
    nodes.iter().filter_map(|node| node.report.as_ref())
}

/// Returns the number of partitions, or 0 if the responding node has not joined a cluster.
fn partition_count(overview: &Overview) -> u32 {
    overview.quorums.as_ref().map_or(0, |quorums| quorums.partitions)
}

/// Combines the members' reports of the keyspaces that `select` returns, in order of name.
fn sum_keyspaces(
    overview: &Overview,
    select: fn(&NodeReport) -> &[KeyspaceReport],
) -> Vec<KeyspaceReport> {
    let partitions = partition_count(overview);
    let copies = || reports(&overview.nodes).flat_map(select);
    let mut keyspaces = BTreeMap::<&str, KeyspaceReport>::new();
    for keyspace in copies() {
        let empty = || KeyspaceReport {
            name: keyspace.name.clone(),
            kind: keyspace.kind.clone(),
            replicas: keyspace.replicas,
            read_default: keyspace.read_default.clone(),
            write_default: keyspace.write_default.clone(),
            region_replicas: keyspace.region_replicas.clone(),
            shards: keyspace.shards,
            read_only: keyspace.read_only,
            hidden_reason: keyspace.hidden_reason.clone(),
            purge_at_ms: keyspace.purge_at_ms,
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
    // Estimate each keyspace's size without replication. The sums count a partition once per
    // replica that reported it, so scale them down to one copy per partition. Lagging replicas
    // make the result too low, so never report less than the largest count from a single node.
    let deduplicate = |sum: KeyspaceReport| {
        let total = sum.shards.unwrap_or(partitions);
        // That some partitions are empty does not show that the keyspace is.
        let is_unknown = sum.partitions == 0 || sum.key_count == 0 && sum.partitions < total;
        let partitions = if is_unknown { 0 } else { total };
        let share = f64::from(partitions) / f64::from(sum.partitions.max(1));
        let size = |field: fn(&KeyspaceReport) -> u64| {
            let largest =
                copies().filter(|keyspace| keyspace.name == sum.name).map(field).max().unwrap_or(0);
            largest.max((field(&sum) as f64 * share).round() as u64)
        };
        let keys = size(|keyspace| keyspace.key_count);
        let data_bytes = size(|keyspace| keyspace.data_bytes);
        KeyspaceReport { key_count: keys, data_bytes, partitions, ..sum }
    };
    keyspaces.into_values().map(deduplicate).collect()
}

/// Sums the load, keyspace sizes, hints and tasks of all members.
pub(crate) fn sum_reports(overview: &mut Overview) {
    let load = overview.load.insert(Default::default());
    for node in reports(&overview.nodes) {
        load::add_load(load, node.load.as_ref());
        load::add_node_history(&mut overview.history, &node.history);
    }
    overview.keyspaces = sum_keyspaces(overview, |node| &node.keyspaces);
    overview.hidden_keyspaces = sum_keyspaces(overview, |node| &node.hidden_keyspaces);
    let hint_counts = reports(&overview.nodes).map(|node| node.fallback_hint_count);
    overview.fallback_hint_count = hint_counts.fold(0, u64::saturating_add);
    overview.hint_count =
        overview.nodes.iter().map(|it| it.hint_count).fold(0, u64::saturating_add);
    overview.tasks = tasks::merge_tasks(reports(&overview.nodes).flat_map(|node| &node.tasks));
    let partition_bytes = average_partition_bytes(overview);
    overview.tasks.iter_mut().for_each(|task| tasks::estimate_transfer_time(task, partition_bytes));
}

/// Returns the average number of bytes needed to transfer one partition. This counts the
/// partition's rows in all quorum keyspaces, and none in strong keyspaces.
fn average_partition_bytes(overview: &Overview) -> f64 {
    let stored = overview.keyspaces.iter().chain(&overview.hidden_keyspaces);
    let copied = stored.filter(|keyspace| keyspace.kind() != KeyspaceKind::Strong);
    let row_bytes = ROW_OVERHEAD_BYTES as f64;
    let bytes =
        copied.map(|keyspace| keyspace.data_bytes as f64 + keyspace.key_count as f64 * row_bytes);
    bytes.sum::<f64>() / f64::from(partition_count(overview).max(1))
}

#[cfg(test)]
mod tests;
