//! Nodes that may not be who they take themselves for, and nodes that leave.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;

use crate::harness::{Cluster, NodeProcess, NodeSpec, PATIENCE, coterie, free_address, wait_until};

/// Waits until a node does not serve and says so in these words, at `/readyz` and to clients.
fn wait_refuses(node: &NodeProcess, words: &[&str]) {
    let says = |text: &str| words.iter().all(|word| text.contains(word));
    wait_until(&format!("{} does not serve", node.spec.name), PATIENCE, || {
        let ready = node.try_http("GET", "/readyz", &[], b"").map_err(|error| error.to_string())?;
        if ready.status == 503 && says(&ready.text()) { Ok(()) } else { Err(ready.text()) }
    });
    let refused = node.get("/kv/k").expect(503).text();
    assert!(says(&refused), "{refused}");
}

fn cluster_id(node: &NodeProcess) -> String {
    let status = node.status().expect("a status");
    status["cluster_id"].as_str().expect("a cluster").to_owned()
}

/// Kills a node, and takes its disk away.
fn wipe(node: &mut NodeProcess) {
    node.kill();
    fs::remove_dir_all(&node.spec.data_dir).expect("a data directory");
}

pub(crate) fn copy(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("a folder");
    for entry in fs::read_dir(from).expect("a folder") {
        let path = entry.expect("an entry").path();
        let target = to.join(path.file_name().expect("a name"));
        if path.is_dir() {
            copy(&path, &target);
        } else {
            fs::copy(&path, &target).expect("a copy");
        }
    }
}

#[test]
fn a_node_that_founded_a_cluster_by_mistake_does_not_serve_it_and_says_what_to_do() {
    let cluster = Cluster::start(1);
    let ours = &cluster.nodes[0];
    ours.put("/kv/k", "v").expect(200);
    let mut stranger = NodeProcess::new(NodeSpec::new(cluster.root.path(), "stranger", &[]));
    stranger.start();
    stranger.wait_ready();
    let our_id = cluster_id(ours);
    let their_id = cluster_id(&stranger);
    assert_ne!(our_id, their_id);
    stranger.kill();
    // Alone because nobody else is up, it goes on.
    stranger.spec.seeds = vec![free_address()];
    stranger.start();
    stranger.wait_ready();
    stranger.kill();
    stranger.spec.seeds = vec![ours.spec.peer_address];
    stranger.start();
    wait_refuses(&stranger, &[&our_id, &their_id, "empty its data directory"]);
    assert_eq!(ours.member_states().expect("a status").len(), 1);
    assert_eq!(ours.get("/kv/k").expect(200).json()["value"], "v");
    let said = |node: &NodeProcess| node.log().lines().filter(|it| it.contains(&our_id)).count();
    assert_eq!(said(&stranger), 1, "it says it once");
    wipe(&mut stranger);
    stranger.start();
    stranger.wait_ready();
    assert_eq!(stranger.get("/kv/k?level=all").expect(200).json()["value"], "v");
}

/// Its members may be right and its seeds wrong, so that nobody but an operator can tell.
#[test]
fn a_cluster_of_several_nodes_says_that_a_seed_belongs_to_another() {
    let mut cluster = Cluster::start(2);
    let other = Cluster::start(1);
    let seed = other.nodes[0].spec.peer_address;
    let node = &mut cluster.nodes[1];
    node.kill();
    node.spec.seeds.push(seed);
    node.start();
    node.wait_ready();
    let expected = format!("the seed {seed} belongs to cluster {}", cluster_id(&other.nodes[0]));
    wait_until("status warns of the seed", PATIENCE, || {
        let (_, out, _) = coterie(node, &["status", "--verbose"]);
        if out.contains(&expected) { Ok(()) } else { Err(out) }
    });
}

