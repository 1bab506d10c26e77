//! A simulated client that watches all keys of the strong keyspace, and a log of the changes that
//! it receives. The client moves between nodes and resumes from its watch token each time.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::shard::watch::KeySelection;
use coterie_core::shard::watch::token::WatchPositions;
use coterie_core::types::{GroupId, KeyspaceId, LogIndex, Moment};
use coterie_node::context::observer::AppliedEntry;
use coterie_node::service::watch::{LogEntryChanges, Watch, WatchLoss, WatchRequest, WatchUpdate};
use coterie_test_support::rng::SimRng;
use parking_lot::Mutex;

use super::{KEYSPACE, keyspace};
use crate::cluster::{Session, SimCluster};
use crate::requests::RequestOptions;
use crate::run::has_panicked;

/// Every applied entry, as observed on the first replica that applied it.
pub(crate) type AppliedEntries = BTreeMap<(GroupId, LogIndex), AppliedEntry>;

/// Interval at which the watch's progress is polled.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// A time in which the workload makes more changes than a small history in memory can hold.
const LONG_DISCONNECT: Duration = Duration::from_secs(30);

/// How long the watch may take to catch up once the Raft groups are healthy.
///
/// The timeout is long because a watch with no new changes reports its progress only after ten
/// seconds. The client may switch nodes several times before it stays on one node for ten seconds.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(300);

/// A sequence of watches in which each watch resumed from the token of the previous one. Together
/// they must not have missed any change.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct WatchSegment {
    /// The log position in each shard at which the segment's first watch started.
    pub(crate) start: WatchPositions,
    /// The log position in each shard that the segment's latest watch has reached.
    pub(crate) reached: WatchPositions,
    /// The changes received, in order.
    pub(crate) changes: Vec<LogEntryChanges>,
    /// The time of the last progress message that followed each number of `changes`.
    pub(crate) progress: BTreeMap<usize, Moment>,
    /// Why the segment ended, if it has.
    pub(crate) loss: Option<WatchLoss>,
}

impl WatchSegment {
    pub(crate) fn record_progress(&mut self, now: Moment) {
        self.progress.insert(self.changes.len(), now);
    }
}

/// Everything that the watch client has received. A new segment starts whenever a watch cannot
/// resume from its token and has to start again at the current position.
#[derive(Default)]
pub(crate) struct WatchLog {
    segments: Mutex<Vec<WatchSegment>>,
}

impl WatchLog {
    pub(crate) fn segments(&self) -> Vec<WatchSegment> {
        self.segments.lock().clone()
    }

    fn start_segment(&self, watch: &Watch) {
        let start = watch.positions().clone();
        let segment = WatchSegment { reached: start.clone(), start, ..WatchSegment::default() };
        self.segments.lock().push(segment);
    }

    fn record_changes(&self, changes: Vec<LogEntryChanges>, watch: &Watch) {
        if let Some(segment) = self.segments.lock().last_mut() {
            segment.changes.extend(changes);
            segment.reached.clone_from(watch.positions());
        }
    }

    fn record_progress(&self, now: Moment, watch: &Watch) {
        self.record_changes(Vec::new(), watch);
        if let Some(segment) = self.segments.lock().last_mut() {
            segment.record_progress(now);
        }
    }

    fn record_loss(&self, loss: WatchLoss) {
        if let Some(segment) = self.segments.lock().last_mut() {
            segment.loss = Some(loss);
        }
    }

    /// Waits until the watch client has received the changes of all Raft log entries applied so
    /// far. Returns a description of each shard on which it is still behind after
    /// `CATCH_UP_TIMEOUT`.
    pub(crate) async fn wait_until_caught_up(&self, cluster: &SimCluster) -> Vec<String> {
        let applied = cluster.steps.applied_entries();
        let watched = keyspace(cluster, KEYSPACE).id;
        let deadline = cluster.scheduler.now() + CATCH_UP_TIMEOUT;
        loop {
            let behind = self.lagging_shards(watched, &applied);
            if behind.is_empty() || cluster.scheduler.now() >= deadline || has_panicked() {
                return behind;
            }
            cluster.scheduler.sleep(POLL_INTERVAL).await;
        }
    }

