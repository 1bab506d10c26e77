//! A shared limit on bytes in memory, and the reservations that count against it.
//!
//! A reservation either fails when the limit is reached ([`ByteReservation::try_grow`]), or waits
//! ([`ByteReservation::grow`]). [`ByteBudget::for_user`] restricts a budget to one user's share,
//! and [`ByteBudget::within`] subjects several budgets to a common total.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore};

/// The largest message that counts as small. Small messages may exceed the byte budget by up to
/// 25%, so that a completed write can still be acknowledged while large messages are being
/// rejected.
pub const MAX_SMALL_MESSAGE_BYTES: usize = 16 << 10;

/// A budget that holds at most its size divided by this number counts as idle, because a busy node
/// always has some small requests in flight.
const IDLE_DIVISOR: usize = 16;

/// A limit on the total number of buffered bytes.
#[derive(Debug)]
pub struct ByteBudget {
    /// The maximum number of buffered bytes. Only small messages may raise the total above it, by
    /// up to 25%.
    pub max_bytes: usize,
    used: AtomicUsize,
    rejected: AtomicU64,
    owner: BudgetOwner,
    /// The limit that this budget has in common with others. Reservations also count against it.
    total: Option<Arc<ByteBudget>>,
    /// Orders the reservations that wait. The oldest one holds the only permit. Each share has its
    /// own queue, so that a user who has exhausted a share delays no other user.
    queue: Semaphore,
    /// Whether the next release must notify `released`. Other releases take no lock.
    has_waiters: AtomicBool,
    released: Notify,
    /// The part of `used` that belongs to reservations that wait for more.
    held_by_waiters: AtomicUsize,
}

/// Whether a [`ByteBudget`] is the whole budget or one user's share of it.
#[derive(Debug)]
enum BudgetOwner {
    /// The whole budget, with the shares that are in use.
    AllUsers(Mutex<BTreeMap<UserId, Weak<ByteBudget>>>),
    /// A share. Its reservations also count against `whole`.
    User { user: UserId, whole: Arc<ByteBudget> },
}

/// The share of a [`ByteBudget`] that is reserved for one buffered message. Dropping the
/// reservation returns its bytes to the budget.
#[derive(Debug)]
pub struct ByteReservation {
    budget: Arc<ByteBudget>,
    bytes: usize,
}

impl ByteBudget {
    /// Creates a shared budget of `max_bytes` bytes, with nothing reserved.
    pub fn new(max_bytes: usize) -> Arc<ByteBudget> {
        ByteBudget::within(None, max_bytes)
    }

    /// Creates a budget that is also [limited](Self::exceeds_total) by `total`, if there is one.
    pub fn within(total: Option<&Arc<ByteBudget>>, max_bytes: usize) -> Arc<ByteBudget> {
        ByteBudget::with_owner(max_bytes, BudgetOwner::AllUsers(Mutex::default()), total.cloned())
    }

    fn with_owner(
        max_bytes: usize,
        owner: BudgetOwner,
        total: Option<Arc<ByteBudget>>,
    ) -> Arc<ByteBudget> {
        let used = AtomicUsize::new(0);
        Arc::new(ByteBudget {
            max_bytes,
            used,
            rejected: AtomicU64::new(0),
            owner,
            total,
            queue: Semaphore::new(1),
            has_waiters: AtomicBool::new(false),
            released: Notify::new(),
            held_by_waiters: AtomicUsize::new(0),
        })
    }

    /// Returns a view of this budget that is limited to the [share](coterie_core::load::shares) of
    /// `user`.
    ///
    /// The view has the same `max_bytes`. Its usage includes the reservations of all users, and the
    /// headroom that `user` must leave free for other users.
    pub fn for_user(self: &Arc<Self>, user: UserId) -> Arc<ByteBudget> {
        let mut shares = match &self.owner {
            BudgetOwner::User { whole, .. } => return whole.for_user(user),
            BudgetOwner::AllUsers(_) if user == UserId::ANONYMOUS => return Arc::clone(self),
            BudgetOwner::AllUsers(shares) => shares.lock(),
        };
        if let Some(share) = shares.get(&user).and_then(Weak::upgrade) {
            return share;
        }
        shares.retain(|_, share| share.strong_count() > 0);
        let owner = BudgetOwner::User { user, whole: Arc::clone(self) };
        let share = ByteBudget::with_owner(self.max_bytes, owner, self.total.clone());
        shares.insert(user, Arc::downgrade(&share));
        share
    }

