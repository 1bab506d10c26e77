//! Ranges in every kind of keyspace: listings, counts and range deletes are compared with a
//! `BTreeMap`, also while a node joins.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{IntegerBounds, Operation};
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, SetUpdate};
use coterie_core::types::{Key, MergeStrategy};
use coterie_node::service::Node;
use coterie_node::service::listing::{KeyBounds, KeyPage, ListRequest};
use coterie_node::service::range_delete::DeleteRangeRequest;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::directed::{SPEC, retry};
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::requests::{NodeClient, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};
use crate::strong::{KEYSPACE, wait_until_groups_healthy};

/// The machine whose node joins. No node has all partitions, before or after the join.
const JOINER: usize = 4;

const QUORUM_KEYSPACES: [(&str, MergeStrategy); 4] = [
    ("lww", MergeStrategy::Lww),
    ("siblings", MergeStrategy::Siblings),
    ("counter", MergeStrategy::Record),
    ("set", MergeStrategy::Record),
];

/// Starts four nodes, and creates a strong keyspace with four shards.
async fn start_cluster(rng: &mut SimRng) -> Arc<SimCluster> {
    let spec = ClusterSpec { late_joiners: 1, ..SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, rng);
    start_initial_nodes(&cluster).await;
    let strong = KeyspaceSpec { name: KEYSPACE, shards: Some(4), factor: Some(3) };
    create_keyspaces(&cluster, &[strong], rng).await;
    assert_eq!(wait_until_groups_healthy(&cluster).await, Vec::<String>::new());
    cluster
}

fn options_for(keyspace: &str) -> RequestOptions {
    RequestOptions { keyspace: Some(keyspace.into()), ..RequestOptions::default() }
}

fn random_node(cluster: &SimCluster, rng: &mut SimRng) -> Arc<Node> {
    cluster.session(rng.random_index(JOINER)).expect("node is running").node
}

/// Returns a short binary key, often with a hash tag. It may be empty.
fn random_bytes(rng: &mut SimRng, max_suffix_bytes: u64) -> Bytes {
    let mut bytes = rng.pick::<&[u8]>(&[b"", b"", b"{a}", b"x{\xff}"]).to_vec();
    for _ in 0..rng.between(0, max_suffix_bytes) {
        bytes.push(rng.pick(&[0, 1, b'x', b'}', 0xff]));
    }
    bytes.into()
}

fn random_bounds(rng: &mut SimRng) -> KeyBounds {
    let mut bound = |length| if rng.chance(500) { random_bytes(rng, length) } else { Bytes::new() };
    let mut bounds = KeyBounds { prefix: bound(1), start: bound(2), end: bound(2) };
    if !bounds.end.is_empty() && bounds.start > bounds.end {
        std::mem::swap(&mut bounds.start, &mut bounds.end);
    }
    bounds
}

fn is_selected(bounds: &KeyBounds, key: &Key) -> bool {
    let key = key.as_bytes();
    let is_below_end = bounds.end.is_empty() || key < &bounds.end[..];
    key.starts_with(&bounds.prefix) && key >= &bounds.start[..] && is_below_end
}

/// A keyspace and the values that it must have.
struct ModelKeyspace {
    name: &'static str,
    values: BTreeMap<Key, Bytes>,
}

impl ModelKeyspace {
    /// Writes random keys that have no value, and deletes those that have one.
    async fn change_random_keys(&mut self, cluster: &SimCluster, rng: &mut SimRng, count: i64) {
        for number in 1..=count {
            let key = Key::from(random_bytes(rng, 3));
            if key.as_bytes().is_empty() {
                continue;
            }
            let text = Bytes::from(number.to_string());
            let (operation, value) = match self.name {
                _ if self.values.contains_key(&key) => (Operation::Delete, None),
                "counter" => {
                    let bounds = IntegerBounds::NONE;
                    (Operation::Increment { by: number, bounds, ttl: None }, Some(text))
                }
                "set" => {
                    let update = SetUpdate { add: [text].into(), ..SetUpdate::default() };
                    let json = format!("[\"{number}\"]");
                    (Operation::UpdateSet { update, ttl: None }, Some(json.into()))
                }
                _ => (Operation::Put { value: text.clone(), ttl: None }, Some(text)),
            };
            let node = random_node(cluster, rng);
            let result = node.request(key.clone(), operation, options_for(self.name)).await;
            result.expect("the cluster is healthy");
            match value {
                Some(value) => self.values.insert(key, value),
                None => self.values.remove(&key),
            };
        }
    }