    fn lagging_shards(&self, watched: KeyspaceId, applied: &AppliedEntries) -> Vec<String> {
        let segments = self.segments.lock();
        let Some(last) = segments.last() else { return vec!["the watch never started".to_owned()] };
        let last_indexes = applied.keys().filter(|(group, _)| group.keyspace == watched);
        let last_indexes: BTreeMap<GroupId, LogIndex> = last_indexes.copied().collect();
        let reached = |group: GroupId| last.reached.get(&group.shard).copied();
        let is_behind = |(group, end): &(GroupId, LogIndex)| reached(*group) < Some(*end);
        let describe = |(group, end)| {
            format!(
                "the watch on group {group} is at {:?}, but the log ends at {end}",
                reached(group)
            )
        };
        last_indexes.into_iter().filter(is_behind).map(describe).collect()
    }
}

/// The watch client.
pub(crate) struct Watcher {
    pub(crate) cluster: Arc<SimCluster>,
    pub(crate) log: Arc<WatchLog>,
    pub(crate) rng: SimRng,
    /// The token to resume from, or `None` to start at the current position.
    pub(crate) token: Option<String>,
}

impl Watcher {
    /// Watches until the task is aborted.
    pub(crate) async fn run(mut self) {
        loop {
            let machine = self.rng.random_index(self.cluster.spec.machines);
            if let Some(session) = self.cluster.session(machine) {
                self.watch_on_node(session, machine).await;
            }
            // Occasionally pause for a very long time, so that the nodes may discard changes that
            // the watch needs in order to resume.
            let max_pause_ms = self.rng.pick(&[500, 500, 500, 10_000]);
            let pause = Duration::from_millis(self.rng.between(10, max_pause_ms));
            self.cluster.scheduler.sleep(pause).await;
        }
    }

    /// Watches on one node for a random time, or until the node crashes.
    async fn watch_on_node(&mut self, mut session: Session, machine: usize) {
        let options = RequestOptions { keyspace: Some(KEYSPACE.into()), ..Default::default() };
        let selection = KeySelection::Prefix(Bytes::new());
        let request = WatchRequest { from: self.token.clone(), ..WatchRequest::new(selection) };
        let node = session.node.clone();
        let started = tokio::select! { biased;
            () = session.wait_for_crash() => return,
            started = node.watches.watch(request, options.into()) => started,
        };
        let mut watch = match started {
            Ok(watch) => watch,
            Err(error) => {
                return self.log_watch_event(machine, format_args!("failed to start: {error}"));
            }
        };
        let is_new_segment = self.token.replace(watch.resume_token()).is_none();
        if is_new_segment {
            self.log.start_segment(&watch);
            // Sometimes disconnect at once and miss much of the workload. The watch must then resume
            // from the change feed, or report that it is lost.
            if self.rng.chance(300) {
                drop((watch, node, session));
                return self.cluster.scheduler.sleep(LONG_DISCONNECT).await;
            }
        }
        let timer = Duration::from_millis(self.rng.between(500, 30_000));
        let timer = self.cluster.scheduler.sleep(timer);
        tokio::pin!(timer);
        loop {
            let message = tokio::select! { biased;
                () = session.wait_for_crash() => return,
                () = &mut timer => return,
                message = watch.next() => message,
            };
            let Some(message) = message else { return };
            match message.update {
                WatchUpdate::Changes(changes) => self.log.record_changes(changes, &watch),
                WatchUpdate::Progress => {
                    self.log.record_progress(self.cluster.scheduler.now(), &watch)
                }
                WatchUpdate::Snapshot(_) | WatchUpdate::SnapshotComplete => {
                    panic!("the watch did not request a snapshot")
                }
                WatchUpdate::Rows(_) | WatchUpdate::QuorumProgress(_) => {
                    panic!("the watched keyspace is strong")
                }
                WatchUpdate::Ended(error) => {
                    return self.log_watch_event(machine, format_args!("ended: {error}"));
                }
                WatchUpdate::Lost(lost) => {
                    self.log_watch_event(machine, format_args!("was lost: {lost:?}"));
                    self.log.record_loss(lost);
                    self.token = None;
                    return;
                }
            }
            self.token = Some(message.token);
        }
    }

    fn log_watch_event(&self, machine: usize, event: std::fmt::Arguments<'_>) {
        self.cluster.log(format_args!("the watch on {machine} {event}"));
    }
}
