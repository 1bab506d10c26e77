//! All five nodes stop, or are killed, at once, and start again. Security is off.

use coterie::proto::v1::Level;

use crate::compose::{Compose, NODES};
use crate::crew::Crew;
use crate::dice::Dice;

/// Writes between two restarts.
const WRITES: u64 = 500;

#[test]
#[ignore = "needs Docker: run with cargo test --test containers -- --ignored"]
fn the_whole_cluster_keeps_its_data_when_it_is_stopped_or_killed() {
    let mut compose = Compose::start_open();
    let mut crew = Crew::hire(&compose.cluster.nodes, &Dice::new(5));
    for command in ["stop", "kill"] {
        crew.start();
        crew.wait_acknowledged(WRITES, "before all nodes end");
        crew.stop();
        crew.check(&format!("before {command}"));
        compose.run(&[command]);
        if command == "stop" {
            let codes: Vec<String> = (0..NODES).map(|node| compose.exit_code(node)).collect();
            assert_eq!(codes, ["0"; NODES], "exit codes after a stop");
        }
        compose.run(&["start"]);
        compose.cluster.wait_formed();
        crew.reconnect();
        crew.read_back(0, Level::Quorum, command);
    }
    compose.wait_hints_drained();
    crew.read_back(NODES - 1, Level::All, "at the end");
}
