//! Checks that a cluster from the Helm chart survives pod restarts with new addresses, a
//! restart of all pods, and a lost volume.

use std::time::Duration;

use coterie_test_support::harness::{wait_for, wait_until};

use crate::pods::EmulatedPods;

/// Timeout for each step of the test. It is long because the machine may be busy, and because some
/// steps wait for all partitions to move.
const TIMEOUT: Duration = Duration::from_secs(120);
const ALL_PODS: [usize; 3] = [0, 1, 2];
const KEYSPACES: [&str; 2] = ["default", "orders"];

#[test]
#[ignore = "needs Docker and root; run by cargo xtask chaos"]
fn pods_survive_new_addresses_and_a_lost_volume() {
    let pods = EmulatedPods::prepare();
    assert_eq!(pods.replica_count(), ALL_PODS.len());
    ALL_PODS.iter().for_each(|pod| pods.create_pod(*pod, 10 + pod));
    wait_until_pods_are_ready(&pods);
    assert_eq!(pods.http_status(1, "https", "7400/kv/key"), "401", "authentication is required");
    pods.exec_coterie(1, "keyspace create orders --mode strong").expect("a keyspace");
    let mut written = Vec::new();
    write_and_verify(&pods, &mut written, "founded");

    // One pod restarts with a new address.
    pods.run_pre_stop_hook(1).expect("the other pods are healthy");
    pods.delete_pods("stop", &[1]);
    pods.create_pod(1, 21);
    write_and_verify(&pods, &mut written, "one-moved");

    // All pods restart, so every address that a node has stored is stale.
    pods.delete_pods("kill", &ALL_PODS);
    ALL_PODS.iter().for_each(|pod| pods.create_pod(*pod, 30 + pod));
    write_and_verify(&pods, &mut written, "all-moved");

    // Kill all pods and delete the bootstrap node's volume. That node restarts first, and must not
    // bootstrap a second cluster although it has no data. Each pod also gets an IP address that
    // another pod had before.
    pods.delete_pods("kill", &ALL_PODS);
    pods.delete_volume(0);
    pods.create_pod(0, 31);
    wait_for_log(&pods, "waiting for a seed");
    pods.create_pod(1, 32);
    pods.create_pod(2, 30);
    wait_for_log(&pods, "the cluster already has member coterie-0");
    assert_eq!(pods.run_probe(0, "livenessProbe"), "200");
    assert_eq!(pods.run_probe(0, "readinessProbe"), "503");
    wait_for("the lost member is removed", TIMEOUT, || {
        pods.exec_coterie(1, "cluster remove coterie-0 --force")
    });
    write_and_verify(&pods, &mut written, "replaced");
    assert!(!pods.read_pod_log(0).contains("bootstrapping a new cluster"));
}

/// Waits until the bootstrap node's log contains `text`.
fn wait_for_log(pods: &EmulatedPods, text: &str) {
    wait_for(text, TIMEOUT, || pods.read_pod_log(0).find(text).ok_or("not logged yet"));
}

/// Waits until all pods pass their probes and the image's health check.
fn wait_until_pods_are_ready(pods: &EmulatedPods) {
    for pod in ALL_PODS {
        wait_until(&format!("{} is ready", pods.pod_name(pod)), TIMEOUT, || {
            let probes = ["startupProbe", "readinessProbe"].map(|probe| pods.run_probe(pod, probe));
            let status = pods.exec_coterie(pod, "status")?;
            if probes == ["200"; 2] { Ok(()) } else { Err(format!("{probes:?} {status}")) }
        });
    }
}

/// Writes `key` to each keyspace, and then reads all keys written so far through every pod. Reads
/// of the quorum keyspace use all three replicas, so they succeed only if each pod can reach both
/// others.
fn write_and_verify(pods: &EmulatedPods, written: &mut Vec<&'static str>, key: &'static str) {
    wait_until_pods_are_ready(pods);
    written.push(key);
    for (keyspace, level) in KEYSPACES.into_iter().zip([" -r 3", ""]) {
        let put = format!("put -k {keyspace} {key} {key}");
        wait_for(&put, TIMEOUT, || pods.exec_coterie(2, &put));
        for (pod, key) in ALL_PODS.iter().flat_map(|pod| written.iter().map(move |key| (*pod, key)))
        {
            let get = format!("get -k {keyspace} {key}{level}");
            assert_eq!(wait_for(&get, TIMEOUT, || pods.exec_coterie(pod, &get)), *key);
        }
    }
}
