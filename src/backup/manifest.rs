//! The facts of a backup that its files state of themselves.
//!
//! ```text
//! NAME/begun.json                               a Manifest without parts, written first
//! NAME/users.json                               users and their roles, without tokens
//! NAME/manifest.json                            written last: a backup without it is not complete
//! NAME/parts/KEYSPACE.PARTITION.json            a Part, written once all its pieces are there
//! NAME/rows/KEYSPACE.PARTITION.ATTEMPT.NUMBER   a Piece: rows
//! ```
//!
//! `NAME` is the moment at which the backup began and some random digits, as in
//! `20261223t005403z-4f09c1`, unless somebody chose another. A backup that was broken off goes on
//! under its name: parts that are there stay.

use std::collections::BTreeSet;

use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::backup::Backup;
use crate::backup::encryption::{BackupKeys, Fault};
use crate::protocol::system::keyspace::Keyspace;
use crate::types::{LogIndex, ReplicaId, Sha256};

/// The version of all files of a backup that this program writes. The first was that of builds from
/// before the first release.
pub(crate) const BACKUP_FORMAT: u32 = 2;

/// One whole backup.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Manifest {
    /// The backup as it is listed.
    pub(crate) head: Backup,
    /// A random number. Two nodes that begin a backup under one name at once differ in it.
    pub(crate) mark: u64,
    /// The keyspaces that were asked for; all of them when empty.
    pub(crate) asked: BTreeSet<String>,
    pub(crate) keyspaces: Vec<KeyspaceCopy>,
    pub(crate) parts: Vec<Part>,
}

/// A keyspace as it was, so that it can be created again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyspaceCopy {
    pub(crate) keyspace: Keyspace,
    /// Its last restoration. A backup from before that one lacks rows with old stamps.
    pub(crate) restored: Option<LogIndex>,
    /// The backup from which not all of its rows were restored yet.
    pub(crate) lacks: Option<String>,
}

/// One partition of one keyspace, written by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Part {
    pub(crate) keyspace: String,
    pub(crate) partition: u16,
    /// The rows that were changed after this stamp (a revision, in a strong keyspace) are in it;
    /// `None` for all rows.
    pub(crate) since: Option<u64>,
    /// Quorum keyspaces: a stamp such that every write which was acknowledged before it is in the
    /// part or those that it adds to. Strong ones: the revision at which the part is exact.
    pub(crate) through: u64,
    /// Strong keyspaces: the replica that began the life in which the group was copied. `None` in
    /// the first life, and in parts of earlier programs.
    pub(crate) life: Option<ReplicaId>,
    pub(crate) rows: u64,
    pub(crate) pieces: Vec<Piece>,
}

/// One file of rows.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Piece {
    /// Its name below that of the backup.
    pub(crate) file: String,
    pub(crate) bytes: u64,
    /// Of the file as it lies there.
    pub(crate) sha256: Sha256,
    pub(crate) rows: u64,
}

/// The name of the file that describes a part, below that of the backup.
pub(crate) fn part_file(keyspace: &str, partition: u16) -> String {
    format!("parts/{keyspace}.{partition}.json")
}

/// The file of a document, such as a [`Manifest`] or a [`Part`]: JSON that names its format. With a
/// key it is encrypted. `name` is its whole name, that of the backup included.
pub(crate) fn encode(
    document: &Value,
    name: &str,
    keys: &BackupKeys,
    random: impl Fn() -> u64,
) -> Vec<u8> {
    let file = json!({ "format": BACKUP_FORMAT, "document": document });
    keys.encrypt(name, file.to_string().into_bytes(), random)
}

/// Reads what [`encode`] has written under this name.
pub(crate) fn decode<T: DeserializeOwned>(
    name: &str,
    file: Vec<u8>,
    keys: &BackupKeys,
) -> Result<T, Fault> {
    let file = serde_json::from_slice(&keys.decrypt(name, file)?);
    let mut file: Value = file.map_err(|_| Fault::Damaged)?;
    let found = file["format"].as_u64().and_then(|format| u32::try_from(format).ok());
    match found {
        None => Err(Fault::Foreign),
        Some(BACKUP_FORMAT) => {
            serde_json::from_value(file["document"].take()).map_err(|_| Fault::Damaged)
        }
        Some(found) => Err(Fault::Format { found, known: BACKUP_FORMAT }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn part() -> Part {
        let file = "rows/orders.3.1.0".to_owned();
        let piece = Piece { file, bytes: 5, sha256: Sha256::of(b"rows"), rows: 2 };
        let keyspace = "orders".to_owned();
        let since = Some(u64::MAX - 1);
        let through = u64::MAX;
        let life = Some(ReplicaId(7));
        Part { keyspace, partition: 3, since, through, life, rows: 2, pieces: vec![piece] }
    }

    #[test]
    fn a_document_survives_its_file() {
        let document = json!(part());
        let name = "b/parts/orders.3.json";
        for keys in [BackupKeys::default(), BackupKeys(vec![[1; 32]])] {
            let file = encode(&document, name, &keys, || 9);
            assert_eq!(decode(name, file, &keys), Ok(part()));
        }
    }

    #[test]
    fn what_is_no_document_is_refused_by_name() {
        let read = |text: &str| {
            let read = decode::<Part>("b/x", text.into(), &BackupKeys::default());
            read.unwrap_err().of("b/x")
        };
        assert_eq!(read("{"), "b/x is damaged");
        assert_eq!(read("[]"), "b/x is another kind of file");
        assert_eq!(read(r#"{"format":2}"#), "b/x is damaged");
        for other in [1, 3] {
            let told = format!("b/x has format {other}, and this program knows format 2");
            assert_eq!(read(&format!(r#"{{"format":{other},"name":"b"}}"#)), told);
        }
    }
}
