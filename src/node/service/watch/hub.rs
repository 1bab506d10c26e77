//! Lets all watches of a keyspace on this node share one long poll of each log.
//!
//! A log belongs to a shard of a strong keyspace, or to a node in a quorum keyspace. One *poller*
//! task for each log publishes its pages to the keyspace's [`Hub`]. The position after the last page
//! is the log's *head*. A watch that has reached the head *parks*: it has no request in flight, and
//! its position follows the head until a page has one of its keys.
//!
//! Invariant: a watch skips only published pages that have none of its keys. The hub never
//! decides that a watch is lost. A watch that it cannot serve reads from the replicas itself.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coterie_core::plant;
use coterie_core::quorum::feed::tracker::FeedOrigin;
use coterie_core::shard::watch::{KeySelection, WatchTarget};
use coterie_core::types::{Key, KeyspaceId};
use futures_util::future::{BoxFuture, FutureExt};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use super::memory::{Cached, Page, WatchMemory};
use crate::context::progress::idle;

/// The number of watches that are woken before other tasks get a turn.
const WAKE_BATCH: usize = 16;

/// The maximum number of recent pages that are kept for each log.
const MAX_RECENT_PAGES: usize = 1024;

/// A page that a poller publishes.
pub(super) trait LogPage: Page {
    /// Identifies a log within its keyspace.
    type Log: Copy + Ord + Send + Sync + 'static;
    /// A position in a log.
    type Position: Copy + Ord + Send + Sync + 'static;
    /// The state of a log after a page.
    type Head: Clone + Send + Sync + 'static;

    fn position(head: &Self::Head) -> Self::Position;
    fn head(&self) -> Self::Head;
    fn keys(&self) -> impl Iterator<Item = &Key>;
}

/// What a watch does next in one log.
pub(super) enum NextStep<P: LogPage> {
    /// Wait, because the poller has not reached a replica.
    Unavailable,
    /// Wait, because the watch is at or after this head.
    Parked(P::Head),
    /// Deliver from this page, which starts at or before the watch's position.
    Deliver(Arc<P>),
    /// Read from a replica, because no shared page leads to this head.
    Read(P::Head),
}

/// The hubs of the watched keyspaces of one mode.
pub(super) struct Hubs<P: LogPage> {
    memory: Arc<WatchMemory>,
    /// The selection that pollers request in addition to the watched keys.
    base_selection: Option<KeySelection>,
    open: Mutex<Vec<Weak<HubOwner<P>>>>,
}

/// Stops the tasks of a hub when its last watch is closed.
struct HubOwner<P: LogPage> {
    keyspace: KeyspaceId,
    origin: FeedOrigin,
    hub: Arc<Hub<P>>,
    tasks: Mutex<BTreeMap<HubTask<P::Log>, oneshot::Sender<()>>>,
}

/// Identifies a task of a hub.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum HubTask<L> {
    Waker,
    RingObserver,
    Poller(L),
}

/// The state that the pollers and the watches of one keyspace share.
pub(super) struct Hub<P: LogPage> {
    memory: Arc<WatchMemory>,
    state: Mutex<HubState<P>>,
    has_wakeups: Notify,
    /// Notified when [`Hub::selection`] changes.
    pub(super) widened: Notify,
}

struct HubState<P: LogPage> {
    selection: KeySelection,
    logs: BTreeMap<P::Log, RecentPages<P>>,
    watches: BTreeMap<u64, Subscriber<P>>,
    index: SelectionIndex,
    wakeups: BTreeSet<u64>,
    next_id: u64,
}

struct RecentPages<P: LogPage> {
    head: P::Head,
    /// Consecutive pages up to the head, each with the position that precedes it.
    pages: VecDeque<(P::Position, Cached<P>)>,
}

struct Subscriber<P: LogPage> {
    woken: Arc<Notify>,
    /// The logs in which the watch has parked. The value is the position up to which it may skip, or
    /// `None` while that is the head.
    parked: BTreeMap<P::Log, Option<P::Position>>,
    /// The end of the last page of each log that had one of the watch's keys, since the last reset.
    last_matches: BTreeMap<P::Log, P::Position>,
}

