//! `POST /v1/{keyspace}?op=batch`: operations on keys, each with the answer that it would have by
//! itself. Those on one key follow one another, the others are done at once.

use std::sync::Arc;

use axum::body::Body;
use axum::http::request::Parts;
use axum::http::{StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::api::batch::{self, ReplyBudget};
use crate::api::http::condition::{self, SESSION};
use crate::api::http::reply::{CONTEXT, HttpError};
use crate::api::http::uri::{self, Kind};
use crate::api::http::{body, kv};
use crate::api::kv::batch_time;
use crate::api::{error, rights};
use crate::codec::{Result, invalid};
use crate::config::Limits;
use crate::node::service::Node;
use crate::proto::v1;
use crate::protocol::group::command::Action;
use crate::protocol::kv::{Operation, Reply, Request, RequestError, RequestOptions};
use crate::protocol::quorum::Outcome;
use crate::types::{Key, from_hex};

const BATCH: Kind = Kind { name: "a batch", takes: &["op", "level", "timeout"] };

/// Headers of a request for one key.
const OF_ONE_KEY: &[&str] = &["if-match", "if-none-match", SESSION, CONTEXT];

/// The advice for a body that cannot be read.
const RIGHT: &str = "send {\"operations\":[{\"op\":\"put\",\"key\":\"k\",\"value\":\"v\"}]}";

/// Characters of an operation, and of what is wrong with it, that its refusal repeats.
const SHOWN_CHARS_MAX: usize = 200;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct BatchBody {
    operations: Vec<Value>,
}

/// An operation, with the names that a request for its key has in its query and its body.
#[derive(Deserialize)]
#[serde(tag = "op", rename_all = "kebab-case", deny_unknown_fields)]
enum Sent {
    Get {
        key: String,
    },
    Exists {
        key: String,
    },
    Put {
        key: String,
        value: Option<String>,
        value_hex: Option<String>,
        ttl: Option<String>,
    },
    Delete {
        key: String,
    },
    Increment {
        key: String,
        by: Option<i64>,
    },
    Update {
        key: String,
        #[serde(default)]
        add: Vec<String>,
        #[serde(default)]
        remove: Vec<String>,
    },
    Append {
        key: String,
        value: Option<String>,
        value_hex: Option<String>,
    },
    GetAndSet {
        key: String,
        value: Option<String>,
        value_hex: Option<String>,
    },
}

impl Sent {
    /// The key, and what is to be done with it.
    fn read(self, limits: &Limits) -> Result<(String, Operation)> {
        let alone = |key: String, action| {
            let steps = vec![(Key::from(key.as_str()), action)];
            (key, Operation::Transact(steps))
        };
        Ok(match self {
            Sent::Get { key } => (key, Operation::Get { one: false }),
            Sent::Exists { key } => (key, Operation::Exists),
            Sent::Put { key, value, value_hex, ttl } => {
                let ttl = ttl.as_deref().map(uri::life).transpose()?;
                (key, Operation::Put { value: sent_bytes(value, value_hex)?, ttl })
            }
            Sent::Delete { key } => (key, Operation::Delete),
            Sent::Increment { key, by } => (key, Operation::Increment { by: by.unwrap_or(1) }),
            Sent::Update { key, add, remove } => (key, batch::elements(add, remove, limits)?),
            Sent::Append { key, value, value_hex } => {
                alone(key, Action::Append(sent_bytes(value, value_hex)?))
            }
            Sent::GetAndSet { key, value, value_hex } => {
                alone(key, Action::GetAndSet(sent_bytes(value, value_hex)?))
            }
        })
    }
}

/// The value that an operation has as text or in hexadecimal digits.
fn sent_bytes(text: Option<String>, digits: Option<String>) -> Result<Bytes> {
    match (text, digits) {
        (Some(text), None) => Ok(Bytes::from(text)),
        (None, Some(digits)) => {
            let value = from_hex(&digits).map(Bytes::from);
            value.ok_or_else(|| invalid("value_hex", "is not hexadecimal"))
        }
        _ => Err(invalid("value", "an operation that writes has one of value and value_hex")),
    }
}

/// The operations in a body with their keys. One that is not clear keeps all from being done.
fn operations(body: &[u8], limits: &Limits) -> Result<Vec<(String, Operation)>> {
    let BatchBody { operations } = body::parse(body, RIGHT)?;
    batch::admit("operations", operations.len(), limits)?;
    let read = |(place, sent): (usize, Value)| {
        let operation = match Sent::deserialize(&sent) {
            Ok(known) => known.read(limits).map_err(|error| error.to_string()),
            Err(error) => Err(error.to_string()),
        };
        operation.map_err(|problem| {
            let shown = |text: String| text.chars().take(SHOWN_CHARS_MAX).collect::<String>();
            let sent = shown(sent.to_string());
            let problem = shown(problem);
            invalid("operations", format!("[{place}] is {sent}: {problem}; {RIGHT}"))
        })
    };
    operations.into_iter().enumerate().map(read).collect()
}

pub(crate) async fn serve(node: &Node, parts: &Parts, body: Body) -> Result<Response, HttpError> {
    let kind = *uri::posted(&parts.uri, &[("batch", BATCH)])?;
    let keyspace = Some(Arc::from(uri::keyspace(parts.uri.path())?));
    let options = uri::asked(kind, &parts.uri, node.limits())?.options;
    condition::without(&parts.headers, OF_ONE_KEY, "a batch")?;
    let caller = rights::caller(&parts.extensions);
    let options = RequestOptions { keyspace, caller, ..options };
    let body = body::read_transaction(&parts.headers, body, node.limits()).await?;
    let mut keys = Vec::new();
    let mut items = Vec::new();
    for (key, operation) in operations(&body, node.limits())? {
        items.push(Request { key: Key::from(key.as_str()), operation, options: options.clone() });
        keys.push(key);
    }
    node.permit_batch(&options, items.iter().cloned())?;
    let budget = ReplyBudget::new(node.limits(), &node.clients.pending);
    let start = |item| answer(node, item, &budget);
    let reads: Vec<bool> = items.iter().map(is_read).collect();
    let when_cut_off = |place: usize| if reads[place] { Outcome::Failed } else { Outcome::Unknown };
    let time = batch_time(node, &options);
    let outputs = batch::run(&keys, items, time, when_cut_off, start).await;
    let late = |(output, key): (Result<String, v1::Error>, &String)| {
        output.unwrap_or_else(|late| refusal(key, StatusCode::GATEWAY_TIMEOUT, late))
    };
    let results: Vec<String> = outputs.into_iter().zip(&keys).map(late).collect();
    let body = format!("{{\"results\":[{}]}}", results.join(","));
    Ok(([(header::CONTENT_TYPE, "application/json")], body).into_response())
}

fn is_read(item: &Request) -> bool {
    matches!(item.operation, Operation::Get { .. } | Operation::Exists)
}

/// Has the node do one operation; the answer in JSON.
async fn answer(node: &Node, item: Request, budget: &ReplyBudget) -> String {
    let key = item.key.to_string();
    let operation = item.operation.clone();
    let is_read = is_read(&item);
    let tells_value = match &operation {
        Operation::Get { .. } => true,
        Operation::Transact(steps) => matches!(steps[..], [(_, Action::GetAndSet(_))]),
        _ => false,
    };
    let done = async {
        // What a write has replaced is told in any case: it is nowhere else any more.
        let _turn = if tells_value && !is_read { Some(budget.turn().await) } else { None };
        if tells_value {
            budget.check()?;
        }
        let mut reply = node.call(item).await?;
        let spent = if tells_value { budget.spend(value_bytes(&reply)) } else { Ok(()) };
        if is_read {
            spent?;
        }
        let body = kv::told(&operation, &key, &mut reply);
        let text = json(body.status(), body.with(&reply.receipt).0);
        match tells_value {
            true if is_read => budget.hold(text.len())?,
            true => budget.hold_anyway(text.len()),
            false => {}
        }
        Ok::<String, RequestError>(text)
    };
    let refused = |error| refusal(&key, error::statuses(&error).1, error::batch_error(&error));
    done.await.unwrap_or_else(refused)
}

fn value_bytes(reply: &Reply) -> usize {
    let former = reply.steps.iter().filter_map(|step| step.former.as_ref());
    reply.value.iter().chain(&reply.siblings).chain(former).map(Bytes::len).sum()
}

#[derive(Serialize)]
struct Answer<T> {
    status: u16,
    #[serde(flatten)]
    told: T,
}

fn json(status: StatusCode, told: impl Serialize) -> String {
    let answer = Answer { status: status.as_u16(), told };
    serde_json::to_string(&answer).expect("invariant: an answer has only text for map keys")
}

#[derive(Serialize)]
struct Refusal<'a> {
    error: String,
    code: String,
    outcome: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    retry_after_ms: Option<u64>,
    key: &'a str,
}

