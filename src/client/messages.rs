//! Requests and responses in encoded form.
//!
//! The retry and transport code handles only bytes, so it is not monomorphized for each request
//! type. This keeps compile times down.

use std::marker::PhantomData;

use bytes::{Buf, BufMut, Bytes};
use prost::{Message, decode_length_delimiter};
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::{Status, Streaming};

use crate::error::AttemptError;

/// Maximum size of a protobuf field's tag and length prefix.
const FIELD_HEADER_BYTES: usize = 11;
/// Wire type of length-delimited fields (protobuf encoding guide, "Message structure").
const LENGTH_DELIMITED: u8 = 2;

/// An encoded request.
#[derive(Clone, Debug)]
pub(crate) struct EncodedRequest {
    /// The gRPC method, as `/service/method`.
    pub(crate) path: &'static str,
    /// Whether the response is a stream.
    pub(crate) is_streaming: bool,
    /// The request, encoded as one field of the `AnyRequest` protobuf message, including the
    /// field's tag and length. Requests that cannot be pipelined have no field in `AnyRequest`, and
    /// use field number 0 as a placeholder.
    pub(crate) field: Bytes,
}

impl EncodedRequest {
    /// Returns whether the request can be sent over a pipeline stream.
    pub(crate) fn can_pipeline(&self) -> bool {
        self.field.first().is_some_and(|tag| tag >> 3 > 0)
    }
}

/// Encodes `message` as the protobuf field with the given `number`. The number must be at most 15,
/// so that the field's tag fits in one byte.
pub(crate) fn encode_field(number: u8, message: &impl Message) -> Bytes {
    let mut field = Vec::with_capacity(FIELD_HEADER_BYTES + message.encoded_len());
    field.push((number << 3) | LENGTH_DELIMITED);
    message.encode_length_delimited(&mut field).expect("invariant: a Vec grows as needed");
    field.into()
}

/// Strips the tag and length prefix from an encoded field. Malformed input is not detected here. It
/// causes an error later, when the message is decoded.
pub(crate) fn strip_field_header(mut field: Bytes) -> Bytes {
    field.advance(field.len().min(1));
    let _length = decode_length_delimiter(&mut field);
    field
}

/// A gRPC codec that passes bytes through unchanged.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PassthroughCodec;

impl Codec for PassthroughCodec {
    type Encode = Bytes;
    type Decode = Bytes;
    type Encoder = PassthroughCodec;
    type Decoder = PassthroughCodec;

    fn encoder(&mut self) -> PassthroughCodec {
        PassthroughCodec
    }

    fn decoder(&mut self) -> PassthroughCodec {
        PassthroughCodec
    }
}

impl Encoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn encode(&mut self, message: Bytes, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        buffer.put(message);
        Ok(())
    }
}

impl Decoder for PassthroughCodec {
    type Item = Bytes;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<Bytes>, Status> {
        Ok(Some(buffer.copy_to_bytes(buffer.remaining())))
    }
}

/// A response that has not been decoded yet.
#[derive(Debug)]
pub enum RawResponse {
    /// A unary response.
    Message(Bytes),
    /// A streaming response.
    Stream(RawStream),
}

/// A stream of undecoded messages. The wrapper keeps tonic types out of the [`Call`](crate::Call)
/// trait.
#[derive(Debug)]
pub struct RawStream(pub(crate) Box<Streaming<Bytes>>);

/// Decodes a [`RawResponse`].
pub(crate) trait FromResponse: Sized {
    /// Decodes `response`. Returns `None` if it is malformed, or if it is a stream when a unary
    /// response is expected, or vice versa.
    fn from_response(response: RawResponse) -> Option<Self>;
}

impl<M: Message + Default> FromResponse for M {
    fn from_response(response: RawResponse) -> Option<M> {
        match response {
            RawResponse::Message(message) => M::decode(message).ok(),
            RawResponse::Stream(_) => None,
        }
    }
}

impl<M> FromResponse for MessageStream<M> {
    fn from_response(response: RawResponse) -> Option<MessageStream<M>> {
        match response {
            RawResponse::Stream(RawStream(stream)) => {
                Some(MessageStream { stream, kind: PhantomData })
            }
            RawResponse::Message(_) => None,
        }
    }
}

/// A stream of response messages of type `M`.
#[derive(Debug)]
pub struct MessageStream<M> {
    stream: Box<Streaming<Bytes>>,
    kind: PhantomData<M>,
}

impl<M: Message + Default> MessageStream<M> {
    /// Waits for the next message. The end of the stream is reported as an error.
    pub(crate) async fn next(&mut self) -> Result<M, AttemptError> {
        let message = self.stream.message().await;
        let message = message.map_err(|status| AttemptError::from_status(&status))?;
        let message = message.ok_or_else(AttemptError::timed_out)?;
        M::decode(message)
            .map_err(|error| AttemptError::from_status(&Status::internal(error.to_string())))
    }
}
