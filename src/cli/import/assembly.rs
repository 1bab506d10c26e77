//! Holds back the lines of a collection until its last line has been read, so that an incomplete
//! collection leaves its key unchanged.
//!
//! An export that was interrupted and resumed contains a collection twice, and the first copy is
//! incomplete. An incomplete collection is therefore an error only if no later line replaces its key.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Seek, Write};
use std::mem;

use coterie_client::{Element, StreamState};
use coterie_core::types::Key;
use prost::Message;
use tempfile::SpooledTempFile;

use crate::cli::import::row::{CollectionPart, Content, Row, RowExpiry};

/// The size from which the lines of a collection are held in a temporary file.
const MAX_HELD_BYTES: usize = 4 << 20;

/// Passes on rows in their order, except for the lines of incomplete collections.
#[derive(Default)]
pub(super) struct Assembler {
    /// The collection that the next row may continue.
    held: Option<KeyLines>,
    ready: VecDeque<KeyLines>,
    /// The incomplete collections, each with its first line.
    incomplete: BTreeMap<Key, u64>,
}

/// Consecutive lines for one key.
struct KeyLines {
    first_line: u64,
    start: Start,
    /// The lines before `last`.
    earlier: Option<Box<Spool>>,
    last: Row,
}

/// How the lines for a key begin.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Start {
    /// The first line replaces the key.
    Replacement,
    /// The lines were written by hand, and add to a collection in the keyspace.
    Addition,
    /// Earlier lines of the collection are missing.
    Gap,
}

impl Assembler {
    /// Adds the next row of the input. Fails if the temporary file cannot be written.
    pub(super) fn push(&mut self, row: Row) -> io::Result<()> {
        if let Some(held) = self.held.as_mut().filter(|held| held.is_continued_by(&row)) {
            return held.push(row);
        }
        self.flush();
        let is_exported = row.collection().is_some_and(|part| part.is_exported);
        let start = if !row.is_continuation() {
            Start::Replacement
        } else if is_exported || self.incomplete.contains_key(&row.key) {
            Start::Gap
        } else {
            Start::Addition
        };
        // Even a collection that has reached its length may continue, if it grew during the export.
        let may_continue = row.collection().is_some();
        self.held = Some(KeyLines { first_line: row.line, start, earlier: None, last: row });
        if !may_continue {
            self.flush();
        }
        Ok(())
    }

    /// Ends the current collection. Call it at the end of the input.
    pub(super) fn flush(&mut self) {
        let Some(lines) = self.held.take() else { return };
        if lines.start == Start::Gap || lines.last.collection().is_some_and(|it| it.expects_more) {
            self.incomplete.entry(lines.last.key).or_insert(lines.first_line);
            return;
        }
        self.incomplete.remove(&lines.last.key);
        self.ready.push_back(lines);
    }

    /// Like [`Self::flush`], after an invalid line, which may have continued the collection.
    pub(super) fn abort(&mut self) {
        if let Some(KeyLines { start: Start::Replacement, last, .. }) = &mut self.held
            && let Content::Collection(part) = &mut last.content
        {
            part.expects_more |= !part.has_known_end;
        }
        self.flush();
    }

    /// Returns the next row that may be written. Fails if the temporary file cannot be read.
    pub(super) fn pop(&mut self) -> io::Result<Option<Row>> {
        let Some(lines) = self.ready.front_mut() else { return Ok(None) };
        match lines.pop_earlier()? {
            Some(row) => Ok(Some(row)),
            None => Ok(self.ready.pop_front().map(|lines| lines.last)),
        }
    }

    /// Returns the first line and the key of each collection that is incomplete so far.
    pub(super) fn incomplete(&self) -> impl ExactSizeIterator<Item = (u64, &Key)> {
        self.incomplete.iter().map(|(key, line)| (*line, key))
    }
}

impl KeyLines {
    fn is_continued_by(&self, row: &Row) -> bool {
        let (Some(last), Some(next)) = (self.last.collection(), row.collection()) else {
            return false;
        };
        row.key == self.last.key
            && row.is_continuation()
            && next.collection_type == last.collection_type
            && last.offset.checked_add(last.elements.len() as u64) == Some(next.offset)
    }

    fn push(&mut self, mut row: Row) -> io::Result<()> {
        if row.expiry == RowExpiry::Default {
            row.expiry = self.last.expiry;
        }
        let Row { line, content: Content::Collection(part), .. } =
            mem::replace(&mut self.last, row)
        else {
            unreachable!("invariant: only a collection is continued");
        };
        let CollectionPart { offset, elements, last_id, stream, .. } = *part;
        let spool = self.earlier.get_or_insert_with(|| Box::new(Spool::new()));
        spool.write(&SpooledLine { line, offset, elements, last_id, stream })
    }

