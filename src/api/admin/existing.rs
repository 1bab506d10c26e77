//! Compares an existing keyspace with a request to create it if it does not exist.

use coterie_core::cluster::system::keyspace::{Keyspace, KeyspaceOptions, Mode};
use coterie_core::kv::RequestError;
use coterie_core::types::MergeStrategy;

use crate::codec::Result;

/// The settings that a request to create a keyspace names.
pub(super) struct RequestedKeyspace {
    pub(super) mode: Mode,
    pub(super) merge: MergeStrategy,
    pub(super) shards: Option<u32>,
    pub(super) options: KeyspaceOptions,
}

impl RequestedKeyspace {
    /// Checks that `existing` can be used instead of a new keyspace, and describes the named
    /// settings that it lacks.
    ///
    /// Only a keyspace that has been altered may lack any. An application that creates its keyspace
    /// on every start must neither undo an operator's change nor fail because of it.
    pub(super) fn check(&self, existing: &Keyspace) -> Result<Vec<String>> {
        let reject = |difference: String, remedy: &str| {
            let name = &existing.name;
            let reason = format!("keyspace {name:?} already exists with {difference}; {remedy}");
            Err(RequestError::Rejected { reason })
        };
        if let Some(difference) = self.fixed_difference(existing) {
            return reject(difference, "that cannot be changed, so choose another name");
        }
        let mut differences = self.changeable_differences(existing);
        if let Some(requested) = self.shards.filter(|_| self.shards != existing.shards) {
            differences.push(format!("{} shards, not {requested}", existing.shards.unwrap_or(0)));
        }
        if differences.is_empty() || !existing.altered_by.is_empty() {
            return Ok(differences);
        }
        reject(differences.join("; "), "alter the keyspace, or request the settings that it has")
    }

    fn fixed_difference(&self, existing: &Keyspace) -> Option<String> {
        let merge = existing.id.merge_strategy();
        if existing.mode != self.mode {
            Some(format!("mode {}, not {}", existing.mode.name(), self.mode.name()))
        } else if merge != self.merge {
            Some(format!("merge strategy {}, not {}", merge.name(), self.merge.name()))
        } else {
            None
        }
    }

    fn changeable_differences(&self, existing: &Keyspace) -> Vec<String> {
        let KeyspaceOptions { replication, regions, limits, feed, default_ttl_ms } = &self.options;
        let mut wanted = existing.clone();
        let quorums = &mut wanted.replication;
        quorums.factor = replication.factor.unwrap_or(quorums.factor);
        quorums.read_quorum = replication.read_quorum.unwrap_or(quorums.read_quorum);
        quorums.write_quorum = replication.write_quorum.unwrap_or(quorums.write_quorum);
        wanted.regions = regions.apply_to(&existing.regions, *replication);
        // A plain N does not name the regions.
        if regions.replicas.is_none() {
            wanted.regions.replicas.clone_from(&existing.regions.replicas);
        }
        wanted.limits = limits.apply_to(existing.limits);
        wanted.feed = feed.apply_to(existing.feed);
        wanted.default_ttl_ms = existing.default_ttl_ms_after(*default_ttl_ms);

        let pairs = changeable_settings(existing).into_iter().zip(changeable_settings(&wanted));
        pairs
            .filter(|(has, wants)| has != wants)
            .map(|((name, has), (_, wants))| format!("{name} {has}, not {wants}"))
            .collect()
    }
}

/// Returns the name in the API and the value of each setting that can be altered.
fn changeable_settings(keyspace: &Keyspace) -> [(&'static str, String); 14] {
    fn or_none(value: Option<impl ToString>) -> String {
        value.map_or_else(|| "none".to_owned(), |value| value.to_string())
    }
    let Keyspace { replication, regions, limits, feed, default_ttl_ms, .. } = keyspace;
    [
        ("replication_factor", replication.factor.to_string()),
        ("read_quorum", replication.read_quorum.to_string()),
        ("write_quorum", replication.write_quorum.to_string()),
        ("region_replicas", or_none(Some(&regions.replicas).filter(|it| !it.is_empty()))),
        ("leader_region", or_none(regions.leader_region.as_ref())),
        ("read_level", or_none(regions.read_level)),
        ("write_level", or_none(regions.write_level)),
        ("default_ttl_ms", or_none(*default_ttl_ms)),
        ("limit_operations_per_second", or_none(limits.operations_per_second)),
        ("limit_bytes_per_second", or_none(limits.bytes_per_second)),
        ("quota_bytes", or_none(limits.quota_bytes)),
        ("quota_policy", limits.quota_policy.name().to_owned()),
        ("feed_retention_ms", or_none(feed.retention.map(|it| it.max_age_ms))),
        ("feed_max_bytes", or_none(feed.retention.map(|it| it.max_bytes))),
    ]
}
