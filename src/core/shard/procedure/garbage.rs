//! The built-in procedure that deletes the [garbage](crate::collection::garbage) of collections.

use bytes::Bytes;

use crate::collection::garbage::{WrittenElements, reclaim_batch};
use crate::collection::store::transaction::ShardTransaction;
use crate::shard::procedure::{Procedure, ProcedureOutput};

/// Deletes one batch of unreachable elements, and the markers of collections that have no more. Its
/// input is empty or holds [`WrittenElements`]. Its reply is empty unless the batch was full, so that
/// the next one should follow.
#[derive(Debug)]
pub struct ReclaimGarbage;

impl Procedure for ReclaimGarbage {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        let written = WrittenElements::from_input(input);
        // After an error, the rows deleted so far are still a valid batch.
        let is_full = reclaim_batch(transaction, written).unwrap_or(false);
        let reply = if is_full { Bytes::from_static(&[1]) } else { Bytes::new() };
        ProcedureOutput { reply, wait_for: Vec::new() }
    }
}
