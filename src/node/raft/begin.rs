//! The groups of a node that starts: those of its log, or the system group of a new cluster.

use std::sync::Arc;

use crate::config::GroupOptions;
use crate::node::context::blocking_reads::BlockingReads;
use crate::node::context::observer::Observing;
use crate::node::context::start_error::StartError;
use crate::node::context::tasks::Tasks;
use crate::node::peers::calls::PeerCalls;
use crate::node::raft::client::GroupClient;
use crate::node::raft::driver::{Driver, Seams};
use crate::node::raft::gateway::{DRIVERS_MAX, Gateway, driver_of};
use crate::node::raft::group::UNCOMMITTED_BYTES_MAX;
use crate::node::raft::host::Host;
use crate::node::raft::open;
use crate::node::raft::system::SystemClient;
use crate::node::raft::timers::TICK_US;
use crate::node::replica::Replica;
use crate::node::topology::TopologyCell;
use crate::protocol::raft::Options;
use crate::protocol::system::{SystemRefusal, SystemState};
use crate::storage::group_log::CARRIED_RECORD_BYTES_MAX;
use crate::storage::wal::LogRecord;
use crate::types::{GroupId, NodeId};

/// How the rest of the node reaches its groups.
#[derive(Clone)]
pub(crate) struct GroupHandles {
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) client: Arc<GroupClient>,
    pub(crate) system: Arc<SystemClient>,
}

/// Opens the groups of the log, with a driver for each two threads of the node. A founder, who has
/// the state to begin with, founds the system group if that is not among them.
pub(crate) fn begin(
    local: &Arc<Replica>,
    own: NodeId,
    calls: &Arc<PeerCalls>,
    topology: &Arc<TopologyCell>,
    tasks: &Arc<Tasks>,
    limits: GroupOptions,
    founding: Option<Result<SystemState, SystemRefusal>>,
) -> Result<(Vec<Driver>, GroupHandles), StartError> {
    let hosts = open_hosts(local, own, limits, founding)?;
    let gateway = Arc::new(Gateway::new(hosts[0].system_state().cloned(), hosts.len()));
    let client = Arc::new(GroupClient {
        own,
        env: Arc::clone(&local.env),
        gateway: Arc::clone(&gateway),
        calls: Arc::clone(calls),
        topology: Arc::clone(topology),
        tasks: Arc::clone(tasks),
    });
    let system = Arc::new(SystemClient::new(Arc::clone(&client)));
    let seams = Seams {
        own,
        incarnation: local.identity.incarnation(),
        topology: Arc::clone(topology),
        local: Arc::clone(local),
        transport: Arc::clone(&calls.transport),
        aside: BlockingReads::new(tasks, &local.metrics),
    };
    let hosts = hosts.into_iter().enumerate();
    let mut drivers: Vec<Driver> = hosts
        .map(|(number, host)| Driver::new(seams.clone(), Arc::clone(&gateway), number, host))
        .collect();
    drivers[0].resume_next_life();
    if let Some(state) = gateway.system() {
        drivers.iter_mut().for_each(|driver| driver.follow_state(&state));
    }
    Ok((drivers, GroupHandles { gateway, client, system }))
}

/// The groups of each driver, at least one, as they begin.
fn open_hosts(
    local: &Replica,
    own: NodeId,
    mut limits: GroupOptions,
    founding: Option<Result<SystemState, SystemRefusal>>,
) -> Result<Vec<Host>, StartError> {
    let env = &local.env;
    let now = env.now().0 / TICK_US;
    // The other half serves clients and peers. More drivers would share fewer syncs each.
    let drivers = (env.worker_threads() / 2).clamp(1, DRIVERS_MAX);
    limits.record_bytes_max = limits
        .record_bytes_max
        .min(CARRIED_RECORD_BYTES_MAX)
        .min(local.committer.wal.lock().record_bytes_max());
    // These are bounds of the whole node.
    limits.watch_history.events_max /= drivers;
    limits.watch_history.bytes_max /= drivers;
    let host = |_| {
        let mut host = Host::new(options(limits.lease_reads), limits, env.random(), now);
        host.values = local.admission.values.clone();
        host.observing = env.group_observer().map(|observer| {
            let logs = Arc::clone(&local.committer.group_logs);
            Observing { observer, node: own, logs }
        });
        host
    };
    let mut hosts: Vec<Host> = (0..drivers).map(host).collect();
    let (opened, removed) = open::open(&local.committer.group_logs.lock(), &local.store)
        .map_err(|error| StartError::new("cannot open the Raft groups", &error))?;
    for record in removed {
        hosts[driver_of(record.group, drivers)].write(vec![LogRecord::Group(record)]);
    }
    for beginning in opened {
        hosts[driver_of(beginning.id, drivers)].host(beginning);
    }
    let first = &mut hosts[0];
    if let Some(state) = founding.filter(|_| first.group(GroupId::SYSTEM).is_none()) {
        let state =
            state.map_err(|error| StartError::new("the cluster cannot be founded", &error))?;
        let (beginning, records) = open::found_system(state);
        first.write(records);
        first.host(beginning);
    }
    Ok(hosts)
}

fn options(lease_reads: bool) -> Options {
    Options {
        // 1 to 2 seconds of silence.
        election_ticks: 20,
        // 250 ms, so that a pair of nodes exchanges some 16 frames a second for each driver,
        // however many groups they share.
        heartbeat_ticks: 5,
        append_bytes_max: 1 << 20,
        appends_in_flight_max: 64,
        uncommitted_bytes_max: UNCOMMITTED_BYTES_MAX,
        lease_reads,
    }
}
