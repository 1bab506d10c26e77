//! Ring administration: plans and applies membership changes, and reports their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use coterie_core::cluster::membership::liveness::Liveness;
use coterie_core::cluster::system::outage_planning::{
    MIN_OUTAGE, RegionBypass, describe_blocked_moves, describe_pending_handovers,
};
use coterie_core::cluster::system::partition_map::MovePhase;
use coterie_core::cluster::system::ring_change_plan::{
    DataLossRisk, RingChangePlan, partitions_gained_and_lost_per_node, plan_ring_change,
    plan_ring_change_with_losses,
};
use coterie_core::cluster::system::shortage::{ReplicaShortage, reject_shortages};
use coterie_core::cluster::system::state::{RingState, SystemState};
use coterie_core::cluster::system::transfers::moves_in_progress;
use coterie_core::cluster::system::{SystemCommand, SystemReply};
use coterie_core::kv::RequestError;
use coterie_core::ring::OwnerChange;
use coterie_core::types::{Epoch, NodeId, ROW_OVERHEAD_BYTES};
use coterie_proto::states::TransferPhase;
use coterie_proto::v1::{
    KeyspaceReport, MemberRingState, PartitionMove, RingChange, RingPlan, RingShare,
    TransfersResponse,
};
use futures_util::FutureExt;

use crate::dispatcher::ClusterComponents;
use crate::quorum::rebalance::is_ca_key_only_on_leaving_members;
use crate::replica::LocalNode;
use crate::service::cluster::{ClusterService, NO_PLACEMENT_REASON};
use crate::service::intact_replicas::IntactReplicas;
use crate::service::report::ReportService;
use crate::system::client::{SYSTEM_PROPOSAL_TIMEOUT, to_request_error};

/// Plans and applies changes of the ring, and reports their progress.
pub struct RingService {
    pub(super) local: Arc<LocalNode>,
    pub(super) cluster: Arc<ClusterService>,
    pub(super) reports: Arc<ReportService>,
}

impl RingService {
    /// Returns the replicas that are known to have their data, if `change` removes a node. Only a
    /// removal gives up data. Any other change waits until the data has been copied.
    async fn survey_intact_replicas(&self, change: &RingChange) -> Option<IntactReplicas> {
        if change.remove.is_empty() {
            return None;
        }
        Some(self.reports.survey_intact_replicas(self.cluster.attached()?).boxed().await)
    }

    /// Describes the risk if `commands` remove a node that may have the last copy of the CA key.
    fn describe_ca_key_risk(
        &self,
        state: &SystemState,
        commands: &[SystemCommand],
    ) -> Option<String> {
        let removed = BTreeSet::from_iter(commands.iter().filter_map(|command| match command {
            SystemCommand::Remove { node, .. } => Some(*node),
            _ => None,
        }));
        let ca_state = state.access().ca_state();
        // A request for a rotation erases the record of the nodes that received the key.
        let may_have_key = |node: &NodeId| {
            ca_state.is_rotation_requested() || ca_state.key_holders().contains(node)
        };
        let is_at_risk = removed.iter().any(may_have_key)
            && self.reports.enrollment.is_ca_lost_without(&removed);
        let risk = "no other running member has the CA key, without which no node can join; if \
                    possible, run the node until another member has fetched the key";
        is_at_risk.then(|| risk.to_owned())
    }

