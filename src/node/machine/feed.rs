//! Enables the [change feed](coterie_core::shard::feed) of the groups that this node leads, and
//! reads it for the watches that the in-memory history cannot serve.
//!
//! [`crate::shard::feed_trim`] deletes the rows that exceed the retention.

use coterie_core::cluster::system::SystemState;
use coterie_core::message::GroupResponse;
use coterie_core::shard::ForwardRejection;
use coterie_core::shard::command::{Command, Operation};
use coterie_core::shard::feed::FeedRow;
use coterie_core::shard::watch::feed::page_from_feed_rows;
use coterie_core::shard::watch::{KeySelection, WatchPage};
use coterie_core::types::{GroupId, KeyspaceId, LogIndex};
use coterie_storage::store::{Store, StoreError};

use crate::machine::fetch::{FetchRequest, FetchStartState, RowFetch};
use crate::machine::pending::{GroupResult, Requester};
use crate::raft::group::{GroupReplica, StepEffects};
use crate::raft::host::GroupHost;

/// A watch poll whose next change is no longer in the in-memory history.
#[derive(Debug)]
pub(crate) struct FeedRead {
    pub(crate) selection: KeySelection,
    /// The watch's position.
    pub(crate) after: LogIndex,
    /// The oldest position that the in-memory history can serve.
    pub(crate) history_start: LogIndex,
    pub(crate) max_bytes: usize,
    pub(crate) requester: Requester,
}

impl FeedRead {
    /// Reads the next page of changes from the store. Blocks on the disk.
    pub(crate) fn read_page(&self, group: GroupId, store: &Store) -> Result<WatchPage, StoreError> {
        let after = FeedRow::key_for(self.after);
        let rows = store.scan(group.feed_location(), Some(&after), self.max_bytes)?.rows;
        let rows = || rows.iter().map(|(key, record)| (key, record));
        let page = page_from_feed_rows(rows(), self.after, &self.selection, self.max_bytes);
        Ok(page.unwrap_or_else(|| {
            let first = rows().find_map(|(key, record)| FeedRow::decode(key, record));
            WatchPage::Gone { oldest: first.map_or(self.history_start, |row| row.previous) }
        }))
    }
}

impl GroupHost {
    /// Copies the feed settings of the keyspaces from the system state.
    pub(crate) fn update_feed_settings(&mut self, state: &SystemState) {
        let keyspaces = state.keyspaces().filter(|keyspace| !keyspace.feed.is_unset());
        self.feed_settings = keyspaces.map(|keyspace| (keyspace.id, keyspace.feed)).collect();
    }

    /// Proposes the keyspace's feed settings to a group that this node leads, unless they are in
    /// its log already.
    ///
    /// This precedes every client proposal, so a keyspace that is created with a feed records even
    /// its first write.
    pub(crate) fn propose_feed_settings(&mut self, id: GroupId) {
        let Some(&settings) = self.feed_settings.get(&id.keyspace) else { return };
        let generation = settings.generation;
        let is_due = |group: &GroupReplica| {
            group.raft.is_leader()
                && group.machine.applied_state().feed.generation < generation
                // A leader's entries stay in its log for the rest of its term.
                && group.proposed_feed != Some((group.raft.term(), generation))
        };
        if !self.group(id).is_some_and(is_due) {
            return;
        }
        let Some(group) = self.group_mut(id) else { return };
        let operation = Operation::SetFeed { generation, is_enabled: settings.retention.is_some() };
        if group.raft.propose(Command::new(operation).encode()).is_ok() {
            group.proposed_feed = Some((group.raft.term(), generation));
        }
    }

    /// Calls [`GroupHost::propose_feed_settings`] for every group, including those without writes.
    pub(crate) fn propose_all_feed_settings(&mut self) {
        for id in
            self.group_ids_matching(|group| self.feed_settings.contains_key(&group.id.keyspace))
        {
            self.propose_feed_settings(id);
        }
    }
}

impl GroupReplica {
    /// Serves a poll from the feed rows that are not in the store yet, if they include its next
    /// change. Otherwise that change can only be in the store, and a background read is started.
    pub(crate) fn start_feed_read(&mut self, read: FeedRead, effects: &mut StepEffects) {
        let after = FeedRow::key_for(read.after);
        let recent = self.overlay.rows_after(KeyspaceId::FEED, Some(&after));
        if let Some(page) = page_from_feed_rows(recent, read.after, &read.selection, read.max_bytes)
        {
            effects.responses.push((read.requester, Ok(GroupResponse::Watched(page))));
        } else if self.pending.can_accept_read(self.fetches.in_flight_count()) {
            let start = self.fetches.start_fetch(self.overlay.published);
            let request = FetchRequest::Feed(start, read);
            effects.fetches.push(RowFetch { group: self.id, replica: self.replica, request });
        } else {
            effects.responses.push((read.requester, Err(ForwardRejection::Overloaded)));
        }
    }

    /// Returns the response to a poll whose background read has completed.
    pub(crate) fn finish_feed_read(
        &mut self,
        start: FetchStartState,
        page: Result<WatchPage, StoreError>,
    ) -> GroupResult {
        // A snapshot drops the rows before it replaces them, so the read may have missed some.
        if !self.fetches.finish_fetch(start) || self.installing {
            return Err(ForwardRejection::NotLeader { leader: None });
        }
        page.map(GroupResponse::Watched).map_err(|error| {
            tracing::error!(group = %self.id, %error, "failed to read the change feed for a watch");
            ForwardRejection::Storage
        })
    }
}
