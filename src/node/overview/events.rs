//! The history of recent cluster events, such as node failures, ring changes and backups.
//!
//! Each node keeps its own [`EventLog`] in memory. Most entries come from an [`EventDetector`],
//! which compares consecutive samples of the node's view of the cluster. Several nodes usually
//! observe the same event, so [`merge_events`] combines their logs into one history.
//!
//! The history includes the latest range delete that each node coordinated in each keyspace,
//! without its bounds. `FLUSHDB` and `FLUSHALL` count, except in a transaction or script. A
//! condition that lasts less than two seconds may not appear.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::cluster::system::state::RingState;
use coterie_core::types::NodeId;
use coterie_proto::v1::Event;
use parking_lot::Mutex;

use crate::overview::load::push_bounded;

/// Maximum number of events in a node's log and in the merged history. A full log is about as large
/// as the load history, which nodes send each other just as often.
const MAX_EVENTS: usize = 256;

/// Observations by different nodes are treated as one event if they are at most this far apart. It
/// covers the differences in failure detection time, sampling time and wall clocks.
const MERGE_WINDOW_MS: u64 = 30_000;

/// Kinds of events that are detected in the cluster metadata. A node that was down observes them
/// only when it catches up, so they are merged regardless of [`MERGE_WINDOW_MS`].
const METADATA_KINDS: [&str; 3] = ["membership", "keyspace", "upgrade"];

/// How much attention an event needs.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Severity {
    Info,
    Warning,
    Error,
}

/// Creates an event about the member named `node`, or about the cluster if `node` is empty.
pub(crate) fn new_event(severity: Severity, kind: &str, node: &str, text: String) -> Event {
    let severity = match severity {
        Severity::Info => "info",
        Severity::Warning => "warning",
        Severity::Error => "error",
    };
    Event {
        severity: severity.to_owned(),
        kind: kind.to_owned(),
        node: node.to_owned(),
        text,
        ..Event::default()
    }
}

/// The most recent events that this node has observed.
#[derive(Default)]
pub(crate) struct EventLog {
    events: Mutex<VecDeque<Event>>,
}

impl EventLog {
    /// Appends an event, and evicts the oldest one if the log is full.
    pub(crate) fn record(&self, time_ms: u64, event: Event) {
        push_bounded(&mut self.events.lock(), Event { time_ms, ..event }, MAX_EVENTS);
    }

    /// Appends an event, and removes its earlier occurrence. This keeps an event that clients can
    /// cause at any rate from evicting the others.
    pub(crate) fn record_latest(&self, time_ms: u64, event: Event) {
        let mut events = self.events.lock();
        events.retain(|earlier| earlier.text != event.text);
        push_bounded(&mut events, Event { time_ms, ..event }, MAX_EVENTS);
    }

    /// Returns the events, oldest first.
    pub(crate) fn to_vec(&self) -> Vec<Event> {
        self.events.lock().iter().cloned().collect()
    }
}

/// One sample of a node's view of the cluster.
#[derive(Clone)]
pub(crate) struct ClusterView {
    pub(crate) local_name: String,
    pub(crate) state: Arc<SystemState>,
    pub(crate) reachable: BTreeSet<NodeId>,
    pub(crate) system_leader: Option<NodeId>,
    /// Whether every partition is readable and writable at the default levels.
    pub(crate) has_quorums: bool,
    // The remaining fields describe the local node.
    pub(crate) is_drained: bool,
    pub(crate) is_disk_full: bool,
    pub(crate) has_failed: bool,
    pub(crate) is_clock_skewed: bool,
}

/// Derives events from consecutive samples of a node's view of the cluster.
#[derive(Default)]
pub(crate) struct EventDetector {
    previous: Option<ClusterView>,
    /// The members that were reported as unreachable and have not returned. A starting node has not
    /// connected to anyone yet, so only these members are reported when they become reachable.
    unreachable: BTreeSet<NodeId>,
    /// Whether the loss of a quorum was reported, and not yet its recovery.
    is_quorum_lost: bool,
    /// The last known leader of the system group. It is kept during elections.
    system_leader: Option<NodeId>,
}

