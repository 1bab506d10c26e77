//! Seals what a node gossips, and takes only what other members have sealed.
//!
//! A sealed datagram is a nonce, and the message encrypted for this cluster (`crate::sealing`).
//! The nonce is a random number of the sender's process and the count of its datagrams, so none is
//! used twice.
//!
//! By the count a copy is known, and refused as long as this process remembers the sender. One that
//! has just started may take a copy whose key is still good. That does no harm: chitchat's
//! heartbeats and versions only grow, and of a node's generations the highest counts. At worst a
//! dead node looks alive for a while, and no stream to it stands.

use std::collections::BTreeMap;

use parking_lot::Mutex;

use crate::net::gossip::unpacking::is_excessive;
use crate::protocol::access::{GossipKey, GossipKeys};
use crate::sealing::{KEY_BYTES, NONCE_BYTES, Seal};
use crate::types::ClusterId;

/// Bytes of a nonce that are the sender's; its count follows.
const SENDER_BYTES: usize = 16;

/// The first bytes of a message of chitchat.
const MAGIC: [u8; 2] = 45_139_u16.to_le_bytes();

/// Senders that are remembered: one for each start of a node. Beyond that all are forgotten.
const SENDERS_MAX: usize = 4096;

/// Refusals with nothing good between them that an operator hears of. Each member sends several
/// datagrams a second.
const REFUSALS_SHOWN: u64 = 100;

/// The gossip keys that a node has heard of, and their use.
#[derive(Debug)]
pub(crate) struct Sealer {
    cluster_id: [u8; 8],
    sender: [u8; SENDER_BYTES],
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// `None` until the node has heard of them. It is silent then, and takes nothing.
    keys: Option<GossipKeys>,
    sent: u64,
    /// The last count of each sender.
    heard: BTreeMap<Vec<u8>, Vec<u8>>,
    refused: u64,
    refused_in_a_row: u64,
}

impl Sealer {
    /// A sealer that knows no keys yet. No other may ever be given this random number.
    pub(crate) fn new(cluster_id: ClusterId, random: [u64; 2]) -> Sealer {
        let sender = (u128::from(random[0]) << 64 | u128::from(random[1])).to_be_bytes();
        Sealer { cluster_id: cluster_id.0.to_be_bytes(), sender, state: Mutex::default() }
    }

    /// Takes over keys that are newer than those it has.
    pub(crate) fn hear(&self, keys: &GossipKeys) {
        let mut state = self.state.lock();
        if state.keys.as_ref().is_none_or(|known| known.made() < keys.made()) {
            state.keys = Some(keys.clone());
        }
    }

    /// The datagram for a message; `None` if nothing may be sent yet.
    pub(super) fn seal(&self, message: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        let Some(key) = state.keys.as_ref()?.present() else { return Some(message.to_vec()) };
        state.sent += 1;
        let mut nonce = [0; NONCE_BYTES];
        nonce[..SENDER_BYTES].copy_from_slice(&self.sender);
        nonce[SENDER_BYTES..].copy_from_slice(&state.sent.to_be_bytes());
        let mut datagram = [&nonce[..], message].concat();
        seal(key, &nonce).close(&self.cluster_id, &mut datagram, NONCE_BYTES);
        Some(datagram)
    }

    /// The message in a datagram; `None` if it is to be refused.
    pub(super) fn open(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        let message = state.open(&self.cluster_id, datagram);
        state.refused_in_a_row = if message.is_some() { 0 } else { state.refused_in_a_row + 1 };
        if message.is_none() {
            state.refused += 1;
            // Strangers can cause it: so it is said ever more rarely.
            if state.refused.is_power_of_two() {
                tracing::warn!(refused = state.refused, "gossip that no member sealed is refused");
            }
        }
        message
    }

    /// How many datagrams were refused; and why that is trouble, if it is.
    pub(super) fn refusals(&self) -> (u64, Option<String>) {
        let state = self.state.lock();
        let trouble = (state.refused_in_a_row >= REFUSALS_SHOWN).then(|| {
            let refused = state.refused_in_a_row;
            format!("the last {refused} datagrams were sealed with none of the cluster's keys")
        });
        (state.refused, trouble)
    }
}

