//! Conversions between the fields of a record and their protobuf messages.

use std::collections::{BTreeSet, HashMap};

use bytes::Bytes;
use coterie_core::kv::Operation;
use coterie_core::time::ttl::Ttl;
use coterie_core::version::fields::{FieldAction, FieldOperation, FieldValue, Fields};
use coterie_node::config::Limits;
use coterie_node::frontend::admission::check_item_count;
use coterie_proto::v1::field::Kind;
use coterie_proto::v1::field_operation::Action;
use coterie_proto::{text_or_bytes, v1};

use crate::codec::{Result, ToProto, invalid};

/// The fields that a read selects.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FieldSelection {
    pub(crate) names: Vec<String>,
    pub(crate) all: bool,
}

/// Builds a read of the selected fields, or of the whole value if there are none.
pub(crate) fn read_operation(
    one: bool,
    FieldSelection { names, all }: FieldSelection,
    limits: &Limits,
) -> Result<Operation> {
    match (names.is_empty(), all) {
        (true, false) => Ok(Operation::Get { one }),
        (false, true) => Err(invalid("all_fields", "cannot be combined with the names of fields")),
        _ => Ok(Operation::GetFields(parse_text_set("fields", names, limits)?)),
    }
}

/// Builds an update of a record. The node checks the field names and the number of operations.
pub(crate) fn update_operation(
    operations: Vec<v1::FieldOperation>,
    ttl: Option<Ttl>,
    limits: &Limits,
) -> Result<Operation> {
    Ok(Operation::Update { operations: parse_field_operations(operations, limits)?, ttl })
}

pub(crate) fn parse_field_operations(
    operations: Vec<v1::FieldOperation>,
    limits: &Limits,
) -> Result<Vec<FieldOperation>> {
    let parse = |(index, operation)| parse_field_operation(index, operation, limits);
    operations.into_iter().enumerate().map(parse).collect()
}

fn parse_field_operation(
    index: usize,
    operation: v1::FieldOperation,
    limits: &Limits,
) -> Result<FieldOperation> {
    let malformed =
        |problem: &str| invalid("operations", format!("the operation at index {index} {problem}"));
    let action = match operation.action {
        Some(Action::Set(text)) => FieldAction::Set(Bytes::from(text)),
        Some(Action::SetBytes(bytes)) => FieldAction::Set(bytes),
        Some(Action::Increment(by)) => FieldAction::Increment(by),
        Some(Action::AddElements(set)) => {
            FieldAction::AddElements(parse_text_set("add_elements", set.elements, limits)?)
        }
        Some(Action::RemoveElements(set)) => {
            FieldAction::RemoveElements(parse_text_set("remove_elements", set.elements, limits)?)
        }
        Some(Action::Remove(true)) => FieldAction::Remove,
        Some(Action::Remove(false)) => {
            return Err(malformed("sets remove to false; set it to true or omit the operation"));
        }
        None => return Err(malformed("has no action; set one, such as set, increment or remove")),
    };
    Ok(FieldOperation { field: Bytes::from(operation.field), action })
}

/// Converts the field names or set elements in the request field `name`, after checking their
/// number.
fn parse_text_set(
    name: &'static str,
    items: Vec<String>,
    limits: &Limits,
) -> Result<BTreeSet<Bytes>> {
    check_item_count(name, items.len(), limits)?;
    Ok(items.into_iter().map(Bytes::from).collect())
}

/// Converts a field name or a set element to text. Both are checked to be UTF-8 when they are
/// written.
pub(crate) fn to_text(bytes: Bytes) -> String {
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Converts the fields of a record. The map is empty if the key holds anything else.
pub(crate) fn fields_to_proto(fields: Option<Fields>) -> HashMap<String, v1::Field> {
    fields.into_iter().flatten().map(|(name, value)| (to_text(name), value.to_proto())).collect()
}

impl ToProto<v1::Field> for FieldValue {
    fn to_proto(self) -> v1::Field {
        let kind = match self {
            FieldValue::Value(value) => {
                text_or_bytes(value).map_or_else(Kind::ValueBytes, Kind::Value)
            }
            FieldValue::Counter(total) => Kind::Counter(total),
            FieldValue::Set(set) => {
                Kind::Set(v1::FieldElements { elements: set.into_iter().map(to_text).collect() })
            }
        };
        v1::Field { kind: Some(kind) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn malformed_field_operation_is_rejected() {
        let limits = Limits { max_batch_keys: 1, ..Limits::default() };
        let two = v1::FieldElements { elements: vec!["a".to_owned(), "b".to_owned()] };
        for (action, problem) in [
            (None, "at index 1 has no action"),
            (Some(Action::Remove(false)), "at index 1 sets remove to false"),
            (Some(Action::AddElements(two)), "add_elements: too many items"),
        ] {
            let operations = [Some(Action::Increment(1)), action]
                .map(|action| v1::FieldOperation { field: "f".to_owned(), action });
            let error = update_operation(operations.into(), None, &limits).unwrap_err().to_string();
            assert!(error.contains(problem), "{error}");
        }
    }
}
