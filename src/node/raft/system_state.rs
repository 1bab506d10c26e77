//! Tracks the versions of the system state (the cluster metadata) until they are durable.
//!
//! A state is published to the rest of the node only once it is durable. Otherwise the node could
//! acknowledge writes that were routed by a new hash ring, crash, and restart with the old ring.
//!
//! A new state is either applied by the local replica, or fetched from another member.
//!
//! Every state that a node publishes is committed, so a peer's newer state is as valid as the
//! result of applying the Raft log. The local replica of the system group does not receive it, and
//! catches up from a leader as usual. Until it has, the node uses the fetched state instead of the
//! replica's.
//!
//! Like any other state, a fetched one is published only once it is durable. It is stored next to
//! the system group's install marker, where snapshots neither send nor replace it.

use std::sync::Arc;

use coterie_core::cluster::system::SystemState;
use coterie_core::plant;
use coterie_core::types::{GroupId, Key, Revision, Row, RowData, Version};
use coterie_storage::store::Store;
use coterie_storage::wal::WalRecord;

use crate::machine::state::SystemStateMachine;
use crate::raft::gateway::RaftGateway;
use crate::replica::group_rows::GroupError;

/// The key of the row that holds the last fetched state.
const FETCHED_STATE_KEY: &str = "fetched state";

/// The versions of the system state that a driver has switched to but has not published yet.
#[derive(Default)]
pub(crate) struct SystemStateVersions {
    /// The latest state, if it has not been made durable yet.
    pending: Option<Arc<SystemState>>,
    /// The state that the WAL batch in flight will make durable.
    in_flight: Option<Arc<SystemState>>,
    /// The revision of the last state that was fetched from another member. States applied by the
    /// local replica are ignored until their revision is higher.
    pub(crate) fetched_revision: Option<u64>,
}

impl SystemStateVersions {
    /// Returns the latest system state, even if it is not durable yet.
    ///
    /// The rest of the node sees only durable versions. The driver must use the latest version,
    /// because the driver has already started the replicas that this version assigns to the node.
    pub(crate) fn latest(&self, gateway: &RaftGateway) -> Option<Arc<SystemState>> {
        self.pending.clone().or_else(|| gateway.durable_system_state())
    }

    /// Returns whether `fetched` is newer than the latest state, and the previous fetched state is
    /// durable. The second condition keeps states from queuing up while the WAL is full.
    pub(crate) fn can_adopt(&self, fetched: &SystemState, gateway: &RaftGateway) -> bool {
        let durable_revision = gateway.durable_system_state().map(|state| state.revision());
        self.fetched_revision <= durable_revision
            && self.latest(gateway).is_some_and(|latest| latest.revision() < fetched.revision())
    }

    /// Returns whether the rest of the node sees the latest state.
    pub(crate) fn is_published(&self) -> bool {
        self.pending.is_none()
    }

    /// Makes `state` the latest state. The next WAL batch must make it durable.
    pub(crate) fn set_latest(&mut self, state: Arc<SystemState>) {
        self.pending = Some(state);
    }

    /// Records that the next WAL batch will make the latest state durable.
    pub(crate) fn add_to_batch(&mut self) {
        self.in_flight = self.pending.clone();
    }

    /// Makes the system state visible to the rest of the node, after the WAL batch that contains it
    /// has become durable.
    pub(crate) fn publish(&mut self, gateway: &RaftGateway) {
        let Some(state) = self.in_flight.take() else { return };
        if self.pending.as_ref().is_some_and(|pending| Arc::ptr_eq(pending, &state)) {
            self.pending = None;
        }
        gateway.publish_system_state(state);
    }
}

/// Returns the state that this node last fetched from another member, if any.
pub(crate) fn load_fetched_state(store: &Store) -> Result<Option<SystemState>, GroupError> {
    plant!(FetchedStateForgotten, return Ok(None));
    let group = GroupId::SYSTEM;
    let record = store.read_monotonic(group.marker_location(), &Key::from(FETCHED_STATE_KEY))?;
    SystemStateMachine::decode_system_state(record.as_ref())
        .map_err(|error| GroupError::Rows { group, detail: error.to_string() })
}

/// Returns the WAL record that stores a state that was fetched from another member.
pub(crate) fn fetched_state_record(state: &SystemState) -> WalRecord {
    let (keyspace, partition) = GroupId::SYSTEM.marker_location();
    let version = Version::from(Revision(state.revision()));
    let record = RowData::new(version, Some(state.encode().into()));
    let row = Row { keyspace, key: Key::from(FETCHED_STATE_KEY), record };
    WalRecord::Rows(vec![(partition, row)])
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::fixtures::{ClusterFixture, create_strong_keyspace_command};

    use super::*;

    #[test]
    fn only_one_fetched_state_waits_for_the_wal() {
        let mut cluster = ClusterFixture::with_nodes(3);
        let [durable, first, second] = ["orders", "locks", "jobs"].map(|name| {
            cluster.apply(create_strong_keyspace_command(name, 3)).unwrap();
            Arc::new(cluster.state.clone())
        });
        let gateway = RaftGateway::new(Some(durable), 1);
        let mut versions = SystemStateVersions::default();
        assert!(versions.can_adopt(&first, &gateway));

        versions.fetched_revision = Some(first.revision());
        versions.set_latest(Arc::clone(&first));
        versions.add_to_batch();
        assert!(!versions.can_adopt(&second, &gateway));

        versions.publish(&gateway);
        assert!(versions.can_adopt(&second, &gateway));
        assert!(!versions.can_adopt(&first, &gateway));
    }
}