#[test]
fn nodes_that_lost_their_disks_name_who_they_were_and_come_back_by_one_command() {
    let mut cluster = Cluster::start(3);
    cluster.nodes[0].put("/kv/k?level=all", "v").expect(200);
    let back = |cluster: &mut Cluster, lost: usize, helper: usize, id: &str| {
        let command = format!("coterie cluster remove {id}");
        wait_refuses(&cluster.nodes[lost], &[&command, &cluster.nodes[lost].spec.name]);
        cluster.wait_state(helper, lost, "down");
        let remove = ["cluster", "remove", id];
        wait_until("the lost member is removed", PATIENCE, || {
            match coterie(&cluster.nodes[helper], &remove) {
                (0, ..) => Ok(()),
                failed => Err(failed),
            }
        });
        cluster.wait_formed();
        assert_eq!(cluster.nodes[lost].get("/kv/k?level=one").expect(200).json()["value"], "v");
        assert!(!cluster.nodes[lost].log().contains("directory copied"));
    };
    let id = cluster.nodes[2].node_id();
    wipe(&mut cluster.nodes[2]);
    cluster.nodes[2].start();
    back(&mut cluster, 2, 0, &id);
    wait_until("all three vote in the system group", PATIENCE, || {
        let (_, page, said) = coterie(&cluster.nodes[0], &["cluster", "members"]);
        let votes = page.matches(" voter ").count() + page.matches(" leader ").count();
        if votes == 3 { Ok(()) } else { Err(format!("{page}{said}")) }
    });
    // The founder has no seeds: it founds another cluster, until the others find it.
    let id = cluster.nodes[0].node_id();
    let ours = cluster_id(&cluster.nodes[1]);
    wipe(&mut cluster.nodes[0]);
    cluster.nodes[0].start();
    wait_refuses(&cluster.nodes[0], &[&ours, &id, "--seeds"]);
    wipe(&mut cluster.nodes[0]);
    cluster.nodes[0].spec.seeds = vec![cluster.nodes[1].spec.peer_address];
    cluster.nodes[0].start();
    back(&mut cluster, 0, 1, &id);
}

/// Waits until a node has asked a seed in vain.
fn wait_asked(node: &NodeProcess, seed: SocketAddr) {
    wait_refuses(node, &["it waits for a seed", &seed.to_string()]);
}

#[test]
fn a_named_founder_founds_only_when_every_seed_is_another_new_node() {
    let mut cluster = Cluster::prepare(3, &["--founder=n1", "--partitions=8"]);
    let seeds: Vec<SocketAddr> = cluster.nodes.iter().map(|it| it.spec.peer_address).collect();
    cluster.nodes.iter_mut().for_each(|node| node.spec.seeds.clone_from(&seeds));
    cluster.nodes[1].start();
    wait_asked(&cluster.nodes[1], seeds[2]);
    // The name of n3 leads to n2, as an outdated one may.
    cluster.nodes[0].spec.seeds[2] = seeds[1];
    cluster.nodes[0].start();
    wait_asked(&cluster.nodes[0], seeds[1]);
    cluster.nodes[0].kill();
    // Now n3 is silent.
    cluster.nodes[0].spec.seeds[2] = seeds[2];
    cluster.nodes[0].start();
    wait_asked(&cluster.nodes[0], seeds[2]);
    cluster.nodes[2].start();
    cluster.wait_formed();

    let id = cluster.nodes[0].node_id();
    wipe(&mut cluster.nodes[0]);
    cluster.nodes[0].spec.peer_address = free_address();
    cluster.nodes[0].spec.seeds[0] = cluster.nodes[0].spec.peer_address;
    cluster.nodes[0].start();
    wait_refuses(&cluster.nodes[0], &["member n1", &format!("coterie cluster remove {id}")]);
}

