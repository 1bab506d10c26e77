//! Finds the delimiter and the header of a CSV file.
//!
//! The header is the first row that contains the columns of `--key`, and the delimiter is the one
//! that splits it that way. Rows above it are a title, unless they are as full as the header.

use std::cmp::Reverse;
use std::io::Cursor;

use anyhow::{anyhow, bail};

use super::csv::{CsvReader, Dialect};
use super::document::{is_same_name, list_names, template_hint};
use super::text::Input;

/// The delimiters that are tried, in order of preference.
const DELIMITERS: [u8; 4] = *b",;\t|";

/// The number of rows that are searched for the header.
const MAX_SEARCHED_ROWS: usize = 30;

#[derive(Debug, clap::Args)]
pub(super) struct TableArgs {
    /// Name the columns of a CSV file that has no header, such as code,name. With --header-line,
    /// replace the names in that line.
    #[arg(long, value_name = "NAMES", value_delimiter = ',', requires = "key")]
    pub(super) columns: Vec<String>,
    /// Take the CSV header from this line [default: the first that has the columns of --key].
    #[arg(long, value_name = "LINE", value_parser = clap::value_parser!(u64).range(1..))]
    header_line: Option<u64>,
    /// Split CSV rows at this character, or at `tab` [default: a comma, semicolon, tab or bar].
    #[arg(long, value_name = "CHARACTER", value_parser = parse_delimiter)]
    delimiter: Option<u8>,
    /// Treat quotes in CSV as ordinary characters.
    #[arg(long)]
    no_quotes: bool,
    /// Import CSV rows that start with the cell `Total`, instead of stopping.
    #[arg(long)]
    pub(super) keep_totals: bool,
}

fn parse_delimiter(text: &str) -> anyhow::Result<u8> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => bail!("expected `tab`, or one ASCII character other than a quote or a line end"),
    }
}

/// How a file is split, and where its rows start.
pub(super) struct Layout {
    pub(super) dialect: Dialect,
    pub(super) header_line: Option<u64>,
}

/// A row as one of the delimiters splits it.
struct Sample {
    dialect: Dialect,
    line: u64,
    cells: Vec<String>,
}

impl Sample {
    fn filled_cells(&self) -> impl Iterator<Item = &str> {
        self.cells.iter().map(String::as_str).filter(|cell| !cell.trim().is_empty())
    }

    fn has_column(&self, name: &str) -> bool {
        // Quotes remain around a cell that follows a space.
        self.cells.iter().any(|cell| is_same_name(cell.trim().trim_matches('"'), name))
    }

    fn to_header(&self) -> Layout {
        let has_space = self.filled_cells().count() > 1
            && self.filled_cells().skip(1).all(|cell| cell.starts_with(' '));
        Layout { dialect: Dialect { has_space, ..self.dialect }, header_line: Some(self.line) }
    }
}

impl TableArgs {
    pub(super) fn is_set(&self) -> bool {
        !self.columns.is_empty()
            || self.header_line.is_some()
            || self.delimiter.is_some()
            || self.no_quotes
    }

    /// Determines the layout from `head`, which is the start of the file.
    pub(super) fn find_layout(&self, head: &[u8], key_columns: &[&str]) -> anyhow::Result<Layout> {
        let delimiters = self.delimiter.map_or(DELIMITERS.to_vec(), |delimiter| vec![delimiter]);
        let split = |delimiter: &u8| self.split_first_rows(head, self.dialect(*delimiter));
        let samples: Vec<Vec<Sample>> = delimiters.iter().map(split).collect();
        if samples.iter().all(Vec::is_empty) {
            if let Some(line) = self.header_line {
                bail!("no row starts in line {line}; check --header-line");
            }
            // The file is blank or its first row is invalid, which reading it will show.
            let header_line = self.columns.is_empty().then_some(1);
            return Ok(Layout { dialect: self.dialect(delimiters[0]), header_line });
        }
        if self.columns.is_empty() {
            let mut layout = find_header(&samples, key_columns)?;
            layout.dialect.has_space &= self.delimiter.is_none();
            return Ok(layout);
        }
        let first_rows = samples.iter().filter_map(|rows| rows.first());
        let splits: Vec<&Sample> = first_rows.filter(|row| row.cells.len() > 1).collect();
        if splits.len() > 1 {
            bail!("several characters could separate the cells; choose one with --delimiter");
        }
        let dialect = splits.first().map_or(self.dialect(delimiters[0]), |row| row.dialect);
        Ok(Layout { dialect, header_line: self.header_line })
    }

