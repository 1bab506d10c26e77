//! Leases: groups of keys in a strong keyspace that expire together.
//!
//! A lease consists of a marker key, which represents the lease itself, and the keys that the
//! holder writes. Each renewal or put is one transaction that sets the same expiry time on all
//! these keys, so they all get the same version. The transaction also checks that each key still
//! has the version that the lease's previous transaction gave it. This check has two effects:
//!
//! * The holder of an expired lease cannot write again, no matter how long the holder was paused.
//! * A key that another client has overwritten is removed from the lease.

use std::iter::once;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_proto::v1::Receipt;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use crate::clock::{now, random_u64};
use crate::error::{ClientError, CurrentValue, Result};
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
    /// The lease itself is stored under a key that starts with `name`. All keys of the lease must
    /// be in the same shard as that key, so give them the same hash tag (the part in braces) as
    /// `name`. For example, use `web:{7}` for the name and `web:{7}:address` for a key.
    ///
    /// # Errors
    /// Returns [`ClientError::ConditionFailed`] if the lease expired before the response arrived,
    /// or any other [`ClientError`] if the write fails.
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
        let marker = format!("{}#{:016x}", name.into(), random_u64());
        run_to_completion(self.clone().create_lease(marker, ttl)).await
    }

    async fn create_lease(self, marker: String, ttl: Duration) -> Result<Lease> {
        let sent_at = now();
        let put = self.put(&marker, "lease").ttl(ttl).only_if(Condition::Absent);
        let receipt = put.timeout(ttl.min(WRITE_TIMEOUT)).await?;
        let (token, granted_ttl) = revision_and_granted_ttl(&receipt, ttl);
        // Measure the TTL from before the request was sent, so that the client considers the lease
        // expired no later than the cluster does.
        let valid_until = watch::Sender::new(sent_at + granted_ttl);
        let names = Vec::new();
        let keys = Mutex::new(LeaseKeys { names, version: receipt.version });
        let state =
            LeaseState { keyspace: self, marker, ttl, keys, valid_until: valid_until.clone() };
        if state.remaining_ttl().is_zero() {
            return Err(state.mark_lost());
        }
        let state = Arc::new(state);
        let renewed = Arc::clone(&state);
        let revoked = Arc::clone(&state);
        let renewal = async move { renewed.renew_until_lost().await };
        let revocation =
            async move { revoked.run_lease_transaction(&LeaseWrite::Revocation).await };
        Ok(Lease { state, guard: LockGuard::new(token, valid_until, renewal, revocation) })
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
        let LeaseState { keyspace, marker, .. } = &*self.state;
        // A transaction across shards has no single version for the next renewal to check.
        if !keyspace.are_in_same_shard(&key, marker).await? {
            let problem = format!("{key:?} must have the same hash tag as the lease {marker:?}");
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

    /// Waits until the lease is lost. That happens if it could not be renewed in time, or if the
    /// marker key that represents the lease was deleted.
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
    /// The marker key, which represents the lease itself.
    marker: String,
    ttl: Duration,
    /// The lease's keys and their version. The lock is held during each write, so that lease writes
    /// run one at a time.
    keys: Mutex<LeaseKeys>,
    /// The local time until which the lease is known to be valid.
    valid_until: watch::Sender<Instant>,
}

/// The keys of a lease as of its last write.
#[derive(Debug)]
struct LeaseKeys {
    /// The keys written through the lease. Does not include the marker key, which represents the
    /// lease itself.
    names: Vec<String>,
    /// The version of the lease's last write. All keys of the lease have this version, including
    /// the marker key.
    version: String,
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
        let message = format!("lease {:?} has expired; create a new lease", self.marker);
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
            let mut transaction = self.keyspace.transact().timeout(remaining.min(WRITE_TIMEOUT));
            // Add exactly two operations per key, starting with the marker key.
            // `LeaseKeys::update_after_version_conflict` relies on this order to map a failed
            // operation's index to its key.
            for name in once(&self.marker).chain(&keys.names) {
                transaction = transaction.check(name, Condition::Version(keys.version.clone()));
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
                    self.valid_until.send_replace(sent_at + granted_ttl);
                    keys.version.clone_from(&receipt.version);
                    if let LeaseWrite::Put(key, _) = change
                        && !keys.names.contains(key)
                    {
                        keys.names.push(key.clone());
                    }
                    return Ok(receipt);
                }
                Err(ClientError::ConditionFailed { operation_index, current, .. }) => {
                    if !keys.update_after_version_conflict(operation_index, current) {
                        return Err(self.mark_lost());
                    }
                }
                Err(error) => return Err(error),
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
    /// Updates the lease's version or key list after the version check at `operation_index` of a
    /// lease transaction failed. Returns `true` if the transaction can be retried, and `false` if
    /// the lease is lost.
    fn update_after_version_conflict(
        &mut self,
        operation_index: u32,
        current: Option<CurrentValue>,
    ) -> bool {
        // The transaction has two operations per key. The first pair is for the lease's marker key,
        // and the rest follow the order of `names`.
        match ((operation_index as usize / 2).checked_sub(1), current) {
            // The marker key has a different version. Only this lease writes that key, so an
            // earlier lease write must have succeeded although its response was lost. Use the
            // marker key's current version from now on.
            (None, Some(marker)) => self.version = marker.version,
            // Another client changed or deleted this key, so remove it from the lease.
            (Some(index), _) if index < self.names.len() => drop(self.names.remove(index)),
            _ => return false,
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_conflict_updates_lease_version_or_removes_overwritten_key() {
        let names = ["a", "b"].map(str::to_owned).to_vec();
        let mut keys = LeaseKeys { names, version: "1".to_owned() };
        let with_version = |version: &str| {
            Some(CurrentValue { value: None, collection: None, version: version.to_owned() })
        };
        assert!(keys.update_after_version_conflict(0, with_version("2")));
        assert_eq!((keys.version.as_str(), keys.names.len()), ("2", 2));
        assert!(
            keys.update_after_version_conflict(2, with_version("3")),
            "another client overwrote the first key"
        );
        assert_eq!((keys.version.as_str(), &keys.names[..]), ("2", &["b".to_owned()][..]));
        assert!(
            keys.update_after_version_conflict(2, None),
            "another client deleted the second key"
        );
        assert!(keys.names.is_empty());
        assert!(!keys.update_after_version_conflict(0, None), "the marker has expired");
    }
}
