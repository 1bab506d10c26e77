//! The subscriptions of one node, and the delivery of broadcast messages to them.
//!
//! A [`Subscriber`] subscribes to topics and to patterns of topics. Subscriptions are known only to
//! the node that holds them, so subscribing sends no messages and takes effect immediately.
//! [`BroadcastService`](crate::service::broadcast::BroadcastService) sends each published message
//! to all nodes, and each node delivers it to its own subscribers.
//!
//! Delivery never waits. Each subscriber has a bounded mailbox, and a subscriber whose mailbox
//! overflows is evicted: it receives [`Evicted`] instead of a stream with a gap. So do all
//! subscribers of a namespace once this node learns that it may have missed messages in it.
//!
//! All subscribers share one copy of a payload, which stays charged to the pool for messages until
//! the last of them has sent it. Mailboxes shrink as that pool fills.
//!
//! A node matches every message against all of its patterns and delivers remote messages one at a
//! time, so many long patterns delay all subscribers. Once the backlog reaches half of
//! `--max-pending-bytes`, it drops messages (`coterie_broadcasts_dropped_total`) and disconnects
//! its subscribers.
//!
//! Unread messages are limited to twice `--max-pending-bytes`, each counted once plus 160 bytes and
//! the channel name for each receiver. At that limit, or while a user holds half of it, a
//! subscriber may have only 64 KiB unread.

pub(crate) mod gaps;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use coterie_core::kv::RequestError;
use coterie_core::load::shares::{Shares, UserId};
use coterie_core::message::{BroadcastOperation, BroadcastResult, Namespace, TopicMessage};
use coterie_core::types::Key;
use coterie_net::budget::{ByteBudget, ByteReservation};
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use crate::broadcast::gaps::{GapTracker, NOTICE_NAMESPACE, namespace_of_notice};
use crate::telemetry::Metrics;

/// Maximum length of a topic or pattern.
pub const MAX_TOPIC_BYTES: usize = 2 << 10;

/// Maximum number of distinct patterns on a node. Every message is matched against all of them.
const MAX_PATTERNS: usize = 10_000;

/// Maximum total [search size](search_bytes) of the distinct patterns on a node. Together with
/// [`MAX_TOPIC_BYTES`], it bounds the time needed to match one message.
const MAX_PATTERN_SEARCH_BYTES: usize = 16 << 10;

/// If matching a message against the patterns can take more steps than this, delivery lets other
/// tasks run before the next message.
const MAX_STEPS_WITHOUT_YIELD: usize = 8 << 10;

/// Maximum size of the messages that wait for one subscriber. An empty mailbox accepts any message.
const MAX_MAILBOX_BYTES: usize = 32 << 20;

/// Maximum size of a mailbox while its user's share of the pool for messages is short of memory.
const MAX_SMALL_MAILBOX_BYTES: usize = 64 << 10;

/// A server must send a payload above this size without copying it, because the number of
/// subscribers would multiply its memory.
pub const MAX_COPIED_PAYLOAD_BYTES: usize = 64 << 10;

/// Estimated memory of a subscription or a waiting message, excluding its topic and payload.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// Maximum size of the names that one node returns for a listing. Further names are omitted.
const MAX_LISTING_BYTES: usize = 4 << 20;

/// Returns whether a pattern, the first argument, matches a topic.
pub type Matcher = fn(&[u8], &[u8]) -> bool;

/// Whether a subscription names one topic or a pattern.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SubscriptionKind {
    /// One topic.
    Topic,
    /// All topics that match a pattern.
    Pattern,
}

/// The namespace and kind of a subscription. Together with a name, it identifies the subscription.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Scope {
    /// The namespace of the topics.
    pub namespace: Namespace,
    /// Whether the names are topics or patterns.
    pub kind: SubscriptionKind,
}

/// A message as a subscriber receives it. A subscriber receives a message once for each of its
/// subscriptions that matches.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The namespace of the topic.
    pub namespace: Namespace,
    /// The pattern that matched, or `None` for a subscription to the topic itself.
    pub pattern: Option<Key>,
    /// The message.
    pub message: TopicMessage,
}

impl Delivery {
    fn size_bytes(&self) -> usize {
        self.entry_bytes() + self.message.payload.len()
    }

    /// Returns the size without the payload, which other deliveries share.
    fn entry_bytes(&self) -> usize {
        ENTRY_OVERHEAD_BYTES + self.message.topic.0.len()
    }
}

