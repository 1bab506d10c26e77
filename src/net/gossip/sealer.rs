//! Authenticated encryption of gossip datagrams.
//!
//! An encrypted (sealed) datagram is a nonce followed by a message fragment, encrypted with this
//! cluster's gossip key (see `coterie_core::types::sealing`). The nonce consists of a random
//! per-process sender ID and a datagram counter, so it is never reused.
//!
//! To detect replays, a receiver remembers the recent counters from each sender. A process that has
//! just started remembers none, so it may accept a replayed datagram if the encryption key is still
//! valid. Such a datagram cannot overwrite newer state, because chitchat's heartbeats and versions
//! only increase, and state from an earlier run of a node is ignored. At worst, gossip reports a
//! dead node as alive for a while, even though this node has no peer connection to it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};

use coterie_core::cluster::access::{GossipKey, GossipKeys};
use coterie_core::types::ClusterId;
use coterie_core::types::sealing::{NONCE_BYTES, SecretKey};
use parking_lot::Mutex;

use crate::gossip::fragments::{FRAGMENT_PREFIX, MAX_FRAGMENTS};

/// Length of the sender ID in a nonce. The counter follows it.
const SENDER_BYTES: usize = 16;

/// How far a datagram's counter may be behind the sender's highest one. The window lets the
/// fragments of a message arrive in any order.
const REPLAY_WINDOW: u64 = u64::BITS as u64;

const _: () = assert!(MAX_FRAGMENTS as u64 <= REPLAY_WINDOW, "a message must fit in the window");

/// Maximum number of senders tracked for replay detection. Each start of a node counts as a new
/// sender. When the limit is reached, all senders are forgotten.
const MAX_SENDERS: usize = 4096;

/// Number of consecutive rejected datagrams after which the node's health status reports a problem.
/// Each cluster member sends several datagrams per second.
const REJECTION_REPORT_THRESHOLD: u64 = 100;

/// Encrypts outgoing gossip datagrams, and authenticates and decrypts incoming ones, with the
/// cluster's current gossip keys.
#[derive(Debug)]
pub struct GossipSealer {
    cluster_id: [u8; 8],
    sender: [u8; SENDER_BYTES],
    next_message_id: AtomicU32,
    state: Mutex<SealerState>,
}

/// The mutable state of a `GossipSealer`: its keys and the nonce counters that detect replays.
#[derive(Debug, Default)]
struct SealerState {
    /// The cluster's gossip encryption keys, or `None` until this node has received them. While
    /// this is `None`, the node neither sends nor accepts datagrams.
    keys: Option<GossipKeys>,
    /// The number of encrypted datagrams produced so far, which is used as the counter in nonces.
    sent: u64,
    /// The datagram counters received from each sender ID, used to detect replays.
    received: BTreeMap<[u8; SENDER_BYTES], ReplayWindow>,
    rejected: u64,
    consecutive_rejections: u64,
}

/// The recent datagram counters of one sender (RFC 4303, section 3.4.3).
#[derive(Debug, Default)]
struct ReplayWindow {
    highest: u64,
    /// Bit `n` is set if the counter `highest - n` has been received.
    seen: u64,
}

impl ReplayWindow {
    /// Records a counter. Returns false if it has been received before, or is too old to know.
    fn record_if_new(&mut self, counter: u64) -> bool {
        if counter > self.highest {
            let advance = counter - self.highest;
            self.seen = if advance < REPLAY_WINDOW { self.seen << advance } else { 0 };
            self.highest = counter;
        }
        let age = self.highest - counter;
        let is_new = age < REPLAY_WINDOW && self.seen & (1 << age) == 0;
        if is_new {
            self.seen |= 1 << age;
        }
        is_new
    }
}

impl GossipSealer {
    /// Creates a sealer without keys. `random` becomes the sender ID in nonces, so it must be
    /// unique to this process, or nonces would be reused.
    pub fn new(cluster_id: ClusterId, random: [u64; 2]) -> GossipSealer {
        let sender = (u128::from(random[0]) << 64 | u128::from(random[1])).to_be_bytes();
        GossipSealer {
            cluster_id: cluster_id.0.to_be_bytes(),
            sender,
            next_message_id: AtomicU32::new(random[1] as u32),
            state: Mutex::default(),
        }
    }

