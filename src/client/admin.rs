//! The client for the admin API.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use coterie_proto::v1;

use crate::call::ClientCore;
use crate::error::Result;
use crate::messages::{FromResponse, RawResponse};
use crate::options::Mode;
use crate::transport::{Call, calls};

calls! { "coterie.v1.Admin":
    StatusRequest => v1::NodeReport, Status reads;
    OverviewRequest => v1::Overview, Overview reads;
    EventsRequest => v1::EventsResponse, Events reads;
    RingRequest => v1::RingResponse, Ring reads;
    OwnersRequest => v1::OwnersResponse, Owners reads;
    InspectRequest => v1::InspectResponse, Inspect reads;
    ListSettingsRequest => v1::ListSettingsResponse, ListSettings reads;
    ChangeSettingRequest => v1::ChangeSettingResponse, ChangeSetting idempotent;
    RingChange => v1::RingPlan, PlanRing reads;
    CreateJoinTokenRequest => v1::CreateJoinTokenResponse, CreateJoinToken;
    GetCaRequest => v1::GetCaResponse, GetCa reads;
    RotateCaRequest => v1::RotateCaResponse, RotateCa;
    TransfersRequest => v1::TransfersResponse, Transfers reads;
    FinalizeUpgradeRequest => v1::FinalizeUpgradeResponse, FinalizeUpgrade;
    CheckStopRequest => v1::StopCheck, CheckStop reads;
    DrainNodeRequest => v1::DrainNodeResponse, DrainNode;
    RepairRequest => v1::RepairResponse, Repair idempotent;
    GroupsRequest => v1::GroupsResponse, Groups reads;
    TransferLeaderRequest => v1::TransferLeaderResponse, TransferLeader;
    RecoverGroupsRequest => v1::RecoverGroupsResponse, RecoverGroups;
    ResetGroupTimeRequest => v1::ResetGroupTimeResponse, ResetGroupTime;
    ListKeyspacesRequest => v1::ListKeyspacesResponse, ListKeyspaces reads;
    CreateKeyspaceRequest => v1::KeyspaceResponse, CreateKeyspace;
    AlterKeyspaceRequest => v1::KeyspaceResponse, AlterKeyspace;
    SetReadOnlyRequest => v1::KeyspaceResponse, SetReadOnly slow;
    ReshardKeyspaceRequest => v1::KeyspaceResponse, ReshardKeyspace slow;
    DropKeyspaceRequest => v1::DropKeyspaceResponse, DropKeyspace;
    UndropKeyspaceRequest => v1::KeyspaceResponse, UndropKeyspace slow;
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
    EnableAuthRequest => v1::EnableAuthResponse, EnableAuth;
}

/// A request that applies a change to the ring.
///
/// To preview the change without applying it, send the inner [`v1::RingChange`] without this
/// wrapper. The node then only returns the plan for the change.
#[derive(Clone, Debug)]
pub struct ChangeRing(pub v1::RingChange);

impl Call for ChangeRing {
    type Response = v1::ChangeRingResponse;

    const PATH: &'static str = "/coterie.v1.Admin/ChangeRing";

    fn encode(&self) -> Bytes {
        self.0.encode()
    }

    fn decode_response(reply: RawResponse) -> Option<Self::Response> {
        FromResponse::from_response(reply)
    }
}

/// A handle for cluster administration, returned by [`Client::admin`](crate::Client::admin).
/// Cloning is cheap.
#[derive(Clone, Debug)]
pub struct Admin {
    pub(crate) core: Arc<ClientCore>,
}

impl Admin {
    /// Sends any admin request, such as [`v1::ListUsersRequest`] or [`v1::AlterKeyspaceRequest`].
    ///
    /// The request types are defined in the `coterie-proto` crate.
    ///
    /// Some requests, such as [`v1::DenyRequest`], apply only to the node that receives them. Use
    /// [`Admin::member`] to choose that node.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if the node rejects the request, or if no node
    /// responds in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_proto::v1::ListUsersRequest;
    ///
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let response = client.admin().send(ListUsersRequest::default()).await?;
    /// println!("{} users", response.users.len());
    /// # Ok(())
    /// # }
    /// ```
    pub async fn send<C: Call>(&self, request: C) -> Result<C::Response> {
        self.core.call_any_node(request).await
    }

    /// Returns a handle that sends its requests to the member with this name or ID.
    ///
    /// The client does not have to be able to reach the member, because one of the client's nodes
    /// relays the connection. That requires the `observe` permission. The member authenticates and
    /// authorizes each request as on a direct connection. Requests fail fast, as in a
    /// [strict](crate::ClientBuilder::strict) client.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_proto::v1::DrainNodeRequest;
    ///
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().member("node-2").send(DrainNodeRequest::default()).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub fn member(&self, name_or_id: impl Into<String>) -> Admin {
        Admin { core: Arc::new(self.core.relayed_to(name_or_id.into())) }
    }

