//! Tracks the shards of on-demand repairs.

use std::collections::BTreeMap;

use coterie_core::types::GroupId;

/// The number of recent on-demand repairs whose progress is kept.
const MAX_RUNS: usize = 32;

/// The reason why the verification of a replica has not succeeded yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum VerifyError {
    #[error("this node's replica is not running, or its rows cannot be read")]
    Unavailable,
    #[error(
        "another replica did not respond; repair again when `coterie status` shows all members \
         as up"
    )]
    Unreachable,
    #[error("a replica is still being scanned or installing a snapshot; repair again later")]
    InProgress,
    #[error("the replicas have not reached the same state; repair again later")]
    Disagreement,
    #[error("the replica must be rebuilt, but no intact replica has become the leader")]
    NoIntactLeader,
    #[error(
        "no replica is intact; restore the keyspace from a backup, or continue without the lost \
         rows with `coterie repair --keyspace NAME --accept-loss`"
    )]
    NoIntactReplica,
    #[error(
        "the replicas differ and none is in a majority; restore the keyspace from a backup, or \
         continue with the leader's rows with `coterie repair --keyspace NAME --accept-loss`"
    )]
    NoMajority,
    #[error("no replica is intact and rows are unreadable; restore the keyspace from a backup")]
    Unreadable,
    #[error(
        "the shard is unavailable because its leader is corrupt and the other replicas are down or \
         need a snapshot; start the nodes that are down, or continue with the leader's rows with \
         `coterie repair --keyspace NAME --accept-loss`"
    )]
    Blocked,
}

impl VerifyError {
    /// Returns whether only an operator can resolve the error.
    pub(super) fn is_permanent(self) -> bool {
        matches!(self, Self::NoIntactReplica | Self::NoMajority | Self::Unreadable | Self::Blocked)
    }

    /// Returns after how many attempts with this error a repair fails. Attempts are about a second
    /// apart. With `accept_loss`, a follower has to wait until the leader has accepted the loss.
    fn max_attempts(self, accept_loss: bool) -> u32 {
        match self {
            VerifyError::InProgress => 3600,
            VerifyError::Disagreement | VerifyError::NoIntactLeader => 40,
            VerifyError::NoIntactReplica | VerifyError::NoMajority if accept_loss => 40,
            VerifyError::Unavailable | VerifyError::Unreachable => 5,
            VerifyError::NoIntactReplica | VerifyError::NoMajority | VerifyError::Unreadable => 1,
            VerifyError::Blocked => 1,
        }
    }
}

/// The progress of a repair on this node's replicas of strong keyspace shards.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ShardRepairProgress {
    /// The number of shards that the repair covers.
    pub total: u64,
    /// The number of shards whose replica is intact and agrees with all other voters.
    pub verified: u64,
    /// The names of the shards whose replica was rebuilt.
    pub rebuilt: Vec<String>,
    /// The names of the shards that continue with this node's rows after an accepted loss.
    pub accepted: Vec<String>,
    /// The reason for each shard that could not be verified or repaired, by shard name.
    pub failures: BTreeMap<String, String>,
}

impl ShardRepairProgress {
    /// Returns whether every shard has been verified or has failed.
    pub fn is_done(&self) -> bool {
        self.verified + self.failures.len() as u64 == self.total
    }
}

/// A shard that a repair has not finished.
#[derive(Debug, Default)]
struct PendingShard {
    name: String,
    /// Whether the verifier has picked the shard up. Earlier checks do not count for the repair.
    is_started: bool,
    attempts: BTreeMap<VerifyError, u32>,
}

#[derive(Debug)]
struct Run {
    accept_loss: bool,
    pending: BTreeMap<GroupId, PendingShard>,
    progress: ShardRepairProgress,
}

/// What the unfinished repairs require for one shard.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RepairRequest {
    /// Whether a repair has started since the last call to [`RepairRuns::take_requests`].
    pub(super) is_new: bool,
    pub(super) accept_loss: bool,
}

/// The recent on-demand repairs, by run number.
#[derive(Debug, Default)]
pub(super) struct RepairRuns(BTreeMap<u64, Run>);

impl RepairRuns {
    /// Starts tracking a repair of `shards`, which maps each group to its name.
    pub(super) fn start(&mut self, run: u64, shards: BTreeMap<GroupId, String>, accept_loss: bool) {
        if self.0.len() == MAX_RUNS {
            self.0.pop_first();
        }
        let progress = ShardRepairProgress { total: shards.len() as u64, ..Default::default() };
        let pending = |(group, name)| (group, PendingShard { name, ..PendingShard::default() });
        let pending = shards.into_iter().map(pending).collect();
        self.0.insert(run, Run { accept_loss, pending, progress });
    }

    pub(super) fn progress(&self, run: u64) -> Option<ShardRepairProgress> {
        self.0.get(&run).map(|run| run.progress.clone())
    }

    /// Returns the unfinished shards of all repairs, and marks them as started.
    pub(super) fn take_requests(&mut self) -> BTreeMap<GroupId, RepairRequest> {
        let mut requests = BTreeMap::<GroupId, RepairRequest>::new();
        for run in self.0.values_mut() {
            for (group, shard) in &mut run.pending {
                let request = requests.entry(*group).or_default();
                request.is_new |= !std::mem::replace(&mut shard.is_started, true);
                request.accept_loss |= run.accept_loss;
            }
        }
        requests
    }

    /// Adds a shard to a list in the progress of each repair that is waiting for it.
    pub(super) fn add_to_list(
        &mut self,
        group: GroupId,
        list: fn(&mut ShardRepairProgress) -> &mut Vec<String>,
    ) {
        for Run { pending, progress, .. } in self.0.values_mut() {
            let Some(shard) = pending.get(&group) else { continue };
            if !list(progress).contains(&shard.name) {
                list(progress).push(shard.name.clone());
            }
        }
    }

    /// Records an attempt to verify a shard in each repair that is waiting for it.
    pub(super) fn on_attempt(&mut self, group: GroupId, result: Result<(), VerifyError>) {
        for Run { accept_loss, pending, progress } in self.0.values_mut() {
            let Some(shard) = pending.get_mut(&group).filter(|it| it.is_started) else { continue };
            match result {
                Ok(()) => progress.verified += 1,
                Err(error) => {
                    let attempts = shard.attempts.entry(error).or_default();
                    *attempts += 1;
                    if *attempts < error.max_attempts(*accept_loss) {
                        continue;
                    }
                    progress.failures.insert(shard.name.clone(), error.to_string());
                }
            }
            pending.remove(&group);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repair_counts_only_attempts_after_its_start_and_gives_up() {
        let [one, two] = [1, 2].map(GroupId::for_test);
        let mut runs = RepairRuns::default();
        runs.start(7, [(one, "k/1".to_owned()), (two, "k/2".to_owned())].into(), false);
        runs.on_attempt(one, Ok(()));
        assert_eq!(runs.progress(7).unwrap().verified, 0);
        assert!(runs.take_requests()[&one].is_new);
        assert!(!runs.take_requests()[&one].is_new);
        runs.on_attempt(one, Ok(()));
        for _ in 0..VerifyError::Unreachable.max_attempts(false) {
            assert!(!runs.progress(7).unwrap().is_done());
            runs.on_attempt(two, Err(VerifyError::Unreachable));
        }
        let progress = runs.progress(7).unwrap();
        assert!(progress.is_done() && progress.failures.contains_key("k/2"), "{progress:?}");
        assert!(runs.take_requests().is_empty());
    }
}
