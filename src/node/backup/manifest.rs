//! The layout and metadata of a backup.
//!
//! ```text
//! NAME/begun.json                               a Manifest without parts, written first
//! NAME/users.json                               users and their roles, without tokens
//! NAME/manifest.json                            written last; marks the backup as complete
//! NAME/parts/KEYSPACE.PARTITION.json            a BackupPart, written after all its chunks
//! NAME/rows/KEYSPACE.PARTITION.ATTEMPT.NUMBER   a chunk of rows
//! ```
//!
//! By default, `NAME` is the start time followed by random digits, as in `20261223t005403z-4f09c1`.
//! An interrupted backup can be resumed under the same name, and keeps the parts that were already
//! written.

use std::collections::BTreeSet;

use coterie_core::system::keyspace::Keyspace;
use coterie_core::types::{LogIndex, ReplicaId, Sha256};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backup::Backup;
use crate::backup::encryption::{BackupFileError, BackupKeys};

/// The format version of the backup files that this binary writes. Version 1 was used only before
/// the first release.
pub(crate) const BACKUP_FORMAT: u32 = 2;

/// Describes one backup and all its parts. A part is the copy of one partition of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The summary that is shown when backups are listed.
    #[serde(rename = "head")]
    pub(crate) summary: Backup,
    /// A random ID that distinguishes two backups started concurrently under the same name.
    #[serde(rename = "mark")]
    pub(crate) random_id: u64,
    /// The keyspaces that the user requested to back up. An empty set means all keyspaces.
    #[serde(rename = "asked")]
    pub(crate) requested_keyspaces: BTreeSet<String>,
    pub(crate) keyspaces: Vec<BackupKeyspace>,
    pub(crate) parts: Vec<BackupPart>,
}

/// The definition of a backed-up keyspace, from which a restore recreates it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupKeyspace {
    pub(crate) keyspace: Keyspace,
    /// The Raft log index that identifies the most recent restore into this keyspace, or `None` if
    /// there has been no restore.
    ///
    /// Restored rows keep their original timestamps, so an incremental backup would not see them as
    /// changes. A backup taken before the restore therefore cannot be the base of an incremental
    /// backup taken after it.
    #[serde(rename = "restored")]
    pub(crate) last_restore: Option<LogIndex>,
    /// If a restore into this keyspace was still unfinished when this backup was taken, the name of
    /// the backup that was being restored.
    #[serde(rename = "lacks")]
    pub(crate) restoring_from: Option<String>,
}

/// The backup of one partition of one keyspace, written by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupPart {
    pub(crate) keyspace: String,
    pub(crate) partition: u16,
    /// For an incremental part, the starting point: the part contains only the rows that changed
    /// after this point. `None` if the part is a full copy of the partition.
    ///
    /// The value is a timestamp in a quorum keyspace, and a revision (the position in the
    /// partition's Raft history) in a strong keyspace.
    pub(crate) since: Option<u64>,
    /// The point in time up to which this part contains the partition's writes.
    ///
    /// In a quorum keyspace, this is a timestamp: every write acknowledged before that timestamp is
    /// in this part or in its base backups. In a strong keyspace, this is the revision (the
    /// position in the partition's Raft history) at which the part is consistent.
    pub(crate) through: u64,
    /// Identifies the generation of the partition's Raft group when this part was copied. A forced
    /// recovery, which restarts a group that has lost its majority, begins a new Raft history
    /// called a generation. The value is the ID of the replica that started the most recent forced
    /// recovery.
    ///
    /// `None` if the group has never had a forced recovery, if the keyspace is a quorum keyspace,
    /// or if an older version of Coterie wrote the part.
    #[serde(rename = "life")]
    pub(crate) generation: Option<ReplicaId>,
    pub(crate) rows: u64,
    #[serde(rename = "pieces")]
    pub(crate) chunks: Vec<BackupChunk>,
}

/// Describes one chunk file of rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BackupChunk {
    /// The file name, relative to the backup's directory.
    pub(crate) file: String,
    /// The size of the file as stored, after compression and encryption.
    pub(crate) bytes: u64,
    /// The hash of the file as stored, after compression and encryption.
    pub(crate) sha256: Sha256,
    pub(crate) rows: u64,
}

/// Returns the name of a part's metadata file, relative to the backup's directory.
pub(crate) fn part_metadata_file_name(keyspace: &str, partition: u16) -> String {
    format!("parts/{keyspace}.{partition}.json")
}

/// Encodes a document, such as a [`Manifest`] or a [`BackupPart`], as JSON with a format version,
/// and encrypts it if there is a key. `name` is the full object name, including the backup's
/// directory.
pub(crate) fn encode_document(
    document: &Value,
    name: &str,
    keys: &BackupKeys,
    random: impl Fn() -> u64,
) -> Vec<u8> {
    let file = json!({ "format": BACKUP_FORMAT, "document": document });
    keys.encrypt(name, file.to_string().into_bytes(), random)
}

/// Decodes a document that [`encode_document`] encoded for the object `name`.
pub(crate) fn decode_document<T: DeserializeOwned>(
    name: &str,
    file: Vec<u8>,
    keys: &BackupKeys,
) -> Result<T, BackupFileError> {
    let file = serde_json::from_slice(&keys.decrypt(name, file)?);
    let mut file: Value = file.map_err(|_| BackupFileError::Corrupt)?;
    let found = file["format"].as_u64().and_then(|format| u32::try_from(format).ok());
    match found {
        None => Err(BackupFileError::NotABackupFile),
        Some(BACKUP_FORMAT) => {
            serde_json::from_value(file["document"].take()).map_err(|_| BackupFileError::Corrupt)
        }
        Some(found) => Err(BackupFileError::UnsupportedFormat { found, supported: BACKUP_FORMAT }),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::sealing::SecretKey;

    use super::*;
    use crate::backup::catalog::RepositoryError;

    fn sample_part() -> BackupPart {
        let file = "rows/orders.3.1.0".to_owned();
        let chunk = BackupChunk { file, bytes: 5, sha256: Sha256::digest(b"rows"), rows: 2 };
        let keyspace = "orders".to_owned();
        let since = Some(u64::MAX - 1);
        let through = u64::MAX;
        let generation = Some(ReplicaId(7));
        BackupPart {
            keyspace,
            partition: 3,
            since,
            through,
            generation,
            rows: 2,
            chunks: vec![chunk],
        }
    }

    #[test]
    fn backup_document_round_trips_through_encoding() {
        let document = json!(sample_part());
        let name = "b/parts/orders.3.json";
        for keys in [BackupKeys::default(), BackupKeys(vec![SecretKey::new(&[1; 32])])] {
            let file = encode_document(&document, name, &keys, || 9);
            assert_eq!(decode_document(name, file, &keys), Ok(sample_part()));
        }
    }

    #[test]
    fn invalid_document_error_names_the_file() {
        let read = |text: &str| {
            let read = decode_document::<BackupPart>("b/x", text.into(), &BackupKeys::default());
            RepositoryError::File { name: "b/x".to_owned(), cause: read.unwrap_err() }.to_string()
        };
        let corrupt = "b/x is corrupt and cannot be decoded; use another backup";
        assert_eq!(read("{"), corrupt);
        assert_eq!(read("[]"), "b/x is not a Coterie backup file");
        assert_eq!(read(r#"{"format":2}"#), corrupt);
        for other in [1, 3] {
            let expected =
                format!("b/x has format version {other}, but this binary supports only version 2");
            assert_eq!(read(&format!(r#"{{"format":{other},"name":"b"}}"#)), expected);
        }
    }
}
