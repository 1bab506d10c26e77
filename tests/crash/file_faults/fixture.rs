//! An aged cluster, whose data directories are copied once and restored for each case.

use std::fs::{self, Permissions};
use std::ops::Range;
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;

use coterie_test_support::disk::{FaultyDisk, replace_directory_with_copy};
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, wait_until,
};

use super::model::{Model, QUORUM, STRONG, write_until_acknowledged};
use crate::plan::stop_gracefully;

/// The cache is small, so that a running node has to read its files. The transfer rate is high,
/// because a node throttles itself on a busy machine.
pub(super) const ARGUMENTS: [&str; 7] = [
    "--partitions=16",
    "--engine-cache-size=1MiB",
    "--wal-segment-size=1MiB",
    "--max-value-size=256KiB",
    "--max-memtable-size=1MiB",
    "--transfer-bytes-per-second=256MiB",
    "--disk-reserve=1MiB",
];

pub(super) const FAST_FLUSHES: &str = "--max-memtable-age=300ms";
pub(super) const FAST_REAPING: [&str; 3] =
    ["--hint-window=4s", "--reap-after=5s", "--anti-entropy-interval=1s"];

/// The keys that are only in the engine.
pub(super) const OLD_KEYS: Range<usize> = 0..300;
/// The keys whose tombstones have been reaped.
const DELETED_KEYS: Range<usize> = 300..360;
/// The key that was written just before those were deleted.
pub(super) const MARKER_KEY: usize = 0;
/// The keys that are still in the WAL.
pub(super) const RECENT_KEYS: Range<usize> = 400..445;

/// The values that fill sled's segments, and push the other rows out of the WAL.
const FILLER_BYTES: usize = 16_000;
const FILLER_KEYS: usize = 80;
const FILLER_WRITES: usize = 1000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Setup {
    pub(super) nodes: usize,
    pub(super) engine: &'static str,
    pub(super) is_encrypted: bool,
}

pub(super) struct Fixture {
    pub(super) cluster: Cluster,
    pub(super) disks: Vec<FaultyDisk>,
    /// The quorum keyspace and the strong one, as of the copy.
    pub(super) models: [Model; 2],
    arguments: Vec<String>,
}

impl Fixture {
    pub(super) fn new(setup: Setup) -> Fixture {
        let mut cluster = Cluster::prepare(setup.nodes, &[]);
        let mut arguments = ARGUMENTS.map(str::to_owned).to_vec();
        arguments.push(format!("--engine={}", setup.engine));
        arguments.push(format!("--replication-factor={}", setup.nodes));
        if setup.is_encrypted {
            let path = cluster.root.path().join("key");
            fs::write(&path, "7".repeat(64)).expect("a key file");
            fs::set_permissions(&path, Permissions::from_mode(0o600)).expect("a private file");
            arguments.push(format!("--encryption-key-file={}", path.display()));
        }
        let attach = |node: &mut NodeProcess| FaultyDisk::attach(&mut node.spec, false);
        let disks = cluster.nodes.iter_mut().map(attach).collect();
        let models = [QUORUM, STRONG].map(Model::new);
        let mut fixture = Fixture { cluster, disks, models, arguments };
        fixture.write_old_rows();
        for disk in &fixture.disks {
            replace_directory_with_copy(&disk.data, &earlier_copy(disk));
        }
        fixture.delete_and_overwrite_rows();
        fixture.write_recent_rows();
        for (index, node) in fixture.cluster.nodes.iter().enumerate() {
            replace_directory_with_copy(&node.spec.data_dir, &fixture.pristine(index));
        }
        fixture
    }

    /// Returns the intact copy of a node's data directory.
    pub(super) fn pristine(&self, node: usize) -> PathBuf {
        self.cluster.root.path().join(format!("pristine-{node}"))
    }

    /// Stops all nodes, and restores their data directories.
    pub(super) fn reset(&mut self) {
        self.cluster.nodes.iter_mut().for_each(NodeProcess::kill);
        self.set_extra_arguments(&[FAST_FLUSHES]);
        for (index, node) in self.cluster.nodes.iter().enumerate() {
            self.disks[index].clear_all_faults();
            replace_directory_with_copy(&self.pristine(index), &node.spec.data_dir);
            fs::write(&node.spec.log, "").expect("an empty log");
        }
    }

