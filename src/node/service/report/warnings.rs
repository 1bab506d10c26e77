//! Detects the conditions on this node that need an operator's attention.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::cluster::membership::Member;
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::outage_planning::describe_pending_handovers;
use coterie_core::cluster::system::replication::{Replication, ReplicationOptions};
use coterie_core::cluster::system::shortage::ReplicaShortage;
use coterie_core::cluster::system::state::RingState;
use coterie_core::load::quota::QuotaPolicy;
use coterie_core::types::NodeId;
use coterie_net::peer::REMOVED_NODE_REASON;
use coterie_proto::states::ActivityState;
use coterie_proto::v1::{Activity, Quorums, Warning};

use crate::config::replication::{alter_command, change_to_match, format_quorum};
use crate::config::units::human_size;
use crate::dispatcher::ClusterComponents;
use crate::overview::join_names;
use crate::service::cluster::stale_permissions_warning;
use crate::service::report::activities::memory_usage;
use crate::service::report::{ReportService, groups};
use crate::telemetry::Condition;

/// Returns a warning if the replication flags that this node was started with differ from the
/// default keyspace's actual settings.
pub(crate) fn replication_mismatch_warning(service: &ReportService) -> Option<String> {
    let topology = service.cluster.attached()?.topology.load();
    let placement = topology.default_placement();
    let Replication { factor, read_quorum, write_quorum } = placement.replication;
    let current = ReplicationOptions {
        factor: Some(factor),
        read_quorum: placement.read_level.is_none().then_some(read_quorum),
        write_quorum: placement.write_level.is_none().then_some(write_quorum),
    };
    let change = change_to_match(service.config.replication, current)?;
    Some(format!(
        "the replication flags apply only to a new cluster, and the default keyspace has \
         N={factor} R={} W={}; run `{}` to apply them, or remove them",
        format_quorum(placement.read_level, read_quorum),
        format_quorum(placement.write_level, write_quorum),
        alter_command(change)
    ))
}

/// Returns warnings for the faults that the cluster overview diagnoses from the fields of the
/// reports: lost quorums, failed storage, a full disk, clock skew and slow replicas.
pub(super) fn fault_warnings(
    service: &ReportService,
    attached: Option<&ClusterComponents>,
    quorums: Option<&Quorums>,
) -> Vec<Warning> {
    let lost_quorums = quorums.filter(|quorums| !quorums.is_fully_available());
    let mut warnings = Vec::new();
    warnings.extend(warn(Condition::NoQuorum, lost_quorums.map(Quorums::to_string)));
    warnings.extend(service.local.health.fault_warnings());
    warnings.extend(warn(Condition::Clock, service.local.clock.skew_warning()));
    if let Some(attached) = attached {
        warnings.extend(warn(Condition::Slow, slow_replica_warnings(service, attached)));
    }
    warnings
}

/// Returns a warning until the partitions that corruption has hit are repaired, because the node can
/// be ready before then.
fn partial_loss_warning(service: &ReportService, attached: &ClusterComponents) -> Option<String> {
    if !service.local.health.has_partial_loss() {
        return None;
    }
    let members = attached.topology.load().members.clone();
    let state = match attached.quorum.refill.describe_unreachable(members) {
        Some(unreachable) => format!(
            "this node {unreachable}; start the missing nodes, or replace them if they are \
             permanently lost"
        ),
        None => attached.quorum.refill.describe_refill(),
    };
    Some(format!("the salvaged partitions are not repaired yet: {state}"))
}

