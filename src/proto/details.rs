//! Encodes and decodes gRPC error details.
//!
//! gRPC libraries require the `grpc-status-details-bin` trailer to contain a `google.rpc.Status`
//! whose code and message match those of the call.

use std::time::Duration;

use prost::Message;
use prost_types::Any;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tonic_types::pb;

use crate::v1::ConditionFailed;

/// The `domain` of the `google.rpc.ErrorInfo` in a node's errors.
pub const ERROR_DOMAIN: &str = "coterie";
/// The key of the outcome in the `metadata` of a `google.rpc.ErrorInfo`.
pub const OUTCOME_METADATA_KEY: &str = "outcome";

const ERROR_INFO_URL: &str = "type.googleapis.com/google.rpc.ErrorInfo";
const RETRY_INFO_URL: &str = "type.googleapis.com/google.rpc.RetryInfo";
const CONDITION_FAILED_URL: &str = "type.googleapis.com/coterie.v1.ConditionFailed";

/// Maximum combined size of the message and the details in their trailers. gRPC recommends that
/// clients limit trailers to 8 KiB. This leaves 1 KiB for the other trailers and for framing.
const MAX_MESSAGE_AND_DETAILS_BYTES: usize = 7 << 10;

/// Replaces the middle of a message that is too long.
const ELLIPSIS: &str = "[...]";

/// The details of an error status.
///
/// They are sent as a `google.rpc.ErrorInfo`, followed by a `google.rpc.RetryInfo` and a
/// [`ConditionFailed`] where those apply. Use `tonic_types::StatusExt` to read the first two, and
/// [`ConditionFailed::from_details`] to read the third.
#[derive(Clone, Debug, Default)]
pub struct ErrorDetails<'a> {
    /// The stable error code, which is sent as the `reason` of the `ErrorInfo`.
    pub error_code: &'a str,
    /// Whether the request took effect: `not-attempted`, `failed` or `unknown`.
    pub outcome: &'a str,
    /// How long to wait before a retry, if waiting helps.
    pub retry_delay: Option<Duration>,
    /// The current state of the key, if a condition failed.
    pub condition: Option<ConditionFailed>,
}

impl ErrorDetails<'_> {
    /// Builds a status that carries these details.
    ///
    /// The details repeat the message. If both copies together would exceed the size that clients
    /// accept in trailers, the middle of the message is omitted.
    pub fn into_status(self, code: Code, message: String, trailers: MetadataMap) -> Status {
        let details = self.into_packed_messages();
        let mut status = pb::Status { code: code.into(), message: String::new(), details };
        // The details are base64-encoded, which takes four bytes for every three.
        let details_bytes = status.encoded_len().div_ceil(3) * 4;
        let max_message_bytes = MAX_MESSAGE_AND_DETAILS_BYTES.saturating_sub(details_bytes);
        status.message = shorten_message(message, max_message_bytes);
        let encoded = status.encode_to_vec();
        Status::with_details_and_metadata(code, status.message, encoded.into(), trailers)
    }

    fn into_packed_messages(self) -> Vec<Any> {
        let info = pb::ErrorInfo {
            reason: self.error_code.to_owned(),
            domain: ERROR_DOMAIN.to_owned(),
            metadata: [(OUTCOME_METADATA_KEY.to_owned(), self.outcome.to_owned())].into(),
        };
        let mut packed = vec![pack(ERROR_INFO_URL, &info)];
        if let Some(delay) = self.retry_delay {
            let retry = pb::RetryInfo { retry_delay: delay.try_into().ok() };
            packed.push(pack(RETRY_INFO_URL, &retry));
        }
        if let Some(condition) = &self.condition {
            packed.push(pack(CONDITION_FAILED_URL, condition));
        }
        packed
    }
}

impl ConditionFailed {
    /// Decodes a `ConditionFailed` from the details of a gRPC status. Returns `None` if the details
    /// do not contain one.
    pub fn from_details(details: &[u8]) -> Option<ConditionFailed> {
        let packed = pb::Status::decode(details).ok()?.details;
        let failed = packed.into_iter().find(|any| any.type_url == CONDITION_FAILED_URL)?;
        ConditionFailed::decode(&*failed.value).ok()
    }
}

fn pack(type_url: &str, message: &impl Message) -> Any {
    Any { type_url: type_url.to_owned(), value: message.encode_to_vec() }
}

/// Shortens a message until its two copies take at most about `max_bytes` in the trailers. Keeps
/// the start, which states what failed, and the end, which states what to do.
fn shorten_message(message: String, max_bytes: usize) -> String {
    let max_bits = max_bytes * 8;
    if fitting_len(message.chars(), max_bits) == message.len() {
        return message;
    }
    let head = fitting_len(message.chars(), max_bits / 2);
    let tail = fitting_len(message.chars().rev(), max_bits / 2);
    format!("{}{ELLIPSIS}{}", &message[..head], &message[message.len() - tail..])
}

/// Returns the UTF-8 length of the longest run of `characters` whose two copies take at most
/// `max_bits` in the trailers.
fn fitting_len(characters: impl Iterator<Item = char>, max_bits: usize) -> usize {
    // Base64 takes 10.7 bits per byte. In `grpc-message`, a byte takes 8 bits, or 24 if it is
    // percent-encoded. Letters and digits are never percent-encoded; assume that all else is.
    const BASE64_BITS: usize = 11;
    let mut bits = 0;
    let mut len = 0;
    for character in characters {
        let message_bits = if character.is_ascii_alphanumeric() { 8 } else { 24 };
        bits += character.len_utf8() * (message_bits + BASE64_BITS);
        if bits > max_bits {
            break;
        }
        len += character.len_utf8();
    }
    len
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the size of a status in HTTP/2 trailers (RFC 9113, section 6.5.2).
    fn trailer_bytes(status: Status) -> usize {
        let response = status.into_http::<()>();
        response.headers().iter().map(|(name, value)| name.as_str().len() + value.len() + 32).sum()
    }

    fn status_with_value(message: &str, value_bytes: usize) -> Status {
        let value = vec![0; value_bytes].into();
        let condition = Some(ConditionFailed { value_bytes: value, ..ConditionFailed::default() });
        let details = ErrorDetails { condition, ..ErrorDetails::default() };
        details.into_status(Code::FailedPrecondition, message.to_owned(), MetadataMap::new())
    }

    #[test]
    fn long_message_is_shortened_to_fit_in_trailers() {
        for filler in ["a", " ", "\u{1f600}"] {
            for value_bytes in [0, 4096] {
                let message = format!("start{}end", filler.repeat(10_000));
                let status = status_with_value(&message, value_bytes);
                let sent = status.message();
                assert!(sent.starts_with("start") && sent.ends_with("end"), "{sent}");
                assert!(sent.contains(ELLIPSIS), "{sent}");
                let details = pb::Status::decode(status.details()).expect("details");
                assert_eq!(details.message, sent);
                assert!(trailer_bytes(status) <= (8 << 10) - 512, "{filler:?} {value_bytes}");
            }
        }
    }

    #[test]
    fn ordinary_message_is_not_shortened() {
        let message = "the key was last modified at another version; ".repeat(5);
        assert_eq!(status_with_value(&message, 4096).message(), message);
    }
}
