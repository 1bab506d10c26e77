//! Rules for the whole public API, checked against its descriptors.

use std::collections::BTreeMap;

use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{FieldDescriptorProto, FileDescriptorSet};

use crate::v1::DESCRIPTORS;

/// Returns the type of a field, without the details that depend on its message: the width of an
/// integer, the type of a nested message, and the element type of a list such as `results`.
fn type_of(field: &FieldDescriptorProto) -> &str {
    match field.r#type() {
        _ if field.label() == Label::Repeated => "repeated",
        Type::Int32 | Type::Int64 | Type::Uint32 | Type::Uint64 => "integer",
        Type::Enum => field.type_name(),
        other => other.as_str_name(),
    }
}

#[test]
fn field_name_has_one_type() {
    let files = FileDescriptorSet::decode(DESCRIPTORS).expect("valid descriptors").file;
    let mut uses = BTreeMap::<_, BTreeMap<&str, &str>>::new();
    for message in files.iter().flat_map(|file| &file.message_type) {
        for field in &message.field {
            // The members of these oneofs are verbs, which are compared only with each other.
            let oneof = field.oneof_index.map(|index| message.oneof_decl[index as usize].name());
            let scope = oneof.filter(|name| matches!(*name, "action" | "request" | "response"));
            uses.entry((scope, field.name())).or_default().insert(type_of(field), message.name());
        }
    }
    uses.retain(|_, types| types.len() > 1);
    assert!(uses.is_empty(), "these names have several types: {uses:#?}");
}
