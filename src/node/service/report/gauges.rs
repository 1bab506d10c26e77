//! Metrics that are read from the node's components at scrape time, rather than updated as events
//! occur.

use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::types::NodeId;
use coterie_proto::states::HiddenReason;
use coterie_proto::v1::{KeyspaceReport, Overview, OverviewRequest};
use prometheus_client::metrics::counter::Counter;

use crate::context::workers::WorkerState;
use crate::dispatcher::ClusterComponents;
use crate::health::judge;
use crate::service::report::ReportService;
use crate::service::report::collect::local_facts;
use crate::service::report::view::quorum_availability;
use crate::service::report::warnings::visible_shortages;
use crate::telemetry::{ByPeer, Condition, FloatGauge, IntGauge};
use crate::topology::Topology;

/// Refreshes all scrape-time metrics.
pub(super) fn refresh_gauges(service: &ReportService) {
    let metrics = &service.local.metrics;
    let local = &service.local;
    let wal = local.committer.wal_stats();
    metrics.wal_bytes.set(wal.bytes);
    raise_counter_to(&metrics.wal_syncs, wal.syncs);
    refresh_client_gauges(service);
    refresh_keyspace_size_gauges(service);
    refresh_quota_metrics(service);
    refresh_worker_metrics(service);
    metrics.wal_queue_rows.set(local.committer.queued_record_count() as u64);
    let group_logs = local.committer.group_logs.lock();
    metrics.group_log_entries.set(group_logs.entry_count() as u64);
    metrics.group_log_bytes.set(group_logs.entry_bytes() as u64);
    drop(group_logs);
    metrics.group_archive_bytes.set(local.committer.archive.size_bytes());
    let memtable_bytes = local.store.unflushed_bytes();
    metrics.memtable_bytes.set(memtable_bytes as u64);
    metrics.memory_limit_bytes.set(service.config.memory.unwrap_or(0));
    let engine = local.store.engine_stats();
    metrics.engine_disk_bytes.set(engine.disk_bytes);
    metrics.engine_reclaimable_bytes.set(engine.reclaimable_bytes);
    metrics.engine_reusable_bytes.set(engine.reusable_bytes);
    raise_counter_to(&metrics.engine_stalls, engine.stalls);
    raise_counter_to(&metrics.engine_compactions, engine.compactions);
    raise_counter_to(&metrics.engine_cache_hits, engine.cache_hits);
    raise_counter_to(&metrics.engine_cache_misses, engine.cache_misses);
    let read_bytes = local.store.read_bytes();
    raise_counter_to(&metrics.engine_read_bytes, read_bytes.total);
    raise_counter_to(&metrics.engine_journal_read_bytes, read_bytes.journal);
    metrics.engine_compaction_shortfall_bytes.set(engine.compaction_shortfall_bytes);
    let hottest = local.hot_keys.hottest_key_request_rate(local.env.now());
    metrics.hottest_key_requests_per_second.set(hottest);
    metrics.watches_open.set(service.watches.open_count() as u64);
    raise_counter_to(&metrics.corrupt_rows, local.store.corrupt_read_count());
    let (lines, lost) =
        service.audit.log().map(|audit| audit.queued_and_dropped_line_counts()).unwrap_or_default();
    raise_counter_to(&metrics.audit_lines, lines);
    raise_counter_to(&metrics.audit_lines_lost, lost);
    metrics.clock_error_seconds.set(local.clock.skew_ms().unsigned_abs() as f64 / 1000.0);
    metrics.fallback_hints.set(local.hint_log.fallback_hint_count());
    let overview = judge(local_facts(service), &OverviewRequest::default());
    refresh_condition_gauge(service, &overview);
    refresh_convergence_gauge(service, &overview);
    refresh_availability_gauge(service, &overview);
    let version = ("version", env!("CARGO_PKG_VERSION").to_owned());
    let build = [version, ("protocol", ProtocolVersion::NEWEST.to_string())];
    metrics.build_info.get_or_create(&build).set(1);
    if let Some(attached) = service.cluster.attached() {
        refresh_cluster_gauges(service, attached);
    }
}

