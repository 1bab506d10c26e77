//! Formats keys as the rows of `coterie export --format csv`.
//!
//! The members of JSON documents and the fields of records and hashes become columns. The header
//! must name all of them, so the keys are listed twice: a survey collects the columns, and the
//! second pass prints the rows.

use std::collections::{HashMap, HashSet};

use chrono::{DateTime, SecondsFormat};
use coterie_client::{CollectionType, Element, ElementPage, Row};
use serde_json::Value;

use crate::cli::failure::{Failure, Result};
use crate::cli::import::source::document::parse_object;
use crate::cli::import::source::spreadsheet::{
    ABSENT_COLUMN, EXPIRY_COLUMN, HASH_TYPE, KEY_COLUMN, MAX_COLUMNS, OWN_COLUMNS, RECORD_TYPE,
    TYPE_COLUMN, VALUE_COLUMN, escape_cell,
};
use crate::cli::row_format::{fields_json, format_row};

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum ExportFormat {
    /// JSON Lines, which keeps everything.
    #[default]
    Jsonl,
    /// CSV for spreadsheets, with a column for each field.
    Csv,
}

/// The name of a column and the text of a row in it.
type NamedCell = (String, String);

/// The reason why a key does not fit into a row. It completes the sentence "it ...".
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
enum Unsupported {
    #[error("has several siblings")]
    Siblings,
    #[error("has a name, a value or a field that is not UTF-8 text")]
    Binary,
    #[error("is a collection other than a small hash")]
    Collection,
    #[error("has a field whose name is empty or is that of a `coterie_` column")]
    FieldName,
    #[error("expires too far in the future")]
    Expiry,
    #[error("would raise the number of columns above {MAX_COLUMNS}")]
    TooManyColumns,
    #[error("got or lost a field during the export, which needs a new column")]
    NewColumn,
}

#[derive(Default)]
pub(crate) struct CsvWriter {
    /// The position of each column after that of the key, in the order of their first use.
    columns: HashMap<String, usize>,
    /// The names of the fields among the columns, in the same order.
    fields: Vec<String>,
    /// The smallest number of fields in a surveyed row that has any.
    fewest_fields: Option<usize>,
    is_surveyed: bool,
    quoting: csv_core::Writer,
}

impl CsvWriter {
    /// Returns the line for a key, which is empty during the survey. `first_page` has the elements
    /// if the key holds a collection.
    pub(crate) fn format_row(
        &mut self,
        row: &Row,
        first_page: Option<&ElementPage>,
    ) -> Result<String> {
        self.try_format_row(row, first_page).map_err(|reason| {
            let key = format_row(&row.key_bytes, None);
            Failure::from_message(format!(
                "cannot export key {key} as CSV, because it {reason}; use --format jsonl"
            ))
        })
    }

    /// Ends the survey, and returns the header. Its byte order mark makes Excel read UTF-8.
    pub(crate) fn finish_survey(&mut self) -> String {
        self.is_surveyed = true;
        if self.fewest_fields.is_some_and(|count| count < self.fields.len()) {
            self.columns.insert(ABSENT_COLUMN.to_owned(), self.columns.len());
        }
        let mut names = vec![String::new(); self.columns.len()];
        for (name, index) in &self.columns {
            names[*index].clone_from(name);
        }
        format!("\u{feff}{}", self.format_line(KEY_COLUMN, &names))
    }

    fn try_format_row(
        &mut self,
        row: &Row,
        first_page: Option<&ElementPage>,
    ) -> Result<String, Unsupported> {
        let key = to_text(&row.key_bytes)?;
        let Some(mut cells) = named_cells(row, first_page)? else { return Ok(String::new()) };
        if !self.is_surveyed {
            return self.survey(cells).map(|()| String::new());
        }
        cells.extend(self.absent_cell(&cells));
        let mut texts = vec![String::new(); self.columns.len()];
        for (name, text) in cells {
            texts[*self.columns.get(&name).ok_or(Unsupported::NewColumn)?] = text;
        }
        Ok(self.format_line(&key, &texts))
    }

    fn survey(&mut self, cells: Vec<NamedCell>) -> Result<(), Unsupported> {
        if let count @ 1.. = field_names(&cells).count() {
            self.fewest_fields = Some(self.fewest_fields.map_or(count, |fewest| fewest.min(count)));
        }
        for (name, _) in cells {
            if !self.columns.contains_key(&name) {
                self.fields.extend(is_field(&name).then(|| name.clone()));
                self.columns.insert(name, self.columns.len());
            }
        }
        // The key and the absent fields take a column each.
        (self.columns.len() + 2 <= MAX_COLUMNS).then_some(()).ok_or(Unsupported::TooManyColumns)
    }

