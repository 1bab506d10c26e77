//! Procedures: code that runs at a shard's leader, and whose effects Raft replicates.
//!
//! An ordinary command is replicated first and executed by every replica, so it must be
//! deterministic and cheap. A procedure is executed once, by the leader, and only the rows that it
//! writes go into the Raft log. It may therefore read any number of rows, use randomness and run a
//! script. The Redis commands are one procedure. See `docs/internals/redis.md`.
//!
//! * [`ShardTransaction`] is the interface through which a procedure reads and writes rows.
//! * [`call`] defines the request to the leader. There, [`scheduler`] groups calls into turns and
//!   parks those that wait for a key, and [`turn`] executes them. [`unapplied`] lets a turn run
//!   while earlier ones are being replicated.
//! * [`tombstone_runs`] keeps range scans from reading the same tombstones again.
//! * [`elements`] and [`garbage`] are the built-in procedures for collections.

pub mod call;
pub mod elements;
pub mod garbage;
pub mod scheduler;
mod session_tags;
pub mod tombstone_runs;
pub mod turn;
pub mod unapplied;
pub mod waits;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use bytes::Bytes;

use crate::collection::store::transaction::ShardTransaction;
use crate::shard::procedure::waits::WaitKey;

/// Code that reads and writes the rows of one shard atomically.
pub trait Procedure: Send + Sync {
    /// Executes one call. The format of `input` and of the reply is up to the procedure.
    ///
    /// The writes of the call take effect together or not at all. If the transaction is
    /// [aborted](ShardTransaction::abort_reason), they are discarded along with the output. A call
    /// may be executed several times before it takes effect, so it must have no other side effects.
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput;

    /// Returns whether the input suggests a slow call, such as a script or a long batch.
    ///
    /// Other calls may overtake such a call in the [`scheduler`]'s queue. After a slow turn, the
    /// Raft driver calls this method for each queued call, so it must be fast and must not panic.
    fn may_be_slow(&self, _input: &[u8]) -> bool {
        false
    }

    /// Returns the *width* of a plain call: an estimate of how many rows it names, or 0 if unknown.
    ///
    /// After a plain call has used up a turn, much narrower calls overtake the others. Like
    /// [`may_be_slow`](Self::may_be_slow), this method must be fast and must not panic.
    fn width(&self, _input: &[u8]) -> usize {
        0
    }

    /// Returns whether the call's work is proportional to its input and to the rows that it reads.
    ///
    /// The node may execute such a call on an async worker, within small limits on both. It calls
    /// this method on that worker, so the method must be fast and must not panic.
    fn is_cheap(&self, _input: &[u8]) -> bool {
        false
    }
}

/// The result of executing a call.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProcedureOutput {
    /// The reply, which the caller receives once the writes are committed.
    pub reply: Bytes,
    /// If not empty, the call could not make progress. Unless it wrote something, the leader may
    /// hold it, and execute it again when one of these keys is written. If the leader stops waiting,
    /// it returns `reply`.
    pub wait_for: Vec<WaitKey>,
}

/// Identifies a procedure in a call. The numbers are part of the peer protocol, and 3 is reserved.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ProcedureId(pub u8);

impl ProcedureId {
    /// The built-in procedure that [removes unreachable elements](garbage).
    pub const RECLAIM_GARBAGE: ProcedureId = ProcedureId(0);
    /// The Redis commands, which the binary registers.
    pub const REDIS: ProcedureId = ProcedureId(1);
    /// The built-in procedure that [reads and loads elements](elements).
    pub const ELEMENTS: ProcedureId = ProcedureId(2);
    /// The built-in procedure that [cancels a call](call::CancelCall).
    pub const CANCEL: ProcedureId = ProcedureId(4);
    /// The built-in procedure that [evicts keys](crate::shard::eviction) from a cache.
    pub const EVICT_KEYS: ProcedureId = ProcedureId(5);
}

/// The procedures that a node can execute. Cloning is cheap.
#[derive(Clone, Default)]
pub struct ProcedureRegistry(Arc<BTreeMap<ProcedureId, Arc<dyn Procedure>>>);

impl ProcedureRegistry {
    /// Adds a procedure, replacing any other with the same ID.
    #[must_use]
    pub fn with(mut self, id: ProcedureId, procedure: impl Procedure + 'static) -> Self {
        Arc::make_mut(&mut self.0).insert(id, Arc::new(procedure));
        self
    }

    /// Returns the procedure with this ID.
    pub fn get(&self, id: ProcedureId) -> Option<&dyn Procedure> {
        self.0.get(&id).map(|procedure| &**procedure)
    }

    /// Returns whether a call to the procedure `id` [may be slow](Procedure::may_be_slow).
    pub fn may_be_slow(&self, id: ProcedureId, input: &[u8]) -> bool {
        self.get(id).is_some_and(|procedure| procedure.may_be_slow(input))
    }

    /// Returns the [width](Procedure::width) of a call to the procedure `id`.
    pub fn width(&self, id: ProcedureId, input: &[u8]) -> usize {
        self.get(id).map_or(0, |procedure| procedure.width(input))
    }

    /// Returns whether a call to the procedure `id` [is cheap](Procedure::is_cheap).
    pub fn is_cheap(&self, id: ProcedureId, input: &[u8]) -> bool {
        self.get(id).is_some_and(|procedure| procedure.is_cheap(input))
    }
}

impl fmt::Debug for ProcedureRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_set().entries(self.0.keys()).finish()
    }
}

/// Two registries are equal if they have the same IDs.
impl PartialEq for ProcedureRegistry {
    fn eq(&self, other: &Self) -> bool {
        self.0.keys().eq(other.0.keys())
    }
}
