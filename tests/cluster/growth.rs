//! Adding, removing and replacing nodes under load.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, send_http_request, wait_until,
};
use serde_json::{Value, json};

/// The number of concurrent clients.
const CLIENTS: usize = 4;

/// How long to wait for partition transfers. The timeout is long enough for a busy machine.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(120);

/// Maps each key written by one client to the last acknowledged value for that key. Each client
/// writes increasing numbers as its values.
type AcknowledgedWrites = BTreeMap<String, u64>;

/// Writes increasing numbers to this client's keys until `stop` is set. Every write must eventually
/// succeed.
fn run_writer(
    client: usize,
    addresses: &[SocketAddr],
    keyspace: &str,
    stop: &AtomicBool,
) -> AcknowledgedWrites {
    let mut ledger = AcknowledgedWrites::new();
    let mut round = 0;
    while !stop.load(Ordering::Relaxed) {
        let key = format!("{client}-{}", round % 200);
        put_with_retry(addresses, keyspace, client + round as usize, round, &key);
        ledger.insert(key, round);
        round += 1;
    }
    ledger
}

/// Writes `number` to `key`, trying each node in turn from index `first` until one succeeds.
fn put_with_retry(addresses: &[SocketAddr], keyspace: &str, first: usize, number: u64, key: &str) {
    let headers = [("content-type", "application/json")];
    let body = format!("{{\"value\":\"{number}\"}}");
    let mut attempts = (first..).map(|attempt| addresses[attempt % addresses.len()]);
    wait_until(&format!("{key} is written"), WAIT_TIMEOUT, || {
        let address = attempts.next().expect("an endless sequence");
        let url = format!("http://{address}/v1/kv/{keyspace}/{key}");
        match send_http_request("PUT", &url, &headers, body.as_bytes()) {
            Ok(reply) if reply.status == 200 => Ok(()),
            Ok(reply) => Err(reply.text()),
            Err(error) => Err(error.to_string()),
        }
    });
}

/// Stops the clients on drop, so that a failing test does not wait for them forever.
struct StopClientsOnDrop<'a>(&'a AtomicBool);

impl Drop for StopClientsOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Runs `action` while clients write. Returns each client's keyspace and acknowledged writes.
fn run_under_load(
    cluster: &mut Cluster,
    keyspaces: &[&str],
    action: impl FnOnce(&mut Cluster),
) -> Vec<(String, AcknowledgedWrites)> {
    // Clients know only the first three nodes, as if they had an outdated address list.
    let addresses: Vec<SocketAddr> =
        cluster.nodes.iter().take(3).map(|node| node.spec.client_address).collect();
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        let clients: Vec<_> = (0..CLIENTS)
            .map(|client| {
                let addresses = &addresses;
                let stop = &stop;
                let keyspace = keyspaces[client % keyspaces.len()].to_owned();
                scope.spawn(move || {
                    let ledger = run_writer(client, addresses, &keyspace, stop);
                    (keyspace, ledger)
                })
            })
            .collect();
        let guard = StopClientsOnDrop(&stop);
        action(cluster);
        drop(guard);
        clients
            .into_iter()
            .map(|client| client.join().expect("the client finishes without errors"))
            .collect()
    })
}

fn check_acknowledged_writes_are_readable(
    node: &NodeProcess,
    ledgers: &[(String, AcknowledgedWrites)],
) {
    for (keyspace, ledger) in ledgers {
        assert!(ledger.len() > 20, "too few keys were written: {}", ledger.len());
        for (key, number) in ledger {
            let read = node.get(&format!("/v1/kv/{keyspace}/{key}")).expect_status(200).json();
            assert_eq!(read["value"], number.to_string(), "{keyspace}/{key}");
        }
    }
}

fn wait_for_transfers(node: &NodeProcess) {
    wait_until("all transfers finish", TRANSFER_TIMEOUT, || {
        let transfers = node.get("/v1/admin/transfers").expect_status(200).json();
        let left = transfers["members"].as_array().is_none_or(|members| !members.is_empty());
        let moving = transfers["settled"] != true || transfers["group_count"] != 0 || left;
        if moving { Err(transfers) } else { Ok(()) }
    });
}

