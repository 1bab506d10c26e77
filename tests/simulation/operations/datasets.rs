//! The keyspaces that the operator manages, the values that their keys may have, and their client.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, KeyspaceId, MergeStrategy};
use coterie_core::version::content::CrdtContent;
use coterie_core::version::dvv::CrdtRow;
use coterie_node::service::Node;
use coterie_test_support::rng::SimRng;
use futures_util::future::join_all;

use crate::cluster::SimCluster;
use crate::convergence::read_local_record;
use crate::invariants::Violation;
use crate::invariants::keys_survive_operations::{self, KeyHistory, Tick, Value};
use crate::requests::{NodeClient, Outcome, RequestOptions};

/// The number of keys in each keyspace.
pub(super) const KEYS: usize = 32;

/// The number of requests that the client sends at once.
const CLIENT_BATCH: usize = 3;

/// A keyspace that the operator manages.
#[derive(Clone, Debug)]
pub(super) struct Dataset {
    pub(super) name: String,
    pub(super) mode: Mode,
    pub(super) keys: Vec<KeyHistory>,
}

/// A request for one key.
#[derive(Clone, Copy, Debug)]
pub(super) enum KeyRequest {
    Get(Level),
    Put,
    Delete,
}

/// The keyspaces that the operator manages. All requests for their keys go through this type, which
/// records the writes and checks the reads.
pub(super) struct Datasets {
    cluster: Arc<SimCluster>,
    value_bytes: usize,
    rng: RefCell<SimRng>,
    clock: Cell<Tick>,
    pub(super) live: RefCell<BTreeMap<KeyspaceId, Dataset>>,
    /// Held by the client while it has requests in flight. The operator takes it to pause the client.
    pub(super) client_turn: tokio::sync::Mutex<()>,
    pub(super) violations: RefCell<Vec<Violation>>,
}

pub(super) fn key_name(number: usize) -> Key {
    Key::from(format!("k{number}"))
}

/// Returns the put that wrote `bytes`. Bytes that no put wrote yield a value that no key may have.
fn parse_value(bytes: Option<&Bytes>) -> Value {
    bytes.map(|bytes| String::from_utf8_lossy(bytes).trim_end().parse().unwrap_or(Tick::MAX))
}

impl Datasets {
    pub(super) fn new(cluster: Arc<SimCluster>, value_bytes: usize, rng: SimRng) -> Datasets {
        Datasets {
            cluster,
            value_bytes,
            rng: RefCell::new(rng),
            clock: Cell::default(),
            live: RefCell::default(),
            client_turn: tokio::sync::Mutex::default(),
            violations: RefCell::default(),
        }
    }

    /// Advances the logical clock, and returns the new time.
    pub(super) fn tick(&self) -> Tick {
        self.clock.set(self.clock.get() + 1);
        self.clock.get()
    }

    pub(super) fn ids(&self) -> Vec<KeyspaceId> {
        self.live.borrow().keys().copied().collect()
    }

    /// Returns a copy of a keyspace's current record.
    pub(super) fn get(&self, id: KeyspaceId) -> Dataset {
        self.live.borrow()[&id].clone()
    }

    /// Calls `change` with the history of one key.
    pub(super) fn with_key<T>(
        &self,
        id: KeyspaceId,
        key: usize,
        change: impl FnOnce(&mut KeyHistory) -> T,
    ) -> T {
        change(&mut self.live.borrow_mut().get_mut(&id).expect("the keyspace exists").keys[key])
    }

    /// Reads and writes the first `hot_keys` keys of every keyspace. Never returns.
    pub(super) async fn run_client(&self, hot_keys: usize, mut rng: SimRng) {
        let read = KeyRequest::Get(Level::Quorum);
        let requests = [KeyRequest::Put, KeyRequest::Delete, read, KeyRequest::Get(Level::All)];
        loop {
            self.cluster.scheduler.sleep(Duration::from_millis(rng.between(50, 500))).await;
            let _turn = self.client_turn.lock().await;
            let ids = self.ids();
            let count = if hot_keys == 0 || ids.is_empty() { 0 } else { CLIENT_BATCH };
            let send =
                |_| self.send(rng.pick(&ids), rng.random_index(hot_keys), rng.pick(&requests));
            join_all((0..count).map(send)).await;
        }
    }

    /// Sends one request for each key of a keyspace. Returns the error of one that failed, if any.
    pub(super) async fn send_for_all_keys(
        &self,
        id: KeyspaceId,
        mut request: impl FnMut() -> KeyRequest,
    ) -> Result<(), String> {
        let results = join_all((0..KEYS).map(|key| self.send(id, key, request()))).await;
        results.into_iter().collect()
    }

