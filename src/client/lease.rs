//! Leases: groups of keys in a strong keyspace that expire together.
//!
//! The cluster stores only the keys that the holder writes. Each renewal or put is one transaction
//! that sets the same expiry time on all these keys, so they all get the same version. The
//! transaction also checks that each key still has the version that the lease's previous
//! transaction gave it. This check has two effects:
//!
//! * A key that another client has overwritten or deleted is removed from the lease.
//! * The lease is lost with its last key, so the holder of an expired lease cannot write again, no
//!   matter how long the holder was paused.
//!
//! After a write with an unknown outcome, the version is unknown too. The next transaction then
//! checks the values instead.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_proto::v1::Receipt;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use crate::clock::{Deadline, now};
use crate::error::{ClientError, Outcome, Result};
use crate::keyspace::Keyspace;
use crate::lock::{LockGuard, RENEWALS_PER_TTL, revision_and_granted_ttl, run_to_completion};
use crate::write::Condition;

/// Maximum timeout of one lease write. Without this cap, a write that hangs could use up the whole
/// of a long TTL and leave no time for a retry.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

impl Keyspace {
    /// Creates a lease: a group of keys that is renewed in the background and expires `ttl` after
    /// the last renewal. Strong keyspaces only.
    ///
    /// Nothing is stored until the first [`Lease::put`]. All keys of the lease must be in the shard
    /// of `name`, so give them the same hash tag (the part in braces). For example, use `web:{7}`
    /// for the name and `web:{7}:address` for a key.
    ///
    /// # Errors
    /// Returns [`ClientError::Invalid`] if the keyspace is not a strong keyspace, or any other
    /// [`ClientError`] if it cannot be looked up.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use std::time::Duration;
    ///
    /// # use coterie_client::Keyspace;
    /// # async fn example(keyspace: Keyspace) -> Result<(), Box<dyn std::error::Error>> {
    /// let lease = keyspace.lease("web:{7}", Duration::from_secs(10)).await?;
    /// lease.put("web:{7}:address", "10.0.0.7:8080").await?;
    /// // Serve requests. On shutdown, delete the keys:
    /// lease.revoke().await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lease(&self, name: impl Into<String>, ttl: Duration) -> Result<Lease> {
        let name: String = name.into();
        if !self.is_strong().await? {
            let problem =
                format!("a lease requires a strong keyspace; {:?} is not one", self.name());
            return Err(ClientError::invalid_argument("keyspace", problem));
        }
        let valid_until = watch::Sender::new(Deadline::after(ttl).at);
        let state = LeaseState {
            keyspace: self.clone(),
            name,
            ttl,
            keys: Mutex::default(),
            valid_until: valid_until.clone(),
        };
        if state.remaining_ttl().is_zero() {
            return Err(state.mark_lost());
        }
        let state = Arc::new(state);
        let renewed = Arc::clone(&state);
        let revoked = Arc::clone(&state);
        let renewal = async move { renewed.renew_until_lost().await };
        let revocation =
            async move { revoked.run_lease_transaction(&LeaseWrite::Revocation).await };
        // A lease has no fencing token.
        Ok(Lease { state, guard: LockGuard::new(0, valid_until, renewal, revocation) })
    }
}

/// A group of keys that expire together, returned by [`Keyspace::lease`].
///
/// Dropping the lease deletes its keys in a background task. That task does not outlive the
/// runtime, so call [`Lease::revoke`] before the process exits.
#[derive(Debug)]
#[must_use = "dropping the lease deletes its keys"]
pub struct Lease {
    state: Arc<LeaseState>,
    guard: LockGuard,
}

