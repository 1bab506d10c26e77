//! The layout and metadata of a backup.
//!
//! ```text
//! NAME/begun.json                               a Manifest without parts, written first
//! NAME/manifest.json                            written last; marks the backup as complete
//! NAME/rows/pack.ATTEMPT                        the small chunks of many parts
//! NAME/rows/KEYSPACE.PARTITION.ATTEMPT.NUMBER   a chunk of rows
//! NAME/bundles/KEYSPACE.PARTITION.ATTEMPT.NUMBER/
//!     NUMBER                                    a chunk of rows
//!     index.json                                the BackupChunk of each chunk in this directory
//! ```
//!
//! In a strong keyspace, `PARTITION` is a shard. Backups of format 1 have no [packs](crate::pack).
//! They have `users.json` and a file in `parts/` for each part instead.
//!
//! A part lists only its first chunks by itself. The others are stored in *bundles*, each of which
//! counts as one file in manifests and listings. Those therefore stay small in a large backup.
//!
//! By default, `NAME` is the start time followed by random digits, as in `20261223t005403z-4f09c1`.
//! An interrupted backup can be resumed under the same name, and keeps the parts that were already
//! written.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::system::keyspace::{Keyspace, MAX_KEYSPACES};
use coterie_core::types::{Epoch, NodeId, ReplicaId, Sha256, Timestamp};
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::Backup;
use crate::encryption::{BackupFileError, BackupKeys};
use crate::history::HistoryId;

/// The format version of the backup files that this binary writes. It also reads all earlier ones.
pub const BACKUP_FORMAT: u32 = 2;

/// Maximum size of a JSON file in a backup. A manifest of this size has space for about 180,000
/// empty parts, or for 32,768 parts with 100 million chunks in total.
pub const MAX_DOCUMENT_BYTES: u64 = 48 << 20;

/// How many chunks of a part are not bundled. A small part needs no more, and so has no index.
const MAX_UNBUNDLED_CHUNKS: usize = 2;

/// Maximum number of chunks in a bundle.
pub const MAX_BUNDLED_CHUNKS: usize = 1024;

/// The start of a pack's name, relative to the backup's directory.
const PACK_PREFIX: &str = "rows/pack.";

/// Name of the file that describes the chunks of a bundle, relative to the bundle's directory.
pub(crate) const INDEX_FILE: &str = "index.json";

/// Maximum number of array elements in a JSON file. No manifest within the size limit has as many.
///
/// The file size limit alone is not enough, because a short element grows tenfold when decoded.
const MAX_DOCUMENT_ELEMENTS: usize = MAX_DOCUMENT_BYTES as usize / 64;

/// Upper bound on the size of a chunk file: 80 MiB of rows, plus what compression and encryption
/// can add.
pub const MAX_CHUNK_FILE_BYTES: u64 = 81 << 20;

/// Upper bound on the number of rows in a chunk, which is full at 16 MiB or less.
const MAX_CHUNK_ROWS: u64 = 16 << 20;

/// Maximum length of a backup name, and of the other names in a backup's summary.
pub const MAX_BACKUP_NAME_BYTES: usize = 64;

/// Name of the file that is written when a backup starts. Like the other file names here, it is
/// relative to the backup's directory.
pub const START_FILE: &str = "begun.json";
/// Name of the file with the users and roles, unless [`Manifest::has_users`] is set.
pub const USERS_FILE: &str = "users.json";
/// Name of the manifest file, which is written last and marks a backup as complete.
pub const MANIFEST_FILE: &str = "manifest.json";

/// The decrypted contents of a JSON file in a backup, apart from its format version.
#[derive(Deserialize)]
pub struct DocumentFile<T> {
    /// The contents.
    pub document: T,
}

/// The summary in a [`Manifest`]. Decoding only this skips the parts without allocating them.
#[derive(Deserialize)]
pub(crate) struct ManifestSummary {
    summary: Backup,
}

