//! Starts the Raft groups of a node: those found in the WAL, or the system group of a new cluster.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use coterie_core::cluster::system::{SystemRejection, SystemState};
use coterie_core::raft::RaftOptions;
use coterie_core::shard::eviction::EvictKeys;
use coterie_core::shard::procedure::call::CancelCall;
use coterie_core::shard::procedure::elements::ServeElements;
use coterie_core::shard::procedure::garbage::ReclaimGarbage;
use coterie_core::shard::procedure::{ProcedureId, ProcedureRegistry};
use coterie_core::types::{GroupId, NodeId};
use coterie_storage::group_log::MAX_REWRITE_RECORD_BYTES;
use coterie_storage::wal::WalRecord;

use crate::config::{Config, GroupOptions};
use crate::context::blocking_reads::BlockingReadLimiter;
use crate::context::observer::ObserverContext;
use crate::context::start_error::StartError;
use crate::context::tasks::NodeTasks;
use crate::context::ticks::TICK_US;
use crate::driver::RaftDriver;
use crate::machine::pending::MAX_UNCOMMITTED_BYTES;
use crate::machine::rewrites::RewriteBudget;
use crate::machine::turn_job::TurnRunner;
use crate::peers::calls::PeerCalls;
use crate::raft::client::GroupClient;
use crate::raft::dependencies::RaftDriverDependencies;
use crate::raft::gateway::{MAX_DRIVERS, RaftGateway, driver_index_of};
use crate::raft::host::GroupHost;
use crate::raft::open;
use crate::raft::system_state::load_fetched_state;
use crate::replica::LocalNode;
use crate::replica::write_pacer::WritePacer;
use crate::system::GroupHandles;
use crate::system::client::SystemClient;
use crate::topology::TopologyCell;

/// Opens the Raft groups that have a log in the WAL and creates their drivers, one for every two
/// worker threads.
///
/// The bootstrap node passes the initial system state in `bootstrap_state`. The system group is
/// created from that state, unless the group already exists.
pub(crate) fn start_groups(
    local: &Arc<LocalNode>,
    local_id: NodeId,
    calls: &Arc<PeerCalls>,
    topology: &Arc<TopologyCell>,
    tasks: &Arc<NodeTasks>,
    config: &Config,
    bootstrap_state: Option<Result<SystemState, SystemRejection>>,
) -> Result<(Vec<RaftDriver>, GroupHandles), StartError> {
    let mut hosts = open_group_hosts(local, local_id, config.groups, bootstrap_state)?;
    let applied = hosts[0].system_state().cloned();
    let fetched = load_fetched_state(&local.store)
        .map_err(|error| StartError::new("cannot read the cluster metadata", &error))?
        .filter(|fetched| applied.as_ref().is_some_and(|it| it.revision() < fetched.revision()));
    hosts[0].system.fetched_revision = fetched.as_ref().map(SystemState::revision);
    let gateway = Arc::new(RaftGateway::new(fetched.map(Arc::new).or(applied), hosts.len()));
    let client = Arc::new(GroupClient {
        local_id,
        env: Arc::clone(&local.env),
        hangs: Arc::clone(&local.hangs),
        gateway: Arc::clone(&gateway),
        calls: Arc::clone(calls),
        topology: Arc::clone(topology),
        tasks: Arc::clone(tasks),
        metrics: Arc::clone(&local.metrics),
        memory: Arc::clone(&local.admission.memory),
        transaction_fence: AtomicU64::default(),
        relayed: Default::default(),
        sessions: Default::default(),
    });
    let system = Arc::new(SystemClient::new(Arc::clone(&client)));
    let registry = with_built_in_procedures(config.procedures.clone());
    let write_pacer = Arc::new(WritePacer::new(local, &calls.transport, topology));
    let deps = RaftDriverDependencies {
        local_id,
        incarnation: local.identity.incarnation(),
        index: 0,
        gateway: Arc::clone(&gateway),
        topology: Arc::clone(topology),
        local: Arc::clone(local),
        transport: Arc::clone(&calls.transport),
        calls: Arc::clone(calls),
        blocking_reads: BlockingReadLimiter::new(
            &local.env,
            tasks,
            &local.metrics,
            local.admission.memory.read_concurrency(config.limits.max_call_value_bytes()),
        ),
        turns: Arc::new(TurnRunner::new(local, tasks, registry, &config.limits)),
        write_pacer: Arc::clone(&write_pacer),
        tasks: Arc::clone(tasks),
    };
    let hosts = hosts.into_iter().enumerate();
    let mut drivers: Vec<RaftDriver> = hosts
        .map(|(index, host)| {
            RaftDriver::new(RaftDriverDependencies { index, ..deps.clone() }, host)
        })
        .collect();
    drivers.iter_mut().for_each(RaftDriver::start_replicas);
    Ok((drivers, GroupHandles { gateway, client, system, write_pacer }))
}

