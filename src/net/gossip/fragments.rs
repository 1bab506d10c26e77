//! Splits gossip messages into small datagrams, and reassembles them. Performs no I/O.
//!
//! Many networks drop IP fragments, so gossip never sends a datagram that would need them. Each
//! datagram carries one fragment of a message:
//!
//! ```text
//! magic u8 | format u8 | message ID u32 | index u8 | count u8 | payload
//! ```
//!
//! Fragments are encrypted one by one, so only authenticated ones reach the [`Reassembler`]. A lost
//! fragment is not resent. Its message is lost, and a later gossip exchange carries the same state.

use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;

/// The start of every fragment: a magic number and the format number.
pub(super) const FRAGMENT_PREFIX: [u8; 2] = [0xc7, 1];

/// Maximum size of a UDP payload that gossip sends. With the UDP and IPv6 headers, the packet has
/// 1,400 bytes, which also fits through common tunnels such as VXLAN and WireGuard.
pub(super) const MAX_DATAGRAM_BYTES: usize = 1400 - 48;

/// The bytes that encryption adds to a fragment: the nonce and the authentication tag.
pub(super) const SEALING_OVERHEAD_BYTES: usize = 40;

/// Maximum size of a message. Chitchat's limit is 65,507 bytes, but it does not count three bytes
/// of its header.
pub(super) const MAX_MESSAGE_BYTES: usize = 65_507 + 3;

const HEADER_BYTES: usize = 8;

const MAX_PAYLOAD_BYTES: usize = MAX_DATAGRAM_BYTES - SEALING_OVERHEAD_BYTES - HEADER_BYTES;

/// Maximum number of fragments of one message.
pub(super) const MAX_FRAGMENTS: usize = MAX_MESSAGE_BYTES.div_ceil(MAX_PAYLOAD_BYTES);

/// Maximum number of incomplete messages, which limits their memory to about 2 MiB. The fragments
/// of a message are sent back to back, so the oldest incomplete one has most likely lost a fragment.
const MAX_INCOMPLETE_MESSAGES: usize = 32;

/// Splits a message into fragments. `id` must differ from those of the sender's recent messages.
///
/// # Panics
///
/// Panics if the message is larger than [`MAX_MESSAGE_BYTES`].
pub(super) fn split_message(id: u32, message: &[u8]) -> impl Iterator<Item = Vec<u8>> {
    assert!(message.len() <= MAX_MESSAGE_BYTES, "invariant: a gossip message has a bounded size");
    let payloads = message.chunks(MAX_PAYLOAD_BYTES);
    let count = payloads.len() as u8;
    payloads.zip(0..count).map(move |(payload, index)| {
        [&FRAGMENT_PREFIX[..], &id.to_le_bytes(), &[index, count], payload].concat()
    })
}

/// Collects fragments until their message is complete.
#[derive(Debug, Default)]
pub(crate) struct Reassembler {
    /// The incomplete messages, oldest first.
    incomplete: VecDeque<IncompleteMessage>,
}

#[derive(Debug)]
struct IncompleteMessage {
    key: MessageKey,
    /// The payloads that have arrived, by fragment index.
    payloads: BTreeMap<u8, Vec<u8>>,
}

/// The properties that all fragments of a message share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct MessageKey {
    sender: SocketAddr,
    id: u32,
    fragment_count: u8,
}

impl Reassembler {
    /// Adds a fragment, and returns its message if that is now complete. Fragments may arrive in
    /// any order. Malformed ones are ignored.
    pub(crate) fn add_fragment(&mut self, sender: SocketAddr, fragment: &[u8]) -> Option<Vec<u8>> {
        let (id, rest) = fragment.strip_prefix(&FRAGMENT_PREFIX)?.split_first_chunk()?;
        let (&[index, fragment_count], payload) = rest.split_first_chunk()?;
        if index >= fragment_count
            || usize::from(fragment_count) > MAX_FRAGMENTS
            || payload.len() > MAX_PAYLOAD_BYTES
        {
            return None;
        }
        if fragment_count == 1 {
            return Some(payload.to_vec());
        }
        let position =
            self.find_or_start(MessageKey { sender, id: u32::from_le_bytes(*id), fragment_count });
        let payloads = &mut self.incomplete[position].payloads;
        payloads.insert(index, payload.to_vec());
        if payloads.len() < usize::from(fragment_count) {
            return None;
        }
        let complete = self.incomplete.remove(position)?;
        Some(complete.payloads.into_values().collect::<Vec<_>>().concat())
    }

