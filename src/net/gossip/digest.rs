//! Converts chitchat's messages to and from the compact form that is sent over the network.
//! Performs no I/O.
//!
//! Almost all idle gossip traffic consists of *digests*, which list the heartbeat and the state
//! version of every known node. The compact form shrinks them in two ways:
//!
//! * An entry takes about 21 bytes instead of 57.
//! * It lists only the latest generation of each node. Chitchat lists one entry per restart for
//!   several minutes, and a node that starts in that time learns the old entries and spreads them
//!   for several minutes more. With frequent restarts, they would never disappear.
//!
//! Chitchat sends the whole state of a generation that is missing from a peer's digest. To prevent
//! that, the receiver adds the superseded generations that it knows to each incoming digest.
//!
//! Only SYN and SYN-ACK messages have a digest. The rest of a message is the same in both forms:
//!
//! ```text
//! message: magic u16 | version u8 | kind u8 | digest | cluster ID (SYN) or delta (SYN-ACK, ACK)
//! digest: entries u16 | entry ...
//! chitchat entry: node ID string | generation u64 | address | 3 x u64
//! compact entry: node ID u64 | generation varint | address | 3 x varint
//! ```

use std::collections::BTreeMap;
use std::net::SocketAddr;

use chitchat::{ChitchatId, Deserializable, Serializable};
use coterie_core::types::NodeId;
use prost::encoding::{decode_varint, encode_varint};

use crate::gossip::decompression::has_too_many_blocks;
use crate::gossip::fragments::MAX_MESSAGE_BYTES;

/// Chitchat's magic number, and the version of its format that has an uncompressed digest.
const MESSAGE_PREFIX: [u8; 3] = [0x53, 0xb0, 0];

const SYN_KIND: u8 = 0;
const SYN_ACK_KIND: u8 = 1;

/// Converts the messages of one gossip server.
#[derive(Debug, Default)]
pub(crate) struct DigestCodec {
    /// The entries that were left out of the last outgoing digest.
    superseded: Vec<DigestEntry>,
}

impl DigestCodec {
    /// Converts an outgoing message to the compact form. Returns `None` if it is malformed.
    pub(crate) fn compact(&mut self, message: &[u8]) -> Option<Vec<u8>> {
        let (&kind, mut rest) = message.strip_prefix(&MESSAGE_PREFIX)?.split_first()?;
        if !has_digest(kind) {
            return Some(message.to_vec());
        }
        let mut entries = Vec::new();
        let mut latest = BTreeMap::new();
        for _ in 0..read::<u16>(&mut rest)? {
            let entry = DigestEntry::read_chitchat(&mut rest)?;
            let generation = latest.entry(entry.node).or_insert(entry.generation);
            *generation = entry.generation.max(*generation);
            entries.push(entry);
        }
        let (current, superseded): (Vec<_>, Vec<_>) =
            entries.into_iter().partition(|entry| latest[&entry.node] == entry.generation);
        self.superseded = superseded;
        encode_message(kind, &current, DigestEntry::write_compact, rest)
    }

    /// Converts an incoming message to chitchat's form. Returns `None` if it is malformed or too
    /// large, or if it may be a decompression bomb.
    pub(crate) fn expand(&self, message: &[u8]) -> Option<Vec<u8>> {
        let (&kind, mut rest) = message.strip_prefix(&MESSAGE_PREFIX)?.split_first()?;
        if !has_digest(kind) {
            let is_acceptable = message.len() <= MAX_MESSAGE_BYTES && !has_too_many_blocks(rest);
            return is_acceptable.then(|| message.to_vec());
        }
        let mut entries = Vec::new();
        for _ in 0..read::<u16>(&mut rest)? {
            entries.push(DigestEntry::read_compact(&mut rest)?);
        }
        if kind == SYN_ACK_KIND && has_too_many_blocks(rest) {
            return None;
        }
        entries.extend(&self.superseded);
        encode_message(kind, &entries, DigestEntry::write_chitchat, rest)
    }
}

fn has_digest(kind: u8) -> bool {
    matches!(kind, SYN_KIND | SYN_ACK_KIND)
}

/// Encodes a message that has a digest. Returns `None` if it is too large.
fn encode_message(
    kind: u8,
    digest: &[DigestEntry],
    write_entry: fn(&DigestEntry, &mut Vec<u8>),
    rest: &[u8],
) -> Option<Vec<u8>> {
    let mut message = MESSAGE_PREFIX.to_vec();
    message.push(kind);
    u16::try_from(digest.len()).ok()?.serialize(&mut message);
    digest.iter().for_each(|entry| write_entry(entry, &mut message));
    message.extend_from_slice(rest);
    (message.len() <= MAX_MESSAGE_BYTES).then_some(message)
}

