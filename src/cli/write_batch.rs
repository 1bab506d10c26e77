//! `coterie write-batch`: writes several keys with the same hash tag atomically.
//!
//! The writes follow each other on the command line, like the operations of `coterie transact`.

use coterie_client::{BatchWrite, Level};
use coterie_core::types::Key;
use serde_json::json;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::{KeyspaceArg, parse_ttl, replace_node_ids_with_names};
use crate::cli::failure::{Failure, Result};
use crate::cli::key_arg::decode_key;
use crate::cli::output::{format_receipt, print_result};
use crate::cli::transact::{Words, parse_field_changes};

const WRITES: &str = "put, delete, add, insert, remove or update";

#[derive(Debug, clap::Args)]
pub(crate) struct WriteBatchArgs {
    /// The writes, one after another: `put KEY VALUE`, `delete KEY`, `add KEY N`,
    /// `insert KEY ELEMENT`, `remove KEY ELEMENT` or `update KEY CHANGE...`. A change to a record is
    /// `set FIELD VALUE`, `incr FIELD N`, `add-element FIELD ELEMENT`,
    /// `remove-element FIELD ELEMENT` or `remove-field FIELD`. A write can end with
    /// `ttl DURATION|none` and `context CONTEXT`. Put `--` before the writes if a key or value
    /// starts with `-` and is not a number.
    #[arg(required = true, value_name = "WRITE", allow_negative_numbers = true)]
    writes: Vec<String>,
    /// Decode all keys from hexadecimal, such as ff00.
    #[arg(long)]
    hex_keys: bool,
    /// Wait until the batch is durable on these replicas: one, quorum, all, local_one,
    /// local_quorum or each_quorum [default: the keyspace's setting].
    #[arg(long, conflicts_with = "w")]
    level: Option<Level>,
    /// Wait until the batch is durable on this number of replicas (W).
    #[arg(short, long = "write-quorum", value_parser = clap::value_parser!(u32).range(1..))]
    w: Option<u32>,
    /// Use a sloppy quorum: count nodes that store the batch on behalf of an unreachable replica
    /// toward the write quorum [default: the node's setting].
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true)]
    #[arg(default_missing_value = "true")]
    sloppy: Option<bool>,
    #[command(flatten)]
    keyspace: KeyspaceArg,
}

/// Runs `coterie write-batch`, and prints the receipt.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: WriteBatchArgs) -> Result<()> {
    let writes = parse_writes(&args.writes, args.hex_keys)?;
    let batch = cluster.client()?.keyspace(args.keyspace.name).write_batch(writes);
    let result = batch.level(args.level).write_quorum(args.w).sloppy(args.sloppy).await;
    let receipt = result.map_err(Failure::from_write)?;
    let receipt = replace_node_ids_with_names(cluster, receipt).await;
    print_result(json!(receipt), format_receipt("written", &receipt))
}

fn parse_writes(arguments: &[String], hex_keys: bool) -> Result<Vec<BatchWrite>> {
    let mut words = Words(arguments.iter().peekable());
    let mut writes = Vec::new();
    while let Some(name) = words.0.next() {
        let key = decode_key(words.take(name, "a key")?, hex_keys)?;
        let mut write = parse_write(name, &key, &mut words)?;
        while let Some(option) = words.0.next_if(|word| *word == "ttl" || *word == "context") {
            let text = words.take(option, "a value")?;
            let invalid = |error| Failure::invalid_usage(format!("invalid TTL {text:?}: {error}"));
            write = match option.as_str() {
                "ttl" => write.ttl(parse_ttl(text).map_err(invalid)?),
                _ => write.context(text),
            };
        }
        writes.push(write);
    }
    Ok(writes)
}

/// Builds the write `name`, and consumes the arguments that follow its key.
fn parse_write(name: &str, key: &Key, words: &mut Words<'_>) -> Result<BatchWrite> {
    Ok(match name {
        "put" => BatchWrite::put(key, words.take(name, "a value")?.to_owned()),
        "delete" => BatchWrite::delete(key),
        "add" => BatchWrite::increment(key, words.take_integer(name)?),
        "insert" => {
            BatchWrite::update_set(key, vec![words.take(name, "an element")?.to_owned()], vec![])
        }
        "remove" => {
            BatchWrite::update_set(key, vec![], vec![words.take(name, "an element")?.to_owned()])
        }
        "update" => BatchWrite::update(key, parse_field_changes(words)?),
        _ => return Err(Failure::invalid_usage(format!("unknown write {name:?}; use {WRITES}"))),
    })
}
