//! The chitchat transport. It paces, compacts, splits and encrypts outgoing messages, and reverses
//! the last three steps for incoming ones.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, ensure};
use async_trait::async_trait;
use chitchat::transport::{Socket, Transport};
use chitchat::{ChitchatMessage, Deserializable, Serializable};
use tokio::net::UdpSocket;

use crate::gossip::digest::DigestCodec;
use crate::gossip::fragments::{MAX_MESSAGE_BYTES, Reassembler, split_message};
use crate::gossip::pacing::GossipPacer;
use crate::gossip::sealer::GossipSealer;

/// Opens the socket of a chitchat server.
pub(super) struct GossipTransport {
    pub(super) sealer: Arc<GossipSealer>,
    pub(super) pacer: Arc<GossipPacer>,
}

/// A chitchat socket that sends and receives messages as small, encrypted datagrams.
struct GossipSocket {
    sealer: Arc<GossipSealer>,
    pacer: Arc<GossipPacer>,
    digests: DigestCodec,
    reassembler: Reassembler,
    socket: UdpSocket,
    buffer: Vec<u8>,
    /// Whether chitchat knows more nodes and generations than fit in a message, for example after
    /// forged gossip. The socket then fails, so that the server is restarted with an empty state.
    has_overflowed: bool,
}

#[async_trait]
impl Transport for GossipTransport {
    async fn open(&self, listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(GossipSocket {
            sealer: Arc::clone(&self.sealer),
            pacer: Arc::clone(&self.pacer),
            digests: DigestCodec::default(),
            reassembler: Reassembler::default(),
            socket: UdpSocket::bind(listen).await?,
            buffer: vec![0; MAX_MESSAGE_BYTES],
            has_overflowed: false,
        }))
    }
}

#[async_trait]
impl Socket for GossipSocket {
    async fn send(&mut self, to: SocketAddr, message: ChitchatMessage) -> anyhow::Result<()> {
        if matches!(message, ChitchatMessage::Syn { .. }) && !self.pacer.admit_exchange() {
            return Ok(());
        }
        let serialized = message.serialize_to_vec();
        self.has_overflowed |= serialized.len() > MAX_MESSAGE_BYTES;
        let compact = self.digests.compact(&serialized);
        let compact = compact.context("cannot convert a gossip message to its compact form")?;
        for fragment in split_message(self.sealer.next_message_id(), &compact) {
            let Some(datagram) = self.sealer.encrypt_and_authenticate(&fragment) else { break };
            self.socket.send_to(&datagram, to).await?;
        }
        Ok(())
    }

    /// Returns the next authentic, well-formed message. This must be cancel safe, because chitchat
    /// cancels it whenever it has other work.
    async fn recv(&mut self) -> anyhow::Result<(SocketAddr, ChitchatMessage)> {
        // Chitchat stops after an error of `recv`, but ignores those of `send`.
        ensure!(!self.has_overflowed, "the gossip digest exceeds {MAX_MESSAGE_BYTES} bytes");
        loop {
            let (length, from) = self.socket.recv_from(&mut self.buffer).await?;
            if let Some(fragment) = self.sealer.authenticate_and_decrypt(&self.buffer[..length])
                && let Some(compact) = self.reassembler.add_fragment(from, &fragment)
                && let Some(serialized) = self.digests.expand(&compact)
                && let Ok(message) = ChitchatMessage::deserialize(&mut serialized.as_slice())
            {
                return Ok((from, message));
            }
        }
    }
}
