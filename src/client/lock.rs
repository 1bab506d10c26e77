//! Locks on keys of strong keyspaces.
//!
//! A lock is a value with a life, written to a key that had none. Its client writes it again before
//! it ends, for as long as the lock is wanted, and deletes it then. The value of a client that is
//! gone ends by itself.
//!
//! The log of the key's group decides who holds a lock. A holder counts the life by its own
//! monotonic clock, from before it has sent its request. So it takes the lock for lost before the
//! log gives it to another, as far as clocks run alike.

use std::future::pending;
use std::pin::Pin;
use std::time::{Duration, Instant};

use tokio::sync::{oneshot, watch};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout, timeout_at};

use crate::client::clock::{Deadline, now, random};
use crate::client::failure::{ClientError, Outcome, Result};
use crate::client::keyspace::Keyspace;
use crate::client::write::Condition;
use crate::proto::v1::Receipt;
use crate::types::Revision;

/// How long a lock outlives its client, unless it is said.
const TTL: Duration = Duration::from_secs(10);
/// How long a lock is waited for, unless it is said.
const WAIT: Duration = Duration::from_secs(60);
/// How long the request for a lock may take though nobody wants to wait for its holder: the key's
/// group may have to choose a leader first.
const ASK_TIME_MIN: Duration = Duration::from_secs(3);
/// How often a lock is written again within its life, so that one attempt may fail.
pub(super) const RENEWALS: u32 = 3;
/// How often one who waits asks for the key. A watch tells a release at once, but the end of a
/// value up to a second later.
const ASK_INTERVAL: Duration = Duration::from_millis(500);

impl Keyspace {
    /// Takes a lock, once nobody else holds it: a key of this strong keyspace that has no other
    /// use. Awaited, it is a [`LockGuard`](crate::client::LockGuard).
    pub fn lock(&self, key: impl Into<String>) -> Lock {
        let keyspace = self.clone();
        let key = key.into();
        let holder = String::new();
        Lock { keyspace, key, holder, ttl: TTL, wait: WAIT }
    }
}

/// A lock that is to be taken; see [`Keyspace::lock`].
#[derive(Clone, Debug)]
#[must_use = "nothing is sent until it is awaited"]
pub struct Lock {
    keyspace: Keyspace,
    key: String,
    /// The key's value: the holder's name, and behind it a number that no other lock has.
    holder: String,
    ttl: Duration,
    wait: Duration,
}

impl Lock {
    /// A name for those who wait, and who read the key.
    pub fn holder(mut self, name: impl Into<String>) -> Self {
        self.holder = name.into();
        self
    }

