//! Sends and serves the [requests](coterie_core::quorum::feed) of watches in quorum keyspaces.
//!
//! A node responds to a poll with the current rows of the keys in its
//! [journal](crate::replica::journal). It keeps no state for a watch between requests.
//!
//! If a logged row was reaped, its entry is returned as a delete with the logged version, unless
//! the watch's mark has passed it.
//!
//! A node returns no rows until it knows floors at or above the marks, but reports a gap
//! immediately. A watch with `since` searches the journal by commit time, less the maximum clock
//! offset.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::reaping::ReapFloor;
use coterie_core::codec::Reader;
use coterie_core::kv::{Receipt, Reply};
use coterie_core::listing::{Direction, KeyRange, ListRange};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage, RangeDigest, ReplicaRejection};
use coterie_core::plant;
use coterie_core::quorum::feed::log::LogPosition;
use coterie_core::quorum::feed::{
    ChangedRow, FeedPage, FeedQuery, FeedRequest, Holding, MESSAGE_FORMAT, digest_of_rows,
};
use coterie_core::quorum::gate::{Operation, Origin, Permit, Request};
use coterie_core::shard::watch::{KeySelection, WATCH_WAIT};
use coterie_core::types::{
    Epoch, Incarnation, Key, KeyspaceId, KeyspacePartition, Moment, NodeId, PartitionId,
    ROW_OVERHEAD_BYTES, RowData, Timestamp,
};
use coterie_storage::store::{Store, StoreError};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, oneshot};

use crate::context::env::run_blocking;
use crate::context::slots::Slots;
use crate::peers::calls::PeerCalls;
use crate::quorum::read::build_reply;
use crate::replica::journal::KeyspaceLog;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::Topology;

/// The maximum number of requests that are waiting or being read. Each user has a share.
const MAX_PENDING_REQUESTS: usize = 16_384;

/// The maximum number of pages that are read concurrently.
const MAX_CONCURRENT_READS: usize = 4;

/// The size at which a page ends, regardless of the requested size.
pub(crate) const MAX_PAGE_BYTES: u32 = 256 << 10;

/// The maximum number of rows in a page of a listing.
const MAX_LISTED_ROWS: u32 = 1024;

/// How long a poll lets changes accumulate after a read that found many, or only unwatched ones.
/// This limits the cost of watching a busy log. Any other change is read at once.
pub(crate) const BUSY_LOG_PAUSE: Duration = Duration::from_millis(2);

/// The delay of the response to a long poll that another one has superseded. If its sender is still
/// waiting after all, the two pollers then take turns instead of spinning.
const SUPERSEDED_POLL_DELAY: Duration = Duration::from_millis(100);

/// How long a listing waits for this node to learn the floors that the watch knows.
const LIST_WAIT: Duration = Duration::from_secs(1);

/// A page, or the reason why a node did not return one.
pub(crate) type FeedResult = Result<FeedPage, ReplicaRejection>;

/// Sends the requests of this node's watches, and serves those of all watches.
pub(crate) struct FeedService {
    pub(crate) ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    pending: Slots,
    read_permits: Semaphore,
    /// Ends the latest long poll of each node and keyspace. A node needs only one, so an earlier one
    /// belongs to watches that were closed.
    long_polls: Mutex<BTreeMap<(NodeId, KeyspaceId), oneshot::Sender<()>>>,
}

impl FeedService {
    pub(crate) fn new(ownership: &Arc<OwnershipCheckedReplica>, calls: &Arc<PeerCalls>) -> Self {
        FeedService {
            ownership: Arc::clone(ownership),
            calls: Arc::clone(calls),
            pending: Slots::default(),
            read_permits: Semaphore::new(MAX_CONCURRENT_READS),
            long_polls: Mutex::default(),
        }
    }

    /// Sends a request to `node`, which may be this node, and waits up to `timeout` for the page.
    pub(crate) async fn call(
        self: &Arc<Self>,
        node: NodeId,
        request: FeedRequest,
        timeout: Duration,
    ) -> FeedResult {
        let body = MESSAGE_FORMAT.encode(&request);
        let call = if node == self.ownership.local_id {
            let (request, call) = self.calls.register_call(node);
            self.on_request(node, OpaqueMessage { request, body });
            call
        } else {
            let message = |request| Message::Feed(OpaqueMessage { request, body });
            self.calls.send(node, TrafficClass::Client, message)?
        };
        let Message::FeedReply(reply) = self.calls.wait_for_reply(call, timeout).await? else {
            return Err(ReplicaRejection::Corrupt);
        };
        let result = MESSAGE_FORMAT.decode::<FeedResult>(Reader::sharing(&reply.body));
        result.unwrap_or(Err(ReplicaRejection::Corrupt))
    }

