//! The `coterie.v1.Admin` gRPC service: status, ring changes, keyspaces, Raft groups, backups and
//! access control.
//!
//! Keyspace changes are committed by the system group, the Raft group that stores cluster metadata.
//! A call that changes a keyspace returns only after this node has applied the committed change, so
//! the caller can use the keyspace on this node immediately.

mod alter;
mod existing;
mod lifecycle;
mod report;
pub(crate) mod users;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use coterie_core::cluster::access::{AccessCommand, Permission, RequiredAccess};
use coterie_core::cluster::system::feed::FeedOptions;
use coterie_core::cluster::system::keyspace::{
    Keyspace, KeyspaceOptions, Mode, ReplicationOptions,
};
use coterie_core::cluster::system::regions::{RegionOptions, RegionReplicas};
use coterie_core::cluster::system::schedules::{BackupSchedule, ScheduleChange};
use coterie_core::cluster::system::{SystemCommand, SystemState};
use coterie_core::kv::{Guarantee, RequestError};
use coterie_core::load::limits::LimitOptions;
use coterie_core::load::quota::QuotaPolicy;
use coterie_core::types::{GroupId, MergeStrategy, NodeId, ReplicaId};
use coterie_node::context::slots::Slots;
use coterie_node::raft::report::GroupStatus;
use coterie_node::service::Node;
use coterie_node::service::endpoints::addresses::ClientAddresses;
use coterie_node::service::repair::RepairMode;
use coterie_proto::v1;
use coterie_proto::v1::admin_server::Admin;
use futures_util::stream;
use parking_lot::Mutex;
use tonic::Response;
use tonic::codegen::BoxStream;

use self::alter::Alteration;
use self::existing::RequestedKeyspace;
use crate::codec::{self, RequestOrigin, Result, ToProto, same_fields};
use crate::deadline::grpc_service;
use crate::error::error_to_status;
use crate::inspect::inspect;
use crate::relay;

/// The implementation of the `Admin` gRPC service.
pub(crate) struct AdminService {
    pub(crate) node: Arc<Node>,
    /// The relayed connections that are open.
    pub(crate) relays: Slots,
}

