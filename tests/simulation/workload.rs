//! The simulated client for last-write-wins keyspaces. It sends one operation at a time to a random
//! node and records the result in the history.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::cluster::system::replication::Replication;
use coterie_core::types::level::Level;
use coterie_core::types::{Key, Version};
use coterie_test_support::rng::SimRng;

use crate::cluster::{RESPONSE_TIMEOUT, Session, SimCluster};
use crate::history::{Action, History, OperationResult};
use crate::keyspaces;
use crate::regions::{self, HOME_KEYSPACE};
use crate::requests::{NodeClient, Outcome, RequestOptions};

/// The client workload of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Workload {
    pub(crate) clients: usize,
    pub(crate) operations_per_client: usize,
    /// The number of keys per keyspace.
    pub(crate) keys: usize,
    /// The replication settings of the second keyspace, if there is one.
    pub(crate) second_keyspace: Option<Replication>,
    /// Whether the run has the keyspace [`HOME_KEYSPACE`].
    pub(crate) has_home_keyspace: bool,
    /// Whether some writes use a sloppy quorum.
    pub(crate) sloppy: bool,
    /// The fraction of puts that have a TTL, in thousandths.
    pub(crate) ttl_per_mille: u64,
    /// The maximum think time between a client's operations.
    pub(crate) max_think_ms: u64,
}

/// A simulated client of the last-write-wins keyspaces.
pub(crate) struct LastWriteWinsClient {
    pub(crate) number: usize,
    pub(crate) cluster: Arc<SimCluster>,
    pub(crate) history: Arc<History>,
    pub(crate) rng: SimRng,
    pub(crate) workload: Workload,
}

/// Returns all keys of a run.
pub(crate) fn workload_keys(workload: &Workload) -> Vec<Key> {
    let keys = 0..workload.keys;
    let second = workload.second_keyspace.into_iter();
    let second_keys = second.flat_map(|replication| {
        keys.clone().map(move |key| keyspaces::second_keyspace_key(replication, key))
    });
    let home_keys = keys.clone().filter(|_| workload.has_home_keyspace);
    let home_keys = home_keys.map(|key| Key::from(format!("{HOME_KEYSPACE}-{key}")));
    let default_keys = keys.clone().map(|key| Key::from(format!("key-{key}")));
    default_keys.chain(second_keys).chain(home_keys).collect()
}

impl LastWriteWinsClient {
    /// Runs the client's operations.
    pub(crate) async fn run(mut self) {
        let keys = workload_keys(&self.workload);
        let mut seen: BTreeMap<Key, Version> = BTreeMap::new();
        for count in 0..self.workload.operations_per_client {
            let think = self.rng.between(0, self.workload.max_think_ms);
            self.cluster.scheduler.sleep(Duration::from_millis(think)).await;
            let machine = self.rng.random_index(self.cluster.spec.machines);
            let key = keys[self.rng.random_index(keys.len())].clone();
            let action = self.random_action(count);
            let mut options = self.random_options(&action, &key);
            if action != Action::Get && self.rng.chance(300) {
                options.context = seen.get(&key).copied();
            }
            if action == Action::Get && self.should_read_send_causal_context(count) {
                options.context = seen.get(&key).copied();
            }
            options.ttl = self.random_ttl(&action, count);
            let request = Request { machine, key: key.clone(), action, options };
            let response = send_request(&self.cluster, &self.history, self.number, request).await;
            if let Some(version) = response.and_then(|response| version_of(&response)) {
                let known = seen.entry(key).or_insert(version);
                *known = version.max(*known);
            }
        }
    }

    fn random_action(&mut self, count: usize) -> Action {
        let mark = self.cluster.plaintext_marker_suffix();
        match self.rng.between(0, 99) {
            0..45 => Action::Put(Bytes::from(format!("c{}-{count}{mark}", self.number))),
            45..52 => Action::Delete,
            _ => Action::Get,
        }
    }

    /// Decides whether a read sends a causal context. `count` is the index of the read among the
    /// client's operations.
    ///
    /// The context is the newest version of the key that the client has seen, and requires the read
    /// to return a value at least that new. The decision uses a forked RNG, so that it does not
    /// affect other random decisions.
    fn should_read_send_causal_context(&self, count: usize) -> bool {
        self.rng.fork(&format!("read on {count}")).chance(300)
    }

