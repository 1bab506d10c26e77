//! The state of one watch of a quorum keyspace, and its resume token.
//!
//! * A node's *position* is how far its log has been delivered.
//! * A partition's *mark* is a reap floor. Every row that an owner had when the anti-entropy
//!   exchanges for that floor started has been delivered or superseded.
//! * A node's *horizon* is set by a gap in its log. The exchanges for any higher floor start after
//!   the gap, so a mark above the horizon compensates for the entries that were missed.
//!
//! An owner *covers* a partition if its log has everything that the mark does not. The mark rises
//! to the floor of a covering owner once that owner's log has been delivered. The watch is lost if
//! no owner covers a partition.
//!
//! A partition is stalled if at least half of its replicas do not respond, or only an unreachable
//! one may have its changes; a token from another region can stall a watch in a region that is cut
//! off, if tombstones were reaped just before. A node that also reaches fewer than half of its
//! region, or half of it and less of the cluster, ends the watch with `not_serving`.
//!
//! A mark rises at most every 22.5 minutes by default, and does not rise while a replica is
//! unreachable. A new watch waits up to 2 seconds for an unresponsive node (its snapshot 5 seconds
//! for each), and can later deliver earlier changes from that node.
//!
//! Positions and horizons of removed nodes and earlier incarnations are dropped, so a token does
//! not grow with the cluster's history.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::codec::codec_structs;
use crate::listing::cursor::{CursorError, CursorHeader};
use crate::plant;
use crate::quorum::feed::log::LogPosition;
use crate::quorum::feed::{ChangedRow, FeedPage, Holding, PartitionFloors};
use crate::shard::watch::WatchTarget;
use crate::shard::watch::token::{WatchOrigin, header_for};
use crate::types::{
    Incarnation, Key, NodeId, PartitionId, ROW_OVERHEAD_BYTES, RowVersion, Timestamp,
};

/// The size of each of the two generations of [`DeliveredVersions`].
const MAX_GENERATION_BYTES: usize = 512 << 10;

/// The partitions that a node owns or is receiving.
pub type Holdings = BTreeMap<PartitionId, Holding>;

/// Identifies the keyspace history and the change feed that a token belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct FeedOrigin {
    /// The cluster and the keyspace's last restore.
    pub history: WatchOrigin,
    /// The generation of the settings that last disabled the change feed.
    pub disabled_in: u64,
}

/// Whether a watch receives all changes of a partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// A reachable owner covers the partition.
    Covered,
    /// Coverage depends on an owner that is unreachable, is still copying or has an outdated ring.
    Stalled,
    /// No owner covers the partition, or will once it has finished copying.
    Lost,
}

/// The state of one watch.
#[derive(Debug, Default)]
pub struct FeedTracker {
    marks: PartitionFloors,
    cursors: BTreeMap<NodeId, LogCursor>,
    reports: BTreeMap<NodeId, NodeReport>,
    delivered: DeliveredVersions,
}

/// A watch's progress in one node's log.
#[derive(Clone, Copy, Debug)]
struct LogCursor {
    incarnation: Incarnation,
    position: LogPosition,
    horizon: Option<Timestamp>,
}

/// The state that a node has reported to this watch. It is not part of the token.
#[derive(Debug)]
struct NodeReport {
    holdings: Arc<Holdings>,
    /// An earlier response whose end has not been reached. It lets marks rise even if the consumer
    /// is always behind.
    pending: Option<FloorsAtEnd>,
    /// Whether the last request succeeded.
    is_reachable: bool,
}

/// The floors to which marks may rise once a log has been delivered up to `end`.
#[derive(Debug)]
struct FloorsAtEnd {
    end: LogPosition,
    floors: PartitionFloors,
}

impl FeedTracker {
    /// Creates the state of a new watch. [`FeedTracker::on_started`] must be called next.
    pub fn new(partitions: &[PartitionId]) -> FeedTracker {
        let marks = partitions.iter().map(|partition| (*partition, Timestamp(0))).collect();
        FeedTracker { marks, ..FeedTracker::default() }
    }

