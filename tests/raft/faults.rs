//! Random client requests, operator actions and faults.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::raft::membership::TargetMembership;
use coterie_core::types::{LogIndex, Moment, NodeId, ReplicaId};
use coterie_test_support::rng::SimRng;

use crate::cluster::SimGroup;
use crate::setup::{TICK, node_for_replica};

/// A fault or request that the injector may trigger at random in any unit of virtual time.
type FaultAction = fn(&mut FaultInjector, &mut SimGroup);

/// Chooses the random actions of one run.
pub(crate) struct FaultInjector {
    rng: SimRng,
    lease_attack: Option<LeaseAttack>,
}

/// A two-phase fault that tests leader leases. First, one follower stops receiving messages from
/// the leader. Later, all other followers restart, and also stop receiving the leader's messages.
#[derive(Clone, Copy)]
struct LeaseAttack {
    leader: ReplicaId,
    follower: ReplicaId,
    deadline: u64,
}

impl FaultInjector {
    pub(crate) fn new(seed: u64) -> FaultInjector {
        FaultInjector { rng: SimRng::new(seed).fork("fate"), lease_attack: None }
    }

    /// Performs the random actions of one time unit.
    pub(crate) fn step(&mut self, cluster: &mut SimGroup) {
        let rates = cluster.state.setup.rates;
        let actions: [(u64, FaultAction); 13] = [
            (rates.propose, FaultInjector::propose),
            (rates.read, FaultInjector::request_read),
            (rates.crash, FaultInjector::crash_replica),
            (rates.start, FaultInjector::start_crashed_replica),
            (rates.restart, FaultInjector::restart_replica),
            (rates.lease_attack, FaultInjector::start_lease_attack),
            (rates.partition, FaultInjector::partition_network),
            (rates.heal, FaultInjector::heal_network),
            (rates.pause, FaultInjector::pause_replica),
            (rates.heal, FaultInjector::resume_replica),
            (rates.change_membership, FaultInjector::change_membership),
            (rates.transfer, FaultInjector::transfer_leadership),
            (rates.compact, FaultInjector::compact_random_log),
        ];
        self.read_from_competing_leaders(cluster);
        self.finish_lease_attack(cluster);
        for (rate, action) in actions {
            if self.rng.between(0, 9_999) < rate {
                action(self, cluster);
            }
        }
        if rates.disconnect > 0 && self.rng.between(0, 9_999) < rates.disconnect {
            self.close_connections_to_leader(cluster);
        }
    }

    /// Makes most replicas see their connection to the leader close. The leader keeps running, and
    /// its messages may or may not still arrive.
    fn close_connections_to_leader(&mut self, cluster: &mut SimGroup) {
        let leader = self.pick_likely_leader(cluster);
        self.record_fault(cluster, "closed connections");
        if self.rng.chance(700) {
            cluster.network.partition(&BTreeSet::from([leader]), &cluster.replica_id_set());
        }
        for id in cluster.replica_ids() {
            if id != leader && self.rng.chance(900) {
                cluster.close_connection(id, leader);
            }
        }
    }

    /// Sends extra reads while several replicas consider themselves the leader, to expose stale
    /// reads.
    fn read_from_competing_leaders(&mut self, cluster: &mut SimGroup) {
        let leaders = cluster.self_declared_leaders();
        for id in leaders.iter().filter(|_| leaders.len() > 1) {
            if self.rng.chance(300) {
                cluster.request_read(*id);
            }
        }
    }

    fn random_replica(&mut self, cluster: &SimGroup) -> ReplicaId {
        self.rng.pick(&cluster.replica_ids())
    }

    /// Picks a replica to send a request to. Like a real client, it usually picks one that
    /// considers itself the leader.
    fn pick_likely_leader(&mut self, cluster: &SimGroup) -> ReplicaId {
        let leaders = cluster.self_declared_leaders();
        if leaders.is_empty() || self.rng.chance(100) {
            return self.random_replica(cluster);
        }
        self.rng.pick(&leaders)
    }

    fn propose(&mut self, cluster: &mut SimGroup) {
        if self.lease_attack.is_some() {
            // Propose nothing during a lease attack. The follower that is cut off from the leader
            // can win an election only if its log is not missing any entries.
            return;
        }
        let id = self.pick_likely_leader(cluster);
        for _ in 0..self.rng.pick(&[1, 1, 3]) {
            cluster.propose(id);
        }
    }

    fn request_read(&mut self, cluster: &mut SimGroup) {
        let id = self.pick_likely_leader(cluster);
        cluster.request_read(id);
    }

    fn crash_replica(&mut self, cluster: &mut SimGroup) {
        let id = if self.rng.chance(500) {
            self.pick_likely_leader(cluster)
        } else {
            self.random_replica(cluster)
        };
        self.record_fault(cluster, "crash");
        cluster.crash(id);
    }

    /// Crashes a replica and restarts it immediately.
    fn restart_replica(&mut self, cluster: &mut SimGroup) {
        let id = self.random_replica(cluster);
        self.record_fault(cluster, "restart");
        cluster.crash(id);
        cluster.start_replica(id);
    }

    /// Starts a [`LeaseAttack`] by partitioning one follower from the leader.
    fn start_lease_attack(&mut self, cluster: &mut SimGroup) {
        let leader = self.pick_likely_leader(cluster);
        let follower = self.random_replica(cluster);
        self.record_fault(cluster, "lease attack");
        cluster.network.block(leader, follower);
        let deadline = cluster.state.now + 2 * TICK * cluster.state.setup.options.election_ticks;
        self.lease_attack = Some(LeaseAttack { leader, follower, deadline });
    }

