//! Methods of the messages that report the state of a cluster.

use std::fmt;

use crate::states::HiddenReason;
use crate::v1::{
    Activity, KeyspaceAvailability, KeyspaceReport, NodeReport, Overview, Quorums, RegionLoss,
    StopCheck, ZoneLoss,
};

impl NodeReport {
    /// Returns whether the node serves requests.
    pub fn is_ready(&self) -> bool {
        self.serving.as_ref().is_some_and(|serving| serving.ready)
    }

    /// Returns why the node is not ready. If the node is ready, returns a problem that does not
    /// prevent it from serving, or an empty string.
    pub fn serving_reason(&self) -> &str {
        self.serving.as_ref().map_or("", |serving| &serving.reason)
    }
}

impl Overview {
    /// Returns whether the responding node belongs to a cluster in which every key is readable and
    /// writable. A keyspace that is being restored is not, even if it has all its quorums.
    pub fn is_fully_available(&self) -> bool {
        self.has_all_quorums()
            && self.availability.iter().all(KeyspaceAvailability::is_fully_available)
    }

    /// Returns whether the responding node belongs to a cluster in which every partition and shard
    /// has its quorums.
    pub fn has_all_quorums(&self) -> bool {
        self.quorums.as_ref().is_some_and(Quorums::is_fully_available)
    }

    /// Returns whether any partition or shard lacks a replica or a leader.
    pub fn is_degraded(&self) -> bool {
        !self.degraded.is_empty() || !self.degraded_shards.is_empty()
    }

    /// Returns the keyspaces in the trash.
    pub fn trash(&self) -> impl Iterator<Item = &KeyspaceReport> {
        self.hidden_keyspaces.iter().filter(|keyspace| keyspace.is_hidden_as(HiddenReason::Trash))
    }

    /// Returns the approximate size of one copy of the keys and values in the trash, or `None` if
    /// no replica has counted one of its keyspaces yet.
    pub fn trash_bytes(&self) -> Option<u64> {
        self.trash().try_fold(0_u64, |total, keyspace| {
            (keyspace.partitions > 0).then_some(total.saturating_add(keyspace.data_bytes))
        })
    }
}

impl KeyspaceAvailability {
    /// Returns whether every key of the keyspace is readable and writable.
    pub fn is_fully_available(&self) -> bool {
        self.readable.min(self.writable) == self.partitions
    }
}

impl ZoneLoss {
    /// Returns whether losing the zone would make any keys unavailable.
    pub fn causes_outage(&self) -> bool {
        self.unavailable_partitions > 0 || self.unavailable_shards > 0
    }
}

impl RegionLoss {
    /// Returns whether losing the region would make any keys unavailable.
    pub fn causes_outage(&self) -> bool {
        self.unavailable_partitions > 0 || self.unavailable_shards > 0
    }
}

impl Quorums {
    /// Returns whether every partition and shard is readable and writable.
    pub fn is_fully_available(&self) -> bool {
        self.readable.min(self.writable) == self.partitions && self.available_shards == self.shards
    }

    /// Counts all partitions and shards as unavailable, for a cluster that accepts no requests.
    pub fn mark_unavailable(&mut self) {
        self.readable = 0;
        self.writable = 0;
        self.available_shards = 0;
    }

    /// Names the keyspaces that have unavailable keys, or else counts the available partitions and
    /// shards. The `Display` implementation also names the missing replicas.
    pub fn summary(&self) -> String {
        let Quorums { partitions, readable, writable, shards, available_shards, .. } = *self;
        if !self.unavailable_keyspaces.is_empty() {
            let names = self.unavailable_keyspaces.join(", ");
            let noun = if self.unavailable_keyspaces.len() == 1 { "keyspace" } else { "keyspaces" };
            let can_read_all = readable == partitions && available_shards == shards;
            let requests = if can_read_all { "writes" } else { "requests" };
            return format!("{requests} to {noun} {names} can fail at the default level");
        }
        let verb = |count| if count == 1 { "is" } else { "are" };
        let text = if readable.min(writable) == partitions {
            format!("all {partitions} partitions are readable and writable at their default levels")
        } else {
            format!(
                "{readable} of {partitions} partitions {} readable and {writable} {} writable at \
                 their default levels",
                verb(readable),
                verb(writable)
            )
        };
        match shards {
            0 => text,
            _ => format!(
                "{text}; {available_shards} of {shards} shards {} available",
                verb(available_shards)
            ),
        }
    }
}

impl fmt::Display for Quorums {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.summary())?;
        match self.missing.as_slice() {
            [] => Ok(()),
            missing => write!(f, "; missing: {}", missing.join(", ")),
        }
    }
}

/// States the result and, if the stop is not safe, what to do.
impl fmt::Display for StopCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StopCheck { node, reason, .. } = self;
        match (self.safe, self.retry) {
            (true, _) if reason.is_empty() => write!(f, "{node} can be stopped safely"),
            (true, _) => write!(f, "{node} can be stopped, but {reason}"),
            (false, true) => {
                write!(f, "{node} cannot be stopped safely yet: {reason}; wait with --wait")
            }
            (false, false) => write!(
                f,
                "{node} cannot be stopped safely: {reason}; accept this outage with --allow-unavoidable"
            ),
        }
    }
}

impl Activity {
    /// Creates the status of the background activity `name`.
    pub fn new(name: &str, state: &str, detail: String) -> Activity {
        Activity { name: name.to_owned(), state: state.to_owned(), detail }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn trash_has_no_size_until_all_its_keyspaces_are_counted() {
        let trashed = |partitions, data_bytes| KeyspaceReport {
            partitions,
            data_bytes,
            hidden_reason: Some(HiddenReason::Trash.name().to_owned()),
            ..Default::default()
        };
        let size =
            |hidden_keyspaces| Overview { hidden_keyspaces, ..Default::default() }.trash_bytes();
        assert_eq!(size(vec![trashed(4, 10), trashed(1, 5)]), Some(15));
        assert_eq!(size(vec![trashed(4, 10), trashed(0, 0)]), None);
    }
}