    /// Creates a keyspace with the cluster's default replication factor and quorums.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if the name is invalid or already in use, the
    /// user lacks the permission, or the change cannot be confirmed in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Mode;
    ///
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let created = client.admin().create_keyspace("orders", Mode::Strong).await?;
    /// println!("{} replicas of each key", created.replication_factor);
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_keyspace(&self, name: &str, mode: Mode) -> Result<v1::Keyspace> {
        self.send_and_cache(create_request(name, mode)).await
    }

    /// Creates a keyspace like [`Admin::create_keyspace`], or returns the existing one with this
    /// name.
    ///
    /// # Errors
    /// Returns the same errors as [`Admin::create_keyspace`], except that a name conflict is an
    /// error only if the existing keyspace has a different mode or a non-default merge strategy.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use coterie_client::Mode;
    ///
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().create_keyspace_if_not_exists("orders", Mode::Strong).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_keyspace_if_not_exists(
        &self,
        name: &str,
        mode: Mode,
    ) -> Result<v1::Keyspace> {
        let mut request = create_request(name, mode);
        request.if_not_exists = true;
        self.send_and_cache(request).await
    }

    /// Creates a strong keyspace with a given number of shards, which must be a power of two up to
    /// 1024. With one shard, all writes have one order.
    ///
    /// # Errors
    /// As for [`Admin::create_keyspace`], and if the number of shards is invalid.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// let created = client.admin().create_strong_keyspace("config", 1).await?;
    /// assert_eq!(created.shards, Some(1));
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_strong_keyspace(&self, name: &str, shards: u32) -> Result<v1::Keyspace> {
        let mut request = create_request(name, Mode::Strong);
        request.shards = Some(shards);
        self.send_and_cache(request).await
    }

