//! Compiles `proto/` to Rust with a compiler that is itself a crate: no `protoc` is needed.

use std::error::Error;
use std::path::PathBuf;

use protox::prost_reflect::prost::Message;

/// What clients may call. What it imports is compiled along.
const PUBLIC: [&str; 2] = ["proto/kv.proto", "proto/admin.proto"];

/// What nodes say to each other.
const INTERNAL: [&str; 2] = ["proto/cluster.proto", "proto/rows.proto"];

/// How JSON shows fields that it does not show as they are.
const IN_JSON: [(&str, &[&str]); 3] = [
    (
        "#[serde(skip)]",
        &[
            "StatusResponse.hot_keys",
            "StatusResponse.concurrent_writes_discarded",
            "Member.read_latency_us",
            "Member.write_latency_us",
            "Member.slow",
            "NodeReport.reaches",
            "NodeReport.finds_slow",
            "NodeReport.keeps_bytes",
            "NodeReport.work",
            "NodeReport.history",
            "Load.buckets_per_second",
        ],
    ),
    (
        r#"#[serde(serialize_with = "crate::proto::or_null")]"#,
        &[
            "StatusResponse.cluster_id",
            "RaftSummary.system_leader",
            "Partition.leader",
            "Receipt.version",
        ],
    ),
    (
        r#"#[serde(skip_serializing_if = "crate::proto::is_empty")]"#,
        &[
            "Receipt.consistency",
            "Receipt.leader",
            "Receipt.expires_at_ms",
            "Receipt.unseen",
            "Receipt.siblings",
            "Receipt.context",
        ],
    ),
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    let descriptors = protox::compile(PUBLIC.into_iter().chain(INTERNAL), ["proto"])?;
    let out = PathBuf::from(std::env::var("OUT_DIR")?);
    // Reflection serves what clients may call; the protocol between nodes is not among it.
    let public = protox::compile(PUBLIC, ["proto"])?;
    std::fs::write(out.join("public.bin"), public.encode_to_vec())?;
    // Calls without a method are refused, so that tests and benchmarks serve only what they need.
    let mut code = tonic_prost_build::configure().generate_default_stubs(true).bytes(".");
    code = code.type_attribute(".coterie.v1", "#[derive(serde::Serialize)]");
    // Else a message of empty calls would take hundreds of times its size.
    code = code.boxed(".coterie.v1.PipelinedCall.request");
    // The manifest of a backup has it as it is listed.
    code = code.type_attribute(".coterie.v1.Backup", "#[derive(serde::Deserialize)]");
    for (attribute, fields) in IN_JSON {
        for field in fields {
            code = code.field_attribute(format!(".coterie.v1.{field}"), attribute);
        }
    }
    code.compile_fds(descriptors)?;
    Ok(())
}
