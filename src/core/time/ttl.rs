//! TTL limits, and the conversion of a TTL to an expiry time.
//!
//! A TTL is converted to an absolute expiry time once: by the coordinator in a quorum keyspace, and
//! by the state machine in a strong one. The expiry time is stored in the record, so all replicas
//! agree on it, no matter how late they receive the record. To serve a read in a quorum keyspace, a
//! node compares the expiry time with its own estimate of the time. Near the expiry time, two nodes
//! may therefore return different results.

use std::time::Duration;

use crate::types::Expiry;

/// The minimum TTL. It is one millisecond because an [`Expiry`] has millisecond resolution.
pub(crate) const MIN_TTL: Duration = Duration::from_millis(1);

/// The maximum TTL: ten years of 365 days. A longer TTL is rejected, because the client probably
/// used the wrong unit. A value that should never expire can use [`Ttl::Never`].
pub const MAX_TTL: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);

/// The time to live that a request specifies.
///
/// Requests hold an `Option<Ttl>`. Without a TTL, a write that creates or replaces a key uses the
/// keyspace's default, and any other write keeps the key's expiry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key never expires, even if its keyspace has a default TTL.
    Never,
    /// The key expires after this duration.
    After(Duration),
    /// The key expires at this time, or at once if that has passed.
    At(Expiry),
}

/// Error returned when a TTL is below `MIN_TTL` or above `MAX_TTL`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "must be between {} ms and {} ms (ten years), got {} ms",
    MIN_TTL.as_millis(),
    MAX_TTL.as_millis(),
    .ttl.as_millis()
)]
pub struct TtlOutOfRange {
    ttl: Duration,
}

/// Returns the expiry time for a TTL that starts at `wall_ms`, truncated to milliseconds.
///
/// # Errors
/// Fails if the TTL is outside the allowed range.
pub fn expiry_from_ttl(wall_ms: u64, ttl: Duration) -> Result<Expiry, TtlOutOfRange> {
    Ok(Expiry(wall_ms.saturating_add(ttl_to_ms(ttl)?)))
}

/// Validates a TTL and truncates it to milliseconds.
///
/// # Errors
/// Fails if the TTL is outside the allowed range.
pub fn ttl_to_ms(ttl: Duration) -> Result<u64, TtlOutOfRange> {
    if !(MIN_TTL..=MAX_TTL).contains(&ttl) {
        return Err(TtlOutOfRange { ttl });
    }
    Ok(u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expiry_is_wall_time_plus_ttl() {
        let ms = Duration::from_millis;
        let cases = [
            (ms(0), None),
            (Duration::from_micros(999), None),
            (ms(1), Some(1_001)),
            (Duration::from_micros(1_999), Some(1_001)),
            (ms(30_000), Some(31_000)),
            (MAX_TTL, Some(315_360_001_000)),
            (MAX_TTL + ms(1), None),
            (Duration::MAX, None),
        ];
        for (ttl, expected_ms) in cases {
            assert_eq!(expiry_from_ttl(1_000, ttl).ok(), expected_ms.map(Expiry), "{ttl:?}");
        }
    }

    #[test]
    fn error_for_out_of_range_ttl_reports_the_limits() {
        let error = expiry_from_ttl(0, Duration::ZERO).expect_err("a zero TTL is invalid");
        let expected = "must be between 1 ms and 315360000000 ms (ten years), got 0 ms";
        assert_eq!(error.to_string(), expected);
    }
}
