//! Compiles the public API in `proto/coterie/v1/` to Rust with `protox`, so that `protoc` does not
//! have to be installed.
//!
//! This is the build script of the `coterie-proto` crate. `src/proto/` has symbolic links to this
//! file and to the protobuf files, which `cargo package` replaces with copies.

use std::error::Error;
use std::path::PathBuf;

use protox::prost_reflect::prost::Message;
use protox::prost_reflect::{DescriptorPool, FieldDescriptor, Kind};

/// The client API. Imported files are compiled too.
const PUBLIC: [&str; 2] = ["coterie/v1/kv.proto", "coterie/v1/admin.proto"];

/// The fields that map regions to replica counts.
const REGION_MAPS: [&str; 4] = [
    "Keyspace.region_replicas",
    "CreateKeyspaceRequest.region_replicas",
    "AlterKeyspaceRequest.region_replicas",
    "KeyspaceReport.region_replicas",
];

/// Selects the fields to which a rule applies.
type FieldFilter = fn(&FieldDescriptor) -> bool;

/// The rules for the JSON form of fields. Each has the name of the constant that lists its fields in
/// `coterie_proto::json`, and a serde attribute.
///
/// The canonical JSON mapping of protobuf is not used, because it writes all 64-bit numbers as
/// strings and bytes as base64, unlike the rest of the HTTP API.
const JSON_RULES: [(&str, &str, FieldFilter); 5] = [
    // Nodes exchange these fields only to compute the overview.
    ("SKIPPED", "skip", |field| {
        matches!(
            short_name(field),
            "NodeReport.tasks"
                | "NodeReport.events"
                | "NodeReport.replica_reports"
                | "Load.buckets_per_second"
        )
    }),
    ("NULL_IF_EMPTY", r#"serialize_with = "crate::or_null""#, |field| {
        matches!(
            short_name(field),
            "NodeReport.cluster_id" | "RaftSummary.system_leader" | "Receipt.version"
        )
    }),
    // A `fixed64` is a hash or an ID, which uses all 64 bits.
    ("AS_STRING", r#"serialize_with = "crate::as_string""#, |field| field.kind() == Kind::Fixed64),
    ("KEY_HEX", r#"rename = "key_hex", serialize_with = "crate::as_hex""#, |field| {
        field.name() == "key_bytes"
    }),
    ("OMITTED_IF_EMPTY", r#"skip_serializing_if = "crate::is_empty""#, |field| {
        field.supports_presence()
            || field.is_map()
            || field.kind().as_enum().is_some()
            || matches!(field.name(), "key" | "key_bytes" | "unseen")
            || short_name(field) == "NodeReport.history"
    }),
];

/// Returns the name of a field as `Message.field`.
fn short_name(field: &FieldDescriptor) -> &str {
    field.full_name().trim_start_matches("coterie.v1.")
}

/// Returns the fields of all messages, except for the members of oneofs.
fn struct_fields(pool: &DescriptorPool) -> Vec<FieldDescriptor> {
    let mut fields = Vec::new();
    for message in pool.all_messages().filter(|message| !message.is_map_entry()) {
        fields.extend(message.fields().filter(|field| {
            field.containing_oneof().is_none() || field.field_descriptor_proto().proto3_optional()
        }));
    }
    fields
}

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(PUBLIC, ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // The server embeds the descriptors for gRPC reflection.
    std::fs::write(out.join("public.bin"), descriptors.encode_to_vec())?;
    // Default stubs return `Unimplemented`, so tests and benchmarks implement only the methods that
    // they need.
    let mut code = tonic_prost_build::configure().generate_default_stubs(true).bytes(".");
    code = code.type_attribute(".coterie.v1", "#[derive(serde::Serialize)]");
    // Regions are listed in order of their names.
    for field in REGION_MAPS {
        code = code.btree_map(format!(".coterie.v1.{field}"));
    }
    // Without boxing, a message full of empty calls would decode to hundreds of times its size.
    code = code.boxed(".coterie.v1.PipelinedCall.request");
    // Backup manifests embed this message, so it must be deserializable too.
    code = code.type_attribute(".coterie.v1.Backup", "#[derive(serde::Deserialize)]");
    // Prost does not derive these traits for a message with a repeated message field.
    code = code.type_attribute(".coterie.v1.OperationResult", "#[derive(Eq, Hash)]");
    let fields = struct_fields(&DescriptorPool::from_file_descriptor_set(descriptors.clone())?);
    for field in &fields {
        if let Kind::Enum(kind) = field.kind() {
            let attribute =
                format!(r#"#[serde(serialize_with = "{}::serialize_field")]"#, kind.name());
            code = code.field_attribute(format!(".{}", field.full_name()), attribute);
        }
    }
    let mut constants = String::new();
    for (name, attribute, applies) in JSON_RULES {
        let selected: Vec<&str> =
            fields.iter().filter(|field| applies(field)).map(short_name).collect();
        constants += &format!("/// The fields that have the serde attribute `{attribute}`.\n");
        constants += &format!("pub const {name}: &[&str] = &{selected:?};\n");
        for field in selected {
            code = code
                .field_attribute(format!(".coterie.v1.{field}"), format!("#[serde({attribute})]"));
        }
    }
    std::fs::write(out.join("json.rs"), constants)?;
    code.compile_fds(descriptors)?;
    Ok(())
}
