//! Cancels the requests of a client that has closed its connection.
//!
//! A client that times out usually resends its commands, so a request that took effect later would
//! be applied twice. TCP does not reveal whether a client has closed the whole connection, or has
//! closed only its sending side and still waits for the replies (a *half-close*). This module
//! distinguishes the two by timing: a half-close immediately follows the last command, whereas a
//! client that times out is idle for a while before it closes the connection.
//!
//! After a [hang](coterie_node::context::hangs), the node finds the command and the close together,
//! so it looks for the close before it executes anything. If the hang was long, it assumes that the
//! client has timed out.
//!
//! # Limitations
//!
//! Cancellation is best effort. A resent write can still be applied twice, and a pop can lose its
//! element, in these cases:
//!
//! * The command or an earlier part of its pipeline was already proposed or sent to quorum
//!   replicas.
//! * The leader proposes it before the cancellation arrives. That takes one message delay, longer
//!   if the link fails or this node hangs, and up to two seconds for a blocking command.
//! * The client gives up within 100 ms or during a hang of under two seconds. That looks like a
//!   half-close, after which each batch has two seconds to finish.
//! * A node hangs between its last check and the proposal.
//! * A hang goes unnoticed, because it is under 500 ms or the monotonic clock stops too.
//! * After a hang, the node needs over 100 ms to reach the close, or over a second to accept the
//!   connection.
//! * The close is hidden by a proxy, by over 4 MiB of unread commands, or by a large value that
//!   waits for memory.
//!
//! Write pacing delays a write for up to half of its timeout, which counts toward the two seconds
//! after a half-close. A close during that wait cancels the write. A drained or stopping node does
//! not pace writes.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::ready;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::plant;
use coterie_core::types::Moment;
use coterie_node::context::env::{Env, Sleep};
use coterie_node::service::Node;
use tokio::sync::Notify;

/// A client that is idle for at least this long before it closes its input is assumed to have timed
/// out.
const MIN_CLIENT_TIMEOUT: Duration = Duration::from_millis(100);

/// How long each request may take after a half-close. This equals the default request timeout.
const FIRST_ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);

/// The cancellation state that the requests of one connection share.
#[derive(Default)]
pub(crate) struct Abandonment {
    has_input_ended: AtomicBool,
    input_ended: Notify,
    has_cancelled: AtomicBool,
}

impl Abandonment {
    /// Records the end of the client's input. `silence` is how long the client was idle before it.
    pub(crate) fn on_end_of_input(&self, node: &Node, silence: Duration) {
        plant!(AbandonedRequestRetried, return);
        // Every later batch also reaches the end of the input, and reports the close again.
        if self.has_input_ended.swap(true, Ordering::Relaxed) {
            return;
        }
        if silence >= MIN_CLIENT_TIMEOUT || node.local.hangs.is_recovering(node.local.env.now()) {
            self.has_cancelled.store(true, Ordering::Relaxed);
        }
        self.input_ended.notify_waiters();
    }

    /// Polls `work`, but pauses it after each hang of the node. The caller must read from the
    /// connection in the meantime, to detect that the client has closed it.
    ///
    /// `paused_until` is the end of the connection's previous pause.
    pub(crate) fn pause_after_hang<F: Future>(
        &self,
        node: &Node,
        paused_until: &mut Moment,
        mut work: Pin<&mut F>,
    ) -> impl Future<Output = F::Output> {
        let mut pause: Option<Pin<Box<Sleep>>> = None;
        poll_fn(move |context| {
            if node.local.hangs.start_pause(node.local.env.now(), paused_until) {
                pause = Some(Box::pin(node.local.env.sleep_until(*paused_until)));
            }
            // Cancelled work resumes immediately, so that it withdraws its requests from the leader.
            if let Some(timer) = &mut pause
                && !self.has_cancelled()
            {
                ready!(timer.as_mut().poll(context));
            }
            pause = None;
            work.as_mut().poll(context)
        })
    }

    /// Returns whether the client's requests are cancelled. No further command is started then.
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
        // Register before checking, so that no notification is missed.
        let input_ended = self.input_ended.notified();
        if !self.has_input_ended.load(Ordering::Relaxed) {
            input_ended.await;
        }
        if !self.has_cancelled() {
            // Few requests need the timer, so it is boxed to keep the future of every request small.
            Box::pin(env.sleep_until(started + FIRST_ATTEMPT_TIMEOUT)).await;
            self.has_cancelled.store(true, Ordering::Relaxed);
        }
        let reason = "the request was cancelled, because the client has closed the connection";
        RequestError::Unfinished { reason: reason.to_owned() }
    }
}
