//! The HTTP API: keys under `/kv/` and `/v1/kv/{keyspace}/`, reports under `/v1/admin/`, and the
//! probes and metrics at their conventional paths.
//!
//! Every error response is a JSON object with the fields `error` (the message) and `code`. If the
//! request could have reached replicas, the object also has the field `outcome`, which states
//! whether the request took effect. Parsing is strict: unknown parameters and malformed
//! percent-escapes are rejected.
//!
//! To add a route, add it to [`routes`], give its handler a `#[utoipa::path]` attribute, and list
//! the handler in [`Annotations`]. The `openapi` module builds the API's document from these.

mod admin;
mod body;
mod condition;
pub(crate) mod counters;
mod elements;
#[cfg(feature = "testing")]
pub(crate) mod fuzzing;
mod keyspace;
mod kv;
mod openapi;
mod operations;
mod page;
mod record;
mod rejections;
mod reply;
mod uri;
mod watch;

use std::sync::{Arc, LazyLock};

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodRouter, any, get};
use axum::{Json, Router};
use coterie_core::cluster::access::{Permission, RequiredAccess};
use coterie_core::kv::RequestOptions;
use coterie_net::bodies::is_grpc;
use coterie_node::service::Node;
use coterie_node::telemetry::to_prometheus_text;
use coterie_proto::v1::{NodeReport, OwnersResponse, Quorums, Serving};
use serde::Serialize;
use serde_json::Value;
use tonic::Status;
use utoipa::{OpenApi, ToSchema};

use self::openapi::errors::RequestErrors;
use self::openapi::proto;
use self::openapi::schemas::schema_union;
pub(crate) use self::rejections::describe_rejected_request;
use self::reply::HttpResult;
pub(crate) use self::reply::{ErrorCode, HttpError};
use crate::codec::{self, RequestOrigin, ToProto};
use crate::{auth, inspect};

/// The handlers that make up the OpenAPI document.
#[derive(OpenApi)]
#[openapi(
    paths(
        kv::handle_get,
        kv::handle_put,
        kv::handle_delete,
        kv::handle_post,
        keyspace::list_keys,
        keyspace::run_transaction,
        keyspace::delete_range,
        handle_liveness_probe,
        handle_readiness_probe,
        handle_node_status,
        handle_cluster_overview,
        handle_stop_check,
        handle_ring_request,
        handle_inspect_request,
        handle_transfers_request,
        handle_metrics_scrape,
        admin::list_events,
        admin::list_keyspaces,
        admin::list_backups,
        admin::list_backup_schedules,
        admin::who_am_i,
        page::serve_index,
        page::serve_file,
        serve_api_summary,
        serve_openapi_document,
    ),
    components(schemas(HttpError)),
    tags(
        (name = "keys", description = "Keys"),
        (name = "keyspaces", description = "Ranges, transactions and batches"),
        (name = "monitoring", description = "Monitoring"),
        (name = "administration", description = "Administration"),
        (name = "console", description = "Web console"),
        (name = "documentation", description = "Documentation"),
    )
)]
struct Annotations;

/// Builds the OpenAPI 3.1 document of the HTTP API, which a node serves at `/openapi.json`.
pub fn openapi_document() -> Value {
    openapi::build_document(&Annotations::openapi())
}

