//! Watches over HTTP: `GET /v1/kv/{keyspace}?watch=true` and `GET /v1/kv/{keyspace}/{key}?watch=true`.
//!
//! Changes are streamed as newline-delimited JSON until the client disconnects.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{HeaderName, Method, header};
use axum::response::IntoResponse;
use bytes::Bytes;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::types::{Key, hex};
use coterie_net::budget::ByteBudget;
use coterie_net::connections::ConnectionState;
use coterie_node::frontend::admission::memory_budget_exhausted_error;
use coterie_node::service::Node;
use coterie_node::service::watch::{LostWatchPosition, Watch, WatchMessage, WatchUpdate};
use coterie_proto::v1;
use futures_util::{StreamExt, stream};
use serde::Serialize;
use utoipa::ToSchema;

use crate::auth;
use crate::codec::ToProto;
use crate::http::openapi::proto;
use crate::http::record::{RecordBody, fields_to_json};
use crate::http::reply::{HttpResult, ValueBody};
use crate::http::uri;
use crate::kv::{FlatEvent, QuorumEventDetails, format_mark};

/// Media type of newline-delimited JSON.
const NDJSON: &str = "application/x-ndjson";

/// Controls whether nginx collects a response in its buffers before it forwards it.
const PROXY_BUFFERING: HeaderName = HeaderName::from_static("x-accel-buffering");

/// The state of a watch response stream. It holds the active watch and the memory budget for unsent
/// responses, and becomes `None` once the stream has ended.
type WatchStreamState = Option<(Watch, Arc<ByteBudget>)>;

/// Watches `key` or, if it is `None`, all keys with the prefix given in the query.
pub(crate) async fn handle_watch_request(
    node: &Node,
    parts: &Parts,
    keyspace: String,
    key: Option<Key>,
) -> HttpResult {
    let request = uri::parse_watch_query(&parts.uri, key)?;
    let keyspace = Some(Arc::from(keyspace));
    let caller = auth::caller_from_extensions(&parts.extensions);
    let options = RequestOptions { keyspace, caller, ..Default::default() };
    if parts.method == Method::HEAD {
        let problem =
            "a watch request requires GET, because a HEAD response has no body".to_owned();
        return Err(RequestError::Invalid { field: "watch", problem }.into());
    }
    let mut watch = node.watches.watch(request, options).await?;
    if let Some(connection) = parts.extensions.get::<Arc<ConnectionState>>() {
        watch.set_connection(Arc::clone(connection));
    }
    let headers = [
        (header::CONTENT_TYPE, NDJSON),
        (header::CACHE_CONTROL, "no-store"),
        (PROXY_BUFFERING, "no"),
    ];
    let start_time_ms = watch.start_time_ms();
    let created =
        encode_json_line(&WatchLine::Created { token: watch.resume_token(), start_time_ms });
    let budget = watch.budget();
    let updates = stream::unfold(Some((watch, Arc::clone(&budget))), next_watch_line);
    let lines = stream::once(async { created }).chain(updates);
    Ok((headers, Extension(budget), Body::from_stream(lines.map(Ok::<_, Infallible>)))
        .into_response())
}

/// Waits for the next message of a watch and returns it as a line of JSON, together with the
/// stream's new state.
///
/// If the line does not fit in the memory budget for unsent responses, the watch ends with an error
/// and a token from which the client can resume.
async fn next_watch_line(state: WatchStreamState) -> Option<(Bytes, WatchStreamState)> {
    let (mut watch, budget) = state?;
    // Take the resume token before fetching the next message. If that message is dropped for
    // exceeding the budget, a client that resumes from this token still receives it.
    let token = watch.resume_token();
    let next = encode_json_line(&WatchLine::from_message(watch.next().await?));
    // JSON escaping can make a single value larger than the whole budget. The watch could never get
    // past such a line, so any line is sent as long as half of the budget is free.
    if budget.admit_message(next.len().min(budget.max_bytes / 2)) {
        return Some((next, Some((watch, budget))));
    }
    let error = memory_budget_exhausted_error(budget.max_bytes);
    Some((encode_json_line(&WatchLine::from_error(&error, token)), None))
}

fn encode_json_line(value: &WatchLine) -> Bytes {
    let mut text =
        serde_json::to_vec(value).expect("invariant: a watch line always serializes to JSON");
    text.push(b'\n');
    text.into()
}

