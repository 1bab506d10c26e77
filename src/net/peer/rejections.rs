//! Records connection rejections between this node and its peers, for status output. Each new
//! reason is logged once.

use std::collections::BTreeMap;
use std::time::Duration;

use coterie_core::types::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a connection rejection stays in the node's status after it last occurred. A rejected
/// node retries every few seconds, so a rejection stays in the status for as long as its cause
/// persists.
const REJECTION_TTL: Duration = Duration::from_secs(30);

/// Maximum number of peers whose rejections are remembered. The limit is needed because non-members
/// can connect with arbitrarily many node IDs.
const MAX_REJECTIONS: usize = 64;

/// The reason given when rejecting a removed node.
///
/// Such a rejection is routine and needs no operator: a node that has just left may reconnect before
/// it learns that its removal was committed, and then stops by itself.
pub const REMOVED_NODE_REASON: &str = "it has left or was removed from this cluster";

/// The most recent connection rejection for each peer, kept for the node's status.
#[derive(Debug, Default)]
pub(crate) struct PeerRejectionLog {
    entries: Mutex<BTreeMap<NodeId, RejectionEntry>>,
}

/// The reason for a rejected peer connection, and when it last occurred.
#[derive(Debug)]
struct RejectionEntry {
    reason: String,
    last: Instant,
    /// Whether the rejection is shown in the node's status. It becomes false when the peer connects
    /// or leaves the peer list. The entry is kept so that the same reason is not logged again.
    active: bool,
}

impl PeerRejectionLog {
    /// Records that this node rejected a connection from `peer`, or that `peer` rejected one from
    /// this node.
    pub(crate) fn record(&self, peer: NodeId, reason: String) {
        let last = now();
        let mut entries = self.entries.lock();
        let is_repeat = entries
            .get(&peer)
            .is_some_and(|entry| entry.reason == reason && last - entry.last < REJECTION_TTL);
        if !is_repeat && reason.ends_with(REMOVED_NODE_REASON) {
            tracing::info!(%peer, %reason, "closed a connection of a former member");
        } else if !is_repeat {
            tracing::warn!(%peer, %reason, "peer connection rejected");
        }
        if entries.len() >= MAX_REJECTIONS && !entries.contains_key(&peer) {
            let oldest = entries.iter().min_by_key(|(_, entry)| entry.last).map(|(id, _)| *id);
            oldest.map(|id| entries.remove(&id));
        }
        entries.insert(peer, RejectionEntry { reason, last, active: true });
    }

    /// Removes the rejection that involves `peer` from the node's status.
    pub(crate) fn clear_for_peer(&self, peer: NodeId) {
        if let Some(entry) = self.entries.lock().get_mut(&peer) {
            entry.active = false;
        }
    }

    /// Returns the rejections that are still in effect.
    pub(crate) fn active_rejections(&self) -> Vec<(NodeId, String)> {
        let now = now();
        let is_active = |entry: &RejectionEntry| entry.active && now - entry.last < REJECTION_TTL;
        let entries = self.entries.lock();
        let active = entries.iter().filter(|(_, entry)| is_active(entry));
        active.map(|(peer, entry)| (*peer, entry.reason.clone())).collect()
    }
}

#[allow(
    clippy::disallowed_methods,
    reason = "the clock only expires status entries, and simulations use a different transport"
)]
fn now() -> Instant {
    Instant::now()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn rejection_is_reported_until_cleared_or_expired() {
        let log = PeerRejectionLog::default();
        log.record(NodeId(1), "no".to_owned());
        log.record(NodeId(2), "never".to_owned());
        log.clear_for_peer(NodeId(1));
        assert_eq!(log.active_rejections(), [(NodeId(2), "never".to_owned())]);
        tokio::time::advance(REJECTION_TTL).await;
        assert_eq!(log.active_rejections(), []);
    }

    #[tokio::test(start_paused = true)]
    async fn number_of_remembered_rejections_is_bounded() {
        let log = PeerRejectionLog::default();
        for node in 0..1000 {
            log.record(NodeId(node), "no".to_owned());
            tokio::time::advance(Duration::from_millis(1)).await;
        }
        let active = log.active_rejections();
        assert_eq!(active.len(), MAX_REJECTIONS);
        assert!(active.iter().any(|(peer, _)| *peer == NodeId(999)));
    }
}
