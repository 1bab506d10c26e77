//! Random races of writes, expiries, TTL changes, deletes, range deletes, reaping and restores, in
//! every kind of quorum keyspace.
//!
//! Each round usually starts with a write to all replicas. It races some requests at the level `one`
//! with each other and with a restore, and then leaves the key alone.
//! Every write adds a unique *item*, which is a value or a set element.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::{Operation, Outcome, RequestError};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::MergeStrategy;
use coterie_core::types::level::Level;
use coterie_node::service::listing::KeyBounds;
use coterie_node::service::range_delete::DeleteRangeRequest;
use coterie_proto::v1::BackupRequest;
use coterie_test_support::parallel::map_in_parallel;
use coterie_test_support::rng::SimRng;
use futures_util::future::{OptionFuture, join, join_all};

use super::{Fixture, KEY, KEYSPACE, REMOTE, SPEC, TIMEOUT, options};
use crate::backups::BackupDestination;
use crate::cluster::{ClusterSpec, RepairMode};
use crate::fresh_run_configs;
use crate::requests::{NodeClient, SetUpdate};
use crate::run::{run_in_virtual_time, wait_until};

const ROUNDS: usize = 6;
const SHORT: Ttl = Ttl::After(Duration::from_secs(2));
/// Outlasts the run.
const LONG: Ttl = Ttl::After(Duration::from_secs(3600));
const NO_EXPIRY: u64 = u64::MAX;
/// A request this close to an expiry may see the key or not.
const MARGIN_MS: u64 = 200;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Write(Option<Ttl>),
    Expire(Ttl),
    Delete,
    DeleteRange,
}

/// The result of a read. A missing key has no items, and the expiry 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct State {
    items: BTreeSet<Bytes>,
    expiry_ms: u64,
}

/// An acknowledged request that had an effect.
#[derive(Debug)]
struct Call {
    action: Action,
    item: Bytes,
    at_ms: u64,
    /// The expiry in the reply, or 0 after a delete.
    expiry_ms: u64,
}

struct Run {
    fixture: Fixture,
    merge: MergeStrategy,
    seed: u64,
    destination: BackupDestination,
}

impl Action {
    fn random(rng: &mut SimRng) -> Action {
        let ttl = rng.pick(&[SHORT, LONG, Ttl::Never]);
        match rng.between(0, 9) {
            0..3 => Action::Write(Some(ttl)),
            3..5 => Action::Write(None),
            5..8 => Action::Expire(ttl),
            _ => rng.pick(&[Action::Delete, Action::DeleteRange]),
        }
    }

    fn ttl(self) -> Option<Ttl> {
        match self {
            Action::Write(ttl) => ttl,
            Action::Expire(ttl) => Some(ttl),
            Action::Delete | Action::DeleteRange => None,
        }
    }
}

impl Run {
    fn now_ms(&self) -> u64 {
        self.fixture.cluster.true_wall_ms()
    }

    async fn read(&self) -> State {
        let reply = self.fixture.read(KEY).await;
        let Some(value) = reply.value.clone() else { return State::default() };
        let items = match self.merge {
            MergeStrategy::Record => reply.elements().into_iter().map(Bytes::from).collect(),
            _ => reply.siblings.into_iter().chain([value]).collect(),
        };
        State { items, expiry_ms: reply.receipt.expires_at.map_or(NO_EXPIRY, |at| at.0) }
    }