    fn dialect(&self, delimiter: u8) -> Dialect {
        Dialect { delimiter, has_quotes: !self.no_quotes, has_space: false }
    }

    /// Returns the rows that could be the header.
    fn split_first_rows(&self, head: &[u8], dialect: Dialect) -> Vec<Sample> {
        let input = Input::new(Box::new(Cursor::new(head.to_vec())), None);
        let mut reader = CsvReader::new(input, dialect);
        let mut samples = Vec::new();
        while samples.len() < MAX_SEARCHED_ROWS && reader.advance().unwrap_or(false) {
            if self.header_line.is_none_or(|line| line == reader.line()) {
                let cells = reader.raw_cells().map(|cell| String::from_utf8_lossy(cell).into());
                samples.push(Sample { dialect, line: reader.line(), cells: cells.collect() });
            }
        }
        samples
    }
}

/// Selects the header among `samples`, which has the first rows for each delimiter.
fn find_header(samples: &[Vec<Sample>], key_columns: &[&str]) -> anyhow::Result<Layout> {
    let all = || samples.iter().flatten();
    // A delimiter that a line does not contain must not turn all of its columns into one.
    let is_unsplit = |row: &Sample| {
        row.cells.len() == 1 && all().any(|other| other.line == row.line && other.cells.len() > 1)
    };
    let has_key = |row: &Sample| key_columns.iter().all(|name| row.has_column(name));
    let matches = || all().filter(|row| has_key(row) && !is_unsplit(row));
    // A row with a single name may be a title that happens to equal the key's column.
    let rank = |row: &&Sample| {
        let width = row.filled_cells().count();
        (width == 1, row.line, Reverse(width))
    };
    let Some(header) = matches().min_by_key(rank) else {
        let fullest = all().min_by_key(|row| (Reverse(row.filled_cells().count()), row.line));
        let fullest = fullest.expect("invariant: the caller has checked that there are samples");
        return Err(describe_missing_header(fullest, key_columns));
    };
    let width = header.filled_cells().count().max(2);
    if let Some(fuller) = matches().find(|row| row.filled_cells().count() > width) {
        bail!(
            "both line {} and line {} could be the header; choose one with --header-line",
            header.line,
            fuller.line
        );
    }
    let is_data_above = |row: &&Sample| {
        row.dialect.delimiter == header.dialect.delimiter
            && row.line < header.line
            && row.filled_cells().count() >= width
    };
    if let Some(data) = all().find(is_data_above) {
        bail!(
            "line {0} looks like the header, but line {1} above it looks like data; pass \
             --header-line {0}, or --columns if the file has no header",
            header.line,
            data.line
        );
    }
    Ok(header.to_header())
}

fn describe_missing_header(fullest: &Sample, key_columns: &[&str]) -> anyhow::Error {
    if fullest.cells.iter().any(|cell| cell.contains(['\0', char::REPLACEMENT_CHARACTER])) {
        return anyhow!(
            "the text is not UTF-8; name its encoding, as in --encoding windows-1252 or utf-16le"
        );
    }
    anyhow!(
        "found no CSV header with {}, and line {} has {}; correct --key, or pass --columns if \
         there is no header (or with --header-line to rename its columns), --delimiter for another \
         separator, or --format json for JSON{}",
        list_names(key_columns.iter().copied()),
        fullest.line,
        list_names(fullest.filled_cells()),
        template_hint(key_columns.iter().copied())
    )
}
