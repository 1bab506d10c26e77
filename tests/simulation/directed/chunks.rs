//! Independent requests that are served in chunks. They must share messages, and otherwise behave
//! like separate requests.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::chunk::MAX_CHUNK_BYTES;
use coterie_core::kv::{Operation, Reply, Request, SetUpdate};
use coterie_core::message::{Forward, GroupRequest, Message, ReplicaRejection};
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::shard::range_delete::MAX_BATCH_KEYS;
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{GroupId, Key, MergeStrategy};
use coterie_node::frontend::batch::call_many;
use coterie_node::service::Node;
use coterie_node::service::range_delete::{BatchExtent, DeleteRangeRequest, DeletedBatch};
use coterie_test_support::linearizability::history::{self, Call, Verdict};
use coterie_test_support::linearizability::search::check_history;
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::convergence::read_local_record;
use crate::directed::moves::assert_detects_planted_bug;
use crate::faults::{FAULT_KINDS_WITH_RAFT, inject_faults, plan_faults};
use crate::keyspaces::create_keyspace_with_merge_strategy;
use crate::network::CapturedMessage;
use crate::number_from_env_var;
use crate::requests::{NodeClient, Outcome, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes, wait_until};
use crate::strong::KEYSPACE as STRONG;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const QUORUM: &str = "default";
const SHARDS: u32 = 2;
const GET: Operation = Operation::Get { one: false };

/// The timeout of each wait, in virtual time.
const TIMEOUT: Duration = Duration::from_secs(120);

/// The seeds and the duration of the runs with random faults.
const SEEDS: u64 = 4;
const PHASE: Duration = Duration::from_secs(8);