impl State {
    fn open(&mut self, cluster_id: &[u8], datagram: &[u8]) -> Option<Vec<u8>> {
        let good = self.keys.as_ref()?.good();
        let unseal = |key: &GossipKey| {
            let (nonce, sealed) = datagram.split_first_chunk::<NONCE_BYTES>()?;
            seal(*key, nonce).open(cluster_id, sealed)
        };
        match good.iter().flatten().find_map(unseal) {
            Some(message) => self.is_new(&datagram[..NONCE_BYTES]).then_some(message),
            None => {
                let is_clear = good.contains(&None) && datagram.starts_with(&MAGIC);
                (is_clear && !is_excessive(datagram)).then(|| datagram.to_vec())
            }
        }
    }

    /// Whether a datagram with this nonce is no copy. One that a later one has overtaken passes for
    /// a copy: gossip says everything more than once.
    fn is_new(&mut self, nonce: &[u8]) -> bool {
        let (sender, count) = nonce.split_at(SENDER_BYTES);
        if self.heard.len() >= SENDERS_MAX {
            self.heard.clear();
        }
        // Counts are of one length and begin with the highest byte, so they compare as numbers.
        let last = self.heard.entry(sender.to_vec()).or_default();
        let is_new = &last[..] < count;
        if is_new {
            *last = count.to_vec();
        }
        is_new
    }
}

fn seal(GossipKey(key): GossipKey, nonce: &[u8; NONCE_BYTES]) -> Seal {
    let mut bytes = [0; KEY_BYTES];
    for (place, part) in bytes.chunks_exact_mut(8).zip(key) {
        place.copy_from_slice(&part.to_le_bytes());
    }
    Seal::of(&bytes, nonce)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::net::gossip::tests::{keys, sealer};

    const MESSAGE: &[u8] = &[0x53, 0xb0, 1, 2, 3];

    #[test]
    fn members_read_each_other_and_nobody_else() {
        let receiver = sealer(4);
        for made in [3, 4, 5] {
            let datagram = sealer(made).seal(MESSAGE).unwrap();
            assert_eq!(datagram.len(), MESSAGE.len() + 40);
            assert_eq!(receiver.open(&datagram).as_deref(), Some(MESSAGE), "{made}");
            assert_eq!(receiver.open(&datagram), None, "a copy");
        }
        let foreign = Sealer::new(ClusterId(8), [1, 1 << 40]);
        foreign.hear(&keys(4));
        for datagram in [foreign.seal(MESSAGE), sealer(9).seal(MESSAGE), sealer(0).seal(MESSAGE)] {
            assert_eq!(receiver.open(&datagram.unwrap()), None);
        }
        assert_eq!(receiver.refusals(), (6, None));
        (0..100).for_each(|_| assert_eq!(receiver.open(MESSAGE), None));
        assert!(receiver.refusals().1.unwrap().starts_with("the last 104 datagrams"));
    }

    #[test]
    fn a_datagram_that_others_have_overtaken_is_refused() {
        let sender = sealer(3);
        let receiver = sealer(3);
        let datagrams: Vec<_> = (0..300).map(|_| sender.seal(MESSAGE).unwrap()).collect();
        assert!(receiver.open(&datagrams[254]).is_some());
        assert!(receiver.open(&datagrams[299]).is_some());
        assert!(receiver.open(&datagrams[298]).is_none());
    }

    #[test]
    fn a_node_that_knows_no_keys_says_and_takes_nothing() {
        let silent = Sealer::new(ClusterId(7), [3, 3]);
        assert_eq!((silent.seal(MESSAGE), silent.open(MESSAGE)), (None, None));
        silent.hear(&keys(0));
        assert_eq!(silent.seal(MESSAGE).as_deref(), Some(MESSAGE));
        assert_eq!(silent.open(MESSAGE).as_deref(), Some(MESSAGE));
        silent.hear(&keys(3));
        silent.hear(&keys(2));
        assert_eq!(silent.open(MESSAGE), None, "older keys do not come back");
    }

    proptest! {
        #[test]
        fn nothing_else_is_read_and_nothing_panics(
            noise in proptest::collection::vec(any::<u8>(), 0..100),
            cut in 0..45_usize,
            flipped in 0..(45 * 8_usize),
        ) {
            let sender = sealer(3);
            let receiver = sealer(3);
            let datagram = sender.seal(MESSAGE).unwrap();
            let mut other = datagram.clone();
            other[flipped / 8] ^= 1 << (flipped % 8);
            let longer = [&datagram[..], &noise, &[0]].concat();
            for wrong in [&noise[..], &datagram[..cut], &other, &longer] {
                prop_assert_eq!(receiver.open(wrong), None);
            }
            prop_assert_eq!(receiver.open(&datagram), Some(MESSAGE.to_vec()));
        }
    }
}
