//! Protection of nodes without TLS against DNS rebinding.
//!
//! A malicious web page can point its own host name at a node's address. The browser then treats
//! the node as the page's origin, and lets the page read its responses. Such requests still carry
//! the page's host name, so the node accepts only names that an outsider cannot control.

use std::net::IpAddr;

use axum::http::uri::Authority;
use axum::http::{Request, header};

/// Domains that public DNS does not resolve: those of RFC 6761, RFC 6762 and RFC 8375, the one that
/// ICANN reserves for private use, and the short form of a Kubernetes service name.
const PRIVATE_DOMAINS: [&str; 5] = [".localhost", ".local", ".home.arpa", ".internal", ".svc"];

/// Health checks reveal no stored data, and load balancers send them with arbitrary host names.
const EXEMPT_PATHS: [&str; 3] = ["/healthz", "/readyz", "/grpc.health.v1.Health/Check"];

/// Returns the host that a request is addressed to, if that host is not allowed. `allowed` holds
/// the lowercase patterns of `--allowed-hosts`.
///
/// A request that names no host is accepted, because a browser always names one.
pub(crate) fn find_disallowed_host<B>(request: &Request<B>, allowed: &[String]) -> Option<String> {
    let in_uri = request.uri().authority().map(|authority| authority.as_str().as_bytes());
    let in_headers = request.headers().get_all(header::HOST).iter().map(|value| value.as_bytes());
    let mut authorities = in_uri.into_iter().chain(in_headers);
    let rejected = authorities.find(|authority| !is_allowed_authority(authority, allowed))?;
    let is_exempt = EXEMPT_PATHS.contains(&request.uri().path());
    (!is_exempt).then(|| String::from_utf8_lossy(rejected).into_owned())
}

/// Returns whether requests may be addressed to `authority`, a host with an optional port.
fn is_allowed_authority(authority: &[u8], allowed: &[String]) -> bool {
    // Most requests are addressed to an IPv4 address and port. Accept them without allocating.
    if authority.iter().all(|byte| byte.is_ascii_digit() || b".:".contains(byte))
        || allowed.iter().any(|pattern| pattern == "*")
    {
        return true;
    }
    let Ok(authority) = Authority::try_from(authority) else { return false };
    // `Authority::host` ignores user information and any text after an IPv6 address.
    let is_port = |port: &str| port.bytes().all(|byte| byte.is_ascii_digit());
    let rest = authority.as_str().strip_prefix(authority.host());
    if !rest.is_some_and(|rest| rest.is_empty() || rest.strip_prefix(':').is_some_and(is_port)) {
        return false;
    }
    let host = authority.host().to_ascii_lowercase();
    let name = host.strip_suffix('.').unwrap_or(&host);
    let matches = |pattern: &String| match pattern.strip_prefix('*') {
        Some(suffix) => name.ends_with(suffix),
        None => name == pattern,
    };
    // A name without dots, such as a Compose service, is resolved only on the local network.
    !name.contains('.')
        || name.trim_matches(['[', ']']).parse::<IpAddr>().is_ok()
        || PRIVATE_DOMAINS.iter().any(|domain| name.ends_with(domain))
        || allowed.iter().any(matches)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_private_and_listed_hosts_are_allowed() {
        let allowed = ["kv.example.com", "*.corp.example"].map(str::to_owned);
        let cases = [
            ("127.0.0.1:7400", true),
            ("[::1]:7400", true),
            ("[::ffff:10.0.0.1]", true),
            ("LocalHost.:7400", true),
            ("n1:7400", true),
            ("coterie-0.coterie.default.svc.cluster.local:7400", true),
            ("coterie.default.svc", true),
            ("host.docker.internal", true),
            ("KV.example.com.:80", true),
            ("a.b.corp.example", true),
            ("evil.example", false),
            ("evil.example.:7400", false),
            ("127.0.0.1.evil.example", false),
            ("localhost.evil.example", false),
            ("[::1].evil.example", false),
            ("[::1].evil.example:7400", false),
            ("[::1]:7400.evil.example", false),
            ("localhost:7400.evil.example", false),
            ("evil.example@localhost", false),
            ("evil.notlocal", false),
            ("akv.example.com", false),
            ("evilcorp.example", false),
            ("a{b}.evil.example", false),
        ];
        for (authority, expected) in cases {
            assert_eq!(
                is_allowed_authority(authority.as_bytes(), &allowed),
                expected,
                "{authority}"
            );
            assert!(is_allowed_authority(authority.as_bytes(), &["*".to_owned()]), "{authority}");
        }
    }
}
