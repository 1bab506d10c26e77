//! Distributed locks on keys of strong keyspaces.
//!
//! A lock is a value with a TTL, written on the condition that the key is absent. The holder renews
//! the value before it expires and deletes it on release. If the holder crashes, the value expires.
//!
//! The Raft log of the key's shard decides who holds the lock. The holder measures the TTL on
//! its own monotonic clock, starting before it sends the request. The holder therefore considers
//! the lock lost before another client can acquire it, provided that the holder's clock and the
//! cluster's clocks run at about the same rate.
//!
//! The rate of a waiter's requests does not depend on how often the lock changes hands. Within a
//! client, only the first waiter of a [`LockQueue`] sends any. It watches the key only while one
//! holder keeps the lock, and backs off whenever it finds a new holder.

use std::future::pending;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use coterie_primitives::CONDITIONAL_WRITE;
use coterie_primitives::backoff::Backoff;
use coterie_primitives::error_code::NOT_AVAILABLE;
use coterie_primitives::version::VersionParts;
use coterie_proto::v1::Receipt;
use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout, timeout_at};

use crate::clock::{Deadline, now, random_u64};
use crate::error::{ClientError, Outcome, Result};
use crate::keyspace::Keyspace;
use crate::lock_queue::LockQueue;
use crate::write::Condition;

/// Default TTL of a lock.
const DEFAULT_TTL: Duration = Duration::from_secs(10);
/// Default time to wait for a lock.
const DEFAULT_WAIT: Duration = Duration::from_secs(60);
/// Minimum timeout of a request to acquire a lock, even if the caller's wait time is shorter. The
/// request needs this time because the shard may have to elect a leader first.
const MIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of times that a lock or lease is renewed per TTL. With three renewals per TTL, the lock
/// or lease survives one failed renewal.
pub(super) const RENEWALS_PER_TTL: u32 = 3;
/// Interval at which a waiting client polls the lock's key. The client also watches the key, but
/// polling is still needed because a watch may report the key's expiry up to a second late.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Initial delay of a waiter that has found a new holder.
const MIN_BACKOFF: Duration = Duration::from_millis(10);
/// Maximum of that delay, and thus of the time for which a lock stays free although it has waiters.
const MAX_BACKOFF: Duration = Duration::from_millis(150);

impl Keyspace {
    /// Acquires a lock on `key`. If another client holds the lock, waits for it to become free.
    /// Strong keyspaces only.
    ///
    /// The key must not be used for anything else. Awaiting the builder returns a
    /// [`LockGuard`].
    ///
    /// # Errors
    /// See [`Lock::send`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let guard = keyspace.lock("nightly").holder("worker-1").wait(Duration::from_secs(5)).await?;
    /// println!("acquired the lock with fencing token {}", guard.token());
    /// guard.release().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn lock(&self, key: impl Into<String>) -> Lock {
        let keyspace = self.clone();
        let key = key.into();
        let holder = String::new();
        Lock { keyspace, key, holder, ttl: DEFAULT_TTL, wait: DEFAULT_WAIT }
    }
}

/// A request to acquire a lock, returned by [`Keyspace::lock`].
#[derive(Clone, Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Lock {
    keyspace: Keyspace,
    key: String,
    /// The value to write to the key. This is the holder's name, to which `send` appends a random
    /// suffix that is unique to this acquisition.
    holder: String,
    ttl: Duration,
    wait: Duration,
}

impl Lock {
    /// Sets the holder name that waiting clients and readers of the key see.
    pub fn holder(mut self, name: impl Into<String>) -> Self {
        self.holder = name.into();
        self
    }