    /// Returns the position of a message in `incomplete`. A new message may evict the oldest one.
    fn find_or_start(&mut self, key: MessageKey) -> usize {
        if let Some(position) = self.incomplete.iter().position(|message| message.key == key) {
            return position;
        }
        if self.incomplete.len() == MAX_INCOMPLETE_MESSAGES {
            self.incomplete.pop_front();
        }
        self.incomplete.push_back(IncompleteMessage { key, payloads: BTreeMap::new() });
        self.incomplete.len() - 1
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sender(port: u16) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], port))
    }

    fn message(length: usize, seed: usize) -> Vec<u8> {
        (0..length).map(|index| ((index + seed) % 251) as u8).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn interleaved_messages_are_reassembled_in_any_order(
            length in prop_oneof![1..=MAX_MESSAGE_BYTES, Just(MAX_MESSAGE_BYTES)],
            order in Just((0..3 * MAX_FRAGMENTS).collect::<Vec<_>>()).prop_shuffle(),
        ) {
            // The messages differ only in their sender or only in their ID.
            let mut sent = Vec::new();
            let mut fragments = Vec::new();
            for (seed, (port, id)) in [(1, 7), (1, 8), (2, 7)].into_iter().enumerate() {
                let message = message(length, seed);
                fragments.extend(split_message(id, &message).map(|fragment| (port, fragment)));
                sent.push(message);
            }
            let mut reassembler = Reassembler::default();
            let mut received = Vec::new();
            for (port, fragment) in order.iter().filter_map(|index| fragments.get(*index)) {
                prop_assert!(fragment.len() + SEALING_OVERHEAD_BYTES <= MAX_DATAGRAM_BYTES);
                received.extend(reassembler.add_fragment(sender(*port), fragment));
            }
            received.sort();
            prop_assert!(received == sent);
            prop_assert!(reassembler.incomplete.is_empty());
        }
    }

    #[test]
    fn lost_fragments_neither_accumulate_nor_block_later_messages() {
        let message = message(3 * MAX_PAYLOAD_BYTES, 0);
        let mut reassembler = Reassembler::default();
        for id in 0..100 {
            // The first fragment is lost, and the others are duplicated.
            let fragments: Vec<_> = split_message(id, &message).skip(1).collect();
            for fragment in fragments.iter().chain(&fragments) {
                assert_eq!(reassembler.add_fragment(sender(1), fragment), None);
            }
        }
        assert_eq!(reassembler.incomplete.len(), MAX_INCOMPLETE_MESSAGES);
        let mut fragments = split_message(100, &message);
        let received = fragments.find_map(|it| reassembler.add_fragment(sender(1), &it));
        assert_eq!(received.as_ref(), Some(&message));
    }

    #[test]
    fn malformed_fragments_are_not_stored() {
        let mut reassembler = Reassembler::default();
        let too_many = MAX_FRAGMENTS as u8 + 1;
        for (index, count, length) in
            [(0, 0, 1), (2, 2, 1), (0, too_many, 1), (0, 2, MAX_PAYLOAD_BYTES + 1)]
        {
            let header = [&FRAGMENT_PREFIX[..], &[0; 4], &[index, count]].concat();
            let fragment = [header, vec![0; length]].concat();
            assert_eq!(reassembler.add_fragment(sender(1), &fragment), None);
        }
        assert!(reassembler.incomplete.is_empty());
    }
}