async fn start_cluster(machines: usize, rng: &SimRng) -> Arc<SimCluster> {
    let spec = ClusterSpec { machines, ..crate::directed::SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: STRONG, shards: Some(SHARDS), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    // Replicas vouch for versions only some time after their start.
    cluster.scheduler.sleep(Duration::from_secs(6)).await;
    cluster
}

fn node_on(cluster: &SimCluster, machine: usize) -> Arc<Node> {
    cluster.session(machine).expect("the node is running").node
}

fn options(keyspace: &str) -> RequestOptions {
    RequestOptions { keyspace: Some(keyspace.into()), ..RequestOptions::default() }
}

fn put(value: impl Into<Bytes>) -> Operation {
    Operation::Put { value: value.into(), ttl: None }
}

fn numbered_keys(count: usize) -> Vec<Key> {
    (0..count).map(|number| Key::from(format!("key-{number:03}"))).collect()
}

async fn send(
    node: &Node,
    items: impl IntoIterator<Item = (Key, Operation)>,
    options: RequestOptions,
) -> Vec<Result<Reply, RequestError>> {
    let options = coterie_core::kv::RequestOptions::from(options);
    let request = |(key, operation)| Request { key, operation, options: options.clone() };
    call_many(node, &Vec::from_iter(items.into_iter().map(request)), |_, result| result).await
}

/// Applies one operation to all `keys`, and expects that to succeed.
async fn send_to_all(
    node: &Node,
    keyspace: &str,
    keys: &[Key],
    operation: Operation,
) -> Vec<Reply> {
    let items = keys.iter().map(|key| (key.clone(), operation.clone()));
    let results = send(node, items, options(keyspace)).await;
    results.into_iter().map(|result| result.expect("a quorum is up")).collect()
}

async fn read_values(node: &Node, keyspace: &str, keys: &[Key]) -> Vec<Option<Bytes>> {
    send_to_all(node, keyspace, keys, GET).await.into_iter().map(|reply| reply.value).collect()
}

fn is_client_request(message: &Message) -> bool {
    match message {
        Message::Forward(Forward { group, operation, .. }) => {
            *group != GroupId::SYSTEM
                && (matches!(operation, GroupRequest::Propose(..))
                    || !operation.keys_of_get().is_empty())
        }
        _ => matches!(message, Message::Write(_) | Message::Read(_) | Message::ReadKeys(_)),
    }
}

#[test]
fn hundreds_of_keys_share_a_few_messages() {
    run_in_virtual_time(async {
        let cluster = start_cluster(3, &SimRng::new(1)).await;
        let keys = numbered_keys(300);
        for keyspace in [QUORUM, STRONG] {
            for (machine, write) in [put("v"), Operation::Delete, put("w")].into_iter().enumerate()
            {
                let node = node_on(&cluster, machine);
                let expected = match &write {
                    Operation::Put { value, .. } => Some(value.clone()),
                    _ => None,
                };
                cluster.network.start_capture();
                let written = send_to_all(&node, keyspace, &keys, write).await;
                cluster.scheduler.sleep(Duration::from_millis(50)).await;
                let read = send_to_all(&node, keyspace, &keys, GET).await;
                let captured = cluster.network.finish_capture();
                let requests = captured.iter().filter(|sent| is_client_request(&sent.message));
                let requests = requests.count();
                assert!(requests <= 12, "{keyspace}: {requests} messages");
                for (written, read) in written.iter().zip(&read) {
                    assert_eq!(read.value, expected, "{keyspace}");
                    assert!(written.receipt.version.is_some(), "{keyspace}");
                    assert!(expected.is_none() || read.receipt.version == written.receipt.version);
                }
            }
        }
        cluster.shut_down();
    });
}

#[test]
fn range_delete_of_hundreds_of_keys_takes_one_write() {
    run_in_virtual_time(async {
        let cluster = start_cluster(3, &SimRng::new(1)).await;
        let node = node_on(&cluster, 0);
        let keys = numbered_keys(200);
        send_to_all(&node, QUORUM, &keys, put("v")).await;
        cluster.scheduler.sleep(Duration::from_millis(50)).await;
        cluster.network.start_capture();
        let request = DeleteRangeRequest { all: true, ..DeleteRangeRequest::default() };
        let batch = node.range_deletes.delete_range(request, options(QUORUM).into()).await;
        let captured = cluster.network.finish_capture();
        assert_eq!(batch, Ok(DeletedBatch { deleted: 200, cursor: None }));
        let writes = captured.iter().filter(|sent| matches!(sent.message, Message::Write(_)));
        assert_eq!(writes.count(), 2, "one chunk, for two other replicas");
        assert_eq!(read_values(&node, QUORUM, &keys).await, vec![None; keys.len()]);
        cluster.shut_down();
    });
}

/// Writes `count` keys through machine 0, so slowly that the small memtables keep up.
async fn load_keys(cluster: &SimCluster, count: usize) {
    for keys in numbered_keys(count).chunks(100) {
        send_to_all(&node_on(cluster, 0), QUORUM, keys, put("v")).await;
        cluster.scheduler.sleep(Duration::from_millis(100)).await;
    }
}

/// Deletes the first keys through machine 0. Also returns the messages of all nodes.
async fn delete_batch(
    cluster: &SimCluster,
    extent: BatchExtent,
) -> (DeletedBatch, Vec<CapturedMessage>) {
    let request = DeleteRangeRequest { all: true, ..DeleteRangeRequest::default() };
    let options = RequestOptions { timeout: Some(Duration::from_secs(30)), ..options(QUORUM) };
    let node = node_on(cluster, 0);
    cluster.network.start_capture();
    let batch = node.range_deletes.delete_range_in(extent, request, options.into()).await;
    (batch.expect("all nodes are up"), cluster.network.finish_capture())
}

#[test]
fn large_page_is_deleted_with_one_ordinary_batch_in_flight() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(3, &SimRng::new(1)).await;
        load_keys(cluster, 3200).await;
        assert_eq!(delete_batch(cluster, BatchExtent::Ordinary).await.0.deleted, 1000);
        let (batch, captured) = delete_batch(cluster, BatchExtent::LargePage).await;
        assert_eq!(batch, DeletedBatch { deleted: 2200, cursor: None });
        let mut rows_since_reply = 0;
        for sent in &captured {
            match &sent.message {
                Message::Write(write) if sent.from == 0 && sent.to == 1 => {
                    rows_since_reply += write.rows.iter().count();
                }
                Message::WriteReply(_) if sent.to == 0 => rows_since_reply = 0,
                _ => {}
            }
            assert!(rows_since_reply <= MAX_BATCH_KEYS, "{rows_since_reply} rows are in flight");
        }
        cluster.shut_down();
    });
}

