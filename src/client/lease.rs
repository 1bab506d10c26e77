//! Leases: keys of a strong keyspace that end together.
//!
//! A lease has a marker: a key of its own, beside those that its client writes. Each write of the
//! lease is one transaction, which gives all of them one end, and with it one version. It happens
//! only if they have the version of the write before. So a lease that has ended writes nothing any
//! more, however late its client wakes up, and a key that others have written is left to them.
//!
//! Transactions take ends by the group's time. The client counts it on from the lease's last write.

use std::iter::once;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use crate::client::clock::{now, random};
use crate::client::failure::{ClientError, Current, Result};
use crate::client::keyspace::Keyspace;
use crate::client::lock::{LockGuard, RENEWALS, granted};
use crate::client::write::Condition;
use crate::proto::v1::Receipt;
use crate::types::Revision;

/// How long one write of a lease may take: the lease may live long enough for another one.
const WRITE_TIME_MAX: Duration = Duration::from_secs(5);

impl Keyspace {
    /// Begins a lease: keys of this strong keyspace that are kept alive together, and outlive this
    /// process by `ttl`. They must lie in one partition with the lease's name, so give all of them
    /// one tag: `web:{7}` for the name, and `web:{7}:address` for a key.
    ///
    /// # Errors
    /// [`ClientError::ConditionFailed`] when the lease has ended before its client heard of it; any
    /// other [`ClientError`].
    pub async fn lease(&self, name: impl Into<String>, ttl: Duration) -> Result<Lease> {
        let marker = format!("{}#{:016x}", name.into(), random());
        let sent = now();
        let put = self.put(&marker, "lease").ttl(ttl).only_if(Condition::Absent);
        let receipt = put.timeout(ttl.min(WRITE_TIME_MAX)).await?;
        let (token, life) = granted(&receipt);
        let ends = watch::Sender::new(sent + life.min(ttl));
        let names = Vec::new();
        let group_ms = Revision(token).wall_ms();
        let keys = Mutex::new(Keys { names, version: receipt.version, sent, group_ms });
        let kept = Kept { keyspace: self.clone(), marker, ttl, keys, ends: ends.clone() };
        if kept.left().is_zero() {
            return Err(kept.lose());
        }
        let kept = Arc::new(kept);
        let renewed = Arc::clone(&kept);
        let revoked = Arc::clone(&kept);
        let renewal = async move { renewed.renew().await };
        let revocation = async move { revoked.write(&Change::Revocation).await };
        Ok(Lease { kept, guard: LockGuard::new(token, ends, renewal, revocation) })
    }
}

/// Keys that end together; see [`Keyspace::lease`]. They are deleted when this is dropped. Before a
/// program ends it should call [`Lease::revoke`], as the background ends with it.
#[derive(Debug)]
#[must_use = "the keys are deleted when this is dropped"]
pub struct Lease {
    kept: Arc<Kept>,
    guard: LockGuard,
}

impl Lease {
    /// Writes a value that ends with the lease. If others write the key later, it is theirs, and
    /// the lease lets go of it.
    ///
    /// # Errors
    /// [`ClientError::ConditionFailed`] when the lease has ended; nothing was written then. Any
    /// other [`ClientError`]. If its outcome is unknown, write the value again: else it may end
    /// before the lease.
    pub async fn put(&self, key: impl Into<String>, value: impl Into<Bytes>) -> Result<Receipt> {
        self.kept.write(&Change::Put(key.into(), value.into())).await
    }

    /// Whether the lease is still there, as far as this process can know.
    pub fn is_held(&self) -> bool {
        self.guard.is_held()
    }

    /// Resolves when the lease is lost: no node could be told in time to prolong it, or others have
    /// deleted its marker.
    pub async fn lost(&self) {
        self.guard.lost().await;
    }

    /// Deletes all keys of the lease, and says whether it was still there.
    ///
    /// # Errors
    /// Any [`ClientError`] when that is not known. The keys then end by themselves.
    pub async fn revoke(self) -> Result<bool> {
        self.guard.release().await
    }
}

/// The part of a lease that its background shares.
#[derive(Debug)]
struct Kept {
    keyspace: Keyspace,
    marker: String,
    ttl: Duration,
    /// Held by the one who writes.
    keys: Mutex<Keys>,
    /// Until when the lease is there, as far as is known.
    ends: watch::Sender<Instant>,
}