    /// Serves a request in a background task, so that a slow consumer holds no read permit.
    pub(crate) fn on_request(self: &Arc<Self>, from: NodeId, message: OpaqueMessage) {
        let OpaqueMessage { request: id, body } = message;
        let service = Arc::clone(self);
        let respond = move |result: FeedResult| {
            let body = MESSAGE_FORMAT.encode(&result);
            let reply = Message::FeedReply(OpaqueMessage { request: id, body });
            match from == service.ownership.local_id {
                true => service.calls.on_reply(from, reply),
                false => service.calls.send_reply(from, TrafficClass::Client, reply),
            }
        };
        let Ok(request) = MESSAGE_FORMAT.decode::<FeedRequest>(Reader::new(&body)) else {
            return respond(Err(ReplicaRejection::Corrupt));
        };
        let Ok(slot) = self.pending.acquire(request.user, MAX_PENDING_REQUESTS) else {
            return respond(Err(ReplicaRejection::Overloaded));
        };
        let service = Arc::clone(self);
        self.ownership.tasks.spawn_until_stop(async move {
            respond(service.serve(from, Arc::new(request)).await);
            drop(slot);
        });
    }

    /// Returns the content of `row` as a client would read it.
    pub(crate) fn reply_for(&self, keyspace: KeyspaceId, row: &ChangedRow) -> Reply {
        let receipt = Receipt { version: Some(row.version.version), ..Receipt::default() };
        let wall_ms = || self.ownership.replica.clock.expiry_check_ms();
        build_reply(row.record.clone(), receipt, keyspace, &row.key, &Default::default(), wall_ms)
    }

    /// Registers the long poll of `node` for a keyspace. The receiver resolves when the next one
    /// arrives.
    fn register_long_poll(&self, node: NodeId, keyspace: KeyspaceId) -> oneshot::Receiver<()> {
        let (sender, superseded) = oneshot::channel();
        let mut polls = self.long_polls.lock();
        if polls.insert((node, keyspace), sender).is_none() {
            polls.retain(|_, sender| !sender.is_closed());
        }
        superseded
    }

    async fn serve(&self, from: NodeId, request: Arc<FeedRequest>) -> FeedResult {
        let OwnershipCheckedReplica { env, topology, .. } = &*self.ownership;
        let (mut after, known_epoch) = match request.query {
            FeedQuery::Poll { after, epoch } => (after, epoch),
            FeedQuery::Start | FeedQuery::List { .. } | FeedQuery::Seek { .. } => (None, None),
        };
        if matches!(request.query, FeedQuery::List { .. }) {
            tokio::select! { biased;
                () = topology.wait_until(|topology| knows_marks(topology, &request)) => {}
                () = env.sleep_until(env.now() + LIST_WAIT) => {}
            }
        }
        let deadline = env.now() + WATCH_WAIT;
        // A new epoch is reported at once, so that the marks keep up with the floors.
        let epoch = topology.load().epoch;
        if let Some((incarnation, position)) = after.as_mut()
            && known_epoch == Some(epoch)
        {
            let superseded = self.register_long_poll(from, request.target.keyspace);
            tokio::select! { biased;
                _ = superseded => env.sleep_until(env.now() + SUPERSEDED_POLL_DELAY).await,
                () = self.wait_for_watched_change(&request, *incarnation, position) => {}
                _ = topology.wait_for_newer_epoch(epoch, &**env, deadline) => {}
            }
        }
        loop {
            let mut read = self.start_read(&request).await?;
            let incarnation = read.log.header.incarnation;
            if let Some((_, position)) = after.filter(|(other, _)| *other == incarnation) {
                read.position = position;
            }
            if let Some(page) = self.read_page(read, deadline).await? {
                return Ok(page);
            }
        }
    }

