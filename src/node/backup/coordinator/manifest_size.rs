//! Detects early that the manifest of a backup cannot fit in a document.
//!
//! The size is a lower bound, so that no backup is rejected because of a wrong guess. A part counts
//! with the smallest possible entry until it is written. The size of its partition does not predict
//! its chunks, because rows are compressed, and may be deleted or unchanged.

use std::collections::BTreeMap;

use coterie_backup::history::HistoryId;
use coterie_backup::manifest::{BackupPart, MAX_DOCUMENT_BYTES, Manifest};
use coterie_core::cluster::system::SystemState;
use coterie_core::cluster::system::keyspace::Mode;
use coterie_core::types::{KeyspaceId, Timestamp};
use serde::Serialize;
use serde_json::json;

use crate::backup::coordinator::error::BackupError;

/// A lower bound on the size of a backup's final manifest.
#[derive(Default)]
pub(super) struct ManifestSize {
    /// The sum over `keyspaces`.
    bytes: u64,
    keyspaces: BTreeMap<KeyspaceId, KeyspaceSize>,
}

/// The share of one keyspace in a [`ManifestSize`].
struct KeyspaceSize {
    bytes: u64,
    /// What `bytes` includes for each part that is not yet written.
    min_part_bytes: u64,
}

impl ManifestSize {
    /// Returns the bound for the backup `started` before any of its parts is written.
    pub(super) fn new(state: &SystemState, started: &Manifest) -> ManifestSize {
        let mut size = ManifestSize::default();
        for entry in &started.keyspaces {
            let keyspace = &entry.keyspace;
            let through = match keyspace.mode {
                Mode::Quorum => Timestamp::from_wall_ms(started.summary.started_ms).0,
                Mode::Strong => 0,
            };
            // A part has no journal positions if an owner fails while it is copied.
            let min_part_bytes = element_bytes(&BackupPart {
                keyspace: keyspace.name.clone(),
                through,
                history: Some(HistoryId::of(state, keyspace.id)),
                ..BackupPart::default()
            });
            let parts = u64::from(state.partitioning_of(keyspace).partition_count());
            let bytes = element_bytes(entry) + parts * min_part_bytes;
            size.bytes += bytes;
            size.keyspaces.insert(keyspace.id, KeyspaceSize { bytes, min_part_bytes });
        }
        size
    }

    /// Counts a part with its actual size, now that it is written.
    pub(super) fn record_part(&mut self, keyspace: KeyspaceId, part: &BackupPart) {
        let Some(share) = self.keyspaces.get_mut(&keyspace) else { return };
        let growth = element_bytes(part).saturating_sub(share.min_part_bytes);
        share.bytes += growth;
        self.bytes += growth;
    }

    /// Returns whether the manifest may still fit, even if no keyspace was dropped.
    pub(super) fn is_within_limit(&self) -> bool {
        self.bytes <= MAX_DOCUMENT_BYTES
    }

    /// Fails if the manifest cannot fit. Like the manifest, this omits the keyspaces that `state` no
    /// longer has.
    pub(super) fn check(&mut self, state: &SystemState) -> Result<(), BackupError> {
        self.keyspaces.retain(|id, _| state.visible_keyspace(*id).is_some());
        self.bytes = self.keyspaces.values().map(|share| share.bytes).sum();
        if self.is_within_limit() {
            return Ok(());
        }
        Err(BackupError::ManifestTooLarge { bytes: self.bytes })
    }
}

/// Returns the size of an element of a JSON array, including its separator.
fn element_bytes(element: &impl Serialize) -> u64 {
    json!(element).to_string().len() as u64 + 1
}

#[cfg(test)]
mod tests {
    use coterie_backup::manifest::BackupKeyspace;
    use coterie_core::cluster::system::fixtures::{
        ClusterFixture, create_strong_keyspace_command, drop_keyspace_command,
    };

    use super::*;

    fn manifest_of_all_keyspaces(state: &SystemState) -> Manifest {
        let entries = state.keyspaces().cloned();
        let entries = entries.map(|keyspace| BackupKeyspace { keyspace, restoring_from: None });
        Manifest { keyspaces: entries.collect(), ..Manifest::default() }
    }

    #[test]
    fn bound_grows_to_the_size_of_the_manifest_and_never_exceeds_it() {
        let cluster = ClusterFixture::with_nodes(1);
        let state = &cluster.state;
        let mut manifest = manifest_of_all_keyspaces(state);
        let mut size = ManifestSize::new(state, &manifest);
        let initial = size.bytes;
        for keyspace in state.keyspaces() {
            for partition in 0..state.partitioning_of(keyspace).partition_count() {
                let part = BackupPart {
                    keyspace: keyspace.name.clone(),
                    partition: partition as u16,
                    since: Some(7),
                    history: Some(HistoryId::of(state, keyspace.id)),
                    ..BackupPart::default()
                };
                size.record_part(keyspace.id, &part);
                manifest.parts.push(part);
            }
        }
        let actual = element_bytes(&manifest);
        assert!(initial < size.bytes && size.bytes <= actual);
        assert!(actual - size.bytes <= element_bytes(&Manifest::default()));
    }

    #[test]
    fn backup_is_rejected_once_a_part_shows_that_its_manifest_cannot_fit() {
        let mut cluster = ClusterFixture::with_nodes(3);
        cluster.apply(create_strong_keyspace_command("orders", 3)).unwrap();
        let orders = cluster.state.keyspace_named("orders").unwrap().id;
        let mut size =
            ManifestSize::new(&cluster.state, &manifest_of_all_keyspaces(&cluster.state));
        // Other parts have used exactly all of the space.
        size.keyspaces.get_mut(&orders).unwrap().bytes += MAX_DOCUMENT_BYTES - size.bytes;
        size.check(&cluster.state).unwrap();

        size.record_part(
            orders,
            &BackupPart { keyspace: "x".repeat(200), ..BackupPart::default() },
        );
        assert!(!size.is_within_limit());
        assert!(matches!(size.check(&cluster.state), Err(BackupError::ManifestTooLarge { .. })));

        cluster.apply(drop_keyspace_command("orders")).unwrap();
        size.check(&cluster.state).unwrap();
    }
}
