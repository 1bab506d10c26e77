//! Splits CSV text into rows of cells.
//!
//! `csv_core` accepts any input, and drops quotes that are out of place. That would change a cell
//! or merge rows silently, so this reader reports such quotes.

use anyhow::bail;
use csv_core::{ReadFieldResult, ReaderBuilder};

use super::spreadsheet::MAX_COLUMNS;
use super::text::{Input, MAX_ROW_BYTES, is_line_end};

/// The initial size of the buffer for the cells of a row.
const INITIAL_ROW_BYTES: usize = 4 << 10;

const QUOTES_HINT: &str = "if quotes have no special meaning in this file, pass --no-quotes";

#[derive(Clone, Copy, Debug)]
pub(super) struct Dialect {
    pub(super) delimiter: u8,
    pub(super) has_quotes: bool,
    /// Whether a space after the delimiter belongs to the delimiter.
    pub(super) has_space: bool,
}

pub(super) struct CsvReader {
    input: Input,
    dialect: Dialect,
    parser: csv_core::Reader,
    /// The cells of the current row without separators, followed by free space.
    buffer: Vec<u8>,
    /// The end of each cell in `buffer`.
    ends: Vec<usize>,
    line: u64,
    has_misplaced_quote: bool,
}

impl CsvReader {
    pub(super) fn new(input: Input, dialect: Dialect) -> Self {
        let Dialect { delimiter, has_quotes, .. } = dialect;
        CsvReader {
            input,
            dialect,
            parser: ReaderBuilder::new().delimiter(delimiter).quoting(has_quotes).build(),
            buffer: vec![0; INITIAL_ROW_BYTES],
            ends: Vec::new(),
            line: 1,
            has_misplaced_quote: false,
        }
    }

    pub(super) fn input(&self) -> &Input {
        &self.input
    }

    /// Returns the line in which the current row starts.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Moves to the next row that is not blank, and returns whether there is one.
    pub(super) fn advance(&mut self) -> anyhow::Result<bool> {
        loop {
            self.ends.clear();
            self.has_misplaced_quote = false;
            let next = self.input.skip_while(is_line_end);
            self.line = self.input.line();
            if next?.is_none() {
                return Ok(false);
            }
            while !self.read_cell()? {
                if self.ends.len() >= MAX_COLUMNS {
                    bail!("the row has more than {MAX_COLUMNS} cells");
                }
                if self.dialect.has_space && self.input.next_byte()? == Some(b' ') {
                    self.input.consume(1);
                }
            }
            if self.raw_cells().any(|cell| !cell.trim_ascii().is_empty()) {
                return Ok(true);
            }
        }
    }

    /// Reads one cell, and returns whether it is the last of its row.
    fn read_cell(&mut self) -> anyhow::Result<bool> {
        let is_quoted = self.dialect.has_quotes && self.input.next_byte()? == Some(b'"');
        let start = self.ends.last().copied().unwrap_or(0);
        let mut end = start;
        let mut consumed = 0;
        loop {
            if end == self.buffer.len() {
                if end > MAX_ROW_BYTES {
                    let hint = if is_quoted { "; a closing quote may be missing" } else { "" };
                    bail!("the row is longer than {MAX_ROW_BYTES} bytes{hint}");
                }
                self.buffer.resize((2 * end).min(MAX_ROW_BYTES + 1), 0);
            }
            let last_byte = self.input.last_byte();
            let chunk = self.input.chunk()?;
            let is_at_end = chunk.is_empty();
            // A line end completes the last row, unless a quote is still open.
            let chunk: &[u8] = if is_at_end { b"\n" } else { chunk };
            let (result, read, written) = self.parser.read_field(chunk, &mut self.buffer[end..]);
            let before_separator = if read > 1 { chunk[read - 2] } else { last_byte };
            self.input.consume(if is_at_end { 0 } else { read });
            consumed += read;
            end += written;
            let is_last = match result {
                ReadFieldResult::Field { record_end } => record_end,
                ReadFieldResult::End => true,
                _ if is_at_end => bail!("a quote is never closed; {QUOTES_HINT}"),
                _ => continue,
            };
            if is_quoted {
                // The cell's own quotes are doubled, and two quotes and a separator surround it.
                let quotes = self.buffer[start..end].iter().filter(|byte| **byte == b'"').count();
                let is_exact = consumed == end - start + quotes + 3 && before_separator == b'"';
                self.has_misplaced_quote |= !is_exact;
            }
            self.ends.push(end);
            return Ok(is_last);
        }
    }

    /// Returns the cells of the current row without checking them.
    pub(super) fn raw_cells(&self) -> impl Iterator<Item = &[u8]> {
        let starts = [0].into_iter().chain(self.ends.iter().copied());
        starts.zip(&self.ends).map(|(start, end)| &self.buffer[start..*end])
    }

    pub(super) fn cells(&self) -> anyhow::Result<Vec<&str>> {
        if self.has_misplaced_quote {
            bail!(
                "a cell continues after its closing quote; a quote in a cell must be doubled, not \
                 escaped with a backslash; {QUOTES_HINT}"
            );
        }
        let mut cells = Vec::with_capacity(self.ends.len());
        for cell in self.raw_cells() {
            cells.push(self.input.text(cell)?);
        }
        Ok(cells)
    }
}
