//! Redis pub/sub, on top of the node's [broadcast](coterie_node::service::broadcast).
//!
//! A channel requires the same grant as the key of that name in the keyspace of its
//! [`ChannelSpace`]: `write` to publish and `read` to subscribe. A pattern requires the grant for
//! its literal prefix, which covers every channel that it can match. The
//! [channels of Sentinel](is_event_channel) are an exception.
//!
//! Shard channels are separate from ordinary ones, and otherwise work the same way. `PUBSUB`
//! reports on all reachable nodes, and only what the user could subscribe to. Turning
//! authentication on or off disconnects subscribers outside database 0.
//!
//! A connection that leaves a message partly read for 30 to 60 seconds is closed without an error.
//! `RESET` and `QUIT` discard waiting messages; `UNSUBSCRIBE` sends them first, and disconnects the
//! client if they do not fit in the reply budget. With authentication and outside database 0, the
//! 2 KiB of a channel name include the keyspace's name and one byte.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::access::{AccessError, Caller, RequiredAccess};
use coterie_core::cluster::system::SystemState;
use coterie_core::kv::RequestError;
use coterie_core::message::TopicMessage;
use coterie_node::broadcast::{self, Delivery, Evicted};
use coterie_node::service::Node;
use coterie_node::service::broadcast::TopicAction;
use coterie_redis_engine::arguments::to_upper;
use coterie_redis_engine::command::{Argument, CommandError, Publication};
use coterie_redis_engine::glob::{check_pattern, glob_match, literal_prefix};
use coterie_redis_engine::reply::{RespResult, RespValue};

use crate::channels::{ChannelKind, ChannelSpace};
use crate::errors::{PERMISSION_DENIED, error_reply, rejection_reply, unknown_subcommand};
use crate::sentinel::{SWITCH_CHANNELS, SwitchAnnouncer, is_event_channel, is_event_pattern};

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
    fn from_fn(count: impl Fn(ChannelKind) -> usize) -> SubscriptionCounts {
        SubscriptionCounts {
            channels: count(ChannelKind::Channel),
            patterns: count(ChannelKind::Pattern),
            shard_channels: count(ChannelKind::ShardChannel),
        }
    }
}

/// The pub/sub of a node.
#[derive(Clone)]
pub(crate) struct PubSub {
    node: Arc<Node>,
    /// The keyspace of database 0.
    first_keyspace: Arc<str>,
}

impl PubSub {
    pub(crate) fn new(node: Arc<Node>) -> PubSub {
        let first_keyspace = node.config.redis.keyspace_of(0).into();
        PubSub { node, first_keyspace }
    }

    /// Returns the channels that `caller` uses while it has selected `keyspace`.
    pub(crate) fn channels<'a>(&'a self, caller: &'a Caller, keyspace: &str) -> Channels<'a> {
        let space = ChannelSpace::new(&self.node, &self.first_keyspace, keyspace);
        Channels { node: &self.node, caller, space }
    }

    /// Creates the subscription state of a connection.
    pub(crate) fn subscriber(&self) -> Subscriber {
        Subscriber { pubsub: self.clone(), active: None }
    }

    /// Returns the number of distinct channels and patterns that have subscribers on this node.
    pub(crate) fn counts(&self) -> SubscriptionCounts {
        let count = |scope| self.node.broadcasts.local_name_count(scope);
        SubscriptionCounts::from_fn(|kind| kind.all_scopes().into_iter().map(count).sum())
    }
}

/// Executes a caller's pub/sub commands that do not depend on a connection's subscriptions.
pub(crate) struct Channels<'a> {
    node: &'a Node,
    caller: &'a Caller,
    space: ChannelSpace,
}

