//! The standard gRPC health service (`grpc.health.v1`).
//!
//! It reports on three services: the whole server (the empty service name), `coterie.v1.Kv` and
//! `coterie.v1.Admin`. The first two are `SERVING` while the node is ready. `Admin` is always
//! `SERVING`, because operators use it to find out why the node is not ready.
//!
//! The ready-made service in `tonic_health` is not used, because it would have to be notified of
//! every change in readiness. This implementation queries the node on each check instead, so the
//! result is never stale.
//!
//! A `Health/Watch` stream ends after 30 seconds unless its connection has authenticated. While
//! authentication is disabled, any token, Redis command or request to an endpoint that is not
//! public authenticates a connection.

use std::sync::Arc;
use std::time::Duration;

use coterie_node::context::slots::Slots;
use coterie_node::service::Node;
use coterie_proto::v1::admin_server::AdminServer;
use coterie_proto::v1::kv_server::KvServer;
use futures_util::stream;
use tonic::codegen::BoxStream;
use tonic::server::NamedService;
use tonic::{Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::Health;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::admin::AdminService;
use crate::auth;
use crate::deadline::grpc_method;
use crate::kv::KvService;

pub(crate) const WATCH_PATH: &str = "/grpc.health.v1.Health/Watch";
const WATCH_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of open `Watch` streams. Each uses about 25 KiB. Unauthenticated clients can take
/// only a quarter of them before they exhaust their memory budget.
const MAX_WATCHES: usize = 1024;

/// The implementation of the standard gRPC health checking service.
pub(crate) struct HealthService {
    pub(crate) node: Arc<Node>,
    pub(crate) watches: Slots,
}

type StatusStream = BoxStream<HealthCheckResponse>;

impl Health for HealthService {
    type WatchStream = StatusStream;

    grpc_method! {
        async fn check(health: &HealthService, request: HealthCheckRequest) -> HealthCheckResponse {
            let service = request.into_inner().service;
            match service_status(&service, health.node.cluster.readiness().ready) {
                ServingStatus::ServiceUnknown => Err(Status::not_found(format!(
                    "unknown health check service {service:?}; use \"coterie.v1.Kv\", \
                         \"coterie.v1.Admin\" or the empty string"
                ))),
                status => Ok(Response::new(health_response(status))),
            }
        }
    }

    grpc_method! {
        async fn watch(health: &HealthService, request: HealthCheckRequest) -> StatusStream {
            let caller = auth::caller_from_extensions(request.extensions());
            let user = health.node.access.user_id(caller.as_deref());
            let permit = health.watches.acquire(user, MAX_WATCHES).map_err(|_| {
                Status::resource_exhausted(format!(
                    "this user's share of the node's {MAX_WATCHES} health watches is in use; use \
                     Check, or retry later"
                ))
            })?;
            let node = Arc::clone(&health.node);
            let service = request.into_inner().service;
            let poll = move || service_status(&service, node.cluster.readiness().ready);
            let changes = stream::unfold((None, poll, permit), |(last, poll, permit)| async move {
                let status = wait_for_status_change(last, &poll).await;
                Some((Ok(health_response(status)), (Some(status), poll, permit)))
            });
            Ok(Response::new(Box::pin(changes) as StatusStream))
        }
    }
}

/// Polls until the status differs from `last`. Returns immediately if `last` is `None`.
async fn wait_for_status_change(
    last: Option<ServingStatus>,
    poll: impl Fn() -> ServingStatus,
) -> ServingStatus {
    loop {
        let status = poll();
        if Some(status) != last {
            return status;
        }
        tokio::time::sleep(WATCH_INTERVAL).await;
    }
}

fn service_status(service: &str, ready: bool) -> ServingStatus {
    match service {
        "" | <KvServer<KvService> as NamedService>::NAME if ready => ServingStatus::Serving,
        "" | <KvServer<KvService> as NamedService>::NAME => ServingStatus::NotServing,
        <AdminServer<AdminService> as NamedService>::NAME => ServingStatus::Serving,
        _ => ServingStatus::ServiceUnknown,
    }
}

fn health_response(status: ServingStatus) -> HealthCheckResponse {
    HealthCheckResponse { status: status.into() }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    #[test]
    fn kv_service_health_follows_readiness_and_admin_service_is_always_serving() {
        use ServingStatus::{NotServing, ServiceUnknown, Serving};
        let cases = [
            ("", Serving, NotServing),
            ("coterie.v1.Kv", Serving, NotServing),
            ("coterie.v1.Admin", Serving, Serving),
            ("coterie.v1.Nope", ServiceUnknown, ServiceUnknown),
        ];
        for (service, ready, not_ready) in cases {
            assert_eq!(service_status(service, true), ready, "{service}");
            assert_eq!(service_status(service, false), not_ready, "{service}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn watch_sends_initial_status_then_changes() {
        let polls = Cell::new(0);
        let poll = || {
            polls.set(polls.get() + 1);
            service_status("", polls.get() > 5)
        };
        assert_eq!(wait_for_status_change(None, poll).await, ServingStatus::NotServing);
        assert_eq!(
            wait_for_status_change(Some(ServingStatus::NotServing), poll).await,
            ServingStatus::Serving
        );
        assert_eq!(polls.get(), 6);
    }
}
