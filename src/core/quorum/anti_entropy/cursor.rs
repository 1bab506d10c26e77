//! A node's progress through the journals of its peers.
//!
//! Invariant: in each partition that a [`Cursor`] *covers*, this node has every row that the peer
//! stored up to the cursor's position and still has, or a row that supersedes it.
//!
//! The cursors are stored on the node that they describe, in a row that follows the fetched rows in
//! its WAL. Neither a crash nor a rollback can therefore keep a cursor without those rows. Any other
//! loss of rows *uncovers* the partition, until a full comparison has covered it again.

use std::collections::BTreeMap;

use crate::cluster::reaping::SyncMark;
use crate::codec::{Format, Reader, codec_structs};
use crate::plant;
use crate::quorum::anti_entropy::{LogEnd, PartitionBitmap};
use crate::quorum::feed::log::LogPosition;
use crate::types::{
    Incarnation, Key, KeyspaceId, Moment, NodeId, PartitionId, Row, RowData, Version,
};

const FORMAT: Format = Format { name: "the cursors of a keyspace", version: 1 };

/// A new cursor starts at the origin of a log up to this size. That is cheaper than comparing every
/// partition, and applies to all new keyspaces.
const MAX_REPLAYED_BYTES: u64 = 1 << 20;

/// The start of a round. Once the round is complete, the node has every row that the peer had then.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoundStart {
    /// The lower of the two nodes' reap fences, and their ring epoch.
    pub mark: SyncMark,
    /// The time on the monotonic clock.
    pub at: Moment,
    /// The time in Unix milliseconds, which also advances while the machine is suspended.
    pub wall_ms: u64,
}

/// This node's progress through one peer's log of one keyspace.
#[derive(Clone, Debug)]
pub struct Cursor {
    position: LogPosition,
    covered: PartitionBitmap,
    /// The partitions that have been covered since the latest round started.
    covered_in_round: PartitionBitmap,
    /// The partitions that have been covered since `completed` started.
    synced: PartitionBitmap,
    /// The last round that was completed by this process.
    completed: Option<RoundStart>,
    /// The full comparisons in progress, each with the key after which it continues.
    comparisons: BTreeMap<PartitionId, Option<Key>>,
}

impl Cursor {
    fn new(position: LogPosition, covered: PartitionBitmap) -> Cursor {
        Cursor {
            position,
            covered_in_round: covered.clone(),
            covered,
            synced: PartitionBitmap::default(),
            completed: None,
            comparisons: BTreeMap::new(),
        }
    }

    /// Returns the position up to which the entries have been processed.
    pub fn position(&self) -> LogPosition {
        self.position
    }

    /// Returns the start of the last complete round, if it applies to `partition`.
    pub fn synced_round(&self, partition: PartitionId) -> Option<RoundStart> {
        self.completed.filter(|_| self.synced.contains(partition))
    }

    /// Returns whether the partition was covered.
    fn uncover(&mut self, partition: PartitionId) -> bool {
        let was_covered = self.covered.contains(partition);
        self.covered.remove(partition);
        self.covered_in_round.remove(partition);
        self.synced.remove(partition);
        self.comparisons.remove(&partition);
        was_covered
    }
}

/// Identifies the rows of a node. It changes with every salvage and every declared rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RowHistory {
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The generation of the last process that started with salvaged rows.
    pub salvage_generation: u64,
}

/// The progress of the scrub of a keyspace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ScrubProgress {
    /// When the latest pass started, in Unix milliseconds.
    pub started_ms: u64,
    /// The next partition of that pass, or `None` if it is complete.
    pub next: Option<PartitionId>,
}

/// The durable part of [`KeyspaceCursors`].
#[derive(Clone, Debug, PartialEq)]
struct StoredCursors {
    history: RowHistory,
    loss_digests: BTreeMap<PartitionId, u64>,
    scrub: ScrubProgress,
    cursors: BTreeMap<NodeId, (LogPosition, PartitionBitmap)>,
}

/// The cursors of one keyspace, for all peers.
#[derive(Clone, Debug)]
pub struct KeyspaceCursors {
    history: RowHistory,
    /// Identifies the corrupt rows that the cursors take into account, in each partition with any.
    loss_digests: BTreeMap<PartitionId, u64>,
    scrub: ScrubProgress,
    /// The partitions that both this node and a peer own.
    shared: BTreeMap<NodeId, PartitionBitmap>,
    cursors: BTreeMap<NodeId, Cursor>,
    /// Whether the durable part has changed since it was last stored.
    pub is_changed: bool,
}

