//! Puts a node together from its parts, and attaches it to its cluster.

use std::path::PathBuf;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::config::{ClusterSettings, Config};
use crate::net::budget::ByteBudget;
use crate::net::connections::Connections;
use crate::net::transport::{Discovery, Inbox, NodeFacts, Transport};
use crate::node::backups::{Backups, PARTS_AT_ONCE};
use crate::node::context::audit::AuditLog;
use crate::node::context::identity::Entry;
use crate::node::context::pacing::PacedRate;
use crate::node::context::start_error::StartError;
use crate::node::context::tasks::Tasks;
use crate::node::dispatcher::strangers::Strangers;
use crate::node::dispatcher::{Attached, Dispatcher};
use crate::node::hints::HintedHandoff;
use crate::node::partitions::anti_entropy::AntiEntropy;
use crate::node::partitions::copying::{Copier, Reason};
use crate::node::partitions::scans::Scans;
use crate::node::partitions::tombstone_gc::TombstoneGc;
use crate::node::partitions::transfers::Transfers;
use crate::node::peers::calls::PeerCalls;
use crate::node::peers::deferred_requests::DeferredRequests;
use crate::node::peers::pending::Pending;
use crate::node::quorum::deadlines::Deadlines;
use crate::node::quorum::lists::Lists;
use crate::node::quorum::{Coordinator, ReplicaLatencies};
use crate::node::raft::begin::{GroupHandles, begin};
use crate::node::replica::Replica;
use crate::node::replica::local::Parts;
use crate::node::replica::ownership_check::OwnershipCheck;
use crate::node::service::watch::Watches;
use crate::node::service::{Close, Node};
use crate::node::topology::TopologyCell;
use crate::node::topology::members::{MemberSeams, Members};
use crate::protocol::access::{Access, Authorities};
use crate::protocol::membership::MemberSet;
use crate::protocol::system::{SystemRefusal, SystemState};
use crate::storage::identity::Identity;
use crate::tls::Tls;
use crate::tls::key_folder::KeyFolder;
use crate::types::{Epoch, Incarnation};

/// The parts that attach a node to its cluster.
pub struct Attachment {
    /// Carries messages to peers.
    pub transport: Arc<dyn Transport>,
    /// Reports who is there.
    pub discovery: Arc<dyn Discovery>,
    /// The cluster's settings.
    pub settings: ClusterSettings,
    /// Members that a seed told of, for a node that joins.
    pub introduced: MemberSet,
    /// How the node comes to the cluster.
    pub entry: Entry,
    /// Closes the network; run once when the node stops.
    pub close: Close,
}

impl Node {
    /// Opens a node's storage and recovers it. Blocks on the disk.
    ///
    /// # Errors
    /// [`StartError`] when the log, the hints or the identity cannot be used.
    pub fn assemble(config: Config, parts: Parts) -> Result<Arc<Node>, StartError> {
        let tls = Tls::open(config.tls.clone())
            .map_err(|why| StartError::because("cannot use the certificates", why))?;
        let open = |path: &PathBuf| {
            let what = format!("cannot write the audit log {} (--audit-log)", path.display());
            let opened = AuditLog::open(path, &config.name, &parts.env);
            opened.map_err(|error| StartError::new(&what, &error))
        };
        let audit = config.audit.log.as_ref().map(open).transpose()?;
        let local = Replica::open(&config, parts, tls.name().map(|name| name.node))?;
        let pending = ByteBudget::new(config.limits.pending_bytes());
        Ok(Arc::new(Node {
            clients: Connections::new(config.limits.connections_max, pending),
            watches: Watches::new(local.live.watches_max.clone()),
            config,
            settings: OnceLock::new(),
            local,
            tasks: Arc::new(Tasks::new()),
            dispatcher: Arc::new(Dispatcher::default()),
            tls,
            audit,
            sizes: Arc::default(),
            samples: Mutex::default(),
            backup_runs: Mutex::default(),
            close: Mutex::default(),
            waits_for: Mutex::new("it has not joined a cluster yet".to_owned()),
        }))
    }

    /// Where the transport delivers what arrives.
    pub fn inbox(&self) -> Arc<dyn Inbox> {
        Arc::clone(&self.dispatcher) as Arc<dyn Inbox>
    }

