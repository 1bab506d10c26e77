//! The simulated cluster: starts and crashes nodes, and gives tests access to them.
//!
//! Only this module knows how a node is assembled.

mod leaving;
mod regions;
mod rollback;
mod starting;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::time::Duration;

use coterie_core::cluster::compatibility::ProtocolVersion;
use coterie_core::cluster::system::keyspace::DEFAULT_KEYSPACE_NAME;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::cluster::system::settings::ClusterSettings;
use coterie_core::shard::procedure::{ProcedureId, ProcedureRegistry};
use coterie_core::types::{ClusterId, Key, NodeId};
use coterie_node::config::{AuditOptions, Config, GroupOptions};
use coterie_node::service::Node;
use coterie_redis_engine::RedisProcedure;
use coterie_storage::identity::NodeIdentity;
use coterie_storage::memory::MemoryDisk;
use coterie_storage::partition_set::PartitionSet;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::FutureExt;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::disk::{DiskFaults, SimDisk, UnsyncedDataSurvival};
use crate::geography::Geography;
use crate::gossip::SimGossip;
use crate::invariants::disks_are_encrypted::PLAINTEXT_MARKER;
use crate::keyspaces;
use crate::machine::{Machine, WallClockBounds};
use crate::network::Network;
use crate::planted::InfrastructureBug;
use crate::raft_observer::RaftObserver;
use crate::regions::RegionalSetup;
use crate::requests::RequestOptions;
use crate::scenario::SecurityFeatures;
use crate::scheduler::Scheduler;
use leaving::LeaveState;

/// The default anti-entropy interval, if anti-entropy is enabled.
const ANTI_ENTROPY_INTERVAL: Duration = Duration::from_secs(3);

/// The interval between scrubs of all rows.
const SCRUB_INTERVAL: Duration = Duration::from_secs(60);

/// The age at which tombstones are reaped (purged), if reaping is enabled. It is longer than any
/// request can be delayed.
pub(crate) const REAP_AFTER: Duration = Duration::from_secs(8);

/// How long strong keyspaces keep tombstones. It is short, so that every run removes some.
pub(crate) const TOMBSTONE_RETENTION: Duration = Duration::from_secs(2);

/// How long strong keyspaces keep tombstones after a backup.
pub(crate) const BACKUP_TOMBSTONE_RETENTION: Duration = Duration::from_secs(60);

/// The size and default settings of a cluster.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClusterSpec {
    /// The number of machines, including those that join later.
    pub(crate) machines: usize,
    /// The number of machines that join while the workload is running.
    pub(crate) late_joiners: usize,
    pub(crate) replication: Replication,
    /// The partition count (Q). Small, so that rings are quick to build.
    pub(crate) partitions: u32,
    pub(crate) groups: GroupOptions,
    pub(crate) wal_segment_bytes: u64,
    pub(crate) repair_mode: RepairMode,
    pub(crate) geography: Geography,
}

/// The mechanisms, besides read repair, that repair replicas that missed a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RepairMode {
    /// Hinted handoff only.
    Hints,
    /// Hinted handoff and anti-entropy.
    Everything,
    /// Anti-entropy only, without hints or scrubbing.
    AntiEntropy,
    /// Like `AntiEntropy`, with tombstone reaping, which constantly changes the ring epoch.
    AntiEntropyReaping,
    /// Hinted handoff, anti-entropy and tombstone reaping (purging).
    ///
    /// Hints never expire in this mode, so an old hint could resurrect a deleted key whose
    /// tombstone has been purged. Only the check against the reap floor (the timestamp below which
    /// tombstones are purged) prevents that.
    Reaping,
    /// Like `Reaping`, without anti-entropy.
    ReapingWithoutAntiEntropy,
    /// Like `Reaping`, with a hint window below the age at which tombstones are reaped, as in
    /// production. After a long outage, only anti-entropy can repair the replicas.
    ReapingWithExpiringHints,
    /// Like `Everything`, with the default `--reap-after`, which no run reaches. Backups of quorum
    /// keyspaces can then be incremental. Used only by hand-written scenarios.
    LateReaping,
    /// Neither hints nor anti-entropy. Used only by hand-written scenarios.
    DroppedHints,
}

