//! Operators' requests about the ring: plans, changes, and their progress.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use crate::node::context::status::{MoveView, PlanView, ShareView, StandingView, TransfersView};
use crate::node::raft::system::DECISION_TIMEOUT;
use crate::node::service::{Attached, Node};
use crate::overview::listed;
use crate::protocol::kv::RequestError;
use crate::protocol::membership::State;
use crate::protocol::ring::Move;
use crate::protocol::system::placing::Step;
use crate::protocol::system::state::{Standing, SystemState};
use crate::protocol::system::transfers::{Plan, Risk, plan, shares, under_way};
use crate::protocol::system::voters::moves_due;
use crate::protocol::system::{SystemCommand, SystemReply};
use crate::types::{Epoch, GroupId, NodeId};

/// Why a node that has just begun knows nothing of the ring.
const UNPLACED: &str = "the system group has not told it where partitions lie";

/// A change of the ring as an operator asks for it; nodes by id or name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RingChange {
    /// Members that take a place.
    pub join: Vec<String>,
    /// Members that give theirs up.
    pub leave: Vec<String>,
    /// Members that give theirs up to another.
    pub replace: Vec<(String, String)>,
    /// Members that are gone for good.
    pub remove: Vec<String>,
    /// Whether members are removed although writes may be lost, or while they are up.
    pub force: bool,
    /// The epoch that it was planned in; another one is refused.
    pub expected_epoch: Option<Epoch>,
}

impl Node {
    /// The plan of a ring change: the partitions that it would move.
    ///
    /// # Errors
    /// [`RequestError::Invalid`] for nodes that there are not; [`RequestError::Rejected`] when the
    /// change would be refused; [`RequestError::NotServing`] before the node has joined.
    pub fn plan_ring(&self, change: &RingChange) -> Result<PlanView, RequestError> {
        let attached = self.attached()?;
        let state = system_state(attached)?;
        let (_, planned) = planned(attached, &state, change)?;
        let sizes = self.sizes.by_keyspace().into_values();
        let bytes = sizes.map(|(partitions, size)| size.bytes / u64::from(partitions)).sum();
        Ok(plan_view(attached, &state, planned, bytes))
    }

    /// Has a change of the ring decided; the epoch of the ring with it.
    ///
    /// # Errors
    /// As [`Node::plan_ring`]; [`RequestError::Rejected`] also when members that are up, or that
    /// hold what nobody else may have, would be removed without force.
    pub async fn change_ring(&self, change: &RingChange) -> Result<Epoch, RequestError> {
        let attached = self.attached()?;
        let state = system_state(attached)?;
        let (commands, planned) = planned(attached, &state, change)?;
        if !change.force {
            check_unforced(attached, &commands, &planned)?;
        }
        let mut epoch = state.epoch();
        let began = self.local.env.now();
        for (decided, command) in commands.into_iter().enumerate() {
            epoch = match attached.groups.system.propose(command, DECISION_TIMEOUT).await {
                Ok(SystemReply::Reshaped { epoch } | SystemReply::Removed { epoch }) => epoch,
                Ok(_) => epoch,
                Err(error) if decided == 0 => return Err(error),
                // A part of the change holds already: nobody must hear that nothing was done.
                Err(_) => {
                    let waited_ms = self.local.env.now().since(began).as_millis() as u64;
                    return Err(RequestError::OutcomeUnknown { group: GroupId::SYSTEM, waited_ms });
                }
            };
        }
        // Whoever asks this node then how far the change is sees it.
        let until = self.local.env.now() + DECISION_TIMEOUT;
        self.hear(attached, until, |state| (state.epoch() >= epoch).then_some(())).await;
        Ok(epoch)
    }

    /// A node that has just joined is ready once its place on the ring is filled, so that it is not
    /// sent more work than it can share. It is asked only until that is so for the first time.
    pub(crate) fn waits_for_partitions(&self, attached: &Attached) -> Option<String> {
        let Some(state) = attached.groups.gateway.system() else {
            return Some(UNPLACED.to_owned());
        };
        let own = self.local.identity.node_id();
        let known = state.members().get(&own);
        if known.is_none() && attached.joins.load(Ordering::Relaxed) {
            return Some("it asks to become a member".to_owned());
        }
        let takes_place = known.is_some_and(|own| own.standing == Standing::Active);
        let waits = takes_place && !state.placing().is_settled();
        if waits && attached.joins.load(Ordering::Relaxed) {
            let left = state.placing().unsettled(state.partitions());
            let ways = format!("it is joining, and {left} partitions are still moving");
            return Some(ways + &absent(attached));
        }
        attached.joins.store(false, Ordering::Relaxed);
        None
    }

