//! Housekeeping, every half second, for work that nothing announces: snapshots to push, memberships
//! that do not follow their placement yet, leaders that sit where they should not.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use crate::node::peers::pending::Owner;
use crate::node::raft::driver::Driver;
use crate::node::raft::gateway::Event;
use crate::node::raft::group::{Beginning, Group};
use crate::node::raft::machine::GroupMachine;
use crate::node::raft::open;
use crate::node::raft::waiting::Asker;
use crate::node::replica::group_rows::{GroupError, applied};
use crate::protocol::group::command::{Action, Command, Operation, Step};
use crate::protocol::group::ends::End;
use crate::protocol::message::{Ask, Class, Forward, Message, SnapshotRefusal, SnapshotReply};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::membership::{Membership, Target};
use crate::protocol::system::placement::Placement;
use crate::protocol::system::voters::{Move, choose_voters, moves_due};
use crate::protocol::system::{SystemCommand, SystemRequest, SystemState};
use crate::storage::wal::{GroupRecord, LogRecord};
use crate::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Timestamp};

/// A learner that lacks no more than this many entries may become a voter.
const CATCH_UP_ENTRIES_MAX: u64 = 64;

/// Groups that are ordered to move in one round, and commands of upkeep proposed in one.
const MOVES_MAX: usize = 16;

/// How long the system group may take to take an order.
const ORDER_TIME: Duration = Duration::from_secs(2);

/// How long a session may be unused: an hour.
const SESSION_IDLE: Timestamp = Timestamp::from_wall_ms(3600 * 1000);

impl Driver {
    pub(super) fn keep_house(&mut self) {
        self.push_snapshots();
        self.end_copies();
        self.replace_damaged();
        self.want_snapshots();
        let Some(state) = self.newest_system() else {
            self.hand_on_what_cannot_serve();
            return self.take_census();
        };
        self.recover_groups(&state);
        self.follow_placements(&state);
        self.hand_on_what_cannot_serve();
        self.balance_leaders(&state);
        self.order_moves(&state);
        self.tell_followed(&state);
        self.drop_strangers(&state);
        self.propose_upkeep(&state);
        self.end_values();
        self.drop_keyspaces(&state);
        self.take_census();
    }

    /// Takes note of what the system group has decided, and hosts what it wants hosted here. It is
    /// shown once it is durable: what this node has promised by a ring, it must know after a crash.
    pub(super) fn note_system(&mut self) {
        let Some(state) = self.host.system_state() else { return };
        if self.newest_system().is_some_and(|before| Arc::ptr_eq(&before, state)) {
            return;
        }
        let state = Arc::clone(state);
        // Its keyspaces are made before anyone is told of them.
        self.follow_state(&state);
        self.decided = Some(state);
    }

    /// The state that the system group has decided, as far as this node has applied it. The driver
    /// itself goes by this state, as it hosts replicas by it.
    pub(super) fn newest_system(&self) -> Option<Arc<SystemState>> {
        self.decided.clone().or_else(|| self.gateway.system())
    }

    /// Shows what the system group had decided when the batch that is durable now was taken.
    pub(super) fn publish_system(&mut self) {
        let Some(state) = self.in_batch.take() else { return };
        if self.decided.as_ref().is_some_and(|decided| Arc::ptr_eq(decided, &state)) {
            self.decided = None;
        }
        self.gateway.show_system(state);
    }

    /// Hosts the replicas of this driver's groups that a state gives this node, and no others.
    pub(crate) fn follow_state(&mut self, state: &SystemState) {
        if self.drives(GroupId::SYSTEM) {
            self.make_keyspaces(state);
        }
        let own = self.seams.own;
        let life = self.seams.incarnation;
        for (group, placement) in state.groups() {
            // A replica that was replaced goes on until its group has let it go: it may be needed
            // for the very majority that decides so. A survivor's begins when the former one has
            // applied all that it holds.
            if let Some(wanted) = state.own_replica(*group, own, life)
                && placement.survivor != Some(wanted)
                && self.drives(*group)
            {
                self.begin(*group, wanted, &placement.founders);
            }
        }
    }

