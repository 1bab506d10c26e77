//! Validation of the writes in an atomic batch ([`Operation::WriteBatch`]).
//!
//! If any write is invalid or lacks a permission, nothing is written. If one write would need the
//! read permission on its own, the batch needs it for all keys. The writes have no results of their
//! own.

use std::collections::BTreeSet;

use crate::kv::error::RequestError;
use crate::kv::request::{BatchWrite, Operation};
use crate::types::share_hash_tag;

/// The maximum number of writes in a batch.
pub const MAX_BATCH_WRITES: usize = 1000;

/// The maximum total size of the keys and values in a batch.
pub const MAX_BATCH_WRITE_BYTES: usize = 4 << 20;

/// The maximum total size of the records or siblings that a batch of several writes updates.
pub const MAX_BATCH_ROW_BYTES: usize = 16 << 20;

/// Checks the rules that apply to a batch in every keyspace.
///
/// # Errors
/// Returns [`RequestError::Invalid`] or [`RequestError::TooLarge`] for the first violation.
pub fn check_batch(writes: &[BatchWrite]) -> Result<(), RequestError> {
    let invalid = |problem: String| Err(RequestError::invalid_field("writes", problem));
    let count = writes.len();
    if !(1..=MAX_BATCH_WRITES).contains(&count) {
        return invalid(format!("must have between 1 and {MAX_BATCH_WRITES} writes, got {count}"));
    }
    let mut keys = BTreeSet::new();
    let mut bytes = 0;
    for (index, BatchWrite { key, operation, .. }) in writes.iter().enumerate() {
        let is_allowed = matches!(
            operation,
            Operation::Put { .. }
                | Operation::Delete
                | Operation::Increment { .. }
                | Operation::UpdateSet { .. }
                | Operation::Update { .. }
        );
        if !is_allowed {
            return invalid(format!(
                "write {index} must be a put, a delete, an increment, or an update of a set or a \
                 record"
            ));
        }
        // Check for a duplicate first, because a key without a tag shares none with itself.
        if !keys.insert(key) {
            return invalid(format!(
                "the key {} appears more than once; combine its writes into one",
                key.quoted()
            ));
        }
        if index > 0 && !share_hash_tag(&writes[0].key, key) {
            return invalid(format!(
                "the keys {} and {} do not share a hash tag; put the same text in braces in every \
                 key, as in \"order:{{42}}\" and \"line:{{42}}:1\"",
                writes[0].key.quoted(),
                key.quoted()
            ));
        }
        bytes += key.as_bytes().len() + operation.value_bytes();
    }
    if bytes > MAX_BATCH_WRITE_BYTES {
        let limit = "the batch size limit";
        return Err(RequestError::TooLarge { limit, max: MAX_BATCH_WRITE_BYTES, got: bytes });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Key;

    fn write(key: &str, operation: Operation) -> BatchWrite {
        BatchWrite { key: Key::from(key), operation, causal_token: None }
    }

    fn deletes(count: usize) -> Vec<BatchWrite> {
        (0..count).map(|number| write(&format!("{{t}}{number}"), Operation::Delete)).collect()
    }

    #[test]
    fn duplicate_key_is_reported_with_or_without_a_tag() {
        for key in ["a", "{t}a"] {
            let writes = [write(key, Operation::Delete), write(key, Operation::Delete)];
            let message = check_batch(&writes).expect_err("a duplicate").to_string();
            assert!(message.contains(&format!("{key:?} appears more than once")), "{message}");
        }
    }

    #[test]
    fn invalid_batches_are_rejected() {
        let delete = |key: &str| write(key, Operation::Delete);
        assert_eq!(check_batch(&deletes(MAX_BATCH_WRITES)), Ok(()));
        assert_eq!(check_batch(&[delete("untagged")]), Ok(()));
        for writes in [
            deletes(0),
            deletes(MAX_BATCH_WRITES + 1),
            vec![delete("a"), delete("b")],
            vec![delete("{t}a"), delete("{u}b")],
            vec![delete("{t}a"), delete("{t}b"), delete("{t}a")],
            vec![write("a", Operation::Exists)],
            vec![write("a", Operation::WriteBatch(deletes(1)))],
        ] {
            let result = check_batch(&writes);
            assert!(matches!(result, Err(RequestError::Invalid { field: "writes", .. })));
        }
        let put = Operation::Put { value: vec![0; MAX_BATCH_WRITE_BYTES].into(), ttl: None };
        assert!(matches!(check_batch(&[write("a", put)]), Err(RequestError::TooLarge { .. })));
    }
}
