//! A running node, as the interfaces see it.

pub mod access;
pub(crate) mod audit;
pub(crate) mod backups;
pub(crate) mod call;
pub mod drain;
pub(crate) mod enrolment;
pub(crate) mod inspection;
pub mod listing;
pub(crate) mod overview;
pub(crate) mod recovery;
pub mod repair;
pub(crate) mod report;
pub mod ring_admin;
mod settings;
pub(crate) mod upgrade;
pub mod watch;

use std::pin::Pin;
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use futures_util::future::OptionFuture;
use parking_lot::Mutex;

use self::drain::DRAINED;
use self::watch::Watches;
use crate::backup::BackupProgress;
use crate::config::running::RunningSettings;
use crate::config::{Config, Limits};
use crate::net::connections::Connections;
use crate::node::context::audit::AuditLog;
use crate::node::context::status::Serving;
use crate::node::context::tasks::Tasks;
use crate::node::dispatcher::{Attached, Dispatcher};
use crate::node::partitions::sizes::Sizes;
use crate::node::raft::report::GroupStatus;
use crate::node::raft::strong::Strong;
use crate::node::raft::system::DECISION_TIMEOUT;
use crate::node::replica::Replica;
use crate::overview::load::History;
use crate::overview::work::Tracker;
use crate::protocol::kv::RequestError;
use crate::protocol::membership::MemberSet;
use crate::protocol::ring::Ring;
use crate::protocol::system::keyspace::Keyspace;
use crate::protocol::system::{SystemCommand, SystemReply, SystemState};
use crate::storage::store::Store;
use crate::tls::Tls;
use crate::types::{GroupId, Key, Moment, NodeId};

/// How long a node that has just started waits for a quorum of peers before it calls itself ready
/// without them: a cluster of which only one node returned can still serve reads at ONE.
const QUORUM_GRACE: Duration = Duration::from_secs(5);

/// A running node.
pub struct Node {
    /// The configuration from the start. `local.live` has the values that can change.
    pub(crate) config: Config,
    /// The sources of the settings and their changes, where `coterie serve` runs the node.
    pub(crate) settings: OnceLock<RunningSettings>,
    pub(crate) local: Arc<Replica>,
    pub(crate) tasks: Arc<Tasks>,
    pub(crate) dispatcher: Arc<Dispatcher>,
    pub(crate) clients: Arc<Connections>,
    pub(crate) watches: Watches,
    pub(crate) tls: Arc<Tls>,
    pub(crate) audit: Option<Arc<AuditLog>>,
    pub(crate) sizes: Arc<Sizes>,
    /// The samples of the node's counters and of its long work.
    pub(crate) samples: Mutex<(History, Tracker)>,
    pub(crate) backup_runs: Mutex<Vec<BackupRun>>,
    /// The reason why the node does not belong to a cluster yet.
    pub(crate) waits_for: Mutex<String>,
    /// Closes the network of a node that is attached.
    pub(crate) close: Mutex<Option<Close>>,
}