impl RepairMode {
    /// Picks a repair mode at random. If every mechanism were always enabled, one mechanism could
    /// hide a bug in another by repairing the inconsistencies that the bug causes.
    pub(crate) fn random(rng: &SimRng) -> RepairMode {
        let all =
            [RepairMode::Hints, RepairMode::Hints, RepairMode::Everything, RepairMode::AntiEntropy];
        match rng.fork("mending").pick(&all) {
            RepairMode::AntiEntropy if rng.fork("reaping").chance(500) => {
                RepairMode::AntiEntropyReaping
            }
            mode => mode,
        }
    }

    /// Returns whether replicas converge in this mode even if no read triggers read repair.
    pub(crate) fn converges_without_reads(self) -> bool {
        !matches!(
            self,
            RepairMode::Hints | RepairMode::ReapingWithoutAntiEntropy | RepairMode::DroppedHints
        )
    }

    /// Returns whether tombstones are reaped.
    pub(crate) fn reaps_tombstones(self) -> bool {
        !matches!(
            self,
            RepairMode::Hints
                | RepairMode::Everything
                | RepairMode::AntiEntropy
                | RepairMode::DroppedHints
        )
    }
}

/// A copy of a machine's disks.
#[derive(Default)]
pub(crate) struct DiskImage {
    disk: SimDisk,
    engine_disk: MemoryDisk,
}

/// A cluster of nodes on simulated machines.
pub(crate) struct SimCluster {
    pub(crate) scheduler: Arc<Scheduler>,
    pub(crate) trace: Arc<Trace>,
    pub(crate) network: Arc<Network>,
    pub(crate) spec: ClusterSpec,
    /// Observes every state transition of the Raft groups and checks it against the Raft
    /// invariants.
    pub(crate) steps: Arc<RaftObserver>,
    pub(crate) security: Mutex<SecurityFeatures>,
    /// The keyspaces of a random run with regions.
    pub(crate) regional: Mutex<RegionalSetup>,
    /// Whether nodes run their Raft groups on several driver threads. The number of threads is
    /// chosen at random on each start.
    pub(crate) multi_driver: AtomicBool,
    /// Whether nodes start as they do in production: with the default flush and repair settings,
    /// and without reporting to [`SimCluster::steps`].
    pub(crate) production_settings: AtomicBool,
    /// The anti-entropy interval of nodes that start from now on, if anti-entropy is enabled.
    pub(crate) anti_entropy_interval: Mutex<Duration>,
    /// The memtable size of nodes that start from now on, unless they use production settings.
    pub(crate) max_memtable_bytes: Mutex<usize>,
    /// The `--max-pending-bytes` of nodes that start from now on.
    pub(crate) max_pending_bytes: Mutex<usize>,
    /// The `--max-journal-size` of nodes that start from now on.
    pub(crate) max_journal_bytes: Mutex<u64>,
    /// The audit settings of nodes that start from now on.
    pub(crate) audit: Mutex<AuditOptions>,
    pub(crate) gossip: Arc<SimGossip>,
    hosts: Vec<Host>,
    failed_starts: Mutex<Vec<String>>,
    /// Counts the ring changes that are requested but not yet committed: each of them holds a clone
    /// of this `Arc`.
    pending_changes: Arc<()>,
    /// The replication of the default keyspace, if it was changed.
    altered_replication: Mutex<Option<Replication>>,
}

