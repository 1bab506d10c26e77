//! Adopts a system state that was fetched from another member.
//!
//! Every state that a node publishes is committed, so a peer's newer state is as valid as the
//! result of applying the Raft log. The local replica of the system group does not receive it, and
//! catches up from a leader as usual. Until it has, the node uses the fetched state instead of the
//! replica's.
//!
//! Like any other state, a fetched one is published only once it is durable. It is stored next to
//! the system group's install marker, where snapshots neither send nor replace it.

use std::collections::BTreeMap;
use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::plant;
use coterie_core::types::{GroupId, Key, Record, Revision, Row, Version};
use coterie_storage::store::Store;
use coterie_storage::wal::WalRecord;

use crate::raft::driver::RaftDriver;
use crate::raft::machine::SystemStateMachine;
use crate::replica::group_rows::GroupError;

/// The key of the row that holds the last fetched state.
const FETCHED_STATE_KEY: &str = "fetched state";

/// Returns the state that this node last fetched from another member, if any.
pub(super) fn load_fetched_state(store: &Store) -> Result<Option<SystemState>, GroupError> {
    plant!(FetchedStateForgotten, return Ok(None));
    let group = GroupId::SYSTEM;
    let record = store.read_monotonic(group.marker_location(), &Key::from(FETCHED_STATE_KEY))?;
    SystemStateMachine::decode_system_state(record.as_ref())
        .map_err(|error| GroupError::Rows { group, detail: error.to_string() })
}

impl RaftDriver {
    /// Stores and then publishes `state`, if it is newer than this node's state and lists this node
    /// with its current incarnation.
    pub(super) fn adopt_fetched_state(&mut self, state: Arc<SystemState>) {
        let group = GroupId::SYSTEM;
        if self.has_system_state_diverged() {
            return;
        }
        let latest = self.latest_system_state();
        let is_newer = latest.is_some_and(|latest| latest.revision() < state.revision());
        let replica = state.local_replica(group, self.deps.local_id, self.deps.incarnation);
        let Some(replica) = replica.filter(|_| is_newer) else { return };
        // The node stops registering once it sees itself in the state, and may then never receive
        // the reply that would start this replica.
        self.start_replica(group, replica, &BTreeMap::new());
        let (keyspace, partition) = group.marker_location();
        let version = Version::from(Revision(state.revision()));
        let record = Record::new(version, Some(state.encode().into()));
        let row = Row { keyspace, key: Key::from(FETCHED_STATE_KEY), record };
        self.host.queue_wal_records(vec![WalRecord::Rows(vec![(partition, row)])]);
        self.fetched_revision = Some(state.revision());
        self.host.request_full_housekeeping();
        self.switch_to_system_state(state);
    }
}
