//! Protects against decompression bombs in gossip messages.
//!
//! Chitchat encodes a delta (the node updates in a message) as compressed blocks, and decompresses
//! all of them, up to 64 KiB each, before parsing any. One message can hold 4,600 blocks, which
//! expand to 300 MB, and to several times that once parsed. This module counts the compressed
//! blocks before chitchat sees the message. A legitimate message contains only a few.
//!
//! ```text
//! block: type u8 (0 end, 1 compressed, 2 uncompressed) | length u16 | bytes
//! ```

/// Maximum number of compressed blocks accepted in a delta. Cluster members put 16 KiB in each
/// block, so this is enough to carry the updates of about 1,000 nodes. A larger cluster could not
/// gossip anyway, because its digest would exceed chitchat's limit on the size of a message.
const MAX_COMPRESSED_BLOCKS: usize = 32;

/// Returns whether a delta has more than [`MAX_COMPRESSED_BLOCKS`] compressed blocks, and may
/// therefore be a decompression bomb.
pub(super) fn has_too_many_blocks(mut delta: &[u8]) -> bool {
    // Counting stops at a malformed block. Chitchat stops parsing at the same point, so it never
    // decompresses the blocks that were not counted.
    let blocks = std::iter::from_fn(|| skip_block(&mut delta));
    blocks.filter(|is_compressed| *is_compressed).count() > MAX_COMPRESSED_BLOCKS
}

/// Advances `rest` past one block, and returns whether the block is compressed. Returns `None` at
/// the end of the delta and at a malformed block.
fn skip_block(rest: &mut &[u8]) -> Option<bool> {
    let (&[kind @ (1 | 2), low, high], after) = rest.split_first_chunk()? else { return None };
    *rest = after.get(usize::from(u16::from_le_bytes([low, high]))..)?;
    Some(kind == 1)
}
