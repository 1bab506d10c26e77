//! The door to the drivers: what waits for each, and what they show to the rest of the node.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, oneshot, watch};

use crate::node::raft::fetching::Fetched;
use crate::node::raft::outgoing::{Changes, RowCopy};
use crate::node::raft::report::{Census, GroupStatus};
use crate::node::raft::waiting::{Answer, Asker};
use crate::protocol::compatibility::ProtocolVersion;
use crate::protocol::group::ends::Search;
use crate::protocol::kv::RequestError;
use crate::protocol::message::{
    Ask, ForwardRefusal, GroupMessage, ScanPage, SnapshotChunk, SnapshotReply,
};
use crate::protocol::system::SystemState;
use crate::storage::store::StoreError;
use crate::types::{GroupId, KeyspaceId, NodeId, ReplicaId};

/// Drivers that a node has at most: each has its own batch on the way to the log.
pub(super) const DRIVERS_MAX: usize = 8;

/// Questions of clients that may wait for a driver; beyond that they are refused.
pub(crate) const QUESTIONS_MAX: usize = 8192;

/// Messages of peers that may wait for a driver; beyond that they are dropped, as on any network.
const MESSAGES_MAX: usize = 65_536;

pub(crate) enum Event {
    /// A replica of another node says something.
    Message(NodeId, GroupMessage),
    Snapshot(NodeId, SnapshotChunk),
    /// A peer says what became of a snapshot's rows.
    SnapshotReply(SnapshotReply),
    Ask(GroupId, Ask, Asker),
    Disconnected(NodeId),
    /// The system group has given this node's replica of it a number.
    HostSystem(ReplicaId),
    /// The system group has decided something, which is durable here. Its own driver knows before.
    SystemDecided,
    /// The system group has lost its majority for good, and goes on with what this node has.
    RecoverSystem,
    Transfer(GroupId, NodeId, oneshot::Sender<Result<(), RequestError>>),
    /// This node is drained: others are to lead its groups.
    Drain(oneshot::Sender<usize>),
    /// Something that a group needs has come from the disk.
    Fetched(Box<Fetched>),
    /// Rows for the snapshot that a replica is sent have come from the disk, for that transfer.
    Page((GroupId, ReplicaId), u64, Result<ScanPage, StoreError>),
    /// A task copies the rows of a keyspace.
    BeginCopy(GroupId, KeyspaceId, oneshot::Sender<Result<RowCopy, ForwardRefusal>>),
    /// The task of that copy wants the rows that have changed since.
    TakeChanges(GroupId, u64, oneshot::Sender<Result<Changes, ForwardRefusal>>),
    /// A task searches the store for values of a group that end.
    Ends(GroupId, Search),
    Report(oneshot::Sender<Vec<GroupStatus>>),
}

impl Event {
    /// The group whose driver takes it, unless every driver is told.
    fn group(&self) -> GroupId {
        match self {
            Event::Message(_, message) => message.group,
            Event::Snapshot(_, chunk) => chunk.group,
            Event::SnapshotReply(reply) => reply.group,
            Event::Fetched(fetched) => fetched.group,
            Event::Page((group, _), ..)
            | Event::Ask(group, ..)
            | Event::Transfer(group, ..)
            | Event::BeginCopy(group, ..)
            | Event::TakeChanges(group, ..)
            | Event::Ends(group, _) => *group,
            Event::HostSystem(_)
            | Event::RecoverSystem
            | Event::SystemDecided
            | Event::Disconnected(_)
            | Event::Drain(_)
            | Event::Report(_) => GroupId::SYSTEM,
        }
    }
}

/// The number of the driver that has a group, of so many. The first has the system group.
///
/// The remainder of the group's number would not do: it chooses the preferred leader, so that one
/// driver could have all groups that its node leads. Fibonacci hashing (Knuth, "The Art of Computer
/// Programming", vol. 3, section 6.4) spreads these, too.
pub(super) fn driver_of(group: GroupId, drivers: usize) -> usize {
    let hash = u32::from(group.0).wrapping_mul(0x9e37_79b9);
    let driver = (u64::from(hash) * drivers as u64) >> 32;
    if group == GroupId::SYSTEM { 0 } else { driver as usize }
}