    /// Computes which partitions a ring change would move, without applying it. `reported` has the
    /// sizes of the keyspaces from the cluster overview.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for an unknown node, [`RequestError::Rejected`] if the change is
    /// not allowed, and [`RequestError::NotServing`] before the node has joined.
    pub async fn plan_ring_change(
        &self,
        change: &RingChange,
        reported: &[KeyspaceReport],
    ) -> Result<RingPlan, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let intact = self.survey_intact_replicas(change).await;
        let intact = intact.as_ref();
        let state = system_state(attached)?;
        let (commands, planned) = plan_commands_and_moves(attached, &state, change, intact)?;
        let local_sizes = match planned.copies.is_empty() {
            true => BTreeMap::new(),
            false => self.reports.sizes.measure_now(&attached.ownership).await,
        };
        let mut bytes = 0;
        for keyspace in state.keyspaces() {
            let Some(&copies) = planned.copies.get(&keyspace.id) else { continue };
            // This node's figures are current, but it may store little or none of the keyspace.
            let local = local_sizes.get(&keyspace.id).map(|(partitions, size)| {
                bytes_per_partition(size.bytes, size.keys + size.tombstones, *partitions)
            });
            let report = reported.iter().find(|report| report.name == keyspace.name);
            let remote =
                report.map(|it| bytes_per_partition(it.data_bytes, it.key_count, it.partitions));
            bytes += local.max(remote).unwrap_or(0) * copies as u64;
        }
        let uncounted = describe_uncounted_nodes(attached, &planned, intact);
        let mut plan = to_ring_plan(attached, &state, planned, bytes);
        plan.at_risk.extend(uncounted);
        plan.at_risk.extend(self.describe_ca_key_risk(&state, &commands));
        plan.at_risk.extend(plan_bypass(attached, &state, &commands)?.map(|it| it.to_string()));
        Ok(plan)
    }

    /// Commits a ring change and returns the resulting ring epoch.
    ///
    /// # Errors
    /// Same as [`Self::plan_ring_change`]. Without `force`, also fails if a member to remove is up
    /// or may hold the only copy of acknowledged writes, or if too few nodes would remain and
    /// `allow_fewer_replicas` is not set.
    pub async fn change_ring(&self, change: &RingChange) -> Result<Epoch, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let intact = if change.force { None } else { self.survey_intact_replicas(change).await };
        let intact = intact.as_ref();
        let state = system_state(attached)?;
        let forced = RingChange { force: true, ..change.clone() };
        let (forced_commands, planned) =
            plan_commands_and_moves(attached, &state, &forced, intact)?;
        let bypass = plan_bypass(attached, &state, &forced_commands)?;
        let mut commands = ring_change_commands(attached, change)?;
        if change.force {
            commands.extend(bypass.map(RegionBypass::into_command));
        } else {
            check_liveness_of_departing_members(attached, &commands)?;
            let mut risks = describe_removal_risks(attached, &state, &commands, &planned);
            risks.extend(describe_uncounted_nodes(attached, &planned, intact));
            risks.extend(self.describe_ca_key_risk(&state, &commands));
            risks.extend(bypass.filter(|it| it.is_caused_by_change).map(|it| it.to_string()));
            // The system group checks each command for shortages too, but a change must not be
            // applied in part.
            reject_consequences(risks, &planned.shortages, change.allow_fewer_replicas)?;
        }
        let mut epoch = state.epoch();
        let started = self.local.env.now();
        for (committed, command) in commands.into_iter().enumerate() {
            let command = command.forced_if(change.force || change.allow_fewer_replicas);
            epoch = match attached.groups.system.propose(command, SYSTEM_PROPOSAL_TIMEOUT).await {
                Ok(SystemReply::RingChanged { epoch } | SystemReply::Removed { epoch }) => epoch,
                Ok(_) => epoch,
                Err(error) if committed == 0 => return Err(error),
                // An earlier command of this change is already committed. Report an unknown outcome
                // instead of this command's error, because that error could suggest that nothing
                // has changed.
                Err(_) => return Err(self.cluster.unknown_outcome_error(started)),
            };
        }
        // Wait until the change is applied locally, so that a progress query to this node sees it.
        let deadline = self.local.env.now() + SYSTEM_PROPOSAL_TIMEOUT;
        self.cluster
            .wait_for_system_state(attached, deadline, |state| {
                (state.epoch() >= epoch).then_some(())
            })
            .await;
        Ok(epoch)
    }

    /// Checks whether a change of a keyspace's replicas depends on a region that is down. If it
    /// does and `force` is set, returns the bypass to pass to [`Self::commit_bypass`].
    ///
    /// # Errors
    /// [`RequestError::Rejected`] if the change needs `force` or moves replicas into such a region,
    /// and [`RequestError::NotServing`] before the node has joined. While a region is down, also
    /// fails if the system group would reject the change in its current state.
    pub fn bypass_for_keyspace_change(
        &self,
        command: &SystemCommand,
        force: bool,
    ) -> Result<Option<RegionBypass>, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let state = system_state(attached)?;
        let bypass = plan_bypass(attached, &state, std::slice::from_ref(command))?;
        let Some(bypass) = bypass.filter(|it| it.is_caused_by_change) else { return Ok(None) };
        if bypass.moves_into_regions {
            let regions = Vec::from_iter(bypass.regions).join(", ");
            let reason = format!(
                "the change would move replicas to a region that is unreachable ({regions}), and \
                 these transfers would block all others; wait until it returns"
            );
            return Err(RequestError::Rejected { reason });
        }
        match force {
            true => Ok(Some(bypass)),
            false => Err(RequestError::Rejected { reason: bypass.to_string() }),
        }
    }

    /// Commits the bypass for a change of a keyspace, after that change.
    ///
    /// # Errors
    /// [`RequestError::OutcomeUnknown`], because any other error could suggest that the keyspace is
    /// unchanged.
    pub async fn commit_bypass(&self, bypass: RegionBypass) -> Result<(), RequestError> {
        let started = self.local.env.now();
        let is_applied = |reply: &SystemReply, state: &SystemState| {
            matches!(reply, SystemReply::RingChanged { epoch } if state.epoch() >= *epoch)
                .then_some(())
        };
        let command = bypass.into_command();
        let applied = self.cluster.propose_and_wait_until_applied(command, None, is_applied).await;
        applied.map_err(|_| self.cluster.unknown_outcome_error(started))
    }

    /// Returns the progress of partition transfers according to the local system state.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined.
    pub fn transfer_progress(&self) -> Result<TransfersResponse, RequestError> {
        let attached = self.cluster.require_cluster_components()?;
        let state = system_state(attached)?;
        let moves = moves_in_progress(&state).into_iter().map(|(change, moving)| {
            let (phase, waiting) = match &moving.phase {
                MovePhase::Copying { waiting } => {
                    (TransferPhase::Copying, waiting.iter().copied().collect())
                }
                MovePhase::Serving { .. } => (TransferPhase::Serving, Vec::new()),
            };
            to_partition_move(change, phase, waiting)
        });
        let members = state.members().iter();
        Ok(TransfersResponse {
            epoch: state.epoch().0,
            settled: state.partition_map().is_idle(),
            partitions: state.partitions(),
            pending: state.partition_map().partitions_awaiting_move(state.partitions()).count()
                as u32,
            moves: moves.collect(),
            group_count: state.moving_group_count() as u32,
            members: members
                .filter(|(_, record)| record.ring_state != RingState::Active)
                .map(|(node, record)| MemberRingState {
                    node_id: node.to_string(),
                    name: record.member.name.clone(),
                    ring_state: record.ring_state.name().to_owned(),
                    holds: match state.reason_cannot_retire(*node) {
                        Some(needed) => needed,
                        None if record.ring_state != RingState::Leaving => String::new(),
                        None if is_ca_key_only_on_leaving_members(&attached.members, &state) => {
                            "waiting for a remaining member to fetch the CA key".to_owned()
                        }
                        None => pending_leave_reason(attached, state.epoch()),
                    },
                })
                .collect(),
            bytes_received: self.local.metrics.transfer_bytes.get(),
            notes: (describe_outages(attached, &state).into_iter())
                .chain(describe_cut_links(attached))
                .collect(),
        })
    }
}

