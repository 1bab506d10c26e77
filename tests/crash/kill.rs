//! Kills nodes with `kill -9` at random moments under load, and checks that no acknowledged write
//! is lost.

use coterie_proto::v1::Level;
use coterie_test_support::harness::{Cluster, NodeProcess};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{
    Workload, WorkloadMix, acknowledged_count, new_writers, verify_all_keys,
};

use crate::plan::{TestPlan, sleep_for_random_time};

/// Small memtables and WAL segments make kills coincide with flushes, checkpoints and segment
/// rotation. The long timeout avoids failures on a busy machine.
const ARGUMENTS: [&str; 9] = [
    "--partitions=64",
    "--request-timeout=20s",
    "--wal-segment-size=4MiB",
    "--max-value-size=1MiB",
    "--max-memtable-size=1MiB",
    "--max-memtable-age=500ms",
    "--disk-reserve=1MiB",
    "--log-format=text",
    "--log-level=info",
];

const NODES: usize = 3;
const WRITERS: usize = 6;

#[test]
fn acknowledged_writes_survive_kills() {
    let plan = TestPlan::new("kill::acknowledged_writes_survive_kills", 4, 30);
    let mut rng = plan.rng();
    let mut cluster = Cluster::start_with(NODES, &ARGUMENTS);
    let mut writers = new_writers(WRITERS, &rng);
    for round in 0..plan.rounds {
        // Kill one node in the first round and all nodes in the second. Later rounds are random.
        let kill_all = if round < 2 { round == 1 } else { rng.chance(400) };
        let victims = if kill_all { (0..NODES).collect() } else { vec![rng.random_index(NODES)] };
        let load = Workload::start(&cluster.nodes, writers, WorkloadMix::SMALL, true);
        sleep_for_random_time(&mut rng, 50, 700);
        // Mark the nodes as unavailable before killing them, so that the writers do not report
        // their errors as test failures.
        victims.iter().for_each(|&victim| load.set_node_available(victim, false));
        victims.iter().for_each(|&victim| cluster.nodes[victim].kill());
        sleep_for_random_time(&mut rng, 0, 400);
        victims.iter().for_each(|&victim| cluster.nodes[victim].start());
        cluster.wait_until_formed();
        victims.iter().for_each(|&victim| load.set_node_available(victim, true));
        sleep_for_random_time(&mut rng, 0, 200);
        let (returned, violations) = load.finish();
        writers = returned;
        assert_no_violations(
            &format!("round {round}, kill of {victims:?}, under load"),
            &violations,
        );
        let reader = rng.pick(&[0, 1, 2]);
        let violations = verify_all_keys(&cluster.nodes[reader], &mut writers, Level::Quorum);
        assert_no_violations(
            &format!("round {round}, kill of {victims:?}, read at QUORUM"),
            &violations,
        );
        assert_no_warnings(&cluster.nodes);
    }
    let violations = verify_all_keys(&cluster.nodes[0], &mut writers, Level::All);
    assert_no_violations("at the end, read at ALL", &violations);
    assert!(acknowledged_count(&writers) > 0, "nothing was written");
}

/// Asserts that no node has warnings, because a kill must not corrupt anything.
fn assert_no_warnings(nodes: &[NodeProcess]) {
    for node in nodes {
        let status = node.status().expect("a status");
        let warnings = status["warnings"].as_array().expect("a list").iter();
        // Ignore slow-node warnings, which a busy machine can cause.
        let unexpected: Vec<_> =
            warnings.filter(|text| !text.to_string().contains(" is slow (")).collect();
        assert!(unexpected.is_empty(), "{}: {unexpected:?}", node.spec.name);
    }
}
