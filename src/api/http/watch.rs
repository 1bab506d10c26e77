//! `GET /v1/{keyspace}?watch=true` and `GET /v1/{keyspace}/{key}?watch=true`: what changes, one
//! JSON object on each line, for as long as the client reads.

use std::convert::Infallible;
use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{Method, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use serde::Serialize;

use crate::api::http::reply::{HttpError, ValueBody};
use crate::api::http::uri;
use crate::api::kv::events;
use crate::api::{error, rights};
use crate::net::budget::ByteBudget;
use crate::node::service::Node;
use crate::node::service::watch::{LostPosition, News, Watch, WatchMessage};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::types::Key;

/// One JSON object on each line.
const LINES: &str = "application/x-ndjson";

/// A watch that goes on, and the budget of unread answers.
type Watching = Option<(Watch, Arc<ByteBudget>)>;

/// Watches one key, or without one the keys that begin with what the query says.
pub(crate) async fn watch(
    node: &Node,
    parts: &Parts,
    keyspace: String,
    key: Option<Key>,
) -> Result<Response, HttpError> {
    let asked = uri::watch(&parts.uri, key)?;
    let keyspace = Some(Arc::from(keyspace));
    let caller = rights::caller(&parts.extensions);
    let options = RequestOptions { keyspace, caller, ..Default::default() };
    if parts.method == Method::HEAD {
        let problem = "goes with GET: a HEAD has no lines".to_owned();
        return Err(RequestError::Invalid { field: "watch", problem }.into());
    }
    let watch = node.watch(asked, options).await?;
    let headers = [(header::CONTENT_TYPE, LINES), (header::CACHE_CONTROL, "no-store")];
    let created = line(&Line::Created { token: watch.token() });
    let following = stream::unfold(Some((watch, Arc::clone(&node.clients.pending))), next_line);
    let lines = stream::once(async { created }).chain(following);
    Ok((headers, Body::from_stream(lines.map(Ok::<_, Infallible>))).into_response())
}

/// The next line of a watch. Where unread answers leave no room for it, the watch ends instead,
/// with the token from which its client can go on.
async fn next_line(watching: Watching) -> Option<(Bytes, Watching)> {
    let (mut watch, budget) = watching?;
    let token = watch.token();
    let next = line(&Line::of(watch.next().await?));
    if budget.admits(next.len()) {
        return Some((next, Some((watch, budget))));
    }
    let news = News::Ended(error::unsent(true, budget.bytes_max));
    Some((line(&Line::of(WatchMessage { news, token })), None))
}

fn line(line: &Line) -> Bytes {
    let mut text = serde_json::to_vec(line).expect("invariant: a line has only text for map keys");
    text.push(b'\n');
    text.into()
}

#[derive(Serialize)]
#[serde(tag = "type", rename_all = "lowercase")]
enum Line {
    Created { token: String },
    Changes { events: Vec<EventBody>, token: String },
    Progress { token: String },
    Lost { partition: u16, position: u64, oldest: u64, token: String, error: String },
    Ended { error: String, code: &'static str, token: String },
}

#[derive(Serialize)]
struct EventBody {
    event: &'static str,
    key: String,
    #[serde(flatten)]
    value: Option<ValueBody>,
    version: String,
}

impl Line {
    fn of(message: WatchMessage) -> Line {
        let WatchMessage { news, token } = message;
        match news {
            News::Changes(changes) => {
                let events = events(changes).map(|(key, value, version)| {
                    let event = if value.is_some() { "put" } else { "delete" };
                    EventBody { event, key, value: value.map(ValueBody::from), version }
                });
                Line::Changes { events: events.collect(), token }
            }
            News::Progress => Line::Progress { token },
            News::Lost(LostPosition { partition, position, oldest }) => {
                let partition = partition.0;
                let position = position.0;
                let oldest = oldest.0;
                let error = format!(
                    "what changed in partition {partition} between {position} and {oldest} is not \
                     kept any more; list the keys, and watch anew without a token"
                );
                Line::Lost { partition, position, oldest, token, error }
            }
            News::Ended(error) => {
                Line::Ended { error: error.to_string(), code: error.code(), token }
            }
        }
    }
}
