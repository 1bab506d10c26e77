//! A watch of a strong keyspace, for one client: asks a replica of each partition for what came
//! behind the watch's position, over and over, and puts together what they tell.
//!
//! Each partition has one question under way at most, and the next is asked once the client has
//! taken the answer: a slow client holds up nobody, and keeps a page of each partition at most.
//! What is asked, and of whom, is in [`crate::protocol::watch`].

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::FutureExt;
use futures_util::stream::{self, FuturesUnordered, StreamExt, TryStreamExt};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::config::live::Live;
use crate::node::raft::client::{GroupClient, Way};
use crate::node::replica::Replica;
use crate::node::service::call::Target;
use crate::node::service::drain::DRAINED;
use crate::node::service::{Attached, Node};
use crate::protocol::access::{Caller, Demand, Denied};
use crate::protocol::kv::{RequestError, RequestOptions};
use crate::protocol::message::{Ask, Told};
use crate::protocol::ring::Partitioning;
use crate::protocol::system::SystemState;
use crate::protocol::system::keyspace::Mode;
use crate::protocol::watch::token::{self, Positions};
use crate::protocol::watch::{
    Selection, Source, Turn, WATCH_WAIT, WatchAsk, WatchEntry, WatchPage, Watched,
};
use crate::telemetry::Operation;
use crate::types::{GroupId, Key, LogIndex, Moment, PartitionId};

/// How long a client hears nothing at most: then it is told how far the watch has come.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// A message to the client is cut once its events have this many bytes.
const MESSAGE_BYTES: usize = 1 << 20;

/// Partitions that are asked at once where a watch begins.
const BEGINNINGS_AT_ONCE: usize = 64;

/// How long after it should have answered a replica counts as lost.
const ANSWER_GRACE: Duration = Duration::from_secs(2);

/// How long a question rests that nobody can be asked now.
const REST: Duration = Duration::from_millis(100);

/// Bytes that pages of all partitions have together, if each ends where it should.
const PAGES_BYTES: usize = 4 << 20;
const PAGE_BYTES_MIN: usize = 16 << 10;
const PAGE_BYTES_MAX: usize = 1 << 20;

/// A client's request to watch keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchRequest {
    /// Which keys.
    pub selection: Selection,
    /// The token of where to go on; from now on when absent.
    pub from: Option<String>,
}

/// A message to a client that watches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WatchMessage {
    /// The news that the message brings.
    pub news: News,
    /// Where a watch goes on that is begun anew once this message was heard.
    pub token: String,
}

/// News of a watch: changes, progress, or its end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum News {
    /// Keys changed.
    Changes(Vec<Changes>),
    /// Nothing, up to the token.
    Progress,
    /// Changes after the watch's position are no longer available. The client has to list the keys
    /// and begin a new watch. This is the last message.
    Lost(LostPosition),
    /// The watch ends, and why. It is the last message.
    Ended(RequestError),
}

/// Changes that one entry of a partition's log made at once, under one revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Changes {
    /// The partition.
    pub partition: PartitionId,
    /// The entry.
    pub entry: WatchEntry,
}

/// A position that no replica of a partition can go on from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LostPosition {
    /// The partition.
    pub partition: PartitionId,
    /// The last entry of it that the watch has seen.
    pub position: LogIndex,
    /// The first entry from which on a replica has all.
    pub oldest: LogIndex,
}

/// The watches of a node.
pub(crate) struct Watches {
    max: Live<usize>,
    open: Arc<Mutex<OpenWatches>>,
    ending: watch::Sender<bool>,
}

/// How many watches each user has open. Where rights are not checked, all clients count as one that
/// is no user.
type OpenWatches = BTreeMap<Option<String>, usize>;

impl Watches {
    pub(crate) fn new(max: Live<usize>) -> Watches {
        Watches { max, open: Arc::default(), ending: watch::Sender::new(false) }
    }

    /// How many clients have open.
    pub(crate) fn open(&self) -> usize {
        self.open.lock().values().sum()
    }

    /// Ends all watches, now and later, or lets them begin again.
    pub(crate) fn end(&self, end: bool) {
        self.ending.send_replace(end);
    }

    /// Tells when clients are to go on at other nodes.
    pub(crate) fn ending(&self) -> watch::Receiver<bool> {
        self.ending.subscribe()
    }