    /// Returns the user that owns this share, or [`UserId::ANONYMOUS`] for the whole budget.
    pub fn user(&self) -> UserId {
        match self.owner {
            BudgetOwner::AllUsers(_) => UserId::ANONYMOUS,
            BudgetOwner::User { user, .. } => user,
        }
    }

    /// Returns the size in bytes of the largest message that fits when nothing else is reserved.
    pub fn max_message_bytes(&self) -> usize {
        self.user().max_share(self.max_bytes)
    }

    /// Iterates over this budget and those that its reservations also count against, innermost first.
    fn with_parents(&self) -> impl Iterator<Item = &ByteBudget> {
        let whole = match &self.owner {
            BudgetOwner::AllUsers(_) => None,
            BudgetOwner::User { whole, .. } => Some(&**whole),
        };
        std::iter::once(self).chain(whole).chain(self.total.as_deref())
    }

    /// Creates a budget that never rejects a message, for memory that is limited elsewhere.
    pub fn unlimited() -> Arc<ByteBudget> {
        ByteBudget::new(usize::MAX)
    }

    /// Returns the total number of bytes currently reserved. Small messages and forced reservations
    /// can raise it above `max_bytes`.
    pub fn used_bytes(&self) -> usize {
        self.used_bytes_with(0)
    }

    /// Returns the bytes that this share holds itself. For the whole budget, that is all its usage.
    pub fn held_bytes(&self) -> usize {
        self.used.load(Ordering::SeqCst)
    }

    /// Counts `value` as held by this share until the last reference to the result is dropped.
    ///
    /// This is for memory that several users hold at once. The caller charges it once to the whole
    /// budget, whose usage this method does not change. Dropping the result wakes no waiter.
    pub fn attribute(self: &Arc<Self>, value: Bytes) -> Bytes {
        if let BudgetOwner::AllUsers(_) = self.owner {
            return value;
        }
        self.used.fetch_add(value.len(), Ordering::SeqCst);
        Bytes::from_owner(AttributedValue { value, share: Arc::clone(self) })
    }

    /// Returns the value of [`used_bytes`](Self::used_bytes) after `added` more bytes are reserved.
    fn used_bytes_with(&self, added: usize) -> usize {
        let used = |budget: &ByteBudget| budget.used.load(Ordering::SeqCst).saturating_add(added);
        match &self.owner {
            BudgetOwner::AllUsers(_) => used(self),
            BudgetOwner::User { user, whole } => user.effective_usage(used(self), used(whole)),
        }
    }

    /// Returns the number of messages rejected since startup because they did not fit in the
    /// budget.
    pub fn rejected_count(&self) -> u64 {
        self.rejected.load(Ordering::Relaxed)
    }

    /// Creates a reservation of zero bytes in this budget. It grows as a message is buffered.
    pub fn new_reservation(self: &Arc<Self>) -> ByteReservation {
        ByteReservation { budget: Arc::clone(self), bytes: 0 }
    }

    /// Waits like [`ByteReservation::grow`] for a new reservation of `bytes`, or of the whole budget
    /// if that is smaller.
    pub async fn reserve(self: &Arc<Self>, bytes: usize) -> ByteReservation {
        let mut reservation = self.new_reservation();
        reservation.grow(bytes.min(self.max_message_bytes())).await;
        reservation
    }

    /// Returns whether a message of `bytes` bytes fits in the remaining budget. If it does not, the
    /// count of rejected messages is incremented.
    ///
    /// The common total does not apply, because the message may be the reply to a completed write,
    /// or an event whose rejection would end its watch.
    pub fn admit_message(&self, bytes: usize) -> bool {
        self.check_usage_within_limit(self.used_bytes_with(bytes), bytes)
    }

