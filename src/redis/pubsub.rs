//! Redis pub/sub, on top of the node's [broadcast](coterie_node::service::broadcast).
//!
//! Channels are shared by all databases, as in Redis. Grants always name a keyspace, so a channel
//! requires the same grant as the key of that name in database 0: `write` to publish and `read` to
//! subscribe. A pattern requires the grant for its literal prefix, which covers every channel that
//! it can match. The [channels of Sentinel](is_event_channel) are an exception.
//!
//! Shard channels (`SSUBSCRIBE`, `SPUBLISH`) are a separate namespace, and otherwise work like
//! ordinary channels.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::access::{AccessError, Caller, RequiredAccess};
use coterie_core::cluster::system::SystemState;
use coterie_core::kv::RequestError;
use coterie_core::message::{Namespace, TopicMessage};
use coterie_core::types::Key;
use coterie_node::broadcast::{self, Delivery, Scope, SubscriptionKind};
use coterie_node::service::Node;
use coterie_node::service::broadcast::TopicAction;
use coterie_redis_engine::arguments::{to_key, to_upper};
use coterie_redis_engine::command::{Argument, CommandError, Publication};
use coterie_redis_engine::glob::{check_pattern, glob_match, literal_prefix};
use coterie_redis_engine::reply::{RespResult, RespValue};

use crate::errors::{PERMISSION_DENIED, error_reply, rejection_reply, unknown_subcommand};
use crate::sentinel::{SWITCH_CHANNEL, SwitchAnnouncer, is_event_channel};

const CHANNEL_NAMESPACE: Namespace = Namespace(1);
const SHARD_CHANNEL_NAMESPACE: Namespace = Namespace(2);

/// The namespace in which nodes share their scripts. Clients cannot publish or subscribe in it.
pub(crate) const SCRIPT_NAMESPACE: Namespace = Namespace(3);

const CHANNELS: Scope = Scope { namespace: CHANNEL_NAMESPACE, kind: SubscriptionKind::Topic };
const PATTERNS: Scope = Scope { namespace: CHANNEL_NAMESPACE, kind: SubscriptionKind::Pattern };
const SHARD_CHANNELS: Scope =
    Scope { namespace: SHARD_CHANNEL_NAMESPACE, kind: SubscriptionKind::Topic };

/// The size from which waiting messages are split over several socket writes.
const MAX_WRITE_BYTES: usize = 64 << 10;

/// How often a subscriber without messages checks whether it must be disconnected.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The number of channels that `PUBSUB CHANNELS` matches before it lets other tasks run.
const CHANNELS_PER_YIELD: usize = 32;

const PUBSUB_HELP: [&str; 5] = [
    "PUBSUB CHANNELS [pattern]: list the channels that have subscribers",
    "PUBSUB NUMPAT: count the patterns that have subscribers",
    "PUBSUB NUMSUB [channel ...]: count the subscribers of each channel",
    "PUBSUB SHARDCHANNELS [pattern]: list the shard channels that have subscribers",
    "PUBSUB SHARDNUMSUB [channel ...]: count the subscribers of each shard channel",
];

/// The number of channels and patterns to which a connection or a node is subscribed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct SubscriptionCounts {
    pub(crate) channels: usize,
    pub(crate) patterns: usize,
    pub(crate) shard_channels: usize,
}

impl SubscriptionCounts {
    fn from_fn(count: impl Fn(Scope) -> usize) -> SubscriptionCounts {
        SubscriptionCounts {
            channels: count(CHANNELS),
            patterns: count(PATTERNS),
            shard_channels: count(SHARD_CHANNELS),
        }
    }
}

/// Executes the pub/sub commands that do not depend on a connection's subscriptions.
#[derive(Clone)]
pub(crate) struct PubSub {
    node: Arc<Node>,
    /// The keyspace of database 0, whose grants apply to channels.
    keyspace: Arc<str>,
}

impl PubSub {
    pub(crate) fn new(node: Arc<Node>) -> PubSub {
        let keyspace = node.config.redis.keyspace_of(0).into();
        PubSub { node, keyspace }
    }