/// Returns the mean size of a transfer of one partition, given the totals of `partitions`.
fn bytes_per_partition(bytes: u64, rows: u64, partitions: u32) -> u64 {
    (bytes + rows * ROW_OVERHEAD_BYTES as u64) / u64::from(partitions.max(1))
}

/// Returns the regions that must be bypassed to complete all moves after `commands`.
///
/// Fails if a region is down and a command is not valid in `state`. The system group could still
/// accept the command in a later state, and it would then have escaped this check.
fn plan_bypass(
    attached: &ClusterComponents,
    state: &SystemState,
    commands: &[SystemCommand],
) -> Result<Option<RegionBypass>, RequestError> {
    // A node that has just started has not seen the other members yet, even if they are up.
    let may_be_up = |node: &NodeId| {
        let downtime = attached.members.downtime_of(*node);
        attached.members.liveness(*node) != Liveness::Down
            && downtime.is_none_or(|downtime| downtime < MIN_OUTAGE)
    };
    let up: BTreeSet<NodeId> = state.members().keys().copied().filter(may_be_up).collect();
    RegionBypass::plan(state, commands, &up).map_err(|rejection| to_request_error(rejection, state))
}

/// Rejects a change that has `risks`, which only `--force` accepts, or `shortages` that are not
/// allowed. The error lists all of them, and advises the narrowest flag that accepts them.
fn reject_consequences(
    mut risks: Vec<String>,
    shortages: &[ReplicaShortage],
    allows_shortages: bool,
) -> Result<(), RequestError> {
    let advice = match risks.is_empty() {
        true if allows_shortages || reject_shortages(shortages).is_ok() => return Ok(()),
        true => {
            "Add nodes first, choose fewer replicas, or use --allow-fewer-replicas to accept the \
             missing copies. --force accepts them too, but also skips the check for data loss"
        }
        false => "Use --force to accept all of these consequences",
    };
    if let Some((first, others)) = shortages.split_first() {
        let more = match others.len() {
            0 => String::new(),
            count => format!(" (and {count} more)"),
        };
        risks.push(format!("too few nodes: {first}{more}"));
    }
    Err(RequestError::Rejected { reason: format!("{}. {advice}", risks.join(". In addition, ")) })
}

