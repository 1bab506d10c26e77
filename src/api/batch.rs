//! The protobuf form of batch results, and the limits on requests with many items.
//!
//! The node executes the batches. See [`coterie_node::frontend::batch`].

use bytes::Bytes;
use coterie_core::kv::{Operation, Reply};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::Key;
use coterie_node::config::Limits;
use coterie_node::frontend::admission::check_item_count;
use coterie_node::frontend::batch::{
    BatchEncoder, BatchItem, BatchItemError, MAX_BATCH_BYTES, SizeLimitScope, max_item_bytes,
};
use coterie_proto::{KeyFields, v1};
use prost::Message;

use crate::codec::{self, Result, ToProto, invalid};
use crate::{error, record};

/// Returns the maximum size of a request message: a full batch, or a single value if that is
/// larger.
pub(crate) fn max_request_bytes(limits: &Limits) -> usize {
    // Allow twice the size of a single-value message. A slightly oversized value is then still
    // decoded, so that the client gets an error that names the value size limit instead of a
    // generic decoding error.
    MAX_BATCH_BYTES.max(max_item_bytes(limits) * 2)
}

/// Builds a set update after checking the number of elements.
pub(crate) fn build_set_update(
    add: Vec<String>,
    remove: Vec<String>,
    ttl: Option<Ttl>,
    limits: &Limits,
) -> Result<Operation> {
    check_item_count("add", add.len(), limits)?;
    check_item_count("remove", remove.len(), limits)?;
    if add.is_empty() && remove.is_empty() {
        return Err(invalid("add", "add and remove are both empty; specify at least one element"));
    }
    Ok(Operation::UpdateSet { update: codec::build_set_update(add, remove), ttl })
}

/// Builds an item of a gRPC batch. An invalid key fails only that item.
pub(crate) fn parse_item(key: &str, key_bytes: &[u8], operation: Operation) -> BatchItem {
    match codec::parse_key_fields(key, key_bytes) {
        Ok(key) => BatchItem { key, operation, rejection: None },
        Err(error) => BatchItem { key: Key::default(), operation, rejection: Some(error) },
    }
}

/// Builds the items of a `BatchGet` request, whose keys are in either `keys` or `keys_bytes`.
pub(crate) fn parse_get_items(
    keys: &[String],
    keys_bytes: &[Bytes],
    limits: &Limits,
) -> Result<Vec<BatchItem>> {
    if !keys.is_empty() && !keys_bytes.is_empty() {
        return Err(invalid(
            "keys_bytes",
            "cannot be combined with keys; put all keys in one of them",
        ));
    }
    check_item_count("keys", keys.len(), limits)?;
    check_item_count("keys_bytes", keys_bytes.len(), limits)?;
    let get = || Operation::Get { one: false };
    let text = keys.iter().map(|key| parse_item(key, &[], get()));
    Ok(text.chain(keys_bytes.iter().map(|key| parse_item("", key, get()))).collect())
}

/// Converts the error of a batch item to its protobuf form.
pub(crate) fn item_error_to_proto(error: &BatchItemError) -> v1::Error {
    match error {
        BatchItemError::Request(error) => error::to_batch_item_error(error),
        BatchItemError::TimedOutWaiting | BatchItemError::TimedOutRunning { .. } => v1::Error {
            code: "timeout".to_owned(),
            message: error.to_string(),
            outcome: v1::Outcome::named(error.outcome().name()).into(),
            retry_after_ms: None,
        },
    }
}

/// Encodes the entries of a `BatchGet` response.
pub(crate) struct BatchGetEncoder;

impl BatchEncoder for BatchGetEncoder {
    type Encoded = v1::BatchGetResult;

    const SIZE_LIMIT_SCOPE: SizeLimitScope = SizeLimitScope::EncodedResults;

    fn encode_reply(
        _keyspace: Option<&str>,
        key: &Key,
        _: &Operation,
        mut reply: Reply,
    ) -> v1::BatchGetResult {
        let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
        let value = reply.reported_value();
        let values_context =
            codec::take_values_context(&mut reply.receipt.context, &reply.siblings);
        v1::BatchGetResult {
            values_context,
            key,
            key_bytes,
            found: value.exists(),
            data: value.bytes.map(Into::into),
            collection: value.collection.to_proto(),
            fields: record::fields_to_proto(value.fields),
            values: reply.siblings.into_iter().map(Into::into).collect(),
            receipt: Some(reply.receipt.to_proto()),
            ..v1::BatchGetResult::default()
        }
    }

