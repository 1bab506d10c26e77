//! Limits the memory that a gRPC request uses once it is decoded.
//!
//! An empty element of a repeated field takes two bytes on the wire, and up to a hundred times as
//! much after decoding. The size limit of a message therefore does not bound its memory.
//! [`MessageReader`] scans each message before it is decoded, without allocating, and rejects it if
//! its elements would use too much. The repeated fields are found in the descriptors of the API, so
//! new methods and fields are covered automatically.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::mem;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::body::HttpBody;
use bytes::{Buf, Bytes};
use coterie_core::kv::RequestError;
use coterie_net::bodies::LimitedBody;
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_node::config::Limits;
use coterie_node::frontend::admission::request_memory_error;
use coterie_proto::v1;
use futures_util::stream;
use http_body_util::StreamBody;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::encoding::{DecodeContext, WireType, decode_key, skip_field};
use prost::{DecodeError, Message, decode_length_delimiter};
use prost_types::field_descriptor_proto::{Label, Type};
use prost_types::{DescriptorProto, FileDescriptorSet};
use tonic::Status;
use tonic::body::Body;
use tonic::metadata::AsciiMetadataValue;

use crate::batch;
use crate::codec::invalid;
use crate::elements::MAX_LOAD_BYTES;
use crate::error::error_to_status;

/// HTTP/2 flow-control window of a stream, which is how much the node buffers for a stream that it
/// does not read. It is large enough for a client to send a value of the default maximum size
/// without waiting for a window update.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 2 << 20;

/// Size of the prefix of a gRPC message: a compression flag and a 32-bit length.
pub(crate) const PREFIX_BYTES: usize = 5;
/// Estimated memory of a message in a repeated field, including unused capacity of the vector.
const MESSAGE_ELEMENT_BYTES: usize = 320;
/// Estimated memory of a string or bytes element, excluding its contents.
const STRING_ELEMENT_BYTES: usize = 64;
/// Memory of the widest number. Each byte of a packed field can encode one.
const NUMBER_ELEMENT_BYTES: usize = 8;
/// Maximum memory of all elements of one message, unless `--max-batch-keys` requires more. This is
/// 26,214 messages or 131,072 strings.
const MAX_ELEMENT_BYTES: usize = 8 << 20;
/// Decoded elements up to this total size need no reservation, because the fixed memory estimate
/// for each open request covers them.
const MAX_UNRESERVED_ELEMENT_BYTES: usize = 4 << 10;

/// The fields of a message type that are repeated or contain a repeated field, by field number.
#[derive(Debug, Default)]
struct RepeatedFields(BTreeMap<u32, Field>);

#[derive(Debug)]
enum Field {
    Numbers,
    Strings,
    Message { is_repeated: bool, fields: RepeatedFields },
}

/// The message types of the API, by fully qualified name.
type MessageTypes<'d> = BTreeMap<String, &'d DescriptorProto>;

fn collect_types<'d>(scope: &str, messages: &'d [DescriptorProto], types: &mut MessageTypes<'d>) {
    for message in messages {
        let name = format!("{scope}.{}", message.name());
        collect_types(&name, &message.nested_type, types);
        types.insert(name, message);
    }
}

impl RepeatedFields {
    /// Finds the fields of the type `name`. No request type contains itself, so this terminates.
    fn find(name: &str, types: &MessageTypes<'_>) -> RepeatedFields {
        let descriptors = types.get(name).into_iter().flat_map(|message| &message.field);
        let fields = descriptors.filter_map(|descriptor| {
            let is_repeated = descriptor.label() == Label::Repeated;
            let field = match descriptor.r#type() {
                Type::Message => {
                    let fields = RepeatedFields::find(descriptor.type_name(), types);
                    let is_relevant = is_repeated || !fields.0.is_empty();
                    is_relevant.then_some(Field::Message { is_repeated, fields })
                }
                Type::String | Type::Bytes => is_repeated.then_some(Field::Strings),
                _ => is_repeated.then_some(Field::Numbers),
            };
            Some((descriptor.number().unsigned_abs(), field?))
        });
        RepeatedFields(fields.collect())
    }

    /// Estimates the memory that the elements in `encoded` use in addition to their encoded size.
    /// Returns `None` if the message is malformed.
    fn element_bytes(&self, mut encoded: &[u8]) -> Option<usize> {
        let mut total = 0;
        while !encoded.is_empty() {
            let (number, wire_type) = decode_key(&mut encoded).ok()?;
            let contents = if wire_type == WireType::LengthDelimited {
                let length = decode_length_delimiter(&mut encoded).ok()?;
                encoded.split_off(..length)?
            } else {
                skip_field(wire_type, number, &mut encoded, DecodeContext::default()).ok()?;
                &[]
            };
            total += match self.0.get(&number) {
                None => 0,
                Some(Field::Numbers) => NUMBER_ELEMENT_BYTES * contents.len().max(1),
                Some(Field::Strings) => STRING_ELEMENT_BYTES,
                Some(Field::Message { is_repeated, fields }) => {
                    let own = if *is_repeated { MESSAGE_ELEMENT_BYTES } else { 0 };
                    own + fields.element_bytes(contents)?
                }
            };
        }
        Some(total)
    }
}

