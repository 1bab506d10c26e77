//! Cooldowns after leadership transfers, during which the balancer leaves a group's leader in
//! place.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::GroupId;

use crate::raft::timers::duration_to_ticks;

/// How long the leader balancer does not move a group's leadership after a manual transfer. This
/// leaves enough time for maintenance on the previous leader's node.
pub(super) const MANUAL_TRANSFER_COOLDOWN: Duration = Duration::from_secs(300);

/// How long the leader balancer leaves a group's leadership in place after an automatic transfer
/// attempt.
///
/// The cooldown applies on both the old and the new leader. The new leader may not know yet why the
/// old one gave up leadership, so without a cooldown it could transfer the leadership straight
/// back.
pub(super) const AUTO_TRANSFER_COOLDOWN: Duration = Duration::from_secs(5);

/// The groups that the leader balancer must not move, with the tick at which each cooldown ends.
#[derive(Debug, Default)]
pub(super) struct TransferCooldowns(BTreeMap<GroupId, u64>);

impl TransferCooldowns {
    pub(super) fn is_active(&self, group: GroupId, now: u64) -> bool {
        self.0.get(&group).is_some_and(|until| now < *until)
    }

    pub(super) fn start(&mut self, group: GroupId, now: u64, duration: Duration) {
        self.0.retain(|_, until| now < *until);
        self.0.insert(group, now.saturating_add(duration_to_ticks(duration)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cooldown_applies_to_one_group_until_it_ends() {
        let mut cooldowns = TransferCooldowns::default();
        cooldowns.start(GroupId::for_test(1), 10, MANUAL_TRANSFER_COOLDOWN);
        assert!(
            cooldowns.is_active(GroupId::for_test(1), 10)
                && !cooldowns.is_active(GroupId::for_test(2), 10)
        );
        let last = 10 + duration_to_ticks(MANUAL_TRANSFER_COOLDOWN) - 1;
        assert!(
            cooldowns.is_active(GroupId::for_test(1), last)
                && !cooldowns.is_active(GroupId::for_test(1), last + 1)
        );
    }

    #[test]
    fn expired_cooldowns_are_pruned() {
        let mut cooldowns = TransferCooldowns::default();
        cooldowns.start(GroupId::for_test(1), 10, MANUAL_TRANSFER_COOLDOWN);
        cooldowns.start(
            GroupId::for_test(2),
            10 + duration_to_ticks(MANUAL_TRANSFER_COOLDOWN),
            MANUAL_TRANSFER_COOLDOWN,
        );
        assert_eq!(cooldowns.0.keys().copied().collect::<Vec<_>>(), [GroupId::for_test(2)]);
    }
}
