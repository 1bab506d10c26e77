//! The interface between the Raft drivers and the rest of the node: an inbox for each driver, and
//! the state that the drivers publish.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::lifecycle::Access;
use coterie_core::cluster::system::state::FormationProgress;
use coterie_core::kv::RequestError;
use coterie_core::load::shares::Shares;
use coterie_core::message::GroupRequest;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::cross_shard::PendingTransaction;
use coterie_core::types::{GroupId, NodeId};
use coterie_proto::v1::ReplicaReport;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot};

use crate::context::ordered_watch;
use crate::machine::pending::{GroupResult, Requester};
use crate::machine::verification::ReplicaSummary;
use crate::raft::events::{ChangedRows, CopiedPage, DriverEvent, KeyspaceCopyHandle};
use crate::raft::report::{GroupStats, GroupStatus};
use crate::raft::witnesses::Witnesses;

/// Maximum number of drivers per node. Each can have one WAL batch in flight.
pub(crate) const MAX_DRIVERS: usize = 8;

/// Maximum number of client requests queued for one driver. A request is rejected if it exceeds its
/// user's share of this limit.
pub(crate) const MAX_QUEUED_REQUESTS: usize = 8192;

/// Maximum number of peer messages queued for one driver. Further messages are dropped, which Raft
/// tolerates like any network loss.
const MAX_QUEUED_MESSAGES: usize = 65_536;

/// Returns the index of the driver that runs `group`. Driver 0 runs the system group.
///
/// Taking the group ID modulo the number of drivers would balance poorly. A group's preferred
/// leader is also chosen from its ID with a modulo, so all the groups that a node leads could end
/// up on one of its drivers. Fibonacci hashing (Knuth, "The Art of Computer Programming", vol. 3,
/// section 6.4) avoids that correlation.
pub(crate) fn driver_index_of(group: GroupId, drivers: usize) -> usize {
    // Consecutive shards of one keyspace, and the first shards of consecutive keyspaces, both get
    // consecutive numbers.
    let number = group.keyspace.0.wrapping_add(u32::from(group.shard.0));
    let hash = number.wrapping_mul(0x9e37_79b9);
    let driver = (u64::from(hash) * drivers as u64) >> 32;
    if group == GroupId::SYSTEM { 0 } else { driver as usize }
}

/// Returns whether the group's keyspace has been dropped.
pub(crate) fn is_group_dropped(group: GroupId, state: &SystemState) -> bool {
    group != GroupId::SYSTEM && state.is_keyspace_dropped(group.keyspace)
}

/// The reason with which a node rejects requests while it knows that its permissions are outdated.
pub(crate) const OUTDATED_PERMISSIONS_REASON: &str = "this node cannot store the current \
     permissions, because its disk is full or has failed; connect to another node";

/// Routes events to the drivers, and exposes the system state and the known leaders.
#[derive(Default)]
pub(crate) struct RaftGateway {
    /// The inbox of each driver, by driver index.
    inboxes: Vec<DriverInbox>,
    system: ordered_watch::Sender<Option<Arc<SystemState>>>,
    /// Whether authentication is enabled. It is `true` until the system state is known. The flag is
    /// cached here so that requests need not load the system state when authentication is disabled.
    auth_enabled: AtomicBool,
    /// The revision of the latest system state with new permissions that this node has seen while
    /// it could not write to its disk, or zero.
    required_revision: AtomicU64,
    /// Whether this node has had all permissions of another member at some time since it started.
    pub(crate) has_compared_permissions: AtomicBool,
    /// Whether the cluster has reached its expected size. A copy of a fact in the system state,
    /// because every request checks it.
    has_formed: AtomicBool,
    leaders: RwLock<BTreeMap<GroupId, NodeId>>,
    /// Notified when the known leader of any group changes.
    leader_changed: Notify,
    /// The groups that this node leads. For these groups, reports from peers about who the leader
    /// is are ignored.
    led: RwLock<BTreeSet<GroupId>>,
    pub(crate) witnesses: Arc<Witnesses>,
}

