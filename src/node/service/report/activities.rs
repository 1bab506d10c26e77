//! Describes the node's subsystems and background work, one line each.

use coterie_net::transport::DiscoveryHealth;
use coterie_proto::v1::Activity;

use crate::config::units::human_size;
use crate::dispatcher::ClusterComponents;
use crate::service::report::{ReportService, groups};
use crate::telemetry::process::resident_bytes;

/// Returns the status of each subsystem and background task, as listed by `coterie status`.
pub(super) fn activity_statuses(
    service: &ReportService,
    attached: Option<&ClusterComponents>,
) -> Vec<Activity> {
    let (state, mut detail) = service.tls.status();
    if service.tls.is_required() && !service.access.requires_auth() {
        detail += "; gossip is plaintext until authentication is enabled";
    }
    let tls = Activity::new("encryption", state, detail);
    let mut activities = vec![
        wal_activity_status(service),
        engine_activity_status(service),
        client_activity_status(service),
        tls,
    ];
    activities.extend(memory_activity_status(service));
    activities.push(service.local.encryption_activity_status());
    activities.extend(service.audit.log().map(|audit| audit.activity_status()));
    activities.extend(service.local.tracer.as_ref().map(|tracer| tracer.queue.activity_status()));
    if let Some(attached) = attached {
        activities.push(service.local.admission.activity_status());
        activities.push(attached.quorum.handoff.activity_status());
        activities.push(refill_activity_status(service, attached));
        activities.push(attached.quorum.anti_entropy.activity_status());
        activities.push(attached.quorum.reaper.activity_status());
        activities.push(attached.quorum.transfers.activity_status());
        activities.push(service.sizes.activity_status());
        activities.push(gossip_activity_status(attached));
        activities.push(service.upgrades.upgrade_activity_status(attached));
        activities.extend(service.enrollment.ca_rotation_activity(attached));
        activities.extend(service.backup_schedules.backup_activity());
        activities.push(groups::raft_activity_status(&groups::raft_status(service, attached)));
        activities.push(groups::watch_activity_status(service));
    }
    activities
}

fn wal_activity_status(service: &ReportService) -> Activity {
    let stats = service.local.committer.wal_stats();
    let queued = service.local.committer.queued_record_count();
    let state = if service.local.health.failure_cause().is_some() {
        "failed"
    } else if service.local.health.is_disk_full() || service.local.health.is_disk_stalled() {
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
    Activity::new("write-ahead log", state, detail)
}

fn engine_activity_status(service: &ReportService) -> Activity {
    let store = &service.local.store;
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
    Activity::new("engine", state, detail)
}

/// Returns the resident memory of the process and its configured limit, in bytes.
pub(super) fn memory_usage(service: &ReportService) -> Option<(u64, u64)> {
    service.config.memory.and_then(|max| Some((resident_bytes()?, max)))
}

fn memory_activity_status(service: &ReportService) -> Option<Activity> {
    let (used, max) = memory_usage(service)?;
    let held = &service.local.admission.memory.values;
    let [used, max, held, max_held] =
        [used, max, held.used_bytes() as u64, held.max_bytes as u64].map(human_size);
    let detail = format!("{used} of {max} used; {held} of {max_held} held by requests in flight");
    Some(Activity::new("memory", "idle", detail))
}

fn gossip_activity_status(attached: &ClusterComponents) -> Activity {
    let DiscoveryHealth { restarts, problem: error, rejected } = attached.members.gossip_health();
    let state = if error.is_some() { "failed" } else { "idle" };
    let alive = attached.members.alive_count();
    let error = error.map(|error| format!("; {error}")).unwrap_or_default();
    let detail =
        format!("{alive} nodes alive, {restarts} restarts, {rejected} datagrams rejected{error}");
    Activity::new("gossip", state, detail)
}

fn client_activity_status(service: &ReportService) -> Activity {
    let clients = &service.clients;
    let pending = &service.clients.pending;
    let (open, idle) = clients.open_and_idle_counts();
    let is_full = open > clients.limit() || pending.used_bytes() > pending.max_bytes;
    let state = if is_full { "throttled" } else { "idle" };
    let detail = format!(
        "{open} of {} connections, {idle} idle, {} closed by the server; {} of {} pending, {} \
         requests rejected",
        clients.limit(),
        clients.closed_connection_count(),
        human_size(pending.used_bytes() as u64),
        human_size(pending.max_bytes as u64),
        pending.rejected_count()
    );
    Activity::new("clients", state, detail)
}

/// Returns the status of the refill, in which a node that lost its data copies it back from other
/// replicas.
fn refill_activity_status(service: &ReportService, attached: &ClusterComponents) -> Activity {
    let rows = service.local.metrics.refill_rows.get();
    let (state, detail) = if service.local.health.is_rebuilding() {
        let (done, total) = attached.quorum.refill.refill_progress();
        ("busy", format!("{done} of {total} partition transfers complete, {rows} rows copied"))
    } else {
        ("idle", format!("complete; {rows} rows copied since startup"))
    };
    Activity::new("refill", state, detail)
}
