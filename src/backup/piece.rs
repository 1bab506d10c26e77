//! A file of rows.
//!
//! ```text
//! bytes of the rows u32 | rows, compressed by zstd
//! row: length u32 | key | length u32 | record, as `storage::record_codec` has it
//! ```
//!
//! Numbers are little-endian. With a backup key the whole is encrypted. The backup says the length
//! and the SHA-256 of each file as it lies there, so that no other file is taken for it.
//!
//! A key may stand twice in the files of a part. The later row counts.

use bytes::{Buf, BufMut, Bytes};

use crate::backup::encryption::{BackupKeys, Fault};
use crate::backup::manifest::Piece;
use crate::storage::record_codec;
use crate::types::{Key, Record, Sha256};

/// Bytes of rows after which a file is full, on a node that has time.
pub(crate) const FULL_BYTES: u32 = 16 << 20;

/// The most bytes of rows that a file can have: it was almost full, and then came the largest row.
const ROWS_BYTES_MAX: usize = 80 << 20;

/// The fastest level of zstd: a backup must not cost clients much.
const LEVEL: i32 = 1;

/// Gathers the rows of one file.
#[derive(Default)]
pub(crate) struct PieceWriter {
    rows: Vec<u8>,
    count: u64,
}

impl PieceWriter {
    pub(crate) fn add(&mut self, key: &Key, record: &Record) {
        for bytes in [key.as_bytes(), &record_codec::encode(key, record)[..]] {
            put_length(bytes.len(), &mut self.rows);
            self.rows.put_slice(bytes);
        }
        self.count += 1;
    }

