//! The retry loop of a call: choose a node, send the request and classify the result, until the
//! call succeeds, fails permanently or times out. An attempt that is overdue may be hedged.

use std::collections::BTreeMap;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::{Duration, Instant};

use coterie_primitives::DEFAULT_KEYSPACE_NAME;
use coterie_primitives::error_code::UNKNOWN_KEYSPACE;
use coterie_primitives::placement::{PartitionCount, token_of};
use coterie_proto::v1;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::task::JoinSet;
use tokio::time::timeout_at;

use crate::clock::{Deadline, now, random_u64};
use crate::cluster_pin::ClusterPin;
use crate::error::{AttemptError, ClientError, Outcome, Result, StatusCode};
use crate::failover::{LatencyClass, ReconnectTimer};
use crate::lock_queue::LockQueues;
use crate::messages::{EncodedRequest, RawResponse};
use crate::options::Mode;
use crate::pipeline::NodeResponse;
use crate::retry::{Idempotency, RetryDecision, RetryPolicy, RetryState};
use crate::routing::{RequestScope, RoutingTable, ShardId};
use crate::session::{SessionTicket, Sessions};
use crate::stamped::Stamps;
use crate::transport::{
    BearerToken, Call, Connection, ErasedCall, is_large, is_loopback, is_pipelined,
};

/// Default timeout of a call.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(5);
/// Default timeout of a slow call, which is one that may have to scan the files of many backups.
const SLOW_CALL_TIMEOUT: Duration = Duration::from_secs(3600);
/// Maximum time that a call spends refreshing the cached member list when that list is stale but
/// still usable for routing.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);
/// Timeout of a probe of a suspended node.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// The remedy for a request that failed because it had to stay in the client's region.
const FAILOVER_HINT: &str = "use a level that is not local, or allow region failover";

/// The routing hints, retry semantics and deadline of a call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct CallOptions {
    pub(crate) idempotency: Idempotency,
    /// The shard that the request is for, if known. Its Raft leader is the first node tried.
    pub(crate) shard: Option<ShardId>,
    pub(crate) scope: RequestScope,
    /// Whether the client knows that the keyspace exists, although some nodes may not have learned
    /// of it yet. If set, an `unknown_keyspace` error is treated as temporary, and the call is
    /// retried.
    pub(crate) keyspace_exists: bool,
    /// The requests with which the latency is compared. If `None`, the call is never overdue.
    pub(crate) latency_class: Option<LatencyClass>,
    pub(crate) deadline: Deadline,
}

impl CallOptions {
    /// Returns the options for a call that any node can serve, because the call is not tied to a
    /// shard.
    pub(crate) fn for_any_node(idempotency: Idempotency, deadline: Deadline) -> CallOptions {
        let scope = RequestScope::Cluster;
        CallOptions {
            idempotency,
            shard: None,
            scope,
            keyspace_exists: false,
            latency_class: None,
            deadline,
        }
    }

    /// Returns the options for fetching the members or the keyspaces before another call.
    fn for_lookup(deadline: Deadline) -> CallOptions {
        let route = CallOptions::for_any_node(Idempotency::ReadOnly, deadline);
        CallOptions { latency_class: Some(LatencyClass::List), ..route }
    }

    /// Returns whether two attempts of the call may be in flight at once.
    fn may_hedge(&self) -> bool {
        self.idempotency != Idempotency::NonIdempotent
    }
}

/// The current connection to an address.
#[derive(Debug)]
struct ConnectionSlot {
    connection: Arc<Connection>,
    reconnect_timer: ReconnectTimer,
}

/// State shared by all handles of a client.
#[derive(Debug, Default)]
pub(crate) struct ClientCore {
    /// Default timeout for calls that do not set their own.
    timeout: Option<Duration>,
    retry_policy: RetryPolicy,
    pub(crate) keyspace_cache: KeyspaceCache,
    pub(crate) routing: Arc<Mutex<RoutingTable>>,
    /// The TLS configuration, or `None` for plaintext.
    tls: Option<Arc<ClientConfig>>,
    /// The bearer token. It is sent only over TLS or loopback connections.
    token: Option<BearerToken>,
    pub(crate) cluster: ClusterPin,
    /// The name or ID of the member to which the nodes relay all connections, if any.
    relay_to: Option<String>,
    /// The connections to each node address that has been used.
    connections: Mutex<BTreeMap<Arc<str>, ConnectionSlot>>,
    /// The probes of suspended nodes. They are aborted when the client is dropped.
    probes: Mutex<JoinSet<()>>,
    sessions: Sessions,
    pub(crate) stamps: Stamps,
    pub(crate) lock_queues: LockQueues,
    /// Held while fetching the cluster's member list, so that only one task fetches it at a time.
    refresh_lock: tokio::sync::Mutex<()>,
}

