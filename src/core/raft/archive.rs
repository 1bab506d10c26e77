//! Replication of compacted entries from the driver's log archive.
//!
//! The in-memory log is short. A driver that keeps compacted entries on disk calls
//! [`Raft::enable_archive`]. If a follower needs such entries, the leader then requests them from
//! the driver, and sends them as ordinary appends. It falls back to a snapshot only if the archive
//! does not have them.
//!
//! Compacted entries are committed, so they are part of the log of every later leader (Ongaro 2014,
//! section 3.6.3). A read is therefore valid however late it completes.

use crate::raft::entry::LogSlice;
use crate::raft::message::{Append, Body, Message};
use crate::raft::ready::ArchiveRead;
use crate::raft::replica::{Raft, RoleState};
use crate::types::LogIndex;

/// The lowest index that is sent from the archive. A follower that needs an earlier entry has an
/// empty log, and a snapshot is smaller than the group's entire history.
pub(super) const MIN_ARCHIVED_INDEX: LogIndex = LogIndex(2);

impl Raft {
    /// Makes this replica, whenever it leads, request compacted entries in `Ready::archive_reads`
    /// before it resorts to a snapshot.
    pub fn enable_archive(&mut self) {
        self.has_archive = true;
    }

    /// Completes a read of the archive. `slice` contains the entry `read.next`, and may start before
    /// it. `None` means that the archive lacks some of the entries up to `read.through`.
    pub fn on_archive_read(&mut self, read: ArchiveRead, slice: Option<LogSlice>) {
        let RoleState::Leader(leader_state) = &mut self.state else { return };
        let to = read.to;
        let Some(peer) = leader_state.peers.get_mut(&to) else { return };
        peer.awaits_archive = false;
        leader_state.appends_pending = true;
        if peer.next != read.next || !peer.should_send_append(self.log.last_index()) {
            // The follower has responded during the read, and needs other entries now.
            return;
        }
        let Some(mut slice) = slice else {
            let through = self.log.start_position().index;
            peer.start_snapshot(through);
            return self.outbox.ready.snapshot_requests.push((to, through));
        };
        debug_assert!(
            slice.previous.index < read.next
                && (read.next..=read.through.index).contains(&slice.last_position().index),
            "invariant: the archive returns the requested entry, and only compacted ones"
        );
        // The leader does not know the terms of compacted entries, so it cannot skip a follower's
        // conflicting entries by term. Probing from the start of the slice skips many at a time.
        peer.rewind_probe(slice.previous.index.next().max(MIN_ARCHIVED_INDEX));
        slice.discard_before(peer.next);
        peer.on_append_sent(slice.last_position().index);
        let LogSlice { previous, entries } = slice;
        let commit = self.log.commit_index();
        let round = leader_state.rounds.latest_round();
        let body = Body::Append(Append { previous, entries, commit, round });
        self.outbox.ready.messages.push(Message { from: self.id, to, term: self.term, body });
    }
}
