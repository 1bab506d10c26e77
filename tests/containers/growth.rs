//! Scales a cluster from three nodes to six and back under load, and kills a node during the
//! scale-out.

use std::time::Duration;

use coterie_proto::v1::Level;
use coterie_test_support::binary::coterie_command;
use coterie_test_support::harness::{WAIT_TIMEOUT, wait_until};
use coterie_test_support::rng::SimRng;

use crate::compose::{ComposeProject, INITIAL_NODES};
use crate::docker::assert_success_and_get_stdout;
use crate::workers::{NodeExpectation, WriterPool};

/// Number of writes that must succeed in each phase of the test: before, between and after the
/// changes in cluster size.
const WRITES: u64 = 300;

/// Timeout for partition transfers. It is long enough for a busy machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(180);

/// Each node's fair share of partition replicas in a six-node cluster (256 partitions times three
/// replicas, divided by six). The test requires each new node to get more than half of this.
const PARTITIONS_PER_NODE: u64 = 128;

#[test]
#[ignore = "needs Docker; run by cargo xtask extended"]
fn scaling_out_and_in_loses_no_writes() {
    let mut compose = ComposeProject::start_first_three_nodes();
    log_in(&compose);
    let mut workers = WriterPool::new(&compose, &SimRng::new(6));
    workers.start();
    workers.wait_for_acknowledged_writes(WRITES, "by three nodes");

    // Scale out, and kill a joining node while its partitions are moving.
    (0..INITIAL_NODES)
        .for_each(|node| workers.set_expectation(node, NodeExpectation::RingChanging));
    compose.start_remaining_nodes();
    let first_node = &compose.cluster.nodes[0];
    wait_until("n5 is a member", WAIT_TIMEOUT, || first_node.member_status("n5").map(drop));
    compose.kill(4);
    workers.wait_for_acknowledged_writes(WRITES, "while n5 is dead");
    compose.restart(4);
    for name in ["n4", "n5", "n6"] {
        wait_until(&format!("{name} has its share"), TRANSFER_TIMEOUT, || {
            let member = first_node.member_status(name)?;
            let has_share = member["partitions"].as_u64() > Some(PARTITIONS_PER_NODE / 2);
            if has_share { Ok(()) } else { Err(member.to_string()) }
        });
    }
    wait_until_rebalanced(&compose);
    compose.cluster.wait_until_formed();
    workers.wait_for_acknowledged_writes(WRITES, "by six nodes");

    // Scale in by having the three new nodes leave.
    let left = compose.exec_coterie(0, &["cluster", "leave", "n4", "n5", "n6"]);
    assert!(left.status.success(), "{left:?}");
    wait_until("the nodes have left", TRANSFER_TIMEOUT, || {
        let members = compose.cluster.nodes[1].member_states()?;
        if members.len() == INITIAL_NODES { Ok(()) } else { Err(format!("{members:?}")) }
    });
    wait_until_rebalanced(&compose);
    workers.wait_for_acknowledged_writes(WRITES, "by three nodes again");
    workers.stop();
    workers.assert_no_violations("at the end");
    for node in 0..INITIAL_NODES {
        workers.read_and_check_all_keys(node, Level::Quorum, "at the end");
    }
}

/// Logs in from the host and uses the cluster, following the instructions in the Compose file.
fn log_in(compose: &ComposeProject) {
    let address = compose.published_address(&compose.cluster.nodes[0]).to_string();
    let login = compose.exec_coterie(0, &["token", "create", "admin", "--login"]);
    let login =
        assert_success_and_get_stdout("token create", login).replace("127.0.0.1:7400", &address);
    let outputs = [&*login, "coterie put greeting hello", "coterie get greeting"].map(|line| {
        let mut command = coterie_command();
        command.args(line.split(' ').skip(1)).env("COTERIE_NODE", &address);
        command.env("XDG_CONFIG_HOME", compose.cluster.root.path());
        assert_success_and_get_stdout(line, command.output().expect("the coterie binary runs"))
    });
    assert_eq!(outputs[2], "hello");
}

/// Waits until all partitions and Raft groups have moved and no member is leaving.
fn wait_until_rebalanced(compose: &ComposeProject) {
    wait_until("the transfers are complete", TRANSFER_TIMEOUT, || {
        let transfers =
            compose.cluster.nodes[0].get("/v1/admin/transfers").expect_status(200).json();
        let is_leaving = transfers["members"].as_array().is_none_or(|members| !members.is_empty());
        let moving = transfers["settled"] != true || transfers["group_count"] != 0 || is_leaving;
        if moving { Err(transfers) } else { Ok(()) }
    });
}