/// One watch's registration with a hub.
pub(super) struct Subscription<P: LogPage> {
    pub(super) id: u64,
    selection: KeySelection,
    owner: Arc<HubOwner<P>>,
    /// Notified when [`Subscription::next_step`] may have a new result.
    pub(super) woken: Arc<Notify>,
}

impl<P: LogPage> Hubs<P> {
    pub(super) fn new(memory: &Arc<WatchMemory>, base_selection: Option<KeySelection>) -> Self {
        Hubs { memory: Arc::clone(memory), base_selection, open: Mutex::default() }
    }

    /// Registers a watch with the hub of its keyspace.
    pub(super) fn subscribe(&self, target: &WatchTarget, origin: FeedOrigin) -> Subscription<P> {
        let owner = self.find_or_create(target, origin);
        let woken = Arc::new(Notify::new());
        let id = owner.hub.add_watch(&target.selection, Arc::clone(&woken));
        let subscription = Subscription { id, selection: target.selection.clone(), owner, woken };
        subscription.ensure_task(HubTask::Waker, |hub| hub.run_waker().boxed());
        subscription
    }

    fn find_or_create(&self, target: &WatchTarget, origin: FeedOrigin) -> Arc<HubOwner<P>> {
        let keyspace = target.keyspace;
        let mut open = self.open.lock();
        open.retain(|owner| owner.strong_count() > 0);
        for owner in open.iter().filter_map(Weak::upgrade) {
            if owner.keyspace == keyspace && owner.origin == origin {
                return owner;
            }
        }
        let hub = Arc::new(Hub {
            memory: Arc::clone(&self.memory),
            state: Mutex::new(HubState {
                selection: self.base_selection.as_ref().unwrap_or(&target.selection).clone(),
                logs: BTreeMap::new(),
                watches: BTreeMap::new(),
                index: SelectionIndex::default(),
                wakeups: BTreeSet::new(),
                next_id: 0,
            }),
            has_wakeups: Notify::new(),
            widened: Notify::new(),
        });
        let owner = Arc::new(HubOwner { keyspace, origin, hub, tasks: Mutex::default() });
        open.push(Arc::downgrade(&owner));
        owner
    }
}

impl<P: LogPage> Hub<P> {
    fn add_watch(&self, selection: &KeySelection, woken: Arc<Notify>) -> u64 {
        let mut state = self.state.lock();
        let id = state.next_id;
        state.next_id += 1;
        let watch = Subscriber { woken, parked: BTreeMap::new(), last_matches: BTreeMap::new() };
        state.watches.insert(id, watch);
        state.index.insert(selection, id);
        let covering = covering_selection(&state.selection, selection);
        if covering != state.selection {
            // The earlier pages lack the keys of the new watch.
            state.selection = covering;
            state.logs.values_mut().for_each(|recent| recent.pages.clear());
            self.widened.notify_waiters();
        }
        id
    }

    /// Returns the keys that pollers must request. They include those of every watch.
    pub(super) fn selection(&self) -> KeySelection {
        self.state.lock().selection.clone()
    }

    /// Returns the head of a log, or `None` if the log is unavailable.
    pub(super) fn head(&self, log: P::Log) -> Option<P::Head> {
        self.state.lock().logs.get(&log).map(|recent| recent.head.clone())
    }

    /// Appends the page that follows the head, and wakes the parked watches of its keys. Ignores the
    /// page if the selection has changed since it was `requested`.
    pub(super) fn publish(&self, log: P::Log, requested: &KeySelection, page: P) {
        let mut state = self.state.lock();
        let HubState { selection, logs, watches, index, wakeups, .. } = &mut *state;
        let Some(recent) = logs.get_mut(&log).filter(|_| *selection == *requested) else { return };
        let start = P::position(&recent.head);
        recent.head = page.head();
        let end = P::position(&recent.head);
        if end == start {
            return;
        }
        for id in index.matching(page.keys()) {
            let Some(watch) = watches.get_mut(&id) else { continue };
            watch.last_matches.insert(log, end);
            if watch.stop_skipping(log, start) {
                wakeups.insert(id);
            }
        }
        recent.pages.push_back((start, self.memory.insert(page)));
        if recent.pages.len() > MAX_RECENT_PAGES {
            recent.pages.pop_front();
        }
        if !wakeups.is_empty() {
            self.has_wakeups.notify_one();
        }
    }