/// A machine and the state that outlives its node's process.
struct Host {
    machine: Arc<Machine>,
    disk: Arc<SimDisk>,
    engine_disk: Arc<MemoryDisk>,
    rng: Mutex<SimRng>,
    /// The node's ID, once it has been started.
    node_id: Mutex<Option<NodeId>>,
    /// Whether the node waits for an operator to add it to the ring.
    manual_join: Mutex<bool>,
    /// Whether an operator keeps the node from starting.
    is_held_down: AtomicBool,
    /// The newest protocol version that the node supports when it is next started.
    max_protocol_version: Mutex<ProtocolVersion>,
    /// Whether the node's start is deferred because no seed node was running.
    lacks_seed: Mutex<bool>,
    /// Whether the node has joined the cluster before, in which case it restarts as an existing
    /// member.
    has_joined: Mutex<bool>,
    /// The node's progress in leaving the cluster.
    leaving: Mutex<LeaveState>,
    /// Whether the node has ever lost its storage engine.
    engine_lost: Mutex<bool>,
    /// How often the operator has declared a rollback of the node.
    declared_rollbacks: Mutex<u32>,
    process: Mutex<Option<NodeProcess>>,
}

impl Host {
    /// Returns whether the machine is permanently off.
    fn is_off(&self) -> bool {
        matches!(*self.leaving.lock(), LeaveState::Left | LeaveState::Destroyed)
    }
}

/// A running node.
struct NodeProcess {
    node: Arc<Node>,
    crashed: Arc<CrashSignal>,
}

/// Signals that a node has crashed. A Tokio watch channel is not used, because it wakes waiters in
/// random order, which would break determinism.
#[derive(Default)]
struct CrashSignal {
    has_crashed: AtomicBool,
    notify: Notify,
}

/// How long a simulated client waits for a response. A live node responds well within this time,
/// regardless of the request timeout and even if its machine is paused.
pub(crate) const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A client's connection to a node.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) node: Arc<Node>,
    crashed: Arc<CrashSignal>,
}

impl Session {
    /// Waits until the node crashes.
    pub(crate) async fn wait_for_crash(&mut self) {
        loop {
            let notified = self.crashed.notify.notified();
            if self.crashed.has_crashed.load(SeqCst) {
                return;
            }
            notified.await;
        }
    }
}

/// Returns the fixed peer address of a machine.
pub(crate) fn peer_address(machine: usize) -> SocketAddr {
    let [high, low] = u16::try_from(machine + 1).expect("clusters are small").to_be_bytes();
    SocketAddr::new(IpAddr::V4(Ipv4Addr::new(10, 0, high, low)), 7401)
}

fn node_config(spec: &ClusterSpec, machine: usize) -> Config {
    let peer = peer_address(machine);
    let mut config = Config {
        name: format!("n{machine}"),
        listen: SocketAddr::new(peer.ip(), 7400),
        peer_listen: peer,
        region: spec.geography.region_of(machine).to_owned(),
        zone: spec.geography.zone_of(machine),
        // This gives each node 8 vnodes.
        capacity: 1.0 / 16.0,
        partitions: spec.partitions,
        replication: spec.replication.into(),
        groups: spec.groups,
        procedures: ProcedureRegistry::default().with(ProcedureId::REDIS, RedisProcedure),
        ..Config::default()
    };
    config.storage.wal_segment_bytes = spec.wal_segment_bytes;
    config
}