/// Exports what `coterie status` would report if it had only this node's report.
///
/// Every node runs the same diagnosis, so together the nodes export the conditions of the whole
/// cluster, and a scrape does not depend on any other node. Comparisons between nodes, such as of
/// their versions, are left to the alert rules.
fn refresh_condition_gauge(service: &ReportService, overview: &Overview) {
    let gauge = &service.local.metrics.condition;
    let set = |condition: &str, member: &str, value: u64| {
        let labels = [("condition", condition.to_owned()), ("member", member.to_owned())];
        gauge.get_or_create(&labels).set(value);
    };
    gauge.clear();
    let findings = || overview.findings.iter().chain(&overview.recommendations);
    for finding in findings() {
        if finding.nodes.is_empty() {
            set(&finding.kind, "", 1);
        }
        finding.nodes.iter().for_each(|member| set(&finding.kind, member, 1));
    }
    for condition in Condition::ALL {
        // One node cannot determine whether the versions agree, so it exports no value.
        let is_known = condition != Condition::Versions;
        if is_known && findings().all(|finding| finding.kind != condition.name()) {
            set(condition.name(), "", 0);
        }
    }
}

/// Exports this node's part of each keyspace's lag, which is the maximum over all nodes.
fn refresh_convergence_gauge(service: &ReportService, overview: &Overview) {
    let gauge = &service.local.metrics.keyspace_convergence_lag_seconds;
    gauge.clear();
    for convergence in &overview.convergence {
        let seconds = convergence.lag_ms.map_or(f64::INFINITY, |ms| ms as f64 / 1000.0);
        gauge.get_or_create(&[("keyspace", convergence.keyspace.clone())]).set(seconds);
    }
}

/// Exports the availability of each keyspace for the requests that this node coordinates.
fn refresh_availability_gauge(service: &ReportService, overview: &Overview) {
    let gauge = &service.local.metrics.keyspace_unavailable_partitions;
    gauge.clear();
    for keyspace in &overview.availability {
        for (access, available) in [("read", keyspace.readable), ("write", keyspace.writable)] {
            let labels = [("keyspace", keyspace.keyspace.clone()), ("access", access.to_owned())];
            gauge.get_or_create(&labels).set(u64::from(keyspace.partitions - available));
        }
    }
}

fn refresh_worker_metrics(service: &ReportService) {
    let metrics = &service.local.metrics;
    metrics.worker_progress_age_seconds.clear();
    for worker in service.workers.reports() {
        let labels = [("worker", worker.name)];
        let is_stalled = worker.state == WorkerState::Stalled.name();
        metrics.worker_stalled.get_or_create(&labels).set(u64::from(is_stalled));
        raise_counter_to(&metrics.worker_errors.get_or_create(&labels), worker.error_count);
        for (gauge, age_ms) in [
            (&metrics.worker_progress_age_seconds, worker.progress_age_ms),
            (&metrics.worker_last_error_age_seconds, worker.last_error_age_ms),
        ] {
            if let Some(age_ms) = age_ms {
                gauge.get_or_create(&labels).set(age_ms as f64 / 1000.0);
            }
        }
    }
}