    /// Returns the ID for the fragments of a new message. IDs start at a random value, so that a
    /// receiver does not combine fragments from before and after a restart.
    pub(super) fn next_message_id(&self) -> u32 {
        self.next_message_id.fetch_add(1, Ordering::Relaxed)
    }

    /// Adopts `keys` if they are newer than the current ones.
    pub fn update_keys(&self, keys: &GossipKeys) {
        let mut state = self.state.lock();
        if state.keys.as_ref().is_none_or(|known| known.generation() < keys.generation()) {
            state.keys = Some(keys.clone());
        }
    }

    /// Encrypts and authenticates a gossip message, and returns the datagram. Returns `None` if the
    /// gossip keys are not known yet.
    pub(super) fn encrypt_and_authenticate(&self, message: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        // If the cluster has not activated an encryption key, send the message in plaintext.
        let Some(key) = state.keys.as_ref()?.encryption_key() else {
            return Some(message.to_vec());
        };
        state.sent += 1;
        let mut nonce = [0; NONCE_BYTES];
        nonce[..SENDER_BYTES].copy_from_slice(&self.sender);
        nonce[SENDER_BYTES..].copy_from_slice(&state.sent.to_be_bytes());
        let mut datagram = [&nonce[..], message].concat();
        secret_key(&key).seal(&nonce, &self.cluster_id, &mut datagram, NONCE_BYTES);
        Some(datagram)
    }

    /// Authenticates and decrypts a gossip datagram, and returns the message. Returns `None` if the
    /// datagram is invalid or a replay.
    pub(super) fn authenticate_and_decrypt(&self, datagram: &[u8]) -> Option<Vec<u8>> {
        let mut state = self.state.lock();
        let message = state.authenticate_and_decrypt(&self.cluster_id, datagram);
        state.consecutive_rejections =
            if message.is_some() { 0 } else { state.consecutive_rejections + 1 };
        if message.is_none() {
            state.rejected += 1;
            // Any host on the network can send invalid datagrams. To avoid flooding the log, warn
            // only when the number of rejections reaches a power of two.
            if state.rejected.is_power_of_two() {
                tracing::warn!(
                    rejected = state.rejected,
                    "rejected a gossip datagram that was unauthenticated or replayed; if this \
                     persists, check whether a removed node or another cluster sends to this port"
                );
            }
        }
        message
    }

    /// Returns the total number of rejected datagrams. Also returns a warning if at least the last
    /// `REJECTION_REPORT_THRESHOLD` datagrams were all rejected.
    pub(super) fn rejected_datagram_count_and_warning(&self) -> (u64, Option<String>) {
        let state = self.state.lock();
        let problem = (state.consecutive_rejections >= REJECTION_REPORT_THRESHOLD).then(|| {
            let rejected = state.consecutive_rejections;
            format!(
                "the last {rejected} datagrams were rejected because no gossip key of this \
                 cluster authenticates them; check whether a removed node or another cluster \
                 sends to this port"
            )
        });
        (state.rejected, problem)
    }
}

impl SealerState {
    fn authenticate_and_decrypt(&mut self, cluster_id: &[u8], datagram: &[u8]) -> Option<Vec<u8>> {
        let valid_keys = self.keys.as_ref()?.accepted_keys();
        let unseal = |key: &GossipKey| {
            let (nonce, sealed) = datagram.split_first_chunk::<NONCE_BYTES>()?;
            secret_key(key).open(nonce, cluster_id, sealed)
        };
        match valid_keys.iter().flatten().find_map(unseal) {
            Some(message) => {
                let (sender, rest) = datagram.split_first_chunk()?;
                let counter = u64::from_be_bytes(*rest.first_chunk()?);
                self.record_nonce_if_new(*sender, counter).then_some(message)
            }
            None => {
                let is_plaintext =
                    valid_keys.contains(&None) && datagram.starts_with(&FRAGMENT_PREFIX);
                is_plaintext.then(|| datagram.to_vec())
            }
        }
    }

    /// Records a nonce. Returns false if it may be a replay.
    fn record_nonce_if_new(&mut self, sender: [u8; SENDER_BYTES], counter: u64) -> bool {
        if self.received.len() >= MAX_SENDERS {
            self.received.clear();
        }
        self.received.entry(sender).or_default().record_if_new(counter)
    }
}

