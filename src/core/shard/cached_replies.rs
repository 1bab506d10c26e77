//! The replies that one client session has cached.
//!
//! Every command of a session rewrites the session's row, on every replica. The replies are
//! therefore kept in one buffer, in the format of that row. Caching a reply normally needs no
//! allocation, and encoding the row is a single copy.

use crate::codec::{Codec, DecodeError, Reader, Writer, codec_structs, encoded_len};
use crate::shard::command::SESSION_WINDOW;
use crate::shard::reply::CommandReply;

const FIELD: &str = "Session.replies";

/// The limit on the unused capacity of the buffer. It is part of a session's estimated overhead.
pub(super) const MAX_SPARE_BYTES: usize = 384;

/// The reply to an executed command.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CachedReply {
    /// The hash of the command's operation, if it is known.
    pub(super) request: Option<u64>,
    pub(super) reply: CommandReply,
}

codec_structs! { CachedReply { request, reply } }

impl CachedReply {
    /// Returns the size that the reply counts toward the limits on a group's sessions.
    pub(super) fn encoded_len(&self) -> usize {
        encoded_len(&|writer| self.write(writer))
    }

    fn decode(bytes: &[u8]) -> Result<CachedReply, DecodeError> {
        let mut reader = Reader::new(bytes);
        let reply = CachedReply::read(&mut reader, FIELD)?;
        reader.finish()?;
        Ok(reply)
    }
}

/// A map from sequence number to [`CachedReply`]. Operations take linear time, which is acceptable
/// because the session window limits the number of replies.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct CachedReplies {
    /// For each reply in sequence number order: the sequence number, the length and the reply.
    items: Vec<u8>,
    count: usize,
    reply_bytes: usize,
}

/// The size of a run of consecutive items in [`CachedReplies`].
#[derive(Clone, Copy, Default)]
struct ItemsSize {
    count: usize,
    bytes: usize,
    reply_bytes: usize,
}

impl CachedReplies {
    /// Returns the sequence number and the encoding of each reply, in order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let mut reader = Reader::new(&self.items);
        std::iter::from_fn(move || read_item(&mut reader).ok())
    }

    pub(super) fn get(&self, sequence: u64) -> Option<CachedReply> {
        let (_, bytes) = self.iter().find(|(cached, _)| *cached == sequence)?;
        Some(CachedReply::decode(bytes).expect("invariant: cached replies are valid encodings"))
    }

    /// Returns the sum of [`CachedReply::encoded_len`] over all replies.
    pub(super) fn reply_bytes(&self) -> usize {
        self.reply_bytes
    }

    /// Discards the replies up to and including the sequence number `acknowledged`. The next
    /// insertion reuses or frees their memory.
    pub(super) fn discard_through(&mut self, acknowledged: u64) {
        let discarded = self.measure_prefix(|cached| cached <= acknowledged);
        self.remove_between(ItemsSize::default(), discarded);
    }

    /// Adds a reply, replacing any other with the same sequence number.
    pub(super) fn insert(&mut self, sequence: u64, cached: &CachedReply) {
        let earlier = self.measure_prefix(|other| other < sequence);
        if earlier.count < self.count {
            let through = self.measure_prefix(|other| other <= sequence);
            self.remove_between(earlier, through);
        }
        let reply_len = cached.encoded_len();
        let write_header = |writer: &mut Writer<'_>| {
            sequence.write(writer);
            writer.write_length(reply_len);
        };
        let item_len = encoded_len(&write_header) + reply_len;
        self.fit_capacity_to(self.items.len() + item_len);
        let mut writer = Writer::new(&mut self.items);
        write_header(&mut writer);
        cached.write(&mut writer);
        // Commands can arrive out of order, so move the new item in front of any later ones.
        self.items[earlier.bytes..].rotate_right(item_len);
        self.count += 1;
        self.reply_bytes += reply_len;
    }

    /// Frees the capacity that was reserved for further replies.
    pub(super) fn free_spare_capacity(&mut self) {
        // An allocator may shrink a small buffer in place without freeing anything.
        self.items = self.items.as_slice().to_vec();
    }

    /// Returns the size of the longest prefix of items whose sequence numbers satisfy `included`.
    fn measure_prefix(&self, included: impl Fn(u64) -> bool) -> ItemsSize {
        let mut reader = Reader::new(&self.items);
        let mut size = ItemsSize::default();
        while let Ok((sequence, reply)) = read_item(&mut reader)
            && included(sequence)
        {
            size.count += 1;
            size.bytes = self.items.len() - reader.remaining_len();
            size.reply_bytes += reply.len();
        }
        size
    }

    /// Removes the items that are in the prefix `end`, but not in the prefix `start`.
    fn remove_between(&mut self, start: ItemsSize, end: ItemsSize) {
        self.items.drain(start.bytes..end.bytes);
        self.count -= end.count - start.count;
        self.reply_bytes -= end.reply_bytes - start.reply_bytes;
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

impl Codec for CachedReplies {
    fn write(&self, writer: &mut Writer<'_>) {
        writer.write_length(self.count);
        writer.write_raw(&self.items);
    }

    fn read(reader: &mut Reader<'_>, field: &'static str) -> Result<Self, DecodeError> {
        let items = reader.read_list(field, read_item)?;
        if !items.is_sorted_by(|(a, _), (b, _)| a < b) {
            return Err(DecodeError::Invalid { field, problem: "is not in ascending order" });
        }
        // Each insertion takes linear time.
        if items.len() as u64 > SESSION_WINDOW {
            return Err(DecodeError::Invalid { field, problem: "exceeds the session's window" });
        }
        let mut replies = CachedReplies::default();
        for (sequence, reply) in items {
            replies.insert(sequence, &CachedReply::decode(reply)?);
        }
        Ok(replies)
    }
}

/// Reads a sequence number and the encoding of its reply.
fn read_item<'a>(reader: &mut Reader<'a>) -> Result<(u64, &'a [u8]), DecodeError> {
    Ok((u64::read(reader, FIELD)?, reader.read_slice(FIELD)?))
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