/// Returns warnings for the conditions that have no field of their own in a report.
pub(super) fn general_warnings(
    service: &ReportService,
    attached: Option<&ClusterComponents>,
) -> Vec<Warning> {
    let mut warnings = service.local.health.operator_notices();
    warnings.extend(warn(Condition::SecondCluster, service.local.health.second_cluster_warning()));
    warnings.extend(warn(Condition::SettingsMismatch, replication_mismatch_warning(service)));
    warnings.extend(service.workers.warnings());
    warnings.extend(security_warnings(service));
    warnings.extend(service.backup_schedules.backup_warnings());
    warnings.extend(warn(Condition::Quota, quota_warnings(service)));
    warnings.extend(memory_usage(service).filter(|(used, max)| used > max).map(|(used, max)| {
        Condition::Memory.warning(format!(
            "memory usage ({}) exceeds the --memory limit ({})",
            human_size(used),
            human_size(max)
        ))
    }));
    let shortfall = service.local.store.engine_stats().compaction_shortfall_bytes;
    warnings.extend((shortfall > 0).then(|| {
        let shortfall = human_size(shortfall);
        Condition::CompactionBlocked.warning(format!(
            "compaction needs {shortfall} more free disk space; free up or add disk space"
        ))
    }));
    if let Some(attached) = attached {
        let state = &attached.topology.load().state;
        warnings.extend(warn(Condition::UnderReplicated, shortage_warnings(state)));
        warnings.extend(warn(Condition::HandoverPending, describe_pending_handovers(state)));
        warnings.extend(warn(Condition::DataLost, partial_loss_warning(service, attached)));
        warnings.extend(warn(Condition::CaKeyAtRisk, service.enrollment.ca_key_warning()));
        let rejection = service.local.health.registration_warning();
        warnings.extend(warn(Condition::RegistrationRejected, rejection));
        warnings.extend(warn(Condition::LeaderRegionEmpty, leader_region_warnings(state)));
        warnings.extend(warn(Condition::StalePermissions, stale_permissions_warning(attached)));
        warnings.extend(warn(Condition::ReplicaCorrupt, attached.shards.verifier.warnings()));
        let stats = attached.groups.gateway.stats();
        warnings.extend(groups::leaderless_group_warnings(&stats, state));
        warnings.extend(warn(Condition::ShardStuck, groups::stuck_shard_warning(service, state)));
        warnings.extend(warn(Condition::ReplicaDiverged, groups::diverged_warning(&stats, state)));
        warnings.extend(warn(Condition::TimeAhead, groups::time_ahead_warning(&stats, state)));
        warnings.extend(warn(Condition::FenceAhead, fence_ahead_warning(attached)));
        let describe_rejection =
            |(peer, reason)| format!("cannot connect to node {peer}: {reason}");
        let mut rejections = attached.transport.connection_rejections();
        rejections.retain(|(_, reason)| !reason.ends_with(REMOVED_NODE_REASON));
        let rejections = rejections.into_iter().map(describe_rejection);
        warnings.extend(warn(Condition::ConnectionRejected, rejections));
        let mismatches = attached.transport.settings_mismatch_warnings();
        warnings.extend(warn(Condition::SettingsMismatch, mismatches));
        for warning in &mut warnings {
            warning.text = state.replace_node_ids_with_names(&warning.text);
        }
    }
    warnings
}

/// Returns a warning about `condition` for each of `texts`.
fn warn(
    condition: Condition,
    texts: impl IntoIterator<Item = impl Into<String>>,
) -> impl Iterator<Item = Warning> {
    texts.into_iter().map(move |text| condition.warning(text))
}

/// Returns a warning for each keyspace that rejects writes because of its quota, or soon will. The
/// text omits the usage, so that the warnings of all nodes are merged into one finding.
fn quota_warnings(service: &ReportService) -> Vec<String> {
    let Some(state) = service.cluster.system_state() else { return Vec::new() };
    let warnings = state.visible_keyspaces().filter_map(|keyspace| {
        let usage = service.local.quotas.usage(keyspace.id)?;
        let max_bytes = usage.quota.max_bytes;
        if usage.quota.policy == QuotaPolicy::Evict || usage.used_bytes < max_bytes - max_bytes / 10
        {
            return None;
        }
        let name = &keyspace.name;
        let problem = if usage.is_full() { "rejects new data at" } else { "uses over 90% of" };
        Some(format!(
            "keyspace {name} {problem} its storage quota of {}; delete data, or run `coterie \
             keyspace alter {name} --quota SIZE`",
            human_size(max_bytes)
        ))
    });
    warnings.collect()
}

/// Returns a warning if the reap fence is in the future because clocks were ahead.
fn fence_ahead_warning(attached: &ClusterComponents) -> Option<String> {
    let fence_ms = attached.ownership.fence.fence_timestamp().wall_ms();
    let lead_ms = fence_ms.checked_sub(attached.ownership.replica.clock.corrected_wall_ms())?;
    Some(format!(
        "writes to quorum keyspaces are rejected for another {} s, because most clocks were ahead \
         or are now behind; check time synchronization",
        lead_ms.div_ceil(1000)
    ))
}

