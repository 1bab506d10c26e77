//! No row of a keyspace is ever written to a disk outside the keyspace's regions, whichever node
//! coordinates the write.
//!
//! This holds because replicas and fallbacks are in those regions, and other nodes store no hints.
//! Every row passes through the WAL or a hint file, so the check searches each write to those files
//! for the prefix of the keys of [`HOME_KEYSPACE`].

use super::Violation;
use crate::cluster::SimCluster;
use crate::regions::HOME_KEYSPACE;

pub(crate) const NAME: &str = "confined_data_stays_in_its_regions";

/// The prefix of all keys in [`HOME_KEYSPACE`].
const KEY_PREFIX: &str = "home-";

/// Starts to watch the disks in the regions that the keyspace does not use at any time of the run.
pub(crate) fn watch_disks(cluster: &SimCluster) {
    let setup = cluster.regional.lock();
    let Some(keyspace) = setup.keyspace(Some(HOME_KEYSPACE)) else { return };
    for machine in 0..cluster.spec.machines {
        let region = cluster.region_of(machine);
        if keyspace.all_replicas().all(|replicas| replicas.get(region).is_none()) {
            cluster.disk(machine).watch_for_text(KEY_PREFIX);
        }
    }
}

/// Returns a violation for each watched disk to which a row of the keyspace was written.
pub(crate) fn check(cluster: &SimCluster) -> Vec<Violation> {
    let has_row = |machine: &usize| cluster.disk(*machine).has_written_watched_text();
    let to_violation = |machine| {
        let region = cluster.region_of(machine);
        let detail = format!("n{machine} in {region} has stored a row of keyspace {HOME_KEYSPACE}");
        Violation { invariant: NAME, detail }
    };
    (0..cluster.spec.machines).filter(has_row).map(to_violation).collect()
}