    async fn send(&self, action: Action, level: Level, rng: &mut SimRng) -> Option<Call> {
        let node = self.fixture.node(rng.random_index(SPEC.machines));
        let item = Bytes::from(rng.next().to_string());
        let mut call = Call { action, item: item.clone(), at_ms: self.now_ms(), expiry_ms: 0 };
        let operation = match action {
            Action::Write(ttl) if self.merge == MergeStrategy::Record => {
                let update = SetUpdate { add: BTreeSet::from([item]), ..SetUpdate::default() };
                Operation::UpdateSet { update, ttl }
            }
            Action::Write(ttl) => Operation::Put { value: item, ttl },
            Action::Expire(ttl) => Operation::Expire(ttl),
            Action::Delete => Operation::Delete,
            Action::DeleteRange => {
                let bounds = KeyBounds::with_prefix(KEY.into());
                let request = DeleteRangeRequest { bounds, ..Default::default() };
                let batch = node.range_deletes.delete_range(request, options(level).into()).await;
                let is_stored = self.merge.is_crdt() && is_interrupted(&batch);
                return (is_stored || unless_restoring(batch)?.deleted > 0).then_some(call);
            }
        };
        let result = node.request(KEY.into(), operation, options(level)).await;
        if self.merge.is_crdt() && is_interrupted(&result) {
            // An owner has stored the update, so the restore copies it. Only its reply is unknown.
            call.expiry_ms = match action.ttl() {
                Some(Ttl::After(ttl)) => self.now_ms() + ttl.as_millis() as u64,
                _ if action == Action::Delete => 0,
                _ => NO_EXPIRY,
            };
            return Some(call);
        }
        let reply = unless_restoring(result)?;
        if action != Action::Delete {
            call.expiry_ms = reply.receipt.expires_at.map_or(NO_EXPIRY, |at| at.0);
        }
        (reply.existed || !matches!(action, Action::Expire(_))).then_some(call)
    }

    async fn restore(&self) {
        let restore = self.destination.request("restore", "full", KEYSPACE);
        self.fixture.run_backup(BackupRequest { missing_only: true, ..restore }).await;
    }

    /// Sends a few requests, at once or around a short expiry, during a restore or often across a
    /// partition.
    async fn race(&self, restores: bool, rng: &mut SimRng) -> Vec<Call> {
        let cluster = &self.fixture.cluster;
        cluster.network.set_partitioned(&BTreeSet::from([REMOTE]), !restores && rng.chance(800));
        let client = async |mut rng: SimRng| {
            self.fixture.sleep(rng.pick(&[0, 0, 1, 3])).await;
            if restores {
                cluster.scheduler.sleep(Duration::from_millis(rng.between(0, 50))).await;
            }
            self.send(Action::random(&mut rng), Level::One, &mut rng).await
        };
        let calls = join_all((0..rng.between(2, 4)).map(|_| client(SimRng::new(rng.next()))));
        let (calls, _) = join(calls, OptionFuture::from(restores.then(|| self.restore()))).await;
        cluster.network.set_partitioned(&BTreeSet::from([REMOTE]), false);
        assert!(wait_until(cluster, TIMEOUT, || cluster.is_settled()).await);
        calls.into_iter().flatten().collect()
    }

    /// `restored` is what a concurrent restore may have brought back.
    fn check_race(&self, before: &State, restored: &State, calls: &[Call], after: &State) {
        let history = format!("seed {}: {before:?}, then {calls:#?}, then {after:?}", self.seed);
        let is_deleted = calls.iter().any(|call| call.expiry_ms == 0);
        let is_expired = before.expiry_ms < self.now_ms() - MARGIN_MS
            && calls.iter().all(|call| before.expiry_ms < call.at_ms - MARGIN_MS);
        let mut allowed: BTreeSet<Bytes> = calls.iter().map(|call| call.item.clone()).collect();
        allowed.extend(restored.items.clone());
        if !is_deleted && !is_expired {
            allowed.extend(before.items.clone());
        }
        assert!(after.items.is_subset(&allowed), "a deleted or expired item returned; {history}");

        let latest = calls.iter().map(|call| call.expiry_ms).max().unwrap_or(before.expiry_ms);
        let latest = latest.max(restored.expiry_ms);
        assert!(after.expiry_ms <= latest, "no reply reported this expiry; {history}");

        if is_deleted || calls.iter().any(|call| call.action.ttl() == Some(SHORT)) {
            return;
        }
        for extension in calls.iter().filter(|call| call.action.ttl().is_some()) {
            let keeps_items =
                self.merge.is_crdt() && extension.at_ms + MARGIN_MS < before.expiry_ms;
            let is_kept = if keeps_items {
                after.items == written(before, calls)
            } else {
                !after.items.is_empty()
            };
            assert!(is_kept, "an extension did not protect the key; {history}");
        }
    }

