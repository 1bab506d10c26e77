//! Turns a document into the row that is stored: its key, its value or fields, and its expiry time.

use std::collections::{BTreeMap, HashSet};

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use coterie_client::Field;
use coterie_core::types::Key;
use coterie_proto::states::KeyspaceKind;

use super::document::{Cell, Document, Member, excerpt, find_cell, require_cell, write_object};
use super::expiry::{ExpiryFormat, parse_expiry};
use super::spreadsheet::{
    ABSENT_COLUMN, EXPIRY_COLUMN, HASH_TYPE, KEY_COLUMN, RECORD_TYPE, TYPE_COLUMN, VALUE_COLUMN,
};
use super::template::KeyTemplate;
use crate::cli::failure::{Failure, Result};
use crate::cli::import::row::{Content, Row, RowExpiry};

#[derive(Debug, clap::Args)]
pub(super) struct MappingArgs {
    /// Import CSV or JSON, and take each key from this column, or from a template such as
    /// 'user:{id}'. Outer braces stay in the key as its hash tag, as in 'cart:{{user}}:{item}'.
    #[arg(long, value_name = "COLUMN|TEMPLATE", value_parser = KeyTemplate::parse)]
    key: Option<KeyTemplate>,
    /// Store only this column, instead of the whole row as a JSON document.
    #[arg(long, value_name = "COLUMN", requires = "key")]
    value: Option<String>,
    /// Store the columns as fields in a strong keyspace. A record keyspace always does.
    #[arg(long, conflicts_with = "value")]
    fields: bool,
    /// Expire each key at the time in this column: a Unix time, or a date and time with a zone.
    #[arg(long, value_name = "COLUMN", requires = "key")]
    expires_at: Option<String>,
    /// Read the times of --expires-at in this format [default: seconds].
    #[arg(long, value_enum, value_name = "FORMAT", requires = "expires_at")]
    expiry_format: Option<ExpiryFormat>,
}

pub(super) struct Mapping {
    args: MappingArgs,
    key: KeyTemplate,
    stores_fields: bool,
    /// Reused for each key and document.
    buffer: Vec<u8>,
    has_rows: bool,
    has_expiry_column: bool,
    has_warned: bool,
    warning: Option<String>,
}

impl Mapping {
    pub(super) fn new(args: MappingArgs, kind: KeyspaceKind) -> Result<Self> {
        if args.fields && !matches!(kind, KeyspaceKind::Record | KeyspaceKind::Strong) {
            return Err(Failure::invalid_usage("--fields requires a record or strong keyspace"));
        }
        Ok(Mapping {
            key: args.key.clone().unwrap_or_else(|| KeyTemplate::of_column(KEY_COLUMN)),
            stores_fields: args.fields || kind == KeyspaceKind::Record,
            args,
            buffer: Vec::new(),
            has_rows: false,
            has_expiry_column: false,
            has_warned: false,
            warning: None,
        })
    }

    pub(super) fn has_key(&self) -> bool {
        self.args.key.is_some()
    }

    pub(super) fn has_fields_flag(&self) -> bool {
        self.args.fields
    }

    pub(super) fn stores_one_column(&self) -> bool {
        self.args.value.is_some()
    }

    pub(super) fn key_columns(&self) -> Vec<&str> {
        self.key.columns().collect()
    }

    /// Returns each option that names a column, with that column.
    pub(super) fn required_columns(&self) -> Vec<(&'static str, String)> {
        let key = self.key.columns().map(|name| ("--key", name.to_owned()));
        let value = self.args.value.clone().map(|name| ("--value", name));
        let expiry = self.args.expires_at.clone().map(|name| ("--expires-at", name));
        key.chain(value).chain(expiry).collect()
    }

    /// Returns the column of `--expires-at` if no row had it, as when it is misspelled.
    pub(super) fn unused_expiry_column(&self) -> Option<&str> {
        self.args.expires_at.as_deref().filter(|_| self.has_rows && !self.has_expiry_column)
    }

    /// Returns a warning about the last row. There is at most one for each import.
    pub(super) fn take_warning(&mut self) -> Option<String> {
        self.warning.take()
    }

