//! The settings of a keyspace that its shards copy into their logs, so that they apply in log order.

use coterie_core::cluster::system::feed::FeedSettings;
use coterie_core::cluster::system::keyspace::Keyspace;
use coterie_core::cluster::system::lifecycle::AccessSetting;
use coterie_core::shard::applied_state::AppliedState;
use coterie_core::shard::command::Operation;

/// The settings as the system state has them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ShardSettings {
    feed: FeedSettings,
    access: AccessSetting,
    /// Whether the keyspace serves clients only after its shards have been opened.
    needs_opening: bool,
}

impl ShardSettings {
    /// Returns the settings of `keyspace`, or `None` if it has never had any but the default.
    pub(crate) fn of(keyspace: &Keyspace) -> Option<ShardSettings> {
        let needs_opening = keyspace.fill().is_some() || keyspace.swapped_in.is_some();
        let settings =
            ShardSettings { feed: keyspace.feed, access: keyspace.access, needs_opening };
        (settings != ShardSettings::default()).then_some(settings)
    }

    /// Returns whether a replica may serve a stale read. Otherwise it may have only some rows of a
    /// restore, or a seal that has been lifted.
    pub(crate) fn allows_stale_read(self, applied: &AppliedState) -> bool {
        applied.access.setting.generation >= self.access.generation
            && (!self.needs_opening || applied.access.was_opened())
    }

    /// Returns the operations that bring a shard up to date.
    pub(crate) fn missing_from(self, applied: &AppliedState) -> Vec<Operation> {
        let mut operations = Vec::new();
        if applied.feed.generation < self.feed.generation {
            let is_enabled = self.feed.retention.is_some();
            operations.push(Operation::SetFeed { generation: self.feed.generation, is_enabled });
        }
        if applied.access.setting.generation < self.access.generation {
            operations.push(Operation::SetAccess(self.access));
        }
        operations
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::lifecycle::Access;
    use coterie_core::types::Revision;

    use super::*;

    #[test]
    fn lagging_replica_serves_no_stale_read_of_a_partial_restore_or_a_lifted_seal() {
        let mut applied = AppliedState::default();
        assert!(ShardSettings::default().allows_stale_read(&applied));
        let restored = ShardSettings { needs_opening: true, ..ShardSettings::default() };
        assert!(!restored.allows_stale_read(&applied));
        applied.access.version_floor = Revision(1);
        assert!(restored.allows_stale_read(&applied));

        let access = AccessSetting { level: Access::Open, generation: 2 };
        let reopened = ShardSettings { access, ..restored };
        applied.access.setting = AccessSetting { level: Access::Sealed, generation: 1 };
        assert!(!reopened.allows_stale_read(&applied));
        assert_eq!(reopened.missing_from(&applied), [Operation::SetAccess(access)]);
        applied.access.setting = access;
        assert!(reopened.allows_stale_read(&applied) && reopened.missing_from(&applied).is_empty());
    }
}