    /// Creates the subscription state of a connection.
    pub(crate) fn subscriber(&self) -> Subscriber {
        Subscriber { pubsub: self.clone(), active: None }
    }

    /// Returns the number of distinct channels and patterns that have subscribers on this node.
    pub(crate) fn counts(&self) -> SubscriptionCounts {
        SubscriptionCounts::from_fn(|scope| self.node.broadcasts.local_name_count(scope))
    }

    /// Checks that `caller` may publish `message`.
    pub(crate) fn check_publish(&self, caller: &Caller, message: &TopicMessage) -> RespResult<()> {
        self.node.broadcasts.check_message_size(message).map_err(error_reply)?;
        self.authorize(caller, TopicAction::Publish, message.topic.as_bytes())?;
        if is_event_channel(message.topic.as_bytes()) {
            return Err(RespValue::error(
                "ERR this channel is reserved for Sentinel events; use another name",
            ));
        }
        Ok(())
    }

    /// Publishes messages in order, and returns for each its number of receivers or an error.
    pub(crate) async fn publish(
        &self,
        caller: &Caller,
        publications: Vec<Publication>,
        is_sharded: bool,
    ) -> Vec<RespValue> {
        let mut checks = Vec::with_capacity(publications.len());
        let mut messages = Vec::with_capacity(publications.len());
        for Publication { channel, message } in publications {
            let message = TopicMessage { topic: Key::new(&channel), payload: message };
            checks.push(self.check_publish(caller, &message).map(|()| messages.push(message)));
        }
        if messages.is_empty() {
            return checks.into_iter().filter_map(Result::err).collect();
        }
        let namespace = if is_sharded { SHARD_CHANNEL_NAMESPACE } else { CHANNEL_NAMESPACE };
        let published = self.node.broadcasts.publish(namespace, messages).await;
        let mut counts = published.map(Vec::into_iter).map_err(error_reply);
        let replies = checks.into_iter().map(|check| match (check, &mut counts) {
            (Err(error), _) => error,
            (Ok(()), Err(error)) => error.clone(),
            (Ok(()), Ok(counts)) => RespValue::count(counts.next().unwrap_or(0)),
        });
        replies.collect()
    }

    /// Executes `PUBSUB`. The replies cover all reachable nodes.
    pub(crate) async fn run_command(&self, caller: &Caller, arguments: &[Argument]) -> RespResult {
        let rest = &arguments[2..];
        match (to_upper(&arguments[1]).as_str(), rest) {
            ("CHANNELS", [] | [_]) => self.list_channels(caller, CHANNEL_NAMESPACE, rest).await,
            ("SHARDCHANNELS", [] | [_]) => {
                self.list_channels(caller, SHARD_CHANNEL_NAMESPACE, rest).await
            }
            ("NUMSUB", _) => self.count_subscribers(caller, CHANNEL_NAMESPACE, rest).await,
            ("SHARDNUMSUB", _) => {
                self.count_subscribers(caller, SHARD_CHANNEL_NAMESPACE, rest).await
            }
            ("NUMPAT", []) => self.count_patterns(caller).await,
            ("NUMPAT", _) => Err(CommandError::WrongArity("pubsub|numpat").into()),
            ("HELP", []) => Ok(RespValue::Array(PUBSUB_HELP.map(RespValue::simple).into())),
            (name, _) => Err(unknown_subcommand("PUBSUB", name)),
        }
    }

    /// Lists the channels that match an optional pattern and that `caller` may read.
    async fn list_channels(
        &self,
        caller: &Caller,
        namespace: Namespace,
        pattern: &[Argument],
    ) -> RespResult {
        let pattern = pattern.first().map_or(&b"*"[..], |pattern| pattern);
        if pattern.len() > broadcast::MAX_TOPIC_BYTES {
            return Err(CommandError::invalid("the pattern is too long").into());
        }
        check_pattern(pattern)?;
        let prefix = Key::new(literal_prefix(pattern));
        let channels = self.node.broadcasts.list_topics(namespace, prefix).await;
        let channels = Vec::from_iter(channels.map_err(error_reply)?);
        let is_listed =
            |name: &&Key| glob_match(pattern, &name.0) && self.may_read(caller, &name.0);
        let mut listed = Vec::new();
        for chunk in channels.chunks(CHANNELS_PER_YIELD) {
            listed.extend(chunk.iter().filter(is_listed).map(bulk_name));
            tokio::task::yield_now().await;
        }
        Ok(RespValue::Array(listed))
    }