fn add_node(cluster: &mut Cluster, name: &str, arguments: &[&str]) {
    let seeds = [cluster.nodes[0].spec.peer_address];
    let mut spec = NodeSpec::new(cluster.root.path(), name, &seeds);
    spec.arguments = arguments.iter().map(|&argument| argument.to_owned()).collect();
    let mut node = NodeProcess::new(spec);
    node.start();
    cluster.nodes.push(node);
}

fn partition_count_of(node: &NodeProcess, name: &str) -> u64 {
    node.member_status(name).expect("a member")["partitions"].as_u64().expect("a number")
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn growing_and_shrinking_under_load_loses_no_writes() {
    let mut cluster = Cluster::start(3);
    let (code, _, stderr) =
        run_coterie_cli(&cluster.nodes[0], &["keyspace", "create", "ledger", "--mode", "strong"]);
    assert_eq!(code, 0, "{stderr}");
    let ledgers = run_under_load(&mut cluster, &["default", "ledger"], |cluster| {
        for name in ["n4", "n5", "n6"] {
            add_node(cluster, name, &[]);
        }
        // Restart one node while partitions are being transferred to it.
        wait_until("n5 is a member", WAIT_TIMEOUT, || {
            cluster.nodes[0].member_status("n5").map(drop)
        });
        cluster.nodes[4].kill();
        cluster.nodes[4].start();
        for name in ["n4", "n5", "n6"] {
            wait_until(&format!("{name} has its share"), TRANSFER_TIMEOUT, || {
                let member = cluster.nodes[0].member_status(name)?;
                if member["partitions"].as_u64() > Some(60) {
                    Ok(())
                } else {
                    Err(member.to_string())
                }
            });
        }
        wait_for_transfers(&cluster.nodes[0]);
        cluster.wait_until_formed();
        let leave = ["cluster", "leave", "n4", "n5", "n6", "--wait"];
        let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &leave);
        assert_eq!(code, 0, "{stderr}");
        wait_for_transfers(&cluster.nodes[1]);
    });
    check_acknowledged_writes_are_readable(&cluster.nodes[2], &ledgers);
    let members = cluster.nodes[0].member_states().expect("a status");
    assert_eq!(members.len(), 3, "{members:?}");
    for departed in &cluster.nodes[3..] {
        wait_until("the node reports that it has left", WAIT_TIMEOUT, || {
            let ready = departed.get("/readyz").text();
            if ready.contains("has left the cluster") { Ok(()) } else { Err(ready) }
        });
    }
}

#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn replacement_node_takes_over_dead_nodes_partitions() {
    let mut cluster = Cluster::start(4);
    let mut owned: Vec<Value> = Vec::new();
    let old = cluster.nodes[3].node_id();
    let ledgers = run_under_load(&mut cluster, &["default"], |cluster| {
        owned = primaries_per_partition(&cluster.nodes[0]);
        add_node(cluster, "n5", &["--join", "manual"]);
        wait_until("n5 is a member", WAIT_TIMEOUT, || {
            cluster.nodes[0].member_status("n5").map(drop)
        });
        cluster.nodes[4].wait_ready();
        assert_eq!(
            partition_count_of(&cluster.nodes[0], "n5"),
            0,
            "a manual join must not assign partitions"
        );
        let plan = ["cluster", "plan", "--join", "n5"];
        let (code, stdout, stderr) = run_coterie_cli(&cluster.nodes[0], &plan);
        assert!(code == 0 && stdout.contains("this change reassigns"), "{stdout} {stderr}");
        cluster.nodes[3].kill();
        cluster.wait_for_member_state(0, 3, "down");
        let replace = ["cluster", "replace", "n4", "n5", "--wait"];
        let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &replace);
        assert_eq!(code, 0, "{stderr}");
    });
    check_acknowledged_writes_are_readable(&cluster.nodes[4], &ledgers);
    // The new node must have exactly the old node's positions in the ring.
    let new = cluster.nodes[4].node_id();
    let expected: Vec<Value> = owned
        .into_iter()
        .map(|nodes| {
            let nodes = nodes.as_array().expect("nodes").clone();
            let swap = |node: Value| if node == old.as_str() { new.clone().into() } else { node };
            nodes.into_iter().map(swap).collect()
        })
        .collect();
    assert_eq!(primaries_per_partition(&cluster.nodes[0]), expected);
}

