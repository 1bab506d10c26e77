//! The application of commands to the state: one method for each, and the dispatch to them.
//!
//! Members that come, change and go.

mod backups;
mod groups;
mod keyspaces;
mod reshape;
#[cfg(test)]
mod tests;

use crate::protocol::access::{AccessCommand, TICKETS_END_SINCE};
use crate::protocol::membership::Member;
use crate::protocol::system::command::{Applied, SystemCommand, SystemReply, SystemRequest};
use crate::protocol::system::placement::fresh;
use crate::protocol::system::refusal::SystemRefusal;
use crate::protocol::system::settings::check_member;
use crate::protocol::system::state::{Standing, SystemMember, SystemState};
use crate::types::{Epoch, LogIndex, NodeId};

impl SystemState {
    /// The state after the request of one committed entry of the system group's log, and the reply.
    ///
    /// Entries are applied in order, each once. Whoever keeps the state keeps the index of the
    /// last entry with it, atomically.
    ///
    /// # Errors
    /// [`SystemRefusal`]; the state stays as it is.
    pub(crate) fn apply(
        &self,
        index: LogIndex,
        request: &SystemRequest,
    ) -> Result<(SystemState, SystemReply), SystemRefusal> {
        let mut changed = self.clone();
        let reply = changed.change(index, request)?;
        Ok((changed, reply))
    }

    /// Makes a change. When it is refused it may be half done: the state is then of no use.
    fn change(&mut self, index: LogIndex, request: &SystemRequest) -> Applied {
        let id = request.request_id;
        match &request.command {
            SystemCommand::Describe { node, member, joins } => {
                self.describe(index, *node, member, *joins)
            }
            SystemCommand::Reshape { join, leave, replace, expected_epoch } => {
                self.reshape(join, leave, replace, *expected_epoch)
            }
            SystemCommand::Advance { prepare, settle, expected_epoch } => {
                self.advance(prepare, settle, *expected_epoch)
            }
            SystemCommand::Synced { node, incarnation, partitions } => {
                self.synced(*node, *incarnation, partitions)
            }
            SystemCommand::Shared { node, incarnation, partitions } => {
                self.shared(*node, *incarnation, partitions)
            }
            SystemCommand::Retire { node } => self.retire(index, *node),
            SystemCommand::Remove { node, expected_epoch } => {
                self.remove(index, *node, *expected_epoch)
            }
            SystemCommand::CreateKeyspace { name, mode, merge, replication, limits } => {
                let asked = (replication.unwrap_or_default(), *limits);
                self.create_keyspace((index, id), name, (*mode, *merge), asked)
            }
            SystemCommand::AlterKeyspace { name, replication, limits } => {
                self.alter_keyspace(id, name, (*replication, *limits))
            }
            SystemCommand::DropKeyspace { name } => self.drop_keyspace(index, id, name),
            SystemCommand::Followed { groups } => Ok(self.followed(groups)),
            SystemCommand::PlaceGroup { group, expected_generation, nodes } => {
                self.place_group(index, *group, *expected_generation, nodes)
            }
            SystemCommand::RecoverGroups { node, groups } => {
                self.recover_groups(index, *node, groups)
            }
            SystemCommand::Activate { version } => {
                self.version = self.version.max(*version);
                Ok(SystemReply::Activated { version: self.version })
            }
            SystemCommand::Access(command) => {
                self.check_grants(command)?;
                let changes = self.access.apply(id, command)?;
                // An operator orders another authority where secrets may be in other hands.
                let is_order = matches!(command, AccessCommand::SetAuthorities(_))
                    && self.access.authorities().is_due(|_| true);
                self.end_tickets(is_order);
                Ok(SystemReply::AccessChanged { changes })
            }
            SystemCommand::Backup(command) => self.change_backups((index, id), command),
        }
    }

