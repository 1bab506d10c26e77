//! The chitchat transport. It paces, compacts, splits and encrypts outgoing messages, and reverses
//! the last three steps for incoming ones.
//!
//! These steps need the serialized bytes of a message, but chitchat serializes messages only inside
//! its own UDP socket type. As a workaround, one such socket (the codec) is bound to a loopback
//! port and paired with a plain UDP socket (the relay):
//!
//! * For an outgoing message, the codec sends the message to the relay. The bytes that the relay
//!   receives are converted to datagrams and sent to the network.
//! * An incoming message is reassembled, and the relay sends it to the codec, which decodes it.
//!
//! The datagrams between these two sockets may be large, but never leave the loopback interface.
//!
//! The two sockets are connected to each other, so the kernel drops datagrams from other processes.
//! Otherwise the codec would decode such datagrams before their sender could be checked.

use std::mem::MaybeUninit;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::{BorrowedFd, RawFd};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use async_trait::async_trait;
use chitchat::transport::{RecvOutcome, SendOutcome, Socket, Transport, UdpSocket as Codec};
use chitchat::{ChitchatEnvelope, ChitchatMessage};
use futures_util::FutureExt;
use socket2::{SockAddr, SockRef};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::gossip::digest::DigestCodec;
use crate::gossip::fragments::{MAX_MESSAGE_BYTES, Reassembler, split_message};
use crate::gossip::pacing::GossipPacer;
use crate::gossip::sealer::GossipSealer;

/// Timeout for passing a message over loopback between the two local sockets that encode and decode
/// gossip messages (see the module documentation). Chitchat's socket silently drops a message that
/// it cannot decode, so without a timeout the wait might never end.
const RELAY_TIMEOUT: Duration = Duration::from_millis(20);

/// The upper bound of the search for the codec's file descriptor. The kernel assigns the lowest
/// free number, so the search normally ends much earlier.
const MAX_DESCRIPTOR: RawFd = 1 << 20;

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
    /// The socket that exchanges datagrams with other nodes.
    external: UdpSocket,
    /// Chitchat's own socket, on loopback. It serializes and deserializes messages.
    codec: Codec,
    /// The loopback socket that exchanges serialized messages with `codec`.
    relay: UdpSocket,
    relay_address: SocketAddr,
    buffer: Vec<u8>,
    /// The source address of the received datagram that is currently being decoded, if any. Keeping
    /// it here instead of in a local variable makes `recv` cancel safe. That matters because
    /// chitchat cancels `recv` whenever it has other work.
    pending_sender: Option<SocketAddr>,
}

#[async_trait]
impl Transport for GossipTransport {
    async fn open(&self, listen: SocketAddr) -> anyhow::Result<Box<dyn Socket>> {
        Ok(Box::new(self.bind(listen).await?))
    }
}

impl GossipTransport {
    /// Binds the external socket to `listen`, and connects a codec and a relay to each other.
    async fn bind(&self, listen: SocketAddr) -> anyhow::Result<GossipSocket> {
        let external = UdpSocket::bind(listen).await?;
        let loopback = match listen {
            SocketAddr::V4(_) => IpAddr::V4(Ipv4Addr::LOCALHOST),
            SocketAddr::V6(_) => IpAddr::V6(Ipv6Addr::LOCALHOST),
        };
        let codec = Codec::open((loopback, 0).into()).await?;
        let relay = UdpSocket::bind((loopback, 0)).await?;
        relay.connect(codec.local_addr()?).await?;
        connect_codec(&codec, relay.local_addr()?)?;
        Ok(GossipSocket {
            sealer: Arc::clone(&self.sealer),
            pacer: Arc::clone(&self.pacer),
            digests: DigestCodec::default(),
            reassembler: Reassembler::default(),
            external,
            codec,
            relay_address: relay.local_addr()?,
            relay,
            buffer: vec![0; MAX_MESSAGE_BYTES],
            pending_sender: None,
        })
    }
}

/// Makes `codec` accept datagrams only from `relay`.
///
/// Chitchat does not expose the socket, so its file descriptor is found by its local address.
#[allow(unsafe_code, reason = "chitchat's socket type does not implement `AsFd`")]
fn connect_codec(codec: &Codec, relay: SocketAddr) -> anyhow::Result<()> {
    let address = codec.local_addr()?;
    let number = (0..MAX_DESCRIPTOR)
        .find(|number| udp_socket_address(*number) == Some(address))
        .with_context(|| format!("cannot find the gossip socket that is bound to {address}"))?;
    // SAFETY: Only the socket of `codec` is bound to this UDP address. `codec` is borrowed, so the
    // descriptor stays open.
    let descriptor = unsafe { BorrowedFd::borrow_raw(number) };
    let socket = SockRef::from(&descriptor);
    socket.connect(&relay.into())?;
    // Discard the datagrams that arrived before the socket was connected.
    while socket.recv(&mut [MaybeUninit::uninit()]).is_ok() {}
    Ok(())
}

