//! The request that runs a procedure at a shard's leader, and the leader's response.

use std::time::Duration;

use bytes::Bytes;

use crate::cluster::access::KeyPermissions;
use crate::collection::store::transaction::ShardTransaction;
use crate::load::shares::UserId;
use crate::shard::SessionError;
use crate::shard::command::SessionTag;
use crate::shard::procedure::{Procedure, ProcedureId, ProcedureOutput};
use crate::types::Key;

/// The maximum time for which a leader parks a call. A caller that wants to wait longer calls again,
/// which also checks its permissions again and detects a deposed leader.
pub const MAX_CALL_WAIT: Duration = Duration::from_secs(2);

/// What a call may do. Each mode includes the previous one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum CallMode {
    /// The call only reads. It needs no session, and the leader denies its writes.
    ReadOnly,
    /// The call may write anything.
    Write,
}

/// A request to execute a procedure.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The procedure to execute.
    pub procedure: ProcedureId,
    /// The input, in the procedure's own format.
    pub input: Bytes,
    /// The keys that the caller may access. A read-only call may write none.
    pub permissions: KeyPermissions,
    /// The user to whom the call is charged in the leader's queues.
    pub user: UserId,
    /// The tag by which retries are recognized. A session has at most one parked call.
    pub session: Option<SessionTag>,
    /// Whether an earlier attempt of the call may still reach a leader. The reply is then cached in
    /// the session even if nothing is written, so that the earlier attempt cannot take effect later.
    pub is_retry: bool,
    /// How long the leader may park the call. It is capped at [`MAX_CALL_WAIT`].
    pub max_wait: Duration,
    /// The time after which the caller gives up. The leader does not start the call later.
    pub time_left: Duration,
}

impl Call {
    /// Converts an attempt of a call to its [cancellation](CancelCall).
    #[must_use]
    pub fn into_cancellation(self) -> Call {
        Call { procedure: ProcedureId::CANCEL, input: Bytes::new(), is_retry: true, ..self }
    }

    /// Returns whether this is the [cancellation](CancelCall) of a call.
    pub fn is_cancellation(&self) -> bool {
        self.procedure == ProcedureId::CANCEL && self.session.is_some()
    }
}

/// The procedure that cancels a call whose caller still needs to learn the outcome.
///
/// It is sent as a retry of that call, with the same session tag, and does nothing. If the call has
/// taken effect, the session returns its reply. Otherwise the session caches this procedure's empty
/// reply, so that the call can no longer take effect.
#[derive(Debug)]
pub struct CancelCall;

impl Procedure for CancelCall {
    fn execute(&self, _input: &Bytes, _transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        ProcedureOutput::default()
    }
}

/// A leader's response to a [`Call`]. Only [`CallResponse::Replied`] and
/// [`CallResponse::ReplyDiscarded`] show that the call was executed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CallResponse {
    /// The call was executed, and its writes are committed.
    Replied {
        /// The procedure's reply.
        reply: Bytes,
        /// Whether the call has a log entry, which keeps its session from expiring.
        is_logged: bool,
    },
    /// An earlier attempt took effect, but its reply was too large to cache.
    ReplyDiscarded,
    /// A prepared transaction locks this key. The call can be retried once the lock is released.
    Locked(Key),
    /// The shard rejected the call's session.
    SessionRejected(SessionError),
    /// The procedure is not registered on the leader, or it panicked.
    Failed,
}