    /// Checks that the key is still in `state`, unless that has expired.
    async fn check_unchanged(&self, state: &State, may_be_restored: bool) {
        let read = self.read().await;
        if self.now_ms() + MARGIN_MS < state.expiry_ms {
            assert_eq!(read, *state, "seed {}", self.seed);
        } else if state.expiry_ms < self.now_ms() - MARGIN_MS && !may_be_restored {
            assert_eq!(read, State::default(), "seed {}", self.seed);
        }
    }

    /// Checks that a missing set stays missing while the items of `calls` are removed from it.
    async fn check_removals_revive_nothing(&self, calls: &[Call]) {
        if self.merge != MergeStrategy::Record || !self.read().await.items.is_empty() {
            return;
        }
        for call in calls.iter().filter(|call| call.action == Action::Write(Some(SHORT))) {
            let remove = BTreeSet::from([call.item.clone()]);
            let update = SetUpdate { remove, ..SetUpdate::default() };
            self.fixture.update_all(0, Operation::UpdateSet { update, ttl: None }).await;
            assert_eq!(self.read().await, State::default(), "seed {}: {calls:#?}", self.seed);
        }
    }
}

/// Returns whether a restore has locked the keyspace between an update and its replication.
fn is_interrupted<T>(result: &Result<T, RequestError>) -> bool {
    matches!(result, Err(RequestError::QuorumFailed { outcome: Outcome::Unknown, rejections, .. })
        if rejections.iter().any(|(_, rejection)| rejection.is_due_to_access_level()))
}

/// Returns `None` if a restore has locked the keyspace. No other error is expected.
fn unless_restoring<T>(result: Result<T, RequestError>) -> Option<T> {
    let is_restoring = matches!(
        result,
        Err(RequestError::KeyspaceRestoring { .. } | RequestError::ReadOnly { .. })
    );
    (!is_restoring).then(|| result.expect("the required replicas are reachable"))
}

/// Returns all items that the key had or was given.
fn written(before: &State, calls: &[Call]) -> BTreeSet<Bytes> {
    let writes = calls.iter().filter(|call| matches!(call.action, Action::Write(_)));
    writes.map(|call| &call.item).chain(&before.items).cloned().collect()
}

async fn run_seed(seed: u64) {
    let merge =
        [MergeStrategy::Record, MergeStrategy::Siblings, MergeStrategy::Lww][seed as usize % 3];
    let spec = ClusterSpec { repair_mode: RepairMode::Reaping, ..SPEC };
    let fixture = Fixture::start(spec, merge).await;
    let run = Run { fixture, merge, seed, destination: BackupDestination::new() };
    let mut rng = SimRng::new(seed);
    let mut backup = State::default();
    for round in 0..ROUNDS {
        if round == 0 || rng.chance(700) {
            let ttl = rng.pick(&[Some(SHORT), Some(SHORT), Some(LONG), None]);
            run.send(Action::Write(ttl), Level::All, &mut rng).await;
        }
        if round == 0 {
            backup = run.read().await;
            run.fixture.run_backup(run.destination.request("create", "full", KEYSPACE)).await;
        }
        let before = run.read().await;
        let races_restore = rng.chance(400);
        let calls = run.race(races_restore, &mut rng).await;
        let after = run.read().await;
        let may_be_missing = before.expiry_ms < run.now_ms() + MARGIN_MS
            || calls.iter().any(|call| call.expiry_ms < run.now_ms() + MARGIN_MS);
        let may_return = races_restore && may_be_missing;
        let restored = if may_return { backup.clone() } else { State::default() };
        run.check_race(&before, &restored, &calls, &after);

        let restores = rng.chance(400);
        if restores {
            run.restore().await;
        }
        // The longest pause lets the replicas reap an absent key.
        run.fixture.sleep(rng.pick(&[1, 3, 30])).await;
        run.check_unchanged(&after, restores).await;
        run.check_removals_revive_nothing(&calls).await;
    }
    run.fixture.cluster.shut_down();
}

/// To repeat a seed, set `COTERIE_SIM_BASE` to it and `COTERIE_SIM_SEEDS` to 1.
#[test]
fn fresh_seeds_pass_with_racing_ttls() {
    map_in_parallel(&fresh_run_configs(), |config| run_in_virtual_time(run_seed(config.seed)));
}
