//! Reports the state of this node and of the cluster.
//!
//! A node describes itself in one message, [`NodeReport`]. [`ReportService::status`] returns this
//! node's report without contacting other nodes. [`ReportService::cluster_overview`] requests the
//! report of every member and passes the responses to [`crate::health`].
//! `proto/coterie/v1/status.proto` documents the fields.

mod activities;
mod collect;
mod convergence;
mod gauges;
mod groups;
mod members;
mod sampler;
mod state;
mod usage;
mod view;
mod warnings;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::cluster::access::{Caller, RequiredAccess};
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::lifecycle::{Access, Hidden};
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::kv::RequestError;
use coterie_core::types::{Key, KeyspaceId, NodeId, PartitionId};
use coterie_proto::states::{HiddenReason, TaskKind};
use coterie_proto::v1::{
    CheckStopRequest, EngineReport, EventsResponse, HotKey, KeyspaceReport, NodeReport, Overview,
    OverviewRequest, Partition, Quorums, RingResponse, RingSummary, StopCheck, WideTag,
};
use coterie_proto::{KeyFields, select_key};
use futures_util::FutureExt;

use self::collect::ReportScope;
pub use self::state::ReportService;
pub(crate) use self::warnings::replication_mismatch_warning;
use crate::config::replication::format_quorum;
use crate::dispatcher::ClusterComponents;
use crate::health::judge;
use crate::health::replicas::group_of;
use crate::health::stop_check::{StopQuery, check_stop};
use crate::overview::events::{Severity, merge_events, new_event};
use crate::overview::{encode_report, finalize_report};
use crate::service::endpoints::addresses::ClientAddresses;
use crate::service::intact_replicas::IntactReplicas;
use crate::service::requests::find_keyspace;

/// How long a report waits for the Raft drivers. If one hangs, the report lists no replicas, so that
/// none of them counts as caught up. This is shorter than the time that the requester waits.
const REPLICA_REPORT_TIMEOUT: Duration = Duration::from_millis(800);

/// How often [`ReportService::wait_until_converged`] collects the reports of the members.
const CONVERGENCE_POLL_INTERVAL: Duration = Duration::from_millis(500);

impl ReportService {
    /// Registers the handler that responds to other nodes' requests for this node's report.
    pub(crate) fn serve_report_requests(self: &Arc<Self>) {
        let service = Arc::downgrade(self);
        self.dispatcher.reporter.get_or_init(|| {
            Box::new(move |body| {
                let service = service.upgrade()?;
                if body == usage::USAGE_REQUEST {
                    return Some(async move { usage::encode_local_usage(&service) }.boxed());
                }
                let scope = ReportScope::decode(body);
                Some(
                    async move { encode_report(&service.report_with_replicas(scope).await) }
                        .boxed(),
                )
            })
        });
    }

    /// Collects a report from every member, and returns the replicas that have their data.
    pub(super) async fn survey_intact_replicas(
        &self,
        attached: &ClusterComponents,
    ) -> IntactReplicas {
        let survey = collect::survey_members(self, attached, ReportScope::Summary).await;
        IntactReplicas::new(&survey.members, survey.groups)
    }

    /// Starts the background tasks that sample the node's counters and count its keys.
    pub(crate) fn start_sampling(self: &Arc<Self>) {
        let Some(attached) = self.cluster.attached() else { return };
        let name = &self.config.name;
        let text = format!("{name} started (version {})", env!("CARGO_PKG_VERSION"));
        let started = new_event(Severity::Info, "start", name, text);
        self.events.record(self.local.clock.corrected_wall_ms(), started);
        self.workers.spawn_restartable("load_sampling", &Arc::downgrade(self), sampler::run);
        self.workers
            .spawn("size_estimates", Arc::clone(&self.sizes).run(Arc::clone(&attached.ownership)));
        self.workers.spawn_restartable("quota_usage", &Arc::downgrade(self), usage::run);
    }

