//! The file format of the log archive. A file is a sequence of frames, and a frame holds blocks.
//! A block holds consecutive entries of one replica, encoded as a WAL record.
//!
//! ```text
//! magic [8] | format u32 | blocks u64 | crc32c of the directory u64 | time u64 | crc32c u32
//! directory, for each block:
//!     group u64 | replica u64 | previous index, term u64 | last index, term u64 |
//!     bytes u32 | crc32c u32
//! blocks
//! ```
//!
//! The directory lets a node build its index at startup without reading any entries. In an
//! encrypted data directory, each block is encrypted. The checksums cover the bytes on disk.

use std::io;
use std::ops::Range;
use std::sync::Arc;

use bytes::{Buf, BufMut};
use coterie_core::raft::entry::{Entry, LogPosition};
use coterie_core::types::{GroupId, LogIndex, ReplicaId, Term};

use crate::encryption::Cipher;
use crate::files::FileHandle;
use crate::group_log::CompactedEntries;
use crate::wal::encoding::{SEGMENT_HEADER_BYTES, decode_header, encode_header, format_field};
use crate::wal::{GroupChange, GroupRecord, WalRecord};

const MAGIC: [u8; 8] = *b"COTR-ARC";
const FORMAT: u32 = 1;

/// The size of one block's entry in the directory.
const BLOCK_HEADER_BYTES: usize = 56;

/// An estimate of the size of a block without its entries: the record's header, nonce and tag.
const BLOCK_OVERHEAD_BYTES: usize = 128;

/// The range of entries in a block, and the block's location.
#[derive(Clone, Copy, Debug)]
pub(super) struct Block {
    /// The position of the entry before the block's first one.
    pub(super) previous: LogPosition,
    pub(super) last: LogPosition,
    pub(super) file: u64,
    offset: u64,
    pub(super) bytes: u32,
    crc: u32,
}

/// An entry of a frame's directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct BlockHeader {
    pub(super) group: GroupId,
    pub(super) replica: ReplicaId,
    pub(super) block: Block,
}

/// The metadata of a frame.
pub(super) struct Frame {
    pub(super) blocks: Vec<BlockHeader>,
    /// The wall-clock time of the write, in Unix milliseconds.
    pub(super) written_ms: u64,
    /// The offset of the next frame.
    pub(super) end: u64,
}

impl Frame {
    /// Encodes a frame that will be written to `file` at `offset`, with one block for each element
    /// of `contents`.
    pub(super) fn encode(
        contents: Vec<CompactedEntries>,
        file: u64,
        offset: u64,
        written_ms: u64,
        cipher: Option<&Arc<Cipher>>,
    ) -> (Frame, Vec<u8>) {
        let format = format_field(FORMAT, cipher.is_some());
        let blocks_start = SEGMENT_HEADER_BYTES + contents.len() * BLOCK_HEADER_BYTES;
        let entries = contents.iter().flat_map(|block| &block.slice.entries);
        let entry_bytes: usize = entries.map(Entry::size_bytes).sum();
        let mut out =
            Vec::with_capacity(blocks_start + entry_bytes + contents.len() * BLOCK_OVERHEAD_BYTES);
        out.resize(blocks_start, 0);
        let mut blocks = Vec::new();
        let mut directory = Vec::new();
        for CompactedEntries { group, replica, slice } in contents {
            let start = out.len();
            let offset = offset + start as u64;
            let previous = slice.previous;
            let last = slice.last_position();
            let change = GroupChange::Entries(slice.entries);
            WalRecord::Group(GroupRecord { group, replica, change }).encode(&mut out);
            if let Some(cipher) = cipher {
                cipher.encrypt(&associated_data(file, offset), &mut out, start);
            }
            let bytes =
                u32::try_from(out.len() - start).expect("invariant: a block fit in the WAL");
            let crc = crc32c::crc32c(&out[start..]);
            let block = Block { previous, last, file, offset, bytes, crc };
            let header = BlockHeader { group, replica, block };
            header.encode(&mut directory);
            blocks.push(header);
        }
        let fields = [blocks.len() as u64, u64::from(crc32c::crc32c(&directory)), written_ms];
        out[..SEGMENT_HEADER_BYTES].copy_from_slice(&encode_header(&MAGIC, format, fields));
        out[SEGMENT_HEADER_BYTES..blocks_start].copy_from_slice(&directory);
        (Frame { blocks, written_ms, end: offset + out.len() as u64 }, out)
    }

