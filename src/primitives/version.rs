//! The text form of a version: `TIMESTAMP-INCARNATION`, both in hexadecimal.

/// The number of low bits of a timestamp that hold the logical counter. The remaining bits hold
/// Unix milliseconds.
pub const COUNTER_BITS: u32 = 16;

/// The two numbers that a version consists of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionParts {
    /// A hybrid logical clock reading. In a strong keyspace, this is the write's revision.
    pub timestamp: u64,
    /// The incarnation of the node that assigned the timestamp, or 0 in a strong keyspace.
    pub incarnation: u64,
}

impl VersionParts {
    /// Parses a version. Returns `None` if it is malformed.
    pub fn parse(text: &str) -> Option<VersionParts> {
        let (timestamp, incarnation) = text.split_once('-')?;
        Some(VersionParts {
            timestamp: u64::from_str_radix(timestamp, 16).ok()?,
            incarnation: u64::from_str_radix(incarnation, 16).ok()?,
        })
    }
}
