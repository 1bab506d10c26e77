//! The gRPC service for operators: what the node reports, its keyspaces and its Raft groups.
//!
//! A call that changes a keyspace is answered once this node has applied the decision of the system
//! group, so that the caller can use the keyspace here at once.

mod report;
mod users;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures_util::stream;
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::BoxStream;

use crate::api::deadline::serve;
use crate::api::inspect::inspect;
use crate::codec::{self, Origin, Result, Told, same_fields};
use crate::config::running::SettingView;
use crate::node::raft::report::GroupStatus;
use crate::node::service::Node;
use crate::proto::v1;
use crate::proto::v1::admin_server::Admin;
use crate::protocol::access::{AccessCommand, Demand, Right};
use crate::protocol::kv::Guarantee;
use crate::protocol::system::backups::Schedule;
use crate::protocol::system::keyspace::{Keyspace, Mode, ReplicationAsked};
use crate::protocol::system::settings::{LimitsAsked, Replication};
use crate::protocol::system::{SystemCommand, SystemReply, SystemState};
use crate::types::{GroupId, Merge, NodeId, ReplicaId};

pub(crate) struct AdminService {
    pub(crate) node: Arc<Node>,
}

serve! { Admin for AdminService as (node, origin):

    async fn status(_: v1::StatusRequest) -> v1::StatusResponse {
        let status = v1::StatusResponse::from(node.status_for(origin.caller.as_deref()));
        match node.permit(origin.caller.as_deref(), Demand::Cluster(Right::Observe)) {
            Ok(_) => status,
            Err(_) => report::for_clients(status),
        }
    }

    async fn overview(asked: v1::OverviewRequest) -> v1::Overview {
        node.overview(asked.history).await
    }

    async fn ring(_: v1::RingRequest) -> v1::RingResponse {
        v1::RingResponse::from(node.ring())
    }

    async fn owners(asked: v1::OwnersRequest) -> v1::OwnersResponse {
        let options = codec::options(asked.keyspace, Guarantee::Default, "", origin)?;
        v1::OwnersResponse::from(node.owners_in(&codec::key(asked.key)?, options).await?)
    }

    async fn inspect(asked: v1::InspectRequest) -> v1::InspectResponse {
        inspect(node, asked, origin).await?
    }

    async fn list_settings(asked: v1::ListSettingsRequest) -> v1::ListSettingsResponse {
        let settings = node.list_settings(asked.name.as_deref())?.into_iter().map(Into::into);
        v1::ListSettingsResponse { node: node.facts().name, settings: settings.collect() }
    }

    async fn change_setting(asked: v1::ChangeSettingRequest) -> v1::ChangeSettingResponse {
        let (setting, previous_value) = node.change_setting(&asked.name, asked.value.as_deref())?;
        let setting = Some(setting.into());
        v1::ChangeSettingResponse { node: node.facts().name, setting, previous_value }
    }

    async fn plan_ring(asked: v1::RingChange) -> v1::RingPlan {
        v1::RingPlan::from(node.plan_ring(&report::change(asked))?)
    }

    async fn change_ring(asked: v1::RingChange) -> v1::ChangeRingResponse {
        let epoch = node.change_ring(&report::asked(asked)?).await?;
        v1::ChangeRingResponse { epoch: epoch.0 }
    }

    async fn finalize_upgrade(_: v1::FinalizeUpgradeRequest) -> v1::FinalizeUpgradeResponse {
        v1::FinalizeUpgradeResponse { protocol_version: node.finalize_upgrade().await?.0 }
    }

    async fn create_join_token(asked: v1::CreateJoinTokenRequest) -> v1::CreateJoinTokenResponse {
        let token = node.create_join_token(asked.nodes, origin.caller.as_deref()).await?;
        v1::CreateJoinTokenResponse { token: token.to_string() }
    }

    async fn renew_authority(_: v1::RenewAuthorityRequest) -> v1::RenewAuthorityResponse {
        node.renew_authority().await?;
        v1::RenewAuthorityResponse {}
    }

    async fn transfers(_: v1::TransfersRequest) -> v1::TransfersResponse {
        v1::TransfersResponse::from(node.transfers()?)
    }

    async fn repair(asked: v1::RepairRequest) -> v1::RepairResponse {
        v1::RepairResponse::from(match asked.run {
            Some(run) => node.repair_progress(run)?,
            None => node.repair(asked.keyspace.as_deref(), asked.partition)?,
        })
    }

    async fn list_keyspaces(_: v1::ListKeyspacesRequest) -> v1::ListKeyspacesResponse {
        let state = node.known_system()?;
        let mut keyspaces: Vec<v1::Keyspace> = state.keyspaces().map(Into::into).collect();
        keyspaces.sort_by(|one, other| one.name.cmp(&other.name));
        v1::ListKeyspacesResponse { keyspaces }
    }

    async fn create_keyspace(asked: v1::CreateKeyspaceRequest) -> v1::KeyspaceResponse {
        let limits = limits(asked.limit_operations_per_second, asked.limit_bytes_per_second);
        let mode = mode_named(&asked.mode)?;
        let merge = merge_named(&asked.merge)?;
        let replication =
            Some(replication(asked.replication_factor, asked.read_quorum, asked.write_quorum));
        let name = asked.name;
        let command = SystemCommand::CreateKeyspace { name, mode, merge, replication, limits };
        let seen = |reply: &_, state: &_| keyspace(reply, state).map(Into::into);
        let keyspace = Some(node.decide_here(command, origin.timeout, seen).await?);
        v1::KeyspaceResponse { keyspace }
    }

    async fn alter_keyspace(asked: v1::AlterKeyspaceRequest) -> v1::KeyspaceResponse {
        let replication =
            replication(asked.replication_factor, asked.read_quorum, asked.write_quorum);
        let limits = limits(asked.limit_operations_per_second, asked.limit_bytes_per_second);
        if replication == ReplicationAsked::default() && limits == LimitsAsked::default() {
            let problem = "nothing is to be changed; give n, r, w or a limit";
            return Err(codec::invalid("replication_factor", problem).into());
        }
        check_admin_of(node, &asked.name, &origin)?;
        let command = SystemCommand::AlterKeyspace { name: asked.name, replication, limits };
        let altered = |keyspace: &&Keyspace| {
            holds(keyspace.replication, replication)
                && limits.over(keyspace.limits) == keyspace.limits
        };
        let seen = |reply: &_, state: &_| keyspace(reply, state).filter(altered).map(Into::into);
        let keyspace = Some(node.decide_here(command, origin.timeout, seen).await?);
        v1::KeyspaceResponse { keyspace }
    }

    async fn drop_keyspace(asked: v1::DropKeyspaceRequest) -> v1::DropKeyspaceResponse {
        let gone = |reply: &SystemReply, state: &SystemState| match reply {
            SystemReply::Dropped { keyspace } => state.is_dropped(*keyspace).then_some(()),
            _ => None,
        };
        check_admin_of(node, &asked.name, &origin)?;
        let command = SystemCommand::DropKeyspace { name: asked.name };
        node.decide_here(command, origin.timeout, gone).await?;
        v1::DropKeyspaceResponse {}
    }

    async fn groups(asked: v1::GroupsRequest) -> v1::GroupsResponse {
        let asked = asked.group.map(group_id).transpose()?;
        let is_asked = |status: &GroupStatus| asked.is_none_or(|asked| status.group == asked);
        let groups = node.groups().await.into_iter().filter(is_asked);
        v1::GroupsResponse { groups: groups.map(Into::into).collect() }
    }

    async fn transfer_leader(asked: v1::TransferLeaderRequest) -> v1::TransferLeaderResponse {
        let group = group_id(asked.group)?;
        if asked.node.is_empty() {
            return Err(codec::invalid("node", "is empty; name a member, or give its id").into());
        }
        node.transfer_leader(group, node.member_named(&asked.node)?).await?;
        v1::TransferLeaderResponse {}
    }

    async fn drain_node(asked: v1::DrainNodeRequest) -> v1::Drained {
        node.attached()?;
        if asked.resume {
            node.resume();
            v1::Drained::default()
        } else {
            v1::Drained::from(node.drain().await)
        }
    }

    async fn recover_groups(asked: v1::RecoverGroupsRequest) -> v1::RecoverGroupsResponse {
        let groups = asked.groups.into_iter().map(group_id);
        node.recover_groups(&groups.collect::<Result<BTreeSet<GroupId>>>()?).await?;
        v1::RecoverGroupsResponse {}
    }

    async fn run_backup(asked: v1::BackupRequest) -> BoxStream<v1::BackupProgress> {
        follow(Arc::clone(node), asked)
    }

    async fn list_backups(asked: v1::ListBackupsRequest) -> v1::ListBackupsResponse {
        let backups = node.list_backups(&asked.place).await?;
        v1::ListBackupsResponse { backups: backups.into_values().collect() }
    }

    async fn delete_backup(asked: v1::DeleteBackupRequest) -> v1::DeleteBackupResponse {
        node.delete_backup(&asked.place, &asked.name).await?;
        v1::DeleteBackupResponse {}
    }

    async fn schedule_backups(asked: v1::ScheduleBackupsRequest) -> v1::ScheduleBackupsResponse {
        if let Some(sent) = asked.schedule {
            let schedule = same_fields!(Schedule, sent => every_ms keep full_every,
                keyspaces: sent.keyspaces.into_iter().collect(), made_ms: None, error: None);
            node.schedule_backups(sent.destination, Some(schedule).filter(|_| !asked.drop)).await?;
        }
        let told = |(destination, it): (&String, &Schedule)| {
            same_fields!(v1::BackupSchedule, it => every_ms keep full_every made_ms,
                destination: destination.clone(),
                keyspaces: it.keyspaces.iter().cloned().collect(),
                error: it.error.clone().unwrap_or_default())
        };
        let schedules = node.known_system()?.backups().schedules.iter().map(told).collect();
        v1::ScheduleBackupsResponse { schedules }
    }

    async fn log_in(asked: v1::LogInRequest) -> v1::NewToken {
        v1::NewToken::from(node.log_in(&asked.code).await?)
    }

    async fn who_am_i(_: v1::WhoAmIRequest) -> v1::User {
        let name = node.permit(origin.caller.as_deref(), Demand::Known)?.unwrap_or_default();
        users::user(&*node.known_system()?, &name)
    }

    async fn list_users(_: v1::ListUsersRequest) -> v1::ListUsersResponse {
        v1::ListUsersResponse { users: users::users(&*node.known_system()?) }
    }

    async fn change_user(asked: v1::ChangeUserRequest) -> v1::User {
        let v1::ChangeUserRequest { name, create, grant, revoke } = asked;
        let grant = grant.into_iter().collect();
        let revoke = revoke.into_iter().collect();
        let command = AccessCommand::ChangeUser { name: name.clone(), create, grant, revoke };
        node.change_access(command).await?;
        users::user(&*node.known_system()?, &name)
    }

    async fn drop_user(asked: v1::DropUserRequest) -> v1::DropUserResponse {
        node.change_access(AccessCommand::DropUser { name: asked.name }).await?;
        v1::DropUserResponse {}
    }

    async fn list_roles(_: v1::ListRolesRequest) -> v1::ListRolesResponse {
        v1::ListRolesResponse { roles: users::roles(&*node.known_system()?) }
    }

    async fn change_role(asked: v1::ChangeRoleRequest) -> v1::Role {
        let v1::ChangeRoleRequest { name, create, grant, revoke } = asked;
        let grant = users::grants(node, grant)?;
        let revoke = users::grants(node, revoke)?;
        let command = AccessCommand::ChangeRole { name: name.clone(), create, grant, revoke };
        node.change_access(command).await?;
        let mut roles = users::roles(&*node.known_system()?).into_iter();
        roles.find(|role| role.name == name).unwrap_or_default()
    }

    async fn drop_role(asked: v1::DropRoleRequest) -> v1::DropRoleResponse {
        node.change_access(AccessCommand::DropRole { name: asked.name }).await?;
        v1::DropRoleResponse {}
    }

    async fn list_tokens(_: v1::ListTokensRequest) -> v1::ListTokensResponse {
        v1::ListTokensResponse { tokens: users::tokens(&*node.known_system()?) }
    }

    async fn create_token(asked: v1::CreateTokenRequest) -> v1::NewToken {
        let v1::CreateTokenRequest { user, lifetime_ms, login } = asked;
        v1::NewToken::from(node.create_token(user, lifetime_ms, login).await?)
    }

    async fn drop_token(asked: v1::DropTokenRequest) -> v1::DropTokenResponse {
        // Users may end their own token, and learn nothing of others.
        let own = origin.caller.as_ref().and_then(|caller| caller.token);
        let hash = match own.filter(|own| own.to_string() == asked.id) {
            Some(own) => own,
            None => {
                node.permit(origin.caller.as_deref(), Demand::Cluster(Right::Admin))?;
                node.token_named(&asked.id)?
            }
        };
        node.change_access(AccessCommand::DropToken { hash }).await?;
        v1::DropTokenResponse {}
    }

    async fn deny(asked: v1::DenyRequest) -> v1::DenyResponse {
        node.deny(&asked.kind, &asked.name, asked.allow).await?;
        v1::DenyResponse { node: node.facts().name }
    }

    async fn enforce_rights(_: v1::EnforceRightsRequest) -> v1::EnforceRightsResponse {
        node.enforce_rights().await?;
        v1::EnforceRightsResponse {}
    }
}