impl ClientCore {
    pub(crate) fn new(
        nodes: Vec<String>,
        tls: Option<Arc<ClientConfig>>,
        token: Option<BearerToken>,
        timeout: Option<Duration>,
        retry_policy: RetryPolicy,
    ) -> ClientCore {
        let routing = Arc::new(Mutex::new(RoutingTable::new(nodes, retry_policy)));
        ClientCore { tls, token, timeout, retry_policy, routing, ..ClientCore::default() }
    }

    /// Returns a strict client whose connections are relayed to `member` by this client's nodes.
    pub(crate) fn relayed_to(&self, member: String) -> ClientCore {
        let nodes = self.routing.lock().addresses();
        let tls = self.tls.clone();
        let core =
            ClientCore::new(nodes, tls, self.token.clone(), self.timeout, RetryPolicy::Strict);
        ClientCore { relay_to: Some(member), cluster: self.cluster.clone(), ..core }
    }

    /// Returns the deadline of a call that starts now. `timeout` is the call's own timeout. If it
    /// is `None`, the client's timeout or a default applies.
    pub(crate) fn deadline_from_timeout(&self, timeout: Option<Duration>) -> Deadline {
        match (timeout.or(self.timeout), self.retry_policy) {
            (Some(timeout), _) => Deadline::after(timeout),
            (None, RetryPolicy::UntilDeadline) => Deadline::after(DEFAULT_TIMEOUT),
            (None, RetryPolicy::Strict) => Deadline::for_node_default_timeout(),
        }
    }

    /// Sends a call that any node can serve.
    pub(crate) async fn call_any_node<C: Call>(&self, call: C) -> Result<C::Response> {
        let timeout = self.timeout.or(C::IS_SLOW.then_some(SLOW_CALL_TIMEOUT));
        let deadline = self.deadline_from_timeout(timeout);
        self.call(call, CallOptions::for_any_node(C::IDEMPOTENCY, deadline)).await
    }

    /// Sends a call and decodes its response. `route` determines which node is tried first, whether
    /// the call is retried, and its deadline.
    pub(crate) async fn call<C: Call>(
        &self,
        mut call: C,
        route: CallOptions,
    ) -> Result<C::Response> {
        C::decode_response(self.call_raw(&mut call, route).await?)
            .ok_or_else(undecodable_response_error::<C>)
    }

    /// Refreshes the member list if necessary, sends the call and returns the undecoded response.
    /// This function is not generic over the call type, so that it is compiled only once.
    async fn call_raw(&self, call: &mut dyn ErasedCall, route: CallOptions) -> Result<RawResponse> {
        let discovers_members = self.retry_policy == RetryPolicy::UntilDeadline;
        if discovers_members && self.routing.lock().needs_refresh(now()) {
            // Rare steps are boxed, because every call allocates and copies its whole future.
            Box::pin(self.refresh_members_if_stale(route.deadline)).await?;
        }
        Ok(self.send_with_retries(call, route).await?.0)
    }

