//! Code generated from `proto/`. Only `net`, `api`, `client`, `cli` and `backup` may name these
//! types.
#![allow(missing_docs, unreachable_pub, clippy::all, rustdoc::all)]

/// The public interface: `kv.proto` and `admin.proto`.
pub mod v1 {
    tonic::include_proto!("coterie.v1");

    /// Descriptors of the public services, for reflection.
    pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/public.bin"));
}

/// The protocol between nodes: `cluster.proto` and `rows.proto`.
pub mod cluster {
    tonic::include_proto!("coterie.cluster.v1");
}

/// Serialises an empty text as null.
pub(crate) fn or_null<S: serde::Serializer>(text: &str, serializer: S) -> Result<S::Ok, S::Error> {
    if text.is_empty() { serializer.serialize_none() } else { serializer.serialize_some(text) }
}

/// Whether a field says nothing.
pub(crate) fn is_empty<T: Default + PartialEq>(field: &T) -> bool {
    *field == T::default()
}

/// The outcome of a call that shares a stream: the same as that of a call by itself, in a message.
mod outcomes {
    use bytes::Bytes;
    use tonic::metadata::{AsciiMetadataKey, AsciiMetadataValue, KeyAndValueRef, MetadataMap};
    use tonic::{Code, Response, Status};

    use super::v1::any_response::Response as Told;
    use super::v1::pipelined_answer::Answer;
    use super::v1::{AnyResponse, CallError, PipelinedAnswer};

    impl PipelinedAnswer {
        /// The answer to the call of that number.
        pub fn new(number: u64, outcome: Result<Response<Told>, Status>) -> PipelinedAnswer {
            let (metadata, answer) = match outcome {
                Ok(response) => {
                    let (metadata, told, _) = response.into_parts();
                    (metadata, Answer::Response(AnyResponse { response: Some(told) }))
                }
                Err(mut status) => {
                    let code = status.code().into();
                    let message = status.message().to_owned();
                    let details = Bytes::copy_from_slice(status.details());
                    let error = CallError { code, message, details };
                    (std::mem::take(status.metadata_mut()), Answer::Error(error))
                }
            };
            let text = |it: KeyAndValueRef<'_>| match it {
                KeyAndValueRef::Ascii(name, value) => {
                    Some((name.as_str().to_owned(), value.to_str().ok()?.to_owned()))
                }
                KeyAndValueRef::Binary(..) => None,
            };
            let metadata = metadata.iter().filter_map(text).collect();
            PipelinedAnswer { number, metadata, answer: Some(answer) }
        }
    }

    impl CallError {
        /// The status that a call by itself would have ended with.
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

/// Details of gRPC statuses. Libraries of all languages expect a `google.rpc.Status` in the trailer
/// `grpc-status-details-bin`, with the status's own code and message, and take nothing else for it.
mod details {
    use bytes::Bytes;
    use prost::Message;
    use prost_types::Any;

    use super::v1::ConditionFailed;

    const CONDITION_FAILED: &str = "type.googleapis.com/coterie.v1.ConditionFailed";

    /// `google.rpc.Status`.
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
        /// The details of a status with this code and message.
        pub fn to_details(&self, code: tonic::Code, message: &str) -> Bytes {
            let value = self.encode_to_vec();
            let details = vec![Any { type_url: CONDITION_FAILED.to_owned(), value }];
            let status = RpcStatus { code: code.into(), message: message.to_owned(), details };
            status.encode_to_vec().into()
        }

        /// Reads the details of a status; `None` when there is no such message among them.
        pub fn from_details(details: &[u8]) -> Option<ConditionFailed> {
            let packed = RpcStatus::decode(details).ok()?.details;
            let failed = packed.into_iter().find(|any| any.type_url == CONDITION_FAILED)?;
            ConditionFailed::decode(&*failed.value).ok()
        }
    }
}
