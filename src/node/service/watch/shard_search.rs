//! Finds the positions at which a watch of a strong keyspace starts in order to report the changes
//! since a time.
//!
//! Revisions are timestamps, and increase with the log index. Each shard is therefore
//! [searched](coterie_core::shard::watch::search) with ordinary polls that return one entry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::RequestError;
use coterie_core::shard::watch::search::{NextChange, TimeSearch};
use coterie_core::shard::watch::token::WatchPositions;
use coterie_core::shard::watch::{KeySelection, WatchPoll, WatchTarget};
use coterie_core::types::{GroupId, LogIndex, Moment, NodeId, PartitionId, Revision};
use futures_util::future::{FutureExt, try_join_all};

use super::memory::ReadClass;
use super::pollers::{RETRY_BACKOFF, ShardError, poll_replica};
use super::{WatchContext, WatchEnd, WatchLoss};

/// Returns the position of the Unix time `start_ms` in each shard, given its `current` index and
/// revision.
pub(super) async fn find_positions(
    context: &WatchContext,
    current: BTreeMap<PartitionId, (LogIndex, Revision)>,
    start_ms: u64,
    deadline: Moment,
) -> Result<WatchPositions, WatchEnd> {
    let mut searches = Vec::new();
    for (shard, (end, revision)) in current {
        searches.push(ShardSearch { context, shard, end, start_ms, deadline }.run(revision));
    }
    Ok(try_join_all(searches).await?.into_iter().collect())
}

/// The search in one shard.
struct ShardSearch<'a> {
    context: &'a WatchContext,
    shard: PartitionId,
    /// The shard's index when the watch was opened.
    end: LogIndex,
    start_ms: u64,
    deadline: Moment,
}

/// The result of probing the replicas of a shard.
struct Probed {
    next: NextChange,
    /// False if the change is missing, but a replica that has failed may have it.
    is_certain: bool,
}

impl ShardSearch<'_> {
    /// Returns the shard and its position. `revision` is that of the entry at `end`.
    async fn run(self, revision: Revision) -> Result<(PartitionId, LogIndex), WatchEnd> {
        if revision.wall_ms() < self.start_ms {
            return Ok((self.shard, self.end));
        }
        let position = tokio::select! { biased;
            position = self.search() => position,
            () = self.context.client.env.sleep_until(self.deadline) => {
                return Err(self.timeout_error().into());
            }
        };
        let position = position.filter(|it| *it > 0 || !self.context.is_restored());
        let position = position.ok_or(WatchEnd::Lost(WatchLoss::FeedTooShort(self.shard)))?;
        Ok((self.shard, LogIndex(position as u64)))
    }

    /// Returns the position, or `None` once all responsive replicas agree that they lack a change.
    async fn search(&self) -> Option<u128> {
        let env = &self.context.client.env;
        loop {
            let mut search = TimeSearch::new(self.end.0.into());
            let mut is_certain = true;
            while let Some(after) = search.next_probe() {
                let probed = self.probe(LogIndex(after as u64)).await;
                is_certain &= probed.is_certain;
                search.on_probed(after, probed.next);
            }
            if is_certain || search.position().is_some() {
                return search.position();
            }
            env.sleep_until(env.now() + RETRY_BACKOFF).await;
        }
    }

    /// Returns the first change after an index. It is missing if no responding replica has it.
    async fn probe(&self, after: LogIndex) -> Probed {
        let client = &self.context.client;
        loop {
            let mut is_missing = false;
            let mut is_certain = true;
            let mut nodes = client.candidate_nodes(self.group());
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
        let WatchContext { client, memory, user, max_page_bytes, .. } = self.context;
        let client = Arc::clone(client);
        let group = self.group();
        // A change to any key dates the position.
        let selection = KeySelection::Prefix(Bytes::new());
        let poll = WatchPoll {
            target: WatchTarget { keyspace: group.keyspace, selection },
            after,
            max_bytes: 1,
            wait: Duration::ZERO,
            user: *user,
            is_shared: false,
        };
        let class = ReadClass { user: *user, node: Some(node) };
        let start = move || poll_replica(client, node, group, poll).boxed();
        let page = match memory.read(class, *max_page_bytes, start).await.ok()?.take()? {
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

    fn group(&self) -> GroupId {
        GroupId::new(self.context.watched.keyspace, self.shard)
    }

    fn timeout_error(&self) -> RequestError {
        RequestError::not_serving(format!(
            "the watch cannot start because the change feed of shard {} was not searched in time; \
             retry, or raise the timeout",
            self.shard.0
        ))
    }
}
