//! Derives the JSON schemas of protobuf messages from their descriptors.
//!
//! The schemas describe the output of the messages' `serde::Serialize` implementations, which is
//! not the canonical JSON mapping of protobuf: field names are unchanged, 64-bit integers are
//! numbers, enums are short names, and absent fields are omitted. See [`coterie_proto::json`].

use std::collections::BTreeMap;
use std::sync::LazyLock;

use coterie_proto::json::{AS_STRING, KEY_HEX, NULL_IF_EMPTY, OMITTED_IF_EMPTY, SKIPPED};
use coterie_proto::v1::DESCRIPTORS;
use prost::Message;
use prost_types::field_descriptor_proto::{Label, Type as FieldType};
use prost_types::{DescriptorProto, FieldDescriptorProto, FileDescriptorProto, FileDescriptorSet};
use utoipa::openapi::schema::SchemaType;
use utoipa::openapi::{ArrayBuilder, ObjectBuilder, OneOfBuilder, Ref, RefOr, Schema, Type};
use utoipa::{PartialSchema, ToSchema};

/// Defines a type for each message, which stands for its schema in annotations.
macro_rules! message_schemas {
    ($($name:ident),* $(,)?) => {$(
        pub(crate) struct $name;

        impl PartialSchema for $name {
            fn schema() -> RefOr<Schema> {
                MESSAGES[stringify!($name)].clone()
            }
        }

        impl ToSchema for $name {}
    )*};
}

// The messages that handlers return. The messages that they contain need not be listed.
message_schemas!(
    Collection,
    EventsResponse,
    Grant,
    InspectResponse,
    ListBackupsResponse,
    ListKeyspacesResponse,
    NodeReport,
    Overview,
    OwnersResponse,
    Quorums,
    Receipt,
    RingResponse,
    ScheduleBackupsResponse,
    StopCheck,
    TransfersResponse,
);

// Field numbers from `descriptor.proto`. Source locations use them to address a declaration.
const FILE_MESSAGE: i32 = 4;
const MESSAGE_FIELD: i32 = 2;

/// The schema of every public message, by name.
pub(super) static MESSAGES: LazyLock<BTreeMap<String, RefOr<Schema>>> = LazyLock::new(|| {
    let descriptors = FileDescriptorSet::decode(DESCRIPTORS)
        .expect("invariant: the build script encoded these descriptors");
    let mut schemas = BTreeMap::new();
    for file in &descriptors.file {
        for (index, message) in (0..).zip(&file.message_type) {
            schemas.insert(message.name().to_owned(), message_schema(file, index, message));
        }
    }
    schemas
});

fn message_schema(
    file: &FileDescriptorProto,
    index: i32,
    message: &DescriptorProto,
) -> RefOr<Schema> {
    let mut object = ObjectBuilder::new().description(comment(file, &[FILE_MESSAGE, index]));
    for (number, field) in (0..).zip(&message.field) {
        let qualified_name = format!("{}.{}", message.name(), field.name());
        let is_in = |fields: &[&str]| fields.contains(&qualified_name.as_str());
        if is_in(SKIPPED) {
            continue;
        }
        if is_in(KEY_HEX) {
            let description = Some("The key in hexadecimal, if it is not UTF-8.");
            let schema = ObjectBuilder::new().schema_type(Type::String).description(description);
            object = object.property("key_hex", schema);
            continue;
        }
        if let Some(oneof) = field.oneof_index.filter(|_| !field.proto3_optional()) {
            // A oneof is one property, which holds an object with the selected field.
            let name = message.oneof_decl[oneof as usize].name();
            let kind = SchemaType::from_iter([Type::Object, Type::Null]);
            object = object.property(name, ObjectBuilder::new().schema_type(kind));
            continue;
        }
        let is_omitted = is_in(OMITTED_IF_EMPTY);
        let is_nullable = is_in(NULL_IF_EMPTY);
        let description = comment(file, &[FILE_MESSAGE, index, MESSAGE_FIELD, number]);
        let schema: RefOr<Schema> = match is_in(AS_STRING) {
            true => ObjectBuilder::new().schema_type(Type::String).into(),
            false => field_schema(message, field),
        };
        let schema = annotate(schema, is_nullable, description);
        object = object.property(field.name(), schema);
        if !is_omitted {
            object = object.required(field.name());
        }
    }
    object.into()
}

fn field_schema(message: &DescriptorProto, field: &FieldDescriptorProto) -> RefOr<Schema> {
    let type_name = field.type_name().rsplit('.').next().unwrap_or_default();
    // A map is encoded as a repeated nested message with a key field and a value field.
    if let Some(entry) = message.nested_type.iter().find(|nested| nested.name() == type_name) {
        let values = field_schema(entry, &entry.field[1]);
        return ObjectBuilder::new().additional_properties(Some(values)).into();
    }
    let scalar = |kind: Type| ObjectBuilder::new().schema_type(kind);
    let unsigned = || scalar(Type::Integer).minimum(Some(0));
    let element: RefOr<Schema> = match field.r#type() {
        FieldType::Message | FieldType::Group => Ref::from_schema_name(type_name).into(),
        FieldType::String | FieldType::Enum => scalar(Type::String).into(),
        FieldType::Bool => scalar(Type::Boolean).into(),
        FieldType::Double | FieldType::Float => scalar(Type::Number).into(),
        FieldType::Bytes => ArrayBuilder::new().items(unsigned()).into(),
        FieldType::Uint32 | FieldType::Uint64 => unsigned().into(),
        _ => scalar(Type::Integer).into(),
    };
    match field.label() {
        Label::Repeated => ArrayBuilder::new().items(element).into(),
        _ => element,
    }
}

/// Adds a description to `schema`, and allows `null` if `is_nullable`.
fn annotate(
    mut schema: RefOr<Schema>,
    is_nullable: bool,
    description: Option<String>,
) -> RefOr<Schema> {
    if is_nullable {
        let null = ObjectBuilder::new().schema_type(Type::Null);
        return OneOfBuilder::new().item(schema).item(null).description(description).into();
    }
    match &mut schema {
        RefOr::Ref(reference) => reference.description = description.unwrap_or_default(),
        RefOr::T(Schema::Object(object)) => object.description = description,
        RefOr::T(Schema::Array(array)) => array.description = description,
        RefOr::T(_) => {}
    }
    schema
}

/// Returns the comment above the declaration at `path`.
fn comment(file: &FileDescriptorProto, path: &[i32]) -> Option<String> {
    let locations = &file.source_code_info.as_ref()?.location;
    let text =
        locations.iter().find(|location| location.path == path)?.leading_comments.as_ref()?;
    Some(text.lines().map(str::trim).collect::<Vec<_>>().join("\n"))
}