/// The event queue of one driver, and its latest statistics.
#[derive(Default)]
pub(crate) struct DriverInbox {
    queue: Mutex<InboxQueue>,
    /// Notified when the queue becomes non-empty.
    pub(crate) wake: Notify,
    pub(crate) stats: RwLock<GroupStats>,
    /// The tick at which the driver last ran.
    pub(crate) last_tick: AtomicU64,
}

/// The queued events of one driver, with the counters that enforce the queue limits.
#[derive(Default)]
struct InboxQueue {
    events: Vec<DriverEvent>,
    requests: Shares,
    messages: usize,
    closed: bool,
}

impl RaftGateway {
    /// Creates a gateway for the given number of drivers, which must be at least one.
    pub(crate) fn new(system: Option<Arc<SystemState>>, drivers: usize) -> RaftGateway {
        let inboxes = (0..drivers).map(|_| DriverInbox::default()).collect();
        let gateway =
            RaftGateway { inboxes, auth_enabled: AtomicBool::new(true), ..RaftGateway::default() };
        if let Some(state) = system {
            gateway.publish_system_state(state);
        }
        gateway
    }

    pub(crate) fn driver_count(&self) -> usize {
        self.inboxes.len()
    }

    pub(crate) fn inbox(&self, driver: usize) -> &DriverInbox {
        &self.inboxes[driver]
    }

    /// Publishes a new system state to the rest of the node, including the other drivers.
    pub(crate) fn publish_system_state(&self, state: Arc<SystemState>) {
        self.auth_enabled.store(state.access().is_enforced(), Ordering::Relaxed);
        self.has_formed.store(state.formation_progress().is_none(), Ordering::Relaxed);
        self.leaders.write().retain(|group, _| !is_group_dropped(*group, &state));
        self.system.send(Some(state));
        for inbox in self.inboxes.iter().skip(1) {
            let _gone = inbox.try_push(DriverEvent::SystemStateChanged);
        }
    }

    /// Returns the system state if authentication is enabled.
    pub(crate) fn system_state_if_auth_enabled(&self) -> Option<Arc<SystemState>> {
        self.requires_auth().then(|| self.durable_system_state())?
    }

    /// Returns the size of the cluster if it is new and still waits for its expected nodes.
    pub(crate) fn formation_progress(&self) -> Option<FormationProgress> {
        if self.has_formed.load(Ordering::Relaxed) {
            return None;
        }
        self.durable_system_state()?.formation_progress()
    }

    pub(crate) fn requires_auth(&self) -> bool {
        self.auth_enabled.load(Ordering::Relaxed)
    }

    /// Makes [`Self::check_permissions_not_outdated`] fail until `committed` or a later state is
    /// published, if `committed` enforces permissions that this node does not have.
    pub(crate) fn require_permissions_of(&self, committed: &SystemState) {
        let Some(state) = self.durable_system_state() else { return };
        if committed.access().is_enforced() && !state.includes_access_changes_of(committed) {
            self.required_revision.fetch_max(committed.revision(), Ordering::Relaxed);
        }
    }

    /// Fails while this node knows of newer permissions that it has been unable to store.
    pub(crate) fn check_permissions_not_outdated(&self) -> Result<(), RequestError> {
        let required = self.required_revision.load(Ordering::Relaxed);
        if required > 0 && self.durable_system_state().is_some_and(|it| it.revision() < required) {
            return Err(RequestError::not_serving(OUTDATED_PERMISSIONS_REASON));
        }
        Ok(())
    }

    /// Returns the latest system state (the cluster metadata replicated by the system Raft group)
    /// that is durable on this node.
    pub(crate) fn durable_system_state(&self) -> Option<Arc<SystemState>> {
        self.system.borrow().clone()
    }

    /// Returns the number of voters that `group` is known to have, or `None` if it is not placed.
    pub(crate) fn guaranteed_voters(&self, group: GroupId) -> Option<u32> {
        Some(self.system.borrow().as_ref()?.groups().get(&group)?.guaranteed_voters())
    }

