//! The manifest, which lists the table files of the tree.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Buf;

use crate::engine::EngineError;
use crate::engine::guard::classify_read_error;

/// The file that holds the number and checksum of the current manifest.
pub(super) const CURRENT_FILE: &str = "current";

pub(super) const TABLES_DIR: &str = "tables";

/// A table's entry in the manifest.
pub(super) struct ListedTable {
    pub(super) id: u64,
    pub(super) path: PathBuf,
    /// The checksum of the whole file.
    pub(super) checksum: u128,
}

/// Verifies the checksum of the manifest, and returns its tables.
///
/// The `lsm-tree` crate stores the checksum but does not check it. Given a corrupt or missing
/// manifest, it would delete every table that is not listed.
pub(super) fn read_tables(dir: &Path) -> Result<Vec<ListedTable>, EngineError> {
    let read_error = |error| classify_read_error("reading the manifest", &error);
    let corrupt = || EngineError::Corrupt { detail: "lsm: the manifest is corrupt".to_owned() };
    let current = match fs::read(dir.join(CURRENT_FILE)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound && !has_tables(dir) => {
            return Ok(vec![]);
        }
        current => current.map_err(read_error)?,
    };
    let mut fields = &current[..];
    let number = fields.try_get_u64_le().map_err(|_| corrupt())?;
    let manifest = fs::read(dir.join(format!("v{number}"))).map_err(read_error)?;
    if fields.try_get_u128_le() != Ok(xxhash_rust::xxh3::xxh3_128(&manifest)) {
        return Err(corrupt());
    }
    decode_tables(dir, &manifest).ok_or_else(corrupt)
}

pub(super) fn has_tables(dir: &Path) -> bool {
    fs::read_dir(dir.join(TABLES_DIR)).is_ok_and(|mut all| all.next().is_some())
}

fn decode_tables(dir: &Path, manifest: &[u8]) -> Option<Vec<ListedTable>> {
    let archive = sfa::Reader::from_reader(&mut io::Cursor::new(manifest)).ok()?;
    let mut section = manifest.get(archive.toc().section(b"tables")?.pos() as usize..)?;
    let mut tables = Vec::new();
    for _level in 0..section.try_get_u8().ok()? {
        for _run in 0..section.try_get_u8().ok()? {
            for _table in 0..section.try_get_u32_le().ok()? {
                let id = section.try_get_u64_le().ok()?;
                let _checksum_type = section.try_get_u8().ok()?;
                let checksum = section.try_get_u128_le().ok()?;
                let _seqno = section.try_get_u64_le().ok()?;
                let path = dir.join(TABLES_DIR).join(id.to_string());
                tables.push(ListedTable { id, path, checksum });
            }
        }
    }
    Some(tables)
}
