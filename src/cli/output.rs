//! Output formatting for the CLI: tables, JSON, notes on stderr and progress bars.
//!
//! Keys, values and names can contain anything, so the functions that write escape terminal
//! controls, and commands need not. Results are escaped only on a terminal, so that pipes and files
//! receive the exact bytes. Diagnostics are always escaped.

use std::fmt::Display;
use std::io::{self, IsTerminal, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{LazyLock, OnceLock};

use comfy_table::{CellAlignment, Table, presets};
use coterie_client::Receipt;
use coterie_core::text::{escape_line, escape_lines};
use coterie_core::types::{Key, hex};
use coterie_node::config::units::{human_count, human_size, human_timestamp};
use coterie_proto::v1::{Consistency, KeyspaceReport, Level};
use indicatif::{ProgressBar, ProgressStyle};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use serde_json::{Value, json};

use crate::cli::failure::{Failure, Result};

/// The output format.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum)]
pub(crate) enum OutputFormat {
    /// Human-readable text.
    #[default]
    Table,
    /// JSON, for scripts.
    Json,
}

/// Builds a JSON object from the listed fields of a struct, followed by extra `"name": value`
/// pairs.
///
/// For example, `fields!(response => failed, "name": name)` produces `{"failed": response.failed,
/// "name": name}`.
macro_rules! fields {
    ($of:expr => $($field:ident)* $(, $name:literal: $value:expr)* $(,)?) => {
        serde_json::json!({ $(stringify!($field): $of.$field,)* $($name: $value,)* })
    };
}
pub(crate) use fields;

/// Formats a list of items as a table with one row per item.
///
/// Each column is given as a header (see [`format_table`]), followed by either a field of the item
/// or an expression in parentheses. For example: `columns!(nodes, node => "NODE" name, "ZONE"
/// (or_dash(&node.zone)))`.
macro_rules! columns {
    (@ $of:ident $field:ident) => { $of.$field.to_string() };
    (@ $of:ident ($made:expr)) => { $made.to_string() };
    ($items:expr, $of:ident => $($header:literal $cell:tt),* $(,)?) => {{
        let rows = IntoIterator::into_iter($items);
        let rows = rows.map(|$of| vec![$($crate::cli::output::columns!(@ $of $cell)),*]);
        $crate::cli::output::format_table(&[$($header),*], rows.collect())
    }};
}
pub(crate) use columns;

/// Maps `items` to a JSON array.
pub(crate) fn json_array<T>(items: &[T], json: impl Fn(&T) -> Value) -> Value {
    items.iter().map(json).collect()
}

/// The format that `--output` selects. Like stdout, it is the same for the whole process.
static FORMAT: OnceLock<OutputFormat> = OnceLock::new();

/// Sets the output format. Called once, before the command runs.
pub(crate) fn init_format(format: OutputFormat) {
    FORMAT.get_or_init(|| format);
}

pub(crate) fn is_json() -> bool {
    FORMAT.get() == Some(&OutputFormat::Json)
}

/// Prints a command's result to stdout, as `json` or as `text`.
pub(crate) fn print_result(json: Value, text: impl AsRef<str>) -> Result<()> {
    if is_json() { print_json(&json) } else { print_line(text.as_ref()) }
}

static STDOUT_IS_TERMINAL: LazyLock<bool> = LazyLock::new(|| io::stdout().is_terminal());

/// Prepares text for one line of a result. On a terminal, it escapes line feeds too, which could
/// otherwise forge a row or a message.
pub(crate) fn inline(text: &str) -> String {
    if *STDOUT_IS_TERMINAL { escape_line(text) } else { text.to_owned() }
}

/// Writes bytes to stdout. A broken pipe is not an error.
pub(crate) fn write_stdout(bytes: &[u8]) -> Result<()> {
    try_write_stdout(bytes).map(|_| ())
}

/// Writes bytes to stdout. Returns `false` on a broken pipe, so that the caller can stop producing
/// output.
pub(crate) fn try_write_stdout(bytes: &[u8]) -> Result<bool> {
    match *STDOUT_IS_TERMINAL {
        true => try_write_unescaped(escape_lines(bytes).as_bytes()),
        false => try_write_unescaped(bytes),
    }
}

/// Like [`try_write_stdout`], for output with colors or cursor movements. All other text in it must
/// come from [`inline`] or [`format_table`].
pub(crate) fn try_write_unescaped(bytes: &[u8]) -> Result<bool> {
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(false),
        Err(error) => Err(Failure::from_message(format!("cannot write to stdout: {error}"))),
    }
}