/// The limits on the request messages of one gRPC method.
#[derive(Debug)]
pub(crate) struct MessageLimits {
    fields: RepeatedFields,
    max_encoded_bytes: usize,
    max_element_bytes: usize,
}

impl MessageLimits {
    /// Returns the limits of each method whose request has a repeated field, by request path. All
    /// `Kv` methods are included, because tonic's own size error has no code and no outcome.
    pub(crate) fn by_path(
        limits: &Limits,
    ) -> Result<BTreeMap<String, Arc<MessageLimits>>, DecodeError> {
        let files = FileDescriptorSet::decode(v1::DESCRIPTORS)?.file;
        let mut types = MessageTypes::new();
        for file in &files {
            collect_types(&format!(".{}", file.package()), &file.message_type, &mut types);
        }
        let max_encoded_bytes = batch::max_request_bytes(limits);
        // Leave a margin above `--max-batch-keys`, so that a batch that is slightly too large gets
        // the error that names that setting.
        let batch_bytes = limits.max_batch_keys.saturating_mul(4 * MESSAGE_ELEMENT_BYTES);
        let max_element_bytes = MAX_ELEMENT_BYTES.max(batch_bytes);
        let mut by_path = BTreeMap::new();
        for file in &files {
            for service in &file.service {
                for method in &service.method {
                    let fields = RepeatedFields::find(method.input_type(), &types);
                    if fields.0.is_empty() && service.name() != "Kv" {
                        continue;
                    }
                    let path = format!("/{}.{}/{}", file.package(), service.name(), method.name());
                    let min_limit = if method.name() == "PutElements" { MAX_LOAD_BYTES } else { 0 };
                    let limits = MessageLimits {
                        fields,
                        max_encoded_bytes: max_encoded_bytes.max(min_limit),
                        max_element_bytes: max_element_bytes.max(min_limit),
                    };
                    by_path.insert(path, Arc::new(limits));
                }
            }
        }
        Ok(by_path)
    }

    /// Returns the estimated size of a message after decoding, if it is acceptable.
    fn check_decoded_size(&self, encoded: &[u8]) -> Result<usize, Status> {
        let max = self.max_element_bytes;
        // A malformed message must not reach the decoder, which may allocate for elements that the
        // scan did not count before it notices the error.
        let problem = match self.fields.element_bytes(encoded) {
            Some(bytes) if bytes <= max => return Ok(encoded.len() + bytes),
            Some(bytes) => format!(
                "too many items: they would use {bytes} bytes of memory, and the limit is {max}; \
                 split the request"
            ),
            None => "not a valid Protobuf message; check the client's generated code".to_owned(),
        };
        Err(error_to_status(invalid("body", problem)))
    }
}

/// Returns the length of the message that starts with `prefix`, if it is acceptable.
fn check_prefix(mut prefix: &[u8], max: usize) -> Result<usize, Status> {
    if prefix.get_u8() != 0 {
        let mut status = Status::unimplemented(
            "compressed messages are not supported; disable compression in the client",
        );
        let accepted = AsciiMetadataValue::from_static("identity");
        status.metadata_mut().insert("grpc-accept-encoding", accepted);
        return Err(status);
    }
    let length = prefix.get_u32() as usize;
    if length > max {
        let limit = "the request size limit";
        return Err(error_to_status(RequestError::TooLarge { limit, max, got: length }));
    }
    Ok(length)
}

/// A complete request message that is within its limits.
pub(crate) struct CheckedMessage {
    /// The message, including its gRPC prefix.
    framed: Bytes,
    /// The estimated memory of the message after decoding.
    pub(crate) decoded_bytes: usize,
}

impl CheckedMessage {
    pub(crate) fn decode<M: Message + Default>(&self) -> Result<M, Status> {
        M::decode(self.framed.slice(PREFIX_BYTES..))
            .map_err(|error| error_to_status(invalid("body", error.to_string())))
    }
}

/// Splits a gRPC request body into messages, and checks each of them.
///
/// Unlike the decoder of `tonic`, the reader keeps no buffer between messages, so an idle stream
/// does not retain the memory of its largest message.
pub(crate) struct MessageReader {
    body: LimitedBody,
    limits: Arc<MessageLimits>,
    buffer: MessageBuffer,
}

impl MessageReader {
    pub(crate) fn new(body: LimitedBody, limits: &Arc<MessageLimits>) -> MessageReader {
        MessageReader { body, limits: Arc::clone(limits), buffer: MessageBuffer::default() }
    }

