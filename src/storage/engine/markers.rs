//! Marker files in the engine directory, which let the next startup detect that the engine has lost
//! data or is corrupt. Such an engine is quarantined: its directory is moved aside, and the node
//! copies its data back from other replicas.
//!
//! **The checkpoint marker** holds the LSN of the last durable checkpoint. It is needed because
//! sled treats corruption in its log as the end of the log, and silently discards what follows. The
//! engine writes its applied LSN after the rows, so discarding rows also rolls back the applied
//! LSN. An engine that opens with a lower LSN than the marker has therefore lost data. The marker
//! fits in one sector and is overwritten in place after each checkpoint. A torn or corrupt marker
//! only causes a warning, because it does not mean that the engine is corrupt.
//!
//! **The corruption marker** records corruption that was found while the node was running. Opening
//! a large engine reads only a small part of its files, so without the marker a restarted node
//! could appear healthy until it read the corrupt data again.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use coterie_core::types::Lsn;

use crate::disk::sync_dir;

const CHECKPOINT_MARKER_FILE: &str = "checkpoint-mark";
const CORRUPTION_MARKER_FILE: &str = "damage-found";

/// The marker files in an engine's directory. They record the engine's last checkpoint and any
/// detected corruption.
#[derive(Debug)]
pub(super) struct EngineMarkerFiles {
    dir: PathBuf,
}

impl EngineMarkerFiles {
    pub(super) fn in_dir(dir: &Path) -> Self {
        EngineMarkerFiles { dir: dir.to_owned() }
    }

    /// Returns the LSN of the last checkpoint, or `None` if the marker is missing or unreadable.
    pub(super) fn read_checkpoint_lsn(&self) -> io::Result<Option<Lsn>> {
        let path = self.dir.join(CHECKPOINT_MARKER_FILE);
        let Some(bytes) = read_if_exists(&path)? else { return Ok(None) };
        let lsn = decode_checkpoint_marker(&bytes);
        if lsn.is_none() {
            tracing::warn!(path = %path.display(),
                "ignoring an unreadable checkpoint marker; this startup cannot check whether the \
                 storage engine has lost data"
            );
        }
        Ok(lsn)
    }

    /// Writes and syncs the checkpoint marker file, which records that the engine has durably
    /// stored all changes up to `lsn`.
    pub(super) fn record_checkpoint(&self, lsn: Lsn) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let mut file = options.open(self.dir.join(CHECKPOINT_MARKER_FILE))?;
        file.write_all(&encode_checkpoint_marker(lsn))?;
        file.sync_data()
    }

    /// Returns the description stored in the corruption marker file, or `None` if no corruption has
    /// been recorded.
    pub(super) fn read_corruption_marker(&self) -> io::Result<Option<String>> {
        let contents = read_if_exists(&self.dir.join(CORRUPTION_MARKER_FILE))?;
        Ok(contents.map(|contents| String::from_utf8_lossy(&contents).into_owned()))
    }

    /// Writes and syncs a marker file that describes the corruption, so that the engine is
    /// quarantined at the next startup. An existing marker is kept.
    ///
    /// A failure to write the marker is only logged, because the caller receives the corruption
    /// error anyway.
    pub(super) fn record_corruption(&self, detail: &str) {
        let write = || {
            let mut file = File::create_new(self.dir.join(CORRUPTION_MARKER_FILE))?;
            file.write_all(detail.as_bytes())?;
            file.sync_all()?;
            sync_dir(&self.dir)
        };
        match write() {
            Ok(()) => tracing::error!(
                dir = %self.dir.display(), detail,
                "storage engine is corrupt and will be quarantined at the next startup; restart \
                 the node so that it refills from its replicas"
            ),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => tracing::error!(%error, detail,
                "storage engine is corrupt, but the marker file that records this could not be \
                 written; the engine may not be quarantined at the next startup"
            ),
        }
    }
}

fn read_if_exists(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

/// The start of a checkpoint marker: the magic number and the format version.
const HEADER: &[u8] = b"COTR-CKP\x01";

/// Encodes a checkpoint marker: the header, the LSN and a CRC32C.
fn encode_checkpoint_marker(lsn: Lsn) -> Vec<u8> {
    let mut bytes = [HEADER, &lsn.0.to_be_bytes()].concat();
    bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
    bytes
}

fn decode_checkpoint_marker(bytes: &[u8]) -> Option<Lsn> {
    let lsn = Lsn(u64::from_be_bytes(*bytes.strip_prefix(HEADER)?.first_chunk()?));
    (bytes == encode_checkpoint_marker(lsn)).then_some(lsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_marker_is_read_back_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let markers = EngineMarkerFiles::in_dir(dir.path());
        assert_eq!(markers.read_checkpoint_lsn().unwrap(), None);
        for lsn in [Lsn(3), Lsn(u64::MAX)] {
            markers.record_checkpoint(lsn).unwrap();
            assert_eq!(markers.read_checkpoint_lsn().unwrap(), Some(lsn));
        }
    }

    #[test]
    fn corrupt_checkpoint_marker_is_ignored() {
        let valid = encode_checkpoint_marker(Lsn(77));
        for bit in 0..valid.len() * 8 {
            let mut corrupt = valid.clone();
            corrupt[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(decode_checkpoint_marker(&corrupt), None, "bit {bit}");
        }
        assert_eq!(decode_checkpoint_marker(&valid[..valid.len() - 1]), None);
    }

    #[test]
    fn first_recorded_corruption_is_kept() {
        let dir = tempfile::tempdir().unwrap();
        let markers = EngineMarkerFiles::in_dir(dir.path());
        assert_eq!(markers.read_corruption_marker().unwrap(), None);
        markers.record_corruption("a page is gone");
        markers.record_corruption("another is too");
        assert_eq!(
            EngineMarkerFiles::in_dir(dir.path()).read_corruption_marker().unwrap().unwrap(),
            "a page is gone"
        );
    }
}
