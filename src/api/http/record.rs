//! The JSON form of records, and of the updates that `op=update` accepts.

use std::collections::BTreeMap;

use coterie_core::kv::Operation;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::hex;
use coterie_core::version::fields::{FieldValue, Fields};
use coterie_node::config::Limits;
use coterie_proto::v1::field_operation::Action;
use coterie_proto::{text_or_bytes, v1};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::batch;
use crate::codec::{Result, invalid};
use crate::http::body::{JsonObject, exactly_one, parse_hex};
use crate::http::condition::CheckBody;
use crate::http::counters::exact_decimal;
use crate::record::{to_text, update_operation};

/// The expected form of an update, appended to parse errors.
pub(crate) const UPDATE_USAGE: &str = "expected {\"add\":[\"a\"],\"remove\":[\"b\"]} for a set, or \
     {\"operations\":[{\"field\":\"f\",\"set\":\"v\"}]} for the fields of a record";

/// Changes to the fields of a record or a hash in `operations`, or to a set in `add` and `remove`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Update)]
pub(crate) struct UpdateBody {
    /// From 1 to 1000 operations on fields, which are applied atomically and in order.
    #[schema(value_type = Option<Vec<FieldOperationBody>>)]
    pub(crate) operations: Option<Vec<JsonObject<FieldOperationBody>>>,
    /// The elements to add to a set.
    #[serde(default)]
    pub(crate) add: Vec<String>,
    /// The elements to remove from a set.
    #[serde(default)]
    pub(crate) remove: Vec<String>,
    /// Changes nothing and fails with 412 unless this condition holds. Strong keyspaces only.
    #[schema(value_type = Option<CheckBody>)]
    pub(crate) condition: Option<JsonObject<CheckBody>>,
}

impl UpdateBody {
    pub(crate) fn into_operation(self, ttl: Option<Ttl>, limits: &Limits) -> Result<Operation> {
        let Some(operations) = self.operations else {
            return batch::build_set_update(self.add, self.remove, ttl, limits);
        };
        if !self.add.is_empty() || !self.remove.is_empty() {
            let problem = "cannot be combined with add or remove; to change a set in a field, use \
                           add_elements or remove_elements in an operation";
            return Err(invalid("operations", problem));
        }
        update_operation(operations_to_proto(operations)?, ttl, limits)
    }
}

/// Converts operations to the messages that the gRPC service would receive.
pub(crate) fn operations_to_proto(
    operations: Vec<JsonObject<FieldOperationBody>>,
) -> Result<Vec<v1::FieldOperation>> {
    let operations = operations.into_iter().enumerate();
    operations.map(|(index, JsonObject(body))| body.into_proto(index)).collect()
}

/// A change to one field of a record. It has a field name and exactly one action.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = FieldOperation)]
pub(crate) struct FieldOperationBody {
    /// The name of the field, which must not be empty.
    field: String,
    /// Replaces the field with this text.
    set: Option<String>,
    /// Replaces the field with these bytes, in hexadecimal.
    set_hex: Option<String>,
    /// Adds this amount to a counter, or to a value that is a decimal integer.
    increment: Option<i64>,
    /// Adds these elements to a set.
    add_elements: Option<Vec<String>>,
    /// Removes these elements from a set.
    remove_elements: Option<Vec<String>>,
    /// Removes the field. Must be `true`.
    remove: Option<bool>,
}

impl FieldOperationBody {
    fn into_proto(self, index: usize) -> Result<v1::FieldOperation> {
        let to_set = |elements| v1::FieldElements { elements };
        let actions = [
            self.set.map(Action::Set),
            self.set_hex.map(|hex| parse_hex("set_hex", &hex)).transpose()?.map(Action::SetBytes),
            self.increment.map(Action::Increment),
            self.add_elements.map(to_set).map(Action::AddElements),
            self.remove_elements.map(to_set).map(Action::RemoveElements),
            self.remove.map(Action::Remove),
        ];
        let action = exactly_one(actions.into_iter().flatten()).ok_or_else(|| {
            let problem = format!(
                "the operation at index {index} must have exactly one action; use set, set_hex, \
                 increment, add_elements, remove_elements or remove"
            );
            invalid("operations", problem)
        })?;
        Ok(v1::FieldOperation { field: self.field, action: Some(action) })
    }
}

