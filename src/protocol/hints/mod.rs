//! Hinted handoff: which writes are kept for an absent primary, and how they are delivered.
//!
//! DeCandia et al., "Dynamo", 2007, section 4.6. [`HintPolicy`] bounds what is kept, so that one
//! absent node costs the others a known amount (scylladb#7976); [`Delivery`] decides for one
//! returned target what to read from the hint log, what to send, and what to drop from the log.

pub(crate) mod delivery;

pub(crate) use delivery::{Delivery, DeliveryEffect, DeliverySetup};

use std::time::Duration;

/// Bounds on the hints kept for one absent node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct HintPolicy {
    /// For nodes down for at most so long hints are kept, each for at most as long.
    pub(crate) window: Duration,
    pub(crate) bytes_per_target_max: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotAdmitted {
    /// The target has been away for too long; it must be mended otherwise when it returns.
    #[error("the target has been down for {down_for:?}; hints are kept for {window:?}")]
    Window { down_for: Duration, window: Duration },
    #[error(
        "{queued_bytes} bytes are kept for the target; {hint_bytes} more exceed the \
         {bytes_per_target_max} of hint_bytes_per_target_max"
    )]
    Cap { queued_bytes: u64, hint_bytes: u64, bytes_per_target_max: u64 },
    /// The target is no member of the cluster. For the driver to say: policy knows no members.
    #[error("the target is not a member of the cluster")]
    UnknownTarget,
    /// This node's disk is full, or its storage failed. For the driver to say, too.
    #[error("this node takes no writes")]
    NotWritable,
}

impl HintPolicy {
    /// Whether to keep a hint of `hint_bytes` for a target for which `queued_bytes` are kept and
    /// which has been down for `down_for`: `None` if it is up or was just lost.
    pub(crate) fn admit(
        &self,
        down_for: Option<Duration>,
        queued_bytes: u64,
        hint_bytes: u64,
    ) -> Result<(), NotAdmitted> {
        let window = self.window;
        let bytes_per_target_max = self.bytes_per_target_max;
        if let Some(down_for) = down_for.filter(|down_for| *down_for > window) {
            return Err(NotAdmitted::Window { down_for, window });
        }
        if queued_bytes.saturating_add(hint_bytes) > bytes_per_target_max {
            return Err(NotAdmitted::Cap { queued_bytes, hint_bytes, bytes_per_target_max });
        }
        Ok(())
    }

    /// For how long a hint is still worth delivering; `None` once it has expired. A wall clock
    /// that has gone back behind the hint's creation makes it new again, never old.
    pub(crate) fn time_left(&self, created_wall_ms: u64, wall_ms: u64) -> Option<Duration> {
        let age = Duration::from_millis(wall_ms.saturating_sub(created_wall_ms));
        self.window.checked_sub(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const WINDOW: Duration = Duration::from_secs(10);
    const POLICY: HintPolicy = HintPolicy { window: WINDOW, bytes_per_target_max: 1_000 };

    #[test]
    fn a_hint_is_admitted_within_window_and_cap() {
        for (down_for, queued_bytes, hint_bytes) in
            [(None, 0, 1_000), (Some(Duration::ZERO), 900, 100), (Some(WINDOW), 0, 1)]
        {
            assert_eq!(POLICY.admit(down_for, queued_bytes, hint_bytes), Ok(()));
        }
    }

    #[test]
    fn a_node_away_for_longer_than_the_window_gets_none() {
        let down_for = WINDOW + Duration::from_millis(1);
        let refused = POLICY.admit(Some(down_for), 0, 1);
        assert_eq!(refused, Err(NotAdmitted::Window { down_for, window: WINDOW }));
    }

    #[test]
    fn the_cap_counts_the_hint_itself_and_cannot_overflow() {
        for (queued_bytes, hint_bytes) in [(1_000, 1), (0, 1_001), (u64::MAX, 2)] {
            let bytes_per_target_max = 1_000;
            let cap = NotAdmitted::Cap { queued_bytes, hint_bytes, bytes_per_target_max };
            assert_eq!(POLICY.admit(None, queued_bytes, hint_bytes), Err(cap));
        }
    }

    #[test]
    fn a_hint_expires_after_the_window() {
        assert!(POLICY.time_left(5_000, 15_000).is_some());
        assert!(POLICY.time_left(5_000, 15_001).is_none());
        assert_eq!(POLICY.time_left(5_000, 9_000), Some(Duration::from_secs(6)));
    }

    #[test]
    fn a_clock_that_goes_back_expires_nothing() {
        assert!(POLICY.time_left(u64::MAX, 0).is_some());
        assert_eq!(POLICY.time_left(5_000, 0), Some(WINDOW));
    }
}
