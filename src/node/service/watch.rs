//! Serves one client's watch. The `quorum` module has the part for quorum keyspaces.
//!
//! In a strong keyspace, the watch long-polls one replica of each shard for the changes after the
//! watch's current position in that shard, and merges the responses into a single stream.
//!
//! Each shard has at most one poll in flight, and the next poll starts only after the client
//! has consumed the previous response. A slow client therefore blocks no other client, and the node
//! buffers at most one page of changes per shard for it. [`coterie_core::shard::watch`] defines the
//! requests and chooses the replica.
//!
//! A watch with an initial snapshot has three phases. It reads the snapshot, then delivers the
//! changes that were made during the read, and then reports that the snapshot is complete and
//! continues like any other watch.

mod quorum;
mod shard_reader;

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::{Caller, DenyEntry, RequiredAccess};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::{Keyspace, Mode};
use coterie_core::kv::{RequestError, RequestOptions};
use coterie_core::listing::cursor::CursorError;
use coterie_core::load::shares::UserId;
use coterie_core::message::{GroupRequest, GroupResponse};
use coterie_core::quorum::feed::tracker::{FeedOrigin, FeedTracker};
use coterie_core::shard::watch::delivery::{MessageCapacity, UndeliveredPage};
use coterie_core::shard::watch::selector::{ReplicaSelector, WatchAction};
use coterie_core::shard::watch::token::{
    self, ResumePoint, SnapshotProgress, WatchOrigin, WatchPositions,
};
use coterie_core::shard::watch::{
    KeySelection, WATCH_WAIT, WatchEntry, WatchPage, WatchPoll, WatchTarget,
};
use coterie_core::types::{GroupId, Key, KeyspaceId, LogIndex, Moment, PartitionId};
use coterie_net::budget::ByteReservation;
use futures_util::future::FutureExt;
use futures_util::stream::{FuturesUnordered, StreamExt};
use tokio::sync::watch;

pub use self::quorum::{QuorumEvent, QuorumProgress};
use self::quorum::{QuorumWatch, QuorumWatchSetup, WatchMemory};
use self::shard_reader::ShardReader;
pub use self::shard_reader::SnapshotRow;
use crate::config::live::Live;
use crate::context::slots::{Slot, Slots};
use crate::dispatcher::ClusterComponents;
use crate::raft::client::{GroupClient, GroupRoute};
use crate::replica::LocalNode;
use crate::service::SharedComponents;
use crate::service::access::AccessService;
use crate::service::audit::DataAccess;
use crate::service::cluster::DRAINED_REASON;
use crate::service::requests::{Admitted, DataRequest, KeyBounds, RequestService, Scope};
use crate::telemetry::OperationKind;

/// How long a watch may be idle before the client is sent a progress message.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum size of the changes in a watch message, unless it has only one event. This is well below
/// the 4 MiB that gRPC libraries accept by default.
const MAX_MESSAGE_BYTES: usize = 1 << 20;

/// How long a poll waits for changes while the watch catches up after its snapshot. Even an empty
/// response advances the position, which may complete the snapshot.
const CATCH_UP_WAIT: Duration = Duration::from_millis(50);

/// How long past the long-poll timeout to wait before a replica is considered unreachable.
const RESPONSE_GRACE: Duration = Duration::from_secs(2);

/// Delay before polling again when no replica is reachable.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Target for the total size of the responses that one watch buffers. It is divided among the
/// watched shards to get the size limit for each poll response.
const TOTAL_PAGE_BYTES: usize = 4 << 20;
/// Lower bound of the size limit for a poll response.
const MIN_PAGE_BYTES: usize = 16 << 10;
/// Upper bound of the size limit for a poll response.
const MAX_PAGE_BYTES: usize = 1 << 20;

/// A client's request to watch keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// The key or prefix to watch.
    pub selection: KeySelection,
    /// A resume token from an earlier watch, or `None` to watch from now on.
    pub from: Option<String>,
    /// Whether to deliver the current values first. Ignored if there is a resume token.
    pub snapshot: bool,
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
    /// One or more keys changed.
    Changes(Vec<LogEntryChanges>),
    /// A page of the initial snapshot.
    Snapshot(Vec<SnapshotRow>),
    /// Changes, or a page of the initial snapshot, in a quorum keyspace.
    Rows(Vec<QuorumEvent>),
    /// The progress of a watch in a quorum keyspace.
    QuorumProgress(QuorumProgress),
    /// The snapshot and the changes so far add up to the complete, current data.
    SnapshotComplete,
    /// No watched key changed. The message only updates the client's resume token.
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
}

