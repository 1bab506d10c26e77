//! Corrupts files as a faulty disk or file system would.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;

use crate::disk::PAGE_BYTES;
use crate::rng::SimRng;

/// Inverts one bit of the byte at `offset`.
pub fn flip_bit(path: &Path, offset: u64) -> io::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_at(&mut byte, offset)?;
    file.write_all_at(&[byte[0] ^ 1 << (offset % 8)], offset)
}

/// Overwrites the block that contains `offset` with zeros, without extending the file.
pub fn zero_block(path: &Path, offset: u64) -> io::Result<()> {
    let file = File::options().write(true).open(path)?;
    let start = offset - offset % PAGE_BYTES as u64;
    let length = PAGE_BYTES.min(file.metadata()?.len().saturating_sub(start) as usize);
    file.write_all_at(&vec![0; length], start)
}

/// Returns a random offset, outside the zero-filled parts of the file if possible.
pub fn random_used_offset(path: &Path, rng: &mut SimRng) -> io::Result<u64> {
    let bytes = fs::read(path)?;
    let mut offsets = (0..10_000).map(|_| rng.random_index(bytes.len().max(1)));
    let is_used = |offset: &usize| bytes[*offset..].iter().take(16).any(|byte| *byte != 0);
    Ok(offsets.find(is_used).unwrap_or(0) as u64)
}

/// Returns the offset of the last occurrence of `text` in a file.
pub fn find_last(path: &Path, text: &str) -> Option<u64> {
    let bytes = fs::read(path).ok()?;
    let text = text.as_bytes();
    let offset = bytes.windows(text.len()).rposition(|at| at[0] == text[0] && at == text)?;
    Some(offset as u64)
}
