//! Status lines and warnings about Raft groups and watches.

use coterie_core::cluster::system::SystemState;
use coterie_core::types::GroupId;
use coterie_proto::v1::{Activity, RaftSummary, Warning};

use crate::context::turns::STUCK_TURN_TIME;
use crate::dispatcher::ClusterComponents;
use crate::raft::report::{GroupStats, LEADERLESS_WARNING_DELAY};
use crate::service::report::ReportService;
use crate::telemetry::Condition;

/// Maximum number of Raft groups that the warning about leaderless groups lists by name. Any
/// further groups appear only as a count.
const MAX_LISTED_GROUPS: usize = 8;

pub(super) fn raft_status(service: &ReportService, attached: &ClusterComponents) -> RaftSummary {
    let gateway = &attached.groups.gateway;
    let metrics = &service.local.metrics;
    let system_leader = gateway.known_leader_of(GroupId::SYSTEM);
    RaftSummary {
        group_count: metrics.groups.get(),
        led: metrics.groups_led.get(),
        leaderless: metrics.groups_leaderless.get(),
        waiting: metrics.group_requests_waiting.get(),
        groups_installing: gateway.stats().installing,
        system_leader: system_leader.map(|id| id.to_string()).unwrap_or_default(),
        snapshots_sent: metrics.group_snapshots_sent.get(),
        snapshots_installed: metrics.group_snapshots_installed.get(),
    }
}

pub(super) fn raft_activity_status(status: &RaftSummary) -> Activity {
    let state = if status.leaderless > 0 {
        "waiting"
    } else if status.waiting > 0 || status.groups_installing > 0 {
        "busy"
    } else {
        "idle"
    };
    let detail = format!(
        "{} groups, {} led by this node, {} without a leader, {} requests waiting, {} snapshots \
         sent, {} installed",
        status.group_count,
        status.led,
        status.leaderless,
        status.waiting,
        status.snapshots_sent,
        status.snapshots_installed
    );
    Activity::new("raft groups", state, detail)
}

pub(super) fn watch_activity_status(service: &ReportService) -> Activity {
    let metrics = &service.local.metrics;
    let open = service.watches.open_count();
    let waiting = metrics.watches_waiting.get();
    let state = if open > 0 || waiting > 0 { "busy" } else { "idle" };
    let detail = format!(
        "{open} open, {waiting} long polls waiting on this node, {} events delivered, {} watches \
         fell behind, {} events ({} bytes) in history",
        metrics.watch_events.get(),
        metrics.watches_lost.get(),
        metrics.watch_history_events.get(),
        metrics.watch_history_bytes.get()
    );
    Activity::new("watches", state, detail)
}

/// Returns warnings about groups that have been without a leader for too long.
pub(super) fn leaderless_group_warnings(
    stats: &GroupStats,
    state: &SystemState,
) -> impl Iterator<Item = Warning> {
    let (system, mut others): (Vec<GroupId>, Vec<GroupId>) =
        stats.leaderless_long.iter().partition(|group| **group == GroupId::SYSTEM);
    // Only the first few are named, and clients do not use those in the trash.
    others.sort_by_key(|group| state.visible_keyspace(group.keyspace).is_none());
    let seconds = LEADERLESS_WARNING_DELAY.as_secs();
    let system = system.first().map(|_| {
        format!(
            "the system group has had no leader for {seconds} s, so members and keyspaces cannot be \
             changed unless other nodes reach a leader; restart or reconnect a majority of its \
             voters"
        )
    });
    let others = (!others.is_empty()).then(|| {
        format!(
            "{} groups have had no leader for {seconds} s, so their keys in strong keyspaces are \
             unavailable unless other nodes reach a leader; restart or reconnect their nodes; \
             affected groups: {}",
            others.len(),
            format_group_names(&others, state)
        )
    });
    let system = system.map(|text| Condition::NoSystemLeader.warning(text));
    system.into_iter().chain(others.map(|text| Condition::NoLeader.warning(text)))
}

/// Returns a warning if shards that this node leads are blocked by a long-running request.
pub(super) fn stuck_shard_warning(service: &ReportService, state: &SystemState) -> Option<String> {
    let stuck = service.local.turns.stuck_groups(service.local.env.now());
    (!stuck.is_empty()).then(|| {
        format!(
            "{} shards are stuck: a script or command has run for more than {} s, and other \
             requests wait for it; stop a script with the Redis command SCRIPT KILL; affected \
             groups: {}",
            stuck.len(),
            STUCK_TURN_TIME.as_secs(),
            format_group_names(&stuck, state)
        )
    })
}

/// Returns a warning if the leaders of groups lack entries that this node has committed.
pub(super) fn diverged_warning(stats: &GroupStats, state: &SystemState) -> Option<String> {
    (!stats.diverged.is_empty()).then(|| {
        format!(
            "this node may have the only copy of acknowledged writes, which Raft leaders \
             lack because another node was rolled back; keep its data directory, and see \
             \"Replicas have diverged\" in the guide to volume snapshots; affected groups: {}",
            format_group_names(&stats.diverged, state)
        )
    })
}

/// Returns a warning if this node leads groups whose time is in the future.
pub(super) fn time_ahead_warning(stats: &GroupStats, state: &SystemState) -> Option<String> {
    (!stats.time_ahead.is_empty()).then(|| {
        format!(
            "the time of {} Raft groups is in the future because most clocks were ahead, so their \
             TTLs and locks expire late; run `coterie raft reset-time` once the clocks are \
             correct; affected groups: {}",
            stats.time_ahead.len(),
            format_group_names(&stats.time_ahead, state)
        )
    })
}

fn format_group_names(groups: &[GroupId], state: &SystemState) -> String {
    let first: Vec<String> =
        groups.iter().take(MAX_LISTED_GROUPS).map(|group| state.group_name(*group)).collect();
    let more = groups.len() - first.len();
    let first = first.join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::keyspace::Mode;

    use super::*;
    use crate::topology::tests::{create_keyspace_command, state_after_commands};

    #[test]
    fn leaderless_groups_are_named_in_warnings() {
        let state = state_after_commands(vec![create_keyspace_command("a", Mode::Strong, None)]);
        let leaderless = |groups: Vec<GroupId>| {
            let stats = GroupStats { leaderless_long: groups, ..GroupStats::default() };
            leaderless_group_warnings(&stats, &state).map(|it| it.text).collect::<Vec<_>>()
        };
        assert!(leaderless(Vec::new()).is_empty());
        let all = leaderless((0..10).map(GroupId::for_test).chain([GroupId::SYSTEM]).collect());
        assert_eq!(all.len(), 2, "{all:?}");
        assert!(all[0].starts_with("the system group has had no leader for 10 s"), "{all:?}");
        assert!(all[1].starts_with("10 groups have had no leader for 10 s"), "{all:?}");
        assert!(all[1].ends_with("a/5, a/6, a/7 and 2 more"), "{all:?}");
    }

    #[test]
    fn raft_activity_status_reflects_pending_work() {
        let state = |status: RaftSummary| raft_activity_status(&status).state;
        let healthy = RaftSummary { group_count: 5, led: 2, ..RaftSummary::default() };
        assert_eq!(state(healthy.clone()), "idle");
        assert_eq!(state(RaftSummary { waiting: 1, ..healthy.clone() }), "busy");
        assert_eq!(state(RaftSummary { groups_installing: 1, ..healthy.clone() }), "busy");
        assert_eq!(state(RaftSummary { leaderless: 1, waiting: 1, ..healthy }), "waiting");
    }
}
