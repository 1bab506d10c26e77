//! The tasks that long-poll the logs of a keyspace for its [`Hub`].

use std::sync::Arc;
use std::time::Duration;

use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::quorum::feed::log::LogPosition;
use coterie_core::quorum::feed::tracker::Holdings;
use coterie_core::quorum::feed::{ChangedRow, FeedPage, FeedQuery, FeedRequest};
use coterie_core::shard::watch::selector::{ReplicaSelector, WatchAction};
use coterie_core::shard::watch::{WATCH_WAIT, WatchEntry, WatchPage, WatchPoll, WatchTarget};
use coterie_core::types::{
    Epoch, GroupId, Incarnation, Key, LogIndex, NodeId, PartitionId, RowData,
};

use super::hub::{Hub, LogPage};
use super::memory::Page;
use crate::quorum::feed::{BUSY_LOG_PAUSE, FeedResult, FeedService};
use crate::raft::client::GroupClient;

/// Maximum size of the changes in a watch message, unless it has only one event. This is well below
/// the 4 MiB that gRPC libraries accept by default.
pub(super) const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// How long past the long-poll timeout to wait before a replica is considered unreachable.
pub(super) const RESPONSE_GRACE: Duration = Duration::from_secs(2);

/// Delay before polling again when no replica is reachable.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Delay before a node's log of a quorum keyspace is polled again after a failure.
pub(super) const POLL_BACKOFF: Duration = Duration::from_millis(500);

/// The number of rows in a page from which on a node's log counts as busy.
const MIN_BUSY_ROWS: usize = 16;

/// The changes in a shard up to a log index.
#[derive(Default)]
pub(super) struct ShardPage {
    pub(super) entries: Vec<WatchEntry>,
    /// The keys whose changes were omitted. Their watches must read them from a replica.
    pub(super) omitted: Vec<Key>,
    pub(super) through: LogIndex,
}

/// Why a replica did not return a [`ShardPage`].
pub(super) enum ShardError {
    /// The replica retains only the changes after `oldest`.
    Gone {
        oldest: LogIndex,
    },
    Unavailable,
}

pub(super) type ShardResult = Result<ShardPage, ShardError>;

impl Page for ShardPage {
    fn size_bytes(&self) -> usize {
        let size = |entry: &WatchEntry| {
            entry.estimated_size_bytes() + size_of_val(entry.events.as_slice())
        };
        let omitted = self.omitted.iter().map(|key| size_of_val(key) + key.as_bytes().len());
        self.entries.iter().map(size).chain(omitted).sum()
    }
}

impl LogPage for ShardPage {
    type Log = PartitionId;
    type Position = LogIndex;
    type Head = LogIndex;

    fn position(head: &LogIndex) -> LogIndex {
        *head
    }

    fn head(&self) -> LogIndex {
        self.through
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        let events = self.entries.iter().flat_map(|entry| &entry.events);
        events.map(|event| &event.key).chain(&self.omitted)
    }
}

/// Sends one poll to the replica of `group` on `node`.
pub(super) async fn poll_replica(
    client: Arc<GroupClient>,
    node: NodeId,
    group: GroupId,
    poll: WatchPoll,
) -> ShardResult {
    // A response that has rows may take long on a slow link.
    let timeout = match poll.after {
        WatchPoll::LATEST => RESPONSE_GRACE,
        _ => WATCH_WAIT + RESPONSE_GRACE,
    };
    let deadline = client.env.now() + timeout;
    let request = GroupRequest::Watch(Box::new(poll));
    match client.send_once(node, group, request, deadline).await {
        Ok(GroupResponse::Watched(WatchPage::Changed { entries, through })) => {
            Ok(ShardPage { entries, omitted: Vec::new(), through })
        }
        Ok(GroupResponse::Watched(WatchPage::KeysOnly { keys, through })) => {
            Ok(ShardPage { entries: Vec::new(), omitted: keys, through })
        }
        Ok(GroupResponse::Watched(WatchPage::Gone { oldest })) => Err(ShardError::Gone { oldest }),
        _ => Err(ShardError::Unavailable),
    }
}

/// Publishes the changes of a shard. Watches do not notice a new leader or a failed replica.
///
/// The first position comes from a replica, because that of a watch may be old or forged.
pub(super) async fn poll_shard(hub: Arc<Hub<ShardPage>>, client: Arc<GroupClient>, group: GroupId) {
    let mut selector = ReplicaSelector::default();
    let mut head = None;
    loop {
        let replicas = client.candidate_nodes(group);
        let action = selector.next_action(&replicas, |node| client.is_responsive(node));
        let WatchAction::Poll(node) = action else {
            client.env.sleep_until(client.env.now() + RETRY_BACKOFF).await;
            continue;
        };
        let selection = hub.selection();
        let poll = WatchPoll {
            target: WatchTarget { keyspace: group.keyspace, selection: selection.clone() },
            after: head.unwrap_or(WatchPoll::LATEST),
            max_bytes: MAX_MESSAGE_BYTES as u32,
            wait: WATCH_WAIT,
            user: UserId::ANONYMOUS,
            is_shared: true,
        };
        match poll_replica(Arc::clone(&client), node, group, poll).await {
            Ok(page) if head.is_none() => {
                head = Some(page.through);
                hub.reset(group.shard, head);
            }
            Ok(page) if Some(page.through) >= head => {
                selector.on_page_received();
                head = Some(page.through);
                hub.publish(group.shard, &selection, page);
            }
            // Continue at the end of the log, because a busy shard would evict its oldest changes
            // before the next poll. The watches read the skipped part themselves.
            Err(ShardError::Gone { .. }) if head.is_some() => head = None,
            _ => selector.on_failure(node),
        }
    }
}

