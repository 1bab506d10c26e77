//! Sets the metrics that are read from the node's parts when Prometheus asks, and not counted.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use prometheus_client::metrics::counter::Counter;

use crate::node::service::report::quorums::quorums;
use crate::node::service::{Attached, Node};
use crate::protocol::compatibility::ProtocolVersion;
use crate::telemetry::ByPeer;
use crate::types::NodeId;

impl Node {
    /// The metrics in the OpenMetrics format.
    pub fn metrics_text(&self) -> String {
        // Another scrape must not print a family that this one is filling: a counter would fall.
        let _alone = self.local.metrics.scraping.lock();
        self.read_gauges();
        self.local.metrics.text()
    }

    /// Sets the gauges that are read rather than counted.
    fn read_gauges(&self) {
        let metrics = &self.local.metrics;
        let local = &self.local;
        let wal = local.committer.wal_stats();
        metrics.wal_bytes.set(wal.bytes);
        raise(&metrics.wal_syncs, wal.syncs);
        read_clients(self);
        read_sizes(self);
        metrics.wal_queue_rows.set(local.committer.queued_records() as u64);
        let group_logs = local.committer.group_logs.lock();
        metrics.group_log_entries.set(group_logs.entries() as u64);
        metrics.group_log_bytes.set(group_logs.bytes() as u64);
        drop(group_logs);
        let table_bytes = local.store.active_bytes() + local.store.frozen_bytes();
        metrics.memtable_bytes.set(table_bytes as u64);
        metrics.memory_bytes_max.set(self.config.memory.unwrap_or(0));
        let engine = local.store.engine_stats();
        metrics.engine_disk_bytes.set(engine.disk_bytes);
        metrics.engine_reusable_bytes.set(engine.reusable_bytes);
        raise(&metrics.engine_nudges, engine.nudges);
        raise(&metrics.engine_merges, engine.merges);
        raise(&metrics.engine_cache_hits, engine.cache_hits);
        raise(&metrics.engine_cache_misses, engine.cache_misses);
        metrics.engine_room_lacking_bytes.set(engine.room_lacking_bytes);
        let hottest = local.hot_keys.hottest_per_second(local.env.now());
        metrics.hottest_key_requests_per_second.set(hottest);
        metrics.watches_open.set(self.watches.open() as u64);
        raise(&metrics.corrupt_rows, local.store.corrupt_rows());
        let (lines, lost) = self.audit.as_ref().map(|audit| audit.counts()).unwrap_or_default();
        raise(&metrics.audit_lines, lines);
        raise(&metrics.audit_lines_lost, lost);
        metrics.clock_error_seconds.set(local.clock.fault_ms().unsigned_abs() as f64 / 1000.0);
        metrics.disk_full.set(u64::from(local.health.is_disk_full()));
        metrics.storage_failed.set(u64::from(local.health.failure().is_some()));
        let version = ("version", env!("CARGO_PKG_VERSION").to_owned());
        let build = [version, ("protocol", ProtocolVersion::NEWEST.to_string())];
        metrics.build_info.get_or_create(&build).set(1);
        if let Some(attached) = self.dispatcher.attached.get() {
            read_cluster_gauges(self, attached);
        }
    }
}

fn read_sizes(node: &Node) {
    let keys = &node.local.metrics.keyspace_keys;
    let bytes = &node.local.metrics.keyspace_bytes;
    keys.clear();
    bytes.clear();
    for keyspace in node.keyspace_reports() {
        let labels = [("keyspace", keyspace.name)];
        keys.get_or_create(&labels).set(keyspace.keys);
        bytes.get_or_create(&labels).set(keyspace.data_bytes);
    }
}

