//! Limits the number of concurrent requests or streams, with a share for each user.

use std::sync::Arc;

use coterie_core::kv::RequestError;
use coterie_core::load::shares::{Shares, UserId};
use parking_lot::Mutex;

/// A concurrency limiter that tracks how many slots each user holds.
#[derive(Debug, Default)]
pub struct Slots(Arc<Mutex<Shares>>);

/// A guard for one or more acquired slots. Dropping it releases them.
#[derive(Debug)]
pub struct Slot {
    shares: Arc<Mutex<Shares>>,
    user: UserId,
    count: usize,
}

/// The error returned when no slot is available to a user.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NoSlot {
    max: usize,
    /// The number of slots that the user holds, or `None` if all slots are in use.
    held: Option<usize>,
}

impl Slots {
    /// Takes one of `max` slots for `user`.
    ///
    /// # Errors
    /// Returns [`NoSlot`] if all slots are in use, or if `user` already holds its full share.
    pub fn acquire(&self, user: UserId, max: usize) -> Result<Slot, NoSlot> {
        let mut shares = self.0.lock();
        if !shares.allows(user, 1, max) {
            return Err(NoSlot { max, held: (shares.total() < max).then(|| shares.held_by(user)) });
        }
        shares.add(user, 1);
        Ok(Slot { shares: Arc::clone(&self.0), user, count: 1 })
    }

    /// Acquires `count` of `max` slots for `user`, or returns `None` if that would exceed the
    /// user's share. Always succeeds if the user holds no slots, so that a request of any size can
    /// proceed.
    pub(crate) fn acquire_many(&self, user: UserId, count: usize, max: usize) -> Option<Slot> {
        let mut shares = self.0.lock();
        if shares.held_by(user) > 0 && !shares.allows(user, count, max) {
            return None;
        }
        shares.add(user, count);
        Some(Slot { shares: Arc::clone(&self.0), user, count })
    }

    /// Acquires `count` of `max` slots for `user`, or returns `None` if the user's share is already
    /// used up.
    ///
    /// The last request may exceed the share, so that small requests cannot starve a large one. A
    /// request takes at most one full share, and a user who holds no slots is never rejected.
    pub(crate) fn acquire_with_overdraft(
        &self,
        user: UserId,
        count: usize,
        max: usize,
    ) -> Option<Slot> {
        let mut shares = self.0.lock();
        if shares.held_by(user) > 0 && !shares.allows(user, 1, max) {
            return None;
        }
        let count = count.min(user.max_share(max));
        shares.add(user, count);
        Some(Slot { shares: Arc::clone(&self.0), user, count })
    }

    /// Returns the number of slots in use.
    pub fn used(&self) -> usize {
        self.0.lock().total()
    }
}

impl Slot {
    /// Returns the user who holds the slot.
    pub(crate) fn user(&self) -> UserId {
        self.user
    }

    /// Returns whether the user could acquire another one of `max` slots.
    pub(crate) fn allows_another(&self, max: usize) -> bool {
        self.shares.lock().allows(self.user, 1, max)
    }
}

impl Drop for Slot {
    fn drop(&mut self) {
        self.shares.lock().remove(self.user, self.count);
    }
}

impl NoSlot {
    /// Converts this error to a [`RequestError`]. `limit` names the limit in the error message.
    pub fn into_error(self, limit: &'static str, user_name: Option<String>) -> RequestError {
        let max = self.max;
        match self.held.zip(user_name) {
            Some((held, user)) => RequestError::ShareExceeded { limit, max, user, held },
            None => RequestError::Overloaded { limit, max },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_all_slots() {
        let slots = Slots::default();
        let take_all = |name: &str| {
            let mut taken = Vec::new();
            loop {
                match slots.acquire(UserId::from_name(name), 8) {
                    Ok(slot) => taken.push(slot),
                    Err(error) => return (taken, error.into_error("limit", Some(name.to_owned()))),
                }
            }
        };
        let (greedy, error) = take_all("greedy");
        let user = "greedy".to_owned();
        assert_eq!(error, RequestError::ShareExceeded { limit: "limit", max: 8, user, held: 6 });
        let (other, _) = take_all("other");
        assert_eq!(other.len(), 1);
        assert_eq!(slots.used(), 7);
        drop((greedy, other));
        let (anonymous, error) = take_all("");
        assert_eq!(anonymous.len(), 8);
        assert_eq!(error, RequestError::Overloaded { limit: "limit", max: 8 });
    }
}