/// Describes how unreachable regions affect the transfers.
fn describe_outages(attached: &ClusterComponents, state: &SystemState) -> Vec<String> {
    let outages = state.partition_map().outages();
    let mut notes = Vec::new();
    let is_waiting = |it: &RegionBypass| !it.regions.iter().all(|name| outages.is_bypassed(name));
    // A plan without commands cannot fail.
    if let Some(bypass) = plan_bypass(attached, state, &[]).unwrap_or_default().filter(is_waiting) {
        notes.push(format!("{bypass}. To proceed, run `coterie cluster transfers --force`"));
    }
    for region in outages.unreachable_regions() {
        notes.push(match outages.is_bypassed(region) {
            true => {
                format!(
                "transfers proceed without region {region} until it is reachable again; until it has \
                 handed over its rows, reads on either side may miss writes of the other"
            )
            }
            false => format!("region {region} keeps its partitions until it is reachable again"),
        });
    }
    notes.extend(describe_blocked_moves(state));
    notes.extend(describe_pending_handovers(state));
    notes
}

/// Names the sources of the copies in progress that are up, but that this node cannot reach. Gossip
/// passes through other nodes, so a cut link makes no node appear down.
fn describe_cut_links(attached: &ClusterComponents) -> Option<String> {
    let topology = attached.topology.load();
    let map = topology.state.partition_map();
    let mut sources = BTreeSet::<NodeId>::new();
    for (partition, _, moving) in map.active_moves() {
        if !matches!(moving.phase, MovePhase::Copying { .. }) {
            continue;
        }
        for (keyspace, placement) in topology.placements() {
            sources.extend(placement.ring_for_reads(partition).primaries(partition));
            sources.extend(map.outages().former_owners(keyspace, partition).into_iter().flatten());
        }
    }
    sources.retain(|node| topology.up.contains(node));
    let cut_links = attached.quorum.transfers.copier.describe_unreachable(sources)?;
    let name = topology.state.node_name(attached.ownership.local_id);
    Some(format!(
        "{name} {cut_links}, which gossip reports as up. Transfers that copy across a cut link \
         wait, even with --force. Repair the link. If it is the link to another region, you can \
         instead stop or isolate all nodes there, and then run `coterie cluster transfers --force`"
    ))
}

/// Returns the reason why a leaving member is still in the cluster although it no longer owns any
/// partitions.
fn pending_leave_reason(attached: &ClusterComponents, epoch: Epoch) -> String {
    let set = attached.members.member_set();
    let name = |node| set.get(node).map_or_else(|| node.to_string(), |member| member.name.clone());
    let reports = attached.members.member_reports();
    let lagging = reports.into_iter().filter(|(_, report)| report.up && report.epoch < epoch);
    let lagging: Vec<String> = lagging.map(|(node, _)| name(node)).collect();
    match lagging.is_empty() {
        true => "waiting for the leaving node to deliver its hints, give up its vote in the \
             system group, or finish requests in flight"
            .to_owned(),
        false => format!(
            "waiting for {} to learn that the leaving node no longer owns any partitions",
            lagging.join(", ")
        ),
    }
}

