//! Describes the members and the ring as this node sees them.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::cluster::membership::Member;
use coterie_core::cluster::system::partition_map::partition_ids;
use coterie_core::cluster::system::state::RingState;
use coterie_core::types::{KeyspacePartition, NodeId, PartitionId};
use coterie_proto::states::RingStatus;
use coterie_proto::v1::{self, ReplicationStatus, RingSummary};

use crate::dispatcher::ClusterComponents;
use crate::service::report::ReportService;
use crate::topology::{Placement, Topology};

/// Returns what this node knows about each member, including itself.
pub(super) fn describe_members(
    service: &ReportService,
    attached: &ClusterComponents,
) -> BTreeMap<NodeId, v1::Member> {
    let topology = attached.topology.load();
    let hints: BTreeMap<NodeId, _> = service
        .local
        .hint_log
        .stats_by_target()
        .into_iter()
        .map(|backlog| (backlog.target, backlog))
        .collect();
    let set = attached.members.member_set();
    let digest = set.digest();
    let state = attached.groups.gateway.durable_system_state();
    let describe = |(id, member): (NodeId, &Member)| {
        let record = state.as_ref().and_then(|state| state.members().get(&id));
        let ring_state = record.map(|record| record.ring_state);
        let is_self = id == service.local.identity.node_id();
        let facts = attached.members.discovered_node(id).map(|sighting| sighting.metadata);
        let latency = attached.quorum.coordinator.latency_summary(id, service.local.env.now());
        let is_drained = ring_state != Some(RingState::Leaving) && topology.drained.contains(&id);
        let description = v1::Member {
            node_id: id.to_string(),
            name: member.name.clone(),
            state: attached.members.liveness(id).name().to_owned(),
            is_self,
            connected: is_self || attached.transport.is_connected(id),
            peer_address: member.peer_address.to_string(),
            client_address: member.client_address.to_string(),
            region: member.region.clone(),
            zone: member.zone.clone(),
            vnodes: member.vnodes,
            partitions: match ring_state {
                Some(RingState::Leaving) => partitions_remaining_on(&topology, id),
                _ => topology.ring.partitions_of(id).count() as u32,
            },
            hint_bytes: hints.get(&id).map_or(0, |backlog| backlog.bytes),
            hint_count: hints.get(&id).map_or(0, |backlog| backlog.hints),
            load_per_second: facts.as_ref().map_or(0, |facts| facts.load_per_second),
            complete: match is_self {
                true => !service.local.health.is_rebuilding(),
                false => facts.as_ref().is_none_or(|facts| facts.complete),
            },
            agrees: is_self || facts.as_ref().is_none_or(|facts| facts.members_digest == digest),
            read_latency_us: latency_in_micros(latency.read),
            write_latency_us: latency_in_micros(latency.write),
            slow: latency.slow,
            ring_state: match is_drained {
                true => RingStatus::Drained.into(),
                false => ring_state.map_or("", RingState::name).to_owned(),
            },
            down_for_ms: attached.members.downtime_of(id).map(|time| time.as_millis() as u64),
            protocol_version: facts.map_or(0, |facts| facts.max_protocol_version.0),
            report: None,
        };
        (id, description)
    };
    set.iter().map(describe).collect()
}

/// Lists this node's incomplete and withheld partitions, if it has lost only part of its data.
pub(super) fn describe_partial_loss(attached: &ClusterComponents) -> Option<v1::PartialLoss> {
    let health = &attached.ownership.replica.health;
    let withheld = health.withheld_partitions();
    if !health.has_partial_loss() && (health.is_rebuilding() || withheld.is_empty()) {
        return None;
    }
    let topology = attached.topology.load();
    let list = |is_listed: &dyn Fn(KeyspacePartition) -> bool| {
        let mut listed = BTreeMap::<u32, Vec<u32>>::new();
        for ((keyspace, partition), _) in topology.keyspace_partitions() {
            if is_listed((keyspace, partition)) {
                listed.entry(keyspace.0).or_default().push(partition.0.into());
            }
        }
        Vec::from_iter(listed.into_iter().map(|(keyspace_id, partition_numbers)| {
            v1::IncompletePartitions { keyspace_id, partition_numbers }
        }))
    };
    let loss = v1::PartialLoss {
        keyspaces: list(&|location| health.is_incomplete(location) || withheld.contains(location)),
        suspect: health.has_suspect_rows(),
        withheld: list(&|location| withheld.contains(location)),
    };
    // The keyspaces of the withheld partitions may have been dropped since.
    (health.has_partial_loss() || !loss.withheld.is_empty()).then_some(loss)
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

pub(super) fn ring_summary(attached: &ClusterComponents) -> RingSummary {
    let topology = attached.topology.load();
    let state = attached.groups.gateway.durable_system_state();
    let moving =
        state.map_or(0, |state| state.partition_map().unfinished_move_count(state.partitions()));
    RingSummary {
        epoch: topology.epoch.0,
        partitions: topology.ring.partition_count(),
        vnodes: topology.ring.total_vnode_count(),
        digest: format!("{:016x}", attached.members.member_set().digest()),
        moving: moving as u32,
    }
}

pub(super) fn replication_status(
    service: &ReportService,
    attached: Option<&ClusterComponents>,
) -> ReplicationStatus {
    let cluster = service.local.identity.get().cluster;
    let initial =
        cluster.map_or(service.config.initial_replication(), |cluster| cluster.replication);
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

#[cfg(test)]
mod tests {
    use coterie_core::cluster::membership::liveness::Liveness;
    use coterie_core::raft::Role;
    use coterie_core::types::MergeStrategy;
    use coterie_proto::states::{KeyspaceKind, MemberState, RaftRole};

    use super::{RingState, RingStatus};

    #[test]
    fn api_knows_the_names_of_the_core_states() {
        let liveness = Liveness::ALL.map(Liveness::name);
        assert_eq!(liveness.map(|name| MemberState::named(name).name()), liveness);
        let ring_states = RingState::ALL.map(RingState::name);
        assert_eq!(ring_states.map(|name| RingStatus::named(name).name()), ring_states);
        let roles = Role::ALL.map(Role::name);
        assert_eq!(roles.map(|name| RaftRole::named(name).name()), roles);
        let merges = MergeStrategy::ALL.map(MergeStrategy::name);
        assert_eq!(merges.map(|name| KeyspaceKind::named(name).name()), merges);
    }
}
