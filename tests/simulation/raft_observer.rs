//! Observes the Raft groups of all simulated nodes, and checks the Raft invariants each time a node
//! has processed one of its groups.
//!
//! A replica's durable state is read from the in-memory copy of the Raft logs that the node's WAL
//! writer maintains. That state is deliberately not taken from the Raft code under test, which
//! could be wrong about what is durable. For a node that is down, the copy from its last process is
//! used.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};

use coterie_core::raft::entry::{HardState, LogPosition};
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Term};
use coterie_node::context::observer::{GroupObservation, GroupObserver};
use coterie_storage::group_log::{GroupLogs, StoredLog};
use coterie_test_support::raft_invariants::ledger::CommittedLog;
use coterie_test_support::raft_invariants::{DurableState, Invariants, StepEvent, StepView};
use parking_lot::Mutex;

use crate::invariants::replicas_apply_deterministically::ReplicasApplyDeterministically;
use crate::invariants::session_at_most_once::SessionAtMostOnce;
use crate::invariants::{Violation, healthy_replicas_pass_verification};
use crate::scheduler::Scheduler;
use crate::strong::monitor::{RaftMonitor, ReplicaSample};
use crate::strong::watcher::AppliedEntries;

/// Receives the activity of every Raft replica in a simulated cluster, and checks the Raft
/// invariants against it.
pub(crate) struct RaftObserver {
    scheduler: Arc<Scheduler>,
    /// Records samples of each replica's Raft state. Unrelated to watches on keys.
    pub(crate) watch: Arc<RaftMonitor>,
    groups: Mutex<BTreeMap<GroupId, GroupChecker>>,
    applied: Mutex<AppliedEntries>,
    /// One violation for each time that a replica failed verification.
    mismatches: Mutex<Vec<Violation>>,
    /// The durable Raft logs of each node's latest process.
    node_logs: Mutex<BTreeMap<NodeId, Arc<Mutex<GroupLogs>>>>,
    /// The lowest ID of the keyspaces that may be dropped during the run.
    first_droppable: Mutex<Option<KeyspaceId>>,
    /// The ID above which all keyspaces may be dropped.
    last_permanent: Mutex<Option<KeyspaceId>>,
    /// Further keyspaces that may be dropped.
    droppable: Mutex<BTreeSet<KeyspaceId>>,
    is_suspended: AtomicBool,
    /// The nodes whose replicas are expected to fail verification.
    pub(crate) corrupted_nodes: Mutex<BTreeSet<NodeId>>,
}

/// The checker state of one group, across all of its replicas.
struct GroupChecker {
    ledger: CommittedLog,
    replicas: DurableRaftLogs,
    invariants: Invariants,
    sessions: SessionAtMostOnce,
    replies: ReplicasApplyDeterministically,
    /// The last observed applied index of each incarnation of each replica.
    applied: BTreeMap<(ReplicaId, u64), LogIndex>,
    /// The first invariant violation in this group. Later ones are usually its consequences and are
    /// not reported.
    violation: Option<Violation>,
}

/// The durable state of a group's replicas, according to their nodes' WALs.
struct DurableRaftLogs {
    group: GroupId,
    logs: BTreeMap<ReplicaId, Arc<Mutex<GroupLogs>>>,
    votes: BTreeMap<(ReplicaId, Term), ReplicaId>,
    /// For each leader and term, the terms of the entries in that leader's log, by index.
    leader_logs: BTreeMap<(ReplicaId, Term), BTreeMap<LogIndex, Term>>,
}

impl RaftObserver {
    pub(crate) fn new(scheduler: Arc<Scheduler>) -> Arc<RaftObserver> {
        Arc::new(RaftObserver {
            scheduler,
            watch: Arc::default(),
            groups: Mutex::default(),
            applied: Mutex::default(),
            mismatches: Mutex::default(),
            node_logs: Mutex::default(),
            first_droppable: Mutex::default(),
            last_permanent: Mutex::default(),
            droppable: Mutex::default(),
            is_suspended: AtomicBool::default(),
            corrupted_nodes: Mutex::default(),
        })
    }

    /// Returns the first Raft violation of each group, and all failed verifications.
    pub(crate) fn violations(&self) -> Vec<Violation> {
        let groups = self.groups.lock();
        let raft = groups.values().filter_map(|group| group.violation.clone());
        raft.chain(self.mismatches.lock().clone()).collect()
    }

    /// Returns the entries applied in all groups so far.
    pub(crate) fn applied_entries(&self) -> AppliedEntries {
        self.applied.lock().clone()
    }

    /// Returns every group that has had a running replica.
    pub(crate) fn observed_groups(&self) -> BTreeSet<GroupId> {
        self.groups.lock().keys().copied().collect()
    }