    /// Reads the metadata of the frame at the start of `range`. Returns `None` if the frame is
    /// unreadable, extends beyond the range, or has another format.
    pub(super) fn read(
        handle: &dyn FileHandle,
        file: u64,
        range: Range<u64>,
        is_encrypted: bool,
    ) -> Option<Frame> {
        let mut header = [0; SEGMENT_HEADER_BYTES];
        handle.read_at(range.start, &mut header).ok()?;
        let (format, [count, crc, written_ms]) = decode_header(&MAGIC, &header).ok()?;
        let directory_start = range.start + SEGMENT_HEADER_BYTES as u64;
        let directory_bytes = count.checked_mul(BLOCK_HEADER_BYTES as u64)?;
        let mut end = directory_start.checked_add(directory_bytes)?;
        if format != format_field(FORMAT, is_encrypted) || end > range.end {
            return None;
        }
        let mut directory = vec![0; usize::try_from(directory_bytes).ok()?];
        handle.read_at(directory_start, &mut directory).ok()?;
        if u64::from(crc32c::crc32c(&directory)) != crc {
            return None;
        }
        let mut blocks = Vec::new();
        for encoded in directory.as_chunks::<BLOCK_HEADER_BYTES>().0 {
            let header = BlockHeader::decode(encoded, file, end)?;
            end += u64::from(header.block.bytes);
            blocks.push(header);
        }
        (end <= range.end).then_some(Frame { blocks, written_ms, end })
    }
}

impl BlockHeader {
    fn encode(&self, out: &mut Vec<u8>) {
        out.put_u64_le(self.group.to_bits());
        out.put_u64_le(self.replica.0);
        for position in [self.block.previous, self.block.last] {
            out.put_u64_le(position.index.0);
            out.put_u64_le(position.term.0);
        }
        out.put_u32_le(self.block.bytes);
        out.put_u32_le(self.block.crc);
    }

    fn decode(mut encoded: &[u8], file: u64, offset: u64) -> Option<BlockHeader> {
        let group = GroupId::from_bits(encoded.get_u64_le())?;
        let replica = ReplicaId(encoded.get_u64_le());
        let [previous, last] = [(); 2].map(|()| LogPosition {
            index: LogIndex(encoded.get_u64_le()),
            term: Term(encoded.get_u64_le()),
        });
        let bytes = encoded.get_u32_le();
        let crc = encoded.get_u32_le();
        let block = Block { previous, last, file, offset, bytes, crc };
        Some(BlockHeader { group, replica, block })
    }
}

impl Block {
    /// Reads and verifies the block's entries. `handle` is the block's file.
    pub(super) fn read(
        &self,
        handle: &dyn FileHandle,
        cipher: Option<&Arc<Cipher>>,
    ) -> io::Result<Vec<Entry>> {
        let Block { file, offset, .. } = *self;
        let corrupt = || {
            let message = format!("the block at offset {offset} of file {file:016x} is corrupt");
            io::Error::new(io::ErrorKind::InvalidData, message)
        };
        let mut bytes = vec![0; self.bytes as usize];
        handle.read_at(offset, &mut bytes)?;
        if crc32c::crc32c(&bytes) != self.crc {
            return Err(corrupt());
        }
        if let Some(cipher) = cipher {
            bytes = cipher.decrypt(&associated_data(file, offset), &bytes).ok_or_else(corrupt)?;
        }
        match WalRecord::decode(&bytes) {
            Ok(WalRecord::Group(GroupRecord { change: GroupChange::Entries(entries), .. }))
                if entries.last().map(Entry::position) == Some(self.last) =>
            {
                Ok(entries)
            }
            _ => Err(corrupt()),
        }
    }
}

/// Returns the associated data that binds an encrypted block to its location.
fn associated_data(file: u64, offset: u64) -> Vec<u8> {
    [&b"archive"[..], &file.to_le_bytes(), &offset.to_le_bytes()].concat()
}
