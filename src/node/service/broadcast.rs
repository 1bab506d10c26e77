//! Publishes messages to the subscribers of a topic on all nodes.
//!
//! The publishing node sends each message to every member that it is connected to, whether or not
//! that member has subscribers. Nodes therefore exchange nothing about their subscriptions, and a
//! new subscription cannot miss a message because another node has not learned of it yet.
//!
//! * A message is delivered at most once. It is not stored or resent. A node that may have missed
//!   one is notified as soon as it is reachable, and evicts its subscribers.
//! * Messages that one task publishes arrive in order, because they share a peer stream and a
//!   traffic class.
//! * Each member replies with its number of deliveries. A member that does not reply in time is
//!   *lagging*: it still receives messages, but publishers do not wait for it or count its
//!   deliveries until it has responded to a probe in time.
//!
//! See `docs/internals/redis.md`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::Duration;

use coterie_core::cluster::access::{Caller, RequiredAccess};
use coterie_core::kv::RequestError;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::shares::UserId;
use coterie_core::message::{
    Broadcast, BroadcastOperation, BroadcastResult, Message, Namespace, ReplicaRejection,
    TopicMessage,
};
use coterie_core::types::{Key, KeyspaceId, NodeId};
use futures_util::StreamExt;
use futures_util::future::join_all;
use futures_util::stream::FuturesUnordered;
use parking_lot::Mutex;

use crate::broadcast::gaps::Gap;
use crate::broadcast::{
    Directory, Listener, Matcher, Scope, Subscriber, SubscriptionRegistry, check_topic_size,
};
use crate::context::audit::AuditEvent;
use crate::context::tasks::NodeTasks;
use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::access::AccessService;
use crate::service::audit::AuditService;
use crate::service::cluster::ClusterService;
use crate::service::requests::{RequestService, find_keyspace};

/// How long a publisher waits for a member to count its deliveries.
const PUBLISH_TIMEOUT: Duration = Duration::from_millis(250);

/// How long a query about subscriptions waits for a member.
const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The size up to which messages or topics share one request to the peers.
const MAX_REQUEST_BYTES: usize = 256 << 10;

/// A payload of this size is accepted even if the maximum value size is lower.
const MIN_PAYLOAD_LIMIT_BYTES: usize = 1 << 20;

/// What a caller wants to do with a topic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TopicAction {
    /// Publish messages, which requires the write permission.
    Publish,
    /// Receive messages or inspect subscriptions, which requires the read permission.
    Subscribe,
}

/// The state of a member that did not reply in time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum LaggingPeer {
    Idle,
    /// A probe is in flight.
    Probed,
}

/// The cluster-wide broadcast.
pub struct BroadcastService {
    pub(crate) registry: Arc<SubscriptionRegistry>,
    local: Arc<LocalNode>,
    tasks: Arc<NodeTasks>,
    cluster: Arc<ClusterService>,
    access: Arc<AccessService>,
    audit: Arc<AuditService>,
    max_payload_bytes: usize,
    lagging: Arc<Mutex<BTreeMap<NodeId, LaggingPeer>>>,
}

impl BroadcastService {
    pub(super) fn new(requests: &RequestService, tasks: &Arc<NodeTasks>) -> Self {
        let RequestService { config, local, cluster, access, audit, .. } = requests;
        let limits = &config.limits;
        let max_bytes = limits.effective_max_pending_bytes() / 2;
        let metrics = Arc::clone(&local.metrics);
        let message_pool = Arc::clone(&local.admission.memory.pubsub_messages);
        BroadcastService {
            registry: Arc::new(SubscriptionRegistry::new(max_bytes, message_pool, metrics)),
            local: Arc::clone(local),
            tasks: Arc::clone(tasks),
            cluster: Arc::clone(cluster),
            access: Arc::clone(access),
            audit: Arc::clone(audit),
            max_payload_bytes: limits.max_call_value_bytes().max(MIN_PAYLOAD_LIMIT_BYTES),
            lagging: Arc::default(),
        }
    }

    /// Creates a subscriber without subscriptions. `matcher` interprets its patterns, and must be
    /// the same for all subscribers of a namespace. The subscriber's resources are charged to
    /// `user`.
    pub fn subscriber(&self, user: UserId, matcher: Matcher) -> Subscriber {
        self.registry.subscriber(user, matcher)
    }

    /// Passes all messages of `namespace` to `listener`, until the listener is dropped.
    pub fn add_listener(&self, namespace: Namespace, listener: Weak<dyn Listener>) {
        self.registry.add_listener(namespace, listener);
    }

    /// Answers the lookups in `namespace` from `directory`, until the directory is dropped.
    pub fn set_directory(&self, namespace: Namespace, directory: Weak<dyn Directory>) {
        self.registry.set_directory(namespace, directory);
    }

