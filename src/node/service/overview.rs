//! Builds the cluster overview from this node's report and the reports of the other members.
//!
//! A background task samples the node's counters every two seconds. Everything else is read on
//! demand.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use parking_lot::Mutex;

use crate::backup::BackupProgress;
use crate::node::context::status::MemberStatus;
use crate::node::service::report::{self, quorums};
use crate::node::service::{ClusterComponents, Node};
use crate::overview::load::{CounterSample, SAMPLE_INTERVAL};
use crate::overview::tasks::TaskSample;
use crate::overview::{KeyspaceReport, NodeReport, Overview};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::message::{Message, OpaqueMessage, TrafficClass};
use crate::protocol::system::keyspace::Mode;
use crate::types::NodeId;

/// How long to wait for a member's report.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// The first protocol version that supports report requests.
const MIN_REPORT_VERSION: ProtocolVersion = ProtocolVersion(11);

/// The body of a report request that also asks for the node's load history. With any other body,
/// the history is omitted.
const WITH_HISTORY: &[u8] = b"history";

impl Node {
    /// Collects a report from every member and summarizes the health of the cluster. Waits up to
    /// one second for a member that does not respond.
    pub(crate) async fn cluster_overview(&self, with_history: bool) -> Overview {
        let cluster = self.local.identity.get().cluster;
        let mut overview = Overview {
            cluster_id: cluster.map(|cluster| cluster.cluster_id.to_string()).unwrap_or_default(),
            reported_by: self.config.name.clone(),
            ..Overview::default()
        };
        if let Ok(attached) = self.require_cluster_components() {
            let members = report::member_statuses(self, attached);
            let ids: Vec<NodeId> = members.iter().map(|member| member.node_id).collect();
            let reports = members
                .into_iter()
                .map(|member| self.fetch_member_report(attached, member, with_history));
            overview.nodes = join_all(reports).await;
            // Compute quorum availability from the node reports that were just fetched, so that it
            // agrees with the node states shown in the overview.
            let ids_where = |predicate: fn(&NodeReport) -> bool| {
                let matching = ids.iter().zip(&overview.nodes).filter(|(_, node)| predicate(node));
                matching.map(|(id, _)| *id).collect()
            };
            let up = ids_where(|node| node.state == "up");
            let writers = ids_where(|node| node.state == "up" && !node.disk_full && !node.failed);
            let (quorums, degraded) =
                quorums::quorum_availability_among(self, attached, up, writers);
            let topology = attached.topology.load();
            overview = Overview {
                epoch: topology.epoch.0,
                protocol_version: topology.state.version().0,
                partitions: quorums.partitions,
                partitions_readable: quorums.readable,
                partitions_writable: quorums.writable,
                degraded,
                ..overview
            };
        }
        let local_id = self.local.identity.node_id().to_string();
        if !overview.nodes.iter().any(|node| node.node_id == local_id) {
            overview.nodes.push(self.local_report(with_history));
        }
        overview.aggregate_reports(&local_id);
        overview
    }

    /// Returns the overview entry for `member`. The entry combines what this node knows about the
    /// member with the member's own report, if the member responds.
    async fn fetch_member_report(
        &self,
        attached: &ClusterComponents,
        member: MemberStatus,
        with_history: bool,
    ) -> NodeReport {
        let id = member.node_id;
        let version = attached
            .members
            .discovered_node(id)
            .map(|sighting| sighting.metadata.max_protocol_version);
        let (state, report) = match version {
            _ if member.is_self => ("up", Some(self.local_report(with_history))),
            _ if !member.connected => ("down", None),
            Some(older) if older < MIN_REPORT_VERSION => ("up", None),
            _ => {
                let body = Bytes::from_static(if with_history { WITH_HISTORY } else { b"" });
                let message = |request| Message::Report(OpaqueMessage { request, body });
                let reply = match attached.calls.send(id, TrafficClass::Client, message) {
                    Ok(call) => attached.calls.wait_for_reply(call, REPORT_TIMEOUT).await,
                    Err(rejection) => Err(rejection),
                };
                match reply {
                    Ok(Message::ReportReply(reply)) => ("up", NodeReport::from_bytes(&reply.body)),
                    _ if attached.transport.is_connected(id) => ("silent", None),
                    _ => ("down", None),
                }
            }
        };
        NodeReport {
            node_id: id.to_string(),
            name: member.name,
            zone: member.zone,
            client_address: member.client_address.to_string(),
            state: state.to_owned(),
            ring_state: member.ring_state.to_owned(),
            partitions: member.partitions,
            down_for_ms: attached.members.downtime_of(id).map(|time| time.as_millis() as u64),
            protocol_version: version.map_or(0, |protocol| protocol.0),
            ..report.unwrap_or_default()
        }
    }