/// Work at a backup that this node conducts: its kind, and its progress while it goes on.
type BackupRun = (&'static str, Weak<Mutex<BackupProgress>>);

/// The future that closes a node's network.
pub type Close = Pin<Box<dyn Future<Output = ()> + Send>>;

impl Node {
    /// Changes the cluster's facts: creates, alters or drops a keyspace, places a group.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] or [`RequestError::Rejected`] when it is refused, else what kept
    /// it from being decided.
    pub async fn decide(&self, command: SystemCommand) -> Result<SystemReply, RequestError> {
        let attached = self.attached()?;
        attached.groups.system.propose(command, DECISION_TIMEOUT).await
    }

    /// Changes the cluster's facts as [`Node::decide`] does, and returns once this node has applied
    /// the change: when `seen` finds in this node's state what the reply is about.
    ///
    /// # Errors
    /// As [`Node::decide`]; [`RequestError::OutcomeUnknown`] when it is not seen here in time.
    pub async fn decide_here<T>(
        &self,
        command: SystemCommand,
        timeout: Option<Duration>,
        seen: impl Fn(&SystemReply, &SystemState) -> Option<T>,
    ) -> Result<T, RequestError> {
        let attached = self.attached()?;
        let began = self.local.env.now();
        let time = timeout.unwrap_or(DECISION_TIMEOUT);
        let reply = attached.groups.system.propose(command, time).await?;
        let applied = self.hear(attached, began + time, |state| seen(&reply, state)).await;
        let waited_ms = self.local.env.now().since(began).as_millis() as u64;
        applied.ok_or(RequestError::OutcomeUnknown { group: GroupId::SYSTEM, waited_ms })
    }

    /// Waits until something is found in what this node has heard of the system group's decisions,
    /// and serves by; `None` when it is not in time.
    async fn hear<T>(
        &self,
        attached: &Attached,
        until: Moment,
        find: impl Fn(&SystemState) -> Option<T>,
    ) -> Option<T> {
        let mut topologies = attached.topology.follow();
        let mut states = attached.groups.gateway.follow_system();
        let found = async {
            loop {
                topologies.borrow_and_update();
                states.borrow_and_update();
                // The topology follows the state; some decisions, such as limits, do not change it.
                let state = attached.groups.gateway.system();
                let state = state.filter(|s| attached.topology.load().has_keyspaces_of(s));
                if let Some(found) = state.and_then(|state| find(&state)) {
                    return Some(found);
                }
                tokio::select! { biased;
                    changed = topologies.changed() => changed.ok()?,
                    changed = states.changed() => changed.ok()?,
                }
            }
        };
        tokio::select! { biased;
            found = found => found,
            () = self.local.env.sleep_until(until) => None,
        }
    }

    /// The state that the system group has decided, as far as this node has heard; `None` before it
    /// joined.
    pub fn system(&self) -> Option<Arc<SystemState>> {
        self.dispatcher.attached.get()?.groups.gateway.system()
    }

    /// As [`Node::system`], for requests that cannot do without.
    pub(crate) fn known_system(&self) -> Result<Arc<SystemState>, RequestError> {
        self.check_rights_known()?;
        let unheard = "what the system group has decided is not known here yet";
        self.system().ok_or_else(|| RequestError::not_serving(unheard))
    }

    /// The node that leads the group of a key of strong keyspaces, as far as this node knows.
    pub fn leader_of(&self, key: &Key) -> Option<NodeId> {
        let attached = self.dispatcher.attached.get()?;
        let partition = attached.topology.load().ring.partitioning().of_tagged(key);
        attached.groups.gateway.leader(GroupId::of(partition))
    }

    /// The Raft groups that this node has a replica of, by number.
    pub async fn groups(&self) -> Vec<GroupStatus> {
        match self.dispatcher.attached.get() {
            Some(attached) => attached.groups.gateway.report().await,
            None => Vec::new(),
        }
    }

    /// Hands leadership of a group that this node leads to another node.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined; [`RequestError::Rejected`] when it
    /// does not lead the group or the other node has no voting replica of it;
    /// [`RequestError::NoLeader`] while the group is being handed to yet another node.
    pub async fn transfer_leader(&self, group: GroupId, to: NodeId) -> Result<(), RequestError> {
        self.attached()?.groups.gateway.transfer(group, to).await
    }

    /// The member of that id or name.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] when there is none, or several have the name.
    pub fn member_named(&self, node: &str) -> Result<NodeId, RequestError> {
        self.attached()?.members.find("node", node)
    }

    /// The bounds on what clients may send.
    pub fn limits(&self) -> &Limits {
        &self.config.limits
    }

    /// How long a request may take when its client does not say.
    pub(crate) fn request_timeout(&self) -> Duration {
        self.local.live.request_timeout.get()
    }

    /// Whether the node serves, and if not, why.
    pub fn serving(&self) -> Serving {
        let health = &self.local.health;
        let ended = health.barred().map(str::to_owned).or_else(|| health.failure());
        let reason = match (ended, self.dispatcher.attached.get()) {
            (Some(ended), _) => ended,
            (None, None) => self.waits_for.lock().clone(),
            (None, Some(attached)) => self.attached_waits_for(attached).unwrap_or_default(),
        };
        let ready = reason.is_empty();
        let fault = self.local.clock.fault().filter(|_| ready);
        Serving { ready, reason: fault.unwrap_or(reason) }
    }

    /// The members, as this node knows them: what it tells those that join.
    pub fn members(&self) -> MemberSet {
        self.dispatcher.attached.get().map(|attached| attached.members.set()).unwrap_or_default()
    }

    /// Stops serving, makes everything durable and closes the node. Idempotent. Unless the node is
    /// drained before ([`Node::drain`]), its groups wait for elections.
    pub async fn stop(&self) {
        let close = self.close.lock().take();
        tokio::join!(self.tasks.stop(), OptionFuture::from(close));
        if let Some(attached) = self.dispatcher.attached.get() {
            attached.handoff.flush(&*self.dispatcher).await;
        }
        self.local.close().await;
        OptionFuture::from(self.audit.as_ref().map(|audit| audit.close())).await;
    }

    /// Ends everything where it stands, as a crash would; nothing is made durable.
    pub fn abort(&self) {
        self.tasks.abort();
    }

    /// The rows that this replica alone holds, for inspection. What was applied a moment ago may be
    /// missing.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined.
    pub fn store(&self) -> Result<&Store, RequestError> {
        self.attached().map(|_| &*self.local.store)
    }

    pub(crate) fn strong<'a>(
        &'a self,
        attached: &'a Attached,
        ring: &'a Ring,
        keyspace: &'a Keyspace,
    ) -> Strong<'a> {
        let client = &*attached.groups.client;
        let clock = &*self.local.clock;
        let limits = &self.config.limits;
        Strong { client, clock, limits, timeout: self.request_timeout(), ring, keyspace }
    }

    pub(crate) fn attached(&self) -> Result<&Attached, RequestError> {
        let barred = self.local.health.barred();
        self.dispatcher.attached.get().filter(|_| barred.is_none()).ok_or_else(|| {
            let reason = barred.map_or_else(|| self.waits_for.lock().clone(), str::to_owned);
            RequestError::NotServing { reason }
        })
    }

    fn attached_waits_for(&self, attached: &Attached) -> Option<String> {
        if attached.topology.load().drained.contains(&attached.gate.own) {
            return Some(DRAINED.to_owned());
        }
        let waits = self.waits_for_partitions(attached);
        // Whoever gossips to a node that is alone is no member: one that has left may go on to.
        let is_alone = attached.members.others().is_empty();
        let trouble = || attached.members.gossip().trouble.filter(|_| !is_alone);
        if let Some(waits) = waits.or_else(trouble) {
            return Some(waits);
        }
        if let Some(waits) = attached.waits_for_rights() {
            return Some(waits.to_owned());
        }
        if self.local.health.is_rebuilding() {
            let (heard, all) = attached.refill.progress();
            return Some(format!("refilling from other replicas: {heard} of {all} pieces"));
        }
        let topology = attached.topology.load();
        let placement = topology.default_placement();
        let needed = placement
            .in_effect(placement.replication.read_quorum)
            .max(placement.in_effect(placement.replication.write_quorum));
        let reached = report::reached(attached).len() as u32;
        if reached == 1
            && needed > 1
            && let Some((_, reason)) = attached.transport.refusals().pop()
        {
            return Some(format!("it reaches no other node: {reason}"));
        }
        let waited = self.local.env.now().since(attached.since);
        (reached < needed && waited < QUORUM_GRACE)
            .then(|| format!("{reached} of the {needed} nodes of a quorum are connected"))
    }
}
