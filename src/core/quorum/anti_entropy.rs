//! The anti-entropy exchange, which compares a partition on two replicas.
//!
//! The initiating replica sends the same requests to its peer and to itself, descending their
//! Merkle trees. It compares the root hashes, then the hashes of the branches (inner nodes), then
//! those of the buckets (leaves) in differing branches. Finally it lists the rows of the differing
//! buckets in key order, one page at a time.
//!
//! An in-flight write also shows up as a difference but needs no repair. Differing rows are
//! therefore listed again after a pause, and a row is repaired only if the stale replica still
//! lacks the same write. The pause is skipped if all differing rows are too old to be in flight.
//!
//! In a last-write-wins keyspace, the higher version supersedes the lower one. In siblings and
//! record keyspaces, each replica's row may contain writes that the other replica's row lacks, so
//! differing rows are copied in both directions and merged.
//!
//! The code that runs an exchange must supply both replicas' responses to every
//! [`AntiEntropyEffect::Request`], and must perform an [`AntiEntropyEffect::Repair`] before it
//! calls [`AntiEntropyExchange::on_repaired`]. An exchange that fails is dropped. The next exchange
//! starts from the beginning, but skips the rows that were already repaired, because they no longer
//! differ.

pub mod schedule;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::time::Duration;

use crate::message::{TreeQuery, TreeResult, VersionPage};
use crate::plant;
use crate::quorum::merkle::{BRANCHES, BUCKETS_PER_BRANCH};
use crate::types::{Key, MergeStrategy, Moment, RowVersion, Timestamp};

/// Maximum number of differing rows in one batch. The exchange repairs a batch before it lists
/// further rows.
pub(crate) const MAX_DIFFERENCES: usize = 256;

/// How long an exchange waits before it lists differing rows a second time, so that in-flight
/// writes can arrive. It equals the default request timeout, after which a missing write is
/// unlikely to arrive.
pub const CONFIRM_DELAY: Duration = Duration::from_secs(2);

/// The next action that the code running an [`AntiEntropyExchange`] must perform. The exchange
/// itself does no I/O.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AntiEntropyEffect {
    /// Send this request to both replicas.
    Request(TreeQuery),
    /// Wait until this time, and then call [`AntiEntropyExchange::poll`] again.
    Wait(Moment),
    /// Copy these rows, and then call [`AntiEntropyExchange::on_repaired`].
    Repair(RowRepairs),
    /// The exchange has finished with this result, and requires no further action.
    Done(AntiEntropySummary),
}

/// The keys to copy between the two replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RowRepairs {
    /// The keys whose local rows must be sent to the peer.
    pub send: Vec<Key>,
    /// The keys whose rows must be fetched from the peer. Fetch them after sending the rows in
    /// `send`, because a key may be in both lists.
    pub fetch: Vec<Key>,
}

/// The result of a completed exchange.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct AntiEntropySummary {
    /// The number of rows that were confirmed to differ.
    pub differing: u64,
    /// The number of rows that differed at first but could not be checked again, because the second
    /// listing ended before it reached their keys. These rows were not repaired.
    pub unconfirmed: u64,
}

/// An invalid anti-entropy response. The response has the wrong type or length, or it
/// lists rows without advancing past the previous page.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the peer's anti-entropy response does not match the request")]
pub struct UnexpectedResponse;

/// The versions of a row that differs between the two replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct RowDifference {
    local: Option<RowVersion>,
    remote: Option<RowVersion>,
}

impl RowDifference {
    fn newer_version(&self) -> Option<RowVersion> {
        self.local.max(self.remote)
    }

    fn older_version(&self) -> Option<RowVersion> {
        self.local.min(self.remote)
    }
}

/// The current step of an anti-entropy exchange: descending the Merkle tree, then listing,
/// confirming and repairing rows.
#[derive(Debug, Default)]
enum ExchangeState {
    #[default]
    Root,
    Branches,
    Buckets(Vec<u8>),
    Listing,
    Pausing(Moment),
    Confirming,
    Repairing(RowRepairs),
    Done,
}

/// The state machine of one anti-entropy exchange.
#[derive(Debug, Default)]
pub struct AntiEntropyExchange {
    merge: MergeStrategy,
    /// Writes with a timestamp below this are assumed to be no longer in flight. If a batch of
    /// differing rows contains only such writes, it is repaired immediately, without pausing to
    /// list the rows again.
    in_flight_cutoff: Timestamp,
    state: ExchangeState,
    /// The Merkle tree buckets whose hashes differ between the two replicas.
    buckets: Vec<u16>,
    /// The last key of the previous batch of rows. The next listing starts after this key, or at
    /// the beginning if it is `None`.
    after: Option<Key>,
    /// The last key of the current batch, or `None` if it is the final batch.
    through: Option<Key>,
    batch: BTreeMap<Key, RowDifference>,
    summary: AntiEntropySummary,
}

