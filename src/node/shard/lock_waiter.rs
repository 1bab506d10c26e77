//! Reserves the keys of a request after a lock conflict, and waits until they are available.
//!
//! Each shard's leader keeps the reservations in a
//! [`LockQueue`](coterie_core::shard::cross_shard::LockQueue).

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::shares::UserId;
use coterie_core::message::GroupRequest;
use coterie_core::shard::cross_shard::{Priority, Reservation, ReservedKeys};
use coterie_core::types::{GroupId, Moment};
use futures_util::future::{BoxFuture, join_all};

use crate::context::clock::Clock;
use crate::raft::client::GroupClient;

/// The longest wait between two attempts. Each wait renews the request's reservations.
const MAX_WAIT: Duration = Duration::from_millis(500);

/// The timeout for releasing a reservation. A reservation that is not released expires.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);

/// The keys that a request needs in one shard.
pub(crate) struct ShardKeys {
    pub(crate) group: GroupId,
    pub(crate) keys: ReservedKeys,
    /// Whether the shard is a participant of a transaction across shards.
    pub(crate) will_prepare: bool,
}

/// The priority and the reservations of one request. Dropping it releases the reservations.
///
/// It does not allocate or send messages unless the request has a lock conflict.
pub(crate) struct LockWaiter<'a> {
    client: &'a Arc<GroupClient>,
    clock: &'a Clock,
    priority: Option<Priority>,
    /// The shards in which the request may have a reservation.
    groups: Vec<GroupId>,
}

impl<'a> LockWaiter<'a> {
    pub(crate) fn new(client: &'a Arc<GroupClient>, clock: &'a Clock) -> Self {
        LockWaiter { client, clock, priority: None, groups: Vec::new() }
    }

    /// Returns the request's priority, which is assigned on first use.
    pub(crate) fn priority(&mut self) -> Priority {
        *self.priority.get_or_insert_with(|| Priority {
            since_ms: self.clock.corrected_wall_ms(),
            nonce: self.client.env.random(),
        })
    }

    /// Returns whether the request has reserved any keys.
    pub(crate) fn has_reserved(&self) -> bool {
        !self.groups.is_empty()
    }

    /// Reserves keys for `user`, and waits until they are available in all shards.
    ///
    /// The wait ends at `until` at the latest. Every call must name the same shards.
    pub(crate) fn wait(
        &mut self,
        shards: Vec<ShardKeys>,
        user: UserId,
        until: Moment,
    ) -> BoxFuture<'a, ()> {
        let priority = self.priority();
        self.groups = shards.iter().map(|shard| shard.group).collect();
        let client: &'a GroupClient = self.client;
        let deadline = until.min(client.env.now() + MAX_WAIT);
        let reserve = move |ShardKeys { group, keys, will_prepare }| {
            let reservation = Box::new(Reservation { priority, keys, will_prepare, user });
            send(client, group, GroupRequest::Reserve(reservation), deadline)
        };
        let waits = join_all(shards.into_iter().map(reserve));
        Box::pin(async move {
            waits.await;
        })
    }
}

impl Drop for LockWaiter<'_> {
    fn drop(&mut self) {
        let Some(priority) = self.priority.filter(|_| self.has_reserved()) else { return };
        if self.client.tasks.stop_signal().is_stop_requested() {
            return;
        }
        let client = Arc::clone(self.client);
        let groups = std::mem::take(&mut self.groups);
        self.client.tasks.spawn_until_stop(async move {
            let deadline = client.env.now() + RELEASE_TIMEOUT;
            let release = |group| send(&client, group, GroupRequest::Release(priority), deadline);
            join_all(groups.into_iter().map(release)).await;
        });
    }
}

/// Sends a request to a shard's lock queue. Errors are ignored, because the queue affects only the
/// order of requests. If the shard is unavailable, the next attempt returns the error.
async fn send(client: &GroupClient, group: GroupId, request: GroupRequest, deadline: Moment) {
    let _best_effort = client.send(group, &|| request.clone(), deadline, true).await;
}
