//! Marker files in the engine directory, which record what the engine's own files must contain.
//!
//! **The checkpoint marker** describes the last durable checkpoint. An engine that opens with less
//! than that has lost data. The marker is overwritten in place, so that a checkpoint needs no free
//! space. It has two copies, of which a crash can tear only one.
//!
//! **The corruption marker** records corruption that was found while the node was running. It makes
//! the next start salvage the engine.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;

use coterie_core::codec::{Format, Reader, codec_structs};
use coterie_core::types::{KeyspaceId, KeyspacePartition, Lsn, PartitionId};

use super::guard::is_corruption;
use crate::disk::sync_dir;
use crate::files::{copy_names, load_either_copy};
use crate::lsm::prefixes::{Prefixes, TreeCheckpoint};

pub(super) const CHECKPOINT_MARKER_FILE: &str = "checkpoint-mark";
const CORRUPTION_MARKER_FILE: &str = "damage-found";

const FORMAT: Format = Format { name: "the checkpoint marker", version: 1 };

/// What a drop applies to: one partition, or with `None` the whole keyspace.
pub(crate) type DropScope = (KeyspaceId, Option<PartitionId>);

/// The contents of the checkpoint marker. The default describes an empty engine.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Checkpoint {
    /// The engine has all changes up to this WAL position.
    pub(crate) lsn: Lsn,
    /// sled only: increases with each checkpoint.
    pub(crate) number: u64,
    /// sled only: the digest of each partition that has rows.
    pub(crate) digests: BTreeMap<KeyspacePartition, u64>,
    /// sled only: the generation that the last drop of each keyspace or partition has started.
    pub(crate) generations: BTreeMap<DropScope, u32>,
    /// LSM only: the state of each tree.
    pub(crate) trees: Vec<TreeCheckpoint>,
}

/// The marker of 0.1.0-rc.1. A current marker never decodes as one, because bytes would remain.
struct LegacyCheckpoint {
    lsn: Lsn,
    number: u64,
    digests: BTreeMap<KeyspacePartition, u64>,
    /// The key prefixes in the single LSM tree.
    keyspaces: BTreeMap<KeyspaceId, u64>,
}

codec_structs! {
    Checkpoint { lsn, number, digests, generations, trees }
    LegacyCheckpoint { lsn, number, digests, keyspaces }
}

impl From<LegacyCheckpoint> for Checkpoint {
    fn from(LegacyCheckpoint { lsn, number, digests, keyspaces }: LegacyCheckpoint) -> Checkpoint {
        let mut checkpoint = Checkpoint { lsn, number, digests, ..Checkpoint::default() };
        if !keyspaces.is_empty() {
            let prefixes = Prefixes { keyspaces, ..Prefixes::default() };
            checkpoint.trees.push(TreeCheckpoint { next_seqno: 0, prefixes });
        }
        checkpoint
    }
}

impl Checkpoint {
    /// Reads the newest intact copy of the marker in `dir`, if there is one.
    pub(crate) fn load(dir: &Path) -> io::Result<Option<Checkpoint>> {
        let load = |name: &str| match fs::read(dir.join(name)) {
            Err(error) if is_corruption(&error) => Ok(None),
            read => read.map(|bytes| Checkpoint::decode(&bytes)),
        };
        load_either_copy(CHECKPOINT_MARKER_FILE, load, |second, first| {
            second.progress() > first.progress()
        })
    }

    /// Returns a value that increases from one checkpoint to the next.
    fn progress(&self) -> impl Ord {
        (self.lsn, self.number, self.trees.iter().map(|tree| tree.next_seqno).sum::<u64>())
    }

    /// Writes and syncs both copies of the marker. The data that it describes must be durable.
    pub(crate) fn store(&self, dir: &Path) -> io::Result<()> {
        let mut bytes = FORMAT.encode(self).to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        for name in copy_names(CHECKPOINT_MARKER_FILE) {
            let path = dir.join(name);
            let mut file = File::options().write(true).create(true).truncate(false).open(path)?;
            file.write_all(&bytes)?;
            file.set_len(bytes.len() as u64)?;
            file.sync_data()?;
        }
        Ok(())
    }

    fn decode(bytes: &[u8]) -> Option<Checkpoint> {
        let (body, checksum) = bytes.split_last_chunk()?;
        if crc32c::crc32c(body) != u32::from_be_bytes(*checksum) {
            return None;
        }
        let legacy = FORMAT.decode::<LegacyCheckpoint>(Reader::new(body));
        legacy.map(Checkpoint::from).or_else(|_| FORMAT.decode(Reader::new(body))).ok()
    }
}

/// Returns the description in the corruption marker, or `None` if there is no marker.
pub(crate) fn recorded_corruption(dir: &Path) -> Option<String> {
    let path = dir.join(CORRUPTION_MARKER_FILE);
    path.exists().then(|| fs::read_to_string(path).unwrap_or_default())
}

/// Writes the corruption marker, unless it exists. A failure is only logged, because the corruption
/// will be found again.
pub(crate) fn record_corruption(dir: &Path, detail: &str) {
    let write = || {
        let mut file = File::create_new(dir.join(CORRUPTION_MARKER_FILE))?;
        file.write_all(detail.as_bytes())?;
        file.sync_all()?;
        sync_dir(dir)
    };
    if let Err(error) = write()
        && error.kind() != io::ErrorKind::AlreadyExists
    {
        tracing::error!(%error, detail, "cannot record that the storage engine is corrupt");
    }
}

/// Removes the corruption marker, if there is one.
pub(crate) fn clear_corruption(dir: &Path) -> io::Result<()> {
    match fs::remove_file(dir.join(CORRUPTION_MARKER_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_survives_the_corruption_of_one_copy() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(Checkpoint::load(dir.path()).unwrap(), None);
        let digests = [((KeyspaceId(1), PartitionId(2)), u64::MAX)].into();
        Checkpoint { digests, ..Checkpoint::default() }.store(dir.path()).unwrap();
        let shorter = Checkpoint { lsn: Lsn(77), ..Checkpoint::default() };
        shorter.store(dir.path()).unwrap();
        let path = dir.path().join(CHECKPOINT_MARKER_FILE);
        let intact = fs::read(&path).unwrap();
        for bit in 0..intact.len() * 8 {
            let mut corrupt = intact.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            fs::write(&path, corrupt).unwrap();
            assert_eq!(Checkpoint::load(dir.path()).unwrap().as_ref(), Some(&shorter), "bit {bit}");
        }
    }

    #[test]
    fn marker_without_generations_is_readable() {
        let checkpoint = Checkpoint { lsn: Lsn(77), number: 3, ..Checkpoint::default() };
        let maps = (checkpoint.digests.clone(), BTreeMap::<KeyspaceId, u64>::new());
        let mut bytes = FORMAT.encode(&((checkpoint.lsn, checkpoint.number), maps)).to_vec();
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        assert_eq!(Checkpoint::decode(&bytes), Some(checkpoint));
    }

    #[test]
    fn first_recorded_corruption_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(recorded_corruption(dir.path()), None);
        record_corruption(dir.path(), "a page is gone");
        record_corruption(dir.path(), "another is too");
        assert_eq!(recorded_corruption(dir.path()).unwrap(), "a page is gone");
    }
}