/// Sets the limits and intervals that make background work happen even in a short run.
fn accelerate_background_work(cluster: &SimCluster, config: &mut Config) {
    let spec = &cluster.spec;
    // Small limits, so that even a short run flushes memtables.
    config.storage.max_memtable_bytes = *cluster.max_memtable_bytes.lock();
    config.storage.max_memtable_age = Duration::from_secs(5);
    config.anti_entropy.interval = match spec.repair_mode {
        RepairMode::Hints | RepairMode::ReapingWithoutAntiEntropy | RepairMode::DroppedHints => {
            Duration::ZERO
        }
        RepairMode::Everything
        | RepairMode::AntiEntropy
        | RepairMode::AntiEntropyReaping
        | RepairMode::Reaping
        | RepairMode::LateReaping
        | RepairMode::ReapingWithExpiringHints => *cluster.anti_entropy_interval.lock(),
    };
    if spec.repair_mode == RepairMode::ReapingWithExpiringHints {
        config.hints.window = REAP_AFTER / 2;
    }
    if spec.repair_mode == RepairMode::DroppedHints {
        config.hints.max_bytes_per_target = 0;
    }
    if spec.repair_mode != RepairMode::LateReaping {
        config.anti_entropy.reap_after =
            if spec.repair_mode.reaps_tombstones() { REAP_AFTER } else { Duration::ZERO };
    }
    config.anti_entropy.tombstone_retention = TOMBSTONE_RETENTION;
    config.anti_entropy.backup_tombstone_retention = BACKUP_TOMBSTONE_RETENTION;
    config.anti_entropy.scrub_interval = SCRUB_INTERVAL;
    if matches!(spec.repair_mode, RepairMode::AntiEntropy | RepairMode::AntiEntropyReaping) {
        // Disable scrubbing. It would repair the rows that a round has missed, and so hide the bug.
        config.anti_entropy.scrub_interval = Duration::ZERO;
        config.hints.max_bytes_per_target = 0;
    }
}

impl SimCluster {
    /// Creates the machines and the network, without starting any node.
    pub(crate) fn new(trace: Arc<Trace>, spec: ClusterSpec, rng: &SimRng) -> Arc<SimCluster> {
        let scheduler = Scheduler::start();
        let machines = spec.machines;
        let network_rng = rng.fork("network");
        let network = Network::new(scheduler.clone(), trace.clone(), machines, network_rng);
        network.set_geography(spec.geography);
        let gossip_rng = rng.fork("gossip");
        let gossip = SimGossip::start(
            scheduler.clone(),
            trace.clone(),
            network.clone(),
            machines,
            gossip_rng,
        );
        let host = |machine: usize| Host {
            machine: Machine::new(scheduler.clone()),
            disk: SimDisk::new(),
            engine_disk: MemoryDisk::new(),
            rng: Mutex::new(rng.fork(&format!("machine {machine}"))),
            manual_join: Mutex::default(),
            is_held_down: AtomicBool::default(),
            max_protocol_version: Mutex::new(ProtocolVersion::NEWEST),
            lacks_seed: Mutex::default(),
            has_joined: Mutex::default(),
            leaving: Mutex::default(),
            engine_lost: Mutex::default(),
            declared_rollbacks: Mutex::default(),
            node_id: Mutex::default(),
            process: Mutex::default(),
        };
        let hosts: Vec<Host> = (0..machines).map(host).collect();
        let steps = RaftObserver::new(scheduler.clone());
        let failed_starts = Mutex::default();
        let pending_changes = Arc::default();
        Arc::new(SimCluster {
            scheduler,
            trace,
            network,
            spec,
            steps,
            security: Mutex::default(),
            regional: Mutex::default(),
            multi_driver: AtomicBool::default(),
            production_settings: AtomicBool::default(),
            anti_entropy_interval: Mutex::new(ANTI_ENTROPY_INTERVAL),
            max_memtable_bytes: Mutex::new(8 * 1024),
            max_pending_bytes: Mutex::new(Config::default().limits.max_pending_bytes),
            max_journal_bytes: Mutex::new(Config::default().anti_entropy.max_journal_bytes),
            audit: Mutex::default(),
            gossip,
            hosts,
            failed_starts,
            pending_changes,
            altered_replication: Mutex::default(),
        })
    }

    /// Makes a large cluster cheaper to simulate, at the cost of fewer interleavings. Nodes receive
    /// simultaneous events together, and the network and gossip advance in coarser steps.
    pub(crate) fn batch_events(&self) {
        self.scheduler.batch_simultaneous_actions();
        self.network.set_time_steps(Duration::from_millis(50), Duration::from_millis(500));
        self.gossip.set_round_interval(Duration::from_secs(1));
    }

