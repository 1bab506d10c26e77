//! The HTTP interface: keys under `/kv/` and `/v1/{keyspace}/`, and what operators look at.
//!
//! Every error has the body `{"error","code"}`, with `outcome` where replicas were concerned; a
//! request is refused rather than half understood (unknown parameters, malformed escapes).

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
use serde_json::json;
use tonic::Status;

pub(crate) use self::reply::HttpError;
use crate::api::{inspect, rights};
use crate::codec::{self, Origin};
use crate::net::bodies::is_grpc;
use crate::node::context::status::{NodeStatus, Quorums, Serving};
use crate::node::service::Node;
use crate::protocol::access::{Demand, Right};
use crate::protocol::kv::RequestOptions;
use crate::telemetry::prometheus_text;

/// The answer to `/`: where to go from there.
const INDEX: &str = include_str!("index.txt");

pub(crate) fn router(node: Arc<Node>) -> Router {
    Router::new()
        .route("/kv", any(kv::serve))
        .route("/kv/", any(kv::serve))
        .route("/kv/{*key}", any(kv::serve))
        .route("/v1/{keyspace}", any(keyspace::serve))
        .route("/v1/{keyspace}/", any(kv::serve))
        .route("/v1/{keyspace}/{*key}", any(kv::serve))
        .route("/", get(async || INDEX))
        // 200 while the process lives.
        .route("/healthz", get(async || "ok\n"))
        .route("/readyz", get(readyz))
        .route("/status", get(status))
        .route("/overview", get(overview))
        .route("/ui", get(page::index))
        .route("/ui/", get(page::index))
        .route("/ui/page.css", get(page::style))
        .route("/ui/page.js", get(page::script))
        .route("/ring", get(ring))
        .route("/inspect", get(inspect))
        .route("/transfers", get(transfers))
        .route("/metrics", get(metrics))
        .route("/coterie.cluster.v1.Peer/{*method}", any(joins_at))
        .method_not_allowed_fallback(read_only)
        .fallback(unknown_path)
        .with_state(node)
}

/// Whether a path is one of the data's, and not one that operators look at.
pub(crate) fn is_data(path: &str) -> bool {
    path == "/kv" || path.starts_with("/kv/") || path.starts_with("/v1/")
}

async fn read_only(method: Method) -> Response {
    reply::method_not_allowed(&method, "GET, HEAD")
}

/// Tells a node that was given a client address as its seed where nodes join.
async fn joins_at(State(node): State<Arc<Node>>) -> Response {
    let peers = node.facts().peer_address;
    Status::unimplemented(format!("this port is for clients: nodes join at {peers}")).into_http()
}

/// A path that nothing serves; for a gRPC client, a service that does not exist.
async fn unknown_path(request: Request) -> Response {
    let path = request.uri().path();
    if is_grpc(request.headers()) {
        let status = Status::unimplemented(format!("no service answers {path}"));
        return status.into_http::<Body>();
    }
    let message = format!("no such path: {path}; GET / lists the paths");
    HttpError::new(StatusCode::NOT_FOUND, "unknown_path", message).into_response()
}

/// The media type of the exposition format that metrics are written in.
const OPEN_METRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";
/// The older format, of which ours is a valid instance; browsers show it.
const PROMETHEUS_TEXT: &str = "text/plain; version=0.0.4; charset=utf-8";

/// 200 while the node serves, else 503 and the reason: for whoever spreads requests over nodes.
/// With `?quorum=true` only if every partition has its quorum, too: for whoever watches a cluster.
/// Strangers are told no more than that.
pub(crate) async fn readyz(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Result<Response, HttpError> {
    let quorums = if uri::asks_quorum(request.uri())? { node.quorums() } else { None };
    let caller = rights::caller(request.extensions());
    let may_know = node.permit(caller.as_deref(), Demand::Cluster(Right::Observe)).is_ok();
    let response = readiness(node.serving(), quorums);
    Ok(if may_know { response } else { response.status().into_response() })
}

fn readiness(serving: Serving, quorums: Option<Quorums>) -> Response {
    let lacking = quorums.as_ref().filter(|quorums| !quorums.are_whole());
    let Serving { ready, reason } = match lacking {
        Some(lacking) if serving.ready => Serving { ready: false, reason: lacking.to_string() },
        _ => serving,
    };
    let mut body = json!({ "ready": ready, "reason": reason });
    if let Some(quorums) = quorums {
        body["quorums"] = json!(quorums);
    }
    let status = if ready { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    (status, Json(body)).into_response()
}

pub(crate) async fn status(State(node): State<Arc<Node>>, request: Request) -> Json<NodeStatus> {
    Json(node.status_for(rights::caller(request.extensions()).as_deref()))
}

/// The whole cluster at a glance, with its load of the last minutes.
async fn overview(State(node): State<Arc<Node>>) -> Response {
    Json(node.overview(true).await).into_response()
}

/// All partitions, or with `?key=` where that key lies, and `&keyspace=` of another keyspace.
pub(crate) async fn ring(
    State(node): State<Arc<Node>>,
    request: Request,
) -> Result<Response, HttpError> {
    let Some((key, options)) = uri::ring_key(request.uri())? else {
        return Ok(Json(node.ring()).into_response());
    };
    let options = RequestOptions { caller: rights::caller(request.extensions()), ..options };
    Ok(Json(node.owners_in(&codec::key(key)?, options).await?).into_response())
}

/// Each replica's copy of the key in `?key=`, and with `&keyspace=` of another keyspace.
async fn inspect(State(node): State<Arc<Node>>, request: Request) -> Result<Response, HttpError> {
    let asked = uri::inspected(request.uri())?;
    let origin = Origin { caller: rights::caller(request.extensions()), timeout: None };
    Ok(Json(inspect::inspect(&node, asked, origin).await?).into_response())
}

pub(crate) async fn transfers(State(node): State<Arc<Node>>) -> Result<Response, HttpError> {
    Ok(Json(node.transfers()?).into_response())
}

/// The metrics, in the format that the scraper prefers.
pub(crate) async fn metrics(State(node): State<Arc<Node>>, headers: HeaderMap) -> Response {
    let format = metrics_type(&headers);
    let text = node.metrics_text();
    let text = if format == OPEN_METRICS { text } else { prometheus_text(&text) };
    ([(header::CONTENT_TYPE, format)], text).into_response()
}

fn metrics_type(headers: &HeaderMap) -> &'static str {
    let accept = headers.get(header::ACCEPT).and_then(|value| value.to_str().ok());
    let open_metrics = accept.is_some_and(|accept| accept.contains("application/openmetrics-text"));
    if open_metrics { OPEN_METRICS } else { PROMETHEUS_TEXT }
}

#[cfg(test)]
mod tests;
