//! The first start of a cluster, under partitions, restarts, wiped disks and changing DNS answers.
//!
//! Each machine runs the real election rules. Every probe is a separate step, so a node may act on
//! arbitrarily old responses. Two properties are checked:
//!
//! * At most one cluster is ever created, as long as one seed is in every DNS answer and keeps its
//!   disk.
//! * Once the faults end, every node joins it. If the candidate lost its disk during the election,
//!   the nodes that voted for it report that instead.

use coterie_core::cluster::bootstrap::{Ballot, ElectionStep, ElectionWait, SeedBallot, next_step};
use coterie_core::planted::PlantedBug;
use coterie_core::types::NodeId;
use coterie_test_support::rng::SimRng;

use crate::number_from_env_var;

const RUNS: u64 = 2000;
const FAULTY_STEPS: usize = 400;
/// The number of steps that each machine takes after the faults have ended.
const HEALTHY_ROUNDS: usize = 60;

struct Machine {
    /// Stored on disk.
    ballot: Ballot,
    /// Stored on disk.
    is_member: bool,
    /// The side of the network partition.
    side: bool,
    /// Lost in a restart.
    poll: Option<Poll>,
    last_wait: Option<ElectionWait>,
}

#[derive(Default)]
struct Poll {
    remaining: Vec<usize>,
    responses: Vec<SeedBallot>,
    found_member: bool,
}

impl Machine {
    fn with_empty_disk(rng: &mut SimRng) -> Machine {
        let ballot = Ballot { node: NodeId(rng.next()), vote: None };
        Machine { ballot, is_member: false, side: false, poll: None, last_wait: None }
    }
}

struct FirstStart {
    rng: SimRng,
    /// The seeds, followed by extra nodes. The first seed is never wiped or missing from DNS.
    machines: Vec<Machine>,
    seed_count: usize,
    expected_nodes: usize,
    /// The probability that a DNS answer omits a seed, in thousandths.
    dns_loss: u64,
    wiped_nodes: Vec<NodeId>,
    clusters_created: usize,
}

impl FirstStart {
    fn run(seed: u64) -> FirstStart {
        let mut rng = SimRng::new(seed);
        let seed_count = rng.pick(&[2, 3, 3, 4, 5]);
        let machine_count = seed_count + rng.random_index(3);
        let mut run = FirstStart {
            machines: (0..machine_count).map(|_| Machine::with_empty_disk(&mut rng)).collect(),
            seed_count,
            expected_nodes: rng.pick(&[2, seed_count]),
            dns_loss: rng.pick(&[0, 200, 600]),
            wiped_nodes: Vec::new(),
            clusters_created: 0,
            rng,
        };
        let fault_rate = run.rng.pick(&[20, 100, 300]);
        for _ in 0..FAULTY_STEPS {
            let index = run.rng.random_index(machine_count);
            if run.rng.chance(fault_rate) { run.inject_fault(index) } else { run.step(index) }
        }
        run.dns_loss = 0;
        run.machines.iter_mut().for_each(|machine| machine.side = false);
        for step in 0..HEALTHY_ROUNDS * machine_count {
            run.step(step % machine_count);
        }
        run
    }

    fn inject_fault(&mut self, index: usize) {
        let machine = &mut self.machines[index];
        match self.rng.between(0, 9) {
            0 if index > 0 => {
                self.wiped_nodes.push(machine.ballot.node);
                *machine = Machine::with_empty_disk(&mut self.rng);
            }
            0..=3 => machine.poll = None,
            _ => machine.side = self.rng.chance(300),
        }
    }

    /// Resolves the seeds, probes one of them, or acts on the responses.
    fn step(&mut self, index: usize) {
        if self.machines[index].is_member {
            return;
        }
        let Some(mut poll) = self.machines[index].poll.take() else {
            let is_resolved = |seed: &usize| *seed == 0 || !self.rng.chance(self.dns_loss);
            let remaining = (0..self.seed_count).filter(is_resolved).collect();
            self.machines[index].poll = Some(Poll { remaining, ..Poll::default() });
            return;
        };
        if poll.remaining.is_empty() {
            return self.finish_poll(index, &poll);
        }
        let target = poll.remaining.swap_remove(self.rng.random_index(poll.remaining.len()));
        let seed = &self.machines[target];
        let is_reachable = seed.side == self.machines[index].side;
        poll.found_member |= is_reachable && seed.is_member;
        let ballot = if is_reachable { Ok(seed.ballot) } else { Err("unreachable".to_owned()) };
        poll.responses.push(SeedBallot { seed: target.to_string(), ballot });
        self.machines[index].poll = Some(poll);
    }

    fn finish_poll(&mut self, index: usize, poll: &Poll) {
        let machine = &mut self.machines[index];
        if poll.found_member {
            machine.is_member = true;
            return;
        }
        match next_step(machine.ballot, &poll.responses, self.expected_nodes) {
            Ok(ElectionStep::Vote(candidate)) => machine.ballot.vote = Some(candidate),
            Ok(ElectionStep::Bootstrap) => {
                machine.is_member = true;
                self.clusters_created += 1;
            }
            Err(wait) => machine.last_wait = Some(wait),
        }
    }

    fn reports_wiped_candidate(&self, machine: &Machine) -> bool {
        matches!(&machine.last_wait,
            Some(ElectionWait::CandidateMissing(node)) if self.wiped_nodes.contains(node))
    }
}

#[test]
fn first_start_forms_exactly_one_cluster() {
    let base = number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let mut formed = 0;
    for seed in (0..RUNS).map(|offset| base.wrapping_add(offset)) {
        let run = FirstStart::run(seed);
        let replay = format!("replay with COTERIE_SIM_BASE={seed}");
        assert!(run.clusters_created <= 1, "several clusters were created; {replay}");
        if run.machines.iter().all(|machine| machine.is_member) {
            formed += 1;
        } else {
            let is_explained = run.machines.iter().any(|it| run.reports_wiped_candidate(it));
            assert!(is_explained, "the election is stuck; {replay}");
        }
    }
    assert!(formed > RUNS / 2, "only {formed} of {RUNS} runs formed a cluster");
}

#[test]
fn planted_election_bugs_form_two_clusters() {
    for bug in [PlantedBug::BootstrapIgnoresMissingSeeds, PlantedBug::BootstrapVoteNotBinding] {
        PlantedBug::set(Some(bug));
        let seed = (0..RUNS).find(|seed| FirstStart::run(*seed).clusters_created > 1);
        PlantedBug::set(None);
        println!("{bug:?} was caught by seed {}", seed.expect("a run with two clusters"));
    }
}