grpc_service! {
    Admin for AdminService as (node, origin),
    inspect(_message) {};

    async fn status(_: v1::StatusRequest) -> v1::NodeReport {
        let status = node.reports.status_for_caller(origin.caller.as_deref());
        // Callers without the observe permission get only what a client needs for routing.
        match node.access.authorize(origin.caller.as_deref(), RequiredAccess::Cluster(Permission::Observe)) {
            Ok(_) => status,
            Err(_) => report::retain_routing_fields(status),
        }
    }

    async fn overview(request: v1::OverviewRequest) -> v1::Overview {
        node.reports.overview_for_caller(&request, origin.caller.as_deref()).await
    }

    async fn events(_: v1::EventsRequest) -> v1::EventsResponse {
        node.reports.cluster_events().await
    }

    async fn ring(_: v1::RingRequest) -> v1::RingResponse {
        node.reports.ring_view()
    }

    async fn owners(request: v1::OwnersRequest) -> v1::OwnersResponse {
        let addresses = ClientAddresses::new(&node.cluster, origin.caller.as_deref());
        let options = codec::request_options(request.keyspace, Guarantee::Default, "", origin)?;
        let key = codec::parse_key_fields(&request.key, &request.key_bytes)?;
        let mut found: v1::OwnersResponse = node.inspection.owners_in_keyspace(&key, options).await?.to_proto();
        for owner in &mut found.owners {
            addresses.correct(&owner.node_id, &mut owner.client_address);
        }
        Response::new(found)
    }

    async fn inspect(request: v1::InspectRequest) -> v1::InspectResponse {
        inspect(node, request, origin).await?
    }

    async fn list_settings(request: v1::ListSettingsRequest) -> v1::ListSettingsResponse {
        let settings = node.settings.list_settings(request.name.as_deref())?;
        v1::ListSettingsResponse { node: node.cluster.initial_gossip_metadata().name, settings }
    }

    async fn change_setting(request: v1::ChangeSettingRequest) -> v1::ChangeSettingResponse {
        let (setting, previous_value) = node.settings.change_setting(&request.name, request.value.as_deref())?;
        let setting = Some(setting);
        v1::ChangeSettingResponse { node: node.cluster.initial_gossip_metadata().name, setting, previous_value }
    }

    async fn plan_ring(request: v1::RingChange) -> v1::RingPlan {
        let overview = node.reports.cluster_overview(&v1::OverviewRequest::default()).await;
        let stored = [overview.keyspaces, overview.hidden_keyspaces].concat();
        node.ring.plan_ring_change(&request, &stored).await?
    }

    async fn change_ring(request: v1::RingChange) -> v1::ChangeRingResponse {
        report::check_ring_change(&request)?;
        let epoch = node.ring.change_ring(&request).await?;
        v1::ChangeRingResponse { epoch: epoch.0 }
    }

    async fn finalize_upgrade(_: v1::FinalizeUpgradeRequest) -> v1::FinalizeUpgradeResponse {
        v1::FinalizeUpgradeResponse { protocol_version: node.upgrades.finalize_upgrade().await?.0 }
    }

    async fn create_join_token(request: v1::CreateJoinTokenRequest) -> v1::CreateJoinTokenResponse {
        let token = node.enrollment.create_join_token(request.node_count, request.ttl_ms, origin.caller.as_deref()).await?;
        v1::CreateJoinTokenResponse { token: token.to_string() }
    }

    async fn get_ca(_: v1::GetCaRequest) -> v1::GetCaResponse {
        v1::GetCaResponse { certificates: node.enrollment.ca_bundle()? }
    }

    async fn rotate_ca(_: v1::RotateCaRequest) -> v1::RotateCaResponse {
        node.enrollment.rotate_ca().await?;
        v1::RotateCaResponse {}
    }

    async fn transfers(_: v1::TransfersRequest) -> v1::TransfersResponse {
        node.ring.transfer_progress()?
    }

    async fn repair(request: v1::RepairRequest) -> v1::RepairResponse {
        let progress = match request.run {
            Some(run) => node.repairs.repair_progress(run)?,
            None => {
                if let Some(name) = request.keyspace.as_ref().filter(|_| request.accept_loss) {
                    check_keyspace_admin(node, name, &origin)?;
                }
                let keyspace = request.keyspace.as_deref();
                let mode = RepairMode { is_full: request.full, accept_loss: request.accept_loss };
                node.repairs.start_repair(keyspace, request.partition, mode)?
            }
        };
        Response::new(progress.to_proto())
    }

    async fn list_keyspaces(_: v1::ListKeyspacesRequest) -> v1::ListKeyspacesResponse {
        list_keyspaces(node)?
    }

    async fn create_keyspace(request: v1::CreateKeyspaceRequest) -> v1::KeyspaceResponse {
        let limits = LimitOptions {
            operations_per_second: request.limit_operations_per_second,
            bytes_per_second: request.limit_bytes_per_second,
            quota_bytes: request.quota_bytes,
            quota_policy: parse_quota_policy(request.quota_policy)?,
        };
        let mode = parse_keyspace_mode(request.mode)?;
        let merge = parse_merge_strategy(request.merge)?;
        let replication =
            to_replication_options(request.replication_factor, request.read_quorum, request.write_quorum);
        let name = request.name;
        let shards = request.shards;
        let feed = FeedOptions { retention_ms: request.feed_retention_ms, max_bytes: request.feed_max_bytes };
        let regions = RegionOptions {
            replicas: to_region_replicas(request.region_replicas),
            leader_region: request.leader_region,
            read_level: codec::parse_level("read_level", request.read_level)?,
            write_level: codec::parse_level("write_level", request.write_level)?,
        };
        let default_ttl_ms = request.default_ttl_ms;
        let options = KeyspaceOptions { replication, regions, limits, feed, default_ttl_ms };
        let requested = RequestedKeyspace { mode, merge, shards, options: options.clone() };
        let command = SystemCommand::CreateKeyspace { name, mode, merge, shards, options };
        let command = command.forced_if(request.force);
        let describe = |keyspace: &Keyspace, state: &SystemState, already_existed: bool| {
            let checked = if already_existed { requested.check(keyspace) } else { Ok(Vec::new()) };
            let response = to_keyspace_response(keyspace, state);
            checked.map(|differences| v1::KeyspaceResponse { already_existed, differences, ..response })
        };
        let response = node.cluster.create_keyspace(command, request.if_not_exists, origin.timeout, describe).await??;
        node.cluster.wait_for_members_to_apply_changes(origin.timeout).await;
        response
    }

    async fn alter_keyspace(request: v1::AlterKeyspaceRequest) -> v1::KeyspaceResponse {
        let replication =
            to_replication_options(request.replication_factor, request.read_quorum, request.write_quorum);
        let limits = LimitOptions {
            operations_per_second: request.limit_operations_per_second,
            bytes_per_second: request.limit_bytes_per_second,
            quota_bytes: request.quota_bytes,
            quota_policy: parse_quota_policy(request.quota_policy)?,
        };
        let feed = FeedOptions { retention_ms: request.feed_retention_ms, max_bytes: request.feed_max_bytes };
        let regions = RegionOptions {
            replicas: to_region_replicas(request.region_replicas),
            leader_region: request.leader_region,
            read_level: codec::parse_level("read_level", request.read_level)?,
            write_level: codec::parse_level("write_level", request.write_level)?,
        };
        let keeps_replication = replication == ReplicationOptions::default() && regions.is_empty();
        let default_ttl_ms = request.default_ttl_ms;
        if keeps_replication && limits == LimitOptions::default() && feed.is_empty() && default_ttl_ms.is_none() {
            let problem = "nothing to change; set the replication factor, a quorum, a level, the \
                           replicas per region, the leader region, a rate limit, the quota, the \
                           default TTL or the change feed's retention";
            return Err(codec::invalid("replication_factor", problem));
        }
        check_keyspace_admin(node, &request.name, &origin)?;
        let options = KeyspaceOptions { replication, regions, limits, feed, default_ttl_ms };
        Alteration { node, origin: &origin, name: &request.name, force: request.force }.run(options).await?
    }

    async fn set_read_only(request: v1::SetReadOnlyRequest) -> v1::KeyspaceResponse {
        lifecycle::set_read_only(node, request, &origin).await?
    }

    async fn reshard_keyspace(request: v1::ReshardKeyspaceRequest) -> v1::KeyspaceResponse {
        lifecycle::reshard_keyspace(node, request, &origin).await?
    }

    async fn drop_keyspace(request: v1::DropKeyspaceRequest) -> v1::DropKeyspaceResponse {
        lifecycle::drop_keyspace(node, request, &origin).await?
    }

    async fn undrop_keyspace(request: v1::UndropKeyspaceRequest) -> v1::KeyspaceResponse {
        lifecycle::undrop_keyspace(node, request, &origin).await?
    }

    async fn groups(request: v1::GroupsRequest) -> v1::GroupsResponse {
        // A node that has stopped serving runs no replicas, but may have the most up-to-date logs.
        // An empty list would let a forced recovery proceed without them.
        node.cluster.require_cluster_components()?;
        list_groups(node, request.group.as_deref()).await
    }

    async fn transfer_leader(request: v1::TransferLeaderRequest) -> v1::TransferLeaderResponse {
        let group = parse_group_name(&*node.cluster.require_system_state()?, &request.group)?;
        if request.node.is_empty() {
            return Err(codec::invalid("node", "specify the name or ID of the new leader"));
        }
        node.raft.transfer_leader(group, node.cluster.find_member(&request.node)?).await?;
        v1::TransferLeaderResponse {}
    }

    async fn check_stop(request: v1::CheckStopRequest) -> v1::StopCheck {
        node.reports.check_stop(&request).await?
    }

    async fn drain_node(request: v1::DrainNodeRequest) -> v1::DrainNodeResponse {
        node.cluster.require_cluster_components()?;
        if request.resume {
            node.draining.resume();
            v1::DrainNodeResponse::default()
        } else if request.announce_stop {
            node.draining.announce_stop();
            v1::DrainNodeResponse::default()
        } else {
            if !request.force {
                node.draining.require_safe_stop(request.allow_unavoidable).await?;
            }
            node.draining.drain().await
        }
    }

    async fn recover_groups(request: v1::RecoverGroupsRequest) -> v1::RecoverGroupsResponse {
        let state = node.cluster.require_system_state()?;
        let groups: Result<BTreeSet<GroupId>> =
            request.groups.iter().map(|name| parse_group_name(&state, name)).collect();
        node.raft.recover_groups(&groups?).await?;
        v1::RecoverGroupsResponse {}
    }

    async fn reset_group_time(_request: v1::ResetGroupTimeRequest) -> v1::ResetGroupTimeResponse {
        let groups = node.raft.reset_time().await?;
        let state = node.cluster.require_system_state()?;
        let groups = groups.iter().map(|group| state.group_name(*group)).collect();
        v1::ResetGroupTimeResponse { groups }
    }

    async fn run_backup(request: v1::BackupRequest) -> BoxStream<v1::BackupProgress> {
        backup_progress_stream(Arc::clone(node), request)
    }

    async fn list_backups(request: v1::ListBackupsRequest) -> v1::ListBackupsResponse {
        let backups = node.backups.check_backups(&request.destination).await?;
        v1::ListBackupsResponse { backups: backups.into_values().collect() }
    }

    async fn delete_backup(request: v1::DeleteBackupRequest) -> v1::DeleteBackupResponse {
        node.backups.delete_backup(&request.destination, &request.name).await?;
        v1::DeleteBackupResponse {}
    }

    async fn schedule_backups(request: v1::ScheduleBackupsRequest) -> v1::ScheduleBackupsResponse {
        match request.schedule {
            Some(schedule) if request.drop => node.backup_schedules.drop_schedule(&schedule.destination).await?,
            Some(schedule) => {
                let change = schedule_change(&schedule, request.all_keyspaces)?;
                node.backup_schedules.change_schedule(&schedule.destination, change).await?;
            }
            None => {}
        }
        list_backup_schedules(node)?
    }

    async fn log_in(request: v1::LogInRequest) -> v1::NewToken {
        Response::new(node.access.log_in(&request.code).await?.to_proto())
    }

    async fn who_am_i(_: v1::WhoAmIRequest) -> v1::User {
        let name = node.access.authorize(origin.caller.as_deref(), RequiredAccess::Authenticated)?.unwrap_or_default();
        users::user_to_proto(&*node.cluster.require_system_state()?, &name)
    }

    async fn list_users(_: v1::ListUsersRequest) -> v1::ListUsersResponse {
        v1::ListUsersResponse { users: users::users_to_proto(&*node.cluster.require_system_state()?) }
    }

    async fn change_user(request: v1::ChangeUserRequest) -> v1::User {
        let v1::ChangeUserRequest { name, create, grant, revoke } = request;
        let grant = grant.into_iter().collect();
        let revoke = revoke.into_iter().collect();
        let command = AccessCommand::ChangeUser { name: name.clone(), create, grant, revoke };
        node.access.apply_access_command(command).await?;
        users::user_to_proto(&*node.cluster.require_system_state()?, &name)
    }

    async fn drop_user(request: v1::DropUserRequest) -> v1::DropUserResponse {
        node.access.apply_access_command(AccessCommand::DropUser { name: request.name }).await?;
        v1::DropUserResponse {}
    }

    async fn list_roles(_: v1::ListRolesRequest) -> v1::ListRolesResponse {
        v1::ListRolesResponse { roles: users::roles_to_proto(&*node.cluster.require_system_state()?) }
    }

    async fn change_role(request: v1::ChangeRoleRequest) -> v1::Role {
        let v1::ChangeRoleRequest { name, create, grant, revoke } = request;
        let grant = users::parse_grants(node, grant)?;
        let revoke = users::parse_grants(node, revoke)?;
        let command = AccessCommand::ChangeRole { name: name.clone(), create, grant, revoke };
        node.access.apply_access_command(command).await?;
        let mut roles = users::roles_to_proto(&*node.cluster.require_system_state()?).into_iter();
        roles.find(|role| role.name == name).unwrap_or_default()
    }

    async fn drop_role(request: v1::DropRoleRequest) -> v1::DropRoleResponse {
        node.access.apply_access_command(AccessCommand::DropRole { name: request.name }).await?;
        v1::DropRoleResponse {}
    }

    async fn list_tokens(_: v1::ListTokensRequest) -> v1::ListTokensResponse {
        v1::ListTokensResponse { tokens: users::tokens_to_proto(&*node.cluster.require_system_state()?) }
    }

    async fn create_token(request: v1::CreateTokenRequest) -> v1::NewToken {
        let v1::CreateTokenRequest { user, ttl_ms, login } = request;
        Response::new(node.access.create_token(user, ttl_ms, login).await?.to_proto())
    }

    async fn drop_token(request: v1::DropTokenRequest) -> v1::DropTokenResponse {
        // Any user may revoke their own token. For other tokens, check the permission before the
        // lookup so that non-admins cannot probe for token IDs.
        let own_token = origin.caller.as_ref().and_then(|caller| caller.token);
        let hash = match own_token.filter(|own_token| own_token.to_string() == request.id) {
            Some(own_token) => own_token,
            None => {
                node.access.authorize(origin.caller.as_deref(), RequiredAccess::Cluster(Permission::Admin))?;
                node.access.find_token_hash_by_prefix(&request.id)?
            }
        };
        node.access.apply_access_command(AccessCommand::DropToken { hash }).await?;
        v1::DropTokenResponse {}
    }

    async fn deny(request: v1::DenyRequest) -> v1::DenyResponse {
        node.access.update_deny_list(request.identity_kind(), &request.name, request.allow).await?;
        v1::DenyResponse { node: node.cluster.initial_gossip_metadata().name }
    }

    async fn enable_auth(_: v1::EnableAuthRequest) -> v1::EnableAuthResponse {
        node.access.enable_auth().await?;
        v1::EnableAuthResponse {}
    }

    with

    async fn relay(service: &AdminService, request: tonic::Streaming<v1::RelayRequest>) -> BoxStream<v1::RelayResponse> {
        relay::serve(&service.relays, &service.node, request).await
    }
}