    /// Returns whether this node knows that the group's keyspace has been dropped.
    pub(crate) fn is_group_dropped(&self, group: GroupId) -> bool {
        self.durable_system_state().is_some_and(|state| is_group_dropped(group, &state))
    }

    /// Returns the name of a group for messages to users, such as `orders/3`.
    pub(crate) fn group_name(&self, group: GroupId) -> String {
        let state = self.durable_system_state();
        state.map_or_else(|| group.to_string(), |state| state.group_name(group))
    }

    /// Returns the error for a request that `group` has rejected because it has the access `level`.
    pub(crate) fn restriction_error(&self, group: GroupId, level: Access) -> RequestError {
        let state = self.durable_system_state();
        let keyspace = state.as_ref().and_then(|state| state.keyspace(group.keyspace));
        let name = keyspace.map_or_else(|| group.to_string(), |it| it.public_name().to_owned());
        match level {
            Access::Sealed => RequestError::KeyspaceRestoring { name },
            Access::Open | Access::ReadOnly => RequestError::ReadOnly { name },
        }
    }

    /// Checks that the cluster's active protocol version is at least `required`, the version that a
    /// feature needs. If it is not, the feature is rejected: members that still run the previous
    /// binary might be unable to decode the feature's Raft log entries.
    pub(crate) fn check_protocol_version(
        &self,
        required: ProtocolVersion,
    ) -> Result<(), RequestError> {
        let active =
            self.durable_system_state().map_or(ProtocolVersion::OLDEST, |state| state.version());
        if required <= active {
            return Ok(());
        }
        let reason = format!(
            "this feature requires protocol version {required}, but the cluster uses version \
             {active}; run `coterie status` to see what the upgrade is waiting for"
        );
        Err(RequestError::Rejected { reason })
    }

    /// Subscribes to changes of the system state.
    pub(crate) fn subscribe_to_system_state(
        &self,
    ) -> ordered_watch::Receiver<Option<Arc<SystemState>>> {
        self.system.subscribe()
    }

    /// Wakes all subscribers to the system state without changing that state. Call this after a
    /// change to this node's deny list, so that the subscribers recheck permissions.
    pub(crate) fn notify_system_state_subscribers(&self) {
        self.system.mark_changed();
    }

    /// Returns the last known leader of a group.
    pub(crate) fn known_leader_of(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.read().get(&group).copied()
    }

    /// Returns whether this node's own replica leads `group`.
    pub(crate) fn is_led_locally(&self, group: GroupId) -> bool {
        self.led.read().contains(&group)
    }

    /// Waits until the group has a known leader other than `known_leader`.
    pub(crate) async fn wait_for_new_leader(
        &self,
        group: GroupId,
        known_leader: Option<NodeId>,
    ) -> NodeId {
        loop {
            // Register before checking, so that no notification is missed.
            let notified = self.leader_changed.notified();
            match self.known_leader_of(group) {
                Some(leader) if Some(leader) != known_leader => return leader,
                _ => notified.await,
            }
        }
    }

    /// Returns the combined statistics of all drivers. They are at most half a second old.
    pub(crate) fn stats(&self) -> GroupStats {
        let mut all = GroupStats::default();
        self.inboxes.iter().for_each(|inbox| all.merge(&inbox.stats.read()));
        all
    }

    /// Records the leader of `group` as reported by this node's own replica of the group.
    pub(crate) fn publish_leader(&self, group: GroupId, leader: Option<NodeId>, local_id: NodeId) {
        let mut led = self.led.write();
        match leader == Some(local_id) {
            true => led.insert(group),
            false => led.remove(&group),
        };
        drop(led);
        self.set_leader(group, leader);
    }

    /// Records the leader of `group` as reported by another node. The report is ignored while this
    /// node leads the group, because the report may be outdated.
    pub(crate) fn record_leader_hint(&self, group: GroupId, leader: Option<NodeId>) {
        if !self.led.read().contains(&group) {
            self.set_leader(group, leader);
        }
    }

