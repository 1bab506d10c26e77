//! Turns the bytes of a file into UTF-8 text, and counts its lines.

use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::mem;

use anyhow::{Context, bail};
use encoding_rs::{Encoding, UTF_8};
use encoding_rs_io::DecodeReaderBytesBuilder;
use flate2::read::MultiGzDecoder;

/// Maximum size of a row or document. No node accepts a larger value.
pub(super) const MAX_ROW_BYTES: usize = 16 << 20;

/// How much of a file can be inspected before it is read. A title and the header fit into it.
const MAX_PEEK_BYTES: usize = 256 << 10;

const BUFFER_BYTES: usize = 64 << 10;

const GZIP_MAGIC: &[u8] = b"\x1f\x8b";
const ZIP_MAGIC: &[u8] = b"PK\x03\x04";

pub(super) type ByteStream = Box<dyn Read + Send>;

pub(super) fn parse_encoding(name: &str) -> anyhow::Result<&'static Encoding> {
    Encoding::for_label_no_replacement(name.as_bytes())
        .context("expected a name such as utf-8, utf-16le, windows-1252 or shift_jis")
}

/// Decompresses `bytes` if they are gzipped, and converts them to UTF-8 without a byte order mark.
///
/// UTF-8 is passed through unchecked, so that [`Input::text`] can report the line of an error.
pub(super) fn decode(
    mut bytes: ByteStream,
    encoding: Option<&'static Encoding>,
) -> anyhow::Result<ByteStream> {
    let magic = peek(&mut bytes, |head| head.len() >= ZIP_MAGIC.len())?;
    if magic.starts_with(ZIP_MAGIC) {
        bail!("the input is a workbook or a ZIP archive; save it as CSV, or unpack it");
    }
    if magic.starts_with(GZIP_MAGIC) {
        bytes = Box::new(MultiGzDecoder::new(bytes));
    }
    let encoding = encoding.filter(|encoding| *encoding != UTF_8);
    let mut builder = DecodeReaderBytesBuilder::new();
    builder.encoding(encoding).utf8_passthru(encoding.is_none()).bom_override(true).strip_bom(true);
    Ok(Box::new(builder.build(bytes)))
}

/// Returns the start of `stream` without consuming it. Reads until `is_enough` accepts the start,
/// the stream ends or [`MAX_PEEK_BYTES`] is reached.
pub(super) fn peek(stream: &mut ByteStream, is_enough: fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    let mut chunk = vec![0; BUFFER_BYTES];
    while head.len() < MAX_PEEK_BYTES && !is_enough(&head) {
        let length = stream.read(&mut chunk)?;
        if length == 0 {
            // A terminal would wait for more input if it were read again.
            *stream = Box::new(io::empty());
            break;
        }
        head.extend_from_slice(&chunk[..length]);
    }
    let rest = mem::replace(stream, Box::new(io::empty()));
    *stream = Box::new(Cursor::new(head.clone()).chain(rest));
    Ok(head)
}

/// Buffered text and the position in it. A line ends with LF, CRLF or CR.
pub(super) struct Input {
    reader: BufReader<ByteStream>,
    /// The encoding that the text was converted from, if the user named one.
    encoding: Option<&'static Encoding>,
    line: u64,
    last_byte: u8,
}

impl Input {
    pub(super) fn new(stream: ByteStream, encoding: Option<&'static Encoding>) -> Self {
        let reader = BufReader::with_capacity(BUFFER_BYTES, stream);
        let encoding = encoding.filter(|encoding| *encoding != UTF_8);
        Input { reader, encoding, line: 1, last_byte: b'\n' }
    }

    /// Returns the next bytes without consuming them. They are empty at the end of the input.
    pub(super) fn chunk(&mut self) -> io::Result<&[u8]> {
        self.reader.fill_buf()
    }

    pub(super) fn next_byte(&mut self) -> io::Result<Option<u8>> {
        Ok(self.chunk()?.first().copied())
    }

    /// Consumes the first `count` bytes of the last chunk.
    pub(super) fn consume(&mut self, count: usize) {
        for &byte in &self.reader.buffer()[..count] {
            self.line += u64::from(byte == b'\r' || (byte == b'\n' && self.last_byte != b'\r'));
            self.last_byte = byte;
        }
        self.reader.consume(count);
    }

    /// Consumes bytes while they match, and returns the next one without consuming it.
    pub(super) fn skip_while(&mut self, matches: fn(u8) -> bool) -> io::Result<Option<u8>> {
        loop {
            match self.next_byte()? {
                Some(byte) if matches(byte) => self.consume(1),
                next => return Ok(next),
            }
        }
    }

    /// Returns the line of the next byte, starting at 1.
    pub(super) fn line(&self) -> u64 {
        self.line
    }

    /// Returns the number of lines that have been consumed, wholly or in part.
    pub(super) fn line_count(&self) -> u64 {
        self.line - u64::from(is_line_end(self.last_byte))
    }

    /// Returns the byte that was consumed last.
    pub(super) fn last_byte(&self) -> u8 {
        self.last_byte
    }

    /// Checks that bytes of this input were valid in its encoding.
    pub(super) fn text<'a>(&self, bytes: &'a [u8]) -> anyhow::Result<&'a str> {
        let Ok(text) = str::from_utf8(bytes) else {
            bail!("the text is not UTF-8; name its encoding, as in --encoding windows-1252");
        };
        // The conversion has replaced each invalid sequence with this character.
        if let Some(encoding) = self.encoding
            && text.contains(char::REPLACEMENT_CHARACTER)
        {
            bail!("the text is not {}; name another encoding with --encoding", encoding.name());
        }
        Ok(text)
    }
}

pub(super) fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\n' | b'\r')
}