impl ManifestSummary {
    /// Returns the summary if it is well-formed and describes the backup called `name`.
    pub(crate) fn validate(self, name: &str) -> Result<Backup, BackupFileError> {
        let Backup { cluster_id, base, keyspaces, error_message: error, .. } = &self.summary;
        let is_valid = error.is_empty()
            && keyspaces.len() <= MAX_KEYSPACES
            && keyspaces.iter().chain([cluster_id]).all(|name| is_valid_name(name))
            && (base.is_empty() || is_valid_name(base));
        if !is_valid {
            return Err(BackupFileError::Corrupt);
        }
        if self.summary.name != name {
            return Err(BackupFileError::Renamed);
        }
        Ok(self.summary)
    }
}

/// Describes one backup and all its parts. A part is the copy of one partition of one keyspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Manifest {
    /// The summary that is shown when backups are listed.
    pub summary: Backup,
    /// A random ID that distinguishes two backups started concurrently under the same name.
    pub random_id: u64,
    /// The `random_id` of the base backup, whose name may be reused after it has been removed.
    /// `None` for a full backup, or if an older version of Coterie wrote the manifest.
    pub base_id: Option<u64>,
    /// The generation in which each member was running when the backup started. A member that has
    /// salvaged files in a later one may have lost rows since.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub member_generations: BTreeMap<NodeId, u64>,
    /// The keyspaces that the user requested to back up. An empty set means all keyspaces.
    pub requested_keyspaces: BTreeSet<String>,
    /// The keyspaces that the backup contains.
    pub keyspaces: Vec<BackupKeyspace>,
    /// The parts of all keyspaces.
    pub parts: Vec<BackupPart>,
    /// Whether the manifest's document also has the field `users`, with the users and roles.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_users: bool,
    /// The state of the base backups when this backup was completed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bases: Option<CheckedChain>,
}

/// The field that a manifest's document has if [`Manifest::has_users`] is set.
#[derive(Deserialize)]
pub struct ManifestUsers<T> {
    /// The users and roles.
    pub users: T,
}

/// Describes a chain of backups that was found to be restorable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckedChain {
    /// A hash of the backups' start times, and of the names and sizes of their files.
    pub digest: Sha256,
    /// An upper bound on the number of chunks and bundles that a restore reads.
    pub chunks: u64,
}

/// The definition of a backed-up keyspace, from which a restore recreates it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupKeyspace {
    /// The keyspace's name and settings.
    pub keyspace: Keyspace,
    /// If a restore into this keyspace was still unfinished when this backup was taken, the name of
    /// the backup that was being restored.
    pub restoring_from: Option<String>,
}

/// The backup of one partition of one keyspace, written by one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupPart {
    /// The name of the keyspace.
    pub keyspace: String,
    /// The number of the partition or shard.
    pub partition: u16,
    /// For an incremental part, the starting point: the part contains only the rows that changed
    /// after this point. `None` if the part is a full copy of the partition.
    ///
    /// The value is a timestamp in a quorum keyspace, and a revision (the position in the
    /// partition's Raft history) in a strong keyspace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<u64>,
    /// The point in time up to which this part contains the partition's writes.
    ///
    /// In a quorum keyspace, this is a timestamp: every write acknowledged before that timestamp is
    /// in this part or in its base backups. In a strong keyspace, this is the revision (the
    /// position in the partition's Raft history) at which the part is consistent.
    pub through: u64,
    /// Identifies the generation of the partition's Raft group when this part was copied. A forced
    /// recovery, which restarts a group that has lost its majority, begins a new Raft history
    /// called a generation. The value is the ID of the replica that started the most recent forced
    /// recovery.
    ///
    /// `None` if the group has never had a forced recovery, if the keyspace is a quorum keyspace,
    /// or if an older version of Coterie wrote the part.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub generation: Option<ReplicaId>,
    /// Identifies the latest accepted loss in the shard when this part was copied, if there was any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loss_id: Option<u64>,
    /// The keyspace's history when the copy started. `None` if an older version of Coterie wrote
    /// the part, which can then be restored but not be built on.
    pub history: Option<HistoryId>,
    /// In a quorum keyspace, the positions after which the next backup reads the journals.
    ///
    /// Invariant: every row that an owner had stored at its position is reflected in this part or
    /// in its base backups.
    #[serde(default, skip_serializing_if = "JournalPositions::is_empty")]
    pub journals: JournalPositions,
    /// In a record keyspace, the latest timestamp of any row in this part or in its base backups.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub latest_update: Option<Timestamp>,
    /// Why this part of a quorum keyspace is a full copy, although it had a base.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub full_copy_reason: Option<FullCopyReason>,
    /// The number of rows in the part.
    pub rows: u64,
    /// The chunks and bundles that hold the rows, in order.
    pub chunks: Vec<BackupChunk>,
}