/// Returns the keyspaces that clients can use, sorted by name.
pub(crate) fn list_keyspaces(node: &Node) -> Result<v1::ListKeyspacesResponse> {
    let state = node.cluster.require_system_state()?;
    let describe = |keyspace: &Keyspace| v1::Keyspace {
        quota_used_bytes: node.local.quotas.usage(keyspace.id).map(|usage| usage.used_bytes),
        ..keyspace.to_proto()
    };
    let mut keyspaces: Vec<v1::Keyspace> = state.visible_keyspaces().map(describe).collect();
    keyspaces.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(v1::ListKeyspacesResponse { keyspaces })
}

/// Returns the options that `schedule` sets.
fn schedule_change(schedule: &v1::BackupSchedule, all_keyspaces: bool) -> Result<ScheduleChange> {
    let lists_keyspaces = !schedule.keyspaces.is_empty();
    if lists_keyspaces && all_keyspaces {
        return Err(RequestError::invalid_field(
            "all_keyspaces",
            "cannot be combined with keyspaces",
        ));
    }
    Ok(ScheduleChange {
        interval_ms: Some(schedule.interval_ms).filter(|interval_ms| *interval_ms > 0),
        keep: Some(schedule.keep).filter(|keep| *keep > 0),
        keep_for_ms: schedule.keep_for_ms,
        full_every: Some(schedule.full_every).filter(|count| *count > 0),
        keyspaces: (lists_keyspaces || all_keyspaces)
            .then(|| schedule.keyspaces.iter().cloned().collect()),
    })
}

