//! End-to-end tests of procedure calls and other shard writes on a single-node cluster.

use std::sync::mpsc;

use coterie_core::cluster::system::SystemCommand;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::collection::header::{CollectionHeader, CollectionType};
use coterie_core::collection::store::rows::Value;
use coterie_core::collection::store::transaction::ShardTransaction;
use coterie_core::kv::{Guarantee, Operation, Request};
use coterie_core::listing::{Direction, KeyRange};
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::shard::integer::IntegerBounds;
use coterie_core::shard::procedure::{Procedure, ProcedureOutput, ProcedureRegistry};
use coterie_core::types::{ClientId, MergeStrategy};
use coterie_test_support::ports::free_address;
use futures_util::future::join_all;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::*;
use crate::config::Config;
use crate::launch::launch_node;
use crate::service::Node;

/// A generous timeout, which only a failing test reaches.
const TIMEOUT: Duration = Duration::from_secs(60);

const PROCEDURE: ProcedureId = ProcedureId(200);

/// Executes the operation that its input names, on the key `k`.
struct TestProcedure {
    /// The operation `block` returns once it receives a message.
    release: Mutex<mpsc::Receiver<()>>,
    blocked: Arc<tokio::sync::Notify>,
}

impl Procedure for TestProcedure {
    fn execute(&self, input: &Bytes, transaction: &mut ShardTransaction<'_>) -> ProcedureOutput {
        let key = Key::from("k");
        let mut output = ProcedureOutput::default();
        let scan = |transaction: &ShardTransaction<'_>, direction| {
            transaction.scan_elements(&KeyRange::default(), direction, usize::MAX).unwrap()
        };
        match &input[..] {
            b"append" => {
                let before = transaction.get(&key).unwrap().unwrap_or_default().bytes;
                transaction.put(&key, Value::string([&before[..], b"x"].concat())).unwrap();
            }
            b"take" => match transaction.get(&key).unwrap() {
                Some(value) => {
                    output.reply = value.bytes;
                    transaction.delete(&key).unwrap();
                }
                None => output.wait_for.push(key.into()),
            },
            b"fill" => {
                let mut header = CollectionHeader::new(CollectionType::Set, transaction);
                header.len = 1000;
                for index in 0..header.len {
                    let element = header.id.element_key(&[&index.to_be_bytes()]);
                    transaction.put_element(element, Bytes::new()).unwrap();
                }
                header.store(transaction, &key).unwrap();
            }
            b"halve" => {
                for (element, _) in scan(transaction, Direction::Forward).into_iter().step_by(2) {
                    transaction.delete_element(element).unwrap();
                }
            }
            b"count" => {
                let mut elements = scan(transaction, Direction::Reverse);
                elements.reverse();
                assert_eq!(elements, scan(transaction, Direction::Forward));
                output.reply = elements.len().to_string().into();
            }
            b"block" => {
                self.blocked.notify_one();
                self.release.lock().recv_timeout(TIMEOUT).unwrap();
            }
            _ => panic!("unknown operation"),
        }
        output
    }
}

/// A node with three strong keyspaces: `a` and `b` have one shard each, and `sharded` has two.
struct Fixture {
    node: Arc<Node>,
    release: mpsc::Sender<()>,
    blocked: Arc<tokio::sync::Notify>,
    _dir: TempDir,
}

async fn wait_until(condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, poll).await.unwrap();
}

fn options(keyspace: &str) -> RequestOptions {
    RequestOptions { keyspace: Some(keyspace.into()), timeout: Some(TIMEOUT), ..Default::default() }
}

impl Fixture {
    async fn new() -> Fixture {
        let dir = tempfile::tempdir().unwrap();
        let (release, released) = mpsc::channel();
        let blocked = Arc::default();
        let procedure = TestProcedure { release: released.into(), blocked: Arc::clone(&blocked) };
        let config = Config {
            name: "n".to_owned(),
            data_dir: dir.path().join("data"),
            listen: free_address(),
            peer_listen: free_address(),
            is_new_cluster: true,
            partitions: 4,
            replication: Replication::with_majority_quorums(1).into(),
            procedures: ProcedureRegistry::default().with(PROCEDURE, procedure),
            ..Config::default()
        };
        let node = launch_node(config).await.unwrap();
        wait_until(|| node.cluster.readiness().ready).await;
        for (name, shards) in [("a", 1), ("b", 1), ("sharded", 2)] {
            let command = SystemCommand::CreateKeyspace {
                name: name.to_owned(),
                mode: Mode::Strong,
                merge: MergeStrategy::Lww,
                shards: Some(shards),
                options: Default::default(),
            };
            node.cluster.propose(command).await.unwrap();
        }
        Fixture { node, release, blocked, _dir: dir }
    }