    /// Returns whether the common total keeps a reservation of `held` bytes from growing by `added`.
    ///
    /// Small messages are exempt, and so is a reservation whose budget or share is otherwise idle.
    /// Other budgets and users can therefore slow this one down, but never block it. The last
    /// reservation may overshoot the total, so that smaller ones cannot starve a large one.
    pub fn exceeds_total(&self, held: usize, added: usize) -> bool {
        let Some(total) = &self.total else { return false };
        let held_by_others = self.used.load(Ordering::SeqCst).saturating_sub(held);
        let is_idle = held_by_others <= self.max_bytes / IDLE_DIVISOR;
        let is_small = held.saturating_add(added) <= MAX_SMALL_MESSAGE_BYTES;
        added > 0 && !is_idle && !is_small && total.used_bytes() >= total.max_bytes
    }

    /// Returns whether a total of `used` bytes is within the budget, and counts a rejection if not.
    /// `message_bytes` is the size of the message being admitted. If that message is small, the
    /// total may exceed the budget by 25%.
    fn check_usage_within_limit(&self, used: usize, message_bytes: usize) -> bool {
        let extra = if message_bytes <= MAX_SMALL_MESSAGE_BYTES { self.max_bytes / 4 } else { 0 };
        let fits = used <= self.max_bytes.saturating_add(extra);
        if !fits {
            self.count_rejection();
        }
        fits
    }

