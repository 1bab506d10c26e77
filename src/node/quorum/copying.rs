//! Copies partitions from other nodes, to refill after data loss
//! ([`crate::quorum::refill`]) or to receive a transfer
//! ([`crate::quorum::transfers`]).
//!
//! A partition is copied in key order, in *rounds*. A round requests the same page from each source
//! in turn, with a digest of rows that this node already has. A source sends rows only if its own
//! digest differs, so the first source sends what is missing, and the others send almost nothing.
//! The rounds of many partitions share a [window](crate::quorum::copy_window). A small partition needs
//! no request to a source whose [digest](crate::quorum::anti_entropy::digests) shows nothing to copy.
//!
//! The copy is complete when the set of fully copied sources overlaps every possible write quorum of
//! the keyspace's default size, and every local quorum of this node's region, because those sources
//! then hold every acknowledged write between them.
//! A source that is refilling or has
//! corrupt rows does not count toward that set. If all sources have been copied, the copy is
//! complete regardless, because no other node has more data.
//!
//! The rows take the [bulk path](crate::replica::bulk) where possible. An interrupted copy resumes by
//! comparing digests, so it fetches only the key ranges that did not become durable.
//!
//! A copy only adds rows. A source may lack a row of any age if it has missed a restore by version
//! 0.1.0, so the absence of a row never shows that it was deleted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::write_control::NeededReplicas;
use coterie_core::message::{
    Message, RangeDigest, ReplicaRejection, RequestId, Scan, ScanPage, ScanReply,
};
use coterie_core::plant;
use coterie_core::quorum::anti_entropy::range_digest;
use coterie_core::quorum::gate::{Operation, Origin, Request};
use coterie_core::ring::Ring;
use coterie_core::types::digest::Digest;
use coterie_core::types::{
    Epoch, Key, KeyspacePartition, Moment, NodeId, PartitionId, Row, RowData, Timestamp,
};
use coterie_core::version::merging::is_valid_record;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::context::env::run_blocking;
use crate::context::pacing::PacedRateLimiter;
use crate::context::progress::record_error;
use crate::overview::join_names;
use crate::peers::calls::PeerCalls;
use crate::quorum::anti_entropy::digests::{PartitionDigests, fetch_digests};
use crate::quorum::copy_window::{CopyPermit, CopyWindow};
use crate::replica::committer::{ReapedRows, ReplyTo, RowSubmission};
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::replica::write_pacer::WritePacer;

/// The maximum size of one page of rows requested from a source node.
pub(super) const PAGE_BYTES: u32 = 256 << 10;

/// The smallest size to which throttling may shrink a page. For smaller pages, the overhead of the
/// request would exceed the cost of reading the rows.
pub(super) const MIN_PAGE_BYTES: u32 = 32 << 10;

/// The maximum number of partitions that are copied concurrently. Each has one page in flight.
pub(super) const MAX_CONCURRENT_COPIES: usize = 32;

const MAX_WINDOW_BYTES: usize = MAX_CONCURRENT_COPIES * PAGE_BYTES as usize;

/// The timeout for one page request.
const PAGE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long to retry a page on an overloaded source. After that, the whole partition is retried
/// later.
const OVERLOAD_RETRY_TIMEOUT: Duration = Duration::from_secs(30);

/// The delay before a page is requested again from a source node that reported being overloaded.
const OVERLOAD_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Discount for reads that only compute a digest. Bytes that are read but not sent over the network
/// are divided by this number before they are charged to the transfer rate limit.
pub(super) const READ_COST_DIVISOR: u64 = 4;

/// The reason for copying partitions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum CopyReason {
    /// This node lost its data and is refilling: copying all rows of its partitions back from the
    /// other replicas.
    Refill,
    /// The partition is being transferred to this node.
    Transfer,
}