/// How often it is told how far the work at a backup is.
const BACKUP_INTERVAL: Duration = Duration::from_secs(1);

/// Works at a backup, and tells how far it is. The work is given up when nobody listens any more.
fn follow(node: Arc<Node>, asked: v1::BackupRequest) -> BoxStream<v1::BackupProgress> {
    let told = Arc::new(Mutex::new(v1::BackupProgress::default()));
    let telling = Arc::clone(&told);
    let work = Box::pin(async move { node.run_backup(&asked, &telling).await });
    // The first message is for its name, which whoever loses this node has to give.
    let begun = (Some(work), told, Duration::ZERO);
    let messages = stream::unfold(begun, |(work, told, rest)| async move {
        let mut work = work?;
        let ended = tokio::select! { biased;
            ended = &mut work => Some(ended),
            () = tokio::time::sleep(rest) => None,
        };
        let progress = told.lock().clone();
        Some(match ended {
            None => (Ok(progress), (Some(work), told, BACKUP_INTERVAL)),
            Some(ended) => {
                let last = ended.map(|()| v1::BackupProgress { done: true, ..progress });
                (last.map_err(Status::from), (None, told, BACKUP_INTERVAL))
            }
        })
    });
    Box::pin(messages)
}

/// Refuses callers that may not change a keyspace. Those who may change none do not learn whether
/// there is such a keyspace.
fn check_admin_of(node: &Node, keyspace: &str, origin: &Origin) -> Result<()> {
    let state = node.known_system()?;
    let known = state.keyspace_named(keyspace).map(|known| Demand::Keyspace(known.id));
    node.permit(origin.caller.as_deref(), known.unwrap_or(Demand::Cluster(Right::Admin)))?;
    Ok(())
}

