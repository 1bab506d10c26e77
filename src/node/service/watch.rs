//! Opens watches, and holds the parts that strong and quorum keyspaces have in common.
//!
//! * `strong` and `quorum`: one client's watch, which holds its positions but no changes.
//! * `shard_search`: finds the positions of a time in a strong keyspace.
//! * `pollers`: one long poll of each log, for all watches of a keyspace on this node.
//! * `hub`: wakes the watches whose keys are in a polled page.
//! * `confirmation`: the reads that back progress messages.
//! * `memory`: bounds the pages that are cached or being read.
//! * `send_gate`: bounds the events that clients have not read.
//!
//! Over HTTP, JSON escaping can make a value six times as large, so a line of any size is sent
//! while half of `--max-pending-bytes` is free. An HTTP/2 connection allows 1,024 streams more than
//! `--max-watches` was at startup.

mod confirmation;
mod hub;
mod memory;
mod pollers;
mod quorum;
mod send_gate;
mod shard_reader;
mod shard_search;
mod strong;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::{Caller, DenyEntry, RequiredAccess};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::kv::error::KeyspaceFeature;
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::listing::cursor::CursorError;
use coterie_core::load::shares::UserId;
use coterie_core::quorum::feed::FeedQuery;
use coterie_core::quorum::feed::tracker::{FeedOrigin, FeedTracker};
use coterie_core::shard::watch::token::{
    self, ResumePoint, SnapshotProgress, WatchOrigin, WatchPositions,
};
use coterie_core::shard::watch::{KeySelection, WatchEntry, WatchTarget};
use coterie_core::types::{GroupId, Key, KeyspaceId, LogIndex, Moment, NodeId, PartitionId};
use coterie_net::budget::ByteBudget;
use coterie_net::connections::{ConnectionState, StreamSlot};
use futures_util::future::try_join_all;

use self::confirmation::Confirmations;
use self::hub::Hubs;
use self::memory::WatchMemory;
use self::pollers::{MAX_MESSAGE_BYTES, NodePage, ShardPage};
pub use self::quorum::{QuorumEvent, QuorumProgress};
use self::quorum::{QuorumWatch, QuorumWatchSetup};
use self::shard_reader::ShardReader;
pub use self::shard_reader::SnapshotRow;
use self::shard_search::ShardSearch;
use self::strong::{StrongWatch, StrongWatchSetup};
use crate::context::ordered_watch;
use crate::context::slots::{Slot, Slots};
use crate::context::workers::Workers;
use crate::dispatcher::ClusterComponents;
use crate::raft::client::GroupClient;
use crate::replica::LocalNode;
use crate::service::audit::DataAccess;
use crate::service::cluster::DRAINED_REASON;
use crate::service::requests::{Admitted, DataRequest, KeyBounds, RequestService, Scope};
use crate::telemetry::OperationKind;

/// How often a watch confirms that it misses no changes. An idle one then reports progress.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// How long a consumer waits at most for a message. A watch that has neither events nor confirmed
/// progress then sends an empty list of events, so that clients and proxies keep the stream open.
const MAX_SILENCE: Duration = Duration::from_secs(12);

/// The maximum number of pages of a snapshot that a watch has requested but not delivered.
const MAX_SNAPSHOT_READS: usize = 4;

/// A client's request to watch keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// The key or prefix to watch.
    pub selection: KeySelection,
    /// A resume token from an earlier watch, or `None` to watch from now on.
    pub from: Option<String>,
    /// Whether to deliver the current values first. Ignored if there is a resume token.
    pub snapshot: bool,
    /// How long before the cluster's current time the watch starts. Ignored if there is a resume
    /// token.
    pub since: Option<Duration>,
}

impl WatchRequest {
    /// Returns a request for the changes to `selection` from now on.
    pub fn new(selection: KeySelection) -> WatchRequest {
        WatchRequest { selection, from: None, snapshot: false, since: None }
    }
}

/// A message in a watch stream.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchMessage {
    /// The content of the message.
    pub update: WatchUpdate,
    /// The resume token for continuing the watch after this message.
    pub token: String,
    /// See [`Watch::is_partial`].
    pub is_partial: bool,
}

