//! Encodes gRPC response streams that are idle most of the time.
//!
//! The codec of `tonic` keeps a buffer as large as a stream's largest message until the stream ends,
//! outside every memory budget. A handler therefore gives `tonic` an empty stream, and attaches the
//! real body to its response. That body allocates each message separately.

use std::sync::Arc;

use axum::http::HeaderMap;
use bytes::Bytes;
use coterie_net::bodies::ServiceFuture;
use coterie_net::connections::ConnectionState;
use futures_util::{StreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::BoxStream;
use tonic::{Response, Status};

use crate::messages::PREFIX_BYTES;

type BodyFactory = Box<dyn FnOnce(Arc<ConnectionState>) -> Body + Send>;

/// The response extension that carries the body. Extensions must be `Clone` and `Sync`.
#[derive(Clone)]
struct AttachedBody(Arc<Mutex<Option<BodyFactory>>>);

/// Returns a response with the messages that `open` returns for the request's connection. The server
/// must pass it through [`use_attached_body`].
pub(crate) fn respond<M: Message + 'static>(
    open: impl FnOnce(Arc<ConnectionState>) -> BoxStream<M> + Send + 'static,
) -> Response<BoxStream<M>> {
    let factory: BodyFactory = Box::new(move |connection| message_body(open(connection)));
    let empty: BoxStream<M> = Box::pin(stream::empty());
    let mut response = Response::new(empty);
    response.extensions_mut().insert(AttachedBody(Arc::new(Mutex::new(Some(factory)))));
    response
}

/// Replaces the body of a response from [`respond`] with its messages.
pub(crate) fn use_attached_body(
    handler: ServiceFuture,
    connection: Arc<ConnectionState>,
) -> ServiceFuture {
    Box::pin(async move {
        let mut response = handler.await?;
        let attached = response.extensions_mut().remove::<AttachedBody>();
        if let Some(factory) = attached.and_then(|attached| attached.0.lock().take()) {
            *response.body_mut() = factory(connection);
        }
        Ok(response)
    })
}

/// Returns a gRPC response body that sends each message as a frame, and keeps no buffer.
fn message_body<M: Message + 'static>(messages: BoxStream<M>) -> Body {
    let frames = stream::unfold(Some(messages), |messages| async move {
        let mut messages = messages?;
        let status = match messages.next().await {
            Some(Ok(message)) => return Some((Ok(Frame::data(encode(&message))), Some(messages))),
            Some(Err(status)) => status,
            None => Status::ok(""),
        };
        let mut trailers = HeaderMap::new();
        let encoded = status.add_header(&mut trailers);
        Some((encoded.map(|()| Frame::trailers(trailers)), None))
    });
    Body::new(StreamBody::new(frames.fuse()))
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