/// One line of the newline-delimited JSON response to a watch. To resume the watch after a line,
/// pass its `token` as the `from` parameter.
#[derive(Serialize, ToSchema)]
#[serde(tag = "type", rename_all = "lowercase")]
pub(crate) enum WatchLine {
    /// The first line: the watch has started.
    #[schema(title = "WatchCreated")]
    Created {
        token: String,
        /// The Unix time in milliseconds at which a watch with `since` starts.
        #[serde(skip_serializing_if = "Option::is_none")]
        start_time_ms: Option<u64>,
    },
    /// Keys have changed. A line without events only keeps the stream open.
    #[schema(title = "WatchChanges")]
    Changes {
        events: Vec<EventBody>,
        token: String,
        /// Present and true if the events so far include only a part of a transaction's changes in
        /// one shard, because those changes exceed 1 MiB. The rest follows in later lines.
        #[serde(skip_serializing_if = "Option::is_none")]
        partial: Option<bool>,
    },
    /// The events so far add up to the complete, current data. Sent once if `snapshot=true`.
    #[serde(rename = "snapshot_complete")]
    #[schema(title = "WatchSnapshotComplete")]
    SnapshotComplete { token: String },
    /// The replicas have confirmed the progress of the watch. Sent about every ten seconds.
    #[schema(title = "WatchProgress")]
    Progress {
        token: String,
        /// Quorum keyspaces only. A consumer can forget a deleted key whose version is lower.
        #[serde(skip_serializing_if = "Option::is_none")]
        mark: Option<String>,
        /// Quorum keyspaces only. The number of partitions that wait for an unreachable replica.
        #[serde(skip_serializing_if = "Option::is_none")]
        stalled_partitions: Option<u32>,
    },
    /// The last line: the changes of `shard` between `position` and `oldest` are no longer
    /// retained, or its change feed does not reach back to `since`. Start a new watch with `snapshot=true`.
    #[schema(title = "WatchLost")]
    Lost { shard: u16, position: u64, oldest: u64, token: String, error: String },
    /// The last line: the watch has ended with an error.
    #[schema(title = "WatchEnded")]
    Ended { error: String, code: &'static str, token: String },
}

/// One change to a watched key.
#[derive(Serialize, ToSchema)]
#[schema(as = WatchEvent)]
pub(crate) struct EventBody {
    /// `put` or `delete`. A `put` includes the new value, or the type and length of a collection.
    event: &'static str,
    /// The key, if it is UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key: Option<String>,
    /// The key in hexadecimal, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    key_hex: Option<String>,
    #[serde(flatten)]
    value: Option<ValueBody>,
    /// Present instead of a value if the key holds a collection.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<proto::Collection>)]
    collection: Option<v1::Collection>,
    #[serde(flatten)]
    fields: Option<RecordBody>,
    /// The elements of a set in a record keyspace.
    #[serde(skip_serializing_if = "Option::is_none")]
    elements: Option<Vec<String>>,
    /// Present instead of a value if the key has several siblings.
    #[serde(skip_serializing_if = "Option::is_none")]
    siblings: Option<Vec<ValueBody>>,
    /// The causal context, in a siblings or record keyspace.
    #[serde(skip_serializing_if = "Option::is_none")]
    context: Option<String>,
    /// When the key expires, in Unix milliseconds. Quorum keyspaces only.
    #[serde(skip_serializing_if = "Option::is_none")]
    expires_at_ms: Option<u64>,
    /// The version of the change. The versions of a key are ordered as strings.
    version: String,
    /// When the change was made, in Unix milliseconds of the cluster's time.
    time_ms: u64,
    /// Present and true if the key was deleted because its TTL expired.
    #[serde(skip_serializing_if = "Option::is_none")]
    expired: Option<bool>,
    /// Present and true if the event is part of the initial snapshot.
    #[serde(skip_serializing_if = "Option::is_none")]
    snapshot: Option<bool>,
}

impl From<FlatEvent> for EventBody {
    fn from(event: FlatEvent) -> EventBody {
        let time_ms = event.time_ms();
        let FlatEvent { key, value, version, is_expired, is_snapshot, quorum } = event;
        let QuorumEventDetails { context, expires_at, siblings, elements } = quorum;
        let siblings: Vec<ValueBody> = siblings.into_iter().map(ValueBody::from).collect();
        let text = str::from_utf8(key.as_bytes()).ok();
        EventBody {
            event: if value.exists() { "put" } else { "delete" },
            key: text.map(str::to_owned),
            key_hex: text.is_none().then(|| hex(key.as_bytes())),
            value: value.bytes.filter(|_| siblings.is_empty()).map(ValueBody::from),
            collection: value.collection.to_proto(),
            fields: value.fields.map(fields_to_json),
            elements: (!elements.is_empty()).then_some(elements),
            siblings: (!siblings.is_empty()).then_some(siblings),
            context,
            expires_at_ms: expires_at.map(|expiry| expiry.0),
            version: version.to_string(),
            time_ms,
            expired: is_expired.then_some(true),
            snapshot: is_snapshot.then_some(true),
        }
    }
}

impl WatchLine {
    fn from_error(error: &RequestError, token: String) -> WatchLine {
        WatchLine::Ended { error: error.to_string(), code: error.code(), token }
    }

    fn from_message(message: WatchMessage) -> WatchLine {
        let WatchMessage { update: kind, token, is_partial } = message;
        let changes = |events: Vec<FlatEvent>, token| {
            let events = events.into_iter().map(EventBody::from).collect();
            WatchLine::Changes { events, token, partial: is_partial.then_some(true) }
        };
        match kind {
            WatchUpdate::Changes(entries) => changes(FlatEvent::from_changes(entries), token),
            WatchUpdate::Snapshot(rows) => changes(FlatEvent::from_snapshot(rows), token),
            WatchUpdate::Rows(events) => changes(FlatEvent::from_quorum(events), token),
            WatchUpdate::SnapshotComplete => WatchLine::SnapshotComplete { token },
            WatchUpdate::Progress => {
                WatchLine::Progress { token, mark: None, stalled_partitions: None }
            }
            WatchUpdate::QuorumProgress(progress) => WatchLine::Progress {
                token,
                mark: Some(format_mark(progress)),
                stalled_partitions: Some(progress.stalled_partitions),
            },
            WatchUpdate::Lost(loss) => {
                let LostWatchPosition { partition, position, oldest } = loss.position();
                let shard = partition.0;
                let error = format!(
                    "the watch cannot continue: {loss}; start a new watch with snapshot=true and \
                     without a resume token"
                );
                WatchLine::Lost { shard, position: position.0, oldest: oldest.0, token, error }
            }
            WatchUpdate::Ended(error) => WatchLine::from_error(&error, token),
        }
    }
}
