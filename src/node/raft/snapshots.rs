//! The driver's part in snapshots: sending those that are wanted, taking in those that come.

use std::collections::VecDeque;

use crate::node::raft::driver::Driver;
use crate::node::raft::gateway::Event;
use crate::node::raft::group::Group;
use crate::node::raft::incoming::{Incoming, Verdict, rows_of};
use crate::node::raft::machine::{GroupMachine, is_row_of};
use crate::node::raft::open;
use crate::node::raft::outgoing::{Changes, Due, Noted, Outgoing, RowCopy};
use crate::node::replica::group_rows::{GroupError, applied, mark};
use crate::protocol::message::{
    Class, ForwardRefusal, Message, ScanPage, SnapshotChunk, SnapshotRefusal, SnapshotReply,
};
use crate::protocol::planted::{Planted, planted};
use crate::protocol::raft::entry::{LogPosition, LogStart};
use crate::storage::store::StoreError;
use crate::storage::wal::LogRecord;
use crate::types::{GroupId, KeyspaceId, LogIndex, NodeId, ReplicaId, Row};

/// Snapshots that a node sends at once; the others wait for their turn.
const OUTGOING_MAX: usize = 4;

impl Driver {
    pub(super) fn begin_snapshot(&mut self, group: GroupId, to: ReplicaId) {
        let Some(hosted) = self.host.group(group) else { return };
        let Some(node) = hosted.node_of(to) else { return };
        let is_full = self.outgoing.len() >= self.share(OUTGOING_MAX);
        if is_full || hosted.installing || self.outgoing.contains_key(&(group, to)) {
            // The core asks again when the replica is heard of next. Rows of no single moment are
            // nothing to begin with.
            if let Some(hosted) = self.host.group_mut(group) {
                hosted.raft.snapshot_done(to, None);
            }
            return;
        }
        let outgoing = Outgoing {
            to,
            node,
            transfer: self.seams.local.env.random(),
            keyspaces: self.keyspaces_of(group),
            chunk_bytes: self.host.limits.snapshot_chunk_bytes,
            after: None,
            awaits_page: false,
            page: None,
            // What is applied and not in the store yet.
            changed: hosted.overlay.keys(),
            sent: None,
            next_number: 0,
        };
        self.outgoing.insert((group, to), outgoing);
        self.seams.local.metrics.group_snapshots_sent.inc();
        tracing::info!(%group, replica = %to, %node, "sends a snapshot");
        self.send_chunk((group, to));
    }

    /// Rows of a group changed: snapshots and copies that passed them already have them again.
    pub(super) fn note_changed(&mut self, group: GroupId, rows: &[Row]) {
        let all = (group, ReplicaId(0))..=(group, ReplicaId(u64::MAX));
        for (_, outgoing) in self.outgoing.range_mut(all) {
            outgoing.changed.extend(rows.iter().map(|row| (row.keyspace, row.key.clone())));
        }
        self.copies.values_mut().for_each(|copy| copy.note(group, rows));
    }

    /// Lets a task of this node copy a keyspace's rows from a group that this node leads.
    pub(super) fn begin_copy(
        &mut self,
        group: GroupId,
        keyspace: KeyspaceId,
    ) -> Result<RowCopy, ForwardRefusal> {
        let hosted = self.host.group(group).ok_or(ForwardRefusal::NotReplica)?;
        if !hosted.raft.is_leader() || hosted.installing {
            return Err(ForwardRefusal::NotLeader { leader: hosted.leader_node() });
        }
        let number = self.seams.local.env.random();
        let (noted, copy) = Noted::begin(number, hosted, keyspace);
        self.copies.insert(number, noted);
        Ok(copy)
    }

    pub(super) fn take_changes(
        &mut self,
        group: GroupId,
        copy: u64,
    ) -> Result<Changes, ForwardRefusal> {
        self.end_copies();
        let hosted = self.host.group(group);
        let noted = self.copies.get_mut(&copy);
        let Some((hosted, noted)) = hosted.zip(noted) else {
            return Err(ForwardRefusal::NotLeader { leader: self.gateway.leader(group) });
        };
        match noted.take(hosted, &self.seams.local.store) {
            Ok(changes) => Ok(changes),
            Err(error) => {
                tracing::error!(%group, %error, "changed rows cannot be copied");
                if error.is_damage() {
                    self.hand_on(group);
                }
                Err(ForwardRefusal::Storage)
            }
        }
    }

    /// Ends the copies that nobody makes any more, and those of groups that this node has ceased to
    /// lead.
    pub(super) fn end_copies(&mut self) {
        let host = &self.host;
        self.copies.retain(|_, noted| noted.goes_on(host.group(noted.group)));
    }

