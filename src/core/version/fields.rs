//! The fields of a record as clients see them: operations, values and results.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Buf, Bytes};

use crate::version::dvv::codec::{put_bytes, put_elements, take_bytes, take_elements};

const VALUE_TAG: u8 = 0;
const COUNTER_TAG: u8 = 1;
const SET_TAG: u8 = 2;

/// An operation on one field of a record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FieldOperation {
    /// The field's name, in UTF-8. The empty name is the bare field, which clients cannot name.
    pub field: Bytes,
    /// The change to the field.
    pub action: FieldAction,
}

/// A change to a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldAction {
    /// Replaces the field with a value.
    Set(Bytes),
    /// Adds to a counter or to a decimal integer. A missing field counts as 0.
    Increment(i64),
    /// Adds elements, in UTF-8, to a set.
    AddElements(BTreeSet<Bytes>),
    /// Removes elements from a set.
    RemoveElements(BTreeSet<Bytes>),
    /// Removes the field.
    Remove,
}

/// The content of a field.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FieldValue {
    /// A value that was set and has not been incremented since.
    Value(Bytes),
    /// A counter. It saturates if concurrent increments exceed the range.
    Counter(i64),
    /// A set, which has at least one element.
    Set(BTreeSet<Bytes>),
}

/// The fields of a record, by name.
pub type Fields = BTreeMap<Bytes, FieldValue>;

/// The result of a [`FieldOperation`] on the row of the owner that applied it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FieldResult {
    /// Whether the field existed before the operation.
    pub existed: bool,
    /// The number of elements that the operation added to the set or removed from it.
    pub changed: u32,
    /// The total after an increment, or the size of the set after an operation on elements.
    pub count: i64,
}

impl FieldOperation {
    /// Returns the size in bytes of the name and the operands, without encoding overhead.
    pub fn size_bytes(&self) -> usize {
        let operands = match &self.action {
            FieldAction::Set(value) => value.len(),
            FieldAction::Increment(_) => size_of::<i64>(),
            FieldAction::AddElements(elements) | FieldAction::RemoveElements(elements) => {
                elements.iter().map(Bytes::len).sum()
            }
            FieldAction::Remove => 0,
        };
        self.field.len() + operands
    }

    /// Returns whether the name and all elements are valid UTF-8.
    pub fn is_utf8(&self) -> bool {
        let has_text_operands = match &self.action {
            FieldAction::AddElements(elements) | FieldAction::RemoveElements(elements) => {
                elements.iter().all(|element| is_utf8(element))
            }
            FieldAction::Set(_) | FieldAction::Increment(_) | FieldAction::Remove => true,
        };
        has_text_operands && is_utf8(&self.field)
    }
}

impl FieldValue {
    /// Returns the size in bytes of the content, without encoding overhead.
    pub fn size_bytes(&self) -> usize {
        match self {
            FieldValue::Value(value) => value.len(),
            FieldValue::Counter(_) => size_of::<i64>(),
            FieldValue::Set(elements) => elements.iter().map(Bytes::len).sum(),
        }
    }

    /// Returns the field as one value: a counter in decimal, and a set as a JSON array.
    pub fn to_bytes(&self) -> Bytes {
        match self {
            FieldValue::Value(value) => value.clone(),
            FieldValue::Counter(total) => Bytes::from(total.to_string()),
            FieldValue::Set(elements) => {
                let texts = elements.iter().map(|element| String::from_utf8_lossy(element));
                Bytes::from(texts.collect::<serde_json::Value>().to_string())
            }
        }
    }
}

/// Encodes fields as the value of a reply.
pub fn encode_fields(fields: &Fields) -> Bytes {
    let mut out = Vec::new();
    for (name, value) in fields {
        put_bytes(&mut out, name);
        match value {
            FieldValue::Value(value) => {
                out.push(VALUE_TAG);
                put_bytes(&mut out, value);
            }
            FieldValue::Counter(total) => {
                out.push(COUNTER_TAG);
                out.extend(total.to_be_bytes());
            }
            FieldValue::Set(elements) => {
                out.push(SET_TAG);
                put_elements(&mut out, elements);
            }
        }
    }
    Bytes::from(out)
}

/// Decodes the output of [`encode_fields`]. Returns `None` if it is malformed.
pub fn decode_fields(mut bytes: Bytes) -> Option<Fields> {
    let mut fields = Fields::new();
    while !bytes.is_empty() {
        let name = take_bytes(&mut bytes).ok()?;
        let value = match bytes.try_get_u8().ok()? {
            VALUE_TAG => FieldValue::Value(take_bytes(&mut bytes).ok()?),
            COUNTER_TAG => FieldValue::Counter(bytes.try_get_i64().ok()?),
            SET_TAG => FieldValue::Set(take_elements(&mut bytes).ok()?),
            _ => return None,
        };
        fields.insert(name, value);
    }
    Some(fields)
}

pub(super) fn is_utf8(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes).is_ok()
}
