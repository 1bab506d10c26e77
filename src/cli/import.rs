//! The `import` command, which writes the output of `export` to a keyspace.

use std::io::BufRead;
use std::time::Duration;

use anyhow::{anyhow, bail};
use bytes::Bytes;
use coterie_client::{ClientError, Keyspace};
use coterie_core::types::from_hex;
use coterie_node::context::env::{Env, SystemEnv};
use futures_util::future::try_join_all;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;

use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::KeyspaceArg;
use crate::cli::failure::{Failure, RequestKind, Result};
use crate::cli::output::OutputFormat;

/// Number of keys that `import` writes concurrently.
const IMPORT_CONCURRENCY: usize = 128;

/// One line of `coterie export` output. Unknown fields are rejected, so that a misspelled field
/// name such as `Value` is reported instead of being ignored.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExportedRow {
    key: String,
    value: Option<String>,
    /// The hex-encoded value, if it is not valid UTF-8.
    value_hex: Option<String>,
    expires_at_ms: Option<u64>,
    /// Whether the value is a set. Only strong keyspaces need this flag, because they can contain
    /// both sets and plain values.
    #[serde(default)]
    is_set: bool,
    /// The `version` and `siblings` fields of an export are only informational. Import accepts and
    /// ignores them.
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "siblings")]
    _siblings: Option<IgnoredAny>,
}

/// Imports JSON Lines from stdin, using the write operation that fits the keyspace's merge
/// strategy. Importing the same input again leaves the values unchanged.
pub(crate) async fn run_import(
    cluster: &ClusterEndpoints,
    target: KeyspaceArg,
    out: OutputFormat,
) -> Result<()> {
    let client = cluster.client()?;
    let to_failure = |error| Failure::from_client_error(error, RequestKind::Write);
    let name = if target.name.is_empty() { "default".to_owned() } else { target.name };
    let all = client.admin().list_keyspaces().await.map_err(to_failure)?;
    let existing = all.into_iter().find(|keyspace| keyspace.name == name);
    let missing =
        || Failure::invalid_usage(format!("keyspace {name:?} not found; create it first"));
    let merge = existing.ok_or_else(missing)?.merge;
    let keyspace = client.keyspace(&name);
    let mut lines = std::io::stdin().lock().lines();
    let mut count = 0;
    loop {
        let mut batch = Vec::new();
        for line in lines.by_ref().take(IMPORT_CONCURRENCY) {
            count += 1;
            let line = line.map_err(Failure::with_action_context("read stdin"))?;
            let invalid =
                |reason: String| Failure::invalid_usage(format!("line {count}: {reason}"));
            let (line, value) = ExportedRow::parse_exported_row(&line)
                .map_err(|error| invalid(error.to_string()))?;
            batch.push(import_row(&keyspace, &merge, line, value));
        }
        if batch.is_empty() {
            return out
                .print_result(|| json!({ "keys": count }), || format!("imported {count} keys"));
        }
        try_join_all(batch).await.map_err(to_failure)?;
    }
}

/// Writes one exported row. Rows that have already expired are skipped.
async fn import_row(
    keyspace: &Keyspace,
    merge: &str,
    ExportedRow { key, expires_at_ms, is_set, .. }: ExportedRow,
    value: Bytes,
) -> Result<(), ClientError> {
    let invalid = |expected: &str| {
        ClientError::invalid_argument(
            "value",
            format!("the imported value of {key:?} is not {expected}"),
        )
    };
    let elements = || -> Result<Vec<String>, ClientError> {
        let expected = r#"a JSON array of strings, such as "value":"[\"a\",\"b\"]""#;
        serde_json::from_slice(&value).map_err(|_| invalid(expected))
    };
    let ttl_ms =
        expires_at_ms.map(|expiry_ms| expiry_ms.saturating_sub(SystemEnv::new().wall_ms()));
    if ttl_ms == Some(0) {
        return Ok(());
    }
    match merge {
        "counter" => {
            // A counter cannot be set directly, so add the difference from its current value.
            let number = |value: &Bytes| std::str::from_utf8(value).ok()?.parse::<i64>().ok();
            let total = number(&value).ok_or_else(|| invalid("an integer"))?;
            let current = keyspace.get(&key).await?.and_then(|found| number(&found.bytes));
            if current == Some(total) {
                return Ok(());
            }
            let delta = total
                .checked_sub(current.unwrap_or(0))
                .ok_or_else(|| invalid("reachable from the current total without overflow"))?;
            keyspace.increment(&key, delta).await.map(drop)
        }
        "set" => keyspace.update_set(&key).insert(elements()?).await.map(drop),
        _ if is_set => {
            // Delete the key and insert the elements in one transaction, so that the imported set
            // replaces any existing elements.
            let replace = keyspace.transact().delete(&key).insert(&key, elements()?);
            replace.expires_at_ms(&key, expires_at_ms).await.map(drop)
        }
        _ => {
            // In a siblings keyspace, read the key's context first and pass it to the put. The
            // imported value then replaces the existing siblings instead of becoming another
            // sibling.
            let context = match merge {
                "siblings" => keyspace.get(&key).await?.and_then(|found| found.receipt.context),
                _ => None,
            };
            let put = keyspace.put(&key, value).ttl(ttl_ms.map(Duration::from_millis));
            put.context(context.unwrap_or_default()).await.map(drop)
        }
    }
}

impl ExportedRow {
    /// Parses a line and decodes its value.
    fn parse_exported_row(text: &str) -> anyhow::Result<(ExportedRow, Bytes)> {
        // `serde_json` parses one input line at a time, so its errors always refer to "line 1".
        // Remove that text, because the caller adds the real line number.
        let describe =
            |error: serde_json::Error| anyhow!(error.to_string().replace(" at line 1 ", " at "));
        let line: ExportedRow = serde_json::from_str(text).map_err(describe)?;
        let value: Bytes = match (&line.value, &line.value_hex) {
            (Some(text), None) => text.clone().into(),
            (None, Some(digits)) => from_hex(digits)
                .ok_or_else(|| anyhow!("value_hex of {:?} is not hexadecimal", line.key))?
                .into(),
            (None, None) => bail!("missing field `value` or `value_hex`"),
            (Some(_), Some(_)) => {
                bail!("the row has both `value` and `value_hex`; keep only one of them");
            }
        };
        Ok((line, value))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn import_line_requires_exactly_one_value() {
        for (line, expected) in [
            (r#"{"key":"k","value":""}"#, Ok("")),
            (r#"{"key":"k","value_hex":"76"}"#, Ok("v")),
            (r#"{"key":"k","value":"v","version":"1-2","siblings":2,"expires_at_ms":3}"#, Ok("v")),
            (r#"{"key":"k","version":"1-2"}"#, Err("missing field `value` or `value_hex`")),
            (r#"{"key":"k","value":null}"#, Err("missing field `value`")),
            (r#"{"key":"k","Value":"v"}"#, Err("unknown field `Value`")),
            (r#"{"value":"v"}"#, Err("missing field `key` at column")),
            (r#"{"key":"k","value":"v","value_hex":"76"}"#, Err("both")),
            (r#"{"key":"k","value_hex":"7"}"#, Err("not hexadecimal")),
        ] {
            match (ExportedRow::parse_exported_row(line), expected) {
                (Ok((_, value)), Ok(expected)) => assert_eq!(value, expected, "{line}"),
                (Err(error), Err(expected)) => {
                    assert!(error.to_string().contains(expected), "{line}: {error}")
                }
                (read, _) => panic!("{line}: {read:?}"),
            }
        }
    }
}