#[derive(Default)]
pub(crate) struct Gateway {
    /// One for each driver, by its number.
    inboxes: Vec<Inbox>,
    system: watch::Sender<Option<Arc<SystemState>>>,
    /// Whether rights are checked, as they may be before the state is known. Requests of open
    /// clusters need not look further.
    guarded: AtomicBool,
    leaders: RwLock<BTreeMap<GroupId, NodeId>>,
    /// Told when another node leads a group than before, as far as this node knows.
    leader_news: Notify,
    /// The groups that this node leads: what others say of them does not count.
    led: RwLock<BTreeSet<GroupId>>,
}

/// The events that wait for one driver, and its latest census.
#[derive(Default)]
pub(super) struct Inbox {
    queue: Mutex<Queue>,
    /// Told when something was queued since the queue was last taken.
    pub(super) wake: Notify,
    pub(super) census: RwLock<Census>,
}

#[derive(Default)]
struct Queue {
    events: VecDeque<Event>,
    questions: usize,
    messages: usize,
    closed: bool,
}

impl Gateway {
    /// A gateway to so many drivers, at least one.
    pub(crate) fn new(system: Option<Arc<SystemState>>, drivers: usize) -> Gateway {
        let inboxes = (0..drivers).map(|_| Inbox::default()).collect();
        let gateway = Gateway { inboxes, guarded: AtomicBool::new(true), ..Gateway::default() };
        if let Some(state) = system {
            gateway.show_system(state);
        }
        gateway
    }

    pub(super) fn drivers(&self) -> usize {
        self.inboxes.len()
    }

    pub(super) fn inbox(&self, driver: usize) -> &Inbox {
        &self.inboxes[driver]
    }

    /// Shows the rest of the node what the system group has decided, the other drivers included.
    pub(super) fn show_system(&self, state: Arc<SystemState>) {
        self.guarded.store(state.access().is_enforced(), Ordering::Relaxed);
        self.system.send_replace(Some(state));
        for inbox in self.inboxes.iter().skip(1) {
            let _gone = inbox.offer(Event::SystemDecided);
        }
    }

    /// The system group's decisions, if callers need rights.
    pub(crate) fn guarded(&self) -> Option<Arc<SystemState>> {
        self.is_guarded().then(|| self.system())?
    }

    pub(crate) fn is_guarded(&self) -> bool {
        self.guarded.load(Ordering::Relaxed)
    }

    /// The state that the system group has decided, as far as this node has heard.
    pub(crate) fn system(&self) -> Option<Arc<SystemState>> {
        self.system.borrow().clone()
    }

    /// Refuses what members with the earlier program do not know, such as entries that they could
    /// not read in their logs.
    pub(crate) fn check_version(&self, since: ProtocolVersion) -> Result<(), RequestError> {
        let used = self.system().map_or(ProtocolVersion::OLDEST, |state| state.version());
        if since <= used {
            return Ok(());
        }
        let reason = format!(
            "it needs protocol {since}, and the cluster uses {used}: `coterie status` says what \
             the upgrade waits for"
        );
        Err(RequestError::Rejected { reason })
    }

    /// Wakes whoever follows what the system group decides.
    pub(crate) fn follow_system(&self) -> watch::Receiver<Option<Arc<SystemState>>> {
        self.system.subscribe()
    }

    /// Has those who follow the system group look again although it has decided nothing, as when
    /// this node serves others than before.
    pub(crate) fn rouse(&self) {
        self.system.send_modify(|_| {});
    }

    /// The node that leads a group, as far as this node knows.
    pub(crate) fn leader(&self, group: GroupId) -> Option<NodeId> {
        self.leaders.read().get(&group).copied()
    }

    /// Waits until this node hears that another one leads a group than the one that it `knew`.
    pub(crate) async fn next_leader(&self, group: GroupId, knew: Option<NodeId>) -> NodeId {
        loop {
            // From before the look, so that no news is missed.
            let news = self.leader_news.notified();
            match self.leader(group) {
                Some(leader) if Some(leader) != knew => return leader,
                _ => news.await,
            }
        }
    }

    pub(crate) fn leaders(&self) -> BTreeMap<GroupId, NodeId> {
        self.leaders.read().clone()
    }