#[test]
fn transfers_watch_command_waits_for_named_node() {
    let cluster = Cluster::start(2);
    let watch = |arguments: &[&str]| {
        let command = [&["cluster", "transfers", "--watch"], arguments].concat();
        run_coterie_cli(&cluster.nodes[0], &command)
    };
    let (code, stdout, stderr) = watch(&[]);
    let two_members = "2 members are on the ring: n1, n2";
    assert!(
        code == 0 && stdout.starts_with("no transfers in progress") && stdout.contains(two_members),
        "{stderr}"
    );
    let seeds = [cluster.nodes[0].spec.peer_address];
    let mut node = NodeProcess::new(NodeSpec::new(cluster.root.path(), "n3", &seeds));
    let (code, stdout, stderr) = std::thread::scope(|scope| {
        let watching = scope.spawn(|| watch(&["--for", "n3"]));
        node.start();
        watching.join().expect("the command finishes")
    });
    let all = "3 members are on the ring: n1, n2, n3";
    assert!(
        code == 0 && stdout.starts_with("no transfers in progress") && stdout.contains(all),
        "{stdout} {stderr}"
    );
    assert!(partition_count_of(&cluster.nodes[0], "n3") > 0, "n3 must own partitions");
}

#[test]
fn transfers_watch_command_times_out_for_unknown_node() {
    let cluster = Cluster::start(1);
    let watch = ["cluster", "transfers", "--watch", "--for", "n11", "--timeout", "500ms"];
    let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &watch);
    assert!(
        code == 1 && stderr.contains("still waiting for n11, which is not a member yet"),
        "{stderr}"
    );
}

/// Returns the primaries of each partition, as seen by `node`.
fn primaries_per_partition(node: &NodeProcess) -> Vec<Value> {
    let ring = node.get("/v1/admin/ring").expect_status(200).json();
    let partitions = ring["assignments"].as_array().expect("partitions").clone();
    partitions.into_iter().map(|partition| partition["primaries"].clone()).collect()
}

/// Doubling a cluster replaces all owners of some partitions at once.
#[test]
#[ignore = "slow; run by cargo xtask extended"]
fn batches_succeed_while_a_cluster_doubles() {
    let arguments = ["--partitions=64", "--request-timeout=10s"];
    let mut cluster = Cluster::start_with(3, &arguments);
    for name in ["n4", "n5", "n6"] {
        add_node(&mut cluster, name, &[&arguments[..], &["--join=manual"]].concat());
    }
    let node = &cluster.nodes[0];
    let stop = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for tag in (0..).take_while(|_| !stop.load(Ordering::Relaxed)) {
                let put =
                    |name| json!({ "op": "put", "key": format!("{{{tag}}}{name}"), "value": "v" });
                let body = json!({ "operations": [put("a"), put("b")] }).to_string();
                let path = "/v1/kv/default?op=write-batch";
                node.http_request("POST", path, &[], body.as_bytes()).expect_status(200);
            }
        });
        let _guard = StopClientsOnDrop(&stop);
        wait_until("the nodes join together", WAIT_TIMEOUT, || {
            cluster.check_formed()?;
            let (code, _, error) = run_coterie_cli(node, &["cluster", "join", "n4", "n5", "n6"]);
            if code == 0 { Ok(()) } else { Err(error) }
        });
        wait_for_transfers(node);
    });
}