    /// The facts that the node first tells about itself.
    pub fn facts(&self) -> NodeFacts {
        let config = &self.config;
        let identity = &self.local.identity;
        NodeFacts {
            node_id: identity.node_id(),
            incarnation: identity.incarnation(),
            revision: identity.generation(),
            name: config.name.clone(),
            peer_address: config.peer_advertise.unwrap_or(config.peer_listen),
            client_address: config.advertise.unwrap_or(config.listen),
            zone: config.zone.clone(),
            vnodes: scaled_vnodes(config.vnodes, config.capacity),
            members_digest: 0,
            epoch: Epoch(0),
            requests_since: Epoch(0),
            load_per_second: 0,
            complete: !self.local.health.is_rebuilding(),
            speaks: config.protocol_version_max,
            encrypts: self.tls.is_required(),
            authorities: 0,
            drained: false,
        }
    }

    /// Attaches the node to its cluster and starts its activities. Must be called on a runtime.
    ///
    /// # Errors
    /// [`StartError`] when the settings make no ring or cannot be kept.
    pub fn attach(self: &Arc<Self>, attachment: Attachment) -> Result<(), StartError> {
        let Attachment { transport, discovery, settings, introduced, entry, close } = attachment;
        let keep = |identity: &mut Identity| {
            identity.cluster = Some(settings.clone());
            identity.founder |= entry == Entry::Founding;
            if entry == Entry::Joining {
                identity.members = introduced.clone();
            }
        };
        self.local
            .identity
            .change(keep)
            .map_err(|error| StartError::new("cannot keep the node's cluster", &error))?;
        let set = self.local.identity.get().members;
        let seams = MemberSeams {
            env: Arc::clone(&self.local.env),
            transport: Arc::clone(&transport),
            discovery,
            identity: Arc::clone(&self.local.identity),
            health: Arc::clone(&self.local.health),
        };
        let (members, topology) = Members::new(&settings, set, self.facts(), seams)
            .map_err(|error| StartError::new("the cluster's settings make no ring", &error))?;
        let founding = self.founding(&settings, entry);
        let own = self.local.identity.node_id();
        let calls = PeerCalls::new(Arc::clone(&self.local.env), Arc::clone(&transport));
        let calls = Arc::new(calls);
        let (drivers, groups) =
            begin(&self.local, own, &calls, &topology, &self.tasks, self.config.groups, founding)?;
        if let Some(state) = groups.gateway.system() {
            members.on_state(&state);
        }
        let attached = self.connect(calls, Arc::new(members), topology, groups, entry);
        *self.close.lock() = Some(close);
        let first = self.dispatcher.attached.set(attached).is_ok();
        assert!(first, "invariant: a node is attached to its cluster once");
        self.start(drivers);
        Ok(())
    }

    fn connect(
        &self,
        calls: Arc<PeerCalls>,
        members: Arc<Members>,
        topology: Arc<TopologyCell>,
        groups: GroupHandles,
        entry: Entry,
    ) -> Attached {
        let local = &self.local;
        let transport = Arc::clone(&calls.transport);
        let reap_after = self.config.anti_entropy.reap_after;
        let gate = Arc::new(OwnershipCheck::new(&topology, local, reap_after, &self.tasks));
        let handoff = HintedHandoff::new(&transport, &members, &gate);
        let bytes_per_second = &local.live.transfer_bytes_per_second;
        let copy_rate = || PacedRate::new(&local.admission.pacing, bytes_per_second);
        let copier = |reason| Copier::new(&gate, &calls, copy_rate(), reason);
        let anti_entropy = AntiEntropy::new(&calls, &gate, &handoff);
        let reaper = TombstoneGc {
            gate: Arc::clone(&gate),
            anti_entropy: Arc::clone(&anti_entropy),
            groups: groups.clone(),
            seen: Mutex::default(),
        };
        let backups = Backups {
            gate: Arc::clone(&gate),
            coordinator: self.coordinator(&calls, &gate, &handoff),
            lists: Arc::new(Lists::new(&gate, &calls)),
            groups: groups.clone(),
            rate: copy_rate(),
            config: self.config.clone(),
            turns: Semaphore::new(PARTS_AT_ONCE),
        };
        Attached {
            since: local.env.now(),
            joins: AtomicBool::new(entry == Entry::Joining),
            knows_rights: AtomicBool::new(entry == Entry::Founding),
            strangers: Strangers::new(local.env.now()),
            early: DeferredRequests::new(Arc::clone(&local.env), Arc::clone(&self.clients.pending)),
            lists: Arc::clone(&backups.lists),
            scans: Scans::new(&gate, &calls, copy_rate()),
            coordinator: Arc::clone(&backups.coordinator),
            refill: Arc::new(copier(Reason::Loss)),
            reaper: Arc::new(reaper),
            transfers: Arc::new(Transfers {
                members: Arc::clone(&members),
                groups: groups.clone(),
                copier: copier(Reason::Move),
                due: Mutex::default(),
            }),
            backups: Arc::new(backups),
            anti_entropy,
            transport,
            topology,
            members,
            gate,
            calls,
            handoff,
            groups,
        }
    }