    /// Facts about this node's groups that metrics do not tell, half a second old at most.
    pub(crate) fn census(&self) -> Census {
        let mut all = Census::default();
        self.inboxes.iter().for_each(|inbox| all.add(&inbox.census.read()));
        all
    }

    /// Learns from this node's own replica who leads a group.
    pub(super) fn publish_leader(&self, group: GroupId, leader: Option<NodeId>, own: NodeId) {
        let mut led = self.led.write();
        match leader == Some(own) {
            true => led.insert(group),
            false => led.remove(&group),
        };
        drop(led);
        self.set_leader(group, leader);
    }

    /// Learns from another node who leads a group. It may answer late, when this node leads.
    pub(crate) fn note_leader(&self, group: GroupId, leader: Option<NodeId>) {
        if !self.led.read().contains(&group) {
            self.set_leader(group, leader);
        }
    }

    fn set_leader(&self, group: GroupId, leader: Option<NodeId>) {
        let mut leaders = self.leaders.write();
        let before = match leader {
            Some(leader) => leaders.insert(group, leader),
            None => leaders.remove(&group),
        };
        drop(leaders);
        if before != leader {
            self.leader_news.notify_waiters();
        }
    }

    /// Asks this node's own replica of a group.
    pub(crate) async fn ask(&self, group: GroupId, ask: Ask) -> Answer {
        let (sender, receiver) = oneshot::channel();
        self.offer(Event::Ask(group, ask, Asker::Own(sender)))?;
        // Without an answer the driver has ended with the question in its queue or under way.
        receiver.await.unwrap_or(Err(ForwardRefusal::Unknown))
    }

    /// Hands leadership of a group to another node.
    ///
    /// # Errors
    /// [`RequestError::Rejected`], or [`RequestError::NoLeader`] when it may work later.
    pub(crate) async fn transfer(&self, group: GroupId, to: NodeId) -> Result<(), RequestError> {
        let (sender, receiver) = oneshot::channel();
        self.push(Event::Transfer(group, to, sender));
        let reason = || "the node is stopping".to_owned();
        receiver.await.unwrap_or_else(|_| Err(RequestError::NoLeader { group, reason: reason() }))
    }

    /// Hands on leaders of this node, some at once; how many it had that other nodes can take.
    pub(crate) async fn drain(&self) -> usize {
        self.ask_drivers(Event::Drain).await.into_iter().sum()
    }

    /// Begins to copy the rows of a keyspace from a group that this node leads: those that change
    /// from now on are noted.
    pub(crate) async fn begin_copy(
        &self,
        group: GroupId,
        keyspace: KeyspaceId,
    ) -> Result<RowCopy, ForwardRefusal> {
        let (sender, receiver) = oneshot::channel();
        self.offer(Event::BeginCopy(group, keyspace, sender))?;
        receiver.await.unwrap_or(Err(ForwardRefusal::NotServing))
    }

    pub(crate) async fn take_changes(&self, copy: &RowCopy) -> Result<Changes, ForwardRefusal> {
        let (sender, receiver) = oneshot::channel();
        self.offer(Event::TakeChanges(copy.group, copy.number, sender))?;
        receiver.await.unwrap_or(Err(ForwardRefusal::NotServing))
    }

    pub(crate) async fn report(&self) -> Vec<GroupStatus> {
        let mut groups = self.ask_drivers(Event::Report).await.concat();
        groups.sort_by_key(|status| status.group);
        groups
    }

    /// Asks all drivers at once. One that has ended has no groups, and no answer.
    async fn ask_drivers<T>(&self, ask: fn(oneshot::Sender<T>) -> Event) -> Vec<T> {
        let mut asked = Vec::new();
        let mut answers = Vec::<T>::new();
        for inbox in &self.inboxes {
            let (sender, receiver) = oneshot::channel();
            let _gone = inbox.offer(ask(sender));
            asked.push(receiver);
        }
        for receiver in asked {
            answers.extend(receiver.await);
        }
        answers
    }

    /// A stream to a node broke: every driver may have had something under way.
    pub(crate) fn on_disconnected(&self, node: NodeId) {
        for inbox in &self.inboxes {
            let _gone = inbox.offer(Event::Disconnected(node));
        }
    }