    /// Returns the next message, or `None` at the end of the body. This method is cancel safe.
    pub(crate) async fn next(&mut self) -> Result<Option<CheckedMessage>, Status> {
        poll_fn(|context| self.poll_message(context)).await
    }

    /// Reads the whole body of a unary call, and returns its message after reserving `memory` for
    /// the decoded elements. Like tonic, it ignores any further messages.
    pub(crate) async fn read_unary(
        mut self,
        memory: &ElementMemory,
    ) -> Result<CheckedMessage, Status> {
        let Some(message) = self.next().await? else {
            return Err(error_to_status(invalid("body", "the request has no message")));
        };
        while self.next().await?.is_some() {}
        memory.reserve_for(&message)?;
        Ok(message)
    }

    fn poll_message(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<Result<Option<CheckedMessage>, Status>> {
        loop {
            if let Some(message) = self.buffer.take_message(&self.limits)? {
                return Poll::Ready(Ok(Some(message)));
            }
            // A gRPC body has no declared size, but each of its messages has one.
            let declared = self.buffer.declared_bytes();
            if declared > self.body.budget().max_message_bytes() {
                let error = request_memory_error(self.body.budget(), declared);
                return Poll::Ready(Err(error_to_status(error)));
            }
            match ready!(Pin::new(&mut self.body).poll_frame(context)) {
                Some(frame) => self.buffer.chunk = frame?.into_data().unwrap_or_default(),
                None if self.buffer.message.is_empty() => return Poll::Ready(Ok(None)),
                None => {
                    return Poll::Ready(Err(Status::invalid_argument(
                        "request body is incomplete",
                    )));
                }
            }
        }
    }

    /// Returns a body that yields each message after checking it and reserving `memory` for its
    /// decoded elements.
    pub(crate) fn into_body(mut self, memory: Arc<ElementMemory>) -> Body {
        // The decoder copies each message, so none of them keeps the connection's buffer alive.
        self.buffer.may_share_chunk = true;
        Body::new(StreamBody::new(stream::poll_fn(move |context| {
            let message = ready!(self.poll_message(context)).transpose();
            Poll::Ready(message.map(|message| {
                let message = message?;
                memory.reserve_for(&message)?;
                Ok::<_, Status>(Frame::data(message.framed))
            }))
        })))
    }
}

/// The input of a [`MessageReader`] that has not been returned yet.
#[derive(Default)]
struct MessageBuffer {
    /// Input that has not been added to `message` yet.
    chunk: Bytes,
    /// The part of the current message that has been received, including its prefix.
    message: Vec<u8>,
    /// Whether a message that arrives in one chunk is returned without being copied.
    may_share_chunk: bool,
}

impl MessageBuffer {
    /// Checks and returns the next message, or returns `None` once it has consumed `chunk`.
    fn take_message(&mut self, limits: &MessageLimits) -> Result<Option<CheckedMessage>, Status> {
        let Some(framed) = self.take_framed(limits.max_encoded_bytes)? else { return Ok(None) };
        let decoded_bytes = limits.check_decoded_size(&framed[PREFIX_BYTES..])?;
        Ok(Some(CheckedMessage { framed, decoded_bytes }))
    }

    /// Returns the size that the incomplete message will have, or 0 if its prefix is missing.
    fn declared_bytes(&self) -> usize {
        let length = self.message.get(1..PREFIX_BYTES);
        length.map_or(0, |mut length| PREFIX_BYTES + length.get_u32() as usize)
    }

    fn take_framed(&mut self, max_bytes: usize) -> Result<Option<Bytes>, Status> {
        if self.message.is_empty() && self.chunk.len() >= PREFIX_BYTES {
            let bytes = PREFIX_BYTES + check_prefix(&self.chunk, max_bytes)?;
            if bytes <= self.chunk.len() {
                let framed = self.chunk.split_to(bytes);
                return Ok(Some(match self.may_share_chunk {
                    true => framed,
                    false => Bytes::copy_from_slice(&framed),
                }));
            }
        }
        // Allocate nothing until a message starts.
        if self.chunk.is_empty() || !self.fill_to(PREFIX_BYTES) {
            return Ok(None);
        }
        let bytes = PREFIX_BYTES + check_prefix(&self.message, max_bytes)?;
        Ok(self.fill_to(bytes).then(|| Bytes::from(mem::take(&mut self.message))))
    }