    /// Runs the second phase of a [`LeaseAttack`] once its deadline has passed: the remaining
    /// followers restart and lose contact with the leader.
    ///
    /// The restarted followers have forgotten the leader. If they voted for the isolated follower
    /// immediately, it could be elected while the old leader's lease is still valid. A restarted
    /// replica must therefore wait before it votes.
    fn finish_lease_attack(&mut self, cluster: &mut SimGroup) {
        let now = cluster.state.now;
        let Some(attack) = self.lease_attack.take_if(|attack| attack.deadline <= now) else {
            return;
        };
        cluster.network.heal();
        for other in cluster.replica_ids().into_iter().filter(|id| *id != attack.leader) {
            cluster.network.block(attack.leader, other);
            if other != attack.follower {
                cluster.crash(other);
                cluster.start_replica(other);
            }
        }
    }

    fn start_crashed_replica(&mut self, cluster: &mut SimGroup) {
        let down = cluster.state.machines.values().filter(|machine| machine.core.is_none());
        let down: Vec<ReplicaId> = down.map(|machine| machine.id).collect();
        if !down.is_empty() {
            cluster.start_replica(self.rng.pick(&down));
        }
    }

    fn partition_network(&mut self, cluster: &mut SimGroup) {
        self.record_fault(cluster, "partition");
        let first = self.pick_likely_leader(cluster);
        let second = self.random_replica(cluster);
        match self.rng.between(0, 3) {
            0 => cluster.network.block(first, second),
            3 => block_inbound(cluster, first),
            1 => cluster.network.partition(&BTreeSet::from([first]), &cluster.replica_id_set()),
            _ => cluster
                .network
                .partition(&BTreeSet::from([first, second]), &cluster.replica_id_set()),
        }
        if self.rng.chance(300) {
            cluster.run_action(first, "unreachable", |core| core.on_unreachable(second));
        }
    }

    fn heal_network(&mut self, cluster: &mut SimGroup) {
        cluster.network.heal();
    }

    fn pause_replica(&mut self, cluster: &mut SimGroup) {
        self.record_fault(cluster, "pause");
        let id = self.pick_likely_leader(cluster);
        cluster.set_paused(id, true);
    }

    fn resume_replica(&mut self, cluster: &mut SimGroup) {
        let id = self.random_replica(cluster);
        cluster.set_paused(id, false);
    }

    fn change_membership(&mut self, cluster: &mut SimGroup) {
        let id = self.pick_likely_leader(cluster);
        let target = self.random_target_membership(cluster);
        let Some(core) = &cluster.state.machines[&id].core else { return };
        let current = core.log().membership_index();
        let stale = LogIndex(current.0.saturating_sub(self.rng.between(1, 9)));
        let expected = if self.rng.chance(250) { stale } else { current };
        cluster.change_membership(id, &target, expected);
    }

    /// Returns a target membership that either adds or removes one voter, or is entirely random.
    fn random_target_membership(&mut self, cluster: &SimGroup) -> TargetMembership {
        let ids = cluster.replica_ids();
        let leader = cluster.leader().and_then(|id| cluster.state.machines[&id].core.as_ref());
        let mut voters: BTreeSet<ReplicaId> =
            leader.map(|core| core.log().membership().voters.clone()).unwrap_or_default();
        if self.rng.chance(500) || voters.is_empty() {
            voters = (0..self.rng.between(1, 5)).map(|_| self.rng.pick(&ids)).collect();
        } else {
            let other = self.rng.pick(&ids);
            if !voters.remove(&other) || voters.is_empty() {
                voters.insert(other);
            }
        }
        let learners = ids.into_iter().filter(|id| !voters.contains(id) && self.rng.chance(300));
        TargetMembership {
            learners: map_replicas_to_nodes(learners.collect()),
            voters: map_replicas_to_nodes(voters),
        }
    }

    fn transfer_leadership(&mut self, cluster: &mut SimGroup) {
        let id = self.pick_likely_leader(cluster);
        let Some(core) = &cluster.state.machines[&id].core else { return };
        let voters = core.log().membership().voters.iter().copied();
        let others: Vec<ReplicaId> = voters.filter(|voter| *voter != id).collect();
        let pick_voter = !others.is_empty() && self.rng.chance(900);
        let to = if pick_voter { self.rng.pick(&others) } else { self.random_replica(cluster) };
        self.record_fault(cluster, "transfer");
        cluster.run_action(id, "transfer", |core| core.transfer_leader(to, false).is_ok());
        if self.rng.chance(600) {
            // Block messages to the old leader, so that it sends `TimeoutNow` but never learns
            // whether the leadership transfer succeeded.
            block_inbound(cluster, id);
        }
    }

    fn compact_random_log(&mut self, cluster: &mut SimGroup) {
        let id = self.random_replica(cluster);
        cluster.compact_log(id, self.rng.between(0, 5));
    }

    fn record_fault(&mut self, cluster: &SimGroup, fault: &str) {
        let now = Moment(cluster.state.now);
        cluster
            .trace
            .record_counted(now, format_args!("fault: {fault}"), |counts| counts.faults += 1);
    }
}

/// Drops all messages to a replica, but not those from it.
fn block_inbound(cluster: &mut SimGroup, id: ReplicaId) {
    cluster.replica_id_set().into_iter().for_each(|other| cluster.network.block(other, id));
}

fn map_replicas_to_nodes(ids: BTreeSet<ReplicaId>) -> BTreeMap<ReplicaId, NodeId> {
    ids.into_iter().map(|id| (id, node_for_replica(id))).collect()
}