    /// Makes the keyspaces of a state, with their limits.
    fn make_keyspaces(&self, state: &SystemState) {
        self.seams.local.meters.follow(state);
        self.seams.local.metrics.requests.label_keyspaces(state.keyspaces().map(|it| &*it.name));
        for keyspace in state.keyspaces() {
            if let Err(error) = self.seams.local.store.create_keyspace(keyspace.id) {
                self.seams.local.health.fail(format!("a keyspace cannot be made: {error}"));
            }
        }
    }

    /// Begins a replica that has no memory yet, unless it is hosted already or has stopped.
    pub(super) fn begin(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        founders: &BTreeMap<ReplicaId, NodeId>,
    ) {
        if self.host.replica(group) == Some(replica) || self.host.is_stopped(group) {
            return;
        }
        if let Some(beginning) = self.successor(group, replica, founders) {
            self.host.write(vec![open::start_record(&beginning)]);
            self.host.host(beginning);
        }
    }

    /// The start of a replica that takes the place of any other of its group here, and takes over
    /// what the other had applied: the table holds that already, and what is committed is the same
    /// for every replica. `None` if it cannot begin.
    pub(super) fn successor(
        &mut self,
        group: GroupId,
        replica: ReplicaId,
        founders: &BTreeMap<ReplicaId, NodeId>,
    ) -> Option<Beginning> {
        let begun = match self.let_go(group) {
            Some(before) => Ok(before.succeeded_by(replica)),
            None => {
                let founders = Some(founders).filter(|all| all.contains_key(&replica));
                let founders = Membership::founding(founders.cloned().unwrap_or_default());
                open::new_group(group, replica, founders, &self.seams.local.store)
            }
        };
        let log = |error: &GroupError| tracing::error!(%group, %error, "a replica cannot begin");
        begun.inspect_err(log).ok()
    }

    /// Ceases to host a group, for good.
    fn let_go(&mut self, id: GroupId) -> Option<Group> {
        let (group, answers) = self.host.drop_group(id)?;
        self.answer(answers);
        let removed = GroupRecord::removed(id, group.replica);
        self.host.write(vec![LogRecord::Group(removed)]);
        Some(group)
    }

    /// Replicas whose table is of no single moment ask their leader for a snapshot, and for another
    /// once the sender of one has fallen silent.
    fn want_snapshots(&mut self) {
        let now = self.host.now;
        for group in self.host.groups.values_mut() {
            group.incoming.take_if(|incoming| !group.sealed && incoming.is_abandoned(now));
            if !group.installing || group.incoming.is_some() {
                continue;
            }
            let Some(leader) = group.raft.leader() else { continue };
            let Some(node) = group.node_of(leader) else { continue };
            let reply = SnapshotReply {
                group: group.id,
                to: leader,
                from: group.replica,
                transfer: 0,
                next: 0,
                outcome: Err(SnapshotRefusal::Wanted),
            };
            // It is asked for again in the next round.
            let _lost =
                self.seams.transport.send(node, Class::Transfer, Message::SnapshotReply(reply));
        }
    }

    /// Leaders change their groups' memberships towards what the system group has decided.
    fn follow_placements(&mut self, state: &SystemState) {
        let up = self.seams.topology.load().up.clone();
        let change = |group: &Group| {
            let log = group.raft.log();
            if !group.raft.is_leader() || log.membership().is_joint() {
                return None;
            }
            let target = match group.id {
                GroupId::SYSTEM => {
                    choose_voters(state, &may_vote(group, state, &up), log.membership())
                }
                id => placement_target(group, state.groups().get(&id)?),
            };
            let Membership { voters, learners, .. } = log.membership();
            let is_reached = voters.iter().eq(target.voters.keys())
                && learners.iter().eq(target.learners.keys());
            (!is_reached).then_some((group.id, target, log.membership_index()))
        };
        let changes: Vec<(GroupId, Target, LogIndex)> =
            self.host.groups.values().filter_map(change).collect();
        for (id, target, expected) in changes {
            let Some(group) = self.host.group_mut(id) else { continue };
            match group.raft.propose_membership(&target, expected) {
                Ok(Some(position)) => {
                    let index = position.index.0;
                    tracing::info!(group = %id, ?target, index, "membership changes");
                }
                Ok(None) => {}
                // It is proposed again in a later round, if it is still wanted then.
                Err(error) => {
                    tracing::debug!(group = %id, %error, "membership does not change yet")
                }
            }
        }
    }

