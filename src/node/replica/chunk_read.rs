//! A replica's progress in reading the keys of a [chunk](coterie_core::kv::chunk).

use std::time::Duration;

use coterie_core::kv::chunk::ReturnedBytes;
use coterie_core::message::{
    DataOrVersion, ReadKeys, ReadMode, ReplicaReadResult, ReplicaRejection,
};
use coterie_core::quorum::gate::Origin;
use coterie_core::ring::Partitioning;
use coterie_core::types::Moment;

use crate::replica::KeyLookup;

/// How long a replica reads one key after another from a slow disk. The coordinator then reads the
/// remaining keys concurrently.
const MAX_READ_TIME: Duration = Duration::from_millis(20);

/// A [`ReadKeys`] request, and the results of its first keys.
pub(super) struct ChunkRead {
    request: ReadKeys,
    partitioning: Partitioning,
    deadline: Moment,
    returned: ReturnedBytes,
    pub(super) results: Vec<Option<ReplicaReadResult>>,
}

impl ChunkRead {
    pub(super) fn new(request: ReadKeys, partitioning: Partitioning, now: Moment) -> ChunkRead {
        ChunkRead {
            results: Vec::with_capacity(request.keys.len()),
            request,
            partitioning,
            deadline: now + MAX_READ_TIME,
            returned: ReturnedBytes::default(),
        }
    }

    /// Reads the next keys as far as their values fit. Returns true if it has stopped earlier,
    /// because `read` has returned `None`.
    pub(super) fn advance(
        &mut self,
        read: impl Fn(&KeyLookup) -> Option<Result<ReplicaReadResult, ReplicaRejection>>,
    ) -> bool {
        let ReadKeys { keyspace, has_values, epoch, .. } = self.request;
        for (key, floor) in &self.request.keys[self.results.len()..] {
            let lookup = KeyLookup {
                keyspace,
                partition: self.partitioning.partition_for_key(key),
                key: key.clone(),
                // A replica that returns only versions stops at the same key as one with values.
                want: ReadMode::Value,
                origin: Origin::Client,
                epoch,
                floor: *floor,
                deadline: self.deadline,
            };
            let Some(outcome) = read(&lookup) else { return true };
            if outcome == Err(ReplicaRejection::Overloaded) {
                break;
            }
            let mut result = outcome.ok();
            if let Some(found) = &mut result
                && let Some(DataOrVersion::Data(record)) = &found.record
            {
                if !self.returned.add(record.value_len()) {
                    break;
                }
                if !has_values {
                    found.record = Some(DataOrVersion::Version(record.row_version()));
                }
            }
            self.results.push(result);
        }
        false
    }
}
