//! Makes the pictures of [`crate::node::context::status`] from a running node.

mod gauges;
mod groups;
mod owners;
pub(super) mod quorums;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use crate::config::Replication;
use crate::config::units::about_size;
use crate::net::transport::Condition;
use crate::node::context::status::{
    Activity, HotKey, MemberStatus, NodeStatus, PartitionView, Quorums, ReplicationStatus,
    RingSummary, RingView,
};
use crate::node::service::upgrade;
use crate::node::service::{Attached, Node};
use crate::node::topology::{Placement, Topology};
use crate::protocol::access::{Caller, Demand};
use crate::protocol::membership::Member;
use crate::protocol::system::keyspace::DEFAULT_NAME;
use crate::protocol::system::placing::partition_ids;
use crate::protocol::system::state::Standing;
use crate::telemetry::process::resident_bytes;
use crate::types::{GroupId, KeyspaceId, NodeId, PartitionId};

impl Node {
    /// Everything that `coterie status` shows.
    pub fn status(&self) -> NodeStatus {
        // One that is no member any more, or may not be the right one, has an old view of them all.
        let attached = self.attached().ok();
        let quorums = attached.map(|attached| quorums::quorums(self, attached));
        let lacking =
            quorums.as_ref().filter(|quorums| !quorums.are_whole()).map(Quorums::to_string);
        NodeStatus {
            program_version: env!("CARGO_PKG_VERSION"),
            cluster_id: self.local.identity.get().cluster.map(|cluster| cluster.cluster_id),
            node_id: self.local.identity.node_id(),
            name: self.config.name.clone(),
            incarnation: self.local.identity.incarnation(),
            serving: self.serving(),
            quorums,
            members: attached.map(|attached| members(self, attached)).unwrap_or_default(),
            ring: attached.map(ring_summary).unwrap_or_default(),
            replication: replication(self, attached),
            raft: groups::status(self, attached),
            hot_keys: hot_keys(self),
            concurrent_writes_discarded: self.local.metrics.concurrent_writes_discarded.get(),
            activities: activities(self, attached),
            warnings: lacking.into_iter().chain(warnings(self, attached)).collect(),
        }
    }

    /// The status for a caller who may observe: it names only hot keys that the caller may read.
    pub(crate) fn status_for(&self, caller: Option<&Caller>) -> NodeStatus {
        let mut status = self.status();
        status.hot_keys.retain(|hot| {
            let target = self.attached().and_then(|attached| attached.target(&hot.keyspace));
            target.is_ok_and(|target| {
                let keyspace = target.keyspace();
                let prefix = hot.key.as_bytes();
                let demand = Demand::Keys { keyspace, prefix, reads: true, writes: false };
                self.permit(caller, demand).is_ok()
            })
        });
        status
    }

    /// The ring, member by member and partition by partition.
    pub fn ring(&self) -> RingView {
        let Some(attached) = self.dispatcher.attached.get() else { return RingView::default() };
        let topology = attached.topology.load();
        let leaders = attached.groups.gateway.leaders();
        let view = |partition| PartitionView {
            partition,
            primaries: topology.ring.primaries(partition).to_vec(),
            leader: leaders.get(&GroupId::of(partition)).copied(),
        };
        RingView {
            summary: ring_summary(attached),
            members: members(self, attached),
            partitions: partition_ids(topology.ring.partitions()).map(view).collect(),
        }
    }
}

/// Members that can be reached now, this node among them.
pub(crate) fn reached(attached: &Attached) -> BTreeSet<NodeId> {
    let own = attached.gate.own;
    let is_reached = |node: &NodeId| *node == own || attached.transport.is_connected(*node);
    attached.topology.load().up.iter().copied().filter(is_reached).collect()
}

