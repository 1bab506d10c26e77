//! Encodes the JSON messages of the table as protobuf, using the descriptors of the API.

use std::sync::LazyLock;

use coterie_proto::v1;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint};
use prost_types::{DescriptorProto, FileDescriptorProto, FileDescriptorSet};
use serde_json::Value;

static FILES: LazyLock<Vec<FileDescriptorProto>> = LazyLock::new(|| {
    let set = FileDescriptorSet::decode(v1::DESCRIPTORS).expect("valid descriptors");
    set.file.into_iter().filter(|file| file.package() == "coterie.v1").collect()
});

/// Returns the name of every method, such as `Kv/Get`, with the type of its request.
pub(crate) fn methods() -> impl Iterator<Item = (String, &'static DescriptorProto)> {
    FILES.iter().flat_map(|file| &file.service).flat_map(|service| {
        service.method.iter().map(|method| {
            (format!("{}/{}", service.name(), method.name()), message_type(method.input_type()))
        })
    })
}

/// Returns the message type with the given name, which may be qualified.
pub(super) fn message_type(name: &str) -> &'static DescriptorProto {
    let name = name.trim_start_matches(".coterie.v1.");
    let mut types = FILES.iter().flat_map(|file| &file.message_type);
    types.find(|message| message.name() == name).unwrap_or_else(|| panic!("no message {name}"))
}

/// Returns the field of `AnyRequest` that carries the request of `method` in a pipeline, if any.
pub(super) fn pipeline_field(method: &str) -> Option<&'static str> {
    let request = format!(".coterie.v1.{}", request_type(method).name());
    let mut fields = message_type("AnyRequest").field.iter();
    fields.find(|field| field.type_name() == request).map(|field| field.name())
}

/// Encodes the request of `method`. The JSON may contain objects, arrays, strings, Booleans and
/// unsigned integers.
pub(crate) fn encode_request(method: &str, json: &Value) -> Vec<u8> {
    encode_message(request_type(method), json)
}

fn request_type(method: &str) -> &'static DescriptorProto {
    let found = methods().find(|(name, _)| name == method);
    found.unwrap_or_else(|| panic!("no method {method}")).1
}

fn encode_message(message: &DescriptorProto, json: &Value) -> Vec<u8> {
    let mut encoded = Vec::new();
    for (name, value) in json.as_object().expect("a JSON object") {
        let field = message.field.iter().find(|field| field.name() == name);
        let field = field.unwrap_or_else(|| panic!("{} has no field {name}", message.name()));
        let tag = field.number().unsigned_abs();
        for element in value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice) {
            match element {
                Value::Object(_) => {
                    let nested = encode_message(message_type(field.type_name()), element);
                    prost::encoding::bytes::encode(tag, &nested, &mut encoded);
                }
                Value::String(text) => prost::encoding::string::encode(tag, text, &mut encoded),
                _ => {
                    let number = element.as_u64().or(element.as_bool().map(u64::from));
                    encode_key(tag, WireType::Varint, &mut encoded);
                    encode_varint(number.expect("a Boolean or an unsigned integer"), &mut encoded);
                }
            }
        }
    }
    encoded
}
