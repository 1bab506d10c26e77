//! Distinguishes a retry from another request with the same [idempotency key](super::idempotency).
//!
//! A retry may reach a node of another version, so the hashed encoding must not change.

use crate::codec::{Codec, Writer, encode_to_vec};
use crate::kv::fields::hash_update_action;
use crate::kv::request::{Guarantee, Operation, Request};
use crate::listing::KeyRange;
use crate::types::{Key, Sha256};

/// A hash of what a request does. It excludes the protocol and the timeout, which a retry may
/// change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RequestDigest(pub [u8; 32]);

impl RequestDigest {
    /// Hashes a write to one key, a transaction or an atomic batch.
    pub fn of_request(request: &Request) -> RequestDigest {
        RequestDigest::compute(1, &|writer| {
            write_operation(&request.key, &request.operation, writer);
            if let Guarantee::StrongWrite { expect: Some(expect), .. } = &request.options.guarantee
            {
                expect.write(writer);
            }
        })
    }

    /// Hashes a batch of independent operations.
    pub fn of_batch(items: &[(&Key, &Operation)]) -> RequestDigest {
        RequestDigest::compute(2, &|writer| {
            for (key, operation) in items {
                write_operation(key, operation, writer);
            }
        })
    }

    /// Hashes a range delete.
    pub fn of_range_delete(keys: &KeyRange, atomic: bool) -> RequestDigest {
        RequestDigest::compute(3, &|writer| {
            keys.write(writer);
            atomic.write(writer);
        })
    }

    /// Hashes an encoded request that writes elements of a collection.
    pub fn of_elements(input: &[u8], applies_default_ttl: bool) -> RequestDigest {
        let input = Sha256::digest(input).0;
        RequestDigest::compute(4, &|writer| {
            input.write(writer);
            applies_default_ttl.write(writer);
        })
    }

    fn compute(kind: u8, write: &dyn Fn(&mut Writer<'_>)) -> RequestDigest {
        let encoded = encode_to_vec(&|writer| {
            writer.write_byte(kind);
            write(writer);
        });
        RequestDigest(Sha256::digest(&encoded).0)
    }
}

fn write_operation(key: &Key, operation: &Operation, writer: &mut Writer<'_>) {
    key.write(writer);
    match operation {
        // These operations never change a strong keyspace.
        Operation::Get { .. }
        | Operation::GetFields(_)
        | Operation::Exists
        | Operation::PrepareWrite { .. } => writer.write_byte(0),
        Operation::Update { operations, ttl } => {
            writer.write_byte(8);
            // An update that cannot be converted is rejected before it changes anything.
            hash_update_action(operations.clone(), "").ok().write(writer);
            ttl.write(writer);
        }
        Operation::Put { value, ttl } => {
            writer.write_byte(1);
            value.write(writer);
            ttl.write(writer);
        }
        Operation::Delete => writer.write_byte(2),
        Operation::Increment { by, bounds, ttl } => {
            writer.write_byte(3);
            by.write(writer);
            bounds.write(writer);
            ttl.write(writer);
        }
        Operation::UpdateSet { update, ttl } => {
            writer.write_byte(4);
            update.write(writer);
            ttl.write(writer);
        }
        Operation::Expire(ttl) => {
            writer.write_byte(5);
            ttl.write(writer);
        }
        Operation::Transact(operations) => {
            writer.write_byte(6);
            operations.write(writer);
        }
        Operation::WriteBatch(writes) => {
            writer.write_byte(7);
            writer.write_length(writes.len());
            for write in writes {
                write_operation(&write.key, &write.operation, writer);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use bytes::Bytes;

    use super::*;
    use crate::kv::request::RequestOptions;
    use crate::shard::command::Precondition;
    use crate::time::ttl::Ttl;

    fn put(key: &str, value: &'static str, ttl: Option<Ttl>) -> Request {
        let operation = Operation::Put { value: Bytes::from(value), ttl };
        Request { key: Key::from(key), operation, options: RequestOptions::default() }
    }

    #[test]
    fn digest_depends_on_the_effect_but_not_on_the_timeout() {
        let mut conditional = put("a", "bc", None);
        conditional.options.guarantee =
            Guarantee::for_strong_write(Some(Precondition::Absent), None);
        let requests = [
            put("a", "bc", None),
            put("a", "bd", None),
            put("b", "bc", None),
            put("ab", "c", None),
            put("a", "bc", Some(Ttl::Never)),
            put("a", "bc", Some(Ttl::After(Duration::from_secs(1)))),
            conditional,
        ];
        let mut digests = BTreeSet::new();
        for mut request in requests {
            let digest = RequestDigest::of_request(&request);
            assert!(digests.insert(digest.0), "{request:?}");
            request.options.timeout = Some(Duration::from_secs(1));
            assert_eq!(RequestDigest::of_request(&request), digest);
        }
    }
}