/// Returns the warnings about certificates, keys, access control and the audit log.
fn security_warnings(service: &ReportService) -> Vec<Warning> {
    let failure = |activity: Activity| {
        let has_failed = activity.state() == ActivityState::Failed;
        has_failed.then(|| format!("{}: {}", activity.name, activity.detail))
    };
    let (state, detail) = service.tls.status();
    let reload_failure = failure(Activity::new("TLS", state, detail));
    let rotation_failure = failure(service.local.encryption_activity_status());
    let audit_failure = service.audit.log().and_then(|audit| failure(audit.activity_status()));
    let mut warnings = Vec::new();
    warnings.extend(warn(Condition::CertificateExpiring, service.tls.expiry_warning()));
    warnings.extend(warn(Condition::CertificateReloadFailed, reload_failure));
    warnings.extend(warn(Condition::CaRotation, service.enrollment.ca_rotation_warning()));
    warnings.extend(warn(Condition::KeyRotationFailed, rotation_failure));
    warnings.extend(warn(Condition::AuditLogFailed, audit_failure));
    warnings.extend(warn(Condition::AuthDisabled, service.access.auth_disabled_warning()));
    warnings.extend(warn(Condition::DenyList, service.access.deny_list_warning()));
    warnings
}

/// Returns the shortages of the keyspaces that clients can use. Only those can be altered.
pub(super) fn visible_shortages(state: &SystemState) -> Vec<ReplicaShortage> {
    let mut shortages = state.replica_shortages();
    shortages.retain(|it| state.keyspace_named(&it.keyspace).is_some_and(Keyspace::is_visible));
    shortages
}

/// Describes the keyspaces that have more replicas than nodes. Keyspaces with the same shortage
/// share a warning.
fn shortage_warnings(state: &SystemState) -> Vec<String> {
    let mut keyspaces = BTreeMap::<_, Vec<String>>::new();
    for ReplicaShortage { keyspace, region, replicas, nodes } in visible_shortages(state) {
        keyspaces.entry((region, replicas, nodes)).or_default().push(keyspace);
    }
    let mut warnings = Vec::new();
    for ((region, replicas, nodes), names) in keyspaces {
        let subject = match names.as_slice() {
            [name] => format!("keyspace {name} has only {nodes} of its"),
            names => format!("keyspaces {} have only {nodes} of their", join_names(names)),
        };
        let cause = match region {
            Some(region) => format!(" in region {region}, which"),
            None => ", because the ring".to_owned(),
        };
        let noun = if replicas == 1 { "replica" } else { "replicas" };
        warnings.push(format!(
            "{subject} {replicas} {noun}{cause} has too few nodes; add nodes, or lower \
             the replicas with `coterie keyspace alter`"
        ));
    }
    warnings
}

/// Returns a warning for each keyspace whose leader region has no node on the ring.
fn leader_region_warnings(state: &SystemState) -> Vec<String> {
    let has_node = |region: &str| {
        let mut members = state.members().values();
        members.any(|it| it.ring_state == RingState::Active && it.member.region == region)
    };
    let warnings = state.visible_keyspaces().filter_map(|keyspace| {
        let name = &keyspace.name;
        let region = keyspace.regions.leader_region.as_ref().filter(|region| !has_node(region))?;
        Some(format!(
            "region {region}, the leader region of keyspace {name:?}, has no nodes; add nodes to \
             the region, or run `coterie keyspace alter {name} --leader-region`"
        ))
    });
    warnings.collect()
}

/// Returns a warning for each member that responds much more slowly than the others.
fn slow_replica_warnings(service: &ReportService, attached: &ClusterComponents) -> Vec<String> {
    let now = service.local.env.now();
    let describe = |(id, member): (NodeId, &Member)| {
        let pace = attached.quorum.coordinator.latency_summary(id, now);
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
    attached.members.member_set().iter().filter_map(describe).collect()
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::fixtures::{
        ClusterFixture, alter_regions_command, create_strong_keyspace_command,
    };
    use coterie_core::cluster::system::regions::RegionOptions;

    use super::*;

    #[test]
    fn region_with_fewer_nodes_than_replicas_is_reported() {
        let mut cluster = ClusterFixture::with_locations(&["eu/a", "eu/b", "us/a"]);
        cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
        for (replicas, expected) in [("eu=2,us=1", 0), ("eu=2,us=3", 1), ("eu=3,us=2", 2)] {
            let replicas = Some(replicas.parse().unwrap());
            let regions = RegionOptions { replicas, ..RegionOptions::default() };
            cluster.apply(alter_regions_command("orders", regions)).unwrap();
            assert_eq!(shortage_warnings(&cluster.state).len(), expected);
        }
    }
}
