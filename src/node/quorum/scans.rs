//! Serves partition scans to peers, outside the message dispatch path and with limited concurrency.
//!
//! In a transfer, the receiving node sends the ring epoch in which the partition started to move.
//! This node returns no rows until two conditions hold: it has that ring, and all writes that it
//! accepted earlier are visible to scans. From then on, every write that this node accepts also
//! goes to the new owners. Each write thus reaches the new owners either through the scan or
//! directly.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, ReplicaRejection, RequestId, Scan, ScanPage, ScanReply};
use coterie_core::plant;
use coterie_core::types::{Epoch, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::PeerCalls;
use crate::quorum::copying::{COMPARE_RANGE_BYTES, READ_COST_DIVISOR, page_digest};
use crate::replica::LocalNode;
use crate::replica::ownership_check::OwnershipCheckedReplica;

/// The maximum number of pages that are read concurrently, across all peers.
const MAX_CONCURRENT_SCANS: usize = 4;

/// The maximum number of queued page requests. Further ones are rejected and retried.
const MAX_QUEUED_SCANS: usize = 64;

/// The longest that a page request waits for the transfer rate limit before it is served anyway. It
/// is shorter than the requesting peer's timeout, so the peer does not have to retry.
const MAX_RATE_LIMIT_WAIT: Duration = Duration::from_secs(2);

/// The smallest size to which throttling may shrink a page. For smaller pages, the overhead of the
/// request would exceed the cost of reading the rows.
const MIN_PAGE_BYTES: u32 = 32 << 10;

type ScanResult = Result<ScanReply, ReplicaRejection>;

/// Serves pages of rows to peers that are copying a partition from this node.
pub(crate) struct ScanService {
    ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    /// Limits how many pages are read concurrently.
    slots: Semaphore,
    /// Limits how many page requests are being served or are waiting.
    queue: Arc<Semaphore>,
    rate: PacedRateLimiter,
}

impl ScanService {
    pub(crate) fn new(
        ownership: &Arc<OwnershipCheckedReplica>,
        calls: &Arc<PeerCalls>,
        rate: PacedRateLimiter,
    ) -> Arc<ScanService> {
        let ownership = Arc::clone(ownership);
        let calls = Arc::clone(calls);
        let slots = Semaphore::new(MAX_CONCURRENT_SCANS);
        let queue = Arc::new(Semaphore::new(MAX_CONCURRENT_SCANS + MAX_QUEUED_SCANS));
        Arc::new(ScanService { ownership, calls, slots, queue, rate })
    }

    /// Reads a page in a background task and sends it to `from`. Rejects the request if the queue
    /// is full or admission control defers transfers.
    pub(crate) fn serve_scan_request(self: &Arc<Self>, from: NodeId, scan: Scan) {
        let request = scan.request;
        let permit = match self.admit(&scan) {
            Ok(permit) => permit,
            Err(rejection) => return self.send_reply(from, request, Err(rejection)),
        };
        let this = Arc::clone(self);
        self.ownership.tasks.spawn_until_stop(async move {
            let reply = this.build_reply(scan).await;
            this.send_reply(from, request, reply);
            drop(permit);
        });
    }

    /// Checks that this node can serve the scan, and reserves a place in the queue for it.
    fn admit(&self, scan: &Scan) -> Result<OwnedSemaphorePermit, ReplicaRejection> {
        let is_admitted = self.ownership.replica.admission.may_start_work(TrafficClass::Transfer);
        let permit = Arc::clone(&self.queue).try_acquire_owned().ok().filter(|_| is_admitted);
        let permit = permit.ok_or(ReplicaRejection::Overloaded)?;
        // Reject the scan until this node has received the ring in which the transfer started. With
        // an older ring, this node could still accept writes that are not sent to the new owners,
        // and the scan might miss them.
        let topology = self.ownership.topology.load();
        let is_ring_outdated = topology.epoch < scan.epoch;
        plant!(UnfencedSource, let is_ring_outdated = false);
        if is_ring_outdated {
            return Err(ReplicaRejection::NotServing);
        }
        let location = (scan.keyspace, scan.partition);
        self.ownership.check_rows_are_current(&topology, location, scan.floor)?;
        Ok(permit)
    }

    /// Waits until fewer than `MAX_CONCURRENT_SCANS` pages are being read and the rate limit allows
    /// another, and then reads the requested page.
    async fn build_reply(&self, scan: Scan) -> ScanResult {
        let request = scan.request;
        let location = (scan.keyspace, scan.partition);
        self.ownership.replica.check_not_rolled_back(location)?;
        let env = &self.ownership.env;
        let wait_deadline = env.now() + MAX_RATE_LIMIT_WAIT;
        // The semaphore is never closed.
        let _slot = self.slots.acquire().await;
        // Wait for the rate limit only after acquiring the concurrency permit. Otherwise all queued
        // requests would pass the rate limiter together.
        tokio::select! { biased;
            () = self.rate.wait_until_ready() => {}
            () = env.sleep_until(wait_deadline) => {}
        }
        let max_page_bytes = self.rate.scale_batch_size(scan.max_page_bytes).max(MIN_PAGE_BYTES);
        let scan = Scan { max_page_bytes: max_page_bytes.min(scan.max_page_bytes), ..scan };
        // Before the first page of a transfer, wait until the writes that were accepted under the
        // old ring have been committed, so that the scan sees them.
        let starts_transfer = scan.epoch > Epoch(0) && scan.after.is_none();
        if starts_transfer {
            self.ownership.replica.wait_for_queued_commits().await?;
        }
        // Record whether this replica has all its data first, and read the page afterward. A
        // replica that is still copying data from its peers could otherwise finish during the read,
        // and report an incomplete page as complete.
        let complete = self.ownership.replica.has_all_rows(location);
        let replica = Arc::clone(&self.ownership.replica);
        let found = run_blocking(&**env, move || read_page(&replica, &scan)).await;
        let outcome = found.map(|(page, read)| {
            self.rate.charge(page.cost_bytes().max(read / READ_COST_DIVISOR));
            page
        });
        Ok(ScanReply { request, outcome, complete })
    }

    fn send_reply(&self, to: NodeId, request: RequestId, result: ScanResult) {
        let reply = result.unwrap_or_else(|rejection| rejection_reply(request, rejection));
        self.calls.send_reply(to, TrafficClass::Transfer, Message::ScanReply(reply));
    }
}

pub(crate) fn rejection_reply(request: RequestId, rejection: ReplicaRejection) -> ScanReply {
    ScanReply { request, outcome: Err(rejection), complete: false }
}

/// Reads a page, or returns an empty page marked `same` if the peer's digest matches. Also returns
/// the number of bytes read.
fn read_page(replica: &LocalNode, scan: &Scan) -> Result<(ScanPage, u64), ReplicaRejection> {
    let mut read = 0;
    if scan.compare.is_some() {
        // If the peer has the same rows, a page of the size that it used ends at the same key.
        let range = Scan { max_page_bytes: COMPARE_RANGE_BYTES, ..scan.clone() };
        let range = replica.scan_partition_page(&range)?;
        read = range.cost_bytes();
        if page_digest(&range) == scan.compare {
            let corrupt_keys = range.corrupt_keys;
            return Ok((ScanPage { same: true, corrupt_keys, ..ScanPage::default() }, read));
        }
    }
    let page = replica.scan_partition_page(scan)?;
    read += page.cost_bytes();
    Ok((page, read))
}