/// Positions in the journals of a partition's owners.
///
/// They are encoded as the string `MOVE_EPOCH NODE.RUN.SEQUENCE ...`, because a manifest contains
/// them once for each part, and field names would double their size.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct JournalPositions {
    /// The epoch of the partition's latest move. A move can remove rows without a journal entry.
    pub move_epoch: Epoch,
    /// The position of each owner that has one.
    pub owners: BTreeMap<NodeId, JournalPosition>,
}

impl JournalPositions {
    fn is_empty(&self) -> bool {
        self.owners.is_empty()
    }

    fn parse(text: &str) -> Option<JournalPositions> {
        let parse_owner = |word: &str| -> Option<(NodeId, JournalPosition)> {
            let (node, position) = word.split_once('.')?;
            let (run, sequence) = position.split_once('.')?;
            let position =
                JournalPosition { run: run.parse().ok()?, sequence: sequence.parse().ok()? };
            Some((node.parse().ok()?, position))
        };
        let mut words = text.split(' ');
        let move_epoch = Epoch(words.next()?.parse().ok()?);
        let owners = words.map(parse_owner).collect::<Option<_>>()?;
        Some(JournalPositions { move_epoch, owners })
    }
}

impl Serialize for JournalPositions {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut words = vec![self.move_epoch.0.to_string()];
        for (node, JournalPosition { run, sequence }) in &self.owners {
            words.push(format!("{node}.{run}.{sequence}"));
        }
        serializer.serialize_str(&words.join(" "))
    }
}

impl<'de> Deserialize<'de> for JournalPositions {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        JournalPositions::parse(&String::deserialize(deserializer)?)
            .ok_or_else(|| serde::de::Error::custom("invalid journal positions"))
    }
}

/// A point in one node's journal of one keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct JournalPosition {
    /// The generation of the process that wrote the entry.
    pub run: u64,
    /// Increases with each entry of that process.
    pub sequence: u64,
}

/// Why an incremental backup has copied a partition of a quorum keyspace in full.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, thiserror::Error,
)]
#[serde(rename_all = "snake_case")]
pub enum FullCopyReason {
    /// The base has another [`HistoryId`].
    #[error(
        "the members changed or the keyspace was restored or recreated since the base, or an older \
         version wrote the base"
    )]
    OtherHistory,
    /// A member may have lost rows without a gap in its journal.
    #[error("a node may have salvaged corrupt files since the base")]
    Salvaged,
    /// The retention has passed.
    #[error("the base is older than --backup-tombstone-retention")]
    BaseTooOld,
    /// The partition's move epoch has changed.
    #[error("they have moved since the base")]
    Moved,
    /// Entries were trimmed, are corrupt, or were rolled back.
    #[error("the journals no longer reach the base (see --max-journal-size)")]
    JournalGap,
    /// The changed keys do not fit in memory or in a message.
    #[error("too many keys have changed since the base")]
    TooManyChanges,
    /// The owners that have a position in the base and respond are not a read quorum.
    #[error("an owner was unavailable during this backup or its base")]
    OwnersUnavailable,
    /// The bases have records above the reap floor, and one of the owners that they were read from
    /// cannot be read now. The others may have reaped a delete that those records need.
    #[error("the base may have updates of records that only an unavailable owner has")]
    UnreplicatedUpdates,
}