/// The content of a watch message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchUpdate {
    /// Keys changed. An empty list, also of `Rows`, only keeps the stream open.
    Changes(Vec<LogEntryChanges>),
    /// A page of the initial snapshot.
    Snapshot(Vec<SnapshotRow>),
    /// Changes, or a page of the initial snapshot, in a quorum keyspace.
    Rows(Vec<QuorumEvent>),
    /// The progress of a watch in a quorum keyspace.
    QuorumProgress(QuorumProgress),
    /// The snapshot and the changes so far add up to the complete, current data.
    SnapshotComplete,
    /// The shards have just confirmed that the watch has delivered all of their changes.
    Progress,
    /// The changes after the watch's position are not available. The client must start a new watch
    /// with a snapshot. This is the last message.
    Lost(WatchLoss),
    /// The watch ended with an error. This is the last message.
    Ended(RequestError),
}

/// The changes that one Raft log entry made. They were applied atomically. An entry that is too
/// large for one message is delivered in several parts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogEntryChanges {
    /// The shard whose Raft log contains the entry.
    pub partition: PartitionId,
    /// The log entry and its events.
    pub entry: WatchEntry,
}

/// Why a watch cannot continue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchLoss {
    /// No replica of a shard retains changes as far back as the watch's position.
    #[error(
        "changes in shard {} between positions {} and {} are no longer retained",
        .0.partition.0, .0.position.0, .0.oldest.0
    )]
    NotRetained(LostWatchPosition),
    /// In a quorum keyspace, every owner of this partition is missing some undelivered changes.
    #[error(
        "no replica retains all changes in partition {} after its position",
        self.position().partition.0
    )]
    NotCovered(PartitionId),
    /// The watch's positions belong to another history of the keyspace.
    #[error(
        "its position is from another cluster, or from before the keyspace was restored or its \
         change feed was disabled"
    )]
    OtherOrigin,
    /// The watch was to start in the past, and this partition may lack some changes since then.
    #[error(
        "the change feed does not reach back to the requested time in partition {}",
        .0.0
    )]
    FeedTooShort(PartitionId),
}

impl WatchLoss {
    /// Returns where the watch fell behind. The fields that do not apply are 0.
    pub fn position(self) -> LostWatchPosition {
        let partition = match self {
            WatchLoss::NotRetained(position) => return position,
            WatchLoss::NotCovered(partition) | WatchLoss::FeedTooShort(partition) => partition,
            WatchLoss::OtherOrigin => PartitionId(0),
        };
        LostWatchPosition { partition, position: LogIndex(0), oldest: LogIndex(0) }
    }
}

/// The position at which a watch fell behind the changes that the replicas retain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostWatchPosition {
    /// The shard in which the watch fell behind.
    pub partition: PartitionId,
    /// The last log index that the watch has seen in this shard.
    pub position: LogIndex,
    /// The oldest log index from which a replica can still resume a watch.
    pub oldest: LogIndex,
}

/// An open watch. Call [`Watch::next`] for each message, and drop the watch to cancel it.
pub struct Watch {
    source: WatchSource,
    start_time_ms: Option<u64>,
    is_finished: bool,
    local: Arc<LocalNode>,
    slot: Arc<WatchSlot>,
}

/// A watch's share of `--max-watches`. At that limit, a client that does not read is disconnected.
struct WatchSlot {
    permit: Slot,
    local: Arc<LocalNode>,
}

impl StreamSlot for WatchSlot {
    fn is_scarce(&self) -> bool {
        !self.permit.allows_another(self.local.live.max_watches.get())
    }
}

/// The source of a watch's updates.
enum WatchSource {
    Strong(Box<StrongWatch>),
    Quorum(Box<QuorumWatch>),
    /// The watch is lost from the start. It returns the client's token unchanged, so that a client
    /// that resumes again is also notified of the loss.
    Lost {
        loss: WatchLoss,
        token: String,
    },
}

/// Opens watches and limits their number.
pub struct WatchService {
    local: Arc<LocalNode>,
    requests: Arc<RequestService>,
    open: Slots,
    closing: ordered_watch::Sender<bool>,
    memory: Arc<WatchMemory>,
    strong_hubs: Hubs<ShardPage>,
    quorum_hubs: Hubs<NodePage>,
    strong_confirmations: Arc<Confirmations<PartitionId, LogIndex>>,
    quorum_confirmations: Arc<Confirmations<NodeId, ()>>,
}

