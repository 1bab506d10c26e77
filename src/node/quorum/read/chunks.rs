//! Reads the keys of a [chunk](coterie_core::kv::chunk) with one message to each of R replicas.
//!
//! Each key has its own [`ReadQuorum`], and is served if these responses complete it. Any other key
//! is left to a read of its own, which hedges, fetches values and repairs replicas.

use std::collections::BTreeSet;
use std::time::Duration;

use coterie_core::kv::{Reply, RequestError, RequestOptions};
use coterie_core::load::admission::TrafficClass;
use coterie_core::message::{
    DataOrVersion, Message, ReadKeys, ReadMode, ReplicaReadResult, RequestId,
};
use coterie_core::quorum::read::{ReadEffect, ReadQuorum};
use coterie_core::types::{Key, KeyspaceId, NodeId};
use futures_util::future::join_all;
use tokio::sync::oneshot;

use super::{apply_replica_response, build_reply, into_record_and_receipt};
use crate::quorum::Coordinator;
use crate::topology::AccessKind;

/// How much longer than the read of one key a chunk waits for a replica.
const HEDGE_MARGIN: Duration = Duration::from_millis(100);

impl Coordinator {
    /// Reads keys, and calls `deliver` with the index and the result of each that it serves. Fails
    /// only before it has delivered any.
    pub(crate) async fn read_chunk(
        &self,
        keyspace: KeyspaceId,
        keys: &[Key],
        options: &RequestOptions,
        deliver: &(dyn Fn(usize, Result<Reply, RequestError>) + Sync),
    ) -> Result<(), RequestError> {
        let timeout = self.request_timeout(options.timeout);
        let key_request = self.new_key_request(keyspace, &keys[0], options, timeout);
        let started = key_request.started;
        let topology = self.ownership.topology.load();
        let rule = self.quorum_rule(&topology, keyspace, AccessKind::Read, options)?;
        if !rule.placement.share_owners(keys.iter()) {
            return Ok(());
        }
        let partition = topology.ring.partition_of(&keys[0]);
        let summary = rule.summarize(rule.placement.ring_for_reads(partition), partition)?;
        let setup = self.plan_read(&topology, &rule, partition, &key_request, None)?;
        let wait = setup.hedge_after.map_or(timeout, |after| after + HEDGE_MARGIN).min(timeout / 2);
        let floor_of = |key| topology.agreed_floor((keyspace, topology.ring.partition_of(key))).at;
        let read = ReadKeys {
            request: RequestId(0),
            keyspace,
            keys: keys.iter().map(|key| (key.clone(), floor_of(key))).collect(),
            has_values: true,
            epoch: topology.epoch,
        };
        let mut sent = ReadQuorum::new(setup, started);
        let mut contacted = Vec::new();
        while let Some(effect) = sent.poll() {
            let ReadEffect::SendRequest { to, want } = effect else { return Ok(()) };
            contacted.push((to, matches!(want, ReadMode::Value)));
        }
        // The peers read while this node does.
        contacted.sort_by_key(|(node, _)| *node == self.ownership.local_id);
        let mut requests = Vec::new();
        for &(node, has_values) in &contacted {
            requests.push(self.read_keys_from(node, ReadKeys { has_values, ..read.clone() }));
        }
        let mut responses: Vec<_> = tokio::select! { biased;
            responses = join_all(requests) => responses.into_iter().map(Vec::into_iter).collect(),
            () = self.ownership.env.sleep_until(started + wait) => return Ok(()),
        };
        let receipt = summary.to_receipt(&topology, self.ownership.local_id);
        let wall_ms = self.ownership.replica.clock.expiry_check_ms();
        for (index, key) in keys.iter().enumerate() {
            let mut core = sent.clone();
            for ((node, _), results) in contacted.iter().zip(&mut responses) {
                if let Some(found) = results.next().flatten() {
                    apply_replica_response(&mut core, *node, Ok(found), started);
                }
            }
            let Some(ReadEffect::Respond(Ok(read))) = core.poll() else { continue };
            let (record, receipt) = into_record_and_receipt(read, receipt.clone());
            let reply = build_reply(record, receipt, keyspace, key, &BTreeSet::new(), || wall_ms);
            // Whether siblings are an error depends on the request.
            if core.is_done() && reply.siblings.is_empty() {
                deliver(index, Ok(reply));
            }
        }
        Ok(())
    }

    /// Returns the results of one replica, or none if it cannot be reached.
    async fn read_keys_from(&self, node: NodeId, read: ReadKeys) -> Vec<Option<ReplicaReadResult>> {
        if node == self.ownership.local_id {
            let (sender, results) = oneshot::channel();
            self.ownership.read_keys(read, move |results| drop(sender.send(results)));
            return results.await.unwrap_or_default();
        }
        let message = |request| Message::ReadKeys(ReadKeys { request, ..read });
        let Ok(mut call) = self.calls.send(node, TrafficClass::Client, message) else {
            return Vec::new();
        };
        let Some(Message::ReadKeysReply(mut reply)) = call.recv_reply().await else {
            return Vec::new();
        };
        let memory = &self.ownership.replica.admission.memory;
        for result in &mut reply.results {
            result.take_if(|found| match &mut found.record {
                Some(DataOrVersion::Data(record)) => memory.track_peer_record(record).is_err(),
                _ => false,
            });
        }
        reply.results
    }
}
