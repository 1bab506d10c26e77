//! A Merkle tree over the rows of one partition of one keyspace: root → branches → buckets.
//!
//! The hash of a row's whole key selects its bucket. Unlike the key's token, this hash ignores hash
//! tags, so that the keys of one tag are spread over all buckets. A bucket's hash is the [`Digest`]
//! of its rows, and every inner hash is the XOR of its children, so only the buckets are stored. All
//! trees have the same shape, so two nodes can compare them hash by hash.
//!
//! The tree is maintained lazily. A write only sets a bit that marks its bucket as *stale*.
//! Updating the hash would require the row that the write replaces, and reading that row would make
//! writes about 10% more expensive. Before a comparison, the tree is *refreshed* with one scan of
//! the partition, which hashes only the rows of stale buckets. A partition without writes is never
//! rescanned.
//!
//! Invariant: the hash of a bucket that is not stale matches its rows, provided that writers mark
//! the bucket after their change is visible. A refresh never misses a change whose bucket was
//! marked before the refresh started. It may also see a change whose bucket is marked later, which
//! only causes that bucket to be rehashed again.

use coterie_primitives::placement::murmur3;

use crate::plant;
use crate::types::digest::Digest;
use crate::types::{Key, RowVersion};

/// The number of branches (children of the root) in a Merkle tree.
pub const BRANCHES: usize = 32;

/// The number of buckets (leaves) under each branch of the Merkle tree.
///
/// The 1,024 buckets of a tree take 8 KiB. With the default 256 partitions and a million keys, a
/// bucket has about four keys. To find one differing row, two replicas then exchange 32 branch
/// hashes, 32 bucket hashes and about four keys.
pub(crate) const BUCKETS_PER_BRANCH: usize = 32;

pub(crate) const BUCKETS: usize = BRANCHES * BUCKETS_PER_BRANCH;

/// Returns the Merkle tree bucket (leaf) of a key, in the range `0..1024`.
///
/// The bucket depends only on the hash of the key, so it is the same on every replica.
pub fn bucket_for_key(key: &Key) -> u16 {
    ((murmur3(key.as_bytes()) >> 64) % BUCKETS as u128) as u16
}

/// A set of bucket numbers, stored as a bitmap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketSet([u64; BUCKETS / 64]);

impl BucketSet {
    /// The empty set.
    pub const NONE: BucketSet = BucketSet([0; BUCKETS / 64]);

    /// The set of all 1,024 buckets of a tree.
    pub const ALL: BucketSet = BucketSet([u64::MAX; BUCKETS / 64]);

    /// Adds a bucket. Out-of-range numbers are ignored.
    pub(crate) fn insert(&mut self, bucket: u16) {
        if let Some(word) = self.0.get_mut(usize::from(bucket) / 64) {
            *word |= 1 << (bucket % 64);
        }
    }

    /// Returns whether the bucket is in the set. Returns false for out-of-range numbers.
    pub fn contains(&self, bucket: u16) -> bool {
        self.0.get(usize::from(bucket) / 64).is_some_and(|word| word & (1 << (bucket % 64)) != 0)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = u16> + '_ {
        (0..BUCKETS as u16).filter(|bucket| self.contains(*bucket))
    }
}

impl FromIterator<u16> for BucketSet {
    fn from_iter<I: IntoIterator<Item = u16>>(buckets: I) -> BucketSet {
        let mut set = BucketSet::NONE;
        buckets.into_iter().for_each(|bucket| set.insert(bucket));
        set
    }
}

/// The Merkle tree of one partition of one keyspace.
#[derive(Clone, Debug)]
pub struct MerkleTree {
    buckets: Box<[Digest; BUCKETS]>,
    stale: BucketSet,
    /// The buckets that were marked stale since the latest refresh started.
    touched: BucketSet,
    /// The number of refreshes started so far. It identifies the latest refresh, which is the only
    /// one whose hashes may be applied.
    refreshes: u64,
}

impl Default for MerkleTree {
    /// Returns a tree in which all buckets are stale.
    fn default() -> Self {
        MerkleTree {
            buckets: Box::new([Digest::default(); BUCKETS]),
            stale: BucketSet::ALL,
            touched: BucketSet::NONE,
            refreshes: 0,
        }
    }
}

