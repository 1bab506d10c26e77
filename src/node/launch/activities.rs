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
use crate::context::pacing::BackgroundPacer;
use crate::context::progress::record_error;
use crate::context::tasks::StopSignal;
use crate::context::traces::Tracer;
use crate::context::workers::run_until_first_ends;
use crate::dispatcher::broadcast_gaps::report_broadcast_gaps;
use crate::dispatcher::{ClusterComponents, Dispatcher};
use crate::driver::RaftDriver;
use crate::launch::startup_wait::wait_until_caught_up;
use crate::quorum::anti_entropy::AntiEntropy;
use crate::quorum::rebalance::Rebalancer;
use crate::quorum::tombstone_gc::TombstoneGc;
use crate::quorum::{cleanup, list_warmup};
use crate::raft::client::GroupClient;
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

/// Starts the workers that both production nodes and simulated nodes run.
pub(super) fn spawn_background_tasks(node: &Arc<Node>, drivers: Vec<RaftDriver>) {
    let attached = node
        .dispatcher
        .attached
        .get()
        .expect("invariant: the node is attached to its cluster before background tasks start");
    spawn_storage_workers(node);
    let Node { workers, local, dispatcher, config, .. } = &**node;
    let coordinator = Arc::clone(&attached.quorum.coordinator);
    workers.spawn_graceful("request_deadlines", |stop| coordinator.run_deadline_timers(stop));
    for driver in drivers {
        workers.spawn_graceful("raft_driver", |stop| driver.run(stop));
    }
    let clock =
        (Arc::clone(&local.clock), Arc::clone(&attached.transport), Arc::clone(&attached.topology));
    workers.spawn_restartable("clock_readings", &clock, |(clock, transport, topology)| {
        clock.run(transport, move || topology.load().up.iter().copied().collect())
    });
    workers.spawn_restartable("throttling", &local.admission.pacing, BackgroundPacer::run);
    workers.spawn("write_pacing", Arc::clone(&attached.write_pacer).run());
    workers.spawn("deferred_requests", Arc::clone(dispatcher).run());
    workers.spawn_restartable("state_fetch", dispatcher, Dispatcher::fetch_newer_system_states);
    workers.spawn("broadcasts", Arc::clone(dispatcher).execute_broadcasts());
    workers.spawn("broadcast_gaps", report_broadcast_gaps(Arc::clone(dispatcher)));
    workers.spawn_restartable("trash", &Arc::downgrade(&node.backups), upkeep::run);
    let auto_join = config.join == Trigger::Auto;
    workers.spawn("registration", keep_node_registered(Arc::clone(dispatcher), auto_join));
    workers.spawn("membership", Arc::clone(&attached.members).run(node.tasks.stop_signal()));
    let rollback_detector = Arc::clone(&attached.rollback_detector);
    workers.spawn_graceful("rollback_detection", |stop| rollback_detector.run(stop));
    let completions: Arc<dyn CommitListener> = Arc::clone(dispatcher) as _;
    let handoff = Arc::clone(&attached.quorum.handoff);
    workers.spawn_graceful("hinted_handoff", |stop| handoff.run(completions, stop));
    let anti_entropy = &attached.quorum.anti_entropy;
    workers.spawn_restartable("anti_entropy_peers", anti_entropy, AntiEntropy::follow_ring);
    workers.spawn_restartable(
        "anti_entropy_cursors",
        anti_entropy,
        AntiEntropy::store_cursors_periodically,
    );
    let scrub_interval = config.anti_entropy.scrub_interval;
    workers
        .spawn_restartable("partition_scrub", anti_entropy, move |it| it.run_scrub(scrub_interval));
    workers.spawn("shard_verification", Arc::clone(&attached.shards.verifier).run());
    let reaper = &attached.quorum.reaper;
    node.tasks.spawn(run_until_first_ends([
        workers.supervise("reaping", Arc::clone(reaper).reap(node.tasks.stop_signal())),
        workers.supervise_restartable("loss_reports", reaper, TombstoneGc::report_losses),
    ]));
    workers.spawn("tombstone_sweep", tombstone_sweep::run(Arc::clone(local)));
    let groups = &attached.groups;
    let gateway = Arc::clone(&groups.gateway);
    let max_journal_bytes = config.anti_entropy.max_journal_bytes;
    workers.spawn("trimming", feed_trim::run(Arc::clone(local), gateway, max_journal_bytes));
    let ownership = &attached.ownership;
    workers.spawn("expiry_scan", expiry_scan::run(Arc::clone(ownership), groups.clone()));
    workers.spawn_restartable("transaction_recovery", &groups.client, transaction_recovery::run);
    workers.spawn("transfers", Arc::clone(&attached.quorum.transfers).run());
    let rebalance = Rebalancer {
        ownership: Arc::clone(ownership),
        groups: groups.clone(),
        members: Arc::clone(&attached.members),
        handoff: Arc::clone(&attached.quorum.handoff),
        clients: Arc::clone(&node.clients),
        config: Config::clone(config),
    };
    workers.spawn("rebalancing", rebalance.run());
    let members = Arc::clone(&attached.members);
    workers.spawn(
        "ring_cleanup",
        cleanup::run(Arc::clone(ownership), Arc::clone(anti_entropy), members),
    );
    let weak_node = Arc::downgrade(node);
    let completed = move || {
        if let Some(node) = weak_node.upgrade() {
            on_rebuild_finished(&node);
        }
    };
    let refill = Arc::clone(&attached.quorum.refill);
    workers.spawn("refill", refill.refill_partitions(config.salvage, completed));
    let reports = Arc::clone(&node.reports);
    workers.spawn("catch_up", wait_until_caught_up(Arc::clone(dispatcher), reports));
    workers.spawn_restartable("distances", dispatcher, track_distances);
    workers.spawn_restartable("peer_pings", &groups.client, detect_silent_peers);
    workers.spawn("disk_monitor", monitor_disk(Arc::clone(dispatcher)));
    workers.spawn_restartable("load_gossip", dispatcher, run_load_gossip);
    workers.spawn("list_warmup", list_warmup::run(Arc::clone(ownership)));
    if let Some(tracer) = local.tracer.clone() {
        let members = Arc::clone(&attached.members);
        workers.spawn_graceful("trace_export", |stop| export_traces(tracer, members, stop));
    }
}

