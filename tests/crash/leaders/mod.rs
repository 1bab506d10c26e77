//! Kills Raft leaders and transfers leadership under load.
//!
//! The histories that clients of a strong keyspace observe must be linearizable, and appended lists
//! must show no lost, duplicated or reordered elements. Four workloads run through
//! `coterie_client::Client`, with its sessions and retries:
//!
//! * registers with every kind of operation, checked by searching for a valid order;
//! * read-modify-write with compare-and-set, also checked by that search;
//! * append-only lists, checked by the order of their elements;
//! * high-volume registers with unique values, checked by a faster checker that needs no search
//!   (`linearizability::zones`).
//!
//! The test prints how long each shard went without acknowledging a write, both after its
//! leader was killed and during a leadership transfer.
//!
//! The `pipelines` module kills leaders while Redis clients send pipelined commands, and the
//! `locks` module pauses lock holders and leaders.

mod admin;
mod gaps;
mod locks;
mod pipelines;
mod workers;

use coterie_test_support::harness::{Cluster, WAIT_TIMEOUT, wait_for};
use coterie_test_support::linearizability::{appends, search, zones};
use coterie_test_support::rng::SimRng;

use crate::leaders::admin::ClusterAdmin;
use crate::leaders::gaps::WriteGaps;
use crate::leaders::workers::{Histories, SHARDS, Workers, Workload};
use crate::plan::{TestPlan, sleep_for_random_time};

const ARGUMENTS: [&str; 4] =
    ["--partitions=8", "--wal-segment-size=4MiB", "--disk-reserve=1MiB", "--log-level=info"];

const NODES: usize = 3;
/// Number of leadership transfers that the test performs after each leader kill.
const TRANSFERS_PER_ROUND: usize = 3;
/// The minimum number of acknowledged writes that each workload must achieve per round. It is low
/// enough to be met on a busy machine.
const MIN_WRITES_PER_ROUND: usize = 20;

#[test]
fn histories_are_linearizable_across_leader_changes() {
    let test = "leaders::histories_are_linearizable_across_leader_changes";
    let plan = TestPlan::new(test, 3, 30);
    let mut rng = plan.rng();
    let mut cluster = Cluster::start_with(NODES, &ARGUMENTS);
    let admin = ClusterAdmin::start(&cluster);
    let workers = Workers::start(&cluster, admin.hash_tags(), &rng);
    let mut kill_gaps = WriteGaps::default();
    let mut transfer_gaps = WriteGaps::default();
    for round in 0..plan.rounds {
        workers.set_round(round);
        sleep_for_random_time(&mut rng, 200, 1000);
        // In the first round, the killed leader stays down until new leaders are elected. In later
        // rounds it is sometimes restarted before that.
        let stays_down = round == 0 || rng.chance(700);
        kill_and_restart_leader(
            &mut cluster,
            &admin,
            &workers,
            &mut rng,
            stays_down,
            &mut kill_gaps,
        );
        for _ in 0..TRANSFERS_PER_ROUND {
            transfer_leadership(&cluster, &admin, &workers, &mut rng, &mut transfer_gaps);
        }
    }
    let histories = workers.finish();
    println!("{histories}");
    println!("leader killed, until the next acknowledged write: {kill_gaps}");
    println!("leadership transferred, between acknowledged writes: {transfer_gaps}");
    assert!(
        !kill_gaps.is_empty() && !transfer_gaps.is_empty(),
        "no leader change happened under load"
    );
    check_histories(&histories, plan.rounds * MIN_WRITES_PER_ROUND);
}

/// Kills a leader, restarts it, and waits until the cluster is healthy again.
fn kill_and_restart_leader(
    cluster: &mut Cluster,
    admin: &ClusterAdmin,
    workers: &Workers,
    rng: &mut SimRng,
    stays_down: bool,
    gaps: &mut WriteGaps,
) {
    let group = rng.between(0, u64::from(SHARDS) - 1);
    let group = u32::try_from(group).expect("few shards");
    // Retry, because leadership can move between looking up the group's leader and listing the
    // groups that this node leads.
    let (victim, affected) = wait_for("a node leads a group", WAIT_TIMEOUT, || {
        let victim = admin.wait_for_leader_of(group);
        let affected = admin.shards_led_by(victim);
        if affected.is_empty() { Err("leadership has moved") } else { Ok((victim, affected)) }
    });
    let id = cluster.nodes[victim].node_id();
    cluster.nodes[victim].kill();
    let killed_at = workers.now();
    if stays_down {
        for shard in affected {
            let description = format!("shard {shard} acknowledges a write without its leader");
            let acknowledged = wait_for(&description, WAIT_TIMEOUT, || {
                workers.first_ack_time_from_other_node(shard, killed_at, &id).ok_or("none yet")
            });
            gaps.record(acknowledged - killed_at);
        }
    } else {
        sleep_for_random_time(rng, 0, 300);
    }
    cluster.nodes[victim].start();
    cluster.wait_until_formed();
    admin.wait_for_leaders();
}

/// Transfers the leadership of a random Raft group to another node, and records how long the group
/// acknowledged no writes.
fn transfer_leadership(
    cluster: &Cluster,
    admin: &ClusterAdmin,
    workers: &Workers,
    rng: &mut SimRng,
    gaps: &mut WriteGaps,
) {
    let group = rng.between(0, u64::from(SHARDS) - 1);
    let group = u32::try_from(group).expect("few shards");
    let from = admin.wait_for_leader_of(group);
    let to = (from + 1 + rng.random_index(NODES - 1)) % NODES;
    let started_at = workers.now();
    if !admin.transfer_leadership(group, from, to) {
        return;
    }
    let old = cluster.nodes[from].node_id();
    let next = wait_for("the new leader acknowledges a write", WAIT_TIMEOUT, || {
        workers.first_ack_time_from_other_node(group, started_at, &old).ok_or("none yet")
    });
    let last = workers.last_ack_time_from_node(group, next, &old).unwrap_or(started_at);
    gaps.record(next - last);
}

fn check_histories(histories: &Histories, min_writes: usize) {
    for workload in Workload::ALL {
        let acknowledged = histories.acknowledged_count(workload);
        assert!(
            acknowledged >= min_writes,
            "{workload:?} had only {acknowledged} acknowledged writes"
        );
    }
    search::assert_linearizable(&histories.registers);
    search::assert_linearizable(&histories.swaps);
    zones::check_history(&histories.bulk).expect_linearizable();
    appends::assert_linearizable(&histories.lists);
}
