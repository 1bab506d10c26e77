//! The manifest, which lists the table files of the tree.

use std::os::unix::fs::FileExt;
use std::path::Path;
use std::{fs, io};

use bytes::Buf;

use crate::engine::EngineError;
use crate::engine::guard::classify_read_error;

/// The file that holds the number and checksum of the current manifest.
pub(super) const CURRENT_FILE: &str = "current";

pub(super) const TABLES_DIR: &str = "tables";

/// The size of a table's entry after its ID: a checksum with its type, and a sequence number.
const TABLE_DETAIL_BYTES: usize = 25;

/// An upper bound on the sections of a table file, which has about ten.
const MAX_SECTIONS: u32 = 1024;

/// Verifies the checksum of the manifest, and returns the IDs of the tables.
///
/// The `lsm-tree` crate stores the checksum but does not check it. Given a corrupt or missing
/// manifest, it would delete every table that is not listed.
pub(super) fn read_table_ids(dir: &Path) -> Result<Vec<u64>, EngineError> {
    let read_error = |error| classify_read_error("reading the manifest", &error);
    let corrupt = || EngineError::Corrupt { detail: "lsm: the manifest is corrupt".to_owned() };
    let has_tables = fs::read_dir(dir.join(TABLES_DIR)).is_ok_and(|mut all| all.next().is_some());
    let current = match fs::read(dir.join(CURRENT_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !has_tables => return Ok(vec![]),
        current => current.map_err(read_error)?,
    };
    let mut fields = &current[..];
    let number = fields.try_get_u64_le().map_err(|_| corrupt())?;
    let manifest = fs::read(dir.join(format!("v{number}"))).map_err(read_error)?;
    if fields.try_get_u128_le() != Ok(xxhash_rust::xxh3::xxh3_128(&manifest)) {
        return Err(corrupt());
    }
    decode_table_ids(&manifest).ok_or_else(corrupt)
}

/// Rejects a table whose section count is implausible.
///
/// The `sfa` crate allocates memory for that many sections before it verifies their checksum, and a
/// failed allocation aborts the process. It reports all other faults of the file itself.
pub(super) fn check_section_count(dir: &Path, table: u64) -> Result<(), EngineError> {
    match read_section_count(&dir.join(TABLES_DIR).join(table.to_string())) {
        Ok(count) if count > MAX_SECTIONS => Err(EngineError::Corrupt {
            detail: format!("lsm: table {table} has an invalid section count of {count}"),
        }),
        _ => Ok(()),
    }
}

/// A table ends with the position and the length of its section list, as 64-bit numbers. The list
/// starts with four magic bytes and the count.
fn read_section_count(table: &Path) -> io::Result<u32> {
    let file = fs::File::open(table)?;
    let mut position = [0; 8];
    file.read_exact_at(&mut position, file.metadata()?.len().saturating_sub(16))?;
    let mut count = [0; 4];
    file.read_exact_at(&mut count, u64::from_le_bytes(position).saturating_add(4))?;
    Ok(u32::from_le_bytes(count))
}

fn decode_table_ids(manifest: &[u8]) -> Option<Vec<u64>> {
    let archive = sfa::Reader::from_reader(&mut io::Cursor::new(manifest)).ok()?;
    let mut section = manifest.get(archive.toc().section(b"tables")?.pos() as usize..)?;
    let mut ids = Vec::new();
    for _level in 0..section.try_get_u8().ok()? {
        for _run in 0..section.try_get_u8().ok()? {
            for _table in 0..section.try_get_u32_le().ok()? {
                ids.push(section.try_get_u64_le().ok()?);
                section = section.get(TABLE_DETAIL_BYTES..)?;
            }
        }
    }
    Some(ids)
}