fn keyspace<'a>(reply: &SystemReply, state: &'a SystemState) -> Option<&'a Keyspace> {
    match reply {
        SystemReply::Created { keyspace } | SystemReply::Altered { keyspace } => {
            state.keyspace(*keyspace)
        }
        _ => None,
    }
}

fn mode_named(name: &str) -> Result<Mode> {
    let found = Mode::named(name).or(name.is_empty().then_some(Mode::Quorum));
    found.ok_or_else(|| {
        let problem = format!("{name:?} is not a mode; use \"quorum\" or \"strong\"");
        codec::invalid("mode", problem)
    })
}

fn merge_named(name: &str) -> Result<Merge> {
    let found = Merge::ALL.into_iter().find(|merge| merge.name() == name);
    found.or(name.is_empty().then_some(Merge::Lww)).ok_or_else(|| {
        let right = Merge::ALL.map(|merge| format!("{:?}", merge.name())).join(", ");
        let problem = format!("{name:?} is not a way of merging; use one of {right}");
        codec::invalid("merge", problem)
    })
}

/// N, R and W as asked for; 0 asks for nothing.
fn replication(n: u32, r: u32, w: u32) -> ReplicationAsked {
    let asked = |number: u32| Some(number).filter(|number| *number > 0);
    ReplicationAsked { factor: asked(n), read_quorum: asked(r), write_quorum: asked(w) }
}

