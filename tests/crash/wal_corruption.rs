//! Corrupts the write-ahead log of a killed node.
//!
//! The node must either fail to start and name the segment and byte offset, or report that it
//! discarded a torn commit. No acknowledged write may be lost silently.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use coterie_proto::v1::Level;
use coterie_test_support::disk::replace_directory_with_copy;
use coterie_test_support::harness::{NodeProcess, NodeSpec, WAIT_TIMEOUT, wait_for};
use coterie_test_support::ledger::assert_no_violations;
use coterie_test_support::load::{Workload, WorkloadMix, Writer, new_writers, verify_all_keys};
use coterie_test_support::rng::SimRng;

use crate::plan::{TestPlan, sleep_for_random_time};

/// Server flags for this test. Small WAL segments and a large memtable mean that much of the data
/// exists only in the WAL, spread over several segments.
const ARGUMENTS: [&str; 6] = [
    "--partitions=16",
    "--request-timeout=20s",
    "--wal-segment-size=1MiB",
    "--max-value-size=256KiB",
    "--max-memtable-age=1s",
    "--disk-reserve=1MiB",
];

const WRITERS: usize = 4;
/// Number of test rounds that corrupt copies of the same WAL, before a new WAL is generated.
const ROUNDS_PER_WAL: usize = 4;
const MIX: WorkloadMix = WorkloadMix { max_bytes: 100 << 10, ..WorkloadMix::MIXED };

/// A killed node's data directory, with the writes that it must contain.
struct KilledNodeFixture {
    node: NodeProcess,
    /// An uncorrupted copy of the data directory, restored before each round.
    pristine: PathBuf,
    writers: Vec<Writer>,
    _root: tempfile::TempDir,
}

#[test]
fn wal_corruption_is_always_reported() {
    let plan = TestPlan::new("wal_corruption::wal_corruption_is_always_reported", 6, 20);
    let mut rng = plan.rng();
    let mut fixture = KilledNodeFixture::new(&mut rng);
    let mut reported = 0;
    for round in 0..plan.rounds {
        if round > 0 && round % ROUNDS_PER_WAL == 0 {
            fixture = KilledNodeFixture::new(&mut rng);
        }
        replace_directory_with_copy(&fixture.pristine, &fixture.node.spec.data_dir);
        let (segment, corruption) =
            corrupt_segment(&fixture.node.spec.data_dir.join("wal"), &mut rng);
        let context = format!("round {round}: {corruption} in {segment}");
        reported += usize::from(fixture.start_and_check_corruption_reported(&segment, &context));
        fixture.node.kill();
    }
    assert!(reported > 0, "no corruption was detected");
}

impl KilledNodeFixture {
    fn new(rng: &mut SimRng) -> Self {
        let root = tempfile::tempdir().expect("a temporary directory");
        let mut spec = NodeSpec::new(root.path(), "n1", &[]);
        spec.arguments = ARGUMENTS.map(str::to_owned).to_vec();
        let mut node = NodeProcess::new(spec);
        node.start();
        node.wait_ready();
        let writers = new_writers(WRITERS, rng);
        let load = Workload::start(std::slice::from_ref(&node), writers, MIX, false);
        sleep_for_random_time(rng, 200, 1500);
        load.set_node_available(0, false);
        node.kill();
        let (writers, violations) = load.finish();
        assert_no_violations("under load", &violations);
        let pristine = root.path().join("sound");
        replace_directory_with_copy(&node.spec.data_dir, &pristine);
        KilledNodeFixture { node, pristine, writers, _root: root }
    }

    /// Starts the node on the corrupt WAL. Returns `true` if the node failed to start and reported
    /// the corruption. Otherwise verifies the node's data and returns `false`.
    fn start_and_check_corruption_reported(&mut self, segment: &str, context: &str) -> bool {
        let log_offset = self.node.read_log().len();
        self.node.start();
        let exited =
            wait_for(&format!("{context}: the node starts or exits"), WAIT_TIMEOUT, || {
                if let Some(status) = self.node.exit_status() {
                    return Ok(Some(status));
                }
                let reply = self.node.try_http_request("GET", "/readyz", &[], b"");
                match reply {
                    Ok(reply) if reply.status == 200 => Ok(None),
                    Ok(reply) => Err(reply.text()),
                    Err(error) => Err(error.to_string()),
                }
            });
        let log = self.node.read_log().split_off(log_offset);
        if let Some(status) = exited {
            assert!(!status.success(), "{context}: the node exited with {status}");
            assert!(
                reports_corruption(&log, segment),
                "{context}: the corruption was not reported: {log}"
            );
            return true;
        }
        let mut writers = self.writers.clone();
        if log.contains("discarding a torn commit at the end of the WAL") {
            // The node discarded the WAL's last commit, which may have been acknowledged. That
            // commit contains at most the last write of each writer, so allow those writes to be
            // missing.
            writers.iter_mut().for_each(|writer| writer.ledger.undo_last_ack());
        }
        assert_no_violations(context, &verify_all_keys(&self.node, &mut writers, Level::Quorum));
        false
    }
}

/// Returns whether the server log reports corruption in `segment`, or in an adjacent segment if
/// this one was deleted.
fn reports_corruption(log: &str, segment: &str) -> bool {
    let number = u64::from_str_radix(segment, 16).expect("a segment's name");
    let is_reported = |number: u64| {
        let location = format!("(WAL segment {number:016x}, offset ");
        log.lines().any(|line| line.contains("the WAL is corrupt: ") && line.contains(&location))
    };
    (number.saturating_sub(1)..=number + 1).any(is_reported)
}

/// Corrupts a random segment. Returns its name and a description of the corruption.
fn corrupt_segment(dir: &Path, rng: &mut SimRng) -> (String, String) {
    let mut segments: Vec<PathBuf> = fs::read_dir(dir)
        .expect("the WAL directory")
        .map(|entry| entry.expect("an entry").path())
        .filter(|path| path.extension().is_some_and(|extension| extension == "log"))
        .collect();
    segments.sort();
    let path = &segments[rng.random_index(segments.len())];
    let name = path.file_stem().expect("a name").to_string_lossy().into_owned();
    let bytes = fs::read(path).expect("a segment");
    let used = bytes.iter().rposition(|byte| *byte != 0).map_or(1, |last| last + 1);
    // In 80% of the cases, corrupt the part of the segment that contains records rather than its
    // zero-filled remainder.
    let offset =
        if rng.chance(800) { rng.random_index(used) } else { rng.random_index(bytes.len()) };
    let file = File::options().write(true).open(path).expect("a segment");
    let description = match rng.random_index(5) {
        0 | 1 => {
            let bit = rng.random_index(8);
            file.write_all_at(&[bytes[offset] ^ 1 << bit], offset as u64).expect("written");
            format!("bit {bit} flipped in byte {offset} ({used} bytes used)")
        }
        2 => {
            file.set_len(offset as u64).expect("truncated");
            format!("truncated to {offset} bytes")
        }
        3 if segments.len() > 1 => {
            fs::remove_file(path).expect("removed");
            format!("removed, one of {}", segments.len())
        }
        _ => {
            let garbage: Vec<u8> = (0..rng.between(2, 200)).map(|_| rng.next() as u8).collect();
            file.write_all_at(&garbage, offset as u64).expect("written");
            format!("{} bytes of garbage at {offset} ({used} bytes used)", garbage.len())
        }
    };
    (name, description)
}