/// The result of copying all rows from one source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SourceCopyResult {
    /// The copy may lack some rows, because the source node has corrupt rows.
    Partial,
    /// The copy may lack some rows, because the source node was itself still refilling.
    Refilling,
    /// The source returned every write that it has acknowledged.
    Complete,
}

/// A source whose copy is in progress.
struct ActiveSource {
    node: NodeId,
    /// The digest of its whole partition, if that is known.
    digest: Option<u64>,
    /// Whether the source has reported on any page that it is refilling.
    was_refilling: bool,
    corrupt_rows: u64,
}

/// The digests of the sources of some copies.
pub(super) type SourceDigests = BTreeMap<NodeId, PartitionDigests>;

/// Copies partitions from other nodes at a limited rate.
pub(crate) struct PartitionCopier {
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    write_pacer: Arc<WritePacer>,
    window: CopyWindow,
    reason: CopyReason,
    /// The result of each finished copy, by partition and source node.
    pub(super) copied: Mutex<BTreeMap<(KeyspacePartition, NodeId), SourceCopyResult>>,
    /// Wakes the copy task when something has changed that may let a waiting copy proceed.
    pub(super) wakeup: Notify,
}

impl PartitionCopier {
    pub(crate) fn new(
        ownership: &Arc<OwnershipCheckedReplica>,
        calls: &Arc<PeerCalls>,
        write_pacer: &Arc<WritePacer>,
        rate: PacedRateLimiter,
        reason: CopyReason,
    ) -> PartitionCopier {
        PartitionCopier {
            ownership: Arc::clone(ownership),
            calls: Arc::clone(calls),
            write_pacer: Arc::clone(write_pacer),
            window: CopyWindow::new(
                &ownership.replica,
                TrafficClass::Transfer,
                rate,
                MAX_WINDOW_BYTES,
            ),
            reason,
            copied: Mutex::default(),
            wakeup: Notify::new(),
        }
    }

    /// Wakes the copy task to check for progress.
    pub(crate) fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Fetches the digests for the copies in `plan` that are pending.
    pub(super) async fn fetch_source_digests(&self, plan: &CopyPlan) -> SourceDigests {
        let mut pending = BTreeMap::<NodeId, Vec<KeyspacePartition>>::new();
        for (location, source) in partition_source_pairs(plan) {
            if self.copy_result_for_source(location, source).is_none() {
                pending.entry(source).or_default().push(location);
            }
        }
        pending.retain(|source, _| self.calls.transport.is_connected(*source));
        let queries = pending.iter().map(|(source, locations)| {
            fetch_digests(&self.ownership, &self.calls, *source, locations)
        });
        let digests = join_all(queries).await;
        pending.keys().copied().zip(digests).collect()
    }

    /// Copies a partition from each connected source from which it has not been copied yet. A
    /// source that fails is added to `failed_sources`, and no further copy from it is started.
    pub(super) async fn copy_from_sources(
        &self,
        partition_key: KeyspacePartition,
        sources: Vec<NodeId>,
        epoch: Epoch,
        digests: &SourceDigests,
        failed_sources: &Mutex<BTreeSet<NodeId>>,
    ) {
        let floor = self.ownership.topology.load().reap_floor(partition_key.1);
        if self.ownership.check(&request_to_store(partition_key, floor)).is_err() {
            return;
        }
        let digest_of = |node| digests.get(&node)?.get(&partition_key).copied();
        let mut sources: Vec<ActiveSource> = (sources.into_iter())
            .filter(|node| self.copy_result_for_source(partition_key, *node).is_none())
            .filter(|node| self.calls.transport.is_connected(*node))
            .map(|node| ActiveSource {
                node,
                digest: digest_of(node),
                was_refilling: false,
                corrupt_rows: 0,
            })
            .collect();
        for empty in sources.extract_if(.., |source| source.digest == Some(range_digest(&[]))) {
            self.finish_source(partition_key, &empty);
        }
        let mut after = None;
        while !sources.is_empty() {
            match self.start_round(partition_key, after, epoch).await {
                Ok((scan, permit)) => {
                    after = self.copy_round(scan, permit, &mut sources, failed_sources).await;
                }
                Err(rejection) => {
                    record_error(rejection);
                    return tracing::debug!(?partition_key, %rejection, "cannot read the local rows of a copy");
                }
            }
        }
    }

