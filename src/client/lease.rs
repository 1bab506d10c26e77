//! Leases: groups of keys in a strong keyspace that expire together.
//!
//! The cluster stores only the keys that the holder writes. A renewal is one transaction that sets
//! the same expiry time on all these keys, and checks that each still has the version that the lease
//! gave it. A put normally checks only one key, and gives the new key the expiry time of the last
//! renewal. These checks have two effects:
//!
//! * A key that another client has overwritten or deleted is removed from the lease.
//! * The lease is lost with its last key, so the holder of an expired lease cannot write again, no
//!   matter how long the holder was paused.
//!
//! The lease must therefore learn the version of each write, so writes are retried in their session
//! and never canceled. If a write is applied but never confirmed, the next check fails and the lease
//! is lost. Comparing values instead would be unsafe, because another client can write the same one.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use coterie_primitives::error_code::{INVALID_ARGUMENT, NOT_AVAILABLE, TOO_LARGE};
use coterie_proto::v1::Receipt;
use tokio::sync::{Mutex, watch};
use tokio::time::sleep;

use crate::clock::{Deadline, now};
use crate::error::{ClientError, Outcome, Result, StatusCode};
use crate::keyspace::Keyspace;
use crate::lock::{LockGuard, RENEWALS_PER_TTL, revision_and_granted_ttl, run_to_completion};
use crate::options::Mode;
use crate::write::{Condition, Transaction};

/// Maximum timeout of one lease write, including its retries. It outlasts a failover, because an
/// unknown outcome can end the lease.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30);
/// The size up to which every node accepts a transaction, whatever its settings.
const MAX_UNTESTED_BYTES: usize = 4 << 20;
/// Upper bound of the size of a key's operations in a renewal, without the key and its value.
const KEY_OVERHEAD_BYTES: usize = 128;

impl Keyspace {
    /// Creates a lease: a group of keys that is renewed in the background and expires `ttl` after
    /// the last renewal. Strong keyspaces only.
    ///
    /// Nothing is stored until the first [`Lease::put`]. All keys of the lease must be in the shard
    /// of `name`, so give them the same hash tag (the part in braces). For example, use `web:{7}`
    /// for the name and `web:{7}:address` for a key.
    ///
    /// # Errors
    /// Returns the code `not_available` if the keyspace is not a strong keyspace, or any other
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
        if self.info().await?.mode != Mode::Strong {
            let message =
                format!("a lease requires a strong keyspace; {:?} is not one", self.name());
            return Err(ClientError::Rejected {
                status: StatusCode::FailedPrecondition,
                code: NOT_AVAILABLE.to_owned(),
                message,
                outcome: Outcome::NotAttempted,
            });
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
        let renewal = Arc::clone(&state).renew_until_lost();
        let revocation = Arc::clone(&state).write(LeaseWrite::Revocation);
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
    /// written. Returns [`ClientError::Invalid`] if `key` lacks the lease's hash tag and the
    /// keyspace has several shards.
    ///
    /// If the put fails with an unknown outcome, call this method again. That call either adds the
    /// key to the lease or reports that the lease is lost.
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
        if !keyspace.info().await?.are_colocated(key.as_bytes(), name.as_bytes()) {
            let problem = format!(
                "{key:?} must have the same hash tag as the lease {name:?}; put the same text in \
                 braces in both, as in \"web:{{7}}:address\" and \"web:{{7}}\""
            );
            return Err(ClientError::invalid_argument("key", problem));
        }
        Arc::clone(&self.state).write(LeaseWrite::Put(key, value.into())).await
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
    /// The lease's keys and their versions. The lock is held during each write, so that lease writes
    /// run one at a time.
    keys: Mutex<LeaseKeys>,
    /// The local time until which the lease is known to be valid.
    valid_until: watch::Sender<Instant>,
}

/// The keys of a lease as of its last write.
#[derive(Debug, Default)]
struct LeaseKeys {
    members: BTreeMap<String, Member>,
    /// The expiry time of all keys, in Unix milliseconds. If it is absent, the next put renews.
    expires_at_ms: Option<u64>,
    /// The number of keys for which a renewal is known to be within the nodes' limit on operations.
    capacity: usize,
    /// Upper bound of the sum of [`Member::bytes`].
    bytes: usize,
    /// The key of a put whose outcome is unknown.
    unconfirmed: Option<String>,
}

/// One key of a lease.
#[derive(Debug)]
struct Member {
    /// The version of the lease's last confirmed write of the key.
    version: String,
    /// The key's contribution to the size of a renewal.
    bytes: usize,
}

impl Member {
    fn size_of(key: &str, value: &[u8]) -> usize {
        2 * key.len() + value.len() + KEY_OVERHEAD_BYTES
    }
}

impl LeaseKeys {
    /// Returns the expiry time for a put, unless its size could exceed the limits of a renewal.
    fn expiry_for_put(&self, change: &LeaseWrite) -> Option<u64> {
        let LeaseWrite::Put(key, value) = change else { return None };
        let fits = self.bytes + Member::size_of(key, value) <= MAX_UNTESTED_BYTES;
        self.expires_at_ms.filter(|_| fits)
    }

