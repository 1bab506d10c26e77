//! HTTP request and response bodies whose buffered bytes count against the node's memory budget.

use std::convert::Infallible;
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::{CONNECTION, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Request, Response, Version};
use tokio::time::Sleep;
use tonic::{Code, Status};

use crate::budget::{ByteBudget, ByteReservation};
use crate::connections::{
    ConnectionState, PortConnections, RequestCharge, RequestGuard, UnauthenticatedCharge,
};
use crate::trailers::fit_trailers;

/// Estimated memory of a request that a handler is serving: its task, its headers, and the encoding
/// and decoding buffers of gRPC.
const REQUEST_OVERHEAD_BYTES: usize = 32 << 10;

/// The limits on the HTTP request bodies that are received on one listening port.
pub struct BodyLimits {
    /// The connections of the port.
    pub port: Arc<PortConnections>,
    /// The memory budget that all buffered bodies on this port share.
    pub budget: Arc<ByteBudget>,
    /// The maximum size of one request body, in bytes. For a streaming request that carries a
    /// `MessageConsumedSignal`, the limit applies to each message separately.
    pub max_request_bytes: usize,
    /// How long a client may pause within a request. While the port needs its resources, this is the
    /// time in which it must send the rest of the request.
    pub max_request_time: Duration,
    /// Converts an exceeded limit into the error returned to the client. It also receives `budget`.
    pub reject: fn(LimitExceeded, &ByteBudget) -> Status,
}

impl BodyLimits {
    /// Returns the same limits, with the budget restricted to the share of `user`.
    pub fn for_user(self: &Arc<Self>, user: UserId) -> Arc<BodyLimits> {
        match user {
            UserId::ANONYMOUS => Arc::clone(self),
            _ => Arc::new(BodyLimits {
                port: Arc::clone(&self.port),
                budget: self.budget.for_user(user),
                ..**self
            }),
        }
    }
}

/// A limit that a request body exceeded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LimitExceeded {
    /// Buffering the body would exceed the shared memory budget.
    #[error("no memory for a request of {bytes} bytes")]
    Budget {
        /// The size of the body, as far as it is known.
        bytes: usize,
    },
    /// The body is larger than the limit for a single request.
    #[error("request exceeds {max} bytes")]
    Size {
        /// The maximum size of a request body, in bytes.
        max: usize,
    },
    /// The body did not arrive in full before the timeout.
    #[error("request body was not received within {} ms", max.as_millis())]
    Time {
        /// The time allowed for receiving the body.
        max: Duration,
    },
}

/// Returns true if the `Content-Type` header starts with `application/grpc`, which includes
/// variants such as `application/grpc+proto`.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let content_type = headers.get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// A handle for removing the limits on a request body after the sender has been authenticated.
#[derive(Clone, Debug, Default)]
pub struct LimitExemption(Arc<AtomicBool>);

impl LimitExemption {
    /// Removes the limits on the request body.
    pub(crate) fn grant(&self) {
        self.0.store(true, Ordering::Relaxed);
    }