/// The reason why a subscriber receives no further messages. Its waiting messages were discarded.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Evicted {
    /// The subscriber fell too far behind, or the node had no memory for one of its messages.
    #[error(
        "messages were discarded because the subscriber did not read them fast enough, or the \
         node reached its memory limit for unread messages; subscribe again"
    )]
    Overflow,
    /// The node may have missed messages from another node.
    #[error(
        "messages may have been lost, because this node was overloaded or disconnected from \
         another node; subscribe again"
    )]
    Gap,
}

/// Receives all messages of a namespace. Unlike a [`Subscriber`], a listener has handled a message
/// by the time that the node acknowledges it to the publisher.
pub trait Listener: Send + Sync {
    /// Handles a message, and returns the amount to add to the message's delivery count.
    ///
    /// Implementations must not block, publish or subscribe.
    fn on_message(&self, message: &TopicMessage) -> u64;
}

/// A table of one node, in which the other nodes can
/// [look up](crate::service::broadcast::BroadcastService::look_up) what they lack.
pub trait Directory: Send + Sync {
    /// Returns the entry for `name`. Implementations must not block.
    fn get(&self, name: &Key) -> Option<Key>;
}

/// The messages that wait for one subscriber.
struct Mailbox {
    state: Mutex<MailboxState>,
    changed: Notify,
    matcher: Matcher,
    /// The user's share of the pool for messages.
    message_share: Arc<ByteBudget>,
}

struct MailboxState {
    deliveries: VecDeque<Delivery>,
    /// The size of `deliveries`.
    bytes: usize,
    /// The memory of `deliveries` without their payloads, which are charged separately.
    entries: ByteReservation,
    eviction: Option<Evicted>,
}

/// A payload as the subscribers of one user receive it.
struct UserPayload {
    /// Counts toward the user's share of the pool until all of these subscribers have sent it.
    bytes: Bytes,
    /// The [limit](mailbox_limit) of the user's mailboxes for this message.
    max_mailbox_bytes: usize,
}

/// Returns the maximum size of a user's mailboxes, given the user's `share` of the pool. Returns
/// `None` if not even an empty mailbox may take a payload of `payload_bytes`.
///
/// Mailboxes shrink once the user holds half of the pool. This evicts lagging subscribers early.
/// Once the share is full, a large payload also evicts healthy ones.
fn mailbox_limit(share: &ByteBudget, payload_bytes: usize) -> Option<usize> {
    // The last payload may exceed the pool. Otherwise, the headroom that a user with stalled
    // subscribers leaves to the others would be too small for a payload of the maximum size.
    if share.used_bytes() >= share.max_bytes {
        (payload_bytes <= MAX_COPIED_PAYLOAD_BYTES).then_some(MAX_SMALL_MAILBOX_BYTES)
    } else if share.held_bytes() >= share.max_bytes / 2 {
        Some(MAX_SMALL_MAILBOX_BYTES)
    } else {
        Some(MAX_MAILBOX_BYTES)
    }
}

/// The mailboxes of the subscribers of each topic or pattern, by subscriber ID.
type SubscribersByName = BTreeMap<Key, BTreeMap<u64, Arc<Mailbox>>>;

/// Per-user accounting for the distinct patterns on a node. Each pattern is charged to the user who
/// subscribed to it first.
#[derive(Default)]
struct PatternShares {
    owners: BTreeMap<(Scope, Key), UserId>,
    count: Shares,
    search_bytes: Shares,
}

impl PatternShares {
    fn add(&mut self, user: UserId, scope: Scope, name: &Key) -> Result<(), RequestError> {
        if !self.count.allows(user, 1, MAX_PATTERNS) {
            let limit = "the number of subscribed patterns";
            return Err(RequestError::Overloaded { limit, max: MAX_PATTERNS });
        }
        let bytes = search_bytes(scope, name);
        if !self.search_bytes.allows(user, bytes, MAX_PATTERN_SEARCH_BYTES) {
            let limit = "the total bytes that follow a `*` in subscribed patterns";
            return Err(RequestError::Overloaded { limit, max: MAX_PATTERN_SEARCH_BYTES });
        }
        self.count.add(user, 1);
        self.search_bytes.add(user, bytes);
        self.owners.insert((scope, name.clone()), user);
        Ok(())
    }

    fn remove(&mut self, scope: Scope, name: &Key) {
        if let Some(user) = self.owners.remove(&(scope, name.clone())) {
            self.count.remove(user, 1);
            self.search_bytes.remove(user, search_bytes(scope, name));
        }
    }
}

