//! Runs in which an operator replaces one keyspace in every possible way while clients use it.
//!
//! A run has a few rounds. In each, the operator takes a backup or issues one command, and the faults
//! are planned around that moment. [`swaps_match_their_commands`] then checks the round's replies.
//!
//! `--force` is used only where the skipped node cannot form a quorum.

mod clients;
mod operator;
mod scenario;

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::planted::PlantedBug;
use coterie_core::types::KeyspaceId;
use coterie_core::types::level::Level;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join;

use self::clients::Clients;
use self::operator::Operator;
use self::scenario::{COMMAND_START, Command, RoundPlan, Scenario, Source};
use crate::cluster::SimCluster;
use crate::history::RecordedRun;
use crate::invariants::swaps_match_their_commands::{Bounds, Contents, Replacement, Round};
use crate::invariants::{
    Violation, operations_complete, removed_replicas_leave_nothing, swaps_match_their_commands,
};
use crate::run::{HEAL_TIMEOUT, RunConfig, has_panicked, start_initial_nodes};
use crate::{faults, strong};

/// The time limit of a round. It outlasts the faults.
const ROUND_TIMEOUT: Duration = HEAL_TIMEOUT.saturating_mul(2);

/// How long the clients continue after a command.
const AFTERMATH: Duration = Duration::from_millis(500);

/// A backup, or a keyspace in the trash.
#[derive(Clone)]
struct SavedCopy {
    name: String,
    contents: Contents,
}

struct Run<'a> {
    cluster: &'a Arc<SimCluster>,
    scenario: &'a Scenario,
    clients: &'a Clients,
    operator: &'a Operator,
    rng: SimRng,
    contents: Contents,
    backups: Vec<SavedCopy>,
    trash: Vec<SavedCopy>,
}

/// Runs one seed.
pub(crate) async fn simulate(config: RunConfig, trace: Arc<Trace>) -> RecordedRun {
    let rng = SimRng::new(config.seed);
    let scenario = Scenario::generate(&rng);
    let cluster = SimCluster::new(trace, scenario.shape, &rng);
    cluster.log(format_args!("{scenario:?}"));
    cluster.security.lock().encrypts = config.security.encrypts;
    cluster.multi_driver.store(config.multiple_raft_drivers, SeqCst);
    cluster.steps.expect_drops_from(KeyspaceId::DEFAULT);
    start_initial_nodes(&cluster).await;
    let obstacle = Arc::new(parking_lot::Mutex::default());
    let clients = Clients::new(cluster.clone(), &scenario, obstacle.clone(), rng.fork("clients"));
    let operator = Operator::new(cluster.clone(), &scenario, obstacle.clone(), &config);
    operator.create_keyspace().await;
    PlantedBug::set(config.node_bug);
    let mut run = Run {
        cluster: &cluster,
        scenario: &scenario,
        clients: &clients,
        operator: &operator,
        rng: rng.fork("rounds"),
        contents: vec![Bounds::default(); scenario.keys.len()],
        backups: Vec::new(),
        trash: Vec::new(),
    };
    let mut violations = Vec::new();
    for plan in &scenario.rounds {
        cluster.log(format_args!("operator: {plan:?}"));
        let result = tokio::select! { biased;
            result = Box::pin(run.play(plan)) => result,
            () = cluster.scheduler.sleep(ROUND_TIMEOUT) => {
                Err(operations_complete::violation(&format!("{plan:?}"), &obstacle.lock()))
            }
        };
        violations.extend(result.err().into_iter().chain(clients.take_violations()));
        if !violations.is_empty() || has_panicked() {
            break;
        }
    }
    if violations.is_empty() {
        let invariant = removed_replicas_leave_nothing::NAME;
        let leftovers = strong::leftovers::wait_until_removed(&cluster).await;
        violations.extend(leftovers.into_iter().map(|detail| Violation { invariant, detail }));
    }
    cluster.shut_down();
    violations.extend(cluster.steps.violations());
    let failed_starts = cluster.failed_starts();
    RecordedRun { step_violations: violations, failed_starts, ..RecordedRun::default() }
}

