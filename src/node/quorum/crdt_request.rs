//! Validates requests for siblings and record keyspaces, and converts them to row updates.
//!
//! An increment or a set update names no field, so it becomes an operation on the *bare* field,
//! whose name is empty. Clients cannot use that name themselves.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::batch::MAX_BATCH_ROW_BYTES;
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::fields::{
    MAX_QUOTED_BYTES, check_elements, check_field_name, check_operations,
};
use coterie_core::kv::request::resolve_ttl;
use coterie_core::kv::{Operation, RequestError};
use coterie_core::message::ReplicaRejection;
use coterie_core::shard::ValueError;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::{Key, MergeStrategy};
use coterie_core::version::dvv::NEVER;
use coterie_core::version::fields::{FieldAction, FieldOperation};
use coterie_core::version::update::{CrdtChange, RowUpdate, TypeMismatch};

use crate::quorum::key_request::KeyRequest;

/// Converts a write to the update that an owner applies. TTLs count from the Unix time
/// `ttl_start_ms`, so that no replica depends on its own clock or on the keyspace's settings.
pub(super) fn to_row_update(
    key_request: &KeyRequest<'_>,
    operation: &Operation,
    default_ttl: Option<Duration>,
    ttl_start_ms: u64,
) -> Result<RowUpdate, RequestError> {
    let KeyRequest { keyspace, key, options, .. } = *key_request;
    let bare = |action| FieldOperation { field: Bytes::new(), action };
    let (change, ttl) = match operation {
        Operation::Put { value, ttl } => (CrdtChange::Put(value.clone()), *ttl),
        Operation::Delete => (CrdtChange::Delete, None),
        Operation::Expire(ttl) => (CrdtChange::Expire, Some(*ttl)),
        // `Request::check_supported_by_keyspace` has rejected increments with bounds.
        Operation::Increment { by, ttl, .. } => {
            require_record_keyspace(key_request, KeyspaceFeature::Increment)?;
            (CrdtChange::Fields(vec![bare(FieldAction::Increment(*by))]), *ttl)
        }
        Operation::UpdateSet { update, ttl } => {
            require_record_keyspace(key_request, KeyspaceFeature::UpdateSet)?;
            check_elements("add", &update.add)?;
            check_elements("remove", &update.remove)?;
            let remove = bare(FieldAction::RemoveElements(update.remove.clone()));
            let add = bare(FieldAction::AddElements(update.add.clone()));
            (CrdtChange::Fields(vec![remove, add]), *ttl)
        }
        Operation::Update { operations, ttl } => {
            require_record_keyspace(key_request, KeyspaceFeature::UpdateFields)?;
            check_operations(operations)?;
            (CrdtChange::Fields(operations.clone()), *ttl)
        }
        // The coordinator serves reads and splits batches, so only a transaction gets here.
        Operation::Transact(_)
        | Operation::WriteBatch(_)
        | Operation::Get { .. }
        | Operation::GetFields(_)
        | Operation::PrepareWrite { .. }
        | Operation::Exists => {
            let feature = KeyspaceFeature::StrongOnly("a transaction");
            let merge = keyspace.merge_strategy();
            let name = options.keyspace_name();
            return Err(RequestError::feature_not_available(feature, name, merge));
        }
    };
    let resolve = |ttl| resolve_ttl(ttl, ttl_start_ms).map(|expiry| expiry.unwrap_or(NEVER));
    let expiry = ttl.map(resolve).transpose()?;
    Ok(RowUpdate {
        context: options.causal_context(keyspace, key)?,
        expiry,
        default_expiry: default_ttl.map(Ttl::After).map(resolve).transpose()?,
        ..RowUpdate::new(change)
    })
}

/// Validates a read of the fields `names`.
pub(super) fn check_selected_fields(
    key_request: &KeyRequest<'_>,
    names: &BTreeSet<Bytes>,
) -> Result<(), RequestError> {
    require_record_keyspace(key_request, KeyspaceFeature::GetFields)?;
    names.iter().try_for_each(|name| check_field_name("fields", name))
}