/// The subscriptions, listeners and directories of one node.
pub(crate) struct SubscriptionRegistry {
    scopes: RwLock<BTreeMap<Scope, SubscribersByName>>,
    pub(crate) gaps: GapTracker,
    listeners: RwLock<Vec<(Namespace, Weak<dyn Listener>)>>,
    /// A directory takes the place of the topics of its namespace.
    directories: RwLock<BTreeMap<Namespace, Weak<dyn Directory>>>,
    next_subscriber_id: AtomicU64,
    subscription_budget: Arc<ByteBudget>,
    /// The pool for mailboxes and payloads.
    message_pool: Arc<ByteBudget>,
    /// Modified only while the write lock on `scopes` is held.
    patterns: Mutex<PatternShares>,
    metrics: Arc<Metrics>,
}

impl SubscriptionRegistry {
    /// Creates a registry. Its subscriptions may use `max_bytes` of memory.
    pub(crate) fn new(
        max_bytes: usize,
        message_pool: Arc<ByteBudget>,
        metrics: Arc<Metrics>,
    ) -> SubscriptionRegistry {
        SubscriptionRegistry {
            scopes: RwLock::default(),
            gaps: GapTracker::default(),
            listeners: RwLock::default(),
            directories: RwLock::default(),
            next_subscriber_id: AtomicU64::new(0),
            subscription_budget: ByteBudget::new(max_bytes),
            message_pool,
            patterns: Mutex::default(),
            metrics,
        }
    }

    /// Creates a subscriber without subscriptions, whose patterns `matcher` interprets.
    pub(crate) fn subscriber(self: &Arc<Self>, user: UserId, matcher: Matcher) -> Subscriber {
        let message_share = self.message_pool.for_user(user);
        let state = MailboxState {
            deliveries: VecDeque::new(),
            bytes: 0,
            entries: message_share.new_reservation(),
            eviction: None,
        };
        Subscriber {
            id: self.next_subscriber_id.fetch_add(1, Ordering::Relaxed),
            mailbox: Arc::new(Mailbox {
                state: Mutex::new(state),
                changed: Notify::new(),
                matcher,
                message_share,
            }),
            names: BTreeMap::new(),
            reservation: self.subscription_budget.for_user(user).new_reservation(),
            registry: Arc::clone(self),
        }
    }

    pub(crate) fn add_listener(&self, namespace: Namespace, listener: Weak<dyn Listener>) {
        let mut listeners = self.listeners.write();
        listeners.retain(|(_, listener)| listener.strong_count() > 0);
        listeners.push((namespace, listener));
    }

    pub(crate) fn set_directory(&self, namespace: Namespace, directory: Weak<dyn Directory>) {
        self.directories.write().insert(namespace, directory);
    }

    /// Returns the number of distinct topics or patterns that have subscribers.
    pub(crate) fn name_count(&self, scope: Scope) -> usize {
        self.scopes.read().get(&scope).map_or(0, BTreeMap::len)
    }

    /// Executes an operation of this node or a peer.
    pub(crate) async fn execute(
        &self,
        namespace: Namespace,
        operation: &BroadcastOperation,
    ) -> BroadcastResult {
        let topics = Scope { namespace, kind: SubscriptionKind::Topic };
        let patterns = Scope { namespace, kind: SubscriptionKind::Pattern };
        let mut result = BroadcastResult::default();
        match operation {
            BroadcastOperation::Publish(notices) if namespace == NOTICE_NAMESPACE => {
                let namespaces =
                    BTreeSet::from_iter(notices.iter().filter_map(namespace_of_notice));
                namespaces.into_iter().for_each(|namespace| self.evict_all(namespace));
            }
            BroadcastOperation::Publish(messages) => {
                for message in messages {
                    let listened = self.notify_listeners(namespace, message);
                    result.counts.push(listened + self.deliver(namespace, message));
                    if self.max_matching_steps(patterns, message) > MAX_STEPS_WITHOUT_YIELD {
                        tokio::task::yield_now().await;
                    }
                }
            }
            BroadcastOperation::CountSubscribers(names) => {
                let scopes = self.scopes.read();
                let count = |name| Some(scopes.get(&topics)?.get(name)?.len() as u64);
                result.counts.extend(names.iter().map(|name| count(name).unwrap_or(0)));
            }
            BroadcastOperation::ListTopics(name) => {
                let directory = self.directories.read().get(&namespace).and_then(Weak::upgrade);
                result.names = match directory {
                    Some(directory) => directory.get(name).into_iter().collect(),
                    None => self.list(topics, name),
                };
            }
            BroadcastOperation::ListPatterns => result.names = self.list(patterns, &Key::new(b"")),
        }
        result
    }

