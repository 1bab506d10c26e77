//! The results of pipelined calls that have not been sent yet.
//!
//! Each result is encoded as soon as its call finishes, directly into the gRPC message that will
//! carry it. This relies on a property of Protobuf: the concatenation of two encoded messages
//! decodes as one message with the fields of both.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use coterie_net::bodies::DroppedResponse;
use coterie_net::budget::{ByteBudget, ByteReservation};
use coterie_node::frontend::admission::response_dropped_error;
use coterie_proto::v1::any_response::Response as CallResponse;
use coterie_proto::v1::pipelined_result::Outcome;
use coterie_proto::{LEADER_HEADER, v1};
use prost::encoding::{WireType, encode_key, encode_varint};
use prost::{Message, length_delimiter_len};
use tonic::Status;

use crate::calls::CallReply;
use crate::error::error_to_status;
use crate::messages::PREFIX_BYTES;

/// Target size of a response message that carries several results. A single result that exceeds
/// this size is sent in a message of its own.
const TARGET_MESSAGE_BYTES: usize = 16 << 10;
/// Initial capacity of a message.
const MIN_MESSAGE_CAPACITY: usize = 2 << 10;
/// The number of the field `PipelineResponse.results`.
const RESULTS_FIELD: u32 = 1;

/// A queue of encoded results, divided into response messages.
pub(super) struct ResultQueue {
    /// Results are appended to the last message.
    messages: VecDeque<PartialMessage>,
    /// The number of results in `messages`.
    len: usize,
    budget: Arc<ByteBudget>,
    /// Charges the encoded results to `budget`.
    reservation: ByteReservation,
    /// The leader that the most recent successful call named. Clients send their calls to the
    /// leader, so it rarely changes.
    leader: Option<SocketAddr>,
    /// An encoded `PipelinedResult` that contains only the metadata entry for `leader`.
    leader_metadata: Vec<u8>,
}

/// Space for a gRPC prefix, followed by an encoded `PipelineResponse`.
struct PartialMessage {
    bytes: Vec<u8>,
    results: usize,
}

impl PartialMessage {
    fn new() -> PartialMessage {
        let mut bytes = Vec::with_capacity(MIN_MESSAGE_CAPACITY);
        bytes.resize(PREFIX_BYTES, 0);
        PartialMessage { bytes, results: 0 }
    }
}

impl ResultQueue {
    /// Creates an empty queue whose results count against `budget`.
    pub(super) fn new(budget: &Arc<ByteBudget>) -> ResultQueue {
        ResultQueue {
            messages: VecDeque::new(),
            len: 0,
            budget: Arc::clone(budget),
            reservation: budget.new_reservation(),
            leader: None,
            leader_metadata: Vec::new(),
        }
    }

    /// Returns the number of results.
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// Returns the encoded size of the results.
    pub(super) fn bytes(&self) -> usize {
        self.reservation.bytes()
    }

    /// Adds the result of the call `number`. If the result of a read does not fit in the memory
    /// budget, adds an error for the same call instead.
    pub(super) fn push(
        &mut self,
        number: u64,
        outcome: Result<CallReply<CallResponse>, Status>,
        is_read_only: bool,
    ) {
        let (result, leader) = match outcome {
            Ok(CallReply { message, leader }) => {
                let outcome = Some(Outcome::Response(v1::AnyResponse { response: Some(message) }));
                (v1::PipelinedResult { number, outcome, ..Default::default() }, leader)
            }
            Err(status) => (v1::PipelinedResult::new(number, Err(status)), None),
        };
        let bytes = result.encoded_len();
        if !is_read_only || self.budget.admit_message(bytes) {
            return self.append(&result, bytes, leader);
        }
        let max_bytes = self.budget.max_message_bytes();
        let error = response_dropped_error(DroppedResponse { bytes, max_bytes, is_read_only });
        let rejected = v1::PipelinedResult::new(number, Err(error_to_status(error)));
        self.append(&rejected, rejected.encoded_len(), None);
    }

    /// Encodes `result`, whose encoded size is `bytes`, with a metadata entry for `leader`.
    fn append(&mut self, result: &v1::PipelinedResult, bytes: usize, leader: Option<SocketAddr>) {
        if let Some(address) = leader.filter(|_| leader != self.leader) {
            let metadata = [(LEADER_HEADER.to_owned(), address.to_string())].into();
            self.leader_metadata =
                v1::PipelinedResult { metadata, ..Default::default() }.encode_to_vec();
            self.leader = leader;
        }
        let metadata = if leader.is_some() { &self.leader_metadata[..] } else { &[] };
        let result_bytes = bytes + metadata.len();
        let field_bytes = 1 + length_delimiter_len(result_bytes) + result_bytes;

        let mut message = match self.messages.pop_back() {
            Some(last) if last.bytes.len() + field_bytes <= TARGET_MESSAGE_BYTES => last,
            Some(mut full) => {
                // Only the length of a message is charged to the budget, not its capacity.
                full.bytes.shrink_to_fit();
                self.messages.push_back(full);
                PartialMessage::new()
            }
            None => PartialMessage::new(),
        };
        message.bytes.reserve(field_bytes);
        encode_key(RESULTS_FIELD, WireType::LengthDelimited, &mut message.bytes);
        encode_varint(result_bytes as u64, &mut message.bytes);
        result.encode_raw(&mut message.bytes);
        message.bytes.extend_from_slice(metadata);
        message.results += 1;
        self.messages.push_back(message);
        self.len += 1;
        self.reservation.force_grow(field_bytes);
    }