    /// Builds this node's report. Never blocks on disk I/O, so that the node can still report when
    /// its disk is failing.
    fn local_report(&self, with_history: bool) -> NodeReport {
        let local = &self.local;
        let serving = self.readiness();
        let facts = self.initial_gossip_metadata();
        let attached = self.require_cluster_components().ok();
        let keyspaces = self.keyspace_reports();
        let (history, tracker) = &*self.samples.lock();
        let local_id = local.identity.node_id();
        let connected = attached.iter().flat_map(|attached| attached.transport.peer_stats());
        let connected: Vec<_> =
            connected.filter(|(id, traffic)| traffic.connected && *id != local_id).collect();
        let is_slow = |id| {
            attached.is_some_and(|components| {
                components.coordinator.latencies.summary(id, local.env.now()).slow
            })
        };
        let hints = local.hint_log.stats_by_target().into_iter();
        NodeReport {
            node_id: local_id.to_string(),
            name: facts.name,
            zone: facts.zone,
            client_address: facts.client_address.to_string(),
            state: "up".to_owned(),
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            protocol_version: facts.max_protocol_version.0,
            uptime_ms: local.env.now().0 / 1000,
            ready: serving.ready,
            reason: if serving.ready { String::new() } else { serving.reason },
            failed: local.health.failure_cause().is_some(),
            keys: keyspaces.iter().map(|keyspace| keyspace.keys).sum(),
            data_bytes: keyspaces.iter().map(|keyspace| keyspace.data_bytes).sum(),
            disk_used_bytes: local.store.engine_stats().disk_bytes
                + local.committer.wal_stats().bytes,
            disk_free_bytes: local.metrics.disk_free_bytes.get(),
            disk_reserve_bytes: local.live.disk_reserve_bytes.get(),
            disk_full: local.health.is_disk_full(),
            disk_sync_us: history.sync_latency_us(),
            clock_error_ms: local.clock.skew_ms(),
            load: Some(history.loads.back().cloned().unwrap_or_default()),
            keyspaces,
            warnings: report::warnings_for_overview(self, attached),
            connected_peers: connected.iter().map(|(id, _)| id.to_string()).collect(),
            slow_peers: connected
                .iter()
                .filter(|(id, _)| is_slow(*id))
                .map(|(id, _)| id.to_string())
                .collect(),
            hint_bytes_by_target: hints
                .map(|backlog| (backlog.target.to_string(), backlog.bytes))
                .collect(),
            tasks: tracker.tasks.clone(),
            history: history.loads.iter().filter(|_| with_history).cloned().collect(),
            ..NodeReport::default()
        }
    }

    /// Returns the size and load of each keyspace on this node.
    pub(crate) fn keyspace_reports(&self) -> Vec<KeyspaceReport> {
        let Some(state) = self.system_state() else { return Vec::new() };
        let sizes = self.sizes.sizes_by_keyspace();
        let (history, _) = &*self.samples.lock();
        let reports = state.keyspaces().map(|keyspace| {
            let (partitions, size) = sizes.get(&keyspace.id).copied().unwrap_or_default();
            let kind = match keyspace.mode {
                Mode::Quorum => keyspace.id.merge_strategy().name(),
                Mode::Strong => keyspace.mode.name(),
            };
            KeyspaceReport {
                name: keyspace.name.clone(),
                kind: kind.to_owned(),
                replicas: keyspace.replication.factor,
                partitions,
                keys: size.keys,
                data_bytes: size.bytes,
                load: Some(history.by_keyspace.get(&keyspace.name).cloned().unwrap_or_default()),
            }
        });
        reports.collect()
    }

