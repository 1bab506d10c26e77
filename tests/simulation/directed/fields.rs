//! Conditional updates of hashes, under the random faults of the other runs.
//!
//! Each update sets `owner` to a unique value and increments `changes`, or removes both, on the
//! condition that the hash is as its client last read it. A hash then behaves like a register with
//! compare-and-set, whose value consists of both fields.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Operation, Reply};
use coterie_core::planted::PlantedBug;
use coterie_core::shard::command::{Action, Precondition};
use coterie_core::shard::fields::{FieldChange, FieldCondition, FieldExpectation, HashUpdate};
use coterie_core::shard::integer::Comparison;
use coterie_core::types::{Key, Revision};
use coterie_core::version::fields::{FieldAction, FieldOperation};
use coterie_test_support::linearizability::history::{self, Call, CasOutcome, Verdict};
use coterie_test_support::linearizability::search::check_history;
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use coterie_test_support::trace::Trace;
use futures_util::future::join_all;

use crate::cluster::{ClusterSpec, SimCluster};
use crate::directed::moves::assert_detects_planted_bug;
use crate::faults::{FAULT_KINDS_WITH_RAFT, inject_faults, plan_faults};
use crate::number_from_env_var;
use crate::requests::{NodeClient, Outcome, RequestError, RequestOptions};
use crate::run::{run_in_virtual_time, start_initial_nodes};
use crate::strong::KEYSPACE;
use crate::strong::keyspaces::{KeyspaceSpec, create_keyspaces};

const SEEDS: u64 = 6;
const CLIENTS: u64 = 3;
const PHASE: Duration = Duration::from_secs(8);
const OWNER: Bytes = Bytes::from_static(b"owner");
const CHANGES: Bytes = Bytes::from_static(b"changes");

/// The fields of a hash that exists.
struct Hash {
    owner: Bytes,
    changes: i64,
}

impl Hash {
    fn from_reply(reply: &Reply) -> Option<Hash> {
        let fields = reply.reported_value().fields?;
        let changes = fields[&CHANGES].to_bytes();
        let changes = String::from_utf8_lossy(&changes).parse().expect("a number");
        Some(Hash { owner: fields[&OWNER].to_bytes(), changes })
    }

    fn register_value(&self) -> Bytes {
        format!("{} {}", self.owner.escape_ascii(), self.changes).into()
    }
}

fn on_field(name: Bytes, expect: FieldExpectation) -> Precondition {
    Precondition::Field(Box::new(FieldCondition { name, expect }))
}

struct Client<'a> {
    cluster: &'a SimCluster,
    number: u64,
    rng: SimRng,
    clock: &'a AtomicU64,
    history: Vec<history::Operation<Call>>,
}

