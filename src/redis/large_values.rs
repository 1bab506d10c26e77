//! Backpressure for commands with large values.
//!
//! See `docs/internals/redis.md`.
//!
//! A few such commands fill the memory budgets of a small node, so they would be rejected under an
//! ordinary load. A job queue's worker does not retry the command that stores its copy of a popped
//! message, and would lose that message. These commands therefore wait for a limited time instead.
//!
//! After the wait for memory, a command waits about as long again for an overloaded leader. With
//! `--memory 256MiB`, a node receives one 8 MiB value at a time, reads of such values can fail
//! while writers wait, and many shards that store them at once can briefly exceed the memory limit.
//!
//! A gRPC or HTTP batch fails from the first value above 4 MiB, and a watch without a change feed
//! cannot resume once such values exceed its history. Replicas read a string to remove it, so a
//! shard frees expired strings at about 64 MiB per second.

use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::kv::error::OVERLOADED;
use coterie_net::budget::ByteReservation;
use coterie_node::config::Limits;
use coterie_redis_engine::batch::Unit;

/// How long a command waits for the memory to receive or return a large value.
const MAX_MEMORY_WAIT: Duration = Duration::from_secs(10);

/// How long a client may send nothing before it loses the memory that was reserved in advance. This
/// is well below [`MAX_MEMORY_WAIT`], so that a stalled client does not make waiting commands fail.
pub(crate) const MAX_SENDER_PAUSE: Duration = Duration::from_secs(3);

/// The largest amount of memory that is reserved before its data has arrived.
const MAX_ADVANCE_BYTES: usize = 12 << 20;

/// Returns whether an argument of this size makes its command wait instead of being rejected.
pub(crate) fn is_large_value(bytes: usize) -> bool {
    bytes > Limits::DEFAULT_MAX_VALUE_BYTES
}

/// Waits until `reservation` can grow by `bytes`, and returns whether it has grown.
///
/// A connection that already holds much memory does not wait, because it would delay the others.
pub(crate) async fn reserve_in_advance(reservation: &mut ByteReservation, bytes: usize) -> bool {
    if bytes > MAX_ADVANCE_BYTES
        || reservation.bytes() + bytes > reservation.budget().max_message_bytes()
        || is_large_value(reservation.bytes())
    {
        return false;
    }
    tokio::time::timeout(MAX_MEMORY_WAIT, reservation.grow(bytes)).await.is_ok()
}

/// Returns whether `unit` has a large value, and has failed without effect because of overload.
pub(crate) fn should_retry(unit: &Unit, error: &RequestError) -> bool {
    error.code() == OVERLOADED
        && unit.commands().iter().flatten().any(|argument| is_large_value(argument.len()))
}