    /// Registers the handler that responds to other nodes' requests for this node's overview
    /// report. Also starts the background tasks that sample the node's counters and count its keys.
    pub(crate) fn start_overview_reporting(self: &Arc<Self>) {
        let Some(attached) = self.dispatcher.attached.get() else { return };
        let node = Arc::downgrade(self);
        self.dispatcher.reporter.get_or_init(|| {
            Box::new(move |body| {
                Some(node.upgrade()?.local_report(body == WITH_HISTORY).to_bytes())
            })
        });
        self.tasks.spawn_until_stop(run_counter_and_task_sampler(Arc::downgrade(self)));
        self.tasks.spawn_until_stop(Arc::clone(&self.sizes).run(Arc::clone(&attached.ownership)));
    }

    /// Registers a backup operation so that the cluster overview shows its progress. The operation
    /// disappears from the overview when the caller drops `progress`.
    pub(crate) fn track_backup(&self, kind: &'static str, progress: &Arc<Mutex<BackupProgress>>) {
        self.backup_runs.lock().push((kind, Arc::downgrade(progress)));
    }

    fn sample_counters_and_tasks(&self) {
        let metrics = &self.local.metrics;
        let now = self.local.env.now();
        let counters = CounterSample {
            sampled_at: now,
            requests: metrics.requests_by_keyspace().into_iter().collect(),
            syncs: metrics.wal_sync_totals(),
            is_syncing: self.local.committer.wal.is_locked(),
        };
        let readings = self
            .require_cluster_components()
            .map(|attached| self.task_progress(attached))
            .unwrap_or_default();
        let (history, tracker) = &mut *self.samples.lock();
        history.record_sample(counters);
        tracker.record_samples(now, readings);
    }

    /// Returns the progress of all long-running operations, such as partition transfers, repairs
    /// and backups.
    fn task_progress(&self, attached: &ClusterComponents) -> Vec<TaskSample> {
        let metrics = &self.local.metrics;
        let topology = attached.topology.load();
        let cluster_task = |kind, unit, remaining: usize, bytes| TaskSample {
            kind,
            unit,
            remaining: remaining as u64,
            bytes,
            ..TaskSample::default()
        };
        let local_task = |kind, unit, (remaining, total): (u64, u64), bytes| {
            let node = self.config.name.clone();
            TaskSample { kind, node, unit, remaining, total, bytes, ..TaskSample::default() }
        };
        let moving =
            topology.state.partition_map().unfinished_move_count(topology.state.partitions());
        let groups = self.transfer_progress().map_or(0, |transfers| transfers.groups);
        let refills = self.local.health.is_rebuilding().then(|| attached.refill.refill_progress());
        let refill = refills.map_or((0, 0), |(done, total)| ((total - done) as u64, total as u64));
        let is_drained = topology.drained.contains(&attached.ownership.local_id);
        let led = if is_drained { metrics.groups_led.get() } else { 0 };
        let repaired = metrics.anti_entropy_tree_bytes.get() + metrics.anti_entropy_row_bytes.get();
        let mut readings = vec![
            cluster_task("transfer", "partitions", moving, metrics.transfer_bytes.get()),
            cluster_task("group_move", "groups", groups, 0),
            local_task("refill", "transfers", refill, metrics.refill_bytes.get()),
            local_task("drain", "leaders", (led, 0), 0),
            local_task(
                "repair",
                "comparisons",
                attached.anti_entropy.repair_comparisons_left(),
                repaired,
            ),
        ];
        self.backup_runs.lock().retain(|(kind, progress)| {
            let Some(progress) = progress.upgrade() else { return false };
            let BackupProgress { name, parts, parts_done, bytes, .. } = progress.lock().clone();
            let counts = (parts.saturating_sub(parts_done), parts);
            readings.push(TaskSample { name, ..local_task(kind, "partitions", counts, bytes) });
            true
        });
        readings
    }
}

async fn run_counter_and_task_sampler(node: Weak<Node>) {
    while let Some(node) = node.upgrade() {
        node.sample_counters_and_tasks();
        let sleep = node.local.env.sleep_until(node.local.env.now() + SAMPLE_INTERVAL);
        drop(node);
        sleep.await;
    }
}