    /// Sends a request to a random node.
    async fn send(&self, id: KeyspaceId, key: usize, request: KeyRequest) -> Result<(), String> {
        let name = self.live.borrow()[&id].name.clone();
        // A node that has not learned about a drop yet would use the previous keyspace of this name.
        let knows_keyspace = |machine: &usize| {
            let state =
                self.cluster.session(*machine).and_then(|it| it.node.cluster.system_state());
            state.and_then(|state| Some(state.keyspace_named(&name)?.id)) == Some(id)
        };
        let machines: Vec<usize> = (0..self.cluster.spec.machines).filter(knows_keyspace).collect();
        if machines.is_empty() {
            return Err(format!("no node knows {name}"));
        }
        let machine = self.rng.borrow_mut().pick(&machines);
        let result = match request {
            KeyRequest::Get(level) => self.read(machine, id, key, level).await,
            KeyRequest::Put => self.write(machine, id, key, true).await,
            KeyRequest::Delete => self.write(machine, id, key, false).await,
        };
        self.cluster.log(format_args!("{request:?} {name}/k{key} through {machine}: {result:?}"));
        result.map(drop).map_err(|error| format!("{request:?} {name}/k{key}: {error}"))
    }

    fn options(&self, id: KeyspaceId, level: Level) -> RequestOptions {
        let dataset = &self.live.borrow()[&id];
        RequestOptions {
            keyspace: Some(dataset.name.as_str().into()),
            level: (dataset.mode == Mode::Quorum).then_some(level),
            timeout: Some(Duration::from_secs(2)),
            ..RequestOptions::default()
        }
    }

    async fn read(
        &self,
        machine: usize,
        id: KeyspaceId,
        key: usize,
        level: Level,
    ) -> Result<Value, String> {
        let options = self.options(id, level);
        let invoked = self.tick();
        let get = async |node: &Node| node.get(key_name(key), options).await;
        let reply = self.cluster.call(machine, get).await.ok_or("the node crashed")?;
        let found = parse_value(reply.map_err(|error| error.to_string())?.value.as_ref());
        self.check(id, key, invoked..self.tick(), found, &format!("a read through n{machine}"));
        Ok(found)
    }

    async fn write(
        &self,
        machine: usize,
        id: KeyspaceId,
        key: usize,
        is_put: bool,
    ) -> Result<Value, String> {
        let options = self.options(id, Level::Quorum);
        let invoked = self.tick();
        let value = is_put.then_some(invoked);
        self.with_key(id, key, |history| history.invoke(invoked, [value].into()));
        let bytes = Bytes::from(format!("{invoked:<width$}", width = self.value_bytes));
        let write = async |node: &Node| match is_put {
            true => node.put(key_name(key), bytes, options).await,
            false => node.delete(key_name(key), options).await,
        };
        let result = self.cluster.call(machine, write).await.ok_or("the node crashed")?;
        self.with_key(id, key, |history| match &result {
            Ok(_) => history.complete(invoked..self.tick(), true),
            Err(error) if error.outcome() == Outcome::Unknown => {}
            Err(_) => history.cancel(invoked),
        });
        result.map(|_| value).map_err(|error| error.to_string())
    }

    fn check(&self, id: KeyspaceId, key: usize, period: Range<Tick>, found: Value, source: &str) {
        let dataset = &self.live.borrow()[&id];
        if let Some(problem) = dataset.keys[key].check(period, found) {
            let at = self.cluster.scheduler.now();
            let detail = format!("{}/k{key} {problem}, in {source} at {at:?}", dataset.name);
            let invariant = keys_survive_operations::NAME;
            self.violations.borrow_mut().push(Violation { invariant, detail });
        }
    }

    /// Compares the stored rows of the quorum keyspaces, without causing read repair. Checks the
    /// value of each key whose replicas agree, and describes a key whose replicas do not.
    pub(super) fn check_replicas(&self) -> Result<(), String> {
        for id in self.ids() {
            let Dataset { name, mode: Mode::Quorum, .. } = self.get(id) else { continue };
            for key in 0..KEYS {
                let values = self.stored_values(&name, id.merge_strategy(), &key_name(key))?;
                match values.values().next() {
                    Some(first) if values.values().all(|value| value == first) => {
                        self.check(id, key, self.tick()..self.tick(), *first, "all replicas");
                    }
                    _ => return Err(format!("the replicas of {name}/k{key} have {values:?}")),
                }
            }
        }
        Ok(())
    }

    /// Returns the value of a key on each of its primaries, by machine.
    fn stored_values(
        &self,
        keyspace: &str,
        merge: MergeStrategy,
        key: &Key,
    ) -> Result<BTreeMap<usize, Value>, String> {
        let read = |machine: usize| -> Result<(usize, Value), String> {
            let session = self.cluster.session(machine).ok_or("a replica is down")?;
            let record = read_local_record(&session.node, Some(keyspace), key)?;
            let value = match record {
                Some(record) if merge.is_crdt() => {
                    let row =
                        CrdtRow::from_record(&record).map_err(|error| format!("{error:?}"))?;
                    CrdtContent::from_row(&row, merge, self.cluster.true_wall_ms()).value
                }
                record => record.and_then(|record| record.value),
            };
            Ok((machine, parse_value(value.as_ref())))
        };
        self.cluster.primary_machines_in(keyspace, key).into_iter().map(read).collect()
    }
}
