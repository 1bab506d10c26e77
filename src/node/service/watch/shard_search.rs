//! Finds the positions at which a watch of a strong keyspace starts in order to report the changes
//! since a time.
//!
//! Revisions are timestamps, and increase with the log index. Each shard is therefore
//! [searched](coterie_core::shard::watch::search) with ordinary polls that return one entry.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::load::shares::UserId;
use coterie_core::shard::watch::search::{NextChange, TimeSearch};
use coterie_core::shard::watch::{KeySelection, WatchPoll, WatchTarget};
use coterie_core::types::{GroupId, LogIndex, NodeId};
use futures_util::future::FutureExt;

use super::memory::{ReadClass, WatchMemory};
use super::pollers::{RETRY_BACKOFF, ShardError, poll_replica};
use crate::raft::client::GroupClient;

/// The search in one shard.
pub(super) struct ShardSearch<'a> {
    pub(super) client: &'a Arc<GroupClient>,
    pub(super) memory: &'a Arc<WatchMemory>,
    pub(super) user: UserId,
    /// The memory to reserve for each poll.
    pub(super) max_page_bytes: usize,
    pub(super) group: GroupId,
    /// The shard's index when the watch was opened.
    pub(super) end: LogIndex,
    /// The time to find, in Unix milliseconds.
    pub(super) start_ms: u64,
}

/// The result of probing the replicas of a shard.
struct Probed {
    next: NextChange,
    /// False if the change is missing, but a replica that has failed may have it.
    is_certain: bool,
}

impl ShardSearch<'_> {
    /// Returns the position, or `None` once all responsive replicas agree that they lack a change.
    /// It has no time limit.
    pub(super) async fn run(self) -> Option<LogIndex> {
        let env = &self.client.env;
        loop {
            let mut search = TimeSearch::new(self.end.0.into());
            let mut is_certain = true;
            while let Some(after) = search.next_probe() {
                let probed = self.probe(LogIndex(after as u64)).await;
                is_certain &= probed.is_certain;
                search.on_probed(after, probed.next);
            }
            if is_certain || search.position().is_some() {
                return search.position().map(|position| LogIndex(position as u64));
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Returns the first change after an index. It is missing if no responding replica has it.
    async fn probe(&self, after: LogIndex) -> Probed {
        let client = self.client;
        loop {
            let mut is_missing = false;
            let mut is_certain = true;
            let mut nodes = client.candidate_nodes(self.group);
            nodes.retain(|node| client.is_responsive(*node));
            for node in nodes {
                match self.probe_replica(node, after).await {
                    Some(NextChange::Missing) => is_missing = true,
                    Some(next) => return Probed { next, is_certain: true },
                    None => is_certain = false,
                }
            }
            if is_missing {
                return Probed { next: NextChange::Missing, is_certain };
            }
            client.env.sleep_until(client.env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Returns `None` if the replica on `node` is unavailable or lagging.
    async fn probe_replica(&self, node: NodeId, after: LogIndex) -> Option<NextChange> {
        let ShardSearch { memory, user, max_page_bytes, group, .. } = *self;
        let client = Arc::clone(self.client);
        // A change to any key dates the position.
        let selection = KeySelection::Prefix(Bytes::new());
        let poll = WatchPoll {
            target: WatchTarget { keyspace: group.keyspace, selection },
            after,
            max_bytes: 1,
            wait: Duration::ZERO,
            user,
            is_shared: false,
        };
        let class = ReadClass { user, node: Some(node) };
        let start = move || poll_replica(client, node, group, poll).boxed();
        let page = match memory.read(class, max_page_bytes, start).await.ok()?.take()? {
            Ok(page) => page,
            Err(ShardError::Gone { .. }) => return Some(NextChange::Missing),
            Err(ShardError::Unavailable) => return None,
        };
        match page.entries.first() {
            Some(entry) if entry.revision.wall_ms() < self.start_ms => {
                Some(NextChange::Earlier(entry.index.0.into()))
            }
            Some(_) => Some(NextChange::Later),
            None => (page.through >= self.end).then_some(NextChange::Later),
        }
    }
}
