//! Tracks the ring epochs (ring versions) of in-flight requests, so that a leaving node can wait
//! for requests that may still be routed to it.
//!
//! A request uses the ring that was current when it started, or a newer one if it is retried. The
//! starting epoch is therefore the oldest one that the request can use. The request pins that epoch
//! (marks it as in use) until the client receives the response.
//!
//! Work after the response, such as late replica replies and read repair, is not tracked, because
//! the departure of a node cannot affect a response that has already been sent.

use std::sync::{Arc, Weak};

use coterie_core::types::Epoch;
use parking_lot::Mutex;

/// Tracks which ring epochs are still in use by in-flight requests.
#[derive(Default)]
pub(crate) struct EpochsInUse(Mutex<EpochState>);

/// The current ring epoch, and the earlier epochs that requests may still have pinned.
#[derive(Default)]
struct EpochState {
    current: Arc<Epoch>,
    /// The ring epochs before `current`, in ascending order. Each is kept only while a request that
    /// started in it is still in flight.
    earlier: Vec<Weak<Epoch>>,
}

impl EpochsInUse {
    /// Marks the current ring epoch as in use until the returned guard is dropped. Call this before
    /// loading the ring, so that the request's ring is at least as new as the pinned epoch.
    pub(crate) fn pin_current_epoch(&self) -> Arc<Epoch> {
        Arc::clone(&self.0.lock().current)
    }

    /// Sets the ring epoch that requests pin from now on.
    pub(crate) fn advance_to_epoch(&self, epoch: Epoch) {
        let mut state = self.0.lock();
        if *state.current == epoch {
            return;
        }
        let previous = std::mem::replace(&mut state.current, Arc::new(epoch));
        state.earlier.push(Arc::downgrade(&previous));
        drop(previous);
        state.earlier.retain(|epoch| epoch.strong_count() > 0);
    }

    /// Returns the oldest ring epoch that an in-flight request has pinned, or the current epoch if
    /// there is none. The result never decreases.
    pub(crate) fn oldest_pinned_epoch(&self) -> Epoch {
        let mut state = self.0.lock();
        state.earlier.retain(|epoch| epoch.strong_count() > 0);
        let oldest_pinned_epoch = state.earlier.iter().find_map(Weak::upgrade);
        *oldest_pinned_epoch.unwrap_or_else(|| Arc::clone(&state.current))
    }

    /// Returns the number of in-flight requests.
    pub(crate) fn in_flight_request_count(&self) -> usize {
        let state = self.0.lock();
        let earlier: usize = state.earlier.iter().map(Weak::strong_count).sum();
        Arc::strong_count(&state.current) - 1 + earlier
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epoch_stays_pinned_until_its_requests_finish() {
        let epochs = EpochsInUse::default();
        epochs.advance_to_epoch(Epoch(3));
        assert_eq!(epochs.oldest_pinned_epoch(), Epoch(3));
        let first = epochs.pin_current_epoch();
        let second = epochs.pin_current_epoch();
        epochs.advance_to_epoch(Epoch(4));
        epochs.advance_to_epoch(Epoch(5));
        let third = epochs.pin_current_epoch();
        epochs.advance_to_epoch(Epoch(6));
        assert_eq!((epochs.oldest_pinned_epoch(), epochs.in_flight_request_count()), (Epoch(3), 3));
        drop(first);
        assert_eq!(
            epochs.oldest_pinned_epoch(),
            Epoch(3),
            "a second request still pins this epoch"
        );
        drop(second);
        assert_eq!(epochs.oldest_pinned_epoch(), Epoch(5));
        drop(third);
        assert_eq!((epochs.oldest_pinned_epoch(), epochs.in_flight_request_count()), (Epoch(6), 0));
        assert!(epochs.0.lock().earlier.is_empty());
    }

    #[test]
    fn advancing_to_the_same_epoch_is_a_no_op() {
        let epochs = EpochsInUse::default();
        epochs.advance_to_epoch(Epoch(3));
        let request = epochs.pin_current_epoch();
        epochs.advance_to_epoch(Epoch(3));
        assert!(epochs.0.lock().earlier.is_empty());
        drop(request);
        assert_eq!(epochs.oldest_pinned_epoch(), Epoch(3));
    }
}
