//! Divides a shared table or budget among users.
//!
//! Every unit that a user holds makes a third of another unit unavailable to that user. A user can
//! therefore take three quarters of the capacity that the others leave, and the rest stays free for
//! the next user. Shares need no configuration, and adapt to the number of active users. This is
//! the dynamic threshold rule for the buffers of packet switches (Choudhury and Hahne, 1998).
//!
//! A table that evicts entries instead of rejecting them evicts those of
//! [its largest user](Shares::largest_user).

use std::collections::BTreeMap;

use crate::codec::codec_newtypes;
use crate::types::Sha256;

/// The most that a user may hold, as a multiple of the capacity that remains free.
const MAX_HELD_PER_FREE: usize = 3;

/// Identifies a user for accounting. It is a hash of the user name, and grants no access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(pub u64);

codec_newtypes! { UserId }

impl UserId {
    /// All clients of a cluster without authentication, and the nodes themselves. Its share is the
    /// whole capacity.
    pub const ANONYMOUS: UserId = UserId(0);

    /// Returns the ID of the user `name`, or [`UserId::ANONYMOUS`] if the name is empty.
    pub fn from_name(name: &str) -> UserId {
        if name.is_empty() {
            return UserId::ANONYMOUS;
        }
        let hash = Sha256::digest(name.as_bytes()).0;
        UserId(u64::from_be_bytes(hash.first_chunk().copied().unwrap_or_default()))
    }

    /// Returns the usage to compare with the capacity, if this user holds `held` of `total` units.
    pub fn effective_usage(self, held: usize, total: usize) -> usize {
        match self {
            UserId::ANONYMOUS => total,
            _ => total.saturating_add(held.div_ceil(MAX_HELD_PER_FREE)),
        }
    }

    /// Returns the most that this user may hold of `capacity`, if no other user holds any.
    pub fn max_share(self, capacity: usize) -> usize {
        match self {
            UserId::ANONYMOUS => capacity,
            _ => capacity - capacity.div_ceil(MAX_HELD_PER_FREE + 1),
        }
    }
}

/// The amount of a resource that each user holds, in any unit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Shares {
    /// The users that hold more than zero.
    by_user: BTreeMap<UserId, usize>,
    total: usize,
}

impl Shares {
    /// Returns the amount that all users hold together.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount that `user` holds.
    pub fn held_by(&self, user: UserId) -> usize {
        self.by_user.get(&user).copied().unwrap_or(0)
    }

    /// Returns whether `user` may take `amount` more of a resource with the given capacity. A
    /// user's first unit only has to fit, so that a tiny capacity remains usable.
    pub fn allows(&self, user: UserId, amount: usize, capacity: usize) -> bool {
        let held = self.held_by(user).saturating_add(amount);
        let total = self.total.saturating_add(amount);
        let usage = if held <= 1 { total } else { user.effective_usage(held, total) };
        amount == 0 || usage <= capacity
    }

    /// Records that `user` has taken `amount`.
    pub fn add(&mut self, user: UserId, amount: usize) {
        if amount > 0 {
            *self.by_user.entry(user).or_default() += amount;
            self.total += amount;
        }
    }

    /// Records that `user` has returned `amount`, which the user must hold.
    pub fn remove(&mut self, user: UserId, amount: usize) {
        debug_assert!(
            amount <= self.held_by(user),
            "invariant: a user returns no more than it took"
        );
        let Some(held) = self.by_user.get_mut(&user) else { return };
        *held -= amount;
        self.total -= amount;
        if *held == 0 {
            self.by_user.remove(&user);
        }
    }

    /// Iterates over the users that hold some of the resource.
    pub fn users(&self) -> impl ExactSizeIterator<Item = UserId> {
        self.by_user.keys().copied()
    }

    /// Returns the user that holds the most. A tie goes to the higher ID.
    pub fn largest_user(&self) -> Option<UserId> {
        self.by_user.iter().max_by_key(|(_, held)| **held).map(|(user, _)| *user)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(shares: &mut Shares, user: UserId, capacity: usize) -> usize {
        while shares.allows(user, 1, capacity) {
            shares.add(user, 1);
        }
        shares.held_by(user)
    }

    #[test]
    fn each_user_leaves_a_quarter_for_the_next() {
        let mut shares = Shares::default();
        let held = [1, 2, 3, 4].map(|user| take_all(&mut shares, UserId(user), 256));
        assert_eq!(held, [192, 48, 12, 3]);
        assert_eq!(UserId(1).max_share(256), 192);
        assert_eq!(shares.largest_user(), Some(UserId(1)));
        shares.remove(UserId(1), 192);
        assert_eq!(shares.users().len(), 3);
        assert_eq!(take_all(&mut shares, UserId(2), 256), 180);
    }

    #[test]
    fn anonymous_clients_may_use_everything() {
        assert_eq!(take_all(&mut Shares::default(), UserId::from_name(""), 256), 256);
    }

    #[test]
    fn smallest_capacities_remain_usable() {
        let alone = |capacity| take_all(&mut Shares::default(), UserId(1), capacity);
        assert_eq!([0, 1, 2, 3].map(alone), [0, 1, 1, 2]);
    }
}
