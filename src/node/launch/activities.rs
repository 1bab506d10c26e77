//! Activities that a node runs by itself once it is attached to its cluster: one task for each.

use std::sync::Arc;
use std::time::Duration;

use crate::config::Initiative;
use crate::node::context::tasks::Stop;
use crate::node::context::traces::Tracer;
use crate::node::dispatcher::{Attached, Dispatcher};
use crate::node::partitions::rebalance::Rebalance;
use crate::node::partitions::{cleanup, value_ends};
use crate::node::raft::driver::Driver;
use crate::node::raft::gateway::Event;
use crate::node::raft::system::DECISION_TIMEOUT;
use crate::node::replica::committer::Completions;
use crate::node::service::Node;
use crate::node::topology::members::Members;
use crate::protocol::kv::RequestError;
use crate::protocol::membership::Member;
use crate::protocol::system::{SystemCommand, SystemReply, SystemState};
use crate::types::NodeId;

/// How often a node refreshes the load that it gossips.
const LOAD_INTERVAL: Duration = Duration::from_secs(10);

/// How long is waited before the system group is asked again.
const RETRY: Duration = Duration::from_millis(200);

impl Node {
    /// Starts every activity; its tasks own them from here on.
    pub(super) fn start(self: &Arc<Self>, drivers: Vec<Driver>) {
        let attached = self.dispatcher.attached.get().expect("invariant: set by the caller");
        let tasks = &self.tasks;
        let stop = || tasks.stop_signal();
        let completions: Arc<dyn Completions> = Arc::clone(&self.dispatcher) as _;
        let hinting = Arc::clone(&completions);
        let committer = Arc::clone(&self.local.committer);
        let committing = stop();
        tasks.spawn(async move { committer.run(completions, committing).await });
        tasks.spawn(Arc::clone(&self.local).feed_engine(stop()));
        tasks.spawn(Arc::clone(&self.local).prepare_segments(stop()));
        tasks.spawn_until_stop(Arc::clone(&self.local).encrypt_old_data());
        tasks.spawn(Arc::clone(&attached.coordinator).run_deadlines(stop()));
        for driver in drivers {
            tasks.spawn(driver.run(stop()));
        }
        let topology = Arc::clone(&attached.topology);
        let up = move || topology.load().up.iter().copied().collect();
        let clock = Arc::clone(&self.local.clock);
        tasks.spawn_until_stop(clock.run(Arc::clone(&attached.transport), up));
        tasks.spawn_until_stop(Arc::clone(&self.local.admission.pacing).run());
        tasks.spawn_until_stop(Arc::clone(&self.dispatcher).run());
        tasks.spawn_until_stop(Arc::clone(&self.dispatcher).follow_members());
        let joins = self.config.join == Initiative::Auto;
        tasks.spawn_until_stop(describe(Arc::clone(&self.dispatcher), joins));
        tasks.spawn_until_stop(Arc::clone(&attached.members).run());
        tasks.spawn(Arc::clone(&attached.handoff).run(hinting, stop()));
        tasks.spawn_until_stop(Arc::clone(&attached.anti_entropy).run());
        tasks.spawn(Arc::clone(&attached.reaper).run(stop()));
        let gate = Arc::clone(&attached.gate);
        let groups = attached.groups.clone();
        tasks.spawn_until_stop(value_ends::run(gate, groups));
        tasks.spawn_until_stop(Arc::clone(&attached.transfers).run());
        let rebalance = Rebalance {
            gate: Arc::clone(&attached.gate),
            groups: attached.groups.clone(),
            members: Arc::clone(&attached.members),
            handoff: Arc::clone(&attached.handoff),
            config: self.config.clone(),
        };
        tasks.spawn_until_stop(rebalance.run());
        tasks.spawn_until_stop(cleanup::run(Arc::clone(&attached.gate)));
        let node = Arc::downgrade(self);
        let completed = move || {
            if let Some(node) = node.upgrade() {
                node.on_refilled();
            }
        };
        tasks.spawn_until_stop(Arc::clone(&attached.refill).refill(completed));
        tasks.spawn_until_stop(gossip_load(Arc::clone(&self.dispatcher)));
        if let Some(tracer) = self.local.tracer.clone() {
            tasks.spawn(export_traces(tracer, Arc::clone(&attached.members), stop()));
        }
    }

    fn on_refilled(&self) {
        let Some(attached) = self.dispatcher.attached.get() else { return };
        attached.reaper.promise_for_all();
        if let Err(error) = self.local.identity.change(|it| it.rebuilding = false) {
            tracing::error!(%error, "cannot keep that the node has refilled; it will do so again");
        }
        self.local.health.set_rebuilding(false);
        attached.members.describe(|facts| facts.complete = true);
        tracing::info!("the node has refilled; its answers count");
    }
}

/// Sends spans to the collector, and a last batch when the node stops.
async fn export_traces(tracer: Arc<Tracer>, members: Arc<Members>, mut stop: Stop) {
    let mut goes_on = true;
    while goes_on {
        goes_on = stop.or(tracer.queue.due()).await.is_some();
        tracer.expire();
        tracer.queue.send_batch(members.set()).await;
    }
}

/// Keeps the load that gossip shows up to date.
async fn gossip_load(dispatcher: Arc<Dispatcher>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let replica = &attached.gate.replica;
    let mut served_before = 0;
    loop {
        let served = replica.metrics.requests.served();
        let load = (served - served_before) / LOAD_INTERVAL.as_secs();
        served_before = served;
        attached.members.describe(|facts| facts.load_per_second = load);
        replica.env.sleep_until(replica.env.now() + LOAD_INTERVAL).await;
    }
}

/// Describes this node to the system group whenever what is known of it is not what it is: when it
/// joins, after a restart with other addresses, and when it has lost what its replicas promised.
/// `joins` says whether it takes its place on the ring by itself.
async fn describe(dispatcher: Arc<Dispatcher>, joins: bool) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let mut decided = attached.groups.gateway.follow_system();
    loop {
        let state = decided.borrow_and_update().clone();
        if let Some(state) = &state {
            attached.members.on_state(state);
            attached.transfers.copier.wake();
            // What is kept for a node that has gone may go to others by now.
            attached.handoff.woken.notify_one();
        }
        let member = attached.members.own_member();
        let node = attached.gate.own;
        let known = state.as_ref().is_some_and(|state| is_known(state, node, &member));
        let describe = propose(attached, SystemCommand::Describe { node, member, joins });
        tokio::select! { biased;
            changed = decided.changed() => if changed.is_err() { return },
            () = describe, if !known => {}
        }
    }
}

async fn propose(attached: &Attached, description: SystemCommand) {
    match attached.groups.system.propose(description, DECISION_TIMEOUT).await {
        Ok(SystemReply::Described { system_replica, .. }) => {
            attached.groups.gateway.push(Event::HostSystem(system_replica));
        }
        Ok(other) => tracing::error!(?other, "the system group answers something else"),
        Err(RequestError::Rejected { reason }) => {
            tracing::warn!(%reason, "the cluster does not take this node as it is");
        }
        Err(error) => tracing::debug!(%error, "the system group does not know this node yet"),
    }
    let env = &attached.gate.replica.env;
    env.sleep_until(env.now() + RETRY).await;
}

/// Whether the system group knows the node as it describes itself.
fn is_known(state: &SystemState, own: NodeId, member: &Member) -> bool {
    let known = state.members().get(&own).map(|known| &known.member);
    known.is_some_and(|known| {
        known.incarnation == member.incarnation && known.revision >= member.revision
    })
}
