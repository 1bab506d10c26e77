//! The cluster overview: aggregates the members' reports and diagnoses problems.
//!
//! This module performs no I/O. `node::service::overview` collects the reports, and `coterie
//! status`, `coterie top` and the web console display the result. `proto/overview.proto` documents
//! the fields.

mod findings;
pub(crate) mod load;
pub(crate) mod tasks;

use std::collections::BTreeMap;

use prost::Message;

pub(crate) use self::findings::join_names;
pub(crate) use crate::proto::v1::{DegradedPartitions, KeyspaceReport, NodeReport, Overview};
use crate::types::ROW_OVERHEAD_BYTES;

impl NodeReport {
    /// Encodes the report for sending to a peer.
    pub(crate) fn to_bytes(&self) -> bytes::Bytes {
        self.encode_to_vec().into()
    }

    /// Decodes a peer's report. Returns `None` if it is malformed or empty.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<NodeReport> {
        NodeReport::decode(bytes).ok().filter(NodeReport::has_reported)
    }

    /// Returns whether this report came from the member itself. If a member does not respond, its
    /// report is a placeholder and this returns `false`.
    pub(crate) fn has_reported(&self) -> bool {
        !self.binary_version.is_empty()
    }
}

impl Overview {
    /// Aggregates the members' reports and computes the findings and the health status. `local_id`
    /// is the ID of the node that collected them.
    pub(crate) fn aggregate_reports(&mut self, local_id: &str) {
        self.nodes.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
        self.cross_check_reports(local_id);
        if self.nodes.iter().all(|node| node.state != "up" || node.ring_state == "drained") {
            // Every node is drained or not up. The replicas may still exist, but no node accepts
            // client requests, so count all partitions as unavailable.
            self.partitions_readable = 0;
            self.partitions_writable = 0;
        }
        self.sum_reports();
        self.findings = findings::diagnose(self);
        self.health = String::from(match self.findings.is_empty() {
            _ if !self.is_fully_available() => "outage",
            true => "ok",
            false => "warning",
        });
        // Clear the per-node fields that were needed only for aggregation.
        for node in &mut self.nodes {
            (node.connected_peers, node.slow_peers, node.hint_bytes_by_target) = Default::default();
            (node.tasks, node.history) = Default::default();
        }
        let node_loads = self.nodes.iter_mut().flat_map(|node| {
            node.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.load).chain(&mut node.load)
        });
        let keyspace_loads = self.keyspaces.iter_mut().flat_map(|keyspace| &mut keyspace.load);
        for load in node_loads.chain(keyspace_loads).chain(&mut self.load).chain(&mut self.history)
        {
            load.finalize_for_display();
        }
    }

    /// Returns whether every partition is readable and writable.
    pub(crate) fn is_fully_available(&self) -> bool {
        let served = self.partitions_readable.min(self.partitions_writable);
        self.partitions > 0 && served == self.partitions
    }

    /// Updates each member's report with what the other members know about it.
    fn cross_check_reports(&mut self, local_id: &str) {
        // This node built its own report before it waited for the other members' reports, so its
        // list of connected peers may be out of date. Remove the peers that have since turned out
        // to be down.
        let down = self.nodes.iter().filter(|node| node.state == "down");
        let down: Vec<String> = down.map(|node| node.node_id.clone()).collect();
        for node in self.nodes.iter_mut().filter(|node| node.node_id == local_id) {
            node.connected_peers.retain(|id| !down.contains(id));
        }
        for index in 0..self.nodes.len() {
            let id = &self.nodes[index].node_id;
            let is_reached = self.nodes.iter().any(|other| other.connected_peers.contains(id));
            let hints = self.nodes.iter().filter_map(|other| other.hint_bytes_by_target.get(id));
            let hint_bytes = hints.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
            let node = &mut self.nodes[index];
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

    /// Sums the load, keyspace sizes and tasks of all members.
    fn sum_reports(&mut self) {
        let mut keyspaces = BTreeMap::<&str, KeyspaceReport>::new();
        let load = self.load.insert(Default::default());
        for node in &self.nodes {
            load.add(node.load.as_ref());
            load::add_node_history(&mut self.history, &node.history);
            for keyspace in &node.keyspaces {
                let empty = || KeyspaceReport {
                    name: keyspace.name.clone(),
                    kind: keyspace.kind.clone(),
                    replicas: keyspace.replicas,
                    ..KeyspaceReport::default()
                };
                let sum = keyspaces.entry(&keyspace.name).or_insert_with(empty);
                sum.partitions = sum.partitions.saturating_add(keyspace.partitions);
                sum.keys = sum.keys.saturating_add(keyspace.keys);
                sum.data_bytes = sum.data_bytes.saturating_add(keyspace.data_bytes);
                sum.load.get_or_insert_default().add(keyspace.load.as_ref());
            }
        }
        // Estimate each keyspace's size without replication. The sums count a partition once per
        // replica that reported it, so scale them down to one copy per partition. Lagging replicas
        // make the result too low, so never report less than the largest count from a single node.
        let deduplicate = |sum: KeyspaceReport| {
            let share = f64::from(self.partitions) / f64::from(sum.partitions.max(1));
            let size = |field: fn(&KeyspaceReport) -> u64| {
                let reports = self.nodes.iter().flat_map(|node| &node.keyspaces);
                let largest = reports
                    .filter(|keyspace| keyspace.name == sum.name)
                    .map(field)
                    .max()
                    .unwrap_or(0);
                largest.max((field(&sum) as f64 * share).round() as u64)
            };
            let keys = size(|keyspace| keyspace.keys);
            let data_bytes = size(|keyspace| keyspace.data_bytes);
            KeyspaceReport { keys, data_bytes, partitions: self.partitions, ..sum }
        };
        self.keyspaces = keyspaces.into_values().map(deduplicate).collect();
        self.tasks = tasks::merge_tasks(self.nodes.iter().flat_map(|node| &node.tasks));
        let partition_bytes = self.average_partition_bytes();
        self.tasks.iter_mut().for_each(|task| task.estimate_transfer_time(partition_bytes));
    }

    /// Returns the average number of bytes needed to transfer one partition. This counts the
    /// partition's rows in all quorum keyspaces, and none in strong keyspaces.
    fn average_partition_bytes(&self) -> f64 {
        let copied = self.keyspaces.iter().filter(|keyspace| keyspace.kind != "strong");
        let row_bytes = ROW_OVERHEAD_BYTES as f64;
        let bytes =
            copied.map(|keyspace| keyspace.data_bytes as f64 + keyspace.keys as f64 * row_bytes);
        bytes.sum::<f64>() / f64::from(self.partitions.max(1))
    }
}

#[cfg(test)]
pub(crate) mod tests;
