//! Opens the data directories and restores the backups that each release has written.
//!
//! `tests/compatibility/vN` has the archives of the releases with protocol version N, for each engine,
//! with and without encryption. Its `write.txt` has the commands that created the data, and
//! `read.txt` has those that check it. From `v2` on, `read-directory.txt` checks what a restore does
//! not bring back. [`run`] describes the syntax of a command.
//!
//! `COTERIE_GOLDEN=update` creates the missing archives of the newest release. It never replaces one.

use std::fs;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::Command;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_test_support::harness::{
    Cluster, NodeProcess, WAIT_TIMEOUT, run_coterie_cli, run_to_completion,
};

use crate::clocks::prepare_cluster_with_clock_jump;
use crate::encryption::write_key_file;

/// The scripts run twice, with these prefixes in place of `@`. The first round is in the engine and
/// in a full backup, and the second in the WAL and in an incremental backup.
pub(crate) const ROUNDS: [&str; 2] = ["flushed-", "logged-"];

/// Fixtures are created in the past, so that their TTLs, sessions and retention periods have already
/// ended, and the results do not change as the fixtures age.
const AGE_SECONDS: i64 = 3 * 365 * 86_400;

const SERVE_ARGUMENTS: [&str; 7] = [
    "--partitions=2",
    "--replication-factor=1",
    "--wal-segment-size=1MiB",
    "--max-value-size=64KiB",
    "--max-memtable-age=10m",
    "--request-timeout=8s",
    "--redis-databases=0=redis",
];

/// A release whose fixtures are stored.
#[derive(PartialEq)]
pub(crate) struct Release {
    protocol: u32,
    archive_prefix: &'static str,
    /// The engines whose backups are restored. One is enough, because backups have a single format.
    restored_engines: &'static [&'static str],
}

pub(crate) const RC1: Release =
    Release { protocol: 1, archive_prefix: "", restored_engines: &["sled", "lsm"] };

/// The releases, oldest first.
const RELEASES: &[Release] = &[
    RC1,
    Release { protocol: 1, archive_prefix: "0.1.0-", restored_engines: &["lsm"] },
    Release { protocol: 2, archive_prefix: "0.2.0-", restored_engines: &["lsm"] },
];

impl Release {
    fn directory(&self) -> PathBuf {
        Path::new(env!("CARGO_MANIFEST_DIR"))
            .join(format!("tests/compatibility/v{}", self.protocol))
    }

    pub(crate) fn script(&self, name: &str, round: &str) -> Vec<String> {
        let text = fs::read_to_string(self.directory().join(name)).expect(name);
        let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
        lines.map(|line| line.replace('@', round)).collect()
    }

    /// Runs `read.txt`, which also increments a counter of each round.
    pub(crate) fn check_data(&self, node: &NodeProcess, source: &str) {
        self.check_script("read.txt", node, source);
    }

    fn check_script(&self, name: &str, node: &NodeProcess, source: &str) {
        let mut failures = Vec::new();
        for line in ROUNDS.iter().flat_map(|round| self.script(name, round)) {
            let exact = line.split_once(" => ");
            let (command, expected) = exact.or(line.split_once(" ~> ")).expect(&line);
            let output = run(node, command);
            let has_words = expected.split(' ').all(|word| output.contains(word));
            if !has_words || (exact.is_some() && output != expected) {
                failures.push(format!("{line}, but got {output}"));
            }
        }
        assert!(failures.is_empty(), "{source}: {failures:#?}");
    }
}

struct Fixture {
    release: &'static Release,
    engine: &'static str,
    is_encrypted: bool,
}

impl Fixture {
    fn archive(&self) -> PathBuf {
        let suffix = if self.is_encrypted { "-encrypted" } else { "" };
        let prefix = self.release.archive_prefix;
        self.release.directory().join(format!("{prefix}{}{suffix}.tar.gz", self.engine))
    }

    fn start(&self, cluster: &mut Cluster) {
        let mut arguments = Vec::from(SERVE_ARGUMENTS.map(str::to_owned));
        arguments.push(format!("--engine={}", self.engine));
        if self.is_encrypted {
            arguments.push(write_key_file(cluster, '7'));
            arguments.push(write_key_file(cluster, '8').replace("--encryption", "--backup"));
        }
        cluster.nodes[0].spec.arguments = arguments;
        cluster.nodes[0].start();
        cluster.wait_until_formed();
    }

    fn create(&self) {
        let (mut cluster, clock_switch) = prepare_cluster_with_clock_jump(1, -AGE_SECONDS);
        fs::write(clock_switch, "").expect("a file");
        let backups = cluster.root.path().join("backups");
        fs::create_dir(&backups).expect("a directory");
        for round in ROUNDS {
            self.start(&mut cluster);
            let node = &mut cluster.nodes[0];
            for command in self.release.script("write.txt", round) {
                run(node, &command);
            }
            if round == ROUNDS[0] {
                run(node, &format!("backup create {}", backups.display()));
                assert!(node.terminate().success());
            } else {
                run(node, &format!("backup create {} --incremental", backups.display()));
                node.kill();
            }
        }
        self.run_tar("-czf", &cluster);
    }