    fn count_rejection(&self) {
        for budget in self.with_parents() {
            budget.rejected.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl ByteReservation {
    /// Reserves `bytes` more bytes. Returns false, and leaves the reservation unchanged, if the
    /// budget would be exceeded.
    pub fn try_grow(&mut self, bytes: usize) -> bool {
        if self.budget.exceeds_total(self.bytes, bytes) {
            self.budget.count_rejection();
            return false;
        }
        self.force_grow(bytes);
        let fits = self.budget.check_usage_within_limit(self.budget.used_bytes(), self.bytes);
        if !fits {
            self.release(bytes);
        }
        fits
    }

    /// Waits until `bytes` more bytes fit, and reserves them. This method is cancel safe.
    ///
    /// Waiters are served in arrival order, so small ones cannot starve a large one. If they could
    /// only wait for each other's memory, the oldest one exceeds the budget instead.
    pub async fn grow(&mut self, bytes: usize) {
        let budget = Arc::clone(&self.budget);
        let whole = budget.for_user(UserId::ANONYMOUS);
        whole.held_by_waiters.fetch_add(self.bytes, Ordering::SeqCst);
        let _waiter = Waiter { whole: &whole, held_bytes: self.bytes };
        // Waiting would spend the task's cooperative budget even if the queue is empty.
        let _first_in_queue = match budget.queue.try_acquire() {
            Ok(permit) => Ok(permit),
            Err(_) => {
                // The oldest waiter may have been waiting for this reservation.
                whole.with_parents().for_each(|parent| parent.released.notify_waiters());
                budget.queue.acquire().await
            }
        };
        loop {
            // Most requests release a part of the total, so it is awaited only while it is a limit.
            let total = whole.total.as_ref().filter(|_| budget.exceeds_total(self.bytes, bytes));
            let awaited = total.unwrap_or(&whole);
            // Subscribe before the check, so that no release is missed.
            let released = awaited.released.notified();
            awaited.has_waiters.store(true, Ordering::SeqCst);
            // The first check keeps a wait from being counted as a rejection.
            if !self.would_exceed_budget(bytes) && self.try_grow(bytes) {
                return;
            }
            let stuck = whole.held_by_waiters.load(Ordering::SeqCst);
            if stuck > 0 && whole.used_bytes() <= stuck + whole.max_bytes / IDLE_DIVISOR {
                return self.force_grow(bytes);
            }
            // If the total has become the only limit since the subscription, subscribe again.
            if total.is_some() || budget.used_bytes_with(bytes) > budget.max_bytes {
                released.await;
            }
        }
    }

    /// Keeps the reservation until the last reference to `value` is dropped.
    pub fn attach_to(self, value: Bytes) -> Bytes {
        Bytes::from_owner(ReservedValue { value, _reservation: self })
    }

    /// Reserves more bytes, even if they exceed the budget.
    pub fn force_grow(&mut self, bytes: usize) {
        for budget in self.budget.with_parents() {
            budget.used.fetch_add(bytes, Ordering::Relaxed);
        }
        self.bytes += bytes;
    }

    /// Returns all reserved bytes to the budget. The reservation remains usable and can grow again.
    pub fn release_all(&mut self) {
        self.release(self.bytes);
    }

    /// Returns the budget in which the bytes are reserved.
    pub fn budget(&self) -> &ByteBudget {
        &self.budget
    }

    /// Returns whether the reservations of the budget would exceed its size with `added` more bytes,
    /// or the [common total](ByteBudget::exceeds_total) keeps this one from growing.
    pub fn would_exceed_budget(&self, added: usize) -> bool {
        self.budget.used_bytes_with(added) > self.budget.max_bytes
            || self.budget.exceeds_total(self.bytes, added)
    }

    /// Returns the number of reserved bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns `bytes` of the reserved bytes to the budget.
    pub fn release(&mut self, bytes: usize) {
        if bytes == 0 {
            return;
        }
        for budget in self.budget.with_parents() {
            budget.used.fetch_sub(bytes, Ordering::SeqCst);
            if budget.has_waiters.load(Ordering::SeqCst) {
                budget.has_waiters.store(false, Ordering::SeqCst);
                budget.released.notify_waiters();
            }
        }
        self.bytes -= bytes;
    }
}

impl Drop for ByteReservation {
    fn drop(&mut self) {
        self.release_all();
    }
}

/// Removes a reservation from `held_by_waiters` when its wait ends or is cancelled.
struct Waiter<'a> {
    whole: &'a ByteBudget,
    held_bytes: usize,
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        self.whole.held_by_waiters.fetch_sub(self.held_bytes, Ordering::SeqCst);
    }
}

struct ReservedValue {
    value: Bytes,
    _reservation: ByteReservation,
}

impl AsRef<[u8]> for ReservedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

struct AttributedValue {
    value: Bytes,
    share: Arc<ByteBudget>,
}

impl AsRef<[u8]> for AttributedValue {
    fn as_ref(&self) -> &[u8] {
        &self.value
    }
}

impl Drop for AttributedValue {
    fn drop(&mut self) {
        self.share.used.fetch_sub(self.value.len(), Ordering::SeqCst);
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[tokio::test]
    async fn waiters_are_served_in_order_and_do_not_delay_other_users() {
        let budget = ByteBudget::new(400);
        let share = budget.for_user(UserId(1));
        let held = share.reserve(200).await;
        let mut large = pin!(share.reserve(200));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(share.reserve(1).now_or_never().is_none());
        assert!(budget.for_user(UserId(2)).reserve(100).now_or_never().is_some());
        assert!(large.as_mut().now_or_never().is_none());
        drop(held);
        assert!(large.now_or_never().is_some());
        assert_eq!(budget.used_bytes(), 0);
    }

    #[tokio::test]
    async fn exhausted_total_delays_other_budgets_but_never_blocks_them() {
        const MIB: usize = 1 << 20;
        let total = ByteBudget::new(16 * MIB);
        let stalled = ByteBudget::within(Some(&total), 16 * MIB).reserve(16 * MIB).await;
        let budget = ByteBudget::within(Some(&total), 16 * MIB);
        let _first = budget.reserve(4 * MIB).now_or_never().unwrap();
        assert!(budget.admit_message(MIB));
        assert!(!budget.new_reservation().try_grow(MIB));
        assert!(budget.new_reservation().try_grow(MAX_SMALL_MESSAGE_BYTES));
        assert!(budget.for_user(UserId(1)).new_reservation().try_grow(MIB));
        let mut second = pin!(budget.reserve(4 * MIB));
        assert!(second.as_mut().now_or_never().is_none());
        drop(stalled);
        assert!(second.now_or_never().is_some());
        assert_eq!(total.used_bytes(), 4 * MIB);
    }

    #[tokio::test]
    async fn waiter_for_a_full_budget_is_not_woken_by_other_budgets() {
        let total = ByteBudget::new(800);
        let budget = ByteBudget::within(Some(&total), 400);
        let held = budget.reserve(400).await;
        let mut waiter = pin!(budget.reserve(400));
        assert!(waiter.as_mut().now_or_never().is_none());
        assert!(!total.has_waiters.load(Ordering::SeqCst));
        drop(held);
        assert!(waiter.now_or_never().is_some());
    }

    #[test]
    fn large_reservation_fits_while_part_of_the_total_is_free() {
        let total = ByteBudget::new(4 << 20);
        let budget = ByteBudget::within(Some(&total), 16 << 20);
        let mut first = budget.new_reservation();
        assert!(first.try_grow(3 << 20));
        assert!(budget.new_reservation().try_grow(8 << 20));
    }

    #[tokio::test]
    async fn waiters_that_hold_the_budget_proceed_one_at_a_time() {
        let budget = ByteBudget::new(400);
        let mut first = budget.reserve(150).await;
        let mut second = budget.reserve(150).await;
        assert!(second.grow(200).now_or_never().is_none());
        let mut first_wait = Box::pin(first.grow(200));
        let mut second_wait = pin!(second.grow(200));
        assert!(first_wait.as_mut().now_or_never().is_none());
        assert!(second_wait.as_mut().now_or_never().is_none());
        assert!(first_wait.now_or_never().is_some());
        assert!(second_wait.as_mut().now_or_never().is_none());
        drop(first);
        assert!(second_wait.now_or_never().is_some());
    }

    #[test]
    fn one_user_leaves_part_of_the_budget_to_others() {
        const MIB: usize = 1 << 20;
        let budget = ByteBudget::new(16 * MIB);
        let mut greedy = budget.for_user(UserId(1)).new_reservation();
        assert!(greedy.try_grow(12 * MIB));
        assert!(!budget.for_user(UserId(1)).new_reservation().try_grow(MIB));
        let mut other = budget.for_user(UserId(2)).new_reservation();
        assert!(other.try_grow(3 * MIB));
        assert_eq!(budget.used_bytes(), 15 * MIB);
        assert_eq!(budget.rejected_count(), 1);
        drop((greedy, other));
        assert!(budget.for_user(UserId::ANONYMOUS).new_reservation().try_grow(16 * MIB));
    }

    #[test]
    fn full_budget_rejects_large_messages_but_accepts_small_ones() {
        let budget = ByteBudget::new(100 * MAX_SMALL_MESSAGE_BYTES);
        let mut large = budget.new_reservation();
        let mut small = budget.new_reservation();
        assert!(large.try_grow(100 * MAX_SMALL_MESSAGE_BYTES));
        assert!(!large.try_grow(1) && !budget.admit_message(MAX_SMALL_MESSAGE_BYTES + 1));
        assert!(
            small.try_grow(MAX_SMALL_MESSAGE_BYTES)
                && budget.admit_message(MAX_SMALL_MESSAGE_BYTES)
        );
        assert_eq!(
            (budget.used_bytes(), budget.rejected_count()),
            (101 * MAX_SMALL_MESSAGE_BYTES, 2)
        );
        let mut more: Vec<ByteReservation> = (0..24).map(|_| budget.new_reservation()).collect();
        assert!(more.iter_mut().all(|reservation| reservation.try_grow(MAX_SMALL_MESSAGE_BYTES)));
        assert!(
            !budget.new_reservation().try_grow(MAX_SMALL_MESSAGE_BYTES),
            "small messages should be limited too"
        );
        drop((large, small, more));
        assert_eq!(budget.used_bytes(), 0);
    }
}
