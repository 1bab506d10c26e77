//! The entry points of the `peer_frame` and `gossip` fuzz targets.

use std::net::{Ipv4Addr, SocketAddr};

use chitchat::{ChitchatMessage, Deserializable};
use prost::Message;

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
    let mut digests = DigestCodec::default();
    let sender = SocketAddr::from((Ipv4Addr::LOCALHOST, 1));
    let reassembled = Reassembler::default().add_fragment(sender, data);
    let messages = [reassembled, Some(data.to_vec()), digests.compact(data)];
    for message in messages.iter().flatten().filter_map(|compact| digests.expand(compact)) {
        let _may_be_invalid = ChitchatMessage::deserialize(&mut message.as_slice());
    }
}
