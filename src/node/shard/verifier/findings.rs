//! Reports corrupt replicas in the server log, the event history, the status and the metrics.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::shard::digest::StateDigest;
use coterie_core::shard::verification::ScanMismatch;
use coterie_core::types::{GroupId, NodeId};
use parking_lot::Mutex;

use crate::overview::events::{EventLog, Severity, new_event};
use crate::replica::LocalNode;
use crate::shard::verifier::runs::VerifyError;

/// The maximum number of shards that one warning names.
const MAX_NAMED_SHARDS: usize = 5;

/// A local replica that is corrupt or differs from the others.
#[derive(Debug)]
struct Finding {
    name: String,
    /// Why the last attempt to repair the replica did not succeed.
    obstacle: VerifyError,
}

/// The local replicas that have failed verification and are not repaired yet.
pub(super) struct Findings {
    local: Arc<LocalNode>,
    local_id: NodeId,
    node_name: String,
    events: Arc<EventLog>,
    open: Mutex<BTreeMap<GroupId, Finding>>,
}

impl Findings {
    pub(super) fn new(
        local: Arc<LocalNode>,
        local_id: NodeId,
        node_name: String,
        events: Arc<EventLog>,
    ) -> Findings {
        Findings { local, local_id, node_name, events, open: Mutex::default() }
    }

    pub(super) fn contains(&self, group: GroupId) -> bool {
        self.open.lock().contains_key(&group)
    }

    /// Reports that a replica has failed verification, unless that is already known. `problem`
    /// completes the sentence "the replica ...".
    pub(super) fn open(&self, group: GroupId, name: String, problem: &str) {
        if self.contains(group) {
            return;
        }
        tracing::error!(shard = %name, problem, "replica failed verification");
        self.record_event(Severity::Error, &name, problem);
        self.local.metrics.group_digest_mismatches.inc();
        if let Some(observer) = self.local.env.group_observer() {
            observer.on_digest_mismatch(self.local_id, group, problem);
        }
        let obstacle = VerifyError::InProgress;
        self.update(|open| _ = open.insert(group, Finding { name, obstacle }));
    }

    /// Records why a replica that has failed verification is not repaired yet.
    pub(super) fn set_obstacle(&self, group: GroupId, obstacle: VerifyError) {
        let mut open = self.open.lock();
        let Some(finding) = open.get_mut(&group) else { return };
        if std::mem::replace(&mut finding.obstacle, obstacle) != obstacle && obstacle.is_permanent()
        {
            tracing::error!(shard = %finding.name, error = %obstacle,
                "cannot repair the replica automatically; keeping its rows");
        }
    }

    /// Reports that a replica is healthy again. `how` completes the sentence "the replica ...".
    pub(super) fn close(&self, group: GroupId, how: &str) {
        let Some(Finding { name, .. }) = self.update(|open| open.remove(&group)) else { return };
        tracing::warn!(shard = %name, how, "replica is healthy again");
        self.record_event(Severity::Info, &name, how);
    }

    /// Forgets the replicas that are no longer on this node.
    pub(super) fn retain(&self, is_local: impl Fn(GroupId) -> bool) {
        self.update(|open| open.retain(|group, _| is_local(*group)));
    }

    /// Returns one warning for each reason why replicas are not repaired yet.
    pub(super) fn warnings(&self) -> Vec<String> {
        let open = self.open.lock();
        let mut by_obstacle = BTreeMap::<VerifyError, Vec<&str>>::new();
        for finding in open.values() {
            by_obstacle.entry(finding.obstacle).or_default().push(&finding.name);
        }
        let warning = |(obstacle, names): (VerifyError, Vec<&str>)| {
            let mut list = names[..names.len().min(MAX_NAMED_SHARDS)].join(", ");
            if names.len() > MAX_NAMED_SHARDS {
                list = format!("{list} and {} more", names.len() - MAX_NAMED_SHARDS);
            }
            match obstacle {
                VerifyError::InProgress => format!("corrupt replica of {list}: repair in progress"),
                _ => format!("corrupt replica of {list}: {obstacle}"),
            }
        };
        by_obstacle.into_iter().map(warning).collect()
    }

    fn update<T>(&self, change: impl FnOnce(&mut BTreeMap<GroupId, Finding>) -> T) -> T {
        let mut open = self.open.lock();
        let result = change(&mut open);
        self.local.metrics.groups_corrupt.set(open.len() as u64);
        result
    }

    fn record_event(&self, severity: Severity, shard: &str, predicate: &str) {
        let node = &self.node_name;
        let text = format!("the replica of {shard} on {node} {predicate}");
        let event = new_event(severity, "storage", node, text);
        self.events.record(self.local.clock.corrected_wall_ms(), event);
    }
}

/// Describes the result of a failed scan, completing the sentence "the replica ...". Without a
/// scan, a replica is corrupt only if its applied state was lost.
pub(super) fn describe_mismatch(mismatch: Option<ScanMismatch>) -> String {
    let Some(ScanMismatch { difference, unreadable_rows }) = mismatch else {
        return "is corrupt: the storage engine lost its applied state".to_owned();
    };
    match difference.rows.cast_signed() {
        _ if unreadable_rows > 0 => format!("is corrupt (unreadable rows: {unreadable_rows})"),
        missing @ 1.. => format!("is corrupt (missing rows: {missing})"),
        _ if difference == StateDigest::default() => "may have lost tombstones".to_owned(),
        _ => "is corrupt: some rows are outdated".to_owned(),
    }
}
