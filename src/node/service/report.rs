//! Builds the status types of [`crate::node::context::status`] from a running node.

mod gauges;
mod groups;
mod owners;
pub(super) mod quorums;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::config::Replication;
use crate::config::units::human_size;
use crate::net::transport::DiscoveryHealth;
use crate::node::context::status::{
    ActivityStatus, HotKey, MemberStatus, NodeStatus, PartitionView, QuorumAvailability,
    ReplicationStatus, RingSummary, RingView,
};
use crate::node::service::upgrade;
use crate::node::service::{ClusterComponents, Node};
use crate::node::topology::{Placement, Topology};
use crate::protocol::access::{Caller, RequiredAccess};
use crate::protocol::membership::Member;
use crate::protocol::system::keyspace::DEFAULT_KEYSPACE_NAME;
use crate::protocol::system::partition_map::partition_ids;
use crate::protocol::system::state::RingState;
use crate::telemetry::process::resident_bytes;
use crate::types::{GroupId, KeyspaceId, NodeId, PartitionId};

impl Node {
    /// Returns everything that `coterie status` shows.
    pub fn status(&self) -> NodeStatus {
        // The cluster components (`attached`) are unavailable if this node has not joined a
        // cluster, was removed from the cluster, or can no longer trust its own identity. The
        // node's view of the cluster would then be stale, so the status omits that view.
        let attached = self.require_cluster_components().ok();
        let quorums = attached.map(|attached| quorums::quorum_availability(self, attached));
        let quorum_warning = quorums
            .as_ref()
            .filter(|quorums| !quorums.is_fully_available())
            .map(QuorumAvailability::to_string);
        NodeStatus {
            binary_version: env!("CARGO_PKG_VERSION"),
            cluster_id: self.local.identity.get().cluster.map(|cluster| cluster.cluster_id),
            node_id: self.local.identity.node_id(),
            name: self.config.name.clone(),
            incarnation: self.local.identity.incarnation(),
            serving: self.readiness(),
            quorums,
            members: attached.map(|attached| member_statuses(self, attached)).unwrap_or_default(),
            ring: attached.map(ring_summary).unwrap_or_default(),
            replication: replication_status(self, attached),
            raft: groups::raft_status(self, attached),
            hot_keys: hot_keys(self),
            concurrent_writes_discarded: self.local.metrics.concurrent_writes_discarded.get(),
            activities: activity_statuses(self, attached),
            warnings: quorum_warning.into_iter().chain(status_warnings(self, attached)).collect(),
        }
    }

    /// Like [`Node::status`], but includes only the hot keys that the caller may read.
    pub(crate) fn status_for_caller(&self, caller: Option<&Caller>) -> NodeStatus {
        let mut status = self.status();
        status.hot_keys.retain(|hot| {
            let target = self
                .require_cluster_components()
                .and_then(|attached| attached.find_keyspace(&hot.keyspace));
            target.is_ok_and(|target| {
                let keyspace = target.keyspace_id();
                let prefix = hot.key.as_bytes();
                let required =
                    RequiredAccess::Keys { keyspace, prefix, reads: true, writes: false };
                self.authorize(caller, required).is_ok()
            })
        });
        status
    }

    /// Returns the members of the ring and the owners of each partition.
    pub fn ring_view(&self) -> RingView {
        let Some(attached) = self.dispatcher.attached.get() else { return RingView::default() };
        let topology = attached.topology.load();
        let leaders = attached.groups.gateway.known_leaders();
        let view = |partition| PartitionView {
            partition,
            primaries: topology.ring.primaries(partition).to_vec(),
            leader: leaders.get(&GroupId::from_partition(partition)).copied(),
        };
        RingView {
            summary: ring_summary(attached),
            members: member_statuses(self, attached),
            partitions: partition_ids(topology.ring.partition_count()).map(view).collect(),
        }
    }
}