    /// Finds a place for another watch. A user may have no more watches than are left free, so that
    /// one alone cannot take all.
    fn admit(&self, user: Option<String>) -> Result<Place, RequestError> {
        let limit = "watches_max";
        let max = self.max.get();
        let mut open = self.open.lock();
        let free = max.saturating_sub(open.values().sum());
        if free == 0 {
            return Err(RequestError::Overloaded { limit, max });
        }
        let held = open.get(&user).copied().unwrap_or_default();
        if let Some(user) = &user
            && held >= free
        {
            let user = user.clone();
            return Err(RequestError::ShareExceeded { limit, max, user, held });
        }
        open.insert(user.clone(), held + 1);
        Ok(Place { user, open: Arc::clone(&self.open) })
    }
}

/// The place of one watch, which is free again once this is dropped.
struct Place {
    user: Option<String>,
    open: Arc<Mutex<OpenWatches>>,
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut open = self.open.lock();
        if let Some(held) = open.get_mut(&self.user) {
            *held -= 1;
        }
        open.retain(|_, held| *held > 0);
    }
}

/// A watch under way. It is asked for one message after the other; dropping it ends it.
pub struct Watch {
    subject: Arc<Subject>,
    partitioning: Partitioning,
    positions: Positions,
    polls: FuturesUnordered<Poll>,
    /// News to send next, before the watch waits for more.
    last_words: Option<News>,
    is_over: bool,
    said_at: Moment,
    local: Arc<Replica>,
    ending: watch::Receiver<bool>,
    /// Told when the system group has decided something, such as who may read.
    decided: watch::Receiver<Option<Arc<SystemState>>>,
    _place: Place,
}

impl Node {
    /// Watches keys of a strong keyspace: from now on, so that every write that begins after this
    /// has returned is seen, or from where a token says.
    ///
    /// # Errors
    /// [`RequestError::NotAvailable`] in a quorum keyspace; [`RequestError::Overloaded`] and
    /// [`RequestError::ShareExceeded`] naming `watches_max`; [`RequestError::Invalid`] naming
    /// `from` or `key`; without a token also what keeps a linearizable read from being answered.
    pub async fn watch(
        &self,
        request: WatchRequest,
        options: RequestOptions,
    ) -> Result<Watch, RequestError> {
        let began = self.local.env.now();
        let counted = (Operation::Watch, options.keyspace.clone());
        let watched = request.selection.bytes();
        let deed = self.deed(counted.0, false, &options, || vec![Key(watched.clone())]);
        let outcome = self.begin_watch(request, options).await;
        self.finish(counted, (began, deed), outcome)
    }

    async fn begin_watch(
        &self,
        request: WatchRequest,
        mut options: RequestOptions,
    ) -> Result<Watch, RequestError> {
        let attached = self.attached()?;
        match &request.selection {
            Selection::Prefix(prefix) if prefix.is_empty() => {}
            selection => self.check_key(selection.bytes())?,
        }
        let (target, _epoch) = self.resolve(attached, &mut options).await?;
        let Target::Strong(keyspace) = target else {
            let name = options.keyspace_name();
            return Err(RequestError::not_available(NEEDS_STRONG, name, Mode::Quorum));
        };
        let partitioning = attached.topology.load().ring.partitioning();
        let watched = Watched { keyspace: keyspace.id, selection: request.selection };
        let partitions = watched.selection.partitions(partitioning);
        let page_bytes = PAGES_BYTES / partitions.len().max(1);
        let subject = Subject {
            client: Arc::clone(&attached.groups.client),
            watched,
            caller: options.caller.clone(),
            keyspace_name: keyspace.name,
            page_bytes: page_bytes.clamp(PAGE_BYTES_MIN, PAGE_BYTES_MAX) as u32,
        };
        let decided = attached.groups.gateway.follow_system();
        subject.check(&self.local)?;
        let is_guarded = attached.groups.gateway.is_guarded();
        let user = is_guarded.then(|| self.user(options.caller.as_deref())).flatten();
        let place = self.watches.admit(user)?;
        let positions = match &request.from {
            Some(text) => token::resume(text, &subject.watched, partitioning)
                .map_err(|error| RequestError::invalid("from", error))?,
            None => self.beginnings(attached, &subject, partitions, &options).await?,
        };
        let subject = Arc::new(subject);
        let first = |(partition, position): (&PartitionId, &LogIndex)| {
            poll(Arc::clone(&subject), *partition, *position, Source::default())
        };
        Ok(Watch {
            polls: positions.iter().map(first).collect(),
            subject: Arc::clone(&subject),
            partitioning,
            positions,
            last_words: None,
            is_over: false,
            said_at: self.local.env.now(),
            local: Arc::clone(&self.local),
            ending: self.watches.ending(),
            decided,
            _place: place,
        })
    }