/// Returns all backup schedules, sorted by destination.
pub(crate) fn list_backup_schedules(node: &Node) -> Result<v1::ScheduleBackupsResponse> {
    let to_proto = |(destination, schedule): (&String, &BackupSchedule)| {
        same_fields!(v1::BackupSchedule, schedule => interval_ms keep full_every last_success_ms,
            destination: destination.clone(),
            keep_for_ms: Some(schedule.keep_for_ms).filter(|period_ms| *period_ms > 0),
            keyspaces: schedule.keyspaces.iter().cloned().collect(),
            error_message: schedule.error.clone().unwrap_or_default())
    };
    let state = node.cluster.require_system_state()?;
    let schedules = state.backups().schedules.iter().map(to_proto).collect();
    Ok(v1::ScheduleBackupsResponse { schedules })
}

/// Interval between progress messages of a backup task.
const BACKUP_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a backup task and streams its progress. Dropping the stream cancels the task.
fn backup_progress_stream(
    node: Arc<Node>,
    request: v1::BackupRequest,
) -> BoxStream<v1::BackupProgress> {
    let shared_progress = Arc::new(Mutex::new(v1::BackupProgress::default()));
    let task_progress = Arc::clone(&shared_progress);
    let task =
        Box::pin(async move { node.backups.run_backup_operation(&request, &task_progress).await });
    // Send the first progress message without delay. It carries the backup's name, which the client
    // needs to resume the backup on another node if this node fails.
    let initial = (Some(task), shared_progress, Duration::ZERO);
    let messages = stream::unfold(initial, |(task, shared_progress, delay)| async move {
        let mut task = task?;
        let finished = tokio::select! { biased;
            finished = &mut task => Some(finished),
            () = tokio::time::sleep(delay) => None,
        };
        let progress = shared_progress.lock().clone();
        Some(match finished {
            None => (Ok(progress), (Some(task), shared_progress, BACKUP_PROGRESS_INTERVAL)),
            Some(finished) => {
                let last = finished.map(|()| v1::BackupProgress { done: true, ..progress });
                (last.map_err(error_to_status), (None, shared_progress, BACKUP_PROGRESS_INTERVAL))
            }
        })
    });
    Box::pin(messages)
}

