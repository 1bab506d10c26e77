//! Detects the conditions on this node that need an operator's attention.

use std::time::Duration;

use coterie_core::membership::Member;
use coterie_core::system::SystemState;
use coterie_core::system::replication::Replication;
use coterie_core::system::state::RingState;
use coterie_core::types::NodeId;
use coterie_net::peer::REMOVED_NODE_REASON;
use coterie_proto::v1::Quorums;

use crate::config::units::human_size;
use crate::dispatcher::ClusterComponents;
use crate::service::cluster::stale_permissions_warning;
use crate::service::report::activities::memory_usage;
use crate::service::report::{ReportService, groups};

/// Returns a warning if the replication flags that this node was started with differ from the
/// default keyspace's actual settings.
pub(super) fn replication_mismatch_warning(service: &ReportService) -> Option<String> {
    let actual = service.cluster.attached()?.topology.load().default_placement().replication;
    let configured = service.config.replication.filter(|configured| *configured != actual)?;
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

/// Returns warnings for the faults that the cluster overview diagnoses from the fields of the
/// reports: lost quorums, failed storage, a full disk, clock skew and slow replicas.
pub(super) fn fault_warnings(
    service: &ReportService,
    attached: Option<&ClusterComponents>,
    quorums: Option<&Quorums>,
) -> Vec<String> {
    let lost_quorums = quorums.filter(|quorums| !quorums.is_fully_available());
    let mut warnings = Vec::from_iter(lost_quorums.map(Quorums::to_string));
    warnings.extend(service.local.health.fault_warnings());
    warnings.extend(service.local.clock.skew_warning());
    if let Some(attached) = attached {
        warnings.extend(slow_replica_warnings(service, attached));
    }
    warnings
}

/// Returns warnings for the conditions that have no field of their own in a report.
pub(super) fn general_warnings(
    service: &ReportService,
    attached: Option<&ClusterComponents>,
) -> Vec<String> {
    let mut warnings = service.local.health.operator_notices();
    warnings.extend(replication_mismatch_warning(service));
    warnings.extend(service.tls.expiry_warning());
    warnings.extend(service.sources.enrollment.ca_rotation_warning());
    warnings.extend(service.sources.access.auth_disabled_warning().map(str::to_owned));
    warnings.extend(service.sources.access.deny_list_warning());
    warnings.extend(service.sources.backup_schedules.backup_warnings());
    warnings.extend(memory_usage(service).filter(|(used, max)| used > max).map(|(used, max)| {
        format!(
            "memory usage ({}) exceeds the --memory limit ({})",
            human_size(used),
            human_size(max)
        )
    }));
    let shortfall = service.local.store.engine_stats().compaction_shortfall_bytes;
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
        warnings.extend(service.local.health.registration_warning());
        warnings.extend(region_shortage_warnings(&topology.state));
        warnings.extend(stale_permissions_warning(attached).map(str::to_owned));
        warnings.extend(attached.verifier.warnings());
        let stats = attached.groups.gateway.stats();
        warnings.extend(groups::leaderless_group_warnings(&stats, &topology.state));
        warnings.extend(groups::time_ahead_warning(&stats, &topology.state));
        let describe_rejection =
            |(peer, reason)| format!("cannot connect to node {peer}: {reason}");
        let mut rejections = attached.transport.connection_rejections();
        rejections.retain(|(_, reason)| !reason.ends_with(REMOVED_NODE_REASON));
        warnings.extend(rejections.into_iter().map(describe_rejection));
        warnings.extend(attached.transport.settings_mismatch_warnings());
        for warning in &mut warnings {
            *warning = topology.state.replace_node_ids_with_names(warning);
        }
    }
    warnings
}

/// Returns a warning for each region that has too few nodes on the ring for a keyspace's replicas
/// or leaders.
fn region_shortage_warnings(state: &SystemState) -> Vec<String> {
    let count_nodes = |region: &str| {
        let on_ring = state.members().values().filter(|it| it.ring_state == RingState::Active);
        on_ring.filter(|entry| entry.member.region == region).count()
    };
    let mut warnings = Vec::new();
    for keyspace in state.keyspaces() {
        let name = &keyspace.name;
        for (region, replicas) in keyspace.regions.replicas.iter() {
            let nodes = count_nodes(region);
            if nodes < replicas as usize {
                warnings.push(format!(
                    "region {region} has fewer nodes ({nodes}) than keyspace {name:?} has replicas \
                     there ({replicas}); add nodes to the region, or run `coterie keyspace alter \
                     {name} --replicas`"
                ));
            }
        }
        if let Some(region) = &keyspace.regions.leader_region
            && count_nodes(region) == 0
        {
            warnings.push(format!(
                "region {region}, the leader region of keyspace {name:?}, has no nodes; add nodes \
                 to the region, or run `coterie keyspace alter {name} --leader-region`"
            ));
        }
    }
    warnings
}

/// Returns a warning for each member that responds much more slowly than the others.
fn slow_replica_warnings(service: &ReportService, attached: &ClusterComponents) -> Vec<String> {
    let now = service.local.env.now();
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

#[cfg(test)]
mod tests {
    use coterie_core::system::fixtures::{
        ClusterFixture, alter_regions_command, create_strong_keyspace_command,
    };
    use coterie_core::system::regions::RegionOptions;

    use super::*;

    #[test]
    fn region_with_fewer_nodes_than_replicas_is_reported() {
        let mut cluster = ClusterFixture::with_locations(&["eu/a", "eu/b", "us/a"]);
        cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
        for (replicas, expected) in [("eu=2,us=1", 0), ("eu=2,us=3", 1), ("eu=3,us=2", 2)] {
            let replicas = Some(replicas.parse().unwrap());
            let regions = RegionOptions { replicas, ..RegionOptions::default() };
            cluster.apply(alter_regions_command("orders", regions)).unwrap();
            assert_eq!(region_shortage_warnings(&cluster.state).len(), expected);
        }
    }
}
