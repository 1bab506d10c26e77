//! Limits how many idle groups of a driver hold an election at the same time.
//!
//! When thousands of groups lose their leader at once, a slow node may need longer than an election
//! timeout to process their messages. Without a limit, every election would then time out and start
//! again, and the backlog would never shrink.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::types::GroupId;

/// Maximum number of idle groups of one driver that campaign at the same time.
const MAX_CAMPAIGNS: usize = 256;

/// A campaign that has produced no leader counts toward the limit for this many ticks.
const CAMPAIGN_TICKS: u64 = 40;

/// Decides which idle groups may start an election.
#[derive(Debug, Default)]
pub(crate) struct CampaignLimiter {
    /// The tick at which each campaign in progress started.
    started: BTreeMap<GroupId, u64>,
    /// The groups without a leader for which a request has arrived. They are exempt from the limit.
    requested: BTreeSet<GroupId>,
}

impl CampaignLimiter {
    /// Returns whether `group` may campaign now, and counts the campaign if so.
    pub(crate) fn try_start(&mut self, group: GroupId, now: u64) -> bool {
        if group == GroupId::SYSTEM || self.requested.remove(&group) {
            return true;
        }
        // A retry keeps its original start, so that a group without a quorum gives way to others.
        if self.started.len() < MAX_CAMPAIGNS {
            self.started.entry(group).or_insert(now);
        }
        self.started.contains_key(&group)
    }

    /// Forgets the campaigns that have taken too long.
    pub(crate) fn expire(&mut self, now: u64) {
        self.started.retain(|_, started| now < *started + CAMPAIGN_TICKS);
    }

    /// Records that a request has arrived for a group without a leader.
    pub(crate) fn on_request(&mut self, group: GroupId) {
        self.requested.insert(group);
    }

    /// Records that a group has a leader or has been removed.
    pub(crate) fn finish(&mut self, group: GroupId) {
        self.started.remove(&group);
        self.requested.remove(&group);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn campaigns_beyond_the_limit_wait_unless_a_request_needs_them() {
        let mut limiter = CampaignLimiter::default();
        let limit = MAX_CAMPAIGNS as u16;
        let admitted = (0..1000).filter(|shard| limiter.try_start(GroupId::for_test(*shard), 0));
        assert_eq!(admitted.count(), MAX_CAMPAIGNS);
        assert!(limiter.try_start(GroupId::SYSTEM, 1));
        limiter.on_request(GroupId::for_test(limit));
        assert!(limiter.try_start(GroupId::for_test(limit), 1));
        limiter.finish(GroupId::for_test(0));
        assert!(limiter.try_start(GroupId::for_test(limit + 1), 1));
        assert!(!limiter.try_start(GroupId::for_test(limit + 2), 1));
        limiter.expire(CAMPAIGN_TICKS);
        assert!(limiter.try_start(GroupId::for_test(limit + 2), CAMPAIGN_TICKS));
    }
}