    /// How long the lock outlives this process, should it die or be cut off; 10 s unless it is
    /// said. One of less than a few seconds may be lost when a group changes its leader.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = ttl;
        self
    }

    /// How long to wait while others hold the lock; a minute unless it is said.
    pub fn wait(mut self, wait: Duration) -> Self {
        self.wait = wait;
        self
    }

    /// Takes the lock.
    ///
    /// # Errors
    /// [`ClientError::ConditionFailed`], which names the holder, when it was not free in time.
    /// After an error whose outcome is unknown, and if this future is dropped, the lock may be
    /// taken by nobody until its life has ended.
    pub async fn send(mut self) -> Result<LockGuard> {
        self.holder = format!("{}#{:016x}", self.holder, random());
        let deadline = Deadline::after(self.wait);
        loop {
            // An answer that comes after the end is of no use.
            let time_max = deadline.left().max(ASK_TIME_MIN).min(self.ttl).min(TTL);
            match self.write(Condition::Absent, time_max).await {
                Ok((token, end)) if now() < end => return Ok(self.keep(token, end)),
                Ok(_) => {
                    let key = &self.key;
                    let message = format!("the lock {key:?} ended too soon; give it a longer life");
                    let code = "no_answer";
                    let outcome = Outcome::Failed;
                    return Err(ClientError::NoAnswer { code, message, outcome });
                }
                Err(ClientError::ConditionFailed { step, current, .. }) => {
                    if deadline.left().is_zero() {
                        let value = current.as_ref().and_then(|current| current.value.as_deref());
                        let holder = value.map_or("another".into(), String::from_utf8_lossy);
                        let message = format!("the lock {:?} is held by {holder}", self.key);
                        return Err(ClientError::ConditionFailed { step, current, message });
                    }
                    self.until_free(deadline).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Writes the value if the key is as expected: the revision, and until when the lock is held,
    /// which may be over already.
    async fn write(&self, expect: Condition, time_max: Duration) -> Result<(u64, Instant)> {
        let sent = now();
        let put = self.keyspace.put(&self.key, self.holder.clone()).ttl(self.ttl).only_if(expect);
        let (revision, life) = granted(&put.timeout(time_max).await?);
        Ok((revision, sent + life.min(self.ttl)))
    }

    /// Waits until the key has no value, or the time is up.
    async fn until_free(&self, deadline: Deadline) {
        let freed = async {
            // It begins before the question, so that no release is missed.
            let begun = timeout(ASK_INTERVAL, self.keyspace.watch().key(&self.key).send()).await;
            let mut watching = begun.ok().and_then(Result::ok);
            while self.keyspace.exists(&self.key).await != Ok(false) {
                let changed = async {
                    let is_told = match &mut watching {
                        Some(watching) => watching.next().await.is_ok(),
                        None => false,
                    };
                    // Without a watch, as a node may have too many, the interval alone counts.
                    if !is_told {
                        pending::<()>().await;
                    }
                };
                let _changed_or_due = timeout(ASK_INTERVAL, changed).await;
            }
        };
        let _freed_or_late = timeout_at(deadline.at.into(), freed).await;
    }

    /// Keeps the lock in the background, until its guard is dropped or it is lost.
    fn keep(self, token: u64, end: Instant) -> LockGuard {
        let ends = watch::Sender::new(end);
        let told = ends.clone();
        let held = Condition::Value(self.holder.clone().into());
        let release = self.keyspace.compare_and_set(&self.key, held).delete().send();
        LockGuard::new(token, ends, async move { self.renew(&told).await }, release)
    }

    /// Writes the lock again and again, and tells until when it is held. Returns when it is lost.
    pub(super) async fn renew(&self, ends: &watch::Sender<Instant>) {
        let left = || ends.borrow().saturating_duration_since(now());
        loop {
            // The request that wrote it last may have taken most of its life.
            sleep((self.ttl / RENEWALS).min(left() / 2)).await;
            let left = left();
            if left.is_zero() {
                return;
            }
            let end = match self.write(Condition::Value(self.holder.clone().into()), left).await {
                Ok((_, end)) => end,
                Err(ClientError::ConditionFailed { .. }) => now(),
                // It is tried again for as long as the lock lives.
                Err(_) => continue,
            };
            ends.send_replace(end);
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

/// The revision of a write, and how long its value lives from there on by the group's own time. A
/// group that has heard of a clock that is ahead lets values end sooner.
pub(super) fn granted(receipt: &Receipt) -> (u64, Duration) {
    let revision = receipt.version.parse().ok().and_then(Revision::of);
    // An answer in another form grants nothing.
    let revision = revision.unwrap_or(Revision(u64::MAX));
    // Both are whole milliseconds, so up to one of them may be over already.
    let life_ms = receipt.expires_at_ms.unwrap_or(0).saturating_sub(revision.wall_ms() + 1);
    (revision.0, Duration::from_millis(life_ms))
}

/// A lock that was taken. It is kept in the background, and released when this is dropped. Before a
/// program ends it should call [`LockGuard::release`], as the background ends with it.
#[derive(Debug)]
#[must_use = "the lock is released when this is dropped"]
pub struct LockGuard {
    token: u64,
    /// Until when the lock is held, as far as is known.
    ends: watch::Sender<Instant>,
    /// Has the lock released when it is dropped.
    wanted: oneshot::Sender<()>,
    keeper: JoinHandle<Result<bool>>,
}

impl LockGuard {
    /// Has something renewed in the background until it is lost, which ends the renewal, or wanted
    /// no more. Then it is released, if it is still there.
    pub(super) fn new(
        token: u64,
        ends: watch::Sender<Instant>,
        renewal: impl Future<Output = ()> + Send + 'static,
        release: impl Future<Output = Result<Receipt>> + Send + 'static,
    ) -> LockGuard {
        let (wanted, unwanted) = oneshot::channel::<()>();
        let keeper = tokio::spawn(async move {
            tokio::select! { biased;
                _dropped = unwanted => match release.await {
                    Ok(_) => Ok(true),
                    Err(ClientError::ConditionFailed { .. }) => Ok(false),
                    Err(error) => Err(error),
                },
                () = renewal => Ok(false),
            }
        });
        LockGuard { token, ends, wanted, keeper }
    }

    /// The fencing token: a number that rises with every holder. Send it along with all that is
    /// done under the lock, and have the receiver refuse a lower one than it has seen.
    pub fn token(&self) -> u64 {
        self.token
    }

    /// Whether the lock is still held, as far as this process can know.
    pub fn is_held(&self) -> bool {
        now() < *self.ends.borrow()
    }

    /// Resolves when the lock is lost: others have changed the key, or the lock's life is over and
    /// no node could be told to prolong it.
    pub async fn lost(&self) {
        let mut ends = self.ends.subscribe();
        while self.is_held() {
            let end = *ends.borrow_and_update();
            let _over_or_prolonged = timeout_at(end.into(), ends.changed()).await;
        }
    }

    /// Releases the lock, and says whether it was still held.
    ///
    /// # Errors
    /// Any [`ClientError`] when that is not known. The lock then ends by itself.
    pub async fn release(self) -> Result<bool> {
        let LockGuard { wanted, keeper, .. } = self;
        drop(wanted);
        // There is no answer only if its runtime ends.
        keeper.await.unwrap_or(Ok(false))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Timestamp;

    #[test]
    fn a_life_is_counted_by_the_time_of_the_group() {
        let revision = Revision(Timestamp::from_wall_ms(5000).0 + 3);
        let life_ms = |version: String, expires_at_ms: Option<u64>| {
            granted(&Receipt { version, expires_at_ms, ..Receipt::default() }).1.as_millis()
        };
        assert_eq!(life_ms(revision.to_string(), Some(7000)), 1999);
        assert_eq!(life_ms(revision.to_string(), Some(5000)), 0, "it has ended at once");
        assert_eq!(life_ms(revision.to_string(), Some(4000)), 0, "the group is ahead");
        assert_eq!(life_ms(revision.to_string(), None), 0);
        assert_eq!(life_ms("v7".to_owned(), Some(7000)), 0, "no revision");
        let version = revision.to_string();
        assert_eq!(granted(&Receipt { version, ..Receipt::default() }).0, revision.0);
    }
}
