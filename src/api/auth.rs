//! Extracts the credentials of a request and checks the permission that its path requires.
//!
//! Every request is checked here before its body is read. A request that accesses keys only needs
//! an authenticated user at this point, because the node later checks the user's permission for
//! each key. A path that is not listed in [`ACCESS_RULES`] requires the admin permission.

use std::sync::Arc;

use axum::http::{Extensions, HeaderMap, header};
use coterie_core::cluster::access::{Caller, Permission, RequiredAccess};
use coterie_node::service::Node;

use crate::codec::Result;

/// What a caller needs in order to access a path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AccessRequirement {
    /// No authentication is required.
    Public,
    /// The path accesses keys or a keyspace. Any authenticated user passes the path check, and the
    /// node checks the user's permissions later, once it knows the keyspace and the keys.
    Keys,
    /// Any authenticated user.
    Authenticated,
    /// A user with this cluster-wide permission.
    Permission(Permission),
}

/// Builds a table that maps request paths to access requirements. Each entry has three parts: a
/// requirement, a bracketed list of literal paths, and a list of `coterie.v1.Admin` methods. The
/// requirement applies to those paths and methods.
macro_rules! access_rules {
    ($($need:expr => [$($path:literal)*] $($call:ident)*;)*) => {
        &[$(
            $(($path, $need),)*
            $((concat!("/coterie.v1.Admin/", stringify!($call)), $need),)*
        )*]
    };
}

/// The access requirement of each request path. A path that ends in a slash, other than `/` itself,
/// also covers every path below it.
pub(crate) const ACCESS_RULES: &[(&str, AccessRequirement)] = access_rules! {
    AccessRequirement::Public => [
        "/" "/openapi.json" "/healthz" "/readyz" "/ui" "/ui/"
        "/grpc.health.v1.Health/" "/coterie.cluster.v1.Peer/"
    ] LogIn;
    // The handlers of these Admin calls require the admin permission on the keyspace.
    AccessRequirement::Keys => ["/kv" "/kv/" "/v1/kv/" "/coterie.v1.Kv/"]
        AlterKeyspace SetReadOnly ReshardKeyspace DropKeyspace;
    // Any user may call Status and ListKeyspaces, because clients need them to route requests. The
    // Status handler returns the full status only to users with the observe permission. The
    // DropToken handler lets admins drop any token, and other users only their own.
    AccessRequirement::Authenticated => [
        "/grpc.reflection.v1.ServerReflection/" "/grpc.reflection.v1alpha.ServerReflection/"
        "/v1/admin/whoami" "/v1/admin/keyspaces"
    ] WhoAmI GetCa Status ListKeyspaces DropToken;
    AccessRequirement::Permission(Permission::Observe) => [
        "/v1/admin/status" "/v1/admin/overview" "/v1/admin/stop-check" "/v1/admin/events"
        "/v1/admin/ring" "/v1/admin/transfers" "/metrics"
    ] Overview CheckStop Events Ring Owners PlanRing Transfers Groups ListSettings Relay;
    // Inspect only requires authentication here. The node later checks that the user may read the
    // inspected key.
    AccessRequirement::Authenticated => ["/v1/admin/inspect"] Inspect;
    AccessRequirement::Permission(Permission::Operate) => []
        ChangeRing FinalizeUpgrade Repair TransferLeader DrainNode ChangeSetting;
    // The Deny call, which edits the deny list, requires the admin permission. Otherwise a user
    // with only the operate permission could lock out the admins.
    AccessRequirement::Permission(Permission::Admin) => ["/v1/admin/backups" "/v1/admin/backup-schedules"]
        CreateJoinToken RotateCa RecoverGroups ResetGroupTime CreateKeyspace UndropKeyspace
        RunBackup ListBackups DeleteBackup ScheduleBackups
        ListUsers ChangeUser DropUser ListRoles ChangeRole DropRole
        ListTokens CreateToken Deny EnableAuth;
};

/// Returns what a caller needs in order to access `path`. An unlisted path requires the admin
/// permission.
pub(crate) fn requirement_for_path(path: &str) -> AccessRequirement {
    find_access_rule(path)
        .map_or(AccessRequirement::Permission(Permission::Admin), |(_, required)| *required)
}

/// Returns the entry of [`ACCESS_RULES`] that matches a path.
pub(crate) fn find_access_rule(path: &str) -> Option<&'static (&'static str, AccessRequirement)> {
    ACCESS_RULES.iter().find(|(rule_path, _)| {
        *rule_path == path
            || (rule_path.len() > 1 && rule_path.ends_with('/') && path.starts_with(rule_path))
    })
}

/// Checks that `caller` may send a request to `path`.
pub(crate) fn check_path_access(node: &Node, path: &str, caller: &Caller) -> Result<()> {
    let demand = match requirement_for_path(path) {
        AccessRequirement::Public => return Ok(()),
        // Require authentication now, before the body is read, so that unauthenticated clients
        // cannot make the node buffer request bodies.
        AccessRequirement::Keys | AccessRequirement::Authenticated => RequiredAccess::Authenticated,
        AccessRequirement::Permission(permission) => RequiredAccess::Cluster(permission),
    };
    node.access.authorize(Some(caller), demand)?;
    Ok(())
}

/// Returns the bearer token of a request.
pub(crate) fn bearer_token(headers: &HeaderMap) -> Option<&[u8]> {
    headers.get(header::AUTHORIZATION).and_then(|value| parse_bearer_token(value.as_bytes()))
}

/// Extracts the token from the value of an `authorization: Bearer TOKEN` header (RFC 6750, section
/// 2.1).
fn parse_bearer_token(value: &[u8]) -> Option<&[u8]> {
    let (scheme, token) = value.split_at_checked("bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"bearer ").then(|| token.trim_ascii())
}

/// Returns the caller that the server attached to a request, if it identified one.
pub(crate) fn caller_from_extensions(extensions: &Extensions) -> Option<Arc<Caller>> {
    extensions.get().cloned()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unlisted_path_requires_admin() {
        assert_eq!(requirement_for_path("/"), AccessRequirement::Public);
        assert_eq!(requirement_for_path("/kv/a/b"), AccessRequirement::Keys);
        assert_eq!(
            requirement_for_path("/v1/admin/status"),
            AccessRequirement::Permission(Permission::Observe)
        );
        for path in
            ["/v1/admin/status/", "/v1/admin/statuses", "/coterie.v1.Admin/Status2", "/new", ""]
        {
            assert_eq!(
                requirement_for_path(path),
                AccessRequirement::Permission(Permission::Admin),
                "{path}"
            );
        }
    }

    #[test]
    fn bearer_token_is_parsed() {
        assert_eq!(parse_bearer_token(b"Bearer abc"), Some(&b"abc"[..]));
        assert_eq!(parse_bearer_token(b"bearer  abc "), Some(&b"abc"[..]));
        for other in ["Basic abc", "Bearer", "", "bearerabc"] {
            assert_eq!(parse_bearer_token(other.as_bytes()), None, "{other}");
        }
    }

    proptest! {
        #[test]
        fn bearer_token_is_everything_after_scheme(value: Vec<u8>) {
            let header_value = [&b"Bearer "[..], &value].concat();
            prop_assert_eq!(parse_bearer_token(&header_value), Some(value.trim_ascii()));
            let _other = parse_bearer_token(&value);
        }
    }
}