/// Adds the procedures that every node has to those of the binary.
fn with_built_in_procedures(registry: ProcedureRegistry) -> ProcedureRegistry {
    registry
        .with(ProcedureId::RECLAIM_GARBAGE, ReclaimGarbage)
        .with(ProcedureId::ELEMENTS, ServeElements)
        .with(ProcedureId::EVICT_KEYS, EvictKeys)
        .with(ProcedureId::CANCEL, CancelCall)
}

/// Creates one [`GroupHost`] for each Raft driver. There is always at least one driver. The groups
/// found in the WAL are distributed among the hosts.
fn open_group_hosts(
    local: &LocalNode,
    local_id: NodeId,
    mut limits: GroupOptions,
    bootstrap_state: Option<Result<SystemState, SystemRejection>>,
) -> Result<Vec<GroupHost>, StartError> {
    let env = &local.env;
    let now = env.now().0 / TICK_US;
    // Use half of the worker threads for Raft drivers, and leave the other half to serve clients
    // and peers. More drivers would also mean that fewer writes share each WAL sync.
    let driver_count = (env.worker_thread_count() / 2).clamp(1, MAX_DRIVERS);
    limits.max_record_bytes = limits
        .max_record_bytes
        .min(MAX_REWRITE_RECORD_BYTES)
        .min(local.committer.wal.lock().max_record_bytes());
    // These limits apply to the whole node, so split them evenly among the drivers.
    limits.max_log_bytes /= driver_count;
    limits.watch_history.max_events /= driver_count;
    limits.watch_history.max_bytes /= driver_count;
    let rewrite_budget = RewriteBudget::new(&local.store);
    let host = |_| {
        let options = raft_options(limits.lease_reads);
        let budget = Arc::clone(&rewrite_budget);
        let mut host = GroupHost::new(options, limits, budget, env.random(), now);
        host.value_budget = Arc::clone(&local.admission.memory);
        host.observation = env.group_observer().map(|observer| {
            let logs = Arc::clone(&local.committer.group_logs);
            ObserverContext { observer, node: local_id, logs }
        });
        host
    };
    let mut hosts: Vec<GroupHost> = (0..driver_count).map(host).collect();
    let liveness = Arc::clone(&hosts[0].quiet.liveness);
    hosts.iter_mut().for_each(|host| host.quiet.liveness = Arc::clone(&liveness));
    let (opened, removed) = open::open_groups(&local.committer.group_logs.lock(), &local.store)
        .map_err(|error| StartError::new("cannot open the Raft groups", &error))?;
    for record in removed {
        hosts[driver_index_of(record.group, driver_count)]
            .queue_wal_records(vec![WalRecord::Group(record)]);
    }
    let frozen = local.identity.get().rollback.frozen_replicas;
    for init in opened {
        let id = init.id;
        let host = &mut hosts[driver_index_of(id, driver_count)];
        host.add_group(init);
        let Some(group) = host.groups.get_mut(&id) else { continue };
        group.raft.wait_for_unknown_lease();
        if frozen.contains(&group.replica) {
            group.raft.freeze();
        }
    }
    let first = &mut hosts[0];
    if let Some(state) = bootstrap_state.filter(|_| first.group(GroupId::SYSTEM).is_none()) {
        let state =
            state.map_err(|error| StartError::new("cannot bootstrap the cluster", &error))?;
        let (init, records) = open::bootstrap_system_group(state);
        first.queue_wal_records(records);
        first.add_group(init);
    }
    Ok(hosts)
}

fn raft_options(lease_reads: bool) -> RaftOptions {
    RaftOptions {
        // An election timeout of 1 to 2 seconds.
        election_ticks: 20,
        // Send heartbeats every 250 ms. The heartbeats of a driver's groups are coalesced, so a
        // pair of nodes exchanges about 16 frames per second per driver, regardless of the number
        // of groups.
        heartbeat_ticks: 5,
        // A lease of 250 ms, which is the shortest possible failover with lease reads.
        lease_ticks: 5,
        max_append_bytes: 1 << 20,
        max_appends_in_flight: 64,
        max_uncommitted_bytes: MAX_UNCOMMITTED_BYTES,
        lease_reads,
    }
}
