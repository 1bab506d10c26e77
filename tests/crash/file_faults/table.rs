//! The kinds of files and faults, and the cases that combine them.

use std::collections::BTreeSet;
use std::path::Path;

use coterie_test_support::rng::SimRng;

use super::fixture::Setup;

/// A kind of file in a data directory. A `*` stands for a hexadecimal name.
pub(super) type FileKind = &'static str;

pub(super) const WAL: FileKind = "wal/*.log";
pub(super) const SLED_DATA: FileKind = "engine/db";
pub(super) const SLED_SNAPSHOT: FileKind = "engine/snap.*";
pub(super) const LSM_TABLE: FileKind = "engine/tree-*/tables/*";
pub(super) const LSM_MANIFESTS: [FileKind; 2] = ["engine/tree-*/current", "engine/tree-*/v*"];
pub(super) const FILES_WITH_ROWS: [FileKind; 3] = [WAL, SLED_DATA, LSM_TABLE];

/// The files of a node with a certificate from the cluster's CA.
pub(super) const KEY_FILES: [FileKind; 4] =
    ["keys/node.pem", "keys/ca.pem", "keys/ca.key", "keys/seeds"];

/// Returns the kinds of files that a node has.
pub(super) fn file_kinds(setup: Setup) -> Vec<FileKind> {
    let mut kinds = vec![
        "LOCK",
        "identity.json",
        "identity.json.copy",
        WAL,
        "wal/*.new",
        "engine/checkpoint-mark",
        "engine/checkpoint-mark.copy",
    ];
    kinds.extend(match setup.engine {
        "sled" => [SLED_DATA, SLED_SNAPSHOT, "engine/conf"],
        _ => [LSM_TABLE, LSM_MANIFESTS[0], LSM_MANIFESTS[1]],
    });
    if setup.is_encrypted {
        kinds.extend(["data-keys", "data-keys.copy"]);
    }
    if setup.nodes > 1 {
        kinds.extend(["hints/*.hints", "raft-archive/*"]);
    }
    kinds
}

/// Returns whether the relative path `file` is of the given kind.
pub(super) fn is_of_kind(file: &Path, kind: FileKind) -> bool {
    let mut components = file.iter().zip(kind.split('/'));
    file.iter().count() == kind.split('/').count()
        && components.all(|(name, pattern)| matches_pattern(&name.to_string_lossy(), pattern))
}

fn matches_pattern(name: &str, pattern: &str) -> bool {
    let Some((prefix, suffix)) = pattern.split_once('*') else { return name == pattern };
    let number = name.strip_prefix(prefix).and_then(|rest| rest.strip_suffix(suffix));
    number.is_some_and(|number| number.chars().all(|it| it.is_ascii_hexdigit() || it == '-'))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    FlippedBit,
    ZeroedBlock,
    ReadError,
    Truncation,
    Removal,
    FailedSync,
    FullDisk,
    /// A block has the contents that it had earlier, as after a lost write.
    StaleBlock,
    /// A block has the first block of another file, as after a misdirected write.
    MisplacedBlock,
    StaleFile,
    MisplacedFile,
}

impl Fault {
    /// The faults that apply to every kind of file.
    pub(super) const BASIC: [Fault; 7] = [
        Fault::FlippedBit,
        Fault::ZeroedBlock,
        Fault::ReadError,
        Fault::Truncation,
        Fault::Removal,
        Fault::FailedSync,
        Fault::FullDisk,
    ];

    /// Adds the faults that leave valid checksums, unless a file's contents never change. Most files
    /// without rows have a single block.
    fn for_kind(kind: FileKind) -> Vec<Fault> {
        let mut faults = Fault::BASIC.to_vec();
        if FILES_WITH_ROWS.contains(&kind) {
            faults.extend([Fault::StaleBlock, Fault::MisplacedBlock]);
            faults.extend([Fault::StaleFile, Fault::MisplacedFile]);
        } else if ["hints/*.hints", "raft-archive/*"].contains(&kind) {
            faults.extend([Fault::MisplacedBlock, Fault::MisplacedFile]);
        } else if !["LOCK", "wal/*.new", "engine/conf"].contains(&kind) {
            faults.push(Fault::StaleFile);
        }
        faults
    }

    /// Returns whether the fault passes, and leaves the durable data unchanged.
    pub(super) fn is_temporary(self) -> bool {
        matches!(self, Fault::FailedSync | Fault::FullDisk)
    }

    /// Returns whether the fault affects at most one block.
    pub(super) fn is_small(self) -> bool {
        matches!(
            self,
            Fault::FlippedBit
                | Fault::ZeroedBlock
                | Fault::ReadError
                | Fault::StaleBlock
                | Fault::MisplacedBlock
        )
    }
}

/// Where in a file the fault is.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Position {
    /// In a row of this keyspace, which differs for each node, or anywhere in a file without rows.
    Row(&'static str),
    /// Just before the deletes whose tombstones have been reaped.
    Marker,
    Start,
    Random,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Case {
    pub(super) setup: Setup,
    pub(super) kind: FileKind,
    pub(super) fault: Fault,
    pub(super) position: Position,
    /// The number of nodes that have the fault.
    pub(super) victims: usize,
    pub(super) is_running: bool,
}

impl Case {
    /// Returns every pair of the values that the case has in its dimensions.
    fn pairs(&self) -> Vec<String> {
        let values = [
            self.kind.to_owned(),
            format!("{:?}", self.fault),
            format!("{:?}", self.position),
            format!("{} of {}", self.victims, self.setup.nodes),
            format!("running={}", self.is_running),
            self.setup.engine.to_owned(),
            format!("encrypted={}", self.setup.is_encrypted),
        ];
        let mut pairs = Vec::new();
        for (index, first) in values.iter().enumerate() {
            pairs.extend(values[index + 1..].iter().map(|second| format!("{first} {second}")));
        }
        // For the files with rows, the outcome depends on the fault and the victims together.
        if FILES_WITH_ROWS.contains(&self.kind) && Fault::BASIC.contains(&self.fault) {
            pairs.push(format!("{} {} {}", values[0], values[1], values[3]));
        }
        pairs
    }
}

/// Returns every combination of the dimensions.
pub(super) fn all_cases(position: Position) -> Vec<Case> {
    let mut cases = Vec::new();
    for (victims, nodes) in [(1, 1), (1, 3), (3, 3)] {
        for (engine, is_encrypted) in
            [("sled", false), ("sled", true), ("lsm", false), ("lsm", true)]
        {
            let setup = Setup { nodes, engine, is_encrypted };
            for kind in file_kinds(setup) {
                for fault in Fault::for_kind(kind) {
                    let case =
                        |is_running| Case { setup, kind, fault, position, victims, is_running };
                    cases.extend([false, true].map(case));
                }
            }
        }
    }
    cases
}

/// Greedily selects cases until they cover all pairs of values that `candidates` has.
pub(super) fn pairwise(mut candidates: Vec<Case>, rng: &mut SimRng) -> Vec<Case> {
    candidates.sort_by_cached_key(|_| rng.next());
    let pairs = Vec::from_iter(candidates.iter().map(Case::pairs));
    let mut covered = BTreeSet::new();
    let mut selected = Vec::new();
    for min_new_pairs in [16, 8, 4, 2, 1] {
        for (case, pairs) in candidates.iter().zip(&pairs) {
            if pairs.iter().filter(|pair| !covered.contains(pair)).count() >= min_new_pairs {
                covered.extend(pairs);
                selected.push(*case);
            }
        }
    }
    selected
}