    /// Estimates the worst-case number of comparisons needed to match a message against `patterns`.
    fn max_matching_steps(&self, patterns: Scope, message: &TopicMessage) -> usize {
        let search_bytes = self.patterns.lock().search_bytes.total();
        (message.topic.0.len() + 1) * (self.name_count(patterns) + search_bytes)
    }

    fn list(&self, scope: Scope, prefix: &Key) -> Vec<Key> {
        let scopes = self.scopes.read();
        let names = scopes.get(&scope).into_iter().flat_map(|names| names.range(prefix.clone()..));
        let mut bytes = 0;
        let is_listed = |name: &&Key| {
            bytes += name.0.len() + size_of::<Key>();
            bytes <= MAX_LISTING_BYTES && name.0.starts_with(&prefix.0)
        };
        names.map(|(name, _)| name).take_while(is_listed).cloned().collect()
    }

    fn notify_listeners(&self, namespace: Namespace, message: &TopicMessage) -> u64 {
        let listeners = self.listeners.read();
        let listeners = listeners.iter().filter(|(listened, _)| *listened == namespace);
        let listeners = listeners.filter_map(|(_, listener)| listener.upgrade());
        listeners.map(|listener| listener.on_message(message)).sum()
    }

    /// Adds a message to the mailboxes of its subscribers, and returns the number of deliveries.
    fn deliver(&self, namespace: Namespace, message: &TopicMessage) -> u64 {
        let scopes = self.scopes.read();
        let subscribers = |kind| scopes.get(&Scope { namespace, kind });
        let direct =
            subscribers(SubscriptionKind::Topic).and_then(|topics| topics.get(&message.topic));
        let direct = direct.into_iter().map(|mailboxes| (None, mailboxes));
        let patterns = subscribers(SubscriptionKind::Pattern).into_iter().flatten();
        let matching = patterns.filter(|(pattern, mailboxes)| {
            // All subscribers of a namespace use the same matcher.
            let first = mailboxes.values().next();
            first.is_some_and(|mailbox| (mailbox.matcher)(&pattern.0, &message.topic.0))
        });
        let matching = matching.map(|(pattern, mailboxes)| (Some(pattern), mailboxes));
        let receivers = Vec::from_iter(direct.chain(matching));
        let all_mailboxes = receivers.iter().flat_map(|(_, mailboxes)| mailboxes.values());
        let payloads = self.copy_payload(&message.payload, all_mailboxes);
        let mut count = 0;
        for (pattern, mailboxes) in receivers {
            for mailbox in mailboxes.values() {
                let delivery = payloads.get(&mailbox.message_share.user()).map(|payload| {
                    let topic = message.topic.clone();
                    let message = TopicMessage { topic, payload: payload.bytes.clone() };
                    let delivery = Delivery { namespace, pattern: pattern.cloned(), message };
                    (delivery, payload.max_mailbox_bytes)
                });
                count += u64::from(self.push(mailbox, delivery));
            }
        }
        self.metrics.broadcast_deliveries.inc_by(count);
        count
    }

