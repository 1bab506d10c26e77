//! Failures, membership changes and security. Each test needs its own nodes.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, wait_for, wait_until,
};

use crate::{SERVE_ARGUMENTS, assert_contains, cli, try_cli};

#[test]
fn data_survives_the_loss_and_replacement_of_a_node() {
    let mut cluster = Cluster::start_with(3, &SERVE_ARGUMENTS);
    cli(&cluster.nodes[0], "keyspace create orders --mode strong --shards 1");
    cli(&cluster.nodes[0], "put -k orders 42 paid");
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    let survivor = &cluster.nodes[0];
    survivor.put("/kv/color?write_quorum=2", "green").expect_status(200);
    survivor.get("/kv/color?read_quorum=3").expect_status(503);

    let mut spec = NodeSpec::new(cluster.root.path(), "n4", &[survivor.spec.peer_address]);
    spec.arguments = SERVE_ARGUMENTS.map(str::to_owned).into();
    spec.arguments.push("--join=manual".to_owned());
    let mut replacement = NodeProcess::new(spec);
    replacement.start();
    wait_for("n4 replaces n3", WAIT_TIMEOUT, || try_cli(survivor, "cluster replace n3 n4 --wait"));
    cluster.nodes[2] = replacement;
    cluster.wait_until_formed();
    assert_eq!(cli(&cluster.nodes[2], "get color --level all"), "green");
    assert_eq!(cli(&cluster.nodes[2], "get -k orders 42"), "paid");
}

#[test]
fn secure_encrypted_node_recovers_from_a_kill_with_each_engine() {
    for engine in ["sled", "lsm"] {
        let mut cluster = Cluster::prepare(1, &SERVE_ARGUMENTS);
        let key_file = cluster.root.path().join("key");
        fs::write(&key_file, "0123456789abcdef".repeat(4)).unwrap();
        fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600)).unwrap();
        let node = &mut cluster.nodes[0];
        node.spec.arguments.extend([
            "--secure".to_owned(),
            format!("--engine={engine}"),
            format!("--encryption-key-file={}", key_file.display()),
        ]);
        let data_dir = node.spec.data_dir.display().to_string();
        let identity = format!("--as-node {data_dir} --as-node-key {}", key_file.display());
        node.start();
        let put = format!("{identity} put color green");
        wait_until("the node accepts a write", WAIT_TIMEOUT, || try_cli(node, &put).map(drop));
        node.kill();
        node.start();
        let get = format!("{identity} get color");
        assert_eq!(wait_for("the node recovers", WAIT_TIMEOUT, || try_cli(node, &get)), "green");
        let anonymous = try_cli(node, &format!("--ca {data_dir}/keys/ca.pem get color"));
        assert_contains(&anonymous.unwrap_err(), &["token"]);
    }
}