    /// Sends a call with retries. Returns the response and the address of the node that sent it.
    async fn send_with_retries(
        &self,
        call: &mut dyn ErasedCall,
        route: CallOptions,
    ) -> Result<(RawResponse, Arc<str>)> {
        let deadline = route.deadline;
        let mut retry = RetryState::new(route.idempotency, self.retry_policy);
        retry.keyspace_exists = route.keyspace_exists;
        // Retries reuse the same session and sequence number, so that the Raft group can
        // deduplicate them.
        let mut ticket = self.acquire_session_ticket(&route).await?;
        let mut request = call.encode_with_session(ticket.as_ref().map(SessionTicket::to_proto));
        loop {
            self.start_due_probes();
            let address = {
                let mut routing = self.routing.lock();
                let attempts = &retry.attempts_by_node;
                let address = routing.choose_node(route.shard, route.scope, attempts, now());
                let no_node = || empty_region_error(routing.region(), retry.may_be_applied());
                address.ok_or_else(no_node)?
            };
            let (address, result) = self.send_hedged(&request, address, &route, &mut retry).await;
            let error = match result {
                Ok((leader, reply)) => {
                    let leader = leader.as_deref().and_then(|leader| str::from_utf8(leader).ok());
                    let leader = leader.filter(|leader| !leader.is_empty());
                    if let (Some(shard), Some(leader)) = (route.shard, leader) {
                        self.routing.lock().set_leader(shard, leader);
                    }
                    return Ok((reply, address));
                }
                Err(error) => error,
            };
            // Record the failure for routing, then decide whether to retry.
            self.routing.lock().on_failure(&address, route.shard, &error, now());
            let nodes = self.routing.lock().node_count_in(route.scope);
            let next = retry.on_failure(&address, &error, nodes, random_u64());
            // If the error shows that the session is unusable, abandon the session, so that later
            // calls also get a new one.
            if let Some(stale) = ticket.take_if(|_| retry.is_session_unusable(&error)) {
                self.sessions.abandon(stale, error.session_start_ms);
                // The keyspace may have been recreated with another number of shards, so that one
                // session's writes reach different groups. Look it up again for the next call.
                if let Some(shard) = route.shard {
                    self.keyspace_cache.remove_by_id(shard.keyspace);
                }
            }
            let (RetryDecision::Retry { delay } | RetryDecision::RenewSession { delay }) = next
            else {
                return Err(retry.into_error(error));
            };
            if !sleep_before_retry(delay, deadline).await {
                return Err(self.add_failover_hint(retry.into_error(error), route.scope));
            }
            if matches!(next, RetryDecision::RenewSession { .. }) {
                // No earlier attempt was applied, so it is safe to resend in a new session.
                let Ok(renewed) = self.acquire_session_ticket(&route).await else {
                    return Err(retry.into_error(error));
                };
                ticket = renewed;
                request = call.encode_with_session(ticket.as_ref().map(SessionTicket::to_proto));
            }
        }
    }

    /// If no node responded, and nodes in other regions were not tried, explains that in the error.
    fn add_failover_hint(&self, mut error: ClientError, scope: RequestScope) -> ClientError {
        let routing = self.routing.lock();
        if let ClientError::NoResponse { message, .. }
        | ClientError::HandshakeFailed { message, .. } = &mut error
            && routing.node_count_in(scope) < routing.node_count()
        {
            let region = routing.region().unwrap_or_default();
            *message += &format!("; only nodes in region {region:?} were tried; {FAILOVER_HINT}");
        }
        error
    }

    /// Reserves a sequence number for a write to a strong keyspace. Returns `None` for any other
    /// call.
    ///
    /// The sequence number belongs to one of the client's sessions with the shard's Raft group. The
    /// group uses the number to deduplicate retries. This function waits if the client already has
    /// the maximum number of writes in flight to the shard.
    async fn acquire_session_ticket(&self, route: &CallOptions) -> Result<Option<SessionTicket>> {
        let (Idempotency::Session, Some(shard)) = (route.idempotency, route.shard) else {
            return Ok(None);
        };
        let acquire = timeout_at(route.deadline.at.into(), self.sessions.acquire_ticket(shard));
        acquire.await.map(Some).map_err(|_elapsed| {
            let message = format!(
                "timed out waiting for earlier writes to shard {} to complete",
                shard.number
            );
            ClientError::timed_out_before_send("window_full", &message)
        })
    }