#[test]
fn a_copied_data_directory_does_not_serve_and_leaves_the_original_alone() {
    let mut cluster = Cluster::start_with(3, &["--partitions", "8"]);
    let create = ["keyspace", "create", "orders", "--mode", "strong"];
    let (code, _, said) = coterie(&cluster.nodes[0], &create);
    assert_eq!(code, 0, "{said}");
    let mut spec = NodeSpec::new(cluster.root.path(), "copy", &[]);
    spec.seeds = cluster.nodes[2].spec.seeds.clone();
    cluster.nodes[2].terminate();
    copy(&cluster.nodes[2].spec.data_dir, &spec.data_dir);
    cluster.nodes[2].start();
    cluster.wait_formed();
    let mut copied = NodeProcess::new(spec);
    copied.start();
    let original = cluster.nodes[2].spec.peer_address.to_string();
    wait_refuses(&copied, &[&original, &cluster.nodes[2].node_id(), "copy"]);
    for number in 0..20 {
        cluster.nodes[1].put(&format!("/kv/k{number}?level=all"), "v").expect(200);
        cluster.nodes[2].put(&format!("/v1/orders/k{number}"), "v").expect(200);
    }
    cluster.wait_formed();
    // Whoever is there first is the member: the original finds a copy in its place.
    wipe(&mut copied);
    cluster.nodes[2].terminate();
    copy(&cluster.nodes[2].spec.data_dir, &copied.spec.data_dir);
    copied.start();
    copied.wait_ready();
    cluster.nodes[2].start();
    let there = copied.spec.peer_address.to_string();
    wait_refuses(&cluster.nodes[2], &[&there, "copy"]);
    cluster.nodes[1].put("/kv/k?level=all", "v").expect(200);
    let logs = cluster.nodes.iter().chain([&copied]).map(NodeProcess::log);
    assert!(logs.into_iter().all(|log| !log.contains("panicked")));
}

#[test]
fn replication_that_the_cluster_decided_holds_whatever_a_node_is_started_with() {
    let mut cluster = Cluster::start(1);
    let (code, _, said) = coterie(&cluster.nodes[0], &["keyspace", "alter", "default", "-r", "1"]);
    assert_eq!(code, 0, "{said}");
    for (given, is_noted) in [("1", false), ("2", true)] {
        let node = &mut cluster.nodes[0];
        node.terminate();
        node.spec.arguments = vec!["--read-quorum".to_owned(), given.to_owned()];
        node.start();
        node.wait_ready();
        let status = node.status().expect("a status");
        assert_eq!(status["replication"]["read_quorum"], 1, "{status}");
        let note = "started with N=3 R=2 W=2, but the default keyspace has N=3 R=1 W=2";
        assert_eq!(status["warnings"].to_string().contains(note), is_noted, "{status}");
        wait_until("the log says so, too", PATIENCE, || {
            let log = node.log();
            if log.contains(note) == is_noted { Ok(()) } else { Err(log) }
        });
    }
}

#[test]
fn a_node_that_leaves_says_so_and_ends_its_own_leave() {
    let cluster = Cluster::start(4);
    let stays = &cluster.nodes[0];
    let leaves = &cluster.nodes[3];
    let (code, _, said) = std::thread::scope(|scope| {
        let leave = || coterie(leaves, &["cluster", "leave", "n4", "--wait"]);
        let leaving = scope.spawn(leave);
        wait_until("n4 is seen to hand over what lies on it", PATIENCE, || {
            let member = stays.member("n4")?;
            let holds = member["partitions"].as_u64() > Some(0);
            if member["standing"] == "leaving" && holds { Ok(()) } else { Err(member.to_string()) }
        });
        leaving.join().expect("a command that ends")
    });
    assert_eq!(code, 0, "{said}");
    assert_eq!(stays.member_states().expect("a status").len(), 3);
    wait_refuses(leaves, &["has left its cluster"]);
    let (code, page, said) = coterie(leaves, &["cluster", "members"]);
    assert!(code == 4 && said.contains("has left its cluster"), "{code} {page} {said}");
    let log = leaves.log();
    assert!(!log.contains("ERROR"), "{log}");
}