/// Returns each path pattern with its handlers.
fn routes() -> Vec<(&'static str, MethodRouter<Arc<Node>>)> {
    vec![
        ("/kv", any(kv::handle_key_request)),
        ("/kv/", any(kv::handle_key_request)),
        ("/kv/{*key}", any(kv::handle_key_request)),
        ("/v1/kv/{keyspace}", any(keyspace::handle_keyspace_request)),
        ("/v1/kv/{keyspace}/", any(kv::handle_key_request)),
        ("/v1/kv/{keyspace}/{*key}", any(kv::handle_key_request)),
        ("/", get(serve_api_summary)),
        ("/openapi.json", get(serve_openapi_document)),
        ("/healthz", get(handle_liveness_probe)),
        ("/readyz", get(handle_readiness_probe)),
        ("/v1/admin/status", get(handle_node_status)),
        ("/v1/admin/overview", get(handle_cluster_overview)),
        ("/v1/admin/stop-check", get(handle_stop_check)),
        ("/ui", get(page::serve_index)),
        ("/ui/", get(page::serve_index)),
        ("/ui/{file}", get(page::serve_file)),
        ("/v1/admin/events", get(admin::list_events)),
        ("/v1/admin/keyspaces", get(admin::list_keyspaces)),
        ("/v1/admin/backups", get(admin::list_backups)),
        ("/v1/admin/backup-schedules", get(admin::list_backup_schedules)),
        ("/v1/admin/whoami", get(admin::who_am_i)),
        ("/v1/admin/ring", get(handle_ring_request)),
        ("/v1/admin/inspect", get(handle_inspect_request)),
        ("/v1/admin/transfers", get(handle_transfers_request)),
        ("/metrics", get(handle_metrics_scrape)),
        ("/coterie.cluster.v1.Peer/{*method}", any(reject_peer_rpc)),
    ]
}

/// Returns the path patterns of all HTTP routes, which an axum router cannot list.
#[cfg(feature = "testing")]
pub fn http_routes() -> impl Iterator<Item = &'static str> {
    routes().into_iter().map(|(path, _)| path)
}

/// Builds the router for the HTTP data API and the monitoring endpoints.
pub(crate) fn router(node: Arc<Node>) -> Router {
    routes()
        .into_iter()
        .fold(Router::new(), |router, (path, handlers)| router.route(path, handlers))
        .method_not_allowed_fallback(reject_non_get_method)
        .fallback(reject_unknown_path)
        .with_state(node)
}

/// Returns whether `path` belongs to the data API, as opposed to a monitoring endpoint.
pub(crate) fn is_data_path(path: &str) -> bool {
    path == "/kv" || path.starts_with("/kv/") || path.starts_with("/v1/kv/")
}

async fn reject_non_get_method(method: Method) -> Response {
    reply::method_not_allowed_response(&method, "GET, HEAD")
}

/// Handles a peer RPC that arrives on the client port, which happens when a joining node is given a
/// client address as its seed. Responds with an error that names this node's peer address.
async fn reject_peer_rpc(State(node): State<Arc<Node>>) -> Response {
    let peer_address = node.cluster.initial_gossip_metadata().peer_address;
    Status::unimplemented(format!(
        "this is the client port; to join the cluster, use the peer address {peer_address}"
    ))
    .into_http()
}

/// Responds to a request for an unknown path with 404, or with `UNIMPLEMENTED` for a gRPC client.
async fn reject_unknown_path(request: Request) -> Response {
    let path = request.uri().path();
    if is_grpc(request.headers()) {
        let status = Status::unimplemented(format!("unknown gRPC service or method: {path}"));
        return status.into_http::<Body>();
    }
    let message = format!("unknown path {path}; GET / lists the available paths");
    HttpError::new(StatusCode::NOT_FOUND, "unknown_path", message).into_response()
}

/// Lists the paths of this API.
#[utoipa::path(
    get, path = "/", operation_id = "get_summary", tag = "documentation",
    responses(
        (status = 200, description = "A summary of the API.", body = String),
    ),
)]
async fn serve_api_summary() -> &'static str {
    static SUMMARY: LazyLock<String> =
        LazyLock::new(|| openapi::format_summary(&openapi_document()));
    &SUMMARY
}

/// Returns the OpenAPI document of this API.
#[utoipa::path(
    get, path = "/openapi.json", operation_id = "get_openapi", tag = "documentation",
    responses(
        (status = 200, description = "The document.", content_type = "application/json"),
    ),
)]
async fn serve_openapi_document() -> Response {
    static DOCUMENT: LazyLock<String> = LazyLock::new(|| openapi_document().to_string());
    ([(header::CONTENT_TYPE, "application/json")], DOCUMENT.as_str()).into_response()
}

/// Returns 200 unless the node's storage has failed.
#[utoipa::path(
    get, path = "/healthz", operation_id = "get_liveness", tag = "monitoring",
    responses(
        (status = 200, description = "The text `ok`.", body = String),
        (status = 503, description = "The node is about to restart itself.", body = String),
    ),
)]
async fn handle_liveness_probe(State(node): State<Arc<Node>>) -> (StatusCode, &'static str) {
    match node.local.has_failed() {
        true => (StatusCode::SERVICE_UNAVAILABLE, "storage has failed\n"),
        false => (StatusCode::OK, "ok\n"),
    }
}