    /// Sends what is due of every snapshot under way, and ends those that nobody wants any more.
    pub(super) fn push_snapshots(&mut self) {
        let up = self.seams.topology.load().up.clone();
        let under_way = self.outgoing.iter().map(|(place, outgoing)| (*place, outgoing.node));
        for ((group, to), node) in under_way.collect::<Vec<_>>() {
            let is_wanted = |hosted: &Group| {
                hosted.raft.is_leader() && hosted.raft.log().membership().contains(to)
            };
            match up.contains(&node) && self.host.group(group).is_some_and(is_wanted) {
                true => self.send_chunk((group, to)),
                // It is begun anew once the replica is heard of.
                false => self.end_snapshot((group, to), None),
            }
        }
    }

    pub(super) fn on_chunk_reply(&mut self, reply: &SnapshotReply) {
        let place = (reply.group, reply.from);
        if reply.outcome == Err(SnapshotRefusal::Wanted) {
            return self.begin_snapshot(reply.group, reply.from);
        }
        let Some(outgoing) = self.sending(place, reply.transfer) else { return };
        match reply.outcome {
            Ok(()) => match outgoing.on_wanted(reply.next) {
                Some(through) => self.end_snapshot(place, Some(through)),
                None => self.send_chunk(place),
            },
            // The chunk is sent again when its time comes.
            Err(SnapshotRefusal::Checksum | SnapshotRefusal::Overloaded) => {}
            Err(_) => self.end_snapshot(place, None),
        }
    }

    /// The snapshot that a replica is sent, if that is its transfer.
    fn sending(&mut self, place: (GroupId, ReplicaId), transfer: u64) -> Option<&mut Outgoing> {
        self.outgoing.get_mut(&place).filter(|outgoing| outgoing.transfer == transfer)
    }

