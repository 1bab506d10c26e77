//! Encodes replies in RESP2 and RESP3, and maps errors to the prefixes that Redis clients know.

use std::fmt::Display;
use std::io::Write;

use bytes::Bytes;
use coterie_core::access::AccessError;
use coterie_core::group::ValueError;
use coterie_core::group::value::decode_set_elements;
use coterie_core::kv::RequestError;
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::quorum::Outcome;

/// A RESP value.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) enum RespValue {
    /// A simple string, such as `OK`.
    Simple(&'static str),
    Bulk(Bytes),
    Integer(i64),
    /// The null bulk string.
    #[default]
    Null,
    /// The null array, which only RESP2 distinguishes from the null bulk string.
    NullArray,
    Array(Vec<RespValue>),
    /// A set in its stored form: a JSON array, or no bytes for an empty set. It is decoded only
    /// when the reply is written, because the stored form uses less memory than separate elements.
    Set(Bytes),
    /// A map, stored as a list of alternating keys and values.
    Map(Vec<RespValue>),
    /// An error message. Its first word is the error prefix, such as `ERR`.
    Error(String),
}

pub(crate) const OK: RespValue = RespValue::Simple("OK");

/// The end of the error message for a write that may have been applied.
pub(crate) const UNKNOWN_OUTCOME: &str =
    "the outcome is unknown and the command may still take effect";

/// Maps Coterie error codes to Redis error prefixes. Errors with any other code use the prefix
/// `ERR`.
const ERROR_PREFIXES: [(&str, &str); 9] = [
    ("unauthenticated", "NOAUTH"),
    ("permission_denied", "NOPERM"),
    // The prefix `LOADING` makes cluster-aware Redis clients retry on another node.
    ("not_serving", "LOADING"),
    ("quorum_unavailable", "CLUSTERDOWN"),
    ("no_leader", "CLUSTERDOWN"),
    ("overloaded", "TRYAGAIN"),
    ("rate_limited", "TRYAGAIN"),
    ("transaction_conflict", "TRYAGAIN"),
    ("disk_full", "OOM"),
];

impl RespValue {
    pub(crate) fn error(text: impl Into<String>) -> RespValue {
        RespValue::Error(text.into())
    }

    /// Returns the message if this is an error.
    pub(crate) fn error_text(&self) -> Option<&str> {
        match self {
            RespValue::Error(text) => Some(text),
            _ => None,
        }
    }

    /// Creates a RESP bulk string.
    pub(crate) fn bulk(bytes: impl Into<Bytes>) -> RespValue {
        RespValue::Bulk(bytes.into())
    }