    /// Looks up `name` in the directories of the other members. Returns the first entry that
    /// arrives, so a slow member delays the result only if no other member has the entry.
    pub async fn look_up(&self, namespace: Namespace, name: Key) -> Option<Key> {
        let attached = self.cluster.require_cluster_components().ok()?;
        let operation = BroadcastOperation::ListTopics(name);
        let mut replies =
            FuturesUnordered::from_iter(self.send_to_peers(attached, namespace, &operation));
        loop {
            if let Some(entry) = replies.next().await?.and_then(|mut result| result.names.pop()) {
                return Some(entry);
            }
        }
    }

    /// Returns the number of distinct topics or patterns that have subscribers on this node.
    pub fn local_name_count(&self, scope: Scope) -> usize {
        self.registry.name_count(scope)
    }

    /// Checks that `caller` may use all topics that start with `prefix`. A topic requires the same
    /// grant as the key of that name in `keyspace`. Denials are not audited.
    ///
    /// # Errors
    /// The same as [`AccessService::authorize`].
    pub fn check_access(
        &self,
        caller: &Caller,
        action: TopicAction,
        keyspace: &str,
        prefix: &[u8],
    ) -> Result<(), RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        // No grant names an internal keyspace. If the keyspace does not exist, only the grants for
        // all keyspaces apply.
        let keyspace = find_keyspace(attached, keyspace)
            .map_or(KeyspaceId::GROUP, |keyspace| keyspace.keyspace_id());
        let writes = action == TopicAction::Publish;
        let required = RequiredAccess::Keys { keyspace, prefix, reads: !writes, writes };
        self.access.authorize(Some(caller), required).map(drop)
    }

    /// Like [`Self::check_access`], but records a denial in the audit log.
    ///
    /// # Errors
    /// The same as [`AccessService::authorize`].
    pub fn authorize(
        &self,
        caller: &Caller,
        action: TopicAction,
        keyspace: &str,
        prefix: &[u8],
    ) -> Result<(), RequestError> {
        let outcome = self.check_access(caller, action, keyspace, prefix);
        if let (Some(log), Err(denial @ RequestError::Denied(_))) = (self.audit.log(), &outcome) {
            let name = match action {
                TopicAction::Publish => "publish",
                TopicAction::Subscribe => "subscribe",
            };
            let mut event = AuditEvent::new(log, name, caller.address);
            event.keyspace = Some(keyspace.into());
            event.keys = vec![Key::new(prefix)];
            event.set_outcome(Some(denial));
        }
        outcome
    }

    /// Checks the size of a message.
    ///
    /// # Errors
    /// [`RequestError::TooLarge`] if the topic or the payload is too large.
    pub fn check_message_size(&self, message: &TopicMessage) -> Result<(), RequestError> {
        check_topic_size(&message.topic)?;
        let max = self.max_payload_bytes;
        let got = message.payload.len();
        if got > max {
            return Err(RequestError::TooLarge { limit: "--max-value-size", max, got });
        }
        Ok(())
    }

    /// Publishes messages in order. Returns for each the number of deliveries on this node and on
    /// the members that replied in time. The caller checks permissions.
    ///
    /// # Errors
    /// Fails, without publishing anything, if a message is too large or the node is not serving.
    pub async fn publish(
        &self,
        namespace: Namespace,
        messages: Vec<TopicMessage>,
    ) -> Result<Vec<u64>, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        messages.iter().try_for_each(|message| self.check_message_size(message))?;
        self.local.metrics.broadcasts_published.inc_by(messages.len() as u64);
        self.registry.gaps.on_publish(namespace);
        let mut counts = Vec::with_capacity(messages.len());
        for chunk in split_into_requests(messages, TopicMessage::size_bytes) {
            let length = chunk.len();
            let results = self.execute(attached, namespace, BroadcastOperation::Publish(chunk));
            counts.extend(sum_counts(&results.await, length));
        }
        Ok(counts)
    }

    /// Returns the number of subscribers of each topic on the reachable members.
    ///
    /// # Errors
    /// Fails if a topic is too long or the node is not serving.
    pub async fn count_subscribers(
        &self,
        namespace: Namespace,
        topics: Vec<Key>,
    ) -> Result<Vec<u64>, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        topics.iter().try_for_each(check_topic_size)?;
        let mut counts = Vec::with_capacity(topics.len());
        for chunk in split_into_requests(topics, |topic| topic.0.len()) {
            let length = chunk.len();
            let operation = BroadcastOperation::CountSubscribers(chunk);
            counts.extend(sum_counts(&self.execute(attached, namespace, operation).await, length));
        }
        Ok(counts)
    }

    /// Returns the topics that start with `prefix` and have subscribers on a reachable member.
    ///
    /// # Errors
    /// Fails if the prefix is too long or the node is not serving.
    pub async fn list_topics(
        &self,
        namespace: Namespace,
        prefix: Key,
    ) -> Result<BTreeSet<Key>, RequestError> {
        check_topic_size(&prefix)?;
        self.list(namespace, BroadcastOperation::ListTopics(prefix)).await
    }

    /// Returns the patterns that have subscribers on a reachable member.
    ///
    /// # Errors
    /// Fails if the node is not serving.
    pub async fn list_patterns(&self, namespace: Namespace) -> Result<BTreeSet<Key>, RequestError> {
        self.list(namespace, BroadcastOperation::ListPatterns).await
    }

    async fn list(
        &self,
        namespace: Namespace,
        operation: BroadcastOperation,
    ) -> Result<BTreeSet<Key>, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let results = self.execute(attached, namespace, operation).await;
        Ok(results.into_iter().flat_map(|result| result.names).collect())
    }

    /// Executes an operation on this node and on all connected members. Returns the results that
    /// arrive in time.
    async fn execute(
        &self,
        attached: &ClusterComponents,
        namespace: Namespace,
        operation: BroadcastOperation,
    ) -> Vec<BroadcastResult> {
        let replies = self.send_to_peers(attached, namespace, &operation);
        let mut results = vec![self.registry.execute(namespace, &operation).await];
        results.extend(join_all(replies).await.into_iter().flatten());
        results
    }

    /// Sends an operation to all connected members. Each returned future waits for one result.
    fn send_to_peers<'a>(
        &'a self,
        attached: &'a ClusterComponents,
        namespace: Namespace,
        operation: &BroadcastOperation,
    ) -> Vec<impl Future<Output = Option<BroadcastResult>> + use<'a>> {
        let is_publish = matches!(operation, BroadcastOperation::Publish(_));
        let timeout = if is_publish { PUBLISH_TIMEOUT } else { QUERY_TIMEOUT };
        let request = |request| {
            Message::Broadcast(Box::new(Broadcast {
                request,
                namespace,
                operation: operation.clone(),
            }))
        };
        let topology = attached.topology.load();
        self.lagging.lock().retain(|peer, _| topology.members.contains(peer));
        let mut waits = Vec::new();
        for &peer in topology.members.iter().filter(|peer| **peer != attached.ownership.local_id) {
            let Ok(call) = attached.calls.send(peer, TrafficClass::Client, request) else {
                self.local.metrics.broadcast_send_failures.inc();
                if is_publish {
                    self.registry.gaps.add(Gap { node: peer, namespace });
                }
                continue;
            };
            if is_publish && self.probe_if_lagging(attached, peer, namespace) {
                continue;
            }
            waits.push(async move {
                match attached.calls.wait_for_reply(call, timeout).await {
                    Ok(Message::BroadcastReply(reply)) => return Some(reply.result),
                    Err(ReplicaRejection::Expired) => {
                        self.local.metrics.broadcast_reply_timeouts.inc();
                        self.lagging.lock().entry(peer).or_insert(LaggingPeer::Idle);
                    }
                    _ => {}
                }
                None
            });
        }
        waits
    }

    /// Returns whether `peer` is lagging. If so, checks in the background whether it has recovered.
    fn probe_if_lagging(
        &self,
        attached: &ClusterComponents,
        peer: NodeId,
        namespace: Namespace,
    ) -> bool {
        match self.lagging.lock().get_mut(&peer) {
            None => return false,
            Some(LaggingPeer::Probed) => return true,
            Some(state) => *state = LaggingPeer::Probed,
        }
        let calls = Arc::clone(&attached.calls);
        let lagging = Arc::clone(&self.lagging);
        self.tasks.spawn_until_stop(async move {
            let probe = |request| {
                let operation = BroadcastOperation::CountSubscribers(Vec::new());
                Message::Broadcast(Box::new(Broadcast { request, namespace, operation }))
            };
            let has_recovered = match calls.send(peer, TrafficClass::Client, probe) {
                Ok(call) => calls.wait_for_reply(call, PUBLISH_TIMEOUT).await.is_ok(),
                Err(_) => false,
            };
            if has_recovered {
                lagging.lock().remove(&peer);
            } else {
                lagging.lock().insert(peer, LaggingPeer::Idle);
            }
        });
        true
    }
}