    /// Sends the request to the node at `address`. If the attempt becomes overdue and may be
    /// hedged, sends it to a second node too. Returns the first result, and the address that it
    /// came from.
    async fn send_hedged(
        &self,
        request: &EncodedRequest,
        address: Arc<str>,
        route: &CallOptions,
        retry: &mut RetryState,
    ) -> (Arc<str>, Result<NodeResponse, AttemptError>) {
        let deadline = route.deadline;
        let nodes = self.routing.lock().node_count_in(route.scope);
        let next_timeout = |retry: &RetryState| match is_large(request) {
            // An upload may need all the time, and a second one would start from the beginning.
            true => deadline.remaining(),
            false => retry.attempt_timeout(deadline.remaining(), deadline.is_sent_to_node, nodes),
        };
        let class = self.latency_class_of_attempt(request, &address, route);
        let connection = self.connection_to(&address);
        let mut first =
            pin!(self.send_attempt(request, &connection, next_timeout(retry), deadline, class));
        let other = tokio::select! {
            biased;
            result = &mut first => return (address, result),
            other = async {
                match class {
                    Some(class) => self.wait_for_hedge(&connection, class, route, retry).await,
                    None if is_large(request) && route.may_hedge() && nodes > 1 => {
                        Box::pin(self.wait_for_failed_probe(&address, route, retry)).await
                    }
                    None => std::future::pending().await,
                }
            } => other,
        };
        let other_connection = self.connection_to(&other);
        let mut hedge = Box::pin(self.send_attempt(
            request,
            &other_connection,
            next_timeout(retry),
            deadline,
            None,
        ));
        let (result, is_hedge) = tokio::select! {
            biased;
            result = &mut first => (result, false),
            result = &mut hedge => (result, true),
        };
        let (responder, laggard) = if is_hedge { (other, address) } else { (address, other) };
        let pending: Pin<&mut (dyn Future<Output = _> + Send)> =
            if is_hedge { first } else { hedge.as_mut() };
        // The write can get a new stamp only once both attempts have ended.
        if result.as_ref().is_err_and(AttemptError::is_stamp_rejection)
            && route.idempotency != Idempotency::Restampable
        {
            match pending.await {
                Ok(response) => return (laggard, Ok(response)),
                Err(error) => retry.on_concurrent_failure(&laggard, &error),
            }
            return (responder, result);
        }
        // Any other error ends the wait too. Waiting for the other attempt could mean waiting for a
        // frozen node, whereas the retry loop can try a third one.
        retry.on_abandoned(&laggard);
        if let Some(class) =
            class.filter(|_| route.idempotency == Idempotency::Idempotent && !is_hedge)
        {
            // The hedge was sent last, so it could easily overwrite the caller's next write.
            let threshold = self.routing.lock().latencies.overdue_threshold(class);
            let _ignored = tokio::time::timeout(threshold, pending).await;
        }
        (responder, result)
    }

    /// Returns the latency class of an attempt, or `None` if it is so large that a delay would not be
    /// the node's fault.
    fn latency_class_of_attempt(
        &self,
        request: &EncodedRequest,
        address: &str,
        route: &CallOptions,
    ) -> Option<LatencyClass> {
        let class =
            route.latency_class.filter(|it| *it == LatencyClass::List || is_pipelined(request))?;
        // A node that forwards the request may be waiting for an election.
        let is_direct =
            route.shard.is_none_or(|shard| self.routing.lock().is_leader(address, shard));
        Some(if is_direct { class } else { LatencyClass::List })
    }

    /// Watches an attempt on `connection`, and records each threshold that it waits. Returns a
    /// second node as soon as the attempt should be hedged, which may be never.
    async fn wait_for_hedge(
        &self,
        connection: &Arc<Connection>,
        class: LatencyClass,
        route: &CallOptions,
        retry: &RetryState,
    ) -> Arc<str> {
        let address = &connection.address;
        // The hedges of concurrent requests do not delay this one, or some of the requests that are
        // stuck on a frozen node would have to stay there.
        let mut thresholds_left = {
            let mut routing = self.routing.lock();
            if route.may_hedge() {
                routing.hedge_budget.on_request();
            }
            routing.hedge_budget.thresholds_before_hedge()
        };
        loop {
            let threshold = self.routing.lock().latencies.overdue_threshold(class);
            let has_data = connection.call_input().watch_for_data();
            tokio::time::sleep(threshold).await;
            // A large response is arriving, with which a hedge would only compete.
            if has_data() && self.routing.lock().is_silent(address, threshold, now()) {
                continue;
            }
            let is_silent = self.routing.lock().on_overdue(address, class, threshold, now());
            if is_silent {
                self.on_connection_failure(connection);
            }
            // If all callers are waiting, no new attempt would start the probe that provides a node.
            self.start_due_probes();
            thresholds_left = thresholds_left.saturating_sub(1);
            if let Some(other) = self.choose_hedge(address, route, retry, thresholds_left) {
                return other;
            }
        }
    }

