//! Splits JSON text into objects, with only one of them in memory.
//!
//! The input is a sequence of objects, arrays of objects, and responses of `aws dynamodb scan`.
//! This reader only finds where each object ends, and `serde_json` parses it. On its own, `serde_json`
//! could neither limit the size of an array's element nor report the line in which it starts.

use anyhow::{anyhow, bail};

use super::document::{Document, DocumentReader, Member, StringState, excerpt, parse_object};
use super::dynamodb;
use super::text::{Input, MAX_ROW_BYTES, is_line_end};

/// How much of the text before a syntax error its message shows.
const CONTEXT_BYTES: usize = 24;

/// Which objects are DynamoDB items.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ItemDetection {
    Never,
    ByShape,
    Always,
}

/// The position between two objects.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Position {
    TopLevel,
    ArrayStart,
    AfterElement,
    AfterComma,
}

/// The reason why [`JsonReader::read_object`] has stopped.
#[derive(PartialEq, Eq)]
enum Stop {
    /// The object is complete, or it is invalid and the next one starts.
    ObjectEnd,
    /// One of the object's members is an array, whose `[` was read last.
    ArrayMember,
}

pub(super) struct JsonReader {
    input: Input,
    detection: ItemDetection,
    position: Position,
    /// The current object.
    text: Vec<u8>,
    /// Whether a top-level object may be the response of a scan. Only the first one decides.
    expects_scan: bool,
    /// The text of a scan response up to its items, while they are being read.
    scan_start: Option<Vec<u8>>,
    /// Whether the last scan response refers to a further page.
    has_next_page: bool,
    line: u64,
    /// The line of the previous object, or 0.
    previous_line: u64,
    /// The number of objects that started in the same line as another. Each counts as a line of its
    /// own, so that an import can resume inside a file that has no line breaks.
    added_lines: u64,
}

impl JsonReader {
    pub(super) fn new(input: Input, detection: ItemDetection) -> Self {
        JsonReader {
            input,
            detection,
            position: Position::TopLevel,
            text: Vec::new(),
            expects_scan: detection != ItemDetection::Never,
            scan_start: None,
            has_next_page: false,
            line: 1,
            previous_line: 0,
            added_lines: 0,
        }
    }

    /// Appends to `text` until the object ends. `depth` is the number of open brackets.
    fn read_object(&mut self, mut depth: usize, stops_at_array: bool) -> anyhow::Result<Stop> {
        let mut string = StringState::default();
        // Whether a value may follow the last token.
        let mut expects_value = true;
        loop {
            let chunk = self.input.chunk()?;
            let mut stop = chunk.is_empty().then_some(Stop::ObjectEnd);
            let mut length = 0;
            while stop.is_none() && length < chunk.len() {
                let byte = chunk[length];
                length += 1;
                // Stopping at these two errors lets `--from-line` skip a line that was cut short.
                if string.accept(byte) {
                    expects_value = false;
                    stop = is_line_end(byte).then_some(Stop::ObjectEnd);
                } else if byte == b'{' && !expects_value && self.position == Position::TopLevel {
                    length -= 1;
                    stop = Some(Stop::ObjectEnd);
                } else if !byte.is_ascii_whitespace() {
                    expects_value = matches!(byte, b':' | b',' | b'[');
                    depth += usize::from(matches!(byte, b'{' | b'['));
                    depth -= usize::from(matches!(byte, b'}' | b']'));
                    if depth == 0 {
                        stop = Some(Stop::ObjectEnd);
                    } else if stops_at_array && depth == 2 && byte == b'[' {
                        stop = Some(Stop::ArrayMember);
                    }
                }
            }
            if self.text.len() + length > MAX_ROW_BYTES {
                bail!("the object is longer than {MAX_ROW_BYTES} bytes, or it is never closed");
            }
            self.text.extend_from_slice(&chunk[..length]);
            self.input.consume(length);
            if let Some(stop) = stop {
                return Ok(stop);
            }
        }
    }

    /// Reads an object outside of an array. Returns `false` if it is the response of a scan, whose
    /// items come next.
    fn read_top_level_object(&mut self) -> anyhow::Result<bool> {
        let mut depth = 0;
        while self.read_object(depth, self.expects_scan)? == Stop::ArrayMember {
            if dynamodb::is_scan_start(&self.text) {
                self.scan_start = Some(self.text.clone());
                self.position = Position::ArrayStart;
                return Ok(false);
            }
            // The members before the items of a scan are not arrays.
            self.expects_scan = false;
            depth = 2;
        }
        self.expects_scan = false;
        Ok(true)
    }