    /// Waits for the window, and builds the request for the page that follows the key `after`, with
    /// a digest of the local rows. A source rejects it until its ring has reached `epoch`.
    async fn start_round(
        &self,
        partition_key: KeyspacePartition,
        after: Option<Key>,
        epoch: Epoch,
    ) -> Result<(Scan, CopyPermit<'_>), ReplicaRejection> {
        let permit = self.window.acquire(None, PAGE_BYTES as usize).await;
        let mut scan = build_scan_request(partition_key, after, epoch);
        scan.max_page_bytes = self.window.rate.scale_batch_size(PAGE_BYTES).max(MIN_PAGE_BYTES);
        scan.compare = self.local_range_digest(&scan).await?;
        Ok((scan, permit))
    }

    /// Copies one page from each of `sources`, and removes those that have finished or failed.
    /// Returns the key up to which all remaining sources have been copied.
    async fn copy_round(
        &self,
        mut scan: Scan,
        mut permit: CopyPermit<'_>,
        sources: &mut Vec<ActiveSource>,
        failed_sources: &Mutex<BTreeSet<NodeId>>,
    ) -> Option<Key> {
        let partition_key = (scan.keyspace, scan.partition);
        let mut page_ends = Vec::new();
        for mut source in std::mem::take(sources) {
            if scan.after.is_none() && failed_sources.lock().contains(&source.node) {
                continue;
            }
            match self.copy_page(&mut scan, &mut permit, &mut source).await {
                Ok(Some(last)) => {
                    page_ends.push(last);
                    sources.push(source);
                }
                Ok(None) => self.finish_source(partition_key, &source),
                // The source node rejects the scan if it has more corrupt rows than one page can
                // report. Treat the copy from it as partial.
                Err(ReplicaRejection::Corrupt) => {
                    self.record_result(partition_key, source.node, SourceCopyResult::Partial);
                }
                Err(rejection) => {
                    record_error(rejection);
                    tracing::debug!(?partition_key, source = %source.node, reason = ?self.reason,
                        %rejection, "copy from source failed");
                    failed_sources.lock().insert(source.node);
                }
            }
        }
        // The pages of sources that have different rows end at different keys.
        plant!(CopySkipsToFurthestPage, return page_ends.into_iter().max());
        page_ends.into_iter().min()
    }

    /// Copies one page from `source`, and updates the digest in `scan` for the next source. Returns
    /// the last key of the page, or `None` if the source has no further rows.
    async fn copy_page(
        &self,
        scan: &mut Scan,
        permit: &mut CopyPermit<'_>,
        source: &mut ActiveSource,
    ) -> Result<Option<Key>, ReplicaRejection> {
        let whole = source.digest.map(|digest| RangeDigest { up_to: None, digest });
        if scan.after.is_none() && whole.is_some() && whole == scan.compare {
            return Ok(None);
        }
        let floor = self.ownership.topology.load().reap_floor(scan.partition);
        let reply = self.request_page_in_window(source.node, scan, permit).await?;
        let mut page = reply.outcome?;
        source.was_refilling |= !reply.complete;
        // Count rows that are invalid for this keyspace as corrupt rows of the source node. They
        // will be rejected when the page is stored locally.
        let strategy = scan.keyspace.merge_strategy();
        let invalid = page.rows.iter().filter(|(_, record)| !is_valid_record(strategy, record));
        page.corrupt_keys.extend(invalid.map(|(key, _)| key.clone()));
        source.corrupt_rows += page.corrupt_keys.len() as u64;
        plant!(CorruptSourceCounted, source.corrupt_rows = 0);
        let last = page_end(scan, &page);
        // A digest may cover only rows that have been stored, because no later source sends them.
        let digest = page_digest(&page).filter(|_| page.corrupt_keys.is_empty());
        if digest.is_some() && !page.done {
            // A throttled source returns less than requested. The next page must end at the same row.
            scan.max_page_bytes = page.cost_bytes().min(scan.max_page_bytes.into()) as u32;
        }
        self.store_page((scan.keyspace, scan.partition), page, scan.epoch, floor).await?;
        scan.compare = digest.or(scan.compare.take());
        Ok(last)
    }

