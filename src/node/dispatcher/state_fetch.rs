//! Fetches a newer system state from another member, and serves such requests.
//!
//! A node normally receives the system state from the leader of the system group. In a region that
//! is cut off from the leader, a node that missed a change would stay behind its neighbors. They
//! would reject its requests as routed with an outdated ring, and it would not know new keyspaces,
//! permissions and members. With authentication, it would even reject the messages of a leader that
//! joined while it was down.
//!
//! A node therefore polls the other members, one at a time, while it has no contact with a leader
//! or while its ring stays behind one that a member gossips. Only a member with a newer state sends
//! it.
//!
//! A node whose disk has failed or is full stays in contact with the leader, but cannot store a new
//! state. It polls as well, so that it stops serving data when its permissions become outdated.
//!
//! A node that has just started may have missed a revocation. It polls until it has caught up with the
//! system group or has all permissions of the polled member, and serves no data to users before that.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::SystemState;
use coterie_core::load::admission::TrafficClass;
use coterie_core::load::disk_space::DiskSpace;
use coterie_core::message::{Message, OpaqueMessage};
use coterie_core::plant;
use coterie_core::types::{Epoch, Moment, NodeId};

use crate::context::env::run_blocking;
use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::raft::events::DriverEvent;

/// The interval between two requests of a node that may have an outdated state.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// How long a node that has contact with a leader waits for it to deliver a ring that another
/// member already has.
const RING_DELIVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The timeout for a member's reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(5);

/// A ring epoch that another member has reached before this node.
#[derive(Clone, Copy)]
struct MissingEpoch {
    epoch: Epoch,
    /// When this node first saw the epoch in gossip.
    since: Moment,
}

impl Dispatcher {
    /// Polls other members for a newer system state whenever this node's may be outdated.
    pub(crate) async fn fetch_newer_system_states(self: Arc<Self>) {
        plant!(NewerStateNotFetched, return);
        let Some(attached) = self.attached.get() else { return };
        let env = &attached.ownership.env;
        let gateway = &attached.groups.gateway;
        let mut missing: Option<MissingEpoch> = None;
        let mut last_polled = attached.ownership.local_id;
        // The latest revision that was fetched during a disk fault. It is not fetched repeatedly.
        let mut checked_revision = 0;
        let mut durable_revision = 0;
        loop {
            env.sleep_until(env.now() + POLL_INTERVAL).await;
            // A node without any state needs the leader anyway, to register and get a snapshot.
            let Some(state) = gateway.durable_system_state() else { continue };
            let now = env.now();
            let newest = attached.members.highest_gossiped_epoch();
            missing = missing.filter(|missing| missing.epoch > state.epoch());
            if newest > state.epoch() {
                missing.get_or_insert(MissingEpoch { epoch: newest, since: now });
            }
            let has_leader =
                attached.inbound.leader_contact.is_recent(now) || gateway.stats().leads_system;
            let is_frozen = attached.may_have_frozen_permissions();
            // The driver ignores states while it stores one, so fetch them again afterwards.
            if !is_frozen || durable_revision != state.revision() {
                durable_revision = state.revision();
                checked_revision = 0;
            }
            let must_compare = attached.must_compare_permissions();
            if has_leader
                && !is_frozen
                && !must_compare
                && missing.is_none_or(|it| now.since(it.since) < RING_DELIVERY_TIMEOUT)
            {
                continue;
            }
            if let Some(peer) = attached.next_peer_to_poll(last_polled, state.epoch()) {
                last_polled = peer;
                // A comparison needs the state itself. A member without any state also sends an empty
                // reply, which therefore proves nothing.
                let known = if must_compare { 0 } else { state.revision().max(checked_revision) };
                let Some(fetched) = attached.fetch_system_state(peer, known).await else {
                    continue;
                };
                // Newer permissions count at the next poll, once they are durable.
                if state.includes_access_changes_of(&fetched) {
                    gateway.has_compared_permissions.store(true, Ordering::Release);
                }
                if is_frozen {
                    checked_revision = fetched.revision();
                    gateway.require_permissions_of(&fetched);
                }
                gateway.push_event(DriverEvent::SystemStateFetched(Arc::new(fetched)));
            }
        }
    }
}

impl ClusterComponents {
    /// Returns whether this node enforces permissions that no other member has confirmed since the
    /// node started.
    pub(crate) fn must_compare_permissions(&self) -> bool {
        plant!(PermissionsNotCompared, return false);
        let gateway = &self.groups.gateway;
        !self.lifecycle.permissions_current.load(Ordering::Acquire)
            && !gateway.has_compared_permissions.load(Ordering::Acquire)
            && gateway.system_state_if_auth_enabled().is_some_and(|state| state.members().len() > 1)
    }

    /// Returns whether a full disk may keep this node from applying a change of permissions.
    fn may_have_frozen_permissions(&self) -> bool {
        let health = &self.ownership.replica.health;
        if health.disk_space() != DiskSpace::Exhausted {
            return false;
        }
        // Authentication needs TLS. With TLS, it may have been enabled since the fault began.
        self.members.member_reports().values().any(|report| report.requires_tls)
    }

    /// Returns the connected member that follows `last` in order of node ID. If any of them gossip
    /// a ring newer than `epoch`, the others are skipped.
    fn next_peer_to_poll(&self, last: NodeId, epoch: Epoch) -> Option<NodeId> {
        let reports = self.members.member_reports();
        let others = self.members.other_members().into_iter().map(|(node, _)| node);
        let usable = others.filter(|node| self.transport.is_connected(*node));
        usable.filter(|node| !self.is_non_member(*node)).min_by_key(|node| {
            let is_ahead = reports.get(node).is_some_and(|report| report.epoch > epoch);
            (!is_ahead, *node <= last, *node)
        })
    }

    /// Requests the state of `peer` if it is newer than `revision`.
    async fn fetch_system_state(&self, peer: NodeId, revision: u64) -> Option<SystemState> {
        let body = Bytes::copy_from_slice(&revision.to_be_bytes());
        let request = |request| Message::SystemState(OpaqueMessage { request, body });
        let call = self.calls.send(peer, TrafficClass::Client, request).ok()?;
        let encoded = match self.calls.wait_for_reply(call, REPLY_TIMEOUT).await {
            Ok(Message::SystemStateReply(reply)) if !reply.body.is_empty() => reply.body,
            _ => return None,
        };
        run_blocking(&*self.ownership.env, move || SystemState::decode(&encoded))
            .await
            .inspect_err(
                |error| tracing::debug!(%peer, %error, "cannot use a member's system state"),
            )
            .ok()
    }

    /// Responds with this node's system state if it is newer than that of `peer`.
    pub(super) fn on_system_state_request(&self, peer: NodeId, message: &OpaqueMessage) {
        let request = message.request;
        let reply = move |body| Message::SystemStateReply(OpaqueMessage { request, body });
        let known = message.body.first_chunk().map_or(u64::MAX, |bytes| u64::from_be_bytes(*bytes));
        let state = self.groups.gateway.durable_system_state();
        let Some(state) = state.filter(|state| state.revision() > known) else {
            return self.send_reply(peer, reply(Bytes::new()));
        };
        let calls = Arc::clone(&self.calls);
        let env = Arc::clone(&self.ownership.env);
        // Each peer has at most one request in flight, which bounds the number of these tasks.
        self.ownership.tasks.spawn_until_stop(async move {
            let encoded = run_blocking(&*env, move || state.encode()).await;
            calls.send_reply(peer, TrafficClass::Client, reply(encoded.into()));
        });
    }
}
