//! The input of `coterie import`: the rows of files or of standard input, in any supported format.
//!
//! An export is decoded by [`RowDecoder`]. Any other file passes through these stages:
//!
//! 1. [`text`] decompresses it and converts it to UTF-8.
//! 2. [`table`] or [`json`] splits it into documents, which are lists of named cells.
//! 3. [`mapping`] turns each document into a row with a key, a value or fields, and an expiry time.
//!
//! Lines are counted through all files, so that one number is enough to resume an import.
//!
//! JSON objects that share a line count as one line each. A CSV column without a name is called
//! `column1`, `column2` and so on. An explicit `--delimiter` keeps the spaces that follow it. In
//! JSON text, DynamoDB's sets become arrays, and its binary data stays in Base64.
//!
//! Only a byte order mark or `--encoding` selects an encoding. `csv-core` is used directly, because
//! the `csv` crate's reader neither limits a row nor reports a missing quote.

mod csv;
pub(in crate::cli) mod document;
mod dynamodb;
mod expiry;
mod header;
mod json;
mod mapping;
pub(super) mod preview;
mod seen_keys;
pub(in crate::cli) mod spreadsheet;
mod table;
mod template;
#[cfg(test)]
mod tests;
mod text;

use std::collections::VecDeque;
use std::fs::File;
use std::io::{self, BufReader};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::{anyhow, bail};
use coterie_proto::states::KeyspaceKind;
use encoding_rs::Encoding;
use parking_lot::Mutex;

use self::document::DocumentReader;
use self::header::TableArgs;
use self::json::{ItemDetection, JsonReader};
use self::mapping::{Mapping, MappingArgs};
use self::seen_keys::SeenKeys;
use self::spreadsheet::KEY_COLUMN;
use self::table::TableReader;
use self::text::{ByteStream, Input};
use crate::cli::failure::{CliExitCode, Failure, Result};
use crate::cli::import::decoder::{DecodeError, RowDecoder};
use crate::cli::import::row::Row;
use crate::cli::output::{format_count, print_diagnostic};

/// The file name that stands for standard input.
const STDIN: &str = "-";

#[derive(Debug, clap::Args)]
pub(super) struct SourceArgs {
    /// The files to import, plain or gzipped [default: stdin].
    #[arg(value_name = "FILE")]
    files: Vec<PathBuf>,
    /// Show the first rows as they would be stored, and check the whole input. Write nothing.
    #[arg(long)]
    pub(super) dry_run: bool,
    #[command(flatten)]
    mapping: MappingArgs,
    /// If several rows have the same key, keep the last one instead of stopping.
    #[arg(long)]
    allow_duplicates: bool,
    /// Read the input in this format [default: detected from its content].
    #[arg(long, value_enum, requires = "key")]
    format: Option<InputFormat>,
    /// Read text in this encoding, such as windows-1252 or shift_jis [default: UTF-8, or UTF-16
    /// with a byte order mark].
    #[arg(long, value_name = "NAME", value_parser = text::parse_encoding)]
    encoding: Option<&'static Encoding>,
    #[command(flatten)]
    table: TableArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum InputFormat {
    /// CSV or TSV.
    #[value(alias = "tsv")]
    Csv,
    /// JSON Lines or a JSON array of ordinary documents.
    #[value(alias = "jsonl")]
    Json,
    /// DynamoDB JSON, from an export to S3 or from `aws dynamodb scan`.
    Dynamodb,
}

impl SourceArgs {
    /// Prepares to read rows for a keyspace of the given kind, from `first_line` on.
    pub(super) fn open(self, kind: KeyspaceKind, first_line: u64) -> Result<Source> {
        let format = match self.format {
            None if self.table.is_set() => Some(InputFormat::Csv),
            Some(InputFormat::Json | InputFormat::Dynamodb) if self.table.is_set() => {
                return Err(Failure::invalid_usage(
                    "--delimiter, --columns, --header-line and --no-quotes apply only to CSV",
                ));
            }
            format => format,
        };
        // A misspelled name must not stop the import after the files before it were written.
        for path in self.files.iter().filter(|path| *path != Path::new(STDIN)) {
            let problem = match path.metadata() {
                Ok(metadata) if !metadata.is_dir() => continue,
                Ok(_) => "it is a directory; name the files in it".to_owned(),
                Err(error) => error.to_string(),
            };
            let message = format!("cannot read {}: {problem}", path.display());
            return Err(Failure::invalid_usage(message));
        }
        Ok(Source {
            pending: if self.files.is_empty() { [STDIN.into()].into() } else { self.files.into() },
            format,
            encoding: self.encoding,
            table: self.table,
            mapping: Mapping::new(self.mapping, kind)?,
            allows_duplicates: self.allow_duplicates,
            first_line,
            file: None,
            lines_before: 0,
            locator: Locator::default(),
            seen_keys: SeenKeys::default(),
            duplicates: 0,
            has_last_page: false,
        })
    }
}

/// Reads the rows of all files in order.
pub(super) struct Source {
    /// The files that have not been opened yet.
    pending: VecDeque<PathBuf>,
    format: Option<InputFormat>,
    encoding: Option<&'static Encoding>,
    table: TableArgs,
    mapping: Mapping,
    allows_duplicates: bool,
    first_line: u64,
    file: Option<OpenFile>,
    /// The number of lines in the files before the current one.
    lines_before: u64,
    locator: Locator,
    seen_keys: SeenKeys,
    /// The number of rows that replaced an earlier row.
    duplicates: u64,
    /// Whether a file had no further page. The pages of a scan may be named in any order.
    has_last_page: bool,
}

enum OpenFile {
    /// The JSON Lines that `coterie export` writes.
    Export {
        decoder: RowDecoder<BufReader<ByteStream>>,
        has_rows: bool,
    },
    Documents(Box<dyn DocumentReader>),
}

/// The reason why the input cannot be read any further.
#[derive(Debug)]
pub(super) struct SourceError {
    /// The line, counted through all files.
    pub(super) line: u64,
    /// Its message starts with the file and the line.
    pub(super) failure: Failure,
    /// Whether the rows before the error must be imported again too.
    pub(super) must_restart: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("--expires-at needs {0:?}, but no row has it; correct or omit the option")]
struct UnusedExpiryColumn(String);

impl Source {
    /// Returns the next row, or `None` at the end of the last file. Blocks while it reads.
    pub(super) fn next_row(&mut self) -> Result<Option<Row>, SourceError> {
        self.read_row().map_err(|error| {
            let line = self.line();
            let is_io = error.is::<io::Error>();
            let exit = if is_io { CliExitCode::Failed } else { CliExitCode::Usage };
            let action = if is_io { "cannot read the input: " } else { "" };
            let message = format!("{}: {action}{error}", self.locator.describe(line));
            let must_restart = error.is::<UnusedExpiryColumn>();
            SourceError { line, failure: Failure::new(exit, message), must_restart }
        })
    }