    /// Advances `position` past the entries of unwatched keys, until the log has anything else to
    /// report. Unlike a page, this costs nothing for each watched partition. It is cancel safe.
    async fn wait_for_watched_change(
        &self,
        request: &Arc<FeedRequest>,
        incarnation: Incarnation,
        position: &mut LogPosition,
    ) {
        let OwnershipCheckedReplica { env, replica, .. } = &*self.ownership;
        let journal = &replica.committer.journal;
        let keyspace = request.target.keyspace;
        loop {
            let changed = journal.changed.notified();
            let log = journal.get(keyspace).map(|(log, _)| log).filter(|log| {
                log.has_feed
                    && log.header.disabled_in == request.disabled_in
                    && log.header.incarnation == incarnation
            });
            let Some(log) = log else { return };
            let end = log.end;
            if *position == end {
                changed.await;
                continue;
            }
            let store = Arc::clone(&replica.store);
            let after = *position;
            let permit = self.read_permits.acquire().await;
            let read = move || log.rows_after(&store, keyspace, after);
            let log_rows = run_blocking(&**env, read).await.unwrap_or_default();
            drop(permit);
            if log_rows.is_empty() {
                return;
            }
            for row in log_rows {
                let mut keys = row.entries_after(*position).map(|(_, (key, _))| key);
                if keys.any(|key| request.target.selection.contains(key))
                    || !row.continues_from(*position)
                {
                    return;
                }
                *position = row.last;
            }
            if *position == end {
                env.sleep_until(env.now() + BUSY_LOG_PAUSE).await;
            }
        }
    }

    /// Checks that this node can serve the request, and captures the state of its log.
    async fn start_read(&self, request: &Arc<FeedRequest>) -> Result<PageRead, ReplicaRejection> {
        let replica = &self.ownership.replica;
        let logs = &replica.committer.journal;
        let keyspace = request.target.keyspace;
        // This precedes the log's end, which then includes all rows of a finished refill. The
        // sender's floor applies only to the partitions that this node turns out to hold.
        let permits = request.marks.keys().map(|&partition| {
            self.check((keyspace, partition), Timestamp(0)).map(|permit| (partition, permit))
        });
        let permits: BTreeMap<PartitionId, Permit> = permits.collect::<Result<_, _>>()?;
        replica.update_journal().await?;
        let found = logs.get(keyspace);
        let found =
            found.filter(|(log, _)| log.has_feed && log.header.disabled_in == request.disabled_in);
        let (log, topology) = found.ok_or(ReplicaRejection::NotServing)?;
        let placement = topology.placement(keyspace).ok_or(ReplicaRejection::NotServing)?;
        let holdings = permits.iter().filter_map(|(&partition, permit)| {
            let acquired = *log.header.acquired.get(&partition)?;
            let readers = placement.ring_for_reads(partition).primaries(partition);
            let is_complete = permit.is_complete() && readers.contains(&self.ownership.local_id);
            let floor = topology.reap_floor(partition).at;
            Some((partition, Holding { acquired, floor, is_complete }))
        });
        let holdings = holdings.collect();
        let read = PageRead {
            request: Arc::clone(request),
            log,
            topology,
            permits,
            holdings,
            position: LogPosition::ORIGIN,
            has_gap: false,
            reached: None,
        };
        if let FeedQuery::List { partitions, .. } = &request.query
            && !(knows_marks(&read.topology, request)
                && partitions.iter().all(|partition| read.holdings.contains_key(partition)))
        {
            // This node may be behind because it was rolled back.
            self.check_again(&read)?;
            return Err(ReplicaRejection::StaleRing);
        }
        Ok(read)
    }

    /// Passes the gate again, with the sender's floor for the partitions that this node holds.
    fn check_again(&self, read: &PageRead) -> Result<(), ReplicaRejection> {
        for partition in read.permits.keys() {
            let is_held = read.holdings.contains_key(partition);
            let floor = if is_held { read.request.floor } else { Timestamp(0) };
            self.check((read.request.target.keyspace, *partition), floor)?;
        }
        Ok(())
    }

    fn check(
        &self,
        location: KeyspacePartition,
        floor: Timestamp,
    ) -> Result<Permit, ReplicaRejection> {
        let request = Request::new(Operation::Feed, Origin::Client, location, Epoch(0));
        self.ownership.check(&Request { floor, ..request })
    }

