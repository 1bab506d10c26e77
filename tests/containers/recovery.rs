//! Kills four of five nodes and force-recovers the survivor with `coterie raft recover`. Security
//! is enabled.

use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};
use serde_json::Value;

use crate::compose::{ComposeProject, NODES};
use crate::docker::assert_success_and_get_stdout;
use crate::quorums::Quorums;

const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];

/// The index of the only node that is not killed. It is the only node in its zone, and each zone
/// has a replica of every shard, so it stores every key.
const SURVIVOR: usize = 2;

#[test]
#[ignore = "needs Docker; run by cargo xtask extended"]
fn sole_survivor_recovers_all_its_data() {
    let mut compose = ComposeProject::start(Quorums::DEFAULT);
    let run = |node: usize, args: &[&str]| {
        assert_success_and_get_stdout(&args.join(" "), compose.exec_coterie(node, args))
    };
    run(0, &["keyspace", "create", "orders", "--mode", "strong"]);
    for key in KEYS {
        run(0, &["put", key, "old", "-k", "orders"]);
    }
    wait_until("the survivor has all entries", WAIT_TIMEOUT, || {
        let status = run(0, &["raft", "status", "--output", "json"]);
        let status: Value = serde_json::from_str(&status).expect("JSON");
        let is_behind = |group: &&Value| {
            let views = || group["views"].as_array().into_iter().flatten();
            let last = views().filter_map(|view| view["last_index"].as_u64()).max();
            let survivor = views().find(|view| view["name"] == "n3");
            survivor.and_then(|view| view["last_index"].as_u64()) != last
        };
        let behind = status["groups"].as_array().into_iter().flatten().filter(is_behind).count();
        if behind == 0 { Ok(()) } else { Err(behind) }
    });

    let lost: Vec<usize> = (0..NODES).filter(|node| *node != SURVIVOR).collect();
    lost.iter().for_each(|node| compose.kill(*node));
    // Retry the forced recovery, because the surviving node needs some time to detect that the
    // others are down.
    wait_until("the survivor serves all keys", WAIT_TIMEOUT * 2, || {
        let recovered = compose.exec_coterie(SURVIVOR, &["raft", "recover", "--yes"]);
        let read = |key: &str| compose.exec_coterie(SURVIVOR, &["get", key, "-k", "orders"]);
        let is_served = KEYS.iter().all(|key| read(key).status.success());
        if is_served { Ok(()) } else { Err(recovered) }
    });
    for key in KEYS {
        assert_eq!(run(SURVIVOR, &["get", key, "-k", "orders"]), "old", "{key}");
    }
    run(SURVIVOR, &["put", KEYS[0], "new", "-k", "orders"]);

    // Restart the killed nodes. They must adopt the recovered state, including the write that was
    // made after the recovery.
    lost.iter().for_each(|node| compose.restart(*node));
    compose.cluster.wait_until_formed();
    for node in 0..NODES {
        let read = compose.exec_coterie(node, &["get", KEYS[0], "-k", "orders"]);
        assert_eq!(assert_success_and_get_stdout("get", read), "new", "read through n{}", node + 1);
    }
}