/// Returns the members that are up and connected, including this node.
pub(crate) fn reachable_members(attached: &ClusterComponents) -> BTreeSet<NodeId> {
    let local_id = attached.ownership.local_id;
    let is_reachable = |node: &NodeId| *node == local_id || attached.transport.is_connected(*node);
    attached.topology.load().up.iter().copied().filter(is_reachable).collect()
}

pub(super) fn member_statuses(node: &Node, attached: &ClusterComponents) -> Vec<MemberStatus> {
    let topology = attached.topology.load();
    let hints: BTreeMap<NodeId, u64> = node
        .local
        .hint_log
        .stats_by_target()
        .into_iter()
        .map(|backlog| (backlog.target, backlog.bytes))
        .collect();
    let set = attached.members.member_set();
    let digest = set.digest();
    let state = attached.groups.gateway.durable_system_state();
    let status = |(id, member): (NodeId, &Member)| {
        let record = state.as_ref().and_then(|state| state.members().get(&id));
        let ring_state = record.map(|record| record.ring_state);
        let is_self = id == node.local.identity.node_id();
        let facts = attached.members.discovered_node(id).map(|sighting| sighting.metadata);
        let latency = attached.coordinator.latencies.summary(id, node.local.env.now());
        let is_drained = ring_state != Some(RingState::Leaving) && topology.drained.contains(&id);
        MemberStatus {
            node_id: id,
            name: member.name.clone(),
            state: attached.members.liveness(id).name().to_owned(),
            is_self,
            connected: is_self || attached.transport.is_connected(id),
            peer_address: member.peer_address,
            client_address: member.client_address,
            zone: member.zone.clone(),
            vnodes: member.vnodes,
            partitions: match ring_state {
                Some(RingState::Leaving) => partitions_remaining_on(&topology, id),
                _ => topology.ring.partitions_of(id).count() as u32,
            },
            hint_bytes: hints.get(&id).copied().unwrap_or(0),
            load_per_second: facts.as_ref().map_or(0, |facts| facts.load_per_second),
            complete: match is_self {
                true => !node.local.health.is_rebuilding(),
                false => facts.as_ref().is_none_or(|facts| facts.complete),
            },
            agrees: is_self || facts.is_none_or(|facts| facts.members_digest == digest),
            read_latency_us: latency_in_micros(latency.read),
            write_latency_us: latency_in_micros(latency.write),
            slow: latency.slow,
            ring_state: match is_drained {
                true => "drained",
                false => ring_state.map_or("", RingState::name),
            },
        }
    };
    set.iter().map(status).collect()
}

/// Returns the number of partitions that a leaving member still owns.
fn partitions_remaining_on(topology: &Topology, node: NodeId) -> u32 {
    let is_owned = |partition: &PartitionId| {
        let mut placements = topology.placements();
        placements.any(|(_, placement)| {
            placement.ring_for_reads(*partition).primaries(*partition).contains(&node)
        })
    };
    partition_ids(topology.ring.partition_count()).filter(is_owned).count() as u32
}

fn latency_in_micros(latency: Option<Duration>) -> u64 {
    latency.map_or(0, |latency| u64::try_from(latency.as_micros()).unwrap_or(u64::MAX))
}

fn ring_summary(attached: &ClusterComponents) -> RingSummary {
    let topology = attached.topology.load();
    let state = attached.groups.gateway.durable_system_state();
    let moving =
        state.map_or(0, |state| state.partition_map().unfinished_move_count(state.partitions()));
    RingSummary {
        epoch: topology.epoch,
        partitions: topology.ring.partition_count(),
        vnodes: topology.ring.total_vnode_count(),
        digest: format!("{:016x}", attached.members.member_set().digest()),
        moving: moving as u32,
    }
}