    /// Chooses the TTL of a write. Uses a forked RNG, so that the choice does not affect other
    /// random decisions.
    fn random_ttl(&self, action: &Action, count: usize) -> Option<Duration> {
        let mut rng = self.rng.fork(&format!("ttl {count}"));
        let expires = matches!(action, Action::Put(_)) && rng.chance(self.workload.ttl_per_mille);
        expires.then(|| Duration::from_millis(rng.pick(&[1, 100, 1_000, 5_000, 30_000])))
    }

    fn random_options(&mut self, action: &Action, key: &Key) -> RequestOptions {
        let replicas = self.cluster.replica_count(key);
        let levels = [None, Some(Level::One), Some(Level::Quorum), Some(Level::All)];
        let level = self.rng.pick(&[levels[0], levels[1], levels[2], levels[2], levels[3]]);
        let level = regions::maybe_pick_regional_level(&self.cluster, &mut self.rng).or(level);
        let explicit = self.rng.chance(150);
        let quorum = u32::try_from(self.rng.between(1, u64::from(replicas))).ok();
        let writes = *action != Action::Get;
        let sloppy = self.workload.sloppy && writes && self.rng.chance(500);
        let timeout_ms = self.rng.pick(&[200, 1000, 1000, 3000]);
        RequestOptions {
            level,
            quorum: quorum.filter(|_| explicit),
            timeout: Some(Duration::from_millis(timeout_ms)),
            sloppy: writes.then_some(sloppy),
            ..RequestOptions::default()
        }
    }
}

fn version_of(response: &OperationResult) -> Option<Version> {
    match response {
        OperationResult::Written(receipt) => receipt.version,
        OperationResult::Read(read) => read.receipt.version,
        OperationResult::Rejected(_)
        | OperationResult::NodeCrashed
        | OperationResult::NoResponse => None,
    }
}

/// A client request, together with the simulated machine whose node should receive it.
pub(crate) struct Request {
    pub(crate) machine: usize,
    pub(crate) key: Key,
    pub(crate) action: Action,
    pub(crate) options: RequestOptions,
}

/// Sends a request and records it in the history. Returns `None` if the node is not running.
pub(crate) async fn send_request(
    cluster: &SimCluster,
    history: &History,
    client: usize,
    request: Request,
) -> Option<OperationResult> {
    let mut session = cluster.session(request.machine)?;
    let mut request = request;
    request.options.keyspace = keyspaces::keyspace_of_key(&request.key);
    let Request { machine, key, action, options } = &request;
    let ticket = history.record_invocation(
        client,
        *machine,
        cluster.wall_clock_bounds(),
        key,
        action,
        options,
    );
    cluster.log(format_args!("c{client} request to {machine}: {key} {action:?} {options:?}"));
    let node = session.clone();
    let response = tokio::select! {
        biased;
        () = session.wait_for_crash() => OperationResult::NodeCrashed,
        response = execute_operation(node, key.clone(), action.clone(), options.clone()) => response,
        () = cluster.scheduler.sleep(RESPONSE_TIMEOUT) => OperationResult::NoResponse,
    };
    cluster.trace.record_counted(
        cluster.scheduler.now(),
        format_args!("c{client} response: {}", summarize_result(&response)),
        |counts| counts.responses += 1,
    );
    history.record_result(ticket, response.clone(), cluster.wall_clock_bounds());
    Some(response)
}

async fn execute_operation(
    session: Session,
    key: Key,
    action: Action,
    options: RequestOptions,
) -> OperationResult {
    let written = match action {
        Action::Get => {
            return match session.node.get(key, options).await {
                Ok(read) => OperationResult::Read(read),
                Err(error) => OperationResult::Rejected(error),
            };
        }
        Action::Put(value) => session.node.put(key, value, options).await,
        Action::Delete => session.node.delete(key, options).await,
    };
    written.map_or_else(OperationResult::Rejected, OperationResult::Written)
}

fn summarize_result(response: &OperationResult) -> String {
    match response {
        OperationResult::Written(receipt) => format!("written {receipt:?}"),
        OperationResult::Read(read) => format!("read {:?} {:?}", read.value, read.receipt),
        OperationResult::Rejected(error) => {
            let outcome: Outcome = error.outcome();
            format!("{outcome}: {error}")
        }
        OperationResult::NodeCrashed => "none: the node crashed".to_owned(),
        OperationResult::NoResponse => "none: timed out".to_owned(),
    }
}