    /// Returns this node's report, including the details that it does not send to its peers. Does
    /// not contact other nodes.
    pub fn status(&self) -> NodeReport {
        let attached = self.cluster.require_cluster_components().ok();
        let mut report = self.node_report(ReportScope::Summary);
        let stuck = self.local.turns.stuck_groups(self.local.env.now());
        report.quorums = attached.map(|it| view::quorum_availability(self, it, &stuck));
        report.activities = activities::activity_statuses(self, attached);
        report.workers = self.workers.reports();
        report.hot_keys = self.hot_keys();
        report.wide_tags = self.wide_tags(|_, _| true);
        let mut warnings = warnings::fault_warnings(self, attached, report.quorums.as_ref());
        warnings.append(&mut report.warnings);
        report.warnings = warnings;
        finalize_report(&mut report);
        report
    }

    /// Like [`ReportService::status`], but includes only the hot keys and wide tags that the caller
    /// may read, and the client addresses that it can use.
    pub fn status_for_caller(&self, caller: Option<&Caller>) -> NodeReport {
        let mut status = self.status();
        let addresses = ClientAddresses::new(&self.cluster, caller);
        for member in &mut status.members {
            addresses.correct(&member.node_id, &mut member.client_address);
        }
        let may_read = |keyspace: KeyspaceId, prefix: &[u8]| {
            let required = RequiredAccess::Keys { keyspace, prefix, reads: true, writes: false };
            self.access.authorize(caller, required).is_ok()
        };
        status.hot_keys.retain(|hot| {
            let attached = self.cluster.require_cluster_components();
            let target = attached.and_then(|attached| find_keyspace(attached, &hot.keyspace));
            target.is_ok_and(|it| may_read(it.keyspace_id(), select_key(&hot.key, &hot.key_bytes)))
        });
        status.wide_tags = self.wide_tags(|keyspace, key| may_read(keyspace, key.as_bytes()));
        status
    }

    /// Collects a report from every member and summarizes the health of the cluster. Waits up to
    /// one second for a member that does not respond.
    pub async fn cluster_overview(&self, request: &OverviewRequest) -> Overview {
        let scope =
            if request.include_history { ReportScope::History } else { ReportScope::Summary };
        judge(collect::collect_facts(self, scope).await, request)
    }

    /// Like [`ReportService::cluster_overview`], but includes only the client addresses that the
    /// caller can use.
    pub async fn overview_for_caller(
        &self,
        request: &OverviewRequest,
        caller: Option<&Caller>,
    ) -> Overview {
        let mut overview = self.cluster_overview(request).await;
        let addresses = ClientAddresses::new(&self.cluster, caller);
        for member in &mut overview.nodes {
            addresses.correct(&member.node_id, &mut member.client_address);
        }
        overview
    }

    /// Waits until all owners of a quorum keyspace have every write that any of them has stored so
    /// far. Returns `false` if that is not confirmed within `max_wait`.
    pub async fn wait_until_converged(&self, keyspace: &str, max_wait: Duration) -> bool {
        let env = &self.local.env;
        let started = env.now();
        loop {
            let waited = env.now().since(started);
            let overview = self.cluster_overview(&OverviewRequest::default()).await;
            let convergence = overview.convergence.iter().find(|it| it.keyspace == keyspace);
            let lag = convergence.and_then(|it| it.lag_ms).map(Duration::from_millis);
            if lag.is_some_and(|lag| lag <= waited) {
                return true;
            }
            if env.now().since(started) + CONVERGENCE_POLL_INTERVAL >= max_wait {
                return false;
            }
            env.sleep_until(env.now() + CONVERGENCE_POLL_INTERVAL).await;
        }
    }

