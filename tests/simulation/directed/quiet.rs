//! Quiet groups under faults, and early elections after a leader's process exits.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::planted::PlantedBug;
use coterie_core::types::consistency::Consistency;
use coterie_core::types::{GroupId, Key, Term};
use coterie_node::config::GroupOptions;
use coterie_node::raft::report::GroupStatus;
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::directed::moves::assert_detects_planted_bug;
use crate::disk::UnsyncedDataSurvival;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};
use crate::strong::monitor::node_group_statuses;

const SHARDS: u32 = 4;

/// Long enough for leaders to be balanced and for all groups to become quiet.
const SETTLE_TIME: Duration = Duration::from_secs(20);

/// The longest election timeout, with time for one split vote.
const ELECTION_TIME: Duration = Duration::from_millis(4500);

/// A cluster in which every node has a replica of every group, and all groups are quiet.
struct QuietCluster {
    cluster: Arc<SimCluster>,
    key: Key,
    group: GroupId,
    /// The machine that leads `group`.
    leader: usize,
    /// A machine that follows it.
    follower: usize,
}

impl QuietCluster {
    async fn start(machines: usize) -> QuietCluster {
        let groups = GroupOptions { lease_reads: true, ..crate::directed::SPEC.groups };
        let spec = ClusterSpec { machines, groups, ..crate::directed::SPEC };
        let rng = SimRng::new(1);
        let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
        cluster.multi_driver.store(true, SeqCst);
        start_initial_nodes(&cluster).await;
        let factor = Some(u32::try_from(machines).expect("clusters are small"));
        let keyspace = KeyspaceSpec { name: strong::KEYSPACE, shards: Some(SHARDS), factor };
        create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
        let key = Key::from("key");
        let group = strong::group_of(&cluster, &key);
        let mut quiet = QuietCluster { cluster, key, group, leader: 0, follower: 0 };
        assert!(quiet.write(0, "old").await);
        quiet.cluster.scheduler.sleep(SETTLE_TIME).await;
        quiet.wait_until_quiet(&quiet.cluster.running_machines()).await;
        let leader = quiet.status(0).await.leader;
        let mut ids = quiet.cluster.node_ids().into_iter();
        quiet.leader = ids.find(|(_, id)| Some(*id) == leader).expect("there is a leader").0;
        quiet.follower = (quiet.leader + 1) % machines;
        quiet
    }

    fn node(&self, machine: usize) -> Arc<Node> {
        self.cluster.session(machine).expect("node is running").node
    }

    fn machines_except(&self, excluded: usize) -> Vec<usize> {
        (0..self.cluster.spec.machines).filter(|machine| *machine != excluded).collect()
    }

    async fn status(&self, machine: usize) -> GroupStatus {
        let session = self.cluster.session(machine).expect("node is running");
        let mut statuses = node_group_statuses(session).await.into_iter();
        statuses.find(|status| status.group == self.group).expect("every node has a replica")
    }

    async fn wait_until_quiet(&self, machines: &[usize]) {
        let expected = format!("coterie_groups_quiet {SHARDS}\n");
        let is_quiet =
            |machine: &usize| self.node(*machine).reports.metrics_text().contains(&expected);
        // The metric is up to half a second old.
        self.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        let quiet = wait_until(&self.cluster, SETTLE_TIME, || machines.iter().all(is_quiet)).await;
        assert!(quiet, "quiet: {:?}", machines.iter().map(is_quiet).collect::<Vec<_>>());
    }

    async fn write(&self, machine: usize, value: &'static str) -> bool {
        let value = Bytes::from_static(value.as_bytes());
        self.node(machine).put(self.key.clone(), value, strong_options()).await.is_ok()
    }

    async fn read(&self, machine: usize, consistency: Consistency) -> Option<Bytes> {
        let options = RequestOptions { consistency: Some(consistency), ..strong_options() };
        self.node(machine).get(self.key.clone(), options).await.ok()?.value
    }

    fn set_isolated(&self, machine: usize, isolated: bool) {
        for other in self.machines_except(machine) {
            self.cluster.network.set_link_blocked(machine, other, isolated);
            self.cluster.network.set_link_blocked(other, machine, isolated);
        }
    }