    pub(super) fn row(&mut self, line: u64, document: Document<'_>) -> anyhow::Result<Row> {
        let Document { mut members, is_exported } = document;
        self.buffer.clear();
        let is_surprising = self.key.render(&members, &mut self.buffer)?;
        let key = Key::new(&self.buffer);
        if is_surprising && !is_exported && !self.has_warned {
            self.has_warned = true;
            self.warning = Some(format!("the key is {}, exactly as written", key.quoted()));
        }
        let expiry = self.expiry(&members, is_exported)?;
        self.has_rows = true;
        let mut value = match &self.args.value {
            Some(name) => Some(to_bytes(require_cell(&members, name, "--value")?)?),
            None => None,
        };
        let mut stores_fields = self.stores_fields;
        if is_exported {
            remove_absent_fields(&mut members)?;
            let row_type = take_exported_type(&mut members)?;
            stores_fields |= row_type == Some(HASH_TYPE);
            let mut exported = take_exported_value(&mut members)?;
            if let Some(row_type) = row_type
                && exported.take().is_some_and(|exported| !exported.is_empty())
            {
                bail!("the row is marked as a {row_type}, but has {VALUE_COLUMN}; keep only one");
            }
            value = value.or(exported);
        }
        let content = match value {
            Some(value) => Content::Value(value),
            None if stores_fields => Content::Fields(to_fields(members)?),
            None => {
                self.buffer.clear();
                write_object(&members, &mut self.buffer);
                Content::Value(Bytes::copy_from_slice(&self.buffer))
            }
        };
        Ok(Row { line, key, expiry, content })
    }

    fn expiry(&mut self, members: &[Member<'_>], is_exported: bool) -> anyhow::Result<RowExpiry> {
        // A key that was exported without an expiry must not get the keyspace's default TTL.
        let (name, without_time) = match &self.args.expires_at {
            Some(name) => (name.as_str(), RowExpiry::Default),
            None if is_exported => (EXPIRY_COLUMN, RowExpiry::Never),
            None => return Ok(RowExpiry::Default),
        };
        let Some(cell) = find_cell(members, name)? else { return Ok(without_time) };
        self.has_expiry_column = true;
        let time = parse_expiry(&cell.text()?, self.args.expiry_format.unwrap_or_default());
        let time = time.map_err(|error| anyhow!("invalid expiry time in {name:?}: {error}"))?;
        Ok(time.map_or(without_time, RowExpiry::At))
    }
}

/// Removes the column in which a CSV export names the fields that a row lacks, and those of them
/// that nobody has filled in since.
fn remove_absent_fields(members: &mut Vec<Member<'_>>) -> anyhow::Result<()> {
    let Some(index) = members.iter().position(|member| member.name == ABSENT_COLUMN) else {
        return Ok(());
    };
    let names = members.remove(index).cell;
    if !names.is_empty() {
        let absent: HashSet<String> = serde_json::from_str(&names.text()?)
            .with_context(|| format!("{ABSENT_COLUMN} must be a JSON array of column names"))?;
        members.retain(|member| !member.cell.is_empty() || !absent.contains(&*member.name));
    }
    Ok(())
}

/// Removes the column in which a CSV export marks hashes and records, and returns the mark.
fn take_exported_type(members: &mut Vec<Member<'_>>) -> anyhow::Result<Option<&'static str>> {
    let Some(index) = members.iter().position(|member| member.name == TYPE_COLUMN) else {
        return Ok(None);
    };
    match &*members.remove(index).cell.text()? {
        "" => Ok(None),
        HASH_TYPE => Ok(Some(HASH_TYPE)),
        RECORD_TYPE => Ok(Some(RECORD_TYPE)),
        other => bail!("{TYPE_COLUMN} must be hash, record or empty, not {}", excerpt(other)),
    }
}

/// Removes the other columns that a CSV export adds. Returns the value, unless the row is a document.
fn take_exported_value(members: &mut Vec<Member<'_>>) -> anyhow::Result<Option<Bytes>> {
    members.retain(|member| member.name != KEY_COLUMN && member.name != EXPIRY_COLUMN);
    let Some(index) = members.iter().position(|member| member.name == VALUE_COLUMN) else {
        return Ok(None);
    };
    let value = members.remove(index).cell;
    match (value.is_empty(), members.iter().all(|member| member.cell.is_empty())) {
        (_, true) => to_bytes(&value).map(Some),
        (true, false) => Ok(None),
        (false, false) => bail!("the row has both {VALUE_COLUMN} and other cells; keep only one"),
    }
}

fn to_bytes(cell: &Cell<'_>) -> anyhow::Result<Bytes> {
    Ok(Bytes::from(cell.bytes()?.into_owned()))
}

fn to_fields(members: Vec<Member<'_>>) -> anyhow::Result<BTreeMap<String, Field>> {
    let mut fields = BTreeMap::new();
    for Member { name, cell } in members {
        if name.is_empty() {
            bail!("a field cannot have an empty name");
        }
        if fields.insert(name.to_string(), Field::Value(to_bytes(&cell)?)).is_some() {
            bail!("the row has two fields named {}", excerpt(&name));
        }
    }
    if fields.is_empty() {
        bail!("the row has no fields");
    }
    Ok(fields)
}
