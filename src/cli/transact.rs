//! `coterie transact`: applies several operations atomically.
//!
//! The operations follow each other on the command line. Each has a fixed number of arguments, so
//! they need no separator, and keys and values need no quoting beyond that of the shell.

use std::iter::Peekable;
use std::slice::Iter;

use coterie_api::exact_decimal;
use coterie_client::{ClientError, Condition, FieldChange, OperationResult, Transaction};
use coterie_core::types::Key;
use serde_json::{Value, json};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::data::{KeyspaceArg, conditional_write_failure, replace_node_ids_with_names};
use crate::cli::duration_arg::positive_duration;
use crate::cli::failure::{Failure, Result};
use crate::cli::key_arg::decode_key;
use crate::cli::output::{format_receipt, print_result, value_json_field};
use crate::cli::row_format::{field_results_json, format_entry, format_row};

const OPERATIONS: &str = "put, append, replace, delete, read, get-and-delete, add, insert, remove, \
                          update, ttl or check";
const CONDITIONS: &str =
    "absent, present, version, value, less-than, at-most, greater-than, at-least or field";
const FIELD_CHANGES: [&str; 5] = ["set", "incr", "add-element", "remove-element", "remove-field"];

#[derive(Debug, clap::Args)]
pub(crate) struct TransactArgs {
    /// The operations, one after another: `put KEY VALUE`, `append KEY VALUE`, `replace KEY VALUE`
    /// (keeps the TTL), `delete KEY`, `read KEY`, `get-and-delete KEY`, `add KEY N [min N] [max N]`,
    /// `insert KEY ELEMENT`, `remove KEY ELEMENT`, `update KEY CHANGE...`, `ttl KEY DURATION` or
    /// `check KEY [field FIELD] CONDITION`. A change is `set FIELD VALUE`, `incr FIELD N` or
    /// `remove-field FIELD`. A condition is `absent`, `present`, `version VERSION`, `value VALUE`,
    /// `less-than N`, `at-most N`, `greater-than N` or `at-least N`. Put `--` before the operations
    /// if a key or value starts with `-` and is not a number.
    #[arg(required = true, value_name = "OPERATION", allow_negative_numbers = true)]
    operations: Vec<String>,
    /// Decode all keys from hexadecimal, such as ff00.
    #[arg(long)]
    hex_keys: bool,
    #[command(flatten)]
    keyspace: KeyspaceArg,
}

/// Runs `coterie transact`. Prints the key and the value of each `read`, `get-and-delete` and
/// `add`, followed by the receipt.
pub(crate) async fn run(cluster: &ClusterEndpoints, args: TransactArgs) -> Result<()> {
    let mut transaction = cluster.client()?.keyspace(args.keyspace.name).transact();
    let mut words = Words(args.operations.iter().peekable());
    let mut operations = Vec::new();
    while let Some(name) = words.0.next() {
        let key = decode_key(words.take(name, "a key")?, args.hex_keys)?;
        transaction = push_operation(transaction, name, &key, &mut words)?;
        operations.push(OperationLabel { name, key });
    }
    let committed = transaction.await.map_err(|mut error| {
        if let ClientError::ConditionFailed { operation_index, message, .. } = &mut error
            && let Some(OperationLabel { name, key }) = operations.get(*operation_index as usize)
        {
            *message = format!("{name} {}: {message}", key.quoted());
        }
        conditional_write_failure(error)
    })?;
    let receipt = replace_node_ids_with_names(cluster, committed.receipt).await;
    let mut body = json!(receipt);
    body["results"] = committed.results.iter().map(result_to_json).collect();
    let results = operations.iter().zip(&committed.results);
    let mut lines: Vec<String> =
        results.filter_map(|(label, result)| label.format_result(result)).collect();
    lines.push(format_receipt("committed", &receipt));
    print_result(body, lines.join("\n"))
}

/// Identifies an operation in the output.
struct OperationLabel<'a> {
    name: &'a str,
    key: Key,
}

impl OperationLabel<'_> {
    /// Formats the value that the operation returned, if it is one that returns a value.
    fn format_result(&self, result: &OperationResult) -> Option<String> {
        let key = self.key.as_bytes();
        match self.name {
            "add" => Some(format_row(key, Some(result.count.to_string().as_bytes()))),
            "read" | "get-and-delete" => {
                Some(format_entry(key, result.previous.as_deref(), result.collection.as_ref()))
            }
            _ => None,
        }
    }
}

/// Converts a result to a JSON object with the same fields as the HTTP API uses.
fn result_to_json(result: &OperationResult) -> Value {
    let mut body = json!({ "existed": result.existed, "size_bytes": result.size_bytes });
    let optional_fields = [
        result.previous.as_deref().map(value_json_field).map(|(name, text)| (name, json!(text))),
        result.collection.as_ref().map(|collection| ("collection", json!(collection))),
        (result.count != 0).then(|| ("count", json!(result.count))),
        (result.size != 0).then(|| ("size", json!(result.size))),
        exact_decimal(result.count).map(|exact| ("exact_count", json!(exact))),
        (!result.field_results.is_empty())
            .then(|| ("field_results", field_results_json(&result.field_results))),
        result.expires_at_ms.map(|expiry| ("expires_at_ms", json!(expiry))),
    ];
    for (name, value) in optional_fields.into_iter().flatten() {
        body[name] = value;
    }
    body
}

