//! Delays the return of a leadership that its preferred leader has given up.
//!
//! Such a node may look healthy although its disk lags. The delay grows each time it resigns, and
//! continues while the node is slow to acknowledge committed entries.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::load::disk_lag::MIN_LAG;
use coterie_core::types::{GroupId, LogIndex, NodeId};

use crate::context::ticks::duration_to_ticks;
use crate::raft::host::GroupHost;
use crate::raft::leadership::{
    MIN_UPTIME, MIN_UPTIME_AFTER_RELAPSE, MIN_UPTIME_WHILE_FLAPPING, OUTAGE_MEMORY, voter_on_node,
};

/// How long a former leader must keep up before it leads again.
const MIN_TIME_WITHOUT_LAG: Duration = Duration::from_secs(1);

/// The preferred leaders that have resigned within [`OUTAGE_MEMORY`].
#[derive(Debug, Default)]
pub(super) struct FormerLeaders {
    by_group: BTreeMap<(GroupId, NodeId), FormerLeader>,
    /// The tick of the last observation.
    observed_at: u64,
}

#[derive(Debug, Default)]
struct FormerLeader {
    resignations: u32,
    resigned_at: u64,
    /// The tick from which the node may lead again.
    may_lead_at: u64,
    /// A committed entry, and the tick by which the node should have acknowledged it.
    expected: Option<(LogIndex, u64)>,
}

impl FormerLeaders {
    pub(super) fn on_resigned(&mut self, group: GroupId, node: NodeId, now: u64) {
        let former = self.by_group.entry((group, node)).or_default();
        // The node repeats its offer if the transfer fails.
        if now < former.may_lead_at {
            return;
        }
        former.resignations = former.resignations.saturating_add(1);
        let delay = match former.resignations {
            1 => MIN_UPTIME,
            2 => MIN_UPTIME_AFTER_RELAPSE,
            _ => MIN_UPTIME_WHILE_FLAPPING,
        };
        former.resigned_at = now;
        former.may_lead_at = now + duration_to_ticks(delay);
    }

    pub(super) fn may_lead(&self, group: GroupId, node: NodeId, now: u64) -> bool {
        self.by_group.get(&(group, node)).is_none_or(|former| now >= former.may_lead_at)
    }

    /// Extends the delays of the nodes that lag, and forgets old resignations.
    pub(super) fn observe(
        &mut self,
        host: &GroupHost,
        round_trip: impl Fn(NodeId) -> Option<Duration>,
    ) {
        let now = host.now;
        if std::mem::replace(&mut self.observed_at, now) == now {
            return;
        }
        let memory = duration_to_ticks(OUTAGE_MEMORY);
        self.by_group.retain(|_, former| now < former.resigned_at + memory);
        for (&(id, node), former) in &mut self.by_group {
            let Some(group) = host.group(id).filter(|group| group.raft.is_leader()) else {
                former.expected = None;
                continue;
            };
            if let Some((index, _)) = former.expected.take_if(|(_, due)| *due <= now) {
                let matched = voter_on_node(group, node).and_then(|it| group.match_index_of(it));
                if matched.is_some_and(|matched| matched < index) {
                    let earliest = now + duration_to_ticks(MIN_TIME_WITHOUT_LAG);
                    former.may_lead_at = former.may_lead_at.max(earliest);
                }
            }
            if former.expected.is_none() {
                let max_delay = MIN_LAG + round_trip(node).unwrap_or_default();
                // The current tick may be almost over.
                let due = now + 1 + duration_to_ticks(max_delay);
                former.expected = Some((group.raft.commit_index(), due));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn delay_grows_with_each_resignation() {
        let group = GroupId::for_test(1);
        let node = NodeId(2);
        let mut leaders = FormerLeaders::default();
        let mut now = 0;
        for delay in [MIN_UPTIME, MIN_UPTIME_AFTER_RELAPSE, MIN_UPTIME_WHILE_FLAPPING] {
            leaders.on_resigned(group, node, now);
            leaders.on_resigned(group, node, now + 1);
            now += duration_to_ticks(delay);
            assert!(!leaders.may_lead(group, node, now - 1), "{delay:?}");
            assert!(leaders.may_lead(group, node, now), "{delay:?}");
        }
    }
}
