//! Clusters whose nodes each have a small ext4 file system. These tests need root.

mod advice;
mod mostly_full;
mod rows;
pub(crate) mod volume;

use std::time::Duration;

use coterie_test_support::harness::{Cluster, NodeProcess, NodeSpec, run_coterie_cli, wait_until};

use self::rows::Rows;
use self::volume::Volume;
use crate::spare_data::wait_for_dropped_hints;

const MIB: u64 = 1 << 20;

/// The timeout for copying or compacting the data of a node.
const BACKGROUND_TIMEOUT: Duration = Duration::from_secs(900);

/// A cluster that starts with three nodes.
struct Testbed {
    /// Declared first, so that the nodes exit before their volumes are unmounted.
    cluster: Cluster,
    volumes: Vec<Volume>,
    volume_bytes: u64,
    arguments: Vec<String>,
}

impl Testbed {
    fn start(volume_bytes: u64, arguments: &[&str]) -> Testbed {
        // On a busy machine, requests take long and nodes throttle their transfers.
        let for_busy_machine = ["--request-timeout=20s", "--transfer-bytes-per-second=1GiB"];
        let arguments = arguments.iter().chain(&for_busy_machine);
        let mut testbed = Testbed {
            cluster: Cluster::prepare(0, &[]),
            volumes: Vec::new(),
            volume_bytes,
            arguments: arguments.map(|&argument| argument.to_owned()).collect(),
        };
        testbed.add_nodes(3);
        testbed
    }

    /// Starts more nodes, and waits until they have their partitions.
    fn add_nodes(&mut self, count: usize) {
        let Cluster { nodes, root } = &mut self.cluster;
        for _ in 0..count {
            let seed = nodes.first().map(|node| node.spec.peer_address);
            let name = format!("n{}", nodes.len() + 1);
            let mut spec = NodeSpec::new(root.path(), &name, seed.as_slice());
            let volume = Volume::ext4(self.volume_bytes);
            spec.data_dir = volume.path().join("data");
            spec.arguments.clone_from(&self.arguments);
            self.volumes.push(volume);
            let mut node = NodeProcess::new(spec);
            node.start();
            nodes.push(node);
        }
        wait_for_background_work("the nodes have joined", || self.cluster.check_formed());
        self.cluster.wait_until_formed();
    }

    /// Runs a command that must succeed.
    fn run(&self, arguments: &[&str]) {
        let result = run_coterie_cli(&self.cluster.nodes[0], arguments);
        assert_eq!(result.0, 0, "{arguments:?}: {result:?}");
    }

    /// Returns how often each node has restarted itself. Panics if one has exited.
    fn restart_counts(&mut self) -> Vec<usize> {
        for node in &mut self.cluster.nodes {
            assert_eq!(node.exit_status(), None, "{}", node.spec.name);
        }
        self.cluster.nodes.iter().map(restart_count).collect()
    }

    /// Returns how often each node has reported a full disk. A quorum hides one full node from clients.
    fn full_disk_counts(&self) -> Vec<usize> {
        let count = |node| count_in_log(node, "disk is full: writes");
        self.cluster.nodes.iter().map(count).collect()
    }

    fn print_disk_use(&self, stage: &str) {
        for node in &self.cluster.nodes {
            let Ok(reply) = node.try_http_request("GET", "/metrics", &[], b"") else { continue };
            let metrics = reply.text();
            let sizes = metrics.lines().filter_map(|line| {
                let (name, bytes) = line.strip_prefix("coterie_")?.split_once("_bytes ")?;
                let mib = bytes.parse::<u64>().ok()? / MIB;
                let is_relevant =
                    ["disk", "engine", "wal", "memtable"].iter().any(|it| name.starts_with(it));
                is_relevant.then(|| format!("{name} {mib}"))
            });
            println!(
                "{stage}, MiB on {}: {}",
                node.spec.name,
                sizes.collect::<Vec<_>>().join(", ")
            );
        }
    }
}

impl Drop for Testbed {
    fn drop(&mut self) {
        self.print_disk_use("at the end");
    }
}

fn restart_count(node: &NodeProcess) -> usize {
    count_in_log(node, "restarting the node after a storage failure")
}

fn count_in_log(node: &NodeProcess, text: &str) -> usize {
    node.read_log().matches(text).count()
}

/// Like [`wait_until`], but polls rarely, to leave the CPU to the nodes.
#[track_caller]
fn wait_for_background_work(what: &str, mut check: impl FnMut() -> Result<(), String>) {
    wait_until(what, BACKGROUND_TIMEOUT, || {
        check().inspect_err(|_| std::thread::sleep(Duration::from_millis(250)))
    });
}

/// Regression test: with the default settings, hints filled the disks of both remaining nodes.
#[test]
#[ignore = "needs root: mounts small file systems"]
fn hints_leave_space_for_overwrites_while_a_node_is_down() {
    let mut testbed = Testbed::start(600 * MIB, &[]);
    testbed.cluster.nodes[2].kill();
    let survivors = &testbed.cluster.nodes[..2];
    // Each node coordinates 400 MB, which is more than fits above its reserve.
    for node in survivors {
        let mut rows = Rows::new(node, &["default"], 100_000);
        for _ in 0..80 {
            rows.version += 1;
            rows.put(0..50).expect("hints give up their space");
        }
        rows.verify(0..50);
    }
    wait_for_dropped_hints(&survivors[0]);
    assert_eq!(testbed.restart_counts(), [0; 3]);
}
