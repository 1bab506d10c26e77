//! Many calls over one stream (`Kv/Pipeline`). By itself a call costs client and node some 16 µs
//! each, as one of many 0.3 to 3 µs.
//!
//! Calls stand in a table until they have their answers. All that came since the last message go
//! out in the next one. A call that is given up leaves the table: if it was not sent by then, it
//! never is. So the table has as many calls as there are callers who wait.
//!
//! Caveat: the node may carry out what was given up after it was sent, as it may for any call.

use std::collections::BTreeMap;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, Stream};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use prost::{DecodeError, Message};
use tokio::sync::{Notify, oneshot};
use tokio::task::yield_now;
use tonic::client::Grpc;
use tonic::transport::Channel;
use tonic::{Request, Status};

use crate::client::failure::{Heard, Outcome, Result, Witness};
use crate::client::messages::{Raw, Reply, message_in};
use crate::codec::{LEADER, PIPELINED_CALLS_MAX};
use crate::proto::v1;

/// Bytes of an answer: above the largest value that a node can be configured for.
pub(crate) const ANSWER_BYTES_MAX: usize = 512 << 20;

const PATH: &str = "/coterie.v1.Kv/Pipeline";

/// Bytes of requests after which a message is sent, and the others go with the next.
const MESSAGE_BYTES: usize = 256 << 10;

/// An answer, and the address of the partition's leader if it was named.
pub(crate) type Told = (Option<String>, Reply);

/// A `PipelineRequest` whose requests are encoded already.
#[derive(Clone, PartialEq, Message)]
struct Calls {
    #[prost(message, repeated, tag = "1")]
    calls: Vec<Call>,
    #[prost(bool, tag = "2")]
    at_once: bool,
}

/// A `PipelinedCall`.
#[derive(Clone, PartialEq, Message)]
struct Call {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(uint64, tag = "2")]
    timeout_ms: u64,
    #[prost(bytes = "bytes", tag = "3")]
    request: Bytes,
}

/// A `PipelineResponse` whose responses are not decoded yet: their callers do that.
#[derive(Clone, PartialEq, Message)]
struct Answers {
    #[prost(message, repeated, tag = "1")]
    answers: Vec<Answer>,
    #[prost(bool, tag = "2")]
    closing: bool,
}

/// A `PipelinedAnswer`.
#[derive(Clone, PartialEq, Message)]
struct Answer {
    #[prost(uint64, tag = "1")]
    number: u64,
    #[prost(btree_map = "string, string", tag = "2")]
    metadata: BTreeMap<String, String>,
    /// A copy, so that a value which is kept does not keep the whole message.
    #[prost(bytes = "vec", tag = "3")]
    response: Vec<u8>,
    #[prost(message, optional, tag = "4")]
    error: Option<v1::CallError>,
}

impl Answer {
    fn read(mut self) -> Result<Told, Status> {
        match self.error {
            Some(error) => Err(error.into_status(self.metadata)),
            None => {
                let response = message_in(self.response.into());
                Ok((self.metadata.remove(LEADER), Reply::Message(response)))
            }
        }
    }
}

/// A stream, from its first call to its end.
#[derive(Debug, Default)]
pub(crate) struct Pipeline {
    table: Mutex<Table>,
    /// Tells the sending side that there is a call, or will be none any more.
    news: Notify,
}

#[derive(Debug, Default)]
struct Table {
    waiting: BTreeMap<u64, Waiting>,
    /// The number of the last call that was taken in, and of the last one that was sent.
    taken: u64,
    sent: u64,
    /// Whether it takes no more calls.
    is_closed: bool,
}

#[derive(Debug)]
struct Waiting {
    call: Call,
    caller: oneshot::Sender<Result<Answer, Heard>>,
}

/// A call's place in the table, given back when dropped.
struct Place<'p> {
    pipeline: &'p Pipeline,
    number: u64,
}

impl Drop for Place<'_> {
    fn drop(&mut self) {
        let _given_up = self.pipeline.table.lock().waiting.remove(&self.number);
    }
}

/// The receiving side. However it ends, also with its runtime, those who wait hear of it.
struct Receiver(Arc<Pipeline>);

impl Drop for Receiver {
    fn drop(&mut self) {
        self.0.end(&Heard::lost("the client was shut down"));
    }
}

impl Pipeline {
    pub(crate) fn takes_calls(&self) -> bool {
        !self.table.lock().is_closed
    }

