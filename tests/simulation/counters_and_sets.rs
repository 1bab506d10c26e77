//! The workload for counter and set keyspaces.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::Operation;
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;

use crate::cluster::Cluster;
use crate::crdt_workload::{
    CrdtCall, CrdtHistory, CrdtOp, CrdtResponse, CrdtResult, CrdtValues, FinalReads,
    read_from_all_replicas,
};
use crate::keyspaces;
use crate::requests::{NodeClient, ReadResponse, RequestError, RequestOptions, SetUpdate};

const COUNTERS: &str = "hits";
const SETS: &str = "tags";

/// An operation on a counter or a set.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CounterOrSetOp {
    /// Adds to a counter.
    Add(i64),
    ReadCounter,
    /// Adds an element that no other operation adds.
    Insert(String),
    /// Removes an element.
    Remove(String),
    ReadSet,
}

impl CounterOrSetOp {
    /// Returns whether the operation targets a counter.
    fn is_counter_op(&self) -> bool {
        matches!(self, CounterOrSetOp::Add(_) | CounterOrSetOp::ReadCounter)
    }
}

impl CrdtOp for CounterOrSetOp {
    const CLIENT: &'static str = "clerk";
    const KEY: &'static str = "page";
    const KEYS: usize = 2;

    fn generate(rng: &mut SimRng, name: String, known: Option<&CrdtValues>) -> CounterOrSetOp {
        match rng.between(0, 99) {
            0..30 => CounterOrSetOp::Add(rng.between(0, 12).cast_signed() - 3),
            30..48 => CounterOrSetOp::ReadCounter,
            48..70 => CounterOrSetOp::Insert(name),
            70..85 => {
                let known: Vec<&String> = known.into_iter().flatten().collect();
                match known.is_empty() {
                    true => CounterOrSetOp::ReadSet,
                    false => CounterOrSetOp::Remove(known[rng.random_index(known.len())].clone()),
                }
            }
            _ => CounterOrSetOp::ReadSet,
        }
    }

    fn should_send_causal_context(&self, rng: &mut SimRng) -> bool {
        !self.is_counter_op() && rng.chance(500)
    }

    fn is_read(&self) -> bool {
        matches!(self, CounterOrSetOp::ReadCounter | CounterOrSetOp::ReadSet)
    }

    fn keyspace(&self) -> &'static str {
        if self.is_counter_op() { COUNTERS } else { SETS }
    }

    async fn execute(
        &self,
        node: &Node,
        key: Key,
        options: RequestOptions,
    ) -> Result<CrdtResponse, RequestError> {
        let element = |value: &String| BTreeSet::from([Bytes::from(value.clone())]);
        let operation = match self {
            CounterOrSetOp::Add(delta) => {
                Operation::Increment { by: *delta, bounds: Default::default() }
            }
            CounterOrSetOp::ReadCounter | CounterOrSetOp::ReadSet => {
                return node.get(key, options).await.map(CrdtResponse::Read);
            }
            CounterOrSetOp::Insert(value) => {
                Operation::UpdateSet(SetUpdate { add: element(value), ..SetUpdate::default() })
            }
            CounterOrSetOp::Remove(value) => {
                Operation::UpdateSet(SetUpdate { remove: element(value), ..SetUpdate::default() })
            }
        };
        let result = node.request(key, operation, options).await;
        result.map(|result| CrdtResponse::Changed(result.receipt))
    }

    fn to_result(&self, read: ReadResponse) -> CrdtResult {
        match self.is_counter_op() {
            true => CrdtResult::Total(parse_counter_total(&read), read.receipt),
            false => CrdtResult::Values(set_elements_of(&read), read.receipt),
        }
    }

    /// Returns `None`, because the client cannot know which elements the causal context of a set
    /// update covers. That context also covers elements other than the updated one, and only a read
    /// of the set would reveal them.
    fn covered_values(&self) -> Option<CrdtValues> {
        None
    }
}

/// The history and final reads of the counter and set workload.
#[derive(Clone, Debug, Default)]
pub(crate) struct CounterAndSetHistory {
    pub(crate) calls: Vec<CrdtCall<CounterOrSetOp>>,
    pub(crate) totals: FinalReads<i128>,
    pub(crate) elements: FinalReads<CrdtValues>,
    /// The keyspace's read quorum. A removal that is sent without a causal context first reads the
    /// set with this quorum.
    pub(crate) read_quorum: u32,
}

/// Creates both keyspaces and waits until all nodes know them.
pub(crate) async fn create_keyspaces(cluster: &Cluster, timeout: Duration) {
    keyspaces::create_keyspace_with_merge_strategy(
        cluster,
        COUNTERS,
        MergeStrategy::Counter,
        timeout,
    )
    .await;
    keyspaces::create_keyspace_with_merge_strategy(cluster, SETS, MergeStrategy::Set, timeout)
        .await;
}

impl CrdtHistory<CounterOrSetOp> {
    /// Reads every key at consistency level ALL, and returns the results together with the history.
    pub(crate) async fn history_with_final_reads(
        &self,
        cluster: &Cluster,
        mut rng: SimRng,
    ) -> CounterAndSetHistory {
        let mut history =
            CounterAndSetHistory { calls: self.calls(), ..CounterAndSetHistory::default() };
        history.read_quorum = cluster.spec.replication.read_quorum;
        for key in 0..CounterOrSetOp::KEYS {
            let read =
                read_from_all_replicas(cluster, key, &CounterOrSetOp::ReadCounter, &mut rng).await;
            history.totals.push((key, read.map(|read| parse_counter_total(&read))));
            let read =
                read_from_all_replicas(cluster, key, &CounterOrSetOp::ReadSet, &mut rng).await;
            history.elements.push((key, read.map(|read| set_elements_of(&read))));
        }
        history
    }
}

fn parse_counter_total(read: &ReadResponse) -> i128 {
    let digits = read.value.as_ref().map_or("0".into(), |value| String::from_utf8_lossy(value));
    digits.parse().unwrap_or_else(|_| panic!("invalid counter value {digits:?}"))
}

fn set_elements_of(read: &ReadResponse) -> CrdtValues {
    read.elements().into_iter().collect()
}