/// Checks that the caller may alter or drop `keyspace`.
///
/// If the keyspace is hidden or does not exist, the cluster-wide admin permission is required
/// instead. An unauthorized caller is therefore always denied, and cannot learn which ones exist.
fn check_keyspace_admin(node: &Node, keyspace: &str, origin: &RequestOrigin) -> Result<()> {
    let state = node.cluster.require_system_state()?;
    let found = state.keyspace_named(keyspace).filter(|found| found.is_visible());
    let found = found.map(|found| RequiredAccess::Keyspace(found.id));
    let required = found.unwrap_or(RequiredAccess::Cluster(Permission::Admin));
    node.access.authorize(origin.caller.as_deref(), required).map(drop)
}

fn to_keyspace_response(keyspace: &Keyspace, state: &SystemState) -> v1::KeyspaceResponse {
    let shortages = state.replica_shortages().into_iter().filter(|it| it.keyspace == keyspace.name);
    let missing_replicas = shortages.map(|it| it.missing_replicas()).sum();
    v1::KeyspaceResponse {
        definition: Some(keyspace.to_proto()),
        missing_replicas,
        ..v1::KeyspaceResponse::default()
    }
}

fn parse_keyspace_mode(number: i32) -> Result<Mode> {
    match v1::Mode::try_from(number) {
        Ok(v1::Mode::Unspecified | v1::Mode::Quorum) => Ok(Mode::Quorum),
        Ok(v1::Mode::Strong) => Ok(Mode::Strong),
        Err(_) => {
            let hint = "MODE_QUORUM or MODE_STRONG";
            Err(codec::invalid("mode", format!("unknown mode {number}; use {hint}")))
        }
    }
}