/// How long a write of log or diagnostic output waits for a stalled reader, such as a pager, before
/// the output is dropped.
const READER_WAIT: Timespec = Timespec { tv_sec: 0, tv_nsec: 100_000_000 };
/// The number of bytes that a writable pipe accepts without blocking.
const CHUNK_BYTES: usize = libc::PIPE_BUF;

/// Writes a diagnostic line to stderr.
pub(crate) fn print_diagnostic(text: impl Display) {
    write_best_effort(io::stderr().lock(), (escape_line(&text.to_string()) + "\n").as_bytes());
}

/// Writes informational output on a best-effort basis.
///
/// A node must not fail or hang because of its logs, so the remaining bytes are dropped if a write
/// fails or the reader stalls.
pub(crate) fn write_best_effort(mut target: impl Write + AsFd, bytes: &[u8]) {
    for chunk in escape_lines(bytes).as_bytes().chunks(CHUNK_BYTES) {
        let written = wait_until_writable(target.as_fd()) && target.write_all(chunk).is_ok();
        if !written || target.flush().is_err() {
            return;
        }
    }
}

/// Returns whether `file` becomes writable within [`READER_WAIT`].
///
/// After a call has timed out, later calls check without waiting. Waiting resumes once a call finds
/// that the file is writable. A stalled reader therefore delays the process only once.
fn wait_until_writable(file: BorrowedFd<'_>) -> bool {
    static STALLED: AtomicBool = AtomicBool::new(false);
    let wait = if STALLED.load(Ordering::Relaxed) { Timespec::default() } else { READER_WAIT };
    let timed_out = poll(&mut [PollFd::new(&file, PollFlags::OUT)], Some(&wait)) == Ok(0);
    STALLED.store(timed_out, Ordering::Relaxed);
    !timed_out
}

/// Creates a progress bar from an `indicatif` template. It is drawn only on a terminal.
pub(crate) fn new_progress_bar(template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template);
    ProgressBar::new(0).with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Prints `text` to stdout, ending it with exactly one newline.
pub(crate) fn print_line(text: &str) -> Result<()> {
    write_stdout(format!("{}\n", text.trim_end_matches('\n')).as_bytes())
}

/// Pretty-prints `value` to stdout.
pub(crate) fn print_json(value: &Value) -> Result<()> {
    print_line(&format!("{value:#}"))
}

/// Returns the name and contents of the JSON field that holds a stored value: `value` and the text
/// if the bytes are UTF-8, or `value_hex` and hex digits otherwise.
pub(crate) fn value_json_field(value: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(value) {
        Ok(text) => ("value", text.to_owned()),
        Err(_) => ("value_hex", hex(value)),
    }
}

/// Like [`value_json_field`], for a key. The field is `key` or `key_hex`.
pub(crate) fn key_json_field(key: &[u8]) -> (&'static str, String) {
    match std::str::from_utf8(key) {
        Ok(text) => ("key", text.to_owned()),
        Err(_) => ("key_hex", hex(key)),
    }
}

/// Builds the JSON output for a single-key request. The fields are the same as in the HTTP API.
///
/// `value` is the name and contents of the JSON field that holds the key's value, if there is one.
pub(crate) fn key_response_json(
    key: &Key,
    value: Option<(&str, String)>,
    receipt: &Receipt,
) -> Value {
    let mut body = json!(receipt);
    let (name, text) = key_json_field(key.as_bytes());
    body[name] = text.into();
    if let Some((name, text)) = value {
        body[name] = text.into();
    }
    body
}