    /// Continues a log at a head that does not follow from its pages, or marks it as unavailable.
    pub(super) fn reset(&self, log: P::Log, head: Option<P::Head>) {
        let mut state = self.state.lock();
        let previous = match head {
            Some(head) => state.logs.insert(log, RecentPages { head, pages: VecDeque::new() }),
            None if state.logs.contains_key(&log) => state.logs.remove(&log),
            None => return,
        };
        if let Some(previous) = previous {
            for watch in state.watches.values_mut() {
                watch.stop_skipping(log, P::position(&previous.head));
                watch.last_matches.remove(&log);
            }
        }
        drop(state);
        self.wake_all();
    }

    /// Wakes every watch, a few at a time.
    pub(super) fn wake_all(&self) {
        let mut state = self.state.lock();
        state.wakeups = state.watches.keys().copied().collect();
        self.has_wakeups.notify_one();
    }

    /// Wakes watches in small batches, so that other requests do not queue behind all of them.
    async fn run_waker(self: Arc<Self>) {
        loop {
            self.has_wakeups.notified().await;
            let wakeups = std::mem::take(&mut self.state.lock().wakeups);
            for (count, id) in wakeups.into_iter().enumerate() {
                self.wake(id);
                if count % WAKE_BATCH == WAKE_BATCH - 1 {
                    tokio::task::yield_now().await;
                }
            }
        }
    }

    fn wake(&self, id: u64) {
        if let Some(watch) = self.state.lock().watches.get(&id) {
            watch.woken.notify_one();
        }
    }
}

impl<P: LogPage> Subscriber<P> {
    /// Stops following the head of `log` at `position`. Returns whether the watch was following it.
    fn stop_skipping(&mut self, log: P::Log, position: P::Position) -> bool {
        let Some(limit) = self.parked.get_mut(&log) else { return false };
        let was_following = limit.is_none();
        plant!(WokenWatchSkipsPage, return was_following);
        limit.get_or_insert(position);
        was_following
    }
}

impl<P: LogPage> Subscription<P> {
    /// Starts a task unless the hub already has it. It runs until the hub's last watch is closed.
    pub(super) fn ensure_task(
        &self,
        task: HubTask<P::Log>,
        start: impl FnOnce(Arc<Hub<P>>) -> BoxFuture<'static, ()>,
    ) {
        self.owner.tasks.lock().entry(task).or_insert_with(|| {
            let (stop, stopped) = oneshot::channel::<()>();
            let running = start(Arc::clone(&self.owner.hub));
            self.owner.hub.memory.workers.spawn("watch_hub", async move {
                tokio::select! { biased;
                    _ = stopped => {}
                    () = idle(running) => {}
                }
            });
            stop
        });
    }

    /// Returns the head if the watch has passed the last page with one of its keys, and otherwise
    /// `position`. A watch that was too slow to park thus does not need the later pages, which may
    /// have been evicted. The position must be in the same history as the head.
    pub(super) fn skip_unmatched_pages(&self, log: P::Log, position: P::Position) -> P::Position {
        let state = self.owner.hub.state.lock();
        let last_match = state.watches.get(&self.id).and_then(|watch| watch.last_matches.get(&log));
        match (last_match, state.logs.get(&log)) {
            (Some(end), Some(recent)) if position >= *end => {
                position.max(P::position(&recent.head))
            }
            _ => position,
        }
    }