    /// Leaders have their groups placed where the ring wants them. Only a group that consists of
    /// what was ordered last is moved on: a node that is given another replica drops the one that
    /// it has, which must not vote any more by then.
    fn order_moves(&mut self, state: &SystemState) {
        let leads_any = self.host.groups.values().any(|group| leads_as_placed(group, state));
        if !leads_any || self.ring_epoch_settled == Some(state.epoch()) {
            return;
        }
        let due = moves_due(state);
        if due.is_empty() {
            self.ring_epoch_settled = Some(state.epoch());
        }
        let is_ours = |due: &&Move| {
            self.host.group(due.group).is_some_and(|group| leads_as_placed(group, state))
        };
        let ours: Vec<Move> =
            due.iter().filter(is_ours).take(self.share(MOVES_MAX)).cloned().collect();
        for Move { group, expected_generation, nodes } in ours {
            self.ask_system(SystemCommand::PlaceGroup { group, expected_generation, nodes });
        }
    }

    /// Leaders tell the system group of groups that consist of what was ordered.
    fn tell_followed(&mut self, state: &SystemState) {
        let new = state.groups().iter().filter(|(_, placement)| !placement.is_followed());
        let groups: BTreeMap<GroupId, u64> = new
            .filter(|(id, _)| self.host.group(**id).is_some_and(|it| leads_as_placed(it, state)))
            .map(|(id, placement)| (*id, placement.generation))
            .collect();
        if !groups.is_empty() {
            self.ask_system(SystemCommand::Followed { groups });
        }
    }

    /// Proposes a command of the system group, here or where its leader is; where that cannot be
    /// reached, another node hands it on. Nobody waits for it.
    fn ask_system(&mut self, command: SystemCommand) {
        let request_id = self.seams.local.env.random();
        let command = Bytes::from(SystemRequest { request_id, command }.encode());
        let group = GroupId::SYSTEM;
        let own = self.seams.own;
        let transport = &self.seams.transport;
        let leader = self.gateway.leader(group);
        if leader == Some(own) && self.drives(group) {
            return self.propose_quietly(group, command);
        }
        if leader == Some(own) {
            let asker = Asker::Own(oneshot::channel().0);
            return self.gateway.push(Event::Ask(group, Ask::Propose(command), asker));
        }
        let is_connected = |node: &NodeId| transport.is_connected(*node);
        let up = self.seams.topology.load().up.clone();
        let others: Vec<NodeId> = up.into_iter().filter(is_connected).collect();
        let drawn = self.seams.local.env.random().checked_rem(others.len() as u64);
        let any = drawn.map(|drawn| others[drawn as usize]);
        let Some(to) = leader.filter(is_connected).or(any) else { return };
        let request = Owner::Call.request(0);
        let time_left = ORDER_TIME;
        let ask = Ask::Propose(command);
        let order = Forward { request, group, time_left, ask, hand_on: true };
        // It is ordered again in a later round, if it is still wanted then.
        self.send(to, Class::Client, Message::Forward(order));
    }

    /// Gives up replicas that their group has let go of.
    fn drop_strangers(&mut self, state: &SystemState) {
        let own = self.seams.own;
        let life = self.seams.incarnation;
        let is_stranger = |group: &Group| {
            let log = group.raft.log();
            let wanted = state.own_replica(group.id, own, life) == Some(group.replica);
            let decided = log.membership_index() <= group.raft.commit();
            let known = !log.membership().voters.is_empty();
            let let_go = known && decided && !log.membership().contains(group.replica);
            // One that was cut off before it heard so learns it from the system group.
            let placement = state.groups().get(&group.id);
            let is_over = placement
                .is_some_and(|it| it.is_followed() && !it.replicas.contains_key(&group.replica));
            // Another replica may begin here, with what it finds in the store.
            !wanted && (let_go || is_over) && self.host.is_written(group.id)
        };
        for id in self.host.groups_where(is_stranger) {
            if let Some(Group { replica, .. }) = self.let_go(id) {
                tracing::info!(group = %id, %replica, "the group has let this replica go");
            }
        }
    }