fn refresh_keyspace_size_gauges(service: &ReportService) {
    let keys = &service.local.metrics.keyspace_keys;
    let bytes = &service.local.metrics.keyspace_bytes;
    let wide_tag_rows = &service.local.metrics.keyspace_wide_tag_rows;
    wide_tag_rows.clear();
    keys.clear();
    bytes.clear();
    let read_only = &service.local.metrics.keyspace_read_only;
    read_only.clear();
    let reports = service.keyspace_reports();
    refresh_hidden_keyspace_gauges(service, &reports);
    for keyspace in reports.into_iter().filter(|keyspace| keyspace.hidden_reason.is_none()) {
        let labels = [("keyspace", keyspace.name)];
        read_only.get_or_create(&labels).set(u64::from(keyspace.read_only));
        keys.get_or_create(&labels).set(keyspace.key_count);
        bytes.get_or_create(&labels).set(keyspace.data_bytes);
        wide_tag_rows.get_or_create(&labels).set(keyspace.wide_tag_rows);
    }
    let tombstones = &service.local.metrics.keyspace_tombstones;
    let shares = &service.local.metrics.keyspace_share_ratio;
    tombstones.clear();
    shares.clear();
    let sizes = service.sizes.sizes_by_keyspace();
    let Some(state) = service.cluster.system_state() else { return };
    for keyspace in state.visible_keyspaces() {
        let labels = [("keyspace", keyspace.name.clone())];
        let (partitions, size) = sizes.get(&keyspace.id).copied().unwrap_or_default();
        tombstones.get_or_create(&labels).set(size.tombstones);
        let total = state.partitioning_of(keyspace).partition_count();
        shares.get_or_create(&labels).set(f64::from(partitions) / f64::from(total));
    }
}

fn refresh_hidden_keyspace_gauges(service: &ReportService, reports: &[KeyspaceReport]) {
    let metrics = &service.local.metrics;
    for reason in [HiddenReason::Trash, HiddenReason::Filling, HiddenReason::Stopped] {
        let hidden = reports.iter().filter(|keyspace| keyspace.is_hidden_as(reason));
        let labels = [("reason", reason.to_string())];
        metrics.hidden_keyspaces.get_or_create(&labels).set(hidden.clone().count() as u64);
        let bytes = hidden.map(|keyspace| keyspace.data_bytes).sum();
        metrics.hidden_keyspace_bytes.get_or_create(&labels).set(bytes);
    }
}

fn refresh_quota_metrics(service: &ReportService) {
    let metrics = &service.local.metrics;
    metrics.keyspace_quota_bytes.clear();
    metrics.keyspace_quota_used_bytes.clear();
    metrics.evicted_keys.clear();
    let Some(state) = service.cluster.system_state() else { return };
    let quotas = &service.local.quotas;
    for (id, evicted_keys) in quotas.locally_evicted_keys() {
        let Some((keyspace, usage)) = state.visible_keyspace(id).zip(quotas.usage(id)) else {
            continue;
        };
        let labels = [("keyspace", keyspace.name.clone())];
        metrics.keyspace_quota_bytes.get_or_create(&labels).set(usage.quota.max_bytes);
        metrics.keyspace_quota_used_bytes.get_or_create(&labels).set(usage.used_bytes);
        metrics.evicted_keys.get_or_create(&labels).inc_by(evicted_keys);
    }
}

fn refresh_client_gauges(service: &ReportService) {
    let metrics = &service.local.metrics;
    let clients = &service.clients;
    metrics.client_connections.set(clients.open_and_idle_counts().0 as u64);
    raise_counter_to(&metrics.client_connections_closed, clients.closed_connection_count());
    metrics.client_connections_limit.set(clients.limit() as u64);
    let memory = &service.local.admission.memory;
    let pools = [&clients.pending, &memory.watch_events, &memory.pubsub_messages];
    metrics.pending_bytes.set(pools.iter().map(|pool| pool.used_bytes() as u64).sum());
    let rejections = clients.pending.rejected_count() + memory.watch_events.rejected_count();
    raise_counter_to(&metrics.pending_bytes_rejections, rejections);
}