/// Describes one chunk of rows, or a bundle of them.
///
/// For a bundle, `file` is its directory, `bytes` and `rows` are the totals of its files, and
/// `sha256` is the hash of its index. `has_elements` and `reap_floor` are set only in the index.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupChunk {
    /// The file name, relative to the backup's directory.
    pub file: String,
    /// Where the chunk starts, if the file is a pack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub offset: Option<u32>,
    /// The size of the chunk as stored, after compression and encryption.
    pub bytes: u64,
    /// The hash of the chunk as stored, after compression and encryption.
    pub sha256: Sha256,
    /// The number of rows in the chunk.
    pub rows: u64,
    /// The uncompressed size of the rows. Format 1 does not record it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub row_bytes: Option<u64>,
    /// Whether the rows are elements of collections, and not keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_elements: bool,
    /// For the changed rows of a siblings or record keyspace, the partition's reap floor while they
    /// were read. An update in the bases that they lack was reaped, unless it is above the floor.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reap_floor: Option<Timestamp>,
    /// For a bundle, the size of its largest chunk file, which a reader must hold in memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_chunk_bytes: Option<u64>,
}

impl BackupChunk {
    /// Returns whether this describes a bundle.
    pub fn is_bundle(&self) -> bool {
        self.file.strip_prefix("bundles/").is_some_and(|name| !name.contains('/'))
    }

    fn has_possible_size(&self) -> bool {
        let files = if self.is_bundle() { MAX_BUNDLED_CHUNKS as u64 } else { 1 };
        self.bytes <= files * MAX_CHUNK_FILE_BYTES && self.rows <= files * MAX_CHUNK_ROWS
    }
}

/// Returns whether `chunks` have possible sizes, and contain `rows` rows in total.
pub(crate) fn are_chunks_consistent(chunks: &[BackupChunk], rows: u64) -> bool {
    chunks.iter().all(BackupChunk::has_possible_size)
        && chunks.iter().map(|chunk| chunk.rows).sum::<u64>() == rows
}

impl Manifest {
    /// Returns whether the backup was taken of the whole cluster, and not of named keyspaces.
    pub fn has_all_keyspaces(&self) -> bool {
        self.requested_keyspaces.is_empty()
    }

    /// Returns whether the summary, the keyspaces and the parts of a complete backup agree. If they
    /// do not, a restore could report success although it has skipped rows.
    pub fn is_consistent(&self) -> bool {
        let names = self.keyspaces.iter().map(|entry| &entry.keyspace.name);
        let ids: BTreeSet<(&str, u16)> =
            self.parts.iter().map(|part| (&*part.keyspace, part.partition)).collect();
        let shards: BTreeMap<&str, Option<u32>> = (self.keyspaces.iter())
            .map(|entry| (&*entry.keyspace.name, entry.keyspace.shards))
            .collect();
        // A keyspace has one part for each of its shards. Without shards, it has one for each
        // partition of the ring, from 0 to the highest.
        let on_ring = ids.iter().filter(|(keyspace, _)| shards.get(keyspace) == Some(&None));
        let partitions = on_ring.map(|(_, partition)| u32::from(*partition) + 1).max().unwrap_or(1);
        let part_count = |shards: &Option<u32>| shards.unwrap_or(partitions);
        let is_expected = |(keyspace, partition): &(&str, u16)| {
            shards.get(keyspace).is_some_and(|shards| u32::from(*partition) < part_count(shards))
        };
        let expected: u64 = shards.values().map(|shards| u64::from(part_count(shards))).sum();
        names.eq(&self.summary.keyspaces)
            && shards.len() == self.keyspaces.len()
            && shards.values().all(|shards| part_count(shards).is_power_of_two())
            && ids.iter().all(is_expected)
            && ids.len() == self.parts.len()
            && ids.len() as u64 == expected
            && self.parts.iter().all(BackupPart::is_consistent)
            && self.parts.iter().map(|part| part.rows).sum::<u64>() == self.summary.row_count
    }
}

