//! Idempotency keys, which deduplicate retries for clients that do not manage a session.
//!
//! A key is a UUIDv7 (RFC 9562). The coordinator derives [sessions](crate::shard::sessions) from
//! it, each with a single command and with the key's creation time as its start time. Shards
//! therefore store, limit and forget keys exactly as they do sessions. A request takes two steps:
//!
//! 1. The *claim* records the request's digest in a shard that depends only on the idempotency key.
//!    Two requests with the same key thus meet in one shard, whichever data they write.
//! 2. Each *part* of the request is executed in its own session, in the shard that has its data.
//!    Most requests have one part. A batch has one per item, and a range delete one per shard.
//!
//! A claim is not a lock. Any attempt may repeat both steps, so a coordinator that fails between
//! them leaves nothing to recover. See `docs/internals/raft.md`.
//!
//! A user's keys count separately from that user's sessions toward `--max-session-memory`, and the
//! user who has the most loses the oldest. Each write of a batch takes about half the memory of a
//! single write. If the limit holds only a few seconds of keys, even first attempts can be rejected
//! as expired.
//!
//! A request whose key is in the future is neither stored nor queued, so it is applied once if it
//! is resent later. After a restore of a backup that is dated in the future, all keys count as
//! expired until that date. A key is lost with its write in a forced recovery, a rollback of all
//! disks, or if its keyspace is dropped and created again.

use std::num::NonZeroU64;
use std::str::FromStr;

use crate::codec::{Codec, encode_to_vec};
use crate::kv::error::RequestError;
use crate::shard::command::SessionTag;
use crate::shard::sessions::LAST_SEQUENCE;
use crate::types::{ClientId, Key, Sha256};

/// The name of the HTTP header and of the gRPC metadata entry that carry an [`IdempotencyKey`].
pub const IDEMPOTENCY_KEY_HEADER: &str = "idempotency-key";

/// The maximum number of characters that an error quotes from a malformed key.
const MAX_QUOTED_CHARS: usize = 64;

/// A UUIDv7 that identifies a write and all its retries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct IdempotencyKey {
    /// The first half of the UUID. It contains the version, so it is never zero.
    high: NonZeroU64,
    low: u64,
}

impl IdempotencyKey {
    /// Returns the time at which the client created the key, in Unix milliseconds.
    pub fn created_ms(self) -> u64 {
        self.high.get() >> 16
    }

    /// Returns a key of the shard that stores the claim.
    pub fn claim_location(self) -> Key {
        Key::from(self.claim_session().client.to_string())
    }

    /// Returns the session in which the key is claimed.
    pub fn claim_session(self) -> SessionTag {
        self.derive_session(None)
    }

    /// Returns the session in which one part of the request is executed.
    pub fn part_session(self, part: usize) -> SessionTag {
        self.derive_session(Some(part as u64))
    }

    fn derive_session(self, part: Option<u64>) -> SessionTag {
        // Generators may put a counter in any of the random bits, so all of them are hashed.
        let hash = Sha256::digest(&encode_to_vec(&|writer| {
            self.high.get().write(writer);
            self.low.write(writer);
            part.write(writer);
        }));
        SessionTag {
            client: ClientId(u64::from_be_bytes(hash.0.first_chunk().copied().unwrap_or_default())),
            started_ms: self.created_ms(),
            sequence: LAST_SEQUENCE,
            acknowledged: LAST_SEQUENCE - 1,
            request: None,
        }
    }
}

/// Parses a UUID with or without hyphens. It may be in double quotes, as a structured header field is.
impl FromStr for IdempotencyKey {
    type Err = RequestError;

    fn from_str(text: &str) -> Result<IdempotencyKey, RequestError> {
        let unquoted = text.strip_prefix('"').and_then(|rest| rest.strip_suffix('"'));
        parse_uuid_v7(unquoted.unwrap_or(text)).ok_or_else(|| {
            let quoted: String = text.chars().take(MAX_QUOTED_CHARS).collect();
            let problem = format!(
                "{quoted:?} is not a version 7 UUID; a key must contain its creation time, so \
                 generate a UUIDv7 for each write, such as 019b76da-a800-7c3e-9a41-5f0d2b8e6c17"
            );
            RequestError::Invalid { field: IDEMPOTENCY_KEY_HEADER, problem }
        })
    }
}

fn parse_uuid_v7(text: &str) -> Option<IdempotencyKey> {
    let group_lengths = || text.split('-').map(str::len);
    if !group_lengths().eq([8_usize, 4, 4, 4, 12]) && !group_lengths().eq([32_usize]) {
        return None;
    }
    let mut bits = 0_u128;
    for digit in text.chars().filter(|character| *character != '-') {
        bits = (bits << 4) | u128::from(digit.to_digit(16)?);
    }
    let high = NonZeroU64::new((bits >> 64) as u64)?;
    let low = bits as u64;
    let version = (high.get() >> 12) & 0xf;
    let variant = low >> 62;
    (version == 7 && variant == 0b10).then_some(IdempotencyKey { high, low })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const KEY: &str = "019b76da-a800-7c3e-9a41-5f0d2b8e6c17";

    #[test]
    fn only_version_7_uuids_are_accepted() {
        let key: IdempotencyKey = KEY.parse().unwrap();
        assert_eq!(key.created_ms(), 1_767_225_600_000);
        for text in [KEY.to_uppercase(), KEY.replace('-', ""), format!("{KEY:?}")] {
            assert_eq!(text.parse::<IdempotencyKey>(), Ok(key));
        }
        let edits = [("-7", "-4"), ("-9", "-c"), ("-7", "7"), ("01", "+1"), ("17", "é"), (KEY, "")];
        for (from, to) in edits {
            assert!(KEY.replace(from, to).parse::<IdempotencyKey>().is_err(), "{from} to {to}");
        }
    }

    #[test]
    fn claim_and_parts_of_each_key_have_separate_sessions() {
        let mut clients = BTreeSet::new();
        for text in [KEY.to_owned(), KEY.replace("3e", "3f"), KEY.replace("17", "18")] {
            let key: IdempotencyKey = text.parse().unwrap();
            for tag in [key.claim_session(), key.part_session(0), key.part_session(1)] {
                assert_eq!(tag.started_ms, key.created_ms());
                assert!(clients.insert(tag.client));
            }
        }
    }
}
