//! Clusters that have a past when the clients start: old rows of every kind, reaped tombstones and
//! reap floors above all of them.
//!
//! Several rules apply only to the rows below a floor, which a young cluster does not have. During
//! the faults, a client changes each old row once and reads it back. Some runs end with one of the
//! [`episodes`].

mod episodes;
pub(crate) mod rows;

use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::{Operation, Reply};
use coterie_core::types::level::Level;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;
use parking_lot::Mutex;

use self::episodes::Episode;
use self::rows::{OldRow, Progress, RowKind};
use crate::cluster::SimCluster;
use crate::convergence::read_local_record;
use crate::faults::{Fault, PlannedFault};
use crate::invariants::{Violation, changes_of_old_rows_take_effect};
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{HEAL_TIMEOUT, RunKind, wait_until};

/// The pause before a request is sent again.
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// How often a request is sent while faults are likely.
const MAX_ATTEMPTS_DURING_FAULTS: usize = 3;

/// How often a request is sent to a cluster that has no faults, or is recovering from them.
const MAX_ATTEMPTS: usize = 100;

/// The period within which the client sends its changes, unless the faults end earlier.
const MAX_CHANGE_DELAY_MS: u64 = 10_000;

/// The old rows of a run, and what has been found wrong with them.
pub(crate) struct AgedCluster {
    cluster: Arc<SimCluster>,
    rng: Mutex<SimRng>,
    rows: Vec<OldRow>,
    /// Whether the run loses a disk, and with it one copy of an acknowledged write.
    loses_disk: bool,
    /// When the last fault ends, counted from the start of the clients.
    fault_phase_ms: u64,
    episode: Option<Episode>,
    violations: Mutex<Vec<Violation>>,
}

impl AgedCluster {
    /// Writes the old rows to a cluster without faults, and waits until the floors have passed them.
    pub(crate) async fn prepare(
        cluster: &Arc<SimCluster>,
        kind: RunKind,
        plan: &[PlannedFault],
        rng: &SimRng,
    ) -> AgedCluster {
        let mut rng = rng.fork("old rows");
        // Each keyspace adds to the cost of every repair round, so a run has only two of the three.
        let merges =
            [MergeStrategy::Record, rng.pick(&[MergeStrategy::Lww, MergeStrategy::Siblings])];
        for merge in merges {
            let name = rows::keyspace_for(merge);
            create_keyspace_with_merge_strategy(cluster, name, merge, HEAL_TIMEOUT).await;
        }
        let kinds = RowKind::ALL.into_iter().filter(|kind| merges.contains(&kind.merge()));
        let rows = kinds.flat_map(|kind| kind.changes().map(move |it| OldRow::new(kind, it, 0)));
        let loses_disk = plan.iter().any(|planned| {
            matches!(planned.fault, Fault::Destroy { .. } | Fault::Crash { loses_engine: true, .. })
        });
        let aged = AgedCluster {
            cluster: Arc::clone(cluster),
            rows: rows.collect(),
            loses_disk,
            fault_phase_ms: plan.iter().map(|it| it.ends.0 / 1000).max().unwrap_or(0),
            episode: Episode::maybe_prepare(cluster, kind, &mut rng).await,
            rng: Mutex::new(rng),
            violations: Mutex::default(),
        };
        let all_rows = aged.rows.iter().chain(aged.episode.iter().flat_map(Episode::rows));
        join_all(all_rows.map(|row| aged.write_past(row))).await;
        aged.wait_until_aged().await;
        aged
    }

    async fn write_past(&self, row: &OldRow) {
        for operation in row.past() {
            let reply = self.send(None, row.target(Level::All), operation, MAX_ATTEMPTS).await;
            assert!(reply.is_some(), "cannot write {} to a cluster without faults", row.key);
        }
    }