    /// Moves input to the current message until it has `bytes` bytes. Returns whether it does.
    fn fill_to(&mut self, bytes: usize) -> bool {
        let missing = bytes.saturating_sub(self.message.len());
        let available = self.chunk.split_to(missing.min(self.chunk.len()));
        self.message.reserve_exact(missing);
        self.message.extend_from_slice(&available);
        available.len() == missing
    }
}

/// The memory reservation for the decoded elements of a request.
///
/// The body is dropped as soon as the message is decoded. The caller must therefore keep the
/// reservation until the handler has finished.
pub(crate) struct ElementMemory {
    reservation: Mutex<ByteReservation>,
}

impl ElementMemory {
    pub(crate) fn new(budget: &Arc<ByteBudget>) -> ElementMemory {
        ElementMemory { reservation: Mutex::new(budget.new_reservation()) }
    }

    /// Releases the previous reservation, and reserves memory for the elements of `message`.
    fn reserve_for(&self, message: &CheckedMessage) -> Result<(), Status> {
        let mut reservation = self.reservation.lock();
        reservation.release_all();
        let bytes = message.decoded_bytes.saturating_sub(message.framed.len());
        if bytes > MAX_UNRESERVED_ELEMENT_BYTES && !reservation.try_grow(bytes) {
            // The budget still holds the encoded message too.
            let needed = PREFIX_BYTES + message.decoded_bytes;
            return Err(error_to_status(request_memory_error(reservation.budget(), needed)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use coterie_proto::v1::any_request::Request;
    use proptest::prelude::*;

    use super::*;

    fn limits_of(method: &str) -> Arc<MessageLimits> {
        let mut by_path = MessageLimits::by_path(&Limits::default()).unwrap();
        by_path.remove(&format!("/coterie.v1.{method}")).expect("a repeated field")
    }

    #[test]
    fn nested_elements_are_counted_and_values_are_not_parsed() {
        let update = v1::UpdateRequest { add: vec![String::new(); 7], ..Default::default() };
        let data = Some(v1::put_request::Data::Value("\x12\0".repeat(1000)));
        let put = v1::PutRequest { data, ..Default::default() };
        let calls = [Request::Update(update), Request::Put(put)].map(|request| {
            let request = Some(Box::new(v1::AnyRequest { request: Some(request) }));
            v1::PipelinedCall { number: 1, timeout_ms: 0, request }
        });
        let encoded = v1::PipelineRequest { calls: calls.into(), unordered: true }.encode_to_vec();
        let expected = encoded.len() + 2 * MESSAGE_ELEMENT_BYTES + 7 * STRING_ELEMENT_BYTES;
        assert_eq!(limits_of("Kv/Pipeline").check_decoded_size(&encoded).unwrap(), expected);
    }

    #[test]
    fn too_many_empty_elements_are_rejected() {
        for method in ["Kv/BatchPut", "Kv/BatchGet", "Kv/Pipeline", "Admin/PlanRing"] {
            let limits = limits_of(method);
            assert!(limits.check_decoded_size(&b"\x0a\0".repeat(2000)).is_ok(), "{method}");
            let error = limits.check_decoded_size(&b"\x0a\0".repeat(200_000)).unwrap_err();
            assert!(error.message().contains("too many items"), "{method}: {error}");
        }
    }

    #[test]
    fn only_a_message_that_spans_chunks_is_copied() {
        let limits = limits_of("Kv/Get");
        let framed = Bytes::from_static(b"\0\0\0\0\x03\x0a\x01k");
        for split in 0..=framed.len() {
            let mut buffer = MessageBuffer { may_share_chunk: true, ..MessageBuffer::default() };
            let chunks = [framed.slice(..split), framed.slice(split..)];
            let messages = chunks.into_iter().filter_map(|chunk| {
                buffer.chunk = chunk;
                buffer.take_message(&limits).unwrap().map(|message| message.framed)
            });
            let messages: Vec<Bytes> = messages.collect();
            assert_eq!(messages, std::slice::from_ref(&framed));
            let is_whole = split == 0 || split == framed.len();
            assert_eq!(messages[0].as_ptr() == framed.as_ptr(), is_whole, "{split}");
            assert_eq!(buffer.message.capacity(), 0);
        }
    }

    #[test]
    fn estimate_covers_the_largest_element_types() {
        let largest = size_of::<v1::BatchPutItem>().max(size_of::<v1::Operation>());
        let largest = largest.max(size_of::<v1::BatchWrite>());
        assert!(2 * largest <= MESSAGE_ELEMENT_BYTES, "{largest}");
    }

    proptest! {
        #[test]
        fn scan_counts_every_element_that_the_decoder_creates(
            encoded in prop::collection::vec(prop_oneof![Just(0x0a), Just(0), 0..32u8], 0..12),
        ) {
            let fields = Field::Message { is_repeated: true, fields: RepeatedFields::default() };
            let counted = RepeatedFields([(1, fields)].into()).element_bytes(&encoded);
            if let Ok(request) = v1::BatchPutRequest::decode(&*encoded) {
                prop_assert_eq!(counted, Some(request.items.len() * MESSAGE_ELEMENT_BYTES));
            }
        }
    }
}