    /// How far the partitions are on their way, as far as this node has heard.
    ///
    /// # Errors
    /// [`RequestError::NotServing`] before the node has joined.
    pub fn transfers(&self) -> Result<TransfersView, RequestError> {
        let attached = self.attached()?;
        let state = system_state(attached)?;
        let moves = under_way(&state).into_iter().map(|(change, moving)| {
            let (step, waiting) = match &moving.step {
                Step::Copying { waiting } => ("copying", waiting.iter().copied().collect()),
                Step::Serving { .. } => ("serving", Vec::new()),
            };
            move_view(change, step, waiting)
        });
        let members = state.members().iter();
        Ok(TransfersView {
            epoch: state.epoch(),
            settled: state.placing().is_settled(),
            partitions: state.partitions(),
            unmoved: state.placing().unmoved(state.partitions()).count(),
            moves: moves.collect(),
            groups: groups_on_their_way(&state),
            members: members
                .filter(|(_, known)| known.standing != Standing::Active)
                .map(|(node, known)| StandingView {
                    node_id: *node,
                    name: known.member.name.clone(),
                    standing: known.standing.name(),
                    holds: match state.needs(*node) {
                        Some(needed) => needed,
                        None if known.standing != Standing::Leaving => String::new(),
                        None => farewell(attached, state.epoch()),
                    },
                })
                .collect(),
            bytes_taken_over: self.local.metrics.transfer_bytes.get(),
        })
    }
}

/// The members that are down: partitions that come from one wait for it.
fn absent(attached: &Attached) -> String {
    let set = attached.members.set();
    let down = set.iter().filter(|(node, _)| attached.members.state(*node) != State::Up);
    let names: Vec<String> = down.map(|(_, member)| member.name.clone()).collect();
    match names.is_empty() {
        true => String::new(),
        false => format!("; some may wait until {} can be reached, or removed", listed(&names)),
    }
}

/// Why a member that nothing lies on has not gone yet.
fn farewell(attached: &Attached, epoch: Epoch) -> String {
    let set = attached.members.set();
    let name = |node| set.get(node).map_or_else(|| node.to_string(), |it| it.name.clone());
    let reports = attached.members.reports();
    let unheard = reports.into_iter().filter(|(_, it)| it.up && it.epoch < epoch);
    let unheard: Vec<String> = unheard.map(|(node, _)| name(node)).collect();
    match unheard.is_empty() {
        true => "hints to deliver, a vote of the system group, or requests under way".to_owned(),
        false => format!("{} may not have heard that nothing lies on it", unheard.join(", ")),
    }
}

/// Groups that are to be placed elsewhere, or have not followed where they were placed.
fn groups_on_their_way(state: &SystemState) -> usize {
    let due: BTreeSet<GroupId> = moves_due(state).into_iter().map(|due| due.group).collect();
    let groups = state.groups().iter();
    groups.filter(|(id, placement)| !placement.is_followed() || due.contains(*id)).count()
}

fn system_state(attached: &Attached) -> Result<std::sync::Arc<SystemState>, RequestError> {
    attached.groups.gateway.system().ok_or_else(|| RequestError::not_serving(UNPLACED))
}

/// Commands for the system group that make up a change. Changes of places come before removals, so
/// that a dead node's partitions go to their final owners at once.
fn commands(attached: &Attached, change: &RingChange) -> Result<Vec<SystemCommand>, RequestError> {
    let find = |field, node: &String| attached.members.find(field, node);
    let all = |field, nodes: &[String]| -> Result<BTreeSet<NodeId>, RequestError> {
        nodes.iter().map(|node| find(field, node)).collect()
    };
    let replace: Result<BTreeMap<NodeId, NodeId>, RequestError> = (change.replace.iter())
        .map(|(old, new)| Ok((find("replace", old)?, find("replace", new)?)))
        .collect();
    let join = all("join", &change.join)?;
    let leave = all("leave", &change.leave)?;
    let replace = replace?;
    let expected_epoch = change.expected_epoch;
    let mut commands = Vec::new();
    if !(join.is_empty() && leave.is_empty() && replace.is_empty()) {
        commands.push(SystemCommand::Reshape { join, leave, replace, expected_epoch });
    }
    for node in all("remove", &change.remove)? {
        commands.push(SystemCommand::Remove { node, expected_epoch: None });
    }
    Ok(commands)
}

