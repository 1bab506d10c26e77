//! Drains a node before shutdown or maintenance, so that other nodes lead its Raft groups and serve
//! its clients.
//!
//! 1. The node reports that it is not ready, and announces that it will not accept the leadership
//!    of any Raft group.
//! 2. It transfers leadership of its groups, and keeps serving clients in the meantime. With
//!    `--drain-delay`, it also waits for load balancers, and then asks its clients to reconnect.
//! 3. It ends blocking Redis commands, and briefly keeps serving all other requests. A worker that
//!    has popped a job may have to record it through another connection, or else loses it.
//! 4. It rejects new client requests and ends watches, so that clients fail over to other nodes.
//!    A Redis pipeline that has partly taken effect is finished first.
//! 5. It waits for the requests in flight. Connections are closed as they become idle.
//!
//! The node's replicas are unaffected: they acknowledge writes and vote until the node stops.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use coterie_core::kv::RequestError;
use coterie_core::types::Moment;
use coterie_net::connections::PortConnections;
use coterie_proto::v1::{CheckStopRequest, DrainNodeResponse};
use parking_lot::Mutex;

use crate::dispatcher::ClusterComponents;
use crate::replica::LocalNode;
use crate::service::cluster::{ClusterService, DRAINED_REASON};
use crate::service::report::ReportService;
use crate::service::watch::WatchService;

/// How long a drain waits for this node to transfer the leadership of its Raft groups.
const LEADER_TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a drain waits for the client requests in flight to finish. This is longer than the
/// default request timeout.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a drain pauses after it starts rejecting client requests.
///
/// The pause serves two purposes:
///
/// * Busy clients receive a rejection before their connections are closed.
/// * Other nodes may have forwarded proposals to this node while it was the leader. This node needs
///   time to learn from the new leaders which of those proposals were committed, and to respond to
///   the nodes that forwarded them. The pause is therefore longer than a Raft heartbeat interval.
const REJECTION_GRACE: Duration = Duration::from_millis(300);

/// How long a drain keeps serving other requests after the last call of a blocking command.
const BLOCKING_CALL_GRACE: Duration = Duration::from_secs(2);

/// How often a drain checks whether this node still leads Raft groups or has requests in flight.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The calls that this node sends to leaders for blocking Redis commands.
#[derive(Default)]
pub(super) struct BlockingCalls {
    are_rejected: bool,
    in_flight: usize,
    /// The end of the last call, plus [`BLOCKING_CALL_GRACE`].
    grace_until: Moment,
}

/// Delays a drain while a call of a blocking command is in flight, and briefly afterward.
pub struct BlockingCallGuard<'a> {
    service: &'a DrainService,
}

impl Drop for BlockingCallGuard<'_> {
    fn drop(&mut self) {
        let now = self.service.local.env.now();
        let mut calls = self.service.blocking_calls.lock();
        calls.in_flight -= 1;
        calls.grace_until = now + BLOCKING_CALL_GRACE;
    }
}

/// Drains and resumes the node.
pub struct DrainService {
    pub(super) delay: Duration,
    pub(super) local: Arc<LocalNode>,
    pub(super) clients: Arc<PortConnections>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) watches: Arc<WatchService>,
    pub(super) reports: Arc<ReportService>,
    pub(super) blocking_calls: Mutex<BlockingCalls>,
}

impl DrainService {
    /// Checks that this node can be stopped safely. A drain that an operator requests starts with
    /// this check, because it is usually followed by a stop.
    ///
    /// # Errors
    /// [`RequestError::Rejected`] names the keyspaces that cannot tolerate the stop.
    pub async fn require_safe_stop(&self, allow_unavoidable: bool) -> Result<(), RequestError> {
        let request = CheckStopRequest { node: String::new(), allow_unavoidable };
        let check = self.reports.check_stop(&request).await?;
        if check.safe {
            return Ok(());
        }
        let reason = format!("{check}, or use --force to drain it anyway");
        Err(RequestError::Rejected { reason })
    }

    /// Moves leadership and clients to other nodes. The node stays drained until [`Self::resume`]
    /// is called or it restarts. Returns the work that is still outstanding.
    pub async fn drain(&self) -> DrainNodeResponse {
        let Some(attached) = self.cluster.attached() else { return DrainNodeResponse::default() };
        attached.members.update_status(|status| status.drained = true);
        let leaders = move || attached.groups.gateway.drain_leadership();
        // Blocking calls share this deadline, so that a shutdown fits in the documented 35 seconds.
        let deadline =
            self.local.env.now() + LEADER_TRANSFER_TIMEOUT + self.delay + BLOCKING_CALL_GRACE;
        self.wait_until_zero(leaders, LEADER_TRANSFER_TIMEOUT).await;
        self.wait_for_load_balancers(attached).await;
        self.end_blocking_calls(attached, deadline).await;
        self.apply_drain_state(attached);
        self.local.env.sleep_until(self.local.env.now() + REJECTION_GRACE).await;
        // A Redis pipeline has no request in flight between its batches.
        let requests = move || {
            let in_flight = attached.members.epochs.in_flight_request_count();
            ready(in_flight.max(self.clients.busy_redis_count()))
        };
        let requests_left = self.wait_until_zero(requests, IN_FLIGHT_TIMEOUT).await;
        // Transfer leadership once more, because other nodes may have made this node a leader
        // before they learned that it is draining.
        let leaders_left = self.wait_until_zero(leaders, LEADER_TRANSFER_TIMEOUT / 10).await;
        tracing::info!(leaders_left, requests_left, "node drained");
        DrainNodeResponse { leaders_left: leaders_left as u32, requests_left: requests_left as u32 }
    }