    /// Returns whether the WAL of `node` has a Raft log of `group`.
    pub(crate) fn has_durable_log(&self, node: NodeId, group: GroupId) -> bool {
        self.node_logs.lock().get(&node).is_some_and(|logs| logs.lock().get(group).is_some())
    }

    /// Exempts the groups of `keyspace` and of all later keyspaces from the Raft invariants.
    ///
    /// Each node deletes its Raft log when it learns of a drop. A leader that has not learned of it
    /// yet can therefore commit an entry that is no longer stored on a quorum.
    pub(crate) fn expect_drops_from(&self, keyspace: KeyspaceId) {
        *self.first_droppable.lock() = Some(keyspace);
    }

    /// Like [`RaftObserver::expect_drops_from`], for a single keyspace.
    pub(crate) fn expect_drop_of(&self, keyspace: KeyspaceId) {
        self.droppable.lock().insert(keyspace);
    }

    /// Like [`RaftObserver::expect_drops_from`], for the keyspaces that have no groups yet. A restore
    /// that starts over drops the keyspace that it was filling.
    pub(crate) fn expect_drops_of_new_keyspaces(&self) {
        let groups = self.observed_groups().into_iter().filter(|group| *group != GroupId::SYSTEM);
        let last = groups.map(|group| group.keyspace).max().unwrap_or(KeyspaceId::DEFAULT);
        self.last_permanent.lock().get_or_insert(last);
    }

    /// Stops checking the Raft invariants, which assume that no disk is rolled back.
    pub(crate) fn suspend_checks(&self) {
        self.is_suspended.store(true, SeqCst);
    }

    /// Forgets the failed verifications so far, because the replicas were allowed to diverge.
    pub(crate) fn forget_mismatches(&self) {
        self.mismatches.lock().clear();
    }

    fn is_exempt(&self, group: GroupId) -> bool {
        let first = *self.first_droppable.lock();
        let may_be_dropped = first.is_some_and(|first| group.keyspace >= first)
            || self.last_permanent.lock().is_some_and(|last| group.keyspace > last)
            || self.droppable.lock().contains(&group.keyspace);
        self.is_suspended.load(SeqCst) || group != GroupId::SYSTEM && may_be_dropped
    }

    fn on_replica_observation(&self, incarnation: u64, pass: &GroupObservation<'_>) {
        self.node_logs.lock().insert(pass.node, pass.logs.clone());
        let mut applied = self.applied.lock();
        for applied_entry in pass.entries {
            applied
                .entry((pass.group, applied_entry.entry.index))
                .or_insert_with(|| applied_entry.clone());
        }
        drop(applied);
        let sample = ReplicaSample {
            at: self.scheduler.now(),
            node: pass.node,
            boot: incarnation,
            group: pass.group,
            replica: pass.replica,
            is_leader: pass.core.is_leader(),
            term: pass.core.term(),
            commit: pass.core.commit_index(),
            applied: pass.applied.index,
        };
        self.watch.record(sample);
        let mut groups = self.groups.lock();
        let group = groups.entry(pass.group).or_insert_with(|| GroupChecker::new(pass.group));
        if group.violation.is_none() && !self.is_exempt(pass.group) {
            let violation = group.check(incarnation, pass);
            group.violation = violation.map(|(invariant, detail)| {
                let at = sample.at;
                let node = pass.node;
                let detail = format!("group {} on {node} at {at:?}: {detail}", pass.group);
                Violation { invariant, detail }
            });
        }
    }
}

impl GroupChecker {
    fn new(group: GroupId) -> GroupChecker {
        let (logs, votes, leader_logs) = Default::default();
        GroupChecker {
            ledger: CommittedLog::default(),
            replicas: DurableRaftLogs { group, logs, votes, leader_logs },
            invariants: Invariants::default(),
            sessions: SessionAtMostOnce::default(),
            replies: ReplicasApplyDeterministically::default(),
            applied: BTreeMap::new(),
            violation: None,
        }
    }

    /// Checks the Raft invariants after a replica has acted. Returns the name and description of
    /// the first violation.
    fn check(
        &mut self,
        incarnation: u64,
        pass: &GroupObservation<'_>,
    ) -> Option<(&'static str, String)> {
        let events = self.derive_events(incarnation, pass);
        self.replicas.record_observation(pass);
        self.ledger.record_committed_entries(pass.core);
        let violation = self.invariants.check(StepView {
            replica: pass.replica,
            boot: incarnation,
            core: pass.core,
            applied: pass.applied.index,
            events: &events,
            ledger: &self.ledger,
            replicas: &self.replicas,
        });
        violation
            .or_else(|| {
                pass.entries.iter().find_map(|applied_entry| self.sessions.check(applied_entry))
            })
            .or_else(|| {
                pass.entries
                    .iter()
                    .find_map(|applied_entry| self.replies.check(pass.replica, applied_entry))
            })
    }

