//! If `status` reports a lag for a keyspace, every write that an owner acknowledged before that time
//! is stored or superseded on all owners.
//!
//! This is checked during the run, by a [`ConvergenceChecker`]. It assumes that the owners do not
//! change. It exempts the writes that only fallbacks or nodes that lose their engine have
//! acknowledged, and the owners that restart while the status is collected.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::types::{Key, Moment, NodeId, Version};
use coterie_proto::v1::{Overview, OverviewRequest};
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::cluster::SimCluster;
use crate::convergence::read_records_from_primaries;
use crate::faults::{Fault, PlannedFault};
use crate::history::{History, RecordedRun};
use crate::invariants::Violation;
use crate::keyspaces::keyspace_of_key;

pub(crate) const NAME: &str = "convergence_is_never_optimistic";

/// The pause between two requests for the status.
const POLL_INTERVAL: Duration = Duration::from_millis(700);

/// Requests the status from each node in turn, and compares it with the replicas.
pub(crate) struct ConvergenceChecker {
    task: JoinSet<()>,
    violations: Arc<Mutex<Vec<String>>>,
}

impl ConvergenceChecker {
    pub(crate) fn start(
        cluster: &Arc<SimCluster>,
        history: &Arc<History>,
        plan: &[PlannedFault],
    ) -> ConvergenceChecker {
        let node_ids = cluster.node_ids();
        let mut losing_data = BTreeSet::new();
        for planned in plan {
            if let Fault::Crash { machines, loses_engine: true, .. } = &planned.fault {
                losing_data.extend(machines.iter().map(|machine| node_ids[machine]));
            }
        }
        let violations = Arc::new(Mutex::new(Vec::new()));
        let poller = Poller {
            cluster: Arc::clone(cluster),
            history: Arc::clone(history),
            losing_data,
            logical_times: BTreeMap::new(),
        };
        let mut task = JoinSet::new();
        task.spawn(poller.run(Arc::clone(&violations)));
        ConvergenceChecker { task, violations }
    }

    /// Stops checking, and returns the violations of the first status that had any.
    pub(crate) fn finish(mut self) -> Vec<Violation> {
        self.task.abort_all();
        let details = std::mem::take(&mut *self.violations.lock());
        details.into_iter().map(|detail| Violation { invariant: NAME, detail }).collect()
    }
}

struct Poller {
    cluster: Arc<SimCluster>,
    history: Arc<History>,
    /// The nodes that lose their engine at some point of the run.
    losing_data: BTreeSet<NodeId>,
    /// Samples of the history's logical clock.
    logical_times: BTreeMap<Moment, u64>,
}

impl Poller {
    async fn run(mut self, violations: Arc<Mutex<Vec<String>>>) {
        let cluster = Arc::clone(&self.cluster);
        let request = OverviewRequest::default();
        for machine in (0..cluster.spec.machines).cycle() {
            cluster.scheduler.sleep(POLL_INTERVAL).await;
            let logical_time = self.history.advance_logical_clock();
            self.logical_times.insert(cluster.scheduler.now(), logical_time);
            let incarnations = self.incarnations();
            let Some(mut session) = cluster.session(machine) else { continue };
            let node = Arc::clone(&session.node);
            let overview = tokio::select! { biased;
                () = session.wait_for_crash() => continue,
                overview = node.reports.cluster_overview(&request) => overview,
            };
            let found = self.check(&overview, &incarnations);
            if !found.is_empty() {
                *violations.lock() = found;
                return;
            }
        }
    }

    fn incarnations(&self) -> Vec<u64> {
        let machines = 0..self.cluster.spec.machines;
        machines.map(|machine| self.cluster.machine(machine).incarnation()).collect()
    }

    /// Checks a status that has just been returned. `incarnations` are from before its request.
    fn check(&self, overview: &Overview, incarnations: &[u64]) -> Vec<String> {
        let run = RecordedRun {
            operations: self.history.operations(),
            reaping_enabled: self.cluster.spec.repair_mode.reaps_tombstones(),
            ..RecordedRun::default()
        };
        let mut violations = Vec::new();
        for (key, version) in self.promised_versions(overview, &run) {
            for (machine, record) in read_records_from_primaries(&self.cluster, key, &mut vec![]) {
                let stored = record.map(|record| record.version);
                if stored < Some(version)
                    && self.cluster.machine(machine).incarnation() == incarnations[machine]
                    && !run.may_be_explained_by_tombstone_purge(key, stored, version)
                {
                    violations.push(format!(
                        "{key}: n{machine} has {stored:?} instead of {version}, although {} \
                         reported {:?}",
                        overview.reported_by, overview.convergence
                    ));
                }
            }
        }
        violations
    }

    /// Returns the newest version of each key that `overview` claims to be on all owners.
    fn promised_versions<'r>(
        &self,
        overview: &Overview,
        run: &'r RecordedRun,
    ) -> BTreeMap<&'r Key, Version> {
        let mut newest = BTreeMap::new();
        for operation in &run.operations {
            let Some(receipt) = operation.write_receipt() else { continue };
            let Some(version) = receipt.version else { continue };
            let keeps_row = |node: &NodeId| {
                !receipt.fallbacks.contains(node) && !self.losing_data.contains(node)
            };
            let converged_until = self.converged_until(overview, &operation.key);
            if converged_until.is_some_and(|time| operation.completed < time)
                && receipt.acknowledged.iter().any(keeps_row)
            {
                let entry = newest.entry(&operation.key).or_insert(version);
                *entry = version.max(*entry);
            }
        }
        newest
    }

    /// Returns a logical time up to which the keyspace of `key` is claimed to have converged.
    fn converged_until(&self, overview: &Overview, key: &Key) -> Option<u64> {
        let keyspace = keyspace_of_key(key);
        let name = keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE_NAME);
        let lag_ms = overview.convergence.iter().find(|it| it.keyspace == name)?.lag_ms?;
        let until = Moment(self.cluster.scheduler.now().0.checked_sub(lag_ms * 1000)?);
        self.logical_times.range(..until).next_back().map(|(_, time)| *time)
    }
}