fn replication_status(node: &Node, attached: Option<&ClusterComponents>) -> ReplicationStatus {
    let cluster = node.local.identity.get().cluster;
    let initial =
        cluster.map(|cluster| cluster.replication).or(node.config.replication).unwrap_or_default();
    let placement = attached.map(|attached| attached.topology.load().default_placement().clone());
    let configured = placement.as_ref().map_or(initial, |placement| placement.replication);
    let in_effect = |count: fn(&Placement) -> u32| placement.as_ref().map_or(0, count);
    ReplicationStatus {
        replication_factor: configured.factor,
        read_quorum: configured.read_quorum,
        write_quorum: configured.write_quorum,
        replicas_in_effect: in_effect(|placement| placement.ring.replicas_per_partition()),
        read_quorum_in_effect: in_effect(|placement| {
            placement.effective_quorum(placement.replication.read_quorum)
        }),
        write_quorum_in_effect: in_effect(|placement| {
            placement.effective_quorum(placement.replication.write_quorum)
        }),
    }
}

/// Returns the status of each subsystem and background task, as listed by `coterie status`.
fn activity_statuses(node: &Node, attached: Option<&ClusterComponents>) -> Vec<ActivityStatus> {
    let (state, detail) = node.tls.status();
    let tls = ActivityStatus { name: "encryption", state, detail };
    let mut activities = vec![
        wal_activity_status(node),
        engine_activity_status(node),
        client_activity_status(node),
        tls,
    ];
    activities.extend(memory_activity_status(node));
    activities.push(node.local.encryption_activity_status());
    activities.extend(node.audit.as_ref().map(|audit| audit.activity_status()));
    activities.extend(node.local.tracer.as_ref().map(|tracer| tracer.queue.activity_status()));
    if let Some(attached) = attached {
        activities.push(node.local.admission.activity_status());
        activities.push(attached.handoff.activity_status());
        activities.push(refill_activity_status(node, attached));
        activities.push(attached.anti_entropy.activity_status());
        activities.push(attached.reaper.activity_status());
        activities.push(attached.transfers.activity_status());
        activities.push(node.sizes.activity_status());
        activities.push(gossip_activity_status(attached));
        activities.push(upgrade::upgrade_activity_status(node, attached));
        activities.extend(node.ca_rotation_activity(attached));
        activities.extend(node.backup_activity());
        activities.push(groups::raft_activity_status(&groups::raft_status(node, Some(attached))));
        activities.push(groups::watch_activity_status(node));
    }
    activities
}

fn wal_activity_status(node: &Node) -> ActivityStatus {
    let stats = node.local.committer.wal_stats();
    let queued = node.local.committer.queued_record_count();
    let state = if node.local.health.failure_cause().is_some() {
        "failed"
    } else if node.local.health.is_disk_full() {
        "waiting"
    } else if queued > 0 {
        "busy"
    } else {
        "idle"
    };
    let detail = format!(
        "{} segments, {}, {} commits, {} syncs, {queued} records queued",
        stats.segments,
        human_size(stats.bytes),
        stats.commits,
        stats.syncs
    );
    ActivityStatus { name: "write-ahead log", state, detail }
}

fn engine_activity_status(node: &Node) -> ActivityStatus {
    let store = &node.local.store;
    let frozen = store.frozen_memtable_bytes();
    let state = if frozen > 0 { "busy" } else { "idle" };
    let stats = store.engine_stats();
    let stalls = match stats.stalls {
        0 => String::new(),
        count => format!(", {count} stalls"),
    };
    let compactions = match (stats.compactions, stats.compaction_shortfall_bytes) {
        (0, 0) => String::new(),
        (compactions, 0) => format!(", {compactions} compactions"),
        (_, shortfall) => {
            format!(", compaction needs {} more free disk space", human_size(shortfall))
        }
    };
    let detail = format!(
        "{} in the memtable, {} being flushed, {} checkpoints, {} on disk ({} \
         reusable){compactions}{stalls}",
        human_size(store.active_memtable_bytes() as u64),
        human_size(frozen as u64),
        stats.checkpoints,
        human_size(stats.disk_bytes),
        human_size(stats.reusable_bytes)
    );
    ActivityStatus { name: "engine", state, detail }
}