    /// Returns what a replica did in one pass of the Raft driver: whether it started or installed a
    /// snapshot, which entries it applied, and which messages it sent.
    ///
    /// The replica is assumed to have installed a snapshot if its log now starts after the
    /// previously applied index. Log compaction cannot have that effect, because it only removes
    /// applied entries.
    fn derive_events(&mut self, incarnation: u64, pass: &GroupObservation<'_>) -> Vec<StepEvent> {
        let start = pass.core.log().start_position().index;
        let applied = pass.applied.index;
        let applied_before = LogIndex(applied.0 - (pass.entries.len() as u64).min(applied.0));
        let key = (pass.replica, incarnation);
        let mut events = Vec::new();
        match self.applied.insert(key, applied) {
            None => events.push(StepEvent::Started(applied_before)),
            Some(last) if start > last && applied > last => {
                events.push(StepEvent::Installed(start))
            }
            Some(_) => {}
        }
        events.extend(
            pass.entries
                .iter()
                .map(|applied_entry| StepEvent::Applied(applied_entry.entry.clone())),
        );
        let sent = pass.messages.iter();
        events.extend(sent.map(|(_, message)| StepEvent::Sent(message.message.clone())));
        events
    }
}

impl DurableRaftLogs {
    fn record_observation(&mut self, pass: &GroupObservation<'_>) {
        self.logs.insert(pass.replica, pass.logs.clone());
        let logs = pass.logs.lock();
        let durable = logs.get(pass.group).map(|log| (log.replica, log.hard_state));
        drop(logs);
        if let Some((replica, HardState { term, voted_for: Some(candidate), .. })) = durable {
            self.votes.insert((replica, term), candidate);
        }
        if pass.core.is_leader() {
            let leader_logs = self.leader_logs.entry((pass.replica, pass.core.term())).or_default();
            let next = leader_logs.last_key_value().map_or(LogIndex(0), |(last, _)| last.next());
            let entries = pass.core.log().entries_from(next).iter();
            leader_logs.extend(entries.map(|entry| (entry.index, entry.term)));
        }
    }

    /// Calls `read` with the replica's durable Raft log and returns the result, or `None` if the
    /// log no longer exists.
    fn with_durable_log<T>(
        &self,
        replica: ReplicaId,
        read: impl FnOnce(&StoredLog) -> T,
    ) -> Option<T> {
        let logs = self.logs.get(&replica)?.lock();
        logs.get(self.group).filter(|log| log.replica == replica).map(read)
    }
}

impl DurableState for DurableRaftLogs {
    fn hard_state(&self, replica: ReplicaId) -> HardState {
        self.with_durable_log(replica, |log| log.hard_state).unwrap_or_default()
    }

    fn vote(&self, replica: ReplicaId, term: Term) -> Option<ReplicaId> {
        self.votes.get(&(replica, term)).copied()
    }

    fn last_position(&self, replica: ReplicaId) -> LogPosition {
        self.with_durable_log(replica, StoredLog::last_position).unwrap_or_default()
    }

    fn term_at(&self, replica: ReplicaId, index: LogIndex) -> Option<Term> {
        self.with_durable_log(replica, |log| log.position_at(index))?.map(|at| at.term)
    }

    fn has_entry(&self, replica: ReplicaId, at: LogPosition) -> bool {
        let log_start = self.with_durable_log(replica, |log| log.start.position);
        log_start.is_some_and(|start| at.index <= start.index)
            || self.term_at(replica, at.index) == Some(at.term)
    }

    fn leader_term_at(&self, leader: ReplicaId, term: Term, index: LogIndex) -> Option<Term> {
        self.leader_logs.get(&(leader, term))?.get(&index).copied()
    }
}

/// The [`GroupObserver`] of one node process. It forwards the node's Raft activity to the cluster's
/// [`RaftObserver`].
pub(crate) struct NodeObserver {
    pub(crate) observer: Arc<RaftObserver>,
    pub(crate) incarnation: u64,
}

impl GroupObserver for NodeObserver {
    fn on_step(&self, pass: &GroupObservation<'_>) {
        self.observer.on_replica_observation(self.incarnation, pass);
    }

    fn on_digest_mismatch(&self, node: NodeId, group: GroupId, problem: &str) {
        if self.observer.corrupted_nodes.lock().contains(&node) {
            return;
        }
        let at = self.observer.scheduler.now();
        let violation = healthy_replicas_pass_verification::violation(node, group, at, problem);
        self.observer.mismatches.lock().push(violation);
    }
}
