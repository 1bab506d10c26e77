//! Proposes higher tombstone watermarks in the groups that this node leads.
//!
//! [`coterie_core::shard::tombstones`] makes the decision. The tombstones are deleted from the
//! store later, by [`crate::shard::tombstone_sweep`].

use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::tombstones::TombstoneRetention;

use crate::raft::driver::RaftDriver;

impl RaftDriver {
    /// Polls the scheduler of each group that has tombstones above its watermark. Other groups are
    /// left alone, so an idle group stays quiet.
    pub(super) fn propose_watermarks(&mut self) {
        let local = &self.deps.local;
        let retention = TombstoneRetention {
            min_age: local.live.tombstone_retention.get(),
            after_backup: local.live.backup_tombstone_retention.get(),
        };
        let now = local.env.now();
        let now_ms = local.clock.corrected_wall_ms();
        let mut previous = std::mem::take(&mut self.watermark_schedulers);
        let mut due = Vec::new();
        for group in self.host.groups.values() {
            let state = &group.machine.applied_state().tombstones;
            if !state.has_retained_tombstones() {
                continue;
            }
            let mut scheduler = previous.remove(&group.id).unwrap_or_default();
            // A backup in progress may need the tombstones, and places its hold only at its end.
            if let Some(watermark) = scheduler.poll(state, retention, now, now_ms)
                && group.raft.is_leader()
                && !group.installing
                && !self.copies.values().any(|copy| copy.group == group.id)
            {
                due.push((group.id, watermark));
            }
            self.watermark_schedulers.insert(group.id, scheduler);
        }
        for (group, watermark) in due {
            let command = Command::new(Operation::RaiseWatermark { watermark });
            self.propose_without_waiting(group, command.encode());
        }
    }
}
