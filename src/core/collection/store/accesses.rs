//! A bounded record of the keys that a procedure accesses, for the audit log.

use std::collections::BTreeSet;

use crate::cluster::access::Permission;
use crate::codec::codec_structs;
use crate::types::Key;

/// The maximum length of a key in the audit log. It equals the default of `--max-key-size`.
pub const MAX_AUDITED_KEY_BYTES: usize = 2048;

/// The maximum total size of the keys that one call records. The limit leaves space for a
/// maximum-size value in a [cached reply](crate::shard::command::max_cached_call_reply_bytes).
pub(super) const MAX_RECORDED_BYTES: usize = 192 << 10;

/// The per-key overhead that counts toward [`MAX_RECORDED_BYTES`].
const KEY_OVERHEAD_BYTES: usize = 32;

/// Truncates a key for the audit log.
///
/// Keeps one byte more than [`MAX_AUDITED_KEY_BYTES`], so that the audit log can detect the
/// truncation.
pub fn shorten_for_audit(key: &Key) -> Key {
    key.as_bytes().get(..=MAX_AUDITED_KEY_BYTES).map_or_else(|| key.clone(), Key::new)
}

/// The keys accessed during one part of a call, such as a script. Includes keys whose writes were
/// rolled back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyAccesses {
    /// The [shortened](shorten_for_audit) keys that were accessed with the read permission.
    pub read: BTreeSet<Key>,
    /// The shortened keys that were accessed with the write permission.
    pub written: BTreeSet<Key>,
    /// Whether a write to the whole keyspace was attempted. This is set even if recording is
    /// disabled.
    pub writes_all_keys: bool,
}

codec_structs! {
    KeyAccesses { read, written, writes_all_keys }
}

impl KeyAccesses {
    /// Returns an upper bound on the encoded size of the keys, in bytes.
    pub fn size_bytes(&self) -> usize {
        self.read.iter().chain(&self.written).map(recorded_bytes).sum()
    }
}

fn recorded_bytes(key: &Key) -> usize {
    key.as_bytes().len() + KEY_OVERHEAD_BYTES
}

/// Records the accesses of one call.
#[derive(Debug, Default)]
pub(super) struct AccessRecorder {
    pub(super) is_enabled: bool,
    pub(super) accesses: KeyAccesses,
    recorded_bytes: usize,
}

impl AccessRecorder {
    /// Records an access. Returns `false` if the size limit would be exceeded, in which case the
    /// caller must reject the access.
    #[must_use]
    pub(super) fn try_record(&mut self, permission: Permission, key: &Key) -> bool {
        if !self.is_enabled {
            return true;
        }
        let recorded = match permission {
            Permission::Write => &mut self.accesses.written,
            _ => &mut self.accesses.read,
        };
        let key = shorten_for_audit(key);
        if recorded.contains(&key) {
            return true;
        }
        let bytes = self.recorded_bytes + recorded_bytes(&key);
        if bytes > MAX_RECORDED_BYTES {
            return false;
        }
        self.recorded_bytes = bytes;
        recorded.insert(key);
        true
    }
}