fn system_state(attached: &ClusterComponents) -> Result<Arc<SystemState>, RequestError> {
    let state = attached.groups.gateway.durable_system_state();
    state.ok_or_else(|| RequestError::not_serving(NO_PLACEMENT_REASON))
}

/// Translates a ring change into commands for the system group.
///
/// Joins, leaves and replacements share one command, which is followed by one command per removal.
/// If the removals came first, a removed node's partitions would be assigned to interim owners and
/// would then have to move again when the other changes are applied.
fn ring_change_commands(
    attached: &ClusterComponents,
    change: &RingChange,
) -> Result<Vec<SystemCommand>, RequestError> {
    let find = |field, node: &String| attached.members.find_member_id(field, node);
    let all = |field, nodes: &[String]| -> Result<BTreeSet<NodeId>, RequestError> {
        nodes.iter().map(|node| find(field, node)).collect()
    };
    let replace: Result<BTreeMap<NodeId, NodeId>, RequestError> = (change.replace.iter())
        .map(|pair| Ok((find("replace", &pair.old)?, find("replace", &pair.new)?)))
        .collect();
    let join = all("join", &change.join)?;
    let leave = all("leave", &change.leave)?;
    let replace = replace?;
    let expected_epoch = change.expected_epoch.map(Epoch);
    let mut commands = Vec::new();
    if !(join.is_empty() && leave.is_empty() && replace.is_empty()) {
        commands.push(SystemCommand::ChangeRing { join, leave, replace, expected_epoch });
    }
    for node in all("remove", &change.remove)? {
        // A node that is up can still transfer its shards, so not even `force` abandons them.
        let abandon_shards = change.force && attached.members.liveness(node) != Liveness::Up;
        commands.push(SystemCommand::Remove { node, expected_epoch: None, abandon_shards });
    }
    Ok(commands)
}

/// Returns the commands for a change, and the partition moves that they would cause. Without
/// `intact`, the risks assume that every node that is up has its data.
fn plan_commands_and_moves(
    attached: &ClusterComponents,
    state: &SystemState,
    change: &RingChange,
    intact: Option<&IntactReplicas>,
) -> Result<(Vec<SystemCommand>, RingChangePlan), RequestError> {
    let commands = ring_change_commands(attached, change)?;
    let topology = attached.topology.load();
    let planned = match intact {
        Some(intact) => {
            plan_ring_change_with_losses(state, &commands, &intact.nodes, &intact.losses)
        }
        None => plan_ring_change(state, &commands, &topology.up),
    };
    let mut planned = planned.map_err(|error| RequestError::Rejected {
        reason: topology.state.replace_node_ids_with_names(&error.to_string()),
    })?;
    if let Some(intact) = intact {
        let removed = commands.iter().filter_map(|command| match command {
            SystemCommand::Remove { node, .. } => Some(node),
            _ => None,
        });
        let lost = topology.members.difference(&topology.up).chain(removed).copied().collect();
        intact.add_shard_risks(state, &lost, &mut planned.at_risk);
    }
    Ok((commands, planned))
}

/// Explains the risks of a plan, if they may be due to nodes that are up but lack their data.
fn describe_uncounted_nodes(
    attached: &ClusterComponents,
    planned: &RingChangePlan,
    intact: Option<&IntactReplicas>,
) -> Option<String> {
    let topology = attached.topology.load();
    let intact = intact.filter(|_| !planned.at_risk.is_empty())?;
    intact.describe_uncounted_nodes(&topology.state, &topology.up)
}

/// Checks that no member is removed while it is up, and that none leaves while it is down, because
/// it must transfer its rows first.
fn check_liveness_of_departing_members(
    attached: &ClusterComponents,
    commands: &[SystemCommand],
) -> Result<(), RequestError> {
    let mut leaving = Vec::new();
    let mut removed = Vec::new();
    for command in commands {
        match command {
            SystemCommand::ChangeRing { leave, .. } => leaving.extend(leave.iter().copied()),
            SystemCommand::Remove { node, .. } => removed.push(*node),
            _ => {}
        }
    }
    let state = |node: &NodeId| attached.members.liveness(*node);
    let name = |node: NodeId| attached.topology.load().state.node_name(node);
    if let Some(node) = removed.iter().copied().find(|node| state(node) == Liveness::Up) {
        let problem = format!(
            "node {} is up; use `coterie cluster leave`, or stop the node before removing it",
            name(node)
        );
        return Err(RequestError::invalid_field("remove", problem));
    }
    match leaving.into_iter().find(|node| state(node) == Liveness::Down) {
        None => Ok(()),
        Some(node) => Err(RequestError::Rejected {
            reason: format!(
                "node {} is down and cannot transfer its data; start it, or run `coterie \
                 cluster remove {node}` if it is permanently lost",
                name(node)
            ),
        }),
    }
}

