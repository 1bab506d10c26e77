//! Keys of an encrypted data directory.
//!
//! The operator's key file decrypts the file `data-keys`, and the keys in that decrypt everything
//! else. So another key file costs no more than writing `data-keys` anew. Each start adds a data
//! key, and so do each day and each new key file; it is used for all that is written from then on.
//! The earlier ones stay, for the rows that were encrypted with them: 32 bytes for each.
//!
//! ```text
//! magic [8] | format u32 | crc32c of the rest u64 | 0 u64 | 0 u64 | crc32c u32
//! keys, as `encryption` encrypts them
//! ```
//!
//! The checksums tell damage from a key that does not fit. Nothing else in the directory is looked
//! at before the key is found to fit: a wrong one must never pass for damage.

use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::config::changed_files::{Mark, mark_of};
use crate::sealing::{KEY_BYTES, read_key_file};
use crate::storage::encryption::{Cipher, Random};
use crate::storage::files::{Files, replace};
use crate::storage::wal::encoding::{SEGMENT_HEADER_BYTES, decode_header, encode_header};
use crate::types::{Moment, random_bytes};

const NAME: &str = "data-keys";
const MAGIC: [u8; 8] = *b"CoterKEY";
const FORMAT: u32 = 1;

const KEY_MISSING: &str = "it is encrypted: give the key by --encryption-key-file. There is no way \
                           back to data in clear but an empty data directory, which the node fills \
                           from its replicas";
const KEY_WRONG: &str = "the data directory was encrypted with another key: give that one. To \
                         replace it, put the new key on the first line of the file and the old one \
                         on the second, until the node has taken it over";

/// How long a data key is used for what is new.
const DATA_KEY_TIME: Duration = Duration::from_secs(24 * 3600);

/// The cipher of a data directory, with a new key; `None` for one in clear. The first key of the
/// key file is the present one; those behind it are earlier ones.
///
/// # Errors
/// Text that says why the directory cannot be used; nothing in it has changed then.
pub fn open(
    files: &dyn Files,
    key_file: Option<&Path>,
    random: &Random,
) -> Result<Option<Arc<Cipher>>, String> {
    let Some(path) = key_file else {
        return if load(files)?.is_some() { Err(KEY_MISSING.to_owned()) } else { Ok(None) };
    };
    let cipher = Arc::new(Cipher::new(&[], random));
    renew(files, path, &cipher)?;
    Ok(Some(cipher))
}

/// Adds a data key. From then on the first key of the key file decrypts them all.
fn renew(files: &dyn Files, path: &Path, cipher: &Cipher) -> Result<(), String> {
    let random = &cipher.random;
    let known = cipher.keys.read().concat();
    let at_fault = |why: String| format!("--encryption-key-file {}: {why}", path.display());
    let outer: Vec<Cipher> = read_key_file(path)
        .map_err(at_fault)?
        .iter()
        .map(|key| Cipher::new(&[*key], random))
        .collect();
    let held = match load(files)? {
        None => Vec::new(),
        Some(held) => outer
            .iter()
            .find_map(|cipher| cipher.decrypt(&MAGIC, &held))
            .ok_or_else(|| at_fault(KEY_WRONG.to_owned()))?,
    };
    let mut keys = if known.is_empty() { held } else { known };
    keys.extend_from_slice(&random_bytes::<KEY_BYTES>(&**random));
    let mut encrypted = keys.clone();
    outer[0].encrypt(&MAGIC, &mut encrypted, 0);
    let mut bytes = encode_header(&MAGIC, FORMAT, [crc32c::crc32c(&encrypted).into(), 0, 0]);
    bytes.append(&mut encrypted);
    replace(files, NAME, &bytes).map_err(|error| format!("cannot write {NAME}: {error}"))?;
    // Only now: a key must be durable before anything is encrypted with it.
    *cipher.keys.write() = keys.as_chunks().0.to_vec();
    Ok(())
}

/// The upkeep of the keys while the node runs.
#[derive(Clone, Default)]
pub(crate) struct Upkeep {
    /// Since when the present data key is used.
    pub(crate) since: Moment,
    /// Why there is no newer one, if there should be.
    pub(crate) failure: Option<String>,
    mark: Mark,
}

impl Upkeep {
    /// Adds a data key if the present one is a day old, or the key file may have changed since the
    /// last look, as it may before the first. What has failed is tried again.
    pub(crate) fn look(&mut self, files: &dyn Files, key_file: &Path, now: Moment) {
        let mark = mark_of(key_file);
        let is_old = now.since(self.since) >= DATA_KEY_TIME || self.failure.is_some();
        let Some(cipher) = files.cipher().filter(|_| is_old || mark != self.mark) else { return };
        let failure = renew(files, key_file, cipher).err();
        if failure.is_none() {
            self.since = now;
            tracing::info!("what is written from now on is encrypted with a new key");
        } else if failure != self.failure {
            tracing::warn!(why = failure.as_deref(), "the keys stay as they were");
        }
        (self.mark, self.failure) = (mark, failure);
    }
}

/// The encrypted keys that the directory holds, if it has any.
fn load(files: &dyn Files) -> Result<Option<Vec<u8>>, String> {
    let bytes = match files.open(NAME).and_then(|file| file.read_all()) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        read => read.map_err(|error| format!("cannot read {NAME}: {error}"))?,
    };
    let damaged = |why| {
        format!(
            "{NAME} is damaged ({why}), and without it nothing here can be decrypted: restore it \
             from a copy, or set the whole data directory aside, and the node refills from its \
             replicas"
        )
    };
    let (format, [crc, ..]) = decode_header(&MAGIC, &bytes).map_err(damaged)?;
    if format != FORMAT {
        return Err(format!("{NAME} has format {format}, this program knows format {FORMAT}"));
    }
    let encrypted = &bytes[SEGMENT_HEADER_BYTES..];
    match crc == u64::from(crc32c::crc32c(encrypted)) {
        true => Ok(Some(encrypted.to_vec())),
        false => Err(damaged("its checksum is wrong")),
    }
}

#[cfg(test)]
mod tests;