    /// Records that this node is about to be stopped, so that stop checks can recognize a shutdown
    /// of the whole cluster. The node keeps serving.
    pub fn announce_stop(&self) {
        let Some(attached) = self.cluster.attached() else { return };
        attached.lifecycle.is_stop_announced.store(true, Ordering::Relaxed);
    }

    /// Puts the node in service. Ends a drain, withdraws an announced stop, and ends a starting
    /// node's wait for contact with another member.
    pub fn resume(&self) {
        let Some(attached) = self.cluster.attached() else { return };
        attached.lifecycle.is_stop_announced.store(false, Ordering::Relaxed);
        attached.lifecycle.may_serve_alone.store(true, Ordering::Relaxed);
        attached.members.update_status(|status| status.drained = false);
        self.apply_drain_state(attached);
    }

    /// Rejects new client requests while the node is drained.
    ///
    /// # Errors
    /// [`RequestError::NotServing`], which guarantees to the client that the request had no effect.
    pub fn check_not_drained(&self) -> Result<(), RequestError> {
        match self.clients.draining.load(Ordering::Relaxed) {
            true => Err(RequestError::not_serving(DRAINED_REASON)),
            false => Ok(()),
        }
    }

    /// Checks that Redis clients may stay connected to this node.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] if the node is drained, is about to leave or is out of service,
    /// for example because it was removed.
    pub fn check_clients_may_stay(&self) -> Result<(), RequestError> {
        if self.clients.leaving.load(Ordering::Relaxed) {
            return Err(RequestError::not_serving("this node is leaving; connect to another node"));
        }
        match self.local.health.out_of_service_reason() {
            Some(reason) => Err(RequestError::not_serving(reason)),
            None => self.check_not_drained(),
        }
    }

    /// Registers one call of a blocking Redis command.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] if the node is drained, or is about to reject clients.
    pub fn start_blocking_call(&self) -> Result<BlockingCallGuard<'_>, RequestError> {
        let mut calls = self.blocking_calls.lock();
        if calls.are_rejected {
            return Err(RequestError::not_serving(DRAINED_REASON));
        }
        calls.in_flight += 1;
        Ok(BlockingCallGuard { service: self })
    }

    /// Rejects further blocking calls, and waits until clients have had time to act on the replies
    /// to the last ones. Cancelling a call instead could lose the element that it pops.
    async fn end_blocking_calls(&self, attached: &ClusterComponents, deadline: Moment) {
        // The node may have been resumed in the meantime.
        attached.topology.with_current(|topology| {
            let is_drained = topology.drained.contains(&attached.ownership.local_id);
            self.blocking_calls.lock().are_rejected = is_drained;
        });
        let unfinished = move || {
            let now = self.local.env.now();
            let calls = self.blocking_calls.lock();
            let is_active = calls.in_flight > 0 || now < calls.grace_until;
            ready(usize::from(calls.are_rejected && is_active))
        };
        let timeout = deadline.since(self.local.env.now()).min(IN_FLIGHT_TIMEOUT);
        self.wait_until_zero(unfinished, timeout).await;
    }

    /// Keeps serving for the drain delay, unless the node is resumed or already rejects clients.
    async fn wait_for_load_balancers(&self, attached: &ClusterComponents) {
        let env = &self.local.env;
        let started = env.now();
        while env.now() < started + self.delay
            && attached.topology.load().drained.contains(&attached.ownership.local_id)
            && self.check_not_drained().is_ok()
            && self.cluster.require_cluster_components().is_ok()
        {
            // A client that reconnected earlier could be routed to this node again.
            if env.now() >= started + self.delay / 2 {
                self.clients.request_reconnects();
            }
            env.sleep_until(env.now() + POLL_INTERVAL).await;
        }
    }

    /// Starts or stops rejecting clients to match the node's current drain state.
    fn apply_drain_state(&self, attached: &ClusterComponents) {
        // Hold the topology lock while reading and applying the drain state. Otherwise, if a drain
        // and a resume ran concurrently, an outdated state could be applied last.
        attached.topology.with_current(|topology| {
            let is_drained = topology.drained.contains(&attached.ownership.local_id);
            self.clients.draining.store(is_drained, Ordering::Relaxed);
            self.blocking_calls.lock().are_rejected = is_drained;
            self.watches.set_closed(is_drained);
            attached.write_pacer.set_draining(is_drained);
        });
    }

    /// Polls `count` until it returns zero or the timeout expires, and returns its last value.
    async fn wait_until_zero<F: Future<Output = usize>>(
        &self,
        count: impl Fn() -> F,
        timeout: Duration,
    ) -> usize {
        let env = &self.local.env;
        let deadline = env.now() + timeout;
        loop {
            let remaining = count().await;
            if remaining == 0 || env.now() >= deadline {
                return remaining;
            }
            env.sleep_until(env.now() + POLL_INTERVAL).await;
        }
    }
}