/// Limits as asked for; 0 lifts one.
fn limits(operations_per_second: Option<u64>, bytes_per_second: Option<u64>) -> LimitsAsked {
    LimitsAsked { operations_per_second, bytes_per_second }
}

fn holds(held: Replication, asked: ReplicationAsked) -> bool {
    let same = |asked: Option<u32>, held: u32| asked.is_none_or(|asked| asked == held);
    same(asked.factor, held.factor)
        && same(asked.read_quorum, held.read_quorum)
        && same(asked.write_quorum, held.write_quorum)
}

impl From<&Keyspace> for v1::Keyspace {
    fn from(keyspace: &Keyspace) -> Self {
        v1::Keyspace {
            name: keyspace.name.clone(),
            id: keyspace.id.number(),
            mode: keyspace.mode.name().to_owned(),
            replication_factor: keyspace.replication.factor,
            read_quorum: keyspace.replication.read_quorum,
            write_quorum: keyspace.replication.write_quorum,
            weak: keyspace.is_weak(),
            limit_operations_per_second: keyspace.limits.operations_per_second,
            limit_bytes_per_second: keyspace.limits.bytes_per_second,
            merge: keyspace.id.merge().name().to_owned(),
        }
    }
}

impl From<SettingView> for v1::Setting {
    fn from(setting: SettingView) -> Self {
        same_fields!(v1::Setting, setting => name value origin start_value can_change,
            source: setting.source.name().told())
    }
}

