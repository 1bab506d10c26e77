//! Sets the metrics that are read from the node's parts when Prometheus asks, and not counted.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use prometheus_client::metrics::family::Family;

use crate::net::transport::PeerStats;
use crate::node::quorum::Pace;
use crate::node::service::report::quorums::quorums;
use crate::node::service::{Attached, Node};
use crate::node::topology::Topology;
use crate::telemetry::{Label, Reading};
use crate::types::NodeId;

impl Node {
    /// The metrics in Prometheus' text format.
    pub fn metrics_text(&self) -> String {
        self.read_gauges();
        self.local.metrics.text()
    }

    /// Sets the gauges that are read rather than counted.
    fn read_gauges(&self) {
        let (metrics, local) = (&self.local.metrics, &self.local);
        let wal = local.committer.wal.lock().stats();
        metrics.wal_bytes.set(wal.bytes);
        metrics.wal_syncs.inner().store(wal.syncs, Ordering::Relaxed);
        read_clients(self);
        metrics.wal_queue_rows.set(local.committer.queued_records() as u64);
        let group_logs = local.committer.group_logs.lock();
        metrics.group_log_entries.set(group_logs.entries() as u64);
        metrics.group_log_bytes.set(group_logs.bytes() as u64);
        drop(group_logs);
        let table_bytes = local.store.active_bytes() + local.store.frozen_bytes();
        metrics.memtable_bytes.set(table_bytes as u64);
        let engine = local.store.engine_stats();
        metrics.engine_disk_bytes.set(engine.disk_bytes);
        metrics.engine_reusable_bytes.set(engine.reusable_bytes);
        metrics.engine_nudges.set(engine.nudges);
        let hottest = local.hot_keys.hottest_per_second(local.env.now());
        metrics.hottest_key_requests_per_second.set(hottest);
        metrics.watches_open.set(self.watches.open() as u64);
        metrics.corrupt_rows.set(local.store.corrupt_rows());
        let (lines, lost) = self.audit.as_ref().map(|audit| audit.counts()).unwrap_or_default();
        metrics.audit_lines.inner().store(lines, Ordering::Relaxed);
        metrics.audit_lines_lost.inner().store(lost, Ordering::Relaxed);
        metrics.clock_error_ms.set(local.clock.fault_ms().unsigned_abs());
        if let Some(attached) = self.dispatcher.attached.get() {
            read_cluster_gauges(self, attached);
        }
    }
}

fn read_clients(node: &Node) {
    let (metrics, clients, pending) = (&node.local.metrics, &node.clients, &node.clients.pending);
    metrics.client_connections.set(clients.count().0 as u64);
    metrics.client_connections_ended.inner().store(clients.ended(), Ordering::Relaxed);
    metrics.pending_bytes.set(pending.used() as u64);
    metrics.pending_bytes_refused.inner().store(pending.refused(), Ordering::Relaxed);
}

fn read_cluster_gauges(node: &Node, attached: &Attached) {
    let metrics = &node.local.metrics;
    let topology = attached.topology.load();
    let waiting = node.local.admission.requests();
    metrics.requests_in_flight.set(waiting as u64);
    let under_way = attached.coordinator.operations();
    metrics.requests_lingering.set(under_way.saturating_sub(waiting) as u64);
    metrics.members.set(topology.members.len() as u64);
    metrics.members_up.set(topology.up.len() as u64);
    metrics.ring_epoch.set(topology.epoch.0);
    metrics.drained.set(u64::from(topology.drained.contains(&attached.gate.own)));
    let quorums = quorums(node, attached);
    let whole = quorums.readable.min(quorums.writable);
    metrics.partitions_without_quorum.set(u64::from(quorums.partitions - whole));
    let unsettled = node.system().map_or(0, |state| state.placing().unsettled(state.partitions()));
    metrics.partitions_unsettled.set(unsettled as u64);
    metrics.peer_unsound.set(node.local.health.unsound_count());
    let gossip = attached.members.gossip();
    metrics.gossip_restarts.set(gossip.restarts);
    metrics.gossip_refused.set(gossip.refused);
    read_backups(node);
    read_hints(node, &topology);
    read_peers(node, attached);
}

fn read_backups(node: &Node) {
    let (ages, now_ms) = (&node.local.metrics.backup_age_seconds, node.local.clock.time_ms());
    ages.clear();
    let state = node.system();
    for (destination, schedule) in state.iter().flat_map(|state| &state.backups().schedules) {
        let Some(made_ms) = schedule.made_ms else { continue };
        let age_ms = now_ms.saturating_sub(made_ms);
        ages.get_or_create(&[("destination", destination.clone())]).set(age_ms / 1000);
    }
}

fn read_peers(node: &Node, attached: &Attached) {
    let (metrics, now) = (&node.local.metrics, node.local.env.now());
    let traffic = attached.transport.traffic().into_iter();
    let paces = &attached.coordinator.latencies;
    let peers: Vec<(NodeId, PeerStats, Pace)> =
        traffic.map(|(peer, stats)| (peer, stats, paces.pace(peer, now))).collect();
    let set = |family, figure: fn(&PeerStats, &Pace) -> u64| {
        set_by_peer(family, peers.iter().map(|(peer, stats, pace)| (*peer, figure(stats, pace))));
    };
    set(&metrics.peer_slow, |_, pace| u64::from(pace.slow));
    set(&metrics.peer_read_latency_us, |_, pace| micros(pace.read));
    set(&metrics.peer_write_latency_us, |_, pace| micros(pace.write));
    set(&metrics.peer_connected, |it, _| u64::from(it.connected));
    set(&metrics.peer_messages_sent, |it, _| it.messages_sent);
    set(&metrics.peer_messages_received, |it, _| it.messages_received);
    set(&metrics.peer_frames_sent, |it, _| it.frames_sent);
    set(&metrics.peer_queued_messages, |it, _| it.queued.iter().sum::<usize>() as u64);
}

/// Sets a figure of each peer, and removes those of nodes that are no longer peers.
fn set_by_peer(
    family: &Family<Label<String>, Reading>,
    figures: impl IntoIterator<Item = (NodeId, u64)>,
) {
    family.clear();
    for (peer, figure) in figures {
        family.get_or_create(&[("peer", peer.to_string())]).set(figure);
    }
}

/// Updates the bytes of hints that wait for each node. A member without hints is shown with 0.
fn read_hints(node: &Node, topology: &Topology) {
    let own = node.local.identity.node_id();
    let mut bytes: BTreeMap<NodeId, u64> = topology.members.iter().map(|it| (*it, 0)).collect();
    bytes.remove(&own);
    bytes.extend(node.local.hint_log.targets().into_iter().map(|it| (it.target, it.bytes)));
    set_by_peer(&node.local.metrics.hint_bytes, bytes);
}

fn micros(latency: Option<Duration>) -> u64 {
    latency.map_or(0, |latency| u64::try_from(latency.as_micros()).unwrap_or(u64::MAX))
}
