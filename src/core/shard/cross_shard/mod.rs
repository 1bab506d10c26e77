//! Transactions across the shards of a strong keyspace.
//!
//! The protocol is two-phase commit with a replicated decision, without multiple versions of a key,
//! and with cancellation instead of waiting (Idziorek et al., "Distributed Transactions at Scale in
//! Amazon DynamoDB", USENIX ATC 2023). The shard of the first operation is the transaction's *home
//! shard*. Its other shards are the *participants*.
//!
//! 1. **Prepare.** Each participant evaluates its operations, stores the resulting writes without
//!    applying them, and locks the keys. It rejects the transaction if a key is already locked.
//! 2. **Commit.** The home shard executes its own operations and records the decision, in one log
//!    entry. That entry is the commit point, so the home shard needs no locks.
//! 3. **Resolve.** Each participant applies or discards the stored writes, and releases the locks.
//! 4. **Forget.** Once all participants have resolved the transaction, the decision is removed.
//!
//! All locks are held at the commit point, which makes transactions strictly serializable. A
//! request that conflicts with a lock waits in a [`LockQueue`], without holding any locks, and is
//! then retried.
//!
//! The node that receives the request performs steps 1 to 3. It stores nothing, so if it fails, the
//! leader of each participant asks the home shard for the decision ([`CrossShardCommand::Recover`]).
//! Without a decision, the home shard raises its *fence* to the transaction's start time, and from
//! then on rejects every commit with a start time at or below the fence. Forgetting a decision
//! raises the fence too. A transaction is therefore decided at most once, whatever the clocks show.
//!
//! For an append or a TTL change, a prepare stores only the suffix, because the locked value cannot
//! change.
//!
//! See `docs/internals/transactions.md`.

mod command;
mod plan;
mod queue;
mod table;

use std::fmt;

pub(super) use self::command::check_commit_results;
pub use self::command::{CrossShardCommand, CrossShardReply, Participant, Resolution, WriteSize};
pub use self::plan::{PreparedParts, TransactionPlan};
pub use self::queue::{LockQueue, Reservation, ReservedKeys};
pub(super) use self::table::{KeyLock, PreparedTransaction, PreparedWrite};
pub use self::table::{PendingTransaction, TransactionRole, TransactionTable};
use crate::load::shares::UserId;
use crate::types::{Revision, Timestamp};

/// The maximum number of distinct keys in a transaction across shards.
pub const MAX_CROSS_SHARD_KEYS: usize = 100;

/// The maximum size of the values that all participants of a transaction return together.
pub const MAX_CROSS_SHARD_BYTES: u64 = 4_000_000;

/// The bits of [`TransactionId::started`] that hold the user's tag.
const USER_TAG_MASK: u64 = (1 << Timestamp::COUNTER_BITS) - 1;

/// Identifies one attempt to commit a transaction. A retry after a cancellation gets a new ID.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct TransactionId {
    /// When the attempt started. The home shard compares it with its fence. Start times need no
    /// logical counter, so the counter's bits hold a tag that identifies the user.
    pub started: Timestamp,
    /// A random number that distinguishes attempts with the same start time.
    pub nonce: u64,
}

impl TransactionId {
    /// Creates the ID of an attempt that `user` starts at the Unix time `now_ms`. The start time is
    /// later than `fence`, even if the clock is behind.
    pub fn new(now_ms: u64, fence: Timestamp, user: UserId, nonce: u64) -> TransactionId {
        // The fence contains a tag too, so only the next millisecond is later for every user.
        let started = Timestamp::from_wall_ms(now_ms.max(fence.wall_ms() + 1));
        let tag = if user == UserId::ANONYMOUS { 0 } else { user.0 % USER_TAG_MASK + 1 };
        TransactionId { started: Timestamp(started.0 | tag), nonce }
    }

    /// Returns the user's tag, which identifies a share of the prepared transactions. It equals
    /// [`UserId::ANONYMOUS`] only for that user.
    pub(in crate::shard) fn user_tag(self) -> UserId {
        UserId(self.started.0 & USER_TAG_MASK)
    }
}

impl fmt::Display for TransactionId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}{:016x}", self.started.0, self.nonce)
    }
}

/// The position of a request in every lock queue. Older requests sort first, and take precedence.
/// All attempts of a request have the same priority.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Priority {
    /// The time from which the request's age is measured, in Unix milliseconds. This is the start
    /// time of a cross-shard transaction, or the time of the first conflict for other requests.
    pub since_ms: u64,
    /// A random number that distinguishes requests of the same age.
    pub nonce: u64,
}

/// What a shard has done for transactions across shards, as far as a backup needs to know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TransactionActivity {
    /// The revision at which the shard last applied its part of a transaction, or 0.
    pub last_commit: Revision,
    /// The number of prepared transactions.
    pub prepared: u64,
}

impl TransactionActivity {
    /// Returns whether a copy of the shard as of the revision `through` has the shard's part of
    /// every transaction that had committed when this activity was read.
    ///
    /// If this holds for all shards, and all copies were complete before any activity was read,
    /// then the copies contain no partial transaction. A transaction in one copy had committed, so
    /// each of its other shards either had applied it or still had it prepared.
    pub fn is_covered_by(self, through: Revision) -> bool {
        self.prepared == 0 && self.last_commit <= through
    }
}