    /// Returns the cell that names the fields that a row lacks, unless it has all or none of them.
    fn absent_cell(&self, cells: &[NamedCell]) -> Option<NamedCell> {
        let present: HashSet<&str> = field_names(cells).collect();
        let absent: Vec<&str> =
            self.fields.iter().map(String::as_str).filter(|name| !present.contains(name)).collect();
        (!present.is_empty() && !absent.is_empty())
            .then(|| (ABSENT_COLUMN.to_owned(), Value::from(absent).to_string()))
    }

    fn format_line(&self, first: &str, others: &[String]) -> String {
        let format_cell = |cell: &str| {
            let cell = escape_cell(cell);
            let is_quoted = self.quoting.should_quote(cell.as_bytes());
            if is_quoted { format!("\"{}\"", cell.replace('"', "\"\"")) } else { cell }
        };
        let cells = [first].into_iter().chain(others.iter().map(String::as_str));
        cells.map(format_cell).collect::<Vec<_>>().join(",") + "\n"
    }
}

fn is_field(column: &str) -> bool {
    !OWN_COLUMNS.contains(&column)
}

fn field_names(cells: &[NamedCell]) -> impl Iterator<Item = &str> {
    cells.iter().map(|(name, _)| name.as_str()).filter(|name| is_field(name))
}

/// Returns all cells of a key but the key itself, or `None` if it was deleted after it was listed.
fn named_cells(
    row: &Row,
    first_page: Option<&ElementPage>,
) -> Result<Option<Vec<NamedCell>>, Unsupported> {
    let mut cells = match first_page {
        _ if row.siblings > 1 => return Err(Unsupported::Siblings),
        _ if row.is_set => return Err(Unsupported::Collection),
        Some(page) => hash_cells(page)?,
        None if row.collection.is_some() => return Ok(None),
        None if !row.fields.is_empty() => record_cells(row)?,
        None => {
            let value = to_text(row.value.as_deref().unwrap_or_default())?;
            document_cells(&value).unwrap_or_else(|| vec![(VALUE_COLUMN.to_owned(), value)])
        }
    };
    if let Some(unix_ms) = row.expires_at_ms {
        let time = i64::try_from(unix_ms).ok().and_then(DateTime::from_timestamp_millis);
        let text = time.ok_or(Unsupported::Expiry)?.to_rfc3339_opts(SecondsFormat::Millis, true);
        cells.push((EXPIRY_COLUMN.to_owned(), text));
    }
    Ok(Some(cells))
}

fn hash_cells(page: &ElementPage) -> Result<Vec<NamedCell>, Unsupported> {
    if page.collection.r#type() != CollectionType::Hash || page.cursor.is_some() {
        return Err(Unsupported::Collection);
    }
    let to_cell = |element: &Element| {
        let name = to_text(element.member.as_deref().unwrap_or_default())?;
        Ok((name, to_text(element.value_bytes.as_deref().unwrap_or_default())?))
    };
    let cells = page.elements.iter().map(to_cell).collect::<Result<_, Unsupported>>()?;
    let mut cells = check_names(cells)?;
    cells.push((TYPE_COLUMN.to_owned(), HASH_TYPE.to_owned()));
    Ok(cells)
}

fn record_cells(row: &Row) -> Result<Vec<NamedCell>, Unsupported> {
    let fields = fields_json(&row.fields);
    let to_cell = |(name, field): (&String, &Value)| match field {
        Value::String(text) => Ok((name.clone(), text.clone())),
        // The JSON form of a binary value.
        Value::Object(_) => Err(Unsupported::Binary),
        counter_or_set => Ok((name.clone(), counter_or_set.to_string())),
    };
    let cells = fields.as_object().into_iter().flatten().map(to_cell);
    let mut cells = check_names(cells.collect::<Result<_, Unsupported>>()?)?;
    if cells.iter().all(|(_, text)| text.is_empty()) {
        cells.push((TYPE_COLUMN.to_owned(), RECORD_TYPE.to_owned()));
    }
    Ok(cells)
}

/// Splits a value into cells, if it is a JSON object that is not all empty cells.
fn document_cells(value: &str) -> Option<Vec<NamedCell>> {
    let mut cells = Vec::new();
    for member in parse_object(value).ok()? {
        cells.push((member.name.to_string(), member.cell.text().ok()?.into_owned()));
    }
    check_names(cells).ok().filter(|cells| cells.iter().any(|(_, text)| !text.is_empty()))
}

fn check_names(cells: Vec<NamedCell>) -> Result<Vec<NamedCell>, Unsupported> {
    let mut taken = HashSet::from([""]);
    let are_distinct = cells.iter().all(|(name, _)| is_field(name) && taken.insert(name.as_str()));
    if are_distinct { Ok(cells) } else { Err(Unsupported::FieldName) }
}

fn to_text(bytes: &[u8]) -> Result<String, Unsupported> {
    str::from_utf8(bytes).map(str::to_owned).map_err(|_| Unsupported::Binary)
}
