//! Claims the idempotency key of an admitted write. [`coterie_core::kv::idempotency`] describes the
//! protocol.

use std::time::Duration;

use coterie_core::kv::digest::RequestDigest;
use coterie_core::kv::idempotency::{IDEMPOTENCY_KEY_HEADER, IdempotencyKey};
use coterie_core::kv::{Guarantee, RequestError};
use coterie_core::load::shares::UserId;
use coterie_core::plant;
use coterie_core::shard::SessionError;
use coterie_core::shard::session_watermarks::MAX_START_LEAD_MS;

use crate::config::units::human_timestamp;
use crate::service::requests::Admitted;

/// The name of the feature in the error for a quorum keyspace, whose replicas cannot agree on
/// whether a key has been used.
pub(in crate::service) const KEY_FEATURE: &str = "an idempotency key";

/// Binds `key` to the request with this digest. The request may be executed only if this succeeds.
pub(in crate::service) async fn claim_key(
    admitted: &Admitted<'_>,
    key: IdempotencyKey,
    digest: RequestDigest,
) -> Result<(), RequestError> {
    let keyspace = admitted.require_strong(KEY_FEATURE)?;
    if matches!(admitted.options().guarantee, Guarantee::StrongWrite { session: Some(_), .. }) {
        let problem = "cannot be combined with a session; send only one of them";
        return Err(RequestError::invalid_field(IDEMPOTENCY_KEY_HEADER, problem));
    }
    let now_ms = admitted.service.local.clock.corrected_wall_ms();
    let max_age = admitted.service.config.groups.sessions.idle_timeout;
    let created_ms = key.created_ms();
    // This check only makes expiry predictable. Safety rests on the shards' session watermarks.
    if Duration::from_millis(now_ms.saturating_sub(created_ms)) > max_age {
        return Err(RequestError::IdempotencyKeyExpired {
            created_at: human_timestamp(created_ms),
        });
    }
    plant!(IdempotencyKeyNotClaimed, return Ok(()));
    let session = key.claim_session().with_fingerprint(admitted.user, &digest.0);
    let session = session.with_user_generation(user_generation(admitted)?);
    let strong = admitted.strong_coordinator(keyspace);
    let claimed = strong.open_session(&key.claim_location(), session, admitted.deadline).await;
    let lead_ms = created_ms.saturating_sub(now_ms);
    claimed.map_err(|error| match to_key_error(error, key) {
        // This error implies that no attempt was executed, so the shard must confirm it. A node
        // with a faster clock may have accepted the key already.
        RequestError::ShardTimeBehind if lead_ms > MAX_START_LEAD_MS => {
            let problem = format!(
                "the key's creation time is {lead_ms} ms ahead of the cluster's time, and the \
                 limit is {MAX_START_LEAD_MS} ms; synchronize the client's clock"
            );
            RequestError::invalid_field(IDEMPOTENCY_KEY_HEADER, problem)
        }
        error => error,
    })
}

/// Returns the generation of the request's user. An anonymous request has generation 0, so its
/// retry still matches after authentication has been enabled.
pub(in crate::service) fn user_generation(admitted: &Admitted<'_>) -> Result<u64, RequestError> {
    let state = admitted.attached.groups.gateway.system_state_if_auth_enabled();
    let Some(state) = state.filter(|_| admitted.user != UserId::ANONYMOUS) else { return Ok(0) };
    let caller = admitted.options().caller.as_deref();
    let name = state.access().authenticate(caller, admitted.service.local.env.wall_ms())?;
    Ok(state.access().users().get(name).map_or(0, |user| user.generation))
}

/// Converts the rejection of a session that was derived from `key`. Other errors are unchanged.
pub(in crate::service) fn to_key_error(error: RequestError, key: IdempotencyKey) -> RequestError {
    match error {
        RequestError::Session(SessionError::Unknown { .. }) => {
            RequestError::IdempotencyKeyExpired { created_at: human_timestamp(key.created_ms()) }
        }
        // A shard's time can lag, for example if its leader has just restarted.
        RequestError::Session(SessionError::StartInFuture { .. }) => RequestError::ShardTimeBehind,
        RequestError::Session(_) => RequestError::IdempotencyKeyReused,
        error => error,
    }
}