    /// Copies a payload once for the users of `mailboxes`. Omits the users who have no memory for it.
    ///
    /// The payload may be a slice of a script's reply. Without the copy, a waiting message would
    /// keep the whole reply in memory.
    fn copy_payload<'a>(
        &self,
        payload: &[u8],
        mailboxes: impl Iterator<Item = &'a Arc<Mailbox>>,
    ) -> BTreeMap<UserId, UserPayload> {
        // The limits are computed first, so that a payload does not shrink its own mailboxes.
        let mut limits = BTreeMap::new();
        for share in mailboxes.map(|mailbox| &mailbox.message_share) {
            limits
                .entry(share.user())
                .or_insert_with(|| (share, mailbox_limit(share, payload.len())));
        }
        let mut copy = None;
        let mut payloads = BTreeMap::new();
        for (user, (share, limit)) in limits {
            let Some(max_mailbox_bytes) = limit else { continue };
            let copy = copy.get_or_insert_with(|| {
                let mut reservation = self.message_pool.new_reservation();
                reservation.force_grow(payload.len());
                reservation.attach_to(Bytes::copy_from_slice(payload))
            });
            let bytes = share.attribute(copy.clone());
            payloads.insert(user, UserPayload { bytes, max_mailbox_bytes });
        }
        payloads
    }

    /// Adds a delivery to a mailbox, and returns whether it was added. Evicts the subscriber if the
    /// mailbox would exceed the given size, or if there is no delivery for lack of memory.
    fn push(&self, mailbox: &Mailbox, delivery: Option<(Delivery, usize)>) -> bool {
        let mut state = mailbox.state.lock();
        if state.eviction.is_some() {
            return false;
        }
        let delivery = delivery.filter(|(delivery, max_bytes)| {
            state.deliveries.is_empty() || state.bytes + delivery.size_bytes() <= *max_bytes
        });
        let fits = delivery.is_some();
        if let Some((delivery, _)) = delivery {
            state.bytes += delivery.size_bytes();
            state.entries.force_grow(delivery.entry_bytes());
            state.deliveries.push_back(delivery);
        } else {
            self.evict(&mut state, Evicted::Overflow);
        }
        drop(state);
        mailbox.changed.notify_one();
        fits
    }

    /// Evicts all subscribers of a namespace, because they may have missed messages.
    pub(crate) fn evict_all(&self, namespace: Namespace) {
        let scopes = self.scopes.read();
        let scopes = scopes.iter().filter(|(scope, _)| scope.namespace == namespace);
        for mailbox in scopes.flat_map(|(_, names)| names.values()).flat_map(BTreeMap::values) {
            self.evict(&mut mailbox.state.lock(), Evicted::Gap);
            mailbox.changed.notify_one();
        }
    }

    fn evict(&self, state: &mut MailboxState, reason: Evicted) {
        if state.eviction.is_none() {
            state.eviction = Some(reason);
            state.deliveries = VecDeque::new();
            state.bytes = 0;
            state.entries.release_all();
            self.metrics.broadcast_subscribers_evicted.inc();
        }
    }
}

/// A set of subscriptions with one mailbox. Dropping the subscriber ends the subscriptions.
pub struct Subscriber {
    registry: Arc<SubscriptionRegistry>,
    id: u64,
    mailbox: Arc<Mailbox>,
    names: BTreeMap<Scope, BTreeSet<Key>>,
    /// The size of `names`, as a share of the budget for all subscriptions.
    reservation: ByteReservation,
}

impl Subscriber {
    /// Adds a subscription, unless it exists. It receives every message that is published after
    /// this method returns, on any node that is connected to this one.
    ///
    /// # Errors
    /// [`RequestError::TooLarge`] if the name is too long. [`RequestError::Overloaded`] if the node
    /// has too many subscriptions or patterns.
    pub fn subscribe(&mut self, scope: Scope, name: &Key) -> Result<(), RequestError> {
        check_topic_size(name)?;
        let names = self.names.entry(scope).or_default();
        if names.contains(name) {
            return Ok(());
        }
        let mut scopes = self.registry.scopes.write();
        let subscribers = scopes.entry(scope).or_default();
        if !self.reservation.try_grow(subscription_bytes(name)) {
            let max = self.registry.subscription_budget.max_bytes;
            return Err(RequestError::Overloaded { limit: "the memory for subscriptions", max });
        }
        if scope.kind == SubscriptionKind::Pattern && !subscribers.contains_key(name) {
            let user = self.reservation.budget().user();
            let added = self.registry.patterns.lock().add(user, scope, name);
            added.inspect_err(|_| self.reservation.release(subscription_bytes(name)))?;
        }
        subscribers.entry(name.clone()).or_default().insert(self.id, Arc::clone(&self.mailbox));
        names.insert(name.clone());
        self.registry.metrics.broadcast_subscriptions.inc();
        Ok(())
    }

    /// Removes a subscription, if it exists. Messages that have already arrived stay in the mailbox.
    pub fn unsubscribe(&mut self, scope: Scope, name: &Key) {
        if !self.names.get_mut(&scope).is_some_and(|names| names.remove(name)) {
            return;
        }
        self.reservation.release(subscription_bytes(name));
        self.registry.metrics.broadcast_subscriptions.dec();
        let mut scopes = self.registry.scopes.write();
        let subscribers = scopes.entry(scope).or_default();
        if let Some(mailboxes) = subscribers.get_mut(name) {
            mailboxes.remove(&self.id);
            if mailboxes.is_empty() {
                subscribers.remove(name);
                self.registry.patterns.lock().remove(scope, name);
            }
        }
    }

