//! The reads that back a watch's progress messages.
//!
//! A long poll that returns nothing proves nothing, because this node or the polled replica may be
//! cut off. Before a watch reports progress, it therefore sends one request for each of its logs, in
//! a [`Round`]. Watches whose rounds start at about the same time share those requests.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::load::shares::UserId;
use coterie_core::types::{KeyspaceId, Moment};
use futures_util::future::{BoxFuture, FutureExt, Shared};
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::context::workers::Workers;

/// The timeout of a round's requests. It leaves time for a few elections.
pub(super) const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a request is shared with later rounds, which limits the requests for each log.
const SHARING_PERIOD: Duration = Duration::from_secs(1);

/// How long after its requests were sent a round can back a progress message.
const MAX_ROUND_AGE: Duration = Duration::from_secs(7);

type SharedResponse<T> = Shared<oneshot::Receiver<Result<T, RequestError>>>;

/// The recent requests of all watches of one mode. `L` identifies a log within its keyspace.
pub(super) struct Confirmations<L, T> {
    workers: Arc<Workers>,
    recent: Mutex<RecentRequests<L, T>>,
}

struct RecentRequests<L, T> {
    /// No request in `responses` was sent before this time.
    since: Moment,
    /// Users share no requests, because a replica may reject those of one user.
    responses: BTreeMap<(KeyspaceId, UserId, L), SharedResponse<T>>,
}

/// One watch's requests for all of its logs.
pub(super) struct Round<L, T> {
    sent_after: Moment,
    pending: Vec<(L, SharedResponse<T>)>,
    /// The responses so far.
    pub(super) results: BTreeMap<L, Result<T, RequestError>>,
}

impl<L: Copy + Ord, T: Clone + Send + 'static> Confirmations<L, T> {
    pub(super) fn new(workers: &Arc<Workers>) -> Arc<Self> {
        let recent = RecentRequests { since: Moment::default(), responses: BTreeMap::new() };
        Arc::new(Confirmations { workers: Arc::clone(workers), recent: Mutex::new(recent) })
    }

    /// Starts a round, and calls `send` for each log without a recent request. The requests run in
    /// their own tasks, because the watch's consumer may stall.
    pub(super) fn start_round(
        &self,
        now: Moment,
        (keyspace, user): (KeyspaceId, UserId),
        logs: impl Iterator<Item = L>,
        send: impl Fn(L) -> BoxFuture<'static, Result<T, RequestError>>,
    ) -> Round<L, T> {
        let mut recent = self.recent.lock();
        if now >= recent.since + SHARING_PERIOD {
            *recent = RecentRequests { since: now, responses: BTreeMap::new() };
        }
        let mut pending = Vec::new();
        for log in logs {
            let key = (keyspace, user, log);
            let response = recent.responses.entry(key).or_insert_with(|| {
                let (sender, receiver) = oneshot::channel();
                let request = send(log);
                self.workers.tasks.spawn_until_stop(async move {
                    let _unwanted = sender.send(request.await);
                });
                receiver.shared()
            });
            pending.push((log, response.clone()));
        }
        Round { sent_after: recent.since, pending, results: BTreeMap::new() }
    }
}

impl<L: Copy + Ord, T: Clone> Round<L, T> {
    /// Waits for all responses. This method is cancel safe.
    pub(super) async fn complete(&mut self) {
        while let Some((log, response)) = self.pending.last_mut() {
            let stopping = |_| Err(RequestError::not_serving("the node is stopping"));
            self.results.insert(*log, response.await.unwrap_or_else(stopping));
            self.pending.pop();
        }
    }

    /// Collects the responses that have arrived, and returns whether those are all.
    pub(super) fn is_complete(&mut self) -> bool {
        self.complete().now_or_never().is_some()
    }

    /// Returns whether the round is too old to back a progress message.
    pub(super) fn is_outdated(&self, now: Moment) -> bool {
        now > self.sent_after + MAX_ROUND_AGE
    }
}

/// Waits for the missing responses of `round`, or forever if there are none.
pub(super) async fn wait_for_round<L: Copy + Ord, T: Clone>(round: Option<&mut Round<L, T>>) {
    match round.filter(|round| !round.pending.is_empty()) {
        Some(round) => round.complete().await,
        None => std::future::pending().await,
    }
}

/// Returns the error that makes a client resume its watch on another node.
pub(super) fn unconfirmed_error(cause: impl std::fmt::Display) -> RequestError {
    RequestError::not_serving(format!(
        "the watch may be missing changes on this node, so resume it on another one: {cause}"
    ))
}