    /// Returns whether the followers replace the leader of `term` without any request.
    async fn elects_successor(&self, term: Term) -> bool {
        self.cluster.scheduler.sleep(ELECTION_TIME).await;
        let status = self.status(self.follower).await;
        status.term > term && status.leader.is_some()
    }

    /// Checks that every replica catches up and becomes quiet again, without any request.
    async fn finish(self) {
        let machines = self.cluster.running_machines();
        self.wait_until_quiet(&machines).await;
        let applied = self.status(self.follower).await.applied;
        for machine in machines {
            assert!(self.status(machine).await.applied >= applied, "machine {machine} is behind");
        }
        let violations = self.cluster.steps.violations();
        assert!(violations.is_empty(), "{violations:?}");
        self.cluster.shut_down();
    }
}

/// Applies or removes a fault on the leader's machine.
type LeaderFault = fn(&QuietCluster, bool);

async fn leader_is_replaced(machines: usize, set_fault: LeaderFault) -> bool {
    let quiet = QuietCluster::start(machines).await;
    let term = quiet.status(quiet.follower).await.term;
    set_fault(&quiet, true);
    if !quiet.elects_successor(term).await {
        quiet.cluster.shut_down();
        return false;
    }
    assert!(quiet.write(quiet.follower, "new").await);
    // The faulty node must not keep the groups awake.
    quiet.wait_until_quiet(&quiet.machines_except(quiet.leader)).await;
    set_fault(&quiet, false);
    quiet.finish().await;
    true
}

fn set_leader_crashed(quiet: &QuietCluster, crashed: bool) {
    match crashed {
        true => quiet.cluster.crash(quiet.leader, UnsyncedDataSurvival::Pages(500)),
        false => quiet.cluster.start_node(quiet.leader),
    }
}

#[test]
fn crashed_leader_is_replaced() {
    assert_detects_planted_bug(PlantedBug::QuietFollowerNeverWakes, async || {
        leader_is_replaced(3, set_leader_crashed).await
    });
    assert!(run_in_virtual_time(leader_is_replaced(5, set_leader_crashed)));
}

#[test]
fn paused_or_unreachable_leader_is_replaced() {
    let faults: [(&str, LeaderFault); 4] = [
        ("paused", |quiet, on| quiet.cluster.set_paused(quiet.leader, on)),
        ("isolated", |quiet, on| quiet.set_isolated(quiet.leader, on)),
        ("cannot send", |quiet, on| {
            for other in quiet.machines_except(quiet.leader) {
                quiet.cluster.network.set_link_blocked(quiet.leader, other, on);
            }
        }),
        // The connections stay open, so the followers get no hint.
        ("cannot receive", |quiet, on| quiet.cluster.network.set_raft_blocked(quiet.leader, on)),
    ];
    for (name, set_fault) in faults {
        assert!(run_in_virtual_time(leader_is_replaced(3, set_fault)), "{name}");
    }
}

#[test]
fn immediately_restarted_leader_is_replaced() {
    run_in_virtual_time(async {
        let quiet = QuietCluster::start(3).await;
        let term = quiet.status(quiet.follower).await.term;
        set_leader_crashed(&quiet, true);
        set_leader_crashed(&quiet, false);
        assert!(quiet.elects_successor(term).await);
        quiet.finish().await;
    });
}

#[test]
fn drained_node_transfers_quiet_groups() {
    run_in_virtual_time(async {
        let quiet = QuietCluster::start(3).await;
        let term = quiet.status(quiet.follower).await.term;
        assert_eq!(quiet.node(quiet.leader).draining.drain().await.leaders_left, 0);
        assert!(quiet.elects_successor(term).await);
        quiet.finish().await;
    });
}

#[test]
fn quiet_group_accepts_writes_after_the_disk_of_its_leader_stalls() {
    run_in_virtual_time(async {
        let quiet = QuietCluster::start(3).await;
        quiet.cluster.machine(quiet.leader).set_disk_stalled(true);
        let written = crate::directed::retry(&quiet.cluster, || async {
            quiet.write(quiet.follower, "new").await.then_some(()).ok_or(())
        });
        assert_eq!(written.await, Ok(()));
        quiet.cluster.machine(quiet.leader).set_disk_stalled(false);
        quiet.finish().await;
    });
}

