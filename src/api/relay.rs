//! The `Admin/Relay` RPC, which relays a TCP connection to another member's client port.
//!
//! Some admin calls, such as `DrainNode`, apply to the node that receives them. A client behind a
//! proxy cannot connect to that node, so it asks the node that it can reach to relay the
//! connection. The relaying node only copies bytes and lends the caller none of its own authority:
//! the member sees an ordinary client, and applies its own permission checks, deny list and audit
//! log (see `docs/internals/security.md`).

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::BytesMut;
use coterie_net::bodies::MessageConsumedSignal;
use coterie_node::context::audit::{AuditEvent, OUTCOME_DONE};
use coterie_node::context::slots::Slots;
use coterie_node::service::Node;
use coterie_proto::v1;
use futures_util::{Stream, StreamExt, stream};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::time::timeout;
use tonic::codegen::BoxStream;
use tonic::{Request, Response, Status, Streaming};

use crate::auth;
use crate::codec::{Result, invalid};
use crate::error::{GrpcResult, error_to_status};

/// The gRPC method path of the `Admin/Relay` RPC.
pub(crate) const PATH: &str = "/coterie.v1.Admin/Relay";

/// Maximum number of connections that a node relays at once. A command uses one per member.
const MAX_RELAYS: usize = 256;
/// How long to wait for the connection to the member. It is shorter than the client's timeout, so
/// that the client receives the reason for a failure.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum size of the data in one response message.
const MAX_CHUNK_BYTES: usize = 16 << 10;

/// Connects to the member that the first message names, and returns the stream of its bytes.
/// The stream ends when either side closes. The member closes a connection that stays idle.
pub(crate) async fn serve(
    slots: &Slots,
    node: &Node,
    request: Request<Streaming<v1::RelayRequest>>,
) -> GrpcResult<BoxStream<v1::RelayResponse>> {
    let caller = auth::caller_from_extensions(request.extensions());
    let consumed = request.extensions().get().cloned().unwrap_or_default();
    let mut requests = request.into_inner();
    let first = requests.message().await?.unwrap_or_default();
    let address = member_address(node, &first).map_err(error_to_status)?;
    let user = node.access.user_id(caller.as_deref());
    let slot = slots.acquire(user, MAX_RELAYS).map_err(|error| {
        let name = node.access.caller_name(caller.as_deref());
        error_to_status(error.into_error("the limit on relayed connections", name))
    })?;
    let socket = connect(address).await.map_err(|error| {
        Status::unavailable(format!("cannot relay to {} at {address}: {error}", first.node))
    })?;
    // The member's audit log shows this node's address, so record the caller's address here.
    if let Some(log) = node.audit.log() {
        let mut event = AuditEvent::new(log, "Relay", caller.as_ref().and_then(|it| it.address));
        event.user = node.access.caller_name(caller.as_deref());
        event.request = Some(serde_json::json!({ "node": first.node }));
        event.admit().map_err(error_to_status)?;
        event.outcome = Some(OUTCOME_DONE);
    }
    let (reader, writer) = socket.into_split();
    let upload = async move {
        let _slot = slot;
        // After an error, the stream ends, which the client sees as a closed connection.
        let _closed = copy_to_member(first, requests, &consumed, writer).await;
    };
    Ok(Response::new(Box::pin(read_from_member(reader).take_until(upload))))
}

/// Returns the client address of the member that `request` names. No other address is ever dialed.
fn member_address(node: &Node, request: &v1::RelayRequest) -> Result<SocketAddr> {
    // An ID is resolved even if this node has stopped serving, so that a client can follow a
    // `cluster leave` of this very node to its end.
    let id = request.node.parse().or_else(|_| node.cluster.find_member(&request.node))?;
    let address = node.cluster.members().get(id).map(|member| member.client_address);
    let address = address.ok_or_else(|| invalid("node", format!("{id} is not a member")))?;
    if request.loopback_only && !address.ip().is_loopback() {
        let problem = format!(
            "tokens are never sent to another machine in plaintext, and {} is at {address}; \
             connect with TLS",
            request.node
        );
        return Err(invalid("node", problem));
    }
    Ok(address)
}

async fn connect(address: SocketAddr) -> io::Result<TcpStream> {
    let socket = timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await??;
    socket.set_nodelay(true)?;
    Ok(socket)
}

/// Writes the data of `first` and of all further requests to the member.
async fn copy_to_member(
    first: v1::RelayRequest,
    mut requests: Streaming<v1::RelayRequest>,
    consumed: &MessageConsumedSignal,
    mut member: OwnedWriteHalf,
) -> Result<(), Status> {
    let mut next = Some(first);
    while let Some(request) = next {
        member.write_all(&request.data).await?;
        // The message counts against the memory budget until it is written.
        consumed.mark_consumed();
        next = requests.message().await?;
    }
    Ok(())
}

/// Returns the bytes that the member sends, until it closes the connection or a read fails.
fn read_from_member(
    member: OwnedReadHalf,
) -> impl Stream<Item = Result<v1::RelayResponse, Status>> {
    stream::unfold(member, |mut member| async move {
        let mut data = BytesMut::with_capacity(MAX_CHUNK_BYTES);
        member.read_buf(&mut data).await.ok().filter(|bytes| *bytes > 0)?;
        Some((Ok(v1::RelayResponse { data: data.freeze() }), member))
    })
}