    /// Removes the oldest message, and returns it with its gRPC prefix and the given `closing`
    /// flag. If the queue is empty, returns a message without results.
    pub(super) fn pop_message(&mut self, closing: bool) -> Bytes {
        let PartialMessage { mut bytes, results } =
            self.messages.pop_front().unwrap_or_else(PartialMessage::new);
        self.len -= results;
        self.reservation.release(bytes.len() - PREFIX_BYTES);
        v1::PipelineResponse { results: Vec::new(), closing }.encode_raw(&mut bytes);
        let length = u32::try_from(bytes.len() - PREFIX_BYTES);
        let length = length.expect("invariant: a result is much smaller than 4 GiB");
        bytes[1..PREFIX_BYTES].copy_from_slice(&length.to_be_bytes());
        bytes.into_boxed_slice().into()
    }
}

#[cfg(test)]
mod tests {
    use coterie_proto::OUTCOME_TRAILER;
    use tonic::Response;

    use super::*;

    fn response_with_key(key_bytes: usize) -> CallResponse {
        CallResponse::Put(v1::PutResponse { key: "k".repeat(key_bytes), ..Default::default() })
    }

    fn pop_and_decode(queue: &mut ResultQueue, closing: bool) -> v1::PipelineResponse {
        let message = queue.pop_message(closing);
        let (prefix, encoded) = message.split_at(PREFIX_BYTES);
        assert_eq!(prefix, [&[0][..], &(encoded.len() as u32).to_be_bytes()].concat());
        v1::PipelineResponse::decode(encoded).unwrap()
    }

    #[test]
    fn results_decode_like_generated_messages() {
        let mut queue = ResultQueue::new(&ByteBudget::unlimited());
        let mut results = Vec::new();
        let leaders = [Some("10.0.0.1:7400"), None, Some("10.0.0.1:7400"), Some("[::1]:7400")];
        for (number, leader) in (0..).zip(leaders) {
            let mut unary = Response::new(response_with_key(120));
            if let Some(leader) = leader {
                unary.metadata_mut().insert(LEADER_HEADER, leader.parse().unwrap());
            }
            results.push(v1::PipelinedResult::new(number, Ok(unary)));
            let leader = leader.map(|address| address.parse().unwrap());
            queue.push(number, Ok(CallReply { message: response_with_key(120), leader }), false);
        }
        results.push(v1::PipelinedResult::new(9, Err(Status::aborted("no"))));
        queue.push(9, Err(Status::aborted("no")), false);
        let expected = v1::PipelineResponse { results, closing: true };
        assert_eq!(pop_and_decode(&mut queue, true), expected);
        assert_eq!(pop_and_decode(&mut queue, false), v1::PipelineResponse::default());
    }

    #[test]
    fn results_are_split_into_messages_and_charged_until_sent() {
        let budget = ByteBudget::new(1 << 20);
        let mut queue = ResultQueue::new(&budget);
        let sizes = [6000, 6000, 6000, 100_000, 10];
        for key_bytes in sizes {
            let message = response_with_key(key_bytes);
            queue.push(1, Ok(CallReply { message, leader: None }), false);
        }
        assert_eq!(queue.len(), sizes.len());
        assert!(budget.used_bytes() > sizes.iter().sum());
        let counts = [(); 4].map(|()| pop_and_decode(&mut queue, false).results.len());
        assert_eq!(counts, [2, 1, 1, 1]);
        assert!(queue.is_empty());
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn only_the_result_of_a_read_is_replaced_by_an_error_beyond_the_budget() {
        let mut queue = ResultQueue::new(&ByteBudget::new(30_000));
        for (number, is_read_only) in [(5, false), (6, false), (7, true)] {
            let reply = CallReply { message: response_with_key(20_000), leader: None };
            queue.push(number, Ok(reply), is_read_only);
        }
        for _ in 0..2 {
            let result = pop_and_decode(&mut queue, false).results.remove(0);
            assert!(matches!(result.outcome, Some(Outcome::Response(_))), "{}", result.number);
        }
        let result = pop_and_decode(&mut queue, false).results.remove(0);
        assert_eq!(result.number, 7);
        assert_eq!(result.metadata[OUTCOME_TRAILER], "not-attempted");
    }
}
