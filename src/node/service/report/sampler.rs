//! Samples the node's counters and long-running tasks, so that its report can include rates and
//! time estimates. Also samples its view of the cluster, to detect events.

use std::sync::{Arc, Weak};

use coterie_backup::BackupProgress;
use coterie_core::cluster::system::SystemState;
use coterie_core::types::GroupId;

use crate::dispatcher::ClusterComponents;
use crate::overview::events::{ClusterView, EventDetector};
use crate::overview::load::{CounterSample, SAMPLE_INTERVAL};
use crate::overview::tasks::TaskSample;
use crate::service::cluster::reachable_members;
use crate::service::report::state::ReportService;
use crate::service::report::view::quorum_availability;

/// Takes a sample every [`SAMPLE_INTERVAL`] until the service is dropped.
pub(super) async fn run(service: Weak<ReportService>) {
    let mut detector = EventDetector::default();
    while let Some(service) = service.upgrade() {
        sample_counters_and_tasks(&service);
        if let Some(view) = cluster_view(&service) {
            let time_ms = service.local.clock.corrected_wall_ms();
            for event in detector.observe(&view) {
                service.events.record(time_ms, event);
            }
            report_dropped_hints(&service, &view, time_ms);
        }
        let sleep = service.local.env.sleep_until(service.local.env.now() + SAMPLE_INTERVAL);
        drop(service);
        sleep.await;
    }
}

/// Writes the reports of dropped hints that are due to the server log and the event history.
fn report_dropped_hints(service: &ReportService, view: &ClusterView, time_ms: u64) {
    for report in service.local.dropped_hints.take_due_reports(service.local.env.now()) {
        let event = report.to_event(&view.local_name, &view.state.node_name(report.queue.target));
        tracing::warn!("{}", event.text);
        service.events.record(time_ms, event);
    }
}

/// Returns this node's view of the cluster, or `None` while it is not a member.
fn cluster_view(service: &ReportService) -> Option<ClusterView> {
    let attached = service.cluster.require_cluster_components().ok()?;
    let local_id = attached.ownership.local_id;
    let is_member = |state: &Arc<SystemState>| state.members().contains_key(&local_id);
    let health = &service.local.health;
    Some(ClusterView {
        local_name: service.config.name.clone(),
        state: service.cluster.system_state().filter(is_member)?,
        reachable: reachable_members(attached),
        system_leader: attached.groups.gateway.known_leader_of(GroupId::SYSTEM),
        has_quorums: quorum_availability(service, attached, &[]).is_fully_available(),
        is_drained: attached.topology.load().drained.contains(&local_id),
        is_disk_full: health.is_disk_full(),
        has_failed: health.failure_cause().is_some(),
        is_clock_skewed: service.local.clock.skew_ms() != 0,
    })
}

fn sample_counters_and_tasks(service: &ReportService) {
    let metrics = &service.local.metrics;
    let now = service.local.env.now();
    let counters = CounterSample {
        sampled_at: now,
        requests: metrics.requests.sample_by_keyspace().into_iter().collect(),
        syncs: metrics.wal_sync_seconds.count_and_sum_seconds(),
        is_syncing: service.local.committer.wal.is_locked(),
    };
    let readings = service
        .cluster
        .require_cluster_components()
        .map(|attached| task_progress(service, attached))
        .unwrap_or_default();
    let mut samples = service.samples.lock();
    samples.history.record_sample(counters);
    samples.tracker.record_samples(now, readings);
}

/// Returns the progress of all long-running operations, such as partition transfers, repairs
/// and backups.
fn task_progress(service: &ReportService, attached: &ClusterComponents) -> Vec<TaskSample> {
    let metrics = &service.local.metrics;
    let topology = attached.topology.load();
    let cluster_task = |kind, unit, remaining: usize, bytes| TaskSample {
        kind,
        unit,
        remaining: remaining as u64,
        bytes,
        ..TaskSample::default()
    };
    let local_task = |kind, unit, (remaining, total): (u64, u64), bytes| {
        let node = service.config.name.clone();
        TaskSample { kind, node, unit, remaining, total, bytes, ..TaskSample::default() }
    };
    let moving = topology.state.partition_map().unfinished_move_count(topology.state.partitions());
    let groups = service.cluster.system_state().map_or(0, |state| state.moving_group_count());
    let refills =
        service.local.health.is_rebuilding().then(|| attached.quorum.refill.refill_progress());
    let refill = refills.map_or((0, 0), |(done, total)| ((total - done) as u64, total as u64));
    let is_drained = topology.drained.contains(&attached.ownership.local_id);
    let led = if is_drained { metrics.groups_led.get() } else { 0 };
    let repaired = metrics.anti_entropy_version_bytes.get() + metrics.anti_entropy_row_bytes.get();
    let mut readings = vec![
        cluster_task("transfer", "partitions", moving, metrics.transfer_bytes.get()),
        cluster_task("group_move", "groups", groups, 0),
        local_task("refill", "transfers", refill, metrics.refill_bytes.get()),
        local_task("drain", "leaders", (led, 0), 0),
        local_task(
            "repair",
            "comparisons",
            attached.quorum.anti_entropy.repair_comparisons_left(),
            repaired,
        ),
    ];
    for (kind, progress) in service.backups.running_operations() {
        let BackupProgress { name, parts, parts_done, bytes, .. } = progress;
        let counts = (parts.saturating_sub(parts_done), parts);
        readings.push(TaskSample { name, ..local_task(kind, "partitions", counts, bytes) });
    }
    readings
}