/// The changes in one node's log of a quorum keyspace.
pub(super) struct NodePage {
    pub(super) head: NodeHead,
    pub(super) rows: Vec<ChangedRow>,
}

/// The state that a node reported with a page. See [`FeedPage`] for the fields.
#[derive(Clone)]
pub(super) struct NodeHead {
    /// Changes whenever the log may have been trimmed, replaced or rolled back between two pages.
    pub(super) generation: u64,
    pub(super) incarnation: Incarnation,
    pub(super) epoch: Epoch,
    /// Consecutive heads share this allocation while the content is unchanged.
    pub(super) holdings: Arc<Holdings>,
    pub(super) end: LogPosition,
    pub(super) position: LogPosition,
}

pub(super) fn rows_size_bytes(rows: &[ChangedRow]) -> usize {
    let size = |row: &ChangedRow| {
        row.key.as_bytes().len() + row.record.as_ref().map_or(0, RowData::value_len)
    };
    size_of_val(rows) + rows.iter().map(size).sum::<usize>()
}

/// The memory of one partition's holding. Rows keep the whole response alive, including these.
const HOLDING_BYTES: usize = 32;

impl Page for FeedPage {
    fn size_bytes(&self) -> usize {
        rows_size_bytes(&self.rows) + self.holdings.len() * HOLDING_BYTES
    }
}

impl Page for NodePage {
    fn size_bytes(&self) -> usize {
        rows_size_bytes(&self.rows) + self.head.holdings.len() * HOLDING_BYTES
    }
}

impl LogPage for NodePage {
    type Log = NodeId;
    type Position = LogPosition;
    type Head = NodeHead;

    fn position(head: &NodeHead) -> LogPosition {
        head.position
    }

    fn head(&self) -> NodeHead {
        self.head.clone()
    }

    fn keys(&self) -> impl Iterator<Item = &Key> {
        self.rows.iter().map(|row| &row.key)
    }
}

/// Sends `request` to `node`, with the highest reap floor that the node is known to have agreed to.
pub(super) async fn call_node(
    feeds: Arc<FeedService>,
    node: NodeId,
    mut request: FeedRequest,
    timeout: Duration,
) -> FeedResult {
    let topology = feeds.ownership.topology.load();
    for partition in request.marks.keys() {
        let agreed = topology.floor_agreed_by(node, (request.target.keyspace, *partition));
        request.floor = request.floor.max(agreed);
    }
    feeds.call(node, request, timeout).await
}

/// Publishes the changes in the log of `node`, until that node is removed. `template` has a mark of
/// zero for every partition, so that the pages include each row that any watch needs.
pub(super) async fn poll_node(
    hub: Arc<Hub<NodePage>>,
    feeds: Arc<FeedService>,
    node: NodeId,
    template: FeedRequest,
) {
    let env = &feeds.ownership.env;
    let mut generation = 0;
    while !feeds.ownership.topology.load().state.removed_nodes().contains(&node) {
        let widened = hub.widened.notified();
        let selection = hub.selection();
        let previous = hub.head(node);
        let mut request = template.clone();
        request.target.selection = selection.clone();
        request.query = previous.as_ref().map_or(FeedQuery::Start, |head| FeedQuery::Poll {
            after: Some((head.incarnation, head.position)),
            // Without an epoch, the node responds without waiting for more changes.
            epoch: (head.position == head.end).then_some(head.epoch),
        });
        let timeout = WATCH_WAIT + RESPONSE_GRACE;
        let result = tokio::select! { biased;
            () = widened => continue,
            result = call_node(Arc::clone(&feeds), node, request, timeout) => result,
        };
        let Ok(FeedPage { incarnation, epoch, holdings, end, position, gap, rows, .. }) = result
        else {
            hub.reset(node, None);
            env.sleep_until(env.now() + POLL_BACKOFF).await;
            continue;
        };
        let is_busy = rows.len() >= MIN_BUSY_ROWS && position == end;
        let holdings = Arc::new(holdings);
        let mut head = NodeHead { generation, incarnation, epoch, holdings, end, position };
        // A watch may be ahead of the poller, at a position that a restart has rolled back.
        let continued = previous.filter(|previous| {
            gap.is_none()
                && previous.incarnation == incarnation
                && previous.position.run == position.run
        });
        match continued {
            None => {
                generation += 1;
                hub.reset(node, Some(NodeHead { generation, ..head }));
            }
            Some(previous) if previous.holdings == head.holdings => {
                head.holdings = previous.holdings;
                hub.publish(node, &selection, NodePage { head, rows });
            }
            Some(_) => {
                hub.publish(node, &selection, NodePage { head, rows });
                hub.wake_all();
            }
        }
        if is_busy {
            env.sleep_until(env.now() + BUSY_LOG_PAUSE).await;
        }
    }
    hub.reset(node, None);
}

/// Wakes all watches when the system state changes, which may change their owners or permissions.
pub(super) async fn observe_ring(hub: Arc<Hub<NodePage>>, feeds: Arc<FeedService>) {
    let topology = &feeds.ownership.topology;
    loop {
        let known = topology.load();
        hub.wake_all();
        topology.wait_until(|current| !Arc::ptr_eq(&current.state, &known.state)).await;
    }
}
