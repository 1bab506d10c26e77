//! Simulates power loss on a node with real files, concurrent writers and values of all sizes.
//!
//! Each round starts the node on the state left by the previous one, and cuts the power at a random
//! point: during recovery, under load, or after a graceful stop. It then discards all unsynced
//! data, or a random subset of the unsynced pages.

use coterie_proto::v1::Level;
use coterie_test_support::disk::FaultyDisk;
use coterie_test_support::harness::{NodeProcess, NodeSpec};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{
    Workload, WorkloadMix, Writer, acknowledged_count, new_writers, verify_all_keys,
};
use coterie_test_support::rng::SimRng;

use crate::plan::{TestPlan, sleep_for_random_time, stop_gracefully};

/// Server flags that make memtables and WAL segments so small that every test round includes
/// flushes, checkpoints and segment rotations.
pub(crate) const SMALL_STORAGE_ARGS: [&str; 7] = [
    "--partitions=16",
    "--request-timeout=20s",
    "--wal-segment-size=2MiB",
    "--max-value-size=512KiB",
    "--max-memtable-size=1MiB",
    "--max-memtable-age=100ms",
    "--disk-reserve=1MiB",
];

const WRITERS: usize = 4;
/// If a test runs at least this many rounds, its simulated power losses must have discarded some
/// unsynced data. If they discarded none, the simulated disk is not working.
const MIN_ROUNDS_TO_LOSE_DATA: usize = 12;
/// How many more rounds such a test runs while it has discarded none.
const MAX_EXTRA_ROUNDS: usize = 60;

/// The data that survives a power loss.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SurvivingData {
    SyncedOnly,
    RandomPages,
}

#[test]
fn acknowledged_writes_survive_power_loss() {
    let name = "power_loss::acknowledged_writes_survive_power_loss";
    run_power_loss_test(&TestPlan::new(name, 4, 40), SurvivingData::SyncedOnly);
}

#[test]
fn acknowledged_writes_survive_torn_pages() {
    let name = "power_loss::acknowledged_writes_survive_torn_pages";
    run_power_loss_test(&TestPlan::new(name, 4, 40), SurvivingData::RandomPages);
}

fn run_power_loss_test(plan: &TestPlan, surviving: SurvivingData) {
    let mut rng = plan.rng();
    let root = tempfile::tempdir().expect("a temporary directory");
    let mut spec = NodeSpec::new(root.path(), "n1", &[]);
    spec.arguments = SMALL_STORAGE_ARGS.map(str::to_owned).to_vec();
    let disk = FaultyDisk::attach(&mut spec, true);
    let mut node = NodeProcess::new(spec);
    let mut writers = new_writers(WRITERS, &rng);
    let mut lost_pages = 0;
    let mut checkpoints = 0;
    // A kill usually leaves unsynced data to lose, but not always. A test with many rounds must lose
    // some, and continues until it has.
    let must_lose_data = plan.rounds >= MIN_ROUNDS_TO_LOSE_DATA;
    for round in 0..plan.rounds + MAX_EXTRA_ROUNDS {
        if round >= plan.rounds && (lost_pages > 0 || !must_lose_data) {
            break;
        }
        disk.mark_all_synced();
        node.start();
        // Sometimes kill the node while it is still recovering. Never do so in the first round,
        // which has to write data for later rounds to recover.
        if round > 0 && rng.chance(350) {
            sleep_for_random_time(&mut rng, 0, 150);
            node.kill();
        } else {
            let new_checkpoints;
            (writers, new_checkpoints) = run_round(&mut node, writers, &mut rng, round);
            checkpoints += new_checkpoints;
        }
        lost_pages += match surviving {
            SurvivingData::SyncedOnly => {
                let unsynced = disk.unsynced_page_count();
                disk.lose_power();
                unsynced
            }
            SurvivingData::RandomPages => disk.lose_power_keeping_random_pages(&mut rng),
        };
    }
    disk.mark_all_synced();
    node.start();
    node.wait_ready();
    verify_writes(&node, &mut writers, "at the end");
    assert!(
        lost_pages > 0 || !must_lose_data,
        "no unsynced data was lost: the simulated disk is not working"
    );
    assert!(acknowledged_count(&writers) > 0, "nothing was written");
    assert!(checkpoints > 0, "the engine never made a checkpoint");
}

/// Verifies the recovered data, applies load, and stops or kills the node. Returns the writers and
/// the number of checkpoints.
fn run_round(
    node: &mut NodeProcess,
    mut writers: Vec<Writer>,
    rng: &mut SimRng,
    round: usize,
) -> (Vec<Writer>, u64) {
    node.wait_ready();
    verify_writes(node, &mut writers, &format!("round {round}"));
    let load = Workload::start(std::slice::from_ref(node), writers, WorkloadMix::MIXED, false);
    sleep_for_random_time(rng, 100, 1500);
    let new_checkpoints = checkpoint_count(node);
    let graceful = rng.chance(150);
    if !graceful {
        load.set_node_available(0, false);
        node.kill();
    }
    let (writers, violations) = load.finish();
    assert_no_violations(&format!("round {round}, under load"), &violations);
    if graceful {
        stop_gracefully(node);
    }
    (writers, new_checkpoints)
}

/// Returns the number of checkpoints since the node started.
fn checkpoint_count(node: &NodeProcess) -> u64 {
    let metrics = node.get("/metrics").expect_status(200).text();
    let line = metrics.lines().find(|line| line.starts_with("coterie_engine_checkpoints_total"));
    let count = line.and_then(|line| line.rsplit(' ').next()).expect("the checkpoint metric");
    count.parse().expect("a number")
}

fn verify_writes(node: &NodeProcess, writers: &mut [Writer], context: &str) {
    assert_no_violations(context, &verify_all_keys(node, writers, Level::Quorum));
    let status = node.status().expect("a status");
    let warnings = status["warnings"].to_string();
    assert!(!warnings.contains("was moved to"), "{context}: {warnings}");
}
