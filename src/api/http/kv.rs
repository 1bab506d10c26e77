//! `/kv/{key}` and `/v1/{keyspace}/{key}`: PUT, GET, HEAD and DELETE, and in a keyspace POST.

use std::mem::take;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::request::Parts;
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::Deserialize;

use crate::api::batch;
use crate::api::http::body::{self, Form, OCTET_STREAM};
use crate::api::http::reply::{self, HttpError};
use crate::api::http::uri::{self, Kind};
use crate::api::http::{condition, watch};
use crate::api::kv::{leader_address, leader_after};
use crate::api::rights;
use crate::codec::{self, Result, invalid};
use crate::node::service::Node;
use crate::protocol::group::command::Action;
use crate::protocol::group::reply::StepResult;
use crate::protocol::kv::{self, Operation, Receipt, Reply, RequestOptions};
use crate::protocol::system::keyspace::DEFAULT_NAME;
use crate::types::{Key, Version};

const METHODS: &str = "GET, HEAD, PUT, DELETE";
const METHODS_IN_KEYSPACE: &str = "GET, HEAD, PUT, DELETE, POST";

pub(crate) async fn serve(State(node): State<Arc<Node>>, request: Request) -> Response {
    let (parts, body) = request.into_parts();
    let in_keyspace = uri::names_keyspace(parts.uri.path());
    let served = match parts.method {
        Method::GET | Method::HEAD if uri::has(&parts.uri, uri::WATCH) => {
            watch(&node, &parts).await
        }
        Method::GET | Method::HEAD => get(&node, &parts).await,
        Method::PUT => put(&node, &parts, body).await,
        Method::DELETE => delete(&node, &parts).await,
        Method::POST if in_keyspace => post(&node, &parts, body).await,
        _ if in_keyspace => return reply::method_not_allowed(&parts.method, METHODS_IN_KEYSPACE),
        _ => return reply::method_not_allowed(&parts.method, METHODS),
    };
    served.unwrap_or_else(IntoResponse::into_response)
}

/// A change that a POST to a key asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Post {
    Append,
    GetAndSet,
    Increment,
    UpdateSet,
}

/// Each with its name in `op`, and what it takes besides.
const POSTS: [(&str, (Post, Kind)); 4] = [
    ("append", (Post::Append, Kind { name: "an append", takes: CHANGE })),
    ("get-and-set", (Post::GetAndSet, Kind { name: "get-and-set", takes: CHANGE })),
    ("increment", (Post::Increment, Kind { name: "an increment", takes: ADDITION })),
    ("update", (Post::UpdateSet, Kind { name: "an update of a set", takes: CHANGE })),
];
const CHANGE: &[&str] = &["op", "w", "level", "timeout", "sloppy", "context"];
const ADDITION: &[&str] = &["op", "by", "w", "level", "timeout", "sloppy", "context"];

/// The key that a request is about, and what its query and headers say.
struct Asked {
    name: String,
    query: uri::Asked,
}

impl Asked {
    fn of(kind: Kind, node: &Node, parts: &Parts) -> Result<Asked> {
        let place = uri::place(parts.uri.path())?;
        let query = uri::asked(kind, &parts.uri, node.limits())?;
        let options = condition::with_context(&parts.headers, query.options)?;
        let options = match kind {
            uri::READ => condition::of_read(&parts.headers, options)?,
            _ => condition::of_write(&parts.headers, options)?,
        };
        let keyspace = place.keyspace.map(Arc::from);
        let caller = rights::caller(&parts.extensions);
        let options = RequestOptions { keyspace, caller, ..options };
        Ok(Asked { name: place.key, query: uri::Asked { options, ..query } })
    }

    async fn ask(self, node: &Node, operation: Operation) -> Result<(String, Reply), HttpError> {
        let key = Key::from(self.name.as_str());
        let request = kv::Request { key, operation, options: self.query.options };
        Ok((self.name, ask(node, request).await?))
    }
}

async fn get(node: &Node, parts: &Parts) -> Result<Response, HttpError> {
    let asked = Asked::of(uri::READ, node, parts)?;
    let operation = Operation::Get { one: asked.query.one };
    let (name, reply) = asked.ask(node, operation).await?;
    let leader = leader_address(node, reply.receipt.leader);
    Ok(reply::with_leader(read_reply(&name, reply, &parts.headers)?, leader))
}