    /// Records that the last page of `source` has been stored.
    fn finish_source(&self, partition_key: KeyspacePartition, source: &ActiveSource) {
        if self.reason == CopyReason::Transfer {
            self.ownership.replica.metrics.corrupt_rows_skipped.inc_by(source.corrupt_rows);
        }
        let result = match (source.was_refilling, source.corrupt_rows) {
            (false, 0) => SourceCopyResult::Complete,
            (false, _) => SourceCopyResult::Partial,
            // A transfer copies from this source again later.
            (true, _) if self.reason == CopyReason::Transfer => return,
            // When this node is refilling, a copy from a source that is also refilling is
            // recorded too. Otherwise two refilling nodes would wait for each other.
            (true, _) => SourceCopyResult::Refilling,
        };
        self.record_result(partition_key, source.node, result);
    }

    fn record_result(
        &self,
        partition_key: KeyspacePartition,
        source: NodeId,
        result: SourceCopyResult,
    ) {
        if result == SourceCopyResult::Partial && self.reason == CopyReason::Transfer {
            tracing::error!(keyspace = partition_key.0.0, partition = partition_key.1.0, %source,
                "the source node has corrupt rows in a partition that is being transferred; \
                 copying it from the other owners instead");
        }
        self.copied.lock().insert((partition_key, source), result);
    }

    /// Returns a phrase that names those of `sources` to which this node has no connection, if any.
    pub(crate) fn describe_unreachable(&self, sources: BTreeSet<NodeId>) -> Option<String> {
        let topology = self.ownership.topology.load();
        let mut names: Vec<String> = (sources.into_iter())
            .filter(|node| {
                *node != self.ownership.local_id && !self.calls.transport.is_connected(*node)
            })
            .map(|node| topology.state.node_name(node))
            .collect();
        names.sort();
        (!names.is_empty()).then(|| format!("cannot reach {}", join_names(&names)))
    }

    /// Returns whether `source` has all of its rows of a partition, by reading the first of them.
    pub(super) async fn is_source_complete(
        &self,
        partition_key: KeyspacePartition,
        source: NodeId,
    ) -> Result<bool, ReplicaRejection> {
        let scan = Scan { max_page_bytes: 1, ..build_scan_request(partition_key, None, Epoch(0)) };
        let reply = self.request_page(source, scan).await?;
        reply.outcome.map(|_| reply.complete)
    }

    /// Returns the result of copying the partition from `source`, or `None` if that copy has not
    /// finished.
    pub(super) fn copy_result_for_source(
        &self,
        partition_key: KeyspacePartition,
        source: NodeId,
    ) -> Option<SourceCopyResult> {
        self.copied.lock().get(&(partition_key, source)).copied()
    }

    /// Returns true if the partition has been copied from enough of `sources` for the local copy to
    /// be complete.
    pub(super) fn has_copied_enough_sources(
        &self,
        partition_key: KeyspacePartition,
        sources: &CopySources,
    ) -> bool {
        let is_connected = |source| self.calls.transport.is_connected(source);
        sources.is_copy_complete(
            |source| self.copy_result_for_source(partition_key, source),
            is_connected,
        )
    }

