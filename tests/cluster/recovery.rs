//! Tests of forced recovery after a cluster has permanently lost its majority.

use coterie_test_support::harness::{
    Cluster, NodeProcess, NodeSpec, WAIT_TIMEOUT, run_coterie_cli, wait_for, wait_until,
};

use crate::leaders::{SYSTEM_GROUP, fetch_raft_groups, start_strong_cluster};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[test]
fn cluster_recovers_from_single_surviving_node_and_others_rejoin() {
    let mut cluster = start_strong_cluster();
    let recover = ["raft", "recover", "--yes"];
    let (code, out, error) = run_coterie_cli(&cluster.nodes[2], &recover);
    assert!(code == 0 && out.contains("nothing to recover"), "{out}{error}");
    KEYS.iter().for_each(|key| put_via_cli(&cluster, 0, key, "old"));
    wait_until_fully_replicated(&cluster);

    // Kill two of the three nodes, so that every Raft group loses its majority.
    for lost in &mut cluster.nodes[..2] {
        lost.kill();
    }
    for lost in 0..2 {
        cluster.wait_for_member_state(2, lost, "down");
    }
    let lines = ["group system: lost n1, n2; recovers from n3", "s/0, s/1, s/2, s/3"];
    wait_until("the recovery plan is printed", WAIT_TIMEOUT, || {
        let (code, _, plan) = run_coterie_cli(&cluster.nodes[2], &recover[..2]);
        let needs_confirmation = code == 2 && plan.contains("stdin is not a terminal");
        let is_complete = needs_confirmation && lines.iter().all(|line| plan.contains(line));
        if is_complete { Ok(()) } else { Err(plan) }
    });
    // The recovery may have to be retried, because n3 still believes that the killed nodes lead
    // their groups until its election timeout passes.
    let out = wait_for("n3 recovers alone", WAIT_TIMEOUT, || {
        match run_coterie_cli(&cluster.nodes[2], &recover) {
            (0, out, _) => Ok(out),
            failed => Err(failed),
        }
    });
    // An attempt that failed while it waited for leaders may have left nothing to recover.
    let advice = "only if they are permanently lost, remove the lost nodes (n1, n2)";
    assert!(out.contains(advice) || out.contains("nothing to recover"), "{out}");
    assert!(KEYS.iter().all(|key| get_via_cli(&cluster, 2, key) == Ok("old".to_owned())));
    put_via_cli(&cluster, 2, KEYS[0], "new");

    // Restart the two killed nodes. They must rejoin and adopt the state of n3, on which the groups
    // were recovered, including the write made after the recovery.
    for lost in &mut cluster.nodes[..2] {
        lost.start();
    }
    cluster.wait_until_formed();
    wait_until_fully_replicated(&cluster);
    cluster.nodes[2].kill();
    for (key, value) in [(KEYS[0], "new"), (KEYS[1], "old")] {
        wait_until("the other nodes serve without n3", WAIT_TIMEOUT, || {
            match get_via_cli(&cluster, 0, key) {
                Ok(read) if read == value => Ok(()),
                other => Err(other),
            }
        });
    }
}

#[test]
fn lost_shards_restart_empty_without_stale_data() {
    let mut cluster = start_strong_cluster();
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| put_via_cli(&cluster, 0, key, "old"));
    let seeds = [cluster.nodes[0].spec.peer_address];
    let mut new_node = NodeProcess::new(NodeSpec::new(cluster.root.path(), "n4", &seeds));
    new_node.start();
    cluster.nodes.push(new_node);
    cluster.wait_until_formed();
    // Choose the node that will survive: one of the three original nodes that has transferred at
    // least one Raft group to the new node n4.
    let survivor = wait_for("groups have moved to n4", 2 * WAIT_TIMEOUT, || {
        let reports: Vec<_> = cluster.nodes.iter().map(fetch_raft_groups).collect();
        let is_complete = reports
            .iter()
            .flatten()
            .all(|group| voter_count(group) == 3 || group.group == SYSTEM_GROUP);
        // Count each node's shard groups. Subtract one for the system group (the Raft group for
        // cluster metadata), of which every node has a replica.
        let group_counts: Vec<usize> = reports.iter().map(|report| report.len() - 1).collect();
        let shrunk_node = group_counts[..3].iter().position(|count| *count < 8);
        shrunk_node
            .filter(|_| is_complete && group_counts.iter().sum::<usize>() == 3 * 8)
            .ok_or(group_counts)
    });
    keys.iter().for_each(|key| put_via_cli(&cluster, 0, key, "new"));

    let lost: Vec<usize> = (0..4).filter(|node| *node != survivor).collect();
    lost.iter().for_each(|node| cluster.nodes[*node].kill());
    lost.iter().for_each(|node| cluster.wait_for_member_state(survivor, *node, "down"));
    let node = &cluster.nodes[survivor];
    let recover = || match run_coterie_cli(node, &["raft", "recover", "--yes"]) {
        (0, out, _) => Ok(out),
        failed => Err(failed),
    };
    for lost in lost {
        let name = &cluster.nodes[lost].spec.name;
        wait_until("the survivor recovers and removes a lost node", 2 * WAIT_TIMEOUT, || {
            let results =
                (recover(), run_coterie_cli(node, &["cluster", "remove", name, "--force"]));
            let is_removed = node.member_states()?.iter().all(|(member, _)| member != name);
            if is_removed { Ok(()) } else { Err(format!("{results:?}")) }
        });
    }
    wait_until("all groups are recovered", WAIT_TIMEOUT, || {
        let out = recover().map_err(|failed| format!("{failed:?}"))?;
        assert!(!out.contains("remove the lost nodes"), "only {} remains: {out}", node.spec.name);
        let led = fetch_raft_groups(node).iter().filter(|group| !group.leader.is_empty()).count();
        if led == 9 { Ok(()) } else { Err(format!("{led} groups have a leader: {out}")) }
    });
    let read = |key: &String| {
        wait_for("the key is readable", WAIT_TIMEOUT, || {
            match get_via_cli(&cluster, survivor, key) {
                Err(error) if error.contains("not found") => Ok(None),
                other => other.map(Some),
            }
        })
    };
    let (surviving_values, missing): (Vec<_>, Vec<_>) =
        keys.iter().map(read).partition(Option::is_some);
    // The shards that the survivor had transferred to n4 lost all their replicas, so they must
    // be empty after the recovery. Their keys must not revert to the value "old", which the
    // survivor stored before the transfer.
    assert!(surviving_values.iter().flatten().all(|value| value == "new"), "{surviving_values:?}");
    assert!(
        !surviving_values.is_empty() && !missing.is_empty(),
        "{} keys were lost",
        missing.len()
    );
}

