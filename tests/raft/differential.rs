//! Differential tests of Coterie's Raft core against the `raft` crate, a port of etcd's
//! implementation.
//!
//! A group of each implementation runs the same schedule of proposals and faults, and both groups
//! must apply the same commands. In addition, a single replica of each implementation must respond
//! identically to the same request.

mod coterie_replica;
mod group;
mod reference_replica;
mod responses;
mod schedule;

use coterie_test_support::rng::SimRng;

use coterie_replica::CoterieReplica;
use group::{Group, GroupOutcome, Replica};
use reference_replica::ReferenceReplica;
use schedule::{ScheduleStep, random_schedule};

/// The number of random schedules to compare.
const SCHEDULES: u64 = 60;

#[test]
fn coterie_and_reference_raft_agree_on_random_schedules() {
    let mut commands = 0;
    for seed in 0..SCHEDULES {
        let mut rng = SimRng::new(seed).fork("differential");
        let voters = rng.pick(&[1, 3, 3, 5]);
        let steps = random_schedule(&mut rng, voters);
        let actual = run_schedule::<CoterieReplica>(voters, seed, &steps);
        let expected = run_schedule::<ReferenceReplica>(voters, seed, &steps);
        for (at, (actual_outcome, expected_outcome)) in actual.iter().zip(&expected).enumerate() {
            assert_eq!(
                actual_outcome, expected_outcome,
                "seed {seed}, checkpoint {at} of {steps:?}"
            );
            assert_eq!(
                actual_outcome.leaders, 1,
                "seed {seed}, checkpoint {at}: {actual_outcome:?}"
            );
        }
        commands += actual.last().map_or(0, |last| last.applied.len());
    }
    println!("{SCHEDULES} schedules, {commands} commands committed identically");
    assert_ne!(commands, 0, "no schedule committed anything");
}

/// Runs a schedule on one Raft implementation, and returns the group's state after each `Heal`
/// step.
fn run_schedule<R: Replica>(voters: u64, seed: u64, steps: &[ScheduleStep]) -> Vec<GroupOutcome> {
    let mut group: Group<R> = Group::new(voters, seed);
    steps.iter().filter_map(|step| group.run_step(step)).collect()
}