    /// Requests the page that follows the key `after`, without storing it. Also returns its last
    /// key, unless it extends to the end of the partition.
    ///
    /// # Errors
    /// Fails with [`ReplicaRejection::NotServing`] if the source is refilling.
    pub(super) async fn compare_page(
        &self,
        partition_key: KeyspacePartition,
        source: NodeId,
        after: Option<Key>,
    ) -> Result<(ScanPage, Option<Key>), ReplicaRejection> {
        let (scan, mut permit) = self.start_round(partition_key, after, Epoch(0)).await?;
        let reply = self.request_page_in_window(source, &scan, &mut permit).await?;
        let page = reply.outcome?;
        let last = page_end(&scan, &page);
        reply.complete.then_some((page, last)).ok_or(ReplicaRejection::NotServing)
    }

    /// Returns a digest of the local rows after the scan's start key, for the source to compare.
    async fn local_range_digest(
        &self,
        scan: &Scan,
    ) -> Result<Option<RangeDigest>, ReplicaRejection> {
        let location = (scan.keyspace, scan.partition);
        let request = Request::new(Operation::Digest, Origin::Transfer, location, Epoch(0));
        let ownership = Arc::clone(&self.ownership);
        let scan = scan.clone();
        let read = move || {
            ownership.read_blocking(&request, |it, permit| it.scan_partition_page(permit, &scan))
        };
        let local = match run_blocking(&*self.ownership.env, read).await {
            // Too many local rows are corrupt to compare. Request the source's rows in full.
            Err(ReplicaRejection::Corrupt) => return Ok(None),
            local => local?,
        };
        self.window.rate.charge(local.cost_bytes() / READ_COST_DIVISOR);
        Ok(page_digest(&local))
    }

    /// Requests a page, and charges it to the window and the rate limit.
    async fn request_page_in_window(
        &self,
        source: NodeId,
        scan: &Scan,
        permit: &mut CopyPermit<'_>,
    ) -> Result<ScanReply, ReplicaRejection> {
        let sent_at = self.ownership.env.now();
        let reply = self.request_page(source, scan.clone()).await?;
        let bytes = reply.outcome.as_ref().map_or(0, ScanPage::cost_bytes);
        permit.on_response(source, sent_at, bytes as usize);
        self.window.rate.charge(bytes);
        Ok(reply)
    }

    /// Requests a page from a source, and retries for a while if the source is overloaded.
    async fn request_page(
        &self,
        source: NodeId,
        scan: Scan,
    ) -> Result<ScanReply, ReplicaRejection> {
        let env = &self.ownership.env;
        let until = env.now() + OVERLOAD_RETRY_TIMEOUT;
        loop {
            let location = (scan.keyspace, scan.partition);
            let floor = self.ownership.topology.load().floor_agreed_by(source, location);
            let scan = Scan { floor, ..scan.clone() };
            let message = |request| Message::Scan(Scan { request, ..scan });
            let call = self.calls.send(source, TrafficClass::Transfer, message)?;
            let Message::ScanReply(reply) = self.calls.wait_for_reply(call, PAGE_TIMEOUT).await?
            else {
                return Err(ReplicaRejection::NotServing);
            };
            if reply.outcome != Err(ReplicaRejection::Overloaded) || env.now() >= until {
                return Ok(reply);
            }
            env.sleep_until(env.now() + OVERLOAD_RETRY_DELAY).await;
        }
    }

