//! The stable error codes that change how a client retries, routes or reports a request.

/// The condition of a write did not hold.
pub const CONDITION_FAILED: &str = "condition_failed";
/// A field is malformed or out of range.
pub const INVALID_ARGUMENT: &str = "invalid_argument";
/// The stamp of a write is too old, too far ahead, or for another keyspace.
pub const INVALID_STAMP: &str = "invalid_stamp";
/// The keyspace does not support the operation.
pub const NOT_AVAILABLE: &str = "not_available";
/// The node is starting, drained or shutting down, or belongs to another cluster.
pub const NOT_SERVING: &str = "not_serving";
/// A node or Raft group has too much work in flight.
pub const OVERLOADED: &str = "overloaded";
/// The client has already acknowledged the write's sequence number.
pub const SESSION_ACKNOWLEDGED: &str = "session_acknowledged";
/// The write's sequence number was already used for a different write.
pub const SESSION_REUSED: &str = "session_reused";
/// The Raft group does not know the session, which may have expired.
pub const SESSION_UNKNOWN: &str = "session_unknown";
/// The write's sequence number is outside the [session window](crate::SESSION_WINDOW).
pub const SESSION_WINDOW_EXCEEDED: &str = "session_window_exceeded";
/// The key has a newer version than the stamp of a write.
pub const SUPERSEDED: &str = "superseded";
/// A key, value, request or response exceeds a size limit.
pub const TOO_LARGE: &str = "too_large";
/// The request was cancelled because of a concurrent transaction across shards.
pub const TRANSACTION_CONFLICT: &str = "transaction_conflict";
/// The keyspace does not exist in the node's view of the cluster.
pub const UNKNOWN_KEYSPACE: &str = "unknown_keyspace";
