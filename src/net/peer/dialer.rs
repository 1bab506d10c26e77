//! Keeps the stream to one peer standing, from the side that dials.

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tonic::transport::{Channel, Endpoint, Error};
use tonic::{Code, Status, Streaming};

use crate::net::peer::handshake;
use crate::net::peer::link::{
    CONNECTION_WINDOW_BYTES, FRAME_BYTES_LIMIT, HANDSHAKE_TIMEOUT, HTTP2_FRAME_BYTES,
    KEEP_ALIVE_INTERVAL, KEEP_ALIVE_TIMEOUT, LocalPeer, STREAM_WINDOW_BYTES, describe,
};
use crate::net::peer::switchboard::{Attachment, Switchboard};
use crate::proto::cluster::Frame;
use crate::proto::cluster::peer_client::PeerClient;
use crate::protocol::pace::Backoff;
use crate::tls::Connector;
use crate::tls::authority::NodeName;
use crate::types::NodeId;

/// How long a TCP connection may take.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The first delay after a failure; a peer that restarts is back within some hundred milliseconds.
const DELAY_MIN: Duration = Duration::from_millis(50);

/// The longest delay: a peer that is back waits no longer than this, unless gossip tells earlier.
const DELAY_MAX: Duration = Duration::from_secs(1);

/// How long to wait after a refusal: only an operator or a change of members mends it.
const REFUSED_RETRY: Duration = Duration::from_secs(5);

/// A stream that stood for this long was no flash in the pan: the next outage begins afresh.
const SETTLED_AFTER: Duration = Duration::from_secs(1);

/// Connects to a node.
pub(crate) async fn connect(address: SocketAddr, by: Connector) -> Result<Channel, Error> {
    endpoint(address).connect_with_connector(by).await
}

