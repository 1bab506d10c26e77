//! The clients of a run, one for each key. They turn items into requests, and replies into items.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::kv::{IntegerBounds, Operation, Reply};
use coterie_core::shard::command::{Action, SessionTag};
use coterie_core::time::ttl::Ttl;
use coterie_core::types::level::Level;
use coterie_core::types::{ClientId, Key, Version};
use coterie_core::version::fields::{FieldAction, FieldOperation, decode_fields};
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;
use parking_lot::Mutex;

use super::scenario::{KeyKind, KeyspaceKind, MAX_SKEW, RoundPlan, Scenario};
use crate::cluster::SimCluster;
use crate::invariants::keys_survive_operations::Tick;
use crate::invariants::swaps_match_their_commands::{Call, Effect, IMPOSSIBLE, Items};
use crate::invariants::{Violation, versions_increase_across_swaps};
use crate::requests::{NodeClient, Outcome, RequestError, RequestOptions, SetUpdate};

const TTL: Duration = Duration::from_millis(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// The longest pause after a request has failed.
const MAX_BACKOFF_MS: u64 = 400;

/// The number of items that fit into a counter.
const COUNTER_ITEMS: u32 = 31;

/// What a client knows about a request.
enum Response {
    Replied(Box<Reply>),
    NoEffect,
    Unknown,
}

#[derive(Default)]
struct KeyState {
    /// The number of items that the key has been given.
    items: u32,
    highest_version: Option<Version>,
    calls: Vec<Call>,
}

pub(super) struct Clients {
    cluster: Arc<SimCluster>,
    keyspace: KeyspaceKind,
    kinds: Vec<KeyKind>,
    keys: RefCell<Vec<KeyState>>,
    rng: RefCell<SimRng>,
    clock: Cell<Tick>,
    /// The start time for new sessions that the last rejection has suggested.
    session_start_ms: Cell<Option<u64>>,
    /// Why the round has not completed yet.
    obstacle: Arc<Mutex<String>>,
    violations: RefCell<Vec<Violation>>,
}

impl Clients {
    pub(super) fn new(
        cluster: Arc<SimCluster>,
        scenario: &Scenario,
        obstacle: Arc<Mutex<String>>,
        rng: SimRng,
    ) -> Clients {
        Clients {
            cluster,
            keyspace: scenario.keyspace,
            kinds: scenario.keys.clone(),
            keys: RefCell::new(scenario.keys.iter().map(|_| KeyState::default()).collect()),
            rng: RefCell::new(rng),
            clock: Cell::default(),
            session_start_ms: Cell::default(),
            obstacle,
            violations: RefCell::default(),
        }
    }

    /// Advances the logical clock, and returns the new time.
    pub(super) fn tick(&self) -> Tick {
        self.clock.set(self.clock.get() + 1);
        self.clock.get()
    }

    pub(super) fn take_calls(&self) -> Vec<Vec<Call>> {
        self.keys.borrow_mut().iter_mut().map(|key| std::mem::take(&mut key.calls)).collect()
    }

    pub(super) fn take_violations(&self) -> Vec<Violation> {
        self.violations.take()
    }

    fn random_keys(&self, per_mille: u64) -> Vec<usize> {
        (0..self.kinds.len()).filter(|_| self.rng.borrow_mut().chance(per_mille)).collect()
    }

    /// Sends a write for some of the keys.
    pub(super) async fn write_keys(&self, per_mille: u64) {
        let write = |key| self.send(key, self.random_write(key), Level::Quorum);
        join_all(self.random_keys(per_mille).into_iter().map(write)).await;
    }

    /// Writes a random key until that succeeds.
    pub(super) async fn write_any_key(&self) {
        let key = self.rng.borrow_mut().random_index(self.kinds.len());
        while !self.send(key, self.random_write(key), Level::Quorum).await {}
    }

    pub(super) async fn read_keys(&self, level: Level) {
        let read = async |key| while !self.send(key, Effect::Read(0), level).await {};
        join_all((0..self.kinds.len()).map(read)).await;
    }

    /// Returns the items of each key in another keyspace.
    pub(super) async fn audit(&self, keyspace: &str) -> Vec<Items> {
        let read = async |key: usize| loop {
            let kind = self.kinds[key];
            let options = self.options(keyspace, Level::All);
            let response = self.request(key, operation(key, kind, Effect::Read(0)), options).await;
            if let Response::Replied(reply) = response {
                return items_in(kind, &reply);
            }
        };
        join_all((0..self.kinds.len()).map(read)).await
    }

    /// Reads and writes some of the keys until `is_over` returns true.
    pub(super) async fn run(&self, plan: &RoundPlan, is_over: &dyn Fn() -> bool) {
        let client = async |key| {
            let started = self.cluster.scheduler.now();
            while !is_over() {
                // Slow down in a long round, to keep it cheap.
                let elapsed_ms = self.cluster.scheduler.now().since(started).as_millis() as u64;
                self.pause(plan.max_think_ms.max(elapsed_ms / 10)).await;
                let reads = self.rng.borrow_mut().chance(500);
                let effect = if reads { Effect::Read(0) } else { self.random_write(key) };
                self.send(key, effect, Level::Quorum).await;
            }
        };
        join_all(self.random_keys(plan.busy_per_mille).into_iter().map(client)).await;
    }

    async fn pause(&self, max_ms: u64) {
        let pause = Duration::from_millis(self.rng.borrow_mut().between(1, max_ms));
        self.cluster.scheduler.sleep(pause).await;
    }

    fn random_write(&self, key: usize) -> Effect {
        let mut rng = self.rng.borrow_mut();
        let kind = self.kinds[key];
        let used = self.keys.borrow()[key].items;
        let is_counter = matches!(kind, KeyKind::Counter | KeyKind::Pair);
        let limit = if is_counter { COUNTER_ITEMS } else { IMPOSSIBLE.ilog2() };
        match (rng.random_index(20), kind) {
            (0, _) if kind != KeyKind::Pair => Effect::Expire,
            (1..6, _) if used > 0 => Effect::Delete,
            (6..10, KeyKind::Set | KeyKind::Fields) if used > 0 => {
                Effect::Remove(1 << (used - 1).saturating_sub(rng.pick(&[0, 0, 1, 2, 5])))
            }
            _ if used == limit => Effect::Delete,
            (_, KeyKind::Value) | (6..14, KeyKind::Siblings) => Effect::Put(1 << used),
            _ => Effect::Add(1 << used),
        }
    }

    fn options(&self, keyspace: &str, level: Level) -> RequestOptions {
        RequestOptions {
            keyspace: Some(keyspace.into()),
            level: (self.keyspace.mode == Mode::Quorum).then_some(level),
            timeout: Some(REQUEST_TIMEOUT),
            ..RequestOptions::default()
        }
    }

    /// Sends a request and records it. Returns whether it has succeeded.
    async fn send(&self, key: usize, mut effect: Effect, level: Level) -> bool {
        let kind = self.kinds[key];
        let started = self.tick();
        let mut options = self.options(self.keyspace.name, level);
        if let (KeyKind::Siblings, Effect::Put(item)) = (kind, effect) {
            let read = self.request(key, Operation::Get { one: false }, options.clone()).await;
            let Response::Replied(read) = read else { return false };
            options.seen = read.receipt.context.map(Arc::from);
            effect = if options.seen.is_some() { effect } else { Effect::Add(item) };
        }
        let is_read = matches!(effect, Effect::Read(_));
        let request = operation(key, kind, effect);
        let response = match self.keyspace.mode == Mode::Strong && !is_read {
            true => self.request_in_session(key, request, options).await,
            false => self.request(key, request, options).await,
        };
        let reply = match response {
            Response::Replied(reply) => Some(reply),
            Response::Unknown if !is_read => None,
            Response::Unknown | Response::NoEffect => return false,
        };
        if let Some(reply) = &reply {
            self.check_version(key, effect, reply);
            if is_read || (effect == Effect::Expire && !reply.existed) {
                effect = Effect::Read(if is_read { items_in(kind, reply) } else { 0 });
            }
        }
        // Let the TTL elapse, and all clocks pass a write whose outcome is unknown.
        if effect == Effect::Expire || reply.is_none() {
            self.cluster.scheduler.sleep(TTL + 5 * MAX_SKEW).await;
        }
        let state = &mut self.keys.borrow_mut()[key];
        state.items += u32::from(matches!(effect, Effect::Add(_) | Effect::Put(_)));
        let call = Call { effect, is_acknowledged: reply.is_some(), period: started..self.tick() };
        self.cluster.log(format_args!("client: k{key} {call:x?}"));
        state.calls.push(call);
        reply.is_some()
    }

    fn check_version(&self, key: usize, effect: Effect, reply: &Reply) {
        let is_write = matches!(effect, Effect::Add(_) | Effect::Put(_));
        let has_version = self.keyspace.mode == Mode::Strong && (is_write || reply.value.is_some());
        let Some(version) = reply.receipt.version.filter(|_| has_version) else { return };
        let highest = self.keys.borrow_mut()[key].highest_version.replace(version);
        if let Some(problem) = versions_increase_across_swaps::check(highest, version, is_write) {
            let invariant = versions_increase_across_swaps::NAME;
            let detail = format!("k{key}: {problem}, at {:?}", self.cluster.scheduler.now());
            self.violations.borrow_mut().push(Violation { invariant, detail });
        }
    }

    /// Sends a write in a new session, and repeats it until the session has a reply or is rejected.
    async fn request_in_session(
        &self,
        key: usize,
        operation: Operation,
        options: RequestOptions,
    ) -> Response {
        let client = ClientId(self.rng.borrow_mut().next());
        let started_ms = self.session_start_ms.take().unwrap_or(self.cluster.true_wall_ms());
        let session =
            SessionTag { client, started_ms, sequence: 1, acknowledged: 0, request: None };
        let options = RequestOptions { session: Some(session), ..options };
        let mut may_be_applied = false;
        loop {
            match self.attempt(key, operation.clone(), options.clone()).await {
                // Some replies get lost, so that their retries can follow a swap.
                Some(Ok(_)) if self.rng.borrow_mut().chance(100) => may_be_applied = true,
                Some(Ok(reply)) => return Response::Replied(Box::new(reply)),
                Some(Err(error)) if error.outcome() != Outcome::Unknown => {
                    self.session_start_ms.set(error.usable_session_start_ms());
                    if !may_be_applied {
                        self.pause(MAX_BACKOFF_MS).await;
                        return Response::NoEffect;
                    } else if matches!(error, RequestError::Session(_)) {
                        return Response::Unknown;
                    }
                }
                Some(Err(_)) | None => may_be_applied = true,
            }
            self.pause(MAX_BACKOFF_MS).await;
        }
    }

    async fn request(&self, key: usize, operation: Operation, options: RequestOptions) -> Response {
        let response = match self.attempt(key, operation, options).await {
            Some(Ok(reply)) => return Response::Replied(Box::new(reply)),
            Some(Err(error)) if error.outcome() != Outcome::Unknown => Response::NoEffect,
            Some(Err(_)) | None => Response::Unknown,
        };
        self.pause(MAX_BACKOFF_MS).await;
        response
    }

    /// Sends a request to a random node. Returns `None` if that crashes.
    async fn attempt(
        &self,
        key: usize,
        operation: Operation,
        options: RequestOptions,
    ) -> Option<Result<Reply, RequestError>> {
        self.cluster.stop_departed_nodes();
        while self.cluster.running_machines().is_empty() {
            self.pause(MAX_BACKOFF_MS).await;
        }
        let machine = self.rng.borrow_mut().pick(&self.cluster.running_machines());
        let send = async |node: &Node| node.request(key_name(key), operation, options).await;
        let result = Box::pin(self.cluster.call(machine, send)).await;
        if let Some(Err(error)) = &result {
            let problem = format!("k{key} through n{machine}: {:?}, {error}", error.outcome());
            self.cluster.log(format_args!("client: {problem}"));
            *self.obstacle.lock() = problem;
        }
        result
    }
}

fn key_name(key: usize) -> Key {
    Key::from(format!("k{key}"))
}

/// Returns the operation that has `effect` on a key.
fn operation(key: usize, kind: KeyKind, effect: Effect) -> Operation {
    let name = |item: Items| Bytes::from(item.ilog2().to_string());
    let amount = |item: Items| 4_i64.pow(item.ilog2());
    let on_both = |action: Action| {
        let keys = [key_name(key), Key::from(format!("twin{key}"))];
        Operation::Transact(keys.map(|key| (key, action.clone())).into())
    };
    let update_set = |update| Operation::UpdateSet { update, ttl: None };
    let update_field = |item, action| Operation::Update {
        operations: vec![FieldOperation { field: name(item), action }],
        ttl: None,
    };
    match (kind, effect) {
        (KeyKind::Pair, Effect::Read(_)) => on_both(Action::Read),
        (KeyKind::Pair, Effect::Add(item)) => on_both(Action::Add(amount(item))),
        (KeyKind::Pair, _) => on_both(Action::Delete),
        (_, Effect::Read(_)) => Operation::Get { one: false },
        (_, Effect::Delete) => Operation::Delete,
        (_, Effect::Expire) => Operation::Expire(Ttl::After(TTL)),
        (KeyKind::Counter, Effect::Add(item)) => {
            Operation::Increment { by: amount(item), bounds: IntegerBounds::NONE, ttl: None }
        }
        (KeyKind::Set, Effect::Add(item)) => {
            update_set(SetUpdate { add: BTreeSet::from([name(item)]), ..SetUpdate::default() })
        }
        (KeyKind::Set, Effect::Remove(item)) => {
            update_set(SetUpdate { remove: BTreeSet::from([name(item)]), ..SetUpdate::default() })
        }
        (KeyKind::Fields, Effect::Add(item)) => update_field(item, FieldAction::Set("v".into())),
        (_, Effect::Remove(item)) => update_field(item, FieldAction::Remove),
        (_, Effect::Add(item) | Effect::Put(item)) => {
            Operation::Put { value: name(item), ttl: None }
        }
    }
}

/// Returns the items that a read has found.
fn items_in(kind: KeyKind, reply: &Reply) -> Items {
    let named = |names: Vec<Bytes>| {
        let item = |name: &Bytes| 1_u128.checked_shl(parse(name)?.try_into().ok()?);
        let items = names.iter().map(|name| item(name).unwrap_or(IMPOSSIBLE));
        items.fold(0, |all, item| if all & item == 0 { all | item } else { IMPOSSIBLE })
    };
    match (kind, &reply.value) {
        (KeyKind::Pair, _) => match &reply.results[..] {
            [first, second] if first.previous == second.previous => {
                first.previous.as_ref().map_or(0, counted_items)
            }
            _ => IMPOSSIBLE,
        },
        (_, None) => 0,
        (KeyKind::Counter, Some(value)) => counted_items(value),
        (KeyKind::Set, Some(_)) => named(reply.elements().into_iter().map(Bytes::from).collect()),
        (KeyKind::Fields, Some(value)) => {
            decode_fields(value.clone()).map_or(IMPOSSIBLE, |it| named(it.into_keys().collect()))
        }
        (_, Some(value)) if reply.siblings.is_empty() => named(vec![value.clone()]),
        (_, Some(_)) => named(reply.siblings.clone()),
    }
}

fn parse(text: &Bytes) -> Option<u64> {
    std::str::from_utf8(text).ok()?.parse().ok()
}

fn counted_items(value: &Bytes) -> Items {
    let Some(total) = parse(value) else { return IMPOSSIBLE };
    let item = |digit: u32| match (total >> (2 * digit)) & 3 {
        0 => 0,
        1 => 1 << digit,
        _ => IMPOSSIBLE,
    };
    (0..=COUNTER_ITEMS).map(item).fold(0, |all, item| all | item)
}