#[test]
fn range_delete_waits_for_replicas_whose_memtables_it_has_filled() {
    run_in_virtual_time(async {
        let cluster = &start_cluster(3, &SimRng::new(1)).await;
        load_keys(cluster, 2200).await;
        (0..3).for_each(|machine| cluster.set_engine_speed(machine, 200 << 10));
        let (batch, captured) = delete_batch(cluster, BatchExtent::LargePage).await;
        assert_eq!(batch, DeletedBatch { deleted: 2200, cursor: None });
        let is_overloaded = |sent: &CapturedMessage| {
            matches!(&sent.message, Message::WriteReply(reply)
                if reply.outcome == Err(ReplicaRejection::Overloaded))
        };
        assert!(captured.iter().any(is_overloaded), "the replicas have kept up");
        assert_eq!(delete_batch(cluster, BatchExtent::LargePage).await.0.deleted, 0);
        cluster.shut_down();
    });
}

#[test]
fn each_request_keeps_its_own_outcome() {
    run_in_virtual_time(async {
        let cluster = start_cluster(3, &SimRng::new(1)).await;
        let node = node_on(&cluster, 0);
        // The hash tag puts all keys in one chunk.
        let key = |name: &str| Key::from(format!("{{t}}{name}"));
        let expiring = |ttl| Operation::Put { value: "e".into(), ttl: Some(Ttl::After(ttl)) };
        for keyspace in [QUORUM, STRONG] {
            let puts = [
                (key("plain"), put("p")),
                (key("twice"), put("first")),
                (key("expiring"), expiring(Duration::from_secs(1))),
                (key("huge"), put(vec![0; 2 << 20])),
                (key("twice"), put("second")),
            ];
            let results = send(&node, puts, options(keyspace)).await;
            let has_expiry = results.iter().map(|result| {
                result.as_ref().map(|it| it.receipt.expires_at.is_some()).map_err(|it| it.code())
            });
            let expected = [Ok(false), Ok(false), Ok(true), Err("too_large"), Ok(false)];
            assert_eq!(Vec::from_iter(has_expiry), expected, "{keyspace}");

            let puts = [(key("invalid"), expiring(Duration::MAX)), (key("valid"), put("v"))];
            let results = send(&node, puts, options(keyspace)).await;
            assert!(
                matches!(results[..], [Err(RequestError::Invalid { .. }), Ok(_)]),
                "{results:?}"
            );

            cluster.scheduler.sleep(Duration::from_secs(2)).await;
            let keys = ["plain", "twice", "expiring", "huge", "invalid", "valid"].map(key);
            let expected = [Some("p"), Some("second"), None, None, None, Some("v")];
            let values = read_values(&node, keyspace, &keys).await;
            assert_eq!(values, expected.map(|value| value.map(Bytes::from)), "{keyspace}");

            // The values do not fit in one reply.
            let keys = ["a", "b", "c", "d", "e"].map(key);
            let large = Bytes::from(vec![1; MAX_CHUNK_BYTES / 3]);
            send_to_all(&node, keyspace, &keys, put(large.clone())).await;
            assert_eq!(read_values(&node, keyspace, &keys).await, vec![Some(large); keys.len()]);
        }
        let deleted =
            send_to_all(&node, STRONG, &["valid", "none"].map(key), Operation::Delete).await;
        let has_version = deleted.iter().map(|reply| reply.receipt.version.is_some());
        assert_eq!(Vec::from_iter(has_version), [true, false]);

        let update = SetUpdate { add: BTreeSet::from(["x".into()]), ..SetUpdate::default() };
        send_to_all(&node, STRONG, &[key("set")], Operation::UpdateSet { update, ttl: None }).await;
        let read = send_to_all(&node, STRONG, &["set", "plain"].map(key), GET).await;
        assert_eq!(read[0].elements(), ["x"]);

        create_keyspace_with_merge_strategy(&cluster, "siblings", MergeStrategy::Siblings, TIMEOUT)
            .await;
        let keys = ["two", "one"].map(key);
        send_to_all(&node, "siblings", &keys, put("a")).await;
        send_to_all(&node, "siblings", &keys[..1], put("b")).await;
        let gets = keys.map(|key| (key, Operation::Get { one: true }));
        let results = send(&node, gets, options("siblings")).await;
        assert!(
            matches!(results[..], [Err(RequestError::SeveralSiblings { .. }), Ok(_)]),
            "{results:?}"
        );
        cluster.shut_down();
    });
}

