//! The workload for a keyspace that keeps siblings. Clients write concurrently and overwrite the
//! siblings that they have read.

use std::time::Duration;

use bytes::Bytes;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;

use crate::cluster::SimCluster;
use crate::crdt_workload::{
    CrdtCall, CrdtHistory, CrdtOp, CrdtResponse, CrdtResult, CrdtValues, FinalReads,
    read_from_all_replicas,
};
use crate::keyspaces;
use crate::requests::{NodeClient, ReadResponse, RequestError, RequestOptions};

const KEYSPACE: &str = "carts";

/// An operation on a key with siblings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SiblingOp {
    /// Writes a value that no other operation writes.
    Put(String),
    Delete,
    Get,
}

impl CrdtOp for SiblingOp {
    const CLIENT: &'static str = "shopper";
    const KEY: &'static str = "cart";
    const KEYS: usize = 3;

    fn generate(rng: &mut SimRng, name: String, _key: usize, _earlier: &[&SiblingOp]) -> SiblingOp {
        match rng.between(0, 99) {
            0..45 => SiblingOp::Put(name),
            45..52 => SiblingOp::Delete,
            _ => SiblingOp::Get,
        }
    }

    fn should_send_causal_context(&self, rng: &mut SimRng) -> bool {
        rng.chance(if self.is_read() { 400 } else { 700 })
    }

    fn is_read(&self) -> bool {
        *self == SiblingOp::Get
    }

    fn keyspace(&self) -> &'static str {
        KEYSPACE
    }

    async fn execute(
        &self,
        node: &Node,
        key: Key,
        options: RequestOptions,
    ) -> Result<CrdtResponse, RequestError> {
        match self {
            SiblingOp::Put(value) => {
                let value = Bytes::from(value.clone());
                node.put(key, value, options).await.map(CrdtResponse::Changed)
            }
            SiblingOp::Delete => node.delete(key, options).await.map(CrdtResponse::Changed),
            SiblingOp::Get => node.get(key, options).await.map(CrdtResponse::Read),
        }
    }

    fn to_result(&self, read: ReadResponse) -> CrdtResult {
        CrdtResult::Values(sibling_values(&read), read.receipt)
    }

    fn covered_values(&self) -> Option<CrdtValues> {
        match self {
            SiblingOp::Put(value) => Some(CrdtValues::from([value.clone()])),
            SiblingOp::Delete | SiblingOp::Get => None,
        }
    }
}

/// The history and final reads of the siblings workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct SiblingHistory {
    pub(crate) calls: Vec<CrdtCall<SiblingOp>>,
    pub(crate) final_reads: FinalReads,
}

/// Creates the keyspace for the siblings workload, and waits until all nodes know it.
pub(crate) async fn create_siblings_keyspace(cluster: &SimCluster, timeout: Duration) {
    keyspaces::create_keyspace_with_merge_strategy(
        cluster,
        KEYSPACE,
        MergeStrategy::Siblings,
        timeout,
    )
    .await;
}

impl CrdtHistory<SiblingOp> {
    /// Reads every key of the siblings keyspace at level ALL, and returns these final values
    /// together with the recorded client calls.
    pub(crate) async fn final_history(
        &self,
        cluster: &SimCluster,
        mut rng: SimRng,
    ) -> SiblingHistory {
        let mut final_reads = Vec::new();
        for key in 0..SiblingOp::KEYS {
            let read = read_from_all_replicas(cluster, key, &SiblingOp::Get, &mut rng).await;
            final_reads.push((key, read.map(|read| sibling_values(&read))));
        }
        SiblingHistory { calls: self.calls(), final_reads }
    }
}

fn sibling_values(read: &ReadResponse) -> CrdtValues {
    let all = if read.siblings.is_empty() { read.value.as_slice() } else { &read.siblings };
    all.iter().map(|value| String::from_utf8_lossy(value).into_owned()).collect()
}