impl BackupPart {
    /// Returns whether the chunks have possible sizes and add up to the part's number of rows.
    pub fn is_consistent(&self) -> bool {
        are_chunks_consistent(&self.chunks, self.rows)
    }

    /// Returns what a node needs to know in order to build on this part.
    pub fn without_chunks(&self) -> BackupPart {
        BackupPart { rows: 0, chunks: Vec::new(), ..self.clone() }
    }

    /// Returns whether the next element of `chunks` must be a bundle.
    pub fn needs_bundle(&self) -> bool {
        self.chunks.len() >= MAX_UNBUNDLED_CHUNKS
    }

    /// Returns the file name for the next element of `chunks`. `attempt` identifies the attempt to
    /// write this part.
    pub fn next_file_name(&self, attempt: u64) -> String {
        let directory = if self.needs_bundle() { "bundles" } else { "rows" };
        let BackupPart { keyspace, partition, chunks, .. } = self;
        format!("{directory}/{keyspace}.{partition}.{attempt:016x}.{}", chunks.len())
    }

    /// Returns the total size of this part's chunk files.
    pub fn stored_bytes(&self) -> u64 {
        self.chunks.iter().map(|chunk| chunk.bytes).fold(0, u64::saturating_add)
    }
}

/// Returns whether `name` is valid as the name of a backup, which is also a directory name.
pub fn is_valid_name(name: &str) -> bool {
    let is_allowed =
        |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '_' | '-');
    (1..=MAX_BACKUP_NAME_BYTES).contains(&name.len()) && name.chars().all(is_allowed)
}

/// Returns whether an object name, including the backup's directory, is that of a bundle.
pub(crate) fn is_bundle_name(name: &str) -> bool {
    matches!(name.split('/').collect::<Vec<_>>()[..], [_, "bundles", _])
}

/// Returns the object name of the bundle that contains the object `name`, if there is one.
pub(crate) fn enclosing_bundle(name: &str) -> Option<&str> {
    name.rsplit_once('/').map(|(directory, _)| directory).filter(|it| is_bundle_name(it))
}

/// Returns whether an object name, including the backup's directory, has the form of one of the
/// files that a backup consists of.
pub fn is_backup_file(name: &str) -> bool {
    let is_number = |text: &str| text.parse::<u32>().is_ok();
    if let Some(bundle) = enclosing_bundle(name) {
        let file = &name[bundle.len() + 1..];
        return is_backup_file(bundle) && (file == INDEX_FILE || is_number(file));
    }
    let Some((_backup, file)) = name.split_once('/') else { return false };
    let (directory, file) = file.split_once('/').unwrap_or(("", file));
    match (directory, &file.split('.').collect::<Vec<_>>()[..]) {
        ("", _) => [START_FILE, USERS_FILE, MANIFEST_FILE].contains(&file),
        ("parts", [keyspace, partition, "json"]) => is_valid_name(keyspace) && is_number(partition),
        ("rows", ["pack", attempt]) => u64::from_str_radix(attempt, 16).is_ok(),
        ("rows" | "bundles", [keyspace, partition, attempt, number]) => {
            is_valid_name(keyspace)
                && is_number(partition)
                && u64::from_str_radix(attempt, 16).is_ok()
                && is_number(number)
        }
        _ => false,
    }
}

/// Returns the name of a pack, relative to the backup's directory.
pub fn pack_file_name(attempt: u64) -> String {
    format!("{PACK_PREFIX}{attempt:016x}")
}