    /// Advances `position` past the pages that the watch has skipped, and returns its next step.
    /// `is_comparable` returns whether the position is known to be in the same history as a head.
    pub(super) fn next_step(
        &self,
        log: P::Log,
        position: &mut P::Position,
        is_comparable: impl FnOnce(&P::Head) -> bool,
    ) -> NextStep<P> {
        let mut state = self.owner.hub.state.lock();
        let HubState { logs, watches, .. } = &mut *state;
        let watch = watches.get_mut(&self.id).expect("invariant: a subscription is registered");
        let recent = logs.get(&log);
        let head = recent.map(|recent| P::position(&recent.head));
        if let Some(skipped) = watch.parked.remove(&log).and_then(|limit| limit.or(head)) {
            *position = skipped.max(*position);
        }
        let Some(recent) = recent else { return NextStep::Unavailable };
        if !is_comparable(&recent.head) {
            return NextStep::Read(recent.head.clone());
        }
        if Some(*position) >= head {
            watch.parked.insert(log, None);
            return NextStep::Parked(recent.head.clone());
        }
        let started = recent.pages.partition_point(|(start, _)| *start <= *position);
        match started.checked_sub(1).and_then(|index| recent.pages[index].1.get()) {
            Some(page) => NextStep::Deliver(page),
            None => NextStep::Read(recent.head.clone()),
        }
    }
}

impl<P: LogPage> Drop for Subscription<P> {
    fn drop(&mut self) {
        let mut state = self.owner.hub.state.lock();
        state.watches.remove(&self.id);
        state.index.remove(&self.selection, self.id);
    }
}

/// Returns the narrowest selection that includes both arguments.
fn covering_selection(first: &KeySelection, second: &KeySelection) -> KeySelection {
    if first == second {
        return first.clone();
    }
    let bytes = first.key_or_prefix();
    let common = bytes.iter().zip(second.key_or_prefix()).take_while(|(a, b)| a == b).count();
    KeySelection::Prefix(Bytes::copy_from_slice(&bytes[..common]))
}

/// Finds the watches of a key with one lookup for each distinct length of the watched prefixes.
#[derive(Default)]
struct SelectionIndex {
    /// The watches by the length of their prefix, which is `None` for a single key.
    by_length: BTreeMap<Option<usize>, WatchesByBytes>,
}

type WatchesByBytes = BTreeMap<Vec<u8>, BTreeSet<u64>>;

impl SelectionIndex {
    fn insert(&mut self, selection: &KeySelection, id: u64) {
        let watches = self.by_length.entry(prefix_length(selection)).or_default();
        watches.entry(selection.key_or_prefix().to_vec()).or_default().insert(id);
    }

    fn remove(&mut self, selection: &KeySelection, id: u64) {
        let length = prefix_length(selection);
        let Some(watches) = self.by_length.get_mut(&length) else { return };
        let Some(ids) = watches.get_mut(selection.key_or_prefix()) else { return };
        ids.remove(&id);
        if ids.is_empty() {
            watches.remove(selection.key_or_prefix());
        }
        if watches.is_empty() {
            self.by_length.remove(&length);
        }
    }

    /// Returns each watch that selects any of `keys`, once.
    fn matching<'a>(&self, keys: impl Iterator<Item = &'a Key>) -> Vec<u64> {
        let mut matched = BTreeMap::new();
        for key in keys {
            let key = key.as_bytes();
            for (length, watches) in self.by_length.range(..=Some(key.len())) {
                let bytes = &key[..length.unwrap_or(key.len())];
                if let Some(ids) = watches.get(bytes) {
                    matched.insert((*length, bytes), ids);
                }
            }
        }
        matched.into_values().flatten().copied().collect()
    }
}