    fn encode_error(key: &Key, error: &BatchItemError) -> v1::BatchGetResult {
        let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
        let error = Some(item_error_to_proto(error));
        v1::BatchGetResult { key, key_bytes, error, ..v1::BatchGetResult::default() }
    }

    fn encoded_len(result: &v1::BatchGetResult) -> usize {
        result.encoded_len()
    }
}

/// Encodes the entries of a `BatchPut` response.
pub(crate) struct BatchPutEncoder;

impl BatchEncoder for BatchPutEncoder {
    type Encoded = v1::BatchPutResult;

    const SIZE_LIMIT_SCOPE: SizeLimitScope = SizeLimitScope::EncodedResults;

    fn encode_reply(
        _keyspace: Option<&str>,
        key: &Key,
        _: &Operation,
        reply: Reply,
    ) -> v1::BatchPutResult {
        let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
        let receipt = Some(reply.receipt.to_proto());
        v1::BatchPutResult { key, key_bytes, receipt, error: None }
    }

    fn encode_error(key: &Key, error: &BatchItemError) -> v1::BatchPutResult {
        let KeyFields { key, key_bytes } = KeyFields::new(key.as_bytes());
        let error = Some(item_error_to_proto(error));
        v1::BatchPutResult { key, key_bytes, receipt: None, error }
    }

    fn encoded_len(result: &v1::BatchPutResult) -> usize {
        result.encoded_len()
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::collection::ValueKind;
    use coterie_core::kv::RequestError;
    use coterie_core::version::fields::{FieldValue, Fields, encode_fields};

    use super::*;

    fn encode_read(key: &str, value: Option<Bytes>) -> v1::BatchGetResult {
        let reply = Reply { value, ..Reply::default() };
        BatchGetEncoder::encode_reply(None, &Key::from(key), &Operation::Get { one: false }, reply)
    }

    #[test]
    fn max_size_value_always_fits_in_request_and_response() {
        for max_value_bytes in [1 << 10, 1 << 20, 64 << 20] {
            let limits = Limits { max_value_bytes, ..Limits::default() };
            let key = "k".repeat(limits.max_key_bytes);
            let result = encode_read(&key, Some(Bytes::from(vec![0xff; max_value_bytes])));
            assert!(BatchGetEncoder::encoded_len(&result) <= max_item_bytes(&limits));
            assert!(max_request_bytes(&limits) > max_value_bytes + limits.max_key_bytes);
        }
    }

    #[test]
    fn results_distinguish_found_missing_and_failed() {
        let found = encode_read("k", Some(Bytes::from_static(b"v")));
        assert!(found.found && found.error.is_none() && found.receipt.is_some());
        let missing = encode_read("k", None);
        assert!(!missing.found && missing.error.is_none() && missing.receipt.is_some());
        let key = Key::from("k");
        let error = BatchItemError::Request(RequestError::quorum_unavailable(2, 1));
        let failed = BatchGetEncoder::encode_error(&key, &error);
        let proto = failed.error.expect("an error");
        assert_eq!(proto.code, "quorum_unavailable");
        assert_eq!(proto.outcome().name(), "not-attempted");
        assert!(failed.receipt.is_none() && !failed.found && failed.data.is_none());
        let put = Operation::Put { value: Bytes::new(), ttl: None };
        let written = BatchPutEncoder::encode_reply(None, &key, &put, Reply::default());
        assert!(written.receipt.is_some() && written.error.is_none());
    }

    #[test]
    fn record_is_returned_as_fields_and_not_as_data() {
        let value =
            Some(encode_fields(&Fields::from([(Bytes::from("n"), FieldValue::Counter(2))])));
        let reply = Reply { value, kind: ValueKind::Fields, ..Reply::default() };
        let get = Operation::Get { one: false };
        let result = BatchGetEncoder::encode_reply(None, &Key::from("k"), &get, reply);
        assert!(result.found && result.data.is_none());
        assert_eq!(result.fields["n"].kind, Some(v1::field::Kind::Counter(2)));
    }

    #[test]
    fn timed_out_item_reports_whether_it_may_have_taken_effect() {
        for (error, outcome) in [
            (BatchItemError::TimedOutWaiting, "not-attempted"),
            (BatchItemError::TimedOutRunning { is_read: true }, "failed"),
            (BatchItemError::TimedOutRunning { is_read: false }, "unknown"),
        ] {
            let proto = item_error_to_proto(&error);
            assert_eq!((proto.code.as_str(), proto.outcome().name()), ("timeout", outcome));
        }
    }
}
