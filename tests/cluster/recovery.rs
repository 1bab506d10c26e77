//! A cluster that has lost its majority for good, and goes on by one command.

use crate::harness::{Cluster, NodeProcess, NodeSpec, PATIENCE, coterie, wait_for, wait_until};
use crate::leaders::{SYSTEM, groups, strong_cluster};

const KEYS: [&str; 6] = ["a", "b", "c", "d", "e", "f"];

#[test]
fn one_node_of_three_goes_on_with_what_it_has_and_the_others_join_it() {
    let mut cluster = strong_cluster();
    let recover = ["raft", "recover", "--yes"];
    let (code, out, error) = coterie(&cluster.nodes[2], &recover);
    assert!(code == 0 && out.contains("no group has lost its majority"), "{out}{error}");
    KEYS.iter().for_each(|key| put(&cluster, 0, key, "old"));
    wait_whole(&cluster);

    for lost in 0..2 {
        cluster.nodes[lost].kill();
    }
    for lost in 0..2 {
        cluster.wait_state(2, lost, "down");
    }
    let lines = ["group system: lost n1, n2; goes on with what n3 has", "group 0, 1, 2, 3"];
    wait_until("the plan is known", PATIENCE, || {
        let (code, _, plan) = coterie(&cluster.nodes[2], &recover[..2]);
        let is_asked = code == 2 && plan.contains("nobody is at the terminal");
        let is_whole = is_asked && lines.iter().all(|line| plan.contains(line));
        if is_whole { Ok(()) } else { Err(plan) }
    });
    // Until an election is due, nodes hold lost ones for leaders.
    wait_until("n3 goes on alone", PATIENCE, || match coterie(&cluster.nodes[2], &recover) {
        (0, ..) => Ok(()),
        failed => Err(failed),
    });
    assert!(KEYS.iter().all(|key| get(&cluster, 2, key) == Ok("old".to_owned())));
    put(&cluster, 2, KEYS[0], "new");

    for lost in 0..2 {
        cluster.nodes[lost].start();
    }
    cluster.wait_formed();
    wait_whole(&cluster);
    cluster.nodes[2].kill();
    for (key, value) in [(KEYS[0], "new"), (KEYS[1], "old")] {
        wait_until("the others go on without n3", PATIENCE, || match get(&cluster, 0, key) {
            Ok(read) if read == value => Ok(()),
            other => Err(other),
        });
    }
}

#[test]
fn partitions_that_were_lost_with_newcomers_begin_empty_and_not_with_what_they_left_behind() {
    let mut cluster = strong_cluster();
    let keys: Vec<String> = (0..40).map(|number| format!("k{number}")).collect();
    keys.iter().for_each(|key| put(&cluster, 0, key, "old"));
    let seeds = [cluster.nodes[0].spec.peer_address];
    let mut newcomer = NodeProcess::new(NodeSpec::new(cluster.root.path(), "n4", &seeds));
    newcomer.start();
    cluster.nodes.push(newcomer);
    cluster.wait_formed();
    let survivor = wait_for("groups have moved to n4", 2 * PATIENCE, || {
        let told: Vec<_> = cluster.nodes.iter().map(groups).collect();
        let is_whole = told.iter().flatten().all(|it| votes(it) == 3 || it.group == SYSTEM);
        // Each node has a replica of the system group, too.
        let held: Vec<usize> = told.iter().map(|it| it.len() - 1).collect();
        let left = held[..3].iter().position(|held| *held < 8);
        left.filter(|_| is_whole && held.iter().sum::<usize>() == 3 * 8).ok_or(held)
    });
    keys.iter().for_each(|key| put(&cluster, 0, key, "new"));

    let lost: Vec<usize> = (0..4).filter(|node| *node != survivor).collect();
    lost.iter().for_each(|node| cluster.nodes[*node].kill());
    lost.iter().for_each(|node| cluster.wait_state(survivor, *node, "down"));
    let node = &cluster.nodes[survivor];
    let recover = || match coterie(node, &["raft", "recover", "--yes"]) {
        (0, out, _) => Ok(out),
        failed => Err(failed),
    };
    for lost in lost {
        let name = &cluster.nodes[lost].spec.name;
        wait_until("what is left goes on, and removes a lost node", 2 * PATIENCE, || {
            let told = (recover(), coterie(node, &["cluster", "remove", name, "--force"]));
            let is_gone = node.member_states()?.iter().all(|(member, _)| member != name);
            if is_gone { Ok(()) } else { Err(format!("{told:?}")) }
        });
    }
    wait_until("all groups go on", PATIENCE, || {
        let out = recover().map_err(|failed| format!("{failed:?}"))?;
        assert!(!out.contains("have to be removed"), "only {} is left: {out}", node.spec.name);
        let led = groups(node).iter().filter(|group| !group.leader.is_empty()).count();
        if led == 9 { Ok(()) } else { Err(format!("{led} are led: {out}")) }
    });
    let read = |key: &String| {
        wait_for("a key is served", PATIENCE, || match get(&cluster, survivor, key) {
            Err(error) if error.contains("has no value") => Ok(None),
            other => other.map(Some),
        })
    };
    let (kept, gone): (Vec<_>, Vec<_>) = keys.iter().map(read).partition(Option::is_some);
    assert!(kept.iter().flatten().all(|value| value == "new"), "{kept:?}");
    assert!(!kept.is_empty() && !gone.is_empty(), "{} are gone", gone.len());
}

fn put(cluster: &Cluster, node: usize, key: &str, value: &str) {
    let (code, _, error) = coterie(&cluster.nodes[node], &["put", key, value, "-k", "s"]);
    assert_eq!(code, 0, "{error}");
}

fn get(cluster: &Cluster, node: usize, key: &str) -> Result<String, String> {
    match coterie(&cluster.nodes[node], &["get", key, "-k", "s"]) {
        (0, out, _) => Ok(out.trim().to_owned()),
        (_, _, error) => Err(error),
    }
}

/// Waits until all nodes vote in all groups, and have the same entries.
fn wait_whole(cluster: &Cluster) {
    wait_until("all groups are whole", PATIENCE, || {
        let told: Vec<Vec<(u64, usize)>> = (cluster.nodes.iter())
            .map(|node| groups(node).iter().map(|it| (it.last_index, votes(it))).collect())
            .collect();
        let is_whole = told[0].len() == 9 && told[0].iter().all(|(_, votes)| *votes == 3);
        if is_whole && told.iter().all(|it| *it == told[0]) { Ok(()) } else { Err(told) }
    });
}

/// None count while the replicas change: until then the group needs its former voters, too.
fn votes(group: &coterie::proto::v1::Group) -> usize {
    group.replicas.iter().filter(|replica| replica.voter && group.replicas_decided).count()
}
