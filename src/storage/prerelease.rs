//! Detects a data directory that was written by a build from before the first release.
//!
//! Those builds used other formats, which this binary cannot read. Recovery would mistake their
//! files for corrupt ones, and quarantine or replace them. [`check_data_dir`] must therefore run
//! before anything else opens the directory's files. See decision 0040 in `docs/decisions`.

use std::io::{self, ErrorKind};

use crate::files::Files;
use crate::hint_log::entry::HINTS_DIR;
use crate::wal::WAL_DIR;

/// The name and the first bytes of each pre-release file that has a fixed name.
const FILE_SIGNATURES: [(&str, &[u8]); 11] = [
    ("identity.json", b"{\"format\":"),
    // In format 1, all strong keyspaces shared one Raft group per partition.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":1,"),
    // In format 2, WAL records, hints and Raft commands had encodings of their own.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":2,"),
    // In format 3, the members of sorted sets were part of row keys.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":3,"),
    // In format 4, the digest of a shard did not count the values with a TTL.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":4,"),
    // In format 5, Raft commands and prepared transactions had older encodings.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":5,"),
    // In format 6, counters and sets had keyspaces of their own, and siblings had no expiry.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":6,"),
    // Format 7 predates streams, quotas and discard records.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":7,"),
    // In format 8, all join tokens expired.
    ("identity.json", b"{\"magic\":\"COTR-IDN\",\"format\":8,"),
    ("data-keys", b"CoterKEY"),
    // A format byte, and the high bytes of a big-endian LSN. Both engines wrote this file.
    ("engine/checkpoint-mark", b"\x01\0\0"),
];

/// The subdirectory and the first bytes of each kind of pre-release segment file.
const SEGMENT_SIGNATURES: [(&str, &[u8]); 2] = [(WAL_DIR, b"CoterWAL"), (HINTS_DIR, b"CoterHNT")];

/// The reason why [`check_data_dir`] rejected a data directory.
#[derive(Debug, thiserror::Error)]
pub enum DataDirFormatError {
    /// A file has a pre-release format.
    #[error(
        "{file} was written by a pre-release build of Coterie, whose formats this version cannot \
         read; no data was changed. Take a backup with the build that wrote it, start a new \
         cluster with empty data directories, and restore from the backup"
    )]
    Prerelease {
        /// The name of the file, relative to the data directory.
        file: String,
    },
    /// A file or subdirectory cannot be read.
    #[error("failed to check the format of {file}: {source}")]
    Io {
        /// The name of the file or subdirectory, relative to the data directory.
        file: String,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Checks that no file in a data directory has a pre-release format. Writes nothing.
///
/// Every kind of file is checked, so that a directory is also rejected if some of its files are
/// missing or corrupt.
///
/// # Errors
/// Fails if a file has a pre-release format or cannot be read.
pub fn check_data_dir(files: &dyn Files) -> Result<(), DataDirFormatError> {
    for (name, signature) in FILE_SIGNATURES {
        check_file(files, name.to_owned(), signature)?;
    }
    for (dir, signature) in SEGMENT_SIGNATURES {
        let io_error = |source| DataDirFormatError::Io { file: dir.to_owned(), source };
        for name in files.list(dir).map_err(io_error)? {
            check_file(files, format!("{dir}/{name}"), signature)?;
        }
    }
    Ok(())
}

/// Fails if `file` exists and starts with `signature`.
fn check_file(files: &dyn Files, file: String, signature: &[u8]) -> Result<(), DataDirFormatError> {
    let mut start = vec![0; signature.len()];
    match files.open(&file).and_then(|handle| handle.read_at(0, &mut start)) {
        Ok(length) if start[..length] == *signature => Err(DataDirFormatError::Prerelease { file }),
        Err(source) if source.kind() != ErrorKind::NotFound => {
            Err(DataDirFormatError::Io { file, source })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::files::testing::MemoryFiles;

    fn check_dir_with_file(name: &str, contents: &[u8]) -> Result<(), DataDirFormatError> {
        let files = MemoryFiles::default();
        files.create(name).unwrap().write_at(0, contents).unwrap();
        check_data_dir(&files)
    }

    #[test]
    fn any_single_prerelease_file_is_detected() {
        let cases: [(&str, &[u8]); 12] = [
            ("identity.json", br#"{"magic":"COTR-IDN","format":7,"crc32c":"#),
            ("identity.json", br#"{"magic":"COTR-IDN","format":6,"crc32c":"#),
            ("identity.json", br#"{"magic":"COTR-IDN","format":5,"crc32c":"#),
            ("identity.json", br#"{"magic":"COTR-IDN","format":4,"crc32c":"#),
            ("identity.json", br#"{"magic":"COTR-IDN","format":3,"crc32c":"#),
            ("identity.json", br#"{"magic":"COTR-IDN","format":2,"crc32c":"#),
            ("identity.json", br#"{"magic":"COTR-IDN","format":1,"crc32c":"#),
            ("identity.json", br#"{"format":1,"crc32c":"#),
            ("data-keys", b"CoterKEY\x01\0\0\0"),
            ("engine/checkpoint-mark", b"\x01\0\0\0\0\0\0\0\x2a"),
            ("wal/0000000000000001.log", b"CoterWAL\x01\0\0\0"),
            ("hints/0000000000000002-0000000000000001.hints", b"CoterHNT\x02\0\0\0"),
        ];
        for (name, contents) in cases {
            let error = check_dir_with_file(name, contents).unwrap_err();
            assert!(
                matches!(&error, DataDirFormatError::Prerelease { file } if file == name),
                "{error}"
            );
        }
    }

    #[test]
    fn current_truncated_and_missing_files_are_accepted() {
        check_data_dir(&MemoryFiles::default()).unwrap();
        check_dir_with_file("wal/0000000000000001.log", b"COTR-WAL\x01\0\0\0").unwrap();
        check_dir_with_file("engine/checkpoint-mark", b"\x01").unwrap();
    }
}