    pub(super) fn on_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let group = chunk.group;
        let now = self.host.now;
        if self.host.is_engine_behind(group) {
            // Its sender takes it for lost, and sends it again.
            return;
        }
        let is_sound = chunk.rows.iter().all(|row| is_row_of(group, row));
        if !is_sound {
            let what = format!("a snapshot of group {group} with a row");
            self.seams.local.health.note_unsound(from, &what);
        }
        let hosted = self.host.hosted(group, chunk.to).filter(|_| is_sound);
        let unwanted = Verdict::Reply(Err(SnapshotRefusal::Unwanted));
        match hosted.map_or(unwanted, |hosted| hosted.judge(&chunk, now)) {
            Verdict::Take => self.take_chunk(from, chunk),
            Verdict::Wait => {}
            Verdict::Reply(wanted) => self.reply_to_chunk(from, &chunk, wanted),
        }
    }

    fn take_chunk(&mut self, from: NodeId, chunk: SnapshotChunk) {
        let group = chunk.group;
        let clock = &self.seams.local.clock;
        let stamps = (clock.stamp(None), clock.stamp(None));
        let rows = rows_of(&chunk, stamps, self.host.limits.record_bytes_max);
        let mut records = self.drop_former_life(&chunk, stamps.0);
        records.extend(rows.into_iter().map(LogRecord::Rows));
        let Some(hosted) = self.host.group_mut(group) else { return };
        hosted.installing = true;
        if let Some(start) = &chunk.start {
            hosted.sealed = true;
            records.push(hosted.start_record((**start).clone()));
        }
        self.host.write(records);
        self.host.gathering.chunks.push((from, chunk.without_rows()));
    }

    /// Chunks are durable: their senders hear of it, and a snapshot whose last chunk is among them
    /// takes the place of the log.
    pub(super) fn on_chunks_written(&mut self, chunks: Vec<(NodeId, SnapshotChunk)>) {
        for (from, chunk) in chunks {
            if self.host.replica(chunk.group) != Some(chunk.to) {
                continue;
            }
            if let Some(start) = chunk.start.clone() {
                self.install(chunk.group, *start);
            }
            let Some(hosted) = self.host.hosted(chunk.group, chunk.to) else { continue };
            let incoming = hosted.incoming.as_mut().filter(|incoming| incoming.is_of(&chunk));
            let Some(next) = incoming.map(Incoming::on_written) else { continue };
            if chunk.last {
                hosted.incoming = None;
            }
            self.reply_to_chunk(from, &chunk, Ok(next));
        }
    }

    /// The log begins at the snapshot's end. The rows are the state there, unless some came from a
    /// sender that was further: then the replica waits for a snapshot that goes as far.
    fn install(&mut self, group: GroupId, start: LogStart) {
        let position = start.position;
        let Some(hosted) = self.host.group_mut(group) else { return };
        let answers = hosted.restore(start);
        self.answer(answers);
        match self.load(group, position) {
            Ok(Some(machine)) => {
                if let Some(hosted) = self.host.group_mut(group) {
                    hosted.install(machine);
                    self.seams.local.metrics.group_snapshots_installed.inc();
                }
            }
            Ok(None) => {
                tracing::warn!(%group, "a snapshot is older than rows that are here");
                self.write_mark(group);
            }
            Err(error) => tracing::error!(%group, %error, "a snapshot cannot be read back"),
        }
    }

    /// The machine of a group whose rows are the state at this entry; `None` if they are not.
    fn load(
        &self,
        group: GroupId,
        position: LogPosition,
    ) -> Result<Option<GroupMachine>, GroupError> {
        let store = &self.seams.local.store;
        let applied = applied(group, store)?.filter(|applied| applied.position == position);
        let Some(applied) = applied else { return Ok(None) };
        for keyspace in self.keyspaces_of(group) {
            if open::has_rows_above(applied.revision, (keyspace, group.partition()), store)? {
                return Ok(None);
            }
        }
        open::load_machine(group, applied, store).map(Some)
    }

    fn reply_to_chunk(
        &self,
        to: NodeId,
        chunk: &SnapshotChunk,
        wanted: Result<u32, SnapshotRefusal>,
    ) {
        let reply = SnapshotReply {
            group: chunk.group,
            to: chunk.from,
            from: chunk.to,
            transfer: chunk.transfer,
            next: wanted.unwrap_or(0),
            outcome: wanted.map(|_| ()),
        };
        self.send(to, Class::Transfer, Message::SnapshotReply(reply));
    }

    fn send_chunk(&mut self, place: (GroupId, ReplicaId)) {
        let (group, _) = place;
        let Some(hosted) = self.host.group(group) else { return };
        let Some(outgoing) = self.outgoing.get_mut(&place) else { return };
        let node = outgoing.node;
        let transfer = outgoing.transfer;
        let bytes_max = outgoing.chunk_bytes;
        match outgoing.due(hosted, &self.seams.local.store, self.host.now) {
            Ok(Some(Due::Chunk(chunk))) => {
                self.send(node, Class::Transfer, Message::Snapshot(chunk));
            }
            Ok(Some(Due::Page(keyspace, after))) => self.fetch(move |store| {
                let page = store.scan((keyspace, group.partition()), after.as_ref(), bytes_max);
                Event::Page(place, transfer, page)
            }),
            Ok(None) => {}
            Err(error) => self.fail_snapshot(place, &error),
        }
    }

    pub(super) fn on_page(
        &mut self,
        place: (GroupId, ReplicaId),
        transfer: u64,
        page: Result<ScanPage, StoreError>,
    ) {
        let Some(outgoing) = self.sending(place, transfer) else { return };
        match page {
            Ok(page) => {
                outgoing.awaits_page = false;
                outgoing.page = Some(page);
                self.send_chunk(place);
            }
            Err(error) => self.fail_snapshot(place, &error.into()),
        }
    }

    /// Gives up a snapshot whose rows cannot be read. If they are damaged, this node leaves the
    /// lead, and the snapshot, to another replica.
    fn fail_snapshot(&mut self, (group, to): (GroupId, ReplicaId), error: &GroupError) {
        tracing::error!(%group, %error, "a snapshot cannot be read");
        if error.is_damage() {
            // While it still counts as on its way, so that the lead does not go to its receiver.
            self.hand_on(group);
        }
        self.end_snapshot((group, to), None);
    }

    /// Replicas some of whose rows are damaged take those of their leader, and serve nothing
    /// meanwhile. One that leads hands the lead on before: until somebody else has it, it serves
    /// what it can.
    pub(super) fn replace_damaged(&mut self) {
        if planted(Planted::DamagedReplicaStays) {
            return;
        }
        for group in self.host.groups_where(Group::needs_other_rows) {
            if self.host.group(group).is_some_and(|hosted| hosted.raft.is_leader()) {
                self.hand_on(group);
                continue;
            }
            let Some(hosted) = self.host.group_mut(group) else { continue };
            if hosted.raft.leader().is_none() {
                continue;
            }
            tracing::warn!(%group, "rows are damaged here; a snapshot takes their place");
            hosted.installing = true;
            self.write_mark(group);
        }
    }

    /// Has the log say that the rows of a group are of no single moment.
    fn write_mark(&mut self, group: GroupId) {
        let mark = vec![(group.partition(), mark(self.seams.local.clock.stamp(None), true))];
        self.host.write(vec![LogRecord::Rows(mark)]);
    }

    fn end_snapshot(&mut self, (group, to): (GroupId, ReplicaId), through: Option<LogIndex>) {
        self.outgoing.remove(&(group, to));
        if let Some(hosted) = self.host.group_mut(group) {
            hosted.raft.snapshot_done(to, through);
        }
    }

    /// The keyspaces of which a group may have rows here, as the store tells. A group goes by its
    /// log alone. It may have applied writes of a keyspace that this node has not heard of, and it
    /// needs the rows of a dropped one until its log says that it is gone.
    pub(super) fn keyspaces_of(&self, group: GroupId) -> VecDeque<KeyspaceId> {
        if group == GroupId::SYSTEM {
            return VecDeque::new();
        }
        let state = self.newest_system();
        let may_be_strong = |id| state.as_ref().is_some_and(|state| state.may_be_strong(id));
        let held = self.seams.local.store.keyspaces_in(group.partition()).into_iter();
        let strong = held.filter(|id| *id < KeyspaceId::SESSIONS && may_be_strong(*id));
        strong.chain([KeyspaceId::SESSIONS]).collect()
    }
}
