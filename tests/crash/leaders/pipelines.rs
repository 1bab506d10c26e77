//! Runs pipelined Redis clients while leaders are killed with `kill -9` and restarted.

use coterie_test_support::harness::Cluster;
use coterie_test_support::redis::RedisClients;
use coterie_test_support::rng::SimRng;

use crate::leaders::admin::ClusterAdmin;
use crate::leaders::workers::{KEYSPACE, SHARDS};
use crate::leaders::{ARGUMENTS, NODES};
use crate::plan::{TestPlan, sleep_for_random_time};

const CLIENTS: usize = 4;

#[test]
fn redis_pipelines_are_linearizable_across_leader_kills() {
    let test = "leaders::pipelines::redis_pipelines_are_linearizable_across_leader_kills";
    let plan = TestPlan::new(test, 2, 10);
    let mut rng = plan.rng();
    let mut cluster = Cluster::start_with(NODES, &ARGUMENTS);
    let admin = ClusterAdmin::start(&cluster);
    let clients = RedisClients::start(CLIENTS, &cluster, KEYSPACE, admin.hash_tags(), &rng);
    for _ in 0..plan.rounds {
        sleep_for_random_time(&mut rng, 100, 800);
        kill_and_restart_leader(&mut cluster, &admin, &clients, &mut rng);
    }
    clients.check_histories();
}

/// Kills a leader, and restarts it once other nodes serve all of its shards.
fn kill_and_restart_leader(
    cluster: &mut Cluster,
    admin: &ClusterAdmin,
    clients: &RedisClients,
    rng: &mut SimRng,
) {
    let group = u32::try_from(rng.random_index(SHARDS as usize)).expect("few shards");
    let victim = admin.wait_for_leader_of(group);
    let led = admin.shards_led_by(victim);
    cluster.nodes[victim].kill();
    // There is one hash tag per shard, so a shard's number is also the index of its tag.
    clients.wait_for_progress(led.into_iter().map(|shard| shard as usize), "without its leader");
    cluster.nodes[victim].start();
    cluster.wait_until_formed();
    admin.wait_for_leaders();
}
