//! Converts atomic batches to requests. The node validates the batch as a whole: its hash tags,
//! duplicate keys, size and kinds of operations.

use bytes::Bytes;
use coterie_core::kv::request::BatchWrite;
use coterie_core::kv::{IntegerBounds, Operation, Request, RequestOptions};
use coterie_node::config::Limits;
use coterie_node::frontend::admission::check_item_count;
use coterie_proto::v1;
use coterie_proto::v1::batch_write::Action;

use crate::codec::{self, Result, invalid};
use crate::{batch, record};

/// Builds the request for an atomic batch, which is routed by the key of its first write.
pub(crate) fn build_request(writes: Vec<BatchWrite>, options: RequestOptions) -> Result<Request> {
    let Some(first) = writes.first() else {
        return Err(invalid("writes", "an atomic batch must have at least one write"));
    };
    let key = first.key.clone();
    Ok(Request { key, operation: Operation::WriteBatch(writes), options })
}

/// Parses the writes of a gRPC request. One malformed write fails the whole batch.
pub(crate) fn parse_writes(
    writes: Vec<v1::BatchWrite>,
    limits: &Limits,
) -> Result<Vec<BatchWrite>> {
    check_item_count("writes", writes.len(), limits)?;
    let parse = |(index, write): (usize, v1::BatchWrite)| {
        parse_write(write, limits)
            .map_err(|error| invalid("writes", format!("invalid write at index {index}: {error}")))
    };
    writes.into_iter().enumerate().map(parse).collect()
}

fn parse_write(write: v1::BatchWrite, limits: &Limits) -> Result<BatchWrite> {
    let v1::BatchWrite { key, key_bytes, ttl_ms, no_ttl, context, action } = write;
    let key = codec::parse_key_fields(&key, &key_bytes)?;
    let ttl = codec::parse_ttl(ttl_ms, no_ttl)?;
    let operation = match action {
        Some(Action::Put(text)) => Operation::Put { value: Bytes::from(text), ttl },
        Some(Action::PutBytes(value)) => Operation::Put { value, ttl },
        Some(Action::Delete(false)) => {
            return Err(invalid("delete", "is false; set it to true or remove the write"));
        }
        Some(Action::Delete(true)) if ttl.is_some() => {
            return Err(invalid("delete", "cannot have a TTL; remove ttl_ms and no_ttl"));
        }
        Some(Action::Delete(true)) => Operation::Delete,
        Some(Action::Increment(by)) => {
            Operation::Increment { by, bounds: IntegerBounds::NONE, ttl }
        }
        Some(Action::ChangeSet(set)) => batch::build_set_update(set.add, set.remove, ttl, limits)?,
        Some(Action::Update(update)) => record::update_operation(update.operations, ttl, limits)?,
        None => return Err(invalid("action", "missing; set one, such as put, delete or update")),
    };
    let causal_token = (!context.is_empty()).then(|| codec::parse_context(&context)).transpose()?;
    Ok(BatchWrite { key, operation, causal_token })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_write_is_reported_with_its_index() {
        let action = Some(Action::Delete(true));
        let valid = v1::BatchWrite { key: "k".to_owned(), action, ..Default::default() };
        for (write, problem) in [
            (v1::BatchWrite { key: String::new(), ..valid.clone() }, "key: must not be empty"),
            (v1::BatchWrite { action: None, ..valid.clone() }, "action: missing"),
            (v1::BatchWrite { action: Some(Action::Delete(false)), ..valid.clone() }, "delete: is"),
            (v1::BatchWrite { no_ttl: true, ..valid.clone() }, "delete: cannot have a TTL"),
            (v1::BatchWrite { context: "?".to_owned(), ..valid.clone() }, "context: "),
        ] {
            let error = parse_writes(vec![valid.clone(), write], &Limits::default()).unwrap_err();
            assert!(error.to_string().contains(&format!("index 1: {problem}")), "{error}");
        }
    }
}