    /// Stores a page, and updates the metrics. Then waits until the storage engine has capacity
    /// for the next page.
    async fn store_page(
        &self,
        partition_key: KeyspacePartition,
        page: ScanPage,
        epoch: Epoch,
        floor: ReapFloor,
    ) -> Result<(), ReplicaRejection> {
        let metrics = &self.ownership.replica.metrics;
        let rows = page.rows.len() as u64;
        let bytes = page.cost_bytes();
        match self.reason {
            CopyReason::Refill => {
                metrics.corrupt_rows_skipped.inc_by(page.corrupt_keys.len() as u64);
                metrics.refill_rows.inc_by(rows);
                metrics.refill_bytes.inc_by(bytes);
            }
            CopyReason::Transfer => {
                metrics.transfer_rows.inc_by(rows);
                metrics.transfer_bytes.inc_by(bytes);
            }
        }
        if rows == 0 {
            return Ok(());
        }
        // The other pages in the window may have filled the memtables since this one was requested.
        self.ownership.replica.admission.wait_until_admitted(TrafficClass::Transfer).await;
        self.store_rows(partition_key, page.rows, epoch, floor).await?;
        let nodes = std::iter::once(self.ownership.local_id).collect();
        let needs = vec![NeededReplicas { nodes, count: 1 }];
        self.write_pacer.pace_background_write(partition_key.0, bytes, needs).await;
        Ok(())
    }

    /// Stores rows and waits until they are visible. `epoch` is that of the transfer, if any.
    /// `floor` is the partition's reap floor from before the rows were requested.
    async fn store_rows(
        &self,
        partition_key: KeyspacePartition,
        rows: Vec<(Key, RowData)>,
        epoch: Epoch,
        floor: ReapFloor,
    ) -> Result<(), ReplicaRejection> {
        let (keyspace, partition) = partition_key;
        let Some(last) = rows.len().checked_sub(1) else { return Ok(()) };
        let replica = &self.ownership.replica;
        replica.bulk.prepare().await?;
        // The clock floor must cover the rows, because no replay will.
        let latest = rows.iter().map(|(_, record)| record.latest_timestamp()).max();
        replica.clock.observe_remote_timestamp(latest.unwrap_or_default());
        // After a report, even one that seemed to fail, reads can move to this node at any time.
        let is_unreported = epoch > replica.identity.get().reported_epoch;
        let topology = self.ownership.topology.load();
        // Only a row that version 0.1.0 has restored can be older than a reaped one, so other
        // keyspaces save a read per row.
        let backups = topology.state.backups();
        let reaped =
            match backups.is_restoring(keyspace) || backups.restored.contains_key(&keyspace) {
                true => ReapedRows::up_to(floor.at),
                false => ReapedRows::default(),
            };
        let mut waiting = Vec::new();
        // The transfer may have been aborted since the page was read, and rows that were stored after
        // the cleanup of the partition would never be dropped. The page may also have waited until
        // its keys were deleted, and their tombstones reaped.
        self.ownership.topology.with_current(|topology| {
            let records = Vec::from_iter(rows.iter().map(|(_, record)| record));
            let request = Request { rows: &records, ..request_to_store(partition_key, floor) };
            let permit = self.ownership.check_in(topology, &request)?;
            let submissions = rows.into_iter().enumerate().map(|(index, (key, record))| {
                // The rows are committed together, so waiting for the last row is enough. In a CRDT
                // keyspace each row can be rejected individually, so wait for every row there.
                let reply_to = if index == last || keyspace.merge_strategy().is_crdt() {
                    let (sender, durable) = oneshot::channel();
                    waiting.push(durable);
                    ReplyTo::Waiter(sender)
                } else {
                    ReplyTo::Discard
                };
                let row = Row { keyspace, key, record };
                let deadline = Moment(u64::MAX);
                RowSubmission { row, update: None, permit, reaped, deadline, reply_to }
            });
            let local_id = self.ownership.local_id;
            let placement = topology.placement(keyspace).ok_or(ReplicaRejection::StaleRing)?;
            let readers = placement.ring_for_reads(partition).primaries(partition);
            match self.reason == CopyReason::Refill
                || (is_unreported && !readers.contains(&local_id))
            {
                true => replica.bulk.submit(submissions),
                false => replica.committer.submit(submissions),
            }
        })?;
        for durable in waiting {
            match durable.await.unwrap_or(Err(ReplicaRejection::NotServing)) {
                // `Corrupt` means that the row was invalid. Ignore that here, because
                // `copy_page` has already counted the row as corrupt on the source node.
                Ok(()) | Err(ReplicaRejection::Corrupt) => {}
                rejected => return rejected,
            }
        }
        Ok(())
    }
}