    fn is_granted(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

/// Lets a request handler signal that it has consumed one message of a streaming request body. The
/// signal resets the body's byte count and timer, so that the size and time limits apply to each
/// message separately. A streaming request carries this handle in its extensions.
#[derive(Clone, Debug, Default)]
pub struct MessageConsumedSignal(Arc<AtomicBool>);

impl MessageConsumedSignal {
    /// Signals that the handler has consumed a message. The next time the body is polled, it
    /// releases its reserved memory and resets its byte count and timer.
    pub fn mark_consumed(&self) {
        self.0.store(true, Ordering::Relaxed);
    }
}

/// An extension of an HTTP/1 request that has a body. [`LimitedBody`] reports the end of the body to
/// the connection in it.
#[derive(Clone)]
pub(crate) struct UnreadBody(pub(crate) Arc<ConnectionState>);

/// A request body with limits on its size, its transfer time and its use of the shared memory
/// budget.
pub struct LimitedBody {
    body: Incoming,
    is_http_2: bool,
    limits: Arc<BodyLimits>,
    reservation: ByteReservation,
    /// The timer for `max_request_time`. It starts when a read of the body has to wait for data.
    deadline: Option<Pin<Box<Sleep>>>,
    exemption: Option<LimitExemption>,
    consumed: Option<MessageConsumedSignal>,
    unread: Option<UnreadBody>,
    unlimited: bool,
}

impl LimitedBody {
    /// Wraps the body of `request`. The limits apply until the body is complete or `exemption` is
    /// granted.
    pub fn wrap(
        request: Request<Incoming>,
        limits: &Arc<BodyLimits>,
        exemption: Option<LimitExemption>,
    ) -> Request<LimitedBody> {
        let is_http_2 = request.version() == Version::HTTP_2;
        let consumed = request.extensions().get().cloned();
        let unread = request.extensions().get().cloned();
        request.map(|body| LimitedBody {
            body,
            is_http_2,
            limits: Arc::clone(limits),
            reservation: limits.budget.new_reservation(),
            deadline: None,
            exemption,
            consumed,
            unread,
            unlimited: false,
        })
    }

    /// Returns the memory budget that the body counts against.
    pub fn budget(&self) -> &ByteBudget {
        &self.limits.budget
    }

    /// Returns whether the client sent the whole body. Call this after hyper has reported the end
    /// of the body.
    ///
    /// An HTTP/2 body is complete only if the client sent the END_STREAM flag.
    fn is_complete(&self) -> bool {
        // An HTTP/1 body without a length uses chunked encoding. Hyper returns an error if the last
        // chunk is missing, so a chunked body that ended without an error is complete.
        let is_chunked = !self.is_http_2 && self.body.size_hint().exact().is_none();
        is_chunked || self.body.is_end_stream()
    }

    /// Returns whether a streaming request is idle: the handler has consumed all received data, and
    /// the next message has not started to arrive. The time limit for receiving a request does not
    /// apply while the stream is idle.
    fn is_between_messages(&mut self) -> bool {
        let Some(consumed) = &self.consumed else { return false };
        if consumed.0.swap(false, Ordering::Relaxed) {
            self.reservation.release_all();
            self.deadline = None;
        }
        self.reservation.bytes() == 0
    }

    /// Stops enforcing limits on this body: releases its reserved memory and cancels its deadline.
    fn lift_limits(&mut self) {
        self.unlimited = true;
        self.reservation.release_all();
        self.deadline = None;
    }

    /// Releases the body's reserved memory, cancels its deadline, and returns the error status for
    /// the exceeded limit.
    fn reject_request(&mut self, exceeded: LimitExceeded) -> Status {
        self.lift_limits();
        (self.limits.reject)(exceeded, &self.limits.budget)
    }

    /// Reserves memory for `bytes` more bytes of the body. Fails if the request size limit or the
    /// shared budget would be exceeded.
    fn reserve_budget(&mut self, bytes: usize) -> Result<(), Status> {
        let max_size = self.limits.max_request_bytes;
        let received = self.reservation.bytes().saturating_add(bytes);
        if received > max_size {
            Err(self.reject_request(LimitExceeded::Size { max: max_size }))
        } else if !self.reservation.try_grow(bytes) {
            let missing = usize::try_from(self.body.size_hint().lower()).unwrap_or(usize::MAX);
            let bytes = received.saturating_add(missing);
            Err(self.reject_request(LimitExceeded::Budget { bytes }))
        } else {
            Ok(())
        }
    }

    /// Polls the timer for receiving the request, and starts the timer on the first call. Returns
    /// the error status once the timer has expired.
    fn poll_deadline(&mut self, context: &mut Context<'_>) -> Poll<Status> {
        let max = self.limits.max_request_time;
        let deadline = self.deadline.get_or_insert_with(|| Box::pin(tokio::time::sleep(max)));
        ready!(deadline.as_mut().poll(context));
        Poll::Ready(self.reject_request(LimitExceeded::Time { max }))
    }
}

impl Body for LimitedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if !self.unlimited && self.exemption.as_ref().is_some_and(LimitExemption::is_granted) {
            self.lift_limits();
        }
        let unlimited = self.unlimited;
        let may_idle = self.is_between_messages() || unlimited;
        let incomplete =
            || Poll::Ready(Some(Err(Status::invalid_argument("request body is incomplete"))));
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Pending if may_idle => Poll::Pending,
            Poll::Pending => self.poll_deadline(context).map(|status| Some(Err(status))),
            Poll::Ready(None) if !self.is_complete() => incomplete(),
            Poll::Ready(None) => {
                if let Some(UnreadBody(connection)) = self.unread.take() {
                    connection.has_unread_body.store(false, Ordering::Relaxed);
                }
                Poll::Ready(None)
            }
            Poll::Ready(Some(Err(error))) => {
                let status = Status::from_error(Box::new(error));
                // tonic would take CANCELLED for the end of the request. Only a stream may end so.
                let is_reset = matches!(status.code(), Code::Cancelled | Code::Internal);
                match is_reset && self.is_http_2 && self.consumed.is_none() {
                    true => incomplete(),
                    false => Poll::Ready(Some(Err(status))),
                }
            }
            Poll::Ready(Some(Ok(frame))) => {
                if !unlimited {
                    let bytes = frame.data_ref().map_or(0, Bytes::len);
                    self.reserve_budget(bytes)?;
                    if bytes > 0
                        && self.deadline.is_some()
                        && self.limits.port.tolerates_slow_upload(self.budget())
                    {
                        self.deadline = None;
                    }
                }
                Poll::Ready(Some(Ok(frame)))
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// The boxed future of a response that an HTTP or gRPC service returns.
pub type ServiceFuture =
    Pin<Box<dyn Future<Output = Result<Response<tonic::body::Body>, Infallible>> + Send>>;

/// The limits on a response body.
///
/// Only the response to a read is dropped if it does not fit in the budget. A write has taken effect
/// by then, and the memory for any values that it returns was reserved before.
pub struct ResponseLimits {
    /// The memory budget that the body counts against.
    pub budget: Arc<ByteBudget>,
    /// Builds the error that ends a gRPC response which does not fit.
    pub reject: fn(DroppedResponse) -> Status,
    /// Whether every request with this method is a read. See also [`ReadOnlyMarker`].
    pub is_read_only: bool,
}

/// A response that does not fit in the memory budget.
#[derive(Clone, Copy, Debug)]
pub struct DroppedResponse {
    /// The size of the response.
    pub bytes: usize,
    /// The size of the largest response that fits in the budget.
    pub max_bytes: usize,
    /// Whether the request is known to have changed nothing.
    pub is_read_only: bool,
}

/// A response extension which states that the request changed nothing, although other requests with
/// the same method may.
#[derive(Clone, Copy, Debug)]
pub struct ReadOnlyMarker;

/// The memory budget that a response counts against.
enum ResponseAccount {
    /// A budget for authenticated clients.
    Budget(ResponseLimits),
    /// The port's budget for unauthenticated clients. The charge covers the request itself.
    Unauthenticated { _request: Option<UnauthenticatedCharge> },
    /// No budget, because the sender limits its own buffers.
    Exempt,
}

/// A future that resolves to the response to a request, and marks the request's connection as busy
/// in the meantime.
pub struct ResponseFuture {
    reply: ServiceFuture,
    /// A guard that marks the connection as busy. When the response is ready, the guard is moved
    /// into the response body and this field becomes `None`.
    request: Option<RequestGuard>,
    account: ResponseAccount,
    /// If this is granted before the response is ready, the response counts against no budget.
    exemption: Option<LimitExemption>,
}

impl ResponseFuture {
    /// Wraps the response to an authenticated request. Its body counts against `limits`, or against
    /// the `Arc<ByteBudget>` in the response's extensions if there is one.
    pub fn new(
        reply: ServiceFuture,
        connection: &Arc<ConnectionState>,
        limits: ResponseLimits,
    ) -> ResponseFuture {
        ResponseFuture::with_account(reply, connection, ResponseAccount::Budget(limits))
    }

    /// Wraps the response to a request that is served without authentication. The request and its
    /// response count against the port's budget for unauthenticated clients, unless the handler
    /// grants `exemption` before it responds.
    pub fn unauthenticated(
        reply: ServiceFuture,
        connection: &Arc<ConnectionState>,
        exemption: Option<LimitExemption>,
    ) -> ResponseFuture {
        let _request = Some(UnauthenticatedCharge::new(connection, REQUEST_OVERHEAD_BYTES));
        let account = ResponseAccount::Unauthenticated { _request };
        ResponseFuture { exemption, ..ResponseFuture::with_account(reply, connection, account) }
    }

    /// Wraps an error response that is ready at once. Its body counts against the port's budget for
    /// unauthenticated clients.
    pub fn rejection(reply: ServiceFuture, connection: &Arc<ConnectionState>) -> ResponseFuture {
        let account = ResponseAccount::Unauthenticated { _request: None };
        ResponseFuture::with_account(reply, connection, account)
    }

    /// Attaches `charge` to the response, so that it is released once the response is written.
    pub(crate) fn with_charge(mut self, charge: RequestCharge) -> ResponseFuture {
        if let Some(request) = &mut self.request {
            request.charge = Some(Arc::new(charge));
        }
        self
    }

    fn with_account(
        reply: ServiceFuture,
        connection: &Arc<ConnectionState>,
        account: ResponseAccount,
    ) -> ResponseFuture {
        let request = Some(RequestGuard::new(connection));
        ResponseFuture { reply, request, account, exemption: None }
    }
}

impl Future for ResponseFuture {
    type Output = Result<Response<ResponseBody>, Infallible>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let Ok(mut response) = ready!(self.reply.as_mut().poll(context));
        let request =
            self.request.take().expect("invariant: a future is not polled after completion");
        if request.connection.has_unread_body.load(Ordering::Relaxed) {
            // Hyper closes the connection if the rest of the body has not arrived, and a client that
            // does not expect this would lose its next request.
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        } else {
            request.connection.has_unanswered_input.store(false, Ordering::Relaxed);
        }
        let is_grpc = is_grpc(response.headers());
        if is_grpc {
            // The status of a call that fails without a message is in the headers.
            fit_trailers(response.headers_mut());
        }
        let mut account = std::mem::replace(&mut self.account, ResponseAccount::Exempt);
        if let ResponseAccount::Budget(limits) = &mut account {
            if let Some(own_budget) = response.extensions().get::<Arc<ByteBudget>>() {
                limits.budget = Arc::clone(own_budget);
                request.connection.set_stream_budget(own_budget);
            }
            limits.is_read_only |= response.extensions().get::<ReadOnlyMarker>().is_some();
        }
        let is_exempt = self.exemption.as_ref().is_some_and(LimitExemption::is_granted);
        let account = if is_exempt { ResponseAccount::Exempt } else { account };
        let wrap = |body| ResponseBody { body, request, account, is_grpc };
        Poll::Ready(Ok(response.map(wrap)))
    }
}

/// A response body whose chunks count against the memory budget until they are written to the
/// socket.
///
/// A gRPC read that does not fit in the budget ends with an error in its trailers. A plain HTTP
/// response sends its status before its body and so cannot report an error later. The size of a
/// plain HTTP response is therefore checked earlier, before the handler returns the response.
pub struct ResponseBody {
    body: tonic::body::Body,
    request: RequestGuard,
    account: ResponseAccount,
    is_grpc: bool,
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        let data = match frame.map(|frame| frame.map(Frame::into_data)) {
            Some(Ok(Ok(data))) => data,
            Some(Ok(Err(mut other))) => {
                if let Some(trailers) = other.trailers_mut() {
                    fit_trailers(trailers);
                }
                return Poll::Ready(Some(Ok(other)));
            }
            Some(Err(error)) => return Poll::Ready(Some(Err(error))),
            None => return Poll::Ready(None),
        };
        let ResponseLimits { budget, reject, is_read_only } = match &self.account {
            ResponseAccount::Budget(limits) => limits,
            ResponseAccount::Unauthenticated { .. } => {
                let data = self.request.track_unauthenticated_response_chunk(data);
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            ResponseAccount::Exempt => return Poll::Ready(Some(Ok(Frame::data(data)))),
        };
        if self.is_grpc && *is_read_only && !budget.admit_message(data.len()) {
            let rejection = reject(DroppedResponse {
                bytes: data.len(),
                max_bytes: budget.max_message_bytes(),
                is_read_only: true,
            });
            self.body = tonic::body::Body::empty();
            let mut trailers = HeaderMap::new();
            let encoded = rejection.add_header(&mut trailers);
            return Poll::Ready(Some(encoded.map(|()| Frame::trailers(trailers))));
        }
        Poll::Ready(Some(Ok(Frame::data(self.request.track_response_chunk(data, budget)))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