impl EventDetector {
    /// Returns the events that happened between the previous sample and `view`.
    pub(crate) fn observe(&mut self, view: &ClusterView) -> Vec<Event> {
        let mut events = Vec::new();
        let previous = self.previous.replace(view.clone());
        events.extend(local_changes(previous.as_ref(), view));
        if let Some(previous) = previous {
            events.extend(membership_changes(&previous.state, &view.state));
            events.extend(keyspace_changes(&previous.state, &view.state));
            events.extend(transfer_change(&previous.state, &view.state));
            events.extend(protocol_change(&previous.state, &view.state));
            events.extend(self.reachability_changes(&previous, view));
            events.extend(self.quorum_change(&previous, view));
        }
        events.extend(self.leader_change(view));
        events
    }

    fn reachability_changes(&mut self, before: &ClusterView, now: &ClusterView) -> Vec<Event> {
        let members = now.state.members();
        self.unreachable.retain(|id| members.contains_key(id));
        let mut events = Vec::new();
        for (id, entry) in members {
            let name = &entry.member.name;
            if now.reachable.contains(id) {
                if self.unreachable.remove(id) {
                    let text = format!("{name} is reachable again");
                    events.push(new_event(Severity::Info, "node_up", name, text));
                }
            } else if before.reachable.contains(id) {
                self.unreachable.insert(*id);
                let text = format!("{name} became unreachable");
                events.push(new_event(Severity::Warning, "node_down", name, text));
            }
        }
        events
    }

    fn quorum_change(&mut self, before: &ClusterView, now: &ClusterView) -> Option<Event> {
        let (severity, text) = if before.has_quorums && !now.has_quorums {
            (Severity::Error, "some partitions lost their quorum")
        } else if self.is_quorum_lost && now.has_quorums {
            (Severity::Info, "all partitions have a quorum again")
        } else {
            return None;
        };
        self.is_quorum_lost = !now.has_quorums;
        Some(new_event(severity, "quorum", "", text.to_owned()))
    }

    fn leader_change(&mut self, now: &ClusterView) -> Option<Event> {
        let leader = now.system_leader?;
        self.system_leader.replace(leader).filter(|previous| *previous != leader)?;
        let name = now.state.node_name(leader);
        let text = format!("{name} became the leader of the system group");
        Some(new_event(Severity::Info, "leader", &name, text))
    }
}

/// A condition of the local node that is reported when it begins and when it ends.
struct LocalCondition {
    kind: &'static str,
    severity: Severity,
    holds: fn(&ClusterView) -> bool,
    /// The descriptions, which follow the node's name.
    began: &'static str,
    ended: &'static str,
}

const LOCAL_CONDITIONS: [LocalCondition; 4] = [
    LocalCondition {
        kind: "drain",
        severity: Severity::Info,
        holds: |view| view.is_drained,
        began: "was drained",
        ended: "was resumed",
    },
    LocalCondition {
        kind: "storage",
        severity: Severity::Error,
        holds: |view| view.is_disk_full,
        began: "rejects writes because its disk is full",
        ended: "has enough free disk space again",
    },
    LocalCondition {
        kind: "storage",
        severity: Severity::Error,
        holds: |view| view.has_failed,
        began: "rejects writes because its storage failed",
        ended: "recovered from a storage failure",
    },
    LocalCondition {
        kind: "clock",
        severity: Severity::Warning,
        holds: |view| view.is_clock_skewed,
        began: "has a clock that disagrees with its peers",
        ended: "has a correct clock again",
    },
];

fn local_changes(before: Option<&ClusterView>, now: &ClusterView) -> Vec<Event> {
    let name = &now.local_name;
    let change = |condition: &LocalCondition| {
        let held = before.is_some_and(condition.holds);
        let (severity, text) = match (held, (condition.holds)(now)) {
            (false, true) => (condition.severity, condition.began),
            (true, false) => (Severity::Info, condition.ended),
            _ => return None,
        };
        Some(new_event(severity, condition.kind, name, format!("{name} {text}")))
    };
    LOCAL_CONDITIONS.iter().filter_map(change).collect()
}

fn membership_changes(before: &SystemState, now: &SystemState) -> Vec<Event> {
    let ids: BTreeSet<&NodeId> = before.members().keys().chain(now.members().keys()).collect();
    let change = |id: &NodeId| {
        let old = before.members().get(id);
        let new = now.members().get(id);
        let text = match (old.map(|it| it.ring_state), new.map(|it| it.ring_state)) {
            (old, new) if old == new => return None,
            (_, None) => "is no longer a member",
            (_, Some(RingState::Waiting)) => "is waiting to be added to the ring",
            (_, Some(RingState::Active)) => "joined the ring",
            (_, Some(RingState::Leaving)) => "is leaving the ring",
        };
        let name = &new.or(old)?.member.name;
        Some(new_event(Severity::Info, "membership", name, format!("{name} {text}")))
    };
    ids.into_iter().filter_map(change).collect()
}