fn refresh_cluster_gauges(service: &ReportService, attached: &ClusterComponents) {
    let metrics = &service.local.metrics;
    let topology = attached.topology.load();
    let waiting = service.local.admission.requests_in_flight();
    metrics.requests_in_flight.set(waiting as u64);
    let active = attached.quorum.coordinator.operations_in_flight();
    metrics.requests_awaiting_replicas.set(active.saturating_sub(waiting) as u64);
    metrics.members.set(topology.members.len() as u64);
    metrics.members_up.set(topology.up.len() as u64);
    refresh_missing_replicas_gauge(service, &topology);
    metrics.ring_epoch.set(topology.epoch.0);
    metrics.drained.set(u64::from(topology.drained.contains(&attached.ownership.local_id)));
    let quorums = quorum_availability(service, attached, &[]);
    let available = quorums.readable.min(quorums.writable);
    metrics.partitions_without_quorum.set(u64::from(quorums.partitions - available));
    metrics.shards_without_quorum.set(u64::from(quorums.shards - quorums.available_shards));
    let moving = service
        .cluster
        .system_state()
        .map_or(0, |state| state.partition_map().unfinished_move_count(state.partitions()));
    metrics.partitions_moving.set(moving as u64);
    raise_counter_to(
        &metrics.peer_protocol_violations,
        service.local.health.protocol_violation_count(),
    );
    let gossip = attached.members.gossip_health();
    raise_counter_to(&metrics.gossip_restarts, gossip.restarts);
    raise_counter_to(&metrics.gossip_datagrams_rejected, gossip.rejected);
    metrics.reap_paused_partitions.set(attached.quorum.reaper.paused_partitions().count as u64);
    metrics
        .reap_floor_timestamp_seconds
        .set(attached.quorum.reaper.oldest_floor().wall_ms() / 1000);
    refresh_listing_counters(service, attached);
    refresh_backup_gauges(service);
    refresh_hint_gauges(service, attached);
    refresh_peer_gauges(service, attached);
}

fn refresh_missing_replicas_gauge(service: &ReportService, topology: &Topology) {
    let gauge = &service.local.metrics.keyspace_missing_replicas;
    gauge.clear();
    for shortage in visible_shortages(&topology.state) {
        let count = u64::from(shortage.missing_replicas());
        gauge.get_or_create(&[("keyspace", shortage.keyspace)]).inc_by(count);
    }
    for keyspace in topology.state.visible_keyspaces() {
        let replicas = u64::from(keyspace.replication.factor);
        let missing = replicas.saturating_sub(fewest_live_replicas(topology, keyspace) as u64);
        // The shortage is larger while a node that is leaving still has its replicas.
        let series = gauge.get_or_create(&[("keyspace", keyspace.name.clone())]);
        series.set(missing.max(series.get()));
    }
}

/// Returns the lowest number of live replicas among the partitions or shards of a keyspace.
fn fewest_live_replicas(topology: &Topology, keyspace: &Keyspace) -> usize {
    let is_live = |node: &&NodeId| topology.is_up_with_its_data(**node);
    let fewest = match topology.placement(keyspace.id) {
        Some(placement) => partition_ids(topology.ring.partition_count())
            .map(|partition| placement.current_owners(partition).iter().filter(is_live).count())
            .min(),
        None => keyspace
            .groups()
            .filter_map(|group| topology.state.groups().get(&group))
            .map(|group| group.replicas.values().filter(is_live).count())
            .min(),
    };
    fewest.unwrap_or(0)
}

fn refresh_listing_counters(service: &ReportService, attached: &ClusterComponents) {
    let metrics = &service.local.metrics;
    metrics.list_dead_rows.clear();
    metrics.list_runs.clear();
    metrics.list_resolved_keys.clear();
    let topology = attached.topology.load();
    for keyspace in topology.state.visible_keyspaces() {
        let labels = [("keyspace", keyspace.name.clone())];
        let total = attached.quorum.lists.stats.total(keyspace.id);
        metrics.list_dead_rows.get_or_create(&labels).inc_by(total.dead_rows);
        metrics.list_runs.get_or_create(&labels).inc_by(total.runs);
        metrics.list_resolved_keys.get_or_create(&labels).inc_by(total.resolved_keys);
    }
}

