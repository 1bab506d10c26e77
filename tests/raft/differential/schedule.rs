//! Random test schedules.
//!
//! Steps refer to roles rather than replica IDs, because the two implementations elect different
//! leaders. Only schedules with a deterministic outcome are generated: a partition has at most two
//! sides, so one side has a majority, and proposals to a leader on the minority side are eventually
//! lost.

use coterie_test_support::rng::SimRng;

/// One step of a schedule.
#[derive(Clone, Copy, Debug)]
pub(super) enum ScheduleStep {
    /// Proposes commands to the leader on the majority side.
    Propose { count: u64 },
    /// Proposes commands to a leader that has lost its majority but has not noticed yet.
    ProposeInMinority { count: u64 },
    /// Partitions the leader and `others` followers from the rest.
    PartitionLeader { others: usize },
    /// Partitions `count` followers from the rest.
    PartitionFollowers { count: usize },
    /// Drops all messages in flight.
    Drop,
    /// Enables or disables message duplication and reordering.
    SetUnreliable(bool),
    /// Advances time until the replicas on each side of the network partition have stabilized.
    Settle,
    /// Heals the partition and lets the group stabilize. The two implementations are compared after
    /// this step.
    Heal,
}

/// Generates a random schedule for a group of `voters` replicas.
pub(super) fn random_schedule(rng: &mut SimRng, voters: u64) -> Vec<ScheduleStep> {
    let minority = usize::try_from((voters - 1) / 2).expect("the count fits in usize");
    let mut steps = vec![ScheduleStep::Heal];
    for _ in 0..rng.between(2, 6) {
        steps.push(ScheduleStep::SetUnreliable(rng.chance(400)));
        steps.push(ScheduleStep::Propose { count: rng.between(0, 4) });
        match rng.between(0, 3) {
            0 if minority > 0 => push_leader_partition_steps(rng, minority, &mut steps),
            1 if minority > 0 => {
                let count = usize::try_from(rng.between(1, minority as u64))
                    .expect("the count fits in usize");
                steps.push(ScheduleStep::PartitionFollowers { count });
                steps.push(ScheduleStep::Propose { count: rng.between(1, 4) });
            }
            2 => steps.extend([
                ScheduleStep::Drop,
                ScheduleStep::Propose { count: 1 },
                ScheduleStep::Drop,
            ]),
            _ => steps.push(ScheduleStep::Settle),
        }
        steps.push(ScheduleStep::Heal);
    }
    steps
}

fn push_leader_partition_steps(rng: &mut SimRng, minority: usize, steps: &mut Vec<ScheduleStep>) {
    // Commit all earlier commands before isolating the leader. Otherwise it would be
    // nondeterministic which of them survive the leader change.
    steps.push(ScheduleStep::Settle);
    steps.push(ScheduleStep::PartitionLeader { others: rng.random_index(minority) });
    steps.push(ScheduleStep::ProposeInMinority { count: rng.between(0, 3) });
    steps.push(ScheduleStep::Settle);
    steps.push(ScheduleStep::Propose { count: rng.between(1, 3) });
}
