//! Holds the deltas and updates that arrive before the writes that they depend on.
//!
//! Concurrent updates of a record reach its replicas in different orders, so the missing writes are
//! usually in flight. A rejection would make the coordinator send the full row. The committer
//! therefore keeps such an entry for a short time, and tries it again when its key changes.
//!
//! A held entry has passed the checks of the ring and the reap fence, and counts as queued. It gets
//! its last attempt in the commit of a *barrier*: an entry that drops rows, or that waits for all
//! queued writes.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::message::ReplicaRejection;
use coterie_core::types::{Key, Moment};

use crate::context::env::Env;
use crate::replica::committer::queue::{QueueEntry, QueuedRow, RowStatus};

/// How long an entry waits for the writes that it depends on.
const MAX_HOLD_TIME: Duration = Duration::from_millis(100);

const MAX_HELD_ROWS: usize = 4096;
const MAX_HELD_BYTES: usize = 16 << 20;

/// The entries that wait for earlier writes.
#[derive(Default)]
pub(super) struct HeldEntries {
    entries: Vec<QueueEntry>,
    /// The time of the next attempt, or `None` if no entry is held.
    retry_at: Option<Moment>,
}

impl HeldEntries {
    pub(super) fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    /// Waits until the next attempt is due. Never returns if no entry is held.
    pub(super) async fn wait_for_retry(&self, env: &dyn Env) {
        match self.retry_at {
            Some(retry_at) => env.sleep_until(retry_at).await,
            None => std::future::pending().await,
        }
    }

    /// Moves all entries to the front of `batch` if their next attempt is due.
    pub(super) fn release(
        &mut self,
        batch: &mut Vec<QueueEntry>,
        env: &dyn Env,
        is_stopping: bool,
    ) {
        let Some(retry_at) = self.retry_at else { return };
        if is_stopping || retry_at <= env.now() || batch.iter().any(QueueEntry::is_barrier) {
            for queued in self.entries.iter_mut().filter_map(QueueEntry::as_row_mut) {
                queued.status = RowStatus::Accepted;
            }
            batch.splice(..0, in_causal_order(std::mem::take(&mut self.entries)));
            self.retry_at = None;
        }
    }

    /// Takes the entries that must wait out of `batch`, which has just been committed, and
    /// schedules the next attempt.
    pub(super) fn hold(&mut self, batch: &mut Vec<QueueEntry>, env: &dyn Env) {
        if self.is_empty() && !rows(batch).any(lacks_earlier_writes) {
            return;
        }
        let now = env.now();
        let may_wait = |queued: &QueuedRow| {
            lacks_earlier_writes(queued) && queued.held_until.is_none_or(|until| now < until)
        };
        let waiting = || rows(&self.entries).chain(rows(batch).filter(|queued| may_wait(queued)));
        let fits = waiting().count() <= MAX_HELD_ROWS
            && waiting().map(QueuedRow::cost_bytes).sum::<usize>() <= MAX_HELD_BYTES;
        if fits && !batch.iter().any(QueueEntry::is_barrier) {
            let taken = batch.extract_if(.., |entry| entry.as_row().is_some_and(may_wait));
            self.entries.extend(taken);
        }
        for queued in self.entries.iter_mut().filter_map(QueueEntry::as_row_mut) {
            // Leave the sender enough time to supply the full row.
            let hold_time = MAX_HOLD_TIME.min(queued.deadline.since(now) / 4);
            queued.held_until.get_or_insert(now + hold_time);
        }
        let keys: BTreeSet<&Key> = rows(&self.entries).map(|queued| &queued.row.key).collect();
        let has_changed =
            rows(batch).any(|queued| queued.is_accepted() && keys.contains(&queued.row.key));
        self.retry_at = match has_changed {
            true => Some(now),
            false => rows(&self.entries).filter_map(|queued| queued.held_until).min(),
        };
    }
}

/// Sorts deltas by their timestamps, so that one commit can apply a whole chain of them. Updates
/// come last, and the rows of an atomic batch stay together.
fn in_causal_order(entries: Vec<QueueEntry>) -> impl Iterator<Item = QueueEntry> {
    let mut writes: Vec<Vec<QueueEntry>> = Vec::new();
    let mut write = Vec::new();
    for entry in entries {
        let is_last_row = !entry.has_next_row();
        write.push(entry);
        if is_last_row {
            writes.push(std::mem::take(&mut write));
        }
    }
    let position = |queued: &QueuedRow| (queued.update.is_some(), queued.row.record.version);
    writes.sort_by_key(|write| rows(write).next().map(position));
    writes.into_iter().flatten()
}

fn rows(entries: &[QueueEntry]) -> impl Iterator<Item = &QueuedRow> {
    entries.iter().filter_map(QueueEntry::as_row)
}

fn lacks_earlier_writes(queued: &QueuedRow) -> bool {
    queued.status == RowStatus::Rejected(ReplicaRejection::ContextNotReached)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use coterie_core::types::{KeyspaceId, PartitionId, Row, RowData, Timestamp, Version};

    use super::*;
    use crate::context::env::SystemEnv;
    use crate::replica::committer::queue::ReplyTo;

    fn entry_with_gap(timestamp: u64) -> QueueEntry {
        let version = Version { timestamp: Timestamp(timestamp), ..Version::NONE };
        let record = RowData::new(version, None);
        let row = Row { keyspace: KeyspaceId::DEFAULT, key: Key::from("k"), record };
        let status = RowStatus::Rejected(ReplicaRejection::ContextNotReached);
        QueueEntry::Row(QueuedRow { status, ..QueuedRow::for_test(PartitionId(0), row, None) })
    }

    #[test]
    fn deltas_are_retried_in_timestamp_order() {
        let env = SystemEnv::new();
        let mut held = HeldEntries::default();
        let mut batch = Vec::from([3, 1, 2].map(entry_with_gap));
        held.hold(&mut batch, &env);
        held.release(&mut batch, &env, true);
        let timestamps = rows(&batch).map(|queued| queued.row.record.version.timestamp.0);
        assert_eq!(timestamps.collect::<Vec<_>>(), [1, 2, 3]);
    }

    #[test]
    fn no_entry_is_held_past_a_barrier() {
        let env = SystemEnv::new();
        let barrier = || QueueEntry::Groups(Arc::default(), ReplyTo::Discard);
        let mut held = HeldEntries::default();
        let mut batch = vec![entry_with_gap(1)];
        held.hold(&mut batch, &env);
        assert!(batch.is_empty());

        batch.push(barrier());
        held.release(&mut batch, &env, false);
        assert!(held.is_empty() && batch[0].as_row().is_some_and(QueuedRow::is_accepted));

        let mut batch = vec![entry_with_gap(1), barrier()];
        held.hold(&mut batch, &env);
        assert!(held.is_empty());
    }
}
