//! Copies of a group's rows, each exact at one revision: snapshots on their way to replicas that
//! are too far behind for the log, and those that tasks of this node make of a keyspace.
//!
//! The partition is read page by page while commands go on being applied. What they change is
//! noted, and sent again once the pages are through; the last chunk is cut in one turn of the
//! driver, so that all chunks together are the state at exactly the entry that it names. Rows merge
//! by revision at the receiver, and tombstones are rows, so the order of chunks does not matter.
//!
//! A task reads the pages from the store by itself, which costs the driver less. Of a row that
//! comes twice the later one counts.

use std::collections::{BTreeSet, VecDeque};

use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use crate::node::raft::group::{Group, start_of};
use crate::node::raft::incoming::RESEND_TICKS;
use crate::node::replica::group_rows::GroupError;
use crate::protocol::message::{ScanPage, SnapshotChunk};
use crate::storage::store::Store;
use crate::types::{GroupId, Key, KeyspaceId, LogIndex, NodeId, ReplicaId, Revision, Row, Term};

/// With no more changed rows than this, the last chunk is cut.
const LAST_ROWS_MAX: usize = 512;

/// Bytes of changed rows that a task gets at once. They are in memory mostly.
const CHUNK_BYTES: usize = 4 << 20;

/// One attempt to bring one replica up to date.
pub(crate) struct Outgoing {
    pub(crate) to: ReplicaId,
    pub(crate) node: NodeId,
    pub(crate) transfer: u64,
    /// Those whose pages are still to be read.
    pub(crate) keyspaces: VecDeque<KeyspaceId>,
    /// Bytes of rows after which a chunk is cut.
    pub(crate) chunk_bytes: usize,
    pub(crate) after: Option<Key>,
    pub(crate) awaits_page: bool,
    /// The next page, if it was fetched: what changed since it was asked for is sent again.
    pub(crate) page: Option<ScanPage>,
    /// Rows that changed since the first page was read.
    pub(crate) changed: BTreeSet<(KeyspaceId, Key)>,
    /// The chunk that is not acknowledged yet, and when it was sent last.
    pub(crate) sent: Option<(SnapshotChunk, u64)>,
    pub(crate) next_number: u32,
}

/// The next step in sending a snapshot.
pub(crate) enum Due {
    Chunk(SnapshotChunk),
    /// To fetch the rows of a keyspace above a key.
    Page(KeyspaceId, Option<Key>),
}

impl Outgoing {
    /// The step that is due now: to send the next chunk once the one before is acknowledged, to
    /// send that one again, or to fetch rows for the next one where reading them may wait for the
    /// disk.
    pub(crate) fn due(
        &mut self,
        group: &Group,
        store: &Store,
        now: u64,
    ) -> Result<Option<Due>, GroupError> {
        if let Some((sent, sent_at)) = &mut self.sent {
            if now < *sent_at + RESEND_TICKS {
                return Ok(None);
            }
            *sent_at = now;
            return Ok(Some(Due::Chunk(sent.clone())));
        }
        if self.awaits_page {
            return Ok(None);
        }
        if let (Some(&keyspace), None) = (self.keyspaces.front(), &self.page)
            && store.is_unsettled()
        {
            self.awaits_page = true;
            return Ok(Some(Due::Page(keyspace, self.after.clone())));
        }
        let chunk = self.cut(group, store)?;
        self.next_number += 1;
        self.sent = Some((chunk.clone(), now));
        Ok(Some(Due::Chunk(chunk)))
    }

    /// The receiver wants this chunk next: what was sent before it has arrived. Returns the entry
    /// that the snapshot adds up to, if that was its last chunk.
    pub(crate) fn on_wanted(&mut self, next: u32) -> Option<LogIndex> {
        let (arrived, _) = self.sent.take_if(|(sent, _)| sent.number < next)?;
        arrived.start.map(|start| start.position.index)
    }

    fn cut(&mut self, group: &Group, store: &Store) -> Result<SnapshotChunk, GroupError> {
        let (rows, start) = match self.keyspaces.front().copied() {
            Some(keyspace) => (self.page(group, store, keyspace)?, None),
            None => {
                let Changes { mut rows, through } =
                    take_changed(&mut self.changed, group, store, self.chunk_bytes)?;
                if through.is_some() {
                    rows.extend(group.machine.own_rows());
                }
                (rows, through.map(|_| start_of(group.machine.applied())))
            }
        };
        let place = (self.transfer, self.next_number, group.raft.log().start().index);
        Ok(SnapshotChunk::new((group.id, group.replica, self.to), place, rows, start))
    }