    /// Returns the range of the machines' wall clocks.
    pub(crate) fn wall_clock_bounds(&self) -> WallClockBounds {
        WallClockBounds::across_machines(self.hosts.iter().map(|host| &*host.machine))
    }

    /// Returns the Unix time in milliseconds on a clock without skew.
    pub(crate) fn true_wall_ms(&self) -> u64 {
        self.hosts[0].machine.wall_ms_with_skew(0)
    }

    fn settings(&self) -> ClusterSettings {
        let replication = self.spec.replication;
        ClusterSettings { cluster_id: ClusterId(1), partitions: self.spec.partitions, replication }
    }

    /// Copies a machine's disks. If its node is running, the copy is a volume snapshot: it has what
    /// a crash of the process at this moment would leave.
    pub(crate) fn copy_disks(&self, machine: usize) -> DiskImage {
        let host = &self.hosts[machine];
        let backup = DiskImage::default();
        backup.disk.copy_from(&host.disk);
        backup.disk.set_faults(|faults| *faults = DiskFaults::default());
        backup.disk.crash(UnsyncedDataSurvival::Everything, &mut SimRng::new(0));
        backup.engine_disk.copy_from(&host.engine_disk);
        backup
    }

    /// Restores a machine's disks from a copy. Its node must not be running.
    pub(crate) fn restore_disks(&self, machine: usize, backup: &DiskImage) {
        let host = &self.hosts[machine];
        host.disk.copy_from(&backup.disk);
        host.engine_disk.copy_from(&backup.engine_disk);
    }

    /// Empties a machine's storage engine. Its node must not be running.
    pub(crate) fn wipe_storage_engine(&self, machine: usize) {
        self.log(format_args!("{machine} loses its engine"));
        *self.hosts[machine].engine_lost.lock() = true;
        self.steps.corrupted_nodes.lock().extend(*self.hosts[machine].node_id.lock());
        self.hosts[machine].engine_disk.copy_from(&MemoryDisk::new());
    }

    /// Records that a stopped node has salvaged its engine, and lost changes in all partitions.
    pub(crate) fn record_salvage(&self, machine: usize) {
        self.record_salvage_of(machine, PartitionSet::all());
    }

    /// Records that a stopped node has salvaged its engine, and lost changes in some partitions.
    pub(crate) fn record_salvage_of(&self, machine: usize, lost: PartitionSet) {
        let files = self.hosts[machine].disk.mount();
        let mut identity = NodeIdentity::load(&*files).ok().flatten().expect("an identity");
        identity.incomplete = lost;
        identity.has_suspect_rows = true;
        identity.store(&*files).expect("the disk works");
    }

    /// Crashes a machine's node. `survival` determines how much unsynced data is kept.
    pub(crate) fn crash(&self, machine: usize, survival: UnsyncedDataSurvival) {
        let host = &self.hosts[machine];
        let Some(process) = host.process.lock().take() else { return };
        self.log(format_args!("{machine} crashes with survival {survival:?}"));
        host.machine.end_incarnation();
        self.network.detach(machine);
        self.gossip.detach_node(machine);
        process.crashed.has_crashed.store(true, SeqCst);
        process.crashed.notify.notify_waiters();
        process.node.abort();
        host.disk.crash(survival, &mut host.rng.lock());
    }

    /// Stops all nodes at the end of a run.
    pub(crate) fn shut_down(&self) {
        (0..self.spec.machines)
            .for_each(|machine| self.crash(machine, UnsyncedDataSurvival::Everything));
    }

    /// Returns a connection to a machine's node, if it is running.
    pub(crate) fn session(&self, machine: usize) -> Option<Session> {
        let process = self.hosts[machine].process.lock();
        process
            .as_ref()
            .map(|process| Session { node: process.node.clone(), crashed: process.crashed.clone() })
    }

