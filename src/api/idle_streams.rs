//! Encodes gRPC response streams that are idle most of the time.
//!
//! The codec of `tonic` keeps a buffer as large as a stream's largest message until the stream ends,
//! outside every memory budget. A handler therefore gives `tonic` an empty stream, and attaches the
//! real body to its response. That body allocates each message separately.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use axum::http::HeaderMap;
use bytes::Bytes;
use coterie_net::bodies::ServiceFuture;
use futures_util::{StreamExt, stream};
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

use crate::messages::PREFIX_BYTES;

/// The response extension that carries the body. Extensions must be `Clone` and `Sync`.
#[derive(Clone)]
struct AttachedBody(Arc<Mutex<Body>>);

/// Returns a response with `messages`. The server must pass it through [`use_attached_body`].
pub(crate) fn respond<M: Message + 'static>(messages: BoxStream<M>) -> Response<BoxStream<M>> {
    let body = Body::new(MessageFrames { messages: Some(messages) });
    let empty: BoxStream<M> = Box::pin(stream::empty());
    let mut response = Response::new(empty);
    response.extensions_mut().insert(AttachedBody(Arc::new(Mutex::new(body))));
    response
}

/// Replaces the body of a response from [`respond`] with its messages.
pub(crate) fn use_attached_body(handler: ServiceFuture) -> ServiceFuture {
    Box::pin(async move {
        let mut response = handler.await?;
        if let Some(AttachedBody(body)) = response.extensions_mut().remove::<AttachedBody>() {
            std::mem::swap(response.body_mut(), &mut *body.lock());
        }
        Ok(response)
    })
}

struct MessageFrames<M> {
    /// `None` once the trailers have been returned.
    messages: Option<BoxStream<M>>,
}

impl<M: Message> hyper::body::Body for MessageFrames<M> {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Some(messages) = &mut self.messages else { return Poll::Ready(None) };
        let status = match ready!(messages.poll_next_unpin(context)) {
            Some(Ok(message)) => return Poll::Ready(Some(Ok(Frame::data(encode(&message))))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        self.messages = None;
        let mut trailers = HeaderMap::new();
        let encoded = status.add_header(&mut trailers);
        Poll::Ready(Some(encoded.map(|()| Frame::trailers(trailers))))
    }
}

/// Encodes a message with its gRPC prefix: the compression flag and the length.
fn encode(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut frame: Vec<u8> = Vec::with_capacity(PREFIX_BYTES + length);
    frame.push(0);
    frame.extend((length as u32).to_be_bytes());
    message.encode(&mut frame).expect("invariant: a vector has space for any message");
    frame.into()
}