/// Returns the resident memory of the process and its configured limit, in bytes.
fn memory_usage(node: &Node) -> Option<(u64, u64)> {
    node.config.memory.and_then(|max| Some((resident_bytes()?, max)))
}

fn memory_activity_status(node: &Node) -> Option<ActivityStatus> {
    let (used, max) = memory_usage(node)?;
    let held = &node.local.admission.values.0;
    let [used, max, held, max_held] =
        [used, max, held.used_bytes() as u64, held.max_bytes as u64].map(human_size);
    let detail = format!("{used} of {max} used; {held} of {max_held} held by requests in flight");
    Some(ActivityStatus { name: "memory", state: "idle", detail })
}

fn gossip_activity_status(attached: &ClusterComponents) -> ActivityStatus {
    let DiscoveryHealth { restarts, problem: error, rejected } = attached.members.gossip_health();
    let state = if error.is_some() { "failed" } else { "idle" };
    let alive = attached.members.alive_count();
    let error = error.map(|error| format!("; {error}")).unwrap_or_default();
    let detail =
        format!("{alive} nodes alive, {restarts} restarts, {rejected} datagrams rejected{error}");
    ActivityStatus { name: "gossip", state, detail }
}

fn client_activity_status(node: &Node) -> ActivityStatus {
    let clients = &node.clients;
    let pending = &node.clients.pending;
    let (open, idle) = clients.open_and_idle_counts();
    let is_full = open > clients.max || pending.used_bytes() > pending.max_bytes;
    let state = if is_full { "throttled" } else { "idle" };
    let detail = format!(
        "{open} of {} connections, {idle} idle, {} closed by the server; {} of {} pending, {} \
         requests rejected",
        clients.max,
        clients.closed_connection_count(),
        human_size(pending.used_bytes() as u64),
        human_size(pending.max_bytes as u64),
        pending.rejected_count()
    );
    ActivityStatus { name: "clients", state, detail }
}

/// Returns the status of the refill, in which a node that lost its data copies it back from other
/// replicas.
fn refill_activity_status(node: &Node, attached: &ClusterComponents) -> ActivityStatus {
    let rows = node.local.metrics.refill_rows.get();
    let (state, detail) = if node.local.health.is_rebuilding() {
        let (done, total) = attached.refill.refill_progress();
        ("busy", format!("{done} of {total} partition transfers complete, {rows} rows copied"))
    } else {
        ("idle", format!("complete; {rows} rows copied since startup"))
    };
    ActivityStatus { name: "refill", state, detail }
}

/// Returns a warning if the replication flags that this node was started with differ from the
/// default keyspace's actual settings.
pub(crate) fn replication_mismatch_warning(node: &Node) -> Option<String> {
    let actual = node.dispatcher.attached.get()?.topology.load().default_placement().replication;
    let configured = node.config.replication.filter(|configured| *configured != actual)?;
    let describe = |replication: Replication| {
        let Replication { factor, read_quorum, write_quorum } = replication;
        format!("N={factor} R={read_quorum} W={write_quorum}")
    };
    Some(format!(
        "the replication flags ({}) are ignored: the default keyspace already has {}; change it \
         with `coterie keyspace alter`",
        describe(configured),
        describe(actual)
    ))
}

fn status_warnings(node: &Node, attached: Option<&ClusterComponents>) -> Vec<String> {
    let mut warnings = node.local.health.fault_warnings();
    warnings.extend(node.local.clock.skew_warning());
    warnings
        .extend(attached.into_iter().flat_map(|attached| slow_replica_warnings(node, attached)));
    warnings.extend(warnings_for_overview(node, attached));
    warnings
}