    /// A node joins or describes itself anew. The very description that is known is no error, as
    /// the request may have been repeated.
    fn describe(&mut self, index: LogIndex, node: NodeId, member: &Member, joins: bool) -> Applied {
        if self.removed.contains(&node) || self.access.is_shut_out(node) {
            return Err(SystemRefusal::NodeRemoved { node });
        }
        check_member(member)?;
        let known = self.members.get(&node).map(|known| known.member.clone());
        match known {
            None => self.enrol(node, member.clone(), joins),
            Some(known) if known == *member => {}
            Some(known) if known.revision >= member.revision => {
                let sent = member.revision;
                let held = known.revision;
                return Err(SystemRefusal::StaleDescription { node, sent, held });
            }
            Some(known) => self.replace(index, node, &known, member.clone()),
        }
        let system_replica = self.members[&node].system_replica;
        Ok(SystemReply::Described { system_replica, epoch: self.epoch })
    }

    fn enrol(&mut self, node: NodeId, member: Member, joins: bool) {
        let system_replica = fresh(&mut self.next_replica);
        let standing = if joins { Standing::Active } else { Standing::Waiting };
        let enrolled = SystemMember { member, system_replica, standing, seat: None };
        self.members.insert(node, enrolled);
        self.follow_members();
    }

    fn replace(&mut self, index: LogIndex, node: NodeId, known: &Member, member: Member) {
        if known.incarnation != member.incarnation {
            self.renew_replicas(index, node);
            let rings = self.rings();
            self.placing.lost_rows(node, &rings);
            self.void_shares();
        }
        let kept = self.members.get_mut(&node);
        kept.expect("invariant: only a member's description is replaced").member = member;
        self.follow_members();
    }

    /// A new incarnation has lost its votes: everything that it was a replica of sees another one.
    fn renew_replicas(&mut self, index: LogIndex, node: NodeId) {
        if let Some(known) = self.members.get_mut(&node) {
            known.system_replica = fresh(&mut self.next_replica);
        }
        for placement in self.groups.values_mut() {
            placement.renew(node, index, &mut self.next_replica);
        }
    }

    /// A member goes for good. To remove it again is no error, as the request may have been
    /// repeated.
    fn remove(&mut self, index: LogIndex, node: NodeId, expected_epoch: Option<Epoch>) -> Applied {
        if !self.removed.contains(&node) {
            self.check_removal(node, expected_epoch)?;
            self.dismiss(index, node);
            // It may have seen any of them.
            self.end_tickets(true);
        }
        Ok(SystemReply::Removed { epoch: self.epoch })
    }

    /// A node is no member any more, for good.
    fn dismiss(&mut self, index: LogIndex, node: NodeId) {
        self.members.remove(&node);
        self.removed.insert(node);
        self.access.forget_node(node);
        self.end_tickets(false);
        self.placing.give_up_copies_to(node);
        self.retarget();
        self.reshaped(true);
        self.vacate(index, node);
    }

    fn check_removal(
        &self,
        node: NodeId,
        expected_epoch: Option<Epoch>,
    ) -> Result<(), SystemRefusal> {
        if !self.members.contains_key(&node) {
            return Err(SystemRefusal::UnknownMember { node });
        }
        self.check_epoch(expected_epoch)?;
        if self.members.len() == 1 {
            return Err(SystemRefusal::LastMember { node });
        }
        if self.wanted_layout().iter().all(|member| member.node == node) {
            return Err(SystemRefusal::RingEmpty);
        }
        match self.sole_replica_of(node) {
            Some(group) => Err(SystemRefusal::SoleReplica { node, group }),
            None => Ok(()),
        }
    }

    /// Ends the join tickets of those who have lost the right to make some, or all.
    fn end_tickets(&mut self, all: bool) {
        if self.version >= TICKETS_END_SINCE {
            self.access.end_tickets(all, |node| self.members.contains_key(node));
        }
    }

    fn begin_epoch(&mut self) {
        self.epoch = Epoch(self.epoch.0 + 1);
    }
}