    /// Iterates over the subscribed topics or patterns.
    pub fn names(&self, scope: Scope) -> impl Iterator<Item = &Key> {
        self.names.get(&scope).into_iter().flatten()
    }

    /// Returns the number of subscribed topics or patterns.
    pub fn count(&self, scope: Scope) -> usize {
        self.names.get(&scope).map_or(0, BTreeSet::len)
    }

    /// Waits until the mailbox has a message, or the subscriber is evicted. This is cancel safe.
    pub async fn ready(&self) {
        let is_ready = || {
            let state = self.mailbox.state.lock();
            state.eviction.is_some() || !state.deliveries.is_empty()
        };
        while !is_ready() {
            self.mailbox.changed.notified().await;
        }
    }

    /// Removes the oldest messages from the mailbox, until their size reaches `max_bytes`.
    ///
    /// # Errors
    /// Fails permanently once the subscriber has been evicted.
    pub fn take(&self, max_bytes: usize) -> Result<Vec<Delivery>, Evicted> {
        let mut state = self.mailbox.state.lock();
        if let Some(reason) = state.eviction {
            return Err(reason);
        }
        let mut taken = Vec::new();
        let mut bytes = 0;
        while bytes < max_bytes
            && let Some(delivery) = state.deliveries.pop_front()
        {
            bytes += delivery.size_bytes();
            taken.push(delivery);
        }
        state.bytes -= bytes;
        state.entries.release(taken.iter().map(Delivery::entry_bytes).sum());
        if state.deliveries.is_empty() {
            // Free the capacity that a burst left behind.
            state.deliveries = VecDeque::new();
        }
        Ok(taken)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        for (scope, names) in self.names.clone() {
            names.iter().for_each(|name| self.unsubscribe(scope, name));
        }
    }
}

/// Returns the number of bytes after the first `*` of a pattern, or 0 for a topic. A matcher may
/// compare each of those bytes with every byte of a topic.
fn search_bytes(scope: Scope, name: &Key) -> usize {
    match scope.kind {
        SubscriptionKind::Topic => 0,
        SubscriptionKind::Pattern => {
            name.0.splitn(2, |byte| *byte == b'*').nth(1).map_or(0, <[u8]>::len)
        }
    }
}

fn subscription_bytes(name: &Key) -> usize {
    // Most of the memory is the node of the B-tree that holds the subscribers of the name.
    2 * ENTRY_OVERHEAD_BYTES + name.0.len()
}