    /// Whether the file has enough rows, and the next ones belong to another.
    pub(crate) fn is_full(&self, full_bytes: u32) -> bool {
        self.rows.len() >= full_bytes as usize
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// The file, and the backup's description of it. `file` is its name below that of the backup.
    /// Takes a while.
    pub(crate) fn finish(
        self,
        (backup, file): (&str, String),
        keys: &BackupKeys,
        random: impl Fn() -> u64,
    ) -> (Piece, Vec<u8>) {
        let rows = zstd::bulk::compress(&self.rows, LEVEL);
        let rows = rows.expect("invariant: zstd asks for as much room as it needs at most");
        let mut bytes = Vec::with_capacity(4 + rows.len());
        put_length(self.rows.len(), &mut bytes);
        bytes.put_slice(&rows);
        let bytes = keys.encrypt(&name_of(backup, &file), bytes, random);
        let length = bytes.len() as u64;
        let sha256 = Sha256::of(&bytes);
        (Piece { file, bytes: length, sha256, rows: self.count }, bytes)
    }
}

/// The name of a file at the place of the backup.
pub(crate) fn name_of(backup: &str, file: &str) -> String {
    format!("{backup}/{file}")
}

/// The rows of a file, in order, by its whole name and the backup's description. Takes a while.
pub(crate) fn rows_in(
    file: Vec<u8>,
    (name, piece): (&str, &Piece),
    keys: &BackupKeys,
) -> Result<Vec<(Key, Record)>, Fault> {
    let found = file.len() as u64;
    if found != piece.bytes {
        return Err(Fault::Length { found, told: piece.bytes });
    }
    if Sha256::of(&file) != piece.sha256 {
        return Err(Fault::Changed);
    }
    let rows = unpack(&keys.decrypt(name, file)?);
    rows.filter(|rows| rows.len() as u64 == piece.rows).ok_or(Fault::Damaged)
}

/// Reads rows; `None` where there are others than a node writes.
fn unpack(mut file: &[u8]) -> Option<Vec<(Key, Record)>> {
    let length = file.try_get_u32_le().ok()? as usize;
    if length > ROWS_BYTES_MAX {
        return None;
    }
    let bytes = zstd::bulk::decompress(file, length).ok().filter(|it| it.len() == length)?;
    let mut left = &bytes[..];
    let mut rows = Vec::new();
    while !left.is_empty() {
        let key = Key(take_bytes(&mut left)?);
        let record = record_codec::decode(&key, &take_bytes(&mut left)?).ok()?;
        if key.0.is_empty() || std::str::from_utf8(&key.0).is_err() {
            return None;
        }
        rows.push((key, record));
    }
    Some(rows)
}

/// A length and as many bytes; a copy, as a slice would keep the whole file in memory.
fn take_bytes(left: &mut &[u8]) -> Option<Bytes> {
    let length = left.try_get_u32_le().ok()? as usize;
    let (taken, rest) = left.split_at_checked(length)?;
    *left = rest;
    Some(Bytes::copy_from_slice(taken))
}

fn put_length(length: usize, out: &mut Vec<u8>) {
    let length = u32::try_from(length).expect("invariant: rows and files are far below 4 GiB");
    out.put_u32_le(length);
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::option;
    use proptest::prelude::*;

    use super::*;
    use crate::types::tampering::tampered;
    use crate::types::{Expiry, Incarnation, Timestamp, Version};

    type Row = (Key, Record);

    fn any_row() -> impl Strategy<Value = Row> {
        let value = option::of(vec(any::<u8>(), 0..40).prop_map(Bytes::from));
        let end = option::of(any::<u64>().prop_map(Expiry));
        (any::<u32>(), any::<(u64, u64)>(), value, end).prop_map(|(key, version, value, end)| {
            let timestamp = Timestamp(version.0);
            let incarnation = Incarnation(version.1);
            let record = Record::new(Version { timestamp, incarnation }, value).expiring(end);
            (Key::from(key.to_string()), record)
        })
    }

    fn keys(encrypted: bool) -> BackupKeys {
        BackupKeys(if encrypted { vec![[7; 32]] } else { Vec::new() })
    }

    fn written(rows: &[Row], encrypted: bool) -> (Piece, Vec<u8>) {
        let mut writer = PieceWriter::default();
        rows.iter().for_each(|(key, record)| writer.add(key, record));
        writer.finish(("b", "rows/a".to_owned()), &keys(encrypted), || 5)
    }

    fn sample() -> Vec<Row> {
        let version = Version { timestamp: Timestamp(1), incarnation: Incarnation(2) };
        let value = |length| Record::new(version, Some(vec![0_u8; length].into()));
        let rows = (0..9).map(|number| (Key::from(number.to_string()), value(number)));
        rows.chain([(Key::from("gone"), Record::new(version, None))]).collect()
    }

    fn read(piece: &Piece, file: Vec<u8>, encrypted: bool) -> Result<Vec<Row>, Fault> {
        rows_in(file, (&name_of("b", &piece.file), piece), &keys(encrypted))
    }

    proptest! {
        #[test]
        fn rows_survive_their_file(rows in vec(any_row(), 0..20), encrypted in any::<bool>()) {
            let (piece, file) = written(&rows, encrypted);
            prop_assert_eq!(piece.rows, rows.len() as u64);
            prop_assert_eq!(read(&piece, file, encrypted), Ok(rows));
        }

        #[test]
        fn another_file_is_refused_whatever_the_backup_says_of_it(
            in_clear in tampered(written(&sample(), false).1),
            encrypted in tampered(written(&sample(), true).1),
        ) {
            for (file, is_encrypted) in [(in_clear, false), (encrypted, true)] {
                let (piece, _) = written(&sample(), is_encrypted);
                let length = Fault::Length { found: file.len() as u64, told: piece.bytes };
                let fault = if piece.bytes == file.len() as u64 { Fault::Changed } else { length };
                prop_assert_eq!(read(&piece, file.clone(), is_encrypted), Err(fault));
                // As if the description had been changed as well: without a key nobody can tell.
                let bytes = file.len() as u64;
                let sha256 = Sha256::of(&file);
                let read = read(&Piece { bytes, sha256, ..piece }, file, is_encrypted);
                prop_assert!(read.is_err() || !is_encrypted);
            }
        }
    }

    #[test]
    fn a_file_under_the_name_of_another_is_refused() {
        let (piece, file) = written(&sample(), true);
        let renamed = Piece { file: "rows/b".to_owned(), ..piece.clone() };
        assert_eq!(read(&renamed, file, true), Err(Fault::Key));
        let (_, other) = written(&sample()[1..], true);
        assert!(read(&piece, other, true).is_err());
    }

    #[test]
    fn rows_beyond_those_that_are_counted_are_damage() {
        let (piece, file) = written(&sample(), false);
        for rows in [piece.rows - 1, piece.rows + 1, 0] {
            let miscounted = Piece { rows, ..piece.clone() };
            assert_eq!(read(&miscounted, file.clone(), false), Err(Fault::Damaged), "{rows}");
        }
    }

    #[test]
    fn a_file_is_full_at_sixteen_mebibytes() {
        let record = Record::new(Version::NONE, Some(vec![0_u8; 1 << 20].into()));
        let mut writer = PieceWriter::default();
        let rows = std::iter::from_fn(|| {
            (!writer.is_full(FULL_BYTES)).then(|| writer.add(&"k".into(), &record))
        });
        assert_eq!(rows.count(), 16);
    }
}