    /// Returns the mark of each watched partition.
    pub fn marks(&self) -> &PartitionFloors {
        &self.marks
    }

    /// Returns the lowest mark.
    pub fn lowest_mark(&self) -> Timestamp {
        self.marks.values().min().copied().unwrap_or_default()
    }

    /// Starts following `node`, given its response to `FeedQuery::Start` or `FeedQuery::Seek`.
    pub fn on_started(&mut self, node: NodeId, page: FeedPage) {
        let FeedPage { incarnation, holdings, position, gap, .. } = page;
        for (partition, mark) in &mut self.marks {
            *mark = holdings.get(partition).map_or(*mark, |holding| holding.floor.max(*mark));
        }
        self.cursors.insert(node, LogCursor { incarnation, position, horizon: gap });
        let holdings = Arc::new(holdings);
        self.reports.insert(node, NodeReport { holdings, pending: None, is_reachable: true });
    }

    /// Completes the start of a watch that must report the changes from the Unix time `time_ms` on.
    ///
    /// A mark above that time would hide the deletes that have been reaped since.
    pub fn on_seek_finished(&mut self, time_ms: u64) {
        // As in `on_polled`, a gap must end coverage even if the fence was rolled back.
        let highest = self.marks.values().max().copied().unwrap_or_default();
        for cursor in self.cursors.values_mut() {
            cursor.horizon = cursor.horizon.map(|fence| fence.max(highest));
        }
        let earlier = Timestamp(Timestamp::from_wall_ms(time_ms).0.saturating_sub(1));
        self.marks.values_mut().for_each(|mark| *mark = earlier.min(*mark));
    }

    /// Records that the snapshot lacks some rows of `node`. Its log is then read from the start.
    pub fn on_listing_failed(&mut self, node: NodeId) {
        self.reports.remove(&node);
        plant!(SnapshotKeepsUnlistedPosition, return);
        self.cursors.remove(&node);
    }

    /// Returns a partition that none of the nodes that have responded covers.
    pub fn first_uncovered_partition(&self) -> Option<PartitionId> {
        let is_covered =
            |partition: PartitionId| self.reports.keys().any(|node| self.covers(*node, partition));
        self.marks.keys().copied().find(|partition| !is_covered(*partition))
    }

    /// Applies the response to a poll, and returns the rows to deliver. Later tokens assume that
    /// they have been delivered.
    pub fn on_polled(&mut self, node: NodeId, page: FeedPage) -> Vec<ChangedRow> {
        let FeedPage { incarnation, holdings, end, position, gap, rows, .. } = page;
        let previous = self.cursors.get(&node).filter(|cursor| cursor.incarnation == incarnation);
        let is_continuous = previous.is_some() && gap.is_none();
        // A fence that was rolled back can be below the marks, and a gap must always end coverage.
        let gap = gap.map(|fence| self.marks.values().copied().fold(fence, Timestamp::max));
        plant!(GapIgnored, let gap = None);
        let horizon = previous.and_then(|cursor| cursor.horizon).max(gap);
        self.cursors.insert(node, LogCursor { incarnation, position, horizon });

        let earlier = self.reports.remove(&node).and_then(|report| report.pending);
        let complete = holdings.iter().filter(|(_, holding)| holding.is_complete);
        let floors = complete.map(|(partition, holding)| (*partition, holding.floor)).collect();
        let responses = [earlier.filter(|_| is_continuous), Some(FloorsAtEnd { end, floors })];
        let (reached, unreached): (Vec<_>, Vec<_>) =
            responses.into_iter().flatten().partition(|response| {
                plant!(MarkRisesBeforeLogEnd, return true);
                response.end <= position
            });
        let pending = unreached.into_iter().next();
        let holdings = Arc::new(holdings);
        self.reports.insert(node, NodeReport { holdings, pending, is_reachable: true });
        // Coverage is judged by the latest response, because a node that has given up a partition
        // since an earlier one has omitted its entries.
        for (partition, floor) in reached.into_iter().flat_map(|response| response.floors) {
            if self.covers(node, partition) {
                self.marks.entry(partition).and_modify(|mark| *mark = floor.max(*mark));
            }
        }
        self.remove_duplicates(rows)
    }

