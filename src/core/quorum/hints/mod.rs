//! Hinted handoff: stores the writes that an unreachable primary replica missed, and delivers them
//! when the replica is reachable again.
//!
//! See DeCandia et al., "Dynamo", 2007, section 4.6. [`HintPolicy`] limits the stored hints, so
//! that an absent node imposes only a bounded cost on the other nodes (see ScyllaDB issue 7976).
//! [`HintDelivery`] decides what to read from one target's hint log, what to send and what to drop.

pub mod delivery;

use std::time::Duration;

pub use delivery::{DeliveryConfig, DeliveryEffect, HintDelivery};

/// Limits on the hints stored for one absent node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HintPolicy {
    /// The hint window. Hints expire after this time, and a node that has been down for longer gets
    /// no new hints.
    pub window: Duration,
    /// The maximum total size in bytes of the hints stored for one node. A new hint that would
    /// exceed this limit is rejected.
    pub max_bytes_per_target: u64,
}

/// The reason that a hint was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HintRejection {
    /// The node that the hint is for has been down for longer than the hint window. It must get the
    /// write through anti-entropy or read repair instead.
    #[error(
        "cannot store a hint: the target has been down for {down_for:?}, longer than the hint \
         window of {window:?}"
    )]
    WindowExceeded {
        /// How long the target node has been down.
        down_for: Duration,
        /// The configured hint window, which `down_for` exceeds.
        window: Duration,
    },
    /// Storing the hint would exceed the size limit for the target node's hints.
    #[error(
        "cannot store a hint: its {hint_bytes} bytes and the {queued_bytes} bytes already stored \
         for the target would exceed max_hint_size_per_node ({max_bytes_per_target} bytes)"
    )]
    SizeLimitExceeded {
        /// The total size in bytes of the hints already stored for the target.
        queued_bytes: u64,
        /// The size of the rejected hint in bytes.
        hint_bytes: u64,
        /// The limit in bytes, from the `max_hint_size_per_node` setting.
        max_bytes_per_target: u64,
    },
    /// The node that the hint is for is not a cluster member. [`HintPolicy::check_hint_allowed`]
    /// never returns this error, because its caller checks this condition.
    #[error("cannot store a hint: the target is not a member of the cluster")]
    UnknownTarget,
    /// The row is at or below the reap fence, so the target would reject the hint.
    /// [`HintPolicy::check_hint_allowed`] never returns this error, because its caller checks this
    /// condition.
    #[error("cannot store a hint: the row is older than reap_after")]
    BelowFence,
    /// The local disk is full, storage has failed, or too many hints are waiting to be written.
    /// [`HintPolicy::check_hint_allowed`] never returns this error, because its caller checks these
    /// conditions.
    #[error(
        "cannot store a hint: the local node is not accepting writes, because its disk is full, \
         failed or too slow"
    )]
    NotWritable,
    /// The remaining disk space is needed for clients' data. [`HintPolicy::check_hint_allowed`]
    /// never returns this error, because its caller checks this condition.
    #[error("cannot store a hint: the local disk is short of space")]
    ShortOfSpace,
}

impl HintPolicy {
    /// Checks whether a hint whose size is `hint_bytes` may be stored.
    ///
    /// `queued_bytes` is the size of the target's existing hints. `down_for` is how long the target
    /// has been down, or `None` if it is up or has only just disconnected.
    pub fn check_hint_allowed(
        &self,
        down_for: Option<Duration>,
        queued_bytes: u64,
        hint_bytes: u64,
    ) -> Result<(), HintRejection> {
        let window = self.window;
        let max_bytes_per_target = self.max_bytes_per_target;
        if let Some(down_for) = down_for.filter(|down_for| *down_for > window) {
            return Err(HintRejection::WindowExceeded { down_for, window });
        }
        if queued_bytes.saturating_add(hint_bytes) > max_bytes_per_target {
            return Err(HintRejection::SizeLimitExceeded {
                queued_bytes,
                hint_bytes,
                max_bytes_per_target,
            });
        }
        Ok(())
    }

    /// Returns the time until a hint expires, or `None` if it has expired. If the wall clock is set
    /// back to before the hint's creation, the hint counts as new.
    pub fn time_until_expiry(&self, created_wall_ms: u64, wall_ms: u64) -> Option<Duration> {
        let age = Duration::from_millis(wall_ms.saturating_sub(created_wall_ms));
        self.window.checked_sub(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(10);
    const POLICY: HintPolicy = HintPolicy { window: WINDOW, max_bytes_per_target: 1_000 };

    #[test]
    fn hint_is_accepted_within_hint_window_and_size_limit() {
        for (down_for, queued_bytes, hint_bytes) in
            [(None, 0, 1_000), (Some(Duration::ZERO), 900, 100), (Some(WINDOW), 0, 1)]
        {
            assert_eq!(POLICY.check_hint_allowed(down_for, queued_bytes, hint_bytes), Ok(()));
        }
    }

    #[test]
    fn node_down_longer_than_window_gets_no_hints() {
        let down_for = WINDOW + Duration::from_millis(1);
        let result = POLICY.check_hint_allowed(Some(down_for), 0, 1);
        assert_eq!(result, Err(HintRejection::WindowExceeded { down_for, window: WINDOW }));
    }

    #[test]
    fn size_limit_includes_new_hint_and_does_not_overflow() {
        for (queued_bytes, hint_bytes) in [(1_000, 1), (0, 1_001), (u64::MAX, 2)] {
            let max_bytes_per_target = 1_000;
            let cap =
                HintRejection::SizeLimitExceeded { queued_bytes, hint_bytes, max_bytes_per_target };
            assert_eq!(POLICY.check_hint_allowed(None, queued_bytes, hint_bytes), Err(cap));
        }
    }

    #[test]
    fn hint_expires_after_window() {
        assert!(POLICY.time_until_expiry(5_000, 15_000).is_some());
        assert!(POLICY.time_until_expiry(5_000, 15_001).is_none());
        assert_eq!(POLICY.time_until_expiry(5_000, 9_000), Some(Duration::from_secs(6)));
    }

    #[test]
    fn clock_going_back_does_not_expire_hints() {
        assert!(POLICY.time_until_expiry(u64::MAX, 0).is_some());
        assert_eq!(POLICY.time_until_expiry(5_000, 0), Some(WINDOW));
    }
}