impl Channels<'_> {
    /// Checks that the caller may publish a message, and converts it for the broadcast.
    pub(crate) fn check_publish(&self, publication: Publication) -> RespResult<TopicMessage> {
        let Publication { channel, message } = publication;
        let message = TopicMessage { topic: self.space.to_topic(&channel), payload: message };
        self.node.broadcasts.check_message_size(&message).map_err(error_reply)?;
        self.authorize(TopicAction::Publish, &channel)?;
        if is_event_channel(&channel) {
            return Err(RespValue::error(
                "ERR this channel is reserved for Sentinel events; use another name",
            ));
        }
        Ok(message)
    }

    /// Publishes messages in order, and returns for each its number of receivers or an error.
    pub(crate) async fn publish(
        &self,
        kind: ChannelKind,
        publications: Vec<Publication>,
    ) -> Vec<RespValue> {
        let mut checks = Vec::with_capacity(publications.len());
        let mut messages = Vec::with_capacity(publications.len());
        for publication in publications {
            checks.push(self.check_publish(publication).map(|message| messages.push(message)));
        }
        if messages.is_empty() {
            return checks.into_iter().filter_map(Result::err).collect();
        }
        let namespace = self.space.scope(kind).namespace;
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
    pub(crate) async fn run_command(&self, arguments: &[Argument]) -> RespResult {
        let rest = &arguments[2..];
        match (to_upper(&arguments[1]).as_str(), rest) {
            ("CHANNELS", [] | [_]) => self.list_channels(ChannelKind::Channel, rest).await,
            ("SHARDCHANNELS", [] | [_]) => {
                self.list_channels(ChannelKind::ShardChannel, rest).await
            }
            ("NUMSUB", _) => self.count_subscribers(ChannelKind::Channel, rest).await,
            ("SHARDNUMSUB", _) => self.count_subscribers(ChannelKind::ShardChannel, rest).await,
            ("NUMPAT", []) => self.count_patterns().await,
            ("NUMPAT", _) => Err(CommandError::WrongArity("pubsub|numpat").into()),
            ("HELP", []) => Ok(RespValue::Array(PUBSUB_HELP.map(RespValue::simple).into())),
            (name, _) => Err(unknown_subcommand("PUBSUB", name)),
        }
    }

    /// Lists the channels that match an optional pattern and that the caller may read.
    async fn list_channels(&self, kind: ChannelKind, pattern: &[Argument]) -> RespResult {
        let pattern = pattern.first().map_or(&b"*"[..], |pattern| pattern);
        if pattern.len() > broadcast::MAX_TOPIC_BYTES {
            return Err(CommandError::invalid("the pattern is too long").into());
        }
        check_pattern(pattern)?;
        let prefix = self.space.to_topic(literal_prefix(pattern));
        let topics = self.node.broadcasts.list_topics(self.space.scope(kind).namespace, prefix);
        let topics = Vec::from_iter(topics.await.map_err(error_reply)?);
        let mut listed = Vec::new();
        for chunk in topics.chunks(CHANNELS_PER_YIELD) {
            for name in chunk.iter().filter_map(|topic| self.space.to_name(topic)) {
                if glob_match(pattern, name) && self.may_read(name) {
                    listed.push(bulk_name(name));
                }
            }
            tokio::task::yield_now().await;
        }
        Ok(RespValue::Array(listed))
    }

    async fn count_subscribers(&self, kind: ChannelKind, names: &[Argument]) -> RespResult {
        names.iter().try_for_each(|name| self.authorize(TopicAction::Subscribe, name))?;
        let topics = names.iter().map(|name| self.space.to_topic(name)).collect();
        let namespace = self.space.scope(kind).namespace;
        let counts = self.node.broadcasts.count_subscribers(namespace, topics).await;
        let pairs = names.iter().zip(counts.map_err(error_reply)?);
        let pairs = pairs.flat_map(|(name, count)| [bulk_name(name), RespValue::count(count)]);
        Ok(RespValue::Array(pairs.collect()))
    }

    /// Counts the distinct patterns to which the caller could subscribe itself.
    async fn count_patterns(&self) -> RespResult {
        let namespace = self.space.scope(ChannelKind::Pattern).namespace;
        let topics = self.node.broadcasts.list_patterns(namespace).await.map_err(error_reply)?;
        let patterns = topics.iter().filter_map(|topic| self.space.to_name(topic));
        Ok(RespValue::count(patterns.filter(|name| self.may_read(literal_prefix(name))).count()))
    }

    fn may_read(&self, prefix: &[u8]) -> bool {
        let broadcasts = &self.node.broadcasts;
        let keyspace = &self.space.keyspace;
        broadcasts.check_access(self.caller, TopicAction::Subscribe, keyspace, prefix).is_ok()
    }

    /// Checks that the caller may use the channels that start with `prefix`, and audits a denial.
    fn authorize(&self, action: TopicAction, prefix: &[u8]) -> RespResult<()> {
        let keyspace = &self.space.keyspace;
        match self.node.broadcasts.authorize(self.caller, action, keyspace, prefix) {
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

    fn authorize_subscription(&self, kind: ChannelKind, name: &[u8]) -> RespResult<()> {
        let (is_event, prefix) = match kind {
            ChannelKind::Channel => (is_event_channel(name), name),
            ChannelKind::Pattern => (is_event_pattern(name), literal_prefix(name)),
            ChannelKind::ShardChannel => (false, name),
        };
        if is_event {
            let user = self.node.access.authorize(Some(self.caller), RequiredAccess::Authenticated);
            return user.map(drop).map_err(error_reply);
        }
        self.authorize(TopicAction::Subscribe, prefix)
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
    /// The keyspace that was selected for the first subscription.
    selected: Arc<str>,
    /// The channels to which all subscriptions belong.
    space: ChannelSpace,
    /// The caller that subscribed last. All subscriptions depend on its permissions.
    caller: Arc<Caller>,
    /// The system state in which `caller` was last found to have those permissions.
    checked_state: Option<Arc<SystemState>>,
    /// The subscriptions to [`SWITCH_CHANNELS`].
    switch_subscriptions: Vec<(ChannelKind, &'static str)>,
    /// Set while there are `switch_subscriptions`.
    announcer: Option<Box<SwitchAnnouncer>>,
}

impl Subscriber {
    /// Executes `SUBSCRIBE`, `UNSUBSCRIBE` or one of their pattern and shard forms, and returns the
    /// frames to send. `selected` is the keyspace of the selected database.
    pub(crate) fn run_command(
        &mut self,
        caller: &Arc<Caller>,
        selected: &Arc<str>,
        arguments: &[Argument],
    ) -> Vec<RespValue> {
        use ChannelKind::{Channel, Pattern, ShardChannel};
        let Some((command, names)) = arguments.split_first() else { return Vec::new() };
        let mut frames = Vec::new();
        let out = &mut frames;
        let outcome = match to_upper(command).as_str() {
            "SUBSCRIBE" => self.subscribe(caller, selected, Channel, names, out),
            "PSUBSCRIBE" => self.subscribe(caller, selected, Pattern, names, out),
            "SSUBSCRIBE" => self.subscribe(caller, selected, ShardChannel, names, out),
            "UNSUBSCRIBE" => self.unsubscribe(Channel, "unsubscribe", names, out),
            "PUNSUBSCRIBE" => self.unsubscribe(Pattern, "punsubscribe", names, out),
            "SUNSUBSCRIBE" => self.unsubscribe(ShardChannel, "sunsubscribe", names, out),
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
        let active = self.active.as_ref();
        SubscriptionCounts::from_fn(|kind| active.map_or(0, |active| active.count(kind)))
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
        selected: &Arc<str>,
        kind: ChannelKind,
        names: &[Argument],
        out: &mut Vec<RespValue>,
    ) -> RespResult<()> {
        let node = &self.pubsub.node;
        let channels = self.pubsub.channels(caller, selected);
        names.iter().try_for_each(|name| channels.authorize_subscription(kind, name))?;
        if kind == ChannelKind::Pattern {
            names.iter().try_for_each(|pattern| check_pattern(pattern))?;
        }
        let active = self.active.get_or_insert_with(|| Subscriptions {
            subscriber: node.broadcasts.subscriber(node.access.user_id(Some(caller)), glob_match),
            selected: Arc::clone(selected),
            space: channels.space.clone(),
            caller: Arc::clone(caller),
            checked_state: None,
            switch_subscriptions: Vec::new(),
            announcer: None,
        });
        if active.space != channels.space {
            return Err(RespValue::error(
                "ERR this connection has subscriptions in another database; end them first, or use \
                 another connection",
            ));
        }
        if !Arc::ptr_eq(&active.caller, caller) {
            active.caller = Arc::clone(caller);
            active.checked_state = None;
        }
        let label = match kind {
            ChannelKind::Channel => "subscribe",
            ChannelKind::Pattern => "psubscribe",
            ChannelKind::ShardChannel => "ssubscribe",
        };
        for name in names {
            active.add(kind, name).map_err(error_reply)?;
            out.push(confirmation(label, bulk_name(name), active.reported_count(kind)));
        }
        Ok(())
    }

    /// Ends the subscriptions to `names`, or all subscriptions of `kind` if there are no names.
    fn unsubscribe(
        &mut self,
        kind: ChannelKind,
        label: &'static str,
        names: &[Argument],
        out: &mut Vec<RespValue>,
    ) -> RespResult<()> {
        let mut names = names.to_vec();
        let mut confirmations = Vec::new();
        let mut count = 0;
        if let Some(active) = &mut self.active {
            active.check_permissions(&self.pubsub)?;
            // An evicted subscriber must stay subscribed, so that `next_messages` disconnects it.
            active.take_frames(0)?;
            if names.is_empty() {
                names.extend(active.names(kind).map(Argument::new));
            }
            for name in names.drain(..) {
                active.remove(kind, &name);
                let count = active.reported_count(kind);
                confirmations.push(confirmation(label, bulk_name(&name), count));
            }
            count = active.reported_count(kind);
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
    fn add(&mut self, kind: ChannelKind, name: &[u8]) -> Result<(), RequestError> {
        self.subscriber.subscribe(self.space.scope(kind), &self.space.to_topic(name))?;
        if let Some(channel) = SWITCH_CHANNELS.into_iter().find(|one| one.as_bytes() == name)
            && kind != ChannelKind::ShardChannel
            && !self.switch_subscriptions.contains(&(kind, channel))
        {
            self.switch_subscriptions.push((kind, channel));
            self.announcer.get_or_insert_default();
        }
        Ok(())
    }

    fn remove(&mut self, kind: ChannelKind, name: &[u8]) {
        self.subscriber.unsubscribe(self.space.scope(kind), &self.space.to_topic(name));
        self.switch_subscriptions.retain(|one| one.0 != kind || one.1.as_bytes() != name);
        if self.switch_subscriptions.is_empty() {
            self.announcer = None;
        }
    }

    fn names(&self, kind: ChannelKind) -> impl Iterator<Item = &[u8]> {
        self.subscriber.names(self.space.scope(kind)).filter_map(|topic| self.space.to_name(topic))
    }

    fn count(&self, kind: ChannelKind) -> usize {
        self.subscriber.count(self.space.scope(kind))
    }

    /// Returns the count for a confirmation. Redis counts channels and patterns together.
    fn reported_count(&self, kind: ChannelKind) -> usize {
        match kind {
            ChannelKind::ShardChannel => self.count(kind),
            _ => self.count(ChannelKind::Channel) + self.count(ChannelKind::Pattern),
        }
    }

    /// Checks that the caller may still hold all subscriptions, and that they still belong to the
    /// channels of their database.
    fn check_permissions(&mut self, pubsub: &PubSub) -> RespResult<()> {
        let node = &pubsub.node;
        node.cluster.require_cluster_components().map_err(error_reply)?;
        node.cluster.check_permissions_not_outdated().map_err(error_reply)?;
        // Grants change only with the system state. Credentials can also expire or be denied.
        let state = node.cluster.system_state();
        let is_unchanged = state.as_ref().map(Arc::as_ptr)
            == self.checked_state.as_ref().map(Arc::as_ptr)
            && node.access.authorize(Some(&self.caller), RequiredAccess::Authenticated).is_ok();
        let channels = pubsub.channels(&self.caller, &self.selected);
        if channels.space != self.space {
            let reason = "the channels of this database have changed; subscribe again";
            return Err(error_reply(RequestError::not_serving(reason)));
        }
        if is_unchanged || !node.access.requires_auth() {
            return Ok(());
        }
        for kind in ChannelKind::ALL {
            self.names(kind).try_for_each(|name| channels.authorize_subscription(kind, name))?;
        }
        self.checked_state = state;
        Ok(())
    }

    fn take_switch_frames(&mut self, node: &Node) -> Vec<RespValue> {
        let Some(announcer) = &mut self.announcer else { return Vec::new() };
        let mut frames = Vec::new();
        for text in announcer.poll(node, &self.caller) {
            for &(kind, channel) in &self.switch_subscriptions {
                let topic = self.space.to_topic(channel.as_bytes());
                frames.push(self.message_frame(Delivery {
                    namespace: self.space.scope(kind).namespace,
                    pattern: (kind == ChannelKind::Pattern).then(|| topic.clone()),
                    message: TopicMessage { topic, payload: text.clone().into() },
                }));
            }
        }
        frames
    }

    fn take_frames(&self, max_bytes: usize) -> RespResult<Vec<RespValue>> {
        let deliveries = self.subscriber.take(max_bytes).map_err(|reason| match reason {
            Evicted::Overflow => RespValue::from(CommandError::invalid(reason)),
            // Workers reconnect after `LOADING`, whereas many of them exit on `ERR`.
            Evicted::Gap => error_reply(RequestError::not_serving(reason)),
        })?;
        Ok(deliveries.into_iter().map(|delivery| self.message_frame(delivery)).collect())
    }

    fn message_frame(&self, Delivery { namespace, pattern, message }: Delivery) -> RespValue {
        let label = match &pattern {
            _ if namespace == self.space.scope(ChannelKind::ShardChannel).namespace => "smessage",
            Some(_) => "pmessage",
            None => "message",
        };
        let topics = pattern.iter().chain([&message.topic]);
        let mut frame = vec![RespValue::bulk(label)];
        frame.extend(topics.filter_map(|topic| self.space.to_name(topic)).map(bulk_name));
        frame.push(RespValue::Bulk(message.payload));
        RespValue::Push(frame)
    }
}

fn bulk_name(name: &[u8]) -> RespValue {
    RespValue::Bulk(Bytes::copy_from_slice(name))
}

fn confirmation(label: &'static str, name: RespValue, count: usize) -> RespValue {
    RespValue::Push(vec![RespValue::bulk(label), name, RespValue::count(count)])
}

/// Returns whether `frame` is a message, rather than a confirmation or an error.
pub(crate) fn is_message_frame(frame: &RespValue) -> bool {
    let RespValue::Push(values) = frame else { return false };
    matches!(values.first(), Some(RespValue::Bulk(label)) if label.ends_with(b"message"))
}