/// Plans a change: the commands that it takes, and the partitions that they would move.
fn planned(
    attached: &Attached,
    state: &SystemState,
    change: &RingChange,
) -> Result<(Vec<SystemCommand>, Plan), RequestError> {
    let commands = commands(attached, change)?;
    let planned = plan(state, &commands, &attached.topology.load().up);
    let planned = planned.map_err(|it| RequestError::Rejected { reason: it.to_string() })?;
    Ok((commands, planned))
}

/// Refuses to remove members that are up, or that hold what nobody else may have, and to have a
/// node leave that is down: it has to hand over its rows first.
fn check_unforced(
    attached: &Attached,
    commands: &[SystemCommand],
    planned: &Plan,
) -> Result<(), RequestError> {
    let mut leaving = Vec::new();
    let mut removed = Vec::new();
    for command in commands {
        match command {
            SystemCommand::Reshape { leave, .. } => leaving.extend(leave.iter().copied()),
            SystemCommand::Remove { node, .. } => removed.push(*node),
            _ => {}
        }
    }
    let state = |node: &NodeId| attached.members.state(*node);
    if let Some(node) = removed.iter().copied().find(|node| state(node) == State::Up) {
        let problem = format!("node {node} is up; have it leave, or stop it first");
        return Err(RequestError::invalid("remove", problem));
    }
    if !removed.is_empty() && !planned.at_risk.is_empty() {
        let risks: Vec<String> = planned.at_risk.iter().map(risk_text).collect();
        let risks = risks.join("; ");
        let reason = format!("acknowledged writes may be lost: {risks}; --force accepts that");
        return Err(RequestError::Rejected { reason });
    }
    match leaving.into_iter().find(|node| state(node) == State::Down) {
        None => Ok(()),
        Some(node) => Err(RequestError::Rejected {
            reason: format!(
                "node {node} is down and cannot hand over what it holds: start it, or, if it is \
                 gone for good: coterie cluster remove {node}"
            ),
        }),
    }
}

fn risk_text(risk: &Risk) -> String {
    let Risk { keyspace, thinned, lost, leaderless } = risk;
    if *leaderless > 0 {
        return format!(
            "keyspace {keyspace}: {leaderless} partitions have no majority of replicas left, and \
             may not be read or written again before `coterie raft recover`"
        );
    }
    format!(
        "keyspace {keyspace}: {lost} partitions have no owner left, {thinned} have fewer than a \
         write quorum can do without"
    )
}

fn plan_view(
    attached: &Attached,
    state: &SystemState,
    planned: Plan,
    partition_bytes: u64,
) -> PlanView {
    let set = attached.members.set();
    let name = |node: NodeId| set.get(node).map(|member| member.name.clone()).unwrap_or_default();
    let share = |(node, (gains, loses)): (NodeId, (usize, usize))| ShareView {
        node_id: node,
        name: name(node),
        gains,
        loses,
    };
    let copies: usize = planned.moves.iter().map(|it| it.gained.len()).sum();
    PlanView {
        epoch: state.epoch(),
        partitions: planned.moves.len(),
        copies,
        bytes_estimated: partition_bytes.saturating_mul(copies as u64),
        groups: planned.groups,
        shares: shares(&planned.moves).into_iter().map(share).collect(),
        at_risk: planned.at_risk.iter().map(risk_text).collect(),
        moves: (planned.moves.into_iter()).map(|it| move_view(it, "planned", Vec::new())).collect(),
    }
}

fn move_view(it: Move, step: &'static str, waiting: Vec<NodeId>) -> MoveView {
    MoveView { partition: it.partition, to: it.gained, from: it.lost, step, waiting }
}