impl KeyspaceCursors {
    /// Returns the key of the stored row. It precedes all keys of the log in the same location.
    pub fn key() -> Key {
        Key::new(&[0])
    }

    /// Restores the cursors from `stored`, unless that is invalid or belongs to another history.
    /// [`KeyspaceCursors::set_shared`] must be called next.
    pub fn load(stored: Option<&RowData>, history: RowHistory, now_ms: u64) -> KeyspaceCursors {
        let stored = stored.and_then(|record| record.value.as_ref());
        let stored =
            stored.and_then(|bytes| FORMAT.decode::<StoredCursors>(Reader::new(bytes)).ok());
        plant!(CursorSurvivesSalvage, let history = stored.as_ref().map_or(history, |it| it.history));
        let stored = stored.filter(|stored| stored.history == history);
        let is_changed = stored.is_none();
        let StoredCursors { history, loss_digests, scrub, cursors } =
            stored.unwrap_or_else(|| StoredCursors {
                history,
                loss_digests: BTreeMap::new(),
                scrub: ScrubProgress { started_ms: now_ms, next: None },
                cursors: BTreeMap::new(),
            });
        let cursors = cursors.into_iter();
        let cursors = cursors.map(|(peer, (at, covered))| (peer, Cursor::new(at, covered)));
        let cursors = cursors.collect();
        KeyspaceCursors {
            history,
            loss_digests,
            scrub,
            shared: BTreeMap::new(),
            cursors,
            is_changed,
        }
    }

    /// Returns the row to store. `version` must exceed those of the earlier rows.
    pub fn to_row(&self, keyspace: KeyspaceId, version: Version) -> Row {
        let cursors = self.cursors.iter();
        let stored = StoredCursors {
            history: self.history,
            loss_digests: self.loss_digests.clone(),
            scrub: self.scrub,
            cursors: cursors.map(|(peer, it)| (*peer, (it.position, it.covered.clone()))).collect(),
        };
        let record = RowData::new(version, Some(FORMAT.encode(&stored)));
        Row { keyspace, key: KeyspaceCursors::key(), record }
    }

    /// Sets the partitions that this node shares with each peer, and uncovers all others, because
    /// their entries are skipped and their rows may be dropped. Returns whether the sets changed.
    pub fn set_shared(&mut self, shared: BTreeMap<NodeId, PartitionBitmap>) -> bool {
        let is_different = self.shared != shared;
        self.shared = shared;
        plant!(CursorSurvivesMove, return is_different);
        let count = self.cursors.len();
        self.cursors.retain(|peer, _| self.shared.contains_key(peer));
        self.is_changed |= self.cursors.len() < count;
        for (peer, cursor) in &mut self.cursors {
            let shared = &self.shared[peer];
            cursor.comparisons.retain(|partition, _| shared.contains(*partition));
            for partition in Vec::from_iter(cursor.covered.difference(shared)) {
                self.is_changed |= cursor.uncover(partition);
            }
        }
        is_different
    }

    /// Uncovers the partitions in which the store has found further corrupt rows, for all peers.
    pub fn set_loss_digests(&mut self, digests: BTreeMap<PartitionId, u64>) {
        plant!(CursorSurvivesCorruption, return);
        for partition in digests.keys().chain(self.loss_digests.keys()) {
            if digests.get(partition) != self.loss_digests.get(partition) {
                self.cursors.values_mut().for_each(|cursor| _ = cursor.uncover(*partition));
                self.is_changed = true;
            }
        }
        self.loss_digests = digests;
    }

