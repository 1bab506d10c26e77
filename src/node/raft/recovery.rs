//! Groups that have lost their majority for good, and go on with what this node has of them.
//!
//! The replica here first applies all that its log holds, as any of it may have been acknowledged.
//! Then another one takes its place, which begins the group's next life as its only voter
//! ([`crate::protocol::raft`], module `recovery`). The others join it as they join any leader.
//!
//! The system group decides which node goes on with a partition's group. Of itself it cannot decide
//! that, so the node is told by whoever operates the cluster.

use std::collections::BTreeMap;

use crate::node::raft::driver::Driver;
use crate::node::raft::group::{Beginning, Group, without_log};
use crate::node::raft::machine::GroupMachine;
use crate::node::raft::open;
use crate::node::raft::overlay::Overlay;
use crate::node::raft::report::GroupStatus;
use crate::node::replica::group_rows::{applied, is_marked, mark};
use crate::protocol::group::ends::Ends;
use crate::protocol::message::SnapshotChunk;
use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::membership::Membership;
use crate::protocol::system::SystemState;
use crate::storage::wal::LogRecord;
use crate::types::{GroupId, LogIndex, ReplicaId, Timestamp};

impl Driver {
    /// Has groups go on that are to do so with what this node has.
    pub(super) fn recover_groups(&mut self, state: &SystemState) {
        let own = self.seams.own;
        let life = self.seams.incarnation;
        for (group, _) in state.groups().iter().filter(|(_, it)| it.goes_on_from(own)) {
            if let Some(replica) = state.own_replica(*group, own, life)
                && self.drives(*group)
                && self.host.replica(*group) != Some(replica)
                && self.has_applied_all(*group)
            {
                self.begin_next_life(*group, replica, None);
            }
        }
        if self.recovers_system && self.has_applied_all(GroupId::SYSTEM) {
            self.recovers_system = false;
            let next = self.host.system_state().and_then(|state| state.next_life(own));
            if let Some((state, replica)) = next {
                self.begin_next_life(GroupId::SYSTEM, replica, Some(state));
            }
        }
    }

    /// Has the replica here apply all that its log holds; true once it has.
    fn has_applied_all(&mut self, id: GroupId) -> bool {
        if self.host.is_stopped(id) {
            return false;
        }
        // Without a replica there is what an earlier one has left in rows.
        let Some(group) = self.host.group_mut(id) else { return true };
        group.raft.commit_all();
        group.machine.applied().position.index == group.raft.log().last_index()
    }

    fn begin_next_life(&mut self, id: GroupId, replica: ReplicaId, state: Option<SystemState>) {
        let before = self.host.gathering.records.len();
        let former = self.host.replica(id);
        let Some(mut beginning) = self.successor(id, replica, &BTreeMap::new()) else { return };
        let mut records = self.drop_leftovers(&mut beginning, former);
        let voters = BTreeMap::from([(replica, self.seams.own)]);
        let now = Timestamp::from_wall_ms(self.seams.local.clock.time_ms());
        beginning.machine.begin_next_life(voters, now, state);
        beginning.restored = without_log(beginning.machine.applied());
        let rows = beginning.machine.own_rows();
        // Whoever reads the system group's state must not find that of before. The last row tells
        // what is applied, which is read of the store alone.
        beginning.overlay.add(&rows[..rows.len() - 1]);
        records.push(LogRecord::Rows(rows.into_iter().map(|row| (id.partition(), row)).collect()));
        // A crash may leave the first few records. The log of a replica must not begin behind what
        // the rows say to be applied, and once the former replica is gone, they alone tell of it.
        drop(self.host.gathering.records.splice(before..before, records));
        self.host.write(vec![open::start_record(&beginning)]);
        self.host.host(beginning);
        // The group may be where the ring does not want it.
        self.ring_epoch_settled = None;
        self.seams.local.metrics.groups_recovered.inc();
        tracing::warn!(group = %id, "a group that lost its majority goes on with what is here");
    }

    /// Empties the beginning of a replica that found only what the group had before it let this
    /// node go, and returns the records that drop these rows. The position stays, so that the next
    /// life is told apart from all that others have left.
    fn drop_leftovers(
        &self,
        beginning: &mut Beginning,
        former: Option<ReplicaId>,
    ) -> Vec<LogRecord> {
        let id = beginning.id;
        let applied = beginning.machine.applied().clone();
        // A crash may have left rows that name the new replica already.
        let mut own = former.into_iter().chain([beginning.replica]);
        if id == GroupId::SYSTEM || own.any(|replica| applied.membership.contains(replica)) {
            return Vec::new();
        }
        beginning.overlay = Overlay::new(applied.revision);
        beginning.ends = Ends::default();
        beginning.machine = GroupMachine::strong(applied, Vec::new());
        self.drops_of(id).collect()
    }

    /// Records that drop all rows of a partition's group, but for those that tell how far it is.
    fn drops_of(&self, group: GroupId) -> impl Iterator<Item = LogRecord> + use<> {
        let keyspaces = self.keyspaces_of(group).into_iter();
        keyspaces.map(move |keyspace| LogRecord::DropPartition(keyspace, group.partition()))
    }

    /// Begins the system group's next life where a crash has left its rows and not its log: the
    /// replica that they name decides alone, so nobody else could tell this node to begin it.
    /// Rows that cannot be read begin nothing.
    pub(crate) fn resume_next_life(&mut self) {
        let id = GroupId::SYSTEM;
        let store = &self.seams.local.store;
        let own = self.seams.own;
        let life = self.seams.incarnation;
        let state = open::system_state(store).ok().flatten();
        let replica = state.and_then(|state| state.own_replica(id, own, life));
        let applied = applied(id, store).ok().flatten();
        let is_whole = is_marked(id, store).is_ok_and(|is_marked| !is_marked);
        if let Some((replica, applied)) = replica.zip(applied).filter(|_| is_whole)
            && applied.membership == Membership::founding(BTreeMap::from([(replica, own)]))
        {
            self.begin(id, replica, &BTreeMap::new());
        }
    }

    /// Records that drop the rows of a group's former life, before the first ones of its present
    /// life come with a snapshot: the survivor may never have had them.
    ///
    /// A crash may leave the first few records, so the mark that rows are missing comes before all,
    /// with the stamp that it has in the chunk, too.
    pub(super) fn drop_former_life(
        &self,
        chunk: &SnapshotChunk,
        begins: Timestamp,
    ) -> Vec<LogRecord> {
        let group = chunk.group;
        let had = self.host.group(group).map(|hosted| hosted.machine.applied().position);
        let Some(had) = had.filter(|had| had.is_outlived_by(chunk.log_start)) else {
            return Vec::new();
        };
        if chunk.number > 0 || planted(Planted::LeftoversKept) {
            return Vec::new();
        }
        if had.index > LogIndex(0) {
            tracing::warn!(%group, "the group went on without this node: its rows are discarded");
        }
        let marked = LogRecord::Rows(vec![(group.partition(), mark(begins, true))]);
        [marked].into_iter().chain(self.drops_of(group)).collect()
    }

    pub(super) fn report(&self) -> Vec<GroupStatus> {
        let state = self.newest_system();
        let topology = self.seams.topology.load();
        let status = |group: &Group| {
            group.status(|replica, node| {
                let has_it = |state: &SystemState| state.may_have(group.id, node, replica);
                topology.up.contains(&node) && state.as_deref().is_none_or(has_it)
            })
        };
        self.host.groups.values().map(status).collect()
    }
}
