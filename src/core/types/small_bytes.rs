//! An immutable byte string that is stored inline if it is short.

use std::cmp::Ordering;
use std::fmt;
use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// The longest string that is stored inline. With its length and the enum's tag, it takes 32 bytes,
/// which is the size of a [`Bytes`].
const MAX_INLINE_BYTES: usize = 30;

/// An immutable byte string that is cheap to clone.
///
/// A string of up to 30 bytes is stored inline, so creating, cloning and dropping it neither
/// allocates nor changes a reference count. A longer string has an allocation of its own, which its
/// clones share. Unlike a [`Bytes`], it is never a slice that keeps a larger buffer in memory.
///
/// It compares, hashes and serializes like a byte slice.
#[derive(Clone, PartialEq, Eq)]
pub struct SmallBytes(Repr);

/// Each string has exactly one representation, so the derived equality is correct: a string is
/// inline whenever it fits, and the unused bytes are zero.
#[derive(Clone, PartialEq, Eq)]
enum Repr {
    Inline { len: u8, bytes: [u8; MAX_INLINE_BYTES] },
    Shared(Arc<[u8]>),
}

const _: () = assert!(size_of::<Option<SmallBytes>>() <= 32);

impl SmallBytes {
    /// Creates a string with a copy of `slice`.
    #[inline]
    pub fn new(slice: &[u8]) -> SmallBytes {
        if slice.len() > MAX_INLINE_BYTES {
            return SmallBytes(Repr::Shared(Arc::from(slice)));
        }
        let mut bytes = [0; MAX_INLINE_BYTES];
        bytes[..slice.len()].copy_from_slice(slice);
        SmallBytes(Repr::Inline { len: slice.len() as u8, bytes })
    }
}

impl Default for SmallBytes {
    fn default() -> SmallBytes {
        SmallBytes::new(&[])
    }
}

impl Deref for SmallBytes {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Repr::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Repr::Shared(bytes) => bytes,
        }
    }
}

impl AsRef<[u8]> for SmallBytes {
    #[inline]
    fn as_ref(&self) -> &[u8] {
        self
    }
}

impl Ord for SmallBytes {
    #[inline]
    fn cmp(&self, other: &SmallBytes) -> Ordering {
        match (&self.0, &other.0) {
            (Repr::Inline { len, bytes }, Repr::Inline { len: other_len, bytes: other_bytes }) => {
                inline_sort_key(*len, bytes).cmp(&inline_sort_key(*other_len, other_bytes))
            }
            _ => self[..].cmp(&other[..]),
        }
    }
}

/// Returns integers that sort like the inline string, and that are compared without a call to
/// `memcmp`. Two strings with the same padded bytes differ only in trailing zeros, so the length
/// breaks the tie. The two integers overlap by two bytes, which does not affect the order.
#[inline]
fn inline_sort_key(len: u8, bytes: &[u8; MAX_INLINE_BYTES]) -> (u128, u128, u8) {
    let first = bytes.first_chunk().map_or(0, |chunk| u128::from_be_bytes(*chunk));
    let last = bytes.last_chunk().map_or(0, |chunk| u128::from_be_bytes(*chunk));
    (first, last, len)
}

impl PartialOrd for SmallBytes {
    #[inline]
    fn partial_cmp(&self, other: &SmallBytes) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Hash for SmallBytes {
    #[inline]
    fn hash<H: Hasher>(&self, state: &mut H) {
        self[..].hash(state);
    }
}

impl fmt::Debug for SmallBytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "b\"{}\"", self.escape_ascii())
    }
}

impl Serialize for SmallBytes {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_bytes(self)
    }
}

impl<'de> Deserialize<'de> for SmallBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<SmallBytes, D::Error> {
        Ok(SmallBytes::new(&Bytes::deserialize(deserializer)?))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Generates the end of a string. Zeros are frequent, because they look like padding.
    fn suffix_strategy() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(prop::sample::select(vec![0, 0, 1, 0xff]), 0..4)
    }

    proptest! {
        #[test]
        fn compares_like_a_slice(
            prefix in prop::collection::vec(any::<u8>(), 0..MAX_INLINE_BYTES + 3),
            left in suffix_strategy(),
            right in suffix_strategy(),
        ) {
            let left = [&prefix[..], &left[..]].concat();
            let right = [&prefix[..], &right[..]].concat();
            let small_left = SmallBytes::new(&left);
            let small_right = SmallBytes::new(&right);
            prop_assert_eq!(&small_left[..], &left[..]);
            prop_assert_eq!(small_left.cmp(&small_right), left.cmp(&right));
            prop_assert_eq!(small_left == small_right, left == right);
        }
    }

    #[test]
    fn serializes_like_bytes() {
        for slice in [&b""[..], &b"a\xff"[..], &[7; MAX_INLINE_BYTES + 1][..]] {
            let json = serde_json::to_string(&SmallBytes::new(slice)).unwrap();
            assert_eq!(json, serde_json::to_string(&Bytes::copy_from_slice(slice)).unwrap());
            assert_eq!(serde_json::from_str::<SmallBytes>(&json).unwrap(), SmallBytes::new(slice));
        }
    }
}