fn parse_merge_strategy(number: i32) -> Result<MergeStrategy> {
    match v1::Merge::try_from(number) {
        Ok(v1::Merge::Unspecified | v1::Merge::Lww) => Ok(MergeStrategy::Lww),
        Ok(v1::Merge::Siblings) => Ok(MergeStrategy::Siblings),
        Ok(v1::Merge::Record) => Ok(MergeStrategy::Record),
        Err(_) => {
            let hint = "MERGE_LWW, MERGE_SIBLINGS or MERGE_RECORD";
            Err(codec::invalid("merge", format!("unknown merge strategy {number}; use {hint}")))
        }
    }
}

/// Builds replication options from a request's replication factor (N), read quorum (R) and write
/// quorum (W). A value of 0 means unset.
fn to_replication_options(n: u32, r: u32, w: u32) -> ReplicationOptions {
    let non_zero = |number: u32| Some(number).filter(|number| *number > 0);
    ReplicationOptions { factor: non_zero(n), read_quorum: non_zero(r), write_quorum: non_zero(w) }
}

/// Converts the replicas per region of a request. An empty map means unset.
fn to_region_replicas(replicas: BTreeMap<String, u32>) -> Option<RegionReplicas> {
    (!replicas.is_empty()).then(|| replicas.into_iter().collect())
}

fn parse_quota_policy(number: i32) -> Result<Option<QuotaPolicy>> {
    match v1::QuotaPolicy::try_from(number) {
        Ok(v1::QuotaPolicy::Unspecified) => Ok(None),
        Ok(v1::QuotaPolicy::Reject) => Ok(Some(QuotaPolicy::Reject)),
        Ok(v1::QuotaPolicy::Evict) => Ok(Some(QuotaPolicy::Evict)),
        Err(_) => {
            let hint = "QUOTA_POLICY_REJECT or QUOTA_POLICY_EVICT";
            Err(codec::invalid("quota_policy", format!("unknown policy {number}; use {hint}")))
        }
    }
}

impl ToProto<v1::Keyspace> for &Keyspace {
    fn to_proto(self) -> v1::Keyspace {
        let policy = self.limits.quota_policy;
        let has_policy = self.limits.quota_bytes.is_some() || !policy.is_default();
        v1::Keyspace {
            name: self.name.clone(),
            keyspace_id: self.id.number(),
            mode: v1::Mode::named(self.mode.name()).into(),
            replication_factor: self.replication.factor,
            read_quorum: self.replication.read_quorum,
            write_quorum: self.replication.write_quorum,
            weak: self.allows_stale_reads(),
            limit_operations_per_second: self.limits.operations_per_second,
            limit_bytes_per_second: self.limits.bytes_per_second,
            merge: v1::Merge::named(self.id.merge_strategy().name()).into(),
            shards: self.shards,
            feed_retention_ms: self.feed.retention.map(|retention| retention.max_age_ms),
            feed_max_bytes: self.feed.retention.map(|retention| retention.max_bytes),
            region_replicas: self.regions.replicas.clone().into(),
            leader_region: self.regions.leader_region.clone(),
            read_level: self.regions.read_level.to_proto(),
            write_level: self.regions.write_level.to_proto(),
            default_ttl_ms: self.default_ttl_ms,
            quota_bytes: self.limits.quota_bytes,
            quota_policy: if has_policy { v1::QuotaPolicy::named(policy.name()).into() } else { 0 },
            quota_used_bytes: None,
            read_only: self.read_only,
        }
    }
}

