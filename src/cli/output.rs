//! The output of commands: to stdout, in a form for people or for programs.

use std::fmt::Display;
use std::io::{self, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};

use comfy_table::{CellAlignment, Table, presets};
use indicatif::{ProgressBar, ProgressStyle};
use serde_json::{Value, json};

use crate::cli::failure::{Failure, Result};
use crate::client::Receipt;
use crate::types::hex;

/// The form of what is printed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum Output {
    /// For people.
    #[default]
    Table,
    /// For programs.
    Json,
}

/// Fields of a message in JSON, each under its own name, and others beside them.
macro_rules! fields {
    ($of:expr => $($field:ident)* $(, $name:literal: $value:expr)* $(,)?) => {
        serde_json::json!({ $(stringify!($field): $of.$field,)* $($name: $value,)* })
    };
}
pub(crate) use fields;

/// A table of messages. Each column has its header, as for [`table`], and its cell: a field of the
/// message, or in parentheses what is made of it.
macro_rules! columns {
    (@ $of:ident $field:ident) => { $of.$field.to_string() };
    (@ $of:ident ($made:expr)) => { $made.to_string() };
    ($items:expr, $of:ident => $($header:literal $cell:tt),* $(,)?) => {{
        let rows = IntoIterator::into_iter($items);
        let rows = rows.map(|$of| vec![$($crate::cli::output::columns!(@ $of $cell)),*]);
        $crate::cli::output::table(&[$($header),*], rows.collect())
    }};
}
pub(crate) use columns;

pub(crate) fn each<T>(items: &[T], json: impl Fn(&T) -> Value) -> Value {
    items.iter().map(json).collect()
}

impl Output {
    pub(crate) fn print(
        self,
        json: impl FnOnce() -> Value,
        text: impl FnOnce() -> String,
    ) -> Result<()> {
        match self {
            Output::Json => self::json(&json()),
            Output::Table => line(&text()),
        }
    }
}

/// Writes bytes to stdout; a reader that went away is no failure.
pub(crate) fn write(bytes: &[u8]) -> Result<()> {
    write_while_read(bytes).map(|_| ())
}

/// Writes bytes to stdout; false when the reader went away, so that no more need be made.
pub(crate) fn write_while_read(bytes: &[u8]) -> Result<bool> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::failed(format!("cannot write to stdout: {error}"))),
    }
}

/// How long a reader that stands still, such as a pager, may hold up who tells something.
const READER_WAIT_MS: i32 = 100;
/// Bytes that a pipe takes without a wait when it takes any (`PIPE_BUF` of Linux).
const PIECE_BYTES: usize = 4096;

/// Tells people something beside what was asked for: a line on stderr.
pub(crate) fn note(text: impl Display) {
    tell(io::stderr().lock(), format!("{text}\n").as_bytes());
}

/// Writes what nobody may depend on. Nothing that is told ends or stops the program that tells it:
/// what cannot be written, or is not read, is left out.
pub(crate) fn tell(mut target: impl Write + AsFd, bytes: &[u8]) {
    for piece in bytes.chunks(PIECE_BYTES) {
        let written = is_read(target.as_fd()) && target.write_all(piece).is_ok();
        if !written || target.flush().is_err() {
            return;
        }
    }
}

/// Whether a write goes on at once, or soon. Once it did not, nobody waits until it does again.
#[allow(unsafe_code, reason = "there is no safe call that asks whether a write would wait")]
fn is_read(file: BorrowedFd<'_>) -> bool {
    static STANDS_STILL: AtomicBool = AtomicBool::new(false);
    let wait_ms = if STANDS_STILL.load(Ordering::Relaxed) { 0 } else { READER_WAIT_MS };
    let mut asked = libc::pollfd { fd: file.as_raw_fd(), events: libc::POLLOUT, revents: 0 };
    // SAFETY: the pointer is to one entry, as is said, which outlives the call.
    let ready = unsafe { libc::poll(&raw mut asked, 1, wait_ms) };
    STANDS_STILL.store(ready == 0, Ordering::Relaxed);
    ready != 0
}