/// Returns keys of several partitions that have the same owners, those owners, and the other machine.
fn keys_of_three_machines(cluster: &SimCluster) -> (Vec<Key>, Vec<usize>, usize) {
    let owners_of = |key: &Key| BTreeSet::from_iter(cluster.primary_machines_of(key));
    let mut keys = numbered_keys(60);
    let owners = owners_of(&keys[0]);
    keys.retain(|key| owners_of(key) == owners);
    assert!(keys.len() > 2, "{keys:?}");
    let outsider = (0..4).find(|machine| !owners.contains(machine)).expect("N is 3");
    (keys, owners.into_iter().collect(), outsider)
}

#[test]
fn chunk_supersedes_a_write_from_a_faster_clock() {
    assert_detects_planted_bug(PlantedBug::ChunkRankedByLastRow, async || {
        let cluster = start_cluster(4, &SimRng::new(1)).await;
        let (keys, owners, outsider) = keys_of_three_machines(&cluster);
        cluster.machine(owners[0]).set_skew_ms(200);
        let owner = node_on(&cluster, owners[0]);
        let all = RequestOptions { level: Some(Level::All), ..options(QUORUM) };
        owner.put(keys[0].clone(), "old".into(), all).await.expect("all owners are up");
        send_to_all(&node_on(&cluster, outsider), QUORUM, &keys, put("new")).await;
        let values = read_values(&owner, QUORUM, &keys).await;
        cluster.shut_down();
        values == vec![Some(Bytes::from("new")); keys.len()]
    });
}

#[test]
fn failed_chunk_does_not_undo_a_later_put() {
    assert_detects_planted_bug(PlantedBug::FailedChunkGetsNewVersions, async || {
        let cluster = start_cluster(4, &SimRng::new(1)).await;
        let (keys, owners, outsider) = keys_of_three_machines(&cluster);
        let owner = node_on(&cluster, owners[0]);
        let coordinator = node_on(&cluster, outsider);
        for (owner, delay_ms) in owners[1..].iter().zip([200, 400]) {
            cluster.network.set_link_delay(outsider, *owner, Duration::from_millis(delay_ms));
        }
        // While the chunk is on one replica, a client reads and overwrites one key. Another key is
        // overwritten unread, which fails the chunk.
        let overwrite = async {
            cluster.scheduler.sleep(Duration::from_millis(30)).await;
            let read = owner.get(keys[0].clone(), options(QUORUM)).await.expect("read");
            assert_eq!(read.value, Some("chunk".into()));
            for key in &keys[..2] {
                owner.put(key.clone(), "later".into(), options(QUORUM)).await.expect("written");
            }
        };
        let puts = keys.iter().map(|key| (key.clone(), put("chunk")));
        let (results, ()) = tokio::join!(send(&coordinator, puts, options(QUORUM)), overwrite);
        assert!(results[2..].iter().all(Result::is_ok), "{results:?}");
        cluster.scheduler.sleep(Duration::from_secs(5)).await;
        let values = read_values(&owner, QUORUM, &keys).await;
        cluster.shut_down();
        values[0] == Some("later".into())
    });
}

#[test]
fn replica_that_misses_a_chunk_gets_its_rows_as_hints() {
    run_in_virtual_time(async {
        let cluster = start_cluster(3, &SimRng::new(1)).await;
        let mut keys = numbered_keys(40);
        keys.reverse();
        // The coordinator has not noticed the fault when it sends the chunk.
        cluster.network.set_partitioned(&BTreeSet::from([2]), true);
        send_to_all(&node_on(&cluster, 0), QUORUM, &keys, put("v")).await;
        for node in [node_on(&cluster, 0), node_on(&cluster, 1)] {
            let has_row = |key| matches!(read_local_record(&node, None, key), Ok(Some(_)));
            assert!(keys.iter().all(has_row));
        }
        assert!(
            wait_until(&cluster, TIMEOUT, || !cluster.describe_pending_hints().is_empty()).await
        );
        cluster.scheduler.sleep(Duration::from_secs(30)).await;
        cluster.network.set_partitioned(&BTreeSet::from([2]), false);
        let absent = node_on(&cluster, 2);
        let has_row = |key| matches!(read_local_record(&absent, None, key), Ok(Some(_)));
        assert!(wait_until(&cluster, TIMEOUT, || keys.iter().all(has_row)).await);
        cluster.shut_down();
    });
}