    /// Collects a report from every member, and decides whether a node can be stopped without making
    /// any keyspace unavailable.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] if no member matches, and [`RequestError::NotServing`] if this node
    /// does not belong to a cluster.
    pub async fn check_stop(&self, request: &CheckStopRequest) -> Result<StopCheck, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let local_id = attached.ownership.local_id;
        let node = match request.node.as_str() {
            "" => local_id,
            node => self.cluster.find_member(node)?,
        };
        let survey = collect::survey_members(self, attached, ReportScope::Summary).await;
        let state = self.cluster.require_system_state()?;
        let query = StopQuery {
            node,
            local_id,
            allows_unavoidable: request.allow_unavoidable,
            topology: &attached.topology.load(),
            state: &state,
        };
        Ok(check_stop(&survey, &query))
    }

    /// Collects the recent events of every member and merges them. Waits up to one second for a
    /// member that does not respond.
    pub async fn cluster_events(&self) -> EventsResponse {
        let mut logs = Vec::new();
        let mut missing = Vec::new();
        for member in collect::collect_facts(self, ReportScope::Events).await.into_members() {
            match member.report {
                Some(report) => logs.push((member.name, report.events)),
                None => missing.push(member.name),
            }
        }
        missing.sort();
        EventsResponse { events: merge_events(logs), missing }
    }

    /// Returns the members of the ring and the owners of each partition.
    pub fn ring_view(&self) -> RingResponse {
        let Some(attached) = self.cluster.attached() else {
            return RingResponse { ring: Some(RingSummary::default()), ..Default::default() };
        };
        let topology = attached.topology.load();
        let describe = |partition: PartitionId| {
            let primaries = topology.ring.primaries(partition);
            Partition {
                partition: partition.0.into(),
                primaries: primaries.iter().map(NodeId::to_string).collect(),
            }
        };
        RingResponse {
            ring: Some(members::ring_summary(attached)),
            members: members::describe_members(self, attached).into_values().collect(),
            assignments: partition_ids(topology.ring.partition_count()).map(describe).collect(),
        }
    }

    /// Returns how many partitions and shards have a quorum, or `None` until the node belongs to a
    /// cluster. Stuck shards count as available, so that a client's script cannot make the node
    /// fail its readiness check.
    pub fn partition_availability(&self) -> Option<Quorums> {
        let attached = self.cluster.require_cluster_components().ok()?;
        Some(view::quorum_availability(self, attached, &[]))
    }

    /// Returns all metrics in the OpenMetrics text format.
    pub fn metrics_text(&self) -> String {
        // Allow only one scrape at a time, because each scrape clears and repopulates some metric
        // families. A concurrent scrape could encode a partly populated family, and a counter would
        // then appear to have decreased.
        let _guard = self.local.metrics.scraping.lock();
        gauges::refresh_gauges(self);
        self.local.metrics.encode_open_metrics()
    }

    /// Like [`Self::node_report`], with the current state of this node's Raft replicas.
    async fn report_with_replicas(&self, scope: ReportScope) -> NodeReport {
        let env = &self.local.env;
        let mut replicas = match self.cluster.require_cluster_components() {
            Ok(attached) if scope != ReportScope::Events => tokio::select! { biased;
                replicas = attached.groups.gateway.replica_reports() => replicas,
                () = env.sleep_until(env.now() + REPLICA_REPORT_TIMEOUT) => Vec::new(),
            },
            _ => Vec::new(),
        };
        let stuck = self.local.turns.stuck_groups(env.now());
        for replica in &mut replicas {
            replica.stuck = stuck.contains(&group_of(replica));
        }
        let partial_loss = self.cluster.attached().and_then(members::describe_partial_loss);
        NodeReport { replica_reports: replicas, partial_loss, ..self.node_report(scope) }
    }

    /// Builds the report that this node sends to its peers. Never blocks on disk I/O, so that the
    /// node can still report when its disk is failing.
    fn node_report(&self, scope: ReportScope) -> NodeReport {
        let local = &self.local;
        // The cluster components (`attached`) are unavailable if this node has not joined a
        // cluster, was removed from the cluster, or can no longer trust its own identity. The
        // node's view of the cluster would then be stale, so the report omits that view.
        let attached = self.cluster.require_cluster_components().ok();
        let members = attached.map(|attached| members::describe_members(self, attached));
        let stored = self.keyspace_reports();
        let key_count = stored.iter().map(|keyspace| keyspace.key_count).sum();
        let data_bytes = stored.iter().map(|keyspace| keyspace.data_bytes).sum();
        let (keyspaces, hidden_keyspaces) =
            stored.into_iter().partition(|keyspace| keyspace.hidden_reason.is_none());
        let engine = local.store.engine_stats();
        let mut report = NodeReport {
            binary_version: env!("CARGO_PKG_VERSION").to_owned(),
            cluster_id: self.cluster_id(),
            node_id: local.identity.node_id().to_string(),
            name: self.config.name.clone(),
            incarnation: local.identity.incarnation().to_string(),
            serving: Some(self.cluster.readiness()),
            stop_announced: attached
                .is_some_and(|it| it.lifecycle.is_stop_announced.load(Ordering::Relaxed)),
            members: members.unwrap_or_default().into_values().collect(),
            ring: Some(attached.map(members::ring_summary).unwrap_or_default()),
            replication: Some(members::replication_status(self, attached)),
            warnings: warnings::general_warnings(self, attached),
            raft: Some(attached.map(|it| groups::raft_status(self, it)).unwrap_or_default()),
            concurrent_writes_discarded: local.metrics.concurrent_writes_discarded.get(),
            uptime_ms: local.env.now().0 / 1000,
            time_ms: local.clock.expiry_check_ms(),
            failed: local.health.failure_cause().is_some(),
            key_count,
            data_bytes,
            disk_used_bytes: engine.disk_bytes + local.committer.wal_stats().bytes,
            engine: engine.kind.map(|kind| EngineReport {
                name: kind.name().to_owned(),
                file_bytes: engine.disk_bytes,
                stored_bytes: engine.stored_bytes,
                cache_bytes: self.config.storage.engine_cache_bytes,
            }),
            disk_free_bytes: local.metrics.disk_free_bytes.get(),
            disk_reserve_bytes: local.metrics.disk_reserved_bytes.get(),
            disk_full: local.health.is_disk_full(),
            disk_stalled: local.health.is_disk_stalled(),
            clock_error_ms: local.clock.skew_ms(),
            sync: attached.map(convergence::sync_report),
            fallback_hint_count: local.hint_log.fallback_hint_count(),
            keyspaces,
            hidden_keyspaces,
            ..NodeReport::default()
        };
        let samples = self.samples.lock();
        report.disk_sync_us = samples.history.sync_latency_us();
        report.load = Some(samples.history.loads.back().cloned().unwrap_or_default());
        report.tasks.clone_from(&samples.tracker.tasks);
        // The last sample can precede the end of a transfer.
        let is_moving = |attached: &ClusterComponents| {
            let topology = attached.topology.load();
            topology.state.partition_map().unfinished_move_count(topology.state.partitions()) > 0
        };
        report
            .tasks
            .retain(|task| task.kind() != TaskKind::Transfer || attached.is_some_and(is_moving));
        match scope {
            ReportScope::Summary => {}
            ReportScope::History => {
                report.history = samples.history.loads.iter().cloned().collect();
            }
            ReportScope::Events => report.events = self.events.to_vec(),
        }
        report
    }

    /// Returns the cluster ID, or an empty string if the node has not joined a cluster.
    fn cluster_id(&self) -> String {
        self.local.identity.cluster_id().map(|id| id.to_string()).unwrap_or_default()
    }

    /// Returns the size and load of each keyspace on this node, including the hidden ones.
    fn keyspace_reports(&self) -> Vec<KeyspaceReport> {
        let Some(state) = self.cluster.system_state() else { return Vec::new() };
        let attached = self.cluster.attached();
        let local_size = |id| attached.map(|it| self.sizes.reported_size(&it.ownership, id));
        let now = self.local.env.now();
        let list_stats = attached.map(|attached| &attached.quorum.lists.stats);
        if let Some(stats) = list_stats {
            stats.retain(|keyspace| state.keyspace(keyspace).is_some());
        }
        let samples = self.samples.lock();
        let history = &samples.history;
        let reports = state.keyspaces().map(|keyspace| {
            let (partitions, size) = local_size(keyspace.id).unwrap_or_default();
            let kind = match keyspace.mode {
                Mode::Quorum => keyspace.id.merge_strategy().name(),
                Mode::Strong => keyspace.mode.name(),
            };
            let quorum =
                |level, count| (keyspace.mode == Mode::Quorum).then(|| format_quorum(level, count));
            KeyspaceReport {
                name: keyspace.name.clone(),
                kind: kind.to_owned(),
                replicas: keyspace.replication.factor,
                read_default: quorum(keyspace.regions.read_level, keyspace.replication.read_quorum),
                write_default: quorum(
                    keyspace.regions.write_level,
                    keyspace.replication.write_quorum,
                ),
                region_replicas: keyspace.regions.replicas.clone().into(),
                shards: keyspace.shards,
                partitions,
                key_count: size.keys,
                data_bytes: size.bytes,
                wide_tag_rows: self.sizes.wide_tag(keyspace.id).map_or(0, |tag| tag.rows),
                dead_rows_per_page: list_stats
                    .map_or(0, |stats| stats.heavy_page_dead_rows(keyspace.id, now)),
                load: Some(history.by_keyspace.get(&keyspace.name).cloned().unwrap_or_default()),
                read_only: keyspace.access.level == Access::ReadOnly,
                hidden_reason: hidden_reason(keyspace).map(String::from),
                purge_at_ms: keyspace.trashed().map(|trashed| trashed.purge_ms()),
            }
        });
        reports.collect()
    }

    /// Returns the wide tags on this node whose first key `is_visible` accepts.
    fn wide_tags(&self, is_visible: impl Fn(KeyspaceId, &Key) -> bool) -> Vec<WideTag> {
        let Some(state) = self.cluster.system_state() else { return Vec::new() };
        let tags = state.visible_keyspaces().filter_map(|keyspace| {
            let size = self.sizes.wide_tag(keyspace.id)?;
            is_visible(keyspace.id, &size.key).then(|| WideTag {
                keyspace: keyspace.name.clone(),
                tag: size.tag().escape_ascii().to_string(),
                row_count: size.rows,
            })
        });
        tags.collect()
    }

    /// Returns the most frequently requested keys on this node, with their request rates.
    fn hot_keys(&self) -> Vec<HotKey> {
        let state = self.cluster.system_state();
        let name_of = |id: KeyspaceId| Some(state.as_ref()?.visible_keyspace(id)?.name.clone());
        let report = self.local.hot_keys.hottest_keys(self.local.env.now());
        let hot_keys =
            report.into_iter().filter_map(|(keyspace, key, requests_per_second, share)| {
                let share_percent = (share * 100.0).round() as u32;
                let keyspace = name_of(keyspace)?;
                let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
                Some(HotKey { keyspace, key, key_bytes, requests_per_second, share_percent })
            });
        hot_keys.collect()
    }
}

/// Returns the value of `KeyspaceReport.hidden_reason`.
fn hidden_reason(keyspace: &Keyspace) -> Option<HiddenReason> {
    Some(match keyspace.hidden.as_ref()? {
        Hidden::Trash(_) => HiddenReason::Trash,
        Hidden::Filling(_) if keyspace.takeover.is_some() => HiddenReason::Filling,
        Hidden::Filling(_) => HiddenReason::Stopped,
    })
}
