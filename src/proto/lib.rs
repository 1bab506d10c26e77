//! The gRPC API of Coterie, a replicated key-value store.
//!
//! [`v1`] contains the messages, clients and servers that are generated from the protobuf package
//! `coterie.v1`. Building this crate does not require `protoc`.
//!
//! Most applications should use `coterie-client`, which adds node discovery, routing and safe
//! retries. Use this crate to build admin requests for that client, or to call a node with `tonic`
//! directly.
//!
//! # Errors
//!
//! A node reports the error code, the outcome and the retry delay of a failed request in two
//! equivalent forms: in the trailers [`CODE_TRAILER`], [`OUTCOME_TRAILER`] and
//! [`RETRY_AFTER_TRAILER`], and in the standard status details that [`ErrorDetails`] describes.
//!
//! # Examples
//!
//! ```no_run
//! use coterie_proto::v1::GetRequest;
//! use coterie_proto::v1::kv_client::KvClient;
//! use tonic::transport::Endpoint;
//!
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! let channel = Endpoint::from_static("http://127.0.0.1:7400").connect().await?;
//! let mut client = KvClient::new(channel);
//! let response = client.get(GetRequest { key: "greeting".into(), ..Default::default() }).await?;
//! println!("{:?}", response.into_inner().data);
//! # Ok(())
//! # }
//! ```

mod collection;
mod condition;
mod data;
mod details;
mod enums;
mod key;
mod reports;
pub mod states;

pub use self::data::text_or_bytes;
pub use self::details::{ERROR_DOMAIN, ErrorDetails, OUTCOME_METADATA_KEY};
pub use self::key::{KeyFields, select_key};

/// The public API: `kv.proto` and `admin.proto`.
#[allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all, reason = "generated code")]
pub mod v1 {
    tonic::include_proto!("coterie.v1");

    /// Descriptors of the public services, for reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));
}

/// Lists the fields, as `Message.field`, that the `serde::Serialize` implementations of the messages
/// treat specially. The JSON schemas of the HTTP API are derived from these lists.
pub mod json {
    include!(concat!(env!("OUT_DIR"), "/json.rs"));
}

/// gRPC trailer that reports whether a failed request may have taken effect.
pub const OUTCOME_TRAILER: &str = "coterie-outcome";
/// gRPC trailer that carries the stable error code.
pub const CODE_TRAILER: &str = "coterie-code";
/// gRPC trailer that carries the time to wait before a retry, in milliseconds.
pub const RETRY_AFTER_TRAILER: &str = "retry-after-ms";
/// gRPC trailer of a `session_unknown` error that carries a start time for a new session, in Unix
/// milliseconds.
pub const SESSION_START_TRAILER: &str = "coterie-session-start";
/// Name of the gRPC metadata entry and HTTP header that carry the leader's client address.
pub const LEADER_HEADER: &str = "coterie-leader";
/// Name of the gRPC metadata entry and HTTP header that carry a cluster's ID. A node rejects a
/// request that names another cluster, and adds its own ID to the response if the request has none.
pub const CLUSTER_ID_HEADER: &str = "coterie-cluster-id";
/// Name of the gRPC metadata entry that carries the size of the largest response that the client
/// accepts, in bytes. Without it, a node assumes the 4 MiB that gRPC libraries accept by default.
pub const MAX_RESPONSE_BYTES_HEADER: &str = "coterie-max-response-bytes";
/// Maximum number of calls in one `Kv/Pipeline` message. The same limit applies to the calls in
/// flight on one stream.
pub const MAX_PIPELINED_CALLS: usize = 1024;
/// Error code for a key that has no value.
pub const NOT_FOUND: &str = "not_found";

/// Serializes an empty string as `null`.
pub(crate) fn or_null<S: serde::Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    if text.is_empty() { serializer.serialize_none() } else { serializer.serialize_some(text) }
}

/// Serializes bytes as hexadecimal digits.
pub(crate) fn as_hex<S: serde::Serializer>(
    bytes: &bytes::Bytes,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&format_args!("{bytes:x}"))
}

/// Serializes a number as a string, because many JSON parsers cannot represent every `u64`.
pub(crate) fn as_string<S: serde::Serializer>(
    number: &impl std::fmt::Display,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(number)
}

/// Returns true if a field has its default value.
pub(crate) fn is_empty<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
}

/// Converts between the result of a unary call and its encoding in a `Pipeline` stream.
mod outcomes {
    use bytes::Bytes;
    use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue, KeyAndValueRef, MetadataMap};
    use tonic::{Code, Response, Status};

    use super::v1::any_response::Response as CallResponse;
    use super::v1::pipelined_result::Outcome;
    use super::v1::{AnyResponse, CallError, PipelinedResult};

    impl PipelinedResult {
        /// Encodes the outcome of a pipelined call. `number` is the ID that the client gave the
        /// call.
        pub fn new(
            number: u64,
            outcome: Result<Response<CallResponse>, Status>,
        ) -> PipelinedResult {
            let (metadata, outcome) = match outcome {
                Ok(response) => {
                    let (metadata, response, _) = response.into_parts();
                    (metadata, Outcome::Response(AnyResponse { response: Some(response) }))
                }
                Err(mut status) => {
                    let code = status.code().into();
                    let message = status.message().to_owned();
                    let details = Bytes::copy_from_slice(status.details());
                    let error = CallError { grpc_code: code, message, details };
                    (std::mem::take(status.metadata_mut()), Outcome::Error(error))
                }
            };
            let text = |entry: KeyAndValueRef<'_>| match entry {
                KeyAndValueRef::Ascii(name, value) => {
                    Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
                }
                KeyAndValueRef::Binary(..) => None,
            };
            let metadata = metadata.iter().filter_map(text).collect();
            PipelinedResult { number, metadata, outcome: Some(outcome) }
        }
    }

    impl CallError {
        /// Converts this error from a pipelined call into the gRPC status that the same call would
        /// have returned as a unary RPC.
        pub fn into_status(self, metadata: impl IntoIterator<Item = (String, String)>) -> Status {
            let mut trailers = MetadataMap::new();
            for (name, value) in metadata {
                let name = AsciiMetadataKey::from_bytes(name.as_bytes());
                if let (Ok(name), Ok(value)) = (name, value.parse::<AsciiMetadataValue>()) {
                    trailers.insert(name, value);
                }
            }
            let CallError { grpc_code: code, message, details } = self;
            Status::with_details_and_metadata(Code::from_i32(code), message, details, trailers)
        }
    }
}

#[cfg(test)]
mod tests;
