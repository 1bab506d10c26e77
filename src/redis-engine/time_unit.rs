//! The units in which commands express expiry times.

use coterie_core::types::Expiry;

/// How a command expresses an expiry: as a TTL or as a Unix time, in seconds or milliseconds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TimeUnit {
    /// A TTL in seconds.
    Seconds,
    /// A TTL in milliseconds.
    Milliseconds,
    /// A Unix time in seconds.
    UnixSeconds,
    /// A Unix time in milliseconds.
    UnixMilliseconds,
}

impl TimeUnit {
    /// Returns the unit of an option of `SET` or `GETEX`.
    pub(crate) fn from_option(option: &str) -> Option<TimeUnit> {
        match option {
            "EX" => Some(TimeUnit::Seconds),
            "PX" => Some(TimeUnit::Milliseconds),
            "EXAT" => Some(TimeUnit::UnixSeconds),
            "PXAT" => Some(TimeUnit::UnixMilliseconds),
            _ => None,
        }
    }

    fn is_relative(self) -> bool {
        matches!(self, TimeUnit::Seconds | TimeUnit::Milliseconds)
    }

    fn milliseconds(self) -> i64 {
        match self {
            TimeUnit::Seconds | TimeUnit::UnixSeconds => 1000,
            TimeUnit::Milliseconds | TimeUnit::UnixMilliseconds => 1,
        }
    }

    /// Converts a time in this unit to an expiry time. A TTL counts from `now_ms`. Returns `None`
    /// on overflow.
    pub(crate) fn to_expiry(self, time: i64, now_ms: u64) -> Option<Expiry> {
        let mut time_ms = time.checked_mul(self.milliseconds())?;
        if self.is_relative() && time_ms > 0 {
            time_ms = time_ms.checked_add_unsigned(now_ms)?;
        }
        // A TTL that is not positive, like a negative Unix time, is in the past by any clock.
        Some(Expiry(u64::try_from(time_ms).unwrap_or(0)))
    }

    /// Returns the reply of `TTL` or one of its variants for a key that exists: the expiry time in
    /// this unit, or -1 if there is none.
    pub fn report(self, expires_at: Option<Expiry>, now_ms: u64) -> i64 {
        let Some(Expiry(mut time_ms)) = expires_at else { return -1 };
        if self.is_relative() {
            time_ms = time_ms.saturating_sub(now_ms);
        }
        let unit_ms = self.milliseconds().unsigned_abs();
        i64::try_from(time_ms.saturating_add(unit_ms / 2) / unit_ms).unwrap_or(i64::MAX)
    }
}