    /// Creates a RESP map from name-value pairs.
    pub(crate) fn map<const N: usize>(pairs: [(&'static str, RespValue); N]) -> RespValue {
        RespValue::Map(
            pairs.into_iter().flat_map(|(name, value)| [RespValue::bulk(name), value]).collect(),
        )
    }

    pub(crate) fn wrong_type_error() -> RespValue {
        RespValue::error("WRONGTYPE Operation against a key holding the wrong kind of value")
    }

    pub(crate) fn not_an_integer_error() -> RespValue {
        RespValue::error("ERR value is not an integer or out of range")
    }

    pub(crate) fn syntax_error() -> RespValue {
        RespValue::error("ERR syntax error")
    }

    pub(crate) fn wrong_arity_error(command: &str) -> RespValue {
        RespValue::error(format!("ERR wrong number of arguments for '{command}' command"))
    }

    /// Returns the error for an unknown subcommand.
    pub(crate) fn unknown_subcommand_error(command: &str, name: &str) -> RespValue {
        RespValue::error(format!("ERR unknown subcommand '{name:.64}' of {command}"))
    }

    /// Returns the total size of the stored values in this reply.
    pub(crate) fn value_bytes(&self) -> usize {
        match self {
            RespValue::Bulk(bytes) | RespValue::Set(bytes) => bytes.len(),
            RespValue::Array(values) | RespValue::Map(values) => {
                values.iter().map(RespValue::value_bytes).sum()
            }
            _ => 0,
        }
    }

    /// Appends the encoded value to `out`, in RESP3 if `is_resp3` is true and in RESP2 otherwise.
    /// RESP2 has no sets or maps, so it encodes both as arrays.
    pub(crate) fn write(&self, is_resp3: bool, out: &mut Vec<u8>) {
        match self {
            RespValue::Simple(word) => write_line('+', word, out),
            RespValue::Integer(number) => write_line(':', number, out),
            // Replace control characters in the error text, because a line break would terminate
            // the reply early.
            RespValue::Error(text) => write_line('-', text.replace(char::is_control, " "), out),
            RespValue::Bulk(bytes) => {
                write_line('$', bytes.len(), out);
                out.extend_from_slice(bytes);
                out.extend_from_slice(b"\r\n");
            }
            RespValue::Null | RespValue::NullArray if is_resp3 => write_line('_', "", out),
            RespValue::Null => write_line('$', -1, out),
            RespValue::NullArray => write_line('*', -1, out),
            RespValue::Set(array) => {
                let elements = decode_set_elements(array);
                write_line(if is_resp3 { '~' } else { '*' }, elements.len(), out);
                elements
                    .for_each(|element| RespValue::bulk(element.into_owned()).write(is_resp3, out));
            }
            RespValue::Array(values) | RespValue::Map(values) => {
                match self {
                    RespValue::Map(_) if is_resp3 => write_line('%', values.len() / 2, out),
                    _ => write_line('*', values.len(), out),
                }
                values.iter().for_each(|value| value.write(is_resp3, out));
            }
        }
    }
}

/// Appends one RESP line: the type `marker`, `text` and CRLF.
fn write_line(marker: char, text: impl Display, out: &mut Vec<u8>) {
    let _infallible = write!(out, "{marker}{text}\r\n");
}

impl From<RequestError> for RespValue {
    fn from(error: RequestError) -> RespValue {
        match error {
            RequestError::WrongValue { problem, .. } => return problem.into(),
            RequestError::Denied(AccessError::MissingCredentials) => {
                return RespValue::error("NOAUTH Authentication required: send AUTH with a token");
            }
            RequestError::OutOfRange => return ValueError::Overflow.into(),
            RequestError::ConditionFailed { .. } => {
                return RespValue::error(
                    "TRYAGAIN the command was not applied because other clients kept modifying \
                     its keys; retry it",
                );
            }
            RequestError::SeveralSiblings { siblings } => {
                return RespValue::error(format!(
                    "ERR key has {siblings} siblings, which the Redis protocol cannot return; read \
                     them through gRPC, HTTP or `coterie get`, or delete the key"
                ));
            }
            RequestError::NotAvailable {
                feature:
                    KeyspaceFeature::StrongOnly(_)
                    | KeyspaceFeature::Increment
                    | KeyspaceFeature::UpdateSet,
                ..
            } => {
                return RespValue::error(format!(
                    "ERR {error}, then send `SELECT NAME` or start the nodes with \
                     `--redis-keyspace NAME`"
                ));
            }
            _ => {}
        }
        if error.outcome() == Outcome::Unknown {
            // The command may have taken effect, so use the generic `ERR` prefix. A prefix such as
            // `TRYAGAIN` would make the client retry automatically.
            return RespValue::error(format!("ERR {error}; {UNKNOWN_OUTCOME}"));
        }
        let prefix = ERROR_PREFIXES.iter().find(|(code, _)| *code == error.code());
        RespValue::error(format!("{} {error}", prefix.map_or("ERR", |(_, prefix)| prefix)))
    }
}

impl From<ValueError> for RespValue {
    fn from(problem: ValueError) -> RespValue {
        match problem {
            ValueError::IsSet | ValueError::NotASet => RespValue::wrong_type_error(),
            ValueError::NotAnInteger => RespValue::not_an_integer_error(),
            ValueError::Overflow => RespValue::error("ERR increment or decrement would overflow"),
        }
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::kv::ErrorKind;

    use super::*;

    fn encode(value: &RespValue, is_resp3: bool) -> String {
        let mut out = Vec::new();
        value.write(is_resp3, &mut out);
        String::from_utf8(out).expect("text")
    }

    #[test]
    fn values_encode_in_resp2_and_resp3() {
        let pair = vec![RespValue::bulk("a"), RespValue::Integer(-1)];
        let cases = [
            (OK, "+OK\r\n", "+OK\r\n"),
            (RespValue::error("ERR a\r\n+OK"), "-ERR a  +OK\r\n", "-ERR a  +OK\r\n"),
            (RespValue::Null, "$-1\r\n", "_\r\n"),
            (RespValue::NullArray, "*-1\r\n", "_\r\n"),
            (RespValue::bulk(""), "$0\r\n\r\n", "$0\r\n\r\n"),
            (
                RespValue::Set(Bytes::from_static(br#"["a\r"]"#)),
                "*1\r\n$2\r\na\r\r\n",
                "~1\r\n$2\r\na\r\r\n",
            ),
            (
                RespValue::Array(vec![RespValue::Map(pair)]),
                "*1\r\n*2\r\n$1\r\na\r\n:-1\r\n",
                "*1\r\n%1\r\n$1\r\na\r\n:-1\r\n",
            ),
        ];
        for (value, resp2, resp3) in cases {
            assert_eq!(encode(&value, false), resp2, "{value:?}");
            assert_eq!(encode(&value, true), resp3, "{value:?}");
        }
    }

    #[test]
    fn error_replies_start_with_redis_error_codes() {
        for (code, _) in ERROR_PREFIXES {
            assert!(ErrorKind::ALL.iter().any(|kind| kind.code == code), "{code}");
        }
        let encode_error = |error: RequestError| encode(&RespValue::from(error), false);
        assert!(encode_error(RequestError::not_serving("starting")).starts_with("-LOADING "));
        assert!(
            encode_error(RequestError::Denied(AccessError::MissingCredentials))
                .starts_with("-NOAUTH ")
        );
        assert!(encode_error(RequestError::OutOfRange).starts_with("-ERR increment"));
        assert!(
            encode_error(RequestError::invalid_field("key", "is empty")).starts_with("-ERR key")
        );
        let unknown = RequestError::Unfinished { reason: "interrupted".to_owned() };
        assert!(encode_error(unknown).starts_with("-ERR interrupted; the outcome is unknown"));
    }
}
