//! Container faults and the generation of a random fault schedule.

use coterie_test_support::rng::SimRng;

use crate::compose::{ComposeProject, NODES};
use crate::quorums::ZONES;

/// A fault that affects one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The node is killed with SIGKILL and restarted later.
    Kill,
    /// The node is paused temporarily.
    Pause,
    /// The node is disconnected from the network temporarily.
    Disconnect,
}

impl Fault {
    pub(crate) const ALL: [Fault; 3] = [Fault::Kill, Fault::Pause, Fault::Disconnect];

    /// Injects the fault.
    pub(crate) fn inject(self, compose: &ComposeProject, node: usize) {
        match self {
            Fault::Kill => compose.kill(node),
            Fault::Pause => compose.pause(node),
            Fault::Disconnect => compose.disconnect(node),
        }
    }

    /// Reverts the fault.
    pub(crate) fn heal(self, compose: &ComposeProject, node: usize) {
        match self {
            Fault::Kill => compose.restart(node),
            Fault::Pause => compose.resume(node),
            Fault::Disconnect => compose.reconnect(node),
        }
    }
}

/// A set of faults that are injected at the same time, each paired with the index of the node that
/// it affects.
pub(crate) type FaultEvent = Vec<(usize, Fault)>;

/// Generates a random schedule of `events` fault events.
///
/// The schedule starts from a fixed set of events: each kind of fault on one node, each kind on two
/// nodes in different zones, and faults on two nodes in the same zone, which take out that whole
/// zone. That set is filled up with random events, shuffled, and truncated to the requested length.
pub(crate) fn plan_fault_schedule(rng: &mut SimRng, events: usize) -> Vec<FaultEvent> {
    let mut planned: Vec<FaultEvent> = Vec::new();
    for fault in Fault::ALL {
        planned.push(vec![(rng.random_index(NODES), fault)]);
        let (first, second) = pick_two_nodes(rng, false);
        planned.push(vec![(first, fault), (second, fault)]);
    }
    let (first, second) = pick_two_nodes(rng, true);
    planned.push(vec![(first, rng.pick(&Fault::ALL)), (second, rng.pick(&Fault::ALL))]);
    while planned.len() < events {
        planned.push(random_fault_event(rng));
    }
    shuffle(rng, &mut planned);
    planned.truncate(events);
    planned
}

fn random_fault_event(rng: &mut SimRng) -> FaultEvent {
    let (first, second) = pick_two_nodes(rng, false);
    let mut event = vec![(first, rng.pick(&Fault::ALL))];
    if rng.chance(400) {
        event.push((second, rng.pick(&Fault::ALL)));
    }
    event
}

/// Picks two distinct nodes. They are in the same zone if `same_zone` is true, and in different
/// zones otherwise.
fn pick_two_nodes(rng: &mut SimRng, same_zone: bool) -> (usize, usize) {
    loop {
        let first = rng.random_index(NODES);
        let second = rng.random_index(NODES);
        if first != second && (ZONES[first] == ZONES[second]) == same_zone {
            return (first, second);
        }
    }
}

fn shuffle(rng: &mut SimRng, events: &mut [FaultEvent]) {
    for last in (1..events.len()).rev() {
        events.swap(last, rng.random_index(last + 1));
    }
}

#[test]
fn schedule_is_deterministic_and_covers_every_fault() {
    for seed in 0..50 {
        let planned = plan_fault_schedule(&mut SimRng::new(seed), 10);
        assert_eq!(planned, plan_fault_schedule(&mut SimRng::new(seed), 10));
        assert_eq!(planned.len(), 10);
        for fault in Fault::ALL {
            for victims in [1, 2] {
                let matches = |event: &&FaultEvent| {
                    event.len() == victims && event.iter().all(|(_, actual)| *actual == fault)
                };
                assert!(planned.iter().any(|event| matches(&event)), "{victims} × {fault:?}");
            }
        }
        assert!(planned.iter().all(|event| event.len() == 1 || event[0].0 != event[1].0));
    }
}