    fn set_leader(&self, group: GroupId, leader: Option<NodeId>) {
        let mut leaders = self.leaders.write();
        let previous = match leader {
            Some(leader) => leaders.insert(group, leader),
            None => leaders.remove(&group),
        };
        drop(leaders);
        if previous != leader {
            self.leader_changed.notify_waiters();
        }
    }

    /// Queues a request for the local replica of a group, and returns a future for the response.
    pub(crate) fn request_local_replica(
        &self,
        group: GroupId,
        request: GroupRequest,
    ) -> impl Future<Output = GroupResult> + use<> {
        let (sender, receiver) = oneshot::channel();
        let event = DriverEvent::Request(group, request, Requester::Local(sender), None);
        let queued = self.try_push_event(event);
        async move {
            queued?;
            // A dropped sender means that the driver exited while the request was queued or in
            // progress.
            receiver.await.unwrap_or(Err(ForwardRejection::Unknown))
        }
    }

    /// Transfers leadership of a group to another node.
    ///
    /// # Errors
    /// Returns [`RequestError::Rejected`] if the transfer is not possible, or
    /// [`RequestError::NoLeader`] if it failed for a temporary reason and a retry may succeed.
    pub(crate) async fn transfer_leadership(
        &self,
        group: GroupId,
        to: NodeId,
    ) -> Result<(), RequestError> {
        let (sender, receiver) = oneshot::channel();
        self.push_event(DriverEvent::Transfer(group, to, sender));
        let reason = || "the contacted node is shutting down; retry on another node".to_owned();
        let stopped = || RequestError::NoLeader { group: self.group_name(group), reason: reason() };
        receiver.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Starts transferring the leadership of some of this node's groups to other nodes. Returns how
    /// many groups this node still leads, counting only those that another node could lead.
    pub(crate) async fn drain_leadership(&self) -> usize {
        self.query_drivers(DriverEvent::Drain).await.into_iter().sum()
    }

    /// Starts copying the rows of a keyspace from a group that this node leads. The driver tracks
    /// the rows that change from now on.
    pub(crate) async fn start_keyspace_copy(
        &self,
        group: GroupId,
    ) -> Result<KeyspaceCopyHandle, ForwardRejection> {
        let (sender, receiver) = oneshot::channel();
        self.try_push_event(DriverEvent::StartCopy(group, sender))?;
        receiver.await.unwrap_or(Err(ForwardRejection::NotServing))
    }

    /// Adds a page to the digest of a copy. Fails if the copy is no longer valid.
    pub(crate) async fn add_copied_page(&self, page: CopiedPage) -> Result<(), ForwardRejection> {
        let (sender, receiver) = oneshot::channel();
        self.push_event(DriverEvent::CopiedPage(Box::new(page), sender));
        receiver.await.unwrap_or(Err(ForwardRejection::NotServing))
    }

    pub(crate) async fn take_changed_rows(
        &self,
        copy: &KeyspaceCopyHandle,
    ) -> Result<ChangedRows, ForwardRejection> {
        let (sender, receiver) = oneshot::channel();
        self.try_push_event(DriverEvent::TakeChanges(copy.group, copy.id, sender))?;
        receiver.await.unwrap_or(Err(ForwardRejection::NotServing))
    }

    pub(crate) async fn group_statuses(&self) -> Vec<GroupStatus> {
        let mut groups = self.query_drivers(DriverEvent::Report).await.concat();
        groups.sort_by_key(|status| status.group);
        groups
    }

    /// Returns whether each local replica has caught up, and the progress of its followers.
    pub(crate) async fn replica_reports(&self) -> Vec<ReplicaReport> {
        self.query_drivers(DriverEvent::ReportReplicas).await.into_iter().flatten().collect()
    }

    /// Returns a summary of each local replica of a strong keyspace's shard.
    pub(crate) async fn replica_summaries(&self) -> Vec<ReplicaSummary> {
        self.query_drivers(DriverEvent::Summarize).await.concat()
    }

    /// Returns the transactions across shards of each group that this node leads and that has any.
    pub(crate) async fn pending_transactions(&self) -> Vec<(GroupId, Vec<PendingTransaction>)> {
        self.query_drivers(DriverEvent::ListTransactions).await.into_iter().flatten().collect()
    }

    /// Sends a request to all drivers concurrently and collects the replies. Drivers that have
    /// exited are skipped.
    async fn query_drivers<T>(&self, make_event: fn(oneshot::Sender<T>) -> DriverEvent) -> Vec<T> {
        let mut receivers = Vec::new();
        let mut replies = Vec::<T>::new();
        for inbox in &self.inboxes {
            let (sender, receiver) = oneshot::channel();
            let _gone = inbox.try_push(make_event(sender));
            receivers.push(receiver);
        }
        for receiver in receivers {
            replies.extend(receiver.await);
        }
        replies
    }

    /// Notifies all drivers that the connection to `node` was lost, and that messages in flight on
    /// it may have been lost too.
    pub(crate) fn on_disconnected(&self, node: NodeId) {
        for inbox in &self.inboxes {
            let _gone = inbox.try_push(DriverEvent::Disconnected(node));
        }
    }

    /// Notifies all drivers that `node` has stopped responding.
    pub(crate) fn on_suspected(&self, node: NodeId) {
        for inbox in &self.inboxes {
            let _gone = inbox.try_push(DriverEvent::Suspected(node));
        }
    }

    /// Queues an event for its group's driver. The event is dropped if the queue is full or the
    /// driver has exited.
    pub(crate) fn push_event(&self, event: DriverEvent) {
        if self.try_push_event(event) == Err(ForwardRejection::Overloaded) {
            tracing::debug!("Raft driver queue is full; dropped a message");
        }
    }

    /// Queues an event for its group's driver. Fails if the queue limit for that kind of event is
    /// reached or the driver has exited.
    pub(crate) fn try_push_event(&self, event: DriverEvent) -> Result<(), ForwardRejection> {
        self.inboxes[driver_index_of(event.group(), self.inboxes.len())].try_push(event)
    }
}

impl DriverInbox {
    fn try_push(&self, event: DriverEvent) -> Result<(), ForwardRejection> {
        let mut queue = self.queue.lock();
        if queue.closed {
            return Err(ForwardRejection::NotServing);
        }
        match &event {
            DriverEvent::Request(_, request, ..) => {
                let user = request.user();
                if !queue.requests.allows(user, 1, MAX_QUEUED_REQUESTS) {
                    return Err(ForwardRejection::Overloaded);
                }
                queue.requests.add(user, 1);
            }
            DriverEvent::Message(..)
            | DriverEvent::Snapshot(..)
            | DriverEvent::NodeHeartbeat(..) => {
                if queue.messages >= MAX_QUEUED_MESSAGES {
                    return Err(ForwardRejection::Overloaded);
                }
                queue.messages += 1;
            }
            _ => {}
        }
        let was_empty = queue.events.is_empty();
        queue.events.push(event);
        drop(queue);
        if was_empty {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Takes all queued events. `spare` must be empty, and receives the events that follow, so that
    /// the driver can reuse two buffers in turn.
    pub(crate) fn take_events(&self, spare: Vec<DriverEvent>) -> Vec<DriverEvent> {
        debug_assert!(spare.is_empty(), "invariant: the spare buffer has no events");
        let mut queue = self.queue.lock();
        queue.requests = Shares::default();
        queue.messages = 0;
        std::mem::replace(&mut queue.events, spare)
    }

    /// Drops all queued events and rejects new ones. Called when the driver exits.
    pub(crate) fn close(&self) {
        self.queue.lock().closed = true;
        drop(self.take_events(Vec::new()));
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use coterie_core::load::shares::UserId;
    use coterie_core::message::RequestId;
    use coterie_core::shard::expiry::ExpiryScanEvent;
    use coterie_core::types::KeyspaceId;

    use super::*;

    #[test]
    fn one_user_cannot_fill_the_inbox() {
        let gateway = RaftGateway::new(None, 1);
        let is_accepted = |request| {
            let requester = Requester::Peer(NodeId(1), RequestId(1));
            let event = DriverEvent::Request(GroupId::for_test(0), request, requester, None);
            gateway.try_push_event(event).is_ok()
        };
        let fill = |user| {
            let proposal = || GroupRequest::Propose(Bytes::new(), user);
            (0..MAX_QUEUED_REQUESTS).filter(|_| is_accepted(proposal())).count()
        };
        assert_eq!(fill(UserId(1)), MAX_QUEUED_REQUESTS / 4 * 3);
        assert_eq!(fill(UserId(2)), MAX_QUEUED_REQUESTS / 16 * 3);
        assert!(is_accepted(GroupRequest::Cancel(RequestId(1))));
        drop(gateway.inbox(0).take_events(Vec::new()));
        assert_eq!(fill(UserId::ANONYMOUS), MAX_QUEUED_REQUESTS);
    }

    #[test]
    fn groups_led_by_one_node_are_spread_across_all_drivers() {
        for (drivers, nodes) in (1..=MAX_DRIVERS)
            .flat_map(|driver_count| (1..=7).map(move |node_count| (driver_count, node_count)))
        {
            let mut led = vec![0; drivers];
            for group in (0..256).step_by(nodes) {
                led[driver_index_of(GroupId::for_test(group), drivers)] += 1;
            }
            let fair = 256 / nodes / drivers;
            let is_fair = |count: &usize| (fair / 2..=2 * fair).contains(count);
            assert!(led.iter().all(is_fair), "{drivers} drivers, {nodes} nodes: {led:?}");
        }
    }

    #[test]
    fn one_shard_keyspaces_are_spread_across_all_drivers() {
        let mut counts = [0; MAX_DRIVERS];
        for keyspace in 1..=400 {
            let group = GroupId { keyspace: KeyspaceId(keyspace), ..GroupId::for_test(0) };
            counts[driver_index_of(group, MAX_DRIVERS)] += 1;
        }
        assert!(counts.iter().all(|count| (45..=55).contains(count)), "{counts:?}");
    }

    #[tokio::test]
    async fn events_are_routed_by_group_and_drain_request_reaches_running_drivers() {
        let group = GroupId::for_test(0);
        let gateway = RaftGateway::new(None, 3);
        gateway.push_event(DriverEvent::RecoverSystem);
        gateway.push_event(DriverEvent::ExpiryScan(group, ExpiryScanEvent::Started));
        let group_driver = driver_index_of(group, 3);
        let waiting = |driver: usize| gateway.inbox(driver).take_events(Vec::new()).len();
        assert_ne!(group_driver, 0);
        assert_eq!((waiting(0), waiting(group_driver), waiting(3 - group_driver)), (1, 1, 0));
        gateway.inbox(group_driver).close();
        let drivers = async {
            for driver in 0..3 {
                for event in gateway.inbox(driver).take_events(Vec::new()) {
                    let DriverEvent::Drain(reply) = event else {
                        panic!("only drain events are queued")
                    };
                    reply.send(1).unwrap();
                }
            }
        };
        let (remaining, ()) = tokio::join!(gateway.drain_leadership(), drivers);
        assert_eq!(remaining, 2);
    }

    #[tokio::test]
    async fn wait_for_new_leader_returns_when_leader_changes() {
        let [previous, next, local_id] = [1, 2, 3].map(NodeId);
        let group = GroupId::for_test(1);
        let gateway = RaftGateway::new(None, 1);
        gateway.publish_leader(group, Some(previous), local_id);
        let election = async {
            gateway.publish_leader(GroupId::for_test(2), Some(next), local_id);
            tokio::task::yield_now().await;
            gateway.publish_leader(group, None, local_id);
            tokio::task::yield_now().await;
            gateway.publish_leader(group, Some(next), local_id);
        };
        let (leader, ()) =
            tokio::join!(gateway.wait_for_new_leader(group, Some(previous)), election);
        assert_eq!(leader, next);
        assert_eq!(
            gateway.wait_for_new_leader(group, Some(previous)).await,
            next,
            "the leader has already changed"
        );
    }
}
