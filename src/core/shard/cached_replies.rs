//! The replies that one client session has cached.
//!
//! Every command of a session rewrites the session's row, on every replica. The replies are
//! therefore kept in one buffer, in the format of that row. Caching a reply normally needs no
//! allocation, and encoding the row is a single copy.

use bytes::BufMut;

use crate::shard::codec::{COUNT_BYTES, DecodeError, Reader, put_count, put_option};
use crate::shard::reply::CommandReply;

/// The size of the sequence number and the length that precede each reply.
const ITEM_HEADER_BYTES: usize = 8 + COUNT_BYTES;

/// The limit on the unused capacity of the buffer. It is part of a session's estimated overhead.
const MAX_SPARE_BYTES: usize = 384;

/// The reply to an executed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedReply {
    /// The hash of the command's operation, if it is known.
    pub(super) request: Option<u64>,
    pub(super) reply: CommandReply,
}

impl CachedReply {
    /// Returns the size that the reply counts toward the limits on a group's sessions.
    pub(super) fn encoded_len(&self) -> usize {
        1 + self.request.map_or(0, |_| 8) + self.reply.encoded_len()
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<CachedReply, DecodeError> {
        let mut reader = Reader::new(bytes);
        let request = reader.read_option("a cached reply's request hash", Reader::read_u64)?;
        Ok(CachedReply { request, reply: CommandReply::decode(reader.into_remaining())? })
    }
}

/// A map from sequence number to [`CachedReply`]. Operations take linear time, which is acceptable
/// because the session window limits the number of replies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CachedReplies {
    /// For each reply in sequence number order: the sequence number, the length and the reply.
    items: Vec<u8>,
    count: usize,
}

impl CachedReplies {
    /// Returns the sequence number and the encoding of each reply, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut reader = Reader::new(&self.items);
        std::iter::from_fn(move || Some((reader.read_u64().ok()?, reader.read_slice().ok()?)))
    }

    pub(super) fn get(&self, sequence: u64) -> Option<CachedReply> {
        let (_, bytes) = self.iter().find(|(cached, _)| *cached == sequence)?;
        Some(CachedReply::decode(bytes).expect("invariant: cached replies are valid encodings"))
    }

    /// Returns the sum of [`CachedReply::encoded_len`] over all replies.
    pub(super) fn reply_bytes(&self) -> usize {
        self.items.len() - self.count * ITEM_HEADER_BYTES
    }

    /// Discards the replies up to and including the sequence number `acknowledged`. The next
    /// insertion reuses or frees their memory.
    pub(super) fn discard_through(&mut self, acknowledged: u64) {
        let (count, bytes) = self.measure_prefix(|cached| cached <= acknowledged);
        self.items.drain(..bytes);
        self.count -= count;
    }

    /// Adds a reply, replacing any other with the same sequence number.
    pub(super) fn insert(&mut self, sequence: u64, cached: &CachedReply) {
        let (_, start) = self.measure_prefix(|other| other < sequence);
        if start < self.items.len() {
            let (_, end) = self.measure_prefix(|other| other <= sequence);
            self.items.drain(start..end);
            self.count -= usize::from(start < end);
        }
        let reply_len = cached.encoded_len();
        let item_len = ITEM_HEADER_BYTES + reply_len;
        self.fit_capacity_to(self.items.len() + item_len);
        let out = &mut self.items;
        out.put_u64_le(sequence);
        put_count(reply_len, out);
        put_option(cached.request.as_ref(), out, |request, out| out.put_u64_le(*request));
        cached.reply.encode_into(out);
        // Commands can arrive out of order, so move the new item in front of any later ones.
        out[start..].rotate_right(item_len);
        self.count += 1;
    }

    /// Returns the number of bytes that [`CachedReplies::encode`] writes.
    pub(super) fn encoded_len(&self) -> usize {
        COUNT_BYTES + self.items.len()
    }

    /// Writes the replies as a count-prefixed list.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        put_count(self.count, out);
        out.put_slice(&self.items);
    }

    /// Returns the number and the size of the leading items whose sequence number is `included`.
    fn measure_prefix(&self, included: impl Fn(u64) -> bool) -> (usize, usize) {
        let prefix = self.iter().take_while(|(sequence, _)| included(*sequence));
        prefix.fold((0, 0), |(count, bytes), (_, reply)| {
            (count + 1, bytes + ITEM_HEADER_BYTES + reply.len())
        })
    }

    /// Resizes the buffer unless it can hold `bytes` with at most [`MAX_SPARE_BYTES`] to spare.
    fn fit_capacity_to(&mut self, bytes: usize) {
        let target = bytes + MAX_SPARE_BYTES / 2;
        if self.items.capacity() < bytes {
            self.items.reserve_exact(target - self.items.len());
        } else if self.items.capacity() > bytes + MAX_SPARE_BYTES {
            self.items.shrink_to(target);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use crate::shard::reply::tests::any_reply;

    proptest! {
        #[test]
        fn behaves_like_a_map_with_bounded_spare_capacity(
            commands in vec((0..20_u64, 0..20_u64, any::<Option<u64>>(), any_reply()), 1..40),
        ) {
            let mut replies = CachedReplies::default();
            let mut model = BTreeMap::new();
            for (sequence, acknowledged, request, reply) in commands {
                let cached = CachedReply { request, reply };
                replies.discard_through(acknowledged);
                replies.insert(sequence, &cached);
                model.retain(|sequence, _| *sequence > acknowledged);
                model.insert(sequence, cached);

                let sequences = replies.iter().map(|(sequence, _)| sequence);
                prop_assert!(sequences.eq(model.keys().copied()));
                for sequence in 0..20 {
                    prop_assert_eq!(replies.get(sequence), model.get(&sequence).cloned());
                }
                let bytes: usize = model.values().map(CachedReply::encoded_len).sum();
                prop_assert_eq!((replies.count, replies.reply_bytes()), (model.len(), bytes));
                prop_assert!(replies.items.capacity() <= replies.items.len() + MAX_SPARE_BYTES);
            }
        }
    }
}
