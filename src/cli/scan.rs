//! `scan`, `export` and `watch`: the keys of a keyspace, all pages one after the other, and what
//! changes in a strong one, as it does. All print line by line. `import` writes what `export` has
//! printed.

use std::io::BufRead;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::{Value, json};

use crate::cli::connection::Cluster;
use crate::cli::data::KeyspaceArg;
use crate::cli::failure::{Effect, Failure, Result};
use crate::cli::output::{self, Output, value_json};
use crate::cli::signal::StopSignals;
use crate::client::{Changes, ClientError, Event, Keyspace, Level, Row, Watching};
use crate::node::context::env::{Env, Machine};
use crate::types::from_hex;

const PAGE_ROWS: u32 = 1000;

#[derive(Debug, clap::Args)]
pub(crate) struct ScanArgs {
    #[command(flatten)]
    of: ExportArgs,
    /// So many keys at most; all unless it is said.
    #[arg(short, long, value_name = "COUNT", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,
    /// Leave values out.
    #[arg(long)]
    keys_only: bool,
    /// One JSON object on each line; the same as --output json.
    #[arg(long)]
    json: bool,
    /// Go on behind this cursor, which an interrupted scan has told.
    #[arg(long, value_name = "CURSOR")]
    cursor: Option<String>,
    /// Of a quorum keyspace: replicas that must answer: one, quorum or all.
    #[arg(long)]
    level: Option<Level>,
}

#[derive(Debug, clap::Args)]
pub(crate) struct ExportArgs {
    #[command(flatten)]
    keyspace: KeyspaceArg,
    /// Only keys that begin with this.
    #[arg(short, long, default_value = "", hide_default_value = true)]
    prefix: String,
}

pub(crate) async fn export(cluster: &Cluster, of: ExportArgs) -> Result<()> {
    let limit = None;
    let cursor = None;
    let level = None;
    let args = ScanArgs { of, limit, keys_only: false, json: true, cursor, level };
    scan(cluster, args, Output::Json).await
}

/// Prints page after page as it comes.
pub(crate) async fn scan(cluster: &Cluster, args: ScanArgs, out: Output) -> Result<()> {
    let out = if args.json { Output::Json } else { out };
    let mut left = args.limit.unwrap_or(u64::MAX);
    let mut cursor = args.cursor;
    let mut conflicts = 0;
    let keyspace = cluster.client()?.keyspace(args.of.keyspace.name);
    loop {
        let limit = u32::try_from(left).unwrap_or(PAGE_ROWS).min(PAGE_ROWS);
        let list = keyspace.list().prefix(args.of.prefix.as_str()).limit(limit).level(args.level);
        let page = list.keys_only(args.keys_only).cursor(cursor.clone()).await;
        let page = page.map_err(|error| {
            if let Some(cursor) = &cursor {
                output::note(format_args!("interrupted; go on with --cursor {cursor}"));
            }
            Failure::of_client(error, Effect::Reads)
        })?;
        conflicts += page.rows.iter().filter(|row| row.siblings > 1).count();
        let line = |row: &Row| match out {
            Output::Json => format!("{}\n", row_json(row)),
            Output::Table => format!("{}\n", row_text(&row.key, row.value.as_deref())),
        };
        let lines: String = page.rows.iter().map(line).collect();
        let is_read = output::write_while_read(lines.as_bytes())?;
        left = left.saturating_sub(page.rows.len() as u64);
        cursor = page.cursor;
        if left == 0 || cursor.is_none() || !is_read {
            break;
        }
    }
    if conflicts > 0 {
        let which = "of which one is shown; get shows them all";
        output::note(format_args!("note: {conflicts} keys have siblings, {which}"));
    }
    Ok(())
}

/// A text whose control characters are escaped, so that it stays on its line and nothing in it
/// moves the cursor of a terminal.
fn escaped(text: &str) -> String {
    let one = |char: char| match char {
        '\\' => "\\\\".to_owned(),
        char if char.is_control() => char.escape_default().to_string(),
        char => char.to_string(),
    };
    text.chars().map(one).collect()
}

/// The key alone, or with its value behind a tab.
fn row_text(key: &str, value: Option<&[u8]>) -> String {
    let key = escaped(key);
    match value.map(value_json) {
        None => key,
        Some(("value", text)) => format!("{key}\t{}", escaped(&text)),
        Some((_, digits)) => format!("{key}\t0x{digits}"),
    }
}