/// Returns the client's error if an owner's rejection concerns the update itself. For any other
/// rejection, another owner may still apply the update.
pub(super) fn error_for_rejection(
    rejection: ReplicaRejection,
    updates: &[(Key, RowUpdate)],
) -> Option<RequestError> {
    Some(match rejection {
        ReplicaRejection::TooManySiblings => RequestError::TooManySiblings,
        ReplicaRejection::RecordTooLarge => RequestError::RecordTooLarge,
        ReplicaRejection::OutOfRange => RequestError::OutOfRange,
        ReplicaRejection::WrongType { mismatch, update_index, operation_index } => {
            let problem = match mismatch {
                TypeMismatch::NotAnInteger => ValueError::NotAnInteger,
                TypeMismatch::IsCollection => ValueError::IsCollection,
                TypeMismatch::NotASet => ValueError::NotASet,
                TypeMismatch::NotARecord => ValueError::NotARecord,
            };
            let target = describe_target(updates, update_index, operation_index);
            RequestError::WrongValue { operation_index: None, target, problem }
        }
        ReplicaRejection::StaleContext => RequestError::invalid_context(
            "a counter has changed since the read, and the context does not include its total; \
             read fewer fields and retry, or omit the context",
        ),
        ReplicaRejection::BatchTooLarge => RequestError::invalid_field(
            "writes",
            format!(
                "the stored values of the batch's keys exceed {} MiB; use smaller batches",
                MAX_BATCH_ROW_BYTES >> 20
            ),
        ),
        _ => return None,
    })
}

/// Names the key and, unless it is bare, the field of an operation in `updates`.
fn describe_target(
    updates: &[(Key, RowUpdate)],
    update_index: u16,
    operation_index: u16,
) -> Option<String> {
    let (key, update) = updates.get(usize::from(update_index))?;
    let CrdtChange::Fields(operations) = &update.change else { return None };
    let field = &operations.get(usize::from(operation_index))?.field;
    if field.is_empty() {
        return Some(format!("key {}", key.quoted()));
    }
    let start = String::from_utf8_lossy(&field[..field.len().min(MAX_QUOTED_BYTES)]);
    Some(format!("field {start:?} of key {}", key.quoted()))
}

fn require_record_keyspace(
    key_request: &KeyRequest<'_>,
    feature: KeyspaceFeature,
) -> Result<(), RequestError> {
    let name = key_request.options.keyspace_name();
    match key_request.keyspace.merge_strategy() {
        MergeStrategy::Record => Ok(()),
        merge => Err(RequestError::feature_not_available(feature, name, merge)),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::kv::RequestOptions;
    use coterie_core::kv::request::MAX_UPDATE_OPERATIONS;
    use coterie_core::types::{Expiry, KeyspaceId, Moment};

    use super::*;

    /// Converts `operation` at the time 1,000 ms, in a keyspace whose default TTL is 5 ms.
    fn convert(merge: MergeStrategy, operation: &Operation) -> Result<RowUpdate, RequestError> {
        let key_request = KeyRequest {
            keyspace: KeyspaceId::from_parts(1, merge),
            key: &Key::from("k"),
            options: &RequestOptions::default(),
            started: Moment(0),
            deadline: Moment(0),
        };
        to_row_update(&key_request, operation, Some(Duration::from_millis(5)), 1_000)
    }

    fn removals(field: &'static [u8], count: usize) -> Operation {
        let field = Bytes::from_static(field);
        let operations = vec![FieldOperation { field, action: FieldAction::Remove }; count];
        Operation::Update { operations, ttl: None }
    }

    #[test]
    fn ttls_become_expiry_times() {
        let after = Ttl::After(Duration::from_millis(20));
        for (ttl, expiry) in
            [(None, None), (Some(Ttl::Never), Some(NEVER)), (Some(after), Some(Expiry(1_020)))]
        {
            let put = Operation::Put { value: Bytes::new(), ttl };
            let update = convert(MergeStrategy::Siblings, &put).expect("the put is valid");
            assert_eq!((update.expiry, update.default_expiry), (expiry, Some(Expiry(1_005))));
        }
        let zero = convert(MergeStrategy::Record, &Operation::Expire(Ttl::After(Duration::ZERO)));
        assert!(matches!(zero, Err(RequestError::Invalid { field: "ttl", .. })));
    }

    #[test]
    fn invalid_updates_are_rejected() {
        let largest = removals(b"f", MAX_UPDATE_OPERATIONS);
        assert!(convert(MergeStrategy::Record, &largest).is_ok());
        let siblings = convert(MergeStrategy::Siblings, &largest);
        assert!(matches!(siblings, Err(RequestError::NotAvailable { .. })));
        for invalid in [
            removals(b"f", 0),
            removals(b"f", MAX_UPDATE_OPERATIONS + 1),
            removals(b"", 1),
            removals(b"\xff", 1),
        ] {
            let result = convert(MergeStrategy::Record, &invalid);
            assert!(matches!(result, Err(RequestError::Invalid { field: "operations", .. })));
        }
    }
}
