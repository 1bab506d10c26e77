//! Replaces the delta of a write with the full row, for the nodes that cannot use the delta: a
//! replica that lacks earlier updates, and a fallback.
//!
//! The coordinator reads the row from the owners, at least one of which has the update. The row may
//! include later updates too. The quorum keeps waiting for the node, as if it were slow.

use coterie_core::message::ReplicaRejection;
use coterie_core::types::{MAX_ROW_BYTES, Moment, NodeId, Row, WriteRows};
use coterie_core::version::delta::replication::{context_of_delta, is_delta};
use coterie_core::version::dvv::Context;
use futures_util::future::join_all;

use super::{FullRowRecipient, WriteAction, WriteActions, WriteOperation};
use crate::quorum::Coordinator;

/// The maximum number of a batch's rows that are fetched concurrently.
const MAX_CONCURRENT_FETCHES: usize = 16;

impl WriteOperation {
    pub(super) fn has_delta(&self) -> bool {
        self.write.rows.iter().any(|row| is_delta(row.keyspace.merge_strategy(), &row.record))
    }

    /// Sends the full row to `node` at most once, after fetching it if necessary.
    pub(super) fn send_full_row(
        &mut self,
        node: NodeId,
        hint_for: Option<NodeId>,
        now: Moment,
        actions: &mut WriteActions,
    ) {
        if self.full_row_recipients.iter().any(|recipient| recipient.node == node) {
            return;
        }
        let is_waiting = self.has_delta();
        if !is_waiting {
            actions.push(self.send_action(node, hint_for, now));
        } else if !self.full_row_recipients.iter().any(|recipient| recipient.is_waiting) {
            let rows = self.write.rows.clone();
            actions.push(WriteAction::FetchFullRow { rows, deadline: self.deadline });
        }
        self.full_row_recipients.push(FullRowRecipient { node, hint_for, is_waiting });
    }

    /// Sends the fetched row to the nodes that wait for it. If the fetch has failed, they count as
    /// having rejected the write.
    fn on_full_row_fetched(
        &mut self,
        fetched: Option<WriteRows>,
        now: Moment,
        actions: &mut WriteActions,
    ) {
        if let Some(rows) = fetched {
            self.write.rows = rows;
        }
        for index in 0..self.full_row_recipients.len() {
            let FullRowRecipient { node, hint_for, is_waiting } = self.full_row_recipients[index];
            if !is_waiting {
                continue;
            }
            self.full_row_recipients[index].is_waiting = false;
            if self.has_delta() {
                self.on_response(node, Err(ReplicaRejection::ContextNotReached), now);
            } else {
                actions.push(self.send_action(node, hint_for, now));
            }
        }
    }
}

impl Coordinator {
    /// Fetches the full row for the write `op_id` in the background, because the write may outlive
    /// its client's task.
    pub(super) fn start_full_row_fetch(&self, op_id: u64, rows: WriteRows, deadline: Moment) {
        let Some(coordinator) = self.weak_self.upgrade() else { return };
        self.ownership.replica.metrics.deltas_replaced.inc();
        self.ownership.tasks.spawn_until_stop(async move {
            let fetched = coordinator.fetch_full_rows(rows, deadline).await;
            let now = coordinator.ownership.env.now();
            coordinator.update_write(op_id, now, |operation, actions| {
                operation.on_full_row_fetched(fetched, now, actions);
            });
        });
    }

    /// Returns `rows` with a full row in place of each delta, if they fit in one message.
    async fn fetch_full_rows(&self, rows: WriteRows, deadline: Moment) -> Option<WriteRows> {
        let rows: Vec<Row> = rows.into_rows().collect();
        let mut fetched = Vec::new();
        let mut bytes = 0;
        for chunk in rows.chunks(MAX_CONCURRENT_FETCHES) {
            let mut fetches = Vec::new();
            for row in chunk {
                fetches.push(self.fetch_full_row(row.clone(), deadline));
            }
            for row in join_all(fetches).await {
                let row = row?;
                bytes += row.key.0.len() + row.record.value_len();
                fetched.push(row);
            }
            if bytes > MAX_ROW_BYTES {
                return None;
            }
        }
        WriteRows::from_rows(fetched)
    }

    /// Returns a row that includes the update of `delta`, which may already be a full row.
    async fn fetch_full_row(&self, delta: Row, deadline: Moment) -> Option<Row> {
        if !is_delta(delta.keyspace.merge_strategy(), &delta.record) {
            return Some(delta);
        }
        let update = context_of_delta(&delta.record)?;
        let read = self.read_row_covering(delta.keyspace, &delta.key, update.clone(), deadline);
        let record = read.await?;
        // The read ignores an update at or below the reap floor, but an acknowledgment must not.
        let has_update = Context::from_clock_of(&record).ok()?.covers(&update);
        has_update.then_some(Row { record, ..delta })
    }
}
