//! Starts simulated nodes and attaches them to the cluster.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::membership::MemberSet;
use coterie_node::config::Trigger;
use coterie_node::context::identity::StartMode;
use coterie_node::context::start_error::StartError;
use coterie_node::launch::assembly::{ClusterAttachment, attach_to_cluster};
use coterie_node::replica::local::NodeResources;
use coterie_node::service::Node;
use coterie_storage::memory::MemoryEngine;
use coterie_test_support::rng::SimRng;

use super::{NodeProcess, SimCluster, accelerate_background_work, node_config};
use crate::machine::SimEnv;
use crate::raft_observer::NodeObserver;

impl SimCluster {
    /// Starts a machine's node from its disk, unless it is already running. The start of a joining
    /// node is deferred until a seed is running.
    pub(crate) fn start_node(&self, machine: usize) {
        let is_held_down = self.hosts[machine].is_held_down.load(SeqCst);
        if self.session(machine).is_some() || self.hosts[machine].is_off() || is_held_down {
            return;
        }
        let lacks_seed =
            self.start_mode(machine) == StartMode::Joining && self.running_machines().is_empty();
        *self.hosts[machine].lacks_seed.lock() = lacks_seed;
        if lacks_seed {
            return self.log(format_args!("{machine} waits for a seed"));
        }
        let mut config = node_config(&self.spec, machine);
        if !self.production_settings.load(SeqCst) {
            accelerate_background_work(self, &mut config);
        }
        config.max_protocol_version = *self.hosts[machine].max_protocol_version.lock();
        config.limits.max_pending_bytes = *self.max_pending_bytes.lock();
        config.anti_entropy.max_journal_bytes = *self.max_journal_bytes.lock();
        config.audit = self.audit.lock().clone();
        // The invariants allow for the loss of a partition that has only one replica.
        config.salvage = true;
        config.rolled_back = self.rollback_label(machine);
        if *self.hosts[machine].manual_join.lock() {
            config.join = Trigger::Manual;
        }
        let assembled = Node::assemble(config, self.node_resources(machine));
        if let Err(error) = assembled.and_then(|node| self.attach_started_node(machine, node)) {
            self.log(format_args!("{machine} failed to start: {error}"));
            self.failed_starts.lock().push(format!("n{machine}: {error}"));
        }
        self.start_deferred_nodes();
    }

    /// Starts the joining nodes that have waited for a seed. A node keeps waiting while its disk has
    /// a fault, because it could not create its files.
    pub(crate) fn start_deferred_nodes(&self) {
        for (waiting, host) in self.hosts.iter().enumerate() {
            if *host.lacks_seed.lock() && !host.disk.fails_writes() {
                self.start_node(waiting);
            }
        }
    }

    fn start_mode(&self, machine: usize) -> StartMode {
        match machine {
            _ if *self.hosts[machine].has_joined.lock() => StartMode::Resuming,
            0 => StartMode::Bootstrapping,
            _ => StartMode::Joining,
        }
    }

    /// Sets whether attempts to start a machine's node, such as at the end of a fault, are ignored.
    pub(crate) fn set_held_down(&self, machine: usize, is_held_down: bool) {
        self.hosts[machine].is_held_down.store(is_held_down, SeqCst);
    }

    /// Makes a node that joins later wait until an operator adds it to the ring.
    pub(crate) fn set_manual_join(&self, machine: usize) {
        *self.hosts[machine].manual_join.lock() = true;
    }

    /// Sets the newest protocol version that a node supports, from its next start on.
    pub(crate) fn set_max_protocol_version(&self, machine: usize, version: ProtocolVersion) {
        *self.hosts[machine].max_protocol_version.lock() = version;
    }

    fn node_resources(&self, machine: usize) -> NodeResources {
        let host = &self.hosts[machine];
        let seed = host.rng.lock().next();
        let encrypts =
            self.security.lock().encrypts && (machine.is_multiple_of(2) || *host.has_joined.lock());
        let cipher = encrypts.then(|| host.rng.lock().fork("cipher"));
        let observer =
            NodeObserver { observer: self.steps.clone(), incarnation: host.machine.incarnation() };
        let rng = SimRng::new(seed);
        let threads = match self.multi_driver.load(SeqCst) {
            true => rng.fork("threads").pick(&[2, 4, 6, 8]),
            false => 1,
        };
        let env = match self.production_settings.load(SeqCst) {
            true => SimEnv::new(host.machine.clone(), rng),
            false => SimEnv::with_observer(host.machine.clone(), rng, threads, Arc::new(observer)),
        };
        NodeResources {
            env,
            files: cipher.map_or_else(
                || host.disk.mount(),
                |cipher_rng| host.disk.mount_encrypted(cipher_rng),
            ),
            engine: Arc::new(MemoryEngine::open(host.engine_disk.clone())),
        }
    }

    fn attach_started_node(&self, machine: usize, node: Arc<Node>) -> Result<(), StartError> {
        let host = &self.hosts[machine];
        let node_id = node.cluster.initial_gossip_metadata().node_id;
        *host.node_id.lock() = Some(node_id);
        let start_mode = self.start_mode(machine);
        *host.has_joined.lock() = true;
        self.log(format_args!("{machine} starts as {node_id}, {start_mode:?}"));
        let attachment = ClusterAttachment {
            transport: self.network.attach(machine, node_id, node.inbox()),
            discovery: self.gossip.attach_node(machine),
            settings: self.settings(),
            seed_members: self.seed_members(start_mode),
            start_mode,
            close: Box::pin(async {}),
        };
        attach_to_cluster(&node, attachment)?;
        *host.process.lock() = Some(NodeProcess { node, crashed: Arc::default() });
        Ok(())
    }

    /// Returns the members that a seed reports to a joining node.
    fn seed_members(&self, start_mode: StartMode) -> MemberSet {
        let seed =
            self.running_nodes().into_iter().next().filter(|_| start_mode == StartMode::Joining);
        seed.map(|node| node.cluster.members()).unwrap_or_default()
    }
}
