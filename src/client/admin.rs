//! Requests of operators and administrators.

use std::sync::Arc;

use bytes::Bytes;

use crate::client::call::Core;
use crate::client::failure::Result;
use crate::client::messages::{Read, Reply};
use crate::client::transport::{Call, calls};
use crate::proto::v1;
use crate::protocol::system::keyspace::Mode;

calls! { "coterie.v1.Admin":
    StatusRequest => v1::StatusResponse, Status reads;
    OverviewRequest => v1::Overview, Overview reads;
    RingRequest => v1::RingResponse, Ring reads;
    OwnersRequest => v1::OwnersResponse, Owners reads;
    InspectRequest => v1::InspectResponse, Inspect reads;
    ListSettingsRequest => v1::ListSettingsResponse, ListSettings reads;
    ChangeSettingRequest => v1::ChangeSettingResponse, ChangeSetting idempotent;
    RingChange => v1::RingPlan, PlanRing reads;
    CreateJoinTokenRequest => v1::CreateJoinTokenResponse, CreateJoinToken;
    RenewAuthorityRequest => v1::RenewAuthorityResponse, RenewAuthority;
    TransfersRequest => v1::TransfersResponse, Transfers reads;
    FinalizeUpgradeRequest => v1::FinalizeUpgradeResponse, FinalizeUpgrade;
    DrainNodeRequest => v1::Drained, DrainNode;
    RepairRequest => v1::RepairResponse, Repair idempotent;
    GroupsRequest => v1::GroupsResponse, Groups reads;
    TransferLeaderRequest => v1::TransferLeaderResponse, TransferLeader;
    RecoverGroupsRequest => v1::RecoverGroupsResponse, RecoverGroups;
    ListKeyspacesRequest => v1::ListKeyspacesResponse, ListKeyspaces reads;
    CreateKeyspaceRequest => v1::KeyspaceResponse, CreateKeyspace;
    AlterKeyspaceRequest => v1::KeyspaceResponse, AlterKeyspace;
    DropKeyspaceRequest => v1::DropKeyspaceResponse, DropKeyspace;
    LogInRequest => v1::NewToken, LogIn;
    WhoAmIRequest => v1::User, WhoAmI reads;
    ListUsersRequest => v1::ListUsersResponse, ListUsers reads;
    ChangeUserRequest => v1::User, ChangeUser;
    DropUserRequest => v1::DropUserResponse, DropUser;
    ListRolesRequest => v1::ListRolesResponse, ListRoles reads;
    ChangeRoleRequest => v1::Role, ChangeRole;
    DropRoleRequest => v1::DropRoleResponse, DropRole;
    ListTokensRequest => v1::ListTokensResponse, ListTokens reads;
    CreateTokenRequest => v1::NewToken, CreateToken;
    DropTokenRequest => v1::DropTokenResponse, DropToken;
    DenyRequest => v1::DenyResponse, Deny;
    EnforceRightsRequest => v1::EnforceRightsResponse, EnforceRights;
}

/// A change of the ring that is to be made. A [`v1::RingChange`] by itself is only planned.
#[derive(Clone, Debug)]
pub struct ChangeRing(pub v1::RingChange);

impl Call for ChangeRing {
    type Answer = v1::ChangeRingResponse;

    const PATH: &'static str = "/coterie.v1.Admin/ChangeRing";

    fn encode(&self) -> Bytes {
        self.0.encode()
    }

    fn read(reply: Reply) -> Option<Self::Answer> {
        Read::read(reply)
    }
}

/// Requests of operators and administrators. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) core: Arc<Core>,
}

impl Admin {
    /// Makes a request by its message, such as [`v1::ListUsersRequest`] or
    /// [`v1::AlterKeyspaceRequest`]. What is about the node that answers, such as
    /// [`v1::DenyRequest`], goes by a client of that node alone: see
    /// [`Builder::strict`](crate::client::Builder::strict).
    pub async fn ask<C: Call>(&self, request: C) -> Result<C::Answer> {
        self.core.ask(request).await
    }

    /// Creates a keyspace of this mode, with the cluster's N, R and W.
    pub async fn create_keyspace(&self, name: &str, mode: Mode) -> Result<v1::Keyspace> {
        let name = name.to_owned();
        let mode = mode.name().to_owned();
        let request = v1::CreateKeyspaceRequest { name, mode, ..Default::default() };
        let keyspace = self.core.ask(request).await?.keyspace.unwrap_or_default();
        self.core.catalogue.note(&keyspace);
        Ok(keyspace)
    }

    /// Drops a keyspace with all its keys.
    pub async fn drop_keyspace(&self, name: &str) -> Result<()> {
        let dropped = self.core.ask(v1::DropKeyspaceRequest { name: name.to_owned() }).await;
        self.core.catalogue.forget(name);
        dropped.map(drop)
    }

    /// The keyspaces, by name.
    pub async fn list_keyspaces(&self) -> Result<Vec<v1::Keyspace>> {
        Ok(self.core.ask(v1::ListKeyspacesRequest {}).await?.keyspaces)
    }

    /// The cluster's nodes, as one of them sees them.
    pub async fn nodes(&self) -> Result<Vec<v1::Member>> {
        Ok(self.core.ask(v1::StatusRequest {}).await?.members)
    }
}
