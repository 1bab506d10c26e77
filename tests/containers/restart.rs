//! Stops or kills all five nodes at the same time, and restarts them. Security is disabled.

use coterie_proto::v1::Level;
use coterie_test_support::rng::SimRng;

use crate::compose::{ComposeProject, NODES};
use crate::workers::WriterPool;

/// Number of writes between restarts.
const WRITES: u64 = 500;

#[test]
#[ignore = "needs Docker; run by cargo xtask ci"]
fn data_survives_full_cluster_restart() {
    let mut compose = ComposeProject::start_insecure();
    let mut workers = WriterPool::new(&compose, &SimRng::new(5));
    for command in ["stop", "kill"] {
        workers.start();
        workers.wait_for_acknowledged_writes(WRITES, "before the restart");
        workers.stop();
        workers.assert_no_violations(&format!("before {command}"));
        compose.run_compose_command(&[command]);
        if command == "stop" {
            let codes: Vec<String> = (0..NODES).map(|node| compose.exit_code(node)).collect();
            assert_eq!(codes, ["0"; NODES], "exit codes after a stop");
        }
        compose.run_compose_command(&["start"]);
        compose.cluster.wait_until_formed();
        workers.reconnect_to_all_nodes();
        workers.read_and_check_all_keys(0, Level::Quorum, command);
    }
    compose.wait_until_hints_are_delivered();
    workers.read_and_check_all_keys(NODES - 1, Level::All, "at the end");
}