    /// Has a call answered, for which `AnyRequest` has this field. `None` if the stream takes no
    /// more calls.
    pub(crate) async fn ask(
        &self,
        request: Bytes,
        timeout: Option<Duration>,
    ) -> Option<Result<Told, Heard>> {
        let in_ms = |time: Duration| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1);
        let timeout_ms = timeout.map_or(0, in_ms);
        let (caller, answer) = oneshot::channel();
        let _place = {
            let mut table = self.table.lock();
            if table.is_closed {
                return None;
            }
            table.taken += 1;
            let number = table.taken;
            let call = Call { number, timeout_ms, request };
            table.waiting.insert(number, Waiting { call, caller });
            Place { pipeline: self, number }
        };
        self.news.notify_one();
        Some(match answer.await {
            Ok(Ok(answer)) => answer.read().map_err(|status| Heard::of(&status)),
            Ok(Err(heard)) => Err(heard),
            Err(_gone) => Err(Heard::lost("the stream is gone")),
        })
    }

    /// Opens the stream by a request that shows its sender, and receives the answers to its end.
    pub(crate) async fn run(self: Arc<Self>, channel: Channel, request: Request<()>) {
        let receiver = Receiver(Arc::clone(&self));
        let heard = self.receive(channel, request).await;
        receiver.0.end(&heard);
    }

    /// Why there are no more answers. Before the first one, it is what became of all calls.
    async fn receive(self: &Arc<Self>, channel: Channel, request: Request<()>) -> Heard {
        let mut grpc = Grpc::new(channel).max_decoding_message_size(ANSWER_BYTES_MAX);
        if let Err(error) = grpc.ready().await {
            return Heard::of(&Status::from_error(error.into()));
        }
        let request = request.map(|()| Arc::clone(self).messages());
        let opened = grpc.streaming(request, PathAndQuery::from_static(PATH), Raw).await;
        let mut answers = match opened {
            Ok(response) => response.into_inner(),
            Err(status) => return Heard::of(&status),
        };
        loop {
            let taken = match answers.message().await {
                Ok(Some(message)) => self.take_answers(message),
                Ok(None) => return Heard::lost("the node ended the stream"),
                Err(status) => return heard_at_end(&status),
            };
            if let Err(error) = taken {
                return Heard::lost(error.to_string());
            }
        }
    }

    fn take_answers(&self, message: Bytes) -> Result<(), DecodeError> {
        let Answers { answers, closing } = Answers::decode(message)?;
        let mut table = self.table.lock();
        table.is_closed |= closing;
        let mut told = Vec::with_capacity(answers.len());
        for answer in answers {
            // Some were given up.
            told.extend(table.waiting.remove(&answer.number).map(|it| (it.caller, answer)));
        }
        drop(table);
        if closing {
            self.news.notify_one();
        }
        for (caller, answer) in told {
            let _given_up = caller.send(Ok(answer));
        }
        Ok(())
    }

    /// Tells all who wait what became of their calls.
    fn end(&self, heard: &Heard) {
        let mut table = self.table.lock();
        table.is_closed = true;
        let sent = table.sent;
        let waiting = mem::take(&mut table.waiting);
        drop(table);
        self.news.notify_one();
        for (number, Waiting { caller, .. }) in waiting {
            let mut heard = heard.clone();
            if heard.witness == Witness::Loss && number > sent {
                heard.witness = Witness::NoConnection;
            }
            let _given_up = caller.send(Err(heard));
        }
    }

    /// The messages to the node, until the stream is closed and all is sent.
    fn messages(self: Arc<Self>) -> impl Stream<Item = Bytes> + Send + 'static {
        stream::unfold(self, |this| async move {
            loop {
                if let Some(message) = this.next_message() {
                    return Some((message, this));
                }
                if !this.takes_calls() {
                    return None;
                }
                this.news.notified().await;
                if this.is_busy() {
                    // Callers that run next have something to send as well.
                    yield_now().await;
                }
            }
        })
    }

    fn is_busy(&self) -> bool {
        self.table.lock().waiting.len() > 1
    }

    /// The calls that are not sent yet, as one message.
    fn next_message(&self) -> Option<Bytes> {
        let mut table = self.table.lock();
        let Table { waiting, sent, .. } = &mut *table;
        let mut calls = Vec::new();
        let mut bytes = 0;
        for (number, Waiting { call, .. }) in waiting.range_mut(*sent + 1..) {
            if bytes >= MESSAGE_BYTES || calls.len() == PIPELINED_CALLS_MAX {
                break;
            }
            bytes += call.request.len();
            *sent = *number;
            calls.push(mem::take(call));
        }
        drop(table);
        // Whoever asks at the same time asks for no order.
        (!calls.is_empty()).then(|| Calls { calls, at_once: true }.encode_to_vec().into())
    }
}