impl WatchService {
    pub(super) fn new(requests: &Arc<RequestService>, workers: &Arc<Workers>) -> Self {
        let memory = WatchMemory::new(&requests.local.admission.memory, workers);
        WatchService {
            local: Arc::clone(&requests.local),
            requests: Arc::clone(requests),
            open: Slots::default(),
            closing: ordered_watch::Sender::new(false),
            // A poller of fewer keys would leave its head behind, and the history of a busy shard
            // might no longer reach back to it when another key is watched.
            strong_hubs: Hubs::new(&memory, Some(KeySelection::Prefix(Bytes::new()))),
            quorum_hubs: Hubs::new(&memory, None),
            strong_confirmations: Confirmations::new(workers),
            quorum_confirmations: Confirmations::new(workers),
            memory,
        }
    }

    /// Returns the number of open watches.
    pub(crate) fn open_count(&self) -> usize {
        self.open.used()
    }

    /// Sets whether this node is closed to watches. Closing it ends all open watches, and any watch
    /// that is opened while it is closed ends immediately.
    pub fn set_closed(&self, closed: bool) {
        self.closing.send(closed);
    }

    /// Returns a receiver whose value becomes `true` when this node is drained. Watch clients must
    /// then reconnect to another node.
    pub fn subscribe_closing(&self) -> ordered_watch::Receiver<bool> {
        self.closing.subscribe()
    }

    /// Opens a watch on keys of a strong keyspace, or of a quorum keyspace with a change feed.
    ///
    /// With a resume token, the watch continues from that position. Without one, it reports every
    /// write that starts after this call returns, and with `since` also those of that period.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] or [`RequestError::ShareExceeded`] if `max_watches` is reached.
    /// [`RequestError::Invalid`] for a bad `from`, `since` or `key`. Without a token, also any error of a
    /// linearizable read or, in a quorum keyspace, [`RequestError::NotAvailable`] if it has no change
    /// feed and [`RequestError::NotServing`] if a partition has no reachable replica. With or without
    /// a token, [`RequestError::NotServing`] if this node is cut off from the watched replicas.
    pub async fn watch(
        &self,
        request: WatchRequest,
        options: RequestOptions,
    ) -> Result<Watch, RequestError> {
        let key = Key::new(request.selection.key_or_prefix());
        let bounds = KeyBounds::with_prefix(Bytes::copy_from_slice(key.as_bytes()));
        let access = DataAccess::READ;
        let scope = match request.selection {
            KeySelection::Key(_) => {
                Scope::Key { key: &key, access, input_bytes: 0, largest_value_bytes: 0 }
            }
            KeySelection::Prefix(_) => Scope::Range { bounds: &bounds, access },
        };
        let described = DataRequest { operation: OperationKind::Watch, options: &options, scope };
        self.requests.serve(&described, |admitted| self.open_watch(admitted, request)).await
    }

