//! Reports this node's ages, from which [`crate::health::convergence`] determines the lag of each
//! quorum keyspace.

use std::collections::BTreeMap;

use coterie_core::types::KeyspaceId;
use coterie_proto::v1::{NewKeyspaces, SyncAge, SyncReport};

use crate::dispatcher::ClusterComponents;
use crate::health::convergence::{millis_rounded_up, move_epoch};

/// Returns this node's greatest age in each keyspace.
pub(super) fn sync_report(attached: &ClusterComponents) -> SyncReport {
    let sync = attached.quorum.anti_entropy.sync_ages();
    // The topology is loaded second, so that it is at least as new as the ages.
    let move_epoch = move_epoch(&attached.topology.load());
    let mut oldest = BTreeMap::<KeyspaceId, SyncAge>::new();
    if sync.epoch >= move_epoch {
        let rank = |age: &SyncAge| age.age_ms.unwrap_or(u64::MAX);
        for ((keyspace, peer), age) in sync.ages {
            let age_ms = age.map(millis_rounded_up);
            let age = SyncAge { keyspace_id: keyspace.0, age_ms, raw_peer_id: peer.0 };
            if oldest.get(&keyspace).is_none_or(|known| rank(known) < rank(&age)) {
                oldest.insert(keyspace, age);
            }
        }
    }
    let new_keyspaces =
        attached.quorum.anti_entropy.new_keyspaces().into_iter().map(|(number, known)| {
            NewKeyspaces { first_keyspace_number: number, max_known_ms: millis_rounded_up(known) }
        });
    SyncReport {
        new_keyspaces: new_keyspaces.collect(),
        move_epoch: move_epoch.0,
        disabled: attached.ownership.replica.live.anti_entropy_interval.get().is_zero(),
        ages: oldest.into_values().collect(),
    }
}
