//! A bounded record of the keys that a procedure accesses, for the audit log.

use std::collections::BTreeSet;

use crate::cluster::access::Permission;
use crate::codec::codec_structs;
use crate::types::Key;

/// The maximum length of a key in the audit log. It equals the default of `--max-key-size`.
pub const MAX_AUDITED_KEY_BYTES: usize = 2048;

/// The maximum size of the keys that one call records for each kind of access. Both together fit
/// beside a value of the maximum size in a [cached
/// reply](crate::shard::command::max_cached_call_reply_bytes).
const MAX_RECORDED_BYTES: usize = 96 << 10;

/// The per-key overhead that counts toward [`MAX_RECORDED_BYTES`].
const KEY_OVERHEAD_BYTES: usize = 32;

/// Shortens a key for the audit log. It keeps one more byte, so that the log can mark the key as
/// truncated.
pub fn shorten_for_audit(key: &Key) -> Key {
    key.as_bytes().get(..=MAX_AUDITED_KEY_BYTES).map_or_else(|| key.clone(), Key::new)
}

/// The keys that a part of a call has accessed, even if its writes were rolled back.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyAccesses {
    /// The keys that were accessed with the read permission.
    pub read: RecordedKeys,
    /// The keys that were accessed with the write permission.
    pub written: RecordedKeys,
    /// Whether the part tried to write the whole keyspace. It is set even if no keys are recorded.
    pub writes_all_keys: bool,
}

/// The read or the written keys, up to a size limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RecordedKeys {
    /// The [shortened](shorten_for_audit) keys.
    pub keys: BTreeSet<Key>,
    /// The number of accesses to other keys, which exceeded the limit.
    pub omitted: usize,
}

codec_structs! {
    KeyAccesses { read, written, writes_all_keys }
    RecordedKeys { keys, omitted }
}

impl KeyAccesses {
    /// Returns an upper bound on the encoded size of the keys.
    pub fn size_bytes(&self) -> usize {
        self.read.keys.iter().chain(&self.written.keys).map(recorded_bytes).sum()
    }

    /// Returns whether the limit was exceeded.
    pub fn is_incomplete(&self) -> bool {
        self.read.omitted > 0 || self.written.omitted > 0
    }
}

fn recorded_bytes(key: &Key) -> usize {
    key.as_bytes().len() + KEY_OVERHEAD_BYTES
}

/// Records the accesses of one call. Reads and writes have separate limits, so that a script cannot
/// hide a write behind many reads.
#[derive(Debug, Default)]
pub(super) struct AccessRecorder {
    pub(super) is_enabled: bool,
    pub(super) accesses: KeyAccesses,
    read_bytes: usize,
    written_bytes: usize,
}

impl AccessRecorder {
    pub(super) fn record(&mut self, permission: Permission, key: &Key) {
        if !self.is_enabled {
            return;
        }
        let (recorded, used_bytes) = match permission {
            Permission::Write => (&mut self.accesses.written, &mut self.written_bytes),
            _ => (&mut self.accesses.read, &mut self.read_bytes),
        };
        let key = shorten_for_audit(key);
        if recorded.keys.contains(&key) {
            return;
        }
        let bytes = *used_bytes + recorded_bytes(&key);
        if bytes > MAX_RECORDED_BYTES {
            recorded.omitted += 1;
        } else {
            *used_bytes = bytes;
            recorded.keys.insert(key);
        }
    }
}