/// Formats a receipt (the node's report of how a request was served) as one line. The line contains
/// `summary`, the version, the consistency guarantee that was met, and details such as the expiry
/// time or under-replication.
pub(crate) fn format_receipt(summary: &str, receipt: &Receipt) -> String {
    let version = if receipt.version.is_empty() { "none" } else { &receipt.version };
    let guarantee = match (receipt.consistency(), &receipt.leader) {
        (Consistency::Unspecified, _) => format_quorum_details(receipt),
        // Only receipts from strong keyspaces have a consistency level. Strong keyspaces always use
        // a Raft majority, so print the consistency level instead of replica counts.
        (consistency, None) => consistency.to_string(),
        (consistency, Some(leader)) => format!("{consistency}, leader {leader}"),
    };
    let under_replicated = if receipt.under_replicated { ", under-replicated" } else { "" };
    let expiry = |expires_at_ms| format!(", expires at {}", human_timestamp(expires_at_ms));
    let expiry = receipt.expires_at_ms.map(expiry).unwrap_or_default();
    format!("{summary}: version {version}, {guarantee}{expiry}{under_replicated}")
}

/// Formats the replica details of a receipt from a quorum keyspace.
fn format_quorum_details(receipt: &Receipt) -> String {
    let Receipt { acknowledged, replicas, required, .. } = receipt;
    let mut text = format!("{} of {replicas} replicas ({required} required)", acknowledged.len());
    // The counts alone do not show that a level counted replicas by region.
    match (receipt.level(), &receipt.region) {
        (Level::Unspecified, Some(region)) => text.push_str(&format!(", in region {region}")),
        (level, Some(region)) => text.push_str(&format!(", {level} in region {region}")),
        (level @ Level::EachQuorum, None) => text.push_str(&format!(", {level}")),
        (_, None) => {}
    }
    let mut add = |label: &str, nodes: &[String]| {
        if !nodes.is_empty() {
            text.push_str(&format!(", {label} {}", nodes.join(" ")));
        }
    };
    add("hinted for", &receipt.hinted);
    add("sloppy: fallbacks", &receipt.fallbacks);
    add("repaired", &receipt.repaired);
    for unseen in &receipt.unseen {
        // `unseen` is the version of another write that was concurrent with the write in this
        // receipt. Of two concurrent writes, the one with the higher version wins. Versions in
        // quorum keyspaces sort lexicographically, so the strings can be compared directly.
        let relation = if *unseen < receipt.version { "replaced" } else { "was replaced by" };
        text.push_str(&format!(", {relation} concurrent version {unseen}"));
    }
    if let Some(siblings) = receipt.siblings.filter(|siblings| *siblings > 1) {
        text.push_str(&format!(", one of {siblings} siblings"));
    }
    text
}

/// Formats a number with a noun that has a regular plural, such as "1 byte" or "2 bytes".
pub(crate) fn format_count<N: Display + PartialEq + From<u8>>(number: N, noun: &str) -> String {
    let suffix = if number == N::from(1) { "" } else { "s" };
    format!("{number} {noun}{suffix}")
}

/// Formats a keyspace's number of keys, or a dash if no replica has reported it.
pub(crate) fn format_key_count(keyspace: &KeyspaceReport) -> String {
    if keyspace.partitions == 0 { "-".to_owned() } else { human_count(keyspace.key_count as f64) }
}

/// Formats a keyspace's size, or a dash if no replica has reported it.
pub(crate) fn format_data_size(keyspace: &KeyspaceReport) -> String {
    if keyspace.partitions == 0 { "-".to_owned() } else { human_size(keyspace.data_bytes) }
}

