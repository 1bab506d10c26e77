//! The keys that encrypt and authenticate gossip, and their rotation.
//!
//! Three keys are valid at a time: the previous, the current and the next. Nodes encrypt messages
//! with the current key and decrypt them with any of the three, so nodes that are one rotation
//! apart can still communicate. Initially all three keys are absent, and an absent key means that
//! gossip is sent in plaintext. Each rotation then fills in one key, so encryption is enabled
//! without interrupting gossip.
//!
//! A removed node knows all three keys, so a removal is followed by three rotations in quick
//! succession.

use std::fmt;

use serde::{Deserialize, Serialize};

/// How often the gossip key is normally rotated. A node that was offline for less than this still
/// has a valid key, and rejoins gossip automatically.
const ROTATION_INTERVAL_MS: u64 = 24 * 60 * 60 * 1000;

/// The shortened interval between gossip key rotations. It applies to a cluster's first three keys,
/// and to the three keys that follow the removal of a node. Members must learn about each new key
/// within this time.
const FAST_ROTATION_INTERVAL_MS: u64 = 60 * 1000;

/// A random 256-bit secret. Its `Debug` output omits the key.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKey(pub [u64; 4]);

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GossipKey")
    }
}

/// The valid gossip keys and their rotation state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys {
    /// The number of keys created so far.
    generation: u64,
    /// When the newest key was created, in Unix milliseconds.
    created_ms: u64,
    /// The value of `generation` when a node was last removed. The removed node may know every key
    /// up to and including that generation.
    generation_at_removal: u64,
    /// The previous, current and next gossip key, in that order. `None` in place of a key means
    /// unencrypted gossip.
    valid: [Option<GossipKey>; 3],
}

impl GossipKeys {
    /// Returns the number of keys created so far, including the next key, which is not yet used for
    /// encryption. A higher number means newer keys.
    pub fn generation(&self) -> u64 {
        self.generation
    }

    /// Returns the key to encrypt messages with, or `None` while gossip is sent in plaintext.
    pub fn encryption_key(&self) -> Option<GossipKey> {
        self.valid[1]
    }

    /// Returns the keys that are accepted for decrypting messages. A `None` entry means that
    /// plaintext gossip is also accepted.
    pub fn accepted_keys(&self) -> &[Option<GossipKey>] {
        &self.valid
    }

    /// Returns whether it is time to add a key. A single-member cluster adds its first keys without
    /// delay, because no other node has to learn about them.
    pub fn needs_rotation(&self, now_ms: u64, is_single_member: bool) -> bool {
        let interval_ms = match self.valid[0] {
            Some(_) if self.generation >= self.generation_at_removal + 3 => ROTATION_INTERVAL_MS,
            None if is_single_member || self.generation == 0 => 0,
            _ => FAST_ROTATION_INTERVAL_MS,
        };
        // Use the absolute difference. Otherwise, if the clock were set back by years, the key
        // would not be rotated for those years.
        now_ms.abs_diff(self.created_ms) >= interval_ms
    }

    /// Adds `key` as the next gossip key and drops the oldest one.
    ///
    /// `number` is the key's sequence number, starting at 1. The call is ignored unless `number` is
    /// exactly one above the number of keys created so far, so a duplicate call has no effect.
    pub fn add_next_key(&mut self, number: u64, key: GossipKey, created_ms: u64) {
        if number == self.generation + 1 {
            let [_, current, next] = self.valid;
            self.valid = [current, next, Some(key)];
            self.generation = number;
            self.created_ms = created_ms;
        }
    }

    /// Records that a node was removed from the cluster. The node knows all valid gossip keys, so
    /// the next three rotations use the short interval.
    pub(crate) fn on_node_removed(&mut self) {
        self.generation_at_removal = self.generation;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_one_key_rotation_apart_accept_each_others_keys() {
        let mut keys = GossipKeys::default();
        for number in 1..8 {
            let before = keys.clone();
            keys.add_next_key(number, GossipKey([number; 4]), 5);
            keys.add_next_key(number, GossipKey([99; 4]), 6);
            assert_eq!(
                (keys.generation(), keys.created_ms),
                (number, 5),
                "a duplicate key number is ignored"
            );
            assert!(before.accepted_keys().contains(&keys.encryption_key()), "{number}");
            assert!(keys.accepted_keys().contains(&before.encryption_key()), "{number}");
            assert_eq!(keys.accepted_keys().contains(&None), number < 3, "{number}");
        }
        assert_eq!(keys.encryption_key(), Some(GossipKey([6; 4])));
        let text = serde_json::to_string(&keys).unwrap();
        assert_eq!(serde_json::from_str::<GossipKeys>(&text).unwrap(), keys);
        assert!(!format!("{keys:?}").contains('6'), "{keys:?}");
    }

    #[test]
    fn first_keys_rotate_quickly_and_later_keys_daily() {
        let with_keys = |generation| {
            let mut keys = GossipKeys::default();
            (1..=generation)
                .for_each(|number| keys.add_next_key(number, GossipKey([number; 4]), 1_000_000));
            keys
        };
        // Each case lists the number of keys created, the time since the last key was created,
        // whether the cluster has only one member, and whether a rotation is expected.
        let cases = [
            (0, 0, false, true),
            (1, FAST_ROTATION_INTERVAL_MS - 1, false, false),
            (1, FAST_ROTATION_INTERVAL_MS, false, true),
            (2, 0, true, true),
            (3, FAST_ROTATION_INTERVAL_MS, true, false),
            (3, ROTATION_INTERVAL_MS - 1, false, false),
            (3, ROTATION_INTERVAL_MS, false, true),
        ];
        for (generation, waited_ms, is_single_member, expected) in cases {
            let needs_rotation =
                with_keys(generation).needs_rotation(1_000_000 + waited_ms, is_single_member);
            assert_eq!(needs_rotation, expected, "{generation} {waited_ms} {is_single_member}");
        }
        assert!(
            !with_keys(3).needs_rotation(1_000_000 - FAST_ROTATION_INTERVAL_MS, false),
            "a small backward clock step does not trigger a rotation"
        );
        let mut keys = with_keys(4);
        keys.on_node_removed();
        for number in 5..8 {
            let has_leaked_key = keys.accepted_keys().contains(&Some(GossipKey([4; 4])));
            assert!(
                has_leaked_key && keys.needs_rotation(1_000_000 + FAST_ROTATION_INTERVAL_MS, false),
                "{number}"
            );
            keys.add_next_key(number, GossipKey([number; 4]), 1_000_000);
        }
        assert!(!keys.accepted_keys().contains(&Some(GossipKey([4; 4]))));
        assert!(
            !keys.needs_rotation(1_000_000 + FAST_ROTATION_INTERVAL_MS, false),
            "the removed node knows none of the valid keys"
        );
    }
}
