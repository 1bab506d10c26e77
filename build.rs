//! Compiles the public API in `proto/coterie/v1/` to Rust with `protox`, so that `protoc` does not
//! have to be installed.
//!
//! This is the build script of the `coterie-proto` crate. `src/proto/` has symbolic links to this
//! file and to the protobuf files, which `cargo package` replaces with copies.

use std::error::Error;
use std::path::PathBuf;

use protox::prost_reflect::prost::Message;

/// The client API. Imported files are compiled too.
const PUBLIC: [&str; 2] = ["coterie/v1/kv.proto", "coterie/v1/admin.proto"];

/// The fields that map regions to replica counts.
const REGION_MAPS: [&str; 4] = [
    "Keyspace.replicas",
    "CreateKeyspaceRequest.replicas",
    "AlterKeyspaceRequest.replicas",
    "KeyspaceReport.region_replicas",
];

/// The fields whose JSON form differs from the default. Each entry has the name of the constant that
/// exports the list from `coterie_proto::json`, a serde attribute, and the fields.
const JSON_ATTRIBUTES: [(&str, &str, &[&str]); 5] = [
    (
        "SKIPPED",
        "#[serde(skip)]",
        &[
            "NodeReport.tasks",
            "NodeReport.events",
            "NodeReport.replicas",
            "Load.buckets_per_second",
        ],
    ),
    (
        "NULL_IF_EMPTY",
        r#"#[serde(serialize_with = "crate::or_null")]"#,
        &["NodeReport.cluster_id", "RaftSummary.system_leader", "Receipt.version"],
    ),
    ("AS_STRING", r#"#[serde(serialize_with = "crate::as_string")]"#, &["OwnersResponse.token"]),
    (
        "KEY_HEX",
        r#"#[serde(rename = "key_hex", serialize_with = "crate::as_hex")]"#,
        &["HotKey.key_bytes", "InspectResponse.key_bytes", "OwnersResponse.key_bytes"],
    ),
    (
        "OMITTED_IF_EMPTY",
        r#"#[serde(skip_serializing_if = "crate::is_empty")]"#,
        &[
            "HotKey.key",
            "HotKey.key_bytes",
            "InspectResponse.key",
            "InspectResponse.key_bytes",
            "OwnersResponse.key",
            "OwnersResponse.key_bytes",
            "Member.report",
            "NodeReport.history",
            "NodeReport.replication_lag",
            "NodeReport.wide_tags",
            "Overview.replication_lag",
            "Receipt.consistency",
            "Receipt.leader",
            "Receipt.expires_at_ms",
            "Receipt.unseen",
            "Receipt.siblings",
            "Receipt.context",
            "Receipt.level",
            "Receipt.region",
            "Member.region",
            "Owner.region",
            "InspectedReplica.region",
            "InspectedReplica.collection",
            "KeyspaceReport.region_replicas",
            "Keyspace.replicas",
            "Keyspace.leader_region",
            "Keyspace.read_level",
            "Keyspace.write_level",
            "Keyspace.default_ttl_ms",
            "Keyspace.quota_bytes",
            "Keyspace.quota_policy",
            "Keyspace.quota_used_bytes",
            "CreateKeyspaceRequest.replicas",
            "CreateKeyspaceRequest.leader_region",
            "CreateKeyspaceRequest.read_level",
            "CreateKeyspaceRequest.write_level",
            "CreateKeyspaceRequest.default_ttl_ms",
            "CreateKeyspaceRequest.quota_bytes",
            "CreateKeyspaceRequest.quota_policy",
            "AlterKeyspaceRequest.replicas",
            "AlterKeyspaceRequest.leader_region",
            "AlterKeyspaceRequest.read_level",
            "AlterKeyspaceRequest.write_level",
            "AlterKeyspaceRequest.default_ttl_ms",
            "AlterKeyspaceRequest.quota_bytes",
            "AlterKeyspaceRequest.quota_policy",
        ],
    ),
];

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
    let mut constants = String::new();
    for (name, attribute, fields) in JSON_ATTRIBUTES {
        constants += &format!("/// The fields that have the attribute `{attribute}`.\n");
        constants += &format!("pub const {name}: &[&str] = &{fields:?};\n");
        for field in fields {
            code = code.field_attribute(format!(".coterie.v1.{field}"), attribute);
        }
    }
    std::fs::write(out.join("json.rs"), constants)?;
    code.compile_fds(descriptors)?;
    Ok(())
}
