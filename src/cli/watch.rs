//! The `watch` command, which streams the changes to a keyspace, one line per change.

use std::time::Duration;

use coterie_client::{ChangeBatch, ClientError, WatchEvent, WatchStream};
use coterie_node::config::units::parse_duration;
use serde_json::{Value, json};

use crate::cli::connection::ClusterEndpoints;
use crate::cli::failure::{ActionContext, CliExitCode, Failure, Result};
use crate::cli::key_arg::decode_key;
use crate::cli::output::{self, value_json_field};
use crate::cli::row_format::{add_exact_counters, fields_json, format_entry, key_value_json};
use crate::cli::signal::StopSignals;

/// The delay before a watch is resumed again after no node has served it.
const RETRY_DELAY: Duration = Duration::from_secs(1);

#[derive(Debug, clap::Args)]
pub(crate) struct WatchArgs {
    /// The keyspace to watch. A quorum keyspace must have a change feed.
    #[arg(short, long, value_name = "NAME")]
    keyspace: String,
    /// Watch only this key [default: all keys].
    #[arg(conflicts_with = "prefix")]
    key: Option<String>,
    /// Watch only keys with this prefix.
    #[arg(short, long)]
    prefix: Option<String>,
    /// Decode the key or --prefix from hexadecimal, such as ff00.
    #[arg(long)]
    hex_key: bool,
    /// Resume from the token printed by an earlier watch.
    #[arg(long, value_name = "TOKEN")]
    from: Option<String>,
    /// Print the current values first, and then their changes. Ignored with --from.
    #[arg(long)]
    snapshot: bool,
    /// Start this long ago in the keyspace's change feed, such as 20m. Ignored with --from.
    #[arg(long, value_name = "DURATION", value_parser = parse_duration, conflicts_with = "snapshot")]
    since: Option<Duration>,
    /// Print one JSON object per line. Same as --output json.
    #[arg(long)]
    pub(super) json: bool,
}

/// Prints changes until the process is interrupted or the watch fails permanently.
pub(crate) async fn run_watch(cluster: &ClusterEndpoints, args: WatchArgs) -> Result<()> {
    let mut signals = StopSignals::new()?;
    let keyspace = cluster.client()?.keyspace(args.keyspace);
    let mut watch = keyspace.watch().resume_from(args.from).since(args.since);
    if let Some(key) = args.key {
        watch = watch.key(decode_key(&key, args.hex_key)?.as_bytes());
    } else if let Some(prefix) = args.prefix {
        watch = watch.prefix(decode_key(&prefix, args.hex_key)?.as_bytes());
    }
    if args.snapshot {
        watch = watch.snapshot();
    }
    let started = tokio::select! { biased;
        _ = signals.recv() => return Ok(()),
        started = watch.send() => started,
    };
    let mut stream = started.map_err(Failure::from_read)?;
    let mut lines = match output::is_json() {
        true => format!("{}\n", json!({ "event": "created", "token": stream.token() })),
        false => String::new(),
    };
    loop {
        // A slow consumer must not block the runtime, which responds to the node's pings.
        let write = tokio::task::spawn_blocking(move || output::try_write_stdout(lines.as_bytes()));
        if !write.await.or_cannot("write to stdout")?? {
            return Ok(());
        }
        let changes = tokio::select! { biased;
            _ = signals.recv() => {
                print_resume_hint(&stream);
                return Ok(());
            }
            changes = next_batch(&mut stream) => changes,
        };
        lines = match changes {
            Ok(changes) => {
                warn_if_stalled(&changes);
                format_change_batch(&changes, output::is_json())
            }
            Err(error) => {
                // Print the hint on how to resume the watch, unless the error is `WatchLost`. That
                // error means that the changes after the watch's token are no longer retained, so
                // resuming is impossible.
                if !matches!(error, ClientError::WatchLost { .. }) {
                    print_resume_hint(&stream);
                }
                return Err(Failure::from_read(error));
            }
        };
    }
}

/// Waits for the next batch, for however long the cluster is unavailable.
async fn next_batch(stream: &mut WatchStream) -> Result<ChangeBatch, ClientError> {
    let mut has_warned = false;
    loop {
        match stream.next().await {
            Err(error) if is_outage(&error) => {
                if !std::mem::replace(&mut has_warned, true) {
                    output::print_diagnostic(format_args!(
                        "warning: no node can serve the watch, retrying until one can: {error}"
                    ));
                }
                tokio::time::sleep(RETRY_DELAY).await;
            }
            result => {
                if has_warned && result.is_ok() {
                    output::print_diagnostic("the watch has resumed");
                }
                return result;
            }
        }
    }
}

fn is_outage(error: &ClientError) -> bool {
    !matches!(error, ClientError::HandshakeFailed { .. })
        && Failure::from_read(error.clone()).exit == CliExitCode::Unavailable
}

/// Prints the `--from` token with which an interrupted watch can be resumed.
fn print_resume_hint(stream: &WatchStream) {
    match stream.token() {
        "" => output::print_diagnostic(
            "interrupted during the snapshot; discard the output and run the command again",
        ),
        token => output::print_diagnostic(format_args!("interrupted; resume with --from {token}")),
    }
}

fn warn_if_stalled(changes: &ChangeBatch) {
    let count = changes.stalled_partitions;
    if count > 0 {
        output::print_diagnostic(format_args!(
            "warning: {count} partitions are waiting for an unreachable replica; see `coterie status`"
        ));
    }
}