/// Splits `items` into runs of about [`MAX_REQUEST_BYTES`].
fn split_into_requests<T>(items: Vec<T>, size_bytes: fn(&T) -> usize) -> Vec<Vec<T>> {
    let mut requests: Vec<Vec<T>> = Vec::new();
    let mut bytes = 0;
    for item in items {
        let item_bytes = size_of::<T>() + size_bytes(&item);
        bytes += item_bytes;
        match requests.last_mut() {
            Some(request) if bytes <= MAX_REQUEST_BYTES => request.push(item),
            _ => {
                bytes = item_bytes;
                requests.push(vec![item]);
            }
        }
    }
    requests
}

/// Adds up the first `length` counts of all results, position by position.
fn sum_counts(results: &[BroadcastResult], length: usize) -> Vec<u64> {
    let mut totals = vec![0_u64; length];
    for result in results {
        for (total, count) in totals.iter_mut().zip(&result.counts) {
            *total = total.saturating_add(*count);
        }
    }
    totals
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_keep_order_and_stay_within_the_size_limit() {
        let third = MAX_REQUEST_BYTES / 3;
        let large = 2 * MAX_REQUEST_BYTES;
        let requests = split_into_requests(vec![large, third, third, third, 1], |size| *size);
        assert_eq!(requests, [vec![large], vec![third, third], vec![third, 1]]);
    }
}
