//! The test driver: a Raft core on a simulated machine with its own disk and clock.
//!
//! A crash loses everything that was not reported durable with `advance()`, except for an arbitrary
//! part of the in-flight write. The state machine is represented only by its applied index. That is
//! enough, because the invariants compare every applied entry with a global record of all committed
//! entries.

use std::collections::BTreeMap;

use coterie_core::raft::entry::LogStart;
use coterie_core::raft::liveness::NodeLiveness;
use coterie_core::raft::{Raft, RaftOptions, RaftWrite, Ready};
use coterie_core::types::{GroupId, LogIndex, ReplicaId};

use crate::disk::Disk;
use crate::planted::{PlantedBug, planted};

/// The ID of the simulated group.
pub(crate) const GROUP: GroupId = GroupId::for_test(0);

/// The machine of one replica, which may be running or down.
pub(crate) struct Machine {
    pub(crate) id: ReplicaId,
    /// The Raft core, or `None` while the machine is down.
    pub(crate) core: Option<Raft>,
    /// The state of the node heartbeats, in runs that allow the group to become quiet.
    pub(crate) liveness: Option<NodeLiveness>,
    pub(crate) disk: Disk,
    /// The in-flight write and the time at which it completes.
    pub(crate) pending_write: Option<(u64, RaftWrite)>,
    /// The index of the last applied entry.
    pub(crate) applied: LogIndex,
    /// The number of times that the machine has started.
    pub(crate) incarnation: u64,
    /// The local clock. It keeps running while the machine is paused or down.
    pub(crate) ticks: u64,
    /// Indexed by local tick: the highest commit index of any replica in the group at the start of
    /// that tick.
    pub(crate) committed_at: Vec<LogIndex>,
    /// Whether the machine is paused. A paused machine processes no messages, ticks or disk writes.
    pub(crate) paused: bool,
    /// The deadline of each outgoing snapshot, by recipient.
    pub(crate) snapshot_deadlines: BTreeMap<ReplicaId, u64>,
}

impl Machine {
    pub(crate) fn new(id: ReplicaId, start: LogStart) -> Machine {
        let applied = start.position.index;
        Machine {
            id,
            core: None,
            liveness: None,
            disk: Disk::new(start),
            pending_write: None,
            applied,
            incarnation: 0,
            ticks: 0,
            committed_at: vec![LogIndex(0)],
            paused: false,
            snapshot_deadlines: BTreeMap::new(),
        }
    }

    /// Starts the core from the state on disk.
    pub(crate) fn start(&mut self, options: RaftOptions, seed: u64) {
        let mut restored = self.disk.restored_state();
        if planted(PlantedBug::ForgetVoteOnRestart) {
            restored.hard_state.voted_for = None;
        }
        self.incarnation += 1;
        self.applied = restored.applied;
        self.core = Some(Raft::new(self.id, options, restored, seed, self.ticks));
    }

    /// Crashes the machine. If `persisted_entries` is set, the in-flight write reaches the disk
    /// with at most that many entries. Otherwise the write is lost entirely.
    pub(crate) fn crash(&mut self, persisted_entries: Option<usize>) {
        self.core = None;
        self.paused = false;
        self.snapshot_deadlines.clear();
        if let (Some((_, write)), Some(persisted_entries)) =
            (self.pending_write.take(), persisted_entries)
        {
            self.disk.write(&write, persisted_entries.min(write.entries.len()));
        }
    }

    pub(crate) fn is_running(&self) -> bool {
        self.core.is_some() && !self.paused
    }

    /// Advances the Raft core to the machine's local time, and then runs `action` on it. Returns
    /// `None` if the machine is down or paused.
    pub(crate) fn run_action<T>(&mut self, action: impl FnOnce(&mut Raft) -> T) -> Option<T> {
        let running = self.is_running();
        let ticks = self.ticks;
        self.core.as_mut().filter(|_| running)?.tick(ticks);
        self.sync_liveness();
        self.core.as_mut().map(action)
    }

    /// Publishes the core's idle report, and suspends or resumes its timers.
    pub(crate) fn sync_liveness(&mut self) {
        if let (Some(core), Some(liveness)) = (&mut self.core, &mut self.liveness) {
            liveness.sync(GROUP, core);
        }
    }

    /// Takes the core's next `Ready`. Its write stays in flight until `completes_at`.
    pub(crate) fn take_ready(&mut self, completes_at: u64) -> Option<Ready> {
        let core = self.core.as_mut().filter(|core| core.has_ready())?;
        let mut ready = core.ready();
        if let Some(write) = ready.write.take() {
            assert!(self.pending_write.is_none(), "only one write may be in flight");
            self.pending_write = Some((completes_at, write));
        }
        if let Some(last) = ready.committed.last() {
            self.applied = last.index;
        }
        self.sync_liveness();
        Some(ready)
    }

    /// Completes the in-flight write.
    pub(crate) fn complete_write(&mut self) {
        let Some((_, write)) = self.pending_write.take() else { return };
        self.disk.write(&write, write.entries.len());
        if let Some(core) = self.core.as_mut() {
            core.advance();
        }
    }

    /// Persists the state machine up to its applied index.
    pub(crate) fn checkpoint(&mut self) {
        self.disk.applied = self.disk.applied.max(self.applied);
    }

    /// Compacts the log up to `through`, but not beyond the applied index that the state machine
    /// has persisted.
    pub(crate) fn compact(&mut self, through: LogIndex) {
        let through = through.min(self.disk.applied);
        if let Some(core) = self.core.as_mut() {
            core.compact(through);
            self.disk.compact_to_match(core);
        }
    }

    /// Returns the log position and membership that describe a snapshot of the state machine at its
    /// applied index.
    pub(crate) fn snapshot(&self) -> Option<LogStart> {
        self.core.as_ref()?.log().log_start_at(self.applied)
    }

    /// Installs a snapshot if it is ahead of the commit index.
    pub(crate) fn install_snapshot(&mut self, start: LogStart) {
        let Some(core) = self.core.as_mut() else { return };
        assert!(self.pending_write.is_none(), "a snapshot must wait for the in-flight write");
        if start.position.index > core.commit_index() {
            self.disk.install_snapshot(start.clone());
            self.applied = start.position.index;
            core.restore_from_snapshot(start);
        }
    }
}