    /// Returns the position in the log of `node`, and the incarnation that it refers to.
    pub fn position(&self, node: NodeId) -> Option<(Incarnation, LogPosition)> {
        self.cursors.get(&node).map(|cursor| (cursor.incarnation, cursor.position))
    }

    /// Advances the position in the log of `node`. The log must have no gap up to `position`, and
    /// the caller must deliver its watched rows.
    pub fn advance(&mut self, node: NodeId, position: LogPosition) {
        if let Some(cursor) = self.cursors.get_mut(&node) {
            cursor.position = position;
        }
    }

    /// Frees this watch's copy of the holdings of `node` if it equals `shared`.
    pub fn share_holdings(&mut self, node: NodeId, shared: &Arc<Holdings>) {
        if let Some(report) = self.reports.get_mut(&node).filter(|it| it.holdings == *shared) {
            report.holdings = Arc::clone(shared);
        }
    }

    /// Returns the size of the versions that are remembered to remove duplicates.
    pub fn delivered_bytes(&self) -> usize {
        let has_previous = !self.delivered.previous.is_empty();
        self.delivered.current_bytes + usize::from(has_previous) * MAX_GENERATION_BYTES
    }

    /// Forgets the delivered versions, which can only cause duplicate events.
    pub fn forget_delivered(&mut self) {
        self.delivered = DeliveredVersions::default();
    }

    /// Records that a poll of `node` failed.
    pub fn on_poll_failed(&mut self, node: NodeId) {
        if let Some(report) = self.reports.get_mut(&node) {
            report.is_reachable = false;
        }
    }

    /// Forgets the nodes that were removed from the cluster, so that tokens do not keep growing.
    pub fn remove_nodes(&mut self, removed: &BTreeSet<NodeId>) {
        self.cursors.retain(|node, _| !removed.contains(node));
        self.reports.retain(|node, _| !removed.contains(node));
    }

    /// Drops each row if the same or a newer version of its key was recently delivered.
    pub fn remove_duplicates(&mut self, mut rows: Vec<ChangedRow>) -> Vec<ChangedRow> {
        rows.retain(|row| self.delivered.insert_if_newer(&row.key, row.version));
        rows
    }

    /// Returns the coverage of a partition that `owners` own or are receiving.
    pub fn coverage(&self, partition: PartitionId, owners: &[NodeId]) -> Coverage {
        let is_serving = |node: &NodeId| {
            self.covers(*node, partition)
                && self.reports.get(node).is_some_and(|report| report.is_reachable)
                && self.holding(*node, partition).map(|holding| holding.floor)
                    >= self.marks.get(&partition).copied()
        };
        let has_missed_changes = |node: &NodeId| {
            self.holding(*node, partition).is_some() && !self.has_all_entries(*node, partition)
        };
        if owners.iter().any(is_serving) {
            Coverage::Covered
        } else if !owners.is_empty() && owners.iter().all(has_missed_changes) {
            Coverage::Lost
        } else {
            Coverage::Stalled
        }
    }

    fn holding(&self, node: NodeId, partition: PartitionId) -> Option<Holding> {
        self.reports.get(&node)?.holdings.get(&partition).copied()
    }

    fn covers(&self, node: NodeId, partition: PartitionId) -> bool {
        self.holding(node, partition).is_some_and(|holding| holding.is_complete)
            && self.has_all_entries(node, partition)
    }