    /// Probes the node at `address` during an upload. Returns a second node once a probe has failed.
    async fn wait_for_failed_probe(
        &self,
        address: &Arc<str>,
        route: &CallOptions,
        retry: &RetryState,
    ) -> Arc<str> {
        // On the upload's connection, a probe would wait behind it.
        let mut connection = None;
        loop {
            tokio::time::sleep(PROBE_TIMEOUT).await;
            if probe(connection.get_or_insert_with(|| self.new_connection(address))).await {
                continue;
            }
            self.routing.lock().suspend(address, now());
            if let Some(other) = self.choose_hedge(address, route, retry, 0) {
                return other;
            }
        }
    }

    /// Returns the node for a hedge, if the call may send one now. It may once `thresholds_left` is
    /// zero, or sooner if the budget has recovered.
    fn choose_hedge(
        &self,
        address: &Arc<str>,
        route: &CallOptions,
        retry: &RetryState,
        thresholds_left: u32,
    ) -> Option<Arc<str>> {
        let mut routing = self.routing.lock();
        let is_due = thresholds_left == 0 || routing.hedge_budget.thresholds_before_hedge() == 1;
        if !is_due || !route.may_hedge() {
            return None;
        }
        let attempts = &retry.attempts_by_node;
        routing.choose_hedge(address, route.idempotency, route.scope, attempts, now())
    }

    /// Sends the request once, and records whether and how fast the node responded.
    async fn send_attempt(
        &self,
        request: &EncodedRequest,
        connection: &Arc<Connection>,
        timeout: Duration,
        deadline: Deadline,
        class: Option<LatencyClass>,
    ) -> Result<NodeResponse, AttemptError> {
        let sent_at = now();
        let result = connection.send_with_timeout(request, timeout, deadline).await;
        let error = result.as_ref().err();
        if error.is_none_or(AttemptError::is_from_serving_node) {
            self.routing.lock().on_response(&connection.address, class, sent_at, now());
        }
        if error.is_some_and(AttemptError::is_unavailable_or_timeout) {
            self.on_connection_failure(connection);
        }
        result
    }

    /// Sends a status request in the background to each suspended node whose probe is due.
    fn start_due_probes(&self) {
        let due = self.routing.lock().take_due_probes(now());
        for address in due {
            let connection = self.connection_to(&address);
            let routing = self.routing.clone();
            let mut probes = self.probes.lock();
            while probes.try_join_next().is_some() {}
            probes.spawn(async move {
                let sent_at = now();
                if probe(&connection).await {
                    routing.lock().on_response(&address, None, sent_at, now());
                }
            });
        }
    }

    fn connection_to(&self, address: &Arc<str>) -> Arc<Connection> {
        let new_slot = || ConnectionSlot {
            connection: self.new_connection(address),
            reconnect_timer: ReconnectTimer::default(),
        };
        self.connections.lock().entry(address.clone()).or_insert_with(new_slot).connection.clone()
    }

    fn new_connection(&self, address: &str) -> Arc<Connection> {
        let is_private = self.tls.is_some() || is_loopback(address);
        let token = self.token.clone().filter(|_| is_private);
        let cluster = self.cluster.clone();
        Arc::new(Connection::new(address, self.tls.clone(), token, cluster, self.relay_to.clone()))
    }

    /// Replaces a connection that keeps failing, because its address may lead to other nodes too.
    /// The attempts in flight keep the old connection open until they finish.
    fn on_connection_failure(&self, connection: &Arc<Connection>) {
        if self.retry_policy == RetryPolicy::Strict {
            return;
        }
        let mut connections = self.connections.lock();
        // A failure on a connection that has been replaced says nothing about its successor.
        if let Some(slot) = connections.get_mut(&connection.address)
            && Arc::ptr_eq(&slot.connection, connection)
            && slot.reconnect_timer.on_failure(now())
        {
            slot.connection = self.new_connection(&connection.address);
        }
    }

