//! Protects against decompression bombs in unauthenticated datagrams.
//!
//! Chitchat encodes node updates as compressed blocks, and decompresses all of them, up to 64 KiB
//! each, before parsing any. One datagram can hold 4,600 blocks, which expand to 300 MB, and to
//! several times that once parsed. This module counts the compressed blocks before chitchat sees
//! the datagram. A legitimate message from a cluster member contains only a few.
//!
//! A chitchat message has the following format, in which the digest is the list of known nodes:
//!
//! ```text
//! magic u16 | version u8 | kind u8 | digest, unless the kind is ACK | blocks
//! digest: nodes u16 | for each: name bytes u16 | name | u64 | 4 or 6 u8 | IP | port u16 | 3 x u64
//! block: type u8 (0 end, 1 compressed, 2 uncompressed) | length u16 | bytes
//! ```
//!
//! Cluster members use version 0 of this format. In version 1, the digest also consists of blocks.

/// Maximum number of compressed blocks accepted in a gossip message. Cluster members put 16 KiB in
/// each block, so this is enough to carry the updates of 1,000 nodes. A larger cluster could not
/// gossip anyway, because a message's digest, which lists every node, would not fit in a datagram.
const MAX_COMPRESSED_BLOCKS: usize = 32;

const ACK_MESSAGE_KIND: u8 = 2;

/// Returns whether a gossip message has more than [`MAX_COMPRESSED_BLOCKS`] compressed blocks, and
/// may therefore be a decompression bomb.
pub(crate) fn has_too_many_blocks(message: &[u8]) -> bool {
    let mut compressed = 0;
    // Ignore a parse error. Chitchat stops parsing at the same point, so it never decompresses the
    // blocks that were not counted.
    let _end = count_compressed_blocks_in_message(message, &mut compressed);
    compressed > MAX_COMPRESSED_BLOCKS
}

/// Adds the number of compressed blocks in a gossip message to `compressed`. Returns `None` if the
/// message is malformed.
fn count_compressed_blocks_in_message(message: &[u8], compressed: &mut usize) -> Option<()> {
    let (&[_, _, version, kind], mut rest) = message.split_first_chunk::<4>()?;
    match (kind, version) {
        (ACK_MESSAGE_KIND, _) => {}
        (_, 0) => skip_digest(&mut rest)?,
        _ => count_compressed_blocks(&mut rest, compressed)?,
    }
    count_compressed_blocks(&mut rest, compressed)
}

/// Advances `rest` past an uncompressed chitchat digest (the list of known nodes). Returns `None`
/// if it is malformed.
fn skip_digest(rest: &mut &[u8]) -> Option<()> {
    for _ in 0..read_length_prefix(rest)? {
        let name_bytes = read_length_prefix(rest)?;
        rest.split_off(..name_bytes + 8)?;
        let ip_bytes = match *rest.split_off_first()? {
            4 => 4,
            6 => 16,
            _ => return None,
        };
        rest.split_off(..ip_bytes + 2 + 3 * 8)?;
    }
    Some(())
}

/// Advances `rest` past one sequence of blocks, and adds the number of compressed ones to
/// `compressed`. Returns `None` if the sequence is malformed.
fn count_compressed_blocks(rest: &mut &[u8], compressed: &mut usize) -> Option<()> {
    loop {
        match *rest.split_off_first()? {
            0 => return Some(()),
            1 => *compressed += 1,
            2 => {}
            _ => return None,
        }
        let bytes = read_length_prefix(rest)?;
        rest.split_off(..bytes)?;
    }
}

fn read_length_prefix(rest: &mut &[u8]) -> Option<usize> {
    let (bytes, after) = rest.split_first_chunk()?;
    *rest = after;
    Some(usize::from(u16::from_le_bytes(*bytes)))
}
