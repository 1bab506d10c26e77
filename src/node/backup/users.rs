//! Users and roles in a backup.
//!
//! Users and roles are restored separately from the data, and a restore never overwrites existing
//! ones. Authentication tokens are not backed up.

use std::collections::{BTreeMap, BTreeSet};

use coterie_core::cluster::access::{AccessCommand, BUILT_IN_ROLES, Grant, User};
use coterie_core::cluster::system::SystemState;
use coterie_core::types::KeyspaceId;
use serde::{Deserialize, Serialize};

use crate::backup::coordinator::error::BackupError;

/// The backed-up users with their roles, and the custom roles with their grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct UsersSnapshot {
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, BTreeSet<Grant>>,
    /// Keyspace names by ID. Grants refer to keyspaces by ID, but IDs may differ in the cluster
    /// that the backup is restored into. A restore therefore looks up each keyspace by name to find
    /// its new ID.
    keyspaces: BTreeMap<KeyspaceId, String>,
}

/// Copies the users and custom roles from the system state.
pub(crate) fn snapshot_users_and_roles(state: &SystemState) -> UsersSnapshot {
    let is_built_in = |name: &str| BUILT_IN_ROLES.iter().any(|(built_in, _)| *built_in == name);
    let roles = state.access().roles().filter(|(name, _)| !is_built_in(name));
    UsersSnapshot {
        users: state.access().users().clone(),
        roles: roles.map(|(name, grants)| (name.to_owned(), grants)).collect(),
        keyspaces: state.visible_keyspaces().map(|it| (it.id, it.name.clone())).collect(),
    }
}

impl UsersSnapshot {
    /// Returns the names of all keyspaces that the cluster had, including any that the backup omits.
    pub(crate) fn into_keyspace_names(self) -> Vec<String> {
        self.keyspaces.into_values().collect()
    }

    /// Returns the names of the roles that exist in `state` but lack one of their backed-up grants.
    /// A restore does not add such grants, because they may have been revoked deliberately.
    pub(crate) fn roles_lacking_grants(&self, state: &SystemState) -> Vec<String> {
        let lacks_grant = |(name, current): &(&str, BTreeSet<Grant>)| {
            let mut backed_up = self.roles.get(*name).into_iter().flatten();
            backed_up.any(|grant| !self.remap(grant, state).is_ok_and(|it| current.contains(&it)))
        };
        state.access().roles().filter(lacks_grant).map(|(name, _)| name.to_owned()).collect()
    }

    /// Returns a backed-up grant with the ID that its keyspace has in `state`. If there is no such
    /// keyspace, returns the keyspace's name as the error.
    fn remap(&self, grant: &Grant, state: &SystemState) -> Result<Grant, &str> {
        let Some(id) = grant.keyspace else { return Ok(grant.clone()) };
        let name = self.keyspaces.get(&id).map_or("", String::as_str);
        let keyspace = Some(state.keyspace_named(name).ok_or(name)?.id);
        Ok(Grant { keyspace, ..grant.clone() })
    }

    /// Returns the commands that create the backed-up users and roles. Users and roles that already
    /// exist in `state` are skipped. The second element of the result lists their names.
    pub(crate) fn into_restore_commands(
        self,
        state: &SystemState,
    ) -> Result<(Vec<AccessCommand>, Vec<String>), BackupError> {
        let mut commands = Vec::new();
        let mut existing = Vec::new();
        let create = true;
        // Create the roles first, because users refer to them.
        for (name, grants) in &self.roles {
            let name = name.clone();
            if state.access().roles().any(|(existing_name, _)| existing_name == name) {
                existing.push(name);
                continue;
            }
            let grant: Result<_, &str> =
                grants.iter().map(|grant| self.remap(grant, state)).collect();
            let grant = grant.map_err(|keyspace| BackupError::RoleKeyspaceMissing {
                role: name.clone(),
                keyspace: keyspace.to_owned(),
            })?;
            let revoke = BTreeSet::new();
            commands.push(AccessCommand::ChangeRole { name, create, grant, revoke });
        }
        for (name, User { roles: grant, .. }) in self.users {
            if state.access().users().contains_key(&name) {
                existing.push(name);
                continue;
            }
            let revoke = BTreeSet::new();
            commands.push(AccessCommand::ChangeUser { name, create, grant, revoke });
        }
        Ok((commands, existing))
    }
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::access::Permission;
    use coterie_core::cluster::system::keyspace::Mode;
    use coterie_core::cluster::system::{SystemCommand, fixtures};
    use coterie_core::types::MergeStrategy;

    use super::*;

    fn create_keyspace_command(name: &str) -> SystemCommand {
        SystemCommand::CreateKeyspace {
            name: name.to_owned(),
            mode: Mode::Quorum,
            merge: MergeStrategy::Lww,
            shards: None,
            options: Default::default(),
        }
    }

    #[test]
    fn restored_grants_are_matched_to_keyspaces_by_name() {
        let orders = fixtures::state_after_commands([create_keyspace_command("orders")])
            .keyspace_named("orders")
            .unwrap()
            .id;
        let create = true;
        let revoke = BTreeSet::new();
        let grant =
            Grant { permission: Permission::Read, keyspace: Some(orders), prefix: "a".to_owned() };
        let grant = [grant].into();
        let name = "support".to_owned();
        let role = AccessCommand::ChangeRole { name, create, grant, revoke };
        let user = |name: &str| {
            let grant = ["support".to_owned()].into();
            let revoke = BTreeSet::new();
            AccessCommand::ChangeUser { name: name.to_owned(), create, grant, revoke }
        };
        let access = [role, user("alice"), user("bob")].map(SystemCommand::Access);
        let before = fixtures::state_after_commands(
            [create_keyspace_command("orders")].into_iter().chain(access),
        );
        let copied = snapshot_users_and_roles(&before);

        let empty = fixtures::state_after_commands([]);
        let error = copied.clone().into_restore_commands(&empty).unwrap_err();
        let BackupError::RoleKeyspaceMissing { role, keyspace } = error else { panic!("{error}") };
        assert_eq!([role, keyspace], ["support", "orders"]);
        let other = fixtures::state_after_commands([
            create_keyspace_command("other"),
            create_keyspace_command("orders"),
        ]);
        assert_ne!(other.keyspace_named("orders").unwrap().id, orders);
        let (commands, existing) = copied.clone().into_restore_commands(&other).unwrap();
        assert_eq!((commands.len(), existing.len()), (3, 0));
        let commands = commands.into_iter().map(SystemCommand::Access);
        let keyspaces =
            [create_keyspace_command("other"), create_keyspace_command("orders")].into_iter();
        let after = fixtures::state_after_commands(keyspaces.chain(commands));
        let commands_for_original = |users: UsersSnapshot| {
            let state = fixtures::state_after_commands([create_keyspace_command("orders")]);
            users.into_restore_commands(&state).unwrap()
        };
        assert_eq!(
            commands_for_original(snapshot_users_and_roles(&after)),
            commands_for_original(copied.clone())
        );
        assert_eq!(copied.into_restore_commands(&after).unwrap().1, ["support", "alice", "bob"]);
    }
}
