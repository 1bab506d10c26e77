//! Timers for Raft groups, measured in ticks. They record when each group must next be stepped, so
//! that idle groups use no CPU time.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::GroupId;

/// The next tick at which each Raft group must be stepped.
///
/// If a group's deadline moves later, its timer keeps the earlier deadline. The group is then
/// stepped once unnecessarily, and that step schedules the new deadline.
#[derive(Debug, Default)]
pub(crate) struct GroupTimers {
    by_deadline: BTreeSet<(u64, GroupId)>,
    by_group: BTreeMap<GroupId, u64>,
}

impl GroupTimers {
    /// Schedules a group for `deadline`, unless it is already scheduled earlier.
    pub(crate) fn schedule(&mut self, group: GroupId, deadline: u64) {
        if self.by_group.get(&group).is_none_or(|scheduled| *scheduled > deadline) {
            self.remove(group);
            self.by_deadline.insert((deadline, group));
            self.by_group.insert(group, deadline);
        }
    }

    pub(crate) fn take_due_groups(&mut self, now: u64) -> Vec<GroupId> {
        let mut groups = Vec::new();
        while let Some(&(deadline, group)) = self.by_deadline.first()
            && deadline <= now
        {
            self.remove(group);
            groups.push(group);
        }
        groups
    }

    pub(crate) fn remove(&mut self, group: GroupId) {
        if let Some(deadline) = self.by_group.remove(&group) {
            self.by_deadline.remove(&(deadline, group));
        }
    }

    /// Returns the earliest deadline of any group.
    pub(crate) fn earliest_deadline(&self) -> Option<u64> {
        self.by_deadline.first().map(|(deadline, _)| *deadline)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn group_scheduled_twice_keeps_earlier_deadline() {
        let mut timers = GroupTimers::default();
        timers.schedule(GroupId::for_test(1), 10);
        timers.schedule(GroupId::for_test(1), 20);
        timers.schedule(GroupId::for_test(2), 15);
        timers.schedule(GroupId::for_test(2), 12);
        assert_eq!(timers.earliest_deadline(), Some(10));
        assert_eq!(timers.take_due_groups(9), vec![]);
        assert_eq!(timers.take_due_groups(12), vec![GroupId::for_test(1), GroupId::for_test(2)]);
        assert_eq!(timers.earliest_deadline(), None);
    }

    #[test]
    fn removed_group_is_not_due() {
        let mut timers = GroupTimers::default();
        timers.schedule(GroupId::for_test(1), 1);
        timers.remove(GroupId::for_test(1));
        assert_eq!(timers.take_due_groups(5), vec![]);
    }
}