impl WatchLoss {
    /// Returns where the watch fell behind. The fields that do not apply are 0.
    pub fn position(self) -> LostWatchPosition {
        match self {
            WatchLoss::NotRetained(position) => position,
            WatchLoss::NotCovered(partition) => {
                LostWatchPosition { partition, position: LogIndex(0), oldest: LogIndex(0) }
            }
            WatchLoss::OtherOrigin => LostWatchPosition {
                partition: PartitionId(0),
                position: LogIndex(0),
                oldest: LogIndex(0),
            },
        }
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

/// Tracks and limits the open watches on a node.
pub struct WatchRegistry {
    max: Live<usize>,
    open: Slots,
    closing: watch::Sender<bool>,
}

impl WatchRegistry {
    pub(crate) fn new(max: Live<usize>) -> WatchRegistry {
        WatchRegistry { max, open: Slots::default(), closing: watch::Sender::new(false) }
    }

    /// Returns the number of open watches.
    pub(crate) fn open_count(&self) -> usize {
        self.open.used()
    }

    /// Sets whether this node is closed to watches. Closing it ends all open watches, and any watch
    /// that is opened while it is closed ends immediately.
    pub fn set_closed(&self, closed: bool) {
        self.closing.send_replace(closed);
    }

    /// Returns a receiver whose value becomes `true` when this node is drained. Watch clients must
    /// then reconnect to another node.
    pub fn subscribe_closing(&self) -> watch::Receiver<bool> {
        self.closing.subscribe()
    }
}

/// An open watch. Call [`Watch::next`] for each message, and drop the watch to cancel it.
pub struct Watch {
    source: WatchSource,
    is_finished: bool,
    local: Arc<LocalNode>,
    _permit: Slot,
    _memory: Option<ByteReservation>,
}

/// The source of a watch's updates.
enum WatchSource {
    Strong(Box<StrongWatch>),
    Quorum(Box<QuorumWatch>),
    /// The client's resume token has another origin. The watch returns it unchanged, so that a
    /// client that resumes again is also notified of the loss.
    OtherOrigin(String),
}

/// An open watch on a strong keyspace.
struct StrongWatch {
    context: Arc<WatchContext>,
    reader: ShardReader,
    point: ResumePoint,
    /// The positions of the shards after the last page of the snapshot was read. The snapshot is
    /// complete once the watch has reached them. Empty until they are known.
    snapshot_end: WatchPositions,
    /// One poll for each shard, except that of `undelivered`. Empty until the snapshot has been
    /// read.
    polls: FuturesUnordered<PollFuture>,
    /// The rest of a page that did not fit in the last message, and the replica to poll after it.
    undelivered: Option<(UndeliveredPage, ReplicaSelector)>,
    /// The update that ends the watch. It is held back until the changes that were collected before
    /// it have been sent to the client.
    final_update: Option<WatchUpdate>,
    last_message_at: Moment,
    local: Arc<LocalNode>,
    closing: watch::Receiver<bool>,
    /// Notified when the system state changes, which may revoke the caller's permission.
    system_changes: watch::Receiver<Option<Arc<SystemState>>>,
}

/// Opens watches and limits their number.
pub struct WatchService {
    local: Arc<LocalNode>,
    access: Arc<AccessService>,
    requests: Arc<RequestService>,
    registry: WatchRegistry,
    quorum_memory: WatchMemory,
}

impl WatchService {
    pub(super) fn new(
        shared: &SharedComponents,
        access: &Arc<AccessService>,
        requests: &Arc<RequestService>,
    ) -> Self {
        WatchService {
            local: Arc::clone(&shared.local),
            access: Arc::clone(access),
            requests: Arc::clone(requests),
            registry: WatchRegistry::new(shared.local.live.max_watches.clone()),
            quorum_memory: WatchMemory::new(shared.config.limits.effective_max_pending_bytes()),
        }
    }

    /// Returns the registry of the open watches.
    pub fn registry(&self) -> &WatchRegistry {
        &self.registry
    }

    /// Opens a watch on keys of a strong keyspace, or of a quorum keyspace with a change feed.
    ///
    /// With a resume token, the watch continues from that position. Without one, it reports every
    /// write that starts after this call returns.
    ///
    /// # Errors
    /// [`RequestError::Overloaded`] or [`RequestError::ShareExceeded`] if `max_watches` is reached,
    /// or if the watches in quorum keyspaces have used up their memory.
    /// [`RequestError::Invalid`] for a bad `from` or `key`, or a quorum keyspace without a change
    /// feed. Without a token, also any error of a linearizable read or, in a quorum keyspace,
    /// [`RequestError::NotServing`] if a partition has no reachable replica.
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
        let watched = WatchTarget { keyspace: keyspace.id, selection: request.selection };
        let partitions = watched.selection.candidate_partitions(partitioning);
        let page_bytes = TOTAL_PAGE_BYTES / partitions.len().max(1);
        let origin = current_origin(&state, keyspace.id);
        let context = WatchContext {
            origin,
            client: Arc::clone(&attached.groups.client),
            watched,
            caller: options.caller.clone(),
            user: admitted.user,
            keyspace_name: keyspace.name.clone(),
            page_bytes: page_bytes.clamp(MIN_PAGE_BYTES, MAX_PAGE_BYTES) as u32,
        };
        // Subscribe to system state changes and then check the caller's permission again, so that
        // a permission revoked since the admission is not missed.
        let system_changes = attached.groups.gateway.subscribe_to_system_state();
        context.check_keyspace_and_permission(&self.local)?;
        let permit = self.registry.open.acquire(admitted.user, self.registry.max.get());
        let permit = permit.map_err(|error| {
            error.into_error("--max-watches", self.access.caller_name(options.caller.as_deref()))
        })?;
        let memory = match keyspace.mode {
            Mode::Quorum => self.quorum_memory.reserve(admitted.user)?,
            Mode::Strong => None,
        };
        let context = Arc::new(context);
        let stream = admitted.to_stream(keyspace);
        let closing = self.registry.subscribe_closing();
        let local = Arc::clone(&self.local);
        let invalid_token = |error: CursorError| RequestError::invalid_field("from", error);
        let source = if keyspace.mode == Mode::Quorum {
            let origin = FeedOrigin { history: origin, disabled_in: keyspace.feed.disabled_in };
            let tracker = match &request.from {
                Some(text) => FeedTracker::from_token(text, &context.watched, origin, &partitions)
                    .map_err(invalid_token)?,
                None if keyspace.feed.retention.is_none() => {
                    return Err(no_feed_error(&keyspace.name));
                }
                None => Some(FeedTracker::new(&partitions)),
            };
            if request.from.is_some() && (tracker.is_none() || keyspace.feed.retention.is_none()) {
                confirm_feed_is_current(attached, keyspace, origin.history).await?;
            }
            let feeds = Arc::clone(&attached.feeds);
            let options = options.clone();
            let setup = QuorumWatchSetup { context, feeds, origin, stream, options, closing };
            let mut watch = tracker.map(|tracker| Box::new(QuorumWatch::new(setup, tracker)));
            if let Some(watch) = watch.as_mut().filter(|_| request.from.is_none()) {
                watch.start(request.snapshot, admitted.deadline).await?;
            }
            watch.map(WatchSource::Quorum)
        } else {
            let options = RequestOptions { timeout: Some(admitted.timeout), ..options.clone() };
            let mut reader = ShardReader { stream, options };
            let point = match &request.from {
                Some(text) => token::decode(text, &context.watched, origin, partitioning)
                    .map_err(invalid_token)?,
                None => Some(fetch_start_point(&reader, partitions, request.snapshot).await?),
            };
            // The client's timeout applies only to opening the watch.
            reader.options.timeout = None;
            point.map(|point| {
                WatchSource::Strong(Box::new(StrongWatch {
                    context,
                    reader,
                    point,
                    snapshot_end: WatchPositions::new(),
                    polls: FuturesUnordered::new(),
                    undelivered: None,
                    final_update: None,
                    last_message_at: self.local.env.now(),
                    local: Arc::clone(&self.local),
                    closing,
                    system_changes,
                }))
            })
        };
        let source = source.unwrap_or(WatchSource::OtherOrigin(request.from.unwrap_or_default()));
        Ok(Watch { source, is_finished: false, local, _permit: permit, _memory: memory })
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

fn no_feed_error(keyspace: &str) -> RequestError {
    let problem = format!(
        "quorum keyspace {keyspace:?} cannot be watched because it has no change feed; enable one \
         with `coterie keyspace alter {keyspace} --feed-retention 24h`"
    );
    RequestError::invalid_field("keyspace", problem)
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

impl Watch {
    /// Returns the resume token for the current position.
    pub fn resume_token(&self) -> String {
        match &self.source {
            WatchSource::Strong(watch) => {
                token::encode(&watch.context.watched, watch.context.origin, &watch.point)
            }
            WatchSource::Quorum(watch) => watch.resume_token(),
            WatchSource::OtherOrigin(token) => token.clone(),
        }
    }

    /// Returns, for each shard of a strong keyspace, the last log index that the watch has
    /// delivered or skipped as irrelevant.
    pub fn positions(&self) -> &WatchPositions {
        static NO_POSITIONS: WatchPositions = WatchPositions::new();
        match &self.source {
            WatchSource::Strong(watch) => &watch.point.positions,
            WatchSource::Quorum(_) | WatchSource::OtherOrigin(_) => &NO_POSITIONS,
        }
    }

    /// Returns whether the events so far include only a part of a log entry's changes, because they
    /// did not fit in one message.
    pub fn is_partial(&self) -> bool {
        matches!(&self.source, WatchSource::Strong(watch) if watch.is_partial())
    }

    /// Returns the next message, or `None` after the last one. A message arrives at least every ten
    /// seconds, because an idle watch produces progress messages.
    pub async fn next(&mut self) -> Option<WatchMessage> {
        if self.is_finished {
            return None;
        }
        let disabled_reason = self.local.health.out_of_service_reason().map(str::to_owned);
        let update = match (&mut self.source, disabled_reason) {
            (WatchSource::OtherOrigin(_), _) => WatchUpdate::Lost(WatchLoss::OtherOrigin),
            (_, Some(reason)) => WatchUpdate::Ended(RequestError::NotServing { reason }),
            (WatchSource::Strong(watch), None) => watch.next_update().await,
            (WatchSource::Quorum(watch), None) => watch.next_update().await,
        };
        self.is_finished = matches!(update, WatchUpdate::Lost(_) | WatchUpdate::Ended(_));
        match &update {
            WatchUpdate::Changes(changes) => {
                let events = changes.iter().map(|changes| changes.entry.events.len() as u64);
                self.local.metrics.watch_events.inc_by(events.sum());
            }
            WatchUpdate::Snapshot(rows) => {
                self.local.metrics.watch_events.inc_by(rows.len() as u64);
            }
            WatchUpdate::Rows(events) => {
                self.local.metrics.watch_events.inc_by(events.len() as u64);
            }
            WatchUpdate::Lost(_) => {
                self.local.metrics.watches_lost.inc();
            }
            WatchUpdate::SnapshotComplete
            | WatchUpdate::Progress
            | WatchUpdate::QuorumProgress(_)
            | WatchUpdate::Ended(_) => {}
        }
        Some(WatchMessage { update, token: self.resume_token(), is_partial: self.is_partial() })
    }
}

impl StrongWatch {
    fn is_partial(&self) -> bool {
        !self.point.delivered_events.is_empty()
    }

    async fn next_update(&mut self) -> WatchUpdate {
        let update = match self.final_update.take() {
            Some(last) => last,
            None => match self.read_snapshot().await {
                Ok(Some(update)) => update,
                Ok(None) => self.wait_for_update().await,
                Err(error) => WatchUpdate::Ended(error),
            },
        };
        self.last_message_at = self.local.env.now();
        update
    }

    /// Returns the next update of the initial snapshot, or `None` if there is nothing left to read.
    async fn read_snapshot(&mut self) -> Result<Option<WatchUpdate>, RequestError> {
        let env = &self.local.env;
        let progress_deadline = self.last_message_at + PROGRESS_INTERVAL;
        let Some(progress) = &mut self.point.snapshot else { return Ok(None) };
        while !progress.pending.is_empty() {
            if *self.closing.borrow() {
                return Err(RequestError::not_serving(DRAINED_REASON));
            }
            self.context.check_keyspace_and_permission(&self.local)?;
            if self.context.has_restore_started() {
                return Ok(Some(WatchUpdate::Lost(WatchLoss::OtherOrigin)));
            }
            if env.now() >= progress_deadline {
                return Ok(Some(WatchUpdate::Progress));
            }
            match self.reader.read_snapshot_page(&self.context.watched.selection, progress).await {
                Ok(rows) if rows.is_empty() => {}
                Ok(rows) => return Ok(Some(WatchUpdate::Snapshot(rows))),
                Err(RequestError::RateLimited { .. }) => {
                    env.sleep_until(env.now() + RETRY_BACKOFF).await;
                }
                Err(error) => return Err(error),
            }
        }
        if self.snapshot_end.is_empty() {
            let shards = self.point.positions.keys().copied().collect();
            let current = self.reader.current_positions(shards).await?;
            self.snapshot_end = current.into_iter().map(|(shard, (end, _))| (shard, end)).collect();
        }
        Ok(None)
    }

    /// Returns whether the watch has not yet delivered all changes that were made in a shard while
    /// its snapshot was being read.
    fn is_catching_up(&self, shard: PartitionId) -> bool {
        self.point.positions.get(&shard) < self.snapshot_end.get(&shard)
    }

    /// Starts a poll for the changes after the watch's position in a shard.
    fn start_poll(&self, shard: PartitionId, source: ReplicaSelector) {
        let after = self.point.positions.get(&shard).copied().unwrap_or_default();
        let wait = if self.is_catching_up(shard) { CATCH_UP_WAIT } else { WATCH_WAIT };
        self.polls.push(poll_partition(Arc::clone(&self.context), shard, after, wait, source));
    }

    async fn wait_for_update(&mut self) -> WatchUpdate {
        if self.polls.is_empty() && self.undelivered.is_none() {
            for shard in self.point.positions.keys() {
                self.start_poll(*shard, ReplicaSelector::default());
            }
        }
        let progress_deadline = self.last_message_at + PROGRESS_INTERVAL;
        loop {
            if self.point.snapshot.is_some()
                && !self.is_partial()
                && !self.snapshot_end.keys().any(|shard| self.is_catching_up(*shard))
            {
                self.point.snapshot = None;
                return WatchUpdate::SnapshotComplete;
            }
            let polled = tokio::select! { biased;
                // End the watch when the node is drained. `wait_for` also returns, with an error,
                // if the node has been dropped, which ends the watch too.
                _ = self.closing.wait_for(|closing| *closing) => {
                    return WatchUpdate::Ended(RequestError::not_serving(DRAINED_REASON));
                }
                // When the system state changes, recheck the caller's permission right away, even
                // if no watched key has changed.
                Ok(()) = self.system_changes.changed() => None,
                () = ready(()), if self.undelivered.is_some() => None,
                polled = self.polls.next() => Some(
                    polled.expect("invariant: every partition has a poll in flight until the watch ends"),
                ),
                () = self.local.env.sleep_until(progress_deadline) => {
                    let checked = self.context.check_keyspace_and_permission(&self.local);
                    return checked.map_or_else(WatchUpdate::Ended, |()| WatchUpdate::Progress);
                }
            };
            if let Err(error) = self.context.check_keyspace_and_permission(&self.local) {
                return WatchUpdate::Ended(error);
            }
            if self.context.has_restore_started() {
                return WatchUpdate::Lost(WatchLoss::OtherOrigin);
            }
            let changes = self.collect_changes(polled);
            if !changes.is_empty() {
                return WatchUpdate::Changes(changes);
            }
            if let Some(last) = self.final_update.take() {
                return last;
            }
        }
    }

    /// Collects the changes for one message: from the undelivered page or the poll result `first`,
    /// and then from any other polls that have already completed. Starts the next poll for each
    /// shard whose page is exhausted.
    fn collect_changes(&mut self, first: Option<PollResult>) -> Vec<LogEntryChanges> {
        let mut changes = Vec::new();
        let mut capacity = MessageCapacity::new(MAX_MESSAGE_BYTES);
        let mut next = match first {
            Some(polled) => self.accept_poll_result(polled),
            None => self.undelivered.take(),
        };
        while let Some((mut page, source)) = next {
            let partition = page.partition();
            let entries = page.take_changes(&mut capacity, &mut self.point);
            changes.extend(entries.into_iter().map(|entry| LogEntryChanges { partition, entry }));
            if !page.is_empty() {
                self.undelivered = Some((page, source));
                break;
            }
            self.start_poll(partition, source);
            let polled = self.polls.next().now_or_never().flatten();
            next = polled.and_then(|polled| self.accept_poll_result(polled));
        }
        changes
    }

    /// Returns the page of a completed poll. If the changes are no longer retained, records that
    /// the watch is lost and returns `None`.
    fn accept_poll_result(
        &mut self,
        polled: PollResult,
    ) -> Option<(UndeliveredPage, ReplicaSelector)> {
        debug_assert!(self.undelivered.is_none(), "invariant: pages are delivered one at a time");
        let PollResult { partition, source, outcome } = polled;
        match outcome {
            Ok((entries, through)) => {
                Some((UndeliveredPage::new(partition, entries, through, &self.point), source))
            }
            Err(oldest) => {
                let position = self.point.positions.get(&partition).copied().unwrap_or_default();
                let lost = LostWatchPosition { partition, position, oldest };
                self.final_update = Some(WatchUpdate::Lost(WatchLoss::NotRetained(lost)));
                None
            }
        }
    }
}

/// The state shared by all polls of one watch.
struct WatchContext {
    client: Arc<GroupClient>,
    watched: WatchTarget,
    origin: WatchOrigin,
    caller: Option<Arc<Caller>>,
    user: UserId,
    keyspace_name: String,
    page_bytes: u32,
}

/// The result of polling one shard.
struct PollResult {
    partition: PartitionId,
    /// Tracks which replica to poll next.
    source: ReplicaSelector,
    /// On success, the new log entries and the log index up to which the shard has now been
    /// read. If no replica retains the requested position, the error holds the oldest position from
    /// which a watch can still resume.
    outcome: Result<(Vec<WatchEntry>, LogIndex), LogIndex>,
}

/// A pending long poll for the changes in one shard.
type PollFuture = Pin<Box<dyn Future<Output = PollResult> + Send>>;

impl WatchContext {
    /// Checks that the keyspace still exists and that the caller may still read the watched keys.
    /// Both checks use the local system state.
    fn check_keyspace_and_permission(&self, local: &LocalNode) -> Result<(), RequestError> {
        let Some(state) = self.client.gateway.durable_system_state() else { return Ok(()) };
        let WatchTarget { keyspace, selection } = &self.watched;
        if state.keyspace(*keyspace).is_none() {
            return Err(RequestError::UnknownKeyspace { name: self.keyspace_name.clone() });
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

    /// Returns whether a restore into the keyspace has started since the watch was opened.
    fn has_restore_started(&self) -> bool {
        let keyspace = self.watched.keyspace;
        self.client.gateway.durable_system_state().is_some_and(|state| {
            state.backups().is_restoring(keyspace)
                || current_origin(&state, keyspace) != self.origin
        })
    }

    fn build_poll_request(&self, after: LogIndex, wait: Duration) -> GroupRequest {
        let target = self.watched.clone();
        let max_bytes = self.page_bytes;
        GroupRequest::Watch(Box::new(WatchPoll { target, after, max_bytes, wait, user: self.user }))
    }
}

fn current_origin(state: &SystemState, keyspace: KeyspaceId) -> WatchOrigin {
    let last_restore = state.backups().restored.get(&keyspace).copied().unwrap_or_default();
    WatchOrigin { cluster: state.settings().cluster_id, last_restore }
}

/// Long-polls the replicas of a shard for the changes after the log index `after`. Completes
/// when a replica returns a (possibly empty) page of changes, or when all replicas report that they
/// no longer retain that position.
fn poll_partition(
    context: Arc<WatchContext>,
    partition: PartitionId,
    after: LogIndex,
    wait: Duration,
    mut source: ReplicaSelector,
) -> PollFuture {
    Box::pin(async move {
        let group = GroupId::new(context.watched.keyspace, partition);
        let client = &context.client;
        loop {
            let replicas = client.candidate_nodes(group);
            let node = match source.next_action(&replicas, |node| client.is_responsive(node)) {
                WatchAction::Poll(node) => node,
                WatchAction::Lost { oldest } => {
                    return PollResult { partition, source, outcome: Err(oldest) };
                }
                WatchAction::Backoff => {
                    client.env.sleep_until(client.env.now() + RETRY_BACKOFF).await;
                    continue;
                }
            };
            let deadline = client.env.now() + wait + RESPONSE_GRACE;
            match client
                .send_once(
                    GroupRoute { node, relay_to: None },
                    group,
                    context.build_poll_request(after, wait),
                    deadline,
                )
                .await
            {
                Ok(GroupResponse::Watched(WatchPage::Changed { entries, through }))
                    if through >= after =>
                {
                    source.on_page_received();
                    return PollResult { partition, source, outcome: Ok((entries, through)) };
                }
                Ok(GroupResponse::Watched(WatchPage::Gone { oldest })) => {
                    source.on_history_gap(node, oldest)
                }
                _ => source.on_failure(node),
            }
        }
    })
}
