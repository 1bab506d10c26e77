//! Starts the background tasks that run once a node has bootstrapped, joined or resumed its
//! cluster.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::membership::Member;
use coterie_core::cluster::system::state::SystemMember;
use coterie_core::cluster::system::{SystemCommand, SystemReply, SystemState};
use coterie_core::kv::RequestError;
use coterie_core::load::disk_stall::{DiskStallDetector, SAMPLE_INTERVAL};
use coterie_core::load::distance::{Distances, Location};
use coterie_core::types::NodeId;

use crate::config::{Config, Trigger};
use crate::context::tasks::StopSignal;
use crate::context::traces::Tracer;
use crate::dispatcher::broadcast_gaps::report_broadcast_gaps;
use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::driver::RaftDriver;
use crate::launch::startup_wait::wait_until_caught_up;
use crate::quorum::rebalance::Rebalancer;
use crate::quorum::{cleanup, run_scan};
use crate::raft::events::DriverEvent;
use crate::replica::committer::CommitListener;
use crate::service::Node;
use crate::service::backup::upkeep;
use crate::shard::{expiry_scan, feed_trim, tombstone_sweep, transaction_recovery};
use crate::system::client::SYSTEM_PROPOSAL_TIMEOUT;
use crate::topology::members::MembershipTracker;

/// How often a node updates the request rate that it reports through gossip.
const LOAD_INTERVAL: Duration = Duration::from_secs(10);

/// How often the node recomputes the network distances to the other members.
const DISTANCE_INTERVAL: Duration = Duration::from_secs(1);

/// Delay before retrying this node's registration with the system group.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long a registered node waits for the system state, for each live node in the cluster, before
/// it registers again.
const STATE_WAIT_PER_NODE: Duration = Duration::from_millis(20);

/// Spawns all background tasks.
pub(super) fn spawn_background_tasks(node: &Arc<Node>, drivers: Vec<RaftDriver>) {
    let attached = node
        .dispatcher
        .attached
        .get()
        .expect("invariant: the node is attached to its cluster before background tasks start");
    let tasks = &node.tasks;
    let stop = || tasks.stop_signal();
    let completions: Arc<dyn CommitListener> = Arc::clone(&node.dispatcher) as _;
    let hint_completions = Arc::clone(&completions);
    let committer = Arc::clone(&node.local.committer);
    let committer_stop = stop();
    tasks.spawn(async move { committer.run(completions, committer_stop).await });
    tasks.spawn(Arc::clone(&node.local).run_flusher(stop()));
    tasks.spawn(Arc::clone(&node.local).run_reclaimer(stop()));
    tasks.spawn(Arc::clone(&node.local).preallocate_wal_segments(stop()));
    tasks.spawn_until_stop(Arc::clone(&node.local).encrypt_plaintext_data());
    tasks.spawn(Arc::clone(&attached.coordinator).run_deadline_timers(stop()));
    for driver in drivers {
        tasks.spawn(driver.run(stop()));
    }
    let topology = Arc::clone(&attached.topology);
    let live_peers = move || topology.load().up.iter().copied().collect();
    let clock = Arc::clone(&node.local.clock);
    tasks.spawn_until_stop(clock.run(Arc::clone(&attached.transport), live_peers));
    tasks.spawn_until_stop(Arc::clone(&node.local.admission.pacing).run());
    tasks.spawn_until_stop(Arc::clone(&attached.write_pacer).run());
    tasks.spawn_until_stop(Arc::clone(&node.dispatcher).run());
    tasks.spawn_until_stop(Arc::clone(&node.dispatcher).fetch_newer_system_states());
    tasks.spawn_until_stop(Arc::clone(&node.dispatcher).execute_broadcasts());
    tasks.spawn_until_stop(report_broadcast_gaps(Arc::clone(&node.dispatcher)));
    tasks.spawn_until_stop(upkeep::run(Arc::downgrade(&node.backups)));
    let auto_join = node.config.join == Trigger::Auto;
    tasks.spawn_until_stop(keep_node_registered(Arc::clone(&node.dispatcher), auto_join));
    tasks.spawn_until_stop(Arc::clone(&attached.members).run());
    tasks.spawn(Arc::clone(&attached.rollback_detector).run(stop()));
    tasks.spawn(Arc::clone(&attached.handoff).run(hint_completions, stop()));
    tasks.spawn_until_stop(Arc::clone(&attached.anti_entropy).run());
    let scrub_interval = node.config.anti_entropy.scrub_interval;
    tasks.spawn_until_stop(Arc::clone(&attached.anti_entropy).run_scrub(scrub_interval));
    tasks.spawn_until_stop(Arc::clone(&attached.verifier).run());
    tasks.spawn(Arc::clone(&attached.reaper).run(stop()));
    tasks.spawn_until_stop(tombstone_sweep::run(Arc::clone(&node.local)));
    let gateway = Arc::clone(&attached.groups.gateway);
    let max_journal_bytes = node.config.anti_entropy.max_journal_bytes;
    tasks.spawn_until_stop(feed_trim::run(Arc::clone(&node.local), gateway, max_journal_bytes));
    let ownership = Arc::clone(&attached.ownership);
    let groups = attached.groups.clone();
    tasks.spawn_until_stop(expiry_scan::run(ownership, groups));
    tasks.spawn_until_stop(transaction_recovery::run(Arc::clone(&attached.groups.client)));
    tasks.spawn_until_stop(Arc::clone(&attached.transfers).run());
    let rebalance = Rebalancer {
        ownership: Arc::clone(&attached.ownership),
        groups: attached.groups.clone(),
        members: Arc::clone(&attached.members),
        handoff: Arc::clone(&attached.handoff),
        clients: Arc::clone(&node.clients),
        config: Config::clone(&node.config),
    };
    tasks.spawn_until_stop(rebalance.run());
    let members = Arc::clone(&attached.members);
    let anti_entropy = Arc::clone(&attached.anti_entropy);
    tasks.spawn_until_stop(cleanup::run(Arc::clone(&attached.ownership), anti_entropy, members));
    let weak_node = Arc::downgrade(node);
    let completed = move || {
        if let Some(node) = weak_node.upgrade() {
            on_rebuild_finished(&node);
        }
    };
    tasks.spawn_until_stop(
        Arc::clone(&attached.refill).refill_partitions(node.config.salvage, completed),
    );
    let reports = Arc::clone(&node.reports);
    tasks.spawn_until_stop(wait_until_caught_up(Arc::clone(&node.dispatcher), reports));
    tasks.spawn_until_stop(track_distances(Arc::clone(&node.dispatcher)));
    tasks.spawn_until_stop(monitor_disk(Arc::clone(&node.dispatcher)));
    tasks.spawn_until_stop(run_load_gossip(Arc::clone(&node.dispatcher)));
    tasks.spawn_until_stop(run_scan::run(Arc::clone(&attached.ownership)));
    if let Some(tracer) = node.local.tracer.clone() {
        tasks.spawn(export_traces(tracer, Arc::clone(&attached.members), stop()));
    }
}