/// A row with the fields that it has in HTTP.
fn row_json(row: &Row) -> Value {
    let mut body = keyed_json(&row.key, &row.version, row.value.as_deref());
    if row.siblings > 1 {
        body["siblings"] = row.siblings.into();
    }
    if let Some(expires_at_ms) = row.expires_at_ms {
        body["expires_at_ms"] = expires_at_ms.into();
    }
    if row.is_set {
        body["is_set"] = true.into();
    }
    body
}

fn keyed_json(key: &str, version: &str, value: Option<&[u8]>) -> Value {
    let mut body = json!({ "key": key, "version": version });
    if let Some((name, text)) = value.map(value_json) {
        body[name] = text.into();
    }
    body
}

/// Keys that are written at once.
const KEYS_AT_ONCE: usize = 128;

/// A line that `coterie export` has printed. A field that is not known is refused: it may be a
/// value whose name is misspelt.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Line {
    key: String,
    value: Option<String>,
    /// A value that is no text.
    value_hex: Option<String>,
    expires_at_ms: Option<u64>,
    /// Of a strong keyspace: whether the value is a set.
    #[serde(default)]
    is_set: bool,
    /// For readers, as are the siblings.
    #[serde(rename = "version")]
    _version: Option<IgnoredAny>,
    #[serde(rename = "siblings")]
    _siblings: Option<IgnoredAny>,
}

/// Writes what stdin has, each key as its keyspace merges. A second time it changes nothing.
pub(crate) async fn import(cluster: &Cluster, of: KeyspaceArg, out: Output) -> Result<()> {
    let client = cluster.client()?;
    let written = |error| Failure::of_client(error, Effect::Writes);
    let name = if of.name.is_empty() { "default".to_owned() } else { of.name };
    let all = client.admin().list_keyspaces().await.map_err(written)?;
    let known = all.into_iter().find(|it| it.name == name);
    let missing = || Failure::usage(format!("there is no keyspace {name:?}: create it first"));
    let merge = known.ok_or_else(missing)?.merge;
    let keyspace = client.keyspace(&name);
    let mut lines = std::io::stdin().lock().lines();
    let mut count = 0;
    loop {
        let mut batch = Vec::new();
        for line in lines.by_ref().take(KEYS_AT_ONCE) {
            count += 1;
            let line = line.map_err(Failure::cannot("read stdin"))?;
            let wrong = |problem: String| Failure::usage(format!("line {count}: {problem}"));
            let (line, value) = Line::read(&line).map_err(wrong)?;
            batch.push(write_back(&keyspace, &merge, line, value));
        }
        if batch.is_empty() {
            return out.print(|| json!({ "keys": count }), || format!("wrote {count} keys"));
        }
        try_join_all(batch).await.map_err(written)?;
    }
}

async fn write_back(
    keyspace: &Keyspace,
    merge: &str,
    Line { key, expires_at_ms, is_set, .. }: Line,
    value: Bytes,
) -> Result<(), ClientError> {
    let wrong = |right: &str| ClientError::invalid("value", format!("of {key:?} is not {right}"));
    let elements = || -> Result<Vec<String>, ClientError> {
        let right = r#"a list of texts, as in "value":"[\"a\",\"b\"]""#;
        serde_json::from_slice(&value).map_err(|_| wrong(right))
    };
    let life = expires_at_ms.map(|end| end.saturating_sub(Machine::new().wall_ms()));
    if life == Some(0) {
        return Ok(());
    }
    match merge {
        "counter" => {
            let number = |value: &Bytes| std::str::from_utf8(value).ok()?.parse::<i64>().ok();
            let total = number(&value).ok_or_else(|| wrong("a number"))?;
            let present = keyspace.get(&key).await?.and_then(|it| number(&it.bytes));
            if present == Some(total) {
                return Ok(());
            }
            let by = total.checked_sub(present.unwrap_or(0)).ok_or_else(|| wrong("in reach"))?;
            keyspace.increment(&key, by).await.map(drop)
        }
        "set" => keyspace.update_set(&key).insert(elements()?).await.map(drop),
        _ if is_set => {
            let anew = keyspace.transact().delete(&key).insert(&key, elements()?);
            anew.expires_at_ms(&key, expires_at_ms).await.map(drop)
        }
        _ => {
            // What is there is replaced, and does not become a sibling.
            let context = match merge {
                "siblings" => keyspace.get(&key).await?.and_then(|it| it.receipt.context),
                _ => None,
            };
            let put = keyspace.put(&key, value).ttl(life.map(Duration::from_millis));
            put.context(context.unwrap_or_default()).await.map(drop)
        }
    }
}

