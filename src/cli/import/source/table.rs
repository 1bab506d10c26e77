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
use super::text::{self, ByteStream, Input};
use crate::cli::output::format_count;

/// First cells that mark the last row as a summary.
const TOTAL_LABELS: [&str; 4] = ["total", "totals", "grand total", "sum"];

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
    remarks: Vec<(u64, String)>,
    /// The line of the current row, if it starts with one of [`TOTAL_LABELS`].
    total_line: Option<u64>,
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
            remarks: Vec::new(),
            total_line: None,
        })
    }

    /// Takes the width from the current row, and the names too unless the user has given them.
    fn define_columns(&mut self) -> anyhow::Result<()> {
        self.width = self.csv.raw_cells().count();
        if self.names.is_empty() {
            let cells = self.csv.cells()?;
            self.is_exported = cells.contains(&KEY_COLUMN);
            let name = |cell| if self.is_exported { unescape_cell(cell) } else { str::trim(cell) };
            self.names = cells.into_iter().map(|cell| name(cell).to_owned()).collect();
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
    fn is_repeated_header(&self) -> bool {
        let is_name = |(cell, name): (&[u8], &String)| {
            let cell = cell.strip_prefix("\u{feff}".as_bytes()).unwrap_or(cell);
            cell.trim_ascii().eq_ignore_ascii_case(name.as_bytes())
        };
        self.names.len() > 1
            && self.csv.raw_cells().zip(&self.names).all(is_name)
            && self.csv.raw_cells().count() >= self.names.len()
    }

    fn is_total(&self) -> bool {
        let first = self.csv.raw_cells().next().unwrap_or_default().trim_ascii();
        TOTAL_LABELS.iter().any(|label| first.eq_ignore_ascii_case(label.as_bytes()))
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
                    self.remarks.push((line, format!("skipped {rows} above this header")));
                }
            } else if !self.is_repeated_header() {
                self.total_line = (!self.is_exported && self.is_total()).then_some(line);
                return Ok(true);
            }
        }
        Ok(false)
    }

    fn document(&self) -> anyhow::Result<Document<'_>> {
        let cells = self.csv.cells()?;
        self.check_width(&cells)?;
        let mut members = Vec::with_capacity(cells.len());
        for (index, cell) in cells.into_iter().enumerate() {
            let name = match self.names.get(index) {
                Some(name) if !name.is_empty() => Cow::Borrowed(name.as_str()),
                _ if self.ignores_other_columns || cell.trim().is_empty() => continue,
                _ => Cow::Owned(format!("column{}", index + 1)),
            };
            let text = if self.is_exported { unescape_cell(cell) } else { cell };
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

    fn remarks(&self) -> Vec<(u64, String)> {
        let text = "the last row looks like a total, but is treated as data";
        let total = self.total_line.map(|line| (line, text.to_owned()));
        self.remarks.iter().cloned().chain(total).collect()
    }
}