/// Shows on a terminal how far something is, in this form.
pub(crate) fn progress(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    ProgressBar::new(0).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

pub(crate) fn line(text: &str) -> Result<()> {
    write(format!("{}\n", text.trim_end_matches('\n')).as_bytes())
}

pub(crate) fn json(value: &Value) -> Result<()> {
    line(&format!("{value:#}"))
}

/// A value in JSON: text as `value`; bytes that are none as `value_hex`.
pub(crate) fn value_json(value: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(value) {
        Ok(text) => ("value", text.to_owned()),
        Err(_) => ("value_hex", hex(value)),
    }
}

pub(crate) fn print_receipt(out: Output, done: &str, key: &str, receipt: &Receipt) -> Result<()> {
    out.print(|| answer_json(key, None, receipt), || receipt_text(done, receipt))
}

/// An answer with the fields that it has in HTTP.
pub(crate) fn answer_json(key: &str, value: Option<(&str, String)>, receipt: &Receipt) -> Value {
    let mut body = json!(receipt);
    body["key"] = key.into();
    if let Some((name, text)) = value {
        body[name] = text.into();
    }
    body
}

/// A receipt in one line, with what is not as usual.
pub(crate) fn receipt_text(done: &str, receipt: &Receipt) -> String {
    let version = if receipt.version.is_empty() { "none" } else { &receipt.version };
    let held = match (&receipt.consistency, &receipt.leader) {
        (None, _) => quorum_text(receipt),
        // Groups of strong keyspaces decide by their majorities.
        (Some(consistency), None) => consistency.clone(),
        (Some(consistency), Some(leader)) => format!("{consistency}, led by {leader}"),
    };
    let fewer = if receipt.under_replicated { ", fewer members than replicas wanted" } else { "" };
    let ends = |end| format!(", expires at {end} ms of Unix time");
    let ends = receipt.expires_at_ms.map(ends).unwrap_or_default();
    format!("{done}: version {version}, {held}{ends}{fewer}")
}

/// The part of that line about the replicas of a quorum keyspace.
fn quorum_text(receipt: &Receipt) -> String {
    let Receipt { acknowledged, replicas, required, .. } = receipt;
    let mut text = format!("{} of {replicas} replicas ({required} required)", acknowledged.len());
    let mut add = |what: &str, nodes: &[String]| {
        if !nodes.is_empty() {
            text.push_str(&format!(", {what} {}", nodes.join(" ")));
        }
    };
    add("hinted for", &receipt.hinted);
    add("sloppy: fallbacks", &receipt.fallbacks);
    add("repaired", &receipt.repaired);
    for unseen in &receipt.unseen {
        // Versions of quorum keyspaces are compared as text.
        let fate = if *unseen < receipt.version { "replaced" } else { "was replaced by" };
        text.push_str(&format!(", {fate} concurrent version {unseen}"));
    }
    if let Some(siblings) = receipt.siblings.filter(|siblings| *siblings > 1) {
        text.push_str(&format!(", one of {siblings} siblings"));
    }
    text
}

/// A table without borders. Columns with a `>` before their header are aligned right.
pub(crate) fn table(header: &[&str], rows: Vec<Vec<String>>) -> String {
    let mut table = Table::new();
    let names: Vec<&str> = header.iter().map(|name| name.trim_start_matches('>')).collect();
    table.load_style(presets::NOTHING).set_header(names).add_rows(rows);
    for (index, name) in header.iter().enumerate() {
        if let Some(column) = table.column_mut(index) {
            column.set_padding((0, 2));
            if name.starts_with('>') {
                column.set_cell_alignment(CellAlignment::Right);
            }
        }
    }
    table.trim_fmt()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_nobody_reads_holds_nobody_up() {
        let (reader, writer) = io::pipe().expect("a pipe");
        tell(&writer, b"read");
        tell(&writer, &vec![b'x'; 1 << 20]);
        tell(&writer, b"left out");
        drop(reader);
        tell(&writer, b"nobody is there any more");
        tell(std::fs::File::open("/dev/null").expect("opened to read"), b"refused");
    }

    #[test]
    fn tables_are_plain_columns() {
        let rows = vec![vec!["a".into(), "1".into()], vec!["bcd".into(), "20".into()]];
        let text = table(&["NAME", ">COUNT"], rows);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(lines, ["NAME  COUNT", "a         1", "bcd      20"]);
    }

    fn receipt() -> Receipt {
        Receipt {
            version: "01-02".into(),
            required: 2,
            replicas: 3,
            acknowledged: vec!["a".into(), "b".into()],
            hinted: vec!["c".into()],
            ..Receipt::default()
        }
    }

    #[test]
    fn a_receipt_tells_in_one_line_what_held() {
        let text = receipt_text("written", &receipt());
        assert_eq!(text, "written: version 01-02, 2 of 3 replicas (2 required), hinted for c");
    }

    #[test]
    fn a_receipt_tells_when_the_value_ends() {
        let ending = Receipt { expires_at_ms: Some(1_767_225_630_000), ..receipt() };
        let text = receipt_text("written", &ending);
        assert!(text.ends_with("for c, expires at 1767225630000 ms of Unix time"), "{text}");
        assert_eq!(answer_json("k", None, &ending)["expires_at_ms"], 1_767_225_630_000_u64);
        assert_eq!(answer_json("k", None, &receipt()).get("expires_at_ms"), None);
    }

    #[test]
    fn a_receipt_tells_of_concurrent_versions() {
        let unseen = vec!["01-01".into(), "01-03".into()];
        let met = Receipt { unseen, ..receipt() };
        let text = receipt_text("written", &met);
        assert!(text.contains(", replaced concurrent version 01-01, was replaced by"), "{text}");
        assert!(text.ends_with("was replaced by concurrent version 01-03"), "{text}");
        assert_eq!(answer_json("k", None, &met)["unseen"], json!(["01-01", "01-03"]));
        assert_eq!(answer_json("k", None, &receipt()).get("unseen"), None);
    }

    #[test]
    fn a_receipt_of_a_strong_keyspace_tells_its_promise_and_its_leader() {
        let consistency = Some("linearizable".into());
        let leader = Some("a".into());
        let strong = Receipt { version: "01-02".into(), consistency, leader, ..receipt() };
        let text = receipt_text("written", &strong);
        assert_eq!(text, "written: version 01-02, linearizable, led by a");
        let body = answer_json("k", None, &strong);
        assert_eq!((&body["consistency"], &body["leader"]), (&json!("linearizable"), &json!("a")));
        assert_eq!(answer_json("k", None, &receipt()).get("leader"), None);
    }

    #[test]
    fn json_has_the_fields_of_http_answers() {
        let body = answer_json("k", Some(value_json(b"v")), &receipt());
        assert_eq!(body["key"], "k");
        assert_eq!(body["value"], "v");
        assert_eq!(body["version"], "01-02");
        assert_eq!(body["hinted"], json!(["c"]));
        assert_eq!(body["under_replicated"], false);
        let nothing = answer_json("k", None, &Receipt::default());
        assert_eq!((&nothing["version"], nothing.get("value")), (&Value::Null, None));
    }

    #[test]
    fn bytes_that_are_no_text_are_shown_in_hexadecimal() {
        assert_eq!(value_json(&[0xff, 0x01]), ("value_hex", "ff01".to_owned()));
    }
}