/// Looks up a group by its name, such as `orders/3` or `system`.
fn parse_group_name(state: &SystemState, name: &str) -> Result<GroupId> {
    state.parse_group_name(name).ok_or_else(|| {
        let keyspace = name.split_once('/').map_or(name, |(keyspace, _)| keyspace);
        let hint = match state.keyspace_named(keyspace).and_then(|keyspace| keyspace.shards) {
            Some(shards) => format!("expected {keyspace}/0 to {keyspace}/{}", shards - 1),
            None => "use a strong keyspace and a shard, as in orders/3, or \"system\"".to_owned(),
        };
        codec::invalid("group", format!("group {name:?} does not exist; {hint}"))
    })
}

/// Returns the groups with a replica on this node. `selector` restricts them to one group or to the
/// groups of one keyspace.
async fn list_groups(node: &Node, selector: Option<&str>) -> v1::GroupsResponse {
    let statuses = node.raft.group_statuses().await;
    let state = node.cluster.system_state();
    let describe = |status: GroupStatus| {
        let name = match &state {
            _ if status.group == GroupId::SYSTEM => status.group.to_string(),
            // Omit the replicas of a dropped keyspace, whose name may have been reused.
            Some(state) if state.groups().contains_key(&status.group) => {
                state.group_name(status.group)
            }
            _ => return None,
        };
        let is_selected = selector
            .is_none_or(|selector| name == selector || name.split('/').next() == Some(selector));
        is_selected.then(|| group_to_proto(name, status))
    };
    v1::GroupsResponse { groups: statuses.into_iter().filter_map(describe).collect() }
}

fn group_to_proto(name: String, status: GroupStatus) -> v1::Group {
    let replica = |&(id, node, voter): &(ReplicaId, Option<NodeId>, bool)| {
        let matched = status.matched.get(&id).copied().to_proto();
        v1::GroupReplica { replica: id.0, node_id: node.to_proto(), voter, matched }
    };
    same_fields!(v1::Group, status =>
        replica role term leader commit applied waiting installing last_term has_majority
        membership_committed corrupt,
        group: name,
        first_index: status.log.0.to_proto(),
        last_index: status.log.1.to_proto(),
        members: status.replicas.iter().map(replica).collect(),
        prepared_by_home: status.prepared_by_home.iter().map(|(shard, count)| (shard.0.into(), *count)).collect(),
        committed_by_participant: status.committed_by_participant.iter().map(|(shard, count)| (shard.0.into(), *count)).collect(),
    )
}

#[cfg(test)]
mod tests {
    use coterie_core::cluster::system::replication::Replication;

    use super::alter::replication_matches_request;
    use coterie_core::cluster::system::feed::FeedSettings;
    use coterie_core::cluster::system::keyspace::SystemLogEntryRef;
    use coterie_core::cluster::system::regions::RegionSettings;
    use coterie_core::load::limits::KeyspaceLimits;
    use coterie_core::raft::Role;
    use coterie_core::types::{KeyspaceId, LogIndex, Term};

    use super::*;

