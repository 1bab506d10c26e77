//! The senders of requests, and the rights that paths need.
//!
//! All requests are checked here, before anything reads their bodies. Those for keys must only come
//! from a user then: the node checks them key by key later. A path that is missing from [`RIGHTS`]
//! is for administrators.

use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, header};

use crate::codec::Result;
use crate::net::connections::ConnectionState;
use crate::node::service::Node;
use crate::protocol::access::{Caller, Demand, Right};
use crate::types::Sha256;

/// The needs of a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Need {
    /// Anybody may ask.
    Nothing,
    /// Any user may ask; the node checks the user's rights when it knows the keyspace and the keys.
    Keys,
    /// Any user may ask.
    User,
    /// The user needs a right on the cluster.
    Right(Right),
}

/// Lists paths by their needs, and then calls of `coterie.v1.Admin` by their names.
macro_rules! rights {
    ($($need:expr => [$($path:literal)*] $($call:ident)*;)*) => {
        &[$(
            $(($path, $need),)*
            $((concat!("/coterie.v1.Admin/", stringify!($call)), $need),)*
        )*]
    };
}

/// Paths and their needs. One that ends in a slash stands for all below it.
pub(crate) const RIGHTS: &[(&str, Need)] = rights! {
    Need::Nothing => [
        "/" "/healthz" "/readyz" "/ui" "/ui/" "/grpc.health.v1.Health/" "/coterie.cluster.v1.Peer/"
    ] LogIn;
    // Those who change or drop a keyspace must be its administrators.
    Need::Keys => ["/kv" "/kv/" "/v1/" "/coterie.v1.Kv/"] AlterKeyspace DropKeyspace;
    // Clients learn from Status and ListKeyspaces whom to ask; only observers see the rest of the
    // status. Administrators may drop any token, others their own.
    Need::User => [
        "/grpc.reflection.v1.ServerReflection/" "/grpc.reflection.v1alpha.ServerReflection/"
    ] WhoAmI Status ListKeyspaces DropToken;
    Need::Right(Right::Observe) => ["/status" "/overview" "/ring" "/transfers" "/metrics"]
        Overview Ring Owners PlanRing Transfers Groups ListSettings;
    // The node checks the right to read the key.
    Need::User => ["/inspect"] Inspect;
    Need::Right(Right::Operate) => []
        ChangeRing FinalizeUpgrade Repair TransferLeader DrainNode ChangeSetting;
    // With less than this for Deny, operators could shut administrators out.
    Need::Right(Right::Admin) => []
        CreateJoinToken RenewAuthority RecoverGroups CreateKeyspace
        RunBackup ListBackups DeleteBackup ScheduleBackups
        ListUsers ChangeUser DropUser ListRoles ChangeRole DropRole
        ListTokens CreateToken Deny EnforceRights;
};

/// The needs of a path.
pub(crate) fn need(path: &str) -> Need {
    known(path).map_or(Need::Right(Right::Admin), |(_, need)| *need)
}

/// The entry of a path, if there is one.
pub(crate) fn known(path: &str) -> Option<&'static (&'static str, Need)> {
    RIGHTS.iter().find(|(known, _)| {
        *known == path || (known.len() > 1 && known.ends_with('/') && path.starts_with(known))
    })
}

/// Checks that a request for this path may be looked at.
pub(crate) fn check(node: &Node, path: &str, caller: &Caller) -> Result<()> {
    let demand = match need(path) {
        Need::Nothing => return Ok(()),
        // Nobody else is to have memory for a body.
        Need::Keys | Need::User => Demand::Known,
        Need::Right(right) => Demand::Cluster(right),
    };
    node.permit(Some(caller), demand)?;
    Ok(())
}

/// The sender of what comes by a connection, by the token that it shows and its certificate.
pub(crate) fn sender(
    node: &Arc<Node>,
    token: Option<&[u8]>,
    from: &ConnectionState,
) -> Arc<Caller> {
    let token = token.map(Sha256::of);
    let (address, shown) = from.peer();
    let names = node.users_named_by(shown.clone());
    let certificate = node.certificate(shown);
    Arc::new(Caller { certificate, token, names, address, ..Caller::default() })
}

/// The token that a request shows.
pub(crate) fn token(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(header::AUTHORIZATION).and_then(|value| bearer(value.as_bytes()))
}

/// The token in an `authorization: Bearer TOKEN` (RFC 6750, section 2.1).
fn bearer(value: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = value.split_at_checked("bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| token.trim_ascii())
}

/// The sender of a request, where rights are checked.
pub(crate) fn caller(extensions: &Extensions) -> Option<Arc<Caller>> {
    extensions.get().cloned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn a_path_that_nobody_thought_of_is_for_administrators() {
        assert_eq!(need("/"), Need::Nothing);
        assert_eq!(need("/kv/a/b"), Need::Keys);
        assert_eq!(need("/status"), Need::Right(Right::Observe));
        for path in ["/status/", "/statuses", "/coterie.v1.Admin/Status2", "/new", ""] {
            assert_eq!(need(path), Need::Right(Right::Admin), "{path}");
        }
    }

    #[test]
    fn a_token_is_read_from_its_header() {
        assert_eq!(bearer(b"Bearer abc"), Some(&b"abc"[..]));
        assert_eq!(bearer(b"bearer  abc "), Some(&b"abc"[..]));
        for other in ["Basic abc", "Bearer", "", "bearerabc"] {
            assert_eq!(bearer(other.as_bytes()), None, "{other}");
        }
    }

    proptest! {
        #[test]
        fn a_token_is_all_that_follows_its_scheme(value: Vec<u8>) {
            let shown = [&b"Bearer "[..], &value].concat();
            prop_assert_eq!(bearer(&shown), Some(value.trim_ascii()));
            let _other = bearer(&value);
        }
    }
}