impl AntiEntropyExchange {
    /// Creates an exchange for a keyspace with the given merge type. Writes with a timestamp below
    /// `in_flight_cutoff` are assumed to be no longer in flight.
    pub fn new(merge: MergeStrategy, in_flight_cutoff: Timestamp) -> AntiEntropyExchange {
        AntiEntropyExchange { merge, in_flight_cutoff, ..AntiEntropyExchange::default() }
    }

    /// Returns the next action that the caller must perform for this exchange.
    pub fn poll(&mut self, now: Moment) -> AntiEntropyEffect {
        if let ExchangeState::Pausing(until) = self.state
            && until <= now
        {
            self.state = ExchangeState::Confirming;
        }
        match &self.state {
            ExchangeState::Root => AntiEntropyEffect::Request(TreeQuery::Root),
            ExchangeState::Branches => AntiEntropyEffect::Request(TreeQuery::Branches),
            ExchangeState::Buckets(branches) => {
                AntiEntropyEffect::Request(TreeQuery::Buckets(branches.clone()))
            }
            ExchangeState::Listing | ExchangeState::Confirming => {
                AntiEntropyEffect::Request(TreeQuery::Rows {
                    buckets: self.buckets.clone(),
                    after: self.after.clone(),
                })
            }
            ExchangeState::Pausing(until) => AntiEntropyEffect::Wait(*until),
            ExchangeState::Repairing(repairs) => AntiEntropyEffect::Repair(repairs.clone()),
            ExchangeState::Done => AntiEntropyEffect::Done(self.summary),
        }
    }

    /// Handles the local and the remote response to the last request.
    ///
    /// # Errors
    /// Returns [`UnexpectedResponse`] if they do not match the request. The exchange must then be
    /// dropped.
    pub fn on_responses(
        &mut self,
        local: TreeResult,
        remote: TreeResult,
        now: Moment,
    ) -> Result<(), UnexpectedResponse> {
        match (&self.state, local, remote) {
            (_, TreeResult::Hashes(local), TreeResult::Hashes(remote)) => {
                self.compare_hashes(&local, &remote)?;
            }
            (ExchangeState::Listing, TreeResult::Rows(local), TreeResult::Rows(remote)) => {
                self.compare_pages(local, remote, now)?;
            }
            (ExchangeState::Confirming, TreeResult::Rows(local), TreeResult::Rows(remote)) => {
                let listed = last_key_in_both_pages(&local, &remote);
                self.plan_repairs(&find_differences(local, remote), listed);
            }
            _ => return Err(UnexpectedResponse),
        }
        Ok(())
    }

    /// Advances to the next batch of rows. Call this after attempting an
    /// [`AntiEntropyEffect::Repair`].
    pub fn on_repaired(&mut self) {
        if matches!(self.state, ExchangeState::Repairing(_)) {
            self.advance_to_next_batch();
        }
    }

    /// Compares one level of the two trees, and descends into the nodes that differ.
    fn compare_hashes(&mut self, local: &[u64], remote: &[u64]) -> Result<(), UnexpectedResponse> {
        let length = match &self.state {
            ExchangeState::Root => 1,
            ExchangeState::Branches => BRANCHES,
            ExchangeState::Buckets(branches) => branches.len() * BUCKETS_PER_BRANCH,
            _ => return Err(UnexpectedResponse),
        };
        if local.len() != length || remote.len() != length {
            return Err(UnexpectedResponse);
        }
        let differing = (0..length).filter(|index| local[*index] != remote[*index]);
        self.state = match &self.state {
            // Below the root, this means that the replicas have converged since the last response.
            _ if local == remote => ExchangeState::Done,
            ExchangeState::Root => ExchangeState::Branches,
            ExchangeState::Buckets(branches) => {
                self.buckets = differing.map(|index| bucket_number(branches, index)).collect();
                ExchangeState::Listing
            }
            _ => ExchangeState::Buckets(differing.map(|index| index as u8).collect()),
        };
        Ok(())
    }

