//! Generates the keyspace, the rounds and the faults of a run.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::cluster::system::keyspace::{DEFAULT_KEYSPACE_NAME, Mode};
use coterie_core::cluster::system::replication::Replication;
use coterie_core::shard::session_expiry::SessionPolicy;
use coterie_core::types::{MergeStrategy, Moment};
use coterie_node::config::GroupOptions;
use coterie_test_support::rng::SimRng;

use crate::cluster::{ClusterSpec, RepairMode};
use crate::disk::UnsyncedDataSurvival;
use crate::faults::{Fault, PlannedFault, faults_conflict};
use crate::geography::Geography;
use crate::invariants::swaps_match_their_commands::Promise;
use crate::network::NetworkConditions;
use crate::scenario::random_group_options;

const KEYS: usize = 9;

/// The time from the start of a round's clients and faults to its command.
pub(super) const COMMAND_START: Duration = Duration::from_millis(300);

/// The largest error of a clock.
pub(super) const MAX_SKEW: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) shape: ClusterSpec,
    pub(super) keyspace: KeyspaceKind,
    pub(super) keys: Vec<KeyKind>,
    pub(super) rounds: Vec<RoundPlan>,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct KeyspaceKind {
    pub(super) name: &'static str,
    pub(super) mode: Mode,
    pub(super) merge: MergeStrategy,
}

/// How a key stores its items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyKind {
    Value,
    Siblings,
    /// A set, which is a collection in a strong keyspace.
    Set,
    Fields,
    /// Each item is one digit in base 4, so an increment that counts twice is visible.
    Counter,
    /// Two counters that transactions keep equal. They are often in different shards.
    Pair,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Command {
    /// No command, only requests.
    None,
    BackUp,
    DropAndRestore,
    Replace,
    Overwrite,
    Missing,
    Reshard,
    DropAndUndrop,
    UndropAndReplace,
}

/// Where the rows of a command come from, apart from the current keyspace.
pub(super) enum Source {
    None,
    Backup,
    Trash,
}

impl Command {
    /// Returns what the command leaves under the name, if it replaces the keyspace.
    pub(super) fn promise(self) -> Option<Promise> {
        match self {
            Command::None | Command::BackUp | Command::DropAndUndrop => None,
            Command::DropAndRestore | Command::Replace | Command::UndropAndReplace => {
                Some(Promise::Source)
            }
            Command::Overwrite => Some(Promise::SourceOverCurrent),
            Command::Missing => Some(Promise::CurrentOverSource),
            Command::Reshard => Some(Promise::Current),
        }
    }

    pub(super) fn source(self) -> Source {
        match self {
            Command::DropAndRestore | Command::Replace | Command::Overwrite | Command::Missing => {
                Source::Backup
            }
            Command::UndropAndReplace => Source::Trash,
            _ => Source::None,
        }
    }
}