pub(super) fn members(node: &Node, attached: &Attached) -> Vec<MemberStatus> {
    let topology = attached.topology.load();
    let hints: BTreeMap<NodeId, u64> =
        node.local.hint_log.targets().into_iter().map(|h| (h.target, h.bytes)).collect();
    let set = attached.members.set();
    let digest = set.digest();
    let state = attached.groups.gateway.system();
    let status = |(id, member): (NodeId, &Member)| {
        let known = state.as_ref().and_then(|state| state.members().get(&id));
        let standing = known.map(|known| known.standing);
        let is_self = id == node.local.identity.node_id();
        let facts = attached.members.sighting(id).map(|sighting| sighting.facts);
        let pace = attached.coordinator.latencies.pace(id, node.local.env.now());
        let is_drained = standing != Some(Standing::Leaving) && topology.drained.contains(&id);
        MemberStatus {
            node_id: id,
            name: member.name.clone(),
            state: attached.members.state(id).name().to_owned(),
            is_self,
            connected: is_self || attached.transport.is_connected(id),
            peer_address: member.peer_address,
            client_address: member.client_address,
            zone: member.zone.clone(),
            vnodes: member.vnodes,
            partitions: match standing {
                Some(Standing::Leaving) => left_on(&topology, id),
                _ => topology.ring.partitions_of(id).count() as u32,
            },
            hint_bytes: hints.get(&id).copied().unwrap_or(0),
            load_per_second: facts.as_ref().map_or(0, |facts| facts.load_per_second),
            complete: match is_self {
                true => !node.local.health.is_rebuilding(),
                false => facts.as_ref().is_none_or(|facts| facts.complete),
            },
            agrees: is_self || facts.is_none_or(|facts| facts.members_digest == digest),
            read_latency_us: micros(pace.read),
            write_latency_us: micros(pace.write),
            slow: pace.slow,
            standing: match is_drained {
                true => "drained",
                false => standing.map_or("", Standing::name),
            },
        }
    };
    set.iter().map(status).collect()
}

/// Partitions that a member has not handed over.
fn left_on(topology: &Topology, node: NodeId) -> u32 {
    let lies_there = |partition: &PartitionId| {
        let mut placements = topology.placements();
        placements.any(|(_, it)| it.read_ring(*partition).primaries(*partition).contains(&node))
    };
    partition_ids(topology.ring.partitions()).filter(lies_there).count() as u32
}

fn micros(latency: Option<Duration>) -> u64 {
    latency.map_or(0, |latency| u64::try_from(latency.as_micros()).unwrap_or(u64::MAX))
}

fn ring_summary(attached: &Attached) -> RingSummary {
    let topology = attached.topology.load();
    let state = attached.groups.gateway.system();
    let unsettled = state.map_or(0, |state| state.placing().unsettled(state.partitions()));
    RingSummary {
        epoch: topology.epoch,
        partitions: topology.ring.partitions(),
        vnodes: topology.ring.vnodes(),
        digest: format!("{:016x}", attached.members.set().digest()),
        unsettled: unsettled as u32,
    }
}

fn replication(node: &Node, attached: Option<&Attached>) -> ReplicationStatus {
    let cluster = node.local.identity.get().cluster;
    let founding =
        cluster.map(|cluster| cluster.replication).or(node.config.replication).unwrap_or_default();
    let placement = attached.map(|attached| attached.topology.load().default_placement().clone());
    let configured = placement.as_ref().map_or(founding, |placement| placement.replication);
    let in_effect = |count: fn(&Placement) -> u32| placement.as_ref().map_or(0, count);
    ReplicationStatus {
        replication_factor: configured.factor,
        read_quorum: configured.read_quorum,
        write_quorum: configured.write_quorum,
        replicas_in_effect: in_effect(|it| it.ring.replicas_in_effect()),
        read_quorum_in_effect: in_effect(|it| it.in_effect(it.replication.read_quorum)),
        write_quorum_in_effect: in_effect(|it| it.in_effect(it.replication.write_quorum)),
    }
}