    fn page(
        &mut self,
        group: &Group,
        store: &Store,
        keyspace: KeyspaceId,
    ) -> Result<Vec<Row>, GroupError> {
        let page = match self.page.take() {
            Some(page) => page,
            None => store.scan(
                (keyspace, group.id.partition()),
                self.after.as_ref(),
                self.chunk_bytes,
            )?,
        };
        if let Some(key) = page.missed().cloned() {
            return Err(GroupError::Damaged { keyspace, key });
        }
        self.after = page.rows.last().map(|(key, _)| key.clone());
        if page.done {
            self.keyspaces.pop_front();
            self.after = None;
        }
        let row = |(key, record)| Row { keyspace, key, record };
        Ok(page.rows.into_iter().map(row).collect())
    }
}

/// Rows that have changed since they were read, deletes included.
#[derive(Debug)]
pub(crate) struct Changes {
    pub(crate) rows: Vec<Row>,
    /// With the last rows, which are few, the revision at which all that was read is exact.
    pub(crate) through: Option<Revision>,
}

fn take_changed(
    changed: &mut BTreeSet<(KeyspaceId, Key)>,
    group: &Group,
    store: &Store,
    chunk_bytes: usize,
) -> Result<Changes, GroupError> {
    let are_few = changed.len() <= LAST_ROWS_MAX;
    let mut rows = Vec::new();
    let mut bytes = 0;
    while bytes < chunk_bytes
        && let Some((keyspace, key)) = changed.pop_first()
    {
        if let Some(record) = group.rows(store).record(keyspace, &key)? {
            let row = Row { keyspace, key, record };
            bytes += row.cost_bytes();
            rows.push(row);
        }
    }
    let are_last = are_few && changed.is_empty();
    let through = are_last.then(|| group.machine.applied().revision);
    Ok(Changes { rows, through })
}

/// A copy, as its task holds it. The driver forgets it once this is gone.
#[derive(Debug)]
pub(crate) struct RowCopy {
    pub(super) group: GroupId,
    pub(super) number: u64,
    led: oneshot::Receiver<()>,
}

impl RowCopy {
    /// Whether this node has led the group since the copy began, as far as the driver has looked.
    pub(crate) fn is_led(&mut self) -> bool {
        self.led.try_recv() != Err(TryRecvError::Closed)
    }
}

/// A copy, as the driver holds it.
pub(super) struct Noted {
    pub(super) group: GroupId,
    keyspace: KeyspaceId,
    /// The term in which this node leads the group. By another one its rows may have been replaced.
    term: Term,
    changed: BTreeSet<(KeyspaceId, Key)>,
    /// Open as long as the task makes the copy.
    task: oneshot::Sender<()>,
}

impl Noted {
    pub(super) fn begin(number: u64, group: &Group, keyspace: KeyspaceId) -> (Noted, RowCopy) {
        let (task, led) = oneshot::channel();
        // What is applied and not in the store yet.
        let mut changed = group.overlay.keys();
        changed.retain(|(of, _)| *of == keyspace);
        let (group, term) = (group.id, group.raft.term());
        (Noted { group, keyspace, term, changed, task }, RowCopy { group, number, led })
    }

    pub(super) fn note(&mut self, group: GroupId, rows: &[Row]) {
        let rows = rows.iter().filter(|row| (group, row.keyspace) == (self.group, self.keyspace));
        self.changed.extend(rows.map(|row| (row.keyspace, row.key.clone())));
    }

    /// Whether the task still makes the copy, and this node has led the group all the time.
    pub(super) fn goes_on(&self, group: Option<&Group>) -> bool {
        let is_led = |group: &Group| group.raft.is_leader() && group.raft.term() == self.term;
        !self.task.is_closed() && group.is_some_and(is_led)
    }

    pub(super) fn take(&mut self, group: &Group, store: &Store) -> Result<Changes, GroupError> {
        take_changed(&mut self.changed, group, store, CHUNK_BYTES)
    }
}
