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
use coterie_core::quorum::gate::{SyncPermit, decide_sync};
use coterie_core::types::{Epoch, KeyspaceId, NodeId};

use super::AntiEntropy;
use super::digests::read_digests;
use crate::context::env::run_blocking;
use crate::context::progress::idle;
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
        let topology = self.wait_for_epoch(epoch).await;
        let permit = self.check_sync(&topology, epoch)?;
        let reply = match query {
            SyncQuery::Ends { since } => {
                #[cfg(any(test, feature = "testing"))]
                coterie_core::plant!(EndsReadBeforeFence, return planted::ends(self, since).await);
                // The order matters: the ends must include every write up to the fence.
                let fence = self.confirm_fence().await;
                SyncReply::Ends { fence, ends: replica.journal_ends(permit, since).await? }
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
            SyncQuery::Digests { locations } => {
                if !replica.admission.may_start_work(TrafficClass::AntiEntropy) {
                    return Err(ReplicaRejection::Overloaded);
                }
                // A transfer needs the writes that were accepted under earlier rings.
                replica.wait_for_queued_commits().await?;
                // Acquiring cannot fail, because the semaphore is never closed.
                let _permit = idle(self.scan_permits.acquire()).await;
                SyncReply::Digests(
                    read_digests(&self.ownership, topology, &locations).await.digests,
                )
            }
        };
        // A rollback may have been detected in the meantime.
        Ok(replica.has_all_data().then_some(reply))
    }

    fn check_sync(
        &self,
        topology: &Topology,
        peer_epoch: Epoch,
    ) -> Result<SyncPermit, ReplicaRejection> {
        decide_sync(self.ownership.replica.health.overall_row_state(), topology.epoch, peer_epoch)
    }

    /// Returns the topology, after a short wait if this node is behind the peer's `epoch`.
    async fn wait_for_epoch(&self, epoch: Epoch) -> Arc<Topology> {
        let env = &self.ownership.env;
        tokio::select! { biased;
            () = self.ownership.topology.wait_until(|topology| topology.epoch >= epoch) => {}
            () = env.sleep_until(env.now() + RING_WAIT_TIMEOUT) => {}
        }
        self.ownership.topology.load()
    }

    /// Reads a page of a log, and keeps the entries of the partitions that `peer` also owns.
    async fn read_entries(
        &self,
        peer: NodeId,
        topology: Arc<Topology>,
        keyspace: KeyspaceId,
        after: LogPosition,
    ) -> Result<LogPage, ReplicaRejection> {
        let replica = Arc::clone(&self.ownership.replica);
        let log = replica.journal(keyspace).await?;
        // After a change of the ring, the log may have entries that `topology` would wrongly omit.
        let permit = self.check_sync(&self.ownership.topology.load(), topology.epoch)?;
        let local_id = self.ownership.local_id;
        let read = move || -> Result<LogPage, ReplicaRejection> {
            let mut page = replica.journal_entries(permit, &log, keyspace, after)?;
            let placement = topology.placement(keyspace).ok_or(ReplicaRejection::NotServing)?;
            page.entries.retain(|(key, _)| {
                let owners = placement.current_owners(topology.ring.partition_of(key));
                owners.contains(&peer) && owners.contains(&local_id)
            });
            Ok(page)
        };
        run_blocking(&*self.ownership.env, read).await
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