    async fn try_call(&self, keyspace: &str, input: &'static str) -> Result<Bytes, RequestError> {
        let call = ProcedureCall {
            procedure: PROCEDURE,
            shard: PartitionId(0),
            routed_in: None,
            input: input.into(),
            mode: CallMode::Write,
            keys: Vec::new(),
            operations: 1,
            max_wait: MAX_CALL_WAIT,
            options: options(keyspace),
            cancellation: None,
        };
        self.node.procedures.call(&call, &|_| Vec::new()).await
    }

    async fn call(&self, keyspace: &str, input: &'static str) -> Bytes {
        self.try_call(keyspace, input).await.unwrap()
    }

    /// Calls `take` until it returns a value.
    async fn take(&self, keyspace: &str) -> Bytes {
        loop {
            let reply = self.call(keyspace, "take").await;
            if !reply.is_empty() {
                return reply;
            }
        }
    }

    /// Sends an ordinary request for the key `k`.
    async fn try_request(
        &self,
        options: RequestOptions,
        operation: Operation,
    ) -> Result<(), RequestError> {
        self.node.kv.call(Request { key: Key::from("k"), operation, options }).await.map(drop)
    }

    async fn request(&self, keyspace: &str, operation: Operation) {
        self.try_request(options(keyspace), operation).await.unwrap();
    }

    async fn fill_disk(&self) {
        let local = &self.node.local;
        let free_bytes = local.metrics.disk_free_bytes.get();
        // Leave more than half of the reserve.
        local.live.disk_reserve_bytes.set(free_bytes / 3 * 4);
        wait_until(|| local.health.is_disk_full()).await;
    }
}

#[tokio::test]
async fn calls_and_ordinary_writes_to_one_key_lose_no_updates() {
    let fixture = &Fixture::new().await;
    let append = Action::Append("x".into());
    let append = &Operation::Transact(vec![(Key::from("k"), append)]);
    let client = async |index: usize| {
        for _ in 0..10 {
            match index % 2 {
                0 => drop(fixture.call("a", "append").await),
                _ => fixture.request("a", append.clone()).await,
            }
        }
    };
    join_all((0..20).map(client)).await;
    assert_eq!(fixture.take("a").await.len(), 200);
    let error = fixture.try_call("a", "panic").await.unwrap_err();
    assert_ne!(error.outcome(), Outcome::Unknown, "{error}");
    assert!(fixture.try_call("default", "append").await.is_err());
    fixture.node.stop().await;
}

#[tokio::test]
async fn slow_call_delays_only_its_own_shard() {
    let fixture = Fixture::new().await;
    let other_shard = async {
        fixture.blocked.notified().await;
        fixture.call("b", "append").await;
        fixture.release.send(()).unwrap();
    };
    tokio::join!(fixture.call("a", "block"), other_shard);
    fixture.node.stop().await;
}

#[tokio::test]
async fn ordinary_write_wakes_a_waiter_but_not_a_cancelled_one() {
    let fixture = Fixture::new().await;
    let metrics = &fixture.node.local.metrics;
    tokio::select! {
        reply = fixture.take("a") => panic!("the key has no value, but the reply is {reply:?}"),
        () = wait_until(|| metrics.calls_executed.get() > 0) => {}
    }
    let put = async {
        wait_until(|| metrics.calls_executed.get() > 1).await;
        fixture.request("a", Operation::Put { value: "v".into(), ttl: None }).await;
    };
    let both = async { tokio::join!(fixture.take("a"), put) };
    assert_eq!(tokio::time::timeout(TIMEOUT, both).await.unwrap().0, "v");
    fixture.node.stop().await;
}

#[tokio::test]
async fn scans_skip_deleted_elements_and_garbage_is_reclaimed() {
    let fixture = Fixture::new().await;
    fixture.call("a", "fill").await;
    for expected in ["500", "250", "125"] {
        fixture.call("a", "halve").await;
        assert_eq!(fixture.call("a", "count").await, expected);
    }
    // Replacing the collection and deleting its successor leaves both as garbage.
    fixture.call("a", "fill").await;
    fixture.request("a", Operation::Delete).await;
    let reclaimed = async { while fixture.call("a", "count").await != "0" {} };
    tokio::time::timeout(TIMEOUT, reclaimed).await.unwrap();
    assert!(fixture.node.local.metrics.garbage_batches.get() >= 4);
    fixture.node.stop().await;
}