fn secret_key(key: &GossipKey) -> SecretKey {
    SecretKey::from_words(|index| key.0[index])
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::gossip::fragments::SEALING_OVERHEAD_BYTES;
    use crate::gossip::tests::{gossip_keys, sealer_with_keys};

    const MESSAGE: &[u8] = &[FRAGMENT_PREFIX[0], FRAGMENT_PREFIX[1], 1, 2, 3];

    #[test]
    fn only_datagrams_from_cluster_members_are_accepted() {
        let receiver = sealer_with_keys(4);
        for key_count in [3, 4, 5] {
            let datagram = sealer_with_keys(key_count).encrypt_and_authenticate(MESSAGE).unwrap();
            assert_eq!(datagram.len(), MESSAGE.len() + SEALING_OVERHEAD_BYTES);
            assert_eq!(
                receiver.authenticate_and_decrypt(&datagram).as_deref(),
                Some(MESSAGE),
                "{key_count}"
            );
            assert_eq!(receiver.authenticate_and_decrypt(&datagram), None, "replay");
        }
        let foreign = GossipSealer::new(ClusterId(8), [1, 1 << 40]);
        foreign.update_keys(&gossip_keys(4));
        for datagram in [
            foreign.encrypt_and_authenticate(MESSAGE),
            sealer_with_keys(9).encrypt_and_authenticate(MESSAGE),
            sealer_with_keys(0).encrypt_and_authenticate(MESSAGE),
        ] {
            assert_eq!(receiver.authenticate_and_decrypt(&datagram.unwrap()), None);
        }
        assert_eq!(receiver.rejected_datagram_count_and_warning(), (6, None));
        (0..100).for_each(|_| assert_eq!(receiver.authenticate_and_decrypt(MESSAGE), None));
        assert!(
            receiver
                .rejected_datagram_count_and_warning()
                .1
                .unwrap()
                .starts_with("the last 104 datagrams")
        );
    }

    #[test]
    fn reordered_datagram_is_accepted_once_unless_it_is_too_old() {
        let sender = sealer_with_keys(3);
        let receiver = sealer_with_keys(3);
        let datagrams: Vec<_> =
            (0..300).map(|_| sender.encrypt_and_authenticate(MESSAGE).unwrap()).collect();
        let is_accepted =
            |index: usize| receiver.authenticate_and_decrypt(&datagrams[index]).is_some();
        assert_eq!([100, 254, 299, 298, 236].map(is_accepted), [true; 5]);
        assert_eq!([100, 254, 299, 298, 236, 235].map(is_accepted), [false; 6]);
    }

    #[test]
    fn sealer_without_keys_sends_and_accepts_nothing() {
        let keyless = GossipSealer::new(ClusterId(7), [3, 3]);
        assert_eq!(
            (keyless.encrypt_and_authenticate(MESSAGE), keyless.authenticate_and_decrypt(MESSAGE)),
            (None, None)
        );
        keyless.update_keys(&gossip_keys(0));
        assert_eq!(keyless.encrypt_and_authenticate(MESSAGE).as_deref(), Some(MESSAGE));
        assert_eq!(keyless.authenticate_and_decrypt(MESSAGE).as_deref(), Some(MESSAGE));
        keyless.update_keys(&gossip_keys(3));
        keyless.update_keys(&gossip_keys(2));
        assert_eq!(keyless.authenticate_and_decrypt(MESSAGE), None, "older keys should be ignored");
    }

    proptest! {
        #[test]
        fn corrupt_datagrams_are_rejected(
            noise in proptest::collection::vec(any::<u8>(), 0..100),
            cut in 0..45_usize,
            flipped in 0..(45 * 8_usize),
        ) {
            let sender = sealer_with_keys(3);
            let receiver = sealer_with_keys(3);
            let datagram = sender.encrypt_and_authenticate(MESSAGE).unwrap();
            let mut other = datagram.clone();
            other[flipped / 8] ^= 1 << (flipped % 8);
            let longer = [&datagram[..], &noise, &[0]].concat();
            for wrong in [&noise[..], &datagram[..cut], &other, &longer] {
                prop_assert_eq!(receiver.authenticate_and_decrypt(wrong), None);
            }
            prop_assert_eq!(receiver.authenticate_and_decrypt(&datagram), Some(MESSAGE.to_vec()));
        }
    }
}