impl Run<'_> {
    async fn play(&mut self, plan: &RoundPlan) -> Result<(), Violation> {
        let Run { cluster, scenario, clients, operator, .. } = *self;
        if plan.awaits_reaping {
            operator.await_reaping().await;
        }
        if plan.is_forced {
            operator.await_stability().await;
        }
        let source = self.choose_source(plan.command);
        let before = operator.await_agreement().await;
        clients.write_keys(plan.rewritten_per_mille).await;

        let members = cluster.running_machines();
        let coordinator = self.rng.pick(&members);
        let faults = plan.faults(&members, coordinator, &mut self.rng);
        faults::prepare_machines(cluster, &faults);
        let period = RefCell::new(None);
        let command = async {
            cluster.scheduler.sleep(COMMAND_START).await;
            let started = clients.tick();
            let is_done = operator.perform(plan, &source.name, coordinator, &before).await;
            if !is_done {
                operator.finish_command(&before).await;
            }
            let ended = clients.tick();
            cluster.scheduler.sleep(AFTERMATH).await;
            period.replace(Some(started..ended));
            is_done
        };
        let is_over = || period.borrow().is_some();
        let faults = faults::inject_faults(cluster.clone(), faults, cluster.scheduler.now());
        let ((is_done, ()), ()) = join(join(command, faults), clients.run(plan, &is_over)).await;
        let period = period.take().expect("the command has ended");

        let trashed = operator.finish_command(&before).await;
        let period = period.start..if is_done { period.end } else { clients.tick() };
        clients.write_any_key().await;
        if plan.is_read_back {
            clients.read_keys(Level::All).await;
        }
        let violation = |detail: String| {
            let detail = format!("{:?} in {:?}: {detail}", plan.command, scenario.keyspace);
            Violation { invariant: swaps_match_their_commands::NAME, detail }
        };
        let promise = plan.command.promise();
        let swaps = usize::from(promise.is_some() && is_done)..=usize::from(promise.is_some());
        if !swaps.contains(&trashed.len()) {
            return Err(violation(format!("it has moved {trashed:?} to the trash")));
        }
        let merges = scenario.keyspace.merge.is_crdt();
        let round = Round { merges, initial: self.contents.clone(), calls: clients.take_calls() };
        if plan.command == Command::BackUp {
            self.backups
                .push(SavedCopy { contents: round.contents_during(&period), ..source.clone() });
        }
        let Some((promise, trashed)) = promise.zip(trashed.first()) else {
            self.contents = round.check(None).map_err(violation)?.current;
            return Ok(());
        };
        let (name, trashed) =
            operator.inspect_trash(trashed, async |it| clients.audit(it).await).await;
        // A drop does not wait for the replicas of a quorum keyspace.
        let skips_replicas = scenario.keyspace.mode == Mode::Quorum
            && (plan.is_forced || plan.command == Command::DropAndRestore);
        let replacement =
            Replacement { promise, source: source.contents, period, trashed, skips_replicas };
        let ending = round.check(Some(&replacement)).map_err(violation)?;
        self.contents = ending.current;
        self.trash.retain(|copy| copy.name != source.name);
        self.trash.push(SavedCopy { name, contents: ending.trashed });
        if self.trash.len() > 1 {
            operator.purge(&self.trash.remove(self.rng.random_index(2)).name).await;
        }
        Ok(())
    }

    /// Returns the backup or the keyspace in the trash that `command` names.
    fn choose_source(&mut self, command: Command) -> SavedCopy {
        let copies = match command.source() {
            Source::Backup => &self.backups,
            Source::Trash => &self.trash,
            Source::None => {
                let name = format!("b{}", self.backups.len());
                return SavedCopy { name, contents: self.contents.clone() };
            }
        };
        let newest = copies.len() - 1;
        copies[if self.rng.chance(600) { newest } else { self.rng.random_index(newest + 1) }]
            .clone()
    }
}