    async fn open_watch(
        &self,
        admitted: Admitted<'_>,
        request: WatchRequest,
    ) -> Result<Watch, RequestError> {
        let attached = admitted.attached;
        let options = admitted.options();
        let partitioning = admitted.keyspace.partitioning(attached);
        let state = attached.groups.gateway.durable_system_state();
        let state =
            state.ok_or_else(|| RequestError::not_serving("the node is joining its cluster"))?;
        let Some(keyspace) = state.keyspace(admitted.keyspace.keyspace_id()) else {
            return Err(RequestError::UnknownKeyspace { name: options.keyspace_name().to_owned() });
        };
        let start_time_ms = self.start_time_ms(&request, &state, keyspace)?;
        let watched = WatchTarget { keyspace: keyspace.id, selection: request.selection };
        let partitions = watched.selection.candidate_partitions(partitioning);
        let limits = &self.requests.config.limits;
        // A page ends with the row or the log entry that reaches its size limit.
        let max_page_bytes = match keyspace.mode {
            Mode::Quorum => MAX_MESSAGE_BYTES + limits.max_value_bytes,
            Mode::Strong => 2 * MAX_MESSAGE_BYTES + limits.max_call_value_bytes(),
        };
        let origin = current_origin(&state, keyspace.id);
        let context = WatchContext {
            origin,
            client: Arc::clone(&attached.groups.client),
            watched,
            caller: options.caller.clone(),
            user: admitted.user,
            keyspace_name: keyspace.name.clone(),
            memory: Arc::clone(&self.memory),
            responses: self.local.admission.memory.watch_events.for_user(admitted.user),
            max_page_bytes,
        };
        // Subscribe to system state changes and then check the caller's permission again, so that
        // a permission revoked since the admission is not missed.
        let system_changes = attached.groups.gateway.subscribe_to_system_state();
        context.check_keyspace_and_permission(&self.local)?;
        let permit = self.open.acquire(admitted.user, self.local.live.max_watches.get());
        let permit =
            permit.map_err(|error| error.into_error("--max-watches", admitted.user_name()))?;
        let context = Arc::new(context);
        let stream = admitted.to_stream(keyspace);
        let closing = self.subscribe_closing();
        let local = Arc::clone(&self.local);
        let invalid_token = |error: CursorError| RequestError::invalid_field("from", error);
        // Until the swap, clients wrote to another keyspace, whose changes this one does not have.
        let source = if start_time_ms.is_some() && start_time_ms <= keyspace.swapped_at_ms {
            Err(WatchEnd::Lost(WatchLoss::FeedTooShort(partitions[0])))
        } else if keyspace.mode == Mode::Quorum {
            let origin = FeedOrigin { history: origin, disabled_in: keyspace.feed.disabled_in };
            let tracker = match &request.from {
                Some(text) => FeedTracker::from_token(text, &context.watched, origin, &partitions)
                    .map_err(invalid_token)?,
                None if keyspace.feed.retention.is_none() => {
                    return Err(admitted.unavailable_error(KeyspaceFeature::Watch));
                }
                None => Some(FeedTracker::new(&partitions)),
            };
            if request.from.is_some() && (tracker.is_none() || keyspace.feed.retention.is_none()) {
                confirm_feed_is_current(attached, keyspace, origin.history).await?;
            }
            let feeds = Arc::clone(&attached.quorum.feeds);
            let options = options.clone();
            let subscription = self.quorum_hubs.subscribe(&context.watched, origin);
            let partition_count = partitioning.partition_count();
            let setup = QuorumWatchSetup {
                subscription,
                confirmations: Arc::clone(&self.quorum_confirmations),
                partition_count,
                context,
                feeds,
                origin,
                stream,
                options,
                closing,
            };
            match tracker.map(|tracker| Box::new(QuorumWatch::new(setup, tracker))) {
                Some(mut watch) if request.from.is_some() => {
                    watch.check_may_resume().await?;
                    Ok(WatchSource::Quorum(watch))
                }
                Some(mut watch) => {
                    let started =
                        watch.start(request.snapshot, start_time_ms, admitted.deadline).await;
                    started.map(|()| WatchSource::Quorum(watch))
                }
                None => Err(WatchEnd::Lost(WatchLoss::OtherOrigin)),
            }
        } else {
            let options = RequestOptions { timeout: Some(admitted.timeout), ..options.clone() };
            let mut reader = ShardReader { stream, options };
            let point = match &request.from {
                Some(text) => token::decode(text, &context.watched, origin, partitioning)
                    .map_err(invalid_token)?
                    .ok_or(WatchEnd::Lost(WatchLoss::OtherOrigin)),
                None => match start_time_ms {
                    Some(time_ms) => {
                        let deadline = admitted.deadline;
                        find_start_point(&context, &reader, partitions, time_ms, deadline).await
                    }
                    None => Ok(fetch_start_point(&reader, partitions, request.snapshot).await?),
                },
            };
            // The client's timeout applies only to opening the watch.
            reader.options.timeout = None;
            let mut watch = point.map(|point| {
                let origin = FeedOrigin { history: origin, disabled_in: 0 };
                let setup = StrongWatchSetup {
                    subscription: self.strong_hubs.subscribe(&context.watched, origin),
                    confirmations: Arc::clone(&self.strong_confirmations),
                    context,
                    reader: Arc::new(reader),
                    local: Arc::clone(&self.local),
                    closing,
                    system_changes,
                };
                Box::new(StrongWatch::new(setup, point))
            });
            if let Ok(watch) = &mut watch
                && request.from.is_some()
            {
                watch.check_not_cut_off(admitted.deadline).await?;
            }
            watch.map(WatchSource::Strong)
        };
        let source = match source {
            Ok(source) => source,
            Err(WatchEnd::Lost(loss)) => {
                WatchSource::Lost { loss, token: request.from.unwrap_or_default() }
            }
            Err(WatchEnd::Failed(error)) => return Err(error),
        };
        let slot = Arc::new(WatchSlot { permit, local: Arc::clone(&local) });
        Ok(Watch { source, start_time_ms, is_finished: false, local, slot })
    }