/// Returns the warnings that this node includes in its report for the cluster overview.
///
/// Clock skew, slow replicas and similar conditions are left out, because the overview detects them
/// itself from the metrics in the report.
pub(super) fn warnings_for_overview(
    node: &Node,
    attached: Option<&ClusterComponents>,
) -> Vec<String> {
    let mut warnings = node.local.health.operator_notices();
    warnings.extend(replication_mismatch_warning(node));
    warnings.extend(node.tls.expiry_warning());
    warnings.extend(node.ca_rotation_warning());
    warnings.extend(node.auth_disabled_warning().map(str::to_owned));
    warnings.extend(node.deny_list_warning());
    warnings.extend(node.backup_warnings());
    warnings.extend(memory_usage(node).filter(|(used, max)| used > max).map(|(used, max)| {
        format!(
            "memory usage ({}) exceeds the --memory limit ({})",
            human_size(used),
            human_size(max)
        )
    }));
    let shortfall = node.local.store.engine_stats().compaction_shortfall_bytes;
    warnings.extend((shortfall > 0).then(|| {
        let shortfall = human_size(shortfall);
        format!(
            "compaction needs {shortfall} more free disk space; the storage engine will fail \
             unless space is freed"
        )
    }));
    if let Some(attached) = attached {
        let topology = attached.topology.load();
        let placement = topology.default_placement();
        if placement.is_under_replicated() {
            warnings.push(format!(
                "the ring has fewer nodes ({}) than the replication factor ({}); quorums use a \
                 majority of these nodes until more are added",
                topology.ring.members().len(),
                placement.replication.factor
            ));
        }
        warnings.extend(attached.stale_permissions_warning().map(str::to_owned));
        warnings.extend(groups::leaderless_group_warnings(&attached.groups.gateway.stats()));
        let describe_rejection =
            |(peer, reason)| format!("cannot connect to node {peer}: {reason}");
        warnings
            .extend(attached.transport.connection_rejections().into_iter().map(describe_rejection));
        warnings.extend(attached.transport.settings_mismatch_warnings());
        for warning in &mut warnings {
            *warning = topology.state.replace_node_ids_with_names(warning);
        }
    }
    warnings
}

/// Returns a warning for each member that responds much more slowly than the others.
fn slow_replica_warnings(node: &Node, attached: &ClusterComponents) -> Vec<String> {
    let now = node.local.env.now();
    let warn = |(id, member): (NodeId, &Member)| {
        let pace = attached.coordinator.latencies.summary(id, now);
        let format_latency = |latency: Option<Duration>| match latency {
            Some(latency) => format!("{} ms", latency.as_millis()),
            None => "not measured".to_owned(),
        };
        pace.slow.then(|| {
            let name = &member.name;
            let read = format_latency(pace.read);
            let write = format_latency(pace.write);
            format!(
                "node {name} ({id}) is slow (average read latency {read}, write latency \
                 {write}); reads avoid it, and writes wait for it only when their quorum \
                 requires it"
            )
        })
    };
    attached.members.member_set().iter().filter_map(warn).collect()
}

/// Returns the most frequently requested keys on this node, with their request rates.
fn hot_keys(node: &Node) -> Vec<HotKey> {
    let state = node.system_state();
    let name_of = |id: KeyspaceId| match &state {
        _ if id == KeyspaceId::DEFAULT => Some(DEFAULT_KEYSPACE_NAME.to_owned()),
        state => Some(state.as_ref()?.keyspace(id)?.name.clone()),
    };
    let report = node.local.hot_keys.hottest_keys(node.local.env.now());
    let hot_keys = report.into_iter().filter_map(|(keyspace, key, requests_per_second, share)| {
        let share_percent = (share * 100.0).round() as u32;
        let keyspace = name_of(keyspace)?;
        let key = key.to_string();
        Some(HotKey { keyspace, key, requests_per_second, share_percent })
    });
    hot_keys.collect()
}