/// Returns the request to store a page that was requested under the reap floor `floor`.
fn request_to_store(location: KeyspacePartition, floor: ReapFloor) -> Request<'static> {
    let request = Request::new(Operation::Write, Origin::Transfer, location, Epoch(0));
    Request { floor: floor.at, ..request }
}

/// Returns the last key that the response to `scan` covers, or `None` if it covers the rest of the
/// partition.
fn page_end(scan: &Scan, page: &ScanPage) -> Option<Key> {
    match page.same {
        true => scan.compare.as_ref().and_then(|compared| compared.up_to.clone()),
        false => page.rows.last().filter(|_| !page.done).map(|(key, _)| key.clone()),
    }
}

/// Returns the digest of a page, or `None` if the page is empty.
pub(super) fn page_digest(page: &ScanPage) -> Option<RangeDigest> {
    let (last, _) = page.rows.last()?;
    let mut digest = Digest::default();
    page.rows.iter().for_each(|(key, record)| digest.toggle_row(key, record.row_version()));
    Some(RangeDigest { up_to: (!page.done).then(|| last.clone()), digest: digest.value() })
}

/// Builds the request for the page of rows that follows the key `after`, or for the first page if
/// `after` is `None`.
fn build_scan_request(partition_key: KeyspacePartition, after: Option<Key>, epoch: Epoch) -> Scan {
    let (keyspace, partition) = partition_key;
    let request = RequestId(0);
    let compare = None;
    let max_page_bytes = PAGE_BYTES;
    let floor = Timestamp::default();
    Scan { request, keyspace, partition, after, epoch, compare, max_page_bytes, floor }
}

/// The nodes to copy from, for some partitions of some keyspaces.
pub(super) type CopyPlan = BTreeMap<KeyspacePartition, CopySources>;

pub(super) fn partition_source_pairs(
    plan: &CopyPlan,
) -> impl Iterator<Item = (KeyspacePartition, NodeId)> {
    plan.iter().flat_map(|(partition_key, copy_sources)| {
        copy_sources.sources.iter().map(move |source| (*partition_key, *source))
    })
}

/// The nodes from which a partition can be copied, and the condition under which the copy is
/// complete.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct CopySources {
    pub(super) sources: BTreeSet<NodeId>,
    /// One entry for each kind of write quorum whose acknowledged writes the copy must include.
    pub(super) overlaps: Vec<QuorumOverlap>,
    /// The source nodes that will delete the partition after the transfer. Each must be copied,
    /// even if it is down and the transfer has to wait for it.
    pub(super) leaving: BTreeSet<NodeId>,
}

/// The sources that it takes to overlap every write quorum of one kind.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct QuorumOverlap {
    /// The source nodes that count toward these quorums, and therefore hold their writes.
    pub(super) holders: BTreeSet<NodeId>,
    /// How many of `holders` must be copied completely.
    pub(super) required: usize,
}

impl CopySources {
    /// Returns the sources in the order in which to copy them. `ring` has the sources' regions.
    ///
    /// The first source sends most of the rows, so the sources in `region` come first. Apart from
    /// that, the list is rotated by the partition number to spread the load.
    pub(super) fn in_copy_order(
        &self,
        partition: PartitionId,
        ring: &Ring,
        region: &str,
    ) -> Vec<NodeId> {
        let (mut near, mut far): (Vec<NodeId>, Vec<NodeId>) =
            self.sources.iter().partition(|source| ring.region_of(**source) == region);
        for sources in [&mut near, &mut far] {
            let first = usize::from(partition.0) % sources.len().max(1);
            sources.rotate_left(first);
        }
        near.extend(far);
        near
    }