/// The fields of a record or a hash.
#[derive(Serialize, ToSchema)]
pub(crate) struct RecordBody {
    /// Present instead of a value if the key holds a record, or if fields of a hash were requested.
    fields: BTreeMap<String, FieldBody>,
    /// The counters in `fields` that are beyond ±(2^53 - 1), as decimal strings.
    #[serde(skip_serializing_if = "Option::is_none")]
    exact_counters: Option<BTreeMap<String, String>>,
}

/// The content of one field of a record.
#[derive(Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = Field)]
pub(crate) enum FieldBody {
    /// A value that is UTF-8.
    #[schema(title = "TextField")]
    Text(String),
    /// The total of a counter.
    #[schema(title = "CounterField")]
    Counter(i64),
    /// The elements of a set, in bytewise order.
    #[schema(title = "SetField")]
    Set(Vec<String>),
    /// A value that is not UTF-8.
    #[schema(title = "BinaryField")]
    Binary {
        /// The value in hexadecimal.
        value_hex: String,
    },
}

impl From<FieldValue> for FieldBody {
    fn from(value: FieldValue) -> Self {
        match value {
            FieldValue::Value(value) => match text_or_bytes(value) {
                Ok(text) => FieldBody::Text(text),
                Err(bytes) => FieldBody::Binary { value_hex: hex(&bytes) },
            },
            FieldValue::Counter(total) => FieldBody::Counter(total),
            FieldValue::Set(set) => FieldBody::Set(set.into_iter().map(to_text).collect()),
        }
    }
}

pub(crate) fn fields_to_json(fields: Fields) -> RecordBody {
    let mut body = RecordBody { fields: BTreeMap::new(), exact_counters: None };
    for (name, value) in fields {
        let name = to_text(name);
        if let FieldValue::Counter(total) = value
            && let Some(exact) = exact_decimal(total)
        {
            body.exact_counters.get_or_insert_default().insert(name.clone(), exact);
        }
        body.fields.insert(name, FieldBody::from(value));
    }
    body
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use bytes::Bytes;
    use coterie_core::version::fields::{FieldAction, FieldOperation};

    use super::*;
    use crate::http::body::parse_json_body;

    fn parse_update(json: &str) -> Result<Operation> {
        let body: UpdateBody = parse_json_body(json.as_bytes(), UPDATE_USAGE)?;
        body.into_operation(Some(Ttl::Never), &Limits::default())
    }

    #[test]
    fn every_field_operation_is_parsed_in_order() {
        let json = r#"{"operations":[
            {"field":"a","set":"ö"},
            {"field":"b","set_hex":"ff"},
            {"field":"c","increment":-2},
            {"field":"d","add_elements":["x"]},
            {"field":"e","remove_elements":["y"]},
            {"field":"a","remove":true}
        ]}"#;
        let operations = [
            ("a", FieldAction::Set(Bytes::from("ö"))),
            ("b", FieldAction::Set(Bytes::from_static(&[0xff]))),
            ("c", FieldAction::Increment(-2)),
            ("d", FieldAction::AddElements(BTreeSet::from([Bytes::from("x")]))),
            ("e", FieldAction::RemoveElements(BTreeSet::from([Bytes::from("y")]))),
            ("a", FieldAction::Remove),
        ];
        let operations =
            operations.map(|(name, action)| FieldOperation { field: Bytes::from(name), action });
        let expected = Operation::Update { operations: operations.into(), ttl: Some(Ttl::Never) };
        assert_eq!(parse_update(json), Ok(expected));
    }

    #[test]
    fn malformed_update_is_rejected() {
        for (json, problem) in [
            (r#"{"operations":[{"field":"f"}]}"#, "index 0 must have exactly one action"),
            (r#"{"operations":[{"field":"f","set":"","remove":true}]}"#, "exactly one action"),
            (r#"{"operations":[{"field":"f","set_hex":"f"}]}"#, "set_hex: must be an even number"),
            (r#"{"operations":[{"set":"v"}]}"#, "missing field `field`"),
            (r#"{"operations":[["f","v"]]}"#, "invalid type: sequence"),
            (r#"{"operations":[],"add":["a"]}"#, "cannot be combined with add or remove"),
        ] {
            let error = parse_update(json).expect_err(json).to_string();
            assert!(error.contains(problem), "{json}: {error}");
        }
    }
}