/// The HTTP/2 settings of every connection to a peer.
fn endpoint(address: SocketAddr) -> Endpoint {
    Endpoint::from_shared(format!("http://{address}"))
        .expect("invariant: a socket address makes a valid authority")
        .connect_timeout(CONNECT_TIMEOUT)
        .http2_keep_alive_interval(KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(KEEP_ALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(HTTP2_FRAME_BYTES)
}

pub(crate) struct Dialer {
    board: Arc<Switchboard>,
    peer: NodeId,
    /// Where the peer is; ends when it is no longer listed, changes when there is news of it.
    address: watch::Receiver<SocketAddr>,
    back_off: Backoff,
    after_refusal: Backoff,
}

impl Dialer {
    pub(crate) fn new(
        board: Arc<Switchboard>,
        peer: NodeId,
        address: watch::Receiver<SocketAddr>,
    ) -> Self {
        // The jitter spreads the nodes that lost the same peer at the same moment, so it need only
        // differ between pairs.
        let seed = board.local.node_id.0 ^ peer.0.rotate_left(32);
        let back_off = Backoff::new(DELAY_MIN, DELAY_MAX, seed);
        let after_refusal = Backoff::new(REFUSED_RETRY, REFUSED_RETRY, seed);
        Dialer { board, peer, address, back_off, after_refusal }
    }

    /// Dials, serves the stream, waits and dials again, until the peer is no longer listed or the
    /// transport stops.
    pub(crate) async fn run(mut self) {
        let mut known_cause = String::new();
        loop {
            let ended = tokio::select! {
                biased;
                () = unlisted(self.address.clone()) => return,
                ended = self.attempt() => ended,
            };
            let delay = match ended {
                Ended::Stopping => return,
                Ended::Stood { settled } => {
                    known_cause.clear();
                    // News that came while the stream stood say nothing about what follows it.
                    self.address.mark_unchanged();
                    if settled {
                        self.back_off.on_success();
                    }
                    self.back_off.on_failure()
                }
                Ended::Refused { reason } => {
                    self.board.refusals.record(self.peer, reason);
                    self.after_refusal.on_failure()
                }
                Ended::Unreachable { cause } => {
                    self.report_unreachable(&cause, cause != known_cause);
                    known_cause = cause;
                    self.back_off.on_failure()
                }
            };
            if !self.wait(delay).await {
                return;
            }
        }
    }

    /// At a level that is shown by default once per outage, and again when its cause is another.
    fn report_unreachable(&self, cause: &str, is_news: bool) {
        let peer = self.peer;
        let address = *self.address.borrow();
        if is_news {
            tracing::info!(%peer, %address, %cause, "cannot reach peer; retrying");
        } else {
            tracing::debug!(%peer, %address, %cause, "cannot reach peer");
        }
    }

    /// False when the dialer is to end.
    async fn wait(&mut self, delay: Duration) -> bool {
        tokio::select! {
            biased;
            () = self.board.tasks.stopping.cancelled() => false,
            news = self.address.changed() => {
                self.back_off.on_success();
                news.is_ok()
            }
            () = tokio::time::sleep(delay) => true,
        }
    }

    async fn attempt(&self) -> Ended {
        let opened = tokio::select! {
            biased;
            () = self.board.tasks.stopping.cancelled() => return Ended::Stopping,
            opened = self.open() => opened,
        };
        // The client keeps the HTTP/2 connection.
        let (attachment, _client, incoming) = match opened {
            Ok(opened) => opened,
            Err(ended) => return ended,
        };
        let mut receiving = pin!(attachment.receive(incoming));
        let (received, settled) =
            match tokio::time::timeout(SETTLED_AFTER, receiving.as_mut()).await {
                Ok(received) => (received, false),
                Err(_) => (receiving.await, true),
            };
        match received {
            Ok(()) => Ended::Stood { settled },
            Err(reason) => Ended::Refused { reason },
        }
    }

    /// A stream whose handshake is done.
    async fn open(&self) -> Result<(Attachment, PeerClient<Channel>, Streaming<Frame>), Ended> {
        let address = *self.address.borrow();
        let peer = NodeName { node: self.peer, cluster: self.board.local.cluster_id };
        let by = self.board.tls.to_peers().expecting(peer);
        let shown = Arc::clone(&by.shown);
        let channel = connect(address, by).await.map_err(|error| Ended::Unreachable {
            cause: format!("cannot connect: {}", describe(&error)),
        })?;
        let attachment = self.board.open(self.peer, shown);
        let shaking = self.shake_hands(channel, &attachment);
        let shaken = tokio::time::timeout(HANDSHAKE_TIMEOUT, shaking).await;
        let (client, incoming, peer) = shaken.map_err(|_| Ended::silent())??;
        if !attachment.attach(&peer) {
            return Err(Ended::Stopping);
        }
        Ok((attachment, client, incoming))
    }

    async fn shake_hands(
        &self,
        channel: Channel,
        attachment: &Attachment,
    ) -> Result<(PeerClient<Channel>, Streaming<Frame>, LocalPeer), Ended> {
        let mut client = PeerClient::new(channel).max_decoding_message_size(FRAME_BYTES_LIMIT);
        let mut incoming = client.exchange(attachment.outgoing()).await?.into_inner();
        let first = incoming.message().await?;
        let hello = first.and_then(|frame| frame.hello).ok_or_else(Ended::silent)?;
        let checked = handshake::check_acceptor(&self.board.described(), self.peer, &hello);
        let peer = self.board.admit(checked).map_err(|reason| Ended::Refused { reason })?;
        Ok((client, incoming, peer))
    }
}

/// Resolves when the peer is no longer listed.
async fn unlisted(mut address: watch::Receiver<SocketAddr>) {
    while address.changed().await.is_ok() {}
}

enum Ended {
    /// A stream stood for a while.
    Stood { settled: bool },
    /// One of the two does not want the other.
    Refused { reason: String },
    /// The peer could not be reached, or is not ready.
    Unreachable { cause: String },
    /// The transport stops.
    Stopping,
}

impl Ended {
    /// The peer did not say Hello.
    fn silent() -> Ended {
        let cause = format!("no Hello within {} s", HANDSHAKE_TIMEOUT.as_secs());
        Ended::Unreachable { cause }
    }
}

impl From<Status> for Ended {
    fn from(status: Status) -> Self {
        match status.code() {
            Code::FailedPrecondition => Ended::Refused { reason: status.message().to_owned() },
            _ => Ended::Unreachable { cause: format!("the call failed: {}", describe(&status)) },
        }
    }
}