    /// Sets how long the lock remains held if this process crashes or is cut off from the cluster.
    /// Defaults to 10 seconds.
    ///
    /// With a TTL of less than a few seconds, a leader election may cause the lock to be lost.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// Sets how long to wait while another client holds the lock. Defaults to one minute.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Acquires the lock.
    ///
    /// # Errors
    /// Returns [`ClientError::ConditionFailed`], naming the holder, if the lock did not become free
    /// in time.
    ///
    /// After an error with an unknown outcome, the key may stay locked without a holder until the
    /// TTL expires.
    ///
    /// # Cancel safety
    /// If this future is dropped while its write is in flight, a background task completes the
    /// write and releases the lock.
    pub async fn send(mut self) -> Result<LockGuard> {
        self.holder = format!("{}#{:016x}", self.holder, random_u64());
        let deadline = Deadline::after(self.wait);
        let queue = self.keyspace.core.lock_queues.get(self.keyspace.name(), &self.key);
        // A waiter whose time ends in the queue still tries once.
        let _turn = queue.wait_for_turn(deadline).await;
        let mut backoff = Backoff::new(MIN_BACKOFF, MAX_BACKOFF, random_u64());
        let mut previous_holder = None;
        loop {
            // Cap the request timeout at the TTL. If the response took longer than the TTL, the
            // lock would already have expired when the response arrived.
            let request_timeout =
                deadline.remaining().max(MIN_REQUEST_TIMEOUT).min(self.ttl).min(DEFAULT_TTL);
            match run_to_completion(self.clone().try_acquire(queue.clone(), request_timeout)).await
            {
                Ok(guard) => return Ok(guard),
                Err(ClientError::ConditionFailed { operation_index, current, .. }) => {
                    let value = current.as_ref().and_then(|current| current.value.as_deref());
                    let holder = value.map_or("another client".into(), String::from_utf8_lossy);
                    let holder = holder.into_owned();
                    if deadline.remaining().is_zero() {
                        let message = format!("lock {:?} is held by {holder}", self.key);
                        return Err(ClientError::ConditionFailed {
                            operation_index,
                            current,
                            message,
                        });
                    }
                    if previous_holder.as_ref() == Some(&holder) {
                        self.wait_for_release(deadline).await;
                    } else {
                        sleep(backoff.on_failure().min(deadline.remaining())).await;
                    }
                    previous_holder = Some(holder);
                }
                // The keyspace does not support conditional writes. Reword the node's error to
                // mention a lock, because that is what the caller requested.
                Err(ClientError::Rejected { status, code, message, outcome })
                    if code == NOT_AVAILABLE =>
                {
                    let message = message.replacen(CONDITIONAL_WRITE, "a lock", 1);
                    return Err(ClientError::Rejected { status, code, message, outcome });
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Acquires the lock if it is free.
    async fn try_acquire(
        self,
        queue: Arc<LockQueue>,
        request_timeout: Duration,
    ) -> Result<LockGuard> {
        let (token, expires_at) = self.write_lock_value(Condition::Absent, request_timeout).await?;
        if now() < expires_at {
            return Ok(self.into_guard(queue, token, expires_at));
        }
        let key = &self.key;
        let message = format!("lock {key:?} expired before it was acquired; use a longer TTL");
        Err(ClientError::NoResponse { code: "no_answer", message, outcome: Outcome::Failed })
    }

    /// Writes the holder's name to the lock's key if the condition `expect` holds.
    ///
    /// Returns the write's revision (its numeric version) and the local time at which the lock
    /// expires. If the response was slow, the lock may already have expired.
    async fn write_lock_value(
        &self,
        expect: Condition,
        request_timeout: Duration,
    ) -> Result<(u64, Instant)> {
        let sent_at = now();
        let put = self.keyspace.put(&self.key, self.holder.clone()).ttl(self.ttl).only_if(expect);
        let (revision, granted_ttl) =
            revision_and_granted_ttl(&put.timeout(request_timeout).await?, self.ttl);
        Ok((revision, sent_at + granted_ttl))
    }

    /// Waits until the key is absent or has been deleted, or the deadline passes.
    async fn wait_for_release(&self, deadline: Deadline) {
        let freed = async {
            // Start the watch before the first poll, so that no release is missed.
            let started = timeout(POLL_INTERVAL, self.keyspace.watch().key(&self.key).send()).await;
            let mut watch_stream = started.ok().and_then(Result::ok);
            while self.keyspace.exists(&self.key).await != Ok(false) {
                let is_deleted = async {
                    if let Some(watch_stream) = &mut watch_stream
                        && let Ok(batch) = watch_stream.next().await
                    {
                        return batch.events.iter().any(|event| event.value.is_none());
                    }
                    // Fall back to polling if there is no watch, for example because the node is at
                    // its watch limit.
                    pending().await
                };
                if timeout(POLL_INTERVAL, is_deleted).await == Ok(true) {
                    return;
                }
            }
        };
        let _freed_or_elapsed = timeout_at(deadline.at.into(), freed).await;
    }

    /// Starts renewing the lock in the background and returns its guard.
    fn into_guard(self, queue: Arc<LockQueue>, token: u64, expires_at: Instant) -> LockGuard {
        let valid_until = watch::Sender::new(expires_at);
        let publisher = valid_until.clone();
        let held = Condition::Value(self.holder.clone().into());
        let delete = self.keyspace.delete(&self.key).only_if(held);
        let local_holder = queue.add_holder();
        let release = async move {
            let _wakes_next_waiter = local_holder;
            delete.await
        };
        let renewal = async move { self.renew_until_lost(&publisher).await };
        LockGuard::new(token, valid_until, renewal, release)
    }

    /// Renews the lock periodically and sends each new expiry time to `valid_until`. Does not
    /// return until the lock is lost.
    pub(super) async fn renew_until_lost(&self, valid_until: &watch::Sender<Instant>) {
        let remaining = || valid_until.borrow().saturating_duration_since(now());
        loop {
            // Sleep for at most half of the remaining TTL, because a slow previous request may have
            // used up most of it.
            sleep((self.ttl / RENEWALS_PER_TTL).min(remaining() / 2)).await;
            let remaining = remaining();
            if remaining.is_zero() {
                return;
            }
            let held = Condition::Value(self.holder.clone().into());
            let expires_at = match self.write_lock_value(held, remaining).await {
                Ok((_, expires_at)) => expires_at,
                Err(ClientError::ConditionFailed { .. }) => now(),
                // Retry until the lock expires.
                Err(_) => continue,
            };
            valid_until.send_replace(expires_at);
        }
    }
}

impl IntoFuture for Lock {
    type Output = Result<LockGuard>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.send())
    }
}

/// Runs `write` in a task that continues if the returned future is dropped.
///
/// A write that is abandoned in flight may still take effect, and its key would then not be
/// deleted. The task therefore waits for the resulting guard and drops it, which deletes the
/// guard's keys.
pub(super) async fn run_to_completion<T: Send + 'static>(
    write: impl Future<Output = Result<T>> + Send + 'static,
) -> Result<T> {
    match tokio::spawn(write).await {
        Ok(result) => result,
        Err(error) if error.is_panic() => std::panic::resume_unwind(error.into_panic()),
        Err(_) => {
            let message = "the runtime shut down while a write was in flight".to_owned();
            Err(ClientError::NoResponse { code: "no_answer", message, outcome: Outcome::Unknown })
        }
    }
}

/// Returns the revision (numeric version) of a write that requested `ttl`, and for how long after
/// sending the request the client may rely on the value.
///
/// The Raft group starts the TTL when its leader proposes the write, which is after the request was
/// sent. If the version is not a revision, nothing is guaranteed, and the duration is zero.
pub(super) fn revision_and_granted_ttl(receipt: &Receipt, ttl: Duration) -> (u64, Duration) {
    // The TTL and its start time are both truncated to milliseconds.
    let granted_ttl = ttl.saturating_sub(Duration::from_millis(2));
    // Only the versions of a strong keyspace, which have no incarnation, hold a revision.
    let version = VersionParts::parse(&receipt.version).filter(|parts| parts.incarnation == 0);
    version.map_or((u64::MAX, Duration::ZERO), |parts| (parts.timestamp, granted_ttl))
}

/// A held lock, which is renewed in the background.
///
/// Dropping the guard releases the lock in a background task. That task does not outlive the
/// runtime, so call [`LockGuard::release`] before the process exits.
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    /// The fencing token.
    token: u64,
    /// The local time until which the lock is known to be held.
    valid_until: watch::Sender<Instant>,
    /// Dropping this sender makes the background task release the lock.
    release_on_drop: oneshot::Sender<()>,
    task: JoinHandle<Result<bool>>,
}

