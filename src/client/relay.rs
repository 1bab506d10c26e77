//! Connections to a member that are relayed by another node, through the `Admin/Relay` RPC.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coterie_proto::v1;
use coterie_proto::v1::admin_client::AdminClient;
use futures_util::{StreamExt, stream};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;
use tokio_util::sync::PollSender;
use tonic::metadata::MetadataMap;
use tonic::transport::Channel;
use tonic::{Extensions, Request, Status, Streaming};

/// Maximum size of the data in one request message.
const MAX_CHUNK_BYTES: usize = 16 << 10;
/// Maximum number of request messages that wait to be sent.
const MAX_QUEUED_CHUNKS: usize = 4;

/// Opens connections to one member through a relaying node.
#[derive(Clone, Debug)]
pub(crate) struct Relay {
    /// The channel to the relaying node.
    pub(crate) channel: Channel,
    /// The metadata of the call, which holds the client's token.
    pub(crate) metadata: MetadataMap,
    /// The first message of the call, which names the member.
    pub(crate) first_request: v1::RelayRequest,
}

impl Relay {
    /// Returns once the relaying node has connected to the member.
    pub(crate) async fn connect(&self) -> Result<RelayedStream, Status> {
        let (sender, mut receiver) = mpsc::channel(MAX_QUEUED_CHUNKS);
        let chunks = stream::poll_fn(move |context| receiver.poll_recv(context));
        let messages = stream::iter([self.first_request.clone()]).chain(chunks);
        let request = Request::from_parts(self.metadata.clone(), Extensions::new(), messages);
        let responses = AdminClient::new(self.channel.clone()).relay(request).await?.into_inner();
        Ok(RelayedStream { requests: PollSender::new(sender), responses, unread: Bytes::new() })
    }
}

/// The byte stream of a relayed connection.
pub(crate) struct RelayedStream {
    requests: PollSender<v1::RelayRequest>,
    responses: Streaming<v1::RelayResponse>,
    /// The part of the last response that has not been read yet.
    unread: Bytes,
}

impl AsyncRead for RelayedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        while self.unread.is_empty() {
            match ready!(self.responses.poll_next_unpin(context)) {
                Some(Ok(response)) => self.unread = response.data,
                // Keep only the message. The relay's status must not be mistaken for the member's
                // response to a call, whose outcome is unknown.
                Some(Err(status)) => {
                    return Poll::Ready(Err(io::Error::other(status.message().to_owned())));
                }
                None => return Poll::Ready(Ok(())),
            }
        }
        let count = self.unread.len().min(buffer.remaining());
        buffer.put_slice(&self.unread.split_to(count));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for RelayedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let closed = |_| io::Error::from(io::ErrorKind::BrokenPipe);
        ready!(self.requests.poll_reserve(context)).map_err(closed)?;
        let count = bytes.len().min(MAX_CHUNK_BYTES);
        let data = Bytes::copy_from_slice(&bytes[..count]);
        self.requests.send_item(v1::RelayRequest { data, ..Default::default() }).map_err(closed)?;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.requests.close();
        Poll::Ready(Ok(()))
    }
}
