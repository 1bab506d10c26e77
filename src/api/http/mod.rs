//! The HTTP API: keys under `/kv/` and `/v1/{keyspace}/`, and the monitoring endpoints.
//!
//! Every error response is a JSON object with the fields `error` (the message) and `code`. If the
//! request could have reached replicas, the object also has the field `outcome`, which states
//! whether the request took effect. Parsing is strict: unknown parameters and malformed
//! percent-escapes are rejected.

mod body;
mod condition;
mod keyspace;
mod kv;
mod operations;
mod page;
mod reply;
mod uri;
mod watch;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{any, get};
use axum::{Json, Router};
use coterie_core::access::{Permission, RequiredAccess};
use coterie_core::kv::RequestOptions;
use coterie_net::bodies::is_grpc;
use coterie_node::service::Node;
use coterie_node::telemetry::to_prometheus_text;
use coterie_proto::v1::{NodeReport, Quorums, Serving};
use serde_json::json;
use tonic::Status;

pub(crate) use self::reply::HttpError;
use crate::codec::{self, RequestOrigin};
use crate::{auth, inspect};

/// The response to `GET /`: a summary of the API.
const API_SUMMARY: &str = include_str!("index.txt");

/// Builds the router for the HTTP data API and the monitoring endpoints.
pub(crate) fn router(node: Arc<Node>) -> Router {
    Router::new()
        .route("/kv", any(kv::handle_key_request))
        .route("/kv/", any(kv::handle_key_request))
        .route("/kv/{*key}", any(kv::handle_key_request))
        .route("/v1/{keyspace}", any(keyspace::handle_keyspace_request))
        .route("/v1/{keyspace}/", any(kv::handle_key_request))
        .route("/v1/{keyspace}/{*key}", any(kv::handle_key_request))
        .route("/", get(async || API_SUMMARY))
        // Liveness: returns 200 as long as the process is running.
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(handle_readiness_probe))
        .route("/status", get(handle_node_status))
        .route("/overview", get(handle_cluster_overview))
        .route("/ui", get(page::serve_index))
        .route("/ui/", get(page::serve_index))
        .route("/ui/page.css", get(page::serve_stylesheet))
        .route("/ui/page.js", get(page::serve_script))
        .route("/ring", get(handle_ring_request))
        .route("/inspect", get(handle_inspect_request))
        .route("/transfers", get(handle_transfers_request))
        .route("/metrics", get(handle_metrics_scrape))
        .route("/coterie.cluster.v1.Peer/{*method}", any(reject_peer_rpc))
        .method_not_allowed_fallback(reject_non_get_method)
        .fallback(reject_unknown_path)
        .with_state(node)
}

/// Returns whether `path` belongs to the data API, as opposed to a monitoring endpoint.
pub(crate) fn is_data_path(path: &str) -> bool {
    path == "/kv" || path.starts_with("/kv/") || path.starts_with("/v1/")
}

async fn reject_non_get_method(method: Method) -> Response {
    reply::method_not_allowed_response(&method, "GET, HEAD")
}

/// Handles a peer RPC that arrives on the client port, which happens when a joining node is given a
/// client address as its seed. Responds with an error that names this node's peer address.
async fn reject_peer_rpc(State(node): State<Arc<Node>>) -> Response {
    let peer_address = node.cluster().initial_gossip_metadata().peer_address;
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

/// Media type of the OpenMetrics exposition format.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// Media type of the older Prometheus text format, which browsers can display.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Readiness probe for load balancers. Responds with 200 if the node is serving requests, and
/// otherwise with 503 and the reason.
///
/// With `?quorum=true`, the probe also fails if any partition lacks a quorum, which is useful for
/// monitoring the whole cluster. Callers without the `observe` permission get only the status code.
pub(crate) async fn handle_readiness_probe(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Result<Response, HttpError> {
    let quorums = if uri::is_quorum_check_requested(request.uri())? {
        node.reports().partition_availability()
    } else {
        None
    };
    let caller = auth::caller_from_extensions(request.extensions());
    let may_observe = node
        .access()
        .authorize(caller.as_deref(), RequiredAccess::Cluster(Permission::Observe))
        .is_ok();
    let response = readiness_response(node.cluster().readiness(), quorums);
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
    let mut body = json!({ "ready": ready, "reason": reason });
    if let Some(quorums) = quorums {
        body["quorums"] = json!(quorums);
    }
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(body)).into_response()
}

/// Returns the node's status, limited to what the caller may see.
pub(crate) async fn handle_node_status(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Json<NodeReport> {
    Json(
        node.reports()
            .status_for_caller(auth::caller_from_extensions(request.extensions()).as_deref()),
    )
}

/// Returns the cluster overview, including recent load history.
async fn handle_cluster_overview(State(node): State<Arc<Node>>) -> Response {
    Json(node.reports().cluster_overview(true).await).into_response()
}

/// Handles `GET /ring`. Returns all partitions of the ring or, with `?key=` and an optional
/// `&keyspace=`, the replicas of one key.
pub(crate) async fn handle_ring_request(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Result<Response, HttpError> {
    let Some((key, options)) = uri::parse_ring_query(request.uri())? else {
        return Ok(Json(node.reports().ring_view()).into_response());
    };
    let options =
        RequestOptions { caller: auth::caller_from_extensions(request.extensions()), ..options };
    Ok(Json(node.inspection().owners_in_keyspace(&codec::parse_key(key)?, options).await?)
        .into_response())
}

/// Returns each replica's copy of the key given by `?key=` and an optional `&keyspace=`.
async fn handle_inspect_request(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Result<Response, HttpError> {
    let inspect_request = uri::parse_inspect_query(request.uri())?;
    let origin =
        RequestOrigin { caller: auth::caller_from_extensions(request.extensions()), timeout: None };
    Ok(Json(inspect::inspect(&node, inspect_request, origin).await?).into_response())
}

/// Handles `GET /transfers`, which lists the partition transfers in progress.
pub(crate) async fn handle_transfers_request(
    State(node): State<Arc<Node>>,
) -> Result<Response, HttpError> {
    Ok(Json(node.ring().transfer_progress()?).into_response())
}

/// Returns the metrics in the format that the scraper accepts.
pub(crate) async fn handle_metrics_scrape(
    State(node): State<Arc<Node>>,
    headers: HeaderMap,
) -> Response {
    let format = metrics_content_type(&headers);
    let text = node.reports().metrics_text();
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