#[track_caller]
fn assert_disk_full(result: Result<(), RequestError>) {
    let error = result.unwrap_err();
    assert_eq!((error.code(), error.outcome()), ("disk_full", Outcome::NotAttempted), "{error}");
}

#[tokio::test]
async fn full_disk_rejects_only_writes_that_add_data() {
    let fixture = Fixture::new().await;
    fixture.call("a", "append").await;
    fixture.fill_disk().await;
    for operation in [
        Operation::Put { value: "v".into(), ttl: None },
        Operation::Increment { by: 1, bounds: IntegerBounds::NONE, ttl: None },
    ] {
        assert_disk_full(fixture.try_request(options("a"), operation).await);
    }
    assert_disk_full(fixture.try_call("a", "append").await.map(drop));
    let expire = vec![(Key::from("k"), Action::SetTtl(3_600_000))];
    fixture.request("a", Operation::Transact(expire)).await;
    assert_eq!(fixture.take("a").await, "x");
    fixture.request("a", Operation::Delete).await;
    fixture.node.stop().await;
}

#[tokio::test]
async fn exhausted_reserve_rejects_every_write() {
    let fixture = Fixture::new().await;
    fixture.call("a", "append").await;
    let local = &fixture.node.local;
    local.live.disk_reserve_bytes.set(u64::MAX);
    wait_until(|| local.health.is_disk_full()).await;
    let transaction = |action| Operation::Transact(vec![(Key::from("k"), action)]);
    for operation in [Operation::Delete, transaction(Action::SetTtl(3_600_000))] {
        assert_disk_full(fixture.try_request(options("a"), operation).await);
    }
    assert_disk_full(fixture.try_call("a", "take").await.map(drop));
    fixture.request("a", transaction(Action::Read)).await;
    fixture.node.stop().await;
}

/// A shard that rejects a write's session no longer knows whether the write was executed, so it
/// must not report that the write had no effect.
#[tokio::test]
async fn full_disk_does_not_hide_the_rejection_of_a_session() {
    let fixture = Fixture::new().await;
    let started_ms = fixture.node.local.env.wall_ms();
    let put = async |keyspace: &str, sequence: u64| {
        let client = ClientId(7);
        let acknowledged = sequence - 1;
        let tag = SessionTag { client, started_ms, sequence, acknowledged, request: None };
        let guarantee = Guarantee::StrongWrite { expect: None, session: Some(tag) };
        let options = RequestOptions { guarantee, ..options(keyspace) };
        let puts = (0..16).map(|key| (Key::new(&[key]), Action::Put("v".into())));
        fixture.try_request(options, Operation::Transact(puts.collect())).await
    };
    for keyspace in ["a", "sharded"] {
        put(keyspace, 1).await.unwrap();
        put(keyspace, 2).await.unwrap();
    }
    fixture.fill_disk().await;
    for keyspace in ["a", "sharded"] {
        let error = put(keyspace, 1).await.unwrap_err();
        assert!(matches!(error, RequestError::Session(_)), "{keyspace}: {error}");
    }
    fixture.node.stop().await;
}

#[tokio::test]
async fn full_disk_returns_the_reply_of_an_executed_write_to_its_retry() {
    let fixture = Fixture::new().await;
    let started_ms = fixture.node.local.env.wall_ms();
    // The keys are in both shards of the keyspace `sharded`.
    let transaction = |action: Action| {
        Operation::Transact((0..16).map(|key| (Key::new(&[key]), action.clone())).collect())
    };
    let put = async |keyspace: &str, sequence: u64| {
        let client = ClientId(7);
        let tag = SessionTag { client, started_ms, sequence, acknowledged: 0, request: None };
        let guarantee = Guarantee::StrongWrite { expect: None, session: Some(tag) };
        let options = RequestOptions { guarantee, ..options(keyspace) };
        fixture.try_request(options, transaction(Action::Put("v".into()))).await
    };
    for keyspace in ["a", "sharded"] {
        put(keyspace, 1).await.unwrap();
    }
    assert_eq!(fixture.node.local.metrics.transactions_committed.get(), 1);
    fixture.fill_disk().await;
    for keyspace in ["a", "sharded"] {
        put(keyspace, 1).await.unwrap();
        assert_disk_full(put(keyspace, 2).await);
        fixture.request(keyspace, transaction(Action::Delete)).await;
    }
    fixture.node.local.live.disk_reserve_bytes.set(0);
    wait_until(|| !fixture.node.local.health.is_disk_full()).await;
    for keyspace in ["a", "sharded"] {
        put(keyspace, 2).await.expect("the session must not cache the rejection");
    }
    fixture.node.stop().await;
}
