//! Generates tampered messages for testing code that reads from a socket.

use proptest::collection::vec;
use proptest::prelude::{Strategy, any};
use proptest::sample::Index;

/// Returns a strategy that truncates, extends, corrupts or replaces a valid message.
pub fn any_tampered_copy(valid: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let noise = vec(any::<u8>(), 1..100);
    (0..4_u8, any::<Index>(), 1..=u8::MAX, noise).prop_map(
        move |(mutation, offset, mask, noise)| {
            let offset = offset.index(valid.len().max(1));
            let mut message = valid.clone();
            match mutation {
                0 => message.truncate(offset),
                1 => message.extend(noise),
                2 => message.iter_mut().skip(offset).take(1).for_each(|byte| *byte ^= mask),
                _ => message = noise,
            }
            message
        },
    )
}