    /// How far all partitions have come by now: whatever was acknowledged lies no further.
    async fn beginnings(
        &self,
        attached: &Attached,
        subject: &Subject,
        partitions: Vec<PartitionId>,
        options: &RequestOptions,
    ) -> Result<Positions, RequestError> {
        let topology = attached.topology.load();
        let state = attached.groups.gateway.system();
        let keyspace = state.as_ref().and_then(|state| state.keyspace(subject.watched.keyspace));
        let gone = || RequestError::UnknownKeyspace { name: subject.keyspace_name.clone() };
        let keyspace = keyspace.ok_or_else(gone)?;
        let strong = self.strong(attached, &topology.ring, keyspace);
        let position = async |partition| {
            let position = strong.position(partition, options).await?;
            Ok::<_, RequestError>((partition, position))
        };
        let asked = stream::iter(partitions).map(position);
        asked.buffer_unordered(BEGINNINGS_AT_ONCE).try_collect().await
    }
}

/// The feature that a keyspace of another mode does not offer, as the error names it.
const NEEDS_STRONG: &str = "a watch, which needs a keyspace of mode strong,";

impl Watch {
    /// Where a watch goes on that is begun anew now.
    pub fn token(&self) -> String {
        token::encode(&self.subject.watched, self.partitioning, &self.positions)
    }

    /// The last entry of each partition that the watch has told of, or passed over as none of its
    /// own.
    pub fn positions(&self) -> &Positions {
        &self.positions
    }

    /// The next message; `None` after the last. There is one every ten seconds at least.
    pub async fn next(&mut self) -> Option<WatchMessage> {
        if self.is_over {
            return None;
        }
        let barred = self.local.health.barred().map(str::to_owned);
        let news = match (self.last_words.take(), barred) {
            (Some(last), _) => last,
            (None, Some(reason)) => News::Ended(RequestError::NotServing { reason }),
            (None, None) => self.wait_for_news().await,
        };
        self.is_over = matches!(news, News::Lost(_) | News::Ended(_));
        match &news {
            News::Changes(changes) => {
                let events = changes.iter().map(|changes| changes.entry.events.len() as u64);
                self.local.metrics.watch_events.inc_by(events.sum());
            }
            News::Lost(_) => {
                self.local.metrics.watches_lost.inc();
            }
            News::Progress | News::Ended(_) => {}
        }
        self.said_at = self.local.env.now();
        Some(WatchMessage { news, token: self.token() })
    }

    async fn wait_for_news(&mut self) -> News {
        let quiet_until = self.said_at + PROGRESS_INTERVAL;
        loop {
            let polled = tokio::select! { biased;
                // An error means that the node is gone, which ends the watch as well.
                _ = self.ending.wait_for(|ending| *ending) => {
                    return News::Ended(RequestError::not_serving(DRAINED));
                }
                // Whoever may read no more is told so at once, though nothing changes.
                Ok(()) = self.decided.changed() => None,
                polled = self.polls.next() => Some(
                    polled.expect("invariant: each partition is asked until the watch is over"),
                ),
                () = self.local.env.sleep_until(quiet_until) => {
                    let checked = self.subject.check(&self.local);
                    return checked.map_or_else(News::Ended, |()| News::Progress);
                }
            };
            if let Err(error) = self.subject.check(&self.local) {
                return News::Ended(error);
            }
            let changes = polled.map(|polled| self.gather(polled)).unwrap_or_default();
            if !changes.is_empty() {
                return News::Changes(changes);
            }
            if let Some(last) = self.last_words.take() {
                return last;
            }
        }
    }

    /// Gathers the changes that one partition has told, and those that others have told by now.
    fn gather(&mut self, first: Polled) -> Vec<Changes> {
        let mut changes = Vec::new();
        let mut bytes = 0;
        let mut polled = Some(first);
        while let Some(Polled { partition, source, outcome }) = polled.take() {
            let position = self.positions.get(&partition).copied().unwrap_or_default();
            let (entries, through) = match outcome {
                Ok(page) => page,
                Err(oldest) => {
                    let lost = LostPosition { partition, position, oldest };
                    self.last_words = Some(News::Lost(lost));
                    return changes;
                }
            };
            self.positions.insert(partition, through);
            self.polls.push(poll(Arc::clone(&self.subject), partition, through, source));
            bytes += entries.iter().map(WatchEntry::cost_bytes).sum::<usize>();
            changes.extend(entries.into_iter().map(|entry| Changes { partition, entry }));
            if bytes < MESSAGE_BYTES {
                polled = self.polls.next().now_or_never().flatten();
            }
        }
        changes
    }
}