    /// Leaders end sessions that nobody has used for long, and tell their groups of keyspaces that
    /// are gone.
    fn propose_upkeep(&mut self, state: &SystemState) {
        let now = Timestamp::from_wall_ms(self.seams.local.clock.time_ms());
        let idle_since = Timestamp(now.0.saturating_sub(SESSION_IDLE.0));
        let led = self.host.groups.values().filter(|group| group.raft.is_leader());
        let due = led.filter_map(|group| Some((group.id, upkeep(group, state, idle_since)?)));
        let due: Vec<(GroupId, Operation)> = due.take(self.share(MOVES_MAX)).collect();
        for (group, operation) in due {
            let command = Command { stamp: now, value_bytes_max: 0, session: None, operation };
            self.propose_quietly(group, command.encode());
        }
    }

    /// Leaders end the values whose time has come. Otherwise a watch would hear of an end only when
    /// somebody asks for the key.
    fn end_values(&mut self) {
        let now_ms = self.seams.local.clock.time_ms();
        let is_due = |group: &Group| group.raft.is_leader() && !group.ends.due(now_ms).is_empty();
        for id in self.host.groups_where(is_due) {
            if let Some(group) = self.host.group_mut(id) {
                group.end_values(now_ms);
            }
        }
    }

    /// Has the log say, and with it the store know, that keyspaces are gone which the system group
    /// has dropped. Seen again after a restart that brought rows of one back, it is said again.
    fn drop_keyspaces(&mut self, state: &SystemState) {
        if !self.drives(GroupId::SYSTEM) {
            return;
        }
        let held = self.seams.local.store.keyspaces();
        self.dropping.retain(|keyspace| held.contains(keyspace));
        let due: Vec<KeyspaceId> = held
            .into_iter()
            .filter(|keyspace| state.is_dropped(*keyspace) && !self.dropping.contains(keyspace))
            .filter(|keyspace| self.is_let_go(*keyspace, state))
            .collect();
        self.dropping.extend(&due);
        self.host.write(due.into_iter().map(LogRecord::DropKeyspace).collect());
    }

    /// Whether no group here needs the rows of a dropped keyspace any more. A group that has not
    /// come to the entry that says so must find the rows that its other replicas find.
    fn is_let_go(&self, keyspace: KeyspaceId, state: &SystemState) -> bool {
        let has_let_go = |group: &Group| match &group.machine {
            GroupMachine::Strong(machine) => machine.applied().dropped.contains(&keyspace),
            GroupMachine::System(_) => true,
        };
        let is_strong = state.dropped_strong().any(|dropped| dropped == keyspace);
        let is_placed = |group: &&Group| state.groups().contains_key(&group.id);
        !is_strong
            || self.host.groups.values().filter(is_placed).all(has_let_go)
                && self.is_let_go_elsewhere(keyspace, state)
    }

    /// Whether no group of another driver needs the rows of a dropped keyspace any more. Only what
    /// is durable counts: the rest may reach the log behind the drop, and a crash between the two
    /// would have the group apply commands again without these rows. A replica that is still to
    /// begin counts, too, as it may meet entries from before the drop.
    fn is_let_go_elsewhere(&self, keyspace: KeyspaceId, state: &SystemState) -> bool {
        let own = self.seams.own;
        let life = self.seams.incarnation;
        let local = &self.seams.local;
        let logged: BTreeSet<GroupId> = local.committer.group_logs.lock().groups().collect();
        let is_here = |group: GroupId| {
            logged.contains(&group) || state.own_replica(group, own, life).is_some()
        };
        let has_let_go = |group: GroupId| {
            // If a read may wait for the disk, a later round looks.
            let durable = (!local.store.is_unsettled()).then(|| applied(group, &local.store));
            matches!(durable, Some(Ok(Some(durable))) if durable.dropped.contains(&keyspace))
        };
        let mut others = state.groups().keys().copied().filter(|group| !self.drives(*group));
        others.all(|group| !is_here(group) || has_let_go(group))
    }

    fn propose_quietly(&mut self, id: GroupId, command: Bytes) {
        let Some(group) = self.host.group_mut(id) else { return };
        // It is proposed again in a later round, if it is still wanted then.
        if let Err(error) = group.raft.propose(command) {
            tracing::debug!(group = %id, %error, "an order is not proposed yet");
        }
    }
}