    /// Lists or counts a range in small pages from random nodes, and compares the result.
    async fn check_range(&self, cluster: &SimCluster, rng: &mut SimRng, bounds: KeyBounds) {
        let mut request = ListRequest {
            bounds,
            reverse: rng.chance(500),
            keys_only: rng.chance(200),
            count_only: rng.chance(200),
            ..ListRequest::default()
        };
        let selected = self.values.iter().filter(|(key, _)| is_selected(&request.bounds, key));
        let mut expected: Vec<_> = selected
            .map(|(key, value)| (key.clone(), (!request.keys_only).then(|| value.clone())))
            .collect();
        if request.reverse {
            expected.reverse();
        }
        let mut listed = Vec::new();
        let mut counted = 0;
        loop {
            let limit = rng.pick(&[1, 3, 10, 40]);
            request.limit = Some(limit);
            let node = random_node(cluster, rng);
            let list = || node.listing.list_keys(request.clone(), options_for(self.name).into());
            let KeyPage { rows, count, cursor } = retry(cluster, list).await.expect("a page");
            assert!(count <= limit.into(), "{}: {request:?}", self.name);
            listed.extend(rows.into_iter().map(|row| (row.key, row.value)));
            counted += count;
            request.cursor = cursor;
            if request.cursor.is_none() {
                break;
            }
        }
        assert_eq!(counted, expected.len() as u64, "{}: {request:?}", self.name);
        if request.count_only {
            expected.clear();
        }
        assert_eq!(listed, expected, "{}: {request:?}", self.name);
    }

    async fn delete_range(&mut self, cluster: &SimCluster, rng: &mut SimRng, bounds: KeyBounds) {
        let before = self.values.len();
        self.values.retain(|key, _| !is_selected(&bounds, key));
        let mut request = DeleteRangeRequest { bounds, all: true, ..DeleteRangeRequest::default() };
        let mut deleted = 0;
        loop {
            let node = random_node(cluster, rng);
            let options = options_for(self.name).into();
            let batch = node.range_deletes.delete_range(request.clone(), options).await;
            let batch = batch.expect("the cluster is healthy");
            deleted += batch.deleted;
            request.cursor = batch.cursor;
            if request.cursor.is_none() {
                break;
            }
        }
        assert_eq!(deleted, (before - self.values.len()) as u64, "{}: {request:?}", self.name);
    }
}

async fn compare_ranges_with_model(seed: u64) {
    let rng = &mut SimRng::new(seed);
    let cluster = start_cluster(rng).await;
    let mut keyspaces = vec![ModelKeyspace { name: KEYSPACE, values: BTreeMap::new() }];
    for (name, merge) in QUORUM_KEYSPACES {
        create_keyspace_with_merge_strategy(&cluster, name, merge, Duration::from_secs(30)).await;
        keyspaces.push(ModelKeyspace { name, values: BTreeMap::new() });
    }
    for keyspace in &mut keyspaces {
        for _ in 0..3 {
            let bounds = random_bounds(rng);
            keyspace.delete_range(&cluster, rng, bounds).await;
            keyspace.change_random_keys(&cluster, rng, 60).await;
            keyspace.check_range(&cluster, rng, KeyBounds::default()).await;
            for _ in 0..4 {
                let bounds = random_bounds(rng);
                keyspace.check_range(&cluster, rng, bounds).await;
            }
        }
    }
    // Keep listing from before the first partition moves until after the last one has.
    cluster.start_node(JOINER);
    let deadline = cluster.scheduler.now() + Duration::from_secs(120);
    while !cluster.is_settled() {
        assert!(cluster.scheduler.now() < deadline, "the node did not join");
        let keyspace = &keyspaces[rng.random_index(keyspaces.len())];
        let bounds = if rng.chance(500) { random_bounds(rng) } else { KeyBounds::default() };
        keyspace.check_range(&cluster, rng, bounds).await;
        cluster.scheduler.sleep(Duration::from_millis(20)).await;
    }
    for keyspace in &keyspaces {
        keyspace.check_range(&cluster, rng, KeyBounds::default()).await;
    }
    let violations = cluster.steps.violations();
    assert!(violations.is_empty(), "{violations:?}");
    cluster.shut_down();
}

#[test]
fn ranges_match_a_model_in_every_kind_of_keyspace() {
    for seed in 1..=2 {
        println!("seed {seed}");
        run_in_virtual_time(compare_ranges_with_model(seed));
    }
}

