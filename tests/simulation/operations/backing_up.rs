//! The operator's backups and restores, and what each of them may contain.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::sync::Arc;

use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::types::KeyspaceId;
use coterie_node::service::Node;
use coterie_proto::v1::BackupRequest;

use super::Operator;
use super::datasets::Dataset;
use crate::backups::BackupDestination;
use crate::invariants::keys_survive_operations::{KeyHistory, Value};
use crate::run::RunConfig;

/// The number of keyspaces from which on the operator drops one before it restores another.
const MAX_DATASETS: usize = 3;

/// The backups that the operator has taken.
pub(super) struct Backups {
    destination: BackupDestination,
    keyspaces: RefCell<Vec<BackedUpKeyspace>>,
}

/// One keyspace in one backup.
#[derive(Clone)]
struct BackedUpKeyspace {
    backup: String,
    name: String,
    mode: Mode,
    /// For each key, the values that it had while the backup was taken.
    keys: Vec<BTreeSet<Value>>,
}

impl Backups {
    pub(super) fn new(config: &RunConfig) -> Backups {
        let destination = BackupDestination::for_run(config);
        Backups { destination, keyspaces: RefCell::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.keyspaces.borrow().is_empty()
    }
}

impl Operator {
    /// Backs up all of the operator's keyspaces.
    pub(super) async fn back_up(&self) {
        let started = self.datasets.tick();
        let backup = format!("b{started}");
        let ids = self.datasets.ids();
        let request = BackupRequest {
            keyspaces: ids.iter().map(|id| self.datasets.get(*id).name).collect(),
            incremental: self.chance(600),
            ..self.backups.destination.request("create", &backup, "")
        };
        self.run_backup_request(request, || false).await;
        let period = started..self.datasets.tick();
        for Dataset { name, mode, keys } in ids.into_iter().map(|id| self.datasets.get(id)) {
            let keys = keys.iter().map(|key| key.allowed_values(period.clone())).collect();
            let copy = BackedUpKeyspace { backup: backup.clone(), name, mode, keys };
            self.backups.keyspaces.borrow_mut().push(copy);
        }
    }

    /// Restores a random keyspace of a random backup.
    pub(super) async fn restore(&self) {
        self.forget_layout_of_images();
        self.cluster.steps.expect_drops_of_new_keyspaces();
        let count = self.backups.keyspaces.borrow().len();
        let copy = self.backups.keyspaces.borrow()[self.random_index(count)].clone();
        let mut request = self.backups.destination.request("restore", &copy.backup, &copy.name);
        let existing =
            self.datasets.ids().into_iter().find(|id| self.datasets.get(*id).name == copy.name);
        match existing {
            Some(id) if self.chance(250) => self.restore_over(id, copy, request).await,
            Some(id) if self.chance(500) => {
                let _paused = self.datasets.client_turn.lock().await;
                self.drop_keyspace(id).await;
                self.restore_as_new(copy, request, Some(id)).await;
            }
            _ => {
                if self.datasets.ids().len() >= MAX_DATASETS {
                    self.drop_any_keyspace().await;
                }
                let name = format!("{}{}", copy.mode.name(), self.datasets.tick());
                request.into = Some(name.clone());
                let copy = BackedUpKeyspace { name, ..copy };
                self.restore_as_new(copy, request, None).await;
            }
        }
    }

    /// Restores into a keyspace that does not exist. It must then have exactly the backup's keys.
    /// Some nodes may still know the `dropped` keyspace of the same name.
    async fn restore_as_new(
        &self,
        copy: BackedUpKeyspace,
        request: BackupRequest,
        dropped: Option<KeyspaceId>,
    ) {
        let restored = || {
            self.system_states().iter().find_map(|state| {
                let id = state.keyspace_named(&copy.name)?.id;
                (Some(id) > dropped).then_some(id)
            })
        };
        self.run_backup_request(request, || restored().is_some()).await;
        let id = self.until(async || restored().ok_or("the keyspace is unknown".to_owned())).await;
        let keys = copy.keys.into_iter().map(KeyHistory::new).collect();
        let dataset = Dataset { name: copy.name, mode: copy.mode, keys };
        self.datasets.live.borrow_mut().insert(id, dataset);
    }

    /// Restores with `--overwrite`, which replaces each key that the backup has. The keyspace gets a
    /// new ID, and the old one stays in the trash.
    async fn restore_over(&self, id: KeyspaceId, copy: BackedUpKeyspace, request: BackupRequest) {
        let started = self.datasets.tick();
        for (key, values) in copy.keys.iter().enumerate() {
            let values = values.iter().copied().filter(Option::is_some).collect();
            self.datasets.with_key(id, key, |history| history.invoke(started, values));
        }
        let request = BackupRequest { overwrite: true, confirmed: true, ..request };
        self.run_backup_request(request, || false).await;
        let period = started..self.datasets.tick();
        for (key, values) in copy.keys.iter().enumerate() {
            let supersedes = !values.contains(&None);
            self.datasets.with_key(id, key, |history| history.complete(period.clone(), supersedes));
        }
        let states = self.system_states();
        let named = states.iter().filter_map(|state| Some(state.keyspace_named(&copy.name)?.id));
        let successor = named.max().expect("the coordinator knows the keyspace");
        let _paused = self.datasets.client_turn.lock().await;
        let mut live = self.datasets.live.borrow_mut();
        let dataset = live.remove(&id).expect("the keyspace exists");
        live.insert(successor, dataset);
    }

    async fn run_backup_request(&self, request: BackupRequest, is_done: impl Fn() -> bool) {
        let action = request.action();
        let BackupRequest { name, keyspaces, into, overwrite, incremental, .. } = &request;
        self.cluster.log(format_args!(
            "operator: {action} {name} {keyspaces:?} into={into:?} overwrite={overwrite} \
             incremental={incremental}"
        ));
        let is_retry = Cell::new(false);
        let run = async |node: &Node| {
            let request = BackupRequest { is_retry: is_retry.replace(true), ..request.clone() };
            node.backups.run_backup_operation(&request, &Arc::default()).await
        };
        self.request(run, is_done).await;
    }
}