    /// Returns the Unix time in milliseconds at which a watch starts, if it starts in the past.
    fn start_time_ms(
        &self,
        request: &WatchRequest,
        state: &SystemState,
        keyspace: &Keyspace,
    ) -> Result<Option<u64>, RequestError> {
        let Some(since) = request.since.filter(|since| !since.is_zero()) else { return Ok(None) };
        if request.snapshot {
            let problem = "cannot be combined with snapshot, which starts with the current values";
            return Err(RequestError::invalid_field("since", problem));
        }
        if request.from.is_some() {
            return Ok(None);
        }
        if keyspace.feed.retention.is_none() {
            let name = &keyspace.name;
            let problem = format!(
                "keyspace {name:?} has no change feed; enable it with `coterie keyspace alter \
                 {name} --feed-retention 24h`"
            );
            return Err(RequestError::invalid_field("since", problem));
        }
        if keyspace.mode == Mode::Quorum && state.version() < FeedQuery::SEEK_VERSION {
            let reason = "a watch of a quorum keyspace cannot start in the past until the upgrade \
                          is finalized; upgrade all nodes, and run `coterie cluster finalize`";
            return Err(RequestError::Rejected { reason: reason.to_owned() });
        }
        let since_ms = u64::try_from(since.as_millis()).unwrap_or(u64::MAX);
        // In a response, the time 0 would mean that the watch starts now.
        Ok(Some(self.local.clock.corrected_wall_ms().saturating_sub(since_ms).max(1)))
    }
}

/// Checks with the system group that a token which does not fit the local `keyspace` and `history`
/// is really lost. The node that issued it may have known a later restore or later feed settings.
async fn confirm_feed_is_current(
    attached: &ClusterComponents,
    keyspace: &Keyspace,
    history: WatchOrigin,
) -> Result<(), RequestError> {
    let committed = attached.groups.system.read_committed_state().await;
    let is_current = committed.is_some_and(|state| {
        state.keyspace(keyspace.id).is_some_and(|latest| latest.feed == keyspace.feed)
            && current_origin(&state, keyspace.id) == history
    });
    if is_current {
        return Ok(());
    }
    Err(RequestError::not_serving(format!(
        "the watch cannot resume because this node may have outdated settings for keyspace {:?}; \
         retry, or use another node",
        keyspace.name
    )))
}

/// Returns the state of a watch that starts at the current position of each shard.
async fn fetch_start_point(
    reader: &ShardReader,
    shards: Vec<PartitionId>,
    has_snapshot: bool,
) -> Result<ResumePoint, RequestError> {
    let current = reader.current_positions(shards).await?;
    let positions = current.iter().map(|(shard, (index, _))| (*shard, *index)).collect();
    let snapshot = has_snapshot.then(|| SnapshotProgress {
        pending: current.iter().map(|(shard, (_, revision))| (*shard, *revision)).collect(),
        after: None,
    });
    Ok(ResumePoint { positions, snapshot, ..ResumePoint::default() })
}

