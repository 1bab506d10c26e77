//! Numbered keys with a common prefix, and the values that they must have.

use std::ops::Range;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use rand::distr::Alphanumeric;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::compare::plan::VALUE_BYTES;

/// Values are slices of this much random text, so that they barely compress.
const TEXT_BYTES: usize = 16 << 20;

/// A key and its value.
pub(super) type Entry = (String, Bytes);

/// Keys of 16 bytes, such as `k000007:00000042`.
#[derive(Clone)]
pub(super) struct KeySet {
    pub(super) prefix: String,
    pub(super) len: u32,
    pub(super) value_bytes: usize,
}

impl KeySet {
    /// Returns keys with a prefix that this process has not used yet.
    pub(super) fn new(len: u32) -> KeySet {
        static SERIAL: AtomicU32 = AtomicU32::new(0);
        let prefix = format!("k{:06}:", SERIAL.fetch_add(1, Ordering::Relaxed));
        KeySet { prefix, len, value_bytes: VALUE_BYTES }
    }

    /// Like [`Self::new`], but the prefix is a hash tag.
    pub(super) fn with_hash_tag(len: u32) -> KeySet {
        let keys = KeySet::new(len);
        KeySet { prefix: format!("{{{}}}", keys.prefix.trim_matches(['k', ':'])), ..keys }
    }

    pub(super) fn key(&self, index: u32) -> String {
        format!("{}{index:08}", self.prefix)
    }

    pub(super) fn value(&self, index: u32) -> &'static str {
        static TEXT: LazyLock<String> = LazyLock::new(|| {
            let characters = StdRng::seed_from_u64(0).sample_iter(Alphanumeric);
            characters.take(TEXT_BYTES).map(char::from).collect()
        });
        let start = index as usize * self.value_bytes % (TEXT_BYTES - self.value_bytes);
        &TEXT[start..start + self.value_bytes]
    }

    pub(super) fn entry(&self, index: u32) -> Entry {
        (self.key(index), self.value(index).into())
    }

    pub(super) fn entries(&self, indexes: Range<u32>) -> Vec<Entry> {
        indexes.map(|index| self.entry(index)).collect()
    }

    pub(super) fn keys(&self) -> Vec<String> {
        (0..self.len).map(|index| self.key(index)).collect()
    }

    pub(super) fn random_index(&self) -> u32 {
        rand::random_range(0..self.len)
    }

    /// Divides all indexes into ranges of at most `len`.
    pub(super) fn chunks(&self, len: u32) -> impl Iterator<Item = Range<u32>> {
        (0..self.len).step_by(len as usize).map(move |start| start..self.len.min(start + len))
    }

    /// Returns the index of an entry. Fails if its key or its value is wrong.
    pub(super) fn identify(&self, (key, value): &Entry) -> Result<u32> {
        let index = key.strip_prefix(&self.prefix).and_then(|digits| digits.parse().ok());
        let index = index.filter(|index| *index < self.len);
        let index = index.with_context(|| format!("the key {key} is unexpected"))?;
        ensure!(value == self.value(index), "{key} has a wrong value");
        Ok(index)
    }

    /// Fails unless `entries` are exactly those with `indexes`, in order.
    pub(super) fn verify(&self, entries: &[Entry], indexes: Range<u32>) -> Result<()> {
        ensure!(entries.len() == indexes.len(), "got {} of {} keys", entries.len(), indexes.len());
        for (entry, index) in entries.iter().zip(indexes) {
            ensure!(self.identify(entry)? == index, "{} is out of order", entry.0);
        }
        Ok(())
    }
}