    /// Returns the next line before the last one. It gets the expiry of the last one, so that a TTL
    /// that was extended during the export does not make only some lines expire.
    fn pop_earlier(&mut self) -> io::Result<Option<Row>> {
        let (Some(spool), Some(last)) = (&mut self.earlier, self.last.collection()) else {
            return Ok(None);
        };
        let Some(SpooledLine { line, offset, elements, last_id, stream }) = spool.read()? else {
            return Ok(None);
        };
        let part =
            CollectionPart { offset, elements, last_id, stream, expects_more: true, ..*last };
        let content = Content::Collection(Box::new(part));
        Ok(Some(Row { line, key: self.last.key.clone(), expiry: self.last.expiry, content }))
    }
}

/// The parts of a line that differ within a collection.
#[derive(Message)]
struct SpooledLine {
    #[prost(uint64, tag = "1")]
    line: u64,
    #[prost(uint64, tag = "2")]
    offset: u64,
    #[prost(message, repeated, tag = "3")]
    elements: Vec<Element>,
    #[prost(string, optional, tag = "4")]
    last_id: Option<String>,
    #[prost(message, optional, tag = "5")]
    stream: Option<StreamState>,
}

/// Lines that are first all written, and then read in the same order.
struct Spool {
    file: SpooledTempFile,
    /// The encoded size of each line.
    sizes: Vec<usize>,
    read_count: usize,
}

impl Spool {
    fn new() -> Spool {
        Spool { file: SpooledTempFile::new(MAX_HELD_BYTES), sizes: Vec::new(), read_count: 0 }
    }

    fn write(&mut self, line: &SpooledLine) -> io::Result<()> {
        let encoded = line.encode_to_vec();
        self.sizes.push(encoded.len());
        self.file.write_all(&encoded)
    }

    fn read(&mut self) -> io::Result<Option<SpooledLine>> {
        let Some(&size) = self.sizes.get(self.read_count) else { return Ok(None) };
        if self.read_count == 0 {
            self.file.rewind()?;
        }
        self.read_count += 1;
        let mut encoded = vec![0; size];
        self.file.read_exact(&mut encoded)?;
        SpooledLine::decode(&encoded[..]).map(Some).map_err(io::Error::other)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cli::import::decoder::parse_line;

    /// Returns an exported line with `count` of the `length` items of the list `key`.
    fn list(key: &str, offset: u64, count: usize, length: u64) -> Value {
        let elements = vec![json!({ "value": "x" }); count];
        let collection = json!({ "type": "list", "length": length });
        json!({ "key": key, "version": "1-1", "collection": collection, "offset": offset, "elements": elements })
    }

    fn to_rows(lines: &[Value]) -> Vec<Row> {
        let parse = |(text, line): (&Value, u64)| parse_line(line, text.to_string().as_bytes());
        lines.iter().zip(1..).map(parse).map(Result::unwrap).collect()
    }

    /// Returns the rows that are passed on, and the first lines of the incomplete collections.
    fn assemble(lines: &[Value]) -> (Vec<Row>, Vec<u64>) {
        let mut assembler = Assembler::default();
        to_rows(lines).into_iter().for_each(|row| assembler.push(row).unwrap());
        assembler.flush();
        let rows = std::iter::from_fn(|| assembler.pop().unwrap()).collect();
        (rows, assembler.incomplete().map(|(line, _)| line).collect())
    }

    #[test]
    fn only_complete_collections_are_passed_on() {
        let other = || json!({ "key": "other", "value": "v" });
        let head = || list("k", 0, 2, 5);
        for (lines, passed, incomplete) in [
            (vec![head(), list("k", 2, 3, 5), other()], vec![1, 2, 3], vec![]),
            (vec![other(), head(), list("k", 2, 2, 5)], vec![1], vec![2]),
            (vec![head(), other()], vec![2], vec![1]),
            // A line in the middle, or the first one, is missing.
            (vec![head(), list("k", 4, 1, 5)], vec![], vec![1]),
            (vec![list("k", 2, 3, 5)], vec![], vec![1]),
            // The export was resumed, or the list was deleted during the export.
            (vec![head(), other(), head(), list("k", 2, 3, 5)], vec![2, 3, 4], vec![]),
            (vec![head(), list("k", 0, 0, 5)], vec![2], vec![]),
            // The list grew during the export.
            (vec![list("k", 0, 2, 2), list("k", 2, 1, 4)], vec![], vec![1]),
        ] {
            let (rows, found) = assemble(&lines);
            let numbers: Vec<u64> = rows.iter().map(|row| row.line).collect();
            assert_eq!((numbers, found), (passed, incomplete), "{lines:?}");
        }
    }

    #[test]
    fn lines_return_from_the_temporary_file_with_the_last_expiry() {
        let mut lines: Vec<Value> = (0..3).map(|offset| list("k", offset, 1, 3)).collect();
        for (line, expires_at_ms) in lines.iter_mut().zip(1..) {
            line["elements"][0]["value"] = json!("x".repeat(MAX_HELD_BYTES / 2 + expires_at_ms));
            line["expires_at_ms"] = json!(expires_at_ms);
        }
        let expected =
            to_rows(&lines).into_iter().map(|row| Row { expiry: RowExpiry::At(3), ..row });
        assert!(assemble(&lines).0.into_iter().eq(expected));
    }
}
