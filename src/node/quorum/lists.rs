//! Listing of quorum keyspaces: serves pages of local partitions and coordinates quorum page reads.
//!
//! Pages are read in background tasks, so that they do not delay the handling of other messages.
//! Their concurrency and queue length are limited. Ownership of the partitions is checked both
//! before and after the read, because a ring change during the read could move rows away, and those
//! rows would be missing from the page.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::kv::{Operation, Request, RequestError, RequestOptions};
use coterie_core::listing::{ListMode, ListRange, ReplicaPage};
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::{List, ListReply, Message, ReplicaRejection, RequestId};
use coterie_core::quorum::gate::{self, Origin, Permit};
use coterie_core::quorum::listing::{
    ListEffect, ListParams, ListQuorum, MergedPage, PageRequest, PartitionQuorum,
};
use coterie_core::quorum::owners::OwnerRole;
use coterie_core::quorum::selection::WorkKind;
use coterie_core::quorum::{PrimaryReplica, has_rejection};
use coterie_core::types::{
    Key, KeyspaceId, KeyspacePartition, Moment, NodeId, PartitionId, ReplicaList,
};
use coterie_net::transport::SendError;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::Semaphore;

use crate::context::env::run_blocking;
use crate::context::slots::{NoSlot, Slot, Slots};
use crate::peers::calls::PeerCalls;
use crate::quorum::Coordinator;
use crate::quorum::list_stats::ListStats;
use crate::replica::committer::ReapedRows;
use crate::replica::ownership_check::OwnershipCheckedReplica;
use crate::topology::{AccessKind, Topology};

/// The maximum number of pages that are read concurrently.
const MAX_CONCURRENT_READS: usize = 4;

/// The maximum number of page requests that are running or queued. Further ones are rejected.
const MAX_PENDING_PAGES: usize = 256;

/// The maximum number of concurrent client list requests.
const MAX_LISTINGS: usize = 64;

/// Serves list (scan) requests in quorum keyspaces, one page at a time. As a replica, it reads
/// pages from the local store. As a coordinator, it requests pages from a read quorum and merges
/// them.
pub(crate) struct ListService {
    ownership: Arc<OwnershipCheckedReplica>,
    calls: Arc<PeerCalls>,
    read_permits: Semaphore,
    queue_permits: Arc<Semaphore>,
    listings: Slots,
    pub(crate) stats: ListStats,
}

impl ListService {
    pub(crate) fn new(
        ownership: &Arc<OwnershipCheckedReplica>,
        calls: &Arc<PeerCalls>,
    ) -> ListService {
        ListService {
            ownership: Arc::clone(ownership),
            calls: Arc::clone(calls),
            read_permits: Semaphore::new(MAX_CONCURRENT_READS),
            queue_permits: Arc::new(Semaphore::new(MAX_PENDING_PAGES)),
            listings: Slots::default(),
            stats: ListStats::default(),
        }
    }

    /// Admits a client list request.
    ///
    /// # Errors
    /// Fails if `user` has used its share of the list requests in flight.
    pub(crate) fn acquire_list_permit(&self, user: UserId) -> Result<Slot, NoSlot> {
        self.listings.acquire(user, MAX_LISTINGS)
    }

    /// Requests a page of one partition from each of `nodes`, and merges the pages into one. Fails
    /// unless all of them respond.
    pub(crate) async fn read_page_from(
        self: &Arc<Self>,
        nodes: &[NodeId],
        (keyspace, partition): KeyspacePartition,
        range: ListRange,
        mode: ListMode,
        timeout: Duration,
    ) -> Result<MergedPage, RequestError> {
        let topology = self.ownership.topology.load();
        let primaries =
            nodes.iter().map(|&node| PrimaryReplica { node, reachable: true }).collect();
        let setup = ListParams {
            partitions: vec![PartitionQuorum {
                partition,
                primaries,
                required: nodes.len() as u32,
            }],
            range,
            mode,
            partitioning: topology.ring.partitioning(),
            merge: keyspace.merge_strategy(),
            hedge_after: None,
            deadline: self.ownership.env.now() + timeout,
        };
        self.read_quorum_page(setup, keyspace, &topology).await
    }