    async fn count_subscribers(
        &self,
        caller: &Caller,
        namespace: Namespace,
        channels: &[Argument],
    ) -> RespResult {
        channels
            .iter()
            .try_for_each(|name| self.authorize(caller, TopicAction::Subscribe, name))?;
        let names: Vec<Key> = channels.iter().map(to_key).collect();
        let counts = self.node.broadcasts.count_subscribers(namespace, names.clone()).await;
        let pairs = names.iter().zip(counts.map_err(error_reply)?);
        let pairs = pairs.flat_map(|(name, count)| [bulk_name(name), RespValue::count(count)]);
        Ok(RespValue::Array(pairs.collect()))
    }

    /// Counts the distinct patterns to which `caller` could subscribe itself.
    async fn count_patterns(&self, caller: &Caller) -> RespResult {
        let patterns = self.node.broadcasts.list_patterns(CHANNEL_NAMESPACE).await;
        let mut patterns = patterns.map_err(error_reply)?;
        patterns.retain(|pattern| self.may_read(caller, literal_prefix(&pattern.0)));
        Ok(RespValue::count(patterns.len()))
    }

    fn may_read(&self, caller: &Caller, prefix: &[u8]) -> bool {
        let broadcasts = &self.node.broadcasts;
        broadcasts.check_access(caller, TopicAction::Subscribe, &self.keyspace, prefix).is_ok()
    }

    /// Checks that `caller` may use the channels that start with `prefix`, and audits a denial.
    fn authorize(&self, caller: &Caller, action: TopicAction, prefix: &[u8]) -> RespResult<()> {
        let keyspace = &self.keyspace;
        match self.node.broadcasts.authorize(caller, action, keyspace, prefix) {
            Err(denial @ RequestError::Denied(AccessError::Forbidden { .. })) => {
                Err(rejection_reply(
                    PERMISSION_DENIED,
                    format!(
                        "NOPERM {denial}; a channel requires the same grant as the key of that name \
                     in keyspace {keyspace:?}"
                    ),
                ))
            }
            outcome => outcome.map_err(error_reply),
        }
    }

    fn authorize_subscription(&self, caller: &Caller, scope: Scope, name: &[u8]) -> RespResult<()> {
        if scope == CHANNELS && is_event_channel(name) {
            let user = self.node.access.authorize(Some(caller), RequiredAccess::Authenticated);
            return user.map(drop).map_err(error_reply);
        }
        let prefix = if scope == PATTERNS { literal_prefix(name) } else { name };
        self.authorize(caller, TopicAction::Subscribe, prefix)
    }
}

/// The subscriptions of one connection.
pub(crate) struct Subscriber {
    pubsub: PubSub,
    /// `None` while the connection has no subscriptions.
    active: Option<Subscriptions>,
}

struct Subscriptions {
    subscriber: broadcast::Subscriber,
    /// The caller that subscribed last. All subscriptions depend on its permissions.
    caller: Arc<Caller>,
    /// The system state in which `caller` was last found to have those permissions.
    checked_state: Option<Arc<SystemState>>,
    /// Set while the connection is subscribed to [`SWITCH_CHANNEL`].
    announcer: Option<Box<SwitchAnnouncer>>,
}