fn refresh_backup_gauges(service: &ReportService) {
    let ages = &service.local.metrics.backup_age_seconds;
    let now_ms = service.local.clock.corrected_wall_ms();
    ages.clear();
    let state = service.cluster.system_state();
    for (destination, schedule) in state.iter().flat_map(|state| &state.backups().schedules) {
        let Some(last_success_ms) = schedule.last_success_ms else { continue };
        let age_ms = now_ms.saturating_sub(last_success_ms);
        ages.get_or_create(&[("destination", destination.clone())]).set(age_ms / 1000);
    }
}

fn refresh_peer_gauges(service: &ReportService, attached: &ClusterComponents) {
    let metrics = &service.local.metrics;
    let now = service.local.env.now();
    // Remove the time series of nodes that are no longer peers.
    metrics.peer_slow.clear();
    metrics.peer_baseline_round_trip_seconds.clear();
    metrics.peer_read_latency_seconds.clear();
    metrics.peer_write_latency_seconds.clear();
    metrics.peer_connected.clear();
    metrics.peer_messages_sent.clear();
    metrics.peer_messages_received.clear();
    metrics.peer_frames_sent.clear();
    metrics.peer_bytes_sent.clear();
    metrics.peer_queued_messages.clear();
    metrics.peer_uncompressed_bytes_sent.clear();
    metrics.peer_compressed_bytes_sent.clear();
    for (id, stats) in attached.transport.peer_stats() {
        let peer = peer_labels(attached, id);
        let set = |family: &ByPeer<IntGauge>, value: u64| family.get_or_create(&peer).set(value);
        let add = |family: &ByPeer<Counter>, total: u64| family.get_or_create(&peer).inc_by(total);
        let set_seconds = |family: &ByPeer<FloatGauge>, time: Duration| {
            family.get_or_create(&peer).set(time.as_secs_f64())
        };
        let latency = attached.quorum.coordinator.latency_summary(id, now);
        set(&metrics.peer_slow, latency.slow.into());
        set_seconds(&metrics.peer_baseline_round_trip_seconds, latency.baseline);
        set_seconds(&metrics.peer_read_latency_seconds, latency.read.unwrap_or_default());
        set_seconds(&metrics.peer_write_latency_seconds, latency.write.unwrap_or_default());
        set(&metrics.peer_connected, stats.connected.into());
        set(&metrics.peer_queued_messages, stats.queued.iter().sum::<usize>() as u64);
        add(&metrics.peer_messages_sent, stats.messages_sent);
        add(&metrics.peer_messages_received, stats.messages_received);
        add(&metrics.peer_frames_sent, stats.frames_sent);
        add(&metrics.peer_bytes_sent, stats.bytes_sent);
        if stats.uncompressed_bytes_sent > 0 {
            add(&metrics.peer_uncompressed_bytes_sent, stats.uncompressed_bytes_sent);
            add(&metrics.peer_compressed_bytes_sent, stats.compressed_bytes_sent);
        }
    }
}

/// Updates the gauge that reports how many bytes of hints this node stores for each other node.
/// Members for which it stores no hints are reported as 0.
fn refresh_hint_gauges(service: &ReportService, attached: &ClusterComponents) {
    let topology = attached.topology.load();
    let gauge = &service.local.metrics.hint_bytes;
    gauge.clear();
    for peer in topology.members.iter().filter(|id| **id != attached.ownership.local_id) {
        gauge.get_or_create(&peer_labels(attached, *peer)).set(0);
    }
    for backlog in service.local.hint_log.stats_by_target() {
        gauge.get_or_create(&peer_labels(attached, backlog.target)).set(backlog.bytes);
    }
}

fn peer_labels(attached: &ClusterComponents, peer: NodeId) -> [(&'static str, String); 2] {
    let name = attached.members.member_set().get(peer).map(|member| member.name.clone());
    [("peer", peer.to_string()), ("peer_name", name.unwrap_or_else(|| peer.to_string()))]
}

/// Raises a Prometheus counter to `total`, a running count that another component maintains. The
/// counter never decreases.
fn raise_counter_to(counter: &Counter, total: u64) {
    counter.inner().fetch_max(total, Ordering::Relaxed);
}