#[test]
fn lost_sole_replica_restarts_empty_and_other_shards_keep_their_data() {
    let mut cluster = Cluster::start_with(3, &["--partitions", "8"]);
    let create = ["keyspace", "create", "s", "--mode", "strong", "--shards", "4", "-n", "1"];
    let (code, _, error) = run_coterie_cli(&cluster.nodes[0], &create);
    assert_eq!(code, 0, "{error}");
    let keys: Vec<String> = (0..24).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| put_via_cli(&cluster, 0, key, "old"));
    cluster.nodes[2].kill();
    cluster.wait_for_member_state(0, 2, "down");

    let run_until = |arguments: &[&str], expected_success: bool, text: &str| {
        wait_until("the command has the expected result", WAIT_TIMEOUT, || {
            let (code, out, error) = run_coterie_cli(&cluster.nodes[0], arguments);
            let output = format!("{out}{error}");
            let is_expected = (code == 0) == expected_success && output.contains(text);
            if is_expected { Ok(()) } else { Err(format!("{arguments:?}: {code}: {output}")) }
        });
    };
    run_until(&["raft", "status", "s"], true, "no reachable replica: s/");
    run_until(&["cluster", "remove", "n3"], false, "holds the only replica");
    run_until(&["cluster", "remove", "n3", "--force"], true, "");
    wait_until("every shard has a leader", WAIT_TIMEOUT, || {
        let result = run_coterie_cli(&cluster.nodes[0], &["raft", "recover", "--yes"]);
        let groups = cluster.nodes[..2].iter().flat_map(fetch_raft_groups);
        let led = groups.filter(|group| group.group != SYSTEM_GROUP && group.role == "leader");
        if led.count() == 4 { Ok(()) } else { Err(result) }
    });

    let is_kept = |key: &&String| {
        wait_for("the key is readable", WAIT_TIMEOUT, || match get_via_cli(&cluster, 0, key) {
            Err(error) if error.contains("not found") => Ok(false),
            other => other.map(|value| value == "old"),
        })
    };
    let (kept, lost): (Vec<&String>, Vec<&String>) = keys.iter().partition(is_kept);
    assert!(!kept.is_empty() && !lost.is_empty(), "kept {kept:?}, lost {lost:?}");
    put_via_cli(&cluster, 0, lost[0], "new");
}

fn put_via_cli(cluster: &Cluster, node: usize, key: &str, value: &str) {
    let (code, _, error) = run_coterie_cli(&cluster.nodes[node], &["put", key, value, "-k", "s"]);
    assert_eq!(code, 0, "{error}");
}

fn get_via_cli(cluster: &Cluster, node: usize, key: &str) -> Result<String, String> {
    match run_coterie_cli(&cluster.nodes[node], &["get", key, "-k", "s"]) {
        (0, out, _) => Ok(out.trim().to_owned()),
        (_, _, error) => Err(error),
    }
}

/// Waits until every node is a voter in every group and all logs have the same length.
fn wait_until_fully_replicated(cluster: &Cluster) {
    wait_until("all groups are fully replicated", WAIT_TIMEOUT, || {
        let reports: Vec<Vec<(u64, usize)>> = (cluster.nodes.iter())
            .map(|node| {
                fetch_raft_groups(node)
                    .iter()
                    .map(|group| (group.last_index, voter_count(group)))
                    .collect()
            })
            .collect();
        let is_complete =
            reports[0].len() == 9 && reports[0].iter().all(|(_, voter_count)| *voter_count == 3);
        if is_complete && reports.iter().all(|report| *report == reports[0]) {
            Ok(())
        } else {
            Err(reports)
        }
    });
}

/// Returns the number of voters in a Raft group. Returns 0 while a membership change is
/// uncommitted, because the group then still depends on its previous voters.
fn voter_count(group: &coterie_proto::v1::Group) -> usize {
    group.members.iter().filter(|replica| replica.voter && group.membership_committed).count()
}