/// The keys of a lease as its last write left them.
#[derive(Debug)]
struct Keys {
    /// All but the marker.
    names: Vec<String>,
    /// The version that they and the marker have.
    version: String,
    /// When that write was sent.
    sent: Instant,
    /// The time of the group when it was done, in Unix milliseconds.
    group_ms: u64,
}

/// The purpose of a write.
enum Change {
    Renewal,
    Put(String, Bytes),
    Revocation,
}

impl Kept {
    fn left(&self) -> Duration {
        self.ends.borrow().saturating_duration_since(now())
    }

    /// Takes the lease for lost.
    fn lose(&self) -> ClientError {
        self.ends.send_replace(now());
        let message = format!("the lease {:?} has ended", self.marker);
        ClientError::ConditionFailed { step: 0, current: None, message }
    }

    /// Gives all keys another end, or deletes them, and writes the one that is put.
    async fn write(&self, change: &Change) -> Result<Receipt> {
        let mut keys = self.keys.lock().await;
        loop {
            let sent = now();
            let left = self.left();
            if left.is_zero() {
                return Err(self.lose());
            }
            let life = sent.saturating_duration_since(keys.sent) + self.ttl;
            let life_ms = u64::try_from(life.as_millis()).unwrap_or(u64::MAX);
            let end_ms = keys.group_ms.saturating_add(life_ms);
            let mut steps = self.keyspace.transact().timeout(left.min(WRITE_TIME_MAX));
            for name in once(&self.marker).chain(&keys.names) {
                steps = steps.check(name, Condition::Version(keys.version.clone()));
                steps = match change {
                    Change::Revocation => steps.delete(name),
                    Change::Renewal | Change::Put(..) => steps.expires_at_ms(name, end_ms),
                };
            }
            if let Change::Put(key, value) = change {
                // This step has nodes count the key as renewals will: one key too many is refused
                // here, and not when the lease is to be prolonged.
                steps = steps.expires_at_ms(key, end_ms);
                steps = steps.put(key, value.clone()).expires_at_ms(key, end_ms);
            }
            match steps.await {
                Ok(done) => {
                    let receipt = Receipt { expires_at_ms: Some(end_ms), ..done.receipt };
                    let (revision, life) = granted(&receipt);
                    self.ends.send_replace(sent + life.min(self.ttl));
                    keys.version.clone_from(&receipt.version);
                    (keys.sent, keys.group_ms) = (sent, Revision(revision).wall_ms());
                    if let Change::Put(key, _) = change
                        && !keys.names.contains(key)
                    {
                        keys.names.push(key.clone());
                    }
                    return Ok(receipt);
                }
                Err(ClientError::ConditionFailed { step, current, .. }) => {
                    if !keys.correct(step, current) {
                        return Err(self.lose());
                    }
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Prolongs the lease again and again. Returns when it is lost.
    async fn renew(&self) {
        while !self.left().is_zero() {
            // The last write may have taken most of the lease's life.
            sleep((self.ttl / RENEWALS).min(self.left() / 2)).await;
            // It is tried again for as long as the lease lives.
            let _renewed = self.write(&Change::Renewal).await;
        }
    }
}

impl Keys {
    /// A key had another version than was thought, or no value. Says whether the lease is still
    /// there, so that the write can be made again.
    fn correct(&mut self, step: u32, current: Option<Current>) -> bool {
        // Each key has two steps, and the first two are the marker's.
        match ((step as usize / 2).checked_sub(1), current) {
            // Only the lease writes its marker: the answer to a write was lost.
            (None, Some(marker)) => self.version = marker.version,
            (Some(theirs), _) if theirs < self.names.len() => drop(self.names.remove(theirs)),
            _ => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lost_answer_is_made_up_for_and_a_key_of_others_is_let_go_of() {
        let names = ["a", "b"].map(str::to_owned).to_vec();
        let mut keys = Keys { names, version: "1".to_owned(), sent: now(), group_ms: 0 };
        let at = |version: &str| Some(Current { value: None, version: version.to_owned() });
        assert!(keys.correct(0, at("2")));
        assert_eq!((keys.version.as_str(), keys.names.len()), ("2", 2));
        assert!(keys.correct(2, at("3")), "others have written the first key");
        assert_eq!((keys.version.as_str(), &keys.names[..]), ("2", &["b".to_owned()][..]));
        assert!(keys.correct(2, None), "others have deleted the next");
        assert!(keys.names.is_empty());
        assert!(!keys.correct(0, None), "the marker has ended");
    }
}
