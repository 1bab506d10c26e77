//! Read-only administration endpoints: events, keyspaces, backups and the caller's identity.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use coterie_core::cluster::access::{Permission, RequiredAccess};
use coterie_node::service::Node;
use coterie_proto::v1;
use serde::Serialize;
use utoipa::ToSchema;

use crate::codec::invalid;
use crate::http::openapi::errors::RequestErrors;
use crate::http::openapi::proto;
use crate::http::reply::HttpResult;
use crate::http::uri;
use crate::{admin, auth};

/// A header that a browser sends to another origin only with that origin's consent (CORS), which
/// Coterie never gives. Its presence proves that no foreign web page caused the request.
const REQUESTED_WITH_HEADER: &str = "x-requested-with";

/// Returns the recent events of the cluster, newest first.
#[utoipa::path(
    get, path = "/v1/admin/events", tag = "monitoring",
    responses(
        (status = 200, description = "The events.", body = proto::EventsResponse),
    ),
)]
pub(super) async fn list_events(State(node): State<Arc<Node>>) -> Json<v1::EventsResponse> {
    Json(node.reports.cluster_events().await)
}

/// Returns the keyspaces, sorted by name. The overview lists those in the trash.
#[utoipa::path(
    get, path = "/v1/admin/keyspaces", tag = "administration",
    responses(
        RequestErrors,
        (status = 200, description = "The keyspaces.", body = proto::ListKeyspacesResponse),
    ),
)]
pub(super) async fn list_keyspaces(
    State(node): State<Arc<Node>>,
) -> HttpResult<Json<v1::ListKeyspacesResponse>> {
    Ok(Json(admin::list_keyspaces(&node)?))
}

/// Returns the backup schedules.
#[utoipa::path(
    get, path = "/v1/admin/backup-schedules", tag = "administration",
    responses(
        RequestErrors,
        (status = 200, description = "The schedules.", body = proto::ScheduleBackupsResponse),
    ),
)]
pub(super) async fn list_backup_schedules(
    State(node): State<Arc<Node>>,
) -> HttpResult<Json<v1::ScheduleBackupsResponse>> {
    Ok(Json(admin::list_backup_schedules(&node)?))
}

/// Returns the backups at a destination, sorted by name.
#[utoipa::path(
    get, path = "/v1/admin/backups", tag = "administration",
    params(
        ("destination" = String, Query, description = "A directory or a bucket URL."),
        ("X-Requested-With" = String, Header, description = "Any value. Prevents cross-site requests."),
    ),
    responses(
        RequestErrors,
        (status = 200, description = "The backups.", body = proto::ListBackupsResponse),
    ),
)]
pub(super) async fn list_backups(
    State(node): State<Arc<Node>>,
    request: Request,
) -> HttpResult<Json<v1::ListBackupsResponse>> {
    // Unlike other GET requests, this one makes the nodes access a location that the caller
    // chooses. An image tag on a foreign web page must not be able to cause that.
    if !request.headers().contains_key(REQUESTED_WITH_HEADER) {
        let problem = "required; send this header with any value, to show that the request does \
                       not come from another site's web page";
        return Err(invalid(REQUESTED_WITH_HEADER, problem).into());
    }
    let destination = uri::parse_single_param(request.uri(), "destination")?
        .ok_or_else(|| invalid("destination", "required; use a directory or a bucket URL"))?;
    let backups = node.backups.check_backups(&destination).await?;
    Ok(Json(v1::ListBackupsResponse { backups: backups.into_values().collect() }))
}

/// The caller's identity and permissions.
#[derive(Serialize, ToSchema)]
pub(super) struct Identity {
    /// The user name. Empty if authentication is disabled, or if the caller is a node.
    name: String,
    /// The user's roles.
    roles: Vec<String>,
    /// The grants of all these roles.
    #[schema(value_type = Vec<proto::Grant>)]
    grants: Vec<v1::Grant>,
    /// Whether the caller may view the cluster's status and events.
    may_observe: bool,
    /// Whether the caller has the cluster-wide admin permission.
    may_administer: bool,
}

/// Returns the caller's identity and permissions.
#[utoipa::path(
    get, path = "/v1/admin/whoami", tag = "administration",
    responses(
        RequestErrors,
        (status = 200, description = "The caller's identity.", body = Identity),
    ),
)]
pub(super) async fn who_am_i(
    State(node): State<Arc<Node>>,
    request: Request,
) -> HttpResult<Json<Identity>> {
    let caller = auth::caller_from_extensions(request.extensions());
    let authorize = |required| node.access.authorize(caller.as_deref(), required);
    let name = authorize(RequiredAccess::Authenticated)?.unwrap_or_default();
    let mut identity = Identity {
        name,
        roles: Vec::new(),
        grants: Vec::new(),
        may_observe: authorize(RequiredAccess::Cluster(Permission::Observe)).is_ok(),
        may_administer: authorize(RequiredAccess::Cluster(Permission::Admin)).is_ok(),
    };
    // A node that has not joined a cluster has no users.
    if let Some(state) = node.cluster.system_state() {
        identity.roles = admin::users::user_to_proto(&state, &identity.name).roles;
        let roles = admin::users::roles_to_proto(&state).into_iter();
        let held = roles.filter(|role| identity.roles.contains(&role.name));
        identity.grants = held.flat_map(|role| role.grants).collect();
    }
    Ok(Json(identity))
}
