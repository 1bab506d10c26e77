//! Tests of node discovery, full cluster restarts and member removal.

use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};
use serde_json::Value;

#[test]
fn cluster_forms_in_any_start_order() {
    for order in [[0, 1, 2], [2, 1, 0], [1, 0, 2]] {
        let mut cluster = Cluster::prepare(3, &[]);
        for index in order {
            cluster.nodes[index].start();
        }
        cluster.wait_until_formed();
        let digests: Vec<Value> = cluster
            .nodes
            .iter()
            .map(|node| node.status().expect("a status")["ring"]["digest"].clone())
            .collect();
        assert!(digests.iter().all(|digest| *digest == digests[0]), "{order:?}: {digests:?}");
        cluster.nodes[order[0]].put("/kv/k?level=all", "v").expect_status(200);
        let read = cluster.nodes[order[2]].get("/kv/k?level=all").expect_status(200).json();
        assert_eq!(read["value"], "v", "{order:?}");
    }
}

#[test]
fn cluster_recovers_after_all_nodes_are_killed() {
    let mut cluster = Cluster::start(3);
    let ids: Vec<String> = cluster.nodes.iter().map(NodeProcess::node_id).collect();
    cluster.nodes[0].put("/kv/k", "v").expect_status(200);
    cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    for node in cluster.nodes.iter_mut().rev() {
        node.start();
    }
    cluster.wait_until_formed();
    let ids_after_restart: Vec<String> = cluster.nodes.iter().map(NodeProcess::node_id).collect();
    assert_eq!(ids_after_restart, ids);
    for node in &cluster.nodes {
        assert_eq!(node.get("/kv/k?level=all").expect_status(200).json()["value"], "v");
    }
}

#[test]
fn only_down_member_can_be_removed() {
    let mut cluster = Cluster::start(3);
    for (name, expected_error) in
        [("n3", "is up; use `coterie cluster leave`"), ("n9", "no member with name or ID")]
    {
        let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["cluster", "remove", name]);
        assert!(code != 0 && stderr.contains(expected_error), "{name}: {code} {stderr}");
    }
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["cluster", "leave", "n3"]);
    assert!(
        code != 0 && stderr.contains("is down and cannot transfer its data"),
        "{code} {stderr}"
    );
    wait_until("only the missing copies prevent the removal", WAIT_TIMEOUT, || {
        let (code, _, stderr) = run_coterie_cli(&cluster.nodes[0], &["cluster", "remove", "n3"]);
        assert_ne!(code, 0);
        if stderr.contains("only 2 of its 3 replicas") { Ok(()) } else { Err(stderr) }
    });
    let remove = ["cluster", "remove", "n3", "--allow-fewer-replicas", "--wait"];
    wait_until("n3 is removed", WAIT_TIMEOUT, || {
        match run_coterie_cli(&cluster.nodes[0], &remove) {
            (0, ..) => Ok(()),
            failed => Err(failed),
        }
    });
    let remaining = [("n1".to_owned(), "up".to_owned()), ("n2".to_owned(), "up".to_owned())];
    for node in &cluster.nodes[..2] {
        wait_until("two members remain", WAIT_TIMEOUT, || match node.member_states()? {
            states if states == remaining => Ok(()),
            states => Err(format!("{states:?}")),
        });
    }
    let receipt = cluster.nodes[1].put("/kv/k?level=all", "v").expect_status(200).json();
    assert_eq!((&receipt["required"], &receipt["replicas"]), (&2.into(), &2.into()), "{receipt}");
    assert_eq!(receipt["under_replicated"], true, "{receipt}");
    cluster.nodes[2].start();
    wait_until("n3 reports that it was removed", WAIT_TIMEOUT, || {
        let reply = cluster.nodes[2].try_http_request("GET", "/readyz", &[], b"");
        let text = reply.map_err(|error| error.to_string())?.text();
        if text.contains("was removed from the cluster") { Ok(()) } else { Err(text) }
    });
}

#[test]
fn accepting_fewer_replicas_does_not_accept_data_loss() {
    let mut cluster = Cluster::start_with(3, &["--partitions=8"]);
    for create in ["keyspace create single -n 1", "keyspace create locks -n 1 --mode strong"] {
        let created = run_coterie_cli(&cluster.nodes[0], &Vec::from_iter(create.split(' ')));
        assert_eq!(created.0, 0, "{created:?}");
    }
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");
    let remove = |flags: &[&str]| {
        run_coterie_cli(&cluster.nodes[0], &[&["cluster", "remove", "n3"], flags].concat())
    };
    for flags in [&[][..], &["--allow-fewer-replicas"]] {
        let (code, _, error) = remove(flags);
        let consequences = ["holds the only replica", "would lose all replicas", "too few nodes"];
        assert!(code != 0 && consequences.iter().all(|it| error.contains(it)), "{error}");
    }
    wait_until("n3 is removed", WAIT_TIMEOUT, || match remove(&["--force"]) {
        (0, ..) => Ok(()),
        failed => Err(failed),
    });
}
