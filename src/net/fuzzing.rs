//! The entry points of the `peer_frame` and `gossip` fuzz targets.

use std::cell::RefCell;
use std::net::{self, Ipv4Addr, SocketAddr};

use chitchat::transport::{Socket, UdpSocket};
use prost::Message;
use tokio::runtime::{Builder, Runtime};

use crate::codec::FrameEncoder;
use crate::gossip::digest::DigestCodec;
use crate::gossip::fragments::Reassembler;
use crate::{codec, proto};

/// Decodes `data` as a frame from a peer.
///
/// # Panics
///
/// Panics if the decoded messages change when they are encoded and decoded again.
pub fn peer_frame(data: &[u8]) {
    let Ok(frame) = proto::Frame::decode(data) else { return };
    let Ok(messages) = codec::decode(&frame) else { return };
    let decoded_again = codec::decode(&FrameEncoder::default().encode(&messages));
    assert_eq!(decoded_again.ok(), Some(messages));
}

/// Decodes `data` as plaintext gossip, which any host can send to an insecure cluster. It is tried
/// as a datagram, as a reassembled message, and as a message in chitchat's own form.
pub fn gossip(data: &[u8]) {
    thread_local! {
        static DECODER: RefCell<GossipDecoder> =
            RefCell::new(GossipDecoder::new().expect("invariant: loopback is available"));
    }
    let mut digests = DigestCodec::default();
    let sender = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let reassembled = Reassembler::default().add_fragment(sender, data);
    let messages = [reassembled, Some(data.to_vec()), digests.compact(data)];
    for message in messages.iter().flatten().filter_map(|compact| digests.expand(compact)) {
        let result = DECODER.with_borrow_mut(|decoder| decoder.decode(&message));
        result.expect("invariant: an invalid datagram does not break the socket");
    }
}

/// Chitchat decodes messages only inside its socket, so datagrams are sent to one over loopback.
struct GossipDecoder {
    socket: UdpSocket,
    input_sender: net::UdpSocket,
    marker_sender: net::UdpSocket,
    runtime: Runtime,
}

impl GossipDecoder {
    /// The shortest valid message: the magic number, version 0, and the type `BadCluster`.
    const MARKER: [u8; 4] = [0x53, 0xb0, 0, 3];

    fn new() -> anyhow::Result<GossipDecoder> {
        let loopback = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let runtime = Builder::new_current_thread().enable_io().build()?;
        Ok(GossipDecoder {
            socket: runtime.block_on(UdpSocket::open(loopback))?,
            input_sender: net::UdpSocket::bind(loopback)?,
            marker_sender: net::UdpSocket::bind(loopback)?,
            runtime,
        })
    }

    fn decode(&mut self, datagram: &[u8]) -> anyhow::Result<()> {
        // The socket skips an invalid datagram silently. A valid one from another sender follows,
        // to show when it has finished.
        let address = self.socket.local_addr()?;
        self.input_sender.send_to(datagram, address)?;
        self.marker_sender.send_to(&Self::MARKER, address)?;
        let marker_address = self.marker_sender.local_addr()?;
        while self.runtime.block_on(self.socket.recv())?.from_addr != marker_address {}
        Ok(())
    }
}
