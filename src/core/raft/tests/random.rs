//! A randomized test of a small group. Safety invariants must hold under faults, and the group must
//! make progress once the faults stop.

use bytes::Bytes;

use super::group::TestGroup;
use super::{RaftOptions, target_membership, test_raft_options};
use crate::raft::membership::TargetMembership;
use crate::types::LogIndex;

/// A seeded linear congruential generator.
struct TestRng(u64);

impl TestRng {
    fn random_below(&mut self, bound: u64) -> u64 {
        self.0 = self.0.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963);
        ((u128::from(self.0) * u128::from(bound)) >> 64) as u64
    }

    fn pick_random<T: Copy>(&mut self, from: &[T]) -> Option<T> {
        let at = self.random_below(from.len().max(1) as u64);
        from.get(at as usize).copied()
    }
}

/// Drives a simulated Raft group with random operations and faults.
struct FaultInjector {
    group: TestGroup,
    rng: TestRng,
    proposed: u64,
    tokens: u64,
}

impl FaultInjector {
    fn new(seed: u64) -> FaultInjector {
        let options = RaftOptions {
            lease_reads: seed.is_multiple_of(2),
            max_append_bytes: 100,
            max_uncommitted_bytes: 2_000,
            ..test_raft_options()
        };
        let mut group = TestGroup::new(&[1, 2, 3], &[4, 5], options, seed);
        group.clocks_synchronized = seed.is_multiple_of(2);
        FaultInjector {
            group,
            rng: TestRng(seed.wrapping_mul(0x9e37_79b9_7f4a_7c15)),
            proposed: 0,
            tokens: 0,
        }
    }

    fn random_replica(&mut self) -> u64 {
        let replica_ids = self.group.replica_ids();
        self.rng.pick_random(&replica_ids).unwrap()
    }

    fn random_leader(&mut self) -> Option<u64> {
        let leaders = self.group.current_leaders();
        self.rng.pick_random(&leaders)
    }

    fn run_random_step(&mut self) {
        self.make_progress();
        match self.rng.random_below(1000) {
            0..=299 => self.group.tick(),
            300..=599 => self.propose_on_random_leader(),
            600..=799 => self.read_from_random_leader(),
            800..=859 => self.resolve_random_snapshot(),
            860..=889 => self.compact_random_replica(),
            890..=909 => self.restart_random_replica(),
            910..=919 => self.block_random_link(),
            920..=934 => self.partition_network(),
            935..=949 => self.group.blocked_links.clear(),
            950..=964 => self.change_membership(),
            965..=974 => self.transfer_leadership(),
            975..=984 => self.break_random_connection(),
            _ => self.pause_random_replica(),
        }
    }

    /// Randomly polls replicas, completes writes and delivers messages.
    fn make_progress(&mut self) {
        for replica_id in self.group.replica_ids() {
            match self.rng.random_below(4) {
                0 => self.group.process_one_ready_batch(replica_id),
                1 => self.group.finish_disk_write(replica_id),
                _ => {}
            }
        }
        (0..self.rng.random_below(6)).for_each(|_| self.deliver_random_message());
    }

    /// Delivers a message, usually the oldest. Occasionally reorders, duplicates or drops one.
    fn deliver_random_message(&mut self) {
        let count = self.group.network.len() as u64;
        let at =
            if self.rng.random_below(4) == 0 { self.rng.random_below(count.max(1)) } else { 0 };
        match self.rng.random_below(40) {
            0 => drop(self.group.network.remove(at as usize)),
            1 => {
                let copy = self.group.network.get(at as usize).cloned();
                copy.into_iter().for_each(|message| self.group.deliver_message(message));
            }
            _ => {
                let taken = self.group.network.remove(at as usize);
                taken.into_iter().for_each(|message| self.group.deliver_message(message));
            }
        }
    }

    fn propose_on_random_leader(&mut self) {
        if let Some(leader) = self.random_leader() {
            self.proposed += 1;
            let command = Bytes::from(format!("command {}", self.proposed));
            let _ = self.group.raft(leader).propose(command);
        }
    }

    fn read_from_random_leader(&mut self) {
        if let Some(leader) = self.random_leader() {
            self.tokens += 1;
            self.group.request_read(leader, self.tokens);
        }
    }

    /// Completes or fails a requested snapshot. If none is requested, occasionally installs an
    /// unsolicited one.
    fn resolve_random_snapshot(&mut self) {
        let pending = self.group.snapshots.len() as u64;
        if pending > 0 {
            let at = self.rng.random_below(pending) as usize;
            let (from, to, _) = self.group.snapshots.swap_remove(at);
            let start = self.group.snapshot_of(from).filter(|_| self.rng.random_below(4) > 0);
            let through = start.as_ref().map(|start| start.position.index);
            start.into_iter().for_each(|start| self.group.install_snapshot(to.0, start));
            self.group.raft(from).on_snapshot_transfer_finished(to, through);
        } else if self.rng.random_below(4) == 0 {
            let from = self.random_replica();
            let to = self.random_replica();
            let start = self.group.snapshot_of(from);
            start.into_iter().for_each(|start| self.group.install_snapshot(to, start));
        }
    }

    fn compact_random_replica(&mut self) {
        let replica_id = self.random_replica();
        self.group.compact_log(replica_id);
    }

    fn restart_random_replica(&mut self) {
        let replica_id = self.random_replica();
        let seed = self.rng.random_below(u64::MAX);
        self.group.restart_replica(replica_id, seed);
        // Report all pending snapshots as failed to their senders. If the sender is the replica
        // that just restarted, it ignores the report.
        for (from, to, _) in std::mem::take(&mut self.group.snapshots) {
            self.group.raft(from).on_snapshot_transfer_finished(to, None);
        }
    }