impl Lease {
    /// Writes a value that expires with the lease. If another client later overwrites the key, the
    /// key is removed from the lease.
    ///
    /// # Errors
    /// Returns [`ClientError::ConditionFailed`] if the lease has expired, in which case nothing was
    /// written. Returns [`ClientError::Invalid`] if `key` is not in the lease's shard.
    ///
    /// If the put fails with an unknown outcome, call this method again. The value may have been
    /// written without being added to the lease's renewals, and would then expire before the lease
    /// does.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Lease;
    /// # async fn example(lease: Lease) -> Result<(), Box<dyn std::error::Error>> {
    /// lease.put("web:{7}:address", "10.0.0.7:8080").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn put(&self, key: impl Into<String>, value: impl Into<Bytes>) -> Result<Receipt> {
        let key = key.into();
        let LeaseState { keyspace, name, .. } = &*self.state;
        // A transaction across shards has no single version for the next renewal to check.
        if !keyspace.are_in_same_shard(&key, name).await? {
            let problem = format!("{key:?} must have the same hash tag as the lease {name:?}");
            return Err(ClientError::invalid_argument("key", problem));
        }
        let state = Arc::clone(&self.state);
        let write = LeaseWrite::Put(key, value.into());
        run_to_completion(async move { state.run_lease_transaction(&write).await }).await
    }

    /// Returns whether the lease is still valid, according to the local clock and the last renewal.
    pub fn is_held(&self) -> bool {
        self.guard.is_held()
    }

    /// Waits until the lease is lost. That happens if it could not be renewed in time, or if other
    /// clients have deleted or overwritten all its keys.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Lease;
    /// # async fn example(lease: Lease) -> Result<(), Box<dyn std::error::Error>> {
    /// lease.lost().await;
    /// eprintln!("the lease was lost; create a new one");
    /// # Ok(())
    /// # }
    /// ```
    pub async fn lost(&self) {
        self.guard.lost().await;
    }

    /// Deletes all keys of the lease. Returns whether the lease was still valid.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the deletion could not be confirmed. The keys then expire after
    /// the TTL.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Lease;
    /// # async fn example(lease: Lease) -> Result<(), Box<dyn std::error::Error>> {
    /// if !lease.revoke().await? {
    ///     eprintln!("the lease had already expired");
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn revoke(self) -> Result<bool> {
        self.guard.release().await
    }
}

/// State shared between a lease and its renewal task.
#[derive(Debug)]
struct LeaseState {
    keyspace: Keyspace,
    name: String,
    ttl: Duration,
    /// The lease's keys and their version. The lock is held during each write, so that lease writes
    /// run one at a time.
    keys: Mutex<LeaseKeys>,
    /// The local time until which the lease is known to be valid.
    valid_until: watch::Sender<Instant>,
}

/// The keys of a lease as of its last write.
#[derive(Debug, Default)]
struct LeaseKeys {
    entries: Vec<LeaseKey>,
    /// The version of the lease's last write, which all its keys have. `None` if it is unknown.
    version: Option<String>,
}

#[derive(Debug)]
struct LeaseKey {
    name: String,
    /// The value of the last confirmed put.
    value: Bytes,
    /// The values of later puts whose outcome is unknown.
    unconfirmed: Vec<Bytes>,
}

/// The kind of change that a lease transaction makes: renew the lease, put a key, or revoke the
/// lease.
enum LeaseWrite {
    Renewal,
    Put(String, Bytes),
    Revocation,
}

impl LeaseState {
    fn remaining_ttl(&self) -> Duration {
        self.valid_until.borrow().saturating_duration_since(now())
    }

    /// Marks the lease as lost and returns the error to report.
    fn mark_lost(&self) -> ClientError {
        self.valid_until.send_replace(now());
        let message =
            format!("lease {:?} has expired or lost all its keys; create a new lease", self.name);
        ClientError::ConditionFailed { operation_index: 0, current: None, message }
    }

