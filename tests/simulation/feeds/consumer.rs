//! A consumer of a quorum keyspace's change feed, which keeps the highest version of each key.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_core::kv::RequestError;
use coterie_core::shard::watch::KeySelection;
use coterie_core::types::Key;
use coterie_node::service::Node;
use coterie_node::service::watch::{
    QuorumEvent, Watch, WatchLoss, WatchMessage, WatchRequest, WatchUpdate,
};
use parking_lot::Mutex;

use crate::cluster::SimCluster;
use crate::requests::RequestOptions;

/// The number of lines of a consumer's history that a failure message shows.
const MAX_SHOWN_LINES: usize = 60;

/// What a consumer would store durably. It may return to any earlier checkpoint.
#[derive(Clone, Default)]
pub(crate) struct Checkpoint {
    /// The event with the highest version for each key.
    pub(crate) rows: BTreeMap<Key, QuorumEvent>,
    /// The resume token, or `None` until a snapshot is complete.
    pub(crate) token: Option<String>,
}

/// A consumer of all keys of a keyspace.
pub(crate) struct Consumer {
    cluster: Arc<SimCluster>,
    pub(crate) keyspace: String,
    pub(crate) state: Mutex<Checkpoint>,
    /// Why watches were lost, in order, each with a description of the history until then.
    pub(crate) losses: Mutex<Vec<(WatchLoss, String)>>,
    /// Everything that has happened, with the key that it concerns, if any.
    history: Mutex<Vec<(Option<Key>, String)>>,
}

impl Consumer {
    pub(crate) fn new(cluster: &Arc<SimCluster>, keyspace: &str) -> Consumer {
        Consumer {
            cluster: Arc::clone(cluster),
            keyspace: keyspace.to_owned(),
            state: Mutex::default(),
            losses: Mutex::default(),
            history: Mutex::default(),
        }
    }

    /// Resumes from the token. Without one, discards all rows and requests a snapshot.
    pub(crate) async fn open(&self, node: &Node) -> Result<Watch, RequestError> {
        let from = self.state.lock().token.clone();
        let snapshot = from.is_none();
        if snapshot {
            self.state.lock().rows.clear();
        }
        let request = WatchRequest {
            selection: KeySelection::Prefix(Bytes::new()),
            from,
            snapshot,
            since: None,
        };
        let keyspace = Some(self.keyspace.as_str().into());
        let options = RequestOptions { keyspace, ..RequestOptions::default() };
        node.watches.watch(request, options.into()).await
    }

    /// Applies a message. Returns whether the watch continues.
    pub(crate) fn apply(&self, message: WatchMessage) -> bool {
        match message.update {
            WatchUpdate::Rows(events) => events.into_iter().for_each(|it| self.apply_event(it)),
            WatchUpdate::QuorumProgress(progress) => self.log(None, format!("{progress:?}")),
            WatchUpdate::SnapshotComplete => self.log(None, "completed a snapshot".to_owned()),
            WatchUpdate::Ended(error) => {
                self.log(None, format!("ended: {error}"));
                return false;
            }
            WatchUpdate::Lost(loss) => {
                self.log(None, format!("lost: {loss:?}"));
                self.losses.lock().push((loss, self.describe_history(None)));
                self.state.lock().token = None;
                return false;
            }
            other => panic!("a watch of a quorum keyspace sent {other:?}"),
        }
        self.state.lock().token = Some(message.token).filter(|token| !token.is_empty());
        true
    }

    fn apply_event(&self, event: QuorumEvent) {
        let QuorumEvent { key, version, record, is_snapshot, .. } = &event;
        let verb = if *is_snapshot { "listed" } else { "received" };
        let has_value = record.as_ref().map(|record| record.value.is_some());
        let line = format!("{verb} {key} at {version}, has value: {has_value:?}");
        self.log(Some(key.clone()), line);
        let mut state = self.state.lock();
        if state.rows.get(key).is_none_or(|kept| kept.version < *version) {
            state.rows.insert(key.clone(), event);
        }
    }

    /// Consumes through `machine` until `is_done` holds after a message, the watch ends, the node
    /// crashes, or `limit` has passed.
    pub(crate) async fn follow(
        &self,
        machine: usize,
        limit: Duration,
        mut is_done: impl FnMut() -> bool,
    ) {
        let Some(mut session) = self.cluster.session(machine) else { return };
        let node = Arc::clone(&session.node);
        self.log(None, format!("connects to n{machine}"));
        let consume = async {
            let mut watch = match self.open(&node).await {
                Ok(watch) => watch,
                Err(error) => return self.log(None, format!("failed to start: {error}")),
            };
            while let Some(message) = watch.next().await {
                if !self.apply(message) || is_done() {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            () = session.wait_for_crash() => {}
            () = self.cluster.scheduler.sleep(limit) => {}
            () = consume => {}
        }
    }

    /// Adds a line to the consumer's history and to the trace.
    pub(crate) fn log(&self, key: Option<Key>, line: String) {
        self.cluster.log(format_args!("consumer of {}: {line}", self.keyspace));
        let at_ms = self.cluster.scheduler.now().0 / 1000;
        self.history.lock().push((key, format!("\n      {at_ms} ms: {line}")));
    }

    /// Describes the latest connections, progress messages and losses, and the events of `key`.
    pub(crate) fn describe_history(&self, key: Option<&Key>) -> String {
        let history = self.history.lock();
        let relevant = history.iter().filter(|(of, _)| of.is_none() || of.as_ref() == key);
        let lines: Vec<&str> = relevant.map(|(_, line)| line.as_str()).collect();
        lines[lines.len().saturating_sub(MAX_SHOWN_LINES)..].concat()
    }
}