fn group_id(number: u32) -> Result<GroupId> {
    let wrong = |_| {
        let right = format!("use a partition's number, or {} for the system group", u16::MAX);
        codec::invalid("group", format!("{number} is not a group; {right}"))
    };
    u16::try_from(number).map(GroupId).map_err(wrong)
}

impl From<GroupStatus> for v1::Group {
    fn from(status: GroupStatus) -> Self {
        let replica = |&(id, node, voter): &(ReplicaId, Option<NodeId>, bool)| {
            let matched = status.matched.get(&id).copied().told();
            v1::GroupReplica { replica: id.0, node_id: node.told(), voter, matched }
        };
        same_fields!(v1::Group, status =>
            group replica role term leader commit applied waiting installing last_term has_majority
            replicas_decided,
            first_index: status.log.0.told(),
            last_index: status.log.1.told(),
            replicas: status.replicas.iter().map(replica).collect(),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::protocol::raft::Role;
    use crate::protocol::system::keyspace::Marker;
    use crate::protocol::system::settings::KeyspaceLimits;
    use crate::types::{KeyspaceId, LogIndex, Term};

    #[test]
    fn every_field_of_a_keyspace_arrives() {
        let replication = Replication { factor: 5, read_quorum: 1, write_quorum: 3 };
        let sent = v1::Keyspace::from(&Keyspace {
            id: KeyspaceId::numbered(7, Merge::Siblings),
            name: "orders".to_owned(),
            mode: Mode::Quorum,
            replication,
            before: None,
            created: Marker { index: LogIndex(1), request_id: 2 },
            dropped: None,
            altered_by: Vec::new(),
            limits: KeyspaceLimits { operations_per_second: Some(9), bytes_per_second: Some(10) },
        });
        let expected = v1::Keyspace {
            name: "orders".to_owned(),
            id: 7,
            mode: "quorum".to_owned(),
            replication_factor: 5,
            read_quorum: 1,
            write_quorum: 3,
            weak: true,
            limit_operations_per_second: Some(9),
            limit_bytes_per_second: Some(10),
            merge: "siblings".to_owned(),
        };
        assert_eq!(sent, expected);
    }

    #[test]
    fn a_mode_that_does_not_exist_is_named_with_those_that_do() {
        assert_eq!((mode_named(""), mode_named("strong")), (Ok(Mode::Quorum), Ok(Mode::Strong)));
        let refused = mode_named("Strong").expect_err("no such mode").to_string();
        assert_eq!(refused, "mode: \"Strong\" is not a mode; use \"quorum\" or \"strong\"");
    }

    #[test]
    fn a_way_of_merging_that_does_not_exist_is_named_with_those_that_do() {
        let lww = Ok(Merge::Lww);
        let siblings = Ok(Merge::Siblings);
        assert_eq!((merge_named(""), merge_named("siblings")), (lww, siblings));
        let refused = merge_named("newest").expect_err("no such way").to_string();
        assert!(
            refused.ends_with("use one of \"lww\", \"siblings\", \"counter\", \"set\""),
            "{refused}"
        );
    }

    #[test]
    fn zero_asks_for_nothing() {
        let held = Replication { factor: 3, read_quorum: 2, write_quorum: 2 };
        assert_eq!(replication(0, 0, 0), ReplicationAsked::default());
        assert!(holds(held, replication(0, 0, 0)) && holds(held, replication(3, 2, 0)));
        assert!(!holds(held, replication(0, 1, 0)) && !holds(held, replication(5, 2, 2)));
        assert!(!holds(held, replication(3, 2, 3)));
    }

    fn status() -> GroupStatus {
        GroupStatus {
            group: GroupId(1),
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
            replicas_decided: true,
            matched: [(ReplicaId(8), LogIndex(9))].into(),
            waiting: 11,
            installing: true,
        }
    }

    #[test]
    fn every_field_of_a_group_arrives() {
        let node_id = "000000000000000a".to_owned();
        let replicas = vec![
            v1::GroupReplica { replica: 2, node_id: node_id.clone(), voter: true, matched: None },
            v1::GroupReplica { replica: 8, node_id: String::new(), voter: false, matched: Some(9) },
        ];
        let expected = v1::Group {
            group: 1,
            replica: 2,
            role: "leader".to_owned(),
            term: 3,
            leader: node_id,
            commit: 4,
            applied: 5,
            first_index: 6,
            last_index: 7,
            replicas,
            waiting: 11,
            installing: true,
            last_term: 10,
            has_majority: true,
            replicas_decided: true,
        };
        assert_eq!(v1::Group::from(status()), expected);
    }

    #[test]
    fn only_numbers_of_sixteen_bits_are_groups() {
        assert_eq!(group_id(65_535), Ok(GroupId::SYSTEM));
        let refused = group_id(65_536).expect_err("too large").to_string();
        assert!(refused.starts_with("group: 65536 is not a group"), "{refused}");
    }

    #[test]
    fn roles_have_the_names_of_the_interface() {
        let roles = [Role::Leader, Role::Follower, Role::Candidate, Role::PreCandidate];
        let names = ["leader", "follower", "candidate", "pre-candidate"];
        assert_eq!(roles.map(Role::name), names);
    }
}
