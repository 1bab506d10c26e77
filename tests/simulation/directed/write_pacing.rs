//! Clients that write faster than the storage engines can flush.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Operation, Outcome, Reply};
use coterie_core::types::Key;
use coterie_node::frontend::batch::{
    BatchEncoder, BatchItem, BatchItemError, SizeLimitScope, execute_batch,
};
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;
use tokio::task::JoinSet;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::requests::{NodeClient, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const MACHINES: usize = 3;

const SPEC: ClusterSpec =
    ClusterSpec { machines: MACHINES, wal_segment_bytes: 1 << 20, ..crate::directed::SPEC };

/// The speed of each machine's engine, in bytes per second. The writers are several times as fast.
const ENGINE_SPEEDS: [u64; MACHINES] = [2_200_000, 2_000_000, 1_800_000];

const WRITERS: usize = 48;

static VALUE: [u8; 4_000] = [b'v'; 4_000];

/// The outcomes of the writes in some period.
struct LoadResult {
    /// The number of successful writes in each second.
    per_second: Vec<usize>,
    errors: Vec<RequestError>,
}

async fn start_cluster(shards: u32) -> Arc<SimCluster> {
    let rng = SimRng::new(1);
    let cluster = SimCluster::new(Arc::new(Trace::counts_only()), SPEC, &rng);
    *cluster.max_memtable_bytes.lock() = 4 << 20;
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(shards), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    // Let the cluster balance its leaders.
    cluster.scheduler.sleep(Duration::from_secs(30)).await;
    for (machine, speed) in ENGINE_SPEEDS.into_iter().enumerate() {
        cluster.set_engine_speed(machine, speed);
    }
    cluster
}

/// Writes new keys through all nodes, as fast as the cluster allows.
async fn write_for(cluster: &SimCluster, seconds: u64, options: &RequestOptions) -> LoadResult {
    let started = cluster.scheduler.now();
    let mut writers = JoinSet::new();
    for writer in 0..WRITERS {
        let node = cluster.session(writer % MACHINES).expect("node is running").node;
        let scheduler = Arc::clone(&cluster.scheduler);
        let options = options.clone();
        writers.spawn(async move {
            let mut outcomes = Vec::new();
            while scheduler.now().since(started).as_secs() < seconds {
                let key = Key::from(format!("{}-{writer}-{}", started.0, outcomes.len()));
                let written = node.put(key, Bytes::from_static(&VALUE), options.clone()).await;
                if written.is_err() {
                    scheduler.sleep(Duration::from_millis(50)).await;
                }
                outcomes.push(written.map(|_| scheduler.now().since(started).as_secs()));
            }
            outcomes
        });
    }
    let mut result = LoadResult { per_second: vec![0; seconds as usize], errors: Vec::new() };
    for outcome in writers.join_all().await.into_iter().flatten() {
        match outcome {
            Ok(second) if second < seconds => result.per_second[second as usize] += 1,
            Ok(_) => {}
            Err(error) => result.errors.push(error),
        }
    }
    result
}

pub(super) fn metric(cluster: &SimCluster, machine: usize, name: &str) -> f64 {
    let text = cluster.session(machine).expect("node is running").node.reports.metrics_text();
    text.lines().find_map(|line| line.strip_prefix(name)?.parse().ok()).expect(name)
}

/// Checks that overload first shows as latency, and then as errors that had no effect.
async fn check_overload(shards: u32, options: RequestOptions) {
    let cluster = start_cluster(shards).await;
    let LoadResult { per_second, errors } = write_for(&cluster, 15, &options).await;
    assert_eq!(errors.first(), None, "{} writes failed", errors.len());
    // The first seconds fill the memtables.
    let settled = &per_second[3..];
    let mean = settled.iter().sum::<usize>() / settled.len();
    assert!(mean * VALUE.len() > 1_000_000, "the engines are underused: {per_second:?}");
    assert!(settled.iter().all(|writes| *writes >= mean / 2), "{per_second:?}");
    assert!(metric(&cluster, 0, "coterie_writes_delayed_total ") > 0.0);

    (0..MACHINES).for_each(|machine| cluster.set_engine_speed(machine, 10_000));
    let errors = write_for(&cluster, 20, &options).await.errors;
    assert!(!errors.is_empty(), "no write was rejected although the engines have nearly stopped");
    for error in errors {
        assert!(matches!(error, RequestError::Overloaded { .. }), "{error:?}");
    }
    let node = cluster.session(0).expect("node is running").node;
    node.get(Key::from("unwritten"), options).await.expect("reads are not paced");
    assert!(node.cluster.readiness().ready, "a slow engine is not a stalled disk");

    // Flushing the backlog would take over a minute.
    cluster.set_engine_speed(0, 100_000);
    let stopping = cluster.scheduler.now();
    node.stop().await;
    let stop_time = cluster.scheduler.now().since(stopping);
    assert!(stop_time < Duration::from_secs(30), "the stop took {stop_time:?}");
    cluster.shut_down();
}

#[test]
fn quorum_writers_are_paced_by_slow_engines() {
    run_in_virtual_time(check_overload(1, RequestOptions::default()));
}

/// Only one of the engines belongs to the leader.
#[test]
fn writers_to_one_shard_are_paced_by_slow_engines() {
    run_in_virtual_time(check_overload(1, strong_options()));
}

/// The slowest node leads some shards, and follows the others.
#[test]
fn writers_to_many_shards_are_paced_by_slow_engines() {
    run_in_virtual_time(check_overload(8, strong_options()));
}

#[test]
fn slow_engine_does_not_delay_writes_that_other_replicas_acknowledge() {
    run_in_virtual_time(async {
        let cluster = start_cluster(1).await;
        for (machine, speed) in [1 << 30, 1 << 30, 10_000].into_iter().enumerate() {
            cluster.set_engine_speed(machine, speed);
        }
        for _ in 0..10 {
            let errors = write_for(&cluster, 1, &RequestOptions::default()).await.errors;
            assert_eq!(errors.first(), None);
            if metric(&cluster, 2, "coterie_writes_rejected_total ") > 0.0 {
                break;
            }
        }
        assert_eq!(metric(&cluster, 2, "coterie_write_pressure_ratio "), 1.0);
        cluster.shut_down();
    });
}

/// Writes through all nodes until the node on `machine` has delayed many writes.
async fn write_until_delayed(cluster: &SimCluster, machine: usize) {
    for _ in 0..20 {
        write_for(cluster, 1, &RequestOptions::default()).await;
        if metric(cluster, machine, "coterie_writes_delayed_total ") > WRITERS as f64 {
            return;
        }
    }
    panic!("node {machine} does not pace writes");
}

/// The writers bypass the APIs, so a drained node accepts them like the rest of a Redis pipeline.
#[test]
fn drained_node_does_not_pace_writes_until_resumed() {
    run_in_virtual_time(async {
        let cluster = start_cluster(1).await;
        let node = cluster.session(0).expect("node is running").node;
        node.draining.drain().await;
        write_until_delayed(&cluster, 1).await;
        assert_eq!(metric(&cluster, 0, "coterie_writes_delayed_total "), 0.0);
        node.draining.resume();
        write_until_delayed(&cluster, 0).await;
        cluster.shut_down();
    });
}

/// Reduces the result of a batch item to the outcome of its error.
struct OutcomeEncoder;

impl BatchEncoder for OutcomeEncoder {
    type Encoded = Result<(), Outcome>;

    const SIZE_LIMIT_SCOPE: SizeLimitScope = SizeLimitScope::Values;

    fn encode_reply(_: Option<&str>, _: &Key, _: &Operation, _: Reply) -> Self::Encoded {
        Ok(())
    }

    fn encode_error(_: &Key, error: &BatchItemError) -> Self::Encoded {
        Err(error.outcome())
    }

    fn encoded_len(_: &Self::Encoded) -> usize {
        0
    }
}

async fn write_batch(
    cluster: &SimCluster,
    machine: usize,
    round: usize,
) -> Vec<Result<(), Outcome>> {
    let node = cluster.session(machine).expect("node is running").node;
    let item = |index: usize| BatchItem {
        key: Key::from(format!("{round}-{machine}-{index}")),
        operation: Operation::Put { value: Bytes::from_static(&VALUE), ttl: None },
        rejection: None,
    };
    let items = (0..1_000).map(item).collect();
    let options = coterie_core::kv::RequestOptions::from(RequestOptions::default());
    execute_batch::<OutcomeEncoder>(&node, items, &options).await.expect("the batch is admitted")
}

/// The engines need about three times the timeout for the batches of one round.
#[test]
fn batch_that_outlasts_its_timeout_has_no_unknown_outcome() {
    run_in_virtual_time(async {
        let cluster = start_cluster(1).await;
        for round in 0..3 {
            let batches = (0..MACHINES).map(|machine| write_batch(&cluster, machine, round));
            let outcomes = join_all(batches).await.concat();
            assert!(outcomes.contains(&Ok(())), "round {round}");
            let errors: Vec<Outcome> = outcomes.into_iter().filter_map(Result::err).collect();
            assert!(round == 0 || !errors.is_empty(), "round {round}");
            assert!(!errors.contains(&Outcome::Unknown), "round {round}");
        }
        cluster.shut_down();
    });
}