/// Checks the listings of a strong and a quorum keyspace whose rows have been flushed.
#[test]
fn flushed_keys_are_listed() {
    assert_detects_planted_bug(PlantedBug::KeyIndexMissesFlush, async || {
        let rng = &mut SimRng::new(1);
        let cluster = start_cluster(rng).await;
        let node = random_node(&cluster, rng);
        let keyspaces = [KEYSPACE, "default"];
        for name in keyspaces {
            let put = || node.put(Key::from("k"), Bytes::from_static(b"v"), options_for(name));
            retry(&cluster, put).await.expect("the cluster is healthy");
        }
        cluster.scheduler.sleep(Duration::from_secs(15)).await;
        let mut counts = Vec::new();
        for name in keyspaces {
            let request = ListRequest { count_only: true, ..ListRequest::default() };
            let list = || node.listing.list_keys(request.clone(), options_for(name).into());
            counts.push(retry(&cluster, list).await.expect("a page").count);
        }
        cluster.shut_down();
        counts == [1, 1]
    });
}

/// Empties a strong queue, so that its tombstones form a cached run, and writes a key inside of it.
#[test]
fn key_inside_the_tombstones_of_a_shard_is_listed() {
    assert_detects_planted_bug(PlantedBug::RunSurvivesWrite, async || {
        let rng = &mut SimRng::new(1);
        let cluster = start_cluster(rng).await;
        let node = random_node(&cluster, rng);
        let bounds = KeyBounds::with_prefix("{q}".into());
        let put = async |number: u32| {
            let key = Key::from(format!("{{q}}{number:02}"));
            let put = || node.put(key.clone(), Bytes::from_static(b"v"), options_for(KEYSPACE));
            retry(&cluster, put).await.expect("the cluster is healthy");
        };
        let list = async || {
            // The rows must have left the overlay, which no run hides.
            cluster.scheduler.sleep(Duration::from_secs(1)).await;
            let request = ListRequest { bounds: bounds.clone(), ..ListRequest::default() };
            let list = || node.listing.list_keys(request.clone(), options_for(KEYSPACE).into());
            retry(&cluster, list).await.expect("a page").count
        };
        for number in 0..40 {
            put(number).await;
        }
        let delete = DeleteRangeRequest { bounds: bounds.clone(), ..DeleteRangeRequest::default() };
        let deleted = node.range_deletes.delete_range(delete, options_for(KEYSPACE).into()).await;
        assert_eq!(deleted.expect("the cluster is healthy").deleted, 40);
        assert_eq!(list().await, 0);
        put(20).await;
        let is_listed = list().await == 1;
        cluster.shut_down();
        is_listed
    });
}

/// Deletes a hash tag repeatedly, while transactions write pairs of keys at both ends of it. Returns
/// whether every listing in between has either both keys of a pair or neither.
async fn range_delete_never_splits_a_transaction() -> bool {
    let rng = &mut SimRng::new(1);
    let cluster = start_cluster(rng).await;
    let writer = random_node(&cluster, rng);
    let deleter = random_node(&cluster, rng);
    let is_writing = Cell::new(true);
    let write_pairs = async {
        for number in 0..60 {
            let put =
                |side| (Key::from(format!("{{t}}{side}{number:03}")), Action::Put("v".into()));
            writer
                .transact(vec![put('a'), put('z')], options_for(KEYSPACE))
                .await
                .expect("written");
        }
        is_writing.set(false);
    };
    let delete_and_check = async {
        let bounds = KeyBounds::with_prefix("{t}".into());
        let mut is_atomic = true;
        while is_writing.get() {
            let delete = DeleteRangeRequest { bounds: bounds.clone(), ..Default::default() };
            let options = || options_for(KEYSPACE).into();
            deleter.range_deletes.delete_range(delete, options()).await.expect("deleted");
            // The limit exceeds the number of values and tombstones, so the page is a single read.
            let list =
                ListRequest { bounds: bounds.clone(), limit: Some(200), ..Default::default() };
            let rows = deleter.listing.list_keys(list, options()).await.expect("listed").rows;
            let low = rows.iter().filter(|row| row.key.as_bytes().starts_with(b"{t}a")).count();
            is_atomic &= 2 * low == rows.len();
        }
        is_atomic
    };
    let ((), is_atomic) = tokio::join!(write_pairs, delete_and_check);
    cluster.shut_down();
    is_atomic
}

#[test]
fn range_delete_in_one_shard_is_atomic() {
    assert_detects_planted_bug(
        PlantedBug::RangeDeleteEndsAtListedKey,
        range_delete_never_splits_a_transaction,
    );
}