    /// Returns true if the copy is complete, given each source's result and connectivity.
    pub(super) fn is_copy_complete(
        &self,
        result_of: impl Fn(NodeId) -> Option<SourceCopyResult>,
        connected: impl Fn(NodeId) -> bool,
    ) -> bool {
        let is_copied = |source: &NodeId| result_of(*source).is_some();
        // Once all sources are copied, no other node can have more data.
        if self.sources.iter().all(is_copied) {
            return true;
        }
        let is_complete =
            |source: &&NodeId| result_of(**source) == Some(SourceCopyResult::Complete);
        plant!(SyncedAfterOneSource if self.sources.iter().any(|source| is_complete(&source)), return true);
        let is_overlapped = |overlap: &QuorumOverlap| {
            overlap.holders.iter().filter(is_complete).count() >= overlap.required
        };
        // Some source nodes have not been copied. The copy is still complete if both of these
        // conditions hold:
        //
        // 1. The completely copied sources overlap every write quorum. The copy then includes every
        //    acknowledged write.
        // 2. Each source has been copied if it is connected or is giving up the partition. Such a
        //    source may have writes that did not reach a quorum.
        let missed = self.sources.iter().any(|source| !is_copied(source) && connected(*source));
        self.overlaps.iter().all(is_overlapped) && !missed && self.leaving.iter().all(is_copied)
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::replication::Replication;
    use coterie_core::types::{KeyspaceId, Version};
    use coterie_test_support::ports::free_address;

    use super::*;
    use crate::config::Config;
    use crate::launch::launch_node;

    #[tokio::test]
    async fn page_is_discarded_if_the_reap_floor_has_risen_since_its_request() {
        let dir = tempfile::tempdir().unwrap();
        let mut config = Config {
            name: "n".to_owned(),
            data_dir: dir.path().join("data"),
            listen: free_address(),
            peer_listen: free_address(),
            partitions: 4,
            replication: Replication::with_majority_quorums(1).into(),
            ..Config::default()
        };
        config.hints.window = Duration::from_secs(4);
        config.anti_entropy.reap_after = Duration::from_secs(5);
        let node = launch_node(config).await.unwrap();
        let scenario = async {
            while !node.cluster.readiness().ready {
                tokio::task::yield_now().await;
            }
            let copier = &node.cluster.require_cluster_components().unwrap().quorum.refill;
            let topology = &copier.ownership.topology;
            let key = Key::from("k");
            let partition = topology
                .load()
                .default_placement()
                .ring_for_reads(PartitionId(0))
                .partition_of(&key);
            let location = (KeyspaceId::DEFAULT, partition);
            let version = Version { timestamp: Timestamp(1), ..Version::NONE };
            let rows = || vec![(key.clone(), RowData::new(version, Some("old".into())))];
            let store = |floor| copier.store_rows(location, rows(), Epoch(0), floor);
            let current_floor = || topology.load().reap_floor(partition);
            let is_stored = || node.local.store.read(location, &key).unwrap().is_some();

            let floor = current_floor();
            topology.wait_until(|topology| topology.reap_floor(partition) != floor).await;
            assert_eq!(store(floor).await, Err(ReplicaRejection::StaleRing));
            assert!(!is_stored());

            // The floor keeps rising, so this can take more than one attempt.
            while store(current_floor()).await.is_err() {
                tokio::task::yield_now().await;
            }
            assert!(is_stored());
        };
        tokio::time::timeout(Duration::from_secs(60), scenario).await.unwrap();
        node.stop().await;
    }

    #[test]
    fn digest_covers_only_local_rows() {
        let row = (Key::from("k"), RowData::new(Version::NONE, None));
        let up_to = |rows, done| page_digest(&ScanPage { rows, done, ..ScanPage::default() });
        assert_eq!(up_to(Vec::new(), true), None, "an empty range must not be compared");
        let last = |done| up_to(vec![row.clone()], done).expect("page is not empty").up_to;
        assert_eq!([last(false), last(true)], [Some(Key::from("k")), None]);
    }
}
