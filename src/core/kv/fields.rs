//! The checks of requests for named fields, which both modes share.

use std::collections::BTreeSet;

use bytes::Bytes;

use crate::kv::error::{KeyspaceFeature, RequestError};
use crate::kv::request::MAX_UPDATE_OPERATIONS;
use crate::shard::command::Action;
use crate::shard::fields::{FieldChange, HashUpdate};
use crate::types::{Key, MergeStrategy};
use crate::version::fields::{FieldAction, FieldOperation};

/// An error quotes at most this many bytes of an invalid field name or element.
pub const MAX_QUOTED_BYTES: usize = 64;

/// Returns the action that applies `operations` to a hash in the strong keyspace `keyspace`.
///
/// # Errors
/// Fails if the operations are [invalid](check_operations), or if one of them changes a set.
pub fn hash_update_action(
    operations: Vec<FieldOperation>,
    keyspace: &str,
) -> Result<Action, RequestError> {
    check_operations(&operations)?;
    let convert = |FieldOperation { field, action }| match action {
        FieldAction::Set(value) => Ok((field, FieldChange::Set(value))),
        FieldAction::Increment(by) => Ok((field, FieldChange::Increment(by))),
        FieldAction::Remove => Ok((field, FieldChange::Remove)),
        FieldAction::AddElements(_) | FieldAction::RemoveElements(_) => {
            let feature = KeyspaceFeature::SetInField;
            Err(RequestError::feature_not_available(feature, keyspace, MergeStrategy::Lww))
        }
    };
    let changes = operations.into_iter().map(convert).collect::<Result<_, _>>()?;
    Ok(Action::UpdateHash(HashUpdate { changes, seed: 0 }))
}

/// Checks the number of operations in an update, and their field names and elements.
///
/// # Errors
/// Returns [`RequestError::Invalid`] for the first violation.
pub fn check_operations(operations: &[FieldOperation]) -> Result<(), RequestError> {
    let count = operations.len();
    if !(1..=MAX_UPDATE_OPERATIONS).contains(&count) {
        let problem =
            format!("must have between 1 and {MAX_UPDATE_OPERATIONS} operations, got {count}");
        return Err(RequestError::invalid_field("operations", problem));
    }
    for FieldOperation { field, action } in operations {
        check_field_name("operations", field)?;
        if let FieldAction::AddElements(elements) | FieldAction::RemoveElements(elements) = action {
            check_elements("operations", elements)?;
        }
    }
    Ok(())
}

/// Checks a field name in the request field `argument`.
///
/// # Errors
/// Returns [`RequestError::Invalid`] if the name is empty or is not UTF-8.
pub fn check_field_name(argument: &'static str, name: &[u8]) -> Result<(), RequestError> {
    if name.is_empty() {
        return Err(RequestError::invalid_field(argument, "field names must not be empty"));
    }
    check_utf8(argument, "field names", name)
}

/// Checks the set elements in the request field `argument`.
///
/// # Errors
/// Returns [`RequestError::Invalid`] if one of them is not UTF-8.
pub fn check_elements(
    argument: &'static str,
    elements: &BTreeSet<Bytes>,
) -> Result<(), RequestError> {
    elements.iter().try_for_each(|element| check_utf8(argument, "set elements", element))
}

fn check_utf8(argument: &'static str, what: &str, bytes: &[u8]) -> Result<(), RequestError> {
    if str::from_utf8(bytes).is_ok() {
        return Ok(());
    }
    let start = Key::new(&bytes[..bytes.len().min(MAX_QUOTED_BYTES)]).quoted();
    Err(RequestError::invalid_field(argument, format!("{what} must be valid UTF-8, got {start}")))
}