fn refusal(key: &str, status: StatusCode, error: v1::Error) -> String {
    let v1::Error { message, code, outcome, retry_after_ms } = error;
    json(status, Refusal { error: message, code, outcome, retry_after_ms, key })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::codec;

    fn read(body: &str) -> Result<Vec<(String, Operation)>> {
        operations(body.as_bytes(), &Limits::default())
    }

    #[test]
    fn every_operation_has_its_json() {
        let body = r#"{"operations":[
            {"op":"get","key":"a"},
            {"op":"exists","key":"b"},
            {"op":"put","key":"c","value":"ö"},
            {"op":"put","key":"d","value":"","ttl":"30m"},
            {"op":"delete","key":"e"},
            {"op":"increment","key":"f"},
            {"op":"increment","key":"g","by":-5},
            {"op":"update","key":"h","add":["x"]},
            {"op":"append","key":"i","value":"1"},
            {"op":"get-and-set","key":"j","value":"1"},
            {"op":"put","key":"k","value_hex":"ff00"},
            {"op":"append","key":"l","value_hex":"31"},
            {"op":"get-and-set","key":"m","value_hex":"31"}
        ]}"#;
        let put = |text: &'static str, minutes: Option<u64>| Operation::Put {
            value: Bytes::from(text),
            ttl: minutes.map(|minutes| std::time::Duration::from_secs(60 * minutes)),
        };
        let alone = |key, action| Operation::Transact(vec![(Key::from(key), action)]);
        let one = || Bytes::from_static(b"1");
        let expected = [
            ("a", Operation::Get { one: false }),
            ("b", Operation::Exists),
            ("c", put("ö", None)),
            ("d", put("", Some(30))),
            ("e", Operation::Delete),
            ("f", Operation::Increment { by: 1 }),
            ("g", Operation::Increment { by: -5 }),
            ("h", Operation::UpdateSet(codec::set_update(vec!["x".to_owned()], vec![]))),
            ("i", alone("i", Action::Append(one()))),
            ("j", alone("j", Action::GetAndSet(one()))),
            ("k", Operation::Put { value: Bytes::from_static(&[0xff, 0]), ttl: None }),
            ("l", alone("l", Action::Append(one()))),
            ("m", alone("m", Action::GetAndSet(one()))),
        ];
        let expected = expected.map(|(key, operation)| (key.to_owned(), operation)).to_vec();
        assert_eq!(read(body), Ok(expected));
    }

    #[test]
    fn what_is_not_clear_is_refused_with_its_place_and_what_was_sent() {
        let cases = [
            (r#"{"op":"prepend","key":"k"}"#, "unknown variant `prepend`"),
            (r#"{"key":"k","value":"v"}"#, "missing field `op`"),
            (r#"{"op":"get"}"#, "missing field `key`"),
            (r#"{"op":"put","key":"k"}"#, "has one of value and value_hex"),
            (r#"{"op":"put","key":"k","value":"v","value_hex":"76"}"#, "has one of value and"),
            (r#"{"op":"append","key":"k","value_hex":"7"}"#, "value_hex: is not hexadecimal"),
            (r#"{"op":"get","key":"k","value":"v"}"#, "unknown field `value`"),
            (r#"{"op":"increment","key":"k","by":"5"}"#, "invalid type: string \"5\""),
            (r#"{"op":"put","key":"k","value":"v","ttl":"30"}"#, "ttl: \"30\" is not a ttl"),
            (r#"{"op":"update","key":"k"}"#, "add: is empty, and so is remove"),
            ("7", "invalid type: integer `7`"),
        ];
        for (sent, problem) in cases {
            let body = format!(r#"{{"operations":[{{"op":"get","key":"k"}},{sent}]}}"#);
            let error = read(&body).expect_err(sent).to_string();
            assert!(error.starts_with("operations: [1] is "), "{sent}: {error}");
            assert!(error.contains(problem) && error.ends_with(RIGHT), "{sent}: {error}");
            let word = sent.trim_matches(['{', '}']).split(',').next().expect("a first part");
            assert!(error.contains(word), "{sent}: {error}");
        }
        let long = "ö".repeat(5000);
        for sent in [json!({ "op": "x", "value": long }), json!({ "op": long })] {
            let body = json!({ "operations": [sent] }).to_string();
            assert!(read(&body).expect_err("unknown").to_string().len() < 1000);
        }
        for whole in ["", "[]", "{}", r#"{"operations":[],"w":2}"#] {
            let error = read(whole).expect_err(whole).to_string();
            assert!(error.starts_with("body: ") && error.ends_with(RIGHT), "{whole}: {error}");
        }
        let many = vec![r#"{"op":"get","key":"k"}"#; 1001].join(",");
        let error = read(&format!(r#"{{"operations":[{many}]}}"#)).expect_err("too many");
        assert!(error.to_string().starts_with("operations: batch_keys_max is 1000; got 1001"));
    }
}
