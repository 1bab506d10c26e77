//! Checks the write rule of `docs/internals/writes.md` on every schedule of a small model.
//!
//! [`protocol`] models one key on three replicas, a few writes, and any number of consecutive reads.
//! [`register`] judges it by requests and responses alone. The model does not cover ring changes,
//! lost disks, reaping or expiry, which the cluster simulation does.

mod protocol;
mod register;

use std::collections::VecDeque;

use foldhash::HashSet;

use self::protocol::{Bounds, Bug, Model, State, Step, WriteBounds};

/// A write that always fetches.
const FETCHED: WriteBounds = WriteBounds { client: 0, stamps: 1, parallel_attempts: 0 };
const PLAIN: WriteBounds = WriteBounds { parallel_attempts: 1, ..FETCHED };
const RESTAMPED: WriteBounds = WriteBounds { stamps: 2, ..PLAIN };
const HEDGED: WriteBounds = WriteBounds { parallel_attempts: 2, ..RESTAMPED };

const fn of_client(client: u8, write: WriteBounds) -> WriteBounds {
    WriteBounds { client, ..write }
}

const ONE_CLIENT: Bounds = Bounds { writes: &[RESTAMPED, PLAIN], memory_losses: 0 };
const TWO_CLIENTS: Bounds = Bounds { writes: &[HEDGED, of_client(1, FETCHED)], memory_losses: 0 };
const FORGETFUL: Bounds = Bounds { writes: &[RESTAMPED, of_client(1, FETCHED)], memory_losses: 1 };

#[test]
fn writes_take_effect_once_and_in_order() {
    [ONE_CLIENT, TWO_CLIENTS, FORGETFUL].into_iter().for_each(assert_rule_holds);
}

#[test]
#[ignore = "slow; run by cargo xtask extended --only register-model"]
fn writes_take_effect_once_and_in_order_within_larger_bounds() {
    const LARGER: [Bounds; 4] = [
        Bounds { writes: &[HEDGED, of_client(1, PLAIN)], memory_losses: 1 },
        Bounds { writes: &[RESTAMPED, of_client(1, RESTAMPED)], memory_losses: 0 },
        Bounds { writes: &[RESTAMPED, FETCHED, of_client(1, FETCHED)], memory_losses: 0 },
        Bounds {
            writes: &[RESTAMPED, of_client(1, FETCHED), of_client(2, FETCHED)],
            memory_losses: 0,
        },
    ];
    LARGER.into_iter().for_each(assert_rule_holds);
}

#[test]
fn each_condition_of_the_rule_is_needed() {
    let two_clients = Bounds { memory_losses: 0, ..FORGETFUL };
    let bugs = [
        (Bug::SupersededAckCounts, two_clients),
        (Bug::PrepareAsksOneReplica, two_clients),
        (Bug::CoordinatorIgnoresFetchedVersion, two_clients),
        (Bug::ReadSkipsRepair, two_clients),
        (Bug::RepairIgnoresNewerVersion, two_clients),
        (Bug::OneReplicaVouches, two_clients),
        (Bug::CopiesAreNotRemembered, two_clients),
        (Bug::ReplicaVouchesAfterForgetting, FORGETFUL),
        (Bug::CoordinatorAcceptsLateVouching, FORGETFUL),
        (Bug::FetchAfterSendingSupersedes, two_clients),
        (Bug::CoordinatorChangesStamp, ONE_CLIENT),
        (Bug::NewStampDuringAttempt, two_clients),
        (Bug::NewStampAfterLostAttempt, two_clients),
        (Bug::OwnStampIgnoresAbandonedOne, ONE_CLIENT),
        (Bug::PrepareIgnoresAbandonedStamp, ONE_CLIENT),
    ];
    for (bug, bounds) in bugs {
        let schedule = search(Model { bounds, bug: Some(bug) });
        let schedule = schedule.expect_err(&format!("{bug:?} must be caught"));
        println!("{bug:?} is caught by {schedule:?}");
    }
}

fn assert_rule_holds(bounds: Bounds) {
    match search(Model { bounds, bug: None }) {
        Ok(states) => println!("{states} states within {bounds:?}"),
        Err(schedule) => panic!("no register behaves like {schedule:#?} within {bounds:?}"),
    }
}

/// Visits every reachable state, and returns their number.
///
/// # Errors
/// Returns a shortest schedule whose responses no register could have given.
fn search(model: Model) -> Result<usize, Vec<Step>> {
    let mut seen = HashSet::default();
    // The step that led to each state, and the position here of the step before it.
    let mut steps: Vec<(Step, Option<usize>)> = Vec::new();
    let mut queue = VecDeque::from([(State::initial(), None)]);
    while let Some((state, last_step)) = queue.pop_front() {
        if !state.is_legal() {
            let positions = std::iter::successors(last_step, |&at: &usize| steps[at].1);
            let mut schedule: Vec<Step> = positions.map(|at| steps[at].0).collect();
            schedule.reverse();
            return Err(schedule);
        }
        for step in model.enabled_steps(&state) {
            let next = model.apply(state, step);
            if next != state && seen.insert(next.normalized()) {
                queue.push_back((next, Some(steps.len())));
                steps.push((step, last_step));
            }
        }
    }
    Ok(seen.len())
}