    fn check(&self) {
        let mut cluster = Cluster::prepare(1, &[]);
        self.run_tar("-xozf", &cluster);
        self.start(&mut cluster);
        let backups = cluster.root.path().join("backups");
        let node = &cluster.nodes[0];
        run(node, &format!("backup verify {}", backups.display()));
        let path = backups.display().to_string();
        let create = ["backup", "create", &path, "--incremental", "--name=next"];
        let (code, _, notes) = run_coterie_cli(node, &create);
        assert_eq!(
            (code, notes.contains("was written by an older version")),
            (0, *self.release == RC1),
            "{notes}"
        );
        let listed = run(node, &format!("backup list {path} --output json"));
        let listed: serde_json::Value = serde_json::from_str(&listed).expect("JSON");
        let old = listed["backups"][1]["name"].as_str().expect("the release's latest backup");
        // The fixture is so old that every part may have to be copied in full.
        assert!(!notes.contains("cannot be restored"), "{notes}");
        let is_full = notes.contains("took a full backup");
        assert_eq!(listed["backups"][2]["base"], if is_full { "" } else { old });
        self.check_data(node, "data directory");
        if self.release.protocol >= 2 {
            let source = self.archive().display().to_string();
            self.release.check_script("read-directory.txt", node, &source);
        }
        // A node that has salvaged or rebuilt something did not understand it.
        let log = cluster.nodes[0].read_log();
        assert!(!log.contains("corrupt"), "{log}");
        if !self.release.restored_engines.contains(&self.engine) {
            return;
        }

        for name in [old, "next"] {
            cluster.nodes[0].kill();
            fs::remove_dir_all(&cluster.nodes[0].spec.data_dir).expect("removed");
            self.start(&mut cluster);
            let node = &cluster.nodes[0];
            for flag in ["--overwrite", "--users"] {
                run(node, &format!("restore {} --name {name} {flag}", backups.display()));
            }
            self.check_data(node, &format!("backup {name}"));
        }
    }

    fn check_data(&self, node: &NodeProcess, source: &str) {
        self.release.check_data(node, &format!("the {source} in {}", self.archive().display()));
    }

    fn run_tar(&self, flags: &str, cluster: &Cluster) {
        let mut tar = Command::new("tar");
        tar.arg(flags).arg(self.archive()).args(["n1", "backups"]).current_dir(cluster.root.path());
        assert!(tar.status().expect("tar is installed").success(), "{tar:?}");
    }
}

/// Runs a command that must succeed. Returns its output on one line, without RESP's length prefixes.
///
/// A lowercase command is for the CLI, and each word after ` < ` is a line of its input. An uppercase
/// command is for the Redis protocol. Others can follow it on the same connection after ` ; `, and
/// their errors are part of the output.
pub(crate) fn run(node: &NodeProcess, command: &str) -> String {
    if command.starts_with(char::is_lowercase) {
        let mut cli = node.spec.cli_command();
        // The environment gives the client the same clock as the node.
        cli.envs(node.spec.environment.clone());
        let (arguments, input) = command.split_once(" < ").unwrap_or((command, ""));
        cli.args(arguments.split(' '));
        let input = input.replace(' ', "\n");
        let (code, output, error) = run_to_completion(&mut cli, input.as_bytes());
        assert_eq!(code, 0, "{command}: {error}");
        return output.split_whitespace().collect::<Vec<_>>().join(" ");
    }
    let mut socket = TcpStream::connect(node.spec.client_address).expect("the node listens");
    socket.set_read_timeout(Some(WAIT_TIMEOUT)).expect("a socket");
    let pipeline = command.replace(" ; ", "\r\n");
    socket.write_all(format!("{pipeline}\r\nQUIT\r\n").as_bytes()).expect("sent");
    let mut replies = String::new();
    socket.read_to_string(&mut replies).expect(command);
    assert!(!replies.starts_with('-'), "{command}: {replies}");
    let lines = replies.strip_suffix("+OK\r\n").expect(command).lines();
    lines.filter(|line| !line.starts_with(['$', '*'])).collect::<Vec<_>>().join(" ")
}

fn check_all_releases(engine: &'static str, is_encrypted: bool) {
    let newest = RELEASES.last().expect("a release");
    // Fixtures never change, so a protocol gets them when it is released and its formats are final.
    let is_released = !include_str!("../../CHANGELOG.md").contains("\n## Unreleased\n");
    let is_current = newest.protocol == ProtocolVersion::NEWEST.0;
    assert!(is_current || !is_released, "add the new protocol to RELEASES");
    let is_updating =
        is_current && std::env::var("COTERIE_GOLDEN").is_ok_and(|value| value == "update");
    for release in RELEASES {
        let fixture = Fixture { release, engine, is_encrypted };
        if is_updating && release == newest && !fixture.archive().exists() {
            fixture.create();
        }
        fixture.check();
    }
}

#[test]
fn sled_fixtures_are_readable() {
    check_all_releases("sled", false);
}

#[test]
fn encrypted_sled_fixtures_are_readable() {
    check_all_releases("sled", true);
}

#[test]
fn lsm_fixtures_are_readable() {
    check_all_releases("lsm", false);
}

#[test]
fn encrypted_lsm_fixtures_are_readable() {
    check_all_releases("lsm", true);
}

/// Version 0.1.0-rc.1 had a single tree without compression.
#[test]
fn corrupt_single_tree_is_salvaged_and_converted() {
    let fixture = Fixture { release: &RC1, engine: "lsm", is_encrypted: false };
    // The first fault loses nothing, so the WAL does not restore any row that the copy lacks.
    for file in ["damage-found", "current"] {
        let mut cluster = Cluster::prepare(1, &[]);
        fixture.run_tar("-xozf", &cluster);
        let spec = &mut cluster.nodes[0].spec;
        let engine = spec.data_dir.join("engine");
        fs::write(engine.join(file), "corrupt").expect("a file");
        spec.environment.push(("COTERIE_SALVAGE".into(), "true".into()));
        fixture.start(&mut cluster);
        fixture.check_data(&cluster.nodes[0], "salvaged data directory");
        assert!(engine.join("tree-00").exists());
    }
}