    /// Runs one transaction on all keys of the lease. A renewal extends their expiry. A put does
    /// the same and also writes the new value. A revocation deletes the keys.
    async fn run_lease_transaction(&self, change: &LeaseWrite) -> Result<Receipt> {
        let mut keys = self.keys.lock().await;
        loop {
            let sent_at = now();
            let remaining = self.remaining_ttl();
            if remaining.is_zero() {
                return Err(self.mark_lost());
            }
            if keys.entries.is_empty() && !matches!(change, LeaseWrite::Put(..)) {
                self.valid_until.send_replace(Deadline::after(self.ttl).at);
                return Ok(Receipt::default());
            }
            // The version stays unknown if this future is dropped while the write is in flight.
            let version = keys.version.take();
            let mut transaction = self.keyspace.transact().timeout(remaining.min(WRITE_TIMEOUT));
            // Add exactly two operations per key, which maps a failed operation's index to its key.
            for LeaseKey { name, value, unconfirmed } in &keys.entries {
                let condition = match &version {
                    Some(version) => Condition::Version(version.clone()),
                    None => Condition::Value(unconfirmed.last().unwrap_or(value).clone()),
                };
                transaction = transaction.check(name, condition);
                transaction = match change {
                    LeaseWrite::Revocation => transaction.delete(name),
                    LeaseWrite::Renewal | LeaseWrite::Put(..) => transaction.ttl(name, self.ttl),
                };
            }
            if let LeaseWrite::Put(key, value) = change {
                // A transaction has a limit on the number of operations, and a renewal uses two
                // operations per key. The first `ttl` below is only padding, so that the
                // new key uses at least as many operations in this put as it will in a renewal. If
                // the new key would make the lease too large to renew, this put therefore fails,
                // and not a later renewal.
                transaction = transaction.ttl(key, self.ttl);
                transaction = transaction.put(key, value.clone()).ttl(key, self.ttl);
            }
            match transaction.await {
                Ok(result) => {
                    let expires_at_ms = result.results.last().and_then(|last| last.expires_at_ms);
                    let receipt = Receipt { expires_at_ms, ..result.receipt };
                    let (_, granted_ttl) = revision_and_granted_ttl(&receipt, self.ttl);
                    // Measure the TTL from before the request was sent, so that the client
                    // considers the lease expired no later than the cluster does.
                    self.valid_until.send_replace(sent_at + granted_ttl);
                    keys.on_success(change, receipt.version.clone());
                    return Ok(receipt);
                }
                Err(ClientError::ConditionFailed { operation_index, .. }) => {
                    keys.version = version;
                    if !keys.on_conflict(operation_index as usize / 2) {
                        return Err(self.mark_lost());
                    }
                }
                Err(error) => {
                    if error.outcome() == Outcome::Unknown {
                        keys.on_unknown_outcome(change);
                    } else {
                        keys.version = version;
                    }
                    return Err(error);
                }
            }
        }
    }

    /// Renews the lease periodically, and does not return until the lease is lost.
    async fn renew_until_lost(&self) {
        while !self.remaining_ttl().is_zero() {
            // Sleep for at most half of the remaining TTL, because a slow previous write may have
            // used up most of it.
            sleep((self.ttl / RENEWALS_PER_TTL).min(self.remaining_ttl() / 2)).await;
            // Ignore errors, because the loop retries the renewal until the lease expires.
            let _renewed = self.run_lease_transaction(&LeaseWrite::Renewal).await;
        }
    }
}

impl LeaseKeys {
    fn on_success(&mut self, change: &LeaseWrite, version: String) {
        self.version = Some(version);
        for key in &mut self.entries {
            // The transaction has checked that the key has this value.
            if let Some(value) = key.unconfirmed.pop() {
                key.value = value;
                key.unconfirmed.clear();
            }
        }
        if let LeaseWrite::Put(name, value) = change {
            self.entries.retain(|key| key.name != *name);
            self.entries.push(LeaseKey {
                name: name.clone(),
                value: value.clone(),
                unconfirmed: Vec::new(),
            });
        }
    }

    fn on_unknown_outcome(&mut self, change: &LeaseWrite) {
        if let LeaseWrite::Put(name, value) = change
            && let Some(key) = self.entries.iter_mut().find(|key| key.name == *name)
        {
            key.unconfirmed.push(value.clone());
        }
    }

    /// Handles a failed check of the key at `index`. Returns `false` if the lease is lost.
    fn on_conflict(&mut self, index: usize) -> bool {
        let Some(key) = self.entries.get_mut(index) else { return false };
        if key.unconfirmed.pop().is_none() {
            // The key has expired, or another client has changed it.
            self.entries.remove(index);
        }
        !self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_leaves_the_lease_once_it_has_none_of_the_written_values() {
        let put = |name: &str, value: &'static str| LeaseWrite::Put(name.to_owned(), value.into());
        let mut keys = LeaseKeys::default();
        keys.on_success(&put("a", "old"), "1".to_owned());
        keys.on_success(&put("b", "old"), "2".to_owned());
        keys.on_unknown_outcome(&put("a", "applied"));
        keys.on_unknown_outcome(&put("a", "lost"));
        assert!(keys.on_conflict(0));
        keys.on_success(&LeaseWrite::Renewal, "3".to_owned());
        assert_eq!(keys.entries[0].value, "applied");
        assert!(keys.on_conflict(0));
        assert_eq!(keys.entries[0].name, "b");
        assert!(!keys.on_conflict(0), "the lease is lost with its last key");
    }
}
