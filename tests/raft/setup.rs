//! The parameters that a seed selects: group size, options, network, disks and clocks.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use coterie_core::raft::RaftOptions;
use coterie_core::raft::entry::{LogPosition, LogStart};
use coterie_core::raft::membership::Membership;
use coterie_core::types::{LogIndex, NodeId, ReplicaId};
use coterie_test_support::rng::SimRng;

use crate::network::NetworkConditions;

/// The length of a tick on a machine with an accurate clock, in units of virtual time.
pub(crate) const TICK: u64 = 4;

/// From this seed on, half of the runs have quiet groups and closed connections. Lower seeds, which
/// include the regression seeds, test the core without these optional features.
pub(crate) const FIRST_QUIET_SEED: u64 = 1_000;

/// The seeds whose replicas differ in whether they use leases.
pub(crate) const MIXED_LEASE_SEEDS: Range<u64> = 2_000..3_000;

/// The frequency of each random action, per 10,000 time units.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ActionRates {
    pub(crate) propose: u64,
    pub(crate) read: u64,
    pub(crate) crash: u64,
    pub(crate) start: u64,
    pub(crate) restart: u64,
    pub(crate) lease_attack: u64,
    pub(crate) partition: u64,
    pub(crate) heal: u64,
    pub(crate) pause: u64,
    pub(crate) change_membership: u64,
    pub(crate) transfer: u64,
    pub(crate) compact: u64,
    pub(crate) disconnect: u64,
}

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct RunConfig {
    pub(crate) seed: u64,
    pub(crate) voters: u64,
    /// The total number of machines. Those that are not initial voters may join later.
    pub(crate) machines: u64,
    pub(crate) options: RaftOptions,
    pub(crate) network: NetworkConditions,
    pub(crate) rates: ActionRates,
    /// The maximum duration of a disk write, in time units.
    pub(crate) max_write_delay: u64,
    /// Whether a Raft core is ticked only when its next timer is due, rather than on every clock
    /// tick.
    pub(crate) tick_only_at_deadline: bool,
    clocks: BTreeMap<ReplicaId, Clock>,
    /// Whether all clocks run at the same rate, as leader leases and bounded-staleness reads
    /// require.
    pub(crate) clocks_synchronized: bool,
    /// Whether the machines exchange node heartbeats, so that the group can become quiet.
    pub(crate) allows_quiet: bool,
    /// Whether a replica chooses at each start whether it uses leases, and whether it announces that.
    pub(crate) has_mixed_leases: bool,
}

/// The tick schedule of a machine's clock.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Clock {
    /// The number of virtual time units between two ticks of this clock.
    period: u64,
    /// The offset of this clock's ticks, in virtual time units.
    phase: u64,
}

impl Clock {
    /// Returns whether the clock ticks at time `now`.
    pub(crate) fn ticks_at(self, now: u64) -> bool {
        (now + self.phase).is_multiple_of(self.period)
    }
}

impl RunConfig {
    pub(crate) fn new(seed: u64) -> RunConfig {
        let mut rng = SimRng::new(seed).fork("setup");
        let machines = rng.between(5, 7);
        let mut options = random_raft_options(&mut rng);
        let has_mixed_leases = MIXED_LEASE_SEEDS.contains(&seed);
        let attacks_by_restart = has_mixed_leases && !rng.chance(500);
        options.lease_reads |= has_mixed_leases;
        // Leases require clocks that run at the same rate.
        let drift = if options.lease_reads { 0 } else { rng.between(0, 2) };
        let ids = (1..=machines).map(ReplicaId);
        let clocks = ids.map(|id| (id, random_clock(&mut rng, drift))).collect();
        let mut config = RunConfig {
            seed,
            voters: rng.pick(&[1, 2, 3, 3, 3, 5, 5]),
            machines,
            options,
            network: random_network_conditions(&mut rng),
            rates: random_action_rates(&mut rng),
            max_write_delay: rng.pick(&[1, 4, 12, 40]),
            tick_only_at_deadline: rng.chance(500),
            clocks,
            clocks_synchronized: drift == 0,
            allows_quiet: seed >= FIRST_QUIET_SEED && rng.chance(500) || has_mixed_leases,
            has_mixed_leases,
        };
        if config.allows_quiet {
            config.options.lease_ticks = rng.between(2, config.options.election_ticks);
            config.rates.disconnect = rng.pick(&[0, 20, 60]);
            // Leave the group idle for long enough to become quiet.
            config.rates.propose = rng.pick(&[30, 100, 300]);
            config.rates.read = rng.pick(&[20, 100, 1000]);
            config.rates.restart /= 4;
            config.rates.change_membership /= 4;
            config.rates.transfer /= 4;
        }
        if has_mixed_leases {
            // A lease can be violated only if an election takes less time than the lease lasts.
            config.voters = 3;
            config.options.election_ticks = 12;
            config.options.lease_ticks = 12;
            config.options.heartbeat_ticks = 1;
            config.network.lost_per_mille = 20;
            config.network.max_delay = 1;
            config.max_write_delay = 1;
            config.rates.propose = 300;
            config.rates.crash /= 4;
            config.rates.heal = 150;
            config.rates.disconnect = 60;
            config.rates.lease_attack = 40;
        }
        if attacks_by_restart {
            // A lease attack needs a stable leader, and fails if any other fault interrupts it.
            config.machines = 3;
            config.allows_quiet = false;
            config.network.lost_per_mille = 0;
            config.network.late_per_mille = 0;
            config.rates = ActionRates {
                crash: 0,
                restart: 0,
                lease_attack: 80,
                partition: 0,
                heal: 60,
                pause: 0,
                change_membership: 0,
                disconnect: 0,
                ..config.rates
            };
        }
        config
    }