    /// Compares one page of row versions from each replica to find the next batch of differing
    /// rows. If all of those rows are too old to be in-flight writes, they are repaired
    /// immediately. Otherwise the exchange pauses and then lists them again.
    fn compare_pages(
        &mut self,
        local: VersionPage,
        remote: VersionPage,
        now: Moment,
    ) -> Result<(), UnexpectedResponse> {
        self.through = last_key_in_both_pages(&local, &remote);
        if self.through.is_some() && self.through <= self.after {
            // The page does not extend beyond the previous batch. Continuing would list the same
            // rows forever.
            return Err(UnexpectedResponse);
        }
        // Compare only the key range that both replicas' pages cover. Beyond that range, a row may
        // appear to be missing only because one page ended earlier.
        let differences = find_differences(local, remote).into_iter();
        let is_within = |key: &Key| self.through.as_ref().is_none_or(|last| key <= last);
        self.batch = differences.take_while(|(key, _)| is_within(key)).collect();
        // Truncate the batch to `MAX_DIFFERENCES` rows. The next listing continues after the last
        // key that is kept.
        if let Some(beyond) = self.batch.keys().nth(MAX_DIFFERENCES).cloned() {
            drop(self.batch.split_off(&beyond));
            self.through = self.batch.last_key_value().map(|(key, _)| key.clone());
        }
        let is_old = |item: &RowDifference| {
            item.newer_version().is_some_and(|item| item.latest_timestamp() < self.in_flight_cutoff)
        };
        if self.batch.is_empty() {
            self.advance_to_next_batch();
        } else if self.batch.values().all(is_old) {
            self.plan_repairs(&self.batch.clone(), None);
        } else {
            self.state = ExchangeState::Pausing(now + CONFIRM_DELAY);
        }
        Ok(())
    }

    /// Decides which rows of the current batch to repair. Normally, the rows have just been listed
    /// a second time to rule out in-flight writes.
    ///
    /// `current` holds the rows that differ in the most recent listing. `listed` is the last key
    /// that this listing covers, or `None` if it covers the whole batch.
    fn plan_repairs(&mut self, current: &BTreeMap<Key, RowDifference>, listed: Option<Key>) {
        let mut repairs = RowRepairs::default();
        for (key, earlier) in std::mem::take(&mut self.batch) {
            if listed.as_ref().is_some_and(|last| key > *last) {
                self.summary.unconfirmed += 1;
                continue;
            }
            let Some(current) = current.get(&key) else { continue };
            let (sends, fetches) = match self.merge {
                // Both replicas now have at least the newer of the two versions from the first
                // listing. The difference was only an in-flight write, so no repair is needed.
                MergeStrategy::Lww if current.older_version() >= earlier.newer_version() => {
                    continue;
                }
                MergeStrategy::Lww => {
                    let sends = current.local > current.remote;
                    plant!(RepairsBackwards, let sends = !sends);
                    (sends, !sends)
                }
                MergeStrategy::Siblings | MergeStrategy::Record => {
                    (current.local.is_some(), current.remote.is_some())
                }
            };
            self.summary.differing += 1;
            repairs.fetch.extend(fetches.then(|| key.clone()));
            repairs.send.extend(sends.then_some(key));
        }
        match repairs == RowRepairs::default() {
            true => self.advance_to_next_batch(),
            false => self.state = ExchangeState::Repairing(repairs),
        }
    }

    /// Moves to the next batch, or finishes the exchange.
    fn advance_to_next_batch(&mut self) {
        self.after = self.through.take();
        self.state =
            if self.after.is_some() { ExchangeState::Listing } else { ExchangeState::Done };
    }
}

/// Returns a bucket's number in the whole Merkle tree. `index` is the bucket's position in a
/// response that lists only the buckets of `branches`.
fn bucket_number(branches: &[u8], index: usize) -> u16 {
    let branch = usize::from(branches[index / BUCKETS_PER_BRANCH]);
    (branch * BUCKETS_PER_BRANCH + index % BUCKETS_PER_BRANCH) as u16
}

/// Returns the rows whose versions differ between the two replicas' pages, by key.
fn find_differences(local: VersionPage, remote: VersionPage) -> BTreeMap<Key, RowDifference> {
    let mut all: BTreeMap<Key, RowDifference> = BTreeMap::new();
    for (key, version) in local.rows {
        all.entry(key).or_default().local = Some(version);
    }
    for (key, version) in remote.rows {
        all.entry(key).or_default().remote = Some(version);
    }
    all.retain(|_, item| item.local != item.remote);
    plant!(MissingRowsIgnored, all.retain(|_, item| item.local.is_some() && item.remote.is_some()));
    all
}

/// Returns the end of the key range that both replicas' pages of row versions cover. Returns `None`
/// if both pages include all remaining rows.
fn last_key_in_both_pages(local: &VersionPage, remote: &VersionPage) -> Option<Key> {
    local.reached.iter().chain(&remote.reached).min().cloned()
}
