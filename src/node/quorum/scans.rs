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
use coterie_core::quorum::gate::{Operation, Origin, Permit, Request};
use coterie_core::types::{Epoch, NodeId};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::peers::calls::PeerCalls;
use crate::quorum::copying::{MIN_PAGE_BYTES, PAGE_BYTES, READ_COST_DIVISOR, page_digest};
use crate::replica::LocalNode;
use crate::replica::ownership_check::OwnershipCheckedReplica;

/// The maximum number of pages that are read concurrently, across all peers.
const MAX_CONCURRENT_SCANS: usize = 4;

/// The maximum number of queued page requests. Further ones are rejected and retried.
const MAX_QUEUED_SCANS: usize = 64;

/// The longest that a page request waits for the transfer rate limit before it is served anyway. It
/// is shorter than the requesting peer's timeout, so the peer does not have to retry.
const MAX_RATE_LIMIT_WAIT: Duration = Duration::from_secs(2);

/// How long a page request waits for the ring in which its transfer started. The requesting node
/// often receives that ring a moment before this one.
const RING_PROPAGATION_TIMEOUT: Duration = Duration::from_millis(500);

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
        let permit = match self.admit() {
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

    /// Reserves a slot in the queue, unless this node is overloaded.
    fn admit(&self) -> Result<OwnedSemaphorePermit, ReplicaRejection> {
        let is_admitted = self.ownership.replica.admission.may_start_work(TrafficClass::Transfer);
        let permit = Arc::clone(&self.queue).try_acquire_owned().ok().filter(|_| is_admitted);
        permit.ok_or(ReplicaRejection::Overloaded)
    }

    /// Waits briefly for the ring in which the transfer of `scan` has started.
    async fn wait_for_ring(&self, scan: &Scan) {
        let env = &self.ownership.env;
        if self.ownership.topology.load().epoch < scan.epoch {
            tokio::select! { biased;
                () = self.ownership.topology.wait_until(|topology| topology.epoch >= scan.epoch) => {}
                () = env.sleep_until(env.now() + RING_PROPAGATION_TIMEOUT) => {}
            }
        }
    }

    /// Waits until fewer than `MAX_CONCURRENT_SCANS` pages are being read and the rate limit allows
    /// another, and then reads the requested page.
    async fn build_reply(&self, mut scan: Scan) -> ScanResult {
        let request = scan.request;
        let location = (scan.keyspace, scan.partition);
        let access = Request::new(Operation::Scan, Origin::Transfer, location, scan.epoch);
        let access = Request { floor: scan.floor, ..access };
        self.wait_for_ring(&scan).await;
        // The ring must be current before the wait for the queued writes below.
        self.ownership.check(&access)?;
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
        // A digest can match only a page of the requested size.
        if scan.compare.is_none() {
            let throttled_bytes = self.rate.scale_batch_size(PAGE_BYTES).max(MIN_PAGE_BYTES);
            scan.max_page_bytes = scan.max_page_bytes.min(throttled_bytes);
        }
        // Before the first page of a transfer, wait until the writes that were accepted under the
        // old ring have been committed, so that the scan sees them.
        let starts_transfer = scan.epoch > Epoch(0) && scan.after.is_none();
        if starts_transfer {
            self.ownership.replica.wait_for_queued_commits().await?;
        }
        let ownership = Arc::clone(&self.ownership);
        let read = move || {
            ownership.read_blocking(&access, |replica, permit| {
                Ok((read_page(replica, permit, &scan), permit.is_complete()))
            })
        };
        let (found, complete) = run_blocking(&**env, read).await?;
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
fn read_page(
    replica: &LocalNode,
    permit: &Permit,
    scan: &Scan,
) -> Result<(ScanPage, u64), ReplicaRejection> {
    let page = replica.scan_partition_page(permit, scan)?;
    let read = page.cost_bytes();
    // The digest covers a page of the requested size, so equal rows end at the same key.
    if scan.compare.is_some() && page_digest(&page) == scan.compare {
        let corrupt_keys = page.corrupt_keys;
        return Ok((ScanPage { same: true, corrupt_keys, ..ScanPage::default() }, read));
    }
    Ok((page, read))
}