fn read<T: Deserializable>(input: &mut &[u8]) -> Option<T> {
    T::deserialize(input).ok()
}

/// What the sender of a digest knows about one generation of a node.
#[derive(Clone, Copy, Debug)]
struct DigestEntry {
    node: NodeId,
    generation: u64,
    address: SocketAddr,
    /// The heartbeat, the last garbage-collected version and the latest version.
    counters: [u64; 3],
}

impl DigestEntry {
    fn read_chitchat(input: &mut &[u8]) -> Option<DigestEntry> {
        let id: ChitchatId = read(input)?;
        Some(DigestEntry {
            node: id.node_id.parse().ok()?,
            generation: id.generation_id,
            address: id.gossip_advertise_addr,
            counters: [read(input)?, read(input)?, read(input)?],
        })
    }

    fn write_chitchat(&self, output: &mut Vec<u8>) {
        ChitchatId::new(self.node.to_string(), self.generation, self.address).serialize(output);
        self.counters.iter().for_each(|counter| counter.serialize(output));
    }

    fn read_compact(input: &mut &[u8]) -> Option<DigestEntry> {
        let varint = |input: &mut &[u8]| decode_varint(input).ok();
        Some(DigestEntry {
            node: NodeId(read(input)?),
            generation: varint(input)?,
            address: read(input)?,
            counters: [varint(input)?, varint(input)?, varint(input)?],
        })
    }

    fn write_compact(&self, output: &mut Vec<u8>) {
        self.node.0.serialize(output);
        encode_varint(self.generation, output);
        self.address.serialize(output);
        self.counters.iter().for_each(|counter| encode_varint(*counter, output));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encodes a SYN in chitchat's form, given the node and the generation of each entry.
    fn syn(generations: &[(u64, u64)]) -> Vec<u8> {
        let entry = |&(node, generation): &(u64, u64)| DigestEntry {
            node: NodeId(node),
            generation,
            address: SocketAddr::from(([10, 0, 0, 1], 7401)),
            counters: [1_000_000, 0, 100],
        };
        let entries: Vec<_> = generations.iter().map(entry).collect();
        encode_message(SYN_KIND, &entries, DigestEntry::write_chitchat, b"rest").unwrap()
    }

    #[test]
    fn size_of_a_digest_does_not_depend_on_restarts() {
        let mut generations = vec![(u64::MAX, 1)];
        generations.extend((1..=100).map(|generation| (2, generation)));
        let compact = DigestCodec::default().compact(&syn(&generations)).unwrap();
        assert_eq!(compact.len(), 10 + 2 * 21);
        assert_eq!(DigestCodec::default().expand(&compact), Some(syn(&[(u64::MAX, 1), (2, 100)])));
    }

    #[test]
    fn peer_appears_to_know_the_generations_that_the_receiver_no_longer_sends() {
        let mut receiver = DigestCodec::default();
        receiver.compact(&syn(&[(1, 1), (1, 2), (2, 1)])).unwrap();
        let incoming = DigestCodec::default().compact(&syn(&[(1, 2)])).unwrap();
        assert_eq!(receiver.expand(&incoming), Some(syn(&[(1, 2), (1, 1)])));
    }

    #[test]
    fn decompression_bomb_is_rejected() {
        // A block that contains 64 KiB of zeros, compressed to 11 bytes.
        const BLOCK: &[u8] =
            &[1, 11, 0, 0x28, 0xb5, 0x2f, 0xfd, 0x60, 0xff, 0xfe, 0xfb, 0xff, 7, 0];
        let is_accepted = |head: &[u8], blocks| {
            DigestCodec::default().expand(&[head, &BLOCK.repeat(blocks), &[0]].concat()).is_some()
        };
        let syn_ack: &[u8] = &[0x53, 0xb0, 0, 1, 0, 0];
        let ack: &[u8] = &[0x53, 0xb0, 0, 2];
        for head in [syn_ack, ack] {
            let accepted = [0, 32, 33, 4000].map(|blocks| is_accepted(head, blocks));
            assert_eq!(accepted, [true, true, false, false], "{head:?}");
        }
        assert!(!is_accepted(&[0x53, 0xb0, 1, 0], 1), "a compressed digest is never accepted");
    }
}