    /// Returns whether `node` serves listings of all of `partitions`. Reads no rows.
    pub(crate) async fn probe(
        self: &Arc<Self>,
        node: NodeId,
        keyspace: KeyspaceId,
        partitions: Vec<PartitionId>,
        timeout: Duration,
    ) -> bool {
        let env = &self.ownership.env;
        let topology = self.ownership.topology.load();
        let range = ListRange { max_rows: 1, max_bytes: 1, ..ListRange::default() };
        let page = PageRequest { id: 0, node, partitions, range, mode: ListMode::Keys(Vec::new()) };
        let deadline = env.now() + timeout;
        tokio::select! { biased;
            (_, outcome) = self.request_page(page, keyspace, &topology, deadline) => {
                matches!(outcome, Some(Ok(_)))
            }
            () = env.sleep_until(deadline) => false,
        }
    }

    /// Requests a page from a read quorum of each partition, and merges the pages into one. The
    /// replicas were chosen with `topology`.
    async fn read_quorum_page(
        self: &Arc<Self>,
        setup: ListParams,
        keyspace: KeyspaceId,
        topology: &Topology,
    ) -> Result<MergedPage, RequestError> {
        let env = &self.ownership.env;
        let deadline = setup.deadline;
        let mut core = ListQuorum::new(setup, env.now());
        let mut in_flight = FuturesUnordered::new();
        loop {
            while let Some(effect) = core.poll() {
                match effect {
                    ListEffect::Respond(result) => return result,
                    ListEffect::SendRequest(page) => {
                        in_flight.push(self.request_page(page, keyspace, topology, deadline))
                    }
                }
            }
            tokio::select! { biased;
                Some((id, outcome)) = in_flight.next() => match outcome {
                    Some(Ok(page)) => core.on_page(id, page, env.now()),
                    Some(Err(rejection)) => core.on_rejection(id, rejection, env.now()),
                    None => core.on_request_lost(id, env.now()),
                },
                () = env.sleep_until(core.next_deadline()) => core.on_tick(env.now()),
            }
        }
    }

    /// Requests a page of rows from a replica. Returns the ID of `page` together with the response.
    /// The response is `None` if the replica is unreachable or disconnects.
    async fn request_page(
        self: &Arc<Self>,
        page: PageRequest,
        keyspace: KeyspaceId,
        topology: &Topology,
        deadline: Moment,
    ) -> (usize, Option<Result<ReplicaPage, ReplicaRejection>>) {
        let PageRequest { id, node, partitions, range, mode } = page;
        let (request, mut call) = self.calls.register_call(node);
        let time_left = deadline.since(self.ownership.env.now());
        let epoch = topology.epoch;
        let floors =
            partitions.iter().map(|partition| topology.agreed_floor((keyspace, *partition)).at);
        let floor = floors.max().unwrap_or_default();
        let unverified = self.ownership.unverified_sender(epoch);
        let list = List {
            request,
            keyspace,
            partitions,
            range,
            epoch,
            time_left,
            floor,
            unverified,
            mode,
        };
        let sent = if node == self.ownership.local_id {
            self.serve_page_request(node, list);
            Ok(())
        } else {
            self.calls.transport.send(node, TrafficClass::Client, Message::List(list))
        };
        let mut outcome = match sent {
            Ok(()) => match call.recv_reply().await {
                Some(Message::ListReply(reply)) => Some(reply.outcome),
                _ => None,
            },
            Err(SendError::NotConnected { .. }) => None,
            Err(SendError::QueueFull { .. }) => Some(Err(ReplicaRejection::Overloaded)),
        };
        if let Some(Ok(reply)) = &mut outcome {
            // A replica that has not learned about a floor still returns the rows that it covers.
            reply.page.rows.retain(|(key, record)| {
                let own_floor =
                    || topology.agreed_floor((keyspace, topology.ring.partition_of(key))).at;
                !(ReapedRows::up_to(floor).contains(record)
                    && ReapedRows::up_to(own_floor()).contains(record))
            });
        }
        (id, outcome)
    }