    /// Refreshes the member list if it is stale.
    ///
    /// # Errors
    /// Fails only if the client has no cached member list yet and fetching it fails.
    pub(crate) async fn refresh_members_if_stale(&self, deadline: Deadline) -> Result<()> {
        if !self.routing.lock().needs_refresh(now()) {
            return Ok(());
        }
        // The cached member list is still usable, so the refresh is best effort. Skip it if another
        // task is already refreshing the list.
        if self.routing.lock().has_members {
            let Ok(_guard) = self.refresh_lock.try_lock() else { return Ok(()) };
            let refresh_deadline = deadline.capped_at(REFRESH_TIMEOUT);
            // If the refresh fails, keep the cached member list. A later failure of any call
            // triggers another refresh.
            let _stale = self.fetch_members(refresh_deadline).await;
            self.routing.lock().mark_refreshed(now());
            return Ok(());
        }
        // The members are not known yet. One task fetches them while the others wait for the lock.
        let lock = timeout_at(deadline.at.into(), self.refresh_lock.lock()).await;
        let message = "timed out while fetching the cluster's member list";
        let _guard =
            lock.map_err(|_elapsed| ClientError::timed_out_before_send("no_answer", message))?;
        // A seed node that has not joined the cluster reports no members. A client with a region
        // cannot route requests without them, so it tries the other seed nodes too.
        let seeds = {
            let routing = self.routing.lock();
            if routing.region().is_some() { routing.node_count() } else { 1 }
        };
        for _ in 0..seeds {
            if self.routing.lock().needs_refresh(now()) {
                self.fetch_members(deadline).await?;
            }
        }
        Ok(())
    }

    async fn fetch_members(&self, deadline: Deadline) -> Result<()> {
        let route = CallOptions::for_lookup(deadline);
        let result = self.send_with_retries(&mut v1::StatusRequest {}, route).await;
        let (reply, address) = result.map_err(|error| error.with_outcome(Outcome::NotAttempted))?;
        let status = v1::StatusRequest::decode_response(reply)
            .ok_or_else(undecodable_response_error::<v1::StatusRequest>)?;
        self.routing.lock().update_members(&address, &status, now());
        Ok(())
    }
}

/// Sends a status request, and returns whether the node serves requests.
async fn probe(connection: &Connection) -> bool {
    let request = v1::StatusRequest {}.encode_with_session(None);
    let deadline = Deadline::after(PROBE_TIMEOUT);
    let result = connection.send_with_timeout(&request, PROBE_TIMEOUT, deadline).await;
    result.as_ref().err().is_none_or(AttemptError::is_from_serving_node)
}

/// Returns the error for a request that must stay in a region in which no node is known.
fn empty_region_error(region: Option<&str>, may_be_applied: bool) -> ClientError {
    let message = format!(
        "no known node is in region {:?}; check the client's region against `coterie status`, or \
         {FAILOVER_HINT}",
        region.unwrap_or_default()
    );
    let outcome = if may_be_applied { Outcome::Unknown } else { Outcome::NotAttempted };
    ClientError::NoResponse { code: "unreachable", message, outcome }
}

/// Returns the error for a response that cannot be decoded.
fn undecodable_response_error<C: Call>() -> ClientError {
    let is_read = C::IDEMPOTENCY == Idempotency::ReadOnly;
    let outcome = if is_read { Outcome::Failed } else { Outcome::Unknown };
    let message = format!(
        "failed to decode the node's response to {}; check that the client and node versions are \
         compatible",
        C::PATH
    );
    ClientError::NoResponse { code: "no_answer", message, outcome }
}

/// Sleeps for `delay` and returns `true`. Returns `false` without sleeping if the sleep would end
/// at or after `deadline`.
pub(crate) async fn sleep_before_retry(delay: Duration, deadline: Deadline) -> bool {
    let next = now() + delay;
    if next >= deadline.at {
        return false;
    }
    if !delay.is_zero() {
        tokio::time::sleep_until(next.into()).await;
    }
    true
}

/// Number of nodes to query before reporting that a keyspace does not exist.
const MAX_KEYSPACE_LOOKUPS: usize = 3;

impl ClientCore {
    /// Looks up a keyspace in the cache, or fetches the keyspace list on a miss.
    ///
    /// # Errors
    /// Returns `unknown_keyspace` if none of the queried nodes knows the keyspace, or the error of
    /// a failed query.
    pub(crate) async fn lookup_keyspace(
        &self,
        name: &str,
        deadline: Deadline,
    ) -> Result<KeyspaceInfo> {
        match self.keyspace_cache.get(name) {
            Some(info) => Ok(info),
            None => Box::pin(self.fetch_keyspace(name, deadline)).await,
        }
    }