    #[test]
    fn keyspace_converts_to_proto() {
        let replication = Replication { factor: 5, read_quorum: 1, write_quorum: 3 };
        let proto: v1::Keyspace = (&Keyspace {
            id: KeyspaceId::from_parts(7, MergeStrategy::Siblings),
            name: "orders".to_owned(),
            mode: Mode::Quorum,
            replication,
            regions: RegionSettings::default(),
            shards: None,
            previous: None,
            former_write_defaults: Vec::new(),
            created: SystemLogEntryRef { index: LogIndex(1), request_id: 2 },
            dropped: None,
            altered_by: Vec::new(),
            limits: KeyspaceLimits {
                operations_per_second: Some(9),
                bytes_per_second: Some(10),
                ..KeyspaceLimits::default()
            },
            feed: FeedSettings::default(),
            default_ttl_ms: Some(60_000),
            hidden: None,
            takeover: None,
            swapped_in: None,
            swapped_at_ms: None,
            read_only: false,
            access: Default::default(),
        })
            .to_proto();
        let expected = v1::Keyspace {
            name: "orders".to_owned(),
            keyspace_id: 7,
            mode: v1::Mode::Quorum.into(),
            replication_factor: 5,
            read_quorum: 1,
            write_quorum: 3,
            weak: true,
            limit_operations_per_second: Some(9),
            limit_bytes_per_second: Some(10),
            merge: v1::Merge::Siblings.into(),
            shards: None,
            feed_retention_ms: None,
            feed_max_bytes: None,
            default_ttl_ms: Some(60_000),
            ..v1::Keyspace::default()
        };
        assert_eq!(proto, expected);
    }

    #[test]
    fn unknown_mode_error_lists_valid_modes() {
        assert_eq!(
            (parse_keyspace_mode(0), parse_keyspace_mode(2)),
            (Ok(Mode::Quorum), Ok(Mode::Strong))
        );
        let error = parse_keyspace_mode(9).expect_err("invalid mode").to_string();
        assert_eq!(error, "mode: unknown mode 9; use MODE_QUORUM or MODE_STRONG");
    }

    #[test]
    fn unknown_merge_error_lists_valid_strategies() {
        let lww = Ok(MergeStrategy::Lww);
        let siblings = Ok(MergeStrategy::Siblings);
        assert_eq!((parse_merge_strategy(0), parse_merge_strategy(2)), (lww, siblings));
        let error = parse_merge_strategy(9).expect_err("invalid merge strategy").to_string();
        assert!(error.ends_with("MERGE_LWW, MERGE_SIBLINGS or MERGE_RECORD"), "{error}");
    }

    #[test]
    fn zero_leaves_replication_setting_unchanged() {
        let current = Replication { factor: 3, read_quorum: 2, write_quorum: 2 };
        assert_eq!(to_replication_options(0, 0, 0), ReplicationOptions::default());
        assert!(
            replication_matches_request(current, to_replication_options(0, 0, 0))
                && replication_matches_request(current, to_replication_options(3, 2, 0))
        );
        assert!(
            !replication_matches_request(current, to_replication_options(0, 1, 0))
                && !replication_matches_request(current, to_replication_options(5, 2, 2))
        );
        assert!(!replication_matches_request(current, to_replication_options(3, 2, 3)));
    }

    fn sample_group_status() -> GroupStatus {
        GroupStatus {
            group: GroupId::for_test(1),
            replica: ReplicaId(2),
            role: Role::Leader,
            term: Term(3),
            leader: Some(NodeId(0xa)),
            commit: LogIndex(4),
            applied: LogIndex(5),
            log: (LogIndex(6), LogIndex(7)),
            last_term: Term(10),
            has_majority: true,
            replicas: vec![(ReplicaId(2), Some(NodeId(0xa)), true), (ReplicaId(8), None, false)],
            membership_committed: true,
            matched: [(ReplicaId(8), LogIndex(9))].into(),
            waiting: 11,
            installing: true,
            corrupt: true,
            prepared_by_home: Default::default(),
            committed_by_participant: Default::default(),
        }
    }

    #[test]
    fn group_status_converts_to_proto() {
        let node_id = "000000000000000a".to_owned();
        let replicas = vec![
            v1::GroupReplica { replica: 2, node_id: node_id.clone(), voter: true, matched: None },
            v1::GroupReplica { replica: 8, node_id: String::new(), voter: false, matched: Some(9) },
        ];
        let expected = v1::Group {
            group: "orders/1".to_owned(),
            replica: 2,
            role: "leader".to_owned(),
            term: 3,
            leader: node_id,
            commit: 4,
            applied: 5,
            first_index: 6,
            last_index: 7,
            members: replicas,
            waiting: 11,
            installing: true,
            corrupt: true,
            last_term: 10,
            has_majority: true,
            membership_committed: true,
            ..v1::Group::default()
        };
        assert_eq!(group_to_proto("orders/1".to_owned(), sample_group_status()), expected);
    }

    #[test]
    fn raft_role_names_match_public_api() {
        let roles = [Role::Leader, Role::Follower, Role::Candidate, Role::PreCandidate];
        let names = ["leader", "follower", "candidate", "pre-candidate"];
        assert_eq!(roles.map(Role::name), names);
    }
}