    fn set_extra_arguments(&mut self, extra: &[&str]) {
        for node in &mut self.cluster.nodes {
            node.spec.arguments = self.arguments.clone();
            node.spec.arguments.extend(extra.iter().map(|it| (*it).to_owned()));
        }
    }

    fn start(&mut self, extra: &[&str]) {
        self.set_extra_arguments(extra);
        self.cluster.nodes.iter_mut().for_each(NodeProcess::start);
        self.cluster.wait_until_formed();
    }

    fn stop(&mut self) {
        std::thread::scope(|scope| {
            for node in &mut self.cluster.nodes {
                scope.spawn(|| stop_gracefully(node));
            }
        });
    }

    fn put_keys(&mut self, numbers: impl Iterator<Item = usize>) {
        for number in numbers {
            self.models.iter_mut().for_each(|model| model.put(&self.cluster.nodes[0], number));
        }
    }

    fn run(&self, command: &str) {
        let arguments = Vec::from_iter(command.split(' '));
        wait_until(command, WAIT_TIMEOUT, || {
            let (code, _, error) = run_coterie_cli(&self.cluster.nodes[0], &arguments);
            if code == 0 || error.contains("already exists") { Ok(()) } else { Err(error) }
        });
    }

    fn write_old_rows(&mut self) {
        self.start(&[FAST_FLUSHES]);
        self.run("keyspace create filler");
        self.run(&format!("keyspace create {STRONG} --mode strong --shards 1"));
        self.put_keys(OLD_KEYS.chain(DELETED_KEYS));
        write_filler(&self.cluster.nodes[0], FILLER_KEYS);
        self.stop();
    }

    fn delete_and_overwrite_rows(&mut self) {
        // sled writes a snapshot when it starts, and can silently lose only what follows that.
        self.start(&FAST_REAPING);
        self.put_keys(OLD_KEYS.step_by(10).rev());
        write_filler(&self.cluster.nodes[0], FILLER_KEYS);
        for number in DELETED_KEYS {
            for model in &mut self.models {
                model.delete(&self.cluster.nodes[0], number);
            }
        }
        write_filler(&self.cluster.nodes[0], FILLER_KEYS);
        wait_until_reaped(&self.cluster, DELETED_KEYS.len());
        write_filler(&self.cluster.nodes[0], FILLER_WRITES);
    }

    fn write_recent_rows(&mut self) {
        self.put_keys(RECENT_KEYS);
        self.run(&format!("repair --keyspace {STRONG}"));
        // The loss of the last commit looks like a torn write, so it must not be checked.
        write_filler(&self.cluster.nodes[0], 2);
        if let [first, _, last] = &mut self.cluster.nodes[..] {
            last.kill();
            wait_until("a hint is stored", WAIT_TIMEOUT, || {
                write_until_acknowledged(first, "/v1/kv/filler/hinted", Some("hinted"));
                let hints = fs::read_dir(first.spec.data_dir.join("hints"));
                hints.ok().and_then(|mut files| files.next()).map(drop).ok_or("no file")
            });
        }
        self.cluster.nodes.iter_mut().for_each(NodeProcess::kill);
    }
}

/// Returns the copy of a data directory from before its rows were deleted and overwritten.
pub(super) fn earlier_copy(disk: &FaultyDisk) -> PathBuf {
    disk.data.with_extension("earlier")
}

pub(crate) fn metric(node: &NodeProcess, name: &str) -> u64 {
    let text = node.get("/metrics").text();
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).expect(name)
}

pub(super) fn write_filler(node: &NodeProcess, count: usize) {
    let value = "x".repeat(FILLER_BYTES);
    for number in 0..count {
        let path = format!("/v1/kv/filler/{}", number % FILLER_KEYS);
        write_until_acknowledged(node, &path, Some(&value));
    }
}

pub(super) fn wait_until_reaped(cluster: &Cluster, tombstones: usize) {
    for node in &cluster.nodes {
        wait_until("the tombstones are reaped", 4 * WAIT_TIMEOUT, || {
            let reaped = metric(node, "coterie_rows_reaped_total");
            if reaped >= tombstones as u64 { Ok(()) } else { Err(reaped) }
        });
    }
}