impl Client<'_> {
    async fn run(mut self) -> Vec<history::Operation<Call>> {
        let until = self.cluster.scheduler.now() + PHASE;
        while self.cluster.scheduler.now() < until {
            let key = Key::from(format!("hash-{}", self.rng.between(0, 1)));
            if let Some(seen) = self.read(&key).await {
                self.update(&key, &seen).await;
            }
        }
        self.history
    }

    fn now(&self) -> u64 {
        self.clock.fetch_add(1, Ordering::Relaxed)
    }

    /// Sends a request to a random node after a pause. Returns `None` if the node has crashed.
    async fn send(
        &mut self,
        key: &Key,
        operation: Operation,
        expect: Option<Precondition>,
    ) -> Option<Result<Reply, RequestError>> {
        self.cluster.scheduler.sleep(Duration::from_millis(self.rng.between(1, 60))).await;
        let machine = self.rng.random_index(self.cluster.spec.machines);
        let mut session = self.cluster.session(machine)?;
        let node = session.node.clone();
        let options =
            RequestOptions { keyspace: Some(KEYSPACE.into()), expect, ..RequestOptions::default() };
        tokio::select! { biased;
            () = session.wait_for_crash() => None,
            result = node.request(key.clone(), operation, options) => Some(result),
        }
    }

    fn record(&mut self, key: &Key, call: Call, invoked: u64, returned: Option<u64>) {
        let key = key.to_string();
        self.history.push(history::Operation { client: self.number, key, call, invoked, returned });
    }

    async fn read(&mut self, key: &Key) -> Option<Reply> {
        let names = if self.rng.chance(500) { [OWNER, CHANGES].into() } else { BTreeSet::new() };
        let invoked = self.now();
        let reply = self.send(key, Operation::GetFields(names), None).await?.ok()?;
        let found = Hash::from_reply(&reply).as_ref().map(Hash::register_value);
        self.record(key, Call::Read(found), invoked, Some(self.now()));
        Some(reply)
    }

    /// Returns a random condition that holds exactly if the hash is as in `seen`.
    fn condition(&mut self, seen: &Reply) -> Precondition {
        let version = seen.receipt.version.and_then(Revision::from_version);
        match (Hash::from_reply(seen), self.rng.chance(700)) {
            (Some(hash), true) => on_field(OWNER, FieldExpectation::Value(hash.owner)),
            (Some(_), false) => Precondition::Revision(version.expect("a version")),
            (None, true) => on_field(OWNER, FieldExpectation::Absent),
            (None, false) => on_field(CHANGES, FieldExpectation::Compare(Comparison::AtMost, 0)),
        }
    }

    async fn update(&mut self, key: &Key, seen: &Reply) {
        let invoked = self.now();
        let condition = self.condition(seen);
        let before = Hash::from_reply(seen);
        let owner = Bytes::from(format!("update-{invoked}"));
        let changes = before.as_ref().map_or(0, |hash| hash.changes) + 1;
        let after = self.rng.chance(850).then(|| Hash { owner: owner.clone(), changes });
        let result = if after.is_some() && self.rng.chance(300) {
            // The other key is usually in another shard, so either key's shard may prepare.
            let changes =
                vec![(OWNER, FieldChange::Set(owner)), (CHANGES, FieldChange::Increment(1))];
            let mut operations = vec![
                (key.clone(), Action::Check(condition)),
                (key.clone(), Action::UpdateHash(HashUpdate { changes, seed: 0 })),
                (Key::from(format!("audit-{}", invoked % 8)), Action::Add(1)),
            ];
            operations.rotate_right(self.rng.random_index(2));
            self.send(key, Operation::Transact(operations), None).await
        } else {
            let actions = match after {
                Some(_) => [FieldAction::Set(owner), FieldAction::Increment(1)],
                None => [FieldAction::Remove, FieldAction::Remove],
            };
            let operations = [OWNER, CHANGES].into_iter().zip(actions);
            let operations =
                operations.map(|(field, action)| FieldOperation { field, action }).collect();
            self.send(key, Operation::Update { operations, ttl: None }, Some(condition)).await
        };
        let (outcome, returned) = match result {
            Some(Ok(_)) => (CasOutcome::Succeeded, Some(self.now())),
            Some(Err(RequestError::ConditionFailed { .. })) => {
                (CasOutcome::Rejected, Some(self.now()))
            }
            Some(Err(error)) if error.outcome() != Outcome::Unknown => return,
            _ => (CasOutcome::Succeeded, None),
        };
        let expect = before.as_ref().map(Hash::register_value);
        let new = after.as_ref().map(Hash::register_value);
        self.record(key, Call::CompareAndSet { expect, new, outcome }, invoked, returned);
    }
}

async fn check_seed(seed: u64) -> Verdict {
    let rng = SimRng::new(seed);
    let mut spec = ClusterSpec { machines: 4, ..crate::directed::SPEC };
    // A short log makes lagging replicas receive their hashes in snapshots.
    spec.groups.max_log_entries = 30;
    spec.groups.retained_log_entries = 5;
    let machines = spec.machines;
    let cluster = SimCluster::new(Arc::new(Trace::new(false)), spec, &rng);
    start_initial_nodes(&cluster).await;
    let keyspace = KeyspaceSpec { name: KEYSPACE, shards: Some(4), factor: Some(3) };
    create_keyspaces(&cluster, &[keyspace], &mut rng.fork("keyspace")).await;
    let plan = plan_faults(&mut rng.fork("faults"), machines, PHASE, FAULT_KINDS_WITH_RAFT);
    let clock = AtomicU64::new(0);
    let clients = (0..CLIENTS).map(|number| {
        let rng = rng.fork(&format!("client {number}"));
        Client { cluster: &cluster, number, rng, clock: &clock, history: Vec::new() }.run()
    });
    let faults = inject_faults(cluster.clone(), plan, cluster.scheduler.now());
    let (histories, ()) = tokio::join!(join_all(clients), faults);
    cluster.shut_down();
    let history = histories.concat();
    let updates = history.iter().filter(|operation| {
        operation.returned.is_some()
            && matches!(operation.call, Call::CompareAndSet { outcome: CasOutcome::Succeeded, .. })
    });
    assert!(updates.count() > 0, "seed {seed}: the clients made no progress");
    check_history(&history)
}

#[test]
fn conditional_updates_of_fields_are_linearizable() {
    let base = number_from_env_var("COTERIE_SIM_BASE").unwrap_or(0);
    let count = number_from_env_var("COTERIE_SIM_FIELD_SEEDS").unwrap_or(SEEDS);
    let seeds: Vec<u64> = (base..base + count).collect();
    let verdicts = map_in_parallel(&seeds, |seed| run_in_virtual_time(check_seed(*seed)));
    for (seed, verdict) in seeds.iter().zip(verdicts) {
        let replay = format!("COTERIE_SIM_BASE={seed} COTERIE_SIM_FIELD_SEEDS=1");
        assert_eq!(verdict, Verdict::Linearizable, "{replay}");
    }
}

#[test]
fn ignored_field_condition_is_detected() {
    assert_detects_planted_bug(PlantedBug::FieldConditionIgnored, async || {
        !matches!(check_seed(0).await, Verdict::NotLinearizable { .. })
    });
}