async fn watch(node: &Node, parts: &Parts) -> Result<Response, HttpError> {
    let place = uri::place(parts.uri.path())?;
    let keyspace = place.keyspace.unwrap_or_else(|| DEFAULT_NAME.to_owned());
    watch::watch(node, parts, keyspace, Some(Key::from(place.key))).await
}

async fn put(node: &Node, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let asked = Asked::of(uri::PUT, node, parts)?;
    let (value, text) = sent_value(node, parts, body).await?;
    let operation = Operation::Put { value, ttl: asked.query.ttl };
    let (name, done) = asked.ask(node, operation).await?;
    Ok(answer(node, &done, reply::Body { value: text, ..reply::Body::of(&name) }))
}

async fn delete(node: &Node, parts: &Parts) -> Result<Response, HttpError> {
    let asked = Asked::of(uri::WRITE, node, parts)?;
    let (name, done) = asked.ask(node, Operation::Delete).await?;
    Ok(answer(node, &done, reply::Body::of(&name)))
}

async fn post(node: &Node, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let (post, kind) = *uri::posted(&parts.uri, &POSTS)?;
    let asked = Asked::of(kind, node, parts)?;
    let operation = match post {
        Post::Increment => {
            if !body::read(&parts.headers, body, node.limits()).await?.is_empty() {
                let right = "is not empty; an increment says by=5 in its query";
                return Err(invalid("body", right).into());
            }
            Operation::Increment { by: asked.query.by }
        }
        Post::UpdateSet => {
            let body = body::read_transaction(&parts.headers, body, node.limits()).await?;
            let right = r#"send {"add":["a"],"remove":["b"]}, or one of the two"#;
            let UpdateBody { add, remove } = body::parse(&body, right)?;
            batch::elements(add, remove, node.limits())?
        }
        Post::Append | Post::GetAndSet => {
            let (value, _) = sent_value(node, parts, body).await?;
            let adds = post == Post::Append;
            let action = if adds { Action::Append(value) } else { Action::GetAndSet(value) };
            Operation::Transact(vec![(Key::from(asked.name.as_str()), action)])
        }
    };
    let asked_for = operation.clone();
    let (name, mut done) = asked.ask(node, operation).await?;
    if post == Post::GetAndSet {
        let step = done.steps.pop().unwrap_or_default();
        return Ok(led(node, &done, replaced(&name, step, &done.receipt, &parts.headers)));
    }
    let body = told(&asked_for, &name, &mut done);
    Ok(answer(node, &done, body))
}

/// The answer to an operation in JSON, its receipt aside.
pub(crate) fn told<'a>(operation: &Operation, key: &'a str, done: &mut Reply) -> reply::Body<'a> {
    let body = reply::Body::of(key);
    let elements = matches!(operation, Operation::Get { .. }).then(|| done.elements());
    match (operation, done.value.take()) {
        (Operation::Get { .. } | Operation::Exists, None) => reply::Body::absent(key),
        (Operation::Get { .. }, Some(value)) => {
            let siblings = take(&mut done.siblings);
            let elements = elements.unwrap_or_default();
            let in_digits = |value: Bytes| reply::Body { former: value.into(), ..body };
            held(key, value, siblings, elements).unwrap_or_else(in_digits)
        }
        (Operation::Increment { .. }, _) => {
            reply::Body { value: Some(done.count.to_string()), ..body }
        }
        (Operation::UpdateSet(_), _) => reply::Body { size: Some(done.count), ..body },
        (Operation::Transact(steps), _) => match steps.as_slice() {
            [(_, Action::GetAndSet(_))] => former(key, done.steps.pop().unwrap_or_default()),
            _ => reply::Body { value_bytes: Some(done.value_bytes_after()), ..body },
        },
        (Operation::Exists | Operation::Put { .. } | Operation::Delete, _) => body,
    }
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct UpdateBody {
    #[serde(default)]
    pub(crate) add: Vec<String>,
    #[serde(default)]
    pub(crate) remove: Vec<String>,
}

