//! Chooses the replica that a watch polls, and detects when the log entries that a watch needs are
//! no longer available.
//!
//! Any replica can serve a watch, because replicas apply only committed entries. Each replica keeps
//! a limited history, so it may report a gap: it has already evicted entries that the watch has not
//! seen. The watch then tries another replica. The entries are considered lost if all replicas
//! report a gap, or if at least one does and the others stay unreachable for a while.

use std::collections::{BTreeMap, BTreeSet};

use crate::types::{LogIndex, NodeId};

/// How many times a watch backs off and waits for unreachable replicas when all reachable replicas
/// have discarded the entries that it needs. After that, it reports the entries as lost.
const MAX_BACKOFFS: u32 = 50;

/// Chooses the replica that a watch polls for one partition.
#[derive(Clone, Debug, Default)]
pub struct ReplicaSelector {
    /// The replica that the watch is currently polling. It is reset to `None` when that replica
    /// fails or no longer has the needed entries.
    current: Option<NodeId>,
    /// The nodes that have failed since the last successful response or backoff.
    failed: BTreeSet<NodeId>,
    /// The nodes that lack entries after the watch's position. Maps each node to the oldest
    /// position that it can resume from.
    replicas_with_gap: BTreeMap<NodeId, LogIndex>,
    backoffs: u32,
}

/// The next action of a watch on one partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WatchAction {
    /// Send the request to this node.
    Poll(NodeId),
    /// Wait and retry, because all usable replicas are unreachable or have failed.
    Backoff,
    /// The watch cannot continue, because no available replica still has the log entries after the
    /// watch's position.
    Lost {
        /// The oldest position from which any replica can resume.
        oldest: LogIndex,
    },
}

impl ReplicaSelector {
    /// Returns the next action. `replicas` lists the nodes with a replica, in order of preference.
    pub fn next_action(
        &mut self,
        replicas: &[NodeId],
        is_reachable: impl Fn(NodeId) -> bool,
    ) -> WatchAction {
        let mut candidates = replicas.to_vec();
        candidates.retain(|node| !self.replicas_with_gap.contains_key(node));
        let mut usable = candidates.clone();
        usable.retain(|node| is_reachable(*node));
        // Stay with the current node if possible. Otherwise try one that has not failed yet.
        let current = self.current.filter(|current| usable.contains(current));
        let untried = || usable.iter().copied().find(|node| !self.failed.contains(node));
        if let Some(node) = current.or_else(untried) {
            self.current = Some(node);
            return WatchAction::Poll(node);
        }
        // No replica can be polled. Give up only if at least one replica has reported a gap (it has
        // discarded the needed entries), and every other replica has either reported a gap too or
        // been unreachable for too long.
        if usable.is_empty() {
            match self.replicas_with_gap.values().min() {
                Some(&oldest) if candidates.is_empty() || self.backoffs >= MAX_BACKOFFS => {
                    return WatchAction::Lost { oldest };
                }
                _ => self.backoffs += 1,
            }
        }
        self.failed.clear();
        WatchAction::Backoff
    }

    /// Records that the polled node returned a page.
    pub fn on_page_received(&mut self) {
        self.failed.clear();
        self.replicas_with_gap.clear();
        self.backoffs = 0;
    }

    /// Records that `node` no longer has all log entries after the watch's position. `oldest` is
    /// the oldest position from which that node could resume.
    pub fn on_history_gap(&mut self, node: NodeId, oldest: LogIndex) {
        self.replicas_with_gap.insert(node, oldest);
        self.current = None;
    }

    /// Records that a node rejected the request or became unreachable.
    pub fn on_failure(&mut self, node: NodeId) {
        self.failed.insert(node);
        self.current = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const ALL: [NodeId; 3] = [A, B, C];

    #[test]
    fn failed_replica_is_skipped_until_all_have_failed() {
        let mut selector = ReplicaSelector::default();
        assert_eq!(selector.next_action(&ALL, |_| true), WatchAction::Poll(A));
        selector.on_failure(A);
        assert_eq!(selector.next_action(&ALL, |_| true), WatchAction::Poll(B));
        selector.on_page_received();
        assert_eq!(
            selector.next_action(&ALL, |_| true),
            WatchAction::Poll(B),
            "the selector stays with the responding node"
        );
        assert_eq!(selector.next_action(&ALL, |node| node != B), WatchAction::Poll(A));
        selector.on_failure(A);
        selector.on_failure(C);
        assert_eq!(selector.next_action(&ALL, |node| node != B), WatchAction::Backoff);
        assert_eq!(
            selector.next_action(&ALL, |node| node != B),
            WatchAction::Poll(A),
            "failures are cleared after a backoff"
        );
    }

    #[test]
    fn watch_tries_another_replica_when_one_lacks_the_history() {
        let mut selector = ReplicaSelector::default();
        selector.on_history_gap(A, LogIndex(9));
        assert_eq!(selector.next_action(&ALL, |_| true), WatchAction::Poll(B));
        selector.on_page_received();
        selector.on_failure(B);
        assert_eq!(
            selector.next_action(&ALL, |_| true),
            WatchAction::Poll(A),
            "an earlier gap does not apply to the new position"
        );
    }

    #[test]
    fn watch_reports_lost_events_when_all_replicas_lack_the_history() {
        let mut selector = ReplicaSelector::default();
        for (node, oldest) in [(A, 9), (B, 7), (C, 8)] {
            selector.on_history_gap(node, LogIndex(oldest));
        }
        assert_eq!(selector.next_action(&ALL, |_| true), WatchAction::Lost { oldest: LogIndex(7) });
        // Node 4 has become a replica after the others reported their gaps. It may have the
        // entries, so the selector polls it.
        assert_eq!(
            selector.next_action(&[A, B, C, NodeId(4)], |_| true),
            WatchAction::Poll(NodeId(4))
        );
    }

    #[test]
    fn watch_reports_lost_events_when_remaining_replicas_stay_unreachable() {
        let mut selector = ReplicaSelector::default();
        selector.on_history_gap(A, LogIndex(9));
        let only_a = |node| node == A;
        for _ in 0..MAX_BACKOFFS {
            assert_eq!(selector.next_action(&ALL, only_a), WatchAction::Backoff);
        }
        assert_eq!(selector.next_action(&ALL, only_a), WatchAction::Lost { oldest: LogIndex(9) });
        let mut selector = ReplicaSelector::default();
        for _ in 0..=2 * MAX_BACKOFFS {
            assert_eq!(
                selector.next_action(&ALL, |_| false),
                WatchAction::Backoff,
                "no replica has reported a gap"
            );
        }
        assert_eq!(selector.next_action(&[], |_| true), WatchAction::Backoff);
    }
}