/// Rejects a topic or pattern that is longer than [`MAX_TOPIC_BYTES`].
pub(crate) fn check_topic_size(topic: &Key) -> Result<(), RequestError> {
    let got = topic.0.len();
    if got > MAX_TOPIC_BYTES {
        let limit = "the maximum length of a channel or pattern";
        return Err(RequestError::TooLarge { limit, max: MAX_TOPIC_BYTES, got });
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const NAMESPACE: Namespace = Namespace(1);
    const TOPICS: Scope = Scope { namespace: NAMESPACE, kind: SubscriptionKind::Topic };
    const PATTERNS: Scope = Scope { namespace: NAMESPACE, kind: SubscriptionKind::Pattern };

    fn new_registry(max_bytes: usize) -> Arc<SubscriptionRegistry> {
        let message_pool = ByteBudget::new(max_bytes.saturating_mul(4));
        Arc::new(SubscriptionRegistry::new(max_bytes, message_pool, Arc::default()))
    }

    fn key(name: &str) -> Key {
        Key::new(name.as_bytes())
    }

    /// Creates a subscriber whose patterns are prefixes.
    fn subscribe(registry: &Arc<SubscriptionRegistry>, scope: Scope, name: &str) -> Subscriber {
        let mut subscriber =
            registry.subscriber(UserId::ANONYMOUS, |prefix, topic| topic.starts_with(prefix));
        subscriber.subscribe(scope, &key(name)).unwrap();
        subscriber
    }

    fn execute(registry: &SubscriptionRegistry, operation: &BroadcastOperation) -> BroadcastResult {
        registry.execute(NAMESPACE, operation).now_or_never().expect("a cheap operation")
    }

    fn publish(registry: &SubscriptionRegistry, topic: &str, payload: impl Into<Bytes>) -> u64 {
        let message = TopicMessage { topic: key(topic), payload: payload.into() };
        execute(registry, &BroadcastOperation::Publish(vec![message])).counts[0]
    }

    #[test]
    fn one_user_cannot_use_up_the_subscriptions_or_patterns() {
        for (scope, max_bytes) in [(TOPICS, 1 << 20), (PATTERNS, usize::MAX)] {
            let registry = new_registry(max_bytes);
            let mut greedy = registry.subscriber(UserId(1), |_, _| false);
            let mut names = (0..).map(|number: u32| key(&number.to_string()));
            assert!(names.any(|name| greedy.subscribe(scope, &name).is_err()));
            let mut other = registry.subscriber(UserId(2), |_, _| false);
            names.take(500).for_each(|name| other.subscribe(scope, &name).unwrap());
        }
    }

    #[test]
    fn message_is_delivered_once_for_each_matching_subscription() {
        let registry = new_registry(1 << 20);
        let mut subscriber = subscribe(&registry, TOPICS, "news");
        subscriber.subscribe(TOPICS, &key("news")).unwrap();
        subscriber.subscribe(PATTERNS, &key("ne")).unwrap();
        let elsewhere = subscribe(&registry, Scope { namespace: Namespace(2), ..TOPICS }, "news");
        assert!(subscriber.ready().now_or_never().is_none());

        assert_eq!(publish(&registry, "news", "1"), 2);
        assert_eq!(publish(&registry, "net", "2"), 1);
        assert_eq!(publish(&registry, "other", "3"), 0);

        assert!(subscriber.ready().now_or_never().is_some());
        let received = subscriber.take(usize::MAX).unwrap().into_iter();
        let received: Vec<_> = received.map(|got| (got.pattern, got.message.payload)).collect();
        let pattern = Some(key("ne"));
        let expected = [(None, "1"), (pattern.clone(), "1"), (pattern, "2")];
        assert_eq!(received, expected.map(|(pattern, payload)| (pattern, Bytes::from(payload))));
        assert_eq!(elsewhere.take(usize::MAX), Ok(Vec::new()));
    }

    #[test]
    fn delivery_yields_after_a_message_that_is_expensive_to_match() {
        let registry = new_registry(1 << 20);
        let name = format!("*{}", "a".repeat(250));
        let subscriber = subscribe(&registry, PATTERNS, &name);
        let message = TopicMessage { topic: key(&name), payload: Bytes::new() };
        let operation = BroadcastOperation::Publish(vec![message; 10]);
        assert!(registry.execute(NAMESPACE, &operation).now_or_never().is_none());
        assert_eq!(subscriber.take(usize::MAX).unwrap().len(), 1);
    }

    #[test]
    fn slow_subscriber_is_evicted_without_affecting_others() {
        let registry = new_registry(1 << 20);
        let slow = subscribe(&registry, TOPICS, "t");
        let fast = subscribe(&registry, TOPICS, "t");
        let mut counts = Vec::new();
        for _ in 0..9 {
            counts.push(publish(&registry, "t", vec![0; 300 << 10]));
            assert_eq!(fast.take(1).unwrap().len(), 1);
        }
        assert_eq!(counts, [2, 2, 2, 2, 2, 2, 2, 1, 1]);
        assert_eq!(slow.take(1), Err(Evicted::Overflow));
        assert_eq!(registry.message_pool.used_bytes(), 0);
    }

    #[test]
    fn large_payload_is_charged_once_until_its_last_subscriber_has_sent_it() {
        let registry = new_registry(1 << 20);
        let mut subscribers =
            Vec::from_iter((1..=10).map(|user| registry.subscriber(UserId(user), |_, _| false)));
        subscribers.iter_mut().for_each(|it| it.subscribe(TOPICS, &key("t")).unwrap());
        assert_eq!(publish(&registry, "t", vec![0; 1 << 20]), 10);
        let mut unsent = Vec::from_iter(subscribers.iter().map(|it| it.take(1).unwrap()));
        while !unsent.is_empty() {
            assert_eq!(registry.message_pool.used_bytes(), 1 << 20);
            unsent.pop();
        }
        assert_eq!(registry.message_pool.used_bytes(), 0);
    }

    #[test]
    fn stalled_subscribers_of_separate_topics_fill_only_their_users_share() {
        let registry = new_registry(1 << 20);
        let receive = |user, topic: String, bytes| {
            let mut subscriber = registry.subscriber(UserId(user), |_, _| false);
            subscriber.subscribe(TOPICS, &key(&topic)).unwrap();
            publish(&registry, &topic, vec![0; bytes]);
            subscriber.take(1)
        };
        let unsent = Vec::from_iter((0..10).map(|topic| receive(1, topic.to_string(), 1 << 20)));
        assert_eq!(unsent.iter().flatten().count(), 3);
        assert!(receive(1, "small".into(), MAX_COPIED_PAYLOAD_BYTES).is_ok());
        assert!(receive(2, "other".into(), 1 << 20).is_ok());
    }

    /// Regression test: a payload was counted for each delivery, so that one message could fill the
    /// pool of an idle node.
    #[test]
    fn many_subscribers_of_a_message_do_not_shrink_the_mailboxes() {
        for payload_bytes in [60_000, 1 << 20] {
            let registry = new_registry(1 << 20);
            let mut subscribers = ["t"; 100].map(|name| subscribe(&registry, TOPICS, name));
            subscribers.iter_mut().for_each(|it| it.subscribe(PATTERNS, &key("t")).unwrap());
            assert_eq!(publish(&registry, "t", vec![0; payload_bytes]), 200);
            assert_eq!(publish(&registry, "t", "next"), 200);
        }
    }

    #[test]
    fn stalled_user_cannot_hold_the_payloads_of_a_healthy_user_beyond_its_share() {
        let registry = new_registry(1 << 20);
        let mut unsent = Vec::new();
        for topic in (0..10).map(|number| number.to_string()) {
            let mut subscribers =
                [1, 2].map(|user| registry.subscriber(UserId(user), |_, _| false));
            subscribers.iter_mut().for_each(|it| it.subscribe(TOPICS, &key(&topic)).unwrap());
            publish(&registry, &topic, vec![0; 1 << 20]);
            let [healthy, stalled] = subscribers;
            assert_eq!(healthy.take(1).unwrap().len(), 1);
            unsent.extend(stalled.take(1));
        }
        assert_eq!(unsent.len(), 3);
    }

    #[test]
    fn dropped_subscriber_leaves_nothing_behind() {
        let registry = new_registry(1 << 20);
        let subscribers = ["a1", "a1", "a2", "b"].map(|name| subscribe(&registry, TOPICS, name));
        let count = BroadcastOperation::CountSubscribers(vec![key("a1"), key("c")]);
        assert_eq!(execute(&registry, &count).counts, [2, 0]);
        let list = BroadcastOperation::ListTopics(key("a"));
        assert_eq!(execute(&registry, &list).names, [key("a1"), key("a2")]);
        publish(&registry, "b", "unread");

        drop(subscribers);
        assert_eq!(registry.name_count(TOPICS), 0);
        assert_eq!(registry.metrics.broadcast_subscriptions.get(), 0);
        assert_eq!(registry.message_pool.used_bytes(), 0);
        assert_eq!(registry.subscription_budget.used_bytes(), 0);
    }

    #[test]
    fn subscriptions_are_limited() {
        let mut subscriber = subscribe(&new_registry(10 << 10), TOPICS, "t");
        let long = subscriber.subscribe(TOPICS, &key(&"t".repeat(MAX_TOPIC_BYTES + 1)));
        assert!(matches!(long, Err(RequestError::TooLarge { .. })));
        let many = (0..100).try_for_each(|n| subscriber.subscribe(TOPICS, &key(&n.to_string())));
        assert!(matches!(many, Err(RequestError::Overloaded { .. })));

        let mut subscriber = subscribe(&new_registry(usize::MAX), PATTERNS, "p");
        let mut names = (0..MAX_PATTERNS).map(|number| key(&number.to_string()));
        assert!(names.try_for_each(|name| subscriber.subscribe(PATTERNS, &name)).is_err());
        assert_eq!(subscriber.count(PATTERNS), MAX_PATTERNS);
    }

    #[test]
    fn patterns_that_need_a_search_share_a_size_limit() {
        let mut subscriber = subscribe(&new_registry(usize::MAX), PATTERNS, "p");
        let pattern = |number: usize| key(&format!("*{number:0128}"));
        let count = MAX_PATTERN_SEARCH_BYTES / 128;
        (0..count).for_each(|number| subscriber.subscribe(PATTERNS, &pattern(number)).unwrap());
        assert!(subscriber.subscribe(PATTERNS, &pattern(count)).is_err());
        subscriber.subscribe(PATTERNS, &key("prefix:*")).unwrap();
        subscriber.unsubscribe(PATTERNS, &pattern(0));
        subscriber.subscribe(PATTERNS, &pattern(count)).unwrap();
    }
}