/// Data that all questions of a watch share.
struct Subject {
    client: Arc<GroupClient>,
    watched: Watched,
    caller: Option<Arc<Caller>>,
    keyspace_name: String,
    page_bytes: u32,
}

/// The result of a question.
struct Polled {
    partition: PartitionId,
    /// Where to ask the next.
    source: Source,
    /// Entries, and the position up to which they are complete. The error is the first position
    /// that a replica can go on from.
    outcome: Result<(Vec<WatchEntry>, LogIndex), LogIndex>,
}

/// A question under way.
type Poll = Pin<Box<dyn Future<Output = Polled> + Send>>;

impl Subject {
    /// Checks that the keyspace is still there, and the client still allowed to read it, as far as
    /// this node has heard.
    fn check(&self, local: &Replica) -> Result<(), RequestError> {
        let Some(state) = self.client.gateway.system() else { return Ok(()) };
        let Watched { keyspace, selection } = &self.watched;
        if state.keyspace(*keyspace).is_none() {
            return Err(RequestError::UnknownKeyspace { name: self.keyspace_name.clone() });
        }
        let prefix = selection.bytes();
        let demand = Demand::Keys { keyspace: *keyspace, prefix, reads: true, writes: false };
        let caller = self.caller.as_deref();
        let now_ms = local.env.wall_ms();
        let user = state.access().check(caller, demand, now_ms)?;
        Denied::check(&local.identity.denied(), caller, user)?;
        Ok(())
    }

    fn ask(&self, after: LogIndex) -> Ask {
        let watched = self.watched.clone();
        let bytes_max = self.page_bytes;
        Ask::Watch(Box::new(WatchAsk { watched, after, bytes_max, wait: WATCH_WAIT }))
    }
}

/// Asks replicas until one tells what came, or that nothing did for a while, or until all say that
/// it is gone.
fn poll(
    subject: Arc<Subject>,
    partition: PartitionId,
    after: LogIndex,
    mut source: Source,
) -> Poll {
    Box::pin(async move {
        let group = GroupId::of(partition);
        let client = &subject.client;
        loop {
            let replicas = client.candidates(group);
            let node = match source.turn(&replicas, |node| client.can_be_asked(node)) {
                Turn::Ask(node) => node,
                Turn::Lost { oldest } => return Polled { partition, source, outcome: Err(oldest) },
                Turn::Rest => {
                    client.env.sleep_until(client.env.now() + REST).await;
                    continue;
                }
            };
            let deadline = client.env.now() + WATCH_WAIT + ANSWER_GRACE;
            match client
                .ask_once(Way { node, hand_on: false }, group, subject.ask(after), deadline)
                .await
            {
                Ok(Told::Watched(WatchPage::Changed { entries, through })) if through >= after => {
                    source.on_page();
                    return Polled { partition, source, outcome: Ok((entries, through)) };
                }
                Ok(Told::Watched(WatchPage::Gone { oldest })) => source.on_gone(node, oldest),
                _ => source.on_failure(node),
            }
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_user_cannot_take_all_watches() {
        let watches = Watches::new(Live::new(8));
        let take_all = |user: Option<&str>| {
            let mut places = Vec::new();
            loop {
                match watches.admit(user.map(str::to_owned)) {
                    Ok(place) => places.push(place),
                    Err(error) => return (places, error.to_string()),
                }
            }
        };
        let (greedy, refused) = take_all(Some("greedy"));
        let named = "overloaded: watches_max is 8, and greedy has 4 of them; one user may have no \
                     more than are left free";
        assert_eq!((greedy.len(), refused.as_str()), (4, named));
        let (other, _) = take_all(Some("other"));
        assert_eq!((other.len(), watches.open()), (2, 6));
        drop((greedy, other));
        let (open, refused) = take_all(None);
        assert_eq!((open.len(), refused.as_str()), (8, "overloaded: watches_max is 8"));
    }
}