    /// Returns the peers with which this node shares a partition.
    pub fn peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.shared.keys().copied()
    }

    /// Returns whether this node shares a partition with `peer`.
    pub fn has_peer(&self, peer: NodeId) -> bool {
        self.shared.contains_key(&peer)
    }

    /// Returns the cursor for a peer, if a round has created it.
    pub fn cursor(&self, peer: NodeId) -> Option<&Cursor> {
        self.cursors.get(&peer)
    }

    /// Returns the start of the last complete round, if it applies to all shared partitions.
    pub fn synced_round(&self, peer: NodeId) -> Option<RoundStart> {
        let cursor = self.cursors.get(&peer)?;
        let shared = self.shared.get(&peer)?;
        cursor.completed.filter(|_| shared.is_subset(&cursor.synced))
    }

    /// Returns the shared partitions that need a full comparison. It can start only once the
    /// cursor has a position, because the journal must supply all later changes.
    pub fn uncovered(&self, peer: NodeId) -> impl Iterator<Item = PartitionId> + '_ {
        let found = self.shared.get(&peer).zip(self.cursors.get(&peer));
        found.into_iter().flat_map(|(shared, cursor)| shared.difference(&cursor.covered))
    }

    /// Records that a round starts. This must precede its first request.
    pub fn start_round(&mut self, peer: NodeId) {
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            cursor.covered_in_round.clone_from(&cursor.covered);
        }
    }

    /// Creates the cursor for a log that ends at `end`, unless there is one.
    pub fn ensure_cursor(&mut self, peer: NodeId, end: LogEnd) {
        let Some(shared) = self.shared.get(&peer) else { return };
        self.cursors.entry(peer).or_insert_with(|| {
            self.is_changed = true;
            match end.bytes <= MAX_REPLAYED_BYTES {
                true => Cursor::new(LogPosition::ORIGIN, shared.clone()),
                false => Cursor::new(end.position, PartitionBitmap::default()),
            }
        });
    }

    /// Records that the rows of all entries up to `position` are durable on this node.
    pub fn advance(&mut self, peer: NodeId, position: LogPosition) {
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            cursor.position = position;
            self.is_changed = true;
        }
    }

    /// Continues at `position` after a gap in the peer's log, which uncovers all partitions.
    pub fn skip_gap(&mut self, peer: NodeId, position: LogPosition) {
        plant!(JournalGapIgnored, return self.advance(peer, position));
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            *cursor = Cursor::new(position, PartitionBitmap::default());
            self.is_changed = true;
        }
    }

    /// Uncovers a partition in which a row of `peer` could not be copied.
    pub fn uncover(&mut self, peer: NodeId, partition: PartitionId) {
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            self.is_changed |= cursor.uncover(partition);
        }
    }

    /// Records that the cursor has reached the end that the log had at `start`.
    pub fn complete_round(&mut self, peer: NodeId, start: RoundStart) {
        if let Some(cursor) = self.cursors.get_mut(&peer) {
            cursor.synced.clone_from(&cursor.covered_in_round);
            cursor.completed = Some(start);
        }
    }

    /// Starts or resumes the full comparison of a partition, and returns the key after which it
    /// continues. Returns `None` if the partition needs none.
    pub fn next_range(&mut self, peer: NodeId, partition: PartitionId) -> Option<Option<Key>> {
        let cursor = self.cursors.get_mut(&peer)?;
        let is_needed =
            self.shared.get(&peer)?.contains(partition) && !cursor.covered.contains(partition);
        is_needed.then(|| cursor.comparisons.entry(partition).or_default().clone())
    }

    /// Records that this node has the peer's rows of the range from [`KeyspaceCursors::next_range`]
    /// through `reached`. The last range covers the partition. A range does not count if the
    /// partition was uncovered in the meantime.
    pub fn finish_range(&mut self, peer: NodeId, partition: PartitionId, reached: Option<Key>) {
        let Some(cursor) = self.cursors.get_mut(&peer) else { return };
        if cursor.comparisons.remove(&partition).is_none() {
            return;
        }
        if reached.is_some() {
            cursor.comparisons.insert(partition, reached);
        } else {
            cursor.covered.insert(partition);
            self.is_changed = true;
        }
    }

    /// Returns the progress of the scrub.
    pub fn scrub(&self) -> ScrubProgress {
        self.scrub
    }

    /// Records the progress of the scrub.
    pub fn set_scrub(&mut self, scrub: ScrubProgress) {
        self.scrub = scrub;
        self.is_changed = true;
    }
}

codec_structs! {
    RowHistory { incarnation, salvage_generation }
    ScrubProgress { started_ms, next }
    StoredCursors { history, loss_digests, scrub, cursors }
}