    pub(super) fn locator(&self) -> Locator {
        self.locator.clone()
    }

    /// Returns the line of the row that was read last.
    fn line(&self) -> u64 {
        let line = match &self.file {
            Some(OpenFile::Export { decoder, .. }) => decoder.line(),
            Some(OpenFile::Documents(reader)) => reader.line(),
            None => 1,
        };
        self.lines_before + line
    }

    fn read_row(&mut self) -> anyhow::Result<Option<Row>> {
        loop {
            match &mut self.file {
                None => match self.pending.pop_front() {
                    Some(path) => self.file = Some(self.open_file(&path)?),
                    None => return self.finish().map(|()| None),
                },
                Some(OpenFile::Export { decoder, has_rows }) => match decoder.next_row() {
                    Ok(Some(mut row)) => {
                        *has_rows = true;
                        row.line += self.lines_before;
                        return Ok(Some(row));
                    }
                    Ok(None) => {
                        self.lines_before += decoder.line() - 1;
                        self.file = None;
                    }
                    Err(DecodeError::Read(error)) => return Err(error.into()),
                    Err(error) if *has_rows => bail!("{error}"),
                    Err(error) => bail!("{error}; if this is not an export, pass --key"),
                },
                Some(OpenFile::Documents(reader)) => {
                    if !reader.advance()? {
                        if let Some((line, note)) = reader.note() {
                            self.locator.warn(self.lines_before + line, &note);
                        }
                        self.has_last_page |= !reader.has_next_page();
                        if !self.has_last_page && self.pending.is_empty() {
                            bail!(
                                "the scan has further pages, so the table is incomplete; import \
                                 them too, or scan without --max-items and --no-paginate"
                            );
                        }
                        self.lines_before += reader.line_count();
                        self.file = None;
                        continue;
                    }
                    let line = self.lines_before + reader.line();
                    let row = reader.document().and_then(|found| self.mapping.row(line, found));
                    if let Some(warning) = self.mapping.take_warning() {
                        self.locator.warn(line, &warning);
                    }
                    if line >= self.first_line {
                        return self.check_duplicate(row?).map(Some);
                    }
                    let last_line = self.lines_before + reader.line_count();
                    match row {
                        // A resumed import must still find the duplicates of the rows it skips.
                        Ok(row) => _ = self.seen_keys.insert(&row.key),
                        // An open quote or bracket may have swallowed valid rows.
                        Err(error) if last_line >= self.first_line => bail!(
                            "{error}; this invalid row spans several lines, so correct it, or \
                             skip all of them with --from-line {}",
                            last_line + 1
                        ),
                        Err(_) => {}
                    }
                }
            }
        }
    }