impl Subscriber {
    /// Executes `SUBSCRIBE`, `UNSUBSCRIBE` or one of their pattern and shard forms, and returns the
    /// frames to send.
    pub(crate) fn run_command(
        &mut self,
        caller: &Arc<Caller>,
        arguments: &[Argument],
    ) -> Vec<RespValue> {
        let Some((command, names)) = arguments.split_first() else { return Vec::new() };
        let mut frames = Vec::new();
        let out = &mut frames;
        let outcome = match to_upper(command).as_str() {
            "SUBSCRIBE" => self.subscribe(caller, CHANNELS, "subscribe", names, out),
            "PSUBSCRIBE" => self.subscribe(caller, PATTERNS, "psubscribe", names, out),
            "SSUBSCRIBE" => self.subscribe(caller, SHARD_CHANNELS, "ssubscribe", names, out),
            "UNSUBSCRIBE" => self.unsubscribe(CHANNELS, "unsubscribe", names, out),
            "PUNSUBSCRIBE" => self.unsubscribe(PATTERNS, "punsubscribe", names, out),
            "SUNSUBSCRIBE" => self.unsubscribe(SHARD_CHANNELS, "sunsubscribe", names, out),
            other => Err(CommandError::UnknownCommand(other.to_owned()).into()),
        };
        frames.extend(outcome.err());
        if self.counts() == SubscriptionCounts::default() {
            self.active = None;
        }
        frames
    }

    /// Returns the number of subscriptions of this connection.
    pub(crate) fn counts(&self) -> SubscriptionCounts {
        let subscriber = self.active.as_ref().map(|active| &active.subscriber);
        SubscriptionCounts::from_fn(|scope| subscriber.map_or(0, |active| active.count(scope)))
    }

    /// Waits for messages, and returns their frames. This is cancel safe.
    ///
    /// # Errors
    /// Returns the error to send before closing the connection: the client reads too slowly, has
    /// lost the permission for a subscription, or must move to another node.
    pub(crate) async fn next_messages(&mut self) -> RespResult<Vec<RespValue>> {
        let Some(active) = &mut self.active else { return std::future::pending().await };
        loop {
            // This precedes the wait, which starts again whenever the client sends a command.
            let switches = active.take_switch_frames(&self.pubsub.node);
            if !switches.is_empty() {
                return active.check_permissions(&self.pubsub).map(|()| switches);
            }
            let _is_idle =
                tokio::time::timeout(IDLE_CHECK_INTERVAL, active.subscriber.ready()).await;
            self.pubsub.node.draining.check_clients_may_stay().map_err(error_reply)?;
            active.check_permissions(&self.pubsub)?;
            let frames = active.take_frames(MAX_WRITE_BYTES)?;
            if !frames.is_empty() {
                return Ok(frames);
            }
        }
    }

    fn subscribe(
        &mut self,
        caller: &Arc<Caller>,
        scope: Scope,
        label: &'static str,
        names: &[Argument],
        out: &mut Vec<RespValue>,
    ) -> RespResult<()> {
        let pubsub = &self.pubsub;
        names.iter().try_for_each(|name| pubsub.authorize_subscription(caller, scope, name))?;
        if scope == PATTERNS {
            names.iter().try_for_each(|pattern| check_pattern(pattern))?;
        }
        let active = self.active.get_or_insert_with(|| Subscriptions {
            subscriber: pubsub
                .node
                .broadcasts
                .subscriber(pubsub.node.access.user_id(Some(caller)), glob_match),
            caller: Arc::clone(caller),
            checked_state: None,
            announcer: None,
        });
        if !Arc::ptr_eq(&active.caller, caller) {
            active.caller = Arc::clone(caller);
            active.checked_state = None;
        }
        for name in names.iter().map(to_key) {
            active.subscriber.subscribe(scope, &name).map_err(error_reply)?;
            if is_switch_channel(scope, &name) {
                active.announcer.get_or_insert_default();
            }
            out.push(confirmation(label, bulk_name(&name), active.reported_count(scope)));
        }
        Ok(())
    }

    /// Ends the subscriptions to `names`, or all subscriptions in `scope` if there are no names.
    fn unsubscribe(
        &mut self,
        scope: Scope,
        label: &'static str,
        names: &[Argument],
        out: &mut Vec<RespValue>,
    ) -> RespResult<()> {
        let mut names: Vec<Key> = names.iter().map(to_key).collect();
        let mut confirmations = Vec::new();
        let mut count = 0;
        if let Some(active) = &mut self.active {
            active.check_permissions(&self.pubsub)?;
            // An evicted subscriber must stay subscribed, so that `next_messages` disconnects it.
            active.take_frames(0)?;
            if names.is_empty() {
                names.extend(active.subscriber.names(scope).cloned());
            }
            for name in names.drain(..) {
                active.subscriber.unsubscribe(scope, &name);
                if is_switch_channel(scope, &name) {
                    active.announcer = None;
                }
                let count = active.reported_count(scope);
                confirmations.push(confirmation(label, bulk_name(&name), count));
            }
            count = active.reported_count(scope);
            // Send the waiting messages first. After the last confirmation, a RESP2 client would
            // mistake a message for the reply to its next command.
            out.extend(active.take_frames(usize::MAX)?);
        }
        confirmations.extend(names.iter().map(|name| confirmation(label, bulk_name(name), 0)));
        if confirmations.is_empty() {
            confirmations.push(confirmation(label, RespValue::Null, count));
        }
        out.extend(confirmations);
        Ok(())
    }
}