/// Records that this node has finished its refill, that is, copying its partitions back from
/// other replicas after data loss. The node then counts toward quorums again.
fn on_rebuild_finished(node: &Node) {
    let Some(attached) = node.dispatcher.attached.get() else { return };
    let health = &node.local.health;
    if let Err(error) =
        node.local.identity.update(|identity| identity.incomplete = health.withheld_partitions())
    {
        tracing::error!(
            %error,
            "cannot record that this node has finished copying its data from other replicas; it \
             will copy the data again after a restart"
        );
    }
    health.finish_rebuilding();
    attached.members.update_metadata(|metadata| metadata.complete = true);
    tracing::info!("refill complete; node now counts toward quorums");
}

/// Sends batches of trace spans to the trace collector until shutdown, and then sends one final
/// batch.
async fn export_traces(tracer: Arc<Tracer>, members: Arc<MembershipTracker>, mut stop: StopSignal) {
    let mut running = true;
    while running {
        running = stop.run_until_stopped(tracer.queue.wait_for_batch()).await.is_some();
        tracer.expire_open_spans();
        tracer.queue.send_batch(members.member_set()).await;
    }
}

/// Periodically recomputes the network distances to the other members.
async fn track_distances(dispatcher: Arc<Dispatcher>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let replica = &attached.ownership.replica;
    loop {
        let state = Arc::clone(&attached.topology.load().state);
        if let Some(local) = state.members().get(&attached.ownership.local_id) {
            let members = state.members().iter().map(|(id, entry)| (*id, location_of(entry)));
            let round_trip = |node| replica.clock.round_trip_to(node);
            let distances = Arc::new(Distances::new(location_of(local), members, round_trip));
            attached.coordinator.selector.lock().set_distances(&distances);
            attached.topology.set_distances(distances);
        }
        drop(state);
        replica.env.sleep_until(replica.env.now() + DISTANCE_INTERVAL).await;
    }
}

fn location_of(entry: &SystemMember) -> Location<'_> {
    Location { region: &entry.member.region, zone: &entry.member.zone }
}

