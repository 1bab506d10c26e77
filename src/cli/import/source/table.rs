//! Reads the rows of a CSV file as documents, by pairing their cells with the column names.

use std::borrow::Cow;
use std::collections::HashSet;

use anyhow::bail;
use encoding_rs::Encoding;

use super::csv::CsvReader;
use super::document::{Cell, Document, DocumentReader, Member, excerpt, find_name, list_names};
use super::header::TableArgs;
use super::mapping::Mapping;
use super::spreadsheet::{KEY_COLUMN, unescape_cell};
use super::text::{self, ByteStream, Input, is_line_end};
use crate::cli::output::format_count;

/// First cells that mark a row as a summary of other rows.
const TOTAL_LABELS: [&str; 3] = ["total", "totals", "grand total"];

pub(super) struct TableReader {
    csv: CsvReader,
    /// The line of the header, until it has been read.
    pending_header: Option<u64>,
    /// The name of each column. An empty name stands for a column that has none.
    names: Vec<String>,
    /// The columns that must exist, each with the option that names it.
    required: Vec<(&'static str, String)>,
    /// The number of cells in the first row or the header. It is 0 before either has been read.
    width: usize,
    /// Whether only the columns in `required` are stored, so that the others need no names.
    ignores_other_columns: bool,
    is_exported: bool,
    keeps_totals: bool,
    /// The number of rows above the header, with the line of the header.
    note: Option<(u64, String)>,
}

impl TableReader {
    pub(super) fn new(
        mut stream: ByteStream,
        encoding: Option<&'static Encoding>,
        args: &TableArgs,
        mapping: &Mapping,
    ) -> anyhow::Result<Self> {
        let head = text::peek(&mut stream, |_| false)?;
        let layout = args.find_layout(&head, &mapping.key_columns())?;
        Ok(TableReader {
            csv: CsvReader::new(Input::new(stream, encoding), layout.dialect),
            pending_header: layout.header_line,
            names: args.columns.iter().map(|name| name.trim().to_owned()).collect(),
            required: mapping.required_columns(),
            width: 0,
            ignores_other_columns: mapping.stores_one_column(),
            is_exported: false,
            keeps_totals: args.keep_totals,
            note: None,
        })
    }

    /// Takes the width from the current row, and the names too unless the user has given them.
    fn define_columns(&mut self) -> anyhow::Result<()> {
        self.width = self.csv.raw_cells().count();
        if self.names.is_empty() {
            let cells = self.csv.cells()?;
            self.is_exported = cells.contains(&KEY_COLUMN);
            let name = |cell: &str| match self.is_exported {
                true => unescape_cell(cell).into_owned(),
                false => cell.trim().to_owned(),
            };
            self.names = cells.into_iter().map(name).collect();
        }
        let names = || self.names.iter().map(String::as_str).filter(|name| !name.is_empty());
        let mut distinct = HashSet::new();
        if let Some(name) = names().find(|name| !distinct.insert(*name)) {
            bail!(
                "two columns are named {}; rename them with --columns and --header-line",
                excerpt(name)
            );
        }
        for (option, wanted) in &self.required {
            if find_name(names(), wanted)?.is_none() {
                bail!("{option} needs {wanted:?}, but the columns are {}", list_names(names()));
            }
        }
        Ok(())
    }

    /// Returns whether the current row repeats the names, as in files that were concatenated.
    fn is_repeated_header(&self) -> anyhow::Result<bool> {
        let is_name = |cell: &[u8], name: &str| {
            // The parser keeps the quotes of a cell that starts with a byte order mark.
            let cell = cell.strip_prefix("\u{feff}".as_bytes()).unwrap_or(cell).trim_ascii();
            let unquoted = cell.strip_prefix(b"\"").and_then(|cell| cell.strip_suffix(b"\""));
            unquoted.unwrap_or(cell).eq_ignore_ascii_case(name.as_bytes())
        };
        let has_name = |name: &String| self.csv.raw_cells().any(|cell| is_name(cell, name));
        if self.names.len() < 2 || !self.names.iter().all(has_name) {
            return Ok(false);
        }
        if !self.csv.raw_cells().zip(&self.names).all(|(cell, name)| is_name(cell, name)) {
            bail!("the row is a header with the columns in another order; pass each file by name");
        }
        Ok(true)
    }

    fn check_total(&self, row: &[&str]) -> anyhow::Result<()> {
        let is_total = TOTAL_LABELS.iter().any(|label| row[0].trim().eq_ignore_ascii_case(label));
        if is_total && row.len() > 1 && !self.keeps_totals && !self.is_exported {
            bail!("the row looks like a total; remove or skip it, or pass --keep-totals");
        }
        Ok(())
    }

    fn check_width(&self, row: &[&str]) -> anyhow::Result<()> {
        let cells = row.len();
        let named = self.names.iter().rposition(|name| !name.is_empty()).map_or(0, |last| last + 1);
        let expected = if cells < named { named } else { cells.min(self.width.max(named)) };
        if cells != expected {
            bail!(
                "the row that starts with {} has {}, but the table has {}; correct the row, or \
                 check --delimiter and --header-line",
                excerpt(row[0]),
                format_count(cells, "cell"),
                format_count(expected, "column")
            );
        }
        Ok(())
    }
}

impl DocumentReader for TableReader {
    fn advance(&mut self) -> anyhow::Result<bool> {
        let mut title_rows = 0_u64;
        while self.csv.advance()? {
            let line = self.csv.line();
            if self.pending_header.is_some_and(|header| line < header) {
                title_rows += 1;
                continue;
            }
            if self.width == 0 {
                self.define_columns()?;
            }
            if self.pending_header.take().is_some() {
                if title_rows > 0 {
                    let rows = format_count(title_rows, "row");
                    self.note = Some((line, format!("skipped {rows} above this header")));
                }
            } else if !self.is_repeated_header()? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn document(&self) -> anyhow::Result<Document<'_>> {
        let cells = self.csv.cells()?;
        self.check_total(&cells)?;
        self.check_width(&cells)?;
        if self.is_exported && !is_line_end(self.csv.input().last_byte()) {
            bail!(
                "the export seems to be cut off in this row; if it is complete, end it with a line break"
            );
        }
        let mut members = Vec::with_capacity(cells.len());
        for (index, cell) in cells.into_iter().enumerate() {
            let name = match self.names.get(index) {
                Some(name) if !name.is_empty() => Cow::Borrowed(name.as_str()),
                _ if self.ignores_other_columns || cell.trim().is_empty() => continue,
                _ => Cow::Owned(format!("column{}", index + 1)),
            };
            let text = if self.is_exported { unescape_cell(cell) } else { Cow::Borrowed(cell) };
            members.push(Member { name, cell: Cell::Text(text) });
        }
        Ok(Document { members, is_exported: self.is_exported })
    }

    fn line(&self) -> u64 {
        self.csv.line()
    }

    fn line_count(&self) -> u64 {
        self.csv.input().line_count()
    }

    fn note(&self) -> Option<(u64, String)> {
        self.note.clone()
    }
}