/// The fate of the calls that had no answer when a stream ended so. The node may say that it has
/// begun none of them.
fn heard_at_end(status: &Status) -> Heard {
    let heard = Heard::of(status);
    match heard.outcome {
        Some(Outcome::NotAttempted) => heard,
        _ => Heard::lost(heard.message),
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use futures_util::future::BoxFuture;
    use tonic::Code;
    use tonic::metadata::MetadataMap;

    use super::*;
    use crate::client::messages::field;
    use crate::proto::v1::any_request::Request as Asked;

    type Asking<'p> = BoxFuture<'p, Option<Result<Told, Heard>>>;

    /// Asks for a key, and waits.
    fn ask<'p>(pipeline: &'p Pipeline, key: &str) -> Asking<'p> {
        let request = v1::GetRequest { key: key.to_owned(), ..Default::default() };
        let mut asking = pipeline.ask(field(2, &request), None).boxed();
        assert!(asking.as_mut().now_or_never().is_none(), "nobody answers yet");
        asking
    }

    /// The keys in the next message, with the numbers of their calls.
    fn sent(pipeline: &Pipeline) -> Vec<(u64, String)> {
        let message = pipeline.next_message().unwrap_or_default();
        let message = v1::PipelineRequest::decode(message).expect("a message");
        let key = |call: v1::PipelinedCall| match call.request.and_then(|it| it.request) {
            Some(Asked::Get(request)) => (call.number, request.key),
            other => panic!("{other:?} was not asked"),
        };
        message.calls.into_iter().map(key).collect()
    }

    fn heard(asking: Asking<'_>) -> Heard {
        let answer = asking.now_or_never().expect("an answer").expect("the stream took the call");
        answer.expect_err("nothing good")
    }

    #[test]
    fn calls_go_out_together_and_once_unless_they_were_given_up() {
        let pipeline = Pipeline::default();
        let first = ask(&pipeline, "a");
        let given_up = ask(&pipeline, "b");
        let last = ask(&pipeline, "c");
        drop(given_up);
        assert_eq!(sent(&pipeline), [(1, "a".to_owned()), (3, "c".to_owned())]);
        assert!(sent(&pipeline).is_empty());
        drop((first, last));
        assert!(pipeline.table.lock().waiting.is_empty());
    }

    #[test]
    fn an_end_tells_what_was_sent_from_what_was_not() {
        let pipeline = Pipeline::default();
        let early = ask(&pipeline, "a");
        assert_eq!(sent(&pipeline).len(), 1);
        let late = ask(&pipeline, "b");
        pipeline.end(&Heard::lost("reset"));
        assert_eq!(heard(early).witness, Witness::Loss);
        assert_eq!(heard(late).witness, Witness::NoConnection);
        assert!(pipeline.ask(Bytes::new(), None).now_or_never().expect("at once").is_none());
    }

    #[test]
    fn a_node_may_end_a_stream_and_say_that_it_began_nothing_else() {
        let mut trailers = MetadataMap::new();
        trailers.insert("coterie-outcome", "not-attempted".parse().expect("a value"));
        let refused = Status::with_metadata(Code::ResourceExhausted, "full", trailers);
        let cases = [(refused, Witness::Node), (Status::resource_exhausted("full"), Witness::Loss)];
        for (status, witness) in cases {
            let pipeline = Pipeline::default();
            let asking = ask(&pipeline, "a");
            assert_eq!(sent(&pipeline).len(), 1);
            pipeline.end(&heard_at_end(&status));
            let heard = heard(asking);
            assert_eq!((heard.witness, heard.message.as_str()), (witness, "full"));
        }
    }

    #[test]
    fn an_error_tells_as_much_as_that_of_a_call_by_itself() {
        let mut trailers = MetadataMap::new();
        let words = [
            ("coterie-code", "condition_failed"),
            ("coterie-outcome", "failed"),
            ("coterie-leader", "10.0.0.1:7400"),
            ("retry-after-ms", "70"),
        ];
        for (name, word) in words {
            trailers.insert(name, word.parse().expect("a value"));
        }
        let failed = v1::ConditionFailed { step: 3, found: true, ..Default::default() };
        let details = failed.to_details(Code::FailedPrecondition, "no");
        let code = Code::FailedPrecondition;
        let status = Status::with_details_and_metadata(code, "no", details, trailers);
        for status in [status, Status::unavailable("proxy"), Status::cancelled("late")] {
            let pipeline = Pipeline::default();
            let asking = ask(&pipeline, "a");
            let answers = vec![v1::PipelinedAnswer::new(1, Err(status.clone()))];
            let message = v1::PipelineResponse { answers, closing: true }.encode_to_vec();
            pipeline.take_answers(message.into()).expect("a message");
            assert_eq!(heard(asking), Heard::of(&status));
            assert!(!pipeline.takes_calls(), "it was to be closed");
        }
    }
}
