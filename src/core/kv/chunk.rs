//! The limits of a *chunk*: independent requests of one kind that share a message to their replicas.
//!
//! A chunk is only a faster way to serve its requests. Each keeps its own outcome, and one that the
//! chunk does not serve runs on its own. See `docs/internals/writes.md`.

use crate::cluster::compatibility::ProtocolVersion;

/// The protocol version from which replicas accept chunks.
pub const CHUNK_VERSION: ProtocolVersion = ProtocolVersion(2);

/// The maximum number of operations in a chunk. The TTL of a put counts as one.
///
/// A session caches this many results in full, so a retry after a change of the leader loses none.
pub const MAX_CHUNK_OPERATIONS: usize = 128;

/// The maximum size of the values that a chunk returns.
pub const MAX_CHUNK_BYTES: usize = 256 << 10;

/// Keeps the values that a replica returns for a chunk within [`MAX_CHUNK_BYTES`].
#[derive(Clone, Copy, Debug, Default)]
pub struct ReturnedBytes(usize);

impl ReturnedBytes {
    /// Counts a value, and returns whether it fits. Once one does not, the replica must stop reading.
    pub fn add(&mut self, value_bytes: usize) -> bool {
        self.0 += value_bytes;
        self.0 <= MAX_CHUNK_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::shard::reply::{CommandReply, TxnOpResult};
    use crate::shard::sessions::SessionLimits;
    use crate::types::{Expiry, Revision};

    #[test]
    fn session_caches_all_results_of_a_chunk() {
        let result = TxnOpResult {
            existed: true,
            created: Some(Revision(u64::MAX)),
            value_bytes: MAX_CHUNK_BYTES as u64,
            expires_at: Some(Expiry(u64::MAX)),
            ..TxnOpResult::default()
        };
        let results = std::iter::repeat_n(result, MAX_CHUNK_OPERATIONS).collect();
        let reply = CommandReply::Written { revision: Revision(u64::MAX), results };
        assert!(reply.encode().len() <= SessionLimits::default().max_reply_bytes);
    }
}
