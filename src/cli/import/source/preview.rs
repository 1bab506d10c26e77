//! The output of `import --dry-run`: the first rows as they would be stored, and a summary.

use coterie_node::config::Limits;
use coterie_node::config::units::{human_size, human_timestamp};
use serde_json::{Value, json};

use crate::cli::failure::Result;
use crate::cli::import::row::{Content, Row};
use crate::cli::output::{
    format_count, is_json, key_json_field, print_diagnostic, print_line, print_result,
    value_json_field,
};
use crate::cli::row_format::{fields_json, format_row};

/// The number of keys that are shown.
const SHOWN_KEYS: u64 = 5;

#[derive(Default)]
pub(in crate::cli::import) struct Preview {
    keys: u64,
    expired: u64,
    /// The rows that are shown, if the output is JSON.
    rows: Vec<Value>,
    /// The cluster's time at the start.
    now_ms: u64,
    has_reported_size: bool,
}

impl Preview {
    pub(in crate::cli::import) fn new(now_ms: u64) -> Self {
        Preview { now_ms, ..Preview::default() }
    }

    /// Counts a row, and shows it if it is one of the first.
    pub(in crate::cli::import) fn record(&mut self, row: &Row) -> Result<()> {
        if row.is_continuation() {
            return Ok(());
        }
        if row.expiry.time_ms().is_some_and(|time_ms| time_ms <= self.now_ms) {
            self.expired += 1;
            return Ok(());
        }
        self.keys += 1;
        self.check_size(row);
        if self.keys <= SHOWN_KEYS { self.show(row) } else { Ok(()) }
    }

    pub(in crate::cli::import) fn finish(self) -> Result<()> {
        let mut summary = format!("would import {}", format_count(self.keys, "key"));
        if self.expired > 0 {
            summary += &format!(", and skip {}", format_count(self.expired, "expired key"));
        }
        let json = json!({ "keys": self.keys, "expired": self.expired, "rows": self.rows });
        print_result(json, summary)
    }

    /// Warns of the first row above the default limits. The user may lack the permission to read the
    /// nodes' actual limits.
    fn check_size(&mut self, row: &Row) {
        let limits = Limits::default();
        let (flag, limit) = match &row.content {
            _ if self.has_reported_size => return,
            _ if row.key.as_bytes().len() > limits.max_key_bytes => {
                ("--max-key-size", limits.max_key_bytes)
            }
            Content::Value(value) if value.len() > limits.max_value_bytes => {
                ("--max-value-size", limits.max_value_bytes)
            }
            _ => return,
        };
        self.has_reported_size = true;
        print_diagnostic(format_args!(
            "warning: key {} needs nodes whose {flag} is above the default of {}",
            row.key.quoted(),
            human_size(limit as u64)
        ));
    }

    fn show(&mut self, row: &Row) -> Result<()> {
        let key = row.key.as_bytes();
        let (name, content) = match &row.content {
            Content::Value(value) => {
                let (name, text) = value_json_field(value);
                (name, json!(text))
            }
            Content::Fields(fields) => ("fields", fields_json(fields)),
            Content::Set(elements) => ("elements", json!(elements)),
            Content::Siblings(values) => ("siblings", json!(values.len())),
            Content::Collection(part) => ("collection", json!(part.collection_type.name())),
        };
        let expires_at_ms = row.expiry.time_ms();
        if is_json() {
            let (key_name, key) = key_json_field(key);
            self.rows.push(json!({ key_name: key, name: content, "expires_at_ms": expires_at_ms }));
            return Ok(());
        }
        let line = match &row.content {
            Content::Value(value) => format_row(key, Some(value)),
            _ => format_row(key, Some(format!("{name} {content}").as_bytes())),
        };
        let expiry = expires_at_ms.map(|time| format!("\texpires at {}", human_timestamp(time)));
        print_line(&(line + &expiry.unwrap_or_default()))
    }
}