    fn check_duplicate(&mut self, row: Row) -> anyhow::Result<Row> {
        if !self.seen_keys.insert(&row.key) {
            if !self.allows_duplicates {
                bail!(
                    "an earlier row also has the key {}; add a column to --key, or pass \
                     --allow-duplicates to keep the last row",
                    row.key.quoted()
                );
            }
            self.duplicates += 1;
        }
        Ok(row)
    }

    fn open_file(&mut self, path: &Path) -> anyhow::Result<OpenFile> {
        let is_stdin = path == Path::new(STDIN);
        let name = (!is_stdin).then(|| path.display().to_string());
        self.locator.0.lock().push(FileStart { name, lines_before: self.lines_before });
        let bytes: ByteStream =
            if is_stdin { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let mut stream = text::decode(bytes, self.encoding)?;
        let head = text::peek(&mut stream, |head| head.trim_ascii_start().contains(&b'\n'))?;
        let head = head.trim_ascii_start();
        if !self.mapping.has_key() && !is_csv_export(head) {
            return self.open_export(stream, head);
        }
        let detection = match (self.format, head.first()) {
            (Some(InputFormat::Json), _) => ItemDetection::Never,
            (Some(InputFormat::Dynamodb), _) => ItemDetection::Always,
            (None, Some(b'{' | b'[')) => ItemDetection::ByShape,
            (None | Some(InputFormat::Csv), _) => {
                let reader = TableReader::new(stream, self.encoding, &self.table, &self.mapping)?;
                return Ok(OpenFile::Documents(Box::new(reader)));
            }
        };
        let reader = JsonReader::new(Input::new(stream, self.encoding), detection);
        Ok(OpenFile::Documents(Box::new(reader)))
    }

    fn open_export(&self, stream: ByteStream, head: &[u8]) -> anyhow::Result<OpenFile> {
        let first_line = self.first_line.saturating_sub(self.lines_before).max(1);
        let is_foreign = first_line == 1 && head.first().is_some_and(|byte| *byte != b'{');
        if is_foreign || self.table.is_set() || self.mapping.has_fields_flag() {
            return Err(anyhow!(
                "to import CSV or JSON that `coterie export` did not write, name the column that \
                 has the key with --key"
            ));
        }
        let decoder = RowDecoder::new(BufReader::new(stream), first_line);
        Ok(OpenFile::Export { decoder, has_rows: false })
    }

    fn finish(&mut self) -> anyhow::Result<()> {
        if self.duplicates > 0 {
            let rows = format_count(std::mem::take(&mut self.duplicates), "row");
            print_diagnostic(format_args!("note: {rows} had the key of an earlier row"));
        }
        if let Some(column) = self.mapping.unused_expiry_column() {
            bail!(UnusedExpiryColumn(column.to_owned()));
        }
        Ok(())
    }
}

/// Returns whether the first line is the header of `coterie export --format csv`.
fn is_csv_export(head: &[u8]) -> bool {
    let header = head.split(|byte| *byte == b'\n').next().unwrap_or_default();
    !header.starts_with(b"{") && String::from_utf8_lossy(header).contains(KEY_COLUMN)
}

/// Translates a line that is counted through all files into a file and a line in it.
#[derive(Clone, Debug, Default)]
pub(super) struct Locator(Arc<Mutex<Vec<FileStart>>>);

#[derive(Debug)]
struct FileStart {
    /// `None` for standard input.
    name: Option<String>,
    lines_before: u64,
}

impl Locator {
    /// Returns text such as "users.csv: line 3", or "line 3" for standard input.
    pub(super) fn describe(&self, line: u64) -> String {
        match self.0.lock().iter().rfind(|file| file.lines_before < line) {
            Some(FileStart { name: Some(name), lines_before }) => {
                format!("{name}: line {}", line - lines_before)
            }
            file => format!("line {}", line - file.map_or(0, |file| file.lines_before)),
        }
    }

    fn warn(&self, line: u64, text: &str) {
        print_diagnostic(format_args!("warning: {}: {text}", self.describe(line)));
    }
}