/// Announces when the disk stalls, becomes full or recovers. Stalls are detected from the progress
/// of WAL commits.
async fn monitor_disk(dispatcher: Arc<Dispatcher>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let replica = &attached.ownership.replica;
    let mut detector = DiskStallDetector::default();
    let mut was_full = false;
    loop {
        replica.env.sleep_until(replica.env.now() + SAMPLE_INTERVAL).await;
        let is_stalled = detector.sample(replica.committer.commit_in_progress());
        if replica.health.set_disk_stalled(is_stalled) {
            attached.members.update_status(|status| status.disk_stalled = is_stalled);
        }
        let is_full = replica.health.is_disk_full();
        if std::mem::replace(&mut was_full, is_full) != is_full {
            attached.members.update_status(|status| status.disk_full = is_full);
        }
    }
}

/// Periodically updates the request rate that this node gossips.
async fn run_load_gossip(dispatcher: Arc<Dispatcher>) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let replica = &attached.ownership.replica;
    let mut served_before = 0;
    loop {
        let served = replica.metrics.requests.successful_get_put_delete_count();
        let load = (served - served_before) / LOAD_INTERVAL.as_secs();
        served_before = served;
        attached.members.update_metadata(|metadata| metadata.load_per_second = load);
        replica.env.sleep_until(replica.env.now() + LOAD_INTERVAL).await;
    }
}

/// Watches the system state and keeps this node registered in it.
///
/// Each new state is passed to the node's components. The node registers with the system group
/// whenever its member entry is missing or out of date, which happens on first join, after a
/// restart with different addresses, and after the node has lost its Raft state. `auto_join`
/// specifies whether the node is added to the ring automatically.
async fn keep_node_registered(dispatcher: Arc<Dispatcher>, auto_join: bool) {
    let Some(attached) = dispatcher.attached.get() else { return };
    let mut system_states = attached.groups.gateway.subscribe_to_system_state();
    loop {
        let state = system_states.borrow_and_update().clone();
        if let Some(state) = &state {
            attached.members.on_system_state(state);
            attached.transfers.copier.wake();
            // If the new state removed a node, the hints stored for it must be redirected to the
            // new owners of their keys. Wake the hinted handoff task to do that.
            attached.handoff.wakeup.notify_one();
        }
        let member = attached.members.local_member();
        let node = attached.ownership.local_id;
        let registered =
            state.as_ref().is_some_and(|state| is_registration_up_to_date(state, node, &member));
        if registered {
            attached.ownership.replica.health.clear_registration_rejection();
        }
        let register = propose_registration(
            attached,
            SystemCommand::RegisterMember { node, member, auto_join },
        );
        tokio::select! { biased;
            changed = system_states.changed() => if changed.is_err() { return },
            () = register, if !registered => {}
        }
    }
}

/// Proposes this node's registration to the system group, and then sleeps so that the caller's
/// retries are spaced out.
async fn propose_registration(attached: &ClusterComponents, command: SystemCommand) {
    let mut delay = RETRY_INTERVAL;
    match attached.groups.system.propose(command, SYSTEM_PROPOSAL_TIMEOUT).await {
        Ok(SystemReply::MemberRegistered { system_replica, .. }) => {
            attached.groups.gateway.push_event(DriverEvent::StartSystemReplica(system_replica));
            // The leader sends only a few snapshots at a time, so nodes that join together wait in
            // line. Every node must apply each repeated registration, which would slow the line.
            let live_nodes = u32::try_from(attached.members.alive_count()).unwrap_or(u32::MAX);
            delay = delay.max(STATE_WAIT_PER_NODE.saturating_mul(live_nodes));
        }
        Ok(other) => tracing::error!(
            ?other,
            "unexpected response from the system group to this node's registration; retrying"
        ),
        Err(RequestError::Rejected { reason }) => {
            if attached.ownership.replica.health.set_registration_rejection(&reason) {
                tracing::warn!(%reason,
                    "the cluster rejected this node's request to register as a member");
            }
        }
        Err(error) => tracing::debug!(%error, "failed to register with the system group; retrying"),
    }
    let env = &attached.ownership.replica.env;
    env.sleep_until(env.now() + delay).await;
}

/// Returns whether the system group has an up-to-date entry for this node.
fn is_registration_up_to_date(state: &SystemState, local_id: NodeId, member: &Member) -> bool {
    let entry = state.members().get(&local_id).map(|entry| &entry.member);
    entry.is_some_and(|entry| {
        entry.incarnation == member.incarnation && entry.revision >= member.revision
    })
}