    /// Reads what follows the items of a scan. `start` is the text before them.
    fn finish_scan(&mut self, start: Vec<u8>) -> anyhow::Result<()> {
        self.text = start;
        self.text.push(b']');
        self.read_object(1, false)?;
        let has_next_page = dynamodb::has_next_page(&self.members()?)?;
        self.has_next_page = has_next_page;
        Ok(())
    }

    /// Consumes the rest of the line, and keeps its start for an error message.
    fn read_invalid_line(&mut self) -> anyhow::Result<()> {
        while let Some(byte) = self.input.next_byte()?.filter(|byte| !is_line_end(*byte)) {
            if self.text.len() == MAX_ROW_BYTES {
                bail!("the line is longer than {MAX_ROW_BYTES} bytes, and is not a JSON object");
            }
            self.text.push(byte);
            self.input.consume(1);
        }
        Ok(())
    }

    /// Gives the object that was just read a line of its own.
    fn count_object(&mut self) {
        if self.line == self.previous_line {
            self.line += 1;
            self.added_lines += 1;
        }
        self.previous_line = self.line;
    }

    fn members(&self) -> anyhow::Result<Vec<Member<'_>>> {
        let text = self.input.text(&self.text)?;
        if !text.starts_with('{') {
            bail!("expected a JSON object, but found {}", excerpt(text));
        }
        parse_object(text).map_err(|error| {
            let message = error.to_string();
            let cause = message.rsplit_once(" at line ").map_or(&*message, |(cause, _)| cause);
            let line = text.split('\n').nth(error.line().saturating_sub(1)).unwrap_or_default();
            let start = line.floor_char_boundary(error.column().saturating_sub(CONTEXT_BYTES));
            anyhow!("invalid JSON: {cause} in {}", excerpt(line[start..].trim()))
        })
    }
}

impl DocumentReader for JsonReader {
    fn advance(&mut self) -> anyhow::Result<bool> {
        use Position::{AfterComma, AfterElement, ArrayStart, TopLevel};
        loop {
            self.text.clear();
            let next = self.input.skip_while(|byte| byte.is_ascii_whitespace());
            self.line = self.input.line() + self.added_lines;
            match (self.position, next?) {
                (TopLevel, None) => return Ok(false),
                (TopLevel, Some(b'{')) => {
                    if self.read_top_level_object()? {
                        self.count_object();
                        return Ok(true);
                    }
                }
                (TopLevel, Some(b'[')) => {
                    self.input.consume(1);
                    self.position = ArrayStart;
                }
                (TopLevel, Some(_)) => return self.read_invalid_line().map(|()| true),
                (ArrayStart | AfterComma, Some(b'{')) => {
                    self.count_object();
                    self.read_object(0, false)?;
                    self.position = AfterElement;
                    return Ok(true);
                }
                (AfterElement, Some(b',')) => {
                    self.input.consume(1);
                    self.position = AfterComma;
                }
                (ArrayStart | AfterElement, Some(b']')) => {
                    self.input.consume(1);
                    self.position = TopLevel;
                    if let Some(start) = self.scan_start.take() {
                        self.finish_scan(start)?;
                    }
                }
                (_, None) => bail!("the input ends inside a JSON array, so it is incomplete"),
                (AfterComma, Some(b']')) => bail!("invalid JSON: trailing comma in the array"),
                (AfterElement, Some(_)) => bail!("invalid JSON: expected `,` or `]` in the array"),
                (_, Some(_)) => {
                    bail!("expected an object in the JSON array; for CSV, pass --format csv");
                }
            }
        }
    }

    fn document(&self) -> anyhow::Result<Document<'_>> {
        let mut members = self.members()?;
        let is_item = match self.detection {
            ItemDetection::Never => false,
            ItemDetection::ByShape => self.scan_start.is_some() || dynamodb::is_item(&members),
            ItemDetection::Always => true,
        };
        if is_item {
            members = dynamodb::convert_item(members)?;
        }
        Ok(Document { members, is_exported: false })
    }

    fn line(&self) -> u64 {
        self.line
    }

    fn line_count(&self) -> u64 {
        self.input.line_count() + self.added_lines
    }

    fn has_next_page(&self) -> bool {
        self.has_next_page
    }
}