    pub(crate) fn initial_membership(&self) -> Membership {
        let voters = (1..=self.voters).map(|id| (ReplicaId(id), node_for_replica(ReplicaId(id))));
        Membership::initial(voters.collect())
    }

    pub(crate) fn all_replica_ids(&self) -> BTreeSet<ReplicaId> {
        (1..=self.machines).map(ReplicaId).collect()
    }

    pub(crate) fn clock(&self, id: ReplicaId) -> Clock {
        self.clocks[&id]
    }

    pub(crate) fn random_write_delay(&self, rng: &mut SimRng) -> u64 {
        rng.between(1, self.max_write_delay)
    }
}

/// Returns the starting point of a new replica's Raft log: index 0, with the given membership.
pub(crate) fn empty_log(membership: Membership) -> LogStart {
    LogStart { position: LogPosition::default(), membership, membership_index: LogIndex(0) }
}

/// Returns the node that hosts a replica.
pub(crate) fn node_for_replica(id: ReplicaId) -> NodeId {
    NodeId(100 + id.0)
}

/// Returns the replica that a node hosts.
pub(crate) fn replica_on_node(node: NodeId) -> ReplicaId {
    ReplicaId(node.0 - 100)
}

fn random_clock(rng: &mut SimRng, drift: u64) -> Clock {
    Clock { period: rng.between(TICK - drift, TICK + drift), phase: rng.between(0, TICK) }
}

fn random_raft_options(rng: &mut SimRng) -> RaftOptions {
    let election_ticks = rng.between(6, 12);
    RaftOptions {
        election_ticks,
        lease_ticks: election_ticks,
        heartbeat_ticks: rng.between(1, 3),
        max_append_bytes: rng.pick(&[1, 100, 400, 10_000]),
        max_appends_in_flight: rng.pick(&[1, 2, 4, 16]),
        max_uncommitted_bytes: rng.pick(&[300, 5_000]),
        lease_reads: rng.chance(400),
    }
}

fn random_network_conditions(rng: &mut SimRng) -> NetworkConditions {
    NetworkConditions {
        lost_per_mille: rng.pick(&[0, 20, 100, 250]),
        duplicated_per_mille: rng.pick(&[0, 20, 150]),
        max_delay: rng.pick(&[1, 4, 8, 16]),
        late_per_mille: rng.pick(&[0, 30, 150]),
    }
}

fn random_action_rates(rng: &mut SimRng) -> ActionRates {
    ActionRates {
        propose: rng.pick(&[200, 1000, 4000]),
        read: rng.pick(&[100, 1000]),
        crash: rng.pick(&[0, 20, 60, 120]),
        start: rng.pick(&[50, 200]),
        restart: rng.pick(&[0, 20, 200]),
        lease_attack: rng.pick(&[0, 0, 40]),
        partition: rng.pick(&[0, 40, 100]),
        heal: rng.pick(&[50, 150]),
        pause: rng.pick(&[0, 20, 60]),
        change_membership: rng.pick(&[0, 50, 200]),
        transfer: rng.pick(&[0, 20, 200]),
        compact: rng.pick(&[0, 50, 300]),
        disconnect: 0,
    }
}