fn read_clients(node: &Node) {
    let metrics = &node.local.metrics;
    let clients = &node.clients;
    let pending = &node.clients.pending;
    metrics.client_connections.set(clients.count().0 as u64);
    raise(&metrics.client_connections_ended, clients.ended());
    metrics.client_connections_max.set(clients.max as u64);
    metrics.pending_bytes.set(pending.used() as u64);
    raise(&metrics.pending_bytes_refused, pending.refused());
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
    raise(&metrics.peer_unsound, node.local.health.unsound_count());
    let gossip = attached.members.gossip();
    raise(&metrics.gossip_restarts, gossip.restarts);
    raise(&metrics.gossip_refused, gossip.refused);
    read_backups(node);
    read_hints(node, attached);
    read_peers(node, attached);
}

fn read_backups(node: &Node) {
    let ages = &node.local.metrics.backup_age_seconds;
    let now_ms = node.local.clock.time_ms();
    ages.clear();
    let state = node.system();
    for (destination, schedule) in state.iter().flat_map(|state| &state.backups().schedules) {
        let Some(made_ms) = schedule.made_ms else { continue };
        let age_ms = now_ms.saturating_sub(made_ms);
        ages.get_or_create(&[("destination", destination.clone())]).set(age_ms / 1000);
    }
}

fn read_peers(node: &Node, attached: &Attached) {
    let metrics = &node.local.metrics;
    let now = node.local.env.now();
    let traffic = attached.transport.traffic().into_iter();
    let peers: Vec<_> = traffic
        .map(|(id, stats)| {
            (labels(attached, id), (stats, attached.coordinator.latencies.pace(id, now)))
        })
        .collect();
    set_by_peer(&metrics.peer_slow, &peers, |it, (_, pace)| it.set(u64::from(pace.slow)));
    set_by_peer(&metrics.peer_read_latency_seconds, &peers, |it, (_, pace)| {
        it.set(pace.read.unwrap_or_default().as_secs_f64())
    });
    set_by_peer(&metrics.peer_write_latency_seconds, &peers, |it, (_, pace)| {
        it.set(pace.write.unwrap_or_default().as_secs_f64())
    });
    set_by_peer(&metrics.peer_connected, &peers, |it, (stats, _)| it.set(stats.connected.into()));
    set_by_peer(&metrics.peer_messages_sent, &peers, |it, (stats, _)| {
        raise(it, stats.messages_sent)
    });
    set_by_peer(&metrics.peer_messages_received, &peers, |it, (stats, _)| {
        raise(it, stats.messages_received);
    });
    set_by_peer(&metrics.peer_frames_sent, &peers, |it, (stats, _)| raise(it, stats.frames_sent));
    set_by_peer(&metrics.peer_queued_messages, &peers, |it, (stats, _)| {
        it.set(stats.queued.iter().sum::<usize>() as u64)
    });
}

/// Updates the bytes of hints that wait for each node. A member without hints is shown with 0.
fn read_hints(node: &Node, attached: &Attached) {
    let topology = attached.topology.load();
    let mut bytes: BTreeMap<NodeId, u64> = topology.members.iter().map(|it| (*it, 0)).collect();
    bytes.remove(&attached.gate.own);
    bytes.extend(node.local.hint_log.targets().into_iter().map(|it| (it.target, it.bytes)));
    let peers: Vec<_> = bytes.into_iter().map(|(id, it)| (labels(attached, id), it)).collect();
    set_by_peer(&node.local.metrics.hint_bytes, &peers, |it, bytes| it.set(*bytes));
}

type PeerLabels = [(&'static str, String); 2];

fn labels(attached: &Attached, peer: NodeId) -> PeerLabels {
    let name = attached.members.set().get(peer).map(|member| member.name.clone());
    [("peer", peer.to_string()), ("peer_name", name.unwrap_or_else(|| peer.to_string()))]
}

/// Sets a figure of each peer, and removes those of nodes that are no longer peers.
fn set_by_peer<M: Default, F, Old>(
    family: &ByPeer<M>,
    peers: &[(PeerLabels, F)],
    set: impl Fn(&M, &F) -> Old,
) {
    family.clear();
    for (labels, figures) in peers {
        set(&family.get_or_create(labels), figures);
    }
}

/// Raises a counter to a total that another part of the node keeps.
fn raise(counter: &Counter, total: u64) {
    counter.inner().fetch_max(total, Ordering::Relaxed);
}
