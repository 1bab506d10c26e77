//! Responds to the anti-entropy queries of peers. The node keeps no state for them.

use std::sync::Arc;
use std::time::Duration;

use coterie_core::codec::Reader;
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{Message, OpaqueMessage, ReplicaRejection, RequestId};
use coterie_core::quorum::anti_entropy::{
    MESSAGE_FORMAT, SyncQuery, SyncReply, SyncRequest, range_digest,
};
use coterie_core::quorum::feed::log::{LogPage, LogPosition};
use coterie_core::types::{Epoch, KeyspaceId, NodeId};

use super::AntiEntropy;
use crate::context::env::run_blocking;
use crate::topology::Topology;

/// How long this node waits to receive the newer ring that a peer already has.
pub(super) const RING_WAIT_TIMEOUT: Duration = Duration::from_secs(1);

/// The response to a query. It is `Ok(None)` while the node is refilling.
pub(super) type SyncResult = Result<Option<SyncReply>, ReplicaRejection>;

impl AntiEntropy {
    /// Serves a peer's query in a background task.
    pub(crate) fn on_request(self: &Arc<Self>, from: NodeId, message: OpaqueMessage) {
        let OpaqueMessage { request, body } = message;
        let Ok(query) = MESSAGE_FORMAT.decode::<SyncRequest>(Reader::new(&body)) else {
            return self.send_result(from, request, &Err(ReplicaRejection::Corrupt));
        };
        let Ok(permit) = Arc::clone(&self.query_permits).try_acquire_owned() else {
            return self.send_result(from, request, &Err(ReplicaRejection::Overloaded));
        };
        let this = Arc::clone(self);
        self.ownership.tasks.spawn_until_stop(async move {
            this.send_result(from, request, &this.serve(from, query).await);
            drop(permit);
        });
    }

    fn send_result(&self, to: NodeId, request: RequestId, result: &SyncResult) {
        self.calls.send_reply(to, TrafficClass::AntiEntropy, reply_message(request, result));
    }

    async fn serve(&self, from: NodeId, SyncRequest { epoch, query }: SyncRequest) -> SyncResult {
        let replica = &self.ownership.replica;
        if !replica.has_all_data() {
            return Ok(None);
        }
        let topology = self.wait_for_epoch(epoch).await?;
        Ok(Some(match query {
            SyncQuery::Ends { since } => {
                #[cfg(any(test, feature = "testing"))]
                coterie_core::plant!(EndsReadBeforeFence, return planted::ends(self, since).await);
                // The order matters: the ends must include every write up to the fence.
                let fence = self.confirm_fence().await;
                SyncReply::Ends { fence, ends: replica.journal_ends(since).await? }
            }
            SyncQuery::Entries { keyspace, after } => {
                SyncReply::Entries(self.read_entries(from, topology, keyspace, after).await?)
            }
            SyncQuery::Range { location, after, through, digest } => {
                if !replica.admission.may_start_work(TrafficClass::AntiEntropy) {
                    return Err(ReplicaRejection::Overloaded);
                }
                let (page, _) = self
                    .scan_versions(&topology, location, after.as_ref(), through.as_ref())
                    .await?;
                match page.reached.is_none() && range_digest(&page.rows) == digest {
                    true => SyncReply::SameRange,
                    false => SyncReply::Versions(page),
                }
            }
        }))
    }

    /// Returns the topology of the peer's `epoch`, after a short wait if this node is behind.
    async fn wait_for_epoch(&self, epoch: Epoch) -> Result<Arc<Topology>, ReplicaRejection> {
        let env = &self.ownership.env;
        tokio::select! { biased;
            () = self.ownership.topology.wait_until(|topology| topology.epoch >= epoch) => {}
            () = env.sleep_until(env.now() + RING_WAIT_TIMEOUT) => {}
        }
        let topology = self.ownership.topology.load();
        match topology.epoch.cmp(&epoch) {
            std::cmp::Ordering::Less => Err(ReplicaRejection::NotServing),
            std::cmp::Ordering::Equal => Ok(topology),
            std::cmp::Ordering::Greater => Err(ReplicaRejection::StaleRing),
        }
    }

    /// Reads a page of a log, and keeps the entries of the partitions that `peer` also owns.
    async fn read_entries(
        &self,
        peer: NodeId,
        topology: Arc<Topology>,
        keyspace: KeyspaceId,
        after: LogPosition,
    ) -> Result<LogPage, ReplicaRejection> {
        let replica = &self.ownership.replica;
        let log = replica.journal(keyspace).await?;
        // After a change of the ring, the log may have entries that `topology` would wrongly omit.
        if self.ownership.topology.load().epoch != topology.epoch {
            return Err(ReplicaRejection::StaleRing);
        }
        let store = Arc::clone(&replica.store);
        let local_id = self.ownership.local_id;
        let read = move || {
            let page = log.read_after(&store, keyspace, after);
            page.map(|mut page| {
                let placement = topology.placement(keyspace);
                page.entries.retain(|(key, _)| {
                    let partition = topology.ring.partition_of(key);
                    let owners = placement.map_or(&[][..], |it| it.current_owners(partition));
                    owners.contains(&peer) && owners.contains(&local_id)
                });
                (page, placement.is_some())
            })
        };
        match run_blocking(&*self.ownership.env, read).await {
            Ok((page, true)) => Ok(page),
            Ok((_, false)) => Err(ReplicaRejection::NotServing),
            Err(error) => Err(replica.rejection_for_store_error(&error)),
        }
    }
}

/// Returns the message that rejects a query.
pub(crate) fn rejection_reply(request: RequestId, rejection: ReplicaRejection) -> Message {
    reply_message(request, &Err(rejection))
}

fn reply_message(request: RequestId, result: &SyncResult) -> Message {
    Message::AntiEntropyReply(OpaqueMessage { request, body: MESSAGE_FORMAT.encode(result) })
}

#[cfg(any(test, feature = "testing"))]
mod planted {
    use super::*;

    /// Reads the ends of the journal before it confirms the fence.
    pub(super) async fn ends(anti_entropy: &AntiEntropy, since: Option<LogPosition>) -> SyncResult {
        let ends = anti_entropy.ownership.replica.committer.journal.ends(since);
        let ends = ends.ok_or(ReplicaRejection::NotServing)?;
        Ok(Some(SyncReply::Ends { fence: anti_entropy.confirm_fence().await, ends }))
    }
}