fn spawn_storage_workers(node: &Node) {
    let workers = &node.workers;
    let local = || Arc::clone(&node.local);
    let completions: Arc<dyn CommitListener> = Arc::clone(&node.dispatcher) as _;
    let committer = Arc::clone(&node.local.committer);
    workers.spawn_graceful("committer", |stop| committer.run(completions, stop));
    workers.spawn_graceful("flusher", |stop| local().run_flusher(stop));
    workers.spawn_graceful("reclaimer", |stop| local().run_reclaimer(stop));
    workers.spawn_graceful("wal_preallocation", |stop| local().preallocate_wal_segments(stop));
    workers.spawn("initial_encryption", local().encrypt_plaintext_data());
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
            attached.quorum.coordinator.selector.lock().set_distances(&distances);
            attached.topology.set_distances(distances);
        }
        drop(state);
        replica.env.sleep_until(replica.env.now() + DISTANCE_INTERVAL).await;
    }
}

fn location_of(entry: &SystemMember) -> Location<'_> {
    Location { region: &entry.member.region, zone: &entry.member.zone }
}

/// Pings the peers that are slow to respond, and reports the failed ones to the Raft drivers.
async fn detect_silent_peers(client: Arc<GroupClient>) {
    let on_suspected = |node| {
        tracing::info!(%node, "peer has stopped responding; its Raft groups may elect new leaders");
        client.gateway.on_suspected(node);
    };
    client.calls.silence.run(|| client.topology.distances(), on_suspected).await;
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
            attached.quorum.transfers.copier.wake();
            // If the new state removed a node, the hints stored for it must be redirected to the
            // new owners of their keys. Wake the hinted handoff task to do that.
            attached.quorum.handoff.wakeup.notify_one();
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
            record_error(&reason);
            if attached.ownership.replica.health.set_registration_rejection(&reason) {
                tracing::warn!(%reason,
                    "the cluster rejected this node's request to register as a member");
            }
        }
        Err(error) => record_error(error),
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