/// Returns whether an object name, including the backup's directory, is that of a pack.
pub fn is_pack_name(name: &str) -> bool {
    name.split_once('/').is_some_and(|(_, file)| file.starts_with(PACK_PREFIX))
        && name.matches('.').count() == 1
}

/// Encodes a document, such as a [`Manifest`] or a [`BackupPart`], as JSON with a format version,
/// and encrypts it if there is a key. `name` is the full object name, including the backup's
/// directory.
pub fn encode_document(
    document: &Value,
    name: &str,
    keys: &BackupKeys,
    random: impl Fn() -> u64,
) -> Vec<u8> {
    let file = json!({ "version": BACKUP_FORMAT, "document": document });
    keys.encrypt(name, file.to_string().into_bytes(), random)
}

/// Decodes a document that [`encode_document`] encoded for the object `name`.
pub(crate) fn decode_document<T: DeserializeOwned>(
    name: &str,
    file: Vec<u8>,
    keys: &BackupKeys,
) -> Result<T, BackupFileError> {
    let file = serde_json::from_slice::<DocumentFile<T>>(&decrypt_document(name, file, keys)?);
    file.map(|file| file.document).map_err(|_| BackupFileError::Corrupt)
}

/// Counts the elements of all arrays in `json` without decoding them. An empty array counts as one.
fn count_array_elements(json: &[u8]) -> usize {
    // A stack with one bit per open container: 1 for an array and 0 for an object. 128 bits are
    // enough, because the decoder rejects deeper nesting.
    let mut containers = 0_u128;
    let mut count = 0;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(&byte) = bytes.next() {
        match byte {
            b'"' => is_in_string = !is_in_string,
            b'\\' => _ = bytes.next(),
            _ if is_in_string => {}
            b'[' | b'{' => containers = (containers << 1) | u128::from(byte == b'['),
            b']' | b'}' => containers >>= 1,
            _ => {}
        }
        count += usize::from(!is_in_string && matches!(byte, b'[' | b',') && containers & 1 == 1);
    }
    count
}