/// Adds the operation `name` to `transaction`, and consumes the arguments that follow its key.
fn push_operation(
    transaction: Transaction,
    name: &str,
    key: &Key,
    words: &mut Words<'_>,
) -> Result<Transaction> {
    Ok(match name {
        "put" => transaction.put(key, words.take(name, "a value")?.to_owned()),
        "append" => transaction.append(key, words.take(name, "a value")?.to_owned()),
        "replace" => transaction.replace(key, words.take(name, "a value")?.to_owned()),
        "delete" => transaction.delete(key),
        "read" => transaction.read(key),
        "get-and-delete" => transaction.get_and_delete(key),
        "add" => {
            let by = words.take_integer(name)?;
            let mut min = None;
            let mut max = None;
            while let Some(bound) = words.0.next_if(|word| *word == "min" || *word == "max") {
                *(if bound == "min" { &mut min } else { &mut max }) =
                    Some(words.take_integer(bound)?);
            }
            transaction.bounded_increment(key, by, min, max)
        }
        "insert" => transaction.insert(key, [words.take(name, "an element")?]),
        "remove" => transaction.remove(key, [words.take(name, "an element")?]),
        "update" => transaction.update(key, parse_field_changes(words)?),
        "ttl" => {
            let text = words.take(name, "a duration")?;
            let invalid = |error| Failure::invalid_usage(format!("invalid TTL {text:?}: {error}"));
            transaction.ttl(key, positive_duration(text).map_err(invalid)?)
        }
        "check" => transaction.check(key, parse_condition(words)?),
        _ => {
            let message = format!("unknown operation {name:?}; use {OPERATIONS}");
            return Err(Failure::invalid_usage(message));
        }
    })
}

/// Consumes the changes that follow `update KEY`.
pub(super) fn parse_field_changes(words: &mut Words<'_>) -> Result<Vec<FieldChange>> {
    let mut changes = Vec::new();
    while let Some(name) = words.0.next_if(|word| FIELD_CHANGES.contains(&word.as_str())) {
        let field = words.take(name, "a field")?;
        changes.push(match name.as_str() {
            "set" => FieldChange::set(field, words.take(name, "a value")?.to_owned()),
            "incr" => FieldChange::increment(field, words.take_integer(name)?),
            "add-element" => FieldChange::add_elements(field, [words.take(name, "an element")?]),
            "remove-element" => {
                FieldChange::remove_elements(field, [words.take(name, "an element")?])
            }
            _ => FieldChange::remove(field),
        });
    }
    if changes.is_empty() {
        let names = FIELD_CHANGES.join(", ");
        let message = format!("\"update\" is missing a change; use one of {names}");
        return Err(Failure::invalid_usage(message));
    }
    Ok(changes)
}

fn parse_condition(words: &mut Words<'_>) -> Result<Condition> {
    let name = words.take("check", "a condition")?;
    Ok(match name {
        "field" => {
            let field = words.take(name, "a field")?;
            parse_condition(words)?.on_field(field)
        }
        "absent" => Condition::Absent,
        "present" => Condition::Present,
        "version" => Condition::Version(words.take(name, "a version")?.to_owned()),
        "value" => Condition::Value(words.take(name, "a value")?.to_owned().into()),
        "less-than" => Condition::LessThan(words.take_integer(name)?),
        "at-most" => Condition::AtMost(words.take_integer(name)?),
        "greater-than" => Condition::GreaterThan(words.take_integer(name)?),
        "at-least" => Condition::AtLeast(words.take_integer(name)?),
        _ => {
            let message = format!("unknown condition {name:?}; use {CONDITIONS}");
            return Err(Failure::invalid_usage(message));
        }
    })
}

/// The arguments that have not been parsed yet.
pub(super) struct Words<'a>(pub(super) Peekable<Iter<'a, String>>);

impl<'a> Words<'a> {
    /// Returns the next argument of `keyword`. `expected` describes it if it is missing.
    pub(super) fn take(&mut self, keyword: &str, expected: &str) -> Result<&'a str> {
        self.0.next().map(String::as_str).ok_or_else(|| {
            let hint = "run the command with `--help` for its syntax";
            Failure::invalid_usage(format!("{keyword:?} is missing {expected}; {hint}"))
        })
    }

    pub(super) fn take_integer(&mut self, keyword: &str) -> Result<i64> {
        let word = self.take(keyword, "a number")?;
        word.parse().map_err(|_| {
            Failure::invalid_usage(format!("{keyword:?} requires a 64-bit integer, not {word:?}"))
        })
    }
}