/// Describes the data that the removals among the unforced `commands` may lose. `planned` is the
/// effect of the same change with `--force`.
fn describe_removal_risks(
    attached: &ClusterComponents,
    state: &SystemState,
    commands: &[SystemCommand],
    planned: &RingChangePlan,
) -> Vec<String> {
    let mut risks = Vec::new();
    if !commands.iter().any(|command| matches!(command, SystemCommand::Remove { .. })) {
        return risks;
    }
    // Only a forced removal abandons a shard, so the unforced one is rejected if it would.
    if let Err(rejection) = plan_ring_change(state, commands, &attached.topology.load().up) {
        risks.push(state.replace_node_ids_with_names(&rejection.to_string()));
    }
    if !planned.at_risk.is_empty() {
        let keyspaces = Vec::from_iter(planned.at_risk.iter().map(describe_data_loss_risk));
        risks.push(format!("acknowledged writes may be lost: {}", keyspaces.join("; ")));
    }
    risks
}

fn describe_data_loss_risk(risk: &DataLossRisk) -> String {
    let DataLossRisk { keyspace, degraded, incomplete, lost, leaderless } = risk;
    if *leaderless > 0 {
        let shards = if *leaderless == 1 { "shard" } else { "shards" };
        return format!(
            "keyspace {keyspace}: {leaderless} {shards} would lose a majority of \
             replicas and may be unavailable until `coterie raft recover` is run"
        );
    }
    let partitions = if *lost == 1 { "partition" } else { "partitions" };
    let incomplete = match *incomplete {
        0 => String::new(),
        count => format!("{count} would keep only replicas that may lack any of their rows, "),
    };
    format!(
        "keyspace {keyspace}: {lost} {partitions} would lose all replicas, {incomplete}and \
         {degraded} would keep too few to guarantee a copy of every acknowledged write"
    )
}

fn to_ring_plan(
    attached: &ClusterComponents,
    state: &SystemState,
    planned: RingChangePlan,
    bytes_estimated: u64,
) -> RingPlan {
    let set = attached.members.member_set();
    let name = |node: NodeId| set.get(node).map(|member| member.name.clone()).unwrap_or_default();
    let share = |(node, (gains, loses)): (NodeId, (usize, usize))| RingShare {
        node_id: node.to_string(),
        name: name(node),
        gains: gains as u32,
        loses: loses as u32,
    };
    let copies: usize = planned.moves.iter().map(|planned_move| planned_move.gained.len()).sum();
    RingPlan {
        epoch: state.epoch().0,
        partitions: planned.moves.len() as u32,
        copies: copies as u32,
        bytes_estimated,
        group_count: planned.groups as u32,
        shares: partitions_gained_and_lost_per_node(&planned.moves)
            .into_iter()
            .map(share)
            .collect(),
        at_risk: planned.at_risk.iter().map(describe_data_loss_risk).collect(),
        shortages: planned.shortages.iter().map(ToString::to_string).collect(),
        moves: (planned.moves.into_iter())
            .map(|planned_move| to_partition_move(planned_move, TransferPhase::Planned, Vec::new()))
            .collect(),
    }
}

fn to_partition_move(
    partition_move: OwnerChange,
    phase: TransferPhase,
    waiting: Vec<NodeId>,
) -> PartitionMove {
    let ids = |nodes: &[NodeId]| nodes.iter().map(NodeId::to_string).collect();
    PartitionMove {
        partition: partition_move.partition.0.into(),
        new_owners: ids(&partition_move.gained),
        old_owners: ids(&partition_move.lost),
        phase: phase.into(),
        waiting_for: ids(&waiting),
    }
}
