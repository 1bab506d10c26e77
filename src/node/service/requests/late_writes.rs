//! Keeps a write that waited through a [hang](crate::context::hangs) from overwriting the writes
//! that its caller has made since it gave up.
//!
//! A stamp, a session or an idempotency key identifies a write, so that its caller can settle it
//! through another node. Any other write would look new. It is rejected if the hang may have
//! outlasted its caller's timeout. A busy machine causes shorter hangs, which must not cause errors.
//! After those, the write waits until the node has read its sockets, and is dropped if its caller
//! has canceled it or closed the connection.

use coterie_core::kv::{Guarantee, RequestError, RequestOptions};
use coterie_core::types::Moment;
use futures_util::future::BoxFuture;

use super::arrival::{Arrival, queued_arrival};
use super::description::{DataRequest, Scope};
use crate::replica::LocalNode;

/// Returns the check that a write must pass, if it may have waited through a hang. It entered the
/// admission path at `started`.
///
/// The check fails with [`RequestError::NotServing`] if the caller may have given up.
pub(super) fn check_after_hang<'a>(
    local: &'a LocalNode,
    request: &DataRequest<'_>,
    started: Moment,
    deadline: Moment,
) -> Option<BoxFuture<'a, Result<(), RequestError>>> {
    // Preparing a write needs the permission to write, but changes nothing.
    let is_read_only =
        matches!(request.scope, Scope::KeyValue(request) if request.operation.is_read_only());
    if is_read_only || has_identity(request.options) {
        return None;
    }
    let arrival =
        queued_arrival().unwrap_or(Arrival { time: started, timeout: deadline.since(started) });
    let find_hang = move || local.hangs.hang_of_request(arrival.time, local.env.now());
    let mut hang = find_hang()?;
    Some(Box::pin(async move {
        loop {
            let resume_at = hang.cancellation_found_at(arrival.time);
            if hang.outlasts(arrival.timeout) || resume_at >= arrival.time + arrival.timeout {
                return Err(RequestError::not_serving(
                    "it was paused, and the caller of this write may have given up; safe to retry",
                ));
            }
            local.env.sleep_until(resume_at).await;
            // The node may have hung again during the wait.
            match find_hang() {
                Some(latest) if latest != hang => hang = latest,
                _ => return Ok(()),
            }
        }
    }))
}

fn has_identity(options: &RequestOptions) -> bool {
    options.guarantee.stamp().is_some()
        || matches!(options.guarantee, Guarantee::StrongWrite { session: Some(_), .. })
        || options.idempotency_key.is_some()
}