impl LockGuard {
    /// Creates a guard and spawns its background task. The task runs `renewal`, which returns only
    /// if the lock is lost. If the guard is dropped first, the task runs `release` instead.
    pub(super) fn new(
        token: u64,
        valid_until: watch::Sender<Instant>,
        renewal: impl Future<Output = ()> + Send + 'static,
        release: impl Future<Output = Result<Receipt>> + Send + 'static,
    ) -> LockGuard {
        let (release_on_drop, dropped) = oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            tokio::select! { biased;
                _dropped = dropped => match release.await {
                    Ok(_) => Ok(true),
                    Err(ClientError::ConditionFailed { .. }) => Ok(false),
                    Err(error) => Err(error),
                },
                () = renewal => Ok(false),
            }
        });
        LockGuard { token, valid_until, release_on_drop, task }
    }

    /// Returns the fencing token, which increases with every new holder.
    ///
    /// Include the token in every request to the resource that the lock protects. That resource
    /// should reject any token that is lower than the highest one it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Returns whether the lock is still held, according to the local clock and the last renewal.
    pub fn is_held(&self) -> bool {
        now() < *self.valid_until.borrow()
    }

    /// Waits until the lock is lost. That happens if another client changes the key, or if the lock
    /// cannot be renewed before it expires.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// # async fn run_job(_fencing_token: u64) {}
    /// let guard = keyspace.lock("nightly").await?;
    /// tokio::select! {
    ///     () = run_job(guard.token()) => {}
    ///     () = guard.lost() => eprintln!("the lock was lost"),
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lost(&self) {
        self.expires_within(Duration::ZERO).await;
    }

    /// Waits until the lock is lost, or until it expires in at most `margin` unless a renewal
    /// succeeds. Use it to stop work before another client can acquire the lock.
    ///
    /// A lock is renewed when two thirds of its TTL are left, so choose a smaller margin.
    pub async fn expires_within(&self, margin: Duration) {
        let mut valid_until = self.valid_until.subscribe();
        loop {
            let remaining = valid_until.borrow_and_update().saturating_duration_since(now());
            if remaining <= margin {
                return;
            }
            let _elapsed_or_renewed = timeout(remaining - margin, valid_until.changed()).await;
        }
    }

    /// Releases the lock. Returns whether it was still held.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the release could not be confirmed. The lock then expires after
    /// its TTL.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::LockGuard;
    /// # async fn example(guard: LockGuard) -> Result<(), Box<dyn std::error::Error>> {
    /// if !guard.release().await? {
    ///     eprintln!("the lock was lost before it was released");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn release(self) -> Result<bool> {
        let LockGuard { release_on_drop, task, .. } = self;
        drop(release_on_drop);
        // Joining the background task fails only if its runtime is shutting down. In that case,
        // report the lock as no longer held.
        task.await.unwrap_or(Ok(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn granted_ttl_does_not_depend_on_the_time_in_the_revision() {
        let revision: u64 = (9_000_000 << 16) + 3;
        let granted = |version: String| {
            let receipt = Receipt { version, expires_at_ms: Some(7000), ..Receipt::default() };
            revision_and_granted_ttl(&receipt, Duration::from_secs(2))
        };
        let version = format!("{revision:016x}-0000000000000000");
        assert_eq!(granted(version), (revision, Duration::from_millis(1998)));
        assert_eq!(granted("v7".to_owned()).1, Duration::ZERO, "not a revision");
        let quorum_version = format!("{revision:016x}-0000000000000001");
        assert_eq!(granted(quorum_version).1, Duration::ZERO, "not from a strong keyspace");
    }
}