impl Group {
    /// Proposes to meet the values that have ended by this time.
    pub(super) fn end_values(&mut self, now_ms: u64) {
        let mut due = self.ends.due(now_ms);
        // One command for each keyspace, as it is refused if the keyspace is dropped meanwhile.
        due.sort_by_key(|(_, keyspace, _)| *keyspace);
        for ends in due.chunk_by(|(_, one, _), (_, other, _)| one == other) {
            // Whoever meets an ended value leaves a tombstone. A read leaves another value alone.
            let meet = |(_, keyspace, key): &End| {
                let keyspace = *keyspace;
                let key = key.clone();
                let action = Action::Read;
                Step { keyspace, key, action }
            };
            let operation = Operation::Write(ends.iter().map(meet).collect());
            let stamp = Timestamp::from_wall_ms(now_ms);
            let command = Command { stamp, value_bytes_max: 0, session: None, operation };
            // What is not proposed now is proposed in a later round.
            if let Ok(entry) = self.raft.propose(command.encode()) {
                self.ends.meet(entry, ends);
            }
        }
    }
}

/// Whether this node leads the group, and the group consists of what was ordered last, for good.
fn leads_as_placed(group: &Group, state: &SystemState) -> bool {
    let Some(placement) = state.groups().get(&group.id) else { return false };
    let log = group.raft.log();
    let membership = log.membership();
    group.raft.is_leader()
        && !membership.is_joint()
        && membership.learners.is_empty()
        && membership.voters.iter().eq(placement.replicas.keys())
        && log.membership_index() <= group.raft.commit()
}

/// The next command that a group's leader has to propose of its own accord, if there is one.
fn upkeep(group: &Group, state: &SystemState, idle_since: Timestamp) -> Option<Operation> {
    let GroupMachine::Strong(machine) = &group.machine else { return None };
    let held = &machine.applied().dropped;
    if let Some(keyspace) = state.dropped_strong().find(|keyspace| !held.contains(keyspace)) {
        return Some(Operation::DropKeyspace { keyspace });
    }
    let oldest = machine.oldest_session_use()?;
    (oldest < Revision(idle_since.0)).then_some(Operation::ExpireSessions { idle_since })
}

/// Whether a replica has nearly all that the leader has.
pub(super) fn is_close(group: &Group, replica: Option<ReplicaId>) -> bool {
    let matched = replica.and_then(|replica| group.matched(replica)).unwrap_or(LogIndex(0));
    matched.0 + CATCH_UP_ENTRIES_MAX >= group.raft.log().last_index().0 && matched > LogIndex(0)
}

/// Of the nodes that are up, those of which the system group may have a voter: whoever votes
/// already, and learners that have caught up. Of another it is not even known that it runs a
/// replica, and voters that never answer would leave the group without a majority for ever.
fn may_vote(group: &Group, state: &SystemState, up: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let may = |node: &&NodeId| {
        let replica = state.members().get(node).map(|known| known.system_replica);
        let votes = |replica| group.raft.log().membership().voters.contains(&replica);
        replica.is_none_or(votes) || is_close(group, replica) || planted(Planted::VotersUnheard)
    };
    up.iter().filter(may).copied().collect()
}

/// The next step towards a placement: replicas that are new join as learners, become voters once
/// they have caught up, and only then those that are not wanted any more go.
fn placement_target(group: &Group, placement: &Placement) -> Target {
    let membership = group.raft.log().membership();
    let is_ready = |replica: &ReplicaId| {
        membership.voters.contains(replica)
            || (membership.learners.contains(replica) && is_close(group, Some(*replica)))
    };
    let (mut voters, learners): (BTreeMap<_, _>, BTreeMap<_, _>) =
        placement.replicas.iter().map(|(r, n)| (*r, *n)).partition(|(r, _)| is_ready(r));
    if !learners.is_empty() {
        // Until everyone wanted can vote, those who did before keep doing so.
        let before = membership.voters.iter().filter_map(|r| Some((*r, membership.node(*r)?)));
        voters.extend(before);
    }
    Target { voters, learners }
}