/// Formats one line per event. JSON output ends with a progress line that contains the resume
/// token, or with a `snapshot_complete` line that does.
fn format_change_batch(changes: &ChangeBatch, as_json: bool) -> String {
    let ChangeBatch { events, token, completes_snapshot, is_partial, .. } = changes;
    if !as_json {
        return events.iter().map(|event| format!("{}\n", format_watch_event(event))).collect();
    }
    let kind = if *completes_snapshot { "snapshot_complete" } else { "progress" };
    let mut progress = json!({ "event": kind, "token": token });
    if *is_partial {
        progress["partial"] = true.into();
    }
    if let Some(mark) = &changes.mark {
        progress["mark"] = mark.as_str().into();
        progress["stalled_partitions"] = changes.stalled_partitions.into();
    }
    let lines = events.iter().map(watch_event_to_json).chain([progress]);
    lines.map(|line| format!("{line}\n")).collect()
}

fn event_kind(event: &WatchEvent) -> &'static str {
    if event.value.is_some() { "put" } else { "delete" }
}

fn format_watch_event(event: &WatchEvent) -> String {
    let kind = if event.is_expired { "expire" } else { event_kind(event) };
    let record = (!event.fields.is_empty()).then(|| fields_json(&event.fields).to_string());
    let value = record.as_ref().map(String::as_bytes).or(event.value.as_deref());
    let entry = format_entry(&event.key_bytes, value, event.collection.as_ref());
    format!("{kind}\t{entry}")
}

/// Converts a watch event to a JSON object with the same fields as the HTTP API uses.
fn watch_event_to_json(event: &WatchEvent) -> Value {
    let has_value =
        event.collection.is_none() && event.fields.is_empty() && event.siblings.is_empty();
    let value = event.value.as_deref().filter(|_| has_value);
    let mut body = key_value_json(&event.key_bytes, &event.version, value);
    if let Some(collection) = &event.collection {
        body["collection"] = json!(collection);
    }
    if !event.fields.is_empty() {
        body["fields"] = fields_json(&event.fields);
        add_exact_counters(&mut body, &event.fields);
    }
    if !event.siblings.is_empty() {
        let siblings = event.siblings.iter().map(|value| value_json_field(value));
        body["siblings"] = siblings.map(|(name, text)| json!({ name: text })).collect();
    }
    if !event.elements.is_empty() {
        body["elements"] = json!(event.elements);
    }
    if let Some(context) = &event.context {
        body["context"] = context.as_str().into();
    }
    if let Some(expires_at_ms) = event.expires_at_ms {
        body["expires_at_ms"] = expires_at_ms.into();
    }
    body["time_ms"] = event.time_ms.into();
    body["event"] = event_kind(event).into();
    for (name, is_set) in [("expired", event.is_expired), ("snapshot", event.is_snapshot)] {
        if is_set {
            body[name] = true.into();
        }
    }
    body
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_client::Field;

    use super::*;

    fn sample_event(value: Option<&'static [u8]>) -> WatchEvent {
        let mut event = WatchEvent::default();
        event.key_bytes = Bytes::from_static(b"a\tb");
        event.value = value.map(Bytes::from_static);
        event.version = "01-02".to_owned();
        event.time_ms = 7;
        event
    }

    fn sample_batch(events: Vec<WatchEvent>) -> ChangeBatch {
        let mut batch = ChangeBatch::default();
        batch.events = events;
        batch.token = "t".to_owned();
        batch
    }

    #[test]
    fn watch_event_is_escaped_to_one_line() {
        assert_eq!(format_watch_event(&sample_event(Some(b"v\nw"))), "put\ta\\tb\tv\\nw");
        assert_eq!(format_watch_event(&sample_event(Some(b"\xff"))), "put\ta\\tb\t0xff");
        assert_eq!(format_watch_event(&sample_event(None)), "delete\ta\\tb");
        let mut expired = sample_event(None);
        expired.is_expired = true;
        assert_eq!(format_watch_event(&expired), "expire\ta\\tb");
        assert_eq!(watch_event_to_json(&expired)["expired"], true);
    }

    #[test]
    fn record_event_shows_its_fields_instead_of_a_value() {
        let mut event = sample_event(Some(b""));
        event.fields.insert("n".to_owned(), Field::Counter(2));
        event.context = Some("c".to_owned());
        assert_eq!(format_watch_event(&event), "put\ta\\tb\t{\"n\":2}");
        let expected = json!({
            "event": "put", "key": "a\tb", "version": "01-02", "fields": { "n": 2 }, "context": "c",
            "time_ms": 7,
        });
        assert_eq!(watch_event_to_json(&event), expected);
    }

    #[test]
    fn json_output_includes_resume_token() {
        let events = vec![sample_event(Some(b"v")), sample_event(None)];
        let lines = format_change_batch(&sample_batch(events), true);
        let lines: Vec<Value> =
            lines.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
        let expected = [
            json!({ "event": "put", "key": "a\tb", "value": "v", "version": "01-02", "time_ms": 7 }),
            json!({ "event": "delete", "key": "a\tb", "version": "01-02", "time_ms": 7 }),
            json!({ "event": "progress", "token": "t" }),
        ];
        assert_eq!(lines, expected);
        let empty = sample_batch(Vec::new());
        assert_eq!(format_change_batch(&empty, false), "");
    }
}
