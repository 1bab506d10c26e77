//! Divides a shared table or budget among users.
//!
//! A user may hold at most three times the capacity that remains free. Each user can therefore take
//! three quarters of the capacity not held by other users, and the last quarter stays free for the
//! next user. Shares need no configuration, and adapt to the number of active users. This is the
//! dynamic threshold algorithm for the buffers of packet switches (Choudhury and Hahne, 1998).
//!
//! Tables that evict entries when they are full, instead of rejecting new ones, evict from the
//! [user with the highest usage](Shares::largest_user).

use std::collections::BTreeMap;

use crate::codec::codec_newtypes;
use crate::types::Sha256;

/// The maximum usage of one user, as a multiple of the capacity that remains free.
const MAX_HELD_PER_FREE: usize = 3;

/// Identifies a user for accounting. It is a hash of the user name, and grants no access.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct UserId(pub u64);

codec_newtypes! { UserId }

impl UserId {
    /// The ID used for internal requests, and for all clients if authentication is disabled. This
    /// user may use the whole capacity.
    pub const ANONYMOUS: UserId = UserId(0);

    /// Returns the ID of the user `name`, or [`UserId::ANONYMOUS`] if the name is empty.
    pub fn from_name(name: &str) -> UserId {
        if name.is_empty() {
            return UserId::ANONYMOUS;
        }
        let hash = Sha256::digest(name.as_bytes()).0;
        UserId(u64::from_be_bytes(hash.first_chunk().copied().unwrap_or_default()))
    }

    /// Returns the total usage plus the headroom that this user must leave free for other users.
    ///
    /// `held` is this user's usage, and `total` is the usage of all users. The user is within its
    /// share if the result does not exceed the capacity.
    pub fn effective_usage(self, held: usize, total: usize) -> usize {
        match self {
            UserId::ANONYMOUS => total,
            _ => total.saturating_add(held.div_ceil(MAX_HELD_PER_FREE)),
        }
    }

    /// Returns this user's maximum share of `capacity`, which applies if there are no other users.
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
    /// The usage of each user. Users with no usage have no entry.
    by_user: BTreeMap<UserId, usize>,
    total: usize,
}

impl Shares {
    /// Returns the total usage of all users.
    pub fn total(&self) -> usize {
        self.total
    }

    /// Returns the amount that `user` holds.
    pub fn held_by(&self, user: UserId) -> usize {
        self.by_user.get(&user).copied().unwrap_or(0)
    }

    /// Returns whether `user` may acquire `amount` more of a resource with the given capacity.
    ///
    /// A user's first unit requires no headroom, so that very small capacities remain usable.
    pub fn allows(&self, user: UserId, amount: usize, capacity: usize) -> bool {
        let held = self.held_by(user).saturating_add(amount);
        let total = self.total.saturating_add(amount);
        let usage = if held <= 1 { total } else { user.effective_usage(held, total) };
        amount == 0 || usage <= capacity
    }

    /// Records that `user` has acquired `amount`.
    pub fn add(&mut self, user: UserId, amount: usize) {
        if amount > 0 {
            *self.by_user.entry(user).or_default() += amount;
            self.total += amount;
        }
    }

    /// Records that `user` has released `amount`, which must not exceed the user's usage.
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

    /// Returns the user with the highest usage. Ties are broken in favor of the higher ID.
    pub fn largest_user(&self) -> Option<UserId> {
        self.by_user.iter().max_by_key(|(_, held)| **held).map(|(user, _)| *user)
    }
}

/// Returns the highest limit such that `sizes`, each capped at that limit, fit in `budget`. A large
/// consumer can thus use what the others leave, but cannot displace them. Sorts `sizes`.
pub fn max_min_fair_share(sizes: &mut [u64], mut budget: u64) -> u64 {
    sizes.sort_unstable();
    for (index, size) in sizes.iter().enumerate() {
        let share = budget / (sizes.len() - index) as u64;
        if *size > share {
            return share;
        }
        budget -= size;
    }
    u64::MAX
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

    #[test]
    fn budget_limits_only_the_largest_consumers() {
        assert_eq!(max_min_fair_share(&mut [], 100), u64::MAX);
        assert_eq!(max_min_fair_share(&mut [90, 10], 100), u64::MAX);
        assert_eq!(max_min_fair_share(&mut [500, 10, 10], 100), 80);
        assert_eq!(max_min_fair_share(&mut [500, 10, 60], 100), 45);
    }
}