fn activities(node: &Node, attached: Option<&Attached>) -> Vec<Activity> {
    let (state, detail) = node.tls.condition();
    let tls = Activity { name: "encryption", state, detail };
    let mut activities =
        vec![log_activity(node), engine_activity(node), client_activity(node), tls];
    activities.extend(memory_activity(node));
    activities.push(node.local.encryption_activity());
    activities.extend(node.audit.as_ref().map(|audit| audit.activity()));
    activities.extend(node.local.tracer.as_ref().map(|tracer| tracer.queue.activity()));
    if let Some(attached) = attached {
        activities.push(node.local.admission.activity());
        activities.push(attached.handoff.activity());
        activities.push(refill_activity(node, attached));
        activities.push(attached.anti_entropy.activity());
        activities.push(attached.reaper.activity());
        activities.push(attached.transfers.activity());
        activities.push(node.sizes.activity());
        activities.push(gossip_activity(attached));
        activities.push(upgrade::activity(node, attached));
        activities.extend(node.authority_activity(attached));
        activities.extend(node.backup_activity());
        activities.push(groups::activity(&groups::status(node, Some(attached))));
        activities.push(groups::watch_activity(node));
    }
    activities
}

fn log_activity(node: &Node) -> Activity {
    let stats = node.local.committer.wal_stats();
    let queued = node.local.committer.queued_records();
    let state = if node.local.health.failure().is_some() {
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
        about_size(stats.bytes),
        stats.commits,
        stats.syncs
    );
    Activity { name: "write-ahead log", state, detail }
}

fn engine_activity(node: &Node) -> Activity {
    let store = &node.local.store;
    let frozen = store.frozen_bytes();
    let state = if frozen > 0 { "busy" } else { "idle" };
    let stats = store.engine_stats();
    let helped = match stats.nudges {
        0 => String::new(),
        nudges => format!(", {nudges} times a call took so long that it was helped on"),
    };
    let merges = match (stats.merges, stats.room_lacking_bytes) {
        (0, 0) => String::new(),
        (merges, 0) => format!(", {merges} merges of tables"),
        (_, lacking) => format!(", a merge waits for {} more room", about_size(lacking)),
    };
    let detail = format!(
        "{} in memory, {} being fed, {} checkpoints, {} on disk, {} of it reusable{merges}{helped}",
        about_size(store.active_bytes() as u64),
        about_size(frozen as u64),
        stats.checkpoints,
        about_size(stats.disk_bytes),
        about_size(stats.reusable_bytes)
    );
    Activity { name: "engine", state, detail }
}

/// The bytes of memory that the process has in use, and its limit.
fn memory(node: &Node) -> Option<(u64, u64)> {
    node.config.memory.and_then(|max| Some((resident_bytes()?, max)))
}

fn memory_activity(node: &Node) -> Option<Activity> {
    let (used, max) = memory(node)?;
    let held = &node.local.admission.values.0;
    let [used, max, held, held_max] =
        [used, max, held.used() as u64, held.bytes_max as u64].map(about_size);
    let detail = format!("{used} of {max} in use; {held} of {held_max} in requests under way");
    Some(Activity { name: "memory", state: "idle", detail })
}

fn gossip_activity(attached: &Attached) -> Activity {
    let Condition { restarts, trouble, refused } = attached.members.gossip();
    let state = if trouble.is_some() { "failed" } else { "idle" };
    let alive = attached.members.alive();
    let trouble = trouble.map(|trouble| format!("; {trouble}")).unwrap_or_default();
    let detail = format!(
        "{alive} nodes alive, started anew {restarts} times, {refused} datagrams refused{trouble}"
    );
    Activity { name: "gossip", state, detail }
}

fn client_activity(node: &Node) -> Activity {
    let clients = &node.clients;
    let pending = &node.clients.pending;
    let (open, idle) = clients.count();
    let is_full = open > clients.max || pending.used() > pending.bytes_max;
    let state = if is_full { "throttled" } else { "idle" };
    let detail = format!(
        "{open} of {} connections, {idle} idle, {} ended; {} of {} pending, {} refused",
        clients.max,
        clients.ended(),
        about_size(pending.used() as u64),
        about_size(pending.bytes_max as u64),
        pending.refused()
    );
    Activity { name: "clients", state, detail }
}

fn refill_activity(node: &Node, attached: &Attached) -> Activity {
    let rows = node.local.metrics.refill_rows.get();
    let (state, detail) = if node.local.health.is_rebuilding() {
        let (heard, all) = attached.refill.progress();
        ("busy", format!("{heard} of {all} pieces, {rows} rows"))
    } else {
        ("idle", format!("complete; {rows} rows since the start"))
    };
    Activity { name: "refill", state, detail }
}

