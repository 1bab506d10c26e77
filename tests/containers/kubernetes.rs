//! The manifest for Kubernetes survives what pods do: they come back at other addresses, also all
//! at once, and without their volumes.

use std::time::Duration;

use crate::harness::{wait_for, wait_until};
use crate::pods::Pods;

/// How long a step may take on a busy machine; some wait until all partitions have moved.
const PATIENCE: Duration = Duration::from_secs(120);
const ALL: [usize; 3] = [0, 1, 2];
const KEYSPACES: [&str; 2] = ["default", "orders"];

#[test]
#[ignore = "needs Docker and root: run with cargo test --test containers -- --ignored"]
fn pods_survive_new_addresses_and_a_lost_volume() {
    let pods = Pods::prepare();
    assert_eq!(pods.replicas(), ALL.len());
    ALL.iter().for_each(|pod| pods.create(*pod, 10 + pod));
    wait_ready(&pods);
    assert_eq!(pods.http(1, "https", "7400/kv/key"), "401", "only users are served");
    pods.exec(1, "keyspace create orders --mode strong").expect("a keyspace");
    let mut written = Vec::new();
    check(&pods, &mut written, "founded");

    pods.delete("stop", &[1]);
    pods.create(1, 21);
    check(&pods, &mut written, "one-moved");

    // No address that a node remembers leads anywhere.
    pods.delete("kill", &ALL);
    ALL.iter().for_each(|pod| pods.create(*pod, 30 + pod));
    check(&pods, &mut written, "all-moved");

    // The founder comes back first, empty. Then each pod has the former address of another.
    pods.delete("kill", &ALL);
    pods.lose_volume(0);
    pods.create(0, 31);
    wait_said(&pods, "it waits for a seed");
    pods.create(1, 32);
    pods.create(2, 30);
    wait_said(&pods, "the cluster has the member coterie-0");
    assert_eq!(pods.probe(0, "livenessProbe"), "200");
    assert_eq!(pods.probe(0, "readinessProbe"), "503");
    wait_for("the lost member is removed", PATIENCE, || pods.exec(1, "cluster remove coterie-0"));
    check(&pods, &mut written, "replaced");
    assert!(!pods.log(0).contains("founding a cluster"));
}

/// Waits until the log of the founder has these words.
fn wait_said(pods: &Pods, words: &str) {
    wait_for(words, PATIENCE, || pods.log(0).find(words).ok_or("it has not said so"));
}

/// Waits until all pods pass their probes, and the health check of the image.
fn wait_ready(pods: &Pods) {
    for pod in ALL {
        wait_until(&format!("{} is ready", pods.name(pod)), PATIENCE, || {
            let probes = ["startupProbe", "readinessProbe"].map(|probe| pods.probe(pod, probe));
            let status = pods.exec(pod, "status")?;
            if probes == ["200"; 2] { Ok(()) } else { Err(format!("{probes:?} {status}")) }
        });
    }
}

/// Writes one more key to each keyspace, and reads all keys so far through every pod. The quorum
/// keyspace is read from all three replicas, so each pod must reach both others.
fn check(pods: &Pods, written: &mut Vec<&'static str>, key: &'static str) {
    wait_ready(pods);
    written.push(key);
    for (keyspace, level) in KEYSPACES.into_iter().zip([" -r 3", ""]) {
        let put = format!("put -k {keyspace} {key} {key}");
        wait_for(&put, PATIENCE, || pods.exec(2, &put));
        for (pod, key) in ALL.iter().flat_map(|pod| written.iter().map(move |key| (*pod, key))) {
            let get = format!("get -k {keyspace} {key}{level}");
            assert_eq!(wait_for(&get, PATIENCE, || pods.exec(pod, &get)), *key);
        }
    }
}