    /// Reads a page in a background task and replies to `from`. Rejects the request if the queue is
    /// full.
    pub(crate) fn serve_page_request(self: &Arc<Self>, from: NodeId, list: List) {
        let Ok(permit) = Arc::clone(&self.queue_permits).try_acquire_owned() else {
            return self.send_reply(from, list.request, Err(ReplicaRejection::Overloaded));
        };
        let lists = Arc::clone(self);
        self.ownership.tasks.spawn(async move {
            let request = list.request;
            let outcome = lists.read_page(list).await;
            drop(permit);
            lists.send_reply(from, request, outcome);
        });
    }

    /// Reads a page from the local replica.
    async fn read_page(&self, list: List) -> Result<ReplicaPage, ReplicaRejection> {
        let deadline = self.ownership.env.now() + list.time_left;
        let permit = self.read_permits.acquire().await.map_err(|_| ReplicaRejection::NotServing)?;
        // The request may have expired while it was queued.
        if self.ownership.env.now() >= deadline {
            return Err(ReplicaRejection::Expired);
        }
        let ownership = Arc::clone(&self.ownership);
        let read = move || {
            let page =
                ownership.replica.list_partition_page(&check_list(&ownership, &list)?, &list)?;
            // A partition may have moved away during the read.
            check_list(&ownership, &list).map(|_| page)
        };
        let page = run_blocking(&*self.ownership.env, read).await;
        drop(permit);
        page
    }

    fn send_reply(
        &self,
        to: NodeId,
        request: RequestId,
        outcome: Result<ReplicaPage, ReplicaRejection>,
    ) {
        let reply = Message::ListReply(ListReply { request, outcome });
        match to == self.ownership.local_id {
            true => self.calls.on_reply(to, reply),
            false => self.calls.send_reply(to, TrafficClass::Client, reply),
        }
    }
}

/// The minimum time to wait for a page before also requesting it from another replica (a hedged
/// read). The usual hedge delay is derived from single-key reads, which are much faster than page
/// reads.
const MIN_HEDGE_DELAY: Duration = Duration::from_millis(100);

/// The delay before retrying replicas that are not serving yet.
const RETRY_BACKOFF: Duration = Duration::from_millis(30);

/// The maximum number of read-repair reads per page. When a listing finds a stale replica of a key,
/// the key is read again to trigger read repair.
const MAX_REPAIR_READS: usize = 32;

/// The rows that [`Coordinator::list`] reads.
pub(crate) struct PageQuery<'p> {
    pub(crate) partitions: &'p [PartitionId],
    pub(crate) range: ListRange,
    pub(crate) mode: ListMode,
}

impl Coordinator {
    /// Lists one page of merged rows at a read quorum, including the tombstones outside of runs.
    pub(crate) async fn list(
        &self,
        lists: &Arc<ListService>,
        keyspace: KeyspaceId,
        query: PageQuery<'_>,
        options: &RequestOptions,
        deadline: Moment,
    ) -> Result<MergedPage, RequestError> {
        let PageQuery { partitions, range, mode } = query;
        let started = self.ownership.env.now();
        loop {
            let topology = self.ownership.topology.load();
            let rule = self.quorum_rule(&topology, keyspace, AccessKind::Read, options)?;
            let mut quorums = Vec::with_capacity(partitions.len());
            for partition in partitions.iter().copied() {
                let ring = rule.placement.ring_for_reads(partition);
                let mut owners = ReplicaList::new();
                self.append_missing_owners(&mut owners, &topology, ring.primaries(partition));
                for quorum in rule.quorums(ring, partition, &owners, OwnerRole::Authoritative)? {
                    let primaries = quorum.members.positions().map(|at| owners[at]).collect();
                    quorums.push(PartitionQuorum {
                        partition,
                        primaries,
                        required: quorum.required,
                    });
                }
            }
            let unavailable = quorums.iter().find(|quorum| {
                let reachable = quorum.primaries.iter().filter(|primary| primary.reachable);
                reachable.count() < quorum.required as usize
            });
            let unavailable = unavailable.map(|quorum| quorum.partition);
            let hedge_after = self.order_list_replicas(&mut quorums);
            let merge = keyspace.merge_strategy();
            let setup = ListParams {
                partitions: quorums,
                range: range.clone(),
                mode: mode.clone(),
                partitioning: topology.ring.partitioning(),
                merge,
                hedge_after,
                deadline,
            };
            let epoch = topology.epoch;
            let error = match lists.read_quorum_page(setup, keyspace, &topology).await {
                Ok(merged) => return Ok(merged),
                Err(error) => error,
            };
            let retry_at = self.ownership.env.now() + RETRY_BACKOFF;
            // A replica rejects the request with `NotServing` if it has not learned about the
            // keyspace or the ring yet, so retry after a short delay.
            if has_rejection(&error, ReplicaRejection::NotServing) && retry_at < deadline {
                self.ownership.env.sleep_until(retry_at).await;
            } else {
                let error = match unavailable {
                    Some(partition) => {
                        let access = AccessKind::Read;
                        self.with_unreachable_replicas(error, keyspace, partition, access, options)
                    }
                    None => error,
                };
                self.wait_for_newer_ring(error, epoch, started, deadline).await?;
            }
        }
    }

