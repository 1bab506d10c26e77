//! Replies, as both versions of the protocol write them, and errors by the words that clients know.

use std::fmt::Display;
use std::io::Write;

use bytes::Bytes;

use crate::protocol::access::Denial;
use crate::protocol::group::ValueProblem;
use crate::protocol::group::value::elements;
use crate::protocol::kv::RequestError;
use crate::protocol::quorum::Outcome;

/// A reply, or a part of one.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Value {
    /// A word of the server's.
    Word(&'static str),
    Text(Bytes),
    Number(i64),
    /// No value.
    Nothing,
    /// No list. RESP2 tells it from no value.
    NoList,
    List(Vec<Value>),
    /// A set as keyspaces keep it, which takes less room than its elements: an array in JSON, or
    /// nothing.
    Set(Bytes),
    /// Each name is followed by its value.
    Map(Vec<Value>),
    /// Its first word is for programs.
    Error(String),
}

pub(crate) const OK: Value = Value::Word("OK");

/// First words of errors, by the codes that these have at the other interfaces. The rest are `ERR`.
const WORDS: [(&str, &str); 8] = [
    ("unauthenticated", "NOAUTH"),
    ("permission_denied", "NOPERM"),
    // Clients go on at another node.
    ("not_serving", "LOADING"),
    ("quorum_unavailable", "CLUSTERDOWN"),
    ("no_leader", "CLUSTERDOWN"),
    ("overloaded", "TRYAGAIN"),
    ("rate_limited", "TRYAGAIN"),
    ("disk_full", "OOM"),
];

impl Value {
    pub(crate) fn error(text: impl Into<String>) -> Value {
        Value::Error(text.into())
    }

    pub(crate) fn text(text: impl Into<Bytes>) -> Value {
        Value::Text(text.into())
    }

    pub(crate) fn map<const N: usize>(pairs: [(&'static str, Value); N]) -> Value {
        Value::Map(pairs.into_iter().flat_map(|(name, it)| [Value::text(name), it]).collect())
    }

    pub(crate) fn wrong_type() -> Value {
        Value::error("WRONGTYPE Operation against a key holding the wrong kind of value")
    }

    pub(crate) fn no_integer() -> Value {
        Value::error("ERR value is not an integer or out of range")
    }

    pub(crate) fn syntax_error() -> Value {
        Value::error("ERR syntax error")
    }

    pub(crate) fn wrong_number(command: &str) -> Value {
        Value::error(format!("ERR wrong number of arguments for '{command}' command"))
    }

    /// Refuses a part of a command that there is not.
    pub(crate) fn unknown_subcommand(command: &str, name: &str) -> Value {
        Value::error(format!("ERR unknown subcommand '{name:.64}' of {command}"))
    }

    /// Writes it in RESP3, or in RESP2, which has neither sets nor maps.
    pub(crate) fn write(&self, is_resp3: bool, out: &mut Vec<u8>) {
        match self {
            Value::Word(word) => line('+', word, out),
            Value::Number(number) => line(':', number, out),
            // A line break in it would be the end of the reply.
            Value::Error(text) => line('-', text.replace(char::is_control, " "), out),
            Value::Text(bytes) => {
                line('$', bytes.len(), out);
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            Value::Nothing | Value::NoList if is_resp3 => line('_', "", out),
            Value::Nothing => line('$', -1, out),
            Value::NoList => line('*', -1, out),
            Value::Set(array) => {
                let elements = elements(array);
                line(if is_resp3 { '~' } else { '*' }, elements.len(), out);
                elements.for_each(|it| Value::text(it.into_owned()).write(is_resp3, out));
            }
            Value::List(values) | Value::Map(values) => {
                match self {
                    Value::Map(_) if is_resp3 => line('%', values.len() / 2, out),
                    _ => line('*', values.len(), out),
                }
                values.iter().for_each(|value| value.write(is_resp3, out));
            }
        }
    }
}

fn line(mark: char, text: impl Display, out: &mut Vec<u8>) {
    let _memory_takes_it = write!(out, "{mark}{text}\r\n");
}

impl From<RequestError> for Value {
    fn from(error: RequestError) -> Value {
        match error {
            RequestError::WrongValue { problem, .. } => return problem.into(),
            RequestError::Denied(Denial::NoToken) => {
                return Value::error("NOAUTH Authentication required: send AUTH with a token");
            }
            RequestError::OutOfRange => return ValueProblem::Overflow.into(),
            RequestError::ConditionFailed { .. } => {
                return Value::error("TRYAGAIN others have changed the keys at each attempt");
            }
            _ => {}
        }
        if error.outcome() == Outcome::Unknown {
            // No word by which a client would do it again.
            return Value::error(format!("ERR {error}; it may have been done, or may be yet"));
        }
        let word = WORDS.iter().find(|(code, _)| *code == error.code());
        Value::error(format!("{} {error}", word.map_or("ERR", |(_, word)| word)))
    }
}

impl From<ValueProblem> for Value {
    fn from(problem: ValueProblem) -> Value {
        match problem {
            ValueProblem::IsSet | ValueProblem::IsNoSet => Value::wrong_type(),
            ValueProblem::IsNoNumber => Value::no_integer(),
            ValueProblem::Overflow => Value::error("ERR increment or decrement would overflow"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::kv::ErrorKind;

    fn written(value: &Value, is_resp3: bool) -> String {
        let mut out = Vec::new();
        value.write(is_resp3, &mut out);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn both_versions_are_written() {
        let pair = vec![Value::text("a"), Value::Number(-1)];
        let cases = [
            (OK, "+OK\r\n", "+OK\r\n"),
            (Value::error("ERR a\r\n+OK"), "-ERR a  +OK\r\n", "-ERR a  +OK\r\n"),
            (Value::Nothing, "$-1\r\n", "_\r\n"),
            (Value::NoList, "*-1\r\n", "_\r\n"),
            (Value::text(""), "$0\r\n\r\n", "$0\r\n\r\n"),
            (
                Value::Set(Bytes::from_static(br#"["a\r"]"#)),
                "*1\r\n$2\r\na\r\r\n",
                "~1\r\n$2\r\na\r\r\n",
            ),
            (
                Value::List(vec![Value::Map(pair)]),
                "*1\r\n*2\r\n$1\r\na\r\n:-1\r\n",
                "*1\r\n%1\r\n$1\r\na\r\n:-1\r\n",
            ),
        ];
        for (value, resp2, resp3) in cases {
            assert_eq!(written(&value, false), resp2, "{value:?}");
            assert_eq!(written(&value, true), resp3, "{value:?}");
        }
    }

    #[test]
    fn errors_begin_with_words_that_clients_know() {
        for (code, _) in WORDS {
            assert!(ErrorKind::ALL.iter().any(|kind| kind.code == code), "{code}");
        }
        let said = |error: RequestError| written(&Value::from(error), false);
        assert!(said(RequestError::not_serving("it starts")).starts_with("-LOADING "));
        assert!(said(RequestError::Denied(Denial::NoToken)).starts_with("-NOAUTH "));
        assert!(said(RequestError::OutOfRange).starts_with("-ERR increment"));
        assert!(said(RequestError::invalid("key", "is empty")).starts_with("-ERR key"));
        let unknown = RequestError::Unfinished { reason: "it broke".to_owned() };
        assert!(said(unknown).starts_with("-ERR it broke; it may"));
    }
}