    /// Reads a page. Returns `None` if the ring has changed in the meantime, because rows may then
    /// have been dropped or reaped.
    async fn read_page(
        &self,
        mut read: PageRead,
        deadline: Moment,
    ) -> Result<Option<FeedPage>, ReplicaRejection> {
        let OwnershipCheckedReplica { env, replica, topology, fence, .. } = &*self.ownership;
        let permit = self.read_permits.acquire().await.map_err(|_| ReplicaRejection::NotServing)?;
        if env.now() > deadline + WATCH_WAIT {
            return Err(ReplicaRejection::Expired);
        }
        let store = Arc::clone(&replica.store);
        let (rows, read) = run_blocking(&**env, move || (read.read_rows(&store), read)).await;
        drop(permit);
        let rows = rows.map_err(|error| replica.rejection_for_store_error(&error))?;
        self.check_again(&read)?;
        let page = FeedPage {
            incarnation: read.log.header.incarnation,
            epoch: read.topology.epoch,
            holdings: read.holdings,
            end: read.log.end,
            position: read.position,
            gap: read.has_gap.then(|| fence.fence_timestamp()),
            rows,
            reached: read.reached,
        };
        Ok((topology.load().epoch == page.epoch).then_some(page))
    }
}

/// Returns whether the floors in `topology` have reached the watch's marks. Otherwise this node may
/// have rows whose deletion the consumer has already forgotten.
fn knows_marks(topology: &Topology, request: &FeedRequest) -> bool {
    request.marks.iter().all(|(partition, mark)| topology.reap_floor(*partition).at >= *mark)
}

/// The state needed to read one page.
struct PageRead {
    request: Arc<FeedRequest>,
    log: KeyspaceLog,
    topology: Arc<Topology>,
    /// The permits for all partitions of the watch, including those in `holdings`.
    permits: BTreeMap<PartitionId, Permit>,
    holdings: BTreeMap<PartitionId, Holding>,
    /// How far the log has been read.
    position: LogPosition,
    has_gap: bool,
    /// The key after which a listing continues, unless it is complete.
    reached: Option<Key>,
}

impl PageRead {
    /// Executes the query. Blocks on the disk.
    fn read_rows(&mut self, store: &Store) -> Result<Vec<ChangedRow>, StoreError> {
        let request = Arc::clone(&self.request);
        match &request.query {
            FeedQuery::Start => {
                self.position = self.log.end;
                Ok(Vec::new())
            }
            FeedQuery::List { partitions, after, known } => {
                self.list(store, partitions, after.as_ref(), known.as_ref())
            }
            FeedQuery::Poll { .. } => self.read_changes(store),
            FeedQuery::Seek { time_ms } => {
                let keyspace = request.target.keyspace;
                self.position = self.log.position_before(store, keyspace, *time_ms)?;
                self.has_gap = self.log.read_after(store, keyspace, self.position)?.has_gap;
                Ok(Vec::new())
            }
        }
    }

    fn list(
        &mut self,
        store: &Store,
        partitions: &[PartitionId],
        after: Option<&Key>,
        known: Option<&RangeDigest>,
    ) -> Result<Vec<ChangedRow>, StoreError> {
        let target = &self.request.target;
        let mut keys = match &target.selection {
            KeySelection::Key(key) => {
                KeyRange::with_prefix(key.as_bytes()).through(key, Direction::Forward)
            }
            KeySelection::Prefix(prefix) => KeyRange::with_prefix(prefix),
        };
        if let Some(last) = known.and_then(|known| known.up_to.as_ref()) {
            keys = keys.through(last, Direction::Forward);
        }
        // A digest can match only if all of its rows fit in this page, which must not depend on how
        // full the other node's page was.
        let pages = if known.is_some() { 2 } else { 1 };
        let range = ListRange {
            keys: keys.intersection(&KeyRange::above(after)),
            direction: Direction::Forward,
            max_rows: pages * MAX_LISTED_ROWS,
            max_bytes: pages * self.request.max_bytes.min(MAX_PAGE_BYTES),
            keys_only: false,
        };
        let permits = partitions.iter().map(|partition| self.permits[partition]);
        let partitions = Vec::from_iter(permits.map(|it| it.location_for(&[Operation::Feed]).1));
        let mut read = |range: &ListRange| -> Result<Vec<ChangedRow>, StoreError> {
            let page = store.list(target.keyspace, &partitions, range)?;
            self.reached = page.reached;
            Ok(page.rows.into_iter().map(|(key, record)| ChangedRow::stored(key, record)).collect())
        };
        let is_known =
            |rows: &[ChangedRow]| known.is_some_and(|it| it.digest == digest_of_rows(rows));
        if known.is_some() {
            // The digest needs no values, so the key index can provide its rows.
            let heads = read(&ListRange { keys_only: true, ..range.clone() })?;
            plant!(SnapshotOmitsDifferentRows, return Ok(Vec::new()));
            if is_known(&heads) {
                return Ok(Vec::new());
            }
        }
        let rows = read(&range)?;
        Ok(if is_known(&rows) { Vec::new() } else { rows })
    }