/// Returns the state of a watch that starts at the Unix time `time_ms` in each shard.
async fn find_start_point(
    context: &WatchContext,
    reader: &ShardReader,
    shards: Vec<PartitionId>,
    time_ms: u64,
    deadline: Moment,
) -> Result<ResumePoint, WatchEnd> {
    let mut searches = Vec::new();
    for (shard, (end, revision)) in reader.current_positions(shards).await? {
        let search = ShardSearch {
            client: &context.client,
            memory: &context.memory,
            user: context.user,
            max_page_bytes: context.max_page_bytes,
            group: GroupId::new(context.watched.keyspace, shard),
            end,
            start_ms: time_ms,
        };
        searches.push(async move {
            let is_idle = revision.wall_ms() < time_ms;
            let position = if is_idle { Some(end) } else { search.run().await };
            let position = position.filter(|index| index.0 > 0 || !context.is_restored());
            position.map(|position| (shard, position)).ok_or(WatchLoss::FeedTooShort(shard))
        });
    }
    let positions = tokio::select! { biased;
        positions = try_join_all(searches) => positions.map_err(WatchEnd::Lost)?,
        () = context.client.env.sleep_until(deadline) => {
            let reason = "the watch cannot start because the change feed was not searched in time; \
                          retry, or raise the timeout";
            return Err(RequestError::not_serving(reason).into());
        }
    };
    Ok(ResumePoint { positions: positions.into_iter().collect(), ..ResumePoint::default() })
}

impl Watch {
    /// Returns the Unix time in milliseconds at which the watch started, if it started in the past.
    pub fn start_time_ms(&self) -> Option<u64> {
        self.start_time_ms
    }

    /// Returns the budget that the watch's unread messages must be charged to. It is separate from
    /// that of other responses, so that stalled watches cannot make requests fail.
    pub fn budget(&self) -> Arc<ByteBudget> {
        self.local.admission.memory.watch_events.for_user(self.slot.permit.user())
    }

    /// Sets the connection that carries the watch. Its unread responses then pause this watch before
    /// they affect those of other connections.
    pub fn set_connection(&mut self, connection: Arc<ConnectionState>) {
        connection.set_stream_slot(Arc::<WatchSlot>::downgrade(&self.slot));
        match &mut self.source {
            WatchSource::Strong(watch) => watch.gate.connection = Some(connection),
            WatchSource::Quorum(watch) => watch.gate.connection = Some(connection),
            WatchSource::Lost { .. } => {}
        }
    }

    /// Returns the resume token for the current position.
    pub fn resume_token(&self) -> String {
        match &self.source {
            WatchSource::Strong(watch) => watch.resume_token(),
            WatchSource::Quorum(watch) => watch.resume_token(),
            WatchSource::Lost { token, .. } => token.clone(),
        }
    }

    /// Returns, for each shard of a strong keyspace, the last log index that the watch has
    /// delivered or skipped as irrelevant.
    pub fn positions(&self) -> &WatchPositions {
        static NO_POSITIONS: WatchPositions = WatchPositions::new();
        match &self.source {
            WatchSource::Strong(watch) => &watch.point.positions,
            WatchSource::Quorum(_) | WatchSource::Lost { .. } => &NO_POSITIONS,
        }
    }

    /// Returns whether the events so far include only a part of a log entry's changes, because they
    /// did not fit in one message.
    pub fn is_partial(&self) -> bool {
        matches!(&self.source, WatchSource::Strong(watch) if watch.is_partial())
    }

    /// Returns the next message, or `None` after the last one. An idle watch reports progress
    /// every ten seconds if it can confirm it. It ends with a retryable error on a cut-off node.
    pub async fn next(&mut self) -> Option<WatchMessage> {
        if self.is_finished {
            return None;
        }
        let disabled_reason = self.local.health.out_of_service_reason().map(str::to_owned);
        let update = match (&mut self.source, disabled_reason) {
            (WatchSource::Lost { loss, .. }, _) => WatchUpdate::Lost(*loss),
            (_, Some(reason)) => WatchUpdate::Ended(RequestError::NotServing { reason }),
            (WatchSource::Strong(watch), None) => watch.next_update().await,
            (WatchSource::Quorum(watch), None) => watch.next_update().await,
        };
        self.is_finished = matches!(update, WatchUpdate::Lost(_) | WatchUpdate::Ended(_));
        let events: usize = match &update {
            WatchUpdate::Changes(changes) => changes.iter().map(|it| it.entry.events.len()).sum(),
            WatchUpdate::Snapshot(rows) => rows.len(),
            WatchUpdate::Rows(events) => events.len(),
            _ => 0,
        };
        self.local.metrics.watch_events.inc_by(events as u64);
        if matches!(update, WatchUpdate::Lost(_)) {
            self.local.metrics.watches_lost.inc();
        }
        Some(WatchMessage { update, token: self.resume_token(), is_partial: self.is_partial() })
    }
}