/// Formats a borderless table. A header that starts with `>` right-aligns its column. A header that
/// starts with `?` hides its column if every cell is `-`.
pub(crate) fn format_table(header: &[&str], mut rows: Vec<Vec<String>>) -> String {
    let mut header = header.to_vec();
    for index in (0..header.len()).rev() {
        let Some(name) = header[index].strip_prefix('?') else { continue };
        header[index] = name;
        if rows.iter().all(|row| row[index] == "-") {
            header.remove(index);
            for row in &mut rows {
                row.remove(index);
            }
        }
    }
    let rows = rows.iter().map(|row| row.iter().map(|cell| inline(cell)).collect::<Vec<_>>());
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
    fn best_effort_write_does_not_block_on_stalled_reader() {
        let (reader, writer) = io::pipe().expect("a pipe");
        write_best_effort(&writer, b"read");
        write_best_effort(&writer, &vec![b'x'; 1 << 20]);
        write_best_effort(&writer, b"dropped");
        drop(reader);
        write_best_effort(&writer, b"broken pipe");
        write_best_effort(
            std::fs::File::open("/dev/null").expect("opened read-only"),
            b"write fails",
        );
    }

    #[test]
    fn table_is_formatted_as_columns_without_borders() {
        let rows = vec![vec!["a".into(), "1".into()], vec!["bcd".into(), "20".into()]];
        let text = format_table(&["NAME", ">COUNT"], rows);
        let lines: Vec<&str> = text.lines().map(str::trim_end).collect();
        assert_eq!(lines, ["NAME  COUNT", "a         1", "bcd      20"]);
    }

    fn sample_receipt() -> Receipt {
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
    fn receipt_is_formatted_as_one_line() {
        let text = format_receipt("written", &sample_receipt());
        assert_eq!(text, "written: version 01-02, 2 of 3 replicas (2 required), hinted for c");
    }

    #[test]
    fn receipt_shows_expiry() {
        let expiring = Receipt { expires_at_ms: Some(1_767_225_630_000), ..sample_receipt() };
        let text = format_receipt("written", &expiring);
        assert!(text.ends_with("for c, expires at 2026-01-01T00:00:30Z"), "{text}");
        assert_eq!(
            key_response_json(&Key::from("k"), None, &expiring)["expires_at_ms"],
            1_767_225_630_000_u64
        );
        assert_eq!(
            key_response_json(&Key::from("k"), None, &sample_receipt()).get("expires_at_ms"),
            None
        );
    }

    #[test]
    fn receipt_shows_concurrent_versions() {
        let unseen = vec!["01-01".into(), "01-03".into()];
        let conflicting = Receipt { unseen, ..sample_receipt() };
        let text = format_receipt("written", &conflicting);
        assert!(text.contains(", replaced concurrent version 01-01, was replaced by"), "{text}");
        assert!(text.ends_with("was replaced by concurrent version 01-03"), "{text}");
        assert_eq!(
            key_response_json(&Key::from("k"), None, &conflicting)["unseen"],
            json!(["01-01", "01-03"])
        );
        assert_eq!(key_response_json(&Key::from("k"), None, &sample_receipt()).get("unseen"), None);
    }

    #[test]
    fn receipt_from_strong_keyspace_shows_consistency_and_leader() {
        let consistency = Consistency::Linearizable.into();
        let leader = Some("a".into());
        let strong = Receipt { version: "01-02".into(), consistency, leader, ..sample_receipt() };
        let text = format_receipt("written", &strong);
        assert_eq!(text, "written: version 01-02, linearizable, leader a");
        let body = key_response_json(&Key::from("k"), None, &strong);
        assert_eq!((&body["consistency"], &body["leader"]), (&json!("linearizable"), &json!("a")));
        assert_eq!(key_response_json(&Key::from("k"), None, &sample_receipt()).get("leader"), None);
    }

    #[test]
    fn json_output_matches_http_api_response() {
        let body =
            key_response_json(&Key::from("k"), Some(value_json_field(b"v")), &sample_receipt());
        assert_eq!(body["key"], "k");
        assert_eq!(body["value"], "v");
        assert_eq!(body["version"], "01-02");
        assert_eq!(body["hinted"], json!(["c"]));
        assert_eq!(body["under_replicated"], false);
        let empty = key_response_json(&Key::from("k"), None, &Receipt::default());
        assert_eq!((&empty["version"], empty.get("value")), (&Value::Null, None));
    }

    #[test]
    fn optional_column_is_shown_only_if_it_has_a_value() {
        let table = |cell: &str| format_table(&["?A", "B"], vec![vec![cell.into(), "b".into()]]);
        assert_eq!(table("a"), "A  B\na  b");
        assert_eq!(table("-"), "B\nb");
    }

    #[test]
    fn binary_value_is_hex_encoded() {
        assert_eq!(value_json_field(&[0xff, 0x01]), ("value_hex", "ff01".to_owned()));
    }
}