    /// Returns the rows for the next entries of the log, and advances the position past them.
    fn read_changes(&mut self, store: &Store) -> Result<Vec<ChangedRow>, StoreError> {
        let log_rows = self.log.rows_after(store, self.request.target.keyspace, self.position)?;
        if log_rows.is_empty() && self.position != self.log.end {
            plant!(PositionSurvivesRollback if self.position > self.log.end, return Ok(Vec::new()));
            self.has_gap = true;
            self.position = self.log.end;
        }
        let max_bytes = self.request.max_bytes.clamp(1, MAX_PAGE_BYTES) as usize;
        let may_return_rows = knows_marks(&self.topology, &self.request);
        let mut rows: BTreeMap<Key, ChangedRow> = BTreeMap::new();
        let mut bytes = 0;
        'log: for log_row in &log_rows {
            self.has_gap |= !log_row.continues_from(self.position);
            for (position, (key, logged)) in log_row.entries_after(self.position) {
                if bytes >= max_bytes || !may_return_rows {
                    break 'log;
                }
                self.position = position;
                let is_included =
                    rows.get(key).is_some_and(|row| row.version >= logged.row_version());
                if is_included || !self.request.target.selection.contains(key) {
                    continue;
                }
                bytes += key.as_bytes().len() + ROW_OVERHEAD_BYTES;
                match self.read_logged_key(store, key, logged) {
                    Ok(Some(row)) => {
                        bytes += row.record.as_ref().map_or(0, RowData::value_len);
                        rows.insert(key.clone(), row);
                    }
                    Ok(None) => {}
                    Err(error) if error.is_corruption() => self.has_gap = true,
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(rows.into_values().collect())
    }

    /// Returns the row to deliver for a log entry, or `None` if the entry is skipped.
    fn read_logged_key(
        &self,
        store: &Store,
        key: &Key,
        logged: &RowData,
    ) -> Result<Option<ChangedRow>, StoreError> {
        let partition = self.topology.ring.partition_of(key);
        let floor = self.topology.reap_floor(partition);
        let Some(permit) = self.permits.get(&partition) else { return Ok(None) };
        let Some(record) = store.read(permit.location_for(&[Operation::Feed]), key)? else {
            let mark = self.request.marks.get(&partition).copied().unwrap_or_default();
            let reaped =
                ChangedRow { key: key.clone(), version: logged.row_version(), record: None };
            return Ok(is_undelivered_delete(logged, floor, mark).then_some(reaped));
        };
        // A former owner may have missed a delete up to the floor.
        let is_current =
            self.holdings.contains_key(&partition) || record.latest_timestamp() > floor.at;
        Ok(is_current.then(|| ChangedRow::stored(key.clone(), record)))
    }
}

/// Returns whether the entry of a missing row must be delivered as a delete.
///
/// A row that `floor` cannot purge was dropped with its partition, or has a later entry. A row that
/// `mark` can purge has been delivered or superseded.
fn is_undelivered_delete(logged: &RowData, floor: ReapFloor, mark: Timestamp) -> bool {
    let floor_at_mark = ReapFloor { at: mark, ..floor };
    floor.can_purge_record(logged) && !floor_at_mark.can_purge_record(logged)
}

#[cfg(test)]
mod tests {
    use coterie_core::types::Version;

    use super::*;

    #[test]
    fn reaped_delete_is_delivered_only_between_the_mark_and_the_floor() {
        let floor = ReapFloor { at: Timestamp(20), ..ReapFloor::default() };
        let is_delivered = |timestamp| {
            let version = Version { timestamp: Timestamp(timestamp), ..Version::NONE };
            is_undelivered_delete(&RowData::new(version, None), floor, Timestamp(10))
        };
        assert_eq!([10, 11, 20, 21].map(is_delivered), [false, true, true, false]);
    }
}