    /// Records that all keys were renewed.
    fn on_renewal(&mut self, receipt: &Receipt) {
        self.members.values_mut().for_each(|member| member.version.clone_from(&receipt.version));
        self.bytes = self.members.values().map(|member| member.bytes).sum();
        self.expires_at_ms = receipt.expires_at_ms;
        self.unconfirmed = None;
    }

    fn on_put(&mut self, key: &str, value: &[u8], version: String) {
        let bytes = Member::size_of(key, value);
        self.bytes += bytes;
        self.members.insert(key.to_owned(), Member { version, bytes });
    }

    /// Removes the key at `index`, which has expired or changed. Returns whether the lease survives.
    fn remove(&mut self, index: usize) -> bool {
        let Some(key) = self.members.keys().nth(index).cloned() else { return false };
        self.members.remove(&key);
        // If the lease's own put has changed the key, that key must not expire before the others.
        !self.members.is_empty() && self.unconfirmed != Some(key)
    }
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

    /// Applies `change`, and records its result even if the returned future is dropped.
    async fn write(self: Arc<Self>, change: LeaseWrite) -> Result<Receipt> {
        run_to_completion(async move { self.run_lease_transaction(&change).await }).await
    }

    /// Applies `change` in one transaction, which it repeats without the keys that have changed.
    async fn run_lease_transaction(&self, change: &LeaseWrite) -> Result<Receipt> {
        let mut keys = self.keys.lock().await;
        // A put that could make the lease too large to renew includes a renewal, so that it is the
        // put that fails. It tests the limit on operations for twice as many keys if it can.
        let is_test = matches!(change, LeaseWrite::Put(..)) && keys.members.len() >= keys.capacity;
        let mut spare_keys = if is_test { keys.members.len() } else { 0 };
        loop {
            let sent_at = now();
            let remaining = self.remaining_ttl();
            if remaining.is_zero() {
                return Err(self.mark_lost());
            }
            let writes_nothing = keys.members.is_empty() && !matches!(change, LeaseWrite::Put(..));
            if writes_nothing && keys.unconfirmed.is_none() {
                // A first put is unconditional, so it must not run after the revocation.
                let is_revoked = matches!(change, LeaseWrite::Revocation);
                let valid_until = if is_revoked { sent_at } else { Deadline::after(self.ttl).at };
                self.valid_until.send_replace(valid_until);
                return Ok(Receipt::default());
            }
            // A put takes over a renewal that is overdue, which a stream of puts would delay.
            let expiry =
                keys.expiry_for_put(change).filter(|_| !is_test && remaining > self.ttl / 2);
            let transaction = self.transaction(&keys, change, expiry, spare_keys);
            match transaction.timeout(remaining.min(WRITE_TIMEOUT)).await {
                Ok(_) if writes_nothing => keys.unconfirmed = None,
                Ok(result) => {
                    let reported = result.results.last().and_then(|last| last.expires_at_ms);
                    let receipt = Receipt { expires_at_ms: expiry.or(reported), ..result.receipt };
                    if expiry.is_none() {
                        let (_, granted_ttl) = revision_and_granted_ttl(&receipt, self.ttl);
                        // Measure the TTL from before the request was sent, so that the client
                        // considers the lease expired no later than the cluster does.
                        self.valid_until.send_replace(sent_at + granted_ttl);
                        keys.on_renewal(&receipt);
                    }
                    if let LeaseWrite::Put(key, value) = change {
                        keys.capacity = keys.capacity.max(keys.members.len() + 1 + spare_keys);
                        keys.on_put(key, value, receipt.version.clone());
                    }
                    return Ok(receipt);
                }
                Err(ClientError::ConditionFailed { operation_index, .. }) => {
                    if !keys.remove(operation_index as usize / 2) {
                        return Err(self.mark_lost());
                    }
                }
                Err(error) if error.outcome() == Outcome::Unknown => {
                    // The next write then changes all versions, so this one cannot follow it.
                    keys.expires_at_ms = None;
                    if let LeaseWrite::Put(key, _) = change {
                        let is_second = keys.unconfirmed.get_or_insert_with(|| key.clone()) != key;
                        if is_second && keys.members.is_empty() {
                            // No version of a member could reveal that this put was applied.
                            self.valid_until.send_replace(now());
                        }
                    }
                    return Err(error);
                }
                Err(error) if [INVALID_ARGUMENT, TOO_LARGE].contains(&error.code()) => {
                    if spare_keys == 0 {
                        return Err(error);
                    }
                    spare_keys /= 2;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Builds the transaction for `change`. The check of the key at index `i` is operation `2 * i`.
    ///
    /// A put with an `expiry` leaves the other keys as they are. Any other put renews them, and has
    /// at least as many operations as a renewal of `spare_keys` additional keys.
    fn transaction(
        &self,
        keys: &LeaseKeys,
        change: &LeaseWrite,
        expiry: Option<u64>,
        spare_keys: usize,
    ) -> Transaction {
        let mut transaction = self.keyspace.transact();
        for (name, member) in &keys.members {
            transaction = transaction.check(name, Condition::Version(member.version.clone()));
            transaction = match change {
                LeaseWrite::Put(key, value) if expiry.is_some() => {
                    return transaction.put(key, value.clone()).expires_at_ms(key, expiry);
                }
                LeaseWrite::Renewal | LeaseWrite::Put(..) => transaction.ttl(name, self.ttl),
                LeaseWrite::Revocation => transaction.delete(name),
            };
        }
        // If that put was applied, its key must not expire before the others.
        if let Some(key) = &keys.unconfirmed
            && !keys.members.contains_key(key)
            && !matches!(change, LeaseWrite::Put(again, _) if again == key)
        {
            transaction = transaction.check(key, Condition::Absent);
        }
        if let LeaseWrite::Put(key, value) = change {
            for _ in 0..=2 * spare_keys {
                // This is only padding, because the put replaces the TTL.
                transaction = transaction.ttl(key, self.ttl);
            }
            transaction = transaction.put(key, value.clone()).ttl(key, self.ttl);
        }
        transaction
    }

    /// Renews the lease periodically, and does not return until the lease is lost.
    async fn renew_until_lost(self: Arc<Self>) {
        while !self.remaining_ttl().is_zero() {
            // Sleep for at most half of the remaining TTL, because a slow previous write may have
            // used up most of it.
            sleep((self.ttl / RENEWALS_PER_TTL).min(self.remaining_ttl() / 2)).await;
            // Ignore errors, because the loop retries the renewal until the lease expires.
            let _renewed = Arc::clone(&self).write(LeaseWrite::Renewal).await;
        }
    }
}