#[test]
fn chunks_respect_the_locks_of_transactions() {
    assert_detects_planted_bug(PlantedBug::ChunkReadIgnoresLocks, async || {
        let cluster = start_cluster(3, &SimRng::new(1)).await;
        let keys = numbered_keys(12);
        let mut is_current = true;
        for round in 0..30 {
            let node = node_on(&cluster, round % 3);
            let value = Bytes::from(round.to_string());
            let puts =
                || keys.iter().map(|key| (key.clone(), Action::Put(value.clone()))).collect();
            // A transaction is acknowledged before all of its shards have released their locks.
            node.transact(puts(), options(STRONG)).await.expect("committed");
            is_current &= read_values(&node, STRONG, &keys).await == vec![Some(value.clone()); 12];
            let transaction = node.transact(puts(), options(STRONG));
            let chunks = async {
                cluster.scheduler.sleep(Duration::from_millis(round as u64 % 5)).await;
                send_to_all(&node, STRONG, &keys, put("chunk")).await
            };
            tokio::join!(transaction, chunks).0.expect("committed");
        }
        cluster.shut_down();
        is_current
    });
}

/// Sends batches of gets, puts and deletes to random nodes, and returns their history.
async fn run_client(
    cluster: &SimCluster,
    client: u64,
    clock: &AtomicU64,
    mut rng: SimRng,
) -> Vec<history::Operation<Call>> {
    let now = || clock.fetch_add(1, Ordering::Relaxed);
    let until = cluster.scheduler.now() + PHASE;
    let mut history = Vec::new();
    while cluster.scheduler.now() < until {
        cluster.scheduler.sleep(Duration::from_millis(rng.between(1, 80))).await;
        let Some(mut session) = cluster.session(rng.random_index(cluster.spec.machines)) else {
            continue;
        };
        let keyspace = rng.pick(&[QUORUM, STRONG]);
        let invoked = now();
        let value = Bytes::from(format!("value-{invoked}"));
        let operation = rng.pick(&[&GET, &GET, &put(value.clone()), &Operation::Delete]).clone();
        let mut keys = numbered_keys(8);
        keys.retain(|_| rng.chance(600));
        let items = keys.iter().map(|key| (key.clone(), operation.clone()));
        let node = session.node.clone();
        let strict = (keyspace == QUORUM).then_some(false);
        let results = tokio::select! { biased;
            () = session.wait_for_crash() => Vec::new(),
            results = send(&node, items, RequestOptions { sloppy: strict, ..options(keyspace) }) => results,
        };
        let returned = now();
        for (index, key) in keys.iter().enumerate() {
            let reply = results.get(index).and_then(|result| result.as_ref().ok());
            let call = match (&operation, results.get(index)) {
                (Operation::Get { .. }, Some(Ok(reply))) => Call::Read(reply.value.clone()),
                (Operation::Get { .. }, _) => continue,
                (_, Some(Err(error))) if error.outcome() != Outcome::Unknown => continue,
                (Operation::Delete, _) => Call::Delete,
                _ => Call::Write(value.clone()),
            };
            let key = format!("{keyspace}/{key}");
            let returned = reply.map(|_| returned);
            history.push(history::Operation { client, key, call, invoked, returned });
        }
    }
    history
}

async fn check_seed(seed: u64) -> Verdict {
    let rng = SimRng::new(seed);
    let cluster = start_cluster(4, &rng).await;
    let plan = plan_faults(&mut rng.fork("faults"), 4, PHASE, FAULT_KINDS_WITH_RAFT);
    let clock = AtomicU64::new(0);
    let clients = (0..3)
        .map(|number| run_client(&cluster, number, &clock, rng.fork(&format!("client {number}"))));
    let faults = inject_faults(cluster.clone(), plan, cluster.scheduler.now());
    let (histories, ()) = tokio::join!(join_all(clients), faults);
    cluster.shut_down();
    let history = histories.concat();
    assert!(history.iter().any(|it| it.returned.is_some()), "seed {seed}: no progress");
    check_history(&history)
}

#[test]
fn keys_of_chunks_are_linearizable_under_faults() {
    let base = number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let count = number_from_env_var("COTERIE_SIM_CHUNK_SEEDS").unwrap_or(SEEDS);
    let seeds: Vec<u64> = (base..base + count).collect();
    let verdicts = map_in_parallel(&seeds, |seed| run_in_virtual_time(check_seed(*seed)));
    for (seed, verdict) in seeds.iter().zip(verdicts) {
        let replay = format!("COTERIE_SIM_BASE={seed} COTERIE_SIM_CHUNK_SEEDS=1");
        assert_eq!(verdict, Verdict::Linearizable, "{replay}");
    }
}