    async fn wait_until_aged(&self) {
        let now_ms = self.cluster.true_wall_ms();
        let has_floors = |node: &Node| {
            node.cluster.system_state().is_some_and(|state| {
                let floors = state.reap_state().floors();
                floors.filter(|(_, floor)| floor.at.wall_ms() > now_ms).count()
                    == state.partitions() as usize
            })
        };
        let has_reaped = |node: &Node| {
            let mut gone = self.rows.iter().filter(|row| row.change.starts_missing());
            gone.all(|row| read_local_record(node, Some(row.keyspace()), &row.key) == Ok(None))
        };
        let is_aged =
            || self.cluster.running_nodes().iter().all(|it| has_floors(it) && has_reaped(it));
        if !wait_until(&self.cluster, HEAL_TIMEOUT, is_aged).await {
            let detail = "a cluster without faults has not raised its floors and reaped".to_owned();
            let invariant = changes_of_old_rows_take_effect::NAME;
            self.violations.lock().push(Violation { invariant, detail });
        }
        self.cluster.log(format_args!("the cluster is aged"));
    }

    /// Changes each old row at a random time during the faults.
    pub(crate) async fn run_client(&self) {
        let level = if self.loses_disk { Level::All } else { Level::Quorum };
        let change_later = async |row: &OldRow| {
            let delay_ms = self.rng.lock().between(0, self.fault_phase_ms.min(MAX_CHANGE_DELAY_MS));
            self.cluster.scheduler.sleep(Duration::from_millis(delay_ms)).await;
            self.change_and_read(row, None, level, MAX_ATTEMPTS_DURING_FAULTS).await;
        };
        join_all(self.rows.iter().map(change_later)).await;
    }

    /// Sends the change of `row`, which is idempotent, and checks the next quorum read.
    async fn change_and_read(
        &self,
        row: &OldRow,
        machine: Option<usize>,
        level: Level,
        attempts: usize,
    ) {
        if let Some(operation) = row.change.operation(row.kind) {
            row.progress.set(Progress::Sent);
            if self.send(machine, row.target(level), operation, attempts).await.is_none() {
                return;
            }
            row.progress.set(Progress::Acknowledged);
        }
        self.check(row, Level::Quorum, MAX_ATTEMPTS_DURING_FAULTS).await;
    }

    async fn check(&self, row: &OldRow, level: Level, attempts: usize) {
        let read = self.send(None, row.target(level), Operation::Get { one: false }, attempts);
        if let Some(reply) = read.await {
            self.violations.lock().extend(changes_of_old_rows_take_effect::check(row, &reply));
        }
    }

    /// Reads all old rows from the healed cluster, runs the episode, and returns all violations.
    /// The episode leaves the cluster in any state, so nothing can be checked afterward.
    pub(crate) async fn finish(self) -> Vec<Violation> {
        if self.cluster.is_settled() {
            join_all(self.rows.iter().map(|row| self.check(row, Level::All, MAX_ATTEMPTS))).await;
            if let Some(episode) = &self.episode {
                episode.run(&self).await;
            }
        }
        self.violations.into_inner()
    }

    /// Sends a request through `machine`, or else through random nodes, until it succeeds.
    async fn send(
        &self,
        machine: Option<usize>,
        target: Target,
        operation: Operation,
        attempts: usize,
    ) -> Option<Reply> {
        let options = RequestOptions {
            keyspace: Some(target.keyspace.into()),
            level: Some(target.level),
            sloppy: (!matches!(operation, Operation::Get { .. })).then_some(false),
            ..RequestOptions::default()
        };
        for _ in 0..attempts {
            let random_machine = || self.rng.lock().random_index(self.cluster.spec.machines);
            let machine = machine.unwrap_or_else(random_machine);
            let request = async |node: &Node| {
                node.request(target.key.clone(), operation.clone(), options.clone()).await
            };
            if let Some(Ok(reply)) = self.cluster.call(machine, request).await {
                return Some(reply);
            }
            self.cluster.scheduler.sleep(RETRY_INTERVAL).await;
        }
        None
    }
}

/// The key and the level of a request.
struct Target {
    keyspace: &'static str,
    key: Key,
    level: Level,
}

impl OldRow {
    fn target(&self, level: Level) -> Target {
        Target { keyspace: self.keyspace(), key: self.key.clone(), level }
    }
}
