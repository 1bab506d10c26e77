//! Users and roles in a backup: restored apart from data, without tokens, and never over others.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::protocol::access::{AccessCommand, BUILT_IN_ROLES, Grant, User};
use crate::protocol::system::SystemState;
use crate::types::KeyspaceId;

/// Users with their roles, and roles with their grants.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsersCopy {
    users: BTreeMap<String, User>,
    roles: BTreeMap<String, BTreeSet<Grant>>,
    /// The names of keyspaces: another cluster has other ids for them.
    keyspaces: BTreeMap<KeyspaceId, String>,
}

/// The users and roles of a cluster.
pub(super) fn copy(state: &SystemState) -> UsersCopy {
    let is_built_in = |name: &str| BUILT_IN_ROLES.iter().any(|(built_in, _)| *built_in == name);
    let roles = state.access().roles().filter(|(name, _)| !is_built_in(name));
    UsersCopy {
        users: state.access().users().clone(),
        roles: roles.map(|(name, grants)| (name.to_owned(), grants)).collect(),
        keyspaces: state.keyspaces().map(|it| (it.id, it.name.clone())).collect(),
    }
}

impl UsersCopy {
    /// The commands that make those which a cluster lacks, and the names of the others.
    pub(super) fn missing_in(
        self,
        state: &SystemState,
    ) -> Result<(Vec<AccessCommand>, Vec<String>), String> {
        let mut commands = Vec::new();
        let mut present = Vec::new();
        let create = true;
        for (name, grants) in self.roles {
            if state.access().roles().any(|(known, _)| known == name) {
                present.push(name);
                continue;
            }
            let here = |grant: Grant| -> Result<Grant, String> {
                let Some(id) = grant.keyspace else { return Ok(grant) };
                let of = self.keyspaces.get(&id).map_or("", String::as_str);
                let missing =
                    || format!("the role {name:?} is about {of:?}: restore that keyspace first");
                let keyspace = Some(state.keyspace_named(of).ok_or_else(missing)?.id);
                Ok(Grant { keyspace, ..grant })
            };
            let grant = grants.into_iter().map(here).collect::<Result<_, _>>()?;
            let revoke = BTreeSet::new();
            commands.push(AccessCommand::ChangeRole { name, create, grant, revoke });
        }
        for (name, User { roles: grant }) in self.users {
            if state.access().users().contains_key(&name) {
                present.push(name);
                continue;
            }
            let revoke = BTreeSet::new();
            commands.push(AccessCommand::ChangeUser { name, create, grant, revoke });
        }
        Ok((commands, present))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::access::Right;
    use crate::protocol::system::SystemCommand;
    use crate::protocol::system::keyspace::Mode;
    use crate::protocol::system::samples;
    use crate::types::Merge;

    fn keyspace(name: &str) -> SystemCommand {
        SystemCommand::CreateKeyspace {
            name: name.to_owned(),
            mode: Mode::Quorum,
            merge: Merge::Lww,
            replication: None,
            limits: Default::default(),
        }
    }

    #[test]
    fn users_come_back_with_rights_on_keyspaces_of_the_same_names() {
        let orders = samples::decided([keyspace("orders")]).keyspace_named("orders").unwrap().id;
        let create = true;
        let revoke = BTreeSet::new();
        let grant = Grant { right: Right::Read, keyspace: Some(orders), prefix: "a".to_owned() };
        let grant = [grant].into();
        let name = "support".to_owned();
        let role = AccessCommand::ChangeRole { name, create, grant, revoke };
        let user = |name: &str| {
            let grant = ["support".to_owned()].into();
            let revoke = BTreeSet::new();
            AccessCommand::ChangeUser { name: name.to_owned(), create, grant, revoke }
        };
        let access = [role, user("alice"), user("bob")].map(SystemCommand::Access);
        let before = samples::decided([keyspace("orders")].into_iter().chain(access));
        let copied = copy(&before);

        let empty = samples::decided([]);
        let refused = copied.clone().missing_in(&empty).unwrap_err();
        assert!(refused.contains("\"support\" is about \"orders\""), "{refused}");
        let other = samples::decided([keyspace("other"), keyspace("orders")]);
        assert_ne!(other.keyspace_named("orders").unwrap().id, orders);
        let (commands, present) = copied.clone().missing_in(&other).unwrap();
        assert_eq!((commands.len(), present.len()), (3, 0));
        let commands = commands.into_iter().map(SystemCommand::Access);
        let keyspaces = [keyspace("other"), keyspace("orders")].into_iter();
        let after = samples::decided(keyspaces.chain(commands));
        let in_first = |copy: UsersCopy| copy.missing_in(&samples::decided([keyspace("orders")]));
        assert_eq!(in_first(copy(&after)), in_first(copied.clone()));
        assert_eq!(copied.missing_in(&after).unwrap().1, ["support", "alice", "bob"]);
    }
}