    /// Creates a quorum keyspace whose keys hold [records](crate::Keyspace::update), counters and
    /// sets, and which merges concurrent updates.
    ///
    /// # Errors
    /// As for [`Admin::create_keyspace`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().create_record_keyspace("users").await?;
    /// client.keyspace("users").update("ada").set("city", "London").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn create_record_keyspace(&self, name: &str) -> Result<v1::Keyspace> {
        let mut request = create_request(name, Mode::Quorum);
        request.merge = v1::Merge::Record.into();
        self.send_and_cache(request).await
    }

    /// Sets the default TTL of a keyspace, or removes it if `ttl` is `None`. The default applies to
    /// writes without a TTL that create or replace a key. Existing keys keep their expiry.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if there is no such keyspace, the TTL is zero
    /// or above ten years, the user lacks the permission, or the change cannot be confirmed in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().set_default_ttl("sessions", Some(Duration::from_secs(1800))).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_default_ttl(&self, name: &str, ttl: Option<Duration>) -> Result<v1::Keyspace> {
        let ttl_ms = ttl.map(|ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX));
        // In the request, 0 removes the default.
        if ttl_ms == Some(0) {
            let problem = "must be at least 1 ms; pass `None` to remove the default TTL";
            return Err(crate::error::ClientError::invalid_argument("ttl", problem));
        }
        let request = v1::AlterKeyspaceRequest {
            name: name.to_owned(),
            default_ttl_ms: Some(ttl_ms.unwrap_or(0)),
            ..Default::default()
        };
        Ok(self.send(request).await?.definition.unwrap_or_default())
    }

    /// Enables the change feed of a keyspace, or changes its limits. The change feed keeps changes
    /// on disk, so that a watch can resume after any restart. It deletes a change that is older
    /// than `retention`, or that no longer fits in `max_bytes`. A `retention` of zero disables it.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if there is no such strong keyspace,
    /// `max_bytes` is 0, the user lacks the permission, or the change cannot be confirmed in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().set_feed("orders", Duration::from_secs(24 * 3600), 1 << 30).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_feed(
        &self,
        name: &str,
        retention: Duration,
        max_bytes: u64,
    ) -> Result<v1::Keyspace> {
        // Round up, so that a short retention does not disable the feed.
        let retention_ms = retention.as_nanos().div_ceil(1_000_000);
        let request = v1::AlterKeyspaceRequest {
            name: name.to_owned(),
            feed_retention_ms: Some(u64::try_from(retention_ms).unwrap_or(u64::MAX)),
            feed_max_bytes: Some(max_bytes),
            ..Default::default()
        };
        Ok(self.send(request).await?.definition.unwrap_or_default())
    }

    /// Disables or enables the writes to a keyspace. Returns once its replicas enforce the change.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if there is no such keyspace, the user lacks
    /// the permission, or a replica cannot confirm the change.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().set_read_only("orders", true).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn set_read_only(&self, name: &str, read_only: bool) -> Result<v1::Keyspace> {
        let request = v1::SetReadOnlyRequest { keyspace: name.to_owned(), read_only, force: false };
        Ok(self.send(request).await?.definition.unwrap_or_default())
    }

    /// Copies a strong keyspace into another number of shards, and moves the original to the trash.
    /// Reads continue and writes fail meanwhile. Locks, leases and watches end.
    ///
    /// The call may take an hour, unless the client has a timeout.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if there is no such strong keyspace, the number
    /// of shards is invalid, the user lacks the permission, or the copy fails.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().reshard_keyspace("orders", 64).await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn reshard_keyspace(&self, name: &str, shards: u32) -> Result<v1::Keyspace> {
        self.send_and_cache(v1::ReshardKeyspaceRequest { name: name.to_owned(), shards }).await
    }

    /// Sends a request that binds a name to a keyspace, and caches that keyspace for routing.
    async fn send_and_cache(
        &self,
        request: impl Call<Response = v1::KeyspaceResponse>,
    ) -> Result<v1::Keyspace> {
        let keyspace = self.send(request).await?.definition.unwrap_or_default();
        self.core.keyspace_cache.insert(&keyspace);
        Ok(keyspace)
    }

    /// Moves a keyspace to the trash, from which [`Admin::undrop_keyspace`] can bring it back for
    /// 24 hours.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if the keyspace does not exist or cannot be
    /// dropped, the user lacks the permission, or the change cannot be confirmed in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().drop_keyspace("orders").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn drop_keyspace(&self, name: &str) -> Result<()> {
        self.send_drop_request(name, false).await
    }

    /// Permanently deletes a keyspace and all its keys. `name` can also be a name in the trash, such
    /// as `orders~17`. The former name of a keyspace in the trash is rejected.
    ///
    /// # Errors
    /// As for [`Admin::drop_keyspace`].
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().purge_keyspace("orders~17").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn purge_keyspace(&self, name: &str) -> Result<()> {
        self.send_drop_request(name, true).await
    }

    async fn send_drop_request(&self, name: &str, purge: bool) -> Result<()> {
        let dropped = self.send(v1::DropKeyspaceRequest { name: name.to_owned(), purge }).await;
        self.core.keyspace_cache.remove(name);
        dropped.map(drop)
    }

    /// Brings a keyspace back from the trash under its former name. `name` is its name in the trash,
    /// such as `orders~17`, or its former name, which selects the keyspace that lost it last.
    ///
    /// To choose another name or to replace a keyspace, [send](Admin::send) a
    /// [`v1::UndropKeyspaceRequest`].
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if the trash has no such keyspace, the name is
    /// in use, the user lacks the permission, or the change cannot be confirmed in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// client.admin().undrop_keyspace("orders").await?;
    /// # Ok(())
    /// # }
    /// ```
    pub async fn undrop_keyspace(&self, name: &str) -> Result<v1::Keyspace> {
        let request = v1::UndropKeyspaceRequest { name: name.to_owned(), ..Default::default() };
        self.send_and_cache(request).await
    }

    /// Returns the keyspaces, sorted by name. Those in the trash are omitted.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if authentication fails, or if no node
    /// responds in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for keyspace in client.admin().list_keyspaces().await? {
    ///     println!("{} ({})", keyspace.name, keyspace.mode());
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn list_keyspaces(&self) -> Result<Vec<v1::Keyspace>> {
        Ok(self.send(v1::ListKeyspacesRequest {}).await?.keyspaces)
    }

    /// Returns the cluster's members, as seen by the node that responds.
    ///
    /// # Errors
    /// Returns a [`ClientError`](crate::ClientError) if authentication fails, or if no node
    /// responds in time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use coterie_client::Client;
    /// # async fn example(client: Client) -> Result<(), Box<dyn std::error::Error>> {
    /// for member in client.admin().nodes().await? {
    ///     println!("{} at {}", member.node_id, member.client_address);
    /// }
    /// # Ok(())
    /// # }
    /// ```
    pub async fn nodes(&self) -> Result<Vec<v1::Member>> {
        Ok(self.send(v1::StatusRequest {}).await?.members)
    }
}

fn create_request(name: &str, mode: Mode) -> v1::CreateKeyspaceRequest {
    let mode = v1::Mode::named(mode.name()).into();
    v1::CreateKeyspaceRequest { name: name.to_owned(), mode, ..Default::default() }
}