/// That the replication which this node was started with is not the cluster's, if so.
pub(crate) fn replication_note(node: &Node) -> Option<String> {
    let decided = node.dispatcher.attached.get()?.topology.load().default_placement().replication;
    let given = node.config.replication.filter(|given| *given != decided)?;
    let show = |it: Replication| {
        let Replication { factor, read_quorum, write_quorum } = it;
        format!("N={factor} R={read_quorum} W={write_quorum}")
    };
    Some(format!(
        "this node was started with {}, but the default keyspace has {}, which holds: only coterie \
         keyspace alter changes it",
        show(given),
        show(decided)
    ))
}

fn warnings(node: &Node, attached: Option<&Attached>) -> Vec<String> {
    let mut warnings = node.local.health.faults();
    warnings.extend(node.local.clock.fault());
    warnings.extend(attached.into_iter().flat_map(|attached| slow_replicas(node, attached)));
    warnings.extend(other_warnings(node, attached));
    warnings
}

/// The warnings that the overview does not derive from figures.
pub(super) fn other_warnings(node: &Node, attached: Option<&Attached>) -> Vec<String> {
    let mut warnings = node.local.health.notices();
    warnings.extend(replication_note(node));
    warnings.extend(node.tls.warning());
    warnings.extend(node.authority_warning());
    warnings.extend(node.openness_warning().map(str::to_owned));
    warnings.extend(node.denied_warning());
    warnings.extend(node.backup_warnings());
    warnings.extend(memory(node).filter(|(used, max)| used > max).map(|(used, max)| {
        format!("it uses {} of memory, but --memory is {}", about_size(used), about_size(max))
    }));
    let lacking = node.local.store.engine_stats().room_lacking_bytes;
    warnings.extend((lacking > 0).then(|| {
        let lacking = about_size(lacking);
        format!(
            "the disk lacks {lacking} for the engine to merge its tables: make room, or it fails"
        )
    }));
    if let Some(attached) = attached {
        let topology = attached.topology.load();
        let placement = topology.default_placement();
        if placement.is_under_replicated() {
            warnings.push(format!(
                "{} nodes on the ring are fewer than the replication factor {}: quorums are their \
                 majority",
                topology.ring.members().len(),
                placement.replication.factor
            ));
        }
        warnings.extend(attached.rights_warning().map(str::to_owned));
        warnings.extend(groups::warnings(&attached.groups.gateway.census()));
        let refused = |(peer, reason)| format!("no stream to node {peer}: {reason}");
        warnings.extend(attached.transport.refusals().into_iter().map(refused));
        warnings.extend(attached.transport.unlike());
    }
    warnings
}

/// Members that take much longer than others to answer this node.
fn slow_replicas(node: &Node, attached: &Attached) -> Vec<String> {
    let now = node.local.env.now();
    let warn = |(id, member): (NodeId, &Member)| {
        let pace = attached.coordinator.latencies.pace(id, now);
        let ms = |latency: Option<Duration>| match latency {
            Some(latency) => format!("{} ms", latency.as_millis()),
            None => "not measured".to_owned(),
        };
        pace.slow.then(|| {
            let name = &member.name;
            let read = ms(pace.read);
            let write = ms(pace.write);
            format!(
                "node {name} ({id}) is slow: reads {read}, writes {write} on average; reads go \
                 round it, and writes wait for it only where their quorum needs it"
            )
        })
    };
    attached.members.set().iter().filter_map(warn).collect()
}

fn hot_keys(node: &Node) -> Vec<HotKey> {
    let state = node.system();
    let name_of = |id: KeyspaceId| match &state {
        _ if id == KeyspaceId::DEFAULT => Some(DEFAULT_NAME.to_owned()),
        state => Some(state.as_ref()?.keyspace(id)?.name.clone()),
    };
    let report = node.local.hot_keys.report(node.local.env.now());
    let shown = report.into_iter().filter_map(|(keyspace, key, requests_per_second, share)| {
        let share_percent = (share * 100.0).round() as u32;
        let keyspace = name_of(keyspace)?;
        let key = key.to_string();
        Some(HotKey { keyspace, key, requests_per_second, share_percent })
    });
    shown.collect()
}