fn prefix_length(selection: &KeySelection) -> Option<usize> {
    match selection {
        KeySelection::Key(_) => None,
        KeySelection::Prefix(prefix) => Some(prefix.len()),
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::shard::watch::token::WatchOrigin;
    use coterie_core::types::{ClusterId, LogIndex, PartitionId};

    use super::*;
    use crate::context::memory::MemoryBudget;
    use crate::context::workers::Workers;
    use crate::context::workers::faults::WorkerFault;
    use crate::service::watch::pollers::ShardPage;

    #[tokio::test]
    async fn slow_watch_skips_evicted_pages_but_not_its_changes_or_a_gap() {
        let memory = WatchMemory::new(&MemoryBudget::new(0), &Workers::standalone());
        let all = KeySelection::Prefix(Bytes::new());
        let hubs = Hubs::<ShardPage>::new(&memory, Some(all.clone()));
        let selection = KeySelection::Key(Key::from("watched"));
        let target = WatchTarget { keyspace: KeyspaceId(1), selection };
        let history = WatchOrigin { cluster: ClusterId(1), last_restore: LogIndex(0) };
        let watch = hubs.subscribe(&target, FeedOrigin { history, disabled_in: 0 });
        let hub = &watch.owner.hub;
        let shard = PartitionId(0);
        let publish = |key: &str, index: u64| {
            let omitted = vec![Key::from(key)];
            let page = ShardPage { entries: Vec::new(), omitted, through: LogIndex(index) };
            hub.publish(shard, &all, page);
        };
        let skip_from = |index: u64| watch.skip_unmatched_pages(shard, LogIndex(index)).0;

        hub.reset(shard, Some(LogIndex(0)));
        publish("watched", 1);
        let head = 2 * MAX_RECENT_PAGES as u64;
        (2..=head).for_each(|index| publish("other", index));
        assert_eq!(skip_from(0), 0);
        assert_eq!(skip_from(1), head);
        assert_eq!(skip_from(head + 1), head + 1);

        publish("watched", head + 1);
        assert_eq!(skip_from(head), head);
        hub.reset(shard, Some(LogIndex(head + 9)));
        assert_eq!(skip_from(head + 1), head + 1);
    }

    #[tokio::test]
    async fn hang_and_panic_of_a_hub_task_are_reported() {
        let workers = Workers::standalone();
        workers.set_stall_timeout(std::time::Duration::ZERO);
        let hubs = Hubs::<ShardPage>::new(&WatchMemory::new(&MemoryBudget::new(0), &workers), None);
        let selection = KeySelection::Key(Key::from("watched"));
        let target = WatchTarget { keyspace: KeyspaceId(1), selection };
        let history = WatchOrigin { cluster: ClusterId(1), last_restore: LogIndex(0) };
        let _watch = hubs.subscribe(&target, FeedOrigin { history, disabled_in: 0 });
        for (fault, state) in [
            (None, "idle"),
            (Some(WorkerFault::Hang), "stalled"),
            (Some(WorkerFault::Panic), "failed"),
        ] {
            workers.set_fault("watch_hub", fault);
            let reached = async {
                while !workers.reports().iter().any(|it| it.state == state) {
                    tokio::task::yield_now().await;
                }
            };
            tokio::time::timeout(std::time::Duration::from_secs(60), reached).await.expect(state);
        }
    }

    #[test]
    fn index_and_covering_selection_agree_with_the_selections() {
        let texts = ["", "a", "ab", "abc", "ac", "b"];
        let keys = texts.map(Key::from);
        let prefixes = texts.map(|text| KeySelection::Prefix(Bytes::from(text)));
        let selections = [keys.clone().map(KeySelection::Key), prefixes].concat();
        let mut index = SelectionIndex::default();
        selections.iter().zip(0..).for_each(|(selection, id)| index.insert(selection, id));
        for (selection, id) in selections.iter().zip(0..) {
            for key in &keys {
                let matched = index.matching([key, key].into_iter());
                let count = matched.into_iter().filter(|other| *other == id).count();
                assert_eq!(count, usize::from(selection.contains(key)), "{selection:?} {key:?}");
                for other in selections.iter().filter(|other| other.contains(key)) {
                    assert!(covering_selection(selection, other).contains(key));
                }
            }
            index.remove(selection, id);
        }
        assert!(index.by_length.is_empty());
    }
}