    /// Queues what may be lost.
    pub(crate) fn push(&self, event: Event) {
        if self.offer(event) == Err(ForwardRefusal::Overloaded) {
            tracing::debug!("the groups' queue is full; a message was dropped");
        }
    }

    /// Queues an event for its group's driver, unless the queue of its kind is full, or the driver
    /// has ended.
    pub(super) fn offer(&self, event: Event) -> Result<(), ForwardRefusal> {
        self.inboxes[driver_of(event.group(), self.inboxes.len())].offer(event)
    }
}

impl Inbox {
    fn offer(&self, event: Event) -> Result<(), ForwardRefusal> {
        let mut queue = self.queue.lock();
        let mut others = 0;
        if queue.closed {
            return Err(ForwardRefusal::NotServing);
        }
        let queued = &mut *queue;
        let (waiting, most) = match &event {
            Event::Ask(..) => (&mut queued.questions, QUESTIONS_MAX),
            Event::Message(..) | Event::Snapshot(..) => (&mut queued.messages, MESSAGES_MAX),
            _ => (&mut others, usize::MAX),
        };
        if *waiting >= most {
            return Err(ForwardRefusal::Overloaded);
        }
        *waiting += 1;
        let was_empty = queue.events.is_empty();
        queue.events.push_back(event);
        drop(queue);
        if was_empty {
            self.wake.notify_one();
        }
        Ok(())
    }

    pub(super) fn take(&self) -> VecDeque<Event> {
        let mut queue = self.queue.lock();
        let closed = queue.closed;
        std::mem::replace(&mut *queue, Queue { closed, ..Queue::default() }).events
    }

    /// The driver has ended: what waits is let go of, and nothing more is taken.
    pub(super) fn close(&self) {
        self.queue.lock().closed = true;
        drop(self.take());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_that_prefer_one_node_have_all_of_its_drivers() {
        for (drivers, nodes) in (1..=DRIVERS_MAX).flat_map(|it| (1..=7).map(move |of| (it, of))) {
            let mut led = vec![0; drivers];
            for group in (0..256).step_by(nodes) {
                led[driver_of(GroupId(group), drivers)] += 1;
            }
            let fair = 256 / nodes / drivers;
            let is_fair = |count: &usize| (fair / 2..=2 * fair).contains(count);
            assert!(led.iter().all(is_fair), "{drivers} drivers, {nodes} nodes: {led:?}");
        }
    }

    #[tokio::test]
    async fn what_concerns_one_group_goes_to_its_driver_and_a_drain_to_all_that_are_left() {
        let group = GroupId(1);
        let gateway = Gateway::new(None, 3);
        gateway.push(Event::RecoverSystem);
        gateway.push(Event::Ends(group, Search::Begun));
        let own = driver_of(group, 3);
        let waiting = |driver: usize| gateway.inbox(driver).take().len();
        assert_ne!(own, 0);
        assert_eq!((waiting(0), waiting(own), waiting(3 - own)), (1, 1, 0));
        gateway.inbox(own).close();
        let drivers = async {
            for driver in 0..3 {
                for event in gateway.inbox(driver).take() {
                    let Event::Drain(reply) = event else { panic!("nothing else was queued") };
                    reply.send(1).unwrap();
                }
            }
        };
        let (left, ()) = tokio::join!(gateway.drain(), drivers);
        assert_eq!(left, 2);
    }

    #[tokio::test]
    async fn who_waits_for_another_leader_hears_of_it_at_once() {
        let [former, next, own] = [1, 2, 3].map(NodeId);
        let group = GroupId(1);
        let gateway = Gateway::new(None, 1);
        gateway.publish_leader(group, Some(former), own);
        let election = async {
            gateway.publish_leader(GroupId(2), Some(next), own);
            tokio::task::yield_now().await;
            gateway.publish_leader(group, None, own);
            tokio::task::yield_now().await;
            gateway.publish_leader(group, Some(next), own);
        };
        let (heard, ()) = tokio::join!(gateway.next_leader(group, Some(former)), election);
        assert_eq!(heard, next);
        assert_eq!(gateway.next_leader(group, Some(former)).await, next, "it came before");
    }
}