/// Decrypts a document and checks its format version. Returns the JSON of a [`DocumentFile`].
///
/// The JSON is never decoded into a [`Value`], which could take 100 times the size of the file.
pub(crate) fn decrypt_document(
    name: &str,
    file: Vec<u8>,
    keys: &BackupKeys,
) -> Result<Vec<u8>, BackupFileError> {
    #[derive(Deserialize)]
    struct Header {
        version: Option<u32>,
        /// Only pre-release builds wrote this field.
        format: Option<u32>,
    }

    let json = keys.decrypt(name, file)?;
    if count_array_elements(&json) > MAX_DOCUMENT_ELEMENTS {
        return Err(BackupFileError::Corrupt);
    }
    match serde_json::from_slice(&json) {
        Ok(Header { version: Some(1..=BACKUP_FORMAT), .. }) => Ok(json),
        Ok(Header { version: Some(found), .. }) => {
            Err(BackupFileError::UnsupportedFormat { found, supported: BACKUP_FORMAT })
        }
        Ok(Header { format: Some(_), .. }) => Err(BackupFileError::Prerelease),
        _ if serde_json::from_slice::<IgnoredAny>(&json).is_ok() => {
            Err(BackupFileError::NotABackupFile)
        }
        _ => Err(BackupFileError::Corrupt),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::ring::MAX_PARTITIONS;
    use coterie_core::types::sealing::SecretKey;

    use super::*;
    use crate::catalog::RepositoryError;

    fn sample_part() -> BackupPart {
        let file = "rows/orders.3.1.0".to_owned();
        let sha256 = Sha256::digest(b"rows");
        let reap_floor = Some(Timestamp(5));
        let chunk = BackupChunk {
            file,
            offset: Some(7),
            row_bytes: Some(9),
            bytes: 5,
            sha256,
            rows: 2,
            has_elements: true,
            reap_floor,
            max_chunk_bytes: None,
        };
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
            loss_id: None,
            history: None,
            journals: JournalPositions {
                move_epoch: Epoch(4),
                owners: [(NodeId(u64::MAX), JournalPosition { run: 1, sequence: 2 })].into(),
            },
            latest_update: Some(Timestamp(6)),
            full_copy_reason: Some(FullCopyReason::Moved),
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
    fn manifest_has_space_for_a_keyspace_with_the_most_partitions() {
        let mut part = BackupPart { chunks: Vec::new(), ..sample_part() };
        let position = JournalPosition { run: 1 << 40, sequence: 1 << 40 };
        part.journals.owners = (0..3).map(|node| (NodeId(u64::MAX - node), position)).collect();
        for _ in 0..=MAX_UNBUNDLED_CHUNKS {
            let file = part.next_file_name(u64::MAX);
            part.chunks.push(BackupChunk { file, ..sample_part().chunks.remove(0) });
        }
        let part_bytes = json!(part).to_string().len() as u64;
        assert!(part_bytes * u64::from(MAX_PARTITIONS) < MAX_DOCUMENT_BYTES, "{part_bytes}");
    }

    #[test]
    fn manifest_has_space_for_as_many_empty_parts_as_in_rc1() {
        let rc1 = json!({
            "keyspace": "orders", "partition": 100, "since": null, "through": 1_u64 << 57,
            "generation": null, "history": Sha256::digest(b""), "rows": 0, "chunks": [],
        });
        let rc1_parts = (32 << 20) / rc1.to_string().len();
        let mut part: BackupPart = serde_json::from_value(rc1).unwrap();
        let position = JournalPosition { run: 100, sequence: 1 << 32 };
        part.journals.owners = (0..3).map(|node| (NodeId(node), position)).collect();
        let parts = MAX_DOCUMENT_BYTES as usize / json!(part).to_string().len();
        assert!(parts >= rc1_parts, "{parts} < {rc1_parts}");
    }

    /// Only the size is checked when a manifest is written, so such a backup could not be restored.
    #[test]
    fn manifest_within_the_size_limit_never_has_too_many_elements() {
        let history = serde_json::from_value(json!(Sha256::digest(b""))).unwrap();
        let smallest = json!([BackupPart { history, ..BackupPart::default() }]).to_string();
        let parts = MAX_DOCUMENT_BYTES as usize / smallest.len();
        assert!(parts * count_array_elements(smallest.as_bytes()) < MAX_DOCUMENT_ELEMENTS);
    }

    #[test]
    fn invalid_document_error_names_the_file() {
        let read = |text: &str| {
            let read = decode_document::<BackupPart>("b/x", text.into(), &BackupKeys::default());
            RepositoryError::File { name: "b/x".to_owned(), cause: read.unwrap_err() }.to_string()
        };
        let corrupt = "b/x is corrupt and cannot be decoded; use another backup";
        assert_eq!(read("{"), corrupt);
        let elements = r#""","#.repeat(MAX_DOCUMENT_ELEMENTS);
        assert_eq!(
            read(&format!(r#"{{"version":1,"requested_keyspaces":[{elements}""]}}"#)),
            corrupt
        );
        assert_eq!(count_array_elements(br#"{"a":["\",[",{"b":1,"c":[2]}],"d":3}"#), 3);
        assert_eq!(read("[]"), "b/x is not a Coterie backup file");
        assert_eq!(read(r#"{"version":1}"#), corrupt);
        assert!(read(r#"{"format":1}"#).contains("pre-release"));
        for other in [0, 3, 9] {
            let expected = format!(
                "b/x has format version {other}, but this binary supports versions up to 2"
            );
            assert_eq!(read(&format!(r#"{{"version":{other},"name":"b"}}"#)), expected);
        }
    }
}
