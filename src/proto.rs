//! Protobuf messages and gRPC services generated from `proto/`, and conversions between some of
//! these messages and gRPC statuses.
//!
//! Only the modules that send or receive these messages use the generated types. The protocol and
//! storage layers have their own types.
#![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]

/// The public API: `kv.proto` and `admin.proto`.
pub mod v1 {
    tonic::include_proto!("coterie.v1");

    /// Descriptors of the public services, for reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));
}

/// The protocol between nodes: `cluster.proto` and `rows.proto`.
pub mod cluster {
    tonic::include_proto!("coterie.cluster.v1");
}

/// Serializes an empty string as `null`.
pub(crate) fn or_null<S: serde::Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    if text.is_empty() { serializer.serialize_none() } else { serializer.serialize_some(text) }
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
                    let error = CallError { code, message, details };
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
            let CallError { code, message, details } = self;
            Status::with_details_and_metadata(Code::from_i32(code), message, details, trailers)
        }
    }
}

/// Encodes and decodes gRPC error details.
///
/// gRPC libraries require the `grpc-status-details-bin` trailer to contain a `google.rpc.Status`
/// whose code and message match those of the call.
mod details {
    use bytes::Bytes;
    use prost::Message;
    use prost_types::Any;

    use super::v1::ConditionFailed;

    const CONDITION_FAILED: &str = "type.googleapis.com/coterie.v1.ConditionFailed";

    /// The `google.rpc.Status` message, in which gRPC transmits error details.
    #[derive(Clone, PartialEq, Message)]
    struct RpcStatus {
        #[prost(int32, tag = "1")]
        code: i32,
        #[prost(string, tag = "2")]
        message: String,
        #[prost(message, repeated, tag = "3")]
        details: Vec<Any>,
    }

    impl ConditionFailed {
        /// Encodes this message as the details of a status with the given code and message.
        pub fn to_details(&self, code: tonic::Code, message: &str) -> Bytes {
            let value = self.encode_to_vec();
            let details = vec![Any { type_url: CONDITION_FAILED.to_owned(), value }];
            let status = RpcStatus { code: code.into(), message: message.to_owned(), details };
            status.encode_to_vec().into()
        }

        /// Decodes a `ConditionFailed` from the details of a gRPC status. Returns `None` if the
        /// details do not contain one.
        pub fn from_details(details: &[u8]) -> Option<ConditionFailed> {
            let packed = RpcStatus::decode(details).ok()?.details;
            let failed = packed.into_iter().find(|any| any.type_url == CONDITION_FAILED)?;
            ConditionFailed::decode(&*failed.value).ok()
        }
    }
}