    /// Runs `request` on a machine's node. Returns `None` if the node is not running, or crashes
    /// before it responds.
    pub(crate) async fn call<T>(
        &self,
        machine: usize,
        request: impl AsyncFnOnce(&Node) -> T,
    ) -> Option<T> {
        let mut session = self.session(machine)?;
        let node = session.node.clone();
        tokio::select! {
            biased;
            () = session.wait_for_crash() => None,
            result = request(&node) => Some(result),
        }
    }

    /// Enables a deliberate bug in the simulated network or disks, to test that the checkers detect
    /// it.
    pub(crate) fn plant_bug(&self, planted: Option<InfrastructureBug>) {
        self.network.plant_bug(planted);
        let skips_syncs = planted == Some(InfrastructureBug::NoOpSync);
        self.hosts
            .iter()
            .for_each(|host| host.disk.set_faults(|faults| faults.syncs_are_no_ops = skips_syncs));
    }

    /// Returns the IDs of all nodes that were ever started, by machine.
    pub(crate) fn node_ids(&self) -> BTreeMap<usize, NodeId> {
        let hosts = self.hosts.iter().enumerate();
        hosts.filter_map(|(machine, host)| Some((machine, (*host.node_id.lock())?))).collect()
    }

    /// Returns a suffix that tests append to every value. With encryption at rest it is a known
    /// string, which must not appear in plaintext on any disk. Otherwise it is empty.
    pub(crate) fn plaintext_marker_suffix(&self) -> &'static str {
        if self.security.lock().encrypts { PLAINTEXT_MARKER } else { "" }
    }

    /// Returns all running nodes.
    pub(crate) fn running_nodes(&self) -> Vec<Arc<Node>> {
        let sessions = (0..self.spec.machines).filter_map(|machine| self.session(machine));
        sessions.map(|session| session.node).collect()
    }

    /// Returns the machines with a running node.
    pub(crate) fn running_machines(&self) -> Vec<usize> {
        (0..self.spec.machines).filter(|machine| self.session(*machine).is_some()).collect()
    }

    /// Returns whether every member is running, ready, connected to all others and agrees on the
    /// member set, with no ring change in progress.
    pub(crate) fn is_settled(&self) -> bool {
        self.stop_departed_nodes();
        let is_on = |host: &&Host| !host.is_off();
        let has_joined = self.hosts.iter().filter(|host| *host.has_joined.lock()).filter(is_on);
        let nodes = self.running_nodes();
        let machines = has_joined.count();
        nodes.len() == machines
            && Arc::strong_count(&self.pending_changes) == 1
            && nodes.iter().all(|node| {
                let status = node.reports.status();
                let all_connected = status.members.iter().all(|member| {
                    member.agrees && (member.is_self || (member.connected && member.state == "up"))
                });
                let settled = status.ring.as_ref().is_some_and(|ring| ring.moving == 0)
                    && (node.cluster.system_state())
                        .is_some_and(|state| state.partition_map().outages().is_empty());
                status.is_ready() && settled && status.members.len() == machines && all_connected
            })
    }

    /// Describes the state of each running node, for failure messages.
    pub(crate) fn describe_nodes(&self) -> String {
        let describe = |node: &Arc<Node>| {
            let status = node.reports.status();
            let moving = status.ring.as_ref().map(|ring| ring.moving);
            format!(
                "{} ({:?}, {} members, moving {moving:?}, {:?})",
                status.name,
                status.serving_reason(),
                status.members.len(),
                status.warnings
            )
        };
        self.running_nodes().iter().map(describe).collect::<Vec<_>>().join(", ")
    }

    /// Describes the undelivered hints on all nodes.
    pub(crate) fn describe_pending_hints(&self) -> Vec<String> {
        let mut descriptions = Vec::new();
        for status in self.running_nodes().iter().map(|node| node.reports.status()) {
            let targets = status.members.iter().filter(|member| member.hint_bytes > 0);
            descriptions.extend(targets.map(|target| {
                let holder = &status.name;
                let bytes = target.hint_bytes;
                format!(
                    "{holder} has {bytes} bytes of hints for {} ({})",
                    target.name, target.state
                )
            }));
        }
        descriptions
    }

    /// Returns the number of replicas of `key`: its keyspace's N, capped at the number of machines.
    pub(crate) fn replica_count(&self, key: &Key) -> u32 {
        let second_factor = keyspaces::keyspace_of_key(key)
            .and_then(|name| keyspaces::parse_replication_factor(&name));
        let default = || self.altered_replication().unwrap_or(self.spec.replication).factor;
        second_factor
            .or_else(|| self.regional.lock().keyspace_of(key)?.final_factor())
            .unwrap_or_else(default)
            .min(u32::try_from(self.spec.machines).expect("clusters are small"))
    }

    /// Returns the replication of the default keyspace, if it was changed.
    pub(crate) fn altered_replication(&self) -> Option<Replication> {
        *self.altered_replication.lock()
    }

    /// Records a change to the replication of the default keyspace.
    pub(crate) fn set_altered_replication(&self, replication: Replication) {
        *self.altered_replication.lock() = Some(replication);
    }

    /// Returns the machines of a workload key's primaries.
    pub(crate) fn primary_machines_of(&self, key: &Key) -> Vec<usize> {
        let keyspace = keyspaces::keyspace_of_key(key);
        self.primary_machines_in(keyspace.as_deref().unwrap_or(DEFAULT_KEYSPACE_NAME), key)
    }

    /// Returns the machines of a key's primaries in a quorum keyspace, according to the first
    /// running node that knows the keyspace.
    pub(crate) fn primary_machines_in(&self, keyspace: &str, key: &Key) -> Vec<usize> {
        let options = RequestOptions { keyspace: Some(keyspace.into()), ..Default::default() };
        let owners = (0..self.spec.machines).find_map(|machine| {
            let node = self.session(machine)?.node;
            let owners = node.inspection.owners_in_keyspace(key, options.clone().into());
            owners.now_or_never()?.ok()
        });
        let owners = owners.into_iter().flat_map(|found| found.owners);
        let primaries: Vec<NodeId> =
            owners.filter(|owner| owner.role == "primary").map(|owner| owner.node_id).collect();
        let node_ids = self.node_ids().into_iter();
        node_ids.filter(|(_, id)| primaries.contains(id)).map(|(machine, _)| machine).collect()
    }

    /// Returns a machine, for injecting faults.
    pub(crate) fn machine(&self, machine: usize) -> &Machine {
        &self.hosts[machine].machine
    }

    /// Returns a machine's disk.
    pub(crate) fn disk(&self, machine: usize) -> &Arc<SimDisk> {
        &self.hosts[machine].disk
    }

    /// Returns the durable state of a machine's storage engine.
    pub(crate) fn engine_disk(&self, machine: usize) -> &MemoryDisk {
        &self.hosts[machine].engine_disk
    }

    /// Limits the rate at which a machine's storage engine applies rows.
    pub(crate) fn set_engine_speed(&self, machine: usize, bytes_per_second: u64) {
        let host = &self.hosts[machine];
        host.machine.set_engine_speed(Arc::clone(&host.engine_disk), bytes_per_second);
    }

    /// Pauses or resumes a whole machine.
    pub(crate) fn set_paused(&self, machine: usize, paused: bool) {
        self.hosts[machine].machine.set_paused(paused);
        self.network.set_paused(machine, paused);
    }

    /// Returns the errors of nodes that failed to start.
    pub(crate) fn failed_starts(&self) -> Vec<String> {
        self.failed_starts.lock().clone()
    }

    pub(crate) fn log(&self, line: std::fmt::Arguments<'_>) {
        self.trace.record(self.scheduler.now(), line);
    }
}