fn keyspace_changes(before: &SystemState, now: &SystemState) -> Vec<Event> {
    let describe = |keyspace: &Keyspace| {
        let replication = keyspace.replication;
        match keyspace.mode {
            Mode::Strong => format!(
                "strong, shards={}, N={}",
                keyspace.shards.unwrap_or_default(),
                replication.factor
            ),
            Mode::Quorum => format!(
                "N={} R={} W={}",
                replication.factor, replication.read_quorum, replication.write_quorum
            ),
        }
    };
    let dropped = before.keyspaces().filter(|keyspace| now.keyspace(keyspace.id).is_none());
    let dropped = dropped.map(|Keyspace { name, hidden, .. }| match hidden {
        None => format!("keyspace {name} was dropped"),
        Some(_) => format!("keyspace {name} was purged"),
    });
    let changed = now.keyspaces().filter_map(|keyspace| {
        let name = &keyspace.name;
        match before.keyspace(keyspace.id) {
            None if keyspace.fill().is_some() => Some(format!("keyspace {name} is being filled")),
            None => Some(format!("keyspace {name} was created ({})", describe(keyspace))),
            Some(old) if old.name != *name && !keyspace.is_visible() => {
                Some(format!("keyspace {} was moved to the trash as {name}", old.name))
            }
            Some(old) if old.name != *name => Some(format!("keyspace {} became {name}", old.name)),
            Some(old) if old.read_only != keyspace.read_only => {
                let access = if keyspace.read_only { "read-only" } else { "writable" };
                Some(format!("keyspace {name} was made {access}"))
            }
            Some(old) if old.replication != keyspace.replication => {
                Some(format!("keyspace {name} was altered ({})", describe(keyspace)))
            }
            Some(old) if old.limits != keyspace.limits => {
                Some(format!("the rate limits of keyspace {name} were changed"))
            }
            Some(_) => None,
        }
    });
    dropped.chain(changed).map(|text| new_event(Severity::Info, "keyspace", "", text)).collect()
}

fn transfer_change(before: &SystemState, now: &SystemState) -> Option<Event> {
    let text = match (before.partition_map().is_settled(), now.partition_map().is_settled()) {
        (true, false) => "partitions started moving to new owners",
        (false, true) => "all partitions reached their owners",
        _ => return None,
    };
    Some(new_event(Severity::Info, "transfer", "", text.to_owned()))
}

fn protocol_change(before: &SystemState, now: &SystemState) -> Option<Event> {
    (before.version() != now.version()).then(|| {
        let text = format!("the cluster switched to protocol version {}", now.version().0);
        new_event(Severity::Info, "upgrade", "", text)
    })
}

/// Merges the logs of several nodes, each given with the node's name, into one history with the
/// newest event first.
///
/// An event that several nodes observed appears once, with the time of its first observation. Two
/// observations by the same node are never merged, so a node that fails twice appears twice.
pub(crate) fn merge_events(logs: Vec<(String, Vec<Event>)>) -> Vec<Event> {
    let mut observations = Vec::new();
    for (observer, events) in logs {
        observations.extend(events.into_iter().map(|event| (observer.clone(), event)));
    }
    // The sort is stable, so the events of one sample keep their order.
    observations.sort_by_key(|(_, event)| event.time_ms);
    let mut merged: Vec<Event> = Vec::new();
    // The position in `merged` of the latest event with each description.
    let mut latest = BTreeMap::<String, usize>::new();
    for (observer, event) in observations {
        let is_same = |earlier: &&mut Event| {
            let is_close = event.time_ms - earlier.time_ms <= MERGE_WINDOW_MS;
            (is_close || METADATA_KINDS.contains(&event.kind.as_str()))
                && !earlier.observed_by.contains(&observer)
        };
        match latest.get(&event.text).map(|index| &mut merged[*index]).filter(is_same) {
            Some(earlier) => earlier.observed_by.push(observer),
            None => {
                latest.insert(event.text.clone(), merged.len());
                merged.push(Event { observed_by: vec![observer], ..event });
            }
        }
    }
    merged.reverse();
    merged.truncate(MAX_EVENTS);
    merged.iter_mut().for_each(|event| event.observed_by.sort());
    merged
}
