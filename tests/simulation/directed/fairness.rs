//! Tests that every kind of request that can conflict with a lock completes during a steady stream
//! of transactions across shards. See [`contended_requests_complete`].

use std::cell::Cell;
use std::sync::Arc;
use std::time::Duration;

use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::Action;
use coterie_core::shard::procedure::ProcedureId;
use coterie_core::shard::procedure::call::CallMode;
use coterie_core::types::Key;
use coterie_node::service::listing::KeyBounds;
use coterie_node::service::procedures::ProcedureCall;
use coterie_node::service::range_delete::DeleteRangeRequest;
use coterie_redis_engine::batch::{Batch, Unit};
use coterie_redis_engine::command::Argument;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::corruption::strong_options;
use crate::directed::moves::assert_detects_planted_bug;
use crate::invariants::Violation;
use crate::invariants::contended_requests_complete::{self, check};
use crate::requests::NodeClient;
use crate::run::start_initial_nodes;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces, group_of};
use crate::strong::{KEYSPACE, wait_until_groups_healthy};

const MACHINES: usize = 3;

/// The pause before each request, which lets the competing clients lock the keys again.
const PAUSE: Duration = Duration::from_millis(30);

type Operations = Vec<(Key, Action)>;

async fn start_cluster() -> Arc<SimCluster> {
    let rng = SimRng::new(1);
    let spec = ClusterSpec { machines: MACHINES, ..crate::directed::SPEC };
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(4), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    let problems = wait_until_groups_healthy(&cluster).await;
    assert!(problems.is_empty(), "{problems:?}");
    cluster
}

fn account(number: usize) -> Key {
    Key::from(format!("account-{number:03}"))
}

fn increments(keys: &[Key]) -> Operations {
    keys.iter().map(|key| (key.clone(), Action::Add(1))).collect()
}

/// Sends each kind of write once. One transaction uses `all_keys`. The other writes use
/// `shard_keys`, which must be in one shard.
async fn send_each_kind_of_write(
    cluster: &SimCluster,
    all_keys: &[Key],
    shard_keys: &[Key],
) -> Result<(), Violation> {
    let node = cluster.session(0).expect("node is running").node;
    let key = &shard_keys[0];

    cluster.scheduler.sleep(PAUSE).await;
    check("a put", node.put(key.clone(), "1".into(), strong_options()).await)?;

    cluster.scheduler.sleep(PAUSE).await;
    let result = node.transact(increments(shard_keys), strong_options()).await;
    check("a transaction in one shard", result)?;

    cluster.scheduler.sleep(PAUSE).await;
    let result = node.transact(increments(all_keys), strong_options()).await;
    check("a transaction across shards", result)?;

    cluster.scheduler.sleep(PAUSE).await;
    let pairs = shard_keys.iter().flat_map(|key| [key.as_bytes(), b"1".as_slice()]);
    let command = std::iter::once(b"MSET".as_slice()).chain(pairs).map(Argument::new).collect();
    let call = ProcedureCall {
        procedure: ProcedureId::REDIS,
        routed_in: None,
        shard: group_of(cluster, key).shard,
        input: Batch {
            units: vec![Unit::Command(command)],
            script_limits: None,
            is_audited: false,
            default_ttl_ms: None,
            max_reply_bytes: None,
        }
        .encode(),
        mode: CallMode::Write,
        keys: Vec::new(),
        operations: 1,
        max_wait: Duration::ZERO,
        options: strong_options().into(),
        cancellation: None,
    };
    check("a procedure", node.procedures.call(&call, &|_| Vec::new()).await)?;

    cluster.scheduler.sleep(PAUSE).await;
    let bounds = KeyBounds::with_prefix("account-".into());
    let delete = DeleteRangeRequest { bounds, ..Default::default() };
    let result = node.range_deletes.delete_range(delete, strong_options().into()).await;
    check("a range delete", result)
}

/// Sends each kind of write while `clients` clients repeat the transactions from `next_operations`.
/// Returns whether all writes and all competing transactions have succeeded.
async fn all_requests_complete(
    cluster: &SimCluster,
    keys: &[Key],
    clients: usize,
    next_operations: impl Fn(&mut SimRng) -> Operations,
) -> bool {
    let is_done = Cell::new(false);
    let compete = async |client: usize| -> Result<(), Violation> {
        let node = cluster.session(client % MACHINES).expect("node is running").node;
        let mut rng = SimRng::new(client as u64);
        while !is_done.get() {
            let result = node.transact(next_operations(&mut rng), strong_options()).await;
            check("a competing transaction", result)?;
        }
        Ok(())
    };
    let write = async {
        let last_group = group_of(cluster, &keys[keys.len() - 1]);
        let mut shard_keys = keys.to_vec();
        shard_keys.retain(|key| group_of(cluster, key) == last_group);
        let result = send_each_kind_of_write(cluster, keys, &shard_keys).await;
        is_done.set(true);
        result
    };
    let (competitors, writer) = tokio::join!(join_all((0..clients).map(compete)), write);
    cluster.shut_down();
    let results = competitors.into_iter().chain([writer]);
    let violations: Vec<Violation> = results.filter_map(Result::err).collect();
    println!("{}: {violations:?}", contended_requests_complete::NAME);
    violations.is_empty()
}

async fn writes_complete_beside_readers() -> bool {
    let cluster = start_cluster().await;
    // The readers lock only the second key, because the first one is in their home shard.
    let home = group_of(&cluster, &account(0));
    let locked = (1..).map(account).find(|key| group_of(&cluster, key) != home);
    let keys = [account(0), locked.expect("there are several shards")];
    let read_both =
        |_: &mut SimRng| keys.iter().map(|key| (key.clone(), Action::Read)).collect::<Operations>();
    all_requests_complete(&cluster, &keys, 12, read_both).await
}

#[test]
fn read_only_transactions_do_not_starve_writes() {
    assert_detects_planted_bug(PlantedBug::ReservationsIgnored, writes_complete_beside_readers);
}

async fn large_writes_complete_beside_transfers() -> bool {
    let cluster = start_cluster().await;
    let keys: Vec<Key> = (0..100).map(account).collect();
    let transfer = |rng: &mut SimRng| {
        let from = account(rng.random_index(keys.len()));
        let to = account(rng.random_index(keys.len()));
        vec![(from, Action::Add(-1)), (to, Action::Add(1))]
    };
    all_requests_complete(&cluster, &keys, 24, transfer).await
}

#[test]
fn small_transactions_do_not_starve_large_ones() {
    assert_detects_planted_bug(
        PlantedBug::ReservationsIgnored,
        large_writes_complete_beside_transfers,
    );
}
