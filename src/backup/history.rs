//! Identifies the history of a keyspace, so that backups of different histories are never combined.
//!
//! An incremental part finds changes by their journal entries or revisions. It misses rows that
//! were lost or reverted, because they have no newer version and no tombstone. Every part
//! therefore records a [`HistoryId`], and builds only on a part with the same one.

use coterie_core::cluster::system::SystemState;
use coterie_core::types::{KeyspaceId, Sha256};
use serde::{Deserialize, Serialize};
use serde_json::json;

/// Changes every ID, so that no backup builds on the unverified parts of 0.1.0-rc.1.
const HISTORY_VERSION: u32 = 2;

/// A hash that changes whenever a keyspace's rows may have changed other than by writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryId(Sha256);

impl HistoryId {
    /// Returns the ID of a keyspace's current history.
    ///
    /// It covers the data directories of all members, not only those of the owners, because rows
    /// may have moved between two backups. The removed nodes reveal a member that joined and was
    /// lost in between.
    ///
    /// A counter would not work, because a rollback of the system state repeats its values. The
    /// incarnations are random, and a declared rollback replaces them.
    pub fn of(state: &SystemState, keyspace: KeyspaceId) -> HistoryId {
        let members = state.members().iter().map(|(node, entry)| (node, entry.member.incarnation));
        let inputs = json!([
            HISTORY_VERSION,
            Vec::from_iter(members),
            state.removed_nodes(),
            keyspace,
            state.keyspace(keyspace).map(|keyspace| keyspace.created.request_id),
            state.backups().restored.get(&keyspace),
            state.backups().runs.get(&keyspace),
        ]);
        HistoryId(Sha256::digest(inputs.to_string().as_bytes()))
    }
}