    /// Returns whether the mark compensates for all changes that the watch cannot get from `node`.
    fn has_all_entries(&self, node: NodeId, partition: PartitionId) -> bool {
        let Some(holding) = self.holding(node, partition) else { return false };
        let Some(mark) = self.marks.get(&partition).copied() else { return false };
        let horizon = self.cursors.get(&node).and_then(|cursor| cursor.horizon);
        let is_past_gaps = horizon < Some(mark);
        plant!(MarkEqualToHorizonCovers, let is_past_gaps = horizon <= Some(mark));
        plant!(NewOwnerAlwaysCovers, return is_past_gaps);
        is_past_gaps && holding.acquired <= mark
    }

    /// Returns the resume token.
    pub fn to_token(&self, target: &WatchTarget, origin: FeedOrigin) -> String {
        let floors = Vec::from_iter(BTreeSet::from_iter(self.marks.values().copied()));
        let index_of = |mark: &Timestamp| floors.partition_point(|floor| floor < mark);
        let marks = self.marks.values().map(index_of).collect();
        let cursors = self.cursors.clone();
        header_for(target).encode(&TokenPayload { origin, cursors, floors, marks })
    }

    /// Resumes a watch of `partitions`. Returns `None` if the token has another origin, in which
    /// case the watch is lost.
    ///
    /// # Errors
    /// Returns a [`CursorError`] if the token is malformed or was issued for a different watch.
    pub fn from_token(
        text: &str,
        target: &WatchTarget,
        origin: FeedOrigin,
        partitions: &[PartitionId],
    ) -> Result<Option<FeedTracker>, CursorError> {
        let (header, payload) = CursorHeader::decode::<TokenPayload>(text)?;
        // Compare the history first, because a restored keyspace may have a new ID.
        if payload.origin.history != origin.history {
            return Ok(None);
        }
        header.check_matches(header_for(target))?;
        if payload.origin != origin {
            return Ok(None);
        }
        let TokenPayload { cursors, floors, marks, .. } = payload;
        let marks: Option<Vec<Timestamp>> =
            marks.into_iter().map(|index| floors.get(index).copied()).collect();
        let marks = marks.filter(|marks| marks.len() == partitions.len());
        let marks = partitions.iter().copied().zip(marks.ok_or(CursorError::Malformed)?).collect();
        Ok(Some(FeedTracker { marks, cursors, ..FeedTracker::default() }))
    }
}

/// The payload of a token.
struct TokenPayload {
    origin: FeedOrigin,
    cursors: BTreeMap<NodeId, LogCursor>,
    /// The distinct marks. There are few, because fences advance in steps.
    floors: Vec<Timestamp>,
    /// The index in `floors` of the mark of each watched partition.
    marks: Vec<usize>,
}

codec_structs! {
    TokenPayload { origin, cursors, floors, marks }
    FeedOrigin { history, disabled_in }
    LogCursor { incarnation, position, horizon }
}

/// The versions that were recently delivered. Forgetting one only causes a duplicate event.
#[derive(Debug, Default)]
struct DeliveredVersions {
    current: BTreeMap<Key, RowVersion>,
    current_bytes: usize,
    previous: BTreeMap<Key, RowVersion>,
}

impl DeliveredVersions {
    /// Records a version and returns true, unless the key has an equal or higher one.
    fn insert_if_newer(&mut self, key: &Key, version: RowVersion) -> bool {
        if self.current.get(key).or_else(|| self.previous.get(key)) >= Some(&version) {
            return false;
        }
        // Copy the key, which may share the buffer of its whole page.
        if self.current.insert(Key::new(key.as_bytes()), version).is_none() {
            self.current_bytes += key.as_bytes().len() + ROW_OVERHEAD_BYTES;
        }
        if self.current_bytes >= MAX_GENERATION_BYTES {
            self.previous = std::mem::take(&mut self.current);
            self.current_bytes = 0;
        }
        true
    }
}