    /// Sorts the replicas of every partition by one ranking of the nodes, nearest first, so that few
    /// nodes are contacted. Returns the hedge delay, or `None` if there is no spare replica.
    fn order_list_replicas(&self, quorums: &mut [PartitionQuorum]) -> Option<Duration> {
        let mut nodes = Vec::new();
        for primary in quorums.iter().flat_map(|quorum| &quorum.primaries) {
            if !nodes.contains(primary) {
                nodes.push(*primary);
            }
        }
        let required = quorums.iter().map(|quorum| quorum.required).min()?;
        let now = self.ownership.env.now();
        let hedge_after = self.selector.lock().order_for_read(&mut nodes, required, now);
        for quorum in quorums.iter_mut() {
            quorum.primaries.sort_by_key(|primary| nodes.iter().position(|node| node == primary));
        }
        let contacted = quorums.iter().flat_map(|quorum| {
            let reachable = quorum.primaries.iter().filter(|primary| primary.reachable);
            reachable.take(quorum.required as usize).map(|primary| primary.node)
        });
        let network_delay = self.selector.lock().latencies(WorkKind::Read).network_delay(contacted);
        hedge_after.map(|after| after.max(MIN_HEDGE_DELAY + network_delay))
    }

    /// Reads `keys` so that read repair updates the stale replicas found by a listing. Reads at
    /// most `MAX_REPAIR_READS` keys, and stops early if admission control is not admitting repair
    /// traffic.
    pub(crate) async fn repair_keys(
        &self,
        keyspace: KeyspaceId,
        keys: BTreeSet<Key>,
        options: &RequestOptions,
    ) {
        for key in keys.into_iter().take(MAX_REPAIR_READS) {
            if !self.ownership.replica.admission.may_start_work(TrafficClass::Repair) {
                return;
            }
            let operation = Operation::Get { one: false };
            let request = Request { key, operation, options: options.clone() };
            let timeout = self.request_timeout(options.timeout);
            // Ignore errors. The next listing or read finds the stale key again.
            let _read = self.serve_request(keyspace, &request, timeout).await;
        }
    }
}

/// Passes each partition of a listing through the gate.
fn check_list(
    ownership: &OwnershipCheckedReplica,
    list: &List,
) -> Result<Vec<Permit>, ReplicaRejection> {
    let List { keyspace, epoch, floor, unverified: sender, .. } = *list;
    if list.partitions.is_empty() {
        return Err(ReplicaRejection::NotServing);
    }
    // Every listing of a client starts in this mode, and no backup uses it.
    let is_client = matches!(list.mode, ListMode::SkipRuns { .. });
    let origin = if is_client { Origin::Client } else { Origin::Internal };
    let check = |partition: &PartitionId| {
        let request =
            gate::Request::new(gate::Operation::List, origin, (keyspace, *partition), epoch);
        ownership.check(&gate::Request { floor, sender, ..request })
    };
    list.partitions.iter().map(check).collect()
}