impl Subscriptions {
    /// Returns the count for a confirmation. Redis counts channels and patterns together.
    fn reported_count(&self, scope: Scope) -> usize {
        match scope {
            SHARD_CHANNELS => self.subscriber.count(SHARD_CHANNELS),
            _ => self.subscriber.count(CHANNELS) + self.subscriber.count(PATTERNS),
        }
    }

    /// Checks that the caller may still hold all subscriptions.
    fn check_permissions(&mut self, pubsub: &PubSub) -> RespResult<()> {
        let node = &pubsub.node;
        node.cluster.require_cluster_components().map_err(error_reply)?;
        node.cluster.check_permissions_not_outdated().map_err(error_reply)?;
        if !node.access.requires_auth() {
            return Ok(());
        }
        // Grants change only with the system state. Credentials can also expire or be denied.
        let state = node.cluster.system_state();
        let is_unchanged = state.as_ref().map(Arc::as_ptr)
            == self.checked_state.as_ref().map(Arc::as_ptr)
            && node.access.authorize(Some(&self.caller), RequiredAccess::Authenticated).is_ok();
        if is_unchanged {
            return Ok(());
        }
        for scope in [CHANNELS, PATTERNS, SHARD_CHANNELS] {
            for name in self.subscriber.names(scope) {
                pubsub.authorize_subscription(&self.caller, scope, &name.0)?;
            }
        }
        self.checked_state = state;
        Ok(())
    }

    fn take_switch_frames(&mut self, node: &Node) -> Vec<RespValue> {
        let Some(announcer) = &mut self.announcer else { return Vec::new() };
        let frame = |text: String| {
            let message = TopicMessage { topic: Key::from(SWITCH_CHANNEL), payload: text.into() };
            message_frame(Delivery { namespace: CHANNEL_NAMESPACE, pattern: None, message })
        };
        announcer.poll(node).into_iter().map(frame).collect()
    }

    fn take_frames(&self, max_bytes: usize) -> RespResult<Vec<RespValue>> {
        let deliveries = self.subscriber.take(max_bytes).map_err(CommandError::invalid)?;
        Ok(deliveries.into_iter().map(message_frame).collect())
    }
}

fn is_switch_channel(scope: Scope, name: &Key) -> bool {
    scope == CHANNELS && name.as_bytes() == SWITCH_CHANNEL.as_bytes()
}

fn bulk_name(name: &Key) -> RespValue {
    RespValue::Bulk(name.to_bytes())
}

fn confirmation(label: &'static str, name: RespValue, count: usize) -> RespValue {
    RespValue::Push(vec![RespValue::bulk(label), name, RespValue::count(count)])
}

/// Returns whether `frame` is a message, rather than a confirmation or an error.
pub(crate) fn is_message_frame(frame: &RespValue) -> bool {
    let RespValue::Push(values) = frame else { return false };
    matches!(values.first(), Some(RespValue::Bulk(label)) if label.ends_with(b"message"))
}

fn message_frame(Delivery { namespace, pattern, message }: Delivery) -> RespValue {
    let label = match (namespace, &pattern) {
        (SHARD_CHANNEL_NAMESPACE, _) => "smessage",
        (_, Some(_)) => "pmessage",
        (_, None) => "message",
    };
    let mut frame = vec![RespValue::bulk(label)];
    frame.extend(pattern.as_ref().map(bulk_name));
    frame.extend([bulk_name(&message.topic), RespValue::Bulk(message.payload)]);
    RespValue::Push(frame)
}