/// Media type of the OpenMetrics exposition format.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Media type of the older Prometheus text format, which browsers can display.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Whether a node serves requests.
#[derive(Serialize, ToSchema)]
struct Readiness {
    /// Whether the probe succeeded.
    ready: bool,
    /// Why the probe failed. If it succeeded, a problem that does not prevent the node from serving,
    /// or an empty string.
    reason: String,
    /// The availability of the partitions, if the request has `quorum=true`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<proto::Quorums>)]
    quorums: Option<Quorums>,
}

/// Returns 200 if the node is serving requests, and otherwise 503.
///
/// This is the probe for load balancers. With `quorum=true`, it also fails if any partition lacks a
/// quorum, which is useful for monitoring the whole cluster. Callers without the `observe`
/// permission get only the status code.
#[utoipa::path(
    get, path = "/readyz", operation_id = "get_readiness", tag = "monitoring",
    params(
        ("quorum" = Option<bool>, Query, description = "Also check the quorum of every partition."),
    ),
    responses(
        (status = 200, description = "The node is ready.", body = Readiness),
        (status = 400, description = "Codes: `invalid_argument`.", body = HttpError),
        (status = 503, description = "The node is not ready.", body = Readiness),
    ),
)]
async fn handle_readiness_probe(State(node): State<Arc<Node>>, request: Request) -> HttpResult {
    let quorums = if uri::is_quorum_check_requested(request.uri())? {
        node.reports.partition_availability()
    } else {
        None
    };
    let caller = auth::caller_from_extensions(request.extensions());
    let may_observe = node
        .access
        .authorize(caller.as_deref(), RequiredAccess::Cluster(Permission::Observe))
        .is_ok();
    let response = readiness_response(node.cluster.readiness(), quorums);
    Ok(if may_observe { response } else { response.status().into_response() })
}

fn readiness_response(serving: Serving, quorums: Option<Quorums>) -> Response {
    let missing_quorums = quorums.as_ref().filter(|quorums| !quorums.is_fully_available());
    let Serving { ready, reason } = match missing_quorums {
        Some(missing_quorums) if serving.ready => {
            Serving { ready: false, reason: missing_quorums.to_string() }
        }
        _ => serving,
    };
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(Readiness { ready, reason, quorums })).into_response()
}

/// Returns the node's status, limited to what the caller may see.
#[utoipa::path(
    get, path = "/v1/admin/status", operation_id = "get_status", tag = "monitoring",
    responses(
        (status = 200, description = "The status.", body = proto::NodeReport),
    ),
)]
async fn handle_node_status(State(node): State<Arc<Node>>, request: Request) -> Json<NodeReport> {
    let caller = auth::caller_from_extensions(request.extensions());
    Json(node.reports.status_for_caller(caller.as_deref()))
}

/// Returns the cluster overview, including recent load history.
#[utoipa::path(
    get, path = "/v1/admin/overview", operation_id = "get_overview", tag = "monitoring",
    params(
        ("node" = Option<String>, Query,
            description = "The ID of a member whose own load history and peers to include."),
        ("keyspace" = Option<String>, Query,
            description = "The name of a keyspace whose partitions and replicas to include."),
    ),
    responses(
        RequestErrors,
        (status = 200, description = "The overview.", body = proto::Overview),
    ),
)]
async fn handle_cluster_overview(State(node): State<Arc<Node>>, request: Request) -> HttpResult {
    let caller = auth::caller_from_extensions(request.extensions());
    let request = uri::parse_overview_query(request.uri())?;
    Ok(Json(node.reports.overview_for_caller(&request, caller.as_deref()).await).into_response())
}

