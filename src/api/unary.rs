//! Serves a [`KeyCall`] that arrives as a unary RPC.
//!
//! These calls skip tonic's generated dispatcher, which would move each message through three boxed
//! futures and allocate two buffers of 8 KiB. All methods share one future here. It decodes the
//! message that [`MessageReader`] has checked, and gives tonic's encoder a buffer of the exact size.

use std::sync::Arc;

use axum::http::{Request, Response, header};
use coterie_net::bodies::{ReadOnlyMarker, ServiceFuture};
use coterie_node::config::Limits;
use coterie_node::service::Node;
use coterie_node::service::requests::rejections::note_keyspace;
use coterie_proto::v1;
use futures_util::stream;
use prost::Message;
use tonic::Status;
use tonic::body::Body;
use tonic::codec::{BufferSettings, EncodeBody};
use tonic::metadata::{GRPC_CONTENT_TYPE, MetadataMap};
use tonic_prost::ProstEncoder;

use crate::calls::{CallReply, KeyCall, ParsedCall, Responder, insert_leader_address};
use crate::codec::{RequestOrigin, Result};
use crate::deadline::split_into_message_and_origin;
use crate::error::error_to_status;
use crate::messages::{CheckedMessage, ElementMemory, MessageReader, PREFIX_BYTES};

/// Decodes and validates a request. It reports invalid metadata only after decoding, so that the
/// rejection is recorded for the request's keyspace.
type Parser = fn(CheckedMessage, Result<RequestOrigin>, &Limits) -> Result<ParsedCall, Status>;

/// The steps of a call that depend on its message types.
pub(crate) struct UnaryMethod {
    parse: Parser,
    respond: Responder<Body>,
}

/// Creates the [`UnaryMethod`] for a request type.
macro_rules! method {
    ($request:ty) => {
        UnaryMethod {
            parse: |message, origin, limits| {
                let call: $request = message.decode()?;
                note_keyspace(&call.keyspace);
                let origin = origin.map_err(error_to_status)?;
                let is_retry = origin.is_retry;
                let call = call.parse(origin, limits).map_err(error_to_status)?;
                if is_retry {
                    call.check_retry().map_err(error_to_status)?;
                }
                Ok(call)
            },
            respond: |call| <$request>::respond(call).map(encode),
        }
    };
}

impl UnaryMethod {
    /// Returns the method for a request path, if its request is a [`KeyCall`].
    pub(crate) fn for_path(path: &str) -> Option<UnaryMethod> {
        Some(match path.strip_prefix("/coterie.v1.Kv/")? {
            "Put" => method!(v1::PutRequest),
            "Get" => method!(v1::GetRequest),
            "Delete" => method!(v1::DeleteRequest),
            "PrepareWrite" => method!(v1::PrepareWriteRequest),
            "Increment" => method!(v1::IncrementRequest),
            "Update" => method!(v1::UpdateRequest),
            "Expire" => method!(v1::ExpireRequest),
            "Append" => method!(v1::AppendRequest),
            "Transact" => method!(v1::TransactRequest),
            "WriteBatch" => method!(v1::WriteBatchRequest),
            _ => return None,
        })
    }

    /// Serves one call. `memory` covers its decoded elements until the response is ready.
    pub(crate) fn serve(
        self,
        node: Arc<Node>,
        head: Request<()>,
        reader: MessageReader,
        memory: ElementMemory,
    ) -> ServiceFuture {
        let origin = split_into_message_and_origin(tonic::Request::from_http(head), node.limits())
            .map(|((), origin)| origin);
        Box::pin(async move {
            let mut call = {
                let message = reader.read_unary(&memory).await;
                match message.and_then(|message| (self.parse)(message, origin, node.limits())) {
                    Ok(call) => call,
                    Err(status) => return Ok(status.into_http()),
                }
            };
            Ok(match call.execute(&node, self.respond).await {
                Ok(reply) => to_response(&call, reply),
                Err(status) => status.into_http(),
            })
        })
    }
}

fn encode<M: Message + 'static>(message: M) -> Body {
    let bytes = PREFIX_BYTES + message.encoded_len();
    // The encoder's layers pass the message on by value, and it has hundreds of bytes.
    let messages = stream::iter([Ok::<_, Status>(Box::new(message))]);
    let encoder = ProstEncoder::<Box<M>>::new(BufferSettings::new(bytes, bytes));
    Body::new(EncodeBody::new_server(encoder, messages, None, Default::default(), None))
}

fn to_response(call: &ParsedCall, reply: CallReply<Body>) -> Response<Body> {
    let mut metadata = MetadataMap::new();
    insert_leader_address(&mut metadata, reply.leader);
    let mut response = Response::new(reply.message);
    *response.headers_mut() = metadata.into_headers();
    response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
    // The server recognizes other reads by their method, which saves an allocation.
    if call.is_transaction() && call.is_read_only() {
        response.extensions_mut().insert(ReadOnlyMarker);
    }
    response
}