#[test]
fn broken_link_causes_no_election_and_the_follower_catches_up() {
    run_in_virtual_time(async {
        let quiet = QuietCluster::start(3).await;
        let term = quiet.status(quiet.leader).await.term;
        quiet.cluster.network.set_link_blocked(quiet.leader, quiet.follower, true);
        assert!(quiet.write(quiet.leader, "new").await);
        quiet.cluster.scheduler.sleep(2 * ELECTION_TIME).await;
        quiet.cluster.network.set_link_blocked(quiet.leader, quiet.follower, false);
        quiet.cluster.scheduler.sleep(ELECTION_TIME).await;
        let leader = quiet.status(quiet.leader).await;
        assert_eq!(leader.term, term);
        assert_eq!(quiet.status(quiet.follower).await.applied, leader.applied);
        quiet.finish().await;
    });
}

#[test]
fn isolated_quiet_follower_serves_stale_reads_only_within_their_bound() {
    const MAX_STALENESS: Duration = Duration::from_secs(4);
    for machines in [3, 5] {
        run_in_virtual_time(async {
            let quiet = QuietCluster::start(machines).await;
            let stale = Consistency::Stale { max_staleness: MAX_STALENESS };
            quiet.set_isolated(quiet.follower, true);
            assert!(quiet.write(quiet.leader, "new").await);
            for _ in 0..6 {
                assert_eq!(quiet.read(quiet.follower, stale).await, Some(Bytes::from("old")));
                quiet.cluster.scheduler.sleep(MAX_STALENESS / 8).await;
            }
            quiet.cluster.scheduler.sleep(MAX_STALENESS / 4).await;
            assert_eq!(quiet.read(quiet.follower, stale).await, None);
            quiet.set_isolated(quiet.follower, false);
            quiet.finish().await;
        });
    }
}

#[test]
fn quiet_leader_has_no_lease() {
    assert_detects_planted_bug(PlantedBug::QuietLeaderKeepsLease, async || {
        let quiet = QuietCluster::start(3).await;
        assert_eq!(quiet.read(quiet.leader, Consistency::Lease).await, Some(Bytes::from("old")));
        quiet.cluster.scheduler.sleep(Duration::from_secs(1)).await;
        quiet.set_isolated(quiet.leader, true);
        let read = quiet.read(quiet.leader, Consistency::Lease).await;
        quiet.cluster.shut_down();
        read.is_none()
    });
}

#[test]
fn writes_resume_within_half_a_second_after_the_leader_exits() {
    for is_busy in [false, true] {
        run_in_virtual_time(async {
            let quiet = QuietCluster::start(3).await;
            if is_busy {
                assert!(quiet.write(quiet.follower, "busy").await);
            }
            let crashed_at = quiet.cluster.scheduler.now();
            set_leader_crashed(&quiet, true);
            assert!(quiet.write(quiet.follower, "new").await, "busy: {is_busy}");
            let took = quiet.cluster.scheduler.now().since(crashed_at);
            assert!(took < Duration::from_millis(500), "busy: {is_busy}, {took:?}");
            quiet.finish().await;
        });
    }
}

#[test]
fn value_in_a_quiet_group_expires_without_a_request() {
    const TTL: Duration = Duration::from_secs(10);
    run_in_virtual_time(async {
        let quiet = QuietCluster::start(3).await;
        let options = RequestOptions { ttl: Some(TTL), ..strong_options() };
        let node = quiet.node(quiet.leader);
        node.put(quiet.key.clone(), Bytes::from("v"), options).await.expect("all nodes are up");
        let expires_at = quiet.cluster.scheduler.now() + TTL;
        quiet.wait_until_quiet(&quiet.cluster.running_machines()).await;
        let applied = quiet.status(quiet.follower).await.applied;
        let remaining = expires_at.since(quiet.cluster.scheduler.now());
        quiet.cluster.scheduler.sleep(remaining + Duration::from_millis(2500)).await;
        assert!(quiet.status(quiet.follower).await.applied > applied);
        quiet.finish().await;
    });
}
