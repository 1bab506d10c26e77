//! The reads that writes to siblings and record keyspaces need: the clock before an update, and the
//! full row for a replica that lacks earlier updates.

use coterie_core::kv::{Guarantee, QuorumSize, Receipt, RequestError, RequestOptions};
use coterie_core::message::ReadMode;
use coterie_core::quorum::read::{ReadParams, ReadSuccess};
use coterie_core::types::level::Level;
use coterie_core::types::{Key, KeyspaceId, Moment, RowData};
use coterie_core::version::dvv::Context;

use crate::quorum::{Coordinator, KeyRequest};
use crate::replica::KeyLookup;
use crate::topology::AccessKind;

impl Coordinator {
    /// Returns the merged clocks of a read quorum, or `None` if none of its replicas has the key.
    /// The result covers `seen`. Retries if the ring changes, and repairs no replica.
    pub(super) async fn read_clock(
        &self,
        key_request: &KeyRequest<'_>,
        seen: Option<&Context>,
    ) -> Result<(Option<Context>, Receipt), RequestError> {
        let KeyRequest { keyspace, options, started, deadline, .. } = *key_request;
        loop {
            let topology = self.ownership.topology.load();
            let rule = self.quorum_rule(&topology, keyspace, AccessKind::Read, options)?;
            let partition = rule.placement.ring.partition_of(key_request.key);
            let summary = rule.summarize(rule.placement.ring_for_reads(partition), partition)?;
            let key = key_request.key.clone();
            let want = ReadMode::Clock;
            let epoch = topology.epoch;
            let floor = topology.agreed_floor((keyspace, partition)).at;
            let lookup = KeyLookup { keyspace, partition, key, want, epoch, floor, deadline };
            let mut setup = self.plan_read(&topology, &rule, partition, key_request, seen)?;
            // The other quorums would only receive repairs.
            setup.quorums.retain(|quorum| quorum.is_authoritative());
            let setup = ReadParams { version_only: true, blocking_repair: false, ..setup };
            let error = match self.start_read_attempt(setup, lookup, started).await {
                Ok(ReadSuccess { clock, version, responded: acknowledged, .. }) => {
                    let receipt = summary.to_receipt(&topology, self.ownership.local_id);
                    let receipt = Receipt { version, acknowledged, ..receipt };
                    return Ok((clock.map(|clock| *clock), receipt));
                }
                Err(error) => error,
            };
            Box::pin(self.wait_for_newer_ring(error, epoch, started, deadline)).await?;
        }
    }

    /// Reads the owners of a key, nearest first, until their merged row covers the writes in `seen`
    /// that are above the reap floor. Returns `None` if that fails, or if the key has no row.
    pub(super) async fn read_row_covering(
        &self,
        keyspace: KeyspaceId,
        key: &Key,
        seen: Context,
        deadline: Moment,
    ) -> Option<RowData> {
        let guarantee = Guarantee::for_quorum(Some(QuorumSize::Level(Level::One)), None);
        let options = RequestOptions { guarantee, ..RequestOptions::default() };
        let started = self.ownership.env.now();
        let key_request = KeyRequest { keyspace, key, options: &options, started, deadline };
        let (record, _) = self.read_row(&key_request, Some(seen)).await.ok()?;
        record
    }
}