impl Line {
    /// Reads a line, and the bytes of its value.
    fn read(text: &str) -> Result<(Line, Bytes), String> {
        // Each line is read by itself, so its number is not the one that the parser tells.
        let told = |error: serde_json::Error| error.to_string().replace(" at line 1 ", " at ");
        let line: Line = serde_json::from_str(text).map_err(told)?;
        let value: Bytes = match (&line.value, &line.value_hex) {
            (Some(text), None) => text.clone().into(),
            (None, Some(digits)) => from_hex(digits)
                .ok_or_else(|| format!("value_hex of {:?} is not hexadecimal", line.key))?
                .into(),
            (None, None) => return Err("missing field `value` or `value_hex`".to_owned()),
            (Some(_), Some(_)) => return Err("has both `value` and `value_hex`".to_owned()),
        };
        Ok((line, value))
    }
}

#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// The keyspace, whose mode must be strong.
    #[arg(value_name = "KEYSPACE")]
    watched_keyspace: String,
    /// One key; without it, and without --prefix, all keys.
    #[arg(conflicts_with = "prefix")]
    key: Option<String>,
    /// Only keys that begin with this.
    #[arg(short, long)]
    prefix: Option<String>,
    /// Go on behind what an earlier watch has told, by the token that it ended with.
    #[arg(long, value_name = "TOKEN")]
    from: Option<String>,
    /// One JSON object on each line; the same as --output json.
    #[arg(long)]
    json: bool,
}

/// Prints changes until it is stopped, or the watch is lost.
pub(crate) async fn watch(cluster: &Cluster, args: WatchArgs, out: Output) -> Result<()> {
    let out = if args.json { Output::Json } else { out };
    let mut signals = StopSignals::new()?;
    let mut watch = cluster.client()?.keyspace(args.watched_keyspace).watch().from(args.from);
    if let Some(key) = args.key {
        watch = watch.key(key);
    } else if let Some(prefix) = args.prefix {
        watch = watch.prefix(prefix);
    }
    let begun = tokio::select! { biased;
        _ = signals.recv() => return Ok(()),
        begun = watch.send() => begun,
    };
    let mut watching = begun.map_err(|error| Failure::of_client(error, Effect::Reads))?;
    let mut lines = match out {
        Output::Json => format!("{}\n", json!({ "event": "created", "token": watching.token() })),
        Output::Table => String::new(),
    };
    loop {
        if !output::write_while_read(lines.as_bytes())? {
            return Ok(());
        }
        let changes = tokio::select! { biased;
            _ = signals.recv() => {
                say_where_to_go_on(&watching);
                return Ok(());
            }
            changes = watching.next() => changes,
        };
        lines = match changes {
            Ok(changes) => lines_of(&changes, out),
            Err(error) => {
                if !matches!(error, ClientError::WatchLost { .. }) {
                    say_where_to_go_on(&watching);
                }
                return Err(Failure::of_client(error, Effect::Reads));
            }
        };
    }
}

fn say_where_to_go_on(watching: &Watching) {
    output::note(format_args!("interrupted; go on with --from {}", watching.token()));
}

/// A line for each change; for programs also one that says how far the watch has come by them.
fn lines_of(changes: &Changes, out: Output) -> String {
    let Changes { events, token } = changes;
    match out {
        Output::Table => events.iter().map(|event| format!("{}\n", event_text(event))).collect(),
        Output::Json => {
            let progress = json!({ "event": "progress", "token": token });
            let lines = events.iter().map(event_json).chain([progress]);
            lines.map(|line| format!("{line}\n")).collect()
        }
    }
}

fn kind(event: &Event) -> &'static str {
    if event.value.is_some() { "put" } else { "delete" }
}

fn event_text(event: &Event) -> String {
    format!("{}\t{}", kind(event), row_text(&event.key, event.value.as_deref()))
}