/// Returns the local address of the descriptor `number`, or `None` if it is not an open UDP socket.
#[allow(unsafe_code, reason = "the safe wrappers require a descriptor that is known to be open")]
fn udp_socket_address(number: RawFd) -> Option<SocketAddr> {
    let mut kind: libc::c_int = 0;
    let mut length = size_of::<libc::c_int>() as libc::socklen_t;
    // SAFETY: `kind` is valid for `length` bytes. The call fails if the descriptor is closed.
    let status = unsafe {
        let value = (&raw mut kind).cast();
        libc::getsockopt(number, libc::SOL_SOCKET, libc::SO_TYPE, value, &raw mut length)
    };
    if status != 0 || kind != libc::SOCK_DGRAM {
        return None;
    }
    // SAFETY: `storage` is valid for `length` bytes, and `getsockname` initializes both on success.
    let result = unsafe {
        SockAddr::try_init(|storage, length| {
            match libc::getsockname(number, storage.cast(), length) {
                0 => Ok(()),
                _ => Err(std::io::Error::last_os_error()),
            }
        })
    };
    let ((), address) = result.ok()?;
    address.as_socket()
}

#[async_trait]
impl Socket for GossipSocket {
    fn local_addr(&self) -> anyhow::Result<SocketAddr> {
        Ok(self.external.local_addr()?)
    }

    async fn send(
        &mut self,
        to: SocketAddr,
        message: ChitchatEnvelope,
    ) -> anyhow::Result<SendOutcome> {
        if matches!(message.message, ChitchatMessage::Syn { .. }) && !self.pacer.admit_exchange() {
            return Ok(SendOutcome { num_bytes_sent: 0 });
        }
        // Serialize the message by sending it from chitchat's socket to the loopback relay socket.
        // First discard anything left in the relay socket by an earlier call that timed out.
        // Otherwise this and every later call would read the previous call's message instead of its
        // own.
        while self.relay.try_recv(&mut self.buffer).is_ok() {}
        self.codec.send(self.relay_address, message).await?;
        let length = timeout(RELAY_TIMEOUT, self.relay.recv(&mut self.buffer)).await??;
        let compact = self.digests.compact(&self.buffer[..length]);
        let compact = compact.context("cannot convert a gossip message to its compact form")?;
        let mut num_bytes_sent = 0;
        for fragment in split_message(self.sealer.next_message_id(), &compact) {
            let Some(datagram) = self.sealer.encrypt_and_authenticate(&fragment) else { break };
            num_bytes_sent += self.external.send_to(&datagram, to).await?;
        }
        Ok(SendOutcome { num_bytes_sent })
    }

    async fn recv(&mut self) -> anyhow::Result<RecvOutcome> {
        loop {
            let Some(from_addr) = self.pending_sender else {
                self.receive_and_decrypt_datagram().await?;
                continue;
            };
            match timeout(RELAY_TIMEOUT, self.codec.recv()).await {
                Ok(Err(error)) => return Err(error),
                Ok(Ok(read)) => {
                    self.pending_sender = None;
                    return Ok(RecvOutcome { from_addr, ..read });
                }
                Err(_unreadable) => self.pending_sender = None,
            }
        }
    }
}

impl GossipSocket {
    /// Receives the next datagram from the network. If it is authentic and completes a message,
    /// passes that message to chitchat's own socket for decoding.
    async fn receive_and_decrypt_datagram(&mut self) -> anyhow::Result<()> {
        let (length, from) = self.external.recv_from(&mut self.buffer).await?;
        if let Some(fragment) = self.sealer.authenticate_and_decrypt(&self.buffer[..length])
            && let Some(compact) = self.reassembler.add_fragment(from, &fragment)
            && let Some(message) = self.digests.expand(&compact)
        {
            // If an earlier `recv` timed out waiting for a message to be decoded, that message may
            // have arrived since. Discard it, so that it is not attributed to this datagram's
            // sender.
            while let Some(Ok(_late)) = self.codec.recv().now_or_never() {}
            self.pending_sender = Some(from);
            self.relay.send(&message).await?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::types::ClusterId;

    use super::*;

    const BAD_CLUSTER: [u8; 4] = [0x53, 0xb0, 0, 3];

    #[tokio::test]
    async fn codec_decodes_only_datagrams_from_the_relay() {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let transport = GossipTransport {
            sealer: Arc::new(GossipSealer::new(ClusterId(7), [1, 1])),
            pacer: Arc::new(GossipPacer::new(1)),
        };
        let mut socket = transport.bind(loopback).await.unwrap();
        let attacker = std::net::UdpSocket::bind(loopback).unwrap();
        attacker.send_to(&BAD_CLUSTER, socket.codec.local_addr().unwrap()).unwrap();
        socket.relay.send(&BAD_CLUSTER).await.unwrap();
        assert_eq!(socket.codec.recv().await.unwrap().from_addr, socket.relay_address);
    }

    #[tokio::test]
    async fn connecting_the_codec_discards_earlier_datagrams() {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let mut codec = Codec::open(loopback).await.unwrap();
        let address = codec.local_addr().unwrap();
        let relay = UdpSocket::bind(loopback).await.unwrap();
        let attacker = std::net::UdpSocket::bind(loopback).unwrap();
        attacker.send_to(&BAD_CLUSTER, address).unwrap();
        connect_codec(&codec, relay.local_addr().unwrap()).unwrap();
        relay.send_to(&BAD_CLUSTER, address).await.unwrap();
        assert_eq!(codec.recv().await.unwrap().from_addr, relay.local_addr().unwrap());
    }
}