/// The state of a watch that does not change.
struct WatchContext {
    client: Arc<GroupClient>,
    watched: WatchTarget,
    origin: WatchOrigin,
    caller: Option<Arc<Caller>>,
    user: UserId,
    keyspace_name: String,
    memory: Arc<WatchMemory>,
    /// The user's share of the budget for responses that clients have not read.
    responses: Arc<ByteBudget>,
    /// The memory to reserve for reading one page.
    max_page_bytes: usize,
}

/// Why a watch sends its last message.
enum WatchEnd {
    Lost(WatchLoss),
    Failed(RequestError),
}

impl From<RequestError> for WatchEnd {
    fn from(error: RequestError) -> WatchEnd {
        WatchEnd::Failed(error)
    }
}

impl WatchEnd {
    fn drained() -> WatchEnd {
        WatchEnd::Failed(RequestError::not_serving(DRAINED_REASON))
    }

    fn into_update(self) -> WatchUpdate {
        match self {
            WatchEnd::Lost(loss) => WatchUpdate::Lost(loss),
            WatchEnd::Failed(error) => WatchUpdate::Ended(error),
        }
    }
}

/// The result of one step of a watch, which may produce an update.
type StepResult = Result<Option<WatchUpdate>, WatchEnd>;

impl WatchContext {
    /// Fails with the watch's last message if its keyspace was replaced or dropped, or if the caller
    /// has lost its permission.
    fn check_may_continue(&self, local: &LocalNode) -> Result<(), WatchEnd> {
        match self.check_keyspace_and_permission(local) {
            Ok(()) if !self.has_other_origin() => Ok(()),
            Ok(()) | Err(RequestError::KeyspaceRestoring { .. }) => {
                Err(WatchEnd::Lost(WatchLoss::OtherOrigin))
            }
            Err(error) => Err(error.into()),
        }
    }

    /// Checks that the keyspace still has its name and that the caller may still read the watched keys.
    /// Both checks use the local system state.
    fn check_keyspace_and_permission(&self, local: &LocalNode) -> Result<(), RequestError> {
        self.client.gateway.check_permissions_not_outdated()?;
        let Some(state) = self.client.gateway.durable_system_state() else { return Ok(()) };
        let WatchTarget { keyspace, selection } = &self.watched;
        if state.visible_keyspace(*keyspace).is_none() {
            let name = self.keyspace_name.clone();
            return Err(match state.keyspace_named(&name) {
                Some(_) => RequestError::KeyspaceRestoring { name },
                None => RequestError::UnknownKeyspace { name },
            });
        }
        let prefix = selection.key_or_prefix();
        let required =
            RequiredAccess::Keys { keyspace: *keyspace, prefix, reads: true, writes: false };
        let caller = self.caller.as_deref();
        let now_ms = local.env.wall_ms();
        let user = state.access().authorize(caller, required, now_ms)?;
        DenyEntry::check_not_denied(&local.identity.deny_list(), caller, user)?;
        Ok(())
    }

    /// Returns whether the keyspace has ever been restored, so that it had changes before its logs
    /// began.
    fn is_restored(&self) -> bool {
        self.origin.last_restore > LogIndex(0)
    }

    /// Returns whether the keyspace has been restored since the watch was opened.
    fn has_other_origin(&self) -> bool {
        let state = self.client.gateway.durable_system_state();
        state.is_some_and(|state| current_origin(&state, self.watched.keyspace) != self.origin)
    }
}

fn current_origin(state: &SystemState, keyspace: KeyspaceId) -> WatchOrigin {
    let swapped_in = state.keyspace(keyspace).and_then(|keyspace| keyspace.swapped_in);
    let restored = state.backups().restored.get(&keyspace).copied();
    let last_restore = swapped_in.or(restored).unwrap_or_default();
    WatchOrigin { cluster: state.settings().cluster_id, last_restore }
}
