//! Notes that an engine keeps beside its library's files, for its next opening.
//!
//! **How far the last durable checkpoint reached.** sled takes a damaged spot in its log for the
//! end of the log and goes on without what followed. The rows are then gone silently, but so is the
//! applied LSN that was written after them: an engine that opens with a lower one than the note
//! says has lost data, and is set aside. The note is one sector, written in place after the
//! checkpoint. A torn or damaged note is worth a warning and proves nothing about the engine.
//!
//! **That damage was found while the engine ran.** Opening reads little of a large engine, so it
//! may succeed on files in which a later read met damage. Started anew, the node would then be well
//! until it came upon the same place again. With the note, the next opening sets the directory
//! aside, and the node refills.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use crate::storage::disk::sync_dir;
use crate::types::Lsn;

const CHECKPOINT_MARK: &str = "checkpoint-mark";
const DAMAGE_FOUND: &str = "damage-found";

#[derive(Debug)]
pub(super) struct Notes {
    dir: PathBuf,
}

impl Notes {
    pub(super) fn in_dir(dir: &Path) -> Self {
        Notes { dir: dir.to_owned() }
    }

    /// Everything up to which LSN was durable; `None` without a readable note.
    pub(super) fn checkpoint(&self) -> io::Result<Option<Lsn>> {
        let path = self.dir.join(CHECKPOINT_MARK);
        let Some(bytes) = read(&path)? else { return Ok(None) };
        let lsn = parse(&bytes);
        if lsn.is_none() {
            tracing::warn!(path = %path.display(), "engine's checkpoint mark is unreadable");
        }
        Ok(lsn)
    }

    /// Notes, durably, that everything up to an LSN is durable.
    pub(super) fn note_checkpoint(&self, lsn: Lsn) -> io::Result<()> {
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(false);
        let mut file = options.open(self.dir.join(CHECKPOINT_MARK))?;
        file.write_all(&format(lsn))?;
        file.sync_data()
    }

    /// The damage that was noted, if any was.
    pub(super) fn damage(&self) -> io::Result<Option<String>> {
        let noted = read(&self.dir.join(DAMAGE_FOUND))?;
        Ok(noted.map(|noted| String::from_utf8_lossy(&noted).into_owned()))
    }

    /// Notes damage, durably; the first note stays. That it cannot be written is logged: the error
    /// that it is about goes to the caller anyway.
    pub(super) fn note_damage(&self, detail: &str) {
        let write = || {
            let mut file = File::create_new(self.dir.join(DAMAGE_FOUND))?;
            file.write_all(detail.as_bytes())?;
            file.sync_all()?;
            sync_dir(&self.dir)
        };
        match write() {
            Ok(()) => tracing::error!(
                dir = %self.dir.display(), detail,
                "engine is damaged; it will be set aside at the next start"
            ),
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
            Err(error) => tracing::error!(%error, detail, "cannot note that the engine is damaged"),
        }
    }
}

fn read(path: &Path) -> io::Result<Option<Vec<u8>>> {
    match std::fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        read => read.map(Some),
    }
}

const FORMAT: u8 = 1;
const BYTES: usize = 13;

fn format(lsn: Lsn) -> [u8; BYTES] {
    let mut bytes = [0; BYTES];
    bytes[0] = FORMAT;
    bytes[1..9].copy_from_slice(&lsn.0.to_be_bytes());
    let checksum = crc32c::crc32c(&bytes[..9]);
    bytes[9..].copy_from_slice(&checksum.to_be_bytes());
    bytes
}

fn parse(bytes: &[u8]) -> Option<Lsn> {
    let lsn = Lsn(u64::from_be_bytes(*bytes.get(1..)?.first_chunk()?));
    (bytes == format(lsn)).then_some(lsn)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mark_is_read_back_and_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let notes = Notes::in_dir(dir.path());
        assert_eq!(notes.checkpoint().unwrap(), None);
        for lsn in [Lsn(3), Lsn(u64::MAX)] {
            notes.note_checkpoint(lsn).unwrap();
            assert_eq!(notes.checkpoint().unwrap(), Some(lsn));
        }
    }

    #[test]
    fn a_damaged_mark_is_no_mark() {
        let sound = format(Lsn(77));
        for bit in 0..BYTES * 8 {
            let mut damaged = sound;
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse(&damaged), None, "bit {bit}");
        }
        assert_eq!(parse(&sound[..BYTES - 1]), None);
    }

    #[test]
    fn the_first_damage_noted_is_what_opening_hears() {
        let dir = tempfile::tempdir().unwrap();
        let notes = Notes::in_dir(dir.path());
        assert_eq!(notes.damage().unwrap(), None);
        notes.note_damage("a page is gone");
        notes.note_damage("another is too");
        assert_eq!(Notes::in_dir(dir.path()).damage().unwrap().unwrap(), "a page is gone");
    }
}
