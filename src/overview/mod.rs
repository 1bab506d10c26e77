//! The whole cluster at a glance: the members' reports, added up and judged.
//!
//! Nothing here does I/O. `node::service::overview` gathers the reports; `coterie status`,
//! `coterie top` and the ring page show the result. `proto/overview.proto` explains the fields.

mod findings;
pub(crate) mod load;
pub(crate) mod work;

use std::collections::BTreeMap;

use prost::Message;

pub(crate) use self::findings::listed;
pub(crate) use crate::proto::v1::{KeyspaceReport, NodeReport, Overview, Shortage};
use crate::types::ROW_OVERHEAD_BYTES;

impl NodeReport {
    /// The report as it travels between nodes.
    pub(crate) fn to_bytes(&self) -> bytes::Bytes {
        self.encode_to_vec().into()
    }

    /// Reads a peer's report; `None` if the bytes are no report.
    pub(crate) fn from_bytes(bytes: &[u8]) -> Option<NodeReport> {
        NodeReport::decode(bytes).ok().filter(NodeReport::has_reported)
    }

    /// Whether the member itself has answered.
    pub(crate) fn has_reported(&self) -> bool {
        !self.program_version.is_empty()
    }
}

impl Overview {
    /// Adds the members' reports up, and says what is wrong. `own` is the answering node's id.
    pub(crate) fn conclude(&mut self, own: &str) {
        self.nodes.sort_by(|a, b| (&a.name, &a.node_id).cmp(&(&b.name, &b.node_id)));
        self.compare_views(own);
        if self.nodes.iter().all(|node| node.state != "up" || node.standing == "drained") {
            // The replicas are there, but no node takes a client's request.
            (self.partitions_readable, self.partitions_writable) = (0, 0);
        }
        self.add_up();
        self.findings = findings::of(self);
        self.health = String::from(match self.findings.is_empty() {
            _ if !self.is_whole() => "outage",
            true => "ok",
            false => "warning",
        });
        for node in &mut self.nodes {
            (node.reaches, node.finds_slow, node.keeps_bytes) = Default::default();
            (node.work, node.history) = Default::default();
        }
        let of_nodes = self.nodes.iter_mut().flat_map(|node| {
            node.keyspaces.iter_mut().flat_map(|it| &mut it.load).chain(&mut node.load)
        });
        let of_keyspaces = self.keyspaces.iter_mut().flat_map(|it| &mut it.load);
        for load in of_nodes.chain(of_keyspaces).chain(&mut self.load).chain(&mut self.history) {
            load.finish();
        }
    }

    /// Whether every partition can be read and written.
    pub(crate) fn is_whole(&self) -> bool {
        let served = self.partitions_readable.min(self.partitions_writable);
        self.partitions > 0 && served == self.partitions
    }

    /// Completes each member by what the others know of it.
    fn compare_views(&mut self, own: &str) {
        // The answering node made its report before it waited for the others, and lost some.
        let lost = self.nodes.iter().filter(|node| node.state == "down");
        let lost: Vec<String> = lost.map(|node| node.node_id.clone()).collect();
        for node in self.nodes.iter_mut().filter(|node| node.node_id == own) {
            node.reaches.retain(|id| !lost.contains(id));
        }
        for index in 0..self.nodes.len() {
            let id = &self.nodes[index].node_id;
            let is_reached = self.nodes.iter().any(|other| other.reaches.contains(id));
            let kept = self.nodes.iter().filter_map(|other| other.keeps_bytes.get(id));
            let hint_bytes = kept.fold(0, |sum: u64, bytes| sum.saturating_add(*bytes));
            let node = &mut self.nodes[index];
            node.hint_bytes = hint_bytes;
            if node.state == "down" && is_reached {
                (node.state, node.down_for_ms) = ("unreachable".to_owned(), None);
            }
        }
    }

    fn add_up(&mut self) {
        let mut keyspaces = BTreeMap::<&str, KeyspaceReport>::new();
        let load = self.load.insert(Default::default());
        for node in &self.nodes {
            load.add(node.load.as_ref());
            load::add_history(&mut self.history, &node.history);
            for own in &node.keyspaces {
                let empty = || KeyspaceReport {
                    name: own.name.clone(),
                    kind: own.kind.clone(),
                    replicas: own.replicas,
                    ..KeyspaceReport::default()
                };
                let sum = keyspaces.entry(&own.name).or_insert_with(empty);
                sum.partitions = sum.partitions.saturating_add(own.partitions);
                sum.keys = sum.keys.saturating_add(own.keys);
                sum.data_bytes = sum.data_bytes.saturating_add(own.data_bytes);
                sum.load.get_or_insert_default().add(own.load.as_ref());
            }
        }
        // Each key has several replicas, and some may not have reported.
        // A replica that is behind lowers the average, but not below what a single node holds.
        let once = |sum: KeyspaceReport| {
            let share = f64::from(self.partitions) / f64::from(sum.partitions.max(1));
            let size = |figure: fn(&KeyspaceReport) -> u64| {
                let own = self.nodes.iter().flat_map(|node| &node.keyspaces);
                let most = own.filter(|it| it.name == sum.name).map(figure).max().unwrap_or(0);
                most.max((figure(&sum) as f64 * share).round() as u64)
            };
            let keys = size(|it| it.keys);
            let data_bytes = size(|it| it.data_bytes);
            KeyspaceReport { keys, data_bytes, partitions: self.partitions, ..sum }
        };
        self.keyspaces = keyspaces.into_values().map(once).collect();
        self.work = work::merged(self.nodes.iter().flat_map(|node| &node.work));
        let partition_bytes = self.partition_bytes();
        self.work.iter_mut().for_each(|it| it.estimate_transfer(partition_bytes));
    }

    /// The bytes that a transfer counts for one partition of all quorum keyspaces, on average.
    fn partition_bytes(&self) -> f64 {
        let copied = self.keyspaces.iter().filter(|keyspace| keyspace.kind != "strong");
        let row_bytes = ROW_OVERHEAD_BYTES as f64;
        let bytes = copied.map(|it| it.data_bytes as f64 + it.keys as f64 * row_bytes);
        bytes.sum::<f64>() / f64::from(self.partitions.max(1))
    }
}

#[cfg(test)]
pub(crate) mod tests;
