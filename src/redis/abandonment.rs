//! Cancels the requests of a client that has closed its connection.
//!
//! A client that times out usually resends its commands, so a request that took effect later would
//! be applied twice. TCP does not reveal whether a client has closed the whole connection, or has
//! closed only its sending side and still waits for the replies (a *half-close*). This module
//! distinguishes the two by timing: a half-close immediately follows the last command, whereas a
//! client that times out is idle for a while before it closes the connection.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_node::context::env::Env;
use tokio::sync::Notify;

/// A client that is idle for at least this long before it closes its input is assumed to have timed
/// out.
const MIN_CLIENT_TIMEOUT: Duration = Duration::from_millis(100);

/// How long each request may take after a half-close. This equals the default request timeout.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The cancellation state that the requests of one connection share.
#[derive(Default)]
pub(crate) struct Abandonment {
    /// How long a request may take in total. Set when the client's input ends.
    max_request_time: OnceLock<Duration>,
    input_ended: Notify,
    has_cancelled: AtomicBool,
}

impl Abandonment {
    /// Records the end of the client's input. `silence` is how long the client was idle before it.
    pub(crate) fn on_end_of_input(&self, silence: Duration) {
        plant!(AbandonedRequestRetried, return);
        let has_given_up = silence >= MIN_CLIENT_TIMEOUT;
        let max_time = if has_given_up { MIN_CLIENT_TIMEOUT } else { FIRST_ATTEMPT_TIMEOUT };
        self.max_request_time.get_or_init(|| max_time);
        self.input_ended.notify_waiters();
    }

    /// Cancels all later requests if the client has given up.
    ///
    /// Call this after a long wait outside of [`Self::run`]. Otherwise the next request would be
    /// executed even though the client may already have resent it.
    pub(crate) fn cancel_if_given_up(&self) {
        if self.max_request_time.get() == Some(&MIN_CLIENT_TIMEOUT) {
            self.has_cancelled.store(true, Ordering::Relaxed);
        }
    }

    /// Returns whether a request has been cancelled. No further request is started after that.
    pub(crate) fn has_cancelled(&self) -> bool {
        self.has_cancelled.load(Ordering::Relaxed)
    }

    /// Runs the request that `start` creates. If the client abandons it, the request is dropped,
    /// which ends its retries and cancels it at the leader.
    ///
    /// # Errors
    /// The request's own error, or [`RequestError::Unfinished`] if it was cancelled in flight.
    pub(crate) async fn run<T, F, S>(&self, env: &dyn Env, start: S) -> Result<T, RequestError>
    where
        S: FnOnce() -> F,
        F: Future<Output = Result<T, RequestError>>,
    {
        if self.has_cancelled() {
            return Err(RequestError::not_serving("the client has closed the connection"));
        }
        tokio::select! { biased;
            error = self.wait_until_abandoned(env) => Err(error),
            result = start() => result,
        }
    }

    /// Waits until a request that starts now must be cancelled, and returns the cancellation error.
    async fn wait_until_abandoned(&self, env: &dyn Env) -> RequestError {
        let started = env.now();
        let max_time = loop {
            // Register before checking, so that no notification is missed.
            let input_ended = self.input_ended.notified();
            match self.max_request_time.get() {
                Some(max_time) => break *max_time,
                None => input_ended.await,
            }
        };
        // Few requests need the timer, so it is boxed to keep the future of every request small.
        Box::pin(env.sleep_until(started + max_time)).await;
        self.has_cancelled.store(true, Ordering::Relaxed);
        let reason = "the request was cancelled, because the client has closed the connection";
        RequestError::Unfinished { reason: reason.to_owned() }
    }
}