    fn block_random_link(&mut self) {
        let pair = (self.random_replica(), self.random_replica());
        self.group.blocked_links.insert(pair);
    }

    /// Partitions the network into two random sides.
    fn partition_network(&mut self) {
        let sides = self.rng.random_below(32);
        let side = |replica_id: u64| sides >> (replica_id - 1) & 1;
        self.group.blocked_links.clear();
        for from in self.group.replica_ids() {
            let is_other_side = |to: &u64| side(*to) != side(from);
            let others = self.group.replica_ids().into_iter().filter(is_other_side);
            self.group.blocked_links.extend(others.map(|to| (from, to)));
        }
    }

    fn change_membership(&mut self) {
        let Some(leader) = self.random_leader() else { return };
        let TargetMembership { mut voters, mut learners } = target_membership(&[], &[]);
        for replica_id in 1..=5 {
            let voter = target_membership(&[replica_id], &[]);
            let learner = self.rng.random_below(2) == 0;
            match self.rng.random_below(3) {
                0 | 1 => voters.extend(voter.voters),
                _ if learner => learners.extend(voter.voters),
                _ => {}
            }
        }
        let expected = self.group.raft(leader).log().membership_index();
        // Occasionally propose the change against an outdated membership (a wrong log index), which
        // the leader must reject.
        let expected_index = LogIndex(expected.0.saturating_sub(self.rng.random_below(8) / 7));
        let _ = self
            .group
            .raft(leader)
            .propose_membership(&TargetMembership { voters, learners }, expected_index);
    }

    fn transfer_leadership(&mut self) {
        let to = self.random_replica();
        if let Some(leader) = self.random_leader() {
            let _ = self.group.raft(leader).transfer_leader(super::id(to), false);
        }
    }

    fn break_random_connection(&mut self) {
        let one = self.random_replica();
        let other = self.random_replica();
        self.group.raft(one).on_unreachable(super::id(other));
        let between = |from: u64, to: u64| (from, to) == (one, other) || (to, from) == (one, other);
        self.group.network.retain(|message| !between(message.from.0, message.to.0));
    }

    /// Either pauses a random replica entirely or stops only its clock. Also resumes the replica
    /// that was paused before.
    fn pause_random_replica(&mut self) {
        let paused = self.random_replica();
        let now = self.group.now;
        let freezes = !self.group.clocks_synchronized && self.rng.random_below(2) == 0;
        for replica_id in self.group.replica_ids() {
            let member = self.group.members.get_mut(&replica_id).unwrap();
            if !member.is_up || member.is_frozen {
                member.raft.tick(now);
            }
            member.is_up = replica_id != paused || freezes;
            member.is_frozen = replica_id == paused && freezes;
        }
    }

    /// Stops all faults and asserts that a write is committed and applied on every replica.
    fn heal_and_assert_progress(&mut self) {
        self.group.blocked_links.clear();
        for replica_id in self.group.replica_ids() {
            let member = self.group.members.get_mut(&replica_id).unwrap();
            member.is_up = true;
            member.is_frozen = false;
        }
        let mut final_write = None;
        for _ in 0..60 * super::ELECTION_TICKS {
            self.group.tick();
            self.group.run_until_idle();
            while !self.group.snapshots.is_empty() {
                self.resolve_random_snapshot();
                self.group.run_until_idle();
            }
            if final_write.is_none()
                && let &[leader] = self.group.current_leaders().as_slice()
            {
                final_write = self.group.raft(leader).propose(Bytes::from_static(b"last")).ok();
            }
            let committed = final_write.and_then(|at| self.group.committed.get(&at.index));
            // If a different entry was committed at the index of the test's final write, that write
            // was lost. Propose it again in the next iteration.
            if final_write.is_some() && committed.is_none_or(|e| Some(e.position()) != final_write)
            {
                final_write = final_write.filter(|at| at.index > self.group.last_committed_index());
            }
        }
        assert!(final_write.is_some(), "the group did not commit a write after the faults stopped");
        self.group.assert_all_replicas_converged();
    }
}

/// Runs the randomized test for one seed. Returns the number of committed entries and the number of
/// reads served.
fn run_random_faults_with_seed(seed: u64) -> (u64, u64) {
    let mut injector = FaultInjector::new(seed);
    (0..3_000).for_each(|_| injector.run_random_step());
    injector.heal_and_assert_progress();
    (injector.group.committed.len() as u64, injector.group.reads_served)
}

/// Injects random faults for 150 seeds, checking safety throughout and progress afterward. Run a
/// single seed with `RAFT_SEED=n cargo test -p coterie-core raft::tests::random`.
#[test]
#[ignore = "slow without optimization; run by cargo xtask ci"]
fn group_is_safe_under_random_faults_and_recovers() {
    if let Some(seed) = std::env::var("RAFT_SEED").ok().and_then(|seed| seed.parse().ok()) {
        run_random_faults_with_seed(seed);
        return;
    }
    let mut committed = 0;
    let mut reads = 0;
    for seed in 1..=150 {
        println!("to replay: RAFT_SEED={seed} cargo test -p coterie-core raft::tests::random");
        let (more_committed, more_reads) = run_random_faults_with_seed(seed);
        committed += more_committed;
        reads += more_reads;
    }
    println!("{committed} entries committed, {reads} reads served");
    assert!(committed > 150 * 20 && reads > 150 * 5, "{committed} entries, {reads} reads");
}