/// The value in a request's body, also as text where it came as such.
async fn sent_value(node: &Node, parts: &Parts, body: Body) -> Result<(Bytes, Option<String>)> {
    let body = body::read(&parts.headers, body, node.limits()).await?;
    match Form::of_body(&parts.headers) {
        Form::Raw => Ok((body, None)),
        Form::Json => {
            let text = body::text(&body)?;
            Ok((Bytes::from(text.clone()), Some(text)))
        }
    }
}

/// The node's reply. An error names the leader that the request should have gone to.
pub(crate) async fn ask(node: &Node, request: kv::Request) -> Result<Reply, HttpError> {
    let key = request.key.clone();
    node.call(request).await.map_err(|error| {
        let address = leader_after(node, &key, &error);
        HttpError::from(error).with_leader(address)
    })
}

/// A response that names the leader of what was asked, if it has one.
pub(crate) fn led(node: &Node, done: &Reply, response: Response) -> Response {
    reply::with_leader(response, leader_address(node, done.receipt.leader))
}

fn answer(node: &Node, done: &Reply, body: reply::Body<'_>) -> Response {
    led(node, done, reply::answer(body, &done.receipt))
}

/// The reply to a read, in the form that the client accepts.
fn read_reply(key: &str, answer: Reply, headers: &HeaderMap) -> Result<Response, HttpError> {
    let elements = answer.elements();
    let Reply { value, siblings, receipt, .. } = answer;
    let Some(value) = value else { return Ok(reply::not_found(key, &receipt)) };
    if receipt.version.is_some_and(|version| is_known(version, headers)) {
        return Ok((StatusCode::NOT_MODIFIED, reply::receipt_headers(&receipt)).into_response());
    }
    // Several siblings have no raw form.
    if siblings.is_empty() && Form::accepted(headers) == Form::Raw {
        return Ok(raw_reply(value, &receipt));
    }
    let body = held(key, value, siblings, elements).map_err(|_| not_text())?;
    Ok(reply::answer(body, &receipt))
}

/// The content of a key in JSON; its one value untouched if that is no text.
fn held(
    key: &str,
    value: Bytes,
    siblings: Vec<Bytes>,
    elements: Vec<String>,
) -> Result<reply::Body<'_>, Bytes> {
    let body = reply::Body::of(key);
    if !siblings.is_empty() {
        let values = siblings.into_iter().map(reply::ValueBody::from).collect();
        return Ok(reply::Body { values: Some(values), ..body });
    }
    if !elements.is_empty() {
        return Ok(reply::Body { elements: Some(elements), ..body });
    }
    Ok(reply::Body { value: Some(codec::text_or_bytes(value)?), ..body })
}

/// The value that a key had before a write, in the form that the client accepts.
fn replaced(key: &str, step: StepResult, receipt: &Receipt, headers: &HeaderMap) -> Response {
    match (step.former, Form::accepted(headers)) {
        (Some(value), Form::Raw) => raw_reply(value, receipt),
        (value, _) => {
            let step = StepResult { former: value, ..step };
            former(key, step).with(receipt).into_response()
        }
    }
}

/// The former value in JSON, in hexadecimal if it is no text: it is nowhere else any more.
fn former(key: &str, step: StepResult) -> reply::Body<'_> {
    let former = step.former.map(Into::into).unwrap_or_default();
    reply::Body { existed: Some(step.existed), former, ..reply::Body::of(key) }
}

fn raw_reply(value: Bytes, receipt: &Receipt) -> Response {
    let content_type = [(header::CONTENT_TYPE, OCTET_STREAM)];
    (reply::receipt_headers(receipt), content_type, value).into_response()
}

fn not_text() -> HttpError {
    let message = format!("the value is not UTF-8 text; ask for it with Accept: {OCTET_STREAM}");
    HttpError::new(StatusCode::NOT_ACCEPTABLE, "not_text", message)
}

/// Whether the client has this version already, by `If-None-Match`.
fn is_known(version: Version, headers: &HeaderMap) -> bool {
    let tag = reply::etag(version);
    let values = headers.get_all(header::IF_NONE_MATCH).into_iter();
    values.filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(',')).any(|known| {
        let known = known.trim();
        known == "*" || known.strip_prefix("W/").unwrap_or(known) == tag
    })
}

#[cfg(test)]
mod tests;