impl MerkleTree {
    /// Marks a bucket as stale. Must be called after the change to the row is visible.
    pub fn mark_stale(&mut self, bucket: u16) {
        self.stale.insert(bucket);
        self.touched.insert(bucket);
    }

    /// Returns whether no bucket is stale.
    pub fn has_no_stale_buckets(&self) -> bool {
        self.stale.is_empty()
    }

    /// Starts rehashing the stale buckets. This invalidates any refresh in progress.
    pub fn start_refresh_of_stale_buckets(&mut self) -> TreeRefresh {
        self.start_refresh(self.stale.clone())
    }

    /// Starts rehashing all buckets, to verify the tree against the rows.
    pub fn start_full_refresh(&mut self) -> TreeRefresh {
        self.start_refresh(BucketSet::ALL)
    }

    /// Stores the bucket hashes of a completed refresh. All rows of the partition must have been
    /// added to the refresh.
    ///
    /// Returns the number of buckets whose stored hash was wrong even though they were not marked
    /// stale. Returns `None`, and stores nothing, if a later refresh has superseded this one.
    pub fn finish_refresh(&mut self, refresh: TreeRefresh) -> Option<u32> {
        let TreeRefresh { number, selected, digests } = refresh;
        if number != self.refreshes {
            return None;
        }
        let mut mismatched = 0;
        for bucket in selected.iter() {
            let index = usize::from(bucket);
            let is_marked = self.stale.contains(bucket) || self.touched.contains(bucket);
            mismatched += u32::from(!is_marked && self.buckets[index] != digests[index]);
            plant!(StaleBucketsKept if self.refreshes != 1, continue);
            self.buckets[index] = digests[index];
        }
        // Buckets that were marked during the scan remain stale, because the scan may have missed
        // the change.
        self.stale = std::mem::replace(&mut self.touched, BucketSet::NONE);
        Some(mismatched)
    }

    /// Returns the XOR of all bucket hashes, which summarizes the whole partition.
    ///
    /// Stale buckets contribute their old hashes, so refresh the tree before comparing roots.
    pub fn root_hash(&self) -> u64 {
        xor_digests(&self.buckets[..])
    }

    /// Returns the hashes of all 32 branches, in branch order.
    ///
    /// Each is the XOR of the branch's bucket hashes as of the last completed refresh.
    pub fn branch_hashes(&self) -> Vec<u64> {
        self.buckets.chunks(BUCKETS_PER_BRANCH).map(xor_digests).collect()
    }

    /// Returns the bucket hashes of a branch, or an empty list if the branch does not exist.
    pub fn bucket_hashes(&self, branch: u8) -> Vec<u64> {
        let mut branches = self.buckets.chunks(BUCKETS_PER_BRANCH);
        let buckets = branches.nth(usize::from(branch)).unwrap_or(&[]);
        buckets.iter().map(|bucket| bucket.value()).collect()
    }

    fn start_refresh(&mut self, selected: BucketSet) -> TreeRefresh {
        self.refreshes += 1;
        self.touched = BucketSet::NONE;
        let digests = Box::new([Digest::default(); BUCKETS]);
        TreeRefresh { number: self.refreshes, selected, digests }
    }
}

fn xor_digests(buckets: &[Digest]) -> u64 {
    buckets.iter().fold(0, |hash, bucket| hash ^ bucket.value())
}

/// A refresh of a Merkle tree that is in progress. It accumulates new bucket hashes while the
/// caller scans the partition's rows.
#[derive(Debug)]
pub struct TreeRefresh {
    number: u64,
    selected: BucketSet,
    digests: Box<[Digest; BUCKETS]>,
}

impl TreeRefresh {
    /// Adds a scanned row to its bucket's new hash. Rows of buckets that are not being rehashed are
    /// ignored.
    pub fn add_row(&mut self, key: &Key, version: RowVersion) {
        plant!(ExpiryVersionNotHashed, let version = RowVersion::from(version.version));
        let bucket = bucket_for_key(key);
        if self.selected.contains(bucket) {
            self.digests[usize::from(bucket)].toggle_row(key, version);
        }
    }
}

#[cfg(test)]
mod tests;
