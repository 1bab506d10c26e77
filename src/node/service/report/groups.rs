//! The Raft groups in a node's status, metrics and warnings.

use crate::node::context::status::{Activity, RaftStatus};
use crate::node::raft::report::{Census, LEADERLESS_WARNED};
use crate::node::service::{Attached, Node};
use crate::types::GroupId;

/// Groups that a warning names; of more it tells the number.
const NAMED_MAX: usize = 8;

pub(super) fn status(node: &Node, attached: Option<&Attached>) -> RaftStatus {
    let Some(attached) = attached else { return RaftStatus::default() };
    let gateway = &attached.groups.gateway;
    let metrics = &node.local.metrics;
    RaftStatus {
        groups: metrics.groups.get(),
        led: metrics.groups_led.get(),
        leaderless: metrics.groups_leaderless.get(),
        waiting: metrics.group_requests_waiting.get(),
        installing: gateway.census().installing,
        system_leader: gateway.leader(GroupId::SYSTEM),
        snapshots_sent: metrics.group_snapshots_sent.get(),
        snapshots_installed: metrics.group_snapshots_installed.get(),
    }
}

pub(super) fn activity(status: &RaftStatus) -> Activity {
    let state = if status.leaderless > 0 {
        "waiting"
    } else if status.waiting > 0 || status.installing > 0 {
        "busy"
    } else {
        "idle"
    };
    let detail = format!(
        "{} groups, {} led here, {} without a leader, {} requests waiting, {} snapshots sent, {} \
         installed",
        status.groups,
        status.led,
        status.leaderless,
        status.waiting,
        status.snapshots_sent,
        status.snapshots_installed
    );
    Activity { name: "raft groups", state, detail }
}

pub(super) fn watch_activity(node: &Node) -> Activity {
    let metrics = &node.local.metrics;
    let open = node.watches.open();
    let waiting = metrics.watches_waiting.get();
    let state = if open > 0 || waiting > 0 { "busy" } else { "idle" };
    let detail = format!(
        "{open} open, {waiting} waiting for groups here, {} changes told, {} lost, {} changes of \
         {} bytes kept",
        metrics.watch_events.get(),
        metrics.watches_lost.get(),
        metrics.watch_history_events.get(),
        metrics.watch_history_bytes.get()
    );
    Activity { name: "watches", state, detail }
}

/// Warnings for the operator about groups that have had no leader for long.
pub(super) fn warnings(census: &Census) -> impl Iterator<Item = String> {
    let (system, others): (Vec<GroupId>, Vec<GroupId>) =
        census.leaderless_long.iter().partition(|group| **group == GroupId::SYSTEM);
    let long = LEADERLESS_WARNED.as_secs();
    let system = system.first().map(|_| {
        format!(
            "the system group has had no leader for {long} s: members and keyspaces cannot change; \
             start or reach a majority of its voters, or, if most are lost for good: coterie raft \
             recover"
        )
    });
    let others = (!others.is_empty()).then(|| {
        format!(
            "{} groups have had no leader for {long} s, so that their keys in strong keyspaces \
             cannot be served (if most of their nodes are lost for good: coterie raft recover): {}",
            others.len(),
            named(&others)
        )
    });
    system.into_iter().chain(others)
}

fn named(groups: &[GroupId]) -> String {
    let first: Vec<String> = groups.iter().take(NAMED_MAX).map(GroupId::to_string).collect();
    let more = groups.len() - first.len();
    let first = first.join(", ");
    if more > 0 { format!("{first} and {more} more") } else { first }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_without_a_leader_are_warned_of_by_number() {
        let leaderless = |groups: Vec<GroupId>| {
            warnings(&Census { leaderless_long: groups, ..Census::default() }).collect::<Vec<_>>()
        };
        assert!(leaderless(Vec::new()).is_empty());
        let all = leaderless((0..10).map(GroupId).chain([GroupId::SYSTEM]).collect());
        assert_eq!(all.len(), 2, "{all:?}");
        assert!(all[0].starts_with("the system group has had no leader for 10 s"), "{all:?}");
        assert!(all[1].starts_with("10 groups have had no leader for 10 s"), "{all:?}");
        assert!(all[1].ends_with(": 0, 1, 2, 3, 4, 5, 6, 7 and 2 more"), "{all:?}");
    }

    #[test]
    fn the_activity_says_what_holds_it_up() {
        let state = |status: RaftStatus| activity(&status).state;
        let all_well = RaftStatus { groups: 5, led: 2, ..RaftStatus::default() };
        assert_eq!(state(all_well.clone()), "idle");
        assert_eq!(state(RaftStatus { waiting: 1, ..all_well.clone() }), "busy");
        assert_eq!(state(RaftStatus { installing: 1, ..all_well.clone() }), "busy");
        assert_eq!(state(RaftStatus { leaderless: 1, waiting: 1, ..all_well }), "waiting");
    }
}