/// What the operator does if a command fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Patience {
    Repeat,
    Abort,
    /// Nothing. The keyspace must reopen by itself.
    GiveUp,
    /// The operator does not even wait for the command, and aborts it after this many milliseconds.
    AbortAfter(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RingChange {
    Join,
    Leave,
    Replace,
}

#[derive(Clone, Debug)]
pub(super) struct RoundPlan {
    pub(super) command: Command,
    pub(super) patience: Patience,
    /// Whether the command has `--force`. The faults then spare the coordinator and a majority.
    pub(super) is_forced: bool,
    /// Whether the round starts only once all tombstones have been reaped.
    pub(super) awaits_reaping: bool,
    /// How many keys are written before the command.
    pub(super) rewritten_per_mille: u64,
    /// How many keys have a client during the command.
    pub(super) busy_per_mille: u64,
    pub(super) max_think_ms: u64,
    /// Whether all keys are read at the end. That repairs replicas, which can hide a bug.
    pub(super) is_read_back: bool,
    fault_count: usize,
    ring_change: Option<RingChange>,
}

impl Scenario {
    pub(super) fn generate(rng: &SimRng) -> Scenario {
        let mut rng = rng.fork("restores scenario");
        let kind = |mode, merge| KeyspaceKind { name: "orders", mode, merge };
        let strong = kind(Mode::Strong, MergeStrategy::Lww);
        let lww = kind(Mode::Quorum, MergeStrategy::Lww);
        let record = kind(Mode::Quorum, MergeStrategy::Record);
        let siblings = kind(Mode::Quorum, MergeStrategy::Siblings);
        let default = KeyspaceKind { name: DEFAULT_KEYSPACE_NAME, ..lww };
        let keyspace = rng.pick(&[strong, strong, strong, record, record, siblings, lww, default]);
        let kinds: &[KeyKind] = match (keyspace.mode, keyspace.merge) {
            (Mode::Strong, _) => &[KeyKind::Value, KeyKind::Set, KeyKind::Counter, KeyKind::Pair],
            (_, MergeStrategy::Record) => &[KeyKind::Fields, KeyKind::Set, KeyKind::Counter],
            (_, MergeStrategy::Siblings) => &[KeyKind::Siblings],
            _ => &[KeyKind::Value],
        };
        let keys = (0..KEYS).map(|_| rng.pick(kinds)).collect();

        let nodes = rng.pick(&[3, 3, 3, 4]);
        let changes = [RingChange::Join, RingChange::Replace, RingChange::Leave];
        let ring_change = rng.pick(&changes[..nodes - 1]);
        let ring_change = rng.chance(300).then_some(ring_change);
        let late_joiners = usize::from(ring_change.is_some_and(|it| it != RingChange::Leave));
        let shape = ClusterSpec {
            machines: nodes + late_joiners,
            late_joiners,
            replication: Replication::with_majority_quorums(3),
            partitions: rng.pick(&[1, 2, 4]),
            groups: GroupOptions {
                sessions: SessionPolicy::DEFAULT,
                ..random_group_options(&mut rng)
            },
            wal_segment_bytes: 128 << 10,
            repair_mode: rng.pick(&[RepairMode::Reaping, RepairMode::ReapingWithExpiringHints]),
            geography: Geography::NONE,
        };
        let mut rounds = random_rounds(keyspace, &mut rng);
        let commands = rounds.iter_mut().filter(|round| round.command != Command::BackUp);
        let mut commands = Vec::from_iter(commands);
        let index = rng.random_index(commands.len() - 1);
        commands[index].ring_change = ring_change;
        // Otherwise the skipped members could form a quorum of the old keyspace.
        let may_force = nodes == 3 && ring_change.is_none() && keyspace.mode == Mode::Quorum;
        commands.into_iter().for_each(|round| round.is_forced &= may_force);
        Scenario { shape, keyspace, keys, rounds }
    }
}

/// Plans a chain of backups, a few commands, and a last round that reads the final contents.
fn random_rounds(keyspace: KeyspaceKind, rng: &mut SimRng) -> Vec<RoundPlan> {
    let mut choices = vec![Command::Replace, Command::Overwrite, Command::Missing];
    if keyspace.name != DEFAULT_KEYSPACE_NAME {
        choices.extend([Command::DropAndRestore, Command::DropAndUndrop]);
    }
    if keyspace.mode == Mode::Strong {
        choices.push(Command::Reshard);
    }
    let mut rounds = Vec::from_iter((0..rng.between(1, 3)).map(|_| random_backup(keyspace, rng)));
    rounds[0] = RoundPlan { rewritten_per_mille: 800, awaits_reaping: false, ..rounds[0].clone() };
    for remaining in (0..rng.between(1, 3)).rev() {
        let round = random_round(rng.pick(&choices), keyspace, rng);
        if round.command.promise().is_some() && round.patience == Patience::Repeat {
            choices.extend([Command::UndropAndReplace; 2]);
        }
        rounds.push(round);
        if remaining > 0 && rng.chance(300) {
            rounds.push(random_backup(keyspace, rng));
        }
    }
    rounds.push(RoundPlan {
        rewritten_per_mille: 0,
        busy_per_mille: 0,
        is_read_back: true,
        fault_count: 0,
        awaits_reaping: keyspace.mode == Mode::Quorum && rng.chance(500),
        ..random_round(Command::None, keyspace, rng)
    });
    rounds
}

fn random_backup(keyspace: KeyspaceKind, rng: &mut SimRng) -> RoundPlan {
    RoundPlan {
        patience: Patience::Repeat,
        is_forced: false,
        busy_per_mille: rng.pick(&[0, 0, 300]),
        is_read_back: false,
        fault_count: usize::from(rng.chance(100)),
        ..random_round(Command::BackUp, keyspace, rng)
    }
}

fn random_round(command: Command, keyspace: KeyspaceKind, rng: &mut SimRng) -> RoundPlan {
    let interruption = Patience::AbortAfter(random_delay_ms(rng));
    let impatience = rng.pick(&[Patience::Abort, Patience::GiveUp, interruption]);
    RoundPlan {
        command,
        patience: if rng.chance(300) { impatience } else { Patience::Repeat },
        is_forced: rng.chance(300),
        awaits_reaping: keyspace.mode == Mode::Quorum && rng.chance(150),
        rewritten_per_mille: rng.pick(&[300, 700]),
        busy_per_mille: rng.pick(&[300, 600, 1000]),
        max_think_ms: rng.pick(&[50, 300, 1000]),
        is_read_back: rng.chance(500),
        fault_count: rng.pick(&[0, 1, 1, 2, 3]),
        ring_change: None,
    }
}

/// Picks a delay that often ends in one of the short steps of a command.
fn random_delay_ms(rng: &mut SimRng) -> u64 {
    let longest = rng.pick(&[100, 300, 300, 1000, 3000]);
    rng.between(0, longest)
}

impl RoundPlan {
    /// Plans the faults, relative to the start of the round.
    pub(super) fn faults(
        &self,
        members: &[usize],
        coordinator: usize,
        rng: &mut SimRng,
    ) -> Vec<PlannedFault> {
        let others = Vec::from_iter(members.iter().copied().filter(|it| *it != coordinator));
        let skipped = rng.pick(&others);
        let mut faults = Vec::from_iter(self.ring_change.map(|change| match change {
            RingChange::Join => Fault::Join { machine: members.len() },
            RingChange::Replace => Fault::Replace { old: rng.pick(members), new: members.len() },
            RingChange::Leave => Fault::Leave { machine: rng.pick(members) },
        }));
        faults.extend((0..self.fault_count).map(|_| match self.is_forced {
            true => random_machine_fault(skipped, rng),
            false if rng.chance(200) => random_cluster_fault(members, rng),
            false if rng.chance(400) => random_machine_fault(coordinator, rng),
            false => random_machine_fault(rng.pick(&others), rng),
        }));
        let mut plan: Vec<PlannedFault> = Vec::new();
        for fault in faults {
            let delay = COMMAND_START + Duration::from_millis(random_delay_ms(rng));
            let starts = Moment::default() + if rng.chance(200) { Duration::ZERO } else { delay };
            let longest_ms = rng.pick(&[300, 3000, 7000, 15_000]);
            let ends = starts + Duration::from_millis(rng.between(50, longest_ms));
            let planned = PlannedFault { starts, ends, fault };
            if !plan.iter().any(|other| faults_conflict(other, &planned)) {
                plan.push(planned);
            }
        }
        plan
    }
}

fn random_crash(machines: BTreeSet<usize>, rng: &mut SimRng) -> Fault {
    let survival = rng.pick(&[UnsyncedDataSurvival::Everything, UnsyncedDataSurvival::Pages(0)]);
    Fault::Crash { machines, survival, behind_ms: 0, loses_engine: false }
}

fn random_machine_fault(machine: usize, rng: &mut SimRng) -> Fault {
    let skew_ms = MAX_SKEW.as_millis() as i64 * rng.pick(&[-1, 1]);
    match rng.random_index(12) {
        0..3 => random_crash([machine].into(), rng),
        3..6 => Fault::Pause { machine },
        6..8 => Fault::Partition { side: [machine].into() },
        8 => Fault::DropSystemMessages { machine },
        9 => Fault::StalledDisk { machine },
        10 => Fault::SlowDisk { machine, max_job_ms: 300 },
        _ => Fault::Skew { machine, skew_ms, drifts: false },
    }
}

fn random_cluster_fault(members: &[usize], rng: &mut SimRng) -> Fault {
    let index = rng.random_index(members.len());
    let [from, to] = [members[index], members[(index + 1) % members.len()]];
    match rng.random_index(5) {
        0 => random_crash(members.iter().copied().collect(), rng),
        1 => Fault::OneWay { from, to },
        2 => Fault::Partition { side: [from, to].into() },
        3 => Fault::TransferLeadership { machine: from, seed: rng.next() },
        _ => Fault::UnreliableNetwork(NetworkConditions {
            loss_per_mille: rng.pick(&[0, 0, 50]),
            max_delay_ms: rng.pick(&[20, 200]),
            reorders: rng.chance(500),
            ..NetworkConditions::default()
        }),
    }
}