    /// The state that the node founds its cluster with: on its first start, and again if it was
    /// stopped while none of that was durable and no other node had joined.
    fn founding(
        &self,
        settings: &ClusterSettings,
        entry: Entry,
    ) -> Option<Result<SystemState, SystemRefusal>> {
        let identity = self.local.identity.get();
        let alone = identity.members.iter().all(|(node, _)| node == identity.node_id);
        let founds = entry == Entry::Founding || (identity.founder && alone);
        let member = crate::node::topology::members::member(&self.facts());
        let version = self.config.protocol_version_max;
        // A secure cluster has users from the first moment.
        let access = match self.tls.name() {
            Some(name) => {
                let authority = KeyFolder::of(&self.config.data_dir).trusted();
                let access = Access::founded(Authorities::founded(authority, name.node));
                access.with_node_key(name.node, self.tls.own().key)
            }
            None if self.config.enrolment.secure => Access::founded(Authorities::default()),
            None => Access::default(),
        };
        let state = SystemState::found(settings, (identity.node_id, member), version);
        founds.then(|| state.map(|state| state.with_access(access)))
    }

    fn coordinator(
        &self,
        calls: &Arc<PeerCalls>,
        gate: &Arc<OwnershipCheck>,
        handoff: &Arc<HintedHandoff>,
    ) -> Arc<Coordinator> {
        let local = &self.local;
        Arc::new_cyclic(|me| Coordinator {
            me: Weak::clone(me),
            incarnation: minting(local.identity.incarnation(), local.identity.generation()),
            request_timeout_max: self.config.limits.request_timeout_max,
            sloppy: self.config.sloppy,
            gate: Arc::clone(gate),
            handoff: Arc::clone(handoff),
            latencies: ReplicaLatencies::default(),
            deadlines: Deadlines::new(),
            writes: Pending::new(local.env.random()),
            reads: Pending::new(local.env.random()),
            calls: Arc::clone(calls),
            lingering: Mutex::default(),
        })
    }
}

/// The incarnation that this run of the node mints versions under. A coordinator that is no replica
/// of a key leaves no trace of its stamps here: started anew with a clock set back, it could give
/// one stamp twice, and only the run tells the two apart.
fn minting(incarnation: Incarnation, generation: u64) -> Incarnation {
    // Fibonacci hashing (Knuth, "The Art of Computer Programming", vol. 3, section 6.4) spreads
    // successive generations over all bits.
    Incarnation(incarnation.0 ^ generation.wrapping_mul(0x9e37_79b9_7f4a_7c15))
}

/// A node's virtual nodes: its capacity times those of a node of capacity 1, at least one.
fn scaled_vnodes(vnodes: u32, capacity: f64) -> u32 {
    let scaled = (f64::from(vnodes) * capacity).round();
    (scaled as u32).max(1)
}

#[cfg(test)]
mod tests {
    use super::{Incarnation, minting, scaled_vnodes};

    #[test]
    fn each_run_mints_under_an_incarnation_of_its_own() {
        let life = Incarnation(7);
        assert_ne!(minting(life, 1), minting(life, 2));
        assert_ne!(minting(life, 1), minting(Incarnation(8), 1));
    }

    #[test]
    fn capacity_scales_vnodes_and_leaves_at_least_one() {
        assert_eq!(scaled_vnodes(128, 1.0), 128);
        assert_eq!(scaled_vnodes(128, 2.5), 320);
        assert_eq!(scaled_vnodes(128, 0.001), 1);
    }
}