/// A change with the fields that it has in HTTP.
fn event_json(event: &Event) -> Value {
    let mut body = keyed_json(&event.key, &event.version, event.value.as_deref());
    body["event"] = kind(event).into();
    body
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn row(value: Option<&'static [u8]>) -> Row {
        let value = value.map(Bytes::from_static);
        Row {
            key: "a\tb".to_owned(),
            value,
            version: "01-02".to_owned(),
            expires_at_ms: None,
            siblings: 1,
            is_set: false,
        }
    }

    #[derive(clap::Parser)]
    struct Arguments {
        #[command(flatten)]
        scan: ScanArgs,
    }

    #[test]
    fn a_limit_is_one_at_least() {
        let parse = |line: &str| Arguments::try_parse_from(line.split(' ')).map(|line| line.scan);
        let args = parse("scan -k orders --prefix user: --limit 10 --keys-only --json");
        assert_eq!(args.expect("parses").limit, Some(10));
        assert!(parse("scan --limit 0").is_err());
    }

    #[test]
    fn a_row_is_one_line() {
        let text = |value| row_text("a\tb", value);
        assert_eq!(text(None), "a\\tb");
        assert_eq!(text(Some(b"x\ny\\")), "a\\tb\tx\\ny\\\\");
        assert_eq!(text(Some(&[0xff, 1])), "a\\tb\t0xff01");
    }

    #[test]
    fn json_has_the_fields_of_http_rows() {
        let expected = json!({ "key": "a\tb", "value": "v", "version": "01-02" });
        assert_eq!(row_json(&row(Some(b"v"))), expected);
        let ending = Row { expires_at_ms: Some(9), ..row(Some(&[0xff])) };
        let several = Row { siblings: 2, ..row(Some(b"v")) };
        assert_eq!(row_json(&several)["siblings"], 2);
        let told = row_json(&ending);
        let hex = json!("ff");
        assert_eq!((&told["value_hex"], &told["expires_at_ms"]), (&hex, &json!(9)));
    }

    #[test]
    fn a_line_without_a_value_is_refused_and_empties_no_key() {
        for (line, expected) in [
            (r#"{"key":"k","value":""}"#, Ok("")),
            (r#"{"key":"k","value_hex":"76"}"#, Ok("v")),
            (r#"{"key":"k","value":"v","version":"1-2","siblings":2,"expires_at_ms":3}"#, Ok("v")),
            (r#"{"key":"k","version":"1-2"}"#, Err("missing field `value` or `value_hex`")),
            (r#"{"key":"k","value":null}"#, Err("missing field `value`")),
            (r#"{"key":"k","Value":"v"}"#, Err("unknown field `Value`")),
            (r#"{"value":"v"}"#, Err("missing field `key` at column")),
            (r#"{"key":"k","value":"v","value_hex":"76"}"#, Err("both")),
            (r#"{"key":"k","value_hex":"7"}"#, Err("not hexadecimal")),
        ] {
            match (Line::read(line), expected) {
                (Ok((_, value)), Ok(expected)) => assert_eq!(value, expected, "{line}"),
                (Err(error), Err(expected)) => assert!(error.contains(expected), "{line}: {error}"),
                (read, _) => panic!("{line}: {read:?}"),
            }
        }
    }

    fn event(value: Option<&'static [u8]>) -> Event {
        let value = value.map(Bytes::from_static);
        Event { key: "a\tb".to_owned(), value, version: "01-02".to_owned() }
    }

    #[test]
    fn a_change_is_a_line_whatever_is_in_it() {
        assert_eq!(event_text(&event(Some(b"v\nw"))), "put\ta\\tb\tv\\nw");
        assert_eq!(event_text(&event(Some(b"\xff"))), "put\ta\\tb\t0xff");
        assert_eq!(event_text(&event(None)), "delete\ta\\tb");
    }

    #[test]
    fn programs_hear_how_far_the_watch_has_come() {
        let events = vec![event(Some(b"v")), event(None)];
        let lines = lines_of(&Changes { events, token: "t".to_owned() }, Output::Json);
        let lines: Vec<Value> =
            lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        let expected = [
            json!({ "event": "put", "key": "a\tb", "value": "v", "version": "01-02" }),
            json!({ "event": "delete", "key": "a\tb", "version": "01-02" }),
            json!({ "event": "progress", "token": "t" }),
        ];
        assert_eq!(lines, expected);
        let nothing = Changes { events: Vec::new(), token: "t".to_owned() };
        assert_eq!(lines_of(&nothing, Output::Table), "");
    }
}