    async fn fetch_keyspace(&self, name: &str, deadline: Deadline) -> Result<KeyspaceInfo> {
        let lookups = self.routing.lock().node_count().min(MAX_KEYSPACE_LOOKUPS);
        for _ in 0..lookups {
            let route = CallOptions::for_lookup(deadline);
            let response = self.call(v1::ListKeyspacesRequest {}, route).await;
            let response = response.map_err(|error| error.with_outcome(Outcome::NotAttempted))?;
            response.keyspaces.iter().for_each(|keyspace| self.keyspace_cache.insert(keyspace));
            if let Some(info) = self.keyspace_cache.get(name) {
                return Ok(info);
            }
        }
        let status = StatusCode::NotFound;
        let code = UNKNOWN_KEYSPACE.to_owned();
        let message = format!("keyspace {name:?} does not exist");
        let outcome = Outcome::NotAttempted;
        Err(ClientError::Rejected { status, code, message, outcome })
    }
}

/// Time within which all nodes are expected to learn of a newly created keyspace.
const PROPAGATION_TIME: Duration = Duration::from_secs(5);
/// Maximum number of cached keyspaces.
const MAX_CACHED_KEYSPACES: usize = 4096;

/// Caches the properties of each keyspace that determine how requests are routed and retried.
#[derive(Debug, Default)]
pub(crate) struct KeyspaceCache {
    /// The properties of each keyspace, and when they were cached.
    entries: Mutex<BTreeMap<String, (KeyspaceInfo, Instant)>>,
}

/// The cached properties of a keyspace that the client uses to route and retry requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct KeyspaceInfo {
    id: u32,
    pub(crate) mode: Mode,
    /// Maps keys to shards. `None` for a quorum keyspace.
    shards: Option<PartitionCount>,
    /// Whether the keyspace was cached so recently that some nodes may not know it yet.
    pub(crate) is_new: bool,
}

impl KeyspaceInfo {
    /// Returns the nodes that may coordinate a request. Only quorum keyspaces have local levels.
    pub(crate) fn scope_of_request(&self, may_be_local: bool) -> RequestScope {
        match self.mode {
            Mode::Quorum if may_be_local => RequestScope::Region,
            _ => RequestScope::Cluster,
        }
    }

    /// Returns whether two keys are in the same shard by design: they have the same hash tag, or
    /// the keyspace has one shard.
    pub(crate) fn are_colocated(&self, first: &[u8], second: &[u8]) -> bool {
        self.shards.is_some_and(|shards| shards.get() == 1) || token_of(first) == token_of(second)
    }

    /// Returns the shard of a key, or `None` in a quorum keyspace.
    pub(crate) fn shard_of(&self, key: &[u8]) -> Option<ShardId> {
        let number = self.shards?.partition_for_token(token_of(key));
        Some(ShardId { keyspace: self.id, number })
    }
}

impl KeyspaceCache {
    pub(crate) fn insert(&self, keyspace: &v1::Keyspace) {
        // Ignore modes that this client version does not know.
        let Some(mode) = Mode::named(keyspace.mode().name()) else { return };
        let mut entries = self.entries.lock();
        if entries.len() >= MAX_CACHED_KEYSPACES {
            entries.clear();
        }
        // Writes to a strong keyspace need a shard to get a session. Any shard is correct, because
        // the nodes route each request themselves.
        let shards = keyspace.shards.and_then(PartitionCount::new).or(PartitionCount::new(1));
        let shards = shards.filter(|_| mode == Mode::Strong);
        let info = KeyspaceInfo { id: keyspace.keyspace_id, mode, shards, is_new: true };
        entries.insert(keyspace.name.clone(), (info, now()));
    }

    /// Evicts the keyspace with this ID.
    fn remove_by_id(&self, id: u32) {
        self.entries.lock().retain(|_, (info, _)| info.id != id);
    }

    /// Evicts a keyspace that may have been dropped or recreated.
    pub(crate) fn remove(&self, name: &str) {
        self.entries.lock().remove(name);
    }

    pub(crate) fn get(&self, name: &str) -> Option<KeyspaceInfo> {
        if name.is_empty() || name == DEFAULT_KEYSPACE_NAME {
            return Some(KeyspaceInfo { id: 0, mode: Mode::Quorum, shards: None, is_new: false });
        }
        let (info, cached_at) = *self.entries.lock().get(name)?;
        Some(KeyspaceInfo { is_new: now().duration_since(cached_at) < PROPAGATION_TIME, ..info })
    }
}
