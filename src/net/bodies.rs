//! The bodies of requests and answers, counted while this node holds them.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONTENT_TYPE, HeaderMap};
use hyper::{Request, Response, Version};
use tokio::time::Sleep;
use tonic::Status;

use crate::net::budget::{ByteBudget, ByteShare};
use crate::net::connections::{ConnectionState, OpenRequest};

/// Limits for the request bodies of a port, and the refusal of bodies that exceed them.
pub(crate) struct BodyLimits {
    /// The budget that all bodies share.
    pub(crate) budget: Arc<ByteBudget>,
    pub(crate) request_bytes_max: usize,
    /// How long a request may take to come whole.
    pub(crate) request_time_max: Duration,
    pub(crate) refuse: fn(Excess) -> Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Excess {
    #[error("overloaded: pending_bytes_max is {max}")]
    Budget { max: usize },
    #[error("the request has more than {max} bytes")]
    Size { max: usize },
    #[error("the request did not come whole within {} ms", max.as_millis())]
    Time { max: Duration },
}

pub(crate) fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Lifts the limits of a request's body once its sender is known.
#[derive(Clone, Debug, Default)]
pub(crate) struct Trust(Arc<AtomicBool>);

impl Trust {
    pub(crate) fn grant(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// Has a body of many messages counted anew when one was taken: only the next one is held then. It
/// is among the extensions of a request with such a body.
#[derive(Clone, Debug, Default)]
pub(crate) struct Taken(Arc<AtomicBool>);

impl Taken {
    pub(crate) fn note(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// The body of a request on its way in. After an [`Excess`] what follows is no longer counted: it
/// is for readers that throw it away.
pub(crate) struct Upload {
    body: Incoming,
    is_http_2: bool,
    limits: Arc<BodyLimits>,
    share: ByteShare,
    /// Runs from when the body was first waited for.
    deadline: Option<Pin<Box<Sleep>>>,
    trust: Option<Trust>,
    taken: Option<Taken>,
    unlimited: bool,
}

impl Upload {
    /// A request with a body that is limited until it has come whole, or until its sender is
    /// trusted.
    pub(crate) fn of(
        request: Request<Incoming>,
        limits: &Arc<BodyLimits>,
        trust: Option<Trust>,
    ) -> Request<Upload> {
        let is_http_2 = request.version() == Version::HTTP_2;
        let (limits, share) = (Arc::clone(limits), limits.budget.share());
        let taken = request.extensions().get().cloned();
        request.map(|body| Upload {
            body,
            is_http_2,
            limits,
            share,
            deadline: None,
            trust,
            taken,
            unlimited: false,
        })
    }

    /// Whether a body after which nothing more comes has come whole. With HTTP/2, hyper shows the
    /// same end when the client resets the stream without an error, and when the node closes the
    /// connection of a client that is silent. Only the end that the client has marked counts.
    fn is_whole(&self) -> bool {
        // In HTTP/1 a body without a length is in chunks, and fails unless the last one came.
        let is_chunked = !self.is_http_2 && self.body.size_hint().exact().is_none();
        is_chunked || self.body.is_end_stream()
    }

    /// Whether it is between two messages, where a client may take its time.
    fn is_between_messages(&mut self) -> bool {
        let Some(taken) = &self.taken else { return false };
        if taken.0.swap(false, Ordering::Relaxed) {
            self.share.clear();
            self.deadline = None;
        }
        self.share.bytes() == 0
    }

    fn is_unlimited(&mut self) -> bool {
        if !self.unlimited
            && self.trust.as_ref().is_some_and(|trust| trust.0.load(Ordering::Relaxed))
        {
            self.lift();
        }
        self.unlimited
    }

    fn lift(&mut self) {
        self.unlimited = true;
        self.share.clear();
        self.deadline = None;
    }

    fn refuse(&mut self, excess: Excess) -> Status {
        self.lift();
        (self.limits.refuse)(excess)
    }

    fn count(&mut self, bytes: usize) -> Result<(), Status> {
        let size_max = self.limits.request_bytes_max;
        let budget_max = self.limits.budget.bytes_max;
        if self.share.bytes().saturating_add(bytes) > size_max {
            Err(self.refuse(Excess::Size { max: size_max }))
        } else if !self.share.grow(bytes) {
            Err(self.refuse(Excess::Budget { max: budget_max }))
        } else {
            Ok(())
        }
    }

    fn poll_deadline(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let max = self.limits.request_time_max;
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(max)));
        ready!(deadline.as_mut().poll(context));
        Poll::Ready(self.refuse(Excess::Time { max }))
    }
}

impl Body for Upload {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let unlimited = self.is_unlimited();
        let may_rest = self.is_between_messages() || unlimited;
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Pending if may_rest => Poll::Pending,
            Poll::Pending => self.poll_deadline(context).map(|status| Some(Err(status))),
            Poll::Ready(None) if !self.is_whole() => {
                Poll::Ready(Some(Err(Status::invalid_argument("the request was not sent whole"))))
            }
            Poll::Ready(frame) => Poll::Ready(frame.map(|frame| {
                let frame = frame.map_err(|error| Status::from_error(Box::new(error)))?;
                if !unlimited {
                    self.count(frame.data_ref().map_or(0, Bytes::len))?;
                }
                Ok(frame)
            })),
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

pub(crate) type Reply =
    Pin<Box<dyn Future<Output = Result<Response<tonic::body::Body>, Infallible>> + Send>>;

/// The budget of an answer, and the refusal of one for which there is no room, by the size of the
/// budget. Only calls of gRPC are refused so late, and none without a refusal.
pub(crate) type AnswerLimits = (Arc<ByteBudget>, Option<fn(usize) -> Status>);

pub(crate) struct Answering {
    reply: Reply,
    /// `None` once it is answered.
    request: Option<OpenRequest>,
    limits: Option<AnswerLimits>,
}

impl Answering {
    /// Answers by what the service replies; without limits its body is not counted.
    pub(crate) fn new(
        reply: Reply,
        from: &Arc<ConnectionState>,
        limits: Option<AnswerLimits>,
    ) -> Answering {
        Answering { reply, request: Some(OpenRequest::new(from)), limits }
    }
}

impl Future for Answering {
    type Output = Result<Response<Answer>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(response) = ready!(self.reply.as_mut().poll(context));
        let request = self.request.take().expect("invariant: a future is not polled once it ended");
        let is_grpc = is_grpc(response.headers());
        let limits = self.limits.take();
        Poll::Ready(Ok(response.map(|body| Answer { body, request, limits, is_grpc })))
    }
}

/// The body of an answer on its way out: each piece is counted until it is written.
///
/// A call of gRPC whose answer is too much ends with the refusal in its trailers. Other answers
/// have told their status by then: they are judged before, by their size.
pub(crate) struct Answer {
    body: tonic::body::Body,
    request: OpenRequest,
    limits: Option<AnswerLimits>,
    is_grpc: bool,
}

impl Body for Answer {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let Some((budget, refuse)) = &self.limits else { return Poll::Ready(frame) };
        let data = match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(other))) => return Poll::Ready(Some(Ok(other))),
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            None => return Poll::Ready(None),
        };
        if let Some(refuse) = refuse.filter(|_| self.is_grpc)
            && !budget.admits(data.len())
        {
            let refusal = refuse(budget.bytes_max);
            self.body = tonic::body::Body::empty();
            let mut trailers = HeaderMap::new();
            let told = refusal.add_header(&mut trailers);
            return Poll::Ready(Some(told.map(|()| Frame::trailers(trailers))));
        }
        Poll::Ready(Some(Ok(Frame::data(self.request.unread(data, budget)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