/// Returns 200 if a node can be stopped without making any keyspace unavailable, and otherwise 409.
#[utoipa::path(
    get, path = "/v1/admin/stop-check", operation_id = "check_stop", tag = "monitoring",
    params(
        ("node" = Option<String>, Query,
            description = "The name or ID of the member. Defaults to the responding node."),
        ("allow_unavoidable" = Option<bool>, Query,
            description = "Accept the outages that would occur even if all other nodes were healthy."),
    ),
    responses(
        RequestErrors,
        (status = 200, description = "The stop is safe.", body = proto::StopCheck),
        (status = 409, description = "The stop is not safe.", body = proto::StopCheck),
    ),
)]
async fn handle_stop_check(State(node): State<Arc<Node>>, request: Request) -> HttpResult {
    let check_request = uri::parse_stop_check_query(request.uri())?;
    let check = node.reports.check_stop(&check_request).await?;
    let status = if check.safe { StatusCode::OK } else { StatusCode::CONFLICT };
    Ok((status, Json(check)).into_response())
}

schema_union!(
    RingOrOwners = proto::RingResponse | proto::OwnersResponse,
    "The ring, or the replicas of a key."
);

/// Returns all partitions of the ring, or the replicas of one key.
#[utoipa::path(
    get, path = "/v1/admin/ring", operation_id = "get_ring", tag = "monitoring",
    params(
        ("key" = Option<String>, Query, description = "The key.", example = "greeting"),
        ("keyspace" = Option<String>, Query, description = "The keyspace of the key."),
    ),
    responses(
        RequestErrors,
        (status = 200, description = "The ring, or with `key`, its replicas.", body = RingOrOwners),
    ),
)]
async fn handle_ring_request(State(node): State<Arc<Node>>, request: Request) -> HttpResult {
    let Some((key, options)) = uri::parse_ring_query(request.uri())? else {
        return Ok(Json(node.reports.ring_view()).into_response());
    };
    let options =
        RequestOptions { caller: auth::caller_from_extensions(request.extensions()), ..options };
    let key = codec::parse_key_fields("", &key)?;
    let owners: OwnersResponse =
        node.inspection.owners_in_keyspace(&key, options).await?.to_proto();
    Ok(Json(owners).into_response())
}

/// Describes each replica's copy of a key.
///
/// The caller must be allowed to read the key.
#[utoipa::path(
    get, path = "/v1/admin/inspect", operation_id = "inspect_key", tag = "monitoring",
    params(
        ("key" = String, Query, description = "The key.", example = "greeting"),
        ("keyspace" = Option<String>, Query, description = "The keyspace of the key."),
    ),
    responses(
        RequestErrors,
        (status = 200, description = "The copies.", body = proto::InspectResponse),
    ),
)]
async fn handle_inspect_request(State(node): State<Arc<Node>>, request: Request) -> HttpResult {
    let inspect_request = uri::parse_inspect_query(request.uri())?;
    let caller = auth::caller_from_extensions(request.extensions());
    let origin = RequestOrigin { caller, ..RequestOrigin::default() };
    Ok(Json(inspect::inspect(&node, inspect_request, origin).await?).into_response())
}

/// Lists the partition transfers in progress.
#[utoipa::path(
    get, path = "/v1/admin/transfers", operation_id = "list_transfers", tag = "monitoring",
    responses(
        RequestErrors,
        (status = 200, description = "The transfers.", body = proto::TransfersResponse),
    ),
)]
async fn handle_transfers_request(State(node): State<Arc<Node>>) -> HttpResult {
    Ok(Json(node.ring.transfer_progress()?).into_response())
}

/// Returns the metrics in the format that the scraper accepts.
#[utoipa::path(
    get, path = "/metrics", operation_id = "get_metrics", tag = "monitoring",
    responses(
        (status = 200, description = "The metrics.", content(
            ("text/plain"), ("application/openmetrics-text"),
        )),
    ),
)]
async fn handle_metrics_scrape(State(node): State<Arc<Node>>, headers: HeaderMap) -> Response {
    let format = metrics_content_type(&headers);
    let text = node.reports.metrics_text();
    let text = if format == OPEN_METRICS { text } else { to_prometheus_text(&text) };
    ([(header::CONTENT_TYPE, format)], text).into_response()
}

fn metrics_content_type(headers: &HeaderMap) -> &'static str {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let open_metrics = accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));
    if open_metrics { OPEN_METRICS } else { PROMETHEUS_TEXT }
}

#[cfg(test)]
mod tests;
